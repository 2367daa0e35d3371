//! Formats of results: tables, TSV, JSON and YAML, as `patronictl` prints them.
//! (CTL-030 … CTL-033)

pub mod cluster_document;
pub mod cluster_table;
pub mod status_line;
mod table;

pub use hathi_rest::python_json::text as python_json;
pub use table::{Column, Table};

/// `-f`. (CTL-030 … CTL-033, CTL-355)
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Pretty,
    Tsv,
    Json,
    Yaml,
    #[value(hide = true)]
    Yml,
    /// As `GET /cluster`, with what else is known of the cluster
    JsonFull,
}

//! Formats of results: tables, TSV, JSON and YAML, as `patronictl` prints them.

pub mod cluster_document;
pub mod cluster_table;
pub mod status_line;
mod table;

pub use hathi_rest::python_json::text as python_json;
pub use table::{Column, Table};

/// The values of `--format`.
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

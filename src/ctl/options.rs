//! The options that all commands share.

use hathi_dcs::CitusGroup;
use std::path::PathBuf;

/// The options that stand before the command, as `patronictl` has them.
#[derive(Clone, Debug, clap::Args)]
pub struct GlobalOptions {
    /// Configuration file: patronictl.yaml, or the file of a node
    #[arg(short = 'c', long, value_name = "FILE", env = "PATRONICTL_CONFIG_FILE")]
    pub config_file: Option<PathBuf>,
    /// Address of the store, such as etcd3://host:2379/namespace
    #[arg(
        short = 'd',
        long = "dcs-url",
        visible_alias = "dcs",
        value_name = "URL",
        env = "DCS_URL",
        hide_env_values = true
    )]
    pub dcs_url: Option<String>,
    /// Accept every certificate of the members' REST APIs
    #[arg(short = 'k', long)]
    pub insecure: bool,
    /// Reach the cluster through the REST API of this member only, such as http://host:8008
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    #[arg(
        long,
        value_name = "URL",
        env = "PATRONICTL_API_URL",
        hide_env_values = true,
        global = true
    )]
    pub api_url: Option<String>,
    /// Citus group [default: all groups, or for a command that needs one, that of the configuration]
    #[arg(long, value_name = "N", global = true)]
    pub group: Option<CitusGroup>,
    /// Print one JSON document in place of texts and tables
    #[arg(long, global = true)]
    pub json: bool,
    /// Seconds after which a request that is answered at once counts as failed
    #[arg(
        long,
        value_name = "SECONDS",
        env = "PATRONICTL_TIME_LIMIT",
        default_value_t = 10.0,
        global = true
    )]
    pub time_limit: f64,
}

//! The options of `hathi init`.

use super::report::Report;
use super::{SYSTEM_FILES, backup, balancer, plan, questions};
use crate::cli::installation;
use anyhow::{Context, ensure};
use clap::builder::BoolishValueParser;
use hathi_process::owner::{self, User};
use hathi_secret::ClusterSecret;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Args)]
pub struct InitArgs {
    /// Name of the cluster [default: main]
    #[arg(long, value_name = "NAME")]
    pub(super) cluster: Option<String>,
    /// Address at which the other nodes reach this one, or at which a balancer listens [default: that of the host name]
    #[arg(long, value_name = "HOST")]
    pub(super) address: Option<String>,
    /// Addresses of the other nodes; the list may include this one, so that it is the same on all
    #[arg(long, visible_alias = "nodes", value_name = "HOST,...")]
    pub(super) others: Option<String>,
    /// raft (built in), etcd3, consul, zookeeper or redis [default: raft]
    #[arg(long)]
    pub(super) store: Option<String>,
    /// Servers of a store that is not built in
    #[arg(long, value_name = "HOST:PORT,...")]
    pub(super) store_hosts: Option<String>,
    /// Encrypt the REST API and PostgreSQL's connections, with certificates of the cluster's own authority [default: yes]
    #[arg(long, value_name = "yes|no")]
    pub(super) tls: Option<String>,
    /// Networks from which clients may log in, besides the nodes
    #[arg(long, value_name = "IP/BITS,...")]
    pub(super) clients: Option<String>,
    /// Create this database and a role of the same name that owns it, also in a cluster that runs, and print their connection string
    #[arg(long, value_name = "NAME", conflicts_with_all = ["witness", "citus_group"])]
    pub(super) database: Option<String>,
    /// An unused IP address in the subnet of the nodes, which follows the primary; a node that joins must repeat the cluster's [default: none]
    #[arg(long, value_name = "ADDRESS|none")]
    pub(super) floating_address: Option<String>,
    /// Run this balancer here for a cluster that runs, on a member or with --join on an application's machine; none removes it
    #[arg(long, conflicts_with = "witness")]
    pub(super) balancer: Option<balancer::Choice>,
    /// Its port for writes; the next one is for reads [default: 5000]
    #[arg(long, value_name = "PORT", requires = "balancer", value_parser = clap::value_parser!(u16).range(1024..65535))]
    pub(super) balancer_port: Option<u16>,
    /// Replace a dead or hung primary without waiting for its lease [default: yes]
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub(super) fast_failover: Option<bool>,
    /// Name of this node [default: its host name, or made of its address]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Directory of PostgreSQL's programs [default: the newest version]
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
    /// Directory below which the data will be [default: /var/lib/postgresql or /var/lib/pgsql for root, else the home directory]
    #[arg(long, value_name = "DIR")]
    pub(super) directory: Option<PathBuf>,
    /// File to write [default: /etc/hathi/NAME.yml for root, else DIR/hathi-NAME.yml]
    #[arg(long)]
    pub(super) file: Option<PathBuf>,
    /// Port of PostgreSQL on each node [default: 5432]
    #[arg(long, value_name = "PORT", value_parser = port())]
    pub(super) postgres_port: Option<u16>,
    /// Port of the REST API on each node [default: 8008]
    #[arg(long, value_name = "PORT", value_parser = port())]
    pub(super) api_port: Option<u16>,
    /// Port of the built-in store on each node [default: 2222]
    #[arg(long, value_name = "PORT", value_parser = port())]
    pub(super) raft_port: Option<u16>,
    /// Join a running cluster through the REST API of this member, with the cluster's secret or a token from `hathi ctl dcs token`.
    /// Without a member: take part in the first start, with the first node's secret. Either is read from the terminal
    /// or the standard input
    #[arg(long, value_name = "MEMBER[:PORT]")]
    pub(super) join: Option<Option<String>>,
    /// Read the secret, or at least 32 random characters, from this file; - for the standard input. The same command then
    /// sets up each of --nodes, in any order, and joins the cluster if that runs already
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: Option<PathBuf>,
    /// The content of that file.
    #[arg(skip)]
    pub(super) secret: Option<hathi_config::Secret>,
    /// Group of this node in a Citus formation: 0 for the coordinator; a worker also names a running member with --join
    #[arg(long, value_name = "N", conflicts_with = "witness")]
    pub(super) citus_group: Option<hathi_dcs::CitusGroup>,
    /// Join as a witness, which votes in the built-in store and needs no PostgreSQL
    #[arg(long)]
    pub(super) witness: bool,
    /// Take over the PostgreSQL that runs on --postgres-port, or in this data directory, and restart it once [default: ask;
    /// with --yes, only a standby of the cluster that this node joins]
    #[arg(long, value_name = "DATA_DIR|no", conflicts_with = "witness")]
    pub(super) take_over: Option<Option<PathBuf>>,
    /// Perform one step of a take-over, for the command itself
    #[arg(long, hide = true)]
    pub(super) take_over_step: bool,
    /// Enable and start the service hathi@NAME, and with a floating address hathi-route@NAME
    #[arg(long)]
    pub(super) start: bool,
    /// Take the defaults instead of asking
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Do the work on a repository, for the command itself
    #[arg(long, hide = true)]
    pub backup_step: Option<String>,
    #[command(flatten)]
    pub report: Report,
    #[command(flatten)]
    pub(super) backup: backup::BackupArgs,
}

impl InitArgs {
    pub(super) fn postgres_port(&self) -> u16 {
        self.postgres_port.unwrap_or(plan::POSTGRES_PORT)
    }

    pub(super) fn api_port(&self) -> u16 {
        self.api_port.unwrap_or(plan::API_PORT)
    }

    pub(super) fn raft_port(&self) -> u16 {
        self.raft_port.unwrap_or(plan::RAFT_PORT)
    }

    pub(super) fn cluster(&self) -> anyhow::Result<String> {
        questions::parse_cluster(self.cluster.as_deref().unwrap_or("main"))
    }

    /// Returns the options with the content of `--secret-file`.
    pub(super) fn with_secret(&self) -> anyhow::Result<Self> {
        let read = |file: &PathBuf| {
            let secret = hathi_config::Secret::from_file(owner::read_argument(file));
            secret.with_context(|| format!("--secret-file: {}", file.display()))
        };
        let secret = self.secret_file.as_ref().map(read).transpose()?;
        Ok(Self { secret, yes: self.yes || self.report.json, ..self.clone() })
    }

    pub(super) fn is_token(&self) -> bool {
        matches!(self.join, Some(Some(_)))
            && self.secret.as_ref().is_some_and(|it| it.expose().starts_with("token:"))
    }

    pub(super) fn secret_of(&self, cluster: &str) -> anyhow::Result<Option<ClusterSecret>> {
        self.secret
            .as_ref()
            .map(|it| ClusterSecret::from_vault(it.expose(), cluster))
            .transpose()
            .context("--secret-file")
    }

    /// Returns the place of the node's file.
    pub(super) fn file_of(&self, cluster: &str) -> anyhow::Result<PathBuf> {
        Ok(match &self.file {
            Some(file) => std::path::absolute(file).context("--file")?,
            None if owner::is_root() && !(self.witness && self.directory.is_some()) => {
                Path::new(SYSTEM_FILES).join(format!("{cluster}.yml"))
            }
            None => directory(self, None)?.join(format!("hathi-{cluster}.yml")),
        })
    }
}

fn port() -> impl clap::builder::TypedValueParser<Value = u16> {
    clap::value_parser!(u16).range(1..)
}

/// Returns the parent of the data directory.
pub(super) fn directory(args: &InitArgs, user: Option<&User>) -> anyhow::Result<PathBuf> {
    let default =
        || user.map(|_| installation::system_data(Path::new("/"))).or_else(std::env::home_dir);
    let directory = args.directory.clone().or_else(default).unwrap_or_default();
    ensure!(
        directory.is_dir(),
        "{}: no such directory; create it, or name another one with --directory",
        directory.display()
    );
    std::path::absolute(directory).context("--directory")
}

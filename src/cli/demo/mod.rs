//! `hathi demo`: runs a whole cluster on this machine, to look at and to break.
//!
//! It chooses directories and ports (`layout`), runs one agent per node and restarts an agent that
//! was killed, as systemd would (`supervisor`), reads the state of the cluster from the agents'
//! REST API (`watch`), and shows it: as a live view (`view`), as plain lines (`plain`) or as one
//! JSON document (`document`). The demo acts as an operator and is not a part of the cluster: the
//! agents lead, follow and fail over without it.

mod balancer;
mod cluster_status;
mod document;
mod layout;
mod plain;
pub(super) mod program;
mod supervisor;
mod view;
mod watch;
mod writer;

use anyhow::Context;
use hathi_ctl::console::Console;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// `hathi demo`
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Directory of the cluster: a new or empty one [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Keep the directory at the end
    #[arg(long)]
    pub keep: bool,
    /// Use this etcd (host:port[,host:port...]) instead of the embedded store
    #[arg(long, value_name = "HOSTS")]
    pub etcd: Option<String>,
    /// Put HAProxy and `hathi route` in front, and let a client write through them
    #[arg(long)]
    pub haproxy: bool,
    /// First port: PostgreSQL from here, the REST API from here + 10, the embedded store from
    /// here + 20, HAProxy at here + 19 [default: free ports]
    #[arg(long, value_name = "PORT")]
    pub port_base: Option<u16>,
    /// Directory of PostgreSQL's programs [default: the newest version that a package has installed, or the PATH]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Print one JSON document when the cluster is ready, then stay until Ctrl-C
    #[arg(long)]
    pub json: bool,
}

/// Time limit for the first election, initdb and the clones.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the demo to its end.
///
/// # Errors
/// One line that names what is missing or in the way; what was started is stopped by then.
pub fn run(args: &DemoArgs) -> anyhow::Result<()> {
    let runtime = crate::cli::runtime().context("the asynchronous runtime does not start")?;
    runtime.block_on(demo(args))
}

async fn demo(args: &DemoArgs) -> anyhow::Result<()> {
    let mut signals = EndSignals::listen()?;
    // SAFETY: the runtime has started no thread yet.
    let layout = unsafe { layout::ClusterLayout::prepare(args) }?;
    let mut watch =
        watch::ClusterWatch::new(&layout).inspect_err(|_| drop(layout.clean_up(false)))?;
    let balancer = layout.balancer.as_ref().map(|plan| balancer::Balancer::start(&layout, plan));
    let balancer = balancer.transpose().inspect_err(|_| drop(layout.clean_up(false)))?;
    let mut supervisor = supervisor::Supervisor::start(&layout)?;
    let outcome = if args.json {
        document::run(&layout, &mut supervisor, &mut watch, &mut signals).await
    } else if std::io::stdout().is_terminal() && std::io::stdin().is_terminal() {
        view::run(&layout, &mut supervisor, &mut watch, &mut signals).await
    } else {
        plain::run(&mut supervisor, &mut watch, &mut signals).await
    };
    // The agents are stopped in any case. The first error is the one to report.
    if !args.json {
        Console::default()
            .print_line(format!("stopping {} agents and their PostgreSQL ...", layout.nodes.len()));
    }
    if let Some(balancer) = balancer {
        balancer.stop().await;
    }
    let stopped = supervisor.stop(&layout).await;
    let failed = outcome.is_err();
    let remaining_directory = layout.clean_up(failed);
    if let Some(directory) = remaining_directory.filter(|_| !args.json || failed) {
        eprintln!("kept: {}", directory.display());
    }
    outcome.and(stopped)
}

/// The signals that end the demo: Ctrl-C, SIGTERM, or the terminal is gone.
struct EndSignals([Signal; 3]);

impl EndSignals {
    fn listen() -> anyhow::Result<Self> {
        let subscribe = |kind| signal(kind).context("signals cannot be received");
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let [interrupt, terminate, hangup] = kinds.map(subscribe);
        Ok(Self([interrupt?, terminate?, hangup?]))
    }

    /// Resolves when the first of them arrives. May be dropped and awaited again.
    async fn received(&mut self) {
        futures::future::select_all(self.0.iter_mut().map(|it| Box::pin(it.recv()))).await;
    }
}

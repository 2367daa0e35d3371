//! `hathi route FILE`: runs beside HAProxy or PgBouncer and tells them of each change of the primary at once.
//! `hathi route --config BALANCER SOURCE`: prints a configuration for one of them.

use super::{checks, environment, logging};
use anyhow::Context;
use hathi_route::configuration::{self, Balancer};
use hathi_route::{self as route, Source};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, clap::Args)]
pub struct RouteArgs {
    /// The router's YAML file; with --config also the host:port or URL of any member's REST API.
    #[arg(value_name = "FILE")]
    pub source: String,
    /// Print a whole configuration for this program, made from the cluster's own answers, and end.
    #[arg(long, value_name = "BALANCER")]
    pub config: Option<Balancer>,
    /// With --config: the authority of the members' certificates, such as the NAME.ca.crt of `hathi init`.
    #[arg(long, value_name = "FILE", requires = "config")]
    pub cacert: Option<PathBuf>,
}

/// Runs until SIGTERM or SIGINT, or prints the configuration.
///
/// # Errors
/// The problems, one line each.
pub fn run(args: &RouteArgs) -> anyhow::Result<()> {
    // One thread: the router waits most of the time.
    let runtime = crate::cli::runtime().context("the runtime cannot be started")?;
    if let Some(balancer) = args.config {
        let text = runtime.block_on(configuration::print(
            balancer,
            &args.source,
            args.cacert.as_deref().map(hathi_process::owner::resolve).as_deref(),
            &environment(),
        ))?;
        print!("{text}");
        return Ok(());
    }
    let source = Source { file: PathBuf::from(&args.source), environment: environment() };
    let (settings, warnings) = source.read().inspect_err(|error| {
        if let route::RouterError::Configuration(error) = error {
            checks::print_warnings(&error.warnings);
        }
    })?;
    let (_log, control) = logging::start(&settings.log).context("log.dir")?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    runtime.block_on(route::run(source, settings, Arc::new(control))).map_err(Into::into)
}

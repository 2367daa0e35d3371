//! `hathi FILE.yml`: runs the agent, as `patroni FILE.yml` does.

use super::{checks, environment, logging};
use anyhow::Context;
use hathi_config as config;
use hathi_postgres::PostgresSettings;
use std::path::Path;

/// Checks everything that can be checked before anything is touched, then runs the agent until a signal stops
/// it.
///
/// # Errors
/// The problems, one line each. Those that the checks find leave everything untouched.
pub fn run(path: Option<&Path>) -> anyhow::Result<()> {
    let environment = environment();
    // No child inherits a secret. A reload and a replacement use the copy.
    for (name, _) in
        environment.iter().filter(|(name, value)| config::is_secret_variable(name, value))
    {
        // SAFETY: this is still the only thread.
        unsafe { std::env::remove_var(name) };
    }
    path.into_iter().for_each(super::undo_unfinished_changes);
    let loaded = config::load(path, &environment, hathi_stores::COMPILED_STORES);
    let (local, warnings) = loaded.inspect_err(|error| checks::print_warnings(&error.warnings))?;
    let (settings, _) = config::effective(&local, &local.first_dynamic());
    let is_replacement = hathi_agent::is_replacement();
    if is_replacement {
        // This program has checked the configuration a moment ago, and health checks are waiting.
        // SAFETY: nothing has opened a socket yet.
        unsafe { hathi_api::inherited::adopt(local.restapi.listen.port) };
    } else {
        checks::check_before_start(&local, &PostgresSettings::from_config(&local, &settings))?;
    }
    let (_log, control) = logging::start(&local.log).context("log.dir")?;
    if is_replacement {
        tracing::info!("hathi {} replaces the previous agent", env!("CARGO_PKG_VERSION"));
    }
    for warning in warnings.into_iter().chain(config::insecure_settings(&local)) {
        tracing::warn!("{warning}");
    }
    let postgres = PostgresSettings::from_config(&local, &settings);
    for change in
        hathi_postgres::settings::modes::correct_modes(&postgres).map_err(anyhow::Error::msg)?
    {
        tracing::info!("{change}");
    }
    if let Some(warning) = hathi_postgres::settings::preflight::own_login(&postgres) {
        tracing::warn!("{warning}");
    }
    // Two runtimes. The REST API has two threads of its own. The HA loop and everything that it
    // waits for share one thread, so that an answer of PostgreSQL or of the DCS wakes one thread
    // and not three.
    let api = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("hathi-api")
        .enable_all()
        .build()
        .context("the REST API's runtime cannot be started")?;
    let core = tokio::runtime::Builder::new_current_thread()
        .thread_name(hathi_agent::BLOCKING_THREAD_NAME)
        // Longer than the time between two cycles: starting and ending a thread for each cycle
        // costs more than an idle thread.
        .thread_keep_alive(std::time::Duration::from_secs(90))
        .enable_all()
        .build()
        .context("the runtime cannot be started")?;
    let source = (path.map(Path::to_path_buf), environment);
    let control = std::sync::Arc::new(control);
    let result = core.block_on(hathi_agent::run(local, source, api.handle().clone(), control));
    api.shutdown_timeout(std::time::Duration::from_secs(1));
    result.map_err(Into::into)
}

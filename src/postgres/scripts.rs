//! The user's scripts that run now, and the time limit of those that the agent waits for. (PG-620, PG-621)

use crate::process::subprocess::{SubprocessOptions, command_line};
use crate::server::LocalPostgres;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_model::effects::PgError;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// Time in milliseconds after which a script that still runs is reported.
const SLOW_SCRIPT_MS: u64 = 5_000;

/// A script, by its key in the configuration.
pub(super) struct RunningScript {
    name: &'static str,
    since: Millis,
}

/// The scripts that run now. Clones refer to the same list.
#[derive(Clone, Default)]
pub(super) struct RunningScripts(Arc<Mutex<Vec<Weak<RunningScript>>>>);

impl RunningScripts {
    /// Lists a script for as long as the returned value lives.
    pub fn register(&self, name: &'static str) -> Arc<RunningScript> {
        let script = Arc::new(RunningScript { name, since: boottime() });
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&script));
        script
    }

    /// Names the scripts that take long, if there are any.
    pub fn describe_slow(&self) -> Option<String> {
        let describe = |script: Arc<RunningScript>| {
            let ms = boottime().since(script.since);
            (ms >= SLOW_SCRIPT_MS)
                .then(|| format!("the script {} has run for {} s", script.name, ms / 1000))
        };
        let slow: Vec<_> =
            self.0.lock().iter().filter_map(Weak::upgrade).filter_map(describe).collect();
        (!slow.is_empty()).then(|| slow.join(", "))
    }
}

impl LocalPostgres {
    /// Runs a script to its end, within `postgresql.script_timeout` and the limits of `options`. (PG-621)
    ///
    /// # Errors
    /// The script did not start, failed, or is being ended. The log has the error.
    pub(super) async fn run_script(
        &self,
        text: &str,
        mut options: SubprocessOptions<'_>,
    ) -> Result<(), PgError> {
        let warn = |why: &PgError| tracing::warn!(target: "hathi::postgres", "{why}");
        let command = command_line(options.what, text).inspect_err(warn)?;
        if let seconds @ 1.. = self.settings().script_timeout {
            let limit = Deadline::in_ms(u64::from(seconds) * 1000);
            options.by = Some(options.by.map_or(limit, |by| by.earlier(limit)));
        }
        let _running = self.scripts.register(options.what);
        options.success(command).await.map(drop).inspect_err(warn)
    }
}

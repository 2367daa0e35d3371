//! The user's scripts that run now, and the time limit of those that the agent waits for.

use hathi_dcs::{Millis, boottime};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// Time in milliseconds after which a script that still runs is reported.
const SLOW_SCRIPT_MS: u64 = 5_000;

/// A script, by its key in the configuration.
pub struct RunningScript {
    name: &'static str,
    since: Millis,
}

/// The scripts that run now. Clones refer to the same list.
#[derive(Clone, Default)]
pub struct RunningScripts(Arc<Mutex<Vec<Weak<RunningScript>>>>);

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

//! The state that all parts share: the published state and role, the cancel switch, and the recorded failures.

use hathi_dcs::{Millis, Role, State, boottime};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres_programs::subprocess::CancelSwitch;
use hathi_postgres_settings::active_settings::ActiveSettings;
use hathi_postgres_settings::{PostgresSettings, role_of_settings};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Interval in milliseconds at which the log repeats the same error, and the number of errors that are
/// remembered.
const LOG_REPEAT_MS: u64 = 3_600_000;
const MAX_LOGGED_ERRORS: usize = 64;

/// State and role as they are published.
#[derive(Clone, Copy, Debug)]
pub struct PublishedState {
    pub state: State,
    pub since: Millis,
    pub role: Role,
}

/// Marks a long operation, which owns the state as long as this value lives.
pub struct BusyGuard<'a>(&'a AtomicUsize);

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The state that every part may read. It knows only the settings in use.
pub struct ServerState {
    /// The settings in use, which depend on the role.
    pub active_settings: Arc<ActiveSettings>,
    pub cancel: CancelSwitch,
    published: Mutex<PublishedState>,
    /// Number of long operations that own the state now. Meanwhile an observation must not change it.
    busy: AtomicUsize,
    /// From the beginning of a bootstrap to its end: no system id, no callbacks.
    bootstrapping: AtomicBool,
    /// The server runs with the settings of another role, or its files lack a change.
    settings_due: AtomicBool,
    /// The operations whose last attempt failed, and why.
    failures: Mutex<BTreeMap<ProblemKind, String>>,
    /// Logged warnings with their times, so that each is logged once.
    logged_warnings: Mutex<Vec<(String, Millis)>>,
}

impl ServerState {
    /// Begins with a stopped server in the role that its files show. Blocks on the disk.
    pub fn new(settings: Arc<PostgresSettings>) -> Self {
        let role = role_on_disk(&settings.data_dir);
        Self {
            active_settings: Arc::new(ActiveSettings::load(settings, role)),
            cancel: CancelSwitch::default(),
            published: Mutex::new(PublishedState {
                state: State::Stopped,
                since: boottime(),
                role,
            }),
            busy: AtomicUsize::new(0),
            bootstrapping: AtomicBool::new(false),
            settings_due: AtomicBool::new(false),
            failures: Mutex::default(),
            logged_warnings: Mutex::default(),
        }
    }

    pub fn settings(&self) -> Arc<PostgresSettings> {
        self.active_settings.current()
    }

    pub fn published_state(&self) -> PublishedState {
        *self.published.lock()
    }

    pub fn state(&self) -> State {
        self.published_state().state
    }

    pub fn role(&self) -> Role {
        self.published_state().role
    }

    pub fn set_state(&self, state: State) {
        let mut published = self.published.lock();
        if published.state != state {
            tracing::debug!(from = %published.state, to = %state, "state");
            published.state = state;
            published.since = boottime();
        }
    }

    /// Sets the role, and with it the settings in use. `ConfigFiles::apply_due_settings` puts them in force.
    pub fn set_role(&self, role: Role) {
        self.published.lock().role = role;
        if self
            .active_settings
            .change_start_memory(|memory| memory.switch_role(role_of_settings(role)))
        {
            self.mark_settings_due();
        }
    }

    pub fn mark_busy(&self) -> BusyGuard<'_> {
        self.busy.fetch_add(1, Ordering::AcqRel);
        BusyGuard(&self.busy)
    }

    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Acquire) > 0
    }

    /// Records why an operation failed, until [`Self::forget_failure`].
    pub fn record_failure(&self, kind: ProblemKind, what: String) {
        self.failures.lock().insert(kind, what);
    }

    /// Returns true if there was a failure of this kind.
    pub fn forget_failure(&self, kind: ProblemKind) -> bool {
        self.failures.lock().remove(&kind).is_some()
    }

    /// Logs a warning, unless the same one was logged within the last hour.
    pub fn warn_once(&self, warning: String) {
        let mut warnings = self.logged_warnings.lock();
        let now = boottime();
        warnings.retain(|(_, at)| now.since(*at) < LOG_REPEAT_MS);
        if warnings.iter().all(|(text, _)| *text != warning) {
            tracing::warn!("{warning}");
            warnings.truncate(MAX_LOGGED_ERRORS - 1);
            warnings.insert(0, (warning, now));
        }
    }

    pub fn failures(&self) -> Vec<Problem> {
        self.failures.lock().iter().map(|(kind, what)| Problem::new(*kind, what)).collect()
    }

    pub fn is_bootstrapping(&self) -> bool {
        self.bootstrapping.load(Ordering::Acquire)
    }

    pub fn set_bootstrapping(&self, is_bootstrapping: bool) {
        self.bootstrapping.store(is_bootstrapping, Ordering::Release);
    }

    pub fn mark_settings_due(&self) {
        self.settings_due.store(true, Ordering::Release);
    }

    /// Returns whether settings were due. The caller puts them in force, or marks them again.
    pub fn take_settings_due(&self) -> bool {
        self.settings_due.swap(false, Ordering::AcqRel)
    }
}

/// Returns the role according to the files on disk; a stopped primary is `demoted`.
pub fn role_on_disk(data_dir: &std::path::Path) -> Role {
    let has = |name: &str| data_dir.join(name).exists();
    if !has("global/pg_control") {
        Role::Uninitialized
    } else if has("standby.signal") || has("recovery.signal") {
        Role::Replica
    } else {
        Role::Demoted
    }
}

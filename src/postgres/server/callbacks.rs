//! The user's callback scripts.
//!
//! One script runs at a time. A new one ends the running one and replaces a waiting one. `on_reload` has a
//! queue of its own. The agent does not wait for scripts. With `callback_timeout` they queue up instead, at
//! most one of each kind, and each may run for that time.
//!
//! `is_role_change` alone decides whether `on_role_change` is due, by the server's role and the role that the scripts
//! heard last. So a caller need not know whether another one has reported the change.

use crate::scripts::RunningScripts;
use crate::state::ServerState;
use hathi_dcs::{Deadline, Role};
use hathi_model::effects::PgError;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres_programs::reaper::{Reaper, spare_callbacks};
use hathi_postgres_programs::subprocess::{SubprocessOptions, command_line};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::Command;
use tokio::task::JoinHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallbackAction {
    Start,
    Stop,
    Restart,
    Reload,
    RoleChange,
}

impl CallbackAction {
    fn key(self) -> &'static str {
        match self {
            Self::Start => "on_start",
            Self::Stop => "on_stop",
            Self::Restart => "on_restart",
            Self::Reload => "on_reload",
            Self::RoleChange => "on_role_change",
        }
    }
}

#[derive(Default)]
struct CallbackQueue {
    running: Mutex<Option<JoinHandle<()>>>,
    queue: Arc<Mutex<QueuedCallbacks>>,
}

/// Scripts that wait for each other, at most one of each kind.
#[derive(Default)]
struct QueuedCallbacks {
    waiting: VecDeque<(CallbackAction, Command)>,
    /// A task runs the scripts of this queue.
    has_worker: bool,
    /// The last script that came to its end, and its error, if it failed.
    failure: Option<(CallbackAction, String)>,
}

impl QueuedCallbacks {
    /// Appends a script, which replaces a waiting one of its kind. Returns true if no task runs the queue
    /// yet.
    fn push(&mut self, action: CallbackAction, command: Command) -> bool {
        self.waiting.retain(|(waits, _)| *waits != action);
        self.waiting.push_back((action, command));
        !std::mem::replace(&mut self.has_worker, true)
    }

    fn next(&mut self) -> Option<(CallbackAction, Command)> {
        let next = self.waiting.pop_front();
        self.has_worker = next.is_some();
        next
    }

    /// Logs the error of a script, and keeps it until another script of this queue succeeds.
    fn record_outcome(&mut self, action: CallbackAction, outcome: Result<(), PgError>) {
        self.failure = outcome.err().map(|why| (action, format!("the callback {why}")));
        if let Some((_, what)) = &self.failure {
            tracing::error!("{what}");
        }
    }
}

/// Runs the waiting scripts one after the other. A script that exceeds `timeout` is ended as soon as
/// another one waits.
async fn run_queue(
    queue: Arc<Mutex<QueuedCallbacks>>,
    timeout: Duration,
    running_scripts: RunningScripts,
) {
    loop {
        let next = queue.lock().next();
        let Some((action, command)) = next else { return };
        let script = run_callback_script(action, command, &queue, &running_scripts);
        let mut script = std::pin::pin!(script);
        if tokio::time::timeout(timeout, &mut script).await.is_ok() {
            continue;
        }
        loop {
            if !queue.lock().waiting.is_empty() {
                tracing::warn!(
                    "{} takes longer than {} s and another callback waits: it is ended",
                    action.key(),
                    timeout.as_secs()
                );
                break;
            }
            if tokio::time::timeout(Duration::from_millis(200), &mut script).await.is_ok() {
                break;
            }
        }
    }
}

/// Runs one script to its end. If this future is dropped, the script is killed with all its descendants,
/// and that is no failure.
async fn run_callback_script(
    action: CallbackAction,
    mut command: Command,
    queue: &Mutex<QueuedCallbacks>,
    running_scripts: &RunningScripts,
) {
    let _running = running_scripts.register(action.key());
    tracing::debug!(action = action.key(), "callback");
    let outcome = match command.spawn() {
        Ok(child) => match Reaper::of_callback(child).wait().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(PgError::failed(action.key(), status)),
            Err(why) => Err(PgError::failed(action.key(), why)),
        },
        Err(why) => Err(PgError::failed(action.key(), format!("it cannot be started: {why}"))),
    };
    queue.lock().record_outcome(action, outcome);
}

/// Runs the user's scripts, and remembers the role that they know.
pub struct CallbackRunner {
    server: Arc<ServerState>,
    main: CallbackQueue,
    reload: CallbackQueue,
    /// The role that the last callback reported.
    last_reported: Mutex<Option<Role>>,
    /// The data directory is that of a primary, and this agent process has run no callback yet. The agent
    /// may have reported `primary` before its restart.
    former_primary: AtomicBool,
    /// The callback to run when the server is ready next.
    pending: Mutex<Option<CallbackAction>>,
    pub scripts: RunningScripts,
}

impl CallbackRunner {
    pub fn new(server: Arc<ServerState>, role_on_disk: Role) -> Self {
        Self {
            server,
            main: CallbackQueue::default(),
            reload: CallbackQueue::default(),
            last_reported: Mutex::default(),
            former_primary: AtomicBool::new(role_on_disk == Role::Demoted),
            pending: Mutex::default(),
            scripts: RunningScripts::default(),
        }
    }

    /// True if the last report to the scripts was that this server leads.
    fn was_reported_primary(&self) -> bool {
        match *self.last_reported.lock() {
            Some(Role::Primary | Role::Promoted | Role::StandbyLeader) => true,
            Some(Role::Replica | Role::Demoted | Role::Uninitialized) => false,
            None => self.former_primary.load(Ordering::Acquire),
        }
    }

    pub fn expect_start(&self) {
        *self.pending.lock() = Some(CallbackAction::Start);
    }

    pub fn expect_restart(&self) {
        *self.pending.lock() = Some(CallbackAction::Restart);
    }

    /// Starts the script of this action, if there is one.
    pub fn run_callback(&self, action: CallbackAction) {
        self.run_callback_as(action, self.server.role());
    }

    fn run_callback_as(&self, action: CallbackAction, role: Role) {
        if self.server.is_bootstrapping() {
            return;
        }
        let settings = self.server.settings();
        let text = settings.callbacks.get(action.key());
        let reported_role = match (action, role) {
            // After `on_stop` the script knows that this server is no primary any more.
            (CallbackAction::Stop, Role::Primary | Role::Promoted) => text.map(|_| Role::Demoted),
            (CallbackAction::Stop, _) => text.map(|_| role),
            // A reload may come between a change of the role and its report.
            (CallbackAction::Reload, _) => None,
            (CallbackAction::Start | CallbackAction::Restart | CallbackAction::RoleChange, _) => {
                Some(role)
            }
        };
        if let Some(reported_role) = reported_role {
            *self.last_reported.lock() = Some(reported_role);
        }
        let Some(text) = text else { return };
        let argument = match role {
            Role::Promoted => Role::Primary, // Scripts do not know this role.
            Role::Primary
            | Role::StandbyLeader
            | Role::Replica
            | Role::Demoted
            | Role::Uninitialized => role,
        };
        let scripts = match action {
            CallbackAction::Reload => &self.reload,
            CallbackAction::Start
            | CallbackAction::Stop
            | CallbackAction::Restart
            | CallbackAction::RoleChange => &self.main,
        };
        let mut command = match command_line(action.key(), text) {
            Ok(command) => command,
            Err(why) => {
                scripts.queue.lock().record_outcome(action, Err(why));
                return;
            }
        };
        command.args([action.key(), argument.as_str(), &settings.scope]);
        command.stdin(Stdio::null()).process_group(0).kill_on_drop(false);
        let running_scripts = self.scripts.clone();
        if settings.callback_timeout > 0 {
            let timeout = Duration::from_secs(settings.callback_timeout.into());
            if scripts.queue.lock().push(action, command) {
                hathi_tasks::spawn(run_queue(scripts.queue.clone(), timeout, running_scripts));
            }
            return;
        }
        let queue = scripts.queue.clone();
        let mut running = scripts.running.lock();
        let previous = running.take();
        *running = Some(hathi_tasks::spawn(async move {
            if let Some(previous) = previous {
                previous.abort();
                // Its `Reaper` kills the script. Wait until that is done.
                let _ = previous.await;
            }
            run_callback_script(action, command, &queue, &running_scripts).await;
        }));
    }

    /// Returns the problem of a callback that has failed and is still configured. A successful `on_reload` does not end
    /// the problem of another callback, whose work it does not do.
    pub fn problem(&self) -> Option<Problem> {
        let settings = self.server.settings();
        let (_, what) = [&self.main, &self.reload]
            .into_iter()
            .filter_map(|scripts| scripts.queue.lock().failure.clone())
            .find(|(action, _)| settings.callbacks.contains_key(action.key()))?;
        Some(Problem::new(ProblemKind::Callback, &what))
    }

    /// True while a callback runs or waits.
    pub fn has_callbacks(&self) -> bool {
        [&self.main, &self.reload].into_iter().any(|scripts| {
            let is_queued = scripts.queue.lock().has_worker;
            is_queued || scripts.running.lock().as_ref().is_some_and(|task| !task.is_finished())
        })
    }

    /// Prepares the end of the agent. Running scripts continue without it; waiting ones get up to 5 s to
    /// begin.
    pub async fn detach_callbacks(&self) {
        let by = Deadline::in_ms(5_000);
        let waits = |scripts: &CallbackQueue| !scripts.queue.lock().waiting.is_empty();
        while (waits(&self.main) || waits(&self.reload)) && !by.left().is_zero() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        spare_callbacks();
    }

    /// Calls `on_role_change` with `demoted`, if the last report to the scripts was that this server is a primary.
    pub fn report_end_of_leadership(&self) {
        if self.was_reported_primary() {
            self.run_callback_as(CallbackAction::RoleChange, Role::Demoted);
        }
    }

    /// Runs the callback that waited for the server to become ready.
    pub fn run_pending(&self) {
        if self.server.is_bootstrapping() {
            return;
        }
        let Some(action) = self.pending.lock().take() else { return };
        // A start as the primary is reported by its own callback, as under Patroni, if there is one.
        let reports_primary = self.server.role() == Role::Primary
            && self.server.settings().callbacks.contains_key(action.key());
        if self.has_role_changed() && !reports_primary {
            self.run_callback(CallbackAction::RoleChange);
        } else {
            self.run_callback(action);
        }
    }

    /// True if the server has another role than the scripts know.
    pub fn has_role_changed(&self) -> bool {
        let was = self.last_reported.lock().unwrap_or(Role::Uninitialized);
        is_role_change(was, self.server.role())
    }

    /// Calls `on_role_change` for the running server, unless the scripts know its role.
    pub fn report_role_change(&self) {
        if self.has_role_changed() {
            self.run_callback(CallbackAction::RoleChange);
        }
    }

    /// Runs a script to its end, within `postgresql.script_timeout` and the limits of `options`.
    ///
    /// # Errors
    /// The script did not start, failed, or is being ended. The log has the error.
    pub async fn run_script(
        &self,
        text: &str,
        mut options: SubprocessOptions<'_>,
    ) -> Result<(), PgError> {
        let warn = |why: &PgError| tracing::warn!("{why}");
        let command = command_line(options.what, text).inspect_err(warn)?;
        if let seconds @ 1.. = self.server.settings().script_timeout {
            let limit = Deadline::in_ms(u64::from(seconds) * 1000);
            options.by = Some(options.by.map_or(limit, |by| by.earlier(limit)));
        }
        let _running = self.scripts.register(options.what);
        options.run_script(command).await.inspect_err(warn)
    }
}

/// True if scripts that heard the role `was` last must hear that the running server has the role `is`. The first role
/// is no change, because `on_start` reports it.
fn is_role_change(was: Role, is: Role) -> bool {
    let was_primary = matches!(was, Role::Primary | Role::Promoted);
    match is {
        Role::Promoted => !was_primary,
        Role::Primary => !was_primary && was != Role::Uninitialized,
        Role::Replica | Role::StandbyLeader => was != is && was != Role::Uninitialized,
        // No server runs in these roles.
        Role::Demoted | Role::Uninitialized => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_process::ProcessId;
    use std::collections::BTreeMap;

    /// Callbacks wait for each other, a newer one replaces a waiting one of its kind, and one that exceeds its time is
    /// ended when another one waits.
    #[tokio::test]
    async fn callbacks_queue_up_and_have_their_time() {
        let folder = tempfile::tempdir().unwrap();
        let told = folder.path().join("told");
        let script = |text: String| {
            let mut command = Command::new("sh");
            command.arg("-c").arg(text).process_group(0);
            command
        };
        let tells = |name: &str| script(format!("echo {name} >> {}", told.display()));
        let queue = Arc::new(Mutex::new(QueuedCallbacks::default()));
        let slow = format!("echo slow >> {}; sleep 600; echo never >> {0}", told.display());
        assert!(queue.lock().push(CallbackAction::Start, script(slow)), "no task runs the queue");
        let work = hathi_tasks::spawn(run_queue(
            queue.clone(),
            Duration::from_secs(3),
            RunningScripts::default(),
        ));
        let began = std::time::Instant::now();
        while !told.exists() {
            assert!(began.elapsed() < Duration::from_secs(60));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(!queue.lock().push(CallbackAction::RoleChange, tells("first")));
        assert!(!queue.lock().push(CallbackAction::Restart, tells("second")));
        assert!(!queue.lock().push(CallbackAction::RoleChange, tells("newer")));
        tokio::time::timeout(Duration::from_secs(60), work).await.unwrap().unwrap();
        let lines = std::fs::read_to_string(&told).unwrap();
        assert_eq!(lines.lines().collect::<Vec<_>>(), ["slow", "second", "newer"]);
        assert!(queue.lock().push(CallbackAction::Stop, tells("later")), "it begins again");
    }

    /// The child processes of the script end with it. `on_reload` ends no other callback.
    #[tokio::test]
    async fn a_new_callback_ends_the_running_one() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let mut settings =
            hathi_postgres_settings::PostgresSettings::new("a", "demo", folder.path(), 1);
        let tells = |name: &str| format!("sh -c 'echo \"$@\" > {}' x", at(name).display());
        let slow = format!("sh -c 'sleep 600 & echo $$ $! > {}; wait' x", at("begun").display());
        settings.callbacks = BTreeMap::from([
            ("on_start".into(), slow),
            ("on_reload".into(), tells("reloaded")),
            ("on_stop".into(), tells("stopped")),
        ]);
        let postgres = new_runner(settings);
        postgres.server.set_role(Role::Replica);
        let by = Deadline::in_ms(60_000);
        let told = async |name: &str| loop {
            let text = std::fs::read_to_string(at(name)).unwrap_or_default();
            if text.ends_with('\n') {
                break text.trim().to_owned();
            }
            assert!(!by.left().is_zero(), "no {name}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        postgres.run_callback(CallbackAction::Start);
        let pids = told("begun").await;
        let running: Vec<_> =
            pids.split(' ').map(|pid| ProcessId::of(pid.parse().unwrap()).unwrap()).collect();
        assert_eq!(running.len(), 2, "{pids}");
        postgres.run_callback(CallbackAction::Reload);
        assert_eq!(told("reloaded").await, "on_reload replica demo");
        assert!(running.iter().all(|process| process.alive().is_some()));
        postgres.run_callback(CallbackAction::Stop);
        assert_eq!(told("stopped").await, "on_stop replica demo");
        while running.iter().any(|process| process.alive().is_some()) {
            assert!(!by.left().is_zero(), "the first script still runs");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Scripts learn once that a primary is none any more. A stop without an `on_stop` script does not change the last
    /// report.
    #[tokio::test]
    async fn the_end_of_a_primary_is_reported_once() {
        let folder = tempfile::tempdir().unwrap();
        let told = folder.path().join("told");
        let pg = |keys: &[&str]| {
            let mut settings =
                hathi_postgres_settings::PostgresSettings::new("a", "demo", folder.path(), 1);
            // Queued, so that none of them ends another.
            settings.callback_timeout = 20;
            let script = format!("sh -c 'echo \"$@\" >> {}' x", told.display());
            let scripts = keys.iter().map(|key| ((*key).to_owned(), script.clone()));
            settings.callbacks = scripts.collect();
            new_runner(settings)
        };
        let heard = async |lines: &[&str]| {
            let began = std::time::Instant::now();
            loop {
                let text = std::fs::read_to_string(&told).unwrap_or_default();
                if text.lines().eq(lines.iter().copied()) {
                    let _ = std::fs::remove_file(&told);
                    return;
                }
                assert!(began.elapsed() < Duration::from_secs(60), "{text} is not {lines:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let all = pg(&["on_start", "on_stop", "on_role_change"]);
        all.server.set_role(Role::Primary);
        all.run_callback(CallbackAction::Start);
        all.report_end_of_leadership();
        all.report_end_of_leadership();
        heard(&["on_start primary demo", "on_role_change demoted demo"]).await;
        all.run_callback(CallbackAction::Start);
        all.run_callback(CallbackAction::Stop);
        all.report_end_of_leadership();
        heard(&["on_start primary demo", "on_stop primary demo"]).await;
        all.server.set_role(Role::Replica);
        all.run_callback(CallbackAction::Start);
        all.report_end_of_leadership();
        heard(&["on_start replica demo"]).await;
        let without_stop = pg(&["on_start", "on_role_change"]);
        without_stop.server.set_role(Role::Promoted);
        without_stop.run_callback(CallbackAction::RoleChange);
        heard(&["on_role_change primary demo"]).await;
        without_stop.run_callback(CallbackAction::Stop);
        without_stop.report_end_of_leadership();
        heard(&["on_role_change demoted demo"]).await;
        let runner = |role| CallbackRunner::new(all.server.clone(), role);
        assert!(!runner(Role::Replica).was_reported_primary());
        assert!(runner(Role::Demoted).was_reported_primary(), "a former life may have told it");
    }

    /// Returns a server whose callbacks wait for each other, so that none of them ends another.
    fn with_callbacks(folder: &std::path::Path, callbacks: &[(&str, &str)]) -> Arc<CallbackRunner> {
        let mut settings = hathi_postgres_settings::PostgresSettings::new("a", "demo", folder, 1);
        settings.callback_timeout = 600;
        settings.callbacks =
            callbacks.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        new_runner(settings)
    }

    async fn wait_for_callbacks(postgres: &CallbackRunner) {
        let by = Deadline::in_ms(60_000);
        while postgres.has_callbacks() {
            assert!(!by.left().is_zero(), "a callback still runs");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Each change of the role is reported once, also after a reload, and also if the start that made it has
    /// no callback.
    #[tokio::test]
    async fn each_change_of_the_role_is_reported_once() {
        let folder = tempfile::tempdir().unwrap();
        let told = folder.path().join("told");
        let script = format!("sh -c 'echo $1 $2 >> {}' x", told.display());
        for (key, expected) in [
            (
                "on_stop",
                ["on_role_change primary", "on_role_change demoted", "on_role_change primary"],
            ),
            ("on_start", ["on_role_change primary", "on_role_change demoted", "on_start primary"]),
        ] {
            let callbacks = [("on_role_change", script.as_str()), (key, script.as_str())];
            let postgres = with_callbacks(folder.path(), &callbacks);
            let start_as = |role| {
                postgres.server.set_role(role);
                postgres.expect_start();
                postgres.run_pending();
            };
            start_as(Role::Replica);
            wait_for_callbacks(&postgres).await;
            std::fs::write(&told, "").unwrap();
            // An operator has promoted the server.
            postgres.server.set_role(Role::Primary);
            postgres.run_callback(CallbackAction::Reload);
            for _ in 0..2 {
                postgres.report_role_change();
                wait_for_callbacks(&postgres).await;
            }
            postgres.report_end_of_leadership();
            wait_for_callbacks(&postgres).await;
            start_as(Role::Primary);
            postgres.report_role_change();
            wait_for_callbacks(&postgres).await;
            let text = std::fs::read_to_string(&told).unwrap();
            assert_eq!(text.lines().collect::<Vec<_>>(), expected, "with {key}");
        }
    }

    /// A callback that fails is a problem until a later one, other than `on_reload`, succeeds.
    #[tokio::test]
    async fn a_failed_callback_is_a_problem() {
        let folder = tempfile::tempdir().unwrap();
        for (text, why) in [
            ("sh -c 'exit 3'", "exit status: 3"),
            ("/no/such/program", "it cannot be started"),
            ("sh -c 'unclosed", "the command cannot be read"),
        ] {
            let callbacks = [("on_start", text), ("on_reload", "true"), ("on_stop", "true")];
            let postgres = with_callbacks(folder.path(), &callbacks);
            for action in [CallbackAction::Start, CallbackAction::Reload] {
                postgres.run_callback(action);
                wait_for_callbacks(&postgres).await;
                let what = postgres.problem().expect(text).what;
                assert!(what.starts_with("the callback on_start failed: "), "{what}");
                assert!(what.contains(why), "{what}");
            }
            postgres.run_callback(CallbackAction::Stop);
            wait_for_callbacks(&postgres).await;
            assert_eq!(postgres.problem(), None);
        }
    }

    /// A script that the agent ends for a later one has not failed.
    #[tokio::test]
    async fn a_replaced_callback_has_not_failed() {
        let (queue, scripts) = (Mutex::new(QueuedCallbacks::default()), RunningScripts::default());
        let mut command = Command::new("sleep");
        command.arg("600");
        let script = run_callback_script(CallbackAction::Start, command, &queue, &scripts);
        // The first poll starts the script, and the future is dropped as for a later callback.
        assert!(futures::FutureExt::now_or_never(script).is_none());
        assert!(queue.lock().failure.is_none());
    }

    #[test]
    fn only_some_transitions_are_changes_of_role() {
        for (was, is, changed) in [
            (Role::Primary, Role::Replica, true),
            (Role::Demoted, Role::Replica, true),
            (Role::Demoted, Role::StandbyLeader, true),
            (Role::Replica, Role::StandbyLeader, true),
            (Role::StandbyLeader, Role::Replica, true),
            (Role::Replica, Role::Replica, false),
            (Role::Primary, Role::Primary, false),
            (Role::Demoted, Role::Primary, true),
            (Role::Replica, Role::Primary, true),
            (Role::StandbyLeader, Role::Promoted, true),
            (Role::Promoted, Role::Promoted, false),
            (Role::Promoted, Role::Primary, false),
            (Role::Primary, Role::Demoted, false),
            (Role::Uninitialized, Role::Primary, false),
            (Role::Uninitialized, Role::Promoted, true),
            (Role::Uninitialized, Role::Replica, false),
        ] {
            assert_eq!(is_role_change(was, is), changed, "{was} -> {is}");
        }
    }

    fn new_runner(settings: hathi_postgres_settings::PostgresSettings) -> Arc<CallbackRunner> {
        let server = Arc::new(ServerState::new(Arc::new(settings)));
        Arc::new(CallbackRunner::new(server.clone(), server.role()))
    }
}

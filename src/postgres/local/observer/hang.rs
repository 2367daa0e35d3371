//! Tells a server that hangs from one that is slow or refuses.
//!
//! A failed monitoring query proves little: its time limit is short, and the fault may be the agent's own login. So one
//! connection then asks to log in, and waits for as long as it takes. Whatever comes back is an answer. That connection
//! needs no password and no TLS, so no mistake in the credentials can make a healthy server look hung.

use crate::observer::Observer;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_model::observation::{HangStatus, ServerStatus};
use hathi_pgclient::ping::wait_for_reaction;
use hathi_pgclient::session::ConnectTarget;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_process::{Postmaster, ProcessId, children, title};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Time without a reaction after which a server is known to ignore logins, in milliseconds.
const LOGIN_LIMIT_MS: u64 = 3_000;
/// Time limit for the open session of a server whose postmaster is stopped, in milliseconds.
const OLD_SESSION_LIMIT_MS: u64 = 1_000;
/// Interval between two searches for a login that waits for a lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A login that may still wait for the first reaction of the server. It ends when it is dropped.
pub(crate) struct LoginProbe {
    postmaster: ProcessId,
    /// The beginning of the login, or a later answer to an old session.
    silent_since: Millis,
    task: JoinHandle<()>,
}

impl Drop for LoginProbe {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Observer {
    /// Returns for how long the server has been silent. `server`: the result of this observation's query.
    pub(super) async fn detect_hang(
        &self,
        postmaster: Option<&Postmaster>,
        server: &ServerStatus,
        by: Deadline,
    ) -> HangStatus {
        let (Some(postmaster), ServerStatus::Unresponsive(_)) = (postmaster, server) else {
            *self.memory.login_probe.lock() = None;
            return HangStatus::default();
        };
        // The monitoring query has asked the old session, unless the postmaster is stopped.
        let is_frozen = postmaster.is_frozen();
        let has_answered = is_frozen && self.ask_old_session(by).await;
        let mut probe = self.memory.login_probe.lock();
        probe.take_if(|probe| probe.postmaster != postmaster.id || probe.task.is_finished());
        let probe = probe.get_or_insert_with(|| self.start_login_probe(postmaster.id));
        if has_answered {
            probe.silent_since = boottime();
        }
        let silent_ms = boottime().since(probe.silent_since);
        HangStatus { ignores_logins: is_frozen || silent_ms >= LOGIN_LIMIT_MS, silent_ms }
    }

    async fn ask_old_session(&self, by: Deadline) -> bool {
        let by = by.earlier(Deadline::in_ms(OLD_SESSION_LIMIT_MS));
        let Ok(session) = self.supervisor.session.lock(by).await else { return false };
        let Some(open) = session.as_ref() else { return false };
        open.read("SELECT 1", by).await.is_ok()
    }

    fn start_login_probe(&self, postmaster: ProcessId) -> LoginProbe {
        // A replication connection needs no place among the clients, and reads no catalog of a database.
        let target = self.supervisor.reachable_settings().replication_target();
        let task = hathi_tasks::spawn(wait_for_answer(target, postmaster));
        LoginProbe { postmaster, silent_since: boottime(), task }
    }
}

/// Asks to log in, and ends at any answer of the server. The caller limits the time.
pub(super) async fn wait_for_answer(target: ConnectTarget, postmaster: ProcessId) {
    let earlier = run_blocking(move || children(postmaster.pid)).await.unwrap_or_default();
    tokio::select! {
        () = wait_for_reaction(&target) => {}
        () = wait_for_locked_login(postmaster, earlier) => {}
    }
}

/// Ends when a process that is not among the `earlier` ones waits for a lock. A lock on `pg_authid` holds each login
/// before its first message, in a server that works. With `update_process_title = off` that wait cannot be seen.
async fn wait_for_locked_login(postmaster: ProcessId, earlier: Vec<ProcessId>) {
    loop {
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        let earlier = earlier.clone();
        let is_locked = move |child: &ProcessId| {
            !earlier.contains(child) && title(child.pid).trim_end().ends_with(" waiting")
        };
        let search = run_blocking(move || children(postmaster.pid).iter().any(is_locked));
        if search.await == Some(true) {
            return;
        }
    }
}

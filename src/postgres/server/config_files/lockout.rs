//! Keeps the clients out of a running primary that may have a successor.

use crate::config_files::ConfigFiles;
use hathi_dcs::Deadline;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::client_lockout;
use hathi_process::Postmaster;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Ends the clients, and the consumers of logical slots. A commit that waits for a standby is not reported as done.
const END_SESSIONS: &str = "\
SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL)
WHERE backend_type IN ('client backend', 'walsender') AND datid IS NOT NULL AND pid <> pg_backend_pid()";
/// Time between two rounds of that. A login that began before the reload is admitted by the old file.
const END_INTERVAL: Duration = Duration::from_millis(100);
const QUERY_LIMIT_MS: u64 = 1_000;

impl ConfigFiles {
    /// Ends all sessions but the agent's long-lived one and admits no new one, or admits them again. Works beside the
    /// caller, because the disk may hang.
    pub fn lock_out_clients(self: &Arc<Self>, yes: bool) {
        self.has_client_lockout.store(yes, Ordering::Release);
        let files = self.clone();
        hathi_tasks::spawn(async move {
            if yes {
                tokio::join!(files.write_lockout(), files.end_sessions());
            } else if files.server.is_busy() {
                // The server is probably being stopped, and must admit no client before that.
                files.server.mark_settings_due();
            } else {
                files.write_lockout().await;
            }
        });
    }

    async fn write_lockout(&self) {
        let _writing = self.server.active_settings.lock_files().await;
        let (settings, yes) = (self.server.settings(), self.is_locked_out());
        match run_blocking(move || client_lockout::set(&settings, yes)).await {
            Some(Err(why)) => {
                tracing::warn!("the lockout of the clients: pg_hba.conf: {why}");
                // The next observations repeat the write.
                self.server.mark_settings_due();
            }
            // A server that is down reads the file at its start.
            Some(Ok(_)) | None => drop(self.supervisor.signal_reload().await),
        }
    }

    async fn end_sessions(&self) {
        let postmaster = self.supervisor.postmaster();
        while self.is_locked_out() {
            if !postmaster.as_ref().is_some_and(Postmaster::is_alive) {
                // The next server has to admit its agent, which finds out whether it may lead.
                return self.has_client_lockout.store(false, Ordering::Release);
            }
            // The next round repeats a failure.
            let _ = self.monitor.query(END_SESSIONS, Deadline::in_ms(QUERY_LIMIT_MS)).await;
            tokio::time::sleep(END_INTERVAL).await;
        }
    }

    /// True while [`Self::lock_out_clients`] is in force.
    pub fn is_locked_out(&self) -> bool {
        self.has_client_lockout.load(Ordering::Acquire)
    }
}

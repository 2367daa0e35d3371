//! Promotes a standby to primary. (PG-063, PG-064, PG-081)

use crate::callbacks::CallbackAction;
use crate::config::postgresql_conf::RecoverySettings;
use crate::data_dir::atomic_files::create_signal_file;
use crate::process::subprocess::SubprocessOptions;
use crate::server::{LocalPostgres, on_disk};
use hathi_dcs::{Deadline, Role, boottime};
use hathi_model::effects::PgError;
use hathi_model::observation::ControlState;
use hathi_process::{Postmaster, ProcessId};
use rustix::process::Signal;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

const OPERATION: &str = "promote";

impl LocalPostgres {
    pub(crate) async fn run_pre_promote(&self) -> Result<(), PgError> {
        let Some(text) = self.settings().pre_promote.clone() else { return Ok(()) };
        self.run_script(&text, SubprocessOptions::new("pre_promote").cancel(&self.cancel)).await
    }

    /// Requests the promotion as `pg_ctl promote` does (a file and a signal), and waits until the control
    /// file shows that production has begun. Only the request can be cancelled: once requested, a promotion
    /// cannot be taken back.
    pub(crate) async fn promote_server(&self, by: Deadline) -> Result<(), PgError> {
        self.cancel.check()?;
        let Some(postmaster) = self.find_postmaster().await else {
            return Err(Self::failed(OPERATION, "PostgreSQL does not run"));
        };
        let state = self.control_state(by).await;
        if state == Some(ControlState::InProduction) {
            self.became_primary();
            return Ok(());
        }
        let settings = self.settings();
        let file = settings.data_dir.join("promote");
        match on_disk(move || create_signal_file(&file)).await {
            Some(Ok(())) => {}
            Some(Err(why)) => return Err(Self::failed(OPERATION, why)),
            None => return Err(PgError::Cancelled),
        }
        match postmaster.signal(Signal::USR1) {
            Ok(true) => {}
            Ok(false) => return Err(Self::failed(OPERATION, "PostgreSQL has just ended")),
            Err(why) => return Err(Self::failed(OPERATION, why)),
        }
        self.become_role(Role::Promoted);
        self.fire(CallbackAction::RoleChange); // PG-064
        // The recovery settings stay as they are until the end of the recovery: PostgreSQL still replays what the
        // archive has.
        self.apply_due_settings();
        tokio::select! {
            promoted = self.wait_for_production(&postmaster, by) => promoted,
            never = self.end_replay_conflicts("the promotion") => match never {},
            never = wake_sleepers(postmaster.id) => match never {},
        }
    }

    async fn wait_for_production(
        &self,
        postmaster: &Postmaster,
        by: Deadline,
    ) -> Result<(), PgError> {
        let began = boottime();
        loop {
            if self.control_state(by).await == Some(ControlState::InProduction) {
                self.became_primary();
                return Ok(());
            }
            if !postmaster.is_alive() {
                return Err(Self::failed(OPERATION, "PostgreSQL ended during the promotion"));
            }
            if by.left().is_zero() {
                return Err(PgError::TimedOut {
                    what: OPERATION,
                    waited_ms: boottime().since(began),
                });
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }

    /// Records the end of the recovery.
    fn became_primary(&self) {
        self.set_recovery(Some(RecoverySettings::Primary));
        self.become_role(Role::Primary);
        if !self.settings().by_role.is_empty() {
            // The files were written with the recovery settings of the standby. (PG-392)
            self.settings_due.store(true, Ordering::Release);
            self.apply_due_settings();
        }
    }

    async fn control_state(&self, by: Deadline) -> Option<ControlState> {
        Some(self.control_file(by).await?.state)
    }
}

/// Keeps those processes awake for whose sleep a promotion would wait.
///
/// * The startup process sleeps for `wal_retrieve_retry_interval` if the request arrives together with the end of its
///   stream (findings/promotion-sleeps-after-stream.sh). Its signal repeats the request. (PG-640)
/// * The WAL summarizer of a quiet standby sleeps for up to 30 s (findings/promotion-waits-for-summarizer.sh). Without a
///   pending request, its signal only ends a wait. (PG-637)
async fn wake_sleepers(postmaster: ProcessId) -> Infallible {
    const SIGNALS: [(&str, Signal); 2] =
        [("startup", Signal::USR2), ("walsummarizer", Signal::USR1)];
    let with_signal = |child: ProcessId| {
        let title = hathi_process::title(child.pid);
        let (_, signal) =
            SIGNALS.into_iter().find(|(kind, _)| hathi_process::is_one_of(&title, &[kind]))?;
        Some((child, signal))
    };
    let found = on_disk(move || {
        hathi_process::children(postmaster.pid).into_iter().filter_map(with_signal).collect()
    });
    let sleepers: Vec<_> = found.await.unwrap_or_default();
    loop {
        for &(sleeper, signal) in &sleepers {
            hathi_process::kill(sleeper, signal);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

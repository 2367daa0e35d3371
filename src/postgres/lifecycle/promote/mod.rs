//! Promotes a standby to primary.

pub mod before_promotion;

use crate::archiver::Archiver;
use crate::skipped_timelines;
use hathi_dcs::{Deadline, Role, Timeline, boottime};
use hathi_model::effects::PgError;
use hathi_model::observation::ControlState;
use hathi_postgres_data_dir::atomic_files::create_signal_file;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_process::{Postmaster, ProcessId};
use rustix::process::Signal;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

const OPERATION: &str = "promote";

pub struct Promoter {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
    pub archiver: Arc<Archiver>,
}

impl Promoter {
    pub async fn run_pre_promote(&self) -> Result<(), PgError> {
        let Some(text) = self.server.settings().pre_promote.clone() else { return Ok(()) };
        self.callbacks
            .run_script(&text, SubprocessOptions::new("pre_promote").cancel(&self.server.cancel))
            .await
    }

    /// Requests the promotion as `pg_ctl promote` does (a file and a signal), and waits until the control
    /// file shows that production has begun. After the request a cancellation only ends the wait: a promotion
    /// cannot be taken back.
    pub async fn promote_server(&self, skipped: &[Timeline], by: Deadline) -> Result<(), PgError> {
        self.server.cancel.check()?;
        let Some(postmaster) = self.supervisor.find_postmaster().await else {
            return Err(PgError::failed(OPERATION, "PostgreSQL does not run"));
        };
        let state = self.data_dir.control_state(by).await;
        if state == Some(ControlState::InProduction) {
            self.complete_promotion();
            return Ok(());
        }
        self.prepare_promotion(&postmaster, by).await?;
        let settings = self.server.settings();
        let placeholders = skipped_timelines::write(settings.data_dir.clone(), skipped).await?;
        if let Some(&last) = skipped.last() {
            // The promotion may outlast this call.
            let (archiver, command) = (self.archiver.clone(), self.archiver.restore_command());
            let (data_dir, postmaster) = (self.data_dir.clone(), postmaster.clone());
            hathi_tasks::spawn(async move {
                while postmaster.is_alive() {
                    let state = data_dir.control_state(Deadline::in_ms(1_000)).await;
                    if state == Some(ControlState::InProduction) {
                        return archiver.archive_placeholders(placeholders, command).await;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
            tracing::info!(
                "the promotion passes over the timelines up to {last}, which may be in use"
            );
        }
        let file = settings.data_dir.join("promote");
        try_blocking(OPERATION, move || create_signal_file(&file)).await?;
        match postmaster.signal(Signal::USR1) {
            Ok(true) => {}
            Ok(false) => return Err(PgError::failed(OPERATION, "PostgreSQL has just ended")),
            Err(why) => return Err(PgError::failed(OPERATION, why)),
        }
        self.server.set_role(Role::Promoted);
        // As under Patroni, the script hears of the new role before the server accepts writes.
        self.callbacks.report_role_change();
        // The recovery settings stay as they are until the end of the recovery: PostgreSQL still replays what the
        // archive has.
        self.config_files.apply_due_settings();
        tokio::select! {
            promoted = self.wait_for_production(&postmaster, by) => promoted,
            never = self.supervisor.end_replay_conflicts("the promotion") => match never {},
            () = self.server.cancel.wait() => Err(PgError::Cancelled),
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
            if self.data_dir.control_state(by).await == Some(ControlState::InProduction) {
                self.complete_promotion();
                return Ok(());
            }
            if !postmaster.is_alive() {
                return Err(PgError::failed(OPERATION, "PostgreSQL ended during the promotion"));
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
    fn complete_promotion(&self) {
        self.config_files.set_recovery(Some(RecoverySettings::Primary));
        self.server.set_role(Role::Primary);
        self.callbacks.report_role_change(); // An operator may have been quicker.
        if !self.server.settings().by_role.is_empty() {
            // The files were written with the recovery settings of the standby.
            self.server.mark_settings_due();
            self.config_files.apply_due_settings();
        }
    }
}

/// Keeps those processes awake for whose sleep a promotion would wait.
///
/// * The startup process sleeps for `wal_retrieve_retry_interval` if the request arrives together with the end of its
///   stream (tests/upstream/promotion-sleeps-after-stream.sh). Its signal repeats the request.
/// * The WAL summarizer of a quiet standby sleeps for up to 30 s (tests/upstream/promotion-waits-for-summarizer.sh).
///   Without a pending request, its signal only ends a wait.
async fn wake_sleepers(postmaster: ProcessId) -> Infallible {
    const SIGNALS: [(&str, Signal); 2] =
        [("startup", Signal::USR2), ("walsummarizer", Signal::USR1)];
    let with_signal = |child: ProcessId| {
        let title = hathi_process::title(child.pid);
        let (_, signal) =
            SIGNALS.into_iter().find(|(kind, _)| hathi_process::is_one_of(&title, &[kind]))?;
        Some((child, signal))
    };
    let search = run_blocking(move || {
        hathi_process::children(postmaster.pid).into_iter().filter_map(with_signal).collect()
    });
    let sleepers: Vec<_> = search.await.unwrap_or_default();
    loop {
        for &(sleeper, signal) in &sleepers {
            hathi_process::kill(sleeper, signal);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

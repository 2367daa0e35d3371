//! What the crate `upgrade` needs of the local server beside the HA core's port.

use crate::assembly::LocalPostgres;
use hathi_dcs::{Deadline, Role, State};
use hathi_model::effects::{PgError, StartOutcome};
use hathi_pgclient::session::ConnectTarget;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_programs::subprocess::{CancelSwitch, SubprocessOptions};
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_server::state::role_on_disk;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use hathi_process::PidFile;
use std::sync::atomic::Ordering;
use std::time::Duration;

const OPERATION: &str = "start";

impl LocalPostgres {
    /// The running server as superuser, without a time limit for statements.
    pub fn superuser_target(&self) -> ConnectTarget {
        self.supervisor.reachable_settings().local_target(0)
    }

    /// The switch that [`Postgres::cancel`](hathi_model::ports::Postgres::cancel) sets.
    pub fn cancel_switch(&self) -> &CancelSwitch {
        &self.server.cancel
    }

    /// True if the files of the server are known to turn archiving off. Marks for the archiver then mean nothing.
    pub async fn is_archive_mode_off(&self) -> bool {
        let (cancel, settings) = (&self.server.cancel, self.server.settings());
        read_parameter(cancel, &settings, "archive_mode").await.is_ok_and(|mode| mode == "off")
    }

    /// Runs a command line of the operator as the other scripts are run, and ends it at `by`.
    pub async fn run_hook(
        &self,
        what: &'static str,
        command: &str,
        by: Deadline,
    ) -> Result<(), PgError> {
        let command = hathi_postgres_programs::subprocess::command_line(what, command)?;
        SubprocessOptions::new(what).by(by).run_script(command).await
    }

    /// Takes note that other data, or none, are in the place of the data directory. No server runs there.
    pub async fn on_data_replaced(&self) {
        self.data_dir.invalidate_cache();
        self.server.active_settings.select_programs(None).await;
        let data_dir = self.server.settings().data_dir.clone();
        let role = run_blocking(move || role_on_disk(&data_dir)).await;
        self.server.set_state(State::Stopped);
        self.server.set_role(role.unwrap_or(Role::Uninitialized));
    }

    /// Starts a primary that admits only standbys until [`Self::admit_clients`]. Does nothing in the data directory of
    /// a standby, or if a server runs.
    ///
    /// # Errors
    /// The server has ended, or is not ready by `by`.
    pub async fn start_without_clients(&self, by: Deadline) -> Result<(), PgError> {
        let (_busy, settings) = (self.server.mark_busy(), self.server.settings());
        let data_dir = settings.data_dir.clone();
        if run_blocking(move || role_on_disk(&data_dir)).await != Some(Role::Demoted) {
            return Ok(());
        }
        self.server.set_role(Role::Primary);
        if self.supervisor.find_postmaster().await.is_some() {
            return Ok(());
        }
        self.supervisor.session.close();
        self.callbacks.expect_start();
        self.server.set_state(State::Starting);
        self.config_files.has_client_lockout.store(true, Ordering::Release);
        let settings = self.server.settings();
        let launched = self
            .starter
            .launch_postmaster(settings.clone(), RecoverySettings::Primary, by, &[])
            .await;
        let postmaster = launched.inspect_err(|_| self.server.set_state(State::StartFailed))?;
        while let Some(postmaster) = postmaster.as_ref().filter(|it| it.is_alive()) {
            let file = PidFile::read(&settings.data_dir);
            if file.is_some_and(|file| file.pid == postmaster.id.pid && file.status == "ready") {
                return Ok(());
            }
            if by.left().is_zero() {
                return Err(PgError::failed(OPERATION, "PostgreSQL is still starting"));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Err(self.starter.record_exit_during_start())
    }

    /// Lets clients in, and waits until the agent can log in. Without a running server it only forgets the lockout.
    ///
    /// # Errors
    /// pg_hba.conf cannot be written; every later write of the configuration tries again.
    pub async fn admit_clients(&self, by: Deadline) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        self.config_files.has_client_lockout.store(false, Ordering::Release);
        let Some(postmaster) = self.supervisor.find_postmaster().await else { return Ok(()) };
        self.server.mark_settings_due();
        self.config_files.rewrite_configuration().await?;
        self.supervisor.signal_reload().await?;
        match self.starter.wait_until_ready(&postmaster, by).await? {
            StartOutcome::Ready | StartOutcome::FellBack(_) => Ok(()),
            StartOutcome::StillStarting => {
                Err(PgError::failed(OPERATION, "PostgreSQL is still starting"))
            }
        }
    }
}

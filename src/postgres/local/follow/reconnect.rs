//! Makes a standby connect at once to an upstream that is back.
//!
//! After a refused connection PostgreSQL sleeps for `wal_retrieve_retry_interval`, 5 s by default. A restart of the
//! primary takes a fraction of that, and in synchronous mode no commit ends until the standby is back.

use crate::follow::Follower;
use hathi_dcs::{Deadline, MemberName, Millis, Role, State, boottime};
use hathi_model::observation::ServerStatus;
use hathi_pgclient::session::{ConnectTarget, Session, literal};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_server::sql::remote::address_in;
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use rustix::process::Signal;

/// Time limit in milliseconds for the query that shows whether the standby streams.
const QUERY_LIMIT_MS: u64 = 1_000;

impl Follower {
    /// Ends the sleep of a standby that should stream from `member`, and does not. Call it when that member's record has
    /// changed, or its stall has ended. If anything fails, PostgreSQL tries again in its own time.
    pub async fn reconnect_to(&self, member: &MemberName) {
        let may_follow = match self.config_files.recovery() {
            Some(RecoverySettings::Standby(upstream)) => {
                upstream.is_some_and(|upstream| upstream.name == *member)
            }
            Some(RecoverySettings::Primary) => false,
            // An earlier agent chose the upstream.
            Some(RecoverySettings::Explicit(_) | RecoverySettings::Existing) | None => true,
        };
        if !may_follow
            || self.server.is_busy()
            || (self.server.role(), self.server.state()) != (Role::Replica, State::Running)
        {
            return;
        }
        let Some(postmaster) = self.supervisor.postmaster().map(|postmaster| postmaster.id) else {
            return;
        };
        let Ok(row) = self.monitor.query_row(Deadline::in_ms(QUERY_LIMIT_MS)).await else { return };
        let is_waiting = matches!(row.server, ServerStatus::Standby(standby) if !standby.streaming);
        if is_waiting && !row.primary_conninfo.is_empty() && !self.awaits_higher_limit() {
            // A reload of the whole server would put an operator's unfinished changes in force for all clients.
            run_blocking(move || {
                hathi_process::startup_process(postmaster)
                    .map(|startup| hathi_process::kill(startup, Signal::HUP))
            })
            .await;
        }
    }

    /// Ends a WAL sender that holds this standby's slot on its upstream, and is older than this server. After a boot with
    /// another address nothing tells it that its peer is gone, until `wal_sender_timeout`. `None`: it could not be tried.
    pub async fn end_old_sender(&self, by: Deadline) -> Option<()> {
        let (row, settings) = (self.monitor.last_known().row?, self.server.settings());
        let started_at = Millis(self.supervisor.postmaster()?.id.start_ms());
        let target = ConnectTarget::remote(
            &address_in(&row.primary_conninfo)?,
            &settings.superuser,
            QUERY_LIMIT_MS,
        );
        let session = Session::open(target.first()?, by).await.ok()?;
        let query = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_get_replication_slots() JOIN pg_stat_get_activity(NULL) \
             ON pid = active_pid WHERE slot_name = {} AND backend_type = 'walsender' \
             AND backend_start < now() - interval '{} ms'",
            literal(&row.primary_slot_name),
            boottime().since(started_at),
        );
        let ended = session.rows(&query, by).await;
        session.close(by).await;
        if !ended.ok()?.is_empty() {
            tracing::info!(
                "an earlier connection held the slot {}, and was ended",
                row.primary_slot_name
            );
        }
        Some(())
    }

    /// True if a limit that a standby shares with its primary waits for a restart, to be raised. The restarted
    /// primary's WAL would force that restart, and `patronictl restart`, which comes to this member next, would be
    /// refused.
    fn awaits_higher_limit(&self) -> bool {
        let (pending, number) =
            (self.monitor.last_known().pending, |text: &str| text.parse::<i64>().ok());
        let control = self.data_dir.last_state().and_then(|disk| disk.control);
        let limits = control.iter().flat_map(|control| &control.limits);
        limits
            .filter_map(|(name, _)| pending.get(*name))
            .any(|change| number(&change.new_value) > number(&change.old_value))
    }
}

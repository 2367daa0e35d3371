//! Ends the stream of a standby for good, so that it confirms no more commits.
//!
//! After a reload without `primary_conninfo` the startup process ends the WAL receiver, but only when the replay is at rest.
//! While a report, a pause or a delay holds the replay, the receiver goes on confirming.

use crate::follow::Follower;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_server::config_files::withheld_archive::WithheldUntil;
use hathi_process::ProcessId;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time in milliseconds after which a login or a query is taken to wait for a lock of the dead primary.
const QUERY_LIMIT_MS: u64 = 500;
/// Time in which a sleeping process must have handled a signal.
const WAKE_LIMIT: Duration = Duration::from_millis(600);
/// Number of times that the startup process has to answer a signal, where no query can tell what it does.
const QUIET_ROUNDS: u32 = 3;

/// Shows whether the startup process sleeps at a place where it reads the configuration before it starts a receiver, and
/// how far the replay is. It also reads the configuration before each record. No row: an upstream is still configured.
const STARTUP_QUERY: &str = "\
SELECT wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryPause', 'RecoveryApplyDelay', 'RestoreCommand') AS rests,
 pg_last_wal_replay_lsn() AS replayed
FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup' AND current_setting('primary_conninfo') = ''";
/// Number of different positions that show that a whole record was replayed after the signal, with one to spare.
const PROGRESS_POSITIONS: usize = 4;

/// Has a row for a receiver. Before PostgreSQL 19 `pg_stat_wal_receiver` lacks one that is still connecting.
const RECEIVER_QUERY: &str =
    "SELECT FROM pg_stat_get_activity(NULL) WHERE backend_type = 'walreceiver'";

impl Follower {
    /// Returns when the receiver is gone and cannot return. The caller limits the time.
    pub(crate) async fn detach(self: &Arc<Self>, by: Deadline) -> Result<(), PgError> {
        // The replay has to end first, and would ask the archive for each segment.
        self.config_files.withhold_archive(WithheldUntil::Replayed).await;
        self.reload_to_follow(None).await?;
        self.is_detached.store(true, Ordering::Release);
        let postmaster = self
            .supervisor
            .postmaster()
            .ok_or_else(|| PgError::failed("detach", "PostgreSQL does not run"))?
            .id;
        // The postmaster passes the reload on as well, but nothing shows when it has done so.
        let signal_startup = move || {
            hathi_process::startup_process(postmaster)
                .inspect(|it| hathi_process::kill(*it, Signal::HUP))
        };
        let startup = run_blocking(signal_startup)
            .await
            .flatten()
            .ok_or_else(|| PgError::failed("detach", "it is no standby"))?;
        let end_receiver = async {
            match self.end_receiver_by_queries(by).await {
                Some(()) => Ok(()),
                None if !by.left().is_zero() => self.end_receiver_by_signals(startup).await,
                None => Err(PgError::failed("detach", "PostgreSQL does not answer")),
            }
        };
        tokio::select! {
            result = end_receiver => result?,
            () = self.wait_for_hang(startup) => return Err(PgError::Hung),
            never = self.supervisor.end_replay_conflicts("the end of the stream") => match never {},
        }
        self.supervisor.spawn_end_of_conflicts("the failover");
        self.monitor.expire_row();
        Ok(())
    }

    /// Returns when the startup process or the receiver has not woken up for a signal. One that computes, or waits for the
    /// disk, is only slow.
    async fn wait_for_hang(&self, startup: ProcessId) {
        let sleeps = |id: ProcessId| {
            id.alive().filter(|stat| !matches!(stat.state, 'R' | 'D'))?;
            hathi_process::sleep_count(id.pid)
        };
        loop {
            // The usual detachment is over before this costs anything.
            tokio::time::sleep(WAKE_LIMIT / 4).await;
            let processes = [Some(startup), self.supervisor.wal_receiver().await];
            let before = processes.map(|it| it.and_then(sleeps));
            processes.iter().flatten().for_each(|it| hathi_process::kill(*it, Signal::HUP));
            tokio::time::sleep(WAKE_LIMIT).await;
            let after = processes.map(|it| it.and_then(sleeps));
            if before.iter().zip(after).any(|(before, after)| after.is_some() && *before == after) {
                return;
            }
        }
    }

    /// Ends receivers until queries show that the startup process has read the configuration. `None`: a query had no answer.
    async fn end_receiver_by_queries(&self, by: Deadline) -> Option<()> {
        let query =
            |sql| self.supervisor.query_standby(sql, by.earlier(Deadline::in_ms(QUERY_LIMIT_MS)));
        let mut positions = BTreeSet::new();
        loop {
            // In this order: a receiver that was started with the old configuration is found afterwards.
            let rows = query(STARTUP_QUERY).await?;
            let column = |name: &str| rows.first().and_then(|row| row.try_get(name).ok().flatten());
            positions.extend(column("replayed").map(str::to_owned));
            let has_reloaded =
                column("rests") == Some("t") || positions.len() >= PROGRESS_POSITIONS;
            match self.supervisor.wal_receiver().await {
                // `pg_terminate_backend` refuses this process.
                Some(receiver) => hathi_process::kill(receiver, Signal::TERM),
                None if has_reloaded && query(RECEIVER_QUERY).await?.is_empty() => {
                    return Some(());
                }
                None => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Does the same on a standby that serves no query, because its catalogs are locked or its connections are taken.
    /// The startup process has read the configuration when it has woken up for the signal and gone to sleep again,
    /// unless it waits for a session, which its title shows.
    async fn end_receiver_by_signals(&self, startup: ProcessId) -> Result<(), PgError> {
        let look = move || {
            startup.alive()?;
            let sleeps = hathi_process::sleep_count(startup.pid)?;
            hathi_process::kill(startup, Signal::HUP);
            Some((sleeps, hathi_process::title(startup.pid).trim_end().ends_with(" waiting")))
        };
        let (mut quiet_rounds, mut before) = (0, None);
        while quiet_rounds < QUIET_ROUNDS {
            let (sleeps, is_held) = run_blocking(look)
                .await
                .flatten()
                .ok_or_else(|| PgError::failed("detach", "the startup process is gone"))?;
            let receiver = self.supervisor.wal_receiver().await;
            if let Some(receiver) = receiver {
                hathi_process::kill(receiver, Signal::TERM);
            }
            let has_slept = before.replace(sleeps).is_some_and(|before| sleeps > before);
            let is_quiet = receiver.is_none() && !is_held;
            quiet_rounds = if is_quiet { quiet_rounds + u32::from(has_slept) } else { 0 };
            tokio::time::sleep(3 * POLL_INTERVAL).await;
        }
        Ok(())
    }
}

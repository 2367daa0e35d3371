//! Makes a standby follow an upstream, or none.

pub mod detach;
pub mod reconnect;

use crate::observer::Observer;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_model::observation::{DataDirContent, ServerStatus};
use hathi_model::upstream::{FollowChange, Upstream};
use hathi_pgclient::Login;
use hathi_pgclient::conninfo::{Conninfo, ServerAddress, passfile};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_server::callbacks::CallbackRunner;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::config_files::withheld_archive::WithheldUntil;
use hathi_postgres_server::directory::{DataDirectory, MAX_AGE_IN_CYCLE};
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::sql::monitoring::MonitoringRow;
use hathi_postgres_server::sql::remote::address_in;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::stop_watcher::TOLERATED_DELAY_MS;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::file_operations::write_signal_files;
use hathi_postgres_settings::postgresql_conf::{
    RecoverySettings, recovery_parameters, written_recovery,
};
use hathi_process::ProcessId;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Points the running standby at its upstream.
pub struct Follower {
    pub(crate) server: Arc<ServerState>,
    pub(crate) callbacks: Arc<CallbackRunner>,
    pub(crate) data_dir: Arc<DataDirectory>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) config_files: Arc<ConfigFiles>,
    pub(crate) observer: Arc<Observer>,
    /// The standby has followed no upstream by a reload since it detached.
    pub(crate) is_detached: AtomicBool,
}

impl Follower {
    /// Compares the recovery settings of the server with the required ones. They come from this cycle's
    /// observations of the disk and the server. If the server does not answer, they come from the written
    /// file.
    pub(crate) async fn compare_follow(
        &self,
        upstream: Option<&Upstream>,
        by: Deadline,
    ) -> FollowChange {
        let settings = self.config_files.written_settings();
        if self.supervisor.postmaster().is_none() {
            return FollowChange::Restart;
        }
        let Some(disk) = self.data_dir.state_of_this_cycle(&settings, by).await else {
            return FollowChange::Nothing; // Neither a reload nor a restart could write its files.
        };
        if disk.data_dir == DataDirContent::Present && !disk.is_standby_mode {
            return FollowChange::Restart; // Only a start reads standby.signal.
        }
        let recovery = RecoverySettings::Standby(upstream.cloned());
        let major = disk.major;
        let wanted = recovery_parameters(&settings, &recovery, major);
        let mut streams = false;
        let current = match self.row_of_this_cycle(by).await {
            Some(row) => {
                let ServerStatus::Standby(standby) = &row.server else {
                    return FollowChange::Restart;
                };
                streams = standby.streaming;
                BTreeMap::from([
                    ("primary_conninfo".to_owned(), row.primary_conninfo),
                    ("primary_slot_name".to_owned(), row.primary_slot_name),
                    ("restore_command".to_owned(), row.restore_command),
                ])
            }
            None => {
                let file = settings.config_file();
                let text = run_blocking(move || file_bytes::read_lossy(file)).await;
                written_recovery(&text.and_then(Result::ok).unwrap_or_default())
            }
        };
        let change = required_change(major, &current, &wanted);
        let address = upstream.and_then(|upstream| ServerAddress::from_url(&upstream.conn_url));
        if let (FollowChange::Nothing, Some(address)) = (change, address) {
            let passfile_text = disk.passfile.as_deref();
            let mut login = settings.replication.clone();
            if !streams && !login.other_passwords.is_empty() {
                // The upstream may have another password than this server, which replays the change later.
                login = self.config_files.accepted_login(&address, &login, by).await;
            }
            if !passfile_is_right(&address, &login, passfile_text) {
                return FollowChange::Reload;
            }
        }
        change
    }

    /// Returns the row of this cycle's monitoring query, or queries the server if there is none.
    async fn row_of_this_cycle(&self, by: Deadline) -> Option<MonitoringRow> {
        let last_known = self.monitor.last_known();
        if let Some(row) = last_known.row
            && last_known.row_at.is_some_and(|at| at.elapsed() < MAX_AGE_IN_CYCLE)
        {
            return Some(row);
        }
        let row = self.monitor.query_row(by).await.ok()?;
        self.observer.update_from_row(&row);
        Some(row)
    }

    pub(crate) async fn reload_to_follow(
        self: &Arc<Self>,
        upstream: Option<&Upstream>,
    ) -> Result<(), PgError> {
        let settings = self.server.settings();
        let recovery = RecoverySettings::Standby(upstream.cloned());
        self.config_files.forget_sync_names();
        if let Some(address) = upstream.and_then(|at| ServerAddress::from_url(&at.conn_url)) {
            self.config_files
                .write_passfile(&settings.pgpass, &address, &settings.replication)
                .await?;
        }
        let signals = recovery.clone();
        let prepared = settings.clone();
        let written = run_blocking(move || write_signal_files(&prepared, &signals)).await;
        self.data_dir.invalidate_cache();
        if let Some(Err(why)) = written {
            return Err(PgError::failed("follow", why));
        }
        let former =
            self.monitor.last_known().row.and_then(|row| address_in(&row.primary_conninfo));
        let next = upstream.and_then(|at| ServerAddress::from_url(&at.conn_url));
        // The row may be older than the last reload, and the receiver that of the new upstream already. PostgreSQL would
        // start another one only after `wal_retrieve_retry_interval`.
        let is_repeated = matches!(self.config_files.recovery(), Some(RecoverySettings::Standby(Some(written)))
            if upstream.is_some_and(|it| it.conn_url == written.conn_url));
        // A cascading standby changes its upstream at each restart of that, and no commit waits for it.
        let leaves = !settings.is_cascading
            && !is_repeated
            && former.zip(next).is_some_and(|(a, b)| (a.host, a.port) != (b.host, b.port));
        let receiver = if leaves { self.supervisor.wal_receiver().await } else { None };
        let was_detached = upstream.is_some() && self.is_detached.swap(false, Ordering::AcqRel);
        if was_detached {
            self.config_files.withhold_archive(WithheldUntil::LaterTimeline).await;
        } else if leaves {
            // The standby connects only after its replay, which would ask the archive for each segment.
            self.config_files.withhold_archive(WithheldUntil::Replayed).await;
        }
        self.config_files.change_recovery(recovery).await?;
        self.monitor.expire_row();
        if self.callbacks.has_role_changed() {
            self.supervisor.signal_reload().await?;
            self.callbacks.report_role_change(); // In place of `on_reload`.
        } else {
            self.config_files.reload().await?;
        }
        if leaves || was_detached {
            hathi_tasks::spawn(self.clone().finish_upstream_change(receiver));
        }
        Ok(())
    }

    /// Clears the way to a new upstream. The startup process reads `primary_conninfo` only when the replay is at rest. Until
    /// then the receiver `former` goes on confirming commits to the former leader, and none are confirmed to the new one.
    async fn finish_upstream_change(self: Arc<Self>, former: Option<ProcessId>) {
        let (wanted, postmaster) =
            (self.config_files.recovery(), self.supervisor.postmaster().map(|it| it.id));
        let changed = async {
            if let Some(former) = former {
                // A replay that is at rest replaces the receiver itself, and without a pause.
                tokio::time::sleep(2 * RECEIVER_POLL).await;
                hathi_process::kill(former, Signal::TERM);
            }
            let is_wanted = || {
                self.config_files.recovery() == wanted
                    && self.supervisor.postmaster().map(|it| it.id) == postmaster
            };
            while is_wanted()
                && self.supervisor.wal_receiver().await.is_none_or(|now| Some(now) == former)
            {
                tokio::time::sleep(RECEIVER_POLL).await;
            }
        };
        let end_conflicts = async {
            if !self.server.settings().synchronous {
                // No commit waits for this standby.
                tokio::time::sleep(Duration::from_millis(TOLERATED_DELAY_MS)).await;
            }
            self.supervisor.end_replay_conflicts("the change of the upstream").await
        };
        tokio::select! {
            _ = tokio::time::timeout(UPSTREAM_CHANGE_LIMIT, changed) => {}
            never = end_conflicts => match never {},
        }
    }
}

/// Time between two looks for the receiver of a new upstream, and the longest time for which sessions make way for it.
const RECEIVER_POLL: Duration = Duration::from_millis(200);
const UPSTREAM_CHANGE_LIMIT: Duration = Duration::from_secs(300);

/// True if the passfile contains exactly the lines of one of the login's passwords, or none are required.
fn passfile_is_right(address: &ServerAddress, login: &Login, passfile_text: Option<&str>) -> bool {
    let is_in_passfile = |login: &Login| {
        let wanted = passfile(address, login);
        wanted.is_none_or(|wanted| passfile_text == Some(wanted.as_str()))
    };
    let mut others = login.other_passwords.iter().map(|password| login.with_password(password));
    is_in_passfile(login) || others.any(|login| is_in_passfile(&login))
}

/// Returns what is necessary to change `current` into `wanted`.
fn required_change(
    major: u32,
    current: &BTreeMap<String, String>,
    wanted: &BTreeMap<String, String>,
) -> FollowChange {
    let of = |map: &BTreeMap<String, String>, name: &str| {
        map.get(name).map(String::as_str).unwrap_or_default().to_owned()
    };
    let mut change = FollowChange::Nothing;
    for name in ["primary_slot_name", "restore_command"] {
        let (is, should) = (of(current, name), of(wanted, name));
        // A restore command that the agent has not configured stays.
        let foreign = name == "restore_command" && should.is_empty();
        if is != should && !foreign {
            let restart = name == "restore_command" && major < 14;
            change = if restart { FollowChange::Restart } else { FollowChange::Reload };
            if restart {
                return change;
            }
        }
    }
    let (is, should) = (of(current, "primary_conninfo"), of(wanted, "primary_conninfo"));
    if !same_conninfo(&is, &should, major) {
        change = FollowChange::Reload;
    }
    change
}

/// True if both describe the same server and the same options, in any order. The database counts from 17 on.
fn same_conninfo(one: &str, other: &str, major: u32) -> bool {
    if one == other {
        return true;
    }
    let (Some(mut one), Some(mut other)) = (Conninfo::parse(one), Conninfo::parse(other)) else {
        return false;
    };
    if major < 17 {
        one.0.remove("dbname");
        other.0.remove("dbname");
    }
    one == other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_matters_is_a_difference() {
        let map = |conninfo: &str, slot: &str, restore: &str| {
            let names = ["primary_conninfo", "primary_slot_name", "restore_command"];
            let values = [conninfo, slot, restore];
            let pairs = names.iter().zip(values).map(|(n, v)| ((*n).to_owned(), v.to_owned()));
            pairs.collect::<BTreeMap<_, _>>()
        };
        let current = map("host=a port=1 dbname=x", "s", "");
        for (major, wanted, change) in [
            (15, map("port=1 host=a dbname=y", "s", ""), FollowChange::Nothing),
            (17, map("port=1 host=a dbname=y", "s", ""), FollowChange::Reload),
            (15, map("port=2 host=a", "s", ""), FollowChange::Reload),
            (15, map("", "", ""), FollowChange::Reload),
            (15, map("port=1 host=a", "t", ""), FollowChange::Reload),
            (13, map("port=1 host=a", "s", "cp"), FollowChange::Restart),
            (14, map("port=1 host=a", "s", "cp"), FollowChange::Reload),
        ] {
            assert_eq!(required_change(major, &current, &wanted), change, "{major} {wanted:?}");
        }
        let unreadable = map("host", "s", "");
        assert_eq!(required_change(15, &unreadable, &current), FollowChange::Reload);
        let foreign = map("host=a port=1", "s", "theirs");
        let wanted = map("host=a port=1", "s", "");
        assert_eq!(required_change(15, &foreign, &wanted), FollowChange::Nothing);
    }
}

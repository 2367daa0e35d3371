//! A new primary archives the WAL that its predecessor may not have archived.
//!
//! PostgreSQL's own archiver does the work, because `archive_library` and the asynchronous mode of pgBackRest work in
//! no other way. It gets one file at a time, and loses a file with which it fails: a command that refuses a file that
//! the archive has would otherwise stop all archiving. A cancelled future leaves only marks, which the next run reads.

use crate::archiver::expand_with_path;
use hathi_dcs::{Deadline, Lsn, Timeline};
use hathi_model::effects::PgError;
use hathi_model::upstream::{TimelineEnd, Upstream};
use hathi_pgclient::session::{Session, SqlError, literal};
use hathi_postgres_data_dir::agent_files::FETCHED_FILE;
use hathi_postgres_data_dir::blocking::{run_blocking, try_blocking};
use hathi_postgres_data_dir::inherited_wal::{InheritedFile, PrimaryWal};
use hathi_postgres_formats::timeline_history::history_name;
use hathi_postgres_formats::wal_record::{is_segment_name, segment_name};
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::sql::remote::connect_to_member;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::last_start::RESTORE_COMMAND;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

const OPERATION: &str = "archiving the WAL of the former primary";
/// Time limits in milliseconds: for a query, for `restore_command`, and for the archiver's work on one file.
const QUERY_LIMIT_MS: u64 = 10_000;
const FETCH_LIMIT_MS: u64 = 60_000;
const FILE_LIMIT_MS: u64 = 600_000;
/// Time in milliseconds that the former primary of a switchover gets to answer as a standby.
const RETURN_LIMIT_MS: u64 = 15_000;
/// Lists the marks of a server's archiver. The user for pg_rewind may do that.
const MARKS_QUERY: &str = "SELECT pg_ls_dir('pg_wal/archive_status', true, false)";
/// Pause between two looks at the archiver: the first, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// Attempts for each file. The archiver succeeds with another file before and after each, so a file that fails in all of
/// them is refused, and has not met an outage.
const ROUNDS: usize = 3;

/// What is known of the archiving before this primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Predecessor {
    /// `archived` of `/status`; `None`: nothing was archived, or the data are new.
    Published(Option<Lsn>),
    /// Patroni, which publishes nothing, or a leader that should have archived and has not.
    Silent,
    /// The primary of another cluster, which may have an archive of its own.
    Remote,
}

/// What `restore_command` finds of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InArchive {
    Whole,
    Truncated,
    Absent,
}

/// The archiving of a primary on one timeline.
pub struct ArchiveCatchUp {
    server: Arc<ServerState>,
    supervisor: Arc<Supervisor>,
    monitor: Arc<Monitor>,
    wal: PrimaryWal,
    /// With `archive_mode=always` this server has archived as a standby, and its marks are true.
    has_archived_as_standby: bool,
}

fn sql_failure(why: SqlError) -> PgError {
    PgError::failed(OPERATION, why)
}

async fn connect(supervisor: &Supervisor) -> Result<Session, PgError> {
    supervisor.connect(QUERY_LIMIT_MS, Deadline::in_ms(QUERY_LIMIT_MS)).await.map_err(sql_failure)
}

/// Returns the first value of a query; empty for NULL.
async fn query_value(session: &Session, sql: &str) -> Result<String, PgError> {
    let row = session.row(sql, Deadline::in_ms(QUERY_LIMIT_MS)).await.map_err(sql_failure)?;
    Ok(row.try_get(0).ok().flatten().unwrap_or_default().to_owned())
}

impl ArchiveCatchUp {
    pub async fn open(
        server: Arc<ServerState>,
        supervisor: Arc<Supervisor>,
        monitor: Arc<Monitor>,
        timeline: Timeline,
    ) -> Result<Self, PgError> {
        let session = connect(&supervisor).await?;
        let mode = query_value(&session, "SHOW archive_mode").await?;
        let size = "SELECT pg_size_bytes(current_setting('wal_segment_size'))";
        let size = query_value(&session, size).await?.parse::<u64>().ok();
        let segment_bytes = size
            .filter(|size| (1 << 20..=1 << 30).contains(size))
            .ok_or_else(|| PgError::failed(OPERATION, "wal_segment_size cannot be read"))?;
        let path = server.settings().data_dir.join("pg_wal");
        let wal = PrimaryWal { path, timeline, segment_bytes };
        Ok(Self { server, supervisor, monitor, wal, has_archived_as_standby: mode == "always" })
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PrimaryWal) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, PgError> {
        let wal = self.wal.clone();
        try_blocking(OPERATION, move || work(&wal)).await
    }

    /// Archives the files of earlier timelines, and returns the names of those that the archive still lacks, the oldest
    /// first. It waits as long as the archiver fails, which is a problem of its own.
    /// `handed_over_by`: the former primary, if it has stopped for a planned change of the leader.
    ///
    /// # Errors
    /// The server or its disk does not answer. The call can be repeated.
    pub async fn run(
        &self,
        predecessor: Predecessor,
        handed_over_by: Option<&Upstream>,
    ) -> Result<Vec<String>, PgError> {
        if self.has_archived_as_standby || self.wal.timeline.0 < 2 {
            return Ok(Vec::new());
        }
        let retain = move |wal: &PrimaryWal| {
            let history = wal.read_history()?;
            let from = first_position(wal, &history, predecessor);
            wal.retain(&history, from)
        };
        let mut files = self.on_disk(retain).await?;
        if let Some(former) = handed_over_by
            && !files.is_empty()
            && self.restore_command().is_none()
        {
            files = self.without_archived_by(former, files).await?;
        }
        // A segment that is not here only shows whether a silent predecessor was further behind.
        let mut may_be_behind = predecessor != Predecessor::Silent;
        let mut fetch: Option<String> = None;
        for _ in 0..ROUNDS {
            if files.is_empty() {
                break;
            }
            // The archiver takes history files first, so no refused segment keeps it from this one.
            let own_history = history_name(self.wal.timeline);
            self.wait_for_archiver(&own_history, false).await?;
            if fetch.is_none()
                && let Some(command) = self.restore_command()
                && self.look_up(&command, &own_history).await? == InArchive::Whole
            {
                may_be_behind = may_be_behind || !self.has_any_segment(&command, &files).await?;
                fetch = Some(command);
            }
            files.retain(|file| file.is_local || may_be_behind);
            files = self.run_round(files, fetch.as_deref()).await?;
        }
        let mut missing = Vec::new();
        for InheritedFile { name, is_local, is_needed } in files {
            if is_local {
                let name = name.clone();
                self.on_disk(move |wal| wal.mark_done(&name)).await?;
            }
            if is_local && fetch.is_none() {
                tracing::info!(
                    "the archive takes other files and refuses {name}, so it is taken to have that file; with a \
                     restore_command the agent would check that"
                );
            } else if is_needed {
                missing.push(name);
            }
        }
        Ok(missing)
    }

    /// Returns the files that the former primary has not marked as archived. It archives its last segment while it
    /// stops, and a strict command would fail with a second copy.
    async fn without_archived_by(
        &self,
        former: &Upstream,
        files: Vec<InheritedFile>,
    ) -> Result<Vec<InheritedFile>, PgError> {
        let (by, mut pause) = (Deadline::in_ms(RETURN_LIMIT_MS), PAUSES.0);
        let rows = loop {
            sleep_longer(&mut pause).await;
            if by.left().is_zero() {
                return Ok(files);
            }
            if let Ok(session) = connect_to_member(&self.server, former, by).await
                && let Ok(rows) = session.rows(MARKS_QUERY, by).await
            {
                break rows;
            }
        };
        let done: BTreeSet<String> = rows
            .iter()
            .filter_map(|row| row.try_get(0).ok().flatten()?.strip_suffix(".done"))
            .map(str::to_owned)
            .collect();
        let (archived, left): (Vec<InheritedFile>, Vec<InheritedFile>) =
            files.into_iter().partition(|file| done.contains(&file.name));
        self.on_disk(move |wal| archived.iter().try_for_each(|file| wal.mark_done(&file.name)))
            .await?;
        Ok(left)
    }

    /// True if the archive has one of the segments that are here. Older ones that it lacks have expired then.
    async fn has_any_segment(&self, fetch: &str, files: &[InheritedFile]) -> Result<bool, PgError> {
        for file in files {
            if file.is_local
                && is_segment_name(&file.name)
                && self.look_up(fetch, &file.name).await? == InArchive::Whole
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tries each file once, and returns those that are left. `fetch`: a `restore_command` that reads this archive.
    async fn run_round(
        &self,
        files: Vec<InheritedFile>,
        fetch: Option<&str>,
    ) -> Result<Vec<InheritedFile>, PgError> {
        let mut left: Vec<InheritedFile> = Vec::new();
        let mut has_hole = false;
        for file in files {
            // A long gap is not searched file by file.
            let is_skipped = has_hole && !file.is_local;
            if !is_skipped && self.archive_file(&file, fetch).await? {
                self.on_disk(move |wal| wal.mark_done(&file.name)).await?;
            } else {
                has_hole |= !file.is_local;
                left.push(file);
            }
        }
        if !left.is_empty() {
            self.archive_new_segment().await?;
        }
        Ok(left)
    }

    /// Returns true if the archive has the file now. A whole file is never written again, even if its bytes differ.
    async fn archive_file(
        &self,
        file: &InheritedFile,
        fetch: Option<&str>,
    ) -> Result<bool, PgError> {
        // New WAL must not wait for all of the old.
        if file.is_local
            && let Some((_, newest)) = self.on_disk(PrimaryWal::own_backlog).await?
        {
            self.wait_for_archiver(&newest, true).await?;
        }
        let found = match fetch {
            Some(command) => Some(self.look_up(command, &file.name).await?),
            None => None,
        };
        if found == Some(InArchive::Whole) || !file.is_local {
            return Ok(found == Some(InArchive::Whole));
        }
        let name = file.name.clone();
        let (is_here, is_done) =
            self.on_disk(move |wal| Ok((wal.has(&name), wal.is_done(&name)))).await?;
        if !is_here || is_done && found.is_none() {
            // A checkpoint has given it to the archiver.
            return Ok(found.is_none());
        }
        if !self.offer(&file.name).await? {
            return Ok(false);
        }
        // Some commands report success for any file that exists.
        if let (Some(command), Some(InArchive::Truncated)) = (fetch, found)
            && self.look_up(command, &file.name).await? != InArchive::Whole
        {
            return Ok(false);
        }
        tracing::info!("archived {} for the former primary", file.name);
        Ok(true)
    }

    /// Gives one file to the archiver, and takes it back at its first failure. Returns true if it is archived.
    async fn offer(&self, name: &str) -> Result<bool, PgError> {
        let session = connect(&self.supervisor).await?;
        let failures = format!(
            "SELECT CASE WHEN last_failed_wal = {} THEN failed_count END FROM pg_stat_get_archiver()",
            literal(name)
        );
        let before = query_value(&session, &failures).await?;
        let file = name.to_owned();
        self.on_disk(move |wal| wal.mark_ready(&file)).await?;
        self.wake_archiver().await;
        let (by, mut pause) = (Deadline::in_ms(FILE_LIMIT_MS), PAUSES.0);
        while self.is_waiting(name, true).await? {
            let now = query_value(&session, &failures).await?;
            if (now != before && !now.is_empty()) || by.left().is_zero() {
                self.on_disk(|wal| wal.withdraw_earlier("")).await?;
                self.wake_archiver().await;
                break;
            }
            sleep_longer(&mut pause).await;
        }
        let file = name.to_owned();
        self.on_disk(move |wal| Ok(wal.is_done(&file))).await
    }

    /// Waits until a new segment is archived, which shows that the archive works.
    async fn archive_new_segment(&self) -> Result<(), PgError> {
        let session = connect(&self.supervisor).await?;
        // A switch needs a record since the last one.
        query_value(&session, "SELECT pg_current_xact_id()").await?;
        let end = Lsn::parse(&query_value(&session, "SELECT pg_switch_wal()").await?);
        let end = end.ok_or_else(|| PgError::failed(OPERATION, "no position of the WAL switch"))?;
        drop(session);
        let last = Lsn(end.0.saturating_sub(1));
        let segment = segment_name(self.wal.timeline, last, self.wal.segment_bytes);
        self.wait_for_archiver(&segment, true).await
    }

    async fn wait_for_archiver(&self, name: &str, clears_way: bool) -> Result<(), PgError> {
        let mut pause = PAUSES.0;
        while self.is_waiting(name, clears_way).await? {
            sleep_longer(&mut pause).await;
        }
        Ok(())
    }

    /// True if the file waits for the archiver. `clears_way`: other files of earlier timelines, which a checkpoint has
    /// marked, are taken back.
    async fn is_waiting(&self, name: &str, clears_way: bool) -> Result<bool, PgError> {
        let name = name.to_owned();
        let read = move |wal: &PrimaryWal| {
            Ok((clears_way && wal.withdraw_earlier(&name)?, wal.is_ready(&name)))
        };
        let (was_in_the_way, is_waiting) = self.on_disk(read).await?;
        if was_in_the_way {
            self.wake_archiver().await;
        }
        Ok(is_waiting)
    }

    /// Ends the sleep of the archiver, which looks at the marks by itself only once a minute.
    async fn wake_archiver(&self) {
        let Some(postmaster) = self.supervisor.postmaster().map(|it| it.id) else { return };
        run_blocking(move || {
            for child in hathi_process::children(postmaster.pid) {
                if hathi_process::is_one_of(&hathi_process::title(child.pid), &["archiver"]) {
                    hathi_process::kill(child, Signal::USR1);
                }
            }
        })
        .await;
    }

    fn restore_command(&self) -> Option<String> {
        let configured = self.server.settings().recovery_conf.get(RESTORE_COMMAND).cloned();
        let in_force = || self.monitor.last_known().row.map(|row| row.restore_command);
        configured.or_else(in_force).filter(|command| !command.is_empty())
    }

    /// Fetches a file from the archive, and discards it. A command that fails has found nothing.
    async fn look_up(&self, command: &str, name: &str) -> Result<InArchive, PgError> {
        self.on_disk(|wal| hathi_disk::remove(&wal.path.join(FETCHED_FILE))).await?;
        let mut shell = Command::new("sh");
        let text = expand_with_path(command, name, &format!("pg_wal/{FETCHED_FILE}"));
        shell.arg("-c").arg(text).current_dir(&self.server.settings().data_dir);
        let by = Deadline::in_ms(FETCH_LIMIT_MS);
        let ended = SubprocessOptions::new(RESTORE_COMMAND).by(by).quiet().run(shell).await;
        let has_succeeded = ended.is_ok_and(|ended| ended.status.success());
        let name = name.to_owned();
        self.on_disk(move |wal| {
            let length = |file: &str| wal.path.join(file).metadata().ok().map(|it| it.len());
            let whole =
                if is_segment_name(&name) { Some(wal.segment_bytes) } else { length(&name) };
            let found = match length(FETCHED_FILE).filter(|_| has_succeeded) {
                None => InArchive::Absent,
                Some(fetched) if fetched < whole.unwrap_or(1) => InArchive::Truncated,
                Some(_) => InArchive::Whole,
            };
            hathi_disk::remove(&wal.path.join(FETCHED_FILE)).map(|()| found)
        })
        .await
    }

    /// Removes the first names as long as the archive has those files by now, as when the former primary is back.
    /// Returns false if that cannot be asked.
    pub async fn forget_archived(&self, missing: &mut Vec<String>) -> bool {
        let Some(command) = self.restore_command() else { return false };
        let mut found = 0;
        while let Some(name) = missing.get(found)
            && self.look_up(&command, name).await == Ok(InArchive::Whole)
        {
            found += 1;
        }
        missing.drain(..found);
        true
    }

    /// Lets the observations report how far this timeline is archived, in place of the predecessor's position.
    ///
    /// # Errors
    /// The server or its disk does not answer.
    pub async fn publish_progress(&self) -> Result<(), PgError> {
        let session = connect(&self.supervisor).await?;
        let flushed =
            Lsn::parse(&query_value(&session, "SELECT pg_current_wal_flush_lsn()").await?);
        let flushed =
            flushed.ok_or_else(|| PgError::failed(OPERATION, "no position of the WAL"))?;
        let current = self.wal.segment_start(flushed);
        let backlog = self.on_disk(PrimaryWal::own_backlog).await?;
        let first = backlog.map_or(current, |(first, _)| first.min(current));
        self.monitor.set_archived(self.wal.clone(), first);
        Ok(())
    }
}

/// Returns the position from which the archive may lack WAL. Blocks on the disk.
fn first_position(
    wal: &PrimaryWal,
    history: &[TimelineEnd],
    predecessor: Predecessor,
) -> Option<Lsn> {
    match predecessor {
        Predecessor::Published(position) => position.map(|at| wal.segment_start(at)),
        // The segment before the oldest one here shows whether the predecessor was further behind.
        Predecessor::Silent => {
            wal.oldest_local(history).map(|oldest| Lsn(oldest.0.saturating_sub(wal.segment_bytes)))
        }
        Predecessor::Remote => wal.oldest_local(history),
    }
}

async fn sleep_longer(pause: &mut Duration) {
    tokio::time::sleep(*pause).await;
    *pause = (*pause * 2).min(PAUSES.1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_published_position_the_work_begins_at_the_oldest_segment() {
        const SIZE: u64 = 1 << 24;
        let dir = tempfile::tempdir().unwrap();
        let header = [0, 4 * SIZE].map(u64::to_ne_bytes).concat();
        std::fs::write(dir.path().join("000000010000000000000004"), header).unwrap();
        let wal =
            PrimaryWal { path: dir.path().into(), timeline: Timeline(2), segment_bytes: SIZE };
        let history = hathi_postgres_formats::timeline_history::parse("1\t0/5000100\tx\n");
        for (predecessor, expected) in [
            (Predecessor::Published(None), None),
            (Predecessor::Published(Some(Lsn(SIZE + 64))), Some(Lsn(SIZE))),
            (Predecessor::Remote, Some(Lsn(4 * SIZE))),
            (Predecessor::Silent, Some(Lsn(3 * SIZE))),
        ] {
            assert_eq!(first_position(&wal, &history, predecessor), expected, "{predecessor:?}");
        }
    }
}

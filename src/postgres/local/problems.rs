//! Finds the problems of the local server that need an operator.

use crate::assembly::LocalPostgres;
use hathi_dcs::{Deadline, State, Timeline, Unfit};
use hathi_model::observation::{DataDirContent, Observation, ServerStatus};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres_copy::kept_wal;
use hathi_postgres_data_dir::stray_files::{self, Fault};
use hathi_postgres_data_dir::{
    archive_backlog, disk_space, major_version, replaced_data, wal_link,
};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

/// The number of refused values that the problem names.
const MAX_REFUSALS: usize = 4;

impl LocalPostgres {
    /// Returns the problems that are known without an access to the disk. `observation`: the last observation.
    pub fn known_problems(&self, observation: &Observation) -> Vec<Problem> {
        // The slot was dropped, or this server leads again.
        if !observation.slots.iter().any(|slot| slot.unsynced) {
            self.server.forget_failure(ProblemKind::Slot);
        }
        let mut problems = self.server.failures();
        let mut add = |kind, what: String| problems.push(Problem::new(kind, &what));
        if let DataDirContent::Inaccessible(why) = &observation.data_dir {
            add(ProblemKind::DataDirectory, format!("the data directory cannot be read: {why}"));
        }
        // A server that is being stopped does not answer either.
        if let (ServerStatus::Unresponsive(why), State::Running) =
            (&observation.server, observation.state)
        {
            add(ProblemKind::Unresponsive, format!("PostgreSQL does not answer: {why}"));
        }
        let reverted: Vec<String> =
            self.server.active_settings.start_memory().reverted_parameters().into_keys().collect();
        // While a start is repeated, it is not known yet whether the earlier values help.
        if !reverted.is_empty() && observation.state == State::Running {
            let what = "PostgreSQL did not start as configured, and runs with earlier values of";
            add(ProblemKind::Parameters, format!("{what} {}", reverted.join(", ")));
        }
        if observation.state == State::Running {
            let in_files = self.profiler.refused().into_iter();
            let in_files = in_files.map(|name| format!("PostgreSQL refuses the value of {name}"));
            let refusals = self.parameter_checker.refused_settings().into_iter().chain(in_files);
            refusals.take(MAX_REFUSALS).for_each(|what| add(ProblemKind::Parameters, what));
        }
        if let Some(why) = self.parameter_checker.failure() {
            add(ProblemKind::Configuration, format!("changes wait, because {why}"));
        }
        if let Some(what) = self.callbacks.scripts.describe_slow() {
            add(ProblemKind::Script, what);
        }
        problems.extend(self.observer.session_problem());
        problems.extend(self.callbacks.problem());
        problems.extend(self.monitor.clock_problem().filter(|_| observation.alive));
        if matches!(observation.server, ServerStatus::Primary { .. }) {
            problems.extend(self.config_files.sync_names_problem(&observation.replication.names));
        }
        problems
    }

    /// Records why the WAL of the former primary cannot be archived; `None` ends that problem.
    pub fn set_archive_failure(&self, why: Option<String>) {
        if let Some(why) = why {
            self.server.record_failure(ProblemKind::Archive, why);
        } else {
            self.server.forget_failure(ProblemKind::Archive);
        }
    }

    /// Tests the `restore_command` of this standby, which is on `timeline`.
    ///
    /// # Errors
    /// There is no command, or it fails. The text has neither the command nor its output, which may contain secrets.
    pub async fn probe_restore_command(&self, timeline: Timeline) -> Result<(), String> {
        self.archiver.probe_restore_command(timeline).await
    }

    /// Returns the problems of the free space and of the archive. Blocks on the disk.
    pub fn disk_problems(&self) -> Vec<Problem> {
        let data_dir = &self.server.settings().data_dir;
        // A standby or a server without an archive may have marks too, on which no archiver works.
        let has_archiver = self.monitor.is_primary() && self.monitor.archives() == Some(true);
        let backlog = has_archiver.then(|| archive_backlog::read(data_dir, SystemTime::now()));
        let what = backlog.and_then(|backlog| match backlog {
            Ok(backlog) => backlog.is_late().then(|| format!("the archive lags: {backlog}")),
            Err(why) => describe_unchecked("pg_wal/archive_status", &why),
        });
        let archive = what.map(|what| Problem::new(ProblemKind::Archive, &what));
        let link = || self.supervisor.postmaster().and_then(|_| wal_link::problem(data_dir));
        let space = self.space_problem().or_else(link);
        space.into_iter().chain(archive).chain(self.read_only_disk_problem()).collect()
    }

    /// Returns the problem of files at which a rewind or a copy would fail. Blocks on the disk.
    pub fn stray_file_problem(&self) -> Option<Problem> {
        let settings = self.server.settings();
        let data_dir = &settings.data_dir;
        // Other problems tell of a directory that cannot be written at all.
        if disk_space::find_unwritable(data_dir).is_some() {
            return None;
        }
        let mut found = stray_files::find(data_dir);
        found.retain(|(fault, path)| match fault {
            // pg_basebackup does not look at the top of the other volumes.
            Fault::Unreadable if path.starts_with("pg_wal") => settings.use_pg_rewind,
            Fault::Unreadable if path.starts_with("pg_tblspc") && path.iter().count() == 3 => {
                settings.use_pg_rewind
            }
            Fault::Unreadable => true,
            Fault::Unwritable | Fault::UnwritableDirectory | Fault::Link => settings.use_pg_rewind,
            Fault::Special => settings.use_pg_rewind && major_version(data_dir) >= 15,
            Fault::ReadOnly => false,
        });
        let describe = |(fault, path): &(Fault, PathBuf)| {
            format!("{} {}", data_dir.join(path).display(), fault.describe())
        };
        let mut lines = Vec::from_iter(found.iter().take(3).map(describe));
        lines.extend((found.len() > 3).then(|| "there are more such files".to_owned()));
        (!lines.is_empty()).then(|| Problem::new(ProblemKind::StrayFile, &lines.join("; ")))
    }

    /// Removes what rewinds and copies have kept and is no longer needed, and returns a line for each of the rest. Blocks on
    /// the disk.
    pub fn prune_kept_data(&self) -> Vec<String> {
        let data_dir = &self.server.settings().data_dir;
        let mut lines = kept_wal::prune_and_list(data_dir)
            .unwrap_or_else(|why| vec![format!("the kept WAL cannot be read or removed: {why}")]);
        if self.server.state() == State::Running
            && let Err(why) = replaced_data::remove_if_obsolete(data_dir)
        {
            lines.push(format!("the data from before the last copy cannot be removed: {why}"));
        }
        lines.extend(replaced_data::find(data_dir).map(|old| {
            format!("the old data are kept in {} until the new copy is consistent", old.display())
        }));
        lines
    }

    /// Gives the member its old data again if an earlier agent has ended during a copy.
    pub async fn undo_unfinished_copy(&self, by: Deadline) {
        self.cloner.undo_unfinished_copy(by).await;
    }

    /// Returns the problem of a file system on which the running server cannot write. Blocks on the disk.
    fn read_only_disk_problem(&self) -> Option<Problem> {
        let name = disk_space::find_read_only(self.supervisor.postmaster()?.id.pid)?;
        let what = format!("the file system of {name} is read-only");
        let unfit = Some(Unfit::ReadOnlyDisk);
        Some(Problem { unfit, ..Problem::new(ProblemKind::ReadOnlyDisk, &what) })
    }

    /// Returns the problem of a disk that is almost full. Blocks on the disk.
    fn space_problem(&self) -> Option<Problem> {
        disk_space::read(&self.server.settings().data_dir).into_iter().find_map(|(path, space)| {
            let disk = format!("the disk of {}", path.display());
            let unfit = space.is_ok().then_some(Unfit::DiskSpace);
            let what = match space {
                Ok(space) => space.describe_shortage().map(|left| format!("{disk} has {left}")),
                Err(why) => describe_unchecked(&disk, &why),
            }?;
            Some(Problem { unfit, ..Problem::new(ProblemKind::DiskSpace, &what) })
        })
    }
}

/// Describes a read that failed. `None`: the path does not exist, as before the first copy.
fn describe_unchecked(what: &str, why: &io::Error) -> Option<String> {
    (why.kind() != io::ErrorKind::NotFound).then(|| format!("{what} cannot be checked: {why}"))
}

//! Runs a program on a temporary copy of the data, as they were at some time.

use super::restore::{new_restore, parse_backup};
use crate::connection::{Cluster, Context, MemberLogin};
use crate::console::Console;
use crate::model::{copy_progress, schedule};
use crate::operations::wait::Wait;
use crate::outcome::{CtlError, Outcome};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_config::size_text;
use hathi_dcs::{ClusterView, CopyProgress, Lsn};
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::operation::Operations;
use hathi_model::restore::RestoreTarget;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{Session, operating_system_user};
use hathi_postgres::repository::temporary_copy::{CopyDirectory, TemporaryCopy};
use hathi_postgres::repository::{self, BackupError, Range, Wanted, format_time};
use hathi_postgres::settings::programs;
use hathi_process::owner;
use rustix::fs::{Access, access};
use rustix::process::{Signal, set_parent_process_death_signal};
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// Time limit for WAL that is not archived yet: the default of `archive_timeout`, and some more.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(75);
const WAITING: &str = "Waiting until the WAL of that time is archived.";

/// `with-backup`
#[derive(Clone, Debug, clap::Args)]
pub struct WithBackupArguments {
    /// Name of the cluster [default: scope of the configuration]
    #[arg(long = "cluster", value_name = "NAME")]
    cluster_name: Option<String>,
    /// The point in time: 2026-08-01T12:00+00:00, 03:00, 'yesterday 03:00' or '2 hours ago' [default: the end of the archive]
    #[arg(long)]
    time: Option<String>,
    /// The backup to begin with [default: the last one before that time]
    #[arg(long, value_name = "NAME", value_parser = parse_backup)]
    backup: Option<String>,
    /// The program, such as pg_dump. PGHOST, PGPORT and PGUSER lead it to the copy
    #[arg(default_value = "psql", num_args = 1.., trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs the command. Its exit code is that of the program.
pub async fn run(
    context: &Context<'_>,
    arguments: &WithBackupArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    if console.is_json() {
        return Err(CtlError::Usage("the output is that of the program: leave out --json".into()));
    }
    let time = arguments.time.as_deref().map(schedule::parse_restore_time);
    let time = time.transpose().map_err(CtlError::refused)?;
    let target = RestoreTarget { time, backup: arguments.backup.clone(), ..Default::default() };
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    // The REST API does not tell which timelines a restore has ended.
    let local = context.load_local_of(&cluster).filter(|_| context.api_url.is_none());
    let found = local.and_then(|it| it.backup).zip(context.load_repository(&cluster).await?);
    let Some((section, (repository, major, mut live))) = found else {
        return Err(CtlError::refused(format!(
            "this needs the file of a member of {} with backup.repository: run it on such a machine, without --api-url",
            cluster.label()
        )));
    };
    let view = cluster.load_view().await?;
    let restore = new_restore(String::new(), &view, None, target.clone());
    let history = ClusterHistory::of(&restore.map_err(CtlError::refused)?, &view);
    let operations = Operations::of(&view);
    let wanted = Wanted::for_restore(&target, &history, &operations, major);
    let find = async || {
        let range = repository::find_range(&repository, &wanted).await?;
        let is_present = range.backup.system_id == history.system_id
            && range.timeline == history.present.timeline;
        Ok((range, is_present))
    };
    let range = await_range(context, &cluster, &view, time, find).await?;
    let major = range.backup.major;
    let bin_dir = programs::of_major(&live, &operations, major).ok_or_else(|| {
        CtlError::refused(format!("the backup is of PostgreSQL {major}: install that version"))
    })?;
    let mut command = prepare_command(&arguments.command, &bin_dir)?;
    live.bin_dir = Some(bin_dir);

    let mut terminated = signal(SignalKind::terminate()).map_err(BackupError::from)?;
    let directory = CopyDirectory::create(&live, &section.verify, &range).await;
    let directory = directory.map_err(CtlError::refused)?;
    let copy = TemporaryCopy::new(&repository, &range, &live, &directory);
    console.print_notice(format!(
        "Restoring the backup {}, and its WAL up to {}, as a temporary copy.",
        range.backup.name,
        format_time(time.unwrap_or(range.until))
    ));
    let work = async {
        let server = tokio::select! {
            server = copy.start(&target) => server?,
            never = show_progress(console, &directory, &range) => match never {},
        };
        console.print_notice(&server.notice);
        // In psql, Ctrl-C only cancels a query.
        let _released = std::io::stdin().is_terminal().then(|| console.release_terminal());
        let status = command.envs(server.variables.clone()).status().await;
        let status = status.map_err(|why| format!("the program cannot be run: {why}"))?;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
    };
    let code = tokio::select! {
        code = work => code,
        full = copy.watch_room() => full,
        _ = terminated.recv() => Ok(128 + libc::SIGTERM),
    };
    Ok(Outcome::Finding(code?.try_into().unwrap_or(u8::MAX)))
}

/// Waits until the archive has the WAL of this time. `find` also tells whether the cluster still adds to the range.
async fn await_range(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    time: Option<DateTime<Utc>>,
    find: impl AsyncFn() -> Result<(Range, bool), CtlError>,
) -> Result<Range, CtlError> {
    let look = async |wait: &mut Wait| {
        let (range, is_present) = find().await?;
        let reaches = check_reach(&range, time, view.status.archived.filter(|_| is_present))?;
        if !reaches && (!is_present || wait.is_over()) {
            let until = format_time(range.until);
            return Err(CtlError::refused(format!(
                "the archive ends at {until}: name that --time, or an earlier one"
            )));
        }
        if !reaches && wait.is_new(WAITING) {
            context.console.print_notice(WAITING);
            end_segment(context, cluster, view).await;
        }
        Ok(reaches.then_some(range))
    };
    Wait::every(Duration::from_secs(1)).at_most(ARCHIVE_LIMIT).until(look).await
}

/// Returns whether the WAL of the range leads to the target. The cluster has `archived` its WAL up to there.
///
/// # Errors
/// It never will.
fn check_reach(
    range: &Range,
    time: Option<DateTime<Utc>>,
    archived: Option<Lsn>,
) -> Result<bool, CtlError> {
    match time {
        Some(time) if time - range.until < TimeDelta::seconds(1) => Ok(true),
        _ if range.has_later_wal || range.ends_at_gap(archived) => Err(CtlError::refused(format!(
            "the archive {}, so it can restore no time after {}: name that --time, or an earlier one",
            range.describe_gap(),
            format_time(range.until)
        ))),
        time => Ok(time.is_none()),
    }
}

/// Has the primary archive its WAL now. If this fails, it does so after `archive_timeout`.
async fn end_segment(context: &Context<'_>, cluster: &Cluster, view: &ClusterView) -> Option<()> {
    let primary = ServerAddress::from_url(view.leader_member()?.data.conn_url.as_deref()?)?;
    let (target, by) = (MemberLogin::load(context, cluster)?.target(&primary)?, cluster.deadline());
    let session = Session::open(&target, by).await.ok()?;
    // Without a commit, an idle server would not end its segment.
    session.run("SELECT pg_catalog.txid_current()", by).await.ok()?;
    session.run("SELECT pg_catalog.pg_switch_wal()", by).await.ok().map(drop)
}

/// Returns the operator's command, which finds PostgreSQL's programs in `bin_dir`, and ends with this process.
fn prepare_command(words: &[OsString], bin_dir: &Path) -> Result<Command, CtlError> {
    let name = words.first().map(PathBuf::from).unwrap_or_default();
    let mut path = OsString::from(bin_dir);
    path.extend(std::env::var_os("PATH").into_iter().flat_map(|rest| [":".into(), rest]));
    let places = match name.components().count() {
        1 => Vec::from_iter(std::env::split_paths(&path).map(|it| it.join(&name))),
        _ => vec![owner::resolve(&name)],
    };
    let is_program = |it: &&PathBuf| it.is_file() && access(*it, Access::EXEC_OK).is_ok();
    let Some(program) = places.iter().find(is_program) else {
        return Err(CtlError::refused(format!(
            "{name:?} is no program that the user {} can run: name one such as psql or pg_dump",
            operating_system_user()
        )));
    };
    let mut command = Command::new(program);
    command.arg0(name).args(words.iter().skip(1)).env("PATH", path);
    // Both count more than PGHOST, and would lead to a running server.
    command.env_remove("PGHOSTADDR").env_remove("PGSERVICE");
    // SAFETY: the closure makes one system call.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
    Ok(command)
}

async fn show_progress(
    console: &Console,
    directory: &CopyDirectory,
    range: &Range,
) -> std::convert::Infallible {
    let look = async |wait: &mut Wait| {
        let (copied_bytes, segments) = directory.read_progress().await;
        let copied =
            CopyProgress { copied_bytes, total_bytes: range.backup.bytes, ..Default::default() };
        let line = match segments.saturating_mul(range.backup.segment_bytes) {
            0 => copy_progress::describe(&copied),
            bytes => format!("{} of WAL replayed", size_text(bytes)),
        };
        if wait.elapsed() >= PROGRESS_INTERVAL && wait.is_new(&line) {
            console.print_notice(line);
        }
        None
    };
    Wait::every(PROGRESS_INTERVAL).until_some(look).await
}

//! The part of a member in the restore of the whole cluster.
//!
//! ```text
//!  step       the member that restores                         the other members
//!  checking   checks its method and its directories            check their directories
//!  running    stops, sets its data aside, recovers the backup  stop, the standbys after the leader
//!  starting   resets the records of the DCS, leads             wait
//!  done                                                        set their data aside, and copy the leader's
//! ```
//! The progress is in the key `operation` and on the disk, so an agent that was killed goes on where it was.
//! These steps run even in a pause. Until `starting`, only one member has changed its data, and removing the record
//! undoes the restore (`restore_undo`). The backup is verified before and after its replay (`restore_check`). Old and
//! restored data have the same system identifier, so only data with the id of the restore in `hathi.restored` may run.

use crate::context::Cycle;
use crate::cycle::leader;
use crate::decision::{Decision, DemotionCause, ReleaseCause};
use hathi_dcs::{MemberName, State};
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::decision::Lock;
use hathi_model::observation::{DataDirContent, Observation};
use hathi_model::operation::{self, OperationKind, OperationStep, Operations};
use hathi_model::restore::{AbandonedTimeline, Restore, RestoreCheck};
use hathi_model::rule::Rule;
use hathi_model::task::{RestoreWork, Task, TaskKind};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::TimelineEnd;

/// Time limit in milliseconds for the check of the directories.
const CHECK_LIMIT_MS: u64 = 2_000;
/// Milliseconds between two reads of the other groups of Citus, which no watch covers.
const FORMATION_POLL_MS: u64 = 1_000;

/// The part of this member. PostgreSQL must be down for each.
#[derive(Debug)]
pub enum Part {
    /// This member restores the backup.
    Recover(Restore),
    /// This member's backup has become the cluster's data.
    Finish,
    /// This member has begun this restore, which failed or was cancelled.
    Undo(String),
    /// Another member restores the backup, or starts the restored server.
    Wait(Restore),
    /// This member's data are from before this restore.
    Replace(Restore),
}

fn part_of(
    me: &MemberName,
    pg: &Observation,
    running: Option<&Restore>,
    operations: &Operations,
) -> Option<Part> {
    let (marks, last) = (&pg.storage.restore, operations.last::<Restore>());
    if let Some(id) = &marks.begun
        && running.is_none_or(|running| running.id != *id)
    {
        let is_kept = last.is_some_and(|last| last.id == *id);
        return Some(if is_kept { Part::Finish } else { Part::Undo(id.clone()) });
    }
    if let Some(running) = running {
        return Some(if running.member == *me {
            Part::Recover(running.clone())
        } else {
            Part::Wait(running.clone())
        });
    }
    let last = last?;
    if last.step == OperationStep::Starting && last.member != *me {
        return Some(Part::Wait(last.clone()));
    }
    let origin = marks.origin.as_deref();
    let replaced = pg.system_id.as_ref().and_then(|id| operations.replaced_by(id.as_str(), origin));
    let is_old = pg.data_dir == DataDirContent::Present
        && replaced == Some(OperationKind::Restore)
        && !marks.is_unreadable
        && !is_mutated(Mutation::OldDataReturn);
    is_old.then(|| Part::Replace(last.clone()))
}

/// Returns the part of this member in a restore. Also answers a check, cancels a task that has become useless, and
/// notes the end of a restore.
pub async fn find_part(cycle: &mut Cycle<'_>) -> Option<Part> {
    let (pending, last) = (Restore::pending(&cycle.view), Restore::last(&cycle.view));
    let has_restore_task = cycle.loop_state.task.is_some_and(|task| task.kind == TaskKind::Restore);
    cycle.loop_state.restore.has_part = false;
    let has_begun = has_restore_task || cycle.pg.storage.restore.begun.is_some();
    // An upgrade is first kept or undone. Its undo would remove the restored data.
    let is_upgrading = cycle.pg.storage.begun_upgrade.is_some();
    if (is_upgrading || pending.is_none() && last.is_none()) && !has_begun {
        return None;
    }
    let (me, pg) = (cycle.my_name().clone(), cycle.pg.clone());
    let running = pending.as_ref().filter(|pending| pending.step == OperationStep::Running);
    let part = part_of(&me, &pg, running, &Operations::of(&cycle.view));
    let recovers = matches!(part, Some(Part::Recover(_)));
    if !recovers {
        cycle.loop_state.restore.failure = None;
    } else if let Some(running) = running.filter(|_| has_restore_task) {
        // The failure of another group ends this recovery, which may take hours.
        follow_formation(cycle, running).await;
    }
    // A member answers only when it has undone an earlier attempt.
    if let Some(pending) = pending.as_ref().filter(|_| !has_begun) {
        answer_check(cycle, pending).await;
    }
    if let Some(task) = cycle.loop_state.task {
        let is_useless = match task.kind {
            TaskKind::Restore => !recovers,
            kind => kind == TaskKind::Clone && running.is_some(),
        };
        if is_useless && !task.is_cancelled {
            leader::cancel_task(cycle, task);
        }
    }
    if let Some(last) = last.filter(|last| last.step == OperationStep::Starting)
        && part.is_none()
        && cycle.holds_lock()
        && pg.is_primary
    {
        write(cycle, &last, |it| it.step = OperationStep::Done).await;
    }
    cycle.loop_state.restore.has_part = part.is_some();
    part
}

/// Adds the result of this member's check to a restore that waits for it.
async fn answer_check(cycle: &mut Cycle<'_>, restore: &Restore) {
    let me = cycle.my_name().clone();
    if restore.step != OperationStep::Checking || restore.checks.contains_key(&me) {
        return;
    }
    let restores = restore.member == me;
    let check = if restores && cycle.settings.nofailover {
        RestoreCheck::Refused("its tags forbid it to lead: name another one with --member".into())
    } else {
        let target = restores.then_some(&restore.target);
        cycle
            .ports
            .postgres
            .check_restore(&restore.id, target, cycle.deadline(CHECK_LIMIT_MS))
            .await
    };
    // Without a leader the command may have found no timeline in the records of the members.
    let timeline = cycle.pg.wal_end().map(|end| end.timeline).filter(|_| restores);
    let answer = |it: &mut Restore| {
        it.checks.insert(me.clone(), check.clone());
        it.old_timeline = it.old_timeline.or(timeline);
    };
    write(cycle, restore, answer).await;
}

/// Changes the record, unless it has left the step of `seen`. The next cycle repeats a write that failed.
async fn write(cycle: &mut Cycle<'_>, seen: &Restore, change: impl Fn(&mut Restore) + Send + Sync) {
    let (ports, by) = (cycle.ports, cycle.begin_write());
    let written = operation::update(&*ports.dcs, &seen.id, by, |restore: &mut Restore, _| {
        (restore.step == seen.step)
            .then(|| change(restore))
            .ok_or_else(|| "the restore has gone on meanwhile".to_owned())
    });
    match written.await {
        Ok(_) => cycle.wake_at(cycle.now()),
        Err(error) => cycle
            .add_reason(Rule::OperationNotWritten, format!("/operation was not written: {error}")),
    }
}

/// Decides the next step of this member's part.
pub async fn decide(cycle: &mut Cycle<'_>, part: &Part) -> Decision {
    if cycle.pg.alive {
        return stop_server(cycle, part);
    }
    if cycle.pg.state != State::Stopped {
        cycle.ports.postgres.set_state(State::Stopped);
        cycle.pg.state = State::Stopped;
    }
    cycle.ports.postgres.report_demotion();
    if cycle.holds_lock() {
        return Decision::release("released leader key for the restore", ReleaseCause::Restore);
    }
    cycle.loop_state.forget_cluster();
    cycle.ports.postgres.set_target_timeline(None);
    let start = |line: &str, work| Decision::task(line, Task::Restore(work));
    match part {
        Part::Recover(restore) => recover(cycle, restore).await,
        Part::Finish => {
            cycle.add_reason(Rule::Restored, "the restored data are the cluster's");
            start("taking over with the restored data", RestoreWork::Finish)
        }
        Part::Undo(id) => {
            let why = format!("the restore {id} failed or was cancelled");
            cycle.add_reason(Rule::RestoreUndone, why);
            start("putting the old data back", RestoreWork::Undo { id: id.clone() })
        }
        Part::Wait(restore) => {
            Decision::line(format!("waiting for {} to restore the cluster", restore.member))
        }
        Part::Replace(restore) => {
            let why = format!("my data are from before the restore {}", restore.id);
            cycle.add_reason(Rule::DataBeforeRestore, why);
            match cycle.lock {
                Lock::Other { .. } => start(
                    "setting the old data aside",
                    RestoreWork::SetAside { id: restore.id.clone() },
                ),
                // Without a leader these may be the last data of the cluster.
                Lock::Free | Lock::Mine { .. } | Lock::Lost { .. } | Lock::Unseen { .. } => {
                    Decision::line("my data are from before the restore: waiting for a leader")
                }
            }
        }
    }
}

/// Stops PostgreSQL. A standby first receives all WAL of the leader, so that a restore that is undone loses no commit.
fn stop_server(cycle: &mut Cycle<'_>, part: &Part) -> Decision {
    cycle.add_reason(Rule::Restore, "PostgreSQL must not run here during the restore");
    let line = "stopping PostgreSQL for the restore";
    if cycle.pg.may_become_primary() && !cycle.holds_lock() {
        return Decision::demote(line, DemotionCause::Restore);
    }
    if let (Part::Recover(restore) | Part::Wait(restore), Lock::Other { holder }) =
        (part, &cycle.lock)
        && restore.step == OperationStep::Running
    {
        return Decision::line(format!("waiting for {holder} to stop for the restore"));
    }
    Decision::task(line, Task::StopForRestore)
}

/// Recovers the backup once every server is down, and writes the result to the record.
async fn recover(cycle: &mut Cycle<'_>, restore: &Restore) -> Decision {
    if let Some(why) = cycle.loop_state.restore.failure.clone() {
        let fail =
            |it: &mut Restore| (it.step, it.failure) = (OperationStep::Failed, Some(why.clone()));
        write(cycle, restore, fail).await;
        return Decision::line(format!("the restore failed: {why}"));
    }
    // The view also has a primary that goes on in failsafe mode, without a lock or a record.
    let others = cycle.view.members.iter().filter(|member| member.name != *cycle.my_name());
    let mut awake =
        others.filter(|it| OperationKind::awaited_by(&it.data) != Some(OperationKind::Restore));
    if let Some(name) = cycle.view.leader_name().or(awake.next().map(|member| &member.name)) {
        return Decision::line(format!("waiting for {name} to stop for the restore"));
    }
    let is_recovered = cycle.pg.data_dir == DataDirContent::Present
        && cycle.pg.storage.restore.origin.as_ref() == Some(&restore.id);
    let history = Box::new(ClusterHistory::of(restore, &cycle.view));
    if !is_recovered {
        cycle.add_reason(Rule::Restore, "all servers are down");
        let (id, target) = (restore.id.clone(), restore.target.clone());
        let work = RestoreWork::Recover { id, target, history };
        return Decision::task("restoring the cluster from a backup", Task::Restore(work));
    }
    let operations = Operations::of(&cycle.view);
    let restored_id = cycle.pg.system_id.as_ref().map(|id| id.as_str().to_owned());
    let restored_major = restored_id.as_deref().and_then(|id| operations.major_of(id));
    if let Some(why) = restored_major.and_then(|major| restore.check_programs(major).err()) {
        cycle.add_reason(Rule::MissingPrograms, why.clone());
        cycle.loop_state.restore.failure = Some(why);
        return Decision::line("a member cannot run the restored data").again_at(cycle.now());
    }
    if restore.formation.as_ref().is_some_and(|it| !it.is_recovered) {
        write(cycle, restore, |it| it.formation.iter_mut().for_each(|it| it.is_recovered = true))
            .await;
    }
    if !follow_formation(cycle, restore).await {
        return Decision::line("waiting for the other Citus groups to recover their backups");
    }
    let end = end_of_recovery(cycle).await;
    let (until, last_commit) = (cycle.ports.clock.wall(), cycle.pg.storage.restore.last_commit);
    let ended = |timeline, system_id| AbandonedTimeline { timeline, until, system_id };
    // Data from the other side of a major upgrade also end a timeline of their own.
    let other_id = restored_id.clone().filter(|id| *id != history.system_id);
    let own = end.as_ref().zip(other_id).map(|(end, id)| ended(end.timeline, id));
    let mut abandoned = vec![ended(history.present.timeline, history.system_id.clone())];
    abandoned.extend(own);
    let decide = |it: &mut Restore| {
        it.step = OperationStep::Starting;
        it.abandoned.extend_from_slice(&abandoned);
        it.restored_id.clone_from(&restored_id);
        it.positions.recovered = end.as_ref().map(|end| end.switch_lsn);
        it.positions.last_commit = last_commit;
    };
    write(cycle, restore, decide).await;
    Decision::line("the backup is recovered")
}

/// True if no other group of Citus keeps this one from deciding. Ends the restore if it has ended in another group.
async fn follow_formation(cycle: &mut Cycle<'_>, restore: &Restore) -> bool {
    let Some(part) = &restore.formation else { return true };
    cycle.wake_at(cycle.now().plus(FORMATION_POLL_MS));
    match cycle
        .ports
        .dcs
        .load_groups(None, cycle.dcs_deadline())
        .await
        .map(|it| part.may_decide(&it))
    {
        Ok(Ok(may_decide)) => return may_decide,
        Ok(Err(why)) => {
            write(cycle, restore, |it| {
                (it.step, it.failure) = (OperationStep::Failed, Some(why.clone()))
            })
            .await
        }
        Err(error) => {
            cycle.add_reason(Rule::GroupsUnreadable, format!("the groups were not read: {error}"))
        }
    }
    false
}

/// Returns the last line in the history of the recovered data; `None`: it was not read in time.
async fn end_of_recovery(cycle: &mut Cycle<'_>) -> Option<TimelineEnd> {
    let (ports, by) = (cycle.ports, cycle.deadline(CHECK_LIMIT_MS));
    let control = ports.postgres.control(by).await?;
    ports.postgres.local_history(control.checkpoint_timeline, by).await?.last().cloned()
}

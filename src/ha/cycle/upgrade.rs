//! The part of a member in a major upgrade.
//!
//! [`next_work`] is the rule, and the port `Upgrader` does the work.

use crate::context::Cycle;
use crate::decision::Decision;
use hathi_dcs::{ClusterView, Role};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::operation::Operations;
use hathi_model::rule::Rule;
use hathi_model::task::{Task, TaskKind};
use hathi_model::upgrade::{MemberFacts, UpgradeWork, next_work};

/// Time in milliseconds until a leader that waits looks at its time limit again.
const WAIT_POLL_MS: u64 = 1_000;
/// Time in milliseconds that the other members have to write a lost record back.
const LOST_RECORD_MS: u64 = 10_000;

/// True if the DCS shows no end of this upgrade, and so would give out its id again. It may have lost a decision that
/// only another member has read, and an undo would then run old data beside new ones.
fn is_lost(view: &ClusterView, id: &str) -> bool {
    Operations::of(view).next_id(id.to_owned()) == id
}

/// Returns this member's next work in an upgrade, and cancels work that has become useless. `None`: it has no part.
pub fn find_work(cycle: &mut Cycle<'_>) -> Option<UpgradeWork> {
    let is_working =
        cycle.loop_state.task.is_some_and(|task| matches!(task.kind, TaskKind::Upgrade { .. }));
    let (now, idle_since) = (cycle.now(), cycle.loop_state.upgrade_idle_since);
    let facts = MemberFacts {
        name: cycle.my_name(),
        begun: cycle.pg.storage.begun_upgrade.as_deref(),
        system_id: cycle.pg.system_id.as_ref().map(|id| id.as_str()),
        is_alive: cycle.pg.alive,
        is_standby: cycle.pg.role == Role::Replica,
        holds_lock: cycle.holds_lock(),
        idle_ms: idle_since.map_or(0, |since| now.since(since)),
    };
    let work = next_work(&cycle.view, &facts).map(|work| match work {
        UpgradeWork::Undo(id) if facts.idle_ms < LOST_RECORD_MS && is_lost(&cycle.view, &id) => {
            UpgradeWork::Wait(
                "waiting for the record of the upgrade, which the store has lost".into(),
            )
        }
        work => work,
    });
    if work.is_none() && !is_working {
        cycle.loop_state.upgrade_idle_since = None;
        return None;
    }
    cycle.loop_state.upgrade_idle_since = idle_since.filter(|_| !is_working).or(Some(now));
    if let (Some(UpgradeWork::Undo(_)), Some(task)) = (&work, cycle.loop_state.task)
        && matches!(task.kind, TaskKind::Upgrade { is_cancellable: true, .. })
    {
        cycle.add_reason(Rule::UpgradeEnded, "the upgrade has ended, so its programs are ended");
        // Only the programs are cancelled: after `cancel_task` a lost lock would stop no server.
        cycle.ports.postgres.cancel();
    }
    Some(work.unwrap_or(UpgradeWork::Wait("waiting for the last step of the upgrade".into())))
}

/// Starts that work, or waits.
pub fn decide(cycle: &mut Cycle<'_>, work: UpgradeWork) -> Decision {
    cycle.loop_state.forget_cluster();
    cycle.ports.postgres.set_target_timeline(None);
    if cycle.pg.is_primary && !cycle.holds_lock() {
        cycle.add_reason(Rule::Upgrade, "a primary without the lock");
        let task = Task::Upgrade { work: UpgradeWork::Stop, primary: false };
        return Decision::task("stopping PostgreSQL", task);
    }
    if let UpgradeWork::Wait(why) = work {
        // A rollback resets the records, which the member that was held back must not take for their loss. Only the
        // timeline of its note then shows that its next promotion is the cluster's.
        if let Some(note) = cycle.pg.storage.records.as_ref().filter(|_| !cycle.pg.alive) {
            let (owner, led_timeline) = (note.owner.clone(), note.led_timeline);
            let blank = RecordsNote { owner, led_timeline, ..RecordsNote::default() };
            if *note != blank {
                cycle.ports.postgres.note_records(&blank);
            }
        }
        let line = Decision::line(why);
        let again = cycle.now().plus(WAIT_POLL_MS);
        return if cycle.holds_lock() { line.again_at(again) } else { line };
    }
    cycle.add_reason(Rule::Upgrade, format!("the next step of the upgrade is {work:?}"));
    let may_run_primary = matches!(
        work,
        UpgradeWork::UpgradePrimary | UpgradeWork::StartPrimary | UpgradeWork::Undo(_)
    );
    let primary = may_run_primary && cycle.holds_lock();
    Decision::task("upgrading PostgreSQL", Task::Upgrade { work, primary })
}

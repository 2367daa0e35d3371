//! Leads from the observation to the outcome of a cycle: facts, situation, decision, action.

use crate::commands::restart;
use crate::context::Cycle;
use crate::cycle::operation::{self, Part};
use crate::cycle::perform::{Outcome, perform};
use crate::cycle::situation::{Facts, Situation, situation};
use crate::cycle::{
    creation, dcs_outage, election, follower, leader, name, outdated_dcs, pause, recovery,
    remedies, startup, unfinished_rewind,
};
use crate::decision::Decision;
use hathi_dcs::State;
use hathi_model::decision::Lock;
use hathi_model::observation::DataDirContent;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, hidden, is_mutated};

/// What a cycle concludes from a new view before it decides. The default is that of a cycle without one.
#[derive(Default)]
pub struct Findings {
    is_dcs_read: bool,
    pub is_name_taken: bool,
    pub part: Option<Part>,
    has_view_changed: bool,
}

/// Compares a new view with what this member knows. An agent without its name must write nothing, and an operation
/// resets the records on purpose.
pub async fn examine_view(cycle: &mut Cycle<'_>) -> Findings {
    let findings = Findings { is_dcs_read: true, ..Findings::default() };
    if !cycle.loop_state.name.is_held() {
        return Findings { is_name_taken: true, ..findings };
    }
    if let Some(part) = operation::find_part(cycle).await {
        return Findings { part: Some(part), ..findings };
    }
    creation::observe(cycle);
    Findings { has_view_changed: !outdated_dcs::observe(cycle).await, ..findings }
}

fn collect_facts(cycle: &Cycle<'_>, findings: &Findings) -> Facts {
    let (state, pg, view) = (&*cycle.loop_state, &cycle.pg, &cycle.view);
    let cluster_id = view.system_id();
    Facts {
        is_name_taken: findings.is_name_taken,
        has_operation_part: findings.part.is_some(),
        has_view_changed: findings.has_view_changed,
        is_dcs_outdated: findings.is_dcs_read && state.records.is_outdated(),
        has_pause_ended: findings.is_dcs_read && state.pause.was_paused && !cycle.settings.pause,
        is_paused: cycle.settings.pause,
        has_task: state.task.is_some(),
        lock: cycle.lock.clone(),
        lacks_records: cluster_id.is_none()
            || view.config.as_ref().is_none_or(|config| config.value.is_empty()),
        has_unfinished_rewind: pg.unfinished_rewind.is_some(),
        is_starting: pg.alive && matches!(pg.state, State::Starting | State::BootstrapStarting),
        is_start_pending: state.recovery.is_start_pending,
        has_data: pg.data_dir == DataDirContent::Present,
        has_cluster_id: cluster_id.is_some() && cluster_id == pg.system_id,
        is_alive: pg.alive,
    }
}

/// Returns the situation in which an operator's command has found this member.
pub fn first_situation(cycle: &Cycle<'_>, findings: &Findings) -> Situation {
    situation(&collect_facts(cycle, findings), None)
}

/// Goes through the situations that apply until one decides, and performs its action. The last four always decide.
pub async fn decide(cycle: &mut Cycle<'_>, findings: &Findings) -> (Situation, Outcome) {
    if is_mutated(Mutation::HiddenInput) {
        cycle.add_reason(Rule::HiddenInput, format!("turn {} of this program", hidden()));
    }
    let facts = collect_facts(cycle, findings);
    if !facts.has_task && !facts.is_starting {
        // The timeout of a requested restart holds only for that start.
        cycle.loop_state.recovery.start_timeout_ms = None;
    }
    let (mut current, mut is_paused) = (situation(&facts, None), false);
    let mut decision = loop {
        is_paused |= current == Situation::Paused;
        match decide_in(cycle, findings, current, is_paused).await {
            Some(decision) => break decision,
            None => current = situation(&collect_facts(cycle, findings), Some(current)),
        }
    };
    if matches!(current, Situation::Starting | Situation::Down | Situation::Follower) {
        decision = remedies::copy_if_stuck(cycle, decision);
    }
    cycle.loop_state.has_joined |= current >= Situation::Leader && !is_paused;
    let mut outcome = perform(cycle, decision).await;
    if is_paused {
        // A renewal during the cycle may have armed them again.
        pause::disarm(cycle);
        outcome.line.insert_str(0, "PAUSE: ");
    }
    (current, outcome)
}

/// Decides in one situation. `None`: it passes the cycle on.
async fn decide_in(
    cycle: &mut Cycle<'_>,
    findings: &Findings,
    situation: Situation,
    is_paused: bool,
) -> Option<Decision> {
    use Situation::*;
    let task = cycle.loop_state.task;
    let holder = match &cycle.lock {
        Lock::Other { holder } | Lock::Lost { holder: Some(holder) } => Some(holder.clone()),
        Lock::Lost { holder: None } | Lock::Free | Lock::Mine { .. } | Lock::Unseen { .. } => None,
    };
    Some(match (situation, is_paused) {
        (NameTaken, _) => name::stand_by(cycle).await?,
        (ViewChanged, _) => {
            Decision::line("looking again: the store has changed").again_at(cycle.now())
        }
        (OutdatedDcs, _) => outdated_dcs::decide(cycle).await?,
        (Paused, _) => {
            cycle.loop_state.pause.was_paused = true;
            pause::disarm(cycle);
            return None;
        }
        (PauseEnded, _) => {
            pause::on_pause_ended(cycle).await;
            return None;
        }
        (TaskRuns, false) => leader::supervise_task(cycle, task?).await,
        // In a pause the loss of the lock cancels no task.
        (TaskRuns, true) => Decision::line(format!("{} in progress", task?.name)),
        (DcsOutage, _) => dcs_outage::on_dcs_unreachable(cycle).await,
        (Operation, _) => operation::decide(cycle, findings.part.as_ref()?).await,
        (MissingRecords, _) => {
            leader::write_missing_records(cycle).await;
            return None;
        }
        (UnfinishedRewind, _) => unfinished_rewind::repair(cycle).await?,
        (Starting, _) => startup::on_server_starting(cycle).await?,
        (StartEnded, _) => recovery::judge_start(cycle)?,
        (NoData, false) => startup::on_empty_data_dir(cycle).await?,
        (NoData, true) => pause::on_missing_data(cycle)?,
        (ForeignData, false) => startup::check_system_identifier(cycle).await?,
        (ForeignData, true) => pause::on_foreign_data(cycle)?,
        (Down, false) => recovery::on_server_down(cycle).await,
        (Down, true) => pause::on_server_down(cycle).await,
        (Leader | Election | LockLost | Follower, true) => pause::on_server_running(cycle).await,
        (Leader, false) => {
            let decision = leader::run_as_leader(cycle).await;
            restart::start_if_due(cycle, decision).await
        }
        (Election | Follower, false) if remedies::is_hung(cycle) => remedies::kill_standby(cycle),
        (Election, false) => election::run_election(cycle).await,
        (LockLost, false) => leader::on_lock_lost(cycle, holder),
        (Follower, false) => {
            // The situation is that of `Lock::Other`, which names its holder.
            let decision = follower::follow(cycle, &holder?).await;
            restart::start_if_due(cycle, decision).await
        }
    })
}

//! Preparation of synchronous replication just before a promotion, with the leader lock.

use crate::context::Cycle;
use crate::rules::sync::{active_record, is_excluded_by_site, is_requested, is_same_name};
use crate::sync::member_set::MemberSet;
use crate::sync::quorum::{QuorumStep, handover};
use crate::sync::reconcile::{apply_names, disable_synchronous_mode, initial_names, write_record};
use crate::sync::snapshot::{SyncChange, SyncSnapshot};
use crate::sync::{detachment, proof};
use hathi_dcs::{Lsn, SyncState};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// False if the election must be repeated: the `/sync` by which this member won is not in force any more, or a detachment has
/// ended.
pub async fn is_election_valid(cycle: &mut Cycle<'_>) -> bool {
    if is_mutated(Mutation::PromoteUnprepared) {
        return true;
    }
    if let Err(why) = detachment::confirm(cycle).await {
        cycle.add_reason(Rule::DetachmentEnded, why);
        return false;
    }
    let record = active_record(&cycle.settings, &cycle.view);
    let has_changed = record.filter(|_| is_requested(&cycle.settings)).is_some_and(|record| {
        !record.value.leader.as_ref().is_some_and(|leader| is_same_name(leader, cycle.my_name()))
            && cycle.loop_state.sync.race_version != Some(record.version)
    });
    if has_changed {
        cycle.add_reason(Rule::SyncForPromotion, "/sync changed since I was found eligible");
    }
    !has_changed
}

/// Takes over `/sync` before a commit can be confirmed here. False: that is not done yet, and the next cycle tries again.
pub async fn prepare(cycle: &mut Cycle<'_>) -> bool {
    if is_mutated(Mutation::PromoteUnprepared) {
        return true;
    }
    if !is_requested(&cycle.settings) {
        // `/sync` binds no election any more. A later cycle deletes it if this fails.
        disable_synchronous_mode(cycle).await;
        return true;
    }
    let me = cycle.my_name().clone();
    let record = active_record(&cycle.settings, &cycle.view).cloned();
    cycle.loop_state.sync.replay_samples.clear();
    if let Some(former) = record.as_ref().and_then(|record| record.value.leader.as_ref())
        && !is_same_name(former, &me)
    {
        // After a failover the former leader is dead, or has to be rewound first.
        let is_lost = !cycle.loop_state.election.was_switchover;
        let mut absent = cycle.loop_state.detach.silent_members.clone();
        absent.extend(is_lost.then(|| former.clone()));
        cycle.loop_state.sync.not_awaited = absent;
    }
    let prepared = match (cycle.settings.synchronous.mode, record) {
        // Under `synchronous_cross_site`, the voters of the former leader's choice may confirm no commit here.
        (SynchronousMode::Quorum | SynchronousMode::Priority, Some(record))
            if names_excluded_site(cycle, &record.value) =>
        {
            take_over_alone(cycle).await
        }
        (SynchronousMode::Quorum, Some(_)) => take_over_voters(cycle).await,
        // The voters stay, so that one of them can follow this primary. That is not possible under a `/sync`
        // from quorum mode, where not every voter has all commits.
        (SynchronousMode::Priority, Some(record))
            if record.value.quorum == 0
                && (cycle.settings.synchronous.strict
                    || has_lost_no_member(cycle, &record.value)) =>
        {
            take_over_voters(cycle).await
        }
        (SynchronousMode::Priority, _) => take_over_alone(cycle).await,
        (SynchronousMode::Quorum | SynchronousMode::Off, _) => {
            let first = initial_names(&cycle.settings).unwrap_or_default();
            apply_names(cycle, first).await
        }
    };
    if !prepared || !allow_for_missing_proof(cycle).await {
        return false;
    }
    cycle.loop_state.sync.promoted_at = Some(cycle.now());
    true
}

/// True after a switchover, and if the leader of the record is promoted again. The members of the record then connect in a
/// moment, and without them the loss of this primary would leave no member that can be elected.
fn has_lost_no_member(cycle: &Cycle<'_>, record: &SyncState) -> bool {
    cycle.loop_state.election.was_switchover
        || record.leader.as_ref().is_some_and(|leader| is_same_name(leader, cycle.my_name()))
}

/// True if the record names another member for which `synchronous_cross_site` lets no commit here wait.
fn names_excluded_site(cycle: &Cycle<'_>, record: &SyncState) -> bool {
    let (settings, view) = (&cycle.settings, &cycle.view);
    let mut others =
        record.voters.iter().chain(&record.leader).filter(|name| !is_same_name(name, &settings.me));
    others.any(|name| is_excluded_by_site(settings, view, settings.site.as_deref(), name))
}

/// Returns whether the promotion may go on, if the first commits may not wait for the names. Strict mode allows no such
/// commit. Otherwise the member begins like a primary without standbys.
async fn allow_for_missing_proof(cycle: &mut Cycle<'_>) -> bool {
    if !proof::is_missing(&cycle.pg) {
        return true;
    }
    cycle.add_failure(Rule::AwaitsProof, proof::UNPROVEN.to_owned());
    !cycle.settings.synchronous.strict && write_sole_record(cycle).await
}

/// Allows no other member to be elected until a standby has what is written here.
async fn take_over_alone(cycle: &mut Cycle<'_>) -> bool {
    let first = initial_names(&cycle.settings).unwrap_or_default();
    write_sole_record(cycle).await && apply_names(cycle, first).await
}

async fn write_sole_record(cycle: &mut Cycle<'_>) -> bool {
    let mine = proof::sole_record(cycle.my_name());
    let is_written = proof::stands_alone(&cycle.view, cycle.my_name());
    if !is_written && let Err(error) = write_record(cycle, &mine).await {
        cycle.add_reason(Rule::SyncForPromotion, format!("/sync was not written: {error}"));
        return false;
    }
    true
}

/// Quorum mode and strict mode: lets commits wait for so many standbys that every election includes one of them.
/// Then writes `/sync` with this member as the leader.
async fn take_over_voters(cycle: &mut Cycle<'_>) -> bool {
    let Ok(snapshot) =
        SyncSnapshot::of(&cycle.settings, &cycle.view, &cycle.pg, Lsn(u64::MAX), &[])
    else {
        let why = "more members than synchronous replication can manage";
        cycle.add_reason(Rule::SyncForPromotion, why);
        return false;
    };
    let (voters, quorum, num) = handover(snapshot.state);
    let sync = if num == 0 { MemberSet::EMPTY } else { voters };
    let names = snapshot.wanted_names(&cycle.settings, sync, num).to_text();
    if !apply_names(cycle, &names).await {
        return false;
    }
    if snapshot.state.leader == snapshot.state.me {
        return true;
    }
    let SyncChange::Record(record) =
        snapshot.to_change(&cycle.settings, QuorumStep::Record { voters, quorum })
    else {
        return false;
    };
    if let Err(error) = write_record(cycle, &record).await {
        cycle.add_reason(Rule::SyncForPromotion, format!("/sync was not written: {error}"));
        return false;
    }
    true
}

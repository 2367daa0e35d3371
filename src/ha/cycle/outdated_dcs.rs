//! The DCS is older than the members, or empty.
//!
//! ```text
//!  the running primary   deletes the old lock, acquires its own, and writes the records again
//!  the old lock's owner  releases it
//!  a standby             leads only if the members show that it has every commit
//!  data that the next leader lacks are kept
//! ```
//! A follower needs no rule of its own, because it asks the leader's PostgreSQL before it streams or rewinds.

use crate::context::Cycle;
use crate::cycle::election;
use crate::cycle::promotion_checks;
use crate::decision::{Decision, DemotionCause, ReleaseCause};
use crate::loop_state::records::Outdated;
use crate::loop_state::rewind::RewindState;
use crate::peers;
use crate::rules::divergence::Divergence;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::outdated_records::{self, Candidate, sync_record};
use crate::rules::{lineage, sync};
use crate::switchover::request::is_manual_failover;
use crate::sync::reconcile;
use futures::stream::StreamExt;
use hathi_dcs::{DcsError, Expect, Failover, Lsn, MemberName, Role, SyncState, Timeline};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::decision::Lock;
use hathi_model::observation::{DataDirContent, DivergedData, ServerStatus};
use hathi_model::peers::Probe;
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Times in milliseconds: until a write is tried again, the limit for the deletion of an old lock, and how long a
/// primary tries to get the lock back.
const RETRY_MS: u64 = 200;
const REVOKE_LIMIT_MS: u64 = 1_500;
const RECLAIM_LIMIT_MS: u64 = 5_000;

/// Compares the DCS with what this member has seen before, and notes the result in the loop state. False: the view
/// looked outdated and a second read has changed it, so this cycle must not decide by it.
pub async fn observe(cycle: &mut Cycle<'_>) -> bool {
    let (now, ttl_ms) = (cycle.now(), cycle.settings.timing.ttl_ms());
    cycle.loop_state.records.replaced.take_if(|(at, _)| now.since(*at) > ttl_ms);
    let Some(mut note) = own_note(cycle) else { return true };
    if !cycle.loop_state.records.has_own_evidence()
        && outdated_records::detect(&note, &cycle.view, false).is_some()
    {
        // The copy that a watch keeps may be older than an earlier read.
        let before = cycle.view.clone();
        if !cycle.reload_view().await
            || before.leader_name() != cycle.view.leader_name()
            || outdated_records::detect(&note, &cycle.view, false).is_none()
        {
            return false;
        }
    }
    judge_records(cycle, &mut note);
    // A task may be replacing the data directory.
    if cycle.loop_state.task.is_none() && cycle.pg.storage.records.as_ref() != Some(&note) {
        cycle.ports.postgres.note_records(&note);
    }
    cycle.loop_state.records.note = Some(note);
    true
}

/// Acts on outdated records. `None`: the cycle goes on.
pub async fn decide(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let timeline = own_note(cycle)?.timeline;
    match (cycle.lock.clone(), cycle.pg.server.clone()) {
        (Lock::Mine { .. }, _) => on_own_lock(cycle).await,
        (Lock::Unseen { .. }, _) => None,
        (_, ServerStatus::Primary { timeline: mine, .. })
            if Some(mine) == timeline && !cycle.settings.pause =>
        {
            reclaim_lock(cycle).await
        }
        (Lock::Free | Lock::Other { .. } | Lock::Lost { .. }, _) => None,
    }
}

/// True if the view is older than what this member has seen before. For the steps that come before [`observe`].
pub fn is_view_outdated(cycle: &mut Cycle<'_>) -> bool {
    let was_outdated = cycle.loop_state.records.has_own_evidence();
    own_note(cycle)
        .is_some_and(|note| outdated_records::detect(&note, &cycle.view, was_outdated).is_some())
}

/// Returns the note for the present data. `None`: there are no data of this cluster, or its records are not about them.
fn own_note(cycle: &mut Cycle<'_>) -> Option<RecordsNote> {
    let (settings, pg, state) = (&cycle.settings, &cycle.pg, &mut cycle.loop_state.records);
    let is_foreign =
        cycle.view.system_id().zip(pg.system_id.as_ref()).is_some_and(|(a, b)| a != *b);
    let is_standby_cluster = settings.standby_cluster.is_some();
    let has_other_data = pg.data_dir == DataDirContent::Empty || is_foreign;
    if has_other_data || is_standby_cluster {
        (state.note, state.outdated) = (None, None);
    }
    let system_id =
        pg.system_id.as_ref().filter(|_| !has_other_data && !pg.storage.restore.is_unreadable)?;
    let restore = pg.storage.restore.origin.as_deref().unwrap_or_default();
    let (cluster, data) = (format!("{}/", settings.scope), format!("/{system_id}/{restore}"));
    let slot_origins = cycle.loop_state.slots.resume_origins(pg).clone();
    let owner = format!("{cluster}{}{data}", settings.me);
    let blank = RecordsNote { owner, slot_origins: slot_origins.clone(), ..RecordsNote::default() };
    let stored = pg.storage.records.as_ref();
    if is_standby_cluster {
        // The timelines of a standby cluster are those of another cluster, and may go back with that.
        let blank = RecordsNote { led_timeline: Some(lineage::ANY_TIMELINE), ..blank };
        if cycle.loop_state.task.is_none() && stored != Some(&blank) {
            cycle.ports.postgres.note_records(&blank);
        }
        return None;
    }
    let known = state.note.iter().chain(stored).find(|it| it.owner == blank.owner);
    let copied = stored.filter(|it| it.owner.starts_with(&cluster) && it.owner.ends_with(&data));
    let led_timeline = copied.and_then(|it| it.led_timeline);
    let note = known.cloned().unwrap_or(RecordsNote { led_timeline, ..blank });
    Some(RecordsNote { slot_origins, ..note })
}

/// The timeline of the owner of the leader lock, if that is a primary.
fn leader_timeline(cycle: &Cycle<'_>) -> Option<Timeline> {
    if cycle.view.leader_name() == Some(cycle.my_name()) {
        let ServerStatus::Primary { timeline, .. } = cycle.pg.server else { return None };
        return (cycle.holds_lock() && cycle.loop_state.gate.is_admitted).then_some(timeline);
    }
    let leader = &cycle.view.leader_member()?.data;
    let is_current = |timeline: &Timeline| Some(*timeline) >= cycle.view.history.cluster_timeline();
    leader.timeline.filter(is_current).filter(|_| leader.role == Some(Role::Primary))
}

/// Decides whether the records are outdated, and learns from them if they are not.
fn judge_records(cycle: &mut Cycle<'_>, note: &mut RecordsNote) {
    let (view, me, leader) = (cycle.view.clone(), cycle.my_name().clone(), leader_timeline(cycle));
    let is_at_work = is_at_work(cycle, leader);
    if is_at_work {
        note.led_timeline = leader;
    }
    let (optime, sync) = (view.status.optime, sync_record(&view).map(|(_, version)| version));
    let had_own_evidence = cycle.loop_state.records.has_own_evidence();
    let before = cycle.loop_state.records.outdated.take();
    // A newer write by the lock's owner makes the records current.
    let is_rewritten = leader.is_some()
        && before.as_ref().is_some_and(|it| (it.optime, it.sync) != (optime, sync))
        && !outdated_records::is_empty(&view);
    let own = outdated_records::detect(note, &view, had_own_evidence);
    let is_hearsay = own.is_none();
    // A member that was away may know no more than the old records do.
    let may_race = view.is_unlocked() || before.is_some() && cycle.holds_lock();
    let reporter = view.members.iter().find(|it| it.name != me && it.data.outdated_records);
    let hearsay = reporter
        .filter(|_| may_race)
        .map(|it| format!("{} has seen newer records in the store", it.name));
    let why =
        own.or(hearsay).filter(|_| !is_rewritten && !is_mutated(Mutation::BelievesOldRecords));
    let is_current = cycle.pg.wal_end().is_none_or(|end| Some(end.timeline) >= note.timeline);
    let Some(why) = why else {
        note.has_seen_rollback |= is_current && outdated_records::has_forked(note, &view);
        outdated_records::learn(note, &view, &me, leader);
        note.has_seen_rollback &= !is_at_work;
        return;
    };
    if before.is_none() {
        cycle.add_reason(Rule::DcsOutdated, why.clone());
    }
    note.has_seen_rollback |= is_current && !is_hearsay;
    let first = Outdated {
        why: String::new(),
        is_hearsay,
        since: cycle.now(),
        optime,
        sync,
        request: view.pending_failover().map(|request| request.version),
        refusal: None,
    };
    cycle.loop_state.records.outdated =
        Some(Outdated { why, is_hearsay, ..before.unwrap_or(first) });
}

/// True if this member is the leader on this timeline, or follows it.
fn is_at_work(cycle: &Cycle<'_>, leader: Option<Timeline>) -> bool {
    let rewind = cycle.loop_state.rewind;
    match &cycle.pg.server {
        ServerStatus::Primary { .. } => leader.is_some() && cycle.holds_lock(),
        ServerStatus::Standby(standby) => {
            Some(standby.timeline) == leader
                && (rewind == RewindState::NotNeeded || standby.streaming && rewind.may_follow())
        }
        ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => false,
    }
}

/// Releases a lock that has come back with the old records. A member that has earned its lock replaces them.
async fn on_own_lock(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let may_write = cycle.pg.alive && cycle.pg.may_become_primary();
    if may_write && let Some(decision) = promotion_checks::confirm_claim(cycle).await {
        return Some(decision);
    }
    if cycle.loop_state.gate.is_admitted {
        return replace_records(cycle).await;
    }
    if may_write || cycle.settings.pause {
        return None;
    }
    cycle.add_reason(Rule::OldRecords, "the leader lock in my name is one of the old records");
    Some(Decision::release("released leader key: it is from the past", ReleaseCause::OutdatedLock))
}

/// Gets the leader lock back for the running primary of the cluster's last timeline. Its guard still has the deadline
/// of its last lease. `None`: it has to stop as any primary without the lock.
async fn reclaim_lock(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let outdated = cycle.loop_state.records.outdated.as_ref().filter(|it| !it.is_hearsay)?;
    let limit = outdated.since.plus(RECLAIM_LIMIT_MS);
    if is_mutated(Mutation::OldLockDemotes) {
        return None;
    }
    if let Some(why) = promotion_checks::check_running_server(cycle).await {
        cycle.add_reason(
            Rule::LockReclaimed,
            format!("the records of the store are old, but {why}"),
        );
        let line = format!("demoting self: {why}");
        return Some(Decision::demote(line, DemotionCause::NoLock));
    }
    // The old lock's owner may have renewed or released it while the members were asked.
    let has_same_records = |cycle: &Cycle<'_>| {
        let outdated = cycle.loop_state.records.outdated.as_ref();
        outdated.is_some_and(|it| it.optime == cycle.view.status.optime)
    };
    if !cycle.reload_view().await || !has_same_records(cycle) {
        return None;
    }
    if let Some(lock) = cycle.view.leader.clone() {
        let why = format!("the lock of {} is one of the old records", lock.name);
        cycle.add_reason(Rule::LockReclaimed, why);
        let by = cycle.deadline(REVOKE_LIMIT_MS);
        if let Err(error) = cycle.ports.dcs.revoke_leader(lock.version, by).await {
            cycle.add_reason(Rule::LockReclaimed, format!("it was not deleted: {error}"));
        }
        if !cycle.reload_view().await || !cycle.view.is_unlocked() {
            let line = Decision::line("taking the leader lock back from the old records");
            return (cycle.now() < limit).then(|| line.again_at(cycle.now().plus(RETRY_MS)));
        }
    }
    Some(election::acquire_lock(cycle).await)
}

/// Replaces the old `/sync` and `/failover`, before the ordinary steps of a leader build on them. Those write `/status`
/// and `/history`. `Some`: a write has failed, and the cycle ends.
pub async fn replace_records(cycle: &mut Cycle<'_>) -> Option<Decision> {
    let outdated = cycle.loop_state.records.outdated.clone()?;
    if outdated.optime > Lsn(0) {
        cycle.loop_state.records.replaced = Some((cycle.now(), outdated.why.clone()));
    }
    let error = write_records(cycle, &outdated).await.err()?;
    cycle.add_failure(Rule::OldRecords, format!("the old records were not replaced: {error}"));
    let line = "I own the leader lock, and the old records are not replaced yet";
    Some(Decision::line(line).again_at(cycle.now().plus(RETRY_MS)))
}

async fn write_records(cycle: &mut Cycle<'_>, outdated: &Outdated) -> Result<(), DcsError> {
    let request = cycle.view.pending_failover().map(|request| request.version);
    if let Some(version) = request.filter(|version| Some(*version) == outdated.request) {
        let (empty, by) = (Failover::default(), cycle.begin_write());
        cycle.ports.dcs.write_failover(&empty, Expect::Version(version), by).await?;
        cycle.reload_view().await;
    }
    let me = Some(cycle.my_name().clone());
    let is_old =
        |(record, version): (&SyncState, _)| record.leader != me || Some(version) == outdated.sync;
    if sync_record(&cycle.view).is_some_and(is_old) {
        // The old voters need not have the commits since.
        let alone = SyncState { leader: me, quorum: 0, voters: Vec::new() };
        reconcile::write_record(cycle, &alone).await?;
    }
    Ok(())
}

/// Checks whether this standby may lead although the records are outdated. `None`: they are not, or an operator has
/// named this member since.
pub async fn check_candidate(cycle: &mut Cycle<'_>) -> Option<Result<(), ElectionRefusal>> {
    let state = &cycle.loop_state.records;
    let (outdated, mut note) = (state.outdated.clone()?, state.note.clone()?);
    let is_named = cycle.view.pending_failover().is_some_and(|request| {
        Some(request.version) != outdated.request
            && is_manual_failover(&request.value)
            && request.value.candidate.as_ref() == Some(cycle.my_name())
    });
    if is_named {
        return None;
    }
    if cycle.settings.pause_is_unclear {
        return Some(Err(ElectionRefusal::UnclearPause));
    }
    let end = cycle.pg.wal_end()?;
    let me = Candidate {
        timeline: end.timeline,
        lsn: end.lsn,
        failover_priority: cycle.settings.failover_priority,
        is_synchronous: sync::is_requested(&cycle.settings),
        is_strict: cycle.settings.synchronous.strict,
        // Even the note's last leader waits, because it may have had a successor.
        is_early: cycle.now().since(outdated.since) <= cycle.settings.timing.ttl_ms(),
    };
    let (addresses, by) = (peers::known_members(cycle), cycle.probe_deadline());
    let without_address =
        |name: &&MemberName| *name != cycle.my_name() && !addresses.contains_key(*name);
    let mut answers: Vec<(MemberName, Probe)> = (note.members.iter().filter(without_address))
        .map(|name| (name.clone(), Probe::Unreachable("it has no record".to_owned())))
        .collect();
    let asked = peers::probe_members(cycle.ports, &cycle.view, addresses, by);
    answers.extend(asked.collect::<Vec<_>>().await);
    if outdated.is_hearsay {
        // The own note knows no more than the records do, so the data of the members that report them as outdated
        // show the cluster's timeline.
        let is_reporter =
            |name: &MemberName| cycle.view.member(name).is_some_and(|it| it.data.outdated_records);
        let reporters = answers.iter().filter(|(name, _)| is_reporter(name));
        let timelines = reporters.filter_map(|(_, probe)| probe.status()?.timeline);
        note.timeline = timelines.max().max(note.timeline);
        // The last leader would have seen the newest records itself.
        note.was_leader = false;
    }
    let verdict = outdated_records::check_candidate(me, &note, &answers);
    if let Some(outdated) = &mut cycle.loop_state.records.outdated {
        outdated.refusal = verdict.as_ref().err().map(ToString::to_string);
    }
    Some(verdict)
}

/// Keeps data that have diverged from a leader which may have been chosen by old records.
pub fn keep_diverged_data(cycle: &mut Cycle<'_>, divergence: Divergence, leader: &MemberName) {
    let is_diverged = matches!(divergence, Divergence::Diverged(_) | Divergence::OtherHistory(_));
    let note = cycle.loop_state.records.note.as_ref();
    if !is_diverged
        || !note.is_some_and(|note| note.has_seen_rollback)
        || is_mutated(Mutation::OldRecordsJustifyRewind)
    {
        return;
    }
    let why = format!(
        "I have WAL that {leader} lacks, and the store has shown that WAL as the cluster's"
    );
    cycle.loop_state.gate.keep(DivergedData { leader: leader.clone(), why, is_kept: true });
}

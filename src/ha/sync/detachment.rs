//! Detaches the standbys from a former primary, so that it can confirm no commit.
//!
//! ```text
//!  the lock is free ─► detach ─► the usual election ─► check ─► acquire ─► check again ─► write /sync ─► promote
//! ```
//! A free lock does not prove that the primary has stopped: an operator or a standby may have deleted it. No clock is part
//! of these steps, except for the ttl after which the primary's own fencing has acted.
//! A standby shows its detachment only between cycles, so it has ceased to show it before its next read of the DCS.

use crate::context::{Cycle, PROBE_LIMIT_MS};
use crate::decision::Decision;
use crate::peers;
use crate::rules::sync::{active_record, is_same_name};
use futures::stream::{BoxStream, StreamExt};
use hathi_dcs::{MemberName, Millis, Stored, SyncState};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::effects::PgError;
use hathi_model::fast_failover::{STEP_DOWN_ROUNDS, longest_round_trip_ms, round_length_ms};
use hathi_model::heartbeat::{Detachment, Heartbeat};
use hathi_model::observation::{ServerStatus, WalEnd};
use hathi_model::rule::Rule;
use hathi_model::settings::FastFailoverMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// Time limits in milliseconds: for the answer that makes it needless to detach, for the answers of the voters, and for
/// the end of the WAL receiver. The last one includes the end of the sessions that hold the replay.
const PRIMARY_LIMIT_MS: u64 = 300;
const VOTERS_LIMIT_MS: u64 = 1_000;
const DETACH_LIMIT_MS: u64 = 3_000;

/// Returns `/sync` and its leader, if that is another member which may still confirm commits under it. The record counts
/// even if `/config` has the mode off, because that member may not have seen the change.
fn former_primary(cycle: &Cycle<'_>) -> Option<(MemberName, Stored<SyncState>)> {
    // Under a record without voters, only its leader's own answer shows that it confirms no commit.
    let binds = active_record(&cycle.settings, &cycle.view).is_some();
    let record = cycle.view.sync.as_ref().filter(|it| binds || !it.value.voters.is_empty())?;
    let primary =
        record.value.leader.as_ref().filter(|leader| !is_same_name(leader, cycle.my_name()))?;
    // An outdated record names another primary and other voters. Its election waits for the end of every lease.
    let applies = !cycle.settings.pause
        && !cycle.is_standby_cluster()
        && !cycle.loop_state.records.is_outdated();
    applies.then(|| (primary.clone(), record.clone()))
}

/// Asks those of the known members that are selected, except for a silent primary.
fn ask(
    cycle: &Cycle<'_>,
    is_selected: impl Fn(&MemberName) -> bool,
    limit_ms: u64,
) -> BoxStream<'static, (MemberName, Option<Heartbeat>)> {
    let silent = cycle.loop_state.detach.silent_primary.as_ref();
    let members = peers::known_members(cycle).into_iter();
    let members = members.filter(|(name, _)| is_selected(name) && Some(name) != silent);
    // A new connection needs up to four round trips.
    let distance_ms = longest_round_trip_ms(&cycle.view, None).saturating_mul(4);
    let limit_ms = limit_ms + distance_ms.min(PROBE_LIMIT_MS);
    cycle.ports.peers.heartbeats(members.collect(), None, cycle.deadline(limit_ms))
}

/// Detaches this standby before an election. `Some`: it has just tried. A success ends the cycle to let the others know.
pub async fn detach(cycle: &mut Cycle<'_>) -> Option<Result<Decision, PgError>> {
    let (primary, _) = former_primary(cycle).filter(|(_, it)| !it.value.voters.is_empty())?;
    if !matches!(cycle.pg.server, ServerStatus::Standby(_))
        || cycle.loop_state.detach.is_detached_from(&primary)
    {
        return None;
    }
    // A member with a lease takes its lock back in a moment, and one that has stopped confirms no commit anyway.
    let answer = ask(cycle, |name| *name == primary, PRIMARY_LIMIT_MS).next().await;
    if answer
        .and_then(|(_, answer)| answer)
        .is_some_and(|answer| answer.has_lease || !answer.may_write)
    {
        return None;
    }
    let by = cycle.deadline(DETACH_LIMIT_MS);
    let detached = if is_mutated(Mutation::ReloadDetaches) {
        cycle.ports.postgres.follow_by_reload(None, by).await
    } else {
        cycle.ports.postgres.detach(by).await
    };
    cycle.observe_again().await;
    if let Err(error) = detached {
        cycle.add_failure(Rule::Detachment, format!("not detached from {primary}: {error}"));
        return Some(Err(error));
    }
    let ServerStatus::Standby(standby) = &cycle.pg.server else { return None };
    let (timeline, lsn, now) = (Some(standby.timeline), standby.lsn(), cycle.now());
    cycle.add_reason(Rule::Detachment, format!("{primary} may still run; my WAL ends at {lsn}"));
    let line = format!("detached from {primary} before the leader race");
    let detachment = Detachment { from: primary, timeline, lsn };
    cycle.loop_state.detach.on_detached(detachment, now, cycle.settings.timing.ttl_ms());
    Some(Ok(Decision::line(line).again_at(now)))
}

/// Checks that a blocking set has detached, before this member asks for the leader lock. `is_waived`: this election needs
/// no detachment.
///
/// # Errors
/// Why this member has to wait.
pub async fn check_before_race(cycle: &mut Cycle<'_>, is_waived: bool) -> Result<(), String> {
    let version = cycle.view.sync.as_ref().map(|record| record.version);
    cycle.loop_state.detach.waived_for = version.filter(|_| is_waived);
    cycle.loop_state.detach.awaits_stop_since = None;
    check(cycle).await
}

/// Checks the detachments again with the leader lock. Between the first check and the acquisition the former primary may have
/// had the lock back, and its standbys with it.
///
/// # Errors
/// Why the election has to be repeated.
pub async fn confirm(cycle: &mut Cycle<'_>) -> Result<(), String> {
    if is_mutated(Mutation::DetachmentIsNotConfirmed) { Ok(()) } else { check(cycle).await }
}

async fn check(cycle: &mut Cycle<'_>) -> Result<(), String> {
    let Some((primary, Stored { value: record, version })) = former_primary(cycle) else {
        return Ok(());
    };
    // A primary has been compared with the others by the gate, and has no promotion to wait for.
    let Some(end) = cycle.pg.wal_end().filter(|_| !cycle.pg.is_primary) else { return Ok(()) };
    if cycle.loop_state.detach.waived_for == Some(version)
        || is_mutated(Mutation::PromotesUndetached)
    {
        return Ok(());
    }
    let mut detached = Vec::from_iter(
        cycle.loop_state.detach.is_detached_from(&primary).then(|| cycle.my_name().clone()),
    );
    let is_blocked = |detached: &[MemberName]| {
        record.is_blocking_set(|voter| detached.iter().any(|name| is_same_name(name, voter)))
    };
    if is_blocked(&detached) {
        return Ok(());
    }
    // The others detach within moments. A silent voter would delay the next attempt, so it is asked only later.
    let (state, now) = (&cycle.loop_state.detach, cycle.now());
    let is_early = state.detached_at.is_some_and(|at| now.since(at) < DETACH_LIMIT_MS);
    let is_asked = |name: &MemberName| {
        record.names(name) && !(is_early && state.silent_members.contains(name))
    };
    let mut answers = ask(cycle, is_asked, VOTERS_LIMIT_MS);
    while let Some((name, answer)) = answers.next().await {
        let Some(answer) = answer else { continue };
        if name == primary && !answer.has_lease && !answer.may_write {
            cycle.loop_state.detach.waived_for = Some(version);
            return Ok(());
        }
        let is_behind = |it: &Detachment| it.from == primary && !is_ahead(it, end);
        if answer.cannot_detach || answer.detachment.as_ref().is_some_and(is_behind) {
            detached.push(name);
        }
        if is_blocked(&detached) {
            return Ok(());
        }
    }
    let needed = record.quorum.saturating_add(1);
    Err(format!(
        "{primary} may still confirm commits: fewer than {needed} of its voters are detached and not ahead of me"
    ))
}

/// Returns when to look again, if the owner of the lock must not be promoted because the former primary of a Citus group may
/// still run. Detachment does not fence that primary: it changes the other groups without a commit of its own.
///
/// The primary has been counting rounds since before its lock was revoked, and no rewrite of the lock can succeed now. The
/// rounds between its last ping and the revocation are the margin for its stop.
pub async fn awaited_stop(cycle: &mut Cycle<'_>) -> Option<Millis> {
    let settings = &cycle.settings;
    if !settings.is_citus_group || is_mutated(Mutation::CitusSuccessorDoesNotWait) {
        return None;
    }
    let modes = [settings.fast_failover, ClusterSettings::stored(&cycle.view).fast_failover];
    let (primary, record) =
        former_primary(cycle).filter(|_| modes.contains(&FastFailoverMode::On))?;
    if cycle.loop_state.detach.waived_for == Some(record.version) {
        return None;
    }
    let round_trip_ms = longest_round_trip_ms(&cycle.view, None);
    let round_ms = round_length_ms(settings.fast_failover_timeout_ms, round_trip_ms);
    let now = cycle.now();
    let since = *cycle.loop_state.detach.awaits_stop_since.get_or_insert(now);
    let until = Some(since.plus(STEP_DOWN_ROUNDS * round_ms)).filter(|until| now < *until)?;
    // One that has given way has stopped already, and can say so.
    let answer = ask(cycle, |name| *name == primary, round_ms.min(until.since(now))).next().await;
    if answer.and_then(|(_, answer)| answer).is_some_and(|it| !it.has_lease && !it.may_write) {
        cycle.loop_state.detach.waived_for = Some(record.version);
        return None;
    }
    Some(until.min(now.plus(round_ms)))
}

/// True if the detached standby may have a commit that WAL with this end lacks. Known timelines are compared first.
fn is_ahead(detachment: &Detachment, mine: WalEnd) -> bool {
    (detachment.timeline.unwrap_or(mine.timeline), detachment.lsn) > (mine.timeline, mine.lsn)
}

/// Takes the promise back at the end of a cycle, if the former primary has the lock again or has been replaced. The next
/// cycle reads the DCS after that, and so sees every candidate that has relied on the promise with the lock.
pub fn withdraw_if_over(cycle: &mut Cycle<'_>) {
    let Some(Detachment { from, .. }) = &cycle.loop_state.detach.detachment else { return };
    let is_named =
        cycle.view.sync.as_ref().is_some_and(|record| record.value.leader.as_ref() == Some(from));
    if is_named && cycle.view.leader_name() != Some(from) {
        return;
    }
    cycle.loop_state.detach.detachment = None;
    cycle.distrust_cache();
    cycle.wake_at(cycle.now());
}

/// True if the view shows another leader than this primary. A read in the middle of a leader's cycle may have brought that
/// view, and the rest of the cycle must not take its `/history` and `/status` for those of this primary.
pub fn is_deposed(cycle: &Cycle<'_>) -> bool {
    let has_other_leader = cycle.view.leader_name().is_some_and(|name| name != cycle.my_name());
    cycle.pg.is_primary && has_other_leader || successor(cycle).is_some()
}

/// Returns the member that has written `/sync` after the lock of this primary was revoked. That member may have confirmed
/// commits, and may have lost the lock since, which a renewal then takes back.
pub fn successor(cycle: &Cycle<'_>) -> Option<MemberName> {
    let (settings, ServerStatus::Primary { timeline, .. }) = (&cycle.settings, &cycle.pg.server)
    else {
        return None;
    };
    let leader = active_record(settings, &cycle.view)?.value.leader.clone()?;
    // Where no standby revokes a lock, a `/sync` without a later timeline is more likely from a backup of the DCS.
    let is_current = settings.fast_failover == FastFailoverMode::On
        || cycle.view.history.cluster_timeline() > Some(*timeline);
    let is_deposed = is_current && !settings.pause && !is_same_name(&leader, &settings.me);
    (is_deposed && !is_mutated(Mutation::OverwritesSuccessor)).then_some(leader)
}

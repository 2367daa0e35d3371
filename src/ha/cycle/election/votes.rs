//! Who may lead in a synchronous cluster: a member whose votes prove that it has every confirmed commit.
//!
//! `rules/election_votes.rs` counts the votes.

use crate::context::Cycle;
use crate::cycle::rewind;
use crate::peers;
use crate::rules::election_refusal::ElectionRefusal;
use crate::rules::election_votes::{Proof, SyncConstraint, VoteCount};
use crate::rules::eligibility::LocalCandidate;
use crate::rules::sync::active_record;
use crate::rules::{config_source, eligibility, lineage, timeline_origin};
use futures::stream::StreamExt;
use hathi_dcs::{MemberName, Timeline};
use hathi_model::observation::ServerStatus;
use hathi_model::rule::Rule;
use hathi_model::upstream::{FollowChange, Upstream};

/// Time limit in milliseconds for a change of the upstream.
const FOLLOW_LIMIT_MS: u64 = 2_000;

/// True if `/sync` names this member, or there is no `/sync` that binds this election.
pub fn is_named_in_sync(cycle: &Cycle<'_>) -> bool {
    let record = match config_source::unknown_reason(&cycle.settings, &cycle.view) {
        // Without the configuration only `/sync` shows whether the cluster is synchronous.
        Some(_) => cycle.view.sync.as_ref().filter(|sync| sync.value.leader.is_some()),
        None => active_record(&cycle.settings, &cycle.view),
    };
    record.is_none_or(|sync| sync.value.names(cycle.my_name()))
}

/// The `/sync` that binds this election, if there is one.
pub fn sync_constraint(cycle: &Cycle<'_>) -> Option<SyncConstraint> {
    SyncConstraint::of(&cycle.settings, &cycle.view)
}

/// Returns this standby as a candidate.
pub fn local_candidate(cycle: &Cycle<'_>) -> Result<LocalCandidate, ElectionRefusal> {
    let ServerStatus::Standby(standby) = &cycle.pg.server else {
        return Err(ElectionRefusal::NotRunning);
    };
    let abandoned =
        timeline_origin::abandoned_timeline(&cycle.loop_state.origin, &cycle.view, &cycle.pg);
    Ok(LocalCandidate {
        lsn: standby.lsn(),
        replayed: standby.replayed,
        timeline: timeline_origin::shared_timeline(standby.timeline, abandoned),
        failover_priority: cycle.settings.failover_priority,
        site: cycle.settings.site.clone(),
        comes_last: cycle.assess_fitness().published.to_take_over().is_err(),
    })
}

/// Checks that the votes prove that this member has every confirmed commit. If they do not, it fetches the WAL that it
/// lacks.
pub async fn check_votes(
    cycle: &mut Cycle<'_>,
    constraint: &SyncConstraint,
    count: &VoteCount,
) -> Result<Proof, ElectionRefusal> {
    if !constraint.record.names(cycle.my_name()) && may_be_on_remote_timeline(cycle) {
        return Err(ElectionRefusal::RemoteTimeline);
    }
    let why = match constraint.verdict(count) {
        Ok(proof) => return Ok(proof),
        Err(why) => why,
    };
    if let Some(source) = &count.wal_source {
        catch_up(cycle, source).await;
    }
    if constraint.record.names(cycle.my_name()) {
        Err(ElectionRefusal::TooFewVotes(why))
    } else {
        Err(ElectionRefusal::OutsideSync(why))
    }
}

/// Checks that the candidate of a switchover has every confirmed commit. As one voter of a quorum it may lack some, if
/// its stream broke before the leader had stopped.
pub async fn check_switchover_votes(cycle: &mut Cycle<'_>) -> Result<(), ElectionRefusal> {
    let Some(constraint) = sync_constraint(cycle) else { return Ok(()) };
    let me = local_candidate(cycle)?;
    let mut count = constraint.count(cycle.my_name(), &me, &cycle.view);
    if constraint.verdict(&count).is_ok() {
        return Ok(());
    }
    let named = peers::known_members(cycle).into_iter().filter(|it| constraint.record.names(&it.0));
    let by = cycle.probe_deadline();
    let mut answers = peers::probe_members(cycle.ports, &cycle.view, named, by);
    while let Some((peer, probe)) = answers.next().await {
        eligibility::check_not_primary(&peer, &probe)?;
        constraint.add(&mut count, &me, &peer, &probe);
        if constraint.verdict(&count).is_ok() {
            return Ok(());
        }
    }
    check_votes(cycle, &constraint, &count).await.map(drop)
}

/// Streams from a standby that may have confirmed commits which this candidate lacks. That confirms nothing to a
/// primary, so a detachment still holds.
async fn catch_up(cycle: &mut Cycle<'_>, source: &MemberName) {
    let settings = &cycle.settings;
    let may_stream = !settings.pause && !settings.nostream && settings.standby_cluster.is_none();
    let Some(upstream) = cycle.upstream(source).filter(|_| may_stream) else { return };
    let upstream = Upstream { lacks_slot: true, ..upstream };
    let by = cycle.deadline(FOLLOW_LIMIT_MS);
    match cycle.ports.postgres.follow_change(Some(&upstream), by).await {
        FollowChange::Nothing | FollowChange::Restart => {}
        FollowChange::Reload if !rewind::shares_timeline(cycle, &upstream).await => {}
        FollowChange::Reload => {
            let by = cycle.deadline(FOLLOW_LIMIT_MS);
            let result = cycle.ports.postgres.follow_by_reload(Some(&upstream), by).await;
            let failure = result.err().map(|error| format!(": {error}")).unwrap_or_default();
            let why = format!("fetching the last WAL from {source}{failure}");
            cycle.add_reason(Rule::FetchingWal, why);
        }
    }
}

/// True if these data have followed no leader since this was a standby cluster, and yet have the number of the
/// cluster's own timeline. Their position then says nothing about its commits.
fn may_be_on_remote_timeline(cycle: &Cycle<'_>) -> bool {
    let led = cycle.loop_state.records.note.as_ref().and_then(|note| note.led_timeline);
    led == Some(lineage::ANY_TIMELINE)
        && cycle
            .pg
            .wal_end()
            .is_some_and(|end| Some(end.timeline) == cycle.view.history.cluster_timeline())
}

/// False if `/status` is known to be that of a predecessor of the leader of `/sync`. Otherwise a lag behind it shows
/// that this leader has lost WAL.
pub fn may_be_own_status(cycle: &Cycle<'_>, me: &LocalCandidate) -> bool {
    let history = &cycle.view.history;
    let last_promoted = history.entries.last().and_then(|row| row.new_leader.as_ref());
    let is_other = |name| sync_constraint(cycle).is_some_and(|it| !it.is_leader(name));
    me.timeline <= history.cluster_timeline().unwrap_or(Timeline(1))
        && !last_promoted.is_some_and(is_other)
}

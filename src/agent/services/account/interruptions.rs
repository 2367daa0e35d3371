//! Finds out when writes stop, why, and when they go on.
//!
//! The primary sees its own interruptions. A standby only notes when its leader has ceased to look well, and tells of
//! that if it takes over. `hathi_model::event_log::merge` makes one entry of the two accounts.

use chrono::{DateTime, TimeDelta, Utc};
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, MemberName, Millis, Role, State, Timeline, boottime, timestamp};
use hathi_ha::{
    AGENT_STOPPED, BY_OPERATOR, LEADER_LOST, SWITCHOVER, can_confirm, find_completed,
    lacks_last_wal,
};
use hathi_model::backup::running_operation;
use hathi_model::event_log::{ClusterEvent, EventKind, events_of};
use hathi_model::heartbeat::StallCause;
use hathi_model::observation::ServerStatus;
use hathi_model::operation::OperationStep;
use hathi_model::restore::Restore;
use hathi_model::task::RESTART;
use hathi_model::upgrade::Upgrade;
use std::sync::Arc;
use std::time::Duration;

/// A shorter wait of commits is no interruption.
const SHORTEST_STALL_MS: u64 = 1_000;
/// For so long an election has the DCS to itself. Afterwards the primary tells of an interruption that still lasts.
const QUIET_MS: u64 = 5_000;
/// The time for which a new leader waits for the records that tell why it was elected.
const RECORDS_WAIT_MS: u64 = 3_000;
/// The time in which a standby learns of a change of its leader's record.
const NOTICE_MS: u64 = 300;

/// What no snapshot shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// A process of the server has crashed, so all sessions end.
    Crash,
    /// No commit has passed for so many milliseconds.
    Stall(StallCause, u64),
    /// The primary has begun to hear neither its standbys nor the store.
    Isolation,
}

/// The last state in which the cluster had a working leader, as this member has seen it.
#[derive(Debug, Default)]
enum LastGood {
    #[default]
    Unknown,
    /// This member has accepted writes, since this time.
    Served(Millis),
    Followed(Arc<ClusterView>),
}

#[derive(Debug)]
struct Outage {
    since: Millis,
    noticed_at: Millis,
    /// The beginning is only presumed: an isolated primary may still have its commits confirmed.
    is_presumed: bool,
    /// The beginning, if it was on this member.
    own: Option<ClusterEvent>,
    is_told: bool,
    /// The last view before this member had the lock.
    election: Option<Arc<ClusterView>>,
    locked_at: Option<Millis>,
    /// The restore or upgrade that was under way.
    operation: Option<&'static str>,
    /// The local server has been seen as no primary.
    was_down: bool,
    /// The likely time of the end, and the time at which it was seen.
    ended_at: Option<(Millis, Millis)>,
}

/// Follows the snapshots of one member.
#[derive(Debug, Default)]
pub struct Interruptions {
    last_good: LastGood,
    outage: Option<Outage>,
    /// The last write of a server that was down when its agent began, until this member has seen a leader at work. The
    /// records alone do not show one: the embedded store renews all leases at its start.
    pub down_since: Option<DateTime<Utc>>,
}

fn wall(at: Millis) -> DateTime<Utc> {
    Utc::now() - TimeDelta::milliseconds(boottime().since(at).cast_signed())
}

/// True if another member leads, and its record shows a primary that runs.
pub fn is_led_by_other(view: &ClusterView, me: &MemberName) -> bool {
    view.leader_member().is_some_and(|leader| {
        let is_leader = matches!(leader.data.role, Some(Role::Primary | Role::StandbyLeader));
        leader.name != *me && is_leader && leader.data.state == Some(State::Running)
    })
}

/// True while a restore or an upgrade keeps clients from a primary that runs.
fn are_clients_locked_out(view: &ClusterView) -> bool {
    running_operation(view).is_some()
        && Restore::last(view).is_none_or(|it| it.step != OperationStep::Starting)
        && Upgrade::last(view).is_none_or(|it| it.step != OperationStep::Analyzing)
}

/// The kind of an entry, what has happened, and why.
type Cause<'a> = (EventKind, String, Option<&'a str>);

/// Returns why the agent stops its primary.
fn describe_stop(snapshot: &Snapshot, is_ending: bool) -> Cause<'_> {
    let (me, status) = (&snapshot.settings.me, &snapshot.status);
    let handover = snapshot.handover.as_ref().map(|it| it.reason.as_str());
    let stopped = |why| (EventKind::Interruption, format!("{me} stopped PostgreSQL"), Some(why));
    match (handover, snapshot.last_view.as_deref().and_then(running_operation)) {
        (_, Some(operation)) => stopped(operation),
        _ if is_ending => (EventKind::Restart, format!("the agent of {me} was stopped"), None),
        (Some("failover"), _) => {
            (EventKind::Failover, format!("{me} was replaced"), Some(BY_OPERATOR))
        }
        (Some(_), _) => (EventKind::Switchover, format!("{me} handed over"), None),
        _ if status.task == Some(RESTART) => {
            (EventKind::Restart, format!("PostgreSQL was restarted on {me}"), None)
        }
        (None, None) => stopped(status.line.as_str()),
    }
}

/// Returns the beginning of an interruption on the primary that has served since `served`.
fn find_onset(
    snapshot: &Snapshot,
    served: Millis,
    alarm: Option<Alarm>,
    is_ending: bool,
) -> Option<(Millis, ClusterEvent)> {
    let (me, pg, now) = (&snapshot.settings.me, &snapshot.postgres, boottime());
    let server = (snapshot.observed_at > served).then_some(&pg.server);
    let is_down = matches!(server, Some(ServerStatus::Down | ServerStatus::Starting));
    let lease_end = snapshot.leader_until.filter(|end| *end < now && !snapshot.settings.pause);
    let stalled = |why| (EventKind::Interruption, format!("commits stopped on {me}"), Some(why));
    let crashed = |why| (EventKind::Crash, format!("PostgreSQL crashed on {me}"), Some(why));
    let (at, (kind, what, why)) = if let Some(at) = snapshot.stopping_at.filter(|at| *at >= served)
    {
        (at, describe_stop(snapshot, is_ending))
    } else if let Some(at) = lease_end.filter(|_| is_down) {
        (at, (EventKind::Interruption, format!("{me} was fenced"), Some("its lease had ended")))
    } else if is_down && snapshot.settings.pause && alarm != Some(Alarm::Crash) {
        // In a pause the operator may use pg_ctl.
        (now, (EventKind::Restart, format!("PostgreSQL ended on {me}"), Some("during a pause")))
    } else if is_down && !pg.alive {
        (now, crashed("the postmaster has ended without a request"))
    } else if is_down || matches!(alarm, Some(Alarm::Crash | Alarm::Stall(StallCause::Crash, _))) {
        (now, crashed("one of its processes has ended abnormally"))
    } else if let Some(Alarm::Stall(cause, ms)) = alarm {
        (now.minus(ms).max(served), stalled(cause.describe()))
    } else if server.is_some() && pg.hang.ignores_logins && pg.hang.silent_ms >= SHORTEST_STALL_MS {
        (
            snapshot.observed_at.minus(pg.hang.silent_ms).max(served),
            stalled(StallCause::Hang.describe()),
        )
    } else if alarm == Some(Alarm::Isolation) {
        let at = now.minus(snapshot.settings.fast_failover_timeout_ms).max(served);
        (at, stalled("it hears neither its standbys nor the store"))
    } else if matches!(server, Some(ServerStatus::Primary { .. })) && !can_confirm(&pg.replication)
    {
        (snapshot.observed_at, stalled("too few synchronous standbys are connected"))
    } else {
        return None;
    };
    let (entry, why) = (ClusterEvent::new(wall(at), kind, what), why.map(str::to_owned));
    Some((at, ClusterEvent { member: Some(me.clone()), why, stops_writes: true, ..entry }))
}

/// Returns the earliest time at which the writes of the leader of `good` can have stopped. It has just ceased to look well.
fn earliest_stop(snapshot: &Snapshot, good: &ClusterView, view: &ClusterView) -> Millis {
    let now = boottime();
    let lease_began = now.minus(snapshot.settings.timing.ttl_ms());
    let record = good.leader_name().and_then(|name| view.member(name));
    let is_planned = view.pending_failover().is_some() || view.status.is_leader_stopped();
    if record.is_some_and(|it| it.data.state != Some(State::Running) || is_planned) {
        now.minus(NOTICE_MS)
    } else {
        snapshot.heartbeats.primary_silent_since().map_or(lease_began, |it| it.max(lease_began))
    }
}

impl Interruptions {
    /// Takes a snapshot, and returns the entry that is due. `is_ending`: the agent has been told to stop.
    pub fn observe(
        &mut self,
        snapshot: &Snapshot,
        alarm: Option<Alarm>,
        is_ending: bool,
    ) -> Option<ClusterEvent> {
        let (view, me, now) = (snapshot.last_view.as_ref()?, &snapshot.settings.me, boottime());
        if snapshot.settings.standby_cluster.is_some() && !snapshot.postgres.is_primary {
            let open = self.tell();
            *self = Self::default();
            return open;
        }
        let is_led = is_led_by_other(view, me);
        if self.outage.is_none() {
            let (since, own) = match &self.last_good {
                LastGood::Served(since) => match find_onset(snapshot, *since, alarm, is_ending) {
                    Some((at, entry)) => (at, Some(entry)),
                    None if is_led => (now, None),
                    None => return None,
                },
                LastGood::Followed(good) if !is_led => (earliest_stop(snapshot, good, view), None),
                LastGood::Followed(_) | LastGood::Unknown => (now, None),
            };
            self.outage = Some(Outage {
                since,
                noticed_at: now,
                is_presumed: alarm == Some(Alarm::Isolation),
                own,
                is_told: false,
                election: None,
                locked_at: None,
                operation: None,
                was_down: false,
                ended_at: None,
            });
        }
        if is_led {
            return self.follow(snapshot, view);
        }
        let outage = self.outage.as_mut()?;
        if view.leader_name() != Some(me) {
            outage.election = Some(view.clone());
        } else {
            outage.locked_at.get_or_insert(now);
        }
        if let Some(own) = outage
            .own
            .as_mut()
            .filter(|it| snapshot.is_isolated && it.kind == EventKind::Interruption)
        {
            own.what = format!("{me} was cut off");
        }
        outage.operation = outage.operation.or_else(|| running_operation(view));
        outage.was_down |= !matches!(
            snapshot.postgres.server,
            ServerStatus::Primary { .. } | ServerStatus::Unresponsive(_)
        );
        let ended_at = outage.ended_at;
        match ended_at {
            Some(end) => self.close(snapshot, view, end),
            None if self.is_young(now) => None,
            None => self.tell().or_else(|| self.tell_takeover(snapshot, view)),
        }
    }

    /// Notes that another member leads, and returns this member's own interruption.
    fn follow(&mut self, snapshot: &Snapshot, view: &Arc<ClusterView>) -> Option<ClusterEvent> {
        let patroni = view.leader_member().filter(|it| it.data.agent.is_none());
        let entry = match (self.outage.as_ref().and_then(|it| it.own.clone()), patroni) {
            // It will not tell the end. Only in a handover has this member seen that without delay.
            (Some(own), Some(leader)) => {
                let (end, is_seen) = (Utc::now(), own.kind == EventKind::Switchover);
                let writes_stopped_ms =
                    (end - own.at).num_milliseconds().try_into().ok().filter(|_| is_seen);
                Some(ClusterEvent {
                    new_leader: Some(leader.name.clone()),
                    ended_at: Some(end),
                    writes_stopped_ms,
                    ..own
                })
            }
            _ => self.tell(),
        };
        let has_advanced = matches!(&self.last_good, LastGood::Followed(good) if good.status.optime != view.status.optime);
        let streams =
            matches!(&snapshot.postgres.server, ServerStatus::Standby(it) if it.streaming);
        let down_since = self.down_since.filter(|_| !has_advanced && !streams);
        *self = Self { last_good: LastGood::Followed(view.clone()), outage: None, down_since };
        entry
    }

    /// Returns, once, the change to this leader if its commits still wait, as they do after a forced failover.
    fn tell_takeover(&mut self, snapshot: &Snapshot, view: &ClusterView) -> Option<ClusterEvent> {
        let (LastGood::Followed(good), Some(outage), now) =
            (&self.last_good, &mut self.outage, boottime())
        else {
            return None;
        };
        outage.locked_at.filter(|at| !outage.is_told && now.since(*at) >= QUIET_MS)?;
        let entry = describe_takeover(snapshot, good, view, outage, now, false)?;
        outage.is_told = true;
        Some(ClusterEvent { stops_writes: true, writes_stopped_ms: None, ..entry })
    }

    /// Returns the beginning of this member's own interruption, once.
    pub fn tell(&mut self) -> Option<ClusterEvent> {
        let outage = self.outage.as_mut()?;
        outage.own.clone().filter(|_| !std::mem::replace(&mut outage.is_told, true))
    }

    /// True while an election may be under way.
    pub fn is_young(&self, now: Millis) -> bool {
        self.outage.as_ref().is_some_and(|it| now.since(it.noticed_at) < QUIET_MS)
    }

    /// Returns the time after which to look whether commits pass; `None`: they cannot go on here.
    pub fn pause_before_probe(&self, snapshot: &Snapshot) -> Option<Duration> {
        let (outage, now) = (self.outage.as_ref()?, boottime());
        let may_serve = snapshot.holds_lease(now) || snapshot.postgres.is_primary;
        let is_open = snapshot.last_view.as_deref().is_some_and(|it| !are_clients_locked_out(it));
        // A server that refuses the agent would log each probe.
        let is_hopeless = matches!(
            (&self.last_good, &snapshot.postgres.server),
            (LastGood::Unknown, ServerStatus::Unresponsive(_))
        );
        let pause_ms = (now.since(outage.noticed_at) / 20).clamp(50, 500);
        (may_serve && is_open && !is_hopeless).then(|| Duration::from_millis(pause_ms))
    }

    /// They began at some time since the probe that `failed_at`, which on a busy machine is long ago.
    pub fn on_commits_pass(&mut self, failed_at: Millis) {
        if let Some(outage) = &mut self.outage {
            let now = boottime();
            outage.ended_at.get_or_insert((now.minus(now.since(failed_at) / 2), now));
        }
    }

    /// Ends the outage after which this member accepts writes, and returns its entry.
    fn close(
        &mut self,
        snapshot: &Snapshot,
        view: &ClusterView,
        (end, seen_at): (Millis, Millis),
    ) -> Option<ClusterEvent> {
        let (outage, me) = (self.outage.as_ref()?, &snapshot.settings.me);
        let entry = match (&outage.own, &self.last_good) {
            (Some(own), _) => {
                let ms = end.since(outage.since);
                let seen_ms = if outage.is_presumed { end.since(outage.noticed_at) } else { ms };
                let counts = own.kind != EventKind::Interruption
                    || outage.was_down
                    || seen_ms >= SHORTEST_STALL_MS;
                counts.then(|| ClusterEvent { writes_stopped_ms: Some(ms), ..own.clone() })
            }
            (None, LastGood::Followed(good)) => {
                let is_complete = boottime().since(end) >= RECORDS_WAIT_MS;
                Some(describe_takeover(snapshot, good, view, outage, end, is_complete)?)
            }
            // This agent has not seen the beginning.
            (None, _) if outage.was_down => {
                let entry =
                    ClusterEvent::new(wall(end), EventKind::Restart, "the cluster was started");
                Some(ClusterEvent { new_leader: Some(me.clone()), ..entry })
            }
            // Nor the end, which may be long ago.
            (None, _) => events_of(view)
                .into_iter()
                .rfind(|it| it.stops_writes)
                .filter(|it| it.is_open_interruption()),
        };
        // The cluster may have worked without this member.
        let last_end =
            events_of(view).iter().filter(|it| it.stops_writes).filter_map(|it| it.ended_at).max();
        let entry = match self.down_since.map(|at| at.max(last_end.unwrap_or(at))) {
            Some(at) => entry.map(|it| ClusterEvent {
                at,
                what: "the cluster went down after its last write".to_owned(),
                why: None,
                writes_stopped_ms: (wall(end) - at).num_milliseconds().try_into().ok(),
                ..it
            }),
            None => entry,
        };
        *self = Self { last_good: LastGood::Served(seen_at), ..Self::default() };
        let lasted = |it: &ClusterEvent| {
            TimeDelta::milliseconds(it.writes_stopped_ms.unwrap_or(0).cast_signed())
        };
        entry.map(|it| ClusterEvent {
            stops_writes: true,
            ended_at: Some(it.at + lasted(&it)),
            ..it
        })
    }
}

/// Returns for how long writes stopped before this member was promoted. Clients that write all the time were served until
/// the last commit. One that is much older than `since` shows an idle cluster, and one after `end` a wrong clock.
fn estimate_ms(snapshot: &Snapshot, since: Millis, end: Millis) -> u64 {
    let since_commit = || {
        let text = snapshot.postgres.details.as_ref()?.replayed_timestamp.as_ref()?;
        let (seconds, micros) = timestamp::epoch(text)?;
        let commit = DateTime::from_timestamp(seconds, micros * 1_000)?;
        u64::try_from((wall(end) - commit).num_milliseconds()).ok()
    };
    since_commit().filter(|ms| *ms <= end.since(since) * 3 / 2).unwrap_or(end.since(since))
}

/// Returns the entry of a change from the leader of `good` to this member. `None`: the records do not show it yet, and are
/// awaited unless `is_complete`.
fn describe_takeover(
    snapshot: &Snapshot,
    good: &ClusterView,
    view: &ClusterView,
    outage: &Outage,
    end: Millis,
    is_complete: bool,
) -> Option<ClusterEvent> {
    let (me, old) = (&snapshot.settings.me, good.leader_name()?);
    let timeline = good.leader_member().and_then(|leader| leader.data.timeline);
    let timeline = timeline.max(good.history.cluster_timeline()).unwrap_or(Timeline(1));
    let row = view.history.promotions().last();
    let row = row.filter(|row| row.timeline >= timeline && row.new_leader.as_ref() == Some(me));
    let causes = [SWITCHOVER, AGENT_STOPPED, BY_OPERATOR, LEADER_LOST];
    let cause = row.and_then(|row| causes.into_iter().find(|it| row.reason.starts_with(it)));
    let handover = find_completed(view).filter(|it| it.from.name == *old);
    let is_planned = matches!(cause, Some(SWITCHOVER | AGENT_STOPPED));
    if !is_complete && (row.is_none() || is_planned && handover.is_none()) {
        return None;
    }
    let estimate = estimate_ms(snapshot, outage.since, end);
    let ms = handover.as_ref().map_or(estimate, |it| it.times.without_writes_ms());
    // Only an election by `/sync` proves that the winner has every confirmed commit.
    let was_synchronous = outage.election.as_ref().is_some_and(|it| {
        it.status.do_commits_wait() && it.sync.as_ref().is_some_and(|it| it.value.leader.is_some())
    });
    let is_proven = was_synchronous && row.is_some_and(|row| row.timeline == timeline);
    let commits_lost = match cause {
        _ if handover.is_some() => Some(lacks_last_wal(view, old)),
        Some(LEADER_LOST) => Some(!is_proven),
        Some(BY_OPERATOR) => Some(true),
        // On a busy machine the record of the handover comes late.
        Some(_) if is_proven => Some(false),
        // In a pause the operator has promoted this server.
        Some(_) | None => snapshot.settings.pause.then_some(true),
    };
    let (kind, what, why) = match (outage.operation, cause) {
        (Some(why), _) => (EventKind::Interruption, format!("{old} stopped PostgreSQL"), Some(why)),
        (_, Some(SWITCHOVER)) => (EventKind::Switchover, format!("{old} handed over"), cause),
        (_, Some(AGENT_STOPPED)) => {
            (EventKind::Switchover, format!("the agent of {old} was stopped"), None)
        }
        (_, Some(LEADER_LOST)) => (
            EventKind::Failover,
            format!("{old} died"),
            Some("its machine, its server or its network has failed"),
        ),
        (None, _) => (EventKind::Failover, format!("{old} was replaced"), cause),
    };
    Some(ClusterEvent {
        member: Some(old.clone()),
        why: why.map(str::to_owned),
        new_leader: Some(me.clone()),
        writes_stopped_ms: Some(ms),
        commits_lost: commits_lost.filter(|_| outage.operation.is_none()),
        ..ClusterEvent::new(wall(end.minus(ms)), kind, what)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;
    use hathi_model::observation::Observation;

    #[test]
    fn an_isolation_in_which_commits_pass_is_no_interruption() {
        let server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
        let pg = Observation { server, ..Observation::default() };
        let mut snapshot = Snapshot::new("a".into(), "demo", pg);
        snapshot.last_view = Some(Arc::default());
        Arc::make_mut(&mut snapshot.settings).cluster.fast_failover_timeout_ms = 2_000;
        for (alarm, is_listed) in
            [(Alarm::Isolation, false), (Alarm::Stall(StallCause::Standbys, 2_000), true)]
        {
            let last_good = LastGood::Served(Millis(0));
            let mut interruptions = Interruptions { last_good, ..Interruptions::default() };
            assert_eq!(interruptions.observe(&snapshot, Some(alarm), false), None);
            interruptions.on_commits_pass(boottime());
            let entry = interruptions.observe(&snapshot, None, false);
            assert_eq!(entry.is_some(), is_listed, "{entry:?}");
        }
    }
}

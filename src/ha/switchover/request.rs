//! The operator's request for another leader: the checks before it is written, the choice of a candidate, and the
//! reply.

use crate::context::Cycle;
use crate::peers;
use crate::promise::describe_promise;
use crate::rules::{eligibility, sync};
use crate::switchover::{completed, failover_slots, preparation};
use futures::FutureExt;
use futures::stream::StreamExt;
use hathi_dcs::{
    Change, ClusterView, DcsError, Deadline, Expect, Failover, Fitness, Freshness, Lsn, Member,
    MemberName, SyncState, Timeline,
};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::effects::WalReceivers;
use hathi_model::ha_settings::HaSettings;
use hathi_model::handover::HandoverTimes;
use hathi_model::peers::{PeerStatus, Probe};
use hathi_model::ports::Ports;
use hathi_model::settings::SynchronousMode;

/// The requirements for a member to take over.
#[derive(Clone, Copy, Debug)]
pub struct CandidateCriteria<'a> {
    /// Only this member, if given.
    pub candidate: Option<&'a MemberName>,
    /// Only a member of this site, if given. The others still count for the quorum.
    pub site: Option<&'a str>,
    /// The position it is compared with. `maximum_lag` is how many bytes of it may be missing.
    pub lsn: Lsn,
    pub maximum_lag: u64,
    /// `None`: not checked.
    pub timeline: Option<Timeline>,
    /// Only a member that this `/sync` names.
    pub record: Option<&'a SyncState>,
    /// Number of members of `record` that must answer besides one, because an election has to see them.
    pub quorum: Option<u64>,
    /// The request is a failover to a named member, which overrules what that member says against itself.
    pub overrules_gate: bool,
    /// A member outside `record` will do, if the members of the record that answer can vouch for it.
    pub accepts_unnamed: bool,
}

/// The result of a search for a member that can take over.
#[derive(Clone, Debug, Default)]
pub struct CandidateSearch {
    /// The first member that can.
    pub candidate: Option<MemberName>,
    /// The members that cannot, each with the reason.
    pub refused: Vec<(MemberName, String)>,
}

impl CandidateSearch {
    /// `p1: not allowed to promote; p2: not reachable`
    pub fn reasons(&self) -> String {
        self.refusal_lines().collect::<Vec<_>>().join("; ")
    }

    fn refusal_lines(&self) -> impl Iterator<Item = String> {
        self.refused.iter().map(|(name, why)| format!("{name}: {why}"))
    }
}

/// Asks the members that may take over from `from`, all at once. Ends with the first one that can, or at `by`, which on
/// a leader must come before its demotion is due.
pub async fn find_candidate(
    ports: &Ports,
    view: &ClusterView,
    from: Option<&MemberName>,
    criteria: CandidateCriteria<'_>,
    by: Deadline,
) -> CandidateSearch {
    let mut search = CandidateSearch::default();
    let mut members = Vec::new();
    for member in &view.members {
        if Some(&member.name) == from || criteria.candidate.is_some_and(|name| *name != member.name)
        {
            continue;
        }
        let can_vote = criteria.record.is_some_and(|record| record.names(&member.name));
        match &member.data.api_url {
            _ if criteria.record.is_some() && !can_vote && !criteria.accepts_unnamed => {
                search.refused.push((member.name.clone(), "not a synchronous member".into()));
            }
            Some(_) if member.data.nofailover() && !can_vote => {
                search.refused.push((member.name.clone(), "not allowed to promote".into()));
            }
            Some(url) => members.push((member.name.clone(), url.clone())),
            None => search.refused.push((member.name.clone(), "has no REST address".into())),
        }
    }
    let mut answers = peers::probe_members(ports, view, members, by);
    let judge = |probe: &Probe| {
        eligibility::can_take_over(probe, criteria.lsn, criteria.maximum_lag, criteria.timeline)
    };
    let (mut votes, mut found) = (0_u64, None);
    while let Some((name, probe)) = answers.next().await {
        let probe = if criteria.overrules_gate { overrule_gate(probe, view) } else { probe };
        // A member that may not lead still votes.
        let as_voter = probe.running().ok().map(|answer| {
            Probe::Answered(PeerStatus { fitness: Fitness::default(), ..answer.clone() })
        });
        let is_named = criteria.record.is_none_or(|record| record.names(&name));
        votes += u64::from(is_named && as_voter.is_some_and(|probe| judge(&probe).is_ok()));
        let member = view.member(&name);
        match judge(&probe) {
            Err(why) => search.refused.push((name, why)),
            Ok(()) if member.is_some_and(|member| member.data.nofailover()) => {
                search.refused.push((name, "not allowed to promote".into()));
            }
            Ok(()) if member.is_some_and(|it| is_in_site(it, criteria.site)) => found = Some(name),
            Ok(()) => search.refused.push((name, OTHER_SITE.into())),
        }
        if found.is_some() && votes > criteria.quorum.unwrap_or(0) {
            search.candidate = found;
            return search;
        }
    }
    let why = "too few synchronous members can show that it has every commit";
    search.refused.extend(found.map(|name| (name, why.to_owned())));
    search
}

/// Asks one member whether it can take over from this leader in a switchover that names it.
pub async fn check_candidate(cycle: &Cycle<'_>, name: &MemberName) -> CandidateSearch {
    let criteria = candidate_criteria(&cycle.settings, &cycle.view, Some(name), cycle.my_lsn());
    let (me, by) = (cycle.my_name(), cycle.probe_deadline());
    find_candidate(cycle.ports, &cycle.view, Some(me), criteria, by).await
}

/// Why a member does not take over in a switchover to a site.
pub const OTHER_SITE: &str = "not in the requested site";

/// True if the member is in this site, or none is given.
pub fn is_in_site(member: &Member, site: Option<&str>) -> bool {
    site.is_none() || member.data.site.as_deref() == site
}

/// Returns the answer of a member as if its gate were open. A member that the gate keeps down starts for the request,
/// but no leader is stopped for such a member.
pub fn overrule_gate(probe: Probe, view: &ClusterView) -> Probe {
    match probe {
        Probe::Stopped(status) if status.ineligible.is_none() || view.leader.is_some() => {
            Probe::Stopped(status)
        }
        Probe::Answered(status) | Probe::Stopped(status) => {
            let fitness = status.fitness.overruled();
            Probe::Answered(PeerStatus { ineligible: None, fitness, ..status })
        }
        unreachable @ Probe::Unreachable(_) => unreachable,
    }
}

/// Returns the member, or else the site, that an operator named as the successor of this leader.
fn named_successor<'a>(
    settings: &HaSettings,
    view: &'a ClusterView,
) -> (Option<&'a MemberName>, Option<&'a str>) {
    let request = view.pending_failover().map(|stored| &stored.value);
    request
        .filter(|request| request.leader.as_ref().is_none_or(|leader| *leader == settings.me))
        .map_or((None, None), |request| (request.candidate.as_ref(), request.site.as_deref()))
}

/// The receivers that the stop of this leader has to wait for.
pub fn successors(settings: &HaSettings, view: &ClusterView) -> WalReceivers {
    let record = sync::active_record(settings, view).map(|sync| &sync.value);
    if named_successor(settings, view).0.is_none()
        && record.is_some_and(|record| sync::needs_votes(settings, record))
    {
        return WalReceivers::AllStandbys;
    }
    WalReceivers::Successors(possible_successors(settings, view))
}

/// Returns the members that the request, their fitness and `/sync` allow to take over from this leader.
pub fn possible_successors(settings: &HaSettings, view: &ClusterView) -> Vec<MemberName> {
    let (candidate, site) = named_successor(settings, view);
    if let Some(candidate) = candidate {
        return vec![candidate.clone()];
    }
    let record = sync::active_record(settings, view).map(|sync| &sync.value);
    let may_lead = |member: &&Member| {
        member.name != settings.me
            && member.data.fitness().to_lead().is_ok()
            && is_in_site(member, site)
            && record.is_none_or(|record| record.names(&member.name))
    };
    view.members.iter().filter(may_lead).map(|member| member.name.clone()).collect()
}

/// Time until the members are asked again whether they have the shutdown checkpoint: at first, and at most. No member
/// accepts writes meanwhile.
const RECHECK_INTERVAL_MS: (u64, u64) = (10, 100);

/// Waits until another member has all WAL up to this position. The server has written it, and it is on its way.
pub async fn wait_for_caught_up_member(ports: &Ports, view: &ClusterView, lsn: Lsn) {
    let (mut interval_ms, max_interval_ms) = RECHECK_INTERVAL_MS;
    while !has_caught_up_member(ports, view, lsn).await {
        ports.clock.sleep_until(ports.clock.now().plus(interval_ms)).await;
        interval_ms = (2 * interval_ms).min(max_interval_ms);
    }
}

/// True if another member that may take over has all WAL up to this position.
pub async fn has_caught_up_member(ports: &Ports, view: &ClusterView, lsn: Lsn) -> bool {
    let settings = ports.configuration.settings();
    let (candidate, site) = named_successor(&settings, view);
    let restricted = self::candidate_criteria(&settings, view, candidate, lsn);
    let criteria = CandidateCriteria { site, maximum_lag: 0, timeline: None, ..restricted };
    let criteria = match view.pending_failover() {
        Some(request) if is_manual_failover(&request.value) => criteria.for_manual_failover(),
        Some(_) | None => criteria,
    };
    find_candidate(ports, view, Some(&settings.me), criteria, peers::probe_deadline(ports))
        .await
        .candidate
        .is_some()
}

/// Returns the requirements for the successor in a planned change of the leader.
pub fn candidate_criteria<'a>(
    settings: &HaSettings,
    view: &'a ClusterView,
    candidate: Option<&'a MemberName>,
    lsn: Lsn,
) -> CandidateCriteria<'a> {
    let timeline = eligibility::required_timeline(settings, view);
    let record = sync::active_record(settings, view).map(|sync| &sync.value);
    let votes = record.filter(|record| candidate.is_none() && sync::needs_votes(settings, record));
    // If the votes prove that the successor has every confirmed commit, its lag loses none.
    let is_lag_harmless = settings.standby_cluster.is_none()
        && record.is_some_and(|record| match candidate {
            Some(candidate) => sync::is_lag_harmless(view, record, candidate),
            None => view.status.do_commits_wait(),
        });
    CandidateCriteria {
        candidate,
        site: None,
        lsn,
        maximum_lag: if is_lag_harmless { u64::MAX } else { settings.maximum_lag_on_failover },
        timeline,
        record,
        quorum: votes.map(|record| record.quorum),
        overrules_gate: false,
        accepts_unnamed: false,
    }
}

/// Returns the requirements for the successor that an operator asks for.
pub fn requested_criteria<'a>(
    settings: &HaSettings,
    view: &'a ClusterView,
    request: &'a Failover,
    lsn: Lsn,
) -> CandidateCriteria<'a> {
    let criteria = candidate_criteria(settings, view, request.candidate.as_ref(), lsn);
    if is_manual_failover(request) {
        criteria.for_manual_failover()
    } else {
        CandidateCriteria { site: request.site.as_deref(), ..criteria }
    }
}

/// True for a failover to a named member, which is allowed even if that member may lack commits.
pub fn is_manual_failover(request: &Failover) -> bool {
    request.leader.is_none() && request.candidate.is_some()
}

impl CandidateCriteria<'_> {
    /// Ignores `/sync` and the gate, for a failover that an operator wants regardless.
    fn for_manual_failover(self) -> Self {
        Self { record: None, quorum: None, overrules_gate: true, ..self }
    }
}

/// Refuses a request that synchronous replication does not allow.
fn synchronous_refusal(
    settings: &HaSettings,
    view: &ClusterView,
    request: &SwitchoverRequest,
    leader: Option<&MemberName>,
) -> Option<OperatorReply> {
    let record = &sync::active_record(settings, view)?.value;
    if settings.synchronous.mode == SynchronousMode::Quorum {
        return None;
    }
    match &request.failover.candidate {
        Some(candidate) if request.is_switchover() && !record.names(candidate) => {
            Some(OperatorReply::new(412, "candidate name does not match with sync_standby"))
        }
        Some(_) => None,
        None => {
            let has_sync_standby = view
                .members
                .iter()
                .filter(|member| is_in_site(member, request.failover.site.as_deref()))
                .any(|member| Some(&member.name) != leader && record.names(&member.name));
            let action = request.action();
            let text = format!("{action} is not possible: can not find sync_standby");
            (!has_sync_standby).then(|| OperatorReply::new(412, text))
        }
    }
}

/// Checks the request and writes `/failover`: reads the DCS, then asks the candidates. Returns the leader at the time
/// of the request, for [`await_outcome`]. Order and words of the refusals are Patroni's.
///
/// # Errors
/// The refusal for the operator.
pub async fn submit(
    ports: &Ports,
    request: &SwitchoverRequest,
    by: Deadline,
) -> Result<Option<MemberName>, OperatorReply> {
    let settings = ports.configuration.settings();
    let failover = &request.failover;
    let action = request.action();
    let view = match ports.dcs.load(Freshness::Latest, by).await {
        Ok(view) => view,
        Err(error) => {
            return Err(OperatorReply::new(503, format!("the store does not answer: {error}")));
        }
    };
    let paused = ClusterSettings::stored(&view).pause;
    if failover.scheduled_at.is_some() && paused {
        return Err(OperatorReply::new(400, "Can't schedule switchover in the paused state"));
    }
    if paused && failover.candidate.is_none() {
        let text = "Switchover is possible only to a specific candidate in a paused state";
        return Err(OperatorReply::new(400, text));
    }
    if failover.leader.is_some() && failover.leader == failover.candidate {
        return Err(OperatorReply::new(400, "Switchover target and source are the same"));
    }
    let leader = view.leader_name().cloned();
    if failover.leader.is_some() && failover.leader != leader {
        return Err(OperatorReply::new(412, "leader name does not match"));
    }
    if failover.scheduled_at.is_none()
        && failover.candidate.is_some()
        && let Some(refusal) = synchronous_refusal(&settings, &view, request, leader.as_ref())
    {
        return Err(refusal);
    }
    if let Some(candidate) = &failover.candidate
        && view.member(candidate).is_none()
    {
        return Err(OperatorReply::new(412, "candidate does not exists"));
    }
    if let Some(site) = &failover.site
        && !view.members.iter().any(|member| is_in_site(member, Some(site)))
    {
        let text = format!("{action} is not possible: can not find members in site {site}");
        return Err(OperatorReply::new(412, text));
    }
    if let Some(primary) = peers::probe_unmanaged_primary(ports, &view).await {
        // A standby would be promoted beside that primary.
        let text = format!("{action} is not possible: {}", primary.refusal());
        return Err(OperatorReply::new(412, text));
    }
    if failover.scheduled_at.is_none() {
        if let Some(refusal) = synchronous_refusal(&settings, &view, request, leader.as_ref()) {
            return Err(refusal);
        }
        let others =
            view.members.iter().filter(|member| is_in_site(member, failover.site.as_deref())).any(
                |member| Some(&member.name) != leader.as_ref() && member.data.api_url.is_some(),
            );
        if failover.candidate.is_none() && !others {
            let text =
                format!("{action} is not possible: cluster does not have members except leader");
            return Err(OperatorReply::new(412, text));
        }
        // The leader judges lag and timeline.
        let criteria = CandidateCriteria {
            candidate: failover.candidate.as_ref(),
            site: failover.site.as_deref(),
            lsn: Lsn(0),
            maximum_lag: u64::MAX,
            timeline: None,
            record: sync::active_record(&settings, &view)
                .filter(|_| failover.candidate.is_none())
                .map(|sync| &sync.value)
                .filter(|_| settings.synchronous.mode == SynchronousMode::Priority),
            quorum: None,
            overrules_gate: is_manual_failover(failover),
            accepts_unnamed: false,
        };
        // If the candidate is the leader itself, it is asked as well, and its HA loop deletes the request.
        let from = leader.as_ref().filter(|_| failover.candidate.is_none());
        let search =
            find_candidate(ports, &view, from, criteria, peers::probe_deadline(ports)).await;
        if search.candidate.is_none() {
            let text = format!("{action} is not possible: no good candidates have been found");
            return Err(OperatorReply::new(412, text).with_reasons(search.refusal_lines()));
        }
    }
    match ports.dcs.write_failover(failover, Expect::Anything, by).await {
        Ok(_) => Ok(leader),
        Err(error) => {
            let text = "failed to write failover key into DCS";
            Err(OperatorReply::new(503, text).with_reasons([error.to_string()]))
        }
    }
}

/// Waits for the outcome of the request. Changes in the DCS wake it, so it does not poll. A scheduled request is
/// answered at once. The time in which the leader prepares does not count towards `by`.
pub async fn await_outcome(
    ports: &Ports,
    request: &SwitchoverRequest,
    old_leader: Option<MemberName>,
    mut by: Deadline,
) -> OperatorReply {
    if request.failover.scheduled_at.is_some() {
        return OperatorReply::new(202, "Switchover scheduled");
    }
    let mut changes = ports.dcs.watch();
    let started_at = ports.clock.now();
    let span_ms = by.0.since(started_at);
    let latest = Deadline(by.0.plus(longest_preparation_ms(&ports.configuration.settings())));
    let noun = request.title();
    // The new leader clears the request right after it acquired the lock. A view with neither is
    // possible in between, so a failure must be seen twice.
    let mut times_empty = 0;
    let mut waits_for = None;
    // The old leader's record lists its failover slots only until that member is a standby.
    let mut slots = Vec::new();
    // The time at which the new leader was first seen.
    let mut taken_at = None;
    while ports.clock.now() < by.0 {
        let settings = ports.configuration.settings();
        let read_by =
            Deadline(ports.clock.now().plus(settings.timing.retry_timeout_ms())).earlier(by);
        if let Ok(view) = ports.dcs.load(Freshness::Latest, read_by).await {
            if slots.is_empty()
                && let Some(old) = old_leader.as_ref().and_then(|leader| view.member(leader))
            {
                slots.clone_from(&old.data.failover_slots);
            }
            if let Some(leader) = view.leader_name()
                && Some(leader) != old_leader.as_ref()
            {
                let now = ports.clock.now();
                let taken_at = *taken_at.get_or_insert(now);
                let waited_ms = now.since(taken_at);
                let evidence_by = taken_at.plus(completed::HANDOVER_EVIDENCE_MS + 1_000);
                by = Deadline(by.0.max(evidence_by)).earlier(latest);
                let old = old_leader.as_ref();
                if let HandoverEnd::Known(times) = end_of_handover(&view, old, waited_ms)
                    && let Some(reply) = completed::judge_change(&view, request, old, waited_ms)
                {
                    let lost =
                        failover_slots::report_lost_slots(ports, &view, &slots, leader).await;
                    let times = times.filter(|_| reply.status == 200);
                    return OperatorReply { times, ..reply.with_reasons(lost) };
                }
            } else {
                taken_at = None;
            }
            let is_dropped = taken_at.is_none() && view.pending_failover().is_none();
            times_empty = if is_dropped { times_empty + 1 } else { 0 };
            if times_empty >= 2 {
                let why = failure_reasons(ports, &view, &request.failover).await;
                return OperatorReply::new(503, format!("{noun} failed"))
                    .with_reasons(why)
                    .with_reasons(describe_promise(ports));
            }
            let preparing = preparation::of_leader(&view).filter(|_| taken_at.is_none());
            if preparing.is_some() {
                by = Deadline(ports.clock.now().plus(span_ms)).earlier(latest);
            }
            waits_for = old_leader.as_ref().and_then(|leader| {
                if let Some(preparing) = preparing {
                    return Some(format!("{leader} still waits: {}", preparing.behind.join("; ")));
                }
                let what = view.member(leader)?.data.waits_for.as_ref()?;
                Some(format!("{leader} cannot stop yet: it waits for {what}"))
            });
        }
        let pause_ms = if times_empty > 0 || taken_at.is_some() { 300 } else { 1_000 };
        let again = Deadline(ports.clock.now().plus(pause_ms));
        wait_for_change(ports, &mut changes, taken_at.is_some(), again.earlier(by)).await;
    }
    // The outcome is unknown when the time is up.
    let waited = by.0.since(started_at) / 1000;
    let explanation =
        format!("not known after {waited} seconds; the operation may still be in progress");
    OperatorReply::new(503, format!("{noun} status unknown"))
        .with_reasons(waits_for)
        .with_reasons(describe_promise(ports))
        .with_reasons([explanation])
}

/// Returns the longest time in milliseconds for which a leader waits before its stop: before and after its checkpoint,
/// and for slots.
pub fn longest_preparation_ms(settings: &ClusterSettings) -> u64 {
    2 * settings.catch_up_timeout_ms + failover_slots::WAIT_LIMIT_MS
}

/// What is known of a handover whose next leader has the lock.
enum HandoverEnd {
    /// The next leader is not known to accept writes yet.
    Awaited,
    /// The next leader accepts writes, or the answer waits no longer. The times are known if both leaders published
    /// them.
    Known(Option<HandoverTimes>),
}

/// Checks whether the next leader accepts writes. `waited_ms`: since it was first seen to have the lock.
fn end_of_handover(
    view: &ClusterView,
    old_leader: Option<&MemberName>,
    waited_ms: u64,
) -> HandoverEnd {
    let handover =
        completed::find_completed(view).filter(|handover| Some(&handover.from.name) == old_leader);
    let grace_period_ms = old_leader.map_or(0, |old| completed::reply_wait_limit_ms(view, old));
    match handover {
        Some(handover) => HandoverEnd::Known(Some(handover.times)),
        None if waited_ms < grace_period_ms => HandoverEnd::Awaited,
        None => HandoverEnd::Known(None),
    }
}

/// The reasons why the other members cannot lead now. The leader that refused knows more; that is
/// in its log.
async fn failure_reasons(ports: &Ports, view: &ClusterView, request: &Failover) -> Vec<String> {
    let settings = ports.configuration.settings();
    let criteria = requested_criteria(&settings, view, request, view.status.optime);
    let search =
        find_candidate(ports, view, view.leader_name(), criteria, peers::probe_deadline(ports))
            .await;
    let shown = view.leader_member().and_then(|leader| leader.data.preparation.as_ref());
    let refusal = shown.and_then(|it| it.refusal.clone());
    let mut lines: Vec<String> = refusal.into_iter().chain(search.refusal_lines()).collect();
    if search.candidate.is_some() {
        lines.extend(failover_slots::report_missing_slots(ports, view, request).await);
    }
    lines
}

async fn wait_for_change(
    ports: &Ports,
    changes: &mut futures::stream::BoxStream<'static, Change>,
    of_members: bool,
    by: Deadline,
) {
    let mut later = ports.clock.sleep_until(by.0).fuse();
    loop {
        futures::select_biased! {
            change = changes.next().fuse() => match change {
                Some(Change::Leader | Change::Failover | Change::Everything) => return,
                Some(Change::Member(_)) if of_members => return,
                Some(_) => {}
                // The stream does not end while the DCS client lives. Without it only the time is
                // left.
                None => { later.await; return; }
            },
            () = later => return,
        }
    }
}

/// Deletes the request if it is still the one that was read.
pub async fn clear(ports: &Ports, view: &ClusterView, by: Deadline) -> Result<(), DcsError> {
    let Some(request) = &view.failover else { return Ok(()) };
    if request.value.is_empty() {
        return Ok(());
    }
    let expect = Expect::Version(request.version);
    ports.dcs.write_failover(&Failover::default(), expect, by).await.map(|_| ())
}

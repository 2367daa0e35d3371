//! The plan of an operation that stops writes, which the operator sees before the last question.
//!
//! ```text
//!  ClusterReport ─► Plan ─► stderr, or the field `plan` of --json
//! ```
//! Whether a member can take over is judged by the rule that the leader uses.

mod lost_work;
pub mod restart_order;
mod write_stop;

use crate::connection::Context;
use crate::model::dynamic_settings;
use crate::reports::cluster_report::{ClusterReport, MemberReport, Questions};
use hathi_config::size_text;
use hathi_dcs::{ClusterView, Failover, Lsn, Member, MemberName};
use hathi_ha::{OTHER_SITE, SitePreference, is_in_site, overrule_gate};
use hathi_model::command::SwitchoverRequest;
use hathi_model::peers::Probe;
use hathi_model::problem::ProblemKind;
use hathi_rest::status::StatusDocument;
use serde::Serialize;
use serde_json::Value;
use std::io::{IsTerminal, stderr, stdout};
use std::time::Duration;

/// Time in which a member has to answer for the plan, as in a leader race. A plan waits for no member longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Why a member is no candidate.
pub const FORBIDDEN_BY_TAGS: &str =
    "its tags forbid it to lead (nofailover, or failover_priority 0)";

/// The actions that change the role of the whole cluster, as `--json` names them.
const CLUSTER_DEMOTION: &str = "demotion";
const CLUSTER_PROMOTION: &str = "promotion";

/// An operation that has a plan.
#[derive(Clone, Copy, Debug)]
pub enum PlannedOperation<'a> {
    /// A switchover or a failover.
    LeaderChange(&'a SwitchoverRequest),
    /// A restart of these members.
    Restart(&'a [&'a Member]),
    /// The cluster becomes a standby cluster.
    ClusterDemotion,
    /// A standby cluster begins to accept writes.
    ClusterPromotion,
}

impl<'a> PlannedOperation<'a> {
    fn stopped_members(self, view: &'a ClusterView) -> Vec<&'a Member> {
        match self {
            Self::Restart(members) => members.to_vec(),
            // A promotion also ends the backup of that standby.
            Self::LeaderChange(_) | Self::ClusterDemotion | Self::ClusterPromotion => {
                view.members.iter().collect()
            }
        }
    }

    /// Returns the members whose sessions end. A standby keeps them when it is promoted or follows another leader.
    fn disconnected_members(self, view: &'a ClusterView) -> Vec<&'a Member> {
        match self {
            Self::Restart(members) => members.to_vec(),
            Self::LeaderChange(_) | Self::ClusterDemotion => Vec::from_iter(view.leader_member()),
            Self::ClusterPromotion => Vec::new(),
        }
    }
}

/// Names the backup that runs on one of these members, also for scripts.
pub fn warn_of_backup<'a>(
    console: &crate::Console,
    view: &ClusterView,
    members: impl IntoIterator<Item = &'a Member>,
) {
    if let Some(run) = hathi_model::backup::Backups::of(view).running_backup()
        && members.into_iter().any(|member| member.name == run.member)
    {
        console.warn(format!(
            "{} has been taking a backup since {}; that is lost if its server stops or is promoted, and begins again",
            run.member,
            hathi_postgres::repository::format_time(run.started)
        ));
    }
}

/// Shows the plan to people and to readers of `--json`. Scripts that read `patronictl` see nothing of it: it goes to
/// stderr, only if that is a terminal, and with `--force` only if stdout is one, too.
pub async fn print_plan(
    context: &Context<'_>,
    view: &ClusterView,
    operation: PlannedOperation<'_>,
    force: bool,
) {
    let console = context.console;
    warn_of_backup(console, view, operation.stopped_members(view));
    let has_reader = stderr().is_terminal() && (!force || stdout().is_terminal());
    if !console.is_json() && !has_reader {
        return;
    }
    let Some(plan) = build_plan(context, view, operation).await else { return };
    if console.is_json() {
        console.set_json_field("plan", serde_json::to_value(&plan).unwrap_or_default());
    } else {
        plan.lines().iter().for_each(|line| console.print_notice(line));
    }
}

/// Returns the plan for people without printing it; nothing for a restart that costs no client much.
pub async fn lines(
    context: &Context<'_>,
    view: &ClusterView,
    operation: PlannedOperation<'_>,
) -> Vec<String> {
    build_plan(context, view, operation).await.map(|plan| plan.lines()).unwrap_or_default()
}

/// Asks all members and makes the plan. `None`: a restart that costs no client much.
async fn build_plan(
    context: &Context<'_>,
    view: &ClusterView,
    operation: PlannedOperation<'_>,
) -> Option<Plan> {
    let stops_no_commit = matches!(operation, PlannedOperation::Restart(members)
        if !members.iter().any(|member| stops_commits(view, member)));
    let (asked, disconnected) =
        (view.members.iter().filter(|_| !stops_no_commit), operation.disconnected_members(view));
    let questions = Questions::Decisions(Some(REQUEST_TIMEOUT));
    let (report, lost_transactions) = tokio::join!(
        ClusterReport::collect(&context.members, view, asked, questions),
        lost_work::find(context, &disconnected)
    );
    let is_worth_telling = !stops_no_commit || !lost_transactions.is_empty();
    is_worth_telling
        .then(|| Plan { lost_transactions, ..Plan::new(view, operation, &report.members) })
}

/// True if commits may have to wait while this member is away.
fn stops_commits(view: &ClusterView, member: &Member) -> bool {
    view.leader_name() == Some(&member.name) || synchronous_standbys(view).contains(&&member.name)
}

fn synchronous_standbys(view: &ClusterView) -> Vec<&MemberName> {
    let sync = view.sync.as_ref().filter(|_| dynamic_settings::is_synchronous(view));
    sync.map(|sync| sync.value.voters.iter().collect()).unwrap_or_default()
}

/// Returns the name and the state of each receiver of this server's WAL that is no member.
fn other_receivers(view: &ClusterView, status: &StatusDocument) -> Vec<String> {
    let describe = |connection: &Value| {
        let text = |key: &str| connection.get(key).and_then(Value::as_str).unwrap_or("unknown");
        let name = text("application_name");
        let is_member = view.members.iter().any(|it| it.name.as_str().eq_ignore_ascii_case(name));
        (!is_member).then(|| format!("{name} ({})", text("state")))
    };
    status.replication.iter().filter_map(describe).collect()
}

/// One member that might lead next.
#[derive(Debug, Serialize)]
struct Candidate {
    name: MemberName,
    /// Bytes of WAL that it lacks; `None`: unknown.
    lag: Option<u64>,
    /// `None`: it can lead.
    refusal: Option<String>,
    /// Failover slots of the leader that this member does not report as ready. Patroni's members report none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lacks_failover_slots: Vec<String>,
}

/// The plan, as `--json` shows it.
#[derive(Debug, Serialize)]
struct Plan {
    action: &'static str,
    /// The leader now.
    leader: Option<MemberName>,
    /// The leader afterwards. Of several, the first that acquires the leader lock.
    next_leader: Vec<MemberName>,
    candidates: Vec<Candidate>,
    synchronous_standbys: Vec<MemberName>,
    /// Permanent slots, which exist on the next leader, too.
    permanent_slots: Vec<String>,
    /// Slots of the leader that are not declared, so that the next leader does not have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unknown_slots: Vec<String>,
    /// Connections for replication that end and belong to no member.
    other_receivers: Vec<String>,
    /// True if the leader does not answer, so that the two lists above are unknown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_leader_silent: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lost_transactions: Vec<lost_work::LostTransaction>,
    /// Seconds for which the last operations of this kind stopped writes here, the newest first.
    earlier_write_stops: Vec<f64>,
}

impl Plan {
    fn new(view: &ClusterView, operation: PlannedOperation<'_>, reports: &[MemberReport]) -> Self {
        let leader = view.leader_name();
        let of_leader = reports.iter().find(|report| Some(&report.name) == leader);
        let status = of_leader.and_then(|report| report.status.as_ref().ok());
        let mut plan = Self {
            action: "restart",
            leader: leader.cloned(),
            next_leader: leader.cloned().into_iter().collect(),
            candidates: Vec::new(),
            synchronous_standbys: synchronous_standbys(view).into_iter().cloned().collect(),
            permanent_slots: permanent_slots(view),
            unknown_slots: status.map(|it| it.unknown_slots.clone()).unwrap_or_default(),
            other_receivers: status.map(|it| other_receivers(view, it)).unwrap_or_default(),
            is_leader_silent: leader.is_some() && status.is_none(),
            lost_transactions: Vec::new(),
            earlier_write_stops: Vec::new(),
        };
        let logs: Vec<_> =
            reports.iter().map(|it| it.decisions.as_deref().unwrap_or_default()).collect();
        match operation {
            PlannedOperation::LeaderChange(request) => {
                plan.action = request.action();
                plan.candidates = candidates(view, request, reports);
                plan.next_leader = next_leaders(view, request, &plan.candidates);
                plan.earlier_write_stops = write_stop::of_switchovers(&logs);
            }
            PlannedOperation::ClusterDemotion => {
                // The leader may release its lock, and takes part in the race for it.
                let request = SwitchoverRequest { switchover: true, failover: Failover::default() };
                plan.action = CLUSTER_DEMOTION;
                plan.candidates = candidates(view, &request, reports);
                plan.next_leader.extend(next_leaders(view, &request, &plan.candidates));
            }
            PlannedOperation::ClusterPromotion => {
                plan.action = CLUSTER_PROMOTION;
                plan.other_receivers.clear();
            }
            PlannedOperation::Restart(members) => {
                let is_restarted =
                    |name: &MemberName| members.iter().any(|member| member.name == *name);
                plan.synchronous_standbys.retain(is_restarted);
                if leader.is_some_and(is_restarted) {
                    plan.earlier_write_stops = write_stop::of_restarts(&logs);
                } else {
                    (plan.leader, plan.is_leader_silent) = (None, false);
                }
            }
        }
        plan
    }

    /// Returns the plan for people.
    fn lines(&self) -> Vec<String> {
        let names = |names: &[MemberName], last: &str| {
            names.iter().map(MemberName::as_str).collect::<Vec<_>>().join(last)
        };
        let mut lines = vec![format!("Plan of the {}:", self.action)];
        let mut add = |line: String| lines.push(format!("  {line}"));
        let is_restart = self.action == "restart";
        match (&self.leader, is_restart) {
            (Some(leader), true) => {
                add(format!("{leader} restarts and stays the leader, unless its start fails"));
            }
            (None, true) => {}
            (_, false) if self.next_leader.is_empty() => {
                add("next leader: none, as no member can take over now".to_owned());
            }
            (_, false) => {
                let is_unable = |candidate: &Candidate| {
                    candidate.refusal.is_some() && self.next_leader.contains(&candidate.name)
                };
                let remark = match self.next_leader.as_slice() {
                    [_] if self.candidates.iter().any(is_unable) => ", which cannot lead now",
                    [_] => "",
                    _ => ", whichever is first",
                };
                add(format!("next leader: {}{remark}", names(&self.next_leader, " or ")));
            }
        }
        for Candidate { name, lag, refusal, lacks_failover_slots } in &self.candidates {
            let lag =
                lag.map_or("lag unknown".to_owned(), |lag| format!("{} behind", size_text(lag)));
            add(match refusal {
                None => format!("{name} can lead: {lag}"),
                Some(why) => format!("{name} cannot lead: {why}"),
            });
            if refusal.is_none() && !lacks_failover_slots.is_empty() {
                let slots = lacks_failover_slots.join(", ");
                add(format!(
                    "failover slots that {name} does not report as ready: {slots}; their consumers may lose their place"
                ));
            }
        }
        if !self.synchronous_standbys.is_empty() {
            let standbys = names(&self.synchronous_standbys, ", ");
            add(match is_restart {
                true => format!(
                    "synchronous standbys that restart: {standbys}; commits may wait for another one"
                ),
                false if self.action == CLUSTER_DEMOTION => {
                    format!("synchronous standbys: {standbys}; a standby cluster has none")
                }
                false => {
                    format!("synchronous standbys: {standbys}; the next leader chooses them again")
                }
            });
        }
        if !self.permanent_slots.is_empty() && !is_restart {
            add(format!(
                "permanent slots, kept by the next leader: {}",
                self.permanent_slots.join(", ")
            ));
        }
        if !self.unknown_slots.is_empty() && self.action != CLUSTER_PROMOTION {
            let slots = self.unknown_slots.join(", ");
            add(format!(
                "slots that are not declared, and may be lost: {slots}; name them in slots to keep them"
            ));
        }
        if !self.other_receivers.is_empty() && self.leader.is_some() {
            let receivers = self.other_receivers.join(", ");
            add(format!("connections for replication that end: {receivers}"));
        }
        if let Some(leader) = self.leader.as_ref().filter(|_| self.is_leader_silent) {
            add(format!(
                "{leader} does not answer, so its slots that are not declared and its connections for replication are unknown"
            ));
        }
        lost_work::lines(&self.lost_transactions).for_each(&mut add);
        if let Some(line) = self.write_stop() {
            add(line);
        }
        lines
    }

    fn write_stop(&self) -> Option<String> {
        let longest = self.earlier_write_stops.iter().copied().fold(0.0, f64::max);
        Some(match (&self.leader, self.earlier_write_stops.as_slice()) {
            _ if self.action == CLUSTER_DEMOTION => {
                "writes stop until the cluster is promoted again".to_owned()
            }
            _ if self.action == CLUSTER_PROMOTION => {
                "writes begin here; stop or demote the remote primary first, or both accept writes"
                    .to_owned()
            }
            (None, _) if self.action == "restart" => return None,
            (None, _) => "writes are stopped already: the cluster has no leader".to_owned(),
            (Some(_), []) => {
                format!(
                    "writes stop during the {}; there is no earlier one from which to estimate how long",
                    self.action
                )
            }
            (Some(_), [_]) => format!("writes stop for about {longest:.1} s, as the last time"),
            (Some(_), all) => {
                let all: Vec<String> = all.iter().map(|seconds| format!("{seconds:.1}")).collect();
                format!(
                    "writes stop for about {longest:.1} s; the last times it took {} s",
                    all.join(", ")
                )
            }
        })
    }
}

/// Judges all members but the leader.
fn candidates(
    view: &ClusterView,
    request: &SwitchoverRequest,
    reports: &[MemberReport],
) -> Vec<Candidate> {
    let lsn_of = |report: &MemberReport| match &report.probe {
        Probe::Answered(answer) => Some(answer.lsn),
        Probe::Stopped(_) | Probe::Unreachable(_) => None,
    };
    let of_leader = reports.iter().find(|report| Some(&report.name) == view.leader_name());
    let head = of_leader.and_then(lsn_of).unwrap_or(view.status.optime);
    let settings = dynamic_settings::read(view);
    // Without a leader there is no position that the members must have reached.
    let maximum_lag = if view.is_unlocked() { u64::MAX } else { settings.maximum_lag_on_failover };
    let timeline = view.history.cluster_timeline().filter(|_| settings.check_timeline);
    let record = view.sync.as_ref().filter(|_| dynamic_settings::is_synchronous(view));
    let others = reports.iter().filter(|report| Some(&report.name) != view.leader_name());
    let candidates = others.map(|report| {
        let name = &report.name;
        let is_forced =
            !request.is_switchover() && request.failover.candidate.as_ref() == Some(name);
        let is_synchronous = is_forced || record.is_none_or(|record| record.value.names(name));
        let member = view.member(name);
        let slot_problem = report.problem(ProblemKind::SlotCopy);
        let refusal = if member.is_some_and(|it| it.data.nofailover()) {
            Some(FORBIDDEN_BY_TAGS.to_owned())
        } else if member.is_some_and(|it| !is_in_site(it, request.failover.site.as_deref())) {
            Some(OTHER_SITE.to_owned())
        } else if !is_synchronous {
            Some("not a synchronous standby".to_owned())
        } else if let Some(problem) = slot_problem.filter(|_| request.is_switchover()) {
            // The leader refuses a switchover to a member that lacks a declared logical slot.
            Some(problem.what.clone())
        } else {
            let probe =
                if is_forced { &overrule_gate(report.probe.clone(), view) } else { &report.probe };
            let is_lag_harmless = !dynamic_settings::is_standby_cluster(view)
                && record
                    .is_some_and(|record| hathi_ha::is_lag_harmless(view, &record.value, name));
            // No limit binds a synchronous standby that has every confirmed commit.
            let maximum_lag = if is_lag_harmless { u64::MAX } else { maximum_lag };
            hathi_ha::can_take_over(probe, head, maximum_lag, timeline).err()
        };
        let lag = lsn_of(report).map(|Lsn(lsn)| head.0.saturating_sub(lsn));
        let lacks_failover_slots = missing_failover_slots(view, name);
        Candidate { name: name.clone(), lag, refusal, lacks_failover_slots }
    });
    candidates.collect()
}

/// Returns the failover slots that the leader's record has and the member's has not.
fn missing_failover_slots(view: &ClusterView, name: &MemberName) -> Vec<String> {
    let slots_of = |name: &MemberName| view.member(name).map(|member| &member.data.failover_slots);
    let ready = slots_of(name);
    let slots = view.leader_name().and_then(slots_of).into_iter().flatten();
    slots.filter(|slot| !ready.is_some_and(|ready| ready.contains(slot))).cloned().collect()
}

/// Returns the members of which one will lead: the named one, or those of the first site and the highest priority, as all have the same
/// WAL by then.
fn next_leaders(
    view: &ClusterView,
    request: &SwitchoverRequest,
    candidates: &[Candidate],
) -> Vec<MemberName> {
    if let Some(candidate) = &request.failover.candidate {
        return vec![candidate.clone()];
    }
    let sites = SitePreference::of(view, Some(&request.failover));
    let priority = |name: &MemberName| {
        let data = &view.member(name)?.data;
        Some((sites.rank(data.site.as_deref()), data.failover_priority()))
    };
    let eligible = || candidates.iter().filter(|candidate| candidate.refusal.is_none());
    let highest = eligible().map(|candidate| priority(&candidate.name)).max();
    let first = eligible().filter(|candidate| Some(priority(&candidate.name)) == highest);
    first.map(|candidate| candidate.name.clone()).collect()
}

/// Returns the permanent slots of the configuration, without those of members.
pub fn permanent_slots(view: &ClusterView) -> Vec<String> {
    let settings = dynamic_settings::read(view);
    let is_members =
        |slot: &&String| view.members.iter().any(|member| member.name.slot_name() == **slot);
    settings.slot_names.iter().filter(|slot| !is_members(slot)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::cluster_report::tests::answered;
    use hathi_dcs::{Version, ViewBuilder};
    use hathi_model::peers::PeerStatus;
    use serde_json::json;

    fn view(leader: &str, config: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("config", &config.to_string(), Version(1));
        if !leader.is_empty() {
            builder.put("leader", leader, Version(1));
        }
        builder.put("sync", r#"{"leader":"a","sync_standby":"b"}"#, Version(1));
        for (name, tags) in [("a", "{}"), ("b", "{}"), ("c", "{}"), ("d", r#"{"nofailover":true}"#)]
        {
            builder.put(&format!("members/{name}"), &format!(r#"{{"tags":{tags}}}"#), Version(1));
        }
        builder.build()
    }

    fn reports(lsns: [u64; 4]) -> Vec<MemberReport> {
        let receivers =
            ["b", "audit"].map(|name| json!({"application_name": name, "state": "streaming"}));
        let report = |(name, lsn): (&str, u64)| MemberReport {
            probe: Probe::Answered(PeerStatus {
                in_recovery: name != "a",
                lsn: Lsn(lsn),
                timeline: Some(hathi_dcs::Timeline(1)),
                failover_priority: 1,
                ..PeerStatus::default()
            }),
            ..answered(name, json!({ "replication": receivers }))
        };
        ["a", "b", "c", "d"].into_iter().zip(lsns).map(report).collect()
    }

    fn request(is_switchover: bool, candidate: Option<&str>) -> SwitchoverRequest {
        let leader = is_switchover.then(|| "a".into());
        let failover = Failover {
            leader,
            candidate: candidate.map(Into::into),
            scheduled_at: None,
            site: None,
        };
        SwitchoverRequest { switchover: is_switchover, failover }
    }

    #[test]
    fn a_switchover_is_told_before_it_begins() {
        let config = json!({ "slots": { "audit": { "type": "physical" }, "b": {} } });
        let request = request(true, None);
        let operation = PlannedOperation::LeaderChange(&request);
        let plan =
            Plan::new(&view("a", &config), operation, &reports([90_000_000, 90_000_000, 5, 5]));
        assert_eq!(
            plan.lines(),
            [
                "Plan of the switchover:",
                "  next leader: b",
                "  b can lead: 0 bytes behind",
                "  c cannot lead: lags 89999995 bytes",
                "  d cannot lead: its tags forbid it to lead (nofailover, or failover_priority 0)",
                "  permanent slots, kept by the next leader: audit",
                "  connections for replication that end: audit (streaming)",
                "  writes stop during the switchover; there is no earlier one from which to estimate how long",
            ]
        );
        let plan = Plan::new(&view("a", &config), operation, &reports([9, 9, 9, 9]));
        assert_eq!(plan.lines()[1], "  next leader: b or c, whichever is first");
    }

    #[test]
    fn missing_failover_slots_are_told() {
        let mut view = view("a", &json!({}));
        let with = |view: &mut ClusterView, at: usize, slots: &[&str]| {
            let slots = slots.iter().map(|slot| (*slot).to_owned());
            view.members[at].data.failover_slots = slots.collect();
        };
        with(&mut view, 0, &["audit", "cdc"]);
        with(&mut view, 1, &["audit", "cdc"]);
        with(&mut view, 2, &["audit"]);
        let request = request(true, Some("c"));
        let operation = PlannedOperation::LeaderChange(&request);
        let lines = Plan::new(&view, operation, &reports([9; 4])).lines();
        let has_line = |line: &str| lines.iter().any(|other| other == line);
        let expected = "  failover slots that c does not report as ready: cdc; their consumers may lose their place";
        assert!(has_line(expected), "{lines:?}");
        assert_eq!(lines.iter().filter(|line| line.contains("slots that")).count(), 1, "{lines:?}");
    }

    #[test]
    fn a_member_without_a_declared_slot_is_no_candidate_of_a_switchover() {
        let mut reports = reports([9; 4]);
        let problem = json!({"kind": ProblemKind::SlotCopy.as_str(), "what": "no copy of cdc"});
        reports[2].status = answered("c", json!({ "problems": [problem] })).status;
        for is_switchover in [true, false] {
            let request = request(is_switchover, Some("c"));
            let operation = PlannedOperation::LeaderChange(&request);
            let lines = Plan::new(&view("a", &json!({})), operation, &reports).lines().join("\n");
            assert_eq!(lines.contains("c cannot lead: no copy of cdc"), is_switchover, "{lines}");
        }
    }

    /// Only those of the leader have consumers.
    #[test]
    fn unknown_slots_of_the_leader_are_told() {
        let mut reports = reports([9; 4]);
        reports[0].status.as_mut().unwrap().unknown_slots = vec!["plain".into()];
        reports[1].status.as_mut().unwrap().unknown_slots = vec!["other".into()];
        let request = request(true, None);
        let plan =
            Plan::new(&view("a", &json!({})), PlannedOperation::LeaderChange(&request), &reports);
        let lines = plan.lines().join("\n");
        assert!(lines.contains("not declared, and may be lost: plain;"), "{lines}");
    }

    #[test]
    fn a_leader_that_does_not_answer_is_told() {
        let mut reports = reports([9; 4]);
        reports[0].status = Err("refused".into());
        let request = request(false, Some("b"));
        let plan =
            Plan::new(&view("a", &json!({})), PlannedOperation::LeaderChange(&request), &reports);
        let lines = plan.lines().join("\n");
        assert!(lines.contains("a does not answer, so its slots"), "{lines}");
    }

    /// Only they may lead, unless an operator wants another one.
    #[test]
    fn synchronous_standbys_are_told() {
        let view_of = |leader| view(leader, &json!({ "synchronous_mode": true }));
        let lines = |view: &ClusterView, request: &SwitchoverRequest| {
            Plan::new(view, PlannedOperation::LeaderChange(request), &reports([9; 4])).lines()
        };
        let actual = lines(&view_of("a"), &request(true, Some("c")));
        assert_eq!(
            actual[1..4],
            [
                "  next leader: c, which cannot lead now",
                "  b can lead: 0 bytes behind",
                "  c cannot lead: not a synchronous standby",
            ]
        );
        assert_eq!(actual[5], "  synchronous standbys: b; the next leader chooses them again");
        let actual = lines(&view_of(""), &request(false, Some("c")));
        assert_eq!(actual[1], "  next leader: c");
        assert!(
            actual.contains(&"  writes are stopped already: the cluster has no leader".to_owned())
        );
    }

    #[test]
    fn a_new_role_of_the_cluster_is_told() {
        let view = view("a", &json!({ "synchronous_mode": true }));
        let lines = |operation| Plan::new(&view, operation, &reports([9; 4])).lines();
        let actual = lines(PlannedOperation::ClusterDemotion);
        assert_eq!(
            actual[..2],
            ["Plan of the demotion:", "  next leader: a or b, whichever is first"]
        );
        assert_eq!(
            actual[5..],
            [
                "  synchronous standbys: b; a standby cluster has none",
                "  connections for replication that end: audit (streaming)",
                "  writes stop until the cluster is promoted again",
            ]
        );
        let actual = lines(PlannedOperation::ClusterPromotion);
        assert_eq!(actual[..2], ["Plan of the promotion:", "  next leader: a"]);
        assert!(actual[3].contains("stop or demote the remote primary first"), "{actual:?}");
    }

    #[test]
    fn a_restart_is_told_if_commits_wait_for_it() {
        let view = view("a", &json!({ "synchronous_mode": true }));
        let members: Vec<&Member> = view.members.iter().collect();
        let (all, replica) = (&members[..], &members[2..3]);
        assert!(all.iter().any(|member| stops_commits(&view, member)));
        assert!(!replica.iter().any(|member| stops_commits(&view, member)));
        let mut plan = Plan::new(&view, PlannedOperation::Restart(all), &reports([9; 4]));
        plan.earlier_write_stops = vec![0.4, 1.2];
        assert_eq!(
            plan.lines(),
            [
                "Plan of the restart:",
                "  a restarts and stays the leader, unless its start fails",
                "  synchronous standbys that restart: b; commits may wait for another one",
                "  connections for replication that end: audit (streaming)",
                "  writes stop for about 1.2 s; the last times it took 0.4, 1.2 s",
            ]
        );
        let plan = Plan::new(&view, PlannedOperation::Restart(&members[1..2]), &reports([9; 4]));
        assert_eq!(plan.lines().len(), 2, "{:?}", plan.lines());
    }
}

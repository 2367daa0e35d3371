//! Tells whether a cluster is healthy, for monitoring.

use crate::connection::Context;
use crate::model::cluster_health::{
    delayed_replicas, describe_uncompared, missing_synchronous_standbys,
    streaming_problems_by_name, uncompared_candidates, vanished_members, vanished_names,
    working_leader,
};
use crate::model::dynamic_settings::is_paused;
use crate::model::failover_time;
use crate::model::groups::{Groups, label, line_about};
use crate::outcome::{CtlError, Outcome};
use crate::reports::cluster_report::{ClusterReport, Questions, UNKNOWN_STATE};
use crate::reports::writes::Writes;
use crate::reports::{reported_problem, roll_call};
use chrono::Local;
use hathi_dcs::{ClusterView, MemberName};
use hathi_ha::find_unmanaged_primary;
use hathi_ha::survival::forecast;
use hathi_model::event_log::{events_of, last_interruption};
use hathi_rest::survival::{SUBJECT, SurvivalDocument};
use hathi_tasks::join_all;
use serde_json::json;
use std::cmp::Reverse;

/// `health`
#[derive(Clone, Debug, clap::Args)]
pub struct HealthArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// How a cluster is; the worst is the greatest. The exit codes are those that monitoring knows: OK, warning, critical, unknown.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub(super) enum Health {
    Healthy,
    /// It accepts writes, but something that protects it is missing.
    Degraded,
    /// No member has the leader lock, or the primary of a paused cluster runs without its agent.
    NoLeader,
    /// A member has the leader lock, and no write is possible.
    NoWrites,
    /// The DCS does not tell.
    Unknown,
}

impl Health {
    pub(super) fn outcome(self) -> Outcome {
        match self {
            Self::Healthy => Outcome::Done,
            Self::Degraded => Outcome::Finding(1),
            Self::NoLeader | Self::NoWrites => Outcome::Finding(2),
            Self::Unknown => Outcome::Finding(3),
        }
    }
}

/// Runs the command. Its exit code is its result, also if the cluster cannot be read.
pub async fn run(context: &Context<'_>, arguments: &HealthArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    let name = arguments.cluster_name.as_deref();
    let (health, findings) = match examine_all(context, name).await {
        Ok((groups, verdicts)) => report(context, &groups, verdicts),
        Err(CtlError::Aborted) => return Err(CtlError::Aborted),
        Err(error) => {
            console.print_line(error.to_string());
            (Health::Unknown, vec![error.to_string()])
        }
    };
    console.set_json_field("health", json!(health));
    console.set_json_field("findings", findings);
    Ok(health.outcome())
}

/// Reads and judges each group. A leader that has not answered may have been replaced during the wait for it.
async fn examine_all(
    context: &Context<'_>,
    name: Option<&str>,
) -> Result<(Groups, Vec<Verdict>), CtlError> {
    let name = context.cluster_name(name)?;
    let read = || roll_call::load_groups(context, &name);
    let judge = async |groups: Groups| {
        let verdicts = join_all(groups.views.iter().map(|(_, view)| examine(context, view))).await;
        (groups, verdicts)
    };
    let leaders =
        |groups: &Groups| Vec::from_iter(groups.views.iter().map(|it| it.1.leader_name().cloned()));
    let first = judge(read().await?).await;
    if first.1.iter().any(|it| matches!(it.writes, Writes::InDoubt(_)))
        && let Ok(groups) = read().await
        && leaders(&groups) != leaders(&first.0)
    {
        return Ok(judge(groups).await);
    }
    Ok(first)
}

/// Prints how each group is. Returns the worst state, and the findings of all groups.
fn report(context: &Context<'_>, groups: &Groups, verdicts: Vec<Verdict>) -> (Health, Vec<String>) {
    let console = context.console;
    let (mut worst, mut all_findings, mut documents) = (Health::Healthy, Vec::new(), Vec::new());
    let (mut all_kept_data, mut paragraphs) = (Vec::new(), Vec::new());
    for ((group, view), verdict) in groups.views.iter().zip(verdicts) {
        let mut lines = verdict.opening();
        let Verdict { health, writes, interruption: _, findings, survival, kept_data } = verdict;
        let mut note = survival.as_ref().and_then(|survival| survival_note(health, survival));
        lines.iter_mut().for_each(|line| *line = line_about(*group, line));
        if health == Health::Healthy {
            let name = label(&groups.cluster_name, *group);
            lines.push(healthy_line(&name, note.take().and(survival.as_ref()), view));
        }
        let unknown = survival.as_ref().and_then(|survival| unknown_note(view, survival));
        let verification = hathi_model::backup::Backups::of(view).verification;
        let verified = verification.as_ref().and_then(super::backup::describe_verification);
        let notes = note.into_iter().chain(unknown.as_deref()).chain(verified.as_deref());
        // While a member is away, the operator needs to read about that.
        let has_times = matches!(writes, Writes::Work(_))
            && survival.is_some()
            && vanished_names(view).is_empty();
        let mut times = failover_time::lines(&groups.cluster_name, view);
        times.retain(|_| has_times);
        let write_stop = failover_time::document(&groups.cluster_name, view);
        let notes = notes.chain(kept_data.iter().chain(&times).map(String::as_str));
        lines.extend(notes.map(|line| line_about(*group, line)));
        all_kept_data.extend(kept_data.iter().map(|line| line_about(*group, line)));
        paragraphs.push((Reverse((health, !matches!(writes, Writes::Work(_)))), lines));
        if groups.is_all {
            documents.push(json!({"group": group, "health": health, "survival": survival, "write_stop": write_stop}));
        } else if let Some(survival) = survival {
            console.set_json_field("survival", json!(survival));
            console.set_json_field("write_stop", write_stop);
        }
        all_findings.extend(findings.iter().map(|line| line_about(*group, line)));
        worst = worst.max(health);
    }
    // The first line is about the worst group.
    paragraphs.sort_by_key(|(rank, _)| *rank);
    paragraphs.iter().flat_map(|(_, lines)| lines).for_each(|line| console.print_line(line));
    if groups.is_all {
        console.set_json_field("groups", documents);
    }
    if !all_kept_data.is_empty() {
        console.set_json_field("kept_data", all_kept_data);
    }
    (worst, all_findings)
}

/// Returns all that is said of a healthy cluster. The members are left out if the line has no room for them.
fn healthy_line(name: &str, survival: Option<&SurvivalDocument>, view: &ClusterView) -> String {
    let clause = survival.and_then(|it| {
        let conjunction = if it.failures == 0 { "but" } else { "and" };
        Some(format!(" {conjunction}{}", it.summary.strip_prefix(SUBJECT)?))
    });
    let short = format!("{name} is healthy{}", clause.unwrap_or_default());
    let members = summary(view);
    let of_replicas = members.split_once(", ").unwrap_or_default().1;
    let fits = |line: &String| line.len() <= 80 || !delayed_replicas(view).is_empty();
    [&members, of_replicas]
        .map(|it| format!("{short}: {it}"))
        .into_iter()
        .find(fits)
        .unwrap_or(short)
}

/// How one group is.
pub(super) struct Verdict {
    pub health: Health,
    writes: Writes,
    /// The last stop of writes, if that is what the operator has been called for.
    interruption: Option<String>,
    /// What explains `writes` comes first.
    pub findings: Vec<String>,
    /// `None`: the failures that it survives are unknown.
    survival: Option<SurvivalDocument>,
    /// What the members have kept, which does not affect their health.
    kept_data: Vec<String>,
}

impl Verdict {
    /// Returns the findings after a first line that tells whether writes work, and why an operator is needed.
    fn opening(&self) -> Vec<String> {
        if let Some(interruption) = &self.interruption {
            let interruption = interruption
                .strip_prefix("the ")
                .map_or(interruption.clone(), |it| format!("The {it}"));
            return [&[format!("{}. {interruption}.", self.writes)][..], &self.findings].concat();
        }
        let Some((first, others)) = self.findings.split_first() else {
            return vec![format!("{}.", self.writes)];
        };
        let joint = if matches!(self.writes, Writes::Work(_)) { ", but" } else { ";" };
        let first = first.strip_prefix("The ").map_or(first.clone(), |it| format!("the {it}"));
        [&[format!("{}{joint} {first}", self.writes)][..], others].concat()
    }
}

/// Asks the members of one group, and judges it.
pub(super) async fn examine(context: &Context<'_>, view: &ClusterView) -> Verdict {
    let questions = Questions::Writes(reported_problem::LONG_TIMEOUT);
    judge(&ClusterReport::collect(&context.members, view, &view.members, questions).await)
}

fn judge(report: &ClusterReport<'_>) -> Verdict {
    let view = report.view;
    let survival = SurvivalDocument::of(view);
    let (mut health, mut findings) = assess_health(view, &survival);
    let reported = reported_problem::describe(report);
    if reported.stops_writes {
        health = Health::NoWrites;
    }
    if let Some((worse, why)) =
        describe_stopped_leader(report).filter(|_| health < Health::NoLeader)
    {
        health = worse;
        findings.push(why);
    }
    // The records promise too much while a member is dead and its record has not expired.
    let is_in_doubt = reported.stops_writes || !reported.silent.is_empty();
    if reported.names_gone_members {
        let said_better = vanished_members(view);
        findings.retain(|finding| !said_better.contains(finding));
    }
    // The remedy for a member that is away is its return, and no change of the configuration.
    if reported.tells_risk || is_in_doubt && !survival.lost.is_empty() {
        findings.retain(|finding| !finding.starts_with(&survival.summary));
    }
    // The record of a member that does not answer is old.
    for (name, sentence) in streaming_problems_by_name(view) {
        findings.retain(|it| *it != sentence || !reported.silent.contains(&name.to_string()));
    }
    findings.extend(reported.known);
    findings.extend(reported.unknown);
    let writes = Writes::of(report, matches!(health, Health::NoLeader | Health::NoWrites));
    if let Some(leader) = view.leader_name().filter(|_| !matches!(writes, Writes::Work(_))) {
        let is_cause = |it: &String| {
            it.starts_with(&format!("{leader} "))
                || it.starts_with(SUBJECT) && survival.lost.is_empty()
        };
        findings.sort_by_key(|it| !is_cause(it));
    }
    if health == Health::Healthy && !findings.is_empty() {
        health = Health::Degraded;
    }
    let survival = (survival.is_at_risk || !is_in_doubt).then_some(survival);
    let interruption = describe_interruption(view, health, &reported.silent)
        .filter(|_| matches!(writes, Writes::Work(_)));
    Verdict { health, writes, interruption, findings, survival, kept_data: reported.kept_data }
}

/// The record of the leader may be a cycle old, and never shows a short recovery after a crash.
fn describe_stopped_leader(report: &ClusterReport<'_>) -> Option<(Health, String)> {
    let leader = report.members.iter().find(|it| Some(&it.name) == report.view.leader_name())?;
    let (name, state) =
        (&leader.name, &leader.status.as_ref().ok().filter(|it| !it.is_running())?.state);
    Some(if state == UNKNOWN_STATE {
        (Health::Degraded, format!("{name} gets no answer from its PostgreSQL"))
    } else {
        (
            Health::NoWrites,
            format!(
                "{name} has the leader lock, but its PostgreSQL is not running (state: {state})"
            ),
        )
    })
}

/// Describes the last stop of writes. In a degraded cluster it gives way to the findings, unless its member is still away.
fn describe_interruption(view: &ClusterView, health: Health, silent: &[String]) -> Option<String> {
    let (events, now) = (events_of(view), Local::now());
    let last = last_interruption(&events, now.to_utc())?;
    let is_away = last.member.as_ref().is_some_and(|name| {
        vanished_names(view).iter().any(|it| *it == name.as_str() || *it == name.slot_name())
            || silent.contains(&name.to_string())
            || streaming_problems_by_name(view).iter().any(|it| it.0 == name)
    });
    (health == Health::Healthy || is_away).then(|| last.sentence(now.fixed_offset()))
}

/// Returns how the cluster is, and a sentence for everything that is wrong.
pub(super) fn assess_health(
    view: &ClusterView,
    survival: &SurvivalDocument,
) -> (Health, Vec<String>) {
    let risk = (survival.is_at_risk && !view.members.is_empty())
        .then(|| format!("{}; {}", survival.summary, survival.advice));
    if find_unmanaged_primary(view).is_some() {
        return (Health::NoLeader, vanished_members(view).into_iter().chain(risk).collect());
    }
    if let Err(why) = working_leader(view) {
        // What a further failure would do matters when writes work again.
        let risk = risk.filter(|_| survival.lost.is_empty());
        let findings = std::iter::once(why).chain(vanished_members(view)).chain(risk).collect();
        let health = if view.is_unlocked() { Health::NoLeader } else { Health::NoWrites };
        return (health, findings);
    }
    // The embedded store tells of a member that is gone, and since when.
    let is_told = |name: &MemberName| vanished_names(view).contains(&name.as_str());
    let lagging = streaming_problems_by_name(view).into_iter().filter(|(name, _)| !is_told(name));
    let mut findings = Vec::from_iter(lagging.map(|(_, sentence)| sentence));
    findings.extend(vanished_members(view));
    findings.extend(missing_synchronous_standbys(view));
    if is_paused(view) {
        findings
            .push("the cluster is paused: no standby takes over if the leader fails".to_owned());
    }
    findings.extend(risk);
    let is_leader_gone = view.leader_name().is_some_and(|name| view.is_gone(name));
    let health = if is_leader_gone || (survival.is_at_risk && survival.lost.is_empty()) {
        Health::NoWrites
    } else if findings.is_empty() {
        Health::Healthy
    } else {
        Health::Degraded
    };
    (health, findings)
}

/// Returns the sentence on the failures that a cluster with a leader survives, unless it is among the findings.
pub(super) fn survival_note(health: Health, survival: &SurvivalDocument) -> Option<&str> {
    let accepts_writes = !matches!(health, Health::NoLeader | Health::NoWrites);
    (accepts_writes && !survival.is_at_risk).then_some(survival.summary.as_str())
}

/// Returns a line if the promise rests on a successor that was not compared with the leader.
fn unknown_note(view: &ClusterView, survival: &SurvivalDocument) -> Option<String> {
    let leader = view.leader_name().filter(|_| survival.failures > 0)?;
    describe_uncompared(&uncompared_candidates(view, &forecast(view, std::slice::from_ref(leader))))
}

/// Returns a sentence about a healthy cluster.
pub(super) fn summary(view: &ClusterView) -> String {
    let leader = view.leader_name().map_or("", |name| name.as_str());
    let delayed = delayed_replicas(view);
    let first = match view.members.len().saturating_sub(1 + delayed.len()) {
        0 if delayed.is_empty() => format!("{leader} leads, without standbys"),
        1 => format!("{leader} leads, 1 standby streams"),
        replicas => format!("{leader} leads, {replicas} standbys stream"),
    };
    [vec![first], delayed].concat().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::{cluster, complete_cluster, complete_record};
    use crate::reports::cluster_report::{MemberReport, tests::answered};
    use serde_json::json;

    #[test]
    fn health_is_an_exit_code_and_a_line_per_finding() {
        let paused = ("config", Some(json!({"pause": true})));
        let sync = ("config", Some(json!({"synchronous_mode": "on"})));
        for (changes, code, count) in [
            (vec![], 0, 0),
            (vec![("leader", None)], 2, 1),
            (vec![("leader", None), ("members/p1", None)], 2, 2),
            (vec![("members/p2", None)], 1, 1),
            (vec![("members/p2", Some(json!({"state": "stopped"}))), paused], 1, 2),
            (vec![sync], 1, 1),
        ] {
            let (health, findings) =
                assess_health(&cluster(&changes), &SurvivalDocument::default());
            assert_eq!(
                (health.outcome().exit_code(), findings.len()),
                (code, count),
                "{changes:?}: {findings:?}"
            );
        }
        assert_eq!(summary(&cluster(&[])), "p1 leads, 2 standbys stream");
    }

    /// Returns the lines about a cluster whose members give these answers; null is none.
    fn opening(view: &ClusterView, answers: [serde_json::Value; 3]) -> Vec<String> {
        let members = view.members.iter().zip(answers).map(|(member, status)| {
            if status.is_null() {
                MemberReport::silent(member.name.clone(), "refused")
            } else {
                answered(member.name.as_str(), status)
            }
        });
        judge(&ClusterReport { view, members: members.collect() }).opening()
    }

    fn primary(problems: &[&str]) -> serde_json::Value {
        let problems =
            problems.iter().map(|kind| json!({"kind": kind, "what": "it", "advice": "act"}));
        json!({"state": "running", "role": "primary", "problems": Vec::from_iter(problems)})
    }

    #[test]
    fn the_first_line_tells_whether_writes_work() {
        let stopped = || vec![("members/p2", Some(json!({"state": "stopped"})))];
        let paused = || ("config", Some(json!({"pause": true})));
        let follows = vec![
            ("config", Some(json!({"standby_cluster": {"restore_command": "c"}}))),
            ("members/p1", complete_record("standby_leader")),
        ];
        let read_only =
            json!({"postgresql": {"parameters": {"default_transaction_read_only": "on"}}});
        let standby_leader = json!({"state": "running", "role": "standby_leader"});
        for (changes, of_leader, expected) in [
            (vec![], primary(&[]), "Writes work on p1."),
            (stopped(), primary(&[]), "Writes work on p1, but p2 does not stream"),
            (
                vec![],
                primary(&["backup"]),
                "Writes work on p1, but the cluster has a problem (backup)",
            ),
            (stopped(), json!(null), "Writes may not work on p1; p1 does not answer"),
            (
                stopped(),
                primary(&["read_only"]),
                "Writes may not work on p1; p1 has a problem (read_only)",
            ),
            (
                vec![("leader", None)],
                json!({}),
                "Writes do not work; no member has the leader lock",
            ),
            (
                vec![paused(), ("leader", None), ("members/p1", None)],
                json!({}),
                "Writes may not work",
            ),
            (
                vec![],
                json!({"state": "starting"}),
                "Writes do not work; p1 has the leader lock, but",
            ),
            (vec![], json!({"state": "unknown"}), "Writes may not work on p1; p1 gets no answer"),
            (
                vec![("config", Some(read_only))],
                primary(&[]),
                "p1 leads, and default_transaction_read_only",
            ),
            (follows, standby_leader, "p1 leads this standby cluster"),
        ] {
            let lines = opening(&complete_cluster(&changes), [of_leader, json!({}), json!({})]);
            assert!(lines[0].starts_with(expected), "{lines:?}");
        }
    }

    #[test]
    fn the_first_line_has_the_last_interruption() {
        let (whole, dead) = (("members/p3", complete_record("replica")), ("members/p3", None));
        let paused = ("config", Some(json!({"pause": true})));
        for (change, minutes, is_told) in [
            (whole.clone(), 600, true),
            (whole, 3000, false),
            (dead, 600, true),
            (paused, 1, false),
            (("members/p2", None), 1, false),
            (("leader", None), 1, false),
        ] {
            let event = json!({
                "at": chrono::Utc::now() - chrono::TimeDelta::minutes(minutes), "kind": "failover", "member": "p3",
                "what": "p3 died", "writes_stopped_ms": 2100, "commits_lost": false,
            });
            let view = complete_cluster(&[change, ("events", Some(json!([event])))]);
            let lines = opening(&view, [primary(&[]), json!({}), json!({})]);
            let has_all = lines[0].starts_with("Writes work on p1. p3 died at ")
                && lines[0].ends_with("; writes stopped for 2 s; no confirmed commit was lost.");
            assert_eq!(has_all, is_told, "{minutes}: {lines:?}");
        }
    }

    #[test]
    fn a_dead_member_is_told_once() {
        let server =
            |name, since: Option<i64>| json!({"name": name, "is_voter": true, "gone_since": since});
        let servers = [server("p1", None), server("p2", None), server("p3", Some(1))];
        let view = complete_cluster(&[("store", Some(json!({"servers": servers})))]);
        let lines = opening(&view, [primary(&["dcs_voters"]), json!({}), json!(null)]);
        assert!(
            matches!(&lines[..], [it] if it.contains("Effect: The cluster survives no failure")),
            "{lines:?}"
        );
        // A former primary whose death the store has not noticed.
        let view = complete_cluster(&[("members/p3", complete_record("primary"))]);
        let lines = opening(&view, [primary(&[]), json!({}), json!(null)]);
        assert!(matches!(&lines[..], [it] if it.contains("p3 does not answer")), "{lines:?}");
    }

    #[test]
    fn a_leader_that_accepts_no_writes_is_critical() {
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
        let servers = json!([
            {"name": "p1", "is_voter": true, "gone_since": 1},
            {"name": "p2", "is_voter": true},
            {"name": "p3", "is_voter": true},
        ]);
        let stopped_writes =
            json!({"state": "running", "role": "primary", "unfit": ["wraparound"]});
        for changes in [
            vec![("config", Some(strict)), ("members/p2", None), ("members/p3", None)],
            vec![("store", Some(json!({"servers": servers})))],
            vec![("members/p1", Some(stopped_writes))],
        ] {
            let view = complete_cluster(&changes);
            let (health, findings) = assess_health(&view, &SurvivalDocument::of(&view));
            assert_eq!(health, Health::NoWrites, "{findings:?}");
        }
    }

    #[test]
    fn several_machines_must_survive_a_failure() {
        let voters = |names: &[&str]| {
            let servers = names.iter().map(|name| json!({"name": name, "is_voter": true}));
            ("store", Some(json!({"servers": servers.collect::<Vec<_>>()})))
        };
        let no_slots = || ("status", Some(json!({"optime": 5})));
        let (no_p2, no_p3) = (|| ("members/p2", None), || ("members/p3", None));
        for (changes, expected, start) in [
            (vec![voters(&["p1", "p2", "p3"])], Health::Healthy, "The cluster survives 1 failure"),
            (
                vec![voters(&["p1", "p2"]), no_p3(), no_slots()],
                Health::Degraded,
                "The cluster survives no failure",
            ),
            (
                vec![voters(&["p1"]), no_p2(), no_p3(), no_slots()],
                Health::Healthy,
                "The cluster survives no failure",
            ),
        ] {
            let view = complete_cluster(&changes);
            let survival = SurvivalDocument::of(&view);
            let (health, mut lines) = assess_health(&view, &survival);
            lines.extend(survival_note(health, &survival).map(str::to_owned));
            assert_eq!((health, lines.len()), (expected, 1), "{lines:?}");
            assert!(lines[0].starts_with(start), "{lines:?}");
            assert_eq!(lines[0].contains(&survival.cause), health == Health::Degraded, "{lines:?}");
            if health == Health::Healthy {
                let line = healthy_line("main", Some(&survival), &view);
                assert!(
                    line.starts_with("main is healthy ")
                        && line.contains(" survives ")
                        && line.len() <= 80,
                    "{line}"
                );
            }
        }
    }

    #[test]
    fn a_successor_that_was_not_compared_is_named() {
        let mut view = complete_cluster(&[]);
        let note = |view: &ClusterView| unknown_note(view, &SurvivalDocument::of(view));
        assert_eq!(note(&view), None);
        view.members[2].data.profile = None;
        assert!(note(&view).unwrap().contains("whether p3 differs"));
        view.members[0].data.profile = None;
        assert!(note(&view).unwrap().contains("whether p2 or p3 differs"));
    }

    #[test]
    fn a_primary_without_its_agent_is_no_reason_to_resume() {
        let paused = ("config", Some(json!({"pause": true})));
        let view = complete_cluster(&[paused, ("leader", None), ("members/p1", None)]);
        let (health, findings) = assess_health(&view, &SurvivalDocument::of(&view));
        let text = findings.join("\n");
        assert_eq!(health, Health::NoLeader);
        assert!(text.contains("start the agent of p1"), "{text}");
        assert!(!text.contains("accepts no writes") && !text.contains("ctl resume"), "{text}");
    }
}

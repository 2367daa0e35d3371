//! Tells why a member is the leader, or is not, and who would lead after a loss.
//!
//! ```text
//!  GET /decisions of a member of ours ─► decisions ─┐
//!                                                   ├─► Explanation ─► lines, or `members` of --json
//!  record and history in the DCS ──────► records ───┘
//! ```

mod decisions;
mod loss;
mod records;

use crate::connection::{Cluster, Context};
use crate::model::{dynamic_settings, schedule};
use crate::operations::selection;
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::{CtlError, Outcome};
use crate::reports::cluster_report::{ClusterReport, Questions};
use crate::reports::reported_problem;
use chrono::{DateTime, Local, Utc};
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_model::problem::ProblemKind;
use hathi_rest::cluster::members_without_record;
use hathi_rest::decision::{DecisionDocument, DecisionReason};
use hathi_rest::survival::SurvivalDocument;
use serde::{Serialize, Serializer};
use std::collections::HashSet;
use std::time::Duration;

/// How long members are waited for that have not seen the last change of the leader. It wakes them at once, so usually
/// this takes less than a second.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before such members are asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `explain`
#[derive(Clone, Debug, clap::Args)]
pub struct ExplainArguments {
    /// Name of the member [default: all]
    member: Option<String>,
    /// Name of the cluster [default: scope of the configuration]
    #[arg(long)]
    cluster: Option<String>,
    /// The moment in question, such as 03:00, 'yesterday 03:00' or '2 hours ago' [default: now]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Tell what would happen if these members, witnesses or sites were lost now, such as db1,db2
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with_all = ["member", "at"])]
    if_lost: Vec<String>,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &ExplainArguments) -> Result<Outcome, CtlError> {
    let at = arguments.at.as_deref().map(schedule::parse_past).transpose();
    let at = at.map_err(|error| CtlError::refused(format!("--at: {error}")))?.flatten();
    let at = at.map(|at| at.to_utc());
    if at.is_some_and(|at| at > Utc::now()) {
        return Err(CtlError::refused("--at: this time is in the future; name one in the past"));
    }
    let no_name = |_| {
        CtlError::Usage("Name the cluster with --cluster, or set scope in the configuration".into())
    };
    let cluster = context
        .connect(&context.cluster_name(arguments.cluster.as_deref()).map_err(no_name)?)
        .await?;
    let console = context.console;
    if !arguments.if_lost.is_empty() {
        return explain_loss(context, &cluster, &arguments.if_lost).await;
    }
    let look = async |wait: &mut Wait, view: ClusterView| {
        let name = arguments.member.as_deref();
        let mut gone = members_without_record(&view);
        gone.retain(|it| name.is_none_or(|name| it.name == name));
        let is_gone = name.is_some() && !gone.is_empty();
        let members = if is_gone { Vec::new() } else { named_members(&cluster, &view, name)? };
        let questions = Questions::Decisions(None);
        let report = ClusterReport::collect(&context.members, &view, members, questions).await;
        let is_late = report.members.iter().any(|member| {
            member.decisions.as_ref().is_ok_and(|log| is_outdated(&view, &member.name, log))
        });
        if at.is_none() && is_late && !wait.is_over() {
            return Ok(None);
        }
        let is_of_cluster = at.is_none() && arguments.member.is_none() && !view.members.is_empty();
        let mut explanations = explain_members(&report, at);
        explanations.extend(
            gone.iter().map(|it| records::explain_gone(&view, &it.name.as_str().into(), at)),
        );
        Ok(Some((explanations, is_of_cluster.then(|| SurvivalDocument::of(&view)))))
    };
    let wait = Wait::every(POLL_INTERVAL).at_most(CATCH_UP_TIMEOUT);
    let (explanations, survival) = wait.until_view(&cluster, StoreFailure::Ends, look).await?;
    if let Some(at) = at {
        console.print_line(format!("At {}:", local_time(at)));
    }
    for line in explanations.iter().flat_map(Explanation::lines) {
        console.print_line(line);
    }
    if let Some(survival) = survival {
        console.print_line(&survival.summary);
        if !survival.is_at_risk {
            console.print_line(format!(
                "  without {}: {}",
                survival.lost.join(", "),
                survival.cause
            ));
        }
        console.print_line(format!("  {}", survival.advice));
        console.set_json_field("survival", serde_json::json!(survival));
    }
    if explanations.is_empty() {
        console.print_line(format!("{} has no members", cluster.name));
    }
    console.set_json_field("at", at.map(|at| at.to_rfc3339()));
    console.set_json_field("members", serde_json::to_value(&explanations).unwrap_or_default());
    Ok(Outcome::Done)
}

/// Tells what would happen without these members, witnesses or sites.
async fn explain_loss(
    context: &Context<'_>,
    cluster: &Cluster,
    lost: &[String],
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let view = cluster.load_view().await?;
    let loss = loss::Loss::of(&view, lost)
        .map_err(|why| CtlError::refused(format!("--if-lost: {why}")))?;
    let questions = Questions::Problems(reported_problem::SHORT_TIMEOUT);
    let report = ClusterReport::collect(&context.members, &view, &view.members, questions).await;
    let reported = reported_problem::describe(&report);
    for line in loss.lines().into_iter().chain(loss.doubt(&reported.silent)) {
        console.print_line(line);
    }
    console.set_json_field("if_lost", loss.document());
    Ok(Outcome::Done)
}

/// Returns the member with this name, by default all members.
fn named_members<'a>(
    cluster: &Cluster,
    view: &'a ClusterView,
    name: Option<&str>,
) -> Result<Vec<&'a Member>, CtlError> {
    let mut members = selection::leader_first(view);
    if let Some(name) = name {
        let all = selection::names(&members);
        members.retain(|member| member.name.as_str() == name);
        if members.is_empty() {
            let text = format!("{name} is not a member of {}; its members: {all}", cluster.name);
            return Err(CtlError::refused(text));
        }
    }
    Ok(members)
}

/// True if the member decided last before the leader changed.
fn is_outdated(view: &ClusterView, name: &MemberName, log: &[DecisionDocument]) -> bool {
    log.first().is_some_and(|last| !decisions::knows_leader(last, name, view.leader_name()))
}

/// True if the member had been silent at `at` for so long that its lease may have ended. Its last decision may then claim a
/// leader lock that another member had.
fn is_expired(view: &ClusterView, last: &DecisionDocument, at: DateTime<Utc>) -> bool {
    let timing = dynamic_settings::timing(view);
    let (ttl, loop_wait) = (u64::from(timing.ttl), u64::from(timing.loop_wait));
    let limit = Duration::from_secs(ttl.saturating_sub(loop_wait).max(loop_wait + 1));
    (at - last.at).to_std().is_ok_and(|silence| silence > limit)
}

/// Explains each member of the report, with a note for each problem that it has.
fn explain_members(report: &ClusterReport<'_>, at: Option<DateTime<Utc>>) -> Vec<Explanation> {
    // Every member reports the problems of the cluster.
    let mut told = HashSet::new();
    let explanations = report.members.iter().map(|member| {
        let mut explanation = explain(report.view, &member.name, &member.decisions, at);
        // Members keep no problems of the past.
        let problems = member.status.iter().filter(|_| at.is_none()).flat_map(|it| &it.problems);
        let problems = problems
            .filter(|it| !ProblemKind::is_of_cluster(&it.kind) || told.insert(it.kind.clone()));
        explanation.notes.extend(problems.map(|it| format!("problem: {}; {}", it.what, it.advice)));
        explanation
    });
    explanations.collect()
}

/// Where an explanation comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Source {
    /// The member's own decisions.
    Decisions,
    /// The records in the DCS.
    Dcs,
}

/// Why one member is the leader or not.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Explanation {
    name: MemberName,
    /// `None`: unknown.
    is_leader: Option<bool>,
    source: Source,
    /// The first one answers the question and continues the member's name.
    reasons: Vec<DecisionReason>,
    /// Facts that follow from no rule.
    notes: Vec<String>,
    /// The decision in force.
    #[serde(serialize_with = "serialize_decision")]
    decision: Option<DecisionDocument>,
}

/// Writes the keys of a decision that `--json` has.
fn serialize_decision<S: Serializer>(
    decision: &Option<DecisionDocument>,
    out: S,
) -> Result<S::Ok, S::Error> {
    let Some(it) = decision else { return out.serialize_none() };
    let document = serde_json::json!({
        "since": it.since, "at": it.at, "times": it.times, "took_ms": it.took_ms, "lock": it.lock, "role": it.role,
        "line": it.line, "reasons": it.reasons, "started": it.started, "ended": it.ended,
    });
    document.serialize(out)
}

impl Explanation {
    fn lines(&self) -> Vec<String> {
        let mut reasons = self.reasons.iter().map(|reason| reason.why.clone());
        let first = reasons.next().unwrap_or_default();
        let mut lines = vec![format!("{} {first}", self.name)];
        if let Some(DecisionDocument { since, at, times, line, .. }) = &self.decision {
            let (since, line) = (local_time(*since), hathi_model::advice::reword(line));
            lines.push(match times {
                0 | 1 => format!("  its decision at {since}: {line}"),
                _ => {
                    let last = at.with_timezone(&Local).format("%H:%M:%S");
                    format!("  its decision since {since}, {times} times until {last}: {line}")
                }
            });
        }
        lines.extend(reasons.chain(self.notes.iter().cloned()).map(|line| format!("  {line}")));
        lines
    }
}

/// Explains one member. What its decisions do not tell, the records in the DCS do.
fn explain(
    view: &ClusterView,
    name: &MemberName,
    log: &Result<Vec<DecisionDocument>, String>,
    at: Option<DateTime<Utc>>,
) -> Explanation {
    let missing = match log {
        Err(why) => why.clone(),
        Ok(log) => match (decisions::explain(name, log, at), log.last()) {
            (Some(Explanation { decision: Some(last), .. }), _)
                if at.is_some_and(|at| is_expired(view, &last, at)) =>
            {
                format!("its agent had decided nothing since {}", local_time(last.at))
            }
            (Some(mut explanation), _) => {
                if at.is_none() && explanation.is_leader == Some(false) {
                    explanation.reasons.extend(records::take_over_verdict(view, name));
                }
                if at.is_none() && is_outdated(view, name, log) {
                    explanation.notes.push(
                        "since then the leader has changed, and this member has not decided anything; hathi ctl \
                         doctor shows whether its HA loop works"
                            .to_owned(),
                    );
                }
                return explanation;
            }
            (None, Some(oldest)) => {
                format!("its decisions are kept only since {}", local_time(oldest.since))
            }
            (None, None) => "it has not decided anything yet".to_owned(),
        },
    };
    let mut explanation = match at {
        None => records::explain(view, name),
        Some(at) => records::explain_past(view, name, at),
    };
    explanation.notes.push(format!("{missing}; this is what the store shows"));
    explanation
}

fn reason(rule: &str, why: impl Into<String>) -> DecisionReason {
    DecisionReason { rule: rule.to_owned(), why: why.into() }
}

/// Formats a moment in the time zone of this machine: `2026-11-23 20:52:51`.
fn local_time(at: DateTime<Utc>) -> String {
    at.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S").to_string()
}

#[cfg(test)]
mod tests {
    use super::decisions::tests::entry;
    use super::*;
    use crate::model::cluster_health::tests::{cluster, complete_cluster};
    use hathi_model::decision::LockState::{Mine, Other};
    use serde_json::json;

    /// The decision in force, its reasons, and whether the member could take over.
    #[test]
    fn a_member_of_ours_explains_itself() {
        let record_at = |lsn: u64| {
            Some(json!({
                "state": "running", "role": "replica", "timeline": 2, "receive_lsn": lsn, "tags": {"nofailover": lsn == 9},
                "api_url": "http://h:8008/patroni", "replication_state": "streaming",
            }))
        };
        let view = complete_cluster(&[("members/p2", record_at(5)), ("members/p3", record_at(9))]);
        let log = vec![DecisionDocument {
            times: 3,
            ..entry(60, (Other, Some("p1")), "no action. I am (p2), a secondary", &[])
        }];
        let actual = explain(&view, &"p2".into(), &Ok(log.clone()), None).lines();
        assert_eq!(actual[0], "p2 is not the leader: p1 holds the leader lock");
        assert!(
            actual[1].contains("3 times until") && actual[1].ends_with("a standby"),
            "{actual:?}"
        );
        assert_eq!(actual[2], "  it could take over if p1 were lost");
        let actual = explain(&view, &"p3".into(), &Ok(log), None).lines();
        assert!(actual[2].starts_with("  it could not take over if p1 were lost: "), "{actual:?}");
    }

    #[test]
    fn without_a_leader_none_is_followed() {
        let line = "following a different leader because i am not the healthiest node: x";
        let log = Ok(vec![entry(60, (hathi_model::decision::LockState::Free, None), line, &[])]);
        let actual = explain(&cluster(&[("leader", None)]), &"p2".into(), &log, None).lines();
        let text = actual.join("\n");
        assert!(text.contains("not running for leader") && !text.contains("different"), "{text}");
    }

    /// The last decision of a frozen leader does not last for ever.
    #[test]
    fn a_silent_member_is_no_leader_by_its_own_word() {
        let log =
            Ok(vec![entry(900, (Other, Some("p1")), "y", &[]), entry(60, (Mine, None), "x", &[])]);
        let actual = |second| {
            explain(&cluster(&[]), &"p2".into(), &log, DateTime::from_timestamp(second, 0))
        };
        assert_eq!((actual(70).is_leader, actual(100).is_leader), (Some(true), None));
        assert!(actual(100).notes.iter().any(|note| note.contains("decided nothing since")));
    }

    #[test]
    fn an_outdated_decision_is_marked() {
        let log = Ok(vec![entry(60, (Other, Some("p3")), "no action", &[])]);
        let actual = |at| explain(&cluster(&[]), &"p2".into(), &log, at).notes;
        assert!(actual(None).iter().any(|note| note.contains("the leader has changed")));
        assert_eq!(actual(DateTime::from_timestamp(61, 0)), [""; 0], "it was right at that time");
    }

    #[test]
    fn the_dcs_tells_what_a_member_does_not() {
        let view = cluster(&[]);
        let silent = Err("it does not answer: refused".to_owned());
        let actual = explain(&view, &"p1".into(), &silent, None);
        assert_eq!((actual.is_leader, actual.source), (Some(true), Source::Dcs));
        assert!(
            actual.lines().last().is_some_and(|line| line.contains("does not answer: refused"))
        );
        let log = Ok(vec![entry(600, (Mine, None), "x", &[])]);
        let past = DateTime::from_timestamp(60, 0);
        let actual = explain(&view, &"p1".into(), &log, past);
        assert_eq!((actual.is_leader, actual.source), (None, Source::Dcs));
        assert!(actual.notes.iter().any(|note| note.contains("kept only since")), "{actual:?}");
    }
}

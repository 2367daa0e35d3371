//! The problems that a member reports in its status document.

use crate::connection::Context;
use hathi_dcs::{ClusterView, Member};
use hathi_model::problem::ProblemKind;
use hathi_rest::status::{ProblemDocument, StatusDocument};
use hathi_tasks::join_all;
use http::Method;
use std::time::Duration;

/// Time for which a command that shows the cluster waits for the problems of a member.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which `health` waits. A member that is only busy must not raise an alarm.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(5);

/// What the members report, as lines for the operator.
#[derive(Debug, Default)]
pub struct ReportedProblems {
    /// Three lines for each problem: what it is, its effect, and what to do.
    pub known: Vec<String>,
    /// A line for each member that does not answer.
    pub unknown: Vec<String>,
    /// A line for each thing that a rewind or a new copy has kept. That is no problem.
    pub kept_data: Vec<String>,
    /// A known problem of the whole cluster names the members that are gone.
    pub names_gone_members: bool,
    /// The members that do not answer, and that the records do not show as gone.
    pub silent: Vec<String>,
    /// A problem of the leader, which its record may not show yet, stops all writes.
    pub stops_writes: bool,
}

/// Asks all members, and waits for `limit` at most. The records in the DCS do not have the problems, because a DCS that
/// refuses writes is one of them.
pub async fn of_cluster(
    context: &Context<'_>,
    view: &ClusterView,
    limit: Duration,
) -> ReportedProblems {
    let requests = view.members.iter().map(|member| fetch_problems(context, view, member, limit));
    describe(view, join_all(requests).await)
}

/// Asks one member. The error tells why there is no answer.
async fn fetch_problems(
    context: &Context<'_>,
    view: &ClusterView,
    member: &Member,
    limit: Duration,
) -> Result<StatusDocument, String> {
    let request = context.members.send(member, Method::GET, "health", None);
    let answer = tokio::time::timeout(limit, request).await;
    let answer = answer.map_err(|_| "no answer in time".to_owned())?.map_err(|error| error.why)?;
    let status: StatusDocument = serde_json::from_slice(&answer.body)
        .map_err(|_| format!("GET /health: {}, and no status document", answer.status))?;
    // Another server may have got the address.
    let is_own = |reported: Option<String>, expected: Option<&str>| {
        reported.zip(expected).is_none_or(|(reported, expected)| reported == expected)
    };
    let is_member =
        is_own(status.patroni.clone().unwrap_or_default().name, Some(member.name.as_str()))
            && is_own(status.database_system_identifier.clone(), view.initialize.as_deref());
    if is_member {
        Ok(status)
    } else {
        Err("the server at its address has another name or system identifier".to_owned())
    }
}

/// Returns the lines of one of `all` problems of a member. `None`: another one explains it, and names it as an effect.
fn describe_problem(
    subject: &str,
    problem: &ProblemDocument,
    all: &[ProblemDocument],
) -> Option<String> {
    let mut lines = vec![format!("{subject} has a problem ({}): {}", problem.kind, problem.what)];
    if let Some(kind) = ProblemKind::parse(&problem.kind) {
        let others = all.iter().filter_map(|it| ProblemKind::parse(&it.kind));
        if others.clone().any(|other| other.explains(kind)) {
            return None;
        }
        let explained =
            Vec::from_iter(others.filter(|it| kind.explains(*it)).map(ProblemKind::as_str));
        let also = if explained.is_empty() {
            String::new()
        } else {
            format!(" (also reported as {})", explained.join(", "))
        };
        lines.push(format!("Effect: {}{also}", kind.effect()));
    }
    lines.push(format!("Fix: {}", problem.advice));
    Some(Vec::from_iter(lines.iter().map(|line| line.replace(char::is_control, " "))).join("\n   "))
}

/// Makes the lines. The answers are in the order of the members.
fn describe(view: &ClusterView, answers: Vec<Result<StatusDocument, String>>) -> ReportedProblems {
    let mut reported = ReportedProblems::default();
    // Every member reports the problems of the cluster.
    let mut kinds = std::collections::HashSet::new();
    for (member, answer) in view.members.iter().zip(answers) {
        let name = member.name.as_str();
        if let Err(why) = &answer {
            let line = format!("{name} does not answer, so its problems are unknown: {why}");
            reported.unknown.push(line.replace(char::is_control, " "));
            reported.silent.extend((!view.is_gone(&member.name)).then(|| name.to_owned()));
        }
        let status = answer.unwrap_or_default();
        reported.stops_writes |=
            status.unfit.to_serve().is_err() && view.leader_name() == Some(&member.name);
        let kept = status.kept_data.iter().map(|it| format!("{name}: {it}"));
        reported.kept_data.extend(kept.map(|line| line.replace(char::is_control, " ")));
        for it in &status.problems {
            let is_of_cluster = ProblemKind::is_of_cluster(&it.kind);
            if !is_of_cluster || kinds.insert(it.kind.clone()) {
                let subject = if is_of_cluster { "the cluster" } else { name };
                reported.known.extend(describe_problem(subject, it, &status.problems));
            }
        }
    }
    reported.names_gone_members = kinds.iter().any(|kind| kind != ProblemKind::Backup.as_str());
    reported
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use hathi_dcs::Unfit;

    #[test]
    fn a_silent_member_has_unknown_problems() {
        let answers =
            vec![Ok(Default::default()), Err("refused".to_owned()), Ok(Default::default())];
        let reported = describe(&cluster(&[]), answers);
        assert!(reported.known.is_empty(), "{reported:?}");
        assert_eq!(reported.unknown, ["p2 does not answer, so its problems are unknown: refused"]);
        assert_eq!(reported.silent, ["p2"]);
    }

    #[test]
    fn a_cause_is_shown_without_what_follows_from_it() {
        let problem = |kind: &str| ProblemDocument {
            kind: kind.into(),
            what: "a\nb".into(),
            advice: "act".into(),
        };
        let problems = ["start", "replication", "later"].map(problem).into();
        let reported =
            describe(&cluster(&[]), vec![Ok(StatusDocument { problems, ..Default::default() })]);
        let effect = "Effect: this member serves no clients (also reported as replication)";
        let start = format!("p1 has a problem (start): a b\n   {effect}\n   Fix: act");
        assert_eq!(reported.known, [start.as_str(), "p1 has a problem (later): a b\n   Fix: act"]);
    }

    #[test]
    fn a_problem_of_the_leader_may_stop_writes() {
        for (member, reason, expected) in [
            (0, Unfit::ReadOnlyDisk, true),
            (1, Unfit::ReadOnlyDisk, false),
            (0, Unfit::Wraparound, true),
            (0, Unfit::DiskSpace, false),
        ] {
            let mut answers = vec![Ok(Default::default()); 3];
            answers[member] = Ok(StatusDocument { unfit: reason.into(), ..Default::default() });
            assert_eq!(describe(&cluster(&[]), answers).stops_writes, expected, "{reason}");
        }
    }
}

//! The problems that a member reports in its status document.

use super::cluster_report::{ClusterReport, MemberReport};
use super::member_status::OTHER_SERVER;
use hathi_dcs::ClusterView;
use hathi_model::advice::NO_COMMIT_PASSES;
use hathi_model::problem::ProblemKind;
use hathi_rest::status::{ProblemDocument, StatusDocument};
use hathi_rest::survival::SurvivalDocument;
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
    /// A line for each of the `silent` members.
    pub unknown: Vec<String>,
    /// A line for each thing that a rewind or a new copy has kept. That is no problem.
    pub kept_data: Vec<String>,
    /// A known problem of the whole cluster names the members that are gone.
    pub names_gone_members: bool,
    /// The effect of that problem tells that the cluster survives no further failure.
    pub tells_risk: bool,
    /// The members that do not answer, and that the records do not show as gone.
    pub silent: Vec<String>,
    /// A problem of the leader, which its record may not show yet, stops all writes.
    pub stops_writes: bool,
}

/// Returns the status, unless it describes the data of another cluster, which may have a member of the same name.
fn own_status<'a>(
    view: &ClusterView,
    member: &'a MemberReport,
) -> Result<&'a StatusDocument, &'a str> {
    let status = member.status.as_ref().map_err(String::as_str)?;
    let ids = status.database_system_identifier.as_deref().zip(view.initialize.as_deref());
    if ids.is_none_or(|(reported, expected)| reported == expected) {
        Ok(status)
    } else {
        Err(OTHER_SERVER)
    }
}

/// Returns the lines of one of `all` problems of a member. `None`: another one explains it, and names it as an effect.
/// `risk` replaces the usual effect.
fn describe_problem(
    subject: &str,
    problem: &ProblemDocument,
    all: &[ProblemDocument],
    risk: Option<&str>,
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
        lines.push(format!("Effect: {}{also}", risk.unwrap_or(kind.effect())));
    }
    lines.push(format!("Fix: {}", problem.advice));
    Some(Vec::from_iter(lines.iter().map(|line| line.replace(char::is_control, " "))).join("\n   "))
}

/// Returns the sentence about a cluster that accepts writes, and survives no failure.
pub fn next_failure(view: &ClusterView) -> Option<String> {
    let survival = SurvivalDocument::of(view);
    (survival.is_at_risk && !survival.lost.is_empty()).then_some(survival.summary)
}

/// Makes the lines. The records in the DCS do not have the problems, because a DCS that refuses writes is one of them.
pub fn describe(report: &ClusterReport<'_>) -> ReportedProblems {
    let view = report.view;
    let mut reported = ReportedProblems::default();
    // Every member reports the problems of the cluster.
    let mut kinds = std::collections::HashSet::new();
    for member in &report.members {
        let name = member.name.as_str();
        let status = match own_status(view, member) {
            Ok(status) => status,
            Err(_) if view.is_gone(&member.name) => continue,
            Err(why) => {
                let line = format!("{name} does not answer, so its problems are unknown: {why}");
                reported.unknown.push(line.replace(char::is_control, " "));
                reported.silent.push(name.to_owned());
                continue;
            }
        };
        let is_blocked = status.problems.iter().any(|it| it.what.ends_with(NO_COMMIT_PASSES));
        reported.stops_writes |= (is_blocked || status.unfit.to_serve().is_err())
            && view.leader_name() == Some(&member.name);
        let kept = status.kept_data.iter().map(|it| format!("{name}: {it}"));
        reported.kept_data.extend(kept.map(|line| line.replace(char::is_control, " ")));
        for it in &status.problems {
            let is_of_cluster = ProblemKind::is_of_cluster(&it.kind);
            if !is_of_cluster || kinds.insert(it.kind.clone()) {
                let subject = if is_of_cluster { "the cluster" } else { name };
                let is_absence = is_of_cluster && it.kind != ProblemKind::Backup.as_str();
                let risk = is_absence.then(|| next_failure(view)).flatten();
                reported.names_gone_members |= is_absence;
                reported.tells_risk |= risk.is_some();
                reported.known.extend(describe_problem(
                    subject,
                    it,
                    &status.problems,
                    risk.as_deref(),
                ));
            }
        }
    }
    reported
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use hathi_dcs::Unfit;

    /// Describes these answers of the members of `view`.
    fn describe(
        view: &ClusterView,
        answers: Vec<Result<StatusDocument, String>>,
    ) -> ReportedProblems {
        let members = view.members.iter().zip(answers).map(|(member, status)| MemberReport {
            status,
            ..MemberReport::silent(member.name.clone(), "")
        });
        super::describe(&ClusterReport { view, members: members.collect() })
    }

    #[test]
    fn a_member_with_the_data_of_another_cluster_has_unknown_problems() {
        let status =
            StatusDocument { database_system_identifier: Some("5".into()), ..Default::default() };
        assert_eq!(describe(&cluster(&[]), vec![Ok(status)]).silent, ["p1"]);
    }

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
    fn commits_that_all_wait_are_no_writes() {
        for (end, expected) in [("", false), (NO_COMMIT_PASSES, true)] {
            let what = format!("a commit has waited{end}");
            let problems =
                vec![ProblemDocument { kind: "commit_wait".into(), what, advice: String::new() }];
            let status = StatusDocument { problems, ..Default::default() };
            assert_eq!(describe(&cluster(&[]), vec![Ok(status)]).stops_writes, expected);
        }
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

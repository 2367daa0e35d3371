//! The age of the last good backup, and the problem that the members report about their backups.

use super::finding::{Check, Finding};
use crate::model::copy_progress::format_duration;
use crate::reports::cluster_report::MemberReport;
use chrono::{DateTime, Utc};
use hathi_model::backup::Backups;
use hathi_model::problem::ProblemKind;
use hathi_rest::status::ArchiveLag;

/// Returns nothing for a cluster whose agents have taken no backups: another program may take them.
pub fn check(backups: &Backups, members: &[MemberReport], now: DateTime<Utc>) -> Option<Finding> {
    let age = backups.last_good.as_ref().map(|run| {
        let seconds = now.signed_duration_since(run.started).num_seconds().max(0).unsigned_abs();
        format!("the last good backup began {} ago, on {}", format_duration(seconds), run.member)
    });
    let age = age.as_deref().unwrap_or("there is no good backup");
    if let Some(problem) = members.iter().find_map(|it| it.problem(ProblemKind::Backup)) {
        let what = format!("{age}, and {}", problem.what);
        return Some(Finding::error(Check::Backup, "backup", what, &problem.advice));
    }
    if backups.last_good.is_none() && backups.results.is_empty() {
        return None;
    }
    // Before the first good backup, a member that takes backups would report the failure.
    let mut diagnostics = members.iter().filter_map(MemberReport::diagnostics);
    Some(if diagnostics.any(|it| it.has_good_backup) {
        Finding::good(Check::Backup, "backup", age)
    } else if members.iter().any(MemberReport::lacks_diagnostics) {
        let what = format!("{age}, and it is not known whether a member takes backups");
        Finding::skipped(Check::Backup, "backup", what)
    } else {
        let what = format!("{age}, and no member that answers takes backups");
        let advice = "unless another program takes them now, add the section `backup` to the file of each node, \
                      and reload; a standby cluster also needs backup.from_standby";
        Finding::warning(Check::Backup, "backup", what, advice)
    })
}

/// Returns a sentence about the commits that a primary has not archived.
pub fn describe_archive_lag(lag: &ArchiveLag) -> String {
    format!(
        "the archive lacks the commits of the last {}",
        format_duration(lag.unarchived_age_seconds)
    )
}

/// Tells what the loss of all members would cost.
pub fn check_unarchived(member: &MemberReport) -> Option<Finding> {
    let lag = member.diagnostics()?.archive.as_ref()?;
    let (what, timeout) = (describe_archive_lag(lag), lag.archive_timeout_seconds);
    Some(if lag.unarchived_age_seconds <= timeout.saturating_mul(2).saturating_add(60) {
        Finding::good(Check::Archive, "archive", what)
    } else {
        let advice = if timeout == 0 {
            "set archive_timeout".to_owned()
        } else {
            ProblemKind::Archive.advice().to_string()
        };
        Finding::warning(Check::Archive, "archive", what, advice)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::json;

    #[test]
    fn the_age_and_the_problem_are_one_line() {
        let good = json!({"member": "a", "reason": "first", "started": "2026-08-01T02:00:00Z", "data": ""});
        let some: Backups = serde_json::from_value(json!({"last_good": good})).unwrap();
        let status =
            json!({"problems": [{"kind": "backup", "what": "one failed", "advice": "look"}]});
        let failing = [answered("a", status.clone()), answered("b", status)];
        let now: DateTime<Utc> = "2026-08-01T05:00:00Z".parse().unwrap();
        let line = |backups: &Backups, members: &[MemberReport]| {
            check(backups, members, now).map(|finding| finding.to_string()).unwrap_or_default()
        };
        assert_eq!(line(&Backups::default(), &[]), "");
        let members = [
            answered("a", json!({})),
            answered("b", json!({"diagnostics": {"has_good_backup": true}})),
        ];
        let age = "backup: the last good backup began 3 h ago, on a";
        assert_eq!(line(&some, &members), format!("ok: {age}"));
        let warning = format!("warning: {age}, and no member that answers takes backups;");
        assert!(line(&some, &members[..1]).starts_with(&warning));
        let untold = MemberReport { runs_hathi: true, ..answered("a", json!({})) };
        assert!(line(&some, &[untold]).starts_with(&format!("skipped: {age}")));
        assert_eq!(
            line(&Backups::default(), &failing),
            "error: backup: there is no good backup, and one failed; look"
        );
    }
}

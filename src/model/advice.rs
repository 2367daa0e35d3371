//! Turns the general words of a problem into advice that an operator can follow as it is written.

use crate::problem::{Problem, ProblemKind};
use hathi_dcs::{ClusterView, MemberData, MemberName};

/// The beginning of the status line of a standby that may not lead. Tools search the log for these words of Patroni,
/// although there is no leader to follow.
pub const RACE_REFUSED: &str = "following a different leader because";

/// Rewords a text that quotes a status line, so that it does not speak of a leader where there is none.
pub fn reword(text: &str) -> String {
    text.replace(RACE_REFUSED, "not running for leader because")
}

/// Returns what a standby does that waits for this `recovery_min_apply_delay`, as a predicate.
pub fn describe_delay(setting: &str) -> String {
    format!(
        "waits for its recovery_min_apply_delay, and streams again at most {setting} after its last stream has ended"
    )
}

/// Puts the real names into the commands in a problem of the member `me` of the cluster `scope`. `NAME` stays only if
/// there is no view, or no member that could be promoted.
pub fn complete(problem: &mut Problem, scope: &str, me: &MemberName, view: Option<&ClusterView>) {
    for text in [&mut problem.what, &mut problem.advice] {
        *text = reword(text).replace("--candidate MEMBER", &format!("--candidate {me}"));
        // These problems are about the data of this member.
        if matches!(problem.kind, ProblemKind::Replication | ProblemKind::Ineligible) {
            for end in ["`", " --"] {
                *text = text.replace(
                    &format!("hathi ctl reinit{end}"),
                    &format!("hathi ctl reinit {scope} {me}{end}"),
                );
            }
        }
        if text.contains("--candidate NAME")
            && let Some(candidate) = view.and_then(best_candidate)
        {
            *text = text.replace("--candidate NAME", &format!("--candidate {candidate}"));
        }
    }
}

/// Returns the member whose promotion by an operator loses the least. The record of a dead member may outlast it. A
/// member that waits for something comes last, because a copy that was promoted by hand does, and has the highest
/// timeline.
pub fn best_candidate(view: &ClusterView) -> Option<&MemberName> {
    let members = view.members.iter().filter(|member| {
        // A failover overrules only the gate.
        member.data.fitness().overruled().to_lead().is_ok()
            && member.data.lsn().is_some()
            && !view.is_gone(&member.name)
    });
    let rank = |data: &MemberData| (data.waits_for.is_none(), data.timeline, data.lsn());
    members.max_by_key(|member| rank(&member.data)).map(|it| &it.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    #[test]
    fn commands_have_the_real_names() {
        let mut view = ViewBuilder::default();
        for (key, value) in [
            ("members/a", r#"{"timeline":1,"xlog_location":90}"#),
            ("members/b", r#"{"timeline":2,"xlog_location":50}"#),
            ("members/c", r#"{"timeline":2,"xlog_location":60,"tags":{"nofailover":true}}"#),
            ("members/d", r#"{"timeline":2,"xlog_location":70}"#),
            ("members/e", r#"{"timeline":3,"xlog_location":99,"waits_for":"WAL"}"#),
            ("members/f", r#"{"timeline":2,"xlog_location":80,"unfit":["watchdog"]}"#),
            ("store", r#"{"servers":[{"name":"d","gone_since":1}]}"#),
        ] {
            view.put(key, value, Version(1));
        }
        let view = view.build();
        let (election, replication) = (ProblemKind::Election, ProblemKind::Replication);
        for (mut problem, part) in [
            (Problem::new(election, ""), "`hathi ctl failover --candidate b`"),
            (Problem::new(election, RACE_REFUSED), "not running for leader"),
            (Problem::new(ProblemKind::DcsOutdated, ""), "`hathi ctl failover --candidate b`"),
            (Problem::new(replication, ""), "`hathi ctl reinit main a`"),
            (Problem::new(replication, "`hathi ctl reinit --full`"), "reinit main a --full`"),
            (Problem::ineligible("", false, false), "`hathi ctl failover --candidate a`"),
            (Problem::ineligible("", true, false), "`hathi ctl failover --candidate a`"),
            (Problem::ineligible("", false, true), "`hathi ctl failover --candidate a`"),
            (Problem::ineligible("", false, true), "`hathi ctl reinit main a`"),
        ] {
            complete(&mut problem, "main", &"a".into(), Some(&view));
            let text = format!("{}; {}", problem.what, problem.advice);
            assert!(text.contains(part), "{text}");
            assert!(!text.contains("NAME") && !text.contains("MEMBER"), "{text}");
        }
    }
}

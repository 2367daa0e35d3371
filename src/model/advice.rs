//! Turns the general words of a problem into advice that an operator can follow as it is written.

use crate::problem::{Problem, ProblemKind};
use hathi_dcs::{ClusterView, MemberData, MemberName};
use std::fmt;

/// What the operator should do. Its commands are data, because their names are known only when it is published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice(Vec<Part>);

/// One part of an advice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Finished words.
    Text(String),
    /// A command whose names are not known yet.
    Run(Command),
    /// What a failover loses, as long as that is not known.
    UnknownLoss,
}

/// A command of `hathi ctl` that needs names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Replaces the data of the member that has the problem.
    Reinit,
    /// Restarts the server of the member that has the problem.
    Restart,
    /// Promotes the member that has the problem.
    FailoverToThisMember,
    /// Promotes the member of [`best_candidate`].
    FailoverToBestMember,
    /// Removes a member that is gone.
    RemoveMember,
    /// Accepts the loss of a slot.
    AcceptSlotLoss,
}

impl Command {
    /// Returns the command with these names, in backquotes. Without any it has a placeholder.
    pub fn text(self, names: Option<&str>) -> String {
        let (words, placeholder) = match self {
            Self::Reinit => ("reinit", None),
            Self::Restart => ("restart", None),
            Self::FailoverToThisMember => ("failover --candidate", Some("MEMBER")),
            Self::FailoverToBestMember => ("failover --candidate", Some("NAME")),
            Self::RemoveMember => ("dcs remove", Some("NAME")),
            Self::AcceptSlotLoss => ("accept-loss --slot", Some("NAME")),
        };
        let names = names.or(placeholder).map(|it| format!(" {it}")).unwrap_or_default();
        format!("`{PROGRAM}{words}{names}`")
    }
}

impl Advice {
    /// Turns each part for which `words` returns some into those words.
    pub fn fill(mut self, words: impl Fn(&Part) -> Option<String>) -> Self {
        for part in &mut self.0 {
            if let Some(words) = words(part) {
                *part = Part::Text(words);
            }
        }
        self
    }

    /// Repeats the command for each of these names, with `separator` in between.
    pub fn for_each(self, names: &[impl AsRef<str>], separator: &str) -> Self {
        self.fill(|part| {
            let Part::Run(command) = part else { return None };
            Some(
                Vec::from_iter(names.iter().map(|name| command.text(Some(name.as_ref()))))
                    .join(separator),
            )
        })
    }
}

impl From<&str> for Advice {
    fn from(text: &str) -> Self {
        Self(vec![text.into()])
    }
}

impl From<&String> for Advice {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl<const N: usize> From<[Part; N]> for Advice {
    fn from(parts: [Part; N]) -> Self {
        Self(parts.into())
    }
}

impl From<&str> for Part {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            Part::Text(text) => f.write_str(text),
            Part::Run(command) => f.write_str(&command.text(None)),
            Part::UnknownLoss => f.write_str("whether that loses commits cannot be known"),
        })
    }
}

/// The beginning of each command.
const PROGRAM: &str = "hathi ctl ";

/// Changes the commands in a text that arrives finished, from an agent or as the error of a task. `change` gets all that
/// follows `hathi ctl `, up to the next command, and returns `None` to keep it.
pub fn change_commands(text: &str, change: impl Fn(&str) -> Option<String>) -> String {
    let pieces = text.split(PROGRAM).enumerate();
    let pieces = pieces
        .map(|(at, piece)| change(piece).filter(|_| at > 0).unwrap_or_else(|| piece.to_owned()));
    Vec::from_iter(pieces).join(PROGRAM)
}

/// The beginning of the status line of a standby that may not lead. Tools search the log for these words of Patroni,
/// although there is no leader to follow.
pub const RACE_REFUSED: &str = "following a different leader because";

/// The end of the problem `commit_wait` if the cause holds up every commit, and not only those of some sessions.
pub const NO_COMMIT_PASSES: &str = "; no commit passes";

/// Words of Patroni's status lines, which the log keeps, each with ours.
const PATRONIS_WORDS: [(&str, &str); 3] = [
    ("a secondary", "a standby"),
    ("DCS is not accessible", "the store does not answer"),
    ("leader lock in DCS", "leader lock in the store"),
];

/// Rewords a text that quotes a status line, so that it does not speak of a leader where there is none, and has our
/// words in place of Patroni's.
pub fn reword(text: &str) -> String {
    let text = text.replace(RACE_REFUSED, "not running for leader because");
    PATRONIS_WORDS.iter().fold(text, |text, (theirs, ours)| text.replace(theirs, ours))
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
    let own_data = format!("{scope} {me}");
    problem.fill_advice(|part| {
        let Part::Run(command) = part else { return None };
        let names = match command {
            Command::Reinit | Command::Restart => own_data.as_str(),
            Command::FailoverToThisMember => me.as_str(),
            Command::FailoverToBestMember => best_candidate(view?)?.as_str(),
            Command::RemoveMember | Command::AcceptSlotLoss => return None,
        };
        Some(command.text(Some(names)))
    });
    problem.what = reword(&problem.what);
    // These problems are about the data of this member, and may quote the error of a copy.
    if matches!(problem.kind, ProblemKind::Replication | ProblemKind::Ineligible) {
        problem.what = change_commands(&problem.what, |command| {
            let rest = command.strip_prefix("reinit")?;
            (rest.starts_with('`') || rest.starts_with(" --"))
                .then(|| format!("reinit {own_data}{rest}"))
        });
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

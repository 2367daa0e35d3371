//! How far a rolling restart is. However the command ends, also by Ctrl-C, it names what is done and what is left.

use crate::console::Console;
use crate::outcome::Outcome;
use crate::plan::restart_order::RestartStep;
use serde::Serialize;
use serde_json::{Value, json};

/// How far one step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StepResult {
    /// No request was sent.
    NotStarted,
    /// The request was sent, and its end is not known.
    Unknown,
    /// The member refused, or its restart failed.
    Failed,
    /// The member has restarted. Whether the cluster works as before is not known.
    Restarted,
    /// The member has restarted, and the cluster works as before.
    Done,
}

impl StepResult {
    /// All results, as the summary shows them.
    const ALL: [Self; 5] =
        [Self::Done, Self::Restarted, Self::Failed, Self::Unknown, Self::NotStarted];

    fn describe(self) -> &'static str {
        match self {
            Self::Done => "restarted",
            Self::Restarted => "restarted, but the check afterwards failed",
            Self::Failed => "refused or failed",
            Self::Unknown => "asked to restart, with an unknown result",
            Self::NotStarted => "still to restart",
        }
    }
}

/// The results so far. Dropped before the last step is complete, it prints the summary.
pub struct Progress<'a> {
    console: &'a Console,
    /// The command that restarts the rest, without the names of members.
    command: (String, &'static str),
    steps: &'a [RestartStep<'a>],
    results: Vec<StepResult>,
    current: usize,
}

impl<'a> Progress<'a> {
    pub fn new(
        console: &'a Console,
        cluster: &str,
        by_switchover: bool,
        steps: &'a [RestartStep<'a>],
    ) -> Self {
        let options = if by_switchover { "--rolling --switchover" } else { "--rolling" };
        Self {
            console,
            command: (format!("restart {cluster}"), options),
            steps,
            results: vec![StepResult::NotStarted; steps.len()],
            current: 0,
        }
    }

    /// The request of the current step is sent now.
    pub fn begin(&mut self) {
        self.set(StepResult::Unknown);
    }

    /// The member has answered the request, or did not.
    pub fn record_outcome(&mut self, outcome: Outcome) {
        self.set(match outcome {
            Outcome::Done => StepResult::Restarted,
            Outcome::Unknown => StepResult::Unknown,
            Outcome::Failed | Outcome::Finding(_) => StepResult::Failed,
        });
    }

    /// The cluster works as before, and the next step is the current one.
    pub fn complete(&mut self) {
        self.set(StepResult::Done);
        self.current += 1;
    }

    /// Returns the steps up to the current one.
    pub fn steps_so_far(&self) -> &'a [RestartStep<'a>] {
        self.steps.get(..=self.current).unwrap_or(self.steps)
    }

    /// True if no step follows the current one.
    pub fn is_last(&self) -> bool {
        self.current + 1 >= self.steps.len()
    }

    fn set(&mut self, result: StepResult) {
        if let Some(current) = self.results.get_mut(self.current) {
            *current = result;
        }
    }

    /// Returns the members with one of these results, each once, in their order.
    fn names(&self, results: &[StepResult]) -> Vec<&str> {
        let mut names = Vec::new();
        for (step, result) in self.steps.iter().zip(&self.results) {
            let name = step.member.name.as_str();
            if results.contains(result) && !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Returns what is done, what is not, and what to do next; nothing if all is done.
    fn summary(&self) -> Vec<String> {
        if self.results.iter().all(|result| *result == StepResult::Done) {
            return Vec::new();
        }
        let mut lines = vec!["The rolling restart is not complete:".to_owned()];
        for result in StepResult::ALL {
            let names = self.names(&[result]);
            if !names.is_empty() {
                lines.push(format!("  {}: {}", result.describe(), names.join(", ")));
            }
        }
        let left = self
            .names(&[StepResult::Failed, StepResult::Unknown, StepResult::NotStarted])
            .join(" ");
        let (command, options) = &self.command;
        lines.push(if left.is_empty() {
"  next: `doctor` and the members' logs show the cause".to_owned()
} else {
format!(
                "  next: when `doctor` finds no error, `{command} {left} {options}` restarts the rest"
            )
});
        lines
    }

    /// Returns `steps` of `--json`.
    fn document(&self) -> Value {
        let steps = self.steps.iter().zip(&self.results).map(|(step, result)| {
            json!({
                "member": step.member.name, "action": step.action, "reason": step.reason, "result": result,
            })
        });
        steps.collect()
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.console.set_json_field("steps", self.document());
        for line in self.summary() {
            self.console.print_notice(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::restart_order::RestartAction;
    use hathi_dcs::{Member, MemberData, MemberName};

    /// After each end the operator knows what is done, what is left, and the next command.
    #[test]
    fn the_summary_names_what_is_left() {
        let members = ["b", "c", "a"]
            .map(|name| Member { name: MemberName::from(name), data: MemberData::default() });
        let step = |member| RestartStep {
            member,
            action: RestartAction::Restart,
            reason: String::new(),
            still_pending: Vec::new(),
        };
        let steps: Vec<RestartStep<'_>> = members.iter().map(step).collect();
        let console = Console::silent();
        let mut progress = Progress::new(&console, "x", false, &steps);
        progress.begin();
        progress.record_outcome(Outcome::Done);
        progress.complete();
        progress.begin();
        let next = "  next: when `doctor` finds no error, ";
        assert_eq!(
            progress.summary(),
            [
                "The rolling restart is not complete:".to_owned(),
                "  restarted: b".to_owned(),
                "  asked to restart, with an unknown result: c".to_owned(),
                "  still to restart: a".to_owned(),
                format!("{next}`restart x c a --rolling` restarts the rest"),
            ]
        );
        progress.record_outcome(Outcome::Done);
        let rest = progress.summary();
        assert_eq!(rest[2], "  restarted, but the check afterwards failed: c");
        assert_eq!(rest[4], format!("{next}`restart x a --rolling` restarts the rest"));
        progress.complete();
        assert!(progress.is_last());
        progress.record_outcome(Outcome::Failed);
        assert_eq!(progress.document()[2]["result"], "failed");
        progress.complete();
        assert!(progress.summary().is_empty());
        drop(progress);
        assert!(console.take_lines().is_empty());
    }
}

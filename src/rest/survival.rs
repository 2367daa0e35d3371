//! The failures that a cluster survives, in the one form that every tool shows.

use crate::document::document;
use hathi_dcs::ClusterView;
use hathi_ha::survival::{is_store_counted, survival};

/// The beginning of each summary.
pub const SUBJECT: &str = "The cluster";
/// The clause that follows a promise which rests on a store whose voters are unknown.
pub const STORE_NOT_COUNTED: &str = "failures of the store are not counted";

document! {
    /// The failures that the cluster survives, and why it survives no more.
    pub struct SurvivalDocument {
        /// The cluster accepts writes, without an operator, after the loss of any set of so many machines.
        failures: usize,
        /// A failover in one of those cases may lose confirmed commits.
        may_lose_commits?: bool,
        /// The cluster accepts no writes, or it has several members and survives no failure. A store with a single
        /// server on a machine of its own does not set this.
        is_at_risk?: bool,
        /// The voters of an external store are unknown, so the result assumes that the store keeps working.
        omits_store?: bool,
        /// One of the smallest sets of machines whose loss stops writes. It is empty if the cluster accepts none now.
        lost: Vec<String>,
        /// Why that loss stops writes.
        cause: String,
        /// What would raise the number of failures.
        advice: String,
        /// The result as one sentence, without the advice. It has the cause only if the cluster is at risk.
        summary: String,
    }
}

impl SurvivalDocument {
    /// Asks the rules of the election about this view.
    pub fn of(view: &ClusterView) -> Self {
        let result = survival(view);
        let limit = &result.limit;
        let is_down = limit.lost.is_empty();
        let omits_store = !is_store_counted(view);
        let mut caveats: Vec<&str> = Vec::new();
        caveats.extend(result.may_lose_commits.then_some("may lose commits"));
        caveats.extend((omits_store && result.failures > 0).then_some("store not counted"));
        // No other such cluster is without risk.
        caveats.extend(
            (result.failures == 0 && view.members.len() > 1).then_some("the store has one server"),
        );
        let summary = if result.is_at_risk {
            format!(
                "{SUBJECT} {result}{} {}",
                if is_down { ':' } else { ';' },
                result.describe_limit()
            )
        } else if caveats.is_empty() {
            format!("{SUBJECT} {result}")
        } else {
            format!("{SUBJECT} {result} ({})", caveats.join(", "))
        };
        Self {
            failures: result.failures,
            may_lose_commits: result.may_lose_commits,
            is_at_risk: result.is_at_risk,
            omits_store,
            lost: limit.lost.iter().map(ToString::to_string).collect(),
            cause: limit.cause.describe(!is_down),
            advice: limit.cause.advice(),
            summary,
        }
    }
}

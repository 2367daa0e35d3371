//! The failures that a cluster survives, in the one form that every tool shows. (REST-760)

use crate::document::document;
use hathi_dcs::ClusterView;
use hathi_ha::survival::{Cause, machines, survival};

document! {
    /// The failures that the cluster survives, and why it survives no more.
    pub struct SurvivalDocument {
        /// The cluster accepts writes, without an operator, after the loss of any set of so many machines.
        failures: usize,
        /// A failover in one of those cases may lose confirmed commits.
        may_lose_commits?: bool,
        /// The cluster accepts no writes, or it has several machines and survives no failure.
        is_at_risk?: bool,
        /// A smallest set of machines whose loss stops writes. It is empty if the cluster accepts none now.
        lost: Vec<String>,
        /// Why that loss stops writes.
        cause: String,
        /// What would raise the number of failures.
        advice: String,
        /// The result as one sentence, without the advice.
        summary: String,
    }
}

impl SurvivalDocument {
    /// Asks the rules of the election about this view.
    pub fn of(view: &ClusterView) -> Self {
        let result = survival(view);
        let limit = &result.limit;
        let is_down = limit.lost.is_empty();
        let stop = if limit.cause == Cause::NotExamined { "may stop" } else { "stop" };
        let summary = if is_down {
            format!("The cluster {result}: {}", limit.cause)
        } else if result.may_lose_commits {
            format!("The cluster {result} (a failover may lose commits); writes {stop} {limit}")
        } else {
            format!("The cluster {result}; writes {stop} {limit}")
        };
        Self {
            failures: result.failures,
            may_lose_commits: result.may_lose_commits,
            // The operator of a single machine knows that it has no substitute.
            is_at_risk: is_down || (result.failures == 0 && machines(view).len() > 1),
            lost: limit.lost.iter().map(ToString::to_string).collect(),
            cause: limit.cause.to_string(),
            advice: limit.cause.advice(),
            summary,
        }
    }
}

//! The problems that a member reports in its status document. (REST-521)

use serde::Deserialize;
use serde_json::Value;

/// One problem. Its kind is not read, because a newer member may know more kinds.
#[derive(Debug, Deserialize)]
pub struct ReportedProblem {
    pub what: String,
    pub advice: String,
}

/// Returns the problems in an answer to `GET /patroni`. Patroni's members report none.
pub fn of_status(status: &Value) -> Vec<ReportedProblem> {
    status.get("problems").and_then(|problems| Vec::deserialize(problems).ok()).unwrap_or_default()
}

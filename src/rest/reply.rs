//! The answers to operators' commands and questions.

use crate::traffic::SwitchoverSteps;
use serde::{Deserialize, Serialize};

/// For clients that prefer JSON. Other clients get the message alone.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AnswerDocument<'a> {
    pub message: &'a str,
    pub reasons: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps_ms: Option<SwitchoverSteps>,
    /// How long no member accepted writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub without_writes_ms: Option<u64>,
}

/// What the PostgreSQL of a member refuses of a dynamic configuration.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RefusedSettings {
    /// One sentence for each value.
    pub refused: Vec<String>,
    /// The paths of the values that are of no use to this member, in lower case. A value that it corrects is of use.
    #[serde(default)]
    pub paths: Vec<String>,
    /// Why a change to this configuration would stop writes in vain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub danger: Option<String>,
}

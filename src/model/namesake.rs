//! Another agent with the name of this member.

use crate::problem::{Problem, ProblemKind};
use hathi_dcs::MemberName;
use serde::{Deserialize, Serialize};

/// What the HA loop has seen of such an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namesake {
    /// The address in its member record.
    pub api_url: String,
    /// Its record has changed, or has outlasted its lease. Otherwise the agent may have ended.
    pub is_living: bool,
    /// This agent leaves the name to the other one.
    pub has_the_name: bool,
}

impl Namesake {
    pub fn problem(&self, me: &MemberName) -> Problem {
        let effect = if self.has_the_name { ", so this one stays out of the cluster" } else { "" };
        let what = format!("another agent has used the name {me} at {:.200}{effect}", self.api_url);
        Problem::new(ProblemKind::Namesake, &what)
    }
}

/// The body of `POST /namesake`, by which an agent without a member record makes itself known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamesakeNotice {
    pub scope: String,
    pub name: MemberName,
    /// The address of the sender.
    pub api_url: String,
}

impl NamesakeNotice {
    pub fn problem(&self) -> Problem {
        let (name, url) = (self.name.as_str(), &self.api_url);
        let what = format!("a second agent with the name {name:.64} was started at {url:.200}");
        Problem::new(ProblemKind::Namesake, &what.replace(char::is_control, " "))
    }
}

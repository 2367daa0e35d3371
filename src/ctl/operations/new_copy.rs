//! Follows members while they replace their data by a new copy.
//!
//! A member says `running` also before it begins and while it stops. The copy is there when a server runs that was
//! started later than the one before, and streams. Members that run Patroni do not tell how much is copied.

use crate::connection::{Context, MemberError};
use crate::console::Console;
use crate::model::copy_progress;
use crate::operations::ongoing_operation::OngoingOperation;
use crate::operations::wait::Wait;
use crate::outcome::Outcome;
use crate::output::status_line::StatusLine;
use crate::reports::member_status::fetch_status;
use futures::future::{join, join_all};
use hathi_dcs::{CopyProgress, Member};
use hathi_rest::decision::{DecisionDocument, parse_log};
use hathi_rest::status::StatusDocument;
use http::Method;
use serde_json::Value;
use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

/// Time between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member may be silent. Its agent goes on answering during a copy.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A member before its copy, and what it showed since.
pub struct NewCopy<'a> {
    member: &'a Member,
    /// Start of the server before; `None`: none ran.
    old_start: Option<String>,
    /// The last decision before the request; 0 for members that keep none.
    last_decision: u64,
    /// The state that was told last.
    state: String,
    /// As the member told it last.
    progress: Option<CopyProgress>,
    unreachable_since: Option<Instant>,
}

/// What one look at a member says.
#[derive(Debug, PartialEq, Eq)]
enum CopyState {
    /// With the state of the member, and what it tells of the copy.
    Ongoing(String, Option<CopyProgress>),
    Done,
    Failed(String),
    /// No delta copy was made, and no full copy follows.
    DataKept(String),
}

impl<'a> NewCopy<'a> {
    /// Notes how the member is, before the request is sent.
    ///
    /// # Errors
    /// The member does not tell, so its old server could pass for the new copy. Send no request.
    pub async fn before_request(
        context: &Context<'_>,
        member: &'a Member,
    ) -> Result<Self, MemberError> {
        let poll = join(fetch_status(context, member), fetch_decisions(context, member, 1));
        let (status, decisions) = poll.await;
        let unsent = |error| MemberError { may_have_acted: false, ..error };
        let old_start = status.map_err(unsent)?.postmaster_start_time;
        let decisions = decisions.map_err(unsent)?;
        Ok(Self {
            member,
            old_start,
            last_decision: decisions.first().map_or(0, |newest| newest.number),
            state: String::new(),
            progress: None,
            unreachable_since: None,
        })
    }

    /// Returns the line about the progress of this copy; `None`: the member tells nothing.
    fn progress(&self) -> Option<String> {
        let progress = self.progress.as_ref().map(copy_progress::describe)?;
        Some(format!("{}: {progress}", self.member.name))
    }

    async fn poll(&self, context: &Context<'_>) -> Result<CopyState, MemberError> {
        let status = fetch_status(context, self.member);
        let (status, decisions) = join(status, fetch_decisions(context, self.member, 50)).await;
        Ok(self.copy_state(status?, decisions?))
    }

    /// Prints what one look has found. Returns how the copy has ended; `None`: it goes on.
    fn report(
        &mut self,
        state: Result<CopyState, MemberError>,
        console: &Console,
        status_line: &mut StatusLine,
    ) -> Option<Outcome> {
        let name = &self.member.name;
        let failed = format!("Failed: reinitialize for member {name}");
        let (outcome, line) = match state {
            Ok(CopyState::Done) => (Outcome::Done, format!("Reinitialize is completed on: {name}")),
            Ok(CopyState::Failed(why)) => {
                (Outcome::Failed, format!("{failed}, which tries it again: {why}"))
            }
            Ok(CopyState::DataKept(why)) => (Outcome::Failed, format!("{failed}: {why}")),
            Ok(CopyState::Ongoing(state, progress)) => {
                // A member reports `unknown` while it has no server to ask.
                if self.state != state && state != "unknown" && stderr().is_terminal() {
                    status_line.clear();
                    console.print_notice(format!("  {name}: {state}"));
                }
                (self.state, self.progress, self.unreachable_since) = (state, progress, None);
                return None;
            }
            Err(error) => {
                if self.unreachable_since.get_or_insert_with(Instant::now).elapsed()
                    < UNREACHABLE_TIMEOUT
                {
                    return None;
                }
                status_line.clear();
                console.print_notice(format!("Error: {error}"));
                return Some(Outcome::Unknown);
            }
        };
        status_line.clear();
        console.print_line(line);
        Some(outcome)
    }

    fn copy_state(&self, status: StatusDocument, decisions: Vec<DecisionDocument>) -> CopyState {
        let start = &status.postmaster_start_time;
        let streams = status.is_streaming() || self.member.data.tag_is_truthy("nostream");
        let later = || decisions.iter().filter(|entry| entry.number > self.last_decision);
        // The member starts its old data again, which looks like a new copy.
        if let Some(why) = later().find_map(|entry| entry.data_kept.clone()) {
            return CopyState::DataKept(why);
        }
        if status.is_running() && start.is_some() && *start != self.old_start && streams {
            return CopyState::Done;
        }
        match later().find_map(|entry| entry.copy_failure.clone()) {
            Some(why) => CopyState::Failed(why),
            None => CopyState::Ongoing(status.state, status.copy_progress),
        }
    }
}

/// Reads the newest decisions of a member. A member of Patroni has none.
async fn fetch_decisions(
    context: &Context<'_>,
    member: &Member,
    limit: usize,
) -> Result<Vec<DecisionDocument>, MemberError> {
    let path = format!("decisions?limit={limit}");
    let answer = context.members.send(member, Method::GET, &path, None).await?;
    Ok(parse_log(&answer.body).unwrap_or_default())
}

/// Waits until all copies are there or have failed, for `limit` at most.
pub async fn wait_for_copies(
    context: &Context<'_>,
    mut copies: Vec<NewCopy<'_>>,
    limit: Option<Duration>,
) -> Outcome {
    let console = context.console;
    let mut outcome = Outcome::Done;
    let mut completed: Vec<Value> = Vec::new();
    let mut status_line = StatusLine::new(console);
    let mut ongoing: Option<OngoingOperation> = None;
    let look = async |wait: &mut Wait| {
        let names: Vec<&str> = copies.iter().map(|copy| copy.member.name.as_str()).collect();
        let names = names.join(", ");
        if wait.is_new(&names) {
            status_line.clear();
            console.print_line(format!("Waiting for reinitialize to complete on: {names}"));
            let next = OngoingOperation::new(format!("{names}: the reinitialize goes on"));
            ongoing.replace(next).into_iter().for_each(OngoingOperation::finish);
        }
        if wait.is_over() && !copies.is_empty() {
            return Some(outcome.worst(Outcome::Unknown));
        }
        let mut states = join_all(copies.iter().map(|copy| copy.poll(context))).await.into_iter();
        copies.retain_mut(|copy| {
            let end = states.next().and_then(|state| copy.report(state, console, &mut status_line));
            outcome = outcome.worst(end.unwrap_or(Outcome::Done));
            completed
                .extend((end == Some(Outcome::Done)).then(|| copy.member.name.as_str().into()));
            end.is_none()
        });
        let progress: Vec<String> = copies.iter().filter_map(NewCopy::progress).collect();
        status_line.show(progress.join("; "));
        ongoing.take_if(|_| copies.is_empty()).into_iter().for_each(OngoingOperation::finish);
        copies.is_empty().then_some(outcome)
    };
    let outcome =
        Wait::every(POLL_INTERVAL).at_most(limit.unwrap_or(Duration::MAX)).until_some(look).await;
    console.set_json_field("completed_members", completed);
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{MemberData, MemberName};
    use serde_json::{from_value, json};

    /// Neither the old server nor one that stops is the new copy.
    #[test]
    fn only_a_new_server_that_streams_is_the_end() {
        let member = Member { name: MemberName::from("a"), data: MemberData::default() };
        let copy = NewCopy {
            member: &member,
            old_start: Some("10:00".into()),
            last_decision: 7,
            state: String::new(),
            progress: None,
            unreachable_since: None,
        };
        let copy_state = |status: &Value, decisions: Value| {
            copy.copy_state(
                from_value(status.clone()).unwrap(),
                from_value(decisions).unwrap_or_default(),
            )
        };
        let ongoing = |state: &str| CopyState::Ongoing(state.to_owned(), None);
        let failed = |number: u64| json!([{ "number": number, "copy_failure": "disk full" }]);
        for (state, start, replication, decisions, expected) in [
            ("running", Some("10:00"), "streaming", json!([]), ongoing("running")),
            ("stopping", None, "", json!([]), ongoing("stopping")),
            (
                "creating replica",
                None,
                "",
                json!({ "state": "a member of Patroni" }),
                ongoing("creating replica"),
            ),
            ("creating replica", None, "", failed(7), ongoing("creating replica")),
            ("creating replica", None, "", failed(8), CopyState::Failed("disk full".into())),
            ("running", Some("10:05"), "", json!([]), ongoing("running")),
            ("running", Some("10:05"), "streaming", failed(8), CopyState::Done),
        ] {
            let status = json!({
                "state": state, "postmaster_start_time": start, "replication_state": replication
            });
            assert_eq!(copy_state(&status, decisions), expected, "{status}");
        }
        let status = json!({"state": "creating replica", "copy_progress": {"copied_bytes": 9}});
        let progress = CopyProgress { copied_bytes: 9, ..CopyProgress::default() };
        let expected = CopyState::Ongoing("creating replica".to_owned(), Some(progress));
        assert_eq!(copy_state(&status, json!([])), expected, "the progress of the copy");
    }
}

//! What members answered to a command: a line each for people, `members` of `--json`, and the exit code of all.

use crate::connection::MemberError;
use crate::console::Console;
use crate::outcome::Outcome;
use hathi_dcs::{Member, MemberName};
use hathi_model::handover::{HandoverStep, HandoverTimes};
use hathi_rest::SERVER_TIMING;
use hathi_rest::client::HttpAnswer;
use http::header::WARNING;
use serde_json::{Value, json};

/// The replies so far.
pub struct Replies<'a> {
    console: &'a Console,
    members: Vec<(Outcome, Value)>,
}

impl<'a> Replies<'a> {
    pub fn new(console: &'a Console) -> Self {
        Self { console, members: Vec::new() }
    }

    /// Reports what a member did.
    pub fn report_success(&mut self, member: &MemberName, text: &str) {
        self.console.print_line(text);
        self.add(Outcome::Done, member, None, text, &[]);
    }

    /// Reports a refusal in the words of `text`, and the reasons that the member gave.
    pub fn report_failure(&mut self, member: &MemberName, answer: &HttpAnswer, text: &str) {
        self.console.print_line(text);
        let reasons = reasons(answer);
        print_reasons(self.console, &reasons);
        self.add(Outcome::Failed, member, Some(answer.status.as_u16()), text, &reasons);
    }

    /// Reports a refusal: `Failed: restart for member a, status code=503, (restart failed)`.
    pub fn report_refusal(&mut self, action: &str, member: &Member, answer: &HttpAnswer) {
        let (name, code) = (&member.name, answer.status.as_u16());
        let text =
            format!("Failed: {action} for member {name}, status code={code}, ({})", body(answer));
        self.report_failure(name, answer, &text);
    }

    /// Reports a member that did not answer.
    pub fn report_no_answer(&mut self, error: &MemberError) {
        let text = format!("Error: {error}");
        self.console.print_notice(&text);
        let outcome = if error.may_have_acted { Outcome::Unknown } else { Outcome::Failed };
        self.add(outcome, &error.member, None, &text, &[]);
    }

    /// Takes the last reply back, because the member is asked again.
    pub fn retract_last(&mut self) {
        self.members.pop();
    }

    /// Returns the outcome of the last reply.
    pub fn last_outcome(&self) -> Outcome {
        self.members.last().map_or(Outcome::Done, |(outcome, _)| *outcome)
    }

    /// Returns the outcome for all members.
    pub fn finish(self) -> Outcome {
        let all = self.members.iter().fold(Outcome::Done, |all, (outcome, _)| all.worst(*outcome));
        let members: Vec<Value> = self.members.into_iter().map(|(_, member)| member).collect();
        self.console.set_json_field("members", members);
        all
    }

    fn add(
        &mut self,
        outcome: Outcome,
        member: &MemberName,
        status_code: Option<u16>,
        message: &str,
        reasons: &[String],
    ) {
        let result = match outcome {
            Outcome::Done => "done",
            Outcome::Unknown => "unknown",
            Outcome::Failed | Outcome::Finding(_) => "failed",
        };
        let reply = json!({
            "name": member.as_str(), "result": result, "status_code": status_code, "message": message,
            "reasons": reasons,
        });
        self.members.push((outcome, reply));
    }
}

/// Returns the body of an answer as it came, which is how `patronictl` prints it.
pub fn body(answer: &HttpAnswer) -> String {
    String::from_utf8_lossy(&answer.body).into_owned()
}

/// Returns the reasons that a member of ours gave beside its answer.
pub fn reasons(answer: &HttpAnswer) -> Vec<String> {
    let warnings = answer.headers.get_all(WARNING).iter().filter_map(|value| value.to_str().ok());
    let quoted = warnings.filter_map(|text| Some(text.split_once('"')?.1.rsplit_once('"')?.0));
    quoted.map(str::to_owned).collect()
}

/// Returns the duration of each step of a switchover that a member of ours measured, in milliseconds.
pub fn steps_ms(answer: &HttpAnswer) -> Option<HandoverTimes> {
    let text = answer.headers.get(SERVER_TIMING)?.to_str().ok()?;
    let entries: Vec<(&str, u64)> = text
        .split(',')
        .filter_map(|entry| {
            let (step, ms) = entry.trim().split_once(";dur=")?;
            Some((step, ms.parse().ok()?))
        })
        .collect();
    let mut times = HandoverTimes::default();
    for (time, step) in times.0.iter_mut().zip(HandoverStep::ALL) {
        *time = entries.iter().find(|(name, _)| *name == step.as_str())?.1;
    }
    Some(times)
}

/// Prints reasons on stderr, where scripts that read the answer do not find them.
pub fn print_reasons(console: &Console, reasons: &[String]) {
    for reason in reasons {
        console.print_notice(format!("  {reason}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{HeaderMap, HeaderValue, StatusCode};

    fn answer(status: u16, warnings: &[&'static str]) -> HttpAnswer {
        let mut headers = HeaderMap::new();
        for &warning in warnings {
            headers.append(WARNING, HeaderValue::from_static(warning));
        }
        let status = StatusCode::from_u16(status).unwrap();
        HttpAnswer { status, headers, body: Bytes::from_static(b"no") }
    }

    #[test]
    fn reasons_are_read() {
        let messages =
            answer(412, &[r#"299 hathi "b: lags 3 bytes""#, "299 - nothing", r#"299 x "a""#]);
        assert_eq!(reasons(&messages), ["b: lags 3 bytes", "a"]);
    }

    /// What the API writes is read.
    #[test]
    fn the_steps_of_a_switchover_are_read() {
        let mut answer = answer(200, &[]);
        assert_eq!(steps_ms(&answer), None);
        let text = "routers_paused;dur=1, writes_stopped;dur=2, checkpoint_received;dur=3, \
                    lock_released;dur=4, promoted;dur=5, writes_accepted;dur=6";
        answer.headers.insert(SERVER_TIMING, HeaderValue::from_static(text));
        assert_eq!(steps_ms(&answer), Some(HandoverTimes([1, 2, 3, 4, 5, 6])));
        answer.headers.insert(SERVER_TIMING, HeaderValue::from_static("cache;dur=1"));
        assert_eq!(steps_ms(&answer), None);
    }

    #[test]
    fn the_worst_reply_counts() {
        let console = Console::new(true);
        let name = MemberName::from("a");
        let lost =
            |may_have_acted| MemberError { member: name.clone(), why: "?".into(), may_have_acted };
        let mut replies = Replies::new(&console);
        replies.report_success(&name, "ok");
        replies.report_no_answer(&lost(true));
        assert_eq!(replies.finish(), Outcome::Unknown);
        let mut replies = Replies::new(&console);
        replies.report_failure(&name, &answer(503, &[]), "no");
        replies.report_no_answer(&lost(true));
        replies.report_success(&name, "ok");
        assert_eq!(replies.finish(), Outcome::Failed);
        let mut replies = Replies::new(&console);
        replies.report_no_answer(&lost(false));
        replies.retract_last();
        assert_eq!(replies.finish(), Outcome::Done);
    }
}

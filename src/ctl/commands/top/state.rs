//! What `top` shows: the last view of the cluster, its recent past, and the question that is open. It changes by
//! views, keys and the ends of operations, and knows neither terminal nor network.

use super::changes;
use super::lag_history::LagHistory;
use super::operation::Operation;
use crate::commands::events;
use crate::commands::health::{self, Health};
use crate::model::cluster_health::pending_restarts;
use crate::model::dynamic_settings::is_paused;
use crate::outcome::CtlError;
use crate::output::cluster_document::shown_document;
use crate::output::cluster_table;
use crate::plan;
use chrono::{DateTime, Local};
use hathi_dcs::{ClusterView, HistoryEntry, MemberName, timestamp};
use hathi_model::event_log::events_of;
use hathi_rest::cluster::{Lag, MemberDocument};
use hathi_rest::survival::SurvivalDocument;
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Duration;

/// Number of events that are kept; the screen shows the newest that fit.
const MAX_EVENTS: usize = 200;
/// Number of operations that may be under way at the same time.
const MAX_OPERATIONS: usize = 8;

/// What an operator can press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopKey {
    Up,
    Down,
    Switchover,
    Restart,
    /// Pauses the cluster, or resumes it.
    Pause,
    Yes,
    No,
    Quit,
    /// A key without a meaning, or another size of the terminal.
    Other,
}

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRow {
    pub name: MemberName,
    /// The name with its place in the topology.
    pub label: String,
    pub role: String,
    pub state: String,
    pub timeline: Option<u64>,
    /// Bytes behind the leader; `None` for the leader, and if unknown.
    pub lag: Option<u64>,
    pub is_leader: bool,
}

/// Something that happened, with the local time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopEvent {
    time: DateTime<Local>,
    /// It is from the store, where it may still change, and not an observation of this program.
    is_stored: bool,
    pub at: String,
    pub text: String,
}

/// A question that waits for yes or no.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub operation: Operation,
    /// `None`: the members are still asked for it.
    pub plan: Option<Vec<String>>,
}

/// What the caller has to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Continue,
    Quit,
    /// Ask the members for the plan of this operation.
    Plan(Operation),
    Execute(Operation),
}

/// Everything that is drawn.
#[derive(Clone, Debug)]
pub struct TopState {
    pub cluster: String,
    pub view: ClusterView,
    /// The failures that the cluster of `view` survives.
    pub survival: SurvivalDocument,
    pub rows: Vec<MemberRow>,
    pub lags: LagHistory,
    /// The newest first.
    pub events: VecDeque<TopEvent>,
    /// Why the view is out of date, if it is.
    pub outdated: Option<String>,
    pub question: Option<Question>,
    /// An answer to the last key.
    pub notice: Option<String>,
    /// Operations that were sent and have not ended.
    pub ongoing: Vec<Operation>,
    /// By name, because a new leader changes the order.
    selected: Option<MemberName>,
}

impl TopState {
    /// Begins with the first view.
    pub fn new(cluster: &str, view: ClusterView) -> Self {
        let mut state = Self {
            cluster: cluster.to_owned(),
            survival: SurvivalDocument::of(&view),
            rows: rows(cluster, &view),
            lags: LagHistory::default(),
            events: VecDeque::new(),
            outdated: None,
            question: None,
            notice: None,
            ongoing: Vec::new(),
            selected: None,
            view,
        };
        state.show_stored_events();
        state.add_lags(Duration::ZERO);
        state
    }

    /// Takes a new view of the cluster. `at`: the time since the start.
    pub fn observe(&mut self, view: Result<ClusterView, CtlError>, at: Duration) -> Step {
        match view {
            Ok(view) => {
                for text in changes::between(&self.view, &view).into_iter().rev() {
                    self.add_event(text);
                }
                self.rows = rows(&self.cluster, &view);
                self.survival = SurvivalDocument::of(&view);
                self.view = view;
                self.show_stored_events();
                if self.outdated.take().is_some() {
                    self.add_event("the cluster can be read again".to_owned());
                }
                self.add_lags(at);
            }
            Err(error) => {
                if self.outdated.is_none() {
                    self.add_event("the cluster cannot be read".to_owned());
                }
                self.outdated = Some(error.to_string());
            }
        }
        Step::Continue
    }

    fn add_lags(&mut self, at: Duration) {
        let lags = self.rows.iter().filter_map(|row| Some((row.name.clone(), row.lag?)));
        self.lags.add(at, lags);
    }

    fn show_stored_events(&mut self) {
        self.events.retain(|event| !event.is_stored);
        self.events.extend(stored_events(&self.view));
        self.events.make_contiguous().sort_by_key(|event| std::cmp::Reverse(event.time));
        self.events.truncate(MAX_EVENTS);
    }

    fn add_event(&mut self, text: String) {
        self.events.push_front(TopEvent::new(Local::now(), text, false));
        self.events.truncate(MAX_EVENTS);
    }

    /// Returns the line of the chosen member.
    pub fn selected_row(&self) -> usize {
        let is_selected = |row: &MemberRow| Some(&row.name) == self.selected.as_ref();
        self.rows.iter().position(is_selected).unwrap_or(0)
    }

    /// Acts on a key. While a question is open, only its answer and the end of the program count.
    pub fn handle_key(&mut self, key: TopKey) -> Step {
        self.notice = None;
        match (key, self.question.take()) {
            (TopKey::Quit, _) => Step::Quit,
            (TopKey::Yes, Some(question)) => {
                self.ongoing.push(question.operation.clone());
                Step::Execute(question.operation)
            }
            (TopKey::No, _) | (TopKey::Yes | TopKey::Other, None) => Step::Continue,
            (_, Some(question)) => {
                self.question = Some(question);
                Step::Continue
            }
            (TopKey::Up, None) => self.select(self.selected_row().saturating_sub(1)),
            (TopKey::Down, None) => self.select(self.selected_row() + 1),
            (TopKey::Switchover, None) => self.open_question(self.switchover()),
            (TopKey::Restart, None) => {
                let selected = self.rows.get(self.selected_row());
                let restart = selected.map(|row| Operation::Restart(row.name.clone()));
                self.open_question(
                    restart.ok_or_else(|| "there is no member to restart".to_owned()),
                )
            }
            (TopKey::Pause, None) => self.open_question(Ok(if is_paused(&self.view) {
                Operation::Resume
            } else {
                Operation::Pause
            })),
        }
    }

    fn select(&mut self, position: usize) -> Step {
        if let Some(row) = self.rows.get(position) {
            self.selected = Some(row.name.clone());
        }
        Step::Continue
    }

    /// Returns the switchover to the chosen member, or why there is none.
    fn switchover(&self) -> Result<Operation, String> {
        let Some(leader) = self.view.leader_name() else {
            return Err("no leader could hand over: `failover` promotes a member".to_owned());
        };
        let selected = self.rows.get(self.selected_row()).map(|row| &row.name);
        match selected.and_then(|name| self.view.member(name)) {
            None => Err("there is no member to switch over to".to_owned()),
            Some(member) if member.name == *leader => {
                Err(format!("{leader} is the leader: choose another member with the arrows"))
            }
            Some(member) if member.data.nofailover() => {
                Err(format!("{}: {}", member.name, plan::FORBIDDEN_BY_TAGS))
            }
            Some(member) => {
                let (leader, candidate) = (leader.clone(), member.name.clone());
                Ok(Operation::Switchover { leader, candidate })
            }
        }
    }

    fn open_question(&mut self, request: Result<Operation, String>) -> Step {
        match request {
            Ok(_) if self.ongoing.len() >= MAX_OPERATIONS => {
                self.notice =
                    Some("too many operations are in progress: wait for one to end".to_owned());
                Step::Continue
            }
            Ok(operation) => {
                self.question = Some(Question { operation: operation.clone(), plan: None });
                Step::Plan(operation)
            }
            Err(why) => {
                self.notice = Some(why);
                Step::Continue
            }
        }
    }

    /// Adds the plan to the open question.
    pub fn set_plan(&mut self, lines: Vec<String>) -> Step {
        if let Some(question) = &mut self.question {
            question.plan = Some(lines);
        }
        Step::Continue
    }

    /// Notes the end of an operation, and what its command would have printed.
    pub fn finish_operation(&mut self, operation: &Operation, lines: Vec<String>) -> Step {
        if let Some(index) = self.ongoing.iter().position(|ongoing| ongoing == operation) {
            self.ongoing.remove(index);
        }
        for line in lines.into_iter().rev() {
            self.add_event(line);
        }
        Step::Continue
    }

    /// Returns how the cluster is, and a sentence for everything that an operator should know: what is wrong, what is
    /// planned, and what is under way.
    pub fn attention(&self) -> (Health, Vec<String>) {
        let (health, findings) = health::assess_health(&self.view, &self.survival);
        let outdated = self.outdated.iter().flat_map(|why| why.lines()).map(str::to_owned);
        // What an old view lacks may be there by now.
        let findings = findings.into_iter().filter(|_| self.outdated.is_none());
        let ongoing = self.ongoing.iter().map(|operation| format!("under way: {operation}"));
        let all = outdated.chain(ongoing).chain(findings).chain(pending_operations(&self.view));
        (health, all.collect())
    }
}

impl TopEvent {
    fn new(time: DateTime<Local>, text: String, is_stored: bool) -> Self {
        Self { time, is_stored, at: time.format("%m-%d %H:%M:%S").to_string(), text }
    }
}

/// Returns the cluster's list of events, and the changes of the leader that are older.
fn stored_events(view: &ClusterView) -> Vec<TopEvent> {
    let events = events_of(view);
    let of_history = |row: &HistoryEntry| {
        let at = DateTime::parse_from_rfc3339(row.at.as_ref()?).ok()?;
        let text = format!(
            "{} became the leader, after timeline {}",
            row.new_leader.as_ref()?,
            row.timeline
        );
        events
            .first()
            .is_none_or(|first| at < first.at)
            .then(|| TopEvent::new(at.into(), text, true))
    };
    // Of two entries with the same time, the later one comes first.
    let listed =
        events.iter().rev().map(|it| TopEvent::new(it.at.into(), events::describe(it), true));
    listed.chain(view.history.promotions().iter().filter_map(of_history)).collect()
}

/// Returns a sentence for each restart and change of the leader that is needed, requested or scheduled.
fn pending_operations(view: &ClusterView) -> Vec<String> {
    let mut pending = pending_restarts(view);
    for member in &view.members {
        if let Some(restart) = &member.data.scheduled_restart {
            let at = restart.get("schedule").and_then(Value::as_str).unwrap_or("an unknown time");
            pending.push(format!(
                "{} restarts at {}",
                member.name,
                timestamp::format_for_status(at)
            ));
        }
    }
    if let Some(stored) = view.pending_failover() {
        let failover = &stored.value;
        let action = if failover.leader.is_some() { "switchover" } else { "failover" };
        let from = failover.leader.as_ref().map(|name| format!(" from {name}")).unwrap_or_default();
        let to = failover.candidate.as_ref().map(|name| format!(" to {name}")).unwrap_or_default();
        let when = match &failover.scheduled_at {
            Some(at) => {
                format!("scheduled at {}", timestamp::format_for_status(&timestamp::iso(at)))
            }
            None => "requested".to_owned(),
        };
        pending.push(format!("{action}{from}{to} is {when}"));
    }
    pending
}

/// Returns the members as `topology` orders them.
fn rows(cluster: &str, view: &ClusterView) -> Vec<MemberRow> {
    let members = shown_document(cluster, view).members;
    let mut ordered = cluster_table::order_by_topology(&members);
    // Members that name each other as their upstream have no place in the topology.
    for member in &members {
        if !ordered.iter().any(|(_, known)| known.name == member.name) {
            ordered.push((member.name.clone(), member));
        }
    }
    let row = |(label, member): (String, &MemberDocument)| {
        let name = MemberName::new(member.name.clone());
        MemberRow {
            is_leader: view.leader_name() == Some(&name),
            name,
            label,
            role: cluster_table::role(member).replace("Replica", "Standby"),
            state: member.state.clone(),
            timeline: member.timeline.map(u64::from),
            lag: member.lag.and_then(Lag::bytes),
        }
    };
    ordered.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn a_request_is_sent_after_a_yes() {
        let mut state = TopState::new("demo", cluster(&[]));
        assert_eq!(state.handle_key(TopKey::Switchover), Step::Continue);
        assert!(state.notice.as_ref().is_some_and(|text| text.starts_with("p1 is the leader")));
        state.handle_key(TopKey::Down);
        let switchover = Operation::Switchover { leader: "p1".into(), candidate: "p2".into() };
        assert_eq!(state.handle_key(TopKey::Switchover), Step::Plan(switchover.clone()));
        assert_eq!(state.handle_key(TopKey::Down), Step::Continue);
        assert_eq!(state.handle_key(TopKey::Other), Step::Continue);
        state.set_plan(vec!["a plan".to_owned()]);
        let plan = state.question.as_ref().and_then(|question| question.plan.clone());
        assert_eq!(plan, Some(vec!["a plan".to_owned()]));
        assert_eq!(state.handle_key(TopKey::Yes), Step::Execute(switchover.clone()));
        assert_eq!((state.handle_key(TopKey::Yes), state.ongoing.len()), (Step::Continue, 1));
        // The order changes with the leader, and the chosen member stays.
        state.observe(Ok(cluster(&[("leader", Some("p3".into()))])), Duration::ZERO);
        assert_eq!(state.rows[state.selected_row()].name.as_str(), "p2");
        state.finish_operation(&switchover, vec!["first".to_owned(), "second".to_owned()]);
        assert_eq!((state.events[0].text.as_str(), state.ongoing.len()), ("first", 0));
    }

    #[test]
    fn a_no_sends_nothing() {
        let tags = json!({"state": "running", "tags": {"nofailover": true}});
        let paused = [("config", Some(json!({"pause": true}))), ("members/p2", Some(tags))];
        let mut state = TopState::new("demo", cluster(&paused));
        assert_eq!(state.handle_key(TopKey::Pause), Step::Plan(Operation::Resume));
        assert_eq!(
            (state.handle_key(TopKey::No), state.question.is_none()),
            (Step::Continue, true)
        );
        state.handle_key(TopKey::Down);
        assert_eq!(state.handle_key(TopKey::Switchover), Step::Continue);
        assert!(state.notice.as_ref().is_some_and(|text| text.contains("nofailover")));
        assert_eq!(state.handle_key(TopKey::Restart), Step::Plan(Operation::Restart("p2".into())));
        assert_eq!(state.handle_key(TopKey::Quit), Step::Quit);
        let mut empty = TopState::new("demo", ClusterView::default());
        for key in [TopKey::Up, TopKey::Down, TopKey::Switchover, TopKey::Restart] {
            assert_eq!(empty.handle_key(key), Step::Continue);
        }
    }

    #[test]
    fn what_is_pending_is_told() {
        let restart = json!({"schedule": "2027-01-01T10:00:00+00:00"});
        let failover = json!({
            "leader": "p1", "member": "p2", "scheduled_at": "2027-01-02T10:00:00+00:00"
        });
        let record = json!({
            "state": "running", "replication_state": "streaming", "timeline": 2, "pending_restart": true,
            "scheduled_restart": restart,
        });
        let view = cluster(&[("members/p2", Some(record)), ("failover", Some(failover))]);
        assert_eq!(
            pending_operations(&view),
            [
                "p2 needs a restart for a parameter",
                "p2 restarts at 2027-01-01 10:00:00+00:00",
                "switchover from p1 to p2 is scheduled at 2027-01-02 10:00:00+00:00",
            ]
        );
        assert_eq!(pending_operations(&cluster(&[])), Vec::<String>::new());
    }
}

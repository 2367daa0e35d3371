//! Metrics of the agent's own work: cycles, DCS requests, and tasks.
//! The agent records them, and `/metrics` and the diagnostics of `/patroni` show them.

use crate::metrics::http_metrics::seconds;
use crate::metrics::page::MetricsPage;
use hathi_dcs::{Millis, boottime};
use hathi_model::handover::{HandoverStep, HandoverTimes};
use hathi_model::heartbeat::HeartbeatEvent;
use hathi_rest::status::CheckAge;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Limit of different names of tasks; the code has fewer.
const MAX_TASK_SERIES: usize = 200;
/// Each series exists from the start, so that its first event is an increase.
const HEARTBEAT_EVENTS: [&str; 5] =
    ["revoked", "would_revoke", "stalled", "isolated", "stepped_down"];

#[derive(Debug, Default)]
struct RequestTimes {
    count: u64,
    micros: u64,
    longest: u64,
}

impl RequestTimes {
    fn add(&mut self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.count += 1;
        self.micros = self.micros.saturating_add(micros);
        self.longest = self.longest.max(micros);
    }
}

/// The last result of a check, and the beginning of its first run after that.
#[derive(Debug, Default)]
struct CheckTimes {
    result_at: Option<Millis>,
    pending_since: Option<Millis>,
}

/// The agent's metrics; shared by all snapshots.
#[derive(Debug, Default)]
pub struct AgentMetrics {
    cycles: Mutex<RequestTimes>,
    /// By operation.
    store: Mutex<BTreeMap<&'static str, RequestTimes>>,
    /// By operation and kind of error.
    errors: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
    /// By the name of the task.
    tasks: Mutex<BTreeMap<String, u64>>,
    /// Planned changes of the leader by step, in the order of the steps.
    handovers: Mutex<[RequestTimes; HandoverStep::ALL.len()]>,
    /// By the names of `HEARTBEAT_EVENTS`.
    heartbeat_events: Mutex<BTreeMap<&'static str, u64>>,
    /// By the name of the check.
    checks: Mutex<BTreeMap<&'static str, CheckTimes>>,
}

impl AgentMetrics {
    /// Records that a check begins, or that it has a result.
    pub fn record_check(&self, name: &'static str, has_result: bool) {
        let mut checks = self.checks.lock();
        let times = checks.entry(name).or_default();
        if has_result {
            *times = CheckTimes { result_at: Some(boottime()), pending_since: None };
        } else {
            times.pending_since.get_or_insert_with(boottime);
        }
    }

    /// Records that a check does not apply to this member any more.
    pub fn forget_check(&self, name: &str) {
        self.checks.lock().remove(name);
    }

    /// Returns the ages of the checks at `now`, by name.
    pub(crate) fn check_ages(&self, now: Millis) -> BTreeMap<String, CheckAge> {
        let seconds = |at: Option<Millis>| at.map(|at| now.since(at) / 1000);
        let age = |times: &CheckTimes| CheckAge {
            age_seconds: seconds(times.result_at),
            pending_seconds: seconds(times.pending_since).unwrap_or(0),
        };
        self.checks.lock().iter().map(|(name, times)| ((*name).to_owned(), age(times))).collect()
    }

    /// Returns the mean duration of all requests to the DCS; `None` before the first.
    pub(crate) fn mean_dcs_request_micros(&self) -> Option<u64> {
        let store = self.store.lock();
        let total = store.values().fold(0, |sum: u64, times| sum.saturating_add(times.micros));
        total.checked_div(store.values().map(|times| times.count).sum())
    }

    fn render_checks(&self, page: &mut MetricsPage) {
        let checks = self.check_ages(boottime());
        let mut render = |name, help, seconds: fn(&CheckAge) -> Option<u64>| {
            page.header("gauge", name, help);
            for (check, age) in &checks {
                if let Some(seconds) = seconds(age) {
                    page.series(name, &format!(",check=\"{check}\""), seconds);
                }
            }
        };
        let help = "Time since the last result of this check.";
        render("hathi_check_age_seconds", help, |it| it.age_seconds);
        let help = "Time for which this check has run or failed without a result.";
        render("hathi_check_pending_seconds", help, |it| Some(it.pending_seconds));
    }

    /// Records one cycle of the HA loop.
    pub fn record_cycle(&self, took: Duration) {
        self.cycles.lock().add(took);
    }

    /// Records one DCS request. `error`: the kind of error, if it failed.
    pub fn record_dcs_request(
        &self,
        operation: &'static str,
        error: Option<&'static str>,
        took: Duration,
    ) {
        self.store.lock().entry(operation).or_default().add(took);
        if let Some(kind) = error {
            *self.errors.lock().entry((operation, kind)).or_default() += 1;
        }
    }

    /// Records the start of a task (a promotion, a demotion, a restart …).
    pub fn record_task(&self, name: &str) {
        let mut tasks = self.tasks.lock();
        if tasks.len() < MAX_TASK_SERIES {
            *tasks.entry(name.to_owned()).or_default() += 1;
        }
    }

    /// Records a planned change of the leader that has ended. Only its old leader does, so that the sum over
    /// all members counts each change once.
    pub fn record_handover(&self, times: HandoverTimes) {
        for (step, (_, ms)) in self.handovers.lock().iter_mut().zip(times.steps()) {
            step.add(Duration::from_millis(ms));
        }
    }

    /// Records an event of fast failover.
    pub fn record_heartbeat_event(&self, event: &HeartbeatEvent) {
        let [revoked, would_revoke, stalled, isolated, stepped_down] = HEARTBEAT_EVENTS;
        let name = match event {
            HeartbeatEvent::Revoked(_) => revoked,
            HeartbeatEvent::WouldRevoke(_) => would_revoke,
            HeartbeatEvent::Stalled(_) => stalled,
            HeartbeatEvent::Isolated => isolated,
            HeartbeatEvent::SteppedDown => stepped_down,
            HeartbeatEvent::Reconnected => return,
        };
        *self.heartbeat_events.lock().entry(name).or_default() += 1;
    }

    /// Appends these metrics to the page.
    pub(crate) fn render(&self, page: &mut MetricsPage) {
        let summary = |page: &mut MetricsPage, name: &str, labels: &str, times: &RequestTimes| {
            page.series(&format!("{name}_sum"), labels, seconds(times.micros));
            page.series(&format!("{name}_count"), labels, times.count);
        };
        let cycles = self.cycles.lock();
        let name = "hathi_ha_cycle_seconds";
        page.header("summary", name, "Duration of one cycle of the HA loop.");
        summary(page, name, "", &cycles);
        let name = "hathi_ha_cycle_seconds_longest";
        page.gauge(name, "Longest cycle since the agent started.", seconds(cycles.longest));
        drop(cycles);
        self.render_checks(page);

        let store = self.store.lock();
        let name = "hathi_dcs_request_seconds";
        page.header("summary", name, "Duration of requests to the store, failed or not.");
        for (operation, times) in store.iter() {
            summary(page, name, &format!(",operation=\"{operation}\""), times);
        }
        let name = "hathi_dcs_request_seconds_longest";
        page.header("gauge", name, "Longest request to the store since the agent started.");
        for (operation, times) in store.iter() {
            page.series(name, &format!(",operation=\"{operation}\""), seconds(times.longest));
        }
        drop(store);

        let name = "hathi_dcs_errors_total";
        page.header("counter", name, "Failed requests to the store, by kind of error.");
        for ((operation, kind), count) in self.errors.lock().iter() {
            page.series(name, &format!(",operation=\"{operation}\",error=\"{kind}\""), count);
        }
        let name = "hathi_tasks_total";
        page.header("counter", name, "Promotions, demotions and other long tasks begun.");
        for (task, count) in self.tasks.lock().iter() {
            page.series(name, &format!(",task=\"{task}\""), count);
        }

        let name = "hathi_fast_failover_events_total";
        let help =
            "What this member did, or would have done, about a silent primary or silent standbys.";
        page.header("counter", name, help);
        for event in HEARTBEAT_EVENTS {
            let count = self.heartbeat_events.lock().get(event).copied().unwrap_or(0);
            page.series(name, &format!(",event=\"{event}\""), count);
        }

        let name = "hathi_switchover_step_seconds";
        let help =
            "Duration of each step of the planned changes of the leader that this member began.";
        page.header("summary", name, help);
        for (step, times) in HandoverStep::ALL.into_iter().zip(self.handovers.lock().iter()) {
            summary(page, name, &format!(",step=\"{}\"", step.as_str()), times);
        }
    }
}

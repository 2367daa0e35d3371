//! Metrics of the agent's own work: cycles, DCS requests, and tasks.
//! The agent records them, and only `/metrics` reads them. (REST-469)

use crate::metrics::http_metrics::seconds;
use hathi_model::handover::{HandoverStep, HandoverTimes};
use hathi_model::heartbeat::HeartbeatEvent;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// Limit of different names of tasks; the code has fewer.
const MAX_TASK_SERIES: usize = 200;
/// Each series exists from the start, so that its first event is an increase.
const HEARTBEAT_EVENTS: [&str; 4] = ["revoked", "would_revoke", "isolated", "stepped_down"];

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
}

impl AgentMetrics {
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
    /// all members counts each change once. (REST-506)
    pub fn record_handover(&self, times: HandoverTimes) {
        for (step, (_, ms)) in self.handovers.lock().iter_mut().zip(times.steps()) {
            step.add(Duration::from_millis(ms));
        }
    }

    /// Records an event of fast failover. (REST-571)
    pub fn record_heartbeat_event(&self, event: &HeartbeatEvent) {
        let [revoked, would_revoke, isolated, stepped_down] = HEARTBEAT_EVENTS;
        let name = match event {
            HeartbeatEvent::Revoked(_) => revoked,
            HeartbeatEvent::WouldRevoke(_) => would_revoke,
            HeartbeatEvent::Isolated => isolated,
            HeartbeatEvent::SteppedDown => stepped_down,
            HeartbeatEvent::Reconnected => return,
        };
        *self.heartbeat_events.lock().entry(name).or_default() += 1;
    }

    /// Appends these metrics to the page.
    pub fn render(&self, labels: &str, out: &mut String) {
        let write_header = |out: &mut String, name: &str, kind: &str, help: &str| {
            let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        };
        let write_summary = |out: &mut String, name: &str, labels: &str, times: &RequestTimes| {
            let (sum, count) = (seconds(times.micros), times.count);
            let _ = writeln!(out, "{name}_sum{{{labels}}} {sum}\n{name}_count{{{labels}}} {count}");
        };
        let cycles = self.cycles.lock();
        write_header(
            out,
            "hathi_ha_cycle_seconds",
            "summary",
            "Duration of one cycle of the HA loop.",
        );
        write_summary(out, "hathi_ha_cycle_seconds", labels, &cycles);
        let name = "hathi_ha_cycle_seconds_longest";
        write_header(out, name, "gauge", "Longest cycle since the agent started.");
        let _ = writeln!(out, "{name}{{{labels}}} {}", seconds(cycles.longest));
        drop(cycles);

        let store = self.store.lock();
        write_header(
            out,
            "hathi_dcs_request_seconds",
            "summary",
            "Duration of requests to the DCS, failed or not.",
        );
        for (operation, times) in store.iter() {
            let labels = format!("{labels},operation=\"{operation}\"");
            write_summary(out, "hathi_dcs_request_seconds", &labels, times);
        }
        let name = "hathi_dcs_request_seconds_longest";
        write_header(out, name, "gauge", "Longest request to the DCS since the agent started.");
        for (operation, times) in store.iter() {
            let longest = seconds(times.longest);
            let _ = writeln!(out, "{name}{{{labels},operation=\"{operation}\"}} {longest}");
        }
        drop(store);

        let name = "hathi_dcs_errors_total";
        write_header(out, name, "counter", "Failed requests to the DCS, by kind of error.");
        for ((operation, kind), count) in self.errors.lock().iter() {
            let more = format!("operation=\"{operation}\",error=\"{kind}\"");
            let _ = writeln!(out, "{name}{{{labels},{more}}} {count}");
        }
        let name = "hathi_tasks_total";
        let help = "Promotions, demotions and other long tasks begun.";
        write_header(out, name, "counter", help);
        for (task, count) in self.tasks.lock().iter() {
            let more = format!("task=\"{task}\"");
            let _ = writeln!(out, "{name}{{{labels},{more}}} {count}");
        }

        let name = "hathi_fast_failover_events_total";
        write_header(
            out,
            name,
            "counter",
            "What this node did, or would have done, about a silent primary or silent standbys.",
        );
        for event in HEARTBEAT_EVENTS {
            let count = self.heartbeat_events.lock().get(event).copied().unwrap_or(0);
            let _ = writeln!(out, "{name}{{{labels},event=\"{event}\"}} {count}");
        }

        let name = "hathi_switchover_step_seconds";
        let help =
            "Duration of each step of the planned changes of the leader that this node began.";
        write_header(out, name, "summary", help);
        for (step, times) in HandoverStep::ALL.into_iter().zip(self.handovers.lock().iter()) {
            write_summary(out, name, &format!("{labels},step=\"{}\"", step.as_str()), times);
        }
    }
}

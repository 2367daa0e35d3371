//! Publishes the status of each cycle to the REST API and to the log.

use crate::active_config::ActiveConfig;
use chrono::Utc;
use hathi_api::{AgentMetrics, Snapshot};
use hathi_config::LogControl;
use hathi_dcs::{ClusterView, Dcs, Deadline, Freshness, Millis, Version, boottime};
use hathi_ha::{DecisionLog, Events};
use hathi_model::client_sessions::ConnectionUse;
use hathi_model::decision::{DecisionEntry, Reason};
use hathi_model::event::Event;
use hathi_model::heartbeat::HeartbeatEvent;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::ports::Publish;
use hathi_model::status::LoopStatus;
use hathi_model::wraparound::CounterAge;
use hathi_rest::config_hash;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Time limit in milliseconds for reading the DCS outside of a cycle. If the read fails, the next cycle shows
/// the change.
const READ_LIMIT_MS: u64 = 1_000;

/// Updates the snapshot, and logs each change once.
pub struct Publisher {
    snapshot: watch::Sender<Arc<Snapshot>>,
    status_log: StatusLog,
    log: Arc<dyn LogControl>,
    /// The logged warnings that still apply.
    logged_warnings: Mutex<Vec<String>>,
    last_read: Mutex<Millis>,
    /// The version of `/config` that was reported as unreadable.
    unreadable: Mutex<Option<Version>>,
    /// The `/config` that the last cycle read, and its hash.
    last_config: Mutex<(Arc<serde_json::Map<String, Value>>, u32)>,
    events: Events,
    configuration: Mutex<Weak<ActiveConfig>>,
    decision_log: Arc<DecisionLog>,
    agent_metrics: Arc<AgentMetrics>,
}

impl Publisher {
    /// Returns the publisher, and the REST API's end of the channel of snapshots. `deduplicates`:
    /// see [`StatusLog`].
    pub fn new(
        first: Snapshot,
        deduplicates: bool,
        log: Arc<dyn LogControl>,
        events: Events,
    ) -> (Self, watch::Receiver<Arc<Snapshot>>) {
        let (decision_log, agent_metrics) =
            (first.decision_log.clone(), first.agent_metrics.clone());
        let (snapshot, reader) = watch::channel(Arc::new(first));
        let publisher = Self {
            snapshot,
            status_log: StatusLog::new(deduplicates),
            log,
            logged_warnings: Mutex::default(),
            last_read: Mutex::default(),
            unreadable: Mutex::default(),
            last_config: Mutex::default(),
            events,
            configuration: Mutex::new(Weak::new()),
            decision_log,
            agent_metrics,
        };
        (publisher, reader)
    }

    /// Sets whether equal status lines of successive cycles are logged once.
    pub fn set_deduplication(&self, is_wanted: bool) {
        self.status_log.deduplicates.store(is_wanted, Ordering::Relaxed);
    }

    /// Names this member, its role and its timeline in the log.
    fn describe_member(&self) {
        let member = {
            let snapshot = self.snapshot.borrow();
            let timeline = match &snapshot.postgres.server {
                ServerStatus::Primary { timeline, .. } => Some(*timeline),
                ServerStatus::Standby(standby) => Some(standby.timeline),
                ServerStatus::Down | ServerStatus::Starting | ServerStatus::Unresponsive(_) => None,
            };
            [
                ("cluster", Value::from(snapshot.settings.scope.as_str())),
                ("member", snapshot.settings.me.as_str().into()),
                ("role", snapshot.postgres.role.as_str().into()),
                ("timeline", timeline.map(|timeline| timeline.0).into()),
            ]
        };
        let member = member.into_iter().filter(|(_, value)| !value.is_null());
        self.log.describe(member.map(|(name, value)| (name.to_owned(), value)).collect());
    }

    /// Sets the configuration whose cache file is kept up to date.
    pub fn set_configuration(&self, configuration: &Arc<ActiveConfig>) {
        *self.configuration.lock() = Arc::downgrade(configuration);
    }

    /// Counts a decision for `/metrics`.
    fn count_decision(&self, decision: &DecisionEntry) {
        self.agent_metrics.record_cycle(Duration::from_millis(decision.took_ms));
        if let Some(task) = &decision.started {
            self.agent_metrics.record_task(task);
        }
    }

    /// Warns once about each version of `/config` that cannot be read.
    fn warn_of_configuration(&self, view: &ClusterView) {
        let mut logged = self.unreadable.lock();
        if *logged != view.unreadable_config && view.unreadable_config.is_some() {
            tracing::warn!(
                "/config holds no JSON mapping: what was read before stays in force; write a correct one \
                 (PUT /config)"
            );
        }
        *logged = view.unreadable_config;
    }

    /// Returns the hash of the `/config` whose effect this cycle has observed. A cycle observes PostgreSQL before it
    /// applies a change, so another cycle has to publish what waits for a restart.
    fn observed_config(&self, view: &ClusterView) -> Option<u32> {
        let (document, mut last) = (&view.config.as_ref()?.value, self.last_config.lock());
        let read =
            if Arc::ptr_eq(&last.0, document) { last.1 } else { config_hash::compute(document) };
        let (_, before) = std::mem::replace(&mut *last, (document.clone(), read));
        if before != read {
            self.events.post(Event::Poke("a new configuration"));
        }
        Some(before)
    }

    /// Changes the snapshot and notifies its readers.
    pub fn change(&self, change: impl FnOnce(&mut Snapshot)) {
        let mut ended = None;
        self.snapshot.send_modify(|snapshot| {
            let snapshot = Arc::make_mut(snapshot);
            let before = snapshot.completed_handover.clone();
            change(snapshot);
            ended = snapshot.own_handover_since(before.as_deref());
        });
        if let Some(done) = ended {
            self.agent_metrics.record_handover(done.times);
            let steps: Vec<_> =
                done.times.steps().map(|(step, ms)| format!("{} {ms} ms", step.as_str())).collect();
            tracing::info!(
                "{} to {}: no writes for {} ms ({})",
                done.reason,
                done.to.name,
                done.times.without_writes_ms(),
                steps.join(", ")
            );
        }
    }

    /// Records the end of the postmaster, so that the API's answers change now, not with the next
    /// cycle.
    pub fn postmaster_ended(&self) {
        self.change(|snapshot| {
            snapshot.postgres.alive = false;
            snapshot.postgres.server = ServerStatus::Down;
            snapshot.postgres.is_primary = false;
            snapshot.observed_at = boottime();
        });
    }

    /// Records that PostgreSQL disconnects its clients from now on, so that no new ones are sent
    /// here.
    pub fn stop_begins(&self) {
        self.change(|snapshot| snapshot.stopping_at = Some(boottime()));
    }

    /// Changes one field, and wakes the readers only if its value is new.
    fn set<T: PartialEq>(&self, value: T, get: fn(&Snapshot) -> &T, set: fn(&mut Snapshot, T)) {
        self.snapshot.send_if_modified(|snapshot| {
            let is_new = *get(snapshot) != value;
            if is_new {
                set(Arc::make_mut(snapshot), value);
            }
            is_new
        });
    }

    /// Shows the configured values that PostgreSQL refuses.
    pub fn set_refused_settings(&self, refusals: &[String]) {
        self.set(refusals.to_vec(), |it| &it.refused_settings, |it, new| it.refused_settings = new);
    }

    /// Shows the users whose configured password is not in force yet.
    pub fn set_awaited_passwords(&self, users: &[&'static str]) {
        self.set(users.to_vec(), |it| &it.awaited_passwords, |it, new| it.awaited_passwords = new);
    }

    /// Shows the addresses of the members of all Citus groups to the allowlist.
    pub fn set_citus_api_urls(&self, urls: BTreeSet<String>) {
        self.set(Arc::new(urls), |it| &it.citus_api_urls, |it, new| it.citus_api_urls = new);
    }

    /// Shows the ages of a primary's oldest IDs.
    pub fn set_counter_ages(&self, ages: Option<[CounterAge; 2]>) {
        self.set(ages, |it| &it.counter_ages, |it, new| it.counter_ages = new);
    }

    /// Shows how many connections the clients have taken.
    pub fn set_connection_use(&self, connections: Option<ConnectionUse>) {
        self.set(connections, |it| &it.connection_use, |it, new| it.connection_use = new);
    }

    /// Wakes no reader unless the status changes.
    pub fn change_archive(&self, change: impl FnOnce(&mut hathi_model::archive::ArchiveStatus)) {
        self.snapshot.send_if_modified(|snapshot| {
            let mut status = snapshot.archive;
            change(&mut status);
            let is_new = snapshot.archive != status;
            if is_new {
                Arc::make_mut(snapshot).archive = status;
            }
            is_new
        });
    }

    /// True once a view has been published.
    pub fn has_view(&self) -> bool {
        self.snapshot.borrow().last_view.is_some()
    }

    /// Reads the DCS and shows the result at once. The cycles do so when they end, some tenths of a second
    /// later.
    pub async fn publish_cluster(&self, dcs: &dyn Dcs) {
        let requested_at = boottime();
        if let Ok(view) =
            dcs.load(Freshness::Latest, Deadline(requested_at.plus(READ_LIMIT_MS))).await
        {
            self.change(|snapshot| {
                snapshot.set_view(Some((Arc::new(view), boottime())), requested_at);
                snapshot.dcs_last_seen = Utc::now().timestamp();
            });
        }
    }

    /// Takes over an observation that was made on request, and when it began.
    pub fn set_observation(&self, postgres: &Observation, began: Millis) {
        self.change(|snapshot| snapshot.set_postgres(postgres, began));
    }
}

/// Logs the status lines of the cycles.
struct StatusLog {
    /// Log a status line only if the cycle before had another one.
    deduplicates: AtomicBool,
    /// The last status line, and the rules that led to it.
    last: Mutex<(String, Vec<String>)>,
}

impl StatusLog {
    fn new(deduplicates: bool) -> Self {
        Self { deduplicates: AtomicBool::new(deduplicates), last: Mutex::default() }
    }

    fn write(&self, line: &str, reasons: &[Reason]) {
        // Two steps of one cycle may give the same reason.
        let mut seen = std::collections::HashSet::new();
        let why = reasons.iter().map(|reason| reason.why.as_str());
        let why: Vec<&str> = why.filter(|why| seen.insert(*why)).collect();
        let rules: Vec<String> = reasons.iter().map(|reason| reason.rule.to_string()).collect();
        let mut last = self.last.lock();
        let (same_line, same_rules) = (last.0 == line, last.1 == rules);
        if !same_line || !self.deduplicates.load(Ordering::Relaxed) {
            tracing::info!(target: "hathi::cycle", "{line}");
        }
        tracing::debug!(target: "hathi::cycle", rules = rules.join(" "), reasons = why.join("; "), "{line}");
        if !(why.is_empty() || (same_line && same_rules)) {
            // The reasons are new, even if the status line is the same.
            tracing::info!(target: "hathi::reason", "{}", why.join("; "));
        }
        *last = (line.to_owned(), rules);
    }
}

/// Logs everything about one cycle at debug level.
fn log_decision(decision: &DecisionEntry) {
    tracing::debug!(
        target: "hathi::decision",
        number = decision.number,
        took_ms = decision.took_ms,
        woken_by = decision.woken_by.join(", "),
        ended = decision.ended.as_ref().map(ToString::to_string),
        lock = decision.describe_lock(),
        role = %decision.role,
        state = %decision.state,
        started = decision.started.as_deref(),
        "{}",
        decision.line
    );
}

impl Publisher {
    /// Logs each warning once, for as long as it applies.
    fn log_warnings(&self, reasons: &[Reason]) {
        let warnings = reasons.iter().filter(|reason| reason.is_warning);
        let now: Vec<String> = warnings.map(|reason| reason.why.clone()).collect();
        let mut logged = self.logged_warnings.lock();
        for line in now.iter().filter(|line| !logged.contains(line)) {
            tracing::warn!(target: "hathi::cycle", "{line}");
        }
        *logged = now;
    }
}

impl Publish for Publisher {
    fn publish(&self, mut status: LoopStatus) {
        let of_cycle = status.view.as_ref().filter(|_| status.decision.is_some());
        let config_hash = of_cycle.and_then(|(view, _)| self.observed_config(view));
        if let Some(decision) = status.decision.take() {
            log_decision(&decision);
            self.count_decision(&decision);
            self.decision_log.add(decision);
        }
        if let Some((view, _)) = &status.view {
            self.warn_of_configuration(view);
        }
        let read_at = status.view.as_ref().map(|(_, at)| *at);
        let is_new_read = {
            let mut last = self.last_read.lock();
            let is_new = read_at.is_some_and(|at| at > *last);
            *last = read_at.unwrap_or(*last).max(*last);
            is_new
        };
        let status = Arc::new(status);
        self.change(|snapshot| {
            snapshot.set_loop_status(status.clone());
            snapshot.config_hash = config_hash.unwrap_or(snapshot.config_hash);
            if is_new_read {
                snapshot.dcs_last_seen = Utc::now().timestamp();
            }
        });
        self.describe_member();
        self.log_warnings(&status.reasons);
        self.status_log.write(&status.line, &status.reasons);
        if let Some(configuration) = self.configuration.lock().upgrade() {
            configuration.update_cache(&status);
        }
    }

    fn report(&self, event: HeartbeatEvent) {
        self.agent_metrics.record_heartbeat_event(&event);
        match &event {
            HeartbeatEvent::Revoked(primary) => {
                tracing::warn!(
                    "fast failover: revoked the leader lock of {primary}, which is silent or confirms no commit"
                );
            }
            HeartbeatEvent::WouldRevoke(primary) => {
                tracing::warn!(
                    "fast failover: would have revoked the leader lock of {primary}, but fast_failover is observe"
                );
            }
            HeartbeatEvent::Stalled(cause) => {
                let why = cause.describe();
                tracing::warn!(
                    "fast failover: no commit passes, because {why}; a standby may take over"
                );
            }
            HeartbeatEvent::Isolated => {
                self.change(|snapshot| snapshot.is_isolated = true);
                tracing::warn!(
                    "fast failover: neither the standbys nor the store answer; clients are turned away"
                );
            }
            HeartbeatEvent::Reconnected => {
                self.change(|snapshot| snapshot.is_isolated = false);
                tracing::info!("fast failover: this member is not cut off any more");
            }
            HeartbeatEvent::SteppedDown => {
                self.change(|snapshot| snapshot.leader_until = None);
                tracing::warn!(
                    "fast failover: stopping PostgreSQL, because another member has probably taken over"
                );
            }
        }
    }

    fn report_copy(&self, origin: &str, is_done: bool) {
        // Other tools search for these words of Patroni's.
        if is_done {
            tracing::info!(target: "hathi::cycle", "bootstrapped {origin}");
        } else {
            tracing::warn!(target: "hathi::cycle", "failed to bootstrap {origin}");
        }
    }

    fn keeps_decisions(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Of equal status lines in successive cycles only the first is logged, unless the operator wants each.
    #[test]
    fn equal_status_lines_are_logged_once_unless_all_are_wanted() {
        for (deduplicates, expected) in [
            (true, ["idle", "busy", "idle"].as_slice()),
            (false, &["idle", "idle", "busy", "idle", "idle"]),
        ] {
            let lines = Lines::default();
            let writer = lines.clone();
            let subscriber = tracing_subscriber::fmt()
                .with_ansi(false)
                .without_time()
                .with_level(false)
                .with_target(false)
                .with_writer(move || writer.clone());
            let log = StatusLog::new(deduplicates);
            tracing::subscriber::with_default(subscriber.finish(), || {
                ["idle", "idle", "busy", "idle", "idle"]
                    .iter()
                    .for_each(|line| log.write(line, &[]));
            });
            let text = String::from_utf8(lines.0.lock().clone()).unwrap();
            assert_eq!(text.lines().map(str::trim).collect::<Vec<_>>(), expected);
        }
    }
}

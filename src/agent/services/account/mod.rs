//! Keeps the cluster's account of itself (`hathi_model::event_log`).
//!
//! The entries follow from the snapshots, and wait in memory until the DCS takes them. Nothing waits for this service, and
//! it writes nothing in the first seconds of an interruption, so it delays no failover. It has no timer while nothing
//! happens.

mod changes;
mod interruptions;

use crate::background_tasks::BackgroundTasks;
use crate::checks::Parts;
use changes::{Changes, Problems};
use chrono::Utc;
use hathi_api::Snapshot;
use hathi_dcs::{DcsError, Deadline, Lsn, boottime};
use hathi_ha::confirmed_position;
use hathi_model::event_log::{self, ClusterEvent, EventKind};
use hathi_model::heartbeat::WalSample;
use hathi_model::observation::SynchronousCommit;
use hathi_postgres::data_dir::atomic_files::list_if_present;
use interruptions::{Alarm, Interruptions};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Time in which further entries join one write.
const WRITE_DELAY: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time limits in milliseconds for a write, and for the last one of an agent.
const WRITE_LIMIT_MS: u64 = 5_000;
const LAST_WRITE_LIMIT_MS: u64 = 500;
/// Notes that wait for the DCS. Further ones are dropped, because the first tell the cause.
const MAX_NOTES: usize = 200;

/// A change of the list that waits for the DCS.
#[derive(Clone, Debug)]
enum Note {
    Entry(Box<ClusterEvent>),
    Problems(Problems),
}

#[derive(Default)]
struct State {
    interruptions: Interruptions,
    changes: Changes,
    notes: Vec<Note>,
}

/// The service of one member.
pub struct Account {
    parts: Arc<Parts>,
    state: Mutex<State>,
    has_notes: Notify,
}

impl Account {
    /// `is_down`: PostgreSQL did not run when the agent began.
    pub fn start(parts: &Arc<Parts>, tasks: &Arc<BackgroundTasks>, is_down: bool) -> Arc<Self> {
        let account = Arc::new(Self {
            parts: parts.clone(),
            state: Mutex::default(),
            has_notes: Notify::new(),
        });
        tasks.spawn("events", account.clone().watch(is_down));
        tasks.spawn("writer of events", account.clone().write_all());
        account
    }

    /// Writes what is left when the agent ends, such as the stop of its primary.
    pub async fn finish(&self) {
        let open = self.state.lock().interruptions.tell();
        self.add(open);
        let _ = self.write(LAST_WRITE_LIMIT_MS).await;
    }

    fn add(&self, entries: impl IntoIterator<Item = ClusterEvent>) {
        for entry in entries {
            let is_failure = matches!(
                entry.kind,
                EventKind::Failover | EventKind::Crash | EventKind::Interruption
            );
            // A request has no text, and an old entry is one that the store has lost.
            let is_new = entry.ended_at.is_none_or(|end| (Utc::now() - end).num_minutes() == 0);
            if is_failure && is_new && !entry.what.is_empty() {
                tracing::warn!("{}", entry.text());
            }
            self.note(Note::Entry(Box::new(entry)));
        }
    }

    fn note(&self, note: Note) {
        let notes = &mut self.state.lock().notes;
        if notes.len() < MAX_NOTES {
            notes.push(note);
        }
        self.has_notes.notify_one();
    }

    async fn watch(self: Arc<Self>, is_down: bool) {
        if is_down {
            let wal = self.parts.postgres.settings().data_dir.join("pg_wal");
            let written = hathi_disk::on_disk(move || {
                let files = list_if_present(&wal)?.into_iter().filter_map(|it| it.metadata().ok());
                Ok(files.filter(|it| it.is_file()).filter_map(|it| it.modified().ok()).max())
            });
            let written = written.await.ok().flatten();
            self.state.lock().interruptions.down_since = written.map(Into::into);
        }
        let mut snapshots = self.parts.snapshots.clone();
        let (mut alarm, mut awaited, mut was_isolated) = (None, None, false);
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            // The isolation ends only some rounds after commits pass again.
            if !std::mem::replace(&mut was_isolated, snapshot.is_isolated) && was_isolated {
                alarm.get_or_insert(Alarm::Isolation);
            }
            let (entries, problems, pause) = {
                let State { interruptions, changes, .. } = &mut *self.state.lock();
                let (mut entries, problems) = changes.observe(&snapshot, alarm, Utc::now());
                let is_ending = self.parts.events.is_shutdown();
                entries.extend(interruptions.observe(&snapshot, alarm.take(), is_ending));
                (entries, problems, interruptions.pause_before_probe(&snapshot))
            };
            self.add(entries);
            problems.into_iter().for_each(|problems| self.note(Note::Problems(problems)));
            awaited = awaited.filter(|_| pause.is_some());
            // Many snapshots in a row must not postpone the probe.
            if let Some(pause) = pause {
                let failed_at = boottime();
                sleep(pause).await;
                if self.do_commits_pass(&snapshot, &mut awaited).await {
                    self.state.lock().interruptions.on_commits_pass(failed_at);
                }
                continue;
            }
            tokio::select! {
                changed = snapshots.changed() => if changed.is_err() { return },
                () = self.parts.postgres.monitor.crashes.notified() => alarm = Some(Alarm::Crash),
                Ok((cause, ms)) = snapshot.heartbeats.next_stall() => alarm = Some(Alarm::Stall(cause, ms)),
                requests = snapshot.requests.take() => self.add(requests),
            }
        }
    }

    /// True if the local server is a primary whose commits end. `awaited`: the position that the standbys have to confirm.
    async fn do_commits_pass(&self, snapshot: &Snapshot, awaited: &mut Option<Lsn>) -> bool {
        let postgres = &self.parts.postgres;
        // The agent's own session passes a lock-out, and no client's does.
        let is_closed = postgres.server.is_busy() || postgres.config_files.is_locked_out();
        if is_closed || snapshot.heartbeats.is_stalled() {
            return false;
        }
        let sample = postgres.monitor.sample_wal(Deadline::in_ms(1_000)).await;
        // The crashes so far belong to this interruption.
        let _ = futures::FutureExt::now_or_never(postgres.monitor.crashes.notified());
        let WalSample::Primary { flushed, names, confirmed, .. } = sample else { return false };
        snapshot.postgres.replication.commit == SynchronousCommit::Local
            || confirmed_position(&names, flushed, confirmed)
                >= Some(*awaited.get_or_insert(flushed))
    }

    async fn write_all(self: Arc<Self>) {
        loop {
            self.has_notes.notified().await;
            while !self.state.lock().notes.is_empty() {
                sleep(WRITE_DELAY).await;
                let view = self.parts.snapshots.borrow().view.clone();
                let has_store = view.is_some_and(|(view, _)| event_log::has_cluster(&view));
                if !has_store || self.state.lock().interruptions.is_young(boottime()) {
                    sleep(WRITE_DELAY * 4).await;
                } else if let Err(error) = self.write(WRITE_LIMIT_MS).await {
                    tracing::debug!("the events are not stored yet: {error}");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn write(&self, limit_ms: u64) -> Result<(), DcsError> {
        let notes = self.state.lock().notes.clone();
        if notes.is_empty() {
            return Ok(());
        }
        let change = |events: &mut Vec<ClusterEvent>| {
            for note in &notes {
                match note {
                    Note::Entry(entry) => event_log::add(events, (**entry).clone()),
                    Note::Problems(problems) => problems.apply(events),
                }
            }
            changes::end_problems_of_removed(events);
        };
        event_log::update(&*self.parts.dcs, Utc::now(), Deadline::in_ms(limit_ms), change).await?;
        // The last write of an agent may run beside another one.
        let waiting = &mut self.state.lock().notes;
        waiting.drain(..notes.len().min(waiting.len()));
        Ok(())
    }
}

//! Stops the server step by step.

use futures::StreamExt;
use futures::stream::BoxStream;
use hathi_dcs::{Deadline, Millis, State, boottime};
use hathi_model::effects::{AbandonedReceivers, StopMode, StopProgress, StopRequest};
use hathi_model::observation::ControlState;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::callbacks::{CallbackAction, CallbackRunner};
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::monitor::Monitor;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::stop_watcher::{StopPhase, StopWatcher, TOLERATED_DELAY_MS};
use hathi_postgres_server::supervisor::{PostmasterHooks, Supervisor, wait_for_exit};
use hathi_postgres_server::waldump::announced_position;
use hathi_process::{
    PidFile, Postmaster, ProcessId, children, descendants, is_auxiliary, is_one_of, title,
};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Limit in milliseconds for waits that should have none.
const NO_LIMIT_MS: u64 = 24 * 3600 * 1000;
/// Polling interval for the control file and the child processes during the first seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Polling interval afterwards, because archiving may take hours.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The first `server_version_num` whose CHECKPOINT can also write unlogged tables.
const FIRST_VERSION_WITH_FLUSH_UNLOGGED: u32 = 190_000;

/// Most checkpoints before one stop.
const MAX_CHECKPOINTS: u32 = 3;
/// Duration in milliseconds of a checkpoint after which no other one is worth its time.
const SHORT_CHECKPOINT_MS: u64 = 1_000;

/// Time in milliseconds after which an immediate stop kills the server. The postmaster itself kills its children after
/// five seconds, so it does not work by then.
const KILL_DELAY_MS: u64 = 7_000;
/// Time in milliseconds in which a process that runs has left an immediate stop.
const QUIT_MS: u64 = 200;
/// Time in milliseconds after which a killed postmaster that still exists is reported.
const KILLED_REPORT_MS: u64 = 2_000;
/// Time for which the WAL senders outlive the rest of a killed server.
const SENDER_GRACE: Duration = Duration::from_millis(200);

/// Number of fast stops whose duration is kept.
const MAX_FAST_STOPS: usize = 8;

/// Stops the server, and knows what delays the stop.
pub struct Stopper {
    pub server: Arc<ServerState>,
    pub callbacks: Arc<CallbackRunner>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub monitor: Arc<Monitor>,
    pub hooks: Arc<PostmasterHooks>,
    pub memory: StopperMemory,
}

/// What the stopper knows of the last stops.
#[derive(Default)]
pub struct StopperMemory {
    /// Durations of the last fast stops.
    fast_stops: Mutex<VecDeque<u64>>,
    /// The process that a stop waits for.
    waits_for: Mutex<Option<String>>,
    abandoned: Mutex<AbandonedReceivers>,
}

impl Stopper {
    /// Stops the server in a task of its own, which continues even if the steps are not read.
    pub fn stop_server(self: &Arc<Self>, how: StopRequest) -> BoxStream<'static, StopProgress> {
        self.abandon_receivers(&AbandonedReceivers::default());
        // At most four steps are ever sent.
        let (steps, reader) = mpsc::channel(4);
        let stopper = self.clone();
        hathi_tasks::spawn(async move {
            let last = {
                let _busy = stopper.server.mark_busy();
                stopper.run_stop(how, &steps).await
            };
            // The reader may have gone away.
            let _ = steps.send(last).await;
        });
        futures::stream::unfold(reader, |mut reader| async move {
            reader.recv().await.map(|step| (step, reader))
        })
        .boxed()
    }

    pub fn abandon_receivers(&self, receivers: &AbandonedReceivers) {
        self.memory.abandoned.lock().clone_from(receivers);
    }

    async fn run_stop(&self, how: StopRequest, steps: &mpsc::Sender<StopProgress>) -> StopProgress {
        self.supervisor.record_stop();
        let settings = self.server.settings();
        let restarting = self.server.state() == State::Restarting;
        // The signal to a known postmaster must not wait for the disk.
        if self.supervisor.postmaster().is_none()
            && let Some(file) = PidFile::read(&settings.data_dir).filter(|file| file.pid < 0)
            && ProcessId::of(-file.pid).is_some()
        {
            return StopProgress::Failed(
                "a single-user backend works on the data directory".into(),
            );
        }
        let Some(postmaster) = self.supervisor.find_postmaster().await else {
            if !restarting {
                self.server.set_state(State::Stopped);
            }
            return StopProgress::Stopped;
        };
        let began = boottime();
        let starting = self.server.state() == State::Starting;
        // Clients are served until the signal is sent, so the state changes only then.
        if !how.prepared {
            self.prepare_server_stop(&how, &postmaster).await;
            self.run_before_stop(&how, &postmaster).await;
        }
        let mut watcher = match how.mode {
            StopMode::Fast if !starting => {
                let by = how.immediate_at.map_or_else(|| Deadline::in_ms(1_000), Deadline);
                let by = by.earlier(Deadline::in_ms(1_000));
                Some(StopWatcher::of(&self.supervisor, how.wait_for.clone(), restarting, by).await)
            }
            StopMode::Fast | StopMode::Immediate => None,
        };
        let clients = watcher.as_ref().map(StopWatcher::clients).unwrap_or_default();
        if !restarting {
            self.server.set_state(State::Stopping);
        }
        (self.hooks.on_stop)(); // The health checks fail from here on.
        self.supervisor.session.close();
        let signal = match how.mode {
            StopMode::Fast => Signal::INT,
            StopMode::Immediate => Signal::QUIT,
        };
        let sent = match postmaster.signal(signal) {
            Ok(sent) => sent,
            Err(why) => {
                self.server.set_state(State::StopFailed);
                return StopProgress::Failed(why);
            }
        };
        tracing::debug!(target: "hathi::step", "the signal to stop is sent");
        let clients = Arc::new(clients);
        let mut watch = StopState { safe: false, shut_down: false, since: boottime(), clients };
        let mut signalled = how.mode;
        let mut kill_at = match how.mode {
            StopMode::Fast => None,
            StopMode::Immediate => {
                let latest = boottime().plus(KILL_DELAY_MS);
                Some(how.immediate_at.map_or(latest, |at| at.min(latest)))
            }
        };
        let (mut report_kill_at, mut children_due) = (None, Some(boottime().plus(QUIT_MS)));
        let mut tick = POLL_INTERVAL;
        let exit = wait_for_exit(&postmaster);
        tokio::pin!(exit);
        loop {
            tokio::select! {
                biased;
                () = &mut exit => break,
                () = tokio::time::sleep(tick) => {}
            }
            let is_long = boottime().since(watch.since) >= 5_000;
            tick = if is_long { SLOW_POLL_INTERVAL } else { POLL_INTERVAL };
            self.report_progress(&postmaster, signalled, &mut watch, steps).await;
            let now = boottime();
            if signalled == StopMode::Fast {
                watcher = self.check_stragglers(watcher, &postmaster, &watch, now).await;
            }
            let is_stuck = watcher.as_ref().is_some_and(|watcher| watcher.is_stuck);
            let late = how.immediate_at.is_some_and(|at| now >= at);
            if signalled == StopMode::Fast && (late || is_stuck) {
                tracing::warn!("the stop takes too long; stopping immediately");
                signalled = StopMode::Immediate;
                // Wait for the same time again, then kill.
                kill_at = Some(now.plus(now.since(began).clamp(500, KILL_DELAY_MS)));
                if let Err(why) = postmaster.signal(Signal::QUIT) {
                    self.server.set_state(State::StopFailed);
                    return StopProgress::Failed(why);
                }
            }
            // A process that is stopped by a signal acts on no other one but SIGKILL.
            let mut is_frozen = || {
                let is_stopped = |id: &ProcessId| id.alive().is_some_and(|it| it.state == 'T');
                postmaster.is_frozen()
                    || children_due.take_if(|at| now >= *at).is_some()
                        && hathi_process::children(postmaster.id.pid).iter().any(is_stopped)
            };
            if kill_at.take_if(|at| now >= *at || is_frozen()).is_some() {
                tracing::warn!("the immediate stop takes too long; killing");
                kill_tree(&postmaster).await;
                report_kill_at = Some(now.plus(KILLED_REPORT_MS));
            }
            if report_kill_at.take_if(|at| now >= *at).is_some() {
                let _ = steps.send(StopProgress::Killed).await;
            }
        }
        *self.memory.waits_for.lock() = None;
        self.report_progress(&postmaster, signalled, &mut watch, steps).await;
        if !watch.safe {
            let _ = steps.send(StopProgress::SafePoint).await;
        }
        if !restarting {
            self.server.set_state(State::Stopped);
            if sent {
                self.callbacks.run_callback(CallbackAction::Stop);
            }
        }
        StopProgress::Stopped
    }

    /// Runs the checkpoint that comes before the script and the signal.
    pub async fn prepare_server_stop(&self, how: &StopRequest, postmaster: &Postmaster) {
        if how.checkpoint && how.mode == StopMode::Fast && self.server.state() != State::Starting {
            let work = self.checkpoint_before_stop(how, postmaster);
            self.report_if_slow("a checkpoint", work).await;
        }
    }

    /// Checks what the stop waits for, and ends what need not be waited for.
    async fn check_stragglers(
        &self,
        watcher: Option<StopWatcher>,
        postmaster: &Postmaster,
        watch: &StopState,
        now: Millis,
    ) -> Option<StopWatcher> {
        let phase = match (watch.safe, watch.shut_down) {
            (_, true) => StopPhase::Rest,
            (true, false) => StopPhase::Senders,
            (false, false) => StopPhase::Clients,
        };
        let mut watcher = watcher?;
        if !watcher.is_due(phase, now) {
            return Some(watcher);
        }
        let pid = postmaster.id.pid;
        watcher.abandoned.clone_from(&self.memory.abandoned.lock());
        let checked = run_blocking(move || {
            let text = watcher.check(pid, now);
            (watcher, text)
        });
        let (watcher, text) = checked.await?;
        *self.memory.waits_for.lock() = text;
        Some(watcher)
    }

    /// Reports the steps that were reached since the last call.
    async fn report_progress(
        &self,
        postmaster: &Postmaster,
        mode: StopMode,
        watch: &mut StopState,
        steps: &mpsc::Sender<StopProgress>,
    ) {
        let pid = postmaster.id.pid;
        let clients = watch.clients.clone();
        if !watch.safe && run_blocking(move || serves_no_client(pid, &clients)).await == Some(true)
        {
            watch.safe = true;
            self.record_fast_stop(mode, watch.since);
            let _ = steps.send(StopProgress::SafePoint).await;
        }
        if watch.shut_down || mode == StopMode::Immediate {
            return;
        }
        let settings = self.server.settings();
        let Some(control) = self.data_dir.control_file(Deadline::in_ms(2000)).await else { return };
        if control.state != ControlState::ShutDown {
            return;
        }
        watch.shut_down = true;
        if !watch.safe {
            watch.safe = true;
            self.record_fast_stop(mode, watch.since);
            let _ = steps.send(StopProgress::SafePoint).await;
        }
        let archives = self.monitor.last_known().row.is_some_and(|row| row.archive_mode != "off");
        let checkpoint = control.checkpoint;
        let previous = if archives {
            let limit = Deadline::in_ms(2000);
            announced_position(&settings, control.checkpoint_timeline, checkpoint, limit).await
        } else {
            checkpoint
        };
        let _ = steps.send(StopProgress::ShutDown { checkpoint, previous }).await;
    }

    /// Records how long a fast stop took until no client was served any more.
    fn record_fast_stop(&self, mode: StopMode, since: Millis) {
        if mode == StopMode::Fast {
            let mut last = self.memory.fast_stops.lock();
            last.truncate(MAX_FAST_STOPS - 1);
            last.push_front(boottime().since(since));
        }
    }

    /// Returns the longest duration of the last fast stops, in milliseconds.
    pub fn longest_fast_stop(&self) -> Option<u64> {
        self.memory.fast_stops.lock().iter().max().copied()
    }

    /// Runs a checkpoint before the stop. An error does not prevent the stop.
    async fn checkpoint_before_stop(&self, how: &StopRequest, postmaster: &Postmaster) {
        let by = how.immediate_at.map_or_else(|| Deadline::in_ms(NO_LIMIT_MS), Deadline);
        let version = self.monitor.last_known().row.map(|row| row.details.server_version);
        let work = self.run_checkpoints(checkpoint_before_shutdown(version), by);
        tokio::select! {
            result = work => if let Err(why) = result {
                tracing::warn!("checkpoint before the stop: {why}");
            },
            () = wait_for_exit(postmaster) => {}
        }
    }

    /// Runs checkpoints until one is short. What clients change during a long checkpoint is left to the next one,
    /// and no client is served during the last, that of the shutdown.
    async fn run_checkpoints(&self, command: &str, by: Deadline) -> Result<(), String> {
        let mut last_ms = u64::MAX;
        for _ in 0..MAX_CHECKPOINTS {
            let began = boottime();
            self.supervisor.run_checkpoint_command(command, by).await?;
            let took_ms = boottime().since(began);
            // A server that changes as much as it writes gains nothing by another one.
            if took_ms < SHORT_CHECKPOINT_MS || took_ms > last_ms / 2 {
                break;
            }
            last_ms = took_ms;
        }
        Ok(())
    }

    /// Runs the script `before_stop` and waits for it. Its exit code is only logged.
    pub async fn run_before_stop(&self, how: &StopRequest, postmaster: &Postmaster) {
        let Some(text) = self.server.settings().before_stop.clone() else { return };
        // The script may wait for the server, which an immediate stop must not do.
        let limit_ms = if how.mode == StopMode::Immediate { KILL_DELAY_MS } else { NO_LIMIT_MS };
        let by = how.immediate_at.map_or_else(|| Deadline::in_ms(limit_ms), Deadline);
        let script = self.callbacks.run_script(&text, SubprocessOptions::new("before_stop").by(by));
        tokio::select! {
            // A script that fails does not prevent the stop.
            _ = self.report_if_slow("the script before_stop", script) => {}
            () = wait_for_exit(postmaster) => *self.memory.waits_for.lock() = None,
        }
    }

    /// Runs work before a stop, while clients are still served. Work that takes long is named.
    async fn report_if_slow<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let tolerated_delay = std::time::Duration::from_millis(TOLERATED_DELAY_MS);
        if let Ok(done) = tokio::time::timeout(tolerated_delay, &mut work).await {
            return done;
        }
        tracing::info!("before the stop: waiting for {what}");
        *self.memory.waits_for.lock() = Some(what.to_owned());
        let done = work.await;
        *self.memory.waits_for.lock() = None;
        done
    }

    /// Returns what the running stop waits for.
    pub fn blocked_by(&self) -> Option<String> {
        self.memory.waits_for.lock().clone()
    }
}

/// Returns the command that leaves the least work to the shutdown, which also writes unlogged tables.
fn checkpoint_before_shutdown(server_version: Option<u32>) -> &'static str {
    if server_version >= Some(FIRST_VERSION_WITH_FLUSH_UNLOGGED) {
        "CHECKPOINT (FLUSH_UNLOGGED)"
    } else {
        "CHECKPOINT"
    }
}

struct StopState {
    safe: bool,
    shut_down: bool,
    /// The time of the signal.
    since: Millis,
    /// The pids of the clients at that moment.
    clients: Arc<BTreeSet<i32>>,
}

/// True if no child process could still answer a client.
fn serves_no_client(postmaster: i32, clients: &BTreeSet<i32>) -> bool {
    children(postmaster).into_iter().all(|child| {
        let title = title(child.pid);
        // The process has ended meanwhile.
        title.is_empty() || (is_auxiliary(&title) && !clients.contains(&child.pid))
    })
}

/// Kills the postmaster and all its descendants. The postmaster is stopped first, so that it cannot start new children.
async fn kill_tree(postmaster: &Postmaster) {
    let _ = postmaster.signal(Signal::STOP);
    let pid = postmaster.id.pid;
    let family = run_blocking(move || descendants(pid)).await.unwrap_or_default();
    // The WAL senders go last, so that every standby gets the commits which one of them has confirmed. Reading a title
    // waits for a process that hangs in a page fault.
    let all = family.clone();
    let senders = run_blocking(move || {
        let is_sender = |it: &ProcessId| is_one_of(&title(it.pid), &["walsender"]);
        all.into_iter().filter(is_sender).collect::<Vec<_>>()
    });
    let senders = tokio::time::timeout(SENDER_GRACE, senders).await.ok().flatten();
    if let Some(senders) = senders.filter(|senders| !senders.is_empty()) {
        for member in family.iter().filter(|member| !senders.contains(member)) {
            hathi_process::kill(*member, Signal::KILL);
        }
        tokio::time::sleep(SENDER_GRACE).await;
    }
    let _ = postmaster.signal(Signal::KILL);
    for member in &family {
        hathi_process::kill(*member, Signal::KILL);
    }
    let limit = Deadline::in_ms(5000);
    while family.iter().any(|member| member.alive().is_some()) && !limit.left().is_zero() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

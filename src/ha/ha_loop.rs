//! The HA loop: waits for an event or the time, runs one cycle, and starts the task that the cycle asks for.
//!
//! An event only brings the next cycle forward. It never acts by itself.

use crate::check_results::CheckResults;
use crate::commands::restart;
use crate::context::bounded_deadline;
use crate::cycle::CycleResult;
use crate::cycle::perform::Outcome;
use crate::events::Events;
use crate::heartbeat::Heartbeats;
use crate::lease::Lease;
use crate::loop_state::LoopState;
use crate::loop_state::leader::PromotionCheckpoint;
use crate::recording::decision_log::{CycleStart, WakeReasons, build_entry};
use crate::recording::recorded_cycle;
use crate::rules::fencing::can_disarm_fence;
use crate::rules::repeat_backoff::RepeatBackoff;
use crate::rules::{fencing, timeline_origin};
use crate::switchover::handover_progress::HandoverProgress;
use crate::task::context::TaskContext;
use crate::task::takeover;
use crate::{freshness, member_record, shutdown, task};
use futures::FutureExt;
use futures::channel::{mpsc, oneshot};
use futures::stream::{FusedStream, StreamExt};
use hathi_dcs::{Change, Deadline, MemberName, Millis, State};
use hathi_model::command::{CommandReply, OperatorReply, PendingCommand};
use hathi_model::decision::{DecisionEntry, Reason};
use hathi_model::event::{Event, LoopExit};
use hathi_model::observation::Observation;
use hathi_model::ports::Ports;
use hathi_model::status::LoopStatus;
use hathi_model::task::{Task, TaskKind, TaskOutcome, TaskReport};

use std::sync::Arc;

/// The urgency of the events since the last cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    /// Another member published something. Runs a cycle soon, one for many such events.
    Soon,
    Now,
}

/// Delay of a cycle for changes of other members.
const CHANGE_DELAY_MS: u64 = 100;
/// Shortest time between two cycles that no event asked for.
const MIN_CYCLE_INTERVAL_MS: u64 = 20;
/// A kind of task that failed.
struct FailedTask {
    kind: TaskKind,
    /// Number of earlier failures in a row.
    times: u32,
    /// Time from which it may be tried again.
    until: Millis,
    why: String,
}

/// The long task and the checkpoint that run beside the loop.
#[derive(Default)]
pub(super) struct BackgroundWork {
    task: Option<oneshot::Receiver<TaskReport>>,
    checkpoint: Option<oneshot::Receiver<bool>>,
    failed: Option<FailedTask>,
    /// Restarts of a standby for settings that a reload does not apply, and copies that no operator asked for. Either
    /// may turn out to be useless, so repetitions are delayed.
    restarts: RepeatBackoff,
    copies: RepeatBackoff,
    /// The client of the restart that waits or runs.
    waiting_client: Option<oneshot::Sender<OperatorReply>>,
    /// A command that is repeated when the running task has ended.
    postponed: Option<PendingCommand>,
    /// What the running demotion measures.
    handover: HandoverProgress,
}

/// Runs the HA loop until it ends. The agent runs [`crate::lease::run_keeper`] and [`crate::heartbeat::run`] beside it,
/// with the same `lease` and `heartbeats`. `events` is the reading end of the queue that all sources post to.
pub async fn run_loop(
    ports: Ports,
    lease: Arc<Lease>,
    heartbeats: Arc<Heartbeats>,
    check_results: Arc<CheckResults>,
    sender: Events,
    mut events: mpsc::Receiver<Event>,
) -> LoopExit {
    let mut loop_state = LoopState::default();
    let mut background = BackgroundWork::default();
    let mut next = ports.clock.now();
    let mut why = PendingWake { urgency: Urgency::Now, wake_reasons: WakeReasons::default() };
    let mut number = 0;
    loop {
        let ended = wait_for_next_cycle(&ports, &mut events, &mut background, next, &mut why).await;
        if let Some(ended) = ended {
            why.urgency = Urgency::Now;
            if let BackgroundResult::Task(report) = &ended {
                why.wake_reasons.task_ended(report);
            }
            if let Some(exit) =
                on_background_end(&ports, &lease, &mut loop_state, &mut background, &sender, ended)
                    .await
            {
                return shutdown::stop_after_fatal_error(&ports, &lease, &mut loop_state, exit)
                    .await;
            }
        }
        if sender.is_shutdown() {
            heartbeats.disarm();
            let task = background.task.take();
            return shutdown::stop(&ports, &lease, &mut loop_state, task).await;
        }
        let started = ports.clock.now();
        number += 1;
        let began = CycleStart { number, at: started, wall: ports.clock.wall() };
        let command = background.next_command(&sender, &loop_state);
        loop_state.command = command.as_ref().map(|command| command.command.clone());
        if let Some(part) = background.handover.take_update() {
            loop_state.switchover.handover = Some(part);
        }
        loop_state.detach.silent_primary = heartbeats.silent_primary();
        loop_state.detach.silent_members = heartbeats.silent_members();
        loop_state.sync.missed_rounds = heartbeats.doubted_standbys();
        loop_state.detach.gives_way = lease.gives_way();
        loop_state.detach.has_no_heartbeats = heartbeats.has_ended();
        loop_state.detach.is_ping_refused = heartbeats.is_ping_refused();
        loop_state.detach.health = check_results.get();
        loop_state.failsafe.are_old_promises_void = heartbeats.are_old_promises_void();
        let urgent = std::mem::replace(&mut why.urgency, Urgency::None) == Urgency::Now;
        let urgent = urgent || command.is_some();
        let (result, recording) = recorded_cycle(&ports, &lease, &mut loop_state, urgent).await;
        let wake_reasons = std::mem::take(&mut why.wake_reasons);
        let entry = ports
            .publish
            .keeps_decisions()
            .then(|| build_entry(began, ports.clock.now(), &wake_reasons, &result, recording));
        let CycleResult { mut outcome, pg, view, reasons, command_reply: reply, .. } = result;
        if let (Some(command), Some(reply)) = (command, reply) {
            background.reply(command, reply);
        }
        if let Some(task) = outcome.start.take() {
            start_task(
                &ports,
                &lease,
                &mut loop_state,
                &mut background,
                view.clone(),
                task,
                &mut outcome,
            );
            if let Some(due) = outcome.again_at.filter(|_| loop_state.task.is_none()) {
                publish_during_backoff(&ports, &lease, &mut loop_state, &pg, due).await;
            }
        }
        background.refuse_abandoned_restart(&loop_state, &mut outcome);
        if loop_state.leader.checkpoint == PromotionCheckpoint::Running
            && background.checkpoint.is_none()
        {
            background.checkpoint = Some(spawn_checkpoint(&ports));
        }
        let now = ports.clock.now();
        lease.cycle_done(now);
        heartbeats.on_cycle_ended(&ports.configuration.settings(), &loop_state, &pg);
        let task = loop_state.task.map(|task| task.kind);
        // A promotion that was requested goes on without its task.
        if lease.until(now).is_none()
            && can_disarm_fence(&pg.server, task)
            && !pg.may_become_primary()
        {
            ports.fence.disarm();
            ports.watchdog.disable();
        }
        next = next_cycle_at(&ports, &lease, &outcome, started);
        // A command that waits for the end of a task is woken by that end.
        if background.postponed.is_none() && sender.has_commands() {
            why.urgency = Urgency::Now;
        }
        let times = (started, next);
        publish_status(&ports, &lease, &loop_state, &outcome, (pg, reasons, entry), times);
        if let Some(exit) = outcome.exit {
            return shutdown::stop_after_fatal_error(&ports, &lease, &mut loop_state, exit).await;
        }
    }
}

/// The events since the last cycle.
struct PendingWake {
    urgency: Urgency,
    wake_reasons: WakeReasons,
}

impl PendingWake {
    fn add_event(&mut self, event: Event, me: &MemberName) {
        let urgency = urgency_of(&event, me);
        if urgency > Urgency::None {
            self.wake_reasons.add_event(event);
        }
        self.urgency = self.urgency.max(urgency);
    }
}

/// Background work that ended.
enum BackgroundResult {
    Task(TaskReport),
    Checkpoint(bool),
}

/// Waits until the next cycle is due, an event asks for one, or background work ends.
async fn wait_for_next_cycle(
    ports: &Ports,
    events: &mut mpsc::Receiver<Event>,
    background: &mut BackgroundWork,
    mut next: Millis,
    why: &mut PendingWake,
) -> Option<BackgroundResult> {
    let me = ports.configuration.settings().me.clone();
    loop {
        while let Ok(event) = events.try_recv() {
            why.add_event(event, &me);
        }
        let now = ports.clock.now();
        match why.urgency {
            Urgency::Now => next = now,
            Urgency::Soon => next = next.min(now.plus(CHANGE_DELAY_MS)),
            Urgency::None => {}
        }
        if let Some(ended) = background.poll_ended() {
            return Some(ended);
        }
        if next <= now {
            return None;
        }
        let source = {
            let mut time = ports.clock.sleep_until(next).fuse();
            let BackgroundWork { task, checkpoint, .. } = background;
            let mut task_ended = std::pin::pin!(receive_or_pending(task.as_mut()).fuse());
            let mut checkpoint_ended =
                std::pin::pin!(receive_or_pending(checkpoint.as_mut()).fuse());
            let mut event = std::pin::pin!(next_or_pending(events).fuse());
            futures::select_biased! {
                event = event => WakeSource::Event(event),
                report = task_ended => WakeSource::Task(report),
                done = checkpoint_ended => WakeSource::Checkpoint(done),
                () = time => WakeSource::Time,
            }
        };
        match source {
            WakeSource::Time => {}
            WakeSource::Event(event) => why.add_event(event, &me),
            WakeSource::Task(report) => {
                background.task = None;
                return report.map(BackgroundResult::Task);
            }
            WakeSource::Checkpoint(done) => {
                background.checkpoint = None;
                return Some(BackgroundResult::Checkpoint(done.unwrap_or(false)));
            }
        }
    }
}

enum WakeSource {
    Time,
    Event(Event),
    Task(Option<TaskReport>),
    Checkpoint(Option<bool>),
}

/// The next event. Never returns when all senders are gone.
async fn next_or_pending(events: &mut mpsc::Receiver<Event>) -> Event {
    if events.is_terminated() {
        return futures::future::pending().await;
    }
    match events.next().await {
        Some(event) => event,
        None => futures::future::pending().await,
    }
}

async fn receive_or_pending<T>(receiver: Option<&mut oneshot::Receiver<T>>) -> Option<T> {
    match receiver {
        Some(receiver) => receiver.await.ok(),
        None => futures::future::pending().await,
    }
}

impl BackgroundWork {
    /// The command for the next cycle: one at a time. A postponed command goes first, but not
    /// before the task has ended.
    fn next_command(&mut self, sender: &Events, loop_state: &LoopState) -> Option<PendingCommand> {
        match self.postponed.take() {
            Some(command) if loop_state.task.is_some() => {
                self.postponed = Some(command);
                None
            }
            Some(command) => Some(command),
            None => sender.next_command(),
        }
    }

    /// Answers or postpones a command. A client that is gone needs no answer.
    fn reply(&mut self, command: PendingCommand, reply: CommandReply) {
        match reply {
            CommandReply::Now(answer) => {
                let _ = command.reply.send(answer);
            }
            CommandReply::WhenDone => self.waiting_client = Some(command.reply),
            CommandReply::Again => self.postponed = Some(command),
        }
    }

    /// Answers the client of a restart that neither waits nor runs any more, before another task can end.
    fn refuse_abandoned_restart(&mut self, loop_state: &LoopState, outcome: &mut Outcome) {
        let goes_on = loop_state.restart_wait.is_some()
            || loop_state.task.is_some_and(|task| matches!(task.kind, TaskKind::Restart { .. }));
        if let Some(client) = self.waiting_client.take_if(|_| !goes_on) {
            let refusal = outcome.restart_refusal.take();
            let _ = client.send(refusal.unwrap_or_else(|| restart::failure_reply(&outcome.line)));
        }
    }

    fn poll_ended(&mut self) -> Option<BackgroundResult> {
        if let Some(Ok(Some(report))) = self.task.as_mut().map(oneshot::Receiver::try_recv) {
            self.task = None;
            return Some(BackgroundResult::Task(report));
        }
        if let Some(Ok(Some(done))) = self.checkpoint.as_mut().map(oneshot::Receiver::try_recv) {
            self.checkpoint = None;
            return Some(BackgroundResult::Checkpoint(done));
        }
        None
    }
}

/// The urgency of an event. This member's own records need no cycle, nor do records that no
/// decision waits for.
fn urgency_of(event: &Event, me: &MemberName) -> Urgency {
    match event {
        Event::Store(change) => match change {
            Change::Leader | Change::Failover | Change::Initialize | Change::Everything => {
                Urgency::Now
            }
            Change::Config | Change::Sync => Urgency::Now,
            Change::Member(name) if name == me => Urgency::None,
            Change::Member(_) | Change::Store => Urgency::Soon,
            Change::Status | Change::History | Change::Failsafe => Urgency::None,
        },
        Event::PostmasterExited | Event::Lease | Event::Poke(_) | Event::Shutdown => Urgency::Now,
    }
}

/// Takes the result of background work into the loop state. `Some`: the agent cannot go on.
async fn on_background_end(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    background: &mut BackgroundWork,
    events: &Events,
    ended: BackgroundResult,
) -> Option<LoopExit> {
    let report = match ended {
        BackgroundResult::Checkpoint(true) => {
            loop_state.leader.checkpoint = PromotionCheckpoint::Done;
            return None;
        }
        BackgroundResult::Checkpoint(false) => {
            loop_state.leader.checkpoint = PromotionCheckpoint::Due;
            return None;
        }
        BackgroundResult::Task(report) => report,
    };
    let promotion = loop_state.task.filter(|task| task.kind == TaskKind::Promote);
    loop_state.on_task_ended(&report, ports.clock.now());
    if let Some(client) = background.waiting_client.take() {
        let _ = client.send(restart::reply_for(&report.outcome));
    }
    ports.postgres.clear_cancel();
    let why = report.outcome.failure();
    background.failed = why.map(|why| {
        let times = match &background.failed {
            Some(before) if before.kind == report.kind => before.times.saturating_add(1),
            Some(_) | None => 0,
        };
        // A promotion that has spent its time on the replay is not requested yet, so it is repeated at once.
        let from = promotion.map_or_else(|| ports.clock.now(), |task| task.since);
        let until = from.plus((500_u64 << times.min(5)).min(10_000));
        FailedTask { kind: report.kind, times, until, why: why.to_owned() }
    });
    if why.is_none() {
        if report.kind == TaskKind::Promote {
            takeover::publish_new_primary(
                ports,
                &mut loop_state.switchover,
                &background.handover,
                events,
            )
            .await;
        } else if matches!(
            report.kind,
            TaskKind::StartAsPrimary | TaskKind::Restart { primary: true }
        ) {
            ports.routers.show_server().await;
        }
    }
    match report.outcome {
        TaskOutcome::Done
        | TaskOutcome::StillStarting
        | TaskOutcome::FellBack(_)
        | TaskOutcome::Failed(_)
        | TaskOutcome::DataKept(_) => None,
        TaskOutcome::PromotionRefused(_) => {
            // This member would win the lock back, and `pre_promote` would refuse again.
            loop_state.election.abstain_from(ports.clock.now());
            let timing = ports.configuration.settings().timing;
            let by = Deadline(ports.clock.now().plus(timing.retry_timeout_ms()));
            let _ = lease.release(ports, None, by).await;
            None
        }
        TaskOutcome::Fatal(why) => Some(LoopExit::Fatal(why)),
    }
}

/// Starts a task, unless one of the same kind failed a moment ago. A demotion is never delayed.
pub(super) fn start_task(
    ports: &Ports,
    lease: &Arc<Lease>,
    loop_state: &mut LoopState,
    background: &mut BackgroundWork,
    view: Option<Arc<hathi_dcs::ClusterView>>,
    task: Task,
    outcome: &mut Outcome,
) {
    let now = ports.clock.now();
    let kind = task.kind();
    if let Some(failed) = &background.failed
        && failed.kind == kind
        && kind != TaskKind::Demote
        && !task.is_operator_request()
        && now < failed.until
    {
        outcome.line.push_str(&format!(" (waiting after a failure: {})", failed.why));
        outcome.again_at = Some(failed.until);
        loop_state.recovery.is_start_pending = false;
        return;
    }
    let backoff = match &task {
        Task::Follow { restart: true, .. } => Some(&mut background.restarts),
        Task::Reinitialize { .. } | Task::DeltaCopy { .. } if !task.is_operator_request() => {
            Some(&mut background.copies)
        }
        _ => None,
    };
    if let Some(backoff) = backoff {
        let due = backoff.next_allowed_at(1);
        if now < due {
            outcome.line.push_str(" (waiting: it was done a moment ago, and did not help)");
            outcome.again_at = Some(due);
            return;
        }
        backoff.record_attempt(now);
    }
    loop_state.on_task_started(&task, now);
    let (done, report) = oneshot::channel();
    let context = TaskContext {
        ports: ports.clone(),
        lease: lease.clone(),
        view: view.unwrap_or_default(),
        handover: background.handover.clone(),
    };
    let reporter = Reporter { kind, done: Some(done) };
    ports
        .spawn
        .spawn(task.name(), async move { reporter.send(task::run(task, context).await) }.boxed());
    background.task = Some(report);
}

/// Writes the member record while a task is held back until `due`. A cycle that asks for a task leaves the record to
/// the next cycle, which would ask again, and so on until the record has expired.
async fn publish_during_backoff(
    ports: &Ports,
    lease: &Lease,
    loop_state: &mut LoopState,
    pg: &Observation,
    due: Millis,
) {
    let (settings, now) = (ports.configuration.settings(), ports.clock.now());
    let wait_ms = due.since(now);
    if wait_ms > freshness::max_age_ms(settings.timing) {
        let limit_ms = wait_ms.min(settings.timing.retry_timeout_ms());
        let by = bounded_deadline(lease, &settings, now, limit_ms);
        member_record::publish(ports, loop_state, &settings, pg, true, by).await;
    }
}

/// Sends the report of a task. A task that ends without one, as by a panic, has failed as what it was.
struct Reporter {
    kind: TaskKind,
    done: Option<oneshot::Sender<TaskReport>>,
}

impl Reporter {
    fn send(mut self, report: TaskReport) {
        let _ = self.done.take().map(|done| done.send(report));
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let Some(done) = self.done.take() else { return };
        let why = "the task has ended without a result, which is a fault of hathi";
        // Every bootstrap that fails ends the agent, which lets another member create the cluster.
        let outcome = if self.kind == TaskKind::Bootstrap {
            TaskOutcome::Fatal(format!("Failed to bootstrap cluster: {why}"))
        } else {
            TaskOutcome::Failed(why.to_owned())
        };
        let _ = done.send(TaskReport { kind: self.kind, outcome });
    }
}

/// Starts the checkpoint after a promotion. It runs beside the HA loop, because only the rewinds of other members wait
/// for it.
fn spawn_checkpoint(ports: &Ports) -> oneshot::Receiver<bool> {
    let (done, ended) = oneshot::channel();
    let ports = ports.clone();
    let spawn = ports.spawn.clone();
    spawn.spawn(
        "checkpoint after promotion",
        async move {
            let by = Deadline(ports.clock.now().plus(600_000));
            let _ = done.send(ports.postgres.checkpoint(by).await.is_ok());
        }
        .boxed(),
    );
    ended
}

/// Returns the start of the next cycle: `loop_wait` after the last one began, or earlier if that
/// cycle or the lease needs it.
pub(super) fn next_cycle_at(
    ports: &Ports,
    lease: &Lease,
    outcome: &Outcome,
    started: Millis,
) -> Millis {
    let settings = ports.configuration.settings();
    let now = ports.clock.now();
    let mut next = started.plus(settings.timing.loop_wait_ms());
    if let Some(again) = outcome.again_at {
        next = next.min(again);
    }
    if let Some(until) = lease.until(now) {
        let act_at = fencing::next_action_at(&settings, until, now);
        // A cycle that was delayed past that moment must be followed by another one soon.
        next = next.min(act_at.max(now.plus(5 * MIN_CYCLE_INTERVAL_MS)));
    }
    next.max(now.plus(MIN_CYCLE_INTERVAL_MS))
}

fn publish_status(
    ports: &Ports,
    lease: &Lease,
    loop_state: &LoopState,
    outcome: &Outcome,
    (postgres, reasons, entry): (Observation, Vec<Reason>, Option<DecisionEntry>),
    (observed_at, next_cycle): (Millis, Millis),
) {
    let is_serving = postgres.state == State::Running;
    let demoting = loop_state
        .task
        .is_some_and(|task| task.kind == TaskKind::Demote && !(is_serving && task.is_handover));
    let view = loop_state.view.as_ref().map(|(view, _)| view);
    let abandoned_timeline = view
        .and_then(|view| timeline_origin::abandoned_timeline(&loop_state.origin, view, &postgres));
    let assessment =
        crate::fitness::assess(ports, loop_state, &ports.configuration.settings(), &postgres);
    ports.publish.publish(LoopStatus {
        view: loop_state.view.clone(),
        hides_stream: loop_state.hides_stream(&postgres),
        postgres,
        observed_at,
        leader_until: lease.until(ports.clock.now()),
        task: loop_state.work_in_progress(),
        line: outcome.line.clone(),
        reasons,
        demoting,
        is_handing_over: loop_state.task.is_some_and(|task| task.is_handover),
        is_upgrading: loop_state.upgrade_idle_since.is_some(),
        next_cycle,
        failsafe_until: lease.failsafe_until(ports.clock.now()),
        decision: entry,
        fitness: assessment.published,
        standing: loop_state.election.standing,
        cannot_lead: assessment.problem(),
        scheduled_restart: loop_state
            .scheduled_restart
            .as_ref()
            .map(hathi_model::command::ScheduledRestart::to_wire),
        unknown_slots: loop_state.slots.unknown_names(),
        missing_slots: loop_state.slot_maintenance.missing.problem().filter(|_| is_serving),
        abandoned_timeline,
        ineligible: loop_state.gate.ineligible.clone(),
        // The timeline of old data says nothing about the restored cluster.
        is_diverged: loop_state.gate.is_diverged() || loop_state.restore.has_part,
        is_rewinding: loop_state.task.is_some_and(|task| task.kind == TaskKind::Rewind),
        namesake: loop_state.name.duplicate_name(),
        overdue: (loop_state.records.problem())
            .or_else(|| loop_state.progress.problem())
            .or_else(|| loop_state.records.recent_problem()),
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::MAX_WAITING_COMMANDS;
    use crate::loop_state::rewind::RewindState;
    use hathi_model::command::MemberCommand;
    use hathi_model::observation::ServerStatus;

    #[test]
    fn only_events_that_a_decision_waits_for_start_a_cycle() {
        let me = MemberName::from("a");
        for (event, urgency) in [
            (Event::Store(Change::Leader), Urgency::Now),
            (Event::Store(Change::Failover), Urgency::Now),
            (Event::Store(Change::Config), Urgency::Now),
            (Event::Store(Change::Sync), Urgency::Now),
            (Event::Store(Change::Initialize), Urgency::Now),
            (Event::Store(Change::Everything), Urgency::Now),
            (Event::Store(Change::Member("b".into())), Urgency::Soon),
            (Event::Store(Change::Member("a".into())), Urgency::None),
            (Event::Store(Change::Status), Urgency::None),
            (Event::Store(Change::History), Urgency::None),
            (Event::PostmasterExited, Urgency::Now),
            (Event::Lease, Urgency::Now),
            (Event::Poke("an operator's command"), Urgency::Now),
            (Event::Shutdown, Urgency::Now),
        ] {
            assert_eq!(urgency_of(&event, &me), urgency, "{event:?}");
        }
    }

    /// A promotion may end while the cycle waits for a slow DCS, so the observation of a standby must not disarm the
    /// guard and the watchdog. (INV-26)
    #[test]
    fn a_standby_that_a_task_promotes_stays_fenced() {
        let standby = || ServerStatus::Standby(hathi_model::observation::StandbyStatus::default());
        assert!(can_disarm_fence(&standby(), None));
        for (task, put_down) in [
            (TaskKind::Promote, false),
            (TaskKind::Bootstrap, false),
            (TaskKind::StartAsPrimary, false),
            (TaskKind::Restart { primary: true }, false),
            (TaskKind::Demote, false),
            (TaskKind::Restart { primary: false }, true),
            (TaskKind::Follow, true),
            (TaskKind::Clone, true),
            (TaskKind::Rewind, true),
            (TaskKind::SingleUser, true),
            (TaskKind::CopySlots, true),
        ] {
            assert_eq!(can_disarm_fence(&standby(), Some(task)), put_down, "{task:?}");
            assert_eq!(can_disarm_fence(&ServerStatus::Down, Some(task)), put_down, "{task:?}");
        }
        for may_write in [ServerStatus::Starting, ServerStatus::Unresponsive("frozen".into())] {
            assert!(!can_disarm_fence(&may_write, None), "{may_write:?}");
        }
    }

    #[test]
    fn a_rewind_has_failed_after_three_failures_in_a_row() {
        let scene = crate::tests::harness::Scenario::replica();
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        let (mut loop_state, mut background) = (LoopState::default(), BackgroundWork::default());
        let mut after = |outcome: TaskOutcome| {
            let ended = BackgroundResult::Task(TaskReport { kind: TaskKind::Rewind, outcome });
            let (events, _queue) = Events::new();
            let end =
                on_background_end(&ports, &lease, &mut loop_state, &mut background, &events, ended);
            assert!(futures::executor::block_on(end).is_none(), "the agent goes on");
            loop_state.rewind
        };
        let failed = || TaskOutcome::Failed("the leader does not answer".into());
        for expected in [RewindState::Needed, RewindState::Needed, RewindState::Failed] {
            assert_eq!(after(failed()), expected);
        }
        assert_eq!(after(failed()), RewindState::Needed, "it counts anew");
        assert_eq!(after(TaskOutcome::Done), RewindState::Succeeded);
        assert_eq!(after(failed()), RewindState::Needed, "not in a row");
    }

    #[test]
    fn the_pause_after_a_failed_promotion_counts_from_its_start() {
        let scene = crate::tests::harness::Scenario::leader();
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        let (mut loop_state, mut background) = (LoopState::default(), BackgroundWork::default());
        loop_state.on_task_started(&Task::Promote, Millis(7));
        let outcome = TaskOutcome::Failed("the replay goes on".into());
        let ended = BackgroundResult::Task(TaskReport { kind: TaskKind::Promote, outcome });
        let (events, _queue) = Events::new();
        let end =
            on_background_end(&ports, &lease, &mut loop_state, &mut background, &events, ended);
        assert!(futures::executor::block_on(end).is_none(), "the agent goes on");
        assert_eq!(background.failed.map(|failed| failed.until), Some(Millis(507)));
    }

    #[test]
    fn a_task_without_a_report_has_failed_as_what_it_was() {
        let scene = crate::tests::harness::Scenario::leader();
        let (ports, lease) = (scene.ports(), scene.shared_lease());
        for kind in [TaskKind::Demote, TaskKind::Promote, TaskKind::Bootstrap] {
            let (done, report) = oneshot::channel();
            let mut background = BackgroundWork { task: Some(report), ..Default::default() };
            let mut loop_state = LoopState::default();
            drop(Reporter { kind, done: Some(done) });
            let ended = background.poll_ended().expect("a report");
            let (events, _queue) = Events::new();
            let end =
                on_background_end(&ports, &lease, &mut loop_state, &mut background, &events, ended);
            let exit = futures::executor::block_on(end);
            assert_eq!(exit.is_some(), kind == TaskKind::Bootstrap, "{kind:?}");
            assert_eq!(background.failed.map(|failed| failed.kind), Some(kind));
            let checks_rewind = loop_state.rewind != RewindState::default();
            assert_eq!(checks_rewind, kind == TaskKind::Demote, "{kind:?}");
        }
    }

    #[test]
    fn commands_wait_in_a_bounded_queue() {
        let (events, _queue) = Events::new();
        let mut answers: Vec<_> = (0..MAX_WAITING_COMMANDS)
            .map(|_| events.submit(MemberCommand::CancelRestart))
            .collect();
        let mut one_more = events.submit(MemberCommand::CancelRestart);
        assert!(one_more.try_recv().is_err(), "refused");
        assert!(answers.iter_mut().all(|answer| answer.try_recv() == Ok(None)), "these wait");
        let command = events.next_command().expect("the first");
        let answer = OperatorReply::new(404, "no restarts are scheduled");
        let _ = command.reply.send(answer.clone());
        assert_eq!(answers[0].try_recv(), Ok(Some(answer)));
    }

    /// Otherwise the end of another task would be reported as that of the restart.
    #[test]
    fn the_client_of_an_abandoned_restart_is_refused() {
        use crate::loop_state::small_parts::RestartWait;
        use hathi_model::effects::StartMode;
        let (client, mut answer) = oneshot::channel();
        let mut background = BackgroundWork { waiting_client: Some(client), ..Default::default() };
        let mut status_after = |loop_state: &LoopState| {
            background.refuse_abandoned_restart(loop_state, &mut Outcome::default());
            answer.try_recv().unwrap().map(|reply| reply.status)
        };
        let restart_wait = Some(RestartWait::new(Default::default(), Millis(0)));
        assert_eq!(status_after(&LoopState { restart_wait, ..LoopState::default() }), None);
        let mut loop_state = LoopState::default();
        let restart = Task::Restart { how: StartMode::AsPrimary, timeout_ms: 1 };
        loop_state.on_task_started(&restart, Millis(0));
        assert_eq!(status_after(&loop_state), None);
        loop_state.on_task_started(&Task::Demote(hathi_model::task::Demotion::Graceful), Millis(0));
        assert_eq!(status_after(&loop_state), Some(503));
    }
}

//! The model of PostgreSQL: a data directory at some place in the tree of WAL branches, and a postmaster that
//! takes time, fails, crashes and freezes. The agent uses it through `postgres_port.rs`.

use crate::rewinds::HalfWritten;
use crate::wal::{Stream, Tip};
use crate::world::{MS, World};
use futures::channel::mpsc::UnboundedSender;
use hathi_dcs::{Lsn, Millis, SystemId};
use hathi_model::effects::{StopMode, StopProgress, StopRequest};
use hathi_model::event::Event;
use hathi_model::observation::{ControlState, DivergedData};

/// Content of the data directory.
#[derive(Clone, Debug)]
pub struct Data {
    pub system_id: SystemId,
    /// End of the WAL that was flushed here.
    pub tip: Tip,
    pub control: ControlState,
    pub checkpoint: u64,
    pub checkpoint_end: u64,
    pub checkpoint_timeline: u32,
    /// Minimum recovery point in a standby's control file; may lie behind the tip after a crash.
    pub min_recovery: Option<Tip>,
    pub standby_signal: bool,
    pub backup_label: bool,
    /// The node that it streams from.
    pub conninfo: Option<usize>,
    pub slots: crate::slots::SlotDirectory,
    /// pg_rewind was cut short here. (rewinds.rs)
    pub half_written: Option<HalfWritten>,
    /// The agent's note that these data must be kept.
    pub kept: Option<DivergedData>,
    /// The agent's note of the newest records.
    pub records: Option<hathi_model::cluster_notes::RecordsNote>,
    /// The agent's copy of the key `operation`.
    pub operations: Option<std::sync::Arc<hathi_model::operation::Operations>>,
    /// The restore from which these data descend.
    pub origin: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Postmaster {
    #[default]
    Down,
    Starting,
    Up,
}

#[derive(Default)]
pub struct Server {
    pub data: Option<Data>,
    /// What a copy has written so far. (copies.rs)
    pub half_copy: Option<crate::copies::HalfCopy>,
    pub room: crate::copies::Room,
    pub postmaster: Postmaster,
    pub recovering: bool,
    /// Clients may connect and write. Ends when a stop disconnects them.
    pub clients: bool,
    /// pg_hba.conf admits only standbys, and not even the agent.
    pub locks_clients_out: bool,
    /// The heartbeats have turned the clients away. The agent keeps its session.
    pub is_locked_out: bool,
    pub frozen: bool,
    /// No WAL is written, and queries are answered. (stalled_commits.rs)
    pub wal_hangs: bool,
    /// No other member reaches its port.
    pub is_port_closed: bool,
    /// Grows with each start and each death. Events that were scheduled for an earlier epoch are ignored.
    pub epoch: u64,
    /// An operator started the server, not the agent. The agent takes it as it is.
    pub joins: bool,
    /// An operator promoted or started the server in its current epoch.
    pub by_hand: bool,
    /// The upstream from which the standby was told to stream without a slot.
    pub slotless_upstream: Option<usize>,
    pub streaming: bool,
    /// The WAL receiver has run since the start.
    pub received: bool,
    /// A stop has begun.
    pub stopping: bool,
    pub promoting: bool,
    /// The timeline of the last checkpoint.
    pub checkpointed: u32,
    pub stops: Vec<UnboundedSender<StopProgress>>,
    /// Position that a standby may reach in the next tick: that of its upstream in the last one.
    pub offered: Option<Tip>,
    pub ready_since: u64,
    /// `synchronous_standby_names` in force.
    pub names: String,
    /// The value in the file, which every reload and every start reads. A delayed write of an earlier value
    /// restores nothing.
    pub written_names: String,
    /// The checkpointer has not read names that were empty before, and does so at this time. No commit waits until then.
    pub names_read_at: Option<u64>,
    /// A client's commit that waits for its confirmation by standbys.
    pub waiting: Option<Tip>,
    /// Time since which its upstream has sent another history under the same timeline number.
    pub foreign_since: Option<u64>,
    /// Bytes of its WAL that were not replayed at the start. (accidents.rs)
    pub backlog: u64,
    /// `recovery_target_timeline`, and below the timeline that `latest` meant at the start.
    pub target_timeline: Option<u32>,
    pub latest_at_start: u32,
    /// The replay is held until this time, so a reload leaves the receiver running.
    pub replay_held_until: u64,
    /// The upstream of such a receiver.
    pub former_upstream: Option<usize>,
    /// Bytes by which the replay stays behind. Such a standby opens no new stream. (absent_standbys.rs)
    pub replay_lag: u64,
    /// The primary that still shows a WAL sender for this standby, and the position in it. That sender has the slot.
    pub dead_sender: Option<(usize, u64)>,
    /// Its primary sees a backlog in its replay until this time.
    pub backlog_until: u64,
}

impl Server {
    pub fn alive(&self) -> bool {
        self.postmaster != Postmaster::Down
    }

    pub fn ready(&self) -> bool {
        self.postmaster == Postmaster::Up
    }

    /// True if it will accept commits as soon as it is ready.
    pub fn starts_as_primary(&self) -> bool {
        let standby = self.data.as_ref().is_none_or(|data| data.standby_signal);
        self.postmaster == Postmaster::Starting && !standby
    }

    /// The node that its WAL receiver streams from.
    pub fn upstream(&self) -> Option<usize> {
        self.former_upstream.or(self.data.as_ref()?.conninfo)
    }

    /// True if it accepts commits now.
    pub fn writable(&self) -> bool {
        self.ready() && !self.recovering && self.clients && !self.frozen && !self.locks_clients_out
    }
}

const CHECKPOINT_RECORD: u64 = 0x70;

impl World {
    pub fn server(&mut self, node: usize) -> &mut Server {
        &mut self.nodes[node].server
    }

    pub fn tip(&self, node: usize) -> Option<Tip> {
        self.nodes[node].server.data.as_ref().map(|data| data.tip)
    }

    pub fn timeline(&self, node: usize) -> u32 {
        self.tip(node).map_or(0, |tip| self.wal.timeline(tip))
    }

    /// Duration of an operation on this machine, in microseconds.
    pub fn takes(&mut self, node: usize, low_ms: u64, high_ms: u64) -> u64 {
        let slow = self.nodes[node].slow;
        // Limited, so that a clone ends within the quiet end of a run.
        (self.random.between(low_ms, high_ms) * slow).min(45_000) * MS
    }

    pub fn fails(&mut self, node: usize) -> bool {
        let failing = self.nodes[node].failing;
        failing > 0 && self.random.percent(failing)
    }

    /// Calls `what` as soon as the server is not frozen. Does nothing if the server's epoch has changed.
    pub fn when_thawed(
        &mut self,
        node: usize,
        epoch: u64,
        what: impl FnOnce(&mut World) + Send + 'static,
    ) {
        if self.nodes[node].server.epoch != epoch {
            return;
        }
        if self.nodes[node].server.frozen {
            self.after(200 * MS, move |world| world.when_thawed(node, epoch, what));
        } else {
            what(self);
        }
    }

    /// Ends all processes of the server at once. What was flushed stays.
    pub fn pg_die(&mut self, node: usize, why: &'static str) {
        if !self.nodes[node].server.alive() {
            return;
        }
        self.say(node, 20, |_| format!("postgres is dead ({why})"));
        let back = self.random.below(20_000);
        let server = &mut self.nodes[node].server;
        server.postmaster = Postmaster::Down;
        server.epoch += 1;
        server.frozen = false;
        server.streaming = false;
        server.received = false;
        server.stopping = false;
        server.promoting = false;
        server.clients = false;
        server.waiting = None;
        server.offered = None;
        for stop in server.stops.drain(..) {
            let _ = stop.unbounded_send(StopProgress::Stopped);
        }
        let recovering = server.recovering;
        if let Some(data) = &mut server.data
            && recovering
            && data.control == ControlState::InArchiveRecovery
        {
            let lsn = data.tip.lsn.saturating_sub(back).max(data.checkpoint);
            data.min_recovery = Some(Tip { lsn, ..data.tip });
        }
        self.pg_gone(node);
    }

    fn pg_gone(&mut self, node: usize) {
        let later = self.random.between(1, 8) * MS;
        self.after(later, move |world| world.post(node, Event::PostmasterExited));
    }

    /// Starts the postmaster, which is ready after a while or dies. Returns the new epoch, or 0 without a
    /// data directory.
    pub fn pg_start(&mut self, node: usize, as_primary: bool, upstream: Option<usize>) -> u64 {
        let wanted = self.nodes[node].agent.as_ref().and_then(|agent| agent.target_timeline);
        let target = wanted.map(|it| it.0).filter(|it| self.timeline(node) <= *it);
        let latest = self.wal.newest_in_archive().map_or(0, |tip| self.wal.timeline(tip));
        let backlog = self.draw_backlog();
        if !as_primary {
            self.slots.waits_for.remove(&node);
        }
        let dirty = {
            let server = &mut self.nodes[node].server;
            (server.target_timeline, server.latest_at_start, server.backlog) =
                (target, latest, backlog);
            server.epoch += 1;
            server.postmaster = Postmaster::Starting;
            server.by_hand = false;
            server.is_locked_out = false;
            server.former_upstream = None;
            server.clients = false;
            server.recovering = true;
            server.stopping = false;
            server.promoting = false;
            server.streaming = false;
            server.received = false;
            server.waiting = None;
            server.slotless_upstream = None;
            if !as_primary {
                server.written_names.clear(); // as a standby
            }
            server.names.clone_from(&server.written_names);
            server.names_read_at = None;
            let Some(data) = &mut server.data else { return 0 };
            data.standby_signal = !as_primary;
            data.conninfo = if as_primary { None } else { upstream };
            let clean =
                matches!(data.control, ControlState::ShutDown | ControlState::ShutDownInRecovery);
            data.control = match (as_primary, clean) {
                (false, _) => ControlState::InArchiveRecovery,
                (true, true) => ControlState::StartingUp,
                (true, false) => ControlState::InCrashRecovery,
            };
            !clean
        };
        self.say(node, 21, |_| {
            format!("postgres starts as {}", if as_primary { "primary" } else { "standby" })
        });
        let mut wait = self.takes(node, 100, 600);
        if dirty {
            wait += self.takes(node, 100, 2_000);
        }
        let dies = self.fails(node);
        let epoch = self.nodes[node].server.epoch;
        self.after(wait, move |world| {
            world.when_thawed(node, epoch, move |world| {
                if dies {
                    world.pg_die(node, "it could not start");
                } else {
                    world.pg_ready(node, as_primary);
                }
            });
        });
        epoch
    }

    fn pg_ready(&mut self, node: usize, as_primary: bool) {
        if self.nodes[node].server.stopping {
            return;
        }
        let now = self.now_us;
        let server = &mut self.nodes[node].server;
        server.postmaster = Postmaster::Up;
        server.ready_since = now;
        server.clients = true;
        server.recovering = !as_primary;
        if let Some(data) = &mut server.data {
            data.backup_label = false;
            data.min_recovery = None;
            if as_primary {
                data.control = ControlState::InProduction;
            }
        }
        if as_primary && let Some(at) = self.tip(node) {
            self.check_not_outdated(node, at);
            self.write_checkpoint(node);
        }
        self.say(node, 22, |world| {
            let role = if as_primary { "primary" } else { "standby" };
            format!("postgres is ready as {role}, timeline {}", world.timeline(node))
        });
        self.check_writers();
    }

    /// Writes a checkpoint record at the end of the WAL.
    pub fn write_checkpoint(&mut self, node: usize) {
        let timeline = self.timeline(node);
        let server = &mut self.nodes[node].server;
        server.checkpointed = timeline;
        if let Some(data) = &mut server.data {
            data.checkpoint = data.tip.lsn;
            data.tip.lsn += CHECKPOINT_RECORD;
            data.checkpoint_end = data.tip.lsn;
            data.checkpoint_timeline = timeline;
            data.min_recovery = None;
        }
    }

    /// Sends the signal to stop. `steps` receives the progress.
    pub fn pg_stop(&mut self, node: usize, how: StopRequest, steps: UnboundedSender<StopProgress>) {
        if !self.nodes[node].server.alive() {
            let _ = steps.unbounded_send(StopProgress::Stopped);
            return;
        }
        self.check_stop(node, &how);
        let mode = if how.mode == StopMode::Fast { "fast" } else { "immediate" };
        self.say(node, 23, |_| format!("postgres is told to stop ({mode})"));
        let epoch = self.nodes[node].server.epoch;
        self.nodes[node].server.stops.push(steps);
        self.nodes[node].server.stopping = true;
        match how.mode {
            StopMode::Immediate => self.stop_now(node, epoch),
            StopMode::Fast => {
                let first = if how.checkpoint { self.takes(node, 20, 300) } else { 0 };
                let begin = self.random.between(5, 60) * MS;
                self.after(first + begin, move |world| {
                    world.when_thawed(node, epoch, move |world| world.stop_clients(node, epoch));
                });
            }
        }
        if let Some(at) = how.immediate_at {
            let at = self.true_at(node, at);
            let life = self.nodes[node].agent.as_ref().map(|agent| agent.life);
            self.at(at, move |world| world.stop_after_all(node, epoch, life));
        }
    }

    /// Sends the second signal, if the agent that sent the first still runs.
    fn stop_after_all(&mut self, node: usize, epoch: u64, life: Option<u64>) {
        let agent = self.nodes[node].agent.as_ref();
        match agent.filter(|agent| Some(agent.life) == life) {
            Some(agent) if agent.frozen => {
                self.after(200 * MS, move |world| world.stop_after_all(node, epoch, life));
            }
            Some(_) => self.stop_now(node, epoch),
            None => {}
        }
    }

    fn stop_now(&mut self, node: usize, epoch: u64) {
        if self.nodes[node].server.epoch != epoch {
            return;
        }
        // A frozen server needs the second signal.
        let frozen = self.nodes[node].server.frozen;
        let wait = if frozen { 1_000 * MS } else { self.random.between(5, 50) * MS };
        self.after(wait, move |world| {
            if world.nodes[node].server.epoch == epoch {
                world.pg_die(node, "stopped immediately");
            }
        });
    }

    fn stop_clients(&mut self, node: usize, epoch: u64) {
        self.nodes[node].server.clients = false;
        self.nodes[node].server.waiting = None;
        self.say(node, 24, |_| "postgres has no clients any more".into());
        for stop in &self.nodes[node].server.stops {
            let _ = stop.unbounded_send(StopProgress::SafePoint);
        }
        let wait = self.takes(node, 30, 500);
        self.after(wait, move |world| {
            world.when_thawed(node, epoch, move |world| world.stop_written(node, epoch));
        });
    }

    fn stop_written(&mut self, node: usize, epoch: u64) {
        if self.nodes[node].server.recovering {
            if let Some(data) = &mut self.nodes[node].server.data {
                data.control = ControlState::ShutDownInRecovery;
                data.min_recovery = Some(data.tip);
            }
        } else {
            let before = self.tip(node);
            self.write_checkpoint(node);
            // The WAL senders end last, so every streaming standby has all WAL.
            for standby in 0..self.members() {
                self.stream_to(standby, true);
            }
            if let Some(before) = before {
                self.note_clean_shutdown(node, before);
            }
            if let Some(data) = &mut self.nodes[node].server.data {
                data.control = ControlState::ShutDown;
                let checkpoint = Lsn(data.checkpoint);
                for stop in &self.nodes[node].server.stops {
                    let step = StopProgress::ShutDown { checkpoint, previous: checkpoint };
                    let _ = stop.unbounded_send(step);
                }
            }
        }
        let wait = self.takes(node, 5, 60);
        self.after(wait, move |world| {
            if world.nodes[node].server.epoch == epoch {
                world.pg_stopped(node);
            }
        });
    }

    fn pg_stopped(&mut self, node: usize) {
        self.say(node, 25, |_| "postgres is stopped".into());
        let server = &mut self.nodes[node].server;
        server.postmaster = Postmaster::Down;
        server.epoch += 1;
        server.stopping = false;
        server.streaming = false;
        server.received = false;
        server.offered = None;
        for stop in server.stops.drain(..) {
            let _ = stop.unbounded_send(StopProgress::Stopped);
        }
        self.pg_gone(node);
    }

    /// Ends recovery: the server is a primary on a new timeline, whose number is above `skipped`.
    pub fn pg_promoted(&mut self, node: usize, skipped: u32) {
        let Some(at) = self.tip(node) else { return };
        let branch = self.wal.fork_above(at, skipped);
        let server = &mut self.nodes[node].server;
        server.recovering = false;
        server.streaming = false;
        server.former_upstream = None;
        server.promoting = false;
        server.offered = None;
        if let Some(data) = &mut server.data {
            data.tip = Tip { branch, lsn: at.lsn + 0x50 };
            // Until the next checkpoint, this is how a crash recovery finds the new timeline.
            data.min_recovery = Some(data.tip);
            data.control = ControlState::InProduction;
            data.standby_signal = false;
            data.conninfo = None;
        }
        self.say(node, 26, |world| {
            format!("postgres is promoted, timeline {} from {}", world.timeline(node), Lsn(at.lsn))
        });
        self.check_not_outdated(node, at);
        self.check_promoted(node, at);
        self.check_writers();
    }

    /// Moves the standby on, if it can stream from its upstream. `drain`: the sender is shutting down and
    /// sends everything.
    fn stream_to(&mut self, standby: usize, drain: bool) {
        let server = &self.nodes[standby].server;
        let follows = server.upstream();
        let can_stream =
            server.dead_sender.is_none() && (server.streaming || server.replay_lag == 0);
        if server.wal_hangs {
            return;
        }
        let wants = server.ready() && server.recovering && !server.frozen && can_stream;
        let (Some(upstream), true) = (follows, wants) else {
            self.nodes[standby].server.streaming = false;
            self.nodes[standby].server.offered = None;
            return;
        };
        let sender = &self.nodes[upstream].server;
        let reachable = sender.ready()
            && !sender.frozen
            && !sender.is_port_closed
            && (sender.clients || drain)
            && self.connected(standby, upstream)
            && self.accidents.unwelcome != Some(standby)
            && self.reaches_target(standby, upstream);
        let (Some(from), Some(to), true) = (self.tip(upstream), self.tip(standby), reachable)
        else {
            self.nodes[standby].server.streaming = false;
            self.nodes[standby].server.offered = None;
            return;
        };
        let same_system = self.nodes[standby].server.data.as_ref().map(|data| &data.system_id)
            == self.nodes[upstream].server.data.as_ref().map(|data| &data.system_id);
        let verdict = if same_system { self.wal.stream(from, to) } else { Stream::Refuses };
        let is_kept = verdict != Stream::Sends || self.can_send(upstream, standby, to.lsn);
        let verdict = if is_kept { verdict } else { Stream::Refuses };
        match verdict {
            Stream::Sends => {
                let offered = self.nodes[standby].server.offered.replace(from);
                let go_to = if drain { Some(from) } else { offered };
                let server = &mut self.nodes[standby].server;
                server.streaming = true;
                server.received = true;
                if let Some(go_to) = go_to
                    && self.wal.holds(from, go_to)
                    && self.wal.holds(go_to, to)
                    && let Some(data) = &mut self.nodes[standby].server.data
                {
                    data.tip = go_to;
                }
            }
            Stream::Refuses => {
                self.nodes[standby].server.streaming = false;
                self.nodes[standby].server.offered = None;
            }
            // The received bytes do not continue the local WAL, so replay stops at the first record.
            Stream::SendsAnotherHistory => {
                let server = &mut self.nodes[standby].server;
                server.streaming = false;
                server.offered = None;
                let twins = self.wal.are_twins(from, to);
                self.check_foreign_history(standby, upstream, twins);
                return;
            }
        }
        self.nodes[standby].server.foreign_since = None;
    }

    /// Runs ten times a second: clients write, standbys receive, guards check the time.
    pub fn tick(&mut self) {
        self.after(100 * MS, Self::tick);
        for node in 0..self.members() {
            self.fence_tick(node);
        }
        for node in 0..self.members() {
            if self.nodes[node].server.writable() {
                self.client_writes(node);
            }
        }
        self.remote_writes();
        for node in 0..self.members() {
            self.stream_to(node, false);
        }
        for node in 0..self.members() {
            self.client_hears(node);
        }
        self.check_tick();
    }

    /// Runs the guard: a process of its own, with the deadline that the agent set last. A deadline that has passed stays, and
    /// ends each further server too.
    pub fn fence_tick(&mut self, node: usize) {
        let Some(until) = self.nodes[node].fence else { return };
        if self.nodes[node].suspended || self.local(node) < until {
            return;
        }
        if self.is_patroni(node) {
            self.nodes[node].fence = None;
            return self.reset_patroni(node);
        }
        if self.nodes[node].server.alive() {
            self.say(node, 27, |_| "GUARD kills postgres: the lease ends".into());
            self.check_fence_fired(node);
            self.pg_die(node, "killed by the guard");
        }
    }

    /// Sets the guard's deadline and wakes the guard exactly then.
    pub fn arm_fence(&mut self, node: usize, until: Millis) {
        self.nodes[node].fence = Some(until);
        let at = self.true_at(node, until);
        if at > self.now_us + 100 * MS {
            self.at(at, move |world| world.fence_tick(node));
        } else {
            self.fence_tick(node);
        }
    }

    pub fn new_system_id(&mut self) -> SystemId {
        let number = 7_000_000_000_000_000_000 + self.random.below(1_000_000_000_000);
        SystemId::parse(&number.to_string()).expect("nineteen digits")
    }

    /// Runs initdb.
    pub fn fresh_data(&mut self) -> Data {
        let branch = self.wal.plant();
        Data {
            system_id: self.new_system_id(),
            tip: Tip { branch, lsn: 0x300_0000 },
            control: ControlState::ShutDown,
            checkpoint: 0x2FF_FF90,
            checkpoint_end: 0x300_0000,
            checkpoint_timeline: 1,
            min_recovery: None,
            standby_signal: false,
            backup_label: false,
            conninfo: None,
            slots: Default::default(),
            half_written: None,
            kept: None,
            records: None,
            operations: None,
            origin: None,
        }
    }
}

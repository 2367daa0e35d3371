//! Calm clusters in which a standby dies, is cut off, or has a backlog. (INV-53, INV-54)
//!
//! Only these runs have WAL senders that outlive their standby, and a replay that stays behind. They build their own clusters,
//! so they share no random stream with the other seeds.

use crate::executor::Executor;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{SyncState, Timing};
use hathi_model::ha_settings::HaSettings;
use hathi_model::settings::FastFailoverMode;
use hathi_model::settings::SynchronousMode::{self, Priority, Quorum};
use hathi_model::testing::mutation::{Mutation, set_mutation};

const SEEDS: u64 = 5;
/// `wal_sender_timeout`, as far as these runs need it.
const SENDER_TIMEOUT: u64 = 30 * SECOND;

pub struct Run {
    pub executor: Executor,
    /// The time of the fault.
    pub began: u64,
    pub primary: usize,
    /// A voter of `/sync` at that time.
    pub voter: usize,
    record: SyncState,
}

/// The cluster at one moment.
struct Moment {
    commits: u64,
    record: SyncState,
}

impl Run {
    /// Runs a new cluster with fast failover until it is calm.
    fn start(seed: u64, size: usize, mode: SynchronousMode, strict: bool) -> Self {
        Self::start_with(seed, size, mode, |base| base.synchronous.strict = strict)
    }

    /// As [`Self::start`], with a change of the settings.
    pub fn start_with(
        seed: u64,
        size: usize,
        mode: SynchronousMode,
        change: impl FnOnce(&mut HaSettings),
    ) -> Self {
        let shared = World::empty(seed);
        {
            let mut world = shared.lock().unwrap();
            world.store.up = true;
            world.watched.can_rewind = true;
            world.base.timing = Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };
            world.base.synchronous.mode = mode;
            world.base.synchronous.node_count = 1;
            world.base.fast_failover = FastFailoverMode::On;
            change(&mut world.base);
            for name in ["a", "b", "c", "d", "e"].into_iter().take(size) {
                let node = world.add_node(name, 1_000, 0);
                world.at(node as u64 * SECOND, move |world| world.start_agent(node));
            }
            world.at(0, World::tick);
            world.at(0, World::watch_sessions);
        }
        let (mut executor, began) = (Executor::new(shared.clone()), (70_000 + seed * 1_730) * MS);
        executor.run_until(began);
        let world = shared.lock().unwrap();
        let record = world.record().expect("a calm cluster has /sync").clone();
        let primary = record.leader.as_ref().and_then(|it| world.node_of(it)).expect("a leader");
        let voter = record.voters.first().and_then(|it| world.node_of(it)).expect("a voter");
        Self { executor, began, primary, voter, record }
    }

    /// Plans the fault as an event, so that the executor drops the tasks of the agents.
    pub fn strike(&self, name: &'static str, fault: impl FnOnce(&mut World) + Send + 'static) {
        self.executor.world.lock().unwrap().at(self.began + MS, move |world| {
            world.fault(name);
            fault(world);
        });
    }

    /// Runs until this many seconds after the fault.
    fn after(&mut self, seconds: u64) -> Moment {
        self.executor.run_until(self.began + seconds * SECOND);
        let world = self.executor.world.lock().unwrap();
        assert_eq!(world.failed, None);
        let record = world.record().cloned().unwrap_or_default();
        Moment { commits: world.watched.commits, record }
    }

    fn commits_in_second(&mut self, second: u64) -> bool {
        let before = self.after(second).commits;
        self.after(second + 1).commits > before
    }
}

impl World {
    /// Ends the stream of this standby in such a way that the primary does not notice.
    fn leave_dead_sender(&mut self, primary: usize, standby: usize) {
        let lsn = self.tip(standby).map_or(0, |tip| tip.lsn);
        self.server(standby).dead_sender = Some((primary, lsn));
        self.server(standby).streaming = false;
        self.lasts(SENDER_TIMEOUT, move |world| world.server(standby).dead_sender = None);
    }
}

/// Proves INV-53. The standby is back long before its dead sender has ended.
#[test]
fn a_dead_synchronous_standby_is_replaced_at_once() {
    let clusters = [(2, Priority), (2, Quorum), (3, Priority), (3, Quorum)];
    for (seed, (size, mode)) in (1..=SEEDS).flat_map(|seed| clusters.map(|it| (seed, it))) {
        for strict in [false, true] {
            let what = format!("seed {seed}, {size} nodes, {mode:?}, strict {strict}");
            let mut run = Run::start(seed, size, mode, strict);
            let (primary, voter) = (run.primary, run.voter);
            run.strike("a synchronous standby dies", move |world| {
                world.leave_dead_sender(primary, voter);
                world.crash_agent_silently(voter, 10 * SECOND);
                world.pg_die(voter, "power");
            });
            let must_wait = strict && size == 2;
            let is_named = run.after(3).record.names(&run.record.voters[0]);
            assert_eq!(is_named, must_wait, "{what}");
            for second in 3..28 {
                assert_eq!(run.commits_in_second(second), !must_wait, "{what}: at {second} s");
            }
            assert!(must_wait || !run.after(29).record.names(&run.record.voters[0]), "{what}");
            assert!(run.commits_in_second(60), "{what}");
            let last = run.after(62).record;
            assert_eq!(last.leader, run.record.leader, "{what}");
            assert_eq!(last.voters.len(), run.record.voters.len(), "{what}");
        }
    }
}

/// Proves INV-53.
#[test]
fn a_standby_without_its_agent_stays_synchronous() {
    for seed in 1..=SEEDS {
        let mut run = Run::start(seed, 2, Priority, false);
        let voter = run.voter;
        run.strike("an agent is killed", move |it| it.crash_agent_silently(voter, 10 * SECOND));
        for second in 1..10 {
            assert_eq!(run.after(second).record, run.record, "seed {seed}");
        }
    }
}

/// Proves INV-53. Afterwards it gives way.
#[test]
fn a_primary_that_is_cut_from_all_standbys_keeps_its_voters() {
    let keeps_voters = |seed: u64, mode: SynchronousMode| {
        let mut run = Run::start(seed, 3, mode, false);
        let primary = run.primary;
        run.strike("the primary is cut from its standbys", move |world| {
            world.isolate(primary, false);
            for standby in (0..world.members()).filter(|node| *node != primary) {
                world.leave_dead_sender(primary, standby);
            }
        });
        let waits = !run.commits_in_second(1) && run.after(2).record == run.record;
        let is_revoked = run.executor.world.lock().unwrap().fast_failover.revoked.is_some();
        waits && !is_revoked
    };
    for (seed, mode) in (1..=SEEDS).flat_map(|seed| [(seed, Priority), (seed, Quorum)]) {
        assert!(keeps_voters(seed, mode), "seed {seed}, {mode:?}");
    }
    for mutation in [Mutation::CutPrimaryGoesOnAlone, Mutation::NeverRewritesLock] {
        set_mutation(Some(mutation));
        let is_missed = keeps_voters(1, Quorum);
        set_mutation(None);
        assert!(!is_missed, "{mutation:?} is not found");
    }
}

/// At no moment after a failover does an election need the old or the new primary.
#[test]
fn five_members_could_elect_at_any_moment_after_a_failover() {
    for seed in 1..=4 * SEEDS {
        let mut run = Run::start_with(seed, 5, Quorum, |base| base.synchronous.node_count = 2);
        let (primary, dead) = (run.primary, run.record.leader.clone());
        run.strike("the primary's machine dies", move |world| {
            world.crash_agent_silently(primary, 100 * SECOND);
            world.pg_die(primary, "power");
            world.nodes[primary].fence = None;
            // A standby connects only at the end of its WAL, so they come one after the other.
            for node in 0..world.members() {
                world.server(node).replay_lag = 1;
                let delay = 2 * SECOND + node as u64 * 500 * MS;
                world.after(delay, move |world| world.server(node).replay_lag = 0);
            }
        });
        for ms in 1..10_000 {
            run.executor.run_until(run.began + ms * MS);
            let record = run.executor.world.lock().unwrap().record().cloned().unwrap_or_default();
            let living = record.voters.iter().filter(|voter| Some(*voter) != dead.as_ref());
            assert!(living.count() as u64 > record.quorum, "seed {seed}, at {ms} ms: {record:?}");
        }
        assert_ne!(run.after(10).record.leader, dead, "seed {seed}");
    }
}

/// Proves INV-54. Without these rules commits would wait for `loop_wait` after the promotion.
#[test]
fn a_backlog_delays_no_failover() {
    for seed in 1..=SEEDS {
        for (size, replay_lag, strict) in
            [(3, 8 << 20, false), (3, 8 << 20, true), (3, 0, false), (2, 0, false)]
        {
            let what = format!("seed {seed}, {size} nodes, backlog {replay_lag}, strict {strict}");
            let mut run = Run::start(seed, size, Quorum, strict);
            let (primary, voter) = (run.primary, run.voter);
            run.strike("the primary's machine dies", move |world| {
                world.server(voter).replay_lag = replay_lag;
                world.crash_agent_silently(primary, 100 * SECOND);
                world.pg_die(primary, "power");
                world.nodes[primary].fence = None;
            });
            let has_been_alone = (1..8).any(|second| run.after(second).record.voters.is_empty());
            assert_eq!(has_been_alone, size == 2 || (replay_lag > 0 && !strict), "{what}");
            assert_eq!(run.commits_in_second(8), !strict, "{what}");
            let leader = run.after(10).record.leader;
            assert!(replay_lag == 0 || leader.as_ref() != run.record.voters.first(), "{what}");
        }
    }
}

//! Primaries of a synchronous cluster whose commits do not wait. (INV-61)
//!
//! These runs build their own clusters, so they share no random stream with the other seeds.

use crate::executor::Executor;
use crate::wal::Tip;
use crate::world::{MS, SECOND, World};
use hathi_dcs::Timing;
use hathi_model::settings::SynchronousMode::{self, Priority, Quorum};
use hathi_model::testing::mutation::{Mutation, set_mutation};

/// A stored setting with which commits do not wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptOut {
    /// `ALTER SYSTEM` on this node: no commit waits there.
    Server(usize),
    /// A role, which all nodes have. It writes all commits but one in a hundred.
    Role,
}

/// The setting in force, and the commits that have used it.
#[derive(Default)]
pub struct AsynchronousCommits {
    pub opt_out: Option<OptOut>,
    pub acknowledged: Vec<Tip>,
}

impl World {
    /// True if the next commit on this node waits for no standby.
    pub fn opts_out(&self, node: usize) -> bool {
        match self.watched.confirmed.asynchronous.opt_out {
            Some(OptOut::Server(altered)) => altered == node,
            Some(OptOut::Role) => !(self.watched.commits + 1).is_multiple_of(100),
            None => false,
        }
    }

    /// INV-61: of the commits before the published position, an election loses no more than the limit of the lag allows.
    pub fn check_asynchronous_commits(&mut self, node: usize, tip: Tip, most: u64) {
        let commits = self.watched.confirmed.asynchronous.acknowledged.iter();
        let published = commits.filter(|commit| commit.lsn <= self.store.status.optime.0);
        let last = published.filter(|it| !self.wal.holds(tip, **it)).map(|it| it.lsn).max();
        let lost = last.map_or(0, |lsn| lsn.saturating_sub(tip.lsn));
        if lost > most {
            let name = &self.nodes[node].name;
            let what =
                format!("{name} gets the key and lacks {lost} bytes of acknowledged commits");
            self.violation("INV-61", what);
        }
    }
}

/// What happens between the start of a bulk load and the death of the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Course {
    /// The standbys get nothing.
    Stalled,
    /// The same, and the setting is repaired.
    Repaired,
    /// The setting is repaired, and the standbys catch up.
    CaughtUp,
    /// The standbys get nothing, and the primary dies before its next cycle.
    Sudden,
}

/// Returns true if a standby has taken over, or else the invariant that was broken. Strict mode keeps the voters in `/sync`.
fn run(seed: u64, mode: SynchronousMode, is_role: bool, course: Course) -> Result<bool, String> {
    let shared = World::empty(seed);
    let mut world = shared.lock().unwrap();
    world.store.up = true;
    world.base.timing = Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };
    world.base.maximum_lag_on_failover = 40_000;
    world.base.synchronous.mode = mode;
    world.base.synchronous.node_count = 1;
    world.base.synchronous.strict = true;
    for name in ["a", "b", "c"] {
        let node = world.add_node(name, 1_000, 0);
        world.at(node as u64 * SECOND, move |world| world.start_agent(node));
    }
    world.at(0, World::tick);
    world.at(0, World::watch_sessions);
    let began = (70_000 + seed * 1_730) * MS;
    let hold_streams = |world: &mut World, is_held: bool| {
        for standby in 1..3 {
            let lsn = world.tip(standby).map_or(0, |tip| tip.lsn);
            world.server(standby).dead_sender = is_held.then_some((0, lsn));
        }
    };
    world.at(began, move |world| {
        assert!(world.nodes[0].server.writable() && world.store.status.do_commits_wait());
        world.fault("commits do not wait, and the streams stall");
        let opt_out = if is_role { OptOut::Role } else { OptOut::Server(0) };
        world.watched.confirmed.asynchronous.opt_out = Some(opt_out);
        hold_streams(world, true);
        // The load is one large commit. No count of the role's commits may make it wait.
        world.watched.commits = 1;
        world.server(0).waiting = None;
        world.server(0).data.as_mut().expect("the data of the primary").tip.lsn += 1_000_000;
        world.client_writes(0);
    });
    if matches!(course, Course::Repaired | Course::CaughtUp) {
        world.at(began + 15 * SECOND, move |world| {
            world.watched.confirmed.asynchronous.opt_out = None;
            hold_streams(world, course == Course::Repaired);
        });
    }
    let dies_at = began + if course == Course::Sudden { 1 } else { 40 * SECOND };
    world.at(dies_at, move |world| {
        assert!(course != Course::CaughtUp || world.store.status.do_commits_wait());
        world.crash_agent_silently(0, 1_000 * SECOND);
        world.pg_die(0, "power");
        world.nodes[0].fence = None;
        hold_streams(world, false);
    });
    drop(world);
    Executor::new(shared.clone()).run_until(dies_at + 90 * SECOND);
    let world = shared.lock().unwrap();
    match &world.failed {
        Some((rule, _)) => Err(rule.clone()),
        None => Ok((1..3).any(|node| world.nodes[node].server.writable())),
    }
}

/// Proves INV-61.
#[test]
fn the_limit_of_the_lag_protects_commits_that_did_not_wait() {
    for (seed, mode) in (1..=4).flat_map(|seed| [(seed, Priority), (seed, Quorum)]) {
        for (course, takes_over) in [
            (Course::Stalled, false),
            (Course::Repaired, false),
            (Course::CaughtUp, true),
            (Course::Sudden, true),
        ] {
            let result = run(seed, mode, seed % 2 == 0, course);
            assert_eq!(result, Ok(takes_over), "seed {seed}, {mode:?}, {course:?}");
        }
    }
}

/// The control of INV-61.
#[test]
fn a_false_promise_about_commits_is_found() {
    for (mutation, course) in [
        (Mutation::CommitsAlwaysWait, Course::Stalled),
        (Mutation::RepairCountsAtOnce, Course::Repaired),
    ] {
        set_mutation(Some(mutation));
        let results = [Priority, Quorum].map(|mode| run(1, mode, false, course));
        set_mutation(None);
        assert_eq!(results, [(); 2].map(|()| Err("INV-61".to_owned())), "{mutation:?}");
    }
}

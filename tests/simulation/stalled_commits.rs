//! Calm clusters in which one fault stops the commits, or seems to. (INV-50)

use crate::absent_standbys::Run;
use crate::world::{MS, SECOND, World};
use hathi_dcs::Lsn;
use hathi_model::heartbeat::WalSample;
use hathi_model::settings::SynchronousMode::{Priority, Quorum};
use hathi_model::testing::mutation::{Mutation, set_mutation};

const SEEDS: u64 = 12;
/// The model promotes in up to 400 ms and detaches in up to 200, and a real standby is quicker.
pub const BOUND: u64 = 5 * SECOND;

impl World {
    pub fn wal_sample(&self, node: usize) -> WalSample {
        let (server, flushed) =
            (&self.nodes[node].server, Lsn(self.tip(node).map_or(0, |it| it.lsn)));
        if server.recovering {
            return WalSample::Standby { received: flushed };
        }
        if self.single_faults.overloaded == Some(node) {
            return WalSample::Silent;
        }
        let senders = self.replication(node).senders.into_iter();
        let confirmed =
            senders.filter(|it| it.sync_state != "async").map(|it| it.flushed).collect();
        let inserted = Lsn(flushed.0 + u64::from(server.wal_hangs));
        WalSample::Primary { inserted, flushed, names: server.names.clone(), confirmed }
    }
}

/// Begins or ends a fault on one node.
type Fault = fn(&mut World, usize, bool);

const SERVER_HANGS: Fault = |world, node, on| {
    if on {
        world.server(node).frozen = true;
    } else {
        world.thaw_postgres(node);
    }
};
const DISK_HANGS: Fault = |world, node, on| world.server(node).wal_hangs = on;
const REPLICATION_IS_CUT: Fault = |world, node, on| world.server(node).is_port_closed = on;
const CONTAINER_IS_PAUSED: Fault = |world, node, on| {
    SERVER_HANGS(world, node, on);
    if on { world.freeze_agent(node) } else { world.resume_agent(node) }
};
const DISK_AND_AGENT_HANG: Fault = |world, node, on| {
    DISK_HANGS(world, node, on);
    if on { world.freeze_agent(node) } else { world.resume_agent(node) }
};
const MEMBERS_ARE_CUT: Fault = |world, node, on| world.isolate(node, !on);
/// Its recovery takes as long as the fault.
const SERVER_CRASHES: Fault = |world, node, on| {
    world.nodes[node].slow = if on { 40 } else { 1 };
    if on {
        world.pg_die(node, "crash");
    }
};
const ALL_DISKS_HANG: Fault =
    |world, _, on| (0..world.members()).for_each(|node| DISK_HANGS(world, node, on));
const QUERIES_ARE_LATE: Fault =
    |world, node, on| world.single_faults.overloaded = on.then_some(node);

const STALLS: [(&str, Fault); 6] = [
    ("the disk and the agent hang", DISK_AND_AGENT_HANG),
    ("the server hangs", SERVER_HANGS),
    ("the disk hangs", DISK_HANGS),
    ("replication is cut", REPLICATION_IS_CUT),
    ("the container is paused", CONTAINER_IS_PAUSED),
    ("the members are cut", MEMBERS_ARE_CUT),
];

struct Outcome {
    /// The longest time without a commit, in microseconds.
    gap: u64,
    is_revoked: bool,
}

/// Runs for so long, and returns the longest time without a commit, or the invariant that broke. Only the time counts
/// in which the cluster `could_commit`.
pub fn longest_wait(
    run: &mut Run,
    us: u64,
    could_commit: fn(&World) -> bool,
) -> Result<u64, String> {
    const STEP: u64 = 50 * MS;
    let (mut commits, mut wait, mut longest) = (0, 0, 0);
    for at in (0..us / STEP).map(|step| run.began + step * STEP) {
        run.executor.run_until(at);
        let world = run.executor.world.lock().unwrap();
        if let Some((rule, what)) = &world.failed {
            return Err(format!("{rule}: {what}"));
        }
        wait += if could_commit(&world) { STEP } else { 0 };
        longest = longest.max(wait);
        if std::mem::replace(&mut commits, world.watched.commits) < commits {
            wait = 0;
        }
    }
    Ok(longest)
}

/// Lets the fault strike the primary of three strict members for so long, or its voter.
fn play(seed: u64, fault: Fault, strikes_voter: bool, lasts: u64) -> Outcome {
    let mode = if seed.is_multiple_of(2) { Quorum } else { Priority };
    let mut run = Run::start_with(seed, 3, mode, |base| base.synchronous.strict = true);
    let node = if strikes_voter { run.voter } else { run.primary };
    run.strike("commits stall", move |world| {
        fault(world, node, true);
        world.lasts(lasts, move |world| fault(world, node, false));
    });
    let gap = longest_wait(&mut run, 15 * SECOND, |_| true);
    let gap = gap.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    let is_revoked = run.executor.world.lock().unwrap().fast_failover.revoked.is_some();
    Outcome { gap, is_revoked }
}

fn longest_gap(fault: Fault, strikes_voter: bool) -> u64 {
    (1..=SEEDS).map(|seed| play(seed, fault, strikes_voter, 60 * SECOND).gap).max().unwrap_or(0)
}

fn is_ever_revoked(fault: Fault, strikes_voter: bool, lasts: u64) -> bool {
    (1..=SEEDS).any(|seed| play(seed, fault, strikes_voter, lasts).is_revoked)
}

/// Proves INV-50.
#[test]
fn commits_come_back_whatever_has_stopped_them() {
    for (what, fault) in STALLS {
        let gap = longest_gap(fault, false);
        assert!(gap <= BOUND, "{what}: {} ms", gap / MS);
    }
    let gap = longest_gap(SERVER_CRASHES, false);
    assert!(gap <= BOUND - 2 * SECOND, "a crash: {} ms", gap / MS);
}

/// Proves INV-50.
#[test]
fn a_standby_that_confirms_nothing_is_replaced_and_its_primary_is_not() {
    let gap = longest_gap(DISK_HANGS, true);
    assert!(gap <= BOUND - SECOND, "{} ms", gap / MS);
    assert!(!is_ever_revoked(DISK_HANGS, true, 60 * SECOND));
}

/// Proves INV-50.
#[test]
fn slow_is_not_stopped() {
    for (what, fault) in STALLS {
        assert!(!is_ever_revoked(fault, false, 2 * SECOND), "{what}");
    }
    assert!(!is_ever_revoked(ALL_DISKS_HANG, false, 8 * SECOND));
    assert!(!is_ever_revoked(QUERIES_ARE_LATE, false, 60 * SECOND));
}

/// Takes the standbys away for so long that their primary gives way, and the DCS for longer.
fn is_stopped_when_standbys_return() -> bool {
    (1..=SEEDS).any(|seed| {
        let mut run = Run::start_with(seed, 3, Quorum, |base| base.synchronous.strict = true);
        let primary = run.primary;
        run.strike("the standbys and the store are away", move |world| {
            world.isolate(primary, false);
            world.lasts(3 * SECOND + seed * 17 * MS, move |world| world.isolate(primary, true));
            (0..world.members()).for_each(|node| world.cut_store(node, true, 6 * SECOND));
        });
        (0..200).any(|step| {
            run.executor.run_until(run.began + step * 50 * MS);
            let world = run.executor.world.lock().unwrap();
            assert_eq!(world.failed, None, "seed {seed}");
            !world.nodes[primary].server.alive()
        })
    })
}

/// Proves INV-50.
#[test]
fn a_primary_goes_on_when_its_standbys_return() {
    assert!(!is_stopped_when_standbys_return());
}

/// The control of INV-50.
#[test]
fn a_needless_or_a_missing_failover_is_found() {
    type Check = fn() -> bool;
    let checks: [(Mutation, Check); 6] = [
        (Mutation::NeverGivesWay, || longest_gap(DISK_HANGS, false) > BOUND),
        (Mutation::TakesLockBack, || longest_gap(REPLICATION_IS_CUT, false) > BOUND),
        (Mutation::GivesWayAtOnce, || is_ever_revoked(DISK_HANGS, false, 2 * SECOND)),
        (Mutation::RevokesUntried, || is_ever_revoked(ALL_DISKS_HANG, false, 8 * SECOND)),
        (Mutation::IgnoresArrivingWal, || is_ever_revoked(QUERIES_ARE_LATE, false, 60 * SECOND)),
        (Mutation::StepsDownAtFirstPing, is_stopped_when_standbys_return),
    ];
    for (mutation, is_found) in checks {
        set_mutation(Some(mutation));
        let is_found = is_found();
        set_mutation(None);
        assert!(is_found, "{mutation:?} is not found");
    }
}

/// A primary returns to standbys whose replay is held. Its agent stands still, so only their detachment fences it.
#[test]
fn a_primary_without_its_agent_confirms_nothing_after_the_detachment() {
    let fails = |seed| {
        let mut run = Run::start_with(seed, 3, Quorum, |base| base.synchronous.strict = true);
        let primary = run.primary;
        run.strike("the primary is away for a moment", move |world| {
            world.freeze_agent(primary);
            world.isolate(primary, false);
            world.lasts(2_500 * MS, move |world| world.isolate(primary, true));
            for node in &mut world.nodes {
                node.server.replay_held_until = world.now_us + 6 * SECOND;
            }
        });
        run.executor.run_until(run.began + 8 * SECOND);
        let world = run.executor.world.lock().unwrap();
        assert_eq!(world.fast_failover.revoked, Some(primary), "seed {seed}");
        world.failed.clone()
    };
    assert_eq!((1..=SEEDS).find_map(fails), None);
    set_mutation(Some(Mutation::ReloadDetaches));
    let found = (1..=SEEDS).find_map(fails);
    set_mutation(None);
    assert!(found.is_some(), "ReloadDetaches is not found");
}

/// The fault strikes a winner before its first commit, and two other standbys are left.
#[test]
fn a_winner_without_a_commit_gives_way() {
    fn strike_winner(world: &mut World, former: usize, fault: Fault) {
        let has_won = |node: &usize| *node != former && world.nodes[*node].server.writable();
        match (0..world.members()).find(has_won) {
            Some(winner) => fault(world, winner, true),
            None => world.after(MS, move |world| strike_winner(world, former, fault)),
        }
    }
    for (what, fault) in [("server", SERVER_HANGS), ("disk", DISK_HANGS)] {
        for seed in 1..=SEEDS {
            let mut run = Run::start_with(seed, 4, Quorum, |base| base.synchronous.strict = true);
            let primary = run.primary;
            run.strike("two failures in a row", move |world| {
                world.lasts(60 * SECOND, |_| {});
                world.crash_agent_silently(primary, 2 * SECOND);
                world.pg_die(primary, "power");
                world.nodes[primary].fence = None;
                strike_winner(world, primary, fault);
            });
            let wait = longest_wait(&mut run, 20 * SECOND, |_| true);
            assert!(
                wait.as_ref().is_ok_and(|it| *it <= 2 * BOUND),
                "{what}, seed {seed}: {wait:?}"
            );
        }
    }
}

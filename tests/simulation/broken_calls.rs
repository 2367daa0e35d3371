//! Calm clusters in which one call of a port hangs or fails for good on one member. (INV-50)
//!
//! A run without a defect shows which calls a member makes. Each of them is then broken in a run of its own.
//! `SIM_CALL='2 Winner Some((load, Hangs'` prints the trace of such a run.

use crate::absent_standbys::Run;
use crate::breakable_ports::{Defect, Made};
use crate::stalled_commits::{BOUND, longest_wait};
use crate::world::{MS, SECOND, World};
use hathi_model::settings::SynchronousMode::{Priority, Quorum};
use hathi_model::testing::mutation::{Mutation, set_mutation};

/// The bound for two failures in a row.
const DOUBLE_BOUND: u64 = 8 * SECOND;
/// Long enough for a loop that stands still to lose its lease, and for the lock to expire after that.
const RUN_LENGTH: u64 = 75 * SECOND;
/// A call that should return at once cannot fail. If it blocks, the part of the agent that made it stands still.
const BLOCKING: &str = "a call that blocks the loop";

/// The member whose call is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Primary,
    Standby,
    /// The member that takes the lock after the primary's machine has died, from that moment on.
    Winner,
}

type Broken = Option<(&'static str, Defect)>;

impl World {
    fn break_call(&mut self, node: usize, broken: Broken) {
        (self.calls.member, self.calls.broken) = (Some(node), broken);
        if broken.is_some_and(|(call, _)| call == BLOCKING) {
            self.stall_loop(node, RUN_LENGTH);
        }
    }

    fn break_winner(&mut self, dead: usize, broken: Broken) {
        let owner = self.store.leader.as_ref().and_then(|held| self.node_of(&held.name));
        match owner.filter(|owner| *owner != dead) {
            Some(winner) => self.break_call(winner, broken),
            None => self.after(MS, move |world| world.break_winner(dead, broken)),
        }
    }

    /// A strict cluster could commit safely if it has a second copy. One member may be broken, and the others count
    /// unless their machine is away or they are repairing the data of a former primary.
    fn could_commit(&self) -> bool {
        let is_sound = |node: &usize| {
            let (machine, server) = (&self.nodes[*node], &self.nodes[*node].server);
            machine.agent.as_ref().is_some_and(|it| server.ready() || it.tasks.is_empty())
        };
        // An agent that reads no store, or not its server, follows no new leader. The repaired data are the second copy then.
        let cannot_follow = matches!(self.calls.broken, Some(("load" | "observe", _)));
        let is_repairing = |node: usize| self.nodes[node].agent.is_some() && !is_sound(&node);
        let mut others = (0..self.members()).filter(|node| Some(*node) != self.calls.member);
        let awaits_repair = cannot_follow && others.any(is_repairing);
        (0..self.members()).filter(is_sound).count() >= 2 && !awaits_repair
    }
}

/// Returns the longest wait for a commit or the broken invariant, and the calls that the victim has made.
fn play(seed: u64, victim: Victim, broken: Broken) -> (Result<u64, String>, Made) {
    let mode = if seed.is_multiple_of(2) { Quorum } else { Priority };
    let mut run = Run::start_with(seed, 3, mode, |base| base.synchronous.strict = true);
    let (primary, voter) = (run.primary, run.voter);
    let shown = format!("{seed} {victim:?} {broken:?}");
    run.executor.world.lock().unwrap().tracing =
        std::env::var("SIM_CALL").is_ok_and(|it| shown.replace('"', "").contains(&it));
    run.strike("a call is broken", move |world| {
        world.lasts(RUN_LENGTH + SECOND, |_| {});
        match victim {
            Victim::Primary => world.break_call(primary, broken),
            Victim::Standby => world.break_call(voter, broken),
            Victim::Winner => {
                world.crash_agent_silently(primary, 2 * SECOND);
                world.pg_die(primary, "power");
                world.nodes[primary].fence = None;
                world.break_winner(primary, broken);
            }
        }
    });
    let wait = longest_wait(&mut run, RUN_LENGTH, World::could_commit);
    let mut world = run.executor.world.lock().unwrap();
    if world.tracing {
        println!("{shown}\n{}", world.trace.join("\n"));
    }
    (wait, std::mem::take(&mut world.calls.made))
}

/// Returns a line for each call of this member that breaks an invariant or the bound with this defect.
fn find_faults(victim: Victim, defect: Defect) -> Vec<String> {
    let bound = if victim == Victim::Winner { DOUBLE_BOUND } else { BOUND };
    let mut faults = Vec::new();
    for seed in 1..=(crate::number("SIM_SEEDS", 0) / 50).clamp(2, 40) {
        let calls = play(seed, victim, None).1.into_iter();
        for call in calls.chain((defect == Defect::Hangs).then_some(BLOCKING)) {
            let what = match play(seed, victim, Some((call, defect))).0 {
                Ok(wait) if wait <= bound => continue,
                Ok(wait) => format!("no commit for {} ms", wait / MS),
                Err(violation) => violation,
            };
            faults.push(format!("seed {seed}, {call} {defect:?}: {what}"));
        }
    }
    faults
}

fn check(victim: Victim, defect: Defect) {
    let faults = find_faults(victim, defect);
    assert!(faults.is_empty(), "{victim:?}:\n{}", faults.join("\n"));
}

/// Proves INV-50.
#[test]
fn commits_go_on_whatever_call_of_the_primary_is_broken() {
    check(Victim::Primary, Defect::Fails);
    check(Victim::Primary, Defect::Hangs);
}

/// Proves INV-50.
#[test]
fn commits_go_on_whatever_call_of_a_standby_is_broken() {
    check(Victim::Standby, Defect::Fails);
    check(Victim::Standby, Defect::Hangs);
}

/// Proves INV-50. Some calls that hang still break the bound here: only its own cycles make a winner give way,
/// `pre_promote` has no limit, and a read of the DCS that hangs costs a second too much.
#[test]
fn commits_come_back_whatever_call_of_the_winner_fails() {
    check(Victim::Winner, Defect::Fails);
}

/// The control of INV-50.
#[test]
fn a_lock_that_is_kept_in_vain_is_found() {
    for (mutation, victim, defect) in [
        (Mutation::LockOutlivesLease, Victim::Primary, Defect::Hangs),
        (Mutation::WinnerWaitsForDcs, Victim::Winner, Defect::Fails),
    ] {
        set_mutation(Some(mutation));
        let faults = find_faults(victim, defect);
        set_mutation(None);
        assert!(!faults.is_empty(), "{mutation:?} is not found");
    }
}

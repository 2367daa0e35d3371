//! Calm groups of Citus whose primary is cut off, and still reaches the other groups. (INV-59)
//!
//! The model of the other groups is the worst one: they obey every primary that runs, at every moment, and without a commit.
//! The stop of a primary depends on its agent, so these runs have one fault, and clusters of their own.

use crate::absent_standbys::Run;
use crate::random::Random;
use crate::world::{MS, SECOND, World};
use hathi_model::settings::SynchronousMode::{Priority, Quorum};
use hathi_model::testing::mutation::{Mutation, set_mutation};

const SEEDS: u64 = 48;

impl World {
    /// INV-59: no former primary can act on the other groups once its successor accepts clients.
    pub fn check_other_groups(&mut self) {
        if !self.base.is_citus_group {
            return;
        }
        let acts = |node: &usize| self.nodes[*node].server.writable();
        let names: Vec<_> =
            (0..self.members()).filter(acts).map(|it| &self.nodes[it].name).collect();
        if let [one, other, ..] = names[..] {
            let what = format!("{one} and {other} both act on the other groups");
            self.violation("INV-59", what);
        }
    }
}

/// The result of one run.
struct Outcome {
    violated: Option<String>,
    /// Microseconds from the fault until another member accepted clients.
    replaced_after: Option<u64>,
    /// The cut had ended by then, so the former primary could say that it has stopped.
    could_answer: bool,
}

/// Cuts the primary from its standbys, in one direction or in both, and from the DCS a little earlier or later.
fn cut_off(seed: u64, is_citus_group: bool) -> Outcome {
    let mut random = Random::new(seed ^ 0xC1705);
    let (size, mode) = *random.pick(&[(2, Priority), (2, Quorum), (3, Priority), (3, Quorum)]);
    let timeout_ms = *random.pick(&[500, 1_000, 3_000]);
    let mut run = Run::start_with(seed, size, mode, |base| {
        base.is_citus_group = is_citus_group;
        base.fast_failover_timeout_ms = timeout_ms;
    });
    let (primary, began) = (run.primary, run.began);
    let (sends, hears) = *random.pick(&[(false, false), (false, true), (true, false)]);
    let (members_after, store_after) = (random.between(0, 500) * MS, random.between(0, 500) * MS);
    // The short cuts end around the promotion.
    let lasts = *random.pick(&[2, 3, 4, 30, 30]) * timeout_ms * MS;
    run.strike("the primary is cut off", move |world| {
        world.after(members_after, move |world| {
            for other in (0..world.members()).filter(|node| *node != primary) {
                (world.links[primary][other], world.links[other][primary]) = (sends, hears);
            }
            world.lasts(lasts, move |world| world.isolate(primary, true));
        });
        world.after(store_after, move |world| world.cut_store(primary, true, lasts));
    });
    let mut outcome = Outcome { violated: None, replaced_after: None, could_answer: false };
    for after in (0..200).map(|step| step * 100 * MS) {
        run.executor.run_until(began + after);
        let world = run.executor.world.lock().unwrap();
        if (0..size).any(|node| node != primary && world.nodes[node].server.writable()) {
            outcome.replaced_after.get_or_insert(after);
        }
        outcome.violated = world.failed.as_ref().map(|(rule, what)| format!("{rule}: {what}"));
    }
    outcome.could_answer = outcome.replaced_after >= Some(members_after + lasts);
    outcome
}

/// Proves INV-59. A cluster without Citus does not wait.
#[test]
fn a_former_primary_has_stopped_before_its_successor_serves() {
    let mut compared = 0;
    for seed in 1..=SEEDS {
        let (group, plain) = (cut_off(seed, true), cut_off(seed, false));
        assert_eq!((group.violated, plain.violated), (None, None), "seed {seed}");
        let wait = if group.could_answer { 0 } else { 500 * MS };
        if let (Some(group), Some(plain)) = (group.replaced_after, plain.replaced_after) {
            assert!(
                (plain + wait..plain + 7 * SECOND).contains(&group),
                "seed {seed}: {group}, {plain}"
            );
            compared += 1;
        }
    }
    assert!(compared >= SEEDS / 3, "only {compared} runs had a failover");
}

/// The control of INV-59.
#[test]
fn a_former_primary_beside_its_successor_is_found() {
    for mutation in [Mutation::CitusPrimaryStopsLate, Mutation::CitusSuccessorDoesNotWait] {
        set_mutation(Some(mutation));
        let is_found =
            |seed| cut_off(seed, true).violated.is_some_and(|it| it.starts_with("INV-59"));
        let found = (1..=SEEDS).any(is_found);
        set_mutation(None);
        assert!(found, "{mutation:?} is not found");
    }
}

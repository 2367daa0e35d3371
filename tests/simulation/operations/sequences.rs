//! Runs with several operations, one after the other. A seed chooses them, and the fault of each.
//!
//! Each operation is checked as in a run of its own. Between them members are copied, agents are killed, and one member
//! may stay away for any number of operations.

use super::operator::{CALM_US, Operator};
use super::{Fault, OperationCase, Scenario};
use crate::executor::Executor;
use crate::random::Random;
use crate::server::Data;
use crate::world::{SECOND, World};
use hathi_dcs::Expect;
use hathi_model::command::MemberCommand;
use hathi_model::operation::{OperationKind, OperationStep, Operations};
use hathi_model::upgrade::Upgrade;

/// The operations of one run. Their ids must keep one digit, because they are compared as text.
const OPERATIONS: usize = 4;
/// The highest number of an effect that gets a fault. An operation with fewer effects then has none.
const LAST_EFFECT: u64 = 30;

/// The result of one run.
struct Walk {
    failed: Option<(String, String)>,
    /// What the operator has done, in words.
    story: Vec<String>,
    /// The number of restores that have changed the major version.
    crossings: usize,
    trace: Vec<String>,
}

fn walk(seed: u64, tracing: bool) -> Walk {
    let mut random = Random::new(seed);
    let (kind, is_synchronous) = (OperationKind::Upgrade, random.percent(50));
    let first = OperationCase { kind, scenario: Scenario::Plain, is_synchronous, fault: None };
    let shared = first.create_cluster(tracing);
    shared.lock().unwrap().operations.is_sequence = true;
    let mut operator = Operator { executor: Executor::new(shared.clone()) };
    let mut walk = Walk { failed: None, story: Vec::new(), crossings: 0, trace: Vec::new() };
    operator.walk(first, &mut random, &mut walk);
    drop(operator);
    let mut world = shared.lock().unwrap();
    Walk { failed: world.failed.take(), trace: std::mem::take(&mut world.trace), ..walk }
}

impl Operator {
    fn walk(&mut self, first: OperationCase, random: &mut Random, walk: &mut Walk) -> Option<()> {
        let mut backups: Vec<(Data, u32)> = Vec::new();
        self.wait("the first cluster", 0, World::is_operation_settled)?;
        for _ in 0..OPERATIONS {
            let (leader, major) = (self.world_primary()?, self.major());
            let data = self.world().nodes[leader].server.data.clone()?;
            backups.push((data, major));
            let event = self.world().disturb(leader, random);
            walk.story.push(event);
            self.wait("a calm cluster", CALM_US, World::is_operation_settled)?;

            let is_complete = self.world().operations.away.is_none();
            let case = draw_case(first, is_complete, random);
            let (backup, backup_major) = random.pick(&backups).clone();
            let finishes = case.kind == OperationKind::Upgrade || random.percent(50);
            walk.story.push(format!("{case:?}, backup of {backup_major}, finishes: {finishes}"));
            let leader = self.world_primary()?;
            self.world().prepare_next(case, backup, finishes);
            self.world().request_operation(case, leader);
            self.wait("the checks", 0, World::has_all_checks)?;
            self.world().confirm_operation();
            self.wait("the end of the operation", CALM_US, World::is_operation_settled)?;

            let mut world = self.world();
            if world.operations.is_decided {
                let is_restore = case.kind == OperationKind::Restore;
                walk.crossings += usize::from(is_restore && backup_major != major);
                world.operations.major = Some(if is_restore { backup_major } else { major + 2 });
            }
            world.check_commits();
            world.check_major();
        }
        self.world().end_absence();
        self.wait("all members", CALM_US, World::is_operation_settled)?;
        self.world().check_operation_end();
        Some(())
    }

    fn world_primary(&self) -> Option<usize> {
        self.world().primary()
    }

    fn major(&self) -> u32 {
        self.world().operations.major()
    }
}

/// Chooses an operation and its fault. `is_complete`: no member is away.
fn draw_case(first: OperationCase, is_complete: bool, random: &mut Random) -> OperationCase {
    let kind = *random.pick(&[OperationKind::Upgrade, OperationKind::Restore]);
    let mut faults = vec![Fault::Fails, Fault::AnswerLost, Fault::AgentKilled, Fault::Cancelled];
    // Otherwise commits may be lost, or no member may be able to lead.
    if first.is_synchronous && is_complete {
        faults.push(Fault::PowerLost);
    }
    let fault = (*random.pick(&faults), random.between(1, LAST_EFFECT) as usize);
    OperationCase { kind, fault: random.percent(60).then_some(fault), ..first }
}

impl World {
    fn stored_operations(&mut self) -> Operations {
        Operations::of(&self.store.view())
    }

    /// Does something to a standby between two operations, and returns it in words.
    fn disturb(&mut self, leader: usize, random: &mut Random) -> String {
        // A fault that the last operation has not met must not strike now.
        if let Some(case) = &mut self.operations.case {
            case.fault = None;
        }
        let node = (leader + 1 + random.below(2) as usize) % self.members();
        let name = self.nodes[node].name.clone();
        match (self.operations.away, random.below(4)) {
            (Some(_), 0) => {
                self.end_absence();
                "the absent member returns".to_owned()
            }
            (None, 0 | 1) => {
                self.operations.away = Some(node);
                self.after(0, move |world| {
                    world.kill_agent(node);
                    world.pg_die(node, "power");
                    world.nodes[node].fence = None;
                });
                format!("{name} goes away")
            }
            (None, 2) => {
                let reinit =
                    MemberCommand::Reinitialize { force: true, from_leader: true, full: true };
                self.after(0, move |world| world.order(node, reinit));
                format!("{name} is copied")
            }
            (None, _) => {
                self.after(0, move |world| world.crash_agent_silently(node, 2 * SECOND));
                format!("the agent of {name} is killed")
            }
            (Some(_), _) => "a member is still away".to_owned(),
        }
    }

    fn end_absence(&mut self) {
        if let Some(node) = self.operations.away.take() {
            self.after(0, move |world| world.start_agent(node));
        }
    }

    /// Removes a record that has failed, finishes the last upgrade if that is wanted, and begins to watch a new operation.
    fn prepare_next(&mut self, case: OperationCase, backup: Data, finishes: bool) {
        let mut all = self.stored_operations();
        let _ = all.withdraw(case.kind, &self.operations.id(), OperationStep::Failed);
        if let Some(id) = all.last::<Upgrade>().map(|it| it.id.clone()).filter(|_| finishes) {
            let finished = all.advance(&id, |it: &mut Upgrade| {
                it.step = OperationStep::Finished;
                Ok(())
            });
            if let Err(why) = finished {
                self.violation("legal steps", format!("--finish is refused: {why}"));
            }
        }
        let present = self.primary().and_then(|node| self.nodes[node].server.data.clone());
        let last = std::mem::take(&mut self.operations);
        self.operations = super::OperationModel {
            case: Some(case),
            earlier: last.earlier + 1,
            is_sequence: true,
            away: last.away,
            major: last.major,
            before: present,
            backup: Some(backup),
            saved_configs: last.saved_configs,
            ..Default::default()
        };
        let _ = self.op_operation(all.into(), Expect::Anything);
    }

    /// The records tell a member with an empty data directory which programs it needs.
    fn check_major(&mut self) {
        let (all, real) = (self.stored_operations(), self.operations.major());
        if all.major() != all.last::<Upgrade>().map(|_| real) {
            let what = format!("the records say {:?}, and the data are of {real}", all.major());
            self.violation("the right programs", what);
        }
    }
}

/// `SIM_SEQUENCE` runs one seed.
#[test]
fn random_sequences_of_operations() {
    let count = if crate::number("SIM_SEEDS", 0) >= 10_000 { 400 } else { 24 };
    let only = crate::number("SIM_SEQUENCE", 0);
    let (mut failures, mut crossings) = (Vec::new(), 0);
    for seed in if only == 0 { 1..=count } else { only..=only } {
        let run = walk(seed, false);
        crossings += run.crossings;
        if let Some((rule, what)) = run.failed {
            if failures.is_empty() {
                println!("{}", walk(seed, true).trace.join("\n"));
            }
            failures.push(format!("SIM_SEQUENCE={seed}: {rule}: {what}; {:#?}", run.story));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(only != 0 || crossings >= 2, "too few restores cross an upgrade: {crossings}");
}

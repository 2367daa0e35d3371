//! The runs with an operation. A test that fails lists all its failed runs, with one trace for each broken rule.
//!
//! The default tier leaves out some of the costly runs. With `SIM_SEEDS` of 10,000 every fault meets every effect, in an
//! asynchronous and in a synchronous cluster.

use super::{AFTER_THE_END, Fault, OperationCase, Scenario};
use hathi_model::operation::OperationKind::{self, Restore, Upgrade};
use hathi_model::testing::mutation::{Mutation, set_mutation};
use std::collections::BTreeSet;

/// A fault, whether the default tier has it in a synchronous cluster, and the distance between its effects there.
type Sweep = (Fault, bool, usize);

const AT_EACH_EFFECT: &[Sweep] = &[
    (Fault::Fails, true, 1),
    (Fault::AnswerLost, false, 1),
    (Fault::AgentKilled, false, 1),
    (Fault::PowerLost, true, 2),
    (Fault::Cancelled, false, 2),
];
const DURING_THE_UNDO: &[Sweep] = &[(Fault::Fails, false, 1), (Fault::AgentKilled, true, 1)];
const OF_THE_STORE: &[Sweep] = &[
    (Fault::StoreEmptied, true, 3),
    (Fault::StoreFromBeforeRequest, false, 3),
    (Fault::StoreFromBeforeDecision, true, 2),
];

/// The results of the runs of one test.
#[derive(Default)]
struct Report {
    decided: usize,
    undone: usize,
    failures: Vec<String>,
    traced_rules: BTreeSet<String>,
}

impl Report {
    /// Makes one run, and returns whether its fault has happened.
    fn run(&mut self, case: OperationCase) -> bool {
        let run = case.run(false);
        let has_struck = run.struck.is_some();
        // Neither a saved configuration nor an absent member may end an operation.
        let should_decide = !matches!(case.scenario, Scenario::CancelledLate | Scenario::FailsLate);
        let is_wrong = !has_struck && run.is_decided != should_decide;
        let wrong =
            is_wrong.then(|| ("outcome".to_owned(), format!("decided: {}", run.is_decided)));
        if let Some((rule, what)) = run.failed.or(wrong) {
            let place = run.struck.unwrap_or_else(|| "no effect".to_owned());
            let failure = format!("{case:?} at \"{place}\": {rule}: {what}");
            if self.traced_rules.insert(rule) {
                println!("==== {failure}\n{}\n", case.run(true).trace.join("\n"));
            }
            self.failures.push(failure);
        }
        self.decided += usize::from(has_struck && run.is_decided);
        self.undone += usize::from(has_struck && !run.is_decided);
        has_struck
    }

    fn assert_passed(&self) {
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }
}

/// Lets each of these faults meet one effect after the other, until a run has no effect of that number.
fn sweep(kind: OperationKind, scenario: Scenario, sweeps: &[Sweep]) -> Report {
    let is_full = crate::number("SIM_SEEDS", 0) >= 10_000;
    let mut report = Report::default();
    for &(fault, usual_mode, distance) in sweeps {
        for is_synchronous in [false, true].into_iter().filter(|it| is_full || *it == usual_mode) {
            let first = if fault.damages_store() { AFTER_THE_END } else { 1 };
            for number in (first..).step_by(if is_full { 1 } else { distance }) {
                let fault = Some((fault, number));
                if !report.run(OperationCase { kind, scenario, is_synchronous, fault }) {
                    break;
                }
            }
        }
    }
    println!("with a fault, {} runs were decided and {} undone", report.decided, report.undone);
    report.assert_passed();
    report
}

/// Also while an operator puts saved configurations back.
#[test]
fn operations_without_a_fault() {
    run_without_faults();
}

/// Runs each kind of operation to its end, and panics if one breaks a rule.
pub fn run_without_faults() {
    let mut report = Report::default();
    for (kind, scenario) in [
        (Restore, Scenario::Plain),
        (Restore, Scenario::StandbyRestores),
        (Restore, Scenario::MemberAbsent),
        (Restore, Scenario::CancelledLate),
        (Upgrade, Scenario::Plain),
        (Upgrade, Scenario::MemberAbsent),
        (Upgrade, Scenario::CancelledLate),
    ] {
        for is_synchronous in [false, true] {
            report.run(OperationCase { kind, scenario, is_synchronous, fault: None });
        }
    }
    report.assert_passed();
}

#[test]
fn a_restore_with_a_fault_at_each_effect() {
    let report = sweep(Restore, Scenario::Plain, AT_EACH_EFFECT);
    assert!(report.decided > 25 && report.undone > 5, "the faults miss the restore");
}

#[test]
fn an_upgrade_with_a_fault_at_each_effect() {
    let report = sweep(Upgrade, Scenario::Plain, AT_EACH_EFFECT);
    assert!(report.decided > 30 && report.undone > 30, "the faults miss the upgrade");
}

#[test]
fn a_member_is_held_back_with_a_fault_at_each_effect() {
    let sweeps =
        [(Fault::Fails, true, 3), (Fault::AgentKilled, true, 2), (Fault::PowerLost, false, 3)];
    for scenario in [Scenario::HeldBack, Scenario::RolledBack] {
        assert!(sweep(Upgrade, scenario, &sweeps).decided > 6, "the faults miss {scenario:?}");
    }
}

/// The way back can be repeated.
#[test]
fn a_cancelled_operation_with_a_fault_at_each_effect() {
    for kind in [Restore, Upgrade] {
        let report = sweep(kind, Scenario::CancelledLate, DURING_THE_UNDO);
        assert!(report.decided == 0 && report.undone >= 4, "the faults miss the undo");
    }
}

#[test]
fn a_restore_outlasts_the_records_of_the_dcs() {
    assert!(
        sweep(Restore, Scenario::Plain, OF_THE_STORE).decided > 6,
        "the faults miss the restore"
    );
}

#[test]
fn an_upgrade_outlasts_the_records_of_the_dcs() {
    assert!(
        sweep(Upgrade, Scenario::Plain, OF_THE_STORE).decided > 12,
        "the faults miss the upgrade"
    );
}

#[test]
fn an_old_store_does_not_begin_an_undone_operation_again() {
    for kind in [Restore, Upgrade] {
        for (scenario, is_synchronous) in
            [(Scenario::CancelledLate, false), (Scenario::FailsLate, true)]
        {
            let report = sweep(kind, scenario, &[(Fault::StoreFromBeforeUndo, is_synchronous, 3)]);
            assert!(report.decided == 0 && report.undone >= 2, "the backups miss the operation");
        }
        set_mutation(Some(Mutation::IgnoresOperationCopy));
        let (scenario, fault) = (Scenario::FailsLate, Some((Fault::StoreFromBeforeUndo, 1)));
        let control = OperationCase { kind, scenario, is_synchronous: false, fault }.run(false);
        set_mutation(None);
        assert!(control.failed.is_some(), "{kind:?}: the control is not found");
    }
}

/// The control: these runs must find a rule that is broken on purpose.
#[test]
fn the_mutations_of_operations_are_found() {
    for (mutation, kind, fault) in [
        (Mutation::OldDataReturn, Restore, None),
        (
            Mutation::IgnoresOperationCopy,
            Upgrade,
            Some((Fault::StoreFromBeforeRequest, AFTER_THE_END)),
        ),
    ] {
        set_mutation(Some(mutation));
        let run = OperationCase { kind, scenario: Scenario::Plain, is_synchronous: false, fault }
            .run(false);
        set_mutation(None);
        println!("{mutation:?}: {:?}", run.failed);
        assert!(run.is_decided && run.failed.is_some(), "{mutation:?} is not found");
    }
}

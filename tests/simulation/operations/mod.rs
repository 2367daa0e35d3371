//! A restore and a major upgrade of the whole cluster, in the real HA loop.
//!
//! ```text
//!  operator ──► /operation ──► HA loop ─┬─► Postgres::restore ──► restore.rs ─┬─► effect ──► the disk
//!     └───────► /config                 └─► steps.rs ───────────► upgrade.rs ─┘      └─ the n-th one meets the fault
//! ```
//! Each operation has one fault, and none of the random ones. In all other runs the functions here do nothing, and draw no
//! random number.

mod checks;
mod disk;
mod operator;
mod restore;
mod sequences;
#[path = "../../../src/upgrade/steps.rs"]
mod steps;
mod tests;
mod upgrade;

pub use tests::run_without_faults;

use crate::server::Data;
use crate::store::Store;
use crate::wal::Tip;
use crate::world::{SECOND, World, code_of};
use hathi_model::operation::{OperationKind, OperationStep};
use serde_json::{Map, Value};

/// The major version of a new cluster. Each upgrade adds 2.
const FIRST_MAJOR: u32 = 15;
/// Time for which a machine stays without power: longer than its lease and its member record last.
const AWAY_US: u64 = 45 * SECOND;

/// What happens at one effect of the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The effect does not happen, and its caller gets an error.
    Fails,
    /// The DCS applies the request, and its answer is lost.
    AnswerLost,
    /// The agent is killed and started again. A request or a signal that it has sent still arrives.
    AgentKilled,
    PowerLost,
    /// The operator cancels the operation.
    Cancelled,
    /// After the decision the DCS loses all records, or gets those of an earlier moment.
    StoreEmptied,
    StoreFromBeforeRequest,
    StoreFromBeforeDecision,
    /// A backup of the DCS is made at the effect. It is put back after the operation has failed or was cancelled.
    StoreFromBeforeUndo,
}

impl Fault {
    fn damages_store(self) -> bool {
        matches!(
            self,
            Self::StoreEmptied | Self::StoreFromBeforeRequest | Self::StoreFromBeforeDecision
        )
    }
}

/// The kinds of effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// Work on the disk or on the server.
    Local,
    /// A write to the DCS.
    Request,
    /// The signal that stops PostgreSQL, which cannot fail in the model.
    Signal,
}

/// What happens in a run beside the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Plain,
    /// A standby restores the backup, and not the leader.
    StandbyRestores,
    /// A standby is down when the operation begins, and returns with its old data.
    MemberAbsent,
    /// The operator cancels when the new data are in place. Only the effects after that count for the fault.
    CancelledLate,
    /// The effect at which that operator would cancel fails.
    FailsLate,
    /// A standby keeps the old version until the operator finishes the upgrade.
    HeldBack,
    /// The operator goes back to that standby instead. Only the effects after that count for the fault.
    RolledBack,
}

/// The number that stands for the moment at which the cluster is calm again. The effects count from 1.
const AFTER_THE_END: usize = 0;

/// One run.
#[derive(Clone, Copy, Debug)]
struct OperationCase {
    kind: OperationKind,
    scenario: Scenario,
    is_synchronous: bool,
    /// The fault, and the number of its effect among those at which it can happen.
    fault: Option<(Fault, usize)>,
}

/// The state of a run with an operation.
#[derive(Default)]
pub struct OperationModel {
    /// `None`: the run has no operation.
    case: Option<OperationCase>,
    /// The run has several operations (`sequences.rs`), and so many of them are over.
    is_sequence: bool,
    earlier: usize,
    /// The member that stays down for several operations.
    away: Option<usize>,
    /// The member that the upgrade holds back, until the operator finishes it or rolls it back.
    held_back: Option<usize>,
    is_rolled_back: bool,
    /// The major version of the cluster's data, if an earlier operation has set it.
    major: Option<u32>,
    /// In a sequence, the primary's data before this operation.
    before: Option<Data>,
    /// The step that the DCS shows; `None`: it has no record.
    step: Option<OperationStep>,
    /// The DCS has once had the decision, whatever it shows now.
    is_decided: bool,
    is_cancelled: bool,
    is_store_damaged: bool,
    effects: usize,
    /// The member and the effect at which the fault has happened.
    struck: Option<String>,
    disks: [disk::Disk; 3],
    /// The data that a restore gets from its backup.
    backup: Option<Data>,
    /// The end of the WAL that pg_upgrade has read, and the data that it has made.
    upgraded: Option<(Tip, Data)>,
    /// The records that a damaged DCS gets.
    old_store: Store,
    /// The copies of `/config` that an operator has saved, each with the step of its moment.
    saved_configs: Vec<(Option<OperationStep>, Map<String, Value>)>,
}

impl OperationModel {
    /// The id of the present operation.
    fn id(&self) -> String {
        (self.earlier + 1).to_string()
    }

    fn major(&self) -> u32 {
        self.major.unwrap_or(FIRST_MAJOR)
    }

    fn is(&self, kind: OperationKind) -> bool {
        self.case.is_some_and(|case| case.kind == kind)
    }

    fn has_fault(&self, wanted: Fault) -> bool {
        self.case.and_then(|case| case.fault).is_some_and(|(fault, _)| fault == wanted)
    }

    pub fn is_decided(&self) -> bool {
        self.is_decided
    }
}

impl World {
    /// True if the task of this node's agent is its part in an operation.
    pub fn works_on_operation(&self, node: usize) -> bool {
        let is_part =
            |task: &&str| matches!(*task, "stopping for the restore" | "restore" | "upgrade");
        self.nodes[node].agent.as_ref().is_some_and(|agent| agent.tasks.iter().any(is_part))
    }

    /// Counts a request to the DCS if it is an effect of the operation. Returns the fault that it meets.
    pub fn reach_request(&mut self, node: usize, what: &'static str) -> Option<Fault> {
        let is_effect = self.operations.case.is_some()
            && match what {
                "operation" => true,
                "acquire" | "release" | "initialize" | "history" | "sync" | "delete sync" => {
                    self.works_on_operation(node)
                }
                _ => false,
            };
        if is_effect { self.reach_effect(node, what, Effect::Request) } else { None }
    }

    /// Counts a stop of PostgreSQL if it is an effect of the operation.
    pub fn reach_stop(&mut self, node: usize) {
        if self.works_on_operation(node) {
            self.reach_effect(node, "stop", Effect::Signal);
        }
    }

    /// Counts an effect that is about to happen, and returns the fault that it meets.
    fn reach_effect(&mut self, node: usize, what: &'static str, effect: Effect) -> Option<Fault> {
        let case = self.operations.case?;
        self.say(node, code_of(what), |_| format!("EFFECT {effect:?}: {what}"));
        if let Some((Fault::StoreFromBeforeUndo, number)) = case.fault {
            self.watch_undone_operation(node, what, effect, number);
        }
        let is_late = what == restore::RECOVERY || what == upgrade::START_STANDBY;
        if case.scenario == Scenario::CancelledLate && !self.operations.is_cancelled {
            if is_late {
                self.cancel_operation();
            }
            return None;
        }
        if case.scenario == Scenario::FailsLate && is_late {
            return Some(Fault::Fails);
        }
        if case.scenario == Scenario::RolledBack && !self.operations.is_rolled_back {
            return None;
        }
        let (fault, number) = case.fault?;
        let is_possible = match fault {
            Fault::Fails => effect != Effect::Signal,
            Fault::AnswerLost => effect == Effect::Request,
            Fault::AgentKilled | Fault::PowerLost => true,
            Fault::Cancelled => !self.operations.is_decided,
            Fault::StoreEmptied
            | Fault::StoreFromBeforeRequest
            | Fault::StoreFromBeforeDecision => self.operations.is_decided,
            Fault::StoreFromBeforeUndo => false,
        };
        self.operations.effects += usize::from(is_possible);
        if !is_possible || self.operations.effects != number {
            return None;
        }
        self.strike_operation(fault, node, what);
        Some(fault)
    }

    /// Makes the backup of the DCS at the effect with this number. Once the backup is put back, no member stops its
    /// server or touches its data.
    fn watch_undone_operation(&mut self, node: usize, what: &str, effect: Effect, number: usize) {
        let place = format!("{}: {what}", self.nodes[node].name);
        if self.operations.is_store_damaged && effect != Effect::Request {
            self.violation(
                "an undone operation stays undone",
                format!("the operation begins again ({place})"),
            );
        } else if !self.operations.is_store_damaged
            && self.operations.step == Some(OperationStep::Running)
        {
            self.operations.effects += 1;
            if self.operations.effects == number {
                self.operations.old_store = self.store.clone();
                self.operations.struck = Some(place);
            }
        }
    }

    fn strike_operation(&mut self, fault: Fault, node: usize, what: &str) {
        self.operations.struck = Some(format!("{}: {what}", self.nodes[node].name));
        self.say(node, 100, |_| format!("FAULT {fault:?}"));
        self.last_fault_at = self.now_us;
        // In the next instant, so that a killed agent does not go on until its next wait.
        self.after(0, move |world| match fault {
            Fault::Fails | Fault::AnswerLost => {}
            Fault::AgentKilled => world.crash_agent_silently(node, 2 * SECOND),
            Fault::PowerLost => world.lose_power(node, AWAY_US),
            Fault::Cancelled => world.cancel_operation(),
            Fault::StoreEmptied
            | Fault::StoreFromBeforeRequest
            | Fault::StoreFromBeforeDecision
            | Fault::StoreFromBeforeUndo => {
                world.damage_store();
            }
        });
    }

    fn damage_store(&mut self) {
        self.operations.is_store_damaged = true;
        // The leader gives up its voters for a moment, even if the old `/sync` is the right one.
        self.watched.fit_standbys = Default::default();
        self.restore_store(self.operations.old_store.clone());
        let value = self.store.operation.as_ref().map(|(value, _)| value);
        self.operations.step = value.and_then(|it| checks::step_in(it, &self.operations.id()));
    }
}

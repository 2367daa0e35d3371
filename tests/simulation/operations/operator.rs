//! The two operators of a run. One drives the operation as `hathi ctl` does. The other saves `/config`, and puts saved copies
//! back as `patronictl` does, with copies of the records, which must have no effect there.

use super::{AFTER_THE_END, AWAY_US, Fault, OperationCase, Scenario};
use crate::agent::dynamic_of;
use crate::executor::Executor;
use crate::world::{MS, SECOND, Shared, World};
use hathi_dcs::{ClusterView, Expect, MemberName, Timing};
use hathi_model::operation::{OperationKind, OperationStep, Operations, UpdateError};
use hathi_model::restore::{Restore, RestoreTarget};
use hathi_model::settings::SynchronousMode;
use hathi_model::upgrade::{Upgrade, UpgradeRequest};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::MutexGuard;

/// The interval at which the operator reads the DCS, and below the limit of each wait.
const POLL_US: u64 = 250 * MS;
const PATIENCE_US: u64 = 200 * SECOND;
/// A cluster that has been settled for three cycles has also written its `/sync` and its `/history`.
pub(super) const CALM_US: u64 = 15 * SECOND;

/// The result of one run.
pub(super) struct OperationRun {
    pub failed: Option<(String, String)>,
    /// The member and the effect at which the fault has happened; `None`: the run has fewer effects.
    pub struck: Option<String>,
    pub is_decided: bool,
    /// What has happened since the request.
    pub trace: Vec<String>,
}

impl OperationCase {
    pub(super) fn run(self, tracing: bool) -> OperationRun {
        let shared = self.create_cluster(tracing);
        let mut operator = Operator { executor: Executor::new(shared.clone()) };
        operator.drive(self);
        drop(operator);
        let mut world = shared.lock().unwrap();
        OperationRun {
            failed: world.failed.take(),
            struck: world.operations.struck.take(),
            is_decided: world.operations.is_decided,
            trace: std::mem::take(&mut world.trace),
        }
    }

    /// All runs have one seed, so that the n-th effect of one is the n-th effect of the next.
    pub(super) fn create_cluster(self, tracing: bool) -> Shared {
        let shared = World::empty(7);
        let mut world = shared.lock().unwrap();
        world.tracing = tracing;
        world.operations.case = Some(self);
        world.store.up = true;
        world.watched.can_rewind = true;
        world.base.timing = Timing { ttl: 20, loop_wait: 5, retry_timeout: 5 };
        // An upgrade waits for the routers whatever this is, and their model checks every wait against it.
        world.base.router_pause_timeout_ms = 200;
        if self.is_synchronous {
            world.base.synchronous.mode = SynchronousMode::Priority;
        }
        for (number, name) in (0_u64..).zip(["a", "b", "c"]) {
            let node = world.add_node(name, 1_000 * (number + 1), 0);
            world.at(number * SECOND, move |world| world.start_agent(node));
        }
        world.at(0, World::tick);
        world.at(0, World::watch_sessions);
        drop(world);
        shared
    }
}

/// The operator who drives the operation. Each method returns `None` if the run has failed.
pub(super) struct Operator {
    pub executor: Executor,
}

impl Operator {
    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.executor.world.lock().unwrap()
    }

    fn drive(&mut self, case: OperationCase) -> Option<()> {
        self.wait("the first cluster", 0, World::is_operation_settled)?;
        let leader = self.world().take_backup()?;
        self.wait("a calm cluster", CALM_US, World::is_operation_settled)?;
        self.world().request_operation(case, leader);
        self.wait("the checks", 0, World::has_all_checks)?;
        self.world().confirm_operation();
        self.wait("the end of the operation", 0, World::is_operation_settled)?;
        let held_back = self.world().operations.held_back;
        if let Some(node) = held_back {
            self.wait("a calm cluster without a member", CALM_US, World::is_operation_settled)?;
            self.world().end_hold_back(node, case.scenario == Scenario::RolledBack);
            self.wait("the member that was held back", 0, World::is_operation_settled)?;
        }
        self.world().restore_running_config();
        self.wait("a calm cluster after it", CALM_US, World::is_operation_settled)?;
        let has_backup = self.world().operations.struck.is_some();
        let is_due = |&(fault, number): &(Fault, usize)| {
            number == AFTER_THE_END || fault == Fault::StoreFromBeforeUndo && has_backup
        };
        if let Some((fault, _)) = case.fault.filter(is_due) {
            self.world().strike_operation(fault, leader, "after the end");
            self.wait("the repair of the DCS", CALM_US, World::is_operation_settled)?;
        }
        self.world().check_operation_end();
        Some(())
    }

    /// Lets the time pass until a fact has held for `for_us` microseconds.
    pub(super) fn wait(
        &mut self,
        what: &str,
        for_us: u64,
        holds: fn(&World) -> bool,
    ) -> Option<()> {
        let began = self.world().now_us;
        let mut since = None;
        for now in (1..=PATIENCE_US / POLL_US).map(|polls| began + polls * POLL_US) {
            self.executor.run_until(now);
            let world = self.world();
            if world.failed.is_some() {
                return None;
            }
            since = since.or(Some(now)).filter(|_| holds(&world));
            if since.is_some_and(|since| since + for_us <= now) {
                return Some(());
            }
        }
        let mut world = self.world();
        let lines = world.nodes.iter().map(|node| {
            format!(
                "{}: {}",
                node.name,
                node.agent.as_ref().map_or("no agent", |it| it.line.as_str())
            )
        });
        let (step, lines) = (world.operations.step, lines.collect::<Vec<_>>().join("; "));
        world.violation("INV-33", format!("waited in vain for {what}; step {step:?}; {lines}"));
        None
    }
}

impl World {
    /// Takes a backup of the primary, and returns its node.
    fn take_backup(&mut self) -> Option<usize> {
        let leader = self.primary()?;
        self.operations.backup = self.nodes[leader].server.data.clone();
        Some(leader)
    }

    /// Changes the key as `Operations::update` does. The operator's read and write take no time.
    fn change_operations(
        &mut self,
        change: impl FnOnce(&mut Operations, &ClusterView) -> Result<(), UpdateError>,
    ) -> Result<(), UpdateError> {
        let view = self.store.view();
        let mut all = Operations::of(&view);
        change(&mut all, &view)?;
        self.op_operation(all.into(), Expect::Anything)?;
        Ok(())
    }

    pub(super) fn request_operation(&mut self, case: OperationCase, leader: usize) {
        self.trace.clear();
        self.say(usize::MAX, 102, |_| format!("OPERATOR requests the {}", case.kind.name()));
        self.operations.saved_configs.push((None, dynamic_of(&self.base)));
        if self.operations.has_fault(Fault::StoreFromBeforeRequest) {
            self.operations.old_store = self.store.clone();
        }
        let standby = (leader + 2) % self.members();
        if case.scenario == Scenario::MemberAbsent {
            self.after(0, move |world| world.lose_power(standby, AWAY_US));
        }
        let member = if case.scenario == Scenario::StandbyRestores { standby } else { leader };
        let member = self.nodes[member].name.clone();
        self.operations.held_back =
            matches!(case.scenario, Scenario::HeldBack | Scenario::RolledBack).then_some(standby);
        let held_back = self.operations.held_back.map(|node| self.nodes[node].name.clone());
        let (id, to) = (self.operations.id(), self.operations.major() + 2);
        let requested = self.change_operations(|all, view| {
            let system_id = view.initialize.clone().unwrap_or_default();
            match case.kind {
                OperationKind::Restore => all.begin(Restore {
                    id,
                    step: OperationStep::Checking,
                    member,
                    system_id,
                    restored_id: None,
                    positions: Default::default(),
                    old_timeline: view.members.iter().filter_map(|it| it.data.timeline).max(),
                    target: RestoreTarget::default(),
                    checks: BTreeMap::new(),
                    replication: Default::default(),
                    abandoned: Vec::new(),
                    failure: None,
                    formation: None,
                }),
                OperationKind::Upgrade => {
                    let archive_hook = Some("true".to_owned());
                    let request =
                        UpgradeRequest { to, archive_hook, held_back, ..UpgradeRequest::default() };
                    all.begin(Upgrade::new(id, member, system_id, request))
                }
            }
        });
        if let Err(why) = requested {
            self.violation("outcome", format!("the request is refused: {why}"));
        }
    }

    /// True if every member with a record has answered, or the operation was cancelled.
    pub(super) fn has_all_checks(&self) -> bool {
        let value = self.store.operation.as_ref().map(|(value, _)| value.clone());
        let all = Operations::from(value.unwrap_or_default());
        let id = self.operations.id();
        let has_check = |name: &MemberName| {
            all.find::<Restore>(&id).is_none_or(|it| it.checks.contains_key(name))
                && all.find::<Upgrade>(&id).is_none_or(|it| it.checks.contains_key(name))
        };
        self.store.members.keys().all(has_check)
    }

    /// Starts the operation if the cluster is still as the plan needs it, and otherwise withdraws the request.
    pub(super) fn confirm_operation(&mut self) {
        let (is_upgrade, id) = (self.operations.is(OperationKind::Upgrade), self.operations.id());
        let started = self.change_operations(|all, view| {
            if is_upgrade {
                let started = all.advance(&id, |it: &mut Upgrade| {
                    it.checks.retain(|name, _| view.member(name).is_some());
                    it.step = OperationStep::Running;
                    let is_same = view.leader_name() == Some(&it.leader);
                    is_same.then_some(()).ok_or_else(|| "the leader has changed".to_owned())
                });
                return started.map(drop);
            }
            let started = all.advance(&id, |it: &mut Restore| {
                it.step = OperationStep::Running;
                let has_answered = it.checks.contains_key(&it.member);
                has_answered.then_some(()).ok_or_else(|| "the member does not answer".to_owned())
            });
            started.map(drop)
        });
        self.say(usize::MAX, 103, |_| format!("OPERATOR confirms: {started:?}"));
        if started.is_err() {
            self.cancel_operation();
        }
    }

    /// Does what `--finish` or `--rollback` does first, unless the upgrade was undone.
    fn end_hold_back(&mut self, node: usize, rolls_back: bool) {
        self.operations.held_back = None;
        if !self.operations.is_decided {
            return;
        }
        self.say(usize::MAX, 106, |_| format!("OPERATOR ends the hold; rollback: {rolls_back}"));
        let (id, name) = (self.operations.id(), self.nodes[node].name.clone());
        if self.nodes[node].server.alive() || self.has_upgraded_data(node) {
            self.violation("rollback", format!("{name} does not wait with its old data"));
        }
        if rolls_back {
            self.operations.is_rolled_back = true;
            self.operations.step = Some(OperationStep::Starting);
        }
        let ended = self.change_operations(|all, _| {
            let changed = all.advance(&id, |it: &mut Upgrade| {
                it.request.held_back = None;
                if rolls_back {
                    (it.is_rolled_back, it.step, it.leader) = (true, OperationStep::Starting, name);
                    it.progress.clear();
                }
                Ok(())
            });
            changed.map(drop)
        });
        if let Err(why) = ended {
            self.violation("rollback", format!("the request is refused: {why}"));
        }
    }

    pub(super) fn cancel_operation(&mut self) {
        let Some(case) = self.operations.case else { return };
        self.operations.is_cancelled = true;
        let id = self.operations.id();
        let cancelled =
            self.change_operations(|all, _| all.withdraw(case.kind, &id, OperationStep::Failed));
        self.say(usize::MAX, 104, |_| format!("OPERATOR cancels: {cancelled:?}"));
    }

    /// Saves a configuration with these records and another setting, and puts one of the saved copies back a moment later.
    pub(super) fn edit_config_later(&mut self, records: &Map<String, Value>) {
        let mut saved = dynamic_of(&self.base);
        let seconds = 300 + self.operations.saved_configs.len();
        saved.insert("primary_start_timeout".into(), seconds.into());
        saved.extend(records.clone());
        self.operations.saved_configs.push((self.operations.step, saved));
        let later = self.random.between(1, 1_500) * MS;
        self.after(later, |world| {
            let copies = world.operations.saved_configs.len() as u64;
            let number = world.random.below(copies) as usize;
            world.put_config_back(number);
        });
    }

    /// Puts back the copy that would begin the operation again, if the records in `/config` counted.
    fn restore_running_config(&mut self) {
        let running = Some(OperationStep::Running);
        if let Some(number) = self.operations.saved_configs.iter().position(|it| it.0 == running) {
            self.put_config_back(number);
        }
    }

    fn put_config_back(&mut self, number: usize) {
        let (step, config) = self.operations.saved_configs[number].clone();
        self.say(usize::MAX, 105, |_| {
            format!("OPERATOR puts back the /config of the step {step:?}")
        });
        let _ = self.op_config(config, Expect::Anything);
    }
}

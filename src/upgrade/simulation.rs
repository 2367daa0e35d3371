//! Runs the real rule and the real steps on three modelled members, with a kill or a failure at every effect.
//!
//! The model of the ordinary HA loop is as careless as it may be: any member with the cluster's system identifier takes a
//! free lock and writes. So only the upgrade's own rule keeps old data from leading.

use crate::steps::{self, Node};
use async_trait::async_trait;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use futures::stream::{BoxStream, StreamExt};
use hathi_dcs::*;
use hathi_model::operation::OperationStep;
use hathi_model::upgrade::*;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

const NAMES: [&str; 3] = ["a", "b", "c"];
const OLD: &str = "7000000000000000015";
const NEW: &str = "7000000000000000017";
/// Rounds for which a machine stays dead, and after which its lease has ended.
const DOWN_ROUNDS: u32 = 60;
const LEASE_ROUNDS: u32 = 20;

/// A data directory: its system identifier, and the number of its last commit.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Data {
    system_id: &'static str,
    commits: u64,
    is_standby: bool,
}

#[derive(Debug, Default)]
struct Machine {
    data: Option<Data>,
    old: Option<Data>,
    new: Option<Data>,
    begun: Option<String>,
    is_alive: bool,
    has_lockout: bool,
    has_bundle: bool,
    has_lease: bool,
    down_rounds: u32,
    idle_rounds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    KillAgent(usize),
    KillMachine(usize),
    /// The effect fails. A write to the DCS is applied, and its answer is lost.
    Fail,
    /// The lease of the leader ends while it goes on working.
    ExpireLock,
    Cancel,
    /// An operator writes a `/config` with the record of the beginning.
    ReplaceConfig,
}

#[derive(Debug)]
struct Records {
    view: ClusterView,
    pending: Option<Upgrade>,
    last: Option<Upgrade>,
}

#[derive(Debug, Default)]
struct World {
    keys: BTreeMap<String, (String, u64)>,
    revision: u64,
    /// The keys as they were last read; reading them is most of the time of a run.
    cached: RefCell<Option<Arc<Records>>>,
    polls: u32,
    machines: [Machine; 3],
    /// The last commit that a client knows of, by system identifier.
    confirmed: BTreeMap<&'static str, u64>,
    effects: u32,
    failing_effect: Option<u32>,
    was_decided: bool,
    trace: Vec<String>,
}

impl World {
    fn put(&mut self, key: &str, value: String, expect: Expect) -> Result<Version, DcsError> {
        match (expect, self.keys.get(key)) {
            (Expect::Absent, Some(_)) => return Err(DcsError::conflict(key)),
            (Expect::Version(wanted), stored) if stored.map(|it| it.1) != Some(wanted.0) => {
                return Err(DcsError::conflict(key));
            }
            _ => {}
        }
        self.revision += 1;
        self.cached.take();
        self.keys.insert(key.to_owned(), (value, self.revision));
        Ok(Version(self.revision))
    }

    fn records(&self) -> Arc<Records> {
        let read = || {
            let mut builder = ViewBuilder::default();
            for (key, (value, version)) in &self.keys {
                builder.put(key, value, Version(*version));
            }
            let view = builder.build();
            Arc::new(Records { pending: Upgrade::pending(&view), last: Upgrade::last(&view), view })
        };
        self.cached.borrow_mut().get_or_insert_with(read).clone()
    }

    /// Sets a field of the key `operation`, or removes it.
    fn set_record(&mut self, field: &str, record: Option<&Upgrade>) {
        let stored = self.records().view.operation.clone();
        let mut fields = stored.map(|stored| stored.value).unwrap_or_default();
        match record {
            Some(record) => fields.insert(field.to_owned(), json!(record)),
            None => fields.remove(field),
        };
        self.put("operation", json!(fields).to_string(), Expect::Anything).unwrap();
    }

    fn free_lock(&mut self) {
        self.keys.remove("leader");
        self.cached.take();
        self.machines.iter_mut().for_each(|machine| machine.has_lease = false);
    }

    fn acquire(&mut self, i: usize) -> Result<(), DcsError> {
        self.put("leader", NAMES[i].into(), Expect::Absent)?;
        self.machines[i].has_lease = true;
        Ok(())
    }

    /// Lets a client commit on the leader, with every standby of its version.
    fn commit(&mut self, i: usize) {
        let Records { view, last, .. } = &*self.records();
        let Some(data) = self.machines[i].data.filter(|data| !data.is_standby) else { return };
        let expected = last.as_ref().map_or(OLD, |last| last.system_ids().0);
        let is_rolling_back = last.as_ref().is_some_and(|last| last.is_rolled_back);
        assert!(
            data.system_id == expected || is_rolling_back,
            "{} writes to the wrong version",
            NAMES[i]
        );
        assert_eq!(
            view.initialize.as_deref(),
            Some(data.system_id),
            "a write before the records are reset"
        );
        assert!(
            data.commits
                >= self
                    .confirmed
                    .get(data.system_id)
                    .or(self.confirmed.get(OLD))
                    .copied()
                    .unwrap_or(0),
            "lost commits"
        );
        self.confirmed.insert(data.system_id, data.commits + 1);
        for machine in self.machines.iter_mut().filter(|machine| machine.is_alive) {
            if let Some(own) = machine.data.as_mut().filter(|own| own.system_id == data.system_id) {
                assert!(
                    machine.old.is_none() || machine.begun.is_none(),
                    "a write to files that the way back needs"
                );
                own.commits = data.commits + 1;
            }
        }
    }

    /// One cycle of a member that has no part in the upgrade.
    fn ordinary_cycle(&mut self, i: usize, view: &ClusterView) {
        let leader =
            NAMES.iter().position(|name| Some(*name) == view.leader_name().map(MemberName::as_str));
        let source =
            leader.and_then(|leader| self.machines[leader].data).filter(|data| !data.is_standby);
        let Some(data) = self.machines[i].data.or(source) else { return };
        assert_eq!(
            view.initialize.as_deref(),
            Some(data.system_id),
            "the agent of {} would end",
            NAMES[i]
        );
        // Synchronous replication: only a member with all confirmed commits is elected.
        if view.is_unlocked()
            && data.commits >= self.confirmed.get(data.system_id).copied().unwrap_or(0)
        {
            self.acquire(i).unwrap();
        }
        let machine = &mut self.machines[i];
        let commits =
            source.filter(|_| !machine.has_lease).map_or(data.commits, |source| source.commits);
        machine.data = Some(Data { commits, is_standby: !machine.has_lease, ..data });
        (machine.is_alive, machine.has_lockout) = (true, false);
        if machine.has_lease {
            // The service of the leader.
            if let Some(mut last) =
                self.records().last.clone().filter(|last| last.step < OperationStep::Done)
            {
                last.step = OperationStep::Done;
                self.set_record("upgraded", Some(&last));
            }
        }
    }
}

struct Agent<'a> {
    world: &'a Mutex<World>,
    i: usize,
}

impl Agent<'_> {
    /// Lets the other members and the fault go first, and then applies an effect.
    async fn effect<T>(
        &self,
        name: &str,
        apply: impl FnOnce(&mut World, usize) -> Result<T, String>,
    ) -> Result<T, String> {
        if self.turn(name).await {
            Err(format!("{name} fails"))
        } else {
            apply(&mut self.world.lock(), self.i)
        }
    }

    /// Returns whether the effect is to fail.
    async fn turn(&self, name: &str) -> bool {
        let mut has_waited = false;
        std::future::poll_fn(|_| {
            if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let mut world = self.world.lock();
        world.effects += 1;
        world.trace.push(format!("{}: {name}", NAMES[self.i]));
        world.failing_effect == Some(world.effects)
    }

    async fn on_machine(&self, name: &str, apply: impl FnOnce(&mut Machine)) -> Result<(), String> {
        self.effect(name, |world, i| {
            apply(&mut world.machines[i]);
            Ok(())
        })
        .await
    }

    async fn write(&self, key: &str, value: String, expect: Expect) -> Result<Version, DcsError> {
        let is_answer_lost = self.turn(key).await;
        let written = self.world.lock().put(key, value, expect);
        if is_answer_lost { Err(DcsError::unreachable("model", 0, "lost")) } else { written }
    }

    fn machine(&self) -> parking_lot::MappedMutexGuard<'_, Machine> {
        MutexGuard::map(self.world.lock(), |world| &mut world.machines[self.i])
    }
}

fn checkpoint_of(data: Data) -> Checkpoint {
    Checkpoint { timeline: Timeline(1), lsn: Lsn(data.commits) }
}

#[async_trait]
impl Node for Agent<'_> {
    async fn begin(&self, upgrade: &Upgrade) -> Result<(), String> {
        self.on_machine("begin", |machine| machine.begun = Some(upgrade.id.clone())).await
    }

    async fn create_cluster(&self, _: &Upgrade) -> Result<(), String> {
        self.on_machine("initdb", |_| {}).await
    }

    async fn last_checkpoint(&self) -> Option<Checkpoint> {
        let machine = self.machine();
        machine.data.filter(|_| !machine.is_alive).map(checkpoint_of)
    }

    async fn run_pg_upgrade(&self, _: &Upgrade) -> Result<Bundle, String> {
        self.on_machine("move the old data", |machine| machine.old = machine.data.take()).await?;
        self.on_machine("pg_upgrade", |machine| {
            machine.new = machine.old.map(|old| Data { system_id: NEW, ..old });
            machine.has_bundle = true;
        })
        .await?;
        Ok(Bundle { bytes: 1, sha256: String::new(), system_id: NEW.into() })
    }

    async fn create_slots(&self, _: &Upgrade, _: &[MemberName]) -> Result<(), String> {
        self.on_machine("slots", |_| {}).await
    }

    async fn replay_to(&self, _: Checkpoint) -> Result<(), String> {
        // It proves nothing here, so that only the comparison after the stop can.
        self.on_machine("replay", |_| {}).await
    }

    async fn build_standby(&self, upgrade: &Upgrade, _: &[String]) -> Result<(), String> {
        self.effect("build", |world, i| {
            if !world.machines.iter().any(|it| it.has_bundle && it.down_rounds == 0)
                || world.machines[i].old.is_some()
            {
                return Err("no bundle, or a directory is in the way".into());
            }
            let machine = &mut world.machines[i];
            assert_eq!(machine.begun.as_ref(), Some(&upgrade.id));
            machine.new = machine.data.map(|own| Data {
                system_id: NEW,
                commits: own.commits,
                is_standby: true,
            });
            machine.has_bundle = true;
            Ok(())
        })
        .await
    }

    async fn exchange(&self, upgrade: &Upgrade) -> Result<(), String> {
        self.on_machine("move the old data", |machine| {
            machine.old = machine.old.or_else(|| machine.data.take())
        })
        .await?;
        self.on_machine("move the new data", |machine| {
            assert!(!machine.is_alive);
            assert!(
                upgrade.checkpoint.is_none_or(|it| machine.old.map(checkpoint_of) == Some(it)),
                "incomplete data are upgraded"
            );
            machine.data = machine.new.take();
        })
        .await
    }

    async fn is_exchanged(&self, _: &str) -> bool {
        self.machine().old.is_some()
    }

    async fn start_standby(&self) -> Result<(), String> {
        self.on_machine("start the standby", |machine| machine.is_alive = true).await
    }

    async fn attach(&self, _: &MemberName, _: &str) -> Result<(), String> {
        self.on_machine("attach", |_| {}).await
    }

    async fn start_primary(&self) -> Result<(), String> {
        self.on_machine("start the primary", |machine| {
            if !machine.is_alive && machine.data.is_some_and(|data| !data.is_standby) {
                (machine.is_alive, machine.has_lockout) = (true, true);
            }
        })
        .await
    }

    async fn admit_clients(&self) -> Result<(), String> {
        self.on_machine("admit clients", |machine| machine.has_lockout = false).await
    }

    async fn undo(&self, _: &str) -> Result<(), String> {
        self.on_machine("undo", |machine| {
            assert!(machine.old.is_none() || !machine.is_alive);
            machine.data = machine.old.take().or(machine.data);
            (machine.new, machine.begun, machine.has_bundle) = (None, None, false);
        })
        .await
    }

    async fn commit(&self, _: &Upgrade) -> Result<(), String> {
        self.on_machine("commit", |machine| {
            machine.data = machine.data.or(machine.new);
            (machine.new, machine.begun) = (None, None);
        })
        .await
    }

    async fn set_aside(&self, _: &Upgrade) -> Result<(), String> {
        self.on_machine("set aside", |machine| (machine.data, machine.old) = (None, None)).await
    }

    async fn run_archive_hook(&self, _: &str) -> Result<(), String> {
        self.on_machine("hook", |_| {}).await
    }
}

#[async_trait]
impl UpgradeHost for Agent<'_> {
    fn name(&self) -> MemberName {
        NAMES[self.i].into()
    }

    fn dcs(&self) -> &dyn Dcs {
        self
    }

    fn dcs_deadline(&self) -> Deadline {
        Deadline(Millis(0))
    }

    async fn sleep(&self, _: u64) {}

    fn wall_time(&self) -> hathi_model::upgrade::WallTime {
        Default::default()
    }

    fn holds_lock(&self) -> bool {
        self.machine().has_lease
    }

    async fn acquire_lock(&self) -> Result<(), DcsError> {
        self.turn("acquire").await;
        self.world.lock().acquire(self.i)
    }

    async fn release_lock(&self) {
        self.turn("release").await;
        if self.holds_lock() {
            self.world.lock().free_lock();
        }
    }

    async fn stop_primary(&self) -> Result<(), String> {
        self.stop_server().await
    }

    async fn stop_server(&self) -> Result<(), String> {
        self.on_machine("stop", |machine| machine.is_alive = false).await
    }

    fn prepare_primary(&self) -> Result<(), String> {
        self.holds_lock().then_some(()).ok_or_else(|| "no lease".into())
    }

    async fn resume_routers(&self) {}
}

/// Implements the operations that an upgrade uses, and makes the others fail the test.
macro_rules! model_dcs {
    ({ $($used:tt)* } $($name:ident($($kind:ty),*) -> $result:ty;)*) => {
        #[async_trait]
        impl Dcs for Agent<'_> {
            $($used)*
            $(async fn $name(&self, $(_: $kind,)* _: Deadline) -> Result<$result, DcsError> {
                unreachable!(stringify!($name))
            })*
        }
    };
}

model_dcs! {
    {
        fn kind(&self) -> &'static str { "model" }
        fn set_timing(&self, _: Timing) {}
        fn watch(&self) -> BoxStream<'static, Change> { futures::stream::empty().boxed() }
        async fn load(&self, freshness: Freshness, _: Deadline) -> Result<ClusterView, DcsError> {
            self.turn("load").await;
            let mut world = self.world.lock();
            // An error ends the wait for the standbys as its time limit does, and sooner.
            world.polls += u32::from(freshness == Freshness::Watched);
            if freshness == Freshness::Watched && world.polls.is_multiple_of(10) {
Err(DcsError::unreachable("model", 0, "silent"))
} else {
Ok(world.records().view.clone())
}
        }
        async fn write(&self, record: Record<'_>, expect: Expect, _: Deadline) -> Result<Version, DcsError> {
            assert!(!matches!(record, Record::Member(_) | Record::Failsafe(_) | Record::Failover(_)), "{record:?}");
            Agent::write(self, record.key(), record.to_wire(), expect).await
        }
        async fn delete_sync(&self, _: Expect, _: Deadline) -> Result<(), DcsError> {
            self.write("sync", String::new(), Expect::Anything).await.map(drop)
        }
    }
    acquire_leader() -> ();
    take_leader() -> ();
    renew_leader() -> ();
    rewrite_leader() -> ();
    revoke_leader(Version) -> ();
    release_leader(Option<&Status>) -> ();
    delete_initialize() -> ();
    delete_cluster() -> ();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Variant {
    Plain,
    /// c lacks the last commit, and never gets it.
    IncompleteStandby,
    /// c is down when the upgrade begins.
    AbsentStandby,
    HeldBack,
    RolledBack,
}

fn first_world(variant: Variant) -> World {
    let mut world = World::default();
    let held_back = matches!(variant, Variant::HeldBack | Variant::RolledBack).then(|| "c".into());
    let request = UpgradeRequest {
        to: 17,
        held_back,
        archive_hook: Some("true".into()),
        ..UpgradeRequest::default()
    };
    let mut upgrade = Upgrade::new("1".into(), "a".into(), OLD.into(), request);
    upgrade.step = OperationStep::Running;
    for (i, name) in NAMES.into_iter().enumerate() {
        let is_behind =
            i == 2 && matches!(variant, Variant::IncompleteStandby | Variant::AbsentStandby);
        let data = Some(Data { system_id: OLD, commits: u64::from(!is_behind), is_standby: i > 0 });
        world.machines[i] = Machine { data, is_alive: !is_behind, ..Machine::default() };
        match (i, variant) {
            (2, Variant::AbsentStandby) => world.machines[i].down_rounds = 25,
            _ => drop(
                upgrade
                    .checks
                    .insert(name.into(), UpgradeCheck { from: 15, ..UpgradeCheck::default() }),
            ),
        }
        world.put(&format!("members/{name}"), "{}".into(), Expect::Anything).unwrap();
    }
    world.confirmed.insert(OLD, 1);
    world.put("initialize", OLD.into(), Expect::Anything).unwrap();
    world
        .put("sync", r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#.into(), Expect::Anything)
        .unwrap();
    world.acquire(0).unwrap();
    world.set_record("upgrade", Some(&upgrade));
    world
}

/// One cycle of a member: returns its task, if the upgrade has work for it.
fn cycle<'a>(agent: &'a Agent<'a>) -> Option<LocalBoxFuture<'a, ()>> {
    let (mut world, i, name) = (agent.world.lock(), agent.i, agent.name());
    let records = world.records();
    let view = &records.view;
    let machine = &mut world.machines[i];
    machine.has_lease = view.leader_name() == Some(&name);
    machine.idle_rounds += 1;
    let role = if machine.is_alive && machine.data.is_some_and(|data| !data.is_standby) {
        "primary"
    } else {
        "replica"
    };
    let facts = MemberFacts {
        name: &name,
        begun: machine.begun.as_deref(),
        system_id: machine.data.map(|data| data.system_id),
        is_alive: machine.is_alive,
        is_standby: machine.data.is_some_and(|data| data.is_standby),
        holds_lock: machine.has_lease,
        idle_ms: machine.idle_rounds * 1_000,
    };
    let work = next_work(view, &facts);
    let record = json!({"role": role, "conn_url": "postgres://h/p"}).to_string();
    let key = format!("members/{name}");
    if world.keys[&key].0 != record {
        world.put(&key, record, Expect::Anything).unwrap();
    }
    match work {
        None => world.ordinary_cycle(i, view),
        Some(UpgradeWork::Wait(_)) => {}
        Some(work) => {
            world.machines[i].idle_rounds = 0;
            world.trace.push(format!("{name}: {work:?}"));
            return Some(
                async move { drop(steps::run(&work, &records.view, agent, agent).await) }
                    .boxed_local(),
            );
        }
    }
    None
}

/// Runs one upgrade with the fault after so many effects. Returns whether the fault came, and whether it was decided.
fn simulate(variant: Variant, fault: Fault, after: u32) -> (bool, bool) {
    let shared = Mutex::new(first_world(variant));
    shared.lock().failing_effect = (fault == Fault::Fail).then_some(after);
    let agents = [0, 1, 2].map(|i| Agent { world: &shared, i });
    let mut tasks: [Option<LocalBoxFuture<'_, ()>>; 3] = [None, None, None];
    let (mut has_come, mut is_operator_done) = (false, false);
    let mut run = || {
        for round in 0..2_000 {
            for i in (0..3).map(|turn| (turn + round + after as usize) % 3) {
                let mut world = shared.lock();
                if !has_come && world.effects >= after {
                    has_come = true;
                    world.trace.push(format!("{fault:?}"));
                    match fault {
                        Fault::KillAgent(victim) => tasks[victim] = None,
                        Fault::KillMachine(victim) => {
                            tasks[victim] = None;
                            (world.machines[victim].is_alive, world.machines[victim].down_rounds) =
                                (false, DOWN_ROUNDS);
                        }
                        Fault::ExpireLock => world.free_lock(),
                        Fault::Cancel => world.set_record("upgrade", None),
                        Fault::ReplaceConfig => {
                            let mut saved = first_world(variant)
                                .records()
                                .view
                                .operation
                                .clone()
                                .unwrap()
                                .value;
                            saved.insert("ttl".into(), json!(30));
                            world
                                .put("config", json!(saved).to_string(), Expect::Anything)
                                .unwrap();
                        }
                        Fault::Fail => {}
                    }
                }
                let records = world.records();
                world.was_decided |= records.last.is_some();
                let machine = &mut world.machines[i];
                // The guard.
                machine.is_alive &=
                    machine.has_lease || machine.data.is_none_or(|data| data.is_standby);
                if machine.down_rounds > 0 {
                    machine.down_rounds -= 1;
                    if machine.down_rounds == DOWN_ROUNDS - LEASE_ROUNDS && machine.has_lease {
                        world.free_lock();
                    }
                    continue;
                }
                if machine.is_alive && !machine.has_lockout && round % 4 == 0 {
                    world.commit(i);
                }
                if let Some(mut last) = records
                    .last
                    .as_ref()
                    .filter(|it| it.step == OperationStep::Done && !is_operator_done)
                    .cloned()
                {
                    is_operator_done = true;
                    last.request.held_back = None;
                    if variant == Variant::RolledBack {
                        (last.is_rolled_back, last.step, last.leader, last.progress) =
                            (true, OperationStep::Starting, "c".into(), BTreeMap::new());
                    }
                    world.set_record("upgraded", Some(&last));
                }
                drop(world);
                tasks[i] = tasks[i].take().or_else(|| cycle(&agents[i]));
                if tasks[i].as_mut().is_some_and(|task| task.now_or_never().is_some()) {
                    tasks[i] = None;
                }
            }
            let world = shared.lock();
            let expected =
                if world.was_decided && variant != Variant::RolledBack { NEW } else { OLD };
            let is_settled = |it: &Machine| {
                it.is_alive
                    && !it.has_lockout
                    && it.begun.is_none()
                    && it.data.is_some_and(|data| {
                        data.system_id == expected
                            && Some(&data.commits) == world.confirmed.get(expected)
                    })
            };
            let is_over =
                world.records().pending.as_ref().is_none_or(|it| it.step == OperationStep::Failed)
                    && (is_operator_done || !world.was_decided)
                    && world.machines.iter().filter(|it| it.has_lease).count() == 1;
            if is_over && tasks.iter().all(Option::is_none) && world.machines.iter().all(is_settled)
            {
                return;
            }
        }
        panic!("the cluster does not settle");
    };
    if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&mut run)) {
        let world = shared.lock();
        eprintln!(
            "{variant:?}, {fault:?} after {after} effects:\n{}\n{:#?}",
            world.trace[..world.trace.len().min(200)].join("\n"),
            world.machines
        );
        std::panic::resume_unwind(panic);
    }
    (has_come, shared.lock().was_decided)
}

/// Proves PG-821, PG-830, PG-831, PG-832, PG-833, PG-835 and PG-836: after any fault at any step, only one version takes
/// writes, no confirmed commit is lost, and all members end in one cluster.
fn every_fault_at_every_step(variant: Variant) {
    let is_possible = variant != Variant::IncompleteStandby;
    assert_eq!(simulate(variant, Fault::Fail, u32::MAX), (false, is_possible), "without a fault");
    let kills = (0..3).flat_map(|i| [Fault::KillAgent(i), Fault::KillMachine(i)]);
    let mut outcomes = [0, 0];
    for fault in kills.chain([Fault::Fail, Fault::ExpireLock, Fault::Cancel]) {
        for (_, was_decided) in
            (0..).map(|after| simulate(variant, fault, after)).take_while(|(has_come, _)| *has_come)
        {
            outcomes[usize::from(was_decided)] += 1;
        }
    }
    assert!(
        outcomes[0] > 50 && (outcomes[1] > 50 || !is_possible),
        "{outcomes:?} went back and went on"
    );
}

/// Proves HA-500: whenever `/config` is replaced, the upgrade goes on to its end (a02).
#[test]
fn with_an_operator_who_replaces_the_configuration() {
    let runs = (0..).map(|after| simulate(Variant::Plain, Fault::ReplaceConfig, after));
    let outcomes: Vec<_> = runs.take_while(|(has_come, _)| *has_come).collect();
    assert!(outcomes.len() > 20 && outcomes.iter().all(|(_, was_decided)| *was_decided));
}

#[test]
fn with_all_standbys() {
    every_fault_at_every_step(Variant::Plain);
}

#[test]
fn with_an_incomplete_standby() {
    every_fault_at_every_step(Variant::IncompleteStandby);
}

#[test]
fn with_an_absent_standby() {
    every_fault_at_every_step(Variant::AbsentStandby);
}

#[test]
fn with_a_standby_held_back() {
    every_fault_at_every_step(Variant::HeldBack);
}

#[test]
fn with_a_rollback() {
    every_fault_at_every_step(Variant::RolledBack);
}

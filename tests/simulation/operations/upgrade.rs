//! The model of the disk and the servers under the real steps of an upgrade, after `src/upgrade/local`.

use super::steps::{self, Node};
use crate::agent::AgentPorts;
use crate::server::Data;
use crate::wal::Tip;
use crate::world::World;
use async_trait::async_trait;
use futures::FutureExt;
use hathi_dcs::{ClusterView, Deadline, Lsn, MemberName, Role, State, Timeline};
use hathi_model::effects::StartMode;
use hathi_model::observation::ControlState;
use hathi_model::operation::{self, OperationKind, OperationStep};
use hathi_model::ports::Postgres;
use hathi_model::upgrade::{
    Bundle, Checkpoint, Upgrade, UpgradeCheck, UpgradeHost, UpgradeWork, Upgrader,
};

/// The last effect of a standby before its report.
pub(super) const START_STANDBY: &str = "start the standby";
const WAL_SEGMENT_BYTES: u64 = 0x100_0000;

#[async_trait]
impl Upgrader for AgentPorts {
    async fn run(
        &self,
        work: &UpgradeWork,
        view: &ClusterView,
        host: &dyn UpgradeHost,
    ) -> Result<(), String> {
        steps::run(work, view, host, self).await
    }
}

#[async_trait]
impl Node for AgentPorts {
    async fn begin(&self, upgrade: &Upgrade) -> Result<(), String> {
        let id = Some(upgrade.id.clone());
        self.change_files("write the mark", |world, node| world.disk(node).upgrading = id).await
    }

    async fn create_cluster(&self, _: &Upgrade) -> Result<(), String> {
        self.run_program("initdb", 500, |_, _| Ok(())).await
    }

    async fn last_checkpoint(&self) -> Option<Checkpoint> {
        let world = self.world();
        let data = world.nodes[self.process.node].server.data.as_ref()?;
        let is_clean =
            matches!(data.control, ControlState::ShutDown | ControlState::ShutDownInRecovery);
        is_clean.then_some(Checkpoint {
            timeline: Timeline(data.checkpoint_timeline),
            lsn: Lsn(data.checkpoint),
        })
    }

    async fn run_pg_upgrade(&self, _: &Upgrade) -> Result<Bundle, String> {
        self.change_files("move the old data", World::move_old_data).await?;
        self.run_program("pg_upgrade", 1_500, World::upgrade_old_data).await
    }

    async fn create_slots(&self, _: &Upgrade, _: &[MemberName]) -> Result<(), String> {
        self.run_program("create the slots", 300, |_, _| Ok(())).await
    }

    async fn replay_to(&self, checkpoint: Checkpoint) -> Result<(), String> {
        // The primary is down, so a standby that lacks the checkpoint now would wait in vain.
        let replayed = self.try_effect("replay", 100, |world, node| {
            let server = world.server(node);
            let is_ready = server.ready();
            let data =
                server.data.as_mut().filter(|data| is_ready && data.tip.lsn > checkpoint.lsn.0);
            let data = data.ok_or("the standby does not replay the primary's last WAL")?;
            (data.checkpoint, data.checkpoint_end) = (checkpoint.lsn.0, data.tip.lsn);
            data.checkpoint_timeline = checkpoint.timeline.0;
            Ok(())
        });
        replayed.await
    }

    async fn build_standby(&self, _: &Upgrade, _: &[String]) -> Result<(), String> {
        self.run_program("build the standby", 600, World::unpack_bundle).await
    }

    async fn exchange(&self, _: &Upgrade) -> Result<(), String> {
        let mut moved = self.change_files("move the old data", World::move_old_data).await;
        if moved.is_ok() {
            moved = self.change_files("move the new data", World::move_new_data).await;
        }
        self.on_data_replaced();
        moved
    }

    async fn is_exchanged(&self, _: &str) -> bool {
        self.world().disk(self.process.node).old.is_some()
    }

    async fn start_standby(&self) -> Result<(), String> {
        self.change_files(START_STANDBY, |_, _| {}).await?;
        self.start_server(StartMode::AsStandby(None)).await
    }

    async fn attach(&self, leader: &MemberName, _: &str) -> Result<(), String> {
        let follows = self.change_files("attach", |world, node| {
            let upstream = world.node_of(leader);
            world.change_upstream(node, upstream);
        });
        follows.await?;
        for _ in 0..100 {
            let streams = self.world().nodes[self.process.node].server.streaming;
            if streams {
                return Ok(());
            }
            self.sleep(self.local_now().plus(50)).await;
        }
        Err("the standby does not stream".into())
    }

    async fn start_primary(&self) -> Result<(), String> {
        let found = self.try_effect("start the primary", 20, |world, node| {
            let server = world.server(node);
            let is_primary = server.data.as_ref().is_some_and(|data| !data.standby_signal);
            let must_start = is_primary && !server.alive();
            server.locks_clients_out |= must_start;
            Ok((is_primary, must_start))
        });
        let (is_primary, must_start) = found.await?;
        if is_primary {
            self.set_role(Role::Primary);
        }
        if must_start {
            self.start_server(StartMode::AsPrimary).await?;
            // The agent cannot log in yet.
            self.set_state(State::Starting);
        }
        Ok(())
    }

    async fn admit_clients(&self) -> Result<(), String> {
        let admitted = self.change_files("admit clients", |_, _| {}).await;
        // After a failure the next write of the configuration admits them.
        self.world().server(self.process.node).locks_clients_out = false;
        admitted
    }

    async fn undo(&self, _: &str) -> Result<(), String> {
        let undone = self.change_files("put the old data back", World::put_old_data_back).await;
        self.on_data_replaced();
        undone?;
        self.change_files("remove the mark", |world, node| *world.disk(node) = Default::default())
            .await
    }

    async fn commit(&self, _: &Upgrade) -> Result<(), String> {
        let committed = self.change_files("commit", |world, node| {
            if world.disk(node).old.is_some() {
                world.move_new_data(node);
            }
            let disk = world.disk(node);
            (disk.new, disk.upgrading) = (None, None);
        });
        let committed = committed.await;
        self.on_data_replaced();
        committed
    }

    async fn set_aside(&self, _: &Upgrade) -> Result<(), String> {
        let moved = self.change_files("set aside", |world, node| {
            world.replace_data(node, None);
        });
        let moved = moved.await;
        self.on_data_replaced();
        moved
    }

    async fn run_archive_hook(&self, command: Option<&str>) -> Result<(), String> {
        let Some(_) = command else { return Ok(()) };
        self.try_effect("the archive hook", 100, |_, _| Ok(())).await
    }
}

impl World {
    /// Runs pg_upgrade: a new system identifier, timeline 1, and WAL that begins in the segment after the old one.
    fn upgrade_old_data(&mut self, node: usize) -> Result<Bundle, String> {
        let old = self.disk(node).old.as_ref().ok_or("the old data are gone")?;
        let (source, origin) = (old.tip, old.origin.clone());
        let fresh = self.fresh_data();
        let checkpoint = (source.lsn / WAL_SEGMENT_BYTES + 1) * WAL_SEGMENT_BYTES + 0x28;
        let tip = Tip { lsn: checkpoint + 0x70, ..fresh.tip };
        let new = Data { tip, checkpoint, checkpoint_end: tip.lsn, origin, ..fresh };
        let system_id = new.system_id.as_str().to_owned();
        self.operations.upgraded = Some((source, new.clone()));
        let disk = self.disk(node);
        (disk.new, disk.has_bundle) = (Some(new), true);
        Ok(Bundle { bytes: 1, sha256: String::new(), system_id })
    }

    fn unpack_bundle(&mut self, node: usize) -> Result<(), String> {
        let has_sender = (0..self.members()).any(|other| {
            other != node
                && self.operations.disks[other].has_bundle
                && self.nodes[other].agent.is_some()
        });
        let upgraded = self.operations.upgraded.clone().filter(|_| has_sender);
        let (_, new) = upgraded.ok_or("no member can send the bundle")?;
        let disk = self.disk(node);
        if disk.old.is_some() {
            return Err("the old data are not in their place".into());
        }
        (disk.new, disk.has_bundle) = (Some(Data { standby_signal: true, ..new }), true);
        Ok(())
    }

    /// The new data share their files with the old ones, so those must be the ones that pg_upgrade has read.
    fn move_new_data(&mut self, node: usize) {
        let Some(new) = self.disk(node).new.take() else { return };
        let own = self.disk(node).old.as_ref().map(|old| old.tip);
        if own != self.operations.upgraded.as_ref().map(|(source, _)| *source) {
            let what = format!("{} upgrades data that end at {own:?}", self.nodes[node].name);
            self.violation("unchanged shared files", what);
        }
        self.replace_data(node, Some(new));
    }

    /// Starts what a new agent does for an upgrade beside its HA loop.
    pub fn start_upgrade_service(&mut self, ports: &AgentPorts) {
        if self.operations.is(OperationKind::Upgrade) || self.operations.is_sequence {
            // Only the agent that has locked the clients out keeps those lines in pg_hba.conf.
            self.server(ports.process.node).locks_clients_out = false;
            self.spawned.push((ports.process, ports.clone().serve_upgrade().boxed()));
        }
    }

    /// True if the node is the leader after the upgrade or its rollback, and its primary admits clients.
    fn serves_upgraded_data(&self, node: usize) -> bool {
        let (machine, now) = (&self.nodes[node], self.local(node));
        let own = machine.server.data.as_ref().map(|data| data.system_id.as_str());
        machine.server.writable()
            && self.has_upgraded_data(node) != self.operations.is_rolled_back
            && own == self.store.initialize.as_ref().map(|(id, _)| id.as_str())
            && machine
                .agent
                .as_ref()
                .is_some_and(|it| it.tasks.is_empty() && it.lease.until(now).is_some())
    }
}

impl AgentPorts {
    async fn start_server(&self, how: StartMode) -> Result<(), String> {
        let by = Deadline(self.local_now().plus(60_000));
        Postgres::start(self, how, by).await.map(drop).map_err(|why| why.to_string())
    }

    /// Answers the check, and ends the upgrade once the leader serves.
    async fn serve_upgrade(self) {
        use OperationStep::{Analyzing, Checking, Connecting, Done, Starting};
        let node = self.process.node;
        let mut checked: Option<String> = None;
        loop {
            self.sleep(self.local_now().plus(250)).await;
            let (name, step, serves, id, from) = {
                let world = self.world();
                (
                    world.nodes[node].name.clone(),
                    world.operations.step.filter(|_| world.operations.is(OperationKind::Upgrade)),
                    world.serves_upgraded_data(node),
                    world.operations.id(),
                    world.operations.major(),
                )
            };
            if step == Some(Checking) && checked.as_ref() != Some(&id) {
                let answered = self.update_upgrade(|it| {
                    if it.step == Checking {
                        let check = UpgradeCheck { from, ..UpgradeCheck::default() };
                        it.checks.insert(name.clone(), check);
                    }
                });
                checked = answered.await.then_some(id);
            } else if serves && matches!(step, Some(Starting | Connecting | Analyzing)) {
                let advanced = self.update_upgrade(|it| {
                    it.step = match it.step {
                        Starting | Connecting => Analyzing,
                        Analyzing => Done,
                        other => other,
                    };
                });
                advanced.await;
            }
        }
    }

    /// Returns whether the record was changed.
    async fn update_upgrade(&self, change: impl Fn(&mut Upgrade) + Send + Sync) -> bool {
        let by = Deadline(self.local_now().plus(5_000));
        let id = self.world().operations.id();
        let updated = operation::update(self, &id, by, |upgrade: &mut Upgrade, _| {
            change(upgrade);
            Ok(())
        });
        updated.await.is_ok()
    }
}

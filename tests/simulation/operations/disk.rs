//! What lies beside a data directory during an operation, and the effects that change it.

use super::{Effect, Fault};
use crate::agent::AgentPorts;
use crate::server::Data;
use crate::world::World;
use hathi_dcs::{Role, State};
use hathi_model::observation::StorageStatus;
use hathi_model::ports::Postgres;
use hathi_model::restore::RestoreMarks;

/// The files beside the data directory of one member. They outlast its agent and its power.
#[derive(Default)]
pub(super) struct Disk {
    /// The id of the restore that was begun here, and below that of the upgrade.
    pub restoring: Option<String>,
    pub upgrading: Option<String>,
    /// The old data, if they are not in their place.
    pub old: Option<Data>,
    /// The data of the new version, until they are in that place.
    pub new: Option<Data>,
    pub has_bundle: bool,
}

impl Disk {
    pub fn has_mark(&self) -> bool {
        self.restoring.is_some() || self.upgrading.is_some()
    }
}

impl World {
    /// What the files of this node show, with the marks of operations and the copy of their key.
    pub fn marked_storage_status(&self, node: usize) -> StorageStatus {
        let (disk, data) = (self.operations.disks.get(node), self.nodes[node].server.data.as_ref());
        StorageStatus {
            restore: RestoreMarks {
                begun: disk.and_then(|disk| disk.restoring.clone()),
                origin: data.and_then(|data| data.origin.clone()),
                ..RestoreMarks::default()
            },
            begun_upgrade: disk.and_then(|disk| disk.upgrading.clone()),
            operations: data.and_then(|data| data.operations.clone()),
            ..self.storage_status(node)
        }
    }

    pub(super) fn disk(&mut self, node: usize) -> &mut Disk {
        &mut self.operations.disks[node]
    }

    /// Puts other data, or none, in the place of the data directory. Returns those that were there.
    pub(super) fn replace_data(&mut self, node: usize, data: Option<Data>) -> Option<Data> {
        if self.nodes[node].server.alive() {
            let what = format!("{} moves the data of a running server", self.nodes[node].name);
            self.violation("INV-20", what);
        }
        let server = self.server(node);
        server.recovering = data.as_ref().is_some_and(|data| data.standby_signal);
        std::mem::replace(&mut server.data, data)
    }

    /// Moves the old data out of their place, unless that was done.
    pub(super) fn move_old_data(&mut self, node: usize) {
        if self.disk(node).old.is_none() {
            let old = self.replace_data(node, None);
            self.disk(node).old = old;
        }
    }

    /// Puts the old data back, if they were moved.
    pub(super) fn put_old_data_back(&mut self, node: usize) {
        if let Some(old) = self.disk(node).old.take() {
            self.replace_data(node, Some(old));
        }
    }
}

impl AgentPorts {
    /// Applies one effect after at most `ms` milliseconds, unless it fails or the agent dies before.
    pub(super) async fn try_effect<T>(
        &self,
        what: &'static str,
        ms: u64,
        apply: impl FnOnce(&mut World, usize) -> Result<T, String> + Send,
    ) -> Result<T, String> {
        let node = self.process.node;
        let fault = self.world().reach_effect(node, what, Effect::Local);
        let takes = self.world().random.between(ms / 2, ms);
        self.sleep(self.local_now().plus(takes)).await;
        if fault == Some(Fault::Fails) {
            return Err(format!("{what} has failed"));
        }
        let mut world = self.world();
        apply(&mut world, node)
    }

    /// The same for a short effect on the files, which only the fault makes fail.
    pub(super) async fn change_files(
        &self,
        what: &'static str,
        apply: impl FnOnce(&mut World, usize) + Send,
    ) -> Result<(), String> {
        let changed = self.try_effect(what, 20, |world, node| {
            apply(world, node);
            Ok(())
        });
        changed.await
    }

    /// The same for a program. As in the real ports, [`Postgres::cancel`] ends only these.
    pub(super) async fn run_program<T>(
        &self,
        what: &'static str,
        ms: u64,
        apply: impl FnOnce(&mut World, usize) -> Result<T, String> + Send,
    ) -> Result<T, String> {
        let ran = self.try_effect(what, ms, |world, node| {
            if world.nodes[node].agent.as_ref().is_some_and(|agent| agent.cancelled) {
                return Err(format!("{what} was cancelled"));
            }
            apply(world, node)
        });
        ran.await
    }

    /// Takes the state and the role from the data directory, unless a server runs there.
    pub(super) fn on_data_replaced(&self) {
        let role = {
            let world = self.world();
            let server = &world.nodes[self.process.node].server;
            match &server.data {
                _ if server.alive() => return,
                None => Role::Uninitialized,
                Some(data) if data.standby_signal => Role::Replica,
                Some(_) => Role::Demoted,
            }
        };
        self.set_state(State::Stopped);
        self.set_role(role);
    }
}

//! The model of a member's work in a restore, in the order of `src/postgres/copy/bootstrap/cluster_restore.rs`.

use crate::agent::AgentPorts;
use crate::server::Data;
use crate::wal::Tip;
use crate::world::World;
use hathi_dcs::{Role, State};
use hathi_model::observation::ControlState;
use hathi_model::ports::Postgres;
use hathi_model::task::RestoreWork;

/// The last effect before the decision.
pub(super) const RECOVERY: &str = "the recovery";

impl AgentPorts {
    /// Does one part of a restore.
    pub async fn do_restore_work(&self, work: &RestoreWork) -> Result<(), String> {
        let result = match work {
            RestoreWork::Recover { id, .. } => self.recover_backup(id).await,
            RestoreWork::Undo { .. } => self.undo_restore().await,
            RestoreWork::Finish => self.mark_restore(None).await,
            RestoreWork::SetAside { .. } => {
                self.change_files("set aside", World::move_old_data).await
            }
        };
        self.on_data_replaced();
        result
    }

    async fn mark_restore(&self, id: Option<&str>) -> Result<(), String> {
        let what = if id.is_some() { "write the mark" } else { "remove the mark" };
        self.change_files(what, |world, node| world.disk(node).restoring = id.map(str::to_owned))
            .await
    }

    async fn recover_backup(&self, id: &str) -> Result<(), String> {
        self.set_state(State::CustomBootstrap);
        self.set_role(Role::Uninitialized);
        self.mark_restore(Some(id)).await?;
        self.change_files("set aside", World::move_old_data).await?;
        self.run_program("the restore command", 2_000, World::unpack_backup).await?;
        self.run_program(RECOVERY, 1_000, |world, node| world.end_recovery(node, id)).await
    }

    async fn undo_restore(&self) -> Result<(), String> {
        self.change_files("put the old data back", World::put_old_data_back).await?;
        self.mark_restore(None).await
    }
}

impl World {
    /// The backup has the system identifier of the old data, and no note that counts for this member.
    fn unpack_backup(&mut self, node: usize) -> Result<(), String> {
        let backup = self.operations.backup.clone().ok_or("there is no backup")?;
        let slots = backup.slots.of_copy(backup.tip.lsn);
        self.replace_data(node, Some(Data { slots, records: None, operations: None, ..backup }));
        Ok(())
    }

    /// An archive recovery ends on a new timeline, and its server is stopped cleanly.
    fn end_recovery(&mut self, node: usize, id: &str) -> Result<(), String> {
        let target = self.tip(node).ok_or("the backup is gone")?;
        let branch = self.wal.fork(target);
        if let Some(data) = &mut self.server(node).data {
            data.tip = Tip { branch, lsn: target.lsn + 0x50 };
            data.control = ControlState::ShutDown;
            data.origin = Some(id.to_owned());
        }
        self.write_checkpoint(node);
        Ok(())
    }
}

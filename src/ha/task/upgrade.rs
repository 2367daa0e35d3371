//! The task of a major upgrade: the port does the work, and this file what concerns the lease, the fence and the routers.

use crate::task::announcement;
use crate::task::context::{TaskContext, dcs_deadline};
use crate::task::receiver_watch::abandon_silent_during;
use crate::task::restart;
use crate::task::stop::{fast_stop_without_successor, immediate_stop, stop_server};
use async_trait::async_trait;
use hathi_dcs::{Dcs, DcsError, Deadline, MemberName, Role, State};
use hathi_model::effects::{StopMode, StopRequest, WalReceivers};
use hathi_model::task::TaskOutcome;
use hathi_model::upgrade::{UpgradeHost, UpgradeWork, WallTime};

pub async fn run(context: &TaskContext, work: &UpgradeWork) -> TaskOutcome {
    let result = context.ports.upgrader.run(work, &context.view, context).await;
    result.map_or_else(TaskOutcome::Failed, |()| TaskOutcome::Done)
}

#[async_trait]
impl UpgradeHost for TaskContext {
    fn name(&self) -> MemberName {
        self.ports.configuration.settings().me.clone()
    }

    fn dcs(&self) -> &dyn Dcs {
        &*self.ports.dcs
    }

    fn dcs_deadline(&self) -> Deadline {
        dcs_deadline(self)
    }

    async fn sleep(&self, ms: u64) {
        self.ports.clock.sleep_until(self.ports.clock.now().plus(ms)).await;
    }

    fn wall_time(&self) -> WallTime {
        self.ports.clock.wall()
    }

    fn holds_lock(&self) -> bool {
        self.lease.until(self.ports.clock.now()).is_some()
    }

    async fn acquire_lock(&self) -> Result<(), DcsError> {
        self.lease.acquire(&self.ports, dcs_deadline(self)).await
    }

    async fn release_lock(&self) {
        let _ = self.lease.release(&self.ports, None, dcs_deadline(self)).await;
    }

    async fn stop_primary(&self) -> Result<(), String> {
        let how = StopRequest {
            mode: StopMode::Fast,
            checkpoint: true,
            prepared: false,
            immediate_at: None,
            wait_for: WalReceivers::All,
        };
        announcement::prepare_upgrade(self, &how).await;
        // As in a restart, an archiver that hangs is ended: no other member takes over meanwhile.
        self.ports.postgres.set_state(State::Restarting);
        let stop = stop_server(&self.ports, StopRequest { prepared: true, ..how });
        let stopped = abandon_silent_during(self, stop).await;
        let state = if stopped.is_err() { State::StopFailed } else { State::Stopped };
        self.ports.postgres.set_state(state);
        stopped
    }

    async fn stop_server(&self) -> Result<(), String> {
        let ports = &self.ports;
        let pg = ports.postgres.observe(Deadline(ports.clock.now().plus(2_000))).await;
        if pg.alive {
            let is_deposed = pg.may_become_primary() && !self.holds_lock();
            let how = if is_deposed { immediate_stop() } else { fast_stop_without_successor() };
            stop_server(ports, how).await?;
        }
        if matches!(pg.role, Role::Primary | Role::Promoted) {
            ports.postgres.set_role(Role::Demoted);
        }
        if !self.holds_lock() {
            // The guard may still have the deadline of the last lease.
            ports.fence.disarm();
        }
        Ok(())
    }

    fn prepare_primary(&self) -> Result<(), String> {
        if self.holds_lock() {
            restart::ensure_may_write(self)
        } else {
            Err("the leader lock is lost".into())
        }
    }

    async fn resume_routers(&self) {
        self.ports.routers.show_server().await;
        self.ports.routers.announce(None);
    }
}

//! Fencing without an agent: run by a service manager after the agent has ended.

use crate::guard_process::is_working;
use crate::shared_state::{SharedState, SharedStateError, path_for};
use crate::stop::Target;
use hathi_dcs::boottime;
use std::path::Path;

/// The result of `hathi fence`: what was found, and what was done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceOutcome {
    /// No PostgreSQL runs under a lease: it is down, a replica, or the cluster is paused.
    Nothing,
    /// An agent runs and has its own guard processes.
    Agent,
    /// A guard process stops PostgreSQL when the lease ends, unless an agent returns before.
    Guarded,
    /// No guard process works, or the lease has ended: PostgreSQL with this pid was stopped.
    Stopped(i32),
}

/// Ensures that the PostgreSQL of this data directory does not write after the end of its lease, although
/// its agent has ended. Blocks until that is certain, for three seconds at most.
///
/// # Errors
/// The memory that agent and guard share cannot be read.
pub fn fence_after_agent(data_dir: &Path) -> Result<FenceOutcome, SharedStateError> {
    let path = path_for(data_dir);
    if !path.exists() {
        return Ok(FenceOutcome::Nothing);
    }
    let state = SharedState::at(path)?;
    if is_working(state.agent()) {
        return Ok(FenceOutcome::Agent);
    }
    let target = state.postmaster().and_then(Target::open);
    let (Some(deadline), Some(target)) = (state.deadline(), target) else {
        return Ok(FenceOutcome::Nothing);
    };
    let is_guarded = [state.guard(), state.parent()].into_iter().any(is_working);
    if is_guarded && boottime() < deadline {
        return Ok(FenceOutcome::Guarded);
    }
    target.stop(|| true);
    Ok(FenceOutcome::Stopped(target.postmaster.id.pid))
}

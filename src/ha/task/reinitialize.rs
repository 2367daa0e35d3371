//! Copies the data of another member: into an empty data directory, or in place of the existing data.

use crate::member_record;
use crate::task::context::{TaskContext, start_deadline, start_server};
use crate::task::stop::{immediate_stop, stop_server};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StopRequest};
use hathi_model::observation::DataDirContent;
use hathi_model::ports::{Ports, Postgres};
use hathi_model::task::{ReinitReason, TaskOutcome};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use hathi_model::upstream::Upstream;

/// Time limit in milliseconds for measuring the data here and those of the source.
const ROOM_LIMIT_MS: u64 = 120_000;

pub async fn clone(
    context: &TaskContext,
    source: &Upstream,
    upstream: Option<&Upstream>,
    by: CloneMethod,
) -> TaskOutcome {
    match copy(context, source, by).await {
        Ok(()) => start(context, upstream).await,
        Err(why) => TaskOutcome::Failed(why),
    }
}

async fn copy(context: &TaskContext, source: &Upstream, by: CloneMethod) -> Result<(), String> {
    let ports = &context.ports;
    ports.postgres.report_demotion(); // A copy may take hours.
    ports.postgres.set_state(State::CreatingReplica);
    ports.postgres.set_role(Role::Replica);
    member_record::publish_now(ports).await;
    let result = Postgres::clone_from(&*ports.postgres, source, by).await;
    let origin = match by {
        CloneMethod::WithoutLeader => "(without leader)".to_owned(),
        CloneMethod::ConfiguredMethods | CloneMethod::FromScratch | CloneMethod::BaseBackup => {
            source.as_origin(&context.view)
        }
    };
    ports.publish.report_copy(&origin, result.is_ok());
    result.inspect_err(|_| ports.postgres.set_state(State::Stopped)).map_err(|why| why.to_string())
}

async fn start(context: &TaskContext, upstream: Option<&Upstream>) -> TaskOutcome {
    start_server(context, StartMode::AsStandby(upstream.cloned()), start_deadline(context)).await
}

/// Replaces the data by a new copy. They stay until that is consistent, unless there is no room for both.
pub async fn reinitialize(
    context: &TaskContext,
    source: &Upstream,
    follow: &Upstream,
    why: ReinitReason,
) -> TaskOutcome {
    let ports = &context.ports;
    let observe = || ports.postgres.observe(Deadline(ports.clock.now().plus(2_000)));
    let pg = observe().await;
    // A standby serves its readers during the checks. A server that takes writes has to stop at once.
    let stops_first = !pg.alive || pg.may_become_primary();
    if stops_first && let Err(why) = stop(ports).await {
        return TaskOutcome::Failed(why);
    }
    let is_useless = pg.unfinished_rewind.is_some() || pg.is_unused_copy;
    let must_remove = match check_room(ports, source, why, is_useless).await {
        Ok(must_remove) => must_remove || is_mutated(Mutation::RemovesDataFirst),
        Err(why) => return TaskOutcome::DataKept(why),
    };
    if !stops_first && let Err(why) = stop(ports).await {
        return TaskOutcome::Failed(why);
    }
    ports.postgres.keep_diverged_wal(source).await;
    if must_remove && let Err(error) = ports.postgres.remove_data_dir().await {
        return TaskOutcome::Failed(error.to_string());
    }
    match copy(context, source, why.method()).await {
        Ok(()) => start(context, Some(follow)).await,
        Err(why) if observe().await.data_dir == DataDirContent::Present => {
            TaskOutcome::DataKept(format!("the old data stay, because the copy failed: {why}"))
        }
        Err(why) => TaskOutcome::Failed(why),
    }
}

async fn stop(ports: &Ports) -> Result<(), String> {
    let retry = ports.configuration.settings().timing.retry_timeout_ms();
    let immediate_at = Some(ports.clock.now().plus(retry));
    stop_server(ports, StopRequest { immediate_at, ..immediate_stop() }).await
}

/// Returns whether the old data have to be removed before the copy. That takes a source that has been proved, and the
/// user's consent, unless no server can use them.
///
/// # Errors
/// Why no copy is made.
async fn check_room(
    ports: &Ports,
    source: &Upstream,
    why: ReinitReason,
    is_useless: bool,
) -> Result<bool, String> {
    let by = Deadline(ports.clock.now().plus(ROOM_LIMIT_MS));
    let Some(lack) = ports.postgres.find_lack_of_room(source, why.method(), by).await else {
        return Ok(false);
    };
    let settings = ports.configuration.settings();
    let if_diverged = settings.remove_data_directory_on_diverged_timelines;
    let may_remove = match why {
        ReinitReason::Asked { force, .. } => force,
        ReinitReason::Diverged => if_diverged,
        ReinitReason::RewindFailed => {
            if_diverged || settings.remove_data_directory_on_rewind_failure
        }
        ReinitReason::WalIsGone => false,
    };
    if !may_remove && !is_useless {
        return Err(format!(
            "the old data cannot stay beside a new copy: {lack}; or `hathi ctl reinit --force` removes them first"
        ));
    }
    match ports.postgres.prove_source(source, why.method()).await {
        Ok(()) => Ok(true),
        Err(why) => {
            Err(format!("the old data stay, because a copy of {} would fail: {why}", source.name))
        }
    }
}

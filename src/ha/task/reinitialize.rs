//! Copies the data of another member: into an empty data directory, or in place of the existing data.

use crate::member_record;
use crate::task::context::{TaskContext, start_deadline, start_server};
use crate::task::stop::{immediate_stop, stop_server};
use hathi_dcs::{Role, State};
use hathi_model::effects::{CloneMethod, StartMode, StopRequest};
use hathi_model::ports::Postgres;
use hathi_model::task::{ReinitReason, TaskOutcome};
use hathi_model::upstream::Upstream;

pub async fn clone(
    context: &TaskContext,
    source: &Upstream,
    upstream: Option<&Upstream>,
    by: CloneMethod,
) -> TaskOutcome {
    let ports = &context.ports;
    ports.postgres.report_demotion(); // A copy may take hours. (PG-089)
    ports.postgres.set_state(State::CreatingReplica);
    ports.postgres.set_role(Role::Replica);
    member_record::publish_now(ports).await;
    let result = Postgres::clone_from(&*ports.postgres, source, by).await;
    let origin = match by {
        CloneMethod::WithoutLeader => "(without leader)".to_owned(),
        CloneMethod::ConfiguredMethods | CloneMethod::BaseBackup => source.as_origin(&context.view),
    };
    ports.publish.report_copy(&origin, result.is_ok());
    if let Err(error) = result {
        ports.postgres.set_state(State::Stopped);
        return TaskOutcome::Failed(error.to_string());
    }
    start_server(context, StartMode::AsStandby(upstream.cloned()), start_deadline(context)).await
}

pub async fn reinitialize(
    context: &TaskContext,
    source: &Upstream,
    follow: &Upstream,
    why: ReinitReason,
) -> TaskOutcome {
    let ports = &context.ports;
    let retry = ports.configuration.settings().timing.retry_timeout_ms();
    let immediate_at = Some(ports.clock.now().plus(retry));
    let stop = StopRequest { immediate_at, ..immediate_stop() };
    if let Err(why) = stop_server(ports, stop).await {
        return TaskOutcome::Failed(why);
    }
    let by = match why {
        // The configured methods may use the existing data. (PG-125)
        ReinitReason::Asked { from_leader: false } => CloneMethod::ConfiguredMethods,
        ReinitReason::Asked { from_leader: true } => CloneMethod::BaseBackup,
        ReinitReason::Diverged | ReinitReason::RewindFailed | ReinitReason::WalIsGone => {
            if let Err(error) = ports.postgres.remove_data_dir().await {
                return TaskOutcome::Failed(error.to_string());
            }
            CloneMethod::ConfiguredMethods
        }
    };
    clone(context, source, Some(follow), by).await
}

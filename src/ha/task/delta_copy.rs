//! Tries a delta copy, and falls back to a full copy where that is permitted.

use crate::member_record;
use crate::task::context::{TaskContext, start_deadline, start_server};
use crate::task::reinitialize::reinitialize;
use crate::task::stop::{fast_stop_without_successor, immediate_stop, stop_server};
use hathi_dcs::{Deadline, Role, State};
use hathi_model::delta_copy::{DeltaReason, DeltaRefusal, DeltaRequest, PendingStep};
use hathi_model::effects::{StartMode, StopRequest};
use hathi_model::task::{ReinitReason, TaskOutcome};
use hathi_model::upstream::Upstream;

/// Time limit in milliseconds for a clean stop. Only after that can checksums be verified.
const STOP_LIMIT_MS: u64 = 60_000;

/// Replaces the data of a standby. `fallback`: the source of a full copy, if one is permitted.
pub async fn replace_data(
    context: &TaskContext,
    leader: &Upstream,
    fallback: Option<&Upstream>,
    why: ReinitReason,
) -> TaskOutcome {
    let pg = context.ports.postgres.observe(Deadline(context.ports.clock.now().plus(2_000))).await;
    let reason = if matches!(why, ReinitReason::Asked { .. }) {
        DeltaReason::Asked
    } else if pg.pending_step == Some(PendingStep::CheckWal) && !pg.alive {
        DeltaReason::Rewound
    } else {
        DeltaReason::WalIsGone
    };
    run(context, leader, reason, fallback.map(|source| (source, why))).await
}

/// Starts rewound data, after a copy if the leader has removed the WAL that they need.
pub async fn after_rewind(context: &TaskContext, leader: &Upstream) -> TaskOutcome {
    let may_copy_all = context.ports.configuration.settings().reinitialize_without_wal;
    run(
        context,
        leader,
        DeltaReason::Rewound,
        may_copy_all.then_some((leader, ReinitReason::WalIsGone)),
    )
    .await
}

async fn run(
    context: &TaskContext,
    leader: &Upstream,
    reason: DeltaReason,
    fallback: Option<(&Upstream, ReinitReason)>,
) -> TaskOutcome {
    let api_url = context.view.member(&leader.name).and_then(|member| member.data.api_url.clone());
    let request = DeltaRequest {
        source: leader.clone(),
        api_url,
        reason,
        has_alternative: fallback.is_some(),
    };
    let copied = match copy(context, &request).await {
        Err(DeltaRefusal::NotNeeded) if reason == DeltaReason::Rewound => {
            context.ports.postgres.set_role(Role::Replica);
            Ok(())
        }
        copied => copied,
    };
    match (copied, fallback) {
        (Ok(()), _) => {
            start_server(
                context,
                StartMode::AsStandby(Some(leader.clone())),
                start_deadline(context),
            )
            .await
        }
        (Err(DeltaRefusal::UseFullCopy(_)), Some((source, why))) => {
            reinitialize(context, source, leader, why).await
        }
        // The next cycle starts the old data, if they were stopped.
        (Err(DeltaRefusal::UseFullCopy(why) | DeltaRefusal::KeepData(why)), _) => {
            TaskOutcome::DataKept(why)
        }
        (Err(DeltaRefusal::NotNeeded), _) => {
            TaskOutcome::DataKept(format!("{} is not known to lack WAL that I need", leader.name))
        }
        (Err(DeltaRefusal::Interrupted(why)), _) => TaskOutcome::Failed(why),
    }
}

/// Stops the server only when the conditions hold: until then it serves its readers.
async fn copy(context: &TaskContext, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
    let ports = &context.ports;
    ports.postgres.check_delta_copy(request).await?;
    let immediate_at = Some(ports.clock.now().plus(STOP_LIMIT_MS));
    let stop = match request.reason {
        DeltaReason::Asked => Some(fast_stop_without_successor()),
        // A restartpoint of rewound data could lie in their lost history.
        DeltaReason::WalIsGone => Some(immediate_stop()),
        DeltaReason::Rewound => None,
    };
    if let Some(stop) = stop
        && let Err(why) = stop_server(ports, StopRequest { immediate_at, ..stop }).await
    {
        return Err(DeltaRefusal::KeepData(why));
    }
    ports.postgres.report_demotion(); // The callbacks must not wait for the copy.
    ports.postgres.set_state(State::CreatingReplica);
    ports.postgres.set_role(Role::Replica);
    member_record::publish_now(ports).await;
    ports.postgres.delta_copy(request).await
}

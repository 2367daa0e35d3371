//! Keeps the WAL archive whole across a change of the leader, or records the gap.
//!
//! It works beside the HA loop while this member is the primary and archives. It wakes with the snapshots, so it needs
//! no timer in an idle agent.

use chrono::Utc;
use hathi_api::Snapshot;
use hathi_dcs::{Dcs, Deadline, Freshness, Member, Millis, State, Timeline, boottime};
use hathi_model::archive::{ArchiveGap, ArchiveProgress, end_gap};
use hathi_model::effects::PgError;
use hathi_model::observation::ServerStatus;
use hathi_model::problem::ProblemKind;
use hathi_model::upstream::Upstream;
use hathi_postgres::LocalPostgres;
use hathi_postgres::archive_catch_up::{ArchiveCatchUp, Predecessor};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Failures in a row that are no problem yet, because a server that is being stopped causes some.
const QUIET_FAILURES: usize = 3;
/// Time between two searches for the files of a gap.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// Time limit for a write to the DCS, in milliseconds.
const WRITE_LIMIT_MS: u64 = 5_000;

type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// Runs until the agent ends.
pub async fn run(postgres: LocalPostgres, dcs: Arc<dyn Dcs>, mut snapshots: Snapshots) {
    // The last leader before this member, if it has not published how far it had archived.
    let mut unpublished = None;
    let mut last_leader = None;
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let Some((view, _)) = &snapshot.view else { continue };
        if snapshot.settings.standby_cluster.is_some() {
            unpublished = Some(Predecessor::Remote);
        } else if let Some(leader) = view.leader_member()
            && leader.name != snapshot.settings.me
        {
            // A standby has this problem if its leader does not archive.
            let is_off = snapshot.problems.iter().any(|it| it.kind == ProblemKind::Archive);
            unpublished = (is_off || leader.data.agent.is_none()).then_some(Predecessor::Silent);
            last_leader = Some(leader.name.clone());
        }
        let Some(timeline) = serving_timeline(&snapshot) else { continue };
        let predecessor =
            unpublished.take().unwrap_or(Predecessor::Published(view.status.archived));
        let former = last_leader.take().and_then(|name| server_after_handover(view.member(&name)?));
        if snapshot.postgres.storage.archive == ArchiveProgress::Off {
            continue;
        }
        tokio::select! {
            () = serve(&postgres, &*dcs, timeline, predecessor, former.as_ref()) => {}
            () = wait_for_end(&mut snapshots, snapshot.postgres.state_since) => {}
        }
        postgres.set_archive_failure(None);
    }
}

/// Returns the server of a former leader that has announced its handover. After a crash it may be rewound, and then has
/// the marks of the new primary in place of its own.
fn server_after_handover(member: &Member) -> Option<Upstream> {
    let is_announced = member.data.handover.as_ref().is_some_and(|part| part.announced.is_some());
    let conn_url = member.data.conn_url.clone().filter(|_| is_announced)?;
    let name = member.name.clone();
    Some(Upstream { name, conn_url, remote: false, alias: false, lacks_slot: false })
}

/// Returns the timeline if this member is the primary of the cluster. The private servers of a bootstrap,
/// a restore and an upgrade run in a task.
fn serving_timeline(snapshot: &Snapshot) -> Option<Timeline> {
    let pg = &snapshot.postgres;
    let ServerStatus::Primary { timeline, .. } = pg.server else { return None };
    let is_serving = snapshot.holds_lease(boottime())
        && pg.state == State::Running
        && snapshot.status.task.is_none();
    is_serving.then_some(timeline)
}

/// Waits until the server has left the state that it has had `since`. A server that is only slow to answer has not.
async fn wait_for_end(snapshots: &mut Snapshots, since: Millis) {
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        if snapshot.postgres.state_since != since || !snapshot.postgres.is_primary {
            return;
        }
    }
}

/// Sees to the WAL of the predecessor, and never returns. The published position passes a gap only after the DCS has
/// that gap.
async fn serve(
    postgres: &LocalPostgres,
    dcs: &dyn Dcs,
    timeline: Timeline,
    predecessor: Predecessor,
    handed_over_by: Option<&Upstream>,
) {
    let archive = repeat(postgres, || postgres.open_archive_catch_up(timeline)).await;
    let missing = repeat(postgres, || archive.run(predecessor, handed_over_by)).await;
    let own_gap = record_gap(dcs, &missing).await;
    repeat(postgres, || archive.publish_progress()).await;
    if let Some(gap) = own_gap {
        wait_for_missing_files(&archive, dcs, &gap, missing).await;
    }
    std::future::pending::<()>().await;
}

/// Repeats a step until it succeeds. Failures that last are a problem.
async fn repeat<T, F>(postgres: &LocalPostgres, step: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, PgError>>,
{
    let mut failures = 0;
    loop {
        let why = match step().await {
            Ok(result) => {
                postgres.set_archive_failure(None);
                return result;
            }
            Err(why) => why.to_string(),
        };
        tracing::debug!("{why}");
        failures += 1;
        postgres.set_archive_failure((failures > QUIET_FAILURES).then_some(why));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Stores the gap of these files, if there are any. Returns it, unless it was joined with an earlier one.
async fn record_gap(dcs: &dyn Dcs, missing: &[String]) -> Option<ArchiveGap> {
    let (first, last) = (missing.first()?.clone(), missing.last()?.clone());
    let gap = ArchiveGap { found_at: Utc::now(), first, last };
    tracing::warn!("{}", gap.problem().what);
    loop {
        match gap.record(dcs, Deadline::in_ms(WRITE_LIMIT_MS)).await {
            Ok(is_joined) => return (!is_joined).then_some(gap),
            Err(why) => tracing::debug!("the gap in the archive was not stored: {why}"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Ends the gap when the archive has its files after all. The former primary may still archive them.
async fn wait_for_missing_files(
    archive: &ArchiveCatchUp,
    dcs: &dyn Dcs,
    gap: &ArchiveGap,
    mut missing: Vec<String>,
) {
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let by = || Deadline::in_ms(WRITE_LIMIT_MS);
        let Ok(view) = dcs.load(Freshness::Watched, by()).await else { continue };
        if ArchiveGap::open(&view).as_ref() != Some(gap)
            || !archive.forget_archived(&mut missing).await
        {
            return;
        }
        if missing.is_empty() && end_gap(dcs, gap, by()).await.is_ok() {
            tracing::info!("the archive has {} now", gap.files());
            return;
        }
    }
}

//! Restores all groups of a Citus formation to a restore point that they share.
//!
//! Each group has the record of an ordinary restore. That of the coordinator starts first, and decides for all.

use super::{RestoreArguments, RestoreRequest, cancel, watch};
use crate::connection::Context;
use crate::model::groups::{Groups, line_about, numbers};
use crate::operations::driver::{Driver, OperationRequest};
use crate::outcome::{CtlError, Outcome};
use chrono::Utc;
use hathi_dcs::CitusGroup;
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::operation::{OperationStep, Operations};
use hathi_model::restore::{FormationPart, Restore, RestoreTarget};
use hathi_postgres::repository::{self, BackupError, SharedPoint, Wanted, format_time};

/// Runs the command. `target`: what the operator has asked for, if anything.
pub async fn run(
    context: &Context<'_>,
    driver: &Driver<'_>,
    groups: &Groups,
    arguments: &RestoreArguments,
    target: Option<RestoreTarget>,
) -> Result<Outcome, CtlError> {
    let (_, view) = groups.first();
    if arguments.cancel {
        return cancel_all(context, driver, groups).await;
    }
    context.refuse_named_group("the groups of Citus are restored together")?;
    let RestoreArguments { method, backup, timeline, member, accept_gap, .. } = arguments;
    if *accept_gap || [method, backup, timeline, member].iter().any(|it| it.is_some()) {
        return Err(CtlError::refused(
            "the groups of Citus are restored together, by --time: leave out --method, --backup, --timeline, --member and --accept-gap",
        ));
    }
    let clusters = context.connect_to_groups(&driver.cluster, groups)?;
    let drivers = Vec::from_iter(clusters.into_iter().map(|it| driver.with_cluster(it)));
    let begun = Restore::pending(view).filter(|it| it.step != OperationStep::Checking);
    let mut earlier = begun.or(Restore::last(view)).filter(|_| target.is_none());
    let mut requests = Vec::new();
    if earlier.is_none() {
        let request =
            RestoreRequest { arguments, target: target.unwrap_or_default(), formation: None };
        requests = plan(context, driver, groups, &request).await?;
        let is_same =
            |last: &Restore| requests.iter().all(|it| it.target.point == last.target.point);
        earlier = Restore::last(view).filter(|last| is_same(last) && !arguments.again);
    }
    let ids: Vec<Option<String>> = if let Some(part) = earlier.and_then(|it| it.formation) {
        driver.console.print_line("This is the last restore; --again would begin a new one.");
        groups.views.iter().map(|(_, view)| Some(part.find(view)?.id)).collect()
    } else {
        driver
            .begin_all(&Vec::from_iter(drivers.iter().zip(&requests)))
            .await?
            .into_iter()
            .map(Some)
            .collect()
    };
    let mut outcome = Outcome::Done;
    for (driver, id) in drivers.iter().zip(ids) {
        let id = id.ok_or_else(|| {
            CtlError::refused(format!(
                "{} has had no part in that restore: restore all groups with --again and --time",
                driver.cluster.label()
            ))
        })?;
        outcome = outcome.worst(watch(driver, &id).await?);
    }
    Ok(outcome)
}

/// Cancels in the coordinator, and then in the workers, whose restoring members may be lost. After the coordinator's
/// decision, a worker is cancelled only if it is named.
async fn cancel_all(
    context: &Context<'_>,
    driver: &Driver<'_>,
    groups: &Groups,
) -> Result<Outcome, CtlError> {
    let coordinator = driver
        .with_cluster(context.connect_to_group(&driver.cluster, Some(CitusGroup::COORDINATOR))?);
    let mut result = cancel(&coordinator, &coordinator.cluster.load_view().await?).await;
    let decision = coordinator.cluster.load_view().await?;
    for (group, view) in groups.views.iter().filter(|it| it.0 != coordinator.cluster.group) {
        let Some(own) = Restore::pending(view) else { continue };
        match own.formation.and_then(|it| it.find(&decision)) {
            None => {}
            Some(decided) if decided.step.is_decided() && !groups.is_all => {
                let time = decided.target.time.unwrap_or_default().to_rfc3339();
                driver.console.warn(format!("the groups will disagree until you run `hathi ctl restore --again --time {time}`"));
                driver.confirm("Cancel in this group only?").await?;
            }
            Some(_) => continue,
        }
        result = Ok(cancel(
            &driver.with_cluster(context.connect_to_group(&driver.cluster, *group)?),
            view,
        )
        .await?);
    }
    result
}

/// Chooses the point, and returns the request for each group.
async fn plan<'a>(
    context: &Context<'_>,
    driver: &Driver<'_>,
    groups: &Groups,
    request: &RestoreRequest<'a>,
) -> Result<Vec<RestoreRequest<'a>>, BackupError> {
    let (name, local) = (&groups.cluster_name, context.load_repository(&driver.cluster).await?);
    let (repository, major, settings) =
        local.ok_or("the groups of Citus are restored only from backup.repository: run this on a node that has it")?;
    let mut sources = Vec::new();
    for (group, view) in &groups.views {
        let record = request.new_record(String::new(), view);
        let record = record.map_err(|why| {
            if why.contains("ctl restore") { why } else { line_about(*group, &why) }
        })?;
        let wanted = Wanted::for_restore(
            &request.target,
            &ClusterHistory::of(&record, view),
            &Operations::of(view),
            major,
        );
        sources.push((repository.of_group(name, *group), wanted));
    }
    let found = repository::find_restore_point(&sources, &settings).await?;
    let SharedPoint { point, ranges, .. } = SharedPoint::require(found, request.target.time)?;
    let (all, time) = (groups.views.iter().filter_map(|it| it.0), format_time(point.0));
    let (id, mut requests) = (Utc::now().to_rfc3339(), Vec::new());
    for (group, range) in all.clone().zip(ranges) {
        let range = range.ok_or_else(|| format!(
            "group {group} was added after the restore point of {time}: name a later --time, or stop its agents and run \
             `hathi ctl remove {name} --group {group}`"
        ))?;
        let target = RestoreTarget {
            time: Some(point.0),
            point: Some(point),
            backup: Some(range.backup.name),
            ..RestoreTarget::default()
        };
        let part = FormationPart {
            id: id.clone(),
            group,
            workers: all.clone().skip(1).collect(),
            is_recovered: false,
        };
        requests.push(RestoreRequest { target, formation: Some(part), ..*request });
    }
    driver
        .console
        .print_line(format!("The groups {} share the restore point of {time}.", numbers(all)));
    Ok(requests)
}

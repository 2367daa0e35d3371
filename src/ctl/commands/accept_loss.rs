//! Accepts a loss that the cluster reports as a problem.

use crate::connection::{Cluster, Context};
use crate::model::dynamic_settings;
use crate::operations::wait::poll;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::ClusterView;
use hathi_model::archive::{ArchiveGap, end_gap};
use hathi_model::operation::{Operations, UpdateError};
use hathi_model::settings::PermanentSlot;
use hathi_model::slot_conditions::{self, SlotCondition};

/// Time in milliseconds that the leader gets to create a slot, in addition to one `loop_wait`.
const CREATION_LIMIT_MS: u64 = 20_000;

/// `accept-loss`
#[derive(Clone, Debug, clap::Args)]
pub struct AcceptLossArguments {
    /// Name of the cluster [default: scope of the configuration]
    pub cluster_name: Option<String>,
    /// A lost logical slot of the configuration; the leader creates a declared one again, without the changes since its loss
    #[arg(long, value_name = "NAME", required_unless_present = "archive")]
    pub slot: Option<String>,
    /// The gap in the WAL archive that the leader reports; take a new backup first
    #[arg(long, conflicts_with = "slot")]
    pub archive: bool,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    arguments: &AcceptLossArguments,
) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    match (&arguments.slot, arguments.archive) {
        (Some(name), false) => accept_slot(context, &cluster, name).await,
        (None, _) | (_, true) => accept_archive_gap(context, &cluster).await,
    }
}

/// Removes the gap that is open now, and no later one.
async fn accept_archive_gap(context: &Context<'_>, cluster: &Cluster) -> Result<Outcome, CtlError> {
    let Some(gap) = ArchiveGap::open(&cluster.load_view().await?) else {
        context.console.print_line("No gap in the archive is reported; nothing was changed");
        return Ok(Outcome::Done);
    };
    if !end_gap(&*cluster.dcs, &gap, cluster.deadline()).await.map_err(super::update_error)? {
        let why = "another gap was found meanwhile: see `hathi ctl doctor`; nothing was changed";
        return Err(CtlError::refused(why));
    }
    context.console.print_line(format!(
        "Success: the gap of {} is accepted. No backup from before it can be recovered past it",
        gap.files()
    ));
    Ok(Outcome::Done)
}

/// Records the operator's consent, and waits until the leader has the slot. The leader keeps a usable slot, so the
/// command may be repeated, and may come before the leader has noticed the loss.
async fn accept_slot(
    context: &Context<'_>,
    cluster: &Cluster,
    name: &str,
) -> Result<Outcome, CtlError> {
    let accepted = Operations::update(&*cluster.dcs, cluster.deadline(), |all, view| {
        check_slot(view, name).map_err(UpdateError::Refused)?;
        all.logical_slots.insert(name.to_owned(), SlotCondition::Accepted);
        Ok(dynamic_settings::timing(view).loop_wait_ms())
    });
    let loop_wait_ms = accepted.await.map_err(super::update_error)?;
    // The leader creates a declared slot, and forgets one that a consumer had created.
    let has_slot = async || {
        let view = cluster.load_view().await.ok()?;
        let is_kept = slot_conditions::stored(&view).get(name) == Some(&SlotCondition::Kept);
        (is_kept || !dynamic_settings::read(&view).slots.contains_key(name)).then_some(is_kept)
    };
    let Some(has_slot) = poll(loop_wait_ms + CREATION_LIMIT_MS, has_slot).await else {
        context.console.print_notice(format!(
            "Error: the loss is accepted, and the leader does not have the slot {name} yet; it waits for running \
             transactions and for the end of a pause, and its log shows any other reason"
        ));
        return Ok(Outcome::Unknown);
    };
    context.console.print_line(if has_slot {
        format!("Success: the leader has the slot {name}. If it was lost, its consumer needs a new copy of the data")
    } else {
        format!("Success: the slot {name} is forgotten. Its consumer needs a new slot, and a new copy of the data")
    });
    Ok(Outcome::Done)
}

/// Checks that the leader would create this slot.
///
/// # Errors
/// The line for the operator.
fn check_slot(view: &ClusterView, name: &str) -> Result<(), String> {
    let settings = dynamic_settings::read(view);
    if !settings.slots.get(name).is_some_and(PermanentSlot::is_logical_on_primary) {
        return Err(format!(
            "{name} is no logical slot in `slots` of `hathi ctl show-config`, so no agent creates it; nothing was changed"
        ));
    }
    if dynamic_settings::is_standby_cluster(view) {
        return Err(
            "a standby cluster has no logical slots: run this command after `hathi ctl promote-cluster`"
                .to_owned(),
        );
    }
    Ok(())
}

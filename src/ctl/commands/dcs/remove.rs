//! Removes a node from the cluster.
//!
//! The embedded store keeps a list of its members, and removes one itself. With any other store the removal is one write
//! of the key `operation`, on which the agents act.

use super::{confirm, members};
use crate::connection::{Cluster, Context};
use crate::model::dynamic_settings;
use crate::model::groups::line_about;
use crate::operations::wait::poll;
use crate::outcome::{CtlError, Outcome};
use hathi_config::DcsSection;
use hathi_dcs::{ClusterView, Member, MemberName, Removal, Role, State, timestamp};
use hathi_ha::node_count;
use hathi_model::operation::{Operations, UpdateError};
use http::Method;
use std::time::Duration;

/// Time limit for the removed agent to end, in milliseconds.
const STOP_LIMIT_MS: u64 = 60_000;
/// Time for which the command waits for an answer of that agent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// `dcs remove`
#[derive(Clone, Debug, clap::Args)]
pub struct RemoveArguments {
    /// Name of the node; with the embedded store also its address, as `dcs status` shows it
    name: String,
    /// Do not ask
    #[arg(long)]
    force: bool,
    /// Accept a node that has been absent for so long that an external store has forgotten it
    #[arg(long)]
    absent: bool,
    /// Let a node that was removed from a cluster with an external store start again
    #[arg(long, conflicts_with = "absent")]
    undo: bool,
}

/// Runs the command.
pub async fn run(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &RemoveArguments,
) -> Result<Outcome, CtlError> {
    let name = MemberName::from(arguments.name.as_str());
    if arguments.undo {
        undo(context, cluster, &name).await
    } else if matches!(context.config.dcs, Some(DcsSection::Raft(_))) {
        members::remove(context, cluster, &arguments.name, arguments.force).await
    } else {
        remove_by_record(context, cluster, name, arguments).await
    }
}

async fn change_removals(
    cluster: &Cluster,
    change: impl Fn(&mut Operations, &ClusterView) -> Result<(), String> + Send + Sync,
) -> Result<(), CtlError> {
    let changed = Operations::update(&*cluster.dcs, cluster.deadline(), |all, view| {
        change(all, view).map_err(UpdateError::Refused)
    });
    changed.await.map_err(crate::commands::update_error)
}

/// Lowers the count and the strictness that hathi has chosen. It follows the removal, because before it the leader would
/// raise the count again. A command that ends between the two writes does this when it is repeated.
async fn lower_node_count(cluster: &Cluster, name: &MemberName) -> Result<(), CtlError> {
    cluster.change_config(|config, view| node_count::lower_after_removal(config, view, name)).await
}

async fn undo(
    context: &Context<'_>,
    cluster: &Cluster,
    name: &MemberName,
) -> Result<Outcome, CtlError> {
    let change = change_removals(cluster, |all, view| {
        if Removal::delete(&mut all.removed, name) {
            return Ok(());
        }
        if view.store.as_ref().is_some_and(|store| store.removed.contains(name)) {
            return Err(format!(
                "{name} was removed from the embedded store; to make it a member again, empty its raft.data_dir, and \
                 start it"
            ));
        }
        Err(format!("{name} is not a removed member; nothing was changed"))
    });
    change.await?;
    context.console.print_line(format!("{name} may join again; start its agent"));
    Ok(Outcome::Done)
}

async fn remove_by_record(
    context: &Context<'_>,
    cluster: &Cluster,
    name: MemberName,
    arguments: &RemoveArguments,
) -> Result<Outcome, CtlError> {
    let (console, view) = (context.console, cluster.load_view().await?);
    if view.removed_members().iter().any(|other| other.slot_name() == name.slot_name()) {
        lower_node_count(cluster, &name).await?;
        console.print_line(format!("{name} is removed already"));
        return Ok(Outcome::Done);
    }
    if cluster.group.is_some()
        && view.member(&name).is_none()
        && let Some(other) = cluster.load_groups().await?.with_member(name.as_str()).first()
    {
        return Err(CtlError::refused(format!(
            "{name} is no member of {}: add --group {other}",
            cluster.label()
        )));
    }
    let place = cluster.group.map(|group| format!(" from group {group}")).unwrap_or_default();
    let member = check_removal(&view, &name, arguments.absent)
        .map_err(|why| CtlError::refused(line_about(cluster.group, &why)))?;
    let name = member.map_or(name, |member| member.name.clone());
    let mut running = None;
    if let Some(member) = member {
        running = (probe_agent(context, member).await == Some(true)).then_some(member);
    }
    let effect = match (running, &view.pending_pods) {
        (Some(_), _) => "It will stop, with its PostgreSQL; its data stay",
        (None, None) => "If it comes back, it will stop; its data stay",
        (None, Some(_)) => "It loses its replication slot; its volume stays",
    };
    confirm(context, arguments.force, &format!("{effect}. Remove {name}{place}?")).await?;
    let at = timestamp::utc(chrono::Utc::now().timestamp());
    let change = change_removals(cluster, |all, view| {
        // The answer took time.
        let member = check_removal(view, &name, true)?;
        let volume = member.filter(|it| has_no_data(it)).and_then(|it| it.data.agent.clone());
        let removal = Removal { at: at.clone(), volume: volume.map(|agent| agent.volume) };
        removal.insert(&mut all.removed, &name);
        Ok(())
    });
    change.await?;
    cluster.note_request(hathi_model::event_log::EventKind::Member).await;
    lower_node_count(cluster, &name).await?;
    if let Some(member) = running
        && !wait_for_end(context, member).await
    {
        console.print_notice(format!(
            "Error: {name} is listed as removed, and its agent has not ended yet; read its log. If it has become the \
             leader meanwhile, it ends after `hathi ctl switchover`"
        ));
        return Ok(Outcome::Unknown);
    }
    console.print_line(format!("{name} is removed{place}.{}", describe_leftovers(&view)));
    console.set_json_field("removed", name.as_str());
    Ok(Outcome::Done)
}

fn has_no_data(member: &Member) -> bool {
    member.data.role == Some(Role::Uninitialized)
        || member.data.state == Some(State::CreatingReplica)
}

/// Returns the record of the member, if it has one. `may_be_absent`: the cluster need not know the name.
///
/// # Errors
/// Why the member cannot be removed.
fn check_removal<'a>(
    view: &'a ClusterView,
    name: &MemberName,
    may_be_absent: bool,
) -> Result<Option<&'a Member>, String> {
    // Of a member without a record only the slot is left, so names are compared as those of slots.
    let slot = name.slot_name();
    let is_meant = |other: &MemberName| other.slot_name() == slot;
    let mut records = view.members.iter().filter(|member| is_meant(&member.name));
    let member = records.next();
    if let Some((one, other)) = member.zip(records.next()) {
        return Err(format!(
            "{} and {} have the same slot name, and both would stop; stop and rename one of them first",
            one.name, other.name
        ));
    }
    if view.pending_pods.as_ref().is_some_and(|pods| member.is_some() || pods.iter().any(is_meant))
    {
        return Err(format!(
            "{name} has a Pod, which Kubernetes would start again; lower `replicas` of the StatefulSet, which removes \
             the Pods with the highest numbers, and then run this command to drop the slot"
        ));
    }
    if view.leader_name().is_some_and(is_meant) {
        return Err(format!(
            "{name} has the leader lock; run `hathi ctl switchover` first, or if it is dead, wait for the failover"
        ));
    }
    if view.is_unlocked() {
        return Err(format!(
            "the cluster has no leader, and {name} may have commits that no other member has; `hathi ctl explain` shows \
             why no member leads"
        ));
    }
    match member {
        Some(member) if member.data.agent.is_none() => Err(format!(
            "{name} runs Patroni, which would not stop; stop and disable it there, and run this command again when \
             `hathi ctl list` no longer shows it"
        )),
        Some(member) => check_commits(view, &member.name).map(|()| Some(member)),
        None if may_be_absent || view.status.retain_slots.contains(&slot) => Ok(None),
        None => {
            let names: Vec<_> = view.members.iter().map(|member| member.name.as_str()).collect();
            Err(format!(
                "the cluster has no member {name}; it has {}. If {name} has been down for a long time, add --absent",
                names.join(", ")
            ))
        }
    }
}

/// Refuses to remove the only standby that confirms commits in strict mode.
pub(super) fn check_commits(view: &ClusterView, name: &MemberName) -> Result<(), String> {
    let may_confirm = |member: &&Member| {
        Some(&member.name) != view.leader_name()
            && member.data.is_streaming()
            && member.data.fitness().to_confirm().is_ok()
    };
    let is_only = view.members.iter().filter(may_confirm).map(|member| &member.name).eq([name]);
    let is_strict =
        dynamic_settings::is_synchronous(view) && dynamic_settings::read(view).synchronous.strict;
    if is_only && is_strict {
        return Err(format!(
            "without {name}, synchronous_mode_strict would make all commits wait; first add a standby, or run `hathi ctl \
             edit-config -s synchronous_mode_strict=false`"
        ));
    }
    Ok(())
}

/// Returns a sentence, after a space, if the leader does not drop the slot now.
fn describe_leftovers(view: &ClusterView) -> &'static str {
    if view.leader_member().is_some_and(|leader| leader.data.agent.is_none()) {
        " The leader runs Patroni, which keeps the replication slot for member_slots_ttl."
    } else if dynamic_settings::is_paused(view) {
        " Its replication slot stays until you resume the cluster."
    } else {
        ""
    }
}

/// Tells whether the agent answers; `None` if it neither answers nor refuses the connection.
async fn probe_agent(context: &Context<'_>, member: &Member) -> Option<bool> {
    let request = context.members.send(member, Method::GET, "liveness", None);
    match tokio::time::timeout(PROBE_TIMEOUT, request).await.ok()? {
        Ok(_) => Some(true),
        Err(error) => (!error.may_have_acted).then_some(false),
    }
}

/// Waits until the REST API of the member is closed, which the agent does after PostgreSQL has stopped.
async fn wait_for_end(context: &Context<'_>, member: &Member) -> bool {
    let probe = async || probe_agent(context, member).await.filter(|runs| !runs);
    poll(STOP_LIMIT_MS, probe).await.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};

    #[test]
    fn a_removal_that_would_do_harm_or_nothing_is_refused() {
        let of_hathi =
            json!({"replication_state": "streaming", "agent": {"volume": "v", "mount": "m"}});
        let strict = || json!({"synchronous_mode": true, "synchronous_mode_strict": true});
        let pods = |names: &str| (ClusterView::PENDING_PODS_KEY, Some(Value::from(names)));
        for (name, changes, refusal) in [
            ("p2", vec![], None),
            ("p3", vec![("members/p3", None)], None),
            ("P1", vec![], Some("has the leader lock")),
            ("p2", vec![("leader", None)], Some("has no leader")),
            ("p3", vec![], Some("runs Patroni")),
            ("p4", vec![], Some("it has p1, p2, p3")),
            ("p2", vec![("members/P2", Some(json!({})))], Some("the same slot name")),
            ("p2", vec![("config", Some(strict()))], None),
            ("p2", vec![("config", Some(strict())), ("members/p3", None)], Some("commits wait")),
            ("p2", vec![("members/p3", None)], None),
            ("p2", vec![pods("")], Some("has a Pod")),
            ("p3", vec![pods("p3"), ("members/p3", None)], Some("has a Pod")),
            ("p3", vec![pods(""), ("members/p3", None)], None),
        ] {
            let view = cluster(&[vec![("members/p2", Some(of_hathi.clone()))], changes].concat());
            let why = check_removal(&view, &name.into(), false).err();
            assert!(
                why.is_some() == refusal.is_some()
                    && why.iter().zip(refusal).all(|(why, part)| why.contains(part)),
                "{name}: {why:?} instead of {refusal:?}"
            );
        }
        assert_eq!(check_removal(&cluster(&[]), &"p4".into(), true), Ok(None));
    }

    #[test]
    fn a_slot_that_stays_is_mentioned() {
        let leader = ("members/p1", Some(json!({"agent": {"volume": "v", "mount": "m"}})));
        let paused = ("config", Some(json!({"pause": true})));
        assert!(describe_leftovers(&cluster(&[])).contains("Patroni"));
        assert!(describe_leftovers(&cluster(&[leader.clone(), paused])).contains("resume"));
        assert_eq!(describe_leftovers(&cluster(&[leader])), "");
    }
}

//! Offers the promotion that no election will make after `dcs recover`.

use super::members::CHANGE_LIMIT_MS;
use crate::commands::switchover::send_and_report;
use crate::connection::{Cluster, Context};
use crate::console::shell_word;
use crate::model::dynamic_settings;
use crate::operations::wait::poll;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, Failover, MemberName, Role, State};
use hathi_ha::survival::{Forecast, forecast};
use hathi_model::command::SwitchoverRequest;

/// What to do if no member will be elected.
#[derive(Clone, Copy, Debug)]
pub enum Consent {
    Given,
    Ask,
    /// The command must not ask, and only tells how to promote.
    Withheld,
}

/// True if this view shows that the member has every commit that was confirmed to a client.
pub fn has_every_commit(view: &ClusterView, name: &MemberName) -> bool {
    let binds = dynamic_settings::is_synchronous(view) && view.status.do_commits_wait();
    let is_synchronous = view.sync.as_ref().is_some_and(|sync| {
        // With a quorum, another voter may have confirmed the last commit alone.
        let is_voter = sync.value.quorum == 0 && sync.value.voters.contains(name);
        binds && (is_voter || sync.value.leader.as_ref() == Some(name))
    });
    is_synchronous || view.leader_name() == Some(name)
}

/// True if the survivor has the leader lock, or if the lock is free and the survivor runs as a standby. The forecast
/// counts no other member, although one that starts, or that still runs as a primary, may lead a moment later.
fn is_settled(view: &ClusterView, name: &MemberName) -> bool {
    let Some(member) = view.member(name) else { return false };
    let is_standby = member.data.state == Some(State::Running)
        && matches!(member.data.role, Some(Role::Replica | Role::StandbyLeader))
        && member.data.lsn().is_some();
    view.leader_name().map_or(is_standby, |leader| leader == name)
}

/// Tells whether the survivor `name` will lead, and otherwise promotes it if the operator agrees.
pub async fn offer(
    context: &Context<'_>,
    cluster: &Cluster,
    name: &MemberName,
    consent: Consent,
) -> Result<Outcome, CtlError> {
    let (console, view) = (context.console, cluster.load_view().await?);
    // An empty store tells nothing about an election; the agent writes its records again.
    if view.system_id().is_none() {
        return Ok(Outcome::Done);
    }
    if let Some(leader) = view.leader_name().filter(|leader| *leader != name) {
        console.print_line(format!("Waiting for the leader lock of {leader} to expire"));
    }
    let limit_ms = dynamic_settings::timing(&view).ttl_ms() + CHANGE_LIMIT_MS;
    let probe = async || cluster.load_view().await.ok().filter(|view| is_settled(view, name));
    let Some(view) = poll(limit_ms, probe).await else {
        console.print_notice(format!(
            "Error: it is not known yet whether {name} will lead; see `hathi ctl explain`, and run this command again"
        ));
        return Ok(Outcome::Unknown);
    };
    if !view.is_unlocked() {
        console.print_line(format!("{name} has the leader lock"));
        return Ok(Outcome::Done);
    }
    // The records of the removed members may outlast the lock.
    let Forecast::Outage(cause) = forecast(&view, &view.removed_members()) else {
        console.print_line(format!("{name} will be elected"));
        return Ok(Outcome::Done);
    };
    console.print_line(format!("No member will be elected: {cause}"));
    let loss = if has_every_commit(&view, name) {
        String::new()
    } else {
        format!(" Commits that did not reach {name} will be lost.")
    };
    let is_wanted = match consent {
        Consent::Given => true,
        Consent::Ask => console.confirm(format!("{loss} Promote {name}?").trim_start()).await?,
        Consent::Withheld => false,
    };
    if !is_wanted {
        console.print_line(format!(
            "The cluster accepts no writes until you run `hathi ctl failover --candidate {}`.{loss}",
 shell_word(name)
        ));
        return Ok(Outcome::Done);
    }
    let failover = Failover { candidate: Some(name.clone()), ..Failover::default() };
    let request = SwitchoverRequest { switchover: false, failover };
    send_and_report(context, cluster, &view, &request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    #[test]
    fn a_survivor_that_starts_is_not_judged() {
        for (leader, state, role, expected) in [
            (None, "running", "replica", true),
            (None, "starting", "replica", false),
            (None, "running", "primary", false),
            (Some("p1"), "running", "replica", false),
            (Some("p2"), "starting", "primary", true),
        ] {
            let record = json!({"state": state, "role": role, "xlog_location": 5});
            let lock = leader.map(serde_json::Value::from);
            let view = cluster(&[("leader", lock), ("members/p2", Some(record))]);
            assert_eq!(is_settled(&view, &"p2".into()), expected, "{leader:?} {state} {role}");
        }
    }

    #[test]
    fn a_loss_is_announced_only_if_commits_may_be_elsewhere() {
        let quorum_mode = json!({"synchronous_mode": "quorum"});
        for (name, config, quorum, has_all) in [
            ("p1", json!({}), 0, true),
            ("p2", json!({}), 0, false),
            ("p2", quorum_mode.clone(), 0, true),
            ("p2", quorum_mode.clone(), 1, false),
            ("p4", quorum_mode, 0, false),
        ] {
            let sync = json!({"leader": "p1", "quorum": quorum, "sync_standby": "p2,p3"});
            let mut view = cluster(&[("config", Some(config)), ("sync", Some(sync))]);
            assert_eq!(has_every_commit(&view, &name.into()), name == "p1", "{name} {view:?}");
            view.status.synchronous_commits = Some(hathi_dcs::SynchronousCommits::All);
            assert_eq!(has_every_commit(&view, &name.into()), has_all, "{name} {view:?}");
        }
    }
}

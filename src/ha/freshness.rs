//! Checks that an observation is recent enough for a step that cannot be undone.
//!
//! A cycle may wait for longer than another member's whole time as the leader, so an observation
//! has an age. The tables of `cycle::perform` say which actions need a recent one. A situation asks by itself only
//! before a step that is not its last, such as the request for the leader lock. An older observation is
//! repeated once and must be unchanged. Otherwise the cycle ends here, and the next one decides
//! again. So a slow DCS delays such a step by one read, and never prevents it for good.

use crate::context::Cycle;
use crate::decision::Decision;
use crate::rules::leader_trace::{LeaderTrace, find_leader_trace};
use hathi_dcs::{ClusterView, Timeline, Timing};
use hathi_model::backup::Backups;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::rule::Rule;
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// The greatest age of an observation, in milliseconds: a small part of the time for which a lock is held.
pub fn max_age_ms(timing: Timing) -> u64 {
    timing.loop_wait_ms().min(timing.ttl_ms() / 6)
}

/// True if the observation of PostgreSQL is too old for a step that cannot be undone.
pub fn is_server_observation_old(cycle: &Cycle<'_>) -> bool {
    cycle.now().since(cycle.observed_at.postgres) > max_age_ms(cycle.settings.timing)
}

/// Repeats observations that are too old. `Some`: the situation changed or could not be observed,
/// and the step must not be taken.
pub async fn ensure_fresh(cycle: &mut Cycle<'_>) -> Option<Decision> {
    match refresh_if_stale(cycle).await {
        Ok(()) => None,
        Err(why) => {
            cycle.add_reason(Rule::OldObservation, why);
            let at = cycle.now();
            Some(Decision::line(format!("looking again: {why}")).again_at(at))
        }
    }
}

async fn refresh_if_stale(cycle: &mut Cycle<'_>) -> Result<(), &'static str> {
    if is_mutated(Mutation::ActsOnOldObservations) {
        return Ok(());
    }
    // The DCS first: however long it takes, the observation of PostgreSQL is then recent.
    if cycle.now().since(cycle.observed_at.dcs_answered) > max_age_ms(cycle.settings.timing) {
        let before = cycle.view.clone();
        if !cycle.reload_view().await {
            return Err("the store cannot be read now");
        }
        check_same_cluster(&before, &cycle.view)?;
    }
    if is_server_observation_old(cycle) {
        let before = cycle.pg.clone();
        cycle.observe_again().await;
        check_same_server(&before, &cycle.pg)?;
    }
    // The repetition must not use up the rest of the lease.
    if cycle.is_lease_running_out() { Err("the lease is running out") } else { Ok(()) }
}

/// Checks that the DCS still shows what the decision was based on. The values that a leader updates
/// all the time count only where there should be no leader.
///
/// # Errors
/// What changed.
pub fn check_same_cluster(before: &ClusterView, now: &ClusterView) -> Result<(), &'static str> {
    if before.leader_name() != now.leader_name() {
        return Err("the leader key changed");
    }
    let trace = find_leader_trace(before, now);
    if before.initialize != now.initialize || trace == Some(LeaderTrace::History) {
        return Err("the cluster went on");
    }
    let version = |view: &ClusterView| view.config.as_ref().map(|config| config.version);
    if version(before) != version(now) {
        return Err("/config changed");
    }
    // The claim of a backup is renewed all the time, and no decision depends on it.
    let records = |view: &ClusterView| {
        let mut records = view.operation.as_ref()?.value.clone();
        records.shift_remove(Backups::KEY);
        Some(records)
    };
    if records(before) != records(now) {
        return Err("/operation changed");
    }
    if before.failover != now.failover {
        return Err("/failover changed");
    }
    if before.sync != now.sync {
        return Err("/sync changed");
    }
    if before.failsafe != now.failsafe {
        return Err("/failsafe changed");
    }
    if now.leader.is_none() && trace.is_some() {
        return Err("another member led meanwhile");
    }
    Ok(())
}

/// Checks that PostgreSQL is what it was. A later WAL position is no change.
///
/// # Errors
/// What changed.
pub fn check_same_server(before: &Observation, now: &Observation) -> Result<(), &'static str> {
    let summary = |pg: &Observation| (pg.alive, pg.is_primary, server_kind(&pg.server));
    if summary(before) != summary(now) {
        return Err("the state of PostgreSQL has changed");
    }
    if before.data_dir != now.data_dir
        || before.system_id != now.system_id
        || before.unfinished_rewind != now.unfinished_rewind
    {
        return Err("the data directory has changed");
    }
    Ok(())
}

/// The kind of server, and its timeline.
fn server_kind(server: &ServerStatus) -> (u8, Option<Timeline>) {
    match server {
        ServerStatus::Down => (0, None),
        ServerStatus::Starting => (1, None),
        ServerStatus::Unresponsive(_) => (2, None),
        ServerStatus::Standby(standby) => (3, Some(standby.timeline)),
        ServerStatus::Primary { timeline, .. } => (4, Some(*timeline)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::Scenario;
    use hathi_dcs::{Failover, History, Leader, Lsn, Status, Stored, Version};
    use hathi_model::observation::StandbyStatus;

    #[test]
    fn an_observation_is_recent_for_a_part_of_the_lease() {
        for (ttl, loop_wait, most) in
            [(30, 10, 5_000), (60, 10, 10_000), (20, 1, 1_000), (3, 1, 500)]
        {
            assert_eq!(max_age_ms(Timing { ttl, loop_wait, retry_timeout: 1 }), most);
        }
    }

    #[test]
    fn changes_of_the_cluster_are_detected() {
        let led = Scenario::replica().view();
        let free = ClusterView { leader: None, ..led.clone() };
        let leader =
            |name: &str, version| Some(Leader { name: name.into(), version: Version(version) });
        let status = Status { optime: Lsn(7), ..Status::default() };
        let request = Stored { value: Failover::default(), version: Version(3) };
        let with = |field: &str, n: u64| {
            let value = [(field.to_owned(), serde_json::Value::from(n))].into_iter().collect();
            ClusterView { operation: Some(Stored { value, version: Version(n) }), ..led.clone() }
        };
        let table = [
            ("nothing", led.clone(), led.clone(), true),
            ("a backup goes on", with("backups", 1), with("backups", 2), true),
            ("a restore goes on", with("restore", 1), with("restore", 2), false),
            (
                "another leader",
                led.clone(),
                ClusterView { leader: leader("c", 2), ..led.clone() },
                false,
            ),
            ("nobody leads", led.clone(), free.clone(), false),
            (
                "the leader says how far it is",
                led.clone(),
                ClusterView { status: status.clone(), ..led.clone() },
                true,
            ),
            (
                "somebody said how far he is",
                free.clone(),
                ClusterView { status, ..free.clone() },
                false,
            ),
            (
                "a request",
                led.clone(),
                ClusterView { failover: Some(request), ..led.clone() },
                false,
            ),
            (
                "a new history",
                led.clone(),
                ClusterView { history: History::parse(r#"[[1,5,"","",""]]"#), ..led.clone() },
                false,
            ),
            ("a member", led.clone(), ClusterView { members: Vec::new(), ..led.clone() }, true),
            ("initialize", led.clone(), ClusterView { initialize: None, ..led }, false),
        ];
        for (what, before, now, same) in table {
            assert_eq!(check_same_cluster(&before, &now).is_ok(), same, "{what}");
        }
    }

    #[test]
    fn changes_of_the_server_are_detected() {
        let (_, before) = Scenario::replica().facts();
        let on = |timeline, lsn| {
            let (timeline, received) = (Timeline(timeline), Some(Lsn(lsn)));
            let server = ServerStatus::Standby(StandbyStatus {
                timeline,
                received,
                ..StandbyStatus::default()
            });
            Observation { server, ..before.clone() }
        };
        let primary = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
        for (what, now, same) in [
            ("further on", on(1, 9_000), true),
            ("another timeline", on(2, 1_000), false),
            (
                "silent",
                Observation { server: ServerStatus::Unresponsive("x".into()), ..before.clone() },
                false,
            ),
            (
                "a primary",
                Observation { server: primary, is_primary: true, ..before.clone() },
                false,
            ),
            (
                "down",
                Observation { server: ServerStatus::Down, alive: false, ..before.clone() },
                false,
            ),
            ("other data", Observation { system_id: None, ..before.clone() }, false),
        ] {
            assert_eq!(check_same_server(&before, &now).is_ok(), same, "{what}");
        }
    }
}

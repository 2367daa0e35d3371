//! Whether the cluster is armed for fast failover, as the records in the DCS tell.

use super::finding::{Check, Finding};
use super::replication::pause_advice;
use hathi_dcs::ClusterView;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::{Obstacle, check_armed};
use hathi_model::settings::FastFailoverMode;

/// Judges the cluster. `None`: `fast_failover` is off.
pub fn check_cluster(view: &ClusterView) -> Option<Finding> {
    let mode = ClusterSettings::stored(view).fast_failover;
    if mode == FastFailoverMode::Off {
        return None;
    }
    let setting = format!("fast_failover is {}", mode.as_str());
    let Err(why) = check_armed(view) else {
        return Some(Finding::good(Check::Replication, "cluster", format!("{setting}, and armed")));
    };
    let what = format!("{setting}, but not armed now: {why}");
    // A single member has the setting for the time when it has a standby.
    Some(match advice(why.obstacle, &pause_advice(view)).filter(|_| view.members.len() > 1) {
        Some(advice) => Finding::warning(Check::Replication, "cluster", what, advice),
        None => Finding::good(Check::Replication, "cluster", what),
    })
}

/// Returns what removes an obstacle. `None`: the obstacle passes by itself, or the operator has chosen it.
pub fn advice(obstacle: Obstacle, on_pause: &str) -> Option<&str> {
    match obstacle {
        Obstacle::RecentFailover
        | Obstacle::Switchover
        | Obstacle::StandbyCluster
        | Obstacle::Asynchronous => None,
        Obstacle::Pause => Some(on_pause),
        Obstacle::SynchronousCommit => Some(
            "set synchronous_commit to on, also wherever the problem asynchronous_commit names it",
        ),
        Obstacle::RaceBackoff => Some("remove primary_race_backoff, or set fast_failover to off"),
        Obstacle::Member => Some("run this version of hathi there, or read its agent's log"),
        Obstacle::NoHeartbeats => Some("restart the agent that reports the problem agent_task"),
        Obstacle::PingRefused => Some(
            "the primary's log says why; the login, certificate and address of each member must pass its checks",
        ),
        Obstacle::RoundTrip => Some(
            "raise fast_failover_timeout to 13 times the round trip between the standbys, unless one reports the problem \
             unreachable",
        ),
        Obstacle::NoPrimary => Some("hathi ctl explain shows why no member leads"),
        Obstacle::NoSynchronousStandby => {
            Some("bring standbys back, or add one without the tags nosync and nofailover")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity::{Good, Warning};
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::{armed_cluster, cluster};
    use serde_json::json;

    #[test]
    fn only_an_obstacle_that_lasts_is_a_warning() {
        assert_eq!(check_cluster(&cluster(&[])), None);
        let reports =
            |name: &str| ("members/p2", Some(json!({"fast_failover": {"obstacle": name}})));
        for (changes, expected) in [
            (vec![], (Good, "fast_failover is on, and armed")),
            (vec![reports("recent_failover")], (Good, "not armed now: the last primary")),
            (
                vec![("failover", Some(json!({"member": "p2"})))],
                (Good, "not armed now: an operator"),
            ),
            (vec![reports("asynchronous")], (Good, "synchronous_mode is off")),
            (vec![reports("standby_cluster")], (Good, "a standby cluster")),
            (vec![("members/p2", None), ("members/p3", None)], (Good, "too few")),
            (vec![("members/p3", Some(json!({})))], (Warning, "p3 does not take part")),
            (vec![("sync", None)], (Warning, "bring standbys back")),
        ] {
            assert_findings(check_cluster(&armed_cluster(&changes)).as_slice(), &[expected]);
        }
    }
}

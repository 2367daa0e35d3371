//! The dynamic configuration in the DCS as the members read it. No key is parsed here, and no default is set.

use hathi_config::SynchronousMode;
use hathi_dcs::{ClusterView, Timing};
use hathi_model::cluster_settings::ClusterSettings;
use std::sync::Arc;

/// Reads `/config` with the reader of the agent. A cluster without one has the defaults.
pub fn read(view: &ClusterView) -> Arc<ClusterSettings> {
    ClusterSettings::stored(view)
}

/// Returns the timing in force. A short lease applies only while every member supports it.
pub fn timing(view: &ClusterView) -> Timing {
    let settings = read(view);
    if view.members.iter().all(|member| member.data.short_ttl) {
        settings.requested_timing.adjusted_for(Timing::SHORTEST_TTL)
    } else {
        settings.requested_timing.within_patroni_limits()
    }
}

/// Returns whether the management of the cluster is paused.
pub fn is_paused(view: &ClusterView) -> bool {
    read(view).pause
}

/// Returns whether the cluster follows another one.
pub fn is_standby_cluster(view: &ClusterView) -> bool {
    read(view).standby_cluster.is_some()
}

/// Returns whether commits wait for synchronous standbys, which a standby cluster has none of.
pub fn is_synchronous(view: &ClusterView) -> bool {
    read(view).synchronous.mode != SynchronousMode::Off
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::{Value, json};

    fn view_with(config: &Value, member: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("config", &config.to_string(), Version(1));
        builder.put("members/a", &member.to_string(), Version(1));
        builder.build()
    }

    /// Also where a value is missing, unreadable or corrected.
    #[test]
    fn the_tool_and_a_member_read_the_same_settings() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../config-examples/raft.yml");
        let environment = hathi_config::Environment::default();
        let (local, _) =
            hathi_config::load(Some(file.as_ref()), &environment, hathi_config::ALL_STORES)
                .unwrap();
        for config in [
            json!({}),
            json!({"ttl": 21, "loop_wait": 30, "retry_timeout": 0}),
            json!({"ttl": "long", "loop_wait": -1, "maximum_lag_on_failover": "0x10"}),
            json!({"pause": "perhaps", "check_timeline": "on", "synchronous_node_count": "2"}),
            json!({"pause": "on", "synchronous_mode": "off", "permanent_slots": {"a": null}}),
            json!({"synchronous_mode": "Quorum", "standby_cluster": {"primary_slot_name": "s"}}),
            json!({"synchronous_mode": "perhaps", "standby_cluster": {"port": 5432}}),
        ] {
            let (of_member, _) = hathi_config::effective(&local, config.as_object().unwrap());
            let view = view_with(&config, &json!({}));
            assert_eq!(timing(&view), of_member.timing, "{config}");
            assert_eq!(*read(&view), of_member.cluster, "{config}");
        }
    }

    #[test]
    fn a_short_lease_needs_every_member() {
        let config = json!({"ttl": 10, "loop_wait": 2, "retry_timeout": 3});
        assert_eq!(timing(&view_with(&config, &json!({"short_ttl": true}))).ttl, 10);
        assert_eq!(timing(&view_with(&config, &json!({}))).ttl, 20);
    }
}

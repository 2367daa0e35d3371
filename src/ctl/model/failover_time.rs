//! How long a failure of the primary stops writes, and the change of `/config` that gives a cluster the shortest times.

use crate::console::shell_word;
use crate::model::dynamic_settings;
use hathi_config::new_cluster::CLUSTER_DEFAULTS;
use hathi_config::{ServerRole, SynchronousMode, python_text};
use hathi_dcs::{ClusterView, Member};
use hathi_ha::node_count::allows_failover;
use hathi_ha::survival::{WriteStop, write_stop};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::numbers::switch;
use hathi_model::settings::{CrossSiteMode, FastFailoverMode};
use serde_json::{Map, Value, json};

/// Returns the field `write_stop` of the JSON documents.
pub fn document(cluster_name: &str, view: &ClusterView) -> Option<Value> {
    let mut document = json!(times(view)?);
    document["command"] = command(cluster_name, view).into();
    Some(document)
}

/// Returns the line with the times, and one with the command if that would shorten them.
pub fn lines(cluster_name: &str, view: &ClusterView) -> Vec<String> {
    let Some(stop) = times(view) else { return Vec::new() };
    let [dead, hung] = [stop.dead_primary_ms, stop.hung_primary_ms].map(|ms| {
        ms.map_or_else(|| "indefinitely".to_owned(), |ms| format!("for {} s", ms.div_ceil(1000)))
    });
    let verb = if stop.dead_primary_ms.is_some() { "stops" } else { "may stop" };
    let rest = if stop.has_successor { "promotion" } else { "restart" };
    let times = format!("A dead primary {verb} writes {dead}, and a hung one {hung} (plus {rest})");
    let advice = command(cluster_name, view).map(|it| format!("To shorten that, run `{it}`"));
    std::iter::once(times).chain(advice).collect()
}

fn times(view: &ClusterView) -> Option<WriteStop> {
    write_stop(view, dynamic_settings::timing(view))
}

/// Returns the command, if the configuration keeps fast failover from being armed.
fn command(cluster_name: &str, view: &ClusterView) -> Option<String> {
    let (config, settings) = (&view.config.as_ref()?.value, dynamic_settings::read(view));
    let is_slow = settings.fast_failover != FastFailoverMode::On
        || settings.synchronous.mode == SynchronousMode::Off
        || settings.primary_race_backoff > 0
        || parameter(&mut Map::clone(config), "synchronous_commit").any(|it| skips_wait(it));
    (is_slow && allows_failover(view) && patroni_member(view).is_none())
        .then(|| format!("hathi ctl use-defaults {}", shell_word(cluster_name)))
}

/// Returns a member that runs Patroni.
pub fn patroni_member(view: &ClusterView) -> Option<&Member> {
    view.members.iter().find(|member| member.data.agent.is_none())
}

/// Returns the values that `config` has for a parameter of the primary.
pub fn parameter<'a>(
    config: &'a mut Map<String, Value>,
    name: &'a str,
) -> impl Iterator<Item = &'a mut Value> {
    let postgresql = config.get_mut("postgresql").and_then(Value::as_object_mut);
    postgresql
        .into_iter()
        .flatten()
        .filter(|(key, _)| ["parameters", ServerRole::Primary.parameters_key()].contains(&&***key))
        .flat_map(|(_, section)| section.as_object_mut().into_iter().flatten())
        .filter_map(move |(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

/// True if commits wait for no standby with this value of `synchronous_commit`.
fn skips_wait(value: &Value) -> bool {
    switch(value) == Some(false) || python_text(value).eq_ignore_ascii_case("local")
}

/// Gives `config` the defaults of a new cluster, and removes what would override them. A stronger guarantee stays. Returns
/// what the change costs, one sentence each.
pub fn use_defaults(config: &mut Map<String, Value>) -> Vec<&'static str> {
    let old = ClusterSettings::of(config);
    let was_synchronous = old.is_synchronous_mode_set;
    // Unlike a quorum, the priority mode says which standby shows each commit, and which sites have it.
    let keeps_mode = was_synchronous
        && (old.synchronous.cross_site != CrossSiteMode::Any
            || parameter(config, "synchronous_commit")
                .any(|it| python_text(it).eq_ignore_ascii_case("remote_apply")));
    let count = old.synchronous.node_count;
    let is_automatic = config.get("automatic_node_count") == Some(&count.into());
    let had_quorum = old.synchronous.mode == SynchronousMode::Quorum;
    for row in &CLUSTER_DEFAULTS {
        let stays = match row.key {
            "synchronous_mode" => keeps_mode || had_quorum,
            "automatic_node_count" => config.get(row.key).is_some_and(Value::is_u64),
            "fast_failover" => old.fast_failover == FastFailoverMode::On,
            _ => false,
        };
        if !stays {
            config.insert(row.key.to_owned(), (row.value)());
        }
    }
    // Strict mode and the count have had no effect in an asynchronous cluster, and could stop its commits.
    let was_strict = was_synchronous && old.synchronous.strict;
    let is_long = old.primary_start_timeout >= ClusterSettings::default().primary_start_timeout;
    for (key, goes) in [
        ("synchronous_node_count", count <= 1 || !(was_synchronous || is_automatic)),
        ("synchronous_mode_strict", !was_strict),
        ("primary_race_backoff", true),
        ("primary_start_timeout", is_long),
        ("master_start_timeout", is_long),
    ] {
        if goes {
            config.shift_remove(key);
        }
    }
    let mut has_waited = was_synchronous;
    for value in parameter(config, "synchronous_commit").filter(|it| skips_wait(it)) {
        (*value, has_waited) = ("on".into(), false);
    }
    let costs = [
        (
            !has_waited,
            "Each commit will wait for a standby's disk, also those of subscriptions. That adds a round trip.",
        ),
        (!was_strict, "With three members or more, commits will wait while there is no standby."),
        (
            !keeps_mode && !had_quorum,
            "Standbys that confirm commits will pass the health check /quorum, and none will pass /sync.",
        ),
        (
            !has_waited
                || old.fast_failover != FastFailoverMode::On
                || old.primary_race_backoff > 0,
            "A stall of a few seconds will cause a failover, and a primary that is cut off may answer outdated reads for \
             some seconds.",
        ),
    ];
    costs.into_iter().filter_map(|(applies, cost)| applies.then_some(cost)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::complete_cluster;
    use hathi_dcs::FastFailoverRecord;

    /// Returns the cluster with this `/config`. It has a member for each letter, which runs `P`atroni or `h`athi, or
    /// hathi with the tag no`f`ailover or no`s`ync.
    fn cluster(members: &str, config: &Value) -> ClusterView {
        let voters = ["p2", "p3"][..members.len() - 1].join(",");
        let sync = json!({"leader": "p1", "quorum": members.len() / 3, "sync_standby": voters});
        let is_synchronous = config["synchronous_mode"] == "quorum";
        let mut view = complete_cluster(&[
            ("config", Some(config.clone())),
            ("sync", is_synchronous.then_some(sync)),
        ]);
        view.members.truncate(members.len());
        for (member, kind) in view.members.iter_mut().zip(members.chars()).filter(|it| it.1 != 'P')
        {
            member.data.tags.insert("nofailover".to_owned(), (kind == 'f').into());
            member.data.tags.insert("nosync".to_owned(), (kind == 's').into());
            member.data.agent = serde_json::from_value(json!({"volume": "v", "mount": "m"})).ok();
            let obstacle = (!is_synchronous).then(|| "asynchronous".to_owned());
            member.data.fast_failover = Some(FastFailoverRecord { obstacle });
        }
        view
    }

    fn with_defaults(mut config: Value) -> Value {
        let all = config.as_object_mut().unwrap();
        for row in &CLUSTER_DEFAULTS {
            all.entry(row.key).or_insert_with(row.value);
        }
        config
    }

    #[test]
    fn the_times_are_those_of_this_cluster() {
        let (new, long) = (with_defaults, (Some(30), Some(300)));
        for (members, config, seconds, is_advised) in [
            ("hhh", new(json!({"master_start_timeout": 300})), (Some(1), Some(3)), false),
            ("hhh", new(json!({"fast_failover_timeout": 2})), (Some(2), Some(6)), false),
            ("hhh", new(json!({"fast_failover": "observe"})), long, true),
            ("hhh", new(json!({"synchronous_mode": false})), long, true),
            ("hhh", json!({}), long, true),
            ("hhh", json!({"ttl": 60, "primary_start_timeout": 45}), (Some(60), Some(60)), true),
            ("hff", new(json!({})), (None, Some(300)), false),
            ("hh", new(json!({})), (Some(1), Some(3)), false),
            ("hh", new(json!({"synchronous_mode_strict": true})), (None, Some(300)), false),
            ("hss", json!({}), long, false),
            ("hsf", json!({}), long, false),
            ("hhP", new(json!({})), long, false),
            ("Phh", json!({}), (Some(30), None), false),
            ("h", new(json!({})), (None, Some(300)), false),
        ] {
            let [dead, hung] = [seconds.0, seconds.1].map(|it| it.map(|it| it * 1000));
            let command = is_advised.then_some("hathi ctl use-defaults s");
            assert_eq!(
                document("s", &cluster(members, &config)).unwrap(),
                json!({"dead_primary_ms": dead, "hung_primary_ms": hung, "command": command}),
                "{members} {config}"
            );
        }
        for config in [json!({"pause": true}), json!({"standby_cluster": {"host": "x"}})] {
            assert_eq!(lines("s", &cluster("hhh", &config)), [""; 0], "{config}");
        }
        assert_eq!(
            lines("s", &cluster("hhh", &json!({}))),
            [
                "A dead primary stops writes for 30 s, and a hung one for 300 s (plus promotion)",
                "To shorten that, run `hathi ctl use-defaults s`"
            ]
        );
    }

    #[test]
    fn the_defaults_replace_what_is_weaker() {
        let commit = |value: Value| json!({"parameters": {"synchronous_commit": value}});
        let pigsty = |is_critical: bool| {
            json!({
                "primary_start_timeout": 25, "synchronous_mode": is_critical,
                "synchronous_mode_strict": is_critical, "failsafe_mode": true,
            })
        };
        let of_pigsty = json!({"primary_start_timeout": 25, "failsafe_mode": true});
        let mut of_crit = of_pigsty.clone();
        of_crit["synchronous_mode_strict"] = true.into();
        let autobase = json!({
            "master_start_timeout": 300, "synchronous_mode": false, "synchronous_mode_strict": false,
            "synchronous_node_count": 1, "postgresql": commit("on".into()),
        });
        let on = || json!({"postgresql": commit("on".into())});
        let stays = |config: Value| (config.clone(), config);
        for (what, (before, kept), costs) in [
            ("autobase", (autobase, on()), 4),
            ("Pigsty's oltp, olap and tiny", (pigsty(false), of_pigsty), 4),
            ("Pigsty's crit", (pigsty(true), of_crit), 2),
            ("off", (json!({"postgresql": commit(false.into())}), on()), 4),
            ("local", (json!({"postgresql": commit("Local".into())}), on()), 4),
            (
                "a backoff",
                (json!({"primary_race_backoff": 5, "fast_failover": "off"}), json!({})),
                4,
            ),
            ("a count without effect", (json!({"synchronous_node_count": 3}), json!({})), 4),
            ("strict without effect", (json!({"synchronous_mode_strict": true}), json!({})), 4),
            (
                "two standbys",
                stays(json!({"synchronous_mode": "quorum", "synchronous_node_count": 2})),
                2,
            ),
            (
                "fresh reads",
                stays(
                    json!({"synchronous_mode": true, "postgresql": commit("Remote_Apply".into())}),
                ),
                2,
            ),
            (
                "sites",
                stays(json!({"synchronous_mode": true, "synchronous_cross_site": "balanced"})),
                2,
            ),
            (
                "five members",
                stays(with_defaults(
                    json!({"automatic_node_count": 2, "synchronous_node_count": 2}),
                )),
                1,
            ),
        ] {
            let mut config = before.as_object().cloned().unwrap();
            assert_eq!(use_defaults(&mut config).len(), costs, "{what}");
            let expected = with_defaults(kept);
            assert_eq!(json!(config), expected, "{what}");
            assert_eq!(command("s", &cluster("hhh", &expected)), None, "{what}");
            use_defaults(&mut config);
            assert_eq!(json!(config), expected, "{what}, again");
        }
    }
}

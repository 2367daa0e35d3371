//! The `synchronous_node_count` and the limits of replication that fit the size of a cluster. (CFG-605, CFG-606, CFG-807)
//!
//! A successor has to show that it has every confirmed commit. If the primary fails together with `n - 1` standbys, that
//! is possible only if each commit has waited for `n` standbys.

use hathi_dcs::{ClusterView, Member, MemberName, State, StoreServer, Unfit};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::settings::CrossSiteMode;
use serde_json::{Map, Value};

const COUNT: &str = "synchronous_node_count";
/// The count that hathi chose last. Another count beside it is the operator's.
const AUTOMATIC: &str = "automatic_node_count";

/// Returns the count for so many nodes with PostgreSQL and so many voters of the store, witnesses included.
///
/// It is the number of failures that the store survives. It is at most half of the nodes, so that no single standby is
/// needed for every commit.
pub fn for_size(nodes: usize, voters: usize) -> u32 {
    let count = (voters.saturating_sub(1) / 2).min(nodes / 2).max(1);
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Returns the count that the cluster should have in place of `current`, if that is another one.
///
/// The count rises only for nodes that are seen to run, and falls only for nodes that are known not to count. So a
/// failure never changes it. Only the embedded store knows of absent nodes; with another store the count falls
/// only by [`lower_after_removal`].
fn fitting(view: &ClusterView, current: u32) -> Option<u32> {
    let is_running = |member: &&Member| {
        member.data.state == Some(State::Running) && member.data.fitness().to_confirm().is_ok()
    };
    let seen = view.members.iter().filter(is_running).filter(|it| is_full_member(it)).count();
    let count = match &view.store {
        None => current.max(for_size(seen, seen)),
        Some(store) => {
            let voters = store.servers.iter().filter(|server| server.is_voter);
            let may_count = |server: &&StoreServer| {
                let member = view.member(&MemberName::from(server.name.as_str()));
                !server.is_witness && member.is_none_or(is_full_member)
            };
            let (nodes, voters) = (voters.clone().filter(may_count).count(), voters.count());
            current.max(for_size(seen, voters)).min(for_size(nodes, voters))
        }
    };
    (count != current).then_some(count)
}

/// False if the operator's tags keep a member from confirming commits or from taking over.
fn is_full_member(member: &Member) -> bool {
    let data = &member.data;
    !(data.fitness().has(Unfit::Nosync)
        || data.nofailover()
        || data.replicatefrom().is_some()
        || data.tag_is_truthy("nostream"))
}

/// Returns the count that the size of the cluster calls for, if the one in force differs.
///
/// `None` also with `synchronous_cross_site`: the count then decides which sites a commit waits for, and only the operator
/// can weigh that.
pub fn recommended(view: &ClusterView) -> Option<u32> {
    view.config.as_ref()?;
    let settings = ClusterSettings::stored(view).synchronous;
    fitting(view, settings.node_count.max(1)).filter(|_| settings.cross_site == CrossSiteMode::Any)
}

/// Returns `/config` with the recommended count, if it has another one and that is not the operator's.
pub fn adjusted_config(view: &ClusterView) -> Option<Map<String, Value>> {
    let config = &view.config.as_ref()?.value;
    let settings = ClusterSettings::stored(view);
    if settings.automatic_node_count.is_none() || settings.pause {
        return None;
    }
    let count = recommended(view)?;
    let mut config = Map::clone(config);
    set_count(&mut config, count);
    Some(config)
}

/// Lowers the count in `config` to what fits a cluster with an external store once this member has left `view`, unless the
/// count is the operator's. A member that is down counts as long as the leader keeps its slot. (CFG-741)
pub fn lower_after_removal(config: &mut Map<String, Value>, view: &ClusterView, name: &MemberName) {
    let slot_of = |member: &Member| member.name.slot_name();
    let present = view.members.iter().filter(|it| is_full_member(it)).map(slot_of);
    let is_down = |slot: &String| {
        view.members.iter().all(|member| slot_of(member) != *slot) && !view.is_removed(slot)
    };
    let down = view.status.retain_slots.iter().filter(|slot| is_down(slot)).cloned();
    let nodes = present.chain(down).filter(|slot| *slot != name.slot_name()).count();
    let count = for_size(nodes, nodes);
    let settings = ClusterSettings::of(config);
    if settings.automatic_node_count.is_some_and(|current| count < current)
        && settings.synchronous.cross_site == CrossSiteMode::Any
    {
        set_count(config, count);
    }
}

/// The parameters that [`replication_limit`] is for.
pub const REPLICATION_LIMITS: [&str; 2] = ["max_wal_senders", "max_replication_slots"];

/// Returns how many WAL senders and slots so many nodes need; `None`: the defaults are enough. A first copy takes two of
/// each. The number grows in tens, because each change needs a restart.
pub fn replication_limit(nodes: usize) -> Option<usize> {
    Some((2 * nodes).next_multiple_of(10)).filter(|limit| *limit > 10)
}

/// Returns `/config` with limits that are enough for the members, if they are lower and the cluster is one of `hathi init`.
pub fn config_with_limits(view: &ClusterView) -> Option<Map<String, Value>> {
    let (limit, config) = (replication_limit(view.members.len())?, &view.config.as_ref()?.value);
    let is_low = |name: &&str| {
        let value = config.get("postgresql").and_then(|it| it.get("parameters")?.get(name));
        let text = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        value.is_none_or(|it| text(it).parse().is_ok_and(|it: usize| it < limit))
    };
    let low: Vec<_> = REPLICATION_LIMITS.into_iter().filter(is_low).collect();
    if low.is_empty() || !config.contains_key(AUTOMATIC) || ClusterSettings::stored(view).pause {
        return None;
    }
    let mut config = Map::clone(config);
    let mut section = &mut config;
    for key in ["postgresql", "parameters"] {
        section = section.entry(key).or_insert_with(|| Map::new().into()).as_object_mut()?;
    }
    section.extend(low.into_iter().map(|name| (name.to_owned(), limit.into())));
    Some(config)
}

fn set_count(config: &mut Map<String, Value>, count: u32) {
    config.insert(AUTOMATIC.to_owned(), count.into());
    match count {
        1 => config.shift_remove(COUNT),
        _ => config.insert(COUNT.to_owned(), count.into()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{StoreRecord, Version, ViewBuilder};
    use serde_json::json;

    /// Makes a cluster of one node for each letter: it `r`uns, is `d`ead, `c`opies the data, has the tag `n`osync, is a
    /// `l`earner, is a `w`itness, or is about to stop, under `h`athi or `P`atroni.
    fn cluster(nodes: &str, config: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("config", &config.to_string(), Version(1));
        let mut store = StoreRecord::default();
        for (n, kind) in nodes.chars().enumerate() {
            let (name, is_voter, is_witness) = (format!("m{n}"), kind != 'l', kind == 'w');
            let state = if kind == 'c' { "creating replica" } else { "running" };
            let mut record = json!({"state": state, "tags": {"nosync": kind == 'n'}});
            if "hP".contains(kind) {
                record["tags"] = json!({"nosync": true, "sync_priority": 0});
            }
            if kind == 'h' {
                record["agent"] = json!({"volume": "v", "mount": "m"});
                record["unfit"] = json!(["stopping"]);
            }
            if "rcnhP".contains(kind) {
                builder.put(&format!("members/{name}"), &record.to_string(), Version(1));
            }
            store.servers.push(StoreServer { name, is_voter, is_witness, ..Default::default() });
        }
        ClusterView { store: Some(store), ..builder.build() }
    }

    /// Proves CFG-605.
    #[test]
    fn the_count_is_the_number_of_failures_that_the_store_survives() {
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(|n| for_size(n, n)), [1, 1, 1, 1, 2, 2, 3]);
        assert_eq!([2, 3, 4, 5, 6].map(|n| for_size(n, n + 1)), [1, 1, 2, 2, 3]);
        assert_eq!([2, 3, 4, 5].map(|n| for_size(n, n + 2)), [1, 1, 2, 2]);
    }

    /// Proves CFG-741.
    #[test]
    fn a_removal_lowers_the_count_with_an_external_store() {
        let (one, two) = (json!({AUTOMATIC: 1}), json!({AUTOMATIC: 2, COUNT: 2}));
        let of_operator = json!({AUTOMATIC: 1, COUNT: 2});
        // The first node is removed.
        for (nodes, before, after) in [
            ("rrrrr", &two, &one),
            ("drrrr", &two, &one),
            ("rrrrrr", &two, &two),
            ("rrrrdd", &two, &two),
            ("rrrrrn", &two, &one),
            ("rrrrrh", &two, &two),
            ("rrrrrr", &one, &one),
            ("rrrrr", &of_operator, &of_operator),
        ] {
            let mut view = ClusterView { store: None, ..cluster(nodes, before) };
            view.status.retain_slots = (0..nodes.len()).map(|n| format!("m{n}")).collect();
            let mut config = before.as_object().cloned().unwrap();
            lower_after_removal(&mut config, &view, &"m0".into());
            assert_eq!(&Value::Object(config), after, "{nodes} {before}");
        }
    }

    /// Proves CFG-606.
    #[test]
    fn joins_and_removals_change_the_count_and_failures_do_not() {
        let (one, two) = (json!({AUTOMATIC: 1}), json!({AUTOMATIC: 2, COUNT: 2}));
        for (nodes, before, after) in [
            ("rrrr", &one, None),
            ("rrrrr", &one, Some(&two)),
            ("rrrrw", &one, Some(&two)),
            ("rrrww", &one, None),
            ("rrrrl", &one, None),
            ("rrrcc", &one, None),
            ("rrrnn", &one, None),
            ("rrrdd", &one, None),
            ("rrrdd", &two, None),
            ("rrrnn", &two, Some(&one)),
            ("rrrhw", &two, None),
            ("rrrPw", &two, None),
            ("rrrhh", &two, None),
            ("rrrPw", &one, None),
            ("rrrr", &two, Some(&one)),
            ("r", &two, Some(&one)),
            // The operator has removed the count.
            ("rrrrr", &json!({AUTOMATIC: 2}), Some(&two)),
            // The count is the operator's, or the cluster is not from `hathi init`.
            ("rrrrr", &json!({AUTOMATIC: 1, COUNT: 1}), None),
            ("rrrrr", &json!({AUTOMATIC: 2, COUNT: 1}), None),
            ("rrr", &json!({AUTOMATIC: 1, COUNT: 2}), None),
            ("rrrrr", &json!({}), None),
            ("rrrrr", &json!({AUTOMATIC: 1, "synchronous_cross_site": "prefer_local"}), None),
            ("rrrrr", &json!({AUTOMATIC: 1, "pause": true}), None),
        ] {
            let adjusted = adjusted_config(&cluster(nodes, before)).map(Value::Object);
            assert_eq!(adjusted.as_ref(), after, "{nodes} {before}");
        }
        for (nodes, before, after) in [("rrrrr", &one, Some(&two)), ("rrr", &two, None)] {
            let external = ClusterView { store: None, ..cluster(nodes, before) };
            assert_eq!(adjusted_config(&external).map(Value::Object).as_ref(), after, "{nodes}");
        }
    }

    /// Proves CFG-807.
    #[test]
    fn the_limits_of_replication_grow_with_the_members() {
        let with = |senders: Value, slots: Value| {
            let parameters = json!({"max_wal_senders": senders, "max_replication_slots": slots});
            json!({AUTOMATIC: 1, "postgresql": {"parameters": parameters}})
        };
        for (nodes, config, expected) in [
            (5, json!({AUTOMATIC: 1}), None),
            (6, json!({AUTOMATIC: 1}), Some(with(json!(20), json!(20)))),
            (10, with(json!(20), json!(20)), None),
            (15, with(json!("20"), json!("99")), Some(with(json!(30), json!("99")))),
            (15, json!({AUTOMATIC: 1, "pause": true}), None),
            (15, json!({}), None),
        ] {
            let new = config_with_limits(&cluster(&"r".repeat(nodes), &config));
            assert_eq!(new.map(Value::Object), expected, "{nodes} {config}");
        }
    }
}

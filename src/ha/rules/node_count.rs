//! The `synchronous_node_count`, the strictness and the limits of replication that fit the size of a cluster.
//!
//! A successor has to show that it has every confirmed commit. If the primary fails together with `n - 1` standbys, that
//! is possible only if each commit has waited for `n` standbys.

use crate::rules::sites::{self, StandbyPlace};
use hathi_dcs::{ClusterView, Member, MemberName, State, StoreServer, Unfit};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::settings::CrossSiteMode;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use serde_json::{Map, Value};

const COUNT: &str = "synchronous_node_count";
/// The count that hathi chose last. Another count beside it is the operator's.
const AUTOMATIC: &str = "automatic_node_count";
const STRICT: &str = "synchronous_mode_strict";
/// Says that hathi has turned strict mode on. Without it a value of that key is the operator's.
const AUTOMATIC_STRICT: &str = "automatic_strict_mode";
/// The fewest members with which strict mode lets commits pass after any one failure.
const STRICT_MEMBERS: usize = 3;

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
    let seen = present(view).filter(|it| is_running(it) && is_full_member(it)).count();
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

/// Returns the members with a record, but for those that are being removed.
fn present(view: &ClusterView) -> impl Iterator<Item = &Member> {
    view.members.iter().filter(|member| view.removal(&member.name).is_none())
}

/// Returns the slots of the members that are down. The leader keeps them for a while.
fn slots_of_absent(view: &ClusterView) -> impl Iterator<Item = &String> {
    view.status.retain_slots.iter().filter(|slot| {
        view.members.iter().all(|member| member.name.slot_name() != **slot)
            && !view.is_removed(slot)
    })
}

fn is_running(member: &Member) -> bool {
    member.data.state == Some(State::Running) && member.data.fitness().to_confirm().is_ok()
}

/// False if the operator's tags keep a member from confirming commits.
fn may_confirm(member: &Member) -> bool {
    let data = &member.data;
    !(data.fitness().has(Unfit::Nosync)
        || data.replicatefrom().is_some()
        || data.tag_is_truthy("nostream"))
}

/// False if the operator's tags keep a member from confirming commits or from taking over.
fn is_full_member(member: &Member) -> bool {
    may_confirm(member) && !member.data.nofailover()
}

/// Returns the leader, and the members that may confirm its commits.
fn commit_holders(view: &ClusterView) -> impl Iterator<Item = &Member> {
    let cross_site = ClusterSettings::stored(view).synchronous.cross_site;
    let site = view.leader_member().and_then(|leader| leader.data.site.as_deref());
    present(view).filter(move |member| {
        let place = sites::place_standby(cross_site, site, member.data.site.as_deref());
        view.leader_name() == Some(&member.name)
            || may_confirm(member) && place != StandbyPlace::Excluded
    })
}

/// False if the tags or the sites leave no standby that may both confirm commits and take over. Synchronous mode then
/// allows no failover.
pub fn allows_failover(view: &ClusterView) -> bool {
    commit_holders(view).any(|it| view.leader_name() != Some(&it.name) && !it.data.nofailover())
}

/// Returns whether the cluster should be strict. As with the count, a failure never changes that.
fn fitting_strictness(view: &ClusterView, is_strict: bool) -> bool {
    if !is_strict {
        // Before a standby has caught up, commits would have to wait for it.
        let has_voters = view.sync.as_ref().is_some_and(|sync| !sync.value.voters.is_empty());
        let running = commit_holders(view)
            .filter(|it| is_running(it) || view.leader_name() == Some(&it.name))
            .count();
        return has_voters && running >= STRICT_MEMBERS && !is_mutated(Mutation::NeverStrict);
    }
    let is_absent = |server: &&StoreServer| {
        !server.is_witness && view.member(&MemberName::from(server.name.as_str())).is_none()
    };
    let absent = match &view.store {
        Some(store) => store.servers.iter().filter(is_absent).count(),
        None => slots_of_absent(view).count(),
    };
    // Another store forgets a member that has been down for long.
    let may_lack_members = view.store.is_none() && view.members.len() + absent < STRICT_MEMBERS;
    may_lack_members || commit_holders(view).count() + absent >= STRICT_MEMBERS
}

/// True if hathi has turned strict mode on, and the operator has not changed that.
fn has_automatic_strictness(config: &Map<String, Value>) -> bool {
    config.contains_key(AUTOMATIC_STRICT) && config.get(STRICT) == Some(&Value::Bool(true))
}

/// Turns strict mode off, if hathi has turned it on.
pub fn end_automatic_strictness(config: &mut Map<String, Value>) {
    if has_automatic_strictness(config) {
        config.shift_remove(STRICT);
    }
    config.shift_remove(AUTOMATIC_STRICT);
}

/// Leaves strict mode to the operator if a change names its key, even with the value that it has. Returns whether `config`
/// has changed.
pub fn cede_strictness(config: &mut Map<String, Value>, is_named: impl Fn(&str) -> bool) -> bool {
    is_named(STRICT)
        && !is_named(AUTOMATIC_STRICT)
        && config.shift_remove(AUTOMATIC_STRICT).is_some()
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

/// Fits `config`, the `/config` of this view, to the members. It leaves alone what the operator has set, and a cluster without
/// `automatic_node_count`. Returns the changes in words.
pub fn adjust(config: &mut Map<String, Value>, view: &ClusterView) -> Vec<String> {
    let mut changes = Vec::new();
    if !config.contains_key(AUTOMATIC) {
        return changes;
    }
    if ClusterSettings::stored(view).automatic_node_count.is_some()
        && let Some(count) = recommended(view)
    {
        set_count(config, count);
        changes.push(format!("{COUNT} is {count}, for the present number of members"));
    }
    if has_automatic_strictness(config) {
        if !fitting_strictness(view, true) {
            end_automatic_strictness(config);
            changes.push(format!(
                "{STRICT} is off, because fewer than three members can have a commit"
            ));
        }
    } else if config.get(STRICT).is_some_and(|it| !it.is_null()) {
        changes.extend(config.shift_remove(AUTOMATIC_STRICT).map(|_| format!("{STRICT} is yours")));
    } else if fitting_strictness(view, false) {
        config.extend([STRICT, AUTOMATIC_STRICT].map(|key| (key.to_owned(), true.into())));
        changes.push(format!("{STRICT} is on, because three members can have a commit"));
    }
    if raise_limits(config, view.members.len()).is_some() {
        changes.push(
            "max_wal_senders and max_replication_slots are higher, and need a restart".to_owned(),
        );
    }
    changes
}

/// Lowers the count and the strictness in `config` to what fits a cluster with an external store once this member has left
/// `view`, unless they are the operator's. A member that is down counts as long as the leader keeps its slot.
pub fn lower_after_removal(config: &mut Map<String, Value>, view: &ClusterView, name: &MemberName) {
    let count_with = |members: Vec<&Member>| {
        let slots = members.iter().map(|member| member.name.slot_name());
        slots.chain(slots_of_absent(view).cloned()).filter(|slot| *slot != name.slot_name()).count()
    };
    let nodes = count_with(present(view).filter(|it| is_full_member(it)).collect());
    let count = for_size(nodes, nodes);
    let settings = ClusterSettings::of(config);
    if settings.automatic_node_count.is_some_and(|current| count < current)
        && settings.synchronous.cross_site == CrossSiteMode::Any
    {
        set_count(config, count);
    }
    if count_with(commit_holders(view).collect()) < STRICT_MEMBERS {
        end_automatic_strictness(config);
    }
}

/// The parameters that [`replication_limit`] is for.
pub const REPLICATION_LIMITS: [&str; 2] = ["max_wal_senders", "max_replication_slots"];

/// Returns how many WAL senders and slots so many nodes need; `None`: the defaults are enough. A first copy takes two of
/// each. The number grows in tens, because each change needs a restart.
pub fn replication_limit(nodes: usize) -> Option<usize> {
    Some((2 * nodes).next_multiple_of(10)).filter(|limit| *limit > 10)
}

/// Raises the limits to what so many nodes need; `None`: they are enough.
fn raise_limits(config: &mut Map<String, Value>, nodes: usize) -> Option<()> {
    let limit = replication_limit(nodes)?;
    let is_low = |name: &&str| {
        let value = config.get("postgresql").and_then(|it| it.get("parameters")?.get(name));
        let text = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        value.is_none_or(|it| text(it).parse().is_ok_and(|it: usize| it < limit))
    };
    let low: Vec<_> = REPLICATION_LIMITS.into_iter().filter(is_low).collect();
    low.first()?;
    let mut section = config;
    for key in ["postgresql", "parameters"] {
        section = section.entry(key).or_insert_with(|| Map::new().into()).as_object_mut()?;
    }
    section.extend(low.into_iter().map(|name| (name.to_owned(), limit.into())));
    Some(())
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

    /// Returns `/config` after the leader's changes, if it makes any.
    fn adjusted(view: &ClusterView) -> Option<Value> {
        let mut config = Map::clone(&view.config.as_ref().unwrap().value);
        (!adjust(&mut config, view).is_empty()).then_some(config.into())
    }

    /// The same with a leader, m0, whose commits wait for m1.
    fn synchronous(nodes: &str, config: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("leader", "m0", Version(1));
        builder.put("sync", r#"{"leader": "m0", "sync_standby": "m1"}"#, Version(1));
        let ClusterView { leader, sync, .. } = builder.build();
        ClusterView { leader, sync, ..cluster(nodes, config) }
    }

    #[test]
    fn three_members_are_strict_and_no_failure_changes_that() {
        let lax = json!({AUTOMATIC: 1});
        let strict = json!({AUTOMATIC: 1, STRICT: true, AUTOMATIC_STRICT: true});
        let declined = json!({AUTOMATIC: 1, STRICT: false});
        for (nodes, before, after) in [
            ("rrr", &lax, Some(&strict)),
            ("nrr", &lax, Some(&strict)),
            ("rrw", &lax, None),
            ("rrc", &lax, None),
            ("rrn", &lax, None),
            ("rrd", &lax, None),
            ("rdd", &strict, None),
            ("rrh", &strict, None),
            ("rrP", &strict, None),
            ("rrn", &strict, Some(&lax)),
            ("rrw", &strict, Some(&lax)),
            ("r", &strict, Some(&lax)),
            ("rrr", &json!({}), None),
            ("rrr", &declined, None),
            ("rr", &json!({AUTOMATIC: 1, STRICT: true}), None),
            ("rrr", &json!({AUTOMATIC: 1, STRICT: false, AUTOMATIC_STRICT: true}), Some(&declined)),
        ] {
            assert_eq!(adjusted(&synchronous(nodes, before)).as_ref(), after, "{nodes} {before}");
        }
        assert_eq!(adjusted(&cluster("rrr", &lax)), None, "no standby has caught up");
        for (nodes, after) in [("r", None), ("rr", None), ("rrn", Some(&lax))] {
            let external = ClusterView { store: None, ..synchronous(nodes, &strict) };
            assert_eq!(adjusted(&external).as_ref(), after, "{nodes}");
        }
        for (nodes, after) in [("rrr", &lax), ("rrrr", &strict)] {
            let external = ClusterView { store: None, ..synchronous(nodes, &strict) };
            let mut config = strict.as_object().cloned().unwrap();
            lower_after_removal(&mut config, &external, &"m2".into());
            assert_eq!(&Value::Object(config), after, "{nodes}");
        }
    }

    #[test]
    fn only_the_members_of_permitted_sites_make_a_cluster_strict() {
        let config = json!({AUTOMATIC: 1, "synchronous_cross_site": "remote_only"});
        for (sites, is_strict) in [(["a", "b", "b"], true), (["a", "a", "b"], false)] {
            let mut view = synchronous("rrr", &config);
            for (member, site) in view.members.iter_mut().zip(sites) {
                member.data.site = Some(site.into());
            }
            assert_eq!(adjusted(&view).is_some(), is_strict, "{sites:?}");
        }
    }

    #[test]
    fn the_count_is_the_number_of_failures_that_the_store_survives() {
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(|n| for_size(n, n)), [1, 1, 1, 1, 2, 2, 3]);
        assert_eq!([2, 3, 4, 5, 6].map(|n| for_size(n, n + 1)), [1, 1, 2, 2, 3]);
        assert_eq!([2, 3, 4, 5].map(|n| for_size(n, n + 2)), [1, 1, 2, 2]);
    }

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
        ] {
            assert_eq!(adjusted(&cluster(nodes, before)).as_ref(), after, "{nodes} {before}");
        }
        for (nodes, before, after) in [("rrrrr", &one, Some(&two)), ("rrr", &two, None)] {
            let external = ClusterView { store: None, ..cluster(nodes, before) };
            assert_eq!(adjusted(&external).as_ref(), after, "{nodes}");
        }
    }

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
            (15, json!({}), None),
        ] {
            // Members that still copy the data leave the count alone.
            assert_eq!(
                adjusted(&cluster(&"c".repeat(nodes), &config)),
                expected,
                "{nodes} {config}"
            );
        }
    }
}

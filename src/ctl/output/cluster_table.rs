//! The table of a cluster's members: `list`, `topology`, and what other commands show first.

use crate::console::Console;
use crate::model::groups::Groups;
use crate::output::cluster_document::{api_document, group_documents, shown_document};
use crate::output::{Column, Format, Table, python_json};
use hathi_config::{to_flow_yaml, to_sorted_yaml};
use hathi_dcs::ClusterView;
use hathi_ha::survival::{Forecast, forecast};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::check_armed;
use hathi_model::settings::FastFailoverMode;
use hathi_rest::cluster::{ClusterDocument, Lag, MemberDocument, vanished_names};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};

/// Columns that are there only if they say something, or with `--extended`.
const EXTRA: [&str; 4] = ["Pending restart", "Pending restart reason", "Scheduled restart", "Tags"];
/// Longest change of a parameter that a pretty table shows.
const LONGEST_CHANGE: usize = 50;

/// What a cluster is printed as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// `list`, and every other command
    Members(Format),
    /// `topology`
    Topology,
}

impl Layout {
    /// True for tables that people read: they have a title, a footer, and no column for the cluster.
    pub fn is_pretty(self) -> bool {
        matches!(self, Self::Topology | Self::Members(Format::Pretty))
    }
}

/// Prints the members of a cluster, as `list` does. With `--json` one group becomes the field `cluster`, and all groups
/// become `clusters`.
pub fn print(console: &Console, groups: &Groups, format: Format) {
    if !console.is_json() {
        console.print_line(text(groups, Layout::Members(format), false, None));
    } else if groups.is_all {
        console.set_json_field("clusters", group_documents(groups, None));
    } else {
        console.set_json_field("cluster", group_documents(groups, None).pop());
    }
}

/// Prints the pretty table with which commands that act begin and end.
pub fn print_pretty(console: &Console, groups: &Groups) {
    print(console, groups, Format::Pretty);
}

/// Returns the table and its footer, without the last end of line. With `site` it has only the rows of that site.
pub fn text(groups: &Groups, layout: Layout, extended: bool, site: Option<&str>) -> String {
    let format = match layout {
        Layout::Members(Format::JsonFull) => {
            let documents = group_documents(groups, site);
            return documents.iter().map(python_json).collect::<Vec<_>>().join("\n");
        }
        Layout::Members(format) => format,
        Layout::Topology => Format::Pretty,
    };
    // Programs take each row for a member with a record.
    let document_of = if layout.is_pretty() { shown_document } else { api_document };
    let documents: Vec<_> =
        groups.views.iter().map(|(_, view)| document_of(&groups.cluster_name, view)).collect();
    let mut text = table(groups, &documents, layout, extended, site).text(format);
    if layout.is_pretty() {
        for ((group, view), document) in groups.views.iter().zip(&documents) {
            let footer = footer(view, document);
            if let Some(group) = group.filter(|_| groups.is_all && !footer.is_empty()) {
                text.push_str(&format!("\nCitus group: {group}"));
            }
            text.push_str(&footer);
        }
    }
    text
}

/// `documents`: one for each group.
fn table(
    groups: &Groups,
    documents: &[ClusterDocument],
    layout: Layout,
    extended: bool,
    site: Option<&str>,
) -> Table {
    let mut members: Vec<_> = documents.iter().flat_map(|document| &document.members).collect();
    // Only the members with a record decide on the columns.
    members.retain(|member| !member.role.is_empty());
    // A pretty table of one group has the group in its title.
    let with_group = groups.is_all || (groups.first().0.is_some() && !layout.is_pretty());
    // A site that all members share is in the title.
    let first_site = members.first().and_then(|member| member.site.as_ref());
    let with_site = members.iter().any(|member| member.site.as_ref() != first_site);
    let common_site = first_site.filter(|_| !with_site).map(|site| format!("Site: {site}, "));
    let has_value = |column: usize| {
        let mut with_host = members.iter().filter(|member| member.host.is_some());
        with_host.any(|member| extra_values(member, layout)[column].is_some())
    };
    let extra: Vec<_> = (0..EXTRA.len()).filter(|column| extended || has_value(*column)).collect();
    let with_port = needs_port(&members);
    // A pretty table has the holder in its footer.
    let with_address =
        !layout.is_pretty() && members.iter().any(|member| member.floating_address.is_some());
    let mut rows: Vec<(_, String, &MemberDocument)> = Vec::new();
    for ((group, _), document) in groups.views.iter().zip(documents) {
        let ordered: Vec<_> = match layout {
            Layout::Members(_) => document.members.iter().map(|it| (it.name.clone(), it)).collect(),
            Layout::Topology => order_by_topology(&document.members),
        };
        rows.extend(ordered.into_iter().map(|(label, member)| (*group, label, member)));
    }
    rows.retain(|(_, _, member)| site.is_none() || member.site.as_deref() == site);
    let rows = rows.into_iter().map(|(group, label, member)| {
        let cluster = (!layout.is_pretty()).then(|| Value::from(groups.cluster_name.as_str()));
        let group = group.filter(|_| with_group).map(|group| Value::from(group.0));
        let fixed = [
            label.into(),
            host(member, with_port).into(),
            role(member).into(),
            member.state.as_str().into(),
            member.timeline.into(),
        ];
        let mut values = extra_values(member, layout);
        let extra = extra.iter().map(|column| values[*column].take().unwrap_or_default());
        let held = member.floating_address.as_deref().filter(|_| member.holds_floating_address);
        let extra = extra.chain(with_address.then(|| Value::from(held)));
        let site = with_site.then(|| member.site.clone().into());
        let place = cluster.into_iter().chain(group).chain(site);
        place.chain(fixed).chain(positions(member)).chain(extra).collect()
    });
    let titles = extra.iter().map(|column| EXTRA[*column]);
    Table {
        title: Some(format!(" {}{} ", common_site.unwrap_or_default(), title(groups))),
        columns: columns(
            layout,
            with_group,
            with_site,
            titles.chain(with_address.then_some("Floating address")),
        ),
        rows: rows.collect(),
        delimiter: None,
    }
}

/// Names the cluster, and the group if the table has one.
fn title(groups: &Groups) -> String {
    let (name, (group, view)) = (&groups.cluster_name, groups.first());
    let initialize = match view.initialize.as_deref() {
        None => "uninitialized",
        Some("") => "initializing",
        Some(id) => id,
    };
    match group {
        None => format!("Cluster: {name} ({initialize})"),
        Some(_) if groups.is_all => format!("Citus cluster: {name}"),
        Some(group) => format!("Citus cluster: {name} (group: {group}, {initialize})"),
    }
}

fn columns<'a>(
    layout: Layout,
    with_group: bool,
    with_site: bool,
    extra: impl Iterator<Item = &'a str>,
) -> Vec<Column> {
    // A pretty table has no room for the whole title; the column before says which lag it is.
    let (receive, replay) =
        if layout.is_pretty() { ("Lag", "Lag") } else { ("Receive Lag", "Replay Lag") };
    let cluster = if layout.is_pretty() { None } else { Some(Column::left("Cluster")) };
    let fixed = [
        Column::left("Member"),
        Column::left("Host"),
        Column::left("Role"),
        Column::left("State"),
        Column::right("TL"),
        Column::right("Receive LSN"),
        Column::right(receive),
        Column::right("Replay LSN"),
        Column::right(replay),
    ];
    let group = with_group.then(|| Column::right("Group"));
    let site = with_site.then(|| Column::left("Site"));
    let place = cluster.into_iter().chain(group).chain(site);
    place.chain(fixed).chain(extra.map(Column::left)).collect()
}

/// Returns whether the hosts alone would not tell the members apart.
fn needs_port(members: &[&MemberDocument]) -> bool {
    let hosts: Vec<_> = members.iter().filter_map(|member| member.host.as_ref()).collect();
    members.iter().any(|member| member.port.is_some_and(|port| port != 5432))
        || hosts.iter().collect::<HashSet<_>>().len() < hosts.len()
}

fn host(member: &MemberDocument, with_port: bool) -> String {
    let host = member.host.clone().unwrap_or_default();
    match member.port {
        Some(port) if with_port && !host.is_empty() => format!("{host}:{port}"),
        Some(_) | None => host,
    }
}

/// Returns `Sync Standby` for `sync_standby`.
pub fn role(member: &MemberDocument) -> String {
    let words = member.role.split('_').map(|word| match word.split_at_checked(1) {
        Some((first, rest)) => first.to_uppercase() + rest,
        None => String::new(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Returns both positions, each with its lag.
fn positions(member: &MemberDocument) -> [Value; 4] {
    let is_unknown = |lsn: &Option<String>| lsn.as_deref() == Some("unknown");
    let mut receive = (&member.receive_lsn, member.receive_lag);
    let mut replay = (&member.replay_lsn, member.replay_lag);
    // Old members publish one position and not which one it is.
    if is_unknown(receive.0) && is_unknown(replay.0) && !is_unknown(&member.lsn) {
        let position = if member.state == "streaming" { &mut receive } else { &mut replay };
        *position = (&member.lsn, member.lag);
    }
    let lag = |lag: Option<Lag>| lag.and_then(Lag::bytes).map(mebibytes).into();
    [receive.0.as_deref().into(), lag(receive.1), replay.0.as_deref().into(), lag(replay.1)]
}

/// Rounds half to even, as Python does.
fn mebibytes(bytes: u64) -> u64 {
    (bytes as f64 / 1_048_576.0).round_ties_even() as u64
}

/// Returns the values of the columns [`EXTRA`].
fn extra_values(member: &MemberDocument, layout: Layout) -> [Option<Value>; 4] {
    let restart = member.scheduled_restart.as_ref().map(|restart| {
        let at = restart.get("schedule").and_then(Value::as_str).unwrap_or_default();
        match restart.get("postgres_version").and_then(Value::as_str) {
            Some(version) => format!("{at} if version < {version}").into(),
            None => at.into(),
        }
    });
    let tags = (!member.tags.is_empty()).then(|| Value::from(member.tags.clone()));
    let tags = tags.map(|tags| match layout {
        Layout::Members(Format::Pretty) => to_sorted_yaml(&tags).trim_end().into(),
        Layout::Members(Format::Tsv) | Layout::Topology => to_flow_yaml(&tags).into(),
        Layout::Members(Format::Json | Format::JsonFull | Format::Yaml | Format::Yml) => tags,
    });
    let has_reason = !member.pending_restart_reason.is_empty();
    let reason = has_reason.then(|| changes(member, layout.is_pretty()).into());
    [member.pending_restart.then(|| "*".into()), reason, restart, tags]
}

/// Returns a line for each parameter that waits for a restart.
fn changes(member: &MemberDocument, hides_long: bool) -> String {
    let lines = member.pending_restart_reason.iter().map(|(parameter, change)| {
        let line = format!("{parameter}: {}->{}", change.old_value, change.new_value);
        if hides_long && line.chars().count() > LONGEST_CHANGE {
            format!("{parameter}: [hidden - too long]")
        } else {
            line
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Orders the members as a tree, and returns each with its name as the tree shows it.
pub fn order_by_topology(members: &[MemberDocument]) -> Vec<(String, &MemberDocument)> {
    let leads = |member: &MemberDocument| member.role.ends_with("leader");
    let leader = members.iter().find(|member| leads(member));
    let leader_name = leader.map(|leader| leader.name.clone());
    let replicas: HashSet<String> =
        members.iter().filter(|member| !leads(member)).map(|member| member.name.clone()).collect();
    // The members below each one; `None` is the place of a leader that is missing.
    let mut below: BTreeMap<Option<String>, Vec<&MemberDocument>> = BTreeMap::new();
    for member in members.iter().filter(|member| !leads(member)) {
        let replicate_from = member.tags.get("replicatefrom");
        let replicate_from = replicate_from.and_then(Value::as_str).map(str::to_owned);
        let parent = replicate_from
            .filter(|parent| replicas.contains(parent) && *parent != member.name)
            .or_else(|| leader_name.clone());
        below.entry(parent).or_default().push(member);
    }
    let mut rows: Vec<_> = leader.map(|leader| (leader.name.clone(), leader)).into_iter().collect();
    // Members whose level is known and which are not shown yet; the next one is the last.
    let mut open: Vec<(usize, &MemberDocument)> = Vec::new();
    let mut descend = |open: &mut Vec<_>, level: usize, parent: Option<String>| {
        let children = below.remove(&parent).unwrap_or_default();
        open.extend(children.into_iter().rev().map(|child| (level, child)));
    };
    descend(&mut open, 0, leader_name);
    while let Some((level, member)) = open.pop() {
        let name = member.name.clone();
        rows.push((format!("{}+ {name}", "  ".repeat(level)), member));
        descend(&mut open, level + 1, Some(name));
    }
    rows
}

/// Returns the lines below the table, each after an end of line.
fn footer(view: &ClusterView, document: &ClusterDocument) -> String {
    let mut footer = String::new();
    if document.pause {
        footer.push_str("\n Maintenance mode: on");
    }
    footer.extend(document.upgrade.iter().map(|line| format!("\n {line}")));
    let mode = ClusterSettings::stored(view).fast_failover;
    if mode != FastFailoverMode::Off {
        footer.push_str(&format!("\n Fast failover: {}", mode.as_str()));
        match check_armed(view) {
            Err(why) => footer.push_str(&format!(", not armed: {why}")),
            Ok(primary) => {
                footer.push_str(", armed");
                // The standbys watch the primary even if none of them could replace it. If a member is gone, its problem says so.
                if vanished_names(view).is_empty()
                    && let Forecast::Outage(_) = forecast(view, std::slice::from_ref(&primary.name))
                {
                    footer.push_str(", but writes would stop if the primary were lost");
                }
            }
        }
    }
    if let Some(scheduled) = &document.scheduled_switchover {
        footer.push_str(&format!("\n Switchover scheduled at: {}", scheduled.at));
        for (label, name) in [("from", &scheduled.from), ("to", &scheduled.to)] {
            footer.extend(name.iter().map(|name| format!("\n{label:>24}: {name}")));
        }
    }
    footer + &floating_address_lines(view, &document.members)
}

/// Returns a line with the holders of each floating address, after an end of line.
pub fn floating_address_lines(view: &ClusterView, members: &[MemberDocument]) -> String {
    let mut holders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members {
        if let Some(address) = member.floating_address.as_deref() {
            let name = member.holds_floating_address.then_some(member.name.as_str());
            holders.entry(address).or_default().extend(name);
        }
    }
    // The record of Patroni tells nothing of the router beside it.
    let leader = view.leader_member().map(|leader| &leader.data);
    let is_unknown = leader.is_some_and(|it| it.agent.is_none() && it.floating_address.is_none());
    let none = if is_unknown { "no member that runs hathi" } else { "no member" };
    let mut lines = String::new();
    for (address, mut names) in holders {
        // After a switchover the record of the former leader is a cycle behind.
        let leader = view.leader_name().map(|it| it.as_str()).filter(|it| names.contains(it));
        names.retain(|name| Some(*name) != leader);
        let names = match (leader, names.join(", ").as_str()) {
            (leader, "") => leader.unwrap_or(none).to_owned(),
            (Some(leader), others) => {
                format!("{leader}; {others} has not reported its release yet")
            }
            (None, others) => others.to_owned(),
        };
        lines.push_str(&format!("\n Floating address {address}: held by {names}"));
    }
    if !lines.is_empty() && crate::model::dynamic_settings::is_paused(view) {
        lines.push_str("; it is removed if the primary's agent stops");
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::groups::tests::two_groups;
    use crate::output::cluster_document::site_document;
    use hathi_dcs::{Version, ViewBuilder};
    use serde_json::json;

    /// Returns the text for a cluster without Citus.
    fn text(
        name: &str,
        view: &ClusterView,
        layout: Layout,
        extended: bool,
        site: Option<&str>,
    ) -> String {
        super::text(&Groups::one(name, None, view.clone()), layout, extended, site)
    }

    fn view_of(keys: &Value) -> ClusterView {
        let mut builder = ViewBuilder::default();
        for (key, value) in keys.as_object().unwrap() {
            builder.put(key, value.as_str().unwrap(), Version(1));
        }
        builder.build()
    }

    /// patronictl_tables.json has the keys of clusters in the DCS, and what patronictl 4.1.5 prints of each.
    #[test]
    fn every_cluster_is_printed_as_patronictl_does() {
        let cases: Vec<Value> =
            serde_json::from_str(include_str!("golden/patronictl_tables.json")).unwrap();
        assert!(cases.len() > 25);
        let mut wrong = Vec::new();
        for case in cases {
            let view = view_of(&case["keys"]);
            let name = case["name"].as_str().unwrap();
            let extended = case["extended"].as_bool().unwrap();
            for (layout, key) in [
                (Layout::Members(Format::Pretty), "pretty"),
                (Layout::Topology, "topology"),
                (Layout::Members(Format::Tsv), "tsv"),
                (Layout::Members(Format::Json), "json"),
                (Layout::Members(Format::Yaml), "yaml"),
            ] {
                // Rows with several lines are not copied.
                let Some(lines) = case["output"][key].as_array() else { continue };
                let lines: Vec<_> = lines.iter().map(|line| line.as_str().unwrap()).collect();
                let expected = lines.join("\n");
                let printed = text(name, &view, layout, extended, None) + "\n";
                // Text of several lines has other quotes, and the same value.
                let values = |yaml: &str| hathi_config::parse_yaml("", yaml).unwrap();
                let is_equivalent = key == "yaml"
                    && printed.contains("\\n")
                    && values(&printed) == values(&expected);
                if printed != expected && !is_equivalent {
                    wrong.push(format!(
                        "{} as {key}\nhere:\n{printed}\npatronictl:\n{expected}",
                        case["case"]
                    ));
                }
            }
        }
        assert!(wrong.is_empty(), "{} differ\n{}", wrong.len(), wrong.join("\n"));
    }

    #[test]
    fn groups_are_in_a_column_or_in_the_title() {
        let all = two_groups();
        let (group, view) = all.views[1].clone();
        let one = Groups::one("s", group, view);
        let shown =
            |groups: &Groups, format| super::text(groups, Layout::Members(format), false, None);
        let pretty = shown(&all, Format::Pretty);
        assert!(pretty.starts_with("+ Citus cluster: s -"), "{pretty}");
        assert!(pretty.contains("|     0 | p3 ") && pretty.contains("|     1 | w "), "{pretty}");
        assert!(pretty.contains("\nCitus group: 1\n Maintenance mode: on"), "{pretty}");
        let pretty = shown(&one, Format::Pretty);
        assert!(pretty.starts_with("+ Citus cluster: s (group: 1, 7277694203142172922) "));
        assert!(pretty.contains("\n| Member ") && pretty.contains("+\n Maintenance"), "{pretty}");
        assert!(shown(&one, Format::Tsv).starts_with("Cluster\tGroup\tMember\t"));
        assert!(shown(&one, Format::Json).starts_with(r#"[{"Cluster": "s", "Group": 1, "#));
        let number = |line: &str| serde_json::from_str::<Value>(line).unwrap()["group"].as_u64();
        let numbers: Vec<_> = shown(&all, Format::JsonFull).lines().map(number).collect();
        assert_eq!(numbers, [Some(0), Some(1)]);
    }

    #[test]
    fn tsv_has_one_line_a_member() {
        let reason = json!({
            "a": {"old_value": "1", "new_value": "2"}, "b": {"old_value": "3", "new_value": "4"}
        });
        let member = json!({
            "conn_url": "postgres://h:5432/postgres", "pending_restart": true, "pending_restart_reason": reason
        });
        let view = view_of(&json!({ "members/p1": member.to_string() }));
        let tsv = text("batman", &view, Layout::Members(Format::Tsv), false, None);
        assert_eq!(tsv.lines().count(), 2, "{tsv}");
        assert!(tsv.ends_with("\t*\ta: 1->2, b: 3->4"), "{tsv}");
    }

    #[test]
    fn json_full_has_what_the_other_formats_leave_out() {
        let view = view_of(&json!({ "members/p1": "{}", "initialize": "7277694203142172922" }));
        let layout = Layout::Members(Format::JsonFull);
        let full: Value =
            serde_json::from_str(&text("batman", &view, layout, false, None)).unwrap();
        assert_eq!(full["members"][0]["name"], "p1");
        assert_eq!(full.get("group"), None);
        assert_eq!((&full["pause"], &full["scheduled_switchover"]), (&json!(false), &Value::Null));
        assert_eq!(full["database_system_identifier"], "7277694203142172922");
        assert!(full["dcs_last_seen"].as_i64().unwrap() > 1_700_000_000);
    }

    #[test]
    fn a_member_that_the_leader_has_lost_is_gone() {
        let mut view = crate::model::cluster_health::tests::complete_cluster(&[]);
        view.members[0].data.silent_members = vec!["p3".into()];
        let tsv = text("s", &view, Layout::Members(Format::Tsv), false, None);
        let row = tsv.lines().last().unwrap();
        assert!(row.contains("\tp3\t") && row.contains("\tgone\t2\tunknown\t"), "{tsv}");
        let findings = crate::model::cluster_health::streaming_problems(&view);
        assert_eq!(findings, ["p3 does not stream (state: gone)"]);
        // The record of another standby counts only for a member that streams from it.
        view.members[1].data.silent_members =
            std::mem::take(&mut view.members[0].data.silent_members);
        assert!(!view.is_gone(&"p3".into()));
        view.members[2].data.tags.insert("replicatefrom".into(), "p2".into());
        assert!(view.is_gone(&"p3".into()));
    }

    #[test]
    fn a_dead_member_is_gone_in_each_format() {
        let mut view = crate::model::cluster_health::tests::complete_cluster(&[]);
        view.members[0].data.silent_members = vec!["p3".into()];
        view.members[2].data.site = Some("b".to_owned());
        let of_b = site_document("s", &view, Some("b"));
        assert_eq!(of_b["members"].as_array().map(Vec::len), Some(1));
        assert_eq!(of_b["members"][0]["state"], "gone");
        let tsv = text("s", &view, Layout::Members(Format::Tsv), false, None);
        assert!(tsv.contains("\tReplica\tgone\t"), "{tsv}");
    }

    #[test]
    fn a_member_keeps_its_row_until_it_is_removed() {
        let server = |name, is_witness| json!({"name": name, "address": "h2:2222", "is_witness": is_witness, "gone_since": 1});
        let servers = json!({"servers": [server("p2", false), server("w", true)]});
        let events = json!([{"at": "2027-01-01T00:00:00Z", "kind": "member", "member": "P2", "what": "P2 joined"}]);
        for (record, rows) in [
            (("store", None), &["p2 gone"][..]),
            (("events", Some(events)), &["P2 gone"]),
            (("store", Some(servers)), &["p2 h2 gone"]),
            (("store", Some(json!({"removed": ["p2"]}))), &[]),
        ] {
            let changes = [("members/p2", None), record];
            let mut view = crate::model::cluster_health::tests::complete_cluster(&changes);
            let shown = |view: &ClusterView, layout| text("s", view, layout, false, None);
            assert!(!shown(&view, Layout::Topology).contains("gone"), "only Patroni runs");
            view.members[0].data.agent =
                serde_json::from_value(json!({"volume": "v", "mount": "m"})).ok();
            let pretty = shown(&view, Layout::Members(Format::Pretty));
            let gone = pretty.lines().filter(|line| line.contains("gone"));
            let gone =
                gone.map(|line| Vec::from_iter(line.replace('|', "").split_whitespace()).join(" "));
            assert_eq!(Vec::from_iter(gone), rows, "{pretty}");
            assert_eq!(shown(&view, Layout::Topology).contains("gone"), !rows.is_empty());
            assert!(!shown(&view, Layout::Members(Format::Json)).contains("p2"));
        }
    }

    #[test]
    fn the_footer_tells_whether_fast_failover_is_armed() {
        // Its standbys neither stream nor have a position.
        let view = crate::model::cluster_health::tests::armed_cluster(&[]);
        assert_eq!(
            footer(&view, &api_document("s", &view)),
            "\n Fast failover: on, armed, but writes would stop if the primary were lost"
        );
        for (config, expected) in [
            (json!({"fast_failover": "off"}), ""),
            (json!({"fast_failover": "on"}), "\n Fast failover: on, armed"),
            (json!({"fast_failover": "observe"}), "\n Fast failover: observe, armed"),
            (
                json!({"fast_failover": "on", "pause": true}),
                "\n Maintenance mode: on\n Fast failover: on, not armed: the cluster is paused",
            ),
        ] {
            let mut view =
                crate::model::cluster_health::tests::armed_cluster(&[("config", Some(config))]);
            for member in &mut view.members[1..] {
                member.data.replication_state = Some("streaming".to_owned());
            }
            assert_eq!(footer(&view, &api_document("s", &view)), expected);
        }
    }

    #[test]
    fn the_holder_of_the_floating_address_is_shown() {
        // For each member: H holds the address, c only has it configured, - runs Patroni.
        let view_with = |kinds: &str| {
            let mut view = crate::model::cluster_health::tests::cluster(&[]);
            for (member, kind) in view.members.iter_mut().zip(kinds.chars()) {
                member.data.floating_address = "10.0.0.9".parse().ok().filter(|_| kind != '-');
                member.data.holds_floating_address = kind == 'H';
            }
            view
        };
        for (kinds, dead, holders) in [
            ("Hcc", None, "p1"),
            ("HHc", None, "p1; p2 has not reported its release yet"),
            ("cHc", None, "p2"),
            ("ccc", None, "no member"),
            ("cHc", Some("p2"), "no member"),
            ("-cc", None, "no member that runs hathi"),
        ] {
            let mut view = view_with(kinds);
            view.members[0].data.silent_members.extend(dead.map(hathi_dcs::MemberName::from));
            let expected = format!("\n Floating address 10.0.0.9: held by {holders}");
            assert_eq!(footer(&view, &api_document("s", &view)), expected);
        }
        let shown =
            |kinds, format| text("s", &view_with(kinds), Layout::Members(format), false, None);
        let rows: Value = serde_json::from_str(&shown("Hcc", Format::Json)).unwrap();
        assert_eq!(rows[0]["Floating address"], "10.0.0.9");
        assert_eq!(rows[1].get("Floating address"), None);
        for format in [Format::Pretty, Format::Tsv, Format::Json, Format::JsonFull] {
            assert!(!shown("---", format).contains("loating"), "{format:?}");
        }
    }

    #[test]
    fn sites_are_in_a_column_or_in_the_title() {
        let shown = |sites: [&str; 3], format, only| {
            let [p1, p2, p3] = sites.map(|site| Some(serde_json::json!({"site": site})));
            let members = [("members/p1", p1), ("members/p2", p2), ("members/p3", p3)];
            let view = crate::model::cluster_health::tests::cluster(&members);
            text("s", &view, Layout::Members(format), false, only)
        };
        let one = shown(["a"; 3], Format::Pretty, None);
        assert!(one.starts_with("+ Site: a, Cluster: s (") && !one.contains("| Site"), "{one}");
        let several = shown(["a", "b", ""], Format::Pretty, None);
        assert!(
            several.starts_with("+ Cluster") && several.contains("| Site | Member"),
            "{several}"
        );
        let of_b = shown(["a", "b", ""], Format::Tsv, Some("b"));
        let rows: Vec<Vec<_>> = of_b.lines().map(|row| row.split('\t').take(3).collect()).collect();
        assert_eq!(rows, [["Cluster", "Site", "Member"], ["s", "b", "p2"]]);
    }
}

//! PostgreSQL of each member, as its status document shows it: version, system identifier, replay.

use super::finding::{Check, Finding};
use crate::console::shell_word;
use crate::model::cluster_health::pending_restarts;
use crate::reports::cluster_report::MemberReport;
use hathi_dcs::{ClusterView, MemberName};
use hathi_model::operation::OperationKind;
use hathi_model::problem::ProblemKind;
use std::collections::BTreeMap;

/// Judges all servers of the cluster of this name.
pub fn check_servers(cluster: &str, view: &ClusterView, members: &[MemberReport]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = check_versions(members).into_iter().collect();
    let ids = members.iter().filter_map(|member| {
        Some((&member.name, member.status.as_ref().ok()?.database_system_identifier.as_deref()?))
    });
    let expected = view.initialize.as_deref().filter(|id| !id.is_empty());
    let foreign_members = ids.filter(|(_, id)| expected.is_some_and(|expected| expected != *id));
    findings.extend(foreign_members.map(|(name, id)| {
        if view.member(name).and_then(|it| OperationKind::awaited_by(&it.data))
            == Some(OperationKind::Upgrade)
        {
            let what = "it has the data of the other major version, and waits for the upgrade";
            return Finding::warning(Check::Postgresql, name, what, "see hathi ctl upgrade");
        }
        let what = format!("its data belong to another cluster (system identifier {id})");
        let advice = format!(
            "check postgresql.data_dir and its mount; only if those data are not needed: hathi ctl reinit {} {}",
            shell_word(cluster),
            shell_word(name)
        );
        Finding::error(Check::Postgresql, name, what, advice)
    }));
    let is_paused = |member: &&MemberReport| {
        member.status.iter().flat_map(|status| &status.xlog).any(|wal| wal.paused == Some(true))
    };
    findings.extend(members.iter().filter(is_paused).map(|member| {
        let what = "its replay of WAL is paused: it shows old data";
        Finding::warning(Check::Postgresql, &member.name, what, "run SELECT pg_wal_replay_resume()")
    }));
    let advice = if members.iter().any(|it| it.problem(ProblemKind::Parameters).is_some()) {
        "restart no other member until PostgreSQL takes the values that it has refused".to_owned()
    } else {
        format!("hathi ctl restart {} --rolling --pending", shell_word(cluster))
    };
    findings.extend(
        pending_restarts(view)
            .into_iter()
            .map(|what| Finding::warning(Check::Postgresql, "parameters", what, &advice)),
    );
    findings
}

/// Compares the versions. `None`: no member tells one.
fn check_versions(members: &[MemberReport]) -> Option<Finding> {
    let mut versions: BTreeMap<u32, Vec<&MemberName>> = BTreeMap::new();
    for member in members {
        if let Some(version) = member.status.as_ref().ok().and_then(|status| status.server_version)
        {
            versions.entry(version).or_default().push(&member.name);
        }
    }
    let newest = *versions.last_key_value()?.0;
    if versions.len() == 1 {
        return Some(Finding::good(Check::Postgresql, "members", format_version(newest)));
    }
    let names = |names: &Vec<&MemberName>| {
        names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let each = versions
        .iter()
        .map(|(version, of)| format!("{} on {}", format_version(*version), names(of)));
    let what = format!("their versions differ: {}", each.collect::<Vec<_>>().join("; "));
    let advice = "update the older ones, standbys first";
    Some(Finding::warning(Check::Postgresql, "members", what, advice))
}

/// Formats `server_version_num`: 170002 is 17.2, 90624 is 9.6.24.
pub fn format_version(version: u32) -> String {
    match version {
        100_000.. => format!("PostgreSQL {}.{}", version / 10_000, version % 10_000),
        _ => {
            let (major, minor) = (version / 10_000, version / 100 % 100);
            format!("PostgreSQL {major}.{minor}.{}", version % 100)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use crate::reports::cluster_report::tests::answered;
    use serde_json::{Value, json};

    #[test]
    fn servers_that_differ_are_told() {
        let good =
            json!({"server_version": 170_002, "database_system_identifier": "7277694203142172922"});
        let with = |key: &str, value: Value| {
            let mut status = good.clone();
            status[key] = value;
            status
        };
        for (status, expected) in [
            (good.clone(), vec![(Severity::Good, "members: PostgreSQL 17.2")]),
            (
                with("server_version", json!(170_010)),
                vec![(Severity::Warning, "differ: PostgreSQL 17.2 on p1; PostgreSQL 17.10 on p2")],
            ),
            (
                with("database_system_identifier", json!("5")),
                vec![
                    (Severity::Good, "17.2"),
                    (Severity::Error, "p2: its data belong to another cluster"),
                ],
            ),
            (
                with("xlog", json!({"paused": true})),
                vec![
                    (Severity::Good, "17.2"),
                    (Severity::Warning, "p2: its replay of WAL is paused"),
                ],
            ),
        ] {
            let members = [answered("p1", good.clone()), answered("p2", status)];
            assert_findings(&check_servers("demo", &cluster(&[]), &members), &expected);
        }
        assert_eq!(format_version(90_624), "PostgreSQL 9.6.24");
    }

    /// A restart that has failed on one member is not advised for the others.
    #[test]
    fn no_restart_is_advised_after_a_failed_start() {
        let view = cluster(&[("members/p2", Some(json!({"pending_restart": true})))]);
        let failed = json!({"problems": [{"kind": "parameters", "what": "", "advice": ""}]});
        for (status, advice) in
            [(json!({}), "restart demo --rolling"), (failed, "restart no other member")]
        {
            let findings = check_servers("demo", &view, &[answered("p1", status)]);
            assert_findings(&findings, &[(Severity::Warning, advice)]);
        }
    }
}

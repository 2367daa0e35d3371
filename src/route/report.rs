//! What one member says about itself and its cluster: its event `traffic`, or the same from the answers of a member
//! that does not have it.

use super::api_url::ApiUrl;
use super::cluster_status::Server;
use hathi_config::Address;
use hathi_dcs::MemberName;
use hathi_rest::cluster::ClusterDocument;
use hathi_rest::status::StatusDocument;
use hathi_rest::traffic::{ListedMember, TrafficDocument};
use serde_json::{Value, from_value};

/// Reads the data of the event `traffic`.
///
/// # Errors
/// What is wrong with it.
pub fn from_event(data: &str) -> Result<TrafficDocument, String> {
    serde_json::from_str(data).map_err(|why| format!("its report is not understood: {why}"))
}

/// Makes a report of a member's answers to `GET /patroni` and `GET /cluster`. `writes` and `reads`: whether
/// `OPTIONS /primary` and `OPTIONS /replica` were answered with 200.
///
/// # Errors
/// What is missing.
pub fn from_responses(
    status: &[u8],
    cluster: &[u8],
    (writes, reads): (bool, bool),
) -> Result<TrafficDocument, String> {
    let parse = |body: &[u8], path: &str| -> Result<Value, String> {
        serde_json::from_slice(body).map_err(|why| format!("{path} is not JSON: {why}"))
    };
    let status: StatusDocument = from_value(parse(status, "/patroni")?).unwrap_or_default();
    let cluster: ClusterDocument = from_value(parse(cluster, "/cluster")?).unwrap_or_default();
    let identity = status.patroni.unwrap_or_default();
    let name = identity.name.ok_or("/patroni has no name")?;
    let record = cluster.members.iter().find(|member| member.name == name);
    Ok(TrafficDocument {
        name: MemberName(name),
        scope: identity.scope.ok_or("/patroni has no scope")?,
        citus_group: None,
        host: record.and_then(|record| record.host.clone()),
        port: record.and_then(|record| record.port),
        writes,
        reads,
        primary_until: None,
        timeline: status.timeline.flatten(),
        lag: record.and_then(|record| record.replay_lag.or(record.lag)?.bytes()),
        switchover: None,
        members: listed_members(&cluster),
    })
}

/// Returns the members that have a name.
pub fn listed_members(cluster: &ClusterDocument) -> Vec<ListedMember> {
    let members = cluster.members.iter().filter(|member| !member.name.is_empty());
    let members = members.map(|member| ListedMember {
        name: MemberName::new(&member.name),
        host: member.host.clone(),
        port: member.port,
        api_url: member.api_url.clone(),
    });
    members.collect()
}

/// The PostgreSQL server of a member, if it has one. What is no address is none: it must not become a command to a
/// balancer, or a line of its configuration.
pub fn server_of(member: &ListedMember) -> Option<Server> {
    let Address { host, port } =
        Address::parse(&format!("{}:{}", member.host.as_deref()?, member.port?), None)?;
    let api_port = member.api_url.as_deref().and_then(ApiUrl::parse).map(|url| url.port());
    Some(Server { name: member.name.clone(), host, port, api_port })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// An event of release 0.2.0. A router and its agents are upgraded one after the other.
    #[test]
    fn an_event_is_read() {
        let example = r#"{"name": "node1", "scope": "main", "host": "10.0.0.1", "port": 5432,
            "writes": true, "reads": false, "primary_until": 86428500, "timeline": 3, "lag": null,
            "switchover": {"id": "1766391000123-node1", "at": "2025-12-22T08:10:00.123000+00:00",
                           "reason": "switchover", "from": "node1", "to": "node2"},
            "members": [{"name": "node1", "host": "10.0.0.1", "port": 5432,
                         "api_url": "http://10.0.0.1:8008/patroni"}]}"#;
        let report = from_event(example).unwrap();
        assert_eq!((report.writes, report.reads, report.lag), (true, false, None));
        assert_eq!(report.timeline, Some(3));
        assert_eq!(report.switchover.unwrap().to, Some(MemberName::from("node2")));
        assert_eq!(server_of(&report.members[0]).unwrap().port, 5432);
        assert!(from_event("{\"name\": 1}").unwrap_err().contains("not understood"));
    }

    /// The answers of Patroni 4.1.5 make the same report.
    #[test]
    fn answers_of_patroni_make_a_report() {
        let golden = include_str!("../../tests/golden/rest/01-fresh/rest.json");
        let golden: Value = serde_json::from_str(golden).unwrap();
        let body = |name: &str| golden["bodies"][name].as_str().unwrap().as_bytes().to_vec();
        let report = from_responses(&body("b5"), &body("b2"), (false, true)).unwrap();
        assert_eq!((report.name.as_str(), report.scope.as_str()), ("beta", "golden"));
        assert_eq!((report.host.as_deref(), report.port), (Some("127.0.0.1"), Some(22433)));
        assert_eq!(report.lag, Some(0));
        assert_eq!((report.timeline, report.members.len()), (Some(1), 3));
        let primary = from_responses(&body("b1"), &body("b2"), (true, false)).unwrap();
        assert_eq!((primary.name.as_str(), primary.writes, primary.lag), ("alpha", true, None));
        for (status, cluster, expected) in [
            ("", "{}", "/patroni is not JSON"),
            ("{}", "{}", "/patroni has no name"),
            ("{}", "", "/cluster is not JSON"),
        ] {
            let read = from_responses(status.as_bytes(), cluster.as_bytes(), (true, false));
            assert!(read.unwrap_err().starts_with(expected), "{status}");
        }
    }

    /// Only an address is used as one.
    #[test]
    fn a_server_has_an_address() {
        for (host, expected) in [
            ("10.0.0.1", Some("10.0.0.1")),
            ("fd00::2", Some("fd00::2")),
            ("[fd00::2]", Some("fd00::2")),
            ("node-1.example", Some("node-1.example")),
            ("node1; shutdown frontend writes", None),
            ("node1\napp = host=x", None),
            ("", None),
        ] {
            let (host, name) = (Some(host.to_owned()), MemberName::from("a"));
            let member = ListedMember { name, host, port: Some(5432), api_url: None };
            let server = server_of(&member);
            assert_eq!(server.as_ref().map(|server| server.host.as_str()), expected, "{member:?}");
        }
    }

    proptest! {
        /// No answer causes a panic.
        #[test]
        fn any_answer_can_be_read(
            own in r#"(\{"name": ("a"|7|null), "scope": ("s"|\[\])\}|7|null)"#,
            member in r#"(\{"name": ("a"|7), "port": (-1|99999|5432|"x"|null), "lag": (-1|1e99|"unknown"|7)\}|null)"#,
            timeline in r#"(-1|99999999999|"x"|null|3)"#,
        ) {
            let status = format!(r#"{{"patroni": {own}, "timeline": {timeline}}}"#);
            let cluster = format!(r#"{{"members": [{member}]}}"#);
            let _ = from_responses(status.as_bytes(), cluster.as_bytes(), (true, false));
            let _ = from_event(&status);
        }
    }
}

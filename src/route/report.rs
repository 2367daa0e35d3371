//! What one member says about itself and its cluster. (CTL-502, CTL-504)

use super::api_url::ApiUrl;
use super::cluster_status::{Server, Switchover};
use hathi_config::Address;
use hathi_dcs::{MemberName, Timeline};
use serde::Deserialize;
use serde_json::Value;

/// The event `traffic` of a member's `/events?select=traffic`, or the same from the answers of a member that does not
/// have it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Report {
    pub name: MemberName,
    pub scope: String,
    /// Where its PostgreSQL listens; `None`: the member does not know it, or not yet.
    pub host: Option<String>,
    pub port: Option<u16>,
    /// `GET /primary` of this member answers 200.
    pub writes: bool,
    /// `GET /replica` of this member answers 200.
    pub reads: bool,
    pub timeline: Option<Timeline>,
    /// The replay lag of a standby in bytes; `None`: unknown.
    pub lag: Option<u64>,
    /// The planned change that this member, as the leader, has announced.
    pub switchover: Option<Switchover>,
    /// The members of the last view of the DCS that this member has; empty if it has none.
    #[serde(default)]
    pub members: Vec<ListedMember>,
}

/// One member, as the DCS knows it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ListedMember {
    pub name: MemberName,
    /// Missing for a member without PostgreSQL, as is the port.
    pub host: Option<String>,
    pub port: Option<u16>,
    pub api_url: Option<String>,
}

impl Report {
    /// Reads the data of the event `traffic`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn from_event(data: &str) -> Result<Self, String> {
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
    ) -> Result<Self, String> {
        let document = |body: &[u8], path: &str| -> Result<Value, String> {
            serde_json::from_slice(body).map_err(|why| format!("{path} is no JSON: {why}"))
        };
        let (status, cluster) = (document(status, "/patroni")?, document(cluster, "/cluster")?);
        let own = |key: &str| {
            let text = status.get("patroni").and_then(|patroni| patroni.get(key)?.as_str());
            text.map(str::to_owned).ok_or_else(|| format!("/patroni has no {key}"))
        };
        let (name, scope) = (MemberName::new(own("name")?), own("scope")?);
        let list = cluster.get("members").and_then(Value::as_array).cloned().unwrap_or_default();
        let members: Vec<ListedMember> =
            list.iter().filter_map(|member| ListedMember::deserialize(member).ok()).collect();
        let is_own =
            |member: &&Value| member.get("name").and_then(Value::as_str) == Some(name.as_str());
        let record = list.iter().find(is_own);
        let listed = members.iter().find(|member| member.name == name);
        let (host, port) = listed.map_or((None, None), |one| (one.host.clone(), one.port));
        let timeline =
            status.get("timeline").and_then(|timeline| Timeline::deserialize(timeline).ok());
        let lag =
            record.and_then(|record| record.get("replay_lag").or(record.get("lag"))?.as_u64());
        Ok(Self {
            name,
            scope,
            host,
            port,
            writes,
            reads,
            timeline,
            lag,
            switchover: None,
            members,
        })
    }
}

impl ListedMember {
    /// The PostgreSQL server of this member, if it has one. What is no address is none: it must not become a command to
    /// a balancer, or a line of its configuration.
    pub fn server(&self) -> Option<Server> {
        let Address { host, port } =
            Address::parse(&format!("{}:{}", self.host.as_deref()?, self.port?), None)?;
        let api_port = self.api_url.as_deref().and_then(ApiUrl::parse).map(|url| url.port());
        Some(Server { name: self.name.clone(), host, port, api_port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Proves CTL-502 (the example of the specification).
    #[test]
    fn an_event_is_read() {
        let spec = include_str!("../../docs/spec/router.md");
        let example =
            spec.split("```json").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let report = Report::from_event(example).unwrap();
        assert_eq!((report.writes, report.reads, report.lag), (true, false, None));
        assert_eq!(report.timeline, Some(Timeline(3)));
        assert_eq!(report.switchover.unwrap().to, Some(MemberName::from("node2")));
        assert_eq!(report.members[0].server().unwrap().port, 5432);
        assert!(Report::from_event("{\"name\": 1}").unwrap_err().contains("not understood"));
    }

    /// Proves CTL-504: the answers of Patroni 4.1.5 make the same report.
    #[test]
    fn answers_of_patroni_make_a_report() {
        let golden = include_str!("../../tests/golden/rest/01-fresh/rest.json");
        let golden: Value = serde_json::from_str(golden).unwrap();
        let body = |name: &str| golden["bodies"][name].as_str().unwrap().as_bytes().to_vec();
        let report = Report::from_responses(&body("b5"), &body("b2"), (false, true)).unwrap();
        assert_eq!((report.name.as_str(), report.scope.as_str()), ("beta", "golden"));
        assert_eq!((report.host.as_deref(), report.port), (Some("127.0.0.1"), Some(22433)));
        assert_eq!(report.lag, Some(0));
        assert_eq!((report.timeline, report.members.len()), (Some(Timeline(1)), 3));
        let primary = Report::from_responses(&body("b1"), &body("b2"), (true, false)).unwrap();
        assert_eq!((primary.name.as_str(), primary.writes, primary.lag), ("alpha", true, None));
        for (status, cluster, expected) in [
            ("", "{}", "/patroni is no JSON"),
            ("{}", "{}", "/patroni has no name"),
            ("{}", "", "/cluster is no JSON"),
        ] {
            let read = Report::from_responses(status.as_bytes(), cluster.as_bytes(), (true, false));
            assert!(read.unwrap_err().starts_with(expected), "{status}");
        }
    }

    /// Proves CTL-502: only an address is used as one.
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
            let server = member.server();
            assert_eq!(server.as_ref().map(|server| server.host.as_str()), expected, "{member:?}");
        }
    }

    proptest! {
        /// Proves CTL-504 (answers of another program): none panics.
        #[test]
        fn any_answer_can_be_read(
            own in r#"(\{"name": ("a"|7|null), "scope": ("s"|\[\])\}|7|null)"#,
            member in r#"(\{"name": ("a"|7), "port": (-1|99999|5432|"x"|null), "lag": (-1|1e99|"unknown"|7)\}|null)"#,
            timeline in r#"(-1|99999999999|"x"|null|3)"#,
        ) {
            let status = format!(r#"{{"patroni": {own}, "timeline": {timeline}}}"#);
            let cluster = format!(r#"{{"members": [{member}]}}"#);
            let _ = Report::from_responses(status.as_bytes(), cluster.as_bytes(), (true, false));
            let _ = Report::from_event(&status);
        }
    }
}

//! Asks the members of a cluster at the same time, and keeps their answers as one value. The commands only judge it.

use super::clock_reading::ClockReading;
use super::member_status::{DIAGNOSTICS_PATH, OTHER_SERVER, request_status};
use crate::connection::{MemberClient, MemberError};
use crate::model::dynamic_settings;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_model::peers::Probe;
use hathi_model::problem::ProblemKind;
use hathi_rest::decision::{ALL_DECISIONS_PATH, DecisionDocument, parse_log};
use hathi_rest::status::{DiagnosticsDocument, ProblemDocument, StatusDocument};
use hathi_tasks::join_all;
use http::{Method, StatusCode};
use std::time::Duration;

/// What the members are asked. A duration bounds the wait for each answer more than `--time-limit` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Questions {
    /// The status that the agent has in memory, for which it waits neither for PostgreSQL nor for a check.
    Problems(Duration),
    /// The same, but a new status of the leader.
    Writes(Duration),
    /// A new status, and the decisions.
    Decisions(Option<Duration>),
    /// A new status with the diagnostics, and the health checks.
    Diagnostics,
}

/// The records of a cluster, and the answers of its members.
#[derive(Debug)]
pub struct ClusterReport<'a> {
    pub view: &'a ClusterView,
    /// In the order in which they were named.
    pub members: Vec<MemberReport>,
}

/// What one member answered. A question that was not asked has no answer.
#[derive(Clone, Debug)]
pub struct MemberReport {
    pub name: MemberName,
    /// Its record is one of hathi.
    pub runs_hathi: bool,
    /// The error tells why there is none.
    pub status: Result<StatusDocument, String>,
    /// The status as a leader race reads it.
    pub probe: Probe,
    pub clock: Option<ClockReading>,
    /// The newest first. The error is a clause that tells why there are none.
    pub decisions: Result<Vec<DecisionDocument>, String>,
    /// Its HA loop makes progress. `None`: no answer.
    pub is_alive: Option<bool>,
    /// A balancer would send it the clients that write; in a standby cluster, those of the leader.
    pub is_primary: bool,
    /// A balancer would send it the clients that only read.
    pub is_replica: bool,
}

impl<'a> ClusterReport<'a> {
    /// Asks these members of `view`.
    pub async fn collect(
        client: &MemberClient,
        view: &'a ClusterView,
        members: impl IntoIterator<Item = &'a Member>,
        questions: Questions,
    ) -> Self {
        let requests = members.into_iter().map(|member| ask(client, view, member, questions));
        Self { view, members: join_all(requests).await }
    }
}

impl MemberReport {
    /// Makes the report of a member that has not answered, for this reason.
    pub fn silent(name: MemberName, why: &str) -> Self {
        Self {
            name,
            runs_hathi: false,
            status: Err(why.to_owned()),
            probe: Probe::Unreachable(why.to_owned()),
            clock: None,
            decisions: Err(format!("it does not answer: {why}")),
            is_alive: None,
            is_primary: false,
            is_replica: false,
        }
    }

    /// Returns the diagnostics, if the member has sent any.
    pub fn diagnostics(&self) -> Option<&DiagnosticsDocument> {
        self.status.as_ref().ok()?.diagnostics.as_ref()
    }

    /// Returns its problem of this kind, if it reports one.
    pub fn problem(&self, kind: ProblemKind) -> Option<&ProblemDocument> {
        self.status.as_ref().ok()?.problems.iter().find(|problem| problem.kind == kind.as_str())
    }

    /// True if the member has a lease and checks, and has answered without telling of them.
    pub fn lacks_diagnostics(&self) -> bool {
        self.runs_hathi && self.status.is_ok() && self.diagnostics().is_none()
    }
}

/// Returns the path of the health check that exactly one member answers with 200.
pub fn primary_path(view: &ClusterView) -> &'static str {
    if dynamic_settings::is_standby_cluster(view) { "standby-leader" } else { "primary" }
}

async fn ask(
    client: &MemberClient,
    view: &ClusterView,
    member: &Member,
    questions: Questions,
) -> MemberReport {
    let (path, limit) = match questions {
        Questions::Writes(limit) if view.leader_name() == Some(&member.name) => {
            ("patroni", Some(limit))
        }
        Questions::Problems(limit) | Questions::Writes(limit) => ("health", Some(limit)),
        Questions::Decisions(limit) => ("patroni", limit),
        Questions::Diagnostics => (DIAGNOSTICS_PATH, None),
    };
    let get = async |is_asked: bool, path: &str| {
        if is_asked {
            within(limit, client.send(member, Method::GET, path, None)).await
        } else {
            Err("it was not asked".to_owned())
        }
    };
    let passes = async |path: &str| {
        let answer = get(questions == Questions::Diagnostics, path).await;
        answer.ok().map(|answer| answer.status == StatusCode::OK)
    };
    let (status, decisions, is_alive, is_primary, is_replica) = tokio::join!(
        within(limit, request_status(client, member, path)),
        get(matches!(questions, Questions::Decisions(_)), ALL_DECISIONS_PATH),
        passes("liveness"),
        passes(primary_path(view)),
        passes("replica"),
    );
    let why = status.as_ref().err().map_or("", String::as_str);
    let mut report = MemberReport {
        runs_hathi: member.data.agent.is_some(),
        is_alive,
        is_primary: is_primary == Some(true),
        is_replica: is_replica == Some(true),
        ..MemberReport::silent(member.name.clone(), why)
    };
    // Decisions do not name their member.
    if why != OTHER_SERVER {
        let answer = decisions.map_err(|why| format!("it does not answer: {why}"));
        report.decisions = answer.and_then(|answer| {
            let log = answer.status.is_success().then(|| parse_log(&answer.body)).flatten();
            log.ok_or_else(|| "it keeps no decisions, as members that run Patroni".to_owned())
        });
    }
    if let Ok((document, probe, clock)) = status {
        (report.status, report.probe, report.clock) = (Ok(document), probe, clock);
    }
    report
}

/// Awaits the answer of a member. The error tells why there is none.
pub async fn within<T>(
    limit: Option<Duration>,
    request: impl Future<Output = Result<T, MemberError>>,
) -> Result<T, String> {
    let answer = tokio::time::timeout(limit.unwrap_or(Duration::MAX), request).await;
    answer.map_err(|_| "no answer in time".to_owned())?.map_err(|error| error.why)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    /// Makes a member that answered this document, on a clock that is right.
    pub fn answered(name: &str, status: Value) -> MemberReport {
        MemberReport {
            status: Ok(serde_json::from_value(status).unwrap()),
            clock: Some(ClockReading::ahead_by(0)),
            is_alive: Some(true),
            ..MemberReport::silent(name.into(), "")
        }
    }

    /// Answers all requests as the agent of p1.
    async fn serve_as_p1(listener: TcpListener) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.is_ok_and(|length| length > 2) {}
            let body =
                if head.contains("/decisions") { "[]" } else { r#"{"patroni": {"name": "p1"}}"# };
            let length = body.len();
            let answer = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    }

    #[tokio::test]
    async fn the_answer_of_another_member_is_no_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let record =
            json!({"api_url": format!("http://{}/patroni", listener.local_addr().unwrap())});
        let server = hathi_tasks::spawn(serve_as_p1(listener));
        let view = cluster(&[("members/p1", Some(record.clone())), ("members/p2", Some(record))]);
        let limit = Duration::from_secs(60);
        let client = MemberClient::new(&hathi_config::Ctl::default(), false, limit, None).unwrap();
        for questions in
            [Questions::Problems(limit), Questions::Decisions(None), Questions::Diagnostics]
        {
            let report =
                ClusterReport::collect(&client, &view, &view.members[..2], questions).await;
            let [own, other] = &report.members[..] else { panic!("{report:?}") };
            assert!(own.status.is_ok(), "{own:?}");
            assert_eq!(own.decisions.is_ok(), questions == Questions::Decisions(None), "{own:?}");
            assert_eq!(other.status, Err(OTHER_SERVER.to_owned()));
            assert!(other.decisions.is_err(), "{other:?}");
        }
        server.abort();
    }
}

//! A cluster as the REST API of one member shows it, for operators who may reach nothing else. (`--api-url`)
//!
//! It implements [`Dcs`], so that every command works in the same way on both. What the API cannot do is refused
//! with one line.

use super::members::{MemberClient, body_text, deadline};
use crate::operations::wait::Wait;
use crate::outcome::CtlError;
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, Lsn, Record, Status, Stored,
    Timing, Version, ViewBuilder,
};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::Obstacle;
use hathi_rest::cluster::{ClusterDocument, FastFailoverDocument, Lag};
use hathi_rest::status::StatusDocument;
use http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// Name of this way to the cluster in errors.
pub const NAME: &str = "the REST API";
/// What to do after the status 401.
const NEEDS_LOGIN: &str = "give the login in the URL, in ctl.authentication, or in PATRONI_CTL_USERNAME and PATRONI_CTL_PASSWORD";
/// Pause before a member that did not answer is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two reads of a watch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster behind the REST API of one member.
#[derive(Clone, Debug)]
pub struct RestStore {
    client: MemberClient,
    /// `http://host:port`, without a slash at the end.
    base: String,
    /// The name of the cluster that the member belongs to.
    pub scope: String,
}

impl RestStore {
    /// Asks the member which cluster it belongs to. Until `wait_until` it asks again while there is no answer, or
    /// an answer of the class 5xx: the agent may be starting, also behind a proxy.
    ///
    /// # Errors
    /// The member does not answer, or is no member.
    pub async fn connect(
        client: MemberClient,
        url: &str,
        limit: Duration,
        wait_until: Instant,
    ) -> Result<Self, CtlError> {
        let mut store = Self { client, base: url.to_owned(), scope: String::new() };
        let ask = async |_: &mut Wait| {
            let answer = store.send(Method::GET, "cluster", None, deadline(limit)).await;
            let is_final = answer.as_ref().is_ok_and(|(status, _)| !status.is_server_error());
            (is_final || Instant::now() + RETRY_INTERVAL >= wait_until).then_some(answer)
        };
        let answer = Wait::every(RETRY_INTERVAL).until_some(ask).await;
        let cluster = store.document("cluster", answer?)?;
        let scope = serde_json::from_value::<ClusterDocument>(cluster).unwrap_or_default().scope;
        let no_member = || CtlError::refused(format!("{url}: no REST API of a cluster's member"));
        store.scope = scope.ok_or_else(no_member)?;
        Ok(store)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        by: Deadline,
    ) -> Result<(StatusCode, String), DcsError> {
        let url = format!("{}/{path}", self.base);
        let request = self.client.send_to_url(method, &url, body);
        match tokio::time::timeout(by.left(), request).await {
            Ok(Ok(answer)) if answer.status == StatusCode::UNAUTHORIZED => {
                Ok((answer.status, format!("{}; {NEEDS_LOGIN}", body_text(&answer))))
            }
            Ok(Ok(answer)) => Ok((answer.status, body_text(&answer))),
            Ok(Err(why)) => Err(DcsError::unreachable(NAME, 0, why)),
            Err(_) => Err(DcsError::unreachable(NAME, 0, format!("{url}: no answer in time"))),
        }
    }

    async fn read(&self, path: &str, by: Deadline) -> Result<Value, DcsError> {
        self.document(path, self.send(Method::GET, path, None, by).await?)
    }

    /// Returns the JSON document in the answer to a GET.
    fn document(
        &self,
        path: &str,
        (status, body): (StatusCode, String),
    ) -> Result<Value, DcsError> {
        match status {
            StatusCode::OK => {
                serde_json::from_str(&body).map_err(|_| self.refused(format!("/{path} is no JSON")))
            }
            // `/config` of a cluster without a configuration.
            StatusCode::BAD_GATEWAY if path == "config" => Ok(Value::Null),
            StatusCode::SERVICE_UNAVAILABLE if path.starts_with("cluster") => Err(
                DcsError::unreachable("the store", 0, format!("{} answers {status}", self.base)),
            ),
            status => Err(self.refused(format!("/{path}: {status}: {body}"))),
        }
    }

    /// Replaces the configuration by `PUT /config`. The API has no compare-and-set, so a change of another client
    /// is noticed only if it came before this call.
    async fn put_config(
        &self,
        config: &Map<String, Value>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let now = self.read("config", by).await?;
        let is_expected = match expect {
            Expect::Anything => true,
            Expect::Absent => now.is_null(),
            Expect::Version(version) => version_of(&now) == version,
        };
        if !is_expected {
            return Err(DcsError::conflict("config"));
        }
        let document = Value::Object(config.clone());
        match self.send(Method::PUT, "config", Some(&document), by).await? {
            (StatusCode::OK, _) => Ok(version_of(&document)),
            (StatusCode::CONFLICT, _) => Err(DcsError::conflict("config")),
            (status, body) => Err(self.refused(format!("PUT /config: {status}: {body}"))),
        }
    }

    /// Deletes a scheduled switchover. Requests for a switchover go to a member as such.
    async fn delete_switchover(&self, by: Deadline) -> Result<Version, DcsError> {
        match self.send(Method::DELETE, "switchover", None, by).await? {
            (StatusCode::OK | StatusCode::NOT_FOUND, _) => Ok(Version(0)),
            (status, body) => Err(self.refused(format!("{status}: {body}"))),
        }
    }

    fn refused(&self, why: String) -> DcsError {
        DcsError::Refused { store: self.base.clone(), why }
    }

    fn unsupported(&self, what: &str) -> DcsError {
        DcsError::NotRetriable {
            store: NAME.to_owned(),
            why: format!(
                "{what} needs the store itself: use -c FILE or -d URL instead of --api-url"
            ),
        }
    }
}

/// Builds the view that the DCS would have given, as far as the REST API shows it.
fn view_of(
    cluster: ClusterDocument,
    config: &Value,
    history: &Value,
    own: &StatusDocument,
) -> ClusterView {
    let mut builder = ViewBuilder::default();
    if let Some(id) = &own.database_system_identifier {
        builder.put("initialize", id, Version(0));
    }
    if !config.is_null() {
        builder.put("config", &config.to_string(), version_of(config));
    }
    if let Some(operation) = &cluster.operation {
        builder.put("operation", &json!(operation).to_string(), Version(0));
    }
    builder.put("history", &history.to_string(), Version(0));
    // Patroni sends no records, so the rest of this function infers them.
    if !cluster.records.is_empty() {
        for (key, value) in &cluster.records {
            builder.put(key, value, Version(0));
        }
        return builder.build();
    }
    let lsn = |text: &Option<String>| text.as_deref().and_then(Lsn::parse);
    let without_nulls = |mut record: Value| {
        record.as_object_mut().into_iter().for_each(|map| map.retain(|_, value| !value.is_null()));
        record.to_string()
    };
    let verdict = fast_failover_verdict(&cluster, own);
    let mut optime = Lsn(0);
    let (mut leader, mut current_site, mut voters) = (None, None, Vec::new());
    for member in cluster.members.iter().filter(|member| !member.name.is_empty()) {
        let (name, role) = (&member.name, member.role.as_str());
        for (position, lag) in [
            (&member.receive_lsn, member.receive_lag),
            (&member.replay_lsn, member.replay_lag),
            (&member.lsn, member.lag),
        ] {
            if let (Some(lsn), Some(lag)) = (lsn(position), lag.and_then(Lag::bytes)) {
                optime = optime.max(Lsn(lsn.0.saturating_add(lag)));
            }
        }
        let published_role = match role {
            "leader" => "primary",
            "standby_leader" => "standby_leader",
            _ => "replica",
        };
        match role {
            "leader" | "standby_leader" => {
                (leader, current_site) = (Some(name), member.site.as_ref())
            }
            "sync_standby" | "quorum_standby" => voters.push(name.to_owned()),
            _ => {}
        }
        let follows = matches!(member.state.as_str(), "streaming" | "in archive recovery");
        let conn_url = member.host.as_ref().zip(member.port).map(|(host, port)| {
            let host = if host.contains(':') { &format!("[{host}]") } else { host };
            format!("postgres://{host}:{port}/postgres")
        });
        // The API shows too little to decide this again. `check_armed` finds the obstacle in the records and repeats it.
        let is_meant = verdict.member.as_ref().is_none_or(|meant| meant == name);
        let obstacle = verdict.obstacle.as_ref().filter(|_| is_meant);
        let record = json!({
            "conn_url": conn_url,
            "state": if follows { "running" } else { &member.state },
            "replication_state": follows.then_some(&member.state),
            "role": published_role,
            "api_url": member.api_url,
            "timeline": member.timeline,
            "pending_restart": member.pending_restart,
            "pending_restart_reason": member.pending_restart_reason,
            "scheduled_restart": member.scheduled_restart,
            "tags": member.tags,
            "site": member.site,
            "copy_progress": member.copy_progress,
            "failover_slots": member.failover_slots,
            "fast_failover": {"obstacle": obstacle},
            "receive_lsn": lsn(&member.receive_lsn).map(|lsn| lsn.0),
            "replay_lsn": lsn(&member.replay_lsn).map(|lsn| lsn.0),
            "xlog_location": lsn(&member.lsn).map(|lsn| lsn.0),
        });
        builder.put(&format!("members/{name}"), &without_nulls(record), Version(0));
    }
    // A member that runs Patroni tells no slots.
    let status = json!({
        "optime": optime.0,
        "slots": cluster.slots,
        "retain_slots": cluster.retain_slots,
        "current_site": current_site,
    });
    builder.put("status", &without_nulls(status), Version(0));
    if let Some(leader) = &leader {
        builder.put("leader", leader, Version(0));
        if !voters.is_empty() {
            // The document lacks the quorum. At rest it follows from the configuration.
            let settings = config.as_object().map(ClusterSettings::of);
            let count = settings.map_or(1, |it| it.synchronous.node_count.max(1) as usize);
            let is_quorum = cluster.members.iter().any(|member| member.role == "quorum_standby");
            let quorum = if is_quorum { voters.len().saturating_sub(count) } else { 0 };
            let sync =
                json!({"leader": leader, "quorum": quorum, "sync_standby": voters.join(",")});
            builder.put("sync", &sync.to_string(), Version(0));
        }
    }
    if let Some(scheduled) = cluster.scheduled_switchover {
        let site = scheduled.to.as_deref().and_then(|to| to.strip_prefix("site "));
        let member = scheduled.to.as_deref().filter(|_| site.is_none());
        let failover = json!({"leader": scheduled.from, "member": member, "site": site, "scheduled_at": scheduled.at});
        builder.put("failover", &failover.to_string(), Version(0));
    }
    builder.build()
}

/// Returns the verdict of the member that answered. A member without one does not take part itself.
fn fast_failover_verdict(cluster: &ClusterDocument, own: &StatusDocument) -> FastFailoverDocument {
    let name = own.patroni.as_ref().and_then(|agent| agent.name.clone());
    cluster.fast_failover.clone().unwrap_or_else(|| FastFailoverDocument {
        obstacle: Some(Obstacle::Member.as_str().to_owned()),
        member: name.filter(|name| cluster.members.iter().any(|member| member.name == *name)),
    })
}

/// A version that changes with the document: the API shows none.
fn version_of(document: &Value) -> Version {
    let mut hasher = DefaultHasher::new();
    document.to_string().hash(&mut hasher);
    Version(hasher.finish())
}

#[async_trait]
impl Dcs for RestStore {
    fn kind(&self) -> &'static str {
        NAME
    }

    fn set_timing(&self, _: Timing) {}

    async fn load(&self, _: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        let (cluster, config, history, events, own) = tokio::join!(
            self.read("cluster?slots=true", by),
            self.read("config", by),
            self.read("history", by),
            self.read("event-log", by),
            // Its status code tells the role, and only the body matters here.
            self.send(Method::GET, "patroni", None, by),
        );
        let own = serde_json::from_str(&own?.1).unwrap_or_default();
        let cluster = serde_json::from_value(cluster?).unwrap_or_default();
        // Patroni and older versions take that path for a health check.
        let events = events.ok().filter(Value::is_array);
        let events = events.map(|it| Stored { value: it.to_string().into(), version: Version(0) });
        Ok(ClusterView { events, ..view_of(cluster, &config?, &history?, &own) })
    }

    async fn acquire_leader(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn take_leader(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn renew_leader(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn rewrite_leader(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn revoke_leader(&self, _: Version, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn release_leader(&self, _: Option<&Status>, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the leader lock"))
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let what = match record {
            Record::Config(config) => return self.put_config(config, expect, by).await,
            Record::Failover(failover) if failover.is_empty() => {
                return self.delete_switchover(by).await;
            }
            Record::Failover(_) => "a request past the members",
            Record::Member(_) => "a member's record",
            Record::Status(_) => "the status",
            Record::Failsafe(_) => "the failsafe record",
            Record::Initialize(_) => "the initialize key",
            Record::Operation(_) => "the record of the operations",
            Record::Sync(_) => "the record of the synchronous standbys",
            Record::History(_) => "the history",
            Record::Events(_) => "the list of events",
        };
        Err(self.unsupported(what))
    }

    async fn delete_initialize(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the initialize key"))
    }

    async fn delete_sync(&self, _: Expect, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("the record of the synchronous standbys"))
    }

    async fn delete_cluster(&self, _: Deadline) -> Result<(), DcsError> {
        Err(self.unsupported("removing a cluster"))
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        futures::stream::unfold((), |()| async {
            tokio::time::sleep(POLL_INTERVAL).await;
            Some((Change::Everything, ()))
        })
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::{armed_cluster, complete_cluster};
    use crate::output::cluster_document::api_document;
    use hathi_model::fast_failover::check_armed;
    use hathi_rest::cluster::records_of;
    use hathi_rest::survival::SurvivalDocument;

    /// Returns the view that follows from the answers of p2.
    fn through_api(view: &ClusterView, fast_failover: Option<FastFailoverDocument>) -> ClusterView {
        let cluster = ClusterDocument { fast_failover, ..api_document("s", view) };
        let config = serde_json::json!(view.config.clone().unwrap().value);
        let own: StatusDocument =
            serde_json::from_value(json!({"patroni": {"name": "p2"}})).unwrap();
        view_of(cluster, &config, &json!([]), &own)
    }

    #[test]
    fn the_records_give_the_result_of_the_dcs() {
        let voter = |name: &str| json!({"name": name, "is_voter": true});
        let view = complete_cluster(&[
            ("config", Some(json!({"synchronous_mode": "quorum", "synchronous_node_count": 2}))),
            ("sync", Some(json!({"leader": "p1", "quorum": 1, "sync_standby": "p2,p3"}))),
            ("store", Some(json!({"servers": [voter("p1"), voter("p2")]}))),
        ]);
        let cluster = ClusterDocument { records: records_of(&view), ..api_document("s", &view) };
        let cluster = serde_json::from_value(json!(cluster)).unwrap();
        let config = serde_json::json!(view.config.clone().unwrap().value);
        let rebuilt = view_of(cluster, &config, &json!([]), &StatusDocument::default());
        assert_eq!((&rebuilt.members, &rebuilt.store), (&view.members, &view.store));
        assert_eq!(SurvivalDocument::of(&rebuilt), SurvivalDocument::of(&view));

        let inferred = through_api(&armed_cluster(&[]), None);
        assert_eq!(inferred.sync.map(|stored| stored.value.quorum), Some(1));

        let with_login = json!({
            "conn_url": "postgres://u:dummy@h:5432/postgres?password=dummy", "waits_for": "a client",
        });
        let records = records_of(&complete_cluster(&[("members/p2", Some(with_login))]));
        assert_eq!(
            records["members/p2"],
            r#"{"conn_url":"postgres://h:5432/postgres","waits_for":"something that its log names"}"#
        );
    }

    #[test]
    fn the_record_of_the_operations_is_in_the_view() {
        for operation in [None, json!({"id": "a"}).as_object().cloned()] {
            let cluster = ClusterDocument { operation: operation.clone(), ..Default::default() };
            let cluster = serde_json::from_value(json!(cluster)).unwrap();
            let view = view_of(cluster, &Value::Null, &json!([]), &StatusDocument::default());
            assert_eq!(view.operation.map(|stored| stored.value), operation);
        }
    }

    #[test]
    fn the_verdict_on_fast_failover_is_that_of_the_dcs() {
        for changes in [
            vec![],
            vec![("members/p3", Some(json!({})))],
            vec![("members/p3", Some(json!({"fast_failover": {"obstacle": "race_backoff"}})))],
            // The API shows neither the quorum nor a request without a time.
            vec![("members/p3", None)],
            vec![("failover", Some(json!({"leader": "p1"})))],
            vec![("leader", None)],
        ] {
            let view = armed_cluster(&changes);
            let rebuilt = through_api(&view, FastFailoverDocument::of(&view));
            assert_eq!(check_armed(&rebuilt).err(), check_armed(&view).err(), "{changes:?}");
        }
        let of_patroni = through_api(&armed_cluster(&[]), None);
        let why = check_armed(&of_patroni).unwrap_err().to_string();
        assert!(why.starts_with("p2 does not take part"), "{why}");
    }
}

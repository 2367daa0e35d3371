//! Checks before the HA loop begins: the DCS must answer, the member's name must be free, and a server that is
//! taken over must belong to the cluster. After the loop's end the agent waits for another leader.

use hathi_config::Local;
use hathi_dcs::{ClusterView, Dcs, DcsError, Deadline, Freshness, Member};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::observation::Observation;
use hathi_model::settings::ConfigSource;
use hathi_process::directory_lock::{DirectoryLock, InUse};
use hathi_process::systemd::notify;
use hathi_rest::client::{HttpClient, endpoint};
use serde_json::{Map, Value};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Times between two attempts to reach the DCS. The embedded store of a new member fails the first one while it joins.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
const ATTEMPT_LIMIT_MS: u64 = 10_000;

/// Returns whether this node comes from Patroni's Raft, and checks that it was paused there. `dynamic` is the copy of
/// `/config` in the data directory.
///
/// The embedded store begins empty. Without a pause its first election would know neither the last leader, nor
/// `/sync`, nor all members, and a node without data would create a new database. The refusal comes at the first node,
/// while Patroni's Raft still has its majority.
///
/// # Errors
/// The line for the operator.
pub fn check_move_from_patroni_raft(
    local: &Local,
    dynamic: &Map<String, Value>,
    source: ConfigSource,
) -> Result<bool, String> {
    let Some(journal) = hathi_stores::patroni_journal(&local.dcs) else { return Ok(false) };
    let is_paused = ClusterSettings::of(dynamic).pause;
    if !is_paused || source != ConfigSource::Read {
        return Err(format!(
            "this node comes from Patroni's Raft ({}), which hathi cannot join, and it was not paused there; start \
             Patroni again, run `patronictl pause --wait`, and then change all nodes as docs/patroni.md#move-from-patronis-raft says",
            journal.display()
        ));
    }
    tracing::warn!(
        "this node comes from Patroni's Raft, which hathi cannot join; PostgreSQL is left as it is, and there is no \
         failover until hathi runs on all nodes and you run `hathi ctl resume`; do not resume the cluster in Patroni"
    );
    Ok(true)
}

/// Time in milliseconds for which the children of an agent that was just killed may still have its lock.
const LOCK_GRACE_MS: u64 = 2_000;

/// Locks the data directory. Waits while another container uses it, because that one is usually about to end.
///
/// # Errors
/// The line for the operator: another agent of this container has the directory.
pub async fn lock_data_dir(data_dir: &Path) -> Result<DirectoryLock, String> {
    let (grace, mut has_waited) = (Deadline::in_ms(LOCK_GRACE_MS), false);
    loop {
        let path = data_dir.to_owned();
        let attempt = hathi_tasks::spawn_blocking(move || DirectoryLock::acquire(&path)).await;
        match attempt.map_err(|why| why.to_string())? {
            Ok(lock) => {
                if has_waited {
                    notify(&[sd_notify::NotifyState::Status("")]);
                }
                return Ok(lock);
            }
            Err(InUse::ByAgent) if grace.left().is_zero() => {
                return Err(format!("another hathi manages {} already", data_dir.display()));
            }
            Err(why @ InUse::Elsewhere) if !std::mem::replace(&mut has_waited, true) => {
                let line = format!("waiting for the data directory {}: {why}", data_dir.display());
                tracing::warn!("{line}; this agent starts when that one has ended");
                notify(&[sd_notify::NotifyState::Status(&line)]);
            }
            Err(InUse::ByAgent | InUse::Elsewhere) => {}
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Time limit in milliseconds for the records of the other members in a store that has just begun.
const MEMBER_RECORDS_LIMIT_MS: u64 = 10_000;

/// Waits until the other agents of a new embedded store have written their member records. A primary that leads
/// earlier takes its synchronous standbys for strangers, and removes their names.
pub async fn wait_for_member_records(dcs: &Arc<dyn Dcs>) {
    let by = Deadline::in_ms(MEMBER_RECORDS_LIMIT_MS);
    let is_only_own_missing = |view: ClusterView| {
        let agents = view.store.iter().flat_map(|store| &store.servers).filter(|it| !it.is_witness);
        agents.count() <= view.members.len() + 1
    };
    while !by.left().is_zero()
        && !dcs.load(Freshness::Latest, by).await.is_ok_and(is_only_own_missing)
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the DCS answers. A running PostgreSQL is not touched meanwhile; its guard enforces
/// the end of the lease.
pub async fn wait_for_dcs(dcs: &Arc<dyn Dcs>, data_dir: &Path) -> ClusterView {
    // It is normal that a new node waits for the other members of an embedded store, which logs who is missing.
    let is_wait_expected = dcs.kind() == "raft" && !data_dir.join("PG_VERSION").exists();
    let (mut logged, mut pause) = (None, FIRST_PAUSE);
    loop {
        match dcs.load(Freshness::Latest, Deadline::in_ms(ATTEMPT_LIMIT_MS)).await {
            Ok(view) => return view,
            Err(DcsError::Unreachable { .. }) if is_wait_expected => {}
            Err(error) => {
                let line = error_kind(&error);
                if logged.as_ref() != Some(&line) {
                    let kind = dcs.kind().replace("raft", "embedded");
                    tracing::warn!("waiting for the store ({kind}): {error}");
                    logged = Some(line);
                }
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Returns the kind of failure, without the numbers that differ each time.
fn error_kind(error: &DcsError) -> String {
    match error {
        DcsError::Unreachable { store, .. } => format!("unreachable {store}"),
        DcsError::Refused { .. }
        | DcsError::NotOwner { .. }
        | DcsError::Conflict { .. }
        | DcsError::NotRetriable { .. } => error.to_string(),
    }
}

/// Time limit in milliseconds for an answer of another agent at the address that this agent's file calls its
/// own. Usually the connection is refused at once.
const OWN_ADDRESS_LIMIT_MS: u64 = 1_500;

/// Detects another process at this agent's own address. Call this before the agent listens
/// anywhere, or it may find itself. It finds a copied file that kept `restapi.connect_address`,
/// which leads to the original node.
pub async fn is_own_address_taken(local: &Local, client: &HttpClient) -> bool {
    let Some(url) = endpoint(&local.api_url(), "/liveness") else { return false };
    has_answer(client, &url, OWN_ADDRESS_LIMIT_MS).await
}

/// True if a process answers at this URL. Warns if the failure does not show that the address is free.
async fn has_answer(client: &HttpClient, url: &str, limit_ms: u64) -> bool {
    let Err(error) = client.get(url, Deadline::in_ms(limit_ms)).await else { return true };
    let why = error.to_string();
    // A proxy with no process behind it accepts the connection, and ends it.
    let signs = ["Connection refused", "Connection reset", "connection closed"];
    if !signs.into_iter().any(|sign| why.contains(sign)) {
        tracing::warn!(
            "whether another agent runs with the name of this member is not known: {why}"
        );
    }
    false
}

/// Detects another agent with this agent's name, and returns the error message. Any HTTP answer at
/// the address in the member record proves that the name is taken, unless it has another name in it. `answered`: the
/// result of [`is_own_address_taken`].
pub async fn check_duplicate_member(
    local: &Local,
    view: &ClusterView,
    client: &HttpClient,
    answered: bool,
) -> Option<String> {
    let recorded = view.member(&local.name)?.data.api_url.clone()?;
    let is_taken = if recorded == local.api_url() {
        answered
    } else {
        let url = endpoint(&recorded, "/liveness")?;
        has_answer(client, &url, 3_000).await && !has_another_name(local, &recorded, client).await
    };
    is_taken.then(|| {
        format!(
            "a member named {} runs already and answers at {recorded}; give this one another name, and \
             addresses of its own (restapi.connect_address)",
            local.name
        )
    })
}

/// Checks the name of a new member against these members. One that an agent has run before keeps its name, and the
/// leader reports it: a change of the agent must not stop a cluster.
///
/// # Errors
/// PostgreSQL would change the name, or confuse it with another one.
pub fn check_new_name(
    local: &Local,
    source: ConfigSource,
    members: &[Member],
) -> Result<(), String> {
    let name = &local.name;
    let other = members.iter().find(|other| other.name.collides_with(name));
    let why = match (name.defect(), other) {
        _ if source != ConfigSource::Assumed => return Ok(()),
        (None, None) => return Ok(()),
        (Some(defect), _) => format!("{defect}, so this member could not be a synchronous standby"),
        (_, Some(other)) => {
            format!("would share its replication slot with the member {}", other.name)
        }
    };
    Err(format!("the name {:?} {why}; choose another name", name.as_str()))
}

/// True if the agent at this address says that it is another member. The record of a namesake outlives its new name.
async fn has_another_name(local: &Local, api_url: &str, client: &HttpClient) -> bool {
    let Ok(answer) = client.get(api_url, Deadline::in_ms(3_000)).await else { return false };
    let status: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let name = status.pointer("/patroni/name").and_then(Value::as_str);
    name.is_some_and(|name| name != local.name.as_str())
}

/// Detects that a running server, which no agent managed before, is taken over under the name of another cluster, and
/// returns the error message. The HA loop would apply that cluster's `/config` to the server and then stop it.
///
/// A server that an agent managed before is left to the loop: such a primary may be a stale one. So is every server
/// during a pause.
pub fn check_identity(
    local: &Local,
    view: &ClusterView,
    observation: &Observation,
    source: ConfigSource,
) -> Option<String> {
    let (local_id, cluster_id) = (observation.system_id.as_ref()?, view.system_id()?);
    let is_paused = ClusterSettings::stored(view).pause;
    let is_new = observation.alive && source == ConfigSource::Assumed && !is_paused;
    (is_new && *local_id != cluster_id).then(|| {
        let scope = local.scope.scope();
        format!(
            "PostgreSQL in {} does not belong to the cluster {scope}, which the store knows already: its system \
             identifier is {local_id}, the cluster's is {cluster_id}. It runs on untouched. Choose another scope, or forget \
             the old cluster if it is gone: hathi ctl remove {scope}",
            local.postgresql.data_dir.display()
        )
    })
}

/// Time limit in milliseconds for the wait for another leader, after this agent released the leader lock.
const SUCCESSOR_LIMIT_MS: u64 = 1_500;

/// Waits up to [`SUCCESSOR_LIMIT_MS`] for another member to take the leader lock, after PostgreSQL was
/// stopped and the lock released. An agent with a part of the embedded store would otherwise take
/// that part away at the very moment when the other members race for the lock.
pub async fn wait_for_successor(dcs: &Arc<dyn Dcs>, local: &Local) {
    let by = Deadline::in_ms(SUCCESSOR_LIMIT_MS);
    while !by.left().is_zero() {
        match dcs.load(Freshness::Latest, by).await {
            Ok(view) => {
                let others = view.members.iter().any(|member| member.name != local.name);
                if !others || view.leader_name().is_some_and(|name| *name != local.name) {
                    return;
                }
            }
            Err(_) => return,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config as config;
    use hathi_dcs::{SystemId, Version, ViewBuilder};
    use hathi_rest::client::ClientSettings;
    use hathi_test_support::ports::free_port;
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn local() -> Local {
        let login = json!({"username": "p", "password": "dummy"});
        let document = json!({
            "scope": "demo", "name": "a",
            "restapi": {"listen": "127.0.0.1:8008"},
            "raft": {"self_addr": "127.0.0.1:2222", "data_dir": "/raft"},
            "postgresql": {
                "listen": "127.0.0.1:5432", "data_dir": "/data",
                "authentication": {"superuser": login, "replication": login},
            },
        });
        let variable = ("PATRONI_CONFIGURATION".to_owned(), document.to_string());
        config::load(None, &[variable].into(), hathi_config::ALL_STORES)
            .unwrap_or_else(|error| panic!("{error}"))
            .0
    }

    #[test]
    fn a_node_leaves_patronis_raft_only_in_a_pause() {
        let (dir, mut local) = (tempfile::tempdir().expect("a directory"), local());
        let config::DcsSection::Raft(raft) = &mut local.dcs else { panic!("another store") };
        raft.data_dir = dir.path().to_owned();
        let may_start = |dynamic: Value, source| {
            let dynamic = dynamic.as_object().expect("a mapping");
            check_move_from_patroni_raft(&local, dynamic, source).is_ok()
        };
        let create = |name: &str| std::fs::write(dir.path().join(name), "").expect("a file");
        create("127.0.0.1:3333.journal");
        assert!(may_start(json!({}), ConfigSource::Read), "the log of another node");
        create("127.0.0.1:2222.journal");
        assert!(may_start(json!({"pause": true}), ConfigSource::Read));
        assert!(!may_start(json!({"pause": false}), ConfigSource::Read));
        assert!(!may_start(json!({}), ConfigSource::Read));
        assert!(!may_start(json!({"pause": true}), ConfigSource::Assumed), "only bootstrap.dcs");
        create("vote");
        assert!(may_start(json!({}), ConfigSource::Read), "the move is over");
    }

    fn recorded(url: &str) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder.put("members/a", &json!({ "api_url": url }).to_string(), Version(1));
        builder.build()
    }

    #[test]
    fn only_a_new_member_is_refused_for_its_name() {
        let view = recorded("http://a");
        for (name, why) in [("A", "slot with the member a"), ("a,b", "has a comma")] {
            let mut local = local();
            local.name = name.into();
            let refusal = check_new_name(&local, ConfigSource::Assumed, &view.members).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
            assert_eq!(check_new_name(&local, ConfigSource::Read, &view.members), Ok(()));
        }
        assert_eq!(check_new_name(&local(), ConfigSource::Assumed, &view.members), Ok(()));
    }

    /// Answers one request with this code. Its task returns the request.
    async fn answering(code: &'static str) -> (String, tokio::task::JoinHandle<String>) {
        // No other test takes this port after the server's end.
        let socket = ("127.0.0.1", free_port());
        let listener = TcpListener::bind(socket).await.expect("a free port");
        let url = format!("http://{}/patroni", listener.local_addr().expect("an address"));
        let server = hathi_tasks::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            let mut request = vec![0; 4096];
            let n = stream.read(&mut request).await.expect("a request");
            let answer = format!("HTTP/1.0 {code}\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.expect("sent");
            String::from_utf8_lossy(&request[..n]).into_owned()
        });
        (url, server)
    }

    /// An agent that answers at the address in this name's member record has the name, whatever the status code.
    /// Without an answer the name is free.
    #[tokio::test]
    async fn a_namesake_that_answers_is_fatal() {
        let client = HttpClient::new(&ClientSettings::default()).expect("a client");
        for code in ["200 OK", "503 Service Unavailable"] {
            let (url, server) = answering(code).await;
            let why = check_duplicate_member(&local(), &recorded(&url), &client, false).await;
            let why = why.expect("somebody is there");
            assert!(why.contains(&url) && why.contains("another name"), "{why}");
            assert!(server.await.expect("the server").starts_with("GET /liveness "));
        }
        let url = format!("http://127.0.0.1:{}/patroni", free_port());
        assert_eq!(check_duplicate_member(&local(), &recorded(&url), &client, false).await, None);
        assert_eq!(
            check_duplicate_member(&local(), &ViewBuilder::default().build(), &client, true).await,
            None
        );
    }

    /// A server that is taken over under a name that is in use runs on.
    #[test]
    fn a_server_of_another_cluster_is_not_taken_over() {
        let view = |config: &str| {
            let mut builder = ViewBuilder::default();
            builder.put("initialize", "7711467298858918990", Version(1));
            builder.put("config", config, Version(2));
            builder.build()
        };
        let running = |id: &str| Observation {
            alive: true,
            system_id: SystemId::parse(id),
            ..Observation::default()
        };
        let (foreign, own) = (running("7711467298858911111"), running("7711467298858918990"));
        let stopped = Observation { alive: false, ..foreign.clone() };
        let (never, before) = (ConfigSource::Assumed, ConfigSource::Read);
        for (what, observation, source, config, is_refused) in [
            ("another cluster's", &foreign, never, "{}", true),
            ("its own", &own, never, "{}", false),
            ("stopped", &stopped, never, "{}", false),
            ("managed before", &foreign, before, "{}", false),
            ("in a pause", &foreign, never, "{\"pause\": true}", false),
        ] {
            let why = check_identity(&local(), &view(config), observation, source);
            assert_eq!(why.is_some(), is_refused, "{what}: {why:?}");
            assert!(why.is_none_or(|why| why.contains("hathi ctl remove demo")), "{what}");
        }
        let no_cluster = ViewBuilder::default().build();
        assert_eq!(check_identity(&local(), &no_cluster, &foreign, never), None);
    }

    /// In a copied file the recorded address is the one that this file calls its
    /// own, and another process answers there before this agent listens.
    #[tokio::test]
    async fn a_namesake_at_the_own_address_is_fatal() {
        let client = HttpClient::new(&ClientSettings::default()).expect("a client");
        let mut copied = local();
        let (url, server) = answering("200 OK").await;
        let address = url.trim_start_matches("http://").trim_end_matches("/patroni");
        copied.restapi.connect_address = config::Address::parse(address, None).expect("an address");
        assert_eq!(copied.api_url(), url);
        assert!(is_own_address_taken(&copied, &client).await);
        server.await.expect("the server");
        let why = check_duplicate_member(&copied, &recorded(&url), &client, true)
            .await
            .expect("it is taken");
        assert!(why.contains("connect_address"), "{why}");
        // An agent that comes back after a crash: nothing listens there any more.
        assert!(!is_own_address_taken(&copied, &client).await);
        assert_eq!(check_duplicate_member(&copied, &recorded(&url), &client, false).await, None);
    }
}

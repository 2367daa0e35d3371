//! This member as a service in the real catalogue.

use super::harness::{TIMING, config};
use hathi_consul::open;
use hathi_dcs::conformance::{soon, until};
use hathi_dcs::sections::{ConsulSection, ConsulService};
use hathi_dcs::{Dcs, MemberData, MemberName, Role, Scope, State};
use hathi_test_support::{Consul, ConsulOptions};
use serde_json::{Value, json};

fn member(role: Role, state: State) -> MemberData {
    MemberData {
        conn_url: Some("postgres://127.0.0.1:5433/postgres".into()),
        api_url: Some("http://127.0.0.1:8009/patroni".into()),
        role: Some(role),
        state: Some(state),
        ..MemberData::default()
    }
}

async fn services(consul: &Consul) -> Value {
    let answer = consul.request("GET", "/v1/agent/services", None).await;
    answer.expect("a healthy Consul").json()
}

/// Writes this record until the agent's services are as expected, and returns them. A registration that runs
/// out of time is repeated with the next record.
async fn told(
    consul: &Consul,
    me: &dyn Dcs,
    record: MemberData,
    expected: impl Fn(&Value) -> bool,
) -> Value {
    until("the services are as told", || async {
        me.write_member(&record, soon()).await.expect("it may");
        let seen = services(consul).await;
        expected(&seen).then_some(seen)
    })
    .await
}

/// A running member is registered with its role and a check of its REST API, changed with the role, and
/// removed when it stops. A service that the agent has lost, or whose role was changed, is registered again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_is_a_service() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let service = ConsulService {
        tags: vec!["db".into()],
        check_interval: "7s".into(),
        check_tls_server_name: None,
    };
    let config = ConsulSection { service: Some(service), ..config(&consul) };
    let scope = Scope::new("service", "My.Cl_1");
    let me = open(config, scope, MemberName::from("pg1"), TIMING);
    let id = "My.Cl_1/pg1";

    me.write_member(&member(Role::Replica, State::Starting), soon()).await.expect("it may");
    assert_eq!(services(&consul).await, json!({}), "it does not serve yet");

    let replica = member(Role::Replica, State::Running);
    let seen = told(&consul, &*me, replica, |seen| seen[id].is_object()).await[id].clone();
    let facts = ["Service", "Address", "Port", "Tags", "EnableTagOverride"].map(|key| &seen[key]);
    let expected = json!(["my-cl-1", "127.0.0.1", 5433, ["db", "replica"], false]);
    assert_eq!(json!(facts), expected);
    let checks = consul.request("GET", "/v1/agent/checks", None).await.expect("a list").json();
    let check = &checks[format!("service:{id}")];
    let check = json!([check["Definition"], check["ServiceID"], check["Type"]]);
    assert_eq!(check[1], id, "{checks}");

    let tags = json!(["db", "primary", "master"]);
    let primary = member(Role::Primary, State::Running);
    told(&consul, &*me, primary, |seen| seen[id]["Tags"] == tags).await;
    let catalogue = || async {
        let path = "/v1/catalog/service/my-cl-1?tag=primary";
        let found = consul.request("GET", path, None).await.ok()?.json();
        (found[0]["ServicePort"] == 5433).then_some(())
    };
    until("clients find it", catalogue).await;

    let primary = || member(Role::Primary, State::Running);
    let path = format!("/v1/agent/service/deregister/{id}");
    assert_eq!(consul.request("PUT", &path, None).await.expect("an answer").status, 200);
    assert_eq!(services(&consul).await, json!({}));
    told(&consul, &*me, primary(), |seen| seen[id]["Tags"] == tags).await;
    let changed = json!({
        "ID": id, "Name": "my-cl-1", "Address": "127.0.0.1", "Port": 5433, "Tags": ["db", "replica"],
    });
    let answer = consul.request("PUT", "/v1/agent/service/register", Some(&changed)).await;
    assert_eq!(answer.expect("an answer").status, 200);
    told(&consul, &*me, primary(), |seen| seen[id]["Tags"] == tags).await;
    let path = "/v1/agent/service/My%2ECl%5F1%2Fpg1";
    let found = consul.request("GET", path, None).await.expect("an answer").json();
    assert_eq!(found["Service"], "my-cl-1", "the path by which the service is read back");

    let stopped = member(Role::Primary, State::Stopped);
    told(&consul, &*me, stopped, |seen| *seen == json!({})).await;
}

/// Without `register_service` nothing is registered, and a catalogue that refuses the service does not affect
/// the member record. The refusal is reported if it lasts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_record_is_independent_of_the_service() {
    let consul = Consul::start(ConsulOptions { members: 1, ..ConsulOptions::default() }).await;
    let running = member(Role::Replica, State::Running);
    let scope = || Scope::new("service", "batman");
    let quiet = open(config(&consul), scope(), MemberName::from("a"), TIMING);
    quiet.write_member(&running, soon()).await.expect("it may");
    assert_eq!(services(&consul).await, json!({}));

    let nonsense = ConsulService {
        tags: Vec::new(),
        check_interval: "seldom".into(),
        check_tls_server_name: None,
    };
    let config = ConsulSection { service: Some(nonsense), ..config(&consul) };
    let refused = open(config, scope(), MemberName::from("b"), TIMING);
    refused.write_member(&running, soon()).await.expect("the record is written");
    assert_eq!(services(&consul).await, json!({}));
    assert_eq!(refused.registration_failure(), None, "one failure is no problem");
    let why = until("the failure is reported", || async {
        refused.write_member(&running, soon()).await.expect("the record is written");
        refused.registration_failure()
    })
    .await;
    assert!(why.contains("batman/b"), "{why}");
}

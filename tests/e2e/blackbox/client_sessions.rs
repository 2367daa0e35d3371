//! What the cluster tells of the sessions of its clients.

use super::problems::{ready, reports, two_nodes};
use hathi_test_support::sql;
use hathi_test_support::wait::PATIENCE;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_server_is_a_problem_and_a_plan_names_an_old_transaction() {
    let parameters = json!({"max_connections": 30, "superuser_reserved_connections": 20});
    let mut cluster = two_nodes(json!({"postgresql": {"parameters": parameters}})).await;
    (0..2).for_each(|i| cluster.start_agent(i));
    let leader = ready(&cluster).await;
    let mut sessions = Vec::new();
    for _ in 0..10 {
        sessions.push(sql::connect(cluster.nodes[leader].pg(), PATIENCE).await.unwrap());
    }
    let migration =
        sessions[0].rows("CREATE TABLE slow AS SELECT 'geheim' FROM pg_sleep(3600)", 2 * PATIENCE);
    let checks = async {
        reports(&cluster, leader, "connections", "PostgreSQL is full").await;
        let metrics = cluster.get(leader, "/metrics").await.unwrap().body;
        assert!(
            metrics
                .lines()
                .any(|it| it.starts_with("hathi_client_connections_limit") && it.ends_with(" 10")),
            "{metrics}"
        );
        let is_listed = || async {
            let list = cluster.get(leader, "/transactions").await?.body;
            if list.contains("slow") { Ok(()) } else { Err(list) }
        };
        cluster.wait("an old transaction", is_listed).await;
        let (code, said) = cluster.run_ctl(leader, "switchover --force --json").await;
        assert!(code == 0 && !said.contains("geheim"), "{said}");
        assert!(said.contains(r#""activity":"CREATE TABLE slow""#), "{said}");
    };
    assert!(tokio::join!(migration, checks).0.is_err());
}

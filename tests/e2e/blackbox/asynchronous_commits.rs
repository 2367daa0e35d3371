//! Stored settings with which the commits of a synchronous cluster do not wait.

use super::faults::{all_are_synchronous, execute, has_no_problem, key, key_has, prepare, start};
use super::problems::{reports, shows};
use hathi_test_support::Cluster;
use serde_json::json;

async fn assert_forecast(cluster: &Cluster, published: &str, words: &str) {
    key_has(cluster, "status", &format!(r#""synchronous_commits":"{published}""#)).await;
    let (_, said) =
        cluster.run_ctl(1, &format!("explain --if-lost {}", cluster.nodes[0].name)).await;
    assert!(said.contains(words), "{said}\n{}", cluster.report());
}

/// Runs the statements that the advice of the primary's problem quotes, and waits for their effect.
async fn follow_advice(cluster: &Cluster) {
    let status = cluster.get(0, "/patroni").await.expect("the status").json();
    let advice = status["problems"][0]["advice"].as_str().expect("a problem");
    for statement in advice.split('`').skip(1).step_by(2) {
        execute(cluster, 0, statement).await;
    }
    has_no_problem(cluster, 0).await;
    assert_forecast(cluster, "all", "without lost commits").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_opt_out_is_named_with_its_repair() {
    let mut cluster =
        prepare(2, json!({"synchronous_mode": true, "fast_failover": "observe"})).await;
    start(&mut cluster).await;
    all_are_synchronous(&cluster).await;
    assert_forecast(&cluster, "all", "without lost commits").await;

    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION 'host=publisher' PUBLICATION shop WITH (connect = false)";
    execute(&cluster, 0, subscribe).await;
    let value = "SELECT subsynccommit FROM pg_subscription";
    shows(&cluster, 0, value, "on").await;
    cluster.logged(0, "ALTER SUBSCRIPTION feed SET (synchronous_commit = on)").await;
    execute(&cluster, 0, "ALTER SUBSCRIPTION feed SET (synchronous_commit = local)").await;
    reports(&cluster, 0, "asynchronous_commit", "the subscription feed of the database postgres")
        .await;
    assert_forecast(&cluster, "partial", "commits may be lost").await;
    let record = format!("members/{}", cluster.nodes[0].name);
    let obstacle = r#""obstacle":"synchronous_commit""#;
    assert!(!key(&cluster, &record).expect("its record").contains(obstacle));

    for statement in [
        "CREATE ROLE \"Bulk Loader\" LOGIN",
        "ALTER ROLE \"Bulk Loader\" SET synchronous_commit = 'NO'",
        "ALTER ROLE \"Bulk Loader\" IN DATABASE template1 SET synchronous_commit = 0",
        "ALTER DATABASE postgres SET synchronous_commit = local",
        "ALTER DATABASE template1 SET synchronous_commit = remote_write",
        "ALTER ROLE ALL SET synchronous_commit = off",
    ] {
        execute(&cluster, 0, statement).await;
    }
    reports(&cluster, 0, "asynchronous_commit", "all roles").await;
    key_has(&cluster, &record, obstacle).await;
    // The new session of the agent keeps the value of its database, even after the repair.
    let end_session =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'hathi'";
    execute(&cluster, 0, end_session).await;
    execute(&cluster, 0, "SELECT pg_reload_conf()").await;
    assert_forecast(&cluster, "partial", "commits may be lost").await;
    let (code, said) = cluster.run_ctl(1, "health").await;
    assert!(code == 1 && said.contains("ALTER SUBSCRIPTION feed"), "{code}: {said}");
    assert!(!said.contains("ALTER DATABASE template1"), "{said}");
    follow_advice(&cluster).await;

    execute(&cluster, 0, "ALTER ROLE CURRENT_USER SET synchronous_commit = on").await;
    execute(&cluster, 0, end_session).await;
    execute(&cluster, 0, "ALTER SYSTEM SET synchronous_commit = 'False'").await;
    execute(&cluster, 0, "SELECT pg_reload_conf()").await;
    reports(&cluster, 0, "asynchronous_commit", "by ALTER SYSTEM").await;
    assert_forecast(&cluster, "off", "local or off on the primary").await;
    follow_advice(&cluster).await;
}

//! Stored settings with which the commits of a synchronous cluster do not wait.

use super::comparison::prints;
use super::faults::{execute, has_no_problem};
use super::problems::{reports, shows};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::Cluster;
use hathi_test_support::fast_failover::{looks_armed, metric};

/// What the forecast says if the leader has published that all commits wait, that some do, and that none does.
const ALL: &str = "without lost commits";
const PARTIAL: &str = "some commits have not waited for a standby";
const OFF: &str = "local or off on the primary";

async fn assert_forecast(cluster: &Cluster, primary: usize, words: &str) {
    let explain = format!("explain --if-lost {}", cluster.nodes[primary].name);
    let said = prints(cluster, &explain, 0, words).await;
    assert_eq!(said.contains("commits may be lost"), words != ALL, "{said}");
}

/// Runs the statements that the advice of the primary's problem quotes, and waits for their effect.
async fn follow_advice(cluster: &Cluster, primary: usize) {
    let status = cluster.get(primary, "/patroni").await.expect("the status").json();
    let mut problems = status["problems"].as_array().into_iter().flatten();
    let problem = problems.find(|it| it["kind"] == "asynchronous_commit").expect("a problem");
    let advice = problem["advice"].as_str().expect("its advice");
    for statement in advice.split('`').skip(1).step_by(2) {
        execute(cluster, primary, statement).await;
    }
    has_no_problem(cluster, primary).await;
    assert_forecast(cluster, primary, ALL).await;
}

async fn each_opt_out_is_named_with_its_repair(test: &mut NetworkTest) -> Expected {
    let (cluster, primary) = (&test.cluster, test.primary);
    assert_forecast(cluster, primary, ALL).await;

    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION 'host=publisher' PUBLICATION shop WITH (connect = false)";
    execute(cluster, primary, subscribe).await;
    let value = "SELECT subsynccommit FROM pg_subscription";
    shows(cluster, primary, value, "on").await;
    cluster.logged(primary, "ALTER SUBSCRIPTION feed SET (synchronous_commit = on)").await;
    execute(cluster, primary, "ALTER SUBSCRIPTION feed SET (synchronous_commit = local)").await;
    reports(
        cluster,
        primary,
        "asynchronous_commit",
        "the subscription feed of the database postgres",
    )
    .await;
    assert_forecast(cluster, primary, PARTIAL).await;
    assert_eq!(looks_armed(cluster).await, Ok(primary));

    for statement in [
        "CREATE ROLE \"Bulk Loader\" LOGIN",
        "ALTER ROLE \"Bulk Loader\" SET synchronous_commit = 'NO'",
        "ALTER ROLE \"Bulk Loader\" IN DATABASE template1 SET synchronous_commit = 0",
        "ALTER DATABASE postgres SET synchronous_commit = local",
        "ALTER DATABASE template1 SET synchronous_commit = remote_write",
        "ALTER ROLE ALL SET synchronous_commit = off",
    ] {
        execute(cluster, primary, statement).await;
    }
    reports(cluster, primary, "asynchronous_commit", "all roles").await;
    let obstacle = r#"obstacle="synchronous_commit""#;
    cluster
        .wait(obstacle, || metric(cluster, primary, "hathi_fast_failover_armed", obstacle))
        .await;
    // The new session of the agent keeps the value of its database, even after the repair.
    let end_session =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'hathi'";
    execute(cluster, primary, end_session).await;
    execute(cluster, primary, "SELECT pg_reload_conf()").await;
    assert_forecast(cluster, primary, PARTIAL).await;
    let (code, said) = cluster.run_ctl(1, "health").await;
    assert!(code == 1 && said.contains("ALTER SUBSCRIPTION feed"), "{code}: {said}");
    assert!(!said.contains("ALTER DATABASE template1"), "{said}");
    follow_advice(cluster, primary).await;

    execute(cluster, primary, "ALTER ROLE CURRENT_USER SET synchronous_commit = on").await;
    execute(cluster, primary, end_session).await;
    execute(cluster, primary, "ALTER SYSTEM SET synchronous_commit = 'False'").await;
    execute(cluster, primary, "SELECT pg_reload_conf()").await;
    reports(cluster, primary, "asynchronous_commit", "by ALTER SYSTEM").await;
    assert_forecast(cluster, primary, OFF).await;
    follow_advice(cluster, primary).await;

    for statement in [
        "ALTER SUBSCRIPTION feed SET (slot_name = NONE)",
        "DROP SUBSCRIPTION feed",
        "DROP ROLE \"Bulk Loader\"",
        "ALTER ROLE CURRENT_USER RESET synchronous_commit",
        "ALTER DATABASE template1 RESET synchronous_commit",
    ] {
        execute(cluster, primary, statement).await;
    }
    Expected::CALM
}

steps! {
    full: each_opt_out_is_named_with_its_repair;
}

//! The new session that the agent opens now and then.

use super::node::{Node, eventually};
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::problem::ProblemKind;

/// Observes until a problem of this kind has these words, and returns the next observation.
async fn reports(node: &Node, kind: ProblemKind, words: &str) -> Observation {
    eventually(words, async || {
        let problems = node.pg.known_problems(&node.observe().await);
        problems.iter().any(|problem| problem.kind == kind && problem.what.contains(words))
    })
    .await;
    node.observe().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_session_finds_what_the_old_one_does_not() {
    let node = Node::primary("alpha").await;
    node.observe().await;
    let client = node.client().await;
    let alter_system = async |change: &str| {
        client.simple_query(&format!("ALTER SYSTEM {change}")).await.unwrap();
        client.simple_query("SELECT pg_reload_conf()").await.unwrap();
    };
    client.simple_query("SET default_transaction_read_only = off").await.unwrap();

    // Each login ends with an ordinary error.
    alter_system("SET session_preload_libraries = 'absent_library'").await;
    let seen = reports(&node, ProblemKind::Sessions, "absent_library").await;
    assert!(seen.refuses_sessions, "{seen:?}");
    assert!(matches!(seen.server, ServerStatus::Primary { .. }), "the old session works");

    alter_system("SET default_transaction_read_only = on").await;
    alter_system("RESET session_preload_libraries").await;
    let seen = reports(&node, ProblemKind::ReadOnly, "ALTER SYSTEM").await;
    assert!(!seen.refuses_sessions, "{seen:?}");
}

/// A cause that all members share, or that only the agent meets, leaves the server in service, and the next
/// agent can still observe it.
#[tokio::test(flavor = "multi_thread")]
async fn a_replicated_cause_takes_no_server_out_of_service() {
    let check = async |statement: &str, words: &str| {
        let node = Node::primary("alpha").await;
        node.observe().await;
        node.sql(&format!("{statement}; SELECT pg_reload_conf()")).await;
        let seen = reports(&node, ProblemKind::Sessions, words).await;
        assert!(!seen.refuses_sessions, "{statement}: {seen:?}");
        node.another_agent().observe().await.server
    };
    let (of_role, of_all, _) = tokio::join!(
        check("ALTER ROLE postgres SET session_preload_libraries = absent", "ALTER ROLE"),
        check("ALTER ROLE ALL SET local_preload_libraries = absent", "ALTER ROLE"),
        check(
            "UPDATE pg_class SET relfilenode = 4000000000 WHERE relname = 'pg_namespace_nspname_index'",
            "only its own database"
        ),
    );
    for server in [of_role, of_all] {
        assert!(matches!(server, ServerStatus::Primary { .. }), "{server:?}");
    }
}

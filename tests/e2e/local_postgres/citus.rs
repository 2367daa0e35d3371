//! What a member of a Citus group does on its server, as far as that needs no extension.

use super::node::{Node, soon, stop};
use hathi_config::{Address, CitusSection};
use hathi_dcs::CitusGroup;
use hathi_model::effects::{StartMode, StopMode};
use hathi_model::ports::Postgres;
use hathi_postgres::settings::citus::CitusSettings;

/// The timeouts reach the server, and only a primary hides the slots of Citus.
#[tokio::test(flavor = "multi_thread")]
async fn the_session_and_the_slots_of_a_group() {
    const SLOT: &str = "citus_shard_move_slot_2_10_7";
    let node = Node::primary("alpha").await;
    assert!(node.pg.supervisor.open_citus_session(None, None, soon()).await.is_err(), "no group");
    node.sql("CREATE DATABASE app").await;
    node.sql("ALTER DATABASE app SET statement_timeout = '1min'").await;
    node.sql("ALTER DATABASE app SET synchronous_commit = remote_write").await;
    stop(&node, StopMode::Fast, false, None).await;
    node.change(|settings| {
        settings.parameters.insert("wal_level".into(), "logical".into());
        settings.citus = Some(CitusSettings {
            section: CitusSection { group: CitusGroup(1), database: "app".into() },
            address: Address { host: "127.0.0.1".into(), port: settings.port },
            tcp_timeout_ms: 1000,
            admits_by_certificate: false,
        });
    });
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();

    let session = node.pg.supervisor.open_citus_session(None, None, soon()).await.unwrap();
    for (name, expected) in [
        ("application_name", "hathi citus"),
        ("statement_timeout", "0"),
        ("synchronous_commit", "remote_write"),
        (
            "citus.node_conninfo",
            "tcp_user_timeout=1000 keepalives_idle=1 keepalives_interval=1 sslmode=require",
        ),
    ] {
        let row = session.row(&format!("SHOW {name}"), soon()).await.unwrap();
        assert_eq!(row.get(0), Some(expected), "{name}");
    }

    let sql = format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'pgoutput')");
    session.run(&sql, soon()).await.unwrap();
    drop(session);
    let is_seen = async || node.observe().await.slots.iter().any(|slot| slot.name == SLOT);
    // A new start, because an observation may reuse a recent answer.
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
    assert!(!is_seen().await);
    stop(&node, StopMode::Fast, false, None).await;
    node.pg.start(StartMode::AsStandby(None), soon()).await.unwrap();
    assert!(is_seen().await);
}

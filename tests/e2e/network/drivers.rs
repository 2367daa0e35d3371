//! The strings of `hathi ctl dsn --driver`, each with its real driver. A client keeps its session, connects again after an
//! error, and has only the time limits that the command advises. The programs are in `tests/services/drivers`.

use super::network_test::options;
use super::on_machines;
use hathi_test_support::etcd::cache_dir;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::floating_address::{ADDRESS, start_router};
use hathi_test_support::process::{Process, tail};
use hathi_test_support::{Cluster, ClusterOptions, Network, Store, sql};
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const DRIVERS: [&str; 5] = ["asyncpg", "libpq", "pgjdbc", "pgx", "tokio-postgres"];

async fn start_client(cluster: &Cluster, driver: &str) -> Option<Process> {
    // The string names a file of that node, and the death of a node ends each process that does so.
    let (code, said) = cluster.run_ctl(2, &format!("dsn --driver {driver}")).await;
    assert!(code == 0 && said.contains("sslmode="), "{said}");
    // Twice 60 seconds would be all of a test's patience (tests/upstream/pgjdbc-tls-doubles-timeout.sh).
    assert_eq!(said.contains("twice that time"), driver == "pgjdbc", "{said}");
    let dsn = said.lines().next().unwrap().replace("socketTimeout=60", "socketTimeout=10");
    let (insert, built) =
        (format!("INSERT INTO writers VALUES ('{driver}')"), cache_dir().join("client-drivers"));
    let (program, words) = match driver {
        "libpq" | "asyncpg" => (built.join("python/bin/python"), vec!["writer.py", driver]),
        "pgjdbc" => ("java".into(), vec!["-cp", ".:usr/share/java/*", "Writer"]),
        "pgx" => (built.join("pgx"), Vec::new()),
        _ => {
            hathi_tasks::spawn(write_with_tokio_postgres(dsn, insert));
            return None;
        }
    };
    let mut command = Command::new(program);
    command.args(words).args([dsn, insert]).current_dir(built).env("HOME", cluster.dir());
    command.env("PGUSER", sql::SUPERUSER).env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
    Some(Process::start(command, &cluster.dir().join(format!("{driver}.log"))))
}

async fn write_with_tokio_postgres(dsn: String, insert: String) {
    let mut session: Option<sql::Session> = None;
    loop {
        match &session {
            Some(open) if open.client.batch_execute(&insert).await.is_ok() => {}
            _ => session = sql::connect_by_string(&dsn).await.ok(),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until each of these drivers has written on one of these nodes.
async fn wait_for_rows(cluster: &Cluster, nodes: &[usize], drivers: &[&str]) {
    let query = "SELECT string_agg(DISTINCT driver, ' ') FROM writers WHERE server = pg_postmaster_start_time()";
    for driver in drivers {
        let probe = || async {
            for node in nodes {
                if sql::value(cluster.nodes[*node].pg(), query)
                    .await
                    .is_ok_and(|it| it.contains(driver))
                {
                    return Ok(());
                }
            }
            Err(tail(&cluster.dir().join(format!("{driver}.log")), 5))
        };
        cluster.wait(&format!("a row of {driver} on {nodes:?}"), probe).await;
    }
}

async fn switch_over(cluster: &Cluster, to: usize) {
    if cluster.wait("standbys that may take over", || looks_ready(cluster)).await != to {
        let (code, said) = cluster
            .run_ctl(0, &format!("switchover --force --candidate {}", cluster.nodes[to].name))
            .await;
        assert_eq!(code, 0, "{said}");
    }
    cluster.wait("standbys that may take over", || looks_ready(cluster)).await;
}

/// The first host of the list is the one that dies.
async fn follow_primary(
    network: Arc<Network>,
    floating_address: Option<IpAddr>,
    survivors: &[&str],
) {
    let mut cluster =
        Cluster::start(ClusterOptions { floating_address, ..options(&network, Store::Raft) }).await;
    let mut processes = Vec::from_iter(
        (0..3).filter(|_| floating_address.is_some()).map(|i| start_router(&cluster, i)),
    );
    switch_over(&cluster, 1).await;
    let table =
        "CREATE TABLE writers (driver text, server timestamptz DEFAULT pg_postmaster_start_time())";
    sql::query(cluster.nodes[1].pg(), table).await.unwrap();
    for driver in DRIVERS {
        processes.extend(start_client(&cluster, driver).await);
    }
    wait_for_rows(&cluster, &[1], &DRIVERS).await;
    switch_over(&cluster, 0).await;
    wait_for_rows(&cluster, &[0], &DRIVERS).await;
    cluster.power_off(0);
    wait_for_rows(&cluster, &[1, 2], survivors).await;
}

#[test]
fn each_driver_follows_a_list_of_members() {
    on_machines(3, |network| follow_primary(network, None, &DRIVERS[1..]));
}

#[test]
fn each_driver_follows_the_floating_address() {
    on_machines(3, |network| follow_primary(network, Some(ADDRESS), &DRIVERS));
}

//! Slots, subscriptions and receivers of WAL in an upgrade and in a restore. The statements are those of docs/consumers.md.

use super::backup_tools::{
    attempt, execute, make_directory, replication_url, run, take_base_backup, words, write_program,
};
use super::options;
use super::restore::{command, now};
use super::upgrade::{is_refused, request, upgrade};
use hathi_test_support::process::Process;
use hathi_test_support::{Cluster, ClusterOptions, Store, sql, yaml};
use serde_json::json;

const CARRY_OVER: &str = "Carry a subscription over from PostgreSQL 16 or older";
const COPY_AGAIN: &str = "Copy the tables of a subscription again";
const LOST_SLOT: &str = "Start the consumer of a lost slot again";
const RECEIVER: &str = "Start a receiver of WAL again";

/// A server that has three tables without a key, so that a row can arrive twice, and publishes each.
#[derive(Clone, Copy)]
struct Server<'a> {
    cluster: &'a Cluster,
    node: usize,
}

impl<'a> Server<'a> {
    async fn leader_of(cluster: &'a Cluster) -> Self {
        let server = Self { cluster, node: cluster.healthy().await };
        for table in ["notes", "orders", "prices"] {
            server.run(&format!("CREATE TABLE {table} (n int)")).await;
            server.run(&format!("CREATE PUBLICATION {table} FOR TABLE {table}")).await;
        }
        server
    }

    /// Runs each statement in a transaction of its own.
    async fn run(self, statements: &str) {
        for text in statements.split(';').filter(|text| !text.trim().is_empty()) {
            let done = sql::query(self.cluster.nodes[self.node].pg(), text).await;
            done.unwrap_or_else(|why| panic!("{text}: {why}\n{}", self.cluster.report()));
        }
    }

    /// Waits until the query has a value, and returns it.
    async fn value(self, query: &str) -> String {
        self.cluster.wait(query, || sql::value(self.cluster.nodes[self.node].pg(), query)).await
    }

    async fn has_rows(self, table: &str, rows: &str) {
        let all = "string_agg(n::text, ' ' ORDER BY n)";
        self.value(&format!("SELECT 1 FROM {table} HAVING {all} = '{rows}'")).await;
    }

    fn connection(self) -> String {
        let place = self.cluster.nodes[self.node].pg();
        format!("postgres://{}:{}@{place}/postgres", sql::SUPERUSER, sql::SUPERUSER_PASSWORD)
    }

    /// Subscribes to a table under its name, and waits until the table is copied.
    async fn subscribe(self, publisher: Server<'_>, table: &str, options: &str) {
        let from = publisher.connection();
        self.run(&format!(
            "CREATE SUBSCRIPTION {table} CONNECTION '{from}' PUBLICATION {table} {options}"
        ))
        .await;
        self.value("SELECT 1 FROM pg_subscription_rel HAVING bool_and(srsubstate = 'r')").await;
    }
}

/// Returns an example of the page, for the subscription to this table.
fn example(section: &str, number: usize, publisher: Server<'_>, table: &str) -> String {
    let page =
        std::fs::read_to_string(crate::checkout().join("docs/consumers.md")).expect("the page");
    let text = page.split("\n## ").find(|text| text.starts_with(section)).expect(section);
    let (text, _) =
        text.split("```sql\n").nth(number).and_then(|it| it.split_once("```")).expect("an example");
    let text =
        ["orders", "feed", "shop"].iter().fold(text.to_owned(), |text, it| text.replace(it, table));
    text.replace("host=publisher", &publisher.connection())
}

fn logical(nodes: usize) -> ClusterOptions {
    // With the embedded store, two members would need a witness.
    let mut options = options(if nodes == 1 { Store::Raft } else { Store::Etcd { members: 1 } });
    options.nodes = nodes;
    options.dcs = json!({"postgresql": {"parameters": {"wal_level": "logical", "wal_retrieve_retry_interval": "500ms"}}});
    options
}

fn assert_has(printed: &str, texts: &[&str]) {
    for text in texts {
        assert!(printed.contains(text), "{text:?} is not in {printed}");
    }
}

/// With the steps of the page no row is doubled or missed.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_subscription_is_carried_over_a_major_upgrade() {
    let (cluster, outside) = (Cluster::start(logical(1)).await, Cluster::start(logical(1)).await);
    let (own, other) = (Server::leader_of(&cluster).await, Server::leader_of(&outside).await);
    other.run("INSERT INTO prices VALUES (1)").await;
    own.subscribe(other, "prices", "").await;
    other.run("INSERT INTO prices VALUES (2)").await;
    own.has_rows("prices", "1 2").await;
    is_refused(&cluster, &request(17, ""), &["subscription prices", "nothing was changed"]).await;

    let step = |number| example(CARRY_OVER, number, other, "prices");
    own.run(&step(1)).await;
    let position = own.value(&step(2)).await;
    own.run(&step(3)).await;
    other.run("INSERT INTO prices VALUES (3)").await;
    upgrade(&cluster, 17, "").await;
    own.run(&step(4).replace("0/617070", &position)).await;
    other.run("INSERT INTO prices VALUES (4)").await;
    own.has_rows("prices", "1 2 3 4").await;
}

/// The standby has the failover slot at the moment of the success, and both directions go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_major_upgrade_waits_for_the_failover_slot_from_18_to_19() {
    // Commits need one standby besides the one that is held back.
    let mut options = logical(3).postgresql(18);
    let parameters = json!({"hot_standby_feedback": "on", "sync_replication_slots": "on"});
    yaml::merge(&mut options.dcs, &json!({"postgresql": {"parameters": parameters}}));
    let cluster = Cluster::start(options).await;
    let outside = Cluster::start(logical(1).postgresql(18)).await;
    let (own, other) = (Server::leader_of(&cluster).await, Server::leader_of(&outside).await);
    own.subscribe(other, "prices", "").await;
    other.subscribe(own, "orders", "WITH (failover)").await;
    other.subscribe(own, "notes", "").await;
    own.run("INSERT INTO orders VALUES (1)").await;
    other.run("INSERT INTO prices VALUES (1)").await;
    own.has_rows("prices", "1").await;
    let standby = &cluster.nodes[(own.node + 1) % 3];
    let copies = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'orders' AND NOT temporary";
    let has_copy = || async {
        own.run("SELECT pg_log_standby_snapshot()").await;
        sql::value(standby.pg(), "SELECT pg_reload_conf()").await?;
        sql::value(standby.pg(), copies).await
    };
    cluster.wait("the copy of the slot", has_copy).await;
    let holds_back = request(19, &format!("--hold-back {}", standby.name));
    is_refused(&cluster, &holds_back, &["after a rollback the subscription prices"]).await;

    own.run("ALTER SUBSCRIPTION prices DISABLE").await;
    other.run("INSERT INTO prices VALUES (2)").await;
    let printed = upgrade(&cluster, 19, "").await;
    assert_eq!(execute(&cluster, (own.node + 1) % 3, copies).await, "1");
    assert_has(
        &printed,
        &["failover slot orders", "is kept", "prices in the database postgres stays disabled"],
    );
    own.run("ALTER SUBSCRIPTION prices ENABLE; INSERT INTO orders VALUES (2)").await;
    own.has_rows("prices", "1 2").await;
    other.has_rows("orders", "1 2").await;
    own.run("INSERT INTO notes VALUES (1)").await;
    other.has_rows("notes", "1").await;
}

/// Starts `pg_receivewal` with a new slot and an empty directory, and waits until it streams.
async fn start_receiver(server: Server<'_>, directory: &str) -> Process {
    server.run(&example(RECEIVER, 1, server, "orders")).await;
    let cluster = server.cluster;
    let mut receiver = std::process::Command::new(format!("{}/pg_receivewal", yaml::bin_dir()));
    receiver
        .args(["--no-loop", "--slot=barman", "--directory"])
        .arg(make_directory(cluster, directory));
    receiver.arg(format!("--dbname={}", replication_url(cluster, server.node)));
    let receiver = Process::start(receiver, &cluster.dir().join(format!("{directory}.log")));
    let streams = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'pg_receivewal' AND state = 'streaming'";
    server.value(streams).await;
    receiver
}

/// Starts one node with a method of restore, after which the archive fails until `notes/fails` is removed.
async fn restorable_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(logical(1)).await;
    let dir = cluster.dir().display().to_string();
    for name in ["archive", "backups", "notes"] {
        make_directory(&cluster, name);
    }
    let script = format!(
        "#!/bin/sh -e\ncp -a {dir}/backups/base $HATHI_RESTORE_DIRECTORY\ntouch {dir}/notes/fails\n"
    );
    write_program(&cluster.dir().join("method"), &script);
    let (fetch, archive) = (
        format!("cp {dir}/archive/%f %p"),
        format!("test ! -e {dir}/notes/fails && cp %p {dir}/archive/%f"),
    );
    let change = json!({
        "bootstrap": {"mine": {"command": format!("{dir}/method"), "recovery_conf": {"restore_command": fetch}}},
        "postgresql": {"parameters": {"archive_mode": "on", "archive_command": archive}}
    });
    cluster.change_file(0, |file| yaml::merge(file, &change));
    cluster.start_agent(0);
    cluster
}

/// The plan of a restore names all that depends on the data, an archive that fails is no success, and with the steps of
/// the page every copy is right again.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_consumers_of_a_restored_cluster_start_again() {
    let (cluster, outside) = (restorable_cluster().await, Cluster::start(logical(1)).await);
    let (own, other) = (Server::leader_of(&cluster).await, Server::leader_of(&outside).await);
    // The slot must be younger than the publication.
    let slots = json!({"slots": {"orders": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}}});
    let declared = cluster.send(0, "PATCH", "/config", slots).await.expect("an answer");
    assert_eq!(declared.status, 200, "{}", declared.body);
    let has_slot = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'orders' AND confirmed_flush_lsn IS NOT NULL";
    own.value(has_slot).await;
    other.subscribe(own, "orders", "WITH (create_slot = false)").await;
    own.subscribe(other, "prices", "").await;
    let _first = start_receiver(own, "wal-1").await;
    take_base_backup(&cluster, 0).await;
    let insert = async |row: u32| {
        own.run(&format!("INSERT INTO orders VALUES ({row})")).await;
        other.run(&format!("INSERT INTO prices VALUES ({row})")).await;
    };
    insert(1).await;
    own.has_rows("prices", "1").await;
    let time = now(&cluster, 0).await;
    insert(2).await;
    own.has_rows("prices", "1 2").await;
    other.has_rows("orders", "1 2").await;

    let restore = command(&cluster, &format!("--time {time} --force"));
    let printed = attempt(&cluster, &restore, "").await.expect_err("the archive fails");
    let (plan, end) = printed.split_once("The restore has begun").expect(&printed);
    assert_has(
        plan,
        &["slot barman", "\"pg_receivewal\"", "accept-loss --slot orders", "subscription prices"],
    );
    assert_has(end, &["is not as safe as before", "fails to archive its WAL"]);
    assert!(!printed.contains("Success"), "{printed}");
    std::fs::remove_file(cluster.dir().join("notes/fails")).expect("a switch");
    assert_has(&run(&cluster, &command(&cluster, ""), "").await, &["Success"]);
    let archived = std::fs::read_dir(cluster.dir().join("archive")).expect("the archive").flatten();
    let names: Vec<String> =
        archived.map(|it| it.file_name().to_string_lossy().into_owned()).collect();
    assert!(names.iter().any(|name| name.len() == 24 && name.starts_with("00000002")), "{names:?}");

    assert_eq!(execute(&cluster, 0, "SELECT subenabled FROM pg_subscription").await, "f");
    own.run(&example(COPY_AGAIN, 1, other, "prices")).await;
    other.run(&example(LOST_SLOT, 1, own, "orders")).await;
    let (program, file) = (cluster.hathi().display(), cluster.nodes[0].yaml());
    let accept = format!("{program} ctl -c {} accept-loss --slot orders", file.display());
    run(&cluster, &words(&accept), "y\n").await;
    own.value(has_slot).await;
    other
        .run(&example(LOST_SLOT, 2, own, "orders").replace(';', " WITH (create_slot = false)"))
        .await;
    insert(3).await;
    own.has_rows("prices", "1 2 3").await;
    other.has_rows("orders", "1 3").await;
    start_receiver(own, "wal-2").await;
}

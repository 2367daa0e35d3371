//! What uses a shared cluster besides its writers: HAProxy with its router, and through it a reader, the consumer of a
//! slot, and a subscriber.

use super::stage::MAJOR;
use crate::network::network_test::NetworkTest;
use hathi_test_support::process::{Process, tail};
use hathi_test_support::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use hathi_test_support::writers::{LastRow, TABLE, table_definition};
use hathi_test_support::{Cluster, Router, neighbours, osuser, postgresql};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Ports in the hub: HAProxy's for writes, as `hathi route` writes it, and the subscriber's.
const BALANCER: u16 = 5000;
const SUBSCRIBER: u16 = 5433;
/// The pause between two reads, and the time limit of one.
const PAUSE: Duration = Duration::from_millis(100);
const READ_LIMIT: Duration = Duration::from_secs(5);

/// The declarations of the slots that the consumer and the subscriber read.
pub fn slots() -> Value {
    let slot = |plugin| json!({"type": "logical", "database": "postgres", "plugin": plugin});
    json!({"consumer": slot("test_decoding"), "subscriber": slot("pgoutput")})
}

/// What the reader has seen.
#[derive(Clone, Debug, Default)]
pub struct Reads {
    pub current: u64,
    /// The confirmed rows that a later read did not find.
    pub stale: Vec<u64>,
}

pub struct Clients {
    reads: Arc<Mutex<Reads>>,
    /// What the consumer has received.
    changes: PathBuf,
    router: Router,
    /// HAProxy, the consumer and the subscriber.
    programs: [Process; 3],
}

impl Clients {
    pub async fn start(test: &NetworkTest) -> Self {
        let cluster = &test.cluster;
        let dir = cluster.dir().join("clients");
        std::fs::create_dir(&dir).expect("a directory");
        osuser::give(&dir);
        let haproxy = start_haproxy(cluster, &dir);
        let router =
            Router::start(cluster, &json!({"haproxy": {"socket": dir.join("admin.sock")}}));
        let server = format!(
            "host=127.0.0.1 port={BALANCER} dbname=postgres user={SUPERUSER} password={SUPERUSER_PASSWORD}"
        );
        let shell = |name: &str, code: String| {
            let mut command = Command::new("sh");
            let path = format!("{}:/usr/bin:/bin", postgresql::programs(MAJOR).display());
            command.args(["-c", &code]).current_dir(&dir).env_clear().env("PATH", path);
            Process::start(command, &dir.join(name).with_extension("log"))
        };
        // Both would pause for five seconds before they connect again.
        let consumer = shell(
            "consumer",
            format!(
                "while :; do pg_recvlogical -d '{server}' -S consumer --start --no-loop -F 1 -s 1 -f changes; sleep 0.5; done"
            ),
        );
        let subscriber = shell(
            "subscriber",
            format!(
                "initdb -N -A trust -U {SUPERUSER} --wal-segsize 1 subscriber && exec postgres -D subscriber \
                 -p {SUBSCRIBER} -k '' -B 16MB -c wal_retrieve_retry_interval=500ms"
            ),
        );
        let subscribe = format!(
            "CREATE SUBSCRIPTION subscriber CONNECTION '{server}' PUBLICATION rows \
             WITH (create_slot = false, copy_data = false)"
        );
        let definition = table_definition();
        cluster.wait("the subscriber", || sql::query(SUBSCRIBER, &definition)).await;
        cluster.wait("the balancer", || sql::query(BALANCER, "SELECT")).await;
        sql::query(SUBSCRIBER, &subscribe).await.expect("a subscription");

        let reads = Arc::<Mutex<Reads>>::default();
        tokio::spawn(read(test.writers.last_row(), reads.clone()));
        let programs = [haproxy, consumer, subscriber];
        Self { reads, changes: dir.join("changes"), router, programs }
    }

    pub fn reads(&self) -> Reads {
        self.reads.lock().expect("the reader does not panic").clone()
    }

    /// Returns the rows that the consumer has received.
    pub fn consumed(&self) -> HashSet<u64> {
        let changes = std::fs::read_to_string(&self.changes).unwrap_or_default();
        let insert = format!("table public.{TABLE}: INSERT: id[bigint]:");
        let id = |line: &str| line.strip_prefix(&insert)?.split_once(' ')?.0.parse().ok();
        changes.lines().filter_map(id).collect()
    }

    /// Returns the rows from `first` on that the subscriber has.
    pub async fn subscribed(&self, first: u64) -> Result<HashSet<u64>, String> {
        let query = format!("SELECT id FROM {TABLE} WHERE id >= {first}");
        Ok(sql::query(SUBSCRIBER, &query)
            .await?
            .into_iter()
            .flatten()
            .flatten()
            .flat_map(|id| id.parse())
            .collect())
    }

    /// The last lines of the clients' logs, for the report of a failure.
    pub fn report(&self) -> String {
        let logs = self.programs.iter().chain([&self.router.process]).map(Process::log);
        logs.map(|log| format!("--- {}\n{}\n", log.display(), tail(log, 12))).collect()
    }
}

/// Starts HAProxy with the configuration that `hathi route` prints, but for its user, its log and its directory.
fn start_haproxy(cluster: &Cluster, dir: &Path) -> Process {
    let node = &cluster.nodes[0];
    let mut print = Command::new(cluster.hathi());
    print.args(["route", "--config", "haproxy", "--cacert"]).args(node.authority());
    let printed = print.arg(format!("https://{}", node.rest())).output().expect("hathi route");
    assert!(printed.status.success(), "{printed:?}");
    let text =
        String::from_utf8_lossy(&printed.stdout).replace("/run/haproxy", &dir.to_string_lossy());
    let is_kept =
        |line: &&str| !matches!(line.split_whitespace().next(), Some("user" | "group" | "log"));
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, String::from_iter(text.split_inclusive('\n').filter(is_kept)))
        .expect("a file");
    let mut command = Command::new(neighbours::HAPROXY.path());
    command.arg("-f").arg(file);
    Process::start(command, &dir.join("haproxy.log"))
}

/// Asks the balancer's port for writes, again and again, for the row that was confirmed last.
async fn read(last_row: LastRow, reads: Arc<Mutex<Reads>>) {
    loop {
        tokio::time::sleep(PAUSE).await;
        let Ok(session) = sql::connect(BALANCER, READ_LIMIT).await else { continue };
        while let Some(row) = last_row.get() {
            let query = format!("SELECT FROM {TABLE} WHERE id = {}", row.id);
            let Ok(found) = session.rows(&query, READ_LIMIT).await else { break };
            {
                let mut reads = reads.lock().expect("the audit does not panic with it");
                if found.is_empty() { reads.stale.push(row.id) } else { reads.current += 1 }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

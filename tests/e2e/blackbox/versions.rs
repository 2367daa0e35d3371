//! The same short life of a cluster on every major version of PostgreSQL. What happened there must be what the
//! table in docs/internals/postgresql-versions.md says; `UPDATE_VERSIONS=1` writes the table.

use super::options;
use hathi_test_support::process::signal_pid;
use hathi_test_support::{Cluster, Store, sql};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One row of the table for one version: the subject, and what this version does.
type TableCell = (&'static str, String);

const MAJORS: [u32; 7] = [13, 14, 15, 16, 17, 18, 19];

/// Makes one test for each major version: they run in parallel, and a failure names the version.
macro_rules! on_each_version {
    ($($name:ident = $major:literal),* $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            compare_with_table($major, &life_of_a_cluster($major).await);
        })*
    };
}

on_each_version! {
    postgresql_13 = 13,
    postgresql_19 = 19,
}

/// The versions between the oldest and the newest.
mod long {
    use super::*;

    on_each_version! {
        postgresql_14 = 14,
        postgresql_15 = 15,
        postgresql_16 = 16,
        postgresql_17 = 17,
        postgresql_18 = 18,
    }
}

/// What a version does by itself, as its server reports it.
const BY_ITSELF: [(&str, &str); 6] = [
    (
        "`wal_level` that a logical slot needs",
        "CASE WHEN current_setting('effective_wal_level', true) IS NULL THEN 'logical' ELSE 'replica' END",
    ),
    (
        "A new `restore_command` takes effect",
        "(SELECT CASE context WHEN 'sighup' THEN 'at once' ELSE 'after a restart' END \
         FROM pg_settings WHERE name = 'restore_command')",
    ),
    (
        "`max_locks_per_transaction`, unless configured",
        "current_setting('max_locks_per_transaction')",
    ),
    (
        "PostgreSQL itself can copy logical slots to standbys (`sync_replication_slots`)",
        "CASE WHEN current_setting('sync_replication_slots', true) IS NULL THEN 'no' ELSE 'yes' END",
    ),
    (
        "PostgreSQL can drop slots that nothing reads (`idle_replication_slot_timeout`)",
        "CASE WHEN current_setting('idle_replication_slot_timeout', true) IS NULL THEN 'no' ELSE 'yes' END",
    ),
    ("Format of `pg_control`", "(SELECT pg_control_version::text FROM pg_control_system())"),
];

/// A cluster of two, which this test leads through everything that a cluster must survive.
struct Life {
    cluster: Cluster,
    leader: usize,
    /// The last row that was written.
    written: u32,
}

async fn life_of_a_cluster(major: u32) -> Vec<TableCell> {
    let mut options = options(Store::Etcd { members: 1 }).postgresql(major);
    options.nodes = 2;
    // A logical slot of 19 needs no other level.
    let level = if major < 19 { "logical" } else { "replica" };
    options.dcs = json!({
        // A standby might take over from the killed server, which is to start again in place.
        "fast_failover": "off",
        "postgresql": {"parameters": {"wal_level": level, "wal_retrieve_retry_interval": "500ms"}},
    });
    let cluster = Cluster::start(options).await;
    let leader = cluster.leader().await.expect("a leader");
    let mut life = Life { cluster, leader, written: 0 };
    let mut cells = Vec::new();
    let mut done = |subject: &'static str| cells.push((subject, "yes".to_owned()));

    life.sql(leader, "CREATE TABLE told (n int PRIMARY KEY)").await;
    life.synchronous().await;
    done("A cluster starts, with a synchronous standby");
    life.switch_over().await;
    done("Switchover: a reader of a logical slot misses no row");
    life.crash().await;
    done("Killed server: it starts again in place, with every row");
    life.diverge().await;
    done("Failover: a former primary with other data returns by `pg_rewind`");
    // The order that PostgreSQL alone would not survive.
    let (leader, standby) = (life.leader, life.standby());
    life.limit(120, &[leader, standby]).await;
    life.limit(50, &[standby, leader, standby]).await;
    done("`max_connections` is raised and lowered, whichever member restarts first");
    life.reinitialize().await;
    done("A standby is copied again (`reinitialize`)");
    for (subject, query) in BY_ITSELF {
        cells.push((subject, life.sql(life.leader, &format!("SELECT {query}")).await));
    }
    cells
}

impl Life {
    fn standby(&self) -> usize {
        1 - self.leader
    }

    /// Runs a statement on a node. Returns the first value; empty if there is none.
    async fn sql(&self, node: usize, statement: &str) -> String {
        let rows = sql::query(self.cluster.nodes[node].pg(), statement).await;
        let rows =
            rows.unwrap_or_else(|why| panic!("{statement}: {why}\n{}", self.cluster.report()));
        rows.into_iter().flatten().flatten().next().unwrap_or_default()
    }

    /// Sends a request, and sends it again while the member does other work, such as copying slots.
    async fn request(&self, node: usize, method: &str, path: &str, body: Value) {
        let sent = || async {
            let answer = self.cluster.send(node, method, path, body.clone()).await?;
            let is_busy = answer.body.contains("already in progress");
            if is_busy { Err(answer.body) } else { Ok(answer) }
        };
        let answer = self.cluster.wait(path, sent).await;
        assert_eq!(answer.status, 200, "{path}: {}\n{}", answer.body, self.cluster.report());
    }

    /// Waits until this query gives `expected` on the node.
    async fn until(&self, node: usize, query: &str, expected: &str) {
        let what = format!("{query} = {expected:?} on {}", self.cluster.nodes[node].name);
        let probe = || async {
            match sql::value(self.cluster.nodes[node].pg(), query).await? {
                value if value == expected => Ok(()),
                other => Err(other),
            }
        };
        self.cluster.wait(&what, probe).await;
    }

    /// Waits until the cluster is whole again, still or now with this leader.
    async fn settled(&mut self, leader: usize) {
        assert_eq!(self.cluster.healthy().await, leader, "{}", self.cluster.report());
        self.leader = leader;
    }

    /// Waits until the standby is synchronous, for PostgreSQL and for the cluster.
    async fn synchronous(&self) {
        self.until(self.leader, "SELECT sync_state FROM pg_stat_replication", "quorum").await;
        let listed = || async {
            let answer = self.cluster.get(self.standby(), "/quorum").await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.body) }
        };
        self.cluster.wait("a synchronous standby", listed).await;
    }

    async fn write(&mut self, rows: u32) {
        let (first, last) = (self.written + 1, self.written + rows);
        let insert = format!("INSERT INTO told SELECT generate_series({first}, {last})");
        self.sql(self.leader, &insert).await;
        self.written = last;
    }

    /// Reads all changes from the logical slot, and confirms them.
    async fn read_changes(&self, rows: &mut BTreeSet<u32>) {
        let changes = "SELECT coalesce(string_agg(split_part(data, ':', 4), ','), '') \
                       FROM pg_logical_slot_get_changes('cdc', NULL, NULL) \
                       WHERE data LIKE 'table public.told: INSERT%'";
        let changes = self.sql(self.leader, changes).await;
        rows.extend(changes.split(',').filter_map(|number| number.parse::<u32>().ok()));
    }

    /// A switchover between two readings of a permanent logical slot.
    async fn switch_over(&mut self) {
        let slots = json!({"slots": {"cdc": {"database": "postgres", "plugin": "test_decoding"}}});
        self.request(self.leader, "PATCH", "/config", slots).await;
        let slot = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
        for node in 0..2 {
            self.until(node, slot, "1").await;
        }
        self.settled(self.leader).await;
        let mut read = BTreeSet::new();
        self.write(10).await;
        self.read_changes(&mut read).await;
        let position =
            "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'cdc'";
        let confirmed = self.sql(self.leader, position).await;
        let reached = format!("SELECT ({position}) >= '{confirmed}'");
        self.until(self.standby(), &reached, "t").await;
        self.write(10).await;
        self.synchronous().await;
        let (old, new) = (self.leader, self.standby());
        let names = (&self.cluster.nodes[old].name, &self.cluster.nodes[new].name);
        let order = json!({"leader": names.0, "candidate": names.1});
        self.request(old, "POST", "/switchover", order).await;
        self.settled(new).await;
        self.read_changes(&mut read).await;
        let missing: Vec<u32> = (1..=self.written).filter(|row| !read.contains(row)).collect();
        assert!(missing.is_empty(), "{missing:?} were never read\n{}", self.cluster.report());
    }

    /// Kills the postmaster of the primary, which starts again in place.
    async fn crash(&mut self) {
        let killed = self.cluster.nodes[self.leader].postmaster();
        self.cluster.kill_postmaster(self.leader);
        let another = || async {
            match self.cluster.nodes[self.leader].postmaster() {
                Some(pid) if Some(pid) != killed => Ok(()),
                other => Err(format!("{other:?}")),
            }
        };
        self.cluster.wait("another postmaster", another).await;
        self.settled(self.leader).await;
        self.same_rows().await;
    }

    /// Makes the other member take over from a primary with a row that it never sent. Only asynchronous replication
    /// confirms such a row.
    async fn diverge(&mut self) {
        let change = json!({"synchronous_mode": false, "primary_start_timeout": 0});
        self.request(self.leader, "PATCH", "/config", change).await;
        self.until(self.leader, "SHOW synchronous_standby_names", "").await;
        let (old, new) = (self.leader, self.standby());
        let sender = self.sql(old, "SELECT pid FROM pg_stat_replication").await;
        let sender = sender.parse().expect("a standby streams");
        signal_pid(sender, Signal::STOP);
        self.sql(old, "INSERT INTO told VALUES (0)").await;
        self.cluster.kill_postmaster(old);
        // It would send the row if it continued.
        signal_pid(sender, Signal::KILL);
        self.cluster.another_leader(old).await;
        self.settled(new).await;
        self.cluster.logged(old, "running pg_rewind").await;
        self.same_rows().await;
        let defaults = json!({"synchronous_mode": "quorum", "fast_failover": "on", "primary_start_timeout": null});
        self.request(self.leader, "PATCH", "/config", defaults).await;
        self.synchronous().await;
    }

    /// Changes a parameter that must not be smaller on a standby, and restarts the nodes in this order.
    async fn limit(&mut self, value: u32, restarts: &[usize]) {
        let change = json!({"postgresql": {"parameters": {"max_connections": value}}});
        self.request(self.leader, "PATCH", "/config", change).await;
        let value = value.to_string();
        for node in 0..2 {
            let pending = || async {
                let status = self.cluster.get(node, "/patroni").await?.json();
                let change = &status["pending_restart_reason"]["max_connections"];
                let is_pending = change["new_value"] == value.as_str();
                // A standby that has just restarted for the copy of a slot has the value already.
                let shown = sql::value(self.cluster.nodes[node].pg(), "SHOW max_connections").await;
                let is_in_force = node != self.leader && shown.as_ref() == Ok(&value);
                if is_pending || is_in_force { Ok(()) } else { Err(status.to_string()) }
            };
            self.cluster.wait("the change on every member", pending).await;
        }
        for &node in restarts {
            // A standby learns the limits of the primary from the WAL.
            self.same_rows().await;
            self.request(node, "POST", "/restart", json!({})).await;
            self.settled(self.leader).await;
        }
        for node in 0..2 {
            self.until(node, "SHOW max_connections", &value).await;
        }
    }

    async fn reinitialize(&mut self) {
        let mark = self.cluster.nodes[self.standby()].data().join("marked-by-a-test");
        std::fs::write(&mark, "old").expect("a file in the old directory");
        self.request(self.standby(), "POST", "/reinitialize", json!({})).await;
        let gone = || async { if mark.exists() { Err("it is there".to_owned()) } else { Ok(()) } };
        self.cluster.wait("another data directory", gone).await;
        self.settled(self.leader).await;
        self.same_rows().await;
    }

    /// Waits until the standby has replayed all WAL, and both nodes have exactly the rows that they should have.
    async fn same_rows(&self) {
        let end = self.sql(self.leader, "SELECT pg_current_wal_flush_lsn()").await;
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.until(self.standby(), &replayed, "t").await;
        let rows = format!("{0} from 1 to {0}", self.written);
        let query = "SELECT count(*) || ' from ' || min(n) || ' to ' || max(n) FROM told";
        for node in 0..2 {
            self.until(node, query, &rows).await;
        }
    }
}

/// Compares this version's column in docs/internals/postgresql-versions.md with what happened, or writes it.
fn compare_with_table(major: u32, cells: &[TableCell]) {
    let file = crate::checkout().join("docs/internals/postgresql-versions.md");
    // The test of each version is a process of its own.
    let lock = std::fs::File::open(&file).expect("docs/internals/postgresql-versions.md");
    lock.lock().expect("a lock");
    let document = std::fs::read_to_string(&file).expect("docs/internals/postgresql-versions.md");
    let right = with_column(&document, major, cells);
    if std::env::var_os("UPDATE_VERSIONS").is_some() {
        std::fs::write(&file, right).expect("docs/internals/postgresql-versions.md");
    } else {
        let advice = "UPDATE_VERSIONS=1 writes what happened here";
        assert_eq!(
            document, right,
            "docs/internals/postgresql-versions.md is wrong about PostgreSQL {major}: {advice}"
        );
    }
}

/// Returns the document with this version's column as the cells say. Its table has exactly their rows.
fn with_column(document: &str, major: u32, cells: &[TableCell]) -> String {
    const HEAD: &str = "| PostgreSQL |";
    let (before, rest) = document.split_once(HEAD).expect("a table");
    let (old, after) = rest.split_once("\n\n").unwrap_or((rest.trim_end(), ""));
    let mut table = format!("{HEAD}{}\n|---|", MAJORS.map(|major| format!(" {major} |")).concat());
    table += &"---|".repeat(MAJORS.len());
    for (subject, cell) in cells {
        let known = old.lines().find_map(|line| line.strip_prefix(&format!("| {subject} |")));
        let known: Vec<&str> = known.unwrap_or_default().split('|').map(str::trim).collect();
        table += &format!("\n| {subject} |");
        for (at, column) in MAJORS.iter().enumerate() {
            let known = known.get(at).filter(|cell| !cell.is_empty()).copied().unwrap_or("?");
            let shown = if *column == major { cell.as_str() } else { known };
            table += &format!(" {shown} |");
        }
    }
    let end = if after.is_empty() { "\n" } else { "\n\n" };
    format!("{before}{table}{end}{after}")
}

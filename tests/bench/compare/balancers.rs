//! What clients behind HAProxy or PgBouncer notice of a new primary: hathi with `hathi route`, and Patroni with the
//! checks of its own template for HAProxy.

use crate::measure::{agents_of, percent_of_core};
use crate::table::Table;
use crate::{Contender, hathi_binary, options};
use hathi_test_support::haproxy;
use hathi_test_support::process::resident_kb;
use hathi_test_support::sql::{self, SUPERUSER};
use hathi_test_support::{
    Agent, Cluster, Haproxy, HaproxyOptions, Pgbouncer, PgbouncerOptions, Router, Store,
};
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Clients that write at the same time, and the pause between two rows of each.
const CLIENTS: usize = 50;
const PAUSE: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_secs(120);
const SWITCHOVERS: usize = 20;
/// A switchover that takes longer prints the logs, which tell the cause.
const OUTLIER: Duration = Duration::from_secs(3);
const IDLE_DURATION: Duration = Duration::from_secs(15);

/// As `hathi route --config haproxy` has it.
pub const RETRIES: &str = "    retries 100\n    option redispatch 1\n    timeout connect 100ms\n    server none 127.0.0.1:1 backup\n";

const HAPROXY: Contender =
    Contender { name: "hathi-etcd", agent: Agent::Hathi, store: Store::Etcd { members: 1 } };
const PGBOUNCER: Contender = Contender { name: "pgbouncer", ..HAPROXY };
const PATRONI: Contender =
    Contender { name: "patroni-etcd", agent: Agent::Patroni, store: Store::Etcd { members: 1 } };

/// Measures all three and prints their medians.
pub async fn compare(rounds: usize) {
    println!(
        "\nclients behind HAProxy with `hathi route` (hathi-etcd), behind PgBouncer with it, and behind HAProxy"
    );
    println!("with Patroni's own template (patroni-etcd)");
    let mut table = Table::new(rounds);
    for who in [PGBOUNCER, HAPROXY, PATRONI] {
        eprintln!("{}: bootstrap", who.name);
        let mut options = options(who, &hathi_binary());
        options.dcs["postgresql"] = json!({"parameters": {"max_connections": 100}});
        if who == PGBOUNCER {
            options.dcs["router_pause_timeout"] = json!(10);
        }
        let cluster = Cluster::start(options).await;
        let leader = cluster.healthy().await;
        let place = cluster.nodes[leader].pg();
        sql::query(place, "CREATE TABLE noticed (client int)").await.expect("a table");
        if who == PGBOUNCER {
            let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
            let section = json!({"pgbouncer": {
                "admin": {"host": pgbouncer.socket_dir(), "port": pgbouncer.port, "user": SUPERUSER},
                "databases_file": pgbouncer.databases_file(),
                "databases": ["postgres"],
            }});
            let router = Router::start(&cluster, &section);
            measure(&cluster, who, pgbouncer.port, rounds, &mut table).await;
            in_a_row(&cluster, who, pgbouncer.port, &mut table).await;
            idle_router(&router, who, &mut table).await;
        } else {
            let servers = haproxy::of_cluster(&cluster);
            let more = if who == HAPROXY { RETRIES } else { "" };
            let options = HaproxyOptions { more, ..HaproxyOptions::new(servers) };
            let haproxy = Haproxy::start(&options).await;
            let section = json!({"haproxy": {"socket": haproxy.socket()}});
            let router = (who == HAPROXY).then(|| Router::start(&cluster, &section));
            measure(&cluster, who, haproxy.ports[0], rounds, &mut table).await;
            if let Some(router) = router {
                cluster.healthy().await;
                idle_router(&router, who, &mut table).await;
                drop((router, haproxy));
                cost_of_checks(&cluster, who, &mut table).await;
            }
        }
    }
    table.print();
}

/// One client shows the path itself. Many clients log in at the same moment, and compete with the servers for the cores.
async fn measure(cluster: &Cluster, who: Contender, port: u16, rounds: usize, table: &mut Table) {
    for count in [1, CLIENTS] {
        for is_planned in [true, false].repeat(rounds) {
            let old = cluster.healthy().await;
            let clients = Clients::start(port, count);
            clients.write(Instant::now()).await;
            let began = Instant::now();
            if is_planned {
                switch_over(cluster, old).await;
            } else {
                cluster.kill_postmaster(old);
            }
            cluster.another_leader(old).await;
            clients.write(Instant::now()).await;
            let noticed = clients.stop(began).await;
            let fault = if is_planned { "switchover" } else { "postmaster killed" };
            let what = format!("{fault}, {count} writing");
            table.add(who, &format!("{what}: no write for, s"), noticed.pause.as_secs_f64());
            table.add(who, &format!("{what}: errors"), noticed.errors as f64);
            if count > 1 {
                table.add(
                    who,
                    &format!("{what}: most errors of one"),
                    noticed.errors_of_one as f64,
                );
            }
        }
    }
}

/// Moves the primary from `old` to the next member.
pub async fn switch_over(cluster: &Cluster, old: usize) {
    let new = (old + 1) % cluster.nodes.len();
    let order = json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
    let answer = cluster.send(old, "POST", "/switchover", order).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
}

/// Many switchovers under the same clients. The worst case counts.
async fn in_a_row(cluster: &Cluster, who: Contender, port: u16, table: &mut Table) {
    cluster.healthy().await;
    let clients = Clients::start(port, CLIENTS);
    clients.write(Instant::now()).await;
    let began = Instant::now();
    for _ in 0..SWITCHOVERS {
        let old = cluster.healthy().await;
        let asked = Instant::now();
        switch_over(cluster, old).await;
        clients.write(Instant::now()).await;
        if asked.elapsed() > OUTLIER {
            eprintln!("a switchover took {:?}\n{}", asked.elapsed(), cluster.report());
        }
    }
    let noticed = clients.stop(began).await;
    table.add(
        who,
        &format!("{SWITCHOVERS} switchovers: longest wait of a client, s"),
        noticed.wait.as_secs_f64(),
    );
    table.add(who, &format!("{SWITCHOVERS} switchovers: errors"), noticed.errors as f64);
}

async fn idle_router(router: &Router, who: Contender, table: &mut Table) {
    let pid = [router.process.pid()];
    table.add(who, "idle router: % of a core", percent_of_core(&pid, IDLE_DURATION).await);
    table.add(who, "idle router: resident, MB", resident_kb(&pid).expect("root") as f64 / 1024.0);
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid[0])).expect("it runs");
    let own =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    let own: f64 = own.and_then(|kilobytes| kilobytes.parse().ok()).expect("Linux tells it");
    table.add(who, "idle router: of that not the program's file, MB", own / 1024.0);
}

/// What the checks of `hathi route --config haproxy` cost one agent.
async fn cost_of_checks(cluster: &Cluster, who: Contender, table: &mut Table) {
    let options = HaproxyOptions {
        checks: "inter 500ms fastinter 100ms fall 2 rise 1",
        ..HaproxyOptions::new(haproxy::of_cluster(cluster))
    };
    let _haproxy = Haproxy::start(&options).await;
    let percent = percent_of_core(&agents_of(cluster, 0), IDLE_DURATION).await;
    table.add(who, "agent with 4 checks a second: % of a core", percent);
}

struct Noticed {
    /// The longest time in which no client wrote.
    pause: Duration,
    /// The longest time between two rows of one client.
    wait: Duration,
    errors: usize,
    errors_of_one: usize,
}

/// Times of one client's acknowledged rows, and of its errors.
#[derive(Clone, Default)]
struct Seen {
    rows: Vec<Instant>,
    errors: Vec<Instant>,
}

/// Notes the outcome of one attempt to write a row.
fn note(seen: &Mutex<Vec<Seen>>, client: usize, is_written: bool) {
    let seen = &mut seen.lock().unwrap_or_else(PoisonError::into_inner)[client];
    if is_written { &mut seen.rows } else { &mut seen.errors }.push(Instant::now());
}

fn longest_gap(rows: &[Instant], since: Instant) -> Duration {
    rows.windows(2)
        .filter(|pair| pair[1] > since)
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap_or_default()
}

struct Clients {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<Vec<Seen>>>,
    tasks: tokio::task::JoinSet<()>,
}

impl Clients {
    fn start(port: u16, count: usize) -> Self {
        let (stop, seen) =
            (Arc::<AtomicBool>::default(), Arc::new(Mutex::new(vec![Seen::default(); count])));
        let mut tasks = tokio::task::JoinSet::new();
        for client in 0..count {
            let (stop, seen) = (stop.clone(), seen.clone());
            tasks.spawn(async move {
                let insert = format!("INSERT INTO noticed VALUES ({client})");
                let mut session = None;
                while !stop.load(Ordering::Relaxed) {
                    let written = async {
                        let open = match session.take() {
                            Some(open) => open,
                            None => sql::connect(port, PATIENCE).await?,
                        };
                        open.rows(&insert, PATIENCE).await?;
                        session = Some(open);
                        Ok::<_, String>(())
                    };
                    let written = written.await;
                    note(&seen, client, written.is_ok());
                    tokio::time::sleep(PAUSE).await;
                }
            });
        }
        Self { stop, seen, tasks }
    }

    /// Waits for a row of every client after `since`.
    async fn write(&self, since: Instant) {
        let is_there = || {
            let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
            seen.iter().all(|client| client.rows.last().is_some_and(|row| *row > since))
        };
        while !is_there() {
            assert!(since.elapsed() < PATIENCE, "no client can write");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn stop(mut self, began: Instant) -> Noticed {
        self.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let mut rows: Vec<Instant> = seen.iter().flat_map(|client| client.rows.clone()).collect();
        rows.sort();
        let errors =
            seen.iter().map(|client| client.errors.iter().filter(|at| **at > began).count());
        Noticed {
            pause: longest_gap(&rows, began),
            wait: seen
                .iter()
                .map(|client| longest_gap(&client.rows, began))
                .max()
                .unwrap_or_default(),
            errors: errors.clone().sum(),
            errors_of_one: errors.max().unwrap_or_default(),
        }
    }
}

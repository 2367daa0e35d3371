//! What clients without a balancer notice of a new primary: libpq, psycopg's pool, and JDBC in HikariCP, each with its
//! defaults and with time limits. It prints the table of docs/clients.md.

use crate::balancers::switch_over;
use crate::table::median;
use crate::{CONTENDERS, hathi_binary, options};
use hathi_test_support::network::Traffic;
use hathi_test_support::process::Process;
use hathi_test_support::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use hathi_test_support::{Cluster, Network, yaml};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The machine of the clients, after those of the three members.
pub const CLIENT_MACHINE: usize = 3;
/// How long after a fault the clients are watched.
const WATCHED: Duration = Duration::from_secs(30);

const LIBPQ_LIMITS: &str =
    "&connect_timeout=2&tcp_user_timeout=3000&keepalives_idle=1&keepalives_interval=1";
const JDBC_LIMITS: &str = "&connectTimeout=2&socketTimeout=3&hostRecheckSeconds=1";
const JARS: &str =
    "/usr/share/java/postgresql.jar:/usr/share/java/HikariCP.jar:/usr/share/java/slf4j-api.jar";

#[derive(Clone, Copy)]
pub enum Driver {
    Libpq,
    PsycopgPool,
    Jdbc,
    /// Without a pool, and without asking for the primary.
    PlainPsycopg,
    /// The same.
    PlainJdbc,
}

/// A name, a driver, and the end of its URL.
pub type Client = (&'static str, Driver, &'static str);

/// The rows of the table.
const CLIENTS: [Client; 6] = [
    ("libpq, defaults", Driver::Libpq, ""),
    ("libpq, time limits", Driver::Libpq, LIBPQ_LIMITS),
    ("psycopg pool, defaults", Driver::PsycopgPool, ""),
    ("psycopg pool, time limits", Driver::PsycopgPool, LIBPQ_LIMITS),
    ("JDBC in HikariCP, defaults", Driver::Jdbc, ""),
    ("JDBC in HikariCP, time limits", Driver::Jdbc, JDBC_LIMITS),
];

#[derive(Clone, Copy)]
enum Fault {
    Switchover,
    Crash,
    MachineLost,
    Frozen,
}

/// Measures all clients at the same time, and prints their medians as Markdown.
pub fn compare(rounds: usize) {
    let network = Network::lay(CLIENT_MACHINE + 1).unwrap_or_else(|why| panic!("{why}"));
    // The thread stays in the network's namespace.
    let measured = std::thread::spawn(move || network.observe(measure(&network, rounds)));
    let rows = measured.join().expect("the measurements");
    println!(
        "\n| Client | switchover | postmaster killed | machine lost | processes frozen |\n|---|---|---|---|---|"
    );
    rows.iter().for_each(|row| println!("{row}"));
}

async fn measure(network: &Arc<Network>, rounds: usize) -> [String; CLIENTS.len()] {
    let mut options = options(CONTENDERS[0], &hathi_binary());
    options.network = Some(network.clone());
    yaml::merge(&mut options.dcs, &yaml::timing(10));
    let cluster = Cluster::start(options).await;
    prepare(&cluster).await;
    let mut rows = CLIENTS.map(|(name, ..)| format!("| {name} |"));
    for fault in [Fault::Switchover, Fault::Crash, Fault::MachineLost, Fault::Frozen] {
        let mut all = Vec::new();
        for _ in 0..rounds {
            all.push(round(network, &cluster, fault).await);
        }
        for (client, row) in rows.iter_mut().enumerate() {
            let (gaps, errors): (Vec<f64>, Vec<f64>) =
                all.iter().map(|round| round[client]).unzip();
            *row += &match median(&gaps) {
                f64::INFINITY => format!(" over {} s |", WATCHED.as_secs()),
                gap => format!(" {gap:.1} s ({}) |", median(&errors)),
            };
        }
    }
    rows
}

/// Returns for each client its longest time in seconds without a row, and the number of its errors.
async fn round(network: &Network, cluster: &Cluster, fault: Fault) -> [(f64, f64); CLIENTS.len()] {
    let old = cluster.healthy().await;
    // The primary stands first among the hosts, which is the worst place for one that fails.
    let mut hosts: Vec<String> = cluster.nodes.iter().map(|node| node.pg().to_string()).collect();
    hosts.rotate_left(old);
    let clients = start(network, cluster, &hosts.join(","), CLIENTS).await;
    let (began, began_ms) = (Instant::now(), chrono::Utc::now().timestamp_millis());
    match fault {
        Fault::Switchover => switch_over(cluster, old).await,
        Fault::Crash => cluster.kill_postmaster(old),
        Fault::MachineLost => network.cut(&network.isolation(old, Traffic::All)),
        Fault::Frozen => cluster.freeze_node(old),
    }
    cluster.another_leader(old).await;
    let gaps = longest_gaps(&clients, began_ms, began + WATCHED).await;
    let noticed = std::array::from_fn(|at| (gaps[at], times(&clients[at], "error").len() as f64));
    drop(clients);
    network.heal_all();
    cluster.thaw_node(old);
    noticed
}

/// Creates the table and the programs of the clients.
pub async fn prepare(cluster: &Cluster) {
    let leader = cluster.healthy().await;
    sql::query(cluster.nodes[leader].pg(), "CREATE TABLE noticed (client int)")
        .await
        .expect("a table");
    for (name, text) in [
        ("writer.py", include_str!("writer.py")),
        ("Writer.java", include_str!("Writer.java")),
        ("PlainWriter.java", include_str!("PlainWriter.java")),
    ] {
        std::fs::write(cluster.dir().join(name), text).expect("a file");
    }
}

/// Starts the clients on their machine, and waits until they write.
pub async fn start<const N: usize>(
    network: &Network,
    cluster: &Cluster,
    hosts: &str,
    clients: [Client; N],
) -> [Process; N] {
    let clients = clients.map(|(name, driver, limits)| {
        let log = cluster.dir().join(name);
        std::fs::write(&log, "").expect("an empty log");
        Process::start_on(
            Some(network.machine(CLIENT_MACHINE)),
            command(cluster, hosts, driver, limits),
            &log,
        )
    });
    for client in &clients {
        // The pools are full after a second of rows.
        let writes =
            || async { times(client, "row").get(50).copied().ok_or_else(|| output(client)) };
        cluster.wait("the first rows", writes).await;
    }
    clients
}

/// Waits until each client has written another row, and returns its longest time in seconds without one since `began_ms`.
/// The time is infinite for a client that has not done so `by` then.
pub async fn longest_gaps<const N: usize>(
    clients: &[Process; N],
    began_ms: i64,
    by: Instant,
) -> [f64; N] {
    let changed_ms = chrono::Utc::now().timestamp_millis();
    let is_back = |client: &Process| times(client, "row").last().is_some_and(|at| *at > changed_ms);
    while !clients.iter().all(is_back) && Instant::now() < by {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    clients.each_ref().map(|client| {
        if !is_back(client) {
            return f64::INFINITY;
        }
        let rows = times(client, "row");
        let pairs = rows.windows(2).filter(|pair| pair[1] > began_ms);
        pairs.map(|pair| (pair[1] - pair[0]) as f64 / 1e3).fold(0.0, f64::max)
    })
}

fn command(cluster: &Cluster, hosts: &str, driver: Driver, limits: &str) -> Command {
    let url = format!(
        "postgresql://{hosts}/postgres?user={SUPERUSER}&password={SUPERUSER_PASSWORD}{limits}"
    );
    let python = hathi_test_support::etcd::cache_dir().join("drivers/bin/python");
    let is_java = matches!(driver, Driver::Jdbc | Driver::PlainJdbc);
    let mut command = Command::new(if is_java { "java".into() } else { python });
    command.env_clear().env("PATH", "/usr/bin").current_dir(cluster.dir());
    let for_libpq = format!("{url}&target_session_attrs=read-write");
    match driver {
        Driver::Libpq => command.args(["writer.py", "plain", &for_libpq]),
        Driver::PsycopgPool => command.args(["writer.py", "pool", &for_libpq]),
        Driver::Jdbc => {
            command.args((!limits.is_empty()).then_some("-DvalidationTimeout=1000")).args([
                "-XX:-UsePerfData",
                "-cp",
                JARS,
                "Writer.java",
                &format!("jdbc:{url}&targetServerType=primary"),
            ])
        }
        Driver::PlainPsycopg => command.args(["writer.py", "psycopg", &url]),
        Driver::PlainJdbc => command.args([
            "-XX:-UsePerfData",
            "-cp",
            JARS,
            "PlainWriter.java",
            &format!("jdbc:{url}"),
        ]),
    };
    command
}

fn output(client: &Process) -> String {
    std::fs::read_to_string(client.log()).unwrap_or_default()
}

/// Returns the times of a client's attempts with this outcome, in milliseconds of the wall clock.
fn times(client: &Process, outcome: &str) -> Vec<i64> {
    output(client)
        .lines()
        .filter_map(|line| line.strip_suffix(outcome)?.trim().parse().ok())
        .collect()
}

//! Django, SQLAlchemy, asyncpg and HikariCP with their defaults, each in every state of a session, and the front
//! through which they reach the cluster. The programs are those of the tests, in `tests/services/drivers`.

use crate::bed::Bed;
use crate::faults::Fault;
use crate::rows::Front;
use hathi_test_support::etcd::cache_dir;
use hathi_test_support::floating_address::{ADDRESS, holders, start_router};
use hathi_test_support::network::PG_PORT;
use hathi_test_support::process::{Process, tail};
use hathi_test_support::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use hathi_test_support::{
    Agent, Cluster, Haproxy, HaproxyOptions, Pgbouncer, PgbouncerOptions, Router, haproxy,
    neighbours, yaml,
};
use serde_json::json;
use std::any::Any;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LIBRARIES: usize = 4;

pub struct Applications {
    log: PathBuf,
    /// The clients and the programs of the front. Dropping them ends them.
    _programs: ([Process; 2], Box<dyn Any>),
}

/// One finished attempt of a client, in seconds of the wall clock.
struct Attempt {
    began: f64,
    ended: f64,
    is_good: bool,
}

pub fn now() -> f64 {
    chrono::Utc::now().timestamp_millis() as f64 / 1e3
}

/// True for a client whose attempt only an error ends.
fn waits_for_ever(state: &str) -> bool {
    state.ends_with("query") || state.ends_with("listen")
}

impl Applications {
    /// Returns when each client works or waits, or `None` in a scene without a front.
    pub async fn start(bed: &Bed, fault: Fault, primary: usize) -> Option<Self> {
        let front = bed.scene.front?;
        // Pooling by transaction has no LISTEN, and its switchover does not wait for an hour's query.
        let states = &["idle", "login", "commit", "query", "listen"][..match (front, fault) {
            (Front::Pgbouncer, Fault::Switchover) => 3,
            (Front::Pgbouncer, _) => 4,
            _ => 5,
        }];
        let waiting = "FROM pg_stat_activity WHERE query ~ '^(LISTEN|SELECT pg_sleep)'";
        let table = "CREATE TABLE IF NOT EXISTS orders (a int)";
        bed.run(primary, &format!("{table}; SELECT pg_terminate_backend(pid, 5000) {waiting}"))
            .await;
        let (server, front) = start_front(bed, front, primary).await;
        bed.until(async || sql::query(server, "INSERT INTO orders VALUES (0)").await).await;

        let (log, built) = (bed.path("clients.log"), cache_dir().join("client-drivers"));
        std::fs::write(&log, "").expect("an empty log");
        let java = "-XX:-UsePerfData -XX:TieredStopAtLevel=1 -cp .:usr/share/java/* Waiting";
        let programs = [(built.join("python/bin/python"), "waiting.py"), ("java".into(), java)];
        let clients = programs.map(|(program, words)| {
            let mut command = Command::new(program);
            command
                .args(words.split(' '))
                .arg(server.ip().to_string())
                .arg(server.port().to_string());
            command.args(states).current_dir(&built).env("HOME", bed.cluster.dir());
            command.env("PGUSER", SUPERUSER).env("PGPASSWORD", SUPERUSER_PASSWORD);
            Process::start(command, &log)
        });
        let started = Self { log, _programs: (clients, front) };
        let works = async || {
            let all = started.attempts();
            let is_good = |(name, attempts): (&String, &Vec<Attempt>)| {
                waits_for_ever(name) || attempts.iter().any(|it| it.is_good)
            };
            let is_whole = all.len() == LIBRARIES * states.len() && all.iter().all(is_good);
            if is_whole { Ok(()) } else { Err(tail(&started.log, 20)) }
        };
        bed.until(works).await;
        let count = LIBRARIES * states.iter().filter(|state| waits_for_ever(state)).count();
        bed.await_row(primary, &format!("SELECT 1 {waiting} HAVING count(*) >= {count}")).await;
        Some(started)
    }

    fn attempts(&self) -> BTreeMap<String, Vec<Attempt>> {
        let (mut all, mut begins) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for line in std::fs::read_to_string(&self.log).expect("the clients' log").lines() {
            if let [library, state, what, time, _, ..] = Vec::from_iter(line.split(' '))[..]
                && let Ok(ended) = time.parse::<f64>()
                && ["begin", "ok", "error"].contains(&what)
            {
                let attempts = all.entry(format!("{library} {state}")).or_default();
                if let Some(began) = begins.insert((library.to_owned(), state.to_owned()), ended)
                    && what != "begin"
                {
                    attempts.push(Attempt { began, ended, is_good: what == "ok" });
                }
            }
        }
        all
    }

    /// Waits until each client has noticed the fault or works again. Returns the longest time since the fault that a
    /// client has waited for a result or an error, or that one which commits all the time has had no commit.
    pub async fn longest_wait(&self, fault: f64) -> f64 {
        let back = now();
        loop {
            let waits = self.attempts().into_iter().map(|(name, mut attempts)| {
                let is_over = |it: &Attempt| {
                    if waits_for_ever(&name) {
                        it.ended > fault
                    } else {
                        it.is_good && it.ended > back
                    }
                };
                attempts.truncate(attempts.iter().position(is_over)? + 1);
                let mut waits = Vec::from_iter(attempts.iter().map(|it| (it.began, it.ended)));
                if name.ends_with("commit") {
                    attempts.retain(|it| it.is_good);
                    waits.extend(attempts.array_windows().map(|[a, b]| (a.ended, b.ended)));
                }
                waits.into_iter().map(|(from, to)| to - from.max(fault)).reduce(f64::max)
            });
            if let Some(waits) = waits.collect::<Option<Vec<f64>>>() {
                return waits.into_iter().fold(0., f64::max);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Returns the address for the clients, and the programs that serve it.
async fn start_front(bed: &Bed, front: Front, primary: usize) -> (SocketAddr, Box<dyn Any>) {
    let (cluster, local) = (&bed.cluster, |port| SocketAddr::from(([127, 0, 0, 1], port)));
    match (front, bed.agent) {
        (Front::FloatingAddress, agent) => {
            let start = if agent == Agent::Hathi { start_router } else { start_vip_manager };
            let movers = Vec::from_iter((0..cluster.nodes.len()).map(|node| start(cluster, node)));
            let is_in_place = async || {
                let found = holders(&bed.network, ADDRESS);
                if found == [primary] { Ok(()) } else { Err(format!("{found:?} have the address")) }
            };
            bed.until(is_in_place).await;
            ((ADDRESS, PG_PORT).into(), Box::new(movers))
        }
        (Front::Haproxy, Agent::Hathi) => {
            bed.shell("haproxy_file >haproxy.cfg").await;
            let mut command = Command::new(neighbours::HAPROXY.path());
            command.arg("-f").arg(bed.path("haproxy.cfg"));
            let haproxy = Process::start(command, &bed.path("haproxy.log"));
            let section = json!({"haproxy": {"socket": bed.path("admin.sock")}});
            (local(5000), Box::new((haproxy, Router::start(cluster, &section))))
        }
        (Front::Haproxy, Agent::Patroni) => {
            // Patroni's own template, with TLS.
            let checks = "inter 3s fall 3 rise 2 check-ssl verify none";
            let options =
                HaproxyOptions { checks, ..HaproxyOptions::new(haproxy::of_cluster(cluster)) };
            let haproxy = Haproxy::start(&options).await;
            (local(haproxy.ports[0]), Box::new(haproxy))
        }
        (Front::Pgbouncer, _) => {
            let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
            let section = json!({"pgbouncer": {
                "admin": {"host": pgbouncer.socket_dir(), "port": pgbouncer.port, "user": SUPERUSER},
                "databases_file": pgbouncer.databases_file(),
                "databases": ["postgres"],
            }});
            (local(pgbouncer.port), Box::new((Router::start(cluster, &section), pgbouncer)))
        }
    }
}

/// Starts vip-manager beside a node, with its defaults. Its directory makes it die with that node.
fn start_vip_manager(cluster: &Cluster, i: usize) -> Process {
    let (node, etcd) = (&cluster.nodes[i], cluster.etcd.as_ref().expect("Patroni's etcd"));
    let mut command = Command::new(cache_dir().join("vip-manager/usr/bin/vip-manager"));
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").current_dir(&node.dir);
    command.args(["--ip", &ADDRESS.to_string(), "--netmask", "24", "--interface", "eth0"]);
    command.args(["--trigger-key", &format!("/service/{}/leader", yaml::SCOPE)]);
    command.args(["--trigger-value", &node.name, "--dcs-endpoints", &etcd.urls().join(",")]);
    // It runs `ip`, which needs root in place of the servers' user.
    let spawn = |command: &mut Command| cluster.machine(i).spawn(command.uid(0).gid(0));
    Process::start_by(command, &node.dir.join("vip-manager.log"), spawn)
}

//! No client with default settings hangs, whatever it does when its server goes. The clients are `waiting.py` and
//! `Waiting.java` in `tests/services/drivers`.

use super::machines::{Machines, psql};
use hathi_test_support::etcd::cache_dir;
use hathi_test_support::wait;
use std::collections::BTreeMap;

const LIBRARIES: usize = 4;
const ALL_STATES: &str = "idle login commit query listen";
/// The machine of the clients.
const APPLICATION: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Switchover,
    Reboot,
    Death,
    Hang,
    Cut,
}

/// The lines of each client: what it has told, and when.
type Attempts = BTreeMap<String, Vec<(String, f64)>>;

fn now() -> f64 {
    chrono::Utc::now().timestamp_millis() as f64 / 1e3
}

struct Test {
    machines: Machines,
    /// The host and the port of the clients.
    server: &'static str,
}

impl Test {
    async fn start(init: &str, balancer: Option<&str>, server: &'static str) -> Self {
        let mut machines = Machines::with_cluster(init).await;
        machines.boot(APPLICATION);
        machines.sql(1, "CREATE ROLE app LOGIN PASSWORD 'dummy'; GRANT ALL ON orders TO app").await;
        if let Some(balancer) = balancer {
            // That of Debian 12 cannot keep the prepared statements of these clients.
            let newest = cache_dir().join("pgbouncer/usr/sbin/pgbouncer");
            machines
                .run(APPLICATION, &format!("mount --bind {} /usr/sbin/pgbouncer", newest.display()))
                .await;
            let init = format!("hathi init --balancer {balancer} --join 10.0.0.1 </mnt/secret");
            machines.run(APPLICATION, &init).await;
        }
        Self { machines, server }
    }

    fn attempts(&self) -> Attempts {
        let text = std::fs::read_to_string(self.machines.dir.path().join("clients.log"));
        let mut all = Attempts::new();
        for line in text.unwrap_or_default().lines() {
            if let [library, state, what, time, ..] = Vec::from_iter(line.split(' '))[..]
                && let Ok(time) = time.parse()
            {
                all.entry(format!("{library} {state}")).or_default().push((what.to_owned(), time));
            }
        }
        all
    }

    /// Waits until this is true of each client.
    async fn each_client(
        &self,
        what: &str,
        count: usize,
        is_true: impl Fn(&str, &[(String, f64)]) -> bool,
    ) {
        let probe = || async {
            let all = self.attempts();
            let rest = Vec::from_iter(
                all.iter()
                    .filter(|(name, lines)| !is_true(name, lines))
                    .map(|(name, lines)| (name, lines.last())),
            );
            if all.len() == count && rest.is_empty() {
                Ok(())
            } else {
                Err(format!("{} clients: {rest:?}", all.len()))
            }
        };
        if let Err(why) = wait::until(what, probe).await {
            self.machines.fail(&format!(
                "{why}\n{}",
                self.machines
                    .run(APPLICATION, "grep -v ' begin \\| ok ' /mnt/clients.log | tail -20")
                    .await
            ));
        }
    }

    /// Lets the fault hit db1 as the primary. Returns the number of the errors of the clients.
    async fn round(&self, fault: Fault, states: &str) -> usize {
        let (machines, server, built) =
            (&self.machines, self.server, cache_dir().join("client-drivers"));
        machines.lead(1).await;
        machines.shows(1, "hathi ctl list | grep -c 'Quorum Standby'", "2").await;
        let start = format!(
            "cd {}; export PGUSER=app PGPASSWORD=dummy; : >/mnt/clients.log
             python/bin/python waiting.py {server} {states} &>>/mnt/clients.log & echo $! >/run/clients
             java -XX:-UsePerfData -XX:TieredStopAtLevel=1 -cp '.:usr/share/java/*' Waiting {server} {states} &>>/mnt/clients.log & echo $! >>/run/clients",
            built.display()
        );
        machines.run(APPLICATION, &start).await;
        let count = LIBRARIES * states.split(' ').count();
        let waits_for_ever = |name: &str| name.ends_with("query") || name.ends_with("listen");
        let has_worked_since = |since: f64| {
            move |name: &str, lines: &[(String, f64)]| {
                waits_for_ever(name) || lines.iter().any(|(what, at)| what == "ok" && *at > since)
            }
        };
        self.each_client("the first results", count, has_worked_since(0.0)).await;
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app' AND query ~ '^(LISTEN|SELECT pg_sleep)'";
        let expected = LIBRARIES * states.split(' ').filter(|state| waits_for_ever(state)).count();
        machines.has(1, waiting, &expected.to_string()).await;
        // A death can miss a connection that is younger than half a second.
        let settled = now() + 0.5;
        self.each_client("further results", count, has_worked_since(settled)).await;

        let began = now();
        let others =
            |verb: &str| format!("for n in 2 3; do ip route {verb} blackhole 10.0.0.$n; done");
        let signal = |name: &str| {
            format!(
                "p=$(head -1 /var/lib/postgresql/hathi-main/postmaster.pid); kill -{name} $p $(cat /proc/$p/task/$p/children)"
            )
        };
        match fault {
            Fault::Switchover => drop(machines.run(1, "hathi ctl switchover --force").await),
            Fault::Reboot => {
                drop(machines.run(1, "systemctl stop hathi@main; ip link set eth0 down").await)
            }
            Fault::Death => machines.cut_power(1).await,
            Fault::Hang => drop(machines.run(1, &signal("STOP")).await),
            Fault::Cut => drop(machines.run(1, &others("add")).await),
        }
        machines.shows(2, "hathi ctl list | grep Leader | grep -c 'db[23]'", "1").await;
        let changed = now();
        self.each_client("a result from the successor", count, has_worked_since(changed)).await;
        let has_ended = |_: &str, lines: &[(String, f64)]| {
            lines.iter().any(|(what, at)| what != "begin" && *at > began)
        };
        self.each_client("the end of each wait", count, has_ended).await;
        machines.run(APPLICATION, "kill -KILL $(cat /run/clients)").await;

        let (mut errors, mut waits) = (0, Vec::new());
        for (name, lines) in self.attempts() {
            let ends = lines.windows(2).filter(|pair| pair[0].0 == "begin" && pair[1].1 > began);
            waits.push((
                ends.map(|pair| pair[1].1 - pair[0].1.max(began)).fold(0.0, f64::max),
                name,
            ));
            errors += lines.iter().filter(|(what, at)| what == "error" && *at > began).count();
        }
        waits.sort_by(|a, b| b.0.total_cmp(&a.0));
        println!("{fault:?}: {errors} errors; the longest waits in seconds: {waits:.2?}");
        match fault {
            Fault::Reboot | Fault::Death => machines.power_on(1).await,
            Fault::Cut => drop(machines.run(1, &others("del")).await),
            // The agent has ended a server that hangs.
            Fault::Switchover | Fault::Hang => {}
        }
        machines.shows(2, "hathi ctl health", "2 standbys stream").await;
        for n in 2..=3 {
            machines
                .sql(
                    n,
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'",
                )
                .await;
        }
        errors
    }

    /// The standby gets no new readers long before it dies.
    async fn reader_loses_its_standby(&self) {
        let machines = &self.machines;
        let standby = "PGPASSWORD=dummy psql -h 10.0.0.4 -p 5001 -U app postgres -XAt";
        machines
            .shows(APPLICATION, &format!("{standby} -c 'SELECT pg_is_in_recovery()'"), "t")
            .await;
        let read = format!("{standby} -c 'SELECT pg_sleep(3600)' || echo ended");
        machines.run(APPLICATION, &format!("({read}) &>/mnt/reader.log &")).await;
        let count = "SELECT count(*) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(3600)'";
        let find = || async {
            for n in 2..=3 {
                if machines.attempt(n, &psql(count)).await? == "1\n" {
                    return Ok(n);
                }
            }
            Err("on no standby".to_owned())
        };
        let n = wait::until("the reader", find).await.unwrap_or_else(|why| machines.fail(&why));
        machines.edit(n, "tags: {noloadbalance: true}").await;
        machines.run(n, "systemctl reload hathi@main").await;
        let last = "grep ' reads: ' /mnt/db4.log | tail -1 | sed 's/.* reads: //'";
        machines
            .shows(APPLICATION, &format!("echo \"<$({last})>\""), &format!("<db{}>", 5 - n))
            .await;
        machines.cut_power(n).await;
        machines.shows(APPLICATION, "cat /mnt/reader.log", "ended").await;
        machines.power_on(n).await;
    }
}

const FAULTS: [Fault; 5] =
    [Fault::Switchover, Fault::Reboot, Fault::Death, Fault::Hang, Fault::Cut];

#[tokio::test(flavor = "multi_thread")]
async fn on_the_floating_address() {
    let test = Test::start("--floating-address 10.0.0.9", None, "10.0.0.9 5432").await;
    for fault in FAULTS {
        test.round(fault, ALL_STATES).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_haproxy() {
    let test = Test::start("", Some("haproxy"), "10.0.0.4 5000").await;
    test.reader_loses_its_standby().await;
    for fault in FAULTS {
        test.round(fault, ALL_STATES).await;
    }
}

/// Pooling by transaction has no `LISTEN`, and a switchover does not wait for an hour's query.
#[tokio::test(flavor = "multi_thread")]
async fn behind_pgbouncer() {
    let test = Test::start("", Some("pgbouncer"), "10.0.0.4 5000").await;
    test.reader_loses_its_standby().await;
    assert_eq!(test.round(Fault::Switchover, "idle login commit").await, 0);
    for fault in &FAULTS[1..] {
        test.round(*fault, "idle login commit query").await;
    }
}

//! Tests the forecast against reality.
//!
//! ```text
//!  a new cluster ─► hidden defects ─► `explain --if-lost` ─► the leader loses its power ─► does the application work?
//! ```
//! Only the member with the defects may lead, so that no luck in the election hides them.
//! With fast failover, a forecast that promises a successor also promises its first commit within [`BOUND`].

use super::defects::{DEFECTS, Defect, LEADER, SUCCESSOR, THIRD};
use super::{Mode, Options};
use crate::writers::{Pace, table_definition};
use crate::{Cluster, Network, Writers, osuser, sql, stall, wait, yaml};
use serde_json::{Value, json};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The lease unless the options have one, in seconds. Its cycles take two seconds.
const TTL: u32 = 20;
/// Time in which every check has run again, and that in which the application has to work after the lease.
const CHECKS_TIME: Duration = Duration::from_secs(80);
const RECOVERY_TIME: Duration = Duration::from_secs(20);
/// Longest time without a commit after two failures: the defect and the death.
const BOUND: Duration = Duration::from_secs(8);

/// The C library takes this locale for C.utf8, which every machine has, and PostgreSQL gives it a version.
const SCHEMA: &str = "\
CREATE EXTENSION citext; CREATE EXTENSION pg_stat_statements;
CREATE COLLATION own (locale = 'C_XX.utf8');
CREATE TABLE orders (id serial PRIMARY KEY, mail citext, name text COLLATE own, parent int REFERENCES orders);
CREATE ROLE app LOGIN PASSWORD 'dummy-app'; ALTER TABLE orders OWNER TO app";

/// A transaction of an ordinary role. Only a power cut would show what the three parameters do, so it reads them.
const APPLICATION: &str = "DO $$ BEGIN
 INSERT INTO orders (mail) SELECT 'a' WHERE 'a'::citext = 'A';
 PERFORM FROM pg_stat_statements;
 ASSERT bool_and(setting = 'on') FROM pg_settings WHERE name IN ('fsync', 'full_page_writes', 'synchronous_commit');
 BEGIN INSERT INTO orders (parent) VALUES (-1); RAISE 'a foreign key is not checked';
 EXCEPTION WHEN foreign_key_violation THEN END;
END $$";

/// Returns the defects whose names are joined with `+`.
///
/// # Errors
/// The name that the catalogue lacks.
pub fn find_defects(names: &str) -> Result<Vec<Defect>, String> {
    let find = |name| {
        DEFECTS
            .iter()
            .find(|it| it.0 == name)
            .map(|it| it.1)
            .ok_or(format!("{name}: no such defect"))
    };
    names.split('+').map(find).collect()
}

/// Runs one trial on three machines, and returns the forecast together with what has happened.
///
/// # Errors
/// The same text, if the forecast was a false promise or a false alarm, or if the writes came back too late.
pub async fn try_forecast(
    network: &Arc<Network>,
    options: &Options,
    defects: &[Defect],
) -> Result<String, String> {
    let ttl = options.ttl.unwrap_or(TTL);
    let mut cluster = start(network, &Options { ttl: Some(ttl), ..options.clone() }, defects).await;
    for defect in defects {
        defect.plant(&cluster, network).await;
    }
    // No condition shows that the checks have found nothing, so only an alarm that lasts ends this wait early.
    let is_alarm = || async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        (forecast(&cluster).await["result"] == "outage").then_some(()).ok_or(String::new())
    };
    let lasts = || wait::holds("an alarm", Duration::from_secs(8), is_alarm);
    let _ = wait::until_within("an alarm", CHECKS_TIME, lasts).await;
    run_application(&cluster, LEADER).await.expect("a hidden defect does no harm yet");
    let rows = "SELECT count(*) FROM orders WHERE id <= ";
    let last = sql::value(cluster.nodes[LEADER].pg(), "SELECT max(id) FROM orders").await?;
    let before = sql::value(cluster.nodes[LEADER].pg(), &format!("{rows}{last}")).await?;
    let forecast = forecast(&cluster).await;

    // The application's psql is too slow for a clock. A standby refuses these rows, so the cluster stays idle.
    let pace = Pace::Constant(Duration::from_millis(50));
    let place = (cluster.nodes[SUCCESSOR].machine(), cluster.nodes[SUCCESSOR].pg());
    let writer = Writers::on_places([place].into_iter(), pace, wait::PATIENCE);
    let died = Instant::now();
    cluster.power_off(LEADER);
    let limit = Duration::from_secs(ttl.into()) + RECOVERY_TIME;
    let reality = wait::until_within("service", limit, || serves(&cluster, SUCCESSOR)).await;
    let first = match reality {
        Ok(()) => {
            writer.accepts_after(died).await.ok().and(writer.with_rows(|it| it.first().cloned()))
        }
        Err(_) => None,
    };
    drop(writer);
    let waited = first.map(|row| (row.acked - died, stall::allowance(died, row.acked)));
    let is_in_time = waited.is_some_and(|(waited, allowance)| waited <= BOUND + allowance);
    let after = sql::value(cluster.nodes[SUCCESSOR].pg(), &format!("{rows}{last}")).await;
    let logs = cluster.nodes.iter().flat_map(|node| std::fs::read_to_string(node.log()));
    let was_at_once = logs.collect::<String>().contains("fast failover: revoked");
    let report = cluster.report();
    drop(cluster);
    network.heal_all();
    network.plug(LEADER);

    let verdict = match (forecast["result"] == "outage", &reality) {
        (true, Err(_)) => None,
        (true, Ok(())) => Some("a false alarm"),
        (false, Err(_)) => Some("a false promise"),
        _ if forecast["leaders"] != json!(["node2"]) => Some("another leader"),
        _ if forecast["may_lose_commits"] == false && after != Ok(before) => Some("lost commits"),
        _ if options.mode == Mode::Fast && !is_in_time => Some("writes came back too late"),
        _ => (forecast["at_once"] == true && !was_at_once).then_some("a late failover"),
    };
    let mut text = format!("forecast {forecast}, reality {reality:?}");
    if let Some((waited, allowance)) = waited {
        text += &format!(", writes after {waited:.1?} (the machine excuses {allowance:.1?})");
    }
    match verdict {
        Some(verdict) => Err(format!("{verdict}: {text}\n{report}")),
        None => Ok(text),
    }
}

async fn start(network: &Arc<Network>, options: &Options, defects: &[Defect]) -> Cluster {
    let mut of_cluster = options.cluster(network);
    let parameters = json!({
        "archive_mode": "on",
        "archive_command": "cp %p \"$HOME/archive/%f\"",
        "shared_preload_libraries": "pg_stat_statements",
    });
    yaml::merge(
        &mut of_cluster.dcs,
        &json!({"synchronous_mode_strict": true, "postgresql": {"parameters": parameters}}),
    );
    let mut cluster = Cluster::prepare(of_cluster).await;
    std::fs::create_dir(cluster.dir().join("archive")).expect("the archive");
    osuser::give(&cluster.dir().join("archive"));
    cluster.change_file(THIRD, |file| file["tags"] = json!({"nofailover": true}));
    defects.iter().for_each(|defect| defect.prepare(&cluster));
    cluster.change_file(SUCCESSOR, |file| yaml::merge(file, &json!({"bootstrap": null})));
    (0..cluster.nodes.len()).for_each(|i| cluster.start_agent(i));
    assert_eq!(cluster.healthy().await, LEADER);
    sql::query(cluster.nodes[LEADER].pg(), SCHEMA).await.expect("the schema");
    sql::query(cluster.nodes[LEADER].pg(), &table_definition()).await.expect("the writer's table");
    cluster.wait("service", || serves(&cluster, LEADER)).await;
    cluster
}

async fn forecast(cluster: &Cluster) -> Value {
    let (_, said) = cluster.run_ctl(LEADER, "--json explain --if-lost node1").await;
    serde_json::from_str::<Value>(&said).expect(&said)["if_lost"].take()
}

/// Runs the application with psql on another machine, over a version of TLS that older clients need.
async fn run_application(cluster: &Cluster, i: usize) -> Result<(), String> {
    let target = format!(
        "host={} dbname=postgres user=app password=dummy-app sslmode=require ssl_max_protocol_version=TLSv1.2",
        cluster.nodes[i].host
    );
    let mut psql = Command::new("timeout");
    psql.args(["10", &format!("{}/psql", yaml::bin_dir()), "-Xc", APPLICATION, &target]);
    let output =
        tokio::task::spawn_blocking(move || psql.output()).await.expect("a thread").expect("psql");
    let why = format!("{}: {:.200}", output.status, String::from_utf8_lossy(&output.stderr));
    output.status.success().then_some(()).ok_or(why)
}

/// Checks that the application commits on this node, and that its WAL reaches the archive.
async fn serves(cluster: &Cluster, i: usize) -> Result<(), String> {
    run_application(cluster, i).await?;
    let file =
        sql::value(cluster.nodes[i].pg(), "SELECT pg_walfile_name(pg_switch_wal() - 1)").await?;
    let path = cluster.dir().join("archive").join(file);
    let is_there =
        || async { path.exists().then_some(()).ok_or("the WAL is not archived".to_owned()) };
    wait::until_within("the archive", Duration::from_secs(5), is_there).await
}

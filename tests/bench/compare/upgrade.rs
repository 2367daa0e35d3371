//! `hathi ctl upgrade` on three nodes in quorum mode, beside a bare `pg_upgrade --link` of a copy of the same data.
//!
//! An upgrade cannot be repeated, so the rounds are those from each major version to the next.
//! PostgreSQL has `fsync` on, so `TMPDIR` must be on a disk.

use crate::ctl::milliseconds;
use crate::measure::writing;
use crate::table::Table;
use crate::{BASELINES, CONTENDERS, Contender, hathi_binary, options};
use hathi_test_support::fast_failover::looks_protected;
use hathi_test_support::{Cluster, check, osuser, postgresql, sql, wait, yaml};
use serde_json::json;
use std::process::Command;
use std::time::{Duration, Instant};

/// Time limit of a statement, and of a copy.
const LIMIT: Duration = Duration::from_secs(600);
const TABLES: u32 = 300;
const MAJORS: [u32; 4] = [14, 16, 18, 19];

/// Measures and prints the medians. Beside a baseline only the smaller cluster is measured, with the builds in turn.
pub async fn compare(baseline: Option<&str>) {
    let own = hathi_binary();
    let sized = |name: &'static str| Contender { name, ..CONTENDERS[1] };
    let (runs, repeats) = match baseline {
        Some(baseline) => {
            let (before, after) =
                ((BASELINES[1], baseline, 100), (CONTENDERS[1], own.as_str(), 100));
            (vec![before, after, after, before], 2)
        }
        None => {
            (vec![(sized("100 MB"), own.as_str(), 100), (sized("3 GB"), own.as_str(), 3072)], 1)
        }
    };
    let mut table = Table::new(repeats * (MAJORS.len() - 1));
    for (who, program, megabytes) in runs {
        let cluster = filled_cluster(who, program, megabytes).await;
        let copied = copy_primary(&cluster);
        for (from, to) in MAJORS.into_iter().zip(MAJORS.into_iter().skip(1)) {
            let bare = upgrade_copy(&cluster, from, to);
            cluster.wait("synchronous standbys", || looks_protected(&cluster)).await;
            let ctl = |line: &str| milliseconds(&cluster, cluster.hathi(), Some("ctl"), line);
            let (leader, writers) = writing(&cluster).await;
            let began = Instant::now();
            ctl(&format!(
                "upgrade --force --to {to} --bin-dir {}",
                postgresql::programs(to).display()
            ));
            writers.accepts_after(Instant::now()).await.expect("a write");
            let written = writers.stop().await;
            let gap = check::longest_gap(&written.accepted, began, written.until).as_secs_f64();
            let read = async |path| cluster.get(leader, path).await.expect("an answer").json();
            let record = read("/cluster?slots=true").await["operation"]["upgraded"].take();
            let number = |value: &serde_json::Value| value.as_f64().expect("a number");
            let predicted =
                number(&record["checks"][&cluster.nodes[leader].name]["predicted_ms"]) / 1e3;
            let bundle = number(&record["bundle"]["bytes"]);
            for (row, value) in [
                ("without writes, s", gap),
                ("bare pg_upgrade --link, s", bare),
                ("the difference, s", gap - bare),
                ("predicted, divided by the real time", predicted / gap),
                ("sent to a standby, MB", bundle / 1_048_576.0),
                ("a base backup, divided by that", copied / bundle),
            ] {
                table.add(who, row, value);
            }
            ctl("upgrade --finish --force");
        }
    }
    table.print();
}

async fn filled_cluster(who: Contender, program: &str, megabytes: u32) -> Cluster {
    let mut options = options(who, program).postgresql(MAJORS[0]);
    yaml::merge(&mut options.local, &json!({"postgresql": {"parameters": {"fsync": "on"}}}));
    options.dcs["synchronous_mode"] = json!("quorum");
    let mut cluster = Cluster::prepare(options).await;
    cluster.start_agent(0);
    cluster.wait("a leader", || cluster.looks_healthy(0)).await;
    let session = sql::connect(cluster.nodes[0].pg(), LIMIT).await.expect("a session");
    // Each row fills a page.
    let rows = megabytes * 128 / TABLES;
    for n in 0..TABLES {
        let statement = format!(
            "CREATE TABLE t{n} (id serial PRIMARY KEY, filler text) WITH (fillfactor = 10); \
             INSERT INTO t{n} (filler) SELECT repeat('x', 700) FROM generate_series(1, {rows})"
        );
        session.rows(&statement, LIMIT).await.expect("a table");
    }
    session.rows("VACUUM ANALYZE", LIMIT).await.expect("a vacuum");
    (1..3).for_each(|i| cluster.start_agent(i));
    wait::until_within("two standbys", LIMIT, || cluster.looks_healthy(2)).await.expect("copies");
    cluster
}

/// Runs a shell script beside the nodes, with the programs of this version. Returns its output.
fn run(cluster: &Cluster, major: u32, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(&cluster.nodes[0].dir).env_clear();
    command.env("PATH", format!("{}:/usr/bin:/bin", postgresql::programs(major).display()));
    let output = osuser::as_server(&mut command).output().expect("a shell");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Takes a base backup, and makes it a stopped server of its own. Returns its bytes without WAL.
fn copy_primary(cluster: &Cluster) -> f64 {
    let (place, major) = (cluster.nodes[0].pg(), MAJORS[0]);
    let login = format!("postgres://replicator:dummy-repl@{place}/postgres");
    let script = format!(
        "pg_basebackup -c fast -d {login} -D copy{major}; cd copy{major}; echo > postgresql.conf; \
         echo local all all trust > pg_hba.conf; postgres --single -D . postgres < /dev/null >&2; \
         du -sb --exclude pg_wal . | cut -f 1"
    );
    run(cluster, major, &script).trim().parse().expect("bytes")
}

/// Returns the seconds that pg_upgrade takes for the copy.
fn upgrade_copy(cluster: &Cluster, from: u32, to: u32) -> f64 {
    let user = sql::SUPERUSER;
    run(
        cluster,
        to,
        &format!("initdb -D copy{to} -U {user} -E UTF8 --locale C.UTF-8 --data-checksums; sync"),
    );
    let old = postgresql::programs(from);
    let began = Instant::now();
    run(
        cluster,
        to,
        &format!("pg_upgrade --link -U {user} -b {} -d copy{from} -D copy{to}", old.display()),
    );
    began.elapsed().as_secs_f64()
}

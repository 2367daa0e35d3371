//! Each way in which the commits of a primary stop: the files of `hathi init`, a disk for each node, and eight clients of
//! pgbench at scale 20. The figure is the longest time without a commit in any round, and each round has a new cluster.
//!
//! `--part stops` measures all of [`ROWS`], which also has the name of each single one.

use super::testbed::{Layout, Testbed};
use super::{NOT_REACHED, Outcome, deaths, require_disk};
use crate::{Contender, on_machines};
use hathi_test_support::network::{Cut, PG_PORT, Traffic};
use hathi_test_support::process::signal_pid;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Network, sql};
use rustix::process::Signal;
use serde_json::json;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout_at};

/// Patroni needs five minutes for some rows, or an operator.
const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// Commits may still pass for a moment after a failure, as those of the children of a dead postmaster do.
const LAST_COMMITS: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Stop {
    Death,
    CutOff,
    Backend,
    Postmaster,
    Paused,
    Disk,
    Replication,
    Hang,
    Successor,
}

/// A failure, its name for `--part`, its title, and the seconds that are aimed at.
#[rustfmt::skip]
const ROWS: [(Stop, &str, &str, u32); 9] = [
    (Stop::Death, "stops-death", "the primary's machine dies", 4),
    (Stop::CutOff, "stops-cut-off", "its machine is cut off", 4),
    (Stop::Backend, "stops-backend", "a backend is killed after 1.5 million rows", 2),
    (Stop::Postmaster, "stops-postmaster", "the postmaster is killed after as many", 2),
    (Stop::Paused, "stops-paused", "its container is paused", 4),
    (Stop::Disk, "stops-disk", "its disk hangs", 4),
    (Stop::Replication, "stops-replication", "only replication is cut", 4),
    (Stop::Hang, "stops-hang", "PostgreSQL hangs", 4),
    (Stop::Successor, "stops-successor", "a switchover's candidate dies in its promotion", 4),
];

/// Measures the wanted rows, and prints their longest times.
pub fn compare(rounds: usize, builds: &[(Contender, String)], is_wanted: impl Fn(&str) -> bool) {
    let (mut lines, mut totals) = (Vec::new(), vec![(0, 0, 0); builds.len()]);
    for (stop, part, title, target) in ROWS {
        if !is_wanted("stops") && !is_wanted(part) {
            continue;
        }
        require_disk();
        let mut line = format!("{title:48}{target:>8}");
        for ((who, program), (checked, lost, unchecked)) in builds.iter().zip(&mut totals) {
            let mut outcomes = Vec::new();
            for round in 0..rounds {
                let label = format!("{}-{part}-{}", who.name, round + 1);
                let measure = async |network: Arc<Network>| {
                    let mut bed =
                        Testbed::start(*who, program, network, Layout::Disks, label).await;
                    let outcome = measure(&mut bed, stop, round as f64 / rounds as f64).await;
                    bed.mark(&format!("seconds without a commit: {outcome:.2?}"));
                    (outcome, bed.look_up_rows().await.inspect_err(|why| eprintln!("{why}")).ok())
                };
                // The harness has printed the reason and the logs. The other rows are still worth their time.
                let ended = catch_unwind(AssertUnwindSafe(|| on_machines(3, measure)));
                let (outcome, rows) = ended.unwrap_or((Err("failed"), None));
                outcomes.push(outcome);
                match rows {
                    Some(rows) => (*checked, *lost) = (*checked + rows.0, *lost + rows.1),
                    None => *unchecked += 1,
                }
            }
            line += &format!("{:>20}", longest(&outcomes));
        }
        lines.push(line);
    }
    if lines.is_empty() {
        return;
    }
    println!(
        "\nseconds without a commit, the longest of {rounds} rounds: the files of hathi init, under pgbench"
    );
    let names: String = builds.iter().map(|(who, _)| format!("{:>20}", who.name)).collect();
    println!("{:48}{:>8}{names}\n{}", "", "target", lines.join("\n"));
    for ((who, _), (checked, lost, unchecked)) in builds.iter().zip(totals) {
        let verdict = match (lost, unchecked) {
            (0, 0) => "none is lost".to_owned(),
            _ => format!("{lost} ARE LOST, and {unchecked} ROUNDS WERE NOT LOOKED UP"),
        };
        println!("{}: {checked} acknowledged rows were looked up; {verdict}", who.name);
    }
}

/// A round without a figure may have been the longest, so its reason takes the cell.
fn longest(outcomes: &[Outcome]) -> String {
    match outcomes.iter().try_fold(0.0, |most: f64, it| it.map(|seconds| most.max(seconds))) {
        Ok(f64::INFINITY) => format!("more than {}", LONGEST_WAIT.as_secs()),
        Ok(seconds) => format!("{seconds:.2}"),
        Err(why) => why.to_owned(),
    }
}

/// Returns infinity if the commits are not back after [`LONGEST_WAIT`].
async fn measure(bed: &mut Testbed, stop: Stop, phase: f64) -> Outcome {
    let primary = deaths::ready(bed, 0.0, false).await;
    bed.create_accounts(primary).await;
    if matches!(stop, Stop::Backend | Stop::Postmaster) {
        let work = "CREATE TABLE work (a int, b int); CREATE INDEX ON work (b); \
                    INSERT INTO work SELECT g, hashint4(g) FROM generate_series(1, 1500000) g";
        bed.run(primary, work).await;
        bed.await_wal(primary, &bed.standbys(primary), "replay").await;
    }
    let pgbench = bed.client("pgbench", primary).args(["-n", "-c", "8", "-T", "600"]).spawn();
    let mut pgbench = pgbench.expect("pgbench starts");
    sleep(Duration::from_secs(5)).await;
    if deaths::ready(bed, phase, false).await != primary || !matches!(pgbench.try_wait(), Ok(None))
    {
        return Err(NOT_REACHED);
    }

    let began = bed.mark(&format!("the failure begins; {} leads", bed.cluster.nodes[primary].name));
    strike(bed, stop, primary).await?;
    let struck = Instant::now();
    let back = bed.await_commit(|row| row.sent > struck + LAST_COMMITS);
    let outcome = match timeout_at((struck + LONGEST_WAIT).into(), back).await {
        Ok(first) => bed.longest_gap(began, &first?).await,
        Err(_) => Ok(f64::INFINITY),
    };

    // The rows can only be looked up on a primary that works.
    match stop {
        Stop::CutOff => bed.network.plug(primary),
        Stop::Paused | Stop::Hang => bed.cluster.thaw_node(primary),
        Stop::Disk => bed.cluster.disks[primary].set_frozen(false),
        Stop::Replication => bed.network.heal_all(),
        Stop::Death | Stop::Backend | Stop::Postmaster | Stop::Successor => {}
    }
    let repaired = Instant::now();
    bed.await_commit(|row| row.sent > repaired).await?;
    outcome
}

async fn strike(bed: &mut Testbed, stop: Stop, primary: usize) -> Result<(), &'static str> {
    let node = &bed.cluster.nodes[primary];
    match stop {
        Stop::Death => bed.cluster.power_off(primary),
        Stop::CutOff => bed.network.unplug(primary),
        Stop::Backend => {
            let victim = sql::connect(node.pg(), PATIENCE).await.expect("a session");
            let rows = victim.rows("SELECT pg_backend_pid()", PATIENCE).await.expect("a row");
            let pid = rows[0][0].as_ref().and_then(|pid| pid.parse().ok());
            signal_pid(pid.expect("a pid"), Signal::KILL);
        }
        Stop::Postmaster => bed.cluster.kill_postmaster(primary),
        Stop::Paused => bed.cluster.freeze_node(primary),
        Stop::Disk => bed.cluster.disks[primary].set_frozen(true),
        Stop::Replication => {
            let cut = |from| Cut { from, to: primary, what: Traffic::ToPort(PG_PORT) };
            bed.network.cut(&Vec::from_iter(bed.standbys(primary).into_iter().map(cut)));
        }
        Stop::Hang => {
            node.server_processes(&[""]).into_iter().for_each(|pid| signal_pid(pid, Signal::STOP));
        }
        Stop::Successor => return kill_in_promotion(bed, primary).await,
    }
    Ok(())
}

/// The promotion is that of a switchover, because the store of three members does not outlive two machines.
async fn kill_in_promotion(bed: &mut Testbed, old: usize) -> Result<(), &'static str> {
    let (nodes, new) = (&bed.cluster.nodes, (old + 1) % 3);
    let startup = *nodes[new].server_processes(&["startup"]).first().ok_or(NOT_REACHED)?;
    let signal = nodes[new].data().join("standby.signal");
    // The startup process removes this file when it begins the new timeline, some milliseconds before it is done.
    let held = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        while signal.exists() && began.elapsed() < LONGEST_WAIT {
            std::thread::sleep(Duration::from_micros(200));
        }
        signal_pid(startup, Signal::STOP);
        !signal.exists()
    });
    let order = json!({"leader": nodes[old].name, "candidate": nodes[new].name});
    let request = async {
        let answer = bed.cluster.send(old, "POST", "/switchover", order).await;
        bed.mark(&format!("the switchover was answered: {answer:?}"));
        std::future::pending().await
    };
    let is_held =
        tokio::select! { held = held => held.expect("the thread"), never = request => never };
    let is_in_time = is_held && hathi_test_support::process::alive(startup);
    bed.mark(&format!("the machine of {} dies", nodes[new].name));
    bed.cluster.power_off(new);
    if is_in_time { Ok(()) } else { Err(NOT_REACHED) }
}

//! The ways in which commits stop, and the one function that measures them all.

use crate::applications::Applications;
use crate::bed::Bed;
use crate::results::GIVEN_UP;
use hathi_test_support::network::{Cut, PG_PORT, Traffic, pair};
use hathi_test_support::process::signal_pid;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::writers::{Accepted, Pace, TABLE};
use hathi_test_support::{Store, Writers, check, sql, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Pause of a writer between two rows.
const PAUSE: Duration = Duration::from_millis(10);
/// Time for which the clients work before a fault, and in which another pause of the commits still counts after it.
const WATCH: Duration = Duration::from_secs(2);
/// Commits may still pass for a moment after a fault, as those of the children of a dead postmaster do.
const LAST_COMMITS: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    Switchover,
    Upgrade,
    Reboot,
    Death,
    StandbyDeath,
    CutOff,
    Paused,
    Disk,
    Replication,
    Sites,
    Hang,
    Agent,
    Backend,
    Postmaster,
    Successor,
    HungArchive,
    LeftoverNames,
    SecondDeath,
}

impl Fault {
    /// Its word in the name of a row, and its title.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Switchover => ("switchover", "A switchover"),
            Self::Upgrade => ("upgrade", "A major upgrade"),
            Self::Reboot => ("reboot", "The primary's machine reboots"),
            Self::Death => ("death", "The primary's machine dies"),
            Self::StandbyDeath => ("standby-death", "The only standby dies"),
            Self::CutOff => ("cut-off", "The primary is cut off"),
            Self::Paused => ("paused", "The primary's container is paused"),
            Self::Disk => ("disk", "The primary's disk hangs"),
            Self::Replication => ("replication", "Only replication is cut"),
            Self::Sites => ("link", "The link between the sites is cut"),
            Self::Hang => ("hang", "PostgreSQL hangs"),
            Self::Agent => ("agent", "The primary's agent is frozen"),
            Self::Backend => ("backend", "A backend is killed after 1.5 million rows"),
            Self::Postmaster => ("postmaster", "The postmaster is killed after 1.5 million rows"),
            Self::Successor => ("successor", "A switchover's candidate dies in its promotion"),
            Self::HungArchive => ("hung-archive", "A death while `restore_command` hangs"),
            Self::LeftoverNames => ("leftover-names", "A death with leftover synchronous names"),
            Self::SecondDeath => ("second-death", "A second death during the rewind"),
        }
    }
}

/// Returns the longest time without a commit, or that of the applications if the scene has any.
pub async fn outage(bed: &mut Bed, fault: Fault) -> f64 {
    if fault == Fault::Upgrade {
        bed.shell("backups off").await;
    }
    let primary = bed.ready().await;
    let writers = start_writers(bed, primary).await;
    let primary = prepare(bed, fault, &writers, primary).await;
    let applications = Applications::start(bed, fault, primary).await;
    let mut pgbench = (bed.scene.megabytes > 0 && fault != Fault::Upgrade).then(|| {
        let mut pgbench = bed.cluster.nodes[primary].client("pgbench");
        pgbench.args(["-n", "-c", "8", "-T", "600"]).spawn().expect("pgbench starts")
    });
    if bed.cluster.store() == Store::Raft {
        bed.cluster.store_leader_beside(primary).await;
    }
    let last = commit_after(&writers, Instant::now() + WATCH).await;
    assert_eq!(last.node, primary, "the leader has changed before the fault");
    assert!(
        pgbench.as_mut().is_none_or(|it| matches!(it.try_wait(), Ok(None))),
        "pgbench has ended"
    );

    let (began, began_at) = (Instant::now(), crate::applications::now());
    strike(bed, fault, primary).await;
    let wait = async {
        // The primary outlives its agent until the lease ends.
        while fault == Fault::Agent && commit_after(&writers, Instant::now()).await.node == primary
        {
        }
        let first = commit_after(&writers, Instant::now() + LAST_COMMITS).await;
        let end = commit_after(&writers, first.acked + WATCH - LAST_COMMITS).await.acked;
        match &applications {
            Some(applications) => applications.longest_wait(began_at).await,
            None => writers.with_rows(|rows| check::longest_gap(rows, began, end)).as_secs_f64(),
        }
    };
    let limit = Duration::from_secs_f64(GIVEN_UP) + WATCH;
    let seconds = timeout(limit, wait).await.unwrap_or(GIVEN_UP);
    drop((applications, pgbench));
    if bed.is_reused {
        let rows = writers.with_rows(<[Accepted]>::to_vec);
        drop(writers);
        repair(bed, fault, primary).await;
        look_up(bed, &rows).await;
    }
    seconds
}

/// Starts a client on each machine, with an empty table.
pub async fn start_writers(bed: &Bed, primary: usize) -> Writers {
    bed.run(primary, &format!("DROP TABLE IF EXISTS {TABLE}")).await;
    let writers = Writers::start_at(&bed.cluster, Pace::Constant(PAUSE)).await;
    commit_after(&writers, Instant::now()).await;
    writers
}

async fn commit_after(writers: &Writers, moment: Instant) -> Accepted {
    loop {
        if let Some(row) = writers.last().filter(|row| row.sent > moment) {
            return row;
        }
        sleep(PAUSE).await;
    }
}

/// Kills the primary after it has written WAL that no standby gets. Returns the next primary.
pub async fn lose_with_last_wal(bed: &mut Bed, writers: &Writers, primary: usize) -> usize {
    // Without acknowledgements alone, a whole window of WAL would still arrive.
    let cut = |to| Cut { from: primary, to, what: Traffic::Port(PG_PORT) };
    bed.network.cut(&Vec::from_iter(bed.standbys(primary).into_iter().map(cut)));
    let unconfirmed =
        "SET synchronous_commit = local; CREATE TABLE lost AS SELECT generate_series(1, 10000)";
    bed.run(primary, unconfirmed).await;
    bed.cluster.power_off(primary);
    bed.network.heal_all();
    commit_after(writers, Instant::now()).await.node
}

fn replication(bed: &Bed, primary: usize) -> Vec<Cut> {
    let cut = |from| Cut { from, to: primary, what: Traffic::ToPort(PG_PORT) };
    bed.standbys(primary).into_iter().map(cut).collect()
}

/// Brings about the situation in which the fault strikes, and returns the primary.
async fn prepare(bed: &mut Bed, fault: Fault, writers: &Writers, primary: usize) -> usize {
    match fault {
        Fault::Backend | Fault::Postmaster => {
            let rows = if bed.is_smoke { 1500 } else { 1_500_000 };
            bed.shell(&format!("write_rows {rows}")).await;
        }
        Fault::Successor => hold_in(bed, primary, "recovery_end_command").await,
        Fault::HungArchive => hold_in(bed, primary, "restore_command").await,
        Fault::LeftoverNames => {
            for standby in bed.standbys(primary) {
                bed.run(standby, "ALTER SYSTEM SET synchronous_standby_names = 'gone'").await;
                bed.run(standby, "SELECT pg_reload_conf()").await;
            }
        }
        Fault::SecondDeath => {
            let next = lose_with_last_wal(bed, writers, primary).await;
            let rewind =
                bed.program("held_rewind", "[[ $* != *--source* ]] || hold; exec pg_rewind \"$@\"");
            change(bed, primary, &json!({"bin_name": {"pg_rewind": rewind}}));
            std::fs::write(bed.path("hold"), "").expect("a file");
            bed.cluster.power_on(primary);
            held(bed).await;
            return next;
        }
        _ => {}
    }
    primary
}

fn change(bed: &Bed, node: usize, postgresql: &Value) {
    bed.cluster.change_file(node, |file| yaml::merge(&mut file["postgresql"], postgresql));
}

/// Makes this command of the standbys' recovery hang.
async fn hold_in(bed: &Bed, primary: usize, parameter: &str) {
    let program = bed.program("held_command", "hold; false");
    for standby in bed.standbys(primary) {
        change(bed, standby, &json!({"recovery_conf": {parameter: program}}));
    }
    for standby in bed.standbys(primary) {
        bed.await_row(standby, &format!("SELECT 1 WHERE current_setting('{parameter}') <> ''"))
            .await;
    }
    bed.ready().await;
    std::fs::write(bed.path("hold"), "").expect("a file");
}

/// Waits until a program hangs in `hold` of `tools.sh`.
async fn held(bed: &Bed) {
    while std::fs::remove_file(bed.path("held")).is_err() {
        sleep(PAUSE).await;
    }
}

pub async fn switch_over(bed: &Bed, old: usize) {
    let [old_name, new] = [old, bed.standbys(old)[0]].map(|node| &bed.cluster.nodes[node].name);
    bed.cluster.switch_over(old, json!({"leader": old_name, "candidate": new})).await;
}

async fn strike(bed: &mut Bed, fault: Fault, primary: usize) {
    let (node, standbys) = (&bed.cluster.nodes[primary], bed.standbys(primary));
    match fault {
        Fault::Switchover => switch_over(bed, primary).await,
        Fault::Upgrade => {
            _ = bed.shell("ctl upgrade --force --to $NEXT_MAJOR --bin-dir $NEXT_BIN").await
        }
        Fault::Reboot => {
            bed.cluster.stop_agent(primary).await;
            bed.cluster.power_off(primary);
        }
        Fault::Death | Fault::HungArchive | Fault::LeftoverNames | Fault::SecondDeath => {
            bed.cluster.power_off(primary);
        }
        Fault::StandbyDeath => bed.cluster.power_off(standbys[0]),
        Fault::CutOff => bed.network.cut(&bed.network.isolation(primary, Traffic::All)),
        Fault::Paused => bed.cluster.freeze_node(primary),
        Fault::Disk => bed.cluster.disks[primary].set_frozen(true),
        Fault::Replication => bed.network.cut(&replication(bed, primary)),
        Fault::Sites => {
            let from =
                |near| standbys[1..].iter().flat_map(move |far| pair(near, *far, Traffic::All));
            bed.network.cut(&Vec::from_iter(from(primary).chain(from(standbys[0]))));
        }
        Fault::Hang => {
            node.server_processes(&[""]).into_iter().for_each(|pid| signal_pid(pid, Signal::STOP));
        }
        Fault::Agent => bed.cluster.signal_agent(primary, Signal::STOP),
        Fault::Backend => {
            let victim = sql::connect(node.pg(), PATIENCE).await.expect("a session");
            let rows = victim.rows("SELECT pg_backend_pid()", PATIENCE).await.expect("a row");
            let pid = rows[0][0].as_ref().and_then(|pid| pid.parse().ok());
            signal_pid(pid.expect("a pid"), Signal::KILL);
        }
        Fault::Postmaster => bed.cluster.kill_postmaster(primary),
        // The promotion is that of a switchover, because the store of three members does not outlive two machines.
        Fault::Successor => {
            tokio::select! {
                () = held(bed) => {}
                () = switch_over(bed, primary) => panic!("the promotion was not held"),
            }
            bed.cluster.power_off(standbys[0]);
            std::fs::remove_file(bed.path("hold")).expect("our file");
        }
    }
}

async fn repair(bed: &mut Bed, fault: Fault, primary: usize) {
    for name in ["hold", "held"] {
        // Only some faults leave these.
        let _ = std::fs::remove_file(bed.path(name));
    }
    bed.network.heal_all();
    match fault {
        Fault::Paused | Fault::Hang => bed.cluster.thaw_node(primary),
        Fault::Agent => bed.cluster.signal_agent(primary, Signal::CONT),
        Fault::Disk => bed.cluster.disks[primary].set_frozen(false),
        _ => {}
    }
    let is_changed = matches!(fault, Fault::Successor | Fault::HungArchive | Fault::SecondDeath);
    for node in 0..bed.cluster.nodes.len() {
        if is_changed {
            change(bed, node, &json!({"recovery_conf": null, "bin_name": null}));
        }
        if bed.cluster.nodes[node].agent_pid().is_none() {
            bed.cluster.power_on(node);
        }
    }
    for node in (0..bed.cluster.nodes.len()).filter(|_| fault == Fault::LeftoverNames) {
        let place = bed.cluster.nodes[node].pg();
        let reset = "ALTER SYSTEM RESET synchronous_standby_names";
        bed.until(async || sql::query(place, reset).await).await;
        bed.await_row(node, "SELECT pg_reload_conf()").await;
    }
}

/// A time counts only if no confirmed row is lost, and no two primaries have confirmed rows at once.
async fn look_up(bed: &Bed, rows: &[Accepted]) {
    let place = bed.cluster.nodes[bed.ready().await].pg();
    let ids = sql::query(place, &format!("SELECT id FROM {TABLE}")).await.expect("the rows");
    let ids: HashSet<String> = ids.into_iter().flatten().flatten().collect();
    let lost = rows.iter().filter(|row| !ids.contains(&row.id.to_string())).count();
    assert_eq!(lost, 0, "CONFIRMED ROWS ARE LOST");
    // An upgrade begins again with the first timeline, on the same member.
    if rows.iter().any(|row| row.node != rows[0].node) {
        check::one_primary(rows).expect("one primary");
    }
}

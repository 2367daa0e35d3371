//! Short leases on each store: what they cost, how soon they replace a dead primary, and which stalls they survive.
//! docs/short-lease.md sums its tables up. The clusters of all stores run at the same time.

use crate::hathi_binary;
use crate::measure::{agents_of, first_write_elsewhere, percent_of_core, writing};
use crate::table::median;
use futures::future::join_all;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, StoreServers, yaml};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Consul has no lease below 20 s.
const STORES: [(&str, Store); 5] = [
    ("raft", Store::Raft),
    ("etcd", Store::Etcd { members: 3 }),
    ("ZooKeeper", Store::ZooKeeper { members: 3 }),
    ("Redis", Store::Redis),
    ("Kubernetes", Store::Kubernetes { endpoints: true }),
];
const TTLS: [u32; 2] = [5, 10];
const IDLE_DURATION: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Stall {
    /// All processes of the primary's node stop, as in a paused virtual machine.
    Machine,
    /// All servers of the store stop.
    Store,
    /// No file of any node or store can be written.
    Disk,
}

async fn start_all(ttl: u32) -> Vec<Cluster> {
    let mut clusters = Vec::new();
    for (_, store) in STORES {
        let options = ClusterOptions::new(Agent::Hathi, store, &hathi_binary());
        clusters.push(Cluster::start(ClusterOptions { dcs: yaml::timing(ttl), ..options }).await);
    }
    print_row(&format!("`ttl: {ttl}`"), STORES.map(|(name, _)| name.to_owned()));
    println!("|{}", "---|".repeat(STORES.len() + 1));
    clusters
}

fn print_row(title: &str, cells: impl IntoIterator<Item = String>) {
    println!("| {title} | {} |", cells.into_iter().collect::<Vec<_>>().join(" | "));
}

/// Measures idle agents, and the death of the primary's node.
pub async fn costs(rounds: usize) {
    for ttl in TTLS {
        let mut clusters = start_all(ttl).await;
        let (cpu, calls): (Vec<_>, Vec<_>) =
            join_all(clusters.iter().map(idle)).await.into_iter().unzip();
        print_row("idle: CPU seconds an hour and node", cpu);
        print_row("idle: calls a minute, whole cluster", calls);
        let deaths = clusters.iter_mut().map(async |cluster| {
            let mut seconds = Vec::new();
            for _ in 0..rounds {
                let (leader, writers) = writing(cluster).await;
                let killed = Instant::now();
                cluster.kill_node(leader);
                seconds.push(first_write_elsewhere(&writers, leader, killed).await);
                cluster.restart_members();
                cluster.start_agent(leader);
            }
            format!("{:.1} s", median(&seconds))
        });
        print_row("the primary's node dies: first write", join_all(deaths).await);
        println!();
    }
}

async fn idle(cluster: &Cluster) -> (String, String) {
    let pids: Vec<u32> = (0..3).flat_map(|i| agents_of(cluster, i)).collect();
    let before = calls(cluster).await;
    let seconds_an_hour = percent_of_core(&pids, IDLE_DURATION).await * 36.0 / 3.0;
    let made = calls(cluster).await - before;
    (format!("{seconds_an_hour:.1}"), made.to_string())
}

/// Returns the calls of all agents to their store so far, by their own metrics. Heartbeats of a store's client are none.
async fn calls(cluster: &Cluster) -> u64 {
    let mut sum = 0;
    for node in 0..cluster.nodes.len() {
        let metrics = cluster.get(node, "/metrics").await.expect("the metrics").body;
        let counts =
            metrics.lines().filter(|line| line.starts_with("hathi_dcs_request_seconds_count"));
        sum += counts.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>();
    }
    sum
}

/// Counts how often the primary was stopped for a passing fault. It must be the last part of a run, because it moves
/// the temporary directory to a file system that can be frozen.
pub async fn stalls(rounds: usize) {
    let disk = LoopDisk::mount();
    tempfile::env::override_temp_dir(disk.0.path()).expect("it is set once");
    for ttl in TTLS {
        let mut clusters = start_all(ttl).await;
        for (what, stall) in [
            ("machine paused", Stall::Machine),
            ("store silent", Stall::Store),
            ("disks stalled", Stall::Disk),
        ] {
            for share in [0.2, 0.4, 0.7] {
                let lasts = Duration::from_secs(ttl.into()).mul_f64(share);
                let fault = async |clusters: &mut [Cluster], leaders: &[usize]| {
                    set_stalled(stall, clusters, leaders, disk.0.path(), true);
                    tokio::time::sleep(lasts).await;
                    set_stalled(stall, clusters, leaders, disk.0.path(), false);
                };
                let applies = |store| !matches!((stall, store), (Stall::Store, Store::Raft));
                print_row(
                    &format!("{what} for {lasts:.1?}"),
                    count_stops(&mut clusters, rounds, applies, fault).await,
                );
            }
        }
        let election = async |clusters: &mut [Cluster], _: &[usize]| {
            let elections = clusters.iter_mut().map(async |cluster| {
                replace_leader(cluster.etcd.as_mut(), ttl).await;
                replace_leader(cluster.zookeeper.as_mut(), ttl).await;
            });
            join_all(elections).await;
        };
        let elects = |store| matches!(store, Store::Etcd { .. } | Store::ZooKeeper { .. });
        print_row(
            "the store's own leader is killed",
            count_stops(&mut clusters, rounds, elects, election).await,
        );
        println!(
            "\nload average: {}",
            std::fs::read_to_string("/proc/loadavg").unwrap_or_default()
        );
    }
}

async fn count_stops(
    clusters: &mut [Cluster],
    rounds: usize,
    applies: impl Fn(Store) -> bool,
    fault: impl AsyncFn(&mut [Cluster], &[usize]),
) -> Vec<String> {
    let primaries = async |clusters: &[Cluster]| {
        let primary = clusters.iter().map(async |cluster| {
            let leader = cluster.healthy().await;
            (leader, cluster.nodes[leader].postmaster())
        });
        join_all(primary).await
    };
    let mut stops = vec![0; clusters.len()];
    for round in 0..rounds {
        let before = primaries(clusters).await;
        fault(clusters, &before.iter().map(|it| it.0).collect::<Vec<_>>()).await;
        // A demotion may follow the fault, and the next fault shall meet another phase of the renewals.
        tokio::time::sleep(Duration::from_secs(2).mul_f64(1.0 + round as f64 / rounds as f64))
            .await;
        for (at, after) in primaries(clusters).await.iter().enumerate() {
            stops[at] += usize::from(*after != before[at]);
        }
    }
    let cell = |(stops, (_, store))| {
        if applies(store) { format!("{stops} of {rounds}") } else { "-".to_owned() }
    };
    stops.into_iter().zip(STORES).map(cell).collect()
}

fn set_stalled(
    stall: Stall,
    clusters: &[Cluster],
    leaders: &[usize],
    disk: &Path,
    is_stalled: bool,
) {
    let each = clusters.iter().zip(leaders);
    match (stall, is_stalled) {
        (Stall::Machine, true) => each.for_each(|(cluster, leader)| cluster.freeze_node(*leader)),
        (Stall::Machine, false) => each.for_each(|(cluster, leader)| cluster.thaw_node(*leader)),
        (Stall::Store, true) => clusters.iter().for_each(Cluster::pause_store),
        (Stall::Store, false) => clusters.iter().for_each(Cluster::resume_store),
        (Stall::Disk, true) => run(Command::new("fsfreeze").arg("--freeze").arg(disk)),
        (Stall::Disk, false) => run(Command::new("fsfreeze").arg("--unfreeze").arg(disk)),
    }
}

async fn replace_leader(servers: Option<&mut impl StoreServers>, ttl: u32) {
    let Some(servers) = servers else { return };
    let leader = servers.leader().await.expect("the store's leader");
    servers.kill_member(leader);
    tokio::time::sleep(Duration::from_secs(ttl.into())).await;
    servers.start_all();
    servers.ready().await;
}

/// A file system in memory, on a loop device.
struct LoopDisk(tempfile::TempDir);

impl LoopDisk {
    fn mount() -> Self {
        let image = tempfile::NamedTempFile::new_in("/dev/shm").expect("a file");
        image.as_file().set_len(6 << 30).expect("its size");
        let dir = tempfile::tempdir().expect("a directory");
        run(Command::new("mkfs.ext4").arg("-q").arg(image.path()));
        run(Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(dir.path()));
        Self(dir)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?}");
}

//! The agent itself fails while its PostgreSQL continues. Without a guard there could be two writable
//! primaries now.

use super::{TTL, cluster, keeps_every_row, options, ready, start_writers};
use hathi_test_support::process::{alive, belonging_to, pause_pid, signal_pid};
use hathi_test_support::writers::Written;
use hathi_test_support::{Cluster, Store, Writers, check, sql};
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The processes of a node that common commands take for its agent. `killall hathi` and `pkill hathi` use the
/// name of a process, `pidof hathi` and `killall /path/hathi` its program too, `pkill -f FILE.yml` the
/// command line, `pkill -P` the parent. Computed here, because the commands would find other tests' agents.
fn taken_for_the_agent(cluster: &Cluster, i: usize) -> Vec<u32> {
    let node = &cluster.nodes[i];
    let agent = node.agent_pid().expect("a running agent");
    let file = node.yaml().to_string_lossy().into_owned();
    let means_it = |pid: &u32| {
        let read = |name: &str| {
            let bytes = std::fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
            String::from_utf8_lossy(&bytes).replace('\0', " ")
        };
        let (line, stat) = (read("cmdline"), read("stat"));
        let parent = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(1)?.parse().ok());
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let first = line.split(' ').next().unwrap_or_default();
        read("comm").contains("hathi")
            || program.file_name().is_some_and(|name| name == "hathi")
            || first.ends_with("hathi")
            || line.contains(&file)
            || parent == Some(agent)
    };
    belonging_to(&node.dir).into_iter().filter(means_it).collect()
}

/// Kills the primary's agent, and everything that looks like it, as `kill -9` does. At first a new agent is
/// back in time, and then none is.
pub async fn guard_stops_postgres_when_the_agent_is_killed(store: Store) {
    let mut cluster = cluster(store).await;
    let (old, writers) = start_writers(&cluster).await;
    agent_back_in_time_takes_over_its_postgres(&mut cluster, &writers, old).await;
    for pid in taken_for_the_agent(&cluster, old) {
        signal_pid(pid, Signal::KILL);
    }
    cluster.kill_agent(old);
    another_leads(&cluster, &writers, old).await;
    cluster.start_agent(old);
    cluster.healthy().await;
    keeps_every_row(&cluster, writers).await;
}

/// Freezes the primary's agent, and everything that looks like it, with SIGSTOP. When it wakes up, it finds
/// another leader and follows it.
pub async fn guard_stops_postgres_when_the_agent_is_frozen(store: Store) {
    let cluster = cluster(store).await;
    let (old, writers) = start_writers(&cluster).await;
    let frozen = taken_for_the_agent(&cluster, old);
    frozen.iter().for_each(|pid| signal_pid(*pid, Signal::STOP));
    another_leads(&cluster, &writers, old).await;
    frozen.iter().for_each(|pid| signal_pid(*pid, Signal::CONT));
    cluster.healthy().await;
    keeps_every_row(&cluster, writers).await;
}

/// Waits until another node accepts writes.
async fn another_leads(cluster: &Cluster, writers: &Writers, old: usize) {
    let started = Instant::now();
    let new = cluster
        .wait("another node takes writes", || async {
            match writers.last() {
                Some(last) if last.node != old => Ok(last),
                other => Err(format!("the last write was {other:?}")),
            }
        })
        .await;
    assert!(new.sent > started);
}

/// An agent that is started again before the lease ends finds its PostgreSQL running and remains the leader.
async fn agent_back_in_time_takes_over_its_postgres(
    cluster: &mut Cluster,
    writers: &Writers,
    leader: usize,
) {
    let postmaster = cluster.nodes[leader].postmaster();
    let killed = Instant::now();
    cluster.kill_agent(leader);
    cluster.start_agent(leader);
    // After the end of the lease that the killed agent held.
    let outlived = killed + TTL + Duration::from_secs(2);
    let again = writers.accepts_after(outlived).await;
    assert_eq!(again.map(|a| a.node), Ok(leader), "{}", cluster.report());
    assert_eq!(ready(cluster).await, leader, "{}", cluster.report());
    assert_eq!(cluster.nodes[leader].postmaster(), postmaster, "PostgreSQL was restarted");
    let accepted = writers.with_rows(<[_]>::to_vec);
    let written = Written { accepted, until: Instant::now(), refused: 0, in_doubt: 0 };
    check::never_interrupted(cluster, &written, killed);
}

/// All lasting processes except PostgreSQL: agent, guard, and the postmaster's parent. The agent also starts programs
/// that end at once, and a child looks like its parent until it runs its own program.
async fn all_but_postgres(cluster: &Cluster) -> Vec<u32> {
    let is_server = |pid: &u32| {
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        program.file_name().is_some_and(|name| name == "postgres")
    };
    cluster
        .wait("agent, guard and parent alone", || async {
            let mut all = belonging_to(&cluster.nodes[0].dir);
            all.retain(|pid| !is_server(pid));
            if all.len() == 3 { Ok(all) } else { Err(format!("{all:?}")) }
        })
        .await
}

/// Fencing without an agent and guards. If all of them are killed at once, the kernel stops PostgreSQL. If
/// all of them are frozen, systemd runs `hathi fence`. systemd detects that because a leader sends its
/// watchdog messages only after renewals.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn nothing_is_left_that_could_stop_postgres() {
    let mut one_node = options(Store::Raft);
    one_node.nodes = 1;
    survives_the_loss_of_agent_and_guards(&mut Cluster::start(one_node).await).await;
}

/// The guards, the next agent and `hathi fence` find the same place.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_guard_needs_no_writable_dev_shm() {
    let mut one_node = options(Store::Raft);
    one_node.nodes = 1;
    let mut cluster = Cluster::prepare(one_node).await;
    let _read_only = ReadOnlyShm::except(cluster.dir());
    cluster.start_agent(0);
    cluster.healthy().await;
    cluster.logged(0, "because /dev/shm could not be written").await;
    survives_the_loss_of_agent_and_guards(&mut cluster).await;
    cluster.stop_agent(0).await;
}

/// Makes /dev/shm read-only for this thread and its children, until it is dropped.
struct ReadOnlyShm(PathBuf);

impl ReadOnlyShm {
    /// `dir` stays writable, because the directory of the test may be in /dev/shm.
    fn except(dir: &Path) -> Self {
        // SAFETY: the call takes no pointers, and leaves the file descriptors shared.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNS) }, 0, "this test needs root");
        let path = dir.to_str().expect("UTF-8");
        for words in [
            &["--make-rprivate", "/"][..],
            &["--bind", path, path],
            &["-o", "remount,bind,ro", "/dev/shm"],
        ] {
            assert!(
                Command::new("mount").args(words).status().expect("mount").success(),
                "{words:?}"
            );
        }
        Self(dir.to_owned())
    }
}

impl Drop for ReadOnlyShm {
    fn drop(&mut self) {
        let _ = Command::new("mount").args(["-o", "remount,bind,rw", "/dev/shm"]).status();
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

async fn survives_the_loss_of_agent_and_guards(cluster: &mut Cluster) {
    let down = |postmaster: u32| {
        move || async move { if alive(postmaster) { Err("it runs".to_owned()) } else { Ok(()) } }
    };
    let again = async |cluster: &mut Cluster| {
        cluster.kill_agent(0);
        cluster.start_agent(0);
        cluster.healthy().await;
        cluster.nodes[0].postmaster().expect("it runs")
    };
    let fence = |cluster: &Cluster| {
        let mut command = Command::new(cluster.hathi());
        command.arg("fence").arg(cluster.nodes[0].yaml());
        let output = hathi_test_support::osuser::as_server(&mut command).output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    let postmaster = cluster.nodes[0].postmaster().expect("it runs");
    let all = all_but_postgres(cluster).await;
    all.into_iter().for_each(|pid| signal_pid(pid, Signal::KILL));
    cluster.wait("the kernel stops it", down(postmaster)).await;

    // With the guards running, an agent that comes back finds its PostgreSQL.
    let postmaster = again(cluster).await;
    cluster.kill_agent(0);
    assert_eq!(fence(cluster), "");
    assert_eq!(again(cluster).await, postmaster);

    // Now all of them are frozen.
    let frozen = all_but_postgres(cluster).await;
    frozen.iter().copied().for_each(pause_pid);
    assert!(sql::value(cluster.nodes[0].pg(), "SELECT 1").await.is_ok(), "nothing stops it");
    assert!(fence(cluster).contains("do not respond"));
    cluster.wait("it is stopped", down(postmaster)).await;
    frozen.iter().for_each(|pid| signal_pid(*pid, Signal::CONT));
    cluster.healthy().await;
}

//! SIGUSR2 replaces the agent by a newer build while PostgreSQL goes on. tests/scripts/package-smoke does the same with
//! a package.

use super::{TTL, options};
use hathi_test_support::{Cluster, Store, Writers, check, osuser, program};
use rustix::process::Signal;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

fn replacements(cluster: &Cluster, i: usize) -> usize {
    let log = std::fs::read_to_string(cluster.nodes[i].log()).unwrap();
    log.matches("replaces the previous agent").count()
}

pub async fn agents_are_replaced_under_writers(store: Store) {
    let (installed, staged) = (osuser::server_dir("hathi-old-"), osuser::server_dir("hathi-new-"));
    let path = program::copy(&crate::earlier_hathi(), installed.path());
    let new = program::copy(Path::new(crate::hathi()), staged.path());
    assert!(std::fs::read(&path).unwrap() != std::fs::read(&new).unwrap(), "the same build twice");
    let mut options = options(store);
    options.hathi.clone_from(&path);
    let cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let postmasters = || cluster.nodes.iter().map(|node| node.postmaster()).collect::<Vec<_>>();
    let before = postmasters();
    let writers = Writers::start(&cluster).await;
    std::fs::rename(new, &path).unwrap();
    let runs_the_new_build = |i: usize| {
        let running = format!("/proc/{}/exe", cluster.nodes[i].agent_pid().unwrap());
        std::fs::metadata(running).unwrap().ino() == path.metadata().unwrap().ino()
    };
    // The leader is second, so that each build leads a standby of the other one.
    for i in [(leader + 1) % 3, leader, (leader + 2) % 3] {
        assert!(!runs_the_new_build(i));
        cluster.signal_agent(i, Signal::USR2);
        let answers_again = || async {
            let is_replaced = replacements(&cluster, i) == 1;
            let open = tokio::net::TcpStream::connect(cluster.nodes[i].rest()).await;
            assert!(open.is_ok(), "{open:?}\n{}", cluster.report());
            // A request that the old program had accepted gets no answer.
            let status = cluster.get(i, "/primary").await?.status;
            assert_eq!(status == 200, i == leader, "{}", cluster.report());
            if is_replaced { Ok(()) } else { Err("the old program runs".to_owned()) }
        };
        cluster.wait("the new agent answers", answers_again).await;
        assert!(runs_the_new_build(i));
    }
    // After the end of each lease and session of the old programs.
    let again = writers.accepts_after(Instant::now() + TTL).await;
    assert_eq!(again.map(|accepted| accepted.node), Ok(leader), "{}", cluster.report());
    assert_eq!(postmasters(), before, "{}", cluster.report());
    check::verify(&cluster, &writers.stop().await, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replacement_is_refused_or_waits() {
    let mut options = options(Store::Raft);
    options.nodes = 1;
    let cluster = Cluster::start(options).await;
    let (file, postmaster) = (cluster.nodes[0].yaml(), cluster.nodes[0].postmaster());
    let text = std::fs::read(&file).unwrap();
    std::fs::write(&file, "scope: [").unwrap();
    cluster.signal_agent(0, Signal::USR2);
    cluster.logged(0, "the agent is not replaced").await;
    std::fs::write(&file, text).unwrap();

    let later = json!({"schedule": "2099-01-01T00:00:00+00:00"});
    assert_eq!(cluster.send(0, "POST", "/restart", later).await.unwrap().status, 202);
    cluster.signal_agent(0, Signal::USR2);
    cluster.logged(0, "waits: a restart is scheduled").await;
    assert_eq!(replacements(&cluster, 0), 0);
    let _ = cluster.send(0, "DELETE", "/restart", json!({})).await;
    cluster.logged(0, "replaces the previous agent").await;
    cluster.healthy().await;
    assert_eq!(cluster.nodes[0].postmaster(), postmaster, "{}", cluster.report());
}

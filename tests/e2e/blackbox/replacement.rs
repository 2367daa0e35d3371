//! SIGUSR2 replaces the agent by a newer build while PostgreSQL goes on. tests/scripts/package-smoke does the same with
//! a package.

use super::{TTL, options, start_writers};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::{Cluster, Store, check, osuser, program};
use rustix::process::Signal;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

fn replacements(cluster: &Cluster, i: usize) -> usize {
    cluster.nodes[i].log_text().matches("replaces the previous agent").count()
}

pub async fn agents_are_replaced_under_writers(store: Store) {
    let (installed, staged) = (osuser::server_dir("hathi-old-"), osuser::server_dir("hathi-new-"));
    let path = program::copy(&crate::earlier_hathi(), installed.path());
    let new = program::copy(Path::new(crate::hathi()), staged.path());
    assert!(std::fs::read(&path).unwrap() != std::fs::read(&new).unwrap(), "the same build twice");
    let mut options = options(store);
    // The earlier build also runs `hathi init`, so the files are those that its users have.
    options.hathi.clone_from(&path);
    let cluster = Cluster::start(options).await;
    let (leader, writers) = start_writers(&cluster).await;
    let postmasters = || cluster.nodes.iter().map(|node| node.postmaster()).collect::<Vec<_>>();
    let before = postmasters();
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

async fn a_replacement_is_refused_or_waits(test: &mut NetworkTest) -> Expected {
    let (cluster, leader) = (&test.cluster, test.primary);
    let file = cluster.nodes[leader].yaml();
    let text = std::fs::read(&file).unwrap();
    std::fs::write(&file, "scope: [").unwrap();
    cluster.signal_agent(leader, Signal::USR2);
    cluster.logged(leader, "the agent is not replaced").await;
    std::fs::write(&file, text).unwrap();

    let later = json!({"schedule": "2099-01-01T00:00:00+00:00"});
    assert_eq!(cluster.send(leader, "POST", "/restart", later).await.unwrap().status, 202);
    cluster.signal_agent(leader, Signal::USR2);
    cluster.logged(leader, "waits: a restart is scheduled").await;
    assert_eq!(replacements(cluster, leader), 0);
    let _ = cluster.send(leader, "DELETE", "/restart", json!({})).await;
    cluster.logged(leader, "replaces the previous agent").await;
    Expected::CALM
}

steps! {
    quick: a_replacement_is_refused_or_waits;
}

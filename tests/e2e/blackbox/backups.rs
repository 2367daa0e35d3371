//! The backups that the agents take. backup_tools.rs and how_to restore those of the real tools.

use super::backup_tools::{make_directory, write_program};
use super::options;
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::alive;
use hathi_test_support::{Cluster, Store};
use serde_json::json;

/// Waits until a command of `hathi ctl` prints these words.
async fn shows(cluster: &Cluster, i: usize, command: &str, words: &str) {
    let probe = || async {
        let (_, printed) = cluster.run_ctl(i, command).await;
        if printed.contains(words) { Ok(()) } else { Err(printed) }
    };
    cluster.wait(words, probe).await;
}

/// A script stands for the backup tool. The test waits a minute and a half for the end of a claim and for the pause after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_outlasts_a_failure_and_its_runner() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    let mut cluster = Cluster::start(options).await;
    let leader = cluster.healthy().await;
    let standby = 1 - leader;
    let (code, printed) = cluster.run_ctl(leader, "backup").await;
    assert!(code == 1 && printed.contains("no backup is configured"), "{printed}");

    // Each run notes its member and its process.
    let dir = make_directory(&cluster, "backups");
    let script = dir.join("backup");
    let text = format!(
        "#!/bin/sh\ncd {}\necho $1 $$ >>runs\n! test -e hangs-$1 || sleep 100000\n\
         ! test -e fails || {{ echo ERROR: dummy-reason; echo a hint; exit 3; }}\n",
        dir.display()
    );
    write_program(&script, &text);
    let runs = || -> Vec<(usize, u32)> {
        let text = std::fs::read_to_string(dir.join("runs")).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        lines.map(|(i, pid)| (i.parse().unwrap(), pid.parse().unwrap())).collect()
    };
    let configure = |cluster: &Cluster, i: usize| {
        let command = format!("{} {i}", script.display());
        let section = json!({"command": command, "schedule": "@yearly", "from_standby": true});
        cluster.change_file(i, |file| file["backup"] = section);
    };
    configure(&cluster, standby);
    shows(&cluster, leader, "doctor --all", "ok: backup: the last good backup began").await;
    configure(&cluster, leader);

    std::fs::write(dir.join("fails"), "").unwrap();
    let (code, printed) = cluster.run_ctl(leader, "backup").await;
    assert!(code == 1 && printed.contains("exit status: 3: ERROR: dummy-reason"), "{printed}");
    std::fs::remove_file(dir.join("fails")).unwrap();
    shows(&cluster, leader, "health", "the cluster has a problem (backup)").await;
    // Each member answers from its own last view of the store.
    let has_the_result = || async {
        let shown = cluster.get(standby, "/cluster?slots=true").await?.body;
        if shown.contains("exit status: 3") { Ok(shown) } else { Err(shown) }
    };
    let shown = cluster.wait("the failure in the standby's view", has_the_result).await;
    assert!(!shown.contains("dummy-reason"), "{shown}");

    // The member on which it has failed comes last.
    let (code, printed) = cluster.run_ctl(leader, "backup").await;
    assert!(code == 0 && printed.contains("Success: backup"), "{printed}");
    let members = || runs().into_iter().map(|(i, _)| i).collect::<Vec<_>>();
    assert_eq!(members(), [standby, standby, leader]);

    std::fs::write(dir.join(format!("hangs-{standby}")), "").unwrap();
    let _waiting = cluster.start_ctl(leader, "backup");
    let fourth = || async { runs().get(3).copied().ok_or_else(|| format!("{:?}", runs())) };
    let (_, process) = cluster.wait("a backup that hangs", fourth).await;
    cluster.kill_agent(standby);
    let has_ended = || async { if alive(process) { Err("it runs".to_owned()) } else { Ok(()) } };
    cluster.wait("the end of the command", has_ended).await;
    shows(&cluster, leader, "backup --list", "failed: its agent was stopped").await;
    let fifth = || async { runs().get(4).copied().ok_or_else(|| format!("{:?}", runs())) };
    cluster.wait("the next attempt", fifth).await;
    shows(&cluster, leader, "doctor --all", "ok: backup: the last good backup began").await;
    assert_eq!(members(), [standby, standby, leader, standby, leader]);
}

async fn a_requested_backup_is_listed_and_disturbs_no_client(test: &mut NetworkTest) -> Expected {
    let (cluster, standby) = (&test.cluster, test.replica());
    let (code, printed) = cluster.run_ctl(standby, "backup").await;
    assert!(code == 0 && printed.contains("Success: backup"), "{printed}\n{}", cluster.report());
    let (_, listed) = cluster.run_ctl(standby, "backup --list").await;
    let row = listed.lines().rfind(|line| line.contains("| request")).unwrap_or_default();
    let leader = &cluster.nodes[test.primary].name;
    assert!(row.contains(leader) && row.contains("succeeded: "), "{listed}");
    Expected::CALM
}

steps! {
    quick: a_requested_backup_is_listed_and_disturbs_no_client;
}

//! A member is one agent with one data directory: namesakes, a second container, a late mount, and files that go back.

use super::network_test::{NetworkTest, not_strict};
use super::{ETCD, on_machines};
use crate::shared::{Expected, steps};
use hathi_test_support::network::{Traffic, pair};
use hathi_test_support::{Cluster, osuser, sql};
use serde_json::json;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

async fn reports_namesake(cluster: &Cluster, i: usize) {
    let probe = || async {
        let problems = cluster.get(i, "/patroni").await?.json()["problems"].to_string();
        if problems.contains(r#""kind":"namesake""#) { Ok(()) } else { Err(problems) }
    };
    cluster.wait("the problem namesake", probe).await;
}

fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?}");
}

/// A standby comes back under the name of the primary, whose REST API it cannot reach.
#[test]
fn a_namesake_of_the_primary_stays_out() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start_on(network, ETCD, not_strict()).await;
        let (old, twin, third) = (test.primary, test.replica(), test.other_replica());
        let [name, own_name] = [old, twin].map(|i| test.cluster.nodes[i].name.clone());
        test.cluster.stop_agent(twin).await;
        test.cluster.change_file(twin, |file| file["name"] = json!(name));
        let cut = pair(old, twin, Traffic::Port(test.cluster.nodes[old].rest_port));
        test.network.cut(&cut);
        test.cluster.start_agent(twin);
        reports_namesake(&test.cluster, twin).await;
        reports_namesake(&test.cluster, third).await;
        test.network.heal(&cut);
        reports_namesake(&test.cluster, old).await;
        assert_eq!(test.cluster.nodes[twin].postmaster(), None, "{}", test.cluster.report());
        assert_eq!(test.writes(Instant::now()).await, old, "{}", test.cluster.report());

        let death = Instant::now();
        test.cluster.kill_node(old);
        assert_eq!(test.another_writes(old, death).await.0, third, "{}", test.cluster.report());
        // Nothing depends on the name any more, so the namesake streams under it.
        test.streams(old, third).await;

        test.cluster.stop_agent(twin).await;
        test.cluster.change_file(twin, |file| file["name"] = json!(own_name));
        test.cluster.start_agent(twin);
        test.cluster.start_agent(old);
        test.end(&[]).await;
    });
}

/// An agent that has the disk of a node, and sees none of its processes. It ends with this value.
struct Container {
    process: Child,
    log: PathBuf,
}

impl Container {
    fn start(cluster: &Cluster, i: usize, name: &str) -> Self {
        let node = &cluster.nodes[i];
        let mut file = node.file();
        for (section, port) in [("restapi", 18_008), ("postgresql", 15_432)] {
            for key in ["listen", "connect_address"] {
                file[section][key] = json!(format!("{}:{port}", node.host));
            }
        }
        file["raft"]["bind_addr"] = json!(format!("{}:12222", node.host));
        let [yaml, log] = ["yml", "log"].map(|kind| node.dir.join(format!("{name}.{kind}")));
        fs::write(&yaml, file.to_string()).expect("a file");
        let user = osuser::servers_run_as().expect("a test as root");
        let script = format!(
            "exec setpriv --reuid {} --regid {} --clear-groups \
             --pdeathsig KILL {} {}",
            user.uid,
            user.gid,
            cluster.hathi().display(),
            yaml.display()
        );
        let mut command = Command::new("unshare");
        command.args(["--pid", "--ipc", "--mount-proc", "--kill-child", "sh", "-c", &script]);
        let output = File::create(&log).expect("a log");
        command.env("HOME", cluster.dir()).current_dir(cluster.dir());
        command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
        Self { process: cluster.machine(i).spawn(&mut command).expect("unshare"), log }
    }

    async fn waits(&self, cluster: &Cluster) {
        let probe = || async {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            if log.contains("waiting for the data directory") { Ok(()) } else { Err(log) }
        };
        cluster.wait("a second agent that waits", probe).await;
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// First the agent keeps the container out, and then its server alone.
async fn a_second_container_waits_for_the_data_directory(test: &mut NetworkTest) -> Expected {
    let primary = test.primary;
    Container::start(&test.cluster, primary, "first").waits(&test.cluster).await;
    test.cluster.kill_agent(primary);
    Container::start(&test.cluster, primary, "second").waits(&test.cluster).await;

    test.cluster.start_agent(primary);
    Expected::CALM
}

/// A directory that is mounted over another one as long as this value lives.
struct Mount(PathBuf);

impl Mount {
    fn bind(volume: &Path, point: PathBuf) -> Self {
        run(Command::new("mount").arg("--bind").arg(volume).arg(&point));
        Self(point)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// The volume has the data that the primary had when it was last stopped.
#[test]
fn an_older_volume_is_mounted_under_the_primary() {
    on_machines(3, |network| async move {
        let mut test = NetworkTest::start(network, json!({})).await;
        let node = test.replica();
        let (data, name) = (test.cluster.nodes[node].data(), test.cluster.nodes[node].name.clone());
        let volume = data.with_extension("volume");
        test.cluster.stop_agent(node).await;
        run(Command::new("cp").arg("-a").arg(&data).arg(&volume));
        test.cluster.start_agent(node);
        switch_over(&mut test, node, &name).await;

        let mounted = Instant::now();
        let _mount = Mount::bind(&volume, data);
        test.cluster.logged(node, "is not the directory in which PostgreSQL runs").await;
        let (new, _) = test.another_writes(node, mounted).await;
        test.led_by(new).await;
        test.end(&[]).await;
    });
}

async fn switch_over(test: &mut NetworkTest, to: usize, name: &str) {
    test.cluster.healthy().await;
    test.ready().await;
    let words = format!("switchover --candidate {name} --force");
    let (code, said) = test.cluster.run_ctl(test.primary, &words).await;
    assert_eq!(code, 0, "{said}\n{}", test.cluster.report());
    test.led_by(to).await;
    test.ready().await;
    test.writes(Instant::now()).await;
}

/// A server of another container has written its control file last, as it may where the file system has no locks.
async fn a_primary_with_an_old_control_file_does_not_start_in_place(
    test: &mut NetworkTest,
) -> Expected {
    let (node, other) = (test.primary, test.replica());
    let control = test.cluster.nodes[node].data().join("global/pg_control");
    sql::query(test.cluster.nodes[node].pg(), "CHECKPOINT").await.expect("a checkpoint");
    let old = fs::read(&control).expect("the control file");
    for to in [other, node] {
        let name = test.cluster.nodes[to].name.clone();
        switch_over(test, to, &name).await;
    }
    sql::query(test.cluster.nodes[node].pg(), "CHECKPOINT").await.expect("a checkpoint");
    fs::write(&control, old).expect("the control file");
    let (crash, timeline) = (Instant::now(), test.writers.last().expect("a row").timeline);
    test.cluster.kill_postmaster(node);
    let line = format!("released leader key: my WAL is on timeline {timeline}");
    test.cluster.logged(node, &line).await;
    test.another_writes(node, crash).await;
    Expected::new_leaders(3)
}

steps! {
    quick: a_second_container_waits_for_the_data_directory;
    full: a_primary_with_an_old_control_file_does_not_start_in_place;
}

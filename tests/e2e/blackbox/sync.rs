//! Synchronous replication on real servers: a commit that a client saw confirmed is there after every
//! failover, without an exception for the last moment.

use super::options;
use hathi_test_support::process::Process;
use hathi_test_support::{Cluster, Store, Writers, check, osuser, sql, wait, yaml};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};

/// State of the standbys whose confirmation counts, as the leader's PostgreSQL shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Priority,
    Quorum,
}

impl Kind {
    fn state(self) -> &'static str {
        match self {
            Self::Priority => "sync",
            Self::Quorum => "quorum",
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Priority => "/sync",
            Self::Quorum => "/quorum",
        }
    }

    fn role(self) -> &'static str {
        match self {
            Self::Priority => "sync_standby",
            Self::Quorum => "quorum_standby",
        }
    }
}

async fn cluster_with(store: Store, dcs: Value) -> Cluster {
    let mut options = options(store);
    options.dcs = dcs;
    Cluster::start(options).await
}

/// Waits until `count` standbys of the current leader are synchronous according to PostgreSQL, their own
/// health checks and `/cluster`. Returns the leader and the standbys.
async fn synchronous(cluster: &Cluster, kind: Kind, count: usize) -> (usize, Vec<usize>) {
    let what = format!("{count} standbys in state {}", kind.state());
    cluster.wait(&what, || async { synchronous_now(cluster, kind, count).await }).await
}

async fn synchronous_now(
    cluster: &Cluster,
    kind: Kind,
    count: usize,
) -> Result<(usize, Vec<usize>), String> {
    let leader = cluster.leader().await?;
    let state = kind.state();
    // Without the prefix of an alias.
    let rows = format!(
        "SELECT ltrim(application_name, '/') FROM pg_stat_replication \
         WHERE sync_state = '{state}' AND state = 'streaming' ORDER BY 1"
    );
    let rows = sql::query(cluster.nodes[leader].pg(), &rows).await?;
    let names: Vec<String> = rows.into_iter().flatten().flatten().collect();
    let set = sql::value(cluster.nodes[leader].pg(), "SHOW synchronous_standby_names").await?;
    if names.len() != count || set == "*" {
        return Err(format!("{names:?} are {state}; synchronous_standby_names is '{set}'"));
    }
    let view = cluster.get(leader, "/cluster").await?.json();
    for (i, node) in cluster.nodes.iter().enumerate() {
        let listed = names.contains(&node.name);
        let answer = cluster.get(i, kind.path()).await.map_or(0, |answer| answer.status);
        if (answer == 200) != listed {
            return Err(format!("{} answers {answer} on {}", node.name, kind.path()));
        }
        let members = view["members"].as_array().cloned().unwrap_or_default();
        let role = members.iter().find(|member| member["name"] == node.name.as_str());
        let role = role.map(|member| member["role"].clone()).unwrap_or_default();
        if (role == kind.role()) != listed {
            return Err(format!("/cluster shows {} as {role}", node.name));
        }
    }
    Ok((leader, names.iter().map(|name| cluster.index(name)).collect()))
}

async fn patch(cluster: &Cluster, i: usize, change: Value) {
    let answer = cluster.send(i, "PATCH", "/config", change).await.expect("an answer");
    assert_eq!(answer.status, 200, "{}", answer.body);
}

async fn writers(cluster: &Cluster) -> Writers {
    let writers = Writers::start(cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    writers
}

async fn accepts(cluster: &Cluster, writers: &Writers, after: Instant) -> usize {
    let row = writers.accepts_after(after).await;
    row.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report())).node
}

/// Checks that no acknowledged row is gone, and that all nodes agree.
async fn whole(cluster: &Cluster, writers: Writers) {
    let written = writers.stop().await;
    check::verify(cluster, &written, &[]).await;
    check::same_rows_everywhere(cluster).await;
}

/// The primary's machine dies, twice. The synchronous standby takes over, and no row is lost.
///
/// Proves INV-6.
pub async fn a_dead_primary_costs_no_row(store: Store) {
    let mut cluster = cluster_with(store, json!({"synchronous_mode": true})).await;
    let (mut leader, mut standbys) = synchronous(&cluster, Kind::Priority, 1).await;
    let writers = writers(&cluster).await;
    for _ in 0..2 {
        cluster.kill_node(leader);
        let killed = Instant::now();
        let new = cluster.another_leader(leader).await;
        assert_eq!(vec![new], standbys, "only it could\n{}", cluster.report());
        accepts(&cluster, &writers, killed + Duration::from_secs(1)).await;
        cluster.start_agent(leader);
        cluster.healthy().await;
        (leader, standbys) = synchronous(&cluster, Kind::Priority, 1).await;
        assert_eq!(leader, new);
    }
    whole(&cluster, writers).await;
}

/// The same in quorum mode, with the crash of PostgreSQL alone.
///
/// Proves INV-7, INV-10.
pub async fn a_crashed_primary_costs_no_row_by_quorum(store: Store) {
    let dcs = json!({"synchronous_mode": "quorum", "primary_start_timeout": 0});
    let cluster = cluster_with(store, dcs).await;
    let (mut leader, _) = synchronous(&cluster, Kind::Quorum, 2).await;
    let writers = writers(&cluster).await;
    for _ in 0..3 {
        cluster.kill_postmaster(leader);
        let killed = Instant::now();
        let new = cluster.another_leader(leader).await;
        accepts(&cluster, &writers, killed + Duration::from_millis(500)).await;
        cluster.healthy().await;
        (leader, _) = synchronous(&cluster, Kind::Quorum, 2).await;
        assert_eq!(leader, new);
    }
    whole(&cluster, writers).await;
}

/// A switchover goes only to the synchronous standby, and the roles change accordingly.
pub async fn switchover_goes_to_the_synchronous_standby(store: Store) {
    let cluster = cluster_with(store, json!({"synchronous_mode": true})).await;
    let (leader, standbys) = synchronous(&cluster, Kind::Priority, 1).await;
    let writers = writers(&cluster).await;
    let standby = standbys[0];
    let other = (0..3).find(|i| *i != leader && *i != standby).expect("a third node");
    let order = |from: usize, to: usize| json!({"leader": cluster.nodes[from].name, "candidate": cluster.nodes[to].name});
    let refused = cluster.send(leader, "POST", "/switchover", order(leader, other)).await;
    let refused = refused.expect("an answer");
    assert_eq!(refused.status, 412, "{}\n{}", refused.body, cluster.report());
    assert!(refused.body.contains("sync"), "{}", refused.body);
    for (from, to) in [(leader, standby), (standby, leader)] {
        cluster
            .wait("the former leader as synchronous standby", || async {
                let (_, standbys) = synchronous_now(&cluster, Kind::Priority, 1).await?;
                if standbys == [to] { Ok(()) } else { Err(format!("{standbys:?}")) }
            })
            .await;
        cluster.switch_over(from, order(from, to)).await;
        assert_eq!(accepts(&cluster, &writers, Instant::now()).await, to, "{}", cluster.report());
        assert_eq!(cluster.healthy().await, to, "{}", cluster.report());
        if to == standby {
            // The new leader may have chosen the third node, but the way back needs the former leader.
            let third = &cluster.nodes[other];
            patch_tag(&cluster, other, &third.name).await;
        }
    }
    whole(&cluster, writers).await;
}

/// Excludes a node from the choice for good: `nosync` in its own file, and a reload.
async fn patch_tag(cluster: &Cluster, i: usize, name: &str) {
    let path = cluster.nodes[i].yaml();
    let text = std::fs::read_to_string(&path).expect("its file");
    let mut file: Value = serde_json::from_str(&text).expect("JSON, as the harness writes it");
    file["tags"]["nosync"] = json!(true);
    std::fs::write(&path, file.to_string()).expect("its file written");
    let answer = cluster.send(i, "POST", "/reload", json!({})).await.expect("an answer");
    assert_eq!(answer.status, 202, "{name}: {}", answer.body);
}

/// A standby that is no member and uses this name, as the leader of another standby cluster may.
fn namesake(cluster: &Cluster, leader: usize, name: &str) -> Process {
    let dir = cluster.dir().join("elsewhere");
    std::fs::create_dir(&dir).expect("a directory");
    osuser::give(&dir);
    let mut command = Command::new(format!("{}/pg_receivewal", yaml::bin_dir()));
    let port = cluster.nodes[leader].pg_port;
    let conninfo = format!("host=127.0.0.1 port={port} user=replicator application_name={name}");
    command.args(["--synchronous", "--no-loop", "-d", &conninfo, "-D"]).arg(&dir);
    command.env("PGPASSWORD", "dummy-repl");
    Process::start(command, &cluster.dir().join("elsewhere.log"))
}

/// A lost synchronous standby is replaced. Without any standby the primary continues alone, as
/// `synchronous_mode_strict: false` says (with a DCS that outlives the nodes).
///
/// Meanwhile another standby uses the name of the first synchronous one. Its confirmations must not count.
pub async fn a_lost_standby_is_replaced(store: Store) {
    let mut cluster = cluster_with(store, json!({"synchronous_mode": true})).await;
    let (leader, standbys) = synchronous(&cluster, Kind::Priority, 1).await;
    let writers = writers(&cluster).await;
    let borne = standbys[0];
    let stranger = namesake(&cluster, leader, &cluster.nodes[borne].name);
    let (_, standbys) = cluster
        .wait("the other one is synchronous", || async {
            let now = synchronous_now(&cluster, Kind::Priority, 1).await?;
            if now.1 == [borne] {
                Err("PostgreSQL may believe the stranger".into())
            } else {
                Ok(now)
            }
        })
        .await;
    cluster.logged(leader, "replicates under its name").await;
    cluster.kill_node(standbys[0]);
    let killed = Instant::now();
    assert_eq!(accepts(&cluster, &writers, killed + Duration::from_secs(1)).await, leader);
    let lost = standbys[0];
    let (_, standbys) = synchronous(&cluster, Kind::Priority, 1).await;
    assert_eq!(standbys, [borne], "beside the stranger, under its alias");
    let names = sql::value(cluster.nodes[leader].pg(), "SHOW synchronous_standby_names").await;
    assert_eq!(names, Ok(format!("\"/{}\"", cluster.nodes[borne].name)));
    drop(stranger);
    let mut down = vec![lost];
    // With the embedded store, two dead nodes of three are also the end of the DCS.
    if store != Store::Raft {
        cluster.kill_node(standbys[0]);
        let killed = Instant::now();
        assert_eq!(accepts(&cluster, &writers, killed + Duration::from_secs(1)).await, leader);
        down.push(standbys[0]);
    }
    for i in down {
        cluster.start_agent(i);
    }
    assert_eq!(cluster.healthy().await, leader);
    synchronous(&cluster, Kind::Priority, 1).await;
    whole(&cluster, writers).await;
}

/// Strict mode: without a standby no commit is confirmed, and nothing is lost when one is back.
pub async fn strict_waits_for_a_standby(store: Store) {
    let dcs = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    let cluster = cluster_with(store, dcs).await;
    let (leader, _) = synchronous(&cluster, Kind::Priority, 1).await;
    let writers = writers(&cluster).await;
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    // The members of the DCS continue. Only the databases stop.
    for &i in &others {
        cluster.signal_agent(i, Signal::STOP);
        cluster.kill_postmaster(i);
    }
    cluster
        .wait("nobody streams", || async {
            let count = "SELECT count(*) FROM pg_stat_replication";
            match sql::value(cluster.nodes[leader].pg(), count).await?.as_str() {
                "0" => Ok(()),
                other => Err(other.to_owned()),
            }
        })
        .await;
    let alone = Instant::now();
    wait::holds("no commit is confirmed", Duration::from_secs(6), || async {
        match writers.last().filter(|row| row.sent > alone) {
            None => Ok(()),
            Some(row) => Err(format!("{row:?}")),
        }
    })
    .await
    .unwrap_or_else(|why| panic!("{why}\n{}", cluster.report()));
    for &i in &others {
        cluster.signal_agent(i, Signal::CONT);
    }
    accepts(&cluster, &writers, alone).await;
    cluster.healthy().await;
    whole(&cluster, writers).await;
}

/// The mode is turned on, changed to quorum and turned off while clients write, with one document each.
///
/// Before and after it the user's own value is in force. A standby has none in priority mode, and a placeholder in quorum mode.
pub async fn switched_on_and_off(store: Store) {
    let own = json!({"postgresql": {"parameters": {"synchronous_standby_names": "ANY 1 (*)"}}});
    let cluster = cluster_with(store, own).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let names = "SHOW synchronous_standby_names";
    let names_of = |i: usize| sql::value(cluster.nodes[i].pg(), names);
    assert_eq!(names_of(leader).await.as_deref(), Ok("ANY 1 (*)"));
    let writers = writers(&cluster).await;
    patch(&cluster, leader, json!({"synchronous_mode": true})).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    patch(&cluster, leader, json!({"synchronous_node_count": 2})).await;
    synchronous(&cluster, Kind::Priority, 2).await;
    let standbys_have = async |expected: &str| {
        for i in (0..3).filter(|i| *i != leader) {
            let probe = || async {
                let names = names_of(i).await?;
                if names == expected { Ok(()) } else { Err(names) }
            };
            cluster.wait("the value of a standby", probe).await;
        }
    };
    standbys_have("").await;
    patch(&cluster, leader, json!({"synchronous_mode": "quorum"})).await;
    synchronous(&cluster, Kind::Quorum, 2).await;
    standbys_have("1 (__patroni_strict_sync_replica_placeholder__)").await;
    patch(&cluster, leader, json!({"synchronous_mode": null})).await;
    cluster
        .wait("the user's own value again", || async {
            let names = names_of(leader).await?;
            let counts = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
            let counts = sql::value(cluster.nodes[leader].pg(), counts).await?;
            let record = cluster.get(leader, "/cluster").await?.body;
            if names == "ANY 1 (*)" && counts == "2" && !record.contains("_standby") {
                Ok(())
            } else {
                Err(format!("'{names}', {counts} in it, {record}"))
            }
        })
        .await;
    assert_eq!(accepts(&cluster, &writers, Instant::now()).await, leader);
    whole(&cluster, writers).await;
}

/// Everything loses power at once. The next leader is a member that `/sync` names, and every row is there.
pub async fn a_power_cut_costs_no_row(store: Store) {
    let mut cluster = cluster_with(store, json!({"synchronous_mode": true})).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    let writers = writers(&cluster).await;
    for i in 0..cluster.nodes.len() {
        cluster.kill_node(i);
    }
    for i in 0..cluster.nodes.len() {
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    accepts(&cluster, &writers, Instant::now()).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    whole(&cluster, writers).await;
}

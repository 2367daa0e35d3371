//! Synchronous replication on real servers: a commit that a client saw confirmed is there after every
//! failover, without an exception for the last moment.

use super::planned::switch_over;
use super::{configure, keeps_every_row, options, start_writers, writes};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_test_support::process::Process;
use hathi_test_support::{Cluster, Store, Writers, osuser, sql, wait, yaml};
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

async fn accepts(cluster: &Cluster, writers: &Writers, after: Instant) -> usize {
    let row = writers.accepts_after(after).await;
    row.unwrap_or_else(|why| panic!("{why}\n{}", cluster.report())).node
}

/// Turns priority mode on, and returns the synchronous standby when the cluster is armed again.
async fn use_priority_mode(test: &NetworkTest) -> usize {
    configure(&test.cluster, json!({"synchronous_mode": true})).await;
    synchronous_standby(test).await
}

async fn synchronous_standby(test: &NetworkTest) -> usize {
    let (leader, standbys) = synchronous(&test.cluster, Kind::Priority, 1).await;
    assert_eq!([leader, test.ready().await], [test.primary; 2], "{}", test.cluster.report());
    standbys[0]
}

/// The primary's machine dies, twice. The synchronous standby takes over, and no row is lost.
///
/// Proves INV-6.
async fn a_dead_primary_costs_no_row(test: &mut NetworkTest) -> Expected {
    let mut standby = use_priority_mode(test).await;
    for _ in 0..2 {
        let old = test.primary;
        test.cluster.kill_node(old);
        let (new, _) = test.another_writes(old, Instant::now()).await;
        assert_eq!(new, standby, "only it could\n{}", test.cluster.report());
        test.cluster.start_agent(old);
        test.led_by(new).await;
        standby = synchronous_standby(test).await;
    }
    Expected::new_leaders(2)
}

/// The same in quorum mode, with the crash of PostgreSQL alone.
///
/// Proves INV-7, INV-10.
async fn a_crashed_primary_costs_no_row_by_quorum(test: &mut NetworkTest) -> Expected {
    configure(&test.cluster, json!({"primary_start_timeout": 0})).await;
    for _ in 0..3 {
        test.cluster.kill_postmaster(test.primary);
        let (new, _) = test.another_writes(test.primary, Instant::now()).await;
        test.led_by(new).await;
        assert_eq!(synchronous(&test.cluster, Kind::Quorum, 2).await.0, new);
    }
    Expected::new_leaders(3)
}

/// A switchover goes only to the synchronous standby, and the roles change accordingly.
async fn switchover_goes_to_the_synchronous_standby(test: &mut NetworkTest) -> Expected {
    let (cluster, leader, standby) = (&test.cluster, test.primary, use_priority_mode(test).await);
    let other = (0..3).find(|i| *i != leader && *i != standby).expect("a third node");
    let order =
        json!({"leader": cluster.nodes[leader].name, "candidate": cluster.nodes[other].name});
    let refused = cluster.send(leader, "POST", "/switchover", order).await.expect("an answer");
    assert_eq!(refused.status, 412, "{}\n{}", refused.body, cluster.report());
    assert!(refused.body.contains("sync"), "{}", refused.body);
    switch_over(test, leader, standby).await;

    // The new leader may have chosen the third node, but the way back needs the former leader.
    test.cluster.tag(other, &json!({"nosync": true})).await;
    let is_chosen = || async {
        let (_, standbys) = synchronous_now(&test.cluster, Kind::Priority, 1).await?;
        if standbys == [leader] { Ok(()) } else { Err(format!("{standbys:?}")) }
    };
    test.cluster.wait("the former leader as synchronous standby", is_chosen).await;
    switch_over(test, standby, leader).await;
    Expected::new_leaders(2)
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
    let login = &cluster.nodes[leader].file()["postgresql"]["authentication"]["replication"];
    command.env("PGPASSWORD", login["password"].as_str().expect("a password"));
    Process::start(command, &cluster.dir().join("elsewhere.log"))
}

/// A lost synchronous standby is replaced.
///
/// Meanwhile another standby uses the name of the first synchronous one. Its confirmations must not count.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_lost_standby_is_replaced() {
    let mut cluster = cluster_with(Store::Raft, json!({"synchronous_mode": true})).await;
    let (leader, standbys) = synchronous(&cluster, Kind::Priority, 1).await;
    let (_, writers) = start_writers(&cluster).await;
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
    cluster.start_agent(lost);
    assert_eq!(cluster.healthy().await, leader);
    synchronous(&cluster, Kind::Priority, 1).await;
    keeps_every_row(&cluster, writers).await;
}

/// Strict mode: without a standby no commit is confirmed, and nothing is lost when one is back.
async fn strict_waits_for_a_standby(test: &mut NetworkTest) -> Expected {
    // With fast failover a primary stops if it hears neither its standbys nor the store.
    configure(&test.cluster, json!({"fast_failover": "off"})).await;
    use_priority_mode(test).await;
    let (cluster, writers, leader) = (&test.cluster, &test.writers, test.primary);
    let (others, began) = ([test.replica(), test.other_replica()], Instant::now());
    // The agents would start their servers again.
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
    Expected::INTERRUPTION.held_for(began.elapsed())
}

/// The mode is turned on, changed to quorum and turned off while clients write, with one document each.
///
/// Before and after it the user's own value is in force. A standby has none in priority mode, and a placeholder in quorum mode.
pub async fn switched_on_and_off(store: Store) {
    let own = json!({"parameters": {"synchronous_standby_names": "ANY 1 (*)"}});
    // In strict mode a standby would have the placeholder in each synchronous mode.
    let dcs =
        json!({"synchronous_mode": false, "synchronous_mode_strict": false, "postgresql": own});
    let cluster = cluster_with(store, dcs).await;
    let leader = cluster.leader().await.expect("the leader of a healthy cluster");
    let names = "SHOW synchronous_standby_names";
    let names_of = |i: usize| sql::value(cluster.nodes[i].pg(), names);
    assert_eq!(names_of(leader).await.as_deref(), Ok("ANY 1 (*)"));
    let (_, writers) = start_writers(&cluster).await;
    configure(&cluster, json!({"synchronous_mode": true})).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    configure(&cluster, json!({"synchronous_node_count": 2})).await;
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
    configure(&cluster, json!({"synchronous_mode": "quorum"})).await;
    synchronous(&cluster, Kind::Quorum, 2).await;
    standbys_have("1 (__patroni_strict_sync_replica_placeholder__)").await;
    configure(&cluster, json!({"synchronous_mode": null})).await;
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
    assert_eq!(writes(&cluster, &writers).await, leader);
    keeps_every_row(&cluster, writers).await;
}

/// Everything loses power at once. The next leader is a member that `/sync` names, and every row is there.
pub async fn a_power_cut_costs_no_row(store: Store) {
    let mut cluster = cluster_with(store, json!({"synchronous_mode": true})).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    let (_, writers) = start_writers(&cluster).await;
    for i in 0..cluster.nodes.len() {
        cluster.kill_node(i);
    }
    for i in 0..cluster.nodes.len() {
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    writes(&cluster, &writers).await;
    synchronous(&cluster, Kind::Priority, 1).await;
    keeps_every_row(&cluster, writers).await;
}

steps! {
    full: switchover_goes_to_the_synchronous_standby, a_dead_primary_costs_no_row,
        a_crashed_primary_costs_no_row_by_quorum, strict_waits_for_a_standby;
}

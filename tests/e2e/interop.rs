//! Real Patroni 4.1.6 and hathi in one cluster, on a real DCS, with clients writing all the time. These tests
//! show that a user can move one node at a time, and back.

mod patroni_raft;
mod pglift;

use crate::blackbox::upgrade::{is_refused, request};
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store, Writers, check, osuser, sql};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};

fn options(store: Store) -> ClusterOptions {
    ClusterOptions::new(Agent::Patroni, store, crate::hathi()).with_patronis_defaults()
}

/// A healthy cluster of three with these agents.
async fn cluster_of(agents: [Agent; 3]) -> Cluster {
    cluster_on(Store::Etcd { members: 1 }, agents).await
}

async fn cluster_on(store: Store, agents: [Agent; 3]) -> Cluster {
    let options = options(store);
    let mut cluster = Cluster::prepare(options).await;
    for (i, agent) in agents.into_iter().enumerate() {
        cluster.nodes[i].agent = agent;
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    cluster
}

/// A healthy cluster with these agents and this dynamic configuration, which turns synchronous mode on.
async fn synchronous_cluster_of(agents: &[Agent], dcs: Value) -> Cluster {
    let store = Store::Etcd { members: 1 };
    let mut options = options(store);
    options.nodes = agents.len();
    options.dcs = dcs;
    let mut cluster = Cluster::prepare(options).await;
    for (i, agent) in agents.iter().enumerate() {
        cluster.nodes[i].agent = *agent;
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    cluster
}

/// A healthy cluster in failsafe mode, in which every member knows the map.
async fn failsafe_cluster_of(agents: [Agent; 3]) -> Cluster {
    let store = Store::Etcd { members: 1 };
    let mut options = options(store);
    options.dcs = json!({"failsafe_mode": true});
    let mut cluster = Cluster::prepare(options).await;
    for (i, agent) in agents.into_iter().enumerate() {
        cluster.nodes[i].agent = agent;
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    cluster
        .wait("every member knows /failsafe", || async {
            for i in 0..cluster.nodes.len() {
                let answer = cluster.get(i, "/failsafe").await?;
                if !cluster.nodes.iter().all(|node| answer.body.contains(&node.name)) {
                    return Err(format!("{}: {}", cluster.nodes[i].name, answer.body));
                }
            }
            Ok(())
        })
        .await;
    cluster
}

/// Runs the real patronictl with the file of the first node.
fn patronictl(cluster: &Cluster, args: &[&str]) -> String {
    let mut command = Command::new(patroni_bin("patronictl"));
    command.arg("-c").arg(cluster.nodes[0].yaml()).args(args);
    command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
    command.env("HOME", cluster.dir()).current_dir(cluster.dir());
    let out = osuser::as_server(&mut command).output().expect("patronictl runs");
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "patronictl {args:?}: {text}{}\n{}",
        String::from_utf8_lossy(&out.stderr),
        cluster.report()
    );
    text
}

async fn switchover_by_patronictl(cluster: &Cluster, writers: &Writers, to: usize) {
    let from = cluster.leader().await.expect("a leader");
    if from == to {
        return;
    }
    let (leader, candidate) = (cluster.nodes[from].name.clone(), cluster.nodes[to].name.clone());
    let args = ["switchover", "--leader", &leader, "--candidate", &candidate, "--force"];
    let said = patronictl(cluster, &args);
    // Patroni polls for the result, and on ZooKeeper it reads one key after the other. If the candidate acquires the
    // lock and empties /failover between two of them, as Patroni's own candidates do too, the poll sees neither a
    // leader nor a request, and reports a failure. What really happened is checked below.
    let may_misread = cluster.nodes[from].agent == Agent::Patroni
        && matches!(cluster.store(), Store::ZooKeeper { .. });
    assert!(
        said.contains("Successfully switched over")
            || may_misread && said.contains("503, Switchover failed"),
        "{said}\n{}",
        cluster.report()
    );
    let accepted = writers.accepts_after(Instant::now()).await;
    assert_eq!(accepted.map(|a| a.node), Ok(to), "{}", cluster.report());
    assert_eq!(cluster.healthy().await, to, "{}", cluster.report());
}

/// The members in `patronictl list -f json`, as (member, role, state).
fn listed(cluster: &Cluster) -> Vec<(String, String, String)> {
    let text = patronictl(cluster, &["list", "-f", "json"]);
    let rows: Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}"));
    let field = |row: &Value, name: &str| row[name].as_str().unwrap_or_default().to_owned();
    let rows = rows.as_array().cloned().unwrap_or_default();
    rows.iter().map(|r| (field(r, "Member"), field(r, "Role"), field(r, "State"))).collect()
}

fn assert_listed(cluster: &Cluster, leader: usize) {
    let mut expected: Vec<(String, String, String)> = cluster
        .nodes
        .iter()
        .enumerate()
        .map(|(i, node)| {
            let (role, state) =
                if i == leader { ("Leader", "running") } else { ("Replica", "streaming") };
            (node.name.clone(), role.to_owned(), state.to_owned())
        })
        .collect();
    expected.sort();
    let mut seen = listed(cluster);
    seen.sort();
    assert_eq!(seen, expected, "{}", cluster.report());
}

/// Two hathi members and one Patroni member. Each becomes the leader in turn, by the real patronictl, whose
/// other commands work as well with a leader of each kind.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_leads_in_turn_by_the_real_patronictl() {
    each_leads_in_turn(Store::Etcd { members: 1 }, &[0, 1, 2, 1, 0]).await;
}

async fn each_leads_in_turn(store: Store, turns: &[usize]) {
    let cluster = cluster_on(store, [Agent::Hathi, Agent::Patroni, Agent::Hathi]).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    for (round, to) in turns.iter().copied().enumerate() {
        switchover_by_patronictl(&cluster, &writers, to).await;
        assert_listed(&cluster, to);
        // A member of each kind has led by now, and each call of patronictl costs seconds.
        if round > 1 {
            continue;
        }

        let topology = patronictl(&cluster, &["topology"]);
        for (i, node) in cluster.nodes.iter().enumerate() {
            let shown =
                if i == to { format!("| {} ", node.name) } else { format!("+ {} ", node.name) };
            assert!(topology.contains(&shown), "{shown:?} is not in\n{topology}");
        }

        let work_mem = format!("{}kB", 4096 + 128 * (round + 1));
        let set = format!("postgresql.parameters.work_mem={work_mem}");
        patronictl(&cluster, &["edit-config", "--force", "-q", "-s", &set]);
        let shown = patronictl(&cluster, &["show-config"]);
        assert!(shown.contains(&format!("work_mem: {work_mem}")), "{shown}");
        for (i, node) in cluster.nodes.iter().enumerate() {
            cluster
                .wait("the edited parameter on every node", || async {
                    let config = cluster.get(i, "/config").await?.json();
                    let stored = &config["postgresql"]["parameters"]["work_mem"];
                    let used =
                        sql::value(node.pg_port, "SELECT current_setting('work_mem')").await?;
                    let used_kb = used.trim_end_matches("kB");
                    if stored == &json!(work_mem) && format!("{used_kb}kB") == work_mem {
                        Ok(())
                    } else {
                        Err(format!("{}: /config {stored}, in use {used}", node.name))
                    }
                })
                .await;
        }
    }
    // Patroni writes no events, so hathi tells both ends of a handover to it.
    let told = format!("{} took over; writes stopped for ", cluster.nodes[1].name);
    let listed = || async {
        let lines = cluster.run_ctl(0, "events").await.1;
        if lines.contains(&told) { Ok(()) } else { Err(lines) }
    };
    cluster.wait("the handover to Patroni among the events", listed).await;
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// A node of a Patroni cluster gets hathi with the very same file, becomes the leader, and goes back, while
/// the cluster serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_moves_from_patroni_and_back() {
    let mut cluster = cluster_of([Agent::Patroni, Agent::Patroni, Agent::Patroni]).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let file = std::fs::read(cluster.nodes[0].yaml()).expect("the node's file");
    let first = cluster.leader().await.expect("a leader");
    let moving = (first + 1) % 3;

    change_agent(&mut cluster, moving, Agent::Hathi).await;
    switchover_by_patronictl(&cluster, &writers, moving).await;
    assert_listed(&cluster, moving);

    // The node goes back while it is the leader. The others take over, and it follows them under Patroni
    // again.
    change_agent(&mut cluster, moving, Agent::Patroni).await;
    let leader = cluster.leader().await.expect("a leader");
    assert_ne!(leader, moving);
    writers.accepts_after(Instant::now()).await.expect("a write");
    switchover_by_patronictl(&cluster, &writers, moving).await;
    assert_listed(&cluster, moving);

    assert_eq!(std::fs::read(cluster.nodes[0].yaml()).expect("the node's file"), file);
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

pub async fn change_agent(cluster: &mut Cluster, node: usize, to: Agent) {
    let status = cluster.stop_agent(node).await;
    assert!(status.success(), "{status}\n{}", cluster.report());
    cluster.nodes[node].agent = to;
    cluster.start_agent(node);
    cluster.healthy().await;
}

async fn each_takes_over(store: Store) {
    let mut cluster = cluster_on(store, [Agent::Hathi, Agent::Patroni, Agent::Hathi]).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let mut windows = Vec::new();
    for victim in [1, 0] {
        switchover_by_patronictl(&cluster, &writers, victim).await;
        let killed = Instant::now();
        windows.push(check::Loss::just_before(killed));
        cluster.kill_node(victim);
        let new = cluster.another_leader(victim).await;
        cluster.start_agent(victim);
        assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
    }
    let written = writers.stop().await;
    check::verify(&cluster, &written, &windows).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Patroni has lost the lock after its promotion, before it wrote `/history`. Our member has more WAL of the timeline
/// before. So each of the two finds the other one ahead.
///
/// Proves INV-33 beside Patroni.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn patroni_does_not_wait_for_a_member_that_will_not_lead() {
    const WRITE: &str = "COMMENT ON DATABASE postgres IS 'written'";
    let dcs = json!({"synchronous_mode": false, "maximum_lag_on_failover": 1_u64 << 30});
    let mut cluster = synchronous_cluster_of(&[Agent::Hathi, Agent::Patroni], dcs).await;
    cluster.stop_agent(1).await;
    cluster.wait("our member leads", || async { cluster.leader().await }).await;
    for statement in [WRITE, "SELECT pg_switch_wal()"] {
        sql::query(cluster.nodes[0].pg(), statement).await.expect("it writes");
    }
    cluster.stop_agent(0).await;
    cluster.start_agent(1);
    cluster.wait("Patroni's promotion", || sql::query(cluster.nodes[1].pg(), WRITE)).await;
    cluster.stop_agent(1).await;
    let key =
        BASE64_STANDARD.encode(format!("/service/{}/history", hathi_test_support::yaml::SCOPE));
    let etcd = cluster.etcd.as_ref().expect("its etcd");
    etcd.gateway("kv/deleterange", &json!({"key": key})).await.expect("etcd answers");

    // The tags keep the election off until both answer.
    let mut positions = Vec::new();
    for (node, timeline) in [(0, 1), (1, 2)] {
        cluster.change_file(node, |file| file["tags"] = json!({"nofailover": true}));
        cluster.start_agent(node);
        let position = || async {
            let status = cluster.get(node, "/patroni").await?.json();
            let found = status["xlog"]["replayed_location"].as_u64();
            found.filter(|_| status["timeline"] == timeline).ok_or_else(|| status.to_string())
        };
        positions.push(cluster.wait("a standby on its timeline", position).await);
    }
    assert!(positions[0] > positions[1], "{positions:?}\n{}", cluster.report());
    for node in [0, 1] {
        cluster.tag(node, &json!({})).await;
    }

    cluster.wait("its second promotion", || sql::query(cluster.nodes[1].pg(), WRITE)).await;
    assert_eq!(cluster.leader().await, Ok(1), "{}", cluster.report());
}

/// The real patronictl restarts and reinitialises hathi members, and schedules restarts and deletes the
/// schedules.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn members_are_restarted_and_reinitialised_by_the_real_patronictl() {
    let cluster = cluster_of([Agent::Hathi, Agent::Hathi, Agent::Patroni]).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    switchover_by_patronictl(&cluster, &writers, 0).await;
    let scope = hathi_test_support::yaml::SCOPE;
    let (leader, replica) = (&cluster.nodes[0].name, &cluster.nodes[1].name);
    let says = |args: &[&str], expected: &str| {
        let said = patronictl(&cluster, args);
        assert!(said.contains(expected), "{args:?}: {said}\n{}", cluster.report());
    };
    for member in [leader, replica] {
        let done = format!("Success: restart on member {member}");
        says(&["restart", scope, member, "--force"], &done);
    }
    says(
        &["restart", scope, replica, "--force", "--pg-version", "9.5.2"],
        "status code=503, (restart conditions are not satisfied)",
    );

    let later = (chrono::Utc::now() + chrono::TimeDelta::hours(1)).to_rfc3339();
    let scheduled = format!("Success: restart scheduled on member {replica}");
    says(&["restart", scope, replica, "--force", "--scheduled", &later], &scheduled);
    says(&["list"], "Scheduled restart");
    let flushed = format!("Success: flush scheduled restart for member {replica}");
    says(&["flush", scope, replica, "restart", "--force"], &flushed);

    let from_to = ["--leader", leader.as_str(), "--candidate", replica.as_str(), "--force"];
    let switchover = |at: &str| {
        let mut args = vec!["switchover", "--scheduled", at];
        args.extend(from_to);
        says(&args, "Switchover scheduled");
    };
    switchover(&later);
    says(&["list"], "Switchover scheduled at");
    says(&["flush", scope, "switchover"], "Success: scheduled switchover deleted");
    // The real patronictl needs a moment to start, and refuses a time that has passed.
    switchover(&(chrono::Utc::now() + chrono::TimeDelta::seconds(30)).to_rfc3339());
    assert_eq!(cluster.another_leader(0).await, 1, "{}", cluster.report());
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());

    let begun = format!("Success: reinitialize for member {leader}");
    says(&["reinit", scope, leader, "--force", "--wait"], &begun);
    let waiting = ["reinit", scope, leader, "--force", "--wait"];
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
    says(&waiting, &format!("Reinitialize is completed on: {leader}"));
    assert_eq!(cluster.healthy().await, 1, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// etcd hangs for twice the lease: a Patroni primary continues because hathi replicas promise, and a hathi
/// primary because Patroni replicas do.
///
/// Proves INV-36.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn failsafe_mode_holds_across_both() {
    let cluster = failsafe_cluster_of([Agent::Hathi, Agent::Patroni, Agent::Hathi]).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let etcd = cluster.etcd.as_ref().expect("its etcd");
    for leader in [1, 0] {
        // A leader that runs Patroni ends no promise early, and a ttl is as long as it waits for its successor.
        let is_free = || async {
            let status = cluster.get(leader, "/patroni").await?.json();
            if status["failsafe_mode_is_active"] == true { Err(status.to_string()) } else { Ok(()) }
        };
        cluster.wait("the end of the candidate's promise", is_free).await;
        switchover_by_patronictl(&cluster, &writers, leader).await;
        let postmaster = cluster.nodes[leader].postmaster();
        let cut = Instant::now();
        etcd.pause();
        let long_after = cut + Duration::from_secs(40);
        let accepted = writers.accepts_after(long_after).await;
        assert_eq!(accepted.map(|a| a.node), Ok(leader), "{}", cluster.report());
        etcd.resume();
        cluster.wait("records that stay", || has_live_leases(&cluster)).await;
        assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
        assert_eq!(cluster.nodes[leader].postmaster(), postmaster, "{}", cluster.report());
    }
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Checks that the leases of the leader lock and of all member records have time left. After a pause, etcd shows the
/// records of expired leases for a moment.
async fn has_live_leases(cluster: &Cluster) -> Result<(), String> {
    let (etcd, scope) = (cluster.etcd.as_ref().expect("its etcd"), hathi_test_support::yaml::SCOPE);
    let mut names = vec!["leader".to_owned()];
    names.extend(cluster.nodes.iter().map(|node| format!("members/{}", node.name)));
    for name in names {
        let key = BASE64_STANDARD.encode(format!("/service/{scope}/{name}"));
        let found = etcd.gateway("kv/range", &json!({"key": key})).await?;
        let id = found["kvs"][0]["lease"].as_str().ok_or_else(|| format!("{name}: {found}"))?;
        let lease = etcd.gateway("lease/timetolive", &json!({"ID": id})).await?;
        let left = lease["TTL"].as_str().and_then(|text| text.parse::<i64>().ok());
        if left.is_none_or(|seconds| seconds <= 0) {
            return Err(format!("{name}: {lease}"));
        }
    }
    Ok(())
}

/// Waits until `count` standbys are synchronous, both in PostgreSQL and in `/sync`. Returns the leader.
async fn synchronous(cluster: &Cluster, state: &str, count: usize) -> usize {
    let names = format!(
        "SELECT coalesce(string_agg(application_name, ',' ORDER BY 1), '') \
         FROM pg_stat_replication WHERE sync_state = '{state}'"
    );
    let path = if state == "quorum" { "/quorum" } else { "/sync" };
    cluster
        .wait(&format!("{count} standbys in state {state}"), || async {
            let leader = cluster.leader().await?;
            let names = sql::value(cluster.nodes[leader].pg(), &names).await?;
            let listed = names.split(',').filter(|name| !name.is_empty());
            if listed.clone().count() != count {
                return Err(format!("'{names}' on {}", cluster.nodes[leader].name));
            }
            for name in listed {
                let answer = cluster.get(cluster.index(name), path).await?;
                if answer.status != 200 {
                    return Err(format!("{name} answers {} on {path}", answer.status));
                }
            }
            Ok(leader)
        })
        .await
}

/// One member of each kind: the death of the leader's machine costs no acknowledged row, and the other member
/// understands `/sync`.
///
/// Proves INV-36 (synchronous mode) and INV-6 with real members of both kinds.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn synchronous_mode_holds_across_both() {
    let agents = [Agent::Hathi, Agent::Patroni];
    let mut cluster = synchronous_cluster_of(&agents, json!({"synchronous_mode": true})).await;
    let mut leader = synchronous(&cluster, "sync", 1).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    for _ in 0..4 {
        cluster.kill_node(leader);
        let new = cluster.another_leader(leader).await;
        let accepted = writers.accepts_after(Instant::now()).await;
        assert_eq!(accepted.map(|a| a.node), Ok(new), "{}", cluster.report());
        cluster.start_agent(leader);
        cluster.healthy().await;
        leader = synchronous(&cluster, "sync", 1).await;
        assert_eq!(leader, new, "{}", cluster.report());
    }
    for _ in 0..2 {
        let to = 1 - leader;
        switchover_by_patronictl(&cluster, &writers, to).await;
        leader = synchronous(&cluster, "sync", 1).await;
    }
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// The same in quorum mode, with two hathi members and one Patroni member.
///
/// Proves INV-36 (quorum commit) and INV-7 with real members of both kinds.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn quorum_commit_holds_across_both() {
    let agents = [Agent::Hathi, Agent::Patroni, Agent::Hathi];
    let dcs = json!({"synchronous_mode": "quorum", "primary_start_timeout": 0});
    let cluster = synchronous_cluster_of(&agents, dcs).await;
    synchronous(&cluster, "quorum", 2).await;
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    for victim in [1, 0, 2] {
        switchover_by_patronictl(&cluster, &writers, victim).await;
        synchronous(&cluster, "quorum", 2).await;
        cluster.kill_postmaster(victim);
        let new = cluster.another_leader(victim).await;
        let accepted = writers.accepts_after(Instant::now()).await;
        assert_eq!(accepted.map(|a| a.node), Ok(new), "{}", cluster.report());
        assert_eq!(cluster.healthy().await, new, "{}", cluster.report());
        synchronous(&cluster, "quorum", 2).await;
    }
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_leads_in_turn_on_kubernetes() {
    each_leads_in_turn(Store::Kubernetes { endpoints: true }, &[0, 1, 2]).await;
}

/// A member of Patroni would go on with its old data, so the upgrade is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_major_upgrade_is_refused_beside_patroni() {
    let cluster = synchronous_cluster_of(&[Agent::Hathi, Agent::Patroni], json!({})).await;
    let (patroni, postmasters) = (&cluster.nodes[1].name, || {
        cluster.nodes.iter().map(|it| it.postmaster()).collect::<Vec<_>>()
    });
    let before = postmasters();
    let expected =
        [&format!("{patroni}: it does not answer; if it runs Patroni"), "nothing was changed"];
    is_refused(&cluster, &request(17, ""), &expected).await;
    assert_eq!(postmasters(), before);
}

mod quick {
    use super::*;

    /// Patroni is the leader and its node dies: a hathi member takes over when the lease ends. Then the other way
    /// round.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_takes_over_from_the_others_dead_leader() {
        each_takes_over(Store::Etcd { members: 1 }).await;
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_leads_in_turn_on_etcd_v2() {
        each_leads_in_turn(Store::EtcdV2 { members: 1 }, &[0, 1, 2]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_leads_in_turn_on_consul() {
        each_leads_in_turn(Store::Consul { members: 1 }, &[0, 1, 2]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_leads_in_turn_on_zookeeper() {
        each_leads_in_turn(Store::ZooKeeper { members: 1 }, &[0, 1, 2]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_leads_in_turn_on_kubernetes_config_maps() {
        each_leads_in_turn(Store::Kubernetes { endpoints: false }, &[1, 2, 0]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_takes_over_from_a_dead_leader_on_etcd_v2() {
        each_takes_over(Store::EtcdV2 { members: 1 }).await;
    }
}

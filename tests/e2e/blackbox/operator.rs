//! Commands of an operator to one member, immediate and scheduled, and how soon the cluster reacts without
//! waiting for the next cycle. `loop_wait` is two minutes here, so that even the reaction of a slow machine cannot
//! come from polling.

use super::{cluster, decisions, options};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_test_support::check::Loss;
use hathi_test_support::{Cluster, Store, Writers, check, sql};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Below `loop_wait`, and enough for a slow machine.
const REACTION_LIMIT: Duration = Duration::from_secs(90);
/// Time from a request until its scheduled moment. A slow machine must have sent it by then.
const SCHEDULED_AFTER: TimeDelta = TimeDelta::seconds(10);

async fn slow_loop_cluster(store: Store) -> Cluster {
    let mut options = options(store);
    options.dcs = json!({"ttl": 300, "loop_wait": 120, "retry_timeout": 60});
    Cluster::start(options).await
}

/// Checks that no regular cycle has come since `begun`.
fn without_polling(cluster: &Cluster, begun: Instant) {
    let took = begun.elapsed();
    assert!(took < REACTION_LIMIT, "{took:?}\n{}", cluster.report());
}

async fn asked(
    cluster: &Cluster,
    node: usize,
    method: &str,
    path: &str,
    body: Value,
) -> (u16, String) {
    let answer = cluster.send(node, method, path, body).await;
    let answer = answer.unwrap_or_else(|e| panic!("{method} {path}: {e}\n{}", cluster.report()));
    (answer.status, answer.body)
}

fn said(status: u16, text: &str) -> (u16, String) {
    (status, text.to_owned())
}

async fn started_at(cluster: &Cluster, node: usize) -> Result<DateTime<Utc>, String> {
    let sql = "SELECT to_json(pg_postmaster_start_time() AT TIME ZONE 'UTC')#>>'{}' || 'Z'";
    let text = sql::value(cluster.nodes[node].pg_port, sql).await?;
    text.parse().map_err(|e| format!("{text}: {e}"))
}

/// Restarts primary and replica: the answer comes when the restart is complete, in place, with every row.
pub async fn restarts(store: Store) {
    let cluster = slow_loop_cluster(store).await;
    let leader = cluster.leader().await.expect("a leader");
    let replica = (leader + 1) % cluster.nodes.len();
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    for node in [replica, leader] {
        let before = cluster.nodes[node].postmaster();
        let begun = Instant::now();
        let answer = asked(&cluster, node, "POST", "/restart", json!({})).await;
        assert_eq!(answer, said(200, "restarted successfully"), "{}", cluster.report());
        assert_ne!(cluster.nodes[node].postmaster(), before, "another server answers now");
        let again = writers.accepts_after(Instant::now()).await;
        assert_eq!(again.map(|a| a.node), Ok(leader), "{}", cluster.report());
        without_polling(&cluster, begun);
    }
    for (body, answer) in [
        (json!({"role": "primary"}), said(503, "restart conditions are not satisfied")),
        (json!({"restart_pending": true}), said(503, "restart conditions are not satisfied")),
        (json!({"postgres_version": "9.5.2"}), said(503, "restart conditions are not satisfied")),
        (json!({"color": "red"}), said(400, "Unknown filter for the scheduled restart: color")),
        (json!({"role": "replica", "timeout": "1min"}), said(200, "restarted successfully")),
    ] {
        assert_eq!(
            asked(&cluster, replica, "POST", "/restart", body.clone()).await,
            answer,
            "{body}"
        );
    }
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// A replica gets a new copy. The leader's data is never removed.
pub async fn reinitialize(store: Store) {
    let cluster = slow_loop_cluster(store).await;
    let leader = cluster.leader().await.expect("a leader");
    let replica = (leader + 1) % cluster.nodes.len();
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    let refused = said(503, "I am the leader, can not reinitialize");
    let force = json!({"force": true});
    assert_eq!(asked(&cluster, leader, "POST", "/reinitialize", force).await, refused);

    let mark = cluster.nodes[replica].data().join("marked-by-a-test");
    std::fs::write(&mark, "old").expect("a file in the old directory");
    let answer = asked(&cluster, replica, "POST", "/reinitialize", json!({})).await;
    assert_eq!(answer, said(200, "reinitialize started"), "{}", cluster.report());
    cluster
        .wait("the old directory is gone", || async {
            if mark.exists() { Err("it is there".to_owned()) } else { Ok(()) }
        })
        .await;
    assert_eq!(cluster.healthy().await, leader, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Schedules are shown, deleted, and carried out at their time, not in the next regular cycle.
pub async fn schedules(store: Store) {
    let cluster = slow_loop_cluster(store).await;
    let leader = cluster.leader().await.expect("a leader");
    let replica = (leader + 1) % cluster.nodes.len();
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");

    let later = Utc::now() + TimeDelta::hours(1);
    let schedule = json!({"schedule": later.to_rfc3339()});
    let answer = asked(&cluster, replica, "POST", "/restart", schedule.clone()).await;
    assert_eq!(answer, said(202, "Restart scheduled"));
    let second = asked(&cluster, replica, "POST", "/restart", schedule).await;
    assert_eq!(second, said(409, "Another restart is already scheduled"));
    planned(&cluster, leader, replica, true).await;
    let deleted = asked(&cluster, replica, "DELETE", "/restart", json!({})).await;
    assert_eq!(deleted, said(200, "scheduled restart deleted"));
    planned(&cluster, leader, replica, false).await;

    let before = started_at(&cluster, replica).await.expect("its start time");
    let at = Utc::now() + SCHEDULED_AFTER;
    let soon = json!({"schedule": at.to_rfc3339(), "role": "replica"});
    assert_eq!(asked(&cluster, replica, "POST", "/restart", soon).await.0, 202);
    is_punctual(&cluster, replica, "restart", at).await;
    let began = cluster
        .wait("the scheduled restart", || async {
            let now = started_at(&cluster, replica).await?;
            if now == before { Err("not yet".to_owned()) } else { Ok(now) }
        })
        .await;
    assert!(began >= at, "{began}, before {at}");
    planned(&cluster, leader, replica, false).await;

    cluster.healthy().await;
    let at = Utc::now() + SCHEDULED_AFTER;
    let names = (&cluster.nodes[leader].name, &cluster.nodes[replica].name);
    let order = json!({"leader": names.0, "candidate": names.1, "scheduled_at": at.to_rfc3339()});
    let answer = asked(&cluster, replica, "POST", "/switchover", order).await;
    assert_eq!(answer, said(202, "Switchover scheduled"));
    is_punctual(&cluster, leader, "switchover: demote", at).await;
    let new = cluster.another_leader(leader).await;
    assert_eq!(new, replica, "{}", cluster.report());
    assert!(Utc::now() >= at, "not before its moment");
    assert_eq!(cluster.healthy().await, replica, "{}", cluster.report());
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// Checks that a node starts this task at its scheduled time, not in the next regular cycle.
async fn is_punctual(cluster: &Cluster, node: usize, task: &str, at: DateTime<Utc>) {
    let started = decisions::started(cluster, node, task, at - SCHEDULED_AFTER).await;
    // The cycle may begin a moment before the scheduled one.
    let late = (started - at).to_std().unwrap_or_default();
    assert!(late < REACTION_LIMIT, "{task} {late:?} late\n{}", cluster.report());
}

/// Waits until another member knows a schedule, or its end.
async fn planned(cluster: &Cluster, asked: usize, of: usize, wanted: bool) {
    let begun = Instant::now();
    let name = cluster.nodes[of].name.as_str();
    cluster
        .wait("the schedule in /cluster", || async {
            let view = cluster.get(asked, "/cluster").await?.json();
            let members = view["members"].as_array().cloned().unwrap_or_default();
            let member = members.into_iter().find(|member| member["name"] == name);
            let shown = member.ok_or("no such member")?["scheduled_restart"].clone();
            if shown["postmaster_start_time"].is_string() == wanted {
                Ok(())
            } else {
                Err(shown.to_string())
            }
        })
        .await;
    without_polling(cluster, begun);
}

/// Every event starts a cycle at once, on every member, without waiting for the next regular one.
pub async fn events_start_a_cycle_at_once(store: Store) {
    let mut cluster = slow_loop_cluster(store).await;
    let first = cluster.leader().await.expect("a leader");
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let writers = Writers::start(&cluster).await;
    writers.accepts_after(Instant::now()).await.expect("a write");

    // The postmaster of a replica is killed: the replica streams again.
    let begun = Instant::now();
    cluster.kill_postmaster(second);
    cluster.wait("the replica streams again", || cluster.looks_healthy(2)).await;
    without_polling(&cluster, begun);

    // The primary's postmaster is killed: the primary accepts writes again in place.
    let begun = Instant::now();
    cluster.kill_postmaster(first);
    let again = writers.accepts_after(Instant::now()).await;
    assert_eq!(again.map(|a| a.node), Ok(first), "{}", cluster.report());
    without_polling(&cluster, begun);
    cluster.wait("all stream again", || cluster.looks_healthy(2)).await;

    // A change of the configuration reaches every server.
    let begun = Instant::now();
    let patch = json!({"postgresql": {"parameters": {"work_mem": "7MB"}}});
    assert_eq!(asked(&cluster, third, "PATCH", "/config", patch).await.0, 200);
    for node in &cluster.nodes {
        cluster
            .wait("the new work_mem", || async {
                match sql::value(node.pg_port, "SHOW work_mem").await?.as_str() {
                    "7MB" => Ok(()),
                    other => Err(other.to_owned()),
                }
            })
            .await;
    }
    without_polling(&cluster, begun);

    // A switchover is posted on a member that has no part in it.
    let names = (&cluster.nodes[first].name, &cluster.nodes[second].name);
    let order = json!({"leader": names.0, "candidate": names.1});
    let begun = Instant::now();
    let answer = asked(&cluster, third, "POST", "/switchover", order).await;
    assert_eq!(answer.0, 200, "{}\n{}", answer.1, cluster.report());
    let again = writers.accepts_after(Instant::now()).await;
    assert_eq!(again.map(|a| a.node), Ok(second), "{}", cluster.report());
    cluster.wait("all follow the new leader", || cluster.looks_healthy(2)).await;
    without_polling(&cluster, begun);

    // The leader's agent is stopped: another member takes over.
    let stopped = Instant::now();
    let status = cluster.stop_agent(second).await;
    assert!(status.success(), "{status}");
    cluster.another_leader(second).await;
    writers.accepts_after(Instant::now()).await.expect("a write");
    without_polling(&cluster, stopped);
    cluster.start_agent(second);
    cluster.healthy().await;
    let written = writers.stop().await;
    check::verify(&cluster, &written, &[Loss::just_before(stopped)]).await;
    check::same_rows_everywhere(&cluster).await;
}

/// What an answer says, the member that gave it shows at once: the new leader in `/cluster`, the new
/// configuration in `/config`.
pub async fn an_answer_is_shown_at_once(store: Store) {
    let cluster = cluster(store).await;
    let leader_of = async |i: usize| {
        let view = cluster.get(i, "/cluster").await.expect("an answer").json();
        let members = view["members"].as_array().cloned().unwrap_or_default();
        let leads = |member: &&Value| member["role"] == "leader";
        members.iter().find(leads).map(|member| member["name"].clone()).unwrap_or_default()
    };
    for through in 0..cluster.nodes.len() {
        let old = cluster.healthy().await;
        let new = (old + 1) % cluster.nodes.len();
        let order =
            json!({"leader": cluster.nodes[old].name, "candidate": cluster.nodes[new].name});
        let answer = asked(&cluster, through, "POST", "/switchover", order).await;
        assert_eq!(answer.0, 200, "{}\n{}", answer.1, cluster.report());
        assert_eq!(leader_of(through).await, cluster.nodes[new].name, "{}", cluster.report());
        let lag = 2_000_000 + through;
        let patch = json!({"maximum_lag_on_failover": lag});
        assert_eq!(asked(&cluster, through, "PATCH", "/config", patch).await.0, 200);
        let shown = cluster.get(through, "/config").await.expect("an answer").json();
        assert_eq!(shown["maximum_lag_on_failover"], lag, "{shown}");
    }
    cluster.healthy().await;
}

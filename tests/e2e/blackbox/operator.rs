//! Commands of an operator to one member, immediate and scheduled, and how soon the cluster reacts without
//! waiting for the next cycle. `loop_wait` is mostly two minutes here, so that even the reaction of a slow machine cannot
//! come from polling.

use super::crashes::has_another_postmaster;
use super::planned::{switch_over, takes_over};
use super::problems::shows;
use super::{configure, decisions};
use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_test_support::{Cluster, sql};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Below `loop_wait`, and enough for a slow machine.
const REACTION_LIMIT: Duration = Duration::from_secs(90);
/// Time from a request until its scheduled moment. A slow machine must have sent it by then.
const SCHEDULED_AFTER: TimeDelta = TimeDelta::seconds(10);

async fn slow_down_the_loop(cluster: &Cluster) {
    configure(cluster, json!({"ttl": 300, "loop_wait": 120, "retry_timeout": 60})).await;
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
    let text = sql::value(cluster.nodes[node].pg(), sql).await?;
    text.parse().map_err(|e| format!("{text}: {e}"))
}

/// Restarts primary and replica: the answer comes when the restart is complete, in place, with every row.
async fn restarts(test: &mut NetworkTest) -> Expected {
    let (cluster, leader, replica) = (&test.cluster, test.primary, test.replica());
    slow_down_the_loop(cluster).await;
    for node in [replica, leader] {
        let before = cluster.nodes[node].postmaster();
        let begun = Instant::now();
        let answer = asked(cluster, node, "POST", "/restart", json!({})).await;
        assert_eq!(answer, said(200, "restarted successfully"), "{}", cluster.report());
        assert_ne!(cluster.nodes[node].postmaster(), before, "another server answers now");
        assert_eq!(test.writes(Instant::now()).await, leader, "{}", cluster.report());
        cluster.healthy().await;
        without_polling(cluster, begun);
    }
    for (body, answer) in [
        (json!({"role": "primary"}), said(503, "restart conditions are not satisfied")),
        (json!({"restart_pending": true}), said(503, "restart conditions are not satisfied")),
        (json!({"postgres_version": "9.5.2"}), said(503, "restart conditions are not satisfied")),
        (json!({"color": "red"}), said(400, "Unknown filter for the scheduled restart: color")),
        (json!({"role": "replica", "timeout": "1min"}), said(200, "restarted successfully")),
    ] {
        assert_eq!(
            asked(cluster, replica, "POST", "/restart", body.clone()).await,
            answer,
            "{body}"
        );
    }
    Expected::INTERRUPTION
}

/// A replica gets a new copy. The leader's data is never removed.
async fn reinitialize(test: &mut NetworkTest) -> Expected {
    let (cluster, leader, replica) = (&test.cluster, test.primary, test.replica());
    slow_down_the_loop(cluster).await;
    let refused = said(503, "I am the leader, can not reinitialize");
    let force = json!({"force": true});
    assert_eq!(asked(cluster, leader, "POST", "/reinitialize", force).await, refused);

    let mark = cluster.nodes[replica].data().join("marked-by-a-test");
    std::fs::write(&mark, "old").expect("a file in the old directory");
    let answer = asked(cluster, replica, "POST", "/reinitialize", json!({})).await;
    assert_eq!(answer, said(200, "reinitialize started"), "{}", cluster.report());
    cluster
        .wait("the old directory is gone", || async {
            if mark.exists() { Err("it is there".to_owned()) } else { Ok(()) }
        })
        .await;
    Expected::CALM
}

/// Schedules are shown, deleted, and carried out at their time, not in the next regular cycle.
async fn schedules(test: &mut NetworkTest) -> Expected {
    let (cluster, leader, replica) = (&test.cluster, test.primary, test.replica());
    slow_down_the_loop(cluster).await;

    let later = Utc::now() + TimeDelta::hours(1);
    let schedule = json!({"schedule": later.to_rfc3339()});
    let answer = asked(cluster, replica, "POST", "/restart", schedule.clone()).await;
    assert_eq!(answer, said(202, "Restart scheduled"));
    let second = asked(cluster, replica, "POST", "/restart", schedule).await;
    assert_eq!(second, said(409, "Another restart is already scheduled"));
    planned(cluster, leader, replica, true).await;
    let deleted = asked(cluster, replica, "DELETE", "/restart", json!({})).await;
    assert_eq!(deleted, said(200, "scheduled restart deleted"));
    planned(cluster, leader, replica, false).await;

    let before = started_at(cluster, replica).await.expect("its start time");
    let at = Utc::now() + SCHEDULED_AFTER;
    let soon = json!({"schedule": at.to_rfc3339(), "role": "replica"});
    assert_eq!(asked(cluster, replica, "POST", "/restart", soon).await.0, 202);
    is_punctual(cluster, replica, "restart", at).await;
    let began = cluster
        .wait("the scheduled restart", || async {
            let now = started_at(cluster, replica).await?;
            if now == before { Err("not yet".to_owned()) } else { Ok(now) }
        })
        .await;
    assert!(began >= at, "{began}, before {at}");
    planned(cluster, leader, replica, false).await;

    test.ready().await;
    let at = Utc::now() + SCHEDULED_AFTER;
    let names = (&cluster.nodes[leader].name, &cluster.nodes[replica].name);
    let order = json!({"leader": names.0, "candidate": names.1, "scheduled_at": at.to_rfc3339()});
    let answer = asked(cluster, replica, "POST", "/switchover", order).await;
    assert_eq!(answer, said(202, "Switchover scheduled"));
    is_punctual(cluster, leader, "switchover: demote", at).await;
    let new = cluster.another_leader(leader).await;
    assert_eq!(new, replica, "{}", cluster.report());
    assert!(Utc::now() >= at, "not before its moment");
    takes_over(test, replica).await;
    Expected::NEW_LEADER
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
async fn events_start_a_cycle_at_once(test: &mut NetworkTest) -> Expected {
    let (first, second, third) = (test.primary, test.replica(), test.other_replica());
    slow_down_the_loop(&test.cluster).await;
    // Heartbeats would start cycles too.
    configure(&test.cluster, json!({"fast_failover": "off"})).await;

    // A killed postmaster is started again in place, on a replica and on the primary.
    for node in [second, first] {
        let (begun, before) = (Instant::now(), test.cluster.nodes[node].postmaster());
        test.cluster.kill_postmaster(node);
        has_another_postmaster(&test.cluster, node, before).await;
        takes_over(test, first).await;
        without_polling(&test.cluster, begun);
    }

    // A change of the configuration reaches every server.
    let begun = Instant::now();
    let patch = json!({"postgresql": {"parameters": {"work_mem": "7MB"}}});
    assert_eq!(asked(&test.cluster, third, "PATCH", "/config", patch).await.0, 200);
    for node in [first, second, third] {
        shows(&test.cluster, node, "SHOW work_mem", "7MB").await;
    }
    without_polling(&test.cluster, begun);

    // A switchover is posted on a member that has no part in it.
    let begun = Instant::now();
    switch_over(test, third, second).await;
    without_polling(&test.cluster, begun);

    // The leader's agent is stopped: another member takes over.
    let stopped = Instant::now();
    let status = test.cluster.stop_agent(second).await;
    assert!(status.success(), "{status}");
    test.writes(Instant::now()).await;
    without_polling(&test.cluster, stopped);
    test.cluster.start_agent(second);
    Expected::new_leaders(2)
}

/// What an answer says, the member that gave it shows at once: the new configuration in `/config`, the new leader in
/// `/cluster`.
async fn an_answer_is_shown_at_once(test: &mut NetworkTest) -> Expected {
    for through in 0..test.cluster.nodes.len() {
        let lag = 2_000_000 + through;
        let patch = json!({"maximum_lag_on_failover": lag});
        assert_eq!(asked(&test.cluster, through, "PATCH", "/config", patch).await.0, 200);
        let shown = test.cluster.get(through, "/config").await.expect("an answer").json();
        assert_eq!(shown["maximum_lag_on_failover"], lag, "{shown}");
    }
    let candidate = test.replica();
    switch_over(test, candidate, candidate).await;
    Expected::NEW_LEADER
}

steps! {
    quick: restarts;
    full: reinitialize, schedules, events_start_a_cycle_at_once, an_answer_is_shown_at_once on each_store;
}

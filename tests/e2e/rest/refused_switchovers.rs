//! Switchovers that are impossible, and synchronous replication: the other half of Patroni's captured
//! answers, on a live cluster. See golden.rs.

use super::replay::{Replay, text};
use rustix::process::Signal;
use serde_json::json;

/// The expected answers are those of Patroni to the same requests, with real synchronous standbys.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn impossible_candidates_are_refused_as_by_patroni() {
    let mut replay = Replay::new(json!({"synchronous_mode": true, "ttl": 40})).await;
    with_synchronous_standbys(&mut replay).await;
    candidates_that_are_none(&mut replay).await;
    a_leader_that_does_not_act(&mut replay).await;
    assert_eq!(replay.compared, 14, "answers compared");
}

/// Gives the leader and its synchronous standby, as the members themselves report them, their names in the
/// capture. The third member is neither.
async fn roles(
    replay: &mut Replay,
    leader: &'static str,
    standby: &'static str,
    third: &'static str,
) {
    let leads = replay.cluster.healthy().await;
    let is_sync = replay
        .cluster
        .wait("one synchronous standby", || async {
            let mut found = Vec::new();
            for i in (0..3).filter(|i| *i != leads) {
                // Status and document are of one answer, because the view may change between two requests.
                let answer = replay.cluster.get(i, "/sync").await?;
                let document = answer.json();
                if answer.status == 200 {
                    assert_eq!(document["sync_standby"], true, "{document}");
                    found.push(i);
                } else {
                    assert!(document["sync_standby"].is_null(), "{document}");
                }
            }
            match found.as_slice() {
                [one] => Ok(*one),
                _ => Err(format!("{found:?}")),
            }
        })
        .await;
    let other = (0..3).find(|i| *i != leads && *i != is_sync).expect("three nodes");
    replay.roles = [(leader, leads), (standby, is_sync), (third, other)].into();
}

async fn with_synchronous_standbys(replay: &mut Replay) {
    roles(replay, "gamma", "beta", "alpha").await;
    for request in replay.requests("POST /switchover and /failover with synchronous_mode: true") {
        match text(&request, "case") {
            "failover to the asynchronous replica" => {
                roles(replay, "beta", "alpha", "gamma").await;
                replay.same(&request).await;
                replay.settled("gamma").await;
            }
            "switchover, no synchronous standby (all have nosync)" => {
                for name in ["alpha", "beta"] {
                    replay.tags(name, json!({"nosync": true})).await;
                }
                let leader = replay.roles["gamma"];
                replay
                    .cluster
                    .wait("nobody is synchronous", || async {
                        let shown = replay.cluster.get(leader, "/cluster").await?.body;
                        if shown.contains("sync_standby") { Err(shown) } else { Ok(()) }
                    })
                    .await;
                replay.same(&request).await;
            }
            _ => replay.same(&request).await,
        }
    }
    for name in ["alpha", "beta"] {
        replay.tags(name, json!({})).await;
    }
    replay
        .patch(json!({"synchronous_mode": null}), |config| config["synchronous_mode"].is_null())
        .await;
}

async fn candidates_that_are_none(replay: &mut Replay) {
    let leader = replay.cluster.healthy().await;
    replay.roles =
        [("beta", leader), ("alpha", (leader + 1) % 3), ("gamma", (leader + 2) % 3)].into();
    replay.tags("alpha", json!({"nofailover": true})).await;
    for request in replay.requests("POST /switchover with a candidate that can not take over") {
        match text(&request, "case") {
            "candidate does not answer on its REST API" => {
                replay.cluster.signal_agent(replay.roles["gamma"], Signal::STOP);
                replay.same(&request).await;
            }
            "the leader is the only member" => {
                replay.cluster.signal_agent(replay.roles["gamma"], Signal::CONT);
                for name in ["alpha", "gamma"] {
                    replay.cluster.stop_agent(replay.roles[name]).await;
                }
                replay
                    .cluster
                    .wait("the keys of the others are gone", || async {
                        let shown = replay.cluster.get(leader, "/cluster").await?.json();
                        let members = shown["members"].as_array().map_or(0, Vec::len);
                        if members == 1 { Ok(()) } else { Err(shown.to_string()) }
                    })
                    .await;
                replay.same(&request).await;
            }
            _ => replay.same(&request).await,
        }
    }
    for name in ["alpha", "gamma"] {
        replay.cluster.start_agent(replay.roles[name]);
    }
}

/// The leader's agent is frozen, so the leader lock is not released. The request stays, and is carried out
/// later.
async fn a_leader_that_does_not_act(replay: &mut Replay) {
    let leader = replay.cluster.healthy().await;
    replay.roles =
        [("alpha", leader), ("beta", (leader + 1) % 3), ("gamma", (leader + 2) % 3)].into();
    replay.tags("beta", json!({})).await;
    replay.cluster.signal_agent(leader, Signal::STOP);
    for request in replay.requests("POST /switchover, the leader does not act") {
        replay.same(&request).await;
    }
    replay.cluster.signal_agent(leader, Signal::CONT);
    replay.settled("beta").await;
}

//! The answers of Patroni 4.1.5 to requests that change something (tests/golden/rest/requests.json), compared
//! with those of a live cluster of three on etcd, in the order of the capture. Where our answer differs on
//! purpose, the rule is given.

use super::replay::{Replay, text};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hathi_test_support::rest;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::yaml::SCOPE;
use rustix::process::Signal;
use serde_json::json;

/// The expected answers are those of Patroni to the same requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn requests_are_answered_as_by_patroni() {
    // The servers of the capture were started with this. Otherwise a restart would be pending.
    let started_with = json!({"postgresql": {"parameters": {"max_connections": 40}}});
    let mut replay = Replay::new(started_with).await;
    configuration(&mut replay).await;
    restarts(&mut replay).await;
    refusals(&mut replay).await;
    changes_of_the_leader(&mut replay).await;
    the_rest(&mut replay).await;
    assert!(replay.compared > 120, "{} answers compared", replay.compared);
}

async fn configuration(replay: &mut Replay) {
    let whole = replay.requests("PUT /config").remove(0);
    replay.same(&whole).await;
    for mut request in replay.requests("PATCH /config") {
        // Difference checked-config: an unreadable value is stored only by force.
        let is_unreadable = ["ttl as text", "postgresql is a string"];
        if is_unreadable.iter().any(|it| text(&request, "case").contains(it)) {
            assert_eq!(replay.send(&request).await.code(), 422, "{request}");
            request["request"] = json!("PATCH /config?force=true");
        }
        replay.same(&request).await;
    }
    replay.all("PUT /config").await;
    from_two_sides(replay).await;
    without_the_key(replay).await;
    replay.same(&whole).await;
    // The agents have read all of that, and none of the invalid values is in force.
    replay.settled("alpha").await;
}

/// Writes on two members at the same moment, again and again, until one of the writes is refused. The other
/// value must be the stored one.
async fn from_two_sides(replay: &mut Replay) {
    let request = replay.requests("PATCH /config from two sides at once").remove(0);
    for value in 1..200 {
        let sides = [("alpha", 2 * value), ("beta", 2 * value + 1)].map(|(to, value)| {
            let mut one = request.clone();
            one["to"] = json!(to);
            one["body"] = json!(text(&request, "body").replace("...", &value.to_string()));
            (one, value)
        });
        let (one, other) = tokio::join!(replay.send(&sides[0].0), replay.send(&sides[1].0));
        let (lost, won) = match (one.code(), other.code()) {
            (200, 200) => continue,
            (409, 200) => (one, sides[1].1),
            (200, 409) => (other, sides[0].1),
            codes => panic!("{codes:?}: {} {}", one.body, other.body),
        };
        replay.judge(&request, &lost, text(&request, "status"), text(&request, "answer"));
        replay.shows_config("alpha", |config| config["maximum_lag_on_failover"] == won).await;
        return;
    }
    panic!("nobody ever lost");
}

/// Deletes the key while the leader's agent is frozen, so that it is not written again. A replica gets the
/// requests.
async fn without_the_key(replay: &mut Replay) {
    let before = replay.roles.clone();
    let leader = before["alpha"];
    replay.roles.extend([("alpha", before["beta"]), ("beta", leader)]);
    replay.cluster.signal_agent(leader, Signal::STOP);
    let etcd = replay.cluster.etcd.as_ref().expect("its etcd").client_ports()[0];
    let key = STANDARD.encode(format!("/service/{SCOPE}/config"));
    let delete = Some(json!({ "key": key }));
    let gone = rest::request("POST", etcd, "/v3/kv/deleterange", delete.as_ref(), PATIENCE).await;
    assert_eq!(gone.expect("etcd's answer").json()["deleted"], "1");
    let section = "PATCH /config and others while the cluster has no /config key";
    for request in replay.requests(section) {
        let reply = replay
            .cluster
            .wait("the replica knows", || async {
                let reply = replay.send(&request).await;
                // The replica learns of the deletion by its watch.
                let early = text(&request, "case") == "GET" && reply.code() == 200;
                if early { Err(reply.body) } else { Ok(reply) }
            })
            .await;
        replay.judge(&request, &reply, text(&request, "status"), text(&request, "answer"));
    }
    replay.cluster.signal_agent(leader, Signal::CONT);
    replay.roles = before;
}

async fn restarts(replay: &mut Replay) {
    replay.all("POST /reload").await;
    for request in replay.requests("POST /restart and DELETE /restart") {
        match text(&request, "case") {
            // Difference request-fields: the value counts, not only the key.
            "restart_pending false, none pending (the key alone counts)" => {
                replay.other(&request, "200 OK", "restarted successfully").await;
            }
            // Simultaneous requests come below. tests/e2e/blackbox has schedules that are carried out.
            "second while the first runs"
            | "reinitialize while a restart runs"
            | "first of two at the same time"
            | "scheduled 6 s ahead" => {}
            case if case.starts_with("paused") => {
                replay.pause(true).await;
                replay.same(&request).await;
                replay.pause(false).await;
            }
            _ => replay.same(&request).await,
        }
    }
    let both = replay.requests("POST /restart and DELETE /restart").remove(1);
    let (one, other) = tokio::join!(replay.send(&both), replay.send(&both));
    let mut said = [(one.code(), one.body), (other.code(), other.body)];
    said.sort();
    let [done, busy] = &said;
    assert_eq!((done.0, done.1.as_str()), (200, "restarted successfully"));
    assert_eq!((busy.0, busy.1.as_str()), (503, "restart already in progress"));
    replay.settled("alpha").await;
    for request in replay.requests("POST /reinitialize") {
        if text(&request, "case") == "body is not JSON" {
            // Difference request-fields: a refused request has no effect: the records stay healthy.
            replay.same(&request).await;
            continue;
        }
        let before = replay.started_at(text(&request, "to")).await;
        replay.same(&request).await;
        if text(&request, "status").starts_with("200") {
            // Until the server is replaced, the records of the old one look healthy.
            replay.is_started_anew(text(&request, "to"), &before).await;
        }
        replay.settled("alpha").await;
    }
}

async fn refusals(replay: &mut Replay) {
    let mut refused = false;
    for request in replay.requests("POST /switchover, refusals") {
        match text(&request, "case") {
            // Difference checked-schedule: scheduled requests are checked like any other.
            "scheduled, wrong leader and unknown candidate: not checked" => {
                replay
                    .other(&request, "412 Precondition Failed", "leader name does not match")
                    .await;
                refused = true;
            }
            "DELETE" if refused => refused = false,
            _ => replay.same(&request).await,
        }
    }
}

async fn changes_of_the_leader(replay: &mut Replay) {
    replay.pause(true).await;
    for request in replay.requests("POST /switchover while paused") {
        replay.same(&request).await;
    }
    replay.pause(false).await;
    replay.settled("beta").await;
    for request in replay.requests("POST /switchover, carried out") {
        match text(&request, "case") {
            "no candidate: any healthy replica" => {
                let reply = replay.send(&request).await;
                assert_eq!(reply.code(), 200, "{}", reply.body);
                // Either replica may be the new leader. From here on it has the role of beta.
                let new = replay.cluster.healthy().await;
                let expected =
                    format!("Successfully switched over to \"{}\"", replay.cluster.nodes[new].name);
                assert_eq!(reply.body, expected);
                if replay.roles["beta"] != new {
                    let beta = replay.roles["beta"];
                    replay.roles.extend([("beta", new), ("gamma", beta)]);
                }
                replay.settled("beta").await;
            }
            // tests/e2e/blackbox has a switchover at its scheduled time. Here two clients request one at the same
            // time.
            "scheduled 6 s ahead" => {
                let mut now = request.clone();
                now["body"] = json!(r#"{"leader": "alpha", "candidate": "beta"}"#);
                let (one, other) = tokio::join!(replay.send(&now), replay.send(&now));
                let answer = replay.ours("Successfully switched over to \"beta\"");
                for reply in [one, other] {
                    assert_eq!(
                        (reply.code(), &reply.body),
                        (200, &answer),
                        "both report the success"
                    );
                }
                replay.settled("beta").await;
            }
            _ => {
                replay.same(&request).await;
                replay.settled("alpha").await;
            }
        }
    }
    for request in replay.requests("POST /failover") {
        replay.same(&request).await;
        let leads = match text(&request, "case") {
            "to a replica" => "alpha",
            "leader and candidate right: carried out as a switchover" => "gamma",
            _ => continue,
        };
        replay.settled(leads).await;
    }
}

async fn the_rest(replay: &mut Replay) {
    let failsafe = replay.requests("POST /failsafe");
    replay.same(&failsafe[0]).await;
    replay.patch(json!({"failsafe_mode": true}), |config| config["failsafe_mode"] == true).await;
    for request in &failsafe[1..] {
        match text(request, "case") {
            "GET" => {
                let to = replay.roles["alpha"];
                replay
                    .cluster
                    .wait("everybody in the failsafe record", || async {
                        let record = replay.cluster.get(to, "/failsafe").await?.json();
                        let named =
                            replay.cluster.nodes.iter().all(|n| record[&n.name].is_string());
                        if named { Ok(()) } else { Err(record.to_string()) }
                    })
                    .await;
            }
            _ => {
                // The mode must be in force, not only stored.
                let reply = replay
                    .cluster
                    .wait("failsafe mode in force", || async {
                        let reply = replay.send(request).await;
                        if reply.code() == 502 { Err(reply.body) } else { Ok(reply) }
                    })
                    .await;
                replay.judge(request, &reply, text(request, "status"), text(request, "answer"));
            }
        }
    }
    replay.patch(json!({"failsafe_mode": null}), |config| config["failsafe_mode"].is_null()).await;
    replay.all("POST /sigterm").await;
    no_citus_group_was_notified(replay).await;
    replay.all("POST /citus and POST /mpp").await;
    replay.settled("gamma").await;
}

/// During all restarts, switchovers and failovers before, no member notified another one of a change in a Citus group.
/// Each member counts such requests.
async fn no_citus_group_was_notified(replay: &Replay) {
    for i in 0..3 {
        let page = replay.cluster.get(i, "/metrics").await.expect("an answer").body;
        let counted = |endpoint: &str| page.contains(&format!("endpoint=\"{endpoint}\""));
        assert!(counted("patroni"), "what members ask each other is counted\n{page}");
        assert!(!counted("citus") && !counted("mpp"), "{page}");
    }
}

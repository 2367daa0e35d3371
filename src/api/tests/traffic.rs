//! What routers are told, and how they answer.

use super::events::EventClient;
use super::{Served, WAIT_LIMIT, observation, primary, replica, standby, view};
use crate::context::MAX_ROUTERS;
use crate::render::status_document::PostgresStatus;
use crate::routes::health::{HealthCheck, HealthInput, check};
use crate::routes::read_request::Query;
use crate::tests::rest_config;
use crate::{AgentCommand, Snapshot};
use base64::prelude::*;
use hathi_config::{BasicAuth, Secret};
use hathi_dcs::{Lsn, Millis, Role, boottime};
use hathi_model::command::OperatorReply;
use hathi_model::handover::{AnnouncedHandover, HandoverTimes};
use hathi_model::observation::ServerStatus;
use hathi_model::settings::RemotePrimary;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::time::timeout;

const TRAFFIC: &str = "/events?select=traffic";

fn known(mut snapshot: Snapshot) -> Snapshot {
    snapshot.status_mut().line = "no action".into();
    let conn_url = "postgres://10.0.0.1:5433/postgres".to_owned();
    let last_view = snapshot.view.as_ref().map(|(view, _)| view.clone());
    Snapshot { last_view, ..snapshot }.with_settings(|it| it.conn_url = conn_url)
}

fn announced() -> AnnouncedHandover {
    AnnouncedHandover {
        id: "17-a".into(),
        at: "T".into(),
        reason: "shutdown".into(),
        from: "a".into(),
        to: Some("b".into()),
    }
}

/// The whole document at once, then each change, and an unchanged state is no event.
#[tokio::test]
async fn a_router_hears_each_change() {
    let leader = known(primary());
    let served = Served::new(leader.clone()).await;
    let mut router = EventClient::asks(&served, TRAFFIC, "").await;
    router.hears("content-type: text/event-stream").await;
    let member = |name: &str, port: u16| {
        let api_url = format!("http://127.0.0.1:{}/patroni", port + 10);
        json!({"name": name, "host": "127.0.0.1", "port": port, "api_url": api_url})
    };
    let expected = json!({
        "name": "a", "scope": "demo", "host": "10.0.0.1", "port": 5433, "writes": true, "reads": false,
        "primary_until": leader.leader_until.unwrap().0,
        "timeline": 1, "lag": null, "switchover": null, "members": [member("a", 1), member("b", 2)],
    });
    assert_eq!(router.hears_event("traffic").await, expected);
    let announces = Snapshot { handover: Some(announced()), ..leader.clone() };
    served.snapshots.send_replace(Arc::new(announces.clone()));
    let event = router.hears_event("traffic").await;
    assert_eq!(
        event["switchover"],
        json!({"id": "17-a", "at": "T", "reason": "shutdown", "from": "a", "to": "b"})
    );
    assert_eq!(event["writes"], true, "until PostgreSQL stops");
    let cluster = served.get("/cluster").await.json();
    assert_eq!(cluster["switchover"], event["switchover"]);
    // The same state again, then one in which PostgreSQL stops.
    served.snapshots.send_replace(Arc::new(announces.clone()));
    served
        .snapshots
        .send_replace(Arc::new(Snapshot { stopping_at: Some(boottime()), ..announces }));
    let event = router.hears_event("traffic").await;
    assert_eq!((&event["writes"], &event["switchover"]["id"]), (&json!(false), &json!("17-a")));
}

/// `writes` and `reads` are what `/primary` and `/replica` answer.
#[tokio::test]
async fn a_router_hears_what_health_checks_are_answered() {
    let down = observation(Role::Demoted, ServerStatus::Down);
    let promotes = observation(Role::Promoted, ServerStatus::Standby(standby()));
    let states = [
        primary(),
        replica(),
        Snapshot { leader_until: None, ..primary() },
        primary().with_status(|it| it.demoting = true),
        Snapshot { postgres: down.clone(), ..primary() },
        Snapshot { postgres: down, ..replica() },
        Snapshot { postgres: promotes, ..primary() },
        Snapshot { view: None, ..replica() },
        primary().with_settings(|it| it.standby_cluster = Some(RemotePrimary { conn_url: None })),
        replica().with_settings(|it| it.tags = super::map(r#"{"noloadbalance": true}"#)),
    ];
    let served = Served::new(Snapshot {
        postgres: observation(Role::Demoted, ServerStatus::Down),
        ..primary()
    })
    .await;
    for (number, state) in states.into_iter().enumerate() {
        served.snapshots.send_replace(Arc::new(state));
        let event = EventClient::asks(&served, TRAFFIC, "").await.hears_event("traffic").await;
        for (key, path) in [("writes", "/primary"), ("reads", "/replica")] {
            let is_served = served.get(path).await.status == 200;
            assert_eq!(event[key], is_served, "{path} in state {number}");
        }
    }
}

#[tokio::test]
async fn a_router_hears_until_when_the_member_is_the_primary() {
    let leader = primary();
    let lease = leader.leader_until;
    let stopping = Snapshot { stopping_at: Some(boottime()), ..leader.clone() };
    let paused = Snapshot { view: None, leader_until: None, ..leader.clone() };
    let paused = paused.with_settings(|it| it.pause = true);
    let next_cycles = paused.status.observed_at.plus(paused.settings.timing.ttl_ms());
    let remote = Some(RemotePrimary { conn_url: None });
    let served = Served::new(replica()).await;
    for (name, state, expected) in [
        ("primary", leader.clone(), lease),
        ("failsafe mode", Snapshot { view: None, ..leader.clone() }, lease),
        ("switchover", stopping.clone(), lease),
        (
            "pause, last lease",
            Snapshot { leader_until: lease, ..paused.clone() },
            Some(next_cycles),
        ),
        ("pause without the DCS", paused, Some(next_cycles)),
        (
            "released",
            Snapshot { view: Some((Arc::default(), boottime())), ..stopping.clone() },
            None,
        ),
        ("cut off", Snapshot { view: None, ..stopping }, None),
        ("isolated", Snapshot { is_isolated: true, ..leader.clone() }, None),
        ("standby leader", leader.with_settings(|it| it.standby_cluster = remote), None),
        ("standby", replica(), None),
    ] {
        served.snapshots.send_replace(Arc::new(state));
        let event = EventClient::asks(&served, TRAFFIC, "").await.hears_event("traffic").await;
        assert_eq!(event["primary_until"], json!(expected.map(|until| until.0)), "{name}");
    }
}

/// The end of a lease is an event of its own, without anything published.
#[tokio::test]
async fn the_end_of_a_lease_is_heard() {
    // On a slow machine the lease may end before the router listens.
    for lease_ms in [200, 2_000, 20_000] {
        let leader = Snapshot { leader_until: Some(boottime().plus(lease_ms)), ..primary() };
        let served = Served::new(leader).await;
        let mut router = EventClient::asks(&served, TRAFFIC, "").await;
        if router.hears_event("traffic").await["writes"] == true {
            assert_eq!(router.hears_event("traffic").await["writes"], false);
            return;
        }
    }
    panic!("no router heard of a valid lease");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Between two moments of `next_change` no answer changes by itself.
    #[test]
    fn answers_change_only_at_the_known_moments(
        lease in 0_u64..2_500, read in 0_u64..1_500, cycle in 0_u64..1_500,
        leads in any::<bool>(), paused in any::<bool>(),
    ) {
        let mut snapshot = if leads { primary() } else { replica() };
        snapshot.settings_mut().timing.ttl = 1;
        snapshot.leader_until = leads.then_some(Millis(lease));
        snapshot.status_mut().next_cycle = Millis(cycle);
        snapshot.settings_mut().pause = paused;
        let config = if paused { r#"{"pause": true}"# } else { "{}" };
        snapshot.view = Some((view(&[("leader", "a"), ("config", config)]), Millis(read)));
        let (query, http_metrics) = (Query::default(), crate::routes::http_metrics());
        let served = |now: Millis| {
            let pg_status = PostgresStatus::for_health_checks(&snapshot, now);
            let input = HealthInput {
                query: &query, snapshot: &snapshot, pg_status: &pg_status, now, http_metrics: &http_metrics,
            };
            (check(HealthCheck::Primary, &input), check(HealthCheck::Replica, &input))
        };
        let mut until = Some(Millis(0));
        let mut known = served(Millis(0));
        for now in (0..5_000).map(Millis) {
            if until.is_some_and(|until| until <= now) {
                known = served(now);
                until = snapshot.next_change(now);
            }
            prop_assert_eq!(served(now), known, "at {:?}, next change {:?}", now, until);
        }
    }
}

fn handed_over(id: &str) -> Arc<hathi_dcs::ClusterView> {
    let old = format!(
        r#"{{"conn_url":"postgres://h1:1/x","handover":{{"announced":{{"id":"{id}","reason":"switchover","at":"T"}},
           "optime":7,"steps_ms":{{"routers_paused":1,"writes_stopped":2,"checkpoint_received":3,"lock_released":4}}}}}}"#
    );
    let new = r#"{"conn_url":"postgres://h2:2/x","handover":{"optime":7,"steps_ms":{"promoted":50,"writes_accepted":6}}}"#;
    view(&[("leader", "b"), ("members/a", &old), ("members/b", new)])
}

/// No listener hears of a switchover from before the agent's first view. The announcement ends with the next leader.
#[tokio::test]
async fn each_listener_hears_of_a_completed_switchover() {
    let mut snapshot = Snapshot::new("a".into(), "demo", primary().postgres);
    snapshot.set_view(Some((handed_over("1"), boottime())), boottime());
    assert_eq!(snapshot.completed_handover, None, "it ended before");
    snapshot.handover = Some(announced());
    snapshot.set_view(Some((super::healthy_view(), boottime())), boottime());
    assert_eq!(snapshot.handover, Some(announced()), "a leads still");
    let served = Served::new(snapshot.clone()).await;
    let mut router = EventClient::asks(&served, TRAFFIC, "").await;
    let mut page = EventClient::asks(&served, "/events", "").await;
    router.hears("event: traffic").await;
    page.hears("event: status").await;
    snapshot.set_view(Some((handed_over("2"), boottime())), boottime());
    assert_eq!(snapshot.handover, None);
    served.snapshots.send_replace(Arc::new(snapshot));
    let member =
        |name: &str, host: &str, port: u16| json!({"name": name, "host": host, "port": port});
    let expected = json!({
        "id": "2", "at": "T", "reason": "switchover", "from": member("a", "h1", 1), "to": member("b", "h2", 2),
        "steps_ms": {"routers_paused": 1, "writes_stopped": 2, "checkpoint_received": 3, "lock_released": 4,
                     "promoted": 50, "writes_accepted": 6},
        "without_writes_ms": 65,
    });
    assert_eq!(router.hears_event("switchover").await, expected);
    assert_eq!(page.hears_event("switchover").await, expected);
}

/// The old leader counts a planned change of the leader, once, and no other member does.
#[tokio::test]
async fn a_switchover_is_counted_once() {
    for (me, is_counted) in [("a", true), ("b", false)] {
        let mut snapshot = primary().with_settings(|it| it.me = me.into());
        for view in [super::healthy_view(), handed_over("1")] {
            snapshot.set_view(Some((view, boottime())), boottime());
        }
        let done = snapshot.own_handover_since(None);
        assert_eq!(done.is_some(), is_counted, "{me}");
        assert_eq!(snapshot.own_handover_since(snapshot.completed_handover.as_deref()), None);
        if let Some(done) = done {
            snapshot.agent_metrics.record_handover(done.times);
            let page = Served::new(snapshot).await.get("/metrics").await.body;
            let line =
                r#"hathi_switchover_step_seconds_sum{scope="demo",name="a",step="promoted"} 0.05"#;
            assert!(page.contains(line), "{page}");
        }
    }
}

/// A switchover waits for a router that may request one, until it has paused its clients or is gone.
#[tokio::test]
async fn a_router_that_pauses_is_waited_for() {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication =
        Some(BasicAuth { username: "admin".into(), password: Secret::new("dummy:rest") });
    let right = "Authorization: Basic YWRtaW46ZHVtbXk6cmVzdA==\r\n";
    let leader = primary();
    let routers = leader.pausing_routers.clone();
    let served = Served::with(config, leader.clone()).await;
    let listen = async |name: &str, headers: &str| {
        let target = format!("{TRAFFIC}&pauses={name}");
        let mut router = EventClient::asks(&served, &target, headers).await;
        router.hears("event: traffic").await;
        router
    };
    let mut stranger = EventClient::asks(&served, &format!("{TRAFFIC}&pauses=x"), "").await;
    stranger.hears("warning: 299 hathi").await;
    stranger.hears("no auth header received").await;
    stranger.hears("event: traffic").await;
    assert_eq!(routers.unpaused_routers("17-a"), [""; 0], "it only listens");

    let login = format!("admin:{}", hathi_rest::traffic::router_password("dummy:rest"));
    let of_router = &format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login));
    for (method, path) in [
        ("POST", "/switchover"),
        ("PATCH", "/config"),
        ("GET", "/settings"),
        ("GET", "/events?select=connections"),
    ] {
        assert_eq!(served.ask(method, path, of_router, b"").await.status, 403, "{path}");
    }
    let (_one, two) = (listen("one", of_router).await, listen("two", right).await);
    assert_eq!(routers.unpaused_routers("17-a"), ["one", "two"]);
    routers.announce(Some("17-a"));
    served.snapshots.send_replace(Arc::new(Snapshot { handover: Some(announced()), ..leader }));
    let say = async |headers: &str, body: &str| {
        let headers = format!("{headers}Content-Length: {}\r\n", body.len());
        served.ask("POST", "/switchover/paused", &headers, body.as_bytes()).await
    };
    for (headers, body, status) in [
        ("", r#"{"switchover": "17-a", "router": "one"}"#, 401),
        (right, r#"{"switchover": "17-a"}"#, 400),
        (right, r#"{"switchover": 17, "router": "one"}"#, 400),
        (right, r#"{"switchover": "16-a", "router": "one"}"#, 409),
        (right, r#"{"switchover": "17-a", "router": "three"}"#, 404),
    ] {
        let reply = say(headers, body).await;
        assert_eq!(reply.status, status, "{body}: {}", reply.body);
    }
    assert_eq!(routers.unpaused_routers("17-a"), ["one", "two"]);
    let reply = say(of_router, r#"{"switchover": "17-a", "router": "one"}"#).await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "paused"));
    assert_eq!(routers.unpaused_routers("17-a"), ["two"]);
    drop(two);
    timeout(WAIT_LIMIT, routers.wait_until_paused("17-a")).await.expect("the last router is gone");
}

/// Patroni's sentence stays alone in the body, and the times are beside it.
#[tokio::test]
async fn the_times_of_a_switchover_are_in_its_answer() {
    let mut served = Served::new(primary()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    hathi_tasks::spawn(async move {
        while let Some(command) = commands.recv().await {
            if let AgentCommand::Manual { reply, .. } = command {
                let done = OperatorReply::new(200, "Successfully switched over to \"b\"");
                let times = Some(HandoverTimes([0, 20, 30, 5, 90, 1]));
                let _ = reply.send(OperatorReply { times, ..done });
            }
        }
    });
    let reply = served.send("POST", "/switchover", r#"{"leader":"a"}"#).await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "Successfully switched over to \"b\""));
    let steps = "routers_paused;dur=0, writes_stopped;dur=20, checkpoint_received;dur=30, lock_released;dur=5, \
                 promoted;dur=90, writes_accepted;dur=1";
    assert_eq!(reply.header("server-timing"), Some(steps));
    let headers = "Accept: application/json\r\nContent-Length: 14\r\n";
    let body: Value = served.ask("POST", "/switchover", headers, br#"{"leader":"a"}"#).await.json();
    assert_eq!(body["message"], "Successfully switched over to \"b\"");
    assert_eq!(
        (&body["steps_ms"]["promoted"], &body["without_writes_ms"]),
        (&json!(90), &json!(146))
    );
}

/// Routers have a limit of their own, and keep their places while others are idle.
#[tokio::test]
async fn routers_keep_their_places() {
    let mut config = rest_config("127.0.0.1:0");
    config.max_connections = 16;
    let served = Served::with(config, known(primary())).await;
    let mut router = EventClient::asks(&served, TRAFFIC, "").await;
    router.hears("event: traffic").await;
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(served.connect().await);
        assert_eq!(served.get("/primary").await.status, 200);
    }
    served.snapshots.send_replace(Arc::new(Snapshot { leader_until: None, ..primary() }));
    assert_eq!(router.hears_event("traffic").await["writes"], false);

    let served = Served::new(primary()).await;
    let mut routers = Vec::new();
    for _ in 0..MAX_ROUTERS {
        let mut router = EventClient::asks(&served, TRAFFIC, "").await;
        router.hears("event: traffic").await;
        routers.push(router);
    }
    assert_eq!(served.get(TRAFFIC).await.status, 503);
    assert_eq!(served.get("/events?select=x").await.status, 400);
    EventClient::asks(&served, "/events", "").await.hears("event: status").await;
}

/// A standby's lag is in the event, and an event for it alone comes at most once a second.
#[tokio::test]
async fn the_lag_of_a_standby_is_heard() {
    let lags = |bytes: u64| {
        let mut standby = standby();
        standby.replayed = Some(Lsn(1000 - bytes));
        let postgres = observation(Role::Replica, ServerStatus::Standby(standby));
        Snapshot { postgres, observed_at: boottime(), ..replica() }
    };
    let served = Served::new(lags(100)).await;
    let mut router = EventClient::asks(&served, TRAFFIC, "").await;
    let event = router.hears_event("traffic").await;
    assert_eq!((&event["lag"], &event["reads"]), (&json!(100), &json!(true)));
    let began = boottime();
    for bytes in 200..=260 {
        served.snapshots.send_replace(Arc::new(lags(bytes)));
        tokio::task::yield_now().await;
    }
    let mut heard = 0;
    while router.hears_event("traffic").await["lag"] != 260 {
        heard += 1;
    }
    let seconds = boottime().since(began) / 1000;
    assert!(heard <= seconds, "{heard} events in {seconds} seconds, and the last one");
}

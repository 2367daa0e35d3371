//! Answers to readers over the wire, and how fast they follow a change of state.

use super::{Served, observation, primary, replica};
use crate::Snapshot;
use crate::tests::rest_config;
use hathi_config::ServerTokens;
use hathi_dcs::{Millis, Role, Timeline, boottime};
use hathi_model::observation::ServerStatus;
use hathi_model::status::LoopStatus;
use std::sync::Arc;

/// Each readable path answers GET, HEAD and OPTIONS with the same status.
#[tokio::test]
async fn get_head_and_options_share_every_route() {
    let mut snapshot = primary();
    snapshot.failsafe = hathi_dcs::Failsafe::parse(r#"{"a":"http://x/patroni"}"#);
    let served = Served::new(snapshot).await;
    for (target, status) in [
        ("/", 200),
        ("/primary", 200),
        ("/replica", 503),
        ("/liveness", 200),
        ("/readiness", 200),
        ("/patroni", 200),
        ("/cluster", 200),
        ("/history", 200),
        ("/config", 200),
        ("/failsafe", 200),
        ("/metrics", 200),
        ("/nosuchpath", 503),
        ("/patroni/x", 200),
        ("//cluster/", 200),
    ] {
        let get = served.get(target).await;
        let head = served.ask("HEAD", target, "", b"").await;
        let options = served.ask("OPTIONS", target, "", b"").await;
        assert_eq!([get.status, head.status, options.status], [status; 3], "{target}");
        assert!(head.body.is_empty() && options.body.is_empty(), "{target}");
    }
}

#[tokio::test]
async fn answers_have_their_kind_and_length() {
    let served = Served::new(primary()).await;
    for (target, kind) in [
        ("/", Some("application/json")),
        ("/cluster", Some("application/json")),
        ("/metrics", Some("text/plain")),
        ("/liveness", None),
    ] {
        let reply = served.get(target).await;
        assert_eq!(reply.header("content-type"), kind, "{target}");
        assert_eq!(reply.header("content-length"), Some(reply.body.len().to_string().as_str()));
    }
    assert_eq!(served.get("/liveness").await.body, "");
}

#[tokio::test]
async fn paths_are_taken_as_sent() {
    let served = Served::new(replica()).await;
    let absolute = format!("http://{}/replica", served.address);
    for (target, status) in
        [("//replica", 200), ("/%72eplica", 503), (absolute.as_str(), 200), ("/Replica", 503)]
    {
        assert_eq!(served.get(target).await.status, status, "{target}");
    }
    assert_eq!(served.ask("OPTIONS", "*", "", b"").await.status, 503);
    let unknown = served.get("/nosuchpath").await;
    assert_eq!(unknown.json()["patroni"]["name"], "b", "the status document");
}

#[tokio::test]
async fn a_dcs_outage_is_answered() {
    let served = Served::new(Snapshot { view: None, ..primary() }).await;
    for target in ["/cluster", "/history", "/config"] {
        let reply = served.get(target).await;
        assert_eq!((reply.status, reply.header("content-type")), (503, Some("text/html")));
        assert!(reply.body.contains("the store"), "{}", reply.body);
    }
    assert_eq!(served.get("/").await.json()["cluster_unlocked"], true);
    let empty =
        Served::new(Snapshot { view: Some((super::view(&[]), boottime())), ..primary() }).await;
    assert_eq!(empty.get("/config").await.status, 502, "the store has none");
}

#[tokio::test]
async fn changes_are_in_the_next_answer() {
    let served = Served::new(primary()).await;
    let mut talk = served.connect().await;
    let mut ask = async |target: &'static str| {
        talk.ask("GET", target, "", b"").await.expect("an answer").status
    };
    assert_eq!(ask("/primary").await, 200);
    let mut dead = primary();
    dead.postgres = observation(Role::Primary, ServerStatus::Down);
    served.snapshots.send_replace(Arc::new(dead));
    assert_eq!(ask("/primary").await, 503);
    served.snapshots.send_replace(Arc::new(primary()));
    assert_eq!(ask("/primary").await, 200);
    // When a deadline passes, no new snapshot is published.
    let until = boottime().plus(300);
    served.snapshots.send_replace(Arc::new(Snapshot { leader_until: Some(until), ..primary() }));
    loop {
        let before = boottime();
        let status = ask("/primary").await;
        let after = boottime();
        if after < until {
            assert_eq!(status, 200, "the lease still held");
        } else if before >= until {
            assert_eq!(status, 503, "the lease had ended");
            break;
        }
    }
}

#[tokio::test]
async fn a_view_ages_between_two_snapshots() {
    let mut old = primary();
    let ttl = old.settings.timing.ttl_ms();
    let now = boottime();
    if let Some((_, read_at)) = &mut old.view {
        *read_at = now.minus(ttl).plus(400);
    }
    let served = Served::new(old).await;
    let mut talk = served.connect().await;
    let mut last = 0;
    while boottime() < now.plus(600) || last == 0 {
        last = talk.ask("GET", "/cluster", "", b"").await.expect("an answer").status;
    }
    assert_eq!(last, 503);
    assert_eq!(served.get("/").await.json()["cluster_unlocked"], true);
}

#[tokio::test]
async fn headers_follow_the_configuration() {
    let mut config = rest_config("127.0.0.1:0");
    config.server_tokens = ServerTokens::Minimal;
    config.http_extra_headers =
        vec![("X-Frame-Options".into(), "SAMEORIGIN".into()), ("X-Two".into(), "a b".into())];
    config.https_extra_headers = vec![("X-Two".into(), "tls only".into())];
    let served = Served::with(config, primary()).await;
    let normal = served.get("/health").await;
    assert_eq!(normal.header("server"), Some("Patroni/4.1.6"));
    assert_eq!(normal.header("x-frame-options"), Some("SAMEORIGIN"));
    assert_eq!(normal.header("x-two"), Some("a b"));
    let page = served.ask("POST", "/nosuchpath", "", b"").await;
    assert_eq!((page.header("x-two"), page.header("server")), (None, Some("Patroni/4.1.6")));
    let bare = served.get("/liveness").await;
    assert_eq!((bare.header("x-two"), bare.header("server")), (None, None));
    let plain = Served::new(primary()).await;
    assert!(plain.get("/").await.header("server").is_some_and(|token| token.starts_with("hathi/")));
}

/// An unreadable lag fails the check, and is counted.
#[tokio::test]
async fn an_unreadable_lag_is_counted() {
    let served = Served::new(replica()).await;
    for _ in 0..3 {
        assert_eq!(served.get("/replica?lag=10s").await.status, 503);
    }
    let metrics = served.get("/metrics").await.body;
    assert!(
        metrics.contains("hathi_rest_invalid_lag_total{scope=\"demo\",name=\"b\"} 3"),
        "{metrics}"
    );
    assert!(metrics.contains("endpoint=\"health\",code=\"503\"} 3"), "{metrics}");
}

/// No page is from before PostgreSQL's death, or lacks an earlier request.
#[tokio::test]
async fn a_page_of_metrics_is_current() {
    let served = Served::new(primary()).await;
    let mut talk = served.connect().await;
    let mut page = async || talk.ask("GET", "/metrics", "", b"").await.expect("an answer").body;
    assert!(page().await.contains("patroni_primary{scope=\"demo\",name=\"a\"} 1\n"));
    let mut dead = primary();
    dead.postgres = observation(Role::Primary, ServerStatus::Down);
    served.snapshots.send_replace(Arc::new(dead));
    assert!(page().await.contains("patroni_postgres_running{scope=\"demo\",name=\"a\"} 0\n"));
    assert!(page().await.contains("endpoint=\"metrics\",code=\"200\"} 2\n"));
}

#[tokio::test]
async fn diagnostics_are_sent_only_on_request() {
    let mut snapshot = primary();
    (snapshot.config_hash, snapshot.archive.unarchived) = (7, Some((5, 60)));
    snapshot.agent_metrics.record_check("disk", false);
    for (operation, ms) in [("load", 1), ("load", 2), ("write", 6)] {
        snapshot.agent_metrics.record_dcs_request(
            operation,
            None,
            std::time::Duration::from_millis(ms),
        );
    }
    let served = Served::new(snapshot).await;
    assert!(served.get("/patroni").await.json().get("diagnostics").is_none());
    let document = served.get("/patroni?diagnostics=true").await.json();
    let status: hathi_rest::status::StatusDocument = serde_json::from_value(document).unwrap();
    let found = status.diagnostics.unwrap();
    assert_eq!((status.role.as_str(), found.config_hash), ("primary", 7));
    assert!(found.lease_left_ms > 0 && !found.has_good_backup, "{found:?}");
    assert_eq!(found.mean_store_request_micros, Some(3_000));
    assert_eq!(found.checks["disk"].age_seconds, None);
    let archive = found.archive.unwrap();
    assert_eq!((archive.unarchived_age_seconds, archive.archive_timeout_seconds), (5, 60));
}

/// A position on a timeline that the cluster left does not count in an election.
#[tokio::test]
async fn an_abandoned_timeline_is_not_shown() {
    for (abandoned, shown) in [(None, 2), (Some(Timeline(2)), 1), (Some(Timeline(1)), 2)] {
        let mut snapshot = replica().with_status(|it| it.abandoned_timeline = abandoned);
        let ServerStatus::Standby(standby) = &mut snapshot.postgres.server else { unreachable!() };
        standby.timeline = Timeline(2);
        let document = Served::new(snapshot).await.get("/patroni").await.json();
        assert_eq!(document["timeline"], shown, "{abandoned:?}");
    }
}

#[tokio::test]
async fn a_failed_watchdog_is_shown() {
    let fine = Served::new(primary()).await.get("/patroni").await.json();
    assert!(fine.get("watchdog_failed").is_none());
    let served =
        Served::new(primary().with_status(|it| it.fitness = hathi_dcs::Unfit::Watchdog.into()))
            .await;
    let document = served.get("/patroni").await.json();
    assert_eq!(document["watchdog_failed"], true);
    assert_eq!(document["unfit"][0], "watchdog");
    let last = document.as_object().and_then(|map| map.keys().next_back().cloned());
    assert_eq!(last.as_deref(), Some("watchdog_failed"), "after everything else");
    assert!(document.get("logger_queue_size").is_none());
    assert!(document.get("logger_records_lost").is_none());
}

/// The progress of a copy, while one is being made, and why the last one failed.
#[tokio::test]
async fn the_progress_of_a_copy_is_shown() {
    let fine = Served::new(replica()).await.get("/patroni").await.json();
    assert!(fine.get("copy_progress").is_none(), "{fine}");
    let mut snapshot = replica();
    snapshot.postgres.server = ServerStatus::Down;
    snapshot.postgres.copy_progress = Some(hathi_dcs::CopyProgress {
        step: None,
        copied_bytes: 5,
        total_bytes: Some(20),
        remaining_seconds: None,
    });
    snapshot.postgres.copy_failure = Some("pgbackrest: exit status: 56".into());
    let document = Served::new(snapshot).await.get("/patroni").await.json();
    let expected = serde_json::json!({"copied_bytes": 5, "total_bytes": 20});
    assert_eq!(document["copy_progress"], expected);
    assert_eq!(document["copy_failure"], "pgbackrest: exit status: 56");
}

/// The version consists of dotted integers, and is 4.0.0 or later.
#[tokio::test]
async fn the_version_is_one_that_members_compare() {
    let document = Served::new(primary()).await.get("/patroni").await.json();
    let version = document["patroni"]["version"].as_str().expect("text").to_owned();
    let parts: Vec<u32> =
        version.split('.').map(|part| part.parse().expect("an integer")).collect();
    assert!(parts.len() == 3 && parts[0] >= 4, "{version}");
    let metrics = Served::new(primary()).await.get("/metrics").await.body;
    let padded: String = parts.iter().map(|part| format!("{part:02}")).collect();
    assert!(metrics.contains(&format!("name=\"a\"}} {padded}\n")), "{metrics}");
}

/// The document, the event and the metric have one result, and none without a view.
#[tokio::test]
async fn the_failures_that_are_survived_are_shown() {
    let expected = hathi_rest::survival::SurvivalDocument::of(&super::healthy_view());
    assert!(expected.failures == 1 && !expected.is_at_risk, "{expected:?}");
    let expected = serde_json::json!(expected);
    let served = Served::new(primary()).await;
    let body = served.get("/cluster?slots=true").await.body;
    let document: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!(document["survival"], expected);
    let plain = served.get("/cluster").await.body;
    assert!(!plain.contains("survival") && !plain.contains("records"), "{plain}");
    let mut events = super::events::EventClient::asks(&served, "/events", "").await;
    assert_eq!(events.hears_event("status").await["survival"], expected);
    let metrics = served.get("/metrics").await.body;
    let sample = "hathi_failures_survived{scope=\"demo\",name=\"a\"} 1\n";
    assert!(metrics.contains(sample), "{metrics}");
    served.snapshots.send_replace(Arc::new(Snapshot { view: None, ..primary() }));
    assert!(!served.get("/metrics").await.body.contains("hathi_failures_survived"));
}

#[tokio::test]
async fn answers_are_counted_and_timed() {
    let served = Served::new(primary()).await;
    for target in ["/primary", "/replica", "/cluster", "/patroni", "/liveness"] {
        served.get(target).await;
    }
    served.ask("POST", "/nosuch", "", b"").await;
    served.ask("PATCH", "/config", "", b"").await;
    let metrics = served.get("/metrics").await.body;
    for sample in [
        "hathi_rest_responses_total{scope=\"demo\",name=\"a\",endpoint=\"health\",code=\"200\"} 1",
        "hathi_rest_responses_total{scope=\"demo\",name=\"a\",endpoint=\"health\",code=\"503\"} 1",
        "hathi_rest_responses_total{scope=\"demo\",name=\"a\",endpoint=\"config\",code=\"411\"} 1",
        "hathi_rest_responses_total{scope=\"demo\",name=\"a\",endpoint=\"other\",code=\"501\"} 1",
        "hathi_rest_response_seconds_bucket{scope=\"demo\",name=\"a\",endpoint=\"health\",le=\"+Inf\"} 2",
        "hathi_rest_response_seconds_count{scope=\"demo\",name=\"a\",endpoint=\"patroni\"} 1",
    ] {
        assert!(metrics.contains(sample), "{sample}\n{metrics}");
    }
    assert!(!metrics.contains("endpoint=\"history\""), "what nobody asked for is left out");
}

/// A cycle that read the DCS earlier does not bring its old view back.
#[test]
fn a_later_read_is_not_replaced_by_an_earlier_one() {
    for (what, began, read, expected) in [
        ("the cycle began before the read", 90, 120, "new"),
        ("the cycle began after the read", 110, 120, "of the cycle"),
        ("the cycle could not read, and has its last view", 400, 50, "new"),
    ] {
        let mut snapshot = primary();
        snapshot.set_view(Some((super::view(&[("leader", "new")]), Millis(105))), Millis(100));
        snapshot.set_loop_status(Arc::new(LoopStatus {
            view: Some((super::view(&[("leader", "of the cycle")]), Millis(read))),
            observed_at: Millis(began),
            ..LoopStatus::initial(snapshot.postgres.clone(), Millis(0))
        }));
        let (view, _) = snapshot.view.as_ref().expect("a view");
        assert_eq!(view.leader_name().map(|name| name.as_str()), Some(expected), "{what}");
    }
}

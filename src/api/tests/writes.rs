//! Requests that change something: which clients may send them, and the answers.

use super::{Served, map, primary, replica};
use crate::routes::switchover::parse;
use crate::tests::rest_config;
use crate::{AgentCommand, ConfigOutcome, Snapshot};
use chrono::{DateTime, Utc};
use hathi_config::{BasicAuth, RestConfig, Secret};
use hathi_dcs::{Failover, MemberName};
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::ports::Promises;
use proptest::prelude::*;
use serde_json::{Value, json};

fn now() -> DateTime<Utc> {
    "2026-11-23T21:09:00Z".parse().expect("a moment")
}

#[test]
fn bodies_are_checked_in_order() {
    let switchover = |body: Value, paused| refusal(true, body, paused);
    let failover = |body: Value| refusal(false, body, false);
    let unparsable =
        "Unable to parse scheduled timestamp. It should be in an unambiguous format, e.g. ISO 8601";
    for (got, status, text) in [
        (
            failover(json!({"x": 1})),
            400,
            "Failover could be performed only to a specific candidate",
        ),
        (
            failover(json!({"leader": "b"})),
            400,
            "Failover could be performed only to a specific candidate",
        ),
        (
            failover(json!({"candidate": ""})),
            400,
            "Failover could be performed only to a specific candidate",
        ),
        (
            switchover(json!({"x": 1}), false),
            400,
            "Switchover could be performed only from a specific leader",
        ),
        (
            switchover(json!({"candidate": "b"}), false),
            400,
            "Switchover could be performed only from a specific leader",
        ),
        (
            switchover(json!({"leader": null, "candidate": "b"}), false),
            400,
            "Switchover could be performed only from a specific leader",
        ),
        (
            failover(json!({"candidate": "a", "scheduled_at": "2026-11-23T22:11:29+00:00"})),
            400,
            "Failover can't be scheduled",
        ),
        (
            switchover(json!({"leader": "a", "scheduled_at": "nonsense"}), true),
            400,
            "Can't schedule switchover in the paused state",
        ),
        (
            switchover(json!({"leader": "a", "scheduled_at": "tomorrow-ish"}), false),
            422,
            unparsable,
        ),
        (switchover(json!({"leader": "a", "scheduled_at": 12345}), false), 422, unparsable),
        (
            switchover(json!({"leader": "a", "scheduled_at": "2026-11-23T22:09:15"}), false),
            400,
            "Timezone information is mandatory for the scheduled switchover",
        ),
        (
            switchover(json!({"leader": "a", "scheduled_at": "2026-11-23T21:08:15+00:00"}), false),
            422,
            "Cannot schedule switchover in the past",
        ),
    ] {
        assert_eq!(got, OperatorReply::new(status, text));
    }
    assert_eq!(switchover(json!({"leader": 7}), false).status, 400, "a name is text");
}

fn refusal(switchover: bool, body: Value, paused: bool) -> OperatorReply {
    parse(switchover, &map(&body.to_string()), paused, now()).expect_err("refused")
}

#[test]
fn requests_are_parsed() {
    let name = |name: &str| Some(MemberName::from(name));
    for (switchover, body, paused, failover) in [
        (true, json!({"leader": "a"}), true, Failover { leader: name("a"), ..Failover::default() }),
        (
            true,
            json!({"leader": "a", "member": "b", "scheduled_at": ""}),
            false,
            Failover { leader: name("a"), candidate: name("b"), scheduled_at: None, site: None },
        ),
        (
            false,
            json!({"candidate": "b", "member": "c", "other": 1}),
            false,
            Failover { candidate: name("b"), ..Failover::default() },
        ),
        (
            false,
            json!({"leader": "a", "candidate": "b"}),
            false,
            Failover { leader: name("a"), candidate: name("b"), scheduled_at: None, site: None },
        ),
    ] {
        let got = parse(switchover, &map(&body.to_string()), paused, now());
        assert_eq!(got, Ok(SwitchoverRequest { switchover, failover }), "{body}");
    }
    let body = json!({"leader": "a", "scheduled_at": "Mon Nov 24 2036 10:00 +0200"});
    let request = parse(true, &map(&body.to_string()), false, now()).expect("accepted");
    let at = request.failover.scheduled_at.expect("a schedule");
    assert_eq!(at.to_rfc3339(), "2036-11-24T10:00:00+02:00");
}

#[tokio::test]
async fn a_body_is_read_as_people_save_it_or_refused_with_the_place() {
    let served = super::openapi::obedient(super::rest_config("127.0.0.1:0"), primary()).await;
    let saved = served.send("PATCH", "/config", "\u{feff}{\r\n\t\"ttl\": 20\r\n}\r\n").await;
    assert_eq!((saved.status, saved.json()), (200, json!({"ttl": 20})));
    for (body, cause) in [
        (&b"{\n\"ttl\": 20,\n}"[..], "trailing comma at line 3 column 1"),
        (b"{'ttl': 20}", "key must be a string at line 1 column 2"),
        (b"{\n\"a\": \"M\xfcnchen\"}", "in UTF-8: invalid unicode code point at line 2"),
        (b"\xff\xfe{\0}\0", "in UTF-8: expected value at line 1 column 1"),
    ] {
        let length = format!("Content-Length: {}\r\n", body.len());
        let reply = served.ask("PATCH", "/config", &length, body).await;
        assert!(reply.status == 400 && reply.body.contains(cause), "{reply:?}");
    }
    // A restart whose conditions come in chunks is not one without conditions.
    for (body, status) in [(&b"c\r\n{\"role\":\"x\"}\r\n0\r\n\r\n"[..], 400), (b"0\r\n\r\n", 200)] {
        let reply = served.ask("POST", "/restart", "Transfer-Encoding: chunked\r\n", body).await;
        assert_eq!(reply.status, status, "{reply:?}");
    }
}

/// Every route with a mandatory body is tried.
#[tokio::test]
async fn bad_bodies_do_nothing() {
    let mut served = Served::new(replica().with_failsafe_mode()).await;
    for (method, path) in [
        ("PATCH", "/config"),
        ("PUT", "/config"),
        ("POST", "/switchover"),
        ("POST", "/failover"),
        ("POST", "/failsafe"),
        ("POST", "/citus"),
        ("POST", "/mpp"),
    ] {
        assert_eq!(served.ask(method, path, "", b"").await.status, 411, "{path}");
        let chunked = served
            .ask(method, path, "Transfer-Encoding: chunked\r\n", b"2\r\n{}\r\n0\r\n\r\n")
            .await;
        assert!(chunked.body.contains("it needs at least one key"), "{path}: {chunked:?}");
        for body in ["", "{}", "{", "[1,2]", "\"ttl\"", "null", "ttl: 20"] {
            let reply = served.send(method, path, body).await;
            assert_eq!(reply.status, 400, "{path} {body}");
            assert!(reply.body.contains("400 - Bad request syntax or unsupported method."));
        }
        let short = served.ask(method, path, "Content-Length: 5\r\n", b"{\"ttl\": 20}").await;
        assert_eq!(short.status, 400, "{path}");
        let not_utf8 = served.ask(method, path, "Content-Length: 9\r\n", b"{\"a\":\"\xff\"}").await;
        assert_eq!(not_utf8.status, 400, "{path}");
        let large = format!("{{\"a\":\"{}\"}}", "x".repeat(1024 * 1024));
        assert_eq!(served.send(method, path, &large).await.status, 413, "{path}");
    }
    assert!(served.commands.try_recv().is_err(), "nothing was ordered");
}

/// This comes before any access check, for every method and path without a handler.
#[tokio::test]
async fn unknown_paths_are_501() {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication = Some(BasicAuth { username: "u".into(), password: Secret::new("p") });
    config.allowlist = vec!["192.0.2.1".into()];
    let served = Served::with(config, primary()).await;
    for (method, path) in [
        ("POST", "/nosuchpath"),
        ("POST", "/"),
        ("PUT", "/switchover"),
        ("DELETE", "/failover"),
        ("DELETE", "/config"),
        ("PATCH", "/patroni"),
        ("PUT", "/restart"),
        ("DELETE", "/reinitialize"),
        ("patch", "/config"),
        ("TRACE", "/"),
        ("<x>", "/"),
    ] {
        let Some(reply) = served.connect().await.ask(method, path, "", b"").await else {
            panic!("{method} {path}: no answer")
        };
        if method == "<x>" {
            assert_eq!(reply.status, 400, "no token");
            continue;
        }
        assert_eq!(reply.status_line, format!("HTTP/1.1 501 Unsupported method ('{method}')"));
        assert!(reply.body.contains("Server does not support this operation"), "clients match it");
    }
}

fn stored(document: &str, objections: &[&str]) -> ConfigOutcome {
    let objections = objections.iter().map(|text| (*text).to_owned()).collect();
    ConfigOutcome::Stored { document: map(document), objections }
}

#[tokio::test]
async fn the_configuration_is_changed_by_command() {
    let mut served = Served::new(primary()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    for (method, outcome, status, body) in [
        ("PATCH", stored(r#"{"ttl":20,"a":{"b":1}}"#, &[]), 200, r#"{"ttl": 20, "a": {"b": 1}}"#),
        ("PATCH", ConfigOutcome::Missing, 503, "Error code: 503"),
        ("PATCH", ConfigOutcome::Conflict, 409, "Error code: 409"),
        ("PATCH", ConfigOutcome::Failed("the store is gone".into()), 503, "the store is gone"),
        ("PUT", stored(r#"{"ttl":20}"#, &[]), 200, r#"{"ttl": 20}"#),
        ("PUT", ConfigOutcome::Failed("the store is gone".into()), 502, "Error code: 502"),
    ] {
        let (reply, ()) = tokio::join!(served.send(method, "/config", r#"{"ttl": 20}"#), async {
            match commands.recv().await {
                Some(AgentCommand::PatchConfig { document, reply, .. }) if method == "PATCH" => {
                    assert_eq!(document, map(r#"{"ttl": 20}"#));
                    reply.send(outcome).expect("it waits");
                }
                Some(AgentCommand::PutConfig { reply, .. }) if method == "PUT" => {
                    reply.send(outcome).expect("it waits");
                }
                other => panic!("{method}: {other:?}"),
            }
        });
        assert_eq!(reply.status, status);
        assert!(reply.body.contains(body), "{}", reply.body);
    }
    let (reply, ()) = tokio::join!(served.send("PATCH", "/config", r#"{"ttl": 20}"#), async {
        drop(commands.recv().await);
    });
    assert_eq!(reply.status, 503, "the agent went away");
}

/// Invalid settings are stored, and reported in headers that every client can read. A strict node refuses them with a
/// 422 and the reasons.
#[tokio::test]
async fn objections_are_returned() {
    let mut served = Served::new(primary()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let many: Vec<String> = (0..20).map(|n| format!("key{n}: is not \"known\" \u{e4}\n")).collect();
    let objections: Vec<&str> = many.iter().map(String::as_str).collect();
    for (outcome, status) in [
        (stored(r#"{"ttl":20}"#, &objections), 200),
        (ConfigOutcome::Refused(vec!["ttl: is no number".into(), "x: is not known".into()]), 422),
    ] {
        let (reply, ()) = tokio::join!(served.send("PATCH", "/config", r#"{"ttl": 20}"#), async {
            match commands.recv().await {
                Some(AgentCommand::PatchConfig { reply, .. }) => {
                    reply.send(outcome).expect("it waits")
                }
                other => panic!("{other:?}"),
            }
        });
        assert_eq!(reply.status, status);
        let warnings: Vec<_> =
            reply.head.lines().filter(|line| line.starts_with("warning: ")).collect();
        if status == 200 {
            assert_eq!(warnings.len(), 8, "{}", reply.head);
            assert_eq!(warnings[1], "warning: 299 hathi \"key1: is not 'known' ??\"");
        } else {
            assert!(reply.body.contains("ttl: is no number; x: is not known"), "{}", reply.body);
        }
    }
}

#[tokio::test]
async fn commands_reach_the_agent() {
    let mut served = Served::new(replica()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let agent = hathi_tasks::spawn(async move {
        while let Some(command) = commands.recv().await {
            match command {
                AgentCommand::Manual { request, reply } => {
                    let text = format!("{} {:?}", request.switchover, request.failover.candidate);
                    let why = ["b: \"lags\"".to_owned(), "a: down".to_owned()];
                    reply.send(OperatorReply::new(412, text).with_reasons(why)).expect("it waits");
                }
                AgentCommand::DeleteSchedule { reply } => {
                    let text = "no switchover is scheduled";
                    reply.send(OperatorReply::new(404, text)).expect("it waits");
                }
                AgentCommand::Secret { .. } => unreachable!("no route sends it"),
                AgentCommand::Reload { reply } => reply.send(()).expect("it waits"),
                AgentCommand::FreshStatus { .. } => {}
                AgentCommand::PatchConfig { .. }
                | AgentCommand::PutConfig { .. }
                | AgentCommand::CheckConfig { .. }
                | AgentCommand::ReadPageLsns { .. }
                | AgentCommand::ReadUpgradeBundle { .. }
                | AgentCommand::ShowSettings { .. }
                | AgentCommand::ShowProfile { .. }
                | AgentCommand::ShowTransactions { .. }
                | AgentCommand::Citus { .. }
                | AgentCommand::Member { .. } => {
                    panic!("not asked for")
                }
            }
        }
    });
    let reply = served.send("POST", "/switchover", r#"{"leader":"a","candidate":"b"}"#).await;
    assert_eq!((reply.status, reply.body.as_str()), (412, "true Some(MemberName(\"b\"))"));
    assert_eq!(reply.header("content-type"), Some("text/html"));
    // The body is the sentence alone. A client that accepts JSON gets the reasons with it.
    assert_eq!(reply.header("warning"), Some("299 hathi \"b: 'lags'\""));
    let headers = "Accept: application/json\r\nContent-Length: 14\r\n";
    let reply = served.ask("POST", "/switchover", headers, br#"{"leader":"a"}"#).await;
    assert_eq!(reply.header("content-type"), Some("application/json"));
    let expected = json!({"message": "true None", "reasons": ["b: \"lags\"", "a: down"]});
    assert_eq!((reply.status, serde_json::from_str(&reply.body).ok()), (412, Some(expected)));
    let reply = served.send("POST", "/failover/x", r#"{"candidate":"b"}"#).await;
    assert_eq!((reply.status, reply.body.as_str()), (412, "false Some(MemberName(\"b\"))"));
    for (method, path, body, status, text) in [
        ("DELETE", "/switchover", "", 404, "no switchover is scheduled"),
        ("DELETE", "/switchover", "{}", 404, "no switchover is scheduled"),
        ("POST", "/reload", "", 202, "reload scheduled"),
        ("POST", "/reload", r#"{"x":1}"#, 202, "reload scheduled"),
        ("POST", "/sigterm", "", 202, "shutdown scheduled"),
    ] {
        let reply = served.send(method, path, body).await;
        assert_eq!((reply.status, reply.body.as_str()), (status, text), "{method} {path}");
    }
    served.stop();
    drop(served);
    agent.await.expect("the agent's end");
}

/// Mode off, a leader, an invalid call, a standby, and a standby that requests the leader lock itself.
#[tokio::test]
async fn who_accepts_a_failsafe_request() {
    let body = r#"{"name":"a","conn_url":"x","api_url":"http://x/patroni"}"#;
    let off = Served::new(replica()).await;
    for body in [body, "{", ""] {
        assert_eq!(
            off.send("POST", "/failsafe", body).await.status,
            502,
            "the body is not looked at"
        );
    }
    let leader = Served::new(primary().with_failsafe_mode()).await;
    let reply = leader.send("POST", "/failsafe", body).await;
    assert_eq!((reply.status, reply.body.as_str()), (500, "Running as a leader"));
    let follower = Served::new(replica().with_failsafe_mode()).await;
    let reply = follower.send("POST", "/failsafe", r#"{"name":"a"}"#).await;
    assert_eq!(reply.status, 400, "half a call is none");
    let shown = follower.send("GET", "/patroni", "").await;
    assert!(!shown.body.contains("failsafe_mode_is_active"), "{shown:?}");
    let reply = follower.send("POST", "/failsafe", body).await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "Accepted"));
    let lsn = reply.header("lsn").and_then(|lsn| lsn.parse::<u64>().ok());
    assert!(lsn.is_some_and(|lsn| lsn > 0), "{reply:?}");
    let shown = follower.send("GET", "/patroni", "").await;
    assert!(shown.body.contains(r#""failsafe_mode_is_active": true"#), "{shown:?}");
    let racing = replica().with_failsafe_mode();
    assert!(racing.promise_guard.suspend_promises(hathi_dcs::boottime()));
    let reply = Served::new(racing).await.send("POST", "/failsafe", body).await;
    assert!(reply.status == 500 && reply.body != "Accepted", "{reply:?}");
    let holder = Snapshot {
        leader_until: Some(hathi_dcs::boottime().plus(10_000)),
        ..replica().with_failsafe_mode()
    };
    let reply = Served::new(holder).await.send("POST", "/failsafe", body).await;
    assert_eq!((reply.status, reply.body.as_str()), (500, "Holding the leader key"));
}

#[tokio::test]
async fn passwords_are_asked_for() {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication =
        Some(BasicAuth { username: "admin".into(), password: Secret::new("dummy:rest") });
    let served = Served::with(config, primary()).await;
    let right = "Basic YWRtaW46ZHVtbXk6cmVzdA==";
    for (authorization, status, text) in [
        (None, 401, "no auth header received"),
        (Some("Basic YWRtaW46d3Jvbmc="), 401, "not authenticated"),
        (Some("Bearer abc"), 401, "not authenticated"),
        (Some("basic YWRtaW46ZHVtbXk6cmVzdA=="), 401, "not authenticated"),
        (Some("Basic %%%"), 401, "not authenticated"),
        (Some("Basic  YWRtaW46ZHVtbXk6cmVzdA=="), 401, "not authenticated"),
        (Some(right), 202, "shutdown scheduled"),
    ] {
        let header =
            authorization.map(|value| format!("Authorization: {value}\r\n")).unwrap_or_default();
        let reply = served.ask("POST", "/sigterm", &header, b"").await;
        assert_eq!((reply.status, reply.body.as_str()), (status, text), "{authorization:?}");
        let asks = reply.header("www-authenticate");
        assert_eq!(asks, (status == 401).then_some("Basic realm=\"Patroni\""));
    }
    for path in ["/config", "/switchover", "/failover", "/reload", "/failsafe", "/citus", "/mpp"] {
        let method = if path == "/config" { "PATCH" } else { "POST" };
        assert_eq!(served.send(method, path, "{}").await.status, 401, "{path}");
        assert_ne!(served.get(path).await.status, 401, "{path}");
    }
}

#[tokio::test]
async fn addresses_are_checked_first() {
    let reload = async |config: RestConfig, snapshot: Snapshot, path: &str| {
        Served::with(config, snapshot).await.ask("POST", path, "", b"").await
    };
    let allow = |list: &[&str], members: bool| {
        let mut config = rest_config("127.0.0.1:0");
        config.allowlist = list.iter().map(|entry| (*entry).to_owned()).collect();
        config.allowlist_include_members = members;
        config
    };
    for (config, status) in [
        (allow(&["127.0.0.2"], false), 403),
        (allow(&["127.0.0.0/24"], false), 202),
        (allow(&["localhost"], false), 202),
        (allow(&["no-such-host.invalid"], false), 403),
        (allow(&[], false), 202),
        (allow(&[], true), 202),
        (allow(&["127.0.0.2"], true), 202),
    ] {
        let case = format!("{:?} {}", config.allowlist, config.allowlist_include_members);
        let reply = reload(config, primary(), "/sigterm").await;
        assert_eq!(reply.status, status, "{case}");
        if status == 403 {
            assert_eq!(reply.body, "Access is denied");
        }
    }
    let nobody = Snapshot { view: None, known_members: Default::default(), ..primary() };
    assert_eq!(reload(allow(&[], true), nobody.clone(), "/sigterm").await.status, 403);
    assert_eq!(reload(allow(&[], true), nobody.clone(), "/failsafe").await.status, 403);
    assert_eq!(reload(allow(&["127.0.0.2"], true), nobody.clone(), "/failsafe").await.status, 403);
    let record = super::view(&[("failsafe", r#"{"x":"http://127.0.0.1:1/patroni"}"#)]);
    let known_members = nobody.known_members.updated(&record).into();
    let recorded = Snapshot { known_members, ..nobody };
    assert_eq!(
        reload(allow(&["127.0.0.2"], true), recorded, "/failsafe").await.status,
        502,
        "let through"
    );
    let mut both = allow(&["127.0.0.2"], false);
    both.authentication = Some(BasicAuth { username: "u".into(), password: Secret::new("p") });
    assert_eq!(reload(both, primary(), "/sigterm").await.status, 403);
}

/// A client of a dual-stack socket is an IPv4 client.
#[tokio::test]
async fn mapped_addresses_are_unmapped() {
    let mut config = rest_config("*:0");
    config.allowlist = vec!["127.0.0.1".into()];
    let mut served = Served::with(config, primary()).await;
    served.address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    assert_eq!(served.ask("POST", "/sigterm", "", b"").await.status, 202);
}

/// A client that is refused while it is still sending sees the answer, not a reset.
#[tokio::test]
async fn refusals_have_a_reason() {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication = Some(BasicAuth { username: "u".into(), password: Secret::new("p") });
    let served = Served::with(config, primary()).await;
    let body = format!("{{\"a\":\"{}\"}}", "x".repeat(900_000));
    for _ in 0..5 {
        let reply = served.send("PATCH", "/config", &body).await;
        assert_eq!((reply.status, reply.body.as_str()), (401, "no auth header received"));
    }
}

proptest! {
    #[test]
    fn no_body_panics(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
        let _ = crate::routes::write_request::parse(&bytes);
    }

    #[test]
    fn no_request_panics(
        switchover: bool,
        paused: bool,
        leader in r#"("[ab]?"|null|7|\{\}|\[1\]|false)"#,
        candidate in r#"("[ab]?"|null|7|true)"#,
        at in r#"(".{0,12}"|"20[0-9]{2}-[0-9]{2}-[0-9]{2}[ T][0-9:]{4,8}[Z+0-9:]{0,6}"|null|7)"#,
    ) {
        let text = format!(r#"{{"leader": {leader}, "candidate": {candidate}, "scheduled_at": {at}}}"#);
        if let Ok(body) = crate::routes::write_request::parse(text.as_bytes()) {
            let _ = parse(switchover, &body, paused, now());
        }
    }
}

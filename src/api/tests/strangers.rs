//! What a stranger on the network, or a page in an operator's browser, gets from the API.

use super::{Served, primary, replica, rest_config, view};
use hathi_dcs::boottime;
use hathi_model::ports::Promises;
use serde_json::json;

#[tokio::test]
async fn no_answer_is_active_in_a_browser() {
    let mut config = rest_config("127.0.0.1:0");
    let served = Served::with(config.clone(), primary()).await;
    let policy = "content-security-policy: default-src 'none'; sandbox";
    for (method, target) in [
        ("GET", "/events?select=%3Cb%3Ex"),
        ("GET", "/primary"),
        ("GET", "/cluster"),
        ("GET", "/metrics"),
        ("GET", "/failsafe"),
        ("POST", "/sigterm"),
        ("POST", "/config"),
    ] {
        let reply = served.ask(method, target, "", b"").await;
        assert!(reply.head.contains(policy), "{target}: {}", reply.head);
        assert_eq!(reply.header("x-content-type-options"), Some("nosniff"), "{target}");
    }
    let quoted = served.get("/events?select=%3Cb%3Ex").await;
    assert!(quoted.body.contains("<b>"), "{quoted:?}");
    assert_eq!(quoted.header("content-type"), Some("text/plain"));
    assert!(!served.get("/ui").await.head.contains(policy), "the page has a policy of its own");

    config.http_extra_headers = vec![("Content-Security-Policy".into(), "img-src *".into())];
    let head = Served::with(config, primary()).await.get("/primary").await.head;
    assert!(head.contains(policy) && head.contains("img-src *"), "{head}");
}

#[tokio::test]
async fn other_pages_change_nothing() {
    let served = Served::new(primary()).await;
    for (headers, status) in [
        ("", 202),
        ("Sec-Fetch-Site: same-origin\r\nOrigin: https://x\r\n", 202),
        ("Sec-Fetch-Site: none\r\n", 202),
        ("Sec-Fetch-Site: cross-site\r\n", 403),
        ("Sec-Fetch-Site: same-site\r\n", 403),
        ("Origin: http://other.test\r\n", 403),
        ("Origin: http://x\r\n", 403),
        ("Origin: null\r\n", 403),
    ] {
        assert_eq!(served.ask("POST", "/sigterm", headers, b"").await.status, status, "{headers}");
        assert_eq!(served.ask("GET", "/primary", headers, b"").await.status, 200, "{headers}");
    }
}

#[tokio::test]
async fn a_query_has_a_limit() {
    let served = Served::new(primary()).await;
    let target = |length: usize| format!("/primary?x={}", "y".repeat(length - 2));
    assert_eq!(served.get(&target(8192)).await.status, 200);
    assert_eq!(served.get(&target(8193)).await.status, 414);
}

/// The promise lasts no longer than a known `ttl`, and has the addresses of the DCS.
#[tokio::test]
async fn a_promise_goes_to_a_known_member_only() {
    let map = r#"{"a": "http://127.0.0.1:11/patroni", "c": "http://127.0.0.1:13/patroni"}"#;
    let stored = Some("postgres://127.0.0.1:1/postgres");
    for (name, ttl, conn_url) in [
        ("a", json!(45), stored),
        ("a", json!(null), stored),
        ("c", json!(5), Some("")),
        ("a", json!(46), None),
        ("b", json!(20), None),
        ("z", json!(20), None),
    ] {
        // The member records have expired, then the DCS has lost the rest, and then it has stopped answering.
        let mut snapshot = replica();
        snapshot.apply(&super::map(r#"{"failsafe_mode": true, "ttl": 45}"#));
        snapshot.apply(&super::map(r#"{"failsafe_mode": true, "ttl": 25}"#));
        for keys in [&[("leader", "a"), ("failsafe", map)][..], &[]] {
            snapshot.set_view(Some((view(keys), boottime())), boottime());
        }
        snapshot.set_view(None, boottime());
        let promises = snapshot.promise_guard.clone();
        let body = json!({"name": name, "ttl": ttl, "conn_url": "postgres://other", "api_url": "http://other"});
        let reply = Served::new(snapshot).await.send("POST", "/failsafe", &body.to_string()).await;
        assert_eq!(reply.body == "Accepted", conn_url.is_some(), "{body}: {reply:?}");
        let call = promises.current_promise(boottime()).map(|promise| promise.call);
        assert_eq!(call.as_ref().map(|call| call.conn_url.as_str()), conn_url, "{body}");
        assert!(call.is_none_or(|call| call.api_url.starts_with("http://127.0.0.1:")), "{body}");
    }
}

#[test]
fn a_view_with_a_leader_removes_members() {
    let known = replica().known_members.updated(&view(&[("leader", "c"), ("members/c", "{}")]));
    assert_eq!(known.0.keys().map(|name| name.as_str()).collect::<Vec<_>>(), ["c"]);
}

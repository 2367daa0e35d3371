//! What a stranger on the network, or a page in an operator's browser, gets from the API.

use super::{Served, primary, rest_config};

/// Proves REST-550.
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

/// Proves REST-551.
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

/// Proves REST-553.
#[tokio::test]
async fn a_query_has_a_limit() {
    let served = Served::new(primary()).await;
    let target = |length: usize| format!("/primary?x={}", "y".repeat(length - 2));
    assert_eq!(served.get(&target(8192)).await.status, 200);
    assert_eq!(served.get(&target(8193)).await.status, 414);
}

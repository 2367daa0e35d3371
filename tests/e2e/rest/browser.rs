//! The page of `/ui` in a real browser (Debian's headless Chromium), with a live cluster.
//! `HATHI_SCREENSHOTS=docs/ui` saves the pictures there.

use super::options;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::{Cluster, Store};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const BROWSER: &str = "/usr/bin/chromium-headless-shell";
const LOAD_LIMIT: Duration = Duration::from_secs(600);

/// Loads the page once and returns Chromium's output. (`?still` disables the event stream, because a headless
/// browser would wait for its end.)
async fn load_page(page: SocketAddr, profile: &Path, more: &[String]) -> String {
    assert!(Path::new(BROWSER).exists(), "{BROWSER} is not there: run scripts/setup");
    let mut command = Command::new(BROWSER);
    command
        .args(["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"])
        .args(["--no-first-run", "--disable-background-networking", "--virtual-time-budget=8000"])
        // The browser does not know the authority of the cluster.
        .arg("--ignore-certificate-errors")
        .arg(format!("--user-data-dir={}", profile.display()))
        .args(more)
        .arg(format!("https://{page}/ui?still"))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let out = tokio::time::timeout(LOAD_LIMIT, command.output()).await;
    let out = out.unwrap_or_else(|_| panic!("{more:?}: no end")).expect("Chromium runs");
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(out.status.success(), "{more:?}: {said}");
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// The page shows the members with their roles and states, the pending switchover, the last decisions with their
/// reasons, and the timelines; light, dark, and on a telephone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_the_cluster() {
    let cluster = Cluster::start(options(Store::Raft)).await;
    let ready = || cluster.wait("standbys that may take over", || looks_ready(&cluster));
    let old = ready().await;
    let new = (old + 1) % 3;
    let names: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    let order = json!({"leader": names[old], "candidate": names[new]});
    cluster.switch_over(old, order).await;
    assert_eq!(ready().await, new);
    let work = tempfile::tempdir().expect("a directory");
    let page = cluster.nodes[new].rest();
    for paused in [true, false] {
        cluster.send(new, "PATCH", "/config", json!({"pause": paused})).await.expect("an answer");
        cluster.decides_in_pause(new, paused).await;
    }
    let dom = load_page(page, work.path(), &["--dump-dom".to_owned()]).await;
    let newest = dom.split_once(r#"id="decisions""#).and_then(|(_, it)| it.split("<tr>").nth(2));
    assert!(newest.is_some_and(|row| !row.contains("PAUSE")), "{dom}");
    assert_eq!(ready().await, new);
    let at = (chrono::Utc::now() + chrono::TimeDelta::hours(8)).to_rfc3339();
    let later = json!({"leader": names[new], "candidate": names[old], "scheduled_at": at});
    let answer = cluster.send(old, "POST", "/switchover", later).await.expect("an answer");
    assert_eq!(answer.status, 202, "{}", answer.body);
    // Only the member that answered shows it at once.
    let is_scheduled = || async {
        let shown = cluster.get(new, "/cluster").await?.body;
        if shown.contains("scheduled_switchover") { Ok(()) } else { Err(shown) }
    };
    cluster.wait("the schedule in the leader's view", is_scheduled).await;

    let dom = load_page(page, work.path(), &["--dump-dom".to_owned()]).await;
    for shown in names.iter().copied().chain([
        "as of ",
        "leader",
        "streaming",
        "switchover at",
        "timeline 2",
        "promote",
        "acquired the leader key",
    ]) {
        assert!(dom.contains(shown), "{shown} is not on the page:\n{dom}\n{}", cluster.report());
    }
    assert!(!dom.contains("HA-"), "the page has a rule's number:\n{dom}");
    let kept = std::env::var_os("HATHI_SCREENSHOTS").map(PathBuf::from);
    let dir = kept.unwrap_or_else(|| work.path().to_owned());
    std::fs::create_dir_all(&dir).expect("a directory");
    let dir = dir.canonicalize().expect("a directory");
    for (name, size, scheme) in
        [("light", "1280,1000", 1), ("dark", "1280,1000", 0), ("phone", "390,1500", 0)]
    {
        let file = dir.join(format!("{name}.png"));
        let arguments = [
            format!("--screenshot={}", file.display()),
            format!("--window-size={size}"),
            format!("--blink-settings=preferredColorScheme={scheme}"),
        ];
        load_page(page, work.path(), &arguments).await;
        let bytes = std::fs::read(&file).expect("a picture");
        assert!(bytes.starts_with(b"\x89PNG") && bytes.len() > 10_000, "{name}: {}", bytes.len());
    }
}

//! A live agent compared with its own description. schemathesis sends requests that the description allows
//! and others that it forbids. Every answer must have a described status, type and form.

use super::options;
use hathi_test_support::{Cluster, Store, etcd, rest};
use serde_json::json;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Time limit of the whole run.
const TIME_LIMIT: Duration = Duration::from_secs(1200);

/// A live agent gives no undescribed status (no 500 except for the two that Patroni's
/// clients know) and no answer of another form. Afterwards the agent is the leader as before. Commands are
/// real: some of them restart PostgreSQL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_answers_as_described() {
    let program = etcd::cache_dir().join("schemathesis-4.32.5/bin/schemathesis");
    assert!(program.exists(), "{} is not there: run scripts/setup", program.display());
    let mut options = options(Store::Raft);
    options.nodes = 1;
    // Invalid settings are refused. Otherwise the agent would apply them, as it should.
    options.local = json!({"restapi": {"strict_config": true}});
    let cluster = Cluster::start(options).await;
    let url = format!("https://{}", cluster.nodes[0].rest());
    let work = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(program);
    command
        .current_dir(work.path())
        // One worker: with two, schemathesis itself sometimes fails.
        .args(["run", &format!("{url}/openapi.json"), "--url", &url, "--no-color"])
        .args(["--auth", &format!("{}:{}", rest::USER, rest::PASSWORD), "--tls-verify"])
        .args(cluster.nodes[0].authority())
        .args(["--phases", "examples,coverage,fuzzing", "--max-examples", "15", "--workers", "1"])
        .args(["--generation-deterministic"])
        .args(["--request-timeout", "240", "--continue-on-failure", "--warnings", "off"])
        .args(["--suppress-health-check", "all"])
        // This stream has no end, and tests of its own.
        .args(["--exclude-path", "/events"])
        .args([
            "--checks",
            "status_code_conformance,content_type_conformance,response_headers_conformance,\
             response_schema_conformance",
        ])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let run = tokio::time::timeout(TIME_LIMIT, command.output());
    let out = match run.await {
        Ok(out) => out.expect("schemathesis runs"),
        Err(_) => panic!("no end in {TIME_LIMIT:?}\n{}", cluster.report()),
    };
    let said = String::from_utf8_lossy(&out.stdout);
    let more = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{said}\n{more}\n{}", cluster.report());
    assert_eq!(cluster.healthy().await, 0, "it leads as before\n{}", cluster.report());
}

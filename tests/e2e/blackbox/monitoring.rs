//! Compares the metrics reference, the alert rules and the Grafana board with what real members serve.
//! `scripts/book --update` writes the reference.

use super::options;
use super::problems::{ready, set_mode};
use hathi_test_support::{Cluster, ClusterOptions, Store, etcd::cache_dir, yaml};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const HEAD: &str = "| Metric | Type | Meaning |\n|---|---|---|\n";
/// The help texts that are Patroni's get the words of the book.
const WORDS: [(&str, &str); 6] = [
    ("Value is ", ""),
    ("node", "member"),
    ("Postgres ", "PostgreSQL "),
    ("DCS", "the store"),
    ("a replica", "a standby"),
    (" by Patroni", ""),
];

fn document(path: &str) -> PathBuf {
    crate::checkout().join("docs").join(path)
}

/// Returns the metrics of node `i`, when they have this text.
async fn scrape(cluster: &Cluster, i: usize, text: &str) -> String {
    let probe = || async {
        let page = cluster.get(i, "/metrics").await?.body;
        if page.contains(text) { Ok(page) } else { Err(page) }
    };
    cluster.wait(text, probe).await
}

/// The last value of each series.
fn samples(pages: &str) -> BTreeMap<&str, &str> {
    let lines = pages.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.rsplit_once(' ')).collect()
}

#[derive(Default)]
struct Metric<'a> {
    kind: &'a str,
    help: String,
    labels: BTreeSet<&'a str>,
}

/// Returns the rows of the table of metrics.
fn reference(pages: &str) -> String {
    let mut metrics: BTreeMap<&str, Metric<'_>> = BTreeMap::new();
    let mut name = "";
    for line in pages.lines() {
        let after = |prefix| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        name = after("# HELP ").map_or(name, |(name, _)| name);
        let metric = metrics.entry(name).or_default();
        if let Some((_, help)) = after("# HELP ") {
            metric.help = help.to_owned();
        } else if let Some((_, kind)) = after("# TYPE ") {
            metric.kind = kind;
        } else if let Some(comment) = line.strip_prefix('#') {
            metric.help += comment;
        } else {
            let labels = line.split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
            metric.labels.extend(labels.filter(|label| !["scope", "name", "le"].contains(label)));
        }
    }
    let row = |(name, Metric { kind, help, labels }): (&str, Metric<'_>)| {
        let labels = Vec::from_iter(labels).join(",");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        let help = WORDS.iter().fold(help, |help, (old, new)| help.replace(old, new));
        format!("| `{name}{labels}` | {kind} | {help} |\n")
    };
    metrics.into_iter().map(row).collect()
}

/// Checks with promtool that each query has a result, if the members serve these pages for two hours.
fn has_results(cluster: &Cluster, pages: &str, queries: &[String]) {
    let series = samples(pages).into_iter();
    let series =
        series.map(|(name, value)| json!({"series": name, "values": format!("{value}x120")}));
    let queries = queries.iter().map(|query| {
        json!({"expr": format!("group({query})"), "eval_time": "2h", "exp_samples": [{"labels": "{}", "value": 1}]})
    });
    let test = json!({
        "rule_files": [document("monitoring/alerts.yml")],
        "tests": [{"interval": "1m", "input_series": Value::from_iter(series), "promql_expr_test": Value::from_iter(queries)}],
    });
    let file = cluster.dir().join("promtool.yml");
    fs::write(&file, test.to_string()).expect("a file");
    let mut promtool = Command::new(cache_dir().join("clients/usr/bin/promtool"));
    let output = promtool.args(["test", "rules"]).arg(file).output().expect("see scripts/setup");
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_book_describes_the_metrics_that_members_serve() {
    let mut options = options(Store::Etcd { members: 1 });
    options.nodes = 2;
    let mut cluster = Cluster::start(options).await;
    let leader = ready(&cluster).await;
    let standby = 1 - leader;
    let is_on = |metric: &str, i: usize| {
        format!("{metric}{{scope=\"{}\",name=\"{}\"}} 1", yaml::SCOPE, cluster.nodes[i].name)
    };
    let mut pages = scrape(&cluster, leader, &is_on("patroni_primary", leader)).await;
    pages += &scrape(&cluster, standby, &is_on("patroni_postgres_streaming", standby)).await;
    pages += &scrape(&cluster, leader, "hathi_wraparound_age{").await;
    has_results(&cluster, &pages, &["absent(ALERTS{severity='critical'})".to_owned()]);

    // Some series exist only after a fault.
    set_mode(&cluster.nodes[standby].data(), 0);
    let problem = scrape(&cluster, standby, "kind=\"data_directory\"").await;
    set_mode(&cluster.nodes[standby].data(), 0o700);
    cluster.kill_store();
    let pages = problem + &scrape(&cluster, leader, "hathi_dcs_errors_total{").await + &pages;

    let with_backups = ClusterOptions { has_backups: true, ..super::options(Store::Raft) };
    let mut embedded = Cluster::start(with_backups).await;
    let leader = ready(&embedded).await;
    scrape(&embedded, leader, "setting=\"restapi.certfile\"").await;
    scrape(&embedded, leader, "hathi_backup_max_age_seconds{").await;
    scrape(&embedded, leader, "hathi_backup_restore_seconds{").await;
    scrape(&embedded, leader, "hathi_restorable_from_timestamp_seconds{").await;
    let at_risk = "ALERTS{alertname='HathiStoreAtRisk'}";
    has_results(
        &embedded,
        &scrape(&embedded, leader, "hathi_dcs_voters{").await,
        &[format!("absent({at_risk})")],
    );
    embedded.kill_node((leader + 1) % 3);
    let degraded = scrape(&embedded, leader, "kind=\"dcs_voters\"").await;
    has_results(&embedded, &degraded, &[at_risk.to_owned()]);
    let pages = degraded + &pages;

    let file = document("rest-api.md");
    let old = fs::read_to_string(&file).expect("the page");
    let before = old.split_once(HEAD).expect("the table of metrics, which ends the page").0;
    let page = format!("{before}{HEAD}{}", reference(&pages));
    if std::env::var_os("UPDATE_BOOK").is_some() {
        fs::write(&file, &page).expect("the page can be written");
    }
    assert_eq!(fs::read_to_string(file).ok(), Some(page), "stale: scripts/book --update");

    let read = |name| fs::read_to_string(document(name)).expect(name);
    let (rules, board) = (read("monitoring/alerts.yml"), read("monitoring/grafana.json"));
    for word in [&rules, &board].iter().flat_map(|text| text.split(is_no_part_of_name)) {
        let is_metric = word.starts_with("hathi_") || word.starts_with("patroni_");
        assert!(!is_metric || pages.contains(&format!("\n{word}{{")), "no member serves {word}");
    }

    let board = board.replace("$scope", yaml::SCOPE).replace("$__rate_interval", "5m");
    let board: Value = serde_json::from_str(&board).expect("JSON");
    let panels = board["panels"].as_array().expect("panels").iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let mut queries = vec!["ALERTS{alertname='HathiProblem',kind='data_directory'}".to_owned()];
    queries.extend(targets.map(|target| target["expr"].as_str().expect("a query").to_owned()));
    has_results(&cluster, &pages, &queries);
}

fn is_no_part_of_name(char: char) -> bool {
    !char.is_alphanumeric() && char != '_'
}

//! Operators' commands: the time from the start of the program to its end, for `hathi ctl` and patronictl in turn, on
//! the same cluster.

use crate::measure::percent_of_core;
use crate::table::median;
use crate::{CONTENDERS, hathi_binary, options};
use base64::prelude::{BASE64_STANDARD, Engine};
use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::process::Process;
use hathi_test_support::yaml::SCOPE;
use hathi_test_support::{Agent, Cluster, Store, osuser, sql};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How often each program runs a command in each round.
const CALLS: usize = 5;
/// The commands of both programs that wait for no work of PostgreSQL. `;` separates a command from the one that undoes it.
const SHARED_COMMANDS: [&str; 12] = [
    "list",
    "list -f json",
    "topology",
    "version hathi-test",
    "history",
    "show-config",
    "dsn",
    "query -U postgres -c SELECT",
    "reload hathi-test --force",
    "flush hathi-test restart --force",
    "pause; resume",
    "edit-config --force -s ttl=31; edit-config --force -s ttl=30",
];
const OWN_COMMANDS: [&str; 4] = ["health", "explain", "wait leader", "doctor"];
/// How long `top` is watched.
const TOP_DURATION: Duration = Duration::from_secs(20);

/// Measures both programs and prints their medians.
pub async fn compare(rounds: usize) {
    let hathi = hathi_binary();
    let is_ours = |one: &&crate::Contender| one.agent == Agent::Hathi && one.store != Store::Raft;
    let contender = CONTENDERS.iter().find(is_ours).expect("hathi on etcd");
    eprintln!("hathi ctl, patronictl: bootstrap");
    let cluster = Cluster::start(options(*contender, &hathi)).await;
    println!("\nmedians of {} calls, in ms", rounds * CALLS);
    println!("{:44}{:>14}{:>14}{:>10}", "", "hathi ctl", "patronictl", "ratio");
    for line in SHARED_COMMANDS {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        // The first call of each warms the caches.
        for call in 0..=rounds * CALLS {
            for (program, first, times) in [
                (cluster.hathi(), Some("ctl"), &mut ours),
                (patroni_bin("patronictl").as_path(), None, &mut theirs),
            ] {
                let each: Vec<f64> = line
                    .split("; ")
                    .map(|line| milliseconds(&cluster, program, first, line))
                    .collect();
                if call > 0 {
                    times.extend(each);
                }
            }
        }
        let (ours, theirs) = (median(&ours), median(&theirs));
        let name = line.split(" --force").next().unwrap_or(line);
        println!("{name:44}{ours:>14.1}{theirs:>14.1}{:>10.1}", theirs / ours);
    }
    for line in OWN_COMMANDS {
        let times: Vec<f64> = (0..rounds * CALLS)
            .map(|_| milliseconds(&cluster, cluster.hathi(), Some("ctl"), line))
            .collect();
        println!("{line:44}{:>14.1}", median(&times));
    }
    println!("{:44}{:>14.2}", "top, % of a core", percent_of_top(&cluster).await);
}

/// Measures `clusters` beside `patronictl list`, on copies of the records of a real cluster.
pub async fn compare_clusters(rounds: usize) {
    const COUNT: usize = 200;
    let is_ours = |one: &&crate::Contender| one.agent == Agent::Hathi && one.store != Store::Raft;
    let cluster = Cluster::start(options(
        *CONTENDERS.iter().find(is_ours).expect("hathi on etcd"),
        &hathi_binary(),
    ))
    .await;
    let etcd = cluster.etcd.as_ref().expect("etcd");
    let mut names = vec![SCOPE.to_owned()];
    names.extend((1..COUNT).map(|n| format!("copy{n}")));
    let members = cluster.nodes.iter().map(|node| format!("members/{}", node.name));
    for key in members
        .chain(["leader", "initialize", "config", "status", "sync", "history"].map(String::from))
    {
        let Some(value) = etcd.value(&format!("/service/{SCOPE}/{key}")) else { continue };
        for name in &names[1..] {
            let [key, value] =
                [&format!("/service/{name}/{key}"), &value].map(|it| BASE64_STANDARD.encode(it));
            etcd.gateway("kv/put", &serde_json::json!({"key": key, "value": value}))
                .await
                .expect("a copy");
        }
    }
    let (_, said) = cluster.run_ctl(0, "clusters").await;
    assert_eq!(said.matches(" healthy ").count(), COUNT, "{said}");
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        ours.push(milliseconds(&cluster, cluster.hathi(), Some("ctl"), "clusters"));
        theirs.push(milliseconds(
            &cluster,
            &patroni_bin("patronictl"),
            None,
            &format!("list {}", names.join(" ")),
        ));
    }
    let (ours, theirs) = (median(&ours), median(&theirs));
    println!(
        "{COUNT} clusters, medians: hathi ctl {ours:.0} ms, patronictl {theirs:.0} ms, ratio {:.1}",
        theirs / ours
    );
}

/// Runs `top` in a terminal of `script`, and measures it after its first picture.
async fn percent_of_top(cluster: &Cluster) -> f64 {
    let (screen, pid_file) = (cluster.dir().join("screen"), cluster.dir().join("top.pid"));
    let top = format!(
        "stty cols 80 rows 24; echo $$ >top.pid; exec {} ctl -c {} top",
        cluster.hathi().display(),
        cluster.nodes[0].yaml().display()
    );
    let mut command = Command::new("script");
    command.args(["-qc", &top, "/dev/null"]).env("TERM", "xterm").current_dir(cluster.dir());
    let _terminal =
        Process::start_by(command, &screen, |command| command.stdin(Stdio::piped()).spawn());
    let is_drawn = || async {
        let shown = std::fs::read_to_string(&screen).map_err(|why| why.to_string())?;
        if shown.contains("streaming") { Ok(()) } else { Err(shown) }
    };
    cluster.wait("the first picture", is_drawn).await;
    let pid = std::fs::read_to_string(pid_file).expect("the file").trim().parse().expect("a pid");
    percent_of_core(&[pid], TOP_DURATION).await
}

/// Runs one command with the first node's file, and returns its duration.
pub fn milliseconds(cluster: &Cluster, program: &Path, first: Option<&str>, line: &str) -> f64 {
    let mut command = Command::new(program);
    command.args(first).arg("-c").arg(cluster.nodes[0].yaml()).args(line.split(' '));
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("LANG", "C.UTF-8")
        .env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
    command.env("HOME", cluster.dir()).current_dir(cluster.dir()).stdout(Stdio::null());
    let started = Instant::now();
    let status = osuser::as_server(&mut command).status().expect("the program starts");
    // The exit code of doctor tells its findings, such as `fsync = off`.
    assert!(status.success() || line == "doctor", "{program:?} {line:?}: {status}");
    started.elapsed().as_secs_f64() * 1e3
}

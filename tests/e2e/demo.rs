//! `hathi demo` as a newcomer uses it in a terminal, and `--json` as a program uses it.

use hathi_test_support::process::{alive, belonging_to, none_belongs_to, signal_pid};
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{rest, sql, wait};
use rustix::process::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

struct Demo {
    child: Child,
    document: Value,
}

impl Demo {
    /// Starts the demo and reads its document.
    fn start(args: &[&str]) -> Self {
        let mut command = Command::new(crate::hathi());
        command.args(["demo", "--json"]).args(args).stdin(Stdio::null());
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the demo starts");
        let out = child.stdout.take().expect("its output");
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line).expect("its first line");
        let document = serde_json::from_str(&line).unwrap_or_else(|e| panic!("{e}: {line:?}"));
        Self { child, document }
    }

    fn members(&self) -> &[Value] {
        self.document["members"].as_array().expect("members")
    }

    fn directory(&self) -> &Path {
        Path::new(self.document["directory"].as_str().expect("a directory"))
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        let started = Instant::now();
        while started.elapsed() < PATIENCE {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        None
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            signal_pid(self.child.id(), Signal::TERM);
            if self.ended().is_none() {
                let _ = self.child.kill();
                let _ = self.child.wait();
            }
        }
        belonging_to(self.directory()).into_iter().for_each(|pid| signal_pid(pid, Signal::KILL));
        let _ = std::fs::remove_dir_all(self.directory());
    }
}

fn number(value: &Value) -> u32 {
    value.as_u64().and_then(|n| u32::try_from(n).ok()).unwrap_or_else(|| panic!("{value}"))
}

fn port(member: &Value, which: &str) -> u16 {
    u16::try_from(number(&member[which]["port"])).expect("a port")
}

async fn select(demo: &Demo, member: &Value, statement: &str) -> Result<String, String> {
    let password = demo.document["credentials"]["superuser"]["password"].as_str();
    let within = Duration::from_secs(60);
    let port = port(member, "postgresql");
    let session = sql::connect_with(port, password.expect("a password"), within).await?;
    let rows = session.rows(statement, within).await?;
    rows.into_iter().flatten().flatten().next().ok_or_else(|| "no row".to_owned())
}

/// The only member that answers 200 on /primary.
async fn leader(demo: &Demo) -> Result<String, String> {
    let mut leaders = Vec::new();
    for member in demo.members() {
        let answer = rest::get(port(member, "rest"), "/primary").await;
        if answer.is_ok_and(|a| a.status == 200) {
            leaders.push(member["name"].as_str().unwrap_or_default().to_owned());
        }
    }
    match leaders.as_slice() {
        [one] => Ok(one.clone()),
        _ => Err(format!("leaders: {leaders:?}")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_cluster_recovers_from_failures() {
    let mut demo = Demo::start(&["--nodes", "3", "--haproxy"]);
    assert_eq!(demo.members().len(), 3);
    let first = demo.document["leader"].as_str().expect("a leader").to_owned();
    for member in demo.members() {
        let name = member["name"].as_str().expect("a name");
        assert!(alive(number(&member["agent_pid"])), "{member}");
        assert!(alive(number(&member["postmaster_pid"])), "{member}");
        let recovers = select(&demo, member, "SELECT pg_is_in_recovery()").await;
        assert_eq!(recovers.as_deref(), Ok(if name == first { "f" } else { "t" }), "{member}");
        let status = rest::get(port(member, "rest"), "/patroni").await.expect("an answer").json();
        assert_eq!(status["patroni"]["name"], name);
    }
    assert_eq!(leader(&demo).await.as_deref(), Ok(first.as_str()));

    let api = demo.members()[0]["rest"]["url"].as_str().expect("a URL").to_owned();
    let armed = wait::until("fast failover is armed", || async {
        let list =
            Command::new(crate::hathi()).args(["ctl", "--api-url", api.as_str(), "list"]).output();
        let shown = String::from_utf8_lossy(&list.expect("ctl runs").stdout).into_owned();
        if shown.contains(" Fast failover: on, armed\n") { Ok(()) } else { Err(shown) }
    });
    armed.await.unwrap_or_else(|e| panic!("{e}"));

    // A primary that hangs is replaced, and its agent stays.
    let old = demo.members().iter().find(|m| m["name"] == first.as_str()).expect("it").clone();
    let postmaster = number(&old["postmaster_pid"]);
    signal_pid(postmaster, Signal::STOP);
    for child in hathi_process::children(postmaster.cast_signed()) {
        hathi_process::kill(child, Signal::STOP);
    }
    let taken = wait::until("another leads", || async {
        let now = leader(&demo).await?;
        if now == first { Err(format!("{now} still leads")) } else { Ok(()) }
    });
    taken.await.unwrap_or_else(|e| panic!("{e}"));

    // The demo's client goes on through HAProxy.
    let balancer = serde_json::json!({"postgresql": demo.document["haproxy"]});
    let mut writes = "0".to_owned();
    for _ in 0..2 {
        let more = format!("SELECT writes FROM demo_writes WHERE writes > {writes}");
        let seen = wait::until("more writes", || select(&demo, &balancer, &more)).await;
        writes = seen.unwrap_or_else(|e| panic!("{e}"));
    }

    // A killed agent is started again.
    let agent = number(&old["agent_pid"]);
    signal_pid(agent, Signal::KILL);
    let back = wait::until("the agent is started again", || async {
        if alive(agent) {
            return Err("it lives on".to_owned());
        }
        rest::get(port(&old, "rest"), "/patroni").await.map(drop)
    });
    back.await.unwrap_or_else(|e| panic!("{e}"));

    signal_pid(demo.child.id(), Signal::TERM);
    let status = demo.ended().expect("the demo ends");
    assert!(status.success(), "{status}");
    none_belongs_to(demo.directory()).await.expect("nothing goes on");
    assert!(!demo.directory().exists(), "its directory is still there");
}

/// A tmux server with the demo in 80 columns and 24 lines. Its end stops the demo by SIGHUP.
struct Terminal(tempfile::TempDir);

impl Terminal {
    fn tmux(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("tmux");
        command.args(["-u", "-f", "/dev/null", "-S"]).arg(self.0.path().join("socket"));
        let output = command.args(arguments).output().expect("tmux (scripts/setup installs it)");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits for a screen that `find` accepts. It gets the words with one space between them.
    async fn finds<T>(&self, what: &str, find: impl Fn(&str) -> Option<T>) -> T {
        let found = wait::until(what, || async {
            let screen = self.tmux(&["capture-pane", "-p"]);
            find(&Vec::from_iter(screen.split_whitespace()).join(" ")).ok_or(screen)
        });
        found.await.unwrap_or_else(|e| panic!("{e}"))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

#[tokio::test]
async fn a_key_hangs_or_kills_the_primary_and_the_events_tell_of_it() {
    let terminal = Terminal(tempfile::tempdir().expect("a directory"));
    let start = ["new-session", "-dP", "-F", "#{pane_pid}", "-x", "80", "-y", "24"];
    let pid = terminal.tmux(&[&start[..], &[crate::hathi(), "demo"]].concat());
    for key in ["h", "k"] {
        let leader = |screen: &str| {
            let before = screen.split_once(" leads, all others stream fast failover armed")?.0;
            before.rsplit(' ').next().map(str::to_owned)
        };
        let old = terminal.finds("a whole cluster", leader).await;
        terminal.tmux(&["send-keys", key]);
        let is_told = |screen: &str| {
            // The newest entry comes first, and begins with its time.
            let entries = screen.split_once("hathi ctl events ")?.1;
            let (newest, rest) = entries.split_once(" took over; writes stopped for ")?;
            let (newest, successor) = newest.rsplit_once("; ")?;
            let is_whole = rest.split_once("; ")?.1.starts_with("no confirmed commit was lost");
            (newest.contains(&old) && successor != old && is_whole).then_some(())
        };
        terminal.finds("the event of the failover", is_told).await;
    }
    terminal.tmux(&["send-keys", "q"]);
    let pid = pid.trim().parse().expect("the pid of the demo");
    let ended = wait::until("the end of the demo", || async {
        if alive(pid) { Err("it runs".to_owned()) } else { Ok(()) }
    });
    ended.await.unwrap_or_else(|e| panic!("{e}"));
}

#[tokio::test]
async fn a_closed_terminal_leaves_no_server() {
    let terminal = Terminal(tempfile::tempdir().expect("a directory"));
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path();
    let demo = [crate::hathi(), "demo", "--nodes", "1", "--dir", dir.to_str().expect("UTF-8")];
    terminal.tmux(&[&["new-session", "-d"], &demo[..]].concat());
    terminal.finds("a leader", |screen| screen.contains(" leads").then_some(())).await;
    drop(terminal);
    none_belongs_to(dir).await.expect("nothing goes on");
}

#[test]
fn an_obstacle_is_reported_in_one_line() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("mine"), "mine").expect("a file");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("an address").port().to_string();
    let path = dir.path().to_str().expect("UTF-8").to_owned();
    let cases: [(&[&str], &str); 3] = [
        (&["--dir", &path], "not empty"),
        (&["--bin-dir", &path], "--bin-dir"),
        (&["--port-base", &port], &port),
    ];
    for (args, word) in cases {
        let mut command = Command::new(crate::hathi());
        let out = command.arg("demo").args(args).output().expect("the demo runs");
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(!out.status.success(), "{args:?}: {said}");
        assert_eq!(said.trim_end().lines().count(), 1, "{args:?}: {said}");
        assert!(said.contains(word), "{args:?}: {said}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).expect("the directory").count(), 1, "touched");
}

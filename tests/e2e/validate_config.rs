//! `hathi validate-config` and the checks before a start, through the binary as a user runs it.

use hathi_test_support::{osuser, ports};
use serde_json::{Value, json};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// A valid node on free ports.
struct Node {
    dir: tempfile::TempDir,
    rest: u16,
    yaml: Value,
}

impl Node {
    fn new() -> Self {
        let dir = osuser::server_dir("hathi-validate");
        let ports = ports::free_ports(3);
        let address = |n: usize| format!("127.0.0.1:{}", ports[n]);
        let bin_dir = hathi_test_support::yaml::bin_dir();
        let yaml = json!({
            "scope": "s", "name": "a",
            "restapi": {"listen": address(0), "connect_address": address(0)},
            "raft": {"self_addr": address(1), "data_dir": dir.path().join("raft")},
            "bootstrap": {"dcs": {"ttl": 30}},
            "postgresql": {
                "listen": address(2), "connect_address": address(2),
                "data_dir": dir.path().join("data"), "bin_dir": bin_dir,
                // The default directory exists only on a machine that was booted with PostgreSQL installed.
                "parameters": {"unix_socket_directories": dir.path()},
                "authentication": {
                    "superuser": {"username": "postgres", "password": "geheim"},
                    "replication": {"username": "rep", "password": "geheim"}
                }
            }
        });
        Self { rest: ports[0], dir, yaml }
    }

    fn run(&self, args: &[&str]) -> Output {
        let file = self.dir.path().join("node.yml");
        std::fs::write(&file, self.yaml.to_string()).unwrap();
        run_with(args, &file)
    }

    fn validate(&self) -> Output {
        self.run(&["validate-config"])
    }
}

fn run_with(args: &[&str], file: &Path) -> Output {
    let mut command = Command::new(crate::hathi());
    let command = command.args(args).arg(file).env_clear().env("PATH", "/usr/bin:/bin");
    osuser::as_server(command).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn a_good_file_is_accepted() {
    let node = Node::new();
    let output = node.validate();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(output.stdout.is_empty());
    let text = stderr(&output);
    let (warnings, notes) = text.split_once("note: ").expect("the differences from Patroni");
    for setting in
        ["synchronous_mode: false", "no-data-checksums", "auth: trust", "unknown_slots_ttl"]
    {
        assert!(notes.contains(&format!("set {setting}")), "{notes}");
    }
    assert_eq!(warnings.lines().count(), 4, "{warnings}");
    assert!(warnings.contains("every user may read"), "{warnings}");
    assert!(warnings.lines().all(|line| line.starts_with("warning: ")), "{warnings}");
    assert!(!node.dir.path().join("data").exists(), "something was touched");
    assert!(!node.dir.path().join("raft").exists(), "something was touched");
}

/// A value that is not filled in is named.
#[test]
fn an_open_value_is_named() {
    let mut node = Node::new();
    node.yaml["raft"]["password"] = json!("#FIXME");
    let output = node.validate();
    assert_eq!(output.status.code(), Some(0));
    assert!(
        stderr(&output).contains("warning: raft.password: is still #FIXME"),
        "{}",
        stderr(&output)
    );
}

/// The installed PostgreSQL checks the parameters of the file and of the environment. A parameter that it
/// does not accept is a warning, and so is a library that is not installed.
#[test]
fn refused_parameters_are_reported() {
    let mut node = Node::new();
    hathi_test_support::yaml::merge(
        &mut node.yaml["postgresql"]["parameters"],
        &json!({"wrok_mem": "9MB", "work_mem": "9MB", "wal_compression": "ziip", "my.own": 1}),
    );
    let shared = json!({"deadlock_timeout": "1 sec", "shared_preload_libraries": "no_such_one"});
    node.yaml["bootstrap"]["dcs"]["postgresql"] = json!({"parameters": shared});
    let output = node.validate();
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(0), "{said}");
    let about: Vec<_> =
        said.lines().filter(|line| line.contains("postgresql.parameters.")).collect();
    assert_eq!(about.len(), 4, "{said}");
    for (name, reason) in [
        ("shared_preload_libraries: \"no_such_one\"", "not installed here"),
        ("wrok_mem: \"9MB\"", "unrecognized"),
        ("wal_compression: \"ziip\"", "lz4"),
        ("deadlock_timeout: \"1 sec\"", "Valid units"),
    ] {
        let found = about.iter().any(|line| line.contains(name) && line.contains(reason));
        assert!(found, "{name}: {said}");
    }
    assert!(!node.dir.path().join("data").exists(), "something was touched");
}

/// `-p` prints the merged configuration as YAML.
#[test]
fn print_shows_the_merged_file() {
    let node = Node::new();
    let output = node.run(&["validate-config", "-p"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("scope: s\nname: a\nrestapi:\n  listen: "), "{text}");
    assert!(text.contains("    superuser:\n      username: postgres\n"), "{text}");
}

/// `--effective` prints each value with the place that sets it, secrets masked.
#[test]
fn effective_values_have_their_place() {
    let mut node = Node::new();
    node.yaml["log"] = json!({"level": "ERROR"});
    let said = |node: &Node| {
        let output = node.run(&["validate-config", "--effective"]);
        let text = String::from_utf8(output.stdout.clone()).unwrap();
        assert!(output.status.success(), "{text}{}", stderr(&output));
        assert!(!text.contains("geheim"), "{text}");
        text
    };
    let file = node.dir.path().join("node.yml");
    let text = said(&node);
    for line in [
        format!("log.level: ERROR  # {}:1", file.display()),
        format!("ttl: 30  # {}:1", file.display()),
        "postgresql.pg_ctl_timeout: 60  # default".to_owned(),
    ] {
        assert!(text.lines().any(|shown| shown == line), "{line}: {text}");
    }
}

/// One line each, naming file, line and path.
#[test]
fn problems_and_warnings_are_lines() {
    for (path, value, code, words) in [
        ("/scope", Value::Null, 1, ":1: scope: is not defined"),
        ("/restapi/listen", json!("nonsense"), 1, ":1: restapi.listen: is \"nonsense\""),
        ("/bootstrap/dcs/ttl", json!("x"), 1, ":1: bootstrap.dcs.ttl: is not a whole number"),
        ("/name", Value::Null, 1, ":1: name: is not defined"),
        (
            "/postgresql/connect_address",
            json!("10.4.0.2 172.30.1.9:5432"),
            1,
            ":1: postgresql.connect_address: is \"10.4.0.2 172.30.1.9:5432\", one host:port",
        ),
        (
            "/postgresql/bin_dir",
            json!("/nonexistent"),
            1,
            "bin_dir /nonexistent: there is no program",
        ),
        ("/postgresql/data_dir", json!("/dev/null/x"), 1, "data_dir /dev/null/x: "),
        ("/raft", json!("x"), 1, "raft: is text, a mapping is expected"),
        ("/bootstrap/dcs/ttl", json!(10), 0, "warning: "),
        ("/name", json!("b"), 0, "warning: "),
    ] {
        let mut node = Node::new();
        *node.yaml.pointer_mut(path).unwrap() = value;
        let output = node.validate();
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{path}: {text}");
        assert!(text.contains(words), "{path}: {text}");
        assert!(!text.contains("geheim") && !text.contains("panicked"), "{text}");
    }
    let mut node = Node::new();
    node.yaml["restapi"]["typo_key"] = json!(1);
    node.yaml["loop_wait"] = json!(5);
    // Warnings are printed beside an error, too.
    node.yaml["scope"] = Value::Null;
    let text = stderr(&node.validate());
    assert!(text.contains(": scope: is not defined"), "{text}");
    assert!(text.contains("restapi.typo_key: unknown key"), "{text}");
    assert!(text.contains("loop_wait: belongs to the dynamic configuration"), "{text}");
}

/// An agent that is to be replaced shows the first line that is no warning.
#[test]
fn what_patroni_accepts_and_this_agent_does_not_is_said() {
    let mut node = Node::new();
    node.yaml["restapi"]["listen"] = json!(format!("0.0.0.0:{}", node.rest));
    let output = node.validate();
    let text = stderr(&output);
    assert!(output.status.success() && text.contains("restapi.allowlist: [0.0.0.0/0"), "{text}");

    node.yaml["raft"]["bind_addr"] = json!("0.0.0.0:1");
    let text = stderr(&node.run(&["validate-config", "-i"]));
    let problem = text.lines().find(|line| !line.starts_with("warning: "));
    assert!(problem.is_some_and(|line| line.starts_with("raft.password: is not set")), "{text}");

    node.yaml["bootstrap"]["dcs"]["notes"] = json!("x".repeat(200_000));
    let text = stderr(&node.validate());
    assert!(text.contains(":1: bootstrap.dcs: ") && text.contains("the limit is"), "{text}");
}

/// A passfile in the home directory of another user is detected before any file is created, by the check and
/// by the start. The line names the setting.
#[test]
fn a_foreign_home_costs_no_initdb() {
    let node = Node::new();
    let file = node.dir.path().join("node.yml");
    std::fs::write(&file, node.yaml.to_string()).unwrap();
    for args in [&["validate-config"][..], &[]] {
        let mut command = Command::new(crate::hathi());
        let command = command.args(args).arg(&file).env_clear().env("PATH", "/usr/bin:/bin");
        let output = osuser::as_server(command).env("HOME", "/proc").output().unwrap();
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains("postgresql.pgpass: ") && text.contains("/proc"), "{text}");
        assert!(!node.dir.path().join("data").exists(), "something was made");
    }
}

/// The sample goes to the standard output or to a file; without a place for it there is one line, and exit 1.
#[test]
fn a_sample_is_printed_or_written() {
    let dir = tempfile::tempdir().unwrap();
    let sample = |file: Option<&Path>| {
        let mut command = Command::new(crate::hathi());
        command.arg("generate-sample-config").args(file).env_clear().output().unwrap()
    };
    let printed = sample(None);
    assert!(printed.status.success(), "{}", stderr(&printed));
    let file = dir.path().join("etc/node.yml");
    let written = sample(Some(&file));
    assert!(written.status.success() && written.stdout.is_empty(), "{}", stderr(&written));
    assert_eq!(std::fs::read(&file).unwrap(), printed.stdout);
    let refused = sample(Some(&file.join("below-a-file")));
    let text = stderr(&refused);
    assert_eq!((refused.status.code(), text.lines().count()), (Some(1), 1), "{text}");
    assert!(text.starts_with("hathi: ") && text.contains("below-a-file"), "{text}");
}

/// Without a server, or with a file in the way, there is one line, exit 1 and no new file.
#[test]
fn a_server_that_cannot_be_taken_over_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let port = ports::free_port();
    let dsn = format!("host=127.0.0.1 port={port}");
    let generate = |command: &str, name: &str| {
        let mut hathi = Command::new(crate::hathi());
        let hathi = hathi.args([command, "--dsn", &dsn]).arg(dir.path().join(name)).env_clear();
        let output = hathi.stdin(Stdio::null()).output().unwrap();
        let text = stderr(&output);
        assert_eq!((output.status.code(), text.lines().count()), (Some(1), 1), "{text}");
        text
    };
    for command in ["generate-config", "--generate-config"] {
        let text = generate(command, "new/node.yml");
        assert!(text.contains(&port.to_string()) && text.contains("--dsn"), "{text}");
        assert!(!dir.path().join("new").exists());
    }
    std::fs::write(dir.path().join("node.yml"), "mine").unwrap();
    assert!(generate("generate-config", "node.yml").contains("--force"));
    assert_eq!(std::fs::read(dir.path().join("node.yml")).unwrap(), b"mine");
}

/// `hathi ctl` reads the user's own file, unless a variable or an option names another one.
#[test]
fn the_operators_file_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "scope: s\nraft: {self_addr: 'a:b:c'}\n").unwrap();
        path
    };
    let (own, named, given) =
        (file("patroni/patronictl.yaml"), file("named.yml"), file("given.yml"));
    for (variable, option, expected) in
        [(None, None, &own), (Some(&named), None, &named), (Some(&named), Some(&given), &given)]
    {
        let mut command = Command::new(crate::hathi());
        command.arg("ctl").env_clear().env("XDG_CONFIG_HOME", dir.path());
        if let Some(file) = variable {
            command.env("PATRONICTL_CONFIG_FILE", file);
        }
        if let Some(file) = option {
            command.arg("-c").arg(file);
        }
        let text = stderr(&command.arg("list").output().unwrap());
        assert!(text.contains(&format!("{}:2: raft.self_addr: ", expected.display())), "{text}");
    }
}

#[test]
fn ports_in_use_are_seen_and_can_be_ignored() {
    let node = Node::new();
    let _taken = TcpListener::bind(("127.0.0.1", node.rest)).unwrap();
    let output = node.validate();
    assert_eq!(output.status.code(), Some(1));
    let text = stderr(&output);
    assert!(text.contains(&format!("restapi.listen 127.0.0.1:{}: the port is in use", node.rest)));
    for flag in ["-i", "--ignore-listen-port"] {
        assert!(node.run(&["validate-config", flag]).status.success());
    }
}

/// The existing content of the data directory.
#[test]
fn a_foreign_data_directory_is_refused() {
    let node = Node::new();
    let data = node.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    assert!(node.validate().status.success(), "an empty directory is fine");
    std::fs::write(data.join("PG_VERSION"), "9\n").unwrap();
    assert!(stderr(&node.validate()).contains("no pg_wal"));
    std::fs::create_dir(data.join("pg_wal")).unwrap();
    assert!(stderr(&node.validate()).contains("is of version 9, "), "{}", stderr(&node.validate()));
    std::fs::remove_file(data.join("PG_VERSION")).unwrap();
    assert!(stderr(&node.validate()).contains("holds no PG_VERSION"));
}

#[test]
fn the_dcs_is_checked() {
    let mut node = Node::new();
    node.yaml.as_object_mut().unwrap().remove("raft");
    assert!(stderr(&node.validate()).contains("no section for a store"));
    node.yaml["exhibitor"] = json!({"hosts": ["127.0.0.1"]});
    assert!(stderr(&node.validate()).contains(": exhibitor: Exhibitor is not asked for servers"));
    node.yaml.as_object_mut().unwrap().remove("exhibitor");
    let port = ports::free_port();
    node.yaml["etcd3"] = json!({"host": format!("127.0.0.1:{port}")});
    let output = node.validate();
    let text = stderr(&output);
    assert!(text.contains("etcd3: no server accepts a connection"), "{text}");
    assert!(node.run(&["validate-config", "--no-connect"]).status.success());
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn files_that_cannot_be_used() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text, words) in [
        ("bad.yml", Some("scope: [1,\n"), "bad.yml:2: bad YAML: "),
        ("list.yml", Some("- a\n"), "list.yml:1: is a list, a mapping is expected"),
        ("empty.yml", Some("{}\n"), "empty.yml: the configuration is empty"),
        ("missing.yml", None, "missing.yml: no such file or directory"),
    ] {
        let file = dir.path().join(name);
        if let Some(text) = text {
            std::fs::write(&file, text).unwrap();
        }
        for args in [&["validate-config"][..], &[]] {
            let output = run_with(args, &file);
            let message = stderr(&output);
            assert_eq!(output.status.code(), Some(1), "{message}");
            assert_eq!(message.lines().count(), 1, "{message}");
            assert!(message.contains(words), "{message}");
        }
    }
}

/// Reaction of `hathi FILE.yml` to bad input: one clear line, a non-zero exit, and nothing is changed.
#[test]
fn a_start_that_cannot_succeed_touches_nothing() {
    for (path, value, words) in [
        ("/postgresql/bin_dir", json!("/nonexistent"), "bin_dir /nonexistent"),
        ("/postgresql/data_dir", json!("/dev/null/x"), "data_dir"),
        ("/postgresql/data_dir", json!("/proc/x"), "data_dir: cannot write to /proc"),
        ("/restapi/listen", json!("192.0.2.1:1"), "this machine does not have that address"),
        ("/postgresql/listen", json!("192.0.2.1:1"), "not an address of this machine"),
    ] {
        let mut node = Node::new();
        *node.yaml.pointer_mut(path).unwrap() = value;
        refused(&node, words);
    }
    let node = Node::new();
    let _taken = TcpListener::bind(("127.0.0.1", node.rest)).unwrap();
    refused(&node, "restapi.listen");
    let mut node = Node::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    node.yaml["postgresql"]["listen"] = json!(listener.local_addr().unwrap().to_string());
    refused(&node, "postgresql.listen");
    drop(listener);
}

fn refused(node: &Node, words: &str) {
    let output = node.run(&[]);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.starts_with("hathi: ") && text.lines().count() == 1, "{text}");
    assert!(text.contains(words), "{words}: {text}");
    assert!(!node.dir.path().join("data").exists() && !node.dir.path().join("raft").exists());
}

/// A witness needs only `scope` and `raft`. It runs until it is stopped.
#[test]
fn a_witness_starts_and_ends() {
    let mut node = Node::new();
    let part = |keys: &[&str]| -> Value {
        keys.iter().map(|key| ((*key).to_owned(), node.yaml[*key].clone())).collect()
    };
    let (scope, whole) = (part(&["scope"]), part(&["scope", "raft"]));
    node.yaml = scope;
    let output = node.run(&["witness"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("raft: is not defined"), "{}", stderr(&output));
    node.yaml = whole;
    let file = node.dir.path().join("node.yml");
    std::fs::write(&file, node.yaml.to_string()).unwrap();
    let mut command = Command::new(crate::hathi());
    let log = std::fs::File::create(node.dir.path().join("log")).unwrap();
    let command = osuser::as_server(command.arg("witness").arg(&file).stderr(log));
    let mut child = command.spawn().unwrap();
    let text = || std::fs::read_to_string(node.dir.path().join("log")).unwrap();
    let deadline = Instant::now() + Duration::from_secs(120);
    let address = node.yaml["raft"]["self_addr"].as_str().unwrap();
    while std::net::TcpStream::connect(address).is_err() {
        assert!(Instant::now() < deadline, "the witness does not listen: {}", text());
        assert!(child.try_wait().unwrap().is_none(), "the witness ended: {}", text());
        std::thread::sleep(Duration::from_millis(20));
    }
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            panic!("SIGTERM did not end the witness: {}", text());
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    assert!(status.success(), "{}", text());
    assert!(text().contains(" INFO: a witness of /service/s/"), "{}", text());
}

#[test]
fn version_and_usage() {
    let run = |arg: &str| Command::new(crate::hathi()).arg(arg).output().unwrap();
    assert!(String::from_utf8(run("--version").stdout).unwrap().starts_with("hathi "));
    let help = String::from_utf8(run("--help").stdout).unwrap();
    assert!(help.contains("validate-config") && help.contains("witness"), "{help}");
    assert!(!help.contains("guard"), "the guard is the agent's alone: {help}");
    assert_eq!(run("--nonsense").status.code(), Some(2));
}

/// What a later step may bring stops only our own spelling; what Patroni refuses stops both.
#[test]
fn patronis_spelling_passes_what_patroni_passes() {
    let closed = format!("127.0.0.1:{}", ports::free_port());
    let tls = json!({"ssl": "on", "ssl_cert_file": "/later/server.crt"});
    for (change, code) in [
        (json!({"postgresql": {"parameters": tls}}), 0),
        (json!({"postgresql": {"parameters": {"unix_socket_directories": "/proc/later"}}}), 0),
        (json!({"postgresql": {"data_dir": "/proc/later"}}), 0),
        (json!({"restapi": {"certfile": "/later/api.crt"}}), 0),
        (json!({"restapi": {"listen": "192.0.2.1:8008"}}), 0),
        (json!({"raft": null, "etcd3": {"url": format!("http://{closed}")}}), 0),
        (json!({"raft": null, "etcd3": {"hosts": closed}}), 1),
        (json!({"postgresql": {"bin_dir": "/later"}}), 1),
    ] {
        let mut node = Node::new();
        let file = node.yaml.as_object_mut().unwrap();
        hathi_config::merge(file, change.as_object().unwrap().clone());
        file.retain(|_, section| !section.is_null());
        let (ours, theirs) = (node.validate(), node.run(&["--validate-config"]));
        assert_eq!(ours.status.code(), Some(1), "{change}: {}", stderr(&ours));
        assert_eq!(theirs.status.code(), Some(code), "{change}: {}", stderr(&theirs));
        assert_eq!(stderr(&ours).lines().count(), stderr(&theirs).lines().count(), "{change}");
    }
    let node = Node::new();
    std::fs::create_dir_all(node.dir.path().join("data/lost+found")).unwrap();
    let output = node.validate();
    assert!(output.status.success(), "a new volume is empty: {}", stderr(&output));
}

#[test]
fn patronis_names_have_patronis_version() {
    use std::os::unix::process::CommandExt;
    for name in ["patroni", "patronictl"] {
        let mut command = Command::new(crate::hathi());
        let output = command.arg0(format!("/usr/bin/{name}")).arg("--version").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{name} 4.1.6\n"));
    }
}

//! The real patronictl and ours, started with the same arguments, variables and answers.

use hathi_test_support::cluster::patroni_bin;
use hathi_test_support::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use hathi_test_support::{Cluster, osuser};
use serde_json::{Value, json};
use std::io::{Seek, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Time limit of one call. A call that waits for its members takes a few seconds.
const LIMIT: Duration = Duration::from_secs(300);

/// Runs patronictl once a line. Its start takes a second of computing, nearly all of it imports, so each call is a
/// fork of a Python that has them.
const FORKING_PATRONICTL: &str = r#"
import gc, json, os, sys
import patroni.dcs.etcd3, patroni.psycopg, dateutil.tz, wcwidth
from patroni.ctl import ctl
gc.freeze()
for line in sys.stdin:
    call = json.loads(line)
    child = os.fork()
    if child == 0:
        os.dup2(os.open(call["files"][0], os.O_RDONLY), 0)
        for number in (1, 2):
            os.dup2(os.open(call["files"][number], os.O_CREAT | os.O_TRUNC | os.O_WRONLY), number)
        sys.stdin = open(0)
        sys.argv = ["patronictl"] + call["args"]
        os.environ.clear()
        os.environ.update(call["env"])
        try:
            code = ctl()
        except SystemExit as end:
            code = end.code
        sys.stdout.flush()
        os._exit(code or 0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"#;

/// What a program printed, and how it ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// The variables of every call.
pub fn variables(cluster: &Cluster) -> [(&'static str, String); 9] {
    let dir = cluster.dir().display();
    [
        ("PATH", "/usr/bin:/bin".to_owned()),
        ("LANG", "C.UTF-8".to_owned()),
        ("HOME", dir.to_string()),
        // By this the cluster finds what is left of a call.
        ("HATHI_TEST_DIR", dir.to_string()),
        ("EDITOR", editor(cluster).display().to_string()),
        ("PGUSER", SUPERUSER.to_owned()),
        ("PGPASSWORD", SUPERUSER_PASSWORD.to_owned()),
        ("PGDATABASE", "postgres".to_owned()),
        ("PGOPTIONS", "-c TimeZone=UTC".to_owned()),
    ]
}

/// The editor for `edit-config`, which the test writes before the first call.
pub fn editor(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("editor")
}

/// The real patronictl 4.1.6.
pub struct Patronictl {
    /// The files through which one call gets its answers and prints.
    files: TempDir,
    _process: Child,
    calls: ChildStdin,
    exit_codes: Lines<BufReader<ChildStdout>>,
}

impl Patronictl {
    pub fn start(cluster: &Cluster) -> Self {
        let files = tempfile::Builder::new().prefix("patronictl-").tempdir_in(cluster.dir());
        let files = files.expect("a directory");
        osuser::give(files.path());
        let mut command = std::process::Command::new(patroni_bin("python3"));
        command.args(["-c", FORKING_PATRONICTL]).current_dir(cluster.dir());
        command.env_clear().envs(variables(cluster));
        osuser::as_server(&mut command);
        let mut command = Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().expect("Python starts");
        let calls = process.stdin.take().expect("its stdin");
        let exit_codes = BufReader::new(process.stdout.take().expect("its stdout")).lines();
        Self { files, _process: process, calls, exit_codes }
    }

    /// Runs it with these arguments and more variables.
    pub async fn call(
        &mut self,
        cluster: &Cluster,
        args: &[String],
        more: &[(&str, String)],
        input: &str,
    ) -> Output {
        let [answers, stdout, stderr] =
            ["answers", "stdout", "stderr"].map(|name| self.files.path().join(name));
        std::fs::write(&answers, input).expect("a file with answers");
        let env: Value = variables(cluster)
            .into_iter()
            .chain(more.iter().cloned())
            .map(|(name, value)| (name.to_owned(), json!(value)))
            .collect();
        let request = json!({"args": args, "env": env, "files": [&answers, &stdout, &stderr]});
        let ended = async {
            self.calls.write_all(format!("{request}\n").as_bytes()).await.ok()?;
            self.exit_codes.next_line().await.ok()??.parse().ok()
        };
        let code = tokio::time::timeout(LIMIT, ended).await;
        let [stdout, stderr] = [stdout, stderr].map(|file| {
            String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned()
        });
        match code {
            Ok(Some(code)) => Output { code, stdout, stderr },
            _ => panic!("patronictl {args:?} did not end: {stdout}{stderr}\n{}", cluster.report()),
        }
    }
}

/// Returns the arguments that name the file of the first node.
pub fn file_of_node(cluster: &Cluster) -> Vec<String> {
    vec!["-c".to_owned(), cluster.nodes[0].yaml().display().to_string()]
}

/// Returns the command that runs hathi under the name patronictl, with these arguments and more variables.
pub fn command(cluster: &Cluster, args: &[String], more: &[(&str, String)]) -> Command {
    let mut command = std::process::Command::new(cluster.hathi());
    std::os::unix::process::CommandExt::arg0(&mut command, "patronictl");
    command.args(args).current_dir(cluster.dir()).env_clear();
    command.envs(variables(cluster)).envs(more.iter().map(|(name, value)| (name, value)));
    osuser::as_server(&mut command);
    let mut command = Command::from(command);
    command.kill_on_drop(true);
    command
}

/// Runs hathi with the file of the first node and these arguments, and closes its stdin.
pub async fn ours(cluster: &Cluster, line: &str) -> Output {
    let mut args = file_of_node(cluster);
    args.extend(shell_words::split(line).expect("a command line"));
    ours_without_file(cluster, &args, &[], "").await
}

/// Runs hathi with these arguments, more variables, and this text on stdin.
pub async fn ours_without_file(
    cluster: &Cluster,
    args: &[String],
    more: &[(&str, String)],
    input: &str,
) -> Output {
    let mut answers = tempfile::tempfile().expect("a file with answers");
    answers.write_all(input.as_bytes()).expect("the answers");
    answers.rewind().expect("the first answer");
    let mut command = command(cluster, args, more);
    command.stdin(answers);
    let ended = tokio::time::timeout(LIMIT, command.output()).await;
    let Ok(ended) = ended else {
        panic!("hathi ctl {args:?} did not end\n{}", cluster.report());
    };
    let ended = ended.expect("hathi starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Output {
        // -1: a signal ended it.
        code: ended.status.code().unwrap_or(-1),
        stdout: text(&ended.stdout),
        stderr: text(&ended.stderr),
    }
}

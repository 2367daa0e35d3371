//! A terminal with one program in it: a tmux server with a socket of its own.

use super::programs;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, osuser};
use std::process::Command;
use tempfile::TempDir;

/// The program has all lines of the screen, which stays as it is after the end.
const SETTINGS: &str = "\
set -g status off
set -g remain-on-exit on
set -g remain-on-exit-format ''
";
/// Runs a program, and prints its exit code. tmux 3.3 sometimes misses the end of a program, and with it the code.
const IN_SHELL: &str = r#"trap : INT; "$@"; echo "ended with $?""#;

/// `hathi ctl` in a terminal of 80 columns and 24 lines. Dropped, the terminal ends, and the program with it.
pub struct Terminal<'a> {
    cluster: &'a Cluster,
    /// Holds the socket and the settings.
    directory: TempDir,
}

impl<'a> Terminal<'a> {
    /// Starts `hathi ctl` with the file of the first node, these arguments and more variables.
    pub async fn start(cluster: &'a Cluster, line: &str, more: &[(&str, &str)]) -> Self {
        let directory = tempfile::Builder::new().prefix("tmux-").tempdir_in(cluster.dir());
        let directory = directory.expect("a directory");
        osuser::give(directory.path());
        std::fs::write(directory.path().join("settings"), SETTINGS).expect("the settings");
        let terminal = Self { cluster, directory };
        let program = cluster.hathi().display().to_string();
        let mut arguments =
            ["sh", "-c", IN_SHELL, "sh", &program, "ctl"].map(str::to_owned).to_vec();
        arguments.extend(programs::file_of_node(cluster));
        arguments.extend(shell_words::split(line).expect("a command line"));
        let mut command = terminal.command(&["new-session", "-d", "-x", "80", "-y", "24", "--"]);
        // The server takes its variables from its first client.
        command.args(arguments).envs(more.iter().copied());
        run(command).await;
        terminal
    }

    /// Returns a command for the server, which the first one starts.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("tmux");
        command.env_clear().envs(programs::variables(self.cluster));
        command.current_dir(self.cluster.dir()).args(["-u", "-S"]);
        command.arg(self.directory.path().join("socket")).arg("-f");
        command.arg(self.directory.path().join("settings")).args(arguments);
        osuser::as_server(&mut command);
        command
    }

    /// Types a text and presses enter.
    pub async fn enter(&self, text: &str) {
        if !text.is_empty() {
            run(self.command(&["send-keys", "-l", "--", text])).await;
        }
        self.press("Enter").await;
    }

    /// Presses a key by tmux's name, such as `q`, `Down` or `C-c`.
    pub async fn press(&self, key: &str) {
        run(self.command(&["send-keys", key])).await;
    }

    /// Returns what the terminal shows now. A line that was too long for it is one line here.
    pub async fn screen(&self) -> String {
        run(self.command(&["capture-pane", "-p", "-J"])).await
    }

    /// Returns the same with the sequences that set colours.
    pub async fn screen_with_colours(&self) -> String {
        run(self.command(&["capture-pane", "-p", "-J", "-e"])).await
    }

    /// Waits until the terminal shows all these texts, and returns what it shows then.
    pub async fn shows(&self, texts: &[&str]) -> String {
        self.waits(&format!("a terminal with {texts:?}"), |screen| {
            texts.iter().all(|text| screen.contains(text))
        })
        .await
    }

    /// Waits until the terminal shows what is expected, and returns it.
    pub async fn waits(&self, what: &str, is_expected: impl Fn(&str) -> bool) -> String {
        let is_expected = &is_expected;
        self.cluster
            .wait(what, || async move {
                let screen = self.screen().await;
                if is_expected(&screen) { Ok(screen) } else { Err(format!("\n{screen}")) }
            })
            .await
    }

    /// Waits until the program has ended, and returns its exit code.
    pub async fn ended(&self) -> i32 {
        let code = |screen: &str| {
            let (_, rest) = screen.rsplit_once("ended with ")?;
            rest.split_whitespace().next()?.parse().ok()
        };
        let screen = self.waits("the end of hathi ctl", |screen| code(screen).is_some()).await;
        code(&screen).expect("an exit code")
    }
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        // The server ends its program by SIGHUP.
        let _ = self.command(&["kill-server"]).output();
    }
}

/// Runs a client of tmux, and returns what it prints.
async fn run(command: Command) -> String {
    let shown = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    let ended = tokio::time::timeout(PATIENCE, command.kill_on_drop(true).output()).await;
    let ended = ended.unwrap_or_else(|_| panic!("{shown} does not end"));
    let ended = ended.expect("tmux runs (scripts/setup installs it)");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{shown}: {said}");
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

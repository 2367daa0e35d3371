//! The commands that root starts on the files of other users. A script in the place of `postgres` notes who runs it.

use hathi_test_support::{osuser, ports};
use serde_json::{Value, json};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A user and a group that have no name.
const STRANGER: u32 = 47_111;
/// Notes the user, the groups, two variables, whether the working directory can be entered, and whether there is a
/// controlling terminal.
const WRAPPER: &str = r#"#!/bin/sh
terminal=no-terminal
! (: </dev/tty) 2>/dev/null || terminal=terminal
place=reachable
test -x "$(pwd -P)" || place=closed
echo "$(id -un) $(id -G) $USER $HOME $place $terminal" >>"$(dirname "$0")/../notes"
echo 'postgres (PostgreSQL) 15.1'
"#;

/// A directory of root with `bin/`, `postgres/` for that user, and `private/` for root alone.
struct Machine {
    dir: tempfile::TempDir,
    postgres: osuser::OsUser,
}

fn set(path: &Path, (user, group): (u32, u32), mode: u32) {
    lchown(path, Some(user), Some(group)).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn shell(line: &str) -> String {
    said(&Command::new("sh").args(["-c", line]).output().unwrap()).trim().to_owned()
}

impl Machine {
    fn new() -> Self {
        let postgres = osuser::servers_run_as().expect("this test needs root");
        let machine = Self { dir: tempfile::tempdir().unwrap(), postgres };
        set(machine.dir.path(), (0, 0), 0o755);
        machine.directory("postgres", machine.postgres(), 0o755);
        machine.directory("private", (0, 0), 0o700);
        machine.directory("bin", (0, 0), 0o755);
        for name in [
            "postgres",
            "initdb",
            "pg_ctl",
            "pg_basebackup",
            "pg_controldata",
            "pg_rewind",
            "pg_isready",
        ] {
            machine.file(&format!("bin/{name}"), WRAPPER, (0, 0), 0o755);
        }
        machine.file("notes", "", (0, 0), 0o666);
        machine
    }

    fn postgres(&self) -> (u32, u32) {
        (self.postgres.uid, self.postgres.gid)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn directory(&self, name: &str, owner: (u32, u32), mode: u32) -> PathBuf {
        std::fs::create_dir(self.at(name)).unwrap();
        set(&self.at(name), owner, mode);
        self.at(name)
    }

    fn file(&self, name: &str, text: &str, owner: (u32, u32), mode: u32) -> PathBuf {
        std::fs::write(self.at(name), text).unwrap();
        set(&self.at(name), owner, mode);
        self.at(name)
    }

    fn link(&self, name: &str, target: &Path, (user, group): (u32, u32)) -> PathBuf {
        symlink(target, self.at(name)).unwrap();
        lchown(self.at(name), Some(user), Some(group)).unwrap();
        self.at(name)
    }

    /// Returns the configuration of a node whose data would be in this directory. Its store does not run.
    fn node(&self, parent: &str) -> Value {
        let ports = ports::free_ports(3);
        let address = |n: usize| format!("127.0.0.1:{}", ports[n]);
        json!({
            "scope": "s", "name": "a",
            "restapi": {"listen": address(0), "connect_address": address(0)},
            "raft": {"self_addr": address(1), "data_dir": self.at(parent).join("raft")},
            "postgresql": {
                "listen": address(2), "connect_address": address(2),
                "data_dir": self.at(parent).join("data"), "bin_dir": self.at("bin"),
                "pgpass": self.at(parent).join("pgpass"),
                "parameters": {"unix_socket_directories": self.at(parent)},
                "authentication": {
                    "superuser": {"username": "postgres", "password": "geheim"},
                    "replication": {"username": "rep", "password": "geheim"}
                }
            }
        })
    }

    /// Returns a command as root types it in its home directory.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("USER", "root");
        command.env("HOME", self.at("private")).current_dir(self.at("private"));
        command
    }

    /// Runs hathi with these words, of which `FILE` is replaced.
    fn run(&self, words: &str, file: &Path) -> Output {
        let words =
            words.split(' ').map(|word| if word == "FILE" { file } else { Path::new(word) });
        self.command(crate::hathi()).args(words).output().unwrap()
    }

    /// Returns the different lines that the programs have noted since the last call.
    fn notes(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.at("notes")).unwrap();
        std::fs::write(self.at("notes"), "").unwrap();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines.dedup();
        lines
    }

    /// Returns the users who have run a program since the last call.
    fn users(&self) -> Vec<String> {
        self.notes().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
    }
}

#[test]
fn the_programs_of_a_file_run_as_its_owner() {
    let it = Machine::new();
    let mut node = it.node("postgres");
    // The agent ends at this mistake, after it has run PostgreSQL's program.
    node["postgresql"]["pgpass"] = json!(it.at("postgres"));
    let file = it.file("main.yml", &node.to_string(), it.postgres(), 0o600);
    let (groups, home) = (shell("id -G postgres"), shell("getent passwd postgres | cut -d: -f6"));
    let expected = [format!("postgres {groups} postgres {home} reachable no-terminal")];
    for words in ["validate-config FILE", "--validate-config FILE", "ctl -c FILE doctor", "FILE"] {
        let output = it.run(words, &file);
        assert_eq!(it.notes(), expected, "{words}: {}", said(&output));
    }
    it.directory("private/.config", (0, 0), 0o700);
    it.directory("private/.config/patroni", (0, 0), 0o700);
    it.file("private/.config/patroni/patronictl.yaml", &node.to_string(), (0, 0), 0o600);
    let output = it.command(crate::hathi()).arg0("patronictl").arg("doctor").output().unwrap();
    assert_eq!(it.notes(), expected, "the default file is root's: {}", said(&output));
}

/// Each command that runs no program is refused a file that only root may read.
#[test]
fn no_command_reads_for_postgres_what_only_root_may_read() {
    let it = Machine::new();
    let target = it.file("only-root", "a line for root\n", (0, 0), 0o600);
    let link = it.link("postgres/main.yml", &target, it.postgres());
    for words in [
        "FILE",
        "validate-config FILE",
        "ctl -c FILE list",
        "renew-certificate FILE",
        "set-floating-address FILE none",
        "fence FILE",
        "witness FILE",
        "witness --check FILE",
        "route FILE",
        "route --config haproxy FILE",
        "replay FILE",
    ] {
        let output = it.run(words, &link);
        let text = said(&output);
        assert_eq!((output.status.code(), text.lines().count()), (Some(1), 1), "{words}: {text}");
        assert!(text.contains("the user postgres may not read it"), "{words}: {text}");
    }
    assert_eq!(it.run("ctl -c FILE health", &link).status.code(), Some(3), "the state is unknown");
}

/// `fence` runs no program, so the file names a secret that only root may read.
#[test]
fn the_owner_is_the_user_who_can_change_the_path() {
    let it = Machine::new();
    let (root, postgres, stranger) = ((0, 0), it.postgres(), (STRANGER, STRANGER));
    let mut node = it.node("private");
    node["raft"]["password_file"] = json!(it.file("private/password", "geheim\n", root, 0o600));
    let text = node.to_string();
    let of_root = it.file("root.yml", &text, root, 0o644);
    it.directory("sticky", (0, postgres.1), 0o1775);
    it.directory("group", (0, postgres.1), 0o775);
    it.directory("open", root, 0o777);
    let directory = |name: &str, second: (u32, u32), first: (u32, u32)| {
        let directory = it.directory(name, root, 0o755);
        it.file(&format!("{name}/a.yml"), &text, first, 0o644);
        it.file(&format!("{name}/b.yaml"), "name: b\n", second, 0o644);
        directory
    };
    set(&directory("extensible", root, root), (0, postgres.1), 0o1775);
    let of_postgres = it.file("postgres.yml", &text, postgres, 0o644);
    for file in [
        of_root.clone(),
        it.file("sticky/root.yml", &text, root, 0o644),
        directory("all-root", root, root),
    ] {
        let output = it.run("fence FILE", &file);
        assert!(
            output.status.success(),
            "root stays root for {}: {}",
            file.display(),
            said(&output)
        );
    }
    let (denied, open, several) = ("Permission denied", "chmod go-w", "root acts as neither");
    for (file, words) in [
        (of_postgres.clone(), denied),
        (it.file("stranger.yml", &text, stranger, 0o644), denied),
        (it.file("postgres/root.yml", &text, root, 0o644), denied),
        (it.file("group/root.yml", &text, root, 0o644), denied),
        (it.file("group.yml", &text, (0, postgres.1), 0o664), denied),
        (it.link("sticky/link.yml", &of_root, postgres), denied),
        (it.link("postgres/link.yml", &of_root, root), denied),
        (it.link("link.yml", &of_postgres, root), denied),
        (it.at("postgres/../root.yml"), denied),
        (directory("mixed", postgres, root), denied),
        (it.at("extensible"), denied),
        (it.file("open.yml", &text, root, 0o666), open),
        (it.file("open/root.yml", &text, root, 0o644), open),
        (it.file("team.yml", &text, (0, STRANGER), 0o664), open),
        (directory("two", postgres, stranger), several),
        (it.link("sticky/two.yml", &of_postgres, stranger), several),
    ] {
        let output = it.run("fence FILE", &file);
        let text = said(&output);
        assert!(!output.status.success() && text.contains(words), "{}: {text}", file.display());
        assert_eq!(text.lines().count(), 1, "{}: {text}", file.display());
    }
}

/// Ansible's `validate`, as in the playbooks of autobase: after a login as root, and as a user who calls `sudo`.
#[test]
fn a_draft_is_validated_as_its_future_owner() {
    let it = Machine::new();
    let text = it.node("postgres").to_string();
    it.directory("stranger", (STRANGER, STRANGER), 0o700);
    let of_root = it.file("private/.source.yml", &text, it.postgres(), 0o640);
    let of_sudo = it.file("stranger/.source.yml", &text, it.postgres(), 0o640);
    let link = it.link("stranger/link.yml", &of_root, it.postgres());
    for (file, sudo, is_accepted) in [
        (&of_root, 0, true),
        (&of_sudo, STRANGER, true),
        (&of_sudo, 0, false),
        (&link, STRANGER, false),
    ] {
        let mut command = it.command(crate::hathi());
        command.args(["--ignore-listen-port", "--validate-config"]).arg(file);
        let output = command.env("SUDO_UID", sudo.to_string()).output().unwrap();
        assert_eq!(output.status.success(), is_accepted, "{}: {}", file.display(), said(&output));
        assert_eq!(it.users(), Vec::from_iter(is_accepted.then_some("postgres")));
    }
    assert!(said(&it.run("FILE", &of_root)).contains("the user postgres may not read it"));
}

#[test]
fn a_file_of_root_is_used_as_the_user_of_what_it_names() {
    let it = Machine::new();
    let text = it.node("postgres").to_string();
    let shared = it.file("shared.yml", &text, (0, it.postgres.gid), 0o640);
    let output = it.run("validate-config FILE", &shared);
    assert!(
        output.status.success() && !said(&output).contains("may not read"),
        "{}",
        said(&output)
    );
    assert_eq!(it.users(), ["postgres"]);

    it.file("private/draft.yml", &text, (0, 0), 0o600);
    let draft = Path::new("draft.yml");
    let output = it.run("validate-config FILE", draft);
    assert!(output.status.success(), "{}", said(&output));
    assert!(said(&output).contains("postgres may not read this file"), "{}", said(&output));
    assert_eq!(it.users(), ["postgres"]);
    assert!(said(&it.run("FILE", draft)).contains("the user postgres may not read it"));

    // Root could create this data directory, and the agent could not.
    let closed = it.file("closed.yml", &it.node("bin").to_string(), (0, 0), 0o644);
    let output = it.run("validate-config FILE", &closed);
    assert!(
        !output.status.success() && said(&output).contains("postgresql.data_dir"),
        "{}",
        said(&output)
    );
    assert_eq!(it.users(), ["postgres"]);

    let target = it.file("only-root", "a line for root\n", (0, 0), 0o600);
    let secret = it.link("postgres/password", &target, it.postgres());
    let witness = json!({"scope": "s", "raft": {"self_addr": "127.0.0.1:1", "data_dir": it.at("raft"), "password_file": secret}});
    let witness = it.file("witness.yml", &witness.to_string(), (0, 0), 0o600);
    let text = said(&it.run("validate-config -i -p FILE", &witness));
    assert!(text.contains("Permission denied") && !text.contains("a line for root"), "{text}");
}

/// `script` provides the terminal, and its shell leads the session, as root's would.
#[test]
fn the_programs_of_a_file_do_not_get_the_terminal_of_root() {
    let it = Machine::new();
    let file = it.file("main.yml", &it.node("postgres").to_string(), it.postgres(), 0o600);
    for (line, expected) in [
        (it.at("bin/postgres").display().to_string(), " terminal"),
        (format!("{} validate-config {}", crate::hathi(), file.display()), " no-terminal"),
    ] {
        let mut script = it.command("script");
        let output = script.args(["-qec", &format!("{line}; true"), "/dev/null"]).output().unwrap();
        let notes = it.notes();
        assert!(
            matches!(&notes[..], [only] if only.ends_with(expected)),
            "{notes:?}: {}",
            said(&output)
        );
    }
}

#[test]
fn root_that_cannot_change_its_user_runs_nothing() {
    let it = Machine::new();
    let file = it.file("main.yml", &it.node("postgres").to_string(), it.postgres(), 0o644);
    let mut command = it.command("setpriv");
    command.args(["--bounding-set=-setuid", "--inh-caps=-all", crate::hathi(), "validate-config"]);
    let output = command.arg(file).output().unwrap();
    assert!(said(&output).contains("root cannot become the user postgres"), "{}", said(&output));
    assert_eq!((output.status.code(), it.notes()), (Some(1), Vec::new()));
}

#[test]
fn root_writes_through_no_link_of_postgres() {
    let it = Machine::new();
    let link = it.link("postgres/etc", &it.at("bin"), it.postgres());
    let output = it.run("generate-sample-config FILE", &link.join("main.yml"));
    assert!(said(&output).contains("may not write"), "{}", said(&output));
    assert!(!it.at("bin/main.yml").exists());
    let file = it.at("postgres/new/main.yml");
    assert!(it.run("generate-sample-config FILE", &file).status.success());
    assert_eq!(file.metadata().unwrap().uid(), it.postgres.uid);
}

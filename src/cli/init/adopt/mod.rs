//! `hathi init` on a machine whose PostgreSQL runs already.
//!
//! ```text
//!  find ─► questions, as for a new node ─► settings ─► show, confirm ─► file ─► users ─► old unit ─► restart ─► agent
//! ```
//! The server is restarted before its agent starts. So it serves again even if the agent or the store does not, and the
//! agent attaches to it as to any running server. Until the agent has done that, the command can be repeated.
//!
//! What [`owner`] reports comes from a lesser user. Root shows it and writes it into that user's file. Only a checked
//! name of a unit and a checked path of a mount go anywhere else.

pub mod owner;
pub mod settings;

use super::files::{check_absent, companion_files, write_companion_files};
use super::plan::{EMBEDDED, NodePlan};
use super::systemd::{
    READ_ONLY_FOR_THE_SERVICE, SYSTEM_UNITS, can_start, mounts_drop_in, systemctl,
};
use super::validation::validate;
use super::{InitArgs, SYSTEM_SOCKETS, questions};
use crate::cli::configuration_file;
use crate::cli::generate_config::connection::MissingPassword;
use crate::cli::generate_config::systemd_unit;
use anyhow::{Context, anyhow, bail, ensure};
use hathi_ctl::console::escape_controls;
use hathi_postgres::RunningServer;
use hathi_postgres::adopt::SAVED_SUFFIX;
use hathi_process::owner::User;
use hathi_secret::ClusterSecret;
use owner::{Access, Step};
use serde_json::Value;
use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The advice about a server that has this node's port, and is not taken over.
const FREE_THE_PORT: &str = "stop it and keep it from starting at boot (on Debian, write manual into its start.conf, \
                             or delete it with pg_dropcluster --stop), or choose another port with --postgres-port";

/// A server that the operator wants to take over.
pub struct Candidate {
    pub server: RunningServer,
    access: Access,
    user: Option<User>,
}

/// Returns the server to take over. Without a data directory, only the one with this node's port is considered, because
/// no new server could run beside it.
///
/// # Errors
/// One line. Nothing was changed.
pub async fn find(args: &InitArgs, user: Option<&User>) -> anyhow::Result<Option<Candidate>> {
    let (port, is_asked_for) = (args.postgres_port(), args.take_over.is_some());
    let data_dir = match args.take_over.clone().flatten() {
        Some(answer) if answer == Path::new("no") => return Ok(None),
        Some(data_dir) => Some(std::path::absolute(data_dir).context("--take-over")?),
        None => with_port(port, user)?,
    };
    let Some(data_dir) = data_dir else {
        ensure!(
            !is_asked_for,
            "--take-over: no PostgreSQL without an agent was found on port {port}; start it, or name it with --take-over=DATA_DIR"
        );
        return Ok(None);
    };
    let shown = data_dir.to_string_lossy();
    let runs = format!("PostgreSQL runs in {} on port {port}", escape_controls(&shown));
    ensure!(
        args.join != Some(None),
        "{runs}; if it is a standby of a running cluster, give --join the address of a member; otherwise {FREE_THE_PORT}"
    );
    // A joining node takes over nothing but a standby of its own cluster.
    if !is_asked_for && args.join.is_none() {
        ensure!(
            !args.yes,
            "{runs}; to make a cluster of it, add --take-over; otherwise {FREE_THE_PORT}"
        );
        if !questions::agrees(args, &format!("{runs}.\nTake it over, with its data")).await? {
            return Ok(None);
        }
    }
    let mut access = Access { data_dir, password: None };
    let mut read = Step::Read(access.clone()).run::<RunningServer>(user);
    let needs_password = read.as_ref().is_err_and(|why| why.is::<MissingPassword>());
    if needs_password && std::io::stdin().is_terminal() {
        access.password = Some(questions::secret("Password of its superuser").await?);
        read = Step::Read(access.clone()).run(user);
    }
    let candidate = Candidate { server: read?, access, user: user.cloned() };
    candidate.check(args)?;
    Ok(Some(candidate))
}

/// Returns the data directory of the server that has a socket for this port in one of the usual places.
fn with_port(port: u16, user: Option<&User>) -> anyhow::Result<Option<PathBuf>> {
    let named = std::env::var("PGHOST").ok().filter(|host| host.starts_with('/'));
    let places = named.as_deref().into_iter().chain([SYSTEM_SOCKETS, "/tmp"]);
    let locks = places.map(|place| Path::new(place).join(format!(".s.PGSQL.{port}.lock")));
    let locks: Vec<PathBuf> = locks.filter(|lock| lock.symlink_metadata().is_ok()).collect();
    if locks.is_empty() { Ok(None) } else { Step::Find(locks).run(user) }
}

impl Candidate {
    fn check(&self, args: &InitArgs) -> anyhow::Result<()> {
        let server = &self.server;
        for path in [&server.data_dir, &server.bin_dir, &server.hba_file, &server.ident_file] {
            ensure!(
                is_plain_path(path),
                "{path:?}: a path of the server must have no quote, backslash or control character; rename it"
            );
        }
        let shown = server.data_dir.display();
        match (server.is_standby, args.join.is_some()) {
            (true, false) => bail!(
                "the PostgreSQL in {shown} is a standby; run hathi init on its primary first, and then hathi init --join here"
            ),
            (false, true) => bail!(
                "the PostgreSQL in {shown} has port {} and is no standby; {FREE_THE_PORT}",
                server.port
            ),
            (true, true) | (false, false) => {}
        }
        ensure!(
            args.join.is_some() || args.bin_dir.as_ref().is_none_or(|dir| dir.canonicalize().ok() == server.bin_dir.canonicalize().ok()),
            "--bin-dir: the PostgreSQL in {shown} runs with other programs; leave the option out"
        );
        Ok(())
    }

    /// Returns the options with the port and the programs of the server.
    pub fn complete(&self, args: &InitArgs) -> InitArgs {
        let bin_dir = Some(self.server.bin_dir.clone());
        InitArgs { postgres_port: Some(self.server.port), bin_dir, ..args.clone() }
    }

    /// Returns the secret of an unfinished take-over of this server, which has written `file`.
    ///
    /// # Errors
    /// The file, or the directory of the embedded store, belongs to something else.
    pub fn earlier_secret(
        &self,
        plan: &NodePlan<'_>,
        file: &Path,
    ) -> anyhow::Result<Option<ClusterSecret>> {
        let step =
            Step::EarlierSecret { file: file.into(), data_dir: self.server.data_dir.clone() };
        let text: Option<String> = step.run(self.user.as_ref())?;
        // Each agent writes this file when it starts.
        ensure!(
            text.is_none() || plan.path(".users").symlink_metadata().is_err(),
            "this server is a member already, with the file {}; start its agent",
            file.display()
        );
        if text.is_none() {
            check_absent([&file.to_owned(), &plan.path(".raft")])?;
        }
        Ok(text.map(|text| ClusterSecret::parse(&text, &plan.cluster)).transpose()?)
    }

    /// Shows the changes, and makes them if the operator agrees. `new_file` is the text for a node without data. Returns
    /// the text that was written to `file`. The agent is not started.
    ///
    /// # Errors
    /// One line, which says what was changed.
    pub async fn adopt(
        &self,
        plan: &NodePlan<'_>,
        secret: &ClusterSecret,
        file: &Path,
        new_file: &str,
    ) -> anyhow::Result<String> {
        let (server, user, access) = (&self.server, self.user.as_ref(), self.access.clone());
        let shown = server.data_dir.display();
        ensure!(
            !plan.starts_service
                || !READ_ONLY_FOR_THE_SERVICE.iter().any(|it| server.data_dir.starts_with(it)),
            "the service hathi@ may not write to {shown}; do not let this command start it, and add ReadWritePaths to it first"
        );
        let is_member = Step::IsMember { access: access.clone(), configuration: new_file.into() };
        ensure!(
            !server.is_standby || is_member.run::<bool>(user)?,
            "the standby in {shown} lacks the replication user of the cluster {}; if it follows that cluster, let it catch up",
            plan.cluster
        );
        let adapted = settings::adapt(parse(new_file)?, server, &plan.address, &plan.clients)?;
        let text = render(new_file, &adapted.document);
        let unit = user.and_then(|user| old_unit(server.pid, user));
        validate(plan, secret, file, &text, user.map(|user| (user.uid, user.gid)))?;
        let report = &plan.args.report;
        self.show(report, &adapted.changes, unit.as_deref());
        if report.dry_run {
            return Ok(text);
        }
        ensure!(questions::agrees(plan.args, "Go on").await?, "nothing was changed");

        // Nothing below awaits, so Ctrl-C does not end the command between two steps.
        self.write_files(plan, secret, file, &text)?;
        let again = || {
            format!("{} is written; remove the cause, and run this command again", file.display())
        };
        if !server.is_standby {
            let store = (plan.store == EMBEDDED).then(|| plan.path(".raft"));
            Step::Prepare { access, configuration: text.clone(), store }
                .run::<()>(user)
                .with_context(again)?;
        }
        if user.is_some() && plan.args.file.is_none() && Path::new(SYSTEM_UNITS).is_dir() {
            let mounts = mounts_drop_in(&[server.data_dir.clone(), plan.path(".raft")]);
            write_drop_in(&format!("hathi@{}.service", plan.cluster), "mounts.conf", &mounts)
                .with_context(again)?;
        }
        let retired = unit.map(|unit| write_drop_in(&unit, "hathi.conf", &retiring_drop_in(file)));
        let retired = retired.transpose().with_context(again)?;
        let restart = Step::Restart {
            server: Box::new(server.clone()),
            new: adapted.first,
            log: plan.path(".log"),
        };
        // The drop-in stays after a failure: the server then runs outside of its unit, which a second run would not find.
        restart.run_by::<()>(restart_command(plan), user).with_context(|| match &retired {
            Some(drop_in) => format!(
                "{}; until then no service starts PostgreSQL at boot; to give up instead, remove that file and {}",
                again(),
                drop_in.display()
            ),
            None => again(),
        })?;
        self.print_result(plan);
        Ok(text)
    }

    fn print_result(&self, plan: &NodePlan<'_>) {
        let (server, report) = (&self.server, &plan.args.report);
        report.print_line("\nPostgreSQL was restarted, and accepts connections.");
        let slot = server.parameters.get("primary_slot_name").filter(|_| server.is_standby);
        let own_slot = hathi_dcs::MemberName::from(plan.name.as_str()).slot_name();
        if let Some(slot) = slot.filter(|slot| !slot.is_empty() && **slot != own_slot) {
            report.print_line(format!(
                "Its former slot will keep WAL indefinitely. When this node streams as a member, run on the server that it followed:\n  \
                 SELECT pg_drop_replication_slot('{slot}')"
            ));
        }
    }

    fn show(&self, report: &super::Report, changes: &[String], unit: Option<&str>) {
        let server = &self.server;
        let (major, data_dir) = (server.major, server.data_dir.display());
        report.print_line(format!("Taking over PostgreSQL {major} in {data_dir}:"));
        let mut lines = changes.to_vec();
        lines.push(format!(
            "the agent manages the settings from now on, also those of ALTER SYSTEM; a file that is replaced is kept as NAME{SAVED_SUFFIX}"
        ));
        if server.config_file.starts_with("/etc/postgresql") {
            lines.push("Debian's tools, such as pg_ctlcluster and pg_dropcluster, no longer know this server".to_owned());
        }
        lines.push(match unit {
            Some(unit) => format!("{unit} no longer starts or stops it"),
            None => "no service runs it now; if one would start it at boot, disable that service"
                .to_owned(),
        });
        lines.push("PostgreSQL is restarted once, now, which ends all sessions".to_owned());
        for line in lines {
            report.print_line(format!("- {line}"));
        }
    }

    /// Writes the file and its companions.
    fn write_files(
        &self,
        plan: &NodePlan<'_>,
        secret: &ClusterSecret,
        file: &Path,
        text: &str,
    ) -> anyhow::Result<()> {
        let user = self.user.as_ref();
        let owner = user.map(|user| (user.uid, user.gid));
        // After an interrupted run the server may be using the certificate.
        let is_repeated = file.symlink_metadata().is_ok();
        let written = write_companion_files(plan, secret, file, text, owner)
            .and_then(|()| configuration_file::write(file, text, is_repeated, owner));
        if written.is_err() && !is_repeated {
            companion_files(plan, file).iter().for_each(|path| configuration_file::remove(path));
        }
        written
    }
}

/// Reads the text of a configuration.
///
/// # Errors
/// It is not YAML.
pub fn parse(text: &str) -> anyhow::Result<Value> {
    hathi_config::parse_yaml("", text).map_err(|why| anyhow!("{why}"))
}

/// Returns the text of a configuration, below the heading of `new_file`, which has the secret.
pub fn render(new_file: &str, document: &Value) -> String {
    let heading = new_file.split_once("\n\n").unwrap_or_default().0;
    format!(
        "{heading}\n\n{}",
        document.as_object().map(configuration_file::text).unwrap_or_default()
    )
}

/// True if the path can stand between quotes in a unit, and be printed.
fn is_plain_path(path: &Path) -> bool {
    let is_special = |c: char| c.is_control() || "\"\\".contains(c);
    path.is_absolute() && path.to_str().is_some_and(|text| !text.contains(is_special))
}

/// Returns the service that started this process, if the process is one of `user`.
fn old_unit(pid: i32, user: &User) -> Option<String> {
    let is_own = std::fs::metadata(format!("/proc/{pid}")).ok()?.uid() == user.uid;
    systemd_unit(pid).filter(|_| is_own)
}

/// Returns what keeps a unit of PostgreSQL from starting while the agent's file exists. When its postmaster ends, the
/// unit must neither start another one nor run a stop command, which would hit the next one.
fn retiring_drop_in(file: &Path) -> String {
    format!(
        "# Written by `hathi init`: an agent manages this server.\n[Unit]\nConditionPathExists=!{}\n\
         [Service]\nExecStop=\nExecStopPost=\nRestart=no\n",
        file.to_string_lossy().replace('%', "%%")
    )
}

fn write_drop_in(unit: &str, name: &str, text: &str) -> anyhow::Result<PathBuf> {
    let folder = Path::new(SYSTEM_UNITS).join(format!("{unit}.d"));
    let file = folder.join(name);
    let written = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, text));
    written.with_context(|| file.display().to_string())?;
    if Path::new("/run/systemd/system").is_dir() {
        systemctl(&["daemon-reload"])?;
    }
    Ok(file)
}

/// Returns the command that runs this program for the restart. Under systemd the server gets a scope of its own: it then
/// outlives the operator's session, and at a shutdown its agent can hand over before systemd ends it.
fn restart_command(plan: &NodePlan<'_>) -> Command {
    let in_scope = |program: &Path| {
        let mut command = Command::new("systemd-run");
        command.args([
            "--scope",
            "--quiet",
            "--collect",
            "--description=PostgreSQL, taken over by hathi",
        ]);
        command.arg(format!("--property=Before=hathi@{}.service", plan.cluster)).arg(program);
        command
    };
    let has_scopes = can_start(plan.args)
        && in_scope(Path::new("true")).output().is_ok_and(|output| output.status.success());
    match std::env::current_exe() {
        Ok(program) if has_scopes => in_scope(&program),
        Ok(_) | Err(_) => Command::new("/proc/self/exe"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_get_plain_text_only() {
        assert!(is_plain_path(Path::new("/srv/my pg/15")));
        for path in ["data", "/srv/a\nb", "/srv/a\"b", "/srv/a\\"] {
            assert!(!is_plain_path(Path::new(path)), "{path:?}");
        }
        let text = retiring_drop_in(Path::new("/etc/hathi/main.yml"));
        assert!(text.contains("\nConditionPathExists=!/etc/hathi/main.yml\n"), "{text}");
        assert!(text.contains("\nExecStop=\n") && text.contains("\nRestart=no\n"), "{text}");
    }
}

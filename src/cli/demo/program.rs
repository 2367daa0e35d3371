//! The programs of the demo and their user: PostgreSQL's directory, this executable, and the OS
//! user that runs them.

use anyhow::{Context, bail, ensure};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The user that runs everything if the demo was started as root: PostgreSQL refuses to run as
/// root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunAs {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
}

/// Lets `command` run as that user, without supplementary groups: the standard library drops those
/// of root when it changes the uid.
pub fn become_user<'a>(command: &'a mut Command, user: Option<&RunAs>) -> &'a mut Command {
    match user {
        Some(user) => command.gid(user.gid).uid(user.uid),
        None => command,
    }
}

/// Returns the user to run as: `None` for an ordinary user, `postgres` for root.
///
/// # Errors
/// The demo was started as root, and there is no such user.
pub fn run_as() -> anyhow::Result<Option<RunAs>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let name = "postgres".to_owned();
    let id = |flag: &str| -> anyhow::Result<u32> {
        let out = Command::new("id").args([flag, &name]).output().context("id cannot be run")?;
        ensure!(
            out.status.success(),
            "PostgreSQL does not run as root and there is no OS user {name}: install PostgreSQL, \
             or run this command as an ordinary user"
        );
        String::from_utf8_lossy(&out.stdout).trim().parse().context("id printed no number")
    };
    Ok(Some(RunAs { uid: id("-u")?, gid: id("-g")?, name }))
}

/// Returns the directory of initdb, postgres and pg_ctl.
///
/// # Errors
/// No directory has all of them.
pub fn postgres_bin_dir(requested: Option<&Path>) -> anyhow::Result<PathBuf> {
    let has_programs =
        |dir: &Path| ["postgres", "initdb", "pg_ctl"].iter().all(|p| dir.join(p).exists());
    if let Some(dir) = requested {
        ensure!(
            has_programs(dir),
            "--bin-dir {}: no postgres, initdb and pg_ctl there",
            dir.display()
        );
        return std::path::absolute(dir).context("--bin-dir is no usable path");
    }
    let mut versions: Vec<(u32, PathBuf)> = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|e| Some((e.file_name().to_str()?.parse().ok()?, e.path().join("bin"))))
        .filter(|(_, dir)| has_programs(dir))
        .collect();
    versions.sort();
    if let Some((_, newest)) = versions.pop() {
        return Ok(newest);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    match std::env::split_paths(&path).find(|dir| has_programs(dir)) {
        Some(dir) => Ok(dir),
        None => bail!(
            "no PostgreSQL found (looked below /usr/lib/postgresql and in the PATH): install it \
             (`apt install postgresql`), or name its directory with --bin-dir"
        ),
    }
}

/// Returns a path of this executable that `user` can run: its own path, or that of a copy in `dir`.
///
/// # Errors
/// The executable cannot be copied.
pub fn runnable_by(user: Option<&RunAs>, dir: &Path) -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe().context("this executable's path is unknown")?;
    if user.is_none() {
        return Ok(executable);
    }
    let mut probe = Command::new("test");
    probe.arg("-x").arg(&executable).stdin(Stdio::null());
    if become_user(&mut probe, user).status().is_ok_and(|s| s.success()) {
        return Ok(executable);
    }
    let copy = dir.join("hathi");
    std::fs::copy(&executable, &copy)
        .with_context(|| format!("{} cannot be written", copy.display()))?;
    Ok(copy)
}

/// Returns what calls this program in another terminal: `hathi` if that is found there, else its path.
pub fn command_line_name() -> String {
    let Ok(executable) = std::env::current_exe() else { return "hathi".to_owned() };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let first =
        std::env::split_paths(&path).map(|dir| dir.join("hathi")).find(|file| file.exists());
    match first.and_then(|file| file.canonicalize().ok()) {
        Some(resolved) if resolved == executable => "hathi".to_owned(),
        Some(_) | None => executable.display().to_string(),
    }
}

/// Generates a password: 16 hexadecimal digits from the kernel.
///
/// # Errors
/// /dev/urandom cannot be read.
pub fn secret() -> anyhow::Result<String> {
    use std::io::Read;
    let mut raw = [0_u8; 8];
    let read = std::fs::File::open("/dev/urandom").and_then(|mut f| f.read_exact(&mut raw));
    read.context("/dev/urandom cannot be read")?;
    Ok(raw.iter().map(|b| format!("{b:02x}")).collect())
}

/// Returns a command that runs as `user` and appends its output to `log`.
///
/// # Errors
/// The log cannot be written.
pub fn logged_command(program: &Path, log: &Path, user: Option<&RunAs>) -> anyhow::Result<Command> {
    let out = std::fs::File::options().create(true).append(true).open(log);
    let out = out.with_context(|| format!("{} cannot be written", log.display()))?;
    let err = out.try_clone().context("a file handle cannot be duplicated")?;
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(out).stderr(err);
    // Ctrl-C in the terminal is for the demo, which then stops its processes in order.
    become_user(&mut command, user).process_group(0);
    Ok(command)
}

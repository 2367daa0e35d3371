//! How the demo starts its processes: this executable, their logs and their passwords.

use anyhow::Context;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns a path of this executable that this user can run: its own path, or that of a copy in `dir`.
///
/// # Errors
/// The executable cannot be copied.
pub fn runnable(dir: &Path) -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe().context("this executable's path is unknown")?;
    if rustix::fs::access(&executable, rustix::fs::Access::EXEC_OK).is_ok() {
        return Ok(executable);
    }
    let copy = dir.join("hathi");
    std::fs::copy("/proc/self/exe", &copy)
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
    Ok(data_encoding::HEXLOWER.encode(&raw))
}

/// Returns a command that appends its output to `log`.
///
/// # Errors
/// The log cannot be written.
pub fn logged_command(program: &Path, log: &Path) -> anyhow::Result<Command> {
    let out = std::fs::File::options().create(true).append(true).open(log);
    let out = out.with_context(|| format!("{} cannot be written", log.display()))?;
    let err = out.try_clone().context("a file handle cannot be duplicated")?;
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(out).stderr(err);
    // Ctrl-C in the terminal is for the demo, which then stops its processes in order.
    command.process_group(0);
    Ok(command)
}

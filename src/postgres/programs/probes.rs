//! Asks the installed programs about themselves. Each function blocks until the program has ended.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

fn output_of(program: &Path, option: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&Command::new(program).arg(option).output()?.stdout).into_owned())
}

/// Returns the line in which a program of PostgreSQL names its version.
///
/// # Errors
/// The program cannot be run.
pub fn version(program: &Path) -> io::Result<String> {
    output_of(program, "--version")
}

/// Parses versions such as `postgres (PostgreSQL) 15.18 (Debian …)` and `17beta1`. Products that are made of
/// PostgreSQL have the same numbers, and another name in the brackets.
pub fn major_of(version: &str) -> Option<u32> {
    let (_, rest) = version.split_once(") ")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

/// Returns the major version of the server in this directory.
pub fn major_in(directory: &Path) -> Option<u32> {
    major_of(&version(&directory.join("postgres")).ok()?)
}

/// Returns the value of a parameter with which this server was built.
pub fn default_of(postgres: &Path, name: &str) -> Option<String> {
    let text = output_of(postgres, "--describe-config").ok()?;
    // The columns are name, context, group, type, value at the start, …
    let columns = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'))?;
    columns.split('\t').nth(3).map(str::to_owned)
}

/// Returns the first word of a shell command, if it is a plain one that the shell does not know.
pub fn missing_program(data_dir: &Path, command: &str) -> Option<String> {
    let word = command.split_whitespace().next()?;
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "_./-".contains(c));
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "command -v -- \"$1\"", "sh", word]).current_dir(data_dir);
    (is_plain && !shell.stdin(Stdio::null()).output().ok()?.status.success())
        .then(|| word.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read() {
        for (text, major) in [
            ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n", Some(15)),
            ("postgres (PostgreSQL) 17beta1", Some(17)),
            ("edb-postgres (EnterpriseDB) 16.4.1\n", Some(16)),
            ("postgres (PostgreSQL) 14.7 - Percona Distribution\n", Some(14)),
            ("postgres (PostgreSQL) devel", None),
            ("", None),
        ] {
            assert_eq!(major_of(text), major, "{text}");
        }
    }
}

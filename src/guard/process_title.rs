//! The name and command line that a guard process shows in the process list.
//!
//! `killall hathi`, `pkill -f /etc/hathi/node.yml` and `kill -9 $(pidof hathi)` are meant for the agent.
//! They select by the name of a process, by its command line, or by the file that it runs. If a guard
//! process matched, it would die together with the agent, and a primary would continue to write after its
//! lease. So a guard process runs under the name of the system's program loader, and its command line is a
//! title.

use rustix::fs::{Access, access};
use std::ffi::{CStr, OsString};
use std::path::{Path, PathBuf};

/// The two kinds of guard processes, as the process list names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardRole {
    /// The one guard process of a data directory.
    Guard,
    /// The parent process of a postmaster.
    Parent,
}

impl GuardRole {
    fn name(self) -> &'static CStr {
        match self {
            Self::Guard => c"lease-guard",
            Self::Parent => c"lease-parent",
        }
    }

    /// The title. Zero bytes separate its words, as in a command line.
    fn title(self) -> &'static str {
        match self {
            Self::Guard => "lease\0guard\0stops the server when its lease ends",
            Self::Parent => "lease\0parent\0a leader's server ends with this process",
        }
    }
}

/// Returns the beginning of a command line that runs `program`: through the loader, if there is an
/// executable one.
pub fn command_prefix(program: &Path) -> Vec<OsString> {
    let loader = loader().map(PathBuf::into_os_string);
    loader.into_iter().chain([program.as_os_str().to_owned()]).collect()
}

/// Returns the loader that started this program; `None` for a static program.
fn loader() -> Option<PathBuf> {
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let files = maps.lines().filter_map(|line| line.get(line.find('/')?..));
    // The C library may have been replaced since. Then the new loader has the same path.
    let mut files = files.map(|file| Path::new(file.trim_end_matches(" (deleted)")));
    let is_loader = |file: &&Path| {
        file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-"))
    };
    files.find(is_loader).filter(|file| access(*file, Access::EXEC_OK).is_ok()).map(Path::to_owned)
}

/// Sets the name and the title of this process. The arguments must have been read before.
pub fn set_title(kind: GuardRole) {
    let _ = rustix::thread::set_name(kind.name());
    let Some((from, size)) = argument_area() else { return };
    let title = kind.title().as_bytes();
    let length = title.len().min(size.saturating_sub(1));
    let address = std::ptr::with_exposed_provenance_mut::<u8>(from);
    // SAFETY: the kernel reports that the arguments of this process are at this address: writable memory of
    // its own that stays mapped for its whole life. No other thread runs, and only the kernel reads the
    // arguments again, for the process list. The last byte stays zero.
    unsafe {
        std::ptr::write_bytes(address, 0, size);
        std::ptr::copy_nonoverlapping(title.as_ptr(), address, length);
    }
}

/// Returns the address and the size in bytes of the arguments: fields 48 and 49 of `/proc/self/stat`.
fn argument_area() -> Option<(usize, usize)> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = text.get(text.rfind(')')? + 1..)?.split_ascii_whitespace().skip(45);
    let from: usize = fields.next()?.parse().ok()?;
    let to: usize = fields.next()?.parse().ok()?;
    (from > 0 && to > from).then_some((from, to - from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loader_runs_a_program() {
        let words = command_prefix(Path::new("/bin/echo"));
        assert_eq!(words.len(), 2, "{words:?}");
        let output = std::process::Command::new(&words[0]).arg(&words[1]).arg("yes").output();
        assert_eq!(output.unwrap().stdout, b"yes\n");
        let (from, size) = argument_area().unwrap();
        assert!(from > 0 && size > 0);
    }
}

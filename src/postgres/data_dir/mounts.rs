//! Finds mount points in the kernel's list. A comparison of devices would miss a bind mount.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

const LIST: &str = "/proc/self/mountinfo";

/// Returns a mount point that is this directory, or lies anywhere below it. Such a directory can be neither renamed
/// without its mount, nor removed. Blocks on the disk.
///
/// # Errors
/// The kernel's list cannot be read.
pub fn find_within(directory: &Path) -> io::Result<Option<PathBuf>> {
    let list = std::fs::read(LIST).map_err(hathi_disk::with_path(Path::new(LIST)))?;
    let real = std::fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    Ok(find_in_list(&list, &real))
}

fn find_in_list(list: &[u8], directory: &Path) -> Option<PathBuf> {
    let lines = list.split(|byte| *byte == b'\n');
    let points = lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
    points.map(unescape).filter(|point| point.starts_with(directory)).min()
}

/// Reads a path in which white space and backslashes are written as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        path.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8).ok());
        path.extend_from_slice(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All these mounts are on one device.
    #[test]
    fn mounts_at_and_below_a_directory_are_found() {
        let list = b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     2 1 8:1 /volume /srv/a/data/pg_wal rw - ext4 /dev/sda1 rw\n\
                     3 1 8:1 /\xff /srv/b\\040\\011\\134c rw - ext4 /dev/sda1 rw\n";
        for (directory, expected) in [
            ("/srv/a/data", Some("/srv/a/data/pg_wal")),
            ("/srv/a/data/pg_wal", Some("/srv/a/data/pg_wal")),
            ("/srv/a/data/pg_wal/below", None),
            ("/srv/a/dat", None),
            ("/srv/b \t\\c", Some("/srv/b \t\\c")),
        ] {
            assert_eq!(find_in_list(list, Path::new(directory)), expected.map(PathBuf::from));
        }
        assert_eq!(find_within(Path::new("/proc")).unwrap(), Some(PathBuf::from("/proc")));
    }
}

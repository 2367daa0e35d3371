//! Reduces the memory of an idle agent or router.

use rustix::mm::{Advice, madvise};
use std::collections::BTreeSet;

/// Releases the pages of program text and constants that only the start needed: the configuration's reader, the
/// command line, the handshakes. The kernel maps sixteen pages around each one that is used and
/// counts them as this process's own. Pages that are used again come back from the page cache.
///
/// Returns how many bytes were released at most.
pub fn release_program_text() -> usize {
    let Ok(maps) = std::fs::read_to_string("/proc/self/maps") else { return 0 };
    let mut released_bytes = 0;
    for (from, to) in unwritten_mappings(&maps) {
        // SAFETY: a private mapping of a file that was never written:
        // what is dropped is read from the file again, the same bytes.
        if unsafe { madvise(from as *mut _, to - from, Advice::LinuxDontNeed) }.is_ok() {
            released_bytes += to - from;
        }
    }
    released_bytes
}

/// Returns freed memory to the kernel. The allocator keeps what the start needed, for the command line above all, because
/// something behind it is still in use.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the allocator locks itself, and touches only memory that is free.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Returns the addresses of code and constants in lines like `from-to r-xp offset device inode /path`. A mapping `r--p`
/// counts only if it is the first of its file: a later one holds relocations, which are in no file.
fn unwritten_mappings(maps: &str) -> Vec<(usize, usize)> {
    let mut files = BTreeSet::new();
    let range = |line| {
        let mut words = str::split_ascii_whitespace(line);
        let (from, to) = words.next()?.split_once('-')?;
        let (permissions, offset) = (words.next()?, words.next()?);
        let is_first = files.insert(words.nth(2).filter(|path| path.starts_with('/'))?);
        let has_constants = is_first && permissions == "r--p" && offset == "00000000";
        let range = usize::from_str_radix(from, 16).ok().zip(usize::from_str_radix(to, 16).ok());
        range.filter(|_| permissions == "r-xp" || has_constants)
    };
    maps.lines().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_and_constants_are_released() {
        let maps = "\
            01-02 r--p 00000000 fd:00 77   /usr/bin/hathi
            02-03 r-xp 00001000 fd:00 77   /usr/bin/hathi
            03-04 r--p 00002000 fd:00 77   /usr/bin/hathi
            04-05 rw-p 00003000 fd:00 77   /usr/bin/hathi
            05-06 r-xp 00000000 fd:00 78   /usr/lib/libsmall.so
            06-07 r--p 00000000 fd:00 78   /usr/lib/libsmall.so
            07-08 r-xs 00001000 fd:00 79   /usr/lib/shared
            08-09 r-xp 00000000 00:00 0
            09-0a r-xp 00000000 00:00 0    [vdso]
            nonsense";
        assert_eq!(unwritten_mappings(maps), [(1, 2), (2, 3), (5, 6)]);
        assert!(release_program_text() > 0, "and this program goes on");
    }
}

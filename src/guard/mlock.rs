//! Locks the guard process in memory, because on a machine that swaps it must not wait for a disk when the
//! lease ends. Only the pages it needs are locked; the rest of its program stays on disk.

use rustix::mm::{MlockAllFlags, mlock, mlockall};
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};

/// The present bit of an entry in /proc/self/pagemap.
const PAGE_PRESENT: u64 = 1 << 63;

/// Locks all pages that are in memory now, and with the necessary right also later ones. Call it after
/// everything that will be needed was used once.
///
/// # Errors
/// A part is not locked; one line for the operator. The guard works all the same as long as the machine
/// does not swap.
pub fn lock_memory() -> Result<(), String> {
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    if mlockall(flags).is_ok() {
        return Ok(());
    }
    // Without that right, RLIMIT_MEMLOCK counts every mapping in full. So lock only the pages in use.
    let failed = |why: std::io::Error| format!("its memory is not locked: {why}");
    let maps = std::fs::read_to_string("/proc/self/maps").map_err(failed)?;
    let pagemap = File::open("/proc/self/pagemap").map_err(failed)?;
    let page = rustix::param::page_size();
    let (mut locked, mut wanted, mut last_error) = (0, 0, None);
    // Writable pages first: they exist in no file, so the kernel swaps them out first.
    let (own, of_files): (Vec<&str>, Vec<&str>) = maps.lines().partition(|line| is_writable(line));
    for (from, to) in own.into_iter().chain(of_files).filter_map(parse_range) {
        for (start, pages) in resident_runs(&pagemap, from / page, to / page) {
            wanted += pages;
            // SAFETY: locking pages that are mapped changes nothing that any code could see; if they
            // are not mapped any more it fails.
            match unsafe { mlock((start * page) as *mut _, pages * page) } {
                Ok(()) => locked += pages,
                Err(why) => last_error = Some(why),
            }
        }
    }
    last_error.map_or(Ok(()), |why| {
        let kb = |pages: usize| pages * page / 1024;
        Err(format!(
            "{} of {} kB of its memory are locked ({why}); on a machine that swaps raise \
             RLIMIT_MEMLOCK (systemd: LimitMEMLOCK=64M)",
            kb(locked),
            kb(wanted)
        ))
    })
}

/// Parses `from-to rwxp …`; `None` for mappings that belong to the kernel.
fn parse_range(line: &str) -> Option<(usize, usize)> {
    let (range, rest) = line.split_once(' ')?;
    if rest.starts_with("---") || rest.ends_with("[vvar]") || rest.ends_with("[vsyscall]") {
        return None;
    }
    let (from, to) = range.split_once('-')?;
    Some((usize::from_str_radix(from, 16).ok()?, usize::from_str_radix(to, 16).ok()?))
}

fn is_writable(line: &str) -> bool {
    line.split(' ').nth(1).is_some_and(|rights| rights.contains('w'))
}

/// Returns the runs of pages of a mapping that are in memory: the first page, and how many.
fn resident_runs(pagemap: &File, from: usize, to: usize) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    let mut bytes = [0_u8; 8];
    let mut entries = BufReader::with_capacity(4096, pagemap);
    let is_found = entries.seek(SeekFrom::Start(from as u64 * 8)).is_ok();
    for number in from..to {
        if !is_found || entries.read_exact(&mut bytes).is_err() {
            break;
        }
        if u64::from_ne_bytes(bytes) & PAGE_PRESENT == 0 {
            continue;
        }
        match runs.last_mut() {
            Some((start, pages)) if *start + *pages == number => *pages += 1,
            Some(_) | None => runs.push((number, 1)),
        }
    }
    runs
}

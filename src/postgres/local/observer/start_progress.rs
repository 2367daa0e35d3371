//! Distinguishes a slow start from one that makes no progress.
//!
//! Crash recovery may take hours, and must not be interrupted. A standby whose next WAL exists nowhere waits
//! for ever, and looks the same to its clients. The startup process shows the difference.

use crate::observer::Observer;
use hathi_dcs::{Millis, boottime};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::wal_record::is_segment_name;
use hathi_process::{ProcessId, children, startup_process, stat, title};

/// Shortest time in milliseconds between two looks at the startup process: each reads all of /proc.
const INTERVAL_MS: u64 = 5_000;
/// The longest time that one look may add. The agent or the machine may have stood still in between.
const LONGEST_STEP_MS: u64 = 3 * INTERVAL_MS;

/// What the startup process shows of its work.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StartSigns {
    postmaster: ProcessId,
    /// It computes, or waits for a disk.
    works: bool,
    /// The WAL segment that it replays or waits for, without the timeline.
    segment: Option<String>,
    /// A program that it runs, such as a restore command.
    program: Option<ProcessId>,
}

impl StartSigns {
    /// `None`: there is no startup process yet. Then nothing shows that the server is stuck.
    fn read(postmaster: ProcessId) -> Option<Self> {
        let startup = startup_process(postmaster)?;
        let state = stat(startup.pid)?.state;
        Some(Self {
            postmaster,
            works: matches!(state, 'R' | 'D'),
            segment: segment(&title(startup.pid)),
            program: children(startup.pid).first().copied(),
        })
    }

    /// True if the startup process has done something since `before`, or is doing it.
    fn is_progress_since(&self, before: &Self) -> bool {
        self.postmaster != before.postmaster
            || self.works
            || self.segment != before.segment
            // A restore command that fails again and again is a new process each time.
            || self.program.is_some() && self.program == before.program
    }
}

/// Returns the number of the segment in a title such as `postgres: startup recovering 00000002000000000000000A`.
/// The timeline does not count: a standby that waits tries one after the other.
fn segment(title: &str) -> Option<String> {
    let word = title.split(' ').rfind(|word| is_segment_name(word))?;
    word.get(8..).map(str::to_owned)
}

/// The last look at a starting server.
#[derive(Clone, Debug)]
pub(crate) struct StartProgress {
    signs: StartSigns,
    checked_at: Millis,
    stalls_ms: u64,
}

impl StartProgress {
    /// The first look at this start.
    fn begin(signs: StartSigns, now: Millis) -> Self {
        Self { signs, checked_at: now, stalls_ms: 0 }
    }

    fn next(self, signs: StartSigns, now: Millis) -> Self {
        if signs.is_progress_since(&self.signs) {
            return Self::begin(signs, now);
        }
        let step = now.since(self.checked_at).min(LONGEST_STEP_MS);
        Self { signs, checked_at: now, stalls_ms: self.stalls_ms + step }
    }
}

impl Observer {
    /// Returns for how many milliseconds the start of this postmaster has shown no progress.
    pub(super) async fn start_stalls_ms(&self, postmaster: ProcessId) -> u64 {
        let last = self.memory.start_progress.lock().clone();
        let last = last.filter(|last| last.signs.postmaster == postmaster);
        let now = boottime();
        if let Some(last) = &last
            && now.since(last.checked_at) < INTERVAL_MS
        {
            return last.stalls_ms;
        }
        let signs = run_blocking(move || StartSigns::read(postmaster)).await.flatten();
        let progress = signs.map(|signs| match last {
            Some(last) => last.next(signs, now),
            None => StartProgress::begin(signs, now),
        });
        let stalls_ms = progress.as_ref().map_or(0, |progress| progress.stalls_ms);
        *self.memory.start_progress.lock() = progress;
        stalls_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Work, another segment, and a program that still runs count as progress. Another timeline of the same segment
    /// and a new process of the same command do not.
    #[test]
    fn a_start_without_progress_is_told_from_a_slow_one() {
        let process = |pid| ProcessId { pid, start_time: 1 };
        let waits = StartSigns {
            postmaster: process(1),
            works: false,
            segment: segment("postgres: demo: startup waiting for 00000002000000000000000A"),
            program: Some(process(7)),
        };
        let other_timeline = segment("postgres: startup recovering 00000001000000000000000A");
        assert_eq!(other_timeline.as_deref(), Some("000000000000000A"));
        let next = segment("postgres: startup recovering 00000001000000000000000B");
        assert_eq!(segment("postgres: startup"), None);
        let same = StartSigns { program: Some(process(8)), ..waits.clone() };
        for (what, now, expected) in [
            ("it waits", same.clone(), false),
            ("another timeline", StartSigns { segment: other_timeline, ..same.clone() }, false),
            ("no command", StartSigns { program: None, ..same.clone() }, false),
            ("the same command", waits.clone(), true),
            ("work", StartSigns { works: true, ..same.clone() }, true),
            ("the next segment", StartSigns { segment: next, ..same.clone() }, true),
            ("another server", StartSigns { postmaster: process(2), ..same.clone() }, true),
        ] {
            assert_eq!(now.is_progress_since(&waits), expected, "{what}");
        }
        let began = StartProgress::begin(waits.clone(), Millis(1_000));
        let later = began.next(same.clone(), Millis(6_000));
        assert_eq!(later.stalls_ms, 5_000);
        let later = later.next(waits, Millis(9_999_000));
        assert_eq!(later.stalls_ms, 5_000 + LONGEST_STEP_MS, "the machine may have been suspended");
        let later = later.next(StartSigns { works: true, ..same }, Millis(9_999_500));
        assert_eq!(later.stalls_ms, 0);
    }
}

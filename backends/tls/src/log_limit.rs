//! Limits repeated log lines: each line appears once a minute.

use parking_lot::Mutex;
use std::collections::HashSet;
use std::time::{Duration, Instant};

/// The maximum number of different lines a minute, because unknown clients can cause new ones at
/// will.
const MAX_LINES: usize = 60;
const PERIOD: Duration = Duration::from_secs(60);

static LOGGED_LINES: Mutex<Option<(Instant, HashSet<String>)>> = Mutex::new(None);

/// True if this line was not logged in the last minute, and the limit is not reached.
pub fn is_news(line: &str) -> bool {
    let mut said = LOGGED_LINES.lock();
    let now = Instant::now();
    let (_, lines) = match &mut *said {
        Some(period) if now.duration_since(period.0) < PERIOD => period,
        old => old.insert((now, HashSet::new())),
    };
    lines.len() < MAX_LINES && lines.insert(line.to_owned())
}

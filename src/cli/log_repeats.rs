//! Limits warnings and errors that repeat: after the first ones, they come once a minute, with a count.
//!
//! No other part of the program needs a limit of its own, also where an unknown client can cause a warning at will.

use chrono::{DateTime, Local};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const PERIOD: Duration = Duration::from_secs(60);
/// The number of different texts that one place in the code may log in a period. Further ones are counted together.
const MAX_TEXTS: usize = 60;
/// The same number for the loggers whose name ends with [`STRANGERS`].
const MAX_TEXTS_OF_STRANGERS: usize = 8;
/// The end of the name of each logger whose lines a client without credentials can cause, and vary.
const STRANGERS: &str = "::strangers";
/// The logger of the counts, which are not limited themselves.
const TARGET: &str = "hathi::log";

/// A warning that was seen in the present period.
struct Entry {
    level: Level,
    period_ends: Instant,
    /// How many more lines are logged at once.
    allowance: u32,
    /// How many lines were left out, and the last one with its time.
    left_out: Option<(u64, String, DateTime<Local>)>,
}

#[derive(Default)]
struct Warnings {
    /// By the place in the code, and then by the text. The texts beyond [`MAX_TEXTS`] share `None`.
    places: HashMap<&'static str, HashMap<Option<String>, Entry>>,
    is_reporter_running: bool,
}

impl Warnings {
    /// Returns true if the line is to be logged now, and counts it otherwise.
    fn admit(
        &mut self,
        place: &'static str,
        max_texts: usize,
        text: String,
        first: Entry,
        now: Instant,
    ) -> bool {
        let entries = self.places.entry(place).or_default();
        entries.retain(|_, entry| entry.period_ends > now || entry.left_out.is_some());
        let key = Some(without_measurements(&text));
        let entry = if entries.len() < max_texts || entries.contains_key(&key) {
            entries.entry(key).or_insert(first)
        } else {
            entries.entry(None).or_insert(Entry { allowance: 0, ..first })
        };
        if entry.allowance > 0 {
            entry.allowance -= 1;
            return true;
        }
        let count = entry.left_out.as_ref().map_or(0, |(count, ..)| *count);
        entry.left_out = Some((count + 1, text, Local::now()));
        false
    }

    /// Returns a line for each warning that was left out in a period that has ended, and begins its next period.
    fn take_counts(&mut self, now: Instant) -> Vec<(Level, String)> {
        let mut lines = Vec::new();
        for (key, entry) in self.places.values_mut().flatten() {
            let Some((count, text, at)) = entry.left_out.take_if(|_| entry.period_ends <= now)
            else {
                continue;
            };
            entry.period_ends = now + PERIOD;
            let what = match (key, count) {
                (None, _) => format!("{count} similar messages"),
                (_, 1) => "repeated once".to_owned(),
                (_, _) => format!("repeated {count} times"),
            };
            let at = at.format("%H:%M:%S");
            lines.push((entry.level, format!("{text} ({what} in the last minute, last at {at})")));
        }
        lines
    }

    /// Returns when the next count is due, if a line was left out.
    fn next_count(&self) -> Option<Instant> {
        let entries = self.places.values().flat_map(HashMap::values);
        entries.filter(|entry| entry.left_out.is_some()).map(|entry| entry.period_ends).min()
    }
}

/// Leaves out times and sizes, which differ between repetitions. Other numbers may tell which member or file is meant.
fn without_measurements(text: &str) -> String {
    let is_unit = |word: &&str| {
        ["ms", "s", "min", "bytes", "kB", "MB"]
            .contains(&word.trim_end_matches([',', ':', ';', ')']))
    };
    let mut words = text.split(' ').peekable();
    let mut kept = String::new();
    while let Some(word) = words.next() {
        if word.parse::<f64>().is_err() || !words.peek().is_some_and(is_unit) {
            kept.extend([word, " "]);
        }
    }
    kept
}

/// The filter, as a layer of the log.
pub struct RepeatLimit {
    burst: u32,
    warnings: Arc<Mutex<Warnings>>,
}

impl RepeatLimit {
    /// Creates a filter that lets each warning through `burst` times, before it begins to count.
    pub fn new(burst: u32) -> Self {
        Self { burst, warnings: Arc::default() }
    }
}

impl<S: Subscriber> Layer<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let level = *metadata.level();
        if level > Level::WARN || metadata.target() == TARGET {
            return true;
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let now = Instant::now();
        let first =
            Entry { level, period_ends: now + PERIOD, allowance: self.burst, left_out: None };
        let max_texts =
            if metadata.target().ends_with(STRANGERS) { MAX_TEXTS_OF_STRANGERS } else { MAX_TEXTS };
        let mut warnings = self.warnings.lock();
        // The name of an event is its file and line.
        let is_admitted = warnings.admit(metadata.name(), max_texts, text, first, now);
        if !is_admitted && !warnings.is_reporter_running {
            let shared = Arc::clone(&self.warnings);
            let thread = std::thread::Builder::new().name("hathi-log-repeats".into());
            // Without a thread the counts stay, and the next repetition tries again.
            warnings.is_reporter_running = thread.spawn(move || report_counts(&shared)).is_ok();
        }
        is_admitted
    }
}

/// Logs the counts when they are due. The thread ends when none is left, so an idle process has no timer.
fn report_counts(warnings: &Mutex<Warnings>) {
    loop {
        let lines = warnings.lock().take_counts(Instant::now());
        for (level, line) in lines {
            match level {
                Level::ERROR => tracing::error!(target: TARGET, "{line}"),
                _ => tracing::warn!(target: TARGET, "{line}"),
            }
        }
        let mut warnings = warnings.lock();
        let due = warnings.next_count();
        warnings.is_reporter_running = due.is_some();
        drop(warnings);
        let Some(due) = due else { return };
        // Another warning may begin to repeat meanwhile, and be due sooner.
        std::thread::sleep(
            due.saturating_duration_since(Instant::now()).min(Duration::from_secs(1)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the log of these warnings, each given by its second, its place and its text, with the seconds.
    fn log_of(events: &[(u64, &'static str, String)]) -> Vec<(u64, String)> {
        let (start, mut warnings, mut log) = (Instant::now(), Warnings::default(), Vec::new());
        for second in 0..600 {
            let now = start + Duration::from_secs(second);
            for (_, line) in warnings.take_counts(now) {
                log.push((second, line.split(" in the last minute").next().unwrap().to_owned()));
            }
            for (_, place, text) in events.iter().filter(|event| event.0 == second) {
                let period_ends = now + PERIOD;
                let first = Entry { level: Level::WARN, period_ends, allowance: 1, left_out: None };
                if warnings.admit(place, MAX_TEXTS, text.clone(), first, now) {
                    log.push((second, text.clone()));
                }
            }
        }
        assert_eq!(warnings.next_count(), None);
        log
    }

    /// Each repetition is counted, also the last ones, and after a quiet minute the warning is new again.
    #[test]
    fn a_repeated_warning_comes_once_a_minute_with_a_count() {
        let warning =
            |second| (second, "a", format!("node1: no answer within {second} ms: refused"));
        let mut events: Vec<_> = (0..=120).chain([300]).map(warning).collect();
        events.push((5, "a", "node2: no answer within 5 ms: refused".into()));
        let expected = [
            (0, "node1: no answer within 0 ms: refused"),
            (5, "node2: no answer within 5 ms: refused"),
            (60, "node1: no answer within 59 ms: refused (repeated 59 times"),
            (120, "node1: no answer within 119 ms: refused (repeated 60 times"),
            (180, "node1: no answer within 120 ms: refused (repeated once"),
            (300, "node1: no answer within 300 ms: refused"),
        ];
        assert_eq!(log_of(&events), expected.map(|(second, line)| (second, line.to_owned())));
    }

    /// Texts that a client chooses neither fill the log nor hide other warnings.
    #[test]
    fn one_place_logs_a_limited_number_of_texts() {
        let mut events: Vec<_> = (0..1000).map(|n| (0, "a", format!("client {n}"))).collect();
        events.push((1, "b", "the disk is full".into()));
        let log = log_of(&events);
        let rest =
            [(1, "the disk is full".into()), (60, "client 999 (940 similar messages".into())];
        assert_eq!(log[MAX_TEXTS..], rest);
    }
}

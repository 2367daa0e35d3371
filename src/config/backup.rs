//! Reads the section `backup`. (CFG-750, CFG-751)
//!
//! Only the file of a node has it, so the right to change the dynamic configuration gives no further way to run a command.

use super::BaseUnit;
use super::reader::Reader;
use chrono::{DateTime, Utc};
use croner::Cron;
use std::sync::Arc;

/// The default of `backup.timeout` in seconds. A command that hangs holds up all later backups.
const DEFAULT_TIMEOUT: u64 = 86_400;

/// The section `backup`, which Patroni does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSection {
    /// A command line that takes one backup, and exits with 0 only if that is complete.
    pub command: String,
    pub schedule: Schedule,
    /// The command also works on a standby.
    pub from_standby: bool,
    /// Seconds after which the command is ended, and counts as failed.
    pub timeout: u64,
}

/// The five fields of a line of crontab. They are in UTC, so that all members agree whatever their time zones are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Cron);

impl Schedule {
    /// # Errors
    /// What is wrong with the text.
    fn parse(text: &str) -> Result<Self, String> {
        // With six fields the first would be the seconds, which a user of cron does not expect.
        if text.split_whitespace().count() > 5 {
            return Err("it has too many fields".to_owned());
        }
        let schedule = Self(text.parse::<Cron>().map_err(|why| why.to_string())?);
        let first = schedule.next_after(DateTime::<Utc>::default());
        first.map(|_| schedule).ok_or_else(|| "it names no day that exists".to_owned())
    }

    /// Returns the first time of the schedule that is later than `time`.
    pub fn next_after(&self, time: DateTime<Utc>) -> Option<DateTime<Utc>> {
        self.0.find_next_occurrence(&time, false).ok()
    }
}

/// Reads the section. A mistake is an error, because a cluster must not go without backups after a mere warning.
pub(super) fn read(section: &Reader<'_>) -> Option<Arc<BackupSection>> {
    let (command, schedule) = (section.get("command"), section.get("schedule"));
    let from_standby = section.get("from_standby").boolean().unwrap_or(false);
    let timeout = section.get("timeout").integer(BaseUnit::None, 1);
    let timeout = timeout.map_or(DEFAULT_TIMEOUT, i64::unsigned_abs);
    if !command.is_present() && !schedule.is_present() {
        // Patroni ignores the section, so its file may have one for another tool.
        if section.is_given() {
            section.warn("has neither command nor schedule, so this member takes no backups");
        }
        return None;
    }
    let line = command.required();
    let has_words = |line: &str| shell_words::split(line).is_ok_and(|words| !words.is_empty());
    if line.as_deref().is_some_and(|line| !has_words(line)) {
        command.fail("is not a command line; check its quotes");
    }
    let times = schedule.required().and_then(|text| {
        let refuse = |why: String| {
            schedule.fail(format!(
                "is {text:?}, five fields as in crontab are expected, such as \"0 2 * * *\": {why}"
            ));
        };
        Schedule::parse(&text).map_err(refuse).ok()
    });
    Some(Arc::new(BackupSection { command: line?, schedule: times?, from_standby, timeout }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{load_text, with};
    use serde_json::{Value, json};

    fn load(section: &Value) -> Result<Option<Arc<BackupSection>>, String> {
        let loaded = load_text(&with(json!({"backup": section})).to_string());
        loaded.map(|(local, _)| local.backup).map_err(|error| error.to_string())
    }

    /// Proves CFG-750.
    #[test]
    fn a_section_needs_a_command_and_a_schedule() {
        let section = load(&json!({"command": "true", "schedule": "@daily"})).unwrap().unwrap();
        assert_eq!((section.from_standby, section.timeout), (false, 86_400));
        let all =
            json!({"command": "true", "schedule": "@daily", "from_standby": true, "timeout": 5});
        let section = load(&all).unwrap().unwrap();
        assert_eq!((section.from_standby, section.timeout), (true, 5));
        assert_eq!(load(&json!({"tool": "another"})), Ok(None));
        for (section, expected) in [
            (json!({"command": "true"}), "backup.schedule"),
            (json!({"schedule": "@daily"}), "backup.command"),
            (json!({"command": "a 'b", "schedule": "@daily"}), "check its quotes"),
            (json!({"command": "true", "schedule": "daily"}), "five fields"),
            (json!({"command": "true", "schedule": "0 25 * * *"}), "five fields"),
            (json!({"command": "true", "schedule": "0 2 * * * *"}), "too many fields"),
            (json!({"command": "true", "schedule": "0 2 30 2 *"}), "no day that exists"),
        ] {
            let error = load(&section).unwrap_err();
            assert!(error.contains(expected), "{section}: {error}");
        }
    }

    /// Proves CFG-751.
    #[test]
    fn a_schedule_is_in_utc() {
        let time = |text: &str| text.parse::<DateTime<Utc>>().unwrap();
        for (schedule, after, expected) in [
            ("0 2 * * *", "2026-08-01T01:59:59Z", "2026-08-01T02:00:00Z"),
            ("0 2 * * *", "2026-08-01T02:00:00Z", "2026-08-02T02:00:00Z"),
            ("0 2 * * *", "2026-08-01T02:00:00.5Z", "2026-08-02T02:00:00Z"),
            ("30 1 * * 0", "2026-08-01T12:00:00Z", "2026-08-02T01:30:00Z"),
            ("@hourly", "2026-08-01T12:10:00Z", "2026-08-01T13:00:00Z"),
        ] {
            let next = Schedule::parse(schedule).unwrap().next_after(time(after));
            assert_eq!(next, Some(time(expected)), "{schedule} {after}");
        }
    }
}

//! Reads the section `backup`.
//!
//! Only the file of a node has it, so the right to change the dynamic configuration gives no further way to run a command.

use super::Repository;
use super::reader::{Reader, defaults_of};
use chrono::{DateTime, Utc};
use croner::Cron;
use hathi_dcs::CitusGroup;
use serde_json::{Map, Value};
use std::path::PathBuf;
use std::sync::Arc;

/// Returns the default of `backup.retention_days`.
pub fn default_retention_days() -> u64 {
    defaults_of("backup", retention_days)
}

fn retention_days(section: &Reader<'_>) -> u64 {
    // No backup expires by a guess.
    section.get("retention_days").if_unreadable("10000d").number().unwrap_or(0).unsigned_abs()
}

/// The section `backup`, which Patroni does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSection {
    pub method: BackupMethod,
    /// Days that can be restored from the repository.
    pub retention_days: u64,
    pub verify: VerifySettings,
    pub schedule: Schedule,
    /// The command also works on a standby.
    pub from_standby: bool,
    /// Seconds after which the command is ended, and counts as failed. One that hangs holds up all later backups.
    pub timeout: u64,
}

/// What takes a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupMethod {
    /// A command line that exits with 0 only if its backup is complete.
    Command(String),
    Repository(Repository),
}

/// The keys `backup.verify_*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifySettings {
    /// `None`: only on request.
    pub schedule: Option<Schedule>,
    /// `None`: the parent of the data directory.
    pub directory: Option<PathBuf>,
    pub query: Option<String>,
    pub database: Option<String>,
}

impl BackupSection {
    pub fn repository(&self) -> Option<&Repository> {
        match &self.method {
            BackupMethod::Repository(repository) => Some(repository),
            BackupMethod::Command(_) => None,
        }
    }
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
pub(super) fn read(
    root: &Reader<'_>,
    scope: &str,
    group: Option<CitusGroup>,
) -> Option<Arc<BackupSection>> {
    let cluster = &Repository::name_of(scope, group);
    let section = root.get("backup");
    let [command, schedule, repository, tool, standby, verify] =
        ["command", "schedule", "repository", "tool", "from_standby", "verify_schedule"]
            .map(|key| section.get(key));
    let from_standby = standby.flag();
    let timeout = section.get("timeout").number().unwrap_or(0).unsigned_abs();
    let retention_days = retention_days(&section);
    let times = verify.text().or(Some("0 4 * * 0".into())).filter(|text| text != "never");
    let verify = VerifySettings {
        schedule: read_schedule(&verify, times),
        directory: section
            .get("verify_directory")
            .file()
            .and_then(|it| std::path::absolute(it).ok()),
        query: section.get("verify_query").text(),
        database: section.get("verify_database").text(),
    };
    let (method, times) = if let Some(text) = repository.text() {
        let archive = root.get("postgresql").get("parameters").get("archive_command");
        let rivals = [command, archive].into_iter().chain(from_standby.then_some(standby));
        rivals
            .filter(|it| it.is_present())
            .for_each(|it| it.fail("cannot be used with backup.repository; remove one of the two"));
        let parsed = Repository::parse(&text, tool.text().as_deref(), cluster);
        let parsed = parsed.map_err(|why| repository.fail(format!("cannot be used: {why}")));
        (parsed.ok().map(BackupMethod::Repository), schedule.text().or(Some("0 2 * * *".into())))
    } else if command.is_present() || schedule.is_present() {
        let line = command.required();
        let has_words = |line: &str| shell_words::split(line).is_ok_and(|words| !words.is_empty());
        if line.as_deref().is_some_and(|line| !has_words(line)) {
            command.fail("is not a command line; check its quotes");
        }
        (line.map(BackupMethod::Command), schedule.required())
    } else {
        // Patroni ignores the section, so its file may have one for another tool.
        if section.is_given() {
            section.warn("has neither repository nor command, so this member takes no backups");
        }
        return None;
    };
    let schedule = read_schedule(&schedule, times)?;
    Some(Arc::new(BackupSection {
        method: method?,
        retention_days,
        verify,
        schedule,
        from_standby,
        timeout,
    }))
}

fn read_schedule(key: &Reader<'_>, text: Option<String>) -> Option<Schedule> {
    let text = text?;
    let refuse = |why: String| {
        key.fail(format!(
            "is {text:?}, five fields as in crontab are expected, such as \"0 2 * * *\": {why}"
        ));
    };
    Schedule::parse(&text).map_err(refuse).ok()
}

/// Returns the text of a node's file with this repository. A retention that the file has stays. `None`: it is no YAML.
pub fn with_repository(
    text: &str,
    repository: &str,
    tool: Option<&str>,
    days: u64,
) -> Option<String> {
    let present = super::parse_yaml("", text).ok()?.get_mut("backup").map(Value::take);
    let days =
        present.as_ref().and_then(|it| it.get("retention_days").cloned()).unwrap_or(days.into());
    let keys = [
        ("repository", repository.into()),
        ("tool", tool.unwrap_or("pgbackrest").into()),
        ("retention_days", days),
    ];
    if present.is_some() {
        let set = |text: String, (key, value)| super::with_value(&text, &["backup"], key, value);
        return keys.into_iter().try_fold(text.to_owned(), set);
    }
    let section = Value::from_iter(keys);
    let lines = super::to_yaml(&Map::from_iter([("backup".to_owned(), section.clone())]));
    let appended = format!(
        "{text}\n# The WAL archive, a daily backup and a weekly verification follow from this.\n{lines}"
    );
    let is_block = super::parse_yaml("", &appended).is_ok_and(|it| it["backup"] == section);
    is_block.then_some(appended).or_else(|| super::with_value(text, &[], "backup", section))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{load_text, with};
    use serde_json::json;

    fn load(section: &Value) -> Result<Option<Arc<BackupSection>>, String> {
        let loaded = load_text(&with(json!({"backup": section})).to_string());
        loaded.map(|(local, _)| local.backup).map_err(|error| error.to_string())
    }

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
            (json!({"repository": "/r", "command": "true"}), "backup.command"),
            (json!({"repository": "/r", "from_standby": true}), "backup.from_standby"),
            (json!({"repository": "/r", "verify_schedule": "weekly"}), "five fields"),
            (json!({"repository": "r"}), "absolute directory"),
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

    #[test]
    fn a_repository_turns_archiving_on() {
        let text =
            with_repository(&crate::to_yaml(with(json!({})).as_object().unwrap()), "/r", None, 40);
        let text = with_repository(&text.unwrap(), "/new", None, 20).unwrap();
        let (local, _) = load_text(&text).unwrap();
        assert_eq!(local.backup.as_ref().unwrap().retention_days, 40, "no backup expires earlier");
        let own = json!({"postgresql": {
            "parameters": {"archive_command": "true", "archive_timeout": 5}, "create_replica_methods": ["basebackup"],
        }});
        for (dynamic, timeout, method) in
            [(json!({}), "60", "repository"), (own, "5", "basebackup")]
        {
            let section = crate::effective(&local, dynamic.as_object().unwrap()).0.postgresql;
            assert!(section.parameters["archive_command"].contains("=/new "));
            assert_eq!(
                [&section.parameters["archive_timeout"], &section.create_replica_methods[0]],
                [timeout, method]
            );
        }
    }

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

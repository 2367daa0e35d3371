//! The section `log`.

use crate::reader::{Reader, defaults_of};
use hathi_model::entry::Entry;
use serde_json::{Map, Value};
use std::path::PathBuf;
use tracing::Level;

/// The section `log`.
#[derive(Clone, Debug, PartialEq)]
pub struct LogSection {
    pub kind: LogType,
    /// The format in Python's `%(name)s` notation. In JSON it selects the fields.
    pub format: String,
    /// For JSON, instead of `format` unless empty: each field, and its name in the line.
    pub fields: Vec<(String, String)>,
    /// A valid strftime format; `None`: `YYYY-MM-DD HH:MM:SS,mmm`.
    pub dateformat: Option<String>,
    pub level: Level,
    /// The directory of `patroni.log`; `None`: stderr.
    pub dir: Option<PathBuf>,
    /// The size in bytes at which the file is rotated.
    pub file_size: u64,
    /// The number of rotated files to keep.
    pub file_num: u32,
    /// The permission bits of the file.
    pub mode: Option<u32>,
    /// The level of each logger; Python's names are mapped by prefix.
    pub loggers: Vec<(String, Level)>,
    /// Fields that every JSON line gets.
    pub static_fields: Map<String, Value>,
    /// The maximum number of lines that wait to be written.
    pub max_queue_size: usize,
    /// False: each cycle logs its status line, also if it is that of the cycle before.
    pub deduplicate_heartbeat_logs: bool,
}

/// The format of the log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum LogType {
    #[default]
    Plain,
    Json,
}

impl Default for LogSection {
    fn default() -> Self {
        defaults_of("log", read)
    }
}

/// Reads the section `log`.
pub fn read(section: &Reader<'_>) -> LogSection {
    section.map();
    let kinds = [("plain", LogType::Plain), ("json", LogType::Json)];
    let level = |reader: &Entry<'_>| match reader.raw().and_then(Value::as_u64) {
        // Python's numbers of the levels.
        Some(..=10) => Some(Level::DEBUG),
        Some(11..=20) => Some(Level::INFO),
        Some(21..=30) => Some(Level::WARN),
        Some(31..) => Some(Level::ERROR),
        None => reader.word(&LOG_LEVELS),
    };
    let loggers = section.get("loggers").entries();
    let loggers = loggers.into_iter().filter_map(|(name, at)| Some((name, level(&at)?))).collect();
    let mode = section.get("mode").number().and_then(|mode| u32::try_from(mode).ok());
    LogSection {
        kind: section.get("type").choice(&kinds),
        fields: log_fields(&section.get("format")),
        format: match section.get("format").raw() {
            Some(Value::String(format)) if !format.is_empty() => format.clone(),
            _ => "%(asctime)s %(levelname)s: %(message)s".to_owned(),
        },
        dateformat: dateformat(&section.get("dateformat")),
        level: section.get("level").value_as(level).unwrap_or(Level::INFO),
        dir: section.get("dir").file(),
        file_size: match section.get("file_size").number().unwrap_or(0) {
            // The file is never rotated.
            0 => u64::MAX,
            size => size.unsigned_abs(),
        },
        file_num: section.get("file_num").count(),
        mode: mode.map(|mode| mode & 0o777),
        loggers,
        static_fields: section.get("static_fields").map(),
        max_queue_size: section.get("max_queue_size").count() as usize,
        deduplicate_heartbeat_logs: section.get("deduplicate_heartbeat_logs").flag(),
    }
}

const LOG_LEVELS: [(&str, Level); 8] = [
    ("NOTSET", Level::DEBUG),
    ("DEBUG", Level::DEBUG),
    ("INFO", Level::INFO),
    ("WARNING", Level::WARN),
    ("WARN", Level::WARN),
    ("ERROR", Level::ERROR),
    ("FATAL", Level::ERROR),
    ("CRITICAL", Level::ERROR),
];

/// Reads a list of names and one-pair mappings; a pair is a field and its name in the line.
fn log_fields(format: &Reader<'_>) -> Vec<(String, String)> {
    if matches!(format.raw(), Some(Value::String(_)) | None) {
        return Vec::new();
    }
    let mut fields = Vec::new();
    for item in format.items() {
        match item.raw() {
            Some(Value::Object(_)) => fields.extend(item.text_entries()),
            _ => fields.extend(item.text().map(|name| (name.clone(), name))),
        }
    }
    fields
}

/// Reads a date format. An invalid one is reported and counts as absent.
fn dateformat(reader: &Reader<'_>) -> Option<String> {
    use chrono::format::{Item, StrftimeItems};
    let text = reader.text()?;
    if StrftimeItems::new(&text).any(|item| matches!(item, Item::Error)) {
        reader.refuse("is not a strftime format; the usual one is used");
        return None;
    }
    Some(text)
}

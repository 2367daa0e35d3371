//! The format of a log line: Python's `%(name)s` formats, filled with our values.

use serde_json::Value;
use std::fmt::Write;
use tracing::{Level, Metadata};

/// The values of one log line.
pub struct LogLine<'a> {
    pub metadata: &'a Metadata<'static>,
    pub time: chrono::DateTime<chrono::Local>,
    /// Milliseconds since this format is in use.
    pub age_ms: i64,
    /// `%(asctime)s`, already written in the format of `log.dateformat`.
    pub asctime: &'a str,
    pub message: &'a str,
}

/// The crates whose loggers are called `hathi::NAME` in `log.loggers` and in log lines. The names of the loggers are
/// in users' files, so they do not follow the names of the crates, `hathi_NAME`.
const LOGGERS: [&str; 7] = ["agent", "api", "config", "ctl", "guard", "route", "watchdog"];

/// The crates and modules whose lines have another target than their path, by the beginning of that path.
const TARGETS: &[(&str, &str)] = &[
    ("hathi_postgres", "hathi::postgres"),
    ("hathi_process", "hathi::postgres"),
    ("hathi_raft::bootstrap", "hathi_raft::formation"),
];

/// Returns the target by which a line gets its level and the name of its logger.
pub fn target_of<'a>(metadata: &Metadata<'a>) -> &'a str {
    let path = metadata.target();
    TARGETS.iter().find(|(start, _)| path.starts_with(start)).map_or(path, |(_, target)| target)
}

/// Returns `text` with the prefix `to` in place of `from`, if one of [`LOGGERS`] follows it.
fn replace_prefix(text: &str, from: &str, to: &str) -> Option<String> {
    let path = text.strip_prefix(from)?;
    LOGGERS.contains(&path.split("::").next()?).then(|| format!("{to}{path}"))
}

/// Returns the path of the module whose logger has this name, if the two differ.
pub fn module_path(logger: &str) -> Option<String> {
    replace_prefix(logger, "hathi::", "hathi_")
}

/// Python's names of the levels.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "ERROR",
        Level::WARN => "WARNING",
        Level::INFO => "INFO",
        Level::DEBUG | Level::TRACE => "DEBUG",
    }
}

/// A part of a format.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FormatPart {
    Text(String),
    /// Name, minimum width, and whether the padding is on the right.
    Field(String, usize, bool),
}

/// A parsed format such as `%(asctime)s %(levelname)s: %(message)s`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatTemplate(Vec<FormatPart>);

impl FormatTemplate {
    /// Parses a format. Text that is no field stays as it is; `%%` is one percent sign.
    pub fn new(format: &str) -> Self {
        let (mut parts, mut text, mut rest) = (Vec::new(), String::new(), format);
        while let Some(at) = rest.find('%') {
            text.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            if let Some((part, after)) = field(rest) {
                parts.push(FormatPart::Text(std::mem::take(&mut text)));
                parts.push(part);
                rest = after;
            } else {
                text.push('%');
                rest = rest.strip_prefix('%').unwrap_or(rest);
            }
        }
        text.push_str(rest);
        parts.push(FormatPart::Text(text));
        parts.retain(|part| *part != FormatPart::Text(String::new()));
        Self(parts)
    }

    /// Formats one line, without the line break.
    pub fn fill(&self, record: &LogLine<'_>) -> String {
        let mut line = String::new();
        for part in &self.0 {
            let written = match part {
                FormatPart::Text(text) => line.write_str(text),
                FormatPart::Field(name, width, true) => {
                    write!(line, "{:<width$}", to_text(record.value(name)))
                }
                FormatPart::Field(name, width, false) => {
                    write!(line, "{:>width$}", to_text(record.value(name)))
                }
            };
            // Writing into a String cannot fail.
            let _ = written;
        }
        line
    }

    /// Returns the names of its fields, in order.
    pub fn names(&self) -> Vec<String> {
        let name = |part: &FormatPart| match part {
            FormatPart::Field(name, _, _) => Some(name.clone()),
            FormatPart::Text(_) => None,
        };
        self.0.iter().filter_map(name).collect()
    }
}

/// Parses `(name)`, flags, width, and one conversion letter.
fn field(rest: &str) -> Option<(FormatPart, &str)> {
    let (name, rest) = rest.strip_prefix('(')?.split_once(')')?;
    let conversion = rest.find(|c: char| c.is_ascii_alphabetic())?;
    let (shape, after) = (&rest[..conversion], &rest[conversion + 1..]);
    if !shape.chars().all(|c| c.is_ascii_digit() || "-+ #.".contains(c)) {
        return None;
    }
    let width = shape.trim_start_matches(['-', '+', ' ', '#', '0']).split('.').next();
    let width = width.and_then(|width| width.parse().ok()).unwrap_or(0).min(200);
    Some((FormatPart::Field(name.to_owned(), width, shape.contains('-')), after))
}

fn to_text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

impl LogLine<'_> {
    /// Returns a field by Python's name. Fields that do not exist here have the nearest equivalent.
    pub fn value(&self, name: &str) -> Value {
        let metadata = self.metadata;
        let millis = self.time.timestamp_millis();
        let target = target_of(metadata);
        let logger =
            || replace_prefix(target, "hathi_", "hathi::").unwrap_or_else(|| target.to_owned());
        let file = metadata.file().unwrap_or_default();
        let thread = std::thread::current();
        match name {
            "asctime" => self.asctime.into(),
            "created" => (millis as f64 / 1000.0).into(),
            "msecs" => (millis % 1000).into(),
            "relativeCreated" => self.age_ms.into(),
            "levelname" => level_name(*metadata.level()).into(),
            "levelno" => match *metadata.level() {
                Level::ERROR => 40.into(),
                Level::WARN => 30.into(),
                Level::INFO => 20.into(),
                Level::DEBUG | Level::TRACE => 10.into(),
            },
            "message" => self.message.into(),
            "name" => logger().into(),
            "module" | "funcName" => logger().rsplit("::").next().into(),
            "pathname" => file.into(),
            "filename" => file.rsplit('/').next().unwrap_or_default().into(),
            "lineno" => metadata.line().unwrap_or_default().into(),
            "process" => std::process::id().into(),
            "processName" => "MainProcess".into(),
            "threadName" | "thread" | "taskName" => thread.name().unwrap_or("main").into(),
            _ => Value::Null,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_parsed() {
        let text = |text: &str| FormatPart::Text(text.to_owned());
        let field = |name: &str, width, left| FormatPart::Field(name.to_owned(), width, left);
        for (format, parts) in [
            ("%(message)s", vec![field("message", 0, false)]),
            ("a %(levelname)-8s|", vec![text("a "), field("levelname", 8, true), text("|")]),
            ("%(lineno)5d", vec![field("lineno", 5, false)]),
            ("100%% %(x", vec![text("100% %(x")]),
            ("%", vec![text("%")]),
            ("", vec![]),
        ] {
            assert_eq!(FormatTemplate::new(format).0, parts, "{format}");
        }
        assert_eq!(FormatTemplate::new("%(a)s %(b)d").names(), ["a", "b"]);
    }
}

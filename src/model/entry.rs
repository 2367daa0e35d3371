//! A place in a document of the configuration, and its conversions to plain types.
//!
//! A conversion reports what it cannot read, with the path of the key. The crate `config` adds the origin to each
//! report.

use crate::numbers::{BaseUnit, integer, parse_size, python_text, switch};
use hathi_dcs::is_truthy;
use serde_json::{Map, Value};

/// The receiver of what is wrong with a document. `path` is the keys from the top, separated by dots.
pub trait IssueSink {
    /// Takes the report of a value that is corrected, or that has no effect.
    fn add_warning(&self, path: &str, text: String);
    /// Takes the report of a value that cannot be read. No change may bring it, but it stops no member that has it
    /// already.
    fn add_refusal(&self, path: &str, text: String) {
        self.add_warning(path, text);
    }
    /// Takes the report of a value that cannot be used.
    fn add_failure(&self, path: &str, text: String);
    /// Learns what a value counts as; null: as absent.
    fn note_reading(&self, _path: &str, _value: Value) {}
    /// Learns of each key that is looked up, so that a test can find the keys without an effect.
    fn note_lookup(&self, _path: &str) {}
}

/// Discards all reports.
impl IssueSink for () {
    fn add_warning(&self, _path: &str, _text: String) {}
    fn add_failure(&self, _path: &str, _text: String) {}
}

/// A place in the document, there or not. Null counts as not there.
#[derive(Clone)]
pub struct Entry<'a> {
    issues: &'a dyn IssueSink,
    value: Option<&'a Value>,
    path: String,
    /// What an unreadable value counts as; `None`: as absent.
    safe: Option<&'static str>,
}

impl<'a> Entry<'a> {
    /// A value that stands at `path` of the document.
    pub fn new(issues: &'a dyn IssueSink, path: &str, value: &'a Value) -> Self {
        Self { issues, value: Some(value), path: path.to_owned(), safe: None }
    }

    /// The entry below this one. A dot in `key` is a part of the name.
    pub fn get(&self, key: &str) -> Self {
        let path = self.path_of(key);
        self.issues.note_lookup(&path);
        let value = self.value.and_then(|map| map.get(key)).filter(|value| !value.is_null());
        Self { issues: self.issues, value, path, safe: None }
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    pub fn is_present(&self) -> bool {
        self.value.is_some()
    }

    /// True if this mapping has the key, also with null as its value.
    pub fn has_key(&self, key: &str) -> bool {
        self.value.is_some_and(|value| value.get(key).is_some())
    }

    /// True for a value that Patroni does not treat as absent.
    pub fn is_given(&self) -> bool {
        self.value.is_some_and(is_truthy)
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn raw(&self) -> Option<&'a Value> {
        self.value
    }

    /// Reports a value that cannot be used.
    pub fn fail(&self, text: impl Into<String>) {
        self.issues.add_failure(&self.path, text.into());
    }

    /// Reports a value that cannot be read, and without which the rest can be used.
    pub fn refuse(&self, text: impl Into<String>) {
        self.issues.add_refusal(&self.path, text.into());
    }

    /// Tells what the value counts as.
    pub fn note_reading(&self, value: impl Into<Value>) {
        self.issues.note_reading(&self.path, value.into());
    }

    /// Reports a value that is corrected, or that has no effect.
    pub fn warn(&self, text: impl Into<String>) {
        self.issues.add_warning(&self.path, text.into());
    }

    /// A mapping; an empty one if the value is absent, or if Patroni treats it as absent.
    pub fn map(&self) -> Map<String, Value> {
        match self.value {
            Some(Value::Object(map)) => map.clone(),
            Some(nothing) if !is_truthy(nothing) => {
                if !matches!(nothing, Value::Array(_) | Value::String(_)) {
                    self.warn(format!(
                        "is {}, a mapping is expected; ignored",
                        value_text(nothing)
                    ));
                }
                Map::new()
            }
            Some(other) => {
                self.fail(format!("is {}, a mapping is expected", kind(other)));
                Map::new()
            }
            None => Map::new(),
        }
    }

    /// The items of a list; a single scalar is a list of one.
    pub fn items(&self) -> Vec<Self> {
        match self.value {
            Some(Value::Array(list)) => list
                .iter()
                .enumerate()
                .map(|(index, value)| Self {
                    issues: self.issues,
                    value: Some(value),
                    path: self.path_of(&index.to_string()),
                    safe: None,
                })
                .collect(),
            Some(nothing) if !is_truthy(nothing) => Vec::new(),
            Some(Value::Object(_)) => {
                self.fail("is a mapping, a list is expected");
                Vec::new()
            }
            Some(_) => vec![self.clone()],
            None => Vec::new(),
        }
    }

    /// A scalar as text. Empty text counts as not there, and so do an empty list and an empty mapping.
    pub fn text(&self) -> Option<String> {
        match self.value? {
            Value::Null => None,
            Value::Array(list) if list.is_empty() => None,
            Value::Object(map) if map.is_empty() => None,
            value @ (Value::Array(_) | Value::Object(_)) => {
                self.fail(format!("is {}, text is expected", kind(value)));
                None
            }
            scalar => Some(python_text(scalar)).filter(|text| !text.is_empty()),
        }
    }

    /// A list of texts; a single text is split at commas.
    pub fn texts(&self) -> Vec<String> {
        match self.value {
            Some(Value::String(text)) => {
                text.split(',').map(str::trim).filter(|t| !t.is_empty()).map(String::from).collect()
            }
            _ => self.items().iter().filter_map(Self::text).collect(),
        }
    }

    /// Lets an unreadable value count as `safe`, for a key whose default protects less.
    pub fn if_unreadable(&self, safe: &'static str) -> Self {
        Self { safe: Some(safe), ..self.clone() }
    }

    /// Converts a scalar, or refuses it. `parse` returns the result, and the value to show for it.
    pub fn convert<T>(
        &self,
        expected: &str,
        parse: impl Fn(&Value) -> Option<(T, Value)>,
    ) -> Option<T> {
        let value = self.value?;
        let parsed = parse(value).or_else(|| {
            // Templates leave empty text for a variable that is not set.
            if value == "" {
                self.warn("is empty, and counts as absent");
                return None;
            }
            let (value, used) = (value_text(value), self.safe.unwrap_or("absent"));
            self.refuse(format!("is {value}, {expected} is expected; it counts as {used}"));
            parse(&self.safe?.into())
        });
        let (result, shown) = parsed.unzip();
        self.note_reading(shown);
        result
    }

    /// A parsed boolean.
    pub fn boolean(&self) -> Option<bool> {
        self.convert("true or false", |value| switch(value).map(|is_on| (is_on, is_on.into())))
    }

    /// An integer of at least `min`. If that is 0, a negative number counts as 0, because Patroni does not replace it
    /// by the default either.
    pub fn integer(&self, base: BaseUnit, min: i64) -> Option<i64> {
        let kind = match base {
            BaseUnit::None => "a whole number without a unit",
            BaseUnit::Bytes | BaseUnit::Megabytes => "a size such as 16MB",
            BaseUnit::Milliseconds | BaseUnit::Seconds => "a time such as 30s or 5min",
            BaseUnit::Days => "a time such as 90d",
        };
        self.convert(
            &if min > 0 { format!("{kind}, at least {min},") } else { kind.into() },
            |value| {
                let size = || parse_size(value.as_str().filter(|_| base == BaseUnit::Bytes)?);
                let mut number = integer(value, base).or_else(size)?;
                if number < 0 && min == 0 {
                    self.warn(format!("is {number}, at least 0 is expected; 0 is used"));
                    number = 0;
                }
                (number >= min).then(|| (number, number.into()))
            },
        )
    }

    pub fn port(&self) -> Option<u16> {
        self.convert("a port from 1 to 65535", |value| {
            let port = u16::try_from(integer(value, BaseUnit::None)?).ok()?;
            (port > 0).then(|| (port, port.into()))
        })
    }

    /// Seconds with fractions, or a time with a unit, as milliseconds.
    pub fn milliseconds(&self) -> Option<u64> {
        self.convert("a time such as 2.5 or 500ms", |value| {
            let ms = match python_text(value).trim().parse::<f64>() {
                Ok(seconds) => seconds * 1000.0,
                Err(_) => integer(value, BaseUnit::Milliseconds)? as f64,
            };
            (1.0..1e9).contains(&ms).then(|| (ms as u64, as_seconds(ms as u64)))
        })
    }

    /// Reads one of these words, in any case. Every spelling of a boolean is `on` or `off`.
    pub fn word<T: Copy>(&self, words: &[(&str, T)]) -> Option<T> {
        let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        self.convert(&format!("one of {}", known.join(", ")), |value| {
            let text = match switch(value) {
                Some(is_on) => if is_on { "on" } else { "off" }.to_owned(),
                None => python_text(value),
            };
            let (word, result) = words.iter().find(|it| it.0.eq_ignore_ascii_case(text.trim()))?;
            Some((*result, (*word).into()))
        })
    }
}

/// Returns milliseconds as the number of seconds that a document would have.
pub fn as_seconds(ms: u64) -> Value {
    if ms.is_multiple_of(1000) { (ms / 1000).into() } else { (ms as f64 / 1000.0).into() }
}

/// The type of a value, as a message names it.
pub fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "text",
        Value::Array(_) => "a list",
        Value::Object(_) => "a mapping",
    }
}

/// A value as a message may show it. Only for values that are no secrets.
pub fn value_text(value: &Value) -> String {
    match value {
        Value::Array(_) | Value::Object(_) => kind(value).to_owned(),
        Value::String(text) => format!("{text:?}"),
        other => python_text(other),
    }
}

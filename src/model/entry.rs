//! A place in a document of the configuration, and its conversions to plain types.
//!
//! A conversion reports what it cannot read, with the path of the key. The crate `config` adds the origin to each report.

use crate::numbers::{BaseUnit, boolean, integer, python_text};
use hathi_dcs::is_truthy;
use serde_json::{Map, Value};

/// The receiver of what is wrong with a document. `path` is the keys from the top, separated by dots.
pub trait IssueSink {
    /// Takes the report of a value that is ignored or corrected.
    fn add_warning(&self, path: &str, text: String);
    /// Takes the report of a value that cannot be used.
    fn add_failure(&self, path: &str, text: String);
    /// Learns of each key that is looked up, so that a test can find the keys without an effect. (CFG-498)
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
}

impl<'a> Entry<'a> {
    /// A value that stands at `path` of the document.
    pub fn new(issues: &'a dyn IssueSink, path: &str, value: &'a Value) -> Self {
        Self { issues, value: Some(value), path: path.to_owned() }
    }

    /// The entry below this one. A dot in `key` is a part of the name.
    pub fn get(&self, key: &str) -> Self {
        let path = self.path_of(key);
        self.issues.note_lookup(&path);
        let value = self.value.and_then(|map| map.get(key)).filter(|value| !value.is_null());
        Self { issues: self.issues, value, path }
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    pub fn is_present(&self) -> bool {
        self.value.is_some()
    }

    /// True if this mapping has the key, also with null as its value. (CFG-569)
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

    /// Reports a value that is ignored or corrected.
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

    /// A parsed boolean; what is none is reported and counts as not there. (CFG-024, CFG-470)
    pub fn boolean(&self) -> Option<bool> {
        let value = self.value?;
        let parsed = boolean(value);
        if parsed.is_none() {
            self.warn(format!("is {}, true or false is expected; ignored", value_text(value)));
        }
        parsed
    }

    /// An integer; what is none, or below `min`, is reported and counts as not there. If `min` is 0, a negative
    /// number counts as 0, because Patroni does not replace it by the default either. (CFG-571)
    pub fn integer(&self, base: BaseUnit, min: i64) -> Option<i64> {
        let value = self.value?;
        match integer(value, base) {
            Some(number) if number >= min => Some(number),
            Some(number) if min == 0 => {
                self.warn(format!("is {number}, at least 0 is expected; 0 is used"));
                Some(0)
            }
            Some(_) => {
                self.warn(format!("is {}, at least {min} is expected; ignored", value_text(value)));
                None
            }
            None => {
                let units = match base {
                    BaseUnit::None => " without a unit",
                    BaseUnit::Bytes | BaseUnit::Megabytes | BaseUnit::Seconds => "",
                };
                let text = format!("is {}, a whole number{units} is expected", value_text(value));
                self.warn(format!("{text}; ignored, the default is used"));
                None
            }
        }
    }

    /// Seconds, fractions allowed, as milliseconds; what is none is reported and not there.
    pub fn milliseconds(&self) -> Option<u64> {
        let value = self.value?;
        let seconds = python_text(value).trim().parse::<f64>().ok();
        let valid = seconds.filter(|seconds| seconds.is_finite() && (0.001..1e6).contains(seconds));
        if valid.is_none() {
            self.warn(format!("is {}, seconds are expected; ignored", value_text(value)));
        }
        valid.map(|seconds| (seconds * 1000.0) as u64)
    }

    /// Reads one of these words, in any case. Any other value is reported and counts as absent.
    pub fn word<T: Copy>(&self, words: &[(&str, T)]) -> Option<T> {
        let value = self.value?;
        let text = match value {
            Value::Bool(true) => "on".to_owned(),
            Value::Bool(false) => "off".to_owned(),
            other => python_text(other).to_lowercase(),
        };
        let matching = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(&text));
        if matching.is_none() {
            let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
            let known = known.join(", ");
            self.warn(format!("is {}, one of {known} is expected; ignored", value_text(value)));
        }
        matching.map(|(_, value)| *value)
    }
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

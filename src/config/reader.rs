//! Walks a document and collects, with its path and origin, everything that is wrong with it.

use super::document::{Origins, join};
use super::{
    Address, BaseUnit, ConfigError, ConfigIssue, Listen, Secret, boolean, integer, python_text,
};
use serde_json::{Map, Value};
use std::cell::RefCell;
use std::path::PathBuf;

/// Errors and warnings found while reading one document.
pub struct IssueCollector<'a> {
    origins: &'a Origins,
    issues: RefCell<Vec<ConfigIssue>>,
    /// Unreadable values are left out with a warning; the rest of the document is used.
    forgiving: bool,
}

impl<'a> IssueCollector<'a> {
    pub fn new(origins: &'a Origins) -> Self {
        Self { origins, issues: RefCell::default(), forgiving: false }
    }

    /// Creates findings for the document of a running cluster: only warnings, no errors. (CFG-038)
    pub fn forgiving(origins: &'a Origins) -> Self {
        Self { forgiving: true, ..Self::new(origins) }
    }

    fn add(&self, issue: ConfigIssue) {
        let mut issues = self.issues.borrow_mut();
        // One user may stand for others, and is read for each.
        if !issues.contains(&issue) {
            issues.push(issue);
        }
    }

    pub fn fail(&self, path: &str, text: impl Into<String>) {
        if self.forgiving {
            return self.warn(path, format!("{}; left out", text.into()));
        }
        self.add(ConfigIssue::error(self.origins.of(path), path, text));
    }

    pub fn warn(&self, path: &str, text: impl Into<String>) {
        self.add(ConfigIssue::warning(self.origins.of(path), path, text));
    }

    /// Returns the issues in the order in which they were found.
    pub fn into_issues(self) -> Vec<ConfigIssue> {
        self.issues.into_inner()
    }

    /// Returns the value and the warnings, if no error was found.
    pub fn finish<T>(self, value: Option<T>) -> Result<(T, Vec<ConfigIssue>), ConfigError> {
        let (mut errors, warnings): (Vec<_>, _) =
            self.into_issues().into_iter().partition(ConfigIssue::is_error);
        match value {
            Some(value) if errors.is_empty() => Ok((value, warnings)),
            Some(_) | None => {
                if errors.is_empty() {
                    errors.push(ConfigIssue::error(None, "", "the configuration cannot be used"));
                }
                Err(ConfigError { errors, warnings })
            }
        }
    }
}

/// A place in the document, there or not. Null counts as not there.
#[derive(Clone)]
pub struct Reader<'a> {
    findings: &'a IssueCollector<'a>,
    value: Option<&'a Value>,
    path: String,
}

impl<'a> Reader<'a> {
    pub fn root(findings: &'a IssueCollector<'a>, values: &'a Value) -> Self {
        Self { findings, value: Some(values), path: String::new() }
    }

    /// A value that stands at `path` of the document.
    pub fn at(findings: &'a IssueCollector<'a>, path: &str, value: &'a Value) -> Self {
        Self { findings, value: Some(value), path: path.to_owned() }
    }

    pub fn get(&self, key: &str) -> Self {
        let path = join(&self.path, key);
        #[cfg(test)]
        requested_keys::record(&path);
        let value = match self.value {
            Some(Value::Object(map)) => map.get(key).filter(|value| !value.is_null()),
            _ => None,
        };
        Self { findings: self.findings, value, path }
    }

    /// The first of the names that is there; the first name if none is.
    pub fn first(&self, keys: &[&str]) -> Self {
        let present = keys.iter().map(|key| self.get(key)).find(Self::is_present);
        present.unwrap_or_else(|| self.get(keys.first().copied().unwrap_or_default()))
    }

    /// As [`Self::first`], where an empty value does not hide the next name. (CFG-560)
    pub fn first_given(&self, keys: &[&str]) -> Self {
        keys.iter()
            .map(|key| self.get(key))
            .find(Self::is_given)
            .unwrap_or_else(|| self.first(keys))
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
        self.value.is_some_and(|value| !is_falsy(value))
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn raw(&self) -> Option<&'a Value> {
        self.value
    }

    pub fn fail(&self, text: impl Into<String>) {
        self.findings.fail(&self.path, text);
    }

    pub fn warn(&self, text: impl Into<String>) {
        self.findings.warn(&self.path, text);
    }

    /// Warns that this value is of no use to any member. (REST-477)
    pub fn refuse(&self, text: String) {
        let origin = self.findings.origins.of(&self.path);
        self.findings.add(ConfigIssue::refusal(origin, &self.path, text));
    }

    /// A mapping; an empty one if the value is absent, or if Patroni treats it as absent.
    pub fn map(&self) -> Map<String, Value> {
        match self.value {
            Some(Value::Object(map)) => map.clone(),
            Some(nothing) if is_falsy(nothing) => {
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

    /// True for a mapping. Any other existing value is a problem.
    pub fn is_map(&self) -> bool {
        match self.value {
            Some(Value::Object(_)) => true,
            Some(nothing) if is_falsy(nothing) => {
                self.fail("is empty, a mapping is expected");
                false
            }
            Some(_) => {
                self.map();
                false
            }
            None => false,
        }
    }

    /// The entries of a mapping, nulls left out.
    pub fn entries(&self) -> Vec<(String, Self)> {
        let map = self.map();
        map.keys().map(|key| (key.clone(), self.get(key))).filter(|(_, r)| r.is_present()).collect()
    }

    /// The items of a list; a single scalar is a list of one.
    pub fn items(&self) -> Vec<Self> {
        match self.value {
            Some(Value::Array(list)) => list
                .iter()
                .enumerate()
                .map(|(index, value)| Self {
                    findings: self.findings,
                    value: Some(value),
                    path: join(&self.path, &index.to_string()),
                })
                .collect(),
            Some(nothing) if is_falsy(nothing) => Vec::new(),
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

    pub fn required(&self) -> Option<String> {
        if !self.is_present() {
            self.fail("is not defined; add it");
            return None;
        }
        let text = self.text();
        if text.is_none() && !self.is_given() {
            self.fail("is empty; give it a value");
        }
        text
    }

    pub fn secret(&self) -> Option<Secret> {
        self.text().map(Secret::new)
    }

    /// As [`Self::secret`], for the secret of a store, which remembers its file. (CFG-731)
    pub fn store_secret(&self) -> Option<Secret> {
        let Some(file) = self.findings.origins.secret_file(&self.path) else {
            return self.secret();
        };
        let secret = Secret::in_file(file.as_ref(), &self.text().unwrap_or_default());
        secret.map_err(|why| self.fail(why)).ok()
    }

    /// Text of something that `false` switches off.
    fn text_unless_false(&self) -> Option<String> {
        match self.value? {
            Value::Bool(false) => None,
            _ => self.text(),
        }
    }

    pub fn file(&self) -> Option<PathBuf> {
        self.text_unless_false().map(PathBuf::from)
    }

    /// A command line. One that cannot be split into words, or is no text, is kept, so that it fails when it is
    /// run. An action that depends on its success, such as a promotion with `pre_promote`, is then not done.
    pub fn command(&self) -> Option<String> {
        if let Some(value) = self.as_collection() {
            let actual = kind(value);
            self.warn(format!(
                "is {actual}, a command line is expected; it fails whenever it is run"
            ));
            return Some(value.to_string());
        }
        let text = self.text_unless_false()?;
        if shell_words::split(&text).map_or(true, |words| words.is_empty()) {
            self.warn("is not a command line and will fail whenever it is run; check its quotes");
        }
        Some(text)
    }

    /// A command that nothing depends on: one that is no text is left out. (CFG-497)
    pub fn callback(&self) -> Option<String> {
        if let Some(value) = self.as_collection() {
            self.warn(format!("is {}, a command line is expected; left out", kind(value)));
            return None;
        }
        self.command()
    }

    /// The list or mapping that stands where one text belongs.
    fn as_collection(&self) -> Option<&'a Value> {
        let is_several = |value: &&Value| matches!(value, Value::Array(_) | Value::Object(_));
        self.value.filter(is_several).filter(|value| !is_falsy(value))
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

    /// A list of names. Of a mapping the keys are taken: some write the options of what is named there.
    pub fn names(&self) -> Vec<String> {
        match self.value {
            Some(Value::Object(map)) => {
                self.warn(
                    "is a mapping, a list of names is expected; its keys are taken, and what \
                     is written below them is not used",
                );
                map.keys().cloned().collect()
            }
            Some(Value::Array(_)) => self
                .items()
                .iter()
                .flat_map(|item| match item.value {
                    Some(Value::Object(_)) => item.names(),
                    _ => item.text().into_iter().collect(),
                })
                .collect(),
            _ => self.texts(),
        }
    }

    /// A list of whole lines, or a text of several lines. Patroni writes the items that are text and ignores the
    /// others. Files with such items are in use, so their clusters continue with the same rules. (CFG-497)
    pub fn lines(&self) -> Vec<String> {
        match self.value {
            Some(Value::String(text)) => {
                text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
            }
            Some(Value::Array(_)) => self.items().iter().filter_map(Self::line).collect(),
            Some(nothing) if is_falsy(nothing) => Vec::new(),
            Some(other) => {
                self.warn(format!("is {}, a list of lines is expected; ignored", kind(other)));
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    fn line(&self) -> Option<String> {
        match self.value? {
            Value::String(_) => self.text(),
            Value::Null => None,
            other => {
                let actual = kind(other);
                self.warn(format!(
                    "is {actual} and not a line of text; left out: put the line in quotes"
                ));
                None
            }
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

    pub fn flag(&self) -> bool {
        self.boolean().unwrap_or(false)
    }

    /// Reads a switch that Patroni does not parse: it is on unless its value is empty, zero or false. The text
    /// `"false"` is on, too. (CFG-570)
    pub fn switch(&self) -> bool {
        let is_on = self.is_given();
        if let Some(value) = self.value.filter(|value| is_on && boolean(value) != Some(true)) {
            self.warn(format!(
                "is {}, which counts as true, as in Patroni; write true or false without quotes",
                value_text(value)
            ));
        }
        is_on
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

    pub fn integer_u32(&self, default: u32) -> u32 {
        let value = self.integer(BaseUnit::None, 0);
        value.map_or(default, |value| u32::try_from(value).unwrap_or(u32::MAX))
    }

    pub fn address(&self, default_port: Option<u16>) -> Option<Address> {
        let text = self.text_unless_false()?;
        let address = Address::parse(&text, default_port);
        if address.is_none() {
            let several = text.trim().contains([' ', ',', '\t', '\n']);
            let what = if several { "one host:port, that the others reach," } else { "host:port" };
            self.fail(format!("is {text:?}, {what} is expected"));
        }
        address
    }

    pub fn listen(&self, default_port: Option<u16>) -> Option<Listen> {
        let text = self.required()?;
        let listen = Listen::parse(&text, default_port);
        if listen.is_none() {
            self.fail(format!("is {text:?}, host:port is expected (`*:port` for all addresses)"));
        }
        listen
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

/// True for values that Patroni treats as absent, because they are false in Python.
pub(super) fn is_falsy(value: &Value) -> bool {
    !hathi_dcs::is_truthy(value)
}

pub(super) fn kind(value: &Value) -> &'static str {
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
fn value_text(value: &Value) -> String {
    match value {
        Value::Array(_) | Value::Object(_) => kind(value).to_owned(),
        Value::String(text) => format!("{text:?}"),
        other => python_text(other),
    }
}

/// The keys that were asked for in this thread, whether they were there or not.
#[cfg(test)]
pub(super) mod requested_keys {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    thread_local! {
        static KEYS: RefCell<BTreeSet<String>> = RefCell::default();
    }

    pub fn record(path: &str) {
        KEYS.with_borrow_mut(|keys| keys.insert(path.to_owned()));
    }

    /// Returns the keys, and begins anew.
    pub fn take() -> BTreeSet<String> {
        KEYS.take()
    }
}

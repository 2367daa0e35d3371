//! Walks a document and collects, with its path and origin, everything that is wrong with it.

use super::document::Origins;
use super::key_table::{Key, KeyKind};
use super::{Address, BaseUnit, ConfigError, ConfigIssue, Listen, Secret};
use hathi_dcs::is_truthy;
use hathi_model::entry::{Entry, IssueSink, kind, value_text};
use hathi_model::numbers::switch;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::PathBuf;

/// What the values of a document count as, by their paths; null: as absent.
pub(super) type Readings = BTreeMap<String, Value>;

/// Errors and warnings found while reading one document.
pub struct IssueCollector<'a> {
    origins: &'a Origins,
    issues: RefCell<Vec<ConfigIssue>>,
    readings: RefCell<Readings>,
    /// Unreadable values are refused and left out; the rest of the document is used.
    forgiving: bool,
}

impl<'a> IssueCollector<'a> {
    pub fn new(origins: &'a Origins) -> Self {
        Self { origins, issues: RefCell::default(), readings: RefCell::default(), forgiving: false }
    }

    /// Creates findings for the document of a running cluster: only warnings, no errors.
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
            self.note_reading(path, Value::Null);
            return self.add_refusal(path, format!("{}; left out", text.into()));
        }
        self.add(ConfigIssue::error(self.origins.of(path), path, text));
    }

    pub fn warn(&self, path: &str, text: impl Into<String>) {
        self.add(ConfigIssue::warning(self.origins.of(path), path, text));
    }

    pub(super) fn take_readings(&self) -> Readings {
        self.readings.take()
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

impl IssueSink for IssueCollector<'_> {
    fn add_warning(&self, path: &str, text: String) {
        self.warn(path, text);
    }

    fn add_refusal(&self, path: &str, text: String) {
        self.add(ConfigIssue::refusal(self.origins.of(path), path, text));
    }

    fn note_reading(&self, path: &str, value: Value) {
        self.readings.borrow_mut().insert(path.to_owned(), value);
    }

    fn add_failure(&self, path: &str, text: String) {
        self.fail(path, text);
    }

    #[cfg(test)]
    fn note_lookup(&self, path: &str) {
        requested_keys::record(path);
    }
}

/// Returns what `read` makes of a section that is absent.
pub(super) fn defaults_of<T>(section: &str, read: impl FnOnce(&Reader<'_>) -> T) -> T {
    let origins = Origins::default();
    let findings = IssueCollector::new(&origins);
    read(&Reader::root(&findings, &Value::Null).get(section))
}

/// An [`Entry`], with the conversions that the file of a node needs. Those that return a default, or that depend on the
/// kind of the key, take both from the row of this path in the table of keys.
#[derive(Clone)]
pub struct Reader<'a> {
    findings: &'a IssueCollector<'a>,
    entry: Entry<'a>,
}

impl<'a> Deref for Reader<'a> {
    type Target = Entry<'a>;

    fn deref(&self) -> &Entry<'a> {
        &self.entry
    }
}

impl<'a> Reader<'a> {
    pub fn root(findings: &'a IssueCollector<'a>, values: &'a Value) -> Self {
        Self::at(findings, "", values)
    }

    /// A value that stands at `path` of the document.
    pub fn at(findings: &'a IssueCollector<'a>, path: &str, value: &'a Value) -> Self {
        Self { findings, entry: Entry::new(findings, path, value) }
    }

    pub fn get(&self, key: &str) -> Self {
        Self { findings: self.findings, entry: self.entry.get(key) }
    }

    /// The first of the names that is there; the first name if none is.
    pub fn first(&self, keys: &[&str]) -> Self {
        let present = keys.iter().map(|key| self.get(key)).find(|reader| reader.is_present());
        present.unwrap_or_else(|| self.get(keys.first().copied().unwrap_or_default()))
    }

    /// As [`Self::first`], where an empty value does not hide the next name.
    pub fn first_given(&self, keys: &[&str]) -> Self {
        keys.iter()
            .map(|key| self.get(key))
            .find(|reader| reader.is_given())
            .unwrap_or_else(|| self.first(keys))
    }

    /// True for a mapping. Any other existing value is a problem.
    pub fn is_map(&self) -> bool {
        match self.raw() {
            Some(Value::Object(_)) => true,
            Some(nothing) if !is_truthy(nothing) => {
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

    /// The entries of a mapping that have a text.
    pub(super) fn text_entries(&self) -> impl Iterator<Item = (String, String)> + use<'a> {
        self.entries().into_iter().filter_map(|(key, value)| Some((key, value.text()?)))
    }

    /// The items of a list; a single scalar is a list of one.
    pub fn items(&self) -> Vec<Self> {
        self.entry
            .items()
            .into_iter()
            .map(|entry| Self { findings: self.findings, entry })
            .collect()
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

    /// As [`Self::secret`], for the secret of a store, which remembers its file.
    pub fn store_secret(&self) -> Option<Secret> {
        let Some(file) = self.findings.origins.secret_file(self.path()) else {
            return self.secret();
        };
        self.secret().map(|secret| secret.with_file(file.as_ref()))
    }

    /// Text of something that `false` switches off.
    fn text_unless_false(&self) -> Option<String> {
        match self.raw()? {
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
            self.refuse(format!(
                "is {actual}, a command line is expected; it fails whenever it is run"
            ));
            return Some(value.to_string());
        }
        let text = self.text_unless_false()?;
        if shell_words::split(&text).map_or(true, |words| words.is_empty()) {
            self.refuse("is not a command line and will fail whenever it is run; check its quotes");
        }
        Some(text)
    }

    /// A command that nothing depends on: one that is no text is left out.
    pub fn callback(&self) -> Option<String> {
        if let Some(value) = self.as_collection() {
            self.refuse(format!("is {}, a command line is expected; left out", kind(value)));
            return None;
        }
        self.command()
    }

    /// The list or mapping that stands where one text belongs.
    fn as_collection(&self) -> Option<&'a Value> {
        let is_several = |value: &&Value| matches!(value, Value::Array(_) | Value::Object(_));
        self.raw().filter(is_several).filter(|value| is_truthy(value))
    }

    /// A list of names. Of a mapping the keys are taken: some write the options of what is named there.
    pub fn names(&self) -> Vec<String> {
        match self.raw() {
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
                .flat_map(|item| match item.raw() {
                    Some(Value::Object(_)) => item.names(),
                    _ => item.text().into_iter().collect(),
                })
                .collect(),
            _ => self.texts(),
        }
    }

    /// A list of whole lines, or a text of several lines. Patroni writes the items that are text and ignores the
    /// others. Files with such items are in use, so their clusters continue with the same rules.
    pub fn lines(&self) -> Vec<String> {
        match self.raw() {
            Some(Value::String(text)) => {
                text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
            }
            Some(Value::Array(_)) => self.items().iter().filter_map(Self::line).collect(),
            Some(nothing) if !is_truthy(nothing) => Vec::new(),
            Some(other) => {
                self.refuse(format!("is {}, a list of lines is expected; ignored", kind(other)));
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    fn line(&self) -> Option<String> {
        match self.raw()? {
            Value::String(_) => self.text(),
            Value::Null => None,
            other => {
                let actual = kind(other);
                self.refuse(format!(
                    "is {actual} and not a line of text; left out: put the line in quotes"
                ));
                None
            }
        }
    }

    /// Lets an unreadable value count as `safe`, for a key whose default protects less.
    pub fn if_unreadable(&self, safe: &'static str) -> Self {
        Self { findings: self.findings, entry: self.entry.if_unreadable(safe) }
    }

    fn key_kind(&self) -> Option<KeyKind> {
        Key::at(self.path()).map(|key| key.kind)
    }

    /// Converts the default of this key.
    pub(super) fn default_as<T>(&self, convert: impl Fn(&Entry<'_>) -> Option<T>) -> Option<T> {
        convert(&Entry::new(&(), "", &Key::at(self.path())?.default_value()?))
    }

    /// Converts the value, or the default if the value is absent or unreadable.
    pub(super) fn value_as<T>(&self, convert: impl Fn(&Entry<'_>) -> Option<T>) -> Option<T> {
        convert(&self.entry).or_else(|| self.default_as(&convert))
    }

    /// The text, or the default.
    pub(super) fn string(&self) -> String {
        self.value_as(|it| it.text()).unwrap_or_default()
    }

    /// One of these words, or the default.
    pub(super) fn choice<T: Copy + Default>(&self, words: &[(&str, T)]) -> T {
        self.value_as(|it| it.word(words)).unwrap_or_default()
    }

    /// The boolean, or the default.
    pub fn flag(&self) -> bool {
        if self.is_present() && self.key_kind() == Some(KeyKind::Switch) {
            return self.switch();
        }
        self.value_as(|it| it.boolean()).unwrap_or(false)
    }

    /// The whole number, or the default if the key has one.
    pub(super) fn number(&self) -> Option<i64> {
        let KeyKind::Number(unit, min) = self.key_kind()? else { return None };
        self.value_as(|it| it.integer(unit, min))
    }

    /// As [`Self::number`], limited to what the type holds.
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.number().unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// Reads a switch that Patroni does not parse: it is on unless its value is empty, zero or false. The text
    /// `"false"` is on, too.
    pub fn switch(&self) -> bool {
        let is_on = self.is_given();
        if let Some(value) = self.raw().filter(|value| is_on && switch(value) != Some(true)) {
            self.refuse(format!(
                "is {}, which counts as true, as in Patroni; write true or false without quotes",
                value_text(value)
            ));
        }
        self.note_reading(is_on);
        is_on
    }

    /// Reads a number that has no row.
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

    /// Returns the keys, and starts a new list.
    pub fn take() -> BTreeSet<String> {
        KEYS.take()
    }
}

//! The errors and warnings of a configuration, each in one line.

use std::fmt;

/// The origin of a value.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Origin {
    /// A file, and the line, counted from 1.
    File { file: String, line: usize },
    /// The file that should contain the value and does not.
    WholeFile(String),
    /// The name of the environment variable.
    Environment(String),
    /// The key `/config` of the DCS.
    Dynamic,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { file, line } => write!(f, "{file}:{line}"),
            Self::WholeFile(name) | Self::Environment(name) => f.write_str(name),
            Self::Dynamic => f.write_str("dynamic configuration"),
        }
    }
}

/// The weight of a [`ConfigIssue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IssueSeverity {
    /// Something was ignored, or read differently from its probable intention. The agent continues.
    Warning,
    /// A value that is of no use: it is left out, counts as another one, or prevents a start of PostgreSQL. A check or a
    /// change fails with it; a start only warns, so that no running cluster stops over it. A value that is corrected is of
    /// use.
    Refusal,
    /// The author has to correct the configuration.
    Error,
}

/// Something that is wrong with a configuration, in one line: `ORIGIN: path.to.key: what was wrong, what was expected,
/// what to do`. Never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigIssue {
    pub severity: IssueSeverity,
    /// `None` for an issue that belongs to no file or variable.
    pub origin: Option<Origin>,
    /// The keys, separated by dots; empty for the document as a whole.
    pub path: String,
    pub text: String,
}

impl ConfigIssue {
    /// Creates an issue with which the configuration can be used.
    pub fn warning(origin: Option<Origin>, path: &str, text: impl Into<String>) -> Self {
        Self { severity: IssueSeverity::Warning, origin, path: path.to_owned(), text: text.into() }
    }

    /// Creates an issue that has to be corrected.
    pub fn error(origin: Option<Origin>, path: &str, text: impl Into<String>) -> Self {
        Self { severity: IssueSeverity::Error, ..Self::warning(origin, path, text) }
    }

    /// Creates a warning about a value that is of no use.
    pub fn refusal(origin: Option<Origin>, path: &str, text: impl Into<String>) -> Self {
        Self { severity: IssueSeverity::Refusal, ..Self::warning(origin, path, text) }
    }

    /// True if the issue is about a value that is of no use.
    pub fn is_refusal(&self) -> bool {
        self.severity == IssueSeverity::Refusal
    }

    /// True if the issue has to be corrected.
    pub fn is_error(&self) -> bool {
        self.severity == IssueSeverity::Error
    }
}

impl fmt::Display for ConfigIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.text)
    }
}

/// The configuration of this node cannot be used. At start: show the error with its warnings, and
/// exit with 1. At a reload: log it and keep the old configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigError {
    /// Never empty; each is one line.
    pub errors: Vec<ConfigIssue>,
    /// The warnings found as well. They often explain an error: a missing key, and a misspelt one.
    pub warnings: Vec<ConfigIssue>,
}

impl From<ConfigIssue> for ConfigError {
    fn from(error: ConfigIssue) -> Self {
        Self { errors: vec![error], warnings: Vec::new() }
    }
}

//! How a command ends, and the exit code of each end.
//!
//! `patronictl` exits with 0 when a member refuses, so that a script goes on. Here that is a failure.

/// The end of a command that was carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// What was asked for is done, or there was nothing to do.
    Done,
    /// A member or the database refused, and said so. `patronictl` ends with 0 here.
    Failed,
    /// The result is unknown: the answer did not arrive in time.
    Unknown,
    /// The finding of a command for monitoring, which documents its codes; or the code of the operator's program.
    Finding(u8),
}

impl Outcome {
    /// Returns the worse of two outcomes, for commands that act on several members.
    pub fn worst(self, other: Self) -> Self {
        let rank = |outcome: Self| match outcome {
            Self::Done => 0,
            Self::Finding(code) => 1 + u16::from(code),
            Self::Unknown => 1000,
            Self::Failed => 1001,
        };
        if rank(other) > rank(self) { other } else { self }
    }

    /// The exit code. `PATRONICTL_LEGACY_EXIT_CODES=1` gives 0 for [`Outcome::Failed`] and
    /// [`Outcome::Unknown`], as `patronictl` does.
    pub fn exit_code(self) -> u8 {
        let legacy =
            || std::env::var("PATRONICTL_LEGACY_EXIT_CODES").is_ok_and(|value| value == "1");
        match self {
            Self::Done => 0,
            Self::Failed if legacy() => 0,
            Self::Failed => 1,
            Self::Unknown if legacy() => 0,
            Self::Unknown => 3,
            Self::Finding(code) => code,
        }
    }
}

/// Why a command was not carried out: one line for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CtlError {
    /// `Error: <text>`, exit code 1.
    #[error("{0}")]
    Refused(String),
    /// As `Refused`: the DCS has Citus groups, and neither `--group` nor the configuration names one.
    #[error("{0}")]
    NeedsGroup(String),
    /// As `Refused`: the store does not answer.
    #[error("{0}")]
    NoStore(String),
    /// `Error: <text>`, exit code 2: the command line is incomplete.
    #[error("{0}")]
    Usage(String),
    /// `Aborted!`, exit code 1: Ctrl-C, or stdin ended at a question.
    #[error("Aborted!")]
    Aborted,
}

impl CtlError {
    /// Makes a [`CtlError::Refused`].
    pub fn refused(text: impl Into<String>) -> Self {
        Self::Refused(text.into())
    }

    /// The exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) | Self::NeedsGroup(_) | Self::NoStore(_) | Self::Aborted => 1,
            Self::Usage(_) => 2,
        }
    }
}

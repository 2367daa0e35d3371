//! What the running agent changes in its log. The command line starts the log, and implements this.

use crate::LogSection;
use serde_json::{Map, Value};

/// The log of this process.
pub trait LogControl: Send + Sync {
    /// Applies a changed section `log`.
    ///
    /// # Errors
    /// The log file cannot be opened. Nothing changes.
    fn apply(&self, log: &LogSection) -> std::io::Result<()>;

    /// Sets the fields about this member that each line in JSON gets.
    fn describe(&self, member: Map<String, Value>);
}

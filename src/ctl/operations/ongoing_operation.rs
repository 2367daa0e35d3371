//! An operation that the cluster carries out by itself, also if the command ends before it.

/// Guard of a wait: dropped before [`OngoingOperation::finish`], as by Ctrl-C, it tells what goes on.
#[derive(Debug)]
pub struct OngoingOperation(Option<String>);

impl OngoingOperation {
    /// `text`: what goes on without this command.
    pub fn new(text: impl Into<String>) -> Self {
        Self(Some(text.into()))
    }

    /// The outcome is known.
    pub fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for OngoingOperation {
    fn drop(&mut self) {
        if let Some(text) = &self.0 {
            // A terminal shows ^C at the beginning of the line.
            crate::console::write_stderr(&format!("\n{text}\n"));
        }
    }
}

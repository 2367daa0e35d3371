//! Text that must never appear in a log.

use std::fmt;
use std::path::{Path, PathBuf};

/// A password or token. `Debug` shows stars; only [`Secret::expose`] returns the text.
#[derive(Clone, Default)]
pub struct Secret {
    text: String,
    /// The file of which it is the first line. Only the secrets of a store know that.
    file: Option<PathBuf>,
}

impl Secret {
    /// Creates a secret that has no file.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), file: None }
    }

    /// Creates the secret of a store from the content of its file. (CFG-731)
    ///
    /// # Errors
    /// The first line is empty, as while the file is written. That must not be taken for a store without a password.
    pub fn in_file(file: &Path, content: &str) -> Result<Self, &'static str> {
        let line = content.lines().next().filter(|line| !line.is_empty());
        let text = line.ok_or("the first line is empty; write the secret there")?.to_owned();
        Ok(Self { text, file: Some(file.to_owned()) })
    }

    /// Reads the file again, if the secret has one. Blocks on it.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read_again(&mut self) -> Result<(), String> {
        let Some(file) = self.file.clone() else { return Ok(()) };
        let named = |why: &str| format!("{}: {why}", file.display());
        let content = std::fs::read_to_string(&file).map_err(|why| named(&why.to_string()))?;
        *self = Self::in_file(&file, &content).map_err(named)?;
        Ok(())
    }

    /// The secret itself, for the code that sends it.
    pub fn expose(&self) -> &str {
        &self.text
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

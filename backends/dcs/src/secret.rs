//! Text that must never appear in a log.

use std::path::{Path, PathBuf};
use std::{fmt, io};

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

    /// Reads a file of a secret: its first line, without a byte order mark. Every such file is read here.
    ///
    /// # Errors
    /// The line is empty, as while the file is written. That must not be taken for an empty password, or for none.
    pub fn from_file(content: io::Result<Vec<u8>>) -> io::Result<Self> {
        let text = String::from_utf8(content?).ok().filter(|text| !text.contains('\0'));
        let text =
            text.ok_or_else(|| io::Error::other("this is not UTF-8 text; save it as UTF-8"))?;
        let line = text.trim_start_matches('\u{feff}').split(['\r', '\n']).next();
        let line = line.filter(|line| !line.trim().is_empty()).map(Self::new);
        line.ok_or_else(|| io::Error::other("the first line is empty; write the secret there"))
    }

    /// Remembers the file for [`Self::read_again`].
    pub fn with_file(self, file: &Path) -> Self {
        Self { file: Some(file.to_owned()), ..self }
    }

    /// Reads the file again, if the secret has one. Blocks on it.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read_again(&mut self) -> Result<(), String> {
        let Some(file) = &self.file else { return Ok(()) };
        let read = Self::from_file(std::fs::read(file));
        self.text = read.map_err(|why| format!("{}: {why}", file.display()))?.text;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let read = |bytes: &[u8]| Secret::from_file(Ok(bytes.to_vec())).map(|it| it.text);
        for text in ["a b", "a b\n", "a b\r\nc", "a b\r", "\u{feff}a b\r\n"] {
            assert_eq!(read(text.as_bytes()).unwrap(), "a b", "{text:?}");
        }
        for text in ["", "\n", " \r\n", "\u{feff}", "\nsecond"] {
            assert!(read(text.as_bytes()).unwrap_err().to_string().contains("empty"), "{text:?}");
        }
        for bytes in [&b"M\xfcnchen"[..], b"\xff\xfea\0", b"a\0b\0"] {
            assert!(read(bytes).unwrap_err().to_string().contains("UTF-8"), "{bytes:?}");
        }
    }
}

//! Reads PostgreSQL's text files. They have no encoding: a comment, a value or the name of a restore point may be in any.
//! What is written back stays bytes.

use std::io;
use std::path::Path;

/// Reads a file that may be absent, which counts as empty. Blocks on the disk.
///
/// # Errors
/// The file exists and cannot be read.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    match std::fs::read(path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

/// Reads a file to look at it; bytes that are not UTF-8 are replaced. Blocks on the disk.
///
/// # Errors
/// The file is absent, or cannot be read.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// Splits at line feeds, and leaves them out.
pub fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines.map(|line| line.strip_suffix(b"\n").unwrap_or(line))
}

/// Ends each line with a line feed.
pub fn join(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    lines.into_iter().flat_map(|line| [line.as_ref(), b"\n"].concat()).collect()
}

//! Reads the user's own configuration files, including all files that they include, as PostgreSQL does.

use crate::file_bytes;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Marks a line of postgresql.auto.conf that this PostgreSQL refuses. Another version may accept the line.
pub const REFUSED_LINE_PREFIX: &str = "# refused by this PostgreSQL: ";
/// PostgreSQL's own limit for nested includes.
const MAX_INCLUDE_DEPTH: u8 = 10;

/// One setting of such a file, or an include that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncludedSetting {
    pub file: PathBuf,
    pub number: usize,
    pub text: String,
    /// The line as the file has it.
    pub bytes: Vec<u8>,
}

/// Returns all settings of this file in order. For an included file that cannot be read, the including line
/// is returned. Blocks on the disk.
pub fn lines(file: &Path) -> Vec<IncludedSetting> {
    let mut settings = Vec::new();
    if !read(file, 0, &mut settings) {
        let text = format!("include '{}'", file.display());
        settings.push(IncludedSetting {
            file: file.to_owned(),
            number: 0,
            bytes: text.clone().into(),
            text,
        });
    }
    settings
}

fn read(file: &Path, depth: u8, settings: &mut Vec<IncludedSetting>) -> bool {
    let Ok(bytes) = std::fs::read(file) else { return false };
    if depth > MAX_INCLUDE_DEPTH {
        return false;
    }
    let directory = file.parent().unwrap_or(Path::new("/"));
    for (at, line) in file_bytes::lines(&bytes).enumerate() {
        let text = &*String::from_utf8_lossy(line.trim_ascii());
        let whole = match name(text).as_str() {
            "" => continue,
            "include" => read(&directory.join(argument(text)), depth + 1, settings),
            "include_if_exists" => {
                let path = directory.join(argument(text));
                !path.exists() || read(&path, depth + 1, settings)
            }
            "include_dir" => read_directory(&directory.join(argument(text)), depth + 1, settings),
            _ => false,
        };
        if !whole {
            settings.push(IncludedSetting {
                file: file.to_owned(),
                number: at + 1,
                text: text.to_owned(),
                bytes: line.trim_ascii().to_vec(),
            });
        }
    }
    true
}

fn read_directory(directory: &Path, depth: u8, settings: &mut Vec<IncludedSetting>) -> bool {
    let Ok(entries) = std::fs::read_dir(directory) else { return false };
    let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    names.sort();
    let counts = |name: &str| name.ends_with(".conf") && !name.starts_with('.');
    let mut names = names.iter().filter(|name| counts(&name.to_string_lossy()));
    names.all(|name| read(&directory.join(name), depth, settings))
}

/// Returns the parameter of a line in lower case; empty for a comment.
pub fn name(line: impl AsRef<[u8]>) -> String {
    let text = String::from_utf8_lossy(line.as_ref());
    let text = text.trim_start();
    let end = text.find(|c: char| c == '=' || c == '#' || c == '\'' || c.is_whitespace());
    text.get(..end.unwrap_or(text.len())).unwrap_or_default().to_lowercase()
}

/// Returns the value of a line, up to its first quote: the file or directory that it includes, or a plain setting.
pub fn argument(text: &str) -> String {
    let text = text.trim_start();
    let rest = text.get(name(text).len()..).unwrap_or_default();
    let rest = rest.trim_start().trim_start_matches('=').trim_start();
    match rest.strip_prefix('\'') {
        Some(quoted) => quoted.split('\'').next().unwrap_or_default().to_owned(),
        None => rest.split([' ', '\t', '#']).next().unwrap_or_default().to_owned(),
    }
}

/// Returns the text with exactly the lines in `refused` marked.
pub fn mark(text: &[u8], refused: &BTreeSet<usize>) -> Vec<u8> {
    let prefix = REFUSED_LINE_PREFIX.as_bytes();
    let line = |(at, line): (usize, &[u8])| {
        let plain = line.strip_prefix(prefix).unwrap_or(line);
        [if refused.contains(&at) { prefix } else { b"" }, plain].concat()
    };
    text.split_inclusive(|byte| *byte == b'\n').enumerate().flat_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_are_followed_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("conf.d")).unwrap();
        std::fs::write(at("conf.d/b.conf"), "b = 2").unwrap();
        std::fs::write(at("conf.d/a.conf"), "# no\n  A=1 # yes\n").unwrap();
        std::fs::write(at("conf.d/c.txt"), "c = 3").unwrap();
        let text = "first 'x'\ninclude_dir = 'conf.d' # all\ninclude_if_exists 'none'\n\
                    Include 'none'\ninclude self.conf\nlast=1\n";
        std::fs::write(at("self.conf"), text).unwrap();
        let found = lines(&at("self.conf"));
        let texts: Vec<_> = found.iter().take(4).map(|line| line.text.as_str()).collect();
        assert_eq!(texts, ["first 'x'", "A=1 # yes", "b = 2", "Include 'none'"]);
        assert_eq!((found[1].file.clone(), found[1].number), (at("conf.d/a.conf"), 2));
        assert_eq!(found.last().unwrap().text, "last=1", "a file that includes itself ends");
        assert!(lines(&at("nowhere"))[0].text.ends_with("nowhere'"));
    }

    #[test]
    fn refused_lines_are_marked_and_come_back() {
        let text = b"# f\xfcr\r\na = 1\nb = '\xe4'\n";
        let marked = mark(text, &BTreeSet::from([2]));
        assert_eq!(marked, b"# f\xfcr\r\na = 1\n# refused by this PostgreSQL: b = '\xe4'\n");
        assert_eq!(mark(&marked, &BTreeSet::new()), text);
        assert_eq!(name("  Work_Mem='1'"), "work_mem");
    }
}

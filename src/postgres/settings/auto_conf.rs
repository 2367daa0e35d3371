//! postgresql.auto.conf, the file of `ALTER SYSTEM`: which of its entries may keep PostgreSQL from starting,
//! and how they are set aside.
//!
//! The file overrides everything that the agent writes, so no other configuration of the agent helps against
//! it.

use crate::last_start::is_proved_by_reload;
use crate::{FORCED_PARAMETERS, PostgresSettings};
use hathi_postgres_data_dir::atomic_files::{mode_for, replace, replace_if_changed};
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::included_files::{REFUSED_LINE_PREFIX, name};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

pub const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
/// Holds every entry that was set aside. The next `ALTER SYSTEM` removes the comments in the file itself.
const REFUSED_ENTRIES_FILE: &str = "postgresql.auto.conf.refused";
/// Marks an entry with which PostgreSQL did not start.
const FAILED_START_PREFIX: &str = "# PostgreSQL did not start with this: ";
/// Without its libraries a server may not be able to read its data.
const PRELOAD_PARAMETER: &str = "shared_preload_libraries";

/// The lines by the name of their parameter.
pub type AutoConfEntries = BTreeMap<String, String>;

/// The file as it was when a start failed, and the entries of the last start.
#[derive(Clone, Debug, Default)]
pub struct AutoConf {
    path: PathBuf,
    text: Vec<u8>,
    /// `None`: not known.
    started: Option<AutoConfEntries>,
}

/// Returns the file's entries. Blocks on the disk.
pub fn entries(data_dir: &Path) -> AutoConfEntries {
    let text = file_bytes::read_lossy(data_dir.join(AUTO_CONF_FILE)).unwrap_or_default();
    let entry = |line: &str| (name(line), line.trim().to_owned());
    text.lines().map(entry).filter(|(name, _)| !name.is_empty()).collect()
}

impl AutoConf {
    /// Reads the file. Blocks on the disk.
    pub fn read(settings: &PostgresSettings, started: Option<AutoConfEntries>) -> Self {
        let path = settings.data_dir.join(AUTO_CONF_FILE);
        // Without entries nothing is set aside, so a file that cannot be read is not written.
        let text = std::fs::read(&path).unwrap_or_default();
        Self { path, text, started }
    }

    pub fn is_empty(&self) -> bool {
        file_bytes::lines(&self.text).all(|line| name(line).is_empty())
    }

    /// Returns the lines for which a start may have failed: only a start uses them, and none has
    /// succeeded with them. `contexts`: when PostgreSQL applies each parameter.
    pub fn suspects(&self, contexts: &BTreeMap<String, String>) -> BTreeSet<usize> {
        let is_suspect = |line: &[u8]| {
            let name = name(line);
            let is_new = match &self.started {
                Some(started) => {
                    started.get(&name).is_none_or(|old| old != String::from_utf8_lossy(line).trim())
                }
                None => name != PRELOAD_PARAMETER,
            };
            // The command line overrides the forced ones.
            let counts = !name.is_empty() && !FORCED_PARAMETERS.contains(&name.as_str());
            counts && is_new && !is_proved_by_reload(&name, contexts.get(&name).map(String::as_str))
        };
        let lines = file_bytes::lines(&self.text).enumerate().filter(|(_, line)| is_suspect(line));
        lines.map(|(at, _)| at).collect()
    }

    pub fn name_at(&self, line: usize) -> String {
        name(file_bytes::lines(&self.text).nth(line).unwrap_or_default())
    }

    /// Returns the file without these lines. The entries of the last start take their place.
    fn text_without(&self, aside: &BTreeSet<usize>) -> Vec<u8> {
        let mut lines = Vec::new();
        for (at, line) in file_bytes::lines(&self.text).enumerate() {
            if aside.contains(&at) {
                lines.push([FAILED_START_PREFIX.as_bytes(), line].concat());
                let old = self.started.as_ref().and_then(|started| started.get(&name(line)));
                lines.extend(old.map(|old| old.clone().into_bytes()));
            } else {
                lines.push(line.to_vec());
            }
        }
        file_bytes::join(lines)
    }

    /// Writes the file without these lines; without any, as it was. Blocks on the disk.
    pub fn write_without(&self, aside: &BTreeSet<usize>) -> io::Result<()> {
        let text = if aside.is_empty() { self.text.clone() } else { self.text_without(aside) };
        let mode = mode_for(self.path.parent().unwrap_or(Path::new(".")), &self.path);
        replace(&self.path, &text, mode)
    }

    /// Keeps these lines in a file of their own, and returns them as a message shows them. Blocks on the
    /// disk.
    pub fn save_refused_lines(&self, aside: &BTreeSet<usize>) -> io::Result<String> {
        let lines: Vec<(usize, &[u8])> = file_bytes::lines(&self.text)
            .enumerate()
            .filter(|(at, _)| aside.contains(at))
            .collect();
        let data_dir = self.path.parent().unwrap_or(Path::new("."));
        append_refused_lines(data_dir, lines.iter().map(|(_, line)| *line))?;
        let labels = lines.iter().map(|(at, line)| {
            format!("line {} ({})", at + 1, String::from_utf8_lossy(line).trim())
        });
        Ok(format!("{AUTO_CONF_FILE} {}", labels.collect::<Vec<_>>().join(", ")))
    }
}

/// Adds lines to the file of those that were set aside. Blocks on the disk.
fn append_refused_lines<'a>(
    data_dir: &Path,
    lines: impl Iterator<Item = &'a [u8]>,
) -> io::Result<()> {
    let path = data_dir.join(REFUSED_ENTRIES_FILE);
    let mut text = file_bytes::read(&path)?;
    for line in lines {
        if !file_bytes::lines(&text).any(|known| known == line) {
            text.extend(file_bytes::join([line]));
        }
    }
    replace_if_changed(&path, &text, mode_for(data_dir, &path)).map(|_| ())
}

/// Writes the file with the marks of a dry run, and keeps the marked lines. Blocks on the disk.
pub fn write_marked(data_dir: &Path, text: &[u8]) -> io::Result<()> {
    append_refused_lines(
        data_dir,
        file_bytes::lines(text)
            .filter_map(|line| line.strip_prefix(REFUSED_LINE_PREFIX.as_bytes())),
    )?;
    let path = data_dir.join(AUTO_CONF_FILE);
    replace(&path, text, mode_for(data_dir, &path))
}

/// Reads the output of `postgres --describe-config`: each parameter with its context.
pub fn contexts(output: &str) -> BTreeMap<String, String> {
    let both = |line: &str| {
        let mut fields = line.split('\t');
        Some((fields.next()?.to_lowercase(), fields.next()?.to_owned()))
    };
    output.lines().filter_map(both).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Do not edit\nwork_mem = '3MB'\nssl = 'on'\nmax_connections = '7'\n\
                        shared_preload_libraries = 'a, b'\nwal_buffers = '1MB'\n";

    fn file(dir: &Path, started: Option<&[(&str, &str)]>) -> AutoConf {
        std::fs::write(dir.join(AUTO_CONF_FILE), TEXT).unwrap();
        let owned = |(name, line): &(&str, &str)| ((*name).to_owned(), (*line).to_owned());
        let started = started.map(|lines| lines.iter().map(owned).collect());
        AutoConf::read(&PostgresSettings::new("m", "s", dir, 1), started)
    }

    #[test]
    fn only_a_new_entry_that_a_start_looks_at_is_a_suspect() {
        let dir = tempfile::tempdir().unwrap();
        let contexts = contexts("work_mem\tuser\tx\nssl\tsighup\tx\nwal_buffers\tpostmaster\tx\n");
        let libraries = ("shared_preload_libraries", "shared_preload_libraries = 'a'");
        for (what, started, expected) in [
            ("nothing is known of the last start", None, &[2, 5][..]),
            ("the last start had none", Some(&[][..]), &[2, 4, 5]),
            ("it had one of them", Some(&[("ssl", "ssl = 'on'"), libraries][..]), &[4, 5]),
        ] {
            let suspects = file(dir.path(), started).suspects(&contexts);
            assert_eq!(suspects, expected.iter().copied().collect(), "{what}");
        }
    }

    #[test]
    fn an_entry_is_set_aside_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let old = "shared_preload_libraries = 'a'";
        let file = file(dir.path(), Some(&[("shared_preload_libraries", old)]));
        let aside = BTreeSet::from([2, 4]);
        file.write_without(&aside).unwrap();
        let wrong = "shared_preload_libraries = 'a, b'";
        let expected = TEXT
            .replace("ssl = 'on'", &format!("{FAILED_START_PREFIX}ssl = 'on'"))
            .replace(wrong, &format!("{FAILED_START_PREFIX}{wrong}\n{old}"));
        assert_eq!(read(AUTO_CONF_FILE), expected);
        let shown = file.save_refused_lines(&aside).unwrap();
        assert_eq!(shown, format!("{AUTO_CONF_FILE} line 3 (ssl = 'on'), line 5 ({wrong})"));
        file.save_refused_lines(&aside).unwrap();
        write_marked(dir.path(), format!("a = 1\n{REFUSED_LINE_PREFIX}foo = 1\n").as_bytes())
            .unwrap();
        assert_eq!(
            read(REFUSED_ENTRIES_FILE),
            format!("ssl = 'on'\n{wrong}\nfoo = 1\n"),
            "each once"
        );
        file.write_without(&BTreeSet::new()).unwrap();
        assert_eq!(read(AUTO_CONF_FILE), TEXT);
    }
}

//! Parameters that have another value in PostgreSQL than the agent's configuration gives them.

use crate::assembly::LocalPostgres;
use hathi_config::{EffectiveValue, MASK, Origin};
use hathi_dcs::Deadline;
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::FORCED_PARAMETERS;
use hathi_postgres_settings::auto_conf::AUTO_CONF_FILE;
use hathi_postgres_settings::postgresql_conf::{is_recovery, written_line};
use std::path::Path;

/// Time limit for the read of the file. After it the list lacks the values of `ALTER SYSTEM`.
const READ_LIMIT_MS: u64 = 5_000;

/// Returns the values of `ALTER SYSTEM`, which override the agent's files. Blocks on the disk.
pub fn of_alter_system(data_dir: &Path) -> Vec<EffectiveValue> {
    let path = data_dir.join(AUTO_CONF_FILE);
    let text = file_bytes::read_lossy(&path).unwrap_or_default();
    let entries = text.lines().zip(1..).filter_map(|(text, line)| {
        let (name, value) = written_line(text.trim())?;
        let name = name.to_lowercase();
        // The command line overrides the forced ones, and the agent removes those of recovery.
        let counts = !name.starts_with('#')
            && !FORCED_PARAMETERS.contains(&name.as_str())
            && !is_recovery(&name);
        let origin = Origin::File { file: path.display().to_string(), line };
        // Extensions keep secrets under names that tell nothing.
        let value = if name.contains('.') { MASK } else { &value };
        counts.then(|| EffectiveValue::parameter(&name, Some(value), origin))
    });
    entries.collect()
}

impl LocalPostgres {
    /// Returns the values of the last start that replace configured ones, then those of `ALTER SYSTEM`.
    pub async fn overridden_values(&self) -> Vec<EffectiveValue> {
        let reverted = self.server.active_settings.start_memory().reverted_parameters();
        let origin = || Origin::WholeFile("the last successful start".to_owned());
        let reverted = reverted.iter().map(|(name, reverted)| {
            EffectiveValue::parameter(name, reverted.used.as_deref(), origin())
        });
        let mut values: Vec<EffectiveValue> = reverted.collect();
        let settings = self.server.settings();
        let by = Deadline::in_ms(READ_LIMIT_MS);
        let read = run_blocking_until(by, move || of_alter_system(&settings.data_dir));
        values.extend(read.await.unwrap_or_default());
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only entries that take effect are listed, each with its line.
    #[test]
    fn entries_that_take_effect_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let text = "# jit = 'off'\nmax_connections = '7'\nrestore_command = 'x'\nwork_mem = '77MB'\napp.salt = 'dummy'\n";
        std::fs::write(dir.path().join(AUTO_CONF_FILE), text).unwrap();
        let file = dir.path().join(AUTO_CONF_FILE).display().to_string();
        let listed: Vec<String> =
            of_alter_system(dir.path()).iter().map(ToString::to_string).collect();
        assert_eq!(listed.len(), 2, "{listed:?}");
        assert_eq!(listed[0], format!("postgresql.parameters.work_mem: 77MB  # {file}:4"));
        assert!(!listed[1].contains("dummy"), "{listed:?}");
    }
}

//! Decides whether `summarize_wal` is on by default.

use crate::accepted_settings::ParameterChecker;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::PostgresSettings;

impl ParameterChecker {
    /// True if the installed release of this major version may summarize its WAL unasked. The answer stays for the life
    /// of the agent: after an update of the package, the older server may still run.
    pub(super) async fn has_reliable_summarizer(
        &self,
        settings: &PostgresSettings,
        major: u32,
    ) -> bool {
        if let Some(known) = self.memory.reliable_summarizers.lock().get(&major) {
            return *known;
        }
        let mut command = std::process::Command::new(settings.binary("postgres"));
        let Some(Ok(output)) = run_blocking(move || command.arg("--version").output()).await else {
            return false;
        };
        let is_reliable = is_reliable(&String::from_utf8_lossy(&output.stdout));
        if !is_reliable {
            tracing::warn!(
                "summarize_wal is not switched on, so this member serves no delta copies: update PostgreSQL to 17.12, \
                 18.6 or later, or set postgresql.delta_copy to off"
            );
        }
        *self.memory.reliable_summarizers.lock().entry(major).or_insert(is_reliable)
    }
}

/// Judges the output of `postgres --version`. In 17.10 and 18.4 the summarizer of a standby was seen to hang, which
/// filled the disk with WAL and blocked a promotion.
fn is_reliable(version: &str) -> bool {
    let number = version
        .split_once(") ")
        .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit() && c != '.').next());
    let mut parts =
        number.unwrap_or_default().split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    matches!(
        (parts.next(), parts.next()),
        (Some(17), Some(12..)) | (Some(18), Some(6..)) | (Some(19..), _)
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn older_patch_releases_do_not_summarize_unasked() {
        for (number, expected) in [
            ("16.20", false),
            ("17.10", false),
            ("17.12 (Debian 17.12-1)", true),
            ("18.4", false),
            ("18beta7", false),
            ("18.6\n", true),
            ("19rc1", true),
            ("", false),
        ] {
            assert_eq!(
                super::is_reliable(&format!("postgres (PostgreSQL) {number}")),
                expected,
                "{number}"
            );
        }
    }
}

//! Asks the running server whether it accepts pg_hba.conf and pg_ident.conf as they were just written.
//!
//! After a reload with one wrong line the server keeps the old rules in memory, and reports that only in its
//! own log; the next start fails. So the server is asked, and the last accepted file is restored as a whole:
//! without one of its lines, a user might be locked out.

use crate::config_files::ConfigFiles;
use hathi_dcs::{Deadline, State};
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::file_bytes;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::last_start::AccessFile;
use hathi_postgres_settings::postgresql_conf::access_file;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The first major version with a view of the errors in pg_ident.conf.
const FIRST_MAJOR_WITH_IDENT_VIEW: u32 = 15;

/// The server's verdict on the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessVerdict {
    Accepted,
    /// The server refused a file. The settings now contain other lines, and the files have to be written
    /// again.
    Reverted,
    /// The server refused the login or the query, or there are no better lines.
    Unknown,
    /// The server did not answer, and has to be asked again.
    Unanswered,
}

/// The lines of each file.
pub(crate) type AccessLines = BTreeMap<AccessFile, Vec<String>>;

pub(crate) async fn lines_on_disk(settings: Arc<PostgresSettings>) -> AccessLines {
    let read = move || AccessFile::ALL.map(|file| (file, file.read_lines(&settings)));
    run_blocking(read).await.map(AccessLines::from).unwrap_or_default()
}

impl ConfigFiles {
    /// Asks the server about the files that were written. If it refuses one, the settings get the lines of
    /// `before` instead, or those that the server accepted last.
    pub(super) async fn revert_refused_lines(
        &self,
        before: &AccessLines,
        by: Deadline,
    ) -> AccessVerdict {
        let settings = self.server.settings();
        let is_written = |file: &AccessFile| {
            access_file(&settings, file.parameter(), file.configured(&settings)).is_some()
        };
        let written: Vec<AccessFile> = AccessFile::ALL.into_iter().filter(is_written).collect();
        if written.is_empty() {
            return AccessVerdict::Accepted;
        }
        let session = match self.supervisor.connect(2_000, by).await {
            Ok(session) => session,
            Err(why) => return self.report_unchecked_lines(&why),
        };
        let now = lines_on_disk(settings.clone()).await;
        let mut verdict = AccessVerdict::Accepted;
        for file in written {
            let refusal = match first_refused_line(&session, file, &settings, by).await {
                Ok(Some(refusal)) => refusal,
                Ok(None) => continue,
                Err(why) => {
                    let unchecked = self.report_unchecked_lines(&why);
                    if verdict != AccessVerdict::Reverted {
                        verdict = unchecked;
                    }
                    continue;
                }
            };
            let last = self.server.active_settings.start_memory().accepted_lines(file);
            let others = before.get(&file).cloned().into_iter().chain(last);
            // Without a rule no client could log in, and PostgreSQL would not start either.
            let is_usable = |lines: &Vec<String>| {
                Some(lines) != now.get(&file)
                    && (file == AccessFile::PgIdent || lines.iter().any(|line| is_rule(line)))
            };
            let (section, key) = (file.section(&settings), file.key());
            match others.into_iter().find(is_usable) {
                Some(lines) => {
                    tracing::warn!(
                        "postgresql.{section} is not in force, the last accepted {key}.conf stays: {refusal}"
                    );
                    self.server
                        .active_settings
                        .change_start_memory(|memory| memory.revert_lines(file, lines));
                    verdict = AccessVerdict::Reverted;
                }
                None => {
                    tracing::warn!(
                        "postgresql.{section} has to be corrected before the next start: {refusal}"
                    );
                    if verdict == AccessVerdict::Accepted {
                        verdict = AccessVerdict::Unknown;
                    }
                }
            }
        }
        verdict
    }

    /// Warns that the server could not be asked, and returns the verdict for that.
    fn report_unchecked_lines(&self, why: &SqlError) -> AccessVerdict {
        // It is normal that a server does not answer during its start.
        if self.server.state() == State::Running {
            self.server.warn_once(format!("pg_hba.conf and pg_ident.conf were not checked: {why}"));
        }
        // A refusal would be repeated, with a line in the server's log for each observation.
        if matches!(why, SqlError::Server { .. }) {
            AccessVerdict::Unknown
        } else {
            AccessVerdict::Unanswered
        }
    }
}

fn is_rule(line: &str) -> bool {
    let line = line.trim();
    !line.is_empty() && !line.starts_with('#')
}

/// Returns the first line of this file that the server refuses, with the reason.
async fn first_refused_line(
    session: &Session,
    file: AccessFile,
    settings: &PostgresSettings,
    by: Deadline,
) -> Result<Option<String>, SqlError> {
    // The first column of a parsed line. A line that has this column is in force in spite of an error:
    // `hostssl` while TLS is off.
    let (view, first) = match file {
        AccessFile::PgHba => ("pg_hba_file_rules", "type"),
        AccessFile::PgIdent if major_version(&settings.data_dir) < FIRST_MAJOR_WITH_IDENT_VIEW => {
            return Ok(None);
        }
        AccessFile::PgIdent => ("pg_ident_file_mappings", "map_name"),
        AccessFile::PgHosts => return Ok(None), // PostgreSQL has no view of it.
    };
    let parameter = file.parameter();
    // PostgreSQL 16 added the name of the included file.
    let sql = format!(
        "SELECT current_setting('{parameter}') AS path, r.line_number, r.error, \
         coalesce(to_jsonb(r) ->> 'file_name', current_setting('{parameter}')) AS place \
         FROM {view} r WHERE r.error IS NOT NULL AND r.{first} IS NULL LIMIT 1"
    );
    let rows = session.rows(&sql, by).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
    let path = file.path(settings);
    let real = |path: &Path| std::fs::canonicalize(path).ok();
    // Until a restart the server may read another file than the one that is written.
    if real(Path::new(text("path"))) != real(&path) {
        return Ok(None);
    }
    let (included_file, number, error) = (text("place"), text("line_number"), text("error"));
    let content = file_bytes::read_lossy(included_file).unwrap_or_default();
    let at = number.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
    let line = at.and_then(|at| content.lines().nth(at)).unwrap_or_default();
    Ok(Some(format!("{:?}: {error} ({included_file} line {number})", without_secrets(line))))
}

/// Returns the line without its passwords, for the log: methods such as ldap and radius contain them.
fn without_secrets(line: &str) -> String {
    let mask = |word: &str| match word.split_once('=') {
        Some((name, _)) if name.contains("passwd") || name.contains("secret") => {
            format!("{name}=…")
        }
        _ => word.to_owned(),
    };
    line.split_whitespace().map(mask).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_shown_without_its_password() {
        let line = "host all all  ::/0 ldap ldapserver=x ldapbindpasswd=\"geheim\" radiussecrets=y";
        let shown = "host all all ::/0 ldap ldapserver=x ldapbindpasswd=… radiussecrets=…";
        assert_eq!(without_secrets(line), shown);
    }
}

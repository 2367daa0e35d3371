//! Two lines at the top of pg_hba.conf that keep all clients out of a primary, the agent included. Standbys pass,
//! because `all` does not match physical replication.

use crate::PostgresSettings;
use crate::file_operations::replace_behind_link;
use std::io;

const LINES: &str = "local all all reject # until the standbys stream\nhost all all all reject # until the standbys stream\n";

/// Returns the text of pg_hba.conf without the lockout.
pub(crate) fn without_lockout(text: &str) -> &str {
    text.strip_prefix(LINES).unwrap_or(text)
}

/// Adds or removes the lines, and returns whether they were there. Blocks on the disk.
pub fn set(settings: &PostgresSettings, is_locked_out: bool) -> io::Result<bool> {
    let name = settings.parameters.get("hba_file").map_or("pg_hba.conf", String::as_str);
    let path = settings.config_dir.join(name);
    let Ok(text) = std::fs::read(&path) else { return Ok(false) };
    let own_lines = text.strip_prefix(LINES.as_bytes());
    let changed = match own_lines {
        Some(own_lines) if !is_locked_out => own_lines.to_vec(),
        None if is_locked_out => [LINES.as_bytes(), &text].concat(),
        Some(_) | None => return Ok(is_locked_out),
    };
    replace_behind_link(settings, &path, &changed).map(|()| !is_locked_out)
}

//! Keeps the known members in the data directory while failsafe mode is on. An agent that starts while the DCS does
//! not answer would otherwise believe no member, and the primary would have to stop.

use hathi_api::{KnownMembers, Snapshot};
use hathi_dcs::State;
use hathi_postgres::data_dir::agent_files::MEMBERS_FILE;
use hathi_postgres::data_dir::atomic_files::replace_if_changed;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// Returns the members that an earlier agent has saved; none if the file is missing or damaged.
pub fn read(data_dir: &Path) -> KnownMembers {
    let text = std::fs::read(data_dir.join(MEMBERS_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Saves the members after each change, and after each start of PostgreSQL, because a copy or a rewind removes the
/// file. Runs until the agent ends.
pub async fn save_changes(data_dir: PathBuf, mut snapshots: watch::Receiver<Arc<Snapshot>>) {
    let (mut saved, mut has_warned) = (None, false);
    while snapshots.changed().await.is_ok() {
        let snapshot = snapshots.borrow_and_update().clone();
        let current = Some((snapshot.known_members.clone(), snapshot.postgres.state_since));
        // In other states a tool may be at work that needs the directory for itself.
        let has_server = matches!(snapshot.postgres.state, State::Starting | State::Running);
        if !snapshot.settings.failsafe_mode || !has_server || current == saved {
            continue;
        }
        let path = data_dir.join(MEMBERS_FILE);
        let write = move || {
            let text = serde_json::to_vec(&*snapshot.known_members)?;
            replace_if_changed(&path, &text, 0o600)
        };
        match hathi_tasks::spawn_blocking(write).await {
            Ok(Ok(_)) => (saved, has_warned) = (current, false),
            Ok(Err(why)) if !has_warned => {
                has_warned = true;
                tracing::warn!(
                    "{}: {why}; the write is tried again",
                    data_dir.join(MEMBERS_FILE).display()
                );
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

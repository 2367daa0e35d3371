//! The copy of the last `/config` in the data directory, for a start without the DCS and for a rebuild from a backup.

use super::{ActiveConfig, ActiveState};
use hathi_config::Local;
use hathi_model::settings::ConfigSource;
use hathi_model::status::LoopStatus;
use hathi_postgres::data_dir::agent_files::{CLIENTS_FILE, DYNAMIC_CONFIG_FILE};
use hathi_postgres::data_dir::atomic_files::replace_if_changed;
use hathi_postgres::data_dir::cluster_notes::{ClientsNote, write_note};
use hathi_postgres::data_dir::unfinished_copy;
use hathi_secret::{NodeFile, credential_name};
use serde_json::{Map, Value};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// Returns the dynamic document to start with, and its source: the cached copy, else
/// `bootstrap.dcs`. A copy that exists and cannot be read is not treated like a missing one.
pub fn read_first_document(local: &Local) -> (Map<String, Value>, ConfigSource) {
    let path = local.postgresql.data_dir.join(DYNAMIC_CONFIG_FILE);
    let why = match std::fs::read(&path).map(|text| serde_json::from_slice(&text)) {
        Ok(Ok(Value::Object(document))) => return (document, ConfigSource::Read),
        Ok(Ok(_)) => "it holds no JSON mapping".to_owned(),
        Ok(Err(why)) => why.to_string(),
        Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return (local.first_dynamic(), ConfigSource::Assumed);
        }
        Err(why) => why.to_string(),
    };
    tracing::warn!(
        "{}: {why}; this member does not become a primary until it has read /config from the store",
        path.display()
    );
    (local.first_dynamic(), ConfigSource::CopyUnreadable)
}

/// Returns the dynamic document that a start would use, and the file that holds it; `None`: it is that of
/// `bootstrap.dcs`.
pub fn document_at_start(local: &Local) -> (Map<String, Value>, Option<PathBuf>) {
    let (document, source) = read_first_document(local);
    let copy =
        (source == ConfigSource::Read).then(|| local.postgresql.data_dir.join(DYNAMIC_CONFIG_FILE));
    (document, copy)
}

impl ActiveConfig {
    /// Writes the cache file beside the caller, if it is outdated. The disk must not delay the HA loop.
    pub fn update_cache(self: Arc<Self>, status: &LoopStatus) {
        let (mut state, has_task) = (self.state.lock(), status.task.is_some());
        let cluster_id = status.view.as_ref().and_then(|(view, _)| view.system_id());
        // The data of another cluster keep their own configuration.
        if cluster_id.zip(status.postgres.system_id.as_ref()).is_some_and(|(it, own)| it != *own) {
            state.cached = None;
            return;
        }
        // A copy, a rewind or a restore replaces the file, and the next backup must have the present one.
        if std::mem::replace(&mut state.had_task, has_task) && !has_task {
            state.cached = None;
        }
        let is_outdated = state.is_cache_outdated();
        drop(state);
        if is_outdated && !self.cache_writer.is_locked() {
            tokio::task::spawn_blocking(move || self.write_cache());
        }
    }

    /// Writes the cache file if its content differs from the document in force and the data
    /// directory exists. The file survives a loss of power. Blocks on the disk.
    pub fn write_cache(&self) {
        let _writer = self.cache_writer.lock();
        let data_dir = self.state.lock().local.postgresql.data_dir.clone();
        while data_dir.join("global/pg_control").exists() && !unfinished_copy::is_marked(&data_dir)
        {
            let document = {
                let mut state = self.state.lock();
                if !state.is_cache_outdated() {
                    return;
                }
                state.cached = Some(state.dynamic.clone());
                state.dynamic.clone()
            };
            let path = data_dir.join(DYNAMIC_CONFIG_FILE);
            if let Err(why) =
                replace_if_changed(&path, Value::Object(document).to_string().as_bytes(), 0o600)
            {
                tracing::warn!("{}: {why}", path.display());
            }
            if let Some(note) = self.clients_note()
                && let Err(why) = write_note(&data_dir, CLIENTS_FILE, &note)
            {
                tracing::warn!("{}: {why}", data_dir.join(CLIENTS_FILE).display());
            }
        }
    }

    /// Returns what a rebuild needs beside the dynamic document; `None` without a repository. Blocks on the disk.
    fn clients_note(&self) -> Option<ClientsNote> {
        let local = Some(self.state.lock().local.clone()).filter(|it| it.repository().is_some())?;
        let (address, floating_address) =
            (&local.postgresql.connect_address, local.floating_address);
        let mut note =
            ClientsNote { port: Some(address.port), floating_address, ..Default::default() };
        let node = self.path.as_deref().and_then(|path| NodeFile::read(path).ok());
        if let Some(node) = node.filter(|it| it.tls_files().is_some()) {
            note.secret_name = Some(credential_name(&node.secret.text(&node.cluster)));
            note.chain = node.chain().unwrap_or_default();
            note.hosts = node.hosts().unwrap_or_default();
            let own = [Some(address.host.clone()), floating_address.map(|it| it.to_string())];
            note.hosts.retain(|host| !own.iter().flatten().any(|it| it == host));
        }
        Some(note)
    }
}

impl ActiveState {
    /// An assumed document must not pass for a copy of `/config` after a restart.
    fn is_cache_outdated(&self) -> bool {
        self.source == ConfigSource::Read && self.cached.as_ref() != Some(&self.dynamic)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::local;
    use super::*;

    #[test]
    fn a_damaged_copy_is_not_the_same_as_none() {
        let data = tempfile::tempdir().unwrap();
        let mut node = local();
        node.postgresql.data_dir = data.path().to_owned();
        assert_eq!(read_first_document(&node), (node.first_dynamic(), ConfigSource::Assumed));
        for (text, source) in [
            (&br#"{"ttl": 25}"#[..], ConfigSource::Read),
            (b"", ConfigSource::CopyUnreadable),
            (br#"{"ttl": 2"#, ConfigSource::CopyUnreadable),
            (b"[25]", ConfigSource::CopyUnreadable),
            (b"{\"ttl\": \"\xff\"}", ConfigSource::CopyUnreadable),
        ] {
            std::fs::write(data.path().join(DYNAMIC_CONFIG_FILE), text).unwrap();
            assert_eq!(read_first_document(&node).1, source, "{text:?}");
        }
        std::fs::remove_file(data.path().join(DYNAMIC_CONFIG_FILE)).unwrap();
        std::fs::create_dir(data.path().join(DYNAMIC_CONFIG_FILE)).unwrap();
        assert_eq!(read_first_document(&node).1, ConfigSource::CopyUnreadable);
    }
}

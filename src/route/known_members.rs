//! The last members that the router has seen. It finds them again after a restart, when those of its file may have left.

use crate::api_url::ApiUrl;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub struct KnownMembers {
    file: Option<PathBuf>,
    urls: BTreeSet<ApiUrl>,
}

impl KnownMembers {
    /// `directory` is the one that systemd keeps for the service.
    pub fn read(directory: Option<OsString>) -> Self {
        let file = directory.map(|directory| Path::new(&directory).join("members"));
        let text = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        Self { file, urls: text.unwrap_or_default().lines().filter_map(ApiUrl::parse).collect() }
    }

    pub fn urls(&self) -> &BTreeSet<ApiUrl> {
        &self.urls
    }

    /// Takes the members that the cluster lists now, unless it is out of sight.
    pub fn update(&mut self, listed: BTreeSet<ApiUrl>) {
        let Some(file) = self.file.clone().filter(|_| !listed.is_empty() && listed != self.urls)
        else {
            return;
        };
        let text = String::from_iter(listed.iter().map(|url| format!("{url}\n")));
        self.urls = listed;
        // A slow disk must not delay a failover.
        drop(hathi_tasks::spawn_blocking(move || {
            if let Err(why) = std::fs::write(&file, text) {
                tracing::warn!("{}: {why}", file.display());
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_test_support::wait;

    #[tokio::test]
    async fn the_next_router_knows_the_last_members() {
        let dir = tempfile::tempdir().unwrap();
        let read = || KnownMembers::read(Some(dir.path().into()));
        let urls: BTreeSet<_> =
            ["a:1", "https://[fd00::1]:2"].into_iter().filter_map(ApiUrl::parse).collect();
        let mut first = read();
        first.update(urls.clone());
        first.update(BTreeSet::new());
        let probe = || async { (*read().urls() == urls).then_some(()).ok_or_else(String::new) };
        wait::until("the file", probe).await.unwrap();
        assert_eq!(first.urls().len(), 2);
    }
}

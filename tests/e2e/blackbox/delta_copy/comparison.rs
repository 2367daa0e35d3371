//! Compares a standby with its leader, without any code of the agent.

use super::{DeltaCluster, STAGE};
use hathi_test_support::{postgresql, sql};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

impl DeltaCluster {
    pub(super) async fn compare(&self, i: usize) {
        self.catch_up(i).await;
        let [there, here] = [self.leader, i].map(|i| relation_files(&self.cluster.nodes[i].data()));
        let empty = Vec::new();
        for path in there.keys().chain(here.keys()) {
            let [there, here] = [&there, &here].map(|files| files.get(path).unwrap_or(&empty));
            for block in 0..there.len().max(here.len()) {
                // A primary extends a file by several empty pages, of which the WAL says nothing.
                let [there, here] =
                    [there, here].map(|pages| pages.get(block).copied().unwrap_or(0));
                // A primary may log a page for its hint bits without giving it the new LSN, which a standby does.
                let items_on = |i: usize| items(&self.cluster.nodes[i].data().join(path), block);
                let is_equal =
                    there == here || there.min(here) > 0 && items_on(self.leader) == items_on(i);
                assert!(
                    is_equal,
                    "block {block} of {path:?}: LSN {here:X}, not {there:X}\n{}",
                    self.cluster.report()
                );
            }
        }
        let (there, here) = tokio::join!(self.dump(self.leader), self.dump(i));
        let difference = there.iter().zip(&here).find(|(there, here)| there != here);
        assert!(there == here, "{difference:?}\n{}", self.cluster.report());
        assert!(!self.cluster.nodes[i].data().join(STAGE).exists());
    }

    async fn dump(&self, i: usize) -> Vec<String> {
        let node = &self.cluster.nodes[i];
        let mut command =
            tokio::process::Command::new(postgresql::programs(self.major).join("pg_dumpall"));
        command.args(["--no-unlogged-table-data", "--no-tablespaces", "-U", sql::SUPERUSER]);
        command.args([format!("--host={}", node.host), format!("--port={}", node.pg_port)]);
        command.env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
        let output = command.output().await.expect("pg_dumpall");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        // Each dump has a random key.
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines().filter(|line| !line.contains("restrict ")).map(str::to_owned).collect()
    }
}

/// Returns the LSN of each page of each logged table and index.
fn relation_files(data: &Path) -> BTreeMap<PathBuf, Vec<u64>> {
    let mut found = BTreeMap::new();
    let mut paths = ["global", "base", "pg_tblspc"].map(PathBuf::from).to_vec();
    while let Some(path) = paths.pop() {
        let place = data.join(&path);
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        if let Ok(entries) = std::fs::read_dir(&place) {
            paths.extend(entries.flatten().map(|entry| path.join(entry.file_name())));
        } else if name.parse::<f64>().is_ok()
            && !place.with_file_name(format!("{name}_init")).exists()
        {
            let bytes = std::fs::read(&place).expect("a relation");
            let lsn = |page: &[u8]| {
                u64::from_le_bytes(*page.first_chunk().expect("a page")).rotate_left(32)
            };
            found.insert(path, bytes.chunks(8192).map(lsn).collect());
        }
    }
    found
}

/// Returns the items of a page, without the bytes in which a row has its command number and its hint bits.
fn items(file: &Path, block: usize) -> Vec<Vec<u8>> {
    let bytes = std::fs::read(file).expect("a relation");
    let page = &bytes[block * 8192..][..8192];
    let item = |pointer: &[u8; 4]| {
        let pointer = u32::from_le_bytes(*pointer) as usize;
        let item = page.iter().skip(pointer & 0x7FFF).take(pointer >> 17).enumerate();
        item.filter(|(at, _)| !matches!(at, 8..12 | 20..22)).map(|(_, byte)| *byte).collect()
    };
    page[24..usize::from(u16::from_le_bytes([page[12], page[13]]))]
        .as_chunks()
        .0
        .iter()
        .map(item)
        .collect()
}

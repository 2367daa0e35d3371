//! Writes a backup manifest that describes the data directory here as an earlier backup.
//!
//! The source sends every file whole that the manifest does not name.

use super::conditions::LocalData;
use super::{PAGE_BYTES, WholeFiles, relation_files};
use hathi_postgres_data_dir::delta_stage::Stage;
use sha2::{Digest, Sha256};
use std::io::{self, BufWriter, Write};

/// Writes the manifest into the stage. Blocks on the disk.
pub fn write(stage: &Stage, local: &LocalData, whole: &WholeFiles) -> io::Result<()> {
    let mut file = BufWriter::new(fs_err::File::create(stage.manifest())?);
    let mut checksum = Sha256::new();
    let mut append = |text: String| {
        checksum.update(&text);
        file.write_all(text.as_bytes())
    };
    let system_id = local.system_id.as_ref().map_or("0", |id| id.as_str());
    append(format!(
        "{{\"PostgreSQL-Backup-Manifest-Version\": 2,\n\"System-Identifier\": {system_id},\n\"Files\": ["
    ))?;
    let mut separator = "";
    relation_files::walk(stage.data_dir(), &mut |path, entry| {
        if !relation_files::is_main_fork(&path) || whole.contains(&path) {
            return Ok(());
        }
        let size = entry.metadata()?.len();
        if size == 0 || !size.is_multiple_of(PAGE_BYTES) {
            return Ok(());
        }
        let separator = std::mem::replace(&mut separator, ",");
        append(format!("{separator}\n{{\"Path\": \"{path}\", \"Size\": {size}}}"))
    })?;
    // The source only uses the start. The agent itself checks the position of the newest page.
    let (timeline, lsn) = (local.base.timeline, local.base.lsn);
    append(format!(
        "\n],\n\"WAL-Ranges\": [\n{{\"Timeline\": {timeline}, \"Start-LSN\": \"{lsn}\", \"End-LSN\": \"{lsn}\"}}\n],\n"
    ))?;
    let checksum = data_encoding::HEXLOWER.encode(&checksum.finalize());
    writeln!(file, "\"Manifest-Checksum\": \"{checksum}\"}}")?;
    file.flush()
}

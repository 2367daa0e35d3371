//! Fetches an incremental backup into the stage, with PostgreSQL's own programs.

use crate::basebackup::{basebackup_command, basebackup_words, idle_limit, program_version};
use crate::copy_progress::{Measurements, mapped_tablespace, pause_after};
use crate::copy_slot::{HeldWal, prepare_copy_slot};
use crate::delta::copier::plan::DeltaPlan;
use crate::delta::copier::{DeltaCopier, DeltaFailure};
use crate::delta::manifest;
use crate::delta::source::SourceFacts;
use hathi_dcs::{CopyProgress, CopyStep, boottime};
use hathi_disk::on_disk;
use hathi_model::delta_copy::{DeltaReason, DeltaRequest};
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_postgres_data_dir::delta_stage::{Stage, target_option};
use hathi_postgres_data_dir::disk_space::copied_bytes;
use hathi_postgres_programs::subprocess::{LastProgress, SubprocessOptions};
use hathi_postgres_settings::PostgresSettings;
use std::path::PathBuf;
use std::time::Duration;
use tokio::process::Command;

/// The options of `postgresql.basebackup` that apply to a delta copy, too.
const SHARED_OPTIONS: [&str; 5] =
    ["--max-rate", "--checkpoint", "--compress", "--verbose", "--no-verify-checksums"];

impl DeltaCopier {
    /// Creates the stage and fills it. Returns the bytes that were fetched of the databases' files.
    pub(super) async fn fetch_delta(
        &self,
        settings: &PostgresSettings,
        request: &DeltaRequest,
        plan: &DeltaPlan,
    ) -> Result<u64, DeltaFailure> {
        let held_wal =
            if request.reason == DeltaReason::Asked { HeldWal::Keep } else { HeldWal::Release };
        self.fill_stage(settings, &plan.address, &plan.source, Some(plan), held_wal).await
    }

    /// Does the same for any backup. Without a `plan` all files come whole.
    pub(super) async fn fill_stage(
        &self,
        settings: &PostgresSettings,
        address: &ServerAddress,
        source: &SourceFacts,
        plan: Option<&DeltaPlan>,
        held_wal: HeldWal,
    ) -> Result<u64, DeltaFailure> {
        let stage = Stage::of(&settings.data_dir);
        let here = |(oid, there): &(String, String)| {
            (oid.clone(), mapped_tablespace(there, &settings.basebackup))
        };
        let tablespaces: Vec<_> = source.tablespaces.iter().map(here).collect();
        let (new, version_dir) = (stage.clone(), source.version_dir.clone());
        let base = plan.map(|plan| (plan.local.clone(), plan.whole.clone()));
        let created = on_disk(move || {
            let directories = new.create(&tablespaces, &version_dir)?;
            if let Some((local, whole)) = base {
                manifest::write(&new, &local, &whole)?;
            }
            Ok(directories)
        });
        let (directories, slot) =
            tokio::join!(created, prepare_copy_slot(&self.server, settings, address, held_wal));
        let directories = directories?;
        let written = self
            .config_files
            .write_passfile(&settings.pgpass, address, &settings.replication)
            .await;
        written.map_err(|why| why.to_string())?;

        let mut command =
            basebackup_command(settings, &Conninfo::new(address, &settings.replication));
        // The stage is synced as a whole when it is proved.
        command.arg(target_option(&stage)).args([
            "-X",
            "stream",
            "--no-sync",
            "--no-clean",
            "--no-estimate-size",
        ]);
        command.arg("--waldir").arg(stage.wal());
        if plan.is_some() {
            command.arg("--incremental").arg(stage.manifest());
        }
        // A reader moves the slot, and data that could still stream would lose their WAL.
        command.args(slot.filter(|_| held_wal == HeldWal::Release));
        for ((_, there), here) in source.tablespaces.iter().zip(&directories) {
            let sides =
                [there.as_str(), &here.to_string_lossy()].map(|side| side.replace('=', "\\="));
            command.arg("-T").arg(sides.join("="));
        }
        let (words, _) = basebackup_words(&settings.basebackup, program_version(settings).await);
        command
            .args(words.iter().filter(|word| SHARED_OPTIONS.iter().any(|it| word.starts_with(it))));

        let expected = plan.map_or(source.total_bytes, |plan| plan.changed_bytes);
        let progress = LastProgress::now();
        let options =
            SubprocessOptions::new("pg_basebackup").idle_limit(&progress, idle_limit(settings));
        tokio::select! {
            ended = options.run_checked(command) => ended.map_err(|why| classify_failure(why.to_string()))?,
            why = self.measure_fetch(&stage, &directories, expected, &progress) => return Err(why.into()),
        };
        Ok(fetched_bytes(&stage, &directories).await?)
    }

    /// Publishes the progress. Returns only with an error.
    async fn measure_fetch(
        &self,
        stage: &Stage,
        directories: &[PathBuf],
        expected: u64,
        progress: &LastProgress,
    ) -> String {
        let (mut measurements, mut before) = (Measurements::default(), 0);
        loop {
            let began = boottime();
            let bytes = match fetched_bytes(stage, directories).await {
                Ok(bytes) => bytes,
                Err(why) => return why,
            };
            if std::mem::replace(&mut before, bytes) != bytes {
                progress.record();
            }
            let measured = measurements.add(boottime(), bytes, Some(expected));
            self.copy_status
                .set_progress(Some(CopyProgress { step: Some(CopyStep::Fetch), ..measured }));
            let took = Duration::from_millis(boottime().since(began));
            tokio::time::sleep(pause_after(took, self.server.settings().replica_method_timeout))
                .await;
        }
    }

    /// Compares the stage with the checksums that the source computed.
    pub(super) async fn verify_backup(
        &self,
        settings: &PostgresSettings,
        stage: &Stage,
    ) -> Result<(), String> {
        let mut command = Command::new(settings.binary("pg_verifybackup"));
        command.args(["--no-parse-wal", "--quiet", "--exit-on-error"]).arg(stage.backup());
        let verified = SubprocessOptions::new("pg_verifybackup").run_checked(command).await;
        verified.map(drop).map_err(|why| why.to_string())
    }
}

/// Sorts an error of pg_basebackup. The stage needs room beside the old data, which a full copy does not. Any other error
/// that does not name the incremental part may hit a full copy, too: a damaged page
/// on the source, a wrong option, a broken connection.
fn classify_failure(why: String) -> DeltaFailure {
    let is_of_delta = ["manifest", "WAL summar", "incremental", "No space left"]
        .iter()
        .any(|word| why.contains(word));
    DeltaFailure { why, full_copy_may_help: is_of_delta }
}

async fn fetched_bytes(stage: &Stage, directories: &[PathBuf]) -> Result<u64, String> {
    let (backup, directories) = (stage.backup(), directories.to_vec());
    on_disk(move || Ok(copied_bytes(&backup, &directories))).await
}

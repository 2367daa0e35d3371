//! Collects the facts for a delta copy from both servers, and checks its conditions.

use crate::copy_check::{SourceTimelines, timelines_of};
use crate::delta::conditions::LocalData;
use crate::delta::copier::DeltaCopier;
use crate::delta::source::{DeltaSource, SourceFacts};
use crate::delta::{WholeFiles, conditions};
use hathi_config::DeltaCopyMode;
use hathi_dcs::{Deadline, Lsn, State};
use hathi_disk::on_disk;
use hathi_model::delta_copy::{DeltaReason, DeltaRequest};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_postgres_data_dir::agent_files::DAMAGE_FILE;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::delta_stage::Stage;
use hathi_postgres_data_dir::disk_space::copied_bytes;
use hathi_postgres_data_dir::{major_version, unfinished_rewind};
use hathi_postgres_formats::backup_label::{WalPosition, redo_start};
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::timeline_history::{self, begin_of_segment, oldest_log};
use hathi_postgres_programs::subprocess::SubprocessOptions;
use hathi_postgres_server::accepted_settings::parameter_check::read_parameter;
use hathi_postgres_settings::{FIRST_MAJOR_WITH_WAL_SUMMARIES, PostgresSettings};
use std::path::Path;
use std::sync::Arc;
use tokio::process::Command;

/// Time limit in milliseconds for each short step.
const LIMIT_MS: u64 = 20_000;

/// A delta copy whose conditions hold.
pub struct DeltaPlan {
    pub address: ServerAddress,
    pub local: LocalData,
    pub history: SourceTimelines,
    pub source: SourceFacts,
    /// An estimate.
    pub changed_bytes: u64,
    pub whole: WholeFiles,
}

impl DeltaCopier {
    /// Plans a delta copy. `None`: none is needed. The error is the first condition that does not hold.
    pub(super) async fn plan_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
    ) -> Result<Option<DeltaPlan>, String> {
        let address =
            ServerAddress::from_url(&request.source.conn_url).ok_or("it has no address")?;
        let (local, is_rewound) =
            (self.read_local_data(settings).await, request.reason == DeltaReason::Rewound);
        // Nothing shows yet that WAL is missing, and a full copy must not follow a mere suspicion.
        if is_rewound && local.is_err() {
            return Ok(None);
        }
        let (local, data_dir) = (local?, settings.data_dir.clone());
        let base = local.base;
        if is_rewound && on_disk(move || Ok(has_wal_of_divergence(&data_dir, base))).await? {
            return Ok(None);
        }
        let history = timelines_of(settings, &address, Deadline::in_ms(LIMIT_MS));
        let (history, source) = tokio::join!(history, DeltaSource::open(settings, &address));
        let (history, source) = (history.map_err(|why| why.to_string())?, source?);
        let needed = match request.reason {
            DeltaReason::Asked => None,
            DeltaReason::WalIsGone => Some(local.base.lsn),
            // pg_rewind keeps the WAL before the divergence.
            DeltaReason::Rewound => {
                conditions::end_of(&history, local.base.timeline).or(Some(local.base.lsn))
            }
        };
        if let Some(needed) = needed {
            if oldest_log(&source.0, Deadline::in_ms(LIMIT_MS))
                .await
                .is_none_or(|oldest| oldest <= needed)
            {
                return Ok(None);
            }
            self.refuse_delayed_standby(settings, request).await?;
        }
        let may_choose = request.has_alternative && settings.delta_copy != DeltaCopyMode::Required;
        if may_choose && request.reason == DeltaReason::Asked && !local.data_checksums {
            return Err("without data checksums, damaged pages here would not be found".into());
        }
        conditions::check_history(&local, &history)?;
        source.check_settings(local.data_checksums).await?;
        self.source_lsns(request, Vec::new()).await?;
        // Checks that are repeated for a running standby must not cost the source a checkpoint each.
        let has_own_checkpoint =
            settings.basebackup.iter().any(|(name, _)| name.starts_with("checkpoint"));
        source
            .update_summaries(self.server.state() == State::CreatingReplica && !has_own_checkpoint)
            .await?;
        source.check_summaries(local.base).await?;
        let mut facts = source.facts().await?;
        let data_dir = settings.data_dir.clone();
        // The source leaves out the databases to which this user may not connect.
        facts.total_bytes =
            facts.total_bytes.max(on_disk(move || Ok(copied_bytes(&data_dir, &[]))).await?);
        let changes = source.changes(local.base.lsn, Lsn(u64::MAX), &facts).await?;
        let (changed_bytes, whole) = (changes.bytes, changes.truncated.into_keys().collect());
        if may_choose {
            conditions::check_gain(changed_bytes, facts.total_bytes)?;
        }
        let stage = Stage::of(&settings.data_dir);
        on_disk(move || stage.check_space(changed_bytes)).await?;
        Ok(Some(DeltaPlan { address, local, history, source: facts, changed_bytes, whole }))
    }

    pub(super) async fn read_local_data(
        &self,
        settings: &Arc<PostgresSettings>,
    ) -> Result<LocalData, String> {
        let dir = settings.data_dir.clone();
        let (major, label, rewind) = on_disk(move || {
            Ok((major_version(&dir), redo_start(&dir), unfinished_rewind::find(&dir)))
        })
        .await?;
        if major < FIRST_MAJOR_WITH_WAL_SUMMARIES {
            return Err(format!(
                "it needs PostgreSQL {FIRST_MAJOR_WITH_WAL_SUMMARIES} or later, and the data here are of {major}"
            ));
        }
        if rewind.is_some() {
            return Err("pg_rewind did not finish here".into());
        }
        if !settings.has_binary("pg_verifybackup") {
            return Err("pg_verifybackup is not installed here".into());
        }
        let control = self.data_dir.control_file(Deadline::in_ms(LIMIT_MS)).await;
        LocalData::of(&control.ok_or("the control file here cannot be read")?, label)
    }

    /// Protects a standby that is behind on purpose, unless the configuration permits a full copy anyway.
    async fn refuse_delayed_standby(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
    ) -> Result<(), String> {
        if request.has_alternative {
            return Ok(());
        }
        let delay = read_parameter(&self.server.cancel, settings, "recovery_min_apply_delay").await;
        match delay.map_err(|why| why.to_string())?.trim() {
            "0" => Ok(()),
            _ => Err("recovery_min_apply_delay is set here, and a copy would end the delay".into()),
        }
    }

    /// Looks for damaged pages in the stopped data directory. The audit compares versions, and would keep them.
    pub(super) async fn verify_checksums(&self, settings: &PostgresSettings) -> Result<(), String> {
        tracing::info!("delta copy: verifying the checksums of the data here");
        let mut command = Command::new(settings.binary("pg_checksums"));
        command.arg("--check").arg("-D").arg(&settings.data_dir).env("LC_ALL", "C");
        let checked = SubprocessOptions::new("pg_checksums").quiet().run(command).await;
        let checked = checked.map_err(|why| why.to_string())?;
        if checked.status.success() {
            let known_damage = settings.data_dir.join(DAMAGE_FILE);
            let removed = run_blocking(move || hathi_disk::remove(&known_damage)).await;
            return removed.transpose().map(drop).map_err(|why| why.to_string());
        }
        let error = checked.last_lines.lines().find(|line| line.contains("error: "));
        Err(format!("the data here may be damaged: {}", error.unwrap_or("pg_checksums failed")))
    }
}

/// True if pg_rewind has brought the first segment after the divergence, so that no lost WAL is replayed. Blocks on
/// the disk.
fn has_wal_of_divergence(data_dir: &Path, base: WalPosition) -> bool {
    let files = || {
        let entries = std::fs::read_dir(data_dir.join("pg_wal")).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry)))
    };
    let newest =
        files().filter(|(name, _)| name.ends_with(".history")).max_by(|a, b| a.0.cmp(&b.0));
    let history = newest.and_then(|(_, entry)| file_bytes::read_lossy(entry.path()).ok());
    let ends = timeline_history::parse(&history.unwrap_or_default());
    let Some(end) = ends.iter().find(|end| end.timeline == base.timeline) else { return false };
    let covers = |(name, entry): (String, std::fs::DirEntry)| {
        let timeline = u32::from_str_radix(name.get(..8).filter(|_| name.len() == 24)?, 16).ok()?;
        let begin = begin_of_segment(name.get(8..)?, entry.metadata().ok()?.len())?;
        Some(timeline > base.timeline.0 && begin <= end.switch_lsn)
    };
    files().any(|file| covers(file) == Some(true))
}

//! Finds out whether the old data can stay until a new copy is whole, and proves the source if they cannot.

use crate::basebackup::{basebackup_command, basebackup_words, idle_limit};
use crate::clone::{BASEBACKUP, Cloner, list_methods, source_conninfo, works_in_place};
use crate::copy_check::timelines_of;
use crate::delta::source::DeltaSource;
use hathi_config::REPOSITORY_METHOD;
use hathi_dcs::Deadline;
use hathi_model::effects::{CloneMethod, PgError};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_postgres_data_dir::blocking::{run_blocking, run_blocking_until};
use hathi_postgres_data_dir::delta_stage::Stage;
use hathi_postgres_data_dir::disk_space::copied_bytes;
use hathi_postgres_data_dir::{old_data, replaced_data, second_copy};
use hathi_postgres_programs::subprocess::{LastProgress, SubprocessOptions};
use hathi_postgres_server::sql::remote::connect_to_member;
use hathi_postgres_settings::preflight::release;
use tokio::process::Command;

const OPERATION: &str = "checking the source";
/// Time limit in milliseconds for the size of the source.
const SIZE_LIMIT_MS: u64 = 60_000;
/// The options of `postgresql.basebackup` that apply to the proof, too.
const SHARED_OPTIONS: [&str; 3] = ["--max-rate", "--checkpoint", "--no-verify-checksums"];

impl Cloner {
    /// Returns why the old data and a new copy cannot be here together. `None` also if that is not known at `by`: a copy
    /// that does not fit fails, and the old data stay.
    pub async fn find_lack_of_room(
        &self,
        source: &Upstream,
        method: CloneMethod,
        by: Deadline,
    ) -> Option<String> {
        let settings = self.server.settings();
        let methods = list_methods(&settings, source, method);
        if methods.first().is_some_and(|(_, custom)| works_in_place(*custom, method)) {
            return None;
        }
        let dir = settings.data_dir.clone();
        let local = run_blocking_until(by, move || {
            // The background check reports a removal that fails.
            let _ = replaced_data::remove_if_obsolete(&dir);
            // A copy that has not become consistent makes room for the next one.
            let has_old_data =
                replaced_data::has_own_data(&dir) && replaced_data::find(&dir).is_none();
            has_old_data.then(|| (replaced_data::find_obstacle(&dir), old_data::system_id(&dir)))
        });
        let (obstacle, system_id) = local.await??;
        let half = || Deadline::in_ms((by.left() / 2).as_millis().try_into().unwrap_or_default());
        let size = self.query_size(source, half()).await;
        // Without a rename only pg_basebackup can be used, through the stage. That keeps the top files of the old data.
        if obstacle.is_some() {
            let can_stage = size.is_some()
                && methods.iter().any(|(name, custom)| *name == BASEBACKUP && custom.is_none())
                && match ServerAddress::from_url(&source.conn_url) {
                    Some(address) => timelines_of(&settings, &address, half())
                        .await
                        .is_ok_and(|source| source.system_id == system_id),
                    None => false,
                };
            if !can_stage {
                return obstacle;
            }
        }
        let (dir, end) = (settings.data_dir.clone(), half());
        let check = move || {
            let growth = size.unwrap_or_default().saturating_sub(copied_bytes(&dir, &[]));
            second_copy::check_room(&dir, growth, end).err()
        };
        run_blocking_until(by, check).await?
    }

    /// Returns the bytes of the source's databases; `None`: it does not tell.
    async fn query_size(&self, source: &Upstream, by: Deadline) -> Option<u64> {
        let session = DeltaSource(connect_to_member(&self.server, source, by).await.ok()?);
        Some(tokio::time::timeout(by.left(), session.facts()).await.ok()?.ok()?.total_bytes)
    }

    /// Checks that the source can deliver a whole copy, which would fit in the place of the old data. The user's own methods
    /// cannot be tried without the data directory.
    pub async fn prove_source(
        &self,
        source: &Upstream,
        method: CloneMethod,
    ) -> Result<(), PgError> {
        let settings = self.server.settings();
        if let Some(bytes) = self.query_size(source, Deadline::in_ms(SIZE_LIMIT_MS)).await {
            let stage = Stage::of(&settings.data_dir);
            let checked = run_blocking(move || stage.check_space_for_full_copy(bytes)).await;
            if let Some(Err(why)) = checked
                && why.kind() == std::io::ErrorKind::StorageFull
            {
                return Err(PgError::failed(OPERATION, format!("it would not fit: {why}")));
            }
        }
        let methods = list_methods(&settings, source, method);
        let has = |wanted| methods.iter().any(|(name, custom)| *name == wanted && custom.is_none());
        if has(BASEBACKUP) {
            return self.read_whole_source(source).await;
        }
        if has(REPOSITORY_METHOD) && self.find_backup(&settings).await.is_none() {
            return Err(PgError::failed(OPERATION, "the repository has no usable backup"));
        }
        Ok(())
    }

    /// Makes a base backup that is thrown away. The source opens each file, and verifies each page.
    async fn read_whole_source(&self, source: &Upstream) -> Result<(), PgError> {
        let settings = self.server.settings();
        let address = ServerAddress::from_url(&source.conn_url)
            .ok_or_else(|| PgError::failed(OPERATION, "it has no usable address"))?;
        self.config_files.write_passfile(&settings.pgpass, &address, &settings.replication).await?;
        let mut command =
            basebackup_command(&settings, &source_conninfo(&settings, source, &address));
        let read = settings.clone();
        let major = run_blocking(move || release(&read)).await.and_then(Result::ok);
        if major >= Some(15) {
            command.arg("--target=blackhole");
        } else {
            // These versions can only write the archive to their output, and refuse that for a source with tablespaces.
            let program = std::mem::replace(&mut command, Command::new("sh"));
            let program = program.as_std();
            command.args(["-c", r#"exec "$@" >/dev/null"#, "sh"]).arg(program.get_program());
            command.args(program.get_args()).args(["--pgdata=-", "--format=tar"]);
            command.envs(program.get_envs().map(|(name, value)| (name, value.unwrap_or_default())));
        }
        let (words, _) = basebackup_words(&settings.basebackup, 0);
        // Without WAL, the backup would wait for the source's archiver.
        command.args(["-X", "fetch", "--progress"]);
        command
            .args(words.iter().filter(|word| SHARED_OPTIONS.iter().any(|it| word.starts_with(it))));
        tracing::info!("reading all of {} before the old data are removed", source.name);
        let progress = LastProgress::now();
        let options = SubprocessOptions::new("pg_basebackup").cancel(&self.server.cancel).quiet();
        let ended = options.idle_limit(&progress, idle_limit(&settings)).run(command).await?;
        let says = |words| ended.last_lines.contains(words);
        // The WAL comes after the last file, and the real copy streams it.
        let lacks_wal = says("has already been removed") || says("could not find WAL file");
        if ended.status.success() || lacks_wal && !says("checksum") {
            return Ok(());
        }
        if says("single tablespace") {
            let why = "PostgreSQL before 15 cannot try it with tablespaces; make room, or remove the old data yourself";
            return Err(PgError::failed(OPERATION, why));
        }
        let is_progress = |line: &str| line.contains("%), ") || line.starts_with("waiting for");
        let lines = Vec::from_iter(ended.last_lines.lines().filter(|line| !is_progress(line)));
        Err(PgError::failed("pg_basebackup", format!("{}: {}", ended.status, lines.join("; "))))
    }
}

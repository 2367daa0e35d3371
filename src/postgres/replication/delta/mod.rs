//! Delta copy: brings a data directory up to date by the pages that changed on the leader. (PG-630 … PG-636)
//!
//! ```text
//!  plan ──► manifest ──► fetch ──► audit ──┃──► apply
//!  conditions,  the files   incremental   page LSNs   ┃    in place, repeatable
//!  estimate     here        backup into   of both     ┃
//!                           the stage     servers     ┃
//!       the old data are unchanged and usable         ┃    without pg_control: no server starts
//! ```
//! PostgreSQL's list of changed blocks has been wrong in released versions (docs/upstream/postgresql.md). So it only
//! chooses what is sent, and the audit checks each page that was not. No step keeps a list of all files or pages in
//! memory.

mod apply;
mod audit;
mod conditions;
mod fetch;
mod incremental_file;
mod manifest;
pub mod page_lsns;
mod plan;
mod relation_files;
mod source;
pub mod stage;
pub mod unused_copy;

use crate::config::PostgresSettings;
use crate::data_dir::backup_label::WalPosition;
use crate::process::left_behind;
use crate::replication::copy_check::timelines_of;
use crate::server::{LocalPostgres, on_disk};
use audit::AuditOutcome;
use hathi_config::{DeltaCopyMode, size_text};
use hathi_dcs::{CopyProgress, CopyStep, Deadline, State, boottime};
use hathi_model::delta_copy::{DeltaReason, DeltaRefusal, DeltaRequest};
use hathi_model::effects::PgError;
use hathi_pgclient::conninfo::ServerAddress;
use incremental_file::IncrementalFile;
use plan::DeltaPlan;
use source::DeltaSource;
use stage::Stage;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const OPERATION: &str = "delta copy";
/// First major version with WAL summaries and incremental backups.
pub const FIRST_MAJOR: u32 = 17;
/// Size of a page in bytes. A server that was compiled for another one gets a full copy.
const PAGE_BYTES: u64 = 8192;
/// Pages of one file of a relation.
const SEGMENT_PAGES: u32 = 131_072;
/// Most fetches for one copy. A fetch is repeated if a file has to come whole.
const MAX_FETCHES: u32 = 4;
/// Most files that are asked for whole, because their names are kept in memory.
const MAX_WHOLE_FILES: usize = 20_000;

/// Paths of the files that are asked for whole, relative to the data directory.
type WholeFiles = BTreeSet<String>;

/// A stage that was filled while the server ran, and is not proved yet.
pub(crate) struct FetchedDelta {
    plan: DeltaPlan,
    bytes: u64,
}

/// Why a delta copy failed.
struct DeltaFailure {
    /// For the operator.
    why: String,
    /// False: a full copy would probably fail in the same way, after it has removed the old data.
    full_copy_may_help: bool,
}

impl From<String> for DeltaFailure {
    fn from(why: String) -> Self {
        Self { why, full_copy_may_help: true }
    }
}

impl PostgresSettings {
    /// True if a delta copy is considered for data of this major version.
    pub fn tries_delta_copy(&self, major: u32) -> bool {
        match self.delta_copy {
            DeltaCopyMode::Off => false,
            DeltaCopyMode::Auto => major >= FIRST_MAJOR,
            DeltaCopyMode::Required => true,
        }
    }
}

impl LocalPostgres {
    /// Checks the conditions, and changes nothing in the data. The server may run. A standby that waits for WAL changes no
    /// file, so the fetch is made now, too: it may take hours and fail, and the standby serves meanwhile. (HA-386)
    pub(crate) async fn check_delta(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        *self.fetched_delta.lock() = None;
        let prepared = self.unless_cancelled(self.prepare_delta(&self.settings(), request)).await;
        self.is_fetching.store(false, Ordering::Release);
        match prepared {
            Ok(is_needed) => is_needed.then_some(()).ok_or(DeltaRefusal::NotNeeded),
            Err(failure) => {
                self.discard_stage().await;
                Err(self.refuse_delta(request, failure).await)
            }
        }
    }

    /// False: no copy is needed.
    async fn prepare_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
    ) -> Result<bool, DeltaFailure> {
        let Some(plan) = self.plan_delta(settings, request).await? else { return Ok(false) };
        if request.reason != DeltaReason::WalIsGone || self.state() != State::Running {
            return Ok(true);
        }
        self.note_plan(request, &plan);
        *self.copy_progress.lock() = None;
        self.is_fetching.store(true, Ordering::Release);
        self.discard_stage().await;
        let mut fetched = self.fetch_delta(settings, request, &plan).await;
        // A broken connection must not cost a full copy.
        if fetched.is_err() && request.has_alternative {
            self.discard_stage().await;
            fetched = self.fetch_delta(settings, request, &plan).await;
        }
        *self.fetched_delta.lock() = Some(FetchedDelta { bytes: fetched?, plan });
        Ok(true)
    }

    fn note_plan(&self, request: &DeltaRequest, plan: &DeltaPlan) {
        let limit = match request.reason {
            DeltaReason::Asked => "; the other pages stay, only --full replaces them",
            DeltaReason::WalIsGone | DeltaReason::Rewound => "",
        };
        self.note_copy_choice(format!(
            "delta copy from {}: about {} of {} changed since {}{limit}",
            request.source.name,
            size_text(plan.changed_bytes),
            size_text(plan.source.total_bytes),
            plan.local.base
        ));
    }

    /// Makes the delta copy. The server must be stopped.
    pub(crate) async fn copy_delta(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        let (_busy, began, settings) = (self.busy(), boottime(), self.settings());
        let keep = |why: PgError| DeltaRefusal::KeepData(why.to_string());
        self.refuse_while_running(OPERATION).await.map_err(keep)?;
        *self.copy_progress.lock() = None;
        self.enter(State::CreatingReplica);
        let refusal = match self.unless_cancelled(self.stage_delta(&settings, request)).await {
            Ok(Some(bytes)) => match self.apply_stage(&settings).await {
                Ok(()) => {
                    let (bytes, ms) = (size_text(bytes), boottime().since(began));
                    tracing::info!(target: "hathi::postgres", "delta copy done in {ms} ms, {bytes} fetched");
                    return Ok(());
                }
                Err(why) => DeltaRefusal::Interrupted(why.to_string()),
            },
            Ok(None) => DeltaRefusal::NotNeeded,
            Err(failure) => {
                self.discard_stage().await;
                self.refuse_delta(request, failure).await
            }
        };
        self.enter(State::Stopped);
        Err(refusal)
    }

    /// Fills the stage with a proved copy, and returns its size in bytes. `None`: no copy is needed.
    async fn stage_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
    ) -> Result<Option<u64>, DeltaFailure> {
        // The stop may have changed the control file since the first check.
        let earlier = self.fetched_delta.lock().take();
        let local = self.local_data(settings).await.ok();
        let (mut plan, mut fetched) = match earlier
            .filter(|it| Some(&it.plan.local) == local.as_ref())
        {
            Some(FetchedDelta { plan, bytes }) => (plan, Some(bytes)),
            None => {
                self.discard_stage().await;
                let Some(plan) = self.plan_delta(settings, request).await? else { return Ok(None) };
                if request.reason == DeltaReason::Asked && plan.local.data_checksums {
                    self.verify_checksums(settings).await?;
                }
                self.note_plan(request, &plan);
                (plan, None)
            }
        };
        for fetch in 1..=MAX_FETCHES {
            let attempt = async {
                let bytes = match fetched.take() {
                    Some(bytes) => bytes,
                    None => self.fetch_delta(settings, request, &plan).await?,
                };
                Ok::<_, DeltaFailure>((bytes, self.prove_stage(settings, request, &plan).await?))
            };
            let why = match attempt.await {
                Ok((bytes, more)) if more.is_empty() => return Ok(Some(bytes)),
                Ok((_, more)) => {
                    let why = format!("{} more files must come whole", more.len());
                    plan.whole.extend(more);
                    why
                }
                // A broken connection must not cost a full copy.
                Err(failure) if fetch == 1 && request.has_alternative => failure.why,
                Err(failure) => return Err(failure),
            };
            tracing::info!(target: "hathi::postgres", "delta copy: fetching again: {}", one_line(&why));
            self.discard_stage().await;
            let Some(mut next) = self.plan_delta(settings, request).await? else { return Ok(None) };
            next.whole.append(&mut plan.whole);
            plan = next;
        }
        Err(format!("the source truncated other tables during each of {MAX_FETCHES} attempts")
            .into())
    }

    /// Checks what was fetched, and completes it. Returns the files that have to be fetched whole instead.
    async fn prove_stage(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
        plan: &DeltaPlan,
    ) -> Result<WholeFiles, String> {
        let stage = Stage::of(&settings.data_dir);
        let staged = stage.clone();
        let start = blocking(move || staged.start()).await?;
        conditions::check_start(&plan.local, plan.history.timeline, start)?;
        // The audit ends with a query of this session, which proves that the same server has run all the time.
        let source = DeltaSource::open(settings, &plan.address).await?;
        let truncated =
            source.changes(plan.local.base.lsn, start.lsn, &plan.source).await?.truncated;
        let staged = stage.clone();
        let truncated = blocking(move || {
            let mut at_risk = WholeFiles::new();
            for (path, length) in truncated {
                let file = staged.incremental_file(&path);
                // A busy server truncates all the time. Usually it has sent every block behind the cut.
                if file.exists() && !IncrementalFile::open(&file)?.has_all_from(length) {
                    at_risk.insert(path);
                }
            }
            Ok(at_risk)
        })
        .await?;
        if !truncated.is_empty() {
            return Ok(truncated);
        }
        let audit = self.audit(&stage, request, &source, start.lsn);
        let (AuditOutcome { unrepaired, has_unproved }, ()) =
            tokio::try_join!(audit, self.verify_backup(settings, &stage))?;
        if has_unproved {
            let (staged, end) =
                (stage.clone(), WalPosition { lsn: source.wal_end().await?, ..start });
            blocking(move || staged.demand_replay(end)).await?;
        }
        if unrepaired.is_empty() {
            self.copy_summaries(&plan.address, &stage.backup()).await;
        }
        if source.incarnation().await? != plan.source.incarnation {
            return Err("the source was restarted or promoted during the copy".into());
        }
        Ok(unrepaired)
    }

    /// Applies a proved stage. It cannot be cancelled: the data directory is of no use before its end.
    async fn apply_stage(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        self.refuse_while_running(OPERATION).await?;
        *self.copy_progress.lock() =
            Some(CopyProgress { step: Some(CopyStep::Apply), ..CopyProgress::default() });
        let stage = Stage::of(&settings.data_dir);
        let data_dir = settings.data_dir.clone();
        let applied =
            blocking(move || unused_copy::mark(&data_dir).and_then(|()| apply::run(&stage))).await;
        self.disk_written();
        applied.map_err(|why| Self::failed(OPERATION, why))?;
        *self.copy_failure.lock() = None;
        self.after_copy(settings).await
    }

    /// Continues a delta copy that was half applied. False: there is none, or a full copy has to replace it.
    /// After an error the stage stays for the next attempt.
    pub(super) async fn resume_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        source: Option<&ServerAddress>,
    ) -> Result<bool, PgError> {
        let stage = Stage::of(&settings.data_dir);
        if on_disk(move || stage.is_half_applied()).await != Some(true) {
            return Ok(false);
        }
        self.note_copy_choice("delta copy: continuing after an interruption".into());
        self.apply_stage(settings).await.inspect_err(|why| {
            let line = format!("{why}; remove the cause, or make a full copy: `hathi ctl reinit --from-leader --force`");
            tracing::warn!(target: "hathi::postgres", "{line}");
            *self.copy_failure.lock() = Some(line);
        })?;
        if source.is_none() {
            return Ok(true);
        }
        // The leader may be another one by now.
        let checked = self.check_copy(settings, source).await;
        Ok(checked.inspect_err(|why| self.note_copy_choice(format!("full copy: {why}"))).is_ok())
    }

    /// Removes what a delta copy fetched, unless that is half applied. A failure costs only space, and is logged.
    pub(crate) async fn discard_stage(&self) {
        let stage = Stage::of(&self.settings().data_dir);
        let found = stage.clone();
        if on_disk(move || found.exists() && !found.is_half_applied()).await != Some(true) {
            return;
        }
        let removed = async {
            left_behind::end("pg_basebackup", vec![fetch::target_option(&stage).into()]).await?;
            blocking(move || stage.remove()).await
        };
        if let Err(why) = removed.await {
            tracing::warn!(target: "hathi::postgres", "the files of an earlier delta copy stay: {why}");
        }
    }

    /// Decides whether a full copy may follow, and reports the reason. (PG-636)
    async fn refuse_delta(&self, request: &DeltaRequest, failure: DeltaFailure) -> DeltaRefusal {
        let (settings, name) = (self.settings(), &request.source.name);
        let mut why = one_line(&failure.why);
        if request.reason == DeltaReason::Rewound
            && settings.recovery_conf.contains_key("restore_command")
            && !self.cancel.is_set()
        {
            tracing::warn!(target: "hathi::postgres", "no delta copy from {name}: {why}; the archive may have the WAL");
            *self.copy_choice.lock() = None;
            return DeltaRefusal::NotNeeded;
        }
        let answers = async {
            let Some(address) = ServerAddress::from_url(&request.source.conn_url) else {
                return false;
            };
            timelines_of(&settings, &address, Deadline::in_ms(10_000)).await.is_ok()
        };
        let advice = if self.cancel.is_set() {
            "the data here are unchanged"
        } else if !answers.await {
            "the source does not answer, so the data here stay as they are"
        } else if settings.delta_copy == DeltaCopyMode::Required {
            "postgresql.delta_copy is required; `hathi ctl reinit --full` makes a full copy"
        } else if !request.has_alternative {
            "`hathi ctl reinit` or postgresql.reinitialize_without_wal make a full copy"
        } else if !failure.full_copy_may_help {
            "a full copy may fail in the same way, so the data here stay; `hathi ctl reinit --full` tries it"
        } else if let Some(lack) = lack_of_space(&settings, request).await {
            why = format!("{why}; for a full copy {lack}");
            "the data here stay; make room, or try `hathi ctl reinit --full`"
        } else {
            self.note_copy_choice(format!("full copy, no delta copy from {name}: {why}"));
            return DeltaRefusal::UseFullCopy(why);
        };
        let line = format!("no delta copy from {name}: {why}; {advice}");
        tracing::warn!(target: "hathi::postgres", "{line}");
        *self.copy_choice.lock() = None;
        *self.copy_failure.lock() = Some(line.clone());
        DeltaRefusal::KeepData(line)
    }

    fn note_copy_choice(&self, line: String) {
        tracing::info!(target: "hathi::postgres", "{line}");
        *self.copy_choice.lock() = Some(line);
    }

    async fn unless_cancelled<T, E: From<String>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            result = work => result,
            () = self.cancel.wait() => Err(PgError::Cancelled.to_string().into()),
        }
    }
}

/// Returns why a full copy would not fit on this member's disks. `None`: it fits, or the size is unknown.
async fn lack_of_space(settings: &PostgresSettings, request: &DeltaRequest) -> Option<String> {
    let address = ServerAddress::from_url(&request.source.conn_url)?;
    let bytes = DeltaSource::open(settings, &address).await.ok()?.facts().await.ok()?.total_bytes;
    let stage = Stage::of(&settings.data_dir);
    let checked = on_disk(move || stage.check_space_for_full_copy(bytes)).await?;
    // Data that cannot be read are a reason for a new copy, not against it.
    checked
        .err()
        .filter(|why| why.kind() == std::io::ErrorKind::StorageFull)
        .map(|why| why.to_string())
}

/// Joins the lines of an error, without pg_basebackup's remark on a stage that the agent removes.
fn one_line(why: &str) -> String {
    let lines = why.lines().filter(|line| !line.ends_with("not removed at user's request"));
    lines.collect::<Vec<_>>().join("; ")
}

/// Runs work on files beside the event loop; the error is a line for the operator.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, String> {
    on_disk(work).await.ok_or("the agent ends")?.map_err(|why| why.to_string())
}

/// Returns a function that adds the path to an error.
fn with_path(path: &std::path::Path) -> impl Fn(std::io::Error) -> std::io::Error {
    move |why| std::io::Error::new(why.kind(), format!("{}: {why}", path.display()))
}

//! Runs the steps of a delta copy in their order.

pub mod audit;
pub mod fetch;
pub mod plan;

use crate::copy_check::{check_copy, timelines_of};
use crate::copy_progress::{CopyKind, CopyStatus};
use crate::copy_slot::HeldWal;
use crate::copy_target::CopyTarget;
use crate::delta::copier::audit::AuditResult;
use crate::delta::copier::plan::DeltaPlan;
use crate::delta::incremental_file::IncrementalFile;
use crate::delta::page_lsns::PageLsnClient;
use crate::delta::source::DeltaSource;
use crate::delta::{WholeFiles, apply, conditions};
use crate::wal_summaries::copy_summaries;
use hathi_config::{DeltaCopyMode, size_text};
use hathi_dcs::{CopyProgress, CopyStep, Deadline, State, boottime};
use hathi_disk::on_disk;
use hathi_model::delta_copy::{DeltaReason, DeltaRefusal, DeltaRequest};
use hathi_model::effects::PgError;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::delta_stage::{Stage, discard_stage};
use hathi_postgres_data_dir::{old_data, unused_copy};
use hathi_postgres_formats::backup_label::WalPosition;
use hathi_postgres_server::config_files::ConfigFiles;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::sql::remote::connect_to_address;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use hathi_postgres_settings::PostgresSettings;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

const OPERATION: &str = "delta copy";
/// Most fetches for one copy. A fetch is repeated if a file has to come whole.
const MAX_FETCHES: u32 = 4;

/// A stage that was filled while the server ran, and is not proved yet.
pub(crate) struct FetchedDelta {
    plan: DeltaPlan,
    bytes: u64,
}

struct DeltaFailure {
    /// For the operator.
    why: String,
    /// False: a full copy would probably fail in the same way.
    full_copy_may_help: bool,
}

impl From<String> for DeltaFailure {
    fn from(why: String) -> Self {
        Self { why, full_copy_may_help: true }
    }
}

pub struct DeltaCopier {
    pub server: Arc<ServerState>,
    pub data_dir: Arc<DataDirectory>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
    pub copy_status: Arc<CopyStatus>,
    pub copy_target: Arc<CopyTarget>,
    pub memory: CopierMemory,
}

/// What the copier keeps between two calls.
#[derive(Default)]
pub struct CopierMemory {
    /// What was fetched while the server ran.
    fetched_delta: Mutex<Option<FetchedDelta>>,
    page_lsn_client: OnceLock<Arc<dyn PageLsnClient>>,
}

impl DeltaCopier {
    /// Sets the way to the other agents. Without one no delta copy is made.
    pub fn set_page_lsn_client(&self, client: Arc<dyn PageLsnClient>) {
        self.memory.page_lsn_client.get_or_init(|| client);
    }

    /// Checks the conditions, and changes nothing in the data. The server may run. A standby that waits for WAL changes
    /// no file, so the fetch is made now, too: it may take hours and fail, and the standby serves meanwhile.
    pub async fn check_delta(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        *self.memory.fetched_delta.lock() = None;
        let prepared =
            self.unless_cancelled(self.prepare_delta(&self.server.settings(), request)).await;
        self.copy_status.set_fetching(false);
        match prepared {
            Ok(is_needed) => is_needed.then_some(()).ok_or(DeltaRefusal::NotNeeded),
            Err(failure) => {
                discard_stage(&self.server.settings().data_dir).await;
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
        if request.reason != DeltaReason::WalIsGone || self.server.state() != State::Running {
            return Ok(true);
        }
        self.report_plan(request, &plan);
        self.copy_status.set_progress(None);
        self.copy_status.set_fetching(true);
        discard_stage(&self.server.settings().data_dir).await;
        let mut fetched = self.fetch_delta(settings, request, &plan).await;
        // A broken connection must not cost a full copy.
        if fetched.is_err() && request.has_alternative {
            discard_stage(&self.server.settings().data_dir).await;
            fetched = self.fetch_delta(settings, request, &plan).await;
        }
        *self.memory.fetched_delta.lock() = Some(FetchedDelta { bytes: fetched?, plan });
        Ok(true)
    }

    fn report_plan(&self, request: &DeltaRequest, plan: &DeltaPlan) {
        let limit = match request.reason {
            DeltaReason::Asked => "; the other pages stay, only --full replaces them",
            DeltaReason::WalIsGone | DeltaReason::Rewound => "",
        };
        self.copy_status.report_choice(
            CopyKind::Delta,
            format!(
                "delta copy from {}: about {} of {} changed since {}{limit}",
                request.source.name,
                size_text(plan.changed_bytes),
                size_text(plan.source.total_bytes),
                plan.local.base
            ),
        );
    }

    /// Makes the delta copy. The server must be stopped.
    pub async fn copy_delta(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        let (_busy, began, settings) =
            (self.server.mark_busy(), boottime(), self.server.settings());
        let keep_data = |why: PgError| DeltaRefusal::KeepData(why.to_string());
        self.supervisor.refuse_while_running(OPERATION).await.map_err(keep_data)?;
        self.copy_status.set_progress(None);
        self.server.set_state(State::CreatingReplica);
        let refusal = match self.unless_cancelled(self.stage_delta(&settings, request)).await {
            Ok(Some(bytes)) => match self.apply_stage(&settings).await {
                Ok(()) => {
                    let (bytes, ms) = (size_text(bytes), boottime().since(began));
                    tracing::info!("delta copy done in {ms} ms, {bytes} fetched");
                    crate::clone::log_created("delta_copy");
                    return Ok(());
                }
                Err(why) => DeltaRefusal::Interrupted(why.to_string()),
            },
            Ok(None) => DeltaRefusal::NotNeeded,
            Err(failure) => {
                discard_stage(&self.server.settings().data_dir).await;
                self.refuse_delta(request, failure).await
            }
        };
        self.server.set_state(State::Stopped);
        Err(refusal)
    }

    /// Fills the stage with a proved copy, and returns its size in bytes. `None`: no copy is needed.
    async fn stage_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
    ) -> Result<Option<u64>, DeltaFailure> {
        // The stop may have changed the control file since the first check.
        let earlier = self.memory.fetched_delta.lock().take();
        let local = self.read_local_data(settings).await.ok();
        let (mut plan, mut fetched) = match earlier
            .filter(|it| Some(&it.plan.local) == local.as_ref())
        {
            Some(FetchedDelta { plan, bytes }) => (plan, Some(bytes)),
            None => {
                discard_stage(&self.server.settings().data_dir).await;
                let Some(plan) = self.plan_delta(settings, request).await? else { return Ok(None) };
                if request.reason == DeltaReason::Asked && plan.local.data_checksums {
                    self.verify_checksums(settings).await?;
                }
                self.report_plan(request, &plan);
                (plan, None)
            }
        };
        for fetch in 1..=MAX_FETCHES {
            let attempt = async {
                let bytes = match fetched.take() {
                    Some(bytes) => bytes,
                    None => self.fetch_delta(settings, request, &plan).await?,
                };
                Ok::<_, DeltaFailure>((bytes, self.verify_stage(settings, request, &plan).await?))
            };
            let why = match attempt.await {
                Ok((bytes, more)) if more.is_empty() => return Ok(Some(bytes)),
                Ok((_, more)) => {
                    let why = format!("{} more files must be copied in full", more.len());
                    plan.whole.extend(more);
                    why
                }
                // A broken connection must not cost a full copy.
                Err(failure) if fetch == 1 && request.has_alternative => failure.why,
                Err(failure) => return Err(failure),
            };
            tracing::info!("delta copy: fetching again: {}", one_line(&why));
            discard_stage(&self.server.settings().data_dir).await;
            let Some(mut next) = self.plan_delta(settings, request).await? else { return Ok(None) };
            next.whole.append(&mut plan.whole);
            plan = next;
        }
        Err(format!("the source truncated other tables during each of {MAX_FETCHES} attempts")
            .into())
    }

    /// Removes what an earlier agent fetched beside the running standby, and ends its pg_basebackup. The standby may
    /// stream again without a copy, and then no start would remove it. Must not run beside a copy.
    pub async fn discard_earlier_fetch(&self) {
        discard_stage(&self.server.settings().data_dir).await;
    }

    /// Checks what was fetched, and completes it. Returns the files that have to be fetched whole instead.
    async fn verify_stage(
        &self,
        settings: &Arc<PostgresSettings>,
        request: &DeltaRequest,
        plan: &DeltaPlan,
    ) -> Result<WholeFiles, String> {
        let stage = Stage::of(&settings.data_dir);
        let staged = stage.clone();
        let start = on_disk(move || staged.start()).await?;
        conditions::check_start(&plan.local, plan.history.timeline, start)?;
        // The audit ends with a query of this session, which proves that the same server has run all the time.
        let source = DeltaSource::open(settings, &plan.address).await?;
        let truncated =
            source.changes(plan.local.base.lsn, start.lsn, &plan.source).await?.truncated;
        let staged = stage.clone();
        let truncated = on_disk(move || {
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
        let (AuditResult { unrepaired, has_unproved, .. }, ()) =
            tokio::try_join!(audit, self.verify_backup(settings, &stage))?;
        if has_unproved {
            let (staged, end) =
                (stage.clone(), WalPosition { lsn: source.wal_end().await?, ..start });
            on_disk(move || staged.demand_replay(end)).await?;
        }
        if unrepaired.is_empty() {
            copy_summaries(&self.server, &plan.address, &stage.backup()).await;
        }
        if source.incarnation().await? != plan.source.incarnation {
            return Err("the source was restarted or promoted during the copy".into());
        }
        Ok(unrepaired)
    }

    /// Makes a full copy through the stage, where the old data cannot be renamed. The server must be stopped.
    pub(crate) async fn copy_whole(
        &self,
        settings: &Arc<PostgresSettings>,
        address: &ServerAddress,
        held_wal: HeldWal,
    ) -> Result<(), PgError> {
        let fetch = async {
            let session = connect_to_address(&self.server, address, Deadline::in_ms(10_000));
            let source = DeltaSource(session.await?).facts().await?;
            self.fill_stage(settings, address, &source, None, held_wal).await?;
            let (stage, data_dir) = (Stage::of(&settings.data_dir), settings.data_dir.clone());
            on_disk(move || {
                stage.start()?;
                // The top files stay, and so does the version in one of them.
                if old_data::system_id(&stage.backup()) != old_data::system_id(&data_dir) {
                    return Err(std::io::Error::other("the source is of another cluster"));
                }
                Ok(())
            })
            .await?;
            Ok::<(), DeltaFailure>(())
        };
        if let Err(failure) = self.unless_cancelled(fetch).await {
            discard_stage(&settings.data_dir).await;
            self.server.cancel.check()?;
            return Err(PgError::failed("the copy beside the old data", one_line(&failure.why)));
        }
        self.apply_stage(settings).await
    }

    /// Applies a proved stage. It cannot be cancelled: the data directory is of no use before its end.
    async fn apply_stage(&self, settings: &Arc<PostgresSettings>) -> Result<(), PgError> {
        self.supervisor.refuse_while_running(OPERATION).await?;
        self.copy_status.set_progress(Some(CopyProgress {
            step: Some(CopyStep::Apply),
            ..CopyProgress::default()
        }));
        self.copy_target.preserve_own_files(settings).await;
        let stage = Stage::of(&settings.data_dir);
        let data_dir = settings.data_dir.clone();
        let applied =
            on_disk(move || unused_copy::mark(&data_dir).and_then(|()| apply::run(&stage))).await;
        self.data_dir.invalidate_cache();
        applied.map_err(|why| PgError::failed(OPERATION, why))?;
        self.copy_status.set_failure(None);
        self.copy_target.complete_copy(settings).await
    }

    /// Continues a delta copy that was half applied. False: there is none, or a full copy has to replace it.
    /// After an error the stage stays for the next attempt.
    pub(crate) async fn resume_delta(
        &self,
        settings: &Arc<PostgresSettings>,
        source: Option<&ServerAddress>,
    ) -> Result<bool, PgError> {
        let stage = Stage::of(&settings.data_dir);
        if run_blocking(move || stage.is_half_applied()).await != Some(true) {
            return Ok(false);
        }
        self.copy_status
            .report_choice(CopyKind::Delta, "delta copy: continuing after an interruption".into());
        self.apply_stage(settings).await.inspect_err(|why| {
            let line = format!(
                "{why}; remove the cause, or make a full copy: `hathi ctl reinit --from-leader`"
            );
            tracing::warn!("{line}");
            self.copy_status.set_failure(Some(line));
        })?;
        if source.is_none() {
            return Ok(true);
        }
        // The leader may be another one by now.
        let checked = check_copy(&self.data_dir, &self.server.cancel, settings, source).await;
        Ok(checked
            .inspect_err(|why| {
                self.copy_status.report_choice(CopyKind::Full, format!("full copy: {why}"))
            })
            .is_ok())
    }

    /// Decides whether a full copy may follow, and reports the reason.
    async fn refuse_delta(&self, request: &DeltaRequest, failure: DeltaFailure) -> DeltaRefusal {
        let (settings, name) = (self.server.settings(), &request.source.name);
        let mut why = one_line(&failure.why);
        if request.reason == DeltaReason::Rewound
            && settings.recovery_conf.contains_key("restore_command")
            && !self.server.cancel.is_set()
        {
            tracing::warn!("no delta copy from {name}: {why}; the archive may have the WAL");
            self.copy_status.forget_choice();
            return DeltaRefusal::NotNeeded;
        }
        let answers = async {
            let Some(address) = ServerAddress::from_url(&request.source.conn_url) else {
                return false;
            };
            timelines_of(&settings, &address, Deadline::in_ms(10_000)).await.is_ok()
        };
        let advice = if self.server.cancel.is_set() {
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
            "the data here stay; make room"
        } else {
            self.copy_status.report_choice(
                CopyKind::Full,
                format!("full copy, no delta copy from {name}: {why}"),
            );
            return DeltaRefusal::UseFullCopy(why);
        };
        let line = format!("no delta copy from {name}: {why}; {advice}");
        tracing::warn!("{line}");
        self.copy_status.forget_choice();
        self.copy_status.set_failure(Some(line.clone()));
        DeltaRefusal::KeepData(line)
    }

    async fn unless_cancelled<T, E: From<String>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            result = work => result,
            () = self.server.cancel.wait() => Err(PgError::Cancelled.to_string().into()),
        }
    }
}

/// Returns why a full copy would not fit on this member's disks. `None`: it fits, or a warning says that
/// this is not known. A login without SQL access, or data that cannot be read, must not prevent a new copy.
async fn lack_of_space(settings: &PostgresSettings, request: &DeltaRequest) -> Option<String> {
    measure_space(settings, request).await.unwrap_or_else(|why| {
        tracing::warn!("whether a full copy fits on the disks was not checked: {why}");
        None
    })
}

async fn measure_space(
    settings: &PostgresSettings,
    request: &DeltaRequest,
) -> Result<Option<String>, String> {
    let address =
        ServerAddress::from_url(&request.source.conn_url).ok_or("the source has no address")?;
    let bytes = DeltaSource::open(settings, &address).await?.facts().await?.total_bytes;
    let stage = Stage::of(&settings.data_dir);
    let checked = run_blocking(move || stage.check_space_for_full_copy(bytes)).await;
    match checked.ok_or("the check was interrupted")? {
        Ok(()) => Ok(None),
        Err(why) if why.kind() == std::io::ErrorKind::StorageFull => Ok(Some(why.to_string())),
        Err(why) => Err(why.to_string()),
    }
}

/// Joins the lines of an error, without pg_basebackup's remark on a stage that the agent removes.
fn one_line(why: &str) -> String {
    let lines = why.lines().filter(|line| !line.ends_with("not removed at user's request"));
    lines.collect::<Vec<_>>().join("; ")
}

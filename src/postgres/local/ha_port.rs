//! Implements the HA core's port [`Postgres`] for [`LocalPostgres`].

use crate::assembly::LocalPostgres;
use async_trait::async_trait;
use futures::stream::BoxStream;
use hathi_dcs::{Deadline, Role, State, Timeline, boottime};
use hathi_model::cluster_notes::RecordsNote;
use hathi_model::delta_copy::{DeltaRefusal, DeltaRequest};
use hathi_model::effects::{
    AbandonedReceivers, CloneMethod, PgError, StartMode, StartOutcome, StopProgress, StopRequest,
};
use hathi_model::heartbeat::{StallCause, WalSample};
use hathi_model::observation::{ControlData, DivergedData, Observation};
use hathi_model::operation::Operations;
use hathi_model::ports::Postgres;
use hathi_model::restore::{RestoreCheck, RestoreTarget};
use hathi_model::slots::{SlotFiles, SlotPlan};
use hathi_model::task::RestoreWork;
use hathi_model::upstream::{FollowChange, LocalEnd, SourceHistory, TimelineEnd, Upstream};
use hathi_postgres_data_dir::agent_files::RECORDS_FILE;
use hathi_postgres_data_dir::cluster_notes::{OperationsNote, write_note};
use hathi_postgres_lifecycle::archiver::IS_FAILING_QUERY;
use hathi_postgres_lifecycle::prewarm;
use hathi_postgres_server::supervisor::consistency::request_wal_record;

#[async_trait]
impl Postgres for LocalPostgres {
    async fn observe(&self, by: Deadline) -> Observation {
        timed("observe", self.observer.observe_server(by)).await
    }

    async fn sample_wal(&self, by: Deadline) -> WalSample {
        self.monitor.sample_wal(by).await
    }

    async fn find_wal_wait(&self, by: Deadline) -> Option<StallCause> {
        self.monitor.find_wal_wait(by).await
    }

    async fn can_write(&self, by: Deadline) -> bool {
        self.data_dir.can_write(by).await
    }

    async fn request_commit(&self, primary: &Upstream, by: Deadline) -> bool {
        request_wal_record(&self.server.settings(), primary, by).await
    }

    fn reconnect(&self, upstream: &hathi_dcs::MemberName) {
        let (follower, upstream) = (self.follower.clone(), upstream.clone());
        hathi_tasks::spawn(async move { follower.reconnect_to(&upstream).await });
    }

    fn lock_out_clients(&self, yes: bool) {
        self.config_files.lock_out_clients(yes);
    }

    async fn control(&self, by: Deadline) -> Option<ControlData> {
        self.data_dir.control_data(by).await
    }

    fn set_role(&self, role: Role) {
        self.server.set_role(role);
        self.config_files.apply_due_settings();
    }

    fn set_target_timeline(&self, timeline: Option<Timeline>) {
        self.monitor.set_next_target_timeline(timeline);
    }

    fn note_kept_data(&self, data: Option<&DivergedData>) {
        self.data_dir.write_diverged_data_note(data);
    }

    fn note_records(&self, note: &RecordsNote) {
        let note = note.clone();
        self.data_dir.write_records_note(move |dir| write_note(dir, RECORDS_FILE, &note));
    }

    fn note_operations(&self, operations: &Operations) {
        let operations = std::sync::Arc::new(operations.clone());
        self.server.active_settings.set_operations(operations.clone());
        let settings = self.server.settings();
        let note = OperationsNote::new(&settings.scope, settings.name.as_str(), operations);
        self.data_dir.write_records_note(move |dir| note.write(dir));
    }

    fn note_cluster_seen(&self) {
        self.data_dir.mark_cluster_seen();
    }

    fn skip_archive(&self) {
        self.config_files.skip_archive();
    }

    fn set_state(&self, state: State) {
        self.server.set_state(state);
    }

    async fn follow_change(&self, upstream: Option<&Upstream>, by: Deadline) -> FollowChange {
        self.follower.compare_follow(upstream, by).await
    }

    async fn follow_by_reload(
        &self,
        upstream: Option<&Upstream>,
        by: Deadline,
    ) -> Result<(), PgError> {
        with_deadline("follow", by, self.follower.reload_to_follow(upstream)).await
    }

    async fn detach(&self, by: Deadline) -> Result<(), PgError> {
        with_deadline("detach", by, self.follower.detach(by)).await
    }

    async fn end_replay_conflicts(&self, by: Deadline) {
        self.supervisor.end_blocking_sessions("the preparation", by).await;
    }

    async fn set_sync_names(&self, names: Option<&str>, by: Deadline) -> Result<(), PgError> {
        with_deadline(
            "synchronous_standby_names",
            by,
            self.config_files.change_sync_names(names, by),
        )
        .await
    }

    async fn set_slots(&self, plan: &SlotPlan, by: Deadline) -> Result<(), PgError> {
        timed("slots", self.slots.apply_plan(plan, by)).await
    }

    async fn read_logical_slots(
        &self,
        source: &Upstream,
        names: &[String],
    ) -> Result<SlotFiles, PgError> {
        self.slot_copier.read_slot_files(source, names).await
    }

    async fn write_logical_slots(&self, files: &SlotFiles) -> Result<(), PgError> {
        self.slot_copier.restart_with_slots(files).await
    }

    async fn ready_failover_slots(
        &self,
        member: &Upstream,
        by: Deadline,
    ) -> Result<Vec<String>, PgError> {
        self.slots.ready_failover_slots(member, by).await
    }

    async fn checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        self.supervisor.run_checkpoint(by).await.map_err(|why| PgError::failed("checkpoint", why))
    }

    async fn prewarm(&self, members: &[Upstream], by: Deadline) {
        prewarm::warm_members(&self.server, &self.supervisor, members, by).await;
    }

    async fn local_history(&self, timeline: Timeline, by: Deadline) -> Option<Vec<TimelineEnd>> {
        self.rewinder.read_history_file(timeline, by).await
    }

    async fn local_end(&self, by: Deadline) -> Option<LocalEnd> {
        timed("end of the own WAL", self.rewinder.end_of_local_wal(by)).await
    }

    async fn source_history(
        &self,
        source: &Upstream,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        timed("history of the source", self.rewinder.query_source_history(source, by)).await
    }

    async fn history_after_promotion(
        &self,
        source: &Upstream,
        until: Deadline,
        by: Deadline,
    ) -> Result<SourceHistory, PgError> {
        timed("history of the leader", self.rewinder.query_promoted_source(source, until, by)).await
    }

    fn report_role_change(&self) {
        self.callbacks.report_role_change();
    }

    fn report_demotion(&self) {
        self.callbacks.report_end_of_leadership();
    }

    fn stop_blocked_by(&self) -> Option<String> {
        self.stopper.blocked_by()
    }

    async fn archives(&self, _by: Deadline) -> bool {
        // In doubt the leader lock stays here, and the step that archives asks again.
        !matches!(self.archiver.archive_command().await, Ok(None))
    }

    async fn is_archiver_failing(&self, by: Deadline) -> bool {
        let Ok(session) = self.supervisor.connect(0, by).await else { return false };
        let row = session.row(IS_FAILING_QUERY, by).await;
        row.is_ok_and(|row| row.try_get(0).ok().flatten() == Some("t"))
    }

    async fn archive_shutdown_checkpoint(&self, by: Deadline) -> Result<(), PgError> {
        with_deadline("archive_command", by, self.archiver.archive_last_segment(by)).await
    }

    fn cancel(&self) {
        self.server.cancel.set(true);
    }

    fn clear_cancel(&self) {
        self.server.cancel.set(false);
    }

    async fn bootstrap(&self) -> Result<(), PgError> {
        self.bootstrapper.bootstrap_server().await
    }

    async fn post_bootstrap(&self) -> Result<(), PgError> {
        self.bootstrapper.finish_bootstrap().await
    }

    async fn set_data_dir_aside(&self) -> Result<(), PgError> {
        self.bootstrapper.rename_data_dir().await
    }

    async fn check_restore(
        &self,
        id: &str,
        target: Option<&RestoreTarget>,
        by: Deadline,
    ) -> RestoreCheck {
        self.bootstrapper.check_restore(id, target, by).await
    }

    async fn restore(&self, work: &RestoreWork) -> Result<(), PgError> {
        self.bootstrapper.do_restore_work(work).await
    }

    async fn check_delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        self.delta_copier.check_delta(request).await
    }

    async fn delta_copy(&self, request: &DeltaRequest) -> Result<(), DeltaRefusal> {
        self.delta_copier.copy_delta(request).await
    }

    async fn find_lack_of_room(
        &self,
        source: &Upstream,
        method: CloneMethod,
        by: Deadline,
    ) -> Option<String> {
        self.cloner.find_lack_of_room(source, method, by).await
    }

    async fn prove_source(&self, source: &Upstream, method: CloneMethod) -> Result<(), PgError> {
        self.cloner.prove_source(source, method).await
    }

    async fn keep_diverged_wal(&self, source: &Upstream) {
        hathi_postgres_copy::kept_wal::keep(&self.data_dir, &self.server.settings(), source).await;
    }

    async fn clone_from(&self, source: &Upstream, by: CloneMethod) -> Result<(), PgError> {
        self.cloner.copy_from(source, by).await
    }

    async fn start(&self, how: StartMode, by: Deadline) -> Result<StartOutcome, PgError> {
        if let StartMode::AsStandby(Some(source)) = &how
            && source.has_address()
            && !source.remote
        {
            self.supervisor.hasten_consistency(source.clone());
        }
        timed("start", self.starter.start_server(how, by)).await
    }

    async fn prepare_stop(&self, how: &StopRequest) {
        let _busy = self.server.mark_busy();
        if let Some(postmaster) = self.supervisor.find_postmaster().await {
            self.stopper.prepare_server_stop(how, &postmaster).await;
        }
    }

    async fn before_stop(&self, how: &StopRequest) {
        let _busy = self.server.mark_busy();
        if let Some(postmaster) = self.supervisor.find_postmaster().await {
            self.stopper.run_before_stop(how, &postmaster).await;
        }
    }

    fn stop(&self, how: StopRequest) -> BoxStream<'static, StopProgress> {
        self.stopper.stop_server(how)
    }

    fn abandon_receivers(&self, receivers: &AbandonedReceivers) {
        self.stopper.abandon_receivers(receivers);
    }

    async fn pre_promote(&self) -> Result<(), PgError> {
        self.promoter.run_pre_promote().await
    }

    async fn promote(&self, skipped: &[Timeline], by: Deadline) -> Result<(), PgError> {
        timed("promote", self.promoter.promote_server(skipped, by)).await?;
        if tracing::enabled!(target: "hathi::step", tracing::Level::DEBUG) {
            let monitor = self.monitor.clone();
            hathi_tasks::spawn(async move { monitor.log_first_standby().await });
        }
        Ok(())
    }

    async fn recover_in_single_user_mode(&self) -> Result<(), PgError> {
        self.single_user.run_crash_recovery(None).await
    }

    async fn rewind(&self, source: &Upstream) -> Result<(), PgError> {
        self.rewinder.rewind_with_own_files(source).await
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        self.cloner.delete_data_dir().await
    }
}

/// Runs `work` until `by` at the latest.
async fn with_deadline<T>(
    what: &'static str,
    by: Deadline,
    work: impl Future<Output = Result<T, PgError>>,
) -> Result<T, PgError> {
    let left = by.left();
    let waited_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    let late = Err(PgError::TimedOut { what, waited_ms });
    timed(what, tokio::time::timeout(left, work)).await.unwrap_or(late)
}

/// Runs one step of a change of the leader, and logs its duration at its end.
async fn timed<T>(step: &'static str, work: impl Future<Output = T>) -> T {
    let began = boottime();
    let result = work.await;
    tracing::debug!(target: "hathi::step", "{step} took {} ms", boottime().since(began));
    result
}

//! Drives a restore or an upgrade: request, wait for the checks, show the plan, confirm, watch, cancel.
//!
//! The command writes the record and watches; the agents do the work. So it may end at any moment.
//! The agents report slots, subscriptions and the archive in the record. The reports from before the start are the
//! baseline that the cluster must reach again before "Success".

use crate::connection::{Cluster, Context};
use crate::console::Console;
use crate::operations::wait::{StoreFailure, Wait};
use crate::outcome::CtlError;
use chrono::Utc;
use hathi_dcs::{ClusterView, DcsError};
use hathi_model::event_log::EventKind;
use hathi_model::operation::{
    self, OperationKind, OperationRecord, OperationStep, Operations, UpdateError,
};
use std::time::Duration;
use tokio::time::Instant;

/// The request of an operator, with what is particular to the beginning of its kind of operation.
pub trait OperationRequest: Sync {
    type Record: OperationRecord;

    /// Returns the record for the members to check, or why the cluster is refused.
    fn new_record(&self, id: String, view: &ClusterView) -> Result<Self::Record, String>;

    /// Returns the line to print while checks are awaited, which may be empty. `None`: none is awaited any more.
    fn awaited_checks(
        record: &Self::Record,
        view: &ClusterView,
        waited: Duration,
    ) -> Option<String>;

    /// Prints the plan, or fails with the obstacles. False: the operator has only asked for the checks.
    fn show_plan(
        &self,
        driver: &Driver<'_>,
        record: &Self::Record,
        view: &ClusterView,
    ) -> Result<bool, CtlError>;

    /// Sets the step `running`, if the cluster is still as the plan needs it.
    fn start(record: &mut Self::Record, view: &ClusterView) -> Result<(), String>;
}

/// One run of `hathi ctl restore` or `hathi ctl upgrade`.
pub struct Driver<'a> {
    pub console: &'a Console,
    pub cluster: Cluster,
    kind: OperationKind,
    is_forced: bool,
}

impl<'a> Driver<'a> {
    /// Connects to the DCS of the cluster. `is_forced`: the operator is not asked.
    pub async fn connect(
        context: &Context<'a>,
        kind: OperationKind,
        cluster_name: Option<&str>,
        is_forced: bool,
    ) -> Result<Self, CtlError> {
        if context.api_url.is_some() {
            return Err(CtlError::refused(format!(
                "the REST API cannot {} a cluster: name its store with -c or -d, in place of --api-url",
                kind.name()
            )));
        }
        let cluster = context.connect(&context.cluster_name(cluster_name)?).await?;
        Ok(Self { console: context.console, cluster, kind, is_forced })
    }

    /// Lets the members check, shows the plan, asks, and starts the operation. Returns its id; `None`: the operator has
    /// only asked for the checks.
    pub async fn begin<R: OperationRequest>(
        &self,
        request: &R,
    ) -> Result<Option<String>, CtlError> {
        Ok(self.begin_all(&[(self, request)]).await?.pop())
    }

    /// Returns the driver of another Citus group.
    pub fn with_cluster(&self, cluster: Cluster) -> Self {
        Self { cluster, ..*self }
    }

    /// As [`Self::begin`], for several Citus groups, of which none starts before all are checked. Returns their ids.
    pub async fn begin_all<R: OperationRequest>(
        &self,
        parts: &[(&Self, &R)],
    ) -> Result<Vec<String>, CtlError> {
        let mut ids = Vec::new();
        let started = self.check_and_start(parts, &mut ids).await;
        if !matches!(started, Ok(true)) {
            for ((driver, _), id) in parts.iter().zip(&ids) {
                // A check that stays behind has no effect.
                let _ = driver.withdraw(id, OperationStep::Checking).await;
            }
            return started.map(|_| Vec::new());
        }
        self.console.print_line(format!(
            "The {0} has begun. It goes on if this command ends; `hathi ctl {0}` watches it.",
            self.kind.name()
        ));
        Ok(ids)
    }

    /// Adds the id of each record that it writes to `ids`.
    async fn check_and_start<R: OperationRequest>(
        &self,
        parts: &[(&Self, &R)],
        ids: &mut Vec<String>,
    ) -> Result<bool, CtlError> {
        let time = Utc::now().format("%Y%m%dT%H%M%S%3f").to_string();
        for (Self { cluster, .. }, request) in parts {
            let requested = Operations::update(&*cluster.dcs, cluster.deadline(), |all, view| {
                let id = all.next_id(time.clone());
                let record = request.new_record(id.clone(), view).map_err(UpdateError::Refused)?;
                all.begin(record).map(|()| id)
            });
            ids.push(requested.await.map_err(|error| self.to_error(error))?);
        }
        let (began, parts) = (Instant::now(), parts.iter().zip(&*ids));
        let awaited = |record: &R::Record, view: &ClusterView| {
            R::awaited_checks(record, view, began.elapsed())
        };
        for ((driver, request), id) in parts.clone() {
            driver.wait(id, awaited).await?;
            let (record, view) = driver.survey::<R::Record>(id).await?;
            if !request.show_plan(driver, &record, &view)? {
                return Ok(false);
            }
        }
        self.confirm(&format!("Are you sure you want to {} the cluster?", self.kind.name()))
            .await?;
        // The operator may have taken hours.
        for ((driver, _), id) in parts.clone().filter(|_| !self.is_forced) {
            driver.survey::<R::Record>(id).await?;
        }
        let start = |record: &mut R::Record, view: &ClusterView| {
            R::start(record, view).map(|()| record.replication_mut().begin(view))
        };
        for ((driver, _), id) in parts {
            driver.update(id, start).await?;
            let is_restore = self.kind == OperationKind::Restore;
            driver
                .cluster
                .note_request(if is_restore { EventKind::Restore } else { EventKind::Upgrade })
                .await;
        }
        Ok(true)
    }

    /// Asks the operator, unless the command is forced.
    pub async fn confirm(&self, question: &str) -> Result<(), CtlError> {
        let refusal = format!("Aborted {}", self.kind.name());
        self.console.require_consent(self.is_forced, question, &refusal).await
    }

    /// Changes the record with this id.
    pub async fn update<R: OperationRecord>(
        &self,
        id: &str,
        change: impl Fn(&mut R, &ClusterView) -> Result<(), String> + Send + Sync,
    ) -> Result<(), CtlError> {
        let updated = operation::update(&*self.cluster.dcs, id, self.cluster.deadline(), change);
        updated.await.map(drop).map_err(|error| self.to_error(error))
    }

    /// Prints each new line of `progress` until it returns none. Only each read has a time limit, because the work may take
    /// hours.
    pub async fn wait<R: OperationRecord>(
        &self,
        id: &str,
        progress: impl Fn(&R, &ClusterView) -> Option<String>,
    ) -> Result<(R, ClusterView), CtlError> {
        let look = async |wait: &mut Wait, view: ClusterView| {
            let record = Operations::of(&view).find::<R>(id).cloned();
            let record = record.ok_or_else(|| self.replaced())?;
            let Some(line) = progress(&record, &view) else { return Ok(Some((record, view))) };
            wait.print_progress(self.console, &line);
            Ok(None)
        };
        let failure = StoreFailure::IsShown(self.console);
        Wait::for_changes(&self.cluster).until_view(&self.cluster, failure, look).await
    }

    /// Removes an operation that is not decided.
    pub async fn cancel(&self, id: &str) -> Result<(), CtlError> {
        let (too_late, remains) = match self.kind {
            OperationKind::Restore => ("has ended", "its old data"),
            OperationKind::Upgrade => ("was decided or has ended", "the old version"),
        };
        let name = self.kind.name();
        self.withdraw(id, OperationStep::Failed).await.map_err(|error| match error {
            UpdateError::Gone(_) => CtlError::refused(format!(
                "the {name} {too_late} meanwhile: see `hathi ctl {name}`"
            )),
            error => self.to_error(error),
        })?;
        self.console
            .print_line(format!("The {name} is cancelled: the cluster goes on with {remains}."));
        Ok(())
    }

    async fn withdraw(&self, id: &str, latest: OperationStep) -> Result<(), UpdateError> {
        let (dcs, by, kind) = (&*self.cluster.dcs, self.cluster.deadline(), self.kind);
        Operations::update(dcs, by, |all, _| all.withdraw(kind, id, latest)).await
    }

    fn replaced(&self) -> CtlError {
        let name = self.kind.name();
        CtlError::refused(format!("another command has cancelled or replaced this {name}"))
    }

    fn to_error(&self, error: UpdateError) -> CtlError {
        let advice = match self.kind {
            OperationKind::Restore => "run the command again",
            OperationKind::Upgrade => "see `hathi ctl upgrade`",
        };
        match error {
            UpdateError::Gone(OperationKind::Restore) => self.replaced(),
            UpdateError::Dcs(error @ DcsError::Unreachable { .. }) => {
                CtlError::refused(format!("{error}; the request may have arrived: {advice}"))
            }
            UpdateError::Dcs(error) => error.into(),
            error @ (UpdateError::Gone(_) | UpdateError::Refused(_)) => {
                CtlError::refused(error.to_string())
            }
        }
    }
}

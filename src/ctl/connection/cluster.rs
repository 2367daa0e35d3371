//! Reads the records of one cluster within the time limit, and words the errors of its DCS.

use super::{members, rest_store, server_probe};
use crate::model::groups::{self, Groups};
use crate::outcome::CtlError;
use chrono::{TimeDelta, Utc};
use hathi_config::DcsSection;
use hathi_dcs::{
    CitusGroup, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, ServerStatus, Stored,
};
use hathi_model::event_log::{self, ClusterEvent, EventKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// What to do if the DCS does not answer.
const CHECK_DCS: &str = "check that the store runs and that its address is right";

/// One cluster, and the way to its records.
#[derive(Clone)]
pub struct Cluster {
    pub name: String,
    /// The Citus group whose records `dcs` reads and writes.
    pub group: Option<CitusGroup>,
    /// `--group` was given.
    pub(super) is_group_named: bool,
    /// The DCS itself, or the REST API of a member as one.
    pub dcs: Arc<dyn Dcs>,
    /// The servers of the DCS. `None`: the REST API of a member, whose client tells a refusal at once.
    pub(super) section: Option<DcsSection>,
    /// Once the DCS has answered, its client may know more servers than the configuration names.
    has_answered: Arc<AtomicBool>,
    limit: Duration,
}

impl Cluster {
    /// Makes a cluster without Citus whose servers are not known. `limit` bounds each request to `dcs`.
    pub fn new(name: String, dcs: Arc<dyn Dcs>, limit: Duration) -> Self {
        let has_answered = Arc::default();
        Self { name, group: None, is_group_named: false, dcs, section: None, has_answered, limit }
    }

    /// Returns the name for a sentence, with the group if there is one.
    pub fn label(&self) -> String {
        groups::label(&self.name, self.group)
    }

    /// Returns the name of a field of `--json`. In a command on all Citus groups, that of a worker ends with its group.
    pub fn json_field(&self, name: &str) -> String {
        let worker = self.group.filter(|it| !it.is_coordinator() && !self.is_group_named);
        worker.map_or(name.to_owned(), |group| format!("{name}_of_group_{group}"))
    }

    /// Returns a view of [`Self::load_view`] in the form in which tables and selections take it.
    pub fn with_view(&self, view: &ClusterView) -> Groups {
        Groups::one(&self.name, self.group, view.clone())
    }

    /// Returns the moment by which a request to the DCS must be answered.
    pub fn deadline(&self) -> Deadline {
        members::deadline(self.limit)
    }

    /// Tells which configured servers accept a connection, for a DCS that says no more about them.
    pub async fn probe_servers(&self) -> Vec<ServerStatus> {
        match &self.section {
            Some(section) => server_probe::describe_servers(section).await,
            None => Vec::new(),
        }
    }

    /// Reads the cluster now; with Citus, its one group.
    ///
    /// # Errors
    /// The DCS does not answer in time, or refuses; or see [`Self::refuse_unnamed_groups`].
    pub async fn load_view(&self) -> Result<ClusterView, CtlError> {
        let view = self.read(self.dcs.load(Freshness::Latest, self.deadline())).await?;
        if view.initialize.is_none() {
            self.refuse_unnamed_groups().await?;
        }
        Ok(view)
    }

    /// Reads the cluster now; with Citus, the group of `--group`, or else all groups.
    ///
    /// # Errors
    /// The DCS does not answer in time, or refuses.
    pub async fn load_groups(&self) -> Result<Groups, CtlError> {
        if self.group.is_some() && !self.is_group_named {
            let views = self.read(self.dcs.load_groups(None, self.deadline())).await?;
            return Ok(Groups::all(&self.name, views));
        }
        let view = self.read(self.dcs.load(Freshness::Latest, self.deadline())).await?;
        let found = if view.initialize.is_none() { self.find_groups().await? } else { None };
        Ok(found.unwrap_or_else(|| Groups::one(&self.name, self.group, view)))
    }

    /// Checks that no Citus groups lie below a cluster for which none is named.
    ///
    /// # Errors
    /// `NeedsGroup` if some do; or the DCS does not answer.
    pub async fn refuse_unnamed_groups(&self) -> Result<(), CtlError> {
        let Some(found) = self.find_groups().await? else { return Ok(()) };
        Err(CtlError::NeedsGroup(format!(
            "cluster {} has the Citus groups {}: name one of them with --group",
            self.name,
            groups::numbers(found.views.iter().filter_map(|(group, _)| *group))
        )))
    }

    /// Looks for groups of which the command was not told, as with `-d` alone.
    async fn find_groups(&self) -> Result<Option<Groups>, CtlError> {
        if self.group.is_some() {
            return Ok(None);
        }
        match self.dcs.load_groups(None, self.deadline()).await {
            Ok(views) if views.values().any(groups::exists) => {
                Ok(Some(Groups::all(&self.name, views)))
            }
            Err(error @ DcsError::Unreachable { .. }) => Err(error.into()),
            // The embedded store and the REST API know no groups.
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Waits for a read, unless all servers of the DCS refuse connections.
    pub async fn read<T>(
        &self,
        read: impl Future<Output = Result<T, DcsError>>,
    ) -> Result<T, CtlError> {
        let answer = match &self.section {
            Some(section) if !self.has_answered.load(Ordering::Relaxed) => tokio::select! {
                answer = read => answer,
                error = server_probe::wait_until_all_refuse(section) => Err(error),
            },
            Some(_) | None => read.await,
        };
        self.has_answered.fetch_or(answer.is_ok(), Ordering::Relaxed);
        answer.map_err(CtlError::from)
    }

    /// Tells the list of events who has just asked the DCS itself for an event of this kind. The request stands even if
    /// this fails.
    pub async fn note_request(&self, kind: EventKind) {
        let wait = match kind {
            EventKind::Restore | EventKind::Upgrade => TimeDelta::days(1),
            _ => TimeDelta::seconds(30),
        };
        self.note(ClusterEvent::request(Utc::now(), kind, String::new(), wait)).await;
    }

    /// Adds an entry that the operator has asked for to the list of events, if the store takes it.
    pub async fn note(&self, entry: ClusterEvent) {
        // A member's REST API notes its clients itself.
        if self.section.is_none() {
            return;
        }
        let entry = ClusterEvent { asked_by: Some(hathi_process::owner::invoker()), ..entry };
        let by = self.deadline();
        let _ =
            event_log::update(&*self.dcs, entry.at, by, |all| event_log::add(all, entry.clone()))
                .await;
    }

    /// Changes `/config` by a compare-and-set, again after a conflict with a member's write. An unchanged document
    /// is not written.
    ///
    /// # Errors
    /// That of the DCS.
    pub async fn change_config(
        &self,
        change: impl Fn(&mut serde_json::Map<String, serde_json::Value>, &ClusterView),
    ) -> Result<(), CtlError> {
        const ATTEMPTS: usize = 20;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let view = self.load_view().await?;
            let Some(Stored { value: stored, version }) = &view.config else {
                return Err(CtlError::refused(
                    "the store has no such cluster: check its name and the namespace",
                ));
            };
            let mut config = (**stored).clone();
            change(&mut config, &view);
            if config == **stored {
                return Ok(());
            }
            match self.dcs.write_config(&config, Expect::Version(*version), self.deadline()).await {
                Err(DcsError::Conflict { .. }) if attempts < ATTEMPTS => {}
                written => {
                    written?;
                    self.note_request(EventKind::Configuration).await;
                    return Ok(());
                }
            }
        }
    }
}

/// Turns an error of the DCS into the line for the operator.
impl From<DcsError> for CtlError {
    fn from(error: DcsError) -> Self {
        Self::NoStore(match &error {
            DcsError::Unreachable { store, why, .. } if store == rest_store::NAME => {
                return Self::refused(format!(
                    "no answer from {store}: {why}; check that the member's agent runs and that --api-url is right"
                ));
            }
            DcsError::Unreachable { store, .. } if store == DcsError::EMBEDDED => {
                format!("{error}; the agents are the store, so check that they run")
            }
            // Not every client measures how long it tried.
            DcsError::Unreachable { store, tried_ms: 0, why } => {
                format!("no answer from {store}: {why}; {CHECK_DCS}")
            }
            DcsError::Unreachable { .. } => format!("{error}; {CHECK_DCS}"),
            DcsError::NotOwner { .. }
            | DcsError::Conflict { .. }
            | DcsError::Refused { .. }
            | DcsError::NotRetriable { .. } => return Self::refused(error.to_string()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What, where, why, and what to do.
    #[test]
    fn an_unreachable_dcs_is_one_line() {
        for (store, tried_ms, expected) in [
            ("etcd3 h:1", 9, format!("no answer from etcd3 h:1 within 9 ms: closed; {CHECK_DCS}")),
            ("zookeeper h:1", 0, format!("no answer from zookeeper h:1: closed; {CHECK_DCS}")),
            (
                rest_store::NAME,
                0,
                "no answer from the REST API: closed; check that the member's agent runs and that --api-url is right"
                    .to_owned(),
            ),
        ] {
            let error = DcsError::unreachable(store, tried_ms, "closed");
            assert_eq!(CtlError::from(error).to_string(), expected);
        }
    }
}

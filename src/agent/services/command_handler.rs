//! Executes the commands of the REST API, each under its own deadline.

use crate::active_config::{ActiveConfig, DocumentIssues};
use crate::ports::peers::HttpPeers;
use crate::ports::publisher::Publisher;
use crate::services::refused_change::{is_refused_whole, refused_paths};
use crate::services::secret::SecretService;
use hathi_api::{AgentCommand, ConfigOutcome};
use hathi_dcs::{ClusterView, DcsError, Deadline, Expect, Failover, Freshness, boottime};
use hathi_ha::Events;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::command::OperatorReply;
use hathi_model::event::Event;
use hathi_model::ports::{Configuration, Ports};
use hathi_postgres::LocalPostgres;
use hathi_rest::config_patch::apply_patch;
use hathi_rest::reply::RefusedSettings;
use serde_json::{Map, Value};
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

/// Time limit for a new observation of PostgreSQL, in milliseconds. An election waits for it.
const OBSERVATION_LIMIT_MS: u64 = 500;
/// Time limit for PostgreSQL to check new parameters, in milliseconds. After it they are stored
/// unchecked.
const PARAMETER_CHECK_LIMIT_MS: u64 = 6_000;
/// Time limit in milliseconds for the other members to check them.
const MEMBERS_CHECK_LIMIT_MS: u64 = 7_000;
/// Time limit in milliseconds for the source of a demotion to answer.
const SOURCE_CHECK_LIMIT_MS: u64 = 4_000;
/// Commands in progress at the same time; further ones wait in the API's own bounded queue.
const MAX_CONCURRENT_COMMANDS: usize = 32;

/// Executes commands, with the ports and the parts of the agent that they need.
#[derive(Clone)]
pub struct CommandHandler {
    pub ports: Ports,
    /// Asks the other members what their PostgreSQL refuses.
    pub peers: Arc<HttpPeers>,
    pub events: Events,
    pub postgres: LocalPostgres,
    pub upgrader: Arc<hathi_upgrade::LocalUpgrader>,
    pub publisher: Arc<Publisher>,
    pub configuration: Arc<ActiveConfig>,
    pub reload_requests: Arc<Notify>,
    pub secrets: Arc<SecretService>,
    /// `None` without Citus.
    pub citus: Option<hathi_citus::Announcements>,
}

/// Executes commands until all senders are gone.
pub async fn serve(mut commands: mpsc::Receiver<AgentCommand>, handler: CommandHandler) {
    let mut running = JoinSet::new();
    while let Some(command) = commands.recv().await {
        while running.len() >= MAX_CONCURRENT_COMMANDS {
            running.join_next().await;
        }
        while running.try_join_next().is_some() {}
        let handler = handler.clone();
        running.spawn(async move { handler.execute(command).await });
    }
}

/// Logs the reasons that the body of the response leaves out.
fn log_reasons(what: &str, answer: OperatorReply) -> OperatorReply {
    if !answer.reasons.is_empty() {
        tracing::warn!("{what}: {} ({})", answer.text, answer.reasons.join("; "));
    }
    answer
}

impl CommandHandler {
    /// Executes one command, even if its client has disconnected and gets no answer.
    async fn execute(&self, command: AgentCommand) {
        match command {
            AgentCommand::PatchConfig { document, force, reply } => {
                let outcome = self.patch(&document, force).await;
                self.publish_change(matches!(outcome, ConfigOutcome::Stored { .. })).await;
                let _ = reply.send(outcome);
            }
            AgentCommand::PutConfig { document, force, reply } => {
                let outcome = self.put(document, force).await;
                self.publish_change(matches!(outcome, ConfigOutcome::Stored { .. })).await;
                let _ = reply.send(outcome);
            }
            AgentCommand::CheckConfig { document, reply } => {
                let by = Deadline::in_ms(PARAMETER_CHECK_LIMIT_MS);
                let danger = async {
                    let view = self.ports.dcs.load(Freshness::Watched, Deadline::in_ms(1_000));
                    self.find_danger(&view.await.ok()?, &document).await
                };
                let (issues, danger) =
                    tokio::join!(self.configuration.check_document(&document, by), danger);
                let refused = issues.by_postgres.iter().map(ToString::to_string).collect();
                let paths = refused_paths(&issues.by_postgres).into_iter().collect();
                let _ = reply.send(RefusedSettings { refused, paths, danger });
            }
            AgentCommand::ReadPageLsns { request, reply } => {
                let _ = reply.send(self.postgres.page_lsns.serve_page_lsns(request.into()).await);
            }
            AgentCommand::ReadUpgradeBundle { request, reply } => {
                let _ = reply.send(self.upgrader.serve_piece(request.into()).await);
            }
            AgentCommand::Secret { request, caller, address, reply } => {
                let response = self.secrets.respond(request, &caller, address).await;
                self.events.post(Event::Poke("reload"));
                let _ = reply.send(response);
            }
            AgentCommand::ShowSettings { reply } => {
                let _ = reply.send(Ok(self.configuration.effective_values().await));
            }
            AgentCommand::ShowProfile { reply } => {
                let profile =
                    crate::checks::read_profile(&self.postgres, &self.configuration, true);
                let _ = reply.send(profile.await.map(|it| serde_json::json!(it)));
            }
            AgentCommand::ShowTransactions { reply } => {
                let old =
                    self.postgres.monitor.old_transactions().await.map(|it| serde_json::json!(it));
                let _ = reply.send(old.ok_or_else(|| "PostgreSQL does not answer".to_owned()));
            }
            AgentCommand::Manual { request, reply } => {
                let answer =
                    log_reasons("switchover or failover", self.change_leader(&request).await);
                self.publish_change(answer.status < 300).await;
                let _ = reply.send(answer);
            }
            AgentCommand::Member { command, reply } => {
                // Without an answer the agent is ending. The API reports that to the client when the reply
                // channel is dropped.
                if let Ok(answer) = self.events.submit(command).await {
                    let _ = reply.send(log_reasons("restart or reinitialize", answer));
                }
            }
            AgentCommand::DeleteSchedule { reply } => {
                let answer = self.delete_schedule().await;
                self.publish_change(answer.status < 300).await;
                let _ = reply.send(answer);
            }
            AgentCommand::FreshStatus { reply } => {
                let requested_at = boottime();
                let by = Deadline(requested_at.plus(OBSERVATION_LIMIT_MS));
                if let Some(observation) = self.postgres.observer.observe_shared(by).await {
                    self.publisher.set_observation(&observation, requested_at);
                    let _ = reply.send(observation);
                }
            }
            AgentCommand::Citus { event, reply } => {
                if let Some(announcements) = &self.citus {
                    let by = Deadline::in_ms(event.wait_ms());
                    announcements.submit(event, by).await;
                }
                let _ = reply.send(());
            }
            AgentCommand::Reload { reply } => {
                let _ = reply.send(());
                self.reload_requests.notify_one();
            }
        }
    }

    /// Shows what a successful command changed in the DCS, before its client gets the answer: the client may
    /// ask this member next.
    async fn publish_change(&self, is_done: bool) {
        if is_done {
            self.publisher.publish_cluster(&*self.ports.dcs).await;
        }
    }

    fn deadline(&self) -> Deadline {
        let timing = self.configuration.settings().timing;
        Deadline(boottime().plus(timing.retry_timeout_ms()))
    }

    /// Returns why it is dangerous to store this document: two primaries would confirm commits after a pause, or the
    /// cluster would stop its writes to follow a source from which no WAL can come.
    async fn find_danger(&self, view: &ClusterView, after: &Map<String, Value>) -> Option<String> {
        let settings = ClusterSettings::of(after);
        let is_primary_cluster = ClusterSettings::stored(view).standby_cluster.is_none()
            && self.configuration.settings().standby_cluster.is_none();
        if !is_primary_cluster || self.configuration.is_forced() {
            return None;
        }
        // Patroni's clients fail over by ending a pause. A synchronous primary confirms nothing once its standbys leave.
        let is_synchronous = settings.is_synchronous_mode_set
            && view.sync.as_ref().is_some_and(|sync| sync.value.leader.is_some())
            && view.status.may_commits_wait();
        if !settings.pause
            && !is_synchronous
            && let Some(primary) = hathi_ha::probe_unmanaged_primary(&self.ports, view).await
        {
            return Some(primary.refusal());
        }
        let (section, remote) =
            (settings.standby_cluster.as_ref()?, self.configuration.remote_primary_of(after)?);
        let why = if let Some(url) = &remote.conn_url {
            // `POST /settings` leads here too, and has no line in the audit log.
            tracing::info!("logging in to {url:?} to check it as the source of a demotion");
            let by = Deadline::in_ms(SOURCE_CHECK_LIMIT_MS);
            self.postgres.check_remote_source(&remote.remote(), &view.members, by).await.err()?
        } else if section.restore_command.is_none() {
            "it has neither a host nor a restore_command".to_owned()
        } else {
            return None;
        };
        Some(format!(
            "writes would stop, and the source in standby_cluster cannot be followed: {why}"
        ))
    }

    /// Returns the objections to the new document that the old one did not cause. `view`: the cluster, whose
    /// members are asked if this one refuses the whole change; `None`: the change is stored in any case.
    ///
    /// # Errors
    /// The refusal: `restapi.strict_config` is on for this node, the change is dangerous, or no member can use any of
    /// it.
    async fn check_change(
        &self,
        how: &str,
        (before, after): (&Map<String, Value>, &Map<String, Value>),
        view: Option<&ClusterView>,
    ) -> Result<Vec<String>, ConfigOutcome> {
        // The write would refuse it too, but only after PostgreSQL's check.
        hathi_dcs::check_config(after, Some(before)).map_err(ConfigOutcome::Unstorable)?;
        if let Some(view) = view
            && let Some(why) = self.find_danger(view, after).await
        {
            tracing::warn!("{how} /config is refused: {why}");
            return Err(ConfigOutcome::Dangerous(why));
        }
        let by = Deadline::in_ms(PARAMETER_CHECK_LIMIT_MS);
        let mut new = self.configuration.check_document(after, by).await;
        if !new.by_agent.is_empty() || !new.by_postgres.is_empty() {
            new = new.without(&self.configuration.check_document(before, by).await);
        }
        let refused = refused_paths(&new.by_postgres);
        let DocumentIssues { by_agent, by_postgres, unchecked } = new;
        let is_strict = self.configuration.is_strict();
        let view = view.filter(|_| !is_strict && !self.configuration.is_forced());
        // Every agent reads a value in the same way, so no member is asked about what this one refuses.
        let unreadable =
            Vec::from_iter(by_agent.iter().filter(|it| it.is_refusal()).map(ToString::to_string));
        if view.is_some() && !unreadable.is_empty() {
            return Err(ConfigOutcome::RefusedByAll(unreadable));
        }
        if let Some(view) = view.filter(|_| is_refused_whole(before, after, &refused)) {
            let settings = self.configuration.settings();
            let others = view.members.iter().filter(|member| member.name != settings.me);
            let by = Deadline::in_ms(MEMBERS_CHECK_LIMIT_MS);
            let requests = others.map(|member| self.peers.refused_paths(&member.data, after, by));
            // A member that does not answer may accept the change.
            let answers = hathi_tasks::join_all(requests).await;
            if answers
                .iter()
                .all(|answer| answer.as_ref().is_some_and(|theirs| refused.is_subset(theirs)))
            {
                let reasons = by_postgres.iter().map(ToString::to_string);
                return Err(ConfigOutcome::RefusedByAll(reasons.collect()));
            }
        }
        let mut all = Vec::from_iter(by_agent.iter().chain(&by_postgres).map(ToString::to_string));
        all.extend(unchecked.filter(|_| before.get("postgresql") != after.get("postgresql")));
        if !all.is_empty() && is_strict {
            return Err(ConfigOutcome::Refused(all));
        }
        for objection in &all {
            tracing::warn!("{how} /config: {objection}");
        }
        Ok(all)
    }

    /// Executes `PATCH /config`.
    async fn patch(&self, patch: &Map<String, Value>, force: bool) -> ConfigOutcome {
        let by = self.deadline();
        let view = match self.ports.dcs.load(Freshness::Latest, by).await {
            Ok(view) => view,
            Err(error) => return ConfigOutcome::Failed(error.to_string()),
        };
        let Some(current) = view.config.clone() else { return ConfigOutcome::Missing };
        let Some(new) = apply_patch(&current.value, patch) else {
            return ConfigOutcome::Stored {
                document: Map::clone(&current.value),
                objections: Vec::new(),
            };
        };
        let cluster = (!force).then_some(&view);
        let objections = match self.check_change("PATCH", (&current.value, &new), cluster).await {
            Ok(objections) => objections,
            Err(refused) => return refused,
        };
        let expect = Expect::Version(current.version);
        match self.ports.dcs.write_config(&new, expect, self.deadline()).await {
            Ok(_) => {
                self.events.post(Event::Poke("PATCH /config"));
                ConfigOutcome::Stored { document: new, objections }
            }
            Err(DcsError::Conflict { .. }) => ConfigOutcome::Conflict,
            Err(error) => self.verify_write(new, objections, &error).await,
        }
    }

    /// Reads `/config` after a failed write: a write without an answer may have taken effect.
    async fn verify_write(
        &self,
        new: Map<String, Value>,
        objections: Vec<String>,
        error: &DcsError,
    ) -> ConfigOutcome {
        match self.ports.dcs.load(Freshness::Latest, self.deadline()).await {
            Ok(view) if view.config.as_ref().is_some_and(|stored| *stored.value == new) => {
                self.events.post(Event::Poke("/config"));
                ConfigOutcome::Stored { document: new, objections }
            }
            Ok(_) => ConfigOutcome::Failed(error.to_string()),
            Err(_) => ConfigOutcome::Failed(format!(
                "{error}; whether /config was written is not known: read it again"
            )),
        }
    }

    /// Executes `PUT /config`.
    async fn put(&self, mut document: Map<String, Value>, force: bool) -> ConfigOutcome {
        let by = self.deadline();
        let view = match self.ports.dcs.load(Freshness::Latest, by).await {
            Ok(view) => view,
            Err(error) => return ConfigOutcome::Failed(error.to_string()),
        };
        let current = view.config.clone().map(|stored| stored.value).unwrap_or_default();
        hathi_ha::carry_over_slots(&current, &mut document);
        if *current == document {
            return ConfigOutcome::Stored { document, objections: Vec::new() };
        }
        let cluster = (!force).then_some(&view);
        let objections = match self.check_change("PUT", (&current, &document), cluster).await {
            Ok(objections) => objections,
            Err(refused) => return refused,
        };
        match self.ports.dcs.write_config(&document, Expect::Anything, self.deadline()).await {
            Ok(_) => {
                self.events.post(Event::Poke("PUT /config"));
                ConfigOutcome::Stored { document, objections }
            }
            Err(error) => self.verify_write(document, objections, &error).await,
        }
    }

    /// Executes a switchover or failover, and waits for its outcome.
    async fn change_leader(
        &self,
        request: &hathi_model::command::SwitchoverRequest,
    ) -> OperatorReply {
        match hathi_ha::submit_switchover(&self.ports, request, self.deadline()).await {
            Err(answer) => answer,
            Ok(old_leader) => {
                self.events.post(Event::Poke("switchover or failover"));
                let loop_wait = u64::from(self.configuration.settings().timing.loop_wait);
                let wait_ms = 2 * loop_wait.max(10) * 1000;
                let by = Deadline(boottime().plus(wait_ms));
                hathi_ha::await_switchover(&self.ports, request, old_leader, by).await
            }
        }
    }

    /// Deletes the scheduled switchover.
    async fn delete_schedule(&self) -> OperatorReply {
        let answer = |status, text: &str| OperatorReply::new(status, text);
        let by = self.deadline();
        let view = match self.ports.dcs.load(Freshness::Latest, by).await {
            Ok(view) => view,
            Err(error) => return answer(503, &format!("the store does not answer: {error}")),
        };
        let scheduled =
            view.pending_failover().filter(|stored| stored.value.scheduled_at.is_some());
        let Some(scheduled) = scheduled else {
            return answer(404, "no switchover is scheduled");
        };
        let expect = Expect::Version(scheduled.version);
        match self.ports.dcs.write_failover(&Failover::default(), expect, by).await {
            Ok(_) => answer(200, "scheduled switchover deleted"),
            Err(DcsError::Conflict { .. }) => {
                answer(409, "another client changed the schedule meanwhile")
            }
            Err(error) => answer(503, &error.to_string()),
        }
    }
}

//! The port to the DCS. Requests and answers travel, get lost and arrive late. The DCS applies a request when
//! it arrives, even if the agent that sent it is dead by then.

use crate::agent::AgentPorts;
use crate::operations::Fault;
use crate::store::RequestSender;
use crate::world::{MS, SECOND, World};
use async_trait::async_trait;
use futures::channel::{mpsc, oneshot};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, Millis, Record, Status,
    Timing, Version,
};

impl AgentPorts {
    /// Sends one request and waits for its answer.
    async fn ask<T: Send + 'static>(
        &self,
        by: Deadline,
        what: &'static str,
        apply: impl FnOnce(&mut World, &RequestSender) -> Result<T, DcsError> + Send + 'static,
    ) -> Result<T, DcsError> {
        let asked = self.local_now();
        let fault = self.world().reach_request(self.process.node, what);
        let is_sent = fault != Some(Fault::Fails);
        let answer = if is_sent { self.attempt(by.0, what, apply).await } else { None };
        match answer.filter(|_| fault != Some(Fault::AnswerLost)) {
            Some(answer) => answer,
            None => {
                self.sleep(by.0).await;
                Err(self.no_answer(what, asked))
            }
        }
    }

    /// Retries within the same deadline, as a backend does with requests that may be applied twice.
    async fn ask_again<T: Send + 'static>(
        &self,
        by: Deadline,
        what: &'static str,
        apply: impl Fn(&mut World, &RequestSender) -> Result<T, DcsError>
        + Clone
        + Send
        + std::marker::Sync
        + 'static,
    ) -> Result<T, DcsError> {
        let asked = self.local_now();
        loop {
            let end = self.local_now().plus(2_000).min(by.0);
            if let Some(answer) = self.attempt(end, what, apply.clone()).await {
                return answer;
            }
            self.sleep(end).await;
            if self.local_now() >= by.0 {
                return Err(self.no_answer(what, asked));
            }
        }
    }

    fn no_answer(&self, what: &'static str, asked: Millis) -> DcsError {
        let tried = self.local_now().since(asked);
        DcsError::unreachable("sim", tried, format!("{what}: no answer"))
    }

    fn heard_from_the_store(&self) {
        let mut world = self.world();
        let now = world.now_us;
        if let Some(agent) = world.agent_mut(self.process) {
            agent.observed.store = now;
        }
    }

    async fn attempt<T: Send + 'static>(
        &self,
        until: Millis,
        what: &'static str,
        apply: impl FnOnce(&mut World, &RequestSender) -> Result<T, DcsError> + Send + 'static,
    ) -> Option<Result<T, DcsError>> {
        let (done, waits) = oneshot::channel();
        self.send(what, done, apply);
        futures::select_biased! {
            answer = waits.fuse() => answer.ok(),
            () = self.sleep(until).fuse() => None,
        }
    }

    fn send<T: Send + 'static>(
        &self,
        what: &'static str,
        done: oneshot::Sender<Result<T, DcsError>>,
        apply: impl FnOnce(&mut World, &RequestSender) -> Result<T, DcsError> + Send + 'static,
    ) {
        let mut world = self.world();
        let process = self.process;
        let node = process.node;
        let Some(agent) = world.agent(process) else { return };
        let request_sender = RequestSender {
            node,
            name: agent.settings.me.clone(),
            session: agent.session,
            ttl_us: agent.settings.timing.ttl_ms() * MS,
        };
        if world.tracing && std::env::var_os("SIM_REQUESTS").is_some() {
            let ms = world.now_us / MS;
            world.trace.push(format!(
                "t={:>3}.{:03} {:>2}  requests {what}",
                ms / 1000,
                ms % 1000,
                request_sender.name
            ));
        }
        let lost = world.store.lose_requests;
        if world.random.percent(lost) {
            world.say(node, 50, |_| format!("NET loses the request {what}"));
            return;
        }
        let slow = world.store.slow_ms;
        let delay = world.random.between(1, 4 + slow) * MS;
        // All requests use one connection, so they arrive in the order in which they were sent.
        let arrives = (world.now_us + delay).max(world.nodes[node].last_request_at);
        let arrives = arrives.max(world.single_faults.store_elects_until);
        world.nodes[node].last_request_at = arrives;
        world.at(arrives, move |world| {
            let slow = world.store.slow_ms;
            let back = world.random.between(1, 4 + slow) * MS;
            if !world.nodes[node].to_store {
                return;
            }
            let answer = if world.store.up {
                apply(world, &request_sender)
            } else if world.store.refuses {
                Err(DcsError::unreachable("sim", 1, "connection refused"))
            } else {
                return;
            };
            let lost = world.store.lose_answers;
            if world.random.percent(lost) {
                world.say(node, 51, |_| format!("NET loses the answer to {what}"));
                return;
            }
            world.after(back, move |world| {
                if !world.nodes[node].from_store {
                    return;
                }
                // A backend shows its own writes at once.
                let (revision, view) = (world.store.revision, world.store.view());
                if answer.is_ok()
                    && let Some(agent) = world.agent_mut(process)
                    && agent.copy.as_ref().is_some_and(|(have, _)| *have < revision)
                {
                    agent.copy = Some((revision, view));
                }
                let _ = done.send(answer);
            });
        });
    }
}

#[async_trait]
impl Dcs for AgentPorts {
    fn kind(&self) -> &'static str {
        "sim"
    }

    fn set_timing(&self, _timing: Timing) {}

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        if freshness == Freshness::Watched {
            let world = self.world();
            if let Some((_, view)) = world.agent(self.process).and_then(|agent| agent.copy.as_ref())
            {
                let view = (**view).clone();
                drop(world);
                self.heard_from_the_store();
                return Ok(view);
            }
        }
        let answer = self
            .ask_again(by, "load", |world, _| {
                world.expire_sessions();
                Ok((*world.store.view()).clone())
            })
            .await;
        self.heard_from_the_store();
        answer
    }

    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        {
            let mut world = self.world();
            world.check_race(self.process);
            let now = world.now_us;
            // A request that has waited for a renewal is like one that the network delays: the DCS is read again after it.
            if world.agent(self.process).is_none_or(|agent| agent.observed.renewed < now) {
                world.check_freshness(self.process, "the race");
            }
            if let Some(agent) = world.agent_mut(self.process) {
                agent.observed.raced = now;
            }
            world.late_call(self.process.node);
        }
        self.ask(by, "acquire", |world, me| world.op_acquire(me)).await
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.ask(by, "take", |world, me| world.op_take(me)).await
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.world().hold_up_a_copy(self.process);
        let result = self.ask_again(by, "renew", |world, me| world.op_renew(me)).await;
        let mut world = self.world();
        let now = world.now_us;
        if let Some(agent) = world.agent_mut(self.process) {
            agent.observed.renewed = now;
        }
        result
    }

    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.ask_again(by, "rewrite", |world, me| world.op_rewrite(me)).await
    }

    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.ask(by, "revoke", move |world, me| world.op_revoke(me, version)).await
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        let status = status.cloned();
        self.ask(by, "release", move |world, me| world.op_release(me, status)).await
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        let unversioned = match record {
            Record::Config(config) => {
                let config = config.clone();
                return self
                    .ask(by, "config", move |world, _| world.op_config(config, expect))
                    .await;
            }
            Record::Operation(value) => {
                let value = value.clone();
                return self
                    .ask(by, "operation", move |world, _| world.op_operation(value, expect))
                    .await;
            }
            Record::Failover(failover) => {
                let failover = failover.clone();
                return self
                    .ask(by, "failover", move |world, _| world.op_failover(failover, expect))
                    .await;
            }
            Record::Sync(sync) => {
                let sync = sync.clone();
                return self
                    .ask(by, "sync", move |world, me| world.op_sync(me, Some(sync), expect))
                    .await;
            }
            Record::Member(data) => {
                let data = data.clone();
                self.ask_again(by, "member", move |world, me| world.op_member(me, data.clone()))
                    .await
            }
            Record::Status(status) => {
                let status = status.clone();
                self.ask_again(by, "status", move |world, me| {
                    world.op_status(me, status.clone(), expect)
                })
                .await
            }
            Record::Failsafe(failsafe) => {
                let failsafe = failsafe.clone();
                self.ask(by, "failsafe", move |world, _| world.op_failsafe(failsafe)).await
            }
            Record::Initialize(value) => {
                let value = value.to_owned();
                self.ask(by, "initialize", move |world, me| {
                    world.say(me.node, 52, |_| {
                        format!("STORE initialize := \"{value}\" ({expect:?})")
                    });
                    world.op_initialize(value, expect)
                })
                .await
            }
            Record::Events(_) => unreachable!("the core writes no events"),
            Record::History(history) => {
                let history = history.clone();
                self.ask(by, "history", move |world, process| {
                    if history.cluster_timeline() < world.store.history.cluster_timeline() {
                        world.check_record_writer(process.node);
                    }
                    world.op_history(&history)
                })
                .await
            }
        };
        unversioned.map(|()| Version(0))
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        self.ask(by, "delete initialize", |world, _| world.op_delete_initialize()).await
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.ask(by, "delete sync", move |world, me| world.op_sync(me, None, expect).map(|_| ()))
            .await
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        self.ask(by, "delete", |world, _| world.op_delete_cluster()).await
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        let (sender, stream) = mpsc::unbounded();
        if let Some(agent) = self.world().agent_mut(self.process) {
            agent.watchers.retain(|watcher| !watcher.is_closed());
            agent.watchers.push(sender);
        }
        stream.boxed()
    }
}

/// Deadline of an operator: later answers are ignored.
pub fn patience(now: Millis) -> Deadline {
    Deadline(now.plus(60 * SECOND / MS))
}

//! The conformance suite of backends/dcs, on one and on three members.

use super::{Group, scope, soon, until};
use crate::client::{ClientConfig, connect};
use crate::state_machine::{Condition, Reply, StateOperation};
use async_trait::async_trait;
use futures::stream::BoxStream;
use hathi_dcs::conformance::{
    Fault, FaultTarget, Harness, Outcome, Requirement, Store, TrafficDirection, Unsupported,
    run_all, run_some, table,
};
use hathi_dcs::{
    Change, ClusterView, Dcs, DcsError, Deadline, Expect, Freshness, Record, Status, Timing,
    Version,
};
use hathi_test_support::stall;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// So many members. The suite's clients are on one of them.
struct Members(usize);

/// Three members, and clients that do through [`connect`] whatever an operator's tool may do.
struct WithTool;

struct Running {
    group: Group,
    /// Index of the member that the suite's clients use.
    home: usize,
    with_tool: bool,
    struck: AtomicUsize,
}

#[async_trait]
impl Harness for Members {
    fn label(&self) -> String {
        format!("raft, {} member(s)", self.0)
    }

    async fn fresh(&self, _needs: Requirement) -> Box<dyn Store> {
        Box::new(Running::start(self.0, false).await)
    }

    fn allowance(&self, from: Instant, to: Instant) -> Duration {
        stall::allowance(from, to)
    }
}

#[async_trait]
impl Harness for WithTool {
    fn label(&self) -> String {
        "raft, 3 member(s), an operator's tool".to_owned()
    }

    async fn fresh(&self, _needs: Requirement) -> Box<dyn Store> {
        Box::new(Running::start(3, true).await)
    }

    fn allowance(&self, from: Instant, to: Instant) -> Duration {
        stall::allowance(from, to)
    }
}

impl Running {
    async fn start(members: usize, with_tool: bool) -> Self {
        stall::observe();
        let group = Group::start(members).await;
        let home = group.follower().await;
        until("the home is in touch", || group.node(home).has_recent_quorum().then_some(())).await;
        Self { group, home, with_tool, struck: AtomicUsize::new(usize::MAX) }
    }

    async fn run(&self, op: StateOperation) -> Reply {
        let work = self.group.threads[self.home]
            .call(soon(), |node, why| async move { node.write(op, soon(), &why).await });
        work.await.expect("a healthy store").1
    }

    async fn victim(&self, target: FaultTarget) -> usize {
        let leader = self.group.leader().await;
        let others = || (0..self.group.threads.len()).filter(|n| *n != self.home);
        let found = match target {
            FaultTarget::Leader => others().find(|n| *n == leader),
            FaultTarget::Follower => others().find(|n| *n != leader),
        };
        found.or_else(|| others().next()).expect("more than one member")
    }

    /// A start waits for the disk. The cases that share this thread measure their deadlines meanwhile.
    fn revive(&self, n: usize) {
        tokio::task::block_in_place(|| self.group.revive(n));
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.group.threads.len()
    }
}

#[async_trait]
impl Store for Running {
    async fn open(&self, me: &str, timing: Timing) -> Arc<dyn Dcs> {
        let member = self.group.store(self.home, me, timing);
        if !self.with_tool {
            return member;
        }
        let addrs = self.group.addrs.clone();
        let config =
            ClientConfig { addrs, credentials: super::passwords(&["geheim"]), socket: None };
        let tool = connect(config, scope()).expect("an address");
        Arc::new(MemberAndTool { member, tool })
    }

    fn members(&self) -> usize {
        self.group.threads.len()
    }

    fn slack_ms(&self) -> u64 {
        500
    }

    async fn raw(&self, key: &str) -> Result<Option<Vec<u8>>, Unsupported> {
        let key = format!("/c/{key}");
        let thread = &self.group.threads[self.home];
        let work = thread.call(soon(), |node, why| async move {
            node.catch_up(soon(), &why).await;
            let copy = node.state.copy();
            copy.machine.keys.get(&key).map(|entry| entry.value.clone().into_bytes())
        });
        Ok(work.await.expect("a healthy store"))
    }

    async fn put_raw(&self, key: &str, value: &str) -> Outcome {
        let key = format!("/c/{key}");
        self.run(StateOperation::Put {
            key,
            value: value.to_owned(),
            cond: Condition::Any,
            lease: None,
        })
        .await;
        Ok(())
    }

    async fn inflict(&self, fault: Fault) -> Outcome {
        match fault {
            Fault::PauseAll => {
                for n in self.all() {
                    self.group.pause(n).await;
                }
            }
            Fault::ResumeAll => self.group.resume_all(),
            Fault::PauseOne(target) => {
                let victim = self.victim(target).await;
                self.group.pause(victim).await;
            }
            Fault::KillOne(target) => {
                let victim = self.victim(target).await;
                self.struck.store(victim, Ordering::SeqCst);
                self.group.kill(victim).await;
            }
            Fault::CutOne(target, way) => {
                let victim = self.victim(target).await;
                match way {
                    TrafficDirection::Requests => {
                        for n in self.all().filter(|n| *n != victim) {
                            let network = &self.group.node(n).network;
                            network.cut_to(&self.group.addrs[victim], true);
                        }
                    }
                    // Only requests can be cut here, so those that the member itself sends are cut.
                    TrafficDirection::Answers => self.group.node(victim).network.cut(true),
                }
            }
            Fault::SlowOne(target, ms) => {
                let victim = self.victim(target).await;
                for n in self.all().filter(|n| *n != victim) {
                    self.group.node(n).network.late_from(&self.group.addrs[victim], ms);
                }
            }
            Fault::RestoreOne => {
                self.group.resume_all();
                for node in self.all().filter_map(|n| self.group.threads[n].node().ok()) {
                    node.network.cut(false);
                    for addr in &self.group.addrs {
                        node.network.late_from(addr, 0);
                    }
                }
                let struck = self.struck.load(Ordering::SeqCst);
                if struck < self.group.threads.len() {
                    self.revive(struck);
                }
                self.group.leader().await;
            }
            Fault::KillMajority => {
                for n in self.all().filter(|n| *n != self.home || self.members() == 1) {
                    self.group.kill(n).await;
                }
            }
            Fault::KillAll => {
                for n in self.all() {
                    self.group.kill(n).await;
                }
            }
            Fault::StartAll => {
                for n in self.all() {
                    self.revive(n);
                }
                self.group.leader().await;
                self.run(StateOperation::Nothing).await;
            }
            Fault::LoseLease(owner) => {
                self.run(StateOperation::Revoke { owner }).await;
            }
            Fault::HoldAnswers => self.group.hold_answers(self.home, true),
            Fault::ReleaseAnswers => self.group.hold_answers(self.home, false),
            Fault::HoldRequests => self.group.hold_requests(self.home, true),
            Fault::ReleaseRequests => self.group.hold_requests(self.home, false),
            Fault::SlowAnswers(ms) => self.group.slow_answers(self.home, ms),
            Fault::Forbid | Fault::Permit => {
                return Err(Unsupported("its password is for all, and is read at start"));
            }
            Fault::CutAnswer(pass) => self.group.cut_after(self.home, pass),
            Fault::Compact => {
                for n in self.all() {
                    let node = self.group.node(n);
                    node.engine.trigger().snapshot().await.expect("it runs");
                    until("a snapshot", || {
                        let metrics = node.engine.metrics();
                        let snapshot = metrics.borrow().snapshot;
                        snapshot.map(|at| at.index)
                    })
                    .await;
                    let upto = node.engine.metrics().borrow().snapshot.map_or(0, |at| at.index);
                    node.engine.trigger().purge_log(upto).await.expect("it runs");
                }
                self.group.kill(self.home).await;
                self.revive(self.home);
                self.group.leader().await;
                self.run(StateOperation::Nothing).await;
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_conforms() {
    // The only member's copy is the store itself, so it cannot be behind.
    let alone = |name: &str| name != "watching::a_silent_watch_is_not_trusted";
    run_some(Arc::new(Members(1)), alone).await;
}

/// A quorum, forwarding and elections lie between a call and its answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_conform() {
    table::check("raft", &run_all(Arc::new(Members(3))).await);
}

/// The records, and every fault of the members, as an operator's tool sees them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tool_conforms() {
    let fits = |name: &str| {
        let of_members = [
            "records::a_member_record_lives_on_the_lease",
            "outage::a_pause_past_the_ttl_makes_no_second_owner",
        ];
        let of_tools = ["records::", "outage::", "faults::one_"];
        of_tools.iter().any(|start| name.starts_with(start)) && !of_members.contains(&name)
    };
    run_some(Arc::new(WithTool), fits).await;
}

/// A member's client for what only an agent does, and for the watch; a tool's client for all the rest.
struct MemberAndTool {
    member: Arc<dyn Dcs>,
    tool: Arc<dyn Dcs>,
}

#[async_trait]
impl Dcs for MemberAndTool {
    fn kind(&self) -> &'static str {
        self.tool.kind()
    }

    fn set_timing(&self, timing: Timing) {
        self.member.set_timing(timing);
    }

    async fn load(&self, freshness: Freshness, by: Deadline) -> Result<ClusterView, DcsError> {
        self.tool.load(freshness, by).await
    }

    async fn acquire_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.member.acquire_leader(by).await
    }

    async fn take_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.member.take_leader(by).await
    }

    async fn renew_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.member.renew_leader(by).await
    }

    async fn rewrite_leader(&self, by: Deadline) -> Result<(), DcsError> {
        self.member.rewrite_leader(by).await
    }

    async fn revoke_leader(&self, version: Version, by: Deadline) -> Result<(), DcsError> {
        self.member.revoke_leader(version, by).await
    }

    async fn release_leader(&self, status: Option<&Status>, by: Deadline) -> Result<(), DcsError> {
        self.member.release_leader(status, by).await
    }

    async fn write(
        &self,
        record: Record<'_>,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        match record {
            Record::Member(_) | Record::Status(_) | Record::Failsafe(_) => {
                self.member.write(record, expect, by).await
            }
            _ => self.tool.write(record, expect, by).await,
        }
    }

    async fn delete_initialize(&self, by: Deadline) -> Result<(), DcsError> {
        self.tool.delete_initialize(by).await
    }

    async fn delete_sync(&self, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.tool.delete_sync(expect, by).await
    }

    async fn delete_cluster(&self, by: Deadline) -> Result<(), DcsError> {
        self.tool.delete_cluster(by).await
    }

    fn watch(&self) -> BoxStream<'static, Change> {
        self.member.watch()
    }
}

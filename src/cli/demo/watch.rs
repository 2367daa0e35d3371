//! Reads the state of the cluster a few times a second through the agents' REST API, and turns
//! changes into events with a time.

use crate::cli::demo::cluster_status::{ClusterStatus, MemberStatus, update_from_cluster};
use crate::cli::demo::layout::{ClusterLayout, NodePlan};
use crate::cli::demo::supervisor::Supervisor;
use crate::cli::demo::writer::{self, WriterStatus};
use hathi_dcs::Deadline;
use hathi_model::event_log::ClusterEvent;
use hathi_rest::client::{ClientSettings, HttpClient};
use hathi_rest::cluster::ClusterDocument;
use hathi_rest::status::StatusDocument;
use hathi_tasks::join_all;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Time between two observations.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit in milliseconds for an answer: an agent on the same machine is faster.
const RESPONSE_LIMIT_MS: u64 = 800;
/// Number of missed answers in a row after which an agent counts as silent.
const MAX_MISSED_ANSWERS: u32 = 4;
const TIME_FORMAT: &str = "%H:%M:%S";

/// One line of history: the wall clock, and what happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEvent {
    pub at: String,
    pub what: String,
}

/// Observes the cluster, and keeps the last state.
pub struct ClusterWatch {
    nodes: Vec<NodePlan>,
    client: HttpClient,
    pub status: ClusterStatus,
    /// Number of observations in a row that each agent did not answer.
    missed_responses: Vec<u32>,
    writer: Option<tokio::sync::watch::Receiver<WriterStatus>>,
    /// What the client behind HAProxy has seen, if there is one.
    pub writer_status: WriterStatus,
    /// True if fast failover is armed. Otherwise a failure costs the lease, and a hang five minutes.
    pub is_armed: bool,
    /// The cluster's own entries on its interruptions, the newest first.
    pub interruptions: Vec<HistoryEvent>,
}

impl ClusterWatch {
    pub fn new(layout: &ClusterLayout) -> anyhow::Result<Self> {
        let client = HttpClient::new(&ClientSettings::default())?.with_kept_connections();
        Ok(Self {
            nodes: layout.nodes.clone(),
            client,
            status: ClusterStatus::default(),
            missed_responses: vec![0; layout.nodes.len()],
            writer: layout.balancer.as_ref().map(|balancer| writer::start(layout, balancer.port)),
            writer_status: WriterStatus::default(),
            is_armed: false,
            interruptions: Vec::new(),
        })
    }

    /// Restarts agents if necessary, asks all of them for their state, and returns what changed.
    pub async fn observe(&mut self, supervisor: &mut Supervisor) -> Vec<HistoryEvent> {
        let mut events = supervisor.restart_ended();
        let (this, nodes) = (&*self, self.nodes.clone());
        let requests = nodes.iter().map(|n| async move {
            let (status, cluster) = tokio::join!(
                this.get_json::<StatusDocument>(n, "/patroni"),
                this.get_json::<ClusterDocument>(n, "/cluster?slots=true")
            );
            (n, status, cluster)
        });
        let responses = join_all(requests).await;
        // The leader's own view is the newest: its status is written last.
        let cluster = responses
            .iter()
            .filter_map(|(_, status, cluster)| Some((status.as_ref()?, cluster.as_ref()?)))
            .max_by_key(|(status, _)| status.role == "primary")
            .map(|(_, cluster)| cluster.clone());
        let fast_failover = cluster.as_ref().and_then(|it| it.fast_failover.as_ref());
        let is_armed = fast_failover.is_some_and(|it| it.obstacle.is_none());
        let mut members = Vec::new();
        for (i, (node, status, _)) in responses.iter().enumerate() {
            let mut member = MemberStatus {
                name: node.name.clone(),
                agent: supervisor.pid(&node.name),
                postmaster: node.postmaster(),
                ..MemberStatus::default()
            };
            self.missed_responses[i] =
                if status.is_some() { 0 } else { self.missed_responses[i].saturating_add(1) };
            if let (Some(status), Some(cluster)) = (status, &cluster) {
                member.timeline = status.timeline.flatten().map(u64::from);
                update_from_cluster(&mut member, cluster);
            } else if self.missed_responses[i] < MAX_MISSED_ANSWERS
                && let Some(last) = self.status.members.get(i)
            {
                let (agent, postmaster) = (member.agent, member.postmaster);
                member = MemberStatus { agent, postmaster, ..last.clone() };
            } else if let Some(cluster) = &cluster {
                // The agent does not answer, but the others still know whether it holds the lock.
                update_from_cluster(&mut member, cluster);
                member.state.clear();
                member.lag = None;
            }
            members.push(member);
        }
        let now = ClusterStatus { members };
        events.extend(now.changes_since(&self.status));
        (self.status, self.is_armed) = (now, is_armed);
        if let Some(interruptions) = self.read_interruptions().await {
            self.interruptions = interruptions;
        }
        if let Some(writer) = &self.writer {
            let before = std::mem::replace(&mut self.writer_status, writer.borrow().clone());
            events.extend(
                (before.event != self.writer_status.event)
                    .then(|| self.writer_status.event.clone()),
            );
        }
        let at = chrono::Local::now().format(TIME_FORMAT).to_string();
        events.into_iter().map(|what| HistoryEvent { at: at.clone(), what }).collect()
    }

    /// Returns the plan of the node that leads.
    pub fn leader(&self) -> Option<&NodePlan> {
        let name = &self.status.leader()?.name;
        self.nodes.iter().find(|node| node.name == *name)
    }

    async fn read_interruptions(&self) -> Option<Vec<HistoryEvent>> {
        let answering = self.missed_responses.iter().position(|missed| *missed == 0)?;
        let all: Vec<ClusterEvent> = self.get_json(&self.nodes[answering], "/event-log").await?;
        let line = |event: &ClusterEvent| HistoryEvent {
            at: event.at.with_timezone(&chrono::Local).format(TIME_FORMAT).to_string(),
            what: event.text(),
        };
        Some(all.iter().rev().filter(|event| event.stops_writes).map(line).collect())
    }

    async fn get_json<T: DeserializeOwned>(&self, node: &NodePlan, path: &str) -> Option<T> {
        let url = format!("http://127.0.0.1:{}{path}", node.rest_port);
        let answer = self.client.get(&url, Deadline::in_ms(RESPONSE_LIMIT_MS)).await.ok()?;
        serde_json::from_slice(&answer.body).ok()
    }
}

//! Tells the agent who has asked for a change, for the cluster's list of events.

use crate::routes::write_request::JsonObject;
use chrono::{DateTime, TimeDelta, Utc};
use hathi_dcs::{MemberName, timestamp};
use hathi_model::event_log::{ClusterEvent, EventKind};
use http::Method;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Notes that wait for the agent. Further ones are dropped.
const MAX_NOTES: usize = 32;

/// The requests that have succeeded, and that the agent has not taken yet.
#[derive(Debug, Default)]
pub struct Requests {
    notes: Mutex<Vec<ClusterEvent>>,
    added: Notify,
}

impl Requests {
    /// Returns the note of a request that begins now at the member `me`; `None`: it causes no event.
    pub(crate) fn begin(
        (method, endpoint): (&Method, &str),
        body: &JsonObject,
        me: &MemberName,
        who: String,
    ) -> Option<ClusterEvent> {
        let (kind, member) = match endpoint {
            _ if method == Method::DELETE => return None,
            "config" => (EventKind::Configuration, None),
            "failover" if !body.contains_key("leader") => (EventKind::Failover, None),
            "switchover" | "failover" => (EventKind::Switchover, None),
            "restart" => (EventKind::Restart, Some(me.clone())),
            "reinitialize" => (EventKind::Member, Some(me.clone())),
            _ => return None,
        };
        let schedule = body.get("scheduled_at").or(body.get("schedule"));
        let schedule =
            schedule.and_then(|at| DateTime::from_timestamp(timestamp::epoch(at.as_str()?)?.0, 0));
        // A scheduled stop is prepared first, with a checkpoint.
        let (at, wait) =
            schedule.map_or((Utc::now(), TimeDelta::zero()), |at| (at, TimeDelta::minutes(5)));
        Some(ClusterEvent { member, ..ClusterEvent::request(at, kind, who, wait) })
    }

    /// Keeps the note of a request that has succeeded now.
    pub(crate) fn end(&self, note: ClusterEvent) {
        let mut notes = self.notes.lock();
        notes.truncate(MAX_NOTES - 1);
        notes.push(ClusterEvent { ended_at: note.ended_at.max(Some(Utc::now())), ..note });
        self.added.notify_one();
    }

    /// Waits for notes, and takes them.
    pub async fn take(&self) -> Vec<ClusterEvent> {
        self.added.notified().await;
        std::mem::take(&mut *self.notes.lock())
    }
}

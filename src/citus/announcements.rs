//! The queues from the REST API and from the monitor to the router of each group.

use hathi_dcs::{CitusGroup, Deadline};
use hathi_rest::citus::{CitusEvent, CitusEventKind};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc, oneshot};

/// The number of requests that may wait for one group. A switchover has three.
const QUEUE_LENGTH: usize = 16;

/// An event, and a channel that is dropped when the event has been handled. `None` only asks for a read of the DCS.
pub(crate) type Request = Option<(CitusEvent, oneshot::Sender<()>)>;

/// Takes the events that the workers send to the coordinator.
#[derive(Clone, Default)]
pub struct Announcements {
    /// Empty unless this member is the coordinator's primary. Only a group that the DCS has shown has a queue.
    queues: Arc<Mutex<BTreeMap<CitusGroup, mpsc::Sender<Request>>>>,
    promotion: Arc<Notify>,
}

impl Announcements {
    /// Returns when the event has been handled or discarded, or at `by`. It returns at once unless this member is the
    /// coordinator's primary. An event that is in the queue at `by` is still handled.
    pub async fn submit(&self, event: CitusEvent, by: Deadline) {
        if event.kind == CitusEventKind::AfterPromote {
            // The group may be new.
            self.promotion.notify_one();
        }
        let queue = self.queues.lock().get(&event.group).cloned();
        let Some(queue) = queue.filter(|_| !event.group.is_coordinator()) else { return };
        let (done, handled) = oneshot::channel();
        if queue.try_send(Some((event, done))).is_ok() {
            let _ = tokio::time::timeout(by.left(), handled).await;
        }
    }

    /// Makes the queue of this group; `None` if it has one already.
    pub(crate) fn open(&self, group: CitusGroup) -> Option<mpsc::Receiver<Request>> {
        let mut queues = self.queues.lock();
        if queues.get(&group).is_some_and(|queue| !queue.is_closed()) {
            return None;
        }
        let (queue, requests) = mpsc::channel(QUEUE_LENGTH);
        queues.insert(group, queue);
        Some(requests)
    }

    /// Removes all queues.
    pub(crate) fn close(&self) {
        self.queues.lock().clear();
    }

    /// Asks the router of this group to read the DCS, unless a request waits already.
    pub(crate) fn prompt(&self, group: CitusGroup) {
        let queues = self.queues.lock();
        if let Some(queue) = queues.get(&group).filter(|queue| queue.capacity() == QUEUE_LENGTH) {
            let _ = queue.try_send(None);
        }
    }

    /// Returns when a worker has announced a promotion since the last call.
    pub(crate) async fn wait_for_promotion(&self) {
        self.promotion.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pause::tests::event;
    use std::pin::pin;
    use std::task::{Context, Waker};

    fn is_ready(future: impl Future) -> bool {
        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[tokio::test]
    async fn a_sender_waits_only_for_an_event_in_a_queue() {
        let announcements = Announcements::default();
        let submit = |group| {
            let event = CitusEvent { group, ..event(CitusEventKind::BeforeDemote, "a") };
            announcements.submit(event, Deadline::in_ms(600_000))
        };
        let (coordinator, worker) = (CitusGroup::COORDINATOR, CitusGroup(1));
        assert!(is_ready(submit(worker)), "this member is not the coordinator's primary");

        let _own = announcements.open(coordinator).unwrap();
        let mut requests = announcements.open(worker).unwrap();
        assert!(announcements.open(worker).is_none());
        assert!(is_ready(submit(coordinator)) && is_ready(submit(CitusGroup(2))));

        let mut waiting = pin!(submit(worker));
        assert!(!is_ready(&mut waiting));
        let request = requests.try_recv().unwrap();
        assert!(!is_ready(&mut waiting), "the event is being handled");
        drop(request);
        assert!(is_ready(&mut waiting));

        announcements.prompt(worker);
        announcements.prompt(worker);
        let queued = (0..2 * QUEUE_LENGTH).filter(|_| !is_ready(submit(worker))).count();
        assert_eq!(queued, QUEUE_LENGTH - 1);
    }
}

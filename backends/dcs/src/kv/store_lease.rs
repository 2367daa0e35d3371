//! The single lease or session of this process. It carries the leader key and this member's record.

use crate::{DcsError, Deadline, Millis, Timing, boottime};
use parking_lot::Mutex;

struct LeaseState<Id> {
    timing: Timing,
    /// The lease, and the time at which its last confirmed creation or renewal was sent.
    current: Option<(Id, Millis)>,
}

/// The lease of this process. `Id` is the type of the store's lease identifiers.
pub struct StoreLease<Id> {
    state: Mutex<LeaseState<Id>>,
    /// Held while a lease is created: two calls that find no lease must not create two.
    creation_lock: tokio::sync::Mutex<()>,
}

impl<Id: Clone + PartialEq> StoreLease<Id> {
    /// Holds no lease yet.
    pub fn new(timing: Timing) -> Self {
        let state = Mutex::new(LeaseState { timing, current: None });
        Self { state, creation_lock: tokio::sync::Mutex::new(()) }
    }

    /// The timing in force.
    pub fn timing(&self) -> Timing {
        self.state.lock().timing
    }

    /// Changes the timing. A new ttl needs a new lease; the old one expires by itself.
    pub fn set_timing(&self, timing: Timing) {
        let mut state = self.state.lock();
        if state.timing.ttl != timing.ttl {
            state.current = None;
        }
        state.timing = timing;
    }

    /// Drops this lease because the DCS reports that it is gone.
    pub fn forget(&self, id: &Id) {
        let mut state = self.state.lock();
        if state.current.as_ref().is_some_and(|(current, _)| current == id) {
            state.current = None;
        }
    }

    /// The lease, if there is one.
    pub fn current(&self) -> Option<Id> {
        self.state.lock().current.as_ref().map(|(id, _)| id.clone())
    }

    /// The lease, and the time at which its last confirmed creation or renewal was sent.
    pub fn current_with_renewal_time(&self) -> Option<(Id, Millis)> {
        self.state.lock().current.clone()
    }

    /// The lease, if it was renewed less than about one loop_wait ago. The limit is nine tenths of
    /// loop_wait, so that an HA loop with one cycle per loop_wait renews the lease in each cycle
    /// and never skips one.
    pub fn recently_renewed(&self) -> Option<Id> {
        let state = self.state.lock();
        let fresh_ms = state.timing.loop_wait_ms() * 9 / 10;
        let current = state.current.as_ref();
        current
            .filter(|(_, renewed_at)| boottime().since(*renewed_at) < fresh_ms)
            .map(|(id, _)| id.clone())
    }

    /// Notes that the request sent at `sent_at` renewed this lease.
    pub fn record_renewal(&self, id: &Id, sent_at: Millis) {
        let mut state = self.state.lock();
        if let Some((current, renewed_at)) = &mut state.current
            && current == id
        {
            *renewed_at = (*renewed_at).max(sent_at);
        }
    }

    /// Waits for the right to create a lease. The caller must then check again whether there is
    /// one.
    ///
    /// # Errors
    /// `Unreachable`: another call was creating a lease all the time.
    pub async fn lock_for_creation(
        &self,
        store: &str,
        by: Deadline,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, DcsError> {
        let creation_lock = tokio::time::timeout(by.left(), self.creation_lock.lock()).await;
        creation_lock.map_err(|_elapsed| {
            DcsError::unreachable(store, 0, "waited for another call's lease or session")
        })
    }

    /// Takes a new lease that was created for this ttl (in seconds) by a request sent at `sent_at`.
    /// False if the ttl has changed meanwhile; the new lease then expires by itself.
    pub fn adopt(&self, id: Id, ttl: u32, sent_at: Millis) -> bool {
        let mut state = self.state.lock();
        let is_same_ttl = state.timing.ttl == ttl;
        if is_same_ttl {
            state.current = Some((id, sent_at));
        }
        is_same_ttl
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_kept_until_the_ttl_changes() {
        let timing = Timing { ttl: 30, loop_wait: 10, retry_timeout: 10 };
        let lease = StoreLease::new(timing);
        assert!(!lease.adopt(6, 20, boottime()), "made for another ttl");
        assert!(lease.adopt(7, 30, boottime()));
        lease.set_timing(Timing { loop_wait: 5, ..timing });
        assert_eq!((lease.current(), lease.recently_renewed()), (Some(7), Some(7)));
        assert!(lease.adopt(7, 30, boottime().minus(4_600)));
        assert_eq!((lease.current(), lease.recently_renewed()), (Some(7), None));
        assert!(
            lease
                .current_with_renewal_time()
                .is_some_and(|(id, renewed_at)| id == 7 && boottime().since(renewed_at) >= 4_600)
        );
        lease.record_renewal(&8, boottime());
        assert_eq!(lease.recently_renewed(), None, "another lease's answer");
        lease.record_renewal(&7, boottime());
        assert_eq!(lease.recently_renewed(), Some(7));
        lease.forget(&8);
        assert_eq!(lease.current(), Some(7));
        lease.set_timing(Timing { ttl: 20, ..timing });
        assert_eq!(lease.current(), None);
    }
}

//! The lease of a recorded cycle. The keeper may renew the real lease during the cycle, so each
//! read of it is recorded like the answer of a port.

use crate::lease::{Lease, LeaseAnswers, LockStatus};
use crate::recording::call_log::CallLog;
use futures::FutureExt;
use futures::future::BoxFuture;
use hathi_dcs::{DcsError, Deadline, Millis, Status};
use hathi_model::ports::Ports;
use std::sync::Arc;

/// Answers in place of a [`Lease`]. While recording it asks the real lease and records the answer;
/// in a replay it returns the recorded answer.
pub struct RecordedLease {
    call_log: Arc<CallLog>,
    /// The real lease, with the real ports: an operation on the leader lock is one recorded answer.
    real: Option<(Arc<Lease>, Ports)>,
}

impl std::fmt::Debug for RecordedLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordedLease").finish_non_exhaustive()
    }
}

impl RecordedLease {
    pub(in crate::recording) fn new(
        call_log: Arc<CallLog>,
        real: Option<(Arc<Lease>, Ports)>,
    ) -> Self {
        Self { call_log, real }
    }
}

impl LeaseAnswers for RecordedLease {
    fn until(&self, now: Millis) -> Option<Millis> {
        let real = self.real.as_ref().map(|(lease, _)| lease.until(now));
        self.call_log.log_query("lease.until", now, real, || None)
    }

    fn verdict(&self) -> LockStatus {
        let real = self.real.as_ref().map(|(lease, _)| lease.verdict());
        self.call_log.log_query("lease.verdict", (), real, || LockStatus::None)
    }

    fn is_released(&self) -> bool {
        let real = self.real.as_ref().map(|(lease, _)| lease.is_released());
        self.call_log.log_query("lease.is_released", (), real, || false)
    }

    fn acquire(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>> {
        let real = self.real.as_ref().map(|(lease, ports)| lease.acquire(ports, by).boxed());
        self.call_log.log_async_call("lease.acquire", by, real).boxed()
    }

    fn take(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>> {
        let real = self.real.as_ref().map(|(lease, ports)| lease.take(ports, by).boxed());
        self.call_log.log_async_call("lease.take", by, real).boxed()
    }

    fn renew(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>> {
        let real = self.real.as_ref().map(|(lease, ports)| lease.renew(ports, by).boxed());
        self.call_log.log_async_call("lease.renew", by, real).boxed()
    }

    fn rewrite(&self, by: Deadline) -> BoxFuture<'_, Result<(), DcsError>> {
        let real = self.real.as_ref().map(|(lease, ports)| lease.rewrite(ports, by).boxed());
        self.call_log.log_async_call("lease.rewrite", by, real).boxed()
    }

    fn release<'a>(
        &'a self,
        status: Option<&'a Status>,
        by: Deadline,
    ) -> BoxFuture<'a, Result<(), DcsError>> {
        let real =
            self.real.as_ref().map(|(lease, ports)| lease.release(ports, status, by).boxed());
        self.call_log.log_async_call("lease.release", (status, by), real).boxed()
    }

    /// The request that follows is in the recording.
    fn note_failsafe_request(&self) {
        if let Some((lease, _)) = &self.real {
            lease.note_failsafe_request();
        }
    }

    fn extend_by_failsafe(&self, sent: Millis) -> bool {
        let real = self.real.as_ref().map(|(lease, ports)| lease.extend_by_failsafe(ports, sent));
        self.call_log.log_query("lease.extend_by_failsafe", sent, real, || false)
    }

    fn failsafe_until(&self, now: Millis) -> Option<Millis> {
        let real = self.real.as_ref().map(|(lease, _)| lease.failsafe_until(now));
        self.call_log.log_query("lease.failsafe_until", now, real, || None)
    }

    fn guarded_until(&self, now: Millis) -> Option<Millis> {
        let real = self.real.as_ref().map(|(lease, _)| lease.guarded_until(now));
        self.call_log.log_query("lease.guarded_until", now, real, || None)
    }

    fn shorten(&self) {
        self.call_log.log_effect("lease.shorten", ());
        if let Some((lease, ports)) = &self.real {
            lease.shorten(ports);
        }
    }

    fn end_locally(&self) {
        self.call_log.log_effect("lease.end_locally", ());
        if let Some((lease, _)) = &self.real {
            lease.end_locally();
        }
    }

    fn disable_fencing(&self, yes: bool) {
        self.call_log.log_effect("lease.disable_fencing", yes);
        if let Some((lease, ports)) = &self.real {
            lease.disable_fencing(ports, yes);
        }
    }

    fn close(&self) {
        if let Some((lease, _)) = &self.real {
            lease.close();
        }
    }

    fn cycle_done(&self, now: Millis) {
        if let Some((lease, _)) = &self.real {
            lease.cycle_done(now);
        }
    }
}

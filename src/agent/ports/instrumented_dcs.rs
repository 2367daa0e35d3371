//! Wraps a DCS client: counts its calls, their duration and their errors, and logs what the DCS
//! answered about the leader lock.

use crate::ports::dcs_failures::DcsFailures;
use hathi_api::AgentMetrics;
use hathi_dcs::middleware::{self, DcsMiddleware};
use hathi_dcs::{Dcs, DcsError, Deadline};
use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Middleware that measures each call of a DCS client.
pub struct InstrumentedDcs {
    /// The kind of DCS, for the log.
    store: &'static str,
    agent_metrics: Arc<AgentMetrics>,
    failures: Arc<DcsFailures>,
    has_answered: AtomicBool,
    /// The last call about the leader lock, and its outcome.
    logged: Mutex<Option<(&'static str, &'static str)>>,
}

impl InstrumentedDcs {
    /// Wraps `store`, and records its calls in `agent_metrics` and `failures`.
    pub fn of(
        store: Arc<dyn Dcs>,
        agent_metrics: Arc<AgentMetrics>,
        failures: Arc<DcsFailures>,
    ) -> Arc<dyn Dcs> {
        middleware::with(
            Self {
                store: store.kind(),
                agent_metrics,
                failures,
                has_answered: AtomicBool::new(false),
                logged: Mutex::default(),
            },
            store,
        )
    }
}

impl DcsMiddleware for InstrumentedDcs {
    async fn call<T: Send>(
        &self,
        operation: &'static str,
        _by: Deadline,
        work: impl Future<Output = Result<T, DcsError>> + Send,
    ) -> Result<T, DcsError> {
        let began = Instant::now();
        let outcome = work.await;
        let took_ms = began.elapsed().as_millis();
        tracing::debug!(target: "hathi::step", "store: {operation} took {took_ms} ms");
        // The wait for a DCS that is still being formed says nothing about its speed.
        let had_answered = self.has_answered.fetch_or(outcome.is_ok(), Ordering::Relaxed);
        let took = if had_answered { began.elapsed() } else { Duration::ZERO };
        self.agent_metrics.record_dcs_request(operation, outcome.as_ref().err().map(kind), took);
        self.failures.record_outcome(operation, outcome.as_ref().err(), hathi_dcs::boottime());
        outcome
    }

    /// Logs the outcome, too: always at debug level, and as a sentence if it differs from the last one.
    async fn verdict(
        &self,
        operation: &'static str,
        by: Deadline,
        work: impl Future<Output = Result<(), DcsError>> + Send,
    ) -> Result<(), DcsError> {
        let began = Instant::now();
        let outcome = self.call(operation, by, work).await;
        let took_ms = began.elapsed().as_millis();
        let (verdict, why) = match &outcome {
            Ok(()) => ("done", None),
            Err(error) => (kind(error), Some(tracing::field::display(error))),
        };
        let store = self.store;
        let now = Some((operation, verdict));
        let before = {
            let mut logged = self.logged.lock();
            std::mem::replace(&mut *logged, now)
        };
        tracing::debug!(store, operation, verdict, took_ms, why, "request for the leader lock");
        match &outcome {
            _ if before == now => {}
            Ok(()) => tracing::info!("leader lock: {operation} took {took_ms} ms"),
            Err(error) => tracing::info!("leader lock: {operation}, after {took_ms} ms: {error}"),
        }
        outcome
    }
}

fn kind(error: &DcsError) -> &'static str {
    match error {
        DcsError::NotOwner { .. } => "not owner",
        DcsError::Conflict { .. } => "conflict",
        DcsError::Unreachable { .. } => "unreachable",
        DcsError::Refused { .. } => "refused",
        DcsError::NotRetriable { .. } => "not retriable",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Expect, MemberName, Scope, Status, Timing};
    use std::io::Write;

    /// Collects the log lines.
    #[derive(Clone, Default)]
    struct DcsLog(Arc<Mutex<Vec<u8>>>);

    impl Write for DcsLog {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl DcsLog {
        /// Returns the lines about the lock since the last call.
        fn taken(&self) -> Vec<String> {
            let text = String::from_utf8(std::mem::take(&mut *self.0.lock())).unwrap();
            text.lines().filter(|line| line.contains("leader lock: ")).map(str::to_owned).collect()
        }
    }

    /// Each outcome of a call about the leader lock is one line with the call, the outcome and the duration; a repeated
    /// outcome is not logged again.
    #[tokio::test]
    async fn an_outcome_is_logged_once() {
        let lines = DcsLog::default();
        let writer = lines.clone();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        let _said = tracing::subscriber::set_default(subscriber.finish());
        let dir = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let config = hathi_raft::RaftConfig::new(address, dir.path());
        let scope = Scope::new("service", "batman");
        let (me, timing) = (MemberName::from("a"), Timing::default());
        let store = hathi_raft::RaftStore::start(config, scope, me, timing).await.unwrap();
        let dcs = InstrumentedDcs::of(store.clone(), Arc::default(), Arc::default());
        let by = || Deadline::in_ms(20_000);
        dcs.acquire_leader(by()).await.unwrap();
        let logged = lines.taken();
        assert_eq!(logged.len(), 1, "{logged:?}");
        assert!(logged[0].contains("acquire leader took "), "{}", logged[0]);
        for _ in 0..3 {
            dcs.renew_leader(by()).await.unwrap();
        }
        assert_eq!(lines.taken().len(), 1, "the first renewal is new, the others are not");
        dcs.write_status(&Status::default(), Expect::Anything, by()).await.unwrap();
        assert!(lines.taken().is_empty(), "no verdict on the lock");
        dcs.release_leader(None, by()).await.unwrap();
        dcs.release_leader(None, by()).await.unwrap_err();
        let logged = lines.taken();
        assert_eq!(logged.len(), 2, "{logged:?}");
        assert!(logged[1].contains("release leader, after "), "{}", logged[1]);
        assert!(logged[1].contains("does not own the leader lock"), "{}", logged[1]);
        store.shutdown().await;
    }
}

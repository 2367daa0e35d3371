//! Bounds the logins that a server has not answered, and for which no caller waits any more.
//!
//! A login that waits for a lock on a system catalog has no time limit, and does not notice that its client is gone. It keeps
//! one of the server's connections until the lock is released, which on a standby may take until its promotion. So a login
//! that is given up goes on in the background, and further logins wait for its end.

use crate::session::ConnectTarget;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The number of abandoned logins of one kind at which further ones wait.
const LIMIT: usize = 2;
/// One more is allowed when the oldest has this age, and again whenever its age has grown fourfold. Then a login that hangs
/// for a reason of its own keeps no later one from a server that works.
const FIRST_RETRY: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The abandoned logins of this process, the oldest first.
static ABANDONED: Mutex<Vec<(LoginKind, Instant)>> = Mutex::new(Vec::new());

/// Logins that wait for the same locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoginKind {
    host: String,
    port: u16,
    /// `None`: physical replication, which reads the catalogs of no database.
    dbname: Option<String>,
}

impl LoginKind {
    pub fn of(target: &ConnectTarget, is_replication: bool) -> Self {
        let dbname = (!is_replication).then(|| target.dbname.clone());
        Self { host: target.host.clone(), port: target.port, dbname }
    }

    /// Waits until another login may begin. The caller limits the time.
    pub async fn wait_for_turn(&self) {
        while !self.has_room() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn has_room(&self) -> bool {
        let all = ABANDONED.lock();
        let mut ages = all.iter().filter(|(kind, _)| kind == self).map(|(_, at)| at.elapsed());
        ages.next().is_none_or(|oldest| 1 + ages.count() < limit_at(oldest))
    }

    /// Runs a login. If the caller drops this future, the login goes on, and its result is dropped.
    pub async fn run<T: Send + 'static>(self, login: BoxFuture<'static, T>) -> T {
        let mut attempt = Attempt { kind: self, login: None };
        let result = attempt.login.insert(login).await;
        attempt.login = None;
        result
    }
}

fn limit_at(oldest: Duration) -> usize {
    let retries = std::iter::successors(Some(FIRST_RETRY), |age| age.checked_mul(4));
    LIMIT + retries.take_while(|age| *age <= oldest).count()
}

/// A login for which a caller waits.
struct Attempt<T: Send + 'static> {
    kind: LoginKind,
    login: Option<BoxFuture<'static, T>>,
}

impl<T: Send + 'static> Drop for Attempt<T> {
    fn drop(&mut self) {
        let (Some(login), Ok(runtime)) = (self.login.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let entry = (self.kind.clone(), Instant::now());
        ABANDONED.lock().push(entry.clone());
        let entry = AbandonedEntry(entry);
        runtime.spawn(async move {
            drop(login.await);
            drop(entry);
        });
    }
}

/// Removes an entry of [`ABANDONED`], also if the runtime ends before the login does.
struct AbandonedEntry((LoginKind, Instant));

impl Drop for AbandonedEntry {
    fn drop(&mut self) {
        let mut all = ABANDONED.lock();
        if let Some(at) = all.iter().position(|entry| *entry == self.0) {
            all.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Login;
    use crate::session::{Session, SqlError};
    use crate::wire::{WireConnection, within};
    use hathi_dcs::Deadline;

    #[test]
    fn a_lock_of_a_day_costs_few_connections() {
        let limits = [0, 9, 10, 40, 86_400].map(|seconds| limit_at(Duration::from_secs(seconds)));
        assert_eq!(limits, [2, 2, 3, 4, 9]);
    }

    /// Both kinds of login are bounded, each by itself, until the server ends those that wait.
    #[tokio::test]
    async fn logins_wait_for_abandoned_ones() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let target = ConnectTarget {
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            dbname: "postgres".into(),
            login: Login::default(),
            options: String::new(),
        };
        for round in 0..2 {
            for _ in 0..4 {
                let session = Session::open(&target, Deadline::in_ms(100)).await;
                assert!(matches!(session.err(), Some(SqlError::TimedOut { .. })));
                let link = WireConnection::open(&target, &[("replication", "true")], 1024);
                let link = within(Deadline::in_ms(100), link).await;
                assert!(matches!(link.err(), Some(SqlError::TimedOut { .. })));
            }
            let arrived: Vec<_> = std::iter::from_fn(|| listener.accept().ok()).collect();
            assert_eq!(arrived.len(), 2 * LIMIT, "round {round}");
        }
    }
}

//! The store as a whole: several members in this process, each on its own thread, and as processes.

mod client;
mod cluster;
mod conformance;
mod credentials;
mod damage;
mod keeping;
mod leader_check;
mod links;
mod membership;
mod processes;

use crate::config::RaftConfig;
use crate::credentials::{Credentials, Keyring};
use crate::node::RaftNode;
use crate::raft_thread::RaftThread;
use crate::rpc::{Envelope, PeerResponse};
use crate::store::RaftStore;
use hathi_dcs::conformance::WAIT_TIMEOUT_MS;
pub(crate) use hathi_dcs::conformance::soon;
use hathi_dcs::{Deadline, MemberName, Scope, Timing};
use hathi_test_support::ports::free_ports;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// Faults that tests cause in a member's requests and in the answers to them.
#[derive(Default)]
pub(crate) struct Faults {
    hold: AtomicBool,
    hold_requests: AtomicBool,
    /// No election timeout ends.
    hold_elections: AtomicBool,
    slow_ms: AtomicU32,
    /// The next stop is a crash, not a planned stop.
    pub(crate) crash: AtomicBool,
    /// Number of the answer, counted from now, that is lost; 0: none is lost.
    cut: AtomicU32,
}

impl Faults {
    pub(crate) async fn request(&self) {
        while self.hold_requests.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn election(&self) {
        while self.hold_elections.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn answer(
        &self,
        answer: Result<PeerResponse, String>,
    ) -> Result<PeerResponse, String> {
        while self.hold.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let slow = self.slow_ms.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(slow.into())).await;
        let count = |left: u32| left.checked_sub(1);
        let counted =
            |_: &PeerResponse| self.cut.try_update(Ordering::SeqCst, Ordering::SeqCst, count);
        if answer.as_ref().is_ok_and(|answer| counted(answer) == Ok(1)) {
            return Err("cut by the test".to_owned());
        }
        answer
    }
}

/// Returns distinct free ports.
pub(crate) fn free_addrs(n: usize) -> Vec<String> {
    free_ports(n).iter().map(|port| format!("127.0.0.1:{port}")).collect()
}

pub(crate) fn config(addrs: &[String], n: usize, dir: &std::path::Path) -> RaftConfig {
    let mut config = RaftConfig::new(addrs[n].clone(), dir.join(format!("n{n}")));
    config.partner_addrs = addrs.iter().filter(|addr| **addr != addrs[n]).cloned().collect();
    config.credentials = passwords(&["geheim"]);
    // No agent writes a record for it.
    config.is_witness = true;
    config.append_entries_period_ms = 150;
    config.min_timeout_ms = 1_500;
    config.max_timeout_ms = 2_000;
    config.connection_timeout_ms = 1_000;
    config
}

/// The envelope of a sender that is no member, and asks any member at an address.
pub(crate) const OUTSIDER: Envelope = Envelope { from: 1, to: None, store_id: None };

pub(crate) fn passwords(all: &[&str]) -> Credentials {
    Credentials {
        certificate: None,
        passwords: all.iter().copied().map(hathi_dcs::Secret::new).collect(),
    }
}

/// Returns one who greets for `cluster`, with keys for `/c/`.
pub(crate) fn caller_with(
    cluster: &str,
    from: &str,
    credentials: &Credentials,
) -> crate::rpc::Caller {
    let keyring = Keyring::new(credentials, "/c/", []).expect("good files");
    crate::rpc::Caller {
        cluster: cluster.to_owned(),
        from: from.to_owned(),
        keyring,
        timeout_ms: 10_000,
    }
}

/// Place of every group's cluster: `/c/`.
pub(crate) fn scope() -> Scope {
    Scope::new("", "c")
}

/// Members of one cluster, all in this process.
pub(crate) struct Group {
    pub(crate) threads: Vec<Arc<RaftThread>>,
    pub(crate) addrs: Vec<String>,
    paused: Mutex<Vec<(usize, Arc<AtomicBool>)>>,
    pub(crate) dir: tempfile::TempDir,
}

/// Repeats `look` until it returns a value, for at most [`WAIT_TIMEOUT_MS`].
pub(crate) async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    until_ok(what, || look().ok_or_else(String::new)).await
}

/// As [`until`]. The message of a failure ends with the last error.
async fn until_ok<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let end = Deadline::in_ms(WAIT_TIMEOUT_MS);
    loop {
        let seen = match look() {
            Ok(found) => return found,
            Err(seen) => seen,
        };
        assert!(!end.left().is_zero(), "{what}: not within {WAIT_TIMEOUT_MS} ms\n{seen}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs a test that needs a time without elections, at most five times. It returns false if there was one: members
/// also hold an election if the machine stands still for longer than their timeout, but not every time.
pub(crate) async fn undisturbed<F: Future<Output = bool>>(test: impl Fn() -> F) {
    for _ in 0..5 {
        if test().await {
            return;
        }
    }
    panic!("there was an election each time");
}

impl Group {
    pub(crate) async fn start(n: usize) -> Self {
        let group = Self::of(n, n).await;
        group.leader().await;
        // From here on the members write nothing by themselves.
        let has_all_names = |at| {
            group
                .node(at)
                .state
                .copy()
                .roster
                .seats
                .values()
                .filter(|seat| seat.name.is_some())
                .count()
                == n
        };
        until("all are listed", || (0..n).all(has_all_names).then_some(())).await;
        group
    }

    /// Starts the first `running` of `n` members.
    pub(crate) async fn of(n: usize, running: usize) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let addrs = free_addrs(n);
        let configs: Vec<_> = (0..running).map(|n| config(&addrs, n, dir.path())).collect();
        let start = |config| Arc::new(RaftThread::start(config, "/c/".into()).expect("up"));
        let started = tokio::task::spawn_blocking(move || configs.into_iter().map(start).collect());
        let threads = started.await.expect("started");
        Self { threads, addrs, paused: Mutex::default(), dir }
    }

    pub(crate) fn add(&mut self) {
        let config = config(&self.addrs, self.threads.len(), self.dir.path());
        self.threads.push(Arc::new(RaftThread::start(config, "/c/".into()).expect("up")));
    }

    pub(crate) fn node(&self, n: usize) -> Arc<RaftNode> {
        self.threads[n].node().expect("it runs")
    }

    fn is_paused(&self, n: usize) -> bool {
        self.paused.lock().iter().any(|(at, _)| *at == n)
    }

    /// Returns the leader that a majority follows now.
    pub(crate) fn leader_now(&self) -> Option<usize> {
        (0..self.threads.len()).find(|n| {
            let node = self.threads[*n].node();
            !self.is_paused(*n)
                && node.is_ok_and(|node| node.is_leader() && node.has_recent_quorum())
        })
    }

    pub(crate) async fn leader(&self) -> usize {
        until("a leader", || self.leader_now()).await
    }

    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (0..self.threads.len()).find(|n| *n != leader).unwrap_or(leader)
    }

    pub(crate) fn term(&self, n: usize) -> u64 {
        self.node(n).log.vote().map_or(0, |vote| vote.leader_id.term)
    }

    pub(crate) fn store(&self, n: usize, me: &str, timing: Timing) -> Arc<RaftStore> {
        RaftStore::for_thread(
            self.threads[n].clone(),
            scope().prefix(),
            MemberName::from(me),
            timing,
        )
        .expect("a handle")
    }

    /// Blocks the raft thread, as SIGSTOP would.
    pub(crate) async fn pause(&self, n: usize) {
        let Ok(node) = self.threads[n].node() else { return };
        let (on, stopped) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicBool::new(false)));
        let (still, now) = (on.clone(), stopped.clone());
        node.runtime.spawn(async move {
            now.store(true, Ordering::SeqCst);
            while still.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        until("paused", || stopped.load(Ordering::SeqCst).then_some(())).await;
        self.paused.lock().push((n, on));
    }

    pub(crate) fn resume_all(&self) {
        for (_, on) in self.paused.lock().drain(..) {
            on.store(false, Ordering::SeqCst);
        }
    }

    pub(crate) async fn kill(&self, n: usize) {
        let thread = self.threads[n].clone();
        thread.faults.crash.store(true, Ordering::SeqCst);
        tokio::task::spawn_blocking(move || thread.stop()).await.expect("stopped");
    }

    pub(crate) async fn stop_as_planned(&self, n: usize) {
        let thread = self.threads[n].clone();
        thread.faults.crash.store(false, Ordering::SeqCst);
        tokio::task::spawn_blocking(move || thread.stop()).await.expect("stopped");
    }

    pub(crate) fn revive(&self, n: usize) {
        if self.threads[n].node().is_err() {
            self.threads[n].run().expect("its own data");
        }
    }

    /// Drops all requests between two members, or ends that.
    pub(crate) fn cut_link(&self, one: usize, other: usize, cut: bool) {
        self.node(one).network.cut_to(&self.addrs[other], cut);
        self.node(other).network.cut_to(&self.addrs[one], cut);
    }

    /// Drops all requests to and from this member, or ends that.
    pub(crate) fn cut_off(&self, n: usize, cut: bool) {
        (0..self.threads.len()).for_each(|other| self.cut_link(n, other, cut));
    }

    pub(crate) fn hold_answers(&self, n: usize, hold: bool) {
        self.threads[n].faults.hold.store(hold, Ordering::SeqCst);
    }

    pub(crate) fn hold_requests(&self, n: usize, hold: bool) {
        self.threads[n].faults.hold_requests.store(hold, Ordering::SeqCst);
    }

    /// Makes the election timeouts of all members endless.
    pub(crate) fn hold_elections(&self) {
        for thread in &self.threads {
            thread.faults.hold_elections.store(true, Ordering::SeqCst);
        }
    }

    pub(crate) fn slow_answers(&self, n: usize, ms: u32) {
        self.threads[n].faults.slow_ms.store(ms, Ordering::SeqCst);
    }

    pub(crate) fn cut_after(&self, n: usize, answers: u32) {
        self.threads[n].faults.cut.store(answers + 1, Ordering::SeqCst);
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.resume_all();
        for thread in &self.threads {
            thread.faults.crash.store(true, Ordering::SeqCst);
            thread.stop();
        }
    }
}

//! Clients that write all the time: one for each node, directly to that node's PostgreSQL, whether it is the
//! primary or not. In a network each of them is on the machine of its node. Every row has its own id. The journal keeps each acknowledged row with the times at which
//! it was sent and acknowledged.

use crate::cluster::Cluster;
use crate::network::Machine;
use crate::ports::TestAddress;
use crate::sql::{self, Session};
use crate::stall;
use crate::wait::PATIENCE;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_postgres::SimpleQueryMessage;

/// One acknowledged row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    pub id: u64,
    pub node: usize,
    /// The timeline the row was written on.
    pub timeline: u32,
    /// Just before the statement was sent; this machine's monotonic clock.
    pub sent: Instant,
    /// Just after its acknowledgement arrived.
    pub acked: Instant,
}

/// How long a writer pauses between two attempts.
#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// Always this long: for measurements, and for faults at random moments.
    Constant(Duration),
    /// Briefly after the start, and after any node began or ceased to accept rows, because rows are at risk then.
    /// Longer otherwise: at full speed the writers cost ten times what their cluster does.
    Adaptive,
}

impl Pace {
    /// The shortest pause after an attempt without a row. Each refused login costs the server a process and a handshake.
    fn pause_after_failure(self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Adaptive) { 50 } else { 10 })
    }

    fn pause(self, since_change: Duration) -> Duration {
        match self {
            Self::Constant(pause) => pause,
            Self::Adaptive if since_change < Duration::from_secs(2) => Duration::from_millis(10),
            Self::Adaptive => Duration::from_millis(50),
        }
    }
}

/// What became of one attempt to write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Accepted,
    Refused,
    NoSession,
}

#[derive(Default)]
struct Journal {
    /// When an attempt of any writer last ended otherwise than its previous one.
    changed: Option<Instant>,
    accepted: Vec<Accepted>,
    refused: u64,
    in_doubt: u64,
}

/// Result of the writers, when they are stopped.
#[derive(Clone, Debug)]
pub struct Written {
    pub accepted: Vec<Accepted>,
    /// The moment until which they wrote.
    pub until: Instant,
    /// Statements the server refused (a replica, starting up, shutting down).
    pub refused: u64,
    /// Statements without an answer: the row may be there or not.
    pub in_doubt: u64,
}

/// The running writers and their common journal.
pub struct Writers {
    stop: Arc<AtomicBool>,
    journal: Arc<Mutex<Journal>>,
    next_id: Arc<AtomicU64>,
    pace: Pace,
    limit: Duration,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

/// The newest acknowledged row, for a task that runs beside the writers.
pub struct LastRow(Arc<Mutex<Journal>>);

impl LastRow {
    pub fn get(&self) -> Option<Accepted> {
        self.0.lock().unwrap_or_else(|e| e.into_inner()).accepted.last().cloned()
    }
}

/// The machine of a writer, unless it is that of the test, and its server.
type Place = (Option<Arc<Machine>>, SocketAddr);

/// The table all writers share.
pub const TABLE: &str = "hathi_rows";
/// Time limits of a writer for its login and, usually, for each row. A row without an answer is in doubt.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The statement that creates [`TABLE`].
pub fn table_definition() -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {TABLE} (id bigint PRIMARY KEY, node int, \
         at timestamptz DEFAULT clock_timestamp())"
    )
}

impl Writers {
    /// Creates the table on the leader and starts one writer a node.
    pub async fn start(cluster: &Cluster) -> Self {
        Self::start_at(cluster, Pace::Adaptive).await
    }

    /// As [`Self::start`], at this pace.
    pub async fn start_at(cluster: &Cluster, pace: Pace) -> Self {
        cluster
            .wait("the writers' table", || async {
                let leader = cluster.leader().await?;
                sql::query(cluster.nodes[leader].pg(), &table_definition()).await
            })
            .await;
        let places = cluster.nodes.iter().map(|node| (node.machine(), node.pg()));
        Self::on_places(places, pace, ANSWER_LIMIT)
    }

    /// Starts the writers alone. The table must exist.
    pub fn on_ports<P: TestAddress>(places: &[P], pace: Pace) -> Self {
        Self::on_places(places.iter().map(|place| (None, place.at())), pace, ANSWER_LIMIT)
    }

    /// Starts writers that wait up to `limit` for the answer to each row.
    pub(crate) fn on_places(
        places: impl Iterator<Item = Place>,
        pace: Pace,
        limit: Duration,
    ) -> Self {
        stall::observe();
        let (stop, journal, tasks) = Default::default();
        let mut writers = Self { stop, journal, next_id: Arc::new(1.into()), pace, limit, tasks };
        places.for_each(|place| writers.start_one(place));
        writers
    }

    fn start_one(&mut self, place: Place) {
        let (stop, journal, next) = (self.stop.clone(), self.journal.clone(), self.next_id.clone());
        let writer = write_on(place, self.tasks.len(), self.pace, self.limit, stop, journal, next);
        self.tasks.push(hathi_tasks::spawn(writer));
    }

    /// Starts a writer for each node that has joined the cluster since the start. Such a node may become the primary.
    pub fn add_joined_nodes(&mut self, cluster: &Cluster) {
        for node in &cluster.nodes[self.tasks.len()..] {
            self.start_one((node.machine(), node.pg()));
        }
    }

    /// The newest acknowledged row.
    pub fn last(&self) -> Option<Accepted> {
        self.last_row().get()
    }

    pub fn last_row(&self) -> LastRow {
        LastRow(self.journal.clone())
    }

    /// Reads the journal while it is being written. The writers wait meanwhile.
    pub fn with_rows<T>(&self, at: impl FnOnce(&[Accepted]) -> T) -> T {
        at(&self.journal.lock().unwrap_or_else(|e| e.into_inner()).accepted)
    }

    /// Waits until any node acknowledges a row that was sent after `after`.
    ///
    /// # Errors
    /// None was within [`PATIENCE`] from then, or from now if that is later.
    pub async fn accepts_after(&self, after: Instant) -> Result<Accepted, String> {
        let deadline = after.max(Instant::now()) + PATIENCE;
        loop {
            let found = self.last().filter(|a| a.sent > after);
            if let Some(found) = found {
                return Ok(found);
            }
            if Instant::now() > deadline {
                return Err(format!("no write was accepted for {PATIENCE:?}"));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits for a row that is sent from now on, and checks that no client had to wait for it longer than `limit`
    /// because of the cluster. What the machine itself delayed does not count.
    ///
    /// # Errors
    /// How long it took.
    pub async fn accepts_within(&self, limit: Duration) -> Result<Accepted, String> {
        let asked = Instant::now();
        let row = self.accepts_after(asked).await?;
        let waited = row.acked.duration_since(asked);
        if waited <= limit + stall::allowance(asked, row.acked) {
            return Ok(row);
        }
        Err(format!("no write was accepted for {waited:?}"))
    }

    /// Ends all writers and returns their journal.
    pub async fn stop(mut self) -> Written {
        let until = Instant::now();
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            let _ = task.await;
        }
        let mut journal = self.journal.lock().unwrap_or_else(|e| e.into_inner());
        let Journal { accepted, refused, in_doubt, .. } = std::mem::take(&mut *journal);
        Written { accepted, until, refused, in_doubt }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

async fn write_on(
    (machine, server): Place,
    node: usize,
    pace: Pace,
    limit: Duration,
    stop: Arc<AtomicBool>,
    journal: Arc<Mutex<Journal>>,
    next: Arc<AtomicU64>,
) {
    let (mut session, mut previous) = (None, None);
    while !stop.load(Ordering::Relaxed) {
        if session.is_none() {
            session = match &machine {
                Some(machine) => sql::connect_from(machine, server, ANSWER_LIMIT).await.ok(),
                None => sql::connect(server, ANSWER_LIMIT).await.ok(),
            };
        }
        let attempt = match &session {
            Some(open) => {
                insert(open, node, next.fetch_add(1, Ordering::Relaxed), limit, &journal).await
            }
            None => Attempt::NoSession,
        };
        let changed = {
            let mut journal = journal.lock().unwrap_or_else(|e| e.into_inner());
            if previous.replace(attempt) != Some(attempt) {
                journal.changed = Some(Instant::now());
            }
            journal.changed
        };
        let mut pause = pace.pause(changed.map(|at| at.elapsed()).unwrap_or_default());
        if attempt == Attempt::NoSession {
            session = None;
        }
        if attempt != Attempt::Accepted {
            pause = pause.max(pace.pause_after_failure());
        }
        tokio::time::sleep(pause).await;
    }
}

/// Sends one row, and notes the outcome in the journal.
async fn insert(
    session: &Session,
    node: usize,
    id: u64,
    limit: Duration,
    journal: &Mutex<Journal>,
) -> Attempt {
    let insert = format!(
        "INSERT INTO {TABLE} (id, node) VALUES ({id}, {node}) \
         RETURNING pg_walfile_name(pg_current_wal_insert_lsn())"
    );
    let sent = Instant::now();
    let answer = tokio::time::timeout(limit, session.client.simple_query(&insert)).await;
    let acked = Instant::now();
    let mut journal = journal.lock().unwrap_or_else(|e| e.into_inner());
    match answer {
        Ok(Ok(messages)) => {
            let timeline = messages.iter().find_map(|m| match m {
                SimpleQueryMessage::Row(row) => u32::from_str_radix(row.get(0)?.get(..8)?, 16).ok(),
                _ => None,
            });
            let timeline = timeline.expect("the insert returns the WAL file's name");
            journal.accepted.push(Accepted { id, node, timeline, sent, acked });
            Attempt::Accepted
        }
        Ok(Err(e)) => {
            // A refusal with an SQLSTATE rolled back; but class 57 (the server goes down) may
            // arrive after the commit.
            match e.code() {
                Some(code) if !code.code().starts_with("57") => journal.refused += 1,
                _ => journal.in_doubt += 1,
            }
            if session.client.is_closed() { Attempt::NoSession } else { Attempt::Refused }
        }
        Err(_) => {
            journal.in_doubt += 1;
            Attempt::NoSession
        }
    }
}

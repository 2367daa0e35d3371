//! Clients that write through a balancer all the time. Each keeps its session until an error ends it.

use hathi_test_support::sql;
use hathi_test_support::wait::{self, PATIENCE};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The table of all clients.
pub const TABLE: &str = "CREATE TABLE IF NOT EXISTS routed (client int)";
/// Pause between two rows of one client.
const PAUSE: Duration = Duration::from_millis(10);

/// An acknowledged row.
#[derive(Clone, Copy, Debug)]
struct Row {
    timeline: u32,
    sent: Instant,
    acked: Instant,
}

#[derive(Default)]
struct Journal {
    rows: Vec<Row>,
    errors: Vec<String>,
}

pub struct Clients {
    stop: Arc<AtomicBool>,
    journal: Arc<Mutex<Journal>>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// Starts `count` clients on this port of 127.0.0.1.
    pub fn start(port: u16, count: usize) -> Self {
        let (stop, journal) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Journal>>::default());
        let mut tasks = JoinSet::new();
        for client in 0..count {
            tasks.spawn(write(port, client, stop.clone(), journal.clone()));
        }
        Self { stop, journal, tasks }
    }

    /// Waits for rows that are sent from now on, on a timeline after `timeline`. Returns the timeline.
    pub async fn write_after(&self, timeline: u32) -> u32 {
        let asked = Instant::now();
        let new = wait::until("a row on a later timeline", || async {
            let journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
            match journal.rows.last() {
                Some(row) if row.sent > asked && row.timeline > timeline => Ok(row.timeline),
                row => Err(format!(
                    "the last row is {row:?}, the last errors {:?}",
                    journal.errors.iter().rev().take(3).collect::<Vec<_>>()
                )),
            }
        });
        new.await.unwrap_or_else(|why| panic!("{why}"))
    }

    /// Ends all clients, checks that none wrote to an old primary, and returns their errors.
    pub async fn stop(mut self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
        let Journal { mut rows, errors } = std::mem::take(&mut *journal);
        assert!(!rows.is_empty(), "no client wrote: {errors:?}");
        rows.sort_by_key(|row| row.acked);
        let mut newest = rows[0];
        for row in rows {
            let is_old = row.timeline < newest.timeline && row.sent > newest.acked;
            assert!(!is_old, "{row:?} was written after {newest:?}");
            if row.timeline > newest.timeline {
                newest = row;
            }
        }
        errors
    }
}

async fn write(port: u16, client: usize, stop: Arc<AtomicBool>, journal: Arc<Mutex<Journal>>) {
    let insert = format!(
        "INSERT INTO routed VALUES ({client}) RETURNING left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)"
    );
    let mut session = None;
    while !stop.load(Ordering::Relaxed) {
        let sent = Instant::now();
        let written = async {
            let open = match session.take() {
                Some(open) => open,
                None => sql::connect(port, PATIENCE).await?,
            };
            let rows = open.rows(&insert, PATIENCE).await?;
            session = Some(open);
            let timeline = rows.into_iter().flatten().flatten().next();
            timeline
                .and_then(|text| u32::from_str_radix(&text, 16).ok())
                .ok_or("no timeline".to_owned())
        };
        let written = written.await;
        let acked = Instant::now();
        {
            let mut journal = journal.lock().unwrap_or_else(PoisonError::into_inner);
            match written {
                Ok(timeline) => journal.rows.push(Row { timeline, sent, acked }),
                Err(why) => journal.errors.push(why),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

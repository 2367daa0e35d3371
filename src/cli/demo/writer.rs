//! A client that writes through HAProxy all the time, and tells what it notices of each change in the cluster.

use crate::cli::demo::layout::{ClusterLayout, NodePlan, SUPERUSER};
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Pause between two writes.
const PAUSE: Duration = Duration::from_millis(20);
/// Time limit in milliseconds for one write with its login. HAProxy lets a new connection wait for 10 s.
const WRITE_TIMEOUT_MS: u64 = 12_000;
const TABLE: &str = "CREATE TABLE IF NOT EXISTS demo_writes AS SELECT 0::bigint AS writes";
/// Changes one row, so that a demo that runs for days fills no disk.
const WRITE: &str = "UPDATE demo_writes SET writes = writes + 1 RETURNING inet_server_port()";

/// What the client has seen so far.
#[derive(Clone, Debug, Default)]
pub struct WriterStatus {
    pub writes: u64,
    /// Failed attempts after the first write.
    pub errors: u64,
    /// How the last interruption ended; empty before the first write.
    pub event: String,
}

/// Starts the client. It ends when the returned receiver is dropped.
pub fn start(layout: &ClusterLayout, port: u16) -> watch::Receiver<WriterStatus> {
    let login = Login {
        username: Some(SUPERUSER.into()),
        password: Some(layout.password.clone()),
        ..Login::default()
    };
    let target = ConnectTarget {
        host: "127.0.0.1".into(),
        port,
        dbname: "postgres".into(),
        login,
        options: String::new(),
    };
    let (status, reader) = watch::channel(WriterStatus::default());
    hathi_tasks::spawn(run(target, layout.nodes.clone(), status));
    reader
}

async fn run(target: ConnectTarget, nodes: Vec<NodePlan>, status: watch::Sender<WriterStatus>) {
    let (mut session, mut last_write) = (None, None::<Instant>);
    while !status.is_closed() {
        let is_new_session = session.is_none();
        let result = write(&target, &mut session).await;
        status.send_modify(|status| match result {
            Ok(port) => {
                status.writes += 1;
                let before = last_write.replace(Instant::now());
                if is_new_session {
                    let node = nodes.iter().find(|node| Some(node.pg_port) == port);
                    let gap = before.map(|at| {
                        format!(", after {} ms without a write", at.elapsed().as_millis())
                    });
                    let name = node.map_or("the primary", |node| &node.name);
                    status.event =
                        format!("HAProxy: the client writes to {name}{}", gap.unwrap_or_default());
                }
            }
            Err(_) => status.errors += u64::from(last_write.is_some()),
        });
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes once, and returns the port of the server. An error ends the session.
async fn write(
    target: &ConnectTarget,
    session: &mut Option<Session>,
) -> Result<Option<u16>, SqlError> {
    let by = Deadline::in_ms(WRITE_TIMEOUT_MS);
    let connected = match session.take() {
        Some(connected) => connected,
        None => {
            let new = Session::open(target, by).await?;
            new.run(TABLE, by).await?;
            new
        }
    };
    let row = connected.row(WRITE, by).await?;
    *session = Some(connected);
    Ok(row.get(0).and_then(|port| port.parse().ok()))
}

//! The two recipes of docs/clients.md, with the statements of that page, under a thousand interrupted commits.

use crate::network::network_test::options;
use crate::network::on_machines;
use hathi_test_support::fast_failover::looks_ready;
use hathi_test_support::network::Traffic;
use hathi_test_support::sql::{self, Session};
use hathi_test_support::{Cluster, Store};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const INTERRUPTIONS: u64 = 1_000;
const FAILOVERS: u64 = 5;
const CLIENTS: usize = 8;
const LIMIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Counts {
    requests: AtomicU64,
    interruptions: AtomicU64,
    reads_on_standbys: AtomicU64,
    is_over: AtomicBool,
}

/// Returns the line of the page that begins so, for this request.
fn statement(beginning: &str, request: u64) -> String {
    let line =
        include_str!("../../../docs/clients.md").lines().find(|it| it.starts_with(beginning));
    line.expect(beginning).replace(":id", &format!("'{request:032x}'"))
}

async fn value(session: &Session, text: &str) -> Result<String, String> {
    Ok(session.rows(text, LIMIT).await?.into_iter().flatten().flatten().collect())
}

/// The sessions of one client with the members.
struct Sessions(Vec<(SocketAddr, Option<Session>)>);

impl Sessions {
    /// Runs the work on one member. A session is kept only if it succeeds.
    async fn on<T>(
        &mut self,
        member: usize,
        work: impl AsyncFnOnce(&Session) -> Result<T, String>,
    ) -> Option<T> {
        let count = self.0.len();
        let (server, open) = &mut self.0[member % count];
        let session = match open.take() {
            Some(session) => session,
            None => sql::connect(*server, LIMIT).await.ok()?,
        };
        let result = work(&session).await.ok()?;
        *open = Some(session);
        Some(result)
    }
}

async fn client(servers: Vec<SocketAddr>, counts: &Counts) {
    let (mut sessions, mut member) =
        (Sessions(servers.into_iter().map(|it| (it, None)).collect()), 0);
    while !counts.is_over.load(SeqCst) {
        let request = counts.requests.fetch_add(1, SeqCst);
        let write = async |session: &Session| {
            if value(session, "SELECT pg_is_in_recovery()").await? == "t" {
                return Ok(false);
            }
            if value(session, &format!("BEGIN; {}", statement("INSERT INTO requests", request)))
                .await?
                == "1"
            {
                value(session, &format!("INSERT INTO work VALUES ({request})")).await?;
            }
            let commit = value(session, "COMMIT").await;
            counts.interruptions.fetch_add(commit.is_err().into(), SeqCst);
            commit.map(|_| true)
        };
        while sessions.on(member, &write).await != Some(true) {
            member += 1;
            tokio::time::sleep(PAUSE).await;
        }
        // One of the others may be a former primary, with another history.
        let read = async |session: &Session| {
            let has_request =
                value(session, &format!("BEGIN; {}", statement("SELECT EXISTS", request))).await?;
            let rows = value(
                session,
                &format!("SELECT count(*) FROM work WHERE request = {request}; COMMIT"),
            )
            .await?;
            assert!(has_request == "f" || rows == "1", "request {request} has {rows} rows");
            Ok(has_request == "t")
        };
        let is_read = sessions.on(member + 1 + usize::from(request.is_multiple_of(2)), read).await;
        counts.reads_on_standbys.fetch_add((is_read == Some(true)).into(), SeqCst);
    }
}

/// Ends the sessions whose commits are done on the primary, and wait for a standby.
async fn interrupt_commits(server: SocketAddr, counts: &Counts) {
    let mut sessions = Sessions(vec![(server, None)]);
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = 'COMMIT'";
    while !counts.is_over.load(SeqCst) {
        sessions.on(0, async |session| value(session, end).await).await;
        tokio::time::sleep(PAUSE).await;
    }
}

#[test]
fn each_request_happens_once_and_is_read_on_a_standby() {
    on_machines(3, |network| async move {
        let cluster = Cluster::start(options(&network, Store::Raft)).await;
        let ready = || cluster.wait("standbys that may take over", || looks_ready(&cluster));
        let tables = format!(
            "{} CREATE TABLE work (request int); CREATE INDEX ON work (request)",
            statement("CREATE TABLE requests", 0)
        );
        sql::query(cluster.nodes[ready().await].pg(), &tables).await.unwrap();
        let (servers, counts) = (
            Vec::from_iter(cluster.nodes.iter().map(|node| node.pg())),
            Arc::new(Counts::default()),
        );
        let faults = async {
            for round in 1..=FAILOVERS {
                let enough = || async {
                    let count = counts.interruptions.load(SeqCst);
                    (count >= INTERRUPTIONS * round / FAILOVERS)
                        .then_some(())
                        .ok_or(count.to_string())
                };
                cluster.wait("interrupted commits", enough).await;
                // The commits that are interrupted from now on are visible there, and will be lost.
                let old = ready().await;
                network.cut(&network.isolation(old, Traffic::All));
                cluster.another_leader(old).await;
                network.heal_all();
            }
            counts.is_over.store(true, SeqCst);
        };
        let clients = hathi_tasks::join_all((0..CLIENTS).map(|_| client(servers.clone(), &counts)));
        let interrupters =
            hathi_tasks::join_all(servers.iter().map(|it| interrupt_commits(*it, &counts)));
        tokio::join!(faults, clients, interrupters);
        let (requests, reads) =
            (counts.requests.load(SeqCst), counts.reads_on_standbys.load(SeqCst));
        let found = "SELECT count(*) || ' ' || count(DISTINCT request) FROM work";
        let found = sql::value(cluster.nodes[ready().await].pg(), found).await;
        assert_eq!(found, Ok(format!("{requests} {requests}")));
        assert!(reads > 0);
        println!(
            "{requests} requests, {reads} of them read on a standby, {:?} interruptions",
            counts.interruptions
        );
    });
}

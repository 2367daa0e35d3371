//! The driver with a real PgBouncer, and servers that speak just enough of PostgreSQL's protocol.

use super::*;
use crate::settings::PoolSettings;
use hathi_dcs::MemberName;
use hathi_rest::traffic::AnnouncedSwitchover;
use hathi_test_support::sql::{self, Session};
use hathi_test_support::wait::{self, PATIENCE};
use hathi_test_support::{Pgbouncer, PgbouncerOptions, ports};
use std::collections::BTreeMap;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A server that answers each query with its name.
struct Postgres {
    server: Server,
    task: JoinHandle<()>,
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Postgres {
    async fn start(name: &'static str) -> Self {
        let port = ports::free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let task = hathi_tasks::spawn(async move {
            let mut clients = tokio::task::JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                clients.spawn(serve(client, name));
            }
        });
        let server = Server {
            name: MemberName::from(name),
            host: "127.0.0.1".to_owned(),
            port,
            api_port: None,
        };
        Self { server, task }
    }
}

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = i32::try_from(body.len() + 4).unwrap();
    [&[tag][..], &length.to_be_bytes()[..], body].concat()
}

async fn body(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut body = vec![0; usize::try_from(client.read_u32().await?).unwrap() - 4];
    client.read_exact(&mut body).await.map(|_| body)
}

/// Serves one session.
async fn serve(mut client: TcpStream, name: &str) -> io::Result<()> {
    while body(&mut client).await?.len() == 4 {
        // The client asked for TLS.
        client.write_all(b"N").await?;
    }
    let settings = [("server_version", "15.0"), ("client_encoding", "UTF8")];
    let settings =
        settings.map(|(key, value)| message(b'S', format!("{key}\0{value}\0").as_bytes()));
    let ready = |state: &[u8]| message(b'Z', state);
    let welcome = [message(b'R', &[0; 4]), settings.concat(), message(b'K', &[0; 8]), ready(b"I")];
    client.write_all(&welcome.concat()).await?;
    loop {
        let tag = client.read_u8().await?;
        let text = body(&mut client).await?;
        if tag != b'Q' {
            return Ok(());
        }
        let state: &[u8] = if text.starts_with(b"BEGIN") { b"T" } else { b"I" };
        let column =
            [&b"\0\x01name\0"[..], &[0; 6], &[0, 0, 0, 25, 255, 255, 255, 255, 255, 255, 0, 0]];
        let length = u32::try_from(name.len()).unwrap().to_be_bytes();
        let row = [&b"\0\x01"[..], &length, name.as_bytes()];
        let answer = [
            message(b'T', &column.concat()),
            message(b'D', &row.concat()),
            message(b'C', b"SELECT 1\0"),
            ready(state),
        ];
        client.write_all(&answer.concat()).await?;
    }
}

/// The process that limits a pause, as a task of this one.
fn start_task(link: std::os::unix::net::UnixStream) -> io::Result<Option<tokio::process::Child>> {
    hathi_tasks::spawn(pause_limit::limit_pause(link));
    Ok(None)
}

/// A running driver. Dropped, it ends as if the router were killed.
struct Router {
    status: watch::Sender<Arc<ClusterStatus>>,
    end: watch::Sender<bool>,
    paused: mpsc::Receiver<PauseNotice>,
    task: JoinHandle<()>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn settings(pgbouncer: &Pgbouncer, pause_timeout: Duration) -> PgbouncerSettings {
    let pool = |reads| PoolSettings { dbname: None, reads, options: Vec::new() };
    PgbouncerSettings {
        admin: AdminConsole {
            host: pgbouncer.socket_dir().display().to_string(),
            port: pgbouncer.port,
            user: sql::SUPERUSER.to_owned(),
            password: None,
        },
        databases_file: pgbouncer.databases_file(),
        databases: [("postgres".to_owned(), pool(false)), ("ro".to_owned(), pool(true))].into(),
        pause_timeout,
    }
}

impl Router {
    fn start(settings: PgbouncerSettings, first: ClusterStatus) -> Self {
        let ((status, receiver), (end, ends)) =
            (watch::channel(Arc::new(first)), watch::channel(false));
        let (sender, paused) = mpsc::channel(8);
        let driver = Driver::new(settings, sender, start_task);
        Self { status, end, paused, task: hathi_tasks::spawn(driver.run(receiver, ends)) }
    }

    fn set(&self, status: ClusterStatus) {
        self.status.send_replace(Arc::new(status));
    }
}

fn status(primary: Option<&Postgres>, announced_by: Option<&Postgres>) -> ClusterStatus {
    ClusterStatus {
        is_known: true,
        primary: primary.map(|postgres| postgres.server.clone()),
        switchover: announced_by.map(|from| AnnouncedSwitchover {
            at: String::new(),
            reason: String::new(),
            id: "1-a".to_owned(),
            from: from.server.name.clone(),
            to: None,
        }),
        ..ClusterStatus::default()
    }
}

async fn session(pgbouncer: &Pgbouncer) -> Session {
    let connected = wait::until("a session", || sql::connect(pgbouncer.port, PATIENCE));
    connected.await.unwrap_or_else(|why| panic!("{why}\n{}", pgbouncer.log()))
}

async fn asks(session: &Session, query: &str) -> String {
    let rows = session.rows(query, PATIENCE).await.unwrap();
    rows.into_iter().flatten().flatten().next().unwrap()
}

async fn has_paused(pgbouncer: &Pgbouncer, expected: &[&str]) {
    let what = format!("{expected:?} are paused");
    let wait = wait::until(&what, || async {
        let paused = pgbouncer.paused().await?;
        if paused == expected { Ok(()) } else { Err(format!("{paused:?}")) }
    });
    wait.await.unwrap_or_else(|why| panic!("{why}\n{}", pgbouncer.log()));
}

/// A transaction ends where it began, a query waits for the new primary, and
/// no client sees an error.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn clients_wait_for_the_new_primary() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let mut router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    let (first, second) = (session(&pgbouncer).await, session(&pgbouncer).await);
    assert_eq!(asks(&first, "BEGIN").await, "a");
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    assert!(router.paused.try_recv().is_err(), "a transaction is under way");
    let waits = hathi_tasks::spawn(async move { asks(&second, "SELECT").await });
    assert_eq!(asks(&first, "COMMIT").await, "a");
    assert_eq!(router.paused.recv().await, Some(PauseNotice { switchover: "1-a".to_owned() }));
    router.set(status(None, Some(&a)));
    drop(a);
    assert!(!waits.is_finished());
    router.set(status(Some(&b), None));
    assert_eq!(waits.await.unwrap(), "b");
    assert_eq!(asks(&first, "SELECT").await, "b");
    has_paused(&pgbouncer, &[]).await;
    assert!(!pause_file(&pgbouncer).exists());
}

fn pause_file(pgbouncer: &Pgbouncer) -> std::path::PathBuf {
    pgbouncer.databases_file().with_file_name("databases.ini.pause")
}

/// The pause ends when the switchover takes too long, and when it is given up.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_pause_has_an_end() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let a = Postgres::start("a").await;
    let timeout = Duration::from_secs(2);
    let router = Router::start(settings(&pgbouncer, timeout), status(Some(&a), None));
    let client = session(&pgbouncer).await;
    assert_eq!(asks(&client, "BEGIN").await, "a");
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    // The transaction does not end.
    has_paused(&pgbouncer, &[]).await;
    assert_eq!(asks(&client, "COMMIT").await, "a");
    assert_eq!(asks(&client, "SELECT").await, "a");

    router.set(status(Some(&a), None));
    let settings = settings(&pgbouncer, PATIENCE);
    drop(router);
    let router = Router::start(settings, status(Some(&a), None));
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    router.set(status(Some(&a), None));
    has_paused(&pgbouncer, &[]).await;
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    router.end.send_replace(true);
    has_paused(&pgbouncer, &[]).await;
}

/// The router is gone, and the clients go on.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_killed_router_leaves_no_pause() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let a = Postgres::start("a").await;
    let router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    let client = session(&pgbouncer).await;
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    drop(router);
    has_paused(&pgbouncer, &[]).await;
    assert_eq!(asks(&client, "SELECT").await, "a");
}

/// A pause that was left behind ends with the next router, and one of an operator does not.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_pause_that_was_left_is_taken_over() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let a = Postgres::start("a").await;
    let router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    let client = session(&pgbouncer).await;
    drop(router);
    for is_ours in [true, false] {
        pgbouncer.admin("PAUSE postgres").await.unwrap();
        if is_ours {
            let until = Deadline(boottime().plus(3_600_000));
            let record = PauseRecord { until, databases: vec!["postgres".to_owned()] };
            record.write(&pgbouncer.databases_file()).unwrap();
        }
        // It reads a file with another text again.
        std::fs::write(pgbouncer.databases_file(), "").unwrap();
        let _router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
        if is_ours {
            has_paused(&pgbouncer, &[]).await;
            assert_eq!(asks(&client, "SELECT").await, "a");
        } else {
            wait::until("the file", || async {
                let text = std::fs::read_to_string(pgbouncer.databases_file()).unwrap();
                if text.contains("postgres") { Ok(()) } else { Err(text) }
            })
            .await
            .unwrap();
            has_paused(&pgbouncer, &["postgres"]).await;
        }
    }
}

/// After a crash clients wait, and PgBouncer does not remember the connections that were refused.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_crash_costs_no_fifteen_seconds() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    let client = session(&pgbouncer).await;
    assert_eq!(asks(&client, "SELECT").await, "a");
    let retry = || async {
        let config = pgbouncer.admin("SHOW CONFIG").await?;
        let row = config.into_iter().find(|row| row[0] == "server_login_retry");
        Ok::<_, String>(row.unwrap().swap_remove(1))
    };
    drop(a);
    // PgBouncer tries the dead server, and remembers that.
    let waits = hathi_tasks::spawn(async move { asks(&client, "SELECT").await });
    wait::until("a refused connection", || async {
        let log = pgbouncer.log();
        if log.contains("connect failed") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    router.set(status(None, None));
    has_paused(&pgbouncer, &["postgres"]).await;
    router.set(status(Some(&b), None));
    wait::until("quick attempts", || async {
        match retry().await? {
            value if value == QUICK_LOGIN_RETRY => Ok(()),
            value => Err(value),
        }
    })
    .await
    .unwrap();
    assert_eq!(waits.await.unwrap(), "b");
    wait::until("the operator's value", || async {
        match retry().await? {
            value if value == "15" => Ok(()),
            value => Err(value),
        }
    })
    .await
    .unwrap();
}

/// Readers get the replicas, and the primary when there is none.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn readers_get_the_replicas() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let with_replica = ClusterStatus { replicas: vec![b.server.clone()], ..status(Some(&a), None) };
    let router = Router::start(settings(&pgbouncer, PATIENCE), with_replica);
    let leads_to = async |port: u16| {
        wait::until("the place of the readers", || async {
            let databases = pgbouncer.admin("SHOW DATABASES").await?;
            let row = databases.iter().find(|row| row[0] == "ro").ok_or("no database yet")?;
            if row[2] == port.to_string() { Ok(()) } else { Err(format!("{row:?}")) }
        })
        .await
        .unwrap();
    };
    leads_to(b.server.port).await;
    router.set(status(Some(&a), None));
    leads_to(a.server.port).await;
}

/// Databases that PgBouncer made by itself are paused like others, and those of an operator are not.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn databases_without_a_line_wait_too() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let all = BTreeMap::from([("*".to_owned(), PoolSettings::default())]);
    let settings = PgbouncerSettings { databases: all, ..settings(&pgbouncer, PATIENCE) };
    let with_members = |status: ClusterStatus| ClusterStatus {
        members: vec![a.server.clone(), b.server.clone()],
        ..status
    };
    let mut router = Router::start(settings, with_members(status(Some(&a), None)));
    let client = session(&pgbouncer).await;
    router.set(with_members(status(Some(&a), Some(&a))));
    has_paused(&pgbouncer, &["postgres"]).await;
    assert!(router.paused.recv().await.is_some());
    router.set(with_members(status(Some(&b), Some(&a))));
    assert_eq!(asks(&client, "SELECT").await, "b");
}

/// PgBouncer does not list the databases of `*` that have no connection.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn quiet_databases_are_paused_unless_an_operator_did() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let a = Postgres::start("a").await;
    let all = BTreeMap::from([("*".to_owned(), PoolSettings::default())]);
    let settings = PgbouncerSettings { databases: all, ..settings(&pgbouncer, PATIENCE) };
    let mut driver = Driver::new(settings, mpsc::channel(1).0, start_task);
    takes(&mut driver, &status(Some(&a), None)).await;
    drop(session(&pgbouncer).await);
    for (command, expected) in [("RECONNECT", &["postgres"][..]), ("PAUSE postgres", &[])] {
        pgbouncer.admin(command).await.unwrap();
        wait::until("a quiet database", || async {
            let listed = pgbouncer.admin("SHOW DATABASES").await?;
            if listed.iter().all(|row| row[0] != "postgres") {
                return Ok(());
            }
            pgbouncer.admin("RECONNECT").await?;
            Err(format!("{listed:?}"))
        })
        .await
        .unwrap();
        let (members, by) = ([a.server.clone()], Deadline::in_ms(240_000));
        assert_eq!(
            databases_to_pause(&driver.settings, &members, by).await.unwrap(),
            expected,
            "{command}"
        );
    }
}

/// The second router takes the pause of the first for its own, and ends it if the first stands
/// still.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn two_routers_share_a_pause() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let first = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    let mut second = Driver::new(settings(&pgbouncer, PATIENCE), mpsc::channel(1).0, start_task);
    let client = session(&pgbouncer).await;
    first.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    takes(&mut second, &status(Some(&a), Some(&a))).await;
    takes(&mut second, &status(Some(&b), None)).await;
    assert_eq!(pgbouncer.paused().await.unwrap(), [""; 0]);
    assert_eq!(asks(&client, "SELECT").await, "b");
}

/// A database that an operator has paused stays so through a switchover.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_switchover_ends_no_pause_of_an_operator() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let mut driver = Driver::new(settings(&pgbouncer, PATIENCE), mpsc::channel(1).0, start_task);
    takes(&mut driver, &status(Some(&a), None)).await;
    pgbouncer.admin("PAUSE postgres").await.unwrap();
    takes(&mut driver, &status(Some(&a), Some(&a))).await;
    takes(&mut driver, &status(Some(&b), None)).await;
    assert_eq!(pgbouncer.paused().await.unwrap(), ["postgres"]);
}

/// Repeats a step as the running driver does: a busy machine may miss its time limit.
async fn takes(driver: &mut Driver, status: &ClusterStatus) {
    let by = std::time::Instant::now() + PATIENCE;
    while let Err(why) = driver.apply_status(status).await {
        assert!(std::time::Instant::now() < by, "{why}");
    }
}

/// PgBouncer that is started again, or later than the router.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_restarted_pgbouncer_has_the_right_server() {
    let mut pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let (a, b) = (Postgres::start("a").await, Postgres::start("b").await);
    let router = Router::start(settings(&pgbouncer, PATIENCE), status(Some(&a), None));
    assert_eq!(asks(&session(&pgbouncer).await, "SELECT").await, "a");
    router.set(status(Some(&a), Some(&a)));
    has_paused(&pgbouncer, &["postgres"]).await;
    pgbouncer.restart().await;
    router.set(status(Some(&b), None));
    let client = session(&pgbouncer).await;
    wait::until("the new primary", || async {
        match asks(&client, "SELECT").await {
            name if name == "b" => Ok(()),
            name => Err(name),
        }
    })
    .await
    .unwrap();
}

/// PgBouncer 1.18 reports success for such a `RELOAD`.
#[tokio::test]
#[ignore = "needs PgBouncer; scripts/test runs it"]
async fn a_file_that_is_not_loaded_is_told() {
    let pgbouncer = Pgbouncer::start(&PgbouncerOptions::default()).await;
    let a = Postgres::start("a").await;
    let elsewhere = tempfile::tempdir().unwrap();
    let settings = PgbouncerSettings {
        databases_file: elsewhere.path().join("databases.ini"),
        ..settings(&pgbouncer, PATIENCE)
    };
    let mut driver = Driver::new(settings, mpsc::channel(1).0, start_task);
    let refused = driver.apply_status(&status(Some(&a), None)).await.unwrap_err();
    assert!(refused.contains("did not load") && refused.contains("database postgres"), "{refused}");
    driver.settings.databases = BTreeMap::from([("*".to_owned(), PoolSettings::default())]);
    let refused = driver.apply_status(&status(Some(&a), None)).await.unwrap_err();
    assert!(refused.contains("did not load"), "{refused}");
}

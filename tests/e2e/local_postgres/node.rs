//! One PostgreSQL of a test, with its directory and port. Nothing of it remains after the test.

use futures::StreamExt;
use hathi_dcs::{Deadline, Lsn, MemberName, Role, State};
use hathi_model::effects::{
    CloneMethod, StartMode, StopMode, StopProgress, StopRequest, WalReceivers,
};
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::ports::Postgres;
use hathi_model::slots::SlotPlan;
use hathi_model::upstream::Upstream;
use hathi_pgclient::Login;
use hathi_postgres::{LocalPostgres, PostgresSettings, PostmasterHooks};
use hathi_process::{ProcessId, children, kill, orphans};
use hathi_test_support::ports::free_port;
use hathi_test_support::wait::{self, PATIENCE};
use rustix::process::Signal;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use tempfile::TempDir;

/// A plan with these physical slots, and without slots to drop.
pub fn physical<const N: usize>(slots: [(&str, Option<Lsn>); N]) -> SlotPlan {
    let physical = slots.map(|(name, lsn)| (name.to_owned(), lsn)).into();
    SlotPlan { physical, ..SlotPlan::default() }
}

/// The deadline of an operation that should succeed.
pub fn soon() -> Deadline {
    Deadline::in_ms(60_000)
}

/// Waits until `fact` is true.
pub async fn eventually(what: &str, mut fact: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !fact().await {
        assert!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        wait::pause(began).await;
    }
}

/// Changes the user of this process, because PostgreSQL refuses to run as root.
fn leave_root() {
    static USER_CHANGED: OnceLock<()> = OnceLock::new();
    USER_CHANGED.get_or_init(|| {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let passwd = std::fs::read_to_string("/etc/passwd").unwrap();
        let line = passwd.lines().find(|line| line.starts_with("postgres:"));
        let line = line.expect("as root these tests need the OS user postgres");
        let ids: Vec<u32> = line.split(':').skip(2).take(2).map(|id| id.parse().unwrap()).collect();
        // SAFETY: plain system calls; glibc changes all threads of the process.
        unsafe {
            assert_eq!(libc::setgroups(0, std::ptr::null()), 0);
            assert_eq!(libc::setgid(ids[1]), 0);
            assert_eq!(libc::setuid(ids[0]), 0);
        }
        std::env::set_current_dir("/tmp").unwrap();
    });
}

pub fn bin_dir() -> PathBuf {
    hathi_test_support::yaml::bin_dir().into()
}

pub struct Node {
    pub name: &'static str,
    pub pg: LocalPostgres,
    pub dir: Arc<TempDir>,
    /// Receives a permit at each exit of the postmaster.
    exits: Arc<tokio::sync::Notify>,
    pub held: Arc<Mutex<Vec<Option<ProcessId>>>>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if Arc::strong_count(&self.dir) > 1 {
            return;
        }
        hathi_test_support::leftovers::end_processes(self.dir.path());
    }
}

impl Node {
    /// A node with an empty directory and its settings.
    pub fn new(name: &'static str) -> Self {
        leave_root();
        let dir = tempfile::Builder::new().prefix("hathi-test-").tempdir().unwrap();
        Self::in_dir(name, Arc::new(dir), free_port())
    }

    fn in_dir(name: &'static str, dir: Arc<TempDir>, port: u16) -> Self {
        let settings = Arc::new(settings(name, dir.path(), port));
        Self::with(name, dir, settings)
    }

    fn with(name: &'static str, dir: Arc<TempDir>, settings: Arc<PostgresSettings>) -> Self {
        let exits = Arc::new(tokio::sync::Notify::new());
        let held = Arc::new(Mutex::new(Vec::new()));
        let (notify, log) = (exits.clone(), held.clone());
        let hooks = PostmasterHooks {
            on_postmaster: Box::new(move |id| log.lock().unwrap().push(id)),
            on_exit: Box::new(move || notify.notify_one()),
            ..PostmasterHooks::default()
        };
        Self { name, pg: LocalPostgres::new(settings, hooks), dir, exits, held }
    }

    /// The next agent on the same directory.
    pub fn another_agent(&self) -> Self {
        Self::with(self.name, self.dir.clone(), self.pg.settings())
    }

    /// A running primary. Its data directory is a copy of one that was bootstrapped once.
    pub async fn primary(name: &'static str) -> Self {
        let node = Self::new(name);
        copy_directory(&template().await, &node.data());
        node.pg.start(StartMode::AsPrimary, soon()).await.unwrap();
        node
    }

    /// A primary `alpha` and its standby `beta`, streaming.
    pub async fn pair() -> (Self, Self) {
        let alpha = Self::primary("alpha").await;
        let beta = Self::new("beta");
        alpha.slot("beta").await;
        beta.pg.clone_from(&alpha.upstream(), CloneMethod::ConfiguredMethods).await.unwrap();
        beta.pg.start(StartMode::AsStandby(Some(alpha.upstream())), soon()).await.unwrap();
        beta.streams().await;
        (alpha, beta)
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn change(&self, change: impl FnOnce(&mut PostgresSettings)) {
        let mut settings = (*self.pg.settings()).clone();
        change(&mut settings);
        self.pg.set_settings(Arc::new(settings));
    }

    pub fn upstream(&self) -> Upstream {
        let port = self.pg.settings().port;
        Upstream {
            remote: false,
            alias: false,
            lacks_slot: false,
            name: MemberName::from(self.name),
            conn_url: format!("postgres://127.0.0.1:{port}/postgres"),
        }
    }

    pub fn script(&self, name: &str, body: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// Lets these commands of a shell run before each run of the program `postgres`, with its arguments.
    pub fn wrap_postgres(&self, commands: &str) {
        let (real, bin) = (bin_dir(), self.dir.path().join("bin"));
        if std::fs::create_dir(&bin).is_ok() {
            symlink(real.with_file_name("lib"), bin.with_file_name("lib")).unwrap();
            let programs = std::fs::read_dir(&real).unwrap().flatten();
            for program in programs.filter(|program| program.file_name() != "postgres") {
                symlink(program.path(), bin.join(program.file_name())).unwrap();
            }
        }
        self.script(
            "bin/postgres",
            &format!("{commands}\nexec {}/postgres \"$@\"", real.display()),
        );
        self.change(|settings| settings.bin_dir = Some(bin));
    }

    pub async fn observe(&self) -> Observation {
        self.pg.observe(soon()).await
    }

    pub async fn slot(&self, name: &str) {
        let wanted = physical([(name, None)]);
        self.pg.set_slots(&wanted, soon()).await.unwrap();
    }

    pub async fn streams(&self) {
        eventually("the standby streams", async || {
            matches!(self.observe().await.server, ServerStatus::Standby(standby) if standby.streaming)
        })
        .await;
    }

    pub async fn client(&self) -> tokio_postgres::Client {
        self.try_client().await.unwrap()
    }

    pub async fn try_client(&self) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
        let settings = self.pg.settings();
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(settings.port).user("postgres").password("dummy-super");
        let (client, connection) = config.dbname("postgres").connect(tokio_postgres::NoTls).await?;
        hathi_tasks::spawn(connection);
        Ok(client)
    }

    /// The first column of the first row, or an empty string if there is none.
    pub async fn try_sql(&self, sql: &str) -> Result<String, String> {
        let work = async {
            let client = self.try_client().await?;
            client.simple_query(sql).await
        };
        let limited = tokio::time::timeout(PATIENCE, work).await;
        let rows = limited.map_err(|why| why.to_string())?.map_err(|why| format!("{why:?}"))?;
        let cell = rows.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        Ok(cell.unwrap_or_default())
    }

    pub async fn sql(&self, sql: &str) -> String {
        self.try_sql(sql).await.unwrap()
    }

    pub fn tool(&self, name: &str, arguments: &[&str]) -> String {
        let output = std::process::Command::new(bin_dir().join(name))
            .args(arguments)
            .env("LC_ALL", "C")
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn postmaster_pid(&self) -> i32 {
        let text = std::fs::read_to_string(self.data().join("postmaster.pid")).unwrap();
        text.lines().next().unwrap().parse().unwrap()
    }

    fn signal(&self, id: i32, signal: Signal) {
        kill(ProcessId::of(id).unwrap(), signal);
    }

    pub fn kill_postmaster(&self) {
        self.signal(self.postmaster_pid(), Signal::KILL);
    }

    pub fn freeze_postmaster(&self) {
        self.signal(self.postmaster_pid(), Signal::STOP);
    }

    pub fn freeze(&self) {
        self.freeze_postmaster();
        self.freeze_backends();
    }

    pub fn freeze_backends(&self) {
        for child in children(self.postmaster_pid()) {
            kill(child, Signal::STOP);
        }
    }

    pub fn thaw(&self) {
        let pid = self.postmaster_pid();
        for child in children(pid) {
            kill(child, Signal::CONT);
        }
        self.signal(pid, Signal::CONT);
    }

    pub fn server_processes(&self) -> usize {
        orphans(&self.data()).len()
    }

    pub async fn exited(&self) {
        tokio::time::timeout(PATIENCE, self.exits.notified()).await.expect("no exit was noticed");
    }
}

pub fn login(name: &str, password: &str) -> Login {
    Login { username: Some(name.into()), password: Some(password.into()), ..Login::default() }
}

fn settings(name: &str, dir: &Path, port: u16) -> PostgresSettings {
    let mut settings = PostgresSettings::new(name, "test", dir.join("data"), port);
    settings.bin_dir = Some(bin_dir());
    settings.pgpass = dir.join("pgpass");
    settings.listen_addresses = "127.0.0.1".into();
    settings.server_output = Some(dir.join("server.log"));
    settings.superuser = login("postgres", "dummy-super");
    settings.replication = login("replicator", "dummy-repl");
    settings.rewind = Some(login("rewinder", "dummy-rewind"));
    settings.use_pg_rewind = true;
    for (name, value) in [
        ("unix_socket_directories", dir.display().to_string()),
        ("shared_buffers", "4MB".into()),
        ("max_connections", "30".into()),
        ("fsync", "off".into()),
        ("timezone", "UTC".into()),
        ("wal_keep_size", "16MB".into()),
    ] {
        settings.parameters.insert(name.into(), value);
    }
    settings.pg_hba = vec![
        "local all all trust".into(),
        "host replication replicator 127.0.0.1/32 scram-sha-256".into(),
        "host all all 127.0.0.1/32 scram-sha-256".into(),
    ];
    settings.bootstrap.initdb = vec![("data-checksums".into(), None), ("no-sync".into(), None)];
    settings
}

/// A bootstrapped and cleanly stopped data directory, which the first test that needs it makes for all. It lies in the
/// temporary directory of this run of scripts/test.
async fn template() -> PathBuf {
    let template = std::env::temp_dir().join("hathi-template");
    let lock = std::fs::File::create(template.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !template.exists() {
        let node = Node::new("alpha");
        node.pg.bootstrap().await.unwrap();
        node.pg.post_bootstrap().await.unwrap();
        let seen = node.observe().await;
        assert_eq!((seen.state, seen.role), (State::Running, Role::Primary));
        let steps = stop(&node, StopMode::Fast, false, None).await;
        assert_eq!(steps.last(), Some(&StopProgress::Stopped), "{steps:?}");
        std::fs::rename(node.data(), &template).unwrap();
    }
    template
}

fn copy_directory(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.unwrap().success());
}

/// Stops the server and returns the steps.
pub async fn stop(
    node: &Node,
    mode: StopMode,
    checkpoint: bool,
    limit: Option<u64>,
) -> Vec<StopProgress> {
    let immediate_at = limit.map(|ms| Deadline::in_ms(ms).0);
    let how = StopRequest {
        mode,
        checkpoint,
        prepared: false,
        immediate_at,
        wait_for: WalReceivers::All,
    };
    tokio::time::timeout(PATIENCE, node.pg.stop(how).collect()).await.unwrap()
}

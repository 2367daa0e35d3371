//! A real PgBouncer, with a file of databases that the router writes.

use crate::leftovers::{self, Owner};
use crate::osuser;
use crate::ports::free_port;
use crate::process::{Process, tail};
use crate::sql::{SUPERUSER, SUPERUSER_PASSWORD, explain};
use crate::wait::{self};
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;
use tokio_postgres::{NoTls, SimpleQueryMessage};

/// How PgBouncer is configured.
#[derive(Clone, Debug)]
pub struct PgbouncerOptions {
    pub pool_mode: &'static str,
    /// More lines of the section `[pgbouncer]`.
    pub more: &'static str,
}

impl Default for PgbouncerOptions {
    fn default() -> Self {
        Self { pool_mode: "transaction", more: "" }
    }
}

/// A running PgBouncer. Dropping it ends it.
pub struct Pgbouncer {
    pub port: u16,
    process: Process,
    dir: tempfile::TempDir,
    _owner: Owner,
}

impl Pgbouncer {
    /// Starts PgBouncer without any database, and waits until its console answers.
    pub async fn start(options: &PgbouncerOptions) -> Self {
        leftovers::clean("hathi-pgbouncer-");
        let dir = osuser::server_dir("hathi-pgbouncer-");
        let owner = Owner::of(dir.path()).expect("the lock of the run's directory");
        let port = free_port();
        let at = dir.path().display();
        let text = format!(
            "[databases]\n%include {at}/databases.ini\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir = {at}\nauth_type = trust\nauth_file = {at}/users.txt\nadmin_users = {SUPERUSER}\n\
             pool_mode = {}\nmax_client_conn = 500\n{}\n",
            options.pool_mode, options.more
        );
        let users = format!("\"{SUPERUSER}\" \"{SUPERUSER_PASSWORD}\"\n");
        for (name, text) in
            [("pgbouncer.ini", text.as_str()), ("users.txt", &users), ("databases.ini", "")]
        {
            let file = dir.path().join(name);
            std::fs::write(&file, text).expect("a file can be written");
            osuser::give(&file);
        }
        let process = Self::spawn(dir.path());
        let pgbouncer = Self { port, process, dir, _owner: owner };
        pgbouncer.ready().await;
        pgbouncer
    }

    fn spawn(dir: &Path) -> Process {
        let mut command = Command::new(crate::neighbours::PGBOUNCER.path());
        command.arg(dir.join("pgbouncer.ini")).current_dir(dir);
        Process::start(command, &dir.join("log"))
    }

    async fn ready(&self) {
        let answers = wait::until("PgBouncer's console", || self.admin("SHOW VERSION"));
        answers.await.unwrap_or_else(|why| panic!("{why}\n{}", self.log()));
    }

    /// The file of databases, which it includes.
    pub fn databases_file(&self) -> PathBuf {
        self.dir.path().join("databases.ini")
    }

    /// The directory of its Unix socket.
    pub fn socket_dir(&self) -> &Path {
        self.dir.path()
    }

    /// The last lines of its log.
    pub fn log(&self) -> String {
        tail(self.process.log(), 40)
    }

    /// Runs a command of the console, and returns its rows as text.
    ///
    /// # Errors
    /// It refuses, or gives no answer.
    pub async fn admin(&self, command: &str) -> Result<Vec<Vec<String>>, String> {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.port).user(SUPERUSER).dbname("pgbouncer");
        let (client, connection) = config.connect(NoTls).await.map_err(|why| explain(&why))?;
        let driver = hathi_tasks::spawn(connection);
        let answer = client.simple_query(command).await;
        driver.abort();
        let rows =
            answer.map_err(|why| explain(&why))?.into_iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(
                    (0..row.len()).map(|i| row.get(i).unwrap_or_default().to_owned()).collect(),
                ),
                _ => None,
            });
        Ok(rows.collect())
    }

    /// Names of the databases whose clients wait.
    ///
    /// # Errors
    /// As for [`Self::admin`].
    pub async fn paused(&self) -> Result<Vec<String>, String> {
        let databases = self.admin("SHOW DATABASES").await?;
        // The last two columns are `paused` and `disabled`.
        let paused = databases.into_iter().filter(|row| row[row.len() - 2] == "1");
        Ok(paused.map(|mut row| row.swap_remove(0)).collect())
    }

    /// Kills PgBouncer, and starts it again.
    pub async fn restart(&mut self) {
        self.process.kill();
        self.process = Self::spawn(self.dir.path());
        self.ready().await;
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }
}

impl Drop for Pgbouncer {
    fn drop(&mut self) {
        self.process.kill();
        leftovers::end_processes(self.dir.path());
    }
}

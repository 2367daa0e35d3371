//! PgBouncer's console: the database `pgbouncer`, which understands commands of its own and only the simple query
//! protocol.

use crate::settings::AdminConsole;
use fallible_iterator::FallibleIterator;
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::session::{ConnectTarget, SqlError, identifier};
use hathi_pgclient::wire::{
    ServerMessage, WireConnection, cells, unexpected as unexpected_message, within,
};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use std::collections::{BTreeMap, BTreeSet};

/// The largest answer that is read, in bytes: some ten thousand databases.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// A row by the names of its columns, which differ between the releases of PgBouncer.
pub type Row = BTreeMap<String, String>;

/// One session of an administrator. After an error that is not PgBouncer's own answer it must be dropped.
pub struct Console(WireConnection);

impl Console {
    /// Logs in.
    ///
    /// # Errors
    /// PgBouncer does not run or does not answer, or it refuses the user.
    pub async fn open(admin: &AdminConsole, by: Deadline) -> Result<Self, SqlError> {
        let target = ConnectTarget {
            host: admin.host.clone(),
            port: admin.port,
            dbname: "pgbouncer".to_owned(),
            login: Login {
                username: Some(admin.user.clone()),
                password: admin.password.as_ref().map(|secret| secret.expose().to_owned()),
                other_passwords: Vec::new(),
                // PgBouncer is on this machine, because it reads the router's file, but may demand TLS on its port.
                options: [("sslmode".to_owned(), "prefer".to_owned())].into(),
            },
            // PgBouncer refuses them.
            options: String::new(),
        };
        let database = [("database", "pgbouncer")];
        within(by, WireConnection::open(&target, &database, MAX_RESPONSE_BYTES)).await.map(Self)
    }

    /// Runs one command and returns its rows.
    ///
    /// # Errors
    /// `SqlError::Server`: PgBouncer refuses the command. Others: whether it took effect is unknown.
    pub async fn run(&mut self, command: &str, by: Deadline) -> Result<Vec<Row>, SqlError> {
        within(by, self.exchange(command)).await
    }

    async fn exchange(&mut self, command: &str) -> Result<Vec<Row>, SqlError> {
        self.0.send(|out| frontend::query(command, out)).await?;
        let (mut columns, mut rows, mut refusal) = (Vec::new(), Vec::new(), None);
        loop {
            match self.0.next().await? {
                Message::RowDescription(body) => {
                    let names = body.fields().map(|field| Ok(field.name().to_owned())).collect();
                    columns = names.map_err(|why| SqlError::Other(why.to_string()))?;
                }
                Message::DataRow(body) => {
                    let values = cells(&body)?.into_iter().map(Option::unwrap_or_default);
                    rows.push(columns.iter().cloned().zip(values).collect());
                }
                Message::ErrorResponse(body) => refusal = Some(ServerMessage::new(body.fields())),
                Message::ReadyForQuery(_) => {
                    return refusal.map_or(Ok(rows), |refusal| Err(refusal.into()));
                }
                Message::CommandComplete(_)
                | Message::EmptyQueryResponse
                | Message::NoticeResponse(_)
                | Message::ParameterStatus(_) => {}
                _ => return Err(unexpected_message()),
            }
        }
    }

    /// Lets the clients of these databases go on, and makes sure of it: a `PAUSE` that another session has sent may
    /// arrive after the first `RESUME`.
    ///
    /// # Errors
    /// As for [`Self::run`]. The databases may still be paused.
    pub async fn resume(&mut self, databases: &[String], by: Deadline) -> Result<(), SqlError> {
        loop {
            for name in databases {
                match self.run(&format!("RESUME {}", identifier(name)), by).await {
                    // The database is not paused, or does not exist any more.
                    Ok(_) | Err(SqlError::Server { .. }) => {}
                    Err(why) => return Err(why),
                }
            }
            let paused = self.paused_databases(by).await?;
            if !databases.iter().any(|name| paused.contains(name)) {
                return Ok(());
            }
        }
    }

    /// Returns the rows of `SHOW DATABASES`, also for the databases of `*` that have no connection. PgBouncer takes those
    /// off its list (tests/upstream/pgbouncer-unlisted-database.sh), and a command that names one puts it back for a
    /// moment.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn databases_including_idle(&mut self, by: Deadline) -> Result<Vec<Row>, SqlError> {
        let mut databases = self.run("SHOW DATABASES", by).await?;
        let pools = self.run("SHOW POOLS", by).await?;
        let names = pools.iter().filter_map(|pool| pool.get("database"));
        let mut idle: BTreeSet<&String> = names.collect();
        // The list may lose them again before it is read.
        for _ in 0..3 {
            idle.retain(|name| databases.iter().all(|row| row.get("name") != Some(name)));
            if idle.is_empty() {
                break;
            }
            for name in &idle {
                // The database has no connection that RECONNECT could close.
                match self.run(&format!("RECONNECT {}", identifier(name)), by).await {
                    Ok(_) | Err(SqlError::Server { .. }) => {}
                    Err(why) => return Err(why),
                }
            }
            let rows = self.run("SHOW DATABASES", by).await?.into_iter();
            databases
                .extend(rows.filter(|row| row.get("name").is_some_and(|name| idle.contains(name))));
        }
        Ok(databases)
    }

    /// Returns the names of the paused databases.
    async fn paused_databases(&mut self, by: Deadline) -> Result<BTreeSet<String>, SqlError> {
        let databases = self.run("SHOW DATABASES", by).await?;
        let is_paused = |row: &Row| row.get("paused").is_some_and(|paused| paused == "1");
        let paused = databases.into_iter().filter(is_paused);
        Ok(paused.filter_map(|mut row| row.remove("name")).collect())
    }
}

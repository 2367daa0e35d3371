//! One connection to a PostgreSQL. Every use of it has a deadline.
//!
//! `tokio-postgres` limits neither login nor query, and a query continues on the server when its future is
//! dropped. So each wait has an outer limit. After a timeout the query is cancelled, and the caller must
//! drop the session.

use crate::Login;
use crate::conninfo::ServerAddress;
use crate::pending_logins::LoginKind;
use crate::tls::{Connector, TlsOptions};
use crate::wire::{KEEPALIVE_COUNT, KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, within};
use futures::FutureExt;
use hathi_dcs::Deadline;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, SimpleQueryMessage, SimpleQueryRow};

pub use postgres_protocol::escape::{escape_identifier as identifier, escape_literal as literal};

/// Reason why a query has no result. The variants are the cases that callers distinguish.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SqlError {
    /// SQLSTATE 57P03: the server runs and does not accept connections (yet).
    #[error("{0}")]
    Rejecting(String),
    /// No server listens at this address.
    #[error("{0}")]
    NoResponse(String),
    #[error("{}", describe_timeout(*waited_ms))]
    TimedOut { waited_ms: u64 },
    /// The server answered with an error.
    #[error("{message} ({code})")]
    Server { code: String, message: String },
    #[error("{0}")]
    Other(String),
}

fn describe_timeout(waited_ms: u64) -> String {
    match waited_ms {
        0 => "hathi had no time left to ask".to_owned(),
        _ => format!("no answer within {waited_ms} ms"),
    }
}

impl From<tokio_postgres::Error> for SqlError {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(db) = error.as_db_error() {
            let message = db.message().to_owned();
            if *db.code() == SqlState::CANNOT_CONNECT_NOW {
                return Self::Rejecting(message);
            }
            return Self::Server { code: db.code().code().to_owned(), message };
        }
        let mut text = error.to_string();
        let mut source = std::error::Error::source(&error);
        let mut refused = false;
        while let Some(cause) = source {
            text = format!("{text}: {cause}");
            refused |= cause.downcast_ref::<std::io::Error>().is_some_and(|io| {
                use std::io::ErrorKind::{ConnectionRefused, NotFound};
                matches!(io.kind(), ConnectionRefused | NotFound)
            });
            source = cause.source();
        }
        if refused { Self::NoResponse(text) } else { Self::Other(text) }
    }
}

impl SqlError {
    /// The deadline had passed before the question, so nothing was sent.
    pub const NOT_ASKED: Self = Self::TimedOut { waited_ms: 0 };

    /// The server's error code, if it sent one.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Server { code, .. } => Some(code),
            Self::Rejecting(_) | Self::NoResponse(_) | Self::TimedOut { .. } | Self::Other(_) => {
                None
            }
        }
    }

    /// True if the server refused the password of a login.
    pub fn is_wrong_password(&self) -> bool {
        self.code() == Some(SqlState::INVALID_PASSWORD.code())
    }
}

/// Something that fails the logins to a working server, and that a superuser can go past. All members may share it, so
/// it must not keep the agents out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginObstacle {
    /// An event trigger, since PostgreSQL 17.
    Trigger,
    /// A library that each new session loads.
    Library,
}

impl LoginObstacle {
    /// Returns the options that go past it. `None`: it does not raise an error with this code.
    fn bypass(self, code: &str) -> Option<&'static str> {
        let is_any = |classes: &[&str]| classes.iter().any(|class| code.starts_with(class));
        match self {
            // These are the server's own: no such user or database, no free resources, shutting down.
            Self::Trigger => {
                (!is_any(&["28", "3D", "53", "57"])).then_some("-c event_triggers=off")
            }
            Self::Library => is_any(&["58", "XX", "42", "55", "0A"])
                .then_some("-c session_preload_libraries= -c local_preload_libraries="),
        }
    }
}

/// Time in milliseconds that a session has had for its answers in vain, at which it is given up.
const UNANSWERED_LIMIT_MS: u64 = 3_000;

/// A connection and the task that drives it; both end when it is dropped.
pub struct Session {
    client: Client,
    /// TLS for the cancel request, which opens a new connection.
    tls: Connector,
    /// `None` only while the session is being closed.
    driver: Option<JoinHandle<()>>,
    notification: Arc<Notify>,
    /// Is notified if the server ends this session because another of its processes has crashed.
    pub on_crash: Arc<OnceLock<Arc<Notify>>>,
    /// What this login went past, and the error of the login before it.
    bypassed: Option<(LoginObstacle, SqlError)>,
    /// The last query has no answer, and was not cancelled.
    is_busy: AtomicBool,
    /// The sum of the waits since the last answer, in milliseconds.
    unanswered_ms: AtomicU64,
}

impl Drop for Session {
    fn drop(&mut self) {
        // A query that waits for a lock would keep its connection of the server.
        if *self.is_busy.get_mut() {
            self.cancel_query();
        }
        if let Some(driver) = &self.driver {
            driver.abort();
        }
    }
}

/// Parameters of a connection.
#[derive(Clone, Debug)]
pub struct ConnectTarget {
    pub host: String,
    pub port: u16,
    pub dbname: String,
    pub login: Login,
    /// `-c name=value …`
    pub options: String,
}

/// The options of every connection of the agent, without `statement_timeout`.
///
/// A cluster may have `serializable` as its default isolation level. A standby refuses that level, so each
/// session sets another one. The time limits that a cluster has for its clients are not meant for the agent,
/// which has a deadline for each statement.
pub const SESSION_OPTIONS: &str = "-c search_path=pg_catalog -c synchronous_commit=local \
                       -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 \
                       -c default_transaction_isolation=read\\ committed";

/// More time limits for clients, each with the first major version that has it. An older server refuses a login
/// that names them, so they are lifted afterwards.
const NEWER_TIME_LIMITS: [(&str, u32); 2] =
    [("idle_session_timeout", 14), ("transaction_timeout", 17)];

impl ConnectTarget {
    /// Returns a target for each host of another server.
    pub fn remote(address: &ServerAddress, login: &Login, statement_timeout_ms: u64) -> Vec<Self> {
        let mut ports = address.port.split(',').cycle();
        let hosts = address.host.split(',').map(|host| Self {
            host: host.to_owned(),
            port: ports.next().and_then(|port| port.parse().ok()).unwrap_or(5432),
            dbname: address.dbname.clone(),
            login: login.clone(),
            options: format!("-c statement_timeout={statement_timeout_ms} {SESSION_OPTIONS}"),
        });
        hosts.collect()
    }

    /// Returns the same target with another password.
    pub fn with_password(&self, password: &str) -> Self {
        Self { login: self.login.with_password(password), ..self.clone() }
    }
}

impl Session {
    /// Logs in, with the first of the login's passwords that the server accepts.
    pub async fn open(target: &ConnectTarget, by: Deadline) -> Result<Self, SqlError> {
        let mut opened = Self::open_with_password(target, by).await;
        for password in &target.login.other_passwords {
            if !opened.as_ref().is_err_and(SqlError::is_wrong_password) {
                break;
            }
            opened = Self::open_with_password(&target.with_password(password), by).await;
        }
        opened
    }

    /// Returns when a channel of `LISTEN` has been notified since the last call. The caller limits the time.
    pub async fn wait_for_notification(&self) {
        self.notification.notified().await;
    }

    async fn open_with_password(target: &ConnectTarget, by: Deadline) -> Result<Self, SqlError> {
        let error = match Self::log_in(target, by).await {
            Ok(session) => return Ok(session),
            Err(error) => error,
        };
        for obstacle in [LoginObstacle::Trigger, LoginObstacle::Library] {
            let Some(bypass) = error.code().and_then(|code| obstacle.bypass(code)) else {
                continue;
            };
            let options = format!("{} {bypass}", target.options);
            if let Ok(mut session) =
                Self::log_in(&ConnectTarget { options, ..target.clone() }, by).await
            {
                session.bypassed = Some((obstacle, error));
                return Ok(session);
            }
        }
        Err(error)
    }

    async fn log_in(target: &ConnectTarget, by: Deadline) -> Result<Self, SqlError> {
        let mut config = tokio_postgres::Config::new();
        config
            .host(&target.host)
            .port(target.port)
            .dbname(&target.dbname)
            .application_name("hathi")
            .connect_timeout(Duration::from_secs(3))
            .keepalives_idle(KEEPALIVE_IDLE)
            .keepalives_interval(KEEPALIVE_INTERVAL)
            .keepalives_retries(KEEPALIVE_COUNT);
        // PgBouncer refuses even empty ones.
        if !target.options.is_empty() {
            config.options(&target.options);
        }
        match &target.login.username {
            Some(user) => config.user(user),
            None => config.user(operating_system_user()),
        };
        if let Some(password) = &target.login.password {
            config.password(password);
        }
        let tls = TlsOptions::new(&target.host, &target.login).map_err(SqlError::Other)?;
        config.ssl_mode(tls.mode).channel_binding(tls.channel_binding);
        let (kind, connector) = (LoginKind::of(target, false), tls.connector.clone());
        let connect = async {
            kind.wait_for_turn().await;
            Ok(kind.run(async move { config.connect(connector).await }.boxed()).await?)
        };
        let (client, mut connection) = within(by, connect).await?;
        let lift_limits = without_time_limits(connection.parameter("server_version"));
        let notification = Arc::new(Notify::new());
        let on_crash = Arc::<OnceLock<Arc<Notify>>>::default();
        let (listener, crash) = (notification.clone(), on_crash.clone());
        let driver = hathi_tasks::spawn(async move {
            // The next query reports the error.
            while let Some(Ok(message)) =
                std::future::poll_fn(|it| connection.poll_message(it)).await
            {
                match message {
                    AsyncMessage::Notification(_) => listener.notify_one(),
                    AsyncMessage::Notice(it) if *it.code() == SqlState::CRASH_SHUTDOWN => {
                        crash.get().into_iter().for_each(|it| it.notify_one());
                    }
                    _ => {}
                }
            }
        });
        let session = Self {
            client,
            tls: tls.connector,
            driver: Some(driver),
            notification,
            on_crash,
            bypassed: None,
            is_busy: AtomicBool::new(false),
            unanswered_ms: AtomicU64::new(0),
        };
        if !lift_limits.is_empty() {
            session.run(&lift_limits, by).await?;
        }
        Ok(session)
    }

    /// Returns what has refused this session at first, with its error.
    pub fn bypassed(&self) -> Option<&(LoginObstacle, SqlError)> {
        self.bypassed.as_ref()
    }

    /// Ends the session as the protocol demands. A server may log a session that is only dropped.
    pub async fn close(mut self, by: Deadline) {
        let Some(mut driver) = self.driver.take() else { return };
        // The driver sends the last message when its client is gone.
        drop(self);
        if tokio::time::timeout(by.left(), &mut driver).await.is_err() {
            driver.abort();
        }
    }

    /// True if the connection has ended, or was given up because the server did not answer.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed() || self.unanswered_ms.load(Ordering::Relaxed) >= UNANSWERED_LIMIT_MS
    }

    /// Runs statements and returns the rows of all of them. After an error that is not the server's own
    /// answer, the session must be dropped.
    pub async fn rows(&self, sql: &str, by: Deadline) -> Result<Vec<SimpleQueryRow>, SqlError> {
        let answer = self.read(sql, by).await;
        if let Err(SqlError::TimedOut { waited_ms: 1.. }) = answer {
            // The request to cancel may hit a later query.
            self.unanswered_ms.store(UNANSWERED_LIMIT_MS, Ordering::Relaxed);
            self.is_busy.store(false, Ordering::Relaxed);
            self.cancel_query();
        }
        answer
    }

    /// Like [`Self::rows`], for a short query that changes nothing. After a timeout it goes on, and the session can be
    /// used until [`Self::is_closed`]: a cancel request and a login would cost a busy server more.
    pub async fn read(&self, sql: &str, by: Deadline) -> Result<Vec<SimpleQueryRow>, SqlError> {
        let query = async {
            self.is_busy.store(true, Ordering::Relaxed);
            let answer = self.client.simple_query(sql).await;
            self.is_busy.store(false, Ordering::Relaxed);
            self.unanswered_ms.store(0, Ordering::Relaxed);
            Ok(answer?)
        };
        let answer = within(by, query).await;
        if let Err(SqlError::TimedOut { waited_ms }) = answer {
            self.unanswered_ms.fetch_add(waited_ms, Ordering::Relaxed);
        }
        let row = |message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        };
        Ok(answer?.into_iter().filter_map(row).collect())
    }

    /// Cancels the running query in the background.
    fn cancel_query(&self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (cancel, tls) = (self.client.cancel_token(), self.tls.clone());
        runtime.spawn(async move {
            // A frozen server does not accept the cancel request either, so that is limited to one second.
            let _ = tokio::time::timeout(Duration::from_secs(1), cancel.cancel_query(tls)).await;
        });
    }

    /// Returns the first row.
    pub async fn row(&self, sql: &str, by: Deadline) -> Result<SimpleQueryRow, SqlError> {
        let rows = self.rows(sql, by).await?;
        rows.into_iter().next().ok_or_else(|| SqlError::Other("the query gave no row".into()))
    }

    pub async fn run(&self, sql: &str, by: Deadline) -> Result<(), SqlError> {
        self.rows(sql, by).await.map(|_| ())
    }
}

/// Returns the statements that lift [`NEWER_TIME_LIMITS`] on a server that reports this version, such as `19beta1`.
fn without_time_limits(version: Option<&str>) -> String {
    let digits = version.and_then(|text| text.split(|c: char| !c.is_ascii_digit()).next());
    let major: u32 = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
    let supported = NEWER_TIME_LIMITS.iter().filter(|(_, since)| major >= *since);
    supported.map(|(name, _)| format!("SET {name} = 0;")).collect()
}

/// Returns the user that libpq would log in as.
pub fn operating_system_user() -> String {
    let name = hathi_process::owner::effective_user_name();
    name.or_else(|| std::env::var("USER").ok()).unwrap_or_else(|| "postgres".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `id` asks the C library, as libpq does, and so knows the users of LDAP too.
    #[test]
    fn the_default_user_is_the_one_that_the_system_names() {
        let id = std::process::Command::new("id").arg("-un").output().unwrap();
        let named = id.status.success().then(|| String::from_utf8(id.stdout).unwrap());
        let expected = named.or_else(|| std::env::var("USER").ok()).unwrap_or("postgres".into());
        assert_eq!(operating_system_user(), expected.trim());
    }

    #[test]
    fn text_is_quoted_for_sql() {
        assert_eq!(literal("a'b"), "'a''b'");
        assert_eq!(literal("a\\'b"), " E'a\\\\''b'");
        assert_eq!(identifier("a\"b"), "\"a\"\"b\"");
    }
}

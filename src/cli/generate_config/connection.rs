//! Connects to the server that is taken over, as libpq would.

use anyhow::{Context, anyhow, bail};
use hathi_config::Environment;
use hathi_ctl::Console;
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::client_parameters::{ClientParameters, GivenLogin};
use hathi_pgclient::conninfo::{Conninfo, ServerAddress};
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres::default_socket_directory;
use std::io::IsTerminal;
use std::path::Path;

/// Time limit of a login, in milliseconds.
const LOGIN_TIMEOUT_MS: u64 = 10_000;
/// The session reads catalogs only. Its options hide values of the server, which `RunningServer` finds in the files.
const SESSION_OPTIONS: &str = "-c statement_timeout=30000 -c search_path=pg_catalog";

/// What a connection string may contain.
const DSN_KEYS: [&str; 22] = [
    "application_name",
    "channel_binding",
    "client_encoding",
    "connect_timeout",
    "dbname",
    "fallback_application_name",
    "gssencmode",
    "host",
    "hostaddr",
    "passfile",
    "password",
    "port",
    "require_auth",
    "service",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslnegotiation",
    "sslpassword",
    "sslrootcert",
    "target_session_attrs",
    "user",
];

/// A session with the server.
pub struct Connection {
    pub session: Session,
    /// The host and port, for messages.
    pub endpoint: String,
    /// The login that succeeded. The agent will use it, too.
    pub login: Login,
    /// The session goes through a Unix socket.
    pub by_socket: bool,
}

/// The error of a login for which the server wants a password, and none is known.
#[derive(Debug)]
pub struct MissingPassword(pub String);

impl std::fmt::Display for MissingPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Logs in with the connection string and the `PG*` variables. A missing password is asked for, if there is a terminal.
///
/// # Errors
/// One line: the place, the reason, and what to do.
pub async fn open(dsn: Option<&str>, environment: &Environment) -> anyhow::Result<Connection> {
    let conninfo = parse_dsn(dsn)?;
    let parameters =
        ClientParameters::read_with(environment, &conninfo).map_err(|why| anyhow!(why))?;
    let value = |key: &str| parameters.value(key).map(str::to_owned);
    let port = value("port").unwrap_or_else(|| "5432".to_owned());
    let host = value("host").or_else(|| value("hostaddr"));
    let host = host.unwrap_or_else(|| socket_directory(&port));
    let dbname = value("dbname").unwrap_or_else(|| "postgres".to_owned());
    let address = ServerAddress { host, port, dbname: dbname.clone() };
    let mut password = None;
    loop {
        let login = GivenLogin {
            password: password.clone(),
            dbname: Some(dbname.clone()),
            ..GivenLogin::default()
        };
        let (targets, warnings) = parameters.targets(&address, &login);
        for warning in warnings {
            eprintln!("warning: {warning}");
        }
        let mut last_error = anyhow!("no host is named");
        let mut user_without_password = None;
        for mut target in targets {
            target.connect.options = SESSION_OPTIONS.to_owned();
            let connect = &target.connect;
            let endpoint = format!("{}, port {}", connect.host, connect.port);
            let by_socket = connect.host.starts_with('/');
            match Session::open(connect, Deadline::in_ms(LOGIN_TIMEOUT_MS)).await {
                Ok(session) => {
                    let login = target.connect.login;
                    return Ok(Connection { session, endpoint, login, by_socket });
                }
                Err(error) => {
                    let user = connect.login.username.clone().unwrap_or_default();
                    let advice = advice(&error, by_socket);
                    let why = format!("PostgreSQL at {endpoint}: {error}{advice}");
                    last_error = if is_missing_password(&error) {
                        user_without_password = Some(user);
                        anyhow::Error::msg(MissingPassword(why))
                    } else {
                        anyhow::Error::msg(why)
                    };
                }
            }
        }
        match user_without_password.filter(|_| password.is_none() && std::io::stdin().is_terminal())
        {
            Some(user) => {
                let question = format!("Password for user {user}");
                password = Some(Console::default().ask_hidden(&question).await?);
            }
            None => return Err(last_error),
        }
    }
}

/// Reads the connection string. A misspelt name must not lead to another server.
fn parse_dsn(dsn: Option<&str>) -> anyhow::Result<Conninfo> {
    let Some(text) = dsn else { return Ok(Conninfo::default()) };
    let form =
        "--dsn: \"host=HOST port=5432 user=USER\" or postgresql://USER@HOST:5432/ is expected";
    let conninfo = Conninfo::from_dsn(text).context(form)?;
    if let Some(key) = conninfo.0.keys().find(|key| !DSN_KEYS.contains(&key.as_str())) {
        bail!("--dsn: {key} is not known here; leave it out, or correct it");
    }
    Ok(conninfo)
}

/// Returns libpq's directory of sockets, or `/tmp` if only that one has a socket for this port.
fn socket_directory(port: &str) -> String {
    let default = default_socket_directory();
    let has_socket =
        |directory: &str| Path::new(directory).join(format!(".s.PGSQL.{port}")).exists();
    if !has_socket(&default) && has_socket("/tmp") { "/tmp".to_owned() } else { default }
}

/// True if the server wants a password and none is known.
fn is_missing_password(error: &SqlError) -> bool {
    matches!(error, SqlError::Other(text) if text.contains("password missing"))
}

fn advice(error: &SqlError, by_socket: bool) -> &'static str {
    let is_refused = error.code().is_some_and(|code| code.starts_with("28"));
    if is_missing_password(error) {
        "; set PGPASSWORD, write the password to ~/.pgpass, or run this on a terminal"
    } else if is_refused && by_socket {
        "; run this as the operating system user of PostgreSQL, or name a superuser and its password"
    } else if is_refused {
        "; name a superuser and its password"
    } else if matches!(error, SqlError::NoResponse(_)) {
        "; name the server with --dsn or with PGHOST and PGPORT"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection string with a mistake is refused.
    #[test]
    fn a_misspelt_connection_string_is_named() {
        assert_eq!(parse_dsn(Some("host=/run/x port=5433")).unwrap().0["port"], "5433");
        assert_eq!(parse_dsn(None).unwrap(), Conninfo::default());
        for (dsn, word) in
            [("prot=5433", "prot"), ("db1", "--dsn"), ("postgresql://a/?prot=1", "prot")]
        {
            let error = parse_dsn(Some(dsn)).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}

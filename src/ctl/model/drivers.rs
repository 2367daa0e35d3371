//! The connection strings of the common drivers, which give the same words different meanings.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters that are encoded in a part of a URI.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

/// A library with which applications connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Driver {
    Libpq,
    Pgjdbc,
    Pgx,
    Asyncpg,
    TokioPostgres,
}

/// The server that a client wants among those of its string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Primary,
    Standby,
    /// A balancer has chosen already.
    Any,
}

/// Returns a connection string of libpq with this database, and with the role of the same name.
pub fn with_owner(uri: &str, name: &str, password: Option<&str>) -> String {
    let hathi_dcs::UrlParts { hosts, tail, .. } = hathi_dcs::UrlParts::of(uri);
    let options = tail.split_once('?').unwrap_or_default().1;
    let password = password.map(|it| format!(":{}", utf8_percent_encode(it, RESERVED)));
    format!("postgresql://{name}{}@{hosts}/{name}?{options}", password.unwrap_or_default())
}

impl Driver {
    /// Returns a URI that finds the target among `servers`, each of which is `HOST:PORT`. `authority` is the file with
    /// which the client verifies them.
    pub fn connection_string(
        self,
        target: Target,
        user: Option<&str>,
        servers: &[String],
        authority: Option<&str>,
    ) -> String {
        // Keepalives cover the wait for a result, and only `tcp_user_timeout` covers a statement that is on its way. It is
        // long because Linux also applies it to a server that does not read, as in a COPY that waits for a lock.
        let timeouts = match self {
            Self::Libpq => {
                "&connect_timeout=2&tcp_user_timeout=15000&keepalives_idle=1&keepalives_interval=1"
            }
            // It counts seconds.
            Self::TokioPostgres => {
                "&connect_timeout=2&tcp_user_timeout=15&keepalives_idle=1&keepalives_interval=1"
            }
            Self::Pgjdbc => "&connectTimeout=2&socketTimeout=60&hostRecheckSeconds=1",
            // These two send each option that they do not know to the server.
            Self::Pgx => "&connect_timeout=2",
            Self::Asyncpg => "",
        };
        let tls = match authority.map(|it| utf8_percent_encode(it, RESERVED_IN_PATH)) {
            None => String::new(),
            Some(_) if self == Self::TokioPostgres => "&sslmode=require".to_owned(),
            Some(file) => format!("&sslmode=verify-full&sslrootcert={file}"),
        };
        let scheme = if self == Self::Pgjdbc { "jdbc:postgresql" } else { "postgresql" };
        let target = match (self, target) {
            (Self::Pgjdbc, Target::Primary) => "targetServerType=primary",
            (Self::Pgjdbc, Target::Standby) => "targetServerType=preferSecondary",
            (Self::Pgjdbc, Target::Any) => "targetServerType=any",
            (_, Target::Primary) => "target_session_attrs=read-write",
            (Self::TokioPostgres, Target::Standby) => "target_session_attrs=read-only",
            (_, Target::Standby) => "target_session_attrs=prefer-standby",
            (_, Target::Any) => "target_session_attrs=any",
        };
        // The name may come from a file of the agent's user, and root runs the command.
        let user =
            user.map(|it| format!("{}@", utf8_percent_encode(it, RESERVED))).unwrap_or_default();
        format!("{scheme}://{user}{}/postgres?{target}{tls}{timeouts}", servers.join(","))
    }

    /// Returns what the string cannot do. `is_list`: it has several servers.
    pub(crate) fn limitation(self, is_list: bool) -> Option<&'static str> {
        Some(match self {
            Self::Pgjdbc => {
                "socketTimeout also ends a query that is silent for 60 s; set it above your longest one. With TLS 1.3, the error comes only after twice that time."
            }
            Self::Pgx if is_list => {
                "No option of pgx ends a session with a dead machine: give each query a context with a deadline, or use a balancer on its own machine."
            }
            Self::Asyncpg if is_list => {
                "asyncpg does not get past a dead machine in this list: only a floating address or a balancer on its own machine helps there."
            }
            Self::Libpq | Self::Pgx | Self::Asyncpg => return None,
            Self::TokioPostgres => {
                "tokio-postgres reads no certificate from the string: with TLS, give the authority to its connector."
            }
        })
    }
}

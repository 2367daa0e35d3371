//! Writes the passfiles with which PostgreSQL and its tools log in at other servers.

use crate::config_files::ConfigFiles;
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::Login;
use hathi_pgclient::conninfo::{ServerAddress, passfile};
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_data_dir::atomic_files::replace_secret;
use std::path::Path;

/// Time limit in milliseconds for finding out which of several passwords a server accepts.
const LOGIN_LIMIT_MS: u64 = 1_000;

impl ConfigFiles {
    /// Writes the passfile of this login at this address, with the password that the server there accepts. Does not
    /// touch the file if there is no password.
    pub async fn write_passfile(
        &self,
        path: &Path,
        address: &ServerAddress,
        login: &hathi_pgclient::Login,
    ) -> Result<(), PgError> {
        let login = self.accepted_login(address, login, Deadline::in_ms(LOGIN_LIMIT_MS)).await;
        let Some(text) = passfile(address, &login) else { return Ok(()) };
        let path = path.to_owned();
        let written = self.data_dir.change("writing the passfile", move |_| {
            if let Some(directory) = path.parent() {
                std::fs::create_dir_all(directory)?;
            }
            replace_secret(&path, text.as_bytes())
        });
        written.await
    }

    /// Returns the login with the password that the server at this address accepts. Without an answer the first one
    /// counts.
    pub async fn accepted_login(
        &self,
        address: &ServerAddress,
        login: &Login,
        by: Deadline,
    ) -> Login {
        let passwords = login.password.iter().chain(&login.other_passwords);
        let attempts: Vec<Login> =
            passwords.map(|password| login.with_password(password)).collect();
        // pg_hba.conf may admit the user of the standbys to nothing but replication.
        let streams = login.username == self.server.settings().replication.username;
        if attempts.len() > 1 {
            for attempt in &attempts {
                match try_login(address, attempt, streams, by).await {
                    Ok(()) => return attempt.clone(),
                    Err(why) if why.is_wrong_password() => {}
                    Err(_) => break,
                }
            }
        }
        attempts.into_iter().next().unwrap_or_else(|| login.clone())
    }
}

/// Logs in to the first host that answers.
async fn try_login(
    address: &ServerAddress,
    login: &Login,
    streams: bool,
    by: Deadline,
) -> Result<(), SqlError> {
    let mut last = SqlError::Other("no host".into());
    for target in ConnectTarget::remote(address, login, 0) {
        let opened = if streams {
            ReplicationConnection::open(&target, by).await.map(drop)
        } else {
            Session::open(&target, by).await.map(drop)
        };
        match opened {
            Ok(()) => return Ok(()),
            Err(why) if why.is_wrong_password() => return Err(why),
            Err(why) => last = why,
        }
    }
    Err(last)
}

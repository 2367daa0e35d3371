//! Changes the passwords of the agent's users in the database, and finds out which ones are in force.
//! (PG-590 … PG-593)

use crate::config::known_passwords::{AgentUser, KnownPasswords, UserPasswords, record_file};
use crate::config::last_start::StartMemory;
use crate::config::postgresql_conf::RecoverySettings;
use crate::data_dir::atomic_files::replace_if_changed;
use crate::server::{LocalPostgres, on_disk};
use crate::sql::replication_protocol::ReplicationConnection;
use crate::sql::stored_password;
use crate::sql::stored_password::PasswordStorage;
use crate::sql::users::quiet_session;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::Login;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, identifier, literal};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;

const OPERATION: &str = "changing the passwords";
/// Time limit in milliseconds for reading the stored passwords.
const QUERY_LIMIT_MS: u64 = 1_000;

/// The stored passwords, by the user's name in the database.
type StoredPasswords = BTreeMap<String, String>;

impl LocalPostgres {
    /// Watches the users whose configured password the local server does not accept yet.
    pub fn awaited_passwords(&self) -> watch::Receiver<BTreeSet<AgentUser>> {
        self.awaited.subscribe()
    }

    /// Returns the users for whom a new password is configured, while the old one is in force.
    pub fn changed_passwords(&self) -> BTreeSet<AgentUser> {
        self.passwords.lock().changed()
    }

    /// Changes what is known of the passwords, and with it the logins in use. Returns whether something changed.
    pub(crate) fn change_known_passwords(&self, change: impl FnOnce(&mut KnownPasswords)) -> bool {
        self.change_start_memory_and_passwords(|_, known| change(known))
    }

    /// Changes both of what the settings in use are made of. Returns whether the passwords have changed.
    pub(crate) fn change_start_memory_and_passwords(
        &self,
        change: impl FnOnce(&mut StartMemory, &mut KnownPasswords),
    ) -> bool {
        let (is_new, awaited) = self.change_start_memory(|memory| {
            let mut known = self.passwords.lock();
            let before = known.clone();
            change(memory, &mut known);
            (*known != before, known.awaited())
        });
        if is_new {
            self.awaited.send_if_modified(|now| {
                let is_other = *now != awaited;
                *now = awaited;
                is_other
            });
            self.save_passwords();
        }
        is_new
    }

    /// Saves the passwords for the next agent, beside the caller. (PG-593)
    pub(crate) fn save_passwords(&self) {
        let postgres = self.clone();
        tokio::spawn(async move {
            // One after the other, so that the last one writes what is known last.
            let _writing = postgres.files.lock().await;
            let settings = postgres.settings();
            let Some(text) = postgres.passwords.lock().record(&settings) else { return };
            let saved = on_disk(move || match record_file(&settings) {
                Some(path) => replace_if_changed(&path, &text, 0o600).map(|_| ()),
                None => Ok(()),
            });
            if let Some(Err(why)) = saved.await {
                tracing::debug!(target: "hathi::postgres", "the passwords for the next agent: {why}");
            }
        });
    }

    /// Asks the local server which passwords it has stored, and uses those first from now on. Changes nothing if the
    /// server does not answer. (PG-591)
    pub async fn check_passwords(&self, by: Deadline) {
        // The cycles need this connection, too.
        let by = by.earlier(Deadline::in_ms(QUERY_LIMIT_MS));
        let stored = {
            let Ok(mut held) = tokio::time::timeout(by.left(), self.session.lock()).await else {
                return;
            };
            let Some(session) = held.as_ref() else { return };
            match self.stored_passwords(session, by).await {
                Ok(stored) => stored,
                Err(why) => {
                    if why.code().is_none() {
                        *held = None;
                    }
                    tracing::debug!(target: "hathi::postgres", "the passwords in force: {why}");
                    return;
                }
            }
        };
        let known = self.passwords.lock().clone();
        let Some(found) = on_disk(move || passwords_in_force(&known, &stored)).await else {
            return;
        };
        if self.change_known_passwords(|known| known.note_stored(&found)) {
            self.renew_passfile().await;
        }
    }

    async fn stored_passwords(
        &self,
        session: &Session,
        by: Deadline,
    ) -> Result<StoredPasswords, SqlError> {
        let names: Vec<String> =
            self.passwords.lock().0.values().map(|known| literal(&known.username)).collect();
        if names.is_empty() {
            return Ok(StoredPasswords::new());
        }
        let sql = format!(
            "SELECT rolname, rolpassword FROM pg_authid WHERE rolname IN ({})",
            names.join(", ")
        );
        let rows = session.rows(&sql, by).await?;
        let text = |row: &tokio_postgres::SimpleQueryRow, at: usize| row.get(at).map(str::to_owned);
        Ok(rows.iter().filter_map(|row| text(row, 0).zip(text(row, 1))).collect())
    }

    /// Writes the password in force for the next connection of the WAL receiver. The present one goes on. (PG-592)
    async fn renew_passfile(&self) {
        let Some(RecoverySettings::Standby(Some(upstream))) = self.recovery() else { return };
        let Some(address) = ServerAddress::from_url(&upstream.conn_url) else { return };
        let settings = self.settings();
        let written = self.write_passfile(&settings.pgpass, &address, &settings.replication).await;
        if let Err(why) = written {
            // The next cycle finds the difference.
            tracing::debug!(target: "hathi::postgres", "{why}");
        }
    }

    /// Gives these users their configured passwords, if earlier ones are stored: then the configuration is what
    /// changed. Only a primary can do that. (PG-590)
    ///
    /// # Errors
    /// No password was changed. Ask again.
    pub async fn change_passwords(
        &self,
        users: &BTreeSet<AgentUser>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let changed = self.change_stored_passwords(users, by).await;
        self.check_passwords(by).await;
        changed.map_err(|why| Self::failed(OPERATION, why))
    }

    async fn change_stored_passwords(
        &self,
        users: &BTreeSet<AgentUser>,
        by: Deadline,
    ) -> Result<(), SqlError> {
        const STORAGE: &str = "SELECT current_setting('password_encryption') AS encryption, \
             current_setting('scram_iterations', true) AS iterations";
        let session = quiet_session(&self.reachable_settings(), by).await?;
        let row = session.row(STORAGE, by).await?;
        let text = |name: &str| row.try_get(name).ok().flatten().map(str::to_owned);
        let storage = PasswordStorage {
            encryption: text("encryption").unwrap_or_default(),
            iterations: text("iterations").filter(|text| !text.is_empty()),
        };
        let stored = self.stored_passwords(&session, by).await?;
        let mut known = self.passwords.lock().clone();
        known.0.retain(|user, _| users.contains(user));
        let new = on_disk(move || new_passwords(&known, &stored, &storage)).await;
        let new = new.unwrap_or_default();
        if new.is_empty() {
            return Ok(());
        }
        // Several statements in one message are one transaction.
        let statement = |(name, password): (&String, &String)| {
            format!("ALTER ROLE {} PASSWORD {}", identifier(name), literal(password))
        };
        let statements: Vec<String> = new.iter().map(statement).collect();
        session.run(&statements.join("; "), by).await?;
        let names: Vec<&str> = new.keys().map(String::as_str).collect();
        tracing::info!(
            target: "hathi::postgres",
            "PG-590: the new passwords of postgresql.authentication are in force: {}", names.join(", ")
        );
        Ok(())
    }

    /// Returns the login with the password that the server at this address accepts. Without an answer the first one
    /// counts. (PG-592)
    pub(crate) async fn accepted_login(
        &self,
        address: &ServerAddress,
        login: &Login,
        by: Deadline,
    ) -> Login {
        let passwords = login.password.iter().chain(&login.other_passwords);
        let attempts: Vec<Login> =
            passwords.map(|password| login.with_password(password)).collect();
        // pg_hba.conf may admit the user of the standbys to nothing but replication.
        let streams = login.username == self.settings().replication.username;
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
        let opened = match streams {
            true => ReplicationConnection::open(&target, by).await.map(drop),
            false => Session::open(&target, by).await.map(drop),
        };
        match opened {
            Ok(()) => return Ok(()),
            Err(why) if why.is_wrong_password() => return Err(why),
            Err(why) => last = why,
        }
    }
    Err(last)
}

/// Returns what the database has to store for each user whose stored password is an earlier one. Takes as long as a
/// login for each of them.
fn new_passwords(
    known: &KnownPasswords,
    stored: &StoredPasswords,
    storage: &PasswordStorage,
) -> StoredPasswords {
    let new = |passwords: &UserPasswords| {
        let UserPasswords { username, configured, tried, .. } = passwords;
        let old = stored.get(username)?;
        let is_stored = |password: &String| stored_password::is_of(old, username, password);
        let is_earlier = !is_stored(configured) && tried.iter().any(is_stored);
        is_earlier.then(|| (username.clone(), storage.stored(old, username, configured)))
    };
    known.0.values().filter_map(new).collect()
}

/// Returns which of the known passwords each user has in the database. Takes as long as a login for each of them.
fn passwords_in_force(
    known: &KnownPasswords,
    stored: &StoredPasswords,
) -> BTreeMap<AgentUser, Option<String>> {
    let in_force = |(user, passwords): (&AgentUser, &UserPasswords)| {
        let UserPasswords { username, tried, .. } = passwords;
        let stored = stored.get(username);
        let is = |password: &&String| {
            stored.is_some_and(|stored| stored_password::is_of(stored, username, password))
        };
        (*user, tried.iter().find(is).cloned())
    };
    known.0.iter().map(in_force).collect()
}

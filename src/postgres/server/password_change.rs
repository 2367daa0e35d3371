//! Changes the passwords of the agent's users in the database, and finds out which ones are in force.

use crate::config_files::ConfigFiles;
use crate::sql::users::quiet_session;
use crate::state::ServerState;
use crate::supervisor::Supervisor;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{Session, SqlError, identifier, literal};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_formats::stored_password::{self, PasswordStorage};
use hathi_postgres_settings::known_passwords::{AgentUser, KnownPasswords, UserPasswords};
use hathi_postgres_settings::postgresql_conf::RecoverySettings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const OPERATION: &str = "changing the passwords";
/// Time limit in milliseconds for reading the stored passwords.
const QUERY_LIMIT_MS: u64 = 1_000;

/// The stored passwords, by the user's name in the database.
type StoredPasswords = BTreeMap<String, String>;

/// The stored passwords that a change replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replaced {
    /// Only the passwords that this agent has had. Any other is from an operator, who may be about to change the files.
    Known,
    Any,
}

/// Changes the passwords of the agent's users, and finds out which ones are in force.
pub struct PasswordChanger {
    pub server: Arc<ServerState>,
    pub supervisor: Arc<Supervisor>,
    pub config_files: Arc<ConfigFiles>,
}

impl PasswordChanger {
    /// Asks the local server which passwords it has stored, and uses those first from now on. Changes nothing if the
    /// server does not answer.
    ///
    /// The open connection is used, so that the server refuses at most one login after a change.
    pub async fn check_passwords(&self, by: Deadline) {
        // The cycles need this connection, too.
        let by = by.earlier(Deadline::in_ms(QUERY_LIMIT_MS));
        let stored_passwords = {
            let Ok(session_guard) = self.supervisor.session.lock(by).await else {
                return;
            };
            let Some(session) = session_guard.as_ref() else { return };
            match self.stored_passwords(session, by).await {
                Ok(stored_passwords) => stored_passwords,
                Err(why) => {
                    tracing::debug!("the passwords in force: {why}");
                    return;
                }
            }
        };
        let known = self.server.active_settings.known_passwords().clone();
        let Some(in_force) =
            run_blocking(move || passwords_in_force(&known, &stored_passwords)).await
        else {
            return;
        };
        if self
            .server
            .active_settings
            .change_known_passwords(|known| known.record_stored(&in_force))
        {
            self.renew_passfile().await;
        }
    }

    /// Returns the names of the agent's users for whom the local server has stored another password than the configured
    /// one. A user without a stored password logs in otherwise.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn users_with_other_password(&self, by: Deadline) -> Result<Vec<String>, SqlError> {
        let session = quiet_session(&self.supervisor.reachable_settings(), by).await?;
        let stored = self.stored_passwords(&session, by).await?;
        let known = self.server.active_settings.known_passwords().clone();
        let names = known.0.values().map(|user| user.username.clone()).collect();
        let differing = run_blocking(move || {
            let differs = |user: &UserPasswords| {
                let is_configured = |it: &String| {
                    stored_password::matches_password(it, &user.username, &user.configured)
                };
                !stored.get(&user.username).is_none_or(is_configured)
            };
            known.0.into_values().filter(differs).map(|user| user.username).collect()
        });
        Ok(differing.await.unwrap_or(names))
    }

    async fn stored_passwords(
        &self,
        session: &Session,
        by: Deadline,
    ) -> Result<StoredPasswords, SqlError> {
        let names: Vec<String> = self
            .server
            .active_settings
            .known_passwords()
            .0
            .values()
            .map(|known| literal(&known.username))
            .collect();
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

    /// Writes the password in force for the next connection of the WAL receiver. The present one goes on.
    async fn renew_passfile(&self) {
        let Some(RecoverySettings::Standby(Some(upstream))) = self.config_files.recovery() else {
            return;
        };
        let Some(address) = ServerAddress::from_url(&upstream.conn_url) else { return };
        let settings = self.server.settings();
        let written = self
            .config_files
            .write_passfile(&settings.pgpass, &address, &settings.replication)
            .await;
        if let Err(why) = written {
            // The next cycle finds the difference.
            tracing::debug!("{why}");
        }
    }

    /// Gives these users their configured passwords, if earlier ones are stored: then the configuration is what
    /// changed. Only a primary can do that.
    ///
    /// # Errors
    /// No password was changed. Ask again.
    pub async fn change_passwords(
        &self,
        users: &BTreeSet<AgentUser>,
        by: Deadline,
    ) -> Result<(), PgError> {
        let changed = self.change_stored_passwords(users, Replaced::Known, by).await;
        self.check_passwords(by).await;
        changed.map_err(|why| PgError::failed(OPERATION, why))
    }

    /// Gives all users their configured passwords, whichever ones they have, because the cluster has returned to older
    /// data. A user without a stored password logs in otherwise, and gets none.
    ///
    /// # Errors
    /// No password was changed.
    pub async fn reset_passwords(&self, by: Deadline) -> Result<(), PgError> {
        let changed = self.change_stored_passwords(&AgentUser::ALL.into(), Replaced::Any, by).await;
        self.check_passwords(by).await;
        changed.map_err(|why| PgError::failed(OPERATION, why))
    }

    async fn change_stored_passwords(
        &self,
        users: &BTreeSet<AgentUser>,
        replaced: Replaced,
        by: Deadline,
    ) -> Result<(), SqlError> {
        const STORAGE: &str = "SELECT current_setting('password_encryption') AS encryption, \
             current_setting('scram_iterations', true) AS iterations";
        let session = quiet_session(&self.supervisor.reachable_settings(), by).await?;
        let row = session.row(STORAGE, by).await?;
        let text = |name: &str| row.try_get(name).ok().flatten().map(str::to_owned);
        let storage = PasswordStorage {
            encryption: text("encryption").unwrap_or_default(),
            iterations: text("iterations").filter(|text| !text.is_empty()),
        };
        let stored_passwords = self.stored_passwords(&session, by).await?;
        let mut known = self.server.active_settings.known_passwords().clone();
        known.0.retain(|user, _| users.contains(user));
        let new =
            run_blocking(move || new_passwords(&known, &stored_passwords, &storage, replaced))
                .await;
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
            "the new passwords of postgresql.authentication are in force: {}",
            names.join(", ")
        );
        Ok(())
    }
}

/// Returns what the database has to store for each user whose stored password is an earlier one. Takes as long as a
/// login for each of them.
fn new_passwords(
    known: &KnownPasswords,
    stored_passwords: &StoredPasswords,
    storage: &PasswordStorage,
    replaced: Replaced,
) -> StoredPasswords {
    let new = |passwords: &UserPasswords| {
        let UserPasswords { username, configured, tried, .. } = passwords;
        let old = stored_passwords.get(username)?;
        let is_stored =
            |password: &String| stored_password::matches_password(old, username, password);
        let is_earlier =
            !is_stored(configured) && (replaced == Replaced::Any || tried.iter().any(is_stored));
        is_earlier
            .then(|| (username.clone(), storage.hash_for_alter_role(old, username, configured)))
    };
    known.0.values().filter_map(new).collect()
}

/// Returns which of the known passwords each user has in the database. Takes as long as a login for each of them.
fn passwords_in_force(
    known: &KnownPasswords,
    stored_passwords: &StoredPasswords,
) -> BTreeMap<AgentUser, Option<String>> {
    let in_force = |(user, passwords): (&AgentUser, &UserPasswords)| {
        let UserPasswords { username, tried, .. } = passwords;
        let stored_passwords = stored_passwords.get(username);
        let is = |password: &&String| {
            stored_passwords.is_some_and(|stored_passwords| {
                stored_password::matches_password(stored_passwords, username, password)
            })
        };
        (*user, tried.iter().find(is).cloned())
    };
    known.0.iter().map(in_force).collect()
}

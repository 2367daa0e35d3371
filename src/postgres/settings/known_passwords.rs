//! The passwords of the agent's users while they change.
//!
//! ```text
//!  a reload brings a new password ──► logins try the old one first, then the new one
//!                                       │  the leader changes the role when every member has the new one
//!                                       ▼
//!  the server has stored the new one ──► the old one is forgotten
//! ```
//! Pure, except for the file from which the next agent learns the old passwords.

use crate::PostgresSettings;
use crate::start_requirements::may_write;
use hathi_pgclient::Login;
use hathi_pgclient::session::operating_system_user;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// Number of passwords of one user that are tried. More than two exist only if a password changes again before the
/// last change is complete.
const MAX_PASSWORDS: usize = 4;

/// A user that the agent logs in as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentUser {
    Superuser,
    Replication,
    Rewind,
}

impl AgentUser {
    pub const ALL: [Self; 3] = [Self::Superuser, Self::Replication, Self::Rewind];

    /// The key below `postgresql.authentication`.
    pub fn key(self) -> &'static str {
        match self {
            Self::Superuser => "superuser",
            Self::Replication => "replication",
            Self::Rewind => "rewind",
        }
    }

    fn login(self, settings: &PostgresSettings) -> Option<&Login> {
        match self {
            Self::Superuser => Some(&settings.superuser),
            Self::Replication => Some(&settings.replication),
            Self::Rewind => settings.rewind.as_ref(),
        }
    }

    fn login_mut(self, settings: &mut PostgresSettings) -> Option<&mut Login> {
        match self {
            Self::Superuser => Some(&mut settings.superuser),
            Self::Replication => Some(&mut settings.replication),
            Self::Rewind => settings.rewind.as_mut(),
        }
    }
}

/// The passwords of one user. Without `Debug`, because they are secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserPasswords {
    pub username: String,
    pub configured: String,
    /// The configured password and earlier ones, in the order in which a login tries them. The first one is in
    /// force, as far as the agent knows.
    pub tried: Vec<String>,
    /// The local server has refused all of them.
    #[serde(skip)]
    is_refused: bool,
    /// Another member has, and this one has not streamed since.
    #[serde(skip)]
    is_refused_upstream: bool,
}

impl UserPasswords {
    fn configure(&mut self, password: &str) {
        if self.configured == password {
            return;
        }
        self.configured = password.to_owned();
        if self.tried.first() != Some(&self.configured) {
            self.tried.retain(|known| known != password);
            self.tried.insert(self.tried.len().min(1), password.to_owned());
            self.tried.truncate(MAX_PASSWORDS);
        }
    }

    /// Notes which of the passwords the server has stored. `None`: none of them, because another system knows the
    /// passwords (LDAP) or an operator set another one.
    fn record_stored(&mut self, stored: Option<&str>) {
        self.is_refused = false;
        let first = stored.filter(|stored| self.tried.iter().any(|known| known == stored));
        let first = first.unwrap_or(&self.configured).to_owned();
        self.tried.retain(|known| *known != first);
        if stored == Some(self.configured.as_str()) {
            self.tried.clear();
        }
        self.tried.insert(0, first);
    }

    /// True if another password than the configured one is in force, as far as the agent knows.
    fn is_changed(&self) -> bool {
        self.tried.first() != Some(&self.configured)
    }
}

/// The passwords of all users of the agent.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPasswords(pub BTreeMap<AgentUser, UserPasswords>);

impl KnownPasswords {
    /// Reads the passwords that the last agent of this member knew, and takes over the configured ones. Blocks on
    /// the disk.
    pub fn load(settings: &PostgresSettings) -> Self {
        let text = passwords_file(settings).and_then(|path| std::fs::read(path).ok());
        let text = text.unwrap_or_default();
        let record = serde_json::from_slice::<PasswordRecord>(&text).ok().filter(|record| {
            record.scope == settings.scope && record.member == settings.name.as_str()
        });
        let mut known = record.map(|record| record.passwords).unwrap_or_default();
        known.configure(settings);
        known
    }

    /// Takes over the configured passwords. An old one stays the first that is tried.
    pub fn configure(&mut self, settings: &PostgresSettings) {
        let mut passwords = BTreeMap::new();
        for user in AgentUser::ALL {
            let Some(login) = user.login(settings) else { continue };
            let Some(password) = &login.password else { continue };
            let username = login.username.clone().unwrap_or_else(operating_system_user);
            let known = self.0.remove(&user).filter(|known| known.username == username);
            let mut known = known.unwrap_or_default();
            known.username = username;
            known.configure(password);
            passwords.insert(user, known);
        }
        self.0 = passwords;
    }

    /// Notes the password that the local server has stored for each of these users.
    pub fn record_stored(&mut self, stored: &BTreeMap<AgentUser, Option<String>>) {
        for (user, stored) in stored {
            if let Some(known) = self.0.get_mut(user) {
                known.record_stored(stored.as_deref());
            }
        }
    }

    /// Notes that the local server refused all passwords of the superuser.
    pub fn record_refusal(&mut self) {
        if let Some(known) = self.0.get_mut(&AgentUser::Superuser) {
            known.is_refused = true;
        }
    }

    /// Notes whether another member has refused all passwords of the replication user.
    pub fn record_upstream_login(&mut self, is_refused: bool) {
        if let Some(known) = self.0.get_mut(&AgentUser::Replication) {
            known.is_refused_upstream = is_refused;
        }
    }

    pub fn is_refused_upstream(&self) -> bool {
        self.0.values().any(|known| known.is_refused_upstream)
    }

    /// Returns the users for whom a new password is configured, while the old one is in force.
    pub fn changed(&self) -> BTreeSet<AgentUser> {
        self.users(UserPasswords::is_changed)
    }

    /// Returns these, or all users if the passwords of one are refused. The old passwords do not serve such a member,
    /// so the leader need not keep them for it: the cluster may have returned to data from before a change.
    pub fn users_with_pending_password(&self) -> BTreeSet<AgentUser> {
        let is_locked_out = self.0.values().any(|it| it.is_refused || it.is_refused_upstream);
        self.users(|known| known.is_changed() || is_locked_out)
    }

    fn users(&self, is_wanted: impl Fn(&UserPasswords) -> bool) -> BTreeSet<AgentUser> {
        let matching = self.0.iter().filter(|(_, known)| is_wanted(known));
        matching.map(|(user, _)| *user).collect()
    }

    /// Returns the settings with the passwords in the order in which they are tried.
    pub fn applied_to(&self, settings: Arc<PostgresSettings>) -> Arc<PostgresSettings> {
        if self.0.values().all(|known| known.tried.len() == 1) {
            return settings;
        }
        let mut settings = (*settings).clone();
        for (user, known) in &self.0 {
            if let Some(login) = user.login_mut(&mut settings)
                && let Some((first, others)) = known.tried.split_first()
            {
                login.password = Some(first.clone());
                login.other_passwords = others.to_vec();
            }
        }
        Arc::new(settings)
    }

    /// Returns the text of the file for the next agent; `None`: there are no passwords.
    pub fn record(&self, settings: &PostgresSettings) -> Option<Vec<u8>> {
        let record = PasswordRecord {
            scope: settings.scope.clone(),
            member: settings.name.to_string(),
            passwords: self.clone(),
        };
        serde_json::to_vec(&record).ok().filter(|_| !self.0.is_empty())
    }
}

/// Returns the file in which the next agent of this member finds the passwords: beside the passfile, which is for its
/// owner alone, too. `None`: this user may not create a file there.
pub fn passwords_file(settings: &PostgresSettings) -> Option<PathBuf> {
    let path = settings.pgpass.with_extension("users");
    let may_write = path.parent().is_some_and(|directory| may_write(directory).is_ok());
    may_write.then_some(path)
}

#[derive(Serialize, Deserialize)]
struct PasswordRecord {
    /// Scope and member identify the owner: several agents may have the same home directory.
    scope: String,
    member: String,
    passwords: KnownPasswords,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(superuser: &str) -> PostgresSettings {
        let mut settings = PostgresSettings::new("m", "s", "/d", 5432);
        settings.superuser = Login {
            username: Some("boss".into()),
            password: Some(superuser.into()),
            ..Login::default()
        };
        settings
    }

    /// The passwords of the superuser in the order in which they are tried, and whether the last one is awaited.
    fn tried(known: &KnownPasswords) -> (Vec<String>, bool) {
        let used = known.applied_to(Arc::new(settings("of the file")));
        let mut all = vec![used.superuser.password.clone().unwrap_or_default()];
        all.extend(used.superuser.other_passwords.clone());
        (all, !known.users_with_pending_password().is_empty())
    }

    fn store(known: &mut KnownPasswords, password: Option<&str>) {
        known.record_stored(&[(AgentUser::Superuser, password.map(str::to_owned))].into());
    }

    /// The password in force is tried first, and a former one is forgotten when the new one is in force.
    #[test]
    fn the_password_in_force_is_tried_first() {
        let mut known = KnownPasswords::default();
        let change =
            |known: &mut KnownPasswords, password: &str| known.configure(&settings(password));
        let is = |known: &KnownPasswords, passwords: &[&str], awaited: bool| {
            let passwords = passwords.iter().map(ToString::to_string).collect();
            assert_eq!(tried(known), (passwords, awaited));
        };
        change(&mut known, "one");
        is(&known, &["of the file"], false);
        change(&mut known, "two");
        is(&known, &["one", "two"], true);
        change(&mut known, "three");
        is(&known, &["one", "three", "two"], true);
        store(&mut known, Some("two"));
        is(&known, &["two", "one", "three"], true);
        store(&mut known, Some("three"));
        is(&known, &["of the file"], false);
        change(&mut known, "one");
        change(&mut known, "three");
        is(&known, &["three", "one"], false);
        // The server checks passwords elsewhere.
        change(&mut known, "four");
        store(&mut known, None);
        is(&known, &["four", "three", "one"], false);
        known.record_refusal();
        assert_eq!(known.users_with_pending_password(), [AgentUser::Superuser].into());
        assert!(known.changed().is_empty(), "no other password is known");
    }

    /// A member whose passwords are refused does not make the leader keep the old ones.
    #[test]
    fn a_member_that_is_locked_out_awaits_all_passwords() {
        let mut settings = settings("new");
        settings.replication =
            Login { username: Some("copy".into()), ..settings.superuser.clone() };
        let mut known = KnownPasswords::default();
        known.configure(&settings);
        known.record_upstream_login(true);
        store(&mut known, Some("new"));
        assert_eq!(known.users_with_pending_password().len(), 2, "its own data are newer");
        known.record_upstream_login(false);
        assert!(known.users_with_pending_password().is_empty());
        known.record_refusal();
        assert_eq!(known.users_with_pending_password().len(), 2, "its data are from a backup");
    }

    /// The next agent knows the old password, and another member's agent does not.
    #[test]
    fn the_next_agent_knows_the_old_password() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str, password: &str| {
            let mut settings = settings(password);
            (settings.name, settings.pgpass) = (name.into(), dir.path().join("pgpass"));
            settings
        };
        let before = at("m", "one");
        let text = KnownPasswords::load(&before).record(&before).unwrap();
        std::fs::write(passwords_file(&before).unwrap(), text).unwrap();
        for (settings, expected) in [
            (at("m", "two"), vec!["one", "two"]),
            (at("m", "one"), vec!["of the file"]),
            (at("n", "two"), vec!["of the file"]),
        ] {
            assert_eq!(tried(&KnownPasswords::load(&settings)).0, expected);
        }
        assert_eq!(KnownPasswords::default().record(&before), None);
    }
}

//! The user name, passwords and TLS options of a connection.

use std::collections::BTreeMap;

/// One database user of the agent. Its `Debug` shows no secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// `None`: the name of the operating system user, as in libpq.
    pub username: Option<String>,
    pub password: Option<String>,
    /// The passwords that a server may demand instead, while a new one is not in force on all servers; in the
    /// order in which they are tried.
    pub other_passwords: Vec<String>,
    /// `sslmode`, `sslcert` and similar options, by libpq's names.
    pub options: BTreeMap<String, String>,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("Login");
        fields.field("username", &self.username).field("has_password", &self.password.is_some());
        fields.field("options", &self.options.keys()).finish()
    }
}

impl Login {
    /// Returns this login with this password alone.
    pub fn with_password(&self, password: &str) -> Self {
        let password = Some(password.to_owned());
        Self { password, other_passwords: Vec::new(), ..self.clone() }
    }
}

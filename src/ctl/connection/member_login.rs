//! The superuser's login from the file of this machine's member, for an operator who may read that file.

use super::{Cluster, Context};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::ConnectTarget;
use hathi_postgres::PostgresSettings;

/// The settings of this machine's member.
pub struct MemberLogin {
    pub settings: PostgresSettings,
    /// Its `connect_address`.
    pub address: ServerAddress,
}

impl MemberLogin {
    /// `None`: the command has no file of a member of this cluster. The groups of Citus share their superuser.
    pub fn load(context: &Context<'_>, cluster: &Cluster) -> Option<Self> {
        let local = context.load_local().filter(|it| it.scope.scope() == cluster.name)?;
        let settings = hathi_config::effective(&local, &local.first_dynamic()).0;
        let own = format!("postgres://{}/", local.postgresql.connect_address);
        let settings = PostgresSettings::from_config(&local, &settings);
        Some(Self { settings, address: ServerAddress::from_url(&own)? })
    }

    /// True if the server at this address is that of this machine.
    pub fn is_own(&self, server: &ServerAddress) -> bool {
        (&server.host, &server.port) == (&self.address.host, &self.address.port)
    }

    /// True if an operator who names this user, or none, means the superuser.
    pub fn is_for(&self, user: Option<&str>) -> bool {
        user.is_none() || user == self.settings.superuser.username.as_deref()
    }

    /// Returns the login at this server. `None`: the server cannot prove itself, and must not get the password, because
    /// its address is only what the store says.
    pub fn target(&self, server: &ServerAddress) -> Option<ConnectTarget> {
        let mut login = self.settings.superuser.clone();
        match login.options.get("sslmode").map(String::as_str) {
            Some("verify-ca" | "verify-full") => {}
            Some("require") if login.options.contains_key("sslrootcert") => {}
            _ if self.is_own(server) => return Some(self.settings.local_target(0)),
            // Only a server that knows the password gets through this exchange, which does not send it.
            Some("require") => {
                drop(login.options.insert("channel_binding".into(), "require".into()))
            }
            _ => return None,
        }
        let server = ServerAddress { dbname: self.settings.database.clone(), ..server.clone() };
        ConnectTarget::remote(&server, &login, 0).into_iter().next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_only_for_a_server_that_proves_itself() {
        let server = |host| ServerAddress::from_url(&format!("postgres://{host}:5432/")).unwrap();
        for (mode, host, expected) in [
            ("verify-ca", "db2", Some("db2 sslmode=verify-ca")),
            ("require", "db2", Some("db2 channel_binding=require sslmode=require")),
            ("prefer", "db2", None),
            ("disable", "db2", None),
            ("disable", "db1", Some("localhost sslmode=disable")),
        ] {
            let mut settings = PostgresSettings::new("db1", "main", "/data", 5432);
            settings.superuser.options.insert("sslmode".into(), mode.into());
            let target = MemberLogin { settings, address: server("db1") }.target(&server(host));
            let shown = target.map(|it| {
                let options = it.login.options.iter();
                options.fold(it.host, |text, (key, value)| format!("{text} {key}={value}"))
            });
            assert_eq!(shown.as_deref(), expected, "{mode} {host}");
        }
    }
}

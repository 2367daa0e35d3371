//! The Citus database of the local server: its creation, sessions in it, and its replication slots.

use crate::sql::users::{QUIET_SESSION, quiet_session};
use crate::supervisor::Supervisor;
use hathi_dcs::{Address, Deadline};
use hathi_model::effects::PgError;
use hathi_model::slots::Slot;
use hathi_pgclient::Login;
use hathi_pgclient::conninfo::Conninfo;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, identifier, literal};
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::citus::CitusSettings;

/// The options of the agent's other sessions, but with the clients' `synchronous_commit`. Citus changes the metadata
/// of the workers by two-phase commit, so a commit that a failover loses here would leave the nodes in disagreement.
const UPKEEP_OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=0 -c search_path=pg_catalog \
     -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off \
     -c default_transaction_isolation=read\\ committed";

/// The beginnings of the names of Citus's slots, each with its plugin.
const SHARD_SLOTS: [(&str, &str); 2] =
    [("citus_shard_move_slot_", "pgoutput"), ("citus_shard_split_slot_", "citus")];

impl Supervisor {
    /// Opens a session of the superuser on a server and in a database, by default the local Citus database. It has no
    /// time limit, so the caller needs a deadline for each statement. Its commits wait for synchronous standbys.
    ///
    /// # Errors
    /// This member belongs to no group, or the login failed.
    pub async fn open_citus_session(
        &self,
        server: Option<&Address>,
        database: Option<&str>,
        by: Deadline,
    ) -> Result<Session, PgError> {
        const OPERATION: &str = "logging in to the Citus database";
        let settings = self.reachable_settings();
        let Some(citus) = &settings.citus else {
            return Err(PgError::failed(OPERATION, "the configuration has no section citus"));
        };
        let dbname = database.unwrap_or(&citus.section.database).to_owned();
        let options = UPKEEP_OPTIONS.to_owned();
        let mut target = ConnectTarget { dbname, options, ..settings.local_target(0) };
        if let Some(server) = server {
            (target.host, target.port) = (server.host.clone(), server.port);
        }
        let failed = |why: SqlError| PgError::failed(OPERATION, why);
        let session = Session::open(&target, by).await.map_err(failed)?;
        session.run("SET application_name = 'hathi citus'", by).await.map_err(failed)?;
        Ok(session)
    }
}

/// Creates the database and the extension of a new group, unless `post_bootstrap` has. No commit waits for a standby,
/// because none exists yet.
pub async fn create_group(
    settings: &PostgresSettings,
    citus: &CitusSettings,
    by: Deadline,
) -> Result<(), SqlError> {
    let dbname = citus.section.database.clone();
    let session = quiet_session(settings, by).await?;
    let sql = format!("SELECT 1 FROM pg_database WHERE datname = {}", literal(&dbname));
    if session.rows(&sql, by).await?.is_empty() {
        session.run(&format!("CREATE DATABASE {}", identifier(&dbname)), by).await?;
    }
    let target = ConnectTarget { dbname, ..settings.local_target(0) };
    let session = Session::open(&target, by).await?;
    session.run(QUIET_SESSION, by).await?;
    for sql in creation_statements(&settings.superuser, citus) {
        session.run(&sql, by).await?;
    }
    Ok(())
}

fn creation_statements(superuser: &Login, citus: &CitusSettings) -> Vec<String> {
    let mut statements = vec!["CREATE EXTENSION IF NOT EXISTS citus".to_owned()];
    // Citus accepts only these three keys.
    let mut login = Conninfo::default();
    login.set("password", superuser.password.as_deref().unwrap_or_default());
    for key in ["sslcert", "sslkey"] {
        login.set(key, superuser.options.get(key).map_or("", String::as_str));
    }
    if !login.0.is_empty() && !citus.admits_by_certificate {
        // Node 0 stands for all nodes. Every major version knows the keys.
        statements.push(format!(
            "INSERT INTO pg_dist_authinfo VALUES (0, current_user, {}) ON CONFLICT DO NOTHING",
            literal(&login.to_text(u32::MAX))
        ));
    }
    if citus.section.group.is_coordinator() {
        let (host, port) = (literal(&citus.address.host), citus.address.port);
        statements.push(format!(
            "SELECT citus_set_coordinator_host({host}, {port}, 'primary', 'default')"
        ));
    }
    statements
}

/// True for a slot with which Citus moves or splits a shard of this database.
pub(crate) fn is_shard_slot(slot: &Slot, database: &str) -> bool {
    let Some(logical) = slot.logical.as_ref().filter(|it| it.database == database) else {
        return false;
    };
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|number| number > 0);
    SHARD_SLOTS.iter().any(|(prefix, plugin)| {
        let numbers = slot.name.strip_prefix(prefix).unwrap_or_default();
        logical.plugin == *plugin
            && (2..=3).contains(&numbers.split('_').count())
            && numbers.split('_').all(is_number)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config::CitusSection;
    use hathi_dcs::CitusGroup;
    use hathi_model::slots::LogicalSlot;

    #[test]
    fn a_new_group_gets_the_login_and_the_coordinator_its_address() {
        let group = |number: u32| CitusSettings {
            section: CitusSection { group: CitusGroup(number), database: "app".into() },
            address: Address { host: "fd00::1".into(), port: 5433 },
            tcp_timeout_ms: 1000,
            admits_by_certificate: false,
        };
        let extension = "CREATE EXTENSION IF NOT EXISTS citus";
        assert_eq!(creation_statements(&Login::default(), &group(1)), [extension]);
        let options = [("sslcert", "/c"), ("sslmode", "require")];
        let superuser = Login {
            password: Some("dummy".into()),
            options: options.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..Login::default()
        };
        let expected = [
            extension,
            "INSERT INTO pg_dist_authinfo VALUES (0, current_user, 'password=dummy sslcert=/c') \
             ON CONFLICT DO NOTHING",
            "SELECT citus_set_coordinator_host('fd00::1', 5433, 'primary', 'default')",
        ];
        assert_eq!(creation_statements(&superuser, &group(0)), expected);
        let by_certificate = CitusSettings { admits_by_certificate: true, ..group(1) };
        assert_eq!(creation_statements(&superuser, &by_certificate), [extension]);
    }

    #[test]
    fn a_shard_slot_is_known_by_name_plugin_and_database() {
        for (name, plugin, database, expected) in [
            ("citus_shard_move_slot_2_10", "pgoutput", "app", true),
            ("citus_shard_move_slot_2_10_7", "pgoutput", "app", true),
            ("citus_shard_split_slot_2_10_7", "citus", "app", true),
            ("citus_shard_split_slot_2_10_7", "pgoutput", "app", false),
            ("citus_shard_move_slot_2_10_7", "pgoutput", "other", false),
            ("citus_shard_move_slot_2", "pgoutput", "app", false),
            ("citus_shard_move_slot_2_10_7_1", "pgoutput", "app", false),
            ("citus_shard_move_slot_2_mine", "pgoutput", "app", false),
            ("feed_2_10", "pgoutput", "app", false),
        ] {
            let logical = LogicalSlot {
                database: database.into(),
                plugin: plugin.into(),
                confirmed: None,
                safe_with: None,
            };
            let slot = Slot { name: name.into(), logical: Some(logical), ..Slot::default() };
            assert_eq!(is_shard_slot(&slot, "app"), expected, "{name} {plugin} {database}");
        }
    }
}

//! The role with which the PgBouncer of one machine looks up passwords.
//!
//! Each machine has its own, so that the removal of a balancer ends its access. Their common group has the rights.

use super::cluster::{Cluster, deadline};
use crate::cli::init::Report;
use anyhow::Context;
use hathi_pgclient::session::{Session, identifier, literal};
use hathi_route::configuration::pgbouncer::AUTH_COLUMNS;

const GROUP: &str = "hathi_pgbouncer";
/// Keeps the changes of two machines apart.
const LOCK: &str = "LOCK pg_authid IN SHARE ROW EXCLUSIVE MODE";

pub struct LookupRole {
    /// It needs no quotes.
    pub name: String,
    pub password: String,
}

impl LookupRole {
    pub fn of(cluster: &Cluster, host: &str) -> Self {
        let host = host.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = format!("{GROUP}_{host:.47}");
        Self { password: cluster.node.secret.password(&name), name }
    }

    /// Makes the role, unless it can log in, and gives it its rights.
    pub async fn create(&self, cluster: &Cluster, report: &Report) -> anyhow::Result<()> {
        let Self { name, password } = self;
        let session = cluster.open("postgres").await?;
        let mut own = cluster.target(cluster.primary()?, "postgres").with_password(password);
        own.login.username = Some(name.clone());
        let is_missing = Session::open(&own, deadline()).await.is_err();
        if is_missing && !report.dry_run {
            let verifier =
                literal(&postgres_protocol::password::scram_sha_256(password.as_bytes()));
            let create = |role: &str| {
                format!(
                    "DO $$ BEGIN CREATE ROLE {role}; EXCEPTION WHEN duplicate_object THEN END $$"
                )
            };
            // The owner of a database must not choose the search path.
            let statements = format!(
                "{LOCK}; {}; {}; GRANT {GROUP} TO {name};
                 ALTER ROLE {name} LOGIN PASSWORD {verifier}; ALTER ROLE {name} SET search_path = pg_catalog",
                create(GROUP),
                create(name)
            );
            session.run(&statements, deadline()).await?;
        }
        if is_missing && report.dry_run
            || grant(cluster, &session, report.dry_run).await?
            || is_missing
        {
            let what = format!("the role {name} read the hashes of the passwords.");
            report.change(("Let", "let"), what, || Ok(()))?;
        }
        Ok(())
    }

    /// Drops the role, if it exists.
    pub async fn remove(&self, cluster: &Cluster, report: &Report) -> anyhow::Result<()> {
        let (name, session) = (&self.name, cluster.open("postgres").await?);
        if session.row(&format!("SELECT to_regrole('{name}')"), deadline()).await?.get(0).is_none()
        {
            return Ok(());
        }
        if !report.dry_run {
            session.run(&format!("DROP ROLE IF EXISTS {name}"), deadline()).await?;
        }
        report.change(("Dropped", "drop"), format!("the role {name}."), || Ok(()))
    }
}

/// Gives the group its rights in each database, and returns whether one has lacked them. PgBouncer before 1.20 looks a
/// password up in the client's database. A new database gets the rights from `template1`.
async fn grant(cluster: &Cluster, session: &Session, is_dry_run: bool) -> anyhow::Result<bool> {
    let has_rights = format!(
        "SELECT has_column_privilege('{GROUP}', 'pg_authid', 'rolpassword', 'SELECT')
         AND has_database_privilege('{GROUP}', current_database(), 'CONNECT')"
    );
    // A failed DROP DATABASE leaves the limit -2.
    let list = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
    let mut is_changed = false;
    for name in session.rows(list, deadline()).await?.iter().filter_map(|row| row.get(0)) {
        let session = cluster.open(name).await?;
        let lacks_rights = session.row(&has_rights, deadline()).await?.get(0) != Some("t");
        if lacks_rights && !is_dry_run {
            let grant = format!(
                "{LOCK}; GRANT SELECT ({AUTH_COLUMNS}) ON pg_authid TO {GROUP}; GRANT CONNECT ON DATABASE {} TO {GROUP}",
                identifier(name)
            );
            session
                .run(&grant, deadline())
                .await
                .with_context(|| format!("the database {name:?}"))?;
        }
        is_changed |= lacks_rights;
        session.close(deadline()).await;
    }
    Ok(is_changed)
}

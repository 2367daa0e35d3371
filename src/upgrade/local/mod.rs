//! The work of an upgrade on this machine.
//!
//! ```text
//!  service           check, statistics, removal: beside the HA loop   node        the effects that `steps` orders
//!  check             obstacles, the trial of the new version          transfer    the bundle between two agents
//!  schema_only_copy  the copy without rows for the rehearsal          free_space  what the file systems lack
//!  indexes           what changes under existing indexes              reports     warnings and errors of the programs
//!  programs          initdb, pg_upgrade and private servers           bundle      what a standby lacks of the new data
//!  layout            the directories, and their exchange
//! ```

mod bundle;
mod check;
mod free_space;
mod indexes;
mod layout;
mod node;
mod programs;
mod reports;
mod schema_only_copy;
mod service;
pub mod transfer;

use crate::local::layout::Layout;
use crate::local::transfer::BundleClient;
use async_trait::async_trait;
use hathi_dcs::{ClusterView, Deadline};
use hathi_model::upgrade::{Upgrade, UpgradeHost, UpgradeWork, Upgrader};
use hathi_pgclient::session::{ConnectTarget, Session};
use hathi_postgres::LocalPostgres;
use std::sync::Arc;

/// Time limit in milliseconds for a login, and for a query of the catalogs.
const QUERY_LIMIT_MS: u64 = 120_000;
/// Time limit in milliseconds for work that grows with the cluster, such as pg_upgrade or ANALYZE.
const WORK_LIMIT_MS: u64 = 24 * 3_600_000;

/// Upgrades the local PostgreSQL.
pub struct LocalUpgrader {
    postgres: LocalPostgres,
    client: Arc<dyn BundleClient>,
    /// The REST API demands a password or a client certificate.
    is_api_protected: bool,
}

impl LocalUpgrader {
    /// `is_api_protected`: the REST API demands a password or a client certificate for requests that change something.
    pub fn new(
        postgres: LocalPostgres,
        client: Arc<dyn BundleClient>,
        is_api_protected: bool,
    ) -> Self {
        Self { postgres, client, is_api_protected }
    }

    fn layout(&self, id: &str) -> Layout {
        Layout::new(&self.postgres.settings().data_dir, id)
    }

    /// Logs in to the running server as superuser; `None`: to the agent's own database.
    async fn connect(&self, database: Option<&str>) -> Result<Session, String> {
        let target = self.postgres.superuser_target();
        let dbname = database.map_or_else(|| target.dbname.clone(), str::to_owned);
        let target = ConnectTarget { dbname, ..target };
        let opened = Session::open(&target, Deadline::in_ms(QUERY_LIMIT_MS)).await;
        opened.map_err(|why| {
            format!("the agent cannot log in to the database {}: {why}", target.dbname)
        })
    }

    /// The databases of the running server that accept connections.
    async fn databases(&self) -> Result<Vec<String>, String> {
        let sql =
            "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";
        column(&self.connect(None).await?, sql).await
    }
}

#[async_trait]
impl Upgrader for LocalUpgrader {
    async fn run(
        &self,
        work: &UpgradeWork,
        view: &ClusterView,
        host: &dyn UpgradeHost,
    ) -> Result<(), String> {
        // After a rollback, the consumers of logical slots have read a discarded history. The slots are dropped before
        // the records change, so an interruption repeats it. No server runs yet.
        if matches!(work, UpgradeWork::ResetRecords)
            && Upgrade::last(view).is_some_and(|upgrade| upgrade.is_rolled_back)
        {
            self.postgres.discard_logical_slots().await.map_err(|why| why.to_string())?;
        }
        crate::steps::run(work, view, host, self).await
    }
}

/// Returns the first column of a query, without nulls.
async fn column(session: &Session, sql: &str) -> Result<Vec<String>, String> {
    let rows =
        session.rows(sql, Deadline::in_ms(QUERY_LIMIT_MS)).await.map_err(|why| why.to_string())?;
    Ok(rows.iter().filter_map(|row| row.try_get(0).ok()?.map(str::to_owned)).collect())
}

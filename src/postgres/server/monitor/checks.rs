//! Queries for problems that the monitoring query does not show. They run seldom, and beside the cycles.

use crate::monitor::Monitor;
use crate::sql::monitoring::LOCAL_COMMIT_VALUES;
use crate::sql::remote::literal_list;
use hathi_dcs::{Deadline, Lsn};
use hathi_model::client_sessions::{ConnectionUse, OldTransaction};
use hathi_model::observation::{ReplicationStatus, ServerStatus, SynchronousCommit};
use hathi_model::opt_out::OptOut;
use hathi_model::wraparound::{Counter, CounterAge, OldestId};
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use tokio_postgres::SimpleQueryRow;

/// Time limits in milliseconds: of a statement in the server, and of the wait for it here.
const STATEMENT_LIMIT_MS: u64 = 2_000;
const QUERY_LIMIT_MS: u64 = 3_000;

const WAITING_COMMITS: &str = "\
SELECT concat_ws(' ', pid, backend_xid, query_start) AS id FROM pg_stat_get_activity(NULL)
WHERE wait_event_type = 'IPC' AND wait_event = 'SyncRep'";

/// PostgreSQL 16 has added `reserved_connections`.
const CONNECTION_USE: &str = "\
SELECT count(*) AS used, current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
 - coalesce(current_setting('reserved_connections', true)::int, 0) AS limit
FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'";

/// The row without a name is that of the catalogs that all databases share.
const DAMAGED_DATABASES: &str = "\
SET LOCAL lock_timeout = 20;
SELECT coalesce(quote_ident(datname), 'global') AS database FROM pg_stat_database WHERE checksum_failures > 0";

/// Lists the oldest transactions, except those that a client repeats within seconds.
const OLD_TRANSACTIONS: &str = "\
SET LOCAL lock_timeout = 20;
SELECT pid, usename, datname, extract(epoch FROM now() - xact_start)::bigint AS age,
 coalesce(CASE state WHEN 'active' THEN substring(query FROM '^[[:space:]]*((?:[[:alpha:]]+[[:>:]] *){1,3})') END, state) AS activity
FROM pg_stat_activity WHERE backend_type = 'client backend' AND xact_start < now() - interval '5 s'
ORDER BY xact_start LIMIT 1000";

/// Reads the control file instead of `pg_database`, so that the monitoring session waits for no lock.
const COUNTER_AGES: &str = "\
SELECT age(oldest_xid) AS xid, current_setting('autovacuum_freeze_max_age') AS xid_max,
 mxid_age(oldest_multi_xid) AS multixact, current_setting('autovacuum_multixact_freeze_max_age') AS multixact_max
FROM pg_control_checkpoint()";

/// Lists all that keeps `VACUUM` from freezing a transaction ID. An open transaction comes first, because every snapshot
/// and slot is as old as it is. A logical slot comes next, because the standbys report its copies through their slots.
const HOLDERS: &str = "\
SELECT 0 AS precedence, age(p.transaction) AS age, p.prepared AS began,
 format('the prepared transaction %L of the database %s', left(p.gid, 64), p.database) AS holder
FROM pg_prepared_xacts p
UNION ALL
SELECT 0, age(a.backend_xid), a.xact_start, format('the session with the process ID %s', a.pid)
FROM pg_stat_activity a WHERE a.backend_xid IS NOT NULL
UNION ALL
SELECT CASE s.slot_type WHEN 'logical' THEN 1 ELSE 2 END, greatest(age(s.xmin), age(s.catalog_xmin)), NULL,
 concat('the replication slot ', s.slot_name, ' of the standby ' || a.application_name)
FROM pg_replication_slots s LEFT JOIN pg_stat_activity a ON a.pid = s.active_pid AND s.slot_type = 'physical'
UNION ALL
SELECT 2, age(a.backend_xmin), NULL,
 CASE a.backend_type WHEN 'walsender' THEN format('the standby %s', a.application_name)
  ELSE format('the session with the process ID %s', a.pid) END
FROM pg_stat_activity a WHERE a.backend_type <> 'autovacuum worker'";

/// Lists the `synchronous_commit` of each subscription, role and database. All databases share these catalogs. The
/// session is that of the cycles, so the query gives up at once if a catalog is locked.
const STORED_COMMIT_VALUES: &str = "\
SET LOCAL lock_timeout = 20;
SELECT quote_ident(subname) AS subscription, NULL AS role,
 (SELECT quote_ident(datname) FROM pg_database WHERE oid = subdbid) AS database, lower(subsynccommit) AS value
FROM pg_subscription
UNION ALL
SELECT NULL, CASE WHEN setrole <> 0 THEN quote_ident(pg_get_userbyid(setrole)) END,
 (SELECT quote_ident(datname) FROM pg_database WHERE oid = setdatabase), lower(split_part(setting, '=', 2))
FROM pg_db_role_setting, unnest(setconfig) setting WHERE lower(split_part(setting, '=', 1)) = 'synchronous_commit'
ORDER BY 1, 2, 3";

/// Lists the statements that make subscriptions wait for the standbys, with their databases. `local` is a user's choice, and
/// stays. `off` is the default of `CREATE SUBSCRIPTION`.
const SUBSCRIPTION_REPAIRS: &str = "\
SET LOCAL lock_timeout = 20;
SELECT datname AS database, format('ALTER SUBSCRIPTION %I SET (synchronous_commit = on)', subname) AS statement
FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE lower(subsynccommit) IN ('off', 'false', 'no', '0')";

/// Describes the slots without a reader that keep more WAL than PostgreSQL would without them. A list of names follows.
const IDLE_SLOTS: &str = "\
SELECT format('%s (%s)', slot_name, pg_size_pretty(kept)) AS slot FROM pg_get_replication_slots(),
 pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END, restart_lsn) kept
WHERE NOT active AND kept > pg_size_bytes(current_setting('max_wal_size')) AND slot_name IN";

/// The commits of a primary that wait for a standby at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingCommits {
    /// A text for each commit, which stays the same while the commit waits. Never empty.
    pub ids: Vec<String>,
    /// The end of the WAL just afterwards. A standby that has confirmed it holds up none of these commits.
    pub flushed: Lsn,
    pub replication: ReplicationStatus,
}

fn text<'a>(row: &'a SimpleQueryRow, column: &str) -> Option<&'a str> {
    row.try_get(column).ok().flatten()
}

/// The snapshot changes whenever a transaction that has written ends.
const ARCHIVE_SAMPLE: &str = "\
SELECT md5(pg_current_snapshot()::text) AS snapshot, pg_current_wal_flush_lsn() AS flushed,
 pg_size_bytes(current_setting('wal_segment_size')) AS segment,
 extract(epoch FROM current_setting('archive_timeout')::interval)::bigint AS timeout,
 (SELECT extract(epoch FROM now() - min(modification))::bigint FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready') AS waited";

/// What a primary has written, for the age of what it has not archived.
pub struct ArchiveSample {
    /// It differs between two samples if a transaction has ended.
    pub snapshot: String,
    /// The end of the segment with the last WAL.
    pub segment_end: Lsn,
    /// `archive_timeout`, and how long the oldest file has waited for the archiver, in seconds.
    pub timeout: u64,
    pub waited: u64,
}

impl Monitor {
    /// `None`: the server does not answer, or is no primary.
    pub async fn archive_sample(&self) -> Option<ArchiveSample> {
        let row = self.query_open_session(ARCHIVE_SAMPLE).await?.pop()?;
        let number = |column| text(&row, column)?.parse::<u64>().ok();
        let flushed = Lsn::parse(text(&row, "flushed")?)?;
        Some(ArchiveSample {
            snapshot: text(&row, "snapshot")?.to_owned(),
            segment_end: Lsn(flushed.0.checked_next_multiple_of(number("segment")?)?),
            timeout: number("timeout")?,
            waited: number("waited").unwrap_or(0),
        })
    }

    /// Returns the commits that wait for a standby; `None`: there are none, or the server does not answer.
    pub async fn waiting_commits(&self) -> Option<WaitingCommits> {
        let rows = self.query_open_session(WAITING_COMMITS).await?;
        let ids: Vec<String> =
            rows.iter().filter_map(|row| text(row, "id")).map(str::to_owned).collect();
        if ids.is_empty() {
            return None;
        }
        let row = self.query_row(Deadline::in_ms(QUERY_LIMIT_MS)).await.ok()?;
        let ServerStatus::Primary { lsn, .. } = row.server else { return None };
        Some(WaitingCommits { ids, flushed: lsn, replication: row.replication })
    }

    /// Returns the stored settings that opt out of synchronous commit; `None`: the server does not answer. A value in
    /// the configuration is intended, and is not among them.
    pub async fn find_opt_outs(&self) -> Option<Vec<OptOut>> {
        let rows = self.query_open_session(STORED_COMMIT_VALUES).await?;
        let is_altered = self.last_known.lock().row.as_ref().map(|row| {
            row.is_commit_altered && row.replication.commit == SynchronousCommit::Local
        })?;
        let parse = |row: &SimpleQueryRow| {
            text(row, "value").filter(|value| LOCAL_COMMIT_VALUES.contains(value))?;
            let [subscription, role, database] =
                ["subscription", "role", "database"].map(|it| text(row, it).map(str::to_owned));
            Some(match subscription {
                Some(name) => OptOut::Subscription { name, database: database? },
                None => OptOut::Sessions { role, database },
            })
        };
        let of_server = is_altered.then_some(OptOut::AlterSystem);
        Some(of_server.into_iter().chain(rows.iter().filter_map(parse)).collect())
    }

    /// Makes each subscription with PostgreSQL's default wait for the standbys. Its worker would confirm to the publisher
    /// what a failover loses. One that cannot be changed stays among the opt-outs.
    pub async fn make_subscriptions_wait(&self) {
        for row in self.query_open_session(SUBSCRIPTION_REPAIRS).await.unwrap_or_default() {
            let Some((database, sql)) = text(&row, "database").zip(text(&row, "statement")) else {
                continue;
            };
            let local = self.supervisor.reachable_settings().local_target(STATEMENT_LIMIT_MS);
            let options = format!("{} -c default_transaction_read_only=off", local.options);
            let target = ConnectTarget { dbname: database.to_owned(), options, ..local };
            let by = Deadline::in_ms(QUERY_LIMIT_MS);
            let changed: Result<(), SqlError> =
                async { Session::open(&target, by).await?.run(sql, by).await }.await;
            match changed {
                Ok(()) => tracing::info!(
                    "ran {sql:?} in the database {database:?}, so that a failover loses none of its rows; set local to opt out"
                ),
                Err(why) => self.server.warn_once(format!("{sql:?} has failed: {why}")),
            }
        }
    }

    /// Describes those of these slots that have no reader and keep much WAL; `None`: the server does not answer.
    pub async fn idle_slots(&self, names: &[String]) -> Option<Vec<String>> {
        let sql = format!("{IDLE_SLOTS} ({}) ORDER BY 1", literal_list(names));
        let rows = self.query_open_session(&sql).await?;
        Some(rows.iter().filter_map(|row| text(row, "slot")).map(str::to_owned).collect())
    }

    /// Gives the next observations the result of [`Self::find_opt_outs`]. Returns true if it has changed.
    pub fn record_opt_outs(&self, found: Option<&[OptOut]>) -> bool {
        let is_of_clients = |it: &OptOut| !matches!(it, OptOut::Subscription { .. });
        let new =
            (found.map(|it| !it.is_empty()), found.unwrap_or_default().iter().any(is_of_clients));
        let mut known = self.last_known.lock();
        let old = (known.has_opt_outs, known.do_clients_opt_out);
        (known.has_opt_outs, known.do_clients_opt_out) = new;
        old != new
    }

    /// `None`: the server does not answer.
    pub async fn connection_use(&self) -> Option<ConnectionUse> {
        let row = self.query_open_session(CONNECTION_USE).await?.pop()?;
        let number = |column| text(&row, column)?.parse().ok();
        Some(ConnectionUse { used: number("used")?, limit: number("limit")? })
    }

    /// Returns the databases in which a checksum has failed since their statistics began; `None`: the server does not
    /// answer.
    pub async fn damaged_databases(&self) -> Option<Vec<String>> {
        let rows = self.query_open_session(DAMAGED_DATABASES).await?;
        Some(rows.iter().filter_map(|row| text(row, "database")).map(str::to_owned).collect())
    }

    /// Returns a text that changes with the password or an attribute of a role with which the members log in to each
    /// other; `None`: the server does not answer.
    pub async fn roles_digest(&self) -> Option<String> {
        let settings = self.server.settings();
        let logins = [&settings.replication, settings.rewind_login()];
        let names = logins.map(|login| login.username.clone().unwrap_or_default());
        let sql = format!(
            "SET LOCAL lock_timeout = 20; SELECT sha256(convert_to(string_agg(r::text, '' ORDER BY oid), 'UTF8')) \
             AS digest FROM pg_authid r WHERE rolname IN ({})",
            literal_list(&names)
        );
        let row = self.query_open_session(&sql).await?.pop()?;
        Some(text(&row, "digest").unwrap_or_default().to_owned())
    }

    /// Returns the clients' old transactions, the oldest first; `None`: the server does not answer.
    pub async fn old_transactions(&self) -> Option<Vec<OldTransaction>> {
        let parse = |row: &SimpleQueryRow| {
            let [role, database, activity] = ["usename", "datname", "activity"]
                .map(|column| text(row, column).unwrap_or_default().trim_end().to_owned());
            let (pid, age_seconds) =
                (text(row, "pid")?.parse().ok()?, text(row, "age")?.parse().ok()?);
            Some(OldTransaction { pid, role, database, age_seconds, activity })
        };
        Some(self.query_open_session(OLD_TRANSACTIONS).await?.iter().filter_map(parse).collect())
    }

    /// Returns the ages of the IDs that were the oldest at the last checkpoint; `None`: the server does not answer.
    pub async fn counter_ages(&self) -> Option<[CounterAge; 2]> {
        let rows = self.query_open_session(COUNTER_AGES).await?;
        let row = rows.first()?;
        let read = |counter: Counter| {
            let name = counter.as_str();
            let age = text(row, name)?.parse().ok()?;
            let freeze_max_age = text(row, &format!("{name}_max"))?.parse().ok()?;
            Some(CounterAge { counter, age, freeze_max_age })
        };
        Some([read(Counter::Xid)?, read(Counter::Multixact)?])
    }

    /// Finds the oldest ID and its holder, in a session of its own; `None`: the server does not answer.
    pub async fn oldest_id(&self, counter: Counter) -> Option<OldestId> {
        let (age, is_holder) = match counter {
            Counter::Xid => ("age(datfrozenxid)", "h.age > oldest.age / 2"),
            // PostgreSQL does not show which transaction needs a multixact.
            Counter::Multixact => ("mxid_age(datminmxid)", "h.began < now() - interval '1 hour'"),
        };
        // PostgreSQL ignores a database whose removal was interrupted, and marks it with -2.
        let sql = format!(
            "WITH oldest AS (SELECT datname, {age} AS age FROM pg_database WHERE datconnlimit <> -2 \
             ORDER BY 2 DESC LIMIT 1) \
             SELECT oldest.datname, oldest.age, (SELECT h.holder FROM ({HOLDERS}) h WHERE {is_holder} \
             ORDER BY h.precedence, h.age DESC LIMIT 1) AS holder FROM oldest"
        );
        let by = Deadline::in_ms(2 * QUERY_LIMIT_MS);
        let session = self.supervisor.connect(STATEMENT_LIMIT_MS, by).await.ok()?;
        let row = session.row(&sql, by).await.ok()?;
        Some(OldestId {
            database: text(&row, "datname")?.to_owned(),
            age: text(&row, "age")?.parse().ok()?,
            holder: text(&row, "holder").map(str::to_owned),
        })
    }

    /// Runs a query that waits for no lock over the long-lived connection, if that is open.
    async fn query_open_session(&self, sql: &str) -> Option<Vec<SimpleQueryRow>> {
        let session = self.supervisor.session.lock(Deadline::in_ms(QUERY_LIMIT_MS)).await.ok()?;
        session.as_ref()?.read(sql, Deadline::in_ms(QUERY_LIMIT_MS)).await.ok()
    }
}

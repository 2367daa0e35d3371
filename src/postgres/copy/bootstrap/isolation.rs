//! Keeps data from a backup from acting as the original: in a restore, a bootstrap, a copy and a verification.

use crate::bootstrap::restore::recovery_state;
use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_data_dir::agent_files::RESTORE_DIR;
use hathi_postgres_data_dir::atomic_files::{mode_for, replace};
use hathi_postgres_data_dir::major_version;
use hathi_postgres_data_dir::restore_progress::socket_option;
use hathi_postgres_formats::included_files;
use hathi_postgres_settings::PostgresSettings;
use std::io;
use std::path::Path;

/// Time limit in milliseconds for one statement.
const LIMIT_MS: u64 = 60_000;
const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
/// The jobs of pg_cron, pgAgent, pg_timetable and TimescaleDB: the table, its key, and the column that enables a job.
const JOB_TABLES: [(&str, &str, &str); 5] = [
    ("cron.job", "jobid", "active"),
    ("pgagent.pga_job", "jobid", "jobenabled"),
    ("timetable.chain", "chain_id", "live"),
    ("_timescaledb_config.bgw_job", "id", "scheduled"),
    ("_timescaledb_catalog.bgw_job", "id", "scheduled"),
];

/// Returns the options of a server that recovers a backup. It has no network, and archives nothing: its timeline may yet be
/// undone, and its files wait for the real server. Blocks on the disk.
pub(crate) fn server_options(data_dir: &Path, hot_standby: bool) -> Vec<String> {
    let mut options = vec![
        "--listen_addresses=",
        "--unix_socket_permissions=0700",
        "--max_logical_replication_workers=0",
        "--archive_command=",
        "--archive_cleanup_command=",
        // Citus has the addresses of the running groups, and would pass statements on. This file verifies no server.
        "--citus.node_conninfo=sslmode=verify-full sslrootcert=/dev/null",
        "--citus.enable_ddl_propagation=off",
        // Otherwise pg_amcheck would not see the shards.
        "--citus.show_shards_for_app_name_prefixes=*",
    ];
    options.extend((major_version(data_dir) >= 15).then_some("--archive_library="));
    options.push(if hot_standby { "--hot_standby=on" } else { "--hot_standby=off" });
    // No worker of an extension may change the data. PostgreSQL refuses that limit for a hot standby.
    options.extend((!hot_standby).then_some("--max_worker_processes=0"));
    let access = format!("--hba_file={}", data_dir.join(RESTORE_DIR).join("pg_hba.conf").display());
    options.into_iter().map(String::from).chain([socket_option(), access]).collect()
}

/// Disables the subscriptions and the scheduled jobs of a recovered server, and drops its logical slots. Returns a sentence
/// for each change, which says what to do.
pub(crate) async fn isolate(
    settings: &PostgresSettings,
    session: &Session,
) -> Result<Vec<String>, PgError> {
    let work = async {
        // Both ends of a logical replication keep a position, and only this end has gone back. So it would skip
        // changes without an error.
        let slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_type = 'logical'";
        query(session, slots).await?;
        let subscriptions = "UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING format(\
             'The subscription %I in the database %I is disabled. Do not enable it, and in a copy do not drop it: see \
             \"What is disabled in restored data\" in the book.', subname, (SELECT datname FROM pg_database WHERE oid = subdbid))";
        let mut changes = query(session, subscriptions).await?;
        for database in query(session, DATABASES).await? {
            changes.extend(disable_jobs(&recovery_state(settings, &database).await?.0).await?);
        }
        Ok(changes)
    };
    work.await
        .map_err(|why: SqlError| PgError::failed("disabling the subscriptions and the jobs", why))
}

/// Removes from a copy what would make the checks of intact data fail: time limits and other restrictions of roles and
/// databases, event triggers, and a version of amcheck that an upgrade has left.
pub(crate) async fn prepare_checks(
    settings: &PostgresSettings,
    session: &Session,
) -> Result<(), SqlError> {
    let limits = "UPDATE pg_db_role_setting SET setconfig = (SELECT array_agg(it) FROM unnest(setconfig) AS it \
                  WHERE it !~ '^([a-z_]+_timeout|default_transaction_[a-z_]+|event_triggers|role|temp_file_limit)=')";
    query(session, limits).await?;
    for database in query(session, DATABASES).await? {
        let (session, _) = recovery_state(settings, &database).await?;
        query(&session, "UPDATE pg_event_trigger SET evtenabled = 'D'").await?;
        if !query(&session, "SELECT 1 FROM pg_extension WHERE extname = 'amcheck'")
            .await?
            .is_empty()
        {
            query(&session, "ALTER EXTENSION amcheck UPDATE").await?;
        }
    }
    Ok(())
}

/// Returns the databases of a recovered server that have the extension Citus.
pub(crate) async fn list_citus_databases(
    settings: &PostgresSettings,
    session: &Session,
) -> Result<Vec<String>, SqlError> {
    let (sql, mut found) =
        ("SELECT current_database() FROM pg_extension WHERE extname = 'citus'", Vec::new());
    for database in query(session, DATABASES).await? {
        found.extend(query(&recovery_state(settings, &database).await?.0, sql).await?);
    }
    Ok(found)
}

/// Returns the first column. The triggers of the schedulers are off, because they may need a library that is not loaded.
async fn query(session: &Session, sql: &str) -> Result<Vec<String>, SqlError> {
    let sql =
        format!("BEGIN READ WRITE; SET LOCAL session_replication_role = replica; {sql}; COMMIT");
    let rows = session.rows(&sql, Deadline::in_ms(LIMIT_MS)).await?;
    Ok(rows.iter().filter_map(|row| Some(row.try_get(0).ok()??.to_owned())).collect())
}

async fn disable_jobs(session: &Session) -> Result<Vec<String>, SqlError> {
    let mut changes = Vec::new();
    for (table, key, switch) in JOB_TABLES {
        let owner = format!(
            "SELECT relowner::regrole FROM pg_class WHERE oid = to_regclass('{table}') AND relkind = 'r' AND 2 = (\
             SELECT count(*) FROM pg_attribute WHERE attrelid = pg_class.oid AND (attname, atttypid::regtype::text) IN (\
             ('{switch}', 'boolean'), ('{key}', 'integer'), ('{key}', 'bigint')))"
        );
        let Some(owner) = query(session, &owner).await?.pop() else { continue };
        // Any user may have made such a table, with code of their own. So the change runs with the owner's rights.
        let disable = format!(
            "CREATE FUNCTION pg_temp.disable_jobs() RETURNS SETOF bigint LANGUAGE plpgsql SECURITY DEFINER AS \
             'BEGIN RETURN QUERY UPDATE {table} SET {switch} = false WHERE {switch} RETURNING {key}::bigint; \
             SET CONSTRAINTS ALL IMMEDIATE; SET search_path = pg_catalog, pg_temp; END'; \
             ALTER FUNCTION pg_temp.disable_jobs() OWNER TO {owner}; \
             SELECT format('Jobs in the database %I are disabled, until: UPDATE {table} SET {switch} = true WHERE {key} IN (%s)', \
             current_database(), string_agg(id::text, ', ')) FROM pg_temp.disable_jobs() AS id HAVING count(*) > 0; DISCARD TEMP"
        );
        changes.extend(query(session, &disable).await?);
    }
    Ok(changes)
}

/// Turns the original's own settings for its archive into comments, for a new cluster. Blocks on the disk.
pub(super) fn leave_archive(settings: &PostgresSettings) -> io::Result<()> {
    let data_dir = &settings.data_dir;
    let is_of_archive = |line: &str| included_files::name(line).starts_with("archive_");
    for file in
        [settings.config_file(), settings.base_config_file(), data_dir.join("postgresql.auto.conf")]
    {
        // A file elsewhere has not come with the backup.
        let mut found = included_files::lines(&file);
        found.retain(|it| it.file.starts_with(data_dir) && is_of_archive(&it.text));
        found.dedup_by(|a, b| a.file == b.file);
        for file in found.iter().map(|it| &it.file) {
            let mut text = Vec::new();
            for line in fs_err::read(file)?.split_inclusive(|byte| *byte == b'\n') {
                if is_of_archive(&String::from_utf8_lossy(line)) {
                    text.extend(b"# of the original: ");
                }
                text.extend(line);
            }
            replace(file, &text, mode_for(data_dir, file))?;
            tracing::warn!("the original's archive is turned off in {}", file.display());
        }
    }
    Ok(())
}

//! Reads the profile of the running server, in sessions of its own. No query reads a catalog with a row for each table,
//! except through an index.

use crate::monitor::Monitor;
use crate::supervisor::Supervisor;
use hathi_config::{MASK, masked};
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_model::profile::{MISSING, PRESENT, Profile};
use hathi_pgclient::session::{ConnectTarget, Session, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_settings::PostgresSettings;
use hathi_postgres_settings::postgresql_conf::is_recovery;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::SimpleQueryRow;

/// The parameters that belong to the machine or to the role, besides those of recovery.
const MAY_DIFFER: &[&str] = &[
    "config_file",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "hosts_file",
    "ident_file",
    "in_hot_standby",
    "listen_addresses",
    "port",
    "synchronized_standby_slots",
    "synchronous_standby_names",
    "transaction_read_only",
    "unix_socket_directories",
];

/// The number of databases that a thorough read visits, and that of the known ones which another read visits again.
const THOROUGH_DATABASES: usize = 20;
const ROUTINE_DATABASES: usize = 2;
/// The time that must be left for the visit of a database.
const VISIT_TIME: Duration = Duration::from_secs(3);

/// Where the session has a value of its own, that of the server comes from the files.
const PARAMETERS: &str = "\
SELECT s.name, CASE WHEN s.source IN ('client', 'session', 'user', 'database', 'database user', 'global')
  THEN coalesce(CASE WHEN s.vartype NOT IN ('bool', 'enum') THEN f.setting
   WHEN f.setting ~* '^(t|true|y|yes|1)$' THEN 'on' WHEN f.setting ~* '^(f|false|n|no|0)$' THEN 'off'
   ELSE lower(f.setting) END, s.boot_val) ELSE current_setting(s.name) END,
 s.vartype = 'string' AND s.name LIKE '%.%', coalesce(s.sourcefile, f.sourcefile) LIKE '%/postgresql.auto.conf'
FROM pg_settings s LEFT JOIN pg_file_settings f ON f.applied AND lower(f.name) = lower(s.name)";

/// Lists the parameters that are not known to be harmless. Those that are decide speed, resources, logs and replication, or
/// describe the machine. PostgreSQL translates its categories.
const SIGNIFICANT: &str = "\
SET LOCAL lc_messages = 'C';
SELECT name FROM pg_settings
WHERE category !~ '^(Autovacuum|Vacuuming|Query Tuning|Reporting|Process Title|Resource Usage|Statistics|Write-Ahead Log|\
Replication|Preset|File Locations|Lock Management|Error Handling)|/ (Connection Settings|TCP Settings|SSL)$'
 AND name !~ '^(vacuum_|log_|trace_|debug_|jit_|krb_|auto_explain[.]|pg_stat_[a-z]+[.]|pg_prewarm[.]|lc_messages|\
client_min_messages|gin_pending_list_limit|citus[.]local_hostname)|(library|control)_path$'";

/// Lists the parameters in the files that cannot be applied, except those that wait for a restart. A library judges its
/// parameters only in a process that has loaded it, so no check before a start finds those. A value that is in force is refused
/// here if it names an object of another database.
const REFUSED: &str = "\
SELECT DISTINCT coalesce(name, regexp_replace(sourcefile, '.*/', '')) FROM pg_file_settings f
WHERE error IS NOT NULL AND sourcefile IS NOT NULL AND NOT EXISTS (
 SELECT FROM pg_settings s WHERE lower(s.name) = lower(f.name) AND (pending_restart OR reset_val = f.setting) OFFSET 0)";

/// Leaves out the lines that admit the members, which follow their addresses. Each included file has its own numbers.
const HBA_RULES: &str = "\
SELECT concat_ws(' ', type, array_to_string(database, ','), array_to_string(user_name, ','), address, netmask,
 auth_method), options, type IS NULL FROM pg_hba_file_rules r
WHERE to_jsonb(r) ->> 'file_name' <> current_setting('hba_file') OR line_number NOT IN (SELECT n FROM regexp_split_to_table(encode(pg_read_binary_file(current_setting('hba_file')),
 'escape'), chr(10)) WITH ORDINALITY l (line, n) WHERE line LIKE '% # member %')";
const IDENT_RULES: &str = "\
SELECT 'pg_ident', string_agg(concat_ws(' ', sys_name, pg_username, map_name), chr(10) ORDER BY map_name, sys_name, pg_username)
FROM pg_ident_file_mappings";
const TABLESPACES: &str = "\
SELECT 'tablespace:' || spcname, pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname NOT LIKE 'pg\\_%'";

/// Before PostgreSQL 15 only a collation tells its version, which is that of the C library.
const LIBC_VERSION: &str = "\
(SELECT pg_collation_actual_version(c.oid) FROM pg_collation c WHERE collprovider = 'c'
 AND collcollate !~* '^(C|POSIX)($|[.])' AND datcollate !~* '^(C|POSIX)($|[.])' LIMIT 1)";

/// The files that the extensions and the functions in C of one database need.
const FILES: &str = "\
SELECT 'extension:' || extname, coalesce(default_version, 'missing')
FROM pg_extension LEFT JOIN pg_available_extensions() ON name = extname;
SELECT 'library:' || file, CASE WHEN EXISTS (
  SELECT FROM pg_config c, unnest(string_to_array(current_setting('dynamic_library_path') || ':$libdir', ':')) dir,
   unnest(ARRAY['', '.so']) suffix
  WHERE c.name = 'PKGLIBDIR' AND (pg_stat_file(
   concat(CASE WHEN file NOT LIKE '/%' THEN replace(dir, '$libdir', c.setting) || '/' END, file, suffix), true)).size > 0
 ) THEN 'present' ELSE 'missing' END
FROM (SELECT DISTINCT replace(probin, '$libdir/', '') AS file FROM pg_proc WHERE oid >= 12000 AND probin <> '') p";

/// The collations that objects of one database use. The use of `unicode` is not recorded.
const COLLATIONS: &str = "\
SELECT concat(coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate::text),
  CASE collprovider WHEN 'i' THEN '-x-icu' END),
 concat(coalesce(pg_collation_actual_version(c.oid), 'none'),
  ' (catalog: ' || nullif(collversion, pg_collation_actual_version(c.oid)) || ')'),
 format('%s.%I', collnamespace::regnamespace, collname)
FROM pg_collation c, LATERAL (SELECT FROM pg_depend WHERE refclassid = 'pg_collation'::regclass AND refobjid = c.oid
 AND deptype = 'n' LIMIT 1) d WHERE collprovider IN ('c', 'i')";

type Values = BTreeMap<String, String>;

/// What is known of the databases: the start of the server, and of each database its last visit and its entries.
type Databases = (String, BTreeMap<String, (Millis, Values)>);

/// Reads profiles, one at a time.
pub struct Profiler {
    supervisor: Arc<Supervisor>,
    monitor: Arc<Monitor>,
    databases: tokio::sync::Mutex<Databases>,
    hash: Mutex<Option<u32>>,
    refused: Mutex<Vec<String>>,
}

impl Profiler {
    pub fn new(supervisor: Arc<Supervisor>, monitor: Arc<Monitor>) -> Self {
        let (databases, hash, refused) = Default::default();
        Self { supervisor, monitor, databases, hash, refused }
    }

    /// Returns what PostgreSQL refused in its files at the last read.
    pub fn refused(&self) -> Vec<String> {
        self.refused.lock().clone()
    }

    /// Returns the hash of the values that were read last.
    pub fn hash(&self) -> Option<u32> {
        *self.hash.lock()
    }

    /// Reads the profile, and adds the agent's own `values`. Each database costs a login, so only some are visited, and
    /// more if `is_thorough`.
    ///
    /// # Errors
    /// The server does not answer by `by`. The profile is unknown then.
    pub async fn read(
        &self,
        values: Values,
        is_thorough: bool,
        by: Deadline,
    ) -> Result<Profile, SqlError> {
        let asked_at = boottime();
        let turn = tokio::time::timeout(by.left(), self.databases.lock()).await;
        let (started, known) =
            &mut *turn.map_err(|_| SqlError::TimedOut { waited_ms: boottime().since(asked_at) })?;
        let row = self.monitor.last_known().row;
        let server = row.ok_or_else(|| SqlError::Other("PostgreSQL does not run".into()))?.details;
        if *started != server.postmaster_start_time {
            (*started, *known) = (server.postmaster_start_time, BTreeMap::new());
        }
        let settings = self.supervisor.reachable_settings();
        let session = Session::open(&settings.monitoring_target(), by).await?;
        let mut profile = Profile { values, ..Profile::default() };
        read_parameters(&session, &settings, &mut profile, by).await?;
        let ranks = read_server(&session, server.server_version, &mut profile, by).await?;
        session.close(by).await;
        self.refused.lock().clone_from(&profile.refused);

        known.retain(|name, _| ranks.contains_key(name));
        let mut names = Vec::from_iter(ranks.keys().cloned());
        names.sort_by_key(|name| (known.get(name).map(|(at, _)| *at), ranks.get(name)));
        let routine = (names.len() - known.len()).clamp(ROUTINE_DATABASES, THOROUGH_DATABASES);
        for name in names.into_iter().take(if is_thorough { THOROUGH_DATABASES } else { routine }) {
            // After a change all standbys ask at once.
            if by.left() < VISIT_TIME || known.get(&name).is_some_and(|(at, _)| *at > asked_at) {
                break;
            }
            let target = ConnectTarget { dbname: name.clone(), ..settings.monitoring_target() };
            let (at, values) = known.entry(name).or_default();
            *at = boottime();
            match read_database(&target, by).await {
                Ok(read) => *values = read,
                Err(why) => {
                    tracing::debug!("the database {} is not compared: {why}", target.dbname)
                }
            }
        }
        let mut visits = Vec::from_iter(known.values());
        visits.sort_by_key(|(at, _)| *at);
        let of_databases = visits.into_iter().flat_map(|(_, values)| values.clone());
        profile.values = of_databases.chain(profile.values).collect();
        profile.values.retain(|name, _| !may_differ(&settings, name));
        *self.hash.lock() = Some(digest(&serde_json::json!(profile.values).to_string()));
        Ok(profile)
    }
}

/// What the configuration sets for one role changes with the promotion.
fn may_differ(settings: &PostgresSettings, name: &str) -> bool {
    let is_of_role = settings.by_role.values().any(|role| match name {
        "pg_hba" => !role.pg_hba.is_empty(),
        "pg_ident" => !role.pg_ident.is_empty(),
        _ => role.parameters.keys().any(|it| it.eq_ignore_ascii_case(name)),
    });
    is_of_role || is_recovery(name) || MAY_DIFFER.contains(&name)
}

fn digest(text: &str) -> u32 {
    Sha256::digest(text).first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

fn columns<const N: usize>(row: &SimpleQueryRow) -> [&str; N] {
    std::array::from_fn(|index| row.try_get(index).ok().flatten().unwrap_or_default())
}

/// Runs queries whose rows are a name and a value.
async fn read_values(session: &Session, sql: &str, by: Deadline) -> Result<Values, SqlError> {
    let rows = session.rows(sql, by).await?;
    Ok(rows.iter().map(columns).map(|[name, value]| (name.to_owned(), value.to_owned())).collect())
}

fn presence(is_present: bool) -> String {
    if is_present { PRESENT } else { MISSING }.to_owned()
}

async fn read_parameters(
    session: &Session,
    settings: &PostgresSettings,
    profile: &mut Profile,
    by: Deadline,
) -> Result<(), SqlError> {
    for row in &session.rows(PARAMETERS, by).await? {
        let [name, value, is_of_extension, is_altered] = columns(row);
        let value = value.replace(&*settings.data_dir.to_string_lossy(), "DATA_DIR");
        // Extensions keep secrets under names that tell nothing. The short hash lets a secret be compared.
        let shown = masked(name, &value.as_str().into());
        let shown = shown.as_str().filter(|_| is_of_extension != "t").unwrap_or(MASK);
        let is_plain = shown == value || value.is_empty();
        // The comparison needs to know whether Citus shows a certificate.
        let has_certificate = name == "citus.node_conninfo" && value.contains("sslcert");
        let key = if has_certificate { "sslcert=" } else { "" };
        let value =
            if is_plain { value } else { format!("{key}{shown} ({:04x})", digest(&value) >> 16) };
        profile.values.insert(name.to_owned(), value);
        profile.altered.extend((is_altered == "t").then(|| name.to_owned()));
    }
    profile.significant = read_values(session, SIGNIFICANT, by).await?.into_keys().collect();
    profile.refused = read_values(session, REFUSED, by).await?.into_keys().collect();
    // A standby never runs the command, so only its programs can be checked.
    let commands =
        profile.values.get("archive_command").into_iter().flat_map(|it| it.split(['&', '|', ';']));
    let programs = commands.filter_map(|it| it.split_whitespace().find(|word| !word.contains('=')));
    for program in Vec::from_iter(programs.map(str::to_owned)) {
        let name = format!("program:{program}");
        let found = run_blocking_until(by, move || is_installed(&program)).await;
        profile.values.extend(found.map(|found| (name, presence(found))));
    }
    Ok(())
}

/// Blocks on the disk.
fn is_installed(program: &str) -> bool {
    let may_run = |path: &Path| rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok();
    let search = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&search).any(|dir| may_run(&dir.join(program)))
}

/// Reads what all databases share, and returns those to visit, each with its rank. One database of each locale comes first,
/// because no session begins where the locale is missing. A session in a template would delay `CREATE DATABASE`.
async fn read_server(
    session: &Session,
    version: u32,
    Profile { values, refused, .. }: &mut Profile,
    by: Deadline,
) -> Result<Values, SqlError> {
    let describe = |row| match columns(row) {
        [rule, ""] => format!("{rule}\n"),
        [rule, options] => format!("{rule}+options({:04x})\n", digest(options) >> 16),
    };
    let rules = session.rows(HBA_RULES, by).await?;
    // PostgreSQL does not load a file with an error, and does not tell which rules it has kept.
    let is_valid = rules.iter().map(columns).all(|[_, _, is_invalid]| is_invalid == "f");
    values.insert("valid_pg_hba".to_owned(), presence(is_valid));
    refused.extend((!is_valid).then(|| "pg_hba".to_owned()));
    values.extend(is_valid.then(|| ("pg_hba".to_owned(), rules.iter().map(describe).collect())));
    let (actual, ident) = match version {
        150_000.. => ("pg_database_collation_actual_version(d.oid)", IDENT_RULES),
        _ => (LIBC_VERSION, ""),
    };
    let sql = format!(
        "SELECT concat('collation:', coalesce(j ->> 'datlocale', j ->> 'daticulocale', datcollate::text), \
         CASE j ->> 'datlocprovider' WHEN 'i' THEN '-x-icu' END), \
         concat(version, ' (catalog: ' || nullif(j ->> 'datcollversion', version) || ')') \
         FROM pg_database d, to_jsonb(d) j, LATERAL (SELECT coalesce({actual}, 'none') AS version) v \
         WHERE j ->> 'datlocprovider' IS DISTINCT FROM 'b' \
         ORDER BY j ->> 'datcollversion' = version NULLS FIRST, d.oid; {TABLESPACES}; {ident}"
    );
    values.extend(read_values(session, &sql, by).await?);
    let sql = "SELECT datname, row_number() OVER (PARTITION BY datcollate, datctype, j ->> 'datlocale', \
               j ->> 'daticulocale' ORDER BY datname) > 1 FROM pg_database d, to_jsonb(d) j \
               WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
    read_values(session, sql, by).await
}

/// True if the error comes from a missing locale or file, and not from a timeout, a privilege or the connection.
fn is_of_machine(error: &SqlError) -> bool {
    error.code().is_some_and(|code| ["22", "58", "XX"].iter().any(|class| code.starts_with(class)))
}

async fn read_database(target: &ConnectTarget, by: Deadline) -> Result<Values, SqlError> {
    let login = format!("login:{}", target.dbname);
    let session = match Session::open(target, by).await {
        Err(why) if is_of_machine(&why) => return Ok([(login, presence(false))].into()),
        opened => opened?,
    };
    let mut values = read_values(&session, FILES, by).await?;
    values.insert(login, presence(true));
    for row in &session.rows(COLLATIONS, by).await? {
        let [locale, version, collation] = columns(row);
        let is_usable =
            match session.run(&format!("SELECT 'a' < 'b' COLLATE {collation}"), by).await {
                Err(why) if !is_of_machine(&why) => return Err(why),
                compared => compared.is_ok(),
            };
        values.insert(format!("collation:{locale}"), version.to_owned());
        values.insert(format!("locale:{locale}"), presence(is_usable));
    }
    session.close(by).await;
    Ok(values)
}

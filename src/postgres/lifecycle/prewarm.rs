//! Loads the pages that this server has in its buffers on other members, with `pg_prewarm`.
//!
//! ```text
//!  this server: autoprewarm_dump_now() ──► autoprewarm.blocks ──► batches ──► each member: pg_prewarm()
//! ```
//! Neither function needs `shared_preload_libraries`, and both work on a standby. Nothing here is kept, and no
//! failure prevents anything.

use hathi_dcs::{Deadline, boottime};
use hathi_model::upstream::Upstream;
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, SqlError, literal};
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::Supervisor;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// Time limit in milliseconds for finding the extension here, and the number of other databases that are searched.
const SEARCH_LIMIT_MS: u64 = 3_000;
const SEARCHED_DATABASES: usize = 8;
/// Time limit in milliseconds for a login at a member.
const LOGIN_LIMIT_MS: u64 = 2_000;
/// Most pages of one statement, and its time limit in milliseconds. The replay may have to wait for its snapshot, or
/// for its lock on the relation that it reads.
const BATCH_PAGES: usize = 1_024;
const STATEMENT_LIMIT_MS: u64 = 1_000;
/// A locked relation is left out, and the statements stay out of the log and the statistics.
const LOADING_OPTIONS: &str =
    "-c lock_timeout=50 -c log_min_error_statement=panic -c pg_stat_statements.track=none";
/// Most pages that are read from the list. It limits the agent's memory.
const MAX_PAGES: usize = 1 << 21;
/// The list that `autoprewarm_dump_now` writes into the data directory.
const LIST_FILE: &str = "autoprewarm.blocks";
/// The forks by their numbers. A standby does not read the fourth, that of unlogged relations.
const FORKS: [&str; 3] = ["main", "fsm", "vm"];

/// Selects the databases, the most used first. -2 marks one whose removal was interrupted.
const DATABASES_QUERY: &str = "SELECT oid, datname FROM pg_database \
     WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 \
     ORDER BY pg_stat_get_db_blocks_fetched(oid) DESC";

/// One fork of a relation: tablespace, filenode and name of the fork.
type Fork = (u32, u32, &'static str);

struct DatabasePages {
    name: String,
    /// The rows of a `VALUES` list for each statement.
    batches: Vec<String>,
}

/// Loads the pages on all these members at the same time. Without the extension it only looks for that.
pub async fn warm_members(
    server: &ServerState,
    supervisor: &Supervisor,
    members: &[Upstream],
    by: Deadline,
) {
    let work = async {
        match list_pages(server, supervisor, by).await {
            Ok(databases) if databases.is_empty() => {}
            Ok(databases) => {
                let mut loads = Vec::new();
                for member in members {
                    loads.push(warm_member(server, member, &databases, by));
                }
                hathi_tasks::join_all(loads).await;
            }
            Err(why) => tracing::warn!("no pages are prewarmed: {why}"),
        }
    };
    tokio::select! {
        () = work => {}
        () = server.cancel.wait() => {}
    }
}

/// Returns the name with which a superuser may call this function of the extension; `None`: the database lacks it.
///
/// Only a superuser can create a function in C. But the owner of its schema could put another function under that name
/// between this query and the call, so that owner must be a superuser too. A call with exactly the types of the
/// arguments reaches no other function of the schema.
async fn find_function(
    server: &ServerState,
    session: &Session,
    name: &str,
    by: Deadline,
) -> Result<Option<String>, SqlError> {
    let sql = format!(
        "SELECT p.pronamespace::regnamespace, d.datname, (SELECT bool_and(rolsuper) FROM pg_roles WHERE oid IN \
         (p.proowner, CASE n.nspowner::regrole::text WHEN 'pg_database_owner' THEN d.datdba ELSE n.nspowner END)) \
         FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace JOIN pg_language l ON l.oid = p.prolang \
         JOIN pg_database d ON d.datname = current_database() \
         WHERE p.proname = {} AND p.prosrc = p.proname::text AND l.lanname = 'c' AND p.probin LIKE '%pg_prewarm'",
        literal(name)
    );
    let rows = session.rows(&sql, by).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let (Some(schema), Some(database)) = (row.get(0), row.get(1)) else { return Ok(None) };
    if row.get(2) != Some("t") {
        server.warn_once(format!(
            "pg_prewarm is not used in the database {database:?}: its functions and their schema {schema:?} must \
             belong to a superuser"
        ));
        return Ok(None);
    }
    Ok(Some(format!("{schema}.{name}")))
}

/// Returns the pages in this server's buffers, the most used database first. Empty: the extension was not found.
async fn list_pages(
    server: &ServerState,
    supervisor: &Supervisor,
    by: Deadline,
) -> Result<Vec<DatabasePages>, SqlError> {
    let soon = by.earlier(Deadline::in_ms(SEARCH_LIMIT_MS));
    let own = supervisor.reachable_settings().local_target(0);
    let session = Session::open(&own, soon).await?;
    let mut names: Vec<(u32, String)> = Vec::new();
    for row in session.rows(DATABASES_QUERY, soon).await? {
        let oid = row.get(0).and_then(|oid| oid.parse::<u32>().ok());
        names.extend(oid.zip(row.get(1).map(str::to_owned)));
    }
    let mut found = with_dump_function(server, session, soon).await?;
    let mut others: Vec<String> = names.iter().map(|(_, name)| name.clone()).collect();
    others.retain(|name| *name != own.dbname);
    others.truncate(SEARCHED_DATABASES);
    for dbname in others {
        if found.is_some() {
            break;
        }
        // pg_hba.conf may keep the agent out of this database.
        if let Ok(session) = Session::open(&ConnectTarget { dbname, ..own.clone() }, soon).await {
            found = with_dump_function(server, session, soon).await?;
        }
    }
    let Some((session, function)) = found else { return Ok(Vec::new()) };

    let dump = format!("SELECT {function}(), current_setting('pg_prewarm.autoprewarm', true)");
    let has_worker = session.row(&dump, by).await?.get(1) == Some("on");
    session.close(by).await;
    let file = server.settings().data_dir.join(LIST_FILE);
    let read = run_blocking_until(by, move || take_list(&file, has_worker)).await;
    let read = read.ok_or_else(|| SqlError::Other(format!("{LIST_FILE} was not read in time")))?;
    let mut list = read.map_err(|why| SqlError::Other(why.to_string()))?;
    let with_pages =
        |(oid, name): (u32, String)| Some(DatabasePages { name, batches: list.remove(&oid)? });
    Ok(names.into_iter().filter_map(with_pages).collect())
}

/// Returns the session with the name of `autoprewarm_dump_now`, or closes it if its database lacks that function.
async fn with_dump_function(
    server: &ServerState,
    session: Session,
    by: Deadline,
) -> Result<Option<(Session, String)>, SqlError> {
    let Some(function) = find_function(server, &session, "autoprewarm_dump_now", by).await? else {
        session.close(by).await;
        return Ok(None);
    };
    Ok(Some((session, function)))
}

/// Reads the list, and removes it unless the extension's own worker keeps it for the next start. Blocks on the disk.
fn take_list(file: &Path, has_worker: bool) -> std::io::Result<BTreeMap<u32, Vec<String>>> {
    let reader = BufReader::new(fs_err::File::open(file)?);
    if !has_worker {
        fs_err::remove_file(file)?;
    }
    Ok(batches_by_database(reader.lines().map_while(Result::ok)))
}

/// Returns the batches by the OID of their database. A line is `database,tablespace,filenode,fork,page`.
fn batches_by_database(lines: impl Iterator<Item = String>) -> BTreeMap<u32, Vec<String>> {
    let mut databases: BTreeMap<u32, BTreeMap<Fork, Vec<u32>>> = BTreeMap::new();
    for line in lines.take(MAX_PAGES) {
        let numbers: Vec<u32> = line.split(',').map_while(|number| number.parse().ok()).collect();
        if let [database, tablespace, filenode, fork, page] = numbers[..]
            && let Some(fork) = FORKS.get(fork as usize).copied()
        {
            let forks = databases.entry(database).or_default();
            forks.entry((tablespace, filenode, fork)).or_default().push(page);
        }
    }
    databases.into_iter().map(|(database, forks)| (database, batches(forks))).collect()
}

/// Divides the pages into batches, in the order of their files.
fn batches(forks: BTreeMap<Fork, Vec<u32>>) -> Vec<String> {
    let mut batches: Vec<(usize, Vec<String>)> = Vec::new();
    for (fork, mut pages) in forks {
        pages.sort_unstable();
        for part in pages.chunks(BATCH_PAGES) {
            let row = values_row(fork, part);
            match batches.last_mut() {
                Some((count, rows)) if *count + part.len() <= BATCH_PAGES => {
                    *count += part.len();
                    rows.push(row);
                }
                Some(_) | None => batches.push((part.len(), vec![row])),
            }
        }
    }
    batches.into_iter().map(|(_, rows)| rows.join(", ")).collect()
}

/// Writes a fork with the first and the last page of each range.
fn values_row((tablespace, filenode, fork): Fork, pages: &[u32]) -> String {
    let (mut firsts, mut lasts): (Vec<String>, Vec<String>) = (Vec::new(), Vec::new());
    for range in pages.chunk_by(|page, next| page.checked_add(1) == Some(*next)) {
        firsts.extend(range.first().map(u32::to_string));
        lasts.extend(range.last().map(u32::to_string));
    }
    let (firsts, lasts) = (firsts.join(","), lasts.join(","));
    format!(
        "({tablespace}::oid, {filenode}::oid, '{fork}', '{{{firsts}}}'::int8[], '{{{lasts}}}'::int8[])"
    )
}

/// Returns the statement that loads a batch. It leaves out relations and pages that the member does not have, such as
/// those of unlogged tables.
fn load_statement(function: &str, batch: &str) -> String {
    format!(
        "WITH relation AS MATERIALIZED (SELECT name, fork, firsts, lasts, \
         pg_relation_size(name, fork) / current_setting('block_size')::int8 AS size \
         FROM (VALUES {batch}) AS file (tablespace, filenode, fork, firsts, lasts), \
         pg_filenode_relation(tablespace, filenode) AS name) \
         SELECT coalesce(sum({function}(name, 'buffer'::text, fork::text, first, least(last, size - 1))), 0) \
         FROM relation, unnest(firsts, lasts) AS pages (first, last) WHERE first < size"
    )
}

/// What has been loaded on a member so far.
#[derive(Default)]
struct LoadProgress {
    pages: u64,
    /// The first error after which the work went on.
    error: Option<SqlError>,
}

async fn warm_member(
    server: &ServerState,
    member: &Upstream,
    databases: &[DatabasePages],
    by: Deadline,
) {
    let (name, began) = (&member.name, boottime());
    tracing::info!("prewarming {name} before the switchover");
    let mut progress = LoadProgress::default();
    for database in databases {
        if let Err(why) = load_database(server, member, database, &mut progress, by).await {
            progress.error = Some(why);
            break;
        }
    }
    let done =
        format!("prewarmed {} pages on {name} in {} ms", progress.pages, boottime().since(began));
    match progress.error {
        None => tracing::info!("{done}"),
        Some(why) => tracing::warn!("{done}, but not all: {why}"),
    }
}

/// Loads the pages of one database, if that has the extension.
async fn load_database(
    server: &ServerState,
    member: &Upstream,
    database: &DatabasePages,
    progress: &mut LoadProgress,
    by: Deadline,
) -> Result<(), SqlError> {
    let soon = by.earlier(Deadline::in_ms(LOGIN_LIMIT_MS));
    let session = connect_as_superuser(server, member, &database.name, soon).await?;
    if let Some(function) = find_function(server, &session, "pg_prewarm", soon).await? {
        for batch in &database.batches {
            let soon = by.earlier(Deadline::in_ms(2 * STATEMENT_LIMIT_MS));
            match session.row(&load_statement(&function, batch), soon).await {
                Ok(row) => {
                    let pages = row.get(0).and_then(|pages| pages.parse::<u64>().ok());
                    progress.pages += pages.unwrap_or(0);
                }
                // A relation is locked, or has just been truncated. The other batches may work.
                Err(why @ SqlError::Server { .. }) => {
                    progress.error.get_or_insert(why);
                }
                Err(why) => return Err(why),
            }
        }
    }
    session.close(by).await;
    Ok(())
}

/// Logs in at a member. The user for pg_rewind would not do: `pg_prewarm` needs the right to read each relation.
async fn connect_as_superuser(
    server: &ServerState,
    member: &Upstream,
    dbname: &str,
    by: Deadline,
) -> Result<Session, SqlError> {
    let mut opened = Err(SqlError::Other("it has no usable address".into()));
    let Some(address) = ServerAddress::from_url(&member.conn_url) else { return opened };
    let targets = ConnectTarget::remote(&address, &server.settings().superuser, STATEMENT_LIMIT_MS);
    for target in targets {
        let options = format!("{} {LOADING_OPTIONS}", target.options);
        let target = ConnectTarget { dbname: dbname.to_owned(), options, ..target };
        opened = Session::open(&target, by).await;
        if opened.is_ok() {
            break;
        }
    }
    opened
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_becomes_ranges_of_each_fork() {
        let list = "<<8>> 5,1663,7,0,9 5,1663,7,0,2 5,1663,7,2,0 5,1663,7,0,1 6,1663,8,1,4 \
                    5,1663,7,3,0 5,1663,7 5,1663,7,0,x";
        let batches = batches_by_database(list.split(' ').map(str::to_owned));
        let first = "(1663::oid, 7::oid, 'main', '{1,9}'::int8[], '{2,9}'::int8[]), \
                     (1663::oid, 7::oid, 'vm', '{0}'::int8[], '{0}'::int8[])";
        let second = "(1663::oid, 8::oid, 'fsm', '{4}'::int8[], '{4}'::int8[])";
        let expected = [(5, vec![first.to_owned()]), (6, vec![second.to_owned()])];
        assert_eq!(batches, BTreeMap::from(expected));
    }

    #[test]
    fn no_batch_has_more_pages_than_the_limit() {
        let relation = |filenode: u32, pages: u32| -> (Fork, Vec<u32>) {
            ((1, filenode, "main"), (0..pages).collect())
        };
        let batches =
            batches(BTreeMap::from([relation(1, 1_030), relation(2, 1_018), relation(3, 1)]));
        let row = |filenode: u32, first: u32, last: u32| {
            format!(
                "(1::oid, {filenode}::oid, 'main', '{{{first}}}'::int8[], '{{{last}}}'::int8[])"
            )
        };
        let full = format!("{}, {}", row(1, 1_024, 1_029), row(2, 0, 1_017));
        assert_eq!(batches, [row(1, 0, 1_023), full, row(3, 0, 0)]);
    }
}

//! Finds the files of both servers at which pg_rewind would fail after it has begun to write.

use hathi_dcs::Deadline;
use hathi_model::upstream::Upstream;
use hathi_pgclient::session::literal;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::stray_files::{self, Fault};
use hathi_postgres_server::sql::remote::connect_to_member;
use hathi_postgres_server::state::ServerState;

/// Time limit in milliseconds for the answers of the source.
const LIMIT_MS: u64 = 60_000;

/// Opens the files of a primary with the functions that pg_rewind uses, and fails where it would. The many files of relations
/// and of WAL are left out. Before PostgreSQL 15, pg_rewind does not open an empty file.
const OPEN_FILES: &str = r"WITH RECURSIVE files(path, isdir, size) AS (
        SELECT '.'::text, true, 0::bigint WHERE NOT pg_is_in_recovery()
    UNION ALL
        SELECT path || '/' || name, file.isdir, file.size
        FROM files, pg_ls_dir(CASE WHEN files.isdir THEN path END, true, false) AS name,
            pg_stat_file(path || '/' || name, true) AS file
        WHERE name !~ '^pgsql_tmp' AND (path !~ '/([0-9]+|pg_wal|archive_status)$'
            OR name !~ '^[0-9A-F]+(_fsm|_vm|_init|[.][0-9]+|[.]done|[.]ready)*$'))
    SELECT count(pg_read_binary_file(path, 0, 1, true)) FROM files
    WHERE NOT isdir AND (size > 0 OR current_setting('server_version_num')::int >= 150000)";

/// Checks the files here and those of the source.
///
/// # Errors
/// The first file that is in the way.
pub(super) async fn check_files(server: &ServerState, source: &Upstream) -> Result<(), String> {
    let (by, name) = (Deadline::in_ms(LIMIT_MS), &source.name);
    let data_dir = server.settings().data_dir.clone();
    let searched = data_dir.clone();
    let of_source = async {
        let session = connect_to_member(server, source, Deadline::in_ms(10_000)).await?;
        let read = async {
            session.run("SET statement_timeout = 0; SET jit = off", by).await?;
            session.run(OPEN_FILES, by).await
        };
        read.await.map_err(|why| format!("the files of {name} cannot be read: {why}"))?;
        Ok::<_, String>(session)
    };
    let (session, found) =
        tokio::join!(of_source, run_blocking(move || stray_files::find(&searched)));
    let session = session?;
    for (fault, path) in found.unwrap_or_default() {
        let file = data_dir.join(&path);
        let is_in_the_way = match fault {
            // pg_rewind only removes a file that its source lacks.
            Fault::Unreadable | Fault::Unwritable => {
                let path = literal(&path.to_string_lossy());
                let sql = format!("SELECT size FROM pg_stat_file({path}, true)");
                let row = session.row(&sql, by).await.map_err(|why| format!("{name}: {why}"))?;
                row.try_get(0).ok().flatten().is_some()
            }
            Fault::UnwritableDirectory => true,
            Fault::ReadOnly => {
                let file = file.clone();
                hathi_disk::on_disk(move || stray_files::make_writable(&file)).await.is_err()
            }
            Fault::Special | Fault::Link => false,
        };
        if is_in_the_way {
            return Err(format!("{} {}", file.display(), fault.describe()));
        }
    }
    Ok(())
}

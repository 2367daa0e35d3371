//! Takes the WAL summaries of a source along with a copy.
//!
//! No base backup contains them. Without them this member could not serve a delta copy, as a later leader, to a
//! member that went away before this copy.

use hathi_dcs::{Deadline, Lsn};
use hathi_disk::{on_disk, open_with_mode};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{Session, literal};
use hathi_postgres_data_dir::atomic_files::mode_for;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::major_version;
use hathi_postgres_formats::backup_label::{WalPosition, redo_start};
use hathi_postgres_server::sql::remote::{connect_to_address, decode_hex};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_settings::FIRST_MAJOR_WITH_WAL_SUMMARIES;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Bytes of one query.
const PIECE_BYTES: usize = 1 << 18;
/// Time limit in milliseconds for one query, and for the summarizer to reach a checkpoint.
const LIMIT_MS: u64 = 10_000;

/// Adds the summaries to a new copy in `data_dir`. A failure is a warning, because the copy itself is good.
pub(crate) async fn copy_summaries(server: &ServerState, source: &ServerAddress, data_dir: &Path) {
    let copy = data_dir.to_owned();
    let start = run_blocking(move || {
        redo_start(&copy).filter(|_| major_version(&copy) >= FIRST_MAJOR_WITH_WAL_SUMMARIES)
    });
    let Some(start) = start.await.flatten() else { return };
    let copied = async {
        let session = connect_to_address(server, source, Deadline::in_ms(LIMIT_MS)).await?;
        wait_for_summarizer(&session, start.lsn).await;
        copy_all(&session, data_dir, start).await
    };
    tokio::select! {
        () = server.cancel.wait() => {}
        copied = copied => if let Err(why) = copied {
            tracing::warn!(
                "the WAL summaries were not copied, so this member can serve delta copies only from {start} on: {why}"
            );
        }
    }
}

/// Waits a limited time until the summaries reach this position, if the server writes any. Only on a primary
/// does a checkpoint wake the summarizer.
pub(crate) async fn wait_for_summarizer(session: &Session, lsn: Lsn) {
    let by = Deadline::in_ms(LIMIT_MS);
    let sql = format!(
        "SELECT FROM pg_get_wal_summarizer_state() WHERE summarizer_pid IS NOT NULL AND summarized_lsn < '{lsn}' \
         AND NOT pg_is_in_recovery()"
    );
    while !by.left().is_zero() && session.row(&sql, Deadline::in_ms(LIMIT_MS)).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Copies the summaries that end before the copy begins; the server here summarizes the rest itself. The newest go
/// first, so that an interruption leaves no gap.
async fn copy_all(session: &Session, data_dir: &Path, start: WalPosition) -> Result<(), String> {
    // A name consists of timeline, start and end, in 8, 16 and 16 hexadecimal digits.
    let mut before = format!("{:08X}G", start.timeline.0);
    loop {
        let sql = format!(
            "SELECT name, extract(epoch FROM (pg_stat_file('pg_wal/summaries/' || name, true)).modification)::int8 \
             FROM pg_ls_dir('pg_wal/summaries', true, false) AS name WHERE name ~ '^[0-9A-F]{{40}}[.]summary$' \
             AND name COLLATE \"C\" < {} AND substr(name, 25, 16) COLLATE \"C\" <= '{:016X}' \
             ORDER BY name COLLATE \"C\" DESC LIMIT 1000",
            literal(&before),
            start.lsn.0
        );
        let rows = session.rows(&sql, Deadline::in_ms(LIMIT_MS)).await;
        let rows = rows.map_err(|why| why.to_string())?;
        if rows.is_empty() {
            return Ok(());
        }
        for row in rows {
            let text = |at: usize| row.try_get(at).ok().flatten();
            text(0).ok_or("a summary has no name")?.clone_into(&mut before);
            // A summary without a time has just expired.
            if let Some(seconds) = text(1).and_then(|text| text.parse().ok()) {
                copy_one(session, data_dir, &before, Duration::from_secs(seconds)).await?;
            }
        }
    }
}

/// Copies one summary. It keeps its time, by which PostgreSQL lets it expire.
async fn copy_one(
    session: &Session,
    data_dir: &Path,
    name: &str,
    modified: Duration,
) -> Result<(), String> {
    let relative_path = format!("pg_wal/summaries/{name}");
    let (data_dir, path) = (data_dir.to_owned(), data_dir.join(&relative_path));
    // PostgreSQL uses this name for its own unfinished summary, and overwrites it.
    let partial = path.with_file_name("temp.summary");
    let created = partial.clone();
    let mut file = on_disk(move || {
        std::fs::create_dir_all(data_dir.join("pg_wal/summaries"))?;
        let mode = mode_for(&data_dir, &created);
        open_with_mode(
            std::fs::File::options().write(true).create(true).truncate(true),
            &created,
            mode,
        )
    })
    .await?;
    for offset in (0..).step_by(PIECE_BYTES) {
        let piece = read_remote(session, &relative_path, offset, PIECE_BYTES).await?;
        let is_last = piece.len() < PIECE_BYTES;
        file = on_disk(move || file.write_all(&piece).map(|()| file)).await?;
        if is_last {
            break;
        }
    }
    on_disk(move || {
        file.set_modified(UNIX_EPOCH.checked_add(modified).unwrap_or(UNIX_EPOCH))?;
        file.sync_all()?;
        std::fs::rename(partial, path)
    })
    .await
}

/// Reads at most `length` bytes of a file in the data directory of another server.
pub(crate) async fn read_remote(
    session: &Session,
    path: &str,
    offset: u64,
    length: usize,
) -> Result<Vec<u8>, String> {
    let sql = format!(
        "SELECT encode(pg_read_binary_file({}, {offset}, {length}, false), 'hex')",
        literal(path)
    );
    let row = session.row(&sql, Deadline::in_ms(LIMIT_MS)).await.map_err(|why| why.to_string())?;
    row.try_get(0)
        .ok()
        .flatten()
        .and_then(decode_hex)
        .ok_or_else(|| format!("{path} cannot be read"))
}

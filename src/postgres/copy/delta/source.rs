//! The queries of a delta copy to the source's PostgreSQL. The rights of the user for pg_rewind are enough.
//!
//! The source evaluates its summaries itself, so the answers are small whatever the size of the databases.

use super::{MAX_WHOLE_FILES, PAGE_BYTES, SEGMENT_PAGES};
use crate::wal_summaries::wait_for_summarizer;
use hathi_dcs::{Deadline, Lsn};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::{ConnectTarget, Session, literal};
use hathi_postgres_formats::backup_label::WalPosition;
use hathi_postgres_settings::PostgresSettings;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// Time limit in milliseconds for a login and for a simple query.
const SHORT_MS: u64 = 20_000;
/// Time limit in milliseconds for work that grows with the databases.
const LONG_MS: u64 = 1_800_000;
/// The estimate counts a sample of about this many pages of the databases.
const SAMPLE_PAGES: u64 = 200_000;

const INCARNATION: &str =
    "concat(extract(epoch FROM pg_postmaster_start_time()), pg_is_in_recovery())";

/// What the source tells of itself.
#[derive(Debug, Deserialize)]
pub struct SourceFacts {
    /// Changes with each start and each promotion.
    pub incarnation: String,
    pub total_bytes: u64,
    /// OID and directory of each tablespace outside of the data directory.
    pub tablespaces: Vec<(String, String)>,
    /// The directory of this major version within a tablespace.
    pub version_dir: String,
}

/// What the summaries say of a part of the WAL.
#[derive(Debug, Deserialize)]
pub struct ChangedBlocks {
    /// An estimate of what an incremental backup sends.
    pub bytes: u64,
    /// The files into which a truncation fell, each with its shortest length in pages. PostgreSQL's choice of the
    /// blocks after that cannot be trusted.
    pub truncated: BTreeMap<String, u32>,
}

pub struct DeltaSource(pub Session);

impl DeltaSource {
    pub async fn open(
        settings: &PostgresSettings,
        address: &ServerAddress,
    ) -> Result<Self, String> {
        let target = ConnectTarget::remote(address, settings.rewind_login(), 0).pop();
        let mut target = target.ok_or("it has no host")?;
        // The session is idle during the audit.
        target.options.push_str(" -c idle_session_timeout=0 -c transaction_timeout=0 -c jit=off");
        let session = Session::open(&target, Deadline::in_ms(SHORT_MS)).await;
        session.map(Self).map_err(|why| why.to_string())
    }

    /// Runs a query whose only value is JSON.
    async fn json<T: DeserializeOwned>(&self, sql: &str, limit_ms: u64) -> Result<T, String> {
        let row =
            self.0.row(sql, Deadline::in_ms(limit_ms)).await.map_err(|why| why.to_string())?;
        let text = row.try_get(0).ok().flatten().unwrap_or("null");
        serde_json::from_str(text).map_err(|why| format!("its answer is not understood: {why}"))
    }

    pub async fn incarnation(&self) -> Result<String, String> {
        self.json(&format!("SELECT to_json({INCARNATION})"), SHORT_MS).await
    }

    /// Returns the end of the WAL from which the source's pages can be.
    pub async fn wal_end(&self) -> Result<Lsn, String> {
        let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                   ELSE pg_current_wal_flush_lsn() END - '0/0'";
        self.json(sql, SHORT_MS).await.map(Lsn)
    }

    /// Checks the settings on which the copy and its audit rely.
    pub async fn check_settings(&self, data_checksums: bool) -> Result<(), String> {
        for (name, needed) in [
            ("summarize_wal", "on"),
            // The audit leaves a page to the WAL if it has changed since the copy began.
            ("full_page_writes", "on"),
            ("block_size", "8192"),
            ("segment_size", "1GB"),
            ("data_checksums", if data_checksums { "on" } else { "off" }),
        ] {
            let value: String =
                self.json(&format!("SELECT to_json(current_setting('{name}'))"), SHORT_MS).await?;
            if value != needed {
                return Err(format!("{name} is {value} there, and would have to be {needed}"));
            }
        }
        Ok(())
    }

    pub async fn facts(&self) -> Result<SourceFacts, String> {
        let sql = format!(
            "SELECT json_build_object('incarnation', {INCARNATION}, \
             'total_bytes', (SELECT coalesce(sum(pg_database_size(oid)), 0) FROM pg_database \
                WHERE has_database_privilege(oid, 'CONNECT')), \
             'tablespaces', ARRAY(SELECT json_build_array(oid::text, place) \
                FROM pg_tablespace, pg_tablespace_location(oid) AS place WHERE place LIKE '/%'), \
             'version_dir', format('PG_%s_%s', current_setting('server_version_num')::int / 10000, \
                (pg_control_system()).catalog_version_no))"
        );
        self.json(&sql, LONG_MS).await
    }

    /// Waits a limited time until the summaries reach the last checkpoint. `checkpoint`: requests a new one first,
    /// if this user may.
    pub async fn update_summaries(&self, checkpoint: bool) -> Result<(), String> {
        if checkpoint
            && self.json("SELECT to_json(pg_has_role('pg_checkpoint', 'USAGE'))", SHORT_MS).await?
        {
            self.0
                .run("CHECKPOINT", Deadline::in_ms(LONG_MS))
                .await
                .map_err(|why| why.to_string())?;
        }
        let redo =
            self.json("SELECT redo_lsn - '0/0' FROM pg_control_checkpoint()", SHORT_MS).await?;
        wait_for_summarizer(&self.0, Lsn(redo)).await;
        Ok(())
    }

    /// Checks that the summaries have no gap since `base`. A summary ends at each checkpoint, so another history
    /// with the same number has no boundary there.
    pub async fn check_summaries(&self, base: WalPosition) -> Result<(), String> {
        let WalPosition { timeline, lsn } = base;
        let sql = format!(
            "WITH s AS (SELECT *, max(end_lsn) OVER (ORDER BY start_lsn ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) \
                AS reached FROM pg_available_wal_summaries() WHERE end_lsn >= '{lsn}') \
             SELECT to_json(CASE WHEN EXISTS (SELECT FROM s WHERE tli = {timeline} AND '{lsn}' IN (start_lsn, end_lsn)) \
                THEN (SELECT min(reached) FROM s WHERE start_lsn > reached) ELSE '{lsn}' END)"
        );
        match self.json::<Option<String>>(&sql, LONG_MS).await? {
            Some(gap) => Err(format!("it has no WAL summary from {gap} on")),
            None => Ok(()),
        }
    }

    /// Evaluates the summaries of all timelines that overlap these positions.
    pub async fn changes(
        &self,
        from: Lsn,
        to: Lsn,
        facts: &SourceFacts,
    ) -> Result<ChangedBlocks, String> {
        let every = facts.total_bytes / PAGE_BYTES / SAMPLE_PAGES + 1;
        let version_dir = literal(&facts.version_dir);
        // A limit of block 0 stands for a new relation, and with file number 0 for a new database.
        let sql = format!(
            "WITH segments AS (SELECT reltablespace AS space, reldatabase AS db, relfilenode AS node, \
                relblocknumber / {SEGMENT_PAGES} AS segment, bool_or(is_limit_block) AS whole, \
                min(nullif(relblocknumber % {SEGMENT_PAGES}, 0)) FILTER (WHERE is_limit_block) AS truncated, \
                count(DISTINCT relblocknumber) * {every} * {PAGE_BYTES} AS changed \
                FROM pg_available_wal_summaries() s, pg_wal_summary_contents(s.tli, s.start_lsn, s.end_lsn) \
                WHERE s.end_lsn > '{from}' AND s.start_lsn < '{to}' AND relforknumber = 0 \
                AND (is_limit_block OR hashint8(relblocknumber + relfilenode::int8 * 7919) % {every} = 0) \
                GROUP BY 1, 2, 3, 4), \
             files AS (SELECT path, truncated, CASE WHEN whole THEN size ELSE least(size, changed) END AS bytes \
                FROM segments, concat(CASE space WHEN 1664 THEN 'global' WHEN 1663 THEN 'base/' || db \
                    ELSE concat_ws('/', 'pg_tblspc', space, {version_dir}, db) END, \
                    '/', node, '.' || nullif(segment, 0)) AS path, \
                pg_stat_file(path, true) WHERE size IS NOT NULL) \
             SELECT json_build_object('bytes', (SELECT coalesce(sum(bytes), 0) FROM files) \
                + (SELECT coalesce(sum(pg_database_size(oid)), 0) FROM pg_database \
                    WHERE oid IN (SELECT db FROM segments WHERE node = 0) AND has_database_privilege(oid, 'CONNECT')), \
                'truncated', (SELECT coalesce(json_object_agg(path, truncated), '{{}}') \
                    FROM (SELECT * FROM files WHERE truncated > 0 LIMIT {MAX_WHOLE_FILES}) AS f))"
        );
        let changes: ChangedBlocks = self
            .json(&sql, LONG_MS)
            .await
            .map_err(|why| format!("its WAL summaries cannot be read: {why}"))?;
        if changes.truncated.len() >= MAX_WHOLE_FILES {
            return Err(format!("it has truncated {MAX_WHOLE_FILES} files or more"));
        }
        Ok(changes)
    }
}

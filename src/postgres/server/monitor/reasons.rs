//! Finds PostgreSQL's own words for why it does not start, stream, end its recovery or finish a slot.
//!
//! The agent does not get the output of the server, which must outlive it. So it reads the end of the log where that is a
//! file, and otherwise repeats the step that fails.

use crate::monitor::Monitor;
use crate::sql::remote::address_in;
use crate::sql::replication_protocol::ReplicationConnection;
use hathi_dcs::Deadline;
use hathi_model::observation::ServerStatus;
use hathi_model::problem::ProblemKind;
use hathi_pgclient::session::{ConnectTarget, SqlError};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_settings::PostgresSettings;
use hathi_process::{startup_process, title};
use std::path::PathBuf;
use std::time::Duration;

/// Time limit in milliseconds for finding one reason.
pub const LIMIT_MS: u64 = 3_000;
/// A log that has not been written for longer than this is not about the present failure.
const LOG_AGE_LIMIT: Duration = Duration::from_secs(30);

/// Names the transaction for which the creation of a logical slot waits. A prepared one has no session.
const AWAITED_TRANSACTION_QUERY: &str = "\
SELECT coalesce(
 (SELECT format('the prepared transaction %L of the database %s', left(gid, 64), database)
  FROM pg_prepared_xacts WHERE transaction = l.transactionid),
 (SELECT format('the transaction %s of the session with the process ID %s', backend_xid, pid)
  FROM pg_stat_activity WHERE backend_xid = l.transactionid LIMIT 1))
FROM pg_replication_slots s JOIN pg_locks l ON l.pid = s.active_pid AND l.locktype = 'transactionid' AND NOT l.granted
WHERE s.confirmed_flush_lsn IS NULL LIMIT 1";

impl Monitor {
    /// Returns what PostgreSQL says about a wait of this kind; `None`: nothing was found within three seconds.
    pub async fn find_reason(&self, kind: ProblemKind) -> Option<String> {
        let by = Deadline::in_ms(LIMIT_MS);
        let find = async {
            let refusal = match kind {
                // The log of a server that is down is about its last start, which is a problem of its own.
                ProblemKind::Replication if self.supervisor.postmaster().is_none() => return None,
                ProblemKind::Replication => self.refusal_of_upstream(by).await,
                ProblemKind::Promotion => None,
                ProblemKind::SlotCreation => return self.awaited_transaction(by).await,
                _ => return None,
            };
            let (settings, postmaster) =
                (self.server.settings(), self.supervisor.postmaster().map(|it| it.id));
            let log_reason = run_blocking(move || {
                let startup = || Some(title(startup_process(postmaster?)?.pid));
                let works_on = || {
                    Some(format!(
                        "its replay is at \"{}\"",
                        startup()?.rsplit_once("startup ")?.1.trim()
                    ))
                };
                last_error(&settings).or_else(works_on)
            });
            refusal.or(log_reason.await?)
        };
        tokio::time::timeout(by.left(), find).await.ok()?
    }

    /// Returns what holds up the creation of a logical slot.
    async fn awaited_transaction(&self, by: Deadline) -> Option<String> {
        let session = self.supervisor.connect(LIMIT_MS, by).await.ok()?;
        let row = session.row(AWAITED_TRANSACTION_QUERY, by).await.ok()?;
        // A client chooses the name of a prepared transaction.
        Some(format!("it waits for {}", row.try_get(0).ok()??.replace(char::is_control, " ")))
    }

    /// Asks the upstream for WAL as the WAL receiver does, and returns the error.
    async fn refusal_of_upstream(&self, by: Deadline) -> Option<String> {
        let row = self.last_known().row.filter(|_| self.supervisor.postmaster().is_some())?;
        let ServerStatus::Standby(standby) = &row.server else { return None };
        if standby.replay_paused {
            return Some("its replay is paused, until pg_wal_replay_resume() is called".into());
        }
        let address = address_in(&row.primary_conninfo)?;
        let target = ConnectTarget::remote(&address, &self.server.settings().replication, 0)
            .into_iter()
            .next()?;
        let link =
            match ReplicationConnection::open(&target, by.earlier(Deadline::in_ms(LIMIT_MS / 2)))
                .await
            {
                Ok(link) => link,
                Err(why) => return Some(format!("{}:{}: {why}", target.host, target.port)),
            };
        let by = by.earlier(Deadline::in_ms(LIMIT_MS / 4));
        match link.try_streaming(&row.primary_slot_name, standby.lsn(), standby.timeline, by).await
        {
            Err(SqlError::Server { message, .. }) => Some(message),
            Ok(()) | Err(_) => None,
        }
    }
}

/// Returns the last error that has ended a process of the server, from the log that was written last. Blocks on the disk.
pub fn last_error(settings: &PostgresSettings) -> Option<String> {
    let collected =
        std::fs::read_to_string(settings.data_dir.join("current_logfiles")).unwrap_or_default();
    let collected = collected.lines().find_map(|line| line.strip_prefix("stderr "));
    let output = settings.server_output.clone().unwrap_or_else(|| PathBuf::from("/proc/self/fd/2"));
    let is_recent = |path: &PathBuf| {
        let file = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file);
        file.and_then(|it| it.modified().ok()?.elapsed().ok())
            .is_some_and(|age| age < LOG_AGE_LIMIT)
    };
    let logs = collected.map(|path| settings.data_dir.join(path)).into_iter().chain([output]);
    logs.filter(is_recent).find_map(|path| error_in(&tail(&path, 40)?))
}

/// Returns the last such error in these lines. Those about a client's session are left out.
fn error_in(log: &str) -> Option<String> {
    const OF_CLIENTS: [&str; 4] =
        ["the database system is", "terminating ", "for user", "connection to client"];
    let errors =
        log.lines().filter_map(|line| line.split_once("FATAL:  ").or(line.split_once("PANIC:  ")));
    let mut errors = errors.filter(|(before, _)| !before.contains("connection to server"));
    let (_, text) =
        errors.rfind(|(_, text)| !OF_CLIENTS.iter().any(|words| text.contains(words)))?;
    Some(text.replace("FATAL:  ", ""))
}

/// Returns the last `count` lines of a file. Blocks on the disk.
pub fn tail(path: &std::path::Path, count: usize) -> Option<String> {
    use std::io::{Read, Seek, SeekFrom};
    let mut file = std::fs::File::open(path).ok()?;
    let size = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(350 * count as u64))).ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().rev().take(count).collect();
    Some(lines.into_iter().rev().collect::<Vec<_>>().join("\n")).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_of_the_server_itself_is_the_reason() {
        let log = "12:00 [7] FATAL:  an earlier one\n12:01 [8] FATAL:  requested timeline 2 is not a child\n\
                   12:01 [8] DETAIL:  more\n12:01 [9] FATAL:  the database system is starting up\n";
        assert_eq!(error_in(log).as_deref(), Some("requested timeline 2 is not a child"));
        assert_eq!(error_in("12:01 [9] LOG:  ready"), None);
    }
}

//! Client for what only the replication protocol has: IDENTIFY_SYSTEM, TIMELINE_HISTORY, and the feedback of a standby.
//!
//! `tokio-postgres` cannot open replication connections. This client sends one command at a time, and reads text
//! rows.

use hathi_dcs::{Deadline, Lsn, SystemId, Timeline};
use hathi_pgclient::session::{ConnectTarget, SqlError, identifier};
use hathi_pgclient::wire::{ServerMessage, WireConnection, cells, unexpected, within};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;

/// Maximum size of an answer in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const JUMBO_FRAME_BYTES: usize = 9_000;

/// The current position of a server. On a standby: what it has replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemIdentity {
    pub system_id: Option<SystemId>,
    pub timeline: Timeline,
    pub position: Lsn,
}

/// A transaction number that does not wrap around: the epoch in the upper half.
pub type FullXid = u64;

/// Builds the message of a standby without queries. Zero stands for "no rows".
fn feedback(catalog_from: Option<FullXid>) -> Vec<u8> {
    let catalog = catalog_from.unwrap_or(0);
    let (epoch, xid) = (catalog >> 32, catalog & u64::from(u32::MAX));
    // The message, its time (which the server only shows), the number and epoch for all rows, and for those of
    // the catalogs.
    let mut message = vec![b'h'];
    message.extend([0; 8]);
    message.extend([0; 8]);
    for half in [xid, epoch] {
        message.extend(&half.to_be_bytes()[4..]);
    }
    message
}

pub struct ReplicationConnection(WireConnection);

impl ReplicationConnection {
    pub async fn open(target: &ConnectTarget, by: Deadline) -> Result<Self, SqlError> {
        let parameters = [
            ("replication", "true"),
            ("application_name", "hathi"),
            ("default_transaction_read_only", "off"),
            ("default_transaction_isolation", "read committed"),
        ];
        within(by, WireConnection::open(target, &parameters, MAX_RESPONSE_BYTES)).await.map(Self)
    }

    pub async fn identify(&mut self, by: Deadline) -> Result<SystemIdentity, SqlError> {
        Self::parse_identity(&within(by, self.query("IDENTIFY_SYSTEM")).await?)
    }

    /// Does [`Self::is_in_recovery`] and [`Self::identify`] in one round trip, and in this order: a server that is promoted
    /// in between must not pass for a primary on its old timeline. After an error the connection must be dropped.
    pub async fn recovery_and_identity(
        &mut self,
        by: Deadline,
    ) -> Result<(bool, SystemIdentity), SqlError> {
        let work = async {
            let commands = ["SHOW transaction_read_only", "IDENTIFY_SYSTEM"];
            self.0.send(|out| commands.iter().try_for_each(|it| frontend::query(it, out))).await?;
            let in_recovery = self.answer().await?.concat() != [Some("off".to_owned())];
            Ok((in_recovery, Self::parse_identity(&self.answer().await?)?))
        };
        within(by, work).await
    }

    fn parse_identity(rows: &[Vec<Option<String>>]) -> Result<SystemIdentity, SqlError> {
        let column = |at: usize| rows.first().and_then(|row| row.get(at)?.clone());
        let system_id = column(0).as_deref().and_then(SystemId::parse);
        let timeline = column(1).and_then(|text| text.parse().ok()).map(Timeline);
        let position = column(2).and_then(|text| Lsn::parse(&text));
        match (timeline, position) {
            (Some(timeline), Some(position)) => {
                Ok(SystemIdentity { system_id, timeline, position })
            }
            _ => Err(SqlError::Other("IDENTIFY_SYSTEM was not understood".into())),
        }
    }

    /// Returns the value of a parameter, whose name must be a plain word.
    pub async fn show(&mut self, name: &'static str, by: Deadline) -> Result<String, SqlError> {
        let rows = within(by, self.query(&format!("SHOW {name}"))).await?;
        let value = rows.into_iter().next().and_then(|row| row.into_iter().next()?);
        value.ok_or_else(|| SqlError::Other("SHOW was not understood".into()))
    }

    /// Sends and receives more than the largest packet holds. A path with a wrong MTU passes only small ones.
    pub async fn exchange_full_packets(&mut self, by: Deadline) -> Result<(), SqlError> {
        within(by, self.query(&format!("{:JUMBO_FRAME_BYTES$}", "SHOW ALL"))).await.map(drop)
    }

    /// True for a standby. `in_hot_standby` would need PostgreSQL 14.
    pub async fn is_in_recovery(&mut self, by: Deadline) -> Result<bool, SqlError> {
        Ok(self.show("transaction_read_only", by).await? != "off")
    }

    /// Asks for WAL as a standby at this position does, and ends the connection without any feedback, so that the slot stays
    /// where it is.
    ///
    /// # Errors
    /// What the server would answer to that standby.
    pub async fn try_streaming(
        mut self,
        slot: &str,
        from: Lsn,
        timeline: Timeline,
        by: Deadline,
    ) -> Result<(), SqlError> {
        let slot =
            if slot.is_empty() { String::new() } else { format!("SLOT {} ", identifier(slot)) };
        let command = format!("START_REPLICATION {slot}PHYSICAL {from} TIMELINE {timeline}");
        let work = async {
            self.0.send(|out| frontend::query(&command, out)).await?;
            self.0.stream_begins().await?;
            match self.0.next().await? {
                Message::ErrorResponse(body) => Err(ServerMessage::new(body.fields()).into()),
                _ => Ok(()),
            }
        };
        within(by, work).await
    }

    /// Returns the text of the history file of this timeline.
    pub async fn history(&mut self, timeline: Timeline, by: Deadline) -> Result<String, SqlError> {
        let rows = within(by, self.query(&format!("TIMELINE_HISTORY {timeline}"))).await?;
        let content = rows.into_iter().next().and_then(|row| row.into_iter().nth(1)?);
        content.ok_or_else(|| SqlError::Other("TIMELINE_HISTORY was not understood".into()))
    }

    /// Drops a physical slot, and creates it again with the WAL since the last checkpoint. After an error the slot
    /// may be missing.
    pub async fn recreate_slot(&mut self, slot: &str, by: Deadline) -> Result<(), SqlError> {
        let slot = identifier(slot);
        within(by, self.query(&format!("DROP_REPLICATION_SLOT {slot}"))).await?;
        within(by, self.query(&format!("CREATE_REPLICATION_SLOT {slot} PHYSICAL RESERVE_WAL")))
            .await
            .map(drop)
    }

    /// Makes a logical slot a failover slot. The command waits until the slot has no reader, even after `by`.
    pub async fn enable_failover(&mut self, slot: &str, by: Deadline) -> Result<(), SqlError> {
        let command = format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", identifier(slot));
        within(by, self.query(&command)).await.map(drop)
    }

    /// Reports on behalf of the standby that reads this physical slot which dead rows the standby needs: none,
    /// or only those of the system catalogs from this transaction on. The position of the slot stays.
    ///
    /// `flushed`: the position of [`Self::identify`], from which the server has nothing to send.
    ///
    /// # Errors
    /// SQLSTATE 55006: a standby reads the slot now, and reports itself. After an error that the server did not
    /// send, the connection must be dropped.
    pub async fn report_needed_rows(
        &mut self,
        slot: &str,
        catalog_from: Option<FullXid>,
        flushed: Lsn,
        by: Deadline,
    ) -> Result<(), SqlError> {
        let command = format!("START_REPLICATION SLOT {} PHYSICAL {flushed}", identifier(slot));
        let work = async {
            self.0.send(|out| frontend::query(&command, out)).await?;
            if let Err(why) = self.0.stream_begins().await {
                return if why.code().is_some() {
                    self.answer().await.and(Err(why))
                } else {
                    Err(why)
                };
            }
            let feedback = feedback(catalog_from);
            self.0
                .send(|out| {
                    frontend::CopyData::new(feedback.as_slice())?.write(out);
                    frontend::copy_done(out);
                    Ok(())
                })
                .await?;
            self.answer().await.map(drop)
        };
        within(by, work).await
    }

    async fn query(&mut self, command: &str) -> Result<Vec<Vec<Option<String>>>, SqlError> {
        self.0.send(|out| frontend::query(command, out)).await?;
        self.answer().await
    }

    /// Reads until the server is ready for the next command. What remains of a stream is skipped.
    async fn answer(&mut self) -> Result<Vec<Vec<Option<String>>>, SqlError> {
        let mut rows = Vec::new();
        let mut error = None;
        loop {
            match self.0.next().await? {
                Message::DataRow(body) => rows.push(cells(&body)?),
                Message::ErrorResponse(body) => {
                    error = Some(SqlError::from(ServerMessage::new(body.fields())));
                }
                Message::ReadyForQuery(_) => return error.map_or(Ok(rows), Err),
                Message::CopyData(_)
                | Message::CopyDone
                | Message::RowDescription(_)
                | Message::CommandComplete(_)
                | Message::ParameterStatus(_)
                | Message::NoticeResponse(_) => {}
                _ => return Err(unexpected()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message has 1 + 8 + 4 × 4 bytes, as PostgreSQL reads them.
    #[test]
    fn the_feedback_names_the_rows_of_the_catalogs() {
        assert_eq!(feedback(None), [&b"h"[..], &[0; 24]].concat());
        let message = feedback(Some((3 << 32) | 0x0102_0304));
        assert_eq!(message.len(), 25);
        assert_eq!(message[17..], [1, 2, 3, 4, 0, 0, 0, 3]);
    }
}

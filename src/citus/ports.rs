//! Connects to the nodes of the other groups, as each distributed query has to. (HA-978)

use crate::findings::Finding;
use crate::plan::Row;
use hathi_dcs::{CitusGroup, Millis, boottime};
use hathi_model::problem::ProblemKind;
use hathi_pgclient::ping::probe_port;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The attempts run beside the rounds, so that a dead node delays no change of the table.
#[derive(Default)]
pub(crate) struct Ports {
    attempts: JoinSet<(String, bool)>,
    began_at: Millis,
    /// The addresses whose last attempt has failed.
    closed: BTreeSet<String>,
}

impl Ports {
    /// Begins the attempts that are due, and returns what the earlier ones have found.
    pub fn check(&mut self, rows: &[Row], own: CitusGroup, loop_wait_ms: u64) -> Vec<Finding> {
        while let Some(Ok((address, is_open))) = self.attempts.try_join_next() {
            self.closed.remove(&address);
            self.closed.extend((!is_open).then_some(address));
        }
        let others = rows.iter().filter(|row| row.group != own);
        self.closed.retain(|closed| others.clone().any(|row| row.address.to_string() == *closed));
        // About two connections for each `loop_wait`, however large the formation is.
        let cycles = if self.closed.is_empty() { rows.len() as u64 / 2 } else { 1 };
        if self.attempts.is_empty() && boottime().since(self.began_at) >= cycles * loop_wait_ms {
            self.began_at = boottime();
            for address in others.clone().map(|row| row.address.to_string()) {
                self.attempts.spawn(async move {
                    let is_open = probe_port(address.clone(), CONNECT_TIMEOUT).await.is_ok();
                    (address, is_open)
                });
            }
        }
        let closed = others.filter(|row| self.closed.contains(&row.address.to_string()));
        let describe = |row: &Row| {
            format!("this member cannot connect to group {} at {}", row.group, row.address)
        };
        closed.map(|row| (ProblemKind::CitusNodes, describe(row))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves HA-978 (Citus).
    #[tokio::test]
    async fn a_closed_port_of_another_group_is_found_until_it_opens() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        let rows = [0, 1].map(|group| Row {
            id: 1,
            group: CitusGroup(group),
            address: hathi_dcs::Address { host: "127.0.0.1".into(), port },
            is_primary: true,
            has_metadata: true,
            is_synced: true,
        });
        let mut ports = Ports::default();
        let mut wait_for = async |count| {
            let by = hathi_dcs::Deadline::in_ms(30_000);
            while ports.check(&rows, CitusGroup(0), 0).len() != count {
                assert!(!by.left().is_zero(), "no {count} findings");
                tokio::task::yield_now().await;
            }
        };
        wait_for(1).await;
        let _listener = socket.listen(8).unwrap();
        wait_for(0).await;
    }
}

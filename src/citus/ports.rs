//! Connects to the nodes of the other groups, and logs in to their primaries, as each distributed query has to.

use crate::context::Context;
use crate::findings::Finding;
use crate::plan::Row;
use crate::sql;
use hathi_dcs::{CitusGroup, Millis, boottime};
use hathi_model::problem::ProblemKind;
use hathi_pgclient::ping::probe_port;
use std::collections::BTreeSet;
use std::sync::Arc;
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
    /// At most one run of [`find_refusing_primaries`].
    logins: JoinSet<Result<Vec<String>, String>>,
    /// The addresses that the last run has returned.
    refusing: Vec<String>,
}

/// Returns the primaries of the other groups to which Citus cannot log in. The agent's own sessions prove nothing about
/// that, because they have a password. The session is new, because Citus keeps the connections of an old one.
pub(crate) async fn find_refusing_primaries(
    context: Arc<Context>,
    own: CitusGroup,
) -> Result<Vec<String>, String> {
    let by = context.deadline();
    let session = context.host.open_session(None, None, by).await?;
    sql::limit(&session, by).await?;
    let answers =
        sql::run_on_primaries(&session, &format!("groupid <> {own}"), "'SELECT 1'", by).await?;
    sql::close(session).await;
    Ok(answers.into_iter().filter(|it| it.1.is_empty()).map(|it| it.0).collect())
}

impl Ports {
    /// Begins the attempts that are due, and returns what the earlier ones have found. `logins` is a call of
    /// [`find_refusing_primaries`], which runs only if it is due.
    pub fn check(
        &mut self,
        rows: &[Row],
        own: CitusGroup,
        loop_wait_ms: u64,
        logins: impl Future<Output = Result<Vec<String>, String>> + Send + 'static,
    ) -> Vec<Finding> {
        // The monitor reports a local database that cannot be read.
        if let Some(Ok(Ok(refusing))) = self.logins.try_join_next() {
            self.refusing = refusing;
        }
        while let Some(Ok((address, is_open))) = self.attempts.try_join_next() {
            self.closed.remove(&address);
            self.closed.extend((!is_open).then_some(address));
        }
        let others = rows.iter().filter(|row| row.group != own);
        self.closed.retain(|closed| others.clone().any(|row| row.address.to_string() == *closed));
        // About three connections for each `loop_wait`, however large the formation is.
        let is_well = self.closed.is_empty() && self.refusing.is_empty();
        let interval_ms = loop_wait_ms * if is_well { rows.len() as u64 / 2 } else { 1 };
        if self.attempts.is_empty() && boottime().since(self.began_at) >= interval_ms {
            self.began_at = boottime();
            if self.logins.is_empty() {
                self.logins.spawn(logins);
            }
            for address in others.clone().map(|row| row.address.to_string()) {
                self.attempts.spawn(async move {
                    let is_open = probe_port(address.clone(), CONNECT_TIMEOUT).await.is_ok();
                    (address, is_open)
                });
            }
        }
        let describe = |Row { group, address, is_primary, .. }: &Row| {
            if self.closed.contains(&address.to_string()) {
                return Some(format!("this member cannot connect to group {group} at {address}"));
            }
            (*is_primary && self.refusing.contains(&address.to_string())).then(|| {
                format!("Citus cannot log in to group {group} at {address}, whose PostgreSQL logs the reason")
            })
        };
        others.filter_map(describe).map(|what| (ProblemKind::CitusNodes, what)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            while ports.check(&rows, CitusGroup(0), 0, async { Ok(Vec::new()) }).len() != count {
                assert!(!by.left().is_zero(), "no {count} findings");
                tokio::task::yield_now().await;
            }
        };
        wait_for(1).await;
        let _listener = socket.listen(8).unwrap();
        wait_for(0).await;
    }
}

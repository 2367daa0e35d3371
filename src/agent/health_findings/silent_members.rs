//! Finds the members that neither stream nor answer. Their records last for up to a ttl. (HA-900)
//!
//! In an idle cluster each standby has all WAL, so no request is sent.

use crate::peers::{FailureKind, HttpPeers};
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Deadline, Lsn, Member, MemberName, State};
use hathi_ha::PROBE_LIMIT_MS;
use hathi_model::observation::Observation;
use hathi_postgres::LocalPostgres;
use std::time::Duration;

/// Time between the two requests to a member, in which it may also confirm more WAL.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns the position that this member has received from the server; `None`: it is not connected.
fn received(pg: &Observation, name: &MemberName) -> Option<Lsn> {
    let senders = pg.replication.senders.iter();
    let own = senders.filter(|sender| sender.name.as_str().eq_ignore_ascii_case(name.as_str()));
    own.map(|sender| sender.written).max()
}

/// Returns the members that run by their records, should stream from the leader, and lack some of its WAL. The WAL sender
/// of a machine that has lost its power lasts until `wal_sender_timeout`, so its existence proves nothing.
pub(super) fn find_suspects<'a>(view: &'a ClusterView, pg: &Observation) -> Vec<&'a Member> {
    // Without details the observation has no WAL senders either.
    let Some(end) = pg.wal_end().filter(|_| pg.details.is_some()) else { return Vec::new() };
    let is_suspect = |member: &&Member| {
        view.leader_name() != Some(&member.name)
            && member.data.state == Some(State::Running)
            && member.data.replicatefrom().is_none_or(|from| view.leader_name() == Some(&from))
            && !member.data.tag_is_truthy("nostream")
            && received(pg, &member.name) < Some(end.lsn)
    };
    view.members.iter().filter(is_suspect).collect()
}

/// Returns the suspects that miss two requests, and receive no WAL between them.
pub(super) async fn confirm(
    peers: &HttpPeers,
    postgres: &LocalPostgres,
    snapshot: &Snapshot,
    suspects: Vec<&Member>,
) -> Vec<MemberName> {
    let me = &snapshot.settings.me;
    let mut suspects = without_answer(peers, me, suspects).await;
    if suspects.is_empty() {
        return Vec::new();
    }
    tokio::time::sleep(PAUSE).await;
    let later = postgres.observer.observe_shared(Deadline::in_ms(PROBE_LIMIT_MS)).await;
    let Some(later) = later.filter(|pg| pg.details.is_some()) else { return Vec::new() };
    suspects.retain(|it| received(&later, &it.name) <= received(&snapshot.postgres, &it.name));
    let silent = without_answer(peers, me, suspects).await;
    silent.into_iter().map(|member| member.name.clone()).collect()
}

/// Asks these members at the same time, and returns those that give no answer. A refusal is an answer.
async fn without_answer<'a>(
    peers: &HttpPeers,
    me: &MemberName,
    members: Vec<&'a Member>,
) -> Vec<&'a Member> {
    let mut requests = Vec::new();
    for member in members {
        requests.push(keep_if_silent(peers, me, member));
    }
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

async fn keep_if_silent<'a>(
    peers: &HttpPeers,
    me: &MemberName,
    member: &'a Member,
) -> Option<&'a Member> {
    let api_url = member.data.api_url.as_deref()?;
    let outcome = peers.check(me, &member.name, api_url, Deadline::in_ms(PROBE_LIMIT_MS)).await;
    outcome.is_err_and(|failure| failure.kind == FailureKind::NoAnswer).then_some(member)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Timeline, Version, ViewBuilder};
    use hathi_model::observation::{ServerDetails, ServerStatus, WalSender};

    /// Proves HA-900 (which members are asked).
    #[test]
    fn only_a_member_that_lacks_wal_is_asked() {
        let running = r#"{"state":"running"}"#;
        for (record, written, is_suspect) in [
            (running, Some(100), false),
            (running, Some(99), true),
            (running, None, true),
            (r#"{"state":"stopped"}"#, None, false),
            (r#"{"state":"running","tags":{"nostream":true}}"#, None, false),
            (r#"{"state":"running","tags":{"replicatefrom":"c"}}"#, None, false),
            (r#"{"state":"running","tags":{"replicatefrom":"a"}}"#, None, true),
        ] {
            let mut view = ViewBuilder::default();
            for (key, value) in [("leader", "a"), ("members/a", running), ("members/b", record)] {
                view.put(key, value, Version(1));
            }
            let view = view.build();
            let mut pg = Observation {
                server: ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(100) },
                details: Some(ServerDetails::default()),
                ..Observation::default()
            };
            pg.replication.senders.extend(written.map(|lsn| WalSender {
                name: "b".into(),
                alias: false,
                streaming: true,
                slot: None,
                address: None,
                sync_state: "async".into(),
                written: Lsn(lsn),
                flushed: Lsn(lsn),
                replayed: Lsn(lsn),
            }));
            let count = find_suspects(&view, &pg).len();
            assert_eq!(count, usize::from(is_suspect), "{record} {written:?}");
            pg.details = None;
            assert!(find_suspects(&view, &pg).is_empty());
        }
    }
}

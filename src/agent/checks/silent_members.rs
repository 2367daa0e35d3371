//! Finds the members that neither stream nor answer. Their records last for up to a ttl.
//!
//! In an idle cluster each standby has all WAL, and in a busy one it receives more, so no request is sent.

use crate::ports::peers::{FailureKind, HttpPeers};
use hathi_api::Snapshot;
use hathi_dcs::{ClusterView, Deadline, Lsn, Member, MemberName, State};
use hathi_ha::{PROBE_LIMIT_MS, cascade_upstream};
use hathi_model::observation::Observation;
use hathi_postgres::LocalPostgres;
use std::time::Duration;

/// Time before each request to a member, in which it may confirm more WAL.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns the position that this member has received from the server; `None`: it is not connected.
fn received(pg: &Observation, name: &MemberName) -> Option<Lsn> {
    let senders = pg.replication.senders.iter();
    let own = senders.filter(|sender| sender.name.as_str().eq_ignore_ascii_case(name.as_str()));
    own.map(|sender| sender.written).max()
}

/// Returns the members that run by their records, should stream from the member `me`, and lack some of its WAL or are
/// `unheard` in the rounds of fast failover. The WAL sender of a machine that has lost its power lasts until
/// `wal_sender_timeout`, so its existence proves nothing.
pub(super) fn find_suspects<'a>(
    view: &'a ClusterView,
    me: &MemberName,
    pg: &Observation,
    unheard: &[MemberName],
) -> Vec<&'a Member> {
    // Without details the observation has no WAL senders either.
    let Some(end) = pg.wal_end().filter(|_| pg.details.is_some()) else { return Vec::new() };
    let is_suspect = |member: &&Member| {
        let Member { name, data, .. } = *member;
        let upstream = cascade_upstream(view, name, data.replicatefrom().as_ref());
        view.leader_name() != Some(name)
            && upstream.map(|it| &it.name).or(view.leader_name()) == Some(me)
            && data.state == Some(State::Running)
            && !data.tag_is_truthy("nostream")
            && (received(pg, name) < Some(end.lsn) || unheard.contains(name))
    };
    view.members.iter().filter(is_suspect).collect()
}

/// Returns the suspects that receive no more WAL, and miss two requests. The WAL senders come first, because a request
/// costs a TLS handshake.
pub(super) async fn confirm(
    peers: &HttpPeers,
    postgres: &LocalPostgres,
    snapshot: &Snapshot,
    mut suspects: Vec<&Member>,
) -> Vec<MemberName> {
    for _ in 0..2 {
        if suspects.is_empty() {
            break;
        }
        tokio::time::sleep(PAUSE).await;
        let later = postgres.observer.observe_shared(Deadline::in_ms(PROBE_LIMIT_MS)).await;
        let Some(later) = later.filter(|pg| pg.details.is_some()) else { return Vec::new() };
        suspects.retain(|it| received(&later, &it.name) <= received(&snapshot.postgres, &it.name));
        suspects = without_answer(peers, &snapshot.settings.me, suspects).await;
    }
    suspects.into_iter().map(|member| member.name.clone()).collect()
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
    hathi_tasks::join_all(requests).await.into_iter().flatten().collect()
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

    #[test]
    fn only_a_member_that_lacks_wal_is_asked() {
        let running = r#"{"state":"running"}"#;
        let cascading = r#"{"state":"running","tags":{"replicatefrom":"c"}}"#;
        for (me, record, written, is_unheard, is_suspect) in [
            ("a", running, Some(100), false, false),
            ("a", running, Some(100), true, true),
            ("a", running, Some(99), false, true),
            ("a", running, None, false, true),
            ("c", running, None, false, false),
            ("a", r#"{"state":"stopped"}"#, None, false, false),
            ("a", r#"{"state":"running","tags":{"nostream":true}}"#, None, false, false),
            ("a", cascading, None, false, false),
            ("c", cascading, None, false, true),
            ("a", r#"{"state":"running","tags":{"replicatefrom":"a"}}"#, None, false, true),
        ] {
            let mut view = ViewBuilder::default();
            view.put("leader", "a", Version(1));
            for (name, value) in [("a", running), ("b", record), ("c", running)] {
                view.put(&format!("members/{name}"), value, Version(1));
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
            let me = MemberName::from(me);
            let unheard = Vec::from_iter(is_unheard.then(|| MemberName::from("b")));
            let suspects = find_suspects(&view, &me, &pg, &unheard);
            let is_found = suspects.iter().any(|member| member.name.as_str() == "b");
            assert_eq!(is_found, is_suspect, "{me} {record} {written:?}");
            pg.details = None;
            assert!(find_suspects(&view, &me, &pg, &unheard).is_empty());
        }
    }
}

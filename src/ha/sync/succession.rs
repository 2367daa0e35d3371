//! Help for a successor from the leader that has stopped.

use crate::context::PROBE_LIMIT_MS;
use crate::peers;
use crate::rules::eligibility;
use crate::rules::sync::{active_record, is_same_name};
use futures::stream::StreamExt;
use hathi_dcs::{ClusterView, Deadline, Freshness};
use hathi_model::observation::WalEnd;
use hathi_model::ports::Ports;

/// Time limit in milliseconds for one read of the DCS.
const READ_LIMIT_MS: u64 = 2_000;
/// Time between two looks for a successor, in milliseconds.
const POLL_INTERVAL_MS: u64 = 100;

/// Keeps the agent of a stopped leader alive until another member has taken over `/sync`, for at most half a ttl. Its answers
/// show where the WAL ends, so a successor needs no voter, which may be stopping as well.
pub async fn wait_for_successor(ports: &Ports, mut view: ClusterView, end: WalEnd) {
    let settings = ports.configuration.settings();
    let until = ports.clock.now().plus(settings.timing.ttl_ms() / 2);
    let deadline = |limit_ms| Deadline(ports.clock.now().plus(limit_ms).min(until));
    while ports.clock.now() < until {
        let leader = active_record(&settings, &view).and_then(|it| it.value.leader.as_ref());
        if !leader.is_some_and(|leader| is_same_name(leader, &settings.me)) {
            return;
        }
        let others = view.members.iter().filter(|member| member.name != settings.me);
        let others = others.filter_map(|it| Some((it.name.clone(), it.data.api_url.clone()?)));
        let answers = peers::probe_members(ports, &view, others, deadline(PROBE_LIMIT_MS));
        let has_successor = answers.any(|(_, probe)| {
            std::future::ready(eligibility::can_take_over(&probe, end.lsn, 0, None).is_ok())
        });
        if !has_successor.await {
            return;
        }
        ports.clock.sleep_until(deadline(POLL_INTERVAL_MS).0).await;
        // The embedded store may be choosing a leader, because other members stop, too.
        if let Ok(newer) = ports.dcs.load(Freshness::Latest, deadline(READ_LIMIT_MS)).await {
            view = newer;
        }
    }
}

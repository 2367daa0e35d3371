//! The choice of a leader during a rolling update.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, replica_at};
use hathi_dcs::ClusterView;
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use std::sync::Arc;

/// The leader b is gone, and a is at 1000. The letters are the revisions of a, b and c; `-` is none.
fn race(revisions: &'static str, c: PeerStatus) -> Scenario {
    let revise = |view: &mut ClusterView| {
        for (member, revision) in view.members.iter_mut().zip(revisions.chars()) {
            member.data.revision = (revision != '-').then(|| revision.to_string());
        }
    };
    Scenario::leaderless()
        .remember(|state| state.last_leader_view.iter_mut().map(Arc::make_mut).for_each(revise))
        .set(|world| {
            world.probes.remove("b");
            world.probes.insert("c", c);
            revise(&mut world.view);
        })
}

#[test]
fn among_equals_an_updated_member_leads() {
    for (revisions, c, wins) in [
        ("112", replica_at(1000), false),
        ("112", replica_at(999), true),
        (
            "112",
            PeerStatus { fitness: hathi_dcs::Unfit::Nofailover.into(), ..replica_at(1000) },
            true,
        ),
        ("211", replica_at(1000), true),
        ("211", PeerStatus { failover_priority: 5, ..replica_at(1000) }, false),
        ("212", replica_at(1000), true),
        ("111", replica_at(1000), true),
        ("11-", replica_at(1000), true),
        ("--2", replica_at(1000), true),
    ] {
        let came = race(revisions, c.clone()).cycle();
        assert_eq!(came.did(Acquire), wins, "{revisions} {c:?}: {came:?}");
    }
    let came = race("112", replica_at(1000)).set(|it| it.settings.failover_priority = 5).cycle();
    assert!(came.did(Acquire), "a priority counts more: {came:?}");
    let mut scene = race("112", replica_at(1000));
    assert!(scene.cycle().fired(Rule::PeerIsUpdated));
    let came = scene.later(1_000).cycle();
    assert!(came.did(Acquire), "c had its time: {came:?}");
}

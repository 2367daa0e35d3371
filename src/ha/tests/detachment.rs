//! The detachment of the standbys, cycle by cycle: a follows b, whose lock is gone.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, replica_at};
use crate::tests::synchronous::{leader, recorded};
use hathi_dcs::{Failover, Leader, Lsn, Stored, Timeline, Version};
use hathi_model::effects::PgError;
use hathi_model::heartbeat::{Detachment, Heartbeat};
use hathi_model::rule::Rule;
use hathi_model::settings::FastFailoverMode;
use hathi_model::settings::SynchronousMode::{Off, Quorum};
use hathi_model::task::{Demotion, Task};
use hathi_model::upstream::FollowChange;

fn detached(from: &str, timeline: u32, lsn: u64) -> Heartbeat {
    let detachment = Some(Detachment {
        from: from.into(),
        timeline: Timeline::from_wire(timeline),
        lsn: Lsn(lsn),
    });
    Heartbeat { detachment, ..Heartbeat::default() }
}

/// b does not answer. Its commits wait for a or c, and c has this heartbeat.
fn lost_primary(of_c: Heartbeat) -> Scenario {
    Scenario::leaderless().set(|script| {
        script.settings.synchronous.mode = Quorum;
        script.view.sync = Some(recorded("b", &["a", "c"], 1, 7));
        script.probes = [("c", replica_at(1000))].into();
        script.heartbeats = [("c", of_c)].into();
    })
}

/// The same after the cycle in which a has detached.
fn after_detaching(of_c: Heartbeat) -> Scenario {
    let mut scene = lost_primary(of_c);
    let first = scene.cycle();
    assert!(first.did(Detach) && !first.did(Acquire), "{first:?}");
    scene
}

/// A standby detaches unless the former primary says that it will take its lock back, or has stopped.
#[test]
fn a_standby_detaches_from_a_primary_that_may_run() {
    let says =
        |has_lease, may_write| Some(Heartbeat { has_lease, may_write, ..Heartbeat::default() });
    for (of_b, detaches, races) in [
        (None, true, false),
        (says(false, true), true, false),
        (says(true, true), false, false),
        (says(false, false), false, true),
    ] {
        let mut scene = lost_primary(Heartbeat::default())
            .set(|script| script.heartbeats.extend(of_b.clone().map(|it| ("b", it))));
        let came = scene.cycle();
        assert_eq!((came.did(Detach), came.did(Acquire)), (detaches, races), "{of_b:?}: {came:?}");
    }
    let mut scene = lost_primary(detached("b", 1, 1000))
        .set(|script| script.detach = Err(PgError::failed("detach", "held")));
    let came = scene.cycle();
    assert!(
        came.fired(Rule::NotDetached) && scene.loop_state.detach.detachment.is_none(),
        "{came:?}"
    );
}

/// Only voters count that have detached from this primary, and are not ahead.
#[test]
fn the_race_needs_a_detached_blocking_set() {
    for (of_c, races) in [
        (detached("b", 1, 1000), true),
        (detached("b", 1, 999), true),
        (detached("b", 0, 1000), true),
        (Heartbeat { cannot_detach: true, ..Heartbeat::default() }, true),
        (Heartbeat::default(), false),
        (detached("b", 1, 1001), false),
        (detached("b", 2, 5), false),
        (detached("d", 1, 1000), false),
    ] {
        let came = after_detaching(of_c.clone()).cycle();
        assert_eq!(came.task == Some(Task::Promote), races, "{of_c:?}: {came:?}");
        assert_eq!(came.did(Acquire), races, "{of_c:?}: {came:?}");
    }
}

#[test]
fn a_ttl_or_an_operator_replaces_the_detachment() {
    let mut scene =
        after_detaching(Heartbeat::default()).set(|script| script.settings.synchronous.mode = Off);
    assert!(scene.cycle().fired(Rule::NotDetached));
    assert_eq!(scene.later(30_001).cycle().task, Some(Task::Promote));

    let request = Failover { candidate: Some("a".into()), ..Failover::default() };
    let mut scene = after_detaching(Heartbeat::default())
        .set(|script| script.view.failover = Some(Stored { value: request, version: Version(3) }));
    assert_eq!(scene.cycle().task, Some(Task::Promote));
}

/// A voter that has returned to the primary before the acquisition ends the attempt.
#[test]
fn the_detachment_is_confirmed_with_the_lock() {
    let mut scene = after_detaching(detached("b", 1, 1000)).meanwhile(like!(Acquire), |script| {
        script.heartbeats = [("c", Heartbeat::default())].into()
    });
    let came = scene.cycle();
    assert!(
        came.fired(Rule::DetachmentEnded)
            && came.did(Release)
            && !came.did(ANY_SYNC)
            && came.task.is_none(),
        "{came:?}"
    );
}

/// The promise ends one cycle before the standby follows its former primary again, and no member follows a primary that
/// `/sync` shows as replaced.
#[test]
fn a_detached_standby_returns_only_after_a_new_read() {
    let led_by = |scene: Scenario, name: &str| {
        scene.set(|script| {
            script.view.leader = Some(Leader { name: name.into(), version: Version(9) });
            script.follow = FollowChange::Reload;
        })
    };
    let mut scene = led_by(after_detaching(Heartbeat::default()), "c")
        .set(|script| script.settings.replicatefrom = Some("b".into()));
    assert!(!scene.cycle().did(Follow(Some("b"))) && scene.loop_state.detach.detachment.is_some());

    let mut scene = led_by(scene, "b");
    assert!(!scene.cycle().did(like!(Follow(_))) && scene.loop_state.detach.detachment.is_none());
    assert!(scene.loop_state.needs_latest_view && scene.cycle().did(Follow(Some("b"))));

    let mut scene = scene.set(|script| script.view.sync = Some(recorded("c", &["a", "b"], 1, 8)));
    assert!(!scene.cycle().did(like!(Follow(_))));
}

#[test]
fn a_primary_does_not_take_over_the_record_of_its_successor() {
    let later = r#"[[1,900,"","","b"]]"#;
    for (mode, history, is_deposed) in [
        (FastFailoverMode::On, "[]", true),
        (FastFailoverMode::Off, later, true),
        (FastFailoverMode::Off, "[]", false),
    ] {
        let mut scene = leader(Quorum, &[]).set(|script| {
            script.settings.fast_failover = mode;
            script.view.history = hathi_dcs::History::parse(history);
            script.view.sync = Some(recorded("b", &["a", "c"], 1, 8));
        });
        let came = scene.cycle();
        assert_eq!(came.task == Some(Task::Demote(Demotion::Immediate)), is_deposed, "{came:?}");
        assert_eq!(came.did(like!(SetSyncNames(_))) || came.did(ANY_SYNC), !is_deposed, "{came:?}");
    }
}

#[test]
fn no_election_waits_for_a_silent_primary() {
    for (silent, has_ended) in [(Some("b".into()), true), (None, false)] {
        let mut scene =
            after_detaching(detached("b", 1, 1000)).set(|script| script.silent = vec!["b"]);
        scene.loop_state.detach.silent_primary = silent;
        assert_eq!(scene.cycle_at_once().is_some(), has_ended);
    }
}

/// The voter c has died with the primary.
#[test]
fn a_silent_standby_is_waited_for_only_if_its_vote_is_needed() {
    for (quorum, is_known, has_ended) in [(0, true, true), (0, false, false), (1, true, false)] {
        let mut scene = after_detaching(Heartbeat::default()).set(|script| {
            script.view.sync = Some(recorded("b", &["a", "c"], quorum, 7));
            script.silent = vec!["b", "c"];
        });
        scene.loop_state.detach.silent_primary = Some("b".into());
        if is_known {
            scene.loop_state.detach.silent_members = vec!["c".into()];
        }
        let came = scene.cycle_at_once();
        assert_eq!(came.map(|came| came.did(Acquire)), has_ended.then_some(true), "{quorum}");
    }
}

/// A voter that was silent counts again after the first attempts.
#[test]
fn a_silent_voter_is_asked_for_its_detachment_later() {
    let mut scene = after_detaching(detached("b", 1, 1000));
    scene.loop_state.detach.silent_members = vec!["c".into()];
    assert!(scene.cycle().fired(Rule::NotDetached));
    assert!(scene.later(3_000).cycle().did(Acquire));
}

#[test]
fn no_write_delays_a_detachment() {
    let mut scene = lost_primary(Heartbeat::default());
    assert!(!scene.cycle().done.publishes("role") && scene.cycle().done.publishes("role"));
}

/// The ttl is 30 s.
#[test]
fn only_a_series_of_failovers_makes_fast_failover_rest() {
    for (what, gaps_ms, then_ms, rests) in [
        ("one", vec![0], 0, false),
        ("two", vec![0, 5_000], 0, false),
        ("three", vec![0, 5_000, 89_000], 0, true),
        ("a ttl after three", vec![0, 5_000, 5_000], 30_000, false),
        ("one more after the rest", vec![0, 5_000, 5_000, 40_000], 0, true),
        ("a new series", vec![0, 5_000, 90_000], 0, false),
    ] {
        let mut scene = lost_primary(Heartbeat::default())
            .set(|script| script.settings.fast_failover = FastFailoverMode::On);
        for gap_ms in gaps_ms {
            scene = scene.later(gap_ms);
            scene.loop_state.detach.detachment = None;
            assert!(scene.cycle().did(Detach), "{what}");
        }
        scene.loop_state.published_record = None;
        let came = scene
            .later(then_ms)
            .set(|script| {
                script.view.leader = Some(Leader { name: "c".into(), version: Version(9) })
            })
            .cycle();
        assert!(came.done.publishes("fast_failover"), "{what}: {came:?}");
        assert_eq!(came.done.publishes("recent_failover"), rests, "{what}: {came:?}");
    }
}

#[test]
fn sync_is_deleted_only_after_the_lock_is_rewritten() {
    let leaving =
        || leader(Off, &[]).set(|script| script.view.sync = Some(recorded("a", &["b"], 0, 8)));
    let done = leaving().cycle().done;
    assert!(done.has_in_order(&[like!(Rewrite), ANY_SYNC, like!(SetSyncNames(_))]), "{done:?}");
    let came =
        leaving().set(|script| script.renew = Err(crate::tests::harness::unreachable())).cycle();
    assert!(came.fired(Rule::LockNotRewritten) && !came.did(like!(SetSyncNames(_))), "{came:?}");
}

//! What a member finds against itself, and what the others make of it.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, replica_at};
use crate::tests::synchronous::recorded;
use hathi_dcs::{Fitness, History, Lsn, Timeline, Unfit};
use hathi_model::observation::ServerStatus;
use hathi_model::peers::{PeerStatus, Standing};
use hathi_model::rule::Rule;
use hathi_model::settings::{ConfigSource, SynchronousMode};

fn published(scene: &Scenario) -> Fitness {
    scene.loop_state.published_record.as_ref().expect("a record").0.unfit
}

/// The leader b is gone, and this member is at 1000.
fn race_with(c: PeerStatus) -> Scenario {
    Scenario::leaderless().set(|world| {
        world.probes.remove("b");
        world.probes.insert("c", c);
    })
}

#[test]
fn the_others_wait_for_a_member_only_if_it_would_lead() {
    type Fault = fn(&mut TestWorld);
    let faults: [(Unfit, Fault); 7] = [
        (Unfit::Guard, |it| it.broken_fence = Some("gone".into())),
        (Unfit::Watchdog, |it| it.bad_watchdog = Some("no device".into())),
        (Unfit::DiskTimeout, |it| {
            (it.settings.primary_disk_timeout_ms, it.pg.disk_stalls_ms) = (5_000, 6_000);
        }),
        (Unfit::Configuration, |it| {
            (it.settings.config_source, it.view.config) = (ConfigSource::CopyUnreadable, None);
        }),
        (Unfit::Ineligible, |it| it.pg.storage.missing_tablespace = Some("/space".into())),
        (Unfit::Sessions, |it| it.pg.refuses_sessions = true),
        (Unfit::Sessions, |it| it.pg.hang.ignores_logins = true),
    ];
    for (reason, fault) in faults {
        let mut standby = Scenario::replica().set(fault);
        standby.cycle();
        let fitness = published(&standby);
        assert_eq!(fitness, reason.into());
        let leads = race_with(replica_at(999)).set(fault).cycle().did(Acquire);
        assert_eq!(leads, reason == Unfit::Sessions, "{reason}");
        let other = race_with(PeerStatus { fitness, ..replica_at(1001) }).cycle();
        assert_eq!(other.did(Acquire), !leads, "{reason}: {other:?}");
    }
}

#[test]
fn an_unfit_member_is_better_than_none() {
    let mut scene = race_with(replica_at(1000))
        .set(|it| it.settings.failover_priority = 5)
        .remember(|it| it.detach.health.fitness = Unfit::DiskSpace.into());
    assert!(scene.cycle().fired(Rule::PeerIsFitter));
    let came = scene.later(5_001).cycle();
    assert!(came.did(Acquire), "c had its time: {came:?}");
}

#[test]
fn only_an_operator_promotes_a_member_with_another_collation() {
    for (request, leads) in
        [("{}", false), (r#"{"leader":"b","member":"a"}"#, false), (r#"{"member":"a"}"#, true)]
    {
        let request = hathi_dcs::Stored {
            value: hathi_dcs::Failover::parse(request),
            version: hathi_dcs::Version(9),
        };
        let came = race_with(replica_at(999))
            .set(|it| it.view.failover = Some(request))
            .remember(|it| it.detach.health.fitness = Unfit::Collation.into())
            .cycle();
        assert_eq!((came.did(Acquire), came.fired(Rule::Unfit)), (leads, !leads), "{came:?}");
    }
}

#[test]
fn a_second_cycle_must_confirm_a_loss_of_wal() {
    let mut scene = Scenario::leaderless().set(|it| {
        it.view.history = History::parse(r#"[[1,2000,"r","t","a"]]"#);
        let ServerStatus::Standby(standby) = &mut it.pg.server else { panic!("no standby") };
        standby.streaming = false;
    });
    for is_published in [false, true] {
        let came = scene.cycle();
        assert!(came.fired(Rule::IneligibleData), "{came:?}");
        assert_eq!(published(&scene).has(Unfit::Ineligible), is_published);
    }
}

/// c runs Patroni, and is at 999 unless the case says otherwise.
#[test]
fn patroni_is_told_when_it_would_wait_in_vain() {
    use Standing::{Absent, Candidate, Voter};
    fn unguarded(it: &mut TestWorld) {
        it.broken_fence = Some("gone".into());
    }
    fn in_quorum(it: &mut TestWorld, theirs: u64) {
        it.settings.synchronous.mode = SynchronousMode::Quorum;
        it.view.sync = Some(recorded("b", &["a", "c"], 1, 7));
        it.view.members[2].data.xlog_location = Some(Lsn(theirs));
    }
    fn promoted_once(it: &mut TestWorld) {
        it.probes.insert("c", PeerStatus { timeline: Some(Timeline(2)), ..replica_at(999) });
        it.view.members[2].data.timeline = Some(Timeline(2));
    }
    type Case = fn(&mut TestWorld);
    let cases: [(&str, Case, Standing); 8] = [
        ("unfit", unguarded, Absent),
        ("c lost the lock after its promotion", promoted_once, Absent),
        (
            "the newer timeline may not lead",
            |it| {
                promoted_once(it);
                it.view.members[2].data.tags.insert("nofailover".into(), true.into());
            },
            Candidate,
        ),
        (
            "too few votes",
            |it| {
                in_quorum(it, 999);
                it.probes.clear();
            },
            Candidate,
        ),
        (
            "c needs the vote",
            |it| {
                in_quorum(it, 1000);
                unguarded(it);
            },
            Voter,
        ),
        (
            "c would not get the vote",
            |it| {
                in_quorum(it, 999);
                unguarded(it);
            },
            Absent,
        ),
        (
            "ineligible data cast no vote",
            |it| {
                in_quorum(it, 1000);
                it.pg.storage.missing_tablespace = Some("/space".into());
            },
            Absent,
        ),
        ("c is ahead", |it| it.probes.extend([("c", replica_at(1001))]), Candidate),
    ];
    for (what, case, expected) in cases {
        let mut scene = race_with(replica_at(999)).set(case);
        for (wait_ms, expected) in [(0, Candidate), (10_000, expected)] {
            scene = scene.later(wait_ms);
            let came = scene.cycle();
            assert!(!came.did(Acquire), "{what}: {came:?}");
            assert_eq!(scene.loop_state.election.standing, expected, "{what}: {came:?}");
        }
        scene = scene.set(|it| it.view.leader = Scenario::replica().view().leader);
        scene.cycle();
        assert_eq!(scene.loop_state.election.standing, Candidate, "{what}, and then a leader");
    }
}

//! Two agents with one name, and a leader whose files were exchanged.

use crate::member_record::{Writer, record_writer};
use crate::tests::effect::*;
use crate::tests::harness::{ME, Scenario, TestWorld, down, running, running_task, unreachable};
use hathi_dcs::{AgentId, History, Leader, Lsn, Role, Stored, SyncState, Timeline, Version};
use hathi_model::observation::{DataDirContent, ServerStatus, WalEnd};
use hathi_model::rule::Rule;
use hathi_model::settings::SynchronousMode;
use hathi_model::task::{Demotion, Task, TaskKind};

const TTL_MS: u64 = 30_000;
const STOP: Option<Task> = Some(Task::Demote(Demotion::LostLock));

fn id(volume: &str, mount: &str) -> Option<AgentId> {
    Some(AgentId { volume: volume.into(), mount: mount.into() })
}

fn remove_record(script: &mut TestWorld) {
    script.view.members.retain(|member| member.name.as_str() != ME);
}

/// Puts the record of an agent on another machine in the place of this member's.
fn twin_writes(role: &'static str) -> impl FnOnce(&mut TestWorld) {
    move |script| {
        script.settings.agent = id("mine", "1");
        let mut twin = running("twin", role);
        (twin.name, twin.data.agent) = (ME.into(), id("other", "2"));
        remove_record(script);
        script.view.members.insert(0, twin);
    }
}

fn lock_has_my_name(script: &mut TestWorld) {
    script.view.leader = Some(Leader { name: ME.into(), version: Version(7) });
}

#[test]
fn the_writer_of_a_record() {
    let scene = Scenario::replica();
    let (mut settings, _) = scene.facts();
    settings.agent = id("v", "m");
    settings.former_agents.extend(id("former", "m"));
    for (case, agent, has_my_addresses, has_seen_own, is_mine) in [
        ("the last agent of this directory", id("v", "m"), true, false, true),
        ("the same in another Pod", id("v", "m"), false, true, true),
        ("before a reboot", id("v", "earlier"), true, false, true),
        ("a snapshot with a copied file", id("v", "other"), true, true, false),
        ("a snapshot", id("v", "other"), false, false, false),
        ("copied data with a copied file", id("w", "m"), true, false, false),
        ("this agent before its locks moved", id("former", "m"), true, true, true),
        ("another agent in the directory that it left", id("former", "m"), false, true, false),
        ("Patroni here", None, true, false, true),
        ("Patroni elsewhere", None, false, false, false),
    ] {
        let mut member = running("twin", "replica");
        (member.name, member.data.agent) = (ME.into(), agent);
        if has_my_addresses {
            member.data.api_url = Some(settings.api_url.clone());
        }
        let view = hathi_dcs::ClusterView { members: vec![member], ..scene.view() };
        assert_eq!(record_writer(&view, &settings, has_seen_own) == Writer::Me, is_mine, "{case}");
    }
}

/// It neither leads, renews, releases nor overwrites, and its server stops confirming commits.
#[test]
fn an_agent_whose_name_is_taken_stays_out() {
    let only_disarms = |done: &[Effect]| done.iter().all(|call| *call == WatchdogOff);
    for (case, scene) in [
        ("another member leads", Scenario::replica()),
        ("no member leads", Scenario::leaderless()),
        ("the other agent leads", Scenario::replica().set(lock_has_my_name)),
    ] {
        let mut scene = scene.set(twin_writes("replica"));
        let came = scene.cycle();
        assert!(came.task == STOP && only_disarms(&came.done), "{case}: {came:?}");
        let came = scene.set(|script| down(&mut script.pg)).later(3 * TTL_MS).cycle();
        assert!(came.task.is_none() && only_disarms(&came.done), "{case}: {came:?}");
    }
    let came =
        Scenario::replica().set(twin_writes("replica")).set(|it| it.settings.pause = true).cycle();
    assert!(
        came.task.is_none() && came.fired(Rule::NameTaken) && !came.did(like!(WriteMember(_))),
        "{came:?}"
    );
}

/// A lease decides, unless the other agent goes on saying that it is the primary.
#[test]
fn a_leader_keeps_its_name() {
    for (role, goes_on) in [("replica", true), ("primary", false)] {
        let mut scene = Scenario::leader().set(twin_writes(role));
        let came = scene.cycle();
        assert!(came.task.is_none() && came.did(like!(WriteMember(_))), "{came:?}");
        assert!(scene.loop_state.name.duplicate_name().is_some_and(|it| !it.has_the_name));
        let mut scene = scene
            .set(twin_writes(role))
            .set(|script| script.view.members[0].data.xlog_location = Some(Lsn(4711)));
        let came = scene.cycle();
        assert_eq!((came.task != STOP, came.did(Release)), (goes_on, false), "{role}: {came:?}");
    }
}

/// On Kubernetes only the silence of an agent shows that it has ended.
#[test]
fn a_record_that_stays_is_replaced_when_its_agent_is_silent() {
    let mut scene = Scenario::replica().set(twin_writes("replica")).set(|script| {
        script.settings.member_records_stay = true;
        script.probes.insert(ME, crate::tests::harness::replica_at(1));
    });
    assert!(scene.cycle().fired(Rule::NameTaken));
    let mut scene = scene.later(TTL_MS);
    assert!(scene.cycle().fired(Rule::NameTaken), "it answers");
    let mut scene = scene.set(|script| script.probes.clear());
    let came = scene.cycle();
    assert!(!came.fired(Rule::NameTaken) && came.did(like!(WriteMember(_))), "{came:?}");
    let came = scene.set(twin_writes("replica")).cycle();
    assert!(came.fired(Rule::NameTaken), "the same record is back: {came:?}");
}

#[test]
fn a_lock_that_was_not_asked_for_needs_proof() {
    let mut newcomer = Scenario::replica().set(remove_record);
    newcomer.cycle();
    let mut newcomer = newcomer.set(lock_has_my_name).later(TTL_MS - 1);
    let came = newcomer.cycle();
    assert!(came.fired(Rule::UnprovenLock) && came.task.is_none() && !came.did(Renew), "{came:?}");
    assert!(newcomer.later(1).cycle().did(Renew), "no other agent has written the record");

    for (case, has_record, role, records_stay, is_mine) in [
        ("a restarted agent", true, Role::Replica, false, true),
        ("no record", false, Role::Demoted, false, false),
        ("a new Pod with the data of a primary", false, Role::Demoted, true, true),
        ("a new Pod without data", false, Role::Uninitialized, true, false),
    ] {
        let mut scene = Scenario::replica().set(lock_has_my_name).set(|script| {
            remove_record(script);
            script.view.members.extend(has_record.then(|| running(ME, "primary")));
            down(&mut script.pg);
            (script.pg.role, script.settings.member_records_stay) = (role, records_stay);
        });
        let came = scene.cycle();
        assert_eq!(
            (came.did(Renew), came.fired(Rule::UnprovenLock)),
            (is_mine, !is_mine),
            "{case}"
        );
    }
}

/// The record has expired, the lock has not, and the first observation does not show the role.
#[test]
fn a_primary_that_is_observed_late_inherits_its_lock() {
    for (case, has_lock_at_start, has_twin, inherits) in [
        ("a restarted agent", true, false, true),
        ("the lock came later", false, false, false),
        ("another agent was seen", true, true, false),
    ] {
        let mut scene = Scenario::replica().set(remove_record).set(|script| {
            script.pg.server = ServerStatus::Unresponsive("slow".into());
            if has_lock_at_start {
                lock_has_my_name(script);
            }
        });
        assert!(!scene.cycle().did(Renew), "{case}");
        if has_twin {
            // It has the same volume, so this agent may take the vacant name.
            scene = scene
                .set(twin_writes("primary"))
                .set(|script| script.view.members[0].data.agent = id("mine", "2"));
            scene.cycle();
        }
        let mut scene = scene.set(remove_record).set(lock_has_my_name).set(|script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
            (script.pg.role, script.pg.is_primary) = (Role::Primary, true);
        });
        let came = scene.cycle();
        assert_eq!(scene.loop_state.name.is_held(), inherits, "{case}: {came:?}");
    }
}

/// Only the time in which the DCS was readable shows that an agent keeps its record alive.
#[test]
fn a_record_does_not_age_while_the_dcs_is_down() {
    let mut scene = Scenario::replica().set(twin_writes("replica"));
    scene.cycle();
    let mut scene = scene.set(|script| script.load = Err(unreachable())).later(3 * TTL_MS);
    scene.cycle();
    for (wait_ms, is_living) in [(TTL_MS, false), (TTL_MS + 1, true)] {
        scene = scene.set(|script| script.load = Ok(())).later(wait_ms);
        scene.cycle();
        assert_eq!(scene.loop_state.name.duplicate_name().map(|it| it.is_living), Some(is_living));
    }
}

#[test]
fn a_vacant_name_is_taken_when_no_commit_depends_on_it() {
    for (case, has_leader, voter, has_data, takes_it) in [
        ("not synchronous", true, "c", true, true),
        ("synchronous", true, ME, true, false),
        ("synchronous, and a new copy follows", true, ME, false, true),
        ("no leader", false, "c", true, false),
    ] {
        let mut scene = Scenario::replica().set(twin_writes("replica"));
        scene.cycle();
        let mut scene = scene.set(remove_record).set(|script| {
            down(&mut script.pg);
            script.pg.data_dir =
                if has_data { DataDirContent::Present } else { DataDirContent::Empty };
            script.view.leader.take_if(|_| !has_leader);
            script.settings.synchronous.mode = SynchronousMode::Priority;
            let value = SyncState::parse(&format!(r#"{{"leader":"b","sync_standby":"{voter}"}}"#));
            script.view.sync = Some(Stored { value, version: Version(3) });
        });
        let came = scene.cycle();
        assert_eq!(
            (came.task.is_some(), came.fired(Rule::NameVacant)),
            (takes_it, !takes_it),
            "{case}"
        );
    }
}

fn wal_ends(timeline: u32, lsn: u64) -> impl FnOnce(&mut TestWorld) {
    let end = WalEnd { timeline: Timeline(timeline), lsn: Lsn(lsn), max_sent_lsn: Lsn(lsn) };
    move |script| {
        script.pg.storage.wal_end = Some(end);
        script.probes.clear();
    }
}

/// The lease has never ended, and the cluster is on timeline 2.
#[test]
fn a_leader_whose_files_went_back_does_not_start_in_place() {
    for (case, wal, checkpoint, promoted_to, starts) in [
        ("all on the last timeline", 2, 2, 0, true),
        ("no checkpoint since the promotion", 2, 1, 2, true),
        ("a promotion that was cut short", 3, 2, 0, true),
        ("all on the old timeline", 1, 1, 0, false),
        ("the control file alone", 2, 1, 0, false),
    ] {
        let mut scene = Scenario::crashed_leader().set(wal_ends(wal, 5000)).set(|script| {
            script.view.history = History::parse(r#"[[1,100,"why","when","a"]]"#);
            script.view.status.reservation = (wal == 3).then(|| hathi_dcs::Reservation {
                timeline: Timeline(3),
                parent: Timeline(2),
                leader: Some(ME.into()),
                from: Some(Lsn(0)),
            });
            let control = script.control.as_mut().unwrap();
            control.checkpoint_timeline = Timeline(checkpoint);
            control.min_recovery_timeline = Timeline::from_wire(promoted_to);
        });
        let came = scene.cycle();
        let has_started = matches!(came.task, Some(Task::StartAsPrimary { .. }));
        assert_eq!((has_started, came.did(Release)), (starts, !starts), "{case}: {came:?}");
    }
}

#[test]
fn the_data_of_a_late_mount_must_catch_up() {
    let mut scene = Scenario::replica()
        .set(|script| script.pg.data_dir = DataDirContent::Inaccessible("mounted".into()));
    assert_eq!(scene.cycle().task, STOP);
    // The stop has begun, and the hidden server still answers.
    let stop = running_task("demote", TaskKind::Demote, scene.now());
    let mut scene = scene
        .remember(|state| state.task = Some(stop))
        .set(|script| script.pg.data_dir = DataDirContent::Present);
    scene.cycle();
    scene.loop_state.task = None;
    let had = scene.facts().1.wal_end().unwrap().lsn.0;
    for (lsn, is_ineligible) in [(had - 1, true), (had, false)] {
        scene = scene.set(|script| {
            down(&mut script.pg);
            script.pg.data_dir = DataDirContent::Present;
            wal_ends(1, lsn)(script);
        });
        scene.cycle();
        assert_eq!(scene.loop_state.gate.ineligible.is_some(), is_ineligible, "{lsn}");
    }
}

//! A member that does not know how its cluster is configured.

use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, standby};
use hathi_dcs::{Failover, MemberName, Role, State, Stored, SyncState, Version};
use hathi_model::rule::Rule;
use hathi_model::settings::ConfigSource;
use hathi_model::task::{Task, TaskKind};
use serde_json::{Map, json};

/// Reasons for not knowing the configuration: a document that cannot be read, or a damaged copy.
fn unknowns() -> [fn(&mut TestWorld); 2] {
    [
        |script| {
            script.settings.config_source = ConfigSource::Assumed;
            script.view.unreadable_config = Some(Version(4));
        },
        |script| script.settings.config_source = ConfigSource::CopyUnreadable,
    ]
}

/// Such a member takes part in no election, creates no cluster, and does not promote with a leader lock from
/// before its restart. It does not overwrite the document with assumed values.
#[test]
fn a_member_without_the_configuration_does_not_lead() {
    for unknown in unknowns() {
        let mut scene = Scenario::leaderless().set(unknown);
        let came = scene.cycle();
        assert!(
            came.fired(Rule::UnknownConfig) && !came.did(Acquire) && came.task.is_none(),
            "{came:?}"
        );

        let came = Scenario::replica()
            .set(|script| {
                down(&mut script.pg);
                script.pg.data_dir = hathi_model::observation::DataDirContent::Empty;
                script.pg.system_id = None;
                script.pg.role = Role::Uninitialized;
                script.view.leader = None;
                script.view.initialize = None;
                script.view.members.clear();
            })
            .set(unknown)
            .cycle();
        assert!(
            came.fired(Rule::UnknownConfig) && !came.did(like!(WriteInitialize(..))),
            "{came:?}"
        );

        let came = Scenario::leader()
            .set(|script| {
                script.pg.server = standby(1000);
                script.pg.is_primary = false;
                script.pg.role = Role::Replica;
                script.pg.state = State::Running;
            })
            .set(unknown)
            .cycle();
        let promotes = came.task.as_ref().is_some_and(|task| task.kind() == TaskKind::Promote);
        assert!(came.did(Release) && !promotes, "{came:?}");

        let writes = Scenario::leader()
            .set(|script| script.dynamic = Map::from_iter([("ttl".to_owned(), json!(30))]))
            .set(unknown)
            .cycle();
        assert!(!writes.did(WriteConfig), "{writes:?}");
    }
}

/// The last readable document stays in force, and a leader writes it back.
#[test]
fn a_member_that_read_the_configuration_continues() {
    let garbage = |script: &mut TestWorld| script.view.unreadable_config = Some(Version(4));
    assert!(Scenario::leaderless().set(garbage).cycle().did(Acquire));
    let assumed = |script: &mut TestWorld| script.settings.config_source = ConfigSource::Assumed;
    assert!(
        Scenario::leaderless().set(assumed).cycle().did(Acquire),
        "there is no document at all"
    );
    let came = Scenario::leader()
        .set(|script| script.dynamic = Map::from_iter([("ttl".to_owned(), json!(30))]))
        .set(garbage)
        .cycle();
    assert!(came.did(WriteConfig), "{came:?}");
}

/// A running primary continues, unless another member may have confirmed more commits.
#[test]
fn a_running_primary_without_the_configuration() {
    for unknown in unknowns() {
        let primary = || {
            Scenario::leader().set(|script| script.view.leader = None).set(unknown).set(|script| {
                script.probes.clear();
                script.view.members.truncate(1);
            })
        };
        let record = |names: &str| {
            let value = SyncState { leader: Some(MemberName::from(names)), ..SyncState::default() };
            Some(Stored { value, version: Version(2) })
        };
        assert!(!primary().set(|script| script.view.sync = record("b")).cycle().did(Acquire));
        assert!(!primary().cycle().fired(Rule::UnknownConfig));
    }
}

/// There is no automatic failover, but an operator's request is carried out.
#[test]
fn a_pause_that_is_neither_on_nor_off() {
    let unclear = || Scenario::leaderless().set(|script| script.settings.pause_is_unclear = true);
    let came = unclear().cycle();
    assert!(came.fired(Rule::UnclearPause) && !came.did(Acquire), "{came:?}");
    let asked = Failover { candidate: Some(MemberName::from("a")), ..Failover::default() };
    let came = unclear()
        .set(|script| script.view.failover = Some(Stored { value: asked, version: Version(3) }))
        .cycle();
    assert!(came.did(Acquire), "{came:?}");
    for at in ["2131-01-01T12:00:00+00:00", "2001-01-01T12:00:00+00:00", "unreadable"] {
        let request = json!({"leader": "b", "member": "a", "scheduled_at": at}).to_string();
        let stored = Stored { value: Failover::parse(&request), version: Version(3) };
        let came = unclear().set(|script| script.view.failover = Some(stored)).cycle();
        assert!(
            came.fired(Rule::UnclearPause) && !came.did(Acquire),
            "it is not due, {at}: {came:?}"
        );
    }
    let crashed =
        Scenario::crashed_leader().set(|script| script.settings.pause_is_unclear = true).cycle();
    assert!(matches!(crashed.task, Some(Task::StartAsPrimary { .. })), "{crashed:?}");
}

use super::BackupReason::*;
use super::BackupStep::*;
use super::*;
use crate::observation::StandbyStatus;
use chrono::TimeDelta;
use hathi_dcs::{Lsn, Timeline, Version, ViewBuilder};
use serde_json::json;

const LEADER: BackupSource = BackupSource::Leader { has_standbys: true };

fn hour(n: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(n * 3_600, 0).unwrap()
}

/// A cluster that `a` leads, and in which `b` and `c` stream. `c` has a damaged page.
fn view(config: &Value, operation: &Value) -> ClusterView {
    let mut builder = ViewBuilder::default();
    builder
        .put("initialize", "7277694203142172922", Version(1))
        .put("leader", "a", Version(1))
        .put("status", r#"{"optime":1000000000}"#, Version(1))
        .put("members/a", r#"{"timeline":1}"#, Version(1))
        .put("members/b", r#"{"replication_state":"streaming"}"#, Version(1))
        .put(
            "members/c",
            r#"{"replication_state":"streaming","unfit":["damaged_page"]}"#,
            Version(1),
        )
        .put("config", &config.to_string(), Version(1))
        .put("operation", &operation.to_string(), Version(1));
    builder.build()
}

fn plain_view() -> ClusterView {
    view(&json!({}), &json!({}))
}

/// A record that both a restore and an upgrade can read.
fn operation(step: &str) -> Value {
    let bundle = json!({"bytes": 1, "sha256": "", "system_id": "2"});
    json!({"id": "x", "step": step, "member": "a", "leader": "a", "system_id": "1", "to": 17, "bundle": bundle})
}

/// A record after runs on these members, each with whether it succeeded.
fn record(runs: &[(&str, bool)]) -> Backups {
    let mut record = Backups::default();
    for (member, is_good) in runs {
        let run = record.begin((*member).into(), Schedule, hour(100), &plain_view());
        let failure = (!is_good).then(|| "exit status: 3".to_owned());
        record.end(BackupResult {
            seconds: Some(1),
            output: Some("dummy".into()),
            ..BackupResult::new(run, failure)
        });
    }
    record
}

fn situation(runs: &[(&str, bool)], outdated: Option<BackupReason>) -> BackupSituation {
    BackupSituation { record: record(runs), outdated, ..Default::default() }
}

/// Returns after how many seconds the member `a` acts, and how.
fn first_step(
    situation: &BackupSituation,
    source: BackupSource,
    from_standby: bool,
) -> Option<(u64, BackupStep)> {
    let name = MemberName::from("a");
    let step = |seconds: u64| {
        let unchanged_ms = seconds * 1_000;
        let member =
            BackupCandidate { name: &name, source, from_standby, unchanged_ms, turn_ms: 20_000 };
        (seconds, situation.next_step(&member))
    };
    (0..5_000).map(step).find(|(_, step)| *step != Wait)
}

fn gap(found_at: i64) -> Value {
    json!({"found_at": hour(found_at), "first": "A", "last": "B"})
}

/// Each run has its member, the gap at its start, and whether it succeeds.
#[test]
fn only_a_later_backup_of_the_leader_ends_a_gap() {
    for (runs, is_open) in [
        (vec![("a", 2, true)], false),
        (vec![("a", 2, true), ("b", 2, true)], false),
        (vec![("b", 2, true)], true),
        (vec![("a", 2, false)], true),
        (vec![("a", 1, true)], true),
    ] {
        let with = |backups: &Backups, found_at: i64| {
            view(&json!({}), &json!({"backups": backups, "archive_gap": gap(found_at)}))
        };
        let mut backups = Backups::default();
        for (member, found_at, is_good) in &runs {
            let view = with(&backups, *found_at);
            let run = backups.begin((*member).into(), Request, hour(100), &view);
            let failure = (!is_good).then(String::new);
            backups.end(BackupResult::new(run, failure));
        }
        assert_eq!(archive_gap_since(&with(&backups, 2)).is_some(), is_open, "{runs:?}");
    }
}

#[test]
fn a_backup_is_due_for_these_reasons() {
    let daily = |time: DateTime<Utc>| Some(time + TimeDelta::days(1));
    let backups = record(&[("a", true)]);
    let (plain, with_gap) =
        (json!({"backups": backups}), json!({"backups": backups, "archive_gap": gap(101)}));
    let restored = json!({"backups": backups, "restored": operation("done")});
    // The backup began at 100. A member that saw it at 50 has a clock that is two days behind.
    for (key, seen_at, now, expected) in [
        (&plain, 100, 123, None),
        (&plain, 100, 124, Some(Schedule)),
        (&plain, 124, 124, Some(Schedule)),
        (&plain, 50, 50, None),
        (&plain, 50, 97, None),
        (&plain, 50, 98, Some(Schedule)),
        (&with_gap, 100, 102, Some(ArchiveGap)),
        (&with_gap, 100, 124, Some(Schedule)),
        (&restored, 100, 101, Some(NewData)),
        (&json!({}), 0, 0, Some(First)),
    ] {
        let actual = BackupSituation::of(&view(&json!({}), key), hour(now), hour(seen_at), daily);
        assert_eq!(actual.outdated, expected, "{key} {seen_at} {now}");
    }

    let mut rolled_back = operation("done");
    rolled_back["is_rolled_back"] = json!(true);
    let identities = [
        json!({}),
        json!({"restored": operation("done")}),
        json!({"upgraded": operation("done")}),
        json!({"upgraded": rolled_back}),
    ]
    .map(|key| data_identity(&view(&json!({}), &key)));
    assert_eq!(std::collections::BTreeSet::from(identities).len(), 4);
}

#[test]
fn the_members_take_a_due_backup_in_their_turns() {
    use BackupSource::{Standby, Unfit};
    let alone = BackupSource::Leader { has_standbys: false };
    let (idle, due) = (situation(&[("a", true)], None), situation(&[("a", true)], Some(Schedule)));
    let gap = situation(&[("a", true)], Some(ArchiveGap));
    let (failed_here, failed_there) = (
        situation(&[("a", false)], None),
        situation(&[("a", false), ("a", true), ("b", false)], None),
    );
    let (failed_twice, failed_often) =
        (situation(&[("a", false); 2], None), situation(&[("a", false); 30], None));
    let mut requested = failed_often.clone();
    requested.record.requested = Some(hour(0));
    let hindered = BackupSituation { obstacle: Some("paused"), ..due.clone() };
    let running_on = |member: &str| {
        let mut running = requested.clone();
        running.record.begin(member.into(), Request, hour(0), &plain_view());
        running
    };
    let after_repairs = |count: usize, outdated| {
        let mut situation = situation(&vec![("a", true); count], Some(outdated));
        situation.record.results.iter_mut().for_each(|it| it.run.reason = First);
        situation
    };
    let (own_claim, other_claim) = (running_on("a"), running_on("b"));
    for (situation, source, from_standby, expected) in [
        (&idle, LEADER, false, None),
        (&due, LEADER, false, Some((0, Begin(Schedule)))),
        (&due, Standby, false, None),
        (&due, Unfit, true, None),
        (&due, Standby, true, Some((0, Begin(Schedule)))),
        (&due, LEADER, true, Some((20, Begin(Schedule)))),
        (&due, alone, true, Some((0, Begin(Schedule)))),
        (&gap, LEADER, true, Some((0, Begin(ArchiveGap)))),
        (&gap, Standby, true, None),
        (&hindered, LEADER, false, None),
        (&failed_here, LEADER, false, Some((30, Begin(Retry)))),
        (&failed_here, Standby, true, Some((70, Begin(Retry)))),
        (&failed_there, Standby, true, Some((30, Begin(Retry)))),
        (&failed_twice, LEADER, false, Some((60, Begin(Retry)))),
        (&failed_often, LEADER, false, Some((3_600, Begin(Retry)))),
        (&requested, LEADER, false, Some((0, Begin(Request)))),
        (&after_repairs(2, First), LEADER, false, Some((0, Begin(First)))),
        (&after_repairs(4, ArchiveGap), LEADER, false, Some((60, Begin(ArchiveGap)))),
        (&after_repairs(10, First), LEADER, false, Some((3_600, Begin(First)))),
        (&after_repairs(10, Schedule), LEADER, false, Some((0, Begin(Schedule)))),
        (&own_claim, Unfit, false, Some((0, EndClaim))),
        (&other_claim, LEADER, false, Some((60, EndClaim))),
    ] {
        let actual = first_step(situation, source, from_standby);
        assert_eq!(actual, expected, "{situation:?} {source:?} {from_standby}");
    }
    assert_eq!(failed_often.record.results.len(), MAX_RESULTS);
    assert_eq!(own_claim.record.requested, None);
}

#[test]
fn only_a_healthy_server_is_a_source() {
    use BackupSource::{Standby, Unfit};
    let replayed = Some(Lsn(999_000_000));
    let good = StandbyStatus { streaming: true, replayed, ..StandbyStatus::default() };
    let standby_cluster = json!({"standby_cluster": {"host": "far"}});
    for (config, name, standby, expected) in [
        (json!({}), "b", good.clone(), Standby),
        (json!({}), "b", StandbyStatus { streaming: false, ..good.clone() }, Unfit),
        (json!({}), "b", StandbyStatus { replay_paused: true, ..good.clone() }, Unfit),
        (json!({}), "b", StandbyStatus { timeline: Timeline(2), ..good.clone() }, Unfit),
        (json!({}), "b", StandbyStatus { replayed: Some(Lsn(1)), ..good.clone() }, Unfit),
        (json!({}), "c", good.clone(), Unfit),
        (json!({}), "a", good.clone(), Unfit),
        (standby_cluster, "a", good.clone(), LEADER),
    ] {
        let server = ServerStatus::Standby(standby);
        let postgres = Observation { server, state: State::Running, ..Observation::default() };
        let actual = BackupSource::of(&view(&config, &json!({})), &name.into(), &postgres);
        assert_eq!(actual, expected, "{name} {:?}", postgres.server);
    }
    assert_eq!(BackupSource::of(&plain_view(), &"a".into(), &Observation::default()), Unfit);
}

#[test]
fn no_claim_creates_the_key_before_its_records_are_back() {
    let records = json!({"removed_members": {"c": {"at": ""}}});
    let server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
    let mut postgres = Observation { server, state: State::Running, ..Observation::default() };
    for (copy, key, expected) in [
        (json!({}), json!({}), LEADER),
        (records.clone(), json!({}), BackupSource::Unfit),
        (records.clone(), records, LEADER),
    ] {
        postgres.storage.operations = Some(Operations::of(&view(&json!({}), &copy)).into());
        let actual = BackupSource::of(&view(&json!({}), &key), &"a".into(), &postgres);
        assert_eq!(actual, expected, "{copy} {key}");
    }
    assert!(obstacle(&ClusterView { config: None, ..plain_view() }, false).is_some());
}

#[test]
fn operations_and_a_pause_hold_backups_back() {
    let (restore, upgrade) = (Some("a restore is under way"), Some("an upgrade is under way"));
    for (field, step, expected) in [
        ("restore", "checking", None),
        ("restore", "running", restore),
        ("restore", "failed", None),
        ("restored", "starting", restore),
        ("restored", "done", None),
        ("upgrade", "checking", None),
        ("upgrade", "running", upgrade),
        ("upgraded", "analyzing", upgrade),
        ("upgraded", "done", None),
    ] {
        let view = view(&json!({}), &json!({field: operation(step)}));
        assert_eq!(obstacle(&view, true), expected, "{field} {step}");
    }
    let paused = view(&json!({"pause": true}), &json!({}));
    assert_eq!(obstacle(&paused, false), Some("the cluster is paused"));
    assert_eq!(obstacle(&paused, true), None);
    assert_eq!(obstacle(&ClusterView::default(), true), Some("the cluster has no leader"));
}

#[test]
fn a_failed_or_overdue_backup_is_a_problem() {
    let due = situation(&[("a", true)], Some(Schedule));
    let mut running = due.clone();
    running.record.begin("a".into(), Schedule, hour(0), &plain_view());
    let overdue = "a backup (schedule) has been due for more than 10 minutes, but no healthy member may take it";
    for (situation, unchanged_ms, expected) in [
        (situation(&[("a", false), ("a", true)], None), OVERDUE_MS, None),
        (situation(&[("b", false)], None), 0, Some("the last backup failed on b: exit status: 3")),
        (due.clone(), OVERDUE_MS - 1, None),
        (due, OVERDUE_MS, Some(overdue)),
        (running, OVERDUE_MS, None),
    ] {
        assert_eq!(situation.problem(unchanged_ms).map(|it| it.what).as_deref(), expected);
    }
}

#[test]
fn the_record_is_a_field_of_the_key_operation() {
    let backups = record(&[("a", true), ("b", false)]);
    let view = view(&json!({}), &json!({"backups": backups}));
    assert_eq!(last_good_backup_start(&view), Some(hour(100)));
    let mut written: Map<String, Value> = Operations::of(&view).into();
    assert_eq!(Backups::parse(written.get("backups")), backups);
    hide_output(&mut written);
    assert_eq!(Backups::parse(written.get("backups")).results[0].output, None);

    let copy: Map<String, Value> = Operations::of(&view).without_pending().into();
    assert!(!copy.contains_key("backups"));
    assert_eq!(Backups::parse(Some(&json!({"results": 5}))), Backups::default());
}

#[test]
fn the_backup_of_a_replaced_primary_is_no_good_one() {
    let view = |leader: Option<&str>| {
        let mut builder = hathi_dcs::ViewBuilder::default();
        if let Some(name) = leader {
            builder.put("leader", name, hathi_dcs::Version(1));
        }
        builder.build()
    };
    for (leader, is_good) in [(Some("a"), true), (Some("b"), false), (None, false)] {
        let mut record = Backups::default();
        let run =
            record.begin("a".into(), BackupReason::First, DateTime::UNIX_EPOCH, &view(Some("a")));
        let result = BackupResult::new(run, None);
        record.end(result.of_primary(&view(leader)));
        assert_eq!(record.last_good.is_some(), is_good, "{leader:?}");
    }
}

/// No other member begins a backup beside a claim, whatever else it cannot read.
#[test]
fn an_unknown_value_costs_only_itself() {
    let mut whole = record(&[("a", true), ("b", true)]);
    let run = whole.begin("b".into(), Retry, hour(101), &plain_view());
    whole.requested = Some(hour(102));
    for (pointer, results, has_last_good, is_same_claim) in [
        ("/running/reason", 2, true, true),
        ("/running/started", 2, true, false),
        ("/results/0/reason", 2, true, true),
        ("/results/1/seconds", 1, true, true),
        ("/last_good/reason", 2, true, true),
        ("/last_good", 2, false, true),
        ("/requested", 2, true, true),
        ("/renewals", 2, true, true),
    ] {
        let mut value = json!(whole);
        *value.pointer_mut(pointer).unwrap() = json!("of_a_later_version");
        let record = Backups::parse(Some(&value));
        let is_same = record.running.as_ref().unwrap().is_same(&run);
        let found = (record.results.len(), record.last_good.is_some(), is_same);
        assert_eq!(found, (results, has_last_good, is_same_claim), "{pointer}");
        let situation = BackupSituation { record, outdated: Some(Schedule), ..Default::default() };
        assert_eq!(first_step(&situation, LEADER, false), Some((60, EndClaim)), "{pointer}");
    }
}

/// A record with a good backup at hour 100, and a requested verification at this hour.
fn verified(at: i64, seconds: Option<u64>, is_good: bool) -> Backups {
    let mut record = Backups { verification_requested: Some(hour(1)), ..record(&[("a", true)]) };
    let run = record.begin("b".into(), Verification, hour(at), &plain_view());
    let result = BackupResult::new(run, (!is_good).then(|| "damaged".into()));
    record.end(BackupResult {
        seconds,
        backup: Some("x".into()),
        output: Some("dummy".into()),
        ..result
    });
    record
}

#[test]
fn a_verification_is_due_for_these_reasons() {
    let daily = |time: DateTime<Utc>| Some(time + TimeDelta::days(1));
    for (record, now, is_due, needs_full, has_problem) in [
        (Backups::default(), 100, false, true, false),
        (record(&[("a", true)]), 100, true, false, false),
        (verified(99, Some(1), true), 122, false, false, false),
        (verified(99, Some(1), true), 123, true, false, false),
        (verified(101, Some(1), false), 102, false, true, true),
        (verified(99, Some(1), false), 102, true, false, true),
        (Backups { is_cancelled: true, ..verified(99, Some(1), true) }, 123, false, false, false),
        (verified(101, None, false), 102, true, false, false),
    ] {
        assert_eq!(record.is_verification_due(hour(now), daily), is_due, "{record:?}");
        assert_eq!(
            record.is_verification_due(hour(now), |_| None),
            record.verification_requested.is_some()
        );
        assert_eq!(record.needs_full(&plain_view()), needs_full, "{record:?}");
        let mut shown = Map::from_iter([(Backups::KEY.into(), json!(record))]);
        assert_eq!(Backups::parse(shown.get(Backups::KEY)), record);
        hide_output(&mut shown);
        assert!(!json!(shown).to_string().contains("dummy"));
        assert_eq!(
            BackupSituation { record, ..Default::default() }.problem(0).is_some(),
            has_problem
        );
    }
}

#[test]
fn a_standby_verifies_when_no_backup_is_due() {
    let alone = BackupSource::Leader { has_standbys: false };
    for (outdated, source, expected) in [
        (None, BackupSource::Standby, Some((0, Begin(Verification)))),
        (None, LEADER, None),
        (None, alone, Some((60, Begin(Verification)))),
        (None, BackupSource::Unfit, None),
        (Some(Schedule), BackupSource::Standby, None),
    ] {
        let due =
            BackupSituation { is_verification_due: true, ..situation(&[("a", true)], outdated) };
        assert_eq!(first_step(&due, source, false), expected, "{source:?}");
    }
}

#[test]
fn a_backup_that_hangs_is_a_problem_and_waits_after_its_cancellation() {
    for (usual, running, idle, expected) in [
        (1, 300, 300, true),
        (1, 9_000, 299, false),
        (600, 1_100, 1_100, false),
        (600, 1_300, 1_300, true),
    ] {
        let mut record = record(&[("a", true)]);
        record.results[0].seconds = Some(usual);
        record.begin("a".into(), Schedule, hour(124), &plain_view());
        assert_eq!(record.stall_problem(running * 1_000, idle * 1_000).is_some(), expected);
    }
    let mut cancelled = situation(&[("a", false)], None);
    cancelled.record.is_cancelled = true;
    assert_eq!(first_step(&cancelled, LEADER, false), Some((3_600, Begin(Retry))));
}

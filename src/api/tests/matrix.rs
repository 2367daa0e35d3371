//! Answers of the health checks in each situation.

use super::{observation, primary, replica, standby, view};
use crate::Snapshot;
use crate::render::status_document::{Positions, PostgresStatus};
use crate::routes::health::{HealthCheck, HealthInput, check};
use crate::routes::probes::is_ready;
use crate::routes::read_request::Query;
use hathi_dcs::{Lsn, Role, State, Timeline, Unfit, boottime};
use hathi_model::observation::{ServerStatus, StandbyStatus};
use hathi_model::problem::{Problem, ProblemKind};
use serde_json::{Value, json};

const COLUMNS: [&str; 13] = [
    "/",
    "/leader",
    "/standby-leader",
    "/replica",
    "/read-only",
    "/sync",
    "/async",
    "/quorum",
    "/read-only-sync",
    "/read-only-quorum",
    "/health",
    "/liveness",
    "/readiness",
];

fn code(snapshot: &Snapshot, path: &str, query: &str) -> u16 {
    let (now, http_metrics, query) =
        (boottime(), crate::routes::http_metrics(), Query::parse(query));
    let pg_status = &PostgresStatus::for_health_checks(snapshot, now);
    let input =
        HealthInput { query: &query, snapshot, pg_status, now, http_metrics: &http_metrics };
    let yes = match path {
        "/liveness" => snapshot.is_loop_alive(now),
        "/readiness" => is_ready(&input),
        path => check(HealthCheck::of(path), &input),
    };
    if yes { 200 } else { 503 }
}

fn row(snapshot: &Snapshot) -> String {
    let cells: Vec<_> = COLUMNS
        .iter()
        .map(|path| if code(snapshot, path, "") == 200 { "2" } else { "5" })
        .collect();
    cells.join(" ")
}

fn with_config(mut snapshot: Snapshot, config: Value, sync: &str) -> Snapshot {
    let keys =
        [("config", config.to_string()), ("leader", "a".to_owned()), ("sync", sync.to_owned())];
    let keys: Vec<(&str, &str)> = keys.iter().map(|(key, value)| (*key, value.as_str())).collect();
    snapshot.view = Some((view(&keys), boottime()));
    snapshot.apply(&super::map(&config.to_string()));
    snapshot
}

fn unlocked(mut snapshot: Snapshot, config: Value) -> Snapshot {
    snapshot.view = Some((view(&[("config", &config.to_string())]), boottime()));
    snapshot.apply(&super::map(&config.to_string()));
    snapshot
}

fn without_dcs(mut snapshot: Snapshot) -> Snapshot {
    snapshot.view = None;
    snapshot
}

fn in_pause(mut snapshot: Snapshot) -> Snapshot {
    snapshot.settings_mut().pause = true;
    snapshot
}

fn in_failsafe(mut snapshot: Snapshot) -> Snapshot {
    snapshot.settings_mut().failsafe_mode = true;
    snapshot.status_mut().failsafe_until = Some(boottime().plus(19_000));
    snapshot
}

fn stopped(mut snapshot: Snapshot, state: State) -> Snapshot {
    let role = snapshot.postgres.role;
    snapshot.postgres = observation(role, ServerStatus::Down);
    snapshot.postgres.state = state;
    snapshot.leader_until = None;
    snapshot
}

fn not_streaming(mut snapshot: Snapshot) -> Snapshot {
    let standby = StandbyStatus { streaming: false, received: None, ..standby() };
    snapshot.postgres = observation(Role::Replica, ServerStatus::Standby(standby));
    snapshot
}

/// A comment marks each cell that differs from Patroni's on purpose.
#[test]
fn each_situation_passes_its_health_checks() {
    let sync = r#"{"leader":"a","quorum":0,"sync_standby":"b"}"#;
    let priority = json!({"synchronous_mode": true});
    let quorum = json!({"synchronous_mode": "quorum"});
    let standby_cluster = json!({"standby_cluster": {"host": "elsewhere"}});
    let mut asynchronous = with_config(replica(), priority.clone(), sync);
    asynchronous.settings_mut().me = "c".into();
    let mut unbalanced = replica();
    unbalanced.settings_mut().tags = super::map(r#"{"noloadbalance": true}"#);
    let mut standby_leader = with_config(primary(), standby_cluster.clone(), "{}");
    standby_leader.postgres = observation(Role::StandbyLeader, ServerStatus::Standby(standby()));
    let paused = json!({"pause": true});
    let mut killed = primary();
    killed.postgres = observation(Role::Primary, ServerStatus::Down);
    let mut starting_again = primary();
    starting_again.postgres = observation(Role::Primary, ServerStatus::Starting);
    starting_again.postgres.state = State::Starting;

    for (situation, snapshot, expected) in [
        ("primary", primary(), "2 2 5 5 2 5 5 5 2 2 2 2 2"),
        (
            "primary, synchronous",
            with_config(primary(), priority.clone(), sync),
            "2 2 5 5 2 5 5 5 2 2 2 2 2",
        ),
        (
            "primary, quorum",
            with_config(primary(), quorum.clone(), sync),
            "2 2 5 5 2 5 5 5 2 2 2 2 2",
        ),
        ("replica, asynchronous", replica(), "5 5 5 2 2 5 2 5 5 5 2 2 2"),
        ("the same in a synchronous cluster", asynchronous, "5 5 5 2 2 5 2 5 5 5 2 2 2"),
        (
            "synchronous standby",
            with_config(replica(), priority, sync),
            "5 5 5 2 2 2 5 5 2 5 2 2 2",
        ),
        ("quorum standby", with_config(replica(), quorum, sync), "5 5 5 2 2 5 5 2 5 2 2 2 2"),
        ("noloadbalance", unbalanced, "5 5 5 5 5 5 5 5 5 5 2 2 2"),
        (
            "replica without receiver, no leader, paused",
            in_pause(unlocked(not_streaming(replica()), paused.clone())),
            "5 5 5 2 2 5 2 5 5 5 2 2 5",
        ),
        ("standby leader", standby_leader, "5 2 2 5 2 5 5 5 2 2 2 2 2"),
        (
            "replica of a standby cluster",
            with_config(replica(), standby_cluster, "{}"),
            "5 5 5 2 2 5 2 5 5 5 2 2 2",
        ),
        // Both `/read-only-*` pass: the primary needs no view.
        ("failsafe, primary", in_failsafe(without_dcs(primary())), "2 2 5 5 2 5 5 5 2 2 2 2 2"),
        ("failsafe, replica", in_failsafe(without_dcs(replica())), "5 5 5 2 2 5 5 5 5 5 2 2 2"),
        ("no store, demoted", without_dcs(not_streaming(replica())), "5 5 5 2 2 5 5 5 5 5 2 2 5"),
        ("no store, still streaming", without_dcs(replica()), "5 5 5 2 2 5 5 5 5 5 2 2 2"),
        ("paused, primary", in_pause(primary()), "2 2 5 5 2 5 5 5 2 2 2 2 2"),
        ("paused, replica", in_pause(replica()), "5 5 5 2 2 5 2 5 5 5 2 2 2"),
        // Both `/read-only-*` and `/readiness` pass: the primary needs no view.
        (
            "paused, no store, primary",
            {
                let mut snapshot = in_pause(without_dcs(primary()));
                snapshot.leader_until = None;
                snapshot
            },
            "2 2 5 5 2 5 5 5 2 2 2 2 2",
        ),
        (
            "paused, no store, replica",
            in_pause(without_dcs(replica())),
            "5 5 5 2 2 5 5 5 5 5 2 2 2",
        ),
        (
            "paused, leader's PostgreSQL stopped",
            in_pause(unlocked(stopped(primary(), State::Stopped), paused)),
            "5 5 5 5 5 5 5 5 5 5 5 2 5",
        ),
        ("replica stopped", stopped(replica(), State::Stopped), "5 5 5 5 5 5 5 5 5 5 5 2 5"),
        (
            "being reinitialised",
            stopped(replica(), State::CreatingReplica),
            "5 5 5 5 5 5 5 5 5 5 5 2 5",
        ),
        // `/primary` and each `/read-only*` fail, because no client could write.
        ("primary, postmaster killed", killed, "5 2 5 5 5 5 5 5 5 5 5 2 2"),
        ("primary, starting again", starting_again, "5 2 5 5 5 5 5 5 5 5 5 2 2"),
    ] {
        assert_eq!(row(&snapshot), expected, "{situation}");
    }
}

#[test]
fn paths_select_rules() {
    for (path, rule) in [
        ("/", HealthCheck::Primary),
        ("/standby_leader", HealthCheck::StandbyLeader),
        ("/standby-leader/x", HealthCheck::StandbyLeader),
        ("/leader", HealthCheck::Leader),
        ("/leaderless", HealthCheck::Leader),
        ("/master", HealthCheck::Primary),
        ("/primary/x", HealthCheck::Primary),
        ("/foo/primary", HealthCheck::Primary),
        ("/read-write", HealthCheck::Primary),
        ("/replica", HealthCheck::Replica),
        ("/not-a-replica-name", HealthCheck::Replica),
        ("/read-only-replica", HealthCheck::Replica),
        ("/read-only", HealthCheck::ReadOnly),
        ("/read-only/x", HealthCheck::ReadOnly),
        ("/health", HealthCheck::Health),
        ("/healthz", HealthCheck::Health),
        ("/sync", HealthCheck::Sync),
        ("/synchronous", HealthCheck::Sync),
        ("/quorum", HealthCheck::Quorum),
        ("/async", HealthCheck::Async),
        ("/asynchronous", HealthCheck::Async),
        ("/read-only-quorum", HealthCheck::ReadOnlyQuorum),
        ("/read-only-sync", HealthCheck::ReadOnlySync),
        ("/read-only-synchronous", HealthCheck::ReadOnlySync),
        ("/sync/", HealthCheck::Never),
        ("/read-only-async", HealthCheck::Never),
        ("/Primary", HealthCheck::Never),
        ("/%72eplica", HealthCheck::Never),
        ("/nosuchpath", HealthCheck::Never),
        ("*", HealthCheck::Never),
        ("", HealthCheck::Never),
    ] {
        assert_eq!(HealthCheck::of(path), rule, "{path}");
    }
}

#[test]
fn lag_and_replication_state_count_where_a_replica_is_asked_for() {
    let mut behind = replica();
    let lagging = StandbyStatus { received: Some(Lsn(950)), replayed: Some(Lsn(900)), ..standby() };
    behind.postgres = observation(Role::Replica, ServerStatus::Standby(lagging));
    for (path, query, expected) in [
        ("/replica", "lag=100", 200),
        ("/replica", "lag=99", 503),
        ("/replica", "lag=-1", 503),
        ("/replica", "lag=nonsense", 503),
        ("/replica", "lag=5s", 503),
        ("/replica", "lag=", 503),
        ("/replica", "lag", 503),
        ("/replica", "lag=1mb", 200),
        ("/replica", "lag=1M", 200),
        ("/replica", "lag=1+GiB", 200),
        ("/replica", "lag=100+bytes", 200),
        ("/replica", "lag=0.1KB", 200),
        ("/replica", "lag=0.09Ki", 503),
        ("/replica", "tag_site=", 503),
        ("/replica", "replication_state=", 503),
        ("/readiness", "lag=1k", 200),
        ("/read-only", "lag=99", 503),
        ("/async", "lag=99", 503),
        ("/health", "lag=0", 200),
        ("/readiness", "lag=100", 200),
        ("/readiness", "lag=99", 503),
        ("/readiness", "lag=99&mode=write", 200),
        ("/readiness", "lag=49&mode=write", 503),
        ("/readiness", "lag=50&mode=apply", 503),
        ("/readiness", "lag=nonsense", 503),
        ("/replica", "replication_state=streaming", 200),
        ("/replica", "replication_state=in%20archive%20recovery", 503),
        ("/read-only", "replication_state=x", 503),
        ("/health", "replication_state=x", 200),
    ] {
        assert_eq!(code(&behind, path, query), expected, "{path}?{query}");
    }
    assert_eq!(code(&primary(), "/read-only", "lag=0&replication_state=x"), 200);
    behind.settings_mut().maximum_lag_on_failover = 99;
    assert_eq!(code(&behind, "/readiness", "lag=nonsense"), 503);
    assert_eq!(code(&behind, "/readiness", ""), 503);
    behind.settings_mut().maximum_lag_on_failover = 100;
    assert_eq!(code(&behind, "/readiness", ""), 200);
}

/// The larger of the position that the leader published and the one that the local receiver has heard of. An old view
/// does not count. Without either there is no lag.
#[test]
fn the_lag_behind_the_leader() {
    let now = boottime();
    let heard = |published: Option<&str>, receiver: Option<u64>| {
        let mut snapshot = replica();
        let status = published.map(|lsn| format!(r#"{{"optime":{lsn}}}"#));
        let keys: Vec<(&str, &str)> = status.iter().map(|text| ("status", text.as_str())).collect();
        snapshot.view = Some((view(&keys), now));
        if let Some(details) = &mut snapshot.postgres.details {
            details.latest_end_lsn = receiver.map(Lsn);
        }
        snapshot
    };
    for (published, receiver, expected) in [
        (Some("1000"), Some(900), 1000),
        (Some("1000"), Some(1100), 1100),
        (None, Some(7), 7),
        (Some("7"), None, 7),
        (None, None, 0),
    ] {
        assert_eq!(heard(published, receiver).leader_lsn(now), Lsn(expected));
    }
    let mut old = heard(Some("1000000"), Some(900));
    let later = now.plus(old.settings.timing.ttl_ms());
    assert_eq!(old.leader_lsn(later), Lsn(900));
    old.postgres.details = None;
    assert_eq!(old.leader_lsn(later), Lsn(0));
    assert_eq!(code(&heard(None, None), "/replica", "lag=0"), 200);
}

#[test]
fn tags_narrow_the_readers_checks() {
    let mut tagged = replica();
    tagged.settings_mut().tags = super::map(
        r#"{"datacenter": "dc1", "rack": 7, "ratio": 1.4, "spot": true, "list": [1, 2], "none": null}"#,
    );
    for (query, expected) in [
        ("tag_datacenter=dc1", 200),
        ("tag_datacenter=DC1", 503),
        ("tag_datacenter=", 503),
        ("tag_rack=7", 200),
        ("tag_ratio=1.4", 200),
        ("tag_spot=true", 200),
        ("tag_spot=True", 503),
        ("tag_list=[1,%202]", 200),
        ("tag_none=null", 503),
        ("tag_nofailover=false", 503),
        ("tag_=v", 503),
        ("datacenter=dc2", 200),
        ("tag_datacenter=dc1&tag_rack=8", 503),
    ] {
        assert_eq!(code(&tagged, "/replica", query), expected, "{query}");
        assert_eq!(code(&tagged, "/health", query), expected, "{query}");
        assert_eq!(code(&tagged, "/readiness", query), 200, "{query}");
    }
    assert_eq!(code(&primary(), "/primary", "tag_x=y"), 200);
    assert_eq!(code(&primary(), "/leader", "tag_x=y"), 200);
    assert_eq!(code(&primary(), "/read-only", "tag_x=y"), 503);
}

/// The end of the lease, of the postmaster or of its role, and a demotion, each end `/primary`. Only the end of the
/// lease ends `/leader`.
#[test]
fn primary_means_that_writes_are_served() {
    let both =
        |snapshot: &Snapshot| (code(snapshot, "/primary", ""), code(snapshot, "/leader", ""));
    assert_eq!(both(&primary()), (200, 200));
    let mut demoting = primary();
    demoting.status_mut().demoting = true;
    assert_eq!(both(&demoting), (503, 200));
    let mut in_recovery = primary();
    in_recovery.postgres = observation(Role::Promoted, ServerStatus::Standby(standby()));
    assert_eq!(both(&in_recovery), (503, 200));
    let mut stopping = primary();
    stopping.postgres.state = State::Stopping;
    assert_eq!(both(&stopping), (503, 200));
    let mut late = primary();
    late.leader_until = Some(boottime());
    assert_eq!(both(&late), (503, 503), "the lease ended this moment");
    let mut frozen = primary();
    frozen.postgres.server = ServerStatus::Unresponsive("no answer".to_owned());
    frozen.postgres.is_primary = true;
    assert_eq!(both(&frozen), (200, 200), "one slow query says nothing against the primary");
    frozen.postgres.hang.ignores_logins = true;
    assert_eq!(both(&frozen), (503, 200), "a server that ignores logins");
}

#[test]
fn a_server_leaves_the_service_only_where_that_helps() {
    let codes = |snapshot: &Snapshot| {
        ["/primary", "/replica", "/read-only", "/readiness", "/leader", "/liveness"]
            .map(|path| code(snapshot, path, ""))
    };
    let refusing = |mut snapshot: Snapshot| {
        snapshot.postgres.refuses_sessions = true;
        codes(&snapshot)
    };
    let reporting = |mut snapshot: Snapshot, (kind, unfit)| {
        snapshot.problems.push(Problem { unfit, ..Problem::new(kind, "") });
        codes(&snapshot)
    };
    assert_eq!(refusing(primary()), [503, 503, 503, 503, 200, 200]);
    assert_eq!(refusing(replica()), [503, 503, 503, 503, 503, 200]);
    let read_only_disk = (ProblemKind::ReadOnlyDisk, Some(Unfit::ReadOnlyDisk));
    assert_eq!(reporting(primary(), read_only_disk), refusing(primary()));
    assert_eq!(reporting(replica(), read_only_disk), codes(&replica()));
    for kind in [
        (ProblemKind::Sessions, None),
        (ProblemKind::ReadOnly, None),
        (ProblemKind::DiskSpace, Some(Unfit::DiskSpace)),
        (ProblemKind::Wraparound, Some(Unfit::Wraparound)),
    ] {
        assert_eq!(reporting(primary(), kind), [200, 503, 200, 200, 200, 200], "{kind:?}");
    }
}

/// A primary whose HA loop has hung since before its lease ended shows its old state for a ttl more. After that it has
/// no position, so that no candidate waits for it.
#[test]
fn a_primary_that_hangs_is_no_primary_for_ever() {
    let now = boottime();
    let pg_status = |lease_ended: u64, cycle_due: u64| {
        let mut hung = primary();
        hung.leader_until = Some(now.minus(lease_ended));
        hung.status_mut().next_cycle = now.minus(cycle_due);
        let pg_status = PostgresStatus::of(&hung, now);
        (pg_status.role, pg_status.positions == Positions::Unknown, code(&hung, "/primary", ""))
    };
    assert_eq!(pg_status(19_000, 40_000), (Role::Primary, false, 503));
    assert_eq!(pg_status(21_000, 40_000), (Role::Demoted, true, 503), "a ttl of 20 s is over");
    assert_eq!(pg_status(21_000, 1_000), (Role::Primary, false, 503), "its loop goes round");
}

#[test]
fn probes_follow_the_loop_not_postgresql() {
    let now = boottime();
    let mut late = primary();
    late.status_mut().next_cycle = now.minus(19_000);
    assert_eq!(code(&late, "/liveness", ""), 200);
    late.status_mut().next_cycle = now.minus(21_000);
    assert_eq!(code(&late, "/liveness", ""), 503, "a primary has one ttl");
    late.postgres.alive = false;
    assert_eq!(code(&late, "/liveness", ""), 200, "without a postmaster it is two");
    late.status_mut().next_cycle = now.minus(41_000);
    assert_eq!(code(&late, "/liveness", ""), 503);
    late.settings_mut().pause = true;
    assert_eq!(code(&late, "/liveness", ""), 200);

    let mut lost = without_dcs(replica());
    assert_eq!(code(&lost, "/readiness", ""), 200, "the receiver still hears the leader");
    if let Some(details) = &mut lost.postgres.details {
        details.latest_end_lsn = None;
    }
    assert_eq!(code(&lost, "/readiness", ""), 503);
    assert_eq!(code(&in_failsafe(lost), "/readiness", ""), 200);
    let primary_without_lease = Snapshot { leader_until: None, ..primary() };
    assert_eq!(code(&primary_without_lease, "/readiness", ""), 503, "it streams from nobody");
}

#[test]
fn the_words_of_the_document() {
    let now = boottime();
    let mut unsure = primary();
    unsure.postgres.server = ServerStatus::Unresponsive("slow".to_owned());
    let pg_status = PostgresStatus::of(&unsure, now);
    assert_eq!((pg_status.state_text(), pg_status.role), ("unknown", Role::Primary));
    let mut no_receiver = replica();
    let standby = StandbyStatus { received: Some(Lsn(0)), replayed: Some(Lsn(7)), ..standby() };
    no_receiver.postgres = observation(Role::Replica, ServerStatus::Standby(standby));
    let crate::render::status_document::Positions::Standby { received, .. } =
        PostgresStatus::of(&no_receiver, now).positions
    else {
        panic!("it is in recovery")
    };
    assert_eq!(received, Lsn(7));
    let mut stopped = primary();
    stopped.postgres.state = State::Stopped;
    stopped.postgres.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) };
    let pg_status = PostgresStatus::of(&stopped, now);
    assert_eq!(pg_status.positions, crate::render::status_document::Positions::Unknown);
    assert_eq!(pg_status.state_text(), "stopped");
}

//! The standbys that a primary chooses as synchronous, and the ones whose confirmation counts.

use crate::sync::candidates::{choose, confirmed_standbys};
use crate::tests::harness::{Scenario, member};
use hathi_dcs::{ClusterView, Lsn, Timeline, Unfit};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::{Observation, ServerStatus, SynchronousCommit, WalSender};
use hathi_model::settings::SynchronousMode;
use hathi_model::slots::Slot;

/// A primary at 1000 with these members: name, tags, and the position up to which each has flushed (`None`:
/// it does not stream).
struct Case {
    settings: HaSettings,
    view: ClusterView,
    pg: Observation,
}

fn sender(name: &str, lsn: u64) -> WalSender {
    WalSender {
        name: name.into(),
        streaming: true,
        alias: false,
        slot: None,
        address: None,
        sync_state: "async".to_owned(),
        written: Lsn(lsn + 20),
        flushed: Lsn(lsn),
        replayed: Lsn(lsn - 20),
    }
}

impl Case {
    fn new(members: &[(&str, &str, Option<u64>)]) -> Self {
        let scene = Scenario::leader();
        let (mut settings, mut pg) = scene.facts();
        settings.synchronous.mode = SynchronousMode::Priority;
        settings.synchronous.node_count = 9;
        settings.synchronous.maximum_lag = -1;
        pg.server = ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1000) };
        pg.replication.senders.clear();
        let mut view = scene.view();
        view.members.clear();
        for (name, tags, lsn) in members {
            let record = format!(r#"{{"state":"running","role":"replica","tags":{tags}}}"#);
            view.members.push(member(name, &record));
            pg.replication.senders.extend(lsn.map(|lsn| sender(name, lsn)));
        }
        Self { settings, view, pg }
    }

    fn sender(&mut self, name: &str) -> &mut WalSender {
        let mut all = self.pg.replication.senders.iter_mut();
        all.find(|sender| sender.name.as_str() == name).expect("it streams")
    }

    fn chosen(&self) -> String {
        let chosen = choose(&self.settings, &self.view, &self.pg, &[]);
        chosen.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" ")
    }
}

/// A candidate is a running member that streams, in whatever spelling of its name. It accepts the role, is not this
/// primary, and is not meant to stream from another standby.
#[test]
fn candidates_are_running_members_that_stream() {
    let mut case = Case::new(&[
        ("a", "{}", Some(1000)),
        ("b", "{}", Some(900)),
        ("Cc", "{}", Some(890)),
        ("d", r#"{"nosync":true}"#, Some(880)),
        ("e", r#"{"sync_priority":0}"#, Some(870)),
        ("f", r#"{"replicatefrom":"b"}"#, Some(860)),
        ("g", r#"{"replicatefrom":"nobody"}"#, Some(850)),
        ("h", r#"{"replicatefrom":"h"}"#, Some(840)),
        ("i", "{}", None),
        ("j", r#"{"nosync":false,"sync_priority":0}"#, Some(990)),
        ("k", r#"{"nosync":null,"sync_priority":"0"}"#, Some(980)),
    ]);
    case.sender("Cc").name = "cC".into();
    case.pg.replication.senders.push(sender("stranger", 1000));
    // An explicit `nosync` alone decides. The priority of 0 ranks the member last.
    assert_eq!(case.chosen(), "b Cc g h j");
    case.sender("g").streaming = false;
    let starting = member("h", r#"{"state":"starting","role":"replica"}"#);
    case.view.members.iter_mut().filter(|one| one.name.as_str() == "h").for_each(|one| {
        *one = starting.clone();
    });
    assert_eq!(case.chosen(), "b Cc j");
    // The upstream that the member is meant to have does not stream, so the member is a candidate here.
    case.sender("b").streaming = false;
    assert_eq!(case.chosen(), "Cc f j");
}

/// A member is not chosen if another standby uses its name, whatever slots are in use. Nor is it chosen if
/// only the other standby is connected.
#[test]
fn a_member_with_a_duplicate_name_is_not_chosen() {
    // The slots on the primary; the slots of the standbys that stream as "b"; whether b is chosen.
    type Row = (&'static [&'static str], &'static [Option<&'static str>], bool);
    let table: [Row; 8] = [
        (&["b", "c"], &[Some("b")], true),
        (&["b", "c"], &[Some("b"), None], false),
        (&["b", "c"], &[Some("b"), Some("elsewhere")], false),
        (&["b", "c"], &[None], false),
        (&["b", "c"], &[Some("elsewhere")], false),
        (&[], &[None], true),
        (&[], &[None, None], false),
        (&["c"], &[Some("elsewhere")], false),
    ];
    for (slots, streams, is_chosen) in table {
        let mut case = Case::new(&[("b", "{}", None), ("c", "{}", Some(900))]);
        let slot = |name: &&str| Slot { name: (*name).to_owned(), ..Slot::default() };
        case.pg.slots = slots.iter().map(slot).collect();
        case.sender("c").slot = slots.contains(&"c").then(|| "c".to_owned());
        for (at, used) in streams.iter().enumerate() {
            let name = if at == 0 { "b" } else { "B" };
            let sender = WalSender { slot: used.map(str::to_owned), ..sender(name, 950) };
            case.pg.replication.senders.push(sender);
        }
        // A member that is still connecting has no slot yet.
        let connecting = WalSender { streaming: false, ..sender("b", 20) };
        case.pg.replication.senders.push(connecting);
        let expected = if is_chosen { "b c" } else { "c" };
        assert_eq!(case.chosen(), expected, "{slots:?} {streams:?}");
        // The member's alias identifies it among all of them.
        case.pg.replication.senders.push(WalSender { alias: true, ..sender("b", 950) });
        assert_eq!(case.chosen(), "b c", "{slots:?} {streams:?} and the alias");
    }
}

/// Of the named standbys, those confirm that have the WAL up to the mark, in the way that a commit waits for.
#[test]
fn a_standby_confirms_by_the_position_that_commits_wait_for() {
    let mut case = Case::new(&[("b", "{}", Some(900)), ("c", "{}", Some(910))]);
    for (commit, b, c) in [
        (SynchronousCommit::Written, 920, 930),
        (SynchronousCommit::Flushed, 900, 910),
        (SynchronousCommit::Replayed, 880, 890),
    ] {
        case.pg.replication.commit = commit;
        let count = |case: &Case, mark: u64| confirmed_standbys(&case.pg, Lsn(mark)).len();
        assert_eq!(count(&case, 0), 0, "nobody is named");
        for state in ["sync", "quorum"] {
            case.sender("b").sync_state = state.to_owned();
            case.sender("c").sync_state = state.to_owned();
            let seen = [b, b + 1, c, c + 1].map(|mark| count(&case, mark));
            assert_eq!(seen, [2, 1, 1, 0], "{commit:?} {state}");
        }
        case.sender("c").sync_state = "potential".to_owned();
        assert_eq!(count(&case, 0), 1);
        case.sender("b").streaming = false;
        assert_eq!(count(&case, 0), 0);
        case.sender("b").streaming = true;
        for name in ["b", "c"] {
            case.sender(name).sync_state = "async".to_owned();
        }
    }
}

/// Candidates are ordered by priority, then by their present role, then by position. A member that never
/// becomes leader comes last, and a member that lags too far is left out.
#[test]
fn the_best_candidates_come_first() {
    let mut case = Case::new(&[
        ("b", "{}", Some(900)),
        ("c", "{}", Some(950)),
        ("d", "{}", Some(940)),
        ("e", r#"{"sync_priority":5}"#, Some(800)),
        ("f", r#"{"sync_priority":9,"nofailover":true}"#, Some(999)),
    ]);
    assert_eq!(case.chosen(), "e c d b f");
    case.sender("b").sync_state = "sync".to_owned();
    case.sender("d").sync_state = "potential".to_owned();
    assert_eq!(case.chosen(), "e b d c f");
    case.settings.synchronous.node_count = 2;
    assert_eq!(case.chosen(), "e b");
    case.settings.synchronous.mode = SynchronousMode::Quorum;
    assert_eq!(case.chosen(), "e b d c", "all that may lead");
    case.settings.synchronous.node_count = 9;

    case.settings.synchronous.mode = SynchronousMode::Priority;
    for (most, left) in [(199, "e b d c f"), (198, "b d c f"), (59, "d c f"), (0, "e b d c f")] {
        case.settings.synchronous.maximum_lag = most;
        assert_eq!(case.chosen(), left, "behind the best by {most} at most");
    }
    // A single standby is compared with the primary.
    let mut alone = Case::new(&[("b", "{}", Some(900))]);
    for (most, left) in [(100, "b"), (99, "")] {
        alone.settings.synchronous.maximum_lag = most;
        assert_eq!(alone.chosen(), left);
    }
}

#[test]
fn a_standby_that_could_take_over_goes_first() {
    let first = r#"{"sync_priority":5}"#;
    let mut case =
        Case::new(&[("b", first, Some(900)), ("c", first, Some(890)), ("d", "{}", Some(880))]);
    case.view.members[0].data.unfit = Unfit::Watchdog.into();
    case.view.members[1].data.unfit = Unfit::DiskSpace.into();
    assert_eq!(case.chosen(), "d c b");
    case.settings.synchronous.node_count = 1;
    assert_eq!(case.chosen(), "d");
    case.settings.synchronous.mode = SynchronousMode::Quorum;
    assert_eq!(case.chosen(), "d c b", "a quorum loses no voter");
}

/// `/sync` would take `x,y` for two other members, and PostgreSQL would accept any standby for `*`, and `D` for `d`.
#[test]
fn a_member_with_an_ambiguous_name_is_not_chosen() {
    let case = Case::new(&["b", "x,y", "*", "d", "D"].map(|name| (name, "{}", Some(1000))));
    assert_eq!(choose(&case.settings, &case.view, &case.pg, &[]), ["b".into()]);
}

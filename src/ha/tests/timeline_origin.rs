//! The origin of a server's timeline, if two members began timelines of the same number.

use crate::loop_state::LoopState;
use crate::loop_state::rewind::RewindState;
use crate::rules::timeline_origin;
use crate::tests::effect::*;
use crate::tests::harness::{CycleOutcome, Scenario, control, down, standby};
use hathi_dcs::{ClusterView, History, Lsn, MemberName, Role, Timeline};
use hathi_model::observation::{ControlState, Observation, ServerStatus, StandbyStatus};
use hathi_model::rule::Rule;
use hathi_model::task::Task;
use hathi_model::upstream::{LocalEnd, SourceHistory, TimelineEnd};

/// A timeline, and the member that began it.
type Origin = Option<(Timeline, hathi_dcs::MemberName)>;

const ROW_2: &str = r#"[1,100,"no recovery target specified","t","WHO"]"#;
const ROW_3: &str = r#"[2,800,"no recovery target specified","t","b"]"#;

fn ends(until: u32) -> Vec<TimelineEnd> {
    let end = |timeline: u32, lsn: u64| TimelineEnd {
        timeline: Timeline(timeline),
        switch_lsn: Lsn(lsn),
        reason: "no recovery target specified".into(),
        at: None,
    };
    [end(1, 100), end(2, 800)].into_iter().filter(|end| end.timeline.0 < until).collect()
}

fn at(timeline: u32) -> StandbyStatus {
    let ServerStatus::Standby(at) = standby(1_000) else { unreachable!() };
    StandbyStatus { timeline: Timeline(timeline), ..at }
}

fn of(timeline: u32, whose: &str) -> Option<(Timeline, MemberName)> {
    Some((Timeline(timeline), whose.into()))
}

/// a was down on timeline 2, which it had received from `from`. b leads on timeline `there`, and `/history`
/// says that `began` began timeline 2.
fn back(was_primary: bool, from: Option<&str>, there: u32, began: &str) -> CycleOutcome {
    let row = ROW_2.replace("WHO", began);
    let rows = if there > 2 { format!("[{row},{ROW_3}]") } else { format!("[{row}]") };
    let from = from.and_then(|name| of(2, name));
    Scenario::replica()
        .remember(|loop_state| {
            loop_state.set("origin/current", from);
            loop_state.set("origin/is_looked_up", true);
        })
        .set(move |script| {
            down(&mut script.pg);
            script.control = Some(control(ControlState::ShutDown));
            script.settings.remove_data_directory_on_diverged_timelines = true;
            script.view.history = History::parse(&rows);
            script.local_end = Some(LocalEnd {
                timeline: Timeline(2),
                lsn: Lsn(500),
                was_primary,
                checkpoint_end: Some(Lsn(500)),
            });
            script.source = Ok(SourceHistory {
                in_recovery: false,
                timeline: Timeline(there),
                ends: ends(there),
                checkpoint_timeline: None,
                oldest: None,
                position: None,
                rewind_login_error: None,
            });
        })
        .cycle()
}

/// A member is copied again if its timeline came from one primary and another primary began a timeline of the
/// same number, although the history files agree. The other primary is the leader itself if it is on that
/// timeline, whatever `/history` still says. For an earlier timeline it is the member that `/history` names.
#[test]
fn a_timeline_that_another_one_began() {
    let copied = |came: &CycleOutcome| matches!(came.task, Some(Task::Reinitialize { .. }));
    for (was_primary, from, there, began) in [
        (true, None, 2, "b"),
        (true, None, 2, "a"),
        (false, Some("c"), 2, "b"),
        (false, Some("c"), 2, "c"),
        (false, Some("c"), 3, "b"),
    ] {
        let came = back(was_primary, from, there, began);
        assert!(
            copied(&came) && came.fired(Rule::TimelineHistory),
            "{from:?} {there} {began}: {came:?}"
        );
    }
    for (from, there, began) in [
        (Some("b"), 2, "b"),
        (Some("b"), 2, "c"), // b was promoted besides c, and its row is missing
        (None, 2, "b"),
        (Some("b"), 3, "b"),
        (Some("c"), 3, "gone"),
        (None, 3, "b"),
    ] {
        let came = back(false, from, there, began);
        assert!(!copied(&came), "{from:?} {there} {began}: {came:?}");
    }
}

/// The loop state after a cycle.
fn noted(scene: Scenario) -> LoopState {
    let mut scene = scene;
    scene.cycle();
    scene.loop_state
}

fn streaming(b: (Role, u32), c: (Role, u32)) -> Scenario {
    Scenario::replica().set(move |script| {
        script.pg.server = ServerStatus::Standby(at(2));
        for (member, (role, timeline)) in script.view.members[1..].iter_mut().zip([b, c]) {
            member.data.role = Some(role);
            member.data.timeline = Some(Timeline(timeline));
        }
    })
}

/// The origin of a streamed timeline is the only primary on it. While there is a leader, only the leader counts.
/// The origin does not change once it is noted.
#[test]
fn whose_timeline_a_standby_streams() {
    let (primary, replica) = (Role::Primary, Role::Replica);
    assert_eq!(
        noted(streaming((primary, 2), (replica, 1))).get::<Origin>("origin/current"),
        of(2, "b")
    );
    assert_eq!(
        noted(streaming((primary, 1), (replica, 2))).get::<Origin>("origin/current"),
        None,
        "not there yet"
    );
    // b leads, and its member record is from before its promotion. c's record is that of a primary that is
    // gone.
    assert_eq!(noted(streaming((replica, 1), (primary, 2))).get::<Origin>("origin/current"), None);
    let nobody = streaming((replica, 1), (primary, 2)).set(|script| script.view.leader = None);
    assert_eq!(noted(nobody).get::<Origin>("origin/current"), of(2, "c"));
    let mut scene = streaming((primary, 2), (replica, 2));
    scene.loop_state.set("origin/current", of(2, "c"));
    assert_eq!(noted(scene).get::<Origin>("origin/current"), of(2, "c"), "who was seen first");
    // The upstream was found fit to follow before the standby was on its timeline.
    let mut scene = streaming((replica, 1), (replica, 1));
    scene.loop_state.set("origin/expected", of(2, "b"));
    assert_eq!(noted(scene).get::<Origin>("origin/current"), of(2, "b"));
    let mut scene = Scenario::leader().set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
    });
    scene.loop_state.set("origin/is_just_promoted", true);
    let loop_state = noted(scene);
    assert_eq!(
        (
            loop_state.get::<Origin>("origin/current"),
            loop_state.get::<Option<Timeline>>("origin/promoted_to")
        ),
        (of(2, "a"), Some(Timeline(2)))
    );
    // The same during a DCS outage: the leader's row may never arrive in `/history`.
    let silent = Scenario::leader().set(|script| {
        script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
        script.load = Err(crate::tests::harness::unreachable());
    });
    assert_eq!(noted(silent).get::<Origin>("origin/current"), of(2, "a"));
}

/// If a server on a later timeline can be followed, that timeline will come from it.
#[test]
fn whose_timeline_comes_next() {
    let mut scene = Scenario::replica()
        .remember(|loop_state| loop_state.rewind = RewindState::Check)
        .set(|script| {
            script.pg.server = ServerStatus::Standby(StandbyStatus { streaming: false, ..at(1) });
            script.local_end.as_mut().unwrap().lsn = Lsn(100);
            let source = script.source.as_mut().unwrap();
            (source.timeline, source.ends) = (Timeline(2), ends(2));
        });
    scene.cycle();
    assert_eq!(scene.loop_state.get::<Origin>("origin/expected"), of(2, "b"));
}

/// A standby has its timeline from the member that `/history` names, unless there is a leader on it or on a
/// later one. A dead primary began its timeline itself, unless it had begun the next one.
#[test]
fn whose_timeline_an_agent_finds() {
    let first = |leads_on: Option<u32>| {
        Scenario::replica().set(move |script| {
            script.pg.server = ServerStatus::Standby(StandbyStatus { streaming: false, ..at(2) });
            script.view.history = History::parse(&format!("[{}]", ROW_2.replace("WHO", "c")));
            match leads_on {
                Some(timeline) => script.view.members[1].data.timeline = Some(Timeline(timeline)),
                None => script.view.leader = None,
            }
        })
    };
    let stopped = |state: ControlState| {
        first(None).set(move |script| {
            down(&mut script.pg);
            script.settings.nofailover = true;
            let control = control(state);
            script.control = Some(hathi_model::observation::ControlData {
                checkpoint_timeline: Timeline(2),
                ..control
            });
        })
    };
    let went_on = |scene: Scenario| scene.set(|script| script.next_history = true);
    let copied = |scene: Scenario| {
        scene.set(|script| script.control.as_mut().unwrap().has_backup_label = true)
    };
    for (what, scene, whose) in [
        ("nobody leads", first(None), of(2, "c")),
        ("b leads on an older one", first(Some(1)), of(2, "c")),
        ("b leads on this one", first(Some(2)), None),
        ("b leads on a later one", first(Some(3)), None),
        (
            "not the first look",
            first(None).remember(|loop_state| loop_state.set("origin/is_looked_up", true)),
            None,
        ),
        ("a standby, down", stopped(ControlState::ShutDownInRecovery), of(2, "c")),
        ("a standby, killed", stopped(ControlState::InArchiveRecovery), of(2, "c")),
        ("a primary, down", stopped(ControlState::ShutDown), of(2, "a")),
        ("a primary, killed", stopped(ControlState::InProduction), of(2, "a")),
        ("killed after a promotion", went_on(stopped(ControlState::InProduction)), None),
        ("a copy of a primary", copied(stopped(ControlState::InProduction)), None),
    ] {
        assert_eq!(noted(scene).get::<Origin>("origin/current"), whose, "{what}");
    }
}

/// `/history` may name another member for the timeline to which this leader was promoted. The leader writes
/// its own name there, also after a promotion by hand. A former name of its own stays.
#[test]
fn a_row_with_another_members_name_is_corrected() {
    let leads = |began: Option<u32>, row: &str| {
        let history = History::parse(&format!("[{}]", ROW_2.replace("WHO", row)));
        let mut scene = Scenario::leader().set(move |script| {
            script.pg.server = ServerStatus::Primary { timeline: Timeline(2), lsn: Lsn(1000) };
            script.view.history = history;
        });
        scene.loop_state.set("origin/promoted_to", began.map(Timeline));
        let done = scene.cycle().done;
        done.into_iter().find_map(|it| if let WriteHistory(json) = it { Some(json) } else { None })
    };
    let written = leads(Some(2), "c").expect("corrected");
    assert!(written.contains(r#""a"]"#) && !written.contains(r#""c""#), "{written}");
    for (began, row) in [(None, "b"), (Some(1), "b")] {
        assert!(leads(began, row).is_some(), "{began:?} {row}");
    }
    for (began, row) in [(None, "former"), (Some(1), "former"), (Some(2), "a")] {
        assert_eq!(leads(began, row), None, "{began:?} {row}");
    }
}

/// A standby began its timeline itself, and the cluster continued on another timeline of that number. While
/// there is no leader to copy from, its position counts as one on the timeline before.
#[test]
fn a_standby_knows_that_the_cluster_went_on_without_it() {
    let (_, pg) = Scenario::replica().facts();
    let on = |timeline| Observation { server: ServerStatus::Standby(at(timeline)), ..pg.clone() };
    let view = |began: &str| ClusterView {
        history: History::parse(&format!("[{}]", ROW_2.replace("WHO", began))),
        ..Scenario::replica().view()
    };
    for (what, from, timeline, began, shared) in [
        ("another member's", of(2, "me"), 2, "b", 1),
        ("the cluster's", of(2, "b"), 2, "b", 2),
        ("not known", None, 2, "b", 2),
        ("known of an older one", of(2, "me"), 3, "b", 3),
        ("of a member that is gone", of(2, "me"), 2, "gone", 2),
    ] {
        let mut loop_state = LoopState::default();
        loop_state.set("origin/current", from);
        let abandoned =
            timeline_origin::abandoned_timeline(&loop_state.origin, &view(began), &on(timeline));
        assert_eq!(
            timeline_origin::shared_timeline(Timeline(timeline), abandoned),
            Timeline(shared),
            "{what}"
        );
    }
}

/// A standby that was promoted by hand at the position of the cluster's promotion has the same history file.
#[test]
fn a_twin_that_was_promoted_by_hand_does_not_lead() {
    for (from, began, is_kept) in [("a", "d", true), ("a", "a", false), ("d", "d", false)] {
        // The note of the data shows timeline 1.
        let mut scene =
            Scenario::replica().set(|it| it.view.members[1].data.timeline = Some(Timeline(1)));
        scene.cycle();
        let mut scene = scene
            .remember(|loop_state| {
                loop_state.set("origin/current", of(2, from));
                loop_state.set("origin/is_looked_up", true);
            })
            .set(|script| {
                script.view.leader = None;
                script.view.history = History::parse(&format!("[{}]", ROW_2.replace("WHO", began)));
                script.pg.server =
                    ServerStatus::Standby(StandbyStatus { streaming: false, ..at(2) });
            });
        let came = scene.cycle();
        assert_eq!(scene.loop_state.gate.is_diverged(), is_kept, "{from}, {began}: {came:?}");
    }
}

/// The note does not vouch for a timeline that the data have not reached, as those of a delayed standby.
#[test]
fn the_note_has_the_timeline_of_the_data() {
    let mut scene = Scenario::replica()
        .remember(|loop_state| loop_state.rewind = RewindState::Check)
        .set(|script| {
            script.pg.server = ServerStatus::Standby(StandbyStatus { streaming: false, ..at(1) });
            script.view.members[1].data.timeline = Some(Timeline(2));
            let (timeline, lsn) = (Timeline(1), Lsn(50));
            script.local_end =
                Some(LocalEnd { timeline, lsn, was_primary: false, checkpoint_end: None });
            let source = script.source.as_mut().unwrap();
            (source.timeline, source.ends) = (Timeline(2), ends(2));
        });
    let came = scene.cycle();
    assert_eq!(scene.loop_state.rewind, RewindState::NotNeeded, "{came:?}");
    assert_eq!(scene.loop_state.records.note.unwrap().led_timeline, Some(Timeline(1)));
}

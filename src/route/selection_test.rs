use super::*;

/// The report of a member of the cluster a, b, c.
fn says(name: &str, writes: bool, timeline: u32) -> TrafficDocument {
    let member = |name: &str| ListedMember {
        name: MemberName::from(name),
        host: Some(format!("host-{name}")),
        port: Some(5432),
        api_url: Some(format!("http://host-{name}:8008/patroni")),
    };
    TrafficDocument {
        name: MemberName::from(name),
        scope: "main".to_owned(),
        citus_group: None,
        host: Some(format!("host-{name}")),
        port: Some(5432),
        writes,
        reads: !writes,
        primary_until: None,
        timeline: Some(timeline),
        lag: None,
        switchover: None,
        members: ["a", "b", "c"].map(member).into(),
    }
}

/// What arrives at one moment.
enum Step {
    /// Name, whether it accepts writes, timeline.
    Report(&'static str, bool, u32),
    Confirm(&'static str),
    Nothing,
}

/// What the status must be afterwards.
#[derive(Debug, PartialEq)]
enum Expected {
    Unknown,
    NoPrimary,
    Primary(String),
}

/// Each line is a moment in milliseconds, what arrives, and the status after it.
type Transcript = Vec<(u64, Step, Expected)>;

fn summarize(status: &ClusterStatus) -> Expected {
    match (status.is_known, &status.primary) {
        (false, None) => Expected::Unknown,
        (true, None) => Expected::NoPrimary,
        (true, Some(server)) => Expected::Primary(server.name.to_string()),
        (false, Some(server)) => panic!("{server:?} of an unknown cluster"),
    }
}

#[test]
fn one_server_at_most_gets_writes() {
    use Step::{Confirm, Nothing, Report};
    let primary = |name: &str| Expected::Primary(name.to_owned());
    let (unknown, none) = (|| Expected::Unknown, || Expected::NoPrimary);
    let cases: Vec<(&str, Transcript)> = vec![
        (
            "a switchover, step by step",
            vec![
                (0, Report("b", false, 3), unknown()),
                (1, Report("a", true, 3), primary("a")),
                (2, Report("c", false, 3), primary("a")),
                (3, Report("a", false, 3), none()),
                (200, Report("b", true, 4), primary("b")),
            ],
        ),
        (
            "the old primary is frozen: its last claim is older and on a lower timeline",
            vec![
                (0, Report("b", false, 3), unknown()),
                (0, Report("a", true, 3), primary("a")),
                (5000, Report("b", true, 4), primary("b")),
                (5001, Confirm("a"), primary("b")),
            ],
        ),
        (
            "both claimed before the router came: it cannot know which is the former one",
            vec![
                (0, Report("a", true, 3), primary("a")),
                (0, Report("b", true, 4), none()),
                (1000, Report("a", false, 3), primary("b")),
            ],
        ),
        (
            "the later claim is on the same timeline, or on a lower one",
            vec![
                (0, Report("b", false, 3), unknown()),
                (0, Report("a", true, 3), primary("a")),
                (1, Report("b", true, 3), none()),
                (2, Report("b", true, 2), none()),
                (3, Report("b", true, 4), primary("b")),
                (4, Report("b", true, 0), none()),
            ],
        ),
        (
            "three claims",
            vec![
                (0, Report("b", false, 3), unknown()),
                (0, Report("c", false, 3), unknown()),
                (0, Report("a", true, 3), primary("a")),
                (1, Report("b", true, 4), primary("b")),
                (2, Report("c", true, 4), none()),
                (3, Report("c", true, 5), primary("c")),
            ],
        ),
        (
            "the primary is silent: it counts until its report is too old, then a may lead or not",
            vec![
                (0, Report("a", true, 3), primary("a")),
                (1000, Report("b", false, 3), primary("a")),
                (1000, Report("c", false, 3), primary("a")),
                (REPORT_VALID_MS - 1, Confirm("b"), primary("a")),
                (REPORT_VALID_MS, Confirm("c"), unknown()),
                (REPORT_VALID_MS + 1, Report("b", true, 4), primary("b")),
            ],
        ),
        (
            "the primary stops, and c, which the router does not see, may become the next one",
            vec![
                (0, Report("a", true, 3), primary("a")),
                (0, Report("b", false, 3), primary("a")),
                (1000, Report("a", false, 3), none()),
                (VACANCY_MS, Confirm("a"), none()),
                (VACANCY_MS, Confirm("b"), none()),
                (VACANCY_MS + 999, Nothing, none()),
                (VACANCY_MS + 1000, Nothing, unknown()),
            ],
        ),
        (
            "every member answers, and none leads",
            vec![
                (0, Report("a", false, 3), unknown()),
                (0, Report("b", false, 3), unknown()),
                (0, Report("c", false, 3), none()),
                (REPORT_VALID_MS, Nothing, unknown()),
            ],
        ),
    ];
    for (name, steps) in cases {
        let mut selector = ServerSelector::new(LagLimit::default());
        for (number, (at, step, expected)) in steps.into_iter().enumerate() {
            let now = Millis(1_000_000 + at);
            match step {
                Report(member, writes, timeline) => {
                    selector.record_report(says(member, writes, timeline), now)
                }
                Confirm(member) => selector.confirm_report(&MemberName::from(member), now),
                Nothing => {}
            }
            let Selection { status, next_change_at } = selector.select_servers(now);
            assert_eq!(summarize(&status), expected, "{name}, step {number}: {status:?}");
            assert!(next_change_at.is_none_or(|at| at > now), "{name}, step {number}");
        }
    }
}

/// The caller learns when time alone changes the status.
#[test]
fn the_next_change_has_a_moment() {
    let mut selector = ServerSelector::new(LagLimit::default());
    assert_eq!(selector.select_servers(Millis(5)).next_change_at, None);
    selector.record_report(says("a", true, 3), Millis(10));
    let first = selector.select_servers(Millis(10));
    let at = first.next_change_at.unwrap();
    assert_eq!(selector.select_servers(Millis(at.0 - 1)).status, first.status);
    assert_eq!(summarize(&selector.select_servers(at).status), Expected::Unknown);
}

/// The primary is what it says it is, and
/// the members remain known.
#[test]
fn an_outage_of_the_dcs_changes_nothing() {
    let mut selector = ServerSelector::new(LagLimit::default());
    selector.record_report(says("b", false, 3), Millis(0));
    selector.record_report(says("a", true, 3), Millis(0));
    let before = selector.select_servers(Millis(0)).status;
    for name in ["a", "b"] {
        let report = says(name, name == "a", 3);
        selector.record_report(TrafficDocument { members: Vec::new(), ..report }, Millis(1));
    }
    assert_eq!(selector.select_servers(Millis(1)).status, before);
    assert_eq!(before.members.len(), 3);
    // A member that leaves the cluster is no server any more.
    let mut report = says("a", true, 3);
    report.members.retain(|member| member.name.as_str() != "c");
    selector.record_report(report, Millis(2));
    assert_eq!(selector.select_servers(Millis(2)).status.members.len(), 2);
}

#[test]
fn replicas_leave_and_return_by_their_lag() {
    let mut selector = ServerSelector::new(LagLimit { maximum: 100, return_after_ms: 1000 });
    selector.record_report(says("a", true, 3), Millis(0));
    selector.record_report(says("c", false, 3), Millis(0));
    for (at, lag, expected) in [
        (0, Some(100), "bc"),
        (10, Some(101), "c"),
        (20, Some(100), "c"),
        // An unknown lag decides nothing.
        (30, None, "c"),
        (40, Some(50), "c"),
        (1000, Some(51), "c"),
        (1010, Some(50), "c"),
        (2009, Some(0), "c"),
        (2010, Some(0), "bc"),
        (2020, Some(90), "bc"),
    ] {
        let now = Millis(at);
        selector.record_report(TrafficDocument { lag, ..says("b", false, 3) }, now);
        let replicas = selector.select_servers(now).status.replicas;
        let names: String = replicas.iter().map(|server| server.name.as_str()).collect();
        assert_eq!(names, expected, "at {at}");
    }
    // All lag: old rows are better than none.
    for name in ["b", "c"] {
        selector.record_report(
            TrafficDocument { lag: Some(999), ..says(name, false, 3) },
            Millis(3000),
        );
    }
    assert_eq!(selector.select_servers(Millis(3000)).status.replicas.len(), 2);
    // A standby that is no replica for clients, such as one with the tag noloadbalance.
    selector.record_report(TrafficDocument { reads: false, ..says("c", false, 3) }, Millis(3000));
    assert_eq!(selector.select_servers(Millis(3000)).status.replicas.len(), 1);
}

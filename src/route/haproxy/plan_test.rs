use super::*;
use crate::haproxy::view::Process;

/// Members a, b, c at 10.0.0.1 to 3, and d, which the configuration lacks.
fn member(name: &str) -> Server {
    let number = name.as_bytes()[0] - b'a' + 1;
    Server {
        name: MemberName::from(name),
        host: format!("10.0.0.{number}"),
        port: 5432,
        api_port: Some(8009),
    }
}

fn list(names: &str) -> Vec<Server> {
    names.chars().map(|name| member(&name.to_string())).collect()
}

/// The primary, `-` for none, and the replicas.
fn status(primary: &str, replicas: &str) -> ClusterStatus {
    ClusterStatus {
        is_known: true,
        primary: (primary != "-").then(|| member(primary)),
        replicas: list(replicas),
        members: list("abc"),
        ..ClusterStatus::default()
    }
}

/// Both backends with the servers a, b, c, of which those named are up.
fn view(writes: &str, reads: &str) -> HaproxyView {
    let backend = |backend: &'static str, up: &str| {
        let up = up.to_owned();
        ["a", "b", "c"].map(|name| BackendServer {
            backend: backend.to_owned(),
            name: name.to_owned(),
            address: member(name).host.parse().ok(),
            host: None,
            port: 5432,
            is_up: up.contains(name),
            control: Control::Check,
        })
    };
    let servers = [backend("w", writes), backend("r", reads)].concat();
    HaproxyView { process: Process::default(), servers }
}

fn settings() -> HaproxySettings {
    HaproxySettings { sockets: Vec::new(), writes: Some("w".into()), reads: Some("r".into()) }
}

fn planned(
    view: &HaproxyView,
    now: &ClusterStatus,
    before: Option<&ClusterStatus>,
    phase: Phase,
) -> String {
    let commands = commands(view, &settings(), now, before, phase, &Addresses::default());
    commands.iter().map(Command::to_string).collect::<Vec<_>>().join(", ")
}

/// The servers of the backend for writes that are up, the primary, and what HAProxy is
/// told when the primary is new, right after that, and later.
#[test]
fn one_server_at_most_gets_writes() {
    for (up, primary, new, changing, settled) in [
        ("a", "a", "", "", ""),
        // The order counts: never two at once. If a is up a moment later, another router may know why.
        ("a", "b", "w/a down, w/b up", "", ""),
        ("a", "-", "w/a down", "", ""),
        ("", "b", "w/b up", "w/b up", ""),
        ("", "-", "", "", ""),
        ("ab", "b", "w/a down", "w/a down", "w/a down"),
        ("abc", "c", "w/a down, w/b down", "w/a down, w/b down", "w/a down, w/b down"),
        ("ab", "c", "w/a down, w/b down, w/c up", "w/a down, w/b down", "w/a down, w/b down"),
        ("ab", "-", "w/a down, w/b down", "w/a down, w/b down", "w/a down, w/b down"),
    ] {
        let (view, now) = (view(up, ""), status(primary, ""));
        let unknown = ClusterStatus { is_known: false, ..now.clone() };
        for (phase, expected) in
            [(Phase::New, new), (Phase::Changing, changing), (Phase::Settled, settled)]
        {
            assert_eq!(planned(&view, &now, None, phase), expected, "{up}, {primary}, {phase:?}");
            assert_eq!(planned(&view, &unknown, None, phase), "", "{up}, {primary}, {phase:?}");
        }
    }
}

#[test]
fn a_member_that_is_gone_loses_its_sessions_in_each_backend() {
    let (view, gone) = (view("a", "c"), MemberName::from("b"));
    let commands = commands_for_gone(&view, &[&gone], &list("abc"), &Addresses::default());
    let commands = Vec::from_iter(commands.iter().map(Command::to_string));
    assert_eq!(commands, ["w/b down", "r/b down"]);
}

#[test]
fn commands_are_haproxys() {
    let commands = commands(
        &view("a", "b"),
        &settings(),
        &status("b", "c"),
        Some(&status("a", "b")),
        Phase::New,
        &Addresses::default(),
    );
    let lines: Vec<String> = commands.iter().flat_map(Command::lines).collect();
    let expected = [
        "set server w/a health down",
        "shutdown sessions server w/a",
        "set server w/b health up",
        // HAProxy's own check takes b out.
        "set server r/c health up",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_new_replica_gets_readers_at_once() {
    for (up, before, now, expected) in [
        ("bc", Some("bc"), "bc", ""),
        ("b", Some("bc"), "bc", ""),
        ("bc", Some("bc"), "b", ""),
        ("b", Some("b"), "bc", "r/c up"),
        ("abc", None, "b", ""),
        ("", None, "bc", ""),
    ] {
        let before = before.map(|replicas| status("a", replicas));
        let actual = planned(&view("a", up), &status("a", now), before.as_ref(), Phase::Settled);
        assert_eq!(actual, expected, "{up}, {now}");
    }
}

#[test]
fn what_belongs_to_the_operator_stays() {
    let mut view = view("a", "b");
    for server in &mut view.servers {
        server.control = Control::Other;
    }
    let before = status("a", "b");
    assert_eq!(planned(&view, &status("b", "c"), Some(&before), Phase::New), "");
}

#[test]
fn members_come_and_go() {
    let mut view = view("a", "bc");
    let spare = |name: &str| BackendServer {
        backend: "r".to_owned(),
        name: name.to_owned(),
        address: None,
        host: None,
        port: 5432,
        is_up: false,
        control: Control::Spare,
    };
    view.servers.extend([spare("spare1"), spare("spare2")]);
    let mut now = status("a", "bc");
    assert_eq!(planned(&view, &now, None, Phase::Settled), "");
    now.members = list("abcd");
    let lacking = |primary: &str| {
        let now = ClusterStatus { members: list("abcd"), ..status(primary, "") };
        primary_without_server(&view, &settings(), &now, &Addresses::default())
            .map(|server| server.name.clone())
    };
    assert_eq!((lacking("a"), lacking("d")), (None, Some(MemberName::from("d"))));
    assert_eq!(planned(&view, &now, None, Phase::Settled), "r/spare1 is d (10.0.0.4 port 5432)");
    let lend = commands(&view, &settings(), &now, None, Phase::Settled, &Addresses::default());
    let expected = [
        "set server r/spare1 addr 10.0.0.4 port 5432",
        "set server r/spare1 check-port 8009",
        "set server r/spare1 state ready",
        "set server r/spare1 health down",
    ];
    assert_eq!(lend[0].lines(), expected);

    let lent = &mut view.servers[6];
    (lent.control, lent.address, lent.is_up) =
        (Control::AssignedSpare, "10.0.0.4".parse().ok(), true);
    assert_eq!(planned(&view, &now, None, Phase::Settled), "");
    now.members = list("abc");
    assert_eq!(planned(&view, &now, None, Phase::Settled), "", "it still serves clients");
    view.servers[6].is_up = false;
    assert_eq!(planned(&view, &now, None, Phase::Settled), "r/spare1 is spare again");
}

#[test]
fn servers_are_found_by_address_name_or_machine() {
    let server = |name: &str, address: Option<&str>, host: Option<&str>, port| BackendServer {
        backend: "w".to_owned(),
        name: name.to_owned(),
        address: address.and_then(|address| address.parse().ok()),
        host: host.map(str::to_owned),
        port,
        is_up: false,
        control: Control::Check,
    };
    let named = |name: &str, host: &str, port| Server {
        api_port: None,
        name: MemberName::from(name),
        host: host.to_owned(),
        port,
    };
    let members = [
        named("a", "10.0.0.1", 5432),
        named("b", "10.0.0.2", 5432),
        named("c d", "db3.example", 5432),
        named("e", "10.0.0.5", 5432),
        named("f", "10.0.0.5", 5433),
    ];
    for (server, expected) in [
        (server("x", Some("10.0.0.1"), None, 5432), Some("a")),
        // The address counts more than the name.
        (server("a", Some("10.0.0.2"), None, 5432), Some("b")),
        (server("x", None, Some("db3.example"), 5432), Some("c d")),
        (server("c_d", Some("192.0.2.3"), None, 5432), Some("c d")),
        // A pooler beside PostgreSQL.
        (server("x", Some("10.0.0.1"), None, 6432), Some("a")),
        (server("x", Some("10.0.0.5"), None, 6432), None),
        (server("x", Some("10.0.0.5"), None, 5433), Some("f")),
        (server("x", Some("192.0.2.3"), None, 5432), None),
    ] {
        let member = member_of(&server, &members, &Addresses::default());
        assert_eq!(member.map(MemberName::as_str), expected, "{server:?}");
    }
}

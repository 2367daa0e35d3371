//! The client of operators' tools: it reaches the store through any member, and disturbs none.

use super::{Group, scope, soon, undisturbed, until};
use crate::client::{ClientConfig, connect};
use crate::client_requests::{self, CLIENT, ClientRequest, ClientResponse};
use crate::rpc::{self, Caller, PeerRequest, RequestFrame};
use crate::state_machine::{Command, Condition, Reply, RequestId, StateOperation};
use crate::wire;
use futures::StreamExt;
use futures::stream::BoxStream;
use hathi_dcs::conformance::WAIT_TIMEOUT_MS;
use hathi_dcs::{
    Change, Dcs, DcsError, Deadline, Expect, Failsafe, Freshness, MemberData, Scope, Status,
    Timing, boottime,
};
use serde_json::{Map, Value};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const TIMING: Timing = Timing { ttl: 15, loop_wait: 1, retry_timeout: 3 };

fn tool(addrs: &[&String], password: &str) -> Arc<dyn Dcs> {
    let addrs = addrs.iter().map(|addr| (*addr).clone()).collect();
    let config = ClientConfig { addrs, credentials: super::passwords(&[password]), socket: None };
    connect(config, scope()).expect("an address")
}

fn caller() -> Caller {
    super::caller_with(&scope().prefix(), CLIENT, &super::passwords(&["geheim"]))
}

fn config(ttl: u64) -> Map<String, Value> {
    [("ttl".to_owned(), Value::from(ttl))].into_iter().collect()
}

/// Returns the line of an error, after a check of its kind.
fn refused<T: std::fmt::Debug>(answer: Result<T, DcsError>) -> String {
    match answer {
        Err(error @ DcsError::Refused { .. }) => error.to_string(),
        other => panic!("not refused: {other:?}"),
    }
}

fn unreachable<T: std::fmt::Debug>(answer: Result<T, DcsError>) -> String {
    match answer {
        Err(error @ DcsError::Unreachable { .. }) => error.to_string(),
        other => panic!("not unreachable: {other:?}"),
    }
}

/// Through the address of one follower alone, a client sees what members wrote at once, its writes wake the
/// members, and it leaves no lease, no voter and no election behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_follower_is_enough() {
    undisturbed(one_follower_suffices).await;
}

async fn one_follower_suffices() -> bool {
    let group = Group::start(3).await;
    let (leader, follower) = (group.leader().await, group.follower().await);
    let (term, voters) = (group.term(leader), group.node(leader).other_voters());
    let a = group.store(leader, "a", TIMING);
    a.acquire_leader(soon()).await.expect("a free lock");
    a.write_member(&MemberData::default(), soon()).await.expect("up");
    let first = a.write_config(&config(20), Expect::Absent, soon()).await.expect("absent");

    let tool = tool(&[&group.addrs[follower]], "geheim");
    let view = tool.load(Freshness::Latest, soon()).await.expect("a healthy store");
    assert_eq!(view, a.load(Freshness::Latest, soon()).await.expect("a healthy store"));
    assert_eq!((view.leader_name(), view.members.len()), (Some(&"a".into()), 1));

    let mut wakes = a.watch();
    let second = tool.write_config(&config(30), Expect::Version(first), soon()).await;
    let second = second.expect("the version that was read");
    assert_eq!(next(&mut wakes).await, Some(Change::Config));
    let stale = tool.write_config(&config(40), Expect::Version(first), soon()).await;
    assert!(matches!(stale, Err(DcsError::Conflict { .. })), "{stale:?}");
    let stored = a.load(Freshness::Latest, soon()).await.expect("up").config.expect("written");
    assert_eq!((stored.value, stored.version), (config(30).into(), second));

    tool.delete_cluster(soon()).await.expect("a healthy store");
    let copy = || group.node(leader).state.copy().machine.clone();
    assert_eq!(Vec::from_iter(copy().keys.into_keys()), ["roster"]);
    assert_eq!(copy().leases.len(), 1, "only that of the member a");
    assert_eq!(group.node(leader).other_voters(), voters);
    (group.leader_now(), group.term(leader)) == (Some(leader), term)
}

/// What only an agent does is refused with a sentence, before anything is sent.
#[tokio::test]
async fn a_tool_is_no_agent() {
    let tool = tool(&[&"127.0.0.1:1".to_owned()], "geheim");
    let by = soon();
    for answer in [
        tool.acquire_leader(by).await,
        tool.take_leader(by).await,
        tool.renew_leader(by).await,
        tool.release_leader(None, by).await,
        tool.write_member(&MemberData::default(), by).await,
        tool.write_status(&Status::default(), Expect::Anything, by).await,
        tool.write_failsafe(&Failsafe::default(), by).await,
    ] {
        let Err(error @ DcsError::NotRetriable { .. }) = answer else { panic!("{answer:?}") };
        assert!(error.to_string().contains("only an agent writes"), "{error}");
    }
    assert_eq!(tool.kind(), "raft");
}

/// A dead and a frozen member cost little time, in whatever order they are named.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_or_frozen_member_costs_little() {
    let group = Group::start(3).await;
    let frozen = group.leader().await;
    let other = (frozen + 1) % 3;
    let store = group.store(other, "a", TIMING);
    store.write_config(&config(20), Expect::Absent, soon()).await.expect("absent");
    group.pause(frozen).await;
    until("another leader", || group.leader_now()).await;
    let dead = "127.0.0.1:1".to_owned();
    let tool = tool(&[&dead, &group.addrs[frozen], &group.addrs[other]], "geheim");
    for _ in 0..3 {
        // A tool that gave the frozen member a share of so much time would outlast the test.
        let read = tool.load(Freshness::Latest, Deadline::in_ms(100 * WAIT_TIMEOUT_MS));
        let read = tokio::time::timeout(Duration::from_millis(WAIT_TIMEOUT_MS), read).await;
        let view = read.expect("the frozen member is left").expect("two of three");
        assert_eq!(view.config.map(|stored| stored.value), Some(config(20).into()));
    }
    tool.write_config(&config(30), Expect::Anything, soon()).await.expect("two of three");
}

/// A command that arrives again, through another member, is applied once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_is_one_write() {
    let group = Group::start(3).await;
    let put = |number| {
        let op = StateOperation::Put {
            key: "/c/sync".into(),
            value: "{}".into(),
            cond: Condition::Absent,
            lease: None,
        };
        ClientRequest::Write(Command { id: RequestId(7, number), op })
    };
    let write = |n: usize, number| {
        let (addr, request) = (group.addrs[n].clone(), put(number));
        async move {
            let by = soon();
            loop {
                match client_requests::request(&addr, &caller(), &request).await {
                    Ok(ClientResponse::Written(reply)) => break reply,
                    // A member that has not reached the new leader yet. The client repeats the command, too.
                    Ok(ClientResponse::No(_)) if !by.left().is_zero() => {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    answer => panic!("{answer:?}"),
                }
            }
        }
    };
    let first = write(0, 1).await;
    assert!(matches!(first, Reply::Done(_)), "{first:?}");
    assert_eq!(write(1, 1).await, first, "the same command");
    assert_eq!(write(2, 2).await, Reply::Refused, "another command");
}

/// A client that sends what members send is not obeyed, and the end of its connection is not the end of a
/// member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_no_member() {
    undisturbed(a_client_moves_no_leader).await;
}

async fn a_client_moves_no_leader() -> bool {
    let group = Group::start(3).await;
    let (leader, follower) = (group.leader().await, group.follower().await);
    let term = group.term(leader);
    let mut conn = rpc::connect(&group.addrs[follower], &caller()).await.expect("the password");
    conn.send(&RequestFrame { id: 1, ask: PeerRequest::TakeOver, envelope: super::OUTSIDER })
        .await
        .expect("open");
    let answer = conn.recv::<ClientResponse>().await.expect("an answer");
    assert!(matches!(&answer, ClientResponse::Never(why) if why.contains("update")), "{answer:?}");
    assert!(conn.recv::<ClientResponse>().await.is_err(), "one request for each connection");
    let kept = (group.leader_now(), group.term(leader)) == (Some(leader), term);
    kept && !group.node(follower).heartbeat.lock().broken
}

/// One who knows the password gets in while silent connections hold all places of strangers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_keep_nobody_out() {
    let group = Group::start(1).await;
    let mut silent = Vec::new();
    for _ in 0..3 * crate::serve::MAX_HANDSHAKES {
        silent.push(tokio::net::TcpStream::connect(&group.addrs[0]).await.expect("it listens"));
    }
    // A place that is only given back at the end of a handshake's time would come too late.
    rpc::connect(&group.addrs[0], &caller()).await.expect("the password");
    // It was accepted after all of them, so the oldest have been evicted, long before their time is over.
    let mut byte = [0];
    let end = tokio::time::timeout(wire::HANDSHAKE_TIMEOUT / 2, silent[0].read(&mut byte)).await;
    assert!(matches!(end, Ok(Ok(0) | Err(_))), "{end:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let group = Group::start(1).await;
    let dir = group.node(0).data.path.clone();
    for (path, mode) in [(dir.join("log"), 0o600), (dir.join("vote"), 0o600)] {
        assert_eq!(
            path.metadata().expect("a file").permissions().mode() & 0o777,
            mode,
            "{}",
            path.display()
        );
    }
    let new = dir.join("new");
    drop(crate::disk::DataDir::open(&new).expect("a directory"));
    assert_eq!(new.metadata().expect("a directory").permissions().mode() & 0o777, 0o700);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_user_of_a_member_needs_no_credential_on_its_socket() {
    let group = Group::start(2).await;
    let read = async |socket_of: usize, password: &str| {
        let socket = Some(crate::local_socket::path(&group.node(socket_of).data.path));
        let (addrs, credentials) = (vec![group.addrs[0].clone()], super::passwords(&[password]));
        let client = connect(ClientConfig { addrs, credentials, socket }, scope());
        client.expect("an address").load(Freshness::Latest, Deadline::in_ms(120_000)).await
    };
    read(0, "falsch").await.expect("an answer through the socket");
    // The socket of another member leaves only the network.
    refused(read(1, "falsch").await);
    read(1, "geheim").await.expect("an answer through the network");
}

/// Each mistake of an operator is one clear line, and does not take all the time there is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_mistake_is_one_line() {
    let group = Group::start(1).await;
    let (own, dead) = (&group.addrs[0], &"127.0.0.1:1".to_owned());
    let long = || Deadline::in_ms(120_000);
    let began = boottime();

    let line = refused(tool(&[dead, own], "falsch").load(Freshness::Latest, long()).await);
    assert!(line.contains(own.as_str()) && line.contains("another raft.password"), "{line}");

    let addrs = ClientConfig {
        addrs: vec![own.clone()],
        credentials: super::passwords(&["geheim"]),
        socket: None,
    };
    let other = connect(addrs, Scope::new("service", "x")).expect("an address");
    let line = refused(other.delete_cluster(long()).await);
    assert!(line.contains("its cluster is not \"/service/x/\""), "{line}");

    let foreign = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = foreign.local_addr().expect("bound").to_string();
    let answering = hathi_tasks::spawn(async move {
        let (mut stream, _) = foreign.accept().await.expect("a client");
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("sent");
    });
    let line = unreachable(tool(&[&addr], "geheim").load(Freshness::Latest, long()).await);
    assert!(line.contains(&addr) && line.contains("another protocol"), "{line}");
    answering.await.expect("done");

    let taken = boottime().since(began);
    assert!(taken < 60_000, "{taken} ms of 120000 for each");
    let line =
        unreachable(tool(&[dead], "geheim").load(Freshness::Latest, Deadline::in_ms(500)).await);
    assert!(line.contains("127.0.0.1:1: Connection refused"), "{line}");
}

/// Without a leader the call ends by its deadline, and says so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_that_is_said() {
    let group = Group::of(3, 1).await;
    let tool = tool(&[&group.addrs[0]], "geheim");
    let began = boottime();
    let line = unreachable(tool.load(Freshness::Latest, Deadline::in_ms(1_000)).await);
    assert!(line.contains("starts when all members are running; missing: 127"), "{line}");
    unreachable(tool.write_config(&config(20), Expect::Anything, Deadline::in_ms(1_000)).await);
    let taken = boottime().since(began);
    assert!((2_000..20_000).contains(&taken), "{taken} ms");
}

async fn next(wakes: &mut BoxStream<'static, Change>) -> Option<Change> {
    let limit = Duration::from_millis(WAIT_TIMEOUT_MS);
    tokio::time::timeout(limit, wakes.next()).await.expect("in time")
}

/// A watch shows a change, and goes on after an outage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_shows_changes() {
    let group = Group::start(1).await;
    let store = group.store(0, "a", TIMING);
    let tool = tool(&[&group.addrs[0]], "geheim");
    let mut wakes = tool.watch();
    assert_eq!(next(&mut wakes).await, Some(Change::Everything), "it has begun");
    store.write_config(&config(20), Expect::Absent, soon()).await.expect("absent");
    assert_eq!(next(&mut wakes).await, Some(Change::Config));
    group.kill(0).await;
    group.revive(0);
    store.write_history(&Default::default(), soon()).await.expect("up again");
    let after = next(&mut wakes).await;
    // After a longer outage it cannot know what changed.
    assert!(matches!(after, Some(Change::History | Change::Everything)), "{after:?}");
}

/// A cluster with more data than fits into one frame is read whole.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_cluster_is_read_whole() {
    let group = Group::start(1).await;
    for n in 0..4 {
        let op = StateOperation::Put {
            key: format!("/c/members/m{n}"),
            value: format!("{{\"state\":\"{}\"}}", "x".repeat(700 << 10)),
            cond: Condition::Any,
            lease: None,
        };
        let work = group.threads[0]
            .call(soon(), |node, why| async move { node.write(op, soon(), &why).await });
        work.await.expect("a healthy store");
    }
    let view =
        tool(&[&group.addrs[0]], "geheim").load(Freshness::Latest, soon()).await.expect("up");
    let names: Vec<_> = view.members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["m0", "m1", "m2", "m3"]);
}

//! Age of the answers about PostgreSQL, and the requests that wait for a new observation.

use super::events::EventClient;
use super::{Served, observation, primary, replica, standby};
use crate::{AgentCommand, Snapshot};
use hathi_dcs::{Lsn, Role, Timeline, boottime};
use hathi_model::command::OperatorReply;
use hathi_model::observation::{Observation, ServerStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// After an idle period `/patroni` answers with a new observation, and simultaneous requests share one.
#[tokio::test]
async fn patroni_is_fresh_and_shared() {
    let mut served =
        Served::new(Snapshot { observed_at: boottime().minus(5000), ..primary() }).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let observations = hathi_tasks::spawn(async move {
        let mut observations = 0;
        while let Some(command) = commands.recv().await {
            let AgentCommand::FreshStatus { reply } = command else { panic!("{command:?}") };
            observations += 1;
            // Long enough for all requests to arrive.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let fresh: Observation = observation(Role::Replica, ServerStatus::Standby(standby()));
            let _ = reply.send(fresh);
        }
        observations
    });
    // If the machine stalls for longer than the limit of an observation, the old state is returned. Then the
    // requests are repeated.
    let mut rounds = 0;
    loop {
        rounds += 1;
        let asking = (0..10).map(|_| served.get("/patroni"));
        let replies = hathi_tasks::join_all(asking).await;
        assert!(replies.iter().all(|reply| reply.status == 200));
        if replies.iter().all(|reply| reply.json()["role"] == "replica") {
            break;
        }
        assert!(rounds < 20, "no look arrives");
    }
    assert_eq!(served.get("/").await.json()["role"], "replica", "the checks know it, too");
    // A snapshot that is published later replaces the observation.
    let newer = Snapshot { observed_at: boottime().plus(1), ..primary() };
    served.snapshots.send_replace(Arc::new(newer));
    assert_eq!(served.get("/").await.json()["role"], "primary");
    served.stop();
    (&mut served.running).await.expect("the server ends");
    drop(served);
    let observations =
        tokio::time::timeout(super::WAIT_LIMIT, observations).await.expect("ends").expect("looks");
    assert!(
        observations <= 3 * rounds,
        "{observations} looks for ten askers at once, {rounds} times"
    );
}

/// An observation that a health check started in the background, and for which no request waited, is not used for a
/// member's later request.
#[tokio::test]
async fn a_finished_observation_is_not_reused_as_a_new_one() {
    let mut served =
        Served::new(Snapshot { observed_at: boottime().minus(5000), ..replica() }).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    assert_eq!(served.get("/replica").await.status, 200);
    let Some(AgentCommand::FreshStatus { reply }) = commands.recv().await else {
        panic!("a look is asked for")
    };
    let background = observation(Role::Demoted, ServerStatus::Down);
    reply.send(background).expect("it waits");
    // The observation is complete once a check shows its result.
    while served.get("/").await.json()["role"] != "demoted" {}
    let asking = async {
        tokio::join!(served.ask("GET", "/patroni", OUR_MEMBER, b""), async {
            let Some(AgentCommand::FreshStatus { reply }) = commands.recv().await else {
                panic!("no look")
            };
            reply.send(primary().postgres).expect("it waits");
        })
    };
    let (reply, ()) = tokio::time::timeout(super::WAIT_LIMIT, asking).await.expect("a new look");
    assert_eq!(reply.json()["role"], "primary");
}

const OUR_MEMBER: &str = "User-Agent: hathi/0.1.0\r\n";
const THEIR_MEMBER: &str = "User-Agent: Patroni/4.1.6 Python/3.11.2 Linux\r\n";

/// A member decides by the answer. So it does not get a state from before its request, not even from an observation
/// that was running at that moment.
#[tokio::test]
async fn a_running_observation_is_not_fresh_enough_for_a_member() {
    for member in [OUR_MEMBER, THEIR_MEMBER] {
        let mut served =
            Served::new(Snapshot { observed_at: boottime().minus(5000), ..replica() }).await;
        let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
        let mut next_request = async || match commands.recv().await {
            Some(AgentCommand::FreshStatus { reply }) => reply,
            other => panic!("{other:?}"),
        };
        let mut first = served.connect().await;
        let mut second = served.connect().await;
        let asking = async {
            tokio::join!(first.ask("GET", "/patroni", "", b""), async {
                let before = next_request().await;
                tokio::join!(second.ask("GET", "/patroni", member, b""), async {
                    // One thread serves all connections: it has read the member's request long before the
                    // last of these is answered.
                    for _ in 0..20 {
                        assert_eq!(served.get("/liveness").await.status, 200);
                    }
                    before.send(replica().postgres).expect("somebody waits");
                    next_request().await.send(primary().postgres).expect("somebody waits");
                })
                .0
            })
        };
        let (anybody, member) =
            tokio::time::timeout(super::WAIT_LIMIT, asking).await.expect("two looks");
        assert_eq!(anybody.expect("an answer").json()["role"], "replica");
        assert_eq!(member.expect("an answer").json()["role"], "primary");
    }
}

/// An agent that counts its observations, and carries out every command.
fn counting_agent(served: &mut Served) -> (Arc<AtomicU64>, JoinHandle<()>) {
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    let observations = Arc::new(AtomicU64::new(0));
    let counted = observations.clone();
    let agent = hathi_tasks::spawn(async move {
        while let Some(command) = commands.recv().await {
            match command {
                AgentCommand::FreshStatus { reply } => {
                    let seen = Lsn(counted.fetch_add(1, Ordering::Relaxed) + 2000);
                    let server = ServerStatus::Primary { timeline: Timeline(1), lsn: seen };
                    let _ = reply.send(observation(Role::Primary, server));
                }
                AgentCommand::Member { reply, .. } => {
                    let _ = reply.send(OperatorReply::new(200, "restarted successfully"));
                }
                other => panic!("{other:?}"),
            }
        }
    });
    (observations, agent)
}

/// Any number of requests for `/patroni` costs PostgreSQL only some observations a second.
#[tokio::test]
async fn observations_do_not_grow_with_the_requests() {
    let mut served = Served::new(primary()).await;
    let (observations, _agent) = counting_agent(&mut served);
    let began = Instant::now();
    let mut talk = served.connect().await;
    for _ in 0..1000 {
        assert_eq!(talk.ask("GET", "/patroni", "", b"").await.expect("an answer").status, 200);
    }
    let (observations, most) =
        (observations.load(Ordering::Relaxed), began.elapsed().as_millis() / 20 + 2);
    assert!(u128::from(observations) <= most, "{observations} looks in {:?}", began.elapsed());
}

/// After a command, its client sees the effect in `/patroni`, however many requests there are at that moment.
#[tokio::test]
async fn the_effect_of_a_command_is_shown_at_once() {
    let mut served = Served::new(primary()).await;
    let (observations, _agent) = counting_agent(&mut served);
    let mut talk = served.connect().await;
    for _ in 0..100 {
        let _ = talk.ask("GET", "/patroni", "", b"").await.expect("an answer");
        assert_eq!(served.send("POST", "/restart", "{}").await.status, 200);
        let before = observations.load(Ordering::Relaxed);
        let document = talk.ask("GET", "/patroni", "", b"").await.expect("an answer").json();
        // The n-th observation has the position 2000 + n, counted from 0.
        let shown = document["xlog"]["location"].as_u64().expect("a position");
        assert!(shown >= 2000 + before, "{shown} after {before} looks");
    }
}

/// A change that the agent published is in the next answer of `/patroni`.
#[tokio::test]
async fn published_changes_are_shown_at_once() {
    let served = Served::new(primary()).await;
    let mut talk = served.connect().await;
    let mut document =
        async || talk.ask("GET", "/patroni", "", b"").await.expect("an answer").json();
    assert_eq!(document().await["xlog"]["location"], 1000);
    let mut noticed = primary();
    noticed.postgres = observation(Role::Primary, ServerStatus::Down);
    served.snapshots.send_replace(Arc::new(noticed));
    assert!(document().await["xlog"].is_null(), "from before the postmaster's end");
}

/// Once a request has waited for a PostgreSQL that does not answer, later requests do not wait for the observations
/// that check it again. With one deadline each they would take minutes.
#[tokio::test]
async fn only_the_first_request_waits_for_a_silent_postgresql() {
    let mut frozen = primary();
    frozen.postgres =
        observation(Role::Primary, ServerStatus::Unresponsive("no answer".to_owned()));
    let served = Served::new(frozen.clone()).await;
    let mut talk = served.connect().await;
    // One deadline for each would be 280 s.
    let requests = async {
        for _ in 0..400 {
            // The agent's last observation is too old for a PostgreSQL that answers.
            let observed_at = boottime().minus(100);
            served.snapshots.send_replace(Arc::new(Snapshot { observed_at, ..frozen.clone() }));
            let document = talk.ask("GET", "/patroni", "", b"").await.expect("an answer").json();
            assert_eq!(document["state"], "unknown");
        }
    };
    let answered = tokio::time::timeout(super::WAIT_LIMIT, requests).await;
    answered.expect("no request waits for the observation of another");
}

/// A server that fails only the observations on request is judged by its last answer.
#[tokio::test]
async fn a_slow_query_changes_no_health_check() {
    let then = |mut snapshot: Snapshot, seen: Observation| {
        snapshot.set_postgres(&seen, boottime());
        snapshot
    };
    // As the agent makes it: without details, and with the role that the last cycle knew.
    let failed = |role| Observation {
        is_primary: role == Role::Primary,
        ..observation(role, ServerStatus::Unresponsive("no answer in time".to_owned()))
    };
    let slow = |snapshot| then(snapshot, failed(Role::Replica));
    let slow_and = |change: fn(&mut Snapshot)| {
        let mut snapshot = slow(replica());
        change(&mut snapshot);
        snapshot
    };
    let promoted = observation(Role::Replica, primary().postgres.server);
    let mut lagging = replica().postgres;
    lagging.details.as_mut().expect("details").latest_end_lsn = Some(Lsn(5_000_000));
    let out = [503; 5];
    for (case, snapshot, expected) in [
        ("a primary", then(primary(), failed(Role::Primary)), [200, 503, 200, 503, 200]),
        ("a standby", slow(replica()), [200; 5]),
        ("twice", slow(slow(replica())), [200; 5]),
        ("it lags", slow(then(replica(), lagging)), [200, 200, 200, 503, 503]),
        ("it was promoted by hand", slow(then(replica(), promoted)), out),
        ("the agent has promoted it", then(replica(), failed(Role::Primary)), out),
        ("a cycle failed too", slow_and(|it| it.status_mut().postgres = it.postgres.clone()), out),
        ("it ignores logins", slow_and(|it| it.postgres.hang.ignores_logins = true), out),
        ("it refuses sessions", slow_and(|it| it.postgres.refuses_sessions = true), out),
        ("it was restarted", slow_and(|it| it.postgres.state_since = boottime()), out),
        (
            "it has ended",
            then(slow(replica()), observation(Role::Replica, ServerStatus::Down)),
            out,
        ),
    ] {
        let served = Served::new(snapshot).await;
        let mut codes = Vec::new();
        for path in ["/health", "/replica", "/read-only", "/replica?lag=1MB", "/readiness"] {
            codes.push(served.get(path).await.status);
        }
        assert_eq!(codes, expected, "{case}");
        let mut router = EventClient::asks(&served, "/events?select=traffic", "").await;
        assert_eq!(router.hears_event("traffic").await["reads"], expected[1] == 200, "{case}");
        // A member in an election must not take an old position for a new one.
        assert_eq!(served.get("/patroni").await.json()["state"], "unknown", "{case}");
    }
}

/// An observation from before PostgreSQL's death that is published afterwards is ignored.
#[test]
fn an_older_observation_is_not_shown_again() {
    let mut snapshot = primary();
    let (dead, now) = (observation(Role::Primary, ServerStatus::Down), boottime());
    snapshot.set_postgres(&dead, now);
    snapshot.set_postgres(&primary().postgres, now.minus(1));
    assert_eq!(snapshot.postgres.server, ServerStatus::Down);
    snapshot.set_postgres(&primary().postgres, now);
    assert_ne!(snapshot.postgres.server, ServerStatus::Down);
}

/// PostgreSQL does not answer, but `/patroni` answers within its deadline, and health checks do not wait at all.
#[tokio::test]
async fn a_silent_postgresql_delays_no_other_request() {
    let old = Snapshot { observed_at: boottime().minus(5000), ..primary() };
    let served = Served::new(old).await;
    let mut talk = served.connect().await;
    // Checks that waited for an observation would take 280 s.
    let checks = async {
        for _ in 0..400 {
            assert_eq!(talk.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
        }
    };
    let answered = tokio::time::timeout(super::WAIT_LIMIT, checks).await;
    answered.expect("no health check waits for PostgreSQL");
    assert_eq!(served.get("/patroni").await.status, 200);
}

/// Patroni passes over a member with the tag `nofailover` even if it is a primary, and does not count its vote.
#[tokio::test]
async fn only_patroni_is_told_that_a_standby_will_not_lead() {
    use hathi_model::peers::Standing::{Absent, Candidate, Voter};
    for (snapshot, standing, client, expected) in [
        (replica(), Absent, THEIR_MEMBER, "true 5"),
        (replica(), Voter, THEIR_MEMBER, "null 1"),
        (replica(), Candidate, THEIR_MEMBER, "null 5"),
        (primary(), Absent, THEIR_MEMBER, "null 5"),
        (replica(), Absent, OUR_MEMBER, "null 5"),
    ] {
        let observation = snapshot.postgres.clone();
        let snapshot = snapshot.with_status(|it| it.standing = standing).with_settings(|it| {
            it.failover_priority = 5;
            it.tags.insert("failover_priority".into(), 5.into());
        });
        let mut served = Served::new(snapshot).await;
        let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
        let (reply, ()) = tokio::join!(served.ask("GET", "/patroni", client, b""), async {
            let Some(AgentCommand::FreshStatus { reply }) = commands.recv().await else {
                panic!("no look")
            };
            reply.send(observation).expect("it waits");
        });
        let tags = &reply.json()["tags"];
        let shown = format!("{} {}", tags["nofailover"], tags["failover_priority"]);
        assert_eq!(shown, expected, "{standing:?} for {client}");
    }
}

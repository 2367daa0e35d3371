//! Watches the floating address, which the router of this machine holds while this member is the primary.
//!
//! ```text
//!  interfaces ─────────────────────► is it held? ──► member record
//!  router's socket, snapshot, view ──────┴─────────► problem `floating_address`
//! ```
//! The agent never changes an address. A standby that could not hold it comes last as a successor, and a primary hands
//! over, so a false report of the router can change who leads, but not whether a member does.

use super::{Check, Delay, Outcome, Parts, Schedule, client_connections};
use futures::FutureExt;
use hathi_api::Snapshot;
use hathi_api::routes::health::serves_writes;
use hathi_dcs::{Millis, Unfit, boottime};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_pgclient::ping::probe_port;
use hathi_process::interfaces;
use hathi_rest::floating_address::{RouterStatus, socket_name};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const KIND: ProblemKind = ProblemKind::FloatingAddress;
/// Time between two looks at the interfaces, and between two attempts to reach the router. An address that expires
/// causes no line of a router that hangs.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time in milliseconds for which a fault must last. A start, a restart of the router and a switchover take less.
const GRACE_MS: u64 = 10_000;
/// Time in milliseconds for which a connection through the address counts. PostgreSQL starts a process for each one.
const RECONNECT_MS: u64 = 300_000;
/// Limits for the other end of the socket, which can be any local process: the bytes of a line, and the time between
/// two.
const LINE_LIMIT: u64 = 1_024;
const LINE_INTERVAL: Duration = Duration::from_millis(20);

/// The check of the configured address, the router's last status, and the tasks that follow it and the clients.
#[derive(Default)]
pub(super) struct FloatingAddress(
    Option<(AddressCheck, watch::Receiver<Option<RouterStatus>>, JoinSet<()>)>,
);

impl Check for FloatingAddress {
    const NAME: &'static str = "floating_address";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let configured = snapshot.settings.floating_address;
        if self.0.take_if(|(check, ..)| Some(check.address) != configured).is_some() {
            publish(parts, snapshot, false, false);
        }
        let Some(address) = configured else { return Schedule::Off };
        self.0.get_or_insert_with(|| {
            let ((sender, router), mut tasks) = (watch::channel(None), JoinSet::new());
            tasks.spawn(async move { follow_router(address, &sender).await });
            let (peers, snapshots) = (parts.peers.clone(), parts.snapshots.clone());
            tasks.spawn(
                client_connections::follow(address, peers, snapshots, router.clone()).map(drop),
            );
            (AddressCheck::new(address, parts.file.as_deref()), router, tasks)
        });
        Schedule::Timer(INTERVAL.as_secs() * 1000)
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let (check, router, _) = self.0.as_mut()?;
        let status = router.borrow_and_update().clone();
        let (is_held, problem) =
            match hathi_tasks::spawn_blocking(interfaces::addresses).await.ok()? {
                Ok(addresses) => {
                    let is_held = addresses.iter().any(|it| it.address == check.address);
                    let listen = parts.postgres.data_dir.listen_in_force();
                    let port = listen.filter(|_| is_held).map(|(_, port)| port);
                    check.check_connection(snapshot, port, boottime()).await;
                    (is_held, check.find_problem(snapshot, status.as_ref(), is_held, boottime()))
                }
                Err(why) => {
                    let what =
                        format!("the agent cannot list the addresses of this machine: {why}");
                    let advice = "allow its service the address family AF_NETLINK";
                    (false, Some(Problem::with_advice(KIND, &what, advice)))
                }
            };
        publish(parts, snapshot, is_held, check.misses_clients);
        Some(Vec::from_iter(problem))
    }

    async fn wait_for_event(&mut self, _: &Parts) {
        if let Some((_, router, _)) = &mut self.0
            && router.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

fn publish(parts: &Parts, snapshot: &Snapshot, is_held: bool, misses_clients: bool) {
    snapshot.check_results.change(&parts.events, |it| {
        (it.holds_floating_address, it.misses_clients) = (is_held, misses_clients);
    });
}

/// Sends each status of the router, and `None` while there is none. It never ends.
async fn follow_router(address: IpAddr, sender: &watch::Sender<Option<RouterStatus>>) {
    loop {
        if let Ok(Ok(stream)) = timeout(INTERVAL, UnixStream::connect(socket_name(address))).await {
            let mut stream = BufReader::new(stream);
            // A router writes only after a change, so this wait has no limit.
            while let Some(status) = read_status(&mut stream).await {
                sender.send_replace(Some(status));
                sleep(LINE_INTERVAL).await;
            }
            sender.send_replace(None);
        }
        sleep(INTERVAL).await;
    }
}

/// Reads one line. `None`: the connection has ended, or the line is no status.
async fn read_status(stream: &mut BufReader<UnixStream>) -> Option<RouterStatus> {
    let mut line = Vec::new();
    stream.take(LINE_LIMIT).read_until(b'\n', &mut line).await.ok()?;
    let mut status: RouterStatus = serde_json::from_slice(&line).ok()?;
    // Any local process may have sent these texts, and they reach the log and the operator's terminal.
    for text in [&mut status.stranger, &mut status.error].into_iter().flatten() {
        *text = text.replace(char::is_control, " ");
    }
    Some(status)
}

/// Decides whether the address is a problem of this member.
struct AddressCheck {
    address: IpAddr,
    /// This primary is not reached at the address, and another member might be.
    misses_clients: bool,
    /// It missed clients when it last was the primary. A standby cannot test whether it would again.
    has_failed: bool,
    /// Time since which another member has been reached at the address.
    replaced_since: Delay,
    /// The node's file and the router's unit, for the commands in the advice.
    file: String,
    unit: String,
    /// Time since which this machine has had the address without being the primary.
    misplaced_since: Delay,
    /// Time since which [`Self::find_fault`] has found something.
    fault_since: Delay,
    /// The last connection to PostgreSQL through the address, and when it was tried.
    connection: Option<(Millis, Result<(), ErrorKind>)>,
}

impl AddressCheck {
    fn new(address: IpAddr, file: Option<&Path>) -> Self {
        let name = file.and_then(Path::file_stem).and_then(|it| it.to_str()).unwrap_or("NAME");
        let unit = format!("hathi-route@{name}");
        let file = file.and_then(Path::to_str).unwrap_or("FILE").to_owned();
        let (misplaced_since, fault_since, connection) = Default::default();
        let (misses_clients, has_failed, replaced_since) = Default::default();
        Self {
            address,
            misses_clients,
            has_failed,
            replaced_since,
            file,
            unit,
            misplaced_since,
            fault_since,
            connection,
        }
    }

    /// Connects to the primary that holds the address as a client would, unless that has succeeded lately. `port` is
    /// that of PostgreSQL, if this machine has the address; `connect_address` may have that of a proxy.
    async fn check_connection(&mut self, snapshot: &Snapshot, port: Option<u16>, now: Millis) {
        let Some(port) = port.filter(|_| serves_writes(snapshot)) else {
            self.connection = None;
            return;
        };
        let is_recent =
            |at: Millis| at >= snapshot.postgres.state_since && now.since(at) < RECONNECT_MS;
        if !self.connection.is_some_and(|(at, outcome)| outcome.is_ok() && is_recent(at)) {
            let outcome = probe_port((self.address, port), INTERVAL).await;
            self.connection = Some((now, outcome.map_err(|why| why.kind())));
        }
    }

    /// Returns the problem. Two machines with one address come first, because clients may reach the wrong one.
    fn find_problem(
        &mut self,
        snapshot: &Snapshot,
        router: Option<&RouterStatus>,
        is_held: bool,
        now: Millis,
    ) -> Option<Problem> {
        let address = self.address;
        let leads = snapshot.holds_lease(now)
            && !snapshot.is_isolated
            && snapshot.settings.standby_cluster.is_none();
        let may_hold = leads || (snapshot.is_paused_without_view(now) && serves_writes(snapshot));
        let is_primary = may_hold && serves_writes(snapshot);
        let is_missing = is_primary && !is_held;
        let fault = self.find_fault(snapshot, router, is_missing, now);
        let is_lasting = self.fault_since.has_passed(fault.is_some(), now, GRACE_MS);
        // No client depends on an address on which the server has yet to listen.
        let is_refused = matches!(self.connection, Some((_, Err(_))))
            && !snapshot.postgres.pending_restart.contains_key("listen_addresses");
        // The router of a former leader whose agent was killed takes the successor for a stranger.
        let stranger = router.and_then(|it| it.stranger.as_ref()).filter(|_| may_hold);
        self.misses_clients = is_lasting && (is_missing || is_refused) && stranger.is_none();
        let earlier_fault = self.recall_failure(snapshot, is_primary, router.is_some(), now);
        let ttl_ms = snapshot.settings.timing.ttl_ms();
        if self.misplaced_since.has_passed(is_held && !may_hold, now, ttl_ms) {
            let what = format!("this member is no primary, and has the floating address {address}");
            let advice = "the router's address would have expired, so remove this one with `ip address del`, and \
                          from the configuration of the network or the program that has added it";
            return Some(Problem::with_advice(KIND, &what, advice));
        }
        if let Some(stranger) = stranger {
            let what = format!(
                "another machine ({stranger}) answers for the floating address {address} too"
            );
            let advice =
                "find the machine with that hardware address, and remove the address there";
            return Some(Problem::with_advice(KIND, &what, advice));
        }
        fault.filter(|_| is_lasting).or(earlier_fault)
    }

    /// Returns the problem of a former primary that clients did not reach, so that a fault of all machines moves the
    /// primary to each of them only once. It ends with a restart of the router, or when a successor works.
    fn recall_failure(
        &mut self,
        snapshot: &Snapshot,
        is_primary: bool,
        has_router: bool,
        now: Millis,
    ) -> Option<Problem> {
        let leader = snapshot.valid_view(now).and_then(|view| view.leader_member());
        let works = leader.is_some_and(|it| {
            it.data.holds_floating_address && !it.data.fitness().has(Unfit::FloatingAddress)
        });
        let is_replaced = self.replaced_since.has_passed(works, now, 2 * GRACE_MS);
        let has_failed =
            if is_primary { self.misses_clients } else { self.has_failed && !is_replaced };
        self.has_failed = has_failed && has_router;
        self.has_failed.then(|| {
            let Self { address, unit, .. } = self;
            let what =
                format!("clients did not reach this member at {address} while it was the primary");
            let advice = format!(
                "remove the cause that the agent's log names, and run `systemctl restart {unit}`"
            );
            Problem {
                unfit: Some(Unfit::FloatingAddress),
                ..Problem::with_advice(KIND, &what, &advice)
            }
        })
    }

    /// Returns the first cause for which clients do not find the primary at the address, or would not after a
    /// failover. `is_missing`: this member accepts writes without the address.
    fn find_fault(
        &self,
        snapshot: &Snapshot,
        router: Option<&RouterStatus>,
        is_missing: bool,
        now: Millis,
    ) -> Option<Problem> {
        let Self { address, file, unit, .. } = self;
        let fault = |cause: &str, advice: &str| {
            let what = if is_missing {
                format!("the primary does not hold the floating address {address}: {cause}")
            } else {
                format!("the floating address {address} is at risk: {cause}")
            };
            // No member of a standby cluster holds the address.
            let unfit =
                snapshot.settings.standby_cluster.is_none().then_some(Unfit::FloatingAddress);
            Some(Problem { unfit, ..Problem::with_advice(KIND, &what, advice) })
        };
        let see_log = format!("`journalctl -u {unit}` shows the router's log");
        let Some(router) = router else {
            let advice = format!("run `systemctl restart {unit}`; if that fails, {see_log}");
            return fault("no router runs on this node", &advice);
        };
        if let Some(error) = &router.error {
            let advice = format!("remove the cause, and the router tries again; {see_log}");
            return fault(&format!("the router reports: {error}"), &advice);
        }
        if is_missing {
            let cause = if router.is_held {
                "the router has not renewed it, or another program removes it"
            } else {
                "the router runs, and has not taken it"
            };
            return fault(cause, &format!("run `systemctl restart {unit}`; {see_log}"));
        }
        if let Some((_, Err(why))) = &self.connection {
            let advice = "restart PostgreSQL if that is pending; otherwise check postgresql.listen and the firewall";
            return fault(&format!("PostgreSQL accepts no connection there ({why})"), advice);
        }
        // The record of Patroni tells nothing of the router beside it, and the own record may be older than a reload.
        let leader = snapshot.valid_view(now)?.leader_member()?;
        if leader.data.agent.is_none() || leader.name == snapshot.settings.me {
            return None;
        }
        let cause = match leader.data.floating_address {
            Some(other) if other == *address => return None,
            Some(other) => format!("the leader {} has {other} instead", leader.name),
            None => format!("the leader {} has no floating address", leader.name),
        };
        let advice = format!(
            "give all nodes the same one with `hathi set-floating-address {file} ADDRESS`, or `none`"
        );
        let mut problem = fault(&cause, &advice)?;
        // No client uses an address that the leader has yet to get.
        problem.unfit = leader.data.floating_address.and(problem.unfit);
        Some(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Lsn, Role, State, Timeline, Version, ViewBuilder};
    use hathi_model::observation::{Observation, ServerStatus};
    use hathi_model::settings::RemotePrimary;
    use serde_json::{Value, json};
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;
    use tokio::io::AsyncWriteExt;

    fn check() -> AddressCheck {
        let address = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
        AddressCheck::new(address, Some(Path::new("/etc/hathi/main.yml")))
    }

    /// Returns the snapshot of the member `a` in this situation. The leader of a standby is `b`.
    fn snapshot(situation: &str, now: Millis) -> Snapshot {
        let pg = Observation {
            alive: true,
            is_primary: true,
            state: State::Running,
            role: Role::Primary,
            server: ServerStatus::Primary { timeline: Timeline(1), lsn: Lsn(1) },
            ..Observation::default()
        };
        let mut snapshot = Snapshot::new("a".into(), "main", pg);
        snapshot.leader_until = Some(now.plus(1));
        let agent = json!({"volume": "v", "mount": "m"});
        let mut leader = Value::Null;
        match situation {
            "primary" => {}
            "isolated" => snapshot.is_isolated = true,
            "paused without the store" => {
                Arc::make_mut(&mut snapshot.settings).pause = true;
                snapshot.leader_until = None;
            }
            "stopping" => snapshot.stopping_at = Some(now),
            "standby leader" => {
                Arc::make_mut(&mut snapshot.settings).standby_cluster =
                    Some(RemotePrimary { conn_url: None });
            }
            "standby" => leader = json!({"agent": agent, "floating_address": "10.0.0.9"}),
            "below the holder" => {
                leader = json!({"floating_address": "10.0.0.9", "holds_floating_address": true});
            }
            "below another" => leader = json!({"agent": agent, "floating_address": "10.0.0.8"}),
            "below none" => leader = json!({"agent": agent}),
            "below Patroni" => leader = json!({}),
            other => panic!("{other}"),
        }
        if !leader.is_null() {
            let mut view = ViewBuilder::default();
            view.put("leader", "b", Version(1));
            view.put("members/b", &leader.to_string(), Version(1));
            snapshot.view = Some((Arc::new(view.build()), now));
            snapshot.leader_until = None;
        }
        snapshot
    }

    #[test]
    fn each_cause_is_named_when_it_has_lasted() {
        let idle = RouterStatus::default();
        let holding = RouterStatus { is_held: true, ..RouterStatus::default() };
        let failing = RouterStatus { error: Some("no link".into()), ..RouterStatus::default() };
        let opposed = RouterStatus { stranger: Some("02:01".into()), ..holding.clone() };
        let (late, expired) = (GRACE_MS, hathi_dcs::Timing::default().ttl_ms());
        for (situation, router, is_held, expected) in [
            ("primary", Some(&holding), true, None),
            ("primary", Some(&idle), false, Some((late, "has not taken it"))),
            ("primary", Some(&holding), false, Some((late, "has not renewed it"))),
            ("primary", None, false, Some((late, "hold the floating address 10.0.0.9: no router"))),
            ("primary", None, true, Some((late, "at risk: no router"))),
            ("primary", Some(&failing), false, Some((late, "the router reports: no link"))),
            ("primary", Some(&opposed), true, Some((0, "another machine (02:01)"))),
            ("paused without the store", Some(&holding), true, None),
            ("stopping", Some(&holding), true, None),
            ("stopping", Some(&idle), false, None),
            ("isolated", Some(&idle), false, None),
            ("isolated", Some(&opposed), false, None),
            ("standby leader", Some(&idle), false, None),
            ("standby", Some(&idle), false, None),
            ("standby", None, false, Some((late, "`systemctl restart hathi-route@main`"))),
            ("standby", Some(&idle), true, Some((expired, "is no primary"))),
            ("below another", Some(&idle), false, Some((late, "b has 10.0.0.8 instead"))),
            ("below none", Some(&idle), false, Some((late, "address /etc/hathi/main.yml ADDRESS"))),
            ("below Patroni", Some(&idle), false, None),
        ] {
            let mut check = check();
            let first = [0, late - 1, late, expired - 1, expired].into_iter().find_map(|ms| {
                let snapshot = snapshot(situation, Millis(ms));
                let problem = check.find_problem(&snapshot, router, is_held, Millis(ms))?;
                Some((ms, format!("{}; {}", problem.what, problem.advice)))
            });
            let case = format!("{situation}, {router:?}, {is_held}: {first:?}");
            assert_eq!(first.as_ref().map(|it| it.0), expected.map(|it| it.0), "{case}");
            if let (Some((_, text)), Some((_, part))) = (first, expected) {
                assert!(text.contains(part), "{case}");
            }
        }
    }

    #[test]
    fn a_standby_that_clients_would_not_find_comes_last() {
        let idle = RouterStatus::default();
        for (situation, router, comes_last) in [
            ("standby", None, true),
            ("below another", Some(&idle), true),
            ("below none", Some(&idle), false),
            ("standby leader", None, false),
        ] {
            let problem =
                check().find_fault(&snapshot(situation, Millis(0)), router, false, Millis(0));
            assert_eq!(problem.unwrap().unfit.is_some(), comes_last, "{situation}");
        }
    }

    #[tokio::test]
    async fn an_address_counts_only_if_the_server_listens_there() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (primary, port) = (snapshot("primary", Millis(0)), server.local_addr().unwrap().port());
        let router = RouterStatus { is_held: true, ..RouterStatus::default() };
        for (address, is_held, is_fault) in
            [("127.0.0.1", true, false), ("127.99.0.9", true, true), ("127.99.0.9", false, false)]
        {
            let mut check = AddressCheck::new(address.parse().unwrap(), None);
            check.check_connection(&primary, is_held.then_some(port), Millis(0)).await;
            let problem = check.find_fault(&primary, Some(&router), false, Millis(0));
            assert_eq!(problem.is_some(), is_fault, "{address}: {problem:?}");
        }
    }

    #[test]
    fn a_primary_that_clients_do_not_reach_says_so() {
        let idle = RouterStatus::default();
        let opposed = RouterStatus { stranger: Some("02:01".into()), ..RouterStatus::default() };
        for (situation, router, is_held, is_refused, expected) in [
            ("primary", None, false, false, true),
            ("primary", Some(&idle), false, false, true),
            ("primary", Some(&idle), true, true, true),
            // The kernel has not removed the address yet.
            ("primary", None, true, false, false),
            ("primary", Some(&opposed), false, false, false),
            ("standby", None, false, false, false),
        ] {
            let mut check = check();
            check.connection = is_refused.then_some((Millis(0), Err(ErrorKind::TimedOut)));
            let found = [0, GRACE_MS - 1, GRACE_MS].map(|ms| {
                check.find_problem(&snapshot(situation, Millis(ms)), router, is_held, Millis(ms));
                check.misses_clients
            });
            assert_eq!(found, [false, false, expected], "{situation}, {router:?}, {is_held}");
        }
    }

    #[test]
    fn a_former_primary_that_was_not_reached_stays_last() {
        let idle = RouterStatus::default();
        for (situation, router, comes_last) in [
            ("standby", Some(&idle), true),
            ("standby", None, false),
            ("below the holder", Some(&idle), false),
        ] {
            let mut check = check();
            let steps = [
                (0, "primary", Some(&idle)),
                (1, "primary", Some(&idle)),
                (2, "standby", Some(&idle)),
                (3, situation, router),
                (5, situation, Some(&idle)),
            ];
            let found = steps.map(|(count, situation, router)| {
                let now = Millis(count * GRACE_MS);
                let problem = check.find_problem(&snapshot(situation, now), router, false, now);
                problem.is_some_and(|it| it.unfit.is_some())
            });
            assert_eq!((found[2], found[4]), (true, comes_last), "{situation}, {router:?}");
        }
    }

    #[test]
    fn two_restarts_of_the_router_are_no_problem() {
        let (mut check, idle) = (check(), RouterStatus::default());
        for (ms, router) in [(0, None), (GRACE_MS, Some(&idle)), (2 * GRACE_MS, None)] {
            let snapshot = snapshot("standby", Millis(ms));
            assert_eq!(check.find_problem(&snapshot, router, false, Millis(ms)), None, "{ms}");
        }
    }

    #[tokio::test]
    async fn only_a_short_line_of_json_is_believed() {
        // The name of the socket belongs to the whole machine.
        let address = IpAddr::V6(Ipv6Addr::from(fastrand::u128(..)));
        let listener = tokio::net::UnixListener::bind(socket_name(address)).unwrap();
        let (sender, mut router) = watch::channel(None);
        let long = format!("{}\n", json!({"error": "x".repeat(LINE_LIMIT as usize)}));
        let impostor = async {
            for bad in [long.as_str(), "nonsense\n"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(b"{\"error\":\"a\\u001bb\"}\n").await.unwrap();
                let status =
                    router.wait_for(Option::<RouterStatus>::is_some).await.unwrap().clone();
                assert_eq!(status.unwrap().error.as_deref(), Some("a b"));
                stream.write_all(bad.as_bytes()).await.unwrap();
                drop(router.wait_for(Option::is_none).await.unwrap());
            }
        };
        tokio::select! {
            () = follow_router(address, &sender) => panic!("the router is not followed any more"),
            ended = timeout(Duration::from_secs(60), impostor) => ended.unwrap(),
        }
    }
}

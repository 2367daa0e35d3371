//! The floating address of `hathi init`, with a router on each node. A sampler notes all the time which machines have the
//! address, and a client in the hub, which is no node, writes through it and verifies the certificate.
//!
//! All machines and the hub are on one Ethernet segment. A cut leaves ARP alone, and the hub reaches behind it, so an old
//! holder goes on answering the client's machine. Only a machine that is powered off is silent.

use super::network_test::options;
use super::on_machines;
use hathi_test_support::fast_failover::{looks_ready, metric};
use hathi_test_support::floating_address::{
    ADDRESS, ADDRESS_V6, CAPABILITIES, holders, start_router, start_router_with,
};
use hathi_test_support::network::{Machine, PG_PORT, Traffic};
use hathi_test_support::process::{Process, tail};
use hathi_test_support::sql::{self, Session};
use hathi_test_support::wait::{self, PATIENCE};
use hathi_test_support::yaml::{self, SCOPE};
use hathi_test_support::{Cluster, ClusterOptions, Network, Store, osuser, program, rest, stall};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The lease of the tests that wait for its end, in seconds.
const SHORT_TTL: u32 = 15;
/// Pause between two samples, and between two rows of the client.
const INTERVAL: Duration = Duration::from_millis(20);
/// The client's time limit. A client whose request has arrived hears nothing of the death of the machine.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// What the test shares with the sampler and the client.
#[derive(Default)]
struct Shared {
    /// A machine that may have the address beside the holder. The sampler leaves it out.
    excused: Option<usize>,
    /// Each change of the machines that have the address.
    changes: Vec<(Instant, Vec<usize>)>,
    password: String,
    /// The acknowledged rows, each with the data directory of its server.
    rows: Vec<(u64, PathBuf)>,
    last_error: String,
}

async fn sample(network: Arc<Network>, address: IpAddr, shared: Arc<Mutex<Shared>>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut shared = shared.lock().unwrap();
        let mut found = holders(&network, address);
        found.retain(|machine| Some(*machine) != shared.excused);
        if found.len() > 1 {
            // The machines are read one after the other, and the address may have moved in between.
            found.retain(|machine| network.machine(*machine).has_address(address));
        }
        if shared.changes.last().is_none_or(|(_, last)| *last != found) {
            shared.changes.push((Instant::now(), found));
        }
    }
}

/// Writes rows through the address, and logs in again after each error.
async fn write_rows(server: SocketAddr, authority: PathBuf, shared: Arc<Mutex<Shared>>) {
    let mut open: Option<Session> = None;
    for id in 0..u64::MAX {
        tokio::time::sleep(INTERVAL).await;
        let password = shared.lock().unwrap().password.clone();
        let attempt = async {
            let session = match open.take() {
                Some(session) => session,
                None => sql::connect_verified(server, &password, &authority, ANSWER_LIMIT).await?,
            };
            let insert = format!(
                "INSERT INTO floating VALUES ({id}) RETURNING current_setting('data_directory')"
            );
            let rows = session.rows(&insert, ANSWER_LIMIT).await?;
            open = Some(session);
            Ok::<PathBuf, String>(rows.into_iter().flatten().flatten().collect())
        };
        match attempt.await {
            Ok(directory) => shared.lock().unwrap().rows.push((id, directory)),
            Err(why) => shared.lock().unwrap().last_error = why,
        }
    }
}

struct FloatingTest {
    network: Arc<Network>,
    routers: Vec<Process>,
    cluster: Cluster,
    address: IpAddr,
    /// The holder at the last call of [`Self::settles_on`], and the number of changes until then.
    primary: usize,
    settled_changes: usize,
    shared: Arc<Mutex<Shared>>,
    tasks: [JoinHandle<()>; 2],
}

impl FloatingTest {
    /// Starts the cluster of `hathi init --floating-address`, with these changes to its dynamic configuration.
    async fn start(network: Arc<Network>, address: IpAddr, dcs: Value) -> Self {
        let floating_address = Some(address);
        let options = ClusterOptions { dcs, floating_address, ..options(&network, Store::Raft) };
        Self::of(network, Cluster::start(options).await, address).await
    }

    /// Starts the routers, the sampler and the client, and waits until the client writes.
    async fn of(network: Arc<Network>, cluster: Cluster, address: IpAddr) -> Self {
        stall::observe();
        let primary = cluster.wait("standbys that may take over", || looks_ready(&cluster)).await;
        sql::query(cluster.nodes[primary].pg(), "CREATE TABLE floating (id bigint)").await.unwrap();
        let password = sql::SUPERUSER_PASSWORD.to_owned();
        let shared = Arc::new(Mutex::new(Shared { password, ..Shared::default() }));
        let authority = cluster.nodes[0].authority().unwrap();
        let tasks = [
            hathi_tasks::spawn(sample(network.clone(), address, shared.clone())),
            hathi_tasks::spawn(write_rows((address, PG_PORT).into(), authority, shared.clone())),
        ];
        let routers = (0..cluster.nodes.len()).map(|i| start_router(&cluster, i)).collect();
        let mut test =
            Self { network, routers, cluster, address, primary, settled_changes: 0, shared, tasks };
        test.settles_on(primary).await;
        test
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    fn report(&self) -> String {
        let logs: Vec<String> = (self.routers.iter())
            .map(|router| format!("--- {}\n{}", router.log().display(), tail(router.log(), 20)))
            .collect();
        let Shared { changes, last_error, .. } = &*self.shared();
        let (cluster, logs) = (self.cluster.report(), logs.join("\n"));
        format!("{cluster}{logs}\nholders: {changes:?}\nthe client's last error: {last_error}")
    }

    async fn wait<T, F>(&self, what: &str, probe: impl FnMut() -> F) -> T
    where
        F: Future<Output = Result<T, String>>,
    {
        wait::until(what, probe).await.unwrap_or_else(|why| panic!("{why}\n{}", self.report()))
    }

    async fn until(&self, what: &str, is_true: impl Fn() -> bool) {
        self.wait(what, || std::future::ready(is_true().then_some(()).ok_or_else(String::new)))
            .await;
    }

    async fn ready(&self) {
        let leader = self.wait("standbys that may take over", || looks_ready(&self.cluster)).await;
        assert_eq!(leader, self.primary, "{}", self.report());
    }

    async fn ctl(&self, words: &str) {
        let (code, said) = self.cluster.run_ctl(self.primary, words).await;
        assert_eq!(code, 0, "{words}: {said}\n{}", self.report());
    }

    async fn switch_over(&self, to: usize) {
        self.ctl(&format!("switchover --force --candidate {}", self.cluster.nodes[to].name)).await;
    }

    fn replica(&self) -> usize {
        (self.primary + 1) % self.cluster.nodes.len()
    }

    fn has_address(&self, machine: usize) -> bool {
        self.network.machine(machine).has_address(self.address)
    }

    /// Allows this machine to have the address beside another one, until the next call of [`Self::settles_on`].
    fn excuse(&self, machine: usize) {
        self.shared().excused = Some(machine);
    }

    /// Opens a session through the address, without any setting of TCP.
    async fn session(&self) -> Session {
        let password = self.shared().password.clone();
        let authority = self.cluster.nodes[0].authority().unwrap();
        let server = (self.address, PG_PORT).into();
        let session = sql::connect_verified(server, &password, &authority, PATIENCE).await;
        session.unwrap_or_else(|why| panic!("{why}\n{}", self.report()))
    }

    /// Waits until the client writes a new row on a node for which `is_wanted` holds, and returns that node.
    async fn client_reaches(&self, is_wanted: impl Fn(usize) -> bool) -> usize {
        let before = self.shared().rows.len();
        let probe = || {
            let last = self.shared().rows[before..].last().cloned();
            let node = last.as_ref().and_then(|(_, directory)| {
                self.cluster.nodes.iter().position(|node| directory.starts_with(&node.dir))
            });
            std::future::ready(node.filter(|it| is_wanted(*it)).ok_or_else(|| format!("{last:?}")))
        };
        self.wait("a row through the address", probe).await
    }

    /// Waits until `node` alone has the address, and the client writes there.
    async fn settles_on(&mut self, node: usize) {
        self.until("one holder", || holders(&self.network, self.address) == [node]).await;
        self.shared().excused = None;
        let is_sampled = || self.shared().changes.last().is_some_and(|(_, last)| *last == [node]);
        self.until("the sampler sees the holder", is_sampled).await;
        self.client_reaches(|it| it == node).await;
        let changes = self.shared().changes.len();
        (self.primary, self.settled_changes) = (node, changes);
    }

    /// Checks that the address has stayed since it settled, and stays for a whole short lease, which needs renewals.
    async fn keeps_address(&self) {
        let lease = Duration::from_secs(SHORT_TTL.into());
        let stays = wait::holds("the address stays", lease, || {
            let has_stayed = self.shared().changes.len() == self.settled_changes;
            std::future::ready(has_stayed.then_some(()).ok_or_else(|| self.report()))
        });
        stays.await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Checks that the other members hear of a connection that is too brief for the kernel's list.
    async fn holder_reports_connection_at_once(&self) {
        let log = self.cluster.dir().join("connections.log");
        let holder = self.cluster.nodes[self.primary].rest();
        let mut curl = Command::new("curl");
        curl.args(["-skN", "--noproxy", "*", "-u", &format!("{}:{}", rest::USER, rest::PASSWORD)]);
        curl.arg(format!("https://{holder}/events?select=connections"));
        let _curl = Process::start(curl, &log);
        let has_heard = |text: &str| tail(&log, usize::MAX).contains(text);
        self.until("the first list", || has_heard("event: connections")).await;
        let brief = tokio::net::TcpStream::connect((self.address, PG_PORT)).await.unwrap();
        let client = json!(brief.local_addr().unwrap()).to_string();
        brief.set_zero_linger().unwrap();
        drop(brief);
        self.until("the report of the connection", || has_heard(&client)).await;
    }

    async fn list_shows(&self, holder: &str) {
        let line = format!("Floating address {}: held by {holder}", self.address);
        let probe = || async {
            let (_, said) = self.cluster.run_ctl(self.primary, "list").await;
            if said.contains(&line) { Ok(()) } else { Err(said) }
        };
        self.wait(&line, probe).await;
    }

    /// Waits until the primary has the problem `floating_address`, or has it no more.
    async fn has_problem(&self, is_expected: bool) {
        let probe = || async {
            let page = self.cluster.get(self.primary, "/metrics").await?.body;
            let is_raised = page.contains("kind=\"floating_address\"} 1");
            if is_raised == is_expected { Ok(()) } else { Err(is_raised.to_string()) }
        };
        self.wait(&format!("the problem floating_address: {is_expected}"), probe).await;
    }

    /// Checks that no two machines had the address without an excuse, and that no acknowledged row is lost.
    async fn end(self) {
        assert!(
            !self.tasks.iter().any(JoinHandle::is_finished),
            "the sampler or the client failed"
        );
        let (changes, rows) = {
            let shared = self.shared();
            (shared.changes.clone(), shared.rows.clone())
        };
        let ends = changes.iter().skip(1).map(|(at, _)| *at).chain([Instant::now()]);
        for ((from, machines), to) in changes.iter().zip(ends) {
            // A router that gets no processor gives the address up late.
            let is_allowed = machines.len() < 2 || to - *from < stall::allowance(*from, to);
            assert!(is_allowed, "{machines:?} had it for {:?}\n{}", to - *from, self.report());
        }
        let present = self.session().await.rows("SELECT id FROM floating", PATIENCE).await.unwrap();
        let present: HashSet<String> = present.into_iter().flatten().flatten().collect();
        let lost: Vec<_> =
            rows.iter().filter(|(id, _)| !present.contains(&id.to_string())).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}\n{}", self.report());
    }
}

/// Runs `hathi` as root on a machine. Returns its exit code and its standard error.
fn run_as_root(machine: &Machine, words: &str) -> (Option<i32>, String) {
    run_as_root_with(machine, words, "")
}

/// As [`run_as_root`], with this text on the standard input.
fn run_as_root_with(machine: &Machine, words: &str, input: &str) -> (Option<i32>, String) {
    let mut command = Command::new(crate::hathi());
    command
        .args(words.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = machine.spawn(&mut command).unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs `ip neighbour` in the hub, where the thread of the test is, and returns what it prints.
fn neighbours(words: &str) -> String {
    let output = Command::new("ip").arg("neighbour").args(words.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the hardware address to which the hub sends packets for [`ADDRESS`].
fn hardware_address() -> Option<String> {
    let entry = neighbours(&format!("show {ADDRESS} dev br0"));
    entry.split_whitespace().skip_while(|word| *word != "lladdr").nth(1).map(str::to_owned)
}

async fn a_removed_address_comes_back(test: &mut FloatingTest) {
    let (address, primary) = (test.address, test.primary);
    let bits = if address.is_ipv4() { 32 } else { 128 };
    for count in 1..=3 {
        test.network.machine(primary).ip(&format!("addr del {address}/{bits} dev eth0"));
        test.until(&format!("repair {count}"), || test.has_address(primary)).await;
    }
    test.until("a line in the log", || {
        tail(test.routers[primary].log(), 9).contains("adding it again")
    })
    .await;
    test.settles_on(primary).await;
    for (node, expected) in [(primary, 1.0), (test.replica(), 0.0)] {
        let probe = || async {
            let value = metric(&test.cluster, node, "hathi_holds_floating_address", "").await?;
            if value == expected { Ok(()) } else { Err(value.to_string()) }
        };
        test.wait("the metric of the holder", probe).await;
    }
    let (_, said) = test.cluster.run_ctl(primary, "pause").await;
    assert!(
        said.contains(&format!("the floating address {address} is removed within 30 s")),
        "{said}"
    );
    test.ctl("resume --wait").await;
    test.ready().await;
}

async fn switchover_and_dead_machine(network: Arc<Network>, address: IpAddr) {
    let mut test = FloatingTest::start(network, address, json!({})).await;
    test.list_shows(&test.cluster.nodes[test.primary].name).await;

    assert!(
        std::fs::read_to_string(test.routers[test.primary].log())
            .unwrap()
            .contains("over a local socket"),
        "{}",
        test.report()
    );
    a_removed_address_comes_back(&mut test).await;

    let (idle, next) = (test.session().await, test.replica());
    test.switch_over(next).await;
    test.until("the idle session is told of its end", || idle.client.is_closed()).await;
    test.settles_on(next).await;
    test.list_shows(&test.cluster.nodes[next].name).await;
    test.ready().await;

    test.holder_reports_connection_at_once().await;
    let (session, silent) = (test.session().await, test.session().await);
    // The report to the others races with the death, and a busy machine delays it.
    silent.rows("SELECT pg_sleep(1)", PATIENCE).await.unwrap();
    test.excuse(next);
    test.cluster.power_off(next);
    // Without a reset from the new holder, the kernel would repeat this request for a quarter of an hour.
    let answer = session.rows("SELECT 1", PATIENCE).await;
    assert!(answer.is_err_and(|why| !why.starts_with("no answer")), "{}", test.report());
    test.until("a client that sends nothing is told", || silent.client.is_closed()).await;
    test.client_reaches(|node| node != next).await;
    test.end().await;
}

mod quick {
    use super::*;

    #[test]
    fn the_address_follows_the_primary() {
        on_machines(3, |network| switchover_and_dead_machine(network, ADDRESS));
    }
}

#[test]
fn an_ipv6_address_follows_the_primary() {
    on_machines(3, |network| {
        network.add_ipv6();
        switchover_and_dead_machine(network, ADDRESS_V6)
    });
}

/// A primary that is cut off and comes back, and one whose router is frozen during a switchover. The lease is long, so
/// that no lifetime ends meanwhile.
#[test]
fn clients_leave_an_old_holder_that_still_answers() {
    on_machines(3, |network| async move {
        let mut test = FloatingTest::start(network, ADDRESS, yaml::timing(60)).await;
        let old = test.primary;
        let postmaster = test.cluster.nodes[old].postmaster();
        test.excuse(old);
        test.network.cut(&test.network.isolation(old, Traffic::All));
        test.until("the old holder gives up", || !test.has_address(old)).await;
        let is_running = test.cluster.nodes[old].postmaster() == postmaster;
        assert!(is_running, "the address went only with the server\n{}", test.report());
        let new = test.client_reaches(|node| node != old).await;
        test.settles_on(new).await;
        test.network.heal_all();
        test.ready().await;

        let (frozen, next) = (new, old);
        let of_frozen = hardware_address().unwrap();
        test.excuse(frozen);
        test.routers[frozen].pause();
        test.switch_over(next).await;
        test.client_reaches(|node| node == next).await;
        // The hub has asked for the address, and the answer of the old holder has won.
        neighbours(&format!("replace {ADDRESS} dev br0 lladdr {of_frozen} nud reachable"));
        let is_corrected = || hardware_address().is_some_and(|it| it != of_frozen);
        test.until("the new holder takes the hub back", is_corrected).await;
        test.client_reaches(|node| node == next).await;
        assert!(test.has_address(frozen), "the lifetime has decided\n{}", test.report());
        test.routers[frozen].signal(Signal::CONT);
        test.settles_on(next).await;
        test.end().await;
    });
}

/// A frozen router, a frozen agent, and a reboot.
#[test]
fn the_kernel_removes_an_address_that_is_not_renewed() {
    /// Time by which Linux may be late in removing an address.
    const KERNEL_DELAY: Duration = Duration::from_millis(250);
    on_machines(3, |network| async move {
        let mut test = FloatingTest::start(network, ADDRESS, yaml::timing(SHORT_TTL)).await;
        let first = test.primary;
        // The primary would soon hand over to a member whose router runs.
        test.routers.iter().for_each(|router| router.pause());
        let left = metric(&test.cluster, first, "hathi_lease_seconds_left", "").await.unwrap();
        let lease_end = Instant::now() + Duration::from_secs_f64(left);
        let is_removed = || {
            let (now, is_held) = (Instant::now(), test.has_address(first));
            let limit = lease_end + KERNEL_DELAY + stall::allowance(lease_end, now);
            assert!(!is_held || now < limit, "it outlasts the lease\n{}", test.report());
            !is_held
        };
        test.until("the kernel removes the address", is_removed).await;
        test.has_problem(true).await;
        test.list_shows("no member").await;
        test.routers[first].signal(Signal::CONT);
        test.settles_on(first).await;
        test.has_problem(false).await;
        test.routers.iter().for_each(|router| router.signal(Signal::CONT));

        // The successor waits for the lease here, so the sampler must not see two holders.
        test.cluster.signal_agent(first, Signal::STOP);
        let second = test.client_reaches(|node| node != first).await;
        test.settles_on(second).await;
        test.cluster.signal_agent(first, Signal::CONT);
        test.ready().await;

        test.excuse(second);
        test.cluster.power_off(second);
        // A namespace keeps its kernel, which a real machine does not.
        test.cluster.machine(second).ip(&format!("addr flush dev eth0 to {ADDRESS}/32"));
        let third = test.client_reaches(|node| node != second).await;
        test.settles_on(third).await;
        test.cluster.power_on(second);
        test.routers[second] = start_router(&test.cluster, second);
        test.ready().await;
        test.switch_over(second).await;
        test.settles_on(second).await;
        test.end().await;
    });
}

/// A switchover avoids a member without a router. One that goes there all the same is undone, as is the loss of the
/// primary's router.
#[test]
fn a_primary_without_a_router_hands_over() {
    on_machines(3, |network| async move {
        let mut test = FloatingTest::start(network, ADDRESS, yaml::timing(SHORT_TTL)).await;
        let broken = test.replica();
        let name = test.cluster.nodes[broken].name.clone();
        test.routers[broken].kill();
        let is_known = || async {
            // The time is no valid one, so nothing is requested.
            let words = format!("switchover --force --candidate {name} --scheduled never");
            let (_, said) = test.cluster.run_ctl(broken, &words).await;
            if said.contains("cannot hold the floating address") { Ok(()) } else { Err(said) }
        };
        test.wait("the record of the member without a router", is_known).await;
        let switchover = format!("switchover --force --candidate {name}");
        let (code, said) = test.cluster.run_ctl(broken, &switchover).await;
        assert!(code == 1 && said.contains("--yes-i-am-aware"), "{said}");

        test.ctl(&format!("{switchover} --yes-i-am-aware")).await;
        test.cluster.logged(broken, "clients do not reach me at the floating address").await;
        let second = test.cluster.another_leader(broken).await;
        test.settles_on(second).await;

        test.routers[second].kill();
        let third = test.client_reaches(|node| node != second).await;
        assert_ne!(third, broken, "{}", test.report());
        test.settles_on(third).await;
        test.end().await;
    });
}

/// The address stays through a restart of PostgreSQL, and a session lasts through restarts of the router and the agent,
/// a pause, and a new authority.
#[test]
fn maintenance_moves_no_address_and_drops_no_session() {
    on_machines(3, |network| async move {
        let mut test = FloatingTest::start(network, ADDRESS, yaml::timing(SHORT_TTL)).await;
        let primary = test.primary;
        test.ctl(&format!("restart {SCOPE} {} --force", test.cluster.nodes[primary].name)).await;
        test.ready().await;
        let session = test.session().await;

        test.routers[primary].signal(Signal::TERM);
        assert!(test.routers[primary].ended().is_some_and(|it| it.success()), "{}", test.report());
        test.routers[primary] = start_router(&test.cluster, primary);
        test.cluster.signal_agent(primary, Signal::USR2);
        test.cluster.logged(primary, "replaces the previous agent").await;
        test.keeps_address().await;

        test.ctl("pause --wait").await;
        test.routers[primary].kill();
        test.routers[primary] = start_router(&test.cluster, primary);
        test.keeps_address().await;
        test.ctl("resume --wait").await;
        test.ready().await;

        // From here on the passwords of the harness are wrong. The router meets the new certificate when it connects again.
        test.ctl("rotate-secret --force").await;
        let file = test.cluster.nodes[primary].file();
        let password = &file["postgresql"]["authentication"]["superuser"]["password"];
        test.shared().password = password.as_str().unwrap().to_owned();
        test.cluster.kill_agent(primary);
        test.cluster.start_agent(primary);
        test.keeps_address().await;
        session.rows("SELECT 1", PATIENCE).await.unwrap();

        let next = test.replica();
        test.switch_over(next).await;
        test.settles_on(next).await;
        test.end().await;
    });
}

/// The stranger's machine then joins, and gets it too.
#[test]
fn an_existing_cluster_gets_an_address_a_stranger_and_a_node() {
    const STRANGER: &str = "02:00:00:00:00:99";
    on_machines(4, |network| async move {
        let dcs = yaml::timing(SHORT_TTL);
        let options = ClusterOptions { nodes: 3, dcs, ..options(&network, Store::Raft) };
        let cluster = Cluster::start(options).await;
        for (i, node) in cluster.nodes.iter().enumerate() {
            let words = format!("set-floating-address {} {ADDRESS}", node.yaml().display());
            let (code, said) = run_as_root(cluster.machine(i), &words);
            assert_eq!(code, Some(0), "{said}");
            let probe = || async {
                let status = cluster.get(i, "/patroni").await?.json();
                if status["pending_restart"] == true { Ok(()) } else { Err(status.to_string()) }
            };
            cluster.wait("PostgreSQL has to listen on all addresses", probe).await;
        }
        let (code, said) = cluster.run_ctl(0, &format!("restart {SCOPE} --rolling --force")).await;
        assert_eq!(code, 0, "{said}\n{}", cluster.report());
        let mut test = FloatingTest::of(network.clone(), cluster, ADDRESS).await;
        let primary = test.primary;
        test.list_shows(&test.cluster.nodes[primary].name).await;
        test.has_problem(false).await;

        let spare = network.machine(3);
        test.excuse(3);
        spare.ip(&format!("link set eth0 address {STRANGER}"));
        spare.ip(&format!("addr add {ADDRESS}/32 dev eth0"));
        test.has_problem(true).await;
        test.cluster.logged(primary, STRANGER).await;
        assert!(test.has_address(primary), "the holder has yielded\n{}", test.report());
        spare.ip(&format!("addr del {ADDRESS}/32 dev eth0"));
        test.has_problem(false).await;
        test.settles_on(primary).await;

        let joined = test.cluster.join_node(primary);
        test.routers.push(start_router(&test.cluster, joined));
        test.ready().await;
        test.switch_over(joined).await;
        test.settles_on(joined).await;
        test.end().await;
    });
}

/// The member's file belongs to the agent's user, and the third machine is no member.
#[test]
fn root_names_the_address_of_a_node_that_joins() {
    on_machines(3, |network| async move {
        let options = ClusterOptions {
            nodes: 1,
            floating_address: Some(ADDRESS),
            ..options(&network, Store::Raft)
        };
        let cluster = Cluster::start(options).await;
        let (member, dir) = (&cluster.nodes[0], osuser::server_dir("hathi-floating-"));
        let (machine, place) = (network.machine(1), dir.path().display());
        let join = |option: &str| {
            let (host, own) = (member.host, machine.address);
            let words = format!(
                "init --yes --join {host} --address {own} --directory {place} --file {place}/node.yml{option}"
            );
            run_as_root_with(machine, &words, &format!("{}\n", member.secret().unwrap()))
        };
        let named = format!(" --floating-address {ADDRESS}");
        network.machine(2).ip(&format!("addr add {ADDRESS}/32 dev eth0"));
        for (option, words) in [
            ("", "name the address"),
            (" --floating-address 10.77.0.8", "and not 10.77.0.8"),
            (&format!(" --floating-address {}", member.host), "of another node"),
            (&named, "is in use"),
        ] {
            let (code, said) = join(option);
            assert!(code == Some(1) && said.contains(words), "{option}: {said}");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{option}");
        }
        network.machine(2).ip(&format!("addr del {ADDRESS}/32 dev eth0"));
        network.machine(0).ip(&format!("addr add {ADDRESS}/32 dev eth0"));
        let (code, said) = join(&named);
        assert_eq!(code, Some(0), "{said}");
        let router = std::fs::read_to_string(dir.path().join("node.route.yml")).unwrap();
        assert!(router.contains(&format!("\"{ADDRESS}\"")), "{router}");
    });
}

/// `init` and the router refuse in one line, and change nothing.
#[test]
fn bad_input_gets_one_line() {
    on_machines(2, |network| async move {
        let dir = osuser::server_dir("hathi-floating-");
        let machine = network.machine(0);
        let (own, neighbour, free, far) = ("10.77.0.11", "10.77.0.12", "10.77.0.9", "192.0.2.9");
        let no_subnet = "is in no subnet of this machine";
        let assert_refusal = |code: Option<i32>, said: &str, words: &str| {
            assert_eq!((code, said.lines().count()), (Some(1), 1), "{said}");
            assert!(said.contains(words), "no {words:?} in: {said}");
        };

        let (place, programs) = (dir.path().display(), yaml::bin_dir());
        let init = format!(
            "init --yes --address {own} --bin-dir {programs} --directory {place} --file {place}/node.yml"
        );
        for (address, words) in [(neighbour, "in use"), (own, "in use"), (far, no_subnet)] {
            let (code, said) =
                run_as_root(machine, &format!("{init} --floating-address {address}"));
            assert_refusal(code, &said, words);
            assert!(said.contains(address), "{said}");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{address}");
        }

        let hathi = program::executable_by_servers(Path::new(crate::hathi()), dir.path());
        let cases = [
            (own, free, "-all,+net_raw", "CAP_NET_ADMIN"),
            (own, free, "-all,+net_admin", "CAP_NET_RAW"),
            (own, far, CAPABILITIES, no_subnet),
            (own, own, CAPABILITIES, "is in use"),
            (neighbour, free, CAPABILITIES, neighbour),
        ];
        for (i, (member, address, capabilities, words)) in cases.into_iter().enumerate() {
            let file = dir.path().join(format!("{i}.route.yml"));
            let members = [format!("http://{member}:8008")];
            let settings = json!({"scope": SCOPE, "members": members, "floating_address": address});
            std::fs::write(&file, settings.to_string()).unwrap();
            let mut router = start_router_with(&hathi, machine, &file, capabilities);
            let code = router.ended().and_then(|status| status.code());
            let said = tail(router.log(), 20);
            assert_refusal(code, &said, words);
            assert_eq!(said.matches(words).count(), 1, "{said}");
        }
        assert!(holders(&network, ADDRESS).is_empty());
        assert!(machine.has_address(machine.address.into()));
    });
}

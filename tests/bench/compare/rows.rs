//! The table of all that is measured. A new measurement is a new row, usually with a line of shell over `tools.sh`.
//!
//! Each budget is in seconds on two quiet cores. A row gets as many rounds as fit into its budget, and at least one.

use crate::faults::Fault;

/// A cluster from `hathi init`. Its rows are measured one after the other, and each leaves it fit for the next.
#[derive(Clone, Copy, PartialEq)]
pub struct Scene {
    pub name: &'static str,
    pub title: &'static str,
    /// The budget of its set-up.
    pub budget: f64,
    pub members: usize,
    pub has_witness: bool,
    /// Patroni always is.
    pub is_on_etcd: bool,
    pub round_trip_ms: u64,
    /// The tables of pgbench, which also runs during each failure. The buffers hold a quarter of them.
    pub megabytes: u32,
    pub databases: u32,
    pub timelines: u32,
    /// Gives each member a file system that can hang.
    pub has_disks: bool,
    /// With a front, the figure of a failure is that of the applications behind it.
    pub front: Option<Front>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Front {
    FloatingAddress,
    Haproxy,
    Pgbouncer,
}

/// The measuring functions.
#[derive(Clone)]
pub enum Step {
    /// The longest time without a commit.
    Outage(Fault),
    /// The time from the start of a former primary, which has diverged, until the cluster survives a failure.
    Return,
    /// The same from `hathi init --join` on a new machine.
    NewMember,
    /// The figure that this shell code prints, usually by `time`.
    Script(String),
    /// The time for so many requests at once, each on a new connection with TLS.
    Get(&'static str, usize),
    /// Processor seconds an hour and member, of the agent with its guard and its store.
    Idle,
    /// Private megabytes of an agent after so many changes of the leader.
    Memory(usize),
}

/// What a row is compared with. The numbers are budgets.
#[derive(Clone)]
pub enum Peer {
    None,
    /// The same step on a cluster of Patroni. The target is half of its figure.
    Patroni(f64),
    /// The same where Patroni waits for a lease, so that several such rows run at a time.
    WaitingPatroni,
    /// The same figure of Patroni as that of this other row.
    PatroniOf(String),
    /// A script with the bare tool. The target is 1.1 times its figure, plus two seconds.
    Bare(&'static str, f64),
    /// The same without a target.
    Reference(&'static str, f64),
}

#[derive(Clone)]
pub struct Row {
    /// `SCENE/WORD`, for the filter and the results.
    pub name: String,
    pub feature: String,
    pub interface: &'static str,
    pub scene: Scene,
    pub step: Step,
    pub budget: f64,
    pub peer: Peer,
    /// A fixed target. For an outage it holds for the longest round, and otherwise for the median.
    pub at_most: Option<f64>,
    /// The same row at the usual size. This one may exceed it only by the factor by which the bare tool grows.
    pub usual: Option<String>,
    pub most_rounds: usize,
    /// True if the next row needs a new cluster.
    pub spoils: bool,
}

impl Row {
    pub fn unit(&self) -> &'static str {
        match self.step {
            Step::Idle => "s/h",
            Step::Memory(_) => "MB",
            _ => "s",
        }
    }

    fn beside(self, peer: Peer) -> Self {
        Self { peer, ..self }
    }

    fn at_most(self, target: f64) -> Self {
        Self { at_most: Some(target), ..self }
    }

    fn through(self, interface: &'static str) -> Self {
        Self { interface, ..self }
    }

    fn once(self) -> Self {
        Self { most_rounds: 1, ..self }
    }

    fn spoiling(self) -> Self {
        Self { spoils: true, ..self.once() }
    }

    fn word(&self) -> &str {
        &self.name[self.scene.name.len() + 1..]
    }

    /// Compares this row with the one of the same word in that scene.
    fn grown_from(self, usual: Scene) -> Self {
        Self { usual: Some(format!("{}/{}", usual.name, self.word())), ..self }
    }
}

impl Scene {
    const fn of(name: &'static str, title: &'static str, budget: f64) -> Self {
        Self {
            name,
            title,
            budget,
            members: 3,
            has_witness: false,
            is_on_etcd: false,
            round_trip_ms: 0,
            megabytes: 0,
            databases: 0,
            timelines: 1,
            has_disks: false,
            front: None,
        }
    }

    /// Two members and a witness. A third copy of the large data would cost too much time and disk.
    const fn pair(name: &'static str, title: &'static str, budget: f64) -> Self {
        Self { members: 2, has_witness: true, ..Self::of(name, title, budget) }
    }

    fn row(self, word: &str, feature: &str, step: Step, budget: f64) -> Row {
        Row {
            name: format!("{}/{word}", self.name),
            feature: feature.to_owned(),
            interface: "SQL",
            scene: self,
            step,
            budget,
            peer: Peer::None,
            at_most: None,
            usual: None,
            most_rounds: 5,
            spoils: false,
        }
    }

    fn outage(self, fault: Fault, budget: f64) -> Row {
        let (word, feature) = fault.names();
        self.row(word, feature, Step::Outage(fault), budget)
    }

    fn script(self, word: &str, feature: &str, code: &str, budget: f64) -> Row {
        self.row(word, feature, Step::Script(code.to_owned()), budget).through("ctl")
    }

    /// A command of `ctl`. In `code`, `@` is the timed command without its options.
    fn command(self, command: &str, code: &str, budget: f64) -> Row {
        let code = code.replace('@', &format!("time ctl {command}"));
        self.script(&command.replace(' ', "-"), &format!("`{command}`"), &code, budget)
    }

    fn get(self, path: &'static str) -> Row {
        let row =
            self.row(&format!("get{path}"), &format!("`GET {path}`"), Step::Get(path, 1), 0.4);
        Row { most_rounds: 25, ..row.through("REST") }
    }

    fn former_primary(self, budget: f64) -> Row {
        self.row("return", "A former primary returns", Step::Return, budget).through("agent")
    }

    fn idle(self, budget: f64) -> Row {
        self.row("idle", "Processor time of an idle member", Step::Idle, budget)
            .through("agent")
            .once()
    }
}

pub fn all() -> Vec<Row> {
    let parts = [failures(), applications(), topologies(), data(), catalogs()];
    let on_etcd = Scene { is_on_etcd: true, ..Scene::of("etcd", "Commands on etcd", 8.) };
    let embedded = Scene::of("ctl", "Commands on the embedded store", 8.);
    [parts.concat(), commands(embedded), commands(on_etcd), requests(), costs()].concat()
}

fn failures() -> Vec<Row> {
    let title = "Failures of three members with 500 MB";
    let scene = Scene { megabytes: 500, has_disks: true, ..Scene::of("failures", title, 45.) };
    let stop =
        |fault, target| scene.outage(fault, 33.).beside(Peer::WaitingPatroni).at_most(target);
    let crash = |fault| scene.outage(fault, 32.).beside(Peer::Patroni(32.)).at_most(2.);
    let title = "Four members in two sites, and a witness";
    let sites = Scene { members: 4, has_witness: true, ..Scene::of("sites", title, 15.) };
    vec![
        scene.outage(Fault::Switchover, 20.).beside(Peer::Patroni(20.)),
        stop(Fault::Death, 4.),
        stop(Fault::CutOff, 4.),
        stop(Fault::Paused, 4.),
        stop(Fault::Disk, 4.),
        stop(Fault::Replication, 4.),
        stop(Fault::Hang, 4.),
        stop(Fault::Agent, 4.),
        stop(Fault::Successor, 4.),
        stop(Fault::HungArchive, 8.),
        stop(Fault::LeftoverNames, 8.),
        stop(Fault::SecondDeath, 8.),
        crash(Fault::Backend),
        crash(Fault::Postmaster),
        sites.outage(Fault::Sites, 24.).beside(Peer::WaitingPatroni).at_most(4.),
    ]
}

/// An application may need one second more than the cluster's four. Patroni has no counterpart of PgBouncer's router.
fn applications() -> Vec<Row> {
    let mut rows = Vec::new();
    for (front, name, title) in [
        (Front::FloatingAddress, "floating", "Applications on a floating address"),
        (Front::Haproxy, "haproxy", "Applications behind HAProxy"),
        (Front::Pgbouncer, "pgbouncer", "Applications behind PgBouncer"),
    ] {
        let scene = Scene { front: Some(front), ..Scene::of(name, title, 8.) };
        for fault in [Fault::Switchover, Fault::Reboot, Fault::Death, Fault::Hang, Fault::CutOff] {
            let peer = match fault {
                _ if front == Front::Pgbouncer => Peer::None,
                Fault::Switchover => Peer::Patroni(22.),
                _ => Peer::WaitingPatroni,
            };
            rows.push(scene.outage(fault, 20.).through("drivers").beside(peer).at_most(5.));
        }
    }
    rows
}

fn topologies() -> Vec<Row> {
    let five = Scene { members: 5, ..Scene::of("five", "Five members", 12.) };
    let nine = Scene { members: 9, ..Scene::of("nine", "Nine members", 20.) };
    let distant =
        Scene { round_trip_ms: 80, ..Scene::of("80ms", "80 ms between three sites", 15.) };
    let mut rows = Vec::new();
    for (scene, target) in [(five, 4.), (distant, 3.), (nine, 4.)] {
        let peer = if scene == five { Peer::None } else { Peer::Patroni(14.) };
        rows.push(scene.outage(Fault::Switchover, 14.).beside(peer));
        rows.push(scene.outage(Fault::Death, 24.).beside(Peer::WaitingPatroni).at_most(target));
    }
    rows.extend([
        nine.command("list", "@", 1.).beside(Peer::Patroni(2.)),
        nine.get("/cluster").beside(Peer::Patroni(0.5)),
        nine.idle(25.).at_most(6.),
    ]);
    rows
}

fn data() -> Vec<Row> {
    let usual = Scene { megabytes: 500, ..Scene::pair("500mb", "Two members with 500 MB", 25.) };
    let large = Scene { megabytes: 5000, ..Scene::pair("5gb", "Two members with 5 GB", 150.) };
    // Takes the budgets of hathi and of the bare tool. A new member comes before the backups, or would be made of one.
    let copies = |scene: Scene, [new, verify, restore, upgrade]: [(f64, f64); 4]| {
        let verification = "backups on; time ctl backup --verify";
        let restoration = "backups on; time ctl restore --force";
        [
            (scene.row("new-member", "A new member", Step::NewMember, new.0).through("init"))
                .beside(Peer::Bare("bare_copy", new.1)),
            (scene.script("verify", "A verification", verification, verify.0))
                .beside(Peer::Bare("bare_verification", verify.1)),
            (scene.script("restore", "A restore", restoration, restore.0).once())
                .beside(Peer::Bare("bare_restore 2", restore.1)),
            (scene.outage(Fault::Upgrade, upgrade.0).spoiling())
                .beside(Peer::Bare("bare_upgrade", upgrade.1)),
        ]
    };
    let [new_member, verify, later @ ..] =
        copies(usual, [(18., 10.), (14., 25.), (25., 14.), (25., 18.)]);
    let rebuild = usual.script("rebuild", "A cluster from a backup", "from_backup", 12.);
    let mut rows = vec![
        usual.outage(Fault::Switchover, 14.),
        usual.outage(Fault::Death, 18.).at_most(4.),
        usual.outage(Fault::StandbyDeath, 14.).beside(Peer::WaitingPatroni).at_most(4.),
        usual.former_primary(22.).beside(Peer::Patroni(50.)),
        new_member,
        verify,
        rebuild.through("init").beside(Peer::Bare("bare_restore 1", 10.)),
    ];
    rows.extend(later);
    let grown = changes(large, 1.5).into_iter();
    let grown = grown.chain(copies(large, [(55., 50.), (80., 150.), (120., 90.), (30., 60.)]));
    rows.extend(grown.map(|row| row.grown_from(usual)));
    rows
}

/// The changes of the leader, whose budgets grow by `factor`.
fn changes(scene: Scene, factor: f64) -> [Row; 3] {
    [
        scene.outage(Fault::Switchover, 12. * factor),
        scene.outage(Fault::Death, 18. * factor).at_most(4.),
        scene.former_primary(18. * factor),
    ]
}

fn catalogs() -> Vec<Row> {
    let title = "Two members with 10 databases and 10 timelines";
    let usual = Scene { databases: 10, timelines: 10, ..Scene::pair("ten", title, 12.) };
    let title = "Two members with 1,000 databases";
    let databases =
        Scene { databases: 1000, timelines: 10, ..Scene::pair("databases", title, 200.) };
    let title = "Two members with 1,000 timelines";
    let timelines =
        Scene { databases: 10, timelines: 1000, ..Scene::pair("timelines", title, 14.) };
    let rows = |scene: Scene, factor| {
        let doctor = scene.command("doctor", "@ || findings", 1.5);
        let others = [doctor, scene.command("history", "@", 1.), scene.get("/history")];
        changes(scene, factor).into_iter().chain(others)
    };
    let grown = rows(databases, 2.).chain(rows(timelines, 1.));
    rows(usual, 1.).chain(grown.map(|row| row.grown_from(usual))).collect()
}

/// A command, its code, its budget, and that of `patronictl` if that has the command.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str, f64, Option<f64>)] = &[
    ("list",            "@", 0.8, Some(2.)),
    ("topology",        "@", 0.8, Some(2.)),
    ("history",         "@", 0.8, Some(2.)),
    ("show-config",     "@", 0.8, Some(2.)),
    ("dsn",             "@", 0.8, Some(2.)),
    ("version",         "@ $CLUSTER", 0.8, Some(2.)),
    ("query",           "@ -U postgres -c 'SELECT 1'", 0.8, Some(2.)),
    ("reload",          "@ $CLUSTER --force", 0.8, Some(2.)),
    ("flush",           "ctl restart $CLUSTER --force --scheduled $LATER; @ $CLUSTER restart --force", 1., Some(3.)),
    ("edit-config",     "@ --force -p work_mem=$((4096 + RANDOM))kB", 0.8, Some(2.)),
    ("pause",           "@ --wait; ctl resume --wait", 1.5, Some(4.)),
    ("resume",          "ctl pause --wait; @ --wait", 1.5, Some(4.)),
    ("restart",         "@ $CLUSTER --force", 4., Some(10.)),
    ("reinit",          "@ $CLUSTER $STANDBY --force --wait", 4., Some(10.)),
    ("switchover",      "@ --force --leader $LEADER --candidate $STANDBY", 4., Some(12.)),
    ("failover",        "@ --force --candidate $STANDBY", 4., Some(12.)),
    ("demote-cluster",  "@ --force --restore-command false $UNCHECKED; ctl promote-cluster --force", 5., Some(15.)),
    ("promote-cluster", "ctl demote-cluster --force --restore-command false $UNCHECKED; @ --force", 5., Some(15.)),
    ("health",          "@ || findings", 0.8, None),
    ("doctor",          "@ || findings", 0.8, None),
    ("diff",            "@ || findings", 0.8, None),
    ("clusters",        "@ || findings", 0.8, None),
    ("events",          "@", 0.8, None),
    ("explain",         "@", 0.8, None),
    ("wait",            "@ all-streaming", 0.8, None),
    ("psql",            "@ -- -c 'SELECT 1'", 0.8, None),
    ("top",             "first_picture", 0.8, None),
    ("completions",     "@ bash", 0.8, None),
    ("man-pages",       "mkdir -p man; @ man", 0.8, None),
    ("dcs status",      "@", 0.8, None),
    ("dcs token",       "@", 0.8, None),
    ("dcs save",        "rm -f saved; @ saved", 0.8, None),
    ("dcs restore",     "rm -f saved; ctl dcs save saved; @ saved --force", 0.8, None),
    ("accept-loss",     "lose_slot; @ --slot lost; ctl edit-config --force -s slots=null", 5., None),
    ("backup",          "backups on; @", 10., None),
    ("with-backup",     "backups on; @ psql -c 'SELECT 1'", 4., None),
];

/// The same for the commands after which the benchmark cannot use the cluster.
#[rustfmt::skip]
const LAST_COMMANDS: &[(&str, &str, f64, Option<f64>)] = &[
    ("change-passwords", "@ --force", 3., None),
    ("rotate-secret",    "@ --force", 4., None),
    ("dcs remove",       "stop_agents $STANDBY; @ $STANDBY --force", 3., None),
    ("dcs move",         "move_store", 8., None),
    ("remove",           "printf '%s\\n' $CLUSTER 'Yes I am aware' $LEADER >answers; @ $CLUSTER <answers", 1., Some(2.)),
];

/// `patronictl` is measured once, with the rows on etcd.
fn commands(scene: Scene) -> Vec<Row> {
    let row = |&(command, code, budget, patroni): &(&str, &str, f64, Option<f64>)| {
        let row = scene.command(command, code, budget);
        let peer = match patroni {
            Some(budget) if scene.is_on_etcd => Peer::Patroni(budget),
            Some(_) => Peer::PatroniOf(format!("etcd/{}", row.word())),
            None => Peer::None,
        };
        row.beside(peer)
    };
    let code = "TIMEFORMAT='figure %3U %3S'; time ctl list";
    let mut rows =
        vec![scene.script("list-cpu", "`list`, processor time", code, 0.8).at_most(0.02)];
    rows.extend(COMMANDS.iter().map(row));
    // The scenes with data have a restore and an upgrade on the embedded store.
    if scene.is_on_etcd {
        rows.push(scene.command("restore", "backups on; @ --force --again", 10.));
        rows.push(scene.outage(Fault::Upgrade, 18.).spoiling());
    }
    rows.extend(LAST_COMMANDS.iter().map(|it| row(it).spoiling()));
    if !scene.is_on_etcd {
        let code = "stop_agents $STANDBY $LEADER; @ --force --promote";
        rows.push(scene.command("dcs recover", code, 35.).spoiling());
    }
    rows
}

/// The paths that Patroni has too.
#[rustfmt::skip]
const SHARED_PATHS: [&str; 26] = [
    "/", "/primary", "/read-write", "/master", "/leader", "/standby-leader", "/standby_leader", "/replica", "/read-only",
    "/sync", "/synchronous", "/quorum", "/async", "/asynchronous", "/read-only-sync", "/read-only-synchronous",
    "/read-only-quorum", "/health", "/liveness", "/readiness", "/patroni", "/cluster", "/history", "/metrics", "/config",
    "/failsafe",
];
#[rustfmt::skip]
const OWN_PATHS: [&str; 8] =
    ["/heartbeat", "/event-log", "/decisions", "/openapi.json", "/settings", "/profile", "/transactions", "/ui"];

/// As [`COMMANDS`]. `@` is the request without its host and its body.
#[rustfmt::skip]
const REQUESTS: &[(&str, &str, f64, Option<f64>)] = &[
    ("GET /events",                       "first_event", 1., None),
    ("GET /decisions/{number}",           "api GET /decisions/$(last_decision)", 1., None),
    ("GET /decisions/{number}/recording", "api GET /decisions/$(last_decision)/recording", 1., None),
    ("POST /settings",     "api GET /config >/dev/null; @ \"$(cat answer)\"", 1., None),
    ("PUT /config",        "api GET /config >/dev/null; @ \"$(jq \".postgresql.parameters.work_mem = 4096 + $RANDOM\" answer)\"", 1., Some(1.)),
    ("PATCH /config",      "@ \"$(jq -n \".postgresql.parameters.work_mem = 4096 + $RANDOM\")\"", 1., Some(1.)),
    ("POST /reload",       "@", 1., Some(1.)),
    ("DELETE /restart",    "ctl restart $CLUSTER $LEADER --force --scheduled $LATER; @", 1., Some(2.)),
    ("DELETE /switchover", "ctl switchover --force --leader $LEADER --candidate $STANDBY --scheduled $LATER; @", 1., Some(2.)),
    ("POST /restart",      "@ {}", 3., Some(6.)),
    ("POST /reinitialize", "API=$STANDBY_HOST; @ '{\"force\": true}'; copied_again", 4., Some(10.)),
    ("POST /switchover",   "@ \"$(order)\"", 4., Some(12.)),
    ("POST /failover",     "@ \"$(order)\"", 4., Some(12.)),
];

fn requests() -> Vec<Row> {
    let scene = Scene::of("rest", "The REST API with TLS", 8.);
    let mut rows = Vec::from(SHARED_PATHS.map(|path| scene.get(path).beside(Peer::Patroni(0.5))));
    rows.extend(OWN_PATHS.map(|path| scene.get(path)));
    for path in ["/primary", "/patroni"] {
        let feature = format!("`GET {path}`, 100 at once");
        let row = scene.row(&format!("crowd{path}"), &feature, Step::Get(path, 100), 1.);
        rows.push(row.through("REST").beside(Peer::Patroni(3.)));
    }
    for &(request, code, budget, patroni) in REQUESTS {
        let (word, code) =
            (request.replace(' ', "").to_lowercase(), code.replace('@', &format!("api {request}")));
        let row = scene.script(&word, &format!("`{request}`"), &code, budget).through("REST");
        rows.push(row.beside(patroni.map_or(Peer::None, Peer::Patroni)));
    }
    rows
}

fn costs() -> Vec<Row> {
    let scene = Scene::of("costs", "What three members cost", 8.);
    let memory = |count: usize, budget| {
        let feature = format!("Private memory after {count} changes of the leader");
        let row = scene.row(&format!("memory-{count}"), &feature, Step::Memory(count), budget);
        row.through("agent").once()
    };
    let pgbench = scene.script("pgbench", "A transaction of pgbench", "latency", 22.);
    vec![
        scene.script("init", "Writing the file", "time init_here", 1.).through("init"),
        scene
            .script("first-commit", "A new cluster's first commit", "from_nothing", 6.)
            .through("init"),
        scene.idle(50.).beside(Peer::Patroni(25.)).at_most(6.),
        memory(10, 16.),
        Row { usual: Some("costs/memory-10".to_owned()), ..memory(200, 275.) },
        pgbench.through("SQL").beside(Peer::Reference("bare_pgbench", 22.)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_name_is_that_of_one_row() {
        let rows = all();
        let names = BTreeSet::from_iter(rows.iter().map(|row| &row.name));
        assert_eq!(names.len(), rows.len());
        for row in &rows {
            let peer = if let Peer::PatroniOf(name) = &row.peer { Some(name) } else { None };
            for other in row.usual.iter().chain(peer) {
                assert!(names.contains(other), "{} refers to {other}", row.name);
            }
        }
    }

    #[test]
    fn each_request_of_a_user_has_a_row() {
        // Only agents and routers send these, and the last one has no effect.
        let internal = "POST /switchover/paused POST /page_lsns POST /upgrade_bundle POST /failsafe \
                        POST /namesake POST /citus POST /mpp POST /sigterm ";
        let api: serde_json::Value =
            serde_json::from_str(include_str!("../../../src/api/openapi.json")).unwrap();
        let features = BTreeSet::from_iter(requests().into_iter().map(|row| row.feature));
        for (path, methods) in api["paths"].as_object().unwrap() {
            for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
                let request = format!("{method} {path}");
                let is_for_users = methods.get(method.to_lowercase()).is_some()
                    && !internal.contains(&format!("{request} "));
                assert_eq!(features.contains(&format!("`{request}`")), is_for_users, "{request}");
            }
        }
    }
}

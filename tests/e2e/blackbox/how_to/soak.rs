//! A long run as a user has it: five members in two sites and a witness, from `hathi init`, with backups, a floating
//! address and pgbench, through rounds of mixed failures. `tests/scripts/soak` runs it on a release build and on a
//! disk.

use super::machines::Machines;
use hathi_test_support::chaos::{Excuses, Fault, Roles};
use hathi_test_support::problems::ProblemLog;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const MEMBERS: [usize; 5] = [1, 2, 3, 4, 5];
const SECOND_SITE: [usize; 2] = [4, 5];
const WITNESS: usize = 6;
const CLIENT: usize = 8;
const PGBENCH: &str = "/usr/lib/postgresql/15/bin/pgbench";
const URI: &str = "'postgresql://app:change-me@10.0.0.9/postgres?connect_timeout=2&tcp_user_timeout=3000&keepalives_idle=1'";
/// Each run of pgbench has one client, so the number of transactions that it reports names the confirmed rows.
const TRANSACTION: &str = r"\set n :n + 1
\set account random(1, 500000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :account;
INSERT INTO ledger VALUES (:run, :n);
COMMIT;
";
/// The line that begins each phase of a switchover, and whether the candidate logs it rather than the leader.
const PHASES: [(&str, bool); 4] = [
    ("switchover: demoting myself", false),
    ("received fast shutdown request", false),
    ("leader lock: release leader", false),
    ("received promote request", true),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Victim {
    Ctl,
    LeadersAgent,
    CandidatesAgent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    Death,
    SecondDeath,
    StandbysDeath,
    LostSite,
    CutLeader,
    KilledPostmaster,
    KilledInSwitchover(Victim, usize),
}

fn round() -> Vec<Failure> {
    use Failure::*;
    let victims = [Victim::Ctl, Victim::LeadersAgent, Victim::CandidatesAgent];
    let kills = (0..PHASES.len()).flat_map(|phase| victims.map(|it| KilledInSwitchover(it, phase)));
    let others = [SecondDeath, StandbysDeath, LostSite, CutLeader, KilledPostmaster, Death];
    others.into_iter().chain(kills).collect()
}

struct Soak {
    machines: Machines,
    problems: ProblemLog,
    excuses: Excuses,
    /// The leader under each failure that has stopped its server.
    stopped: Vec<usize>,
    /// The problems with a cause, and those without one.
    excused: usize,
    false_alarms: Vec<String>,
    /// Seconds from each failure until the next commit through the floating address. In a switchover that commit is
    /// tried after the command has ended, which can be much later than the clients write again.
    waits: BTreeMap<Failure, Vec<f64>>,
}

async fn make_cluster() -> Machines {
    let mut machines = Machines::new();
    (1..=WITNESS).chain([CLIENT]).for_each(|n| machines.boot(n));
    let init = "hathi init --yes --address 10.0.0.1 --others 10.0.0.2,10.0.0.3,10.0.0.4,10.0.0.5 --clients 10.0.0.0/24 \
                --bin-dir /usr/lib/postgresql/15/bin --floating-address 10.0.0.9 --backup /var/lib/pgbackrest --start";
    for n in MEMBERS {
        // The machines have their own directories in memory.
        machines
            .run(
                n,
                &format!(
                    "install -d -o postgres /mnt/db{n}; mount --bind /mnt/db{n} /var/lib/postgresql"
                ),
            )
            .await;
    }
    let said = machines.run(1, init).await;
    machines.run(1, "sed -n 's/^# secret: //p' /etc/hathi/main.yml >/mnt/secret").await;
    for (n, line) in (2..).zip(said.lines().filter(|line| line.contains("hathi init --join"))) {
        machines.run(n, &format!("{line} </mnt/secret")).await;
    }
    machines.shows(1, "hathi ctl health", "4 standbys stream").await;
    let witness =
        "hathi init --join 10.0.0.1 --address 10.0.0.6 --witness --start --yes </mnt/secret";
    machines.run(WITNESS, witness).await;
    for n in MEMBERS {
        let site = if SECOND_SITE.contains(&n) { "west" } else { "east" };
        let keys = format!(
            "site: {site}\ntags: {{failover_priority: {}}}\nbackup: {{schedule: '*/20 * * * *', verify_schedule: '30 * * * *'}}\n",
            if n == 1 { 2 } else { 1 }
        );
        machines.write(n, "/etc/hathi/main.local.yml", &keys).await;
        machines.run(n, "systemctl reload hathi@main").await;
    }
    machines
}

impl Soak {
    async fn start() -> Self {
        let machines = make_cluster().await;
        let names = Vec::from_iter((1..=WITNESS).map(|n| format!("db{n}")));
        let logs =
            names.iter().map(|it| (it.clone(), machines.dir.path().join(format!("{it}.log"))));
        let (problems, excuses) = (ProblemLog::of_files(logs), Excuses::new(names.clone()));
        let mut soak = Self {
            machines,
            problems,
            excuses,
            stopped: Vec::new(),
            excused: 0,
            false_alarms: Vec::new(),
            waits: BTreeMap::new(),
        };
        let (leader, machines) = (soak.whole_under().await, &soak.machines);
        machines
            .sql(
                leader,
                "CREATE ROLE app LOGIN PASSWORD 'change-me'; GRANT CREATE ON SCHEMA public TO app",
            )
            .await;
        let ledger = "CREATE TABLE ledger (run bigint, n int, PRIMARY KEY (run, n))";
        machines.run(CLIENT, &format!("{PGBENCH} -qi -s 5 {URI}; psql {URI} -c '{ledger}'")).await;
        machines.write(CLIENT, "transaction.sql", TRANSACTION).await;
        let runs = format!(
            r#"while [ -e running ]; do run=$(date +%s%N)
               flock -s transaction.sql {PGBENCH} -n -T 10 -R 30 -D run=$run -D n=0 -f transaction.sql {URI} |
               sed -n "s/^number of transactions actually processed: /$run /p" >>/mnt/confirmed || sleep 0.2; done"#
        );
        machines
            .run(CLIENT, &format!("touch running; for _ in 1 2 3; do {runs} &>/dev/null & done"))
            .await;
        // While a cluster starts, its members rightly miss each other.
        soak.problems.read_files();
        soak
    }

    /// Waits until all machines are back and the cluster survives two failures again, and returns the leader. Each
    /// standby may then be the candidate of a switchover.
    async fn whole_under(&self) -> usize {
        self.machines.shows(WITNESS, "hathi witness --check /etc/hathi/main.yml", "6 of 6").await;
        let ask = "health=$(hathi ctl health); [[ $health == *'4 standbys stream'* ]]; list=$(hathi ctl list); echo \"$list\"; \
                   [[ $list == *'on, armed'*'survives 2'* && $(grep -c 'Quorum Standby' <<<\"$list\") = 4 ]]";
        let list = self.machines.shows(2, ask, "held by db").await;
        let leader = list.lines().find(|line| line.contains("Leader")).unwrap();
        MEMBERS.into_iter().find(|n| leader.contains(&format!("db{n}"))).unwrap()
    }

    /// Waits for a commit through the floating address, and returns the member that has made it.
    async fn commit(&self) -> usize {
        let ask = format!("timeout 3 psql {URI} -XAtc 'UPDATE pgbench_branches SET bbalance = 0'");
        self.machines.shows(CLIENT, &ask, "UPDATE").await;
        let ask = "for n in 1 2 3 4 5; do curl -skfm 0.5 -o /dev/null https://10.0.0.$n:8008/primary && echo db$n & done; wait";
        self.machines.shows(CLIENT, ask, "db").await.trim()[2..3].parse().unwrap()
    }

    fn excuse(&mut self, fault: Fault, n: usize) {
        self.excuses.begin(fault, Roles { primary: n - 1, replica: n - 1, other: n - 1 });
    }

    fn count_problems(&mut self) {
        for problem in self.problems.read_files() {
            // The end of a primary also ends its backup, and the problem lasts until the next one, beyond this failure.
            let failed_on =
                |n| problem.what.starts_with(&format!("the last backup failed on db{n}"));
            let was_interrupted = self.stopped.iter().rev().take(3).any(failed_on);
            if was_interrupted || self.excuses.cover(&problem) {
                self.excused += 1;
            } else {
                println!("without a cause: {problem}");
                self.false_alarms.push(problem.to_string());
            }
        }
    }

    /// Ends the router too, which runs as a user of its own.
    async fn cut_power(&mut self, n: usize, leader: usize) {
        self.excuse(if n == leader { Fault::PrimaryKilled } else { Fault::ReplicaKilled }, n);
        self.machines.cut_power(n).await;
        let line = "kill -KILL $(cat /run/route.pid); ip address del 10.0.0.9/32 dev eth0 || true";
        self.machines.run(n, line).await;
    }

    async fn power_on(&self, n: usize) {
        self.machines.power_on(n).await;
        self.machines.run(n, "systemctl enable --now --no-block hathi-route@main").await;
    }

    async fn kill_in_switchover(
        &mut self,
        victim: Victim,
        phase: usize,
        leader: usize,
        candidate: usize,
    ) {
        let (words, is_candidates) = PHASES[phase];
        let log = format!("/mnt/db{}.log", if is_candidates { candidate } else { leader });
        let size = self.machines.run(CLIENT, &format!("stat -c %s {log}")).await;
        let phase_begins =
            format!("grep -qF '{words}' < <(timeout 60 tail -c +{} -f {log} 2>&-)", size.trim());
        let switchover = format!("hathi ctl switchover --candidate db{candidate} --force");
        let n = match victim {
            Victim::Ctl => {
                let line =
                    format!("{switchover} & ctl=$!; {phase_begins}; kill -KILL $ctl || true");
                self.machines.run(leader, &line).await;
                self.machines.has(candidate, "SELECT pg_is_in_recovery()", "f").await;
                return;
            }
            Victim::LeadersAgent => leader,
            Victim::CandidatesAgent => candidate,
        };
        self.excuse(Fault::PrimaryAgentKilled, n);
        // As systemd does.
        let kill = format!(
            "{phase_begins}; kill -KILL $(cat /run/main.pid); sleep 1; systemctl start hathi@main"
        );
        // The command may rightly say that the switchover has failed, or that it does not know the outcome.
        let switchover = format!("{switchover} # exit status 0, 1 or 3");
        tokio::join!(self.machines.run(n, &kill), self.machines.run(leader, &switchover));
    }

    /// Makes a failure happen, waits for a commit, and repairs it. `turn` chooses among the standbys.
    async fn fail(&mut self, failure: Failure, turn: usize) {
        let leader = self.whole_under().await;
        let standby = (leader + turn % 4) % 5 + 1;
        println!("{failure:?} under db{leader}");
        let spares_leader = failure == Failure::StandbysDeath
            || (failure == Failure::LostSite && !SECOND_SITE.contains(&leader));
        self.stopped.extend((!spares_leader).then_some(leader));
        let (mut dead, mut began) = (Vec::new(), Instant::now());
        match failure {
            Failure::Death => dead.push(leader),
            Failure::SecondDeath => {
                self.cut_power(leader, leader).await;
                let next = self.commit().await;
                self.stopped.push(next);
                began = Instant::now();
                self.cut_power(next, next).await;
                self.commit().await;
                self.waits.entry(failure).or_default().push(began.elapsed().as_secs_f64());
                self.power_on(leader).await;
                self.power_on(next).await;
                return self.settle().await;
            }
            Failure::StandbysDeath => dead.push(standby),
            Failure::LostSite => dead.extend(SECOND_SITE),
            Failure::CutLeader => {
                self.excuse(Fault::PrimaryCut, leader);
                self.machines.run(leader, "nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; policy drop; }; add rule ip cut in iif lo accept'").await;
            }
            Failure::KilledPostmaster => {
                self.excuse(Fault::PrimaryPostmasterKilled, leader);
                self.machines
                    .run(leader, "kill -KILL $(head -1 ~postgres/hathi-main/postmaster.pid)")
                    .await;
            }
            Failure::KilledInSwitchover(victim, phase) => {
                self.kill_in_switchover(victim, phase, leader, standby).await;
            }
        }
        for &n in &dead {
            self.cut_power(n, leader).await;
        }
        self.commit().await;
        self.waits.entry(failure).or_default().push(began.elapsed().as_secs_f64());
        self.machines.run(leader, "nft flush ruleset").await;
        for n in dead {
            self.power_on(n).await;
        }
        self.settle().await;
    }

    /// Waits until the cluster is whole, after which no problem has a cause.
    async fn settle(&mut self) {
        self.count_problems();
        self.whole_under().await;
        self.count_problems();
        self.excuses.clear();
    }

    /// This comes first, because there is no failback after six promotions in a day.
    async fn fail_back(&mut self) {
        self.machines.run(2, "hathi ctl edit-config --force -s failback_after=10").await;
        self.machines.has(1, "SELECT pg_is_in_recovery()", "f").await;
        self.fail(Failure::Death, 0).await;
        self.machines.has(1, "SELECT pg_is_in_recovery()", "f").await;
        self.machines.run(2, "hathi ctl edit-config --force -s failback_after=0").await;
    }

    /// Stops the clients, checks that each member has each confirmed row, and returns their number.
    async fn verify(&self) -> usize {
        self.machines.run(CLIENT, "rm running").await;
        let runs =
            self.machines.shows(CLIENT, "flock -n transaction.sql cat /mnt/confirmed", " ").await;
        let rows =
            runs.lines().map(|it| it.split_once(' ').unwrap().1.parse::<usize>().unwrap()).sum();
        let leader = self.whole_under().await;
        self.machines.sql(leader, "CREATE TABLE confirmed (run bigint, last int); COPY confirmed FROM '/mnt/confirmed' (DELIMITER ' ')").await;
        let ask = "SELECT count(*), (SELECT count(*) FROM ledger) = (SELECT sum(abalance) FROM pgbench_accounts) \
                   FROM confirmed JOIN ledger USING (run) WHERE n <= last";
        for n in MEMBERS {
            self.machines.has(n, ask, &format!("{rows}|t")).await;
        }
        self.machines.run(2, "hathi ctl backup; hathi ctl backup --verify").await;
        rows
    }
}

/// `SOAK_MINUTES` is the time after which no further round begins.
#[tokio::test(flavor = "multi_thread")]
async fn mixed_failures_lose_no_row() {
    let minutes = std::env::var("SOAK_MINUTES").map_or(0, |it| it.parse().expect("SOAK_MINUTES"));
    let (mut soak, began, mut turn) = (Soak::start().await, Instant::now(), 0);
    soak.fail_back().await;
    while turn == 0 || began.elapsed() < Duration::from_secs(60 * minutes) {
        for failure in round() {
            soak.fail(failure, turn + turn / round().len()).await;
            turn += 1;
        }
    }
    let rows = soak.verify().await;
    soak.count_problems();
    println!(
        "soak: {:<42}{:>6}{:>10}{:>10}",
        "seconds until the next commit", "times", "median", "longest"
    );
    for (failure, waits) in &mut soak.waits {
        waits.sort_by(f64::total_cmp);
        let (count, name) = (waits.len(), format!("{failure:?}"));
        println!("soak: {name:<42}{count:>6}{:>10.1}{:>10.1}", waits[count / 2], waits[count - 1]);
    }
    println!(
        "soak: {} minutes, {rows} confirmed rows on each member, {} problems with a cause and {} without",
        began.elapsed().as_secs() / 60,
        soak.excused,
        soak.false_alarms.len()
    );
    assert!(rows > 0 && soak.false_alarms.is_empty(), "{:#?}", soak.false_alarms);
}

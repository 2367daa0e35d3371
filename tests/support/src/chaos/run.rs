//! Runs the schedule. Every run ends with a verdict: a cluster that does not recover is in doubt.

use crate::chaos::excuses::Excuses;
use crate::chaos::faults::{Roles, heal, inject};
use crate::chaos::schedule::TTL;
use crate::chaos::{Evidence, Fault, Judgement, Mode, Schedule, Step, Table, Verdict, judge};
use crate::check::{Loss, longest_gap, one_primary, rows_agree};
use crate::cluster::{Agent, Cluster, ClusterOptions, Store};
use crate::fast_failover::looks_armed;
use crate::network::Network;
use crate::problems::ProblemLog;
use crate::writers::{Pace, TABLE, Writers};
use crate::{sql, wait, yaml};
use serde_json::json;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause between two rows of one writer.
const PAUSE: Duration = Duration::from_millis(20);
/// Time within which the cluster must be healthy again. After that it has not survived.
const SETTLED: Duration = Duration::from_secs(600);
/// The greatest lag of a standby in a cluster that is healthy again.
const SETTLED_LAG: Duration = Duration::from_secs(2);
/// Time for which a healed fault can still raise a problem: so many leases, but at least a minute. A wait is reported after
/// one lease or 20 s, and a member that does not answer after two leases or 30 s.
const AFTERMATH_TTLS: u32 = 3;
const MIN_AFTERMATH: Duration = Duration::from_secs(60);

/// Options of a chaos run.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    /// Duration of the injection of faults. The final verification takes additional time.
    pub lasts: Duration,
    pub store: Store,
    pub mode: Mode,
    /// The lease in seconds; `None`: the timing of `hathi init`. The faults last longer or shorter with it.
    pub ttl: Option<u32>,
    pub agent: Agent,
    /// The hathi binary under test.
    pub hathi: String,
    /// True if the guard runs. Without it, a frozen or killed agent leaves a primary behind: the control run.
    pub guard: bool,
    /// Only these faults, in the order of the seed; empty: all.
    pub only: Vec<Fault>,
    /// Shortest duration of each fault.
    pub min_hold: Duration,
    /// True if wall clocks can jump here (libfaketime).
    pub wall_clocks: bool,
}

impl Options {
    /// The schedule of this run. Faults that are impossible here (the guard is off, clocks cannot jump) are
    /// left out; the rest of the seed's schedule stays the same, so that two agents can be compared.
    pub fn schedule(&self) -> impl Iterator<Item = Step> + use<> {
        let guarded = self.guard && self.agent == Agent::Hathi;
        let wall_clocks = self.wall_clocks;
        let mut deck = if self.only.is_empty() { Fault::ALL.to_vec() } else { self.only.clone() };
        deck.retain(|fault| {
            !fault.needs_embedded_store() || (self.store, self.agent) == (Store::Raft, Agent::Hathi)
        });
        let ttl = self.ttl.unwrap_or(yaml::INIT_TTL);
        let (min_hold, scale) = (self.min_hold, f64::from(ttl) / TTL as f64);
        let possible = move |f: Fault| {
            (guarded || !f.needs_guard()) && (wall_clocks || !f.needs_wall_clocks())
        };
        let deck = if deck.iter().any(|f| possible(*f)) { deck } else { Vec::new() };
        let steps = Schedule::new(self.seed, deck).filter(move |step| possible(step.fault));
        let is_fast = self.mode == Mode::Fast;
        steps.map(move |step| {
            // Half of the faults last 0.5 to 2 s, and so end just before, in or after a revocation. `between` is the
            // source of chance, because another draw would change the schedule of every seed.
            let hold = if is_fast && step.between < Duration::from_secs(3) {
                Duration::from_millis(500) + step.between / 2
            } else {
                step.hold.mul_f64(scale)
            };
            Step { hold: hold.max(min_hold), ..step }
        })
    }

    pub(super) fn cluster(&self, network: &Arc<Network>) -> ClusterOptions {
        let mut options =
            ClusterOptions::new(self.agent, self.store, &self.hathi).initialized_on(network);
        options.wall_clocks = self.wall_clocks;
        options.dcs = self.mode.dcs();
        if let Some(ttl) = self.ttl {
            yaml::merge(&mut options.dcs, &yaml::timing(ttl));
        }
        if !self.guard && self.agent == Agent::Hathi {
            options.local = json!({"guard": {"mode": "off"}});
        }
        options
    }
}

/// Result of a chaos run.
#[derive(Debug)]
pub struct Outcome {
    pub verdict: Verdict,
    pub why: Vec<String>,
    pub table: Table,
    pub acknowledged: usize,
    /// Number of rows that are gone and may be, in this mode.
    pub permitted: usize,
    /// Number of rows of which the writers do not know whether they were committed.
    pub unanswered: u64,
    /// The end of every log, if the verdict is not clean.
    pub report: String,
}

struct Run<'a> {
    network: Arc<Network>,
    mode: Mode,
    cluster: Cluster,
    writers: Writers,
    table: Table,
    windows: Vec<Loss>,
    /// Time since which rows may be lost with the primary; `None` when the cluster is healthy.
    losing: Option<Instant>,
    /// Time at which all standbys were last seen to have caught up. Any fault since then may have left one behind.
    settled_at: Instant,
    problems: ProblemLog,
    excuses: Excuses,
    /// Time for which a healed fault excuses problems, unless the cluster is whole sooner.
    aftermath: Duration,
    say: &'a (dyn Fn(&str) + Sync),
}

/// Runs the schedule. `say` gets a line for each event.
///
/// # Panics
/// If the cluster does not start at all.
pub async fn run(network: Arc<Network>, options: &Options, say: &(dyn Fn(&str) + Sync)) -> Outcome {
    let cluster = Cluster::start(options.cluster(&network)).await;
    let writers = Writers::start_at(&cluster, Pace::Constant(PAUSE)).await;
    if options.mode == Mode::Fast {
        cluster.wait("an armed cluster", || looks_armed(&cluster)).await;
    }
    let (mode, table, windows) = (options.mode, Table::default(), Vec::new());
    let problems = ProblemLog::from_now(&cluster);
    let excuses = Excuses::new(cluster.nodes.iter().map(|node| node.name.clone()).collect());
    let ttl = Duration::from_secs(options.ttl.unwrap_or(yaml::INIT_TTL).into());
    let mut run = Run {
        network,
        mode,
        cluster,
        writers,
        table,
        windows,
        losing: None,
        settled_at: Instant::now(),
        problems,
        excuses,
        aftermath: MIN_AFTERMATH.max(ttl * AFTERMATH_TTLS),
        say,
    };
    let end = Instant::now() + options.lasts;
    let mut broken = None;
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    for (number, step) in options.schedule().enumerate() {
        let one = run.step(number + 1, &step);
        let ended = tokio::select! {
            ended = one => Some(ended),
            _ = &mut interrupted => None,
        };
        match ended {
            Some(Ok(())) => {}
            Some(Err(e)) => {
                broken = Some(e);
                break;
            }
            // Faults that are not healed yet end with the run.
            None => {
                say("interrupted");
                break;
            }
        }
        if Instant::now() >= end {
            break;
        }
    }
    run.verdict(broken).await
}

impl Run<'_> {
    /// Runs one fault from beginning to end.
    ///
    /// # Errors
    /// The cluster did not survive the fault.
    async fn step(&mut self, number: usize, step: &Step) -> Result<(), String> {
        let leads = self.survives(async |run: &Self| run.cluster.leader().await).await;
        let primary = leads.map_err(|e| format!("no primary to hurt: {e}"))?;
        let roles = Roles::of(primary, self.cluster.nodes.len(), step);
        let start = Instant::now();
        let name = step.fault.name();
        (self.say)(&format!("{number}: {name} for {:?} ({:?})", step.hold, roles));
        if step.fault.may_lose() {
            self.losing.get_or_insert(Loss::just_before(self.settled_at).from);
        }
        self.count_problems();
        self.excuses.begin(step.fault, roles);
        let remedies = match inject(&mut self.cluster, &self.network, step, roles).await {
            Ok(remedies) => remedies,
            Err(e) => {
                (self.say)(&format!("{number}: {name} was not done: {e}"));
                // A node that was to be replaced is dead all the same.
                self.excuses.end_at(Instant::now() + self.aftermath);
                return Ok(());
            }
        };
        self.table.begins(step.fault);
        tokio::time::sleep(step.hold).await;
        let order: Vec<_> =
            if step.reversed { remedies.iter().rev().collect() } else { remedies.iter().collect() };
        for (i, remedy) in order.into_iter().enumerate() {
            if i > 0 {
                tokio::time::sleep(step.between).await;
            }
            heal(&mut self.cluster, &self.network, remedy);
        }
        let healed = Instant::now();
        self.excuses.end_at(healed + self.aftermath);
        let writes = self
            .survives(async |run: &Self| match run.writers.last() {
                Some(last) if last.sent > healed => Ok(last.node),
                other => Err(format!("no write since it was healed; the last: {other:?}")),
            })
            .await;
        let now_primary = writes.map_err(|e| format!("after {name}: {e}"))?;
        if step.settle {
            self.settle().await.map_err(|e| format!("after {name}: {e}"))?;
        }
        let end = Instant::now();
        let gap = self.writers.with_rows(|rows| longest_gap(rows, start, end));
        self.table.survived(step.fault, gap, now_primary != primary);
        (self.say)(&format!(
            "{number}: {name} survived, longest write gap {:.1} s",
            gap.as_secs_f64()
        ));
        let recent: Vec<_> = self
            .writers
            .with_rows(|rows| rows.iter().rev().take_while(|r| r.acked > start).cloned().collect());
        if let Err(two) = one_primary(&recent) {
            (self.say)(&format!("{number}: {name}: {two}"));
            self.table.two_writers(step.fault);
        }
        Ok(())
    }

    /// Waits for a cluster with all its members healthy. From then on no row may be lost.
    async fn settle(&mut self) -> Result<(), String> {
        let others = self.cluster.nodes.len() - 1;
        self.survives(async |run: &Self| run.cluster.looks_healthy(others).await).await?;
        if self.mode == Mode::Fast {
            // Without this wait most faults would fall into the ttl after a failover, in which the lease decides.
            self.survives(async |run: &Self| looks_armed(&run.cluster).await).await?;
        }
        self.survives(Self::have_all_caught_up).await?;
        self.settled_at = Instant::now();
        if let Some(from) = self.losing.take() {
            self.windows.push(Loss { from, to: self.settled_at });
        }
        self.count_problems();
        self.excuses.clear();
        Ok(())
    }

    /// Succeeds if each node has a recent row. After a cut, a stream counts as one long before TCP sends again.
    async fn have_all_caught_up(&self) -> Result<(), String> {
        let row = self.writers.with_rows(|rows| {
            rows.iter().rev().find(|row| row.acked.elapsed() > SETTLED_LAG).map(|row| row.id)
        });
        let id = row.ok_or("no row is old enough")?;
        for node in &self.cluster.nodes {
            let count = format!("SELECT count(*) FROM {TABLE} WHERE id = {id}");
            if sql::value(node.pg(), &count).await? == "0" {
                return Err(format!("{} lacks the row {id}", node.name));
            }
        }
        Ok(())
    }

    /// Counts the problems that have begun since the last call, by the excuses that held then.
    fn count_problems(&mut self) {
        for problem in self.problems.read_new(&self.cluster) {
            self.table.count_problem(&problem, self.excuses.cover(&problem));
        }
        self.excuses.expire(Instant::now());
    }

    /// Waits until `probe` succeeds, and restarts agents that ended by themselves, as systemd would.
    async fn survives<T, F>(&mut self, mut probe: F) -> Result<T, String>
    where
        F: AsyncFnMut(&Self) -> Result<T, String>,
    {
        let started = Instant::now();
        loop {
            if self.excuses.has_overdue(Instant::now()) {
                self.count_problems();
            }
            for node in 0..self.cluster.nodes.len() {
                if !self.cluster.agent_running(node) {
                    let name = &self.cluster.nodes[node].name;
                    (self.say)(&format!("the agent of {name} has ended; started again"));
                    self.table.agents_ended += 1;
                    self.cluster.start_agent(node);
                }
            }
            match probe(self).await {
                Ok(value) => return Ok(value),
                Err(e) if started.elapsed() > SETTLED => {
                    return Err(format!("not within {SETTLED:?}: {e}"));
                }
                Err(_) => wait::pause(started).await,
            }
        }
    }

    async fn verdict(mut self, broken: Option<String>) -> Outcome {
        (self.say)("healing everything, verifying every acknowledged row");
        self.network.heal_all();
        for node in 0..self.cluster.nodes.len() {
            self.cluster.thaw_node(node);
            self.cluster.machine(node).set_wall_clock(0);
        }
        self.cluster.restart_members();
        let mut why: Vec<String> = broken.into_iter().collect();
        if let Err(e) = self.settle().await {
            why.push(format!("the cluster is not whole at the end: {e}"));
            if let Some(from) = self.losing.take() {
                self.windows.push(Loss { from, to: Instant::now() });
            }
        }
        self.count_problems();
        let Self { mode, cluster, writers, table, windows, .. } = self;
        let written = writers.stop().await;
        let present = rows_of_the_primary(&cluster).await;
        let agree = wait::until_within("all nodes agree", SETTLED, || rows_agree(&cluster)).await;
        why.extend(agree.err());
        let evidence = Evidence {
            mode,
            accepted: &written.accepted,
            present: present.as_ref().ok(),
            windows: &windows,
        };
        let judged = judge(&evidence);
        let Judgement { verdict, permitted, .. } = judged;
        why.extend(judged.why);
        let verdict = match verdict {
            Verdict::Clean if !why.is_empty() => Verdict::InDoubt,
            Verdict::Clean | Verdict::TwoWriters | Verdict::InDoubt => verdict,
        };
        let report = if verdict == Verdict::Clean { String::new() } else { cluster.report() };
        let (acknowledged, unanswered) = (written.accepted.len(), written.in_doubt);
        Outcome { verdict, why, table, acknowledged, permitted, unanswered, report }
    }
}

async fn rows_of_the_primary(cluster: &Cluster) -> Result<HashSet<u64>, String> {
    let leader = cluster.leader().await?;
    let session = sql::connect(cluster.nodes[leader].pg(), Duration::from_secs(10)).await?;
    let ask = format!("SELECT id FROM {TABLE}");
    let rows = session.rows(&ask, Duration::from_secs(300)).await?;
    Ok(rows.into_iter().flatten().flatten().filter_map(|v| v.parse().ok()).collect())
}

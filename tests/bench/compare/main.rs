//! The benchmark. `rows.rs` says what is measured, and this file in which order and for how long.

mod applications;
mod bed;
mod faults;
mod pages;
mod results;
mod rows;
mod steps;

use bed::Bed;
use clap::Parser;
use futures::FutureExt;
use hathi_test_support::{Agent, Network, yaml};
use results::{CHECKED_IN, Cell, Figures, Outcome, Results, Run, Who};
use rows::{Peer, Row, Scene, Step};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// The number of clusters of Patroni that wait for their leases at a time, and the budget of each with its set-up.
const LANES: usize = 6;
const WAITING_BUDGET: f64 = 110.;
/// What Patroni's set-up may take beyond that of hathi: etcd, and the cycles in which it builds its quorum.
const PATRONI_SET_UP: f64 = 15.;
/// The types of tmpfs and ramfs, as `statfs` gives them.
const IN_MEMORY: [i64; 2] = [0x0102_1994, 0x8584_58f6];

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Measures hathi beside Patroni and the bare tools. The first lines of scripts/bench have examples.
#[derive(Parser)]
#[command(name = "scripts/bench")]
struct Options {
    /// Measure only the rows whose name contains one of these; with a final `$`, ends with it
    filter: Vec<String>,
    /// Measure this other build of hathi too
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Leave Patroni and the bare tools out
    #[arg(long)]
    alone: bool,
    /// Measure so many rounds of each row that can be repeated, whatever its budget
    #[arg(long, value_name = "N")]
    rounds: Option<std::num::NonZeroUsize>,
    /// Show only that the rows run: one round, little data, and TMPDIR may be in memory
    #[arg(long)]
    smoke: bool,
    /// Print the rows and the sum of their budgets, and measure nothing
    #[arg(long)]
    list: bool,
    /// Write the pages from the checked-in results, and measure nothing
    #[arg(long)]
    pages: bool,
    /// The results file. Only the default one goes into the pages
    #[arg(long, value_name = "FILE", default_value = CHECKED_IN, overrides_with = "results")]
    results: PathBuf,
}

/// One cell of the results that is to be measured.
struct Job<'a> {
    row: &'a Row,
    who: Who,
    step: Step,
    budget: f64,
}

/// The jobs that share a cluster.
struct Batch<'a> {
    scene: Scene,
    agent: Agent,
    jobs: Vec<Job<'a>>,
}

impl Job<'_> {
    /// A bare tool works on a copy.
    fn spoils(&self) -> bool {
        self.row.spoils && !(self.who == Who::Peer && matches!(self.row.peer, Peer::Bare(..)))
    }
}

impl Batch<'_> {
    fn set_up_budget(&self) -> f64 {
        self.scene.budget + if self.agent == Agent::Patroni { PATRONI_SET_UP } else { 0. }
    }

    fn budget(&self) -> f64 {
        let clusters = self.jobs.split_inclusive(Job::spoils).count();
        clusters as f64 * self.set_up_budget() + self.jobs.iter().map(|it| it.budget).sum::<f64>()
    }
}

/// The batches that need the machine for themselves, and those that mostly wait.
struct Plan<'a> {
    alone: Vec<Batch<'a>>,
    waiting: Vec<Batch<'a>>,
}

impl<'a> Plan<'a> {
    fn of(rows: &'a [Row], has_peers: bool, has_baseline: bool) -> Self {
        let (mut alone, mut waiting) = (Vec::new(), Vec::new());
        for rows in rows.chunk_by(|a, b| a.scene == b.scene) {
            let (scene, [mut baseline, mut own, mut patroni]) = (rows[0].scene, Default::default());
            for row in rows {
                let job = |who, budget| Job { row, who, step: row.step.clone(), budget };
                match row.peer {
                    _ if !has_peers => {}
                    Peer::None | Peer::PatroniOf(_) => {}
                    Peer::Patroni(budget) => Vec::push(&mut patroni, job(Who::Peer, budget)),
                    // Data and pgbench would make the lanes slow each other. Without them Patroni can only be quicker.
                    Peer::WaitingPatroni => waiting.push(Batch {
                        scene: Scene { megabytes: 0, ..scene },
                        agent: Agent::Patroni,
                        jobs: vec![job(Who::Peer, WAITING_BUDGET)],
                    }),
                    Peer::Bare(code, budget) | Peer::Reference(code, budget) => {
                        let step = Step::Script(code.to_owned());
                        Vec::push(&mut own, Job { step, ..job(Who::Peer, budget) });
                    }
                }
                Vec::push(&mut own, job(Who::Hathi, row.budget));
                Vec::extend(&mut baseline, has_baseline.then(|| job(Who::Baseline, row.budget)));
            }
            let all = [(Agent::Hathi, baseline), (Agent::Hathi, own), (Agent::Patroni, patroni)];
            alone.extend(all.map(|(agent, jobs)| Batch { scene, agent, jobs }));
        }
        alone.retain(|batch| !batch.jobs.is_empty());
        Self { alone, waiting }
    }

    fn waiting_budget(&self) -> f64 {
        self.waiting.len().div_ceil(LANES) as f64 * WAITING_BUDGET
    }

    fn minutes(&self) -> f64 {
        (self.alone.iter().map(Batch::budget).sum::<f64>() + self.waiting_budget()) / 60.
    }

    fn print(&self) {
        for batch in &self.alone {
            println!("{:6.0} s  {} with {:?}", batch.budget(), batch.scene.name, batch.agent);
        }
        let (budget, count) = (self.waiting_budget(), self.waiting.len());
        println!("{budget:6.0} s  {count} rows in which Patroni waits, {LANES} at a time");
        println!("{:6.1} minutes in all", self.minutes());
    }
}

struct Bench {
    options: Options,
    start: String,
    run: Run,
    results: Mutex<Results>,
}

impl Bench {
    fn record(&self, job: &Job, began: Instant, figures: Result<Figures, String>) {
        let outcome = figures.map_or_else(|failed| Outcome::Failed { failed }, Outcome::Measured);
        let cell = Cell { run: self.start.clone(), took: began.elapsed().as_secs(), outcome };
        let mut results = self.results.lock().expect("no panic while it is held");
        results.set(&job.row.name, job.who, cell, &self.run);
        results.save(&self.options.results);
    }

    /// Measures the jobs on one cluster. A job that fails or spoils it costs the next one a new cluster.
    fn measure(&self, batch: &Batch, is_waiting: bool) {
        let mut jobs = batch.jobs.iter().peekable();
        let program = match (batch.jobs[0].who, &self.options.baseline) {
            (Who::Baseline, Some(baseline)) => baseline.clone(),
            _ => own_build(),
        };
        while jobs.peek().is_some() && !IS_INTERRUPTED.load(Ordering::Relaxed) {
            on_machines(Bed::machines(batch.scene), async |network| {
                let began = Instant::now();
                let start =
                    Bed::start(batch.scene, batch.agent, &program, network, self.options.smoke);
                let mut bed = match self.guarded(batch.set_up_budget(), start).await {
                    Ok(bed) => bed,
                    Err(_) if IS_INTERRUPTED.load(Ordering::Relaxed) => return,
                    Err(why) => {
                        let why = format!("no cluster: {why}");
                        eprintln!("{} with {:?}: FAILED: {why}", batch.scene.name, batch.agent);
                        return jobs
                            .by_ref()
                            .for_each(|it| self.record(it, began, Err(why.clone())));
                    }
                };
                bed.is_reused = !is_waiting;
                let (took, name) = (began.elapsed().as_secs(), batch.scene.name);
                eprintln!("{name} with {:?}: {took} of {} s", batch.agent, batch.set_up_budget());
                for job in jobs.by_ref() {
                    if !self.measure_job(&mut bed, job).await || job.spoils() {
                        break;
                    }
                }
            });
        }
    }

    /// Returns false if the job has failed.
    async fn measure_job(&self, bed: &mut Bed, job: &Job<'_>) -> bool {
        let began = Instant::now();
        // What stays in the file if this process is killed.
        self.record(job, began, Err("interrupted".to_owned()));
        let wanted = self.options.rounds.map(usize::from);
        let is_single = self.options.smoke || !bed.is_reused || job.row.most_rounds == 1;
        let most = if is_single { 1 } else { wanted.unwrap_or(job.row.most_rounds) };
        let rounds = async {
            let mut values = Vec::new();
            loop {
                let round = Instant::now();
                values.push(steps::measure(bed, &job.step).await);
                let after_next = (began.elapsed() + round.elapsed()).as_secs_f64();
                if values.len() == most || (wanted.is_none() && after_next > job.budget) {
                    return Figures::of(values);
                }
            }
        };
        let figures = self.guarded(job.budget * wanted.unwrap_or(1) as f64, rounds).await;
        let (took, is_measured) = (began.elapsed().as_secs(), figures.is_ok());
        if !is_measured {
            eprintln!("{}", bed.report());
        }
        bed.keep_logs(&format!("{}-{:?}", job.row.name, job.who));
        eprintln!("{}, {:?}: {took} of {} s: {figures:?}", job.row.name, job.who, job.budget);
        self.record(job, began, figures);
        is_measured
    }

    /// Turns a panic, an interruption and a hang into one line. Work that is merely slow is a finding, so the limit
    /// is far beyond the budget.
    async fn guarded<T>(&self, budget: f64, work: impl Future<Output = T>) -> Result<T, String> {
        let limit =
            Duration::from_secs_f64(3. * budget + if self.options.smoke { 600. } else { 120. });
        let interruption = async {
            while !IS_INTERRUPTED.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            ended = AssertUnwindSafe(work).catch_unwind() => ended.map_err(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
                format!("{:.200}", text.lines().next().unwrap_or_default())
            }),
            () = tokio::time::sleep(limit) => Err(format!("not done after {} s", limit.as_secs())),
            () = interruption => Err("interrupted".to_owned()),
        }
    }
}

/// Runs a measurement on so many machines. Its thread enters their network for good, and has a runtime of its own.
fn on_machines(count: usize, measure: impl AsyncFnOnce(std::sync::Arc<Network>) + Send) {
    let network = Network::lay(count).unwrap_or_else(|why| panic!("{why}"));
    std::thread::scope(|threads| _ = threads.spawn(|| network.observe(measure(network.clone()))));
}

fn own_build() -> PathBuf {
    std::env::current_exe().expect("our own path").with_file_name("hathi")
}

fn describe_run() -> Run {
    let ask = |code: &str| {
        let output = Command::new("bash").args(["-c", code]).output().expect("a shell");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let (bin, patroni) = (yaml::bin_dir(), hathi_test_support::cluster::patroni_bin("patroni"));
    let (patroni, etcd) = (patroni.display(), hathi_test_support::neighbours::ETCD.path());
    Run {
        commit: ask("git describe --always --dirty --exclude '*' 2>/dev/null || echo unknown"),
        machine: ask(
            r#"echo "$(nproc) cores ($(sed -n '/^model name/{s/.*: //p;q}' /proc/cpuinfo)),
            $(free -g | awk '/^Mem/ {print $2}') GB, Linux $(uname -r)" | xargs"#,
        ),
        versions: ask(&format!(
            "echo PostgreSQL $({bin}/postgres -V | cut -d' ' -f3), Patroni $({patroni} --version | cut -d' ' -f2), \
             etcd $({} --version | sed -n '1s/.* //p'), $(pgbackrest version)",
            etcd.display()
        )),
    }
}

/// Lets Ctrl-C and SIGTERM end the row that runs, so that its servers are stopped.
fn catch_signals() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let [mut int, mut term] = [SignalKind::interrupt(), SignalKind::terminate()]
        .map(|kind| runtime.block_on(async { signal(kind).expect("a handler") }));
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
        });
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    });
}

fn choose(all: &[Row], filter: &[String]) -> Result<Vec<Row>, String> {
    let fits = |row: &Row, word: &String| format!("{}$", row.name).contains(word);
    if let Some(word) = filter.iter().find(|word| !all.iter().any(|row| fits(row, word))) {
        return Err(format!("no row has `{word}` in its name; --list shows the rows"));
    }
    let is_chosen = |row: &&Row| filter.is_empty() || filter.iter().any(|word| fits(row, word));
    Ok(all.iter().filter(is_chosen).cloned().collect())
}

fn check_machine(options: &Options) -> Result<(), String> {
    let place = std::env::temp_dir();
    if !options.smoke && rustix::fs::statfs(&place).is_ok_and(|it| IN_MEMORY.contains(&it.f_type)) {
        return Err(format!(
            "{} is in memory; set TMPDIR to a directory on a disk",
            place.display()
        ));
    }
    if options.smoke && options.results == Path::new(CHECKED_IN) {
        return Err("--smoke gives no real figures; name another file with --results".to_owned());
    }
    match options.baseline.iter().find(|program| !program.is_absolute() || !program.is_file()) {
        Some(program) => Err(format!("{}: give the whole path of a program", program.display())),
        None => Network::lay(0).map(drop),
    }
}

fn run(options: Options) -> Result<(), String> {
    let all = rows::all();
    let rows = choose(&all, &options.filter)?;
    let plan = Plan::of(&rows, !options.alone, options.baseline.is_some());
    if options.list {
        for row in &rows {
            println!("{:40}{:>6} s  {:8} {}", row.name, row.budget, row.interface, row.feature);
        }
        plan.print();
        return Ok(());
    } else if options.pages {
        pages::write(&Results::load(Path::new(CHECKED_IN))?, &all);
        return Ok(());
    }
    check_machine(&options)?;
    let mut results = Results::load(&options.results)?;
    results.rows.retain(|name, _| all.iter().any(|row| row.name == *name));
    let (start, began) = (chrono::Utc::now().format("%F %T").to_string(), Instant::now());
    let bench = Bench { options, start, run: describe_run(), results: Mutex::new(results) };
    catch_signals();
    plan.alone.iter().for_each(|batch| bench.measure(batch, false));
    let waiting = Mutex::new(plan.waiting.iter());
    let next = || waiting.lock().expect("no panic while it is held").next();
    std::thread::scope(|lanes| {
        for _ in 0..LANES {
            lanes.spawn(|| std::iter::from_fn(next).for_each(|batch| bench.measure(batch, true)));
        }
    });

    let results = bench.results.into_inner().expect("no panic while it was held");
    if bench.options.results == Path::new(CHECKED_IN) {
        pages::write(&results, &all);
    }
    let (minutes, file) = (began.elapsed().as_secs_f64() / 60., bench.options.results.display());
    print!("{}", pages::gaps(&results, &rows));
    println!("{minutes:.1} of {:.1} minutes; the results are in {file}", plan.minutes());
    let is_measured = |job: &&Job| {
        let cell = results.cell(job.row, job.who).filter(|cell| cell.run == bench.start);
        cell.is_some_and(|cell| matches!(cell.outcome, Outcome::Measured(_)))
    };
    let jobs = plan.alone.iter().chain(&plan.waiting).flat_map(|batch| &batch.jobs);
    match jobs.filter(|job| !is_measured(job)).count() {
        0 => Ok(()),
        count => Err(format!("{count} measurements have failed or were not reached")),
    }
}

fn main() -> ExitCode {
    let ended = run(Options::parse()).inspect_err(|why| eprintln!("bench: {why}"));
    if ended.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budgets_of_a_whole_run_are_at_most_75_minutes() {
        let rows = rows::all();
        let plan = Plan::of(&rows, true, false);
        plan.print();
        assert!(plan.minutes() <= 75.);
    }

    #[test]
    fn a_filter_chooses_rows_or_is_refused() {
        let names = |word: &str| {
            let rows = choose(&rows::all(), &[word.to_owned()]);
            rows.map(|rows| Vec::from_iter(rows.into_iter().map(|row| row.name)).join(" "))
        };
        assert_eq!(names("ctl/list").unwrap(), "ctl/list-cpu ctl/list");
        assert_eq!(names("ctl/list$").unwrap(), "ctl/list");
        assert!(names("ctl/lost").unwrap_err().contains("--list"));
    }
}

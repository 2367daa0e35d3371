//! Forecasts come true: a calm cluster is asked what a loss of machines would lead to, and then loses them. (INV-51)
//!
//! These runs build their own clusters, so they share no random stream with the other seeds.

use crate::asynchronous_commits::OptOut;
use crate::executor::Executor;
use crate::random::Random;
use crate::wal::Tip;
use crate::world::{MS, SECOND, Shared, World};
use hathi_dcs::{ClusterView, MemberName, StoreRecord, StoreServer, Timing, Unfit};
use hathi_ha::survival::{Cause, Forecast, forecast, machines, survival};
use hathi_model::settings::{CrossSiteMode, FastFailoverMode, SynchronousMode};
use hathi_watchdog::WatchdogMode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A fast failover has ended after this time, and no lease of these runs has.
const AT_ONCE: u64 = 10 * SECOND;
/// Any failover has ended after this time, with the rewind of a standby that was ahead.
const AT_LAST: u64 = 90 * SECOND;
/// Longer than a run.
const FOR_EVER: u64 = 1_000 * SECOND;

/// Draws the cluster. Returns its embedded store, if it has one.
fn draw_cluster(world: &mut World, random: &mut Random) -> Option<StoreRecord> {
    world.store.up = true;
    world.watched.can_rewind = true;
    let (ttl, loop_wait, retry_timeout) = *random.pick(&[(30, 10, 10), (20, 5, 5)]);
    world.base.timing = Timing { ttl, loop_wait, retry_timeout };
    world.base.failsafe_mode = random.percent(20);
    if random.percent(75) {
        let modes = [SynchronousMode::Priority, SynchronousMode::Quorum];
        world.base.synchronous.mode = *random.pick(&modes);
        world.base.synchronous.node_count = *random.pick(&[1, 1, 2]);
        world.base.synchronous.strict = random.percent(25);
        if random.percent(60) {
            world.base.fast_failover = FastFailoverMode::On;
        }
    }
    let sites = *random.pick(&["-----", "-----", "xyxyx", "xxyyz", "xyzx-"]);
    if sites.contains('x') {
        world.base.synchronous.cross_site = random.pick(&CrossSiteMode::NAMES).1;
    }
    let size = *random.pick(&[2, 3, 3, 3, 4, 5, 5]);
    for (name, site) in ["a", "b", "c", "d", "e"].into_iter().zip(sites.chars()).take(size) {
        let node = world.add_node(name, random.between(1_000, 5_000_000), 0);
        let machine = &mut world.nodes[node];
        machine.site = (site != '-').then(|| site.to_string());
        machine.nofailover = node > 0 && random.percent(15);
        machine.nosync = node > 0 && random.percent(10);
        machine.priority = *random.pick(&[1, 1, 2]);
        world.at(node as u64 * SECOND, move |world| world.start_agent(node));
    }
    world.at(0, World::tick);
    world.at(0, World::watch_sessions);
    if random.percent(10) {
        world.at(55 * SECOND, |world| world.switch_pause(true));
    }
    let witnesses = ["v", "w"].into_iter().take(random.below(3) as usize);
    let names = world.nodes.iter().map(|node| node.name.as_str()).chain(witnesses);
    let voter =
        |name: &str| StoreServer { name: name.into(), is_voter: true, ..StoreServer::default() };
    let servers = names.map(voter).collect();
    random.percent(40).then_some(StoreRecord { servers, removed: Vec::new() })
}

/// Gives some standbys a fault that does no harm until the leader is lost. A new reason has to say here how it comes about.
fn draw_defects(world: &mut World, random: &mut Random) {
    for node in 1..world.members() {
        match *random.pick(Unfit::ALL) {
            Unfit::Guard => world.nodes[node].lacks_guard = true,
            Unfit::Watchdog => {
                world.watchdogs.mode = Some(WatchdogMode::Required);
                world.watchdogs.devices[node].missing = true;
            }
            // The agent's checks are outside the simulator, so their result is handed in.
            reason @ (Unfit::DiskSpace
            | Unfit::ReadOnlyDisk
            | Unfit::FloatingAddress
            | Unfit::Collation
            | Unfit::Difference
            | Unfit::Port
            | Unfit::DamagedPage
            | Unfit::Script
            | Unfit::Replay
            | Unfit::DiskWrite) => world.at(40 * SECOND, move |world| {
                let agent = world.nodes[node].agent.as_ref().expect("a calm cluster");
                agent.check_results.change(&agent.events, |it| it.fitness = reason.into());
            }),
            // `draw_cluster` has the tags.
            Unfit::Nofailover | Unfit::Nosync => {}
            // No standby of a calm cluster of the model has these; src/ha/tests/fitness.rs has tables.
            Unfit::DiskTimeout
            | Unfit::Configuration
            | Unfit::Ineligible
            | Unfit::Unknown
            | Unfit::Stopping
            | Unfit::Wraparound
            | Unfit::Sessions => {}
        }
    }
}

/// Returns the view with what the model keeps outside its DCS: some of the settings, and the members of the store.
fn complete_view(world: &mut World, store: Option<StoreRecord>) -> ClusterView {
    let mut view = ClusterView::clone(&world.store.view());
    let settings = world.base.synchronous;
    let mode = match settings.mode {
        SynchronousMode::Off => json!(false),
        SynchronousMode::Priority => json!(true),
        SynchronousMode::Quorum => json!("quorum"),
    };
    let (cross_site, _) =
        CrossSiteMode::NAMES.into_iter().find(|(_, mode)| *mode == settings.cross_site).unwrap();
    let keys: [(&str, Value); 5] = [
        ("synchronous_mode", mode),
        ("synchronous_mode_strict", settings.strict.into()),
        ("synchronous_node_count", settings.node_count.max(1).into()),
        ("synchronous_cross_site", cross_site.into()),
        ("check_timeline", world.base.check_timeline.into()),
    ];
    let config = view.config.as_mut().expect("a calm cluster has /config");
    std::sync::Arc::make_mut(&mut config.value)
        .extend(keys.map(|(key, value)| (key.to_owned(), value)));
    view.store = store;
    view
}

/// Draws a site, or up to three machines.
fn draw_loss(view: &ClusterView, random: &mut Random) -> Vec<MemberName> {
    let site = &random.pick(&view.members).data.site;
    if site.is_some() && random.percent(30) {
        let members = view.members.iter().filter(|member| member.data.site == *site);
        return members.map(|member| member.name.clone()).collect();
    }
    let mut lost = Vec::from_iter(view.leader_name().filter(|_| random.percent(60)).cloned());
    let others = if lost.is_empty() { random.between(1, 3) } else { *random.pick(&[0, 0, 1, 2]) };
    let all = machines(view);
    lost.extend((0..others).map(|_| random.pick(&all).clone()));
    lost.sort();
    lost.dedup();
    lost
}

impl World {
    fn find_writer(&self) -> Option<usize> {
        (0..self.members()).find(|node| self.nodes[*node].server.writable())
    }

    /// Cuts the power of these machines, just when one standby has received more WAL than the others.
    fn lose_machines(&mut self, lost: &[MemberName], store: Option<&StoreRecord>, seed: u64) {
        let mut random = Random::new(seed ^ 0xA4EAD);
        let end = self.find_writer().and_then(|primary| self.tip(primary));
        let node = random.below(self.members() as u64) as usize;
        let ahead = self.server(node);
        if let (true, Some(data), Some(end)) = (ahead.streaming, ahead.data.as_mut(), end) {
            data.tip = end;
        }
        self.fault("machines are lost");
        for name in lost {
            let Some(node) = self.node_of(name) else { continue };
            self.crash_agent_silently(node, FOR_EVER);
            self.pg_die(node, "power");
            self.nodes[node].fence = None;
            // Its watchdog would start the machine again.
            self.watchdogs.devices[node] = Default::default();
        }
        // Each machine is a voter.
        if store.is_some_and(|store| 2 * lost.len() >= store.servers.len()) {
            self.store_outage("the store has no majority", FOR_EVER, &mut random);
        }
    }
}

/// The cluster at one moment.
struct Moment {
    /// The member that accepts writes, and the epoch of its server.
    writer: Option<(MemberName, u64)>,
    commits: u64,
}

fn run_until(executor: &mut Executor, at: u64) -> Result<Moment, String> {
    executor.run_until(at);
    let world = executor.world.lock().unwrap();
    if let Some((rule, what)) = &world.failed {
        return Err(format!("{rule}: {what}"));
    }
    let writer = world.find_writer().map(|node| &world.nodes[node]);
    let writer = writer.map(|node| (node.name.clone(), node.server.epoch));
    Ok(Moment { writer, commits: world.watched.commits })
}

/// Runs one seed. Returns the kind of its forecast.
///
/// # Errors
/// The promise or the invariant that was broken.
fn run(shared: &Shared, seed: u64) -> Result<&'static str, String> {
    let mut random = Random::new(seed ^ 0xF0_4ECA);
    let store = draw_cluster(&mut shared.lock().unwrap(), &mut random);
    draw_defects(&mut shared.lock().unwrap(), &mut Random::new(seed ^ 0xDEFEC7));
    let opt_outs = [None, None, None, None, Some(OptOut::Server(0)), Some(OptOut::Role)];
    let opt_out = *Random::new(seed ^ 0x10CA1).pick(&opt_outs);
    let opt_out_now =
        move |world: &mut World| world.watched.confirmed.asynchronous.opt_out = opt_out;
    shared.lock().unwrap().at(45 * SECOND, opt_out_now);
    let mut executor = Executor::new(shared.clone());
    let lost_at = random.between(70_000, 80_000) * MS;
    let before = run_until(&mut executor, lost_at)?;
    let view = complete_view(&mut shared.lock().unwrap(), store.clone());
    let confirmed: Vec<Tip> = shared.lock().unwrap().watched.last_commits().collect();
    let lost = draw_loss(&view, &mut random);
    let (promise, figure) = (forecast(&view, &lost), survival(&view));
    let said = format!("INV-51: the cluster {figure}, and without {lost:?}: {promise:?}");
    let is_within_figure = lost.len() <= figure.failures;
    // As an event, so that the executor drops the tasks of the agents.
    let lose = move |world: &mut World| world.lose_machines(&lost, store.as_ref(), seed);
    shared.lock().unwrap().after(0, lose);

    let first = run_until(&mut executor, lost_at + SECOND / 2)?;
    let second = run_until(&mut executor, lost_at + 3 * SECOND / 2)?;
    let soon = run_until(&mut executor, lost_at + AT_ONCE)?;
    let late = run_until(&mut executor, lost_at + AT_LAST)?;
    let last = run_until(&mut executor, lost_at + AT_LAST + 5 * SECOND)?;
    let does_commit = last.commits > late.commits;
    let writer = last.writer.as_ref().map(|(name, _)| name);
    let require = |holds: bool, otherwise: &str| {
        if holds { Ok(()) } else { Err(format!("{said}; but {otherwise} (writer: {writer:?})")) }
    };
    match &promise {
        Forecast::LeaderStays { leader, commits_wait } => {
            require(writer == Some(leader) && last.writer == before.writer, "it has stopped")?;
            require(does_commit, "it confirms no commit")?;
            require(*commits_wait || second.commits > first.commits, "commits have waited")?;
            Ok("the leader stays")
        }
        Forecast::Failover { candidates, may_lose_commits, at_once } => {
            require(writer.is_some_and(|name| candidates.contains(name)), "none of them leads")?;
            require(does_commit, "it confirms no commit")?;
            require(soon.writer.is_some() == *at_once, "the failover took another time")?;
            let world = shared.lock().unwrap();
            let end = world.find_writer().and_then(|node| world.tip(node)).unwrap();
            let has_all = confirmed.iter().all(|commit| world.wal.holds(end, *commit));
            require(*may_lose_commits || has_all, "a confirmed commit is lost")?;
            Ok(if *at_once { "a failover at once" } else { "a failover after the lease" })
        }
        Forecast::Outage(cause) => {
            require(!is_within_figure, "that contradicts the figure")?;
            // A server of the model works in spite of such a fault.
            if matches!(cause, Cause::UnfitCandidate(..)) {
                require(writer.is_some(), "not even an unfit member leads")?;
                return Ok("an unfit candidate");
            }
            // This cause is about one of the candidates, and another one may have won.
            let is_lucky = matches!(cause, Cause::NoSynchronousStandby(it) if writer != Some(it));
            require(!does_commit || is_lucky, "commits are confirmed")?;
            Ok("an outage")
        }
    }
}

/// Proves INV-51.
#[test]
fn each_forecast_comes_true() {
    let count = (crate::number("SIM_SEEDS", 2_000) / 5).clamp(100, 4_000);
    let mut kinds: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failures: Vec<(u64, String)> = Vec::new();
    for seed in 1..=count {
        match run(&World::empty(seed), seed) {
            Ok(kind) => *kinds.entry(kind).or_default() += 1,
            Err(why) => failures.push((seed, why)),
        }
    }
    println!("{kinds:#?}");
    if let Some(&(seed, _)) = failures.first() {
        let shared = World::empty(seed);
        shared.lock().unwrap().tracing = true;
        let _ = run(&shared, seed);
        let trace = shared.lock().unwrap().trace.join("\n");
        panic!("the trace of seed {seed}:\n{trace}\nthe seeds that fail: {failures:#?}");
    }
    assert_eq!(kinds.len(), 5, "a kind of forecast was never made");
}

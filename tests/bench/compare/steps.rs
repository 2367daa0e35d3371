//! One round of each kind of measurement. A round that cannot give a true figure panics.

use crate::bed::Bed;
use crate::faults;
use crate::rows::Step;
use hathi_test_support::Agent;
use hathi_test_support::fast_failover::looks_protected;
use hathi_test_support::network::Traffic;
use hathi_test_support::process::{belonging_to, cpu_seconds};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Two whole cycles of an agent.
const IDLE_DURATION: Duration = Duration::from_secs(20);

/// The age of a cluster by which its members have tried their logins to each other. They repeat that only every ten
/// minutes, so it would weigh thirty times too much in [`IDLE_DURATION`].
const SETTLED_AGE: Duration = Duration::from_secs(35);

pub async fn measure(bed: &mut Bed, step: &Step) -> f64 {
    match *step {
        Step::Outage(fault) => faults::outage(bed, fault).await,
        Step::Return => former_primary(bed).await,
        Step::NewMember => new_member(bed).await,
        Step::Script(ref code) => figure(&bed.shell(code).await),
        Step::Get(path, clients) => get(bed, path, clients).await,
        Step::Idle => idle(bed).await,
        Step::Memory(changes) => {
            memory(bed, if bed.is_smoke { changes.div_ceil(70) } else { changes }).await
        }
    }
}

/// Adds the numbers of the last line that begins with `figure`.
fn figure(output: &str) -> f64 {
    let line = output.lines().rev().find_map(|line| line.strip_prefix("figure "));
    let line = line.unwrap_or_else(|| panic!("the script has printed no figure"));
    line.split(' ').map(|number| number.parse::<f64>().expect(line)).sum()
}

async fn former_primary(bed: &mut Bed) -> f64 {
    let old = bed.ready().await;
    let writers = faults::start_writers(bed, old).await;
    faults::lose_with_last_wal(bed, &writers, old).await;
    let began = Instant::now();
    bed.cluster.power_on(old);
    bed.ready().await;
    began.elapsed().as_secs_f64()
}

async fn new_member(bed: &mut Bed) -> f64 {
    let primary = bed.ready().await;
    let began = Instant::now();
    let new = bed.cluster.join_node(primary);
    bed.ready().await;
    let seconds = began.elapsed().as_secs_f64();
    bed.cluster.stop_agent(new).await;
    let node = bed.cluster.nodes.remove(new);
    bed.shell(&format!("ctl dcs remove {} --force; rm -r {}", node.name, node.name)).await;
    seconds
}

async fn get(bed: &Bed, path: &str, clients: usize) -> f64 {
    let leader = bed.until(async || bed.cluster.leader().await).await;
    let began = Instant::now();
    let answers =
        futures::future::join_all((0..clients).map(|_| bed.cluster.get(leader, path))).await;
    let seconds = began.elapsed().as_secs_f64();
    for answer in answers {
        // A health check says no with 503 and the status. Patroni has 502 for a cluster without failsafe mode.
        let answer = answer.expect("an answer");
        let is_refusal = answer.status == 503 && answer.json()["state"] == "running";
        let is_empty = answer.status == 502 && path == "/failsafe";
        assert!(answer.status == 200 || is_refusal || is_empty, "{answer:?}");
    }
    seconds
}

async fn idle(bed: &Bed) -> f64 {
    bed.ready().await;
    let settles = bed.agent == Agent::Hathi && !bed.is_smoke;
    let left = SETTLED_AGE.checked_sub(bed.started.elapsed()).filter(|_| settles);
    sleep(left.unwrap_or_default().max(Duration::from_secs(3))).await;
    let dirs = bed.cluster.nodes.iter().map(|node| node.dir.as_path());
    let dirs = dirs.chain(bed.cluster.etcd.as_ref().map(|etcd| etcd.dir()));
    let is_agent = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|it| it != "postgres\n")
    };
    let pids = Vec::from_iter(dirs.flat_map(belonging_to).filter(is_agent));
    let used = || pids.iter().map(|pid| cpu_seconds(*pid).expect("the process runs")).sum::<f64>();
    let (before, began) = (used(), Instant::now());
    sleep(if bed.is_smoke { IDLE_DURATION / 10 } else { IDLE_DURATION }).await;
    (used() - before) / began.elapsed().as_secs_f64() * 3600. / bed.scene.members as f64
}

/// After a series of failovers, fast failover rests for a ttl. So only one change in 25 is a failover, and the switchovers
/// run during the rest. The agents live on.
async fn memory(bed: &mut Bed, changes: usize) -> f64 {
    while bed.changes < changes {
        if bed.changes % 25 == 1 {
            let old = bed.ready().await;
            bed.network.cut(&bed.network.isolation(old, Traffic::All));
            bed.until(async || match bed.cluster.leader().await {
                Ok(leader) if leader == old => Err("no other leader".to_owned()),
                other => other,
            })
            .await;
            bed.network.heal_all();
        } else {
            let old = bed.until(async || looks_protected(&bed.cluster).await).await;
            faults::switch_over(bed, old).await;
        }
        bed.changes += 1;
    }
    bed.ready().await;
    let kilobytes = bed.cluster.nodes.iter().map(|node| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.agent_pid()?)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    });
    kilobytes.sum::<Option<f64>>().expect("the agents run") / 1024. / bed.scene.members as f64
}

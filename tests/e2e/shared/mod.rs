//! Clusters that many tests share, because a new cluster costs more than most tests do.
//!
//! A *step* is a test that leaves the cluster fit for the next one. It stands in the file of its subject, and is listed
//! there in [`steps!`]. The steps of a tier are shuffled by a seed and dealt to the clusters below, on which everything
//! is turned on ([`clients`]). The same [`audit`] follows each step.

mod audit;
mod clients;
mod expected;
mod stage;

pub use audit::{check_gaps, compare_interruptions, events, gaps};
pub use expected::Expected;

use crate::network::network_test::NetworkTest;
use futures::future::LocalBoxFuture;
use hathi_test_support::Store;
use sha2::{Digest, Sha256};
use stage::Stage;
use std::io::Write;
use std::time::Instant;

pub struct Step {
    /// The module of its test `alone::NAME`.
    pub module: &'static str,
    pub name: &'static str,
    /// `quick`, `full` or `long`.
    pub tier: &'static str,
    /// True if it also runs on each external store.
    pub is_for_each_store: bool,
    pub run: fn(&mut NetworkTest) -> LocalBoxFuture<'_, Expected>,
}

inventory::collect!(Step);

/// Lists the steps of a file by their tiers: `quick: one, other on each_store; full: third;`.
///
/// Each is an `async fn(&mut NetworkTest) -> Expected`, and gets a test `alone::NAME` on a new cluster, which no tier
/// runs.
macro_rules! steps {
    ($($tier:ident: $($name:ident $(on $stores:ident)?),+;)+) => {
        mod alone {
            $($(
                inventory::submit! {
                    $crate::shared::Step {
                        module: module_path!(),
                        name: stringify!($name),
                        tier: stringify!($tier),
                        is_for_each_store: !concat!($(stringify!($stores))?).is_empty(),
                        run: |test| Box::pin(super::$name(test)),
                    }
                }

                #[test]
                fn $name() {
                    $crate::shared::run_chosen(|it| (it.module, it.name) == (module_path!(), stringify!($name)));
                }
            )+)+
        }
    };
}
pub(crate) use steps;

const STORES: [(&str, Store); 7] = [
    ("raft", Store::Raft),
    ("etcd", Store::Etcd { members: 3 }),
    ("etcd_v2", Store::EtcdV2 { members: 3 }),
    ("consul", Store::Consul { members: 1 }),
    ("zookeeper", Store::ZooKeeper { members: 1 }),
    ("redis", Store::Redis),
    ("kubernetes", Store::Kubernetes { endpoints: true }),
];

impl Step {
    /// The name of its test, as `scripts/test` takes it.
    fn test_name(&self) -> String {
        format!("{}::{}", self.module.trim_prefix("e2e::"), self.name)
    }
}

/// Returns the seed of the order, which `HATHI_SEED` replaces.
fn seed(usual: u64) -> u64 {
    std::env::var("HATHI_SEED").map_or(usual, |it| it.parse().expect("HATHI_SEED is a number"))
}

/// Returns the chosen steps in the order of this seed. A new step does not change the order of the others.
fn shuffled(seed: u64, is_chosen: impl Fn(&Step) -> bool) -> Vec<&'static Step> {
    let mut steps = Vec::from_iter(inventory::iter::<Step>().filter(|step| is_chosen(step)));
    steps.sort_by_cached_key(|step| Sha256::digest(format!("{seed} {}", step.test_name())));
    steps
}

/// Runs the chosen steps on a new cluster, whose store `HATHI_STORE` may name.
pub fn run_chosen(is_chosen: impl Fn(&Step) -> bool) {
    let (store, seed) =
        (std::env::var("HATHI_STORE").unwrap_or_else(|_| "raft".to_owned()), seed(1));
    let steps = shuffled(seed, is_chosen);
    assert!(!steps.is_empty(), "no step is chosen");
    run(&store, seed, &steps);
}

/// Runs the steps that the cluster of this name gets. Its name ends with its number, which begins with 1.
fn run_share(name: &str, clusters: usize, seed: u64, tiers: &[&str]) {
    let number: usize = name.trim_prefix("cluster_").parse().expect("a number");
    let steps = shuffled(seed, |step| tiers.contains(&step.tier));
    run("raft", seed, &Vec::from_iter(steps.into_iter().skip(number - 1).step_by(clusters)));
}

/// Runs the steps one after the other. Those after a failure get a new cluster, so that one run shows all failures.
fn run(store_name: &str, seed: u64, steps: &[&Step]) {
    let store = STORES.iter().find(|(name, _)| *name == store_name).expect("a store's name").1;
    let (mut left, mut failures) = (steps.iter(), Vec::new());
    while left.len() > 0 {
        let mut begun = Vec::new();
        let on_one_cluster = || {
            crate::network::on_machines(3, async |network| {
                let began = Instant::now();
                let mut stage = Stage::set_up(network, store).await;
                println!("the set-up took {:.1?}", began.elapsed());
                for step in left.by_ref() {
                    begun.push(step.test_name());
                    println!("{} begins", step.test_name());
                    let began = Instant::now();
                    stage.play(step).await;
                    note_time(step, store, began);
                }
            });
        };
        // The thread cannot leave the network of its cluster.
        if std::thread::scope(|threads| threads.spawn(on_one_cluster).join()).is_err() {
            let failed = begun.pop().expect("the set-up of a shared cluster succeeds");
            failures.push(format!(
                "{failed} has failed with HATHI_SEED={seed}, after {begun:?}\n\
                 to run it alone: HATHI_STORE={store_name} scripts/test {failed}"
            ));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Adds the time of a step with its audit to the file that `scripts/test` names.
fn note_time(step: &Step, store: Store, began: Instant) {
    let line = format!("hathi-e2e\t{}\t{:.1}\n", step.test_name(), began.elapsed().as_secs_f64());
    println!("{} has passed in {:.1?}", step.name, began.elapsed());
    if let Some(file) = std::env::var_os("HATHI_STEP_TIMES").filter(|_| store == Store::Raft) {
        let file = std::fs::File::options().create(true).append(true).open(file);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the file of the times");
    }
}

/// Makes the clusters among which the steps of these tiers are dealt.
macro_rules! clusters {
    ($tiers:expr, seed $seed:literal: $($name:ident)+) => {
        const CLUSTERS: usize = [$(stringify!($name)),+].len();
        $(#[test]
        fn $name() {
            $crate::shared::run_share(stringify!($name), CLUSTERS, $crate::shared::seed($seed), &$tiers);
        })+
    };
}

mod quick {
    clusters!(["quick"], seed 1: cluster_1 cluster_2);
}

clusters! {
    ["full"], seed 1:
    cluster_1 cluster_2 cluster_3 cluster_4 cluster_5 cluster_6
}

/// All steps again, in another order.
mod long {
    clusters!(["quick", "full", "long"], seed 2: cluster_1 cluster_2 cluster_3 cluster_4 cluster_5 cluster_6);
}

mod alone {
    /// Runs the steps that have one of the words of `HATHI_STEPS` in their name on one cluster.
    #[test]
    fn chosen_steps() {
        let words =
            std::env::var("HATHI_STEPS").expect("HATHI_STEPS has words, with spaces in between");
        super::run_chosen(|step| {
            words.split_whitespace().any(|word| step.test_name().contains(word))
        });
    }
}

mod on {
    macro_rules! stores {
        ($($store:ident)+) => {
            $(#[test]
            fn $store() {
                let seed = super::seed(1);
                super::run(stringify!($store), seed, &super::shuffled(seed, |step| step.is_for_each_store));
            })+
        };
    }

    stores!(etcd etcd_v2 consul zookeeper redis kubernetes);
}

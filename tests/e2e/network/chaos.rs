//! Short runs of `tests/scripts/chaos`: some faults in each mode and on each store. The seed is fixed, so that a commit
//! gets the same faults on every day. `CHAOS_SEED` and `CHAOS_MINUTES` choose other runs.

use super::on_machines;
use hathi_test_support::chaos::{Fault, Mode, Options, Verdict, run};
use hathi_test_support::{Agent, Store};
use std::time::Duration;

pub fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect(variable))
}

fn options(usual_seed: u64, store: Store, mode: Mode, only: &[Fault]) -> Options {
    Options {
        seed: number("CHAOS_SEED").unwrap_or(usual_seed),
        lasts: Duration::from_secs(
            number("CHAOS_MINUTES")
                .map_or(if only.is_empty() { 24 } else { 60 }, |minutes| minutes * 60),
        ),
        store,
        mode,
        ttl: None,
        agent: Agent::Hathi,
        hathi: crate::hathi().to_owned(),
        guard: true,
        only: only.to_vec(),
        min_hold: Duration::ZERO,
        wall_clocks: true,
    }
}

fn ends_clean(usual_seed: u64, store: Store, mode: Mode, only: &[Fault]) {
    let options = options(usual_seed, store, mode, only);
    on_machines(3, |network| async move {
        let outcome = run(network, &options, &|line| println!("{line}")).await;
        let (seed, why, table) = (options.seed, &outcome.why, &outcome.table);
        println!("{table}");
        assert_eq!(
            outcome.verdict,
            Verdict::Clean,
            "seed {seed}: {why:?}\n{table}\n{}",
            outcome.report
        );
    });
}

macro_rules! runs {
    ($($name:ident: $seed:literal, $store:expr, $mode:ident;)*) => {
        $(#[test]
        fn $name() {
            $crate::network::chaos::ends_clean($seed, $store, Mode::$mode, &[]);
        })*
    };
}

runs! {
    as_initialized: 23, Store::Raft, Fast;
}

mod forecasts {
    use super::{Mode, Options, Store, on_machines, options};
    use hathi_test_support::chaos::{find_defects, try_forecast};

    /// Checks that the forecast for these hidden defects has these words, and comes true.
    pub fn comes_true(names: &str, result: &str) {
        let options = Options { wall_clocks: false, ..options(0, Store::Raft, Mode::Fast, &[]) };
        let (defects, result) = (find_defects(names).unwrap(), result.to_owned());
        on_machines(3, |network| async move {
            let said = try_forecast(&network, &options, &defects)
                .await
                .unwrap_or_else(|why| panic!("{defects:?}: {why}"));
            assert!(said.contains(&result), "{said}");
        });
    }

    #[test]
    fn a_closed_port_of_the_store() {
        comes_true("store-port-closed+store-port-of-voter-closed", "would have no majority");
    }

    #[test]
    fn a_closed_port_of_postgresql() {
        comes_true("postgres-port-closed", "outage");
    }

    #[test]
    fn a_directory_that_takes_no_file() {
        comes_true("data-directory-read-only", "cannot write");
    }

    #[test]
    fn harmless_differences() {
        comes_true("further-rule+more-memory", r#""unknown":[]"#);
    }
}

/// Only for `scripts/test --long`.
mod long {
    use super::{Duration, Fault, Mode, Store, ends_clean, number, on_machines};
    use crate::network::ETCD;
    use crate::network::fast_failover::survives_short_stalls;

    #[test]
    fn the_forecast_for_each_hidden_defect_comes_true() {
        for (name, _) in hathi_test_support::chaos::DEFECTS {
            // A trial moves its thread into a network.
            std::thread::spawn(|| super::forecasts::comes_true(name, "")).join().expect(name);
        }
    }

    /// Stalls of up to half of `fast_failover_timeout` cause no failover.
    #[test]
    fn short_stalls_move_nothing() {
        let lasts = Duration::from_secs(60 * number("CHAOS_MINUTES").unwrap_or(1));
        on_machines(3, |network| survives_short_stalls(network, lasts));
    }

    /// The members of the store change among other faults.
    #[test]
    fn raft_members() {
        let faults = [
            Fault::ReplicaRemoved,
            Fault::ReplicaReplaced,
            Fault::Switchover,
            Fault::PrimaryPostmasterKilled,
        ];
        ends_clean(15, Store::Raft, Mode::Quorum, &faults);
    }

    /// The faults are those that can end in a revocation of the lock.
    #[test]
    fn raft_revocations() {
        let faults =
            [Fault::PrimaryCut, Fault::PrimaryMute, Fault::PrimaryDeaf, Fault::PrimaryKilled];
        ends_clean(16, Store::Raft, Mode::Fast, &faults);
    }

    runs! {
        raft_sync: 1, Store::Raft, Sync;
        etcd_failsafe: 2, ETCD, Failsafe;
        etcd_quorum: 3, ETCD, Quorum;
        consul_quorum: 4, Store::Consul { members: 3 }, Quorum;
        zookeeper_quorum: 5, Store::ZooKeeper { members: 3 }, Quorum;
        redis_quorum: 6, Store::Redis, Quorum;
        kubernetes_quorum: 7, Store::Kubernetes { endpoints: true }, Quorum;
        raft_async: 8, Store::Raft, Async;
        raft_quorum: 9, Store::Raft, Quorum;
        etcd_async: 10, ETCD, Async;
        consul_sync: 11, Store::Consul { members: 3 }, Sync;
        zookeeper_sync: 12, Store::ZooKeeper { members: 3 }, Sync;
        redis_async: 13, Store::Redis, Async;
        kubernetes_sync: 14, Store::Kubernetes { endpoints: true }, Sync;
        fast_raft: 17, Store::Raft, Fast;
        fast_etcd: 18, ETCD, Fast;
        fast_consul: 19, Store::Consul { members: 3 }, Fast;
        fast_zookeeper: 20, Store::ZooKeeper { members: 3 }, Fast;
        fast_redis: 21, Store::Redis, Fast;
        fast_kubernetes: 22, Store::Kubernetes { endpoints: true }, Fast;
    }
}

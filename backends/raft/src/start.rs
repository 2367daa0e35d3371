//! Starts a member: opens its storage and its port, and spawns its tasks.

use crate::config::{LEADER_LEASE_MS, RaftConfig, StartError, node_id};
use crate::disk::DataDir;
use crate::log::LogStore;
use crate::network::Network;
use crate::node::{LeaderHeartbeat, OwnLeaderKey, RaftNode};
use crate::rpc::{Caller, Peer};
use crate::state_storage::{StateEvent, StateStorage};
use crate::types::Engine;
use crate::{election, formation, serve, wire};
use hathi_dcs::{BoottimeTimer, boottime};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{Notify, broadcast};

impl RaftNode {
    /// Starts the member. Must be called on the runtime on which the member is to run.
    pub(crate) async fn start(
        config: RaftConfig,
        cluster: String,
        events: broadcast::Sender<StateEvent>,
        own_leader_key: OwnLeaderKey,
        #[cfg(test)] faults: Arc<crate::tests::Faults>,
    ) -> Result<Arc<Self>, StartError> {
        let data = DataDir::open(&config.data_dir, &cluster, &config.self_addr)?;
        let log = LogStore::open(&data.path)?;
        let state = StateStorage::open(&data.path, events)?;
        formation::check_snapshot_covers_log(&data.path, &log, &state)?;
        let bind = config.bind()?;
        let listener = serve::listen(bind)?;
        let caller = Caller {
            cluster: cluster.clone(),
            from: config.self_addr.clone(),
            password: config.password.clone().unwrap_or_default(),
            timeout_ms: config.connection_timeout_ms,
        };
        let peers = config
            .partner_addrs
            .iter()
            .map(|addr| (node_id(addr), Peer::start(addr.clone(), caller.clone())));
        let network = Network::new(peers.collect());
        let id = node_id(&config.self_addr);
        let failed = |error: &dyn std::fmt::Display| StartError::Runtime(error.to_string());
        let engine_config = openraft::Config {
            cluster_name: cluster.clone(),
            heartbeat_interval: LEADER_LEASE_MS - 200,
            election_timeout_min: LEADER_LEASE_MS - 100,
            election_timeout_max: LEADER_LEASE_MS,
            install_snapshot_timeout: 5_000,
            max_payload_entries: 64,
            replication_lag_threshold: 1_500,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(1_000),
            snapshot_max_chunk_size: 256 << 10,
            max_in_snapshot_log_to_keep: 200,
            purge_batch_size: 64,
            // The module `election` sends heartbeats and starts elections.
            enable_heartbeat: false,
            enable_elect: false,
            // So openraft's clock has nothing to do. (A removed leader would step down by it, but members are
            // never removed.) `runtime::RuntimeWithoutTicks` keeps the clock from running at all.
            enable_tick: false,
            ..openraft::Config::default()
        };
        let engine_config = engine_config.validate().map_err(|error| failed(&error))?;
        let phase = formation::initial_phase(&data.path, &log);
        let engine =
            Engine::new(id, Arc::new(engine_config), network.clone(), log.clone(), state.clone())
                .await
                .map_err(|error| failed(&error))?;
        let new_timer = || BoottimeTimer::new().map_err(|error| failed(&error));
        let (election_timer, heartbeat_timer) = (new_timer()?, new_timer()?);
        let node = Arc::new(Self {
            election_timer: election_timer.handle(),
            client_id: wire::random_id().map_err(|error| failed(&error))?,
            command_count: AtomicU64::new(0),
            runtime: tokio::runtime::Handle::current(),
            phase: Mutex::new(phase),
            min_leader_term: Mutex::new(None),
            without_data: Mutex::default(),
            heartbeat: Mutex::new(LeaderHeartbeat { at: boottime(), leader: None, broken: false }),
            leader_lost: Notify::new(),
            own_leader_key,
            config,
            cluster,
            id,
            engine,
            log,
            state,
            network,
            data,
            #[cfg(test)]
            faults,
        });
        tokio::spawn(serve::accept(node.clone(), listener));
        tokio::spawn(formation::form_or_wait(node.clone()));
        tokio::spawn(election::watch_leader(node.clone(), election_timer));
        tokio::spawn(election::send_heartbeats_while_leading(node.clone(), heartbeat_timer));
        Ok(node)
    }
}

//! Starts a member: opens its storage and its port, and spawns its tasks.

use crate::config::RaftConfig;
use crate::credentials::Keyring;
use crate::disk::DataDir;
use crate::error::StartError;
use crate::identity::Identity;
use crate::log::LogStore;
use crate::network::Network;
use crate::node::{LeaderHeartbeat, OwnLeaderKey, RaftNode, Sightings, VotingPhase};
use crate::rpc::Caller;
use crate::state_storage::{StateEvent, StateStorage};
use crate::types::Engine;
use crate::{bootstrap, election, membership, recovery, serve, wire};
use hathi_dcs::{BoottimeTimer, boottime};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{Notify, broadcast};

/// Entries that stay after a snapshot: about those of one failover. A member that has missed more gets the snapshot.
pub(crate) const KEPT_ENTRIES: u64 = 32;
/// Size of the log beyond which a snapshot is due.
pub(crate) const SHORT_LOG_BYTES: usize = 128 << 10;
/// Delay of that snapshot. The log grows most during a failover, which must not wait for the snapshot's syncs.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(3);

/// Limits the log by its size, because it is in memory. openraft counts only entries, and one may hold the whole history.
async fn keep_log_short(node: Arc<RaftNode>) {
    loop {
        let applied = node.state.copy().applied.map_or(0, |id| id.index);
        node.state.wait_until_applied(applied + KEPT_ENTRIES).await;
        if node.log.size() > SHORT_LOG_BYTES {
            tokio::time::sleep(SNAPSHOT_DELAY).await;
            // Fails only if the engine has ended.
            let _ = node.engine.trigger().snapshot().await;
        }
    }
}

impl RaftNode {
    /// Starts the member. Must be called on the runtime on which the member is to run.
    pub(crate) async fn start(
        config: RaftConfig,
        cluster: String,
        keyring: Arc<Keyring>,
        events: broadcast::Sender<StateEvent>,
        own_leader_key: OwnLeaderKey,
        #[cfg(test)] faults: Arc<crate::tests::Faults>,
    ) -> Result<Arc<Self>, StartError> {
        let data = DataDir::open(&config.data_dir)?;
        let mut identity = Identity::open(&config, &cluster)?;
        let mut log = LogStore::open(&data.path)?;
        let changes = events.subscribe();
        let state = StateStorage::open(&data.path, events)?;
        let recovered = recovery::finish(&config, &mut identity, &state, &mut log).await;
        recovered.map_err(|why| StartError::data_dir(&data.path, why))?;
        let is_loss_accepted = bootstrap::take_accepted_loss(&data.path);
        bootstrap::check_files_fit(
            &data.path,
            &log,
            &state,
            config.partner_addrs.is_empty(),
            is_loss_accepted,
        )?;
        let bind = config.bind()?;
        let listener = serve::listen(bind)?;
        let caller = Caller {
            cluster: cluster.clone(),
            from: config.self_addr.clone(),
            keyring: keyring.clone(),
            timeout_ms: config.connection_timeout_ms,
        };
        let id = identity.id;
        let network = Network::new(caller, id, identity.store_id);
        #[cfg(test)]
        config.partner_addrs.iter().for_each(|addr| drop(network.link_to_address(addr)));
        let failed = |error: &dyn std::fmt::Display| StartError::Runtime(error.to_string());
        let engine_config = openraft::Config {
            cluster_name: cluster.clone(),
            // The least valid values: see `runtime::MIN_RPC_TIMEOUT`.
            heartbeat_interval: 0,
            election_timeout_min: 1,
            election_timeout_max: 2,
            install_snapshot_timeout: 5_000,
            max_payload_entries: 64,
            replication_lag_threshold: 1_500,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(1_000),
            snapshot_max_chunk_size: 256 << 10,
            max_in_snapshot_log_to_keep: KEPT_ENTRIES,
            purge_batch_size: 1,
            // The module `election` sends heartbeats and starts elections.
            enable_heartbeat: false,
            enable_elect: false,
            // So openraft's clock has nothing to do. (A removed leader would step down by it, but a leader hands over
            // before it is removed.) `runtime::RuntimeWithoutTicks` keeps the clock from running at all.
            enable_tick: false,
            ..openraft::Config::default()
        };
        let engine_config = engine_config.validate().map_err(|error| failed(&error))?;
        let phase = bootstrap::initial_phase(&data.path, &log);
        if matches!(phase, VotingPhase::LogInDoubt { .. }) || is_loss_accepted {
            // As the leader, this member would write other entries in the place of those that it has lost.
            log.resign_leadership(id);
        }
        let log_end_at_start = log.last_log_id();
        let engine =
            Engine::new(id, Arc::new(engine_config), network.clone(), log.clone(), state.clone())
                .await
                .map_err(|error| failed(&error))?;
        // The engine publishes the membership of its log from its own task, and an empty one means "alone".
        engine.with_raft_state(|_| ()).await.map_err(|error| failed(&error))?;
        network.follow_membership(engine.server_metrics());
        let new_timer = || BoottimeTimer::new().map_err(|error| failed(&error));
        let (election_timer, heartbeat_timer) = (new_timer()?, new_timer()?);
        let node = Arc::new(Self {
            election_timer: election_timer.handle(),
            client_id: wire::random_id().map_err(|error| failed(&error))?,
            command_count: AtomicU64::new(0),
            runtime: tokio::runtime::Handle::current(),
            phase: Mutex::new(phase),
            min_leader_term: Mutex::new(None),
            sightings: Mutex::new(Sightings {
                contacts: config.partner_addrs.iter().cloned().collect(),
                ..Sightings::default()
            }),
            obstacle: Mutex::default(),
            identity: Mutex::new(identity),
            restart: Notify::new(),
            maintenance_due: Notify::new(),
            membership_change: tokio::sync::Mutex::default(),
            handover: tokio::sync::RwLock::default(),
            heartbeat: Mutex::new(LeaderHeartbeat {
                at: boottime(),
                leader: None,
                broken: false,
                loss: None,
            }),
            lost_leaders: tokio::sync::Mutex::default(),
            election_began_at: Mutex::default(),
            leader_lost: Notify::new(),
            own_leader_key,
            config,
            cluster,
            id,
            engine,
            log,
            log_end_at_start,
            state,
            network,
            keyring,
            data,
            #[cfg(test)]
            faults,
        });
        hathi_tasks::spawn(serve::accept(node.clone(), listener));
        match crate::local_socket::listen(&node.data.path) {
            Ok(listener) => drop(hathi_tasks::spawn(serve::accept_local(node.clone(), listener))),
            Err(why) => tracing::debug!("store: local tools have to use the network: {why}"),
        }
        let member = node.clone();
        hathi_tasks::spawn(async move {
            bootstrap::bootstrap_or_wait(&member).await;
            tokio::join!(
                bootstrap::resolve_log_in_doubt(&member),
                membership::apply_for_seat(&member)
            );
        });
        hathi_tasks::spawn(keep_log_short(node.clone()));
        hathi_tasks::spawn(membership::maintain(node.clone()));
        hathi_tasks::spawn(election::leave_primary(node.clone(), changes));
        hathi_tasks::spawn(election::watch_leader(node.clone(), election_timer));
        hathi_tasks::spawn(election::send_heartbeats_while_leading(node.clone(), heartbeat_timer));
        Ok(node)
    }
}

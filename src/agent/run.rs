//! Starts the agent from its configuration, and runs it to its end.

use crate::active_config::{self, ActiveConfig, ConfigConsumers, OnReload, StartConfig};
use crate::background_tasks::BackgroundTasks;
use crate::checks::{self, namesakes};
use crate::ports::announcer::Announcer;
use crate::ports::clock::{RealClock, TaskSpawner};
use crate::ports::dcs_failures::DcsFailures;
use crate::ports::event_sources::{
    Signals, expect_leaders, publish_leaders, reconnect_standby, serve_reload_requests, watch_dcs,
};
use crate::ports::instrumented_dcs::InstrumentedDcs;
use crate::ports::peers::HttpPeers;
use crate::ports::publisher::Publisher;
use crate::ports::routers::FollowingRouters;
use crate::services::account::Account;
use crate::services::backup::BackupService;
use crate::services::command_handler::{self, CommandHandler};
use crate::services::password_change::PasswordChange;
use crate::services::replacement::{self, Replacement};
use crate::services::secret::SecretService;
use crate::services::{citus, mounted_secrets, removal, systemd_watchdog};
use crate::startup_checks;
use hathi_api::{self as api, Snapshot};
use hathi_config::{self as config, GuardMode, Local, LogControl};
use hathi_dcs::{Deadline, Scope, Timing};
use hathi_guard::{GuardClient, NoGuard};
use hathi_ha::{Events, Heartbeats, Lease};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event::{Event, LoopExit};
use hathi_model::namesake::NamesakeNotice;
use hathi_model::observation::{Observation, ServerStatus};
use hathi_model::ports::{Fence, Ports};
use hathi_model::settings::ConfigSource;
use hathi_postgres::{self as postgres, LocalPostgres, PostmasterHooks};
use hathi_process::directory_lock::DirectoryLock;
use hathi_process::memory_trim;
use hathi_process::systemd::notify;
use hathi_rest::client::{ClientSettings, HttpClient};
use hathi_secret::{Keyring, NodeFile};
use hathi_upgrade::LocalUpgrader;
use hathi_watchdog::{KernelWatchdog, LinuxDriver};
use serde_json::{Map, Value};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};

/// Reason why the agent ended: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    Configuration(#[from] config::ConfigError),
    #[error(transparent)]
    Store(#[from] hathi_stores::DcsFactoryError),
    #[error(transparent)]
    Api(#[from] api::ApiError),
    #[error(transparent)]
    Client(#[from] hathi_rest::client::SettingsError),
    #[error(transparent)]
    Guard(#[from] hathi_guard::GuardError),
    #[error("{what}: {why}")]
    System { what: &'static str, why: String },
    /// The HA loop ended. The line names the state in which it left PostgreSQL.
    #[error("{0}")]
    Fatal(String),
}

/// The name of the threads for work that blocks, such as a copy. They get no priority over PostgreSQL.
pub const BLOCKING_THREAD_NAME: &str = "hathi-disk";

/// Time between two releases of memory.
const MEMORY_TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// Releases the memory that only the start needed, and later what each failover has left free within the heap.
async fn trim_memory() {
    tokio::time::sleep(MEMORY_TRIM_INTERVAL).await;
    memory_trim::release_program_text();
    loop {
        memory_trim::trim_heap();
        tokio::time::sleep(MEMORY_TRIM_INTERVAL).await;
    }
}

/// Runs the agent until a signal stops it. `file` and `environment`: the sources of the configuration, for a
/// reload; `serving`: the runtime of the REST API; `log`: the log of this process.
///
/// # Errors
/// A problem that the operator has to solve. Before the HA loop began, nothing was touched.
pub async fn run(
    local: Local,
    (file, environment): (Option<PathBuf>, config::Environment),
    serving: Handle,
    log: Arc<dyn LogControl>,
) -> Result<(), AgentError> {
    let system =
        |what| move |why: std::io::Error| AgentError::System { what, why: why.to_string() };
    let mut signals = Signals::new().map_err(system("signals"))?;
    let replace_requests = signal(SignalKind::user_defined2()).map_err(system("signals"))?;
    let is_replacement = replacement::is_replacement();
    let (dynamic, source) = active_config::read_first_document(&local);
    // Before the embedded store makes this node a voter.
    startup_checks::check_new_name(&local, source, &[]).map_err(AgentError::Fatal)?;
    let is_from_patroni_raft =
        startup_checks::check_move_from_patroni_raft(&local, &dynamic, source)
            .map_err(AgentError::Fatal)?;
    let client = HttpClient::new(&ClientSettings::for_agent(&local.ctl))?;
    let is_taken = !is_replacement && startup_checks::is_own_address_taken(&local, &client).await;
    // A socket belongs to the runtime it was bound in.
    let server = serving.spawn(api::ApiServer::bind(local.restapi.clone()));
    let server = server.await.map_err(|why| system("REST API")(why.into()))??;
    let data_dir_lock = tokio::select! {
        lock = startup_checks::lock_data_dir(&local.postgresql.data_dir) => lock.map_err(AgentError::Fatal)?,
        () = signals.end() => return Ok(()),
    };
    let (origin, document) = ((file, environment), (dynamic, source));
    let (agent, queue) =
        assemble(local, origin, document, data_dir_lock, &client, server.handle(), log).await?;
    let Agent { local, ports, postgres, publisher, lease, events, tasks, .. } = &agent;

    postgres.undo_unfinished_copy(Deadline::in_ms(10_000)).await;
    // Attaches to a PostgreSQL that runs already: the guard must know it before the agent waits for
    // the DCS.
    let began = hathi_dcs::boottime();
    let observation = ports.postgres.observe(Deadline::in_ms(2_000)).await;
    publisher.set_observation(&observation, began);
    let (end_api, serving) = start_services(&agent, server, &serving, is_replacement);

    if !join_cluster(&agent, &mut signals, &observation, source, &client, is_taken).await? {
        return Ok(());
    }
    if is_from_patroni_raft && observation.is_primary {
        startup_checks::wait_for_member_records(&ports.dcs).await;
    }
    if matches!(observation.server, ServerStatus::Standby(_)) {
        postgres.delta_copier.discard_earlier_fetch().await;
    }
    let keeper = hathi_ha::run_keeper(ports.clone(), lease.clone(), events.clone());
    let keeper = start_lease_keeper(tasks.report_panic("lease keeper", keeper))?;
    let replacement_task = start_member_tasks(&agent, signals, replace_requests);
    let account = Account::start(&agent.checks, tasks, !observation.alive);
    hathi_process::priority::raise_threads_except(BLOCKING_THREAD_NAME);
    report_readiness(&agent);

    let exit = run_ha_loop(&agent, queue).await;

    replacement_task.abort();
    notify(&[sd_notify::NotifyState::Stopping]);
    postgres.callbacks.detach_callbacks().await;
    startup_checks::wait_for_successor(&ports.dcs, local).await;
    account.finish().await;
    lease.close();
    tasks.expect_ends();
    let _ = end_api.send(());
    // The API ends within its own grace period, and has delayed nothing before this line.
    let _ = serving.await;
    tasks.abort_all();
    let _ = hathi_tasks::spawn_blocking(move || keeper.join()).await;
    if exit == LoopExit::Stopped && is_in_pod() {
        tokio::time::sleep(POD_END_DELAY).await;
    }
    match exit {
        LoopExit::Stopped => Ok(()),
        LoopExit::Fatal(why) | LoopExit::Left(why) => Err(AgentError::Fatal(why)),
    }
}

fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// The parts of an agent, which its tasks share.
struct Agent {
    /// The configuration at the start; `active_config` follows reloads.
    local: Local,
    file: Option<PathBuf>,
    environment: config::Environment,
    conn_url: String,
    active_config: Arc<ActiveConfig>,
    ports: Ports,
    postgres: LocalPostgres,
    peers: Arc<HttpPeers>,
    /// Only in a Citus worker group.
    announcer: Option<Arc<Announcer>>,
    upgrader: Arc<LocalUpgrader>,
    publisher: Arc<Publisher>,
    snapshot: watch::Receiver<Arc<Snapshot>>,
    events: Events,
    lease: Arc<Lease>,
    heartbeats: Arc<Heartbeats>,
    systemd_fence: Option<Arc<systemd_watchdog::SystemdFence>>,
    checks: Arc<checks::Parts>,
    keyring: Arc<Keyring>,
    tasks: Arc<BackgroundTasks>,
}

/// The end at which the HA loop reads [`Events`].
type EventQueue = futures::channel::mpsc::Receiver<Event>;

/// Starts the guard, opens the store, and connects the parts. PostgreSQL is not touched.
async fn assemble(
    local: Local,
    (file, environment): (Option<PathBuf>, config::Environment),
    (dynamic, source): (Map<String, Value>, ConfigSource),
    data_dir_lock: DirectoryLock,
    client: &HttpClient,
    api: api::ApiHandle,
    log: Arc<dyn LogControl>,
) -> Result<(Agent, EventQueue), AgentError> {
    let (settings, _) = config::effective(&local, &dynamic);
    let (events, queue) = Events::new();
    let (fence, guard) = start_guard(&local)?;
    let systemd_fence = systemd_watchdog::SystemdFence::new(fence.clone());
    let fence =
        systemd_fence.clone().map_or(fence, |systemd_fence| systemd_fence as Arc<dyn Fence>);
    let unobserved = Observation { state_since: hathi_dcs::boottime(), ..Observation::default() };
    let mut first = Snapshot::new(local.name.clone(), local.scope.scope(), unobserved);
    let lease = Arc::new(Lease::default());
    let heartbeats = Arc::new(Heartbeats::new(lease.clone()));
    first.heartbeats = heartbeats.clone();
    let group = local.scope.group();
    first.citus_group = group;
    let data_dir = local.postgresql.data_dir.clone();
    if settings.failsafe_mode {
        first.known_members = Arc::new(crate::services::known_members_file::read(&data_dir));
    }
    let (promise_guard, agent_metrics) = (first.promise_guard.clone(), first.agent_metrics.clone());
    let pausing_routers = first.pausing_routers.clone();
    let keyring = first.keyring.clone();
    read_secrets(&keyring, file.as_deref());
    let deduplicates = local.log.deduplicate_heartbeat_logs;
    let (publisher, snapshot) = Publisher::new(first, deduplicates, log.clone(), events.clone());
    let publisher = Arc::new(publisher);
    let member_addresses = postgres::settings::member_lines::admitted_members(
        &postgres::PostgresSettings::from_config(&local, &settings),
    );
    let postgres = LocalPostgres::new(
        Arc::new(postgres::PostgresSettings::with_members(&local, &settings, &member_addresses)),
        postmaster_hooks(guard, systemd_fence.clone(), publisher.clone(), events.clone()),
    );
    postgres.data_dir.hold_lock(data_dir_lock);
    let (dcs, store_credentials) = hathi_stores::open(
        &local.dcs,
        Scope::clone(&local.scope),
        local.name.clone(),
        settings.timing,
    )
    .await?;
    let dcs_failures = Arc::new(DcsFailures::default());
    let dcs = InstrumentedDcs::of(dcs, agent_metrics, dcs_failures.clone());
    let leases = active_config::LeaseLimits::of(&*dcs);
    let ha_settings =
        active_config::ha_settings(&local, &settings, leases, ConfigSource::Read, None);
    publisher.change(|snapshot| snapshot.set_settings(Arc::new(ha_settings.clone())));
    let watchdog = create_watchdog(&local, settings.timing);
    let peers = Arc::new(HttpPeers::new(client.clone(), local.scope.scope()).with_group(group));
    let announcer = group
        .filter(|group| !group.is_coordinator())
        .map(|group| Announcer::new(group, dcs.clone(), peers.clone(), snapshot.clone()));
    postgres.delta_copier.set_page_lsn_client(peers.clone());
    let of_changes = publisher.clone();
    let active_config = Arc::new(ActiveConfig::new(
        StartConfig {
            path: file.clone(),
            environment: environment.clone(),
            local: local.clone(),
            dynamic,
            source,
            settings,
            member_addresses,
        },
        ConfigConsumers {
            dcs: dcs.clone(),
            store_credentials: store_credentials.clone(),
            postgres: postgres.clone(),
            api,
            watchdog: watchdog.clone(),
            on_change: Box::new(move |settings| {
                of_changes.change(|snapshot| snapshot.set_settings(settings));
            }),
            on_reload: reload_handler(
                log,
                peers.clone(),
                publisher.clone(),
                (keyring.clone(), file.clone()),
            ),
        },
    ));
    publisher.set_configuration(&active_config);
    let is_api_protected = local.restapi.authentication.is_some()
        || local.restapi.verify_client != config::VerifyClient::None;
    let upgrader = Arc::new(LocalUpgrader::new(postgres.clone(), peers.clone(), is_api_protected));
    let ports = Ports {
        dcs: dcs.clone(),
        postgres: Arc::new(postgres.clone()),
        peers: peers.clone(),
        promises: promise_guard,
        fence,
        watchdog,
        routers: Arc::new(FollowingRouters {
            publisher: publisher.clone(),
            pausing: pausing_routers,
            postgres: postgres.clone(),
            announcer: announcer.clone(),
        }),
        upgrader: upgrader.clone(),
        clock: Arc::new(RealClock),
        configuration: active_config.clone(),
        publish: publisher.clone(),
        spawn: Arc::new(TaskSpawner(Handle::current())),
    };
    let findings =
        Arc::new(checks::Findings::new(publisher.clone(), events.clone(), snapshot.clone()));
    let checks = Arc::new(checks::Parts {
        postgres: postgres.clone(),
        peers: peers.clone(),
        dcs,
        dcs_failures,
        credentials: store_credentials,
        configuration: active_config.clone(),
        file: file.clone(),
        publisher: publisher.clone(),
        events: events.clone(),
        snapshots: snapshot.clone(),
        findings: findings.clone(),
    });
    let tasks = BackgroundTasks::new(move |problem| findings.report("tasks", vec![problem]));
    let agent = Agent {
        local,
        file,
        environment,
        conn_url: ha_settings.conn_url,
        active_config,
        ports,
        postgres,
        peers,
        announcer,
        upgrader,
        publisher,
        snapshot,
        events,
        lease,
        heartbeats,
        systemd_fence,
        checks,
        keyring,
        tasks,
    };
    Ok((agent, queue))
}

/// Starts what works while the agent waits for the DCS: the REST API, its commands, and the reports of problems.
/// Returns the sender that ends the API, and the API's task.
fn start_services(
    agent: &Agent,
    server: api::ApiServer,
    serving: &Handle,
    is_replacement: bool,
) -> (oneshot::Sender<()>, JoinHandle<()>) {
    let Agent { active_config, ports, postgres, publisher, snapshot, events, tasks, .. } = agent;
    tasks.spawn("store credentials", agent.checks.credentials.clone().follow_files());
    checks::start_local(&agent.checks, tasks);

    let (command, commands) = mpsc::channel(64);
    let (end_api, api_ends) = oneshot::channel::<()>();
    let (snapshots, first_due) = (snapshot.clone(), snapshot.borrow().status.next_cycle);
    let serving = serving.spawn(tasks.report_panic("REST API", async move {
        if is_replacement {
            replacement::first_cycle(snapshots.clone(), first_due).await;
        }
        server.run(snapshots, command, async move { api_ends.await.unwrap_or_default() }).await;
    }));
    let announcements = agent.local.scope.group().map(|group| {
        let host = citus::AgentHost {
            postgres: postgres.clone(),
            publisher: publisher.clone(),
            findings: agent.checks.findings.clone(),
        };
        citus::start(group, host, ports.dcs.clone(), active_config.clone(), snapshot.clone(), tasks)
    });
    let handler = CommandHandler {
        ports: ports.clone(),
        peers: agent.peers.clone(),
        events: events.clone(),
        postgres: postgres.clone(),
        publisher: publisher.clone(),
        configuration: active_config.clone(),
        upgrader: agent.upgrader.clone(),
        reload_requests: Arc::default(),
        secrets: Arc::new(SecretService {
            path: agent.file.clone(),
            environment: agent.environment.clone(),
            keyring: agent.keyring.clone(),
            dcs: ports.dcs.clone(),
            postgres: postgres.clone(),
            configuration: active_config.clone(),
            turn: Default::default(),
        }),
        citus: announcements,
    };
    tasks.spawn(
        "reloads",
        serve_reload_requests(
            handler.reload_requests.clone(),
            active_config.clone(),
            events.clone(),
        ),
    );
    if is_in_pod() {
        let files = config::named_paths(agent.file.as_deref(), &agent.environment).read;
        let requests = handler.reload_requests.clone();
        tasks.spawn("secrets", mounted_secrets::follow(files, active_config.clone(), requests));
    }
    tasks.spawn("commands", command_handler::serve(commands, handler));
    (end_api, serving)
}

/// Waits for the DCS, checks that this agent and its data may be the member of this name, and claims the name.
/// `is_taken`: another program answered at this member's address. `Ok(false)`: a signal has ended the wait.
async fn join_cluster(
    agent: &Agent,
    signals: &mut Signals,
    observation: &Observation,
    source: ConfigSource,
    client: &HttpClient,
    is_taken: bool,
) -> Result<bool, AgentError> {
    let Agent { local, ports, postgres, peers, .. } = agent;
    let view = tokio::select! {
        view = startup_checks::wait_for_dcs(&ports.dcs, &local.postgresql.data_dir) => view,
        why = ports.dcs.wait_for_removal() => return Err(leave_cluster(ports, why).await),
        () = signals.end() => return Ok(false),
    };
    startup_checks::check_new_name(local, source, &view.members).map_err(AgentError::Fatal)?;
    if let Some(line) = startup_checks::check_duplicate_member(local, &view, client, is_taken).await
    {
        namesakes::announce(peers, &view, &namesake_notice(local), true).await;
        // A standby would go on confirming commits under the name. The other agent may also be Patroni, on this server.
        let recorded = view.member(&local.name).and_then(|member| member.data.conn_url.as_ref());
        if matches!(observation.server, ServerStatus::Standby(_))
            && recorded != Some(&agent.conn_url)
            && !ClusterSettings::stored(&view).pause
        {
            return Err(leave_cluster(ports, line).await);
        }
        return Err(AgentError::Fatal(line));
    }
    if let Some(line) = startup_checks::check_identity(local, &view, observation, source) {
        return Err(AgentError::Fatal(line));
    }
    let id = postgres.data_dir.agent_id();
    let claim = tokio::select! {
        claim = removal::claim_name(&ports.dcs, local, view, &observation.data_dir, id) => claim,
        () = signals.end() => return Ok(false),
    };
    match claim {
        Ok(()) => Ok(true),
        Err(why) => Err(leave_cluster(ports, why).await),
    }
}

fn namesake_notice(local: &Local) -> NamesakeNotice {
    NamesakeNotice {
        scope: local.scope.scope().to_owned(),
        name: local.name.clone(),
        api_url: local.api_url(),
    }
}

/// Starts the tasks of an agent that has joined its cluster. Returns the one that replaces the agent on request.
fn start_member_tasks(agent: &Agent, signals: Signals, replace_requests: Signal) -> AbortHandle {
    let Agent {
        local,
        active_config,
        ports,
        postgres,
        peers,
        publisher,
        snapshot,
        events,
        tasks,
        ..
    } = agent;
    let dcs = &ports.dcs;
    tasks.spawn(
        "heartbeats",
        hathi_ha::run_heartbeats(ports.clone(), agent.heartbeats.clone(), events.clone()),
    );
    tasks.spawn("store watch", watch_dcs(dcs.clone(), events.clone()));
    tasks.spawn(
        "leader events",
        publish_leaders(dcs.clone(), publisher.clone(), active_config.clone()),
    );
    tasks.spawn(
        "reconnection",
        reconnect_standby(dcs.clone(), postgres.clone(), local.name.clone()),
    );
    tasks.spawn("early logins", expect_leaders(dcs.clone(), postgres.clone(), local.name.clone()));
    tasks.spawn(
        "known members",
        crate::services::known_members_file::save_changes(
            local.postgresql.data_dir.clone(),
            snapshot.clone(),
        ),
    );
    tasks.spawn(
        "upgrade service",
        crate::services::upgrade::run(agent.upgrader.clone(), dcs.clone(), snapshot.clone()),
    );
    tasks.spawn(
        "survey service",
        crate::services::survey::run(postgres.clone(), dcs.clone(), snapshot.clone()),
    );
    let backups = BackupService::new(
        postgres.clone(),
        dcs.clone(),
        active_config.clone(),
        publisher.clone(),
        snapshot.clone(),
    );
    tasks.spawn("backups", backups.run());
    let password_change = PasswordChange {
        me: local.name.clone(),
        postgres: postgres.clone(),
        dcs: dcs.clone(),
        peers: peers.clone(),
        publisher: publisher.clone(),
    };
    tasks.spawn("password change", password_change.serve());
    tasks.spawn(
        "member addresses",
        crate::services::member_addresses::follow(
            dcs.clone(),
            active_config.clone(),
            local.scope.group(),
        ),
    );
    tasks.spawn("signals", signals.serve(events.clone(), active_config.clone()));
    tasks.spawn(
        "namesakes",
        namesakes::run(peers.clone(), namesake_notice(local), snapshot.clone()),
    );
    tasks.spawn(
        "archive",
        crate::services::archive::run(postgres.clone(), dcs.clone(), snapshot.clone()),
    );
    checks::start_of_member(&agent.checks, tasks);
    if let Some(announcer) = agent.announcer.clone() {
        tasks.spawn("Citus announcements", announcer.run());
    }
    hathi_tasks::spawn(trim_memory());
    let replacement = Replacement {
        file: agent.file.clone(),
        environment: agent.environment.clone(),
        postgres: postgres.clone(),
        ports: ports.clone(),
        lease: agent.lease.clone(),
        events: events.clone(),
        snapshot: snapshot.clone(),
    };
    tasks.spawn("replacement", replacement.serve(replace_requests))
}

/// Tells systemd and the log that the start is complete, and begins to serve systemd's watchdog.
fn report_readiness(agent: &Agent) {
    let Agent { local, ports, lease, tasks, .. } = agent;
    notify(&[sd_notify::NotifyState::Ready]);
    if let Some(systemd_fence) = agent.systemd_fence.clone() {
        let (lease, configuration) = (lease.clone(), ports.configuration.clone());
        let timing = move || configuration.settings().timing;
        tasks.spawn("systemd keepalives", systemd_fence.send_keepalives(lease, timing));
    }
    tracing::info!("starting as the member {} of the cluster {}", local.name, local.scope.scope());
}

/// Runs the HA loop until it ends by itself, or this member is removed from the cluster.
async fn run_ha_loop(agent: &Agent, queue: EventQueue) -> LoopExit {
    let Agent { ports, snapshot, events, lease, heartbeats, .. } = agent;
    let check_results = snapshot.borrow().check_results.clone();
    let mut ha_loop = std::pin::pin!(hathi_ha::run_loop(
        ports.clone(),
        lease.clone(),
        heartbeats.clone(),
        check_results,
        events.clone(),
        queue
    ));
    tokio::select! {
        exit = &mut ha_loop => exit,
        why = removal::wait(&ports.dcs, snapshot.clone()) => {
            events.post(Event::Shutdown);
            ha_loop.await;
            LoopExit::Fatal(leave_cluster(ports, why).await.to_string())
        }
    }
}

/// Time for which a Pod keeps its address after PostgreSQL has stopped. kube-proxy changes its rules once a second, and
/// until then it sends clients here. They are refused and try again, but without the address they would wait for their
/// timeout.
const POD_END_DELAY: std::time::Duration = std::time::Duration::from_secs(2);

/// Stops the PostgreSQL of a member that was removed, also in a pause: the cluster has gone on without it.
async fn leave_cluster(ports: &Ports, why: String) -> AgentError {
    use hathi_model::effects::{StopMode, StopProgress, StopRequest, WalReceivers};
    if ports.postgres.observe(Deadline::in_ms(2_000)).await.alive {
        let immediate_at = Some(hathi_dcs::boottime().plus(10_000));
        let request = StopRequest {
            mode: StopMode::Fast,
            checkpoint: false,
            prepared: false,
            immediate_at,
            wait_for: WalReceivers::None,
        };
        let steps: Vec<_> = futures::StreamExt::collect(ports.postgres.stop(request)).await;
        if let Some(StopProgress::Failed(failure)) = steps.last() {
            return AgentError::Fatal(format!("{why}; PostgreSQL could not be stopped: {failure}"));
        }
    }
    AgentError::Fatal(why)
}

/// The guard's two interfaces: the port that sets its deadline, and the client that shows it which
/// process to stop.
type GuardPorts = (Arc<dyn Fence>, Option<Arc<GuardClient>>);

fn start_guard(local: &Local) -> Result<GuardPorts, AgentError> {
    match local.guard.mode {
        GuardMode::Off => {
            tracing::warn!(
                "guard.mode is off: if this agent is killed or frozen, its primary stays writable \
                 after another one was promoted"
            );
            Ok((Arc::new(NoGuard), None))
        }
        GuardMode::Required => {
            let guard = GuardClient::start(&local.postgresql.data_dir)?;
            Ok((guard.clone(), Some(guard)))
        }
    }
}

/// Accepts the secret of the agent's file, or none if the file has none.
fn read_secrets(keyring: &Keyring, file: Option<&std::path::Path>) {
    keyring.use_file(file.and_then(|file| NodeFile::read(file).ok()).as_ref());
}

/// Returns what applies the secret and the sections `log` and `ctl` of a file that was read again. On an error nothing
/// changes.
fn reload_handler(
    log: Arc<dyn LogControl>,
    peers: Arc<HttpPeers>,
    publisher: Arc<Publisher>,
    (keyring, file): (Arc<Keyring>, Option<PathBuf>),
) -> OnReload {
    Box::new(move |local| {
        let client = HttpClient::new(&ClientSettings::for_agent(&local.ctl));
        let client = client.map_err(|why| why.to_string())?;
        log.apply(&local.log).map_err(|why| format!("log.dir: {why}"))?;
        peers.use_client(client);
        read_secrets(&keyring, file.as_deref());
        publisher.set_deduplication(local.log.deduplicate_heartbeat_logs);
        Ok(())
    })
}

/// Creates the watchdog.
fn create_watchdog(local: &Local, timing: Timing) -> Arc<KernelWatchdog> {
    use hathi_model::ports::Watchdog as _;
    let settings = active_config::watchdog_settings(local, timing);
    let watchdog = KernelWatchdog::new(settings, Arc::new(LinuxDriver), hathi_dcs::boottime);
    if let Some(why) = watchdog.failure_reason() {
        tracing::error!("the watchdog is required, and this node will not lead: {why}");
    }
    Arc::new(watchdog)
}

fn postmaster_hooks(
    guard: Option<Arc<GuardClient>>,
    systemd_fence: Option<Arc<systemd_watchdog::SystemdFence>>,
    publisher: Arc<Publisher>,
    events: Events,
) -> PostmasterHooks {
    let (starter, stopping, refusing) = (guard.clone(), publisher.clone(), publisher.clone());
    let of_sessions = events.clone();
    PostmasterHooks {
        parent: Box::new(move || starter.as_ref().map(|guard| guard.parent()).unwrap_or_default()),
        on_stop: Box::new(move || stopping.stop_begins()),
        on_refusals: Box::new(move |refusals| refusing.set_refused_settings(refusals)),
        on_session_verdict: Box::new(move || {
            of_sessions.post(Event::Poke("the check of new sessions"));
        }),
        on_postmaster: Box::new(move |process| {
            if let Some(guard) = &guard {
                guard.postmaster(process);
            }
            if let Some(systemd_fence) = systemd_fence.as_ref().filter(|_| process.is_none()) {
                systemd_fence.restore_unit_timeout();
            }
        }),
        on_exit: Box::new(move || {
            publisher.postmaster_ended();
            events.post(Event::PostmasterExited);
        }),
    }
}

/// Starts the lease keeper on a thread and a runtime that nothing else can delay.
fn start_lease_keeper(
    keeper: impl Future<Output = ()> + Send + 'static,
) -> Result<std::thread::JoinHandle<()>, AgentError> {
    let system = |why: std::io::Error| AgentError::System { what: "keeper", why: why.to_string() };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
    std::thread::Builder::new()
        .name("hathi-lease".into())
        .spawn(move || runtime.block_on(keeper))
        .map_err(system)
}

//! Runs the router: the members, a driver for each balancer, and the signals.

use super::cluster_status::{ClusterStatus, PauseNotice};
use super::floating_address::{self, AddressError, FloatingSettings};
use super::members::Members;
use super::settings::{HaproxySettings, PgbouncerSettings, RouterSettings};
use super::{haproxy, pgbouncer, settings};
use futures::future::OptionFuture;
use hathi_config::LogControl;
use hathi_config::{ConfigError, Environment};
use hathi_process::memory_trim;
use hathi_process::systemd::notify;
use hathi_rest::client::SettingsError;
use sd_notify::NotifyState;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How long a driver may take to hand its balancer back.
const DRIVER_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the start may wait for the cluster.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after the start, a reload and a change of the cluster at which memory is given back that only they needed.
const MEMORY_TRIM_DELAY: Duration = Duration::from_secs(3);
/// Paused clients that are not yet reported.
const PAUSE_NOTICE_QUEUE_LENGTH: usize = 8;

/// Reason why the router ended: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum RouterError {
    #[error(transparent)]
    Configuration(#[from] ConfigError),
    #[error(transparent)]
    Client(#[from] SettingsError),
    /// The file names nothing to drive.
    #[error("{}: there is neither haproxy nor pgbouncer nor floating_address; add what this router serves, such as `haproxy: {{}}`", .0.display())]
    NoTarget(PathBuf),
    #[error("floating_address: {0}")]
    FloatingAddress(AddressError),
    #[error("{what}: {why}")]
    System { what: &'static str, why: String },
}

/// The file of the settings, and the variables at the start, for a reload.
#[derive(Clone, Debug)]
pub struct Source {
    pub file: PathBuf,
    pub environment: Environment,
}

impl Source {
    /// Reads the file. Returns its settings, which name a balancer or an address, and logs nothing.
    ///
    /// # Errors
    /// The operator has to correct the file.
    pub fn read(&self) -> Result<(RouterSettings, Vec<hathi_config::ConfigIssue>), RouterError> {
        let (settings, warnings) = settings::load(&self.file, &self.environment)?;
        if !settings.has_balancer() && settings.floating_address.is_none() {
            Err(RouterError::NoTarget(self.file.clone()))
        } else {
            Ok((settings, warnings))
        }
    }
}

/// Runs the router until SIGTERM or SIGINT. Then each balancer is left to its own checks.
///
/// # Errors
/// A problem that the operator has to solve, or a part that ended by itself. The balancers are handed back first.
pub async fn run(
    source: Source,
    initial_settings: RouterSettings,
    log: Arc<dyn LogControl>,
) -> Result<(), RouterError> {
    let system =
        |what| move |why: std::io::Error| RouterError::System { what, why: why.to_string() };
    let mut terminate = signal(SignalKind::terminate()).map_err(system("SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system("SIGINT"))?;
    let mut hangup = signal(SignalKind::hangup()).map_err(system("SIGHUP"))?;

    check_floating_address(&initial_settings).await?;
    let (settings, mut settings_receiver) = watch::channel(Arc::new(initial_settings));
    let (status_sender, status) = watch::channel(Arc::default());
    let (paused, pause_notices) = mpsc::channel(PAUSE_NOTICE_QUEUE_LENGTH);
    let members = Members::new(settings_receiver.clone(), status_sender, pause_notices)?;
    let mut members = hathi_tasks::spawn(async move {
        // A floating address needs only the agent of this machine.
        let _ = settings_receiver.wait_for(|settings| settings.has_balancer()).await;
        members.run().await
    });
    let mut drivers = Drivers { status, paused, haproxy: None, pgbouncer: None, floating: None };
    drivers.apply(&settings.borrow().clone()).await;
    let databases_file = drivers.pgbouncer.as_ref().map(|driver| &driver.settings.databases_file);
    let mut ready = Box::pin(wait_until_ready(drivers.status.clone(), databases_file.cloned()));
    let mut is_ready = !settings.borrow().has_balancer();
    if is_ready {
        notify(&[NotifyState::Ready]);
    }

    let watchdog = sd_notify::watchdog_enabled().filter(|interval| !interval.is_zero());
    let mut trim = Box::pin(sleep(MEMORY_TRIM_DELAY));
    let mut is_trimmed = false;
    let mut changes = drivers.status.clone();
    let result = loop {
        tokio::select! {
            _ = terminate.recv() => break Ok(()),
            _ = interrupt.recv() => break Ok(()),
            _ = hangup.recv() => {
                let now = NotifyState::monotonic_usec_now().ok();
                let states: Vec<_> = [NotifyState::Reloading].into_iter().chain(now).collect();
                notify(&states);
                if let Some(changed) = reload(&source, &*log).await {
                    drivers.apply(&changed).await;
                    settings.send_replace(changed);
                }
                notify(&[NotifyState::Ready]);
                trim = Box::pin(sleep(MEMORY_TRIM_DELAY));
                is_trimmed = false;
            }
            // A cluster that changes all the time must not put the trim off for ever.
            Ok(()) = changes.changed(), if is_trimmed => {
                trim = Box::pin(sleep(MEMORY_TRIM_DELAY));
                is_trimmed = false;
            }
            Some(()) = OptionFuture::from(watchdog.map(ping_watchdog)) => {}
            () = &mut ready, if !is_ready => {
                notify(&[NotifyState::Ready]);
                is_ready = true;
            }
            () = &mut trim, if !is_trimmed => {
                memory_trim::trim_heap();
                memory_trim::release_program_text();
                is_trimmed = true;
            }
            what = drivers.wait_for_exit() => break Err(unexpected_exit(what)),
            joined = &mut members => break Err(match joined {
                Ok(Err(why)) => system("timer")(why),
                Ok(Ok(())) | Err(_) => unexpected_exit("the part that follows the members"),
            }),
        }
    };
    notify(&[NotifyState::Stopping]);
    drivers.stop_all().await;
    members.abort();
    result
}

/// Waits until the balancers know where writes go, so that systemd may start what comes after the router, but not
/// longer than [`READY_TIMEOUT`]: the cluster may be down. PgBouncer does not start without the file that it includes.
async fn wait_until_ready(
    mut status: watch::Receiver<Arc<ClusterStatus>>,
    databases_file: Option<PathBuf>,
) {
    let wait = async {
        let _ = status.wait_for(|status| status.is_known).await;
        while databases_file.as_ref().is_some_and(|file| !file.exists()) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let _ = timeout(READY_TIMEOUT, wait).await;
}

/// A part that ends by itself has a defect. systemd starts the router again.
fn unexpected_exit(what: &'static str) -> RouterError {
    RouterError::System { what, why: "ended unexpectedly; the log has the cause".to_owned() }
}

/// Reads the file again. `None`: it has a mistake, and everything stays.
async fn reload(source: &Source, log: &dyn LogControl) -> Option<Arc<RouterSettings>> {
    let read = async {
        let read = source.read()?;
        check_floating_address(&read.0).await.map(|()| read)
    };
    let (settings, warnings) = match read.await {
        Ok(read) => read,
        Err(why) => {
            tracing::error!("configuration not reloaded: {why}");
            return None;
        }
    };
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if let Err(why) = log.apply(&settings.log) {
        tracing::error!("the log stays as it was: {why}");
    }
    tracing::info!("configuration reloaded");
    Some(Arc::new(settings))
}

async fn check_floating_address(settings: &RouterSettings) -> Result<(), RouterError> {
    let Some(floating) = settings.floating() else { return Ok(()) };
    floating_address::check(&floating).await.map_err(RouterError::FloatingAddress)
}

/// Tells systemd's watchdog from time to time that the router works.
async fn ping_watchdog(interval: Duration) {
    notify(&[NotifyState::Watchdog]);
    sleep(interval / 3).await;
}

/// The drivers of the balancers and of the address that the settings name.
struct Drivers {
    status: watch::Receiver<Arc<ClusterStatus>>,
    paused: mpsc::Sender<PauseNotice>,
    haproxy: Option<Driver<HaproxySettings>>,
    pgbouncer: Option<Driver<PgbouncerSettings>>,
    floating: Option<Driver<FloatingSettings>>,
}

/// A running driver.
struct Driver<S> {
    settings: S,
    shutdown: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Drivers {
    /// Starts the drivers of new sections, and starts those of changed ones again.
    async fn apply(&mut self, settings: &RouterSettings) {
        let (status, paused) = (&self.status, &self.paused);
        let haproxy = |section, shutdown| haproxy::drive(section, status.clone(), shutdown);
        let pgbouncer =
            |section, shutdown| pgbouncer::drive(section, status.clone(), paused.clone(), shutdown);
        update_driver(&mut self.haproxy, settings.haproxy.clone(), haproxy).await;
        update_driver(&mut self.pgbouncer, settings.pgbouncer.clone(), pgbouncer).await;
        update_driver(&mut self.floating, settings.floating(), floating_address::drive).await;
    }

    /// Completes when a driver ends by itself, and returns what it drove.
    async fn wait_for_exit(&mut self) -> &'static str {
        tokio::select! {
            () = wait_for_exit(&mut self.haproxy) => "the driver of HAProxy",
            () = wait_for_exit(&mut self.pgbouncer) => "the driver of PgBouncer",
            () = wait_for_exit(&mut self.floating) => "the driver of the floating address",
        }
    }

    async fn stop_all(&mut self) {
        tokio::join!(
            stop_driver(&mut self.haproxy),
            stop_driver(&mut self.pgbouncer),
            stop_driver(&mut self.floating)
        );
    }
}

/// Starts, replaces or stops a driver, unless it runs with the wanted settings.
async fn update_driver<S: Clone + PartialEq, F: Future<Output = ()> + Send + 'static>(
    driver: &mut Option<Driver<S>>,
    wanted: Option<S>,
    drive: impl FnOnce(S, watch::Receiver<bool>) -> F,
) {
    if driver.as_ref().map(|driver| &driver.settings) == wanted.as_ref() {
        return;
    }
    stop_driver(driver).await;
    let Some(settings) = wanted else { return };
    let (shutdown, shutdown_receiver) = watch::channel(false);
    let task = hathi_tasks::spawn(drive(settings.clone(), shutdown_receiver));
    *driver = Some(Driver { settings, shutdown, task });
}

async fn wait_for_exit<S>(driver: &mut Option<Driver<S>>) {
    match driver {
        Some(driver) => {
            if let Err(why) = (&mut driver.task).await {
                tracing::error!("{why}");
            }
        }
        None => pending().await,
    }
}

/// Leaves the balancer to its own checks, if there is a driver.
async fn stop_driver<S>(driver: &mut Option<Driver<S>>) {
    let Some(mut driver) = driver.take() else { return };
    driver.shutdown.send_replace(true);
    if !driver.task.is_finished() && timeout(DRIVER_STOP_TIMEOUT, &mut driver.task).await.is_err() {
        tracing::error!("a balancer did not answer and could not be handed back");
        driver.task.abort();
    }
}

//! Leads PgBouncer's clients to the server that accepts writes, and lets them wait while there is none.
//!
//! ```text
//!  ClusterStatus ─► ClientAction ─┬─ Pause ──► PAUSE, until all transactions have ended ──► PauseNotice
//!                                 └─ Serve ──► databases_file ─► RELOAD ─► RESUME ─► dead_servers ─► KILL
//!
//!  pause_limit, pause_record: a pause ends in time even if the router does not end it
//! ```

mod client_action;
mod console;
mod databases_file;
mod dead_servers;
mod pause_limit;
mod pause_record;

pub use pause_limit::{COMMAND as END_PAUSE_COMMAND, run as end_pause};

use super::cluster_status::{ClusterStatus, PauseNotice, Server};
use super::settings::{AdminConsole, PgbouncerSettings};
use client_action::ClientAction;
use console::{Console, Row};
use databases_file::MARKER;
use futures::future::{BoxFuture, FutureExt, OptionFuture, try_join_all};
use hathi_dcs::{Deadline, MemberName, boottime};
use hathi_pgclient::session::{SqlError, identifier};
use pause_limit::{PauseLimiter, PauseOrder, SpawnLimiter, sleep_until, spawn_limiter_process};
use pause_record::PauseRecord;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Time limit for the commands after one change, in milliseconds.
const RESPONSE_TIMEOUT_MS: u64 = 2_000;
/// Time limit for the pause that `KILL` begins, in milliseconds.
const KILL_PAUSE_MS: u64 = 5_000;
/// Pause before the next attempt, if PgBouncer does not answer or cannot load the file.
const RETRY_PAUSE_MS: u64 = 250;
/// `server_login_retry` while PgBouncer looks for the new server, in seconds.
const QUICK_LOGIN_RETRY: &str = "0.1";
/// How long that applies, in milliseconds.
const QUICK_LOGINS_MS: u64 = 2_000;
/// The longest name of a database that the console accepts in quotes, in bytes. A refused `PAUSE` would end the pause of
/// all databases.
const MAX_NAME_BYTES: usize = 61;

/// Drives PgBouncer until `shutdown` becomes true, or the router ends. No client is paused then.
pub async fn drive(
    settings: PgbouncerSettings,
    status: watch::Receiver<Arc<ClusterStatus>>,
    pause_notices: mpsc::Sender<PauseNotice>,
    shutdown: watch::Receiver<bool>,
) {
    Driver::new(settings, pause_notices, spawn_limiter_process).run(status, shutdown).await;
}

struct Driver {
    settings: PgbouncerSettings,
    pause_notices: mpsc::Sender<PauseNotice>,
    spawn_limiter: SpawnLimiter,
    pause: Option<Pause>,
    /// The last pause reached its time limit. There is no other one before a server accepted writes again.
    is_pause_spent: bool,
    /// The switchover that was reported to the old leader.
    reported_switchover: Option<String>,
    /// What PgBouncer has loaded, and the server for writes in it. `None`: that has to be done (again).
    loaded_text: Option<String>,
    /// The last server that accepted writes since this router started.
    served: Option<MemberName>,
    /// The members that are gone, and whose transactions have been ended.
    ended: BTreeSet<MemberName>,
    /// The operator's `server_login_retry`, and when it applies again.
    login_retry: Option<(String, Deadline)>,
    /// The last problem, so that each is logged once.
    problem: Option<String>,
}

/// Clients that wait.
struct Pause {
    record: PauseRecord,
    /// The `PAUSE` of each database, until all transactions have ended.
    pausing: Option<BoxFuture<'static, Result<(), SqlError>>>,
    /// `None`: no client waits, or an earlier router began the pause.
    limiter: Option<PauseLimiter>,
}

impl Driver {
    fn new(
        settings: PgbouncerSettings,
        pause_notices: mpsc::Sender<PauseNotice>,
        spawn_limiter: SpawnLimiter,
    ) -> Self {
        Self {
            settings,
            pause_notices,
            spawn_limiter,
            pause: None,
            is_pause_spent: false,
            reported_switchover: None,
            loaded_text: None,
            served: None,
            ended: BTreeSet::new(),
            login_retry: None,
            problem: None,
        }
    }

    async fn run(
        mut self,
        mut status: watch::Receiver<Arc<ClusterStatus>>,
        mut shutdown: watch::Receiver<bool>,
    ) {
        self.take_over_files();
        loop {
            let cluster = status.borrow_and_update().clone();
            let result = self.apply_status(&cluster).await;
            let is_failed = result.is_err();
            self.log_problem(result.err());
            let due = self.next_step_at(is_failed);
            let pausing = self.pause.as_mut().and_then(|pause| pause.pausing.as_mut());
            tokio::select! {
                biased;
                _ = shutdown.wait_for(|is_requested| *is_requested) => break,
                changed = status.changed() => if changed.is_err() { break },
                Some(result) = OptionFuture::from(pausing) => self.record_pause_result(result),
                Some(()) = OptionFuture::from(due.map(sleep_until)) => {}
            }
        }
        self.restore_login_retry(true).await;
        while self.pause.is_some() {
            // The caller limits the time. The other process would end the pause as well.
            if self.resume().await.is_err() {
                tokio::time::sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
            }
        }
    }

    /// Takes over what an earlier router left, and makes sure that PgBouncer can start.
    fn take_over_files(&mut self) {
        let file = &self.settings.databases_file;
        if let Some(mut record) = PauseRecord::read(file) {
            tracing::info!("an earlier router left a pause of {}", record.databases.join(", "));
            record.until = record.until.earlier(Deadline(boottime().plus(self.pause_ms())));
            self.pause = Some(Pause { record, pausing: None, limiter: None });
        }
        if file.exists() {
            return;
        }
        if let Err(why) = databases_file::replace(file, databases_file::HEADER) {
            self.log_problem(Some(format!("{}: {why}", file.display())));
        }
    }

    fn pause_ms(&self) -> u64 {
        u64::try_from(self.settings.pause_timeout.as_millis()).unwrap_or(u64::MAX)
    }

    /// Does what the cluster's status demands now.
    ///
    /// # Errors
    /// One line for the log; the next step tries again.
    async fn apply_status(&mut self, cluster: &ClusterStatus) -> Result<(), String> {
        self.restore_login_retry(false).await;
        let is_pause_expired =
            self.pause.as_ref().is_some_and(|pause| pause.record.until.left().is_zero());
        if is_pause_expired {
            self.resume().await.map_err(|why| self.describe_error(&why))?;
            self.is_pause_spent = true;
            tracing::warn!("PgBouncer's clients go on: pause_timeout is over");
        }
        match ClientAction::of(cluster) {
            ClientAction::Unknown => Ok(()),
            ClientAction::PauseFor { switchover } => {
                self.loaded_text = None;
                self.start_pause(cluster).await?;
                self.send_pause_notice(switchover);
                Ok(())
            }
            ClientAction::Pause => {
                self.loaded_text = None;
                // A router that is started again and again would pause the clients each time.
                if self.served.is_some() { self.start_pause(cluster).await } else { Ok(()) }
            }
            ClientAction::Serve(primary) => {
                self.route_clients(primary, &cluster.replicas).await?;
                // Such a member may have left the file long before.
                if !cluster.gone.is_subset(&self.ended) {
                    self.kill_stuck_databases(primary, false).await?;
                }
                self.ended.clone_from(&cluster.gone);
                Ok(())
            }
        }
    }

    /// Begins to pause the clients that write, if they are not paused.
    async fn start_pause(&mut self, cluster: &ClusterStatus) -> Result<(), String> {
        if self.pause.is_some() || self.is_pause_spent || self.settings.pause_timeout.is_zero() {
            return Ok(());
        }
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        let databases = databases_to_pause(&self.settings, &cluster.members, by).await;
        let databases = databases.map_err(|why| self.describe_error(&why))?;
        self.pause_databases(databases, Deadline(boottime().plus(self.pause_ms()))).await
    }

    /// Makes sure that a pause of these databases ends in time. Their `PAUSE` is sent when the driver next waits.
    async fn pause_databases(
        &mut self,
        databases: Vec<String>,
        until: Deadline,
    ) -> Result<(), String> {
        let limiter = if databases.is_empty() {
            None
        } else {
            let order = PauseOrder::new(&self.settings.admin, &databases, until);
            Some(PauseLimiter::start(self.spawn_limiter, &order).await?)
        };
        let record = PauseRecord { until, databases };
        if let Err(why) = record.write(&self.settings.databases_file) {
            // The process protects the clients in all cases but one.
            tracing::warn!("{}: {why}", self.settings.databases_file.display());
        }
        let pausing = pause_all(self.settings.admin.clone(), record.databases.clone(), until);
        let pausing = Some(pausing.boxed());
        self.pause = Some(Pause { record, pausing, limiter });
        Ok(())
    }

    /// Notes that all transactions have ended, or why a database cannot be paused.
    fn record_pause_result(&mut self, result: Result<(), SqlError>) {
        let Some(pause) = &mut self.pause else { return };
        pause.pausing = None;
        match result {
            Ok(()) => {
                tracing::info!("PgBouncer's clients wait: {}", pause.record.databases.join(", "));
            }
            // Some transactions last longer than the pause.
            Err(SqlError::TimedOut { .. }) => {}
            Err(why) => {
                // The pause ends now, so that the clients that already wait can continue.
                pause.record.until = Deadline(boottime());
                tracing::warn!("PgBouncer cannot pause its clients: {why}");
            }
        }
    }

    /// Tells the old leader that it need not wait any longer, when that is so.
    fn send_pause_notice(&mut self, switchover: &str) {
        let is_ready = match &self.pause {
            Some(pause) => pause.pausing.is_none() && !pause.record.until.left().is_zero(),
            None => self.settings.pause_timeout.is_zero(),
        };
        if is_ready && self.reported_switchover.as_deref() != Some(switchover) {
            // A full queue has reports of earlier switchovers only. The old leader waits a bounded time.
            let _ = self.pause_notices.try_send(PauseNotice { switchover: switchover.to_owned() });
            self.reported_switchover = Some(switchover.to_owned());
        }
    }

    /// Leads the clients to these servers, and lets them go on.
    async fn route_clients(&mut self, primary: &Server, replicas: &[Server]) -> Result<(), String> {
        let text = databases_file::text(&self.settings.databases, primary, replicas)?;
        if self.loaded_text.as_ref() == Some(&text) && self.pause.is_none() {
            return Ok(());
        }
        let file = self.settings.databases_file.clone();
        let replaced = databases_file::replace(&file, &text);
        let is_changed = replaced.map_err(|why| format!("{}: {why}", file.display()))?;
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        self.reload_and_verify(primary, by).await?;
        self.resume().await.map_err(|why| self.describe_error(&why))?;
        if is_changed {
            tracing::info!(
                "PgBouncer's clients write to {} ({}:{})",
                primary.name,
                primary.host,
                primary.port
            );
            // Nothing waits for the disk.
            tokio::task::spawn_blocking(move || {
                if let Err(why) = databases_file::sync(&file) {
                    tracing::warn!("{}: {why}", file.display());
                }
            });
        }
        (self.loaded_text, self.is_pause_spent) = (None, false);
        let has_changed =
            self.served.replace(primary.name.clone()).is_some_and(|it| it != primary.name);
        self.kill_stuck_databases(primary, has_changed).await?;
        self.loaded_text = Some(text);
        Ok(())
    }

    /// Closes the connections of each database in which a transaction waits for a dead machine.
    async fn kill_stuck_databases(
        &mut self,
        primary: &Server,
        has_changed: bool,
    ) -> Result<(), String> {
        let databases = dead_servers::stuck_databases(&self.settings, primary, has_changed).await;
        let databases = databases.map_err(|why| self.describe_error(&why))?;
        if databases.is_empty() {
            return Ok(());
        }
        // `KILL` leaves a database paused, which must not outlast a router that ends here.
        self.pause_databases(databases.clone(), Deadline::in_ms(KILL_PAUSE_MS)).await?;
        let killed = dead_servers::kill(&self.settings.admin, &databases).await;
        let resumed = self.resume().await;
        killed.and(resumed).map_err(|why| self.describe_error(&why))?;
        tracing::warn!(
            "PgBouncer's clients of {} were disconnected: transactions waited for a machine that does not answer",
            databases.join(", ")
        );
        Ok(())
    }

    /// Makes PgBouncer read the file, and try the new server at once.
    async fn reload_and_verify(&mut self, primary: &Server, by: Deadline) -> Result<(), String> {
        let reload = async {
            let mut console = Console::open(&self.settings.admin, by).await?;
            console.run("RELOAD", by).await?;
            let databases = console.run("SHOW DATABASES", by).await?;
            let config = console.run("SHOW CONFIG", by).await?;
            // After a refused connection PgBouncer lets all clients wait for 15 s, and RECONNECT does not end that.
            console.run(&format!("SET server_login_retry = '{QUICK_LOGIN_RETRY}'"), by).await?;
            Ok::<_, SqlError>((databases, config))
        };
        let (databases, config) = reload.await.map_err(|why| self.describe_error(&why))?;
        let retry =
            config.iter().find(|row| row.get("key").is_some_and(|key| key == "server_login_retry"));
        if let Some(value) = retry.and_then(|row| row.get("value")) {
            self.login_retry = Some((value.clone(), Deadline::in_ms(QUICK_LOGINS_MS)));
        }
        let paused = self.pause.iter().flat_map(|pause| &pause.record.databases);
        let leads_elsewhere = |name: &&String| {
            find_database(&databases, name).is_some_and(|row| !leads_to(row, primary))
        };
        for name in paused
            .filter(|name| !self.settings.databases.contains_key(*name))
            .filter(leads_elsewhere)
        {
            tracing::warn!(
                "PgBouncer's database {name} does not lead to {}, which accepts writes; if it should, remove its line \
                 from pgbouncer.ini",
                primary.name
            );
        }
        // PgBouncer 1.18 reports success even if it could not read the file.
        let for_writes = self.settings.databases.iter().filter(|(_, pool)| !pool.reads);
        let has_marker = !self.settings.databases.contains_key(MARKER);
        let mut names = for_writes
            .filter(|(name, _)| has_marker || *name != "*")
            .map(|(name, _)| if name == "*" { MARKER } else { name.as_str() });
        match names
            .find(|name| !find_database(&databases, name).is_some_and(|row| leads_to(row, primary)))
        {
            None => Ok(()),
            Some(name) => Err(format!(
                "PgBouncer did not load {}: its database {name} does not lead to {}; see PgBouncer's log, and \
                 whether pgbouncer.ini includes this file",
                self.settings.databases_file.display(),
                primary.name
            )),
        }
    }

    /// Lets the clients go on, if some wait.
    async fn resume(&mut self) -> Result<(), SqlError> {
        let Some(pause) = &mut self.pause else { return Ok(()) };
        // Closes the sessions whose PAUSE still waits.
        pause.pausing = None;
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        let resumed = async {
            let mut console = Console::open(&self.settings.admin, by).await?;
            console.resume(&pause.record.databases, by).await
        };
        match resumed.await {
            // Without PgBouncer there is no pause.
            Ok(()) | Err(SqlError::NoResponse(_)) => {}
            Err(why) => return Err(why),
        }
        PauseRecord::remove(&self.settings.databases_file);
        if let Some(limiter) = self.pause.take().and_then(|pause| pause.limiter) {
            hathi_tasks::spawn(limiter.dismiss());
        }
        Ok(())
    }

    /// Gives PgBouncer the operator's `server_login_retry` back, when it is time.
    async fn restore_login_retry(&mut self, is_ending: bool) {
        let is_due = |(_, at): &mut (String, Deadline)| is_ending || at.left().is_zero();
        let Some((value, _)) = self.login_retry.take_if(is_due) else { return };
        let by = Deadline::in_ms(RESPONSE_TIMEOUT_MS);
        let restored = async {
            let mut console = Console::open(&self.settings.admin, by).await?;
            console.run(&format!("SET server_login_retry = '{value}'"), by).await
        };
        if let Err(why) = restored.await {
            // The next RELOAD restores it as well.
            tracing::debug!("server_login_retry stays {QUICK_LOGIN_RETRY}: {why}");
        }
    }

    /// Returns when the next step is due without any news.
    fn next_step_at(&self, is_failed: bool) -> Option<Deadline> {
        let retry = is_failed.then(|| Deadline::in_ms(RETRY_PAUSE_MS));
        let pause = self.pause.as_ref().map(|pause| pause.record.until);
        let login = self.login_retry.as_ref().map(|(_, at)| *at);
        // A pause that cannot be ended is tried again after a moment, not at once.
        retry.into_iter().chain(pause.filter(|_| !is_failed)).chain(login).min()
    }

    fn log_problem(&mut self, problem: Option<String>) {
        if problem != self.problem {
            match &problem {
                Some(why) => tracing::warn!("{why}"),
                None => tracing::info!("PgBouncer receives changes again"),
            }
            self.problem = problem;
        }
    }

    fn describe_error(&self, why: &SqlError) -> String {
        let AdminConsole { host, port, user, .. } = &self.settings.admin;
        format!("PgBouncer's console at {host}, port {port}, as {user}: {why}")
    }
}

/// Returns the databases of the settings for clients that write. `*` stands for those that PgBouncer made itself when
/// a client asked for them. One that an operator has paused is left out.
async fn databases_to_pause(
    settings: &PgbouncerSettings,
    members: &[Server],
    by: Deadline,
) -> Result<Vec<String>, SqlError> {
    let fallback = databases_file::writes_to_all(&settings.databases);
    let mut console = Console::open(&settings.admin, by).await?;
    let databases = if fallback {
        console.databases_including_idle(by).await?
    } else {
        console.run("SHOW DATABASES", by).await?
    };
    // Another router writes its record before it pauses.
    let record = PauseRecord::read(&settings.databases_file);
    let mut names: BTreeSet<String> = record.into_iter().flat_map(|it| it.databases).collect();
    for row in &databases {
        let Some(name) = row.get("name").filter(|name| name.len() <= MAX_NAME_BYTES) else {
            continue;
        };
        let writes = match settings.databases.get(name) {
            Some(pool) => !pool.reads,
            None => {
                fallback && name != MARKER && members.iter().any(|member| leads_to(row, member))
            }
        };
        if writes && row.get("paused").is_none_or(|paused| paused == "0") {
            names.insert(name.clone());
        }
    }
    Ok(names.into_iter().collect())
}

/// Returns the row of a database in the answer to `SHOW DATABASES`.
fn find_database<'a>(databases: &'a [Row], database: &str) -> Option<&'a Row> {
    databases.iter().find(|row| row.get("name").is_some_and(|name| name == database))
}

/// True if a row of `SHOW DATABASES` names this server.
fn leads_to(row: &Row, server: &Server) -> bool {
    let port = row.get("port").and_then(|port| port.parse().ok());
    row.get("host") == Some(&server.host) && port == Some(server.port)
}

/// Pauses all databases at the same moment. Each session waits until the transactions have ended.
async fn pause_all(
    admin: AdminConsole,
    databases: Vec<String>,
    until: Deadline,
) -> Result<(), SqlError> {
    let admin = &admin;
    let pause = |name: &String| {
        let command = format!("PAUSE {}", identifier(name));
        async move { Console::open(admin, until).await?.run(&command, until).await }
    };
    try_join_all(databases.iter().map(pause)).await.map(|_| ())
}

#[cfg(test)]
#[path = "pgbouncer_test.rs"]
mod tests;

//! Leads PgBouncer's clients to the server that accepts writes, and lets them wait while there is none. (CTL-540 …
//! CTL-551)
//!
//! ```text
//!  ClusterStatus ─► Need ─┬─ Pause ──► PAUSE, until all transactions have ended ──► Paused
//!                         └─ Serve ──► databases_file ─► RELOAD ─► RESUME
//!
//!  pause_limit, pause_record: a pause ends in time even if the router does not end it
//! ```

mod console;
mod databases_file;
mod need;
mod pause_limit;
mod pause_record;

pub use pause_limit::{COMMAND as END_PAUSE_COMMAND, run as end_pause};

use super::cluster_status::{ClusterStatus, Paused, Server};
use super::settings::{AdminConsole, PgbouncerSettings};
use console::{Console, Row};
use databases_file::MARKER;
use futures::future::{BoxFuture, FutureExt, try_join_all};
use hathi_dcs::{Deadline, boottime};
use hathi_pgclient::session::{SqlError, identifier};
use need::Need;
use pause_limit::{PauseLimit, PauseOrder, Start, passed, start_process};
use pause_record::PauseRecord;
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Time limit for the commands after one change, in milliseconds.
const ANSWER_LIMIT_MS: u64 = 2_000;
/// Pause before the next attempt, if PgBouncer does not answer or cannot load the file.
const RETRY_PAUSE_MS: u64 = 250;
/// `server_login_retry` while PgBouncer looks for the new server, in seconds.
const QUICK_LOGIN_RETRY: &str = "0.1";
/// How long that applies, in milliseconds.
const QUICK_LOGINS_MS: u64 = 2_000;
/// The longest name of a database that the console accepts in quotes, in bytes. A refused `PAUSE` would end the pause of
/// all databases.
const LONGEST_NAME: usize = 61;

/// Drives PgBouncer until `end` becomes true, or the router ends. No client is paused then.
pub async fn drive(
    settings: PgbouncerSettings,
    status: watch::Receiver<Arc<ClusterStatus>>,
    paused: mpsc::Sender<Paused>,
    end: watch::Receiver<bool>,
) {
    Driver::new(settings, paused, start_process).run(status, end).await;
}

struct Driver {
    settings: PgbouncerSettings,
    paused: mpsc::Sender<Paused>,
    start_limit: Start,
    pause: Option<Pause>,
    /// The last pause reached its time limit. There is no other one before a server accepted writes again.
    is_pause_spent: bool,
    /// The switchover that was reported to the old leader.
    reported: Option<String>,
    /// What PgBouncer has loaded, and the server for writes in it. `None`: that has to be done (again).
    loaded: Option<String>,
    /// A server accepted writes since this router started.
    has_served: bool,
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
    limit: Option<PauseLimit>,
}

impl Driver {
    fn new(settings: PgbouncerSettings, paused: mpsc::Sender<Paused>, start_limit: Start) -> Self {
        Self {
            settings,
            paused,
            start_limit,
            pause: None,
            is_pause_spent: false,
            reported: None,
            loaded: None,
            has_served: false,
            login_retry: None,
            problem: None,
        }
    }

    async fn run(
        mut self,
        mut status: watch::Receiver<Arc<ClusterStatus>>,
        mut end: watch::Receiver<bool>,
    ) {
        self.begin();
        loop {
            let now = status.borrow_and_update().clone();
            let done = self.step(&now).await;
            let is_failed = done.is_err();
            self.tell(done.err());
            let due = self.due(is_failed);
            tokio::select! {
                biased;
                _ = end.wait_for(|ends| *ends) => break,
                changed = status.changed() => if changed.is_err() { break },
                done = all_paused(&mut self.pause) => self.note_pause(done),
                () = until(due) => {}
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
    fn begin(&mut self) {
        let file = &self.settings.databases_file;
        if let Some(mut record) = PauseRecord::read(file) {
            tracing::info!("an earlier router left a pause of {}", record.databases.join(", "));
            record.until = record.until.earlier(Deadline(boottime().plus(self.pause_ms())));
            self.pause = Some(Pause { record, pausing: None, limit: None });
        }
        if file.exists() {
            return;
        }
        if let Err(why) = databases_file::replace(file, &databases_file::without_servers()) {
            self.tell(Some(format!("{}: {why}", file.display())));
        }
    }

    fn pause_ms(&self) -> u64 {
        u64::try_from(self.settings.pause_timeout.as_millis()).unwrap_or(u64::MAX)
    }

    /// Does what the cluster's status demands now.
    ///
    /// # Errors
    /// One line for the log; the next step tries again.
    async fn step(&mut self, now: &ClusterStatus) -> Result<(), String> {
        self.restore_login_retry(false).await;
        let is_over = self.pause.as_ref().is_some_and(|pause| pause.record.until.left().is_zero());
        if is_over {
            self.resume().await.map_err(|why| self.explain(&why))?;
            self.is_pause_spent = true;
            tracing::warn!("PgBouncer's clients go on: pause_timeout is over");
        }
        match Need::of(now) {
            Need::Unknown => Ok(()),
            Need::PauseFor { switchover } => {
                self.loaded = None;
                self.pause(now).await?;
                self.report(switchover);
                Ok(())
            }
            Need::Pause => {
                self.loaded = None;
                // A router that is started again and again would pause the clients each time.
                if self.has_served { self.pause(now).await } else { Ok(()) }
            }
            Need::Serve(primary) => self.serve(primary, &now.replicas).await,
        }
    }

    /// Begins to pause the clients that write, if they are not paused.
    async fn pause(&mut self, now: &ClusterStatus) -> Result<(), String> {
        if self.pause.is_some() || self.is_pause_spent || self.settings.pause_timeout.is_zero() {
            return Ok(());
        }
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        let databases = databases_to_pause(&self.settings, &now.members, by).await;
        let databases = databases.map_err(|why| self.explain(&why))?;
        let until = Deadline(boottime().plus(self.pause_ms()));
        let limit = match databases.is_empty() {
            true => None,
            false => {
                let order = PauseOrder::new(&self.settings.admin, &databases, until);
                Some(PauseLimit::start(self.start_limit, &order).await?)
            }
        };
        let record = PauseRecord { until, databases };
        if let Err(why) = record.write(&self.settings.databases_file) {
            // The process protects the clients in all cases but one.
            tracing::warn!("{}: {why}", self.settings.databases_file.display());
        }
        let pausing = pause_all(self.settings.admin.clone(), record.databases.clone(), until);
        let pausing = Some(pausing.boxed());
        self.pause = Some(Pause { record, pausing, limit });
        Ok(())
    }

    /// Notes that all transactions have ended, or why a database cannot be paused.
    fn note_pause(&mut self, done: Result<(), SqlError>) {
        let Some(pause) = &mut self.pause else { return };
        pause.pausing = None;
        match done {
            Ok(()) => {
                tracing::info!("PgBouncer's clients wait: {}", pause.record.databases.join(", "));
            }
            // Some transactions last longer than the pause.
            Err(SqlError::TimedOut { .. }) => {}
            Err(why) => {
                // Those that wait already go on.
                pause.record.until = Deadline(boottime());
                tracing::warn!("PgBouncer cannot pause its clients: {why}");
            }
        }
    }

    /// Tells the old leader that it need not wait any longer, when that is so.
    fn report(&mut self, switchover: &str) {
        let is_ready = match &self.pause {
            Some(pause) => pause.pausing.is_none() && !pause.record.until.left().is_zero(),
            None => self.settings.pause_timeout.is_zero(),
        };
        if is_ready && self.reported.as_deref() != Some(switchover) {
            // A full queue has reports of earlier switchovers only. The old leader waits a bounded time.
            let _ = self.paused.try_send(Paused { switchover: switchover.to_owned() });
            self.reported = Some(switchover.to_owned());
        }
    }

    /// Leads the clients to these servers, and lets them go on.
    async fn serve(&mut self, primary: &Server, replicas: &[Server]) -> Result<(), String> {
        let text = databases_file::text(&self.settings.databases, primary, replicas)?;
        if self.loaded.as_ref() == Some(&text) && self.pause.is_none() {
            return Ok(());
        }
        let file = self.settings.databases_file.clone();
        let replaced = databases_file::replace(&file, &text);
        let is_changed = replaced.map_err(|why| format!("{}: {why}", file.display()))?;
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        self.load(primary, by).await?;
        self.resume().await.map_err(|why| self.explain(&why))?;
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
        (self.loaded, self.has_served, self.is_pause_spent) = (Some(text), true, false);
        Ok(())
    }

    /// Makes PgBouncer read the file, and try the new server at once.
    async fn load(&mut self, primary: &Server, by: Deadline) -> Result<(), String> {
        let load = async {
            let mut console = Console::open(&self.settings.admin, by).await?;
            console.run("RELOAD", by).await?;
            let known = console.run("SHOW DATABASES", by).await?;
            let config = console.run("SHOW CONFIG", by).await?;
            // After a refused connection PgBouncer lets all clients wait for 15 s, and RECONNECT does not end that.
            console.run(&format!("SET server_login_retry = '{QUICK_LOGIN_RETRY}'"), by).await?;
            Ok::<_, SqlError>((known, config))
        };
        let (known, config) = load.await.map_err(|why| self.explain(&why))?;
        let retry =
            config.iter().find(|row| row.get("key").is_some_and(|key| key == "server_login_retry"));
        if let Some(value) = retry.and_then(|row| row.get("value")) {
            self.login_retry = Some((value.clone(), Deadline::in_ms(QUICK_LOGINS_MS)));
        }
        let paused = self.pause.iter().flat_map(|pause| &pause.record.databases);
        let stays = |name: &&String| find(&known, name).is_some_and(|row| !leads_to(row, primary));
        for name in paused.filter(|name| !self.settings.databases.contains_key(*name)).filter(stays)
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
        match names.find(|name| !find(&known, name).is_some_and(|row| leads_to(row, primary))) {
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
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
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
        if let Some(limit) = self.pause.take().and_then(|pause| pause.limit) {
            tokio::spawn(limit.dismiss());
        }
        Ok(())
    }

    /// Gives PgBouncer the operator's `server_login_retry` back, when it is time.
    async fn restore_login_retry(&mut self, is_ending: bool) {
        let is_due = |(_, at): &mut (String, Deadline)| is_ending || at.left().is_zero();
        let Some((value, _)) = self.login_retry.take_if(is_due) else { return };
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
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
    fn due(&self, is_failed: bool) -> Option<Deadline> {
        let retry = is_failed.then(|| Deadline::in_ms(RETRY_PAUSE_MS));
        let pause = self.pause.as_ref().map(|pause| pause.record.until);
        let login = self.login_retry.as_ref().map(|(_, at)| *at);
        // A pause that cannot be ended is tried again after a moment, not at once.
        retry.into_iter().chain(pause.filter(|_| !is_failed)).chain(login).min()
    }

    fn tell(&mut self, problem: Option<String>) {
        if problem != self.problem {
            match &problem {
                Some(why) => tracing::warn!("{why}"),
                None => tracing::info!("PgBouncer is told of changes again"),
            }
            self.problem = problem;
        }
    }

    fn explain(&self, why: &SqlError) -> String {
        let AdminConsole { host, port, user, .. } = &self.settings.admin;
        format!("PgBouncer's console at {host}, port {port}, as {user}: {why}")
    }
}

/// Returns the databases of the settings for clients that write. `*` stands for those that PgBouncer made itself when
/// a client asked for them. One that an operator has paused is left out. (CTL-544, CTL-547)
async fn databases_to_pause(
    settings: &PgbouncerSettings,
    members: &[Server],
    by: Deadline,
) -> Result<Vec<String>, SqlError> {
    let fallback = databases_file::writes_to_all(&settings.databases);
    let mut console = Console::open(&settings.admin, by).await?;
    let known = match fallback {
        true => console.databases_with_quiet_ones(by).await?,
        false => console.run("SHOW DATABASES", by).await?,
    };
    // Another router writes its record before it pauses.
    let record = PauseRecord::read(&settings.databases_file);
    let mut names: BTreeSet<String> = record.into_iter().flat_map(|it| it.databases).collect();
    for row in &known {
        let Some(name) = row.get("name").filter(|name| name.len() <= LONGEST_NAME) else {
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
fn find<'a>(known: &'a [Row], database: &str) -> Option<&'a Row> {
    known.iter().find(|row| row.get("name").is_some_and(|name| name == database))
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

/// Completes when every client waits, or one database cannot be paused. Otherwise it never does.
async fn all_paused(pause: &mut Option<Pause>) -> Result<(), SqlError> {
    match pause.as_mut().and_then(|pause| pause.pausing.as_mut()) {
        Some(pausing) => pausing.await,
        None => pending().await,
    }
}

async fn until(due: Option<Deadline>) {
    match due {
        Some(due) => passed(due).await,
        None => pending().await,
    }
}

#[cfg(test)]
#[path = "pgbouncer_test.rs"]
mod tests;

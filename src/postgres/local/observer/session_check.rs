//! Opens a new session now and then, as a client would.
//!
//! The agent's old session goes on working after many faults that stop every login. No observation waits for the check:
//! it is a task, which ends at the first session that finds nothing wrong, and repeats itself until then.

use crate::observer::Observer;
use crate::observer::hang::wait_for_answer;
use hathi_dcs::{Deadline, Millis, State, boottime};
use hathi_model::advice::{Command, Part};
use hathi_model::observation::ServerStatus;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_pgclient::session::{ConnectTarget, LoginObstacle, Session, SqlError};
use hathi_postgres_server::state::ServerState;
use hathi_postgres_server::supervisor::{PostmasterHooks, Supervisor};
use hathi_process::{Postmaster, ProcessId};
use parking_lot::Mutex;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Number of observations for each regular check. A login by SCRAM costs about as much as an idle cycle, so a count
/// keeps its share of the agent's processor time small with every `loop_wait`.
const OBSERVATIONS_PER_CHECK: u32 = 30;
/// Shortest time between two regular checks, in milliseconds.
const MIN_INTERVAL_MS: u64 = 30_000;
/// Number of findings of one kind in a row from which they count.
const CONFIRMATIONS: u32 = 3;
/// Pause before a login. It also keeps the first one away from a promotion, and joins reloads that follow each other.
const PAUSE: Duration = Duration::from_secs(2);
/// The same after a confirmed finding that leaves the server in service. Each refused login is a line in its log.
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// Time limit for a login with its query, in milliseconds.
const LIMIT_MS: u64 = 10_000;

/// Returns the command that has made the sessions of a primary read-only, or else null. A value in the configuration is
/// intended, and one of the agent's role says nothing about clients. The query takes no transaction ID.
const READ_ONLY_QUERY: &str = "\
SELECT CASE WHEN NOT pg_is_in_recovery() AND current_setting('default_transaction_read_only') = 'on' THEN
 (SELECT CASE WHEN sourcefile LIKE '%postgresql.auto.conf' THEN 'ALTER SYSTEM'
              WHEN source = 'global' THEN 'ALTER ROLE ALL'
              WHEN source = 'database' THEN 'ALTER DATABASE ' || quote_ident(current_database()) END
  FROM pg_show_all_settings() WHERE name = 'default_transaction_read_only') END";

/// Returns a row if a setting of a role or a database chooses the libraries of this session. Such settings are replicated.
const STORED_LIBRARIES_QUERY: &str = "\
SELECT 1 FROM pg_db_role_setting, unnest(setconfig) AS setting
 WHERE setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
   AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
   AND setting ~ '^((session|local)_preload_libraries|dynamic_library_path)='";

/// The part of an answer to the monitoring query whose change calls for a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// `loaded`: the time of the last reload.
    Row { loaded: String, is_primary: bool },
    /// An error for which [`is_server_fault`] holds.
    Fault,
}

/// What is wrong with a new session.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Finding {
    /// No client gets a session, and a restart or another server would help.
    Fault(String),
    /// The server is full or busy, the cause may concern only the agent's login, or all members share it.
    Refusal(String),
    /// This command has made new sessions read-only.
    ReadOnly(String),
}

/// The last finding, and how many of its kind came in a row.
#[derive(Debug, Default)]
struct Evidence {
    last: Option<Finding>,
    count: u32,
}

impl Evidence {
    fn add(&mut self, finding: Option<Finding>) {
        let is_repeated =
            self.last.as_ref().map(discriminant) == finding.as_ref().map(discriminant);
        self.count = if is_repeated { self.count.saturating_add(1) } else { 1 };
        self.last = finding;
    }

    fn confirmed(&self) -> Option<&Finding> {
        self.last.as_ref().filter(|_| self.count >= CONFIRMATIONS)
    }

    fn confirmed_kind(&self) -> Option<Discriminant<Finding>> {
        self.confirmed().map(discriminant)
    }

    fn refuses_sessions(&self) -> bool {
        matches!(self.confirmed(), Some(Finding::Fault(_)))
    }

    fn problem(&self) -> Option<Problem> {
        Some(match self.confirmed()? {
            Finding::Fault(why) => Problem::with_advice(
                ProblemKind::Sessions,
                &format!("PostgreSQL lets no new session in: {why}"),
                [
                    "run ".into(),
                    Part::Run(Command::Restart),
                    "; if this is the primary, `hathi ctl failover` helps too".into(),
                ],
            ),
            Finding::Refusal(why) => Problem::new(
                ProblemKind::Sessions,
                &format!("the agent gets no new session: {why}"),
            ),
            Finding::ReadOnly(command) => Problem::new(
                ProblemKind::ReadOnly,
                &format!("writes are refused: {command} has set default_transaction_read_only"),
            ),
        })
    }
}

/// Decides when a check begins.
#[derive(Debug, Default)]
struct Schedule {
    /// The occasion and the time of the last check, and the number of observations since.
    occasion: Option<Occasion>,
    began: Millis,
    observations: u32,
}

impl Schedule {
    /// Counts an observation. Returns true if a check begins with it.
    fn advance(&mut self, occasion: Occasion, now: Millis) -> bool {
        self.observations = self.observations.saturating_add(1);
        let is_due = self.occasion.as_ref() != Some(&occasion)
            || (self.observations >= OBSERVATIONS_PER_CHECK
                && now.since(self.began) >= MIN_INTERVAL_MS);
        if is_due {
            *self = Self { occasion: Some(occasion), began: now, observations: 0 };
        }
        is_due
    }
}

/// The checks of one running server. They end when this value is dropped.
pub(crate) struct SessionCheck {
    postmaster: ProcessId,
    schedule: Schedule,
    evidence: Arc<Mutex<Evidence>>,
    task: Option<JoinHandle<()>>,
}

impl Drop for SessionCheck {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Observer {
    /// Begins a check if one is due. Returns true if the server is known to let no new session in. `occasion` is `None`
    /// if the monitoring query has failed for another reason: one more login would only add to the load.
    pub(super) fn check_sessions(
        &self,
        postmaster: Option<&Postmaster>,
        server: &ServerStatus,
        occasion: Option<Occasion>,
    ) -> bool {
        let should_admit = self.server.state() == State::Running
            && !matches!(server, ServerStatus::Down | ServerStatus::Starting)
            && !self.config_files.has_client_lockout.load(Ordering::Acquire);
        let postmaster = postmaster.map(|postmaster| postmaster.id).filter(|_| should_admit);
        let mut check = self.memory.session_check.lock();
        check.take_if(|check| Some(check.postmaster) != postmaster);
        let Some(postmaster) = postmaster else { return false };
        let check = check.get_or_insert_with(|| SessionCheck {
            postmaster,
            schedule: Schedule::default(),
            evidence: Arc::default(),
            task: None,
        });
        if let Some(occasion) = occasion
            && check.task.as_ref().is_none_or(JoinHandle::is_finished)
            && !self.server.is_busy()
            && check.schedule.advance(occasion, boottime())
        {
            let (supervisor, hooks) = (self.supervisor.clone(), self.hooks.clone());
            let (state, evidence) = (self.server.clone(), check.evidence.clone());
            let task = check_until_sound(state, supervisor, hooks, postmaster, evidence);
            check.task = Some(hathi_tasks::spawn(task));
        }
        check.evidence.lock().refuses_sessions()
    }

    /// Returns the problem that the checks have confirmed.
    pub(crate) fn session_problem(&self) -> Option<Problem> {
        let evidence = self.memory.session_check.lock().as_ref()?.evidence.clone();
        evidence.lock().problem()
    }
}

/// Opens sessions until one finds nothing wrong, and reports each change of the verdict.
async fn check_until_sound(
    server: Arc<ServerState>,
    supervisor: Arc<Supervisor>,
    hooks: Arc<PostmasterHooks>,
    postmaster: ProcessId,
    evidence: Arc<Mutex<Evidence>>,
) {
    let mut pause = PAUSE;
    loop {
        tokio::time::sleep(pause).await;
        // A server that stops would log the refused login. The next observation ends this task.
        if server.state() != State::Running {
            continue;
        }
        // While the password changes, the server might log the refusal of the first one that is tried.
        let is_password_changing =
            !supervisor.reachable_settings().superuser.other_passwords.is_empty();
        if is_password_changing && evidence.lock().last.is_none() {
            return;
        }
        let finding = try_session(&supervisor, postmaster).await;
        let is_sound = finding.is_none();
        // ALTER SYSTEM may have turned TLS on.
        let reachable = supervisor.reachable_settings();
        server.active_settings.note_tls(&reachable, Deadline::in_ms(LIMIT_MS)).await;
        let has_changed = {
            let mut evidence = evidence.lock();
            let before = evidence.confirmed_kind();
            evidence.add(finding);
            let can_wait = evidence.confirmed().is_some() && !evidence.refuses_sessions();
            pause = if can_wait { LONG_PAUSE } else { PAUSE };
            evidence.confirmed_kind() != before
        };
        if has_changed {
            (hooks.on_session_verdict)();
        }
        if is_sound {
            return;
        }
    }
}

/// Opens one session. `None`: nothing is wrong, or the server is starting or stopping.
async fn try_session(supervisor: &Supervisor, postmaster: ProcessId) -> Option<Finding> {
    let settings = supervisor.reachable_settings();
    let target = settings.monitoring_target();
    let finding = match open_and_examine(&target).await {
        Ok(finding) => finding,
        // A login that is slow, or waits for a lock, differs from a postmaster that takes no connection.
        Err(error @ SqlError::TimedOut { .. }) => {
            let answer = wait_for_answer(settings.replication_target(), postmaster);
            if tokio::time::timeout(Duration::from_millis(LIMIT_MS), answer).await.is_err() {
                return Some(Finding::Fault("it does not react to new connections".into()));
            }
            classify(&error)
        }
        Err(error) => classify(&error),
    };
    let Some(Finding::Fault(why)) = finding else { return finding };
    // A fault in the agent's database says nothing about those of the clients.
    let other = open_and_examine(&ConnectTarget { dbname: "template1".into(), ..target }).await;
    Some(match other {
        Ok(Some(Finding::Fault(_))) | Err(_) => Finding::Fault(why),
        Ok(_) => Finding::Refusal(format!("only its own database fails, with: {why}")),
    })
}

async fn open_and_examine(target: &ConnectTarget) -> Result<Option<Finding>, SqlError> {
    let by = Deadline::in_ms(LIMIT_MS);
    let session = Session::open(target, by).await?;
    let finding = examine(&session, by).await;
    session.close(by).await;
    Ok(finding)
}

/// Finds out whether a client could work in a session like this one.
async fn examine(session: &Session, by: Deadline) -> Option<Finding> {
    match session.bypassed() {
        Some((LoginObstacle::Trigger, error)) => {
            return Some(Finding::Refusal(format!("a login trigger fails with: {error}")));
        }
        Some((LoginObstacle::Library, error)) => {
            return match session.rows(STORED_LIBRARIES_QUERY, by).await {
                Ok(rows) if rows.is_empty() => classify(error),
                Ok(_) => Some(Finding::Refusal(format!(
                    "a library that ALTER ROLE or ALTER DATABASE has set fails with: {error}"
                ))),
                Err(_) => Some(Finding::Refusal(error.to_string())),
            };
        }
        None => {}
    }
    match session.row(READ_ONLY_QUERY, by).await {
        Ok(row) => row.try_get(0).ok().flatten().map(|command| Finding::ReadOnly(command.into())),
        Err(error) => classify(&error),
    }
}

fn classify(error: &SqlError) -> Option<Finding> {
    // Class 57 is a stop, a start, or a statement that was cancelled.
    if matches!(error, SqlError::Rejecting(_))
        || error.code().is_some_and(|it| it.starts_with("57"))
    {
        None
    } else if is_server_fault(error) {
        Some(Finding::Fault(error.to_string()))
    } else {
        Some(Finding::Refusal(error.to_string()))
    }
}

/// True for an error that may lie in this server or its machine, and not in its load or in the login: a system error,
/// an internal error, a full disk, or a file that may not be opened.
pub(super) fn is_server_fault(error: &SqlError) -> bool {
    let SqlError::Server { code, message } = error else { return false };
    // A missing privilege of a role has the same code as one for a file. The path tells them apart in every language.
    let is_forbidden_file = code == "42501" && message.contains('/');
    code.starts_with("58") || code.starts_with("XX") || code == "53100" || is_forbidden_file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_of_the_server_takes_it_out_of_service() {
        let error = |code: &str, message: &str| SqlError::Server {
            code: code.into(),
            message: message.into(),
        };
        for (error, has_problem, refuses_sessions) in [
            (error("58P01", "could not open shared memory segment"), true, true),
            (error("XX001", "invalid page"), true, true),
            (error("53100", "no space left on device"), true, true),
            (error("42501", "could not open file \"global/1262\""), true, true),
            (error("42501", "permission denied for database \"postgres\""), true, false),
            (error("53300", "too many clients"), true, false),
            (error("53200", "out of shared memory"), true, false),
            (error("28P01", "wrong password"), true, false),
            (error("28000", "no pg_hba.conf entry"), true, false),
            (error("55000", "the database accepts no connections"), true, false),
            (SqlError::Other("the certificate has expired".into()), true, false),
            (SqlError::TimedOut { waited_ms: 10_000 }, true, false),
            (error("57P01", "terminating connection"), false, false),
            (SqlError::Rejecting("shutting down".into()), false, false),
        ] {
            let mut evidence = Evidence::default();
            (0..CONFIRMATIONS).for_each(|_| evidence.add(classify(&error)));
            let problem = evidence.problem();
            assert_eq!(problem.is_some(), has_problem, "{error}");
            assert!(problem.is_none_or(|it| it.what.ends_with(&error.to_string())), "{error}");
            assert_eq!(evidence.refuses_sessions(), refuses_sessions, "{error}");
        }
    }

    #[test]
    fn a_fault_counts_the_third_time_and_ends_at_once() {
        let fault = || Some(Finding::Fault("broken".into()));
        let full = || Some(Finding::Refusal("full".into()));
        let mut evidence = Evidence::default();
        let findings = [fault(), fault(), None, full(), fault(), fault(), fault(), None];
        let verdicts = findings.map(|finding| {
            evidence.add(finding);
            evidence.refuses_sessions()
        });
        assert_eq!(verdicts, [false, false, false, false, false, false, true, false]);
        assert_eq!(evidence.problem(), None);
    }

    #[test]
    fn checks_follow_the_observations_and_the_reloads() {
        let row = |loaded: &str| Occasion::Row { loaded: loaded.into(), is_primary: true };
        let checks_in_an_hour = |step_ms: u64| {
            let mut schedule = Schedule::default();
            let moments = (0..3_600_000 / step_ms).map(|n| Millis(n * step_ms));
            moments.filter(|now| schedule.advance(row("at the start"), *now)).count()
        };
        assert_eq!([10_000, 2_000, 100].map(checks_in_an_hour), [12, 60, 120]);

        let mut schedule = Schedule::default();
        let occasions =
            [row("first"), row("first"), row("second"), Occasion::Fault, Occasion::Fault];
        let begun = occasions.map(|occasion| schedule.advance(occasion, Millis(0)));
        assert_eq!(begun, [true, false, true, true, false]);
    }
}

//! Proves that commits wait for standbys, or that they have ceased to.
//!
//! A commit does not look at `synchronous_standby_names`. It looks at a flag in shared memory, "the names are not empty",
//! which only the checkpointer sets and clears. That process reads the configuration at its start, between checkpoints, and
//! during a checkpoint only while it is ahead of its schedule. No function shows the flag, so one of these has to be seen:
//!
//! * the server has not reloaded since its start;
//! * the checkpointer has gone from one sleep to the next, past the place where it reads the configuration;
//! * on a primary, what commits do.

use crate::state::ServerState;
use crate::supervisor::Supervisor;
use hathi_dcs::{Deadline, Millis, boottime};
use hathi_model::problem::{Problem, ProblemKind};
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_process::ProcessId;
use parking_lot::Mutex;
use rustix::process::Signal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// Time in milliseconds for a query. It outlasts the `statement_timeout` of the shared session.
const QUERY_LIMIT_MS: u64 = 3_000;
/// Time in milliseconds for a woken process to sleep again, and for one of the agent's own commits.
const STEP_LIMIT_MS: u64 = 500;
/// The first and the longest pause between two attempts.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Time in milliseconds without a proof after which the wait is a problem.
const REPORT_DELAY_MS: u64 = 10_000;
/// Numbers of samples and of the agent's own commits after which no wait shows that commits do not wait.
const PROBE_SIZE: (u32, u32) = (50, 20);

/// The wait events of the checkpointer between two of which it always handles a pending reload. That holds only for two
/// of the same kind: a reload that arrives during the last delay of a checkpoint is still pending in the sleep after it.
const RESTS: [&str; 2] = ["CheckpointerMain", "CheckpointWriteDelay"];

const SAMPLE_QUERY: &str = "\
SELECT current_setting('synchronous_standby_names') <> '' AS has_names, pg_conf_load_time()::text AS loaded,
 NOT pg_is_in_recovery() AS is_primary,
 pg_postmaster_start_time() - pg_conf_load_time() BETWEEN '0' AND '10 s' AS is_first_load,
 max(pid) FILTER (WHERE backend_type = 'checkpointer') AS checkpointer,
 max(wait_event) FILTER (WHERE backend_type = 'checkpointer') AS wait_event,
 bool_or(wait_event = 'SyncRep') AS has_waiting_commit
FROM pg_stat_get_activity(NULL)";
/// A commit that waits as long as any can, so that a sample is likely to see it.
const PROBE_COMMIT: &str =
    "SET synchronous_commit = remote_apply; SELECT pg_logical_emit_message(true, 'hathi', '')";

/// One answer to [`SAMPLE_QUERY`].
struct Sample {
    has_names: bool,
    loaded: String,
    is_primary: bool,
    is_first_load: bool,
    checkpointer: Option<i32>,
    wait_event: String,
    has_waiting_commit: bool,
}

/// What is known of the flag of one postmaster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Knowledge {
    postmaster: Option<ProcessId>,
    /// Sessions see names.
    has_names: bool,
    /// The flag has been seen to agree with `has_names`.
    is_proven: bool,
    /// Time since which it has not.
    unproven_since: Millis,
    /// The last reload that the monitoring session of a primary has shown, and the one under which the proof was made.
    /// Between two observations an operator may have emptied the names and restored them.
    loaded: String,
    proven_at_load: String,
}

impl Knowledge {
    fn note(&mut self, postmaster: ProcessId, has_names: bool, now: Millis) {
        let is_new = self.postmaster != Some(postmaster);
        if is_new || self.has_names != has_names {
            *self = Self {
                postmaster: Some(postmaster),
                has_names,
                is_proven: is_new && !has_names,
                unproven_since: now,
                ..Self::default()
            };
        }
    }

    /// True if an attempt has something to find out.
    fn is_check_due(&self) -> bool {
        !self.is_proven || self.has_names && self.loaded != self.proven_at_load
    }
}

/// Keeps the proof, and works for it beside the cycles while it is missing.
pub struct CommitWait {
    server: Arc<ServerState>,
    supervisor: Arc<Supervisor>,
    knowledge: Mutex<Knowledge>,
    /// Allows one attempt at a time.
    attempts: tokio::sync::Mutex<()>,
    /// A task repeats the attempts.
    is_retrying: AtomicBool,
}

impl CommitWait {
    pub fn new(server: Arc<ServerState>, supervisor: Arc<Supervisor>) -> Self {
        let (knowledge, attempts, is_retrying) = Default::default();
        Self { server, supervisor, knowledge, attempts, is_retrying }
    }

    /// True if the server shows names for which commits may not wait.
    pub fn is_unproven(&self) -> bool {
        let knowledge = self.knowledge.lock();
        knowledge.has_names && !knowledge.is_proven
    }

    /// Takes note of what the running server shows, and begins the proof if one is due. `loaded`: the time of the last
    /// reload in the monitoring session of a primary.
    pub(crate) fn note(self: &Arc<Self>, has_names: bool, loaded: Option<&str>) {
        self.record(has_names, loaded);
        if !self.is_check_due() || self.is_retrying.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        hathi_tasks::spawn(async move {
            let (mut pause, longest_pause) = RETRY_PAUSES;
            loop {
                this.attempt().await;
                // The next observation repeats the check of a proof that stands.
                if !this.is_check_due() || this.knowledge.lock().is_proven {
                    break;
                }
                tokio::time::sleep(pause).await;
                pause = longest_pause.min(pause * 2);
            }
            this.is_retrying.store(false, Ordering::Release);
        });
    }

    /// Waits for the end of one attempt, if commits may not wait, but not longer than `limit`.
    pub(crate) async fn try_to_prove(self: &Arc<Self>, limit: Duration) {
        if self.is_unproven() {
            // A task of its own, because only its end cancels a commit that waits.
            let this = self.clone();
            let attempt = hathi_tasks::spawn(async move { this.attempt().await });
            let _ = tokio::time::timeout(limit, attempt).await;
        }
    }

    /// Returns the problem of a primary whose proof is overdue.
    pub fn problem(&self) -> Option<Problem> {
        let known = self.knowledge.lock().clone();
        let waited_ms = boottime().since(known.unproven_since);
        if known.is_proven || waited_ms < REPORT_DELAY_MS || !self.is_check_due() {
            return None;
        }
        let effect = if known.has_names {
            "commits may not wait for a standby, and no standby can take over"
        } else {
            "commits may still wait for a standby"
        };
        let what = format!(
            "PostgreSQL's checkpointer has not read synchronous_standby_names for {} s: {effect}",
            waited_ms / 1000
        );
        Some(Problem::new(ProblemKind::Synchronous, &what))
    }

    fn record(&self, has_names: bool, loaded: Option<&str>) {
        let Some(postmaster) = self.supervisor.postmaster() else { return };
        let mut knowledge = self.knowledge.lock();
        knowledge.note(postmaster.id, has_names, boottime());
        if let Some(loaded) = loaded {
            loaded.clone_into(&mut knowledge.loaded);
        }
    }

    /// Nothing relies on names that the user sets.
    fn is_check_due(&self) -> bool {
        let known = self.knowledge.lock().clone();
        known.is_check_due()
            && (!known.has_names || self.server.settings().synchronous)
            && self.supervisor.postmaster().is_some_and(|it| known.postmaster == Some(it.id))
    }

    /// Looks for evidence once, and records it unless the names have changed meanwhile.
    async fn attempt(&self) {
        let _attempt = self.attempts.lock().await;
        if !self.is_check_due() {
            return;
        }
        let first = self.sample().await;
        if let Some(first) = &first {
            self.record(first.has_names, first.is_primary.then_some(&first.loaded));
        }
        let before = self.knowledge.lock().clone();
        let verdict = match &first {
            Some(first) => self.find_verdict(first).await,
            None => self.has_rested_without_session().await.map(|()| true),
        };
        let mut knowledge = self.knowledge.lock();
        if let Some(is_proven) = verdict.filter(|_| *knowledge == before) {
            if before.is_proven && !is_proven {
                knowledge.unproven_since = boottime();
            }
            (knowledge.is_proven, knowledge.proven_at_load) = (is_proven, before.loaded);
        }
    }

    /// Returns whether the flag agrees with the names; `None`: nothing shows it.
    async fn find_verdict(&self, first: &Sample) -> Option<bool> {
        let is_original = first.is_first_load && first.checkpointer.is_some();
        if is_original || self.has_rested(first).await == Some(true) {
            return Some(true);
        }
        match (first.is_primary, first.has_names) {
            (false, _) => None,
            (true, true) => self.sees_commits_wait(first).await,
            (true, false) if first.has_waiting_commit => Some(false),
            // Without names no standby ends a wait.
            (true, false) => {
                let session = self.supervisor.connect(0, query_deadline()).await.ok()?;
                session.run(PROBE_COMMIT, step_deadline()).await.ok().map(|()| true)
            }
        }
    }

    /// True if the checkpointer has gone from one rest to the next since the reload reached it.
    async fn has_rested(&self, first: &Sample) -> Option<bool> {
        let checkpointer = ProcessId::of(first.checkpointer?)?;
        self.supervisor.await_reload_passed_on(step_deadline()).await.ok()?;
        let before = self.sample().await.filter(|it| RESTS.contains(&it.wait_event.as_str()))?;
        wake(checkpointer).await?;
        let after = self.sample().await?;
        Some(after.wait_event == before.wait_event && after.loaded == first.loaded)
    }

    /// Does the same for a standby that admits no session, because of a dead primary's locks. The kernel shows a sleep,
    /// but not its kind; of three in a row, two are of one kind or the first is that of the main loop.
    async fn has_rested_without_session(&self) -> Option<()> {
        let postmaster = self.supervisor.postmaster()?.id;
        let find = move || {
            hathi_process::startup_process(postmaster).and(hathi_process::checkpointer(postmaster))
        };
        let checkpointer = run_blocking(find).await??;
        self.supervisor.await_reload_passed_on(step_deadline()).await.ok()?;
        for _ in 0..3 {
            wake(checkpointer).await?;
            hathi_process::is_polling(checkpointer).then_some(())?;
        }
        Some(())
    }

    /// Commits until commits were seen to wait, or were not in many samples. `None`: the server is too slow.
    ///
    /// One sight would not do: the checkpointer may just be reading a file without names.
    async fn sees_commits_wait(&self, first: &Sample) -> Option<bool> {
        let (commits, has_ended) = (AtomicU32::new(0), AtomicBool::new(false));
        let commit = async {
            if let Ok(session) = self.supervisor.connect(0, query_deadline()).await {
                while !has_ended.load(Ordering::Acquire)
                    && session.run(PROBE_COMMIT, step_deadline()).await.is_ok()
                {
                    commits.fetch_add(1, Ordering::AcqRel);
                }
            }
            has_ended.store(true, Ordering::Release);
        };
        let watch = async {
            let (mut samples, mut sights) = (0, 0);
            // The clients' commits count as well, also if the agent gets no connection.
            while samples < PROBE_SIZE.0 || !has_ended.load(Ordering::Acquire) {
                let sample = self.sample().await.filter(|it| it.loaded == first.loaded)?;
                let commits = commits.load(Ordering::Acquire);
                samples += u32::from(commits > 0 || has_ended.load(Ordering::Acquire));
                sights += u32::from(sample.has_waiting_commit);
                if sights >= 2 {
                    return Some(true);
                }
                if samples >= PROBE_SIZE.0 && commits >= PROBE_SIZE.1 {
                    return (sights == 0).then_some(false);
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            None
        };
        let watch = async {
            let verdict = watch.await;
            has_ended.store(true, Ordering::Release);
            verdict
        };
        tokio::join!(commit, watch).1
    }

    /// Asks over the monitoring session, which a standby may have kept from before a lock. The monitor replaces it.
    async fn sample(&self) -> Option<Sample> {
        let session = self.supervisor.session.lock(query_deadline()).await.ok()?;
        let row = session.as_ref()?.row(SAMPLE_QUERY, query_deadline()).await.ok()?;
        let text = |name: &str| row.try_get(name).ok().flatten().unwrap_or_default();
        Some(Sample {
            has_names: text("has_names") == "t",
            loaded: text("loaded").to_owned(),
            is_primary: text("is_primary") == "t",
            is_first_load: text("is_first_load") == "t",
            checkpointer: text("checkpointer").parse().ok(),
            wait_event: text("wait_event").to_owned(),
            has_waiting_commit: text("has_waiting_commit") == "t",
        })
    }
}

/// Ends the sleep of the checkpointer, and waits for its next one. SIGHUP would also make it read changes of the files for
/// which no reload was requested.
async fn wake(checkpointer: ProcessId) -> Option<()> {
    hathi_process::kill(checkpointer, Signal::USR1);
    crate::supervisor::await_sleep(checkpointer, step_deadline()).await.then_some(())
}

fn query_deadline() -> Deadline {
    Deadline::in_ms(QUERY_LIMIT_MS)
}

fn step_deadline() -> Deadline {
    Deadline::in_ms(STEP_LIMIT_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which changes leave a proof standing.
    #[test]
    fn a_proof_lasts_while_the_names_stay_empty_or_not() {
        let postmaster = |pid| ProcessId { pid, start_time: 1 };
        for (had_names, pid, has_names, is_proven) in [
            (true, 1, true, true),
            (false, 1, false, true),
            (false, 1, true, false),
            (true, 1, false, false),
            (true, 2, true, false),
            (true, 2, false, true),
        ] {
            let mut knowledge = Knowledge::default();
            knowledge.note(postmaster(1), had_names, Millis(1));
            knowledge.is_proven = true;
            knowledge.note(postmaster(pid), has_names, Millis(2));
            let case = (had_names, pid, has_names);
            assert_eq!(knowledge.is_proven, is_proven, "{case:?}");
            assert_eq!(knowledge.is_check_due(), !is_proven, "{case:?}");
            knowledge.loaded = "later".into();
            assert_eq!(knowledge.is_check_due(), !is_proven || has_names, "{case:?}");
        }
    }
}

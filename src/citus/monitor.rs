//! The task that compares the table with the DCS, starts the work that follows from it, and reports the problems.

use crate::announcements::Announcements;
use crate::context::Context;
use crate::findings::{self, Ages, Finding};
use crate::pause::SHORT_COOLDOWN_MS;
use crate::plan::{self, Call, Difference, Formation, Row, Wanted};
use crate::ports::{Ports, find_refusing_primaries};
use crate::router::Router;
use crate::sql::ServerFacts;
use crate::{members, sql};
use chrono::{DateTime, Utc};
use hathi_dcs::{CitusGroup, Deadline, Millis, boottime};
use hathi_model::backup::last_good_backup_start;
use hathi_model::problem::ProblemKind;
use hathi_pgclient::session::Session;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The shortest time between two rounds, however many events arrive.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);
/// Milliseconds between two rounds while a finding is too young to be a problem.
const UNSETTLED_INTERVAL_MS: u64 = 1_000;
/// Milliseconds that the registration of a primary may take. Citus copies the schema to it.
const ADD_PRIMARY_TIMEOUT_MS: u64 = 600_000;
/// Milliseconds that any other call may take.
const CALL_TIMEOUT_MS: u64 = 30_000;

pub(crate) struct Monitor {
    context: Arc<Context>,
    announcements: Announcements,
    group: CitusGroup,
    is_primary: bool,
    /// What the coordinator's `/status` said in the last round.
    do_commits_wait: bool,
    /// It only reads.
    session: Option<Session>,
    routers: JoinSet<()>,
    /// At most one call, which tells whether it has succeeded.
    call: JoinSet<bool>,
    /// The number of calls that have failed in a row, and the time before which no other one begins.
    failures: usize,
    next_call_at: Millis,
    findings: Ages<Finding>,
    /// The addresses of the members that do not run.
    stopped: Ages<String>,
    ports: Ports,
    /// The start of the last good backup of each group.
    backups: Vec<DateTime<Utc>>,
    /// The workers that the last restore has left out, by the last read of the groups.
    left_out: Vec<Finding>,
}

impl Monitor {
    pub fn new(
        context: Arc<Context>,
        announcements: Announcements,
        group: CitusGroup,
        is_primary: bool,
    ) -> Self {
        Self {
            context,
            announcements,
            group,
            is_primary,
            do_commits_wait: false,
            session: None,
            routers: JoinSet::new(),
            call: JoinSet::new(),
            failures: 0,
            next_call_at: Millis(0),
            findings: Ages::new(),
            stopped: Ages::new(),
            ports: Ports::default(),
            backups: Vec::new(),
            left_out: Vec::new(),
        }
    }

    /// Runs until it is dropped, which also ends the routers and the call.
    pub async fn run(mut self) {
        loop {
            let found = self.round().await.unwrap_or_else(|error| {
                self.context.report(error);
                vec![(ProblemKind::CitusNodes, "pg_dist_node cannot be checked".to_owned())]
            });
            let lasting = self.findings.update(&found, boottime());
            if found.iter().all(|finding| finding.0 != ProblemKind::CitusNodes) {
                *self.context.last_error.lock() = None;
            }
            let last_error = self.context.last_error.lock().clone();
            self.context.host.show_problems(findings::problems(&lasting, last_error.as_deref()));

            let loop_wait_ms = self.context.state().loop_wait_ms;
            let is_settled = lasting.len() == found.len();
            let interval_ms = if is_settled { loop_wait_ms } else { UNSETTLED_INTERVAL_MS };
            sleep(SHORTEST_INTERVAL).await;
            let has_succeeded = tokio::select! {
                () = sleep(Duration::from_millis(interval_ms)) => continue,
                () = self.announcements.wait_for_promotion() => continue,
                Some(result) = self.call.join_next() => result.unwrap_or(false),
            };
            if has_succeeded {
                self.failures = 0;
            } else {
                self.failures += 1;
                self.next_call_at = boottime().plus(loop_wait_ms);
            }
        }
    }

    /// Does what the role of this member asks for, and returns what is wrong. Every primary queries its Citus database,
    /// every member of group 0 reads all groups, and only the primary of group 0 changes the table.
    async fn round(&mut self) -> Result<Vec<Finding>, String> {
        // A failure of the DCS must not delay the first query, nor one of the server the list of the members.
        let facts = if self.is_primary { Some(self.read_server().await) } else { None };
        let is_coordinator = self.group.is_coordinator();
        let formation = if is_coordinator { Some(self.read_formation().await?) } else { None };
        let Some(facts) = facts.transpose()? else { return Ok(Vec::new()) };
        if let Some(formation) = &formation {
            self.start_work(&facts.rows, formation);
        }
        let logins = find_refusing_primaries(self.context.clone(), self.group);
        let closed =
            self.ports.check(&facts.rows, self.group, self.context.state().loop_wait_ms, logins);
        let of_points = Vec::from_iter(self.context.restore_point_finding.lock().clone());
        let of_server = findings::find(&facts, formation.as_ref(), self.do_commits_wait);
        Ok([of_server, closed, of_points, self.left_out.clone()].concat())
    }

    async fn read_server(&mut self) -> Result<ServerFacts, String> {
        let by = self.context.deadline();
        let explain = |why: String| format!("cannot read the Citus database: {why}");
        let session = match self.session.take().filter(|session| !session.is_closed()) {
            Some(session) => session,
            None => self.context.host.open_session(None, None, by).await.map_err(explain)?,
        };
        let facts = sql::read_facts(&session, by).await.map_err(explain)?;
        self.session = Some(session);
        Ok(facts)
    }

    async fn read_formation(&mut self) -> Result<Formation, String> {
        let views = self.context.dcs.load_groups(None, self.context.deadline()).await;
        let views = views.map_err(|error| format!("cannot read the groups: {error}"))?;
        self.context.host.show_groups(&views);
        self.do_commits_wait = views.get(&self.group).is_some_and(|it| it.status.do_commits_wait());
        self.left_out = findings::find_unrestored_workers(&views);
        let backups = Vec::from_iter(views.values().filter_map(last_good_backup_start));
        if std::mem::replace(&mut self.backups, backups) != self.backups {
            self.context.new_backup.notify_one();
        }
        let mut formation = Formation::new();
        for (group, view) in &views {
            // The coordinator's leader is this member.
            formation.insert(*group, members::nodes(view, group.is_coordinator()));
        }
        let stopped = formation.values().flatten().filter(|it| it.wanted == Wanted::Unchanged);
        let stopped: Vec<String> = stopped.map(|node| node.address.to_string()).collect();
        let long_stopped = self.stopped.update(&stopped, boottime());
        for node in formation.values_mut().flatten() {
            // A member that stays down beyond the grace period is not restarting, and loses its row.
            if node.wanted == Wanted::Unchanged && long_stopped.contains(&node.address.to_string())
            {
                node.wanted = Wanted::NoRow;
            }
        }
        Ok(formation)
    }

    fn start_work(&mut self, rows: &[Row], formation: &Formation) {
        for &group in formation.keys() {
            if let Some(requests) = self.announcements.open(group) {
                self.routers.spawn(Router::new(self.context.clone(), group).run(requests));
            }
        }
        for difference in plan::differences(rows, formation) {
            if let Difference::Moved(row, _) = difference {
                self.announcements.prompt(row.group);
            }
        }
        // The primary of a paused group is down, or is about to be.
        let is_paused = !self.context.paused.lock().is_empty();
        if is_paused || !self.call.is_empty() || boottime() < self.next_call_at {
            return;
        }
        // A call that always fails must not keep the others from their turn.
        let calls = plan::upkeep(rows, formation);
        if let Some(call) = calls.get(self.failures % calls.len().max(1)) {
            self.call.spawn(make_call(self.context.clone(), call.clone()));
        }
    }
}

/// Makes one call in a session of its own, and returns whether it has succeeded.
async fn make_call(context: Arc<Context>, call: Call) -> bool {
    let adds_primary = matches!(call, Call::Add { is_primary: true, .. });
    let by = Deadline::in_ms(if adds_primary { ADD_PRIMARY_TIMEOUT_MS } else { CALL_TIMEOUT_MS });
    let statement = sql::call(&call, SHORT_COOLDOWN_MS);
    let result = async {
        let session = context.host.open_session(None, None, context.deadline()).await?;
        sql::limit(&session, by).await?;
        // Writes to reference tables wait behind a call that waits for its lock.
        sql::run(&session, "SET lock_timeout = 1000", by).await?;
        sql::run(&session, &statement, by).await?;
        sql::close(session).await;
        Ok::<(), String>(())
    };
    let result = result.await;
    match &result {
        Ok(()) => tracing::info!("Citus: {statement}"),
        Err(why) => context.report(format!("{why}, in: {statement}")),
    }
    result.is_ok()
}

//! Restarts one member after the other, and stops at the first blocker.
//!
//! ```text
//!  records in the DCS ─► plan::restart_order ─► plan, question ─► for each step: restart or switchover ─► wait
//!                                                                       ▲          │ the member has restarted
//!                                                                       └──────────┤ its parameters are in force
//!                                                                                  │ the whole cluster works
//!                                                             summary ◄── blocker ─┘
//! ```

use super::blocker::{
    Blocker, MemberAnswer, check_cluster, check_new_leader, check_parameters, check_restarted,
};
use super::progress::Progress;
use super::{RestartArguments, request_body, restart_member};
use crate::commands::switchover::{send_and_report, switchover_request};
use crate::connection::{Cluster, Context};
use crate::model::cluster_health::working_leader;
use crate::model::dynamic_settings;
use crate::operations::leader_change::with_preparation_shown;
use crate::operations::replies::Replies;
use crate::operations::wait::Wait;
use crate::operations::{applied_config, preflight, selection};
use crate::outcome::{CtlError, Outcome};
use crate::output::status_line::StatusLine;
use crate::plan::restart_order::{
    RestartAction, RestartStep, have_same_limits_pending, restart_order,
};
use crate::plan::{self, PlannedOperation};
use crate::reports::member_status::fetch_status;
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_rest::restart;
use hathi_tasks::join_all;
use serde_json::Value;
use std::time::Duration;

/// Time in which the cluster has to work again after each restart, unless `--timeout` sets another one.
const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
/// Time between two questions to all members.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The same at the beginning of a wait: most waits end within some tens of milliseconds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `restart --rolling`.
pub async fn run(context: &Context<'_>, arguments: &RestartArguments) -> Result<Outcome, CtlError> {
    let console = context.console;
    let limit = parse_timeout(arguments.timeout.as_deref())?;
    let selected = &arguments.members;
    let cluster = context.connect(&selected.cluster_name).await?;
    let view = load_settled_view(context, &cluster).await?;
    let groups = cluster.with_view(&view);
    let mut members = selection::select(console, &groups, selected.role, &selected.member_names)?;
    if arguments.pending {
        members.retain(|member| member.data.pending_restart);
        if members.is_empty() {
            console.print_notice("No parameter waits for a restart on these members");
            return Ok(Outcome::Done);
        }
    }
    if arguments.switchover && dynamic_settings::is_paused(&view) {
        let text = "the cluster is paused, so no member would take over: `resume` it, or leave --switchover out";
        return Err(CtlError::refused(text));
    }
    let leader = working_leader(&view).map_err(refusal)?.name.clone();
    let steps = restart_order(&view, &members, arguments.switchover).map_err(refusal)?;
    if steps.iter().any(|step| step.action == RestartAction::Switchover) {
        preflight::check_successor(&view, &switchover_request(&leader, None).failover)
            .map_err(|doubt| refusal(format!("{doubt}: leave --switchover out")))?;
    }
    let mut restart =
        RollingRestart { context, cluster: &cluster, view: &view, limit, leader, position: 0 };
    restart.ensure_cluster_works().await?;
    print_plan(context, &view, &members, &steps, arguments.force).await;
    selection::confirm(console, "restart", &members, arguments.force).await?;
    // The answer may have taken long.
    restart.ensure_cluster_works().await?;
    let body = request_body(arguments, None, String::new());
    let mut replies = Replies::new(console);
    let option = cluster.group.map(|group| format!(" --group {group}")).unwrap_or_default();
    let target = format!("{}{option}", cluster.name);
    let mut progress = Progress::new(console, &target, arguments.switchover, &steps);
    let mut outcome = Outcome::Done;
    for step in &steps {
        let result = restart.run_step(step, &body, &mut replies, &mut progress).await;
        outcome = result.unwrap_or_else(|why| {
            console.print_notice(format!("Error: {why}"));
            Outcome::Failed
        });
        if outcome != Outcome::Done {
            break;
        }
    }
    replies.finish();
    if outcome == Outcome::Done {
        console.print_line(format!("Success: rolling restart of cluster {}", cluster.label()));
        // A library judges its parameters only when a server has loaded it.
        if let Some((leader, config)) = view.leader_member().zip(view.config.as_ref()) {
            applied_config::warn_unless_in_force(context, leader, &config.value, |_| false).await;
        }
    }
    Ok(outcome)
}

/// Reads the cluster. If the members do not wait for the same limits, some may have restarted already. Or some have not
/// read the changed configuration yet: these get the time for that, because the order depends on it.
async fn load_settled_view(
    context: &Context<'_>,
    cluster: &Cluster,
) -> Result<ClusterView, CtlError> {
    let mut status_line = StatusLine::new(context.console);
    let look = async |wait: &mut Wait| {
        let view =
            applied_config::load_view_when_applied(context, cluster, cluster.deadline()).await?;
        let cycle = Duration::from_secs(u64::from(dynamic_settings::timing(&view).loop_wait) + 2);
        if have_same_limits_pending(&view) || wait.elapsed() >= cycle {
            return Ok(Some(view));
        }
        status_line.show("Waiting until all members know the changed parameters".to_owned());
        Ok(None)
    };
    Wait::every(POLL_INTERVAL).until(look).await
}

/// Returns the time limit of `--timeout`, which is also that of each restart itself.
fn parse_timeout(text: Option<&str>) -> Result<Duration, CtlError> {
    let Some(text) = text else { return Ok(DEFAULT_LIMIT) };
    let limit = restart::parse_timeout(&Value::from(text))
        .map(|seconds| Duration::from_secs(seconds.into()));
    limit.ok_or_else(|| {
        CtlError::Usage(format!(
            "--timeout {text}: a time above zero is expected, such as 60 or 5min"
        ))
    })
}

fn refusal(why: String) -> CtlError {
    CtlError::refused(format!("no member was restarted: {why}"))
}

/// Prints the order with the reason for each place, and how long writes will stop.
async fn print_plan(
    context: &Context<'_>,
    view: &ClusterView,
    members: &[&Member],
    steps: &[RestartStep<'_>],
    force: bool,
) {
    let console = context.console;
    console.print_line("Plan of the rolling restart:");
    for (number, step) in (1..).zip(steps) {
        console.print_line(format!("  {number}. {step}"));
    }
    let handover = steps.iter().find(|step| step.action == RestartAction::Switchover);
    let request = handover.map(|step| switchover_request(&step.member.name, None));
    let operation = match &request {
        Some(request) => PlannedOperation::LeaderChange(request),
        None => PlannedOperation::Restart(members),
    };
    if console.is_json() {
        plan::print_plan(context, view, operation, force).await;
        return;
    }
    plan::warn_of_backup(console, view, members.iter().copied());
    let lines = plan::lines(context, view, operation).await;
    if lines.is_empty() {
        console.print_line("  writes go on: the leader does not restart");
    }
    // The first line is a title.
    lines.iter().skip(1).for_each(|line| console.print_line(line));
}

/// The cluster during the restarts.
struct RollingRestart<'a> {
    context: &'a Context<'a>,
    cluster: &'a Cluster,
    /// The cluster before the first restart.
    view: &'a ClusterView,
    /// Longest time of each wait.
    limit: Duration,
    /// The member that leads, unless something went wrong.
    leader: MemberName,
    /// WAL position that a standby has to reach before it restarts. Only there it learns that the leader's limits are
    /// lower now.
    position: u64,
}

impl RollingRestart<'_> {
    /// Carries one step out, and waits until the cluster works as before. An error is one that was not printed yet.
    async fn run_step(
        &mut self,
        step: &RestartStep<'_>,
        body: &Value,
        replies: &mut Replies<'_>,
        progress: &mut Progress<'_>,
    ) -> Result<Outcome, String> {
        let name = &step.member.name;
        let before = fetch_status(self.context, step.member).await;
        let before = before.map_err(|error| format!("{name} does not answer: {}", error.why))?;
        progress.begin();
        let outcome = match step.action {
            RestartAction::Restart => {
                let request = restart_member(self.context, step.member, body, false, replies);
                with_preparation_shown(self.context, self.cluster, request).await;
                replies.last_outcome()
            }
            RestartAction::Switchover => {
                let request = switchover_request(name, None);
                send_and_report(self.context, self.cluster, self.view, &request)
                    .await
                    .inspect_err(|_| progress.record_outcome(Outcome::Failed))
                    .map_err(|error| error.to_string())?
            }
        };
        progress.record_outcome(outcome);
        if outcome == Outcome::Done {
            self.await_cluster(step, progress, before.postmaster_start_time.as_deref()).await?;
            progress.complete();
        }
        Ok(outcome)
    }

    /// Waits until the member of this step has restarted and the whole cluster works.
    ///
    /// # Errors
    /// The blocker that time did not remove.
    async fn await_cluster(
        &mut self,
        step: &RestartStep<'_>,
        progress: &Progress<'_>,
        old_start: Option<&str>,
    ) -> Result<(), String> {
        let name = &step.member.name;
        if step.action == RestartAction::Switchover {
            self.leader = self.poll_until(|answers| check_new_leader(answers, name)).await?;
        }
        let position = self.poll_until(|answers| check_restarted(answers, name, old_start)).await?;
        if self.leader == *name && !progress.is_last() {
            self.position = position;
        }
        self.poll_until(|answers| {
            check_cluster(answers, &self.leader, self.position)?;
            check_parameters(answers, progress.steps_so_far())
        })
        .await
    }

    /// Asks all members again and again until a check succeeds.
    async fn poll_until<T>(
        &self,
        check: impl Fn(&[MemberAnswer<'_>]) -> Result<T, Blocker>,
    ) -> Result<T, String> {
        let mut status_line = StatusLine::new(self.context.console);
        let look = async |wait: &mut Wait| {
            let why = match check(&self.fetch_statuses().await) {
                Ok(value) => return Ok(Some(value)),
                Err(Blocker::Permanent(why)) => return Err(why),
                Err(Blocker::Transient(why)) => why,
            };
            if wait.is_over() {
                return Err(format!("{why}, also after {} s", self.limit.as_secs()));
            }
            status_line.show(format!("Waiting: {why}"));
            wait.interval = (wait.elapsed() / 5).clamp(MIN_POLL_INTERVAL, POLL_INTERVAL);
            Ok(None)
        };
        Wait::every(POLL_INTERVAL).at_most(self.limit).until(look).await
    }

    /// Refuses to begin while the cluster does not work.
    async fn ensure_cluster_works(&self) -> Result<(), CtlError> {
        let result = check_cluster(&self.fetch_statuses().await, &self.leader, 0);
        result.map_err(|(Blocker::Transient(why) | Blocker::Permanent(why))| {
            refusal(format!(
                "{why}; first make all members work, if need be by a restart without --rolling"
            ))
        })
    }

    async fn fetch_statuses(&self) -> Vec<MemberAnswer<'_>> {
        let context = self.context;
        let answers = self.view.members.iter().map(|member| async move {
            MemberAnswer {
                member,
                status: fetch_status(context, member).await.map_err(|error| error.why),
            }
        });
        join_all(answers).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_limit_is_read_as_members_read_it() {
        assert_eq!(parse_timeout(None), Ok(DEFAULT_LIMIT));
        assert_eq!(parse_timeout(Some("90")), Ok(Duration::from_secs(90)));
        assert_eq!(parse_timeout(Some("5min")), Ok(Duration::from_secs(300)));
        assert!(matches!(parse_timeout(Some("soon")), Err(CtlError::Usage(_))));
    }
}

//! Changes the leader: switchover and failover.

use crate::connection::{Cluster, Context, GROUP_IS_REQUIRED};
use crate::console::Console;
use crate::model::{dynamic_settings, schedule};
use crate::operations::ongoing_operation::OngoingOperation;
use crate::operations::{leader_change, preflight, replies};
use crate::outcome::{CtlError, Outcome};
use crate::output::cluster_table;
use crate::plan::{self, PlannedOperation};
use chrono::{DateTime, FixedOffset};
use hathi_dcs::{CitusGroup, ClusterView, Failover, Member, MemberName, timestamp};
use hathi_ha::is_in_site;
use hathi_model::command::{OperatorReply, SwitchoverRequest};
use hathi_model::handover::HandoverTimes;
use serde_json::{Map, Value};

/// `switchover`
#[derive(Clone, Debug, clap::Args)]
pub struct SwitchoverArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Name of the current leader
    #[arg(long, visible_alias = "primary")]
    leader: Option<String>,
    /// Name of the next leader
    #[arg(long)]
    candidate: Option<String>,
    /// Site of the next leader
    #[arg(long)]
    site: Option<String>,
    /// When to switch over, in an unambiguous format such as ISO 8601
    #[arg(long, value_name = "TIME")]
    scheduled: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
    /// Accept a next leader that may not work as the primary
    #[arg(long)]
    yes_i_am_aware: bool,
}

/// `failover`
#[derive(Clone, Debug, clap::Args)]
pub struct FailoverArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Name of the next leader
    #[arg(long)]
    candidate: Option<String>,
    /// Offer only the members of this site
    #[arg(long)]
    site: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// Runs `switchover`.
pub async fn switchover(
    context: &Context<'_>,
    arguments: &SwitchoverArguments,
) -> Result<Outcome, CtlError> {
    change_leader(context, arguments, true).await
}

/// Runs `failover`.
pub async fn failover(
    context: &Context<'_>,
    arguments: &FailoverArguments,
) -> Result<Outcome, CtlError> {
    let FailoverArguments { cluster_name, candidate, site, force } = arguments.clone();
    // A failover is the way out of an outage, so it takes any member that can lead.
    let (leader, scheduled, yes_i_am_aware) = (None, None, true);
    let options = SwitchoverArguments {
        cluster_name,
        leader,
        candidate,
        site,
        scheduled,
        force,
        yes_i_am_aware,
    };
    change_leader(context, &options, false).await
}

/// Asks what the arguments leave open, shows the plan, and sends the request.
async fn change_leader(
    context: &Context<'_>,
    options: &SwitchoverArguments,
    is_switchover: bool,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    if options.candidate.is_some() && options.site.is_some() {
        return Err(CtlError::refused("--candidate and --site are mutually exclusive options"));
    }
    let cluster = super::connect(context, options.cluster_name.as_deref()).await?;
    let groups = cluster.load_groups().await?;
    console.print_line("Current cluster topology");
    cluster_table::print_pretty(console, &groups);
    let (cluster, view) = if groups.is_all {
        let group = ask_group(console, options.force).await?;
        let cluster = context.connect_to_group(&cluster, Some(group))?;
        let view = cluster.load_view().await?;
        (cluster, view)
    } else {
        (cluster, groups.first().1.clone())
    };
    let mut failover = Failover::default();
    if is_switchover {
        failover.leader = Some(ask_leader(console, &cluster.name, &view, options).await?);
    }
    failover.candidate =
        ask_candidate(console, &cluster.name, &view, options, is_switchover).await?;
    failover.site = options.site.clone().filter(|_| failover.candidate.is_none());
    if let Err(doubt) = preflight::check_successor(&view, &failover) {
        if !options.yes_i_am_aware {
            let text = format!("{doubt}; fix that first, or give --yes-i-am-aware");
            return Err(CtlError::refused(text));
        }
        console.print_notice(format!("Warning: {doubt}"));
    }
    if is_switchover {
        failover.scheduled_at = ask_schedule(console, &view, options).await?;
    } else {
        confirm_asynchronous(console, &view, &failover, options.force).await?;
    }
    let request = SwitchoverRequest { switchover: is_switchover, failover };
    plan::print_plan(context, &view, PlannedOperation::LeaderChange(&request), options.force).await;
    confirm_leader_change(console, &cluster.name, &view, &request, options.force).await?;
    send_and_report(context, &cluster, &view, &request).await
}

/// Returns the Citus group whose leader changes. It has no default.
async fn ask_group(console: &Console, force: bool) -> Result<CitusGroup, CtlError> {
    if force {
        return Err(CtlError::refused(GROUP_IS_REQUIRED));
    }
    loop {
        let answer = console.ask("Citus group", None).await?;
        match answer.parse() {
            Ok(group) => return Ok(group),
            Err(_) => console.print_line(format!("Error: '{answer}' is not a valid integer.")),
        }
    }
}

/// Returns the leader that hands over, which an operator has to name or to accept.
async fn ask_leader(
    console: &Console,
    cluster: &str,
    view: &ClusterView,
    options: &SwitchoverArguments,
) -> Result<MemberName, CtlError> {
    let Some(leader) = view.leader_name() else {
        return Err(CtlError::refused("This cluster has no leader"));
    };
    let is_standby = dynamic_settings::is_standby_cluster(view);
    let role = if is_standby { "Standby Leader" } else { "Primary" };
    let option = options.leader.as_deref();
    let name = console.option_or_ask(option, options.force, role, leader.as_str()).await?;
    if name != leader.as_str() {
        let text = format!("Member {name} is not the leader of cluster {cluster}");
        return Err(CtlError::refused(text));
    }
    Ok(leader.clone())
}

/// Returns the next leader, if one is named.
async fn ask_candidate(
    console: &Console,
    cluster: &str,
    view: &ClusterView,
    options: &SwitchoverArguments,
    is_switchover: bool,
) -> Result<Option<MemberName>, CtlError> {
    let (leader, site) = (view.leader_name(), options.site.as_deref());
    let place = match site {
        Some(site) if !view.members.iter().any(|member| is_in_site(member, Some(site))) => {
            let text = format!("Site {site} does not exist in cluster {cluster}");
            return Err(CtlError::refused(text));
        }
        Some(site) => format!("site {site} of cluster {cluster}"),
        None => format!("cluster {cluster}"),
    };
    let may_lead = |member: &&Member| {
        Some(&member.name) != leader && !member.data.nofailover() && is_in_site(member, site)
    };
    let candidates: Vec<&MemberName> =
        view.members.iter().filter(may_lead).map(|member| &member.name).collect();
    if candidates.is_empty() {
        let action = if is_switchover { "switchover" } else { "failover" };
        return Err(CtlError::refused(format!("No candidates found to {action} to")));
    }
    let quoted: Vec<String> = candidates.iter().map(|name| format!("'{name}'")).collect();
    let question = format!("Candidate [{}]", quoted.join(", "));
    let option = options.candidate.as_deref();
    let name = MemberName(console.option_or_ask(option, options.force, &question, "").await?);
    if name.as_str().is_empty() {
        return if is_switchover {
            Ok(None)
        } else {
            Err(CtlError::refused("Failover could be performed only to a specific candidate"))
        };
    }
    if Some(&name) == leader {
        let text = format!("Member {name} is already the leader of cluster {cluster}");
        return Err(CtlError::refused(text));
    }
    if !candidates.contains(&&name) {
        if view.member(&name).is_some_and(|member| member.data.nofailover()) {
            console.print_notice(format!("  {name}: {}", plan::FORBIDDEN_BY_TAGS));
        }
        return Err(CtlError::refused(format!(
            "Member {name} does not exist in {place} or is tagged as nofailover"
        )));
    }
    Ok(Some(name))
}

/// Returns the time of a scheduled switchover; `None`: at once.
async fn ask_schedule(
    console: &Console,
    view: &ClusterView,
    options: &SwitchoverArguments,
) -> Result<Option<DateTime<FixedOffset>>, CtlError> {
    let example = schedule::next_hour();
    let question = format!("When should the switchover take place (e.g. {example} ) ");
    let option = options.scheduled.as_deref();
    let at =
        schedule::parse(&console.option_or_ask(option, options.force, &question, "now").await?)?;
    if at.is_some() && dynamic_settings::is_paused(view) {
        return Err(CtlError::refused("Can't schedule switchover in the paused state"));
    }
    Ok(at)
}

/// Asks whether a member may lead that perhaps lacks commits.
async fn confirm_asynchronous(
    console: &Console,
    view: &ClusterView,
    failover: &Failover,
    force: bool,
) -> Result<(), CtlError> {
    let Some(candidate) = &failover.candidate else { return Ok(()) };
    let is_synchronous = view.sync.as_ref().is_some_and(|sync| sync.value.names(candidate));
    if !dynamic_settings::is_synchronous(view) || is_synchronous {
        return Ok(());
    }
    let question =
        format!("Are you sure you want to failover to the asynchronous node {candidate}?");
    console.require_consent(force, &question, "Aborting failover").await
}

/// Asks the last question.
async fn confirm_leader_change(
    console: &Console,
    cluster: &str,
    view: &ClusterView,
    request: &SwitchoverRequest,
    force: bool,
) -> Result<(), CtlError> {
    let action = request.action();
    let demoting = view.leader_name().map(|leader| format!(", demoting current leader {leader}"));
    let mut demoting = demoting.unwrap_or_default();
    let candidate = request.failover.candidate.as_ref().and_then(|name| view.member(name));
    let next_site = candidate.map_or(&request.failover.site, |member| &member.data.site);
    if let (Some(from), Some(to)) = (&view.status.current_site, next_site)
        && from != to
    {
        demoting.push_str(&format!(" in site {from} and switching to site {to}"));
    }
    let (what, aborted) = match &request.failover.scheduled_at {
        Some(at) => (
            format!("schedule {action} of cluster {cluster} at {}", timestamp::iso(at)),
            format!("Aborting scheduled {action}"),
        ),
        None => (format!("{action} cluster {cluster}"), format!("Aborting {action}")),
    };
    let question = format!("Are you sure you want to {what}{demoting}?");
    console.require_consent(force, &question, &aborted).await
}

/// Makes the request that this leader hands over now, to the candidate or else to any member.
pub(super) fn switchover_request(
    leader: &MemberName,
    candidate: Option<&MemberName>,
) -> SwitchoverRequest {
    let (leader, candidate) = (Some(leader.clone()), candidate.cloned());
    let failover = Failover { leader, candidate, ..Failover::default() };
    SwitchoverRequest { switchover: true, failover }
}

/// Sends the request, and returns how it ended. Ctrl-C meanwhile says that the cluster goes on.
pub(super) async fn send_request(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Result<OperatorReply, CtlError> {
    preflight::check_no_unmanaged_primary(context, view, "").await?;
    let text =
        format!("The cluster goes on with the {}; `list` shows how it ends", request.action());
    let ongoing = OngoingOperation::new(text);
    let reply = leader_change::request_and_wait(context, cluster, view, request).await;
    ongoing.finish();
    reply
}

/// Tells on stderr how long no member accepted writes, and how long each step took.
fn print_handover_times(console: &Console, times: HandoverTimes) {
    let steps: Vec<String> = times
        .steps()
        .map(|(step, ms)| format!("{} {ms}", step.as_str().replace('_', " ")))
        .collect();
    let without_writes_ms = times.without_writes_ms();
    console
        .print_notice(format!("  {without_writes_ms} ms without writes ({} ms)", steps.join(", ")));
    let steps = times.steps().map(|(step, ms)| (step.as_str().to_owned(), Value::from(ms)));
    console.set_json_field("steps_ms", steps.collect::<Map<_, _>>());
    console.set_json_field("without_writes_ms", without_writes_ms);
}

/// Sends the request, and tells how it ended.
pub(super) async fn send_and_report(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let reply = send_request(context, cluster, view, request).await?;
    console.set_json_field("status_code", reply.status);
    console.set_json_field("message", reply.text.as_str());
    console.set_json_field("reasons", reply.reasons.clone());
    if matches!(reply.status, 200 | 202) {
        console.print_line(format!("{} {}", schedule::message_timestamp(), reply.text));
        // A switchover that succeeded may have cost consumers their slots.
        replies::print_reasons(console, &reply.reasons);
        if let Some(times) = reply.times {
            print_handover_times(console, times);
        }
        match cluster.load_view().await {
            Ok(view) => cluster_table::print_pretty(console, &cluster.with_view(&view)),
            Err(error) => console.warn(error.to_string()),
        }
        return Ok(Outcome::Done);
    }
    let (how, outcome) = if leader_change::is_unknown(&reply) {
        ("result unknown", Outcome::Unknown)
    } else {
        ("failed", Outcome::Failed)
    };
    console.print_line(format!(
        "{} {how}, details: {}, {}",
        request.title(),
        reply.status,
        reply.text
    ));
    replies::print_reasons(console, &reply.reasons);
    Ok(outcome)
}

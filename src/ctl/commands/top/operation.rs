//! What an operator requests by one key. Each request is that of the command of the same name.

use crate::commands::pause::{self, PauseArguments};
use crate::commands::restart;
use crate::commands::switchover::{send_request, switchover_request};
use crate::connection::{Cluster, Context};
use crate::console::Console;
use crate::operations::preflight;
use crate::operations::replies::{self, Replies};
use crate::outcome::CtlError;
use crate::plan::{self, PlannedOperation};
use hathi_dcs::{ClusterView, Member, MemberName};
use hathi_model::command::SwitchoverRequest;
use serde_json::json;
use std::fmt;

/// A request, with the members that the operator saw when it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Switchover { leader: MemberName, candidate: MemberName },
    Restart(MemberName),
    Pause,
    Resume,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switchover { candidate, .. } => write!(f, "switchover to {candidate}"),
            Self::Restart(member) => write!(f, "restart of {member}"),
            Self::Pause => f.write_str("pause"),
            Self::Resume => f.write_str("resume"),
        }
    }
}

impl Operation {
    /// Returns the question to which the operator has to say yes.
    pub fn question(&self) -> String {
        match self {
            Self::Switchover { leader, candidate } => {
                format!("Switch over from {leader} to {candidate}?")
            }
            Self::Restart(member) => format!("Restart PostgreSQL on {member}?"),
            Self::Pause => {
                "Pause the cluster? No standby takes over until it is resumed.".to_owned()
            }
            Self::Resume => "Resume the cluster?".to_owned(),
        }
    }

    /// Returns what it will do to the cluster; nothing if no commit waits for it.
    pub async fn plan(&self, context: &Context<'_>, view: &ClusterView) -> Vec<String> {
        match self {
            Self::Switchover { leader, candidate } => {
                let request = switchover_request(leader, Some(candidate));
                plan::lines(context, view, PlannedOperation::LeaderChange(&request)).await
            }
            Self::Restart(name) => {
                let members: Vec<&Member> = view.member(name).into_iter().collect();
                plan::lines(context, view, PlannedOperation::Restart(&members)).await
            }
            Self::Pause | Self::Resume => Vec::new(),
        }
    }

    /// Sends the request, waits for its end, and returns what the command would print.
    pub async fn execute(
        &self,
        context: &Context<'_>,
        cluster: &Cluster,
        view: &ClusterView,
    ) -> Vec<String> {
        let console = Console::silent();
        let context = &context.with_console(&console);
        let result = match self {
            Self::Switchover { leader, candidate } => {
                switch_over(context, cluster, view, &switchover_request(leader, Some(candidate)))
                    .await
            }
            Self::Restart(name) => {
                let mut replies = Replies::new(&console);
                match view.member(name) {
                    None => Err(CtlError::refused(format!("{name} is no longer a member"))),
                    Some(member) => {
                        let body = json!({});
                        restart::restart_member(context, member, &body, false, &mut replies).await;
                        Ok(())
                    }
                }
            }
            Self::Pause | Self::Resume => {
                let cluster_name = Some(cluster.name.clone());
                let arguments = PauseArguments { cluster_name, wait: false };
                pause::run(context, &arguments, *self == Self::Pause, false).await.map(drop)
            }
        };
        let mut lines = console.take_lines();
        lines.extend(result.err().map(|error| format!("Error: {error}")));
        lines
    }
}

async fn switch_over(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    request: &SwitchoverRequest,
) -> Result<(), CtlError> {
    preflight::check_successor(view, &request.failover).map_err(CtlError::refused)?;
    let reply = send_request(context, cluster, view, request).await?;
    context.console.print_line(match reply.status {
        200 | 202 => reply.text,
        status => format!("{}: {} ({status})", request.title(), reply.text),
    });
    replies::print_reasons(context.console, &reply.reasons);
    Ok(())
}

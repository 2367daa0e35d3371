//! Prints how to connect to a member. (CTL-063)

use crate::connection::Context;
use crate::operations::selection::RoleFilter;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, Member};
use hathi_rest::cluster::host_and_port;

/// `dsn`
#[derive(Clone, Debug, clap::Args)]
pub struct DsnArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Citus group
    #[arg(long, value_name = "N")]
    group: Option<i64>,
    /// Only members with this role
    #[arg(short = 'r', long, value_enum)]
    role: Option<RoleFilter>,
    /// Name of the member
    #[arg(short = 'm', long)]
    member: Option<String>,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &DsnArguments) -> Result<Outcome, CtlError> {
    if arguments.role.is_some() && arguments.member.is_some() {
        return Err(CtlError::refused("--role and --member are mutually exclusive options"));
    }
    context.refuse_citus_group(arguments.group)?;
    let cluster =
        context.connect(&context.cluster_name(arguments.cluster_name.as_deref())?).await?;
    let view = cluster.load_view().await?;
    let Some(member) = select_member(&view, arguments) else {
        return Err(CtlError::refused("Can not find a suitable member"));
    };
    let Some((host, port)) = member.data.conn_url.as_deref().and_then(host_and_port) else {
        return Err(CtlError::refused(format!(
            "member {}: its record in the DCS names no address of PostgreSQL",
            member.name
        )));
    };
    context.console.print_line(format!("host={host} port={port}"));
    context.console.set_json_field("member", member.name.as_str());
    context.console.set_json_field("host", host);
    context.console.set_json_field("port", port);
    Ok(Outcome::Done)
}

fn select_member<'a>(view: &'a ClusterView, arguments: &DsnArguments) -> Option<&'a Member> {
    match &arguments.member {
        Some(name) => view.members.iter().find(|member| member.name.as_str() == name),
        None => arguments.role.unwrap_or(RoleFilter::Leader).members(view).first().copied(),
    }
}

//! Prints how to connect to a member. (CTL-063)

use crate::connection::Context;
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use hathi_rest::cluster::host_and_port;

/// `dsn`
#[derive(Clone, Debug, clap::Args)]
pub struct DsnArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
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
    let cluster =
        context.connect(&context.cluster_name(arguments.cluster_name.as_deref())?).await?;
    let groups = cluster.load_groups().await?;
    let members = selection::candidates(&groups, arguments.role, arguments.member.as_deref())?;
    let Some(member) = members.first() else {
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

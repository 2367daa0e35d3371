//! Prints how to connect to a member.

use crate::connection::{Cluster, Context};
use crate::model::cluster_health::vanished_names;
use crate::model::drivers::Driver;
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{Address, ClusterView, Member};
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
    /// Print a connection string with which this driver follows the primary
    #[arg(long, value_enum, conflicts_with_all = ["role", "member"])]
    driver: Option<Driver>,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &DsnArguments) -> Result<Outcome, CtlError> {
    if arguments.role.is_some() && arguments.member.is_some() {
        return Err(CtlError::refused("--role and --member are mutually exclusive options"));
    }
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let groups = cluster.load_groups().await?;
    if let Some(driver) = arguments.driver {
        return print_connection_string(context, &cluster, &groups.first().1, driver);
    }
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

/// Names the floating address if the leader has one, and otherwise all members.
fn print_connection_string(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    driver: Driver,
) -> Result<Outcome, CtlError> {
    if matches!(context.config.dcs, Some(hathi_config::DcsSection::Kubernetes(_))) {
        return Err(CtlError::refused(
            "--driver: the addresses of Pods change; connect to the Service of the primary instead",
        ));
    }
    let floating =
        view.leader_member().or(view.members.first()).and_then(|it| it.data.floating_address);
    let server = |member: &Member| {
        let (host, port) = host_and_port(member.data.conn_url.as_deref()?)?;
        Some(Address { host: floating.map_or(host, |it| it.to_string()), port }.to_string())
    };
    let mut servers = Vec::from_iter(view.members.iter().filter_map(server));
    servers.sort();
    servers.dedup();
    if servers.is_empty() {
        return Err(CtlError::refused("Can not find a suitable member"));
    }
    let (console, local) = (context.console, context.load_local_of(cluster));
    let mut options = local.iter().flat_map(|it| &it.postgresql.authentication.superuser.options);
    let authority = options.find(|(name, _)| *name == "sslrootcert").map(|(_, file)| file.expose());
    let text = driver.connection_string(None, &servers, authority);
    console.print_line(&text);
    console.set_json_field("dsn", text);
    driver.limitation(servers.len() > 1).iter().for_each(|line| console.print_notice(line));
    if authority.is_none() {
        console.print_notice(
            "The string verifies no certificate; if the servers have TLS, add your options for it.",
        );
    }
    for name in vanished_names(view).into_iter().filter(|_| floating.is_none()) {
        console.print_notice(format!("Warning: {name} is down, and may be missing from the string; run this again when it is back."));
    }
    Ok(Outcome::Done)
}

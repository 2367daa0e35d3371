//! Prints how to connect to a member.

use crate::connection::{Cluster, Context};
use crate::model::cluster_health::vanished_names;
use crate::model::drivers::{Driver, Target};
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{Address, ClusterView, Member};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_rest::cluster::host_and_port;
use std::collections::BTreeSet;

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
    /// Print a connection string with which this driver follows the primary, or with --role replica reads on a standby
    #[arg(long, value_enum, conflicts_with = "member")]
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
        return print_connection_string(
            context,
            &cluster,
            &groups.first().1,
            driver,
            arguments.role,
        );
    }
    let members = selection::candidates(&groups, arguments.role, arguments.member.as_deref())?;
    let Some(member) = members.first() else {
        return Err(CtlError::refused("Can not find a suitable member"));
    };
    let Some((host, port)) = member.data.conn_url.as_deref().and_then(host_and_port) else {
        return Err(CtlError::refused(format!(
            "member {}: its record in the store names no address of PostgreSQL",
            member.name
        )));
    };
    context.console.print_line(format!("host={host} port={port}"));
    context.console.set_json_field("member", member.name.as_str());
    context.console.set_json_field("host", host);
    context.console.set_json_field("port", port);
    print_balancers(context, &cluster, &groups.first().1);
    Ok(Outcome::Done)
}

/// Returns the servers for a client, and which of them it wants: the floating address, else the balancers, else the members.
fn servers(view: &ClusterView, target: Target) -> (Vec<String>, Target) {
    let is_for_writes = target == Target::Primary;
    let floating =
        view.leader_member().or(view.members.first()).and_then(|it| it.data.floating_address);
    let floating = floating.filter(|_| is_for_writes);
    let balancers = &ClusterSettings::stored(view).balancers;
    if floating.is_none() && !balancers.is_empty() {
        let address = |(host, port): (&String, &u16)| {
            Address { host: host.clone(), port: port + u16::from(!is_for_writes) }.to_string()
        };
        return (balancers.iter().map(address).collect(), Target::Any);
    }
    let server = |member: &Member| {
        let (host, port) = host_and_port(member.data.conn_url.as_deref()?)?;
        Some(Address { host: floating.map_or(host, |it| it.to_string()), port }.to_string())
    };
    (BTreeSet::from_iter(view.members.iter().filter_map(server)).into_iter().collect(), target)
}

/// Returns the file with which clients verify the servers.
fn authority(context: &Context<'_>, cluster: &Cluster) -> Option<String> {
    let options =
        context.load_local_of(cluster)?.postgresql.authentication.superuser.options.clone();
    options
        .into_iter()
        .find(|(name, _)| *name == "sslrootcert")
        .map(|(_, file)| file.expose().to_owned())
}

/// Prints the strings of the balancers beside the line that scripts read.
fn print_balancers(context: &Context<'_>, cluster: &Cluster, view: &ClusterView) {
    if ClusterSettings::stored(view).balancers.is_empty() {
        return;
    }
    let authority = authority(context, cluster);
    for (name, target) in [("writes", Target::Primary), ("reads", Target::Standby)] {
        let (servers, target) = servers(view, target);
        let text = Driver::Libpq.connection_string(target, None, &servers, authority.as_deref());
        context.console.print_notice(format!("For {name}: {text}"));
        context.console.set_json_field(name, text);
    }
}

fn print_connection_string(
    context: &Context<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    driver: Driver,
    role: Option<RoleFilter>,
) -> Result<Outcome, CtlError> {
    if matches!(context.config.dcs, Some(hathi_config::DcsSection::Kubernetes(_))) {
        return Err(CtlError::refused(
            "--driver: the addresses of Pods change; connect to the Service of the primary instead",
        ));
    }
    let (servers, target) = match role {
        None | Some(RoleFilter::Primary | RoleFilter::Leader) => servers(view, Target::Primary),
        Some(RoleFilter::Replica | RoleFilter::Standby) => servers(view, Target::Standby),
        Some(_) => return Err(CtlError::refused("--driver: the role must be primary or replica")),
    };
    if servers.is_empty() {
        return Err(CtlError::refused("Can not find a suitable member"));
    }
    let (console, authority) = (context.console, authority(context, cluster));
    let text = driver.connection_string(target, None, &servers, authority.as_deref());
    console.print_line(&text);
    console.set_json_field("dsn", text);
    driver.limitation(servers.len() > 1).iter().for_each(|line| console.print_notice(line));
    if authority.is_none() {
        console.print_notice(
            "The string verifies no certificate; if the servers have TLS, add your options for it.",
        );
    }
    let is_floating = target == Target::Primary
        && view.members.iter().any(|it| it.data.floating_address.is_some());
    for name in vanished_names(view).into_iter().filter(|_| target != Target::Any && !is_floating) {
        console.print_notice(format!("Warning: {name} is down, and may be missing from the string; run this again when it is back."));
    }
    Ok(Outcome::Done)
}

//! `hathi init --balancer`: runs the distribution's HAProxy or PgBouncer with the router on this machine, for a cluster
//! that runs. All refusals come before the first change.

pub mod cluster;
mod lookup_role;
mod services;

use super::systemd::{SYSTEM_UNITS, systemctl};
use super::{InitArgs, converge, database, join, questions};
use crate::cli::configuration_file;
use anyhow::{Context, bail, ensure};
use cluster::Cluster;
use hathi_config::Address;
use hathi_ctl::{Driver, Target};
use hathi_process::owner;
use hathi_route::configuration::Balancer;
use hathi_secret::NodeFile;
use lookup_role::LookupRole;
use serde_json::{Value, json};
use services::{Installation, Service};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;

const DEFAULT_PORT: u16 = 5000;
/// The time that a switchover gives the transactions in PgBouncer. All other clients wait meanwhile.
const PAUSE_SECONDS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Choice {
    Haproxy,
    Pgbouncer,
    None,
}

pub async fn run(args: &InitArgs, choice: Choice) -> anyhow::Result<()> {
    ensure!(
        owner::is_root() && Path::new("/run/systemd/system").is_dir() && args.file.is_none(),
        "--balancer needs root, systemd, and no --file; docs/clients.md#your-own-balancer shows how to run the router without them"
    );
    let balancer = match choice {
        Choice::Haproxy => Balancer::Haproxy,
        Choice::Pgbouncer => Balancer::Pgbouncer,
        Choice::None => return remove(args).await,
    };
    let program = services::Program::find(balancer)?;
    let (node, chain, file) = find_node(args).await?;
    let installation = Installation::of(&questions::parse_cluster(&node.cluster)?);
    let present = installation.address();
    let of_node = file.as_ref().and(node.document["postgresql"]["connect_address"].as_str());
    let (address, writes) = choose_address(args, present.as_ref(), of_node)?;
    let cluster = Cluster::ask(node, chain).await?;
    cluster.check_primary().await?;
    database::check(args, &cluster).await?;
    if balancer == Balancer::Haproxy {
        cluster.check_untrusted(writes.ip())?;
    }
    let services = installation.services(&program, &address, writes, &cluster)?;
    if let Some(file) = &file {
        // The other options count as they do without this one.
        converge::apply(args, file).await?;
    }

    let mut settings = json!({"balancers": {}});
    if let Some(present) = &present {
        settings["balancers"][&present.host] = Value::Null;
    }
    settings["balancers"][&address.host] = address.port.into();
    if balancer == Balancer::Pgbouncer {
        LookupRole::of(&cluster, &address.host).create(&cluster, &args.report).await?;
        if cluster.settings["router_pause_timeout"].is_null() {
            settings["router_pause_timeout"] = PAUSE_SECONDS.into();
        }
    }
    cluster.change(&args.report, settings).await?;
    installation.remove_all_but(&args.report, &services)?;
    install(args, &installation, &services, Some((0, program.user.gid)))?;
    if let Some(present) =
        present.filter(|it| balancer == Balancer::Haproxy || it.host != address.host)
    {
        LookupRole::of(&cluster, &present.host).remove(&cluster, &args.report).await?;
    }
    if !args.report.dry_run {
        cluster.await_balancer(&address).await.with_context(|| {
            format!(
                "the balancer is set up, but leads to no primary; read `journalctl -u '{}*'`",
                installation.prefix
            )
        })?;
    }
    let writes = print_strings(args, &installation, &address, &cluster);
    add_database(args, file.as_deref(), &cluster, &writes).await?;
    args.report.print_unchanged(&installation.directory);
    if balancer == Balancer::Pgbouncer && !program.keeps_prepared_statements {
        args.report.print_line(
            "This PgBouncer is older than 1.22, so a prepared statement ends with its transaction: set prepareThreshold=0 \
             for JDBC and statement_cache_size=0 for asyncpg, or install a newer one and run this again.",
        );
    }
    Ok(())
}

/// Follows `--database`. Without the `file` of a member, the application's string is that of this balancer.
async fn add_database(
    args: &InitArgs,
    file: Option<&Path>,
    cluster: &Cluster,
    writes: &str,
) -> anyhow::Result<()> {
    match file {
        Some(file) => database::run(args, file, None).await,
        None => {
            database::converge(args, &args.file_of(&cluster.node.cluster)?, cluster, writes).await
        }
    }
}

/// Returns the address for writes, as it is named and as it resolves, if this machine can listen there and on the next port.
fn choose_address(
    args: &InitArgs,
    present: Option<&Address>,
    of_node: Option<&str>,
) -> anyhow::Result<(Address, SocketAddr)> {
    let of_node = of_node.and_then(|it| Address::parse(it, None));
    let host = args.address.clone().or(of_node.or(present.cloned()).map(|it| it.host));
    let host = host.unwrap_or_else(|| configuration_file::LocalHost::detect().address);
    let port = args.balancer_port.or(present.map(|it| it.port)).unwrap_or(DEFAULT_PORT);
    let ip = questions::resolve("--address", &host)?;
    let host = if host.parse::<IpAddr>().is_ok() { ip.to_string() } else { host };
    let is_own = |port: &u16| {
        present.is_some_and(|it| it.host == host && [it.port, it.port + 1].contains(port))
    };
    for port in [port, port + 1].into_iter().filter(|port| !is_own(port)) {
        if let Err(why) = TcpListener::bind((ip, port)) {
            bail!(
                "the balancer cannot listen on port {port} of {host}: {why}; choose another --balancer-port or --address"
            );
        }
    }
    Ok((Address { host, port }, (ip, port).into()))
}

/// The cluster must learn of the removal, or the role and the address of this machine would stay.
async fn remove(args: &InitArgs) -> anyhow::Result<()> {
    ensure!(args.database.is_none(), "--database: remove the balancer without this option");
    let (node, chain, file) = find_node(args).await?;
    let installation = Installation::of(&questions::parse_cluster(&node.cluster)?);
    if let Some(file) = &file {
        converge::apply(args, file).await?;
    }
    if let Some(Address { host, .. }) = installation.address() {
        let cluster = Cluster::ask(node, chain).await?;
        LookupRole::of(&cluster, &host).remove(&cluster, &args.report).await?;
        cluster.change(&args.report, json!({"balancers": {host: null}})).await?;
    }
    installation.remove_all_but(&args.report, &[])?;
    args.report.print_unchanged(&installation.directory);
    Ok(())
}

/// Returns the file of this machine's member, or else that of the member of `--join`, with the chain of its certificate.
/// The last value is the path of the former.
async fn find_node(
    args: &InitArgs,
) -> anyhow::Result<(NodeFile, String, Option<std::path::PathBuf>)> {
    let file = args.file_of(&args.cluster()?)?;
    let is_member = converge::is_set_up(&file) && (args.cluster.is_some() || args.join.is_none());
    if is_member {
        let node = NodeFile::read(&file)?;
        let chain = owner::act_as_owner_of(&file, || node.chain().map_err(std::io::Error::other))?;
        return Ok((node, chain, Some(file)));
    }
    let is_for_node = args.others.is_some()
        || args.floating_address.is_some()
        || args.take_over.is_some()
        || args.backup.backup.is_some()
        || args.backup.from_backup.is_some()
        || args.citus_group.is_some();
    match &args.join {
        Some(Some(member)) if !is_for_node => {
            let (node, chain) = join::Invitation::fetch(member, args).await?.into_file()?;
            converge::check_cluster(args, &node.document, &file)?;
            Ok((node, chain, None))
        }
        _ => bail!(
            "--balancer needs a cluster that runs, and {} is no member's file; make the node without this option first, \
             or on an application's machine name a member with --join",
            file.display()
        ),
    }
}

/// Writes what differs, and starts the services, or makes them use it.
fn install(
    args: &InitArgs,
    installation: &Installation,
    services: &[Service],
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    let report = &args.report;
    let differs =
        |path: &Path, text: &str| std::fs::read_to_string(path).ok().as_deref() != Some(text);
    let is_outdated =
        |service: &Service| service.files.iter().any(|(path, text)| differs(path, text));
    let unit_file = |service: &Service| Path::new(SYSTEM_UNITS).join(&service.name);
    // Two services can share a file, so all are compared before the first is written.
    let changes = Vec::from_iter(
        services.iter().map(|it| (it, differs(&unit_file(it), &it.unit), is_outdated(it))),
    );
    if changes.iter().any(|(_, has_new_unit, has_new_files)| *has_new_unit || *has_new_files) {
        let what = format!("{}, and the units of the balancer.", installation.directory.display());
        report.change(super::WRITE, what, || {
            for service in services {
                for (path, text) in service.files.iter().filter(|(path, text)| differs(path, text))
                {
                    let mode = if *path == installation.authority() { 0o644 } else { 0o640 };
                    configuration_file::write_with_mode(path, text, true, owner, mode)?;
                }
                configuration_file::replace_public(&unit_file(service), &service.unit, None)?;
            }
            systemctl(&["daemon-reload"])
        })?;
    }
    let running = |service: &Service| systemctl(&["is-active", &service.name]).is_ok();
    // One of them may need the port that another had.
    for (service, ..) in changes.iter().filter(|(service, has_new_unit, has_new_files)| {
        (*has_new_unit || *has_new_files && !service.can_reload) && running(service)
    }) {
        report
            .change(("Stopped", "stop"), &service.name, || systemctl(&["stop", &service.name]))?;
    }
    for (service, _, has_new_files) in changes {
        if has_new_files && service.can_reload && running(service) {
            report.change(("Reloaded", "reload"), &service.name, || {
                systemctl(&["reload", &service.name])
            })?;
        }
        report.start_service(&service.name)?;
    }
    Ok(())
}

/// Returns the string for writes.
fn print_strings(
    args: &InitArgs,
    installation: &Installation,
    writes: &Address,
    cluster: &Cluster,
) -> String {
    let authority = installation.authority();
    let authority = cluster.has_tls().then(|| authority.to_string_lossy());
    let networks = Vec::from_iter(cluster.client_networks().map(|it| it.to_string()));
    let networks = if networks.is_empty() {
        String::new()
    } else {
        format!(", and from {}", networks.join(", "))
    };
    args.report
        .print_line(format!("\nThe balancer admits clients from {}{networks}.", writes.host));
    let [writes, _] = [("writes", writes.port), ("reads", writes.port + 1)].map(|(name, port)| {
        let server = [super::plan::with_port(&writes.host, port)];
        let text =
            Driver::Libpq.connection_string(Target::Any, None, &server, authority.as_deref());
        args.report.print_line(format!("For {name}: {text}"));
        args.report.set_json_field(name, text.as_str().into());
        text
    });
    writes
}

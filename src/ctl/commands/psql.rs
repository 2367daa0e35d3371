//! Replaces this process with psql, connected to a member.

use crate::connection::{Cluster, Context, MemberLogin};
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use crate::reports::roll_call;
use hathi_config::DcsSection;
use hathi_dcs::{MemberName, State};
use hathi_pgclient::conninfo::{ServerAddress, passfile};
use hathi_pgclient::session::ConnectTarget;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use std::io::{IsTerminal, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// `psql`
#[derive(Clone, Debug, clap::Args)]
pub struct PsqlArguments {
    /// Name of the cluster, not of the database [default: scope of the configuration]
    cluster_name: Option<String>,
    /// A member with this role [default: leader]
    #[arg(short = 'r', long, value_enum, conflicts_with = "member")]
    role: Option<RoleFilter>,
    /// Name of the member
    #[arg(short = 'm', long)]
    member: Option<String>,
    /// Name of the database user [default: on a member, the superuser of its file]
    #[arg(short = 'U', long)]
    username: Option<String>,
    /// Name of the database
    #[arg(short = 'd', long)]
    dbname: Option<String>,
    /// Run this command, and exit
    #[arg(short = 'c', long, value_name = "SQL")]
    command: Vec<String>,
    /// Further options of psql. Root runs it as postgres, so give a script on standard input
    #[arg(last = true, value_name = "OPTION")]
    options: Vec<std::ffi::OsString>,
}

/// Runs the command. It returns only after a failure.
pub async fn run(context: &Context<'_>, arguments: &PsqlArguments) -> Result<Outcome, CtlError> {
    if context.console.is_json() {
        return Err(CtlError::Usage("psql prints no JSON; use `query` for --json".into()));
    }
    // The embedded store has only one cluster, and psql itself takes a database here.
    if let Some(name) = arguments
        .cluster_name
        .as_ref()
        .filter(|it| context.config.scope.as_ref().is_some_and(|own| own != *it))
        && matches!(context.config.dcs, Some(DcsSection::Raft(_)))
    {
        return Err(CtlError::Usage(format!(
            "{name} is not this cluster; for a database, use -d {name}"
        )));
    }
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let login = MemberLogin::load(context, &cluster);
    let (member, mut server) = match &login {
        // This needs no store.
        Some(own) if arguments.member.as_deref() == Some(own.settings.name.as_str()) => {
            (own.settings.name.clone(), own.address.clone())
        }
        login => choose(context, &cluster, arguments, login.as_ref()).await?,
    };
    let program = login.as_ref().map(|it| it.settings.binary("psql")).filter(|it| it.exists());
    let mut psql = Command::new(program.unwrap_or("psql".into()));
    let variable = |name: &str| context.environment.get(name).filter(|it| !it.is_empty());
    let user = arguments.username.as_ref().or(variable("PGUSER")).map(String::as_str);
    let is_lent =
        login.as_ref().is_some_and(|it| it.is_for(user)) && variable("PGSERVICE").is_none();
    let mut defaults = vec![("PGCONNECT_TIMEOUT", "10".to_owned())];
    match login.as_ref().and_then(|it| it.target(&server)) {
        Some(target) if is_lent => {
            (server.host, server.port) = (target.host.clone(), target.port.to_string());
            lend(&mut psql, &target, &server)
                .map_err(|why| CtlError::refused(format!("a password file in memory: {why}")))?;
            defaults.push(("PGDATABASE", target.dbname));
        }
        // Another user verifies the server in the same way.
        Some(mut target) => defaults.extend(
            [("PGSSLMODE", "sslmode"), ("PGSSLROOTCERT", "sslrootcert")]
                .into_iter()
                .filter_map(|(name, key)| Some((name, target.login.options.remove(key)?))),
        ),
        None if is_lent => context.console.print_notice(format!(
            "{member} does not get the password of this machine's file, because no TLS verifies it; on {member} it would."
        )),
        None => {}
    }
    psql.envs(defaults.into_iter().filter(|(name, _)| variable(name).is_none()));
    psql.env_remove("PGHOSTADDR").args(["-h", &server.host, "-p", &server.port]);
    psql.args(arguments.username.iter().flat_map(|it| ["-U", it]));
    psql.args(arguments.dbname.iter().flat_map(|it| ["-d", it]));
    psql.args(arguments.command.iter().flat_map(|it| ["-c", it])).args(&arguments.options);
    if std::io::stdin().is_terminal() && arguments.command.is_empty() {
        context.console.print_notice(format!("Connecting to {member} of {}.", cluster.name));
    }
    let why = psql.exec();
    Err(CtlError::refused(format!("psql does not start: {why}; install PostgreSQL's client")))
}

/// Returns the member that the options ask for, and its server. Of several, that of this machine is preferred.
async fn choose(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &PsqlArguments,
    login: Option<&MemberLogin>,
) -> Result<(MemberName, ServerAddress), CtlError> {
    let groups = roll_call::read(context, &cluster.name, cluster.load_groups()).await?;
    let members = selection::candidates(&groups, arguments.role, arguments.member.as_deref())?;
    let servers = members
        .into_iter()
        .filter_map(|it| Some((it, ServerAddress::from_url(it.data.conn_url.as_deref()?)?)));
    // The record of another member may have outlived its machine.
    let best = servers.min_by_key(|(member, server)| {
        (member.data.state != Some(State::Running), !login.is_some_and(|it| it.is_own(server)))
    });
    best.map(|(member, server)| (member.name.clone(), server)).ok_or_else(|| {
        let role = arguments.role.unwrap_or(RoleFilter::Leader).name();
        let wanted = arguments.member.as_ref().map_or(role, |name| format!("member {name}"));
        CtlError::refused(format!("cluster {} has no {wanted} to connect to", cluster.name))
    })
}

/// Gives psql this login. The password is in a file in memory, whose line names the server: unlike `PGPASSWORD`, it does
/// not follow a `\connect` to another host.
fn lend(psql: &mut Command, target: &ConnectTarget, server: &ServerAddress) -> std::io::Result<()> {
    // libpq fails on a Unix socket if it has to bind the channel.
    let fails_on_socket = |key: &str| key == "channel_binding" && target.host.starts_with('/');
    let options = target
        .login
        .options
        .iter()
        .filter(|(key, _)| *key != "sslpassword" && !fails_on_socket(key));
    psql.envs(options.map(|(key, it)| (format!("PG{}", key.replace('_', "").to_uppercase()), it)));
    psql.envs(target.login.username.iter().map(|user| ("PGUSER", user)));
    let Some(lines) = passfile(server, &target.login) else { return Ok(()) };
    let mut file = std::fs::File::from(memfd_create("pgpass", MemfdFlags::empty())?);
    fchmod(&file, Mode::RUSR)?;
    file.write_all(lines.as_bytes())?;
    psql.env_remove("PGPASSWORD")
        .env("PGPASSFILE", format!("/proc/self/fd/{}", file.into_raw_fd()));
    Ok(())
}

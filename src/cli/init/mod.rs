//! `hathi init`: writes the configuration of one node of a new cluster, and prints the commands for the other nodes; or
//! that of a node that joins a running cluster. A node that exists already goes to `converge`.

mod backup;
mod citus;
mod converge;
mod floating_address;
mod join;
mod neighbours;
mod plan;
mod questions;
pub mod renew;
mod report;
pub mod set_floating_address;
mod take_over;

use super::configuration_file;
use super::demo::program;
use anyhow::{Context, bail, ensure};
use hathi_ctl::console::Console;
use hathi_ctl::node_files::DIRECTORY as SYSTEM_FILES;
use hathi_process::owner::{self, User};
use hathi_secret::{Authority, ClusterSecret, DEFAULT_DAYS};
use plan::{NodePlan, TlsFiles};
use report::{Report, WRITE};
use std::io::IsTerminal;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The directory of the units that an administrator has added or changed.
const SYSTEM_UNITS: &str = "/etc/systemd/system";
/// The directory in which the distributions' psql looks for sockets.
const SYSTEM_SOCKETS: &str = "/var/run/postgresql";
/// The content of `bootstrap.permit_file`, for an operator who finds it.
const PERMIT_TEXT: &str =
    "While this file exists, hathi may create a new cluster here. The agent removes it.\n";
/// What `ProtectSystem` and `ProtectHome` of `hathi@.service` make read-only.
const READ_ONLY_FOR_THE_SERVICE: [&str; 6] =
    ["/usr", "/boot", "/etc", "/home", "/root", "/run/user"];

#[derive(Clone, Debug, clap::Args)]
pub struct InitArgs {
    /// Name of the cluster [default: main]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Address at which the other nodes reach this one [default: that of the host name]
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Addresses of the other nodes; the list may include this one, so that it is the same on all
    #[arg(long, visible_alias = "nodes", value_name = "HOST,...")]
    others: Option<String>,
    /// raft (built in), etcd3, consul, zookeeper or redis [default: raft]
    #[arg(long)]
    store: Option<String>,
    /// Servers of a store that is not built in
    #[arg(long, value_name = "HOST:PORT,...")]
    store_hosts: Option<String>,
    /// Encrypt the REST API and PostgreSQL's connections, with certificates of the cluster's own authority [default: yes]
    #[arg(long, value_name = "yes|no")]
    tls: Option<String>,
    /// Networks from which clients may log in, besides the nodes
    #[arg(long, value_name = "IP/BITS,...")]
    clients: Option<String>,
    /// An unused IP address in the subnet of the nodes, which follows the primary; a node that joins must repeat the cluster's [default: none]
    #[arg(long, value_name = "ADDRESS|none")]
    floating_address: Option<String>,
    /// With three nodes or more: replace a dead primary without waiting for its lease; each commit then waits for one standby, or for two with five nodes [default: yes]
    #[arg(long, value_name = "yes|no")]
    fast_failover: Option<String>,
    /// Name of this node [default: its host name, or made of its address]
    #[arg(long)]
    name: Option<String>,
    /// Directory of PostgreSQL's programs [default: the newest version]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Directory below which the data will be [default: /var/lib/postgresql or /var/lib/pgsql for root, else the home directory]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// File to write [default: /etc/hathi/NAME.yml for root, else DIR/hathi-NAME.yml]
    #[arg(long)]
    file: Option<PathBuf>,
    /// Port of PostgreSQL on each node [default: 5432]
    #[arg(long, value_name = "PORT", value_parser = port())]
    postgres_port: Option<u16>,
    /// Port of the REST API on each node [default: 8008]
    #[arg(long, value_name = "PORT", value_parser = port())]
    api_port: Option<u16>,
    /// Port of the built-in store on each node [default: 2222]
    #[arg(long, value_name = "PORT", value_parser = port())]
    raft_port: Option<u16>,
    /// Join a running cluster through the REST API of this member, with the cluster's secret or a token from `hathi ctl dcs token`.
    /// Without a member: take part in the first start, with the first node's secret. Either is read from the terminal
    /// or the standard input
    #[arg(long, value_name = "MEMBER[:PORT]")]
    join: Option<Option<String>>,
    /// Read the secret, or at least 32 random characters, from this file; - for the standard input. The same command then
    /// sets up each of --nodes, in any order, and joins the cluster if that runs already
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// The content of that file.
    #[arg(skip)]
    secret: Option<hathi_config::Secret>,
    /// Group of this node in a Citus formation: 0 for the coordinator; a worker also names a running member with --join
    #[arg(long, value_name = "N", conflicts_with = "witness")]
    citus_group: Option<hathi_dcs::CitusGroup>,
    /// Join as a witness, which votes in the built-in store and needs no PostgreSQL
    #[arg(long)]
    witness: bool,
    /// Take over the PostgreSQL that runs on --postgres-port, or in this data directory, and restart it once [default: ask;
    /// with --yes, only a standby of the cluster that this node joins]
    #[arg(long, value_name = "DATA_DIR|no", conflicts_with = "witness")]
    take_over: Option<Option<PathBuf>>,
    /// Perform one step of a take-over, for the command itself
    #[arg(long, hide = true)]
    take_over_step: bool,
    /// Enable and start the service hathi@NAME, and with a floating address hathi-route@NAME
    #[arg(long)]
    start: bool,
    /// Take the defaults instead of asking
    #[arg(short, long)]
    yes: bool,
    /// Do the work on a repository, for the command itself
    #[arg(long, hide = true)]
    pub backup_step: Option<String>,
    #[command(flatten)]
    pub report: Report,
    #[command(flatten)]
    backup: backup::BackupArgs,
}

impl InitArgs {
    fn postgres_port(&self) -> u16 {
        self.postgres_port.unwrap_or(plan::POSTGRES_PORT)
    }

    fn api_port(&self) -> u16 {
        self.api_port.unwrap_or(plan::API_PORT)
    }

    fn raft_port(&self) -> u16 {
        self.raft_port.unwrap_or(plan::RAFT_PORT)
    }

    fn cluster(&self) -> anyhow::Result<String> {
        questions::parse_cluster(self.cluster.as_deref().unwrap_or("main"))
    }

    /// Returns the options with the content of `--secret-file`.
    fn with_secret(&self) -> anyhow::Result<Self> {
        let read = |file: &PathBuf| {
            let secret = hathi_config::Secret::from_file(owner::read_argument(file));
            secret.with_context(|| format!("--secret-file: {}", file.display()))
        };
        let secret = self.secret_file.as_ref().map(read).transpose()?;
        Ok(Self { secret, yes: self.yes || self.report.json, ..self.clone() })
    }

    fn is_token(&self) -> bool {
        matches!(self.join, Some(Some(_)))
            && self.secret.as_ref().is_some_and(|it| it.expose().starts_with("token:"))
    }

    fn secret_of(&self, cluster: &str) -> anyhow::Result<Option<ClusterSecret>> {
        self.secret
            .as_ref()
            .map(|it| ClusterSecret::from_vault(it.expose(), cluster))
            .transpose()
            .context("--secret-file")
    }

    /// Returns the place of the node's file.
    fn file_of(&self, cluster: &str) -> anyhow::Result<PathBuf> {
        Ok(match &self.file {
            Some(file) => std::path::absolute(file).context("--file")?,
            None if owner::is_root() && !(self.witness && self.directory.is_some()) => {
                Path::new(SYSTEM_FILES).join(format!("{cluster}.yml"))
            }
            None => directory(self, None)?.join(format!("hathi-{cluster}.yml")),
        })
    }
}

fn port() -> impl clap::builder::TypedValueParser<Value = u16> {
    clap::value_parser!(u16).range(1..)
}

/// Asks, checks, and only then writes the file.
///
/// # Errors
/// One line for the operator. Nothing was written, unless the line says so.
pub fn run(args: &InitArgs) -> anyhow::Result<()> {
    if args.take_over_step {
        return take_over::owner::serve();
    } else if let Some(step) = &args.backup_step {
        return backup::serve(step);
    } else if args.backup.data_only {
        return backup::restore_data(args);
    }
    citus::check_options(args)?;
    let args = &args.with_secret()?;
    let runtime = crate::cli::runtime().context("the runtime cannot be started")?;
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            // Dropping a question gives the terminal its echo back.
            Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted; nothing was written"),
            result = async { initialize(&backup::complete(args).await?).await } => result,
        }
    });
    // A thread may still wait for an answer.
    runtime.shutdown_background();
    result
}

async fn initialize(args: &InitArgs) -> anyhow::Result<()> {
    ensure!(
        !args.start || can_start(args),
        "--start needs root, systemd, the package's hathi@.service, no --file, and a --directory outside of /home, /usr and /etc; leave it out, and start the agent yourself"
    );
    let file = args.file_of(&args.cluster()?)?;
    let is_named = args.cluster.is_some() || args.file.is_some();
    let invitation = match &args.join {
        _ if is_named && converge::is_set_up(&file) => return converge::run(args, &file).await,
        Some(Some(member)) => Some(join::Invitation::fetch(member, args).await?),
        _ if args.yes && converge::is_set_up(&file) => return converge::run(args, &file).await,
        _ => join::Invitation::find(args).await?,
    };
    if let Some(invitation) = &invitation {
        let file = args.file_of(&invitation.cluster)?;
        if converge::is_set_up(&file) {
            let secret = hathi_config::Secret::new(invitation.secret.text(&invitation.cluster));
            return converge::run(&InitArgs { secret: Some(secret), ..args.clone() }, &file).await;
        }
        ensure!(
            args.backup.from_backup.is_none() || invitation.is_lost_group,
            "--from-backup: the store has this group already, or it had no part in the restored formation; leave the option out"
        );
        converge::check_cluster(args, &invitation.document, &file)?;
        if args.clients.is_some() || args.fast_failover.is_some() {
            args.report.print_line("The cluster runs already, and keeps its settings for --clients and --fast-failover.");
        }
    }
    create_node(args, invitation).await
}

async fn create_node(args: &InitArgs, invitation: Option<join::Invitation>) -> anyhow::Result<()> {
    let args =
        &invitation.as_ref().map_or_else(|| args.clone(), |invitation| invitation.complete(args));
    if args.witness {
        let invitation = invitation
            .context("--witness: start the other nodes first, and name one of them with --join")?;
        return invitation.write_witness(args).await;
    }
    let user = program::run_as()?;
    let is_restored = args.backup.from_backup.is_some();
    let candidate = if is_restored || args.citus_group.is_some() {
        None
    } else {
        take_over::find(args, user.as_ref()).await?
    };
    ensure!(
        candidate.is_none() || args.backup.backup.is_none(),
        "--backup: take the server over without it, and then run `hathi ctl backup --repository`"
    );
    let args =
        &candidate.as_ref().map_or_else(|| args.clone(), |candidate| candidate.complete(args));
    let (postgres_port, api_port, raft_port) =
        (args.postgres_port(), args.api_port(), args.raft_port());
    ensure!(
        postgres_port != api_port && api_port != raft_port && raft_port != postgres_port,
        "--postgres-port, --api-port and --raft-port must differ"
    );
    let directory = directory(args, user.as_ref())?;
    let mut plan = match &invitation {
        Some(invitation) => invitation.plan(args, directory).await?,
        None => questions::plan(args, directory, candidate.as_ref().map(|it| &it.server)).await?,
    };
    citus::check_plan(&plan)?;
    // A server that is taken over or restored must not wait for a majority, so its store begins with one member.
    let has_data = is_restored || candidate.is_some() && invitation.is_none();
    let joining_later = has_data.then(|| std::mem::take(&mut plan.others));
    let file = args.file_of(&plan.cluster)?;
    args.report.set_json_field("file", file.to_string_lossy().into());
    // New passwords would not fit old data, and an old file may have the only copy of its passwords.
    let data = [plan.path(""), plan.path(".raft")];
    let tls = plan.has_tls.then(|| TlsFiles::beside(&file));
    let companions = companion_files(&plan, &file);
    let earlier_secret = match &candidate {
        Some(candidate) => candidate.earlier_secret(&plan, &file)?,
        None => {
            check_absent([&file, &data[0], &data[1]].into_iter().chain(&companions))?;
            None
        }
    };
    let given = match &invitation {
        Some(invitation) => Some(invitation.secret.clone()),
        None => args.secret_of(&plan.cluster)?,
    };
    let secret = match (given, &args.join) {
        (Some(secret), _) => secret,
        (None, Some(_)) => {
            ClusterSecret::parse(&questions::secret("Secret of the cluster").await?, &plan.cluster)?
        }
        (None, None) => earlier_secret.map_or_else(ClusterSecret::generate, Ok)?,
    };
    // Nodes with loopback addresses are on one machine, and their sockets would have one name.
    let shares_machine =
        questions::resolve("--address", &plan.address)?.is_loopback() && !plan.others.is_empty();
    let sockets = Some(Path::new(SYSTEM_SOCKETS))
        .filter(|sockets| user.is_some() && !shares_machine && sockets.is_dir());
    let mut text = plan.configuration(&secret, sockets.unwrap_or(&plan.directory), tls.as_ref());
    if let Some(invitation) = &invitation {
        text = invitation.configuration(&text, tls.as_ref())?;
    }
    neighbours::check(&take_over::parse(&text)?, &file)?;
    check_reachable(&file, user.as_ref())?;
    if let Some(candidate) = &candidate {
        let text = candidate.take_over(&plan, &secret, &file, &text).await?;
        return finish(&plan, &secret, &file, user.as_ref(), &text, joining_later.as_deref());
    }
    if invitation.is_some() && plan.has_tls {
        let mut document = take_over::parse(&text)?;
        take_over::settings::check_tls_files(&document)?;
        if let Some(missing) = take_over::settings::replace_missing_certificate(&mut document) {
            text = take_over::render(&text, &document);
            Console::default().print_notice(format!(
                "warning: the member's PostgreSQL has the certificate {missing:?}, which is not here, so this one gets a \
                 certificate of the cluster's authority; if clients verify it, install yours, and set ssl_cert_file and ssl_key_file"
            ));
        }
    }
    let owner = user.as_ref().map(|user| (user.uid, user.gid));
    validate(&plan, &secret, &file, &text, owner)?;
    if args.report.dry_run {
        return finish(&plan, &secret, &file, user.as_ref(), &text, None);
    }
    let may_create = is_restored || invitation.as_ref().is_none_or(|it| it.is_new_group);
    let mut text =
        backup::prepare(&plan, text, args.join.is_some() && !(may_create && invitation.is_some()))
            .await?;
    text.extend(
        args.backup.from_backup.iter().map(|it| format!("{}{it:?}\n", converge::RESTORED_LINE)),
    );
    let written = write_companion_files(&plan, &secret, &file, &text, owner)
        .and_then(|()| configuration_file::write(&file, &text, false, owner))
        .and_then(|()| {
            let is_alone =
                plan.store == plan::EMBEDDED && plan.others.is_empty() && invitation.is_none();
            let prepared =
                if is_alone { hathi_stores::prepare_first_member(&data[1], owner) } else { Ok(()) };
            // A node that joins a running cluster never creates one.
            let permit = || match invitation {
                Some(_) if !may_create => Ok(()),
                _ => configuration_file::write(&plan.permit_file(), PERMIT_TEXT, true, owner),
            };
            (prepared.with_context(|| data[1].display().to_string()))
                .and_then(|()| permit())
                .inspect_err(|_| configuration_file::remove(&file))
        });
    written.inspect_err(|_| companions.iter().for_each(|path| configuration_file::remove(path)))?;
    if args.file.is_none() && user.is_some() {
        require_mounts(&plan, &data);
    }
    finish(&plan, &secret, &file, user.as_ref(), &text, joining_later.as_deref())
}

fn check_absent<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> anyhow::Result<()> {
    match paths.into_iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => bail!(
            "{}: exists already; move it away, or for another cluster choose another name",
            path.display()
        ),
        None => Ok(()),
    }
}

/// Makes the service wait for the volume of its data, unless the unit names that directory already.
fn require_mounts(plan: &NodePlan<'_>, data: &[PathBuf]) {
    let units = Path::new(SYSTEM_UNITS);
    if !units.is_dir() || plan.directory == program::system_data(Path::new("/")) {
        return;
    }
    let folder = units.join(format!("hathi@{}.service.d", plan.cluster));
    let file = folder.join("mounts.conf");
    let written =
        std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&file, mounts_drop_in(data)));
    if let Err(why) = written {
        let file = file.display();
        plan.args.report.print_line(format!(
            "{file}: {why}; add RequiresMountsFor for the data directory to the service yourself"
        ));
    }
    // systemd loads an instance when it is first used. This is for one that it knows already.
    let _ = systemctl(&["daemon-reload"]);
}

fn mounts_drop_in(directories: &[PathBuf]) -> String {
    let line = |path: &PathBuf| {
        format!("RequiresMountsFor=\"{}\"\n", path.to_string_lossy().replace('%', "%%"))
    };
    format!(
        "# Written by `hathi init`.\n[Unit]\n{}",
        directories.iter().map(line).collect::<String>()
    )
}

/// Lists the files that belong beside the node's file: its certificates, and that of its router.
fn companion_files(plan: &NodePlan<'_>, file: &Path) -> Vec<PathBuf> {
    let tls = plan.has_tls.then(|| TlsFiles::beside(file));
    let router = plan.floating_address.map(|_| floating_address::router_file(file));
    tls.into_iter().flat_map(|tls| [tls.node, tls.authority]).chain(router).collect()
}

/// Writes the [`companion_files`] of `file`, whose content will be `text`. After a failure the caller removes them.
fn write_companion_files(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    file: &Path,
    text: &str,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    let context = "nothing was written";
    if plan.has_tls {
        write_certificates(plan, secret, &TlsFiles::beside(file), owner).context(context)?;
    }
    if let Some(address) = plan.floating_address {
        let agent = floating_address::Agent::of(&take_over::parse(text)?);
        agent.write_router_file(file, address).context(context)?;
    }
    Ok(())
}

fn write_certificates(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    files: &TlsFiles,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    let authority = Authority::derive(secret, &plan.cluster)?;
    configuration_file::write_with_mode(
        &files.authority,
        &authority.certificate()?,
        true,
        owner,
        0o644,
    )?;
    configuration_file::write(
        &files.node,
        &authority.issue(&plan.certificate_hosts(), DEFAULT_DAYS, &plan.chain)?,
        true,
        owner,
    )
}

/// Returns the parent of the data directory.
fn directory(args: &InitArgs, user: Option<&User>) -> anyhow::Result<PathBuf> {
    let default = || user.map(|_| program::system_data(Path::new("/"))).or_else(std::env::home_dir);
    let directory = args.directory.clone().or_else(default).unwrap_or_default();
    ensure!(
        directory.is_dir(),
        "{}: no such directory; create it, or name another one with --directory",
        directory.display()
    );
    std::path::absolute(directory).context("--directory")
}

/// True if systemd can run the agent with the file that will be written.
fn can_start(args: &InitArgs) -> bool {
    let directory = args.directory.as_ref().and_then(|path| path.canonicalize().ok());
    let is_below = |prefix: &&str| directory.as_ref().is_some_and(|path| path.starts_with(prefix));
    args.file.is_none()
        && !(args.witness && args.directory.is_some())
        && !READ_ONLY_FOR_THE_SERVICE.iter().any(is_below)
        && has_unit(if args.witness { "hathi-witness@.service" } else { "hathi@.service" })
}

/// True if this process is root's, and systemd runs and knows the unit.
fn has_unit(unit: &str) -> bool {
    rustix::process::geteuid().is_root()
        && Path::new("/run/systemd/system").is_dir()
        && systemctl(&["cat", unit]).is_ok()
}

fn systemctl(words: &[&str]) -> anyhow::Result<()> {
    ensure_success(&Command::new("systemctl").args(words).output().context("systemctl")?)
}

/// Checks a new node's files in a temporary directory, together with the operator's file.
fn validate(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    file: &Path,
    text: &str,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    validate_copy(file, owner, |copy| {
        let [real, copied] = [file, copy].map(TlsFiles::beside);
        let moved = |text: &str, from: &Path, to: &Path| {
            text.replace(&*from.to_string_lossy(), &to.to_string_lossy())
        };
        let text =
            moved(&moved(text, &real.node, &copied.node), &real.authority, &copied.authority);
        write_companion_files(plan, secret, copy, &text, owner).map(|()| text)
    })
}

/// `prepare` gets the place of the copy, and returns its text.
fn validate_copy(
    file: &Path,
    owner: Option<(u32, u32)>,
    prepare: impl FnOnce(&Path) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let parent = file.ancestors().skip(1).find(|it| it.exists()).unwrap_or(file);
    let may_write = rustix::fs::access(parent, rustix::fs::Access::WRITE_OK).is_ok();
    ensure!(
        may_write,
        "this user may not write to {}; name a file in another directory",
        parent.display()
    );
    // Root's TMPDIR may be closed to the agent's user.
    let directory = tempfile::tempdir_in("/tmp").or_else(|_| tempfile::tempdir())?;
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o711))?;
    let (copy, link) = (directory.path().join("new.yml"), directory.path().join("new.local.yml"));
    configuration_file::write(&copy, &prepare(&copy)?, false, owner)?;
    let local = hathi_config::local_file(file);
    local.iter().try_for_each(|local| std::os::unix::fs::symlink(local, &link))?;
    validate_file(&copy, &[]).map_err(|why| {
        let why = why
            .to_string()
            .replace(&*link.to_string_lossy(), &local.unwrap_or_default().to_string_lossy());
        // The operator has not seen the text, so its line number is dropped. The message still names the key.
        let located =
            why.strip_prefix(&*copy.to_string_lossy()).and_then(|rest| rest.split_once(": "));
        anyhow::anyhow!(
            "nothing was written: {}",
            located.map_or(why.as_str(), |(_, problem)| problem)
        )
    })
}

/// Runs `validate-config`, which becomes the owner of the file. The service will not have the operator's variables.
fn validate_file(file: &Path, options: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    let is_kept = |name: &str| name == "LANG" || !owner::is_root() && !name.starts_with("PATRONI_");
    command.env_clear().env("PATH", take_over::owner::SERVICE_PATH);
    command.envs(super::environment().into_iter().filter(|(name, _)| is_kept(name)));
    command.arg("validate-config").args(options).arg(file).current_dir("/");
    ensure_success(&command.output().context("validate-config")?)
}

/// Checks that the user of the agent may enter the directories of the file that exist already.
fn check_reachable(file: &Path, user: Option<&User>) -> anyhow::Result<()> {
    let (Some(name), Some(directory)) =
        (user.map(|user| &user.name), file.ancestors().skip(1).find(|path| path.exists()))
    else {
        return Ok(());
    };
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "test -x \"$0\""]).arg(directory).current_dir("/");
    ensure!(
        program::become_user(&mut command, user).status().context("/bin/sh")?.success(),
        "nothing was written: the agent's user {name} may not enter {}; allow that, or name another place with --file",
        directory.display()
    );
    Ok(())
}

/// Fails with the first problem that a failed program named.
fn ensure_success(output: &Output) -> anyhow::Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let problem = stderr.lines().find(|line| !line.starts_with("warning: "));
    ensure!(
        output.status.success(),
        problem.map_or_else(
            || output.status.to_string(),
            |it| hathi_ctl::console::escape_controls(it).into_owned()
        )
    );
    Ok(())
}

/// Prints the next steps, and starts the service. `text` is what `path` contains. `joining_later`: the other nodes, if
/// this one has taken over a primary.
fn finish(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    path: &Path,
    user: Option<&User>,
    text: &str,
    joining_later: Option<&[String]>,
) -> anyhow::Result<()> {
    let (report, file) = (&plan.args.report, hathi_ctl::console::shell_word(path.display()));
    report.change(
        WRITE,
        format!("{file}, with the passwords. PostgreSQL: {}", plan.bin_dir.display()),
        || Ok(()),
    )?;
    if !report.dry_run {
        print_next_steps(plan, secret, path, user, &take_over::parse(text)?, joining_later);
    } else if plan.args.backup.backup.is_some() || plan.args.backup.from_backup.is_some() {
        report.print_line("The repository was not tried, because that writes to it.");
    }
    if plan.starts_service {
        report.start_service(&format!("hathi@{}", plan.cluster))?;
        if plan.floating_address.is_some() {
            report.start_service(&floating_address::router_unit(path))?;
        }
    }
    Ok(())
}

fn print_next_steps(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    path: &Path,
    user: Option<&User>,
    document: &serde_json::Value,
    joining_later: Option<&[String]>,
) {
    let (report, console) = (&plan.args.report, Console::default());
    let tls = TlsFiles::beside(path);
    let authority = &tls.authority;
    let file = path.to_string_lossy();
    let file = shell_words::quote(&file);
    if plan.has_tls {
        report.print_line(format!(
            "Clients and balancers verify each node with {}. The certificate is valid for five years; \
             `hathi renew-certificate {file}` replaces it.",
            authority.display()
        ));
    }
    if plan.store != plan::EMBEDDED && !matches!(plan.args.join, Some(Some(_))) {
        console.print_notice(format!(
            "warning: add a login and TLS for {} to {} on each node",
            plan.store,
            path.with_extension("local.yml").display()
        ));
    }
    if plan.store == plan::EMBEDDED && plan.others.len() == 1 {
        console.print_notice(format!(
            "warning: with two voters the built-in store stops when either one fails; when both run, add a third \
             machine, with or without --witness: hathi init --join {}",
            plan::with_port(&plan.address, plan.args.api_port())
        ));
    }
    if plan.others.len() == 1 {
        report.print_line(
            "With two members each commit waits for the standby, but not while that is away: the primary then has the only \
             copy of new commits, and is not replaced if it fails. A third member with data closes that gap.",
        );
    }
    if !plan.starts_service {
        let start = match user {
            Some(_) if can_start(plan.args) => {
                format!("systemctl enable --now --no-block hathi@{}", plan.cluster)
            }
            Some(user) => format!("runuser -u {} -- hathi {file}", user.name),
            None => format!("hathi {file}"),
        };
        report.print_line(format!("\nStart this node:\n  {start}"));
        if plan.floating_address.is_some() {
            floating_address::print_start_command(report, path, can_start(plan.args));
        }
    }
    if plan.others.is_empty() && joining_later.is_none_or(<[_]>::is_empty) {
        report.print_line(format!("\nTo add a node later, run there:\n  {}", plan.join_command()));
    }
    let others = joining_later.unwrap_or(&plan.others);
    if plan.args.join.is_none()
        && (plan.args.secret.is_none() || joining_later.is_some())
        && !others.is_empty()
    {
        let as_root = if user.is_some() { ", as root" } else { "" };
        for other in others {
            let command = match joining_later {
                Some(_) => format!("{} --yes --address {other}", plan.join_command()),
                None => plan.command_for(other),
            };
            report.print_line(format!("\nOn {other}{as_root}:\n  {command}"));
        }
        // Other output may end in a log.
        report.print_line(if std::io::stdout().is_terminal() && !report.json {
            format!("\nThat command asks for this secret:\n  {}", secret.text(&plan.cluster))
        } else {
            format!("\nThat command reads a secret, which this one prints:\n  sed -n 's/^# secret: //p' {file}")
        });
    }
    report.print_line(format!("\nWhen all nodes run:\n  hathi ctl -c {file} list"));
    if plan.args.citus_group.is_some() {
        return report.print_line("\nApplications connect to the database citus of group 0; docs/citus.md goes on with the workers.");
    }
    // A server that was taken over has another superuser, and may have kept its certificate.
    let superuser = &document["postgresql"]["authentication"]["superuser"];
    let is_verified = plan.has_tls && superuser["sslmode"] != "require";
    let name = superuser["username"].as_str().unwrap_or("postgres");
    let later = joining_later.unwrap_or_default();
    let uri = plan.connection_string(name, is_verified.then_some(&tls), later);
    report.print_line(format!(
        "\nThis connects to the primary; the password is that of the superuser in {file}:\n  psql {}",
        shell_words::quote(&uri)
    ));
    if plan.clients.is_empty() && plan.args.join.is_none() && joining_later.is_none() {
        report.print_line(format!(
            "\nOnly the nodes may log in so far. To admit applications, add their network to postgresql.pg_hba:\n  hathi ctl -c {file} edit-config"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_wait_for_their_volumes() {
        let text = mounts_drop_in(&["/srv/my pg/100%".into()]);
        assert!(text.ends_with("[Unit]\nRequiresMountsFor=\"/srv/my pg/100%%\"\n"), "{text}");
        for unit in [
            include_str!("../../../docker/systemd/hathi.service"),
            include_str!("../../../docker/systemd/hathi@.service"),
        ] {
            let (section, _) = unit.split_once("[Service]").unwrap();
            assert!(section.contains("\nRequiresMountsFor=/var/lib/postgresql"), "{section}");
        }
    }
}

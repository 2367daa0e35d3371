//! `hathi init`: writes the configuration of one node of a new cluster, and prints the commands for the other nodes; or
//! that of a node that joins a running cluster. A node that exists already goes to `converge`.

mod adopt;
mod args;
mod backup;
mod balancer;
mod citus;
mod converge;
mod database;
mod files;
mod floating_address;
mod join;
mod neighbours;
mod next_steps;
mod plan;
mod questions;
mod rebuild;
pub mod renew;
mod report;
pub mod set_floating_address;
mod sizing;
mod systemd;
mod validation;

use super::{configuration_file, installation};
use anyhow::{Context, bail, ensure};
pub use args::InitArgs;
use args::directory;
use files::{check_absent, companion_files, write_companion_files};
use hathi_ctl::console::Console;
use hathi_ctl::node_files::DIRECTORY as SYSTEM_FILES;
use hathi_process::owner::User;
use hathi_secret::ClusterSecret;
use next_steps::print_next_steps;
use plan::{NodePlan, TlsFiles};
use report::{Report, WRITE};
use std::path::Path;
use std::process::Output;
use systemd::{can_start, require_mounts};
use validation::{check_reachable, validate};

/// The directory in which the distributions' psql looks for sockets.
const SYSTEM_SOCKETS: &str = "/var/run/postgresql";
/// The content of `bootstrap.permit_file`, for an operator who finds it.
const PERMIT_TEXT: &str =
    "While this file exists, hathi may create a new cluster here. The agent removes it.\n";

/// Asks, checks, and only then writes the file.
///
/// # Errors
/// One line for the operator. Nothing was written, unless the line says so.
pub fn run(args: &InitArgs) -> anyhow::Result<()> {
    if args.take_over_step {
        return adopt::owner::serve();
    } else if let Some(step) = &args.backup_step {
        return backup::serve(step);
    } else if args.backup.data_only {
        return backup::restore_data(args);
    }
    citus::check_options(args)?;
    database::check_option(args)?;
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
    if let Some(choice) = args.balancer {
        return balancer::run(args, choice).await;
    }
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
    let user = installation::run_as()?;
    let is_restored = args.backup.from_backup.is_some();
    let candidate = if is_restored || args.citus_group.is_some() {
        None
    } else {
        adopt::find(args, user.as_ref()).await?
    };
    ensure!(
        candidate.is_none() || args.backup.backup.is_none(),
        "--backup: take the server over without it, and then run `hathi ctl backup --repository`"
    );
    ensure!(
        candidate.is_none() || args.database.is_none(),
        "--database: take the server over without it, and then run `hathi init --yes --database NAME`"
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
    neighbours::check(&adopt::parse(&text)?, &file)?;
    check_reachable(&file, user.as_ref())?;
    if let Some(candidate) = &candidate {
        let text = candidate.adopt(&plan, &secret, &file, &text).await?;
        return finish(&plan, &secret, &file, user.as_ref(), &text, joining_later.as_deref()).await;
    }
    if invitation.is_some() && plan.has_tls {
        let mut document = adopt::parse(&text)?;
        adopt::settings::check_tls_files(&document)?;
        if let Some(missing) = adopt::settings::replace_missing_certificate(&mut document) {
            text = adopt::render(&text, &document);
            Console::default().print_notice(format!(
                "warning: the member's PostgreSQL has the certificate {missing:?}, which is not here, so this one gets a \
                 certificate of the cluster's authority; if clients verify it, install yours, and set ssl_cert_file and ssl_key_file"
            ));
        }
    }
    (text, plan.sizes) = sizing::fit(args, &file, &text, true).unwrap_or((text, String::new()));
    let owner = user.as_ref().map(|user| (user.uid, user.gid));
    validate(&plan, &secret, &file, &text, owner)?;
    if args.report.dry_run {
        return finish(&plan, &secret, &file, user.as_ref(), &text, None).await;
    }
    let may_create = is_restored || invitation.as_ref().is_none_or(|it| it.is_new_group);
    let is_joining = args.join.is_some() && !(may_create && invitation.is_some());
    let (mut text, original) = backup::prepare(&plan, text, is_joining).await?;
    if let Some(original) = original {
        for line in rebuild::resume(&mut plan, original, &secret, &file, &adopt::parse(&text)?) {
            args.report.print_line(format!("warning: {line}"));
        }
    }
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
    finish(&plan, &secret, &file, user.as_ref(), &text, joining_later.as_deref()).await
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
async fn finish(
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
    plan.sizes.lines().for_each(|line| report.print_line(line));
    if !report.dry_run {
        print_next_steps(plan, secret, path, user, &adopt::parse(text)?, joining_later);
    } else if plan.args.backup.backup.is_some() || plan.args.backup.from_backup.is_some() {
        report.print_line("The repository was not tried, because that writes to it.");
    }
    if plan.starts_service {
        report.start_service(&format!("hathi@{}", plan.cluster))?;
        if plan.floating_address.is_some() {
            report.start_service(&floating_address::router_unit(path))?;
        }
    }
    if let Some(name) = plan.args.database.as_ref().filter(|_| report.dry_run) {
        report.print_line(format!("Would create the database {name}, unless it exists."));
        return Ok(());
    }
    database::run(plan.args, path, Some(plan)).await
}

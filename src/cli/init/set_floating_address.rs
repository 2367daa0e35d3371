//! `hathi set-floating-address`: gives this node of an existing cluster a floating address, or takes it away.
//!
//! ```text
//!  root:                  subnet, probe ─► router's file ─┐         ┌─► router's service
//!  the file's owner:  Check ─┘   └─ IsKnown               └─► Change ┘
//! ```
//! Root does not open the node's file. For each [`Step`] it runs this command again, which then becomes the owner of that
//! file, as every other command does. Root writes what that process reports only into the router's file, as quoted text.

use super::floating_address::{self, ALL_ADDRESSES, Agent, KEY};
use super::questions::NONE;
use super::renew::{self, RenewArgs};
use super::systemd::{has_unit, systemctl};
use super::{Report, SYSTEM_FILES, WRITE, adopt, neighbours};
use crate::cli::environment;
use anyhow::{Context, bail, ensure};
use hathi_config::{Listen, Local};
use hathi_dcs::Deadline;
use hathi_process::owner;
use hathi_rest::client::{ClientSettings, HttpClient, endpoint};
use hathi_secret::{Authority, DEFAULT_DAYS, NodeFile, Replacement};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Time limit in milliseconds for the answer of this node's agent.
const ANSWER_LIMIT_MS: u64 = 10_000;

#[derive(Debug, clap::Args)]
pub struct SetFloatingAddressArgs {
    /// The file of this node
    #[arg(value_name = "FILE")]
    pub config: PathBuf,
    /// An unused IP address in the subnet of the nodes, or none
    #[arg(value_name = "ADDRESS|none")]
    address: String,
    /// Enable and start the service hathi-route@NAME
    #[arg(long)]
    start: bool,
    /// Perform one step as the owner of the file, for the command itself
    #[arg(long, hide = true)]
    pub step: Option<Step>,
    #[command(flatten)]
    pub report: Report,
}

/// What the owner of the node's file does.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Step {
    /// Changes nothing, and fails if the change would. Prints what the router has to know.
    Check,
    /// Succeeds if this node or another member has the address in its configuration.
    IsKnown,
    /// Changes the file and the certificate, and asks the agent to reload.
    Change,
}

/// Checks, and only then changes the files and the service.
///
/// # Errors
/// One line for the operator. Nothing was changed, unless the line says so.
pub fn run(args: &SetFloatingAddressArgs) -> anyhow::Result<()> {
    let address = floating_address::parse(&args.address)?;
    let file = std::path::absolute(&args.config).context("FILE")?;
    if let Some(step) = args.step {
        return perform(&args.report, step, &file, address);
    }
    let runtime = crate::cli::runtime().context("the runtime cannot be started")?;
    runtime.block_on(apply(&args.report, &file, address, args.start))?;
    args.report.print_unchanged(&file);
    Ok(())
}

/// Does the work of the command, also for `hathi init`.
pub(super) async fn apply(
    report: &Report,
    file: &Path,
    address: Option<IpAddr>,
    starts: bool,
) -> anyhow::Result<()> {
    let is_service = file.parent() == Some(Path::new(SYSTEM_FILES))
        && file.extension().is_some_and(|extension| extension == "yml")
        && has_unit("hathi-route@.service");
    ensure!(
        !starts || is_service,
        "--start needs root, systemd, the package's hathi-route@.service, and a file {SYSTEM_FILES}/NAME.yml; leave it out, and start the router yourself"
    );
    let word = address.map_or_else(|| NONE.to_owned(), |address| address.to_string());
    let as_owner =
        |step: &str| report.run_as_owner("set-floating-address", file, &[&word, "--step", step]);
    let agent: Agent = serde_json::from_value(as_owner("check")?["agent"].clone())
        .context("the check of the file")?;
    let (router, unit) = (floating_address::router_file(file), floating_address::router_unit(file));
    let (present, shown) = (owner::read_to_string(&router).ok(), router.display());
    let wanted = address.map(|it| agent.router_text(file, it)).transpose()?;
    match address {
        _ if wanted == present => {}
        Some(address) => {
            neighbours::check(&json!({"scope": agent.scope, KEY: address}), file)?;
            floating_address::check(address, Some(&|| as_owner("is-known").is_ok())).await?;
            report.change(WRITE, format!("{shown}."), || {
                agent.write_router_file(file, address)?;
                // A router that runs may have another address. Its restart drops no session.
                if is_service { systemctl(&["try-restart", "--no-block", &unit]) } else { Ok(()) }
            })?;
        }
        None => report.change(("Removed", "remove"), format!("{shown}."), || {
            if is_service {
                systemctl(&["disable", "--now", &unit]).context("nothing was changed")?;
            }
            owner::act_as_owner_of(hathi_disk::parent(&router), || std::fs::remove_file(&router))
                .with_context(|| shown.to_string())
        })?,
    }
    as_owner("change")
        .context("the change is not complete; remove the cause, and run this command again")?;
    if present.is_some() && wanted != present && !is_service {
        report.print_line("\nIf a router runs with the former file, stop it.");
    }
    if address.is_some() && starts {
        report.start_service(&unit)?;
    } else if address.is_some() && wanted != present {
        floating_address::print_start_command(report, file, is_service);
    }
    Ok(())
}

fn perform(
    report: &Report,
    step: Step,
    file: &Path,
    address: Option<IpAddr>,
) -> anyhow::Result<()> {
    let shown = || file.display().to_string();
    crate::cli::undo_unfinished_changes(file);
    let (local, _) = hathi_config::load(Some(file), &environment(), hathi_stores::COMPILED_STORES)?;
    let text = owner::read_to_string(file).with_context(shown)?;
    let document = adopt::parse(&text)?;
    // A file that is not from `hathi init` has no secret, and so no certificate that could be renewed here.
    let node = NodeFile::parse(file, text.clone()).ok();
    if let Some(rotation) = node.as_ref().and_then(NodeFile::rotation) {
        bail!("`{}` is not finished; run it again first", rotation.kind.command());
    }
    let listen = &local.postgresql.listen;
    let edited = edit(&text, listen, address).with_context(shown)?;
    let replacement = (edited != text).then(|| Replacement::stage(file, &edited)).transpose()?;
    match step {
        Step::Check => report.set_json_field("agent", json!(Agent::of(&document))),
        Step::IsKnown => ensure!(
            local.floating_address == address || is_known_to_a_member(&local, address)?,
            "no member has this address"
        ),
        Step::Change => {
            let is_edited = replacement.is_some();
            if let Some(replacement) = replacement {
                report.change(WRITE, format!("{}.", shown()), || Ok(replacement.commit()?))?;
            }
            let hosts = node.as_ref().and_then(hosts_of_own_certificate);
            let served = &document["postgresql"]["parameters"]["ssl_cert_file"];
            let is_served = hosts.is_some() && *served == document["restapi"]["certfile"];
            match hosts {
                Some(mut hosts) => {
                    let former = local.floating_address.map(|former| former.to_string());
                    hosts.retain(|host| Some(host) != former.as_ref());
                    hosts.extend(address.map(|it| it.to_string()));
                    let (config, hosts, report) = (file.to_owned(), Some(hosts), report.clone());
                    renew::run(&RenewArgs {
                        config,
                        hosts,
                        days: DEFAULT_DAYS,
                        if_needed: !is_edited,
                        report,
                    })?;
                }
                None if is_edited => renew::reload(report, &local),
                None => {}
            }
            if let Some(address) = address.filter(|_| is_edited && !is_served) {
                report.print_line(format!(
                    "If clients verify a certificate of PostgreSQL from another authority, get one that has {address}."
                ));
            }
            if address.is_some_and(|address| !includes(listen, address)) {
                report.print_line(format!(
                    "\nPostgreSQL listens on the floating address only after a restart. When all nodes have the address, run once:\n  \
                     hathi ctl -c {} restart {} --rolling --switchover",
                    shell_words::quote(&shown()),
                    shell_words::quote(local.scope.scope()),
                ));
            }
        }
    }
    Ok(())
}

/// True if a server with these hosts accepts connections to an address that the machine gets later.
pub(super) fn includes(listen: &Listen, address: IpAddr) -> bool {
    let of_family = if address.is_ipv4() { "0.0.0.0" } else { "::" };
    listen.hosts.iter().any(|host| host == ALL_ADDRESSES || host == of_family)
}

/// Returns the node's file with this address. Without one, `postgresql.listen` stays, so that no restart is needed.
fn edit(text: &str, listen: &Listen, address: Option<IpAddr>) -> anyhow::Result<String> {
    let not_editable = "it cannot be edited as YAML";
    let (document, mut text) = (adopt::parse(text)?, text.to_owned());
    ensure!(
        address.is_none() || document["restapi"]["verify_client"] != "required",
        "restapi.verify_client is required, and the router has no certificate with which to ask the agent; set it to \
         optional, or use a balancer"
    );
    if address.is_some_and(|address| !includes(listen, address)) {
        let all = format!("{ALL_ADDRESSES}:{}", listen.port);
        ensure!(
            admits_localhost(&document["postgresql"]),
            "PostgreSQL must listen on all addresses, and the agent then connects to localhost; make sure that pg_hba \
             and sslmode allow that, set postgresql.listen to \"{all}\", and run this command again"
        );
        text = hathi_config::with_value(&text, &["postgresql"], "listen", json!(all))
            .context(not_editable)?;
    }
    if document[KEY] != json!(address) {
        text = hathi_config::with_value(&text, &[], KEY, json!(address)).context(not_editable)?;
    }
    Ok(text)
}

/// True if the agent certainly gets in through `localhost`, as it does with the files of `hathi init`.
/// `verify-full` would look for that name in the certificate.
fn admits_localhost(postgresql: &Value) -> bool {
    let verifies_name = |user: &str| postgresql["authentication"][user]["sslmode"] == "verify-full";
    postgresql["pg_hba_members"].to_string().contains("{address}")
        && !verifies_name("superuser")
        && !verifies_name("replication")
}

/// Returns the hosts of the node's certificate, if the cluster's authority has signed it.
fn hosts_of_own_certificate(node: &NodeFile) -> Option<Vec<String>> {
    let certificate = hathi_tls::certificates(node.tls_files()?.0).ok()?.into_iter().next()?;
    let authority = Authority::derive(&node.secret, &node.cluster).ok()?;
    authority.has_signed(&certificate).then(|| hathi_tls::hosts(&certificate))
}

/// Asks this node's agent whether a member has published the address.
fn is_known_to_a_member(local: &Local, address: Option<IpAddr>) -> anyhow::Result<bool> {
    let url = endpoint(&local.api_url(), "cluster").context("the agent has no address")?;
    let runtime = crate::cli::runtime()?;
    let client = HttpClient::new(&ClientSettings::for_agent(&local.ctl))?;
    let answer = runtime.block_on(client.get(&url, Deadline::in_ms(ANSWER_LIMIT_MS)))?;
    let cluster: Value = serde_json::from_slice(&answer.body)?;
    let mut members = cluster["members"].as_array().into_iter().flatten();
    Ok(members.any(|member| member[KEY] == json!(address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# secret: s\nscope: main\nname: a\n\n# Why.\npostgresql:\n  listen: \"10.0.0.1:5433\"\n  \
                        pg_hba_members:\n  - host all all {address} md5\n";

    fn edited(text: &str, address: &str) -> anyhow::Result<String> {
        let document = adopt::parse(text)?;
        let listen = Listen::parse(document["postgresql"]["listen"].as_str().unwrap(), None);
        edit(text, &listen.unwrap(), floating_address::parse(address)?)
    }

    #[test]
    fn two_lines_change_and_a_second_run_changes_none() {
        let listening = FILE.replace("10.0.0.1:", "*:");
        let with = listening.replace("name: a\n", "name: a\nfloating_address: \"10.0.0.9\"\n");
        assert_eq!(edited(FILE, "10.0.0.9").unwrap(), with);
        assert_eq!(edited(&with, "10.0.0.9").unwrap(), with);
        assert_eq!(edited(&with, "fd00::9").unwrap(), with.replace("10.0.0.9", "fd00::9"));
        assert_eq!(edited(&with, "none").unwrap(), listening);
        assert_eq!(edited(FILE, "none").unwrap(), FILE);
    }

    #[test]
    fn the_agent_is_not_locked_out() {
        let verifying =
            format!("{FILE}  authentication:\n    superuser: {{sslmode: verify-full}}\n");
        for text in [FILE.replace("pg_hba_members", "pg_hba"), verifying] {
            let why = edited(&text, "10.0.0.9").unwrap_err().to_string();
            assert!(why.contains("set postgresql.listen to \"*:5433\""), "{why}");
            let of_ipv4 = text.replace("10.0.0.1:", "0.0.0.0:");
            assert!(edited(&of_ipv4, "10.0.0.9").unwrap().contains("0.0.0.0:5433"));
            assert!(edited(&of_ipv4, "fd00::9").is_err());
        }
    }

    #[test]
    fn the_router_is_not_locked_out() {
        let with = |mode: &str| format!("{FILE}restapi:\n  verify_client: {mode}\n");
        let why = edited(&with("required"), "10.0.0.9").unwrap_err().to_string();
        assert!(why.starts_with("restapi.verify_client is required"), "{why}");
        assert_eq!(edited(&with("required"), "none").unwrap(), with("required"));
        assert!(edited(&with("optional"), "10.0.0.9").unwrap().contains("10.0.0.9"));
    }
}

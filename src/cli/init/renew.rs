//! `hathi renew-certificate`: replaces the certificate that `hathi init` made for this node.

use super::plan::TlsFiles;
use super::{Report, WRITE};
use crate::cli::configuration_file;
use crate::cli::environment;
use anyhow::{Context, bail, ensure};
use hathi_config::DcsSection;
use hathi_ctl::console::shell_word;
use hathi_dcs::Deadline;
use hathi_rest::client::HttpClient;
use hathi_secret::{Authority, DEFAULT_DAYS, NodeFile, Replacement};
use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const RELOAD_TIMEOUT_MS: u64 = 10_000;

#[derive(Debug, clap::Args)]
pub struct RenewArgs {
    /// The file that `hathi init` wrote on this node
    #[arg(value_name = "FILE")]
    pub config: PathBuf,
    /// Further names or addresses under which clients reach this node, such as a balancer's [default: those of the old
    /// certificate]
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = parse_host)]
    pub(super) hosts: Option<Vec<String>>,
    /// Days for which the certificate is valid
    #[arg(long, default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(super) days: u32,
    /// Keep a certificate that has these hosts and is valid for more than 30 days, or that another authority made
    #[arg(long)]
    pub(super) if_needed: bool,
    #[command(flatten)]
    pub report: Report,
}

pub(super) fn parse_host(text: &str) -> Result<String, &'static str> {
    let is_name =
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.*".contains(c));
    let is_host = is_name || text.parse::<std::net::IpAddr>().is_ok();
    is_host.then(|| text.to_owned()).ok_or("a host name or an IP address is expected")
}

/// Writes a new key and certificate, and asks the agent to reload. Missing files are made.
///
/// # Errors
/// One line for the operator. The old certificate is as it was.
pub fn run(args: &RenewArgs) -> anyhow::Result<()> {
    let shown = args.config.display();
    crate::cli::undo_unfinished_changes(&args.config);
    let (local, _) =
        hathi_config::load(Some(&args.config), &environment(), hathi_stores::COMPILED_STORES)?;
    let node = NodeFile::read(&args.config).map_err(|why| {
        anyhow::anyhow!("{why}; get a certificate from the authority that made the old one")
    })?;
    if let Some(rotation) = node.rotation() {
        bail!("`{}` is not finished; run it again first", rotation.kind.command());
    }
    let cluster = local.scope.scope();
    let authority = Authority::derive(&node.secret, cluster)?;
    let api = &local.restapi;
    let (file, cafile) = (api
        .certfile
        .as_ref()
        .filter(|_| api.keyfile.is_none())
        .zip(api.cafile.as_ref()))
    .with_context(|| {
        format!("{shown}: restapi.certfile and restapi.cafile are expected, and no restapi.keyfile")
    })?;
    let old = match hathi_tls::certificates(file) {
        Ok(all) => all.into_iter().next(),
        Err(_) if is_blank(file) => None,
        Err(why) => bail!(
            "{}: {why}; its authority is unknown, and it is left alone; move it away to get a new one",
            file.display()
        ),
    };
    let hosts =
        list_hosts(&local, args.hosts.clone().or_else(|| old.as_deref().map(hathi_tls::hosts)));
    let is_own = old.as_ref().is_none_or(|old| authority.has_signed(old));
    if args.if_needed
        && (!is_own || !is_blank(cafile) && old.as_ref().is_some_and(|old| is_current(old, &hosts)))
    {
        args.report.print_unchanged(file);
        return Ok(());
    }
    ensure!(
        is_own,
        "{}: another authority made it, and it is left alone; get a new one from there",
        file.display()
    );
    let usual = TlsFiles::beside(&std::path::absolute(&args.config).context("FILE")?);
    // In a dry run the file may still have the former floating address.
    let names =
        if args.report.dry_run { String::new() } else { format!(", for {}", hosts.join(", ")) };
    let what = format!("{}{names}, valid for {} days.", file.display(), args.days);
    args.report.change(WRITE, what, || {
        if is_blank(cafile) {
            write(cafile, &usual.authority, &authority.certificate()?, 0o644)?;
        }
        let chain = if old.is_some() { node.chain()? } else { String::new() };
        write(file, &usual.node, &authority.issue(&hosts, args.days, &chain)?, 0o600)
    })?;
    reload(&args.report, &local);
    Ok(())
}

/// Returns the node's own addresses and the further ones, each once.
fn list_hosts(local: &hathi_config::Local, further: Option<Vec<String>>) -> Vec<String> {
    let mut hosts = vec![
        local.postgresql.connect_address.host.clone(),
        local.restapi.connect_address.host.clone(),
    ];
    if let DcsSection::Raft(raft) = &local.dcs {
        hosts.push(raft.self_addr.host.clone());
    }
    hosts.extend(local.floating_address.map(|address| address.to_string()));
    hosts.extend(further.unwrap_or_default());
    let mut seen = HashSet::new();
    hosts.retain(|host| seen.insert(host.clone()));
    hosts
}

fn is_current(certificate: &openssl::x509::X509Ref, hosts: &[String]) -> bool {
    let [present, wanted] = [&hathi_tls::hosts(certificate), hosts]
        .map(|it| it.iter().map(|it| hathi_tls::canonical_host(it)).collect::<HashSet<_>>());
    let now = chrono::Utc::now().timestamp().unsigned_abs();
    present == wanted
        && hathi_tls::validity(certificate).is_ok_and(|it| !hathi_config::is_expiring(&it, now))
}

/// Asks the agent to reload, and says what came of that.
pub(super) fn reload(report: &Report, local: &hathi_config::Local) {
    match (!report.dry_run).then(|| request_reload(local)) {
        None => {}
        Some(Ok(())) => report.print_line("The agent and PostgreSQL are reloading."),
        Some(Err(why)) => report.print_line(format!(
            "The agent was not told ({why}). It uses the change after its next reload: systemctl reload hathi@{}",
            shell_word(local.scope.scope())
        )),
    }
}

/// True if the file is missing, or is an empty one that was made for this command to fill.
fn is_blank(file: &Path) -> bool {
    file.metadata().map_or_else(|why| why.kind() == ErrorKind::NotFound, |found| found.len() == 0)
}

/// Replaces a file, or creates it with this mode. `usual` is its name after `hathi init`.
fn write(file: &Path, usual: &Path, content: &str, mode: u32) -> anyhow::Result<()> {
    if file.exists() {
        return Ok(Replacement::stage(file, content)?.commit()?);
    }
    configuration_file::write_with_mode(file, content, false, None, mode).map_err(|_| {
        let user = hathi_process::owner::User::by_id(rustix::process::geteuid().as_raw()).name;
        let shown = shell_word(usual.display());
        // The user has chosen the path, and must not make root give it a file in any place.
        let advice = if file == usual {
            format!("run as root, and then this command again: install -o {user} -m {mode:o} /dev/null {shown}")
        } else {
            format!("name {shown} in the node's file instead, or a place where that user may write")
        };
        anyhow::anyhow!("{}: the user {user} cannot create it; {advice}", shell_word(file.display()))
    })
}

fn request_reload(local: &hathi_config::Local) -> anyhow::Result<()> {
    let settings = hathi_rest::client::ClientSettings::for_agent(&local.ctl);
    let url =
        hathi_rest::client::endpoint(&local.api_url(), "reload").context("it has no address")?;
    let runtime = crate::cli::runtime()?;
    let (client, body) = (HttpClient::new(&settings)?, serde_json::json!({}));
    let by = Deadline::in_ms(RELOAD_TIMEOUT_MS);
    let answer = runtime.block_on(client.post(&url, &body, by))?;
    ensure!(answer.status.is_success(), "{url}: {}", answer.status);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_told_to_create_only_the_usual_file() {
        let usual = Path::new("/proc/no such place/main.node.pem");
        let advice = |file: &Path| write(file, usual, "", 0o600).unwrap_err().to_string();
        let why = advice(usual);
        assert!(why.ends_with("-m 600 /dev/null '/proc/no such place/main.node.pem'"), "{why}");
        let why = advice(Path::new("/proc/no such place/other"));
        assert!(!why.contains("install") && !why.contains("root,"), "{why}");
    }
}

//! Completes the options of `hathi init` by questions, and checks the answers. (PKG-040)

use super::plan::{EMBEDDED, NodePlan};
use super::secret::ClusterSecret;
use super::{InitArgs, can_start};
use crate::cli::configuration_file::LocalHost;
use crate::cli::demo::program;
use anyhow::{Context, ensure};
use hathi_ctl::console::Console;
use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The sections of the stores that need nothing but addresses.
const STORES: [&str; 5] = [EMBEDDED, "etcd3", "consul", "zookeeper", "redis"];
/// The answer for an empty list.
const NONE: &str = "none";

/// Returns the plan of this node, whose data will be below `directory`.
pub async fn plan(args: &InitArgs, directory: PathBuf) -> anyhow::Result<NodePlan<'_>> {
    let bin_dir = program::postgres_bin_dir(args.bin_dir.as_deref())?;
    for network in &args.clients {
        ensure!(is_network(network), "--clients: {network:?} is no network such as 10.0.0.0/24");
    }
    let cluster =
        option_or_prompt(args, &args.cluster, "Name of the cluster", "main", parse_cluster).await?;
    let detected_address =
        if args.address.is_none() { LocalHost::detect().address } else { String::new() };
    let own = |text: &str| parse_address("--address", text);
    let address =
        option_or_prompt(args, &args.address, "IP address of this node", &detected_address, own)
            .await?;
    let others = |text: &str| parse_others(text, address);
    let others =
        option_or_prompt(args, &args.others, "IP addresses of the other nodes", NONE, others)
            .await?;

    let question = format!("Store ({}; raft is built in)", STORES.join(", "));
    let store = option_or_prompt(args, &args.store, &question, EMBEDDED, parse_store).await?;
    let store_hosts = if store == EMBEDDED {
        ensure!(args.store_hosts.is_none(), "--store-hosts: name their kind with --store");
        Vec::new()
    } else {
        let hosts = |text: &str| {
            let hosts = Some(split_list(text)).filter(|hosts| !hosts.is_empty());
            hosts.with_context(|| format!("--store-hosts: name the servers of {store}"))
        };
        option_or_prompt(args, &args.store_hosts, "Its servers (HOST:PORT, ...)", NONE, hosts)
            .await?
    };

    let tls = |text: &str| parse_tls(text, &bin_dir);
    let has_tls =
        option_or_prompt(args, &args.tls, "Encrypt the connections with TLS", "yes", tls).await?;

    let console = Console::default();
    let may_ask = !args.yes && can_start(args);
    let starts_service =
        args.start || may_ask && console.confirm("Start the agent now, and at each boot?").await?;
    Ok(NodePlan {
        args,
        cluster,
        address,
        others,
        store,
        store_hosts,
        bin_dir,
        directory,
        has_tls,
        starts_service,
    })
}

/// Returns the value of an option, or else the answer to a question. A person at a terminal is asked again after a
/// mistake.
async fn option_or_prompt<T>(
    args: &InitArgs,
    option: &Option<String>,
    question: &str,
    default: &str,
    parse: impl Fn(&str) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    if let Some(text) = option.as_deref().or(args.yes.then_some(default)) {
        return parse(text);
    }
    let console = Console::default();
    loop {
        let text = (console.ask(question, Some(default)).await.ok())
            .context("a question has no answer; give options, and --yes for the defaults")?;
        match parse(&text) {
            Err(why) if std::io::stdin().is_terminal() => console.print_notice(why.to_string()),
            parsed => return parsed,
        }
    }
}

/// Accepts plain names only, because the name becomes part of paths, and of a unit's name.
fn parse_cluster(name: &str) -> anyhow::Result<String> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    ensure!(
        is_plain && name.len() <= 63 && name.starts_with(|c: char| c.is_ascii_alphanumeric()),
        "--cluster: {name:?} cannot be used; take up to 63 letters, digits, - and _"
    );
    Ok(name.to_owned())
}

fn parse_others(list: &str, own: IpAddr) -> anyhow::Result<Vec<IpAddr>> {
    let mut others = Vec::new();
    for other in split_list(list) {
        let other = parse_address("--others", &other)?;
        ensure!(
            other != own && !others.contains(&other),
            "--others: {other} is named twice; each node needs its own address"
        );
        ensure!(
            other.is_loopback() == own.is_loopback(),
            "--others: {other} and {own} cannot reach each other, because one is a loopback address"
        );
        ensure!(
            other.is_ipv4() == own.is_ipv4(),
            "--others: {other} and {own} cannot reach each other; take IPv4 for all nodes, or IPv6"
        );
        others.push(other);
    }
    Ok(others)
}

fn parse_tls(answer: &str, bin_dir: &Path) -> anyhow::Result<bool> {
    let answer = answer.to_ascii_lowercase();
    ensure!(
        ["yes", "y", "no", "n"].contains(&answer.as_str()),
        "--tls: {answer:?} is neither yes nor no"
    );
    if answer.starts_with('n') {
        return Ok(false);
    }
    let parameters =
        std::process::Command::new(bin_dir.join("postgres")).arg("--describe-config").output();
    let parameters = parameters.map(|output| output.stdout).unwrap_or_default();
    let lacks_tls = |line: &str| line.starts_with("ssl_ciphers\t") && line.contains("\tnone\t");
    ensure!(
        !String::from_utf8_lossy(&parameters).lines().any(lacks_tls),
        "--tls: the PostgreSQL in {} is built without TLS; install another one, or answer no",
        bin_dir.display()
    );
    Ok(true)
}

fn parse_store(name: &str) -> anyhow::Result<String> {
    let name = if name == "etcd" { "etcd3" } else { name };
    ensure!(STORES.contains(&name), "--store: {name:?} is none of {}", STORES.join(", "));
    Ok(name.to_owned())
}

/// Reads the first node's secret from the terminal, which does not show it, or from a pipe. (PKG-043)
pub async fn secret(cluster: &str) -> anyhow::Result<ClusterSecret> {
    let text = if std::io::stdin().is_terminal() {
        Console::default().ask_hidden("Secret of the cluster").await?
    } else {
        hathi_ctl::console::read_line(std::io::stdin()).await.unwrap_or_default()
    };
    ClusterSecret::parse(&text, cluster)
}

fn split_list(list: &str) -> Vec<String> {
    list.split([',', ' ']).filter(|item| !["", NONE].contains(item)).map(str::to_owned).collect()
}

/// Accepts no host names: pg_hba.conf would need reverse DNS, and Debian gives a machine's own name a loopback address.
fn parse_address(option: &str, text: &str) -> anyhow::Result<IpAddr> {
    let address = text
        .parse::<IpAddr>()
        .ok()
        .filter(|address| !address.is_unspecified() && !address.is_multicast());
    address
        .with_context(|| format!("{option}: {text:?} is no IP address of a node, such as 10.0.0.1"))
}

fn is_network(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let (Ok(address), Ok(bits)) = (address.parse::<IpAddr>(), bits.parse::<u8>()) else {
        return false;
    };
    bits <= if address.is_ipv4() { 32 } else { 128 }
}

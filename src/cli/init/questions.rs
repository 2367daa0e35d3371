//! Completes the options of `hathi init` by questions, and checks the answers. (PKG-040)

use super::plan::{EMBEDDED, NodePlan};
use super::secret::ClusterSecret;
use super::{InitArgs, can_start};
use crate::cli::configuration_file::ThisNode;
use crate::cli::demo::program;
use crate::ctl::console::Console;
use anyhow::{Context, ensure};
use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::PathBuf;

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
    let console = Console::default();
    let ask = async |given: &Option<String>, question: &str, default: &str| match given {
        Some(given) => Ok(given.clone()),
        None if args.yes => Ok(default.to_owned()),
        None => (console.ask(question, Some(default)).await.ok())
            .context("a question has no answer; give options, and --yes for the defaults"),
    };

    let cluster = ask(&args.cluster, "Name of the cluster", "main").await?;
    // The name becomes part of paths, and of a unit's name.
    let is_plain = cluster.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    ensure!(
        is_plain && cluster.len() <= 63 && cluster.starts_with(|c: char| c.is_ascii_alphanumeric()),
        "--cluster: {cluster:?} cannot be used; take up to 63 letters, digits, - and _"
    );

    let found = if args.address.is_none() { ThisNode::find().address } else { String::new() };
    let address =
        parse_address("--address", &ask(&args.address, "IP address of this node", &found).await?)?;
    let mut others = Vec::new();
    for other in items(&ask(&args.others, "IP addresses of the other nodes", NONE).await?) {
        let other = parse_address("--others", &other)?;
        ensure!(
            other != address && !others.contains(&other),
            "--others: {other} is named twice; each node needs its own address"
        );
        ensure!(
            other.is_loopback() == address.is_loopback(),
            "--others: {other} and {address} cannot reach each other, because one is a loopback address"
        );
        others.push(other);
    }

    let stores = STORES.join(", ");
    let store = ask(&args.store, &format!("Store ({stores}; raft is built in)"), EMBEDDED).await?;
    let store = if store == "etcd" { "etcd3".to_owned() } else { store };
    ensure!(STORES.contains(&store.as_str()), "--store: {store:?} is none of {stores}");
    let mut store_hosts = Vec::new();
    if store == EMBEDDED {
        ensure!(args.store_hosts.is_none(), "--store-hosts: name their kind with --store");
    } else {
        store_hosts = items(&ask(&args.store_hosts, "Its servers (HOST:PORT, ...)", NONE).await?);
        ensure!(!store_hosts.is_empty(), "--store-hosts: name the servers of {store}");
    }

    let may_ask = !args.yes && can_start(args);
    let starts =
        args.start || may_ask && console.confirm("Start the agent now, and at each boot?").await?;
    Ok(NodePlan { args, cluster, address, others, store, store_hosts, bin_dir, directory, starts })
}

/// Reads the first node's secret from the terminal, which does not show it, or from a pipe. (PKG-043)
pub async fn secret(cluster: &str) -> anyhow::Result<ClusterSecret> {
    let text = if std::io::stdin().is_terminal() {
        Console::default().ask_hidden("Secret of the cluster").await?
    } else {
        crate::ctl::console::read_line(std::io::stdin()).await.unwrap_or_default()
    };
    ClusterSecret::parse(&text, cluster)
}

fn items(list: &str) -> Vec<String> {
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

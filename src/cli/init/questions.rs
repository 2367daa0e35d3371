//! Completes the options of `hathi init` by questions, and checks the answers.

use super::plan::{EMBEDDED, NodePlan};
use super::systemd::can_start;
use super::{InitArgs, floating_address};
use crate::cli::configuration_file::LocalHost;
use crate::cli::installation;
use anyhow::{Context, anyhow, ensure};
use hathi_ctl::console::Console;
use hathi_postgres::RunningServer;
use std::io::IsTerminal;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

/// The sections of the stores that need nothing but addresses.
const STORES: [&str; 5] = [EMBEDDED, "etcd3", "consul", "zookeeper", "redis"];
/// The answer for an empty list, and for no floating address.
pub const NONE: &str = "none";

/// Returns the plan of this node, whose data will be below `directory`, unless it takes over `server`.
pub async fn plan<'a>(
    args: &'a InitArgs,
    directory: PathBuf,
    server: Option<&RunningServer>,
) -> anyhow::Result<NodePlan<'a>> {
    let bin_dir = installation::postgres_bin_dir(args.bin_dir.as_deref())?;
    let cluster =
        option_or_prompt(args, &args.cluster, "Name of the cluster", "main", parse_cluster).await?;
    let address = own_address(args).await?;
    let others = |text: &str| parse_others(text, &address);
    let others =
        option_or_prompt(args, &args.others, "Addresses of the other nodes", NONE, others).await?;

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

    let tls = |text: &str| match server {
        // The server has named its programs, so root must not run them.
        Some(server) => {
            let has_tls = parse_yes_or_no("--tls", text)?;
            ensure!(
                !has_tls || server.supports_tls,
                "--tls: this PostgreSQL is built without TLS; answer no"
            );
            Ok(has_tls)
        }
        None => parse_tls(text, &bin_dir),
    };
    let has_tls =
        option_or_prompt(args, &args.tls, "Encrypt the connections with TLS", "yes", tls).await?;

    let question = "Networks from which applications connect (IP/BITS, ...)";
    let clients = option_or_prompt(args, &args.clients, question, NONE, parse_clients).await?;
    let floating_address = ask_floating_address(args, &address, &others).await?;
    let starts_service = starts_service(args).await?;
    Ok(NodePlan {
        args,
        cluster,
        name: node_name(args, &address)?,
        address,
        others,
        floating_address,
        clients,
        store,
        store_hosts,
        bin_dir,
        directory,
        has_tls,
        shared_hosts: Vec::new(),
        chain: String::new(),
        starts_service,
        sizes: String::new(),
    })
}

/// Asks only if other machines can reach this node.
async fn ask_floating_address(
    args: &InitArgs,
    own: &str,
    others: &[String],
) -> anyhow::Result<Option<IpAddr>> {
    const OPTION: &str = "--floating-address";
    let is_loopback = resolve("--address", own)?.is_loopback();
    if is_loopback && args.floating_address.is_none() {
        return Ok(None);
    }
    let parse = |text: &str| parse_floating_address(text, own, others);
    // When a further node is set up, the earlier ones may have a primary already.
    let is_never_held = || false;
    let probe = args.join.is_none().then_some(&is_never_held as &dyn Fn() -> bool);
    let may_ask_again = args.floating_address.is_none() && std::io::stdin().is_terminal();
    let question =
        "Floating address (an unused IP address of this subnet, which follows the primary)";
    loop {
        let answer = option_or_prompt(args, &args.floating_address, question, NONE, parse).await?;
        let Some(address) = answer else { return Ok(None) };
        match floating_address::check(address, probe).await.context(OPTION) {
            Err(why) if may_ask_again => Console::default().print_notice(format!("{why:#}")),
            checked => return checked.map(|()| answer),
        }
    }
}

/// Reads the floating address for the node at `own`, or `none`.
pub fn parse_floating_address(
    text: &str,
    own: &str,
    others: &[String],
) -> anyhow::Result<Option<IpAddr>> {
    const OPTION: &str = "--floating-address";
    let parsed = floating_address::parse(text).map_err(|why| anyhow!("{OPTION}: {why}"))?;
    let Some(address) = parsed else { return Ok(None) };
    ensure!(
        !resolve("--address", own)?.is_loopback(),
        "{OPTION}: {own} is a loopback address, which no client on another machine reaches; give this node another --address"
    );
    ensure!(
        !others.iter().any(|other| resolve("", other).is_ok_and(|other| other == address)),
        "{OPTION}: {address} is the address of another node; choose one that no machine has"
    );
    Ok(Some(address))
}

pub async fn own_address(args: &InitArgs) -> anyhow::Result<String> {
    let detected = if args.address.is_none() { LocalHost::detect().address } else { String::new() };
    let own = |text: &str| resolve("--address", text).map(|_| text.to_owned());
    option_or_prompt(
        args,
        &args.address,
        "Address of this node (IP address or host name)",
        &detected,
        own,
    )
    .await
}

/// Prefers a host name, which stays true when the address changes. That of the machine counts only if it has this
/// address, because copies of one image often share theirs.
pub fn node_name(args: &InitArgs, address: &str) -> anyhow::Result<String> {
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let host = match address.parse::<IpAddr>() {
        Err(_) => Some(address),
        Ok(ip) => (!ip.is_loopback() && resolve("", &machine).is_ok_and(|own| own == ip))
            .then_some(machine.as_str()),
    };
    let by_address = || format!("node-{address}").replace(['.', ':'], "-");
    let defect = |name: &str| hathi_dcs::MemberName::from(name).defect();
    let host = host
        .and_then(|host| if defect(host).is_some() { host.split('.').next() } else { Some(host) });
    let name = args.name.clone().or(host.map(str::to_owned)).unwrap_or_else(by_address);
    match defect(&name) {
        Some(defect) => anyhow::bail!("the name {name:?} {defect}; choose another one with --name"),
        None => Ok(name),
    }
}

pub async fn starts_service(args: &InitArgs) -> anyhow::Result<bool> {
    let may_ask = !args.yes && can_start(args);
    Ok(args.start || may_ask && agrees(args, "Start it now, and at each boot").await?)
}

/// Asks a question whose default is yes.
pub async fn agrees(args: &InitArgs, question: &str) -> anyhow::Result<bool> {
    option_or_prompt(args, &None, question, "yes", |text| parse_yes_or_no("the answer", text)).await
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
pub fn parse_cluster(name: &str) -> anyhow::Result<String> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    ensure!(
        !["example", "route"].contains(&name),
        "--cluster: {name}.yml is a file of the package; choose another name"
    );
    ensure!(
        is_plain && name.len() <= 63 && name.starts_with(|c: char| c.is_ascii_alphanumeric()),
        "--cluster: {name:?} cannot be used; take up to 63 letters, digits, - and _"
    );
    Ok(name.to_owned())
}

pub fn parse_others(list: &str, own: &str) -> anyhow::Result<Vec<String>> {
    let (own_ip, mut seen, mut others) = (resolve("--address", own)?, Vec::new(), Vec::new());
    for other in split_list(list) {
        let address = resolve("--others", &other)?;
        ensure!(
            !seen.contains(&address),
            "--others: {other} is named twice; each node needs its own address"
        );
        check_same_network("--others", &other, own)?;
        seen.push(address);
        // The members of the embedded store know each other by these texts.
        ensure!(
            address != own_ip || other == own,
            "--others: {other} is this node; write it in the same way as --address {own}"
        );
        others.extend((other != own).then_some(other));
    }
    Ok(others)
}

pub fn check_same_network(option: &str, other: &str, own: &str) -> anyhow::Result<()> {
    let (theirs, ours) = (resolve(option, other)?, resolve("--address", own)?);
    ensure!(
        theirs.is_loopback() == ours.is_loopback(),
        "{option}: {other} and {own} cannot reach each other, because one is a loopback address"
    );
    ensure!(
        theirs.is_ipv4() == ours.is_ipv4(),
        "{option}: {other} and {own} cannot reach each other; take IPv4 for all nodes, or IPv6"
    );
    Ok(())
}

fn parse_clients(list: &str) -> anyhow::Result<Vec<String>> {
    let networks = split_list(list);
    for network in &networks {
        ensure!(is_network(network), "--clients: {network:?} is not a network such as 10.0.0.0/24");
    }
    Ok(networks)
}

pub fn parse_yes_or_no(option: &str, answer: &str) -> anyhow::Result<bool> {
    let answer = answer.to_ascii_lowercase();
    ensure!(
        ["yes", "y", "no", "n"].contains(&answer.as_str()),
        "{option}: {answer:?} is neither yes nor no"
    );
    Ok(answer.starts_with('y'))
}

fn parse_tls(answer: &str, bin_dir: &Path) -> anyhow::Result<bool> {
    if !parse_yes_or_no("--tls", answer)? {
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

pub fn parse_store(name: &str) -> anyhow::Result<String> {
    let name = if name == "etcd" { "etcd3" } else { name };
    ensure!(STORES.contains(&name), "--store: {name:?} is none of {}", STORES.join(", "));
    Ok(name.to_owned())
}

/// Reads the secret from the terminal, which does not show it, or from a pipe.
pub async fn secret(question: &str) -> anyhow::Result<String> {
    Ok(if std::io::stdin().is_terminal() {
        Console::default().ask_hidden(question).await?
    } else {
        hathi_ctl::console::read_line(std::io::stdin()).await.unwrap_or_default()
    })
}

pub fn split_list(list: &str) -> Vec<String> {
    list.split([',', ' ']).filter(|item| !["", NONE].contains(item)).map(str::to_owned).collect()
}

/// True if this host has no character with a meaning in a URL or in a shell, other than the colons of IPv6.
pub fn is_plain_host(host: &str) -> bool {
    host.chars().all(|c| c.is_alphanumeric() || "-_.:".contains(c))
}

/// Returns the address of a node, which is given as one or as a host name.
pub fn resolve(option: &str, text: &str) -> anyhow::Result<IpAddr> {
    // The resolver would read `10.1` as an address.
    let is_name = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.contains(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let by_name = || (text, 0).to_socket_addrs().ok()?.next().map(|found| found.ip());
    let address = text.parse::<IpAddr>().ok().or_else(|| is_name.then(by_name)?);
    let address = address.filter(|address| !address.is_unspecified() && !address.is_multicast());
    let address = address.with_context(|| format!("{option}: {text:?} is neither an IP address, such as 10.0.0.1, nor a host name that resolves to one"))?;
    // Debian's installer writes this line for the machine's own name.
    ensure!(
        !is_name || address != IpAddr::from([127, 0, 1, 1]),
        "{option}: {text} is {address} here, which no other machine can reach; correct /etc/hosts, or give the IP address"
    );
    Ok(address)
}

fn is_network(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let (Ok(address), Ok(bits)) = (address.parse::<IpAddr>(), bits.parse::<u8>()) else {
        return false;
    };
    bits <= if address.is_ipv4() { 32 } else { 128 }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use clap::Parser;
    use hathi_secret::ClusterSecret;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: InitArgs,
    }

    pub fn arguments(options: &[&str]) -> InitArgs {
        CommandLine::parse_from(["init", "--yes"].iter().chain(options).copied()).args
    }

    pub fn first_node(args: &InitArgs, nodes: usize) -> NodePlan<'_> {
        NodePlan {
            args,
            cluster: "main".into(),
            name: "a".into(),
            address: "10.0.0.1".into(),
            others: (2..=nodes).map(|n| format!("10.0.0.{n}")).collect(),
            floating_address: None,
            clients: Vec::new(),
            store: EMBEDDED.into(),
            store_hosts: Vec::new(),
            bin_dir: "/bin".into(),
            directory: "/data".into(),
            has_tls: false,
            shared_hosts: Vec::new(),
            chain: String::new(),
            starts_service: false,
            sizes: String::new(),
        }
    }

    /// Returns the file of the first node, and the command for the second one.
    fn texts(nodes: usize, options: &[&str]) -> anyhow::Result<(String, String)> {
        let args = arguments(options);
        let plan = first_node(&args, nodes);
        let file = plan.configuration(&ClusterSecret::generate()?, Path::new("/run"), None);
        Ok((file, plan.command_for("10.0.0.2")))
    }

    #[test]
    fn the_floating_address_is_in_all_that_is_written_and_printed() {
        let args = arguments(&[]);
        let mut plan = first_node(&args, 3);
        plan.floating_address = Some("fd00::9".parse().unwrap());
        let file = plan.configuration(&ClusterSecret::generate().unwrap(), Path::new("/run"), None);
        let document = hathi_config::parse_yaml("", &file).unwrap();
        assert_eq!(document["floating_address"], "fd00::9");
        assert_eq!(document["postgresql"]["listen"], "*:5432");
        assert_eq!(document["postgresql"]["connect_address"], "10.0.0.1:5432");
        assert!(plan.command_for("10.0.0.2").contains(" --floating-address fd00::9 "));
        assert!(plan.join_command().ends_with(" --floating-address fd00::9"));
        let uri = plan.connection_string("postgres", None, &["10.0.0.4".into()]);
        assert!(uri.contains("//postgres@[fd00::9]:5432/"), "{uri}");
        assert_eq!(plan.certificate_hosts(), ["10.0.0.1", "fd00::9"]);
        plan.shared_hosts = vec!["fd00::9".into()];
        assert_eq!(plan.certificate_hosts(), ["10.0.0.1", "fd00::9"]);
    }

    #[test]
    fn the_name_of_the_superuser_adds_nothing_to_the_uri() {
        let args = arguments(&[]);
        let uri = first_node(&args, 1).connection_string("a@b/c?d=e f", None, &[]);
        assert!(uri.starts_with("postgresql://a%40b%2Fc%3Fd%3De%20f@10.0.0.1:5432/"), "{uri}");
    }

    #[tokio::test]
    async fn a_floating_address_is_not_that_of_a_node() {
        for (own, floating, expected) in [
            ("127.0.0.1", "10.0.0.9", "127.0.0.1 is a loopback address"),
            ("10.0.0.1", "10.0.0.2", "10.0.0.2 is the address of another node"),
            ("10.0.0.1", "10.0.0.9/24", "\"10.0.0.9/24\" is neither"),
        ] {
            let args = arguments(&["--floating-address", floating]);
            let why = ask_floating_address(&args, own, &["10.0.0.2".into()]).await.unwrap_err();
            assert!(
                why.to_string().starts_with(&format!("--floating-address: {expected}")),
                "{why}"
            );
        }
    }

    #[test]
    fn five_nodes_wait_for_two_standbys() {
        for (nodes, count, automatic) in
            [(1, None, 1), (4, None, 1), (5, Some(2), 2), (7, Some(3), 3)]
        {
            let (file, _) = texts(nodes, &[]).unwrap();
            let dcs = &hathi_config::parse_yaml("", &file).unwrap()["bootstrap"]["dcs"];
            assert_eq!(dcs["synchronous_node_count"].as_u64(), count, "{file}");
            assert_eq!(dcs["automatic_node_count"], automatic, "{file}");
        }
    }

    /// The manifests are made from the Helm chart. The members of a chart have no fixed addresses for `pg_hba`.
    #[test]
    fn the_chart_has_the_settings_of_init() {
        let manifests = include_str!("../../../docker/kubernetes/hathi.yaml");
        let config_map = manifests.split("\n---\n").find(|it| it.contains("\nkind: ConfigMap\n"));
        let config_map = hathi_config::parse_yaml("", config_map.unwrap()).unwrap();
        let (of_init, _) = texts(3, &[]).unwrap();
        let [chart, init] =
            [config_map["data"]["main.yml"].as_str().unwrap(), &of_init].map(|file| {
                let mut bootstrap =
                    hathi_config::parse_yaml("", file).unwrap()["bootstrap"].clone();
                bootstrap["dcs"]["postgresql"]["pg_hba"].take();
                // Only in the chart is the store something else than the members.
                bootstrap["dcs"]["failsafe_mode"].take();
                [bootstrap["dcs"].take(), bootstrap["initdb"].take()]
            });
        assert_eq!(chart, init);
    }

    #[test]
    fn each_size_gets_fast_failover_unless_it_is_declined() {
        for nodes in [1, 2, 3, 5] {
            for (options, expected) in [(&[][..], "on"), (&["--fast-failover", "no"], "off")] {
                let (file, command) = texts(nodes, options).unwrap();
                let dcs = &hathi_config::parse_yaml("", &file).unwrap()["bootstrap"]["dcs"];
                assert_eq!(dcs["synchronous_mode"], "quorum", "{file}");
                assert_eq!(dcs["fast_failover"], expected, "{file}");
                assert_eq!(command.contains("--fast-failover no"), expected == "off", "{command}");
            }
        }
    }
}

//! `hathi validate-config`: reports everything that would prevent a start, and what would not be
//! understood.

use super::{checks, configuration_file, environment};
use hathi_agent as agent;
use hathi_config::{self as config, Address, ConfigIssue, DcsSection, EtcdSection, Local};
use hathi_dcs::{Deadline, UrlParts};
use hathi_process::owner;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// Time limit for a server of the DCS to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for DNS to list the servers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for PostgreSQL to check its parameters, in milliseconds.
const PARAMETER_CHECK_TIMEOUT_MS: u64 = 10_000;

#[derive(Debug, Default, clap::Args)]
pub struct ValidateConfigArgs {
    /// The YAML file, or the directory of files; without it the PATRONI_* variables.
    pub config: Option<PathBuf>,
    /// Print the merged local configuration, secrets included.
    #[arg(short, long)]
    pub print: bool,
    /// Print each value that a start would use, with the place that sets it; secrets are masked.
    #[arg(short, long)]
    pub effective: bool,
    /// Ignore ports that are in use.
    #[arg(short, long)]
    pub ignore_listen_port: bool,
    /// Do not connect to the store.
    #[arg(long)]
    pub no_connect: bool,
    /// The command is spelt `--validate-config`.
    #[arg(skip)]
    pub is_patronis_spelling: bool,
}

/// What would prevent a start now.
struct Problems {
    errors: Vec<String>,
    /// What the machine lacks and Patroni does not check. Tools run `--validate-config` before their later steps bring
    /// certificates, directories and addresses, so with that spelling these are warnings.
    unprepared: Vec<String>,
}

/// Problems go to stderr, one line each, and make the exit code 1; warnings go there too.
pub fn run(args: &ValidateConfigArgs) -> ExitCode {
    let path = args.config.as_deref();
    let environment = environment();
    let is_witness = |document: serde_json::Map<_, _>| {
        document.contains_key("raft")
            && !["postgresql", "restapi"].iter().any(|key| document.contains_key(*key))
    };
    if config::merged(path, &environment).is_ok_and(is_witness) {
        let problem = check_witness(path, &environment, args).err();
        problem.iter().for_each(|problem| eprintln!("{problem:#}"));
        return if problem.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    let (local, warnings) = match config::load(path, &environment, hathi_stores::COMPILED_STORES) {
        Ok(loaded) => loaded,
        Err(error) => {
            checks::print_warnings(&error.warnings);
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let (settings, _) = config::effective(&local, &local.first_dynamic());
    let refusals = print_warnings(warnings);
    warn_of_access(&local);
    let document = config::merged(path, &environment).unwrap_or_default();
    for key in configuration_file::placeholder_paths(&document) {
        eprintln!("warning: {key}: is still {}; fill it in", configuration_file::PLACEHOLDER);
    }
    // Root has read the file for that user.
    if let Some((user, path)) = owner::assumed_user().zip(path.map(owner::resolve))
        && access(&path, Access::READ_OK) == Err(Errno::ACCESS)
    {
        eprintln!(
            "warning: {}: the agent's user {} may not read this file",
            path.display(),
            user.name
        );
    }
    for objection in rejected_parameters(&local, &settings) {
        eprintln!("warning: {objection}");
    }
    let Problems { mut errors, unprepared } = find_problems(&local, &settings, &document, args);
    errors.splice(..0, refusals);
    if args.is_patronis_spelling {
        unprepared.iter().for_each(|problem| eprintln!("warning: {problem}"));
    } else {
        errors.extend(unprepared);
    }
    if !errors.is_empty() {
        eprintln!("{}", errors.join("\n"));
        return ExitCode::FAILURE;
    }
    if !args.is_patronis_spelling {
        for line in config::new_cluster::differences_from_patroni(&local) {
            eprintln!("note: {line}");
        }
    }
    if args.effective {
        let (dynamic, copy) = agent::document_at_start(&local);
        let values = local.values_at_start(&dynamic, copy.as_deref());
        let overrides = hathi_postgres::of_alter_system(&local.postgresql.data_dir);
        for value in config::with_overrides(values, overrides) {
            println!("{value}");
        }
    }
    if args.print {
        print!("{}", config::to_yaml(&document));
    }
    ExitCode::SUCCESS
}

/// Warns of who can reach this member, and who cannot.
fn warn_of_access(local: &Local) {
    checks::print_warnings(&config::insecure_settings(local));
    if local.restapi.has_default_access() && local.restapi.listens_on_network() {
        eprintln!(
            "warning: restapi: without a login it accepts changes only from the addresses of the members; for other \
             machines add restapi.authentication, or for Patroni's behaviour set restapi.allowlist: [0.0.0.0/0, \"::/0\"]"
        );
    }
    for (key, address) in loopback_addresses(local) {
        eprintln!("warning: {key}: other machines cannot use {address} to reach this one");
    }
}

/// Prints the warnings, and returns the values that cannot be read, which are errors here.
fn print_warnings(issues: Vec<ConfigIssue>) -> Vec<String> {
    let (refusals, warnings): (Vec<_>, Vec<_>) =
        issues.into_iter().partition(ConfigIssue::is_refusal);
    checks::print_warnings(&warnings);
    refusals.iter().map(ToString::to_string).collect()
}

/// Checks a file that has neither PostgreSQL nor a REST API.
fn check_witness(
    path: Option<&Path>,
    environment: &config::Environment,
    args: &ValidateConfigArgs,
) -> anyhow::Result<()> {
    use anyhow::Context;
    let (witness, warnings) = config::load_witness(path, environment)?;
    let refusals = print_warnings(warnings);
    anyhow::ensure!(refusals.is_empty(), refusals.join("\n"));
    let bind = &witness.raft.bind_addr;
    if !args.ignore_listen_port {
        let listener = std::net::TcpListener::bind((bind.host.as_str(), bind.port));
        listener.with_context(|| format!("raft: cannot listen on {bind}"))?;
    }
    hathi_stores::check_files(&DcsSection::Raft(witness.raft))?;
    if args.print {
        print!("{}", config::to_yaml(&config::merged(path, environment)?));
    }
    eprintln!(
        "warning: without the sections postgresql and restapi, only `hathi witness` can use this file"
    );
    Ok(())
}

/// Lists the parameters that PostgreSQL rejects, and why it could not be asked.
fn rejected_parameters(local: &Local, settings: &config::Settings) -> Vec<String> {
    let runtime = match crate::cli::runtime() {
        Ok(runtime) => runtime,
        Err(why) => return vec![format!("PostgreSQL's parameters were not checked: {why}")],
    };
    let settings = hathi_postgres::PostgresSettings::from_config(local, settings);
    let by = Deadline::in_ms(PARAMETER_CHECK_TIMEOUT_MS);
    let found = runtime.block_on(hathi_postgres::objections(settings, by));
    found.refusals.iter().map(ToString::to_string).chain(found.unchecked).collect()
}

/// Lists addresses that other machines cannot use. They are no errors, because a test set-up may
/// consist of a single machine.
fn loopback_addresses(local: &Local) -> Vec<(&'static str, Address)> {
    let mut addresses = vec![
        ("restapi.connect_address", local.restapi.connect_address.clone()),
        ("postgresql.connect_address", local.postgresql.connect_address.clone()),
    ];
    if let Some(address) = &local.postgresql.proxy_address {
        addresses.push(("postgresql.proxy_address", address.clone()));
    }
    if let DcsSection::Raft(raft) = &local.dcs {
        addresses.push(("raft.self_addr", raft.self_addr.clone()));
    }
    addresses.retain(|(_, address)| address.is_loopback());
    addresses
}

fn find_problems(
    local: &Local,
    settings: &config::Settings,
    document: &serde_json::Map<String, serde_json::Value>,
    args: &ValidateConfigArgs,
) -> Problems {
    let mut errors = hathi_postgres::settings::installation::check_binaries(local, settings);
    let postgres = hathi_postgres::PostgresSettings::from_config(local, settings);
    let mut installed = None;
    if errors.is_empty() {
        match hathi_postgres::settings::preflight::release(&postgres) {
            Ok(major) => installed = Some(major),
            Err(problem) => errors.push(problem),
        }
    }
    let data_dir = &local.postgresql.data_dir;
    errors.extend(data_dir_problem(data_dir, installed));
    let mut unprepared = Vec::new();
    if data_dir.read_dir().is_err() {
        let list = if data_dir.is_file() { &mut errors } else { &mut unprepared };
        list.extend(hathi_postgres::settings::installation::check_data_dir(data_dir));
    }
    unprepared.extend(hathi_postgres::settings::start_requirements::obstacles(&postgres));
    unprepared.extend(checks::tls_problems(local, &postgres));
    if let Some(problem) = hathi_postgres::settings::preflight::own_login(&postgres) {
        // This is certain only for a new cluster: an existing server may have been set up differently.
        if data_dir.join("PG_VERSION").exists() {
            eprintln!("warning: {problem}");
        } else {
            unprepared.push(problem);
        }
    }
    if !args.ignore_listen_port {
        for problem in checks::port_problems(local) {
            let list = if problem.is_in_use { &mut errors } else { &mut unprepared };
            list.push(problem.text);
        }
        unprepared.extend(checks::socket_conflict(&postgres));
    }
    if !args.no_connect {
        // Patroni connects to no server that a URL or DNS names.
        let section = document.get(local.dcs.name());
        let has_hosts = section.is_some_and(|it| it.get("host").or(it.get("hosts")).is_some());
        let list = if has_hosts { &mut errors } else { &mut unprepared };
        list.extend(dcs_problem(&local.dcs));
    }
    Problems { errors, unprepared }
}

/// Checks that the data directory is missing, empty, or of the major version that is installed.
fn data_dir_problem(dir: &Path, installed: Option<u32>) -> Option<String> {
    let label = format!("postgresql.data_dir {}", dir.display());
    let mut names = dir.read_dir().ok()?.flatten().map(|entry| entry.file_name());
    names.find(|name| hathi_postgres::data_dir::is_content(name))?;
    let Ok(version) = std::fs::read_to_string(dir.join("PG_VERSION")) else {
        return Some(format!("{label}: is not empty and holds no PG_VERSION; name another one"));
    };
    if !dir.join("pg_wal").is_dir() && !dir.join("pg_xlog").is_dir() {
        return Some(format!("{label}: has no pg_wal; it is not a complete data directory"));
    }
    let (version, installed) = (version.trim(), installed?);
    (version != installed.to_string()).then(|| {
        format!(
            "{label}: is of version {version}, and PostgreSQL {installed} is installed; correct \
             postgresql.bin_dir"
        )
    })
}

/// Checks that at least one server of the DCS answers. The embedded store is left out: its other members may not run
/// yet.
fn dcs_problem(section: &DcsSection) -> Option<String> {
    let servers = match section {
        DcsSection::Raft(_) => return None,
        // Only the Pod in which the agent will run knows the address of its API server.
        DcsSection::Kubernetes(_) => return None,
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) if etcd.srv.is_some() => {
            return etcd_srv_problem(section.name(), etcd);
        }
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) => &etcd.hosts,
        DcsSection::Consul(consul) => &consul.hosts,
        DcsSection::ZooKeeper(zookeeper) => &zookeeper.hosts,
        DcsSection::Redis(redis) => &redis.hosts,
    };
    if servers.iter().any(accepts_connection) {
        return None;
    }
    let (name, all) = (section.name(), join_addresses(servers));
    Some(format!("{name}: no server accepts a connection ({all}); start it or correct the hosts"))
}

fn accepts_connection(server: &Address) -> bool {
    let addresses = (server.host.as_str(), server.port).to_socket_addrs();
    let mut addresses = addresses.into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

fn join_addresses(servers: &[Address]) -> String {
    servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// As [`dcs_problem`], for servers that DNS lists. If DNS lists none, the configured hosts are used.
fn etcd_srv_problem(name: &str, etcd: &EtcdSection) -> Option<String> {
    let resolved = match crate::cli::runtime() {
        Ok(runtime) => runtime.block_on(hathi_stores::named_by_dns(etcd, RESOLVE_TIMEOUT)),
        Err(why) => Err(why.to_string()),
    };
    let urls = match resolved {
        Ok(urls) => urls,
        Err(why) if etcd.hosts.is_empty() => return Some(format!("{name}: {why}")),
        Err(why) => {
            eprintln!("warning: {name}: {why}; the hosts are used");
            let is_unreachable = !etcd.hosts.iter().any(accepts_connection);
            let all = join_addresses(&etcd.hosts);
            return is_unreachable
                .then(|| format!("{name}: no host accepts a connection either ({all})"));
        }
    };
    let servers: Vec<Address> =
        urls.iter().filter_map(|url| Address::parse(UrlParts::of(url).hosts, None)).collect();
    let all = join_addresses(&servers);
    (!servers.iter().any(accepts_connection))
        .then(|| format!("{name}: no server that DNS names accepts a connection ({all})"))
}

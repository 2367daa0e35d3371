//! Checks for problems that can be found before anything is touched. Each problem is one line:
//! what, where, what to do.

use hathi_config::{ConfigIssue, DcsSection, Listen, Local};
use hathi_postgres::PostgresSettings;
use std::io::ErrorKind;
use std::net::{TcpListener, ToSocketAddrs};
use std::path::Path;

/// Prints warnings to stderr, for commands that a person runs. The agent logs them instead.
pub fn print_warnings(warnings: &[ConfigIssue]) {
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
}

/// Checks whether the agent can be started.
///
/// # Errors
/// The first problem, in one line.
pub fn check_before_start(local: &Local, postgres: &PostgresSettings) -> anyhow::Result<()> {
    let data_dir = &local.postgresql.data_dir;
    if let Some(patroni) = super::processes().find(|it| is_patroni_of(it, data_dir) == Some(true)) {
        anyhow::bail!(
            "Patroni (pid {}) manages {}; stop it first, as docs/patroni.md says",
            patroni.file_name().unwrap_or_default().display(),
            data_dir.display()
        );
    }
    hathi_postgres::settings::preflight::preflight(postgres).map_err(anyhow::Error::msg)?;
    let ports = agent_port_problems(local).into_iter().map(|problem| problem.text);
    match ports.chain(tls_problems(local, postgres)).next() {
        Some(problem) => Err(anyhow::Error::msg(problem)),
        None => Ok(()),
    }
}

/// Detects an agent of Patroni whose configuration names this data directory. Patroni takes no lock, and opens its port
/// only when the store has answered. `process`: a directory in /proc. `None`: it is no such agent, or has ended.
fn is_patroni_of(process: &Path, data_dir: &Path) -> Option<bool> {
    let read = |name| {
        let bytes = std::fs::read(process.join(name)).ok()?;
        Some(Vec::from_iter(
            String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned),
        ))
    };
    let words = read("cmdline")?;
    let (_, arguments) = words.split_first().filter(|(program, _)| program.contains("python"))?;
    let mut arguments = arguments.iter().skip_while(|word| word.starts_with('-'));
    arguments.next().filter(|script| Path::new(script).file_stem() == Some("patroni".as_ref()))?;
    // With an option it only checks or writes a file.
    if arguments.clone().any(|word| word.starts_with('-')) {
        return None;
    }
    let directory = process.join("cwd").read_link().ok()?;
    let file = arguments.next().map(|file| directory.join(file));
    let variables = read("environ")?;
    let pairs = variables.iter().filter_map(|variable| variable.split_once('='));
    let environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let named = hathi_config::named_paths(file.as_deref(), &environment).postgres;
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    Some(resolve(&directory.join(named.first()?)) == resolve(data_dir))
}

/// Lists the certificates, keys and revocation lists that the agent needs and cannot use.
pub fn tls_problems(local: &Local, postgres: &PostgresSettings) -> Vec<String> {
    let logins = [
        ("superuser", &postgres.superuser),
        ("replication", &postgres.replication),
        ("rewind", postgres.rewind_login()),
    ];
    let of_logins = logins.into_iter().find_map(|(name, login)| {
        let why = hathi_pgclient::check_revocation_lists(login).err()?;
        Some(format!("postgresql.authentication.{name}: {why}"))
    });
    let of_client = hathi_rest::client::ClientSettings::for_agent(&local.ctl);
    let client = hathi_rest::client::HttpClient::new(&of_client);
    let problems = [
        hathi_api::load_tls(&local.restapi).err().map(|why| why.to_string()),
        client.err().map(|why| why.to_string()),
        hathi_stores::check_files(&local.dcs).err().map(|why| why.to_string()),
        of_logins,
    ];
    problems.into_iter().flatten().collect()
}

/// The reason why this node cannot listen on an address.
pub struct PortProblem {
    pub text: String,
    /// Another program listens there.
    pub is_in_use: bool,
}

/// Checks every port of this node. The port of a PostgreSQL that already runs in the data directory
/// is not checked.
pub fn port_problems(local: &Local) -> Vec<PortProblem> {
    let mut problems = agent_port_problems(local);
    if !local.postgresql.data_dir.join("postmaster.pid").exists() {
        problems.extend(listen_problem("postgresql.listen", &local.postgresql.listen));
    }
    problems
}

/// Checks that no other PostgreSQL has the Unix socket of this one. Debian's own has, after a plain installation.
pub fn socket_conflict(postgres: &PostgresSettings) -> Option<String> {
    postgres.socket_locks().iter().find_map(|lock| {
        let other = hathi_process::other_socket_owner(&postgres.data_dir, lock)?;
        Some(format!(
            "postgresql.listen: the PostgreSQL in {} has the socket {}; choose another port, or stop and disable that \
             server, or take it over with `hathi init --take-over`",
            other.display(),
            lock.with_extension("").display()
        ))
    })
}

/// Checks the ports that this process itself will listen on.
fn agent_port_problems(local: &Local) -> Vec<PortProblem> {
    let mut problems = Vec::new();
    problems.extend(listen_problem("restapi.listen", &local.restapi.listen));
    if let DcsSection::Raft(raft) = &local.dcs {
        let hosts = vec![raft.bind_addr.host.clone()];
        let address = Listen { hosts, port: raft.bind_addr.port };
        problems.extend(listen_problem("raft.bind_addr", &address));
    }
    problems
}

fn listen_problem(key: &str, listen: &Listen) -> Option<PortProblem> {
    listen.hosts.iter().find_map(|host| bind_problem(key, host, listen.port))
}

/// Checks a port by binding it for a moment. It connects to nothing.
fn bind_problem(key: &str, host: &str, port: u16) -> Option<PortProblem> {
    let name = if matches!(host, "*" | "") { "0.0.0.0" } else { host };
    let problem = |why: &str, is_in_use| {
        Some(PortProblem { text: format!("{key} {host}:{port}: {why}"), is_in_use })
    };
    let addresses = match (name, port).to_socket_addrs() {
        Ok(addresses) => addresses,
        Err(error) => return problem(&format!("{error}; correct the host name"), false),
    };
    for address in addresses {
        match TcpListener::bind(address).map_err(|error| error.kind()) {
            Ok(_) => {}
            Err(ErrorKind::AddrInUse) => {
                let why = "the port is in use; stop what listens there or choose another port";
                return problem(why, true);
            }
            Err(ErrorKind::AddrNotAvailable) if host == "localhost" => {}
            Err(ErrorKind::AddrNotAvailable) => {
                return problem("this machine does not have that address; correct it", false);
            }
            Err(kind) => return problem(&format!("cannot listen there: {kind}"), false),
        }
    }
    None
}

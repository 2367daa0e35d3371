//! The services of one cluster's balancer, with their files. They leave the distribution's own unit and files alone.

use super::cluster::{Cluster, api_login};
use super::lookup_role::LookupRole;
use crate::cli::init::systemd::{SYSTEM_UNITS, systemctl};
use crate::cli::init::{Report, SYSTEM_FILES};
use anyhow::Context;
use hathi_config::Address;
use hathi_process::owner::User;
use hathi_rest::traffic::router_password;
use hathi_route::configuration::{Balancer, Listener, haproxy, pgbouncer};
use openssl::x509::X509;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::slice;

/// The file that has the host and the port for writes.
const ADDRESS_FILE: &str = "address";

/// HAProxy or PgBouncer on this machine.
pub struct Program {
    balancer: Balancer,
    path: PathBuf,
    pub user: User,
    /// It is a PgBouncer that prepares a statement again for each transaction of its client.
    pub keeps_prepared_statements: bool,
}

impl Program {
    pub fn find(balancer: Balancer) -> anyhow::Result<Self> {
        // Debian runs PgBouncer as postgres.
        let (name, other_user) = match balancer {
            Balancer::Haproxy => ("haproxy", None),
            Balancer::Pgbouncer => ("pgbouncer", Some("postgres")),
        };
        let path = ["/usr/sbin", "/usr/bin"]
            .map(|it| Path::new(it).join(name))
            .into_iter()
            .find(|it| it.is_file());
        let user = User::by_name(name).or_else(|| User::by_name(other_user?));
        let (path, user) = path
            .zip(user)
            .with_context(|| format!("--balancer: install the package {name} first"))?;
        let keeps_prepared_statements = balancer == Balancer::Pgbouncer && {
            let output = Command::new(&path).arg("--version").output().with_context(|| name)?;
            let text = String::from_utf8_lossy(&output.stdout);
            let version = text.split([' ', '.', '\n']).filter_map(|part| part.parse::<u32>().ok());
            version.take(2).ge([1, 22])
        };
        Ok(Self { balancer, path, user, keeps_prepared_statements })
    }
}

pub struct Service {
    pub name: String,
    /// The text of its unit.
    pub unit: String,
    pub files: Vec<(PathBuf, String)>,
    /// A reload of HAProxy leaves the sessions with its old process, where the router cannot end them.
    pub can_reload: bool,
}

/// The places of one cluster's balancer.
pub struct Installation {
    pub directory: PathBuf,
    /// The beginning of the name of each service. No cluster has a dot in its name.
    pub prefix: String,
}

impl Installation {
    pub fn of(cluster: &str) -> Self {
        Self {
            directory: Path::new(SYSTEM_FILES).join(format!("{cluster}.balancer")),
            prefix: format!("hathi-{cluster}."),
        }
    }

    pub fn authority(&self) -> PathBuf {
        self.directory.join("ca.crt")
    }

    /// Returns the address for writes of the balancer that is set up.
    pub fn address(&self) -> Option<Address> {
        let text = std::fs::read_to_string(self.directory.join(ADDRESS_FILE)).ok()?;
        Address::parse(text.trim(), None).filter(|it| it.port < u16::MAX)
    }

    /// Returns each router, followed by its balancer. `writes` is what `address` resolves to.
    pub fn services(
        &self,
        program: &Program,
        address: &Address,
        writes: SocketAddr,
        cluster: &Cluster,
    ) -> anyhow::Result<Vec<Service>> {
        let listener = |name: &str| Listener {
            writes,
            reads: SocketAddr::new(writes.ip(), writes.port() + 1),
            networks: cluster.client_networks().chain([writes.ip().into()]).collect(),
            authority: cluster.has_tls().then(|| self.authority()),
            sockets: format!("/run/{}{name}", self.prefix).into(),
        };
        let mut common = vec![(self.directory.join(ADDRESS_FILE), format!("{address}\n"))];
        let members = Vec::from_iter(cluster.members.iter().map(|it| it.short_form()));
        let mut router = json!({"scope": cluster.node.cluster, "members": members});
        if let Some(group) = cluster.node.document["citus"].get("group") {
            router["citus"]["group"] = group.clone();
        }
        if cluster.has_tls() {
            router["ctl"]["cacert"] = json!(self.authority());
            common.push(keep_valid(self.authority(), cluster, None, || {
                cluster.authority.certificate()
            })?);
        }
        if program.balancer == Balancer::Haproxy {
            let (listener, file) = (listener("haproxy"), self.directory.join("haproxy.cfg"));
            router["haproxy"]["socket"] = json!(listener.sockets.join(haproxy::RUNTIME_SOCKET));
            let command = format!("-db -f {}", file.display());
            let own = vec![(file, haproxy::for_listener(&listener))];
            let pair = self.pair("haproxy", program, address, &command, &router, [common, own]);
            return pair.map(Vec::from);
        }
        let role = LookupRole::of(cluster, &address.host);
        let shared = self.access_files(&listener(""), &address.host, &role, cluster)?;
        let [username, password] = api_login(&cluster.node);
        router["ctl"]["authentication"] =
            json!({"username": username, "password": router_password(password)});
        // One PgBouncer has one port.
        let mut services = Vec::new();
        for (name, reads) in [("writes", false), ("reads", true)] {
            let (listener, file) = (listener(name), self.directory.join(format!("{name}.ini")));
            let own = if reads { listener.reads } else { listener.writes };
            let databases =
                PathBuf::from(format!("/var/lib/{}{name}-router/databases.ini", self.prefix));
            router["pgbouncer"] = json!({
                "admin": {"host": listener.sockets, "port": own.port()},
                "databases_file": databases,
                "databases": {"*": {"reads": reads, "auth_user": role.name}},
            });
            let command = file.display().to_string();
            let text = pgbouncer::for_listener(
                &listener,
                own,
                &databases,
                &self.directory,
                program.keeps_prepared_statements,
            );
            let files = [common.clone(), [shared.clone(), vec![(file, text)]].concat()];
            services.extend(self.pair(name, program, address, &command, &router, files)?);
        }
        Ok(services)
    }

    /// Returns the files by which PgBouncer and its clients check each other.
    fn access_files(
        &self,
        listener: &Listener,
        host: &String,
        role: &LookupRole,
        cluster: &Cluster,
    ) -> anyhow::Result<Vec<(PathBuf, String)>> {
        let path = |name| self.directory.join(name);
        let mut files = vec![
            (path(pgbouncer::ACCESS_RULES), pgbouncer::access_rules(listener)),
            (path(pgbouncer::USER_LIST), pgbouncer::user_list(&role.name, &role.password)),
        ];
        if cluster.has_tls() {
            let issue =
                || cluster.authority.issue_for_server(slice::from_ref(host), &cluster.chain);
            files.push(keep_valid(path(pgbouncer::CERTIFICATE), cluster, Some(host), issue)?);
        }
        Ok(files)
    }

    /// Returns a router and its balancer. The files are those of both, and those of the balancer alone.
    fn pair(
        &self,
        name: &str,
        program: &Program,
        address: &Address,
        arguments: &str,
        router: &Value,
        [common, own]: [Vec<(PathBuf, String)>; 2],
    ) -> anyhow::Result<[Service; 2]> {
        let (router_file, unit) =
            (self.directory.join(format!("{name}-router.yml")), format!("{}{name}", self.prefix));
        let hathi = std::env::current_exe().context("the path of hathi")?;
        let service = |name: &str, order: &str, lines: String, files, can_reload| Service {
            name: format!("{name}.service"),
            // With the address, so that a change of it restarts the service.
            unit: format!(
                include_str!("unit.in"),
                address = address,
                order = order,
                user = program.user.name,
                lines = lines
            ),
            files,
            can_reload,
        };
        let of_router = format!(
            "Type=notify\nExecStart=\"{}\" route {}\nStateDirectory={unit}-router\nWatchdogSec=10\nWatchdogSignal=SIGKILL\nNice=-10",
            hathi.display(),
            router_file.display()
        );
        // After SIGTERM, PgBouncer 1.23 and later wait until their clients leave.
        let is_pgbouncer = program.balancer == Balancer::Pgbouncer;
        let of_balancer = format!(
            "ExecStart={} {arguments}\nRuntimeDirectory={unit}\nRuntimeDirectoryMode=0700\nLimitNOFILE=65536{}",
            program.path.display(),
            if is_pgbouncer { "\nKillSignal=SIGINT\nTimeoutStopSec=5" } else { "" }
        );
        let router_files = [common.clone(), vec![(router_file, format!("{router:#}\n"))]].concat();
        Ok([
            service(&format!("{unit}-router"), "", of_router, router_files, true),
            // PgBouncer includes a file that the router writes.
            service(
                &unit,
                &format!(" {unit}-router.service"),
                of_balancer,
                [common, own].concat(),
                is_pgbouncer,
            ),
        ])
    }

    /// Stops and deletes the services and the files that these do not need.
    pub fn remove_all_but(&self, report: &Report, services: &[Service]) -> anyhow::Result<()> {
        let list = |directory: &Path| std::fs::read_dir(directory).into_iter().flatten().flatten();
        let remove = ("Removed", "remove");
        for unit in list(Path::new(SYSTEM_UNITS)).filter(|it| it.path().is_file()) {
            let name = unit.file_name().to_string_lossy().into_owned();
            if name.starts_with(&self.prefix) && services.iter().all(|service| service.name != name)
            {
                report.change(remove, format!("the service {name}."), || {
                    systemctl(&["disable", "--now", &name])?;
                    std::fs::remove_file(unit.path())?;
                    systemctl(&["daemon-reload"])
                })?;
            }
        }
        let is_needed =
            |path: &PathBuf| services.iter().flat_map(|it| &it.files).any(|(it, _)| it == path);
        for path in list(&self.directory).map(|it| it.path()).filter(|path| !is_needed(path)) {
            report.change(remove, path.display(), || Ok(std::fs::remove_file(&path)?))?;
        }
        if services.is_empty() && !report.dry_run {
            let _ = std::fs::remove_dir(&self.directory);
        }
        Ok(())
    }
}

/// Returns the file as it is if the cluster's authority has made its certificate, for this host, and it lasts for a month.
/// No two new ones are alike.
fn keep_valid(
    path: PathBuf,
    cluster: &Cluster,
    host: Option<&String>,
    make: impl FnOnce() -> Result<String, hathi_secret::SecretError>,
) -> anyhow::Result<(PathBuf, String)> {
    let now = chrono::Utc::now().timestamp().unsigned_abs();
    let is_valid = |old: X509| {
        cluster.authority.has_signed(&old)
            && host.is_none_or(|host| hathi_tls::hosts(&old).contains(host))
            && hathi_tls::validity(&old).is_ok_and(|it| !hathi_config::is_expiring(&it, now))
    };
    let old = std::fs::read_to_string(&path).ok();
    let old = old.filter(|text| X509::from_pem(text.as_bytes()).is_ok_and(is_valid));
    Ok((path, old.map_or_else(make, Ok)?))
}

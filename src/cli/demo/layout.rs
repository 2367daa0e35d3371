//! Layout of the demo's cluster: its directory, its ports, the OS user that runs it, and the file
//! of each agent. All problems that can be found in advance are found here, before anything is
//! started.

use crate::cli::configuration_file;
use crate::cli::demo::DemoArgs;
use crate::cli::demo::balancer::{self, BalancerPlan};
use crate::cli::demo::program;
use crate::cli::installation;
use anyhow::{Context, bail, ensure};
use hathi_process::owner::{self, User};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Directory and ports of one node.
#[derive(Clone, Debug)]
pub struct NodePlan {
    pub name: String,
    pub dir: PathBuf,
    pub pg_port: u16,
    pub rest_port: u16,
    pub raft_port: u16,
}

impl NodePlan {
    pub fn file(&self) -> PathBuf {
        self.dir.join("hathi.yml")
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("hathi.log")
    }

    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the pid of the postmaster, if it lives.
    pub fn postmaster(&self) -> Option<u32> {
        hathi_process::find(&self.data()).map(|id| id.pid.cast_unsigned())
    }
}

/// The layout of the whole cluster. Its directories and files exist.
#[derive(Debug)]
pub struct ClusterLayout {
    pub dir: PathBuf,
    pub nodes: Vec<NodePlan>,
    pub balancer: Option<BalancerPlan>,
    pub store: String,
    pub password: String,
    pub replication_password: String,
    pub program: PathBuf,
    /// How an operator calls this program.
    pub command: String,
    keep: bool,
    /// True if the demo created the directory itself, not only what is in it, and may remove it.
    owns_directory: bool,
}

pub const SCOPE: &str = "demo";
pub const SUPERUSER: &str = "postgres";
pub const REPLICATION_USER: &str = "replicator";

impl ClusterLayout {
    /// Chooses the layout, and creates its directories and files. Root becomes the user of the cluster as soon as the
    /// directory exists.
    ///
    /// # Errors
    /// The first problem, in one line; nothing is left on disk then.
    ///
    /// # Safety
    /// The process has only one thread.
    pub unsafe fn prepare(args: &DemoArgs) -> anyhow::Result<Self> {
        let bin_dir = installation::postgres_bin_dir(args.bin_dir.as_deref())?;
        let run_as = installation::run_as()?;
        let ports = choose_ports(args)?;
        let haproxy = args.haproxy.then(balancer::find_haproxy).transpose()?;
        let command = program::command_line_name();
        let (dir, is_new) = create_cluster_directory(args.dir.as_deref())?;
        if let Some(user) = run_as {
            let give = || {
                let opened =
                    owner::act_as_owner_of(&dir, || configuration_file::open_directory(&dir))?;
                std::os::unix::fs::fchown(opened, Some(user.uid), Some(user.gid))
            };
            give()
                .with_context(|| format!("{} cannot be given to {}", dir.display(), user.name))?;
            // SAFETY: the caller has only one thread.
            unsafe { owner::become_user(User::by_id(user.uid)) }
                .with_context(|| format!("root cannot become the user {}", user.name))?;
        }
        let may_remove =
            |parent: &Path| rustix::fs::access(parent, rustix::fs::Access::WRITE_OK).is_ok();
        let owns_directory = is_new && dir.parent().is_some_and(may_remove);
        let balancer = haproxy.zip(ports.last()).map(|(program, port)| BalancerPlan {
            program,
            dir: dir.join("haproxy"),
            port: *port,
        });
        let mut layout = Self {
            balancer,
            dir,
            nodes: Vec::new(),
            store: if args.etcd.is_some() { "etcd3" } else { "raft" }.to_owned(),
            password: program::secret()?,
            replication_password: program::secret()?,
            program: PathBuf::new(),
            command,
            keep: args.keep,
            owns_directory,
        };
        if let Err(e) = layout.create_node_files(args, &bin_dir, &ports) {
            layout.keep = false;
            layout.clean_up(false);
            return Err(e);
        }
        Ok(layout)
    }

    fn create_node_files(
        &mut self,
        args: &DemoArgs,
        bin_dir: &Path,
        ports: &[u16],
    ) -> anyhow::Result<()> {
        self.program = program::runnable(&self.dir)?;
        self.nodes = (0..usize::from(args.nodes))
            .map(|i| {
                let name = format!("node{}", i + 1);
                let dir = self.dir.join(&name);
                let [pg_port, rest_port, raft_port] =
                    [ports[3 * i], ports[3 * i + 1], ports[3 * i + 2]];
                NodePlan { name, dir, pg_port, rest_port, raft_port }
            })
            .collect();
        for (i, node) in self.nodes.iter().enumerate() {
            let socket = node.dir.join(format!(".s.PGSQL.{}", node.pg_port));
            ensure!(
                socket.as_os_str().len() < 107,
                "{}: the path is too long for PostgreSQL's unix sockets; choose a shorter --dir",
                node.dir.display()
            );
            self.create_directory(&node.dir)?;
            self.write_private(&node.file(), &self.yaml(i, bin_dir, args.etcd.as_deref()))?;
        }
        self.balancer.iter().try_for_each(|balancer| self.create_directory(&balancer.dir))
    }

    fn create_directory(&self, dir: &Path) -> anyhow::Result<()> {
        std::fs::create_dir(dir).with_context(|| format!("{} cannot be created", dir.display()))
    }

    /// Writes a file that only the cluster's user may read.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn write_private(&self, file: &Path, text: &str) -> anyhow::Result<()> {
        std::fs::write(file, text)
            .with_context(|| format!("{} cannot be written", file.display()))?;
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600))
            .with_context(|| format!("{}: the mode cannot be set", file.display()))
    }

    /// Returns the text of one node's file: a small, complete example of what an agent needs.
    fn yaml(&self, index: usize, bin_dir: &Path, etcd: Option<&str>) -> String {
        let node = &self.nodes[index];
        let store = match etcd {
            Some(hosts) => format!("etcd3:\n  hosts: {hosts}\n"),
            None => {
                let others: Vec<String> = self
                    .nodes
                    .iter()
                    .filter(|n| n.name != node.name)
                    .map(|n| format!("127.0.0.1:{}", n.raft_port))
                    .collect();
                format!(
                    "raft:\n  data_dir: {}\n  self_addr: 127.0.0.1:{}\n  partner_addrs: [{}]\n  \
                     password: {}\n",
                    quoted(&node.dir.join("raft")),
                    node.raft_port,
                    others.iter().map(|a| format!("'{a}'")).collect::<Vec<_>>().join(", "),
                    self.replication_password
                )
            }
        };
        format!(
            "scope: {SCOPE}\nname: {name}\n\nrestapi:\n  listen: 127.0.0.1:{rest}\n  \
             connect_address: 127.0.0.1:{rest}\n\n{store}\nbootstrap:\n  dcs:\n    ttl: 10\n    \
             loop_wait: 2\n    retry_timeout: 3\n    maximum_lag_on_failover: 1048576\n    \
             postgresql:\n      use_pg_rewind: true\n      \
             use_slots: true\n  initdb:\n  - encoding: UTF8\n  - locale: C.UTF-8\n  \
             - data-checksums\n\npostgresql:\n  listen: 127.0.0.1:{pg}\n  \
             connect_address: 127.0.0.1:{pg}\n  data_dir: {data}\n  bin_dir: {bin}\n  \
             pgpass: {pgpass}\n  authentication:\n    superuser:\n      \
             username: {SUPERUSER}\n      password: {password}\n    replication:\n      \
             username: {REPLICATION_USER}\n      password: {replication}\n  parameters:\n    \
             unix_socket_directories: {dir}\n    shared_buffers: 16MB\n  pg_hba:\n  \
             - local all all trust\n  \
             - host replication {REPLICATION_USER} 127.0.0.1/32 scram-sha-256\n  \
             - host all all 127.0.0.1/32 scram-sha-256\n",
            name = node.name,
            rest = node.rest_port,
            pg = node.pg_port,
            data = quoted(&node.data()),
            bin = quoted(bin_dir),
            pgpass = quoted(&node.dir.join("pgpass")),
            dir = quoted(&node.dir),
            password = self.password,
            replication = self.replication_password,
        )
    }

    /// Returns a connection string for `psql` that leads to the current primary.
    pub fn url(&self) -> String {
        let hosts: Vec<String> =
            self.nodes.iter().map(|n| format!("127.0.0.1:{}", n.pg_port)).collect();
        format!(
            "postgresql://{SUPERUSER}:{}@{}/postgres?target_session_attrs=read-write",
            self.password,
            hosts.join(",")
        )
    }

    /// Removes what was created, unless it is to be kept. Returns the directory if it still exists.
    pub fn clean_up(&self, failed: bool) -> Option<PathBuf> {
        if self.keep || failed {
            // The agents' logs are needed to find the cause.
            return Some(self.dir.clone());
        }
        let removed = if self.owns_directory {
            std::fs::remove_dir_all(&self.dir)
        } else {
            let of_balancer = self.balancer.iter().map(|balancer| &balancer.dir);
            self.nodes
                .iter()
                .map(|node| &node.dir)
                .chain(of_balancer)
                .try_for_each(std::fs::remove_dir_all)
        };
        removed.err().map(|_| self.dir.clone())
    }
}

/// Formats a path as a YAML scalar.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', "''"))
}

fn create_cluster_directory(requested: Option<&Path>) -> anyhow::Result<(PathBuf, bool)> {
    let Some(requested) = requested else {
        let dir = tempfile::Builder::new().prefix("hathi-demo-").tempdir();
        return Ok((dir.context("no temporary directory can be created")?.keep(), true));
    };
    let dir = std::path::absolute(requested)
        .with_context(|| format!("{} is not a usable path", requested.display()))?;
    match std::fs::read_dir(&dir) {
        Ok(mut entries) => {
            ensure!(
                entries.next().is_none(),
                "--dir {}: not empty; the demo needs a new or empty directory",
                dir.display()
            );
            Ok((dir, false))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            owner::act_as_owner_of(dir.parent().unwrap_or(&dir), || std::fs::create_dir(&dir))
                .with_context(|| format!("--dir {}: cannot be created", dir.display()))?;
            Ok((dir, true))
        }
        Err(e) => bail!("--dir {}: {e}", dir.display()),
    }
}

/// The range in which free ports are searched: below the one from which the kernel takes ports for
/// outgoing connections.
const PORT_RANGE: std::ops::Range<u16> = 15430..31000;

/// Chooses three ports for each node: PostgreSQL, REST, the embedded store. HAProxy's port follows, if it is wanted.
fn choose_ports(args: &DemoArgs) -> anyhow::Result<Vec<u16>> {
    let nodes = args.nodes;
    let ports_from = |base: u16| -> Vec<u16> {
        (0..nodes)
            .flat_map(|i| [base + i, base + 10 + i, base + 20 + i])
            .chain(args.haproxy.then_some(base + 19))
            .collect()
    };
    let try_bind = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).map(drop);
    let Some(base) = args.port_base else {
        let claim = |base: u16| {
            let listener = TcpListener::bind(("127.0.0.1", base + 29)).ok()?;
            let ports =
                Some(ports_from(base)).filter(|it| it.iter().all(|p| try_bind(p).is_ok()))?;
            // The servers bind their ports later. This one keeps a second demo away until the process ends.
            std::mem::forget(listener);
            Some(ports)
        };
        return PORT_RANGE.step_by(50).find_map(claim).context("no free ports on 127.0.0.1");
    };
    let last = u16::MAX - 20 - nodes;
    ensure!(base >= 1024 && base <= last, "--port-base {base}: must lie between 1024 and {last}");
    let ports = ports_from(base);
    for port in &ports {
        try_bind(port)
            .with_context(|| format!("--port-base {base}: port {port} cannot be used"))?;
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, Command, FromArgMatches};

    #[test]
    fn two_demos_that_start_together_get_different_ports() {
        let matches = DemoArgs::augment_args(Command::new("demo")).get_matches_from(["demo"]);
        let args = DemoArgs::from_arg_matches(&matches).unwrap();
        let (first, second) = (choose_ports(&args).unwrap(), choose_ports(&args).unwrap());
        assert!(first.iter().all(|port| !second.contains(port)), "{first:?} {second:?}");
    }
}

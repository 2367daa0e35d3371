//! The answers to `hathi init`, and the two texts that follow from them: this node's file, and the commands of the
//! other nodes.

use super::InitArgs;
use super::citus::DATABASE;
use super::floating_address::{ALL_ADDRESSES, KEY};
use hathi_config::Address;
use hathi_postgres::settings::citus::CERTIFICATE_METHOD;
use hathi_secret::ClusterSecret;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The section of the embedded store.
pub const EMBEDDED: &str = "raft";
pub const POSTGRES_PORT: u16 = 5432;
pub const API_PORT: u16 = 8008;
pub const RAFT_PORT: u16 = 2222;

/// One node.
pub struct NodePlan<'a> {
    /// The options for which there is no question.
    pub args: &'a InitArgs,
    pub cluster: String,
    pub name: String,
    /// An IP address or a host name, as are `others`.
    pub address: String,
    pub others: Vec<String>,
    pub floating_address: Option<IpAddr>,
    /// Networks.
    pub clients: Vec<String>,
    /// The name of the store's section.
    pub store: String,
    pub store_hosts: Vec<String>,
    pub bin_dir: PathBuf,
    /// The parent of the data directory.
    pub directory: PathBuf,
    pub has_tls: bool,
    /// The names in the other nodes' certificates under which clients reach the cluster, such as a balancer's.
    pub shared_hosts: Vec<String>,
    /// See [`hathi_secret::NodeFile::chain`].
    pub chain: String,
    pub starts_service: bool,
    /// What the operator is told about memory and WAL.
    pub sizes: String,
}

/// The files of a node with TLS.
pub struct TlsFiles {
    /// The node's certificate and its key.
    pub node: PathBuf,
    pub authority: PathBuf,
}

impl TlsFiles {
    /// Returns the names beside the node's configuration file.
    pub fn beside(file: &Path) -> Self {
        Self { node: file.with_extension("node.pem"), authority: file.with_extension("ca.crt") }
    }
}

pub fn with_port(host: &str, port: u16) -> String {
    Address { host: host.to_owned(), port }.to_string()
}

impl NodePlan<'_> {
    /// Returns the data directory, or with a suffix a path beside it.
    pub fn path(&self, suffix: &str) -> PathBuf {
        self.directory.join(format!("hathi-{}{suffix}", self.cluster))
    }

    /// Returns the file that allows the first start. It lies on the volume of the data.
    pub fn permit_file(&self) -> PathBuf {
        self.path("_cluster.create")
    }

    /// Returns the commented configuration. Values are written as JSON, which YAML reads unchanged.
    pub fn configuration(
        &self,
        secret: &ClusterSecret,
        sockets: &Path,
        tls: Option<&TlsFiles>,
    ) -> String {
        let host = if tls.is_some() { "hostssl" } else { "host" };
        let path = |path: &Path| json!(path.to_string_lossy());
        let (node, authority) =
            tls.map(|tls| (path(&tls.node), path(&tls.authority))).unwrap_or_default();
        let with_tls = |lines: String| if tls.is_some() { lines } else { String::new() };
        let store_tls = with_tls(format!(
            "\n  # The members prove themselves by their certificates, or else by the password.\n  cacert: {authority}\n  cert: {node}"
        ));
        let floating_address = self.floating_address.map(|address| {
            format!("\n# `hathi set-floating-address` changes the address that follows the primary.\n{KEY}: \"{address}\"")
        });
        let listen_host =
            if floating_address.is_some() { ALL_ADDRESSES } else { self.address.as_str() };
        let [citus, citus_login, citus_authority, citus_rule] =
            self.citus_lines(&node, &authority).unwrap_or_default();
        format!(
            include_str!("node.yml.in"),
            secret = secret.text(&self.cluster),
            scope = json!(self.cluster),
            name = json!(self.name),
            api = with_port(&self.address, self.args.api_port()),
            postgres = with_port(&self.address, self.args.postgres_port()),
            postgres_listen = with_port(listen_host, self.args.postgres_port()),
            floating_address = floating_address.unwrap_or_default(),
            store = self.store_section(secret, &store_tls),
            api_tls = with_tls(format!(
                "\n  # The certificate with its key; `hathi renew-certificate THIS_FILE` replaces it.\n  certfile: {node}\n  cafile: {authority}\n\n\
                 # With a certificate of its own, this node verifies those of the others.\nctl:\n  certfile: {node}"
            )),
            login_tls =
                with_tls(format!("\n      sslmode: verify-ca\n      sslrootcert: {authority}")),
            server_tls = with_tls(format!(
                "\n    ssl: \"on\"\n    ssl_cert_file: {node}\n    ssl_key_file: {node}"
            )),
            replication_limits = self.replication_limits().unwrap_or_default(),
            defaults = self.cluster_defaults(),
            database = self.database_lines(secret).unwrap_or_default(),
            data_dir = path(&self.path("")),
            pgpass = path(&self.path(".pgpass")),
            permit_file = path(&self.permit_file()),
            bin_dir = path(&self.bin_dir),
            sockets = path(sockets),
            api_password = secret.password("restapi"),
            superuser_password = secret.password("superuser"),
            replication_password = secret.password("replication"),
            rewind_password = secret.password("rewind"),
            pg_hba = self.pg_hba(host).join("\n      - "),
            host = host,
            citus = citus,
            citus_login = citus_login,
            citus_authority = citus_authority,
            citus_rule = citus_rule,
        )
    }

    /// Returns the lines of `bootstrap.database`. Restored data bring their own roles.
    fn database_lines(&self, secret: &ClusterSecret) -> Option<String> {
        let name =
            self.args.database.as_ref().filter(|_| self.args.backup.from_backup.is_none())?;
        let password = super::database::first_password(secret, name);
        Some(format!(
            "\n  # The application's database, and the first password of its owner.\n  database:\n    name: \"{name}\"\n    password: \"{password}\""
        ))
    }

    /// Returns the section `citus`, and the three settings by which the groups admit each other.
    fn citus_lines(&self, node: &Value, authority: &Value) -> Option<[String; 4]> {
        Some([
            format!(
                "\n\n# Group 0 is the coordinator.\ncitus:\n  group: {}\n  database: {DATABASE}",
                self.args.citus_group?
            ),
            format!("\n      sslcert: {node}\n      sslkey: {node}"),
            format!(
                "\n    # Add no other authority: its certificates would pass for those of the members.\n    ssl_ca_file: {authority}"
            ),
            format!(
                "\n  # Citus acts for each role, and proves itself by the node's certificate.\n  - hostssl {DATABASE} all {{address}} {CERTIFICATE_METHOD}"
            ),
        ])
    }

    /// Returns the lines of `bootstrap.dcs` for the defaults of a new cluster, with the number of standbys that confirm a
    /// commit in a cluster of this size.
    fn cluster_defaults(&self) -> String {
        let nodes = self.nodes().count();
        let count = hathi_ha::node_count::for_size(nodes, nodes);
        let mut lines = String::new();
        for row in &hathi_config::new_cluster::CLUSTER_DEFAULTS {
            let key = row.key;
            let value = match key {
                "automatic_node_count" => count.into(),
                "fast_failover" if self.args.fast_failover == Some(false) => "off".into(),
                _ => (row.value)(),
            };
            let value = hathi_config::to_flow_yaml(&value);
            let (first, rest) = row.effect.split_at(1);
            lines += &format!("\n    # {}{rest}.\n    {key}: {value}", first.to_uppercase());
        }
        if count > 1 {
            lines += &format!(
                "\n    # So many standbys confirm a commit, and so many nodes may fail together.\n    synchronous_node_count: {count}"
            );
        }
        lines
    }

    /// Returns the lines of `bootstrap.dcs.postgresql` that a large cluster needs.
    fn replication_limits(&self) -> Option<String> {
        use hathi_ha::node_count::{REPLICATION_LIMITS, replication_limit};
        let limit = replication_limit(self.nodes().count())?;
        let values = REPLICATION_LIMITS.map(|name| format!("{name}: {limit}")).join(", ");
        Some(format!(
            "\n      # The leader raises these when more nodes join.\n      parameters: {{{values}}}"
        ))
    }

    fn store_section(&self, secret: &ClusterSecret, tls: &str) -> String {
        if self.store != EMBEDDED {
            return format!("{}:\n  hosts: {}", self.store, json!(self.store_hosts));
        }
        // The file of this node will never name the nodes that join later.
        let state = if self.others.is_empty() {
            "\n  # After the loss of its disk, this node waits for the others and begins no second cluster.\n  initial_cluster_state: existing"
        } else {
            ""
        };
        let member = |address: &String| with_port(address, self.args.raft_port());
        format!(
            "raft:\n  self_addr: {}\n  partner_addrs: {}\n  data_dir: {}\n  password: {}{state}{tls}",
            json!(member(&self.address)),
            json!(self.others.iter().map(member).collect::<Vec<_>>()),
            json!(self.path(".raft").to_string_lossy()),
            json!(secret.password("raft")),
        )
    }

    fn pg_hba(&self, host: &str) -> Vec<String> {
        let clients =
            self.clients.iter().map(|network| format!("{host} all all {network} scram-sha-256"));
        std::iter::once("local all all peer".to_owned()).chain(clients).collect()
    }

    fn nodes(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.address).chain(&self.others)
    }

    /// Returns the hosts for the node's certificate.
    pub fn certificate_hosts(&self) -> Vec<String> {
        let floating = self.floating_address.map(|address| address.to_string());
        let floating = floating.filter(|host| !self.shared_hosts.contains(host));
        std::iter::once(&self.address).chain(&self.shared_hosts).cloned().chain(floating).collect()
    }

    /// Returns a URI for libpq that finds the primary, and gives up a session with a dead machine. It also names the nodes
    /// in `joining_later`, because each may become the primary.
    pub fn connection_string(
        &self,
        superuser: &str,
        tls: Option<&TlsFiles>,
        joining_later: &[String],
    ) -> String {
        let port = self.args.postgres_port();
        let mut hosts: Vec<_> = match self.floating_address {
            Some(address) => vec![with_port(&address.to_string(), port)],
            None => self.nodes().chain(joining_later).map(|host| with_port(host, port)).collect(),
        };
        // As `hathi ctl dsn` has them.
        hosts.sort();
        let authority = tls.map(|files| files.authority.to_string_lossy());
        hathi_ctl::Driver::Libpq.connection_string(
            hathi_ctl::Target::Primary,
            Some(superuser),
            &hosts,
            authority.as_deref(),
        )
    }

    /// Returns the command with which another node joins through this one, when its agent runs.
    pub fn join_command(&self) -> String {
        let start = if self.starts_service { " --start" } else { "" };
        let floating = self.floating_address.map(|it| format!(" --floating-address {it}"));
        let member = with_port(&self.address, self.args.api_port());
        let group =
            self.args.citus_group.map(|it| format!(" --citus-group {it}")).unwrap_or_default();
        format!("hathi init --join {member}{group}{start}{}", floating.unwrap_or_default())
    }

    /// Returns the command that makes `node` a member of the same cluster. It contains no secret.
    pub fn command_for(&self, node: &str) -> String {
        let others: Vec<String> = self.nodes().filter(|other| *other != node).cloned().collect();
        let port = |port: u16, default: u16| (port != default).then(|| port.to_string());
        let list = |items: &[String]| (!items.is_empty()).then(|| items.join(","));
        let is_declined = self.args.fast_failover == Some(false);
        let options = [
            ("--cluster", Some(self.cluster.clone())),
            ("--address", Some(node.to_string())),
            ("--others", list(&others)),
            ("--citus-group", self.args.citus_group.map(|it| it.to_string())),
            ("--store", (self.store != EMBEDDED).then(|| self.store.clone())),
            ("--store-hosts", list(&self.store_hosts)),
            ("--tls", (!self.has_tls).then(|| "no".to_owned())),
            ("--clients", list(&self.clients)),
            ("--database", self.args.database.clone()),
            ("--floating-address", self.floating_address.map(|address| address.to_string())),
            ("--fast-failover", is_declined.then(|| "no".to_owned())),
            ("--backup", self.args.backup.backup.clone()),
            ("--backup-tool", self.args.backup.backup_tool.clone()),
            // All nodes need the same major version, whatever else is installed.
            ("--bin-dir", Some(self.bin_dir.display().to_string())),
            (
                "--directory",
                self.args.directory.as_ref().map(|_| self.directory.display().to_string()),
            ),
            ("--postgres-port", port(self.args.postgres_port(), POSTGRES_PORT)),
            ("--api-port", port(self.args.api_port(), API_PORT)),
            ("--raft-port", port(self.args.raft_port(), RAFT_PORT)),
        ];
        let mut words = vec!["hathi", "init", "--join", "--yes"];
        words.extend(self.starts_service.then_some("--start"));
        for (option, value) in &options {
            words.extend(value.iter().flat_map(|value| [*option, value.as_str()]));
        }
        shell_words::join(words)
    }
}

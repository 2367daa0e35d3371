//! `hathi init --join ADDRESS`: makes the file of a new node from that of a running member. (PKG-049, PKG-051)

use super::plan::{self, EMBEDDED, NodePlan, TlsFiles, with_port};
use super::{InitArgs, SYSTEM_FILES, floating_address, questions, take_over};
use crate::cli::configuration_file;
use crate::cli::demo::program;
use anyhow::{Context, bail, ensure};
use hathi_config::Address;
use hathi_ctl::console::{Console, escape_controls, shell_word};
use hathi_dcs::{Deadline, StoreServer};
use hathi_secret::channel::{self, CallError, Request, Response};
use hathi_secret::{ClusterSecret, NodeFile};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Time limit in milliseconds for the answer of a member.
const ANSWER_LIMIT_MS: u64 = 10_000;
/// The directory that `hathi-witness@.service` makes for each cluster.
const WITNESS_DATA: &str = "/var/lib/hathi-witness";

/// The settings that belong to one machine. They have the values of a new file, and all others those of the member.
const OWN_SETTINGS: [&str; 12] = [
    "/name",
    "/bootstrap/permit_file",
    "/restapi/listen",
    "/restapi/connect_address",
    "/raft/self_addr",
    "/raft/data_dir",
    "/postgresql/listen",
    "/postgresql/connect_address",
    "/postgresql/data_dir",
    "/postgresql/bin_dir",
    "/postgresql/pgpass",
    "/postgresql/parameters/unix_socket_directories",
];
/// The settings that describe the member's machine, and that a new file does not have.
const FOREIGN_SETTINGS: [(&str, &str); 11] = [
    ("", "tags"),
    ("", "site"),
    ("/raft", "bind_addr"),
    ("/postgresql", "proxy_address"),
    ("/postgresql", "config_dir"),
    ("/postgresql", "config_base_name"),
    ("/postgresql", "custom_conf"),
    ("/postgresql/parameters", "hba_file"),
    ("/postgresql/parameters", "ident_file"),
    ("/postgresql/parameters", "external_pid_file"),
    ("/postgresql/parameters", "recovery_min_apply_delay"),
];

/// What a running member has told.
pub struct Invitation {
    document: Value,
    /// The servers of the embedded store; with another store, the members with the addresses of their REST APIs.
    nodes: Vec<StoreServer>,
    shared_hosts: Vec<String>,
    chain: String,
    pub secret: ClusterSecret,
    cluster: String,
    /// Its host, as the operator named it.
    host: String,
}

impl Invitation {
    /// Asks for the secret or a token, and then asks the member.
    pub async fn fetch(member: &str, args: &InitArgs) -> anyhow::Result<Self> {
        let address = Address::parse(member, Some(args.api_port)).with_context(|| {
            format!(
                "--join: {member:?} is not an address of a member, such as 10.0.0.1 or db1:8008"
            )
        })?;
        let options = [
            &args.cluster,
            &args.others,
            &args.store,
            &args.store_hosts,
            &args.tls,
            &args.clients,
            &args.fast_failover,
        ];
        ensure!(
            options.iter().all(|option| option.is_none()),
            "--join {member}: the name of the cluster, its nodes, its store, TLS, the clients and fast failover come from that member; leave out those options"
        );
        let credential = questions::secret("Secret of the cluster, or a token").await?;
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        let answer = match channel::call(&address, &[credential], &Request::Invite, by).await {
            Ok(Response::Invitation(answer)) => answer,
            Ok(Response::Refused(why)) => bail!("{address}: {}", escape_controls(&why)),
            Ok(_) => bail!(
                "{address}: an unexpected answer; use the same version of hathi on both machines"
            ),
            Err(why @ CallError::NotAccepted) => bail!(
                "{address}: {why}; the secret is written after `# secret:` in that node's file, and `hathi ctl dcs token` \
                 makes a new token"
            ),
            Err(why) => bail!(
                "{address}: {why}; name the REST API of a member that runs, and is no witness"
            ),
        };
        let file = NodeFile::parse(Path::new(member), answer.configuration)?;
        let cluster = questions::parse_cluster(&file.cluster)?;
        let apis: Vec<_> =
            answer.members.iter().filter_map(|(_, api)| Address::parse(api, None)).collect();
        let as_server = |(name, address)| StoreServer { name, address, ..StoreServer::default() };
        let mut nodes = match answer.store {
            Some(store) => store.servers,
            None => answer.members.into_iter().map(as_server).collect(),
        };
        // These addresses go into a command for root, and into the file of a witness, which is root's. (PKG-174)
        nodes.retain(|server| {
            Address::parse(&server.address, None)
                .is_some_and(|it| questions::is_plain_host(&it.host))
        });
        let shared_hosts = shared_hosts(&apis, &file.credentials()).await;
        let NodeFile { document, secret, .. } = file;
        Ok(Self {
            document,
            nodes,
            shared_hosts,
            chain: answer.chain,
            secret,
            cluster,
            host: address.host,
        })
    }

    /// Returns the name of the store's section.
    fn store(&self) -> &'static str {
        ["etcd3", "etcd", "consul", "zookeeper", "redis"]
            .into_iter()
            .find(|name| self.document.get(name).is_some())
            .unwrap_or(EMBEDDED)
    }

    fn text(&self, pointer: &str) -> Option<&str> {
        self.document.pointer(pointer)?.as_str()
    }

    /// Returns the port of an option if it was given, and otherwise the member's.
    fn port(&self, pointer: &str, option: u16, default: u16) -> u16 {
        let of_member =
            self.text(pointer).and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        of_member.filter(|_| option == default).unwrap_or(option)
    }

    /// Returns the options with the member's ports, and with its programs, so that the major version is the same.
    pub fn complete(&self, args: &InitArgs) -> InitArgs {
        InitArgs {
            postgres_port: self.port("/postgresql/listen", args.postgres_port, plan::POSTGRES_PORT),
            api_port: self.port("/restapi/listen", args.api_port, plan::API_PORT),
            raft_port: self.port("/raft/self_addr", args.raft_port, plan::RAFT_PORT),
            bin_dir: args
                .bin_dir
                .clone()
                .or_else(|| self.text("/postgresql/bin_dir").map(PathBuf::from)),
            ..args.clone()
        }
    }

    /// Asks for this node's address, and returns it with the node's name. A machine that was set up again has both
    /// from before, and takes its old place.
    async fn identify(&self, args: &InitArgs) -> anyhow::Result<(String, String)> {
        let address = questions::own_address(args).await?;
        questions::check_same_network("--join", &self.host, &address)?;
        let own = with_port(
            &address,
            if self.store() == EMBEDDED { args.raft_port } else { args.api_port },
        );
        let at_address = self.nodes.iter().find(|server| server.address == own);
        let name = at_address.filter(|_| args.name.is_none()).map(|server| server.name.clone());
        let name = name.unwrap_or_else(|| questions::node_name(args, &address));
        for server in &self.nodes {
            match (server.name == name, server.address == own, server.gone_since) {
                (false, false, _) | (true, true, Some(_)) => {}
                (_, _, None) => bail!(
                    "the member {} runs at {}; this node needs another --name and --address",
                    server.name,
                    server.address
                ),
                (_, _, Some(_)) => bail!(
                    "the store has a member {} at {}, which is gone; if this node replaces it, first run on another node: \
                     hathi ctl dcs remove {0}",
                    shell_word(&server.name),
                    server.address
                ),
            }
        }
        Ok((address, name))
    }

    /// Returns the floating address of the node at `own`. The member's value comes from a file of the agent's user, and a
    /// router takes the traffic of any address that it is given. So the operator has to name it. (PKG-164)
    async fn floating_address(&self, args: &InitArgs, own: &str) -> anyhow::Result<Option<IpAddr>> {
        let of_member = self.document[floating_address::KEY].as_str();
        let answer = match (&args.floating_address, of_member) {
            (Some(text), _) => text.clone(),
            (None, None) => return Ok(None),
            (None, Some(text)) => {
                let found = format!("the member's file has the floating address {text:?}");
                let missing = format!(
                    "{found}; name the address that you have chosen for this cluster with --floating-address, or none"
                );
                ensure!(!args.yes, missing);
                let question =
                    format!("Floating address ({found}; type it if it is right, or none)");
                Console::default().ask(&question, None).await.ok().context(missing)?
            }
        };
        let addresses =
            self.nodes.iter().filter_map(|server| Address::parse(&server.address, None));
        let hosts: Vec<String> = addresses.map(|it| it.host).chain([self.host.clone()]).collect();
        let Some(address) = questions::parse_floating_address(&answer, own, &hosts)? else {
            return Ok(None);
        };
        ensure!(
            of_member.and_then(|text| text.parse().ok()) == Some(address),
            "--floating-address: the member's file has {:?}, and not {address}; if that file is wrong, find out who has changed it",
            of_member.unwrap_or(questions::NONE)
        );
        let members: Vec<_> = hosts.iter().flat_map(|host| questions::resolve("", host)).collect();
        floating_address::check_among(address, &members).await.context(
            "this node cannot hold the cluster's floating address, and joins only with --floating-address none",
        )?;
        Ok(Some(address))
    }

    pub async fn plan<'a>(
        &self,
        args: &'a InitArgs,
        directory: PathBuf,
    ) -> anyhow::Result<NodePlan<'a>> {
        let bin_dir = program::postgres_bin_dir(args.bin_dir.as_deref())
            .context("this node needs the major version of PostgreSQL that the members have")?;
        let (address, name) = self.identify(args).await?;
        let floating = self.floating_address(args, &address).await?;
        if self.document.pointer("/postgresql/pg_hba_members").is_none() {
            Console::default().print_notice(format!(
                "warning: the member's file has no postgresql.pg_hba_members; before you start this node, admit {address} \
                 in pg_hba of every node, also for replication"
            ));
        }
        let databases =
            self.nodes.iter().filter(|server| !server.is_witness && server.name != name);
        Ok(NodePlan {
            args,
            cluster: self.cluster.clone(),
            others: databases
                .filter_map(|server| Some(Address::parse(&server.address, None)?.host))
                .collect(),
            name,
            address,
            floating_address: floating,
            clients: Vec::new(),
            store: self.store().to_owned(),
            shared_hosts: self.shared_hosts.clone(),
            chain: self.chain.clone(),
            store_hosts: Vec::new(),
            bin_dir,
            directory,
            // With certificates from another authority the member's paths stay, and the operator provides the files.
            has_tls: self.text("/restapi/certfile").is_some_and(|file| file.ends_with(".node.pem")),
            // The section `bootstrap` is that of the member.
            has_fast_failover: false,
            starts_service: questions::starts_service(args).await?,
        })
    }

    fn partners(&self, own: &Value) -> Value {
        self.nodes
            .iter()
            .map(|server| json!(server.address))
            .filter(|address| address != own)
            .collect()
    }

    /// Returns the member's configuration with this machine's settings. `new_file` is that of a new cluster.
    pub fn configuration(&self, new_file: &str, tls: Option<&TlsFiles>) -> anyhow::Result<String> {
        let own = take_over::parse(new_file)?;
        let mut document = self.document.clone();
        for pointer in OWN_SETTINGS {
            let (parent, key) = pointer.rsplit_once('/').unwrap_or_default();
            if let (Some(Value::Object(section)), Some(value)) =
                (document.pointer_mut(parent), own.pointer(pointer))
            {
                section.insert(key.to_owned(), value.clone());
            }
        }
        for (parent, key) in FOREIGN_SETTINGS {
            document
                .pointer_mut(parent)
                .and_then(Value::as_object_mut)
                .and_then(|section| section.shift_remove(key));
        }
        // A node in another subnet joins without the address. (PKG-164)
        if own.get(floating_address::KEY).is_none() {
            document.as_object_mut().and_then(|keys| keys.shift_remove(floating_address::KEY));
        }
        if let Some(tls) = tls {
            for (pointer, file) in
                [("/restapi/certfile", &tls.node), ("/restapi/cafile", &tls.authority)]
            {
                self.text(pointer)
                    .inspect(|old| replace_value(&mut document, old, &file.to_string_lossy()));
            }
        }
        ensure!(document.is_object(), "the member's configuration is not a mapping");
        if let Some(Value::Object(raft)) = document.get_mut("raft") {
            raft.insert("partner_addrs".to_owned(), self.partners(&own["raft"]["self_addr"]));
            raft.insert("initial_cluster_state".to_owned(), json!("existing"));
        }
        Ok(take_over::render(new_file, &document))
    }

    /// Writes the file of a witness, which gets the store's password and no other.
    pub async fn write_witness(&self, args: &InitArgs) -> anyhow::Result<()> {
        ensure!(
            self.store() == EMBEDDED,
            "--witness: a witness votes in the built-in store, and this cluster has {}, which needs none",
            self.store()
        );
        let (address, name) = self.identify(args).await?;
        let password = self
            .text("/raft/password")
            .context("the member's file has no raft.password, which a witness needs")?;
        let is_system = rustix::process::geteuid().is_root() && args.directory.is_none();
        let (data_dir, default_file) = if is_system {
            (
                Path::new(WITNESS_DATA).join(&self.cluster),
                Path::new(SYSTEM_FILES).join(format!("{}.yml", self.cluster)),
            )
        } else {
            let directory = super::directory(args, None)?;
            (
                directory.join(format!("hathi-{}.raft", self.cluster)),
                directory.join(format!("hathi-{}.yml", self.cluster)),
            )
        };
        let file =
            std::path::absolute(args.file.as_ref().unwrap_or(&default_file)).context("--file")?;
        super::check_absent([&file, &data_dir])?;
        let own = json!(with_port(&address, args.raft_port));
        let namespace = self.text("/namespace").unwrap_or("service");
        let text = format!(
            "# A witness, written by `hathi init`. It votes in the store, and has no PostgreSQL.\n\
             scope: {}\nnamespace: {}\nname: {}\nraft:\n  self_addr: {own}\n  partner_addrs: {}\n  initial_cluster_state: existing\n  data_dir: {}\n  password: {}\n",
            json!(self.cluster),
            json!(namespace),
            json!(name),
            self.partners(&own),
            json!(data_dir.to_string_lossy()),
            json!(password),
        );
        let starts_service = questions::starts_service(args).await?;
        super::validate(&text, None)?;
        configuration_file::write(&file, &text, false, None)?;
        let (console, unit) = (Console::default(), format!("hathi-witness@{}", self.cluster));
        let shown = shell_words::quote(&file.to_string_lossy()).into_owned();
        console.print_line(format!("Wrote {shown}."));
        if starts_service {
            super::start_service(&unit, &file)?;
        } else {
            let start = if super::can_start(args) {
                format!("systemctl enable --now {unit}")
            } else {
                format!("hathi witness {shown}")
            };
            console.print_line(format!("\nStart this node:\n  {start}"));
        }
        console.print_line(format!("\nIts health check:\n  hathi witness --check {shown}"));
        Ok(())
    }
}

/// Returns the names in the members' certificates, other than their own addresses. (PKG-149)
async fn shared_hosts(members: &[Address], credentials: &[String]) -> Vec<String> {
    let by = Deadline::in_ms(ANSWER_LIMIT_MS);
    let ask = |member| channel::call(member, credentials, &Request::ListHosts, by);
    let mut hosts = std::collections::BTreeSet::new();
    for (member, answer) in members.iter().zip(hathi_tasks::join_all(members.iter().map(ask)).await)
    {
        match answer {
            Ok(Response::Names(names)) => hosts.extend(names),
            _ => Console::default().print_notice(format!(
                "warning: {member} has not told the names in its certificate; when it answers, run hathi ctl doctor"
            )),
        }
    }
    hosts.into_iter().filter(|host| members.iter().all(|member| member.host != *host)).collect()
}

fn replace_value(value: &mut Value, old: &str, new: &str) {
    match value {
        Value::String(text) if text == old => new.clone_into(text),
        Value::Object(section) => {
            section.values_mut().for_each(|value| replace_value(value, old, new))
        }
        _ => {}
    }
}

//! `hathi init --join ADDRESS`: makes the file of a new node from that of a running member.

use super::plan::{EMBEDDED, NodePlan, TlsFiles, with_port};
use super::{InitArgs, adopt, citus, floating_address, questions};
use crate::cli::configuration_file;
use crate::cli::installation;
use anyhow::{Context, bail, ensure};
use hathi_config::Address;
use hathi_ctl::console::{Console, escape_controls, shell_word};
use hathi_dcs::{Deadline, StoreServer};
use hathi_model::restore::RestorePoint;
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
const FOREIGN_SETTINGS: [(&str, &str); 12] = [
    ("", "tags"),
    ("", "site"),
    ("/raft", "bind_addr"),
    ("/postgresql", "proxy_address"),
    ("/postgresql", "config_dir"),
    ("/postgresql", "config_base_name"),
    ("/postgresql", "custom_conf"),
    ("/postgresql/parameters", "hba_file"),
    ("/postgresql/parameters", "ident_file"),
    ("/postgresql/parameters", "hosts_file"),
    ("/postgresql/parameters", "external_pid_file"),
    ("/postgresql/parameters", "recovery_min_apply_delay"),
];

/// What a running member has told.
pub struct Invitation {
    pub document: Value,
    /// The member's file as it is.
    text: String,
    /// The servers of the embedded store; with another store, the members with the addresses of their REST APIs.
    nodes: Vec<StoreServer>,
    /// The node is one of the first of a Citus group, and may create its data.
    pub is_new_group: bool,
    /// The coordinator has shards in the group, and the store does not know it.
    pub is_lost_group: bool,
    /// With `--from-backup`: the point to which the member was restored.
    point: Option<RestorePoint>,
    /// `raft.partner_addrs`, if the operator has named the nodes.
    named_partners: Option<Value>,
    shared_hosts: Vec<String>,
    chain: String,
    pub secret: ClusterSecret,
    pub cluster: String,
    /// Its host, as the operator named it.
    host: String,
}

impl Invitation {
    /// Asks for the secret or a token, and then asks the member.
    pub async fn fetch(member: &str, args: &InitArgs) -> anyhow::Result<Self> {
        let address = Address::parse(member, Some(args.api_port())).with_context(|| {
            format!(
                "--join: {member:?} is not an address of a member, such as 10.0.0.1 or db1:8008"
            )
        })?;
        ensure!(
            args.others.is_none() && args.clients.is_none() && args.fast_failover.is_none(),
            "--join {member}: the nodes, the clients and fast failover come from that member; leave out those options"
        );
        let credentials = match &args.secret {
            // Only random characters need the name of the cluster.
            Some(text) => {
                let cluster = args.cluster()?;
                let derived = args.secret_of(&cluster).ok().flatten().map(|it| it.text(&cluster));
                [derived.unwrap_or_else(|| text.expose().trim().to_owned())]
            }
            None => [questions::secret("Secret of the cluster, or a token").await?],
        };
        let by = Deadline::in_ms(ANSWER_LIMIT_MS);
        let answer = channel::call(&address, &credentials, &Request::Invite, by).await;
        Self::read(address, answer, args).await
    }

    /// With `--secret-file`, asks the other nodes whether the cluster runs already. `None`: this node takes part in the
    /// first start, in which the store still keeps it from beginning a second cluster.
    pub async fn find(args: &InitArgs) -> anyhow::Result<Option<Self>> {
        let (Some(_), Some(nodes), None) = (&args.secret, &args.others, &args.backup.from_backup)
        else {
            return Ok(None);
        };
        ensure!(args.yes, "--secret-file with --nodes asks no questions; add --yes");
        let (cluster, by) = (args.cluster()?, Deadline::in_ms(ANSWER_LIMIT_MS));
        let credentials = &Vec::from_iter(args.secret_of(&cluster)?.map(|it| it.text(&cluster)));
        let own = questions::own_address(args).await?;
        let api =
            json!({"scope": cluster, "restapi": {"listen": with_port(&own, args.api_port())}});
        // The agents of another cluster would answer, and blame the secret. The check of the whole file names free ports.
        if !args.witness && super::neighbours::check(&api, &args.file_of(&cluster)?).is_err() {
            return Ok(None);
        }
        let others = questions::parse_others(nodes, &own)?;
        let answers = hathi_tasks::join_all(others.iter().map(|host| async move {
            let address = Address { host: host.clone(), port: args.api_port() };
            let answer = channel::call(&address, credentials, &Request::Invite, by).await;
            (address, answer)
        }));
        let rank = |answer: &Result<Response, CallError>| match answer {
            Ok(Response::Invitation(_)) => 2,
            // An agent also refuses while its store waits for this node.
            Ok(Response::Refused(why)) if why.starts_with(channel::JOINING_IS_BLOCKED) => 1,
            Err(CallError::NotAccepted) => 1,
            _ => 0,
        };
        let best = answers.await.into_iter().max_by_key(|it| rank(&it.1));
        let Some((address, answer)) = best.filter(|it| rank(&it.1) > 0) else { return Ok(None) };
        let partners = others.iter().map(|host| with_port(host, args.raft_port())).collect();
        Ok(Some(Self {
            named_partners: Some(partners),
            ..Self::read(address, answer, args).await?
        }))
    }

    async fn read(
        address: Address,
        answer: Result<Response, CallError>,
        args: &InitArgs,
    ) -> anyhow::Result<Self> {
        let mut answer = match answer {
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
        let mut file = NodeFile::parse(Path::new(&address.host), answer.configuration)?;
        let other_group = citus::change_group(&mut file.document, args.citus_group)?;
        let is_new_group = other_group.is_some_and(|it| !answer.groups.contains_key(&it));
        let is_lost_group = other_group.is_some_and(|it| answer.groups.get(&it) == Some(&None));
        if let Some(group) = other_group {
            ensure!(
                !answer.groups.is_empty(),
                "{address}: it lists no Citus groups; update its agent first"
            );
            answer.members = answer.groups.remove(&group).flatten().unwrap_or_default();
        }
        let point =
            args.backup.from_backup.as_ref().map(|_| citus::read_point(&file.text)).transpose()?;
        let cluster = questions::parse_cluster(&file.cluster)?;
        let apis: Vec<_> =
            answer.members.iter().filter_map(|(_, api)| Address::parse(api, None)).collect();
        let as_server = |(name, address)| StoreServer { name, address, ..StoreServer::default() };
        let mut nodes = match answer.store {
            Some(store) => store.servers,
            None => answer.members.into_iter().map(as_server).collect(),
        };
        // These addresses go into a command for root, and into the file of a witness, which is root's.
        nodes.retain(|server| {
            Address::parse(&server.address, None)
                .is_some_and(|it| questions::is_plain_host(&it.host))
        });
        let shared_hosts = shared_hosts(&apis, &file.credentials()).await;
        let NodeFile { document, text, secret, .. } = file;
        Ok(Self {
            document,
            text,
            nodes,
            is_new_group,
            is_lost_group,
            point,
            named_partners: None,
            shared_hosts,
            chain: answer.chain,
            secret,
            cluster,
            host: address.host,
        })
    }

    /// Returns the member's file, and the chain of its certificate.
    pub fn into_file(self) -> anyhow::Result<(NodeFile, String)> {
        Ok((NodeFile::parse(Path::new(&self.host), self.text)?, self.chain))
    }

    fn text(&self, pointer: &str) -> Option<&str> {
        self.document.pointer(pointer)?.as_str()
    }

    fn port(&self, pointer: &str) -> Option<u16> {
        self.text(pointer)?.rsplit_once(':')?.1.parse().ok()
    }

    /// Returns the options with the member's ports, and with its programs, so that the major version is the same.
    pub fn complete(&self, args: &InitArgs) -> InitArgs {
        InitArgs {
            postgres_port: args.postgres_port.or(self.port("/postgresql/listen")),
            api_port: args.api_port.or(self.port("/restapi/listen")),
            raft_port: args.raft_port.or(self.port("/raft/self_addr")),
            join: Some(Some(self.host.clone())),
            backup: args.backup.with_point(self.point),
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
            if store_of(&self.document) == EMBEDDED { args.raft_port() } else { args.api_port() },
        );
        let at_address = self.nodes.iter().find(|server| server.address == own);
        let name = at_address.filter(|_| args.name.is_none()).map(|server| server.name.clone());
        let name = name.map_or_else(|| questions::node_name(args, &address), Ok)?;
        let mut others =
            self.nodes.iter().map(|server| hathi_dcs::MemberName::from(server.name.as_str()));
        if let Some(other) = others.find(|other| other.collides_with(&name.as_str().into())) {
            bail!(
                "{name} would share its replication slot with {other}; choose another name with --name"
            );
        }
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
    /// router takes the traffic of any address that it is given. So the operator has to name it.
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
        let bin_dir = installation::postgres_bin_dir(args.bin_dir.as_deref())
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
            store: store_of(&self.document).to_owned(),
            shared_hosts: self.shared_hosts.clone(),
            chain: self.chain.clone(),
            store_hosts: Vec::new(),
            bin_dir,
            directory,
            // With certificates from another authority the member's paths stay, and the operator provides the files.
            has_tls: self.text("/restapi/certfile").is_some_and(|file| file.ends_with(".node.pem")),
            // The section `bootstrap` is that of the member.
            starts_service: questions::starts_service(args).await?,
            sizes: String::new(),
        })
    }

    fn partners(&self, own: &Value) -> Value {
        if let Some(named) = &self.named_partners {
            return named.clone();
        }
        self.nodes
            .iter()
            .map(|server| json!(server.address))
            .filter(|address| address != own)
            .collect()
    }

    /// Returns the member's configuration with this machine's settings. `new_file` is that of a new cluster.
    pub fn configuration(&self, new_file: &str, tls: Option<&TlsFiles>) -> anyhow::Result<String> {
        let own = adopt::parse(new_file)?;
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
        // A node in another subnet joins without the address.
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
        Ok(adopt::render(new_file, &document))
    }

    /// Writes the file of a witness, which gets the store's password and no other.
    pub async fn write_witness(&self, args: &InitArgs) -> anyhow::Result<()> {
        ensure!(
            store_of(&self.document) == EMBEDDED,
            "--witness: a witness votes in the built-in store, and this cluster has {}, which needs none",
            store_of(&self.document)
        );
        let (address, name) = self.identify(args).await?;
        let password = self
            .text("/raft/password")
            .context("the member's file has no raft.password, which a witness needs")?;
        let is_system = rustix::process::geteuid().is_root() && args.directory.is_none();
        let data_dir = if is_system {
            Path::new(WITNESS_DATA).join(&self.cluster)
        } else {
            super::args::directory(args, None)?.join(format!("hathi-{}.raft", self.cluster))
        };
        let file = args.file_of(&self.cluster)?;
        args.report.set_json_field("file", file.to_string_lossy().into());
        super::files::check_absent([&file, &data_dir])?;
        let own = json!(with_port(&address, args.raft_port()));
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
        super::neighbours::check(&adopt::parse(&text)?, &file)?;
        super::validation::validate_copy(&file, None, |_| Ok(text.clone()))?;
        let (report, unit) = (&args.report, format!("hathi-witness@{}", self.cluster));
        let shown = shell_word(file.display());
        report.change(super::WRITE, format!("{shown}."), || {
            configuration_file::write(&file, &text, false, None)
        })?;
        if starts_service {
            report.start_service(&unit)?;
        } else {
            let start = if super::systemd::can_start(args) {
                format!("systemctl enable --now {unit}")
            } else {
                format!("hathi witness {shown}")
            };
            report.print_line(format!("\nStart this node:\n  {start}"));
        }
        report.print_line(format!("\nIts health check:\n  hathi witness --check {shown}"));
        Ok(())
    }
}

/// Returns the name of the store's section.
pub fn store_of(document: &Value) -> &'static str {
    ["etcd3", "etcd", "consul", "zookeeper", "redis"]
        .into_iter()
        .find(|name| document.get(name).is_some())
        .unwrap_or(EMBEDDED)
}

/// Returns the names in the members' certificates, other than their own addresses.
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

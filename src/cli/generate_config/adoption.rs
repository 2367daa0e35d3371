//! Turns what a running server is into the configuration that keeps it so, and into notes for the operator.
//! `hathi init` shares [`KeptSettings`].

use crate::cli::configuration_file::{
    self, LocalHost, PLACEHOLDER, PostgresqlSections, without_secrets,
};
use hathi_config::{self as config, Address, RECOVERY_PARAMETERS};
use hathi_pgclient::Login;
use hathi_postgres::RunningServer;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};

/// Parameters that the configuration has in another form, or that the agent sets itself.
const SET_ELSEWHERE: [&str; 8] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "hba_file",
    "hot_standby",
    "ident_file",
    "listen_addresses",
    "port",
];

/// Recovery parameters that a member keeps in whatever role. The agent sets the others.
const PRESERVED_RECOVERY_PARAMETERS: [&str; 4] = [
    "archive_cleanup_command",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "restore_command",
];

/// Parameters that describe a machine, not the cluster: with the same value another node may not start, or be slow.
const MACHINE_PARAMETERS: [&str; 19] = [
    "dynamic_library_path",
    "dynamic_shared_memory_type",
    "effective_cache_size",
    "effective_io_concurrency",
    "extension_control_path",
    "hot_standby_feedback",
    "huge_page_size",
    "huge_pages",
    "krb_server_keyfile",
    "lc_messages",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "maintenance_io_concurrency",
    "max_stack_depth",
    "min_dynamic_shared_memory",
    "recovery_min_apply_delay",
    "shared_buffers",
    "shared_memory_type",
];

/// The longest line of a comment.
const COMMENT_WIDTH: usize = 110;

/// The settings of a server, divided between the cluster and its node.
pub struct KeptSettings {
    /// Keys of `bootstrap.dcs`.
    pub shared: Value,
    /// Keys of `postgresql`.
    pub own: Value,
    /// What the operator may not expect.
    pub remarks: Vec<String>,
}

impl KeptSettings {
    /// Divides the settings. `is_managed` tells whether the agent will write the rules that are in this file now.
    pub fn of(server: &RunningServer, is_managed: impl Fn(&Path) -> bool) -> Self {
        let mut remarks = Vec::new();
        let mut shared =
            json!({"postgresql": {"parameters": shared_parameters(server, &mut remarks)}});
        let mut own = json!({"parameters": parameters(server, belongs_to_machine)});
        for (key, parameter, file, rules) in [
            ("pg_hba", "hba_file", &server.hba_file, &server.pg_hba),
            ("pg_ident", "ident_file", &server.ident_file, &server.pg_ident),
        ] {
            if !is_managed(file) {
                own["parameters"][parameter] = json!(file);
            } else if !can_be_shared(rules) {
                own[key] = json!(rules);
                remarks.push(format!(
                    "{key} is written in the section postgresql, because its lines name files of this node or contain \
                     secrets, and everyone who can read the cluster's settings would see them"
                ));
            } else if !rules.is_empty() {
                shared["postgresql"][key] = json!(rules);
            }
        }
        Self { shared, own, remarks }
    }
}

/// Returns the parameters that are set and for which `is_included` is true, as YAML would write them.
fn parameters(server: &RunningServer, is_included: fn(&str, &str) -> bool) -> Map<String, Value> {
    let set = server.parameters.iter().filter(|(name, value)| {
        let recovery = RECOVERY_PARAMETERS.contains(&name.as_str());
        let is_agents = recovery && !PRESERVED_RECOVERY_PARAMETERS.contains(&name.as_str());
        !is_agents && !SET_ELSEWHERE.contains(&name.as_str()) && is_included(name, value)
    });
    set.map(|(name, value)| (name.clone(), yaml_scalar(value))).collect()
}

/// Returns the parameters of the whole cluster. Values that no cluster may have are left out with a remark.
fn shared_parameters(server: &RunningServer, remarks: &mut Vec<String>) -> Map<String, Value> {
    let mut shared = parameters(server, |name, value| !belongs_to_machine(name, value));
    shared.retain(|name, value| {
        let Some(used) = config::shared_value(name, value) else { return true };
        let now = config::python_text(value);
        let is_unchanged = used == now;
        if !is_unchanged {
            let at_once = name == "wal_keep_size";
            let when =
                if at_once { "as soon as the agent runs" } else { "from the next restart on" };
            remarks.push(format!("{name} is {now}; a cluster needs {used}, {when}"));
        }
        is_unchanged
    });
    shared
}

/// A running server, and how the agent will reach it.
pub struct Adoption {
    pub server: RunningServer,
    /// The superuser's login that worked just now.
    pub login: Login,
    /// That login went through a Unix socket.
    pub by_socket: bool,
    pub node: LocalHost,
    /// The systemd service that started the server.
    pub unit: Option<String>,
}

/// What the operator has to do or to know.
struct Notes {
    todo: Vec<String>,
    remarks: Vec<String>,
}

impl Adoption {
    /// Returns the file, with notes at its beginning. `from_environment` is merged over it. `is_private`: only the user who may know
    /// the secrets will read it.
    pub fn text(&self, from_environment: Map<String, Value>, is_private: bool) -> String {
        let KeptSettings { shared, own, remarks } =
            KeptSettings::of(&self.server, |file| self.is_managed(file));
        let mut notes = Notes { todo: Vec::new(), remarks };
        let sections = PostgresqlSections {
            bootstrap: self.bootstrap(shared),
            postgresql: self.postgresql(own, &mut notes),
        };
        let raft_dir = sibling_path(&self.server.data_dir, "raft");
        let document = configuration_file::document(
            &self.node,
            &self.scope(),
            &raft_dir,
            sections,
            from_environment,
        );
        let (document, omitted) =
            if is_private { (document, Vec::new()) } else { without_secrets(document) };
        self.add_todo_notes(&document, &omitted, &mut notes);
        let scope = document.get("scope").map(config::python_text).unwrap_or_default();
        self.add_difference_notes(&scope, &mut notes);
        let (major, data_dir) = (self.server.major, self.server.data_dir.display());
        let mut text =
            comment("", &format!("Taken from the running PostgreSQL {major} in {data_dir}."));
        for (title, notes) in
            [("Before the agent starts:", notes.todo), ("Good to know:", notes.remarks)]
        {
            if !notes.is_empty() {
                text.push_str(&comment("", title));
                notes.iter().for_each(|note| text.push_str(&comment("- ", note)));
            }
        }
        text + &configuration_file::text(&document)
    }

    /// Returns the name of the cluster: that of the server, without the version that Debian puts in front (`17/main`).
    fn scope(&self) -> String {
        let name = self.server.cluster_name.rsplit('/').next().unwrap_or_default();
        if name.is_empty() { "main".to_owned() } else { name.to_owned() }
    }

    /// Returns `bootstrap`: what the members will share.
    fn bootstrap(&self, shared: Value) -> Value {
        let may_rewind = self.server.can_be_rewound && self.login.password.is_some();
        let dcs = json!({
            "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576,
            "postgresql": {"use_pg_rewind": may_rewind, "use_slots": true},
        });
        let dcs = merged(dcs, shared);
        // The data are there. If a disk is not, or the path is wrong, no empty cluster must take their place.
        json!({"method": "none", "dcs": dcs})
    }

    /// Returns `postgresql`: what belongs to this node.
    fn postgresql(&self, own: Value, notes: &mut Notes) -> Value {
        let server = &self.server;
        let port = server.port;
        let mut section = json!({
            "listen": format!("{}:{port}", server.listen_addresses),
            "connect_address": Address { host: self.reachable_host(notes), port }.to_string(),
            "data_dir": server.data_dir,
            "bin_dir": server.bin_dir,
        });
        match self.config_dir_and_base_name() {
            Some((directory, base_name)) => {
                if directory != server.data_dir {
                    section["config_dir"] = json!(directory);
                }
                if base_name != "postgresql" {
                    section["config_base_name"] = json!(base_name);
                }
            }
            None => section["custom_conf"] = json!(server.config_file),
        }
        if self.by_socket {
            section["use_unix_socket"] = true.into();
        }
        section["authentication"] = json!({
            "superuser": login(&self.login), "replication": self.replication_login(notes),
        });
        merged(section, own)
    }

    /// Returns directory and name of postgresql.conf, if the agent can write a file of that name.
    fn config_dir_and_base_name(&self) -> Option<(&Path, &str)> {
        let file = &self.server.config_file;
        file.parent().zip(file.file_name()?.to_str()?.strip_suffix(".conf"))
    }

    /// True if this file is where the agent writes pg_hba.conf or pg_ident.conf.
    fn is_managed(&self, file: &Path) -> bool {
        let directory = self.config_dir_and_base_name().map_or(&*self.server.data_dir, |it| it.0);
        ["pg_hba.conf", "pg_ident.conf"].iter().any(|name| directory.join(name) == file)
    }

    /// Returns the host that other nodes use: an address on which the server listens, or that of this machine.
    fn reachable_host(&self, notes: &mut Notes) -> String {
        let listens = self.server.listen_addresses.split(',').map(str::trim);
        let listens: Vec<&str> = listens.filter(|host| !host.is_empty()).collect();
        let is_local = |host: &&str| {
            let ip = host.parse::<std::net::IpAddr>();
            *host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
        };
        if listens.iter().all(is_local) {
            notes.todo.push(
                "if other nodes shall follow this one: PostgreSQL accepts only connections from this machine; change \
                 postgresql.listen, and restart it once with hathi ctl restart"
                    .to_owned(),
            );
        }
        let is_any = |host: &&str| ["*", "0.0.0.0", "::"].contains(host);
        let specific = listens.iter().find(|host| !is_any(host) && !is_local(host));
        specific.map_or_else(|| self.node.address.clone(), |host| (*host).to_owned())
    }

    /// Returns the login of the standbys: that of this standby, or a role that exists for it.
    fn replication_login(&self, notes: &mut Notes) -> Value {
        let server = &self.server;
        if let Some(upstream) = &server.upstream_login {
            let password = upstream.password.clone().unwrap_or_else(|| PLACEHOLDER.to_owned());
            return json!({"username": upstream.username, "password": password});
        }
        let default = "replicator".to_owned();
        let name = match server.replication_roles.as_slice() {
            [one] => one.clone(),
            several if several.contains(&default) => default,
            _ => {
                notes.todo.push(format!(
                    "make the role with which the standbys log in: CREATE ROLE {default} LOGIN REPLICATION PASSWORD '…'"
                ));
                default
            }
        };
        json!({"username": name, "password": PLACEHOLDER})
    }

    /// Notes what only the operator can do.
    fn add_todo_notes(&self, document: &Map<String, Value>, omitted: &[String], notes: &mut Notes) {
        let placeholders = configuration_file::placeholder_paths(document);
        let mut first = Vec::new();
        if self.server.is_standby {
            first.push("this server is a standby: start the agent of its primary first".to_owned());
        }
        if !placeholders.is_empty() {
            first.push(format!("replace {PLACEHOLDER} in {}", placeholders.join(", ")));
        }
        if !omitted.is_empty() {
            first.push(format!(
                "{} would show a secret here and is missing; name a file in place of the standard output to have \
                 everything",
                omitted.join(", ")
            ));
        }
        if self.server.loads_citus() && !document.contains_key("citus") {
            first.push(
                "if this server is one of several nodes of Citus: add the section citus with its database and its group \
                 (SELECT groupid FROM pg_dist_local_group), and use a store other than raft; without the section no \
                 other node learns of a failover"
                    .to_owned(),
            );
        }
        if document.contains_key("raft") {
            first.push(
                "the embedded store (raft) has one member now: list the other nodes in partner_addrs, or put the \
                 section of your own store in its place (etcd3, consul, zookeeper, redis, kubernetes)"
                    .to_owned(),
            );
        }
        if let Some(unit) = &self.unit {
            // Debian starts each server whose start.conf says auto, whatever is enabled.
            let how = match (unit.contains('@'), self.server.config_file.parent()) {
                // The server has named the directory, so root does not write there.
                (true, Some(etc)) => format!(
                    "echo manual | runuser -u postgres -- tee {}",
                    hathi_ctl::console::shell_word(etc.join("start.conf").display())
                ),
                _ => format!("systemctl disable {unit}"),
            };
            first.push(format!(
                "keep the system from starting PostgreSQL as well, and leave the server running: {how}"
            ));
            // When the present postmaster ends, systemd runs the unit's stop command, which would hit the next one.
            first.push(format!(
                "keep systemd from stopping a server that the agent has restarted: run `systemctl edit {unit}`, and \
                 enter the two lines [Service] and ExecStop="
            ));
        }
        notes.todo.splice(0..0, first);
        let admits_standbys = |rule: &String| {
            let mut words = rule.split_whitespace();
            words.next().is_some_and(|kind| kind.starts_with("host"))
                && words
                    .next()
                    .is_some_and(|databases| databases.split(',').any(|it| it == "replication"))
        };
        if !self.server.pg_hba.iter().any(admits_standbys) {
            notes.todo.push(
                "let the standbys in, with a line of pg_hba such as: host replication replicator 10.0.0.0/24 \
                 scram-sha-256"
                    .to_owned(),
            );
        }
    }

    /// Notes what is different from what the operator may expect.
    fn add_difference_notes(&self, scope: &str, notes: &mut Notes) {
        let server = &self.server;
        let remarks = &mut notes.remarks;
        remarks.push(
            "this file adds no TLS and no passwords; `hathi init` takes the server over with both"
                .to_owned(),
        );
        if server.config_file.starts_with("/etc/postgresql") {
            remarks.push(
                "Debian's tools still count this server as theirs: pg_dropcluster, and a purge of its package, delete the data"
                    .to_owned(),
            );
        }
        if scope != server.cluster_name {
            let now = &server.cluster_name;
            remarks
                .push(format!("cluster_name is '{now}', and '{scope}' from the next restart on"));
        }
        for (name, value) in &server.waiting {
            let now = server.parameters.get(name).map_or("its default", String::as_str);
            remarks.push(format!(
                "{name} is {now}; your files say {value}, which is not in force and is not taken over"
            ));
        }
        if !server.unread_files.is_empty() {
            remarks.push(format!(
                "{} changed after PostgreSQL read it last; the values here are those in force",
                server.unread_files.join(", ")
            ));
        }
        // The agent removes the recovery parameters there.
        let altered = server.of_alter_system.iter().map(String::as_str);
        let altered: Vec<&str> =
            altered.filter(|name| !RECOVERY_PARAMETERS.contains(name)).collect();
        if !altered.is_empty() {
            remarks.push(format!(
                "{} was set by ALTER SYSTEM, which overrides every configuration; after ALTER SYSTEM RESET the value here \
                 counts",
                altered.join(", ")
            ));
        }
        if !server.slots.is_empty() {
            remarks.push(
                "the replication slots stay, and follow the leader; drop those that no reader needs any more, or \
                 they keep WAL indefinitely"
                    .to_owned(),
            );
        }
        if server.parameters.get("synchronous_standby_names").is_some_and(|names| !names.is_empty())
        {
            remarks.push(
                "synchronous_standby_names has to name members, or commits wait indefinitely; it is best to remove it when the \
                 standbys are members, and switch synchronous_mode on"
                    .to_owned(),
            );
        }
    }
}

/// Returns the mapping `base` with the keys of `over`.
pub fn merged(mut base: Value, over: Value) -> Value {
    if let (Some(base), Value::Object(over)) = (base.as_object_mut(), over) {
        config::merge(base, over);
    }
    base
}

/// Returns a path beside the data directory: `/srv/pg/main` and `raft` give `/srv/pg/main-raft`.
fn sibling_path(data_dir: &Path, what: &str) -> PathBuf {
    let name = data_dir.file_name().unwrap_or_default().to_string_lossy();
    data_dir.with_file_name(format!("{name}-{what}"))
}

/// True for a parameter whose value another node may not have: paths, commands, certificates, memory, and secrets.
fn belongs_to_machine(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    let ends = ["_file", "_files", "_dir", "_directory", "_directories", "_command"];
    let is_secret = config::masked(&name, &json!(value)) != json!(value);
    MACHINE_PARAMETERS.contains(&name.as_str())
        || ends.iter().any(|end| name.ends_with(end))
        || name == "ssl"
        || name.starts_with("ssl_")
        || is_secret
}

/// True if these lines mean the same on every node and may be read by everyone who reads `/config`.
fn can_be_shared(rules: &[String]) -> bool {
    rules
        .iter()
        .all(|rule| !names_file(rule) && config::masked("rule", &json!(rule)) == json!(rule))
}

/// True if this line of pg_hba.conf or pg_ident.conf reads another file.
pub fn names_file(rule: &str) -> bool {
    let mut words = rule.split(|c: char| c.is_whitespace() || c == ',');
    rule.starts_with("include") || words.any(|word| word.starts_with('@'))
}

/// Returns a number as a number, if that does not change its text: `0600` stays text.
fn yaml_scalar(value: &str) -> Value {
    let number = value.parse::<i64>().ok().filter(|number| number.to_string() == value);
    number.map_or_else(|| value.into(), Value::from)
}

fn login(login: &Login) -> Value {
    let mut section = Map::new();
    section.insert("username".into(), login.username.as_deref().unwrap_or("postgres").into());
    if let Some(password) = &login.password {
        section.insert("password".into(), password.clone().into());
    }
    section.extend(login.options.iter().map(|(key, value)| (key.clone(), value.clone().into())));
    section.into()
}

/// Returns a comment with `mark` in front of its first line, and no overlong line.
fn comment(mark: &str, text: &str) -> String {
    let (mut lines, mut line) = (String::new(), format!("# {mark}"));
    let indent = format!("# {}", " ".repeat(mark.len()));
    let mut is_empty = true;
    for word in text.split_whitespace() {
        if !is_empty && line.chars().count() + 1 + word.chars().count() > COMMENT_WIDTH {
            lines.push_str(&format!("{line}\n"));
            line = indent.clone();
            is_empty = true;
        }
        if !is_empty {
            line.push(' ');
        }
        line.push_str(word);
        is_empty = false;
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server as a Debian package starts it, with settings that each mean something.
    fn debian() -> Adoption {
        let parameters = [
            ("TimeZone", "Asia/Kolkata"),
            ("archive_command", "push %p"),
            ("archive_mode", "on"),
            ("data_directory", "/var/lib/postgresql/17/main"),
            ("hot_standby", "on"),
            ("listen_addresses", "*"),
            ("log_file_mode", "0640"),
            ("max_connections", "37"),
            ("max_locks_per_transaction", "64"),
            ("max_prepared_transactions", "0"),
            ("max_replication_slots", "10"),
            ("max_wal_senders", "10"),
            ("max_worker_processes", "8"),
            ("random_page_cost", "1.1"),
            ("shared_buffers", "3GB"),
            ("shop.region", "north"),
            ("ssl", "on"),
            ("track_commit_timestamp", "off"),
            ("wal_keep_size", "1GB"),
            ("wal_level", "logical"),
            ("wal_log_hints", "off"),
            ("work_mem", "4097kB"),
        ];
        let etc = Path::new("/etc/postgresql/17/main");
        let server = RunningServer {
            major: 17,
            data_dir: "/var/lib/postgresql/17/main".into(),
            config_file: etc.join("postgresql.conf"),
            hba_file: etc.join("pg_hba.conf"),
            ident_file: etc.join("pg_ident.conf"),
            bin_dir: "/usr/lib/postgresql/17/bin".into(),
            listen_addresses: "*".into(),
            port: 5433,
            cluster_name: "17/main".into(),
            can_be_rewound: true,
            parameters: parameters.map(|(name, value)| (name.into(), value.into())).into(),
            pg_hba: vec![
                "local all all peer map=own".into(),
                "host replication rep samenet md5".into(),
            ],
            pg_ident: vec!["own /^(.*)$ \\1".into()],
            slots: vec![("reports".into(), "logical".into())],
            replication_roles: vec!["rep".into()],
            ..RunningServer::default()
        };
        let username = Some("postgres".to_owned());
        Adoption {
            server,
            login: Login { username, password: Some("geheim".into()), ..Login::default() },
            by_socket: true,
            node: LocalHost { name: "db1".into(), address: "10.0.0.1".into() },
            unit: Some("postgresql@17-main.service".into()),
        }
    }

    fn load(text: &str) -> (config::Local, config::Settings) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        std::fs::write(&file, text).unwrap();
        let environment = [("HOME".to_owned(), "/home/x".to_owned())].into();
        let (local, warnings) =
            config::load(Some(&file), &environment, hathi_config::ALL_STORES).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}\n{text}");
        let (settings, _) = config::effective(&local, &local.first_dynamic());
        (local, settings)
    }

    /// The file is valid without a warning, and an agent uses each value as it is now.
    #[test]
    fn an_agent_keeps_every_setting() {
        let adoption = debian();
        let text = adoption.text(Map::new(), true);
        let (local, settings) = load(&text);
        let used = &settings.postgresql.parameters;
        for (name, value) in &adoption.server.parameters {
            if !SET_ELSEWHERE.contains(&name.as_str()) {
                assert_eq!(used.get(&name.to_lowercase()), Some(value), "{name}\n{text}");
            }
        }
        assert_eq!(settings.postgresql.pg_hba, adoption.server.pg_hba);
        assert_eq!(settings.postgresql.pg_ident, adoption.server.pg_ident);
        assert!(settings.ignore_slots.is_empty());
        let own = &local.postgresql;
        assert_eq!((own.listen.hosts_text().as_str(), own.listen.port), ("*", 5433));
        assert_eq!(own.config_dir, Path::new("/etc/postgresql/17/main"));
        assert_eq!(own.connect_address.to_string(), "10.0.0.1:5433");
        assert_eq!(own.authentication.replication.username.as_deref(), Some("rep"));
        assert_eq!(local.scope.scope(), "main");
        assert!(settings.postgresql.use_unix_socket && settings.postgresql.use_pg_rewind);
        assert_eq!(local.bootstrap.unwrap().method, config::BootstrapMethod::Never);
    }

    /// A value that holds for one machine, and a rule that another one cannot read, stay local. All
    /// others can be changed for the whole cluster.
    #[test]
    fn what_belongs_to_the_machine_stays_there() {
        let mut adoption = debian();
        let places = |adoption: &Adoption| {
            let (local, _) = load(&adoption.text(Map::new(), true));
            let dynamic = Value::Object(local.first_dynamic());
            let has = |pointer: &str| dynamic.pointer(pointer).is_some();
            let parameter = |name: &str| has(&format!("/postgresql/parameters/{name}"));
            let shared = ["work_mem", "shared_buffers", "archive_command", "ssl"].map(parameter);
            (shared, has("/postgresql/pg_hba"), has("/postgresql/pg_ident"))
        };
        assert_eq!(places(&adoption), ([true, false, false, false], true, true));
        for rule in [
            "host all all samenet ldap ldapbindpasswd=geheim",
            "include_dir rules",
            "host shop @clerks samenet md5",
        ] {
            adoption.server.pg_hba.push(rule.into());
            assert_eq!(places(&adoption), ([true, false, false, false], false, true), "{rule}");
            adoption.server.pg_hba.pop();
        }
    }

    /// The operator reads what is to be done and what is different.
    #[test]
    fn the_notes_name_what_matters() {
        type Change = fn(&mut Adoption);
        let default: [(Change, &str); 19] = [
            (|_| {}, "`hathi init` takes the server over"),
            (|_| {}, "a purge of its package, delete the data"),
            (
                |_| {},
                "replace #FIXME in raft.password, postgresql.authentication.replication.password",
            ),
            (|_| {}, "[Service] and ExecStop="),
            (|_| {}, "runuser -u postgres -- tee /etc/postgresql/17/main/start.conf"),
            (
                |it| it.unit = Some("postgresql-17.service".into()),
                "systemctl disable postgresql-17",
            ),
            (|_| {}, "cluster_name is '17/main', and 'main' from the next restart on"),
            (|_| {}, "the replication slots stay"),
            (|it| it.server.is_standby = true, "start the agent of its primary first"),
            (|it| it.server.replication_roles.clear(), "CREATE ROLE replicator LOGIN REPLICATION"),
            (|it| drop(it.server.pg_hba.pop()), "host replication replicator 10.0.0.0/24"),
            (|it| it.server.listen_addresses = "localhost".into(), "change postgresql.listen"),
            (|it| it.server.listen_addresses.clear(), "change postgresql.listen"),
            (
                |it| drop(it.server.parameters.insert("max_wal_senders".into(), "0".into())),
                "max_wal_senders is 0; a cluster needs 10, from the next restart on",
            ),
            (
                |it| drop(it.server.waiting.insert("max_connections".into(), "200".into())),
                "max_connections is 37; your files say 200",
            ),
            (
                |it| it.server.of_alter_system.push("work_mem".into()),
                "work_mem was set by ALTER SYSTEM",
            ),
            (|it| it.server.unread_files.push("/etc/x.conf".into()), "/etc/x.conf changed after"),
            (
                |it| {
                    let names = ("synchronous_standby_names".into(), "north".into());
                    it.server.parameters.extend([names]);
                },
                "has to name members",
            ),
            (
                |it| {
                    let libraries = ("shared_preload_libraries".into(), "citus".into());
                    it.server.parameters.extend([libraries]);
                },
                "add the section citus",
            ),
        ];
        for (change, expected) in default {
            let mut adoption = debian();
            change(&mut adoption);
            let text = adoption.text(Map::new(), true);
            load(&text);
            let notes: Vec<&str> = text.lines().take_while(|line| line.starts_with('#')).collect();
            assert!(notes.iter().all(|line| line.chars().count() <= COMMENT_WIDTH), "{notes:#?}");
            let notes = notes.iter().map(|line| line.trim_start_matches(['#', ' ']));
            let notes = notes.collect::<Vec<_>>().join(" ");
            assert!(notes.contains(expected), "{expected:?} is not in {notes}");
        }
    }

    /// The standard output has no secret, and what remains is valid.
    #[test]
    fn the_standard_output_has_no_secret() {
        let mut adoption = debian();
        adoption.server.pg_hba.push("host all all all ldap ldapbindpasswd=geheim".into());
        assert!(adoption.text(Map::new(), true).contains("geheim"));
        let text = adoption.text(Map::new(), false);
        assert!(!text.contains("geheim"), "{text}");
        assert!(text.contains("postgresql.pg_hba would show a secret here"), "{text}");
        assert!(
            load(&text).1.postgresql.pg_hba.is_empty(),
            "the file of the server stays in force"
        );
    }

    /// Other places of the files, and the login of a standby.
    #[test]
    fn unusual_places_are_kept() {
        let mut adoption = debian();
        adoption.server.config_file = "/srv/conf/orders.conf".into();
        adoption.server.upstream_login =
            Some(Login { username: Some("copy".into()), password: None, ..Login::default() });
        let (local, settings) = load(&adoption.text(Map::new(), true));
        let own = &local.postgresql;
        assert_eq!(
            (own.config_dir.as_path(), own.config_base_name.as_str()),
            (Path::new("/srv/conf"), "orders")
        );
        assert_eq!(own.authentication.replication.username.as_deref(), Some("copy"));
        let hba_file = settings.postgresql.parameters.get("hba_file").map(String::as_str);
        assert_eq!(hba_file, Some("/etc/postgresql/17/main/pg_hba.conf"));
        assert!(settings.postgresql.pg_hba.is_empty(), "the agent does not write that file");
        adoption.server.config_file = "/srv/conf/orders".into();
        let (local, settings) = load(&adoption.text(Map::new(), true));
        assert_eq!(local.postgresql.config_dir, adoption.server.data_dir);
        assert_eq!(settings.postgresql.custom_conf.as_deref(), Some("/srv/conf/orders"));
    }
}

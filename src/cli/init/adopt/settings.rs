//! Fits the configuration that `hathi init` makes for a new node to a server that has data, clients and settings.
//! Reads and changes nothing else.

use crate::cli::generate_config::adoption::{KeptSettings, merged, names_file};
use crate::cli::init::floating_address;
use anyhow::ensure;
use hathi_config::{RECOVERY_PARAMETERS, python_text};
use hathi_postgres::RunningServer;
use hathi_postgres::adopt::{FirstConfiguration, own_member_lines};
use serde_json::{Value, json};
use std::path::Path;

/// The agent's users. They are new, so no password that a client or a standby uses has to change.
const USERS: [(&str, &str); 3] = [
    ("superuser", "hathi_superuser"),
    ("replication", "hathi_replicator"),
    ("rewind", "hathi_rewind"),
];
/// The parameters with which a server uses the certificate from the cluster's authority.
const CERTIFICATE_PARAMETERS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];
/// Debian's packages make this certificate on each machine, and no authority has signed it.
const DEBIAN_CERTIFICATE: &str = "ssl-cert-snakeoil.pem";
/// Parameters that get their defaults: pg_rewind needs those of the first two, the agent manages the third, and the
/// others name files of Debian's tools.
const RESET_PARAMETERS: [&str; 5] = [
    "wal_log_hints",
    "full_page_writes",
    "synchronous_standby_names",
    "external_pid_file",
    "stats_temp_directory",
];

/// A node with a server that is taken over.
pub struct Adapted {
    /// The file of the node.
    pub document: Value,
    pub first: FirstConfiguration,
    /// What will be different, for the operator.
    pub changes: Vec<String>,
}

/// Adapts the file of a new cluster to its primary, or that of a joining node to a standby. `clients` are networks that
/// may log in besides those that the server admits.
///
/// # Errors
/// The rules of the server cannot be moved, its certificate allows no channel binding, or it has loaded Citus.
pub fn adapt(
    mut document: Value,
    found: &RunningServer,
    address: &str,
    clients: &[String],
) -> anyhow::Result<Adapted> {
    // No agent would tell the other groups of a failover, and they would not know the new superuser.
    ensure!(
        !found.loads_citus(),
        "PostgreSQL in {} has loaded Citus, whose servers are taken over by hand; follow docs/citus.md#take-over-running-servers",
        found.data_dir.display()
    );
    for (file, rules) in [(&found.hba_file, &found.pg_hba), (&found.ident_file, &found.pg_ident)] {
        ensure!(
            !rules.iter().any(|rule| names_file(rule)),
            "{}: it names other files, which the other nodes would lack; write their contents into it, and reload PostgreSQL",
            file.display()
        );
    }
    let mut changes = Vec::new();
    let has_tls = document["restapi"]["certfile"].is_string();
    let host = if has_tls { "hostssl" } else { "host" };
    // The server keeps its sizes and its databases.
    remove(&mut document["postgresql"], crate::cli::init::sizing::KEY);
    remove(&mut document["bootstrap"], "database");
    if !found.is_standby {
        name_users(&mut document, host, &mut changes);
    }
    let member_lines = own_member_lines(&lines(&document["postgresql"]["pg_hba_members"]));
    let mut server = movable(found, &member_lines);
    for rule in clients.iter().map(|network| format!("{host} all all {network} scram-sha-256")) {
        if !server.pg_hba.contains(&rule) {
            server.pg_hba.push(rule);
        }
    }
    let kept = KeptSettings::of(&server, |_| true);
    changes.extend(kept.remarks.iter().cloned());
    let mut own = kept.own["parameters"].clone();
    // After a failover this node has to archive as the member does.
    let of_member = document["postgresql"]["parameters"].as_object().into_iter().flatten();
    for (name, command) in of_member.filter(|(name, _)| name.ends_with("_command")) {
        if own.get(name).is_none() {
            own[name] = command.clone();
            changes.push(format!("{name} becomes that of the member: {}", python_text(command)));
        }
    }
    if has_tls {
        choose_certificate(&mut document, &server, &mut own, &mut changes)?;
    }
    let (listen, added) = match document.get(floating_address::KEY) {
        Some(_) => (
            floating_address::ALL_ADDRESSES.to_owned(),
            "all other addresses, for the floating one",
        ),
        None => (listen_addresses(&server.listen_addresses, address), address),
    };
    if listen != server.listen_addresses {
        changes.push(format!("PostgreSQL also listens on {added}"));
    }
    let section = &mut document["postgresql"];
    section["listen"] = json!(format!("{listen}:{}", server.port));
    section["data_dir"] = json!(server.data_dir);
    section["parameters"] = own.clone();
    if server.is_standby {
        keep_rules_of_standby(&mut document, &server, &mut changes);
    } else {
        share_settings(&mut document, found, &kept, &mut changes);
    }
    for (name, value) in &server.waiting {
        changes
            .push(format!("{name} = {value} is in your files but not in force, and is left out"));
    }
    for file in &server.unread_files {
        changes.push(format!(
            "{file} changed after the last reload; parameters are taken as they are in force, and rules as they are in the file"
        ));
    }

    let given = [&kept.shared["postgresql"]["parameters"], &own];
    let given = given.into_iter().filter_map(Value::as_object).flatten();
    let given = given.map(|(name, value)| (name.clone(), python_text(value)));
    let mut first = FirstConfiguration {
        parameters: given.collect(),
        pg_hba: [member_lines, server.pg_hba.clone()].concat(),
        pg_ident: server.pg_ident.clone(),
    };
    // A standby follows its primary as before, until the agent has found the leader.
    let is_recovery = |name: &str| server.is_standby && RECOVERY_PARAMETERS.contains(&name);
    first
        .parameters
        .extend(server.parameters.clone().into_iter().filter(|(name, _)| is_recovery(name)));
    // With these, the agent finds no setting that needs another restart.
    let of_agent = [
        ("listen_addresses", listen),
        ("port", server.port.to_string()),
        ("cluster_name", python_text(&document["scope"])),
        ("wal_log_hints", "on".to_owned()),
    ];
    first.parameters.extend(of_agent.map(|(name, value)| (name.to_owned(), value)));
    Ok(Adapted { document, first, changes })
}

/// Gives a joining node the cluster's certificate if it lacks the one that the member has kept for its clients. Returns
/// the missing file.
pub fn replace_missing_certificate(document: &mut Value) -> Option<String> {
    let node = document["restapi"]["certfile"].as_str()?.to_owned();
    let is_verified = verifies_servers(document);
    let parameters = document.pointer_mut("/postgresql/parameters")?;
    let kept = parameters["ssl_cert_file"].as_str()?.to_owned();
    // A relative path is in the data directory, and arrives with the copy.
    if is_verified || kept == node || Path::new(&kept).is_relative() || Path::new(&kept).exists() {
        return None;
    }
    parameters["ssl_cert_file"] = json!(node);
    parameters["ssl_key_file"] = json!(node);
    Some(kept)
}

/// Checks that a joining node has the other files for TLS that the member's PostgreSQL uses.
///
/// # Errors
/// One is missing, and PostgreSQL would not start after its copy.
pub fn check_tls_files(document: &Value) -> anyhow::Result<()> {
    for name in ["ssl_ca_file", "ssl_crl_file", "ssl_dh_params_file"] {
        let file = document["postgresql"]["parameters"][name].as_str().map(Path::new);
        let is_written = file == document["restapi"]["cafile"].as_str().map(Path::new);
        ensure!(
            is_written || file.is_none_or(|file| file.is_relative() || file.exists()),
            "the member's PostgreSQL has {name} = {:?}; copy that file to this machine first",
            file.unwrap_or(Path::new(""))
        );
    }
    Ok(())
}

fn verifies_servers(document: &Value) -> bool {
    let mode = document["postgresql"]["authentication"]["replication"]["sslmode"].as_str();
    mode.is_some_and(|mode| mode.starts_with("verify"))
}

fn lines(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().map(python_text).collect()
}

fn remove(section: &mut Value, key: &str) {
    if let Some(section) = section.as_object_mut() {
        section.shift_remove(key);
    }
}

/// The members' lines come first in pg_hba.conf. They match the agent's users only, so no client gets another rule.
fn name_users(document: &mut Value, host: &str, changes: &mut Vec<String>) {
    let section = &mut document["postgresql"];
    for (user, name) in USERS {
        section["authentication"][user]["username"] = json!(name);
    }
    let names = USERS.map(|(_, name)| name);
    section["pg_hba_members"] = json!([
        format!("{host} replication {} {{address}} scram-sha-256", names[1]),
        format!("{host} all {} {{address}} scram-sha-256", names.join(",")),
    ]);
    changes.push(format!(
        "the roles {} are created for the agents; your roles, passwords and rules of pg_hba.conf stay",
        names.join(", ")
    ));
}

/// Returns the server without what would not hold in a cluster, and without the lines of an interrupted take-over.
fn movable(found: &RunningServer, member_lines: &[String]) -> RunningServer {
    let mut server = found.clone();
    server.parameters.retain(|name, _| !RESET_PARAMETERS.contains(&name.as_str()));
    server.pg_hba.retain(|rule| !member_lines.contains(rule));
    for (name, value) in &mut server.parameters {
        // Other nodes have other data directories.
        let inside = Path::new(value.as_str()).strip_prefix(&found.data_dir).ok();
        let inside = inside.map(|path| path.to_string_lossy().into_owned());
        let may_be_relative = name.starts_with("ssl_") || name == "log_directory";
        if let Some(inside) = inside.filter(|path| may_be_relative && !path.is_empty()) {
            *value = inside;
        }
    }
    server
}

/// Keeps a certificate that clients may verify, and otherwise puts that of the cluster into `own`.
fn choose_certificate(
    document: &mut Value,
    server: &RunningServer,
    own: &mut Value,
    changes: &mut Vec<String>,
) -> anyhow::Result<()> {
    let parameter = |name: &str| server.parameters.get(name).map(String::as_str);
    let file = parameter("ssl_cert_file").unwrap_or("server.crt");
    let node = document["restapi"]["certfile"].clone();
    let is_on = parameter("ssl") == Some("on");
    let is_real = is_on && !file.ends_with(DEBIAN_CERTIFICATE) && node != file;
    if is_real && !(server.is_standby && verifies_servers(document)) {
        let chain = hathi_tls::certificates(&server.data_dir.join(file)).unwrap_or_default();
        ensure!(
            chain.first().is_none_or(|it| hathi_tls::end_point_hash(it).is_some()),
            "{file}: the members could not log in with this certificate's kind of signature; install one that is signed with RSA or ECDSA"
        );
        for (user, _) in USERS.into_iter().filter(|_| !server.is_standby) {
            let login = &mut document["postgresql"]["authentication"][user];
            login["sslmode"] = json!("require");
            // The certificate's authority is unknown, so a server proves itself by knowing the password.
            login["channel_binding"] = json!("require");
            remove(login, "sslrootcert");
        }
        changes.push(format!("PostgreSQL keeps its certificate {file}"));
        return Ok(());
    }
    if let Some(own) = own.as_object_mut().filter(|_| !is_on) {
        // The TLS parameters were never in use, and may name files that do not exist.
        own.retain(|name, _| !name.starts_with("ssl_"));
    }
    for (name, value) in CERTIFICATE_PARAMETERS.into_iter().zip([json!("on"), node.clone(), node]) {
        own[name] = value;
    }
    changes.push(if is_on {
        format!("PostgreSQL gets a certificate of the cluster's authority in place of {file}")
    } else {
        "TLS is turned on; clients that do not use it can still connect".to_owned()
    });
    Ok(())
}

/// Returns the addresses on which a server listens, with that of its node among them.
fn listen_addresses(present: &str, address: &str) -> String {
    let mut hosts: Vec<&str> =
        present.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    let any = if address.contains(':') { "::" } else { "0.0.0.0" };
    let is_local = ["127.0.0.1", "::1"].contains(&address);
    if hosts
        .iter()
        .any(|host| ["*", any, address].contains(host) || is_local && *host == "localhost")
    {
        return present.to_owned();
    }
    hosts.push(address);
    hosts.join(",")
}

/// Makes the settings of the primary those of the cluster.
fn share_settings(
    document: &mut Value,
    found: &RunningServer,
    kept: &KeptSettings,
    changes: &mut Vec<String>,
) {
    for key in ["pg_hba", "pg_ident"] {
        if let Some(rules) = kept.own.get(key) {
            document["postgresql"][key] = rules.clone();
        }
    }
    remove(&mut document["bootstrap"], "initdb");
    let dcs = &mut document["bootstrap"]["dcs"];
    remove(&mut dcs["postgresql"], "pg_hba");
    *dcs = merged(dcs.take(), kept.shared.clone());
    let parameter = |name: &str| found.parameters.get(name).map_or("", String::as_str);
    for name in ["wal_log_hints", "full_page_writes"] {
        if parameter(name) == "off" {
            changes.push(format!(
                "{name} is turned on, so that pg_rewind can repair a former primary"
            ));
        }
    }
    if !parameter("synchronous_standby_names").is_empty() {
        changes.push(
            "the agent manages synchronous_standby_names; commits wait for NO standby until one has joined the cluster"
                .to_owned(),
        );
    } else {
        changes.push("each commit waits for a standby, as soon as one has joined".to_owned());
    }
    if !found.slots.is_empty() {
        changes.push("the replication slots stay, and follow the leader".to_owned());
    }
}

/// A standby with rules of its own keeps them, before those of the cluster.
fn keep_rules_of_standby(document: &mut Value, server: &RunningServer, changes: &mut Vec<String>) {
    for (key, own) in [("pg_hba", &server.pg_hba), ("pg_ident", &server.pg_ident)] {
        let shared = &document["bootstrap"]["dcs"]["postgresql"][key];
        let of_cluster = lines(document["postgresql"].get(key).unwrap_or(shared));
        if !own.iter().all(|rule| of_cluster.contains(rule)) {
            let others = of_cluster.iter().filter(|rule| !own.contains(rule));
            document["postgresql"][key] = json!(own.iter().chain(others).collect::<Vec<_>>());
            changes.push(format!(
                "{key}.conf has lines that the cluster lacks, so this node keeps its own list in postgresql.{key} of its file"
            ));
        }
    }
    changes.push(
        "it follows the leader, with the cluster's settings; those of this machine, such as memory and paths, stay"
            .to_owned(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "/etc/hathi/main.node.pem";

    /// The parts of a new file that matter here.
    fn new_file() -> Value {
        let login = json!({"password": "p", "sslmode": "verify-ca", "sslrootcert": "/ca"});
        json!({
            "scope": "main",
            "restapi": {"certfile": NODE},
            "bootstrap": {"dcs": {"postgresql": {"use_pg_rewind": true, "pg_hba": ["local all all peer"]}}},
            "postgresql": {"authentication": {"superuser": login, "replication": login, "rewind": login}},
        })
    }

    fn server(parameters: &[(&str, &str)]) -> RunningServer {
        RunningServer {
            data_dir: "/data".into(),
            listen_addresses: "localhost".into(),
            port: 5432,
            pg_hba: vec!["host all all 127.0.0.1/32 md5".into()],
            parameters: parameters
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into()))
                .collect(),
            ..RunningServer::default()
        }
    }

    fn adapted(document: Value, server: &RunningServer) -> Adapted {
        adapt(document, server, "10.0.0.1", &[]).unwrap()
    }

    #[test]
    fn the_cluster_gets_the_settings_and_the_clients_keep_their_rules() {
        let mut server = server(&[
            ("work_mem", "5MB"),
            ("wal_log_hints", "off"),
            ("synchronous_standby_names", "north"),
            ("log_directory", "/data/log"),
        ]);
        let Adapted { document, first, .. } = adapted(new_file(), &server);
        let shared = json!({"use_pg_rewind": true, "parameters": {"work_mem": "5MB"}, "pg_hba": server.pg_hba});
        assert_eq!(document["bootstrap"]["dcs"], json!({"postgresql": shared}));
        assert_eq!(document["postgresql"]["listen"], "localhost,10.0.0.1:5432");
        assert_eq!(document["postgresql"]["parameters"]["log_directory"], "log");
        assert_eq!(first.parameters["wal_log_hints"], "on");
        let expected = [
            "hostssl replication hathi_replicator samehost scram-sha-256",
            "hostssl all hathi_superuser,hathi_replicator,hathi_rewind samehost scram-sha-256",
            "host all all 127.0.0.1/32 md5",
        ];
        assert_eq!(first.pg_hba, expected);
        // A second run finds the files of the first one.
        server.pg_hba = first.pg_hba;
        assert_eq!(adapted(new_file(), &server).document, document);
        server.pg_hba.push("host all @clerks all md5".into());
        assert!(adapt(new_file(), &server, "10.0.0.1", &[]).is_err());
    }

    #[test]
    fn a_server_with_citus_is_refused() {
        for (libraries, is_refused) in [
            ("citus", true),
            ("\"$libdir/citus.so\", auto_explain", true),
            ("citus_columnar", false),
        ] {
            let server = server(&[("shared_preload_libraries", libraries)]);
            let error = adapt(new_file(), &server, "10.0.0.1", &[]).err();
            let names_citus = error.is_some_and(|why| why.to_string().contains("loaded Citus"));
            assert_eq!(names_citus, is_refused, "{libraries}");
        }
    }

    #[test]
    fn a_floating_address_needs_all_addresses() {
        let mut file = new_file();
        file["floating_address"] = json!("10.0.0.9");
        let Adapted { document, first, changes } = adapted(file, &server(&[]));
        assert_eq!(document["postgresql"]["listen"], "*:5432");
        assert_eq!(first.parameters["listen_addresses"], "*");
        assert!(changes.iter().any(|it| it.contains("listens on all other")), "{changes:?}");
    }

    #[test]
    fn only_a_real_certificate_is_kept() {
        for (ssl, file, used, mode) in [
            ("off", "/none/shop.crt", NODE, "verify-ca"),
            ("on", "/etc/ssl/certs/ssl-cert-snakeoil.pem", NODE, "verify-ca"),
            ("on", NODE, NODE, "verify-ca"),
            ("on", "/data/shop.crt", "shop.crt", "require"),
            ("on", "/none/shop.crt", "/none/shop.crt", "require"),
        ] {
            let server = server(&[("ssl", ssl), ("ssl_cert_file", file)]);
            let mut document = adapted(new_file(), &server).document;
            let section = document["postgresql"].clone();
            assert_eq!(section["parameters"]["ssl_cert_file"], used, "{ssl} {file}");
            assert_eq!(section["authentication"]["rewind"]["sslmode"], mode, "{ssl} {file}");
            let is_missing = used.starts_with("/none");
            assert_eq!(replace_missing_certificate(&mut document).is_some(), is_missing, "{file}");
            let on_new_node = &document["postgresql"]["parameters"]["ssl_cert_file"];
            assert_eq!(on_new_node, if is_missing { NODE } else { used });
        }
    }

    #[test]
    fn a_standby_keeps_its_machine_its_upstream_and_its_rules() {
        let of_member = adapted(new_file(), &server(&[("shared_buffers", "8GB")])).document;
        let own = [("shared_buffers", "1GB"), ("primary_conninfo", "host=db1")];
        let mut standby = RunningServer { is_standby: true, ..server(&own) };
        let Adapted { document, first, .. } = adapted(of_member.clone(), &standby);
        assert_eq!(document["bootstrap"], of_member["bootstrap"]);
        assert_eq!(document["postgresql"]["parameters"]["shared_buffers"], "1GB");
        assert_eq!(document["postgresql"].get("pg_hba"), None);
        assert_eq!(first.parameters["primary_conninfo"], "host=db1");
        standby.pg_hba = vec!["host all reports all md5".into()];
        let rules = json!(["host all reports all md5", "host all all 127.0.0.1/32 md5"]);
        assert_eq!(adapted(of_member, &standby).document["postgresql"]["pg_hba"], rules);
    }
}

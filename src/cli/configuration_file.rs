//! A new configuration file of a node: the sections that do not depend on its PostgreSQL, the comments, and how the
//! file is written.

use anyhow::{Context, bail};
use hathi_config::{self as config, Address};
use hathi_process::owner::{User, act_as, act_as_owner_of, is_root, owner_of};
use serde_json::{Map, Value, json};
use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// Stands where only the operator knows the value, as in Patroni's files.
pub const PLACEHOLDER: &str = "#FIXME";
/// An address for documentation (RFC 5737). No packet is sent there.
const DOCUMENTATION_ADDRESS: &str = "198.51.100.1:9";

/// The comments above the sections.
const COMMENTS: [(&str, &str); 6] = [
    ("scope", "The name of the cluster, the same on each node."),
    ("name", "The name of this node, different on each node."),
    (
        "raft",
        "The store in which the agents agree; they form it themselves. A new store begins with exactly these partners.",
    ),
    (
        "bootstrap",
        "Only read while the store does not know the cluster. Later, change the settings below dcs with hathi ctl edit-config.",
    ),
    ("postgresql", "PostgreSQL on this node."),
    ("tags", "What this node may become."),
];

/// This machine as other nodes see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalHost {
    pub name: String,
    pub address: String,
}

impl LocalHost {
    /// Returns the host name and its address. On Debian the name has an address that only this machine can use; then the
    /// address is the one from which this machine reaches others.
    pub fn detect() -> Self {
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let addresses = (name.as_str(), 0).to_socket_addrs().into_iter().flatten();
        let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();
        let public = addresses.iter().find(|address| !address.is_loopback()).copied();
        let address = public.or_else(address_of_default_route).or(addresses.first().copied());
        let address = address.map_or_else(|| name.clone(), |address| address.to_string());
        Self { name, address }
    }

    /// Returns this node's address with a port.
    pub fn address_with_port(&self, port: u16) -> String {
        Address { host: self.address.clone(), port }.to_string()
    }
}

fn address_of_default_route() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(DOCUMENTATION_ADDRESS).ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}

/// The sections that depend on PostgreSQL.
pub struct PostgresqlSections {
    pub bootstrap: Value,
    pub postgresql: Value,
}

/// Returns a whole configuration, with the `PATRONI_*` variables merged over it. Its store is the embedded one with its
/// files in `raft_dir`, unless the variables have another. A Citus group cannot use that one.
pub fn document(
    node: &LocalHost,
    scope: &str,
    raft_dir: &Path,
    of_postgresql: PostgresqlSections,
    from_environment: Map<String, Value>,
) -> Map<String, Value> {
    let mut raft = json!({
        "self_addr": node.address_with_port(2222), "bind_addr": "0.0.0.0:2222", "partner_addrs": [],
        "data_dir": raft_dir, "password": PLACEHOLDER,
    });
    let citus = from_environment.get("citus").cloned().unwrap_or_default();
    let mut etcd3 = Value::Null;
    if from_environment
        .keys()
        .any(|key| key != "raft" && config::DCS_SECTIONS.contains(&key.as_str()))
    {
        raft = Value::Null;
    } else if !citus.is_null() {
        (raft, etcd3) = (Value::Null, json!({"hosts": PLACEHOLDER}));
    }
    let sections = [
        ("scope", json!(scope)),
        ("namespace", json!("service")),
        ("name", json!(node.name)),
        ("log", json!({"level": "INFO"})),
        ("restapi", json!({"listen": "*:8008", "connect_address": node.address_with_port(8008)})),
        ("citus", citus),
        ("etcd3", etcd3),
        ("raft", raft),
        ("bootstrap", of_postgresql.bootstrap),
        ("postgresql", of_postgresql.postgresql),
        ("watchdog", json!({"mode": "automatic"})),
        (
            "tags",
            json!({"clonefrom": true, "failover_priority": 1, "sync_priority": 1, "noloadbalance": false}),
        ),
    ];
    let sections = sections.into_iter().filter(|(_, section)| !section.is_null());
    let mut document: Map<String, Value> =
        sections.map(|(key, section)| (key.to_owned(), section)).collect();
    config::merge(&mut document, from_environment);
    document
}

/// Returns the text of a configuration, with a comment above each section.
pub fn text(document: &Map<String, Value>) -> String {
    let mut text = String::new();
    for (key, value) in document {
        if let Some((_, comment)) = COMMENTS.iter().find(|(section, _)| section == key) {
            text.push_str(&format!("# {comment}\n"));
        }
        text.push_str(&config::to_yaml(&Map::from_iter([(key.clone(), value.clone())])));
    }
    text
}

/// Returns the configuration as others may read it, with the paths that are missing there. A password becomes
/// [`PLACEHOLDER`]. A command, a parameter or a list of rules that contains a secret is left out.
pub fn without_secrets(document: Map<String, Value>) -> (Map<String, Value>, Vec<String>) {
    let mut omitted = Vec::new();
    let public = remove_secrets("", document, &mut omitted);
    (public, omitted)
}

fn remove_secrets(
    parent: &str,
    map: Map<String, Value>,
    omitted: &mut Vec<String>,
) -> Map<String, Value> {
    let mut public = Map::new();
    for (key, value) in map {
        let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };
        let value = match value {
            Value::Object(inner) => Value::Object(remove_secrets(&path, inner, omitted)),
            value if config::masked(&path, &value) == value => value,
            Value::String(_) if key.contains("password") => json!(PLACEHOLDER),
            _ => {
                omitted.push(path);
                continue;
            }
        };
        public.insert(key, value);
    }
    public
}

/// Lists the paths that still have [`PLACEHOLDER`].
pub fn placeholder_paths(document: &Map<String, Value>) -> Vec<String> {
    let mut paths = Vec::new();
    for (key, value) in document {
        match value {
            Value::Object(inner) => {
                paths.extend(placeholder_paths(inner).iter().map(|path| format!("{key}.{path}")));
            }
            value if value == PLACEHOLDER => paths.push(key.clone()),
            _ => {}
        }
    }
    paths
}

/// Fails if this file exists and must not be replaced.
///
/// # Errors
/// One line that names the file.
pub fn check_output_path(file: &Path, force: bool) -> anyhow::Result<()> {
    if file.is_dir() {
        bail!("{}: is a directory; name a file in it", file.display());
    }
    if !force && file.symlink_metadata().is_ok() {
        bail!("{}: exists already; name another file, or replace it with --force", file.display());
    }
    Ok(())
}

/// Writes a file that only its owner can read, because passwords belong into it. The file appears when it is complete.
/// `owner`: user and group that will read it, if this process may give it to them.
///
/// # Errors
/// One line that names the file. There is no new file then, and an old one is as it was.
pub fn write(
    file: &Path,
    text: &str,
    force: bool,
    owner: Option<(u32, u32)>,
) -> anyhow::Result<()> {
    write_with_mode(file, text, force, owner, 0o600)
}

/// Replaces or creates a file that every user can read.
///
/// # Errors
/// As for [`write()`].
pub fn replace_public(file: &Path, text: &str, owner: Option<(u32, u32)>) -> anyhow::Result<()> {
    write_with_mode(file, text, true, owner, 0o644)
}

/// Like [`write()`], for a file with this mode. Root writes with the rights of the directory's owner, who could otherwise
/// lead it elsewhere with a symbolic link.
///
/// # Errors
/// As for [`write()`].
pub fn write_with_mode(
    file: &Path,
    text: &str,
    force: bool,
    owner: Option<(u32, u32)>,
    mode: u32,
) -> anyhow::Result<()> {
    check_output_path(file, force)?;
    let directory = hathi_disk::parent(file);
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    let create = || -> std::io::Result<File> {
        for new in missing.iter().rev().filter(|path| path.file_name().is_some()) {
            std::fs::create_dir(new)?;
            // Root's umask must not shut the file's owner out.
            open_directory(new)?.set_permissions(Permissions::from_mode(0o755))?;
        }
        let mut new = hathi_disk::NewFile::new(file);
        // Another program may have made the file since the check.
        new.may_replace = force;
        new.commit(text.as_bytes(), mode)
    };
    let write_file = || -> std::io::Result<()> {
        if !is_root() {
            return create().map(drop);
        }
        let existing =
            directory.ancestors().nth(missing.len()).filter(|path| !path.as_os_str().is_empty());
        let writer = match (owner_of(&[existing.unwrap_or(Path::new("."))]), owner) {
            (Err(_), Some((user, _))) if user != 0 => Some(User::by_id(user)),
            (found, _) => found?,
        };
        let new = act_as(writer.as_ref(), create)?;
        owner.map_or(Ok(()), |(user, group)| fchown(&new, Some(user), Some(group)))
    };
    match write_file() {
        Err(why) if why.kind() == ErrorKind::PermissionDenied => bail!(
            "{}: this user may not write to {}; name a file in another directory",
            file.display(),
            directory.display()
        ),
        other => other.with_context(|| file.display().to_string()),
    }
}

/// Takes back a file of [`write()`], as far as that is possible.
pub fn remove(file: &Path) {
    let _ = act_as_owner_of(file.parent().unwrap_or(file), || std::fs::remove_file(file));
}

/// Opens a directory that was just made, and not a symbolic link in its place.
///
/// # Errors
/// There is no directory of that name.
pub fn open_directory(path: &Path) -> std::io::Result<File> {
    let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::NOFOLLOW;
    File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> LocalHost {
        LocalHost { name: "db1".into(), address: "10.0.0.1".into() }
    }

    /// Only the owner reads the file, and an existing one stays unless it may be replaced.
    #[test]
    fn a_file_is_written_as_a_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("new/node.yml");
        let read = || std::fs::read_to_string(&file).unwrap();
        write(&file, "first", false, None).unwrap();
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let refused = write(&file, "second", false, None).unwrap_err().to_string();
        assert!(refused.contains("node.yml") && refused.contains("--force"), "{refused}");
        assert_eq!(read(), "first");
        write(&file, "second", true, None).unwrap();
        assert_eq!(read(), "second");
        let directory = write(&dir.path().join("new"), "x", true, None).unwrap_err().to_string();
        assert!(directory.contains("is a directory"), "{directory}");
        let names = std::fs::read_dir(dir.path().join("new")).unwrap().count();
        assert_eq!(names, 1, "a temporary file is left");
    }

    /// The embedded store gives way to the one that the environment names.
    #[test]
    fn there_is_one_store() {
        let sections = |from_environment: Value| {
            let of_postgresql = PostgresqlSections { bootstrap: json!({}), postgresql: json!({}) };
            let from_environment = from_environment.as_object().cloned().unwrap_or_default();
            let document =
                document(&node(), "main", Path::new("/raft"), of_postgresql, from_environment);
            document
                .keys()
                .filter(|key| ["raft", "zookeeper"].contains(&key.as_str()))
                .cloned()
                .collect()
        };
        let own: Vec<String> = sections(json!({"raft": {"password": "x"}}));
        assert_eq!(own, ["raft"]);
        let theirs: Vec<String> = sections(json!({"zookeeper": {"hosts": ["z:2181"]}}));
        assert_eq!(theirs, ["zookeeper"]);
    }

    /// What others may read has no secrets, and tells what is missing.
    #[test]
    fn secrets_are_for_the_file_alone() {
        let document = json!({
            "restapi": {"authentication": {"username": "ann", "password": "geheim"}},
            "postgresql": {
                "pg_hba": ["local all all peer", "host all all all ldap ldapbindpasswd=geheim"],
                "parameters": {"ssl_passphrase_command": "echo geheim", "work_mem": "4MB"},
            },
        });
        let (public, omitted) = without_secrets(document.as_object().cloned().unwrap());
        let expected = json!({
            "restapi": {"authentication": {"username": "ann", "password": "#FIXME"}},
            "postgresql": {"parameters": {"work_mem": "4MB"}},
        });
        assert_eq!(Value::Object(public), expected);
        assert_eq!(omitted, ["postgresql.pg_hba", "postgresql.parameters.ssl_passphrase_command"]);
    }

    #[test]
    fn this_node_has_a_name_and_an_address() {
        let node = LocalHost::detect();
        assert!(!node.name.is_empty());
        assert!(Address::parse(&node.address_with_port(8008), None).is_some(), "{node:?}");
    }
}

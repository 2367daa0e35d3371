//! The file of databases that PgBouncer includes and the router writes.

use crate::cluster_status::Server;
use crate::settings::PoolSettings;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// The whole file while the cluster has no primary yet: PgBouncer does not start without its included files.
pub const HEADER: &str =
    ";; Written by `hathi route` at each change of the cluster.\n[databases]\n";
/// A database that leads to the primary if `*` does. PgBouncer does not show `*`, so only this one tells whether it has
/// loaded the file.
pub const MARKER: &str = "hathi_primary";
/// Options may hold passwords.
const MODE: u32 = 0o640;

/// Returns the file that leads clients to these servers. Those that only read get the primary if there is no replica.
///
/// # Errors
/// The address of the primary is none.
pub fn text(
    databases: &BTreeMap<String, PoolSettings>,
    primary: &Server,
    replicas: &[Server],
) -> Result<String, String> {
    if !is_host(&primary.host) {
        return Err(format!("{:?}, the address of {}, is not usable", primary.host, primary.name));
    }
    let writes = (primary.host.clone(), primary.port);
    let reads = hosts_for_reads(replicas).unwrap_or_else(|| writes.clone());
    let mut text = HEADER.to_owned();
    for (name, pool) in databases {
        let (host, port) = if pool.reads { &reads } else { &writes };
        let _ = write!(text, "{name} = host={host} port={port}");
        let dbname = pool.dbname.iter().map(|dbname| ("dbname", dbname));
        let others = pool.options.iter().map(|(key, value)| (key.as_str(), value));
        for (key, value) in dbname.chain(others) {
            let _ = write!(text, " {key}='{}'", value.replace('\'', "''"));
        }
        text.push('\n');
    }
    if writes_to_all(databases) && !databases.contains_key(MARKER) {
        let _ = writeln!(text, "{MARKER} = host={} port={}", primary.host, primary.port);
    }
    Ok(text)
}

/// True if the databases without a line of their own lead to the primary.
pub fn writes_to_all(databases: &BTreeMap<String, PoolSettings>) -> bool {
    databases.get("*").is_some_and(|pool| !pool.reads)
}

/// Returns the hosts as one list, between whose members PgBouncer alternates. It takes one port for all of them, so those
/// with the most common port are listed.
fn hosts_for_reads(replicas: &[Server]) -> Option<(String, u16)> {
    let mut hosts: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| is_host(&replica.host)) {
        hosts.entry(replica.port).or_default().push(&replica.host);
    }
    let (port, hosts) = hosts.into_iter().max_by_key(|(_, hosts)| hosts.len())?;
    Some((hosts.join(","), port))
}

/// True for names and addresses. What members publish must not become another setting.
fn is_host(host: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '%');
    !host.is_empty() && host.chars().all(is_allowed)
}

/// Replaces the file if its text differs, and returns whether it did. PgBouncer reads the old or the new text, never a
/// part. Mode and owner stay; a new file gets the owner of its directory.
///
/// The text is not yet safe from a power cut: [`sync`] waits for the disk when the clients do not wait any more.
///
/// # Errors
/// The operator has to let the router create files in that directory.
pub fn replace(path: &Path, text: &str) -> io::Result<bool> {
    if std::fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(false);
    }
    let (mode, user, group) = match std::fs::metadata(path) {
        Ok(old) => (old.mode() & 0o777, old.uid(), old.gid()),
        Err(_) => {
            std::fs::metadata(hathi_disk::parent(path)).map(|dir| (MODE, dir.uid(), dir.gid()))?
        }
    };
    let mut new = hathi_disk::NewFile::new(path);
    let file = new.write(text.as_bytes(), 0o600)?;
    let metadata = file.metadata()?;
    if (metadata.uid(), metadata.gid()) != (user, group) {
        // Only root may give a file away. PgBouncer reads it all the same if the group or the mode allows it.
        let _ =
            fchown(&file, Some(user), Some(group)).or_else(|_| fchown(&file, None, Some(group)));
    }
    file.set_permissions(std::fs::Permissions::from_mode(mode))?;
    new.rename().map(|()| true)
}

/// Writes the file and its name to the disk. This may take long on a busy one.
///
/// # Errors
/// The disk has a defect, or the file is gone.
pub fn sync(path: &Path) -> io::Result<()> {
    hathi_disk::sync(path).and_then(|()| hathi_disk::sync_parent(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::MemberName;

    fn server(name: &str, host: &str, port: u16) -> Server {
        Server { name: MemberName::from(name), host: host.to_owned(), port, api_port: None }
    }

    /// PgBouncer's own syntax, one line a database.
    #[test]
    fn every_database_has_its_server() {
        let pool = |dbname: Option<&str>, reads, options: &[(&str, &str)]| PoolSettings {
            dbname: dbname.map(str::to_owned),
            reads,
            options: options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        };
        let databases = BTreeMap::from([
            ("*".to_owned(), pool(None, false, &[])),
            ("app".to_owned(), pool(Some("it's"), false, &[("pool_size", "5"), ("user", "a b")])),
            ("app_ro".to_owned(), pool(Some("app"), true, &[])),
        ]);
        let primary = server("a", "10.0.0.1", 5432);
        let replicas = [
            server("b", "10.0.0.2", 5433),
            server("c", "fd00::3", 5432),
            server("d", "10.0.0.4", 5432),
            server("e", "x dbname=secret", 5432),
        ];
        let expected = |reads: &str| {
            format!(
                "{HEADER}* = host=10.0.0.1 port=5432\n\
                 app = host=10.0.0.1 port=5432 dbname='it''s' pool_size='5' user='a b'\n\
                 app_ro = host={reads} dbname='app'\n\
                 hathi_primary = host=10.0.0.1 port=5432\n"
            )
        };
        for (count, reads) in [
            (0, "10.0.0.1 port=5432"),
            (1, "10.0.0.2 port=5433"),
            (3, "fd00::3,10.0.0.4 port=5432"),
            (4, "fd00::3,10.0.0.4 port=5432"),
        ] {
            assert_eq!(text(&databases, &primary, &replicas[..count]).unwrap(), expected(reads));
        }
        assert!(text(&databases, &server("a", "x\n[pgbouncer]", 1), &[]).is_err());
    }

    #[test]
    fn the_file_is_replaced_whole_and_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("databases.ini");
        assert!(replace(&file, "one").unwrap());
        assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, MODE);
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o604)).unwrap();
        let reader = std::fs::File::open(&file).unwrap();
        assert!(replace(&file, "two").unwrap() && !replace(&file, "two").unwrap());
        assert_eq!(std::io::read_to_string(reader).unwrap(), "one");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "two");
        assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o604);
        sync(&file).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
        assert!(replace(&dir.path().join("missing/file"), "x").is_err());
    }
}

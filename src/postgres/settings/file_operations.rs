//! Operations on the configuration files. All of them block on the disk.

use crate::PostgresSettings;
use crate::last_start::AccessFile;
use crate::postgresql_conf::{
    HEADER, RecoverySettings, access_file, is_generated, is_recovery, postgresql_conf,
    recovery_parameters, without_parameters, written_recovery,
};
use hathi_disk::remove;
use hathi_postgres_data_dir::atomic_files::{mode_for, replace, replace_if_changed};
use hathi_postgres_data_dir::{major_version, restore_progress};
use hathi_postgres_formats::file_bytes;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// Returns the recovery settings that have to be written for a standby to go on as it is. If postgresql.conf has some,
/// those of postgresql.auto.conf join them, because the write removes them there: `pg_basebackup -R` leaves the address
/// of the primary in that file. If postgresql.conf has none, both files keep what they have.
pub fn given_recovery(postgresql_conf: &str, auto_conf: &str) -> BTreeMap<String, String> {
    let mut recovery_conf = written_recovery(postgresql_conf);
    if !recovery_conf.is_empty() {
        recovery_conf.extend(written_recovery(auto_conf));
    }
    recovery_conf
}

/// `targets` are `recovery_target*` parameters that are written instead of those of `recovery`.
pub fn write_all(
    settings: &PostgresSettings,
    recovery: &RecoverySettings,
    targets: Option<BTreeMap<String, String>>,
    parameters: &BTreeMap<String, String>,
) -> Result<bool, String> {
    let with_path = |path: &Path, why: io::Error| format!("{}: {why}", path.display());
    let data_dir = &settings.data_dir;
    // A new replica may have no directory for its configuration yet. The data directory is never created here.
    if !settings.config_dir.starts_with(data_dir) {
        let created = std::fs::create_dir_all(&settings.config_dir);
        created.map_err(|why| with_path(&settings.config_dir, why))?;
    }
    ensure_base(settings).map_err(|why| with_path(&settings.base_config_file(), why))?;
    let mut block = recovery_parameters(settings, recovery, major_version(data_dir));
    block.extend(targets.into_iter().flatten());
    let (mut parameters, hosts) = (parameters.clone(), AccessFile::PgHosts.path(settings));
    // By itself PostgreSQL looks for the file in the data directory.
    let is_elsewhere = settings.config_dir != *data_dir && hosts.exists();
    if major_version(data_dir) >= 19 && (is_elsewhere || !settings.pg_hosts.is_empty()) {
        parameters.entry("hosts_file".into()).or_insert_with(|| hosts.display().to_string());
    }
    let text = postgresql_conf(settings, &parameters, &block)?;
    let mut changed = false;
    let path = settings.config_file();
    changed |= rewrite(settings, &path, text.as_bytes()).map_err(|why| with_path(&path, why))?;
    changed |= write_access_files(settings, true)
        .map_err(|why| format!("pg_hba.conf and pg_ident.conf: {why}"))?;
    let path = data_dir.join("postgresql.auto.conf");
    // A promotion has to set the names, and waits until they are in force.
    let sets_names = settings.synchronous && matches!(recovery, RecoverySettings::Standby(_));
    let is_agents =
        |name: &str| is_recovery(name) || sets_names && name == "synchronous_standby_names";
    let text = std::fs::read(&path).unwrap_or_default();
    if let Some(cleaned) = without_parameters(&text, is_agents) {
        let keeps = match recovery {
            RecoverySettings::Existing => true, // The restore tool wrote them.
            RecoverySettings::Explicit(recovery_conf) => recovery_conf.is_empty(),
            RecoverySettings::Primary | RecoverySettings::Standby(_) => false,
        };
        if !keeps {
            changed |= rewrite(settings, &path, &cleaned).map_err(|why| with_path(&path, why))?;
        }
    }
    let accepted = settings.accepted_file();
    if settings.custom_conf.as_ref() != Some(&accepted) {
        let path = settings.config_dir.join(accepted);
        remove(&path).map_err(|why| with_path(&path, why))?;
    }
    Ok(changed)
}

/// Replaces a configuration file if it differs; returns whether it did. A file that the agent did not write
/// is kept as `NAME.orig`.
fn rewrite(settings: &PostgresSettings, path: &Path, text: &[u8]) -> io::Result<bool> {
    let old = file_bytes::read(path);
    if old.as_ref().is_ok_and(|old| old == text) {
        return Ok(false);
    }
    let mode = mode_for(&settings.data_dir, path);
    let is_base =
        |old: &Vec<u8>| file_bytes::read(&settings.base_config_file()).is_ok_and(|it| it == *old);
    if !old
        .as_ref()
        .is_ok_and(|old| old.is_empty() || old.starts_with(HEADER.as_bytes()) || is_base(old))
    {
        let mut backup_path = path.as_os_str().to_owned();
        backup_path.push(".orig");
        match old {
            Ok(old) => replace(Path::new(&backup_path), &old, mode)?,
            Err(_) => std::fs::rename(path, &backup_path)?,
        }
        tracing::info!(
            "{} is replaced by what is configured; it was written by others and stays as {}",
            path.display(),
            backup_path.display()
        );
    }
    replace_behind_link(settings, path, text).map(|()| true)
}

/// Replaces a configuration file, or the file to which it is a symbolic link. The link itself is replaced if that file
/// may not be written, or if it is the one that postgresql.conf includes.
pub(crate) fn replace_behind_link(
    settings: &PostgresSettings,
    path: &Path,
    text: &[u8],
) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    let mode = mode_for(&settings.data_dir, path);
    let custom = settings.custom_conf.as_ref().map(|name| settings.config_dir.join(name));
    let mut included = custom.into_iter().chain([settings.base_config_file()]);
    if path.is_symlink()
        && let Ok(target) = path.canonicalize()
        && !included.any(|file| file.canonicalize().is_ok_and(|it| it == target))
    {
        match replace(&target, text, mode) {
            Err(why) if matches!(why.kind(), PermissionDenied | ReadOnlyFilesystem) => {}
            result => return result,
        }
    }
    replace(path, text, mode)
}

/// Writes the access files that are configured; returns whether one has changed. `keep_original`:
/// files that the agent has not written stay under another name.
pub fn write_access_files(settings: &PostgresSettings, keep_original: bool) -> io::Result<bool> {
    let mut changed = false;
    for file in AccessFile::ALL {
        let text = access_file(settings, file.parameter(), file.configured(settings));
        let Some(text) = text else { continue };
        let path = file.path(settings);
        if !keep_original {
            remove(&path)?;
        }
        changed |= rewrite(settings, &path, text.as_bytes())?;
    }
    Ok(changed)
}

/// Creates a pg_hba.conf if a restored backup has none, because PostgreSQL does not start without one. That
/// is the case if the configuration of the old server was elsewhere, as on Debian. Unless
/// `bootstrap.pg_hba` is set, the new file admits only this machine, and no connection without
/// authentication.
pub fn ensure_access_file(settings: &PostgresSettings) -> io::Result<()> {
    let path = settings.config_dir.join("pg_hba.conf");
    let elsewhere = access_file(settings, "hba_file", &["".into()]).is_none();
    if path.exists() || elsewhere || !settings.pg_hba.is_empty() {
        return Ok(());
    }
    let method = if settings.superuser.password.is_some() { "scram-sha-256" } else { "peer" };
    let mut lines = settings.bootstrap.pg_hba.clone();
    if lines.is_empty() {
        tracing::warn!(
            "the backup has no pg_hba.conf and postgresql.pg_hba is not set: only this machine is let in"
        );
        lines.push(format!("local all all {method}"));
        for address in ["127.0.0.1/32", "::1/128"] {
            lines.push(format!("host all,replication all {address} scram-sha-256"));
        }
    }
    let text = format!("# The restored backup had no pg_hba.conf.\n{}\n", lines.join("\n"));
    replace(&path, text.as_bytes(), mode_for(&settings.data_dir, &path))
}

/// Removes a generated postgresql.conf that came with a backup, because it names the synchronous standbys
/// of the old cluster.
pub fn remove_generated(settings: &PostgresSettings) -> io::Result<()> {
    let path = settings.config_file();
    if is_generated(&String::from_utf8_lossy(&file_bytes::read(&path)?)) {
        remove(&path)
    } else {
        Ok(())
    }
}

/// Ensures that the included file exists: the original one under a new name, never a generated one.
/// With a `config_dir` elsewhere the missing files are copied from those of initdb.
pub fn ensure_base(settings: &PostgresSettings) -> io::Result<()> {
    let in_data_dir = |name: &str| std::fs::read(settings.data_dir.join(name));
    for name in ["pg_hba.conf", "pg_ident.conf"] {
        let path = settings.config_dir.join(name);
        if !path.exists()
            && let Ok(content) = in_data_dir(name)
        {
            replace(&path, &content, 0o600)?;
        }
    }
    let base = settings.base_config_file();
    if settings.custom_conf.is_some() || base.exists() {
        return Ok(());
    }
    let original = settings.config_file();
    let of_initdb = in_data_dir("postgresql.conf").unwrap_or_default();
    match file_bytes::read_lossy(&original) {
        // Other programs read the file meanwhile, so it stays until it is replaced. Not each file can be linked.
        Ok(text) if !is_generated(&text) => {
            std::fs::hard_link(&original, &base).or_else(|_| std::fs::rename(&original, &base))
        }
        Err(why) if why.kind() != io::ErrorKind::NotFound => {
            Err(hathi_disk::with_path(&original)(why))
        }
        Err(_) if !of_initdb.is_empty() && !of_initdb.starts_with(HEADER.as_bytes()) => {
            replace(&base, &of_initdb, 0o600)
        }
        _ => {
            tracing::error!(
                "{} is missing and there is no original to take it from; an empty one is made",
                base.display()
            );
            replace(&base, HEADER.as_bytes(), mode_for(&settings.data_dir, &base))
        }
    }
}

/// Returns the files with a copy in the data directory.
fn copied_files(settings: &PostgresSettings) -> Vec<std::path::PathBuf> {
    let mut files = vec![settings.config_file()];
    if settings.custom_conf.is_none() {
        files.push(settings.base_config_file());
    }
    let is_usual = |file: &AccessFile| !settings.parameters.contains_key(file.parameter());
    files.extend(AccessFile::ALL.into_iter().filter(is_usual).map(|file| file.path(settings)));
    files
}

fn copy_of(settings: &PostgresSettings, file: &Path) -> std::path::PathBuf {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    settings.data_dir.join(format!("{name}.backup"))
}

pub fn copy_files(settings: &PostgresSettings) -> io::Result<()> {
    // An agent that died at the very end of a bootstrap may have left this record.
    restore_progress::remove_record(&settings.data_dir)?;
    for file in copied_files(settings) {
        let Ok(content) = std::fs::read(&file) else { continue };
        let copy = copy_of(settings, &file);
        replace_if_changed(&copy, &content, mode_for(&settings.data_dir, &copy))?;
    }
    Ok(())
}

/// Restores missing originals from their copies after a clone or a custom bootstrap, and creates an empty
/// pg_ident.conf if there is none.
pub fn restore_copies(settings: &PostgresSettings) -> io::Result<()> {
    for file in copied_files(settings) {
        if file.exists() {
            continue;
        }
        let mode = mode_for(&settings.data_dir, &file);
        match std::fs::read(copy_of(settings, &file)) {
            Ok(content) => replace(&file, &content, mode)?,
            Err(_) if file.ends_with("pg_ident.conf") => replace(&file, b"", mode)?,
            Err(_) => {}
        }
    }
    Ok(())
}

/// Creates or removes the signal files according to `recovery`. (INV-19)
pub fn write_signal_files(
    settings: &PostgresSettings,
    recovery: &RecoverySettings,
) -> io::Result<()> {
    let data_dir = &settings.data_dir;
    let standby = data_dir.join("standby.signal");
    let targeted = data_dir.join("recovery.signal");
    match recovery {
        RecoverySettings::Primary => {
            remove(&standby)?;
            remove(&targeted)
        }
        RecoverySettings::Standby(_) => {
            remove(&targeted)?;
            if standby.exists() {
                return Ok(());
            }
            replace(&standby, b"", mode_for(data_dir, &standby))
        }
        RecoverySettings::Existing => Ok(()),
        RecoverySettings::Explicit(recovery_conf) => {
            let truth = ["on", "true", "yes", "1"];
            let as_standby = recovery_conf
                .get("standby_mode")
                .is_some_and(|value| truth.contains(&value.to_ascii_lowercase().as_str()));
            let (wanted, other) =
                if as_standby { (standby, targeted) } else { (targeted, standby) };
            remove(&other)?;
            replace(&wanted, b"", mode_for(data_dir, &wanted))
        }
    }
}

/// Removes a promote request that came with a copy.
pub fn remove_triggers(settings: &PostgresSettings) -> io::Result<()> {
    remove(&settings.data_dir.join("promote"))?;
    match settings.recovery_conf.get("promote_trigger_file") {
        Some(file) => remove(&settings.data_dir.join(file)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(dir: &Path) -> PostgresSettings {
        let mut settings = PostgresSettings::new("a", "s", dir, 5432);
        settings.pg_hba = vec!["local all all trust".into()];
        settings
    }

    /// A generated file never becomes the base, and missing files come back from their copies.
    #[test]
    fn files_are_written_once_and_the_original_stays_the_base() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let at = |name: &str| dir.path().join(name);
        std::fs::write(at("PG_VERSION"), "15\n").unwrap();
        std::fs::write(at("postgresql.conf"), "port = 1\n").unwrap();
        std::fs::write(at("postgresql.auto.conf"), "restore_command = 'x'\na = 1\n").unwrap();
        let parameters = settings.effective_parameters();
        ensure_base(&settings).unwrap();
        assert!(at("postgresql.conf").exists(), "the file is never missing");
        assert!(write_all(&settings, &RecoverySettings::Primary, None, &parameters).unwrap());
        assert!(!at("postgresql.conf.orig").exists());
        assert!(
            !write_all(&settings, &RecoverySettings::Primary, None, &parameters).unwrap(),
            "no change"
        );
        assert_eq!(std::fs::read_to_string(at("postgresql.base.conf")).unwrap(), "port = 1\n");
        assert_eq!(std::fs::read_to_string(at("postgresql.auto.conf")).unwrap(), "a = 1\n");
        let hba = std::fs::read_to_string(at("pg_hba.conf")).unwrap();
        assert_eq!(hba, format!("{HEADER}local all all trust\n"));
        copy_files(&settings).unwrap();
        std::fs::remove_file(at("postgresql.base.conf")).unwrap();
        assert!(!write_all(&settings, &RecoverySettings::Primary, None, &parameters).unwrap());
        let base = std::fs::read_to_string(at("postgresql.base.conf")).unwrap();
        assert!(!base.contains("include"), "our own file must not include itself: {base}");
        std::fs::remove_file(at("postgresql.base.conf")).unwrap();
        restore_copies(&settings).unwrap();
        assert_eq!(std::fs::read_to_string(at("postgresql.base.conf")).unwrap(), "port = 1\n");
        assert_eq!(std::fs::read_to_string(at("pg_ident.conf")).unwrap(), "");
    }

    /// A linked postgresql.conf of the user becomes the base, and must not be overwritten with a file that includes it.
    #[test]
    fn a_symbolic_link_stays_one() {
        let (dir, etc) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let settings = settings(dir.path());
        let read = |name: &str| std::fs::read_to_string(etc.path().join(name)).unwrap();
        let link = |name: &str, to: &str, text: &str| {
            std::fs::write(etc.path().join(to), text).unwrap();
            remove(&dir.path().join(name)).unwrap();
            std::os::unix::fs::symlink(etc.path().join(to), dir.path().join(name)).unwrap();
        };
        link("postgresql.conf", "own", "port = 1\n");
        link("pg_hba.conf", "rules", "local all all peer\n");
        write_all(&settings, &RecoverySettings::Primary, None, &BTreeMap::new()).unwrap();
        assert_eq!(read("own"), "port = 1\n");
        assert_eq!(read("rules"), format!("{HEADER}local all all trust\n"));
        link("postgresql.conf", "generated", HEADER);
        write_all(&settings, &RecoverySettings::Primary, None, &BTreeMap::new()).unwrap();
        assert!(read("generated").contains("include 'postgresql.base.conf'"));
        crate::client_lockout::set(&settings, true).unwrap();
        assert!(
            ["postgresql.conf", "pg_hba.conf"].iter().all(|it| dir.path().join(it).is_symlink())
        );
    }

    /// An older PostgreSQL would not start with the parameter.
    #[test]
    fn only_postgresql_19_is_told_of_pg_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = settings(dir.path());
        settings.pg_hosts = vec!["db db.crt db.key".into()];
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        for (major, is_told) in [("18", false), ("19", true)] {
            std::fs::write(dir.path().join("PG_VERSION"), major).unwrap();
            write_all(&settings, &RecoverySettings::Primary, None, &BTreeMap::new()).unwrap();
            assert_eq!(read("postgresql.conf").contains("hosts_file"), is_told);
            assert_eq!(read("pg_hosts.conf"), format!("{HEADER}db db.crt db.key\n"));
        }
    }

    /// A file that cannot be read does not count as absent.
    #[test]
    fn files_in_another_encoding_keep_their_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("postgresql.conf")).unwrap();
        assert!(ensure_base(&settings).is_err() && !at("postgresql.base.conf").exists());
        std::fs::remove_dir(at("postgresql.conf")).unwrap();
        let text = b"# f\xfcr alle\r\napp.city = 'K\xf6ln'\n";
        std::fs::write(at("postgresql.conf"), text).unwrap();
        std::fs::write(
            at("postgresql.auto.conf"),
            [&text[..], b"primary_conninfo = 'x'\n"].concat(),
        )
        .unwrap();
        write_all(&settings, &RecoverySettings::Primary, None, &BTreeMap::new()).unwrap();
        for name in ["postgresql.base.conf", "postgresql.auto.conf"] {
            assert_eq!(std::fs::read(at(name)).unwrap(), text, "{name}");
        }
    }

    /// The first write after the adoption of a standby is the one that could lose the address.
    #[test]
    fn a_standby_keeps_the_address_of_its_primary() {
        let auto_conf =
            "# by hand\nprimary_conninfo = 'host=10.0.0.9 password=a''b'\nwork_mem = '3MB'\n";
        let given = given_recovery("include 'x'\nrestore_command = 'fetch %f %p'\n", auto_conf);
        let expected = [
            ("primary_conninfo", "host=10.0.0.9 password=a'b"),
            ("restore_command", "fetch %f %p"),
        ];
        assert_eq!(given, expected.map(|(name, value)| (name.into(), value.into())).into());
        assert!(given_recovery("work_mem = '3MB'\n", auto_conf).is_empty(), "nothing is rewritten");
    }

    /// A standby that lacked its signal file would start as a primary, without a lease. (INV-19)
    #[test]
    fn signal_files_say_what_the_server_is_to_be() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let has = |name: &str| dir.path().join(name).exists();
        let check = |recovery: &RecoverySettings, standby: bool, targeted: bool| {
            write_signal_files(&settings, recovery).unwrap();
            assert_eq!((has("standby.signal"), has("recovery.signal")), (standby, targeted));
        };
        check(&RecoverySettings::Standby(None), true, false);
        check(&RecoverySettings::Explicit(BTreeMap::new()), false, true);
        let standby = [("standby_mode".to_owned(), "on".to_owned())];
        check(&RecoverySettings::Explicit(standby.into()), true, false);
        check(&RecoverySettings::Primary, false, false);
    }

    /// The signal files and recovery settings of a backup stay until its bootstrap ends.
    #[test]
    fn existing_recovery_settings_stay() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let at = |name: &str| dir.path().join(name);
        for (name, text) in [
            ("PG_VERSION", "15\n"),
            ("postgresql.conf", "port = 1\n"),
            ("postgresql.auto.conf", "restore_command = 'x'\n"),
            ("recovery.signal", ""),
        ] {
            std::fs::write(at(name), text).unwrap();
        }
        let parameters = settings.effective_parameters();
        for (recovery, stay) in
            [(RecoverySettings::Existing, true), (RecoverySettings::Primary, false)]
        {
            write_signal_files(&settings, &recovery).unwrap();
            write_all(&settings, &recovery, None, &parameters).unwrap();
            let auto_conf = std::fs::read_to_string(at("postgresql.auto.conf")).unwrap();
            let found = (at("recovery.signal").exists(), auto_conf.contains("restore_command"));
            assert_eq!(found, (stay, stay), "{recovery:?}");
        }
    }

    #[test]
    fn a_copied_request_to_promote_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = settings(dir.path());
        settings.recovery_conf.insert("promote_trigger_file".into(), "go".into());
        for name in ["promote", "go", "other"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        remove_triggers(&settings).unwrap();
        let left = ["promote", "go", "other"].map(|name| dir.path().join(name).exists());
        assert_eq!(left, [false, false, true]);
    }

    #[test]
    fn a_separate_directory_gets_the_files_of_initdb() {
        let dir = tempfile::tempdir().unwrap();
        let (data, conf) = (dir.path().join("data"), dir.path().join("conf"));
        for directory in [&data, &conf] {
            std::fs::create_dir(directory).unwrap();
        }
        for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
            std::fs::write(data.join(name), format!("# {name}\n")).unwrap();
        }
        std::fs::write(conf.join("pg_hba.conf"), "# theirs\n").unwrap();
        let mut settings = settings(&data);
        settings.config_dir = conf.clone();
        let read = |name: &str| std::fs::read_to_string(conf.join(name)).unwrap();
        ensure_base(&settings).unwrap();
        assert_eq!(read("postgresql.base.conf"), "# postgresql.conf\n");
        assert_eq!(read("pg_ident.conf"), "# pg_ident.conf\n");
        assert_eq!(read("pg_hba.conf"), "# theirs\n");
        std::fs::write(conf.join("postgresql.base.conf"), "# theirs\n").unwrap();
        ensure_base(&settings).unwrap();
        assert_eq!(read("postgresql.base.conf"), "# theirs\n");
    }
}

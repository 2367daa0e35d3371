//! Loads [`Local`] from a file, a directory or the environment.

use super::document::{Document, value_at, value_of};
use super::environment::{
    CONFIGURATION_VARIABLE, apply as apply_environment, apply_consul_variables,
};
use super::local::{LocalDocument, bootstrap, ctl, guard, log, restapi, tags, watchdog};
use super::reader::{IssueCollector, Reader};
use super::yaml::{self, YamlValue};
use super::yaml_traps::find_yaml_traps;
use super::{
    ConfigError, ConfigIssue, DcsSection, Environment, Local, LogSection, Origin, RaftSection,
    backup, citus, effective, floating_address, keys, postgresql, secret_files, stores,
};
use hathi_dcs::{MemberName, Scope};
use hathi_process::owner;
use serde_json::{Map, Value};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Stands in `synchronous_standby_names` for a standby that does not exist yet, so no member may have this name.
const RESERVED_NAME: &str = "__patroni_strict_sync_replica_placeholder__";

/// The keys that commands read or change in the node's file alone.
/// `NAME.local.yml` is never written, so a value there would hide each later change, such as a new password.
const MANAGED_KEYS: [&str; 15] = [
    "scope",
    "name",
    "floating_address",
    "backup.repository",
    "raft.password",
    "raft.self_addr",
    "raft.partner_addrs",
    "postgresql.connect_address",
    "restapi.connect_address",
    "restapi.certfile",
    "restapi.authentication.password",
    "postgresql.data_dir",
    "postgresql.authentication.superuser.password",
    "postgresql.authentication.replication.password",
    "postgresql.authentication.rewind.password",
];

/// Loads the configuration of this node: from `path` (a file or a directory) if it is given and
/// exists, otherwise from the document in `PATRONI_CONFIGURATION`, otherwise from the environment
/// alone. `compiled_stores` are those of [`ALL_STORES`](super::ALL_STORES) that the program has; the section of
/// another store is never selected.
///
/// # Errors
/// All problems, each with file, line and path of the key: show them and exit with 1.
pub fn load(
    path: Option<&Path>,
    environment: &Environment,
    compiled_stores: &[&str],
) -> Result<(Local, Vec<ConfigIssue>), ConfigError> {
    let (document, mut warnings) = read(path, environment)?;
    let root = Value::Object(document.values.clone());
    let findings = IssueCollector::new(&document.origins);
    let reader = Reader::root(&findings, &root);
    let mut local = read_local(&reader, environment, compiled_stores);
    local.iter_mut().for_each(|local| local.document.values = root.clone());
    keys::local().check(&findings, "", &document.values);
    // Checks the first dynamic document of a new cluster together with the local section, because
    // its author reads the warnings now.
    let first = root.pointer("/bootstrap/dcs").and_then(Value::as_object).cloned();
    let first = local.as_ref().map(Local::first_dynamic).or(first).unwrap_or_default();
    let section = reader.get("postgresql");
    let (_, dynamic) = effective::apply(&section, &first, &document.origins, "bootstrap.dcs");
    let readings = findings.take_readings();
    match findings.finish(local) {
        Ok((mut local, own)) => {
            warnings.extend(own);
            warnings.extend(dynamic);
            let refusals = warnings.iter().filter(|it| it.is_refusal()).cloned().collect();
            let origins = document.origins.clone();
            local.document = LocalDocument { values: root.clone(), origins, readings, refusals };
            Ok((local, warnings))
        }
        Err(mut error) => {
            warnings.append(&mut error.warnings);
            warnings.extend(dynamic);
            Err(ConfigError { warnings, ..error })
        }
    }
}

/// Returns the merged local configuration unchanged, secrets included.
///
/// # Errors
/// As for [`load`], but only for sources that cannot be read.
pub fn merged(
    path: Option<&Path>,
    environment: &Environment,
) -> Result<Map<String, Value>, ConfigError> {
    read(path, environment).map(|(document, _)| document.values)
}

/// The paths in a configuration on which a command may act.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedPaths {
    /// PostgreSQL's data directory and programs.
    pub postgres: Vec<PathBuf>,
    /// The files of secrets.
    pub read: Vec<PathBuf>,
    /// The places that only a service writes.
    pub written: Vec<PathBuf>,
}

/// Lists the paths that a configuration of any kind names, and opens none of them. A configuration that cannot be read
/// names none; its command will say why.
pub fn named_paths(path: Option<&Path>, environment: &Environment) -> NamedPaths {
    let Ok((document, _)) = read_sources(path, environment) else { return NamedPaths::default() };
    let at = |paths: &[&str]| {
        let values = paths.iter().filter_map(|path| value_at(&document.values, path)?.as_str());
        values.filter(|text| !text.is_empty()).map(PathBuf::from).collect()
    };
    NamedPaths {
        postgres: at(&["postgresql.data_dir", "postgresql.bin_dir"]),
        read: secret_files::locations(document.values.clone(), environment),
        written: at(&["raft.data_dir", "pgbouncer.databases_file", "log.dir"]),
    }
}

/// The configuration of a witness, which has neither PostgreSQL nor a REST API. The file of a
/// normal node is accepted too.
#[derive(Clone, Debug, PartialEq)]
pub struct WitnessConfig {
    /// `witness` unless given.
    pub name: MemberName,
    pub scope: Scope,
    pub raft: RaftSection,
    pub log: LogSection,
}

/// Loads the configuration of a witness, from the same sources as [`load`].
///
/// # Errors
/// As for [`load`].
pub fn load_witness(
    path: Option<&Path>,
    environment: &Environment,
) -> Result<(WitnessConfig, Vec<ConfigIssue>), ConfigError> {
    let (document, mut warnings) = read(path, environment)?;
    let root = Value::Object(document.values.clone());
    let findings = IssueCollector::new(&document.origins);
    let reader = Reader::root(&findings, &root);
    let section = reader.get("raft");
    if !section.is_present() {
        section
            .fail("is not defined; a witness votes in the embedded store and needs this section");
    }
    if citus::read(&reader.get("citus")).is_some() {
        citus::refuse_embedded_store(&reader.get("citus"));
    }
    let scope = reader.get("scope").required();
    let namespace = stores::namespace(&reader, Some("raft"));
    let raft = if section.is_map() { stores::raft(&section) } else { None };
    let witness = scope.zip(raft).map(|(scope, raft)| WitnessConfig {
        name: MemberName::new(reader.get("name").text().unwrap_or_else(|| "witness".to_owned())),
        scope: Scope::new(&namespace, &scope),
        raft,
        log: log::read(&reader.get("log")),
    });
    keys::local().check(&findings, "", &document.values);
    let (witness, own) = findings.finish(witness)?;
    warnings.extend(own);
    warnings.extend(super::insecure_settings::of_witness(&witness.raft, &root, &document.origins));
    Ok((witness, warnings))
}

/// Loads the file of a program that is no member, such as the router. `own_keys`: its dotted paths, with `**` for any
/// keys below; `sections`: sections that it has in common with the file of a node. The `PATRONI_*` variables belong to
/// a node and are not read.
///
/// # Errors
/// As for [`load`].
pub fn load_program<T>(
    path: &Path,
    environment: &Environment,
    own_keys: &'static str,
    sections: &[&str],
    read_settings: impl FnOnce(&Reader<'_>) -> Option<T>,
) -> Result<(T, Vec<ConfigIssue>), ConfigError> {
    let of_systemd = |(name, _): &(&String, &String)| name.as_str() == "CREDENTIALS_DIRECTORY";
    let environment = environment.iter().filter(of_systemd);
    let environment = environment.map(|(name, value)| (name.clone(), value.clone())).collect();
    let (document, mut warnings) = read(Some(path), &environment)?;
    let root = Value::Object(document.values.clone());
    let findings = IssueCollector::new(&document.origins);
    let settings = read_settings(&Reader::root(&findings, &root));
    keys::of_program(own_keys, sections).check(&findings, "", &document.values);
    let (settings, own) = findings.finish(settings)?;
    warnings.extend(own);
    Ok((settings, warnings))
}

/// Reads all sources as one document, which may be empty.
pub(super) fn read_sources(
    path: Option<&Path>,
    environment: &Environment,
) -> Result<(Document, Vec<ConfigIssue>), ConfigError> {
    let mut document = Document::default();
    let mut warnings = Vec::new();
    let path = path.map(owner::resolve);
    let path = path.as_deref();
    let whole = environment.get(CONFIGURATION_VARIABLE).filter(|text| !text.is_empty());
    match (path.filter(|path| path.try_exists().unwrap_or(true)), path, whole) {
        (Some(path), _, _) => {
            for file in files(path)? {
                let text = owner::read_to_string(&file)
                    .map_err(|error| file_error(&file, format!("cannot be read: {error}")))?;
                warnings.extend(add(&mut document, &file.display().to_string(), &text)?);
            }
            warnings.extend(add_local_file(&mut document, path)?);
            warnings.extend(apply_environment(&mut document, environment));
        }
        (None, _, Some(text)) => {
            warnings.extend(add(&mut document, CONFIGURATION_VARIABLE, text)?);
        }
        (None, Some(path), None) => {
            warnings = apply_environment(&mut document, environment);
            if document.values.is_empty() {
                let text = "no such file or directory; name the YAML file of this node";
                return Err(file_error(path, text.to_owned()));
            }
        }
        (None, None, None) => warnings = apply_environment(&mut document, environment),
    }
    apply_consul_variables(&mut document, environment);
    Ok((document, warnings))
}

fn read(
    path: Option<&Path>,
    environment: &Environment,
) -> Result<(Document, Vec<ConfigIssue>), ConfigError> {
    let (mut document, mut warnings) = read_sources(path, environment)?;
    warnings.extend(secret_files::resolve(&mut document, environment)?);
    if document.values.is_empty() {
        let text = match path {
            Some(path) => format!("{}: the configuration is empty", path.display()),
            None => {
                "the configuration is empty: name the YAML file of this node, or set PATRONI_* \
                     variables"
                    .to_owned()
            }
        };
        return Err(ConfigIssue::error(None, "", text).into());
    }
    Ok((document, warnings))
}

/// Returns the operator's own file for this file of a node, `NAME.local.yml`, if it exists.
pub fn local_file(node_file: &Path) -> Option<PathBuf> {
    let file = node_file.with_extension("local.yml");
    (!node_file.is_dir() && file.symlink_metadata().is_ok()).then_some(file)
}

/// Merges the [`local_file`] over the node's file.
fn add_local_file(
    document: &mut Document,
    node_file: &Path,
) -> Result<Vec<ConfigIssue>, ConfigError> {
    let Some(file) = local_file(node_file) else { return Ok(Vec::new()) };
    // In a shared directory, any user could have made it.
    let user = file.symlink_metadata().ok().map(|it| it.uid());
    if user != Some(0) && user != node_file.metadata().ok().map(|it| it.uid()) {
        return Err(file_error(
            &file,
            format!("must belong to root, or to the owner of {}", node_file.display()),
        ));
    }
    let text = owner::read_to_string(&file).map_err(|why| {
        let text = match why.kind() {
            kind @ ErrorKind::PermissionDenied => {
                format!("{kind}; give it the group of the agent's user, and mode 0640")
            }
            _ => why.to_string(),
        };
        file_error(&file, format!("cannot be read: {text}"))
    })?;
    if yaml::parse(&text).is_ok_and(|root| value_of(&root).is_null()) {
        return Ok(Vec::new());
    }
    let before = document.values.clone();
    let warnings = add(document, &file.display().to_string(), &text)?;
    let is_changed = |key: &&&str| value_at(&before, key) != value_at(&document.values, key);
    MANAGED_KEYS.iter().find(is_changed).map_or(Ok(warnings), |key| {
        Err(file_error(&file, format!("{key} belongs in the node's own file, where hathi's commands change it; remove it here")))
    })
}

/// True if a file of this name belongs to the configuration in its directory.
pub fn has_yaml_extension(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "yml" || extension == "yaml")
}

/// Lists the file itself, or the `*.yml` and `*.yaml` files of the directory, sorted by name.
fn files(path: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path)
        .map_err(|error| file_error(path, format!("cannot be listed: {error}")))?;
    let yaml = |file: &PathBuf| has_yaml_extension(file) && file.is_file();
    let mut files: Vec<PathBuf> =
        entries.filter_map(|entry| entry.ok().map(|entry| entry.path())).filter(yaml).collect();
    files.sort();
    if files.is_empty() {
        return Err(file_error(path, "holds no *.yml and no *.yaml file".to_owned()));
    }
    Ok(files)
}

/// Merges one document over the present values. The document must be a mapping.
/// Returns the warnings about its numbers and repeated keys.
fn add(document: &mut Document, file: &str, text: &str) -> Result<Vec<ConfigIssue>, ConfigError> {
    let at = |line: usize, text: String| {
        let origin = Some(Origin::File { file: file.to_owned(), line });
        ConfigError::from(ConfigIssue::error(origin, "", text))
    };
    let root =
        yaml::parse(text).map_err(|fault| at(fault.line, format!("bad YAML: {}", fault.text)))?;
    match &root.kind {
        YamlValue::Map(_) => document.merge_file(file, &root),
        _ => {
            let actual = hathi_model::entry::kind(&value_of(&root));
            return Err(at(root.line, format!("is {actual}, a mapping is expected")));
        }
    }
    Ok(find_yaml_traps(file, &root))
}

fn file_error(path: &Path, text: String) -> ConfigError {
    ConfigIssue::error(None, "", format!("{}: {text}", path.display())).into()
}

fn read_name(root: &Reader<'_>) -> Option<String> {
    let older = root.get("postgresql").get("name");
    let name =
        if older.is_present() && !root.get("name").is_present() { older } else { root.get("name") };
    let name = name.required();
    if name.as_ref().is_some_and(|text| text.contains('/')) {
        root.get("name").fail("contains a slash, which separates keys in the store; remove it");
    }
    if name.as_deref() == Some(RESERVED_NAME) {
        root.get("name")
            .fail("is reserved for strict synchronous replication; choose another name");
    }
    if let Some(defect) = name.as_deref().and_then(|name| MemberName::from(name).defect()) {
        root.get("name").refuse(format!(
            "{defect}, so this member cannot be a synchronous standby; choose another name"
        ));
    }
    name
}

/// Reads the typed configuration; `None` if something required is missing, which is then reported.
/// Everything is read before the function returns, so that one run shows every problem.
fn read_local(
    root: &Reader<'_>,
    environment: &Environment,
    compiled_stores: &[&str],
) -> Option<Local> {
    let (name, scope) = (read_name(root), root.get("scope").required());
    let section = root.get("restapi");
    if !section.is_present() {
        section.fail("is not defined; add restapi with listen and connect_address");
    }
    let restapi = if section.is_map() { restapi::read(&section) } else { None };
    let ctl = ctl::read(&root.get("ctl"), restapi.as_ref());
    let dcs = stores::choose(root, compiled_stores);
    let namespace = stores::namespace(root, dcs.as_ref().map(DcsSection::name));
    let mut bootstrap = bootstrap::read(&root.get("bootstrap"));
    let citus = citus::read(&root.get("citus"));
    if citus.is_some() {
        // As in Patroni, a member of a group may bootstrap without that section.
        bootstrap.get_or_insert_default();
        if matches!(dcs, Some(DcsSection::Raft(_))) {
            citus::refuse_embedded_store(&root.get("citus"));
        }
    }
    let section = root.get("postgresql");
    if !section.is_present() {
        section.fail("is not defined; add postgresql with listen, data_dir and authentication");
    }
    let postgresql = if section.is_map() { postgresql::local(&section, environment) } else { None };
    let watchdog = watchdog::read(&root.get("watchdog"));
    let guard = guard::read(&root.get("guard"));
    let group = citus.as_ref().map(|it| it.group);
    let backup = backup::read(root, scope.as_deref().unwrap_or("main"), group);
    let tags = tags::read(&root.get("tags"));
    let log = log::read(&root.get("log"));
    let site = root.get("site").text();
    let floating_address = floating_address::read(
        &root.get("floating_address"),
        restapi.as_ref(),
        postgresql.as_ref(),
    );
    Some(Local {
        name: MemberName::new(name?),
        scope: Scope::new(&namespace, &scope?).with_group(citus.as_ref().map(|citus| citus.group)),
        citus,
        site,
        floating_address,
        restapi: crate::RestConfig { floating_address, ..restapi? },
        ctl,
        dcs: dcs?,
        bootstrap,
        postgresql: postgresql?,
        watchdog,
        guard,
        backup,
        tags,
        log,
        document: LocalDocument::default(),
    })
}

//! `hathi generate-sample-config [FILE]`: the configuration of the first node of a new cluster, to be completed by
//! an operator.

use super::configuration_file::{
    self, LocalHost, PLACEHOLDER, PostgresqlSections, without_secrets,
};
use super::environment;
use super::installation;
use hathi_config as config;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Args)]
pub struct GenerateSampleConfigArgs {
    /// The file to write, in place of the standard output.
    pub file: Option<PathBuf>,
    /// Replace an existing file.
    #[arg(long)]
    pub force: bool,
}

/// Prints or writes the sample. Values from PATRONI_* variables take their places in it.
///
/// # Errors
/// The file exists, or cannot be written.
pub fn run(args: &GenerateSampleConfigArgs) -> anyhow::Result<()> {
    // Without any variable there is nothing to merge.
    let from_environment = config::merged(None, &environment()).unwrap_or_default();
    let sample = sample(
        &LocalHost::detect(),
        installation::newest_installed(Path::new("/")),
        from_environment,
    );
    match &args.file {
        None => print!("{}", configuration_file::text(&without_secrets(sample).0)),
        Some(file) => {
            configuration_file::write(file, &configuration_file::text(&sample), args.force, None)?;
        }
    }
    Ok(())
}

/// Returns the sample. `from_environment` is merged over it.
fn sample(
    node: &LocalHost,
    bin_dir: Option<PathBuf>,
    from_environment: Map<String, Value>,
) -> Map<String, Value> {
    let login = |name: &str| json!({"username": name, "password": PLACEHOLDER});
    let bootstrap = json!({
        "dcs": {
            "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576,
            "postgresql": {
                "use_pg_rewind": true, "use_slots": true,
                "parameters": {"wal_level": "replica", "max_connections": 100, "wal_keep_size": "128MB"},
                "pg_hba": [
                    "local all all scram-sha-256",
                    "host all all all scram-sha-256",
                    "host replication replicator all scram-sha-256",
                ],
            },
        },
        "initdb": [{"encoding": "UTF8"}, "data-checksums"],
    });
    let data_dir = installation::system_data(Path::new("/")).join("main");
    let mut postgresql = json!({
        "listen": "*:5432", "connect_address": node.address_with_port(5432), "data_dir": data_dir,
        "bin_dir": bin_dir,
        "parameters": {"password_encryption": "scram-sha-256"},
        "authentication": {
            "superuser": login("postgres"), "replication": login("replicator"),
            "rewind": login("rewind_user"),
        },
    });
    if let Value::Object(postgresql) = &mut postgresql {
        postgresql.retain(|_, value| !value.is_null());
    }
    let sections = PostgresqlSections { bootstrap, postgresql };
    let raft_dir = Path::new("/var/lib/hathi/raft");
    configuration_file::document(node, "main", raft_dir, sections, from_environment)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sample is accepted without a warning, its sections have
    /// their order, and values from the environment are in it.
    #[test]
    fn the_sample_is_a_valid_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        let node =
            |address: &str| LocalHost { name: "node-1".to_owned(), address: address.to_owned() };
        let bin_dir = Some(PathBuf::from("/pg/bin"));
        let from_environment = json!({"scope": "orders"}).as_object().cloned().unwrap();
        let text = configuration_file::text(&sample(&node("10.0.0.1"), bin_dir, from_environment));
        std::fs::write(&file, &text).unwrap();
        let environment = [("HOME".to_owned(), "/home/x".to_owned())].into();
        let (local, warnings) =
            config::load(Some(&file), &environment, hathi_config::ALL_STORES).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}\n{text}");
        assert_eq!((local.name.as_str(), local.scope.scope()), ("node-1", "orders"));
        assert_eq!(local.postgresql.bin_dir.as_deref(), Some(Path::new("/pg/bin")));
        let sections = ["scope:", "namespace:", "name:", "log:", "restapi:", "raft:", "bootstrap:"];
        let sections = sections.into_iter().chain(["postgresql:", "watchdog:", "tags:"]);
        let order: Vec<_> = sections
            .map(|section| text.lines().position(|line| line.starts_with(section)).unwrap())
            .collect();
        assert!(order.is_sorted(), "{order:?}\n{text}");
        // Without PostgreSQL there is no key for its programs.
        assert!(sample(&node("::1"), None, Map::new())["postgresql"].get("bin_dir").is_none());
    }

    #[test]
    fn a_citus_group_gets_an_external_store() {
        let node = LocalHost { name: "node-1".to_owned(), address: "10.0.0.1".to_owned() };
        let variables = json!({"citus": {"group": 1, "database": "app"}});
        let document = sample(&node, None, variables.as_object().cloned().unwrap());
        assert_eq!(document["citus"], variables["citus"]);
        assert_eq!(document["etcd3"]["hosts"], PLACEHOLDER);
        assert!(!document.contains_key("raft"));
    }
}

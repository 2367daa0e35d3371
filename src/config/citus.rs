//! The section `citus`, and what it changes in the other settings.

use super::reader::Reader;
use super::{Parameters, Postgresql};
use hathi_dcs::CitusGroup;
use serde_json::Value;

const LIBRARY: &str = "citus";
const PRELOAD_PARAMETER: &str = "shared_preload_libraries";
const PREPARED_PARAMETER: &str = "max_prepared_transactions";

/// The section `citus`: this cluster is one group of a Citus formation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CitusSection {
    pub group: CitusGroup,
    /// The database that has the extension.
    pub database: String,
}

/// Reads the section. Without a whole number as `group` and text as `database` it is ignored, as in Patroni, so that
/// both programs look for the cluster at the same place in the DCS.
pub(super) fn read(section: &Reader<'_>) -> Option<CitusSection> {
    let (group, database) = (section.get("group"), section.get("database"));
    let number = group.raw().and_then(Value::as_i64);
    let Some(number) = number.filter(|_| database.raw().is_some_and(Value::is_string)) else {
        if section.is_given() {
            section.warn(
                "is ignored, and this node belongs to no Citus group; give group as a number without quotes, and \
                 database as text",
            );
        }
        return None;
    };
    let parsed = number.to_string().parse::<CitusGroup>().ok();
    if parsed.is_none() {
        group.fail(format!("is {number}, a number from 0 to {} is expected", i32::MAX));
    }
    let database = database.required();
    Some(CitusSection { group: parsed?, database: database? })
}

/// Refuses the section on a member or a witness of the embedded store. All groups would have to share that store,
/// which takes its members for those of one cluster.
pub(super) fn refuse_embedded_store(section: &Reader<'_>) {
    section.fail(
        "does not work with the embedded store (raft); give all groups one store of another kind: etcd3, consul, \
         zookeeper, redis or kubernetes",
    );
}

/// Sets the parameters that Citus needs, in every role. They replace the configured values before any other use, so
/// they also hold in the dry run, in single-user mode and in the comparison for a pending restart.
pub(super) fn force_parameters(section: &mut Postgresql) {
    let of_roles = section.by_role.values_mut().map(|role| &mut role.parameters);
    of_roles.filter(|own| own.contains_key(PRELOAD_PARAMETER)).for_each(preload_first);
    let parameters = &mut section.parameters;
    preload_first(parameters);
    // Shards move by logical replication.
    parameters.insert("wal_level".into(), "logical".into());
    let number = |name: &str| parameters.get(name)?.parse::<i64>().ok();
    // Citus commits across groups in two phases. The factor is Patroni's, so a change of the agent needs no restart.
    if let (Some(0), Some(connections)) = (number(PREPARED_PARAMETER), number("max_connections")) {
        parameters.insert(PREPARED_PARAMETER.into(), connections.saturating_mul(2).to_string());
    }
}

/// Puts the library before all others, as Citus demands. The list has no blanks, like Patroni's: another spelling
/// would be a pending restart after a change of the agent.
fn preload_first(parameters: &mut Parameters) {
    let list = parameters.entry(PRELOAD_PARAMETER.into()).or_default();
    let others = list.split(',').map(str::trim).filter(|name| !["", LIBRARY].contains(name));
    *list = std::iter::once(LIBRARY).chain(others).collect::<Vec<_>>().join(",");
}

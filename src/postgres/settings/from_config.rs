//! Makes [`PostgresSettings`] from the configuration, and adapts its parameters to this member.

use crate::PostgresSettings;
use crate::citus::CitusSettings;
use crate::postgresql_conf::slot_names;
use hathi_config as config;
use hathi_model::settings::PermanentSlotKind;
use hathi_pgclient::Login;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The default of this parameter depends on the major version.
const MAX_LOCKS: &str = "max_locks_per_transaction";

impl PostgresSettings {
    /// Returns this node's settings under the active configuration, before any other member is known, and with the
    /// programs of its data. Blocks on the disk.
    pub fn from_config(local: &config::Local, settings: &config::Settings) -> Self {
        let configured = Self::with_members(local, settings, &BTreeSet::new());
        let operations =
            hathi_postgres_data_dir::cluster_notes::first_operations(&configured.data_dir);
        Self {
            bin_dir: crate::programs::for_data(
                &configured,
                configured.bin_dir.as_deref(),
                &operations,
                None,
            ),
            ..configured
        }
    }

    /// As [`Self::from_config`], with the addresses that `pg_hba_members` admits, and the configured programs.
    pub fn with_members(
        local: &config::Local,
        settings: &config::Settings,
        members: &BTreeSet<IpAddr>,
    ) -> Self {
        let own = &local.postgresql;
        let superuser = login(&own.authentication.superuser);
        let rewind = login(&own.authentication.rewind);
        let mut section = settings.postgresql.clone();
        adapt_recovery(settings, &mut section.recovery_conf);
        adapt_parameters(local, settings, &mut section.parameters);
        let member_lines = crate::member_lines::expand(&section.pg_hba_members, members);
        section.pg_hba.splice(..0, member_lines.clone());
        for of_role in section.by_role.values_mut() {
            if !of_role.pg_hba.is_empty() {
                of_role.pg_hba.splice(..0, member_lines.clone());
            }
            adapt_recovery(settings, &mut of_role.recovery_conf);
            adapt_parameters(local, settings, &mut of_role.parameters);
        }
        let default_locks = !section.parameters.contains_key(MAX_LOCKS);
        if default_locks {
            section.parameters.insert(MAX_LOCKS.into(), "64".into());
        }
        Self {
            name: local.name.clone(),
            scope: local.scope.scope().to_owned(),
            section,
            data_dir: own.data_dir.clone(),
            config_dir: own.config_dir.clone(),
            bin_dir: own.bin_dir.clone(),
            listen_addresses: own.listen.hosts_text(),
            port: own.listen.port,
            pgpass: own.pgpass.clone(),
            rewind: (rewind != superuser).then_some(rewind),
            superuser,
            replication: login(&own.authentication.replication),
            default_locks,
            standby_cluster: settings.standby_cluster.clone(),
            role: None,
            config_base_name: own.config_base_name.clone(),
            use_slots: settings.cluster.use_slots,
            logical_slots: logical_slots(settings).cloned().collect(),
            is_cascading: local.tags.replicatefrom.is_some(),
            watch_disk: settings.primary_disk_timeout_ms > 0,
            synchronous: settings.synchronous.mode != config::SynchronousMode::Off,
            waits_after_promotion: match settings.synchronous.mode {
                config::SynchronousMode::Off => false,
                config::SynchronousMode::Priority => settings.synchronous.strict,
                config::SynchronousMode::Quorum => true,
            },
            waits_after_start: settings.synchronous.mode != config::SynchronousMode::Off
                && settings.synchronous.strict,
            bootstrap: local.bootstrap.clone().unwrap_or_default(),
            citus: CitusSettings::from_config(local, settings),
            named_paths: local.paths_in_data_dir(),
            repository: local.repository().cloned(),
            server_output: None,
        }
    }

    /// Returns the command line that prepares the archive for data with a new system identifier: the operator's, or
    /// else that of the repository.
    pub fn archive_hook(&self, given: Option<&str>) -> Option<String> {
        given.map(str::to_owned).or_else(|| {
            let line = self.repository.as_ref()?.command(
                config::ToolAction::AcceptUpgrade,
                &self.data_dir,
                None,
            );
            Some(shell_words::join(["/bin/sh", "-c", &line]))
        })
    }
}

/// Sets the recovery parameters of a standby cluster, which has them on all members.
fn adapt_recovery(settings: &config::Settings, recovery_conf: &mut BTreeMap<String, String>) {
    let Some(standby) = &settings.standby_cluster else { return };
    // The delay is for the standby leader only, so it is in `PostgresSettings::standby_cluster`.
    for (name, value) in [
        ("restore_command", &standby.restore_command),
        ("archive_cleanup_command", &standby.archive_cleanup_command),
    ] {
        if let Some(value) = value {
            recovery_conf.insert(name.into(), value.clone());
        }
    }
}

/// Corrects the parameters whose value depends on the slots of this member.
fn adapt_parameters(
    local: &config::Local,
    settings: &config::Settings,
    parameters: &mut BTreeMap<String, String>,
) {
    if settings.standby_cluster.is_none() && logical_slots(settings).next().is_some() {
        // On any member, vacuum must not remove rows that a logical slot still needs.
        parameters.insert("hot_standby_feedback".into(), "on".into());
    }
    if let Some(list) = parameters.get_mut("synchronized_standby_slots") {
        let own = local.name.slot_name();
        *list = without_own_slot(list, &own);
    }
}

fn logical_slots(settings: &config::Settings) -> impl Iterator<Item = &String> {
    let slots = settings.slots.iter();
    slots
        .filter(|(_, slot)| matches!(slot.kind, PermanentSlotKind::Logical { .. }))
        .map(|(name, _)| name)
}

fn login(credentials: &config::Credentials) -> Login {
    let options = credentials.options.iter();
    Login {
        username: credentials.username.clone(),
        password: credentials.password.as_ref().map(|secret| secret.expose().to_owned()),
        other_passwords: Vec::new(),
        options: options.map(|(key, value)| ((*key).into(), value.expose().into())).collect(),
    }
}

/// Returns an operator's list without the slot of this member, which does not exist on it. The same
/// configuration applies to all members, and each of them may lead.
pub(crate) fn without_own_slot(value: &str, own: &str) -> String {
    let names = slot_names(value);
    if !names.iter().any(|name| name == own) {
        return value.to_owned();
    }
    names.into_iter().filter(|name| name != own).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_slot_is_left_out() {
        for (value, expected) in [
            ("node1,node2,node3", "node1,node3"),
            (r#" "node2" , Node3"#, "node3"),
            ("node2", ""),
            ("node1, node3", "node1, node3"),
            ("node22", "node22"),
            ("", ""),
        ] {
            assert_eq!(without_own_slot(value, "node2"), expected, "{value}");
        }
    }
}

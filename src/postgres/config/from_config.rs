//! Maps the typed configuration to [`PostgresSettings`]: names change, nothing is decided.

use crate::config::files::synchronized_standby_slots;
use crate::config::{
    Bootstrap, CustomBootstrap, PostgresSettings, RemoteRecovery, ReplicaMethod, ToolOption,
};
use hathi_config as config;
use hathi_model::settings::{PermanentSlot, PermanentSlotKind};
use hathi_pgclient::Login;
use std::collections::BTreeMap;

/// The default of this parameter depends on the major version. (PG-189)
const MAX_LOCKS: &str = "max_locks_per_transaction";

impl PostgresSettings {
    /// Returns this node's settings under the active configuration.
    pub fn from_config(local: &config::Local, now: &config::Settings) -> Self {
        let own = &local.postgresql;
        let shared = &now.postgresql;
        let superuser = login(&own.authentication.superuser);
        let rewind = login(&own.authentication.rewind);
        let mut recovery_conf = shared.recovery_conf.clone();
        let mut parameters = shared.parameters.clone();
        let mut by_role = shared.by_role.clone();
        adapt_recovery(now, &mut recovery_conf);
        adapt_parameters(local, now, &mut parameters);
        for of_role in by_role.values_mut() {
            adapt_recovery(now, &mut of_role.recovery_conf);
            adapt_parameters(local, now, &mut of_role.parameters);
        }
        let default_locks = !parameters.contains_key(MAX_LOCKS);
        if default_locks {
            parameters.insert(MAX_LOCKS.into(), "64".into());
        }
        let mut replica_methods = BTreeMap::new();
        let mut create_replica_methods = Vec::new();
        for method in now.replica_methods() {
            create_replica_methods.push(match method {
                config::ReplicaMethod::Basebackup => "basebackup".to_owned(),
                config::ReplicaMethod::Custom {
                    name,
                    command,
                    keep_data,
                    no_params,
                    no_leader,
                    options,
                } => {
                    let ours = |key: &str| *no_params && ["no_leader", "keep_data"].contains(&key);
                    let arguments = options.iter().filter(|(key, _)| !ours(key)).cloned().collect();
                    let method = ReplicaMethod {
                        command: command.clone(),
                        arguments,
                        no_params: *no_params,
                        no_leader: *no_leader,
                        keep_data: *keep_data,
                    };
                    replica_methods.insert(name.clone(), method);
                    name.clone()
                }
            });
        }
        Self {
            name: local.name.clone(),
            scope: local.scope.scope().to_owned(),
            data_dir: own.data_dir.clone(),
            config_dir: own.config_dir.clone(),
            bin_dir: own.bin_dir.clone(),
            bin_name: shared.bin_name.clone(),
            listen_addresses: own.listen.hosts_text(),
            port: own.listen.port,
            use_unix_socket: shared.use_unix_socket,
            use_unix_socket_repl: shared.use_unix_socket_repl,
            database: shared.database.clone(),
            pgpass: own.pgpass.clone(),
            krbsrvname: shared.krbsrvname.clone(),
            rewind: (rewind != superuser).then_some(rewind),
            superuser,
            replication: login(&own.authentication.replication),
            parameters,
            default_locks,
            recovery_conf,
            standby_cluster: now.standby_cluster.as_ref().map(|standby| RemoteRecovery {
                primary_slot_name: standby.primary_slot_name.clone(),
                recovery_min_apply_delay: standby.recovery_min_apply_delay.clone(),
            }),
            pg_hba: shared.pg_hba.clone(),
            pg_ident: shared.pg_ident.clone(),
            by_role,
            role: None,
            custom_conf: shared.custom_conf.clone(),
            config_base_name: own.config_base_name.clone(),
            pg_ctl_timeout: shared.pg_ctl_timeout,
            callback_timeout: shared.callback_timeout,
            replica_method_timeout: shared.replica_method_timeout,
            script_timeout: shared.script_timeout,
            use_pg_rewind: shared.use_pg_rewind,
            use_slots: now.cluster.use_slots,
            is_cascading: local.tags.replicatefrom.is_some(),
            watch_disk: now.primary_disk_timeout > 0,
            synchronous: now.synchronous_mode != config::SynchronousMode::Off,
            bootstrap: local.bootstrap.as_ref().map(bootstrap).unwrap_or_default(),
            create_replica_methods,
            replica_methods,
            basebackup: shared.basebackup.iter().map(option).collect(),
            delta_copy: shared.delta_copy,
            delta_copy_audit_rate: shared.delta_copy_audit_rate,
            rewind_options: shared.rewind.iter().map(option).collect(),
            callbacks: callbacks(&shared.callbacks),
            pre_promote: shared.pre_promote.clone(),
            before_stop: shared.before_stop.clone(),
            server_output: None,
        }
    }
}

/// Sets the recovery parameters of a standby cluster, which has them on all members. (PG-217)
fn adapt_recovery(now: &config::Settings, recovery_conf: &mut BTreeMap<String, String>) {
    let Some(standby) = &now.standby_cluster else { return };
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
    now: &config::Settings,
    parameters: &mut BTreeMap<String, String>,
) {
    if now.standby_cluster.is_none() && has_logical_slots(now) {
        // On any member, vacuum must not remove rows that a logical slot still needs. (PG-199)
        parameters.insert("hot_standby_feedback".into(), "on".into());
    }
    if let Some(list) = parameters.get_mut(synchronized_standby_slots::PARAMETER) {
        let own = local.name.slot_name();
        *list = synchronized_standby_slots::without_own_slot(list, &own); // PG-571
    }
}

fn has_logical_slots(now: &config::Settings) -> bool {
    let declared = |name: &String, value| PermanentSlot::parse(name, value).map(|slot| slot.kind);
    now.slots
        .iter()
        .any(|(name, value)| matches!(declared(name, value), Ok(PermanentSlotKind::Logical { .. })))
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

fn option(option: &config::InitdbOption) -> ToolOption {
    match option {
        config::InitdbOption::Flag(name) => (name.clone(), None),
        config::InitdbOption::Pair(name, value) => (name.clone(), Some(value.clone())),
    }
}

fn bootstrap(section: &config::BootstrapSection) -> Bootstrap {
    let mut custom = BTreeMap::new();
    let method = match &section.method {
        config::BootstrapMethod::Initdb => "initdb".to_owned(),
        config::BootstrapMethod::Never => "none".to_owned(),
        config::BootstrapMethod::Custom(method) => {
            let settings = CustomBootstrap {
                command: method.command.clone(),
                arguments: method.options.clone(),
                no_params: method.no_params,
                keep_existing_recovery_conf: method.keep_existing_recovery_conf,
                recovery_conf: method.recovery_conf.clone(),
            };
            custom.insert(method.name.clone(), settings);
            method.name.clone()
        }
    };
    Bootstrap {
        method,
        initdb: section.initdb.iter().map(option).collect(),
        custom,
        post_bootstrap: section.post_bootstrap.clone(),
        pg_hba: section.pg_hba.clone(),
    }
}

fn callbacks(section: &config::Callbacks) -> BTreeMap<String, String> {
    let all = [
        ("on_start", &section.on_start),
        ("on_stop", &section.on_stop),
        ("on_restart", &section.on_restart),
        ("on_reload", &section.on_reload),
        ("on_role_change", &section.on_role_change),
    ];
    all.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text.clone()?))).collect()
}

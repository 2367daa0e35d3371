//! The settings of the local PostgreSQL, and the text of the files that are made of them.

pub mod active_settings;
pub mod auto_conf;
pub mod citus;
pub mod client_lockout;
pub mod file_operations;
pub mod from_config;
pub mod installation;
pub mod known_passwords;
pub mod last_start;
pub mod listen_addresses;
pub mod member_lines;
pub mod missing_resources;
pub mod modes;
pub mod postgresql_conf;
pub mod preflight;
pub mod programs;
pub mod protections;
pub mod start_requirements;
pub mod targets;

pub use hathi_config::{BootstrapMethod, CustomBootstrap, ReplicaMethod, ToolOption};

use crate::citus::CitusSettings;
use hathi_config::{
    BootstrapSection, ConfigIssue, DeltaCopyMode, Postgresql, RoleSettings, ServerRole,
    StandbyCluster,
};
use hathi_dcs::{MemberName, Role};
use hathi_pgclient::Login;
use hathi_postgres_data_dir::cluster_notes::CreationFiles;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// All settings of the one PostgreSQL that this agent manages.
#[derive(Clone, Debug, Default)]
pub struct PostgresSettings {
    pub name: MemberName,
    pub scope: String,
    /// The keys that the dynamic document may set, adapted to this member. They are read as fields of this struct:
    /// `settings.parameters`. [`PostgresSettings::in_role`] applies those of one role.
    pub section: Postgresql,
    pub data_dir: PathBuf,
    /// The directory of postgresql.conf; the data directory unless configured.
    pub config_dir: PathBuf,
    /// `None`: the binaries are found through `PATH`.
    pub bin_dir: Option<PathBuf>,
    /// The host part of `postgresql.listen`; empty: no address, only sockets.
    pub listen_addresses: String,
    pub port: u16,
    pub pgpass: PathBuf,
    pub superuser: Login,
    pub replication: Login,
    /// The user for pg_rewind; `None`: the superuser.
    pub rewind: Option<Login>,
    /// `max_locks_per_transaction` is not configured: the default of the major version applies.
    pub default_locks: bool,
    /// Applies only while this member follows the remote cluster of a standby cluster.
    pub standby_cluster: Option<StandbyCluster>,
    /// The role whose own settings are applied; `None`: only those of all roles.
    pub role: Option<ServerRole>,
    /// `postgresql` unless configured.
    pub config_base_name: String,
    pub use_slots: bool,
    /// The names of the declared logical slots.
    pub logical_slots: Vec<String>,
    /// This member has the tag `replicatefrom`.
    pub is_cascading: bool,
    /// The health of the disk is monitored.
    pub watch_disk: bool,
    /// Synchronous mode is on: the agent sets `synchronous_standby_names`, not the user.
    pub synchronous: bool,
    /// The first commit after a promotion has to wait for a standby: in quorum mode and in strict mode.
    pub waits_after_promotion: bool,
    /// Synchronous mode is on and strict: the first commit after a start has to wait, too.
    pub waits_after_start: bool,
    pub bootstrap: BootstrapSection,
    /// `None`: this member belongs to no Citus group.
    pub citus: Option<CitusSettings>,
    /// The paths in the data directory that the member's file names.
    pub named_paths: BTreeSet<PathBuf>,
    /// `backup.repository`.
    pub repository: Option<hathi_config::Repository>,
    /// File for the output of the postmaster before its logging collector starts; `None`: the agent's own
    /// standard output and error, as in Patroni.
    pub server_output: Option<PathBuf>,
}

impl Deref for PostgresSettings {
    type Target = Postgresql;

    fn deref(&self) -> &Postgresql {
        &self.section
    }
}

impl DerefMut for PostgresSettings {
    fn deref_mut(&mut self) -> &mut Postgresql {
        &mut self.section
    }
}

/// The parameters that all members must agree on, in the order of the command line.
pub const FORCED_PARAMETERS: [&str; 13] = [
    "listen_addresses",
    "port",
    "cluster_name",
    "wal_level",
    "hot_standby",
    "max_connections",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
    "track_commit_timestamp",
    "max_replication_slots",
    "max_worker_processes",
    "wal_log_hints",
];

impl PostgresSettings {
    /// True if `recovery_min_apply_delay` is above zero, in whatever unit.
    pub fn has_apply_delay(&self) -> bool {
        let delay = self.recovery_conf.get("recovery_min_apply_delay");
        delay.is_some_and(|delay| delay.contains(|it| ('1'..='9').contains(&it)))
    }

    /// Returns the slots that the agent copies even if they are failover slots: the declared ones, unless PostgreSQL is
    /// configured to do that.
    ///
    /// The agent never turns that parameter on. PostgreSQL's copy is of no use until the consumer has moved on, so a
    /// consumer that is away for two changes of the leader would lose its place.
    pub fn copied_slots(&self) -> &[String] {
        let value = self.parameters.get("sync_replication_slots").map(|text| text.as_str().into());
        let synchronizes = value.as_ref().and_then(hathi_model::numbers::boolean) == Some(true);
        if synchronizes { &[] } else { &self.logical_slots }
    }

    /// Returns the default settings for a server in `data_dir`.
    pub fn new(name: &str, scope: &str, data_dir: impl Into<PathBuf>, port: u16) -> Self {
        let data_dir = data_dir.into();
        let parameters = [
            ("wal_level", "replica"),
            ("hot_standby", "on"),
            ("max_connections", "100"),
            ("max_wal_senders", "10"),
            ("wal_keep_size", "128MB"),
            ("max_prepared_transactions", "0"),
            ("max_locks_per_transaction", "64"),
            ("track_commit_timestamp", "off"),
            ("max_replication_slots", "10"),
            ("max_worker_processes", "8"),
            ("wal_log_hints", "on"),
        ];
        Self {
            name: MemberName::from(name),
            scope: scope.to_owned(),
            section: Postgresql {
                parameters: parameters.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
                database: "postgres".into(),
                pg_ctl_timeout: 60,
                create_replica_methods: vec!["basebackup".into()],
                ..Postgresql::default()
            },
            config_dir: data_dir.clone(),
            pgpass: data_dir.with_extension("pgpass"),
            data_dir,
            listen_addresses: "localhost".into(),
            port,
            default_locks: true,
            config_base_name: "postgresql".into(),
            use_slots: true,
            ..Self::default()
        }
    }

    /// Returns the settings in this role. `self` has those of all roles alone.
    pub fn in_role(self: &Arc<Self>, role: ServerRole) -> Arc<Self> {
        let Some(own) = self.by_role.get(&role) else { return self.clone() };
        let mut settings = (**self).clone();
        settings.role = Some(role);
        settings.parameters.extend(own.parameters.clone());
        settings.recovery_conf.extend(own.recovery_conf.clone());
        if !own.pg_hba.is_empty() {
            settings.pg_hba.clone_from(&own.pg_hba);
        }
        if !own.pg_ident.is_empty() {
            settings.pg_ident.clone_from(&own.pg_ident);
        }
        Arc::new(settings)
    }

    /// Returns the settings in each role; once, if no role has its own.
    pub fn in_each_role(self) -> Vec<Arc<Self>> {
        let of_all = Arc::new(self);
        if of_all.by_role.is_empty() {
            return vec![of_all];
        }
        ServerRole::ALL.into_iter().map(|role| of_all.in_role(role)).collect()
    }

    /// Returns what is configured for the role in which these settings are.
    fn own_of_role(&self) -> Option<(ServerRole, &RoleSettings)> {
        let role = self.role?;
        Some((role, self.by_role.get(&role)?))
    }

    /// Returns the key below `postgresql` that sets this parameter.
    pub fn section_of(&self, parameter: &str) -> &'static str {
        match self.own_of_role().filter(|(_, own)| own.parameters.contains_key(parameter)) {
            Some((role, _)) => role.parameters_key(),
            None => "parameters",
        }
    }

    /// Returns the path of one of PostgreSQL's programs.
    ///
    /// A wrong name for the server must not keep it down, so the usual one serves then. That does not hold for the tools: a
    /// vendor's own pg_rewind may be the only one that understands its data.
    pub fn binary(&self, name: &str) -> PathBuf {
        let file = self.file_of(name);
        match &self.bin_dir {
            Some(dir) => dir.join(file),
            None => PathBuf::from(file),
        }
    }

    /// True if this program exists. Does not run it.
    pub fn has_binary(&self, name: &str) -> bool {
        self.has_program(self.file_of(name))
    }

    /// Returns a refusal for each entry of `bin_name` that names no program here.
    pub fn missing_programs(&self) -> Vec<ConfigIssue> {
        let missing = self.bin_name.iter().filter(|(_, file)| !self.has_program(file));
        let refusal = |(name, file): (&String, &String)| {
            let path = format!("postgresql.bin_name.{name}");
            ConfigIssue::refusal(None, &path, format!("{file:?} names no program"))
        };
        missing.map(refusal).collect()
    }

    fn file_of<'a>(&'a self, name: &'a str) -> &'a str {
        let is_usable = |file: &&String| {
            name != "postgres" || self.has_program(file) || !self.has_program(name)
        };
        self.bin_name.get(name).filter(is_usable).map_or(name, String::as_str)
    }

    fn has_program(&self, file: impl AsRef<std::path::Path>) -> bool {
        if let Some(dir) = &self.bin_dir {
            return dir.join(file).exists();
        }
        let search = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&search).any(|dir| dir.join(&file).exists())
    }

    /// The configuration file that the agent writes.
    pub fn config_file(&self) -> PathBuf {
        self.config_dir.join(format!("{}.conf", self.config_base_name))
    }

    /// The user's configuration file, which the written one includes.
    pub fn base_config_file(&self) -> PathBuf {
        self.config_dir.join(format!("{}.base.conf", self.config_base_name))
    }

    /// The file in `config_dir` that is included instead of the user's own file, if PostgreSQL refuses
    /// lines of the latter.
    pub fn accepted_file(&self) -> String {
        format!("{}.accepted.conf", self.config_base_name)
    }

    /// Returns the parameters together with those that only the agent may set.
    pub fn effective_parameters(&self) -> BTreeMap<String, String> {
        let mut all = self.parameters.clone();
        all.insert("listen_addresses".into(), self.listen_addresses.clone());
        all.insert("port".into(), self.port.to_string());
        all.insert("cluster_name".into(), self.scope.clone());
        if self.citus.is_some() {
            // Citus connects to its own server as the agent does.
            all.insert("citus.local_hostname".into(), self.local_host(self.use_unix_socket));
            // The agent recovers the prepared transactions, because only it knows whether this server leads.
            all.entry("citus.recover_2pc_interval".into()).or_insert_with(|| "-1".into());
        }
        if self.config_dir != self.data_dir {
            // The user's own file may come from another node, and name that node's directory.
            let data_dir: PathBuf = self.data_dir.components().collect();
            all.insert("data_directory".into(), data_dir.display().to_string());
        }
        for file in ["hba_file", "ident_file", "hosts_file"] {
            if let Some(path) = all.get(file) {
                let path = self.config_dir.join(path);
                all.insert(file.into(), path.display().to_string());
            }
        }
        all
    }

    /// Returns the absolute directories of the server's sockets, in order.
    pub fn socket_directories(&self) -> Option<Vec<PathBuf>> {
        let value = self.parameters.get("unix_socket_directories")?;
        let split = value.split(',').map(str::trim).filter(|part| !part.is_empty());
        Some(split.map(|part| self.data_dir.join(part)).collect())
    }

    /// Returns the lock files of those sockets.
    pub fn socket_locks(&self) -> Vec<PathBuf> {
        let default = || vec![PathBuf::from(default_socket_directory())];
        let directories = self.socket_directories().unwrap_or_else(default);
        let lock = |dir: PathBuf| dir.join(format!(".s.PGSQL.{}.lock", self.port));
        directories.into_iter().map(lock).collect()
    }

    /// Returns the host for connections to the local server: a socket directory or a TCP name. A server that listens
    /// on no address has only sockets.
    pub fn local_host(&self, unix: bool) -> String {
        if unix || self.listen_addresses.is_empty() {
            match self.socket_directories() {
                Some(dirs) => {
                    if let Some(dir) = dirs.first() {
                        return dir.display().to_string();
                    }
                }
                None => return default_socket_directory(),
            }
        }
        let mut addresses = self.listen_addresses.split(',').map(str::trim);
        let any = ["*", "localhost", "0.0.0.0", "127.0.0.1"];
        if addresses.clone().any(|address| any.contains(&address)) {
            return "localhost".into();
        }
        addresses.next().filter(|first| !first.is_empty()).unwrap_or("localhost").to_owned()
    }

    /// Returns the variable from which PostgreSQL's programs take the name of the Kerberos service.
    pub fn kerberos_service(&self) -> Option<(&'static str, &str)> {
        self.krbsrvname.as_deref().map(|name| ("PGKRBSRVNAME", name))
    }

    /// The user for pg_rewind and for queries to the leader.
    pub fn rewind_login(&self) -> &Login {
        self.rewind.as_ref().unwrap_or(&self.superuser)
    }

    /// True if a delta copy is considered for data of this major version.
    pub fn tries_delta_copy(&self, major: u32) -> bool {
        match self.delta_copy {
            DeltaCopyMode::Off => false,
            DeltaCopyMode::Auto => major >= FIRST_MAJOR_WITH_WAL_SUMMARIES,
            DeltaCopyMode::Required => true,
        }
    }

    pub fn creation_files(&self) -> CreationFiles {
        CreationFiles::new(&self.data_dir, self.bootstrap.permit_file.clone(), &self.scope)
    }
}

/// Returns the role whose settings a server in this state has. Between the end of a primary and its next start, its
/// files stay as they are: `archive_command` may still be needed.
pub fn role_of_settings(role: Role) -> ServerRole {
    match role {
        Role::Primary | Role::Promoted | Role::Demoted | Role::Uninitialized => ServerRole::Primary,
        Role::StandbyLeader => ServerRole::StandbyLeader,
        Role::Replica => ServerRole::Replica,
    }
}

/// Returns libpq's default socket directory: Debian's, if it exists.
pub fn default_socket_directory() -> String {
    let debian = "/var/run/postgresql";
    if Path::new(debian).is_dir() { debian.into() } else { "/tmp".into() }
}

/// First major version with WAL summaries and incremental backups.
pub const FIRST_MAJOR_WITH_WAL_SUMMARIES: u32 = 17;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_address_follows_listen_and_the_sockets() {
        let mut settings = PostgresSettings::new("a", "s", "/d", 5432);
        for (listen, host) in [
            ("*", "localhost"),
            ("10.0.0.1,127.0.0.1", "localhost"),
            ("0.0.0.0", "localhost"),
            ("10.0.0.1,10.0.0.2", "10.0.0.1"),
            ("::1", "::1"),
        ] {
            settings.listen_addresses = listen.into();
            assert_eq!(settings.local_host(false), host, "{listen}");
        }
        settings.parameters.insert("unix_socket_directories".into(), " /run/x, rel".into());
        assert_eq!(settings.local_host(true), "/run/x");
        settings.listen_addresses = String::new();
        assert_eq!(settings.local_host(false), "/run/x");
        settings.listen_addresses = "::1".into();
        settings.parameters.insert("unix_socket_directories".into(), String::new());
        assert_eq!(settings.local_host(true), "::1", "none: TCP");
    }

    #[test]
    fn a_role_changes_the_settings_of_all_roles() {
        let mut settings = PostgresSettings::new("a", "s", "/d", 5432);
        settings.pg_hba = vec!["local all all peer".into()];
        settings.parameters.insert("work_mem".into(), "1MB".into());
        assert_eq!(settings.clone().in_each_role().len(), 1);
        let own = RoleSettings {
            parameters: [("work_mem".to_owned(), "9MB".to_owned())].into(),
            pg_hba: vec!["local all all reject".into()],
            ..RoleSettings::default()
        };
        settings.by_role.insert(ServerRole::Replica, own);
        let of_all = Arc::new(settings);
        for (role, work_mem, section, hba, access) in [
            (Role::Replica, "9MB", "parameters_replica", "reject", "pg_hba_replica"),
            (Role::Demoted, "1MB", "parameters", "peer", "pg_hba"),
            (Role::StandbyLeader, "1MB", "parameters", "peer", "pg_hba"),
        ] {
            let settings = of_all.in_role(role_of_settings(role));
            assert_eq!(settings.parameters["work_mem"], work_mem, "{role}");
            assert_eq!(settings.section_of("work_mem"), section, "{role}");
            assert_eq!(settings.section_of("max_connections"), "parameters", "{role}");
            assert!(settings.pg_hba[0].ends_with(hba), "{role}");
            assert_eq!(last_start::AccessFile::PgHba.section(&settings), access, "{role}");
        }
    }

    #[test]
    fn binaries_are_found_below_bin_dir_and_may_have_other_names() {
        let mut settings = PostgresSettings::new("a", "s", "/d", 5432);
        assert_eq!(settings.binary("initdb"), Path::new("initdb"));
        settings.bin_dir = Some("/opt/pg".into());
        settings.bin_name.insert("postgres".into(), "postgres15".into());
        assert_eq!(settings.binary("postgres"), Path::new("/opt/pg/postgres15"));
        assert_eq!(settings.binary("initdb"), Path::new("/opt/pg/initdb"));
    }
}

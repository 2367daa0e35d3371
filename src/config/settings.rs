//! The settings in force: the dynamic document, and the local configuration where it takes
//! precedence.

use hathi_dcs::Timing;
use hathi_model::cluster_settings::ClusterSettings;
use std::collections::BTreeMap;
use std::ops::Deref;

/// PostgreSQL parameters: the names in lower case, the values as they are written to the file.
pub type Parameters = BTreeMap<String, String>;

/// The settings in force. [`super::effective()`] makes them again at each change of the dynamic
/// document.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The adjusted timing for clusters that may have members with Patroni.
    pub timing: Timing,
    /// The settings of the whole cluster. They are read as fields of this struct: `settings.pause`.
    pub cluster: ClusterSettings,
    pub postgresql: Postgresql,
}

impl Deref for Settings {
    type Target = ClusterSettings;

    fn deref(&self) -> &ClusterSettings {
        &self.cluster
    }
}

/// The keys of `postgresql` that the dynamic document may set, merged with the local section.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Postgresql {
    /// All parameters for PostgreSQL's file.
    ///
    /// They contain the parameters that the cluster shares, with their defaults (checked, and from the dynamic document
    /// only), and then all other ones. They do not contain `listen_addresses`, `port` and `cluster_name`, which follow
    /// from [`super::PostgresqlLocal`] and the scope, nor recovery parameters, which are in `recovery_conf`.
    ///
    /// `wal_keep_size` is always here under this name, also if `wal_keep_segments` (16 MB each) is configured.
    /// `wal_level` is spelled `replica`, not `hot_standby`.
    pub parameters: Parameters,
    /// The lines of `pg_hba.conf`. Empty: hathi does not write that file.
    pub pg_hba: Vec<String>,
    /// Lines before those of `pg_hba`, in which `{address}` stands for each member.
    pub pg_hba_members: Vec<String>,
    pub pg_ident: Vec<String>,
    pub pg_hosts: Vec<String>,
    /// The roles with settings of their own.
    pub by_role: BTreeMap<ServerRole, RoleSettings>,
    /// A configuration file of the operator that replaces the base file.
    pub custom_conf: Option<String>,
    /// The recovery parameters.
    pub recovery_conf: Parameters,
    /// The time limit for PostgreSQL's starts during a bootstrap, in seconds.
    pub pg_ctl_timeout: u32,
    /// Seconds that a callback may run before the next waiting one ends it; 0: it is ended at once.
    pub callback_timeout: u32,
    /// Seconds without progress after which a method that makes a replica is ended; 0: never.
    pub replica_method_timeout: u32,
    /// Seconds after which `pre_promote` and `before_stop` are ended; 0: never.
    pub script_timeout: u32,
    pub use_pg_rewind: bool,
    pub remove_data_directory_on_rewind_failure: bool,
    pub remove_data_directory_on_diverged_timelines: bool,
    /// The user has not written `remove_data_directory_on_rewind_failure: false`.
    pub may_copy_for_rewind: bool,
    /// Copy a standby again if its leader no longer has the WAL that it needs.
    pub reinitialize_without_wal: bool,
    pub delta_copy: DeltaCopyMode,
    /// MB/s at which the audits of other members may read this node's disk; 0: no limit.
    pub delta_copy_audit_rate: u32,
    pub use_unix_socket: bool,
    pub use_unix_socket_repl: bool,
    pub krbsrvname: Option<String>,
    /// The database to which the agent connects.
    pub database: String,
    /// The names of PostgreSQL's programs, if they differ from the usual ones.
    pub bin_name: BTreeMap<String, String>,
    /// The names of the methods, in the order in which they are tried; never empty.
    pub create_replica_methods: Vec<String>,
    /// Those methods by name, except `basebackup`, which is built in.
    pub replica_methods: BTreeMap<String, ReplicaMethod>,
    /// The same two for a copy of the remote cluster, from `standby_cluster`; empty in any other cluster.
    pub remote_replica_methods: ReplicaMethods,
    /// The options of pg_basebackup, in the order given.
    pub basebackup: Vec<ToolOption>,
    /// Further options of pg_rewind, in the order given.
    pub rewind_options: Vec<ToolOption>,
    /// Command lines by event, such as `on_start`; the agent does not wait for them.
    pub callbacks: BTreeMap<String, String>,
    /// Command lines that run before a promotion and before a stop.
    pub pre_promote: Option<String>,
    pub before_stop: Option<String>,
}

/// The roles that can have settings of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerRole {
    Primary,
    Replica,
    /// The leader of a standby cluster.
    StandbyLeader,
}

impl ServerRole {
    pub const ALL: [Self; 3] = [Self::Primary, Self::Replica, Self::StandbyLeader];

    /// The key below `postgresql` of this role's parameters.
    pub fn parameters_key(self) -> &'static str {
        match self {
            Self::Primary => "parameters_primary",
            Self::Replica => "parameters_replica",
            Self::StandbyLeader => "parameters_standby_leader",
        }
    }

    /// The key below `postgresql` of this role's lines for pg_hba.conf.
    pub fn pg_hba_key(self) -> &'static str {
        match self {
            Self::Primary => "pg_hba_primary",
            Self::Replica => "pg_hba_replica",
            Self::StandbyLeader => "pg_hba_standby_leader",
        }
    }

    /// The key below `postgresql` of this role's lines for pg_ident.conf.
    pub fn pg_ident_key(self) -> &'static str {
        match self {
            Self::Primary => "pg_ident_primary",
            Self::Replica => "pg_ident_replica",
            Self::StandbyLeader => "pg_ident_standby_leader",
        }
    }
}

/// What is configured for one role alone.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RoleSettings {
    /// Merged over the parameters of all roles. They contain none that all members must agree on.
    pub parameters: Parameters,
    /// Merged over the recovery parameters of all roles.
    pub recovery_conf: Parameters,
    /// Replace the lines of all roles. Empty: those apply.
    pub pg_hba: Vec<String>,
    pub pg_ident: Vec<String>,
}

/// A command of the operator that makes a replica's data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMethod {
    pub command: String,
    /// Keep what is in the data directory.
    pub keep_data: bool,
    /// Pass only the keys of the method's section to the command.
    pub no_params: bool,
    /// The method works without a running server to copy from.
    pub no_leader: bool,
    /// The keys of the method's section that are passed to the command, in the order of the file.
    pub arguments: Vec<(String, String)>,
}

/// `postgresql.delta_copy`: whether existing data are brought up to date by the pages that changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeltaCopyMode {
    /// Where it is possible and quicker.
    #[default]
    Auto,
    Off,
    /// Wherever it is possible, and no full copy in its place.
    Required,
}

/// The names of methods in their order, and the operator's own methods by name.
pub type ReplicaMethods = (Vec<String>, BTreeMap<String, ReplicaMethod>);

/// An option on the command line of a PostgreSQL tool: `--name` or `--name=value`.
pub type ToolOption = (String, Option<String>);

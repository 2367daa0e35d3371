//! The keys of a node's file, each declared once. Those of `/config` alone are in [`hathi_model::cluster_settings`].
//!
//! A row of the table at the end of this file has this form; CONTRIBUTING.md has the steps for a new one:
//!
//! ```text
//! Place "path": Kind = "default as YAML" ["VARIABLE", "OLDER_VARIABLE"], "another path": Kind =>
//!     "default in words, if the row has no value for it | meaning";
//! ```
//!
//! The row makes the key known, and gives a [`Reader`](crate::Reader) at that path its kind and its default. The keys
//! of one row share an entry in the book's reference. A row without that text adds variables or a default to keys that
//! another row covers.
//!
//! The variables are written without `PATRONI_`. `<SECTION>` is any word, which becomes the section, as in Patroni.
//! `<USER>` is `SUPERUSER`, `REPLICATION` or `REWIND`.

use crate::BaseUnit;
use KeyKind::*;
use serde_json::Value;

/// How a value is read, from the file and from a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyKind {
    /// A single value: a word, a path, an address, a secret or a command.
    Text,
    /// A part of the login at a store. Its variable does not create the section, which would select another store.
    Login,
    /// A boolean.
    Flag,
    /// A boolean that Patroni does not parse; see [`Reader::switch`](crate::Reader::switch).
    Switch,
    /// A whole number, with the unit of a bare number and the least value. Its variable takes no unit.
    Number(BaseUnit, i64),
    Port,
    List,
    /// A mapping with any keys.
    Mapping,
    /// A list, or a mapping with any keys.
    Options,
    /// Text with `%(name)`, or else a list.
    Format,
    /// The section of a database user, whose keys are those below `USER`.
    User,
}

const COUNT: KeyKind = Number(BaseUnit::None, 0);
const SECONDS: KeyKind = Number(BaseUnit::Seconds, 0);

/// The documents that may contain a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Local,
    /// Also the dynamic document.
    Both,
}

/// A key of a node's file.
pub(super) struct Key {
    /// The keys from the top, separated by dots.
    pub path: &'static str,
    pub kind: KeyKind,
    /// What an absent key counts as, in YAML.
    pub default: Option<&'static str>,
    /// The variables that set it. Of those that are set, the first counts.
    pub variables: &'static [&'static str],
}

/// Keys that share their place and their entry in the reference.
pub(super) struct Row {
    pub keys: &'static [Key],
    pub place: Place,
    /// The section of the reference, and the entry there in the format of `tests/reference.rs`.
    pub book: Option<(&'static str, &'static str)>,
}

impl Key {
    /// Lists the keys of all rows.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        LOCAL_KEYS.iter().flat_map(|row| row.keys)
    }

    /// Returns the key at this path of the file, or of the dynamic document in it.
    pub fn at(path: &str) -> Option<&'static Self> {
        let path = path.strip_prefix("bootstrap.dcs.").unwrap_or(path);
        Self::all().find(|key| key.path == path)
    }

    pub fn default_value(&self) -> Option<Value> {
        crate::parse_yaml(self.path, self.default?).ok()
    }
}

/// Makes [`LOCAL_KEYS`] from the table.
macro_rules! keys {
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
    (@book $section:literal $($book:literal)?) => { keys!(@option $(($section, $book))?) };
    ($($section:literal {$(
        $place:ident $(
            $path:literal: $kind:ident $(($($limit:expr),+))? $(= $default:literal)? $([$($variable:literal),+])?
        ),+ $(=> $book:literal)?;
    )+})+) => {
        /// The rows, in the order of the book's reference.
        pub(super) const LOCAL_KEYS: &[Row] = &[$($(Row {
            keys: &[$(Key {
                path: $path,
                kind: $kind $(($($limit),+))?,
                default: keys!(@option $($default)?),
                variables: &[$($($variable),+)?],
            }),+],
            place: Place::$place,
            book: keys!(@book $section $($book)?),
        },)+)+];
    };
}

keys! {
    "Names" {
        Local "scope": Text ["SCOPE"] => "required | The name of the cluster.";
        Local "name": Text ["NAME"], "postgresql.name": Text =>
            "required | The name of this member: at most 63 ASCII characters, without a comma. Names must differ in \
             more than case, `-`, `.` and `_`.";
        Local "site": Text ["SITE"] =>
            "The [site](failover.md#run-in-several-sites) of this member, such as a data centre.";
        Local "floating_address": Text =>
            "The address that [follows the primary](clients.md#a-floating-address). It must be the same on each \
             member.";
        Local "namespace": Text = "service" ["NAMESPACE"],
        "etcd.namespace": Text ["<SECTION>_NAMESPACE"], "etcd3.namespace": Text ["<SECTION>_NAMESPACE"],
        "consul.namespace": Text ["<SECTION>_NAMESPACE"], "zookeeper.namespace": Text ["<SECTION>_NAMESPACE"],
        "raft.namespace": Text ["<SECTION>_NAMESPACE"] => "The prefix of the cluster's keys in the store.";
    }

    "REST API" {
        Local "restapi.listen": Text ["RESTAPI_LISTEN"] =>
            "required | The `host:port` of the [REST API](rest-api.md).";
        Local "restapi.connect_address": Text ["RESTAPI_CONNECT_ADDRESS"] =>
            "`listen` | The address at which other members and `hathi ctl` reach it.";
        Local "restapi.unix_socket": Text =>
            "A socket file that serves the API too. Only the password is checked there.";
        Local "restapi.authentication.username": Text ["RESTAPI_USERNAME"],
        "restapi.authentication.password": Text ["RESTAPI_PASSWORD"],
        "restapi.auth": Text => "The login for requests that change something. `auth` is written as `user:password`.";
        Local "restapi.authentication.previous_password": Text =>
            "A second password, accepted [while the password \
             changes](security.md#change-the-password-of-the-rest-api).";
        Local "restapi.allowlist": List = "[]" ["RESTAPI_ALLOWLIST"] =>
            "The hosts and networks that [may change something](security.md#the-rest-api).";
        Local "restapi.allowlist_include_members": Switch = "false" ["RESTAPI_ALLOWLIST_INCLUDE_MEMBERS"] =>
            "Adds the members to that list.";
        Local "restapi.certfile": Text ["RESTAPI_CERTFILE"], "restapi.keyfile": Text ["RESTAPI_KEYFILE"],
        "restapi.keyfile_password": Text ["RESTAPI_KEYFILE_PASSWORD"] =>
            "The certificate and its key, as PEM files. A certificate turns HTTPS on.";
        Local "restapi.cafile": Text ["RESTAPI_CAFILE"] => "The authorities for the clients' certificates.";
        Local "restapi.verify_client": Text = "none" ["RESTAPI_VERIFY_CLIENT"] =>
            "`optional` requires a client certificate for changes, and `required` for all requests.";
        Local "restapi.ciphers": Text ["RESTAPI_CIPHERS"] => "The cipher suites of TLS 1.2.";
        Local "restapi.http_extra_headers": Mapping ["RESTAPI_HTTP_EXTRA_HEADERS"],
        "restapi.https_extra_headers": Mapping ["RESTAPI_HTTPS_EXTRA_HEADERS"] => "More headers for responses.";
        Local "restapi.server_tokens": Text = "original" ["RESTAPI_SERVER_TOKENS"] =>
            "`minimal` or `productonly` shortens the header `Server`.";
        Local "restapi.strict_config": Flag = "false" => "Refuses a change of `/config` for any new mistake.";
        Local "restapi.force_config": Flag = "false" =>
            "Treats each change of `/config` as if it had `?force=true`, unless `strict_config` is set.";
        Local "restapi.handshake_timeout": SECONDS = "2" ["RESTAPI_HANDSHAKE_TIMEOUT"],
        "restapi.request_timeout": SECONDS = "5" ["RESTAPI_REQUEST_TIMEOUT"] =>
            "The time that a client has for the TLS handshake, and for its request.";
        Local "restapi.max_connections": COUNT = "512",
        "restapi.request_queue_size": COUNT = "5" ["RESTAPI_REQUEST_QUEUE_SIZE"] =>
            "The limits of open and of waiting connections (restart).";
    }

    "Requests to other members" {
        Local "ctl.authentication.username": Text ["CTL_USERNAME"],
        "ctl.authentication.password": Text ["CTL_PASSWORD"],
        "ctl.auth": Text => "from `restapi` | The login at other members.";
        Local "ctl.cacert": Text ["CTL_CACERT"] =>
            "`restapi.cafile` | The authorities for the members' certificates. An agent checks those only if this key \
             or `ctl.certfile` is set.";
        Local "ctl.certfile": Text ["CTL_CERTFILE"], "ctl.keyfile": Text ["CTL_KEYFILE"],
        "ctl.keyfile_password": Text ["CTL_KEYFILE_PASSWORD"] =>
            "The client certificate and its key.";
        Local "ctl.insecure": Flag = "false" ["CTL_INSECURE"] =>
            "Accepts every certificate. An agent with `ctl.certfile` still checks them.";
    }

    "Backups" {
        Local "backup.repository": Text =>
            "Turns [backups](backups.md) on: a directory that all members share, or \
             `s3://BUCKET/PATH?region=REGION&endpoint=URL`.";
        Local "backup.tool": Text => "`pgbackrest` | The other choice is `barman`.";
        Local "backup.retention_days": Number(BaseUnit::Days, 1) = "14" => "The number of days that can be restored.";
        Local "backup.verify_schedule": Text =>
            "`\"0 4 * * 0\"` | When the latest backup is restored and checked, or `never`.";
        Local "backup.verify_directory": Text => "beside `data_dir` | Where it is restored.";
        Local "backup.verify_query": Text => "A query that must return true on the restored data.";
        Local "backup.verify_database": Text => "`postgresql.database` | The database of that query.";
        Local "backup.command": Text =>
            "[Your own command](backups.md#use-your-own-commands) for one backup. It needs `schedule`.";
        Local "backup.schedule": Text => "`\"0 2 * * *\"` | When backups run: the five fields of a crontab, in UTC.";
        Local "backup.from_standby": Flag = "false" => "Runs `command` on a standby if there is one.";
        Local "backup.timeout": Number(BaseUnit::Seconds, 1) = "86400" =>
            "The time after which a backup is ended and counts as failed.";
    }

    "Fencing" {
        Local "guard.mode": Text = "required" ["GUARD_MODE"] =>
            "`off` runs without [the guard](guarantees.md#the-guard) (restart).";
        Local "watchdog.mode": Text = "automatic" ["WATCHDOG_MODE"] =>
            "`automatic` uses the device if it works, and `off` never does. With `required`, a member without it does \
             not lead.";
        Local "watchdog.device": Text = "/dev/watchdog" ["WATCHDOG_DEVICE"] => "The watchdog device.";
        Local "watchdog.safety_margin": Number(BaseUnit::Seconds, -1) = "5" ["WATCHDOG_SAFETY_MARGIN"] =>
            "The device resets the machine this long before `ttl` is over. With -1 that is half of `ttl`.";
        Local "watchdog.driver": Text = "default" => "`testing` resets nothing.";
    }

    "Tags" {
        Local "tags": Mapping => "The tags below, and your own, which are only published.";
        Local "tags.nofailover": Flag ["TAGS_NOFAILOVER"],
        "tags.failover_priority": Number(BaseUnit::None, i64::MIN) ["TAGS_FAILOVER_PRIORITY"],
        "tags.nosync": Flag ["TAGS_NOSYNC"],
        "tags.sync_priority": Number(BaseUnit::None, i64::MIN) ["TAGS_SYNC_PRIORITY"],
        "tags.clonefrom": Flag ["TAGS_CLONEFROM"], "tags.noloadbalance": Flag ["TAGS_NOLOADBALANCE"],
        "tags.nostream": Flag ["TAGS_NOSTREAM"], "tags.replicatefrom": Text ["TAGS_REPLICATEFROM"];
    }

    "Bootstrap" {
        Local "bootstrap.dcs": Mapping => "The first dynamic configuration.";
        Local "bootstrap.method": Text = "initdb" =>
            "With `none` this member never creates a cluster. Another name selects [your own \
             command](backups.md#use-your-own-commands).";
        Local "bootstrap.initdb": Options => "Options of `initdb`, as in `[{encoding: UTF8}]`.";
        Local "bootstrap.database.name": Text, "bootstrap.database.password": Text =>
            "A database to create, and the password of its owner, which gets the same name.";
        Local "bootstrap.post_bootstrap": Text, "bootstrap.post_init": Text =>
            "A command that runs once, with the superuser's connection string as its argument.";
        Local "bootstrap.pg_hba": List => "Lines to append to `pg_hba.conf`, unless `postgresql.pg_hba` is set.";
        Local "bootstrap.permit_file": Text =>
            "A cluster is created only while this file exists, and the agent then removes it. So a member that boots \
             without its volume creates no empty database.";
    }

    "Citus" {
        Local "citus.group": COUNT ["CITUS_GROUP"] =>
            "The group of this member in a [Citus formation](citus.md). The coordinator is 0 (restart).";
        Local "citus.database": Text ["CITUS_DATABASE"] =>
            "The database with the extension, the same in all groups. Without it the section is ignored (restart).";
    }

    "Log" {
        Local "log.level": Text = "INFO" ["LOG_LEVEL", "LOGLEVEL"] =>
            "`DEBUG`, `INFO`, `WARNING`, `ERROR` or `CRITICAL`.";
        Local "log.loggers": Mapping ["LOG_LOGGERS"] => "Levels by the name of a logger.";
        Local "log.type": Text = "plain" ["LOG_TYPE"] => "The other choice is `json`.";
        Local "log.format": Format ["LOG_FORMAT", "LOGFORMAT"],
        "log.dateformat": Text ["LOG_DATEFORMAT", "LOG_DATEFMT"] =>
            "The fields of a line, as in `%(asctime)s %(message)s`, and the `strftime` format of the time.";
        Local "log.static_fields": Mapping ["LOG_STATIC_FIELDS"] => "More fields for each line of JSON.";
        Local "log.deduplicate_heartbeat_logs": Flag = "true" ["LOG_DEDUPLICATE_HEARTBEAT_LOGS"] =>
            "Logs a repeated status line only at the level `DEBUG`.";
        Local "log.dir": Text ["LOG_DIR"] =>
            "The directory of the log file. Without it, the log goes to standard error.";
        Local "log.file_size": Number(BaseUnit::Bytes, 0) = "25000000" ["LOG_FILE_SIZE"],
        "log.file_num": COUNT = "4" ["LOG_FILE_NUM"] =>
            "The bytes at which the file is rotated, and the number of old files.";
        Local "log.mode": COUNT ["LOG_MODE"] => "The permissions of the file, as in `0640`.";
        Local "log.max_queue_size": Number(BaseUnit::None, 1) = "1000" ["LOG_MAX_QUEUE_SIZE"] =>
            "The lines that may wait for a slow destination. Further lines are dropped.";
    }

    "Unused keys" {
        Local "thread_pool_size": COUNT ["THREAD_POOL_SIZE"], "thread_stack_size": Text ["THREAD_STACK_SIZE"],
        "restapi.thread_pool_size": COUNT ["RESTAPI_THREAD_POOL_SIZE"],
        "log.traceback_level": Text ["LOG_TRACEBACK_LEVEL"],
        "bootstrap.users": Mapping => "These have no effect.";
    }

    "Addresses and files" {
        Local "postgresql.listen": Text ["POSTGRESQL_LISTEN"] =>
            "required | `host,host:port`, which sets `listen_addresses` and `port`.";
        Local "postgresql.connect_address": Text ["POSTGRESQL_CONNECT_ADDRESS"] =>
            "`listen` | The address at which members and clients reach this server. If `listen` covers all addresses, \
             the default is the machine's name.";
        Local "postgresql.proxy_address": Text ["POSTGRESQL_PROXY_ADDRESS"] =>
            "The address of a pooler beside this server. It is only published.";
        Local "postgresql.data_dir": Text ["POSTGRESQL_DATA_DIR"] => "required | The data directory (restart).";
        Local "postgresql.config_dir": Text ["POSTGRESQL_CONFIG_DIR"] =>
            "`data_dir` | The directory of `postgresql.conf` (restart).";
        Local "postgresql.config_base_name": Text = "postgresql" =>
            "The name of that file without `.conf` (restart).";
        Local "postgresql.bin_dir": Text ["POSTGRESQL_BIN_DIR"] =>
            "`PATH` | The directory of PostgreSQL's programs (restart).";
        Both "postgresql.bin_name": Mapping => "Other names of these programs, as in `{postgres: postgres17}`.";
        Both "postgresql.bin_name.pg_ctl": Text ["POSTGRESQL_BIN_PG_CTL"],
        "postgresql.bin_name.initdb": Text ["POSTGRESQL_BIN_INITDB"],
        "postgresql.bin_name.pg_controldata": Text ["POSTGRESQL_BIN_PG_CONTROLDATA"],
        "postgresql.bin_name.pg_basebackup": Text ["POSTGRESQL_BIN_PG_BASEBACKUP"],
        "postgresql.bin_name.postgres": Text ["POSTGRESQL_BIN_POSTGRES"],
        "postgresql.bin_name.pg_isready": Text ["POSTGRESQL_BIN_PG_ISREADY", "POSTGRESQL_BIN_IS_READY"],
        "postgresql.bin_name.pg_rewind": Text ["POSTGRESQL_BIN_PG_REWIND"];
        Local "postgresql.pgpass": Text ["POSTGRESQL_PGPASS"] =>
            "`~/pgpass` | The password file that the agent writes. Each agent needs its own (restart).";
        Both "postgresql.pg_ctl_timeout": SECONDS = "60" => "How long the server of a new cluster may take to start.";
    }

    "Users" {
        Local "postgresql.authentication.superuser": User, "postgresql.superuser": User =>
            "libpq's defaults | The user of the agent's sessions.";
        Local "postgresql.authentication.replication": User, "postgresql.replication": User =>
            "the superuser | The user with which standbys copy and stream.";
        Local "postgresql.authentication.rewind": User => "the superuser | The user of `pg_rewind`.";
        Local "postgresql.pg_rewind": User => "Turns `pg_rewind` on in a file without `authentication`.";
        Local "USER.username": Text ["<USER>_USERNAME"], "USER.password": Text ["<USER>_PASSWORD"] =>
            "The login. The users are created with a new cluster.";
        Local "USER.sslmode": Text ["<USER>_SSLMODE"], "USER.sslcert": Text ["<USER>_SSLCERT"],
        "USER.sslkey": Text ["<USER>_SSLKEY"], "USER.sslpassword": Text ["<USER>_SSLPASSWORD"],
        "USER.sslrootcert": Text ["<USER>_SSLROOTCERT"], "USER.sslcrl": Text ["<USER>_SSLCRL"],
        "USER.sslcrldir": Text ["<USER>_SSLCRLDIR"], "USER.sslnegotiation": Text ["<USER>_SSLNEGOTIATION"],
        "USER.gssencmode": Text ["<USER>_GSSENCMODE"], "USER.channel_binding": Text ["<USER>_CHANNEL_BINDING"] =>
            "libpq's options of these names. `gssencmode: require` is not supported.";
        Both "postgresql.database": Text = "postgres" => "The database of the agent's sessions (restart).";
        Both "postgresql.use_unix_socket": Switch = "false", "postgresql.use_unix_socket_repl": Switch = "false" =>
            "Makes the agent reach its own server by a socket file, for SQL and for replication.";
        Both "postgresql.krbsrvname": Text => "The Kerberos service, for PostgreSQL's programs.";
    }

    "Parameters and access" {
        Both "postgresql.parameters": Mapping =>
            "The parameters of `postgresql.conf`. A value that PostgreSQL refuses is left out and \
             [reported](problems.md#parameters).";
        Local "postgresql.default_parameters": Mapping =>
            "[Values for this machine](#memory-and-wal), which `parameters` overrides.";
        Both "postgresql.parameters_primary": Mapping, "postgresql.parameters_replica": Mapping,
        "postgresql.parameters_standby_leader": Mapping => "Parameters for one role, merged over `parameters`.";
        Both "postgresql.custom_conf": Text => "A file to include in place of `postgresql.base.conf`.";
        Both "postgresql.recovery_conf": Mapping =>
            "Recovery parameters of a standby, such as `restore_command`. It is ignored if `parameters` has any of \
             them.";
        Both "postgresql.pg_hba": List = "[]", "postgresql.pg_ident": List = "[]",
        "postgresql.pg_hosts": List = "[]" =>
            "All lines of these files. Without lines, the agent leaves the file alone. `pg_hosts` is for PostgreSQL \
             19, and needs the host `*`.";
        Both "postgresql.pg_hba_members": List =>
            "Lines that come first in `pg_hba.conf`, once for each member, whose address replaces `{address}`. The \
             agent then writes the whole file.";
        Both "postgresql.pg_hba_primary": List, "postgresql.pg_hba_replica": List,
        "postgresql.pg_hba_standby_leader": List,
        "postgresql.pg_ident_primary": List, "postgresql.pg_ident_replica": List,
        "postgresql.pg_ident_standby_leader": List => "These replace `pg_hba` and `pg_ident` in one role.";
    }

    "Copy and rewind" {
        Both "postgresql.create_replica_methods": Options = "[basebackup]",
        "postgresql.create_replica_method": Options =>
            "The ways to make a standby, tried in order. Another name selects [your own \
             command](backups.md#use-your-own-commands).";
        Both "postgresql.basebackup": Options = "[]" => "Options of `pg_basebackup`, as in `{max-rate: 50M}`.";
        Both "postgresql.replica_method_timeout": SECONDS = "0" =>
            "The time without progress after which the next method is tried.";
        Both "postgresql.delta_copy": Text = "auto" =>
            "`auto` makes a [delta copy](members.md#delta-copy) if that is quicker, `required` makes no full copy in \
             its place, and `off` makes none.";
        Both "postgresql.delta_copy_audit_rate": COUNT = "500" =>
            "The megabytes a second that the check of a delta copy may read from this member.";
        Both "postgresql.use_pg_rewind": Flag = "false" =>
            "Repairs a member whose data have diverged with `pg_rewind`, which discards the commits that only it had.";
        Both "postgresql.rewind": Options => "Options of `pg_rewind`.";
        Both "postgresql.remove_data_directory_on_rewind_failure": Flag =>
            "After a failed rewind the member is copied again, beside its old data. `true` lets it delete them first, \
             and `false` forbids the copy.";
        Both "postgresql.remove_data_directory_on_diverged_timelines": Flag = "false" =>
            "Copies a member again if its data have diverged and `pg_rewind` cannot be used.";
        Both "postgresql.reinitialize_without_wal": Flag = "true" =>
            "[Copies a standby again](members.md#automatic-repairs) if it gets no WAL and nothing else helps.";
    }

    "Scripts" {
        Both "postgresql.callbacks.on_start": Text, "postgresql.callbacks.on_stop": Text,
        "postgresql.callbacks.on_restart": Text, "postgresql.callbacks.on_reload": Text,
        "postgresql.callbacks.on_role_change": Text =>
            "Commands that run in the background after the event. They get three more arguments: the event, the role \
             and the cluster's name.";
        Both "postgresql.callbacks": Mapping = "{}";
        Both "postgresql.callback_timeout": SECONDS = "0" =>
            "How long a callback may delay the next one. With 0, a new callback ends the running one.";
        Both "postgresql.pre_promote": Text =>
            "A command that runs before a promotion. If it fails, the member gives up the leader lock.";
        Both "postgresql.before_stop": Text => "A command for which a planned stop of PostgreSQL waits.";
        Both "postgresql.script_timeout": SECONDS = "0" => "The time after which these two are ended.";
    }

    "The embedded store" {
        Local "raft.self_addr": Text ["RAFT_SELF_ADDR"] =>
            "required | The `host:port` of this member, which is also its identity.";
        Local "raft.partner_addrs": List ["RAFT_PARTNER_ADDRS"] =>
            "The `self_addr` of the other members. To join an existing store, one is enough.";
        Local "raft.bind_addr": Text ["RAFT_BIND_ADDR"] => "`self_addr` | The address to listen on.";
        Local "raft.data_dir": Text ["RAFT_DATA_DIR"] => "working directory | The directory of the store's files.";
        Local "raft.password": Text ["RAFT_PASSWORD"] =>
            "The password of members and tools. A network address needs it, or a certificate.";
        Local "raft.initial_cluster_state": Text = "new" =>
            "With `existing`, a member without data never begins a new store.";
        Local "raft.previous_password": Text =>
            "A second password, accepted [while the password \
             changes](security.md#change-the-password-of-the-embedded-store).";
        Local "raft.cacert": Text ["<SECTION>_CACERT"], "raft.cert": Text ["<SECTION>_CERT"],
        "raft.key": Text ["<SECTION>_KEY"] =>
            "The files for TLS. A certificate for any member's host is accepted without the password.";
        Local "raft.append_entries_period": Text => "`2.2` | The time between two heartbeats of the store's leader.";
        Local "raft.min_timeout": Text => "`3.5` | The shortest silence before the store elects another leader.";
        Local "raft.max_timeout": Text =>
            "`4.7` | The longest one. If it exceeds a fifth of `ttl`, all three times shrink.";
        Local "raft.connection_timeout": Text => "`1.5` | The time limit for a connection.";
    }

    "etcd" {
        Local "etcd3.hosts": List ["<SECTION>_HOSTS"], "etcd3.host": Text ["<SECTION>_HOST"] => "The servers.";
        Local "etcd3.port": Port = "2379" ["<SECTION>_PORT"],
        "etcd3.protocol": Text = "http" ["<SECTION>_PROTOCOL"] => "Their port and protocol. `https` turns TLS on.";
        Local "etcd3.url": Text ["<SECTION>_URL"], "etcd3.proxy": Text ["<SECTION>_PROXY"] =>
            "One server, in place of `hosts`. `proxy` also sets `use_proxies`.";
        Local "etcd3.use_proxies": Switch = "false" ["<SECTION>_USE_PROXIES"] =>
            "Does not ask etcd for its other servers.";
        Local "etcd3.srv": Text ["<SECTION>_SRV"], "etcd3.discovery_srv": Text, "etcd3.srv_domain": Text,
        "etcd3.srv_suffix": Text ["<SECTION>_SRV_SUFFIX"] =>
            "The domain whose SRV records name the servers, and the suffix of the service there.";
        Local "etcd3.username": Login ["ETCD3_USERNAME"], "etcd3.password": Login ["ETCD3_PASSWORD"] => "The login.";
        Local "etcd3.cacert": Text ["<SECTION>_CACERT"], "etcd3.ca_cert": Text, "etcd3.cert": Text ["<SECTION>_CERT"],
        "etcd3.key": Text ["<SECTION>_KEY"] => "The files for TLS.";
        Local "etcd.hosts": List ["<SECTION>_HOSTS"], "etcd.host": Text ["<SECTION>_HOST"],
        "etcd.port": Port = "2379" ["<SECTION>_PORT"],
        "etcd.protocol": Text = "http" ["<SECTION>_PROTOCOL"],
        "etcd.url": Text ["<SECTION>_URL"], "etcd.proxy": Text ["<SECTION>_PROXY"],
        "etcd.use_proxies": Switch = "false" ["<SECTION>_USE_PROXIES"],
        "etcd.srv": Text ["<SECTION>_SRV"], "etcd.discovery_srv": Text, "etcd.srv_domain": Text,
        "etcd.srv_suffix": Text ["<SECTION>_SRV_SUFFIX"],
        "etcd.username": Login ["ETCD_USERNAME"], "etcd.password": Login ["ETCD_PASSWORD"],
        "etcd.cacert": Text ["<SECTION>_CACERT"], "etcd.ca_cert": Text, "etcd.cert": Text ["<SECTION>_CERT"],
        "etcd.key": Text ["<SECTION>_KEY"] => "as above | The same for etcd's v2 API.";
    }

    "Consul" {
        Local "consul.host": Text ["<SECTION>_HOST"], "consul.hosts": List ["<SECTION>_HOSTS"] =>
            "this machine | The Consul agents.";
        Local "consul.port": Port = "8500" ["<SECTION>_PORT"],
        "consul.scheme": Text = "http" ["CONSUL_SCHEME"] => "Their port and protocol. `https` turns TLS on.";
        Local "consul.url": Text ["<SECTION>_URL"] => "One Consul agent, in place of `host` and `scheme`.";
        Local "consul.token": Text ["<SECTION>_TOKEN"] => "The ACL token.";
        Local "consul.dc": Text ["<SECTION>_DC"] => "The datacenter, if it is not that of the Consul agent.";
        Local "consul.consistency": Text = "default" ["<SECTION>_CONSISTENCY"] =>
            "Consul's mode for reads. Those that decide on the leader are always `consistent`.";
        Local "consul.checks": List = "[]" ["<SECTION>_CHECKS"] =>
            "Health checks whose failure ends the leader lock.";
        Local "consul.verify": Flag = "true" ["<SECTION>_VERIFY"] =>
            "Checks the server's certificate. With `cacert` it is always checked.";
        Local "consul.cacert": Text ["<SECTION>_CACERT"], "consul.ca_cert": Text,
        "consul.cert": Text ["<SECTION>_CERT"], "consul.key": Text ["<SECTION>_KEY"] => "The files for TLS.";
        Local "consul.register_service": Switch = "false" ["<SECTION>_REGISTER_SERVICE"] =>
            "Registers this member in Consul's catalogue, with its role as a tag.";
        Local "consul.service_tags": List = "[]" ["<SECTION>_SERVICE_TAGS"] => "More tags of that service.";
        Local "consul.service_check_interval": Text = "5s" ["<SECTION>_SERVICE_CHECK_INTERVAL"],
        "consul.service_check_tls_server_name": Text ["<SECTION>_SERVICE_CHECK_TLS_SERVER_NAME"] =>
            "How often Consul checks the REST API, and the name that it expects in the certificate.";
    }

    "ZooKeeper" {
        Local "zookeeper.hosts": List ["<SECTION>_HOSTS"] => "required | The servers.";
        Local "zookeeper.use_ssl": Switch = "false" ["<SECTION>_USE_SSL"] => "Turns TLS on.";
        Local "zookeeper.verify": Switch = "true" ["<SECTION>_VERIFY"] =>
            "Checks the server's certificate. With `cacert`, the name in it is not checked.";
        Local "zookeeper.cacert": Text ["<SECTION>_CACERT"], "zookeeper.cert": Text ["<SECTION>_CERT"],
        "zookeeper.key": Text ["<SECTION>_KEY"],
        "zookeeper.key_password": Text ["<SECTION>_KEY_PASSWORD"] => "The files for TLS.";
        Local "zookeeper.auth_data": Mapping = "{}" ["<SECTION>_AUTH_DATA"] =>
            "The login, as in `{digest: \"user:password\"}`. `sasl` is not supported.";
        Local "zookeeper.set_acls": Mapping = "{}" ["<SECTION>_SET_ACLS"] =>
            "The rights of each principal on new znodes, as in `[READ, WRITE]` or `[ALL]`.";
    }

    "Kubernetes" {
        Local "kubernetes.labels": Mapping ["<SECTION>_LABELS"] =>
            "required | The labels of the cluster's Pods and objects.";
        Local "kubernetes.namespace": Text = "default" ["<SECTION>_NAMESPACE"] =>
            "The top-level `namespace` overrides it, if that is a valid name in Kubernetes.";
        Local "kubernetes.scope_label": Text = "cluster-name" ["<SECTION>_SCOPE_LABEL"],
        "kubernetes.role_label": Text = "role" ["<SECTION>_ROLE_LABEL"] =>
            "The labels for the cluster's name and for a Pod's role.";
        Local "kubernetes.leader_label_value": Text = "primary" ["<SECTION>_LEADER_LABEL_VALUE"],
        "kubernetes.follower_label_value": Text = "replica" ["<SECTION>_FOLLOWER_LABEL_VALUE"],
        "kubernetes.standby_leader_label_value": Text = "primary" ["<SECTION>_STANDBY_LEADER_LABEL_VALUE"] =>
            "The role of the leader, of a standby, and of the leader of a standby cluster.";
        Local "kubernetes.tmp_role_label": Text ["<SECTION>_TMP_ROLE_LABEL"] =>
            "A second label for the role, while Services move to other values.";
        Local "kubernetes.bootstrap_labels": Mapping = "{}" ["<SECTION>_BOOTSTRAP_LABELS"] =>
            "Labels of a Pod while it creates or copies its data.";
        Local "kubernetes.use_endpoints": Switch = "false" ["<SECTION>_USE_ENDPOINTS"] =>
            "Keeps the state in Endpoints instead of ConfigMaps.";
        Local "kubernetes.pod_ip": Text ["<SECTION>_POD_IP"] =>
            "The address that the leader writes into the Endpoints.";
        Local "kubernetes.ports": List = "[{port: 5432}]" ["<SECTION>_PORTS"] =>
            "The ports there. Their names must be those of the Service.";
        Local "kubernetes.bypass_api_service": Switch = "false" ["<SECTION>_BYPASS_API_SERVICE"] =>
            "Sends requests to the API servers instead of their Service.";
        Local "kubernetes.retriable_http_codes": List = "[]"
            ["RETRIABLE_HTTP_CODES", "<SECTION>_RETRIABLE_HTTP_CODES"] =>
            "More HTTP statuses after which a request is repeated.";
        Local "kubernetes.cacert": Text ["<SECTION>_CACERT"] =>
            "the service account's | The authorities for the API servers.";
        Local "kubernetes.context": Text ["<SECTION>_CONTEXT"] =>
            "The context of the kubeconfig, for an agent outside a Pod.";
    }

    "Redis" {
        Local "redis.hosts": List ["<SECTION>_HOSTS"], "redis.host": Text ["<SECTION>_HOST"] =>
            "All servers. This key or `sentinels` is required.";
        Local "redis.port": Port = "6379" ["<SECTION>_PORT"],
        "redis.db": COUNT = "0" ["REDIS_DB"] => "Their port, and the database.";
        Local "redis.replicas": COUNT ["REDIS_REPLICAS"] =>
            "half of the hosts; 1 with Sentinel | The replicas that must have a write before it counts. The default \
             is also the minimum.";
        Local "redis.username": Login ["REDIS_USERNAME"], "redis.password": Login ["REDIS_PASSWORD"] => "The login.";
        Local "redis.use_ssl": Flag = "false" ["<SECTION>_USE_SSL"] => "Turns TLS on.";
        Local "redis.cacert": Text ["<SECTION>_CACERT"], "redis.cert": Text ["<SECTION>_CERT"],
        "redis.key": Text ["<SECTION>_KEY"] => "The files for TLS.";
        Local "redis.sentinels": List ["REDIS_SENTINELS"] => "The Sentinels that name the writable server.";
        Local "redis.sentinel_master": Text = "mymaster" ["REDIS_SENTINEL_MASTER"] =>
            "The name of that server among them.";
        Local "redis.sentinel_username": Login ["REDIS_SENTINEL_USERNAME"],
        "redis.sentinel_password": Login ["REDIS_SENTINEL_PASSWORD"] => "The login at the Sentinels.";
    }

    "Refused keys" {
        Local "exhibitor": Mapping, "zookeeper.exhibitor": Mapping,
        "redis.sentinel": Options => "These are refused. Use `zookeeper.hosts` or `redis.sentinels`.";
    }
}

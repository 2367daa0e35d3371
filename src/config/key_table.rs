//! The keys of a node's file, each declared once. Those of `/config` alone are in [`hathi_model::cluster_settings`].
//!
//! A row of the table at the end of this file has this form; CONTRIBUTING.md has the steps for a new one:
//!
//! ```text
//! Place "path": Kind = "default as YAML" ["VARIABLE", "OLDER_VARIABLE"], "another path": Kind =>
//!     "type and unit | default in words | when a change takes effect | meaning | in Patroni";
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
        Local "scope": Text ["SCOPE"] =>
            "text | none, required | restart | The name of the cluster, the same on each member.";
        Local "name": Text ["NAME"], "postgresql.name": Text =>
            "text | none, required | restart | The name of this member: at most 63 ASCII characters without a comma, \
             and not `*`. Names must differ in more than case, `-`, `.` and `_`. The second key is an older alias.";
        Local "site": Text ["SITE"] =>
            "text | | reload | The place where this member runs, such as a data centre or an availability zone. See \
             [Sites](../sites.md). | 4.1.6 has no such key; it is in development.";
        Local "floating_address": Text =>
            "IP address | | reload | The IPv4 or IPv6 address that [follows the primary](../floating-address.md), \
             without a prefix length. It must be the same on each member, and `postgresql.listen` must cover all \
             addresses, as `*:5432` does. The agent only watches the address; `hathi route` holds it, and has the same \
             key in its own file. | no such key.";
        Local "namespace": Text = "service" ["NAMESPACE"] =>
            "text | | restart | The prefix of the cluster's keys in the store.";
        Local "etcd.namespace": Text ["<SECTION>_NAMESPACE"], "etcd3.namespace": Text ["<SECTION>_NAMESPACE"],
        "consul.namespace": Text ["<SECTION>_NAMESPACE"], "zookeeper.namespace": Text ["<SECTION>_NAMESPACE"],
        "raft.namespace": Text ["<SECTION>_NAMESPACE"] =>
            "text | | restart | The same prefix, if the top-level `namespace` is absent.";
    }

    "REST API" {
        Local "restapi.listen": Text ["RESTAPI_LISTEN"] =>
            "`host:port` | none, required | reload | The address of the [REST API](rest-api.md).";
        Local "restapi.connect_address": Text ["RESTAPI_CONNECT_ADDRESS"] =>
            "`host:port` | the value of `listen` | reload | The address at which other members and `hathi ctl` reach \
             the API. Without a port it has that of `listen`. | publishes an address without a port as it is.";
        Local "restapi.unix_socket": Text =>
            "path | | reload | A socket file of mode 0600 that serves the API too. The checks of address and \
             certificate do not apply there; the password does. | no such key.";
        Local "restapi.authentication.username": Text ["RESTAPI_USERNAME"],
        "restapi.authentication.password": Text ["RESTAPI_PASSWORD"] =>
            "text | | reload | The login for requests that change something. Set both or neither.";
        Local "restapi.authentication.previous_password": Text =>
            "text | | reload | A second password that is accepted [while the password \
             changes](../change-passwords.md#change-the-password-of-the-rest-api). | no such key.";
        Local "restapi.auth": Text =>
            "`user:password` | | reload | The old spelling of `restapi.authentication`, which wins if both are given.";
        Local "restapi.allowlist": List = "[]" ["RESTAPI_ALLOWLIST"] =>
            "list of hosts, addresses and networks | | reload | The clients that may change something. Without this \
             key and the next, every address may if a login or a certificate is required, and otherwise only the \
             members' machines. | ignores one text in place of a list, and then every address may.";
        Local "restapi.allowlist_include_members": Switch = "false" ["RESTAPI_ALLOWLIST_INCLUDE_MEMBERS"] =>
            "boolean | | reload | Adds the members of the cluster to the allowlist.";
        Local "restapi.certfile": Text ["RESTAPI_CERTFILE"], "restapi.keyfile": Text ["RESTAPI_KEYFILE"] =>
            "path | | reload | The server's certificate and key, as PEM. A certificate switches HTTPS on.";
        Local "restapi.keyfile_password": Text ["RESTAPI_KEYFILE_PASSWORD"] =>
            "text | | reload | The password of the key.";
        Local "restapi.cafile": Text ["RESTAPI_CAFILE"] =>
            "path | | reload | The certificate authorities (CAs) for clients' certificates.";
        Local "restapi.verify_client": Text = "none" ["RESTAPI_VERIFY_CLIENT"] =>
            "`none`, `optional`, `required` | | reload | `optional` requires a certificate for requests that change \
             something, `required` for all. Both need `restapi.certfile`. | without a certificate, or with an unknown \
             value, no client is checked.";
        Local "restapi.ciphers": Text ["RESTAPI_CIPHERS"] =>
            "OpenSSL's list of ciphers | | reload | The cipher suites of TLS 1.2. A list that selects none is an \
             error.";
        Local "restapi.http_extra_headers": Mapping ["RESTAPI_HTTP_EXTRA_HEADERS"],
        "restapi.https_extra_headers": Mapping ["RESTAPI_HTTPS_EXTRA_HEADERS"] =>
            "mapping | | reload | More headers for responses; the second key counts only with TLS.";
        Local "restapi.server_tokens": Text = "original" ["RESTAPI_SERVER_TOKENS"] =>
            "`original`, `minimal`, `productonly` | | reload | How much information the HTTP header `Server` gives. | \
             `original` names the version of Python.";
        Local "restapi.strict_config": Flag = "false" =>
            "boolean | | reload | Refuses a change of `/config` with a new mistake, instead of storing it with a \
             warning. | no such key.";
        Local "restapi.force_config": Flag = "false" =>
            "boolean | | reload | Stores a change of `/config` even if no member can use it, or if the source of a \
             demotion cannot be followed, as `?force=true` does; for tools that stop at every answer but 200. \
             `restapi.strict_config` takes precedence. | no such key; stores every change.";
        Local "restapi.handshake_timeout": SECONDS = "2" ["RESTAPI_HANDSHAKE_TIMEOUT"] =>
            "seconds | | reload | The time that a client has for the TLS handshake.";
        Local "restapi.request_timeout": SECONDS = "5" ["RESTAPI_REQUEST_TIMEOUT"] =>
            "seconds | | reload | The time that a client has to send its request.";
        Local "restapi.max_connections": COUNT = "512" =>
            "number, at least 16 | | restart | The limit of open connections. At the limit, connections that wait for \
             their client are closed first. | no such key.";
        Local "restapi.request_queue_size": COUNT = "5" ["RESTAPI_REQUEST_QUEUE_SIZE"] =>
            "number | | restart | The queue of connections that are not accepted yet. Small values are raised. | uses \
             the value as it is.";
    }

    "Requests to other members" {
        Local "ctl.authentication.username": Text ["CTL_USERNAME"],
        "ctl.authentication.password": Text ["CTL_PASSWORD"] =>
            "text | those of `restapi` | reload | The login at other members.";
        Local "ctl.auth": Text =>
            "`user:password` | | reload | The old spelling of `ctl.authentication`, which wins if both are given.";
        Local "ctl.cacert": Text ["CTL_CACERT"] =>
            "path | the value of `restapi.cafile` | reload | The CAs for the members' certificates.";
        Local "ctl.certfile": Text ["CTL_CERTFILE"], "ctl.keyfile": Text ["CTL_KEYFILE"] =>
            "path | | reload | The client's certificate and key. An agent checks the certificates of other members \
             only if `ctl.certfile` is set.";
        Local "ctl.keyfile_password": Text ["CTL_KEYFILE_PASSWORD"] =>
            "text | | reload | The password of the key.";
        Local "ctl.insecure": Flag = "false" ["CTL_INSECURE"] =>
            "boolean | | next command | Makes `hathi ctl` accept every certificate.";
    }

    "Backups" {
        Local "backup.repository": Text =>
            "text | | reload | A directory that all members share, or `s3://BUCKET/PATH?region=REGION&endpoint=URL`. \
             [Archiving, backups and their verification](../backups.md) follow from it. PostgreSQL needs a restart if \
             it did not archive. | no such key.";
        Local "backup.tool": Text =>
            "text | | reload | The program that uses the repository: `pgbackrest`, which is the default, or `barman`. \
             | no such key.";
        Local "backup.retention_days": Number(BaseUnit::Days, 1) = "14" =>
            "days | | reload | The repository keeps what is needed to restore any time of so many days. | no such key.";
        Local "backup.verify_schedule": Text =>
            "text | | reload | When the latest backup is restored and checked, in the form of `backup.schedule`, or \
             `never`. The default is `\"0 4 * * 0\"`. | no such key.";
        Local "backup.verify_directory": Text =>
            "path | | reload | The directory below which that is done. The default is the parent of the data \
             directory. | no such key.";
        Local "backup.verify_query": Text =>
            "text | | reload | A query that must return true on the restored data. | no such key.";
        Local "backup.verify_database": Text =>
            "text | | reload | The database of that query. The default is `postgresql.database`. | no such key.";
        Local "backup.command": Text =>
            "command line | | reload | Takes [one backup](../backups.md#when-and-where-backups-run), and exits with \
             status 0 only if it is complete. It needs `backup.schedule`. | no such key.";
        Local "backup.schedule": Text =>
            "text | | reload | The five fields of a crontab, such as `\"0 2 * * *\"`, or a word such as `\"@daily\"`. \
             The times are in UTC. With a repository, that example is the default. | no such key.";
        Local "backup.from_standby": Flag = "false" =>
            "boolean | | reload | The command also works on a standby, and a standby is preferred to the leader. | no \
             such key.";
        Local "backup.timeout": Number(BaseUnit::Seconds, 1) = "86400" =>
            "seconds | | reload | After this time the command is ended, and the backup counts as failed. | no such \
             key.";
    }

    "Fencing" {
        Local "guard.mode": Text = "required" ["GUARD_MODE"] =>
            "`required`, `off` | | restart | The [guard](../guarantees.md#the-guard) stops a primary whose agent is \
             dead or frozen. | no such key.";
        Local "watchdog.mode": Text = "automatic" ["WATCHDOG_MODE"] =>
            "`automatic`, `required`, `off` | | reload | `automatic` uses the device if it works. With `required` a \
             member without a working device does not lead.";
        Local "watchdog.device": Text = "/dev/watchdog" ["WATCHDOG_DEVICE"] =>
            "path | | reload | The watchdog device.";
        Local "watchdog.safety_margin": Number(BaseUnit::Seconds, -1) = "5" ["WATCHDOG_SAFETY_MARGIN"] =>
            "seconds | | reload | The device resets the machine this long before the `ttl` is over; -1 is half of the \
             `ttl`.";
        Local "watchdog.driver": Text = "default" =>
            "`default`, `testing` | | reload | `testing` is for tests, and resets nothing.";
    }

    "Tags" {
        Local "tags": Mapping =>
            "mapping | | reload | Properties of this member. Tags other than the following are only published. | the \
             text `\"false\"` counts as true for most tags.";
        Local "tags.nofailover": Flag ["TAGS_NOFAILOVER"],
        "tags.failover_priority": Number(BaseUnit::None, i64::MIN) ["TAGS_FAILOVER_PRIORITY"],
        "tags.nosync": Flag ["TAGS_NOSYNC"],
        "tags.sync_priority": Number(BaseUnit::None, i64::MIN) ["TAGS_SYNC_PRIORITY"],
        "tags.clonefrom": Flag ["TAGS_CLONEFROM"], "tags.noloadbalance": Flag ["TAGS_NOLOADBALANCE"],
        "tags.nostream": Flag ["TAGS_NOSTREAM"], "tags.replicatefrom": Text ["TAGS_REPLICATEFROM"];
    }

    "Bootstrap" {
        Local "bootstrap.dcs": Mapping =>
            "mapping | | new cluster | The first dynamic configuration. Later edits of this key do not change a \
             cluster: use `hathi ctl edit-config`.";
        Local "bootstrap.method": Text = "initdb" =>
            "name | | new cluster | With `none` this member never creates a cluster. Another name selects the section \
             `bootstrap.NAME`, with `command`, and optionally `no_params`, `recovery_conf` and \
             `keep_existing_recovery_conf`; see [backups](../backups.md). `hathi ctl restore` uses such sections \
             whether this key names them or not. | no `none`.";
        Local "bootstrap.initdb": Options =>
            "list of options | | new cluster | Options of `initdb`, as in `[{encoding: UTF8}, data-checksums]`.";
        Local "bootstrap.database.name": Text, "bootstrap.database.password": Text =>
            "text | | new cluster | A database that is created after `initdb`, and the password of its owner, which has \
             the same name. | no such key.";
        Local "bootstrap.post_bootstrap": Text, "bootstrap.post_init": Text =>
            "command | | new cluster | Runs once in the new cluster, with the superuser's connection string as its \
             argument. The second name is an older alias.";
        Local "bootstrap.pg_hba": List =>
            "list of lines | | new cluster | Is appended to `pg_hba.conf` once, unless `postgresql.pg_hba` or the \
             parameter `hba_file` is set.";
        Local "bootstrap.permit_file": Text =>
            "path | | new cluster | This member creates a cluster only while this file exists, and the agent removes \
             the file as soon as the cluster has data. `hathi init` puts it beside the data directory, so that a \
             member that boots without its volume creates no empty database.";
    }

    "Citus" {
        Local "citus.group": COUNT ["CITUS_GROUP"] =>
            "number | | restart | The group of this member in a [Citus formation](../citus.md); 0 is the coordinator. \
             All groups have the same `scope`, the same superuser and the same store, which cannot be the embedded \
             one. Without `citus.database` the section is ignored, with a warning.";
        Local "citus.database": Text ["CITUS_DATABASE"] =>
            "text | | restart | The database with the extension, the same in all groups. The agent creates both in a \
             new group.";
    }

    "Log" {
        Local "log.level": Text = "INFO" ["LOG_LEVEL", "LOGLEVEL"] =>
            "`DEBUG`, `INFO`, `WARNING`, `ERROR`, `CRITICAL` | | reload | The lowest level that is logged.";
        Local "log.loggers": Mapping ["LOG_LOGGERS"] =>
            "mapping of names to levels | | reload | Levels for parts of the agent. Patroni's names, such as \
             `patroni.postgresql`, are understood.";
        Local "log.type": Text = "plain" ["LOG_TYPE"] =>
            "`plain`, `json` | | reload | The form of a line. | `json` needs another library.";
        Local "log.format": Format ["LOG_FORMAT", "LOGFORMAT"] =>
            "text; for JSON also a list | time, level and message | reload | The fields of a line, by Python's names: \
             `%(asctime)s %(levelname)s: %(message)s`.";
        Local "log.dateformat": Text ["LOG_DATEFORMAT", "LOG_DATEFMT"] =>
            "format of `strftime` | date and time | reload | The form of the time.";
        Local "log.static_fields": Mapping ["LOG_STATIC_FIELDS"] =>
            "mapping | | reload | More fields for each line of JSON.";
        Local "log.deduplicate_heartbeat_logs": Flag = "true" ["LOG_DEDUPLICATE_HEARTBEAT_LOGS"] =>
            "boolean | | reload | Logs a repeated status line at debug level only. | the default is `false`.";
        Local "log.dir": Text ["LOG_DIR"] =>
            "path | | reload | The directory of the log file. Without it the log goes to stderr.";
        Local "log.file_size": Number(BaseUnit::Bytes, 0) = "25000000" ["LOG_FILE_SIZE"] =>
            "bytes | | reload | The size at which the file is rotated; 0 means never.";
        Local "log.file_num": COUNT = "4" ["LOG_FILE_NUM"] =>
            "number | | reload | The number of old files that are kept.";
        Local "log.mode": COUNT ["LOG_MODE"] =>
            "octal number | by the umask | reload | The permissions of the file, as in `0640`.";
        Local "log.max_queue_size": Number(BaseUnit::None, 1) = "1000" ["LOG_MAX_QUEUE_SIZE"] =>
            "lines | | reload | The number of lines that may wait for a slow destination. Further lines are dropped, \
             and their number is logged.";
    }

    "Keys of Patroni that hathi does not use" {
        Local "thread_pool_size": COUNT ["THREAD_POOL_SIZE"], "thread_stack_size": Text ["THREAD_STACK_SIZE"],
        "restapi.thread_pool_size": COUNT ["RESTAPI_THREAD_POOL_SIZE"],
        "log.traceback_level": Text ["LOG_TRACEBACK_LEVEL"] =>
            "any | | no effect | Any value other than Patroni's default causes a warning. | they configure Python's \
             threads and tracebacks.";
        Local "bootstrap.users": Mapping =>
            "mapping | | no effect | Causes a warning; create users in `post_bootstrap`.";
    }

    "Addresses and files" {
        Local "postgresql.listen": Text ["POSTGRESQL_LISTEN"] =>
            "`host,host:port` | none, required | reload, then restart of PostgreSQL | Sets `listen_addresses` and \
             `port`.";
        Local "postgresql.connect_address": Text ["POSTGRESQL_CONNECT_ADDRESS"] =>
            "`host:port` | from `listen` | reload | The address at which other members and clients reach this server. \
             If `listen` names every address, the default is the name of the machine. | publishes `localhost` then.";
        Local "postgresql.proxy_address": Text ["POSTGRESQL_PROXY_ADDRESS"] =>
            "`host:port` | | reload | The address of a pooler beside this server, which is published in the member \
             record.";
        Local "postgresql.data_dir": Text ["POSTGRESQL_DATA_DIR"] =>
            "path | none, required | restart | The data directory.";
        Local "postgresql.config_dir": Text ["POSTGRESQL_CONFIG_DIR"] =>
            "path | the value of `data_dir` | restart | The directory of `postgresql.conf`.";
        Local "postgresql.config_base_name": Text = "postgresql" =>
            "text | | restart | The name of that file without `.conf`. | also takes it from the dynamic configuration.";
        Local "postgresql.bin_dir": Text ["POSTGRESQL_BIN_DIR"] =>
            "path | the `PATH` | restart | The directory of PostgreSQL's programs. | also takes it from the dynamic \
             configuration.";
        Both "postgresql.bin_name": Mapping =>
            "mapping | | reload | Other names of these programs, as in `{postgres: postgres17}`.";
        Both "postgresql.bin_name.pg_ctl": Text ["POSTGRESQL_BIN_PG_CTL"],
        "postgresql.bin_name.initdb": Text ["POSTGRESQL_BIN_INITDB"],
        "postgresql.bin_name.pg_controldata": Text ["POSTGRESQL_BIN_PG_CONTROLDATA"],
        "postgresql.bin_name.pg_basebackup": Text ["POSTGRESQL_BIN_PG_BASEBACKUP"],
        "postgresql.bin_name.postgres": Text ["POSTGRESQL_BIN_POSTGRES"],
        "postgresql.bin_name.pg_isready": Text ["POSTGRESQL_BIN_PG_ISREADY", "POSTGRESQL_BIN_IS_READY"],
        "postgresql.bin_name.pg_rewind": Text ["POSTGRESQL_BIN_PG_REWIND"];
        Local "postgresql.pgpass": Text ["POSTGRESQL_PGPASS"] =>
            "path | `pgpass` in the home directory | restart | The password file that the agent writes for PostgreSQL \
             and its tools. Each agent needs its own.";
        Both "postgresql.pg_ctl_timeout": SECONDS = "60" =>
            "seconds | | reload | The time that the agent waits for the server of a new cluster to accept connections.";
    }

    "Users" {
        Local "postgresql.authentication.superuser": User, "postgresql.superuser": User =>
            "mapping | libpq's defaults | reload | The user of the agent's own sessions.";
        Local "postgresql.authentication.replication": User, "postgresql.replication": User =>
            "mapping | the superuser | reload | The user with which standbys copy and stream. | required.";
        Local "postgresql.authentication.rewind": User =>
            "mapping | the superuser | reload | The user of `pg_rewind`.";
        Local "postgresql.pg_rewind": User =>
            "mapping | | reload | The superuser, if no other is named. In a file with the older sections, this section \
             switches `pg_rewind` on, and `use_pg_rewind` is ignored.";
        Local "USER.username": Text ["<USER>_USERNAME"], "USER.password": Text ["<USER>_PASSWORD"] =>
            "text | | reload | The login. The users are created with a new cluster.";
        Local "USER.sslmode": Text ["<USER>_SSLMODE"], "USER.sslcert": Text ["<USER>_SSLCERT"],
        "USER.sslkey": Text ["<USER>_SSLKEY"], "USER.sslpassword": Text ["<USER>_SSLPASSWORD"],
        "USER.sslrootcert": Text ["<USER>_SSLROOTCERT"], "USER.sslcrl": Text ["<USER>_SSLCRL"],
        "USER.sslcrldir": Text ["<USER>_SSLCRLDIR"], "USER.sslnegotiation": Text ["<USER>_SSLNEGOTIATION"],
        "USER.gssencmode": Text ["<USER>_GSSENCMODE"], "USER.channel_binding": Text ["<USER>_CHANNEL_BINDING"] =>
            "text | libpq's defaults | reload | libpq's options of these names; see [TLS](../tls.md). The agent's own \
             sessions have no GSSAPI, so `gssencmode: require` is an error. | uses libpq for its own sessions too.";
        Both "postgresql.database": Text = "postgres" =>
            "text | | restart | The database of the agent's sessions.";
        Both "postgresql.use_unix_socket": Switch = "false", "postgresql.use_unix_socket_repl": Switch = "false" =>
            "boolean | | reload | Makes the agent reach its own server by a socket file: the first key for SQL, the \
             second for the replication protocol.";
        Both "postgresql.krbsrvname": Text =>
            "text | | reload | The name of the Kerberos service, for PostgreSQL's programs.";
    }

    "Parameters and access" {
        Both "postgresql.parameters": Mapping =>
            "mapping | | reload; some need a restart of PostgreSQL | The parameters of `postgresql.conf`. A value that \
             PostgreSQL refuses is left out with a warning. [Some \
             parameters](../configuration.md#parameters-that-all-members-share) can be set only in the dynamic \
             configuration.";
        Local "postgresql.default_parameters": Mapping =>
            "mapping | | reload; some need a restart of PostgreSQL | Parameters that `parameters` overrides, also in the \
             dynamic configuration. `hathi init` [keeps them](../configuration.md#memory-and-wal). | no such key.";
        Both "postgresql.parameters_primary": Mapping, "postgresql.parameters_replica": Mapping,
        "postgresql.parameters_standby_leader": Mapping =>
            "mapping | | reload; some need a restart of PostgreSQL | Parameters for one role, merged over \
             `parameters`. | no such key.";
        Both "postgresql.custom_conf": Text =>
            "path | | reload | A file that is included in place of `postgresql.base.conf`.";
        Both "postgresql.recovery_conf": Mapping =>
            "mapping | | reload | Recovery parameters of a standby, such as `restore_command`. If `parameters` has any \
             recovery parameter, this key is ignored as a whole.";
        Both "postgresql.pg_hba": List = "[]", "postgresql.pg_ident": List = "[]" =>
            "list of lines | | reload | The whole of `pg_hba.conf` and of `pg_ident.conf`. Without lines the agent \
             leaves the file alone.";
        Both "postgresql.pg_hosts": List = "[]" =>
            "list of lines | | reload | The same for `pg_hosts.conf` of PostgreSQL 19. The agent needs the host `*`.";
        Both "postgresql.pg_hba_members": List =>
            "list of lines | | reload | Lines that come first in `pg_hba.conf`, in every role. Each is written for \
             this machine and for each member, whose address replaces `{address}`. With it the agent writes the whole \
             file, as with `pg_hba`. | no such key.";
        Both "postgresql.pg_hba_primary": List, "postgresql.pg_hba_replica": List,
        "postgresql.pg_hba_standby_leader": List =>
            "list of lines | | reload | Replaces `pg_hba` in one role. | no such key.";
        Both "postgresql.pg_ident_primary": List, "postgresql.pg_ident_replica": List,
        "postgresql.pg_ident_standby_leader": List =>
            "list of lines | | reload | Replaces `pg_ident` in one role. | no such key.";
    }

    "Copy and rewind" {
        Both "postgresql.create_replica_methods": Options = "[basebackup]",
        "postgresql.create_replica_method": Options =>
            "list of names | | reload | The ways to make a standby, tried in this order. A name other than \
             `basebackup` selects the section `postgresql.NAME`, with `command`, and optionally `keep_data`, \
             `no_params` and `no_leader`; see [backups](../backups.md). The second key is an older alias.";
        Both "postgresql.basebackup": Options = "[]" =>
            "list or mapping of options | | reload | Options of `pg_basebackup`, as in `{max-rate: 50M}`.";
        Both "postgresql.replica_method_timeout": SECONDS = "0" =>
            "seconds | | reload | The time that a method may show no progress before the next one is tried; 0 means no \
             limit. | no such key.";
        Both "postgresql.delta_copy": Text = "auto" =>
            "`auto`, `off`, `required` | | reload | On PostgreSQL 17 and later, brings existing data up to date by the \
             pages that changed. `auto` does so where it is possible and quicker; `required` makes no full copy in its \
             place. | no such key.";
        Both "postgresql.delta_copy_audit_rate": COUNT = "500" =>
            "MB/s | | reload | The speed at which the delta copies of other members may read this member's disk for \
             their audit; 0 means no limit. | no such key.";
        Both "postgresql.use_pg_rewind": Flag = "false" =>
            "boolean | | reload | Uses `pg_rewind` to repair a member whose data have diverged. The commits that only \
             this member had are lost.";
        Both "postgresql.rewind": Options =>
            "list or mapping of options | | reload | Options of `pg_rewind`. | no such key.";
        Both "postgresql.remove_data_directory_on_rewind_failure": Flag =>
            "boolean | | reload | Copies a member again if `pg_rewind` failed, even if the old data have to go first. \
             Without the key the copy is made only beside them, and with `false` never. | makes no copy without the key.";
        Both "postgresql.remove_data_directory_on_diverged_timelines": Flag = "false" =>
            "boolean | | reload | Copies a member again if its data diverged and `pg_rewind` cannot be used.";
        Both "postgresql.reinitialize_without_wal": Flag = "true" =>
            "boolean | | reload | Copies a standby again, beside its old data, if it gets no WAL and nothing else \
             helps. | no such key.";
    }

    "Scripts" {
        Both "postgresql.callbacks.on_start": Text, "postgresql.callbacks.on_stop": Text,
        "postgresql.callbacks.on_restart": Text, "postgresql.callbacks.on_reload": Text,
        "postgresql.callbacks.on_role_change": Text =>
            "command | | reload | Runs in the background after the event, with three more arguments: the event, the \
             role and the name of the cluster.";
        Both "postgresql.callbacks": Mapping = "{}";
        Both "postgresql.callback_timeout": SECONDS = "0" =>
            "seconds | | reload | Makes callbacks wait for each other; one that runs longer than this is ended when \
             another one waits. With 0 a new callback ends the running one. | no such key.";
        Both "postgresql.pre_promote": Text =>
            "command | | reload | Runs after the member got the leader lock, before its promotion. If the command \
             fails, the member releases the lock.";
        Both "postgresql.before_stop": Text =>
            "command | | reload | Runs before a planned stop of PostgreSQL, which waits for it.";
        Both "postgresql.script_timeout": SECONDS = "0" =>
            "seconds | | reload | The time after which `pre_promote` and `before_stop` are ended; 0 means no limit. | \
             no such key.";
    }

    "The embedded store" {
        Local "raft.self_addr": Text ["RAFT_SELF_ADDR"] =>
            "`host:port` | none, required | restart | The address of this member, which is also its identity.";
        Local "raft.partner_addrs": List ["RAFT_PARTNER_ADDRS"] =>
            "list of `host:port` | | restart | The other members, spelled as in their `self_addr`. A new store starts \
             with exactly these members; to join an existing store, one current member is enough.";
        Local "raft.bind_addr": Text ["RAFT_BIND_ADDR"] =>
            "`host:port` | the value of `self_addr` | restart | The address to listen on.";
        Local "raft.data_dir": Text ["RAFT_DATA_DIR"] =>
            "path | the current directory | restart | The directory of the store's files.";
        Local "raft.password": Text ["RAFT_PASSWORD"] =>
            "text | | reload | The password that members and tools use to connect. A network address needs it, or a \
             certificate.";
        Local "raft.initial_cluster_state": Text = "new" =>
            "`new`, `existing` | | restart | With `existing`, a member without data waits for its store, and never \
             begins a new one. | no such key.";
        Local "raft.previous_password": Text =>
            "text | | reload | A second password that is accepted [while the password \
             changes](../change-passwords.md#change-the-password-of-the-embedded-store). | no such key.";
        Local "raft.cacert": Text ["<SECTION>_CACERT"], "raft.cert": Text ["<SECTION>_CERT"],
        "raft.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificate, and this member's certificate and key, as PEM. A certificate for \
             the host of any member is accepted, even without the password. The key may be in `cert`. | no such key.";
        Local "raft.append_entries_period": Text =>
            "seconds, with fractions | `2.2` | restart | The time between two heartbeats of the store's leader. | no \
             such key.";
        Local "raft.min_timeout": Text =>
            "seconds, with fractions | `3.5` | restart | The shortest time without a heartbeat before an election. A \
             value that does not fit the heartbeat is raised. | no such key.";
        Local "raft.max_timeout": Text =>
            "seconds, with fractions | `4.7` | restart | The longest such time. If it is more than a fifth of `ttl`, \
             it is shortened, together with the two times above. | no such key.";
        Local "raft.connection_timeout": Text =>
            "seconds, with fractions | `1.5` | restart | The time limit for a connection to another member. | no \
             such key.";
    }

    "etcd" {
        Local "etcd3.hosts": List ["<SECTION>_HOSTS"], "etcd3.host": Text ["<SECTION>_HOST"] =>
            "list of `host:port` | | restart | The servers.";
        Local "etcd3.port": Port = "2379" ["<SECTION>_PORT"] =>
            "port | | restart | The port of `hosts` without one. It replaces the port of `host`.";
        Local "etcd3.protocol": Text = "http" ["<SECTION>_PROTOCOL"] =>
            "`http`, `https` | | restart | `https` switches TLS on.";
        Local "etcd3.url": Text ["<SECTION>_URL"], "etcd3.proxy": Text ["<SECTION>_PROXY"] =>
            "URL | | restart | One server, in place of `hosts`; the URL may contain the login, which is not decoded. \
             `proxy` also sets `use_proxies`.";
        Local "etcd3.use_proxies": Switch = "false" ["<SECTION>_USE_PROXIES"] =>
            "boolean | | restart | Uses only the given addresses, and does not ask etcd for its members.";
        Local "etcd3.srv": Text ["<SECTION>_SRV"], "etcd3.discovery_srv": Text, "etcd3.srv_domain": Text =>
            "domain | | restart | Finds the servers by SRV records. The other two names are older aliases. | ignores \
             priority and weight.";
        Local "etcd3.srv_suffix": Text ["<SECTION>_SRV_SUFFIX"] =>
            "text | | restart | The suffix of the service's name in these records.";
        Local "etcd3.username": Login ["ETCD3_USERNAME"], "etcd3.password": Login ["ETCD3_PASSWORD"] =>
            "text | | reload | The login. | ignores the login beside a `url`.";
        Local "etcd3.cacert": Text ["<SECTION>_CACERT"], "etcd3.ca_cert": Text, "etcd3.cert": Text ["<SECTION>_CERT"],
        "etcd3.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificates, and the client's certificate and key. `ca_cert` is another \
             spelling of `cacert`.";
    }

    "etcd's v2 API" {
        Local "etcd.hosts": List ["<SECTION>_HOSTS"], "etcd.host": Text ["<SECTION>_HOST"] =>
            "list of `host:port` | | restart | The servers.";
        Local "etcd.port": Port = "2379" ["<SECTION>_PORT"] =>
            "port | | restart | The port of `hosts` without one. It replaces the port of `host`.";
        Local "etcd.protocol": Text = "http" ["<SECTION>_PROTOCOL"] =>
            "`http`, `https` | | restart | `https` switches TLS on.";
        Local "etcd.url": Text ["<SECTION>_URL"], "etcd.proxy": Text ["<SECTION>_PROXY"] =>
            "URL | | restart | One server, in place of `hosts`.";
        Local "etcd.use_proxies": Switch = "false" ["<SECTION>_USE_PROXIES"] =>
            "boolean | | restart | Uses only the given addresses.";
        Local "etcd.srv": Text ["<SECTION>_SRV"], "etcd.discovery_srv": Text, "etcd.srv_domain": Text =>
            "domain | | restart | Finds the servers by SRV records.";
        Local "etcd.srv_suffix": Text ["<SECTION>_SRV_SUFFIX"] =>
            "text | | restart | The suffix of the service's name in these records.";
        Local "etcd.username": Login ["ETCD_USERNAME"], "etcd.password": Login ["ETCD_PASSWORD"] =>
            "text | | reload | The login. The v2 API has users of its own. | these variables alone choose etcd.";
        Local "etcd.cacert": Text ["<SECTION>_CACERT"], "etcd.ca_cert": Text, "etcd.cert": Text ["<SECTION>_CERT"],
        "etcd.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificates, and the client's certificate and key.";
    }

    "Consul" {
        Local "consul.host": Text ["<SECTION>_HOST"], "consul.hosts": List ["<SECTION>_HOSTS"] =>
            "list of `host:port` | this machine | restart | The Consul agents. | one `host` only.";
        Local "consul.port": Port = "8500" ["<SECTION>_PORT"] =>
            "port | | restart | The port of `hosts` without one. It replaces the port of `host`.";
        Local "consul.scheme": Text = "http" ["CONSUL_SCHEME"] =>
            "`http`, `https` | | restart | `https` switches TLS on.";
        Local "consul.url": Text ["<SECTION>_URL"] =>
            "URL | | restart | One Consul agent, in place of `host` and `scheme`.";
        Local "consul.token": Text ["<SECTION>_TOKEN"] =>
            "text | | reload | The ACL token.";
        Local "consul.dc": Text ["<SECTION>_DC"] =>
            "text | | restart | The datacenter, if it is not that of the Consul agent.";
        Local "consul.consistency": Text = "default" ["<SECTION>_CONSISTENCY"] =>
            "`default`, `consistent`, `stale` | | restart | Consul's mode for reads. Reads that decide on the leader \
             are always `consistent`.";
        Local "consul.checks": List = "[]" ["<SECTION>_CHECKS"] =>
            "list of names | | restart | Health checks whose failure ends the session, and with it the leader lock.";
        Local "consul.verify": Flag = "true" ["<SECTION>_VERIFY"] =>
            "boolean | | restart | Checks the server's certificate. With `cacert` it is always checked.";
        Local "consul.cacert": Text ["<SECTION>_CACERT"], "consul.ca_cert": Text,
        "consul.cert": Text ["<SECTION>_CERT"], "consul.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificates, and the client's certificate and key. `ca_cert` is another \
             spelling of `cacert`.";
        Local "consul.register_service": Switch = "false" ["<SECTION>_REGISTER_SERVICE"] =>
            "boolean | | restart | Registers this member in Consul's catalogue, with its role as a tag.";
        Local "consul.service_tags": List = "[]" ["<SECTION>_SERVICE_TAGS"] =>
            "list | | restart | More tags of that service.";
        Local "consul.service_check_interval": Text = "5s" ["<SECTION>_SERVICE_CHECK_INTERVAL"] =>
            "time with a unit | | restart | The time between two of Consul's checks of the REST API.";
        Local "consul.service_check_tls_server_name": Text ["<SECTION>_SERVICE_CHECK_TLS_SERVER_NAME"] =>
            "text | | restart | The name that this check expects in the certificate.";
    }

    "ZooKeeper" {
        Local "zookeeper.hosts": List ["<SECTION>_HOSTS"] =>
            "list of `host:port` | none, required | restart | The servers. | accepts a path after the last server; put \
             that path before `namespace` instead.";
        Local "zookeeper.use_ssl": Switch = "false" ["<SECTION>_USE_SSL"] =>
            "boolean | | restart | Switches TLS on. | `PATRONI_ZOOKEEPER_USE_SSL=false` switches it on, too.";
        Local "zookeeper.verify": Switch = "true" ["<SECTION>_VERIFY"] =>
            "boolean | | restart | Checks the server's certificate, but not the name in it.";
        Local "zookeeper.cacert": Text ["<SECTION>_CACERT"], "zookeeper.cert": Text ["<SECTION>_CERT"],
        "zookeeper.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificates, and the client's certificate and key.";
        Local "zookeeper.key_password": Text ["<SECTION>_KEY_PASSWORD"] =>
            "text | | reload | The password of the key.";
        Local "zookeeper.auth_data": Mapping = "{}" ["<SECTION>_AUTH_DATA"] =>
            "mapping | | reload | Credentials by scheme, as in `{digest: \"user:password\"}`. `sasl` is refused. | \
             supports `sasl`.";
        Local "zookeeper.set_acls": Mapping = "{}" ["<SECTION>_SET_ACLS"] =>
            "mapping | | restart | The rights of each principal on new znodes: a list of `CREATE`, `READ`, `WRITE`, \
             `DELETE`, `ADMIN`, `ALL`.";
    }

    "Kubernetes" {
        Local "kubernetes.labels": Mapping ["<SECTION>_LABELS"] =>
            "mapping | none, required | restart | The labels of the cluster's Pods and objects.";
        Local "kubernetes.namespace": Text = "default" ["<SECTION>_NAMESPACE"] =>
            "text | | restart | The namespace. The top-level `namespace` overrides it, if that is a valid name in \
             Kubernetes.";
        Local "kubernetes.scope_label": Text = "cluster-name" ["<SECTION>_SCOPE_LABEL"] =>
            "text | | restart | The label with the name of the cluster.";
        Local "kubernetes.role_label": Text = "role" ["<SECTION>_ROLE_LABEL"] =>
            "text | | restart | The label with the role of a Pod.";
        Local "kubernetes.leader_label_value": Text = "primary" ["<SECTION>_LEADER_LABEL_VALUE"] =>
            "text | | restart | Its value for the leader.";
        Local "kubernetes.follower_label_value": Text = "replica" ["<SECTION>_FOLLOWER_LABEL_VALUE"] =>
            "text | | restart | Its value for a standby.";
        Local "kubernetes.standby_leader_label_value": Text = "primary" ["<SECTION>_STANDBY_LEADER_LABEL_VALUE"] =>
            "text | | restart | Its value for the leader of a standby cluster.";
        Local "kubernetes.tmp_role_label": Text ["<SECTION>_TMP_ROLE_LABEL"] =>
            "text | | restart | A second label with the role, for the time in which Services move to other values.";
        Local "kubernetes.bootstrap_labels": Mapping = "{}" ["<SECTION>_BOOTSTRAP_LABELS"] =>
            "mapping | | restart | Labels of a Pod while it creates or copies its data.";
        Local "kubernetes.use_endpoints": Switch = "false" ["<SECTION>_USE_ENDPOINTS"] =>
            "boolean | | restart | Keeps the state in Endpoints instead of ConfigMaps.";
        Local "kubernetes.pod_ip": Text ["<SECTION>_POD_IP"] =>
            "IP address | | restart | The address that the leader writes into the Endpoints.";
        Local "kubernetes.ports": List = "[{port: 5432}]" ["<SECTION>_PORTS"] =>
            "list of `name`, `port`, `protocol` | | restart | The ports in the Endpoints; their names must be those of \
             the Service.";
        Local "kubernetes.bypass_api_service": Switch = "false" ["<SECTION>_BYPASS_API_SERVICE"] =>
            "boolean | | restart | Sends requests to the API servers themselves instead of their Service.";
        Local "kubernetes.retriable_http_codes": List = "[]"
            ["RETRIABLE_HTTP_CODES", "<SECTION>_RETRIABLE_HTTP_CODES"] =>
            "list of numbers | | restart | More HTTP statuses after which a request is repeated.";
        Local "kubernetes.cacert": Text ["<SECTION>_CACERT"] =>
            "path | that of the service account | reload | The CA certificates for the API servers.";
        Local "kubernetes.context": Text ["<SECTION>_CONTEXT"] =>
            "text | | restart | The context of the kubeconfig, for an agent outside of a Pod.";
    }

    "Redis" {
        Local "redis.hosts": List ["<SECTION>_HOSTS"], "redis.host": Text ["<SECTION>_HOST"] =>
            "list of `host:port` | | restart | All servers. This key or `sentinels` is required.";
        Local "redis.port": Port = "6379" ["<SECTION>_PORT"] =>
            "port | | restart | The port of hosts without one.";
        Local "redis.db": COUNT = "0" ["REDIS_DB"] =>
            "number | | restart | The database.";
        Local "redis.replicas": COUNT ["REDIS_REPLICAS"] =>
            "number | half of the hosts; 1 with Sentinel | restart | The replicas that must have a write before it \
             counts. The default is also the minimum.";
        Local "redis.username": Login ["REDIS_USERNAME"], "redis.password": Login ["REDIS_PASSWORD"] =>
            "text | | reload | The login.";
        Local "redis.use_ssl": Flag = "false" ["<SECTION>_USE_SSL"] =>
            "boolean | | restart | Switches TLS on.";
        Local "redis.cacert": Text ["<SECTION>_CACERT"], "redis.cert": Text ["<SECTION>_CERT"],
        "redis.key": Text ["<SECTION>_KEY"] =>
            "path | | reload | The CA certificates, and the client's certificate and key.";
        Local "redis.sentinels": List ["REDIS_SENTINELS"] =>
            "list of `host:port` | | restart | The Sentinels that name the writable server.";
        Local "redis.sentinel_master": Text = "mymaster" ["REDIS_SENTINEL_MASTER"] =>
            "text | | restart | The name of that server among the Sentinels.";
        Local "redis.sentinel_username": Login ["REDIS_SENTINEL_USERNAME"],
        "redis.sentinel_password": Login ["REDIS_SENTINEL_PASSWORD"] =>
            "text | | reload | The login at the Sentinels.";
    }

    "Not supported" {
        Local "exhibitor": Mapping, "zookeeper.exhibitor": Mapping =>
            "mapping | | refused | List the servers in `zookeeper.hosts` instead. | supported.";
        Local "redis.sentinel": Options =>
            "any | | refused | The key is `sentinels`.";
    }
}

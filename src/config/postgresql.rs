//! Reads the section `postgresql`: the keys of this node alone, and those that the cluster shares.

use super::options::{
    REWIND_FORBIDDEN, Tool, parameters, remove_forbidden, replica_method, tool_options,
};
use super::reader::Reader;
use super::settings::ReplicaMethods;
use super::{
    Address, Authentication, Credentials, Environment, Listen, Postgresql, PostgresqlLocal,
    RoleSettings, Secret, ServerRole,
};
use crate::DeltaCopyMode;
use std::path::PathBuf;

/// libpq's options a user may carry.
pub const LOGIN_OPTIONS: [&str; 10] = [
    "sslmode",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "gssencmode",
    "channel_binding",
    "sslnegotiation",
];

/// The options with a fixed set of values. libpq accepts no others, and then no login is possible.
const LOGIN_OPTION_VALUES: [(&str, &[&str]); 4] = [
    ("sslmode", &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
    ("gssencmode", &["disable", "prefer", "require"]),
    ("channel_binding", &["disable", "prefer", "require"]),
    ("sslnegotiation", &["postgres", "direct"]),
];

/// Reads the keys of this node alone. `None`: something required is missing, which was reported.
pub(super) fn local(section: &Reader<'_>, environment: &Environment) -> Option<PostgresqlLocal> {
    let listen = listen(&section.get("listen"));
    let data_dir = section.get("data_dir").required().map(PathBuf::from).map(absolute);
    let authentication = authentication(section);
    let connect = section.get("connect_address");
    let connect_address = if connect.is_given() {
        connect.address(Some(5432))
    } else {
        listen.as_ref().map(default_address)
    };
    let proxy_address = section.get("proxy_address").address(Some(5432));
    let (listen, data_dir) = (listen?, data_dir?);
    let home = environment.get("HOME").map(PathBuf::from);
    let home = home.filter(|home| home.is_absolute());
    Some(PostgresqlLocal {
        connect_address: connect_address?,
        proxy_address,
        config_dir: section.get("config_dir").file().map_or_else(|| data_dir.clone(), absolute),
        config_base_name: section.get("config_base_name").string(),
        bin_dir: section.get("bin_dir").file(),
        pgpass: section.get("pgpass").file().map(absolute).unwrap_or_else(|| match home {
            Some(home) => home.join("pgpass"),
            None => data_dir.with_extension("pgpass"),
        }),
        authentication,
        listen,
        data_dir,
    })
}

/// Reads `listen`. Unlike the REST API, PostgreSQL may listen on no address: `:5432` means sockets only, as in
/// Patroni.
fn listen(reader: &Reader<'_>) -> Option<Listen> {
    let listen = reader.listen(Some(5432))?;
    let text = reader.text().unwrap_or_default();
    let is_port_alone = text.trim().strip_prefix(':').is_some_and(|port| !port.contains(':'));
    Some(if is_port_alone { Listen { hosts: Vec::new(), ..listen } } else { listen })
}

/// Completes a path that is relative to the agent's working directory. PostgreSQL has another one, and reads
/// some of these paths, too.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// The default of `connect_address`: the first address in `listen`, or else the name of this machine.
fn default_address(listen: &Listen) -> Address {
    let first = listen.hosts.iter().find(|host| !matches!(host.as_str(), "*" | "0.0.0.0" | "::"));
    let host = first
        .cloned()
        .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
    Address { host, port: listen.port }
}

/// True if the file names its users in the older form, without `authentication`.
fn has_older_users(section: &Reader<'_>) -> bool {
    !section.get("authentication").is_present()
        && section.first(&["superuser", "replication", "pg_rewind"]).is_present()
}

/// `authentication`, or the older sections in its place. A user that is not there is libpq's default, or the
/// superuser: clusters whose agent logs in over the socket name none.
fn authentication(section: &Reader<'_>) -> Authentication {
    let users = section.get("authentication");
    let user =
        |name: &str| if has_older_users(section) { section.get(name) } else { users.get(name) };
    let rewind = users.get("rewind");
    let superuser = match user("superuser") {
        reader if reader.is_present() => reader,
        _ => section.get("pg_rewind"),
    };
    if !superuser.is_present() {
        users.get("superuser").warn(
            "is not defined: the agent logs in as the user it runs as, without a password, which \
             pg_hba has to allow (local all postgres peer, with use_unix_socket: true)",
        );
    }
    let replication = user("replication");
    if !replication.is_present() {
        users.get("replication").warn(
            "is not defined: standbys log in as the superuser; add it with username and password",
        );
    }
    Authentication {
        superuser: credentials(&superuser),
        replication: credentials(if replication.is_present() { &replication } else { &superuser }),
        rewind: credentials(if rewind.is_present() { &rewind } else { &superuser }),
    }
}

/// Reads the password of a database user. The role would get all of it, and the standbys only what the password file holds.
fn password(reader: &Reader<'_>) -> Option<Secret> {
    let password = reader.secret()?;
    if password.expose().contains(['\n', '\r', '\0']) {
        reader.fail(
            "contains a line break or a zero byte, which PostgreSQL's password file cannot hold; remove it \
             (`echo` and YAML's `|` add a line break)",
        );
    }
    Some(password)
}

fn credentials(reader: &Reader<'_>) -> Credentials {
    reader.map();
    let option = |name: &'static str| {
        let reader = reader.get(name);
        if let Some((_, words)) = LOGIN_OPTION_VALUES.iter().find(|(option, _)| *option == name)
            && let Some(text) = reader.text().filter(|text| !words.contains(&text.as_str()))
        {
            reader.fail(format!("is {text:?}, one of {} is expected", words.join(", ")));
        }
        if name == "gssencmode" && reader.text().as_deref() == Some("require") {
            // The operator asks for encryption, and would not get it.
            reader.fail("is require, but the agent's own connections cannot use GSSAPI; use prefer, with sslmode");
        }
        Some((name, reader.secret()?))
    };
    Credentials {
        username: reader.get("username").text(),
        password: password(&reader.get("password")),
        options: LOGIN_OPTIONS.into_iter().filter_map(option).collect(),
    }
}

/// Selects a key of `postgresql`: that of the file if the file has it, even as null, else the dynamic one.
pub(super) fn local_or_dynamic<'a>(
    local: &Reader<'a>,
    dynamic: &Reader<'a>,
    key: &str,
) -> Reader<'a> {
    let own = local.get(key);
    if local.has_key(key) { own } else { dynamic.get(key) }
}

/// Reads the keys that both documents may set.
pub(super) fn read_merged_section(dynamic: &Reader<'_>, local: &Reader<'_>) -> Postgresql {
    let pick = |key: &str| local_or_dynamic(local, dynamic, key);
    let (all, from_parameters) = super::parameters::merged(
        &local.get("default_parameters"),
        &dynamic.get("parameters"),
        &local.get("parameters"),
    );
    let mut recovery_conf = parameters(&pick("recovery_conf"));
    // Patroni replaces the whole section, and does not merge the two.
    if !from_parameters.is_empty() {
        if recovery_conf.keys().any(|name| !from_parameters.contains_key(name)) {
            pick("recovery_conf").warn(
                "is ignored, as in Patroni, because postgresql.parameters has recovery parameters; put them \
                 all into one of the two",
            );
        }
        recovery_conf = from_parameters;
    }
    let callbacks = pick("callbacks");
    if callbacks.raw().is_some_and(|value| !value.is_object()) && callbacks.is_given() {
        callbacks.refuse("is not a mapping; write on_start, on_stop … below it; ignored");
    }
    let methods = match pick("create_replica_methods") {
        reader if reader.is_given() => reader,
        _ => pick("create_replica_method"),
    };
    let of_role = |role: ServerRole| {
        let key = role.parameters_key();
        let (parameters, recovery_conf) =
            super::parameters::of_role(&dynamic.get(key), &local.get(key));
        let settings = RoleSettings {
            parameters,
            recovery_conf,
            pg_hba: pick(role.pg_hba_key()).lines(),
            pg_ident: pick(role.pg_ident_key()).lines(),
        };
        (settings != RoleSettings::default()).then_some((role, settings))
    };
    let bin_name = pick("bin_name").text_entries();
    let mut rewind = tool_options(&pick("rewind"), Tool::Basebackup);
    remove_forbidden(&pick("rewind"), &mut rewind, &REWIND_FORBIDDEN);
    // In the older form, the presence of the user alone decides whether to rewind.
    let on_rewind_failure = pick("remove_data_directory_on_rewind_failure");
    let removes_after_rewind = on_rewind_failure.flag();
    let use_pg_rewind = if has_older_users(local) {
        local.has_key("pg_rewind")
    } else {
        pick("use_pg_rewind").flag()
    };
    let delta_copy_modes = [
        ("auto", DeltaCopyMode::Auto),
        ("off", DeltaCopyMode::Off),
        ("required", DeltaCopyMode::Required),
    ];
    let events = ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"];
    let callback = |event: &str| Some((event.to_owned(), callbacks.get(event).callback()?));
    let (create_replica_methods, replica_methods) = replica_methods(&methods, &pick);
    Postgresql {
        parameters: all,
        recovery_conf,
        pg_hba: pick("pg_hba").lines(),
        pg_hba_members: pick("pg_hba_members").lines(),
        pg_ident: pick("pg_ident").lines(),
        pg_hosts: pick("pg_hosts").lines(),
        by_role: ServerRole::ALL.into_iter().filter_map(of_role).collect(),
        custom_conf: pick("custom_conf").text(),
        pg_ctl_timeout: pick("pg_ctl_timeout").count(),
        callback_timeout: pick("callback_timeout").count(),
        replica_method_timeout: pick("replica_method_timeout").count(),
        script_timeout: pick("script_timeout").count(),
        use_pg_rewind,
        remove_data_directory_on_rewind_failure: removes_after_rewind,
        may_copy_for_rewind: removes_after_rewind || !on_rewind_failure.is_present(),
        remove_data_directory_on_diverged_timelines: pick(
            "remove_data_directory_on_diverged_timelines",
        )
        .flag(),
        reinitialize_without_wal: pick("reinitialize_without_wal").flag(),
        delta_copy: pick("delta_copy").choice(&delta_copy_modes),
        delta_copy_audit_rate: pick("delta_copy_audit_rate").count(),
        use_unix_socket: pick("use_unix_socket").flag(),
        use_unix_socket_repl: pick("use_unix_socket_repl").flag(),
        krbsrvname: pick("krbsrvname").text(),
        database: pick("database").string(),
        bin_name: bin_name.collect(),
        create_replica_methods,
        replica_methods,
        remote_replica_methods: ReplicaMethods::default(),
        basebackup: tool_options(&pick("basebackup"), Tool::Basebackup),
        rewind_options: rewind,
        callbacks: events.into_iter().filter_map(callback).collect(),
        pre_promote: pick("pre_promote").command(),
        before_stop: pick("before_stop").command(),
    }
}

/// Reads the methods of a list of names; `basebackup` alone if there are none.
pub(super) fn replica_methods<'a>(
    names: &Reader<'_>,
    section_of: &dyn Fn(&str) -> Reader<'a>,
) -> ReplicaMethods {
    let mut names = names.names();
    if names.is_empty() {
        names.push("basebackup".to_owned());
    }
    let custom = names.iter().filter(|name| *name != "basebackup");
    let custom =
        custom.map(|name| (name.clone(), replica_method(name, &section_of(name)))).collect();
    (names, custom)
}

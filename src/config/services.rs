//! Reads `restapi`, `ctl`, `bootstrap`, `watchdog`, `guard`, `tags` and `log`.

use super::options::{INITDB_FORBIDDEN, Tool, custom_bootstrap, remove_forbidden, tool_options};
use super::reader::{Reader, defaults_of};
use super::{
    Address, BasicAuth, BootstrapMethod, BootstrapSection, Ctl, Guard, GuardMode, Listen,
    LogSection, LogType, RestConfig, ServerTokens, Tags, VerifyClient, WatchdogDriver,
    WatchdogMode, WatchdogSection,
};
use hathi_dcs::MemberName;
use hathi_model::entry::Entry;
use hathi_model::numbers::switch;
use serde_json::{Map, Value, json};
use std::time::Duration;
use tracing::Level;

pub(super) fn restapi(section: &Reader<'_>) -> Option<RestConfig> {
    let listen = section.get("listen").listen(None);
    let connect = section.get("connect_address");
    let port = listen.as_ref().map(|listen| listen.port);
    let connect_address = connect.is_given().then(|| connect.address(port));
    let listen = listen?;
    if section.get("keyfile").file().is_some() && section.get("certfile").file().is_none() {
        // The operator believes that the API has TLS.
        section
            .get("keyfile")
            .fail("has no effect without restapi.certfile; add that, or remove the key");
    }
    let connect_address = connect_address.unwrap_or_else(|| Some(first_address(&listen)))?;
    Some(with_addresses(section, listen, connect_address))
}

impl RestConfig {
    /// Returns the section with this address, and the defaults for everything else.
    pub fn on(listen: Listen) -> Self {
        let connect_address = first_address(&listen);
        defaults_of("restapi", |section| with_addresses(section, listen, connect_address))
    }
}

fn first_address(listen: &Listen) -> Address {
    Address { host: listen.hosts.first().cloned().unwrap_or_default(), port: listen.port }
}

/// Reads the keys other than the two addresses.
fn with_addresses(section: &Reader<'_>, listen: Listen, connect_address: Address) -> RestConfig {
    let seconds = |key: &str| Duration::from_secs(section.get(key).count().max(1).into());
    let headers = |key: &str| -> Vec<(String, String)> {
        let entries = section.get(key).entries();
        entries.iter().filter_map(|(name, value)| Some((name.clone(), value.text()?))).collect()
    };
    let tokens = [
        ("original", ServerTokens::Original),
        ("minimal", ServerTokens::Minimal),
        ("productonly", ServerTokens::ProductOnly),
    ];
    RestConfig {
        listen,
        connect_address,
        authentication: login(section),
        previous_password: section.get("authentication").get("previous_password").secret(),
        certfile: section.get("certfile").file(),
        keyfile: section.get("keyfile").file(),
        keyfile_password: section.get("keyfile_password").secret(),
        cafile: section.get("cafile").file(),
        ciphers: section.get("ciphers").text(),
        verify_client: verify_client(section),
        allowlist: section.get("allowlist").texts(),
        allowlist_include_members: section.get("allowlist_include_members").flag(),
        http_extra_headers: headers("http_extra_headers"),
        https_extra_headers: headers("https_extra_headers"),
        server_tokens: section.get("server_tokens").choice(&tokens),
        request_queue_size: section.get("request_queue_size").count(),
        handshake_timeout: seconds("handshake_timeout"),
        request_timeout: seconds("request_timeout"),
        max_connections: section.get("max_connections").count().max(16) as usize,
        certificate_check: Duration::from_secs(10),
        strict_config: section.get("strict_config").flag(),
        force_config: section.get("force_config").flag(),
        unix_socket: section.get("unix_socket").file(),
        floating_address: None,
    }
}

/// Reads the section `ctl`. What it lacks is taken from `restapi`, if there is one.
pub fn ctl(section: &Reader<'_>, restapi: Option<&RestConfig>) -> Ctl {
    let own = login(section);
    let cacert = section.get("cacert").file();
    let (insecure, certfile) = (section.get("insecure").boolean(), section.get("certfile").file());
    // Patroni's daemon does not read the key either.
    let uses_tls = restapi.is_some_and(|restapi| restapi.certfile.is_some());
    if insecure == Some(false) && certfile.is_none() && uses_tls {
        section.get("insecure").warn(
            "only concerns the command line; agents verify the certificates of other members if \
             ctl.certfile is set, and not otherwise",
        );
    }
    Ctl {
        authentication: own.or_else(|| restapi?.authentication.clone()),
        insecure: section.get("insecure").flag(),
        cacert: cacert.or_else(|| restapi?.cafile.clone()),
        certfile,
        keyfile: section.get("keyfile").file(),
        keyfile_password: section.get("keyfile_password").secret(),
    }
}

/// Reads the login of `restapi` or `ctl`: `authentication`, else Patroni's old spelling `auth`.
pub(super) fn login(section: &Reader<'_>) -> Option<BasicAuth> {
    let old_spelling = section.get("auth");
    basic_auth(&section.get("authentication")).or_else(|| {
        let text = old_spelling.text()?;
        let Some((username, password)) = text.split_once(':') else {
            old_spelling.fail("has no colon, user:password is expected");
            return None;
        };
        Some(BasicAuth { username: username.to_owned(), password: super::Secret::new(password) })
    })
}

/// Reads `verify_client`. A value that cannot take effect is an error, because the API would be open.
fn verify_client(section: &Reader<'_>) -> VerifyClient {
    let reader = section.get("verify_client");
    let Some(text) = reader.text().filter(|_| reader.is_given()) else { return VerifyClient::None };
    let mode = match text.to_lowercase().as_str() {
        "none" => return VerifyClient::None,
        "optional" => VerifyClient::Optional,
        "required" => VerifyClient::Required,
        _ => {
            reader.fail(format!("is {text:?}, one of none, optional, required is expected"));
            return VerifyClient::None;
        }
    };
    if section.get("certfile").file().is_none() {
        reader.fail(format!(
            "is {text}, but without restapi.certfile there is no TLS and no client is checked; add a certificate, \
             or remove the key"
        ));
    }
    mode
}

/// Reads a login. One of username and password alone is a problem, because it would protect
/// nothing. An empty value is accepted with a warning.
fn basic_auth(section: &Reader<'_>) -> Option<BasicAuth> {
    if !section.is_present() || section.map().is_empty() {
        return None;
    }
    let part = |key: &str| {
        let reader = section.get(key);
        if reader.raw() == Some(&json!("")) {
            reader.warn("is empty, and clients have to send it so; give it a value");
            return Some(String::new());
        }
        reader.required()
    };
    let (username, password) = (part("username"), part("password"));
    Some(BasicAuth { username: username?, password: super::Secret::new(password?) })
}

pub(super) fn bootstrap(section: &Reader<'_>) -> Option<BootstrapSection> {
    if !section.is_present() {
        return None;
    }
    section.map();
    if section.get("users").is_present() {
        section.get("users").warn(
            "is no longer understood (as in Patroni since 4.0): create users in post_bootstrap",
        );
    }
    let mut initdb = tool_options(&section.get("initdb"), Tool::Initdb);
    remove_forbidden(&section.get("initdb"), &mut initdb, &INITDB_FORBIDDEN);
    let method = match section.get("method").string().as_str() {
        "initdb" => BootstrapMethod::Initdb,
        "none" if !section.get("none").is_present() => BootstrapMethod::Never,
        name => match custom_bootstrap(name, &section.get(name)) {
            Some(custom) => BootstrapMethod::Custom(custom),
            None => BootstrapMethod::Initdb,
        },
    };
    let methods = section.map().into_iter().filter(|(_, value)| value.get("command").is_some());
    let methods = methods.filter_map(|(name, _)| match &method {
        // The issues of the bootstrap method are reported already.
        BootstrapMethod::Custom(custom) if custom.name == name => Some(custom.clone()),
        _ => custom_bootstrap(&name, &section.get(&name)),
    });
    let dcs = section.get("dcs").map();
    if let Err(why) = hathi_dcs::check_config(&dcs, None) {
        section.get("dcs").fail(why);
    }
    Some(BootstrapSection {
        dcs,
        methods: methods.collect(),
        method,
        initdb,
        post_bootstrap: section.first_given(&["post_bootstrap", "post_init"]).command(),
        pg_hba: section.get("pg_hba").lines(),
        permit_file: section.get("permit_file").file(),
    })
}

impl Default for WatchdogSection {
    fn default() -> Self {
        defaults_of("watchdog", watchdog)
    }
}

pub(super) fn watchdog(section: &Reader<'_>) -> WatchdogSection {
    use WatchdogMode::*;
    section.map();
    let modes = [
        ("off", Off),
        ("disable", Off),
        ("disabled", Off),
        ("automatic", Automatic),
        ("auto", Automatic),
        ("required", Required),
        ("require", Required),
    ];
    let drivers = [("default", WatchdogDriver::Linux), ("testing", WatchdogDriver::Testing)];
    let (mode, device) = (section.get("mode").if_unreadable("automatic"), section.get("device"));
    let margin = section.get("safety_margin").number().unwrap_or(0);
    WatchdogSection {
        // As in Patroni, a mode that is null or empty is off.
        mode: if section.has_key("mode") {
            mode.word(&modes).unwrap_or(Off)
        } else {
            mode.choice(&modes)
        },
        device: device
            .file()
            .or_else(|| device.default_as(|it| it.text().map(Into::into)))
            .unwrap_or_default(),
        safety_margin: i32::try_from(margin).unwrap_or(i32::MAX),
        driver: section.get("driver").choice(&drivers),
    }
}

pub(super) fn guard(section: &Reader<'_>) -> Guard {
    section.map();
    let modes =
        [("required", GuardMode::Required), ("on", GuardMode::Required), ("off", GuardMode::Off)];
    Guard { mode: section.get("mode").choice(&modes) }
}

/// Reads a boolean tag. A value that is no boolean counts as it does in Patroni.
fn boolean_tag(tags: &Reader<'_>, name: &str) -> Option<bool> {
    let tag = tags.get(name);
    if name == "nostream" {
        return tag.boolean();
    }
    let is_on = switch(tag.raw()?).unwrap_or_else(|| tag.switch());
    tag.note_reading(is_on);
    Some(is_on)
}

/// Reads a boolean and a priority that mean the same. If they contradict each other, the boolean
/// takes precedence.
fn flag_and_priority(tags: &Reader<'_>, no: &str, priority: &str) -> (bool, i64) {
    let (flag, number) = (boolean_tag(tags, no), tags.get(priority).number());
    if let (Some(flag), Some(number)) = (flag, number)
        && flag != (number <= 0)
    {
        tags.get(no).warn(format!("contradicts {priority}: {number}; {no}: {flag} is used"));
    }
    match (flag, number) {
        (Some(true), _) => (true, 0),
        (None, Some(number)) if number <= 0 => (true, 0),
        // Beside a boolean the priority only orders the members; the lowest comes last.
        (Some(false) | None, number) => (false, number.unwrap_or(1)),
    }
}

pub(super) fn tags(section: &Reader<'_>) -> Tags {
    let (nofailover, failover_priority) =
        flag_and_priority(section, "nofailover", "failover_priority");
    let (nosync, sync_priority) = flag_and_priority(section, "nosync", "sync_priority");
    let all = section.map();
    let mut published = Map::new();
    for (name, value) in &all {
        let parsed = match name.as_str() {
            "nofailover" | "nosync" | "clonefrom" | "noloadbalance" | "nostream" => {
                // An unset boolean leaves the decision to its priority.
                let flag = boolean_tag(section, name);
                let has_priority = match name.as_str() {
                    "nofailover" => all.contains_key("failover_priority"),
                    "nosync" => all.contains_key("sync_priority"),
                    _ => false,
                };
                flag.filter(|flag| *flag || has_priority).map(|flag| json!(flag))
            }
            // A priority of 0 is published too, because it excludes the member.
            _ => Some(value.clone()),
        };
        if let Some(value) = parsed {
            published.insert(name.clone(), value);
        }
    }
    Tags {
        nofailover,
        failover_priority,
        nosync,
        sync_priority,
        nostream: section.get("nostream").flag(),
        replicatefrom: section.get("replicatefrom").text().map(MemberName::new),
        published,
    }
}

const LOG_LEVELS: [(&str, Level); 8] = [
    ("NOTSET", Level::DEBUG),
    ("DEBUG", Level::DEBUG),
    ("INFO", Level::INFO),
    ("WARNING", Level::WARN),
    ("WARN", Level::WARN),
    ("ERROR", Level::ERROR),
    ("FATAL", Level::ERROR),
    ("CRITICAL", Level::ERROR),
];

/// Reads a list of names and one-pair mappings; a pair is a field and its name in the line.
fn log_fields(format: &Reader<'_>) -> Vec<(String, String)> {
    if matches!(format.raw(), Some(Value::String(_)) | None) {
        return Vec::new();
    }
    let mut fields = Vec::new();
    for item in format.items() {
        match item.raw() {
            Some(Value::Object(_)) => {
                let pairs = item.entries().into_iter();
                fields.extend(pairs.filter_map(|(name, to)| Some((name, to.text()?))));
            }
            _ => fields.extend(item.text().map(|name| (name.clone(), name))),
        }
    }
    fields
}

/// Reads a date format. An invalid one is reported and counts as absent.
fn dateformat(reader: &Reader<'_>) -> Option<String> {
    use chrono::format::{Item, StrftimeItems};
    let text = reader.text()?;
    if StrftimeItems::new(&text).any(|item| matches!(item, Item::Error)) {
        reader.refuse("is not a strftime format; the usual one is used");
        return None;
    }
    Some(text)
}

impl Default for LogSection {
    fn default() -> Self {
        defaults_of("log", log)
    }
}

/// Reads the section `log`.
pub fn log(section: &Reader<'_>) -> LogSection {
    section.map();
    let kinds = [("plain", LogType::Plain), ("json", LogType::Json)];
    let level = |reader: &Entry<'_>| match reader.raw().and_then(Value::as_u64) {
        // Python's numbers of the levels.
        Some(..=10) => Some(Level::DEBUG),
        Some(11..=20) => Some(Level::INFO),
        Some(21..=30) => Some(Level::WARN),
        Some(31..) => Some(Level::ERROR),
        None => reader.word(&LOG_LEVELS),
    };
    let loggers = section.get("loggers").entries();
    let loggers = loggers.into_iter().filter_map(|(name, at)| Some((name, level(&at)?))).collect();
    let mode = section.get("mode").number().and_then(|mode| u32::try_from(mode).ok());
    LogSection {
        kind: section.get("type").choice(&kinds),
        fields: log_fields(&section.get("format")),
        format: match section.get("format").raw() {
            Some(Value::String(format)) if !format.is_empty() => format.clone(),
            _ => "%(asctime)s %(levelname)s: %(message)s".to_owned(),
        },
        dateformat: dateformat(&section.get("dateformat")),
        level: section.get("level").value_as(level).unwrap_or(Level::INFO),
        dir: section.get("dir").file(),
        file_size: match section.get("file_size").number().unwrap_or(0) {
            // The file is never rotated.
            0 => u64::MAX,
            size => size.unsigned_abs(),
        },
        file_num: section.get("file_num").count(),
        mode: mode.map(|mode| mode & 0o777),
        loggers,
        static_fields: section.get("static_fields").map(),
        max_queue_size: section.get("max_queue_size").count() as usize,
        deduplicate_heartbeat_logs: section.get("deduplicate_heartbeat_logs").flag(),
    }
}

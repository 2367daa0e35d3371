//! Selects the DCS of this configuration, and reads its section.

mod kubernetes;
mod redis;
mod zookeeper;

use super::key_table::Key;
use super::reader::Reader;
use super::{
    Address, ConsulConsistency, ConsulSection, ConsulService, DcsSection, EtcdSection, EtcdSrv,
    RaftSection, Secret,
};
use hathi_dcs::UrlParts;
use serde_json::Value;
use std::path::PathBuf;

/// The advice for Exhibitor.
const EXHIBITOR_ADVICE: &str =
    "Exhibitor is not asked for servers; list them in section zookeeper, hosts: [host:2181]";

/// The sections that select a DCS. The first usable one in alphabetical order is used, as in Patroni: another choice
/// would begin a second cluster.
pub const DCS_SECTIONS: [&str; 8] =
    ["consul", "etcd", "etcd3", "exhibitor", "kubernetes", "raft", "redis", "zookeeper"];

/// The Cargo features of all stores. A program passes those that it was built with to [`load`](super::load()).
pub const ALL_STORES: &[&str] = &["consul", "etcd", "kubernetes", "raft", "redis", "zookeeper"];

/// Checks that this program has a backend for one of [`DCS_SECTIONS`]. The error is the advice for the operator.
fn check_backend(section: &str, compiled_stores: &[&str]) -> Result<(), String> {
    let feature = match section {
        "exhibitor" => return Err(EXHIBITOR_ADVICE.to_owned()),
        "etcd3" => "etcd",
        other => other,
    };
    if compiled_stores.contains(&feature) {
        return Ok(());
    }
    Err(format!("this hathi was built without it; build with: cargo build --features {feature}"))
}

/// Reads the prefix of the keys in the DCS: the top-level `namespace`, else that in the section of the store.
pub(super) fn namespace(root: &Reader<'_>, store: Option<&str>) -> String {
    given_namespace(root, store).unwrap_or_else(|| default_namespace().to_owned())
}

pub(super) fn default_namespace() -> &'static str {
    Key::at("namespace").and_then(|key| key.default).unwrap_or_default()
}

/// Returns the namespace that the configuration names, if it names one.
pub(super) fn given_namespace(root: &Reader<'_>, store: Option<&str>) -> Option<String> {
    // That of Kubernetes is no prefix, and Patroni has no Redis.
    let store = store.filter(|store| !["kubernetes", "redis"].contains(store));
    let inner = store.and_then(|store| root.get(store).get("namespace").text());
    root.get("namespace").text().or(inner)
}

/// Reads the selected section. `None`: there is no usable one, and the reason was reported.
pub(super) fn choose(root: &Reader<'_>, compiled_stores: &[&str]) -> Option<DcsSection> {
    let present: Vec<&str> =
        DCS_SECTIONS.into_iter().filter(|name| root.get(name).is_present()).collect();
    let Some(first) = present.first() else {
        root.fail(
            "no section for a store; add one: raft (the agents form it themselves), etcd3, \
             consul, zookeeper or kubernetes",
        );
        return None;
    };
    let usable = present.iter().find(|name| check_backend(name, compiled_stores).is_ok());
    let chosen = usable.unwrap_or(first);
    if let Err(advice) = check_backend(chosen, compiled_stores) {
        root.get(chosen).fail(advice);
        return None;
    }
    for other in present.iter().filter(|name| *name != chosen) {
        root.get(other).warn(format!("ignored, because section {chosen} is used for the store"));
    }
    let section = root.get(chosen);
    if !section.is_map() {
        return None;
    }
    let dcs = match *chosen {
        "consul" => consul(&section).map(DcsSection::Consul),
        "etcd" => etcd(&section).map(DcsSection::Etcd),
        "etcd3" => etcd(&section).map(DcsSection::Etcd3),
        "kubernetes" => kubernetes::kubernetes(&section, root).map(DcsSection::Kubernetes),
        "redis" => redis::redis(&section).map(DcsSection::Redis),
        "zookeeper" => zookeeper::zookeeper(&section).map(DcsSection::ZooKeeper),
        _ => raft(&section).map(DcsSection::Raft),
    }?;
    let switch = match &dcs {
        DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) if !etcd.https && etcd.srv.is_none() => {
            "protocol: https"
        }
        DcsSection::Consul(consul) if !consul.https => "scheme: https",
        DcsSection::Redis(redis) if redis.tls.is_none() => "use_ssl: true",
        DcsSection::ZooKeeper(zookeeper) if zookeeper.tls.is_none() => "use_ssl: true",
        _ => return Some(dcs),
    };
    // The operator believes that the connection is encrypted.
    for option in ["cacert", "ca_cert", "cert"].map(|name| section.get(name)) {
        if option.file().is_some() {
            option.fail(format!(
                "has no effect, because TLS is off; add {switch}, or remove the key"
            ));
        }
    }
    Some(dcs)
}

pub(super) fn raft(section: &Reader<'_>) -> Option<RaftSection> {
    section.get("self_addr").required();
    let self_addr = section.get("self_addr").address(None);
    let bind = section.get("bind_addr");
    let bind_addr = if bind.is_given() { bind.address(None) } else { self_addr.clone() };
    let partners = section.get("partner_addrs");
    let mut partner_addrs = addresses(&partners, None);
    let self_addr = self_addr?;
    partner_addrs.retain(|address| *address != self_addr);
    if !section.get("data_dir").is_present() {
        section.get("data_dir").warn("is not defined; the current directory is used");
    }
    let state = section.get("initial_cluster_state");
    let text = state.string();
    if !["new", "existing"].contains(&text.as_str()) {
        state.fail(format!("is {text:?}, new or existing is expected"));
    }
    let is_existing_store = text == "existing";
    if partner_addrs.len() == 1 && !is_existing_store {
        partners
            .warn("a store of two nodes stops when either one fails; add a third, or a witness");
    }
    let [cacert, cert, key] = ["cacert", "cert", "key"].map(|name| section.get(name).file());
    for (name, file) in [("cacert", &cacert), ("cert", &cert)] {
        if file.is_none() && [&cacert, &cert, &key].iter().any(|file| file.is_some()) {
            section.get(name).fail("is not defined; a certificate needs raft.cacert and raft.cert");
        }
    }
    let previous = section.get("previous_password");
    Some(RaftSection {
        is_existing_store,
        previous_password: previous
            .store_secret()
            .or_else(|| previous.is_present().then(|| Secret::new(""))),
        cacert,
        cert,
        key,
        bind_addr: bind_addr?,
        self_addr,
        partner_addrs,
        data_dir: section.get("data_dir").file().unwrap_or_else(|| PathBuf::from(".")),
        password: section
            .get("password")
            .store_secret()
            .filter(|secret| !secret.expose().is_empty()),
        min_timeout_ms: section.get("min_timeout").milliseconds(),
        max_timeout_ms: section.get("max_timeout").milliseconds(),
        connection_timeout_ms: section.get("connection_timeout").milliseconds(),
        append_entries_period_ms: section.get("append_entries_period").milliseconds(),
    })
}

/// Reads a list of `host:port`, and reports each item that is none.
fn addresses(listed: &Reader<'_>, default_port: Option<u16>) -> Vec<Address> {
    let mut parsed = Vec::new();
    for text in listed.texts() {
        match Address::parse(&text, default_port) {
            Some(address) => parsed.push(address),
            None => listed.fail(format!("{text:?} is no host:port")),
        }
    }
    parsed
}

/// Reads the authorities of etcd or Consul. `ca_cert` is the name that Patroni's libraries have for them.
fn cacert(section: &Reader<'_>) -> Option<PathBuf> {
    section.first_given(&["cacert", "ca_cert"]).file()
}

/// Reads `protocol` of etcd or `scheme` of Consul.
fn is_https(key: &Reader<'_>) -> bool {
    key.if_unreadable("https").choice(&[("http", false), ("https", true)])
}

fn default_port(section: &Reader<'_>) -> Option<u16> {
    section.get("port").default_as(|it| it.port())
}

/// Reads `hosts` or `host` of etcd or Consul. `port` is the default for `hosts`, and replaces the port of `host`.
fn servers(section: &Reader<'_>, https: &mut bool) -> Vec<Address> {
    let port = section.get("port").port();
    let replacement = port.filter(|_| !section.get("hosts").is_present());
    let listed = section.first(&["hosts", "host"]);
    let mut servers = Vec::new();
    for text in listed.texts() {
        // Some files have the scheme in the list.
        let (has_tls, rest) = split_scheme(&text);
        *https |= has_tls;
        match Address::parse(rest.trim_end_matches('/'), port.or(default_port(section))) {
            Some(Address { host, port }) => {
                servers.push(Address { host, port: replacement.unwrap_or(port) })
            }
            None => listed.fail(format!("{text:?} is no host:port")),
        }
    }
    servers
}

/// Splits a URL behind its scheme, which may be missing. The first result is true for `https`.
fn split_scheme(url: &str) -> (bool, &str) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    (scheme.eq_ignore_ascii_case("https"), rest)
}

/// Reads `consul`.
fn consul(section: &Reader<'_>) -> Option<ConsulSection> {
    let port = section.get("port").value_as(|it| it.port());
    let https = is_https(&section.get("scheme"));
    let levels = [
        ("default", ConsulConsistency::Default),
        ("consistent", ConsulConsistency::Consistent),
        ("stale", ConsulConsistency::Stale),
    ];
    let mut settings = ConsulSection {
        hosts: Vec::new(),
        https,
        token: section.get("token").store_secret(),
        dc: section.get("dc").text(),
        consistency: section.get("consistency").if_unreadable("consistent").choice(&levels),
        checks: section.get("checks").texts(),
        // Authorities that are named are used, whatever `verify` says.
        verify: section.get("verify").flag() || cacert(section).is_some(),
        cacert: cacert(section),
        cert: section.get("cert").file(),
        key: section.get("key").file(),
        service: section.get("register_service").flag().then(|| service(section)),
    };
    let url = section.get("url");
    let listed = section.first(&["hosts", "host"]);
    if let Some(text) = url.text() {
        let (https, rest) = split_scheme(&text);
        let authority = rest.split('/').next().unwrap_or_default();
        settings.https = https;
        match Address::parse(authority, default_port(section)) {
            Some(address) => settings.hosts.push(address),
            None => url.fail("is not a URL of the form http://host:8500"),
        }
    } else if listed.is_present() {
        settings.hosts = servers(section, &mut settings.https);
    } else {
        // The Consul agent on this machine, which usually exists.
        settings.hosts.extend(Address::parse("127.0.0.1", port));
    }
    (!settings.hosts.is_empty()).then_some(settings)
}

/// Reads the options of the entry in Consul's catalogue.
fn service(section: &Reader<'_>) -> ConsulService {
    let mut tags = section.get("service_tags").texts();
    tags.sort();
    tags.dedup();
    ConsulService {
        tags,
        check_interval: section.get("service_check_interval").string(),
        check_tls_server_name: section.get("service_check_tls_server_name").text(),
    }
}

/// Reads `etcd3` or `etcd`, which have the same keys.
fn etcd(section: &Reader<'_>) -> Option<EtcdSection> {
    let mut settings = EtcdSection {
        use_proxies: section.get("use_proxies").flag() || section.get("proxy").is_present(),
        username: section.get("username").text(),
        password: section.get("password").store_secret(),
        cacert: cacert(section),
        cert: section.get("cert").file(),
        key: section.get("key").file(),
        ..EtcdSection::default()
    };
    settings.https = is_https(&section.get("protocol"));
    let url = section.first(&["proxy", "url"]);
    let listed = section.first(&["hosts", "host"]);
    if url.is_present() {
        read_url(&url, default_port(section), &mut settings)?;
    } else if matches!(listed.raw(), Some(Value::Object(_))) {
        listed.fail("is a mapping, a list of host:port is expected");
        return None;
    } else {
        settings.hosts = servers(section, &mut settings.https);
    }
    // With a proxy only the proxy is used, whatever else is given.
    if !section.get("proxy").is_present() {
        settings.srv = etcd_srv(section)?;
    }
    if settings.hosts.is_empty() && settings.srv.is_none() {
        section.fail("none of host, hosts, srv, url, proxy is defined; add hosts: [host:2379]");
        return None;
    }
    Some(settings)
}

/// Reads the domain of the DNS records. As in Patroni, the older names of the key take precedence
/// over the newer one. `None`: the value is no domain, which was reported.
fn etcd_srv(section: &Reader<'_>) -> Option<Option<EtcdSrv>> {
    let (reader, suffix) =
        (section.first(&["srv_domain", "discovery_srv", "srv"]), section.get("srv_suffix"));
    if !reader.raw().is_some_and(|value| value != "") {
        if suffix.text().is_some() {
            suffix.warn("has no effect without srv");
        }
        return Some(None);
    }
    let domain = reader.text()?;
    if !is_dns_name(&domain) {
        reader.fail(format!("{domain:?} is not a domain, such as example.org"));
        return None;
    }
    let suffix_text = suffix.text();
    if let Some(text) = suffix_text.as_ref().filter(|text| text.contains('.') || !is_dns_name(text))
    {
        suffix.fail(format!("{text:?} cannot be part of a name; use letters, digits, - and _"));
        return None;
    }
    Some(Some(EtcdSrv { domain, suffix: suffix_text }))
}

/// True for a DNS name that is short enough to be prefixed with the name of the service.
fn is_dns_name(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let labels = text.strip_suffix('.').unwrap_or(text).split('.');
    let mut labels =
        labels.map(|label| (1..=63).contains(&label.len()) && label.bytes().all(plain));
    text.len() <= 200 && labels.all(|good| good)
}

/// Reads `scheme://user:password@host:port/`. The URL takes precedence over the other keys.
fn read_url(
    reader: &Reader<'_>,
    default_port: Option<u16>,
    settings: &mut EtcdSection,
) -> Option<()> {
    let text = reader.text()?;
    let UrlParts { scheme, login, hosts, .. } = UrlParts::with_raw_password(&text);
    let Some(address) = Address::parse(hosts, default_port) else {
        reader.fail("is not a URL of the form http://host:2379");
        return None;
    };
    settings.https = scheme.is_some_and(|it| it.eq_ignore_ascii_case("https"));
    settings.hosts.push(address);
    if let Some(login) = login {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        // Patroni does not decode `%40`, so the password that works has these three characters.
        settings.username = Some(user.to_owned());
        settings.password = Some(Secret::new(password));
    }
    Some(())
}

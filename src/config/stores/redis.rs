//! Reads the section `redis`, which Patroni does not have.

use crate::reader::Reader;
use crate::{RedisSection, RedisSentinels, RedisTlsSection};

const DEFAULT_SENTINEL_PORT: u16 = 26379;

pub(super) fn redis(section: &Reader<'_>) -> Option<RedisSection> {
    let port = section.get("port").value_as(|it| it.port());
    let sentinels = sentinels(section);
    let listed = section.first(&["hosts", "host"]);
    if !listed.is_present() && sentinels.is_none() {
        listed.fail("is not defined; add hosts: [host:6379], or sentinels: [host:26379]");
        return None;
    }
    if listed.is_present() && sentinels.is_some() {
        listed.warn("is not used: sentinels name the writable server");
    }
    let hosts = super::addresses(&listed, port);
    if section.get("sentinel").is_present() {
        section.get("sentinel").fail("is not an option; write sentinels: [host:26379]");
    }
    let tls = section.get("use_ssl").if_unreadable("true").flag().then(|| RedisTlsSection {
        cacert: section.get("cacert").file(),
        cert: section.get("cert").file(),
        key: section.get("key").file(),
    });
    let number = |name: &str| u32::try_from(section.get(name).number()?).ok();
    // Together with the writable server these are a majority.
    let least = match sentinels {
        // More are needed if Sentinel knows more than three servers.
        Some(_) => 1,
        None => u32::try_from(hosts.len() / 2).unwrap_or(0),
    };
    let replicas = number("replicas").unwrap_or(least);
    if replicas < least {
        let servers = match sentinels {
            Some(_) => "servers that Sentinel replaces".to_owned(),
            None => format!("{} servers", hosts.len()),
        };
        section.get("replicas").fail(format!(
            "is {replicas}; with {servers} at least {least} must have a write before it counts"
        ));
    }
    section.warn(
        "Redis may lose what it acknowledged, and after each start or promotion of a server no lock \
         is given away for a ttl; read docs/stores.md, and use another store if you can",
    );
    Some(RedisSection {
        hosts: (!hosts.is_empty() || sentinels.is_some()).then_some(hosts)?,
        tls,
        username: section.get("username").text(),
        password: section.get("password").store_secret(),
        db: number("db").unwrap_or(0),
        replicas,
        sentinels,
    })
}

/// Reads the Sentinels that name the writable server.
fn sentinels(section: &Reader<'_>) -> Option<RedisSentinels> {
    let listed = section.get("sentinels");
    let hosts = super::addresses(&listed, Some(DEFAULT_SENTINEL_PORT));
    let parsed = RedisSentinels {
        hosts,
        master: section.get("sentinel_master").string(),
        username: section.get("sentinel_username").text(),
        password: section.get("sentinel_password").store_secret(),
    };
    (!parsed.hosts.is_empty()).then_some(parsed)
}

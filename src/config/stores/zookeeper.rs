//! Reads the section `zookeeper`.

use crate::reader::Reader;
use crate::{Secret, ZooKeeperRight, ZooKeeperSection, ZooKeeperTlsSection};

const DEFAULT_PORT: u16 = 2181;

pub(super) fn zookeeper(section: &Reader<'_>) -> Option<ZooKeeperSection> {
    let (listed, exhibitor) = (section.get("hosts"), section.get("exhibitor"));
    if exhibitor.is_present() {
        if !listed.is_present() {
            exhibitor.fail(super::EXHIBITOR_ADVICE);
            return None;
        }
        exhibitor.warn("has no effect: the servers are those of zookeeper.hosts");
    }
    if !listed.is_present() {
        listed.fail("is not defined; add hosts: [host:2181]");
        return None;
    }
    let hosts = super::addresses(&listed, Some(DEFAULT_PORT));
    let auth_data = section.get("auth_data");
    if auth_data.get("sasl").is_present() {
        // The server would not know the scheme `sasl` and would close the connection. SASL itself is left out, because
        // DIGEST-MD5 is historic (RFC 6331), and Kerberos needs a C library.
        auth_data.get("sasl").fail(
            "SASL is not supported; use a digest (auth_data: {digest: \"user:password\"}) or a client's \
             certificate (use_ssl, cert, key)",
        );
        return None;
    }
    let auth = auth_data.text_entries().map(|(scheme, text)| (scheme, Secret::new(text)));
    Some(ZooKeeperSection {
        tls: section.get("use_ssl").flag().then(|| tls(section)),
        auth_data: auth.collect(),
        set_acls: acls(&section.get("set_acls")),
        hosts: (!hosts.is_empty()).then_some(hosts)?,
    })
}

fn tls(section: &Reader<'_>) -> ZooKeeperTlsSection {
    let verify = section.get("verify").flag();
    if !verify {
        section
            .get("verify")
            .warn("any server is trusted then: nothing in its certificate is checked");
    }
    ZooKeeperTlsSection {
        verify,
        cacert: section.get("cacert").file(),
        cert: section.get("cert").file(),
        key: section.get("key").file(),
        key_password: section.get("key_password").store_secret(),
    }
}

fn acls(listed: &Reader<'_>) -> Vec<(String, Vec<ZooKeeperRight>)> {
    use ZooKeeperRight as Right;
    let known = [
        ("CREATE", Right::Create),
        ("READ", Right::Read),
        ("WRITE", Right::Write),
        ("DELETE", Right::Delete),
        ("ADMIN", Right::Admin),
        ("ALL", Right::All),
    ];
    let each = listed.entries().into_iter().map(|(principal, rights)| {
        let mut given = Vec::new();
        for word in rights.texts() {
            match known.iter().find(|(name, _)| name.eq_ignore_ascii_case(&word)) {
                Some((_, right)) => given.push(*right),
                None => rights.fail(format!(
                    "{word:?} is not a permission; use CREATE, READ, WRITE, DELETE, ADMIN and ALL"
                )),
            }
        }
        (principal, given)
    });
    each.collect()
}

//! Reads the key `floating_address`.

use super::reader::Reader;
use super::{PostgresqlLocal, RestConfig};
use std::net::IpAddr;

/// Reads the address, and compares it with the node's other addresses as far as those could be read.
pub(super) fn read(
    key: &Reader<'_>,
    restapi: Option<&RestConfig>,
    postgresql: Option<&PostgresqlLocal>,
) -> Option<IpAddr> {
    let text = key.text()?;
    let Some(address) = text.parse::<IpAddr>().ok().filter(|it| can_float(*it)) else {
        key.fail(format!(
            "is {text:?}, a unicast IP address of the nodes' subnet is expected, without a port or a prefix length"
        ));
        return None;
    };
    let own = [restapi.map(|it| &it.connect_address), postgresql.map(|it| &it.connect_address)];
    if own.into_iter().flatten().any(|it| it.host.parse::<IpAddr>() == Ok(address)) {
        key.fail("is a connect_address of this node; choose an address that no machine has");
        return None;
    }
    // A standby cannot bind an address that it lacks, and PostgreSQL binds nothing at its promotion.
    let wildcard = if address.is_ipv4() { "0.0.0.0" } else { "::" };
    if let Some(listen) = postgresql.map(|it| &it.listen)
        && !listen.hosts.iter().any(|host| host == "*" || host == wildcard)
    {
        key.warn(format!(
            "PostgreSQL does not listen on it; set postgresql.listen to \"*:{}\", and restart PostgreSQL",
            listen.port
        ));
    }
    Some(address)
}

/// True if other machines can reach one interface at this address, and need no zone for that.
fn can_float(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => {
            address.is_unicast_link_local() || address.to_ipv4_mapped().is_some()
        }
    };
    !(is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use crate::tests::{load_text, with};
    use serde_json::json;

    #[test]
    fn a_floating_address_is_checked() {
        let (bad, unheard) = (Err("a unicast IP address"), Ok(Some("to \"*:5432\"")));
        for (address, listen, expected) in [
            ("10.0.0.9", "*:5432", Ok(None)),
            ("10.0.0.9", "0.0.0.0:5432", Ok(None)),
            ("fd00::9", "*:5432", Ok(None)),
            ("fd00::9", "[::]:5432", Ok(None)),
            ("fd00::9", "0.0.0.0:5432", unheard),
            ("10.0.0.9", "10.0.0.1:5432", unheard),
            ("10.0.0.9", "10.0.0.1,10.0.0.9:5432", unheard),
            ("10.0.0.1", "*:5432", Err("is a connect_address")),
            ("10.0.0.9/24", "*:5432", bad),
            ("db.example", "*:5432", bad),
            ("0.0.0.0", "*:5432", bad),
            ("127.0.0.9", "*:5432", bad),
            ("224.0.0.9", "*:5432", bad),
            ("255.255.255.255", "*:5432", bad),
            ("fe80::9", "*:5432", bad),
            ("::ffff:10.0.0.9", "*:5432", bad),
        ] {
            let file = with(json!({"floating_address": address, "postgresql": {"listen": listen}}));
            let loaded = load_text(&file.to_string());
            match expected {
                Ok(part) => {
                    let (local, warnings) = loaded.unwrap();
                    assert_eq!(local.floating_address, Some(address.parse().unwrap()));
                    assert_eq!(warnings.len(), usize::from(part.is_some()), "{warnings:?}");
                    for (warning, part) in warnings.iter().zip(part) {
                        assert!(warning.to_string().contains(part), "{warning}");
                    }
                }
                Err(part) => {
                    let line = loaded.unwrap_err().to_string();
                    assert!(line.contains("floating_address") && line.contains(part), "{line}");
                }
            }
        }
    }
}

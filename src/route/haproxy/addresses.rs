//! The addresses of members whose record has a host name. HAProxy shows the addresses of its servers.

use crate::cluster_status::Server;
use hathi_dcs::{Millis, boottime};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Time limit for one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an answer is used. The router waits for no name when the primary changes.
const VALID_MS: u64 = 30_000;

/// What the names meant when they were looked up last.
#[derive(Debug, Default)]
pub struct Addresses {
    by_host: BTreeMap<String, Vec<IpAddr>>,
    resolved_at: Option<Millis>,
}

impl Addresses {
    /// True if `host`, a name or an address, leads to `address`, as far as it is known.
    pub fn resolves_to(&self, host: &str, address: IpAddr) -> bool {
        match host.parse::<IpAddr>() {
            Ok(literal) => literal == address,
            Err(_) => self.by_host.get(host).is_some_and(|by_host| by_host.contains(&address)),
        }
    }

    /// Returns one address of `host`.
    pub fn first(&self, host: &str) -> Option<IpAddr> {
        let by_host = || self.by_host.get(host)?.first().copied();
        host.parse().ok().or_else(by_host)
    }

    /// Looks the names of these members up, if that was not done lately. Returns whether an answer is new.
    pub async fn refresh(&mut self, members: &[Server]) -> bool {
        let names: Vec<&String> = members
            .iter()
            .map(|member| &member.host)
            .filter(|host| host.parse::<IpAddr>().is_err())
            .collect();
        let is_new = names.iter().any(|name| !self.by_host.contains_key(*name));
        let is_expired = self.resolved_at.is_none_or(|at| boottime().since(at) >= VALID_MS);
        if names.is_empty() || !(is_new || is_expired) {
            return false;
        }
        let resolved =
            hathi_tasks::join_all(names.into_iter().map(|name| resolve_host(name))).await;
        self.resolved_at = Some(boottime());
        let before = self.by_host.clone();
        for (name, addresses) in resolved {
            // A name server that does not answer changes nothing.
            if !addresses.is_empty() || !self.by_host.contains_key(&name) {
                self.by_host.insert(name, addresses);
            }
        }
        self.by_host.retain(|name, _| members.iter().any(|member| member.host == *name));
        self.by_host != before
    }
}

async fn resolve_host(name: &str) -> (String, Vec<IpAddr>) {
    let resolved = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 0))).await;
    let mut addresses: Vec<IpAddr> = match resolved {
        Ok(Ok(resolved)) => resolved.map(|address| address.ip()).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    };
    addresses.sort_unstable();
    (name.to_owned(), addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::MemberName;

    fn member(host: &str) -> Server {
        Server { name: MemberName::from("a"), host: host.to_owned(), port: 5432, api_port: None }
    }

    #[tokio::test]
    async fn names_are_looked_up_once() {
        let mut addresses = Addresses::default();
        let local = "127.0.0.1".parse().unwrap();
        assert!(addresses.resolves_to("127.0.0.1", local));
        assert!(!addresses.resolves_to("localhost", local));
        let members = [member("localhost"), member("10.0.0.1"), member("nowhere.invalid")];
        assert!(addresses.refresh(&members).await);
        assert!(addresses.resolves_to("localhost", local));
        assert_eq!(addresses.first("nowhere.invalid"), None);
        assert_eq!(addresses.first("10.0.0.1"), "10.0.0.1".parse().ok());
        assert!(!addresses.refresh(&members).await);
    }
}

//! Remembers the addresses of the servers' names, for the time when no name server answers.
//!
//! The system resolves names at every connection, and all addresses are tried. But when another server has to
//! be used, the connection should not depend on a name server as well. For that case this cache keeps the
//! last known addresses, and renews them whenever the list of members is read.

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for a name server. An attempt to connect lasts a second or more.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

type ResolvedAddresses = std::io::Result<Vec<SocketAddr>>;

#[derive(Default)]
struct CachedName {
    addresses: Vec<SocketAddr>,
    /// Counts the uses of this entry, so that each address is used in turn.
    uses: usize,
}

pub(crate) struct DnsCache {
    entries: Mutex<HashMap<String, CachedName>>,
    lookup: fn(String) -> BoxFuture<'static, ResolvedAddresses>,
}

fn system_lookup(name: String) -> BoxFuture<'static, ResolvedAddresses> {
    async move { Ok(tokio::net::lookup_host(name).await?.collect()) }.boxed()
}

/// `host:port` of a URL, unless the host is an address already.
fn authority_to_resolve(url: &str) -> Option<&str> {
    let authority = hathi_dcs::UrlParts::of(url).hosts;
    let (host, port) = hathi_dcs::split_host_port(authority);
    (port.is_some() && host.parse::<IpAddr>().is_err()).then_some(authority)
}

impl DnsCache {
    pub fn new() -> Self {
        Self::with_lookup(system_lookup)
    }

    pub fn with_lookup(lookup: fn(String) -> BoxFuture<'static, ResolvedAddresses>) -> Self {
        Self { entries: Mutex::default(), lookup }
    }

    /// Resolves a name and keeps its addresses. False if the name has none now.
    async fn resolve_and_cache(&self, name: &str) -> bool {
        match timeout(QUERY_TIMEOUT, (self.lookup)(name.to_owned())).await {
            Ok(Ok(addresses)) if !addresses.is_empty() => {
                self.entries.lock().entry(name.to_owned()).or_default().addresses = addresses;
                true
            }
            Ok(_) | Err(_) => false,
        }
    }

    /// Returns the address to connect to instead of the name; `None` as long as names can be resolved.
    pub async fn cached_address(&self, url: &str) -> Option<SocketAddr> {
        let name = authority_to_resolve(url)?;
        if self.resolve_and_cache(name).await {
            return None;
        }
        let mut entries = self.entries.lock();
        let CachedName { addresses, uses } = entries.get_mut(name)?;
        let address = addresses.get(*uses % addresses.len().max(1)).copied()?;
        *uses += 1;
        tracing::warn!(
            "{name} cannot be resolved at the moment; using its last known address {address}"
        );
        Some(address)
    }

    /// Resolves the names in these URLs again, and forgets all other names.
    pub async fn renew(&self, urls: &[String]) {
        let names: Vec<&str> = urls.iter().filter_map(|url| authority_to_resolve(url)).collect();
        self.entries.lock().retain(|name, _| names.contains(&name.as_str()));
        hathi_tasks::join_all(names.iter().map(|name| self.resolve_and_cache(name))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    static DOWN: AtomicBool = AtomicBool::new(false);

    fn asked(name: String) -> BoxFuture<'static, ResolvedAddresses> {
        async move {
            if DOWN.load(Ordering::SeqCst) || name != "etcd.example:2379" {
                return Err(std::io::Error::other("no name server answers"));
            }
            Ok(vec![([10, 0, 0, 1], 2379).into(), ([10, 0, 0, 2], 2379).into()])
        }
        .boxed()
    }

    /// The addresses of a name are kept for when no name server answers, and are used in turn.
    #[tokio::test]
    async fn a_name_is_remembered() {
        let names = DnsCache::with_lookup(asked);
        let url = "https://etcd.example:2379".to_owned();
        names.renew(&[url.clone(), "http://10.0.0.9:1".into(), "http://[::1]:2".into()]).await;
        assert_eq!(names.cached_address(&url).await, None, "the system resolves it");
        DOWN.store(true, Ordering::SeqCst);
        let detours = [
            names.cached_address(&url).await,
            names.cached_address(&url).await,
            names.cached_address(&url).await,
        ];
        let ips = detours.map(|address| address.expect("it led somewhere").ip().to_string());
        assert_eq!(ips, ["10.0.0.1", "10.0.0.2", "10.0.0.1"]);
        assert_eq!(names.cached_address("http://other.example:1").await, None, "never known");
        assert_eq!(names.cached_address("http://10.0.0.9:1").await, None, "no name");
        names.renew(&[]).await;
        assert_eq!(names.cached_address(&url).await, None, "no server of ours any more");
    }
}

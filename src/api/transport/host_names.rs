//! The addresses of the host names in the allowlist. Clients cause the lookups before they have shown a login, so their
//! number does not depend on the number of requests.

use hathi_dcs::{Millis, boottime};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;

/// Lifetime of a resolved name's addresses, in milliseconds.
const LIFETIME_MS: u64 = 60_000;
/// Time after a failed lookup in which there is no other one, in milliseconds.
const RETRY_MS: u64 = 1_000;
/// Time limit for resolving a name.
const RESOLVE_LIMIT: Duration = Duration::from_secs(1);
/// Time for which a request that reads waits for the first lookup of a name.
const FIRST_LOOKUP_LIMIT: Duration = Duration::from_millis(50);

/// Which addresses of a name a request needs.
#[derive(Clone, Copy, Debug)]
pub enum Addresses {
    /// It waits if they are looked up again.
    Current,
    /// Those of the last lookup are enough. A slow name server must not make a heartbeat late.
    LastKnown,
}

#[derive(Debug, Default)]
struct Name {
    /// `None` until the first lookup has ended.
    addresses: Option<Vec<IpAddr>>,
    /// The time from which a request starts a lookup; `None` while one runs.
    due: Option<Millis>,
}

/// The names that were needed so far.
#[derive(Debug, Default)]
pub struct HostNames(Mutex<BTreeMap<String, watch::Sender<Name>>>);

impl HostNames {
    /// Returns whether `host`, a name or an address, has this address.
    pub async fn has_address(&self, host: &str, address: IpAddr, needs: Addresses) -> bool {
        if let Ok(own) = host.parse::<IpAddr>() {
            return own.to_canonical() == address;
        }
        let mut name = self.look_up_if_due(host);
        let limit = match needs {
            Addresses::Current => RESOLVE_LIMIT,
            Addresses::LastKnown => FIRST_LOOKUP_LIMIT,
        };
        let is_ready = |name: &Name| match needs {
            Addresses::Current => name.due.is_some(),
            Addresses::LastKnown => name.addresses.is_some(),
        };
        let _ = tokio::time::timeout(limit, async { name.wait_for(is_ready).await.is_ok() }).await;
        name.borrow().addresses.as_ref().is_some_and(|all| all.contains(&address))
    }

    fn look_up_if_due(&self, host: &str) -> watch::Receiver<Name> {
        let (mut names, now) = (self.0.lock(), boottime());
        let new = || watch::Sender::new(Name { addresses: None, due: Some(now) });
        let name = names.entry(host.to_owned()).or_insert_with(new);
        if name.send_if_modified(|name| name.due.take_if(|due| *due <= now).is_some()) {
            hathi_tasks::spawn(look_up(host.to_owned(), name.clone()));
        }
        name.subscribe()
    }
}

async fn look_up(host: String, name: watch::Sender<Name>) {
    let lookup = tokio::net::lookup_host((host.as_str(), 0));
    let found: Option<Vec<IpAddr>> = match tokio::time::timeout(RESOLVE_LIMIT, lookup).await {
        Ok(Ok(all)) => Some(all.map(|address| address.ip().to_canonical()).collect()),
        Ok(Err(why)) => {
            tracing::warn!(host, %why, "allow-list: the name cannot be resolved");
            None
        }
        Err(_) => None,
    };
    name.send_modify(|name| {
        name.due = Some(boottime().plus(if found.is_some() { LIFETIME_MS } else { RETRY_MS }));
        // The addresses of the last successful lookup are better than none.
        name.addresses = Some(found.or(name.addresses.take()).unwrap_or_default());
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// The runtime has one thread, so a lookup runs only while this test waits.
    #[tokio::test]
    async fn requests_share_a_lookup_and_readers_do_not_wait_for_it() {
        let (names, old) = (HostNames::default(), IpAddr::from([192, 0, 2, 1]));
        let expired = Name { addresses: Some(vec![old]), due: Some(boottime()) };
        names.0.lock().insert("localhost".to_owned(), watch::Sender::new(expired));
        for _ in 0..100 {
            let answer = names.has_address("localhost", old, Addresses::LastKnown);
            assert_eq!(tokio::task::unconstrained(answer).now_or_never(), Some(true));
        }
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 1);
        assert!(!names.has_address("localhost", old, Addresses::Current).await);
    }
}

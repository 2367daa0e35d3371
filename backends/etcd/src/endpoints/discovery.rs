//! Decides which list of servers to begin with, and when to begin again.
//!
//! Without `srv` the list comes from the configuration. With `srv`, DNS is asked at the first use. DNS is
//! asked again after as many servers were given up as it had named, if none answered in between. The known
//! servers stay in use until DNS names others, so that a DNS outage does not become an outage of the store.

use crate::endpoints::{Endpoint, Endpoints};
use crate::srv;
use hathi_dcs::Deadline;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for DNS, after which a call uses the servers that are known already.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// Least time for asking DNS. With less time left, DNS is not asked.
const MIN_DNS_TIME: Duration = Duration::from_millis(50);

impl Endpoints {
    /// Asks DNS for the servers if that is due. `by` is the deadline of the calling request.
    ///
    /// # Errors
    /// One line with the reason why DNS named no server. Servers that were known before stay known.
    pub async fn resolve_servers_if_due(&self, by: Deadline) -> Result<(), String> {
        let Some(records) = &self.config.srv else { return Ok(()) };
        let Some(known) = self.server_count_if_dns_is_due() else { return Ok(()) };
        let left = by.left();
        let share = match (known, self.config.hosts.is_empty()) {
            (1.., _) => (left / 3).min(DNS_TIMEOUT),
            (0, false) => left / 2,
            (0, true) => left,
        };
        if share < MIN_DNS_TIME {
            return if known == 0 { Err(self.last_dns_error("no time to ask")) } else { Ok(()) };
        }
        let share = Deadline::in_ms(u64::try_from(share.as_millis()).unwrap_or(u64::MAX));
        let Ok(_dns_lock) = timeout(share.left(), self.dns_lock.lock()).await else {
            return Err(self.last_dns_error("no answer yet"));
        };
        if self.server_count_if_dns_is_due().is_none() {
            // Another call has found the servers meanwhile.
            return Ok(());
        }
        // Credentials that cannot be read are reported by the connections that need them.
        let credentials = self.credentials.get();
        let config = credentials.as_ref().map_or(&self.config, |current| &current.config);
        let resolved = srv::find(config, records, share).await;
        // Whatever the result: DNS is asked again only after as many servers were given up again.
        {
            let mut state = self.state.lock();
            state.failures_in_a_row = 0;
            state.dns_error = resolved.as_ref().err().cloned();
        }
        match resolved {
            Ok(urls) => {
                self.adopt_dns_servers(urls);
                Ok(())
            }
            Err(why) if known == 0 && !self.config.hosts.is_empty() => {
                tracing::warn!("{why}; the configured hosts are asked");
                self.reset_list(self.config.urls(), self.spread);
                Ok(())
            }
            Err(why) => {
                let known =
                    self.state.lock().list.iter().map(|endpoint| endpoint.url.clone()).collect();
                self.replace_list(merged(known, self.config.urls()));
                Err(why)
            }
        }
    }

    /// The last error of DNS, for a call that does not ask DNS again.
    fn last_dns_error(&self, otherwise: &str) -> String {
        self.state.lock().dns_error.clone().unwrap_or_else(|| format!("DNS: {otherwise}"))
    }

    /// Returns to the configured list after no server answered. With `srv`, DNS replaces this.
    pub fn reset_to_configured(&self) {
        if self.config.srv.is_none() {
            self.replace_list(self.config.urls());
        }
    }

    /// Returns the number of known servers if DNS must be asked: as many servers were given up without an
    /// answer as the list began with. The other URLs in the list are mostly the same servers under their own
    /// names.
    fn server_count_if_dns_is_due(&self) -> Option<usize> {
        let state = self.state.lock();
        (state.failures_in_a_row >= state.base.len()).then_some(state.list.len())
    }

    /// Begins with the servers that DNS named, in the order of DNS. If DNS names the same servers as before,
    /// the current list stays, and the next endpoints in it are tried.
    fn adopt_dns_servers(&self, urls: Vec<String>) {
        let (before, after) = (self.state.lock().base.clone(), &urls);
        let same = before.len() == after.len() && after.iter().all(|url| before.contains(url));
        if !same {
            tracing::info!("etcd's servers, as DNS names them: {}", urls.join(", "));
            self.reset_list(urls, 0);
        }
    }

    fn reset_list(&self, urls: Vec<String>, first: usize) {
        let mut state = self.state.lock();
        let list = state.endpoints_for(urls.clone());
        let first = first.checked_rem(list.len()).unwrap_or(0);
        let current = state.list.get(state.current);
        let is_switch =
            !matches!((current, list.get(first)), (Some(a), Some(b)) if Arc::ptr_eq(a, b));
        state.base = urls;
        state.list = list;
        state.current = first;
        state.discovered = None;
        drop(state);
        if is_switch {
            self.server_switched.send_modify(|count| *count += 1);
        }
    }
}

impl crate::endpoints::EndpointsState {
    /// The endpoints of these URLs. Known endpoints keep their connections.
    pub(super) fn endpoints_for(&self, urls: Vec<String>) -> Vec<Arc<Endpoint>> {
        let each = urls.into_iter().map(|url| {
            let known = self.list.iter().find(|endpoint| endpoint.url == url).cloned();
            known.unwrap_or_else(|| Endpoint::new(url))
        });
        each.collect()
    }
}

/// Joins both lists without duplicates.
pub(super) fn merged(mut urls: Vec<String>, others: Vec<String>) -> Vec<String> {
    for url in others {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

//! Finds the etcd servers that DNS names.
//!
//! ```text
//!  SRV records of six names, asked at once ── the first name with hosts ── hosts in order ── URLs
//!        │ names.rs, resolver.rs                └── peer ports: GET /members ── URLs   peers.rs
//! ```
//! This module remembers nothing, and only decides which answer counts. [`crate::endpoints`] decides when to
//! ask DNS, and what to do while DNS does not answer.

mod names;
mod peers;
mod resolver;

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use hathi_dcs::Deadline;
use hathi_dcs::sections::{EtcdSection, EtcdSrv};
use names::SERVICES;
pub(crate) use peers::usable;
use resolver::{DnsRefusal, NameServers};

/// The most servers that are taken from one answer. No real etcd cluster has more.
const MAX_SERVERS: usize = 64;

/// Returns URLs in the order in which they should be tried, without duplicates, at least one.
///
/// # Errors
/// One line: which name servers were asked for which names, and the answer of each.
pub(crate) async fn find(
    config: &EtcdSection,
    srv: &EtcdSrv,
    by: Deadline,
) -> Result<Vec<String>, String> {
    let domain = srv.domain.as_str();
    let suffix = srv.suffix.as_deref().filter(|suffix| !suffix.is_empty());
    let no_servers = |why: String| format!("DNS names no etcd below {domain}: {why}");
    // The rest of the time is for the members' own ports.
    let servers = NameServers::new(&config.name_servers, by.left() * 2 / 3).map_err(no_servers)?;
    let mut answers: FuturesOrdered<_> = SERVICES
        .iter()
        .map(|service| {
            let label = service.labelled(suffix);
            let query = servers.query(format!("{label}._tcp.{domain}"));
            async move { (service, label, query.await) }
        })
        .collect();
    let mut attempts = DnsAttempts::default();
    while let Some((service, label, answer)) = answers.next().await {
        let records = match answer {
            Ok(records) => records,
            Err(refusals) => {
                attempts.refused(&label, refusals);
                continue;
            }
        };
        let mut records = names::in_order(records, names::random);
        records.truncate(MAX_SERVERS);
        let base_urls =
            records.iter().map(|record| format!("{}://{}", service.scheme(), record.authority()));
        let base_urls: Vec<String> = base_urls.collect();
        if base_urls.is_empty() {
            attempts.others.push(format!("{label} names no host"));
        } else if !service.peers {
            return Ok(deduplicate(base_urls));
        } else {
            match peers::client_urls(config, &base_urls, by).await {
                Ok(urls) => return Ok(deduplicate(urls)),
                Err(why) => attempts.others.push(format!("{label} leads to {why}")),
            }
        }
    }
    Err(no_servers(attempts.line()))
}

fn deduplicate(urls: Vec<String>) -> Vec<String> {
    let mut unique: Vec<String> = Vec::with_capacity(urls.len());
    for url in urls {
        if !unique.contains(&url) && unique.len() < MAX_SERVERS {
            unique.push(url);
        }
    }
    unique
}

/// The errors so far, with the names they apply to. Mostly all six names get the same error.
#[derive(Default)]
struct DnsAttempts {
    refusals: Vec<(DnsRefusal, Vec<String>)>,
    others: Vec<String>,
}

impl DnsAttempts {
    fn refused(&mut self, label: &str, refusals: Vec<DnsRefusal>) {
        for refusal in refusals {
            match self.refusals.iter_mut().find(|(known, _)| *known == refusal) {
                Some((_, labels)) => labels.push(label.to_owned()),
                None => self.refusals.push((refusal, vec![label.to_owned()])),
            }
        }
    }

    fn line(&self) -> String {
        let refusals = self.refusals.iter().map(|(DnsRefusal { server, answer }, labels)| {
            format!("{server} says {answer} to {}", labels.join(", "))
        });
        refusals.chain(self.others.iter().cloned()).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lookups_are_one_line() {
        let mut attempts = DnsAttempts::default();
        let refusal = |server: &str, answer: &str| DnsRefusal {
            server: server.into(),
            answer: answer.into(),
        };
        attempts.refused("_etcd-client", vec![refusal("10.0.0.1", "NXDOMAIN")]);
        attempts
            .refused("_etcd", vec![refusal("10.0.0.1", "no answer"), refusal("::1", "REFUSED")]);
        attempts.refused("_etcd-ssl", vec![refusal("10.0.0.1", "NXDOMAIN")]);
        attempts.others.push("_etcd-server names no host".into());
        let expected = "10.0.0.1 says NXDOMAIN to _etcd-client, _etcd-ssl; 10.0.0.1 says no answer to \
                        _etcd; ::1 says REFUSED to _etcd; _etcd-server names no host";
        assert_eq!(attempts.line(), expected);
    }

    #[test]
    fn servers_are_unique_and_limited() {
        let urls = ["http://a:1", "http://b:1", "http://a:1"].map(str::to_owned).to_vec();
        assert_eq!(deduplicate(urls), ["http://a:1", "http://b:1"]);
        assert_eq!(deduplicate((0..1_000).map(|n| n.to_string()).collect()).len(), MAX_SERVERS);
    }
}

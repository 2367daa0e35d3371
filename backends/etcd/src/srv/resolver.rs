//! Sends one query to the name servers. Each name server has a resolver of its own, so that an error can name
//! the server that gave it. Each gets a share of the caller's time.

use super::names::Record;
use hickory_resolver::config::{
    NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts, ServerOrderingStrategy,
};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{TokioResolver, system_conf};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// Longest time to wait for one name server in one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of attempts before a name server counts as silent, because datagrams get lost.
const MAX_ATTEMPTS: u32 = 2;

pub(super) struct NameServers {
    resolvers: Vec<(String, TokioResolver)>,
    share: Duration,
}

/// Answer of a name server without records.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DnsRefusal {
    pub server: String,
    pub answer: String,
}

impl NameServers {
    /// Uses the given name servers, or those of /etc/resolv.conf as it is now if none are given. All attempts
    /// together take less than `within`.
    pub fn new(configured: &[SocketAddr], within: Duration) -> Result<Self, String> {
        let (config, mut options) = if configured.is_empty() {
            system_conf::read_system_conf().map_err(|why| format!("/etc/resolv.conf: {why}"))?
        } else {
            let all = configured.iter().map(|server| {
                let mut config = NameServerConfig::udp_and_tcp(server.ip());
                config
                    .connections
                    .iter_mut()
                    .for_each(|connection| connection.port = server.port());
                config
            });
            (ResolverConfig::from_name_servers(all.collect()), ResolverOpts::default())
        };
        let (domain, search, servers) = config.into_parts();
        let tries = MAX_ATTEMPTS.saturating_mul(u32::try_from(servers.len()).unwrap_or(u32::MAX));
        let share = (within / tries.max(1)).min(ATTEMPT_TIMEOUT);
        options.timeout = share;
        // `query` repeats the query, so that another server can be asked in between.
        options.attempts = 0;
        // DNS is only asked when earlier answers are useless.
        options.cache_size = 0;
        options.use_hosts_file = ResolveHosts::Never;
        options.server_ordering_strategy = ServerOrderingStrategy::UserProvidedOrder;
        let resolvers = servers.into_iter().map(|server| {
            let address = match server.connections.first().map_or(53, |connection| connection.port)
            {
                53 => server.ip.to_string(),
                port => SocketAddr::new(server.ip, port).to_string(),
            };
            let config = ResolverConfig::from_parts(domain.clone(), search.clone(), vec![server]);
            let provider = TokioRuntimeProvider::default();
            let resolver = TokioResolver::builder_with_config(config, provider)
                .with_options(options.clone())
                .build();
            resolver.map(|resolver| (address, resolver)).map_err(|why| why.to_string())
        });
        Ok(Self { resolvers: resolvers.collect::<Result<_, _>>()?, share })
    }

    /// Returns the records of this name. `Err`: the answer of the server that knows that there are none, or
    /// the errors of all servers.
    pub async fn query(&self, name: String) -> Result<Vec<Record>, Vec<DnsRefusal>> {
        let mut refusals: Vec<DnsRefusal> = Vec::new();
        for _ in 0..MAX_ATTEMPTS {
            for (server, resolver) in &self.resolvers {
                let answer = match timeout(self.share, resolver.srv_lookup(name.as_str())).await {
                    Ok(Ok(answer)) => {
                        let records = answer.answers().iter();
                        return Ok(records.filter_map(|one| usable(&one.data)).collect());
                    }
                    Ok(Err(error)) => answer_of(&error),
                    Err(_elapsed) => NameServerAnswer::Nothing("no answer".to_owned()),
                };
                let (is_final, answer) = match answer {
                    NameServerAnswer::NoSuch(text) => (true, text),
                    NameServerAnswer::Nothing(text) => (false, text),
                };
                let refusal = DnsRefusal { server: server.clone(), answer };
                if is_final {
                    return Err(vec![refusal]);
                }
                refusals.retain(|earlier| earlier.server != refusal.server);
                refusals.push(refusal);
            }
        }
        Err(refusals)
    }
}

fn usable(data: &RData) -> Option<Record> {
    let RData::SRV(srv) = data else { return None };
    Record::new(srv.priority, srv.weight, &srv.target.to_ascii(), srv.port)
}

enum NameServerAnswer {
    /// The record does not exist, so no other server needs to be asked.
    NoSuch(String),
    Nothing(String),
}

fn answer_of(error: &NetError) -> NameServerAnswer {
    match error {
        NetError::Dns(DnsError::NoRecordsFound(none)) => {
            NameServerAnswer::NoSuch(match u16::from(none.response_code) {
                3 => "NXDOMAIN".to_owned(),
                0 => "no records".to_owned(),
                _ => none.response_code.to_string(),
            })
        }
        NetError::Dns(DnsError::ResponseCode(code)) => NameServerAnswer::Nothing(code.to_string()),
        NetError::Timeout => NameServerAnswer::Nothing("no answer".to_owned()),
        // The library reports an unreadable answer only as "nothing usable".
        other => NameServerAnswer::Nothing(other.to_string()),
    }
}

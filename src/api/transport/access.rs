//! Access checks for requests that change something or take a limited place: browser, then address, then certificate,
//! then password.

use crate::STRANGERS;
use crate::snapshot::Snapshot;
use crate::transport::host_names::{Addresses, HostNames};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::stream::{FuturesUnordered, StreamExt};
use hathi_config::{RestConfig, VerifyClient};
use hathi_rest::traffic::{PAUSED_ENDPOINT, router_password};
use http::StatusCode;
use http::header::{AUTHORIZATION, HeaderMap, ORIGIN};
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// The client's end of a connection.
#[derive(Clone, Debug)]
pub struct RequestOrigin {
    /// IPv4 even if the socket reports `::ffff:a.b.c.d`. `None`: the request came through the unix socket, whose file
    /// permissions replace the checks of address and certificate.
    pub address: Option<IpAddr>,
    /// The client runs on this machine.
    pub is_local: bool,
    /// The subject of the client's certificate, if it presented one that the configured CA signed.
    pub certificate: Option<Arc<str>>,
}

/// Returns the client's address as the log names it.
pub fn client_address(peer: Option<&RequestOrigin>) -> String {
    match peer.map(|peer| peer.address) {
        Some(Some(address)) => address.to_string(),
        Some(None) => "the socket file".to_owned(),
        None => "an unknown address".to_owned(),
    }
}

/// Reason for refusing a request that changes something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessDenied {
    /// A web page made a browser send the request.
    CrossSite,
    Address,
    /// No access rule is configured, and the client is neither this machine nor a member.
    Stranger,
    Certificate,
    NoCredentials,
    WrongCredentials,
    /// The client has passed the checks, but with the password for routers.
    Router,
}

impl AccessDenied {
    pub fn status(self) -> StatusCode {
        match self {
            Self::CrossSite | Self::Address | Self::Stranger | Self::Certificate | Self::Router => {
                StatusCode::FORBIDDEN
            }
            Self::NoCredentials | Self::WrongCredentials => StatusCode::UNAUTHORIZED,
        }
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::CrossSite => "requests of other web pages are not accepted",
            Self::Address => "Access is denied",
            Self::Stranger => {
                "only the machines of the members have access; set restapi.authentication or restapi.allowlist on the members"
            }
            Self::Certificate => "client certificate required",
            Self::NoCredentials => "no auth header received",
            Self::WrongCredentials => "not authenticated",
            Self::Router => "this password is only for routers",
        }
    }

    /// Takes the refusal of a router back, for a request that routers send.
    ///
    /// # Errors
    /// Each other refusal.
    pub fn unless_router(self) -> Result<(), Self> {
        if self == Self::Router { Ok(()) } else { Err(self) }
    }

    pub fn asks_for_credentials(self) -> bool {
        match self {
            Self::NoCredentials | Self::WrongCredentials => true,
            Self::CrossSite | Self::Address | Self::Stranger | Self::Certificate | Self::Router => {
                false
            }
        }
    }
}

/// The access rules of one configuration.
#[derive(Debug)]
pub struct Access {
    /// The base64 texts of which one must follow `Basic `, each with its outcome; empty: no login is needed.
    expected_credentials: Vec<(String, Result<(), AccessDenied>)>,
    username: Option<String>,
    networks: Vec<IpNet>,
    names: Vec<String>,
    include_members: bool,
    /// No rule is configured.
    is_default: bool,
    needs_certificate: bool,
    resolved: HostNames,
}

impl Access {
    pub fn new(config: &RestConfig) -> Self {
        let expected_credentials = config.authentication.iter().flat_map(|login| {
            let passwords = std::iter::once(&login.password).chain(&config.previous_password);
            let encode = |password: &str| STANDARD.encode(format!("{}:{password}", login.username));
            passwords.flat_map(move |it| {
                [
                    (encode(it.expose()), Ok(())),
                    (encode(&router_password(it.expose())), Err(AccessDenied::Router)),
                ]
            })
        });
        let expected_credentials = expected_credentials.collect();
        let (mut networks, mut names) = (Vec::new(), Vec::new());
        for entry in &config.allowlist {
            match parse_network(entry) {
                Some(network) => networks.push(network),
                None => names.push(entry.clone()),
            }
        }
        let checks_certificates = match config.verify_client {
            VerifyClient::None => false,
            VerifyClient::Optional | VerifyClient::Required => true,
        };
        Self {
            expected_credentials,
            username: config.authentication.as_ref().map(|login| login.username.clone()),
            networks,
            names,
            include_members: config.allowlist_include_members || config.has_default_access(),
            is_default: config.has_default_access(),
            needs_certificate: config.certfile.is_some() && checks_certificates,
            resolved: HostNames::default(),
        }
    }

    /// Describes a client that has passed the checks: its address, and what it has proved.
    pub fn describe_client(&self, peer: Option<&RequestOrigin>) -> String {
        let login =
            self.username.as_ref().map_or("no login".to_owned(), |name| format!("user {name}"));
        let subject = peer.and_then(|peer| peer.certificate.as_ref());
        let certificate =
            subject.map(|subject| format!(", certificate {subject}")).unwrap_or_default();
        format!("{} ({login}{certificate})", client_address(peer))
    }

    /// Runs all configured checks in order; the first that fails determines the answer. Logs a refusal.
    pub async fn check(
        &self,
        endpoint: &str,
        peer: Option<&RequestOrigin>,
        headers: &HeaderMap,
        snapshot: &Snapshot,
    ) -> Result<(), AccessDenied> {
        let mut result = self.run_checks(peer, headers, snapshot, Addresses::Current).await;
        if endpoint == PAUSED_ENDPOINT {
            result = result.or_else(AccessDenied::unless_router);
        }
        result.inspect_err(|denial| log_refusal(endpoint, peer, *denial))
    }

    /// As [`Self::check`], without a line in the log.
    pub async fn run_checks(
        &self,
        peer: Option<&RequestOrigin>,
        headers: &HeaderMap,
        snapshot: &Snapshot,
        needs: Addresses,
    ) -> Result<(), AccessDenied> {
        if is_cross_site(headers) {
            return Err(AccessDenied::CrossSite);
        }
        if !self.address_is_allowed(peer, snapshot, needs).await {
            return Err(if self.is_default {
                AccessDenied::Stranger
            } else {
                AccessDenied::Address
            });
        }
        if self.needs_certificate
            && !peer.is_some_and(|peer| peer.certificate.is_some() || peer.address.is_none())
        {
            return Err(AccessDenied::Certificate);
        }
        if self.expected_credentials.is_empty() {
            return Ok(());
        }
        let credentials = headers.get(AUTHORIZATION).ok_or(AccessDenied::NoCredentials)?;
        let credentials =
            credentials.as_bytes().strip_prefix(b"Basic ").ok_or(AccessDenied::WrongCredentials)?;
        let found = self
            .expected_credentials
            .iter()
            .find(|(it, _)| constant_time_eq(credentials, it.as_bytes()));
        found.map_or(Err(AccessDenied::WrongCredentials), |(_, outcome)| *outcome)
    }

    async fn address_is_allowed(
        &self,
        peer: Option<&RequestOrigin>,
        snapshot: &Snapshot,
        needs: Addresses,
    ) -> bool {
        let has_allowlist = !self.networks.is_empty() || !self.names.is_empty();
        if !has_allowlist && !self.include_members {
            return true;
        }
        let Some(&RequestOrigin { address, is_local, .. }) = peer else { return false };
        let Some(address) = address else { return true };
        if self.is_default && is_local || self.networks.iter().any(|it| it.contains(&address)) {
            return true;
        }
        let mut hosts: BTreeSet<String> = self.names.iter().cloned().collect();
        if self.include_members {
            let members = snapshot.known_members.0.values();
            hosts.extend(members.filter_map(|member| host_of(member.api_url.as_deref()?)));
            hosts.extend(snapshot.citus_api_urls.iter().map(String::as_str).filter_map(host_of));
        }
        if self.is_default {
            // A machine with several networks may send from the address of its PostgreSQL.
            let members = snapshot.known_members.0.values();
            hosts.extend(members.filter_map(|member| host_of(member.conn_url.as_deref()?)));
        }
        // The name of a dead member may resolve slowly, and must not make a failsafe request late.
        let lookups = hosts.iter().map(|host| self.resolved.has_address(host, address, needs));
        FuturesUnordered::from_iter(lookups).any(std::future::ready).await
    }
}

/// Logs a refusal. The line has no text that the client has chosen.
pub fn log_refusal(endpoint: &str, peer: Option<&RequestOrigin>, denial: AccessDenied) {
    let (client, why) = (client_address(peer), denial.text());
    tracing::warn!(target: STRANGERS, "REST API: /{endpoint} is refused to {client}: {why}");
}

/// True if a browser has sent the request for a page that is not provably ours. A browser has the address, the
/// login and the certificate of its user, whichever page asks. Programs send neither header.
fn is_cross_site(headers: &HeaderMap) -> bool {
    match headers.get("sec-fetch-site") {
        Some(site) => site != "same-origin" && site != "none",
        // Over plain HTTP browsers send only `Origin`. That it agrees with `Host` proves nothing, because the
        // owner of a page decides what its name resolves to.
        None => headers.contains_key(ORIGIN),
    }
}

/// Compares in a time that does not depend on where the texts differ.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    // `memcmp::eq` panics if the lengths differ, which those of digests do not.
    openssl::memcmp::eq(&Sha256::digest(a), &Sha256::digest(b))
}

/// Returns the host of a URL like `http://host:port/patroni`; an IPv6 address without its brackets.
fn host_of(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    let host = uri.host()?;
    Some(host.trim_start_matches('[').trim_end_matches(']').to_owned())
}

/// Parses an address or a network; host bits are allowed.
fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, bits)) => IpNet::new(address.trim().parse().ok()?, bits.parse().ok()?).ok(),
        None => text.trim().parse::<IpAddr>().ok().map(IpNet::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_contain_their_addresses() {
        for (network, address, inside) in [
            ("127.0.0.2", "127.0.0.2", true),
            ("127.0.0.2", "127.0.0.3", false),
            ("127.0.0.16/28", "127.0.0.17", true),
            ("127.0.0.17/28", "127.0.0.31", true),
            ("127.0.0.16/28", "127.0.0.40", false),
            ("0.0.0.0/0", "8.8.8.8", true),
            ("::1/128", "::1", true),
            ("fd00::/8", "fd12::9", true),
            ("fd00::/8", "fe12::9", false),
            ("0.0.0.0/0", "::1", false),
        ] {
            let network = parse_network(network).expect("a network");
            assert_eq!(
                network.contains(&address.parse::<IpAddr>().expect("an address")),
                inside,
                "{network:?}"
            );
        }
        for name in ["localhost", "10.0.0.0/33", "10.0.0.0/x", "::1/129", ""] {
            assert_eq!(parse_network(name), None, "{name}");
        }
    }

    #[tokio::test]
    async fn without_rules_only_this_machine_and_the_members_pass() {
        use crate::tests::{primary, rest_config, view};
        let member = r#"{"api_url": "http://10.0.0.2:8008/patroni", "conn_url": "postgres://[fd00::2]:5432/postgres"}"#;
        let cut_off = r#"{"c": "http://10.0.0.3:8008/patroni"}"#;
        let mut snapshot = primary();
        let view = view(&[("leader", "b"), ("members/b", member), ("failsafe", cut_off)]);
        snapshot.known_members = snapshot.known_members.updated(&view).into();
        snapshot.citus_api_urls = Arc::new(["http://10.0.1.1:8008/patroni".to_owned()].into());
        for (allowlist, address, is_local, expected) in [
            (None, "10.0.0.1", true, Ok(())),
            (None, "10.0.0.2", false, Ok(())),
            (None, "fd00::2", false, Ok(())),
            (None, "10.0.0.3", false, Ok(())),
            (None, "10.0.1.1", false, Ok(())),
            (None, "10.0.0.99", false, Err(AccessDenied::Stranger)),
            (Some("0.0.0.0/0"), "10.0.0.99", false, Ok(())),
            (Some("10.0.0.99"), "10.0.0.1", true, Err(AccessDenied::Address)),
        ] {
            let mut config = rest_config("0.0.0.0:8008");
            config.allowlist.extend(allowlist.map(str::to_owned));
            let peer = RequestOrigin { address: address.parse().ok(), is_local, certificate: None };
            let (access, headers) = (Access::new(&config), HeaderMap::new());
            let result = access.check("config", Some(&peer), &headers, &snapshot).await;
            assert_eq!(result, expected, "{address}");
        }
    }

    #[test]
    fn comparing_is_exact() {
        assert!(constant_time_eq(b"abc", b"abc"));
        for other in [&b"abd"[..], b"ab", b"abcd", b""] {
            assert!(!constant_time_eq(b"abc", other));
        }
    }
}

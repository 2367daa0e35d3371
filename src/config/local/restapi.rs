//! The section `restapi`, and the login that it shares with `ctl`.

use crate::reader::{Reader, defaults_of};
use crate::{Address, Listen, Secret};
use serde_json::json;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The section `restapi`.
#[derive(Clone, Debug, PartialEq)]
pub struct RestConfig {
    pub listen: Listen,
    /// `listen` unless given.
    pub connect_address: Address,
    pub authentication: Option<BasicAuth>,
    /// A second password of that user, which is accepted while the password changes.
    pub previous_password: Option<Secret>,
    /// The server's certificate. If it is set, the API accepts only TLS.
    pub certfile: Option<PathBuf>,
    /// `None`: `certfile` contains the key.
    pub keyfile: Option<PathBuf>,
    pub keyfile_password: Option<Secret>,
    pub cafile: Option<PathBuf>,
    /// An OpenSSL cipher list. The supported suites in it are offered for TLS 1.2.
    pub ciphers: Option<String>,
    pub verify_client: VerifyClient,
    /// The hosts, addresses and CIDR networks that may send unsafe requests; empty: no restriction.
    pub allowlist: Vec<String>,
    pub allowlist_include_members: bool,
    /// Headers for every response, in the order given.
    pub http_extra_headers: Vec<(String, String)>,
    /// Further headers for every response over TLS; they override `http_extra_headers`.
    pub https_extra_headers: Vec<(String, String)>,
    pub server_tokens: ServerTokens,
    /// The backlog of the listening socket; at least 1024 is used.
    pub request_queue_size: u32,
    /// The time limit of a TLS handshake.
    pub handshake_timeout: Duration,
    /// The time limit for the header, for the body, for progress of each write, and between two requests of one
    /// connection.
    pub request_timeout: Duration,
    /// The limit of open connections. Beyond it, the connection that was idle longest is closed.
    pub max_connections: usize,
    /// The interval at which the certificate's files are checked for changes. No key sets it.
    pub certificate_check: Duration,
    /// Refuse a dynamic configuration that contains unreadable entries.
    pub strict_config: bool,
    /// Store a change of the dynamic configuration even if no member can use it.
    pub force_config: bool,
    /// A Unix socket on which the API listens as well, for the local user that owns the file.
    pub unix_socket: Option<PathBuf>,
    /// The node's `floating_address`, whose router gets a socket of its own.
    pub floating_address: Option<IpAddr>,
}

/// The login for the REST API's unsafe requests, or for our own requests to other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    pub username: String,
    pub password: Secret,
}

/// The requests for which a client needs a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum VerifyClient {
    #[default]
    None,
    /// Unsafe requests.
    Optional,
    /// Every request.
    Required,
}

/// The content of the `Server` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ServerTokens {
    #[default]
    Original,
    Minimal,
    ProductOnly,
}

impl RestConfig {
    /// Returns the section with this address, and the defaults for everything else.
    pub fn on(listen: Listen) -> Self {
        let connect_address = first_address(&listen);
        defaults_of("restapi", |section| with_addresses(section, listen, connect_address))
    }
}

pub(crate) fn read(section: &Reader<'_>) -> Option<RestConfig> {
    let listen = section.get("listen").listen(None);
    let connect = section.get("connect_address");
    let port = listen.as_ref().map(|listen| listen.port);
    let connect_address = connect.is_given().then(|| connect.address(port));
    let listen = listen?;
    if section.get("keyfile").file().is_some() && section.get("certfile").file().is_none() {
        // The operator believes that the API has TLS.
        section
            .get("keyfile")
            .fail("has no effect without restapi.certfile; add that, or remove the key");
    }
    let connect_address = connect_address.unwrap_or_else(|| Some(first_address(&listen)))?;
    Some(with_addresses(section, listen, connect_address))
}

fn first_address(listen: &Listen) -> Address {
    Address { host: listen.hosts.first().cloned().unwrap_or_default(), port: listen.port }
}

/// Reads the keys other than the two addresses.
fn with_addresses(section: &Reader<'_>, listen: Listen, connect_address: Address) -> RestConfig {
    let seconds = |key: &str| Duration::from_secs(section.get(key).count().max(1).into());
    let tokens = [
        ("original", ServerTokens::Original),
        ("minimal", ServerTokens::Minimal),
        ("productonly", ServerTokens::ProductOnly),
    ];
    RestConfig {
        listen,
        connect_address,
        authentication: login(section),
        previous_password: section.get("authentication").get("previous_password").secret(),
        certfile: section.get("certfile").file(),
        keyfile: section.get("keyfile").file(),
        keyfile_password: section.get("keyfile_password").secret(),
        cafile: section.get("cafile").file(),
        ciphers: section.get("ciphers").text(),
        verify_client: verify_client(section),
        allowlist: section.get("allowlist").texts(),
        allowlist_include_members: section.get("allowlist_include_members").flag(),
        http_extra_headers: section.get("http_extra_headers").text_entries().collect(),
        https_extra_headers: section.get("https_extra_headers").text_entries().collect(),
        server_tokens: section.get("server_tokens").choice(&tokens),
        request_queue_size: section.get("request_queue_size").count(),
        handshake_timeout: seconds("handshake_timeout"),
        request_timeout: seconds("request_timeout"),
        max_connections: section.get("max_connections").count().max(16) as usize,
        certificate_check: Duration::from_secs(10),
        strict_config: section.get("strict_config").flag(),
        force_config: section.get("force_config").flag(),
        unix_socket: section.get("unix_socket").file(),
        floating_address: None,
    }
}

/// Reads `verify_client`. A value that cannot take effect is an error, because the API would be open.
fn verify_client(section: &Reader<'_>) -> VerifyClient {
    let reader = section.get("verify_client");
    let Some(text) = reader.text().filter(|_| reader.is_given()) else { return VerifyClient::None };
    let mode = match text.to_lowercase().as_str() {
        "none" => return VerifyClient::None,
        "optional" => VerifyClient::Optional,
        "required" => VerifyClient::Required,
        _ => {
            reader.fail(format!("is {text:?}, one of none, optional, required is expected"));
            return VerifyClient::None;
        }
    };
    if section.get("certfile").file().is_none() {
        reader.fail(format!(
            "is {text}, but without restapi.certfile there is no TLS and no client is checked; add a certificate, \
             or remove the key"
        ));
    }
    mode
}

/// Reads the login of `restapi` or `ctl`: `authentication`, else Patroni's old spelling `auth`.
pub(crate) fn login(section: &Reader<'_>) -> Option<BasicAuth> {
    let old_spelling = section.get("auth");
    basic_auth(&section.get("authentication")).or_else(|| {
        let text = old_spelling.text()?;
        let Some((username, password)) = text.split_once(':') else {
            old_spelling.fail("has no colon, user:password is expected");
            return None;
        };
        Some(BasicAuth { username: username.to_owned(), password: Secret::new(password) })
    })
}

/// Reads a login. One of username and password alone is a problem, because it would protect
/// nothing. An empty value is accepted with a warning.
fn basic_auth(section: &Reader<'_>) -> Option<BasicAuth> {
    if !section.is_present() || section.map().is_empty() {
        return None;
    }
    let part = |key: &str| {
        let reader = section.get(key);
        if reader.raw() == Some(&json!("")) {
            reader.warn("is empty, and clients have to send it so; give it a value");
            return Some(String::new());
        }
        reader.required()
    };
    let (username, password) = (part("username"), part("password"));
    Some(BasicAuth { username: username?, password: Secret::new(password?) })
}

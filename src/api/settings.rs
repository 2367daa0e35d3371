//! Settings of the REST server: plain values, already checked by the configuration.

use std::path::PathBuf;
use std::time::Duration;

/// Section `restapi` of the configuration. (section 11 of docs/spec/rest-api.md)
#[derive(Clone, Debug)]
pub struct RestConfig {
    /// `host:port`; several hosts with commas; IPv6 with or without brackets; `*` or nothing for
    /// every address. (REST-290)
    pub listen: String,
    pub credentials: Option<Credentials>,
    /// Empty: every address is allowed, unless `allowlist_include_members` is set.
    pub allowlist: Vec<String>,
    pub allowlist_include_members: bool,
    /// The certificate. If it is set, the API uses https. (REST-293)
    pub certfile: Option<PathBuf>,
    /// The key stands in `certfile` when this is not given.
    pub keyfile: Option<PathBuf>,
    pub keyfile_password: Option<String>,
    pub cafile: Option<PathBuf>,
    /// An OpenSSL cipher list. The supported suites in it are offered for TLS 1.2. (REST-492)
    pub ciphers: Option<String>,
    pub verify_client: VerifyClient,
    pub server_tokens: ServerTokens,
    pub http_extra_headers: Vec<(String, String)>,
    /// Added only with `certfile`; they override `http_extra_headers`. (REST-302)
    pub https_extra_headers: Vec<(String, String)>,
    /// Length of the kernel's queue for connections that are not accepted yet; at least 1024 is
    /// used. (REST-401)
    pub request_queue_size: u32,
    /// Time limit for the TLS handshake. (REST-363)
    pub handshake_timeout: Duration,
    /// Time limit for the header, for the body, for progress of each write, and between two requests of one
    /// connection. (REST-363)
    pub request_timeout: Duration,
    /// Limit of open connections. Beyond it, the connection that was idle longest is closed.
    /// (REST-451)
    pub max_connections: usize,
    /// A socket file that only its owner may open, besides `listen`. (REST-315)
    pub unix_socket: Option<PathBuf>,
    /// Interval at which the certificate's files are checked for changes. (REST-453)
    pub certificate_check: Duration,
}

impl RestConfig {
    /// Settings with this address, and defaults for everything else.
    pub fn on(listen: impl Into<String>) -> Self {
        Self {
            listen: listen.into(),
            credentials: None,
            allowlist: Vec::new(),
            allowlist_include_members: false,
            certfile: None,
            keyfile: None,
            keyfile_password: None,
            cafile: None,
            ciphers: None,
            verify_client: VerifyClient::None,
            server_tokens: ServerTokens::Original,
            http_extra_headers: Vec::new(),
            https_extra_headers: Vec::new(),
            request_queue_size: 128,
            handshake_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            max_connections: 512,
            unix_socket: None,
            certificate_check: Duration::from_secs(10),
        }
    }
}

/// User and password that requests must send to change something. (REST-278)
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Requirement for client certificates. (REST-307 … REST-309)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VerifyClient {
    #[default]
    None,
    Optional,
    Required,
}

/// Content of the `Server` header. (REST-303, REST-491)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerTokens {
    #[default]
    Original,
    ProductOnly,
    Minimal,
}

impl ServerTokens {
    pub fn header(self) -> String {
        match self {
            Self::Original => concat!("hathi/", env!("CARGO_PKG_VERSION")).to_owned(),
            Self::ProductOnly => "Patroni".to_owned(),
            Self::Minimal => format!("Patroni/{}", hathi_model::settings::EMULATED_VERSION),
        }
    }
}

//! The address of a member's REST API.

use hathi_config::Address;
use hathi_dcs::UrlParts;
use hathi_rest::client::endpoint;
use std::fmt;

/// The port of the REST API in most files.
const DEFAULT_PORT: u16 = 8008;

/// Scheme, host and port: `http://10.0.0.1:8008`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiUrl(String);

impl ApiUrl {
    /// Parses `host`, `host:port`, or a URL such as the `api_url` of a member; its path does not matter.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if text.contains("://") {
            let url = endpoint(text, "")?;
            let is_http = url.starts_with("http://") || url.starts_with("https://");
            return is_http.then(|| Self(url.trim_end_matches('/').to_owned()));
        }
        let address = Address::parse(text, Some(DEFAULT_PORT))?;
        Some(Self(format!("http://{address}")))
    }

    /// Returns the URL of a path, which has no leading slash.
    pub fn with_path(&self, path: &str) -> String {
        format!("{}/{path}", self.0)
    }

    /// Returns the text for the router's file, in which `http` needs no scheme.
    pub fn short_form(&self) -> &str {
        if self.is_https() { &self.0 } else { UrlParts::of(&self.0).hosts }
    }

    /// True if the API is served over TLS.
    pub fn is_https(&self) -> bool {
        self.0.starts_with("https:")
    }

    /// The host, without brackets, and the port of the REST API.
    pub fn address(&self) -> (String, u16) {
        let address = UrlParts::of(&self.0).hosts;
        let default_port = if self.is_https() { 443 } else { 80 };
        let parsed = Address::parse(address, Some(default_port));
        parsed.map_or((address.to_owned(), default_port), |address| (address.host, address.port))
    }

    /// The port of the REST API.
    pub fn port(&self) -> u16 {
        self.address().1
    }
}

impl fmt::Display for ApiUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_urls_are_understood() {
        for (text, expected) in [
            ("10.0.0.1", Some(("http://10.0.0.1:8008", 8008))),
            ("10.0.0.1:8009", Some(("http://10.0.0.1:8009", 8009))),
            ("[::1]:8009", Some(("http://[::1]:8009", 8009))),
            ("http://node1:8008/patroni", Some(("http://node1:8008", 8008))),
            ("https://node1/", Some(("https://node1", 443))),
            ("ftp://node1:8008", None),
            ("http://", None),
            ("node 1", None),
            ("", None),
        ] {
            let url = ApiUrl::parse(text);
            let got = url.as_ref().map(|url| (url.0.as_str(), url.port()));
            assert_eq!(got, expected, "{text}");
        }
    }
}

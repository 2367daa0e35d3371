//! Parses `host:port` as Patroni does: split at the last colon, IPv6 with or without brackets. Also
//! splits the URLs of members and of stores, which are not checked or decoded here.

use std::fmt;

/// One host and one port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    /// A name or an IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl Address {
    /// Parses `host:port`; the port may be missing if a default is given.
    pub fn parse(text: &str, default_port: Option<u16>) -> Option<Self> {
        let (host, port) = split(text, default_port)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        (is_host(host) && port > 0).then(|| Self { host: host.to_owned(), port })
    }

    /// True if the host means this machine wherever it is read, so that other members cannot use
    /// it.
    pub fn is_loopback(&self) -> bool {
        matches!(self.host.as_str(), "127.0.0.1" | "0.0.0.0" | "*" | "::1" | "localhost")
    }
}

/// `host:port`, IPv6 in brackets.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The addresses on which a server listens: several hosts, one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// In the order given, without brackets; `*` for every address. Empty only for a PostgreSQL that has nothing but
    /// sockets.
    pub hosts: Vec<String>,
    /// The TCP port.
    pub port: u16,
}

impl Listen {
    /// Parses `h1,h2:port`; an empty host is `*`.
    pub fn parse(text: &str, default_port: Option<u16>) -> Option<Self> {
        let (hosts, port) = split(text, default_port)?;
        let hosts: Vec<String> = hosts
            .split(',')
            .map(|host| host.trim().trim_start_matches('[').trim_end_matches(']'))
            .map(|host| if host.is_empty() { "*" } else { host }.to_owned())
            .collect();
        hosts.iter().all(|host| is_host(host)).then_some(Self { hosts, port })
    }

    /// The hosts as PostgreSQL's `listen_addresses` lists them: `h1,h2`.
    pub fn hosts_text(&self) -> String {
        self.hosts.join(",")
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.hosts_text(), self.port)
    }
}

/// True if the text can be a name or an address. Text with blanks and unreplaced placeholders
/// cannot.
fn is_host(host: &str) -> bool {
    if host.contains(':') {
        let address = host.split('%').next().unwrap_or(host);
        return address.parse::<std::net::Ipv6Addr>().is_ok();
    }
    let plain = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    host == "*" || (!host.is_empty() && host.chars().all(plain))
}

/// Splits the text at the last colon. Without a port the default applies. Text with several colons
/// and no brackets is an IPv6 address followed by a port.
fn split(text: &str, default_port: Option<u16>) -> Option<(&str, u16)> {
    let text = text.trim();
    if let Some((host, port)) = text.rsplit_once(':')
        && let Ok(port) = port.trim().parse::<u16>()
        && (!host.starts_with('[') || host.contains(']'))
    {
        return Some((host.trim(), port));
    }
    let bare = !text.contains(':') || text.ends_with(']');
    match default_port {
        Some(port) if bare => Some((text, port)),
        Some(_) | None => None,
    }
}

/// Splits `host`, `host:port` or `[IPv6]:port`. The host has no brackets, and an empty port counts as none.
pub fn split_host_port(text: &str) -> (&str, Option<&str>) {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or_default()),
        None => text.rsplit_once(':').unwrap_or((text, "")),
    };
    (host, Some(port).filter(|port| !port.is_empty()))
}

/// The parts of `[scheme://][login@]hosts[tail]`, neither checked nor decoded. The crate `url` cannot replace this: it
/// refuses a list of hosts, and rewrites what it accepts.
#[derive(Clone, Copy)]
pub struct UrlParts<'a> {
    /// As it was written, in any case.
    pub scheme: Option<&'a str>,
    /// `user` or `user:password`.
    pub login: Option<&'a str>,
    /// `host[:port]`, or several of those with commas between them.
    pub hosts: &'a str,
    /// The path and the query, with their leading `/` or `?`.
    pub tail: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Splits a URL as the standard does: an `@` in the path or the query ends no login.
    pub fn of(url: &'a str) -> Self {
        Self::split(url, &['/', '?'], &['/', '?'])
    }

    /// Splits a URL whose password may contain a `/` or a `?`. The login ends at the last `@`, and the hosts at a `/`.
    pub fn with_raw_password(url: &'a str) -> Self {
        Self::split(url, &[], &['/'])
    }

    fn split(url: &'a str, not_in_login: &[char], not_in_hosts: &[char]) -> Self {
        let (scheme, rest) =
            url.split_once("://").map_or((None, url), |(it, rest)| (Some(it), rest));
        let at = rest[..rest.find(not_in_login).unwrap_or(rest.len())].rfind('@');
        let (login, rest) = at.map_or((None, rest), |at| (Some(&rest[..at]), &rest[at + 1..]));
        let (hosts, tail) = rest.split_at(rest.find(not_in_hosts).unwrap_or(rest.len()));
        Self { scheme, login, hosts, tail }
    }
}

/// Returns host and port of a URL, as [`split_host_port`] does; `None` without a scheme or a host. Of several hosts it
/// takes the first, which libpq would try first.
pub fn url_host_port(url: &str) -> Option<(&str, Option<&str>)> {
    let UrlParts { scheme, hosts, .. } = UrlParts::of(url);
    let first = scheme.and(hosts.split(',').next())?;
    Some(split_host_port(first)).filter(|(host, _)| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_split_at_its_last_colon() {
        for (text, default, expected) in [
            ("h:1", None, Some(("h", 1))),
            ("h", Some(5432), Some(("h", 5432))),
            ("h", None, None),
            ("::1:8008", None, Some(("::1", 8008))),
            ("[::1]:8008", None, Some(("::1", 8008))),
            ("[::1]", Some(2379), Some(("::1", 2379))),
            (" h:1 ", None, Some(("h", 1))),
            ("h:99999", None, None),
            ("h:x", Some(1), None),
            (":8008", None, None),
            ("10.1.0.7 192.168.4.2:8008", None, None),
            ("10.1.0.7,192.168.4.2:8008", None, None),
            ("${POD_IP}:8008", None, None),
            ("<address>:5432", None, None),
            ("fe80::1%eth0:8008", None, Some(("fe80::1%eth0", 8008))),
            ("pg:1:8008", None, None),
            ("db_1.example:0", None, None),
            ("db_1.example", Some(5432), Some(("db_1.example", 5432))),
        ] {
            let expected = expected.map(|(h, port)| Address { host: h.to_owned(), port });
            assert_eq!(Address::parse(text, default), expected, "{text}");
        }
        assert_eq!(Address { host: "::1".into(), port: 1 }.to_string(), "[::1]:1");
    }

    #[test]
    fn several_hosts_share_a_port() {
        for (text, hosts, port) in [
            ("a, b,[::1]:5432", "a,b,::1", 5432),
            ("127.0.0.1:8008", "127.0.0.1", 8008),
            ("[::1]:8008", "::1", 8008),
            ("::1:8008", "::1", 8008),
            (":8008", "*", 8008),
            ("node1:1", "node1", 1),
        ] {
            let listen = Listen::parse(text, None).unwrap();
            assert_eq!((listen.hosts_text().as_str(), listen.port), (hosts, port), "{text}");
        }
        for bad in ["8008", "host:", "host:70000", "a b:1", "http://x:1", "1::x::2:80"] {
            assert_eq!(Listen::parse(bad, None), None, "{bad}");
        }
        assert_eq!(Listen::parse(":8008", None).unwrap().hosts, ["*"]);
        assert_eq!(Listen::parse("*:8008", None).unwrap().hosts, ["*"]);
        assert_eq!(Listen::parse("10.0.0.1", Some(5432)).unwrap().hosts, ["10.0.0.1"]);
        assert_eq!(Listen::parse("10.0.0.1 10.0.0.2:5432", None), None);
    }

    #[test]
    fn a_login_ends_before_the_path_unless_its_password_is_raw() {
        let show = |UrlParts { scheme, login, hosts, tail }: UrlParts<'_>| {
            [scheme.unwrap_or("-"), login.unwrap_or("-"), hosts, tail].join("|")
        };
        for (url, standard, raw) in [
            ("", "-|-||", None),
            ("h:1/a", "-|-|h:1|/a", None),
            ("HTTP://@[::1]?a/b", "HTTP||[::1]|?a/b", Some("HTTP||[::1]?a|/b")),
            ("s://u:p@%40@a:1,b:2/", "s|u:p@%40|a:1,b:2|/", None),
            ("s://u:p/q@h/a", "s|-|u:p|/q@h/a", Some("s|u:p/q|h|/a")),
            ("s://h?user=u@v", "s|-|h|?user=u@v", Some("s|h?user=u|v|")),
        ] {
            assert_eq!(show(UrlParts::of(url)), standard, "{url}");
            assert_eq!(show(UrlParts::with_raw_password(url)), raw.unwrap_or(standard), "{url}");
        }
    }

    #[test]
    fn a_url_has_a_host_and_perhaps_a_port() {
        for (url, expected) in [
            ("http://h:1/a:2", Some(("h", Some("1")))),
            ("http://h?a:2", Some(("h", None))),
            ("http://h:", Some(("h", None))),
            ("http://[::1]:1", Some(("::1", Some("1")))),
            ("http://[::1]", Some(("::1", None))),
            ("postgres://u:p@a:1,b:2/db", Some(("a", Some("1")))),
            ("http://:1", None),
            ("h:1", None),
        ] {
            assert_eq!(url_host_port(url), expected, "{url}");
        }
    }
}

//! Splits the addresses of members and of stores. Nothing is checked or decoded here.

/// Splits `host`, `host:port` or `[IPv6]:port`. The host has no brackets, and an empty port counts as none.
pub fn split_host_port(text: &str) -> (&str, Option<&str>) {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or_default()),
        None => text.rsplit_once(':').unwrap_or((text, "")),
    };
    (host, Some(port).filter(|port| !port.is_empty()))
}

/// Returns host and port of a URL, as [`split_host_port`] does; `None` without a scheme or a host. Of several hosts it
/// takes the first, which libpq would try first.
pub fn url_host_port(url: &str) -> Option<(&str, Option<&str>)> {
    let authority = url.split_once("://")?.1.split(['/', '?']).next()?;
    let first = authority.rsplit('@').next()?.split(',').next()?;
    Some(split_host_port(first)).filter(|(host, _)| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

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

//! Checks whether a certificate is valid for a host, by the rules of libpq: the alternative names
//! count first. The CN counts if there is no alternative name of the host's kind, which was usual
//! before 2017.

use openssl::nid::Nid;
use openssl::x509::{X509NameEntryRef, X509NameRef, X509Ref};
use std::net::IpAddr;

/// The longest name that is shown, in characters. A stranger chooses the names of its certificate.
const MAX_SHOWN: usize = 200;

/// True if the certificate is valid for this host, which is a name or an address.
pub(crate) fn is_valid_for(certificate: &X509Ref, host: &str) -> bool {
    let (names, addresses) = alternative_names(certificate);
    let by_cn = |is_wanted: &dyn Fn(&str) -> bool| {
        common_name(certificate).is_some_and(|name| is_wanted(&name))
    };
    match host.parse::<IpAddr>() {
        Ok(address) => {
            let is_same = |name: &str| name.parse() == Ok(address);
            addresses.contains(&address)
                // Many certificates have `DNS:10.0.0.1`.
                || names.iter().any(|name| is_same(name))
                || addresses.is_empty() && by_cn(&is_same)
        }
        Err(_) if names.is_empty() => by_cn(&|name| is_match(name, host)),
        Err(_) => names.iter().any(|name| is_match(name, host)),
    }
}

/// Returns the DNS names and the addresses.
fn alternative_names(certificate: &X509Ref) -> (Vec<String>, Vec<IpAddr>) {
    let (mut names, mut addresses) = (Vec::new(), Vec::new());
    for name in certificate.subject_alt_names().iter().flatten() {
        names.extend(name.dnsname().map(str::to_owned));
        addresses.extend(name.ipaddress().and_then(|bytes| {
            let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
        }));
    }
    (names, addresses)
}

/// Returns the first CN, with any zero byte that it has.
fn common_name(certificate: &X509Ref) -> Option<String> {
    certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next().map(text_of)
}

fn text_of(entry: &X509NameEntryRef) -> String {
    String::from_utf8_lossy(entry.data().as_slice()).into_owned()
}

/// Compares names. A star stands for the whole first part of a name, and for nothing else.
pub fn is_match(pattern: &str, host: &str) -> bool {
    let (pattern, host) = (pattern.trim_end_matches('.'), host.trim_end_matches('.'));
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(first, rest)| {
            !first.is_empty() && !domain.is_empty() && rest.eq_ignore_ascii_case(domain)
        }),
        None => !pattern.is_empty() && pattern.eq_ignore_ascii_case(host),
    }
}

/// Returns the names and the addresses for which the certificate is made, without its CN.
pub fn hosts(certificate: &X509Ref) -> Vec<String> {
    let (names, addresses) = alternative_names(certificate);
    names.into_iter().chain(addresses.iter().map(IpAddr::to_string)).collect()
}

/// Returns a host in the spelling in which two of them can be compared.
pub fn canonical_host(host: &str) -> String {
    host.parse::<IpAddr>().map_or_else(|_| host.to_lowercase(), |it| it.to_string())
}

/// Returns the hosts of the certificate, for the log line about a wanted name that is not among them.
pub(crate) fn listed(certificate: &X509Ref) -> String {
    let mut all = hosts(certificate);
    if all.is_empty() {
        all.push(common_name(certificate).unwrap_or_else(|| "no host at all".to_owned()));
    }
    for_log(&all)
}

/// Returns the owner of a certificate for a line of the log: `O=Example, CN=node1`.
pub fn subject(certificate: &X509Ref) -> String {
    one_line(certificate.subject_name())
}

pub(crate) fn one_line(name: &X509NameRef) -> String {
    let part = |entry: &X509NameEntryRef| {
        format!("{}={}", entry.object().nid().short_name().unwrap_or("?"), text_of(entry))
    };
    for_log(&name.entries().map(part).collect::<Vec<_>>())
}

fn for_log(parts: &[String]) -> String {
    parts.join(", ").escape_debug().take(MAX_SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use super::is_match;

    #[test]
    fn a_star_is_one_part_of_a_name() {
        for (pattern, host, expected) in [
            ("db.example.org", "DB.example.org", true),
            ("db.example.org.", "db.example.org", true),
            ("db.example.org", "db.example.com", false),
            ("*.example.org", "db.example.org", true),
            ("*.example.org", "a.db.example.org", false),
            ("*.example.org", "example.org", false),
            ("*.example.org", ".example.org", false),
            ("*", "db", false),
            ("d*.example.org", "db.example.org", false),
            ("", "", false),
            ("*.", "db.", false),
        ] {
            assert_eq!(is_match(pattern, host), expected, "{pattern} {host}");
        }
    }
}

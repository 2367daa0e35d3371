//! Checks whether pg_hba.conf admits the agent itself. This runs before anything is changed: otherwise a
//! cluster would be created whose agent cannot log in, and which would never have a leader. (chapter 21.1
//! of PostgreSQL's manual)
//!
//! The answer is "no" only if that is certain. Lines that depend on name resolution, group membership,
//! included files or regular expressions are left to the server.

use std::net::IpAddr;

/// The way in which the agent connects to its own server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HbaClient {
    Socket,
    Address(IpAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HbaVerdict {
    /// A line admits the connection. The password is not checked.
    Yes,
    /// No line matches, or the first line that matches rejects.
    No,
    /// A line before the first certain match may decide otherwise.
    Unknown,
}

/// Evaluates these lines for an ordinary connection of `user` to `database`.
pub fn admits(lines: &[String], from: HbaClient, database: &str, user: &str) -> HbaVerdict {
    let mut is_uncertain = false;
    for line in lines {
        let fields = split_fields(line);
        let fields: Vec<&str> = fields.iter().map(String::as_str).collect();
        match line_matches(&fields, from, database, user) {
            HbaMatch::No => {}
            HbaMatch::Perhaps => is_uncertain = true,
            HbaMatch::Yes if is_uncertain => return HbaVerdict::Unknown,
            HbaMatch::Yes if fields.last() == Some(&"reject") => return HbaVerdict::No,
            HbaMatch::Yes => return HbaVerdict::Yes,
        }
    }
    if is_uncertain { HbaVerdict::Unknown } else { HbaVerdict::No }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HbaMatch {
    No,
    Perhaps,
    Yes,
}

/// Splits a line into words. Double quotes enclose words with spaces; `#` begins a comment.
fn split_fields(line: &str) -> Vec<String> {
    let mut fields = vec![String::new()];
    let mut quoted = false;
    for char in line.chars() {
        match char {
            '"' => quoted = !quoted,
            '#' if !quoted => break,
            char if char.is_whitespace() && !quoted => fields.push(String::new()),
            char => {
                if let Some(last) = fields.last_mut() {
                    last.push(char);
                }
            }
        }
    }
    fields.retain(|field| !field.is_empty());
    fields
}

fn line_matches(fields: &[&str], from: HbaClient, database: &str, user: &str) -> HbaMatch {
    let [kind, databases, users, rest @ ..] = fields else {
        // A blank line, or `include FILE`.
        return if fields.is_empty() { HbaMatch::No } else { HbaMatch::Perhaps };
    };
    let address_match = match (*kind, from) {
        ("local", HbaClient::Socket) => HbaMatch::Yes,
        ("local", HbaClient::Address(_)) => HbaMatch::No,
        ("host" | "hostnogssenc", HbaClient::Address(ip)) => match_address(rest, ip),
        // The server's settings decide whether the connection uses TLS.
        ("hostssl" | "hostnossl", HbaClient::Address(ip)) => {
            match_address(rest, ip).min(HbaMatch::Perhaps)
        }
        ("host" | "hostnogssenc" | "hostssl" | "hostnossl", HbaClient::Socket) => HbaMatch::No,
        ("hostgssenc", _) => HbaMatch::No,
        _ => HbaMatch::Perhaps,
    };
    let database = match_list(databases, |name| match name {
        "all" => HbaMatch::Yes,
        "replication" => HbaMatch::No,
        "sameuser" => certain_match(database == user),
        "samerole" | "samegroup" => HbaMatch::Perhaps,
        name => match_name(name, database),
    });
    let user = match_list(users, |name| match name {
        "all" => HbaMatch::Yes,
        name if name.starts_with('+') => HbaMatch::Perhaps,
        name => match_name(name, user),
    });
    address_match.min(database).min(user)
}

fn match_list(list: &str, judge: impl Fn(&str) -> HbaMatch) -> HbaMatch {
    list.split(',').map(|name| judge(name.trim())).max().unwrap_or(HbaMatch::No)
}

fn match_name(pattern: &str, name: &str) -> HbaMatch {
    // A regular expression, or a file of names.
    if pattern.starts_with(['/', '@']) { HbaMatch::Perhaps } else { certain_match(pattern == name) }
}

fn certain_match(yes: bool) -> HbaMatch {
    if yes { HbaMatch::Yes } else { HbaMatch::No }
}

/// Matches the address field: `10.0.0.0/8`, `10.0.0.0 255.0.0.0`, or a word.
fn match_address(rest: &[&str], ip: IpAddr) -> HbaMatch {
    let Some(first) = rest.first() else { return HbaMatch::Perhaps };
    let loopback = ip.is_loopback();
    match *first {
        "all" | "samehost" | "samenet" => return HbaMatch::Yes,
        "localhost" => return certain_match(loopback),
        _ => {}
    }
    let (base, bits) = match first.split_once('/') {
        Some((base, bits)) => (base, bits.parse::<u32>().ok()),
        None => (*first, rest.get(1).and_then(|mask| mask.parse().ok()).map(leading_ones)),
    };
    match (base.parse::<IpAddr>(), bits) {
        (Ok(base), Some(bits)) => certain_match(is_in_network(ip, base, bits)),
        // A host name: only the server does the reverse lookup.
        (Err(_), _) | (Ok(_), None) => HbaMatch::Perhaps,
    }
}

fn leading_ones(mask: IpAddr) -> u32 {
    match mask {
        IpAddr::V4(mask) => u32::from(mask).leading_ones(),
        IpAddr::V6(mask) => u128::from(mask).leading_ones(),
    }
}

fn is_in_network(ip: IpAddr, base: IpAddr, bits: u32) -> bool {
    match (ip, base) {
        (IpAddr::V4(ip), IpAddr::V4(base)) => {
            let mask = u32::MAX.checked_shl(32_u32.saturating_sub(bits)).unwrap_or(0);
            u32::from(ip) & mask == u32::from(base) & mask
        }
        (IpAddr::V6(ip), IpAddr::V6(base)) => {
            let mask = u128::MAX.checked_shl(128_u32.saturating_sub(bits)).unwrap_or(0);
            u128::from(ip) & mask == u128::from(base) & mask
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: &str = "127.0.0.1";

    fn ask(lines: &[&str], from: &str) -> HbaVerdict {
        let lines: Vec<String> = lines.iter().map(ToString::to_string).collect();
        let from = from.parse().map_or(HbaClient::Socket, HbaClient::Address);
        admits(&lines, from, "postgres", "admin")
    }

    #[test]
    fn a_refusal_is_reported_only_if_it_is_certain() {
        use HbaVerdict::{No, Unknown, Yes};
        let net = "host all all 10.0.0.0/24 scram-sha-256";
        for (lines, from, verdict) in [
            (&[net][..], LOCAL, No),
            (&[net], "10.0.0.7", Yes),
            (&[net], "10.0.1.7", No),
            (&[net, "host all all 127.0.0.1/32 md5"], LOCAL, Yes),
            (&["host all all 127.0.0.1 255.255.255.255 md5"], LOCAL, Yes),
            (&["host all all 127.0.0.1 255.255.255.255 md5"], "127.0.0.2", No),
            (&["host all all 0.0.0.0/0 md5"], LOCAL, Yes),
            (&["host all all ::0/0 md5"], LOCAL, No),
            (&["host all all ::0/0 md5"], "::1", Yes),
            (&["host all all localhost trust"], LOCAL, Yes),
            (&["host all all db1.example.com md5"], LOCAL, Unknown),
            (&["host all all samehost md5"], "10.9.9.9", Yes),
            (&["hostssl all all all md5"], LOCAL, Unknown),
            (&["host replication all all md5"], LOCAL, No),
            (&["host all bob,\"admin\" all md5 # comment"], LOCAL, Yes),
            (&["# host all all all md5", ""], LOCAL, No),
            (&["host all +dbas all md5"], LOCAL, Unknown),
            (&["host /^post.* all all md5"], LOCAL, Unknown),
            (&["host all admin all reject", "host all all all md5"], LOCAL, No),
            (&["host all +dbas all reject", "host all all all md5"], LOCAL, Unknown),
            (&["include other.conf"], LOCAL, Unknown),
            (&["local all all peer"], LOCAL, No),
            (&["local all all peer"], "socket", Yes),
            (&["host all all all md5"], "socket", No),
        ] {
            assert_eq!(ask(lines, from), verdict, "{lines:?} from {from}");
        }
    }
}

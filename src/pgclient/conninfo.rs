//! Addresses and logins of servers: member URLs, libpq's conninfo text, the passfile.

use crate::Login;
use hathi_config::LOGIN_OPTIONS;
use hathi_dcs::{UrlParts, split_host_port};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;

/// The parts of `postgres://login@host:port,host:port/database?query`. The owned ones are decoded.
struct Url<'a> {
    login: &'a str,
    /// Comma separated.
    hosts: String,
    ports: Vec<Option<&'a str>>,
    dbname: String,
    query: &'a str,
}

impl<'a> Url<'a> {
    /// Splits a URL; `None` if it has neither of libpq's schemes.
    fn parse(url: &'a str) -> Option<Self> {
        let UrlParts { scheme: Some("postgres" | "postgresql"), login, hosts, tail } =
            UrlParts::of(url)
        else {
            return None;
        };
        let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
        let (login, dbname) = (login.unwrap_or_default(), path.strip_prefix('/').unwrap_or(path));
        let (hosts, ports): (Vec<_>, Vec<_>) = hosts.split(',').map(split_host_port).unzip();
        Some(Self { login, hosts: decode(&hosts.join(",")), ports, dbname: decode(dbname), query })
    }
}

fn decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The address of a server as its member record gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerAddress {
    /// One or several, comma separated; a socket directory begins with `/`.
    pub host: String,
    pub port: String,
    pub dbname: String,
}

impl ServerAddress {
    /// Reads `postgres://host:port/database`, several hosts allowed, IPv6 in brackets. The database is `postgres` if
    /// none is given. `None` also for a control character, which would begin a new line in a passfile.
    pub fn from_url(url: &str) -> Option<Self> {
        let Url { hosts, ports, dbname, query, .. } = Url::parse(url)?;
        let named_host = query.rsplit('&').find_map(|pair| pair.strip_prefix("host="));
        let host = named_host.map_or(hosts, decode);
        let port = Vec::from_iter(ports.iter().map(|port| port.unwrap_or("5432"))).join(",");
        let dbname = if dbname.is_empty() { "postgres".into() } else { dbname };
        let is_plain = [&host, &port, &dbname].iter().all(|part| !part.contains(char::is_control));
        (!host.is_empty() && is_plain).then_some(Self { host, port, dbname })
    }
}

/// The keys of `primary_conninfo`, in the order in which Patroni writes them.
const KEY_ORDER: [&str; 21] = [
    "dbname",
    "user",
    "passfile",
    "password",
    "host",
    "port",
    "sslmode",
    "sslcompression",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "application_name",
    "krbsrvname",
    "gssencmode",
    "channel_binding",
    "target_session_attrs",
    "sslnegotiation",
    "options",
];

/// True if a server or client of this major version knows the key.
fn is_supported(key: &str, major: u32) -> bool {
    match key {
        "sslcrldir" => major >= 14,
        "sslnegotiation" => major >= 17,
        "sslcompression" => major < 14,
        _ => true,
    }
}

/// A conninfo under construction. Its text has libpq's order, whatever the order of the calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conninfo(pub BTreeMap<String, String>);

impl Conninfo {
    /// Creates a conninfo with address and user, but without a password.
    pub fn new(address: &ServerAddress, login: &Login) -> Self {
        let mut info = Self::default();
        info.set("dbname", &address.dbname).set("host", &address.host).set("port", &address.port);
        if let Some(user) = &login.username {
            info.set("user", user);
        }
        for (key, value) in &login.options {
            if LOGIN_OPTIONS.contains(&key.as_str()) {
                info.set(key, value);
            }
        }
        info
    }

    /// Sets a key. An empty value removes the key.
    pub fn set(&mut self, key: &str, value: &str) -> &mut Self {
        if value.is_empty() {
            self.0.remove(key);
        } else {
            self.0.insert(key.to_owned(), value.to_owned());
        }
        self
    }

    pub fn set_default(&mut self, key: &str, value: &str) -> &mut Self {
        self.0.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        self
    }

    /// Returns the text for a server or tool of this major version.
    pub fn to_text(&self, major: u32) -> String {
        let parts = KEY_ORDER.iter().filter(|key| is_supported(key, major)).filter_map(|key| {
            let value = self.0.get(*key)?;
            Some(format!("{key}={}", escape(value)))
        });
        parts.collect::<Vec<_>>().join(" ")
    }

    /// Returns the text for a command line, which every user of the machine can read. The program gets the rest from
    /// [`Self::environment`].
    pub fn to_argument(&self, major: u32) -> String {
        self.clone().set("sslpassword", "").to_text(major)
    }

    /// Returns the variables by which libpq finds what [`Self::to_argument`] leaves out. libpq has no variable for
    /// `sslpassword`, so they name a service file in this process's memory, which only this user can open.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        /// One file for each password, open as long as a child may connect.
        static FILES: Mutex<BTreeMap<String, File>> = Mutex::new(BTreeMap::new());
        let Some(password) = self.0.get("sslpassword") else { return Vec::new() };
        let mut files = FILES.lock();
        if !files.contains_key(password)
            && let Ok(mut file) =
                rustix::fs::memfd_create("service", rustix::fs::MemfdFlags::CLOEXEC).map(File::from)
            && writeln!(file, "[hathi]\nsslpassword={password}").is_ok()
        {
            files.insert(password.clone(), file);
        }
        // Without the file the program says that it cannot read its key.
        let Some(file) = files.get(password) else { return Vec::new() };
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        vec![("PGSERVICEFILE", path), ("PGSERVICE", "hathi".to_owned())]
    }

    /// Reads a connection string in either of libpq's forms: `key=value …`, or a URL. `None` if it is malformed.
    pub fn from_dsn(text: &str) -> Option<Self> {
        let Some(Url { login, hosts, ports, dbname, query }) = Url::parse(text) else {
            return Self::parse(text);
        };
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let mut info = Self::default();
        info.set("user", &decode(user)).set("password", &decode(password));
        info.set("host", &hosts).set("dbname", &dbname);
        if ports.iter().any(Option::is_some) {
            info.set(
                "port",
                &Vec::from_iter(ports.into_iter().map(Option::unwrap_or_default)).join(","),
            );
        }
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=')?;
            info.set(&decode(key), &decode(value));
        }
        Some(info)
    }

    /// Reads libpq's text form; `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut values = BTreeMap::new();
        let mut chars = text.chars().peekable();
        loop {
            while chars.next_if(|c| c.is_whitespace()).is_some() {}
            if chars.peek().is_none() {
                return Some(Self(values));
            }
            let mut key = String::new();
            while let Some(c) = chars.next_if(|c| *c != '=' && !c.is_whitespace()) {
                key.push(c);
            }
            while chars.next_if(|c| c.is_whitespace()).is_some() {}
            if chars.next() != Some('=') || key.is_empty() {
                return None;
            }
            while chars.next_if(|c| c.is_whitespace()).is_some() {}
            let quoted = chars.next_if_eq(&'\'').is_some();
            let mut value = String::new();
            loop {
                match chars.next() {
                    None if quoted => return None,
                    None => break,
                    Some('\'') if quoted => break,
                    Some(c) if !quoted && c.is_whitespace() => break,
                    Some('\\') => value.push(chars.next()?),
                    Some(c) => value.push(c),
                }
            }
            values.insert(key, value);
        }
    }
}

/// Puts a backslash before quotes, backslashes and blanks.
fn escape(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    for c in value.chars() {
        if matches!(c, '\'' | '\\') || c.is_ascii_whitespace() {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

/// Returns the lines of a passfile for this login at this address; `None` without a password.
pub fn passfile(address: &ServerAddress, login: &Login) -> Option<String> {
    let password = login.password.as_ref()?;
    let escape = |text: &str| text.replace('\\', "\\\\").replace(':', "\\:");
    let star = |text: &str| if text.is_empty() { "*".into() } else { escape(text) };
    let user = star(login.username.as_deref().unwrap_or_default());
    let mut ports = address.port.split(',').cycle();
    let mut lines = String::new();
    for host in address.host.split(',') {
        let port = star(ports.next().unwrap_or_default());
        let mut line = |host: &str| {
            lines.push_str(&format!("{host}:{port}:*:{user}:{}\n", escape(password)));
        };
        line(&star(host));
        if host.starts_with('/') {
            line("localhost");
        }
    }
    Some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login() -> Login {
        Login {
            username: Some("replicator".into()),
            password: Some("dummy-repl".into()),
            ..Login::default()
        }
    }

    #[test]
    fn member_urls_are_read() {
        for (url, host, port, dbname) in [
            ("postgres://127.0.0.1:22432/postgres", "127.0.0.1", "22432", "postgres"),
            ("postgres://[::1]:5433/x%20y", "::1", "5433", "x y"),
            ("postgres://a", "a", "5432", "postgres"),
            ("postgres://a:1,b:2/d", "a,b", "1,2", "d"),
            ("postgresql://u:p@a:1/d?x=y", "a", "1", "d"),
            ("postgres://a,b:2/d?x&port=3", "a,b", "5432,2", "d"),
            ("postgres://:1/d?host=%2Frun", "/run", "1", "d"),
        ] {
            let address = ServerAddress::from_url(url).unwrap();
            assert_eq!((&*address.host, &*address.port, &*address.dbname), (host, port, dbname));
        }
        assert!(
            ServerAddress::from_url("http://a/").is_none() && ServerAddress::from_url("").is_none()
        );
    }

    #[test]
    fn an_address_has_no_control_characters() {
        for url in ["a%0Ab:1/d", "a%09b/d", "a:1/d%0A", "a:1\n/d", "a/d?host=%0Ab"] {
            assert_eq!(ServerAddress::from_url(&format!("postgres://{url}")), None, "{url}");
        }
    }

    #[test]
    fn conninfo_is_written_in_order_and_read_back() {
        let address = ServerAddress { host: "h".into(), port: "1".into(), dbname: "d b".into() };
        let mut info = Conninfo::new(&address, &login());
        info.set("sslnegotiation", "postgres").set("sslcrldir", "/x").set("passfile", "/a'b\\c");
        let text = info.to_text(13);
        assert_eq!(text, r"dbname=d\ b user=replicator passfile=/a\'b\\c host=h port=1");
        for major in [14, 16] {
            let text = info.to_text(major);
            assert!(text.ends_with(" port=1 sslcrldir=/x"), "{major}: {text}");
        }
        let text = info.to_text(17);
        assert!(text.ends_with("sslcrldir=/x sslnegotiation=postgres"), "{text}");
        assert_eq!(Conninfo::parse(&text).unwrap(), info);
        let quoted = Conninfo::parse(r" a = 'x y' b=c\ d  e='\''").unwrap();
        assert_eq!(quoted.0["a"], "x y");
        assert_eq!(quoted.0["b"], "c d");
        assert_eq!(quoted.0["e"], "'");
        for bad in ["a", "a='x", "=x", "a b=c"] {
            assert!(Conninfo::parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn a_connection_string_has_two_forms() {
        for (dsn, expected) in [
            ("host=/run/x port=5433", "host=/run/x port=5433"),
            (
                "postgresql://ann:p%40x@db1:5433/shop?sslmode=require",
                "dbname=shop user=ann password=p@x host=db1 port=5433 sslmode=require",
            ),
            ("postgres://%2Frun%2Fx/shop", "dbname=shop host=/run/x"),
            ("postgresql:///shop?host=/run/x&port=1", "dbname=shop host=/run/x port=1"),
            ("postgresql://a:1,b", "host=a,b port=1,"),
            ("postgresql://", ""),
        ] {
            let text = Conninfo::from_dsn(dsn).map(|info| info.to_text(17));
            assert_eq!(text.as_deref(), Some(expected), "{dsn}");
        }
        assert_eq!(Conninfo::from_dsn("postgresql://a?x"), None);
        assert_eq!(Conninfo::from_dsn("db1"), None);
    }

    #[test]
    fn the_passfile_has_a_line_per_host() {
        let address = |host: &str, port: &str| ServerAddress {
            host: host.into(),
            port: port.into(),
            dbname: "postgres".into(),
        };
        let text = passfile(&address("127.0.0.1", "22432"), &login()).unwrap();
        assert_eq!(text, "127.0.0.1:22432:*:replicator:dummy-repl\n");
        let two = passfile(&address("a,::1", "1,2"), &login()).unwrap();
        assert_eq!(two, "a:1:*:replicator:dummy-repl\n\\:\\:1:2:*:replicator:dummy-repl\n");
        let colon = Login { password: Some("p:\\q".into()), ..Login::default() };
        assert_eq!(
            passfile(&address("/run", ""), &colon).unwrap(),
            "/run:*:*:*:p\\:\\\\q\nlocalhost:*:*:*:p\\:\\\\q\n"
        );
        assert_eq!(passfile(&address("a", "1"), &Login::default()), None);
    }

    proptest::proptest! {
        /// libpq's grammar reads back every value that is written, and no text makes the parser panic.
        #[test]
        fn any_value_survives(
            value in "[^\\x00-\\x1f\\x7f-\\xa0\u{1680}\u{2000}-\u{200a}\u{2028}\u{2029}\u{202f}\u{205f}\u{3000}]{1,40}",
            text in ".*",
        ) {
            let mut info = Conninfo::default();
            info.set("host", &value).set("user", "x");
            proptest::prop_assert_eq!(Conninfo::parse(&info.to_text(15)), Some(info));
            let _ = Conninfo::parse(&text);
            let _ = ServerAddress::from_url(&format!("postgres://{text}"));
            let _ = Conninfo::from_dsn(&format!("postgres://{text}"));
        }
    }
}

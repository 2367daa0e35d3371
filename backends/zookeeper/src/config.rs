//! Configuration section `zookeeper`: how to reach ZooKeeper.

use hathi_tls::{ClientFiles, TlsClient, Verify};
use std::path::PathBuf;
use zookeeper_client::{Acl, AuthId, Connector, Permission};

/// The section `zookeeper`, resolved. (CFG-320 … CFG-322)
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZooKeeperConfig {
    /// `host:port` of the servers, which are used in any order.
    pub hosts: Vec<String>,
    pub tls: Option<ZooKeeperTls>,
    /// Scheme and credential, sent with every connection, for example `digest` and `user:password`.
    pub auth: Vec<(String, String)>,
    /// Access list for the nodes that this backend creates; if empty, every client has all rights. A
    /// principal is an x509 subject unless it begins with another `scheme:`. (CFG-424)
    pub acls: Vec<(String, Vec<AccessRight>)>,
}

/// TLS to the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZooKeeperTls {
    /// False if every certificate of the server is to be accepted. The name in the certificate is never
    /// verified, as in Patroni, because keytool creates certificates without it. (CFG-321)
    pub verify: bool,
    /// PEM files. Without `cacert` the system's root certificates are trusted. The file of the certificate
    /// may contain the key.
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Password of the key, if it has one.
    pub key_password: Option<String>,
}

/// Right in an entry of an access list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRight {
    Create,
    Read,
    Write,
    Delete,
    Admin,
    All,
}

/// Number of entries to which a short list of servers is extended. With one or two entries, the client's
/// pauses between two rounds over all servers double without limit. The longer the list, the more slowly they
/// grow.
const MIN_HOST_ENTRIES: usize = 12;

/// The logins and the certificates in force.
pub(crate) struct Credentials {
    pub auth: Vec<(String, String)>,
    pub tls: Option<TlsClient>,
}

impl Credentials {
    /// Reads the files, and blocks on them.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read(config: &ZooKeeperConfig) -> Result<Self, String> {
        let tls = config.tls.as_ref().map(ZooKeeperTls::client).transpose()?;
        Ok(Self { auth: config.auth.clone(), tls })
    }

    /// Adds the logins to a connector.
    pub fn add_to(&self, mut connector: Connector) -> Connector {
        for (scheme, credential) in &self.auth {
            connector = connector.with_auth(scheme, credential.as_bytes());
        }
        connector
    }
}

impl ZooKeeperConfig {
    /// Returns the access list for the nodes that this backend creates.
    pub(crate) fn acl_list(&self) -> Vec<Acl> {
        let each = self.acls.iter().map(|(principal, rights)| {
            let (scheme, id) = match principal.split_once(':') {
                Some((scheme, id)) if KNOWN_SCHEMES.contains(&scheme) => (scheme, id),
                Some(_) | None => ("x509", principal.as_str()),
            };
            let rights =
                rights.iter().fold(Permission::NONE, |all, right| all | right.permission());
            Acl::new(rights, AuthId::new(scheme, id))
        });
        each.collect()
    }
}

/// Returns the list of servers in the client's format. A short list is repeated.
pub(crate) fn connect_string(hosts: &[String]) -> String {
    let times = if hosts.len() < 3 { MIN_HOST_ENTRIES / hosts.len().max(1) } else { 1 };
    vec![hosts.join(","); times].join(",")
}

/// A subject may contain colons itself, so only these texts count as a scheme.
const KNOWN_SCHEMES: [&str; 6] = ["world", "auth", "digest", "ip", "x509", "sasl"];

impl AccessRight {
    fn permission(self) -> Permission {
        match self {
            Self::Create => Permission::CREATE,
            Self::Read => Permission::READ,
            Self::Write => Permission::WRITE,
            Self::Delete => Permission::DELETE,
            Self::Admin => Permission::ADMIN,
            Self::All => Permission::ALL,
        }
    }
}

impl ZooKeeperTls {
    /// Makes the TLS configuration. Blocks while it reads the files.
    ///
    /// # Errors
    /// One line that names the file.
    fn client(&self) -> Result<TlsClient, String> {
        let files = ClientFiles {
            verify: if self.verify { Verify::Chain } else { Verify::Nothing },
            authorities: self.cacert.as_deref(),
            certificate: self.cert.as_deref(),
            key: self.key.as_deref(),
            password: self.key_password.as_deref(),
            ..ClientFiles::default()
        };
        files.client().map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves CFG-424.
    #[test]
    fn principals_are_subjects_unless_they_name_a_scheme() {
        let acls = vec![
            ("CN=a,O=b:c".to_owned(), vec![AccessRight::All]),
            ("digest:u:h".to_owned(), vec![AccessRight::Read, AccessRight::Create]),
        ];
        let access = ZooKeeperConfig { acls, ..ZooKeeperConfig::default() }.acl_list();
        let shown: Vec<_> = access.iter().map(|acl| (acl.scheme(), acl.id())).collect();
        assert_eq!(shown, [("x509", "CN=a,O=b:c"), ("digest", "u:h")]);
        assert_eq!(access[1].permission(), Permission::READ | Permission::CREATE);
    }

    #[test]
    fn few_servers_are_listed_several_times() {
        let servers = |hosts: &[&str]| {
            let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
            connect_string(&hosts)
        };
        assert_eq!(servers(&["a:1"]).split(',').count(), 12);
        assert_eq!(servers(&["a:1", "b:2", "c:3"]), "a:1,b:2,c:3");
    }
}

//! The logins, certificates and access lists that result from the section `zookeeper`.

use hathi_dcs::Secret;
use hathi_dcs::sections::{ZooKeeperRight, ZooKeeperSection, ZooKeeperTlsSection};
use hathi_tls::{ClientFiles, TlsClient, Verify};
use zookeeper_client::{Acl, AuthId, Connector, Permission};

/// Number of entries to which a short list of servers is extended. With one or two entries, the client's
/// pauses between two rounds over all servers double without limit. The longer the list, the more slowly they
/// grow.
const MIN_HOST_ENTRIES: usize = 12;

/// The logins and the certificates in force.
pub(crate) struct Credentials {
    pub auth: Vec<(String, Secret)>,
    pub tls: Option<TlsClient>,
}

impl Credentials {
    /// Reads the files, and blocks on them.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn read(config: &ZooKeeperSection) -> Result<Self, String> {
        let tls = config.tls.as_ref().map(tls_client).transpose()?;
        Ok(Self { auth: config.auth_data.clone(), tls })
    }

    /// Adds the logins to a connector.
    pub fn add_to(&self, mut connector: Connector) -> Connector {
        for (scheme, credential) in &self.auth {
            connector = connector.with_auth(scheme, credential.expose().as_bytes());
        }
        connector
    }
}

/// Returns the access list for the nodes that this backend creates.
pub(crate) fn acl_list(config: &ZooKeeperSection) -> Vec<Acl> {
    let each = config.set_acls.iter().map(|(principal, rights)| {
        let (scheme, id) = match principal.split_once(':') {
            Some((scheme, id)) if KNOWN_SCHEMES.contains(&scheme) => (scheme, id),
            Some(_) | None => ("x509", principal.as_str()),
        };
        let rights = rights.iter().fold(Permission::NONE, |all, right| all | permission(*right));
        Acl::new(rights, AuthId::new(scheme, id))
    });
    each.collect()
}

/// Returns the list of servers in the client's format. A short list is repeated.
pub(crate) fn connect_string(hosts: &[String]) -> String {
    let times = if hosts.len() < 3 { MIN_HOST_ENTRIES / hosts.len().max(1) } else { 1 };
    vec![hosts.join(","); times].join(",")
}

/// A subject may contain colons itself, so only these texts count as a scheme.
const KNOWN_SCHEMES: [&str; 6] = ["world", "auth", "digest", "ip", "x509", "sasl"];

fn permission(right: ZooKeeperRight) -> Permission {
    match right {
        ZooKeeperRight::Create => Permission::CREATE,
        ZooKeeperRight::Read => Permission::READ,
        ZooKeeperRight::Write => Permission::WRITE,
        ZooKeeperRight::Delete => Permission::DELETE,
        ZooKeeperRight::Admin => Permission::ADMIN,
        ZooKeeperRight::All => Permission::ALL,
    }
}

fn verification(tls: &ZooKeeperTlsSection) -> Verify {
    match (tls.verify, &tls.cacert) {
        (false, _) => Verify::Nothing,
        (true, Some(_)) => Verify::Chain,
        // The system's authorities sign certificates for anybody's own names.
        (true, None) => Verify::Name,
    }
}

/// Makes the TLS configuration. Blocks while it reads the files.
///
/// # Errors
/// One line that names the file.
fn tls_client(tls: &ZooKeeperTlsSection) -> Result<TlsClient, String> {
    let files = ClientFiles {
        verify: verification(tls),
        authorities: tls.cacert.as_deref(),
        certificate: tls.cert.as_deref(),
        key: tls.key.as_deref(),
        password: tls.key_password.as_ref().map(Secret::expose),
        ..ClientFiles::default()
    };
    files.client().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_authority_vouches_only_for_a_name() {
        let check = |verify, cacert: Option<&str>| {
            let (cacert, cert, key) = (cacert.map(Into::into), None, None);
            verification(&ZooKeeperTlsSection { verify, cacert, cert, key, key_password: None })
        };
        assert_eq!(check(true, None), Verify::Name);
        assert_eq!(check(true, Some("/ca.pem")), Verify::Chain);
        assert_eq!(check(false, None), Verify::Nothing);
    }

    #[test]
    fn principals_are_subjects_unless_they_name_a_scheme() {
        let set_acls = vec![
            ("CN=a,O=b:c".to_owned(), vec![ZooKeeperRight::All]),
            ("digest:u:h".to_owned(), vec![ZooKeeperRight::Read, ZooKeeperRight::Create]),
        ];
        let access = acl_list(&ZooKeeperSection { set_acls, ..ZooKeeperSection::default() });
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

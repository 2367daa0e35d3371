//! What members and clients prove to each other in the TLS handshake: a certificate, or a password.
//!
//! Each credential is enough by itself. A client tries its own in order, and a member accepts all of its own. So one
//! can be replaced by another node by node. A password becomes the pre-shared key of TLS 1.3; a recorded handshake
//! lets a guess be tested, which is why the key is stretched.

use crate::error::StartError;
use crate::witness_passwords;
use hathi_dcs::sections::RaftSection;
use hathi_dcs::{PendingCredentials, Secret};
use hathi_tls::{
    ClientCheck, ClientFiles, FileError, ServerFiles, TlsClient, TlsFile, TlsServer, Verify, fill,
};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::ssl::SslVersion;
use openssl::x509::X509;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Rounds of PBKDF2, as many as Patroni's Raft library has.
const STRETCH_ROUNDS: usize = 100_000;

/// The credentials of a member or a client. Without any, the password is the empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    pub certificate: Option<CertificateFiles>,
    /// `raft.password`, and during a change `raft.previous_password`.
    pub passwords: Vec<Secret>,
}

/// PEM files. A certificate counts if one of these authorities signed it for the host of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub cacert: PathBuf,
    pub cert: PathBuf,
    /// `None`: the key is in `cert`.
    pub key: Option<PathBuf>,
}

impl Credentials {
    /// Returns the credentials of a section, with the passwords that a rotation has put in the place of the configured
    /// ones. Blocks on the disk.
    pub fn of(raft: &RaftSection) -> Self {
        let configured = raft.password.iter().chain(&raft.previous_password).cloned().collect();
        let files = |(cacert, cert)| CertificateFiles { cacert, cert, key: raft.key.clone() };
        Self {
            certificate: raft.cacert.clone().zip(raft.cert.clone()).map(files),
            passwords: witness_passwords::after_rotations(configured, &raft.data_dir),
        }
    }

    /// Checks that the files can be used. Blocks on them.
    ///
    /// # Errors
    /// One line that names the option and the file.
    pub fn check_files(&self) -> Result<(), StartError> {
        self.certificate.iter().try_for_each(|files| files.client().map(drop))
    }

    /// Stretches the passwords that have no key in `known`, which blocks for some 30 ms each.
    fn keys(&self, cluster: &str, known: &[SharedKey]) -> Result<Vec<SharedKey>, ErrorStack> {
        if self.certificate.is_none() && self.passwords.is_empty() {
            return Ok(vec![SharedKey::stretch("", cluster)?]);
        }
        let key = |password: &Secret| match known.iter().find(|it| it.password == *password) {
            Some(key) => Ok(key.clone()),
            None => SharedKey::stretch(password.expose(), cluster),
        };
        self.passwords.iter().map(key).collect()
    }
}

impl CertificateFiles {
    fn client(&self) -> Result<TlsClient, StartError> {
        let files = ClientFiles {
            authorities: Some(&self.cacert),
            certificate: Some(&self.cert),
            key: self.key.as_deref(),
            ..ClientFiles::default()
        };
        Ok(files.client()?)
    }

    fn authorities(&self) -> Result<Vec<X509>, FileError> {
        let (which, file) = (TlsFile::Authorities, self.cacert.clone());
        hathi_tls::certificates(&self.cacert).map_err(|why| FileError { which, file, why })
    }

    fn server_files(&self) -> ServerFiles<'_> {
        let (key, authorities) = (self.key.as_deref(), Some(self.cacert.as_path()));
        ServerFiles { certificate: &self.cert, key, password: None, authorities, ciphers: None }
    }
}

impl From<FileError> for StartError {
    fn from(error: FileError) -> Self {
        let key = match error.which {
            TlsFile::Authorities => "cacert",
            TlsFile::Key => "key",
            _ => "cert",
        };
        Self::Certificate { key, why: error.to_string() }
    }
}

impl From<ErrorStack> for StartError {
    fn from(errors: ErrorStack) -> Self {
        Self::Runtime(format!("OpenSSL: {errors}"))
    }
}

/// A stretched password, and the public name under which a client offers it.
#[derive(Clone)]
struct SharedKey {
    password: Secret,
    key: [u8; 32],
    identity: String,
}

impl SharedKey {
    fn stretch(password: &str, cluster: &str) -> Result<Self, ErrorStack> {
        // The empty password is no secret. Without the salt, a client of another cluster is told so.
        let mut key = openssl::sha::sha256(b"hathi raft without a password");
        if !password.is_empty() {
            let salt = format!("hathi raft password of {cluster}");
            let hash = MessageDigest::sha256();
            openssl::pkcs5::pbkdf2_hmac(
                password.as_bytes(),
                salt.as_bytes(),
                STRETCH_ROUNDS,
                hash,
                &mut key,
            )?;
        }
        let identity = openssl::base64::encode_block(&openssl::sha::sha256(&key)[..12]);
        Ok(Self { password: Secret::new(password), key, identity })
    }

    /// Returns a client that trusts no authority, so that only a server with this key gets through.
    fn client(self) -> Result<TlsClient, ErrorStack> {
        let mut context = hathi_tls::new_context()?;
        context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
        context.set_psk_client_callback(move |_, _, identity, key| {
            fill(identity, format!("{}\0", self.identity).as_bytes());
            Ok(fill(key, &self.key))
        });
        Ok(TlsClient::from_context(context.build(), Verify::Chain))
    }
}

/// The two ends of TLS for one set of credentials.
pub(crate) struct TlsEnds {
    /// The client with the certificate, if there is one; it is tried first.
    pub(crate) by_certificate: Option<TlsClient>,
    pub(crate) by_password: Vec<TlsClient>,
    pub(crate) server: TlsServer,
    /// What the server accepts: the authorities, and the keys.
    authorities: Vec<X509>,
    keys: Vec<SharedKey>,
}

impl TlsEnds {
    fn accepts_all_of(&self, other: &Self) -> bool {
        other.authorities.iter().all(|authority| self.authorities.contains(authority))
            && other.keys.iter().all(|key| self.keys.iter().any(|own| own.identity == key.identity))
    }
}

/// The credentials, ready for handshakes.
pub(crate) struct Keyring {
    /// The hosts of the configuration, for which the certificate of a client may be.
    member_hosts: Vec<String>,
    ends: Mutex<Arc<TlsEnds>>,
    /// Changes when a password or an authority is no longer accepted.
    withdrawals: watch::Sender<()>,
}

/// Returns the host of `host:port`.
pub(crate) fn host_of(addr: &str) -> &str {
    hathi_dcs::split_host_port(addr).0
}

impl Keyring {
    /// Stretches the passwords, which blocks for some 30 ms each, and reads the files. `members`: their `host:port`.
    pub(crate) fn new<'a>(
        credentials: &Credentials,
        cluster: &str,
        members: impl IntoIterator<Item = &'a String>,
    ) -> Result<Arc<Self>, StartError> {
        let member_hosts: Vec<_> =
            members.into_iter().map(|addr| host_of(addr).to_owned()).collect();
        let (certificate, keys) =
            (credentials.certificate.as_ref(), credentials.keys(cluster, &[])?);
        let ends = build_ends(certificate, &keys, &member_hosts)?;
        let (ends, withdrawals) = (Mutex::new(ends), watch::Sender::new(()));
        Ok(Arc::new(Self { member_hosts, ends, withdrawals }))
    }

    /// Returns a server that also accepts certificates for the hosts of these addresses.
    pub(crate) fn server<'a>(
        self: &Arc<Self>,
        members: impl Iterator<Item = &'a String>,
    ) -> TlsServer {
        let mut hosts = self.member_hosts.clone();
        hosts.extend(
            members
                .map(|addr| host_of(addr).to_owned())
                .filter(|host| !self.member_hosts.contains(host)),
        );
        self.ends().server.with_check(ClientCheck::RequiredFor(hosts))
    }

    /// Returns the ends for a new connection.
    pub(crate) fn ends(&self) -> Arc<TlsEnds> {
        self.ends.lock().clone()
    }

    /// Returns a receiver that changes when a credential is withdrawn. A server takes it before its ends, so that it
    /// misses no withdrawal.
    pub(crate) fn withdrawals(&self) -> watch::Receiver<()> {
        self.withdrawals.subscribe()
    }

    /// Prepares the replacement of all credentials. Blocks like [`Self::new`], so the store's thread must not call it.
    ///
    /// If the new ones lack a password or an authority, all incoming connections end. The members that still have a
    /// credential connect again with their next request.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        credentials: &Credentials,
        cluster: &str,
    ) -> Result<PendingCredentials, StartError> {
        let (certificate, keys) =
            (credentials.certificate.as_ref(), credentials.keys(cluster, &self.ends().keys)?);
        let new = build_ends(certificate, &keys, &self.member_hosts)?;
        let keyring = self.clone();
        Ok(PendingCredentials::new(move || {
            let old = std::mem::replace(&mut *keyring.ends.lock(), new.clone());
            if !new.accepts_all_of(&old) {
                keyring.withdrawals.send_replace(());
            }
        }))
    }
}

fn build_ends(
    certificate: Option<&CertificateFiles>,
    keys: &[SharedKey],
    member_hosts: &[String],
) -> Result<Arc<TlsEnds>, StartError> {
    // The authorities are read before OpenSSL reads them, so the next replacement notices one that is removed between.
    let authorities = certificate.map_or(Ok(Vec::new()), CertificateFiles::authorities)?;
    let mut server = match certificate {
        Some(files) => files.server_files().context()?,
        None => hathi_tls::new_context()?,
    };
    server.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    server.set_ciphersuites(hathi_tls::SHARED_KEY_SUITES)?;
    server.set_num_tickets(0)?;
    let accepted = keys.to_vec();
    server.set_psk_server_callback(move |_, identity, key| {
        let offered = accepted.iter().find(|one| Some(one.identity.as_bytes()) == identity);
        Ok(offered.map_or(0, |one| fill(key, &one.key)))
    });
    Ok(Arc::new(TlsEnds {
        by_certificate: certificate.map(CertificateFiles::client).transpose()?,
        by_password: keys.iter().cloned().map(SharedKey::client).collect::<Result<_, _>>()?,
        // A handshake with a shared key asks for no certificate.
        server: TlsServer::new(server, ClientCheck::RequiredFor(member_hosts.to_vec())),
        authorities,
        keys: keys.to_vec(),
    }))
}

//! The authority of a cluster, and the certificate of one node.
//!
//! The authority's key is derived from the cluster's secret, like the passwords. So each node makes the same authority
//! and signs its own certificate, no file is copied, and no file has the authority's key.

use crate::secret::derive;
use crate::{ClusterSecret, SecretError};
use openssl::asn1::Asn1Time;
use openssl::bn::{BigNum, BigNumContext, MsbOption};
use openssl::ec::{EcGroup, EcKey, EcPoint};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::x509::extension::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAlternativeName,
    SubjectKeyIdentifier,
};
use openssl::x509::{X509, X509Builder, X509Name, X509NameRef};
use std::net::IpAddr;

/// The days for which a node's certificate is valid.
pub const DEFAULT_DAYS: u32 = 1826;
/// RFC 5280's value for "no end". The authority lasts as long as the secret.
const NO_END: &str = "99991231235959Z";

/// The authority of one cluster.
pub struct Authority {
    key: PKey<Private>,
    certificate: X509,
}

impl Authority {
    /// Makes the authority of this secret.
    ///
    /// # Errors
    /// OpenSSL has failed.
    pub fn derive(secret: &ClusterSecret, cluster: &str) -> Result<Self, SecretError> {
        let (curve, mut context) = (curve()?, BigNumContext::new()?);
        // 248 bits are always below the order of the curve.
        let number = BigNum::from_slice(&derive(&secret.0, "certificate authority")[..31])?;
        let mut point = EcPoint::new(&curve)?;
        point.mul_generator2(&curve, &number, &mut context)?;
        let key = PKey::from_ec_key(EcKey::from_private_components(&curve, &number, &point)?)?;
        // The digits tell the authorities of two clusters of one name apart.
        let name = format!("hathi {cluster:.48} {:.8}", secret.password("name of the authority"));
        let name = common_name(&name)?;
        let mut builder = begin_authority(&name, &key)?;
        builder.set_issuer_name(&name)?;
        builder.sign(&key, MessageDigest::sha256())?;
        Ok(Self { key, certificate: builder.build() })
    }

    /// True if this authority, as any node has made it, signed the certificate.
    pub fn has_signed(&self, certificate: &X509) -> bool {
        certificate.verify(&self.key).unwrap_or(false)
    }

    /// Returns the certificate of the authority, as PEM. It is public.
    ///
    /// # Errors
    /// OpenSSL has failed.
    pub fn certificate(&self) -> Result<String, SecretError> {
        to_pem([&self.certificate].into_iter())
    }

    /// Returns a certificate in which this authority signs its successor, as PEM.
    pub(crate) fn vouch_for(&self, successor: &Self) -> Result<String, SecretError> {
        let mut builder = begin_authority(successor.certificate.subject_name(), &successor.key)?;
        builder.set_issuer_name(self.certificate.subject_name())?;
        let context = builder.x509v3_context(Some(&self.certificate), None);
        let issuer = AuthorityKeyIdentifier::new().keyid(true).build(&context)?;
        builder.append_extension(issuer)?;
        builder.sign(&self.key, MessageDigest::sha256())?;
        to_pem([&builder.build()].into_iter())
    }

    /// Returns a certificate for a server and a client on these hosts, then `chain` (see [`crate::NodeFile::chain`]),
    /// then its new key, as PEM. They are one file, so that no reader finds one without the other.
    ///
    /// # Errors
    /// OpenSSL has failed.
    pub fn issue(&self, hosts: &[String], days: u32, chain: &str) -> Result<String, SecretError> {
        self.issue_for(ExtendedKeyUsage::new().server_auth().client_auth(), hosts, days, chain)
    }

    /// As [`Self::issue`], for a server that must not pass for a member when it connects.
    ///
    /// # Errors
    /// OpenSSL has failed.
    pub fn issue_for_server(&self, hosts: &[String], chain: &str) -> Result<String, SecretError> {
        self.issue_for(ExtendedKeyUsage::new().server_auth(), hosts, DEFAULT_DAYS, chain)
    }

    fn issue_for(
        &self,
        usage: &ExtendedKeyUsage,
        hosts: &[String],
        days: u32,
        chain: &str,
    ) -> Result<String, SecretError> {
        let key = PKey::from_ec_key(EcKey::generate(&*curve()?)?)?;
        // libpq before release 15 finds an address only in the CN.
        let name = hosts.first().map_or("", String::as_str);
        let name = common_name(&format!("{name:.64}"))?;
        let mut builder = begin_certificate(&name, &key, &Asn1Time::days_from_now(days)?)?;
        builder.set_issuer_name(self.certificate.subject_name())?;
        let mut names = SubjectAlternativeName::new();
        for host in hosts {
            if host.parse::<IpAddr>().is_ok() {
                names.ip(host)
            } else {
                names.dns(host)
            };
        }
        let context = builder.x509v3_context(Some(&self.certificate), None);
        let extensions = [
            names.build(&context)?,
            // Without the serial number, which differs from node to node.
            AuthorityKeyIdentifier::new().keyid(true).build(&context)?,
            BasicConstraints::new().critical().build()?,
            KeyUsage::new().critical().digital_signature().build()?,
            usage.build()?,
        ];
        extensions.into_iter().try_for_each(|extension| builder.append_extension(extension))?;
        builder.sign(&self.key, MessageDigest::sha256())?;
        let key = key.private_key_to_pem_pkcs8()?;
        Ok(to_pem([&builder.build()].into_iter())? + chain + &String::from_utf8_lossy(&key))
    }
}

pub(crate) fn to_pem<'a>(all: impl Iterator<Item = &'a X509>) -> Result<String, SecretError> {
    all.map(|one| Ok(String::from_utf8_lossy(&one.to_pem()?).into_owned())).collect()
}

/// Every client of PostgreSQL and every browser has this curve.
fn curve() -> Result<EcGroup, ErrorStack> {
    EcGroup::from_curve_name(Nid::X9_62_PRIME256V1)
}

fn common_name(name: &str) -> Result<X509Name, ErrorStack> {
    let mut builder = X509Name::builder()?;
    builder.append_entry_by_nid(Nid::COMMONNAME, name)?;
    Ok(builder.build())
}

/// The length of a path is not limited, because each rotation of the secret adds an authority to it.
fn begin_authority(name: &X509NameRef, key: &PKey<Private>) -> Result<X509Builder, ErrorStack> {
    let mut builder = begin_certificate(name, key, &Asn1Time::from_str_x509(NO_END)?)?;
    builder.append_extension(BasicConstraints::new().critical().ca().build()?)?;
    builder.append_extension(KeyUsage::new().critical().key_cert_sign().crl_sign().build()?)?;
    Ok(builder)
}

fn begin_certificate(
    name: &X509NameRef,
    key: &PKey<Private>,
    end: &Asn1Time,
) -> Result<X509Builder, ErrorStack> {
    let (mut builder, mut serial) = (X509::builder()?, BigNum::new()?);
    serial.rand(127, MsbOption::ONE, false)?;
    builder.set_version(2)?;
    builder.set_serial_number(&*serial.to_asn1_integer()?)?;
    builder.set_subject_name(name)?;
    builder.set_pubkey(key)?;
    // The clock of another node may be behind.
    builder.set_not_before(&*Asn1Time::from_unix(chrono::Utc::now().timestamp() - 86_400)?)?;
    builder.set_not_after(end)?;
    builder.append_extension(
        SubjectKeyIdentifier::new().build(&builder.x509v3_context(None, None))?,
    )?;
    Ok(builder)
}

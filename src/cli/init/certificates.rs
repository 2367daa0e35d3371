//! The authority of a cluster, and the certificate of one node. (PKG-047)
//!
//! The authority's key is derived from the cluster's secret, like the passwords. So each node makes the same authority
//! and signs its own certificate, no file is copied, and no file has the authority's key.

use super::secret::ClusterSecret;
use crate::cli::configuration_file;
use anyhow::Context;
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
use openssl::x509::{X509, X509Builder, X509Name};
use std::net::IpAddr;
use std::path::Path;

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
    pub fn derive(secret: &ClusterSecret, cluster: &str) -> Result<Self, ErrorStack> {
        let (curve, mut context) = (curve()?, BigNumContext::new()?);
        // 248 bits are always below the order of the curve.
        let number = BigNum::from_slice(&secret.derive("certificate authority")[..31])?;
        let mut point = EcPoint::new(&curve)?;
        point.mul_generator2(&curve, &number, &mut context)?;
        let key = PKey::from_ec_key(EcKey::from_private_components(&curve, &number, &point)?)?;
        // The digits tell the authorities of two clusters of one name apart.
        let name = format!("hathi {cluster:.48} {:.8}", secret.password("name of the authority"));
        let mut builder = begin_certificate(&name, &key, &Asn1Time::from_str_x509(NO_END)?)?;
        builder.set_issuer_name(&*common_name(&name)?)?;
        builder.append_extension(BasicConstraints::new().critical().ca().pathlen(0).build()?)?;
        builder.append_extension(KeyUsage::new().critical().key_cert_sign().crl_sign().build()?)?;
        builder.sign(&key, MessageDigest::sha256())?;
        Ok(Self { key, certificate: builder.build() })
    }

    /// True if this authority, as any node has made it, signed the certificate.
    pub fn has_signed(&self, certificate: &X509) -> bool {
        certificate.verify(&self.key).unwrap_or(false)
    }

    /// Returns a certificate for a server and a client on these hosts, followed by its new key, as PEM.
    fn issue(&self, hosts: &[String], days: u32) -> Result<Vec<u8>, ErrorStack> {
        let key = PKey::from_ec_key(EcKey::generate(&*curve()?)?)?;
        // libpq before release 15 finds an address only in the CN.
        let name = hosts.first().map_or("", String::as_str);
        let mut builder =
            begin_certificate(&format!("{name:.64}"), &key, &Asn1Time::days_from_now(days)?)?;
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
            ExtendedKeyUsage::new().server_auth().client_auth().build()?,
        ];
        extensions.into_iter().try_for_each(|extension| builder.append_extension(extension))?;
        builder.sign(&self.key, MessageDigest::sha256())?;
        Ok([builder.build().to_pem()?, key.private_key_to_pem_pkcs8()?].concat())
    }

    /// Replaces a file by a new certificate with its key. They are one file, so that no reader finds one without the
    /// other. `owner`: as for [`configuration_file::write`].
    ///
    /// # Errors
    /// One line; an old file is as it was.
    pub fn write_node_file(
        &self,
        file: &Path,
        hosts: &[String],
        days: u32,
        owner: Option<(u32, u32)>,
    ) -> anyhow::Result<()> {
        let pem = self.issue(hosts, days).context("OpenSSL cannot make the certificate")?;
        configuration_file::write(file, &String::from_utf8(pem)?, true, owner)
    }

    /// Writes the certificate of the authority, which every user may read.
    ///
    /// # Errors
    /// One line that names the file.
    pub fn write_certificate(&self, file: &Path, owner: Option<(u32, u32)>) -> anyhow::Result<()> {
        let text = String::from_utf8(self.certificate.to_pem()?)?;
        configuration_file::write_with_mode(file, &text, true, owner, 0o644)
    }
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

fn begin_certificate(
    name: &str,
    key: &PKey<Private>,
    end: &Asn1Time,
) -> Result<X509Builder, ErrorStack> {
    let (mut builder, mut serial) = (X509::builder()?, BigNum::new()?);
    serial.rand(127, MsbOption::ONE, false)?;
    builder.set_version(2)?;
    builder.set_serial_number(&*serial.to_asn1_integer()?)?;
    builder.set_subject_name(&*common_name(name)?)?;
    builder.set_pubkey(key)?;
    // The clock of another node may be behind.
    builder.set_not_before(&*Asn1Time::from_unix(chrono::Utc::now().timestamp() - 86_400)?)?;
    builder.set_not_after(end)?;
    builder.append_extension(
        SubjectKeyIdentifier::new().build(&builder.x509v3_context(None, None))?,
    )?;
    Ok(builder)
}

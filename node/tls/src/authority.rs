//! Certificate authorities, for the cluster's nodes and for client ports.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SanType, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use weft_host::{Disk, Host, OpenMode};

use crate::credentials::{HINT, file_error, is_authority, name_of, read_pem};
use crate::{NAME_BYTES_MAX, PkiError};

/// How long a CA's certificate is valid.
const CA_VALID: Duration = Duration::from_secs(20 * 365 * 86_400);
/// How long a node's certificate is valid.
const NODE_VALID: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The prefix of a CA's common name. The cluster's name follows it.
const CA_NAME: &str = "weft CA ";
/// PKCS#8 v1 of an Ed25519 key, up to the 32 bytes of the key itself (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// The key algorithm of a CA and of the certificates that it issues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAlgorithm {
    /// Ed25519, for nodes. The key is generated from the host's entropy.
    Ed25519,
    /// ECDSA on P-256, for client ports. Browsers and gRPC's C core (Python, Ruby) do not support Ed25519.
    P256,
}

/// A certificate authority (CA), which issues certificates for a cluster's nodes, or for ports and their clients.
pub struct Authority {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key as PEM.
pub struct IssuedCertificate {
    /// The certificate.
    pub cert_pem: String,
    /// The private key (PKCS#8). Keep it secret.
    pub key_pem: String,
}

impl Authority {
    /// Creates a CA for a cluster's nodes, valid for 20 years. The key comes from `host`'s entropy.
    ///
    /// # Errors
    /// Fails if the cluster name is invalid.
    pub fn create(host: &dyn Host, cluster_name: &str) -> Result<Authority, PkiError> {
        Authority::create_with(host, cluster_name, KeyAlgorithm::Ed25519)
    }

    /// Like [`Authority::create`], with the algorithm `keys`.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn create_with(host: &dyn Host, name: &str, keys: KeyAlgorithm) -> Result<Authority, PkiError> {
        check_name(name)?;
        let key = new_key(host, keys)?;
        let mut params = params(host, &format!("{CA_NAME}{name}"), CA_VALID);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let cert = params.self_signed(&key).map_err(generation_error)?;
        Ok(Authority { cert_pem: cert.pem(), issuer: Issuer::new(params, key) })
    }

    /// The CA's own certificate and key.
    pub fn issued(&self) -> IssuedCertificate {
        IssuedCertificate { cert_pem: self.cert_pem.clone(), key_pem: self.issuer.key().serialize_pem() }
    }

    /// Loads a CA's certificate and key.
    ///
    /// # Errors
    /// Fails if a file is missing or is not PEM, if the certificate is not a CA's, or if the key does not match it.
    pub fn load(disk: &dyn Disk, cert: &Path, key: &Path) -> Result<Authority, PkiError> {
        let pem = IssuedCertificate { cert_pem: read_pem(disk, cert, HINT)?, key_pem: read_pem(disk, key, HINT)? };
        Authority::parse(pem, cert, key)
    }

    /// Like [`Authority::load`], for the files' contents. `cert` and `key` name them in errors.
    ///
    /// # Errors
    /// As for [`Authority::load`].
    pub fn parse(pem: IssuedCertificate, cert: &Path, key: &Path) -> Result<Authority, PkiError> {
        let IssuedCertificate { cert_pem, key_pem } = pem;
        let key_pair = KeyPair::from_pem(&key_pem)
            .map_err(|error| file_error(key, format!("contains no usable PEM private key: {error}")))?;
        let parsed = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|error| file_error(cert, format!("contains no PEM certificate: {error}")))?;
        if !is_authority(&parsed) {
            return Err(file_error(cert, "is not a CA certificate; create one with `weft ca init`".into()));
        }
        if !same_key(&parsed, &key_pair) {
            return Err(file_error(key, format!("is not the key of {}", cert.display())));
        }
        let issuer = Issuer::from_ca_cert_der(&parsed, key_pair)
            .map_err(|error| file_error(cert, format!("is not usable as a CA: {error}")))?;
        Ok(Authority { cert_pem, issuer })
    }

    /// Creates a replacement CA with the same name and key algorithm.
    ///
    /// # Errors
    /// As for [`Authority::create_with`].
    pub fn successor(&self, host: &dyn Host) -> Result<Authority, PkiError> {
        let own = CertificateDer::from_pem_slice(self.cert_pem.as_bytes()).ok().and_then(|cert| name_of(&cert));
        // A CA that Weft did not create can have any name.
        let name = own.as_deref().and_then(|name| name.strip_prefix(CA_NAME)).unwrap_or("weft");
        Authority::create_with(host, name, self.keys())
    }

    /// Returns the key algorithm for issued certificates: Ed25519 if the CA uses it, and P-256 otherwise.
    fn keys(&self) -> KeyAlgorithm {
        if self.issuer.key().is_compatible(&PKCS_ED25519) { KeyAlgorithm::Ed25519 } else { KeyAlgorithm::P256 }
    }

    /// Issues a certificate as [`Authority::issue_for`] does, valid for 10 years.
    ///
    /// # Errors
    /// As for [`Authority::issue_for`].
    pub fn issue(
        &self,
        host: &dyn Host,
        name: &str,
        dns: &[String],
        ips: &[IpAddr],
    ) -> Result<IssuedCertificate, PkiError> {
        self.issue_for(host, name, dns, ips, NODE_VALID)
    }

    /// Issues a certificate for the node `name`, which expires after `valid`.
    ///
    /// `dns` and `ips` become subject alternative names. Links ignore them, but other TLS clients check them.
    ///
    /// # Errors
    /// Fails unless `name` has 1 to 63 characters of `a-z A-Z 0-9 . _ -` and starts with a letter or digit, or if a DNS
    /// name is not ASCII.
    pub fn issue_for(
        &self,
        host: &dyn Host,
        name: &str,
        dns: &[String],
        ips: &[IpAddr],
        valid: Duration,
    ) -> Result<IssuedCertificate, PkiError> {
        check_name(name)?;
        let key = new_key(host, self.keys())?;
        let mut params = params(host, name, valid);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        for dns_name in std::iter::once(name).chain(dns.iter().map(String::as_str)) {
            let san = dns_name
                .try_into()
                .map_err(|_| PkiError::Invalid(format!("`{dns_name}` is not a DNS name: only ASCII is allowed")))?;
            params.subject_alt_names.push(SanType::DnsName(san));
        }
        params.subject_alt_names.extend(ips.iter().copied().map(SanType::IpAddress));
        params.use_authority_key_identifier_extension = true;
        let cert = params.signed_by(&key, &self.issuer).map_err(generation_error)?;
        Ok(IssuedCertificate { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
    }
}

impl IssuedCertificate {
    /// Writes both files, the key first. `disk` determines their permissions.
    ///
    /// # Errors
    /// Fails if either file exists or cannot be written.
    pub fn store(&self, disk: &dyn Disk, cert: &Path, key: &Path) -> Result<(), PkiError> {
        for file in [key, cert] {
            if disk.exists(file) {
                return Err(file_error(
                    file,
                    "already exists and will not be overwritten: choose another directory".into(),
                ));
            }
        }
        write_new(disk, key, &self.key_pem)?;
        write_new(disk, cert, &self.cert_pem)
    }

    /// Like [`IssuedCertificate::store`], but replaces existing files. The replacement is not atomic.
    ///
    /// # Errors
    /// Fails if a file cannot be removed or written.
    pub fn replace(&self, disk: &dyn Disk, cert: &Path, key: &Path) -> Result<(), PkiError> {
        for file in [key, cert] {
            if disk.exists(file) {
                disk.remove(file).map_err(|error| file_error(file, format!("cannot be replaced: {error}")))?;
            }
        }
        self.store(disk, cert, key)
    }
}

fn params(host: &dyn Host, common_name: &str, valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Backdate the certificate, so that a node whose clock is behind can still join.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    let now = Duration::from_millis(u64::try_from(host.wall().0).unwrap_or(0)).min(Duration::from_secs(1 << 36));
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now.max(Duration::from_secs(1_577_836_800)) + valid;
    let mut serial = [0; 16];
    host.entropy(&mut serial);
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

fn new_key(host: &dyn Host, keys: KeyAlgorithm) -> Result<KeyPair, PkiError> {
    if keys == KeyAlgorithm::P256 {
        return KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_error);
    }
    let mut pkcs8 = [0; 48];
    pkcs8[..16].copy_from_slice(&ED25519_PKCS8_PREFIX);
    host.entropy(&mut pkcs8[16..]);
    KeyPair::try_from(&pkcs8[..]).map_err(generation_error)
}

fn check_name(name: &str) -> Result<(), PkiError> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if name.len() <= NAME_BYTES_MAX && starts_well && name.chars().all(legal) {
        return Ok(());
    }
    Err(PkiError::Invalid(format!(
        "`{name}` is not a valid name: use 1 to {NAME_BYTES_MAX} characters of a-z A-Z 0-9 . _ - and start with a letter or digit"
    )))
}

fn same_key(cert: &CertificateDer<'_>, key: &KeyPair) -> bool {
    use rcgen::PublicKeyData;
    x509_parser::parse_x509_certificate(cert)
        .is_ok_and(|(_, cert)| cert.public_key().subject_public_key.data.as_ref() == key.der_bytes())
}

fn write_new(disk: &dyn Disk, path: &Path, text: &str) -> Result<(), PkiError> {
    let write = || {
        let file = disk.open(path, OpenMode::Create)?;
        file.write_at(text.as_bytes(), 0)?;
        file.sync_data()
    };
    write().map_err(|error| file_error(path, format!("cannot be written: {error}")))
}

fn generation_error(error: rcgen::Error) -> PkiError {
    PkiError::Invalid(format!("cannot create the certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;

    #[test]
    fn rejects_invalid_names() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = Authority::create(&host, "c1").unwrap();
        for name in ["", "-a", "a b", "ä", &"x".repeat(64)] {
            assert!(matches!(ca.issue(&host, name, &[], &[]), Err(PkiError::Invalid(_))), "{name}");
        }
        assert!(ca.issue(&host, "n1", &["ä".into()], &[]).is_err());
    }
}

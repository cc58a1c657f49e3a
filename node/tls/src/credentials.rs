//! Loading and verification of certificates, keys and trusted CAs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use weft_cluster_base::ids::Millis;
use weft_host::{Disk, OpenMode};

use crate::rustls_config::provider;
use crate::{IssuedCertificate, PkiError, ServerTlsConfig, TlsConfig};

/// The largest PEM file read.
const PEM_BYTES_MAX: u64 = 1 << 20;
/// The remedy that is appended to the error if one of the cluster's certificate files cannot be opened.
pub(crate) const HINT: &str = "; create certificates with `weft ca init` and `weft ca issue`";

/// The number of public key bytes in a CA's ID, which only has to distinguish a few CAs.
const ID_BYTES: usize = 8;

/// A certificate chain, its private key, and the CAs that its holder trusts.
pub struct Credentials {
    /// The node's name in its certificate.
    pub name: String,
    /// The certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The certificate's private key.
    pub key: PrivateKeyDer<'static>,
    /// The trusted CAs: the cluster's for a node, and `client_ca` for a client port.
    pub roots: Arc<RootCertStore>,
}

/// The public part of [`Credentials`], which is compared to detect changes.
#[derive(Clone)]
pub struct Certificate {
    chain: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    /// The expiry time.
    pub expires_at: Millis,
}

impl Credentials {
    /// Returns the public part, without the key.
    pub fn certificate(&self) -> Certificate {
        let expires_at = self.chain.first().map_or(Millis(0), expiry_of);
        Certificate { chain: self.chain.clone(), roots: self.roots.clone(), expires_at }
    }
}

/// Returns a certificate's expiry time, or the Unix epoch if it cannot be parsed.
pub(crate) fn expiry_of(cert: &CertificateDer<'_>) -> Millis {
    let parsed = x509_parser::parse_x509_certificate(cert);
    Millis(parsed.map_or(0, |(_, cert)| cert.validity().not_after.timestamp().saturating_mul(1_000)))
}

impl Certificate {
    /// Returns the ID of each trusted CA, and whether this certificate verifies against it at `now`.
    pub fn authorities(&self, now: Millis) -> Vec<(String, bool)> {
        let is_of = |authority: &TrustAnchor<'static>| {
            let alone = RootCertStore { roots: vec![authority.clone()] };
            verify(&self.chain, &alone, &provider(), Some(unix_time(now))).is_ok()
        };
        self.roots.roots.iter().map(|authority| (authority_id(authority), is_of(authority))).collect()
    }
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Certificate) -> bool {
        self.chain == other.chain && self.roots.roots == other.roots.roots
    }
}

/// Loads a node's credentials from their files.
///
/// # Errors
/// Fails if a file is missing or invalid.
pub fn load(disk: &dyn Disk, files: &TlsConfig) -> Result<Credentials, PkiError> {
    let TlsConfig { ca, cert, key } = files;
    let ca_pem = read_pem(disk, ca, HINT)?;
    let cert_pem = read_pem(disk, cert, HINT)?;
    let key_pem = read_pem(disk, key, HINT)?;
    build(&ca_pem, &cert_pem, &key_pem).map_err(|(part, reason)| match part {
        Part::Ca => file_error(ca, reason),
        Part::Cert => file_error(cert, reason),
        Part::Key => file_error(key, reason),
    })
}

/// Loads a client port's certificate, its key and its client CAs. The certificate may come from any CA, and needs no
/// node name.
///
/// # Errors
/// Fails if a file is missing or invalid.
pub fn load_server(disk: &dyn Disk, files: &ServerTlsConfig) -> Result<Credentials, PkiError> {
    let ServerTlsConfig { cert, key, client_ca, .. } = files;
    let cert_pem = read_pem(disk, cert, "")?;
    let key_pem = read_pem(disk, key, "")?;
    let chain = certificates(&cert_pem).map_err(|reason| file_error(cert, reason))?;
    let name = name_of(&chain[0]).unwrap_or_default();
    let key = key_of(&chain, &name, &key_pem).map_err(|reason| file_error(key, reason))?;
    let trusted = if client_ca.as_os_str().is_empty() { RootCertStore::empty() } else { roots(disk, client_ca)? };
    Ok(Credentials { name, chain, key, roots: Arc::new(trusted) })
}

/// Returns the errors in a port's files: one for each unreadable file, or else the first invalid content.
pub fn server_file_errors(disk: &dyn Disk, files: &ServerTlsConfig) -> Vec<PkiError> {
    let named = [&files.cert, &files.key, &files.client_ca].into_iter().filter(|file| !file.as_os_str().is_empty());
    let errors: Vec<PkiError> = named.filter_map(|file| read_pem(disk, file, "").err()).collect();
    if errors.is_empty() { load_server(disk, files).err().into_iter().collect() } else { errors }
}

/// Returns an error for each of a node's files that cannot be read.
pub fn unreadable_files(disk: &dyn Disk, files: &TlsConfig) -> Vec<PkiError> {
    [&files.ca, &files.cert, &files.key].into_iter().filter_map(|file| read_pem(disk, file, HINT).err()).collect()
}

/// Builds credentials from PEM text.
///
/// # Errors
/// Fails if the CA, the certificate or the key is invalid, or if the key does not match the certificate.
pub fn credentials(ca_pem: &str, issued: &IssuedCertificate) -> Result<Credentials, PkiError> {
    build(ca_pem, &issued.cert_pem, &issued.key_pem).map_err(|(_, reason)| PkiError::Invalid(reason))
}

/// The reason why trust anchors cannot be loaded. For PEM text, it is a phrase that follows the name of the text's source.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RootsError(String);

/// Loads the trust anchors in a PEM file, which may be CAs or self-signed server certificates.
///
/// # Errors
/// Fails if the file is missing or invalid.
pub fn roots(disk: &dyn Disk, file: &Path) -> Result<RootCertStore, PkiError> {
    roots_in(&read_pem(disk, file, "")?).map_err(|reason| file_error(file, reason.to_string()))
}

/// Like [`roots`], from PEM text.
///
/// # Errors
/// Fails if the text has no certificate, or an invalid one.
pub fn roots_in(pem: &str) -> Result<RootCertStore, RootsError> {
    certificates(pem).and_then(trust_store).map_err(RootsError)
}

/// Loads the system's trust store. This reads files, so it must not run on an async worker.
///
/// # Errors
/// Fails if the store has no usable certificate.
pub fn system_roots() -> Result<RootCertStore, RootsError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // System stores often contain a few unparsable certificates, which are skipped.
    roots.add_parsable_certificates(found.certs);
    match (roots.is_empty(), found.errors.first()) {
        (false, _) => Ok(roots),
        (true, None) => Err(RootsError("the system trust store has no CA certificates".into())),
        (true, Some(error)) => Err(RootsError(format!("the system trust store cannot be read: {error}"))),
    }
}

/// Verifies a node's certificate against its CA at `now`, and returns its expiry time.
///
/// # Errors
/// Fails if the certificate has expired, is not valid yet, or is from another CA. The error names the file `cert`.
pub fn check(credentials: &Credentials, cert: &Path, now: Millis) -> Result<Millis, PkiError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(&credentials.chain[0])
        .map_err(|error| file_error(cert, format!("cannot be parsed: {error}")))?;
    let validity = parsed.validity();
    let provider = provider();
    verify(&credentials.chain, &credentials.roots, &provider, Some(unix_time(now))).map_err(|error| {
        let reason = match error {
            rustls::Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
                format!("has expired (valid until {}): issue a new one with `weft ca issue`", validity.not_after)
            }
            rustls::Error::InvalidCertificate(
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            ) => format!("is not valid before {}: check this machine's clock", validity.not_before),
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                "is not signed by the CA in tls.ca".to_owned()
            }
            error => format!("cannot be verified with the CA in tls.ca: {error}"),
        };
        file_error(cert, reason)
    })?;
    Ok(Millis(validity.not_after.timestamp().saturating_mul(1_000)))
}

/// Checks that a chain leads to one of the roots, and is valid at `now`.
pub fn verify(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
    now: Option<UnixTime>,
) -> Result<(), rustls::Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let now = now.ok_or(rustls::Error::FailedToGetCurrentTime)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(leaf)?,
        roots,
        intermediates,
        now,
        algorithms,
    )
}

/// The node name in a certificate: its common name, or its first DNS name.
pub fn name_of(cert: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(cert).ok()?;
    let common = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    if let Some(name) = common {
        return Some(name.to_owned());
    }
    let names = parsed.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        x509_parser::extensions::GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    })
}

/// Returns a client's name from its certificate's subject alternative names: the first URI (as in SPIFFE), or else the
/// first email address, or else the first DNS name.
pub(crate) fn client_name(cert: &CertificateDer<'_>) -> Option<String> {
    use x509_parser::extensions::GeneralName;
    let (_, parsed) = x509_parser::parse_x509_certificate(cert).ok()?;
    let names = &parsed.subject_alternative_name().ok()??.value.general_names;
    let first = |of: fn(&GeneralName<'_>) -> Option<String>| names.iter().find_map(of);
    let uri = |name: &GeneralName<'_>| if let GeneralName::URI(uri) = name { Some((*uri).to_owned()) } else { None };
    let mail =
        |name: &GeneralName<'_>| if let GeneralName::RFC822Name(at) = name { Some((*at).to_owned()) } else { None };
    let dns =
        |name: &GeneralName<'_>| if let GeneralName::DNSName(dns) = name { Some((*dns).to_owned()) } else { None };
    first(uri).or_else(|| first(mail)).or_else(|| first(dns))
}

/// The PEM input that an error refers to.
enum Part {
    Ca,
    Cert,
    Key,
}

fn build(ca_pem: &str, cert_pem: &str, key_pem: &str) -> Result<Credentials, (Part, String)> {
    let of = |part: fn() -> Part| move |reason: String| (part(), reason);
    let authorities = certificates(ca_pem).map_err(of(|| Part::Ca))?;
    if !authorities.iter().all(is_authority) {
        return Err((Part::Ca, "is not a CA certificate; use the one created by `weft ca init`".into()));
    }
    let roots = trust_store(authorities).map_err(of(|| Part::Ca))?;
    let chain = certificates(cert_pem).map_err(of(|| Part::Cert))?;
    let name = name_of(&chain[0])
        .ok_or((Part::Cert, "has no node name: it needs a common name or a DNS name (`weft ca issue NAME`)".into()))?;
    let key = key_of(&chain, &name, key_pem).map_err(of(|| Part::Key))?;
    Ok(Credentials { name, chain, key, roots: Arc::new(roots) })
}

/// Parses a private key and checks that it matches `chain`. `name` is for the error message.
fn key_of(chain: &[CertificateDer<'static>], name: &str, pem: &str) -> Result<PrivateKeyDer<'static>, String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes());
    let key = key.map_err(|error| format!("contains no PEM private key: {error}"))?;
    CertifiedKey::from_der(chain.to_vec(), key.clone_key(), &provider())
        .map_err(|error| format!("is not the key of the certificate of `{name}`: {error}"))?;
    Ok(key)
}

/// Parses all certificates in `pem`. Fails if there are none.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| format!("contains a malformed PEM block: {error}"))?;
    if found.is_empty() { Err("contains no PEM certificate".into()) } else { Ok(found) }
}

fn trust_store(certificates: Vec<CertificateDer<'static>>) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate).map_err(|error| format!("contains an unusable certificate: {error}"))?;
    }
    Ok(roots)
}

/// Returns a CA's ID for output and metrics: the last bytes of its public key, in hexadecimal.
pub(crate) fn authority_id(authority: &TrustAnchor<'_>) -> String {
    let key = authority.subject_public_key_info.as_ref();
    HEXLOWER.encode(&key[key.len().saturating_sub(ID_BYTES)..])
}

pub(crate) fn unix_time(at: Millis) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(u64::try_from(at.0).unwrap_or(0)))
}

pub(crate) fn is_authority(cert: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(cert).is_ok_and(|(_, cert)| cert.is_ca())
}

/// Reads a PEM file. `hint` is appended to the error if it cannot be opened.
pub fn read_pem(disk: &dyn Disk, path: &Path, hint: &str) -> Result<String, PkiError> {
    let file = disk
        .open(path, OpenMode::Read)
        .map_err(|error| file_error(path, format!("cannot be opened: {error}{hint}")))?;
    let read_error = |error| file_error(path, format!("cannot be read: {error}"));
    let bytes = file.len().map_err(read_error)?;
    if bytes > PEM_BYTES_MAX {
        return Err(file_error(path, format!("has {bytes} bytes; the limit for a PEM file is {PEM_BYTES_MAX}")));
    }
    let bytes = file.read_exact_at(bytes as usize, 0).map_err(read_error)?;
    weft_common::text::decode(&bytes).map_err(|_| file_error(path, "is not text; PEM is expected".into()))
}

/// Returns the certificates in a PEM file.
///
/// # Errors
/// Fails if the file cannot be read, or has none.
pub fn read_certificates(disk: &dyn Disk, file: &Path) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    certificates(&read_pem(disk, file, "")?).map_err(|reason| file_error(file, reason))
}

pub(crate) fn file_error(file: &Path, reason: String) -> PkiError {
    PkiError::File { file: file.into(), reason }
}

#[cfg(test)]
mod tests;

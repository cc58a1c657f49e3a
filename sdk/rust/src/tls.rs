//! TLS settings for connections to nodes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use crate::connect::Io;
use crate::error::Error;
pub(crate) use crate::transport::tls_failure::{explain, wants_certificate, wants_tls};

/// HTTP/2 as ALPN names it. Source: RFC 9113 §3.1.
const HTTP2: &[u8] = b"h2";

/// TLS settings: the trusted certificate authorities (CAs) and an optional client certificate.
///
/// By default, the client trusts the system's CAs and presents no certificate. All files are PEM. They are read again
/// for each connection, so certificates can be rotated while the client runs.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    ca: Option<PathBuf>,
    client_certificate: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Trusts only the CA certificates in this file, instead of the system's.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Tls {
        self.ca = Some(file.into());
        self
    }

    /// Sets the client certificate and its private key, for mutual TLS.
    pub fn certificate_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Tls {
        self.client_certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Returns whether a CA file or a client certificate is set.
    pub fn is_set(&self) -> bool {
        self.ca.is_some() || self.client_certificate.is_some()
    }

    /// Reads the files and builds a rustls configuration that offers the `alpn` protocols.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file cannot be read or parsed, or if there is no trusted CA.
    pub fn config(&self, alpn: &[&[u8]]) -> Result<Arc<ClientConfig>, Error> {
        #[expect(deprecated, reason = "Weft uses ring, although it has no post-quantum key exchange")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(self.trusted_roots()?), provider.clone());
        let verifier = verifier.build().map_err(|error| Error::invalid(format!("no CA is trusted: {error}")))?;
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| Error::invalid(error.to_string()))?.with_webpki_verifier(verifier);
        let mut config = match &self.client_certificate {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let found = PrivateKeyDer::from_pem_slice(read_pem(key)?.as_bytes());
                let found = found.map_err(|error| unusable(key, error))?;
                let made = builder.with_client_auth_cert(certificates(certificate)?, found);
                made.map_err(|error| {
                    Error::invalid(format!("{} and {}: {error}", certificate.display(), key.display()))
                })?
            }
        };
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    fn trusted_roots(&self) -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        let Some(file) = &self.ca else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            return Ok(roots);
        };
        for certificate in certificates(file)? {
            roots.add(certificate).map_err(|error| unusable(file, error))?;
        }
        Ok(roots)
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = CertificateDer::pem_slice_iter(read_pem(file)?.as_bytes()).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(found) if found.is_empty() => Err(unusable(file, "contains no PEM certificate")),
        found => found.map_err(|error| unusable(file, error)),
    }
}

fn read_pem(file: &Path) -> Result<String, Error> {
    let bytes = std::fs::read(file).map_err(|error| unusable(file, error))?;
    weft_common::text::decode(&bytes).map_err(|error| unusable(file, error))
}

fn unusable(file: &Path, why: impl std::fmt::Display) -> Error {
    Error::invalid(format!("{}: {why}", file.display()))
}

/// Wraps connections in TLS. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TlsDialer {
    tls: Tls,
    /// The configuration from the last successful read of the files.
    config: Arc<Mutex<Arc<ClientConfig>>>,
}

impl TlsDialer {
    /// # Errors
    /// See [`Tls::config`].
    pub(crate) fn new(tls: Tls) -> Result<TlsDialer, Error> {
        let config = Arc::new(Mutex::new(tls.config(&[HTTP2])?));
        Ok(TlsDialer { tls, config })
    }

    /// Performs the handshake with the node at `address`, whose certificate must match that host.
    pub(crate) async fn connect(&self, address: &str, io: Box<dyn Io>) -> io::Result<Box<dyn Io>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = self.newest().await;
        Ok(Box::new(TlsConnector::from(config).connect(name, io).await?))
    }

    /// Rereads the files, and falls back to the previous configuration if they are invalid.
    async fn newest(&self) -> Arc<ClientConfig> {
        let tls = self.tls.clone();
        let read =
            if tls.is_set() { tokio::task::spawn_blocking(move || tls.config(&[HTTP2])).await.ok() } else { None };
        let mut config = self.config.lock();
        match read {
            Some(Ok(read)) => *config = read,
            Some(Err(error)) => tracing::warn!(%error, "keeping the previous TLS certificates"),
            None => {}
        }
        config.clone()
    }
}

#[cfg(test)]
mod tests {
    use rustls::{AlertDescription, CertificateError};

    use super::*;

    #[test]
    fn wrong_files_are_named() {
        let missing = Tls::default().ca_file("nowhere/ca.pem").config(&[]).expect_err("it is not there").to_string();
        assert!(missing.starts_with("nowhere/ca.pem: "), "{missing}");
        let empty = Tls::default().ca_file("/dev/null").config(&[]).expect_err("it is empty").to_string();
        assert!(empty.contains("contains no PEM certificate"), "{empty}");
    }

    #[test]
    fn a_pem_file_may_have_a_mark_and_crlf_but_must_be_text() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let read = |content: &[u8]| {
            std::fs::write(&file, content).expect("the file is writable");
            certificates(file.path())
        };
        let pem = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
        let saved = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        assert_eq!(read(saved.as_bytes()).expect("a certificate"), [CertificateDer::from(vec![1, 2, 3])]);
        let error = read(&[&b"caf\xe9\n"[..], pem.as_bytes()].concat()).expect_err("Latin-1").to_string();
        assert!(error.contains("UTF-8"), "{error}");
    }

    #[test]
    fn failed_handshakes_are_explained() {
        let explained = |error: rustls::Error| explain("n1:7400", &error).expect("it is known");
        let name = ServerName::try_from("n1").expect("a name");
        let presented = vec!["weft.example".to_owned()];
        let other = CertificateError::NotValidForNameContext { expected: name, presented };
        assert!(explained(other.into()).contains("other names: weft.example"));
        assert!(explained(CertificateError::UnknownIssuer.into()).contains("--tls-ca"));
        assert!(explained(CertificateError::Expired.into()).contains("has expired"));
        assert!(explained(rustls::InvalidMessage::InvalidContentType.into()).contains("does not use TLS"));
        assert!(explained(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)).contains("--tls-cert"));
        assert_eq!(explain("n1:7400", &rustls::Error::General("odd".into())), None);
    }
}

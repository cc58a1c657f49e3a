//! Mutual TLS between parties that each have their own CA, and know each other by its fingerprint.
//!
//! The handshake accepts any CA. **It authenticates nobody until the caller has checked [`peer_fingerprint`].**

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    RootCertStore, ServerConfig, SignatureScheme,
};
use sha2::{Digest, Sha256};
use weft_host::Host;

use crate::rustls_config::rejected;
use crate::{HostClock, IssuedCertificate, RustlsConfigError, credentials, provider, verify};

/// The SHA-256 of a CA's certificate.
pub type Fingerprint = [u8; 32];

/// Returns the fingerprint of the first certificate in PEM text.
pub fn fingerprint(ca_pem: &str) -> Option<Fingerprint> {
    Some(Sha256::digest(CertificateDer::from_pem_slice(ca_pem.as_bytes()).ok()?).into())
}

/// Returns the fingerprint of the CA that has issued the peer's certificate, on a connection with one of [`configs`].
pub fn peer_fingerprint(connection: &CommonState) -> Option<Fingerprint> {
    let [_, ca] = connection.peer_certificates()? else { return None };
    Some(Sha256::digest(ca).into())
}

/// Returns the configurations of both directions, which present `certificate` and its CA.
///
/// # Errors
/// The certificates or the key are unusable.
pub fn configs(
    host: &Arc<dyn Host>,
    ca_pem: &str,
    certificate: &IssuedCertificate,
    alpn: &[u8],
) -> Result<(ClientConfig, ServerConfig), RustlsConfigError> {
    let mut own = credentials(ca_pem, certificate).map_err(rejected)?;
    own.chain.push(CertificateDer::from_pem_slice(ca_pem.as_bytes()).map_err(rejected)?);
    let clock = Arc::new(HostClock(host.clone()));
    let verifier = Arc::new(SelfIssued(provider()));

    let client = ClientConfig::builder_with_details(provider(), clock.clone()).with_protocol_versions(&[&TLS13]);
    let client = client.map_err(rejected)?.dangerous().with_custom_certificate_verifier(verifier.clone());
    let mut client = client.with_client_auth_cert(own.chain.clone(), own.key.clone_key()).map_err(rejected)?;
    client.alpn_protocols = vec![alpn.to_vec()];

    let server = ServerConfig::builder_with_details(provider(), clock).with_protocol_versions(&[&TLS13]);
    let server = server.map_err(rejected)?.with_client_cert_verifier(verifier);
    let mut server = server.with_single_cert(own.chain, own.key).map_err(rejected)?;
    server.alpn_protocols = vec![alpn.to_vec()];
    Ok((client, server))
}

/// Accepts a certificate that is followed by its issuer, and by nothing else.
#[derive(Debug)]
struct SelfIssued(Arc<CryptoProvider>);

impl SelfIssued {
    fn check(&self, leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let [ca] = others else { return Err(CertificateError::UnknownIssuer.into()) };
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone())?;
        verify(std::slice::from_ref(leaf), &roots, &self.0, Some(now))
    }
}

/// The methods that both of rustls's traits have.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for SelfIssued {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(leaf, others, now).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for SelfIssued {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, others, now).map(|()| ClientCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::Authority;

    /// Returns the fingerprints that the client and the server see.
    async fn handshake(client: ClientConfig, server: ServerConfig) -> Option<[Fingerprint; 2]> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = TlsConnector::from(Arc::new(client)).connect("any".try_into().unwrap(), near);
        let (client, server) = tokio::join!(connecting, TlsAcceptor::from(Arc::new(server)).accept(far));
        Some([peer_fingerprint(client.ok()?.get_ref().1)?, peer_fingerprint(server.ok()?.get_ref().1)?])
    }

    #[tokio::test]
    async fn a_fingerprint_requires_a_certificate_from_that_ca() {
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
        let [one, other] = [0, 1].map(|_| {
            let authority = Authority::create(&*host, "agent").unwrap();
            (authority.issued().cert_pem, authority.issue(&*host, "agent", &[], &[]).unwrap())
        });
        let of = |ca_pem: &str, certificate| configs(&host, ca_pem, certificate, b"test").unwrap();
        let expected = [&other.0, &one.0].map(|ca_pem| fingerprint(ca_pem).unwrap());
        assert_eq!(handshake(of(&one.0, &one.1).0, of(&other.0, &other.1).1).await, Some(expected));
        assert_eq!(handshake(of(&one.0, &other.1).0, of(&other.0, &other.1).1).await, None);
        assert_eq!(handshake(of(&one.0, &one.1).0, of(&other.0, &one.1).1).await, None);
    }
}

//! Messages that a node signs with the key of its certificate, so that anyone who knows the cluster's CAs can verify them.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};

use crate::{name_of, provider, verify};

/// Precedes each message. It is longer than the part of a signed TLS handshake that a client can choose.
const CONTEXT: &[u8] = b"Weft: a message that a node has signed outside of any TLS handshake\0";

/// A signature, with the certificate that verifies it.
#[derive(Clone, Debug)]
pub struct Signature {
    /// The signer's certificate and its intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The number of a TLS signature scheme.
    pub scheme: u16,
    /// The signature itself.
    pub bytes: Vec<u8>,
}

impl Signature {
    pub(crate) fn create(key: &CertifiedKey, message: &[u8]) -> Option<Signature> {
        let signer = key.key.choose_scheme(&provider().signature_verification_algorithms.supported_schemes())?;
        let bytes = signer.sign(&[CONTEXT, message].concat()).ok()?;
        Some(Signature { chain: key.cert.clone(), scheme: signer.scheme().into(), bytes })
    }

    /// Returns the name of the node that has signed `message`, or `None` if no node of `roots` has.
    pub fn signer(&self, message: &[u8], roots: &RootCertStore, now: UnixTime) -> Option<String> {
        let provider = provider();
        verify(&self.chain, roots, &provider, Some(now)).ok()?;
        let leaf = self.chain.first()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let key = &parsed.public_key().subject_public_key.data;

        let mut schemes = provider.signature_verification_algorithms.mapping.iter();
        let (_, algorithms) = schemes.find(|(scheme, _)| *scheme == SignatureScheme::from(self.scheme))?;
        let signed = [CONTEXT, message].concat();
        algorithms.iter().find(|algorithm| algorithm.verify_signature(key, &signed, &self.bytes).is_ok())?;
        name_of(leaf)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::{Authority, KeyAlgorithm, credentials};

    #[test]
    fn only_the_signed_message_of_a_trusted_node_has_a_signer() {
        let host = Production::new(Arc::new(OsDisk));
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_700_000_000));
        for keys in [KeyAlgorithm::Ed25519, KeyAlgorithm::P256] {
            let [own, other] = ["own", "other"].map(|name| {
                let authority = Authority::create_with(&host, name, keys).unwrap();
                credentials(&authority.issued().cert_pem, &authority.issue(&host, "n1", &[], &[]).unwrap()).unwrap()
            });
            let key = CertifiedKey::from_der(own.chain, own.key, &provider()).unwrap();
            let signature = Signature::create(&key, b"message").unwrap();
            assert_eq!(signature.signer(b"message", &own.roots, now).as_deref(), Some("n1"));
            assert_eq!(signature.signer(b"another", &own.roots, now), None);
            assert_eq!(signature.signer(b"message", &other.roots, now), None);
            assert_eq!(Signature { chain: other.chain, ..signature }.signer(b"message", &other.roots, now), None);
        }
    }
}

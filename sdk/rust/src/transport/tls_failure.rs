//! Explains why a TLS handshake has failed.

use rustls::{AlertDescription, CertificateError};

/// Explains a failed handshake. Returns `None` if rustls's own message is sufficient.
pub(crate) fn explain(address: &str, error: &rustls::Error) -> Option<String> {
    let why = match error {
        rustls::Error::InvalidCertificate(error) => format!("its certificate {}", certificate_problem(error)),
        rustls::Error::InvalidMessage(_) => "the server does not use TLS: put http:// before its address".to_owned(),
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => return Some(wants_certificate(address)),
        _ => return None,
    };
    Some(format!("TLS with {address}: {why}"))
}

fn certificate_problem(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => {
            "is signed by an untrusted CA; pass the CA certificate with --tls-ca FILE or WEFT_TLS_CA".to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired".to_owned(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet: check this machine's clock".to_owned()
        }
        CertificateError::NotValidForNameContext { presented, .. } => {
            format!("is for other names: {}", presented.join(", "))
        }
        other => format!("is invalid: {other}"),
    }
}

/// The message for a node that requires a client certificate.
pub(crate) fn wants_certificate(address: &str) -> String {
    format!(
        "TLS with {address}: the server requires a client certificate; pass one with --tls-cert FILE --tls-key FILE"
    )
}

/// The message for a node that requires TLS.
pub(crate) fn wants_tls(address: &str) -> String {
    format!(
        "TLS with {address}: the server requires TLS; put https:// before its address, or pass its CA certificate \
             with --tls-ca FILE"
    )
}

//! How TLS is spoken: which versions, by whose clock, and what is spoken inside.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use weft_host::Host;

use crate::Credentials;

/// HTTP/2 as ALPN names it. Source: RFC 9113 §3.1.
pub const HTTP2: &[u8] = b"h2";
/// HTTP/1.1 as ALPN names it. Source: RFC 7301 §6.
pub const HTTP1: &[u8] = b"http/1.1";

/// Many programs of users have no newer one than 1.2.
const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

/// Who may connect to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// Everybody; nobody is asked for a certificate.
    All,
    /// Who shows a certificate that the CA of the server's credentials has issued, or, if that is `optional`, none at all.
    Asked {
        /// Whether those are served who show none.
        optional: bool,
    },
    /// Who shows a certificate that the CA of the server's credentials has issued, over TLS 1.3.
    Certified,
}

/// A server that shows `credentials` and speaks one of `alpn`, the first that the client offers, too.
///
/// # Errors
/// One sentence: the credentials do not fit each other.
pub fn server(
    host: &Arc<dyn Host>,
    credentials: &Credentials,
    clients: Clients,
    alpn: &[&[u8]],
) -> Result<ServerConfig, String> {
    let builder = ServerConfig::builder_with_details(provider(), Arc::new(Clock(host.clone())));
    let builder = match clients {
        Clients::All => builder.with_protocol_versions(VERSIONS).map_err(text)?.with_no_client_auth(),
        Clients::Asked { optional } => {
            let verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots.clone(), provider());
            let verifier = if optional { verifier.allow_unauthenticated() } else { verifier };
            let builder = builder.with_protocol_versions(VERSIONS).map_err(text)?;
            builder.with_client_cert_verifier(verifier.build().map_err(text)?)
        }
        Clients::Certified => {
            let verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots.clone(), provider());
            let builder = builder.with_protocol_versions(&[&TLS13]).map_err(text)?;
            builder.with_client_cert_verifier(verifier.build().map_err(text)?)
        }
    };
    let chain = credentials.chain.clone();
    let key = credentials.key.clone_key();
    let mut config = builder.with_single_cert(chain, key).map_err(text)?;
    config.alpn_protocols = owned(alpn);
    Ok(config)
}

/// A client that believes `roots`, shows no certificate, and offers `alpn`.
///
/// # Errors
/// One sentence.
pub fn client(host: &Arc<dyn Host>, roots: Arc<RootCertStore>, alpn: &[&[u8]]) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(Clock(host.clone())));
    let builder = builder.with_protocol_versions(VERSIONS).map_err(text)?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = owned(alpn);
    Ok(config)
}

/// The one implementation of cryptography that is built in.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The host's wall clock, for the validity of certificates.
pub struct Clock(pub Arc<dyn Host>);

impl Clock {
    /// Since 1970.
    pub fn since_epoch(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.0.wall().0).unwrap_or(0))
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.since_epoch()))
    }
}

fn owned(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

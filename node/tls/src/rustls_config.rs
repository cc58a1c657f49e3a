//! Builds rustls configurations: protocol versions, client authentication, ALPN and the clock.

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

/// The ALPN identifier of HTTP/2. Source: RFC 9113 §3.1.
pub const HTTP2: &[u8] = b"h2";
/// The ALPN identifier of HTTP/1.1. Source: RFC 7301 §6.
pub const HTTP1: &[u8] = b"http/1.1";

/// TLS 1.2 is included because many clients and services do not support 1.3.
const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

/// A server's client authentication mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// No client certificate is requested.
    Disabled,
    /// A client certificate is requested, and verified against the CAs in the server's credentials.
    Requested {
        /// Whether clients without a certificate are accepted too.
        optional: bool,
    },
    /// A client certificate from the CAs in the server's credentials is required, and so is TLS 1.3.
    RequiredWithTls13,
}

/// The reason why rustls rejected a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RustlsConfigError(String);

/// Builds a server configuration that presents `credentials`. It selects the first protocol in `alpn` that the client
/// offers.
///
/// # Errors
/// Fails if the key does not match the certificate, or if client authentication has no CA.
pub fn server(
    host: &Arc<dyn Host>,
    credentials: &Credentials,
    clients: ClientAuth,
    alpn: &[&[u8]],
) -> Result<ServerConfig, RustlsConfigError> {
    let builder = ServerConfig::builder_with_details(provider(), Arc::new(HostClock(host.clone())));
    let builder = match clients {
        ClientAuth::Disabled => builder.with_protocol_versions(VERSIONS).map_err(rejected)?.with_no_client_auth(),
        ClientAuth::Requested { optional } => {
            let verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots.clone(), provider());
            let verifier = if optional { verifier.allow_unauthenticated() } else { verifier };
            let builder = builder.with_protocol_versions(VERSIONS).map_err(rejected)?;
            builder.with_client_cert_verifier(verifier.build().map_err(rejected)?)
        }
        ClientAuth::RequiredWithTls13 => {
            let verifier = WebPkiClientVerifier::builder_with_provider(credentials.roots.clone(), provider());
            let builder = builder.with_protocol_versions(&[&TLS13]).map_err(rejected)?;
            builder.with_client_cert_verifier(verifier.build().map_err(rejected)?)
        }
    };
    let chain = credentials.chain.clone();
    let key = credentials.key.clone_key();
    let mut config = builder.with_single_cert(chain, key).map_err(rejected)?;
    config.alpn_protocols = owned(alpn);
    Ok(config)
}

/// Builds a client configuration that trusts `roots`, presents no certificate, and offers `alpn`.
///
/// # Errors
/// Fails if the crypto provider does not support the TLS versions.
pub fn client(
    host: &Arc<dyn Host>,
    roots: Arc<RootCertStore>,
    alpn: &[&[u8]],
) -> Result<ClientConfig, RustlsConfigError> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(HostClock(host.clone())));
    let builder = builder.with_protocol_versions(VERSIONS).map_err(rejected)?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = owned(alpn);
    Ok(config)
}

/// Returns the crypto provider, which is always ring.
#[expect(deprecated, reason = "Weft uses ring, although it has no post-quantum key exchange")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The host's wall clock, for the validity of certificates.
pub struct HostClock(pub Arc<dyn Host>);

impl HostClock {
    /// Returns the time since the Unix epoch.
    pub fn since_epoch(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.0.wall().0).unwrap_or(0))
    }
}

impl std::fmt::Debug for HostClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}

impl TimeProvider for HostClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.since_epoch()))
    }
}

fn owned(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}

pub(crate) fn rejected(error: impl ToString) -> RustlsConfigError {
    RustlsConfigError(error.to_string())
}

//! The cryptography of the checks' own TLS clients and servers.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the provider that nodes use too.
#[expect(deprecated, reason = "Weft uses ring, although it has no post-quantum key exchange")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

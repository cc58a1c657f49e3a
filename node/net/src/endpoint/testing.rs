//! The server side of TLS for test instances.

use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use weft_host::Host;
use weft_tls::{Authority, ClientAuth, HTTP1, HTTP2, credentials};

/// Returns an acceptor with a certificate for `name`, signed by `ca`. It supports HTTP/2 and HTTP/1.1.
pub fn acceptor(ca: &Authority, host: Arc<dyn Host>, name: &str) -> TlsAcceptor {
    let issued = ca.issue(&*host, "instance", &[name.to_owned()], &[]).expect("a certificate");
    let identity = credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let config = weft_tls::server(&host, &identity, ClientAuth::Disabled, &[HTTP2, HTTP1]).expect("a good certificate");
    TlsAcceptor::from(Arc::new(config))
}

/// Like [`acceptor`], but supports only TLS 1.2 and HTTP/2.
pub fn tls12_acceptor(ca: &Authority, host: &dyn Host, name: &str) -> TlsAcceptor {
    let issued = ca.issue(host, "instance", &[name.to_owned()], &[]).expect("a certificate");
    let identity = credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let mut config = rustls::ServerConfig::builder_with_provider(weft_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .expect("a version")
        .with_no_client_auth()
        .with_single_cert(identity.chain, identity.key)
        .expect("a good certificate");
    config.alpn_protocols = vec![HTTP2.to_vec()];
    TlsAcceptor::from(Arc::new(config))
}

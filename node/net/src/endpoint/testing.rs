//! The server side of TLS for test instances.

use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use weft_host::Host;
use weft_tls::{Authority, Clients, HTTP1, HTTP2, credentials};

/// Takes TLS as an instance called `name` whose certificate `ca` has signed; speaks what it is asked for.
pub fn acceptor(ca: &Authority, host: Arc<dyn Host>, name: &str) -> TlsAcceptor {
    let issued = ca.issue(&*host, "instance", &[name.to_owned()], &[]).expect("a certificate");
    let its = credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let config = weft_tls::server(&host, &its, Clients::All, &[HTTP2, HTTP1]).expect("a good certificate");
    TlsAcceptor::from(Arc::new(config))
}

/// The same, of a program that knows no newer version than 1.2.
pub fn old_acceptor(ca: &Authority, host: &dyn Host, name: &str) -> TlsAcceptor {
    let issued = ca.issue(host, "instance", &[name.to_owned()], &[]).expect("a certificate");
    let its = credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let mut config = rustls::ServerConfig::builder_with_provider(weft_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .expect("a version")
        .with_no_client_auth()
        .with_single_cert(its.chain, its.key)
        .expect("a good certificate");
    config.alpn_protocols = vec![HTTP2.to_vec()];
    TlsAcceptor::from(Arc::new(config))
}

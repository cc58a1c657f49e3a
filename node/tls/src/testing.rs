//! A TLS fixture for tests of listeners.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weft_host::blocking::may_block;
use weft_host::{Host, Io};

use crate::{Authority, HostClock, KeyAlgorithm, ServerTls, ServerTlsConfig, client, credentials, provider, roots_in};

/// The name in the port's certificate.
const NAME: &str = "port.example";

/// A CA and a server certificate, with files on the host's disk.
pub struct TestPort {
    host: Arc<dyn Host>,
    authority: Authority,
    /// The port's TLS settings.
    pub files: ServerTlsConfig,
}

impl TestPort {
    /// Creates a CA and issues the port's certificate.
    pub fn new(host: Arc<dyn Host>) -> TestPort {
        let authority = Authority::create_with(&*host, "clients", KeyAlgorithm::P256).expect("a good name");
        let files =
            ServerTlsConfig { cert: "/tls/port.pem".into(), key: "/tls/port.key".into(), ..ServerTlsConfig::default() };
        may_block(|| host.disk().create_dir_all(Path::new("/tls"))).expect("a directory");
        let port = TestPort { host, authority, files };
        port.renew();
        port
    }

    /// Replaces the port's certificate with a new one.
    pub fn renew(&self) {
        let issued = self.authority.issue(&*self.host, NAME, &[], &[]).expect("a good name");
        may_block(|| issued.replace(&*self.host.disk(), &self.files.cert, &self.files.key)).expect("they are written");
    }

    /// Writes the authority's own certificate.
    pub fn store_authority(&self, cert: &Path) {
        let key = cert.with_extension("key");
        may_block(|| self.authority.issued().store(&*self.host.disk(), cert, &key)).expect("they are written");
    }

    /// Loads the port's TLS acceptor.
    pub fn tls(&self, alpn: &'static [&'static [u8]]) -> Arc<ServerTls> {
        let opened = may_block(|| ServerTls::open(self.host.clone(), self.files.clone(), alpn));
        Arc::new(opened.expect("good files"))
    }

    /// Returns the name in the port's certificate.
    pub fn name() -> ServerName<'static> {
        ServerName::try_from(NAME).expect("a name")
    }

    /// Returns a client that trusts the CA, and presents a certificate from it that expires after `valid`.
    pub fn client(&self, name: &str, valid: Duration) -> TlsConnector {
        let issued = self.authority.issue_for(&*self.host, name, &[], &[], valid).expect("a good name");
        let presented = credentials(&self.authority.issued().cert_pem, &issued).expect("valid credentials");
        let builder = ClientConfig::builder_with_details(provider(), Arc::new(HostClock(self.host.clone())));
        let builder = builder.with_safe_default_protocol_versions().expect("the provider has them");
        let builder = builder.with_root_certificates(presented.roots.clone());
        let config = builder.with_client_auth_cert(presented.chain.clone(), presented.key.clone_key());
        TlsConnector::from(Arc::new(config.expect("valid credentials")))
    }

    /// Connects as a client that trusts the CA.
    ///
    /// # Errors
    /// Fails if the handshake fails.
    pub async fn connect(&self, io: impl Io, alpn: &[&[u8]]) -> std::io::Result<TlsStream<impl Io>> {
        let roots = Arc::new(roots_in(&self.authority.issued().cert_pem).expect("a CA"));
        let config: ClientConfig = client(&self.host, roots, alpn).expect("a client");
        TlsConnector::from(Arc::new(config)).connect(TestPort::name(), io).await
    }
}

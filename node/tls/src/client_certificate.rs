//! The client certificate that a node presents to service instances.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;
use weft_host::{Disk, Host};

use crate::{Certificate, CertificateMetrics, Credentials, PkiError, ServerTlsConfig, load_server, provider, watch};

/// A certificate and its key, reloaded from their files while the node runs.
pub struct ClientCertificate {
    files: ServerTlsConfig,
    initial: Certificate,
    current: RwLock<Arc<CertifiedKey>>,
    metrics: CertificateMetrics,
}

impl ClientCertificate {
    /// Loads the PEM files. Returns `None` if `cert` is empty.
    ///
    /// # Errors
    /// Names the file that is unusable, and the reason.
    pub fn load(disk: &dyn Disk, cert: &Path, key: &Path) -> Result<Option<Arc<ClientCertificate>>, PkiError> {
        if cert.as_os_str().is_empty() {
            return Ok(None);
        }
        let files = ServerTlsConfig { cert: cert.into(), key: key.into(), ..ServerTlsConfig::default() };
        let credentials = load_server(disk, &files)?;
        let initial = credentials.certificate();
        let current = RwLock::new(certified_key(credentials).map_err(PkiError::Invalid)?);
        Ok(Some(Arc::new(ClientCertificate { files, initial, current, metrics: CertificateMetrics::default() })))
    }

    /// Signs `message` with the current key. Returns `None` if the key cannot sign.
    pub fn sign(&self, message: &[u8]) -> Option<crate::Signature> {
        crate::Signature::create(&self.current.read(), message)
    }

    /// Registers the certificate's metrics.
    pub fn register(&self, registry: &mut Registry) {
        let CertificateMetrics { days_left, refused } = &self.metrics;
        registry.register(
            "weft_calls_certificate_days_left",
            "Days until the client certificate in calls.tls_cert expires; negative once it has expired",
            days_left.clone(),
        );
        registry.register(
            "weft_calls_certificate_refused",
            "1 if calls.tls_cert or calls.tls_key cannot be loaded and the previous certificate remains in use, otherwise 0",
            refused.clone(),
        );
    }

    /// Reloads the files periodically and when `reload` is notified. New connections use the new certificate. Never returns.
    pub async fn watch(self: Arc<Self>, host: Arc<dyn Host>, reload: Arc<Notify>) {
        let files = self.files.clone();
        let load = move |disk: &dyn Disk| load_server(disk, &files);
        let renew = |credentials| {
            *self.current.write() = certified_key(credentials)?;
            Ok(())
        };
        watch(host, &self.files.cert, load, reload, self.initial.clone(), self.metrics.clone(), renew).await;
    }
}

fn certified_key(credentials: Credentials) -> Result<Arc<CertifiedKey>, String> {
    let key = CertifiedKey::from_der(credentials.chain, credentials.key, &provider());
    key.map(Arc::new).map_err(|error| error.to_string())
}

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl fmt::Debug for ClientCertificate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("ClientCertificate").field(&self.files.cert).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use rustls::pki_types::ServerName;
    use tokio_rustls::TlsConnector;
    use weft_host::Tasks;
    use weft_host::blocking::may_block;
    use weft_host::testing::{MemoryDisk, TestHost};

    use super::*;
    use crate::{Authority, KeyAlgorithm, ServerTls, client, roots_in};

    #[tokio::test]
    async fn new_connections_present_the_last_usable_certificate() {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let disk = host.disk();
        let authority = Authority::create_with(&*host, "mesh", KeyAlgorithm::P256).expect("a valid name");
        let issue = |name: &str, cert: &Path, key: &Path| {
            let issued = authority.issue(&*host, name, &[], &[]).expect("a valid name");
            may_block(|| issued.replace(&*disk, cert, key)).expect("the files are written");
        };
        may_block(|| disk.create_dir_all(Path::new("/tls"))).expect("a directory");
        let files = ServerTlsConfig {
            cert: "/tls/instance.pem".into(),
            key: "/tls/instance.key".into(),
            client_ca: "/tls/ca.pem".into(),
            ..ServerTlsConfig::default()
        };
        may_block(|| authority.issued().store(&*disk, &files.client_ca, Path::new("/tls/ca.key"))).expect("a CA file");
        issue("instance.example", &files.cert, &files.key);
        let instance = may_block(|| ServerTls::open(host.clone(), files, &[])).expect("usable files");

        let cert = Path::new("/tls/node.pem");
        let key = Path::new("/tls/node.key");
        issue("first.example", cert, key);
        let certificate = may_block(|| ClientCertificate::load(&*disk, cert, key)).expect("usable files");
        let certificate = certificate.expect("a file is named");
        let reload = Arc::new(Notify::new());
        let tasks = Tasks::new(host.clone());
        tasks.spawn("certificate", certificate.clone().watch(host.clone(), reload.clone()));

        let presented = async || {
            let roots = roots_in(&authority.issued().cert_pem).expect("a CA certificate");
            let mut config = client(&host, Arc::new(roots), &[]).expect("a client");
            config.client_auth_cert_resolver = certificate.clone();
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = ServerName::try_from("instance.example").expect("a valid name");
            let connecting = TlsConnector::from(Arc::new(config)).connect(name, near);
            let (accepted, _connected) = tokio::join!(instance.accept(Bytes::new(), Box::new(far)), connecting);
            accepted.expect("a handshake").1.expect("a client certificate")
        };
        let wait_for = async |name: &str, refused: i64| {
            for _ in 0..1_000 {
                reload.notify_waiters();
                tokio::time::sleep(Duration::from_millis(1)).await;
                if certificate.metrics.refused.get() == refused && &*presented().await == name {
                    return;
                }
            }
            panic!("the certificate of {name} is not presented");
        };
        wait_for("first.example", 0).await;
        issue("second.example", cert, key);
        wait_for("second.example", 0).await;
        may_block(|| disk.remove(key)).expect("the key exists");
        wait_for("second.example", 1).await;
    }
}

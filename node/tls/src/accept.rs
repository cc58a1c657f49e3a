//! TLS of a port for clients.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use rustls::ServerConfig;
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;
use weft_host::{Disk, Host, Io, hang_up};

use crate::credentials::{client_name, end_of};
use crate::expiring::{Expiring, expired};
use crate::{
    Ahead, Certificate, CertificateMetrics, Credentials, PkiError, ServerTlsConfig, load_server, server, watch,
};

/// Whether a client that sends this byte first makes a TLS handshake. No text begins with it. Source: RFC 8446 §5.1.
pub fn begins_tls(first: u8) -> bool {
    first == 0x16
}

/// What a port for clients shows them.
pub struct ServerTls {
    host: Arc<dyn Host>,
    files: ServerTlsConfig,
    alpn: &'static [&'static [u8]],
    config: RwLock<Arc<ServerConfig>>,
    first: Certificate,
}

impl ServerTls {
    /// Reads the files of a port on which `alpn` is spoken; a client that offers none speaks what it likes. `None`: they name
    /// no certificate, and the port has no TLS.
    ///
    /// # Errors
    /// As of [`ServerTls::open`].
    pub fn open_if_on(
        host: Arc<dyn Host>,
        files: &ServerTlsConfig,
        alpn: &'static [&'static [u8]],
    ) -> Result<Option<Arc<ServerTls>>, PkiError> {
        let open = || ServerTls::open(host, files.clone(), alpn).map(Arc::new);
        files.is_on().then(open).transpose()
    }

    /// The same for a port that has TLS.
    ///
    /// # Errors
    /// Names the file and what is wrong with it.
    pub fn open(
        host: Arc<dyn Host>,
        files: ServerTlsConfig,
        alpn: &'static [&'static [u8]],
    ) -> Result<ServerTls, PkiError> {
        let credentials = load_server(&*host.disk(), &files)?;
        let config = server(&host, &credentials, files.clients(), alpn).map_err(PkiError::Invalid)?;
        let first = credentials.certificate();
        Ok(ServerTls { host, files, alpn, config: RwLock::new(Arc::new(config)), first })
    }

    /// Whether clients without TLS are served as well.
    pub fn takes_plain(&self) -> bool {
        self.files.plain
    }

    /// The handshake with a client, of which `read` has come already. Returns also the name in the certificate that it has shown, if
    /// it has: one that `client_ca` has signed. The connection ends when that certificate does.
    ///
    /// # Errors
    /// Those of the connection and of the handshake.
    pub async fn accept(&self, read: Bytes, io: Box<dyn Io>) -> io::Result<(Box<dyn Io>, Option<Arc<str>>)> {
        let config = self.config.read().clone();
        match TlsAcceptor::from(config).accept(Ahead::new(read, io)).into_fallible().await {
            Ok(mut io) => {
                let shown = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let Some(shown) = shown else { return Ok((Box::new(io), None)) };
                let name = client_name(shown);
                let left_ms = end_of(shown).0.saturating_sub(self.host.wall().0);
                // A session that is resumed brings its certificate along, and rustls does not look at it again.
                let Ok(left_ms @ 1..) = u64::try_from(left_ms) else {
                    hang_up(&mut io).await;
                    return Err(expired());
                };
                Ok((Box::new(Expiring::new(io, Duration::from_millis(left_ms))), name.map(Arc::from)))
            }
            Err((error, mut io)) => {
                // The alert that says why is on its way.
                hang_up(&mut io).await;
                Err(error)
            }
        }
    }

    /// Looks at the files again and again, at once when `look` says so, and shows what is new and good to the clients that come.
    /// Never ends.
    pub async fn watch(self: Arc<Self>, look: Arc<Notify>, metrics: CertificateMetrics) {
        let host = self.host.clone();
        let files = self.files.clone();
        let used = self.first.clone();
        let load = move |disk: &dyn Disk| load_server(disk, &files);
        let cert: &Path = &self.files.cert;
        watch(host, cert, load, look, used, metrics, |new| self.renew(&new)).await;
    }

    fn renew(&self, credentials: &Credentials) -> Result<(), String> {
        *self.config.write() = Arc::new(server(&self.host, credentials, self.files.clients(), self.alpn)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! The server side of TLS on a client port.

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

use crate::credentials::{client_name, expiry_of};
use crate::expiring::{ExpiringIo, expired};
use crate::{
    Certificate, CertificateMetrics, Credentials, PkiError, PrefixedIo, ServerTlsConfig, load_server, server, watch,
};

/// Whether a connection's first byte starts a TLS handshake. No text protocol starts with it. Source: RFC 8446 §5.1.
pub fn begins_tls(first: u8) -> bool {
    first == 0x16
}

/// The TLS acceptor of a client port, with a certificate that can be reloaded.
pub struct ServerTls {
    host: Arc<dyn Host>,
    files: ServerTlsConfig,
    alpn: &'static [&'static [u8]],
    config: RwLock<Arc<ServerConfig>>,
    initial: Certificate,
}

impl ServerTls {
    /// Like [`ServerTls::open`], but returns `None` if `files` names no certificate, which disables TLS.
    ///
    /// # Errors
    /// As for [`ServerTls::open`].
    pub fn open_if_enabled(
        host: Arc<dyn Host>,
        files: &ServerTlsConfig,
        alpn: &'static [&'static [u8]],
    ) -> Result<Option<Arc<ServerTls>>, PkiError> {
        let open = || ServerTls::open(host, files.clone(), alpn).map(Arc::new);
        files.is_enabled().then(open).transpose()
    }

    /// Loads the files of a port that supports the protocols in `alpn`. Clients that do not use ALPN are accepted too.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid.
    pub fn open(
        host: Arc<dyn Host>,
        files: ServerTlsConfig,
        alpn: &'static [&'static [u8]],
    ) -> Result<ServerTls, PkiError> {
        let credentials = load_server(&*host.disk(), &files)?;
        let config = server(&host, &credentials, files.client_auth(), alpn)
            .map_err(|error| PkiError::Invalid(error.to_string()))?;
        let initial = credentials.certificate();
        Ok(ServerTls { host, files, alpn, config: RwLock::new(Arc::new(config)), initial })
    }

    /// Whether the port also serves clients without TLS.
    pub fn allows_plaintext(&self) -> bool {
        self.files.plain
    }

    /// Completes a client's handshake. `read` is the data that has already been read from `io`.
    ///
    /// Also returns the name in the client's certificate, if it presented one that `client_ca` signed. The connection
    /// is closed when that certificate expires.
    ///
    /// # Errors
    /// Fails if the connection or the handshake fails, or if the client's certificate has expired.
    pub async fn accept(&self, read: Bytes, io: Box<dyn Io>) -> io::Result<(Box<dyn Io>, Option<Arc<str>>)> {
        let config = self.config.read().clone();
        match TlsAcceptor::from(config).accept(PrefixedIo::new(read, io)).into_fallible().await {
            Ok(mut io) => {
                let presented = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let Some(presented) = presented else { return Ok((Box::new(io), None)) };
                let name = client_name(presented);
                let left_ms = expiry_of(presented).0.saturating_sub(self.host.wall().0);
                // A resumed session reuses its original certificate, which rustls does not verify again.
                let Ok(left_ms @ 1..) = u64::try_from(left_ms) else {
                    hang_up(&mut io).await;
                    return Err(expired());
                };
                Ok((Box::new(ExpiringIo::new(io, Duration::from_millis(left_ms))), name.map(Arc::from)))
            }
            Err((error, mut io)) => {
                // Close gracefully, so that the client receives the TLS alert.
                hang_up(&mut io).await;
                Err(error)
            }
        }
    }

    /// Reloads the files periodically and when `reload` is notified. New connections use the new certificate. Never
    /// returns.
    pub async fn watch(self: Arc<Self>, reload: Arc<Notify>, metrics: CertificateMetrics) {
        let host = self.host.clone();
        let files = self.files.clone();
        let used = self.initial.clone();
        let load = move |disk: &dyn Disk| load_server(disk, &files);
        let cert: &Path = &self.files.cert;
        watch(host, cert, load, reload, used, metrics, |new| self.renew(&new)).await;
    }

    fn renew(&self, credentials: &Credentials) -> Result<(), String> {
        let config = server(&self.host, credentials, self.files.client_auth(), self.alpn);
        *self.config.write() = Arc::new(config.map_err(|error| error.to_string())?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;

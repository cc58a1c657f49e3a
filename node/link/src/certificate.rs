//! Certificate renewal while links are up.

use std::sync::Arc;

use tokio::sync::Notify;
use weft_host::Disk;
use weft_tls::{Credentials, TlsConfig};

use super::{Links, tls};

impl Links {
    /// Watches these files and adopts valid new credentials for future links. `reload` triggers an immediate check.
    /// Never returns.
    pub async fn watch_certificate(self, files: TlsConfig, reload: Arc<Notify>) {
        let host = self.inner.host.clone();
        let used = self.inner.certificate.lock().clone();
        let metrics = self.inner.metrics.certificate.clone();
        let cert = files.cert.clone();
        let load = move |disk: &dyn Disk| weft_tls::load(disk, &files);
        weft_tls::watch(host, &cert, load, reload, used, metrics, |new| self.renew(new)).await;
    }

    /// Uses new credentials for future links. Existing links are unaffected.
    ///
    /// # Errors
    /// Fails if the credentials are invalid or name another node.
    pub(super) fn renew(&self, credentials: Credentials) -> Result<(), String> {
        let inner = &self.inner;
        let certificate = credentials.certificate();
        let settings =
            tls::settings(&inner.host, &inner.config, &inner.me, credentials).map_err(|error| error.to_string())?;
        inner.endpoint.set_server_config(Some(settings.server.clone()));
        *inner.server.lock() = settings.server;
        *inner.client.lock() = settings.client;
        *inner.tcp_tls.lock() = settings.tcp;
        inner.metrics.set_authorities(&certificate, inner.host.wall());
        *inner.certificate.lock() = certificate;
        Ok(())
    }

    /// Why no link can come up, if this node's certificate has expired.
    pub fn certificate_expired(&self) -> Option<String> {
        let until = self.inner.certificate.lock().expires_at;
        (self.inner.host.wall() > until).then(|| {
            "this node's certificate has expired, so new peer connections fail; issue a new one with `weft ca issue`"
                .to_owned()
        })
    }
}

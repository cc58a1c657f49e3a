//! The start of an admin connection, with or without TLS.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, oneshot};
use weft_host::{Connection, Io, Tasks};
use weft_tls::{CertificateMetrics, PrefixedIo, ServerTls, begins_tls};

use super::{AdminListener, text};

/// Paths that a TLS port also serves in plaintext. Health probes have no CA to trust, and the responses are not secret.
const PROBE_PATHS: [&str; 2] = ["/livez", "/readyz"];

/// The reason why an admin client was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
enum RejectReason {
    /// The TLS handshake failed, or the port has no TLS.
    Tls,
    /// The client sent plaintext to a TLS port.
    Plain,
    /// The connection hit `admin.headers_timeout` or was displaced under `admin.handshakes_max` before its first
    /// request.
    Handshake,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectLabels {
    reason: RejectReason,
}

/// The admin port's optional TLS, and its rejection metrics. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct AdminTls {
    tls: Option<(Arc<ServerTls>, Tasks)>,
    certificate: CertificateMetrics,
    refused: Family<RejectLabels, Counter>,
    /// Whether a TLS attempt on a plaintext port has been logged. The warning is logged once.
    tls_attempt_logged: Arc<AtomicBool>,
}

impl AdminListener {
    /// Enables TLS if `tls` is set, and spawns the task that reloads its certificate. `tasks` must run on the client
    /// workers, because the handshakes are spawned there too.
    pub(crate) fn with_tls(mut self, tls: Option<Arc<ServerTls>>, reload: Arc<Notify>, tasks: Tasks) -> AdminListener {
        if let Some(tls) = tls {
            let metrics = self.secure.certificate.clone();
            self.metrics.register(|registry| metrics.register(registry, "admin"));
            tasks.spawn("admin certificate", tls.clone().watch(reload, metrics));
            self.secure.tls = Some((tls, tasks));
        }
        self
    }
}

impl AdminTls {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_admin_refused",
            "Number of admin connections rejected, by reason",
            self.refused.clone(),
        );
    }

    /// Performs the TLS handshake if the client starts one. Returns the stream, and whether it is encrypted.
    ///
    /// # Errors
    /// Fails if the client disconnects or the handshake fails.
    pub(super) async fn open(&self, connection: Connection) -> io::Result<(Box<dyn Io>, bool)> {
        let Connection { mut io, remote } = connection;
        let first = io.read_u8().await?;
        let read = Bytes::copy_from_slice(&[first]);
        match (begins_tls(first), &self.tls) {
            (true, Some((tls, tasks))) => {
                let tls = tls.clone();
                let (mut done, handshake) = oneshot::channel();
                // The handshake runs on a client worker, so that it does not delay the other tasks on this thread.
                tasks.spawn("admin handshake", async move {
                    tokio::select! {
                        biased;
                        handshake = tls.accept(read, io) => drop(done.send(handshake)),
                        // The caller has stopped waiting for the handshake.
                        () = done.closed() => {}
                    }
                });
                let handshake = handshake.await.unwrap_or_else(|_| Err(io::ErrorKind::ConnectionAborted.into()));
                handshake.map(|(io, _)| (io, true)).inspect_err(|_| self.count(RejectReason::Tls))
            }
            (true, None) => {
                self.count(RejectReason::Tls);
                if !self.tls_attempt_logged.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%remote, "a client started a TLS handshake, but TLS is disabled on the admin port (admin.tls); \
                     this is logged once");
                }
                // Let the HTTP server reject the TLS bytes. TLS clients recognize a plaintext HTTP error.
                Ok((Box::new(PrefixedIo::new(read, io)), false))
            }
            (false, _) => Ok((Box::new(PrefixedIo::new(read, io)), false)),
        }
    }

    /// Returns the error response for a plaintext request, if the port requires TLS for its path.
    pub(super) fn reject_plaintext<B>(&self, request: &Request<B>) -> Option<Response<Full<Bytes>>> {
        let refuses = self.tls.as_ref().is_some_and(|(tls, _)| !tls.allows_plaintext());
        if !refuses || PROBE_PATHS.contains(&request.uri().path()) {
            return None;
        }
        self.count(RejectReason::Plain);
        Some(text(StatusCode::BAD_REQUEST, "this port requires TLS (admin.tls): use https://\n"))
    }

    /// Counts a connection that timed out or was displaced before it completed the handshake.
    pub(super) fn count_handshake_timeout(&self) {
        self.count(RejectReason::Handshake);
    }

    fn count(&self, reason: RejectReason) {
        self.refused.get_or_create(&RejectLabels { reason }).inc();
    }
}

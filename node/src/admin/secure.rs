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
use weft_tls::{Ahead, CertificateMetrics, ServerTls, begins_tls};

use super::{AdminListener, text};

/// What is answered without TLS, too: probes have no authority to believe, and what they are told is no secret.
const PROBED: [&str; 2] = ["/livez", "/readyz"];

/// Why a client is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
enum Refusal {
    /// Its TLS handshake failed, or the port has no TLS.
    Tls,
    /// The client sent plaintext to a TLS port.
    Plain,
    /// `admin.headers_timeout` or `admin.handshakes_max`, before the first request.
    Handshake,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Refused {
    reason: Refusal,
}

/// TLS of the port, if it has any. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Secure {
    tls: Option<(Arc<ServerTls>, Tasks)>,
    certificate: CertificateMetrics,
    refused: Family<Refused, Counter>,
    /// That a client has tried TLS where there is none is in the log.
    told: Arc<AtomicBool>,
}

impl AdminListener {
    /// The listener with TLS, whose certificate is kept up to date. `tasks`: where clients' work is done.
    pub(crate) fn behind(mut self, tls: Option<Arc<ServerTls>>, look: Arc<Notify>, tasks: Tasks) -> AdminListener {
        if let Some(tls) = tls {
            let metrics = self.secure.certificate.clone();
            self.metrics.register(|registry| metrics.register(registry, "admin"));
            tasks.spawn("admin certificate", tls.clone().watch(look, metrics));
            self.secure.tls = Some((tls, tasks));
        }
        self
    }
}

impl Secure {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_admin_refused",
            "Number of admin connections rejected, by reason",
            self.refused.clone(),
        );
    }

    /// Makes the TLS handshake if a client begins with one. Returns its bytes, and whether they are encrypted.
    ///
    /// # Errors
    /// The client has gone, or its handshake failed.
    pub(super) async fn open(&self, connection: Connection) -> io::Result<(Box<dyn Io>, bool)> {
        let Connection { mut io, remote } = connection;
        let first = io.read_u8().await?;
        let read = Bytes::copy_from_slice(&[first]);
        match (begins_tls(first), &self.tls) {
            (true, Some((tls, tasks))) => {
                let tls = tls.clone();
                let (mut done, made) = oneshot::channel();
                // It is the work of a client: others wait for what runs here.
                tasks.spawn("admin handshake", async move {
                    tokio::select! {
                        biased;
                        made = tls.accept(read, io) => drop(done.send(made)),
                        // Nobody waits for it any more.
                        () = done.closed() => {}
                    }
                });
                let made = made.await.unwrap_or_else(|_| Err(io::ErrorKind::ConnectionAborted.into()));
                made.map(|(io, _)| (io, true)).inspect_err(|_| self.count(Refusal::Tls))
            }
            (true, None) => {
                self.count(Refusal::Tls);
                if !self.told.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%remote, "a client started a TLS handshake, but TLS is disabled on the admin port (admin.tls); \
                     this is logged once");
                }
                // It gets the answer of HTTP to what is none, by which every client knows.
                Ok((Box::new(Ahead::new(read, io)), false))
            }
            (false, _) => Ok((Box::new(Ahead::new(read, io)), false)),
        }
    }

    /// What a client is told that has to come by TLS.
    pub(super) fn refusal<B>(&self, request: &Request<B>) -> Option<Response<Full<Bytes>>> {
        let refuses = self.tls.as_ref().is_some_and(|(tls, _)| !tls.takes_plain());
        if !refuses || PROBED.contains(&request.uri().path()) {
            return None;
        }
        self.count(Refusal::Plain);
        Some(text(StatusCode::BAD_REQUEST, "this port requires TLS (admin.tls): use https://\n"))
    }

    /// A client is not waited for any more.
    pub(super) fn late(&self) {
        self.count(Refusal::Handshake);
    }

    fn count(&self, reason: Refusal) {
        self.refused.get_or_create(&Refused { reason }).inc();
    }
}

//! The door for Thrift clients: whatever a client speaks is told from its first bytes, and each of its messages becomes a
//! call of a user's service, or of Weft's own API.
//!
//! Thrift cannot tell answers apart, so the calls of a connection are made one after the other.

mod api;
mod client;
mod config;
mod connection;
mod errors;
mod metrics;
mod route;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_auth::Authenticator;
use weft_host::{AcceptMetrics, Acceptor, ConnectionLimits, Listener, Tasks};
use weft_mesh::{CallProxy, ThriftPool};
use weft_net::budget::MemoryBudget;
use weft_thrift_wire::Limits;
use weft_tls::ServerTls;

pub use api::ThriftApi;
pub use config::ThriftConfig;

use metrics::Metrics;

/// The door. Cheap to clone.
#[derive(Clone)]
pub struct ThriftListener {
    inner: Arc<Inner>,
}

struct Inner {
    /// This node's name, for exceptions.
    node: String,
    calls: CallProxy<ThriftPool>,
    /// `None`: there are only users' services.
    api: Option<ThriftApi>,
    access: Authenticator,
    config: ThriftConfig,
    metrics: Metrics,
    accept_metrics: AcceptMetrics,
    budget: MemoryBudget,
    tasks: Tasks,
    /// `None`: the ports have none.
    tls: Option<Arc<ServerTls>>,
    /// Each call that is open holds a receiver.
    open: watch::Sender<()>,
}

impl Inner {
    fn limits(&self) -> Limits {
        let message_bytes_max = usize::try_from(self.config.message_bytes_max.as_u64()).unwrap_or(usize::MAX);
        Limits { message_bytes_max, ..Limits::default() }
    }
}

impl ThriftListener {
    /// A door of the node `name` in front of `calls` and `api`. `tls`: what `thrift.tls` names.
    pub fn new(
        name: &str,
        calls: CallProxy<ThriftPool>,
        (api, access): (Option<ThriftApi>, Authenticator),
        config: ThriftConfig,
        tls: Option<Arc<ServerTls>>,
        tasks: Tasks,
    ) -> ThriftListener {
        let metrics = Metrics::default();
        let budget = MemoryBudget::new(config.memory_max.as_u64(), metrics.memory_bytes.clone());
        let (node, accept_metrics, open) = (name.to_owned(), AcceptMetrics::default(), watch::Sender::new(()));
        ThriftListener {
            inner: Arc::new(Inner {
                node,
                calls,
                api,
                access,
                config,
                metrics,
                accept_metrics,
                budget,
                tasks,
                tls,
                open,
            }),
        }
    }

    /// Makes what it counts visible under `weft_thrift_*`.
    pub fn register(&self, registry: &mut Registry) {
        self.inner.accept_metrics.register(registry, "thrift");
        self.inner.metrics.register(registry);
        if self.inner.tls.is_some() {
            self.inner.metrics.certificate.register(registry, "thrift");
        }
    }

    /// Keeps the certificate of its ports up to date. Returns at once.
    pub fn watch_certificate(&self, look: Arc<Notify>) {
        if let Some(tls) = self.inner.tls.clone() {
            let metrics = self.inner.metrics.certificate.clone();
            self.inner.tasks.spawn("thrift certificate", tls.watch(look, metrics));
        }
    }

    /// Serves until `stop`; then connections end behind their call. `service`: of calls that name none; empty: Weft's own API.
    /// Returns at once.
    pub fn serve(&self, mut listener: Box<dyn Listener>, service: String, stop: CancellationToken) {
        let (door, metrics) = (self.inner.clone(), self.inner.accept_metrics.clone());
        let ThriftConfig { connections_max, handshakes_max, .. } = door.config;
        listener.keep_alive(door.config.keepalive_interval, door.config.keepalive_timeout);
        let limits = ConnectionLimits { connections_max, handshakes_max };
        let acceptor = Acceptor::new("thrift", listener, limits, metrics, stop);
        let service: Arc<str> = service.into();
        let tasks = &self.inner.tasks;
        let serving = acceptor.serve(tasks.clone(), "thrift connection", move |connection, permit, stop| {
            let shared = door.clone();
            let service = service.clone();
            async move { connection::serve(&shared, connection, &permit, &service, stop).await }
        });
        tasks.spawn("thrift accept", serving);
    }

    /// Waits, after the door was told to stop, until all calls have ended, or until `deadline`. Returns how many have not.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let open = &self.inner.open;
        let _ = timeout_at(deadline, open.closed()).await;
        u32::try_from(open.receiver_count()).unwrap_or(u32::MAX)
    }
}

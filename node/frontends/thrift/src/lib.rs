//! The Thrift frontend: the listener, Weft's own Thrift API, and the proxy for users' Thrift services.
//!
//! [`ThriftListener`] accepts connections and runs one task for each on the client workers. That task:
//!
//! 1. Detects TLS and the client's transport from its first bytes, and reads one whole message at a time
//!    (`connection`).
//! 2. Determines the message's service, method and options (`route`), and authenticates its caller.
//! 3. Passes the call to the mesh, or to [`ThriftApi`], which uses the same backends as the gRPC API.
//! 4. Buffers the whole response, and writes it in the client's protocol and transport.
//!
//! These calls run one at a time, in order. A failed call becomes a Thrift exception and leaves the connection open. An
//! invalid message closes the connection, unless the start of the next message is still known (`errors`).
//!
//! A call to a service with sessions instead ties the connection to one server connection, and from then on the task relays
//! calls and responses concurrently (`connection::session`).
//!
//! Connections, buffered messages and responses count against `thrift.memory_max`. Subscriptions belong to their
//! connection, so events that it has not acked are redelivered when it closes.

mod api;
mod client;
mod config;
mod connection;
mod errors;
mod metrics;
mod response;
mod route;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_auth::{AgentIdentity, Authenticator};
use weft_host::{AcceptMetrics, Acceptor, BoxFuture, Connection, ConnectionPermit, Listener, Tasks};
use weft_mesh::{CallProxy, ThriftPool};
use weft_net::budget::MemoryBudget;
use weft_thrift_wire::Limits;
use weft_tls::ServerTls;

pub use api::ThriftApi;
pub use config::ThriftConfig;

use metrics::Metrics;

/// The listener for Thrift clients. Cheap to clone.
#[derive(Clone)]
pub struct ThriftListener {
    inner: Arc<ListenerState>,
}

/// The caller and destination of the calls in an agent's tunnel.
pub struct ThriftTunnel {
    /// The caller, and the namespace of the destination.
    pub agent: AgentIdentity,
    /// The service of calls that name none, without `thrift:`. If empty, Weft's own API.
    pub service: String,
    /// Whether the client has dialled an alias of `service`, and so knows nothing of Weft.
    pub is_alias: bool,
}

struct ListenerState {
    /// This node's name, for exceptions.
    node: String,
    calls: CallProxy<ThriftPool>,
    /// `None` if the listener serves only users' services.
    api: Option<ThriftApi>,
    access: Authenticator,
    config: ThriftConfig,
    metrics: Metrics,
    accept_metrics: AcceptMetrics,
    budget: MemoryBudget,
    tasks: Tasks,
    /// `None` if TLS is disabled.
    tls: Option<Arc<ServerTls>>,
    /// Each connection holds a receiver, so that shutdown can count them and wait for them.
    open: watch::Sender<()>,
}

impl ListenerState {
    fn limits(&self) -> Limits {
        let message_bytes_max = usize::try_from(self.config.message_bytes_max.as_u64()).unwrap_or(usize::MAX);
        Limits { message_bytes_max, ..Limits::default() }
    }
}

impl ThriftListener {
    /// Creates the listener of the node `name`, in front of `calls` and `api`. `tls` is loaded from `thrift.tls`.
    pub fn new(
        name: &str,
        calls: CallProxy<ThriftPool>,
        (api, access): (Option<ThriftApi>, Authenticator),
        config: ThriftConfig,
        tls: Option<Arc<ServerTls>>,
        tasks: Tasks,
    ) -> ThriftListener {
        let metrics = Metrics::default();
        let budget =
            MemoryBudget::new(config.memory_max.as_u64(), metrics.memory_bytes.clone()).named("thrift.memory_max");
        let node = name.to_owned();
        let accept_metrics = AcceptMetrics::default();
        let open = watch::Sender::new(());
        ThriftListener {
            inner: Arc::new(ListenerState {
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

    /// Registers the `weft_thrift_*` metrics.
    pub fn register(&self, registry: &mut Registry) {
        self.inner.accept_metrics.register(registry, "thrift");
        self.inner.metrics.register(registry);
        if self.inner.tls.is_some() {
            self.inner.metrics.certificate.register(registry, "thrift");
        }
    }

    /// Starts a task that reloads the ports' certificate when its files change. Notifying `reload` triggers an
    /// immediate check.
    pub fn watch_certificate(&self, reload: Arc<Notify>) {
        if let Some(tls) = self.inner.tls.clone() {
            let metrics = self.inner.metrics.certificate.clone();
            self.inner.tasks.spawn("thrift certificate", tls.watch(reload, metrics));
        }
    }

    /// Starts a task that accepts connections. After `stop`, each connection closes after its next response, or when it is idle.
    ///
    /// Calls that name no service go to `service`, or to Weft's own API if it is empty.
    pub fn serve(&self, mut listener: Box<dyn Listener>, service: String, stop: CancellationToken) {
        let frontend = self.inner.clone();
        let metrics = self.inner.accept_metrics.clone();
        let limits = frontend.config.connection_settings().apply(&mut *listener);
        let acceptor = Acceptor::new("thrift", listener, limits, metrics, stop);
        let service: Arc<str> = service.into();
        let tasks = &self.inner.tasks;
        // Shutdown must also wait for connections that are not accepted yet, or whose tasks have not started.
        let accepting = frontend.open.subscribe();
        let serving = acceptor.serve(tasks.clone(), "thrift connection", move |connection, permit, stop| {
            let shared = frontend.clone();
            let service = service.clone();
            let delays_shutdown = accepting.clone();
            async move {
                connection::serve(&shared, connection, &permit, &service, None, stop).await;
                drop(delays_shutdown);
            }
        });
        tasks.spawn("thrift accept", serving);
    }

    /// Serves a client in an agent's tunnel.
    pub fn serve_tunnel<'a>(
        &'a self,
        connection: Connection,
        permit: &'a ConnectionPermit,
        tunnel: ThriftTunnel,
        stop: CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let _delays_shutdown = self.inner.open.subscribe();
            connection::serve(&self.inner, connection, permit, &tunnel.service, Some(&tunnel), stop).await;
        })
    }

    /// After the stop, waits until all connections have closed or until `deadline`. Returns the number of open ones.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let open = &self.inner.open;
        let _ = timeout_at(deadline, open.closed()).await;
        u32::try_from(open.receiver_count()).unwrap_or(u32::MAX)
    }
}

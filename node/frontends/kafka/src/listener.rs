//! Accepts connections on the Kafka ports.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_auth::{AgentIdentity, PasswordVerifier};
use weft_host::{Acceptor, BoxFuture, Connection, ConnectionPermit, Listener};
use weft_tls::{CertificateMetrics, ServerTls};

use crate::connection::{self, PortState};
use crate::context::Frontend;
use crate::metrics::KafkaMetrics;
use crate::{KafkaBackends, KafkaConfig, KafkaPort, brokers};

/// The bound Kafka ports of a node.
#[derive(Default)]
pub struct KafkaSockets {
    pub listeners: Vec<(Box<dyn Listener>, KafkaPort)>,
    /// The `host:port` at which clients reach this node. Empty if there are no listeners.
    pub advertised: String,
}

/// The certificates of the Kafka ports.
#[derive(Clone, Default)]
pub struct KafkaTls {
    /// From `kafka.tls`.
    pub shared: Option<Arc<ServerTls>>,
    /// From `kafka.load_balancer_tls`.
    pub load_balancer: Option<Arc<ServerTls>>,
}

/// The listener for Kafka clients. Cheap to clone.
#[derive(Clone)]
pub struct KafkaListener {
    pub(crate) frontend: Arc<Frontend>,
    tls: KafkaTls,
    /// Each open connection holds a receiver.
    connections: watch::Sender<()>,
}

impl KafkaListener {
    /// Starts the tasks that accept connections and publish this node's address.
    ///
    /// After `stop`, each connection closes once the requests that it has accepted are answered.
    pub fn start(
        backends: KafkaBackends,
        config: KafkaConfig,
        sockets: KafkaSockets,
        tls: KafkaTls,
        stop: CancellationToken,
    ) -> KafkaListener {
        let frontend = Arc::new(Frontend {
            passwords: PasswordVerifier::new(backends.host.clone(), backends.view.clone()),
            backends,
            config,
            metrics: KafkaMetrics::default(),
            conversions: Default::default(),
            stop,
        });
        let listener = KafkaListener { frontend: frontend.clone(), tls, connections: watch::Sender::new(()) };
        for (socket, port) in sockets.listeners {
            listener.accept(socket, port, &sockets.advertised);
        }
        frontend.backends.tasks.spawn("kafka announce", brokers::announce(frontend.clone(), sockets.advertised));
        listener
    }

    fn accept(&self, mut socket: Box<dyn Listener>, port: KafkaPort, advertised: &str) {
        let Frontend { backends, config, metrics, stop, .. } = &*self.frontend;
        let state = Arc::new(PortState {
            frontend: self.frontend.clone(),
            tls: if port.has_own_tls { self.tls.load_balancer.clone() } else { self.tls.shared.clone() },
            advertised: advertised.into(),
            load_balancer: port.is_load_balanced.then(|| config.load_balancer.as_str().into()),
            agent: None,
        });

        let limits = config.connection_settings().apply(&mut *socket);
        let acceptor = Acceptor::new("kafka", socket, limits, metrics.accept.clone(), stop.clone());

        let connections = self.connections.clone();
        let accepting = acceptor.serve(backends.tasks.clone(), "kafka connection", move |connection, permit, stop| {
            let state = state.clone();
            let open = connections.subscribe();
            async move {
                connection::serve(&state, connection, &permit, &stop).await;
                drop(open);
            }
        });
        backends.tasks.spawn("kafka accept", accepting);
    }

    /// Serves a client in an agent's tunnel. It sees one broker at `address`, so that all its connections go through the agent.
    pub fn serve_tunnel<'a>(
        &'a self,
        connection: Connection,
        permit: &'a ConnectionPermit,
        agent: AgentIdentity,
        address: &str,
    ) -> BoxFuture<'a, ()> {
        let port = PortState {
            frontend: self.frontend.clone(),
            tls: None,
            advertised: address.into(),
            load_balancer: Some(address.into()),
            agent: Some(agent),
        };
        Box::pin(async move {
            let _open = self.connections.subscribe();
            connection::serve(&port, connection, permit, &self.frontend.stop).await;
        })
    }

    /// Registers the `weft_kafka_*` metrics, if the listener is enabled.
    pub fn register(&self, registry: &mut Registry) {
        if self.frontend.config.listen.is_empty() {
            return;
        }
        let metrics = &self.frontend.metrics;
        metrics.register(registry);
        if self.tls.shared.is_some() {
            metrics.certificate.register(registry, "kafka");
        }
        if self.tls.load_balancer.is_some() {
            let CertificateMetrics { days_left, refused } = &metrics.load_balancer_certificate;
            registry.register(
                "weft_kafka_load_balancer_certificate_days_left",
                "Days until the certificate in kafka.load_balancer_tls expires; negative once it has expired",
                days_left.clone(),
            );
            registry.register(
                "weft_kafka_load_balancer_certificate_refused",
                "1 if the files in kafka.load_balancer_tls cannot be loaded and the previous certificate remains in use, otherwise 0",
                refused.clone(),
            );
        }
    }

    /// Starts tasks that reload the certificates once a minute, and whenever `reload` is notified.
    pub fn watch_certificate(&self, reload: Arc<Notify>) {
        let Frontend { backends, metrics, .. } = &*self.frontend;
        let certificates =
            [(&self.tls.shared, &metrics.certificate), (&self.tls.load_balancer, &metrics.load_balancer_certificate)];
        for (tls, metrics) in certificates {
            if let Some(tls) = tls.clone() {
                backends.tasks.spawn("kafka certificate", tls.watch(reload.clone(), metrics.clone()));
            }
        }
    }

    /// After the stop, waits until all connections have closed or until `deadline`. Returns the number that are still open.
    pub async fn finished(&self, deadline: Instant) -> u32 {
        let _ = timeout_at(deadline, self.connections.closed()).await;
        u32::try_from(self.connections.receiver_count()).unwrap_or(u32::MAX)
    }
}

//! The Weft node: configuration, startup and shutdown, and the admin listener.
//!
//! This crate connects the node's other crates and has little logic of its own. Production, `weft dev` and the
//! simulator all call [`run`] with a [`config::Config`], each with its own `Host`. All I/O goes through that `Host`,
//! except that of `weft-kubernetes-node`, which simulated nodes do not use.
//!
//! - `wiring` starts the components in dependency order: local resources, links and the registry, authentication, the
//!   broker and the mesh, the admin API, and last the listeners.
//! - `weft-peer` dispatches requests and streams from other nodes to those components. `wiring` installs it on the
//!   links.
//! - `admin` serves health checks, metrics and the web console, whose backend is `console`.
//! - [`config`] loads the node's settings.
//!
//! Links, gossip, storage, replicas and the admin listener run on the Raft threads. Client connections, admin TLS
//! handshakes and console pages run on the client workers (`Tasks::for_clients`), so that clients cannot delay
//! replication.
//!
//! A graceful shutdown fails the readiness check, transfers leadership, moves instances to other home nodes and waits
//! for in-flight requests, all within `node.stop_timeout`. It then stops gossip, replicas, storage and links, in that
//! order.

mod addresses;
mod admin;
pub mod config;
mod console;
mod ledger_keeper;
#[cfg(test)]
mod metrics_tests;
mod wiring;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weft_control::instances::InstanceManager;
use weft_host::{Host, Tasks};
use weft_link::Links;
use weft_net::endpoint::Dialer;
use weft_replicas::ReplicaManager;
use weft_replicas::gossip::Gossip;
use weft_storage::Storage;

use crate::config::Config;

// Re-exports for the CLI.
pub use weft_auth::{AccessFileError, read_admin_token};
pub use weft_replicas::recover;
pub use weft_telemetry::{LogError, LogLevels, set_version, start_log, version, version_with_commit};

/// How long tasks may take to notice that they are cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until `stop` is cancelled or the node is removed from its cluster, then shuts it down gracefully.
///
/// # Errors
/// Fails if the node cannot start (data directory, certificates, an address in use), or if a vital task exits.
pub async fn run(config: Config, host: Arc<dyn Host>, stop: CancellationToken) -> Result<()> {
    run_reloading(config, host, stop, Arc::default()).await
}

/// Like [`run`], but also checks the certificate files on each `reload` notification, not only once a minute.
///
/// # Errors
/// Fails as [`run`] does.
pub async fn run_reloading(
    config: Config,
    host: Arc<dyn Host>,
    stop: CancellationToken,
    reload: Arc<Notify>,
) -> Result<()> {
    let tasks = Tasks::new(host.clone());
    let started = tokio::select! {
        biased;
        () = stop.cancelled() => None,
        // Boxed because the future is large and is only needed during startup.
        node = Box::pin(wiring::start(&config, &host, &tasks, &reload)) => Some(node),
    };
    let Some(node) = started else {
        tasks.stop(CANCEL_TIMEOUT).await;
        return Ok(());
    };
    let node = match node {
        Ok(node) => node,
        Err(error) => {
            tasks.stop(CANCEL_TIMEOUT).await;
            return Err(error);
        }
    };
    let (failed, retired) = tokio::select! {
        biased;
        () = stop.cancelled() => (None, false),
        reason = tasks.failed() => (Some(reason), false),
        () = tasks.retired() => (None, true),
    };
    let storage = node.storage.clone();
    let replicas = node.replicas.clone();
    node.stop(config.node.stop_timeout).await;
    if retired && config.node.erase_when_removed && replicas.is_decommissioned() {
        match storage.erase().await {
            Ok(()) => tracing::info!("the data directory is now empty: a new node can use it"),
            Err(error) => {
                tracing::warn!(%error, "the data directory is not empty: delete its contents before reusing it")
            }
        }
    }
    failed.map_or(Ok(()), |reason| Err(anyhow::Error::msg(reason)))
}

/// The components of a running node that take part in its shutdown.
struct Node {
    tasks: Tasks,
    storage: Storage,
    links: Links,
    gossip: Gossip,
    replicas: ReplicaManager,
    instances: InstanceManager,
    calls: weft_peer::CallProxies,
    durable: weft_durable::DurableCalls,
    handlers: weft_control::handlers::HandlerDispatcher,
    sessions: weft_broker::sessions::SessionManager,
    client_listener: weft_listener::ClientListener,
    thrift: weft_frontend_thrift::ThriftListener,
    kafka: weft_frontend_kafka::KafkaListener,
    stopping: ShutdownSignals,
    ledger: Arc<ledger_keeper::LedgerKeeper>,
}

/// The signals for the phases of a graceful shutdown.
#[derive(Default)]
struct ShutdownSignals {
    /// Cancelled first. From then on the node reports that it is not ready, and completes its current work.
    draining: CancellationToken,
    /// Cancelled after the drain. The listeners stop accepting connections, and close the open ones gracefully.
    listeners: CancellationToken,
}

impl Node {
    /// Drains the node, stops its components from the listeners inwards, and releases the data directory.
    ///
    /// Draining takes at most `timeout`: up to half of it for leadership transfers, the rest for in-flight client
    /// requests.
    async fn stop(self, timeout: Duration) {
        tracing::info!("stopping");
        let deadline = tokio::time::Instant::now() + timeout;
        // Fail the readiness check first, so that load balancers send no new requests to this node.
        self.stopping.draining.cancel();
        // Transfer leadership before clients are sent to other nodes.
        self.replicas.drain(timeout / 2).await;
        self.handlers.stop(deadline);
        // Move this node's instances to other home nodes. In-flight calls continue.
        if tokio::time::timeout_at(deadline, self.instances.leave()).await.is_err() {
            tracing::warn!(
                "instances got no new home node within node.stop_timeout; they will move once this node is \
             declared dead"
            );
        }
        self.stopping.listeners.cancel();
        let left = self.client_listener.finished(deadline).await
            + self.thrift.finished(deadline).await
            + self.kafka.finished(deadline).await
            + self.durable.finished(deadline).await
            + self.handlers.finished(deadline).await
            + self.calls.grpc.finish_forwarded(deadline).await;
        self.sessions.finished(deadline).await;
        if left > 0 {
            tracing::warn!(left, "calls did not finish within node.stop_timeout; aborting them");
        }
        self.gossip.leave().await;
        self.replicas.stop().await;
        self.ledger.close().await;
        self.storage.close().await;
        self.links.close().await;
        self.tasks.stop(CANCEL_TIMEOUT).await;
        tracing::info!("stopped");
    }
}

/// Returns one message for each problem with the files that `config` names, except the node's own certificate, and for each
/// unprotected client port.
pub fn unusable_files(config: &Config, host: &Arc<dyn Host>) -> Vec<String> {
    let webhook_ca = &config.handlers.webhook_tls_ca;
    let mut errors: Vec<String> = Vec::new();
    errors.extend(Dialer::new(host.clone(), &config.calls.tls_ca).err().map(|error| error.to_string()));
    if !webhook_ca.as_os_str().is_empty() {
        errors.extend(weft_control::handlers::roots(&**host, webhook_ca).err());
    }
    errors.extend(config.unprotected_port_errors());
    errors.extend(config.tls_errors(&**host));
    errors
        .extend(read_admin_token(&*host.disk(), &config.access.admin_token_file).err().map(|error| error.to_string()));
    errors.extend(weft_auth::check_keys(&*host.disk(), &config.access).err().map(|error| error.to_string()));
    errors
}

/// Returns the node's name, which is the name in its certificate.
///
/// # Errors
/// Fails if `node.name` is set to another name.
pub fn node_name(config: &Config, certified: &str) -> Result<String> {
    let name = &config.node.name;
    ensure!(
        name.is_empty() || name == certified,
        "node.name is `{name}`, but the certificate {} is for `{certified}`: they must match",
        config.tls.cert.display()
    );
    Ok(certified.to_owned())
}

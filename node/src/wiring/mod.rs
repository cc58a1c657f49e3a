//! Starts a node in steps. Each step creates components and passes them to the next. No other module knows all components.

mod agent_feed;
mod agent_tables;
mod api;
mod auth;
mod captured_addresses;
mod destinations;
mod direct_connections;
mod instance_addresses;
mod kafka;
mod listeners;
mod local;
mod method_kinds;
mod peers;
mod planes;
mod tunnels;

use std::sync::Arc;

use anyhow::Result;
use tokio::sync::Notify;
use weft_host::{Host, Tasks};
use weft_kubernetes_node::Webhook;
use weft_telemetry::MetricsRegistry;

use crate::config::Config;
use crate::ledger_keeper::LedgerKeeper;
use crate::{Node, ShutdownSignals};
use api::AdminApi;
use auth::AuthComponents;
use local::LocalResources;
use peers::Peers;
use planes::DataPlanes;

/// The inputs that every startup step after the first receives.
#[derive(Clone, Copy)]
struct NodeContext<'a> {
    config: &'a Config,
    host: &'a Arc<dyn Host>,
    tasks: &'a Tasks,
    /// Each notification triggers a check of the certificate files.
    reload: &'a Arc<Notify>,
    stopping: &'a ShutdownSignals,
    /// This node's name.
    name: &'a str,
    /// Where each step registers its components' metrics.
    metrics: &'a MetricsRegistry,
}

/// Starts a node. If this fails or is dropped, the caller must stop `tasks` to end the components that have already
/// started.
///
/// # Errors
/// Fails if the data directory or a certificate cannot be used, or if an address is in use.
pub(crate) async fn start(config: &Config, host: &Arc<dyn Host>, tasks: &Tasks, reload: &Arc<Notify>) -> Result<Node> {
    let LocalResources { me, ports, admin_token, storage, recovered } =
        LocalResources::open(config, host, tasks).await?;
    let name = me.record.name.clone();
    let stopping = ShutdownSignals::default();
    let metrics = MetricsRegistry::new(&name);
    metrics.register(|registry| storage.metrics().register(registry));
    metrics.register(|registry| tasks.capacity().register(registry));
    let context = NodeContext { config, host, tasks, reload, stopping: &stopping, name: &name, metrics: &metrics };

    let listening = ports.addresses.listening(config.node.peer_listen);
    let peers = Peers::start(context, me, &storage, recovered).await?;
    let ledger = LedgerKeeper::start(host, tasks, &storage, peers.view.clone()).await;
    let callers = AuthComponents::start(context, &peers, ledger.ledger.clone()).await?;
    let planes = DataPlanes::start(context, &storage, &peers, &callers, listening).await?;
    if let Some(policies) = planes.network_policies.clone() {
        let pods: weft_auth::PodLookup = Arc::new(move |namespace, name, uid| policies.has_pod(namespace, name, uid));
        callers.access.watch_pods(&pods);
    }
    let api = AdminApi::new(context, &peers, &planes, callers, admin_token);
    let webhook = Webhook {
        host: host.clone(),
        config: config.kubernetes.clone(),
        certificate: config.tls.clone(),
        registry: peers.registry.clone(),
    };
    webhook.start(&tasks.for_clients(), &metrics, reload.clone(), stopping.listeners.clone()).await?;
    let (client_listener, thrift, kafka) = listeners::open(context, ports, &peers, &planes, api);

    let Peers { links, gossip, replicas, .. } = peers;
    let DataPlanes { instances, calls, durable, handlers, sessions, .. } = planes;
    Ok(Node {
        tasks: tasks.clone(),
        storage,
        links,
        gossip,
        replicas,
        instances,
        calls,
        durable,
        handlers,
        sessions,
        client_listener,
        thrift,
        kafka,
        stopping,
        ledger,
    })
}

//! Startup step 4: the broker and the mesh. Events pass through sessions and the forwarder to shards, then to subscribers and
//! handlers. Calls go to instances.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use weft_auth::AuditLog;
use weft_broker::forward::Forwarder;
use weft_broker::outbox;
use weft_broker::sessions::{ReplyInboxes, SessionManager};
use weft_cluster_base::caller::Caller;
use weft_cluster_routing::shared_limits::SharedLimits;
use weft_control::handlers::{self, HandlerDispatcher, WebhookClient};
use weft_control::instances::InstanceManager;
use weft_durable::{DurableCalls, DurableParts};
use weft_kubernetes_node::{self as kubernetes, NetworkPolicies};
use weft_mesh::{CallProxy, CallRouter, NetworkRules};
use weft_net::endpoint::Dialer;
use weft_peer::shared_limits::ShareExchange;
use weft_peer::{CallProxies, PeerDispatcher};
use weft_registry::RegistryHandle;
use weft_shard::ShardManager;
use weft_storage::Storage;
use weft_telemetry::{Telemetry, start_tracer};
use weft_tls::ClientCertificate;

use super::NodeContext;
use super::auth::AuthComponents;
use super::peers::Peers;

/// The components of the two data planes: the broker for events, and the mesh for calls.
pub(super) struct DataPlanes {
    pub(super) shards: ShardManager,
    pub(super) instances: InstanceManager,
    pub(super) dialer: Dialer,
    pub(super) calls: CallProxies,
    pub(super) durable: DurableCalls,
    pub(super) handlers: HandlerDispatcher,
    pub(super) forward: Forwarder,
    pub(super) sessions: SessionManager,
    pub(super) network_policies: Option<Arc<NetworkPolicies>>,
}

impl DataPlanes {
    /// Starts the broker, the mesh and the shard replicas, and begins to serve peer requests. `listening` holds this
    /// node's own addresses, which no instance may register.
    ///
    /// # Errors
    /// Fails if the shards cannot start, or if a configured instance or the TLS files for calls are invalid.
    pub(super) async fn start(
        context: NodeContext<'_>,
        storage: &Storage,
        peers: &Peers,
        callers: &AuthComponents,
        listening: Vec<SocketAddr>,
    ) -> Result<DataPlanes> {
        let NodeContext { config, host, tasks, name, .. } = context;
        let Peers { links, replicas, registry, view, .. } = peers;
        let AuthComponents { access, audit, .. } = callers;
        let tracer = start_tracer(&config.telemetry, name, host, tasks);
        let telemetry = Telemetry { label_sets_max: config.telemetry.label_sets_max, tracer };
        let shards = ShardManager::start(
            host.clone(),
            storage.clone(),
            links.clone(),
            view.clone(),
            config.shards.clone(),
            telemetry.clone(),
            tasks.clone(),
        );
        replicas.serve(shards.clone()).await.context("start the shards")?;
        let dialer = open_dialer(context).await?;
        let instances = start_instances(context, peers, dialer.clone(), listening)?;
        let network_policies = start_kubernetes(context, peers, &instances).await?;
        let handlers = HandlerDispatcher::new(links.clone(), view.clone());
        let forward_config = config.forward.clone();
        let for_clients = tasks.for_clients();
        let forward = Forwarder::new(
            shards.clone(),
            links.clone(),
            view.clone(),
            forward_config,
            host.clone(),
            for_clients.clone(),
        );
        let inboxes = ReplyInboxes::default();
        let events_config = config.events.clone();
        let stop = context.stopping.listeners.clone();
        let sessions = SessionManager::new(
            forward.clone(),
            registry.clone(),
            events_config,
            host.clone(),
            inboxes.clone(),
            stop,
            audit.clone(),
        );
        let limits = sessions.limits().clone();
        let shares = ShareExchange::new(limits.clone(), links.clone());
        context.metrics.register(|registry| shares.register(registry));
        tasks.spawn("limit shares", shares.clone().run(view.clone(), shards.clone()));
        let network_rules = network_policies.clone().map(|policies| policies as Arc<dyn NetworkRules>);
        let controls = CallControls { audit: audit.clone(), limits, network_rules };
        let calls = start_calls(context, peers, &instances, dialer.clone(), telemetry, controls);
        let slots = calls.grpc.held_slots().clone();
        let stalls = shards.stalls().clone();
        weft_control::ownership::start(registry.clone(), slots, peers.decisions.clone(), stalls, &tasks.for_clients());
        links.set_handler(Arc::new(PeerDispatcher {
            replicas: replicas.clone(),
            shards: shards.clone(),
            gossip: peers.gossip.clone(),
            instances: instances.clone(),
            calls: calls.clone(),
            links: links.clone(),
            inboxes,
            shares,
            forward: forward.clone(),
            handlers: handlers.clone(),
        }));
        for_clients.spawn("named observers", sessions.clone().report_observers());
        for_clients.spawn("stored bytes", sessions.clone().run_storage_reports());
        let durable = DurableCalls::start(DurableParts {
            host: host.clone(),
            tasks: for_clients.clone(),
            registry: registry.clone(),
            sessions: sessions.clone(),
            forward: forward.clone(),
            access: access.clone(),
            audit: audit.clone(),
            grpc: calls.grpc.clone(),
            http: calls.http.clone(),
            thrift: calls.thrift.clone(),
            caller: Caller::node(name),
            draining: context.stopping.draining.clone(),
        });
        let planes =
            DataPlanes { shards, instances, dialer, calls, durable, handlers, forward, sessions, network_policies };
        planes.start_push_delivery(context, registry);
        planes.register(context);
        if let Some(policies) = &planes.network_policies {
            policies.wait_for_first_read().await;
        }
        Ok(planes)
    }

    /// Starts the tasks that push events out of the shards: dead letters and outputs to their topics, and the events of groups to
    /// their handlers.
    fn start_push_delivery(&self, context: NodeContext<'_>, registry: &RegistryHandle) {
        let NodeContext { config, host, tasks, name, metrics, .. } = context;
        let DataPlanes { shards, calls, handlers, forward, sessions, .. } = self;
        let for_clients = tasks.for_clients();
        let outbox = outbox::start(shards.clone(), forward.clone(), registry.clone(), name, &for_clients);
        let outputs = weft_broker::outputs::start(shards.clone(), forward.clone(), registry.clone(), &for_clients);
        weft_broker::key_placement::start(shards, sessions.clone(), tasks);
        let caller = Caller::node(name);
        let webhooks = WebhookClient::new(host.clone(), registry.clone(), &config.handlers, &for_clients);
        let replies = sessions.clone();
        let grpc = calls.grpc.clone();
        let thrift = calls.thrift.clone();
        let tracer = shards.tracer().clone();
        let validator = webhooks.validator();
        let formats = sessions.clone();
        let router = sessions.clone();
        let invoke = handlers::mesh_invoker(grpc, thrift, calls.http.clone(), webhooks, caller, tracer);
        let parts = handlers::HandlerParts {
            host: host.clone(),
            forward: forward.clone(),
            validator,
            invoke: Arc::new(move |mut invocation| {
                formats.convert_pushed(&mut invocation.request);
                invoke(invocation)
            }),
            reply: Arc::new(move |caller, reply| {
                let replies = replies.clone();
                Box::pin(async move { replies.reply(&caller, reply).await })
            }),
            route: Arc::new(move |caller, namespace, outputs| {
                let router = router.clone();
                Box::pin(async move { router.route_outputs(&caller, &namespace, outputs).await })
            }),
            config: config.handlers.clone(),
        };
        let pushes = handlers.start(parts, &for_clients);
        metrics.register(|registry| {
            outbox.register(registry);
            outputs.register(registry);
            pushes.register(registry);
        });
    }

    /// Registers the components' metrics, and the callbacks that refresh them before each scrape.
    fn register(&self, context: NodeContext<'_>) {
        context.metrics.register(|registry| {
            self.shards.metrics().register(registry);
            self.shards.tracer().register(registry);
            self.instances.metrics().register(registry);
            self.calls.grpc.metrics().register(registry);
            self.calls.grpc.held_slots().metrics().register(registry);
            self.calls.grpc.stats().register(registry);
            self.durable.metrics().register(registry);
            self.forward.metrics().register(registry);
            self.sessions.metrics().register(registry);
        });
        let call_stats = self.calls.grpc.stats().clone();
        context.metrics.sample_with(Arc::new(move || {
            call_stats.refresh();
            Box::pin(std::future::ready(()))
        }));
        let sampled_shards = self.shards.clone();
        context.metrics.sample_with(Arc::new(move || {
            let shards = sampled_shards.clone();
            Box::pin(async move { shards.refresh_group_backlogs().await })
        }));
    }
}

/// Creates the dialer for instances, and keeps its client certificate up to date.
async fn open_dialer(context: NodeContext<'_>) -> Result<Dialer> {
    let NodeContext { config, host, tasks, reload, metrics, .. } = context;
    let calls = config.calls.clone();
    let blocking_host = host.clone();
    let loading = host.run_blocking(move || {
        let certificate = ClientCertificate::load(&*blocking_host.disk(), &calls.tls_cert, &calls.tls_key);
        (Dialer::new(blocking_host, &calls.tls_ca), certificate)
    });
    let (dialer, certificate) = loading.await;
    let certificate = certificate.context("calls.tls_cert and calls.tls_key")?;
    if let Some(certificate) = &certificate {
        metrics.register(|registry| certificate.register(registry));
        tasks.spawn("calls certificate", certificate.clone().watch(host.clone(), reload.clone()));
    }

    let disk = host.disk();
    let files = config.tls.clone();
    let node_certificate = host.run_blocking(move || ClientCertificate::load(&*disk, &files.cert, &files.key)).await?;
    if let Some(certificate) = &node_certificate {
        tasks.spawn("certificate for agents", certificate.clone().watch(host.clone(), reload.clone()));
    }
    Ok(dialer?.with_certificate(certificate).with_node_certificate(node_certificate))
}

/// Starts the instance manager, and registers the instances in the configuration.
fn start_instances(
    context: NodeContext<'_>,
    peers: &Peers,
    dialer: Dialer,
    listening: Vec<SocketAddr>,
) -> Result<InstanceManager> {
    let NodeContext { config, host, tasks, .. } = context;
    let registry = peers.registry.clone();
    let links = peers.links.clone();
    let instances_config = config.instances.clone();
    let instances =
        InstanceManager::start(host.clone(), tasks.clone(), registry, links, dialer, listening, instances_config);
    for service in &config.services {
        let put = service.registration().map_err(anyhow::Error::msg).context("a service of the configuration")?;
        instances.register_at_start(put, service.tls_ca.clone());
    }
    Ok(instances)
}

/// Starts service discovery and the watch of NetworkPolicies, if they are enabled.
async fn start_kubernetes(
    context: NodeContext<'_>,
    peers: &Peers,
    instances: &InstanceManager,
) -> Result<Option<Arc<NetworkPolicies>>> {
    let NodeContext { config, host, tasks, name, .. } = context;
    let metrics = kubernetes::Metrics::default();
    context.metrics.register(|registry| metrics.register(registry));
    // Decoding a large list of pods must not delay Raft's threads.
    if config.kubernetes.services {
        let registry = peers.registry.clone();
        let settings = config.kubernetes.clone();
        let discovery = kubernetes::run_discovery(
            host.clone(),
            instances.clone(),
            registry,
            settings,
            config.access.service_accounts,
            metrics.clone(),
        );
        tasks.for_clients().spawn("Kubernetes service discovery", discovery);
    }
    if !(config.kubernetes.network_policies && config.kubernetes.services && config.access.service_accounts) {
        return Ok(None);
    }
    let client_port = config.node.listen.port();
    let tasks = tasks.for_clients();
    let policies =
        NetworkPolicies::start(&config.kubernetes, name, client_port, host, &tasks, peers.view.clone(), metrics);
    Ok(Some(policies.await.context("kubernetes.network_policies")?))
}

/// The components that admit calls, and record denials.
struct CallControls {
    audit: AuditLog,
    limits: Arc<SharedLimits>,
    network_rules: Option<Arc<dyn NetworkRules>>,
}

/// Starts a call proxy for each protocol. They share one router.
fn start_calls(
    context: NodeContext<'_>,
    peers: &Peers,
    instances: &InstanceManager,
    dialer: Dialer,
    telemetry: Telemetry,
    CallControls { audit, limits, network_rules }: CallControls,
) -> CallProxies {
    let NodeContext { config, host, tasks, .. } = context;
    let instance_manager = instances.clone();
    let router = CallRouter::new(weft_mesh::MeshParts {
        host: host.clone(),
        tasks: tasks.for_clients(),
        links: peers.links.clone(),
        dialer,
        view: peers.view.clone(),
        newest: commit_index_source(peers.registry.clone(), config.calls.instance_wait),
        config: config.calls.clone(),
        thrift_bytes_max: config.thrift.message_bytes_max.as_u64(),
        telemetry,
        failed: Arc::new(move |id, reason: &str| instance_manager.failed(id, reason)),
        decisions: peers.decisions.clone(),
        audit,
        limits,
        network_rules,
    });
    CallProxies {
        grpc: CallProxy::start(router.clone()),
        thrift: CallProxy::start(router.clone()),
        http: CallProxy::start(router),
    }
}

/// Returns the callback with which the mesh reads the registry's latest committed index.
fn commit_index_source(registry: RegistryHandle, timeout: Duration) -> weft_mesh::CommitIndexSource {
    Arc::new(move || {
        let registry = registry.clone();
        Box::pin(async move { Ok(registry.read(timeout).await?.applied().map_or(0, |at| at.index)) })
    })
}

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
use weft_cluster::caller::Caller;
use weft_control::handlers::{self, HandlerDispatcher, WebhookClient};
use weft_control::instances::InstanceManager;
use weft_mesh::{CallProxy, CallRouter};
use weft_net::endpoint::Dialer;
use weft_registry::RegistryHandle;
use weft_shard::ShardManager;
use weft_storage::Storage;
use weft_telemetry::{Telemetry, start_tracer};

use super::NodeContext;
use super::peers::Peers;
use crate::peer::{CallProxies, PeerDispatcher};

/// What does the work.
pub(super) struct Planes {
    pub(super) shards: ShardManager,
    pub(super) instances: InstanceManager,
    pub(super) calls: CallProxies,
    pub(super) handlers: HandlerDispatcher,
    pub(super) forward: Forwarder,
    pub(super) sessions: SessionManager,
}

impl Planes {
    /// Starts them and the replicas of the shards, and has peers answered. `listening`: this node's own addresses, where
    /// no instance can be.
    ///
    /// # Errors
    /// What the configuration says of instances cannot be used.
    pub(super) async fn start(
        context: NodeContext<'_>,
        storage: &Storage,
        peers: &Peers,
        audit: &AuditLog,
        listening: Vec<SocketAddr>,
    ) -> Result<Planes> {
        let NodeContext { config, host, tasks, name, .. } = context;
        let Peers { links, replicas, registry, view, .. } = peers;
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
        let (dials, tls_ca) = (host.clone(), config.calls.tls_ca.clone());
        let dialer = host.run_blocking(move || Dialer::new(dials, &tls_ca)).await.map_err(anyhow::Error::msg)?;
        let instances = start_instances(context, peers, dialer.clone(), listening)?;
        let calls = start_calls(context, peers, &instances, dialer, telemetry, audit.clone());
        let handlers = HandlerDispatcher::new(links.clone(), view.clone());
        let (of_forward, for_clients) = (config.forward.clone(), tasks.for_clients());
        let forward =
            Forwarder::new(shards.clone(), links.clone(), view.clone(), of_forward, host.clone(), for_clients.clone());
        let inboxes = ReplyInboxes::default();
        links.serve(Arc::new(PeerDispatcher {
            replicas: replicas.clone(),
            shards: shards.clone(),
            gossip: peers.gossip.clone(),
            instances: instances.clone(),
            calls: calls.clone(),
            links: links.clone(),
            inboxes: inboxes.clone(),
            forward: forward.clone(),
            handlers: handlers.clone(),
        }));
        let (of_events, stop) = (config.events.clone(), context.stopping.listeners.clone());
        let sessions = SessionManager::new(
            forward.clone(),
            registry.clone(),
            of_events,
            host.clone(),
            inboxes,
            stop,
            audit.clone(),
        );
        for_clients.spawn("named observers", sessions.clone().keep_names());
        for_clients.spawn("stored bytes", sessions.clone().keep_stored());
        let planes = Planes { shards, instances, calls, handlers, forward, sessions };
        planes.push(context, registry);
        planes.register(context);
        Ok(planes)
    }

    /// Begins to bring events on from the shards: those of outboxes to their topics, those of groups to their handlers.
    fn push(&self, context: NodeContext<'_>, registry: &RegistryHandle) {
        let NodeContext { config, host, tasks, name, metrics, .. } = context;
        let Planes { shards, calls, handlers, forward, sessions, .. } = self;
        let outbox = outbox::start(shards.clone(), forward.clone(), registry.clone(), name, tasks);
        let (for_clients, caller) = (tasks.for_clients(), Caller::node(name));
        let webhooks =
            WebhookClient::new(host.clone(), registry.clone(), caller.clone(), &config.handlers, &for_clients);
        let replies = sessions.clone();
        let (grpc, thrift, tracer) = (calls.grpc.clone(), calls.thrift.clone(), shards.tracer().clone());
        let (ask, formats) = (webhooks.asking(), sessions.clone());
        let invoke = handlers::through(grpc, thrift, webhooks, caller, tracer);
        let parts = handlers::HandlerParts {
            host: host.clone(),
            shards: shards.clone(),
            ask,
            invoke: Arc::new(move |mut invocation| {
                formats.convert_pushed(&mut invocation.request);
                invoke(invocation)
            }),
            reply: Arc::new(move |caller, reply| {
                let replies = replies.clone();
                Box::pin(async move { replies.reply(&caller, reply).await })
            }),
            config: config.handlers.clone(),
        };
        let pushes = handlers.start(parts, &for_clients);
        metrics.register(|registry| {
            outbox.register(registry);
            pushes.register(registry);
        });
    }

    /// Makes visible what they count.
    fn register(&self, context: NodeContext<'_>) {
        context.metrics.register(|registry| {
            self.shards.metrics().register(registry);
            self.shards.tracer().register(registry);
            self.instances.metrics().register(registry);
            self.calls.grpc.metrics().register(registry);
            self.forward.metrics().register(registry);
            self.sessions.metrics().register(registry);
        });
        let looked_at = self.shards.clone();
        context.metrics.sample_with(Arc::new(move || {
            let shards = looked_at.clone();
            Box::pin(async move { shards.look_at_groups().await })
        }));
    }
}

/// Instances of users' services: those that register, those of the configuration, and those of Kubernetes.
fn start_instances(
    context: NodeContext<'_>,
    peers: &Peers,
    dialer: Dialer,
    listening: Vec<SocketAddr>,
) -> Result<InstanceManager> {
    let NodeContext { config, host, tasks, .. } = context;
    let (registry, links, of_instances) = (peers.registry.clone(), peers.links.clone(), config.instances.clone());
    let instances =
        InstanceManager::start(host.clone(), tasks.clone(), registry, links, dialer, listening, of_instances);
    for service in &config.services {
        let put = service.registration().map_err(anyhow::Error::msg).context("a service of the configuration")?;
        instances.register_at_start(put, service.tls_ca.clone());
    }
    #[cfg(feature = "kubernetes")]
    {
        let counted = crate::kubernetes::Metrics::default();
        context.metrics.register(|registry| counted.register(registry));
        if config.kubernetes.services {
            let (instances, registry) = (instances.clone(), peers.registry.clone());
            let following = crate::kubernetes::follow(instances, registry, config.kubernetes.clone(), counted);
            tasks.spawn("services of Kubernetes", following);
        }
    }
    Ok(instances)
}

/// Calls to instances: one router decides for all protocols.
fn start_calls(
    context: NodeContext<'_>,
    peers: &Peers,
    instances: &InstanceManager,
    dialer: Dialer,
    telemetry: Telemetry,
    audit: AuditLog,
) -> CallProxies {
    let NodeContext { config, host, tasks, .. } = context;
    let told = instances.clone();
    let router = CallRouter::new(weft_mesh::MeshParts {
        host: host.clone(),
        tasks: tasks.for_clients(),
        links: peers.links.clone(),
        dialer,
        view: peers.view.clone(),
        newest: newest(peers.registry.clone(), config.calls.instance_wait),
        config: config.calls.clone(),
        thrift_bytes_max: config.thrift.message_bytes_max.as_u64(),
        telemetry,
        failed: Arc::new(move |id, reason: &str| told.failed(id, reason)),
        decisions: peers.decisions.clone(),
        audit,
    });
    CallProxies {
        grpc: CallProxy::start(router.clone()),
        thrift: CallProxy::start(router.clone()),
        http: CallProxy::start(router),
    }
}

/// How calls ask how far the registry is.
fn newest(registry: RegistryHandle, timeout: Duration) -> weft_mesh::CommitIndexSource {
    Arc::new(move || {
        let registry = registry.clone();
        Box::pin(async move { Ok(registry.read(timeout).await?.applied().map_or(0, |at| at.index)) })
    })
}

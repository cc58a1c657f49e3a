//! Startup step 2: links to other nodes, gossip and replicas.

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::sync::watch;
use weft_auth::AccessMode;
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_link::{Links, StartHistory, StartStore, Starts};
use weft_registry::RegistryHandle;
use weft_replicas::ReplicaManager;
use weft_replicas::gossip::Gossip;
use weft_storage::{RecoveredGroup, Storage};
use weft_telemetry::decisions::DecisionLog;

use super::NodeContext;
use super::local::NodeIdentity;

/// The components that connect this node to the rest of the cluster.
pub(super) struct Peers {
    pub(super) links: Links,
    pub(super) gossip: Gossip,
    pub(super) replicas: ReplicaManager,
    pub(super) registry: RegistryHandle,
    /// This node's current view of the cluster.
    pub(super) view: watch::Receiver<Arc<ClusterView>>,
    pub(super) decisions: DecisionLog,
}

impl Peers {
    /// Opens the links, and starts gossip and the registry's replica. Shard replicas start later, once the
    /// `ShardManager` exists.
    ///
    /// # Errors
    /// Fails if the peer address cannot be bound, or if a link setting or the certificate is invalid.
    pub(super) async fn start(
        context: NodeContext<'_>,
        me: NodeIdentity,
        storage: &Storage,
        recovered: Vec<RecoveredGroup>,
    ) -> Result<Peers> {
        let NodeContext { config, host, tasks, reload, metrics, .. } = context;
        let NodeIdentity { record, hello, credentials } = me;
        let bind = config.node.peer_listen;
        let history = StartHistory {
            lineage: storage.identity().lineage,
            peers: storage.starts().await,
            store: Some(Arc::new(StoredStarts(storage.clone()))),
        };
        let links = Links::resume(host.clone(), config.link.clone(), bind, hello, credentials, history, tasks)
            .await
            .with_context(|| format!("open links on {bind}"))?;
        let decisions = DecisionLog::new(host.clone(), &config.decisions);
        links.set_verdict_callback(decisions.on_verdict());
        tasks.spawn("certificate", links.clone().watch_certificate(config.tls.clone(), reload.clone()));
        let seeds = config.node.seeds.clone();
        // Edge nodes do not gossip. Each receives the membership from the core node that it follows.
        let gossip_seeds = if links.me().edge { Vec::new() } else { seeds.clone() };
        let full = storage.full_watch();
        let gossip_config = config.gossip.clone();
        let gossip = Gossip::start(host.clone(), gossip_config, links.clone(), gossip_seeds, full, tasks);
        let (replicas, registry) = ReplicaManager::open(weft_replicas::ReplicaParts {
            host: host.clone(),
            tasks: tasks.clone(),
            storage: storage.clone(),
            recovered,
            links: links.clone(),
            members: gossip.members(),
            me: record,
            seeds,
            config: config.raft.clone(),
            enforces_access: config.access.mode == AccessMode::Enforce,
            audit_topic: config.access.audit_topic.as_str().into(),
            decisions: decisions.clone(),
        })
        .await;
        let view = registry.view();
        tasks.spawn("decisions", decisions.clone().follow(gossip.members(), view.clone()));
        if !links.me().edge {
            tasks.spawn("gossip registered", gossip.clone().contact_registered(registry.clone(), links.clone()));
        }
        gossip.gossip_fenced_count(replicas.fenced_count(), tasks);
        metrics.register(|registry| {
            links.register(registry);
            replicas.metrics().register(registry);
            gossip.register(registry);
            decisions.register(registry);
        });
        Ok(Peers { links, gossip, replicas, registry, view, decisions })
    }
}

/// Saves the links' start records in the data directory.
struct StoredStarts(Storage);

impl StartStore for StoredStarts {
    fn save(&self, starts: Starts) -> BoxFuture<'_, ()> {
        Box::pin(self.0.save_starts(starts))
    }

    fn announce(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.announce_start())
    }
}

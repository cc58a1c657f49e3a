//! A single-node cluster without listeners, for tests: real storage, Raft and shards on an in-memory disk.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::registry;
use weft_cluster_registry::registry::limits::FEATURE_LEVEL;
use weft_host::production::Production;
use weft_host::testing::MemoryDisk;
use weft_host::{Host, Tasks};
use weft_link::{LinkConfig, Links};
use weft_proto::internal::v1::{self as internal, NodeRecord, registry_command, registry_outcome};
use weft_registry::RegistryHandle;
use weft_replicas::gossip::{Gossip, GossipConfig};
use weft_replicas::{RaftConfig, ReplicaManager};
use weft_shard::{ShardConfig, ShardManager};
use weft_storage::{Storage, StorageConfig};
use weft_telemetry::Telemetry;
use weft_telemetry::decisions::{DecisionLog, DecisionsConfig};
use weft_tls::Authority;

use super::{ForwardConfig, Forwarder};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestNode {
    pub forward: Forwarder,
    pub registry: RegistryHandle,
    pub host: Arc<dyn Host>,
    pub tasks: Tasks,
    pub(super) replicas: ReplicaManager,
    pub(super) storage: Storage,
    _gossip: Gossip,
}

pub async fn node(disk: &MemoryDisk) -> TestNode {
    node_with(disk, ShardConfig::default()).await
}

/// Starts a node that enforces access control.
pub async fn guarded_node(disk: &MemoryDisk) -> TestNode {
    node_on(Arc::new(Production::new(Arc::new(disk.clone()))), ShardConfig::default(), true).await
}

pub(super) async fn node_with(disk: &MemoryDisk, shards: ShardConfig) -> TestNode {
    node_on(Arc::new(Production::new(Arc::new(disk.clone()))), shards, false).await
}

pub(super) async fn node_on(host: Arc<dyn Host>, shards: ShardConfig, enforces_access: bool) -> TestNode {
    let _ = tracing_subscriber::fmt()
        .with_env_filter("weft=debug,weft_raft=off,weft_link=off,weft_storage=off,weft_host=off")
        .with_test_writer()
        .try_init();
    let tasks = Tasks::new(host.clone());
    let config = StorageConfig {
        journal_slot_bytes: bytesize::ByteSize::mib(1),
        free_bytes_min: bytesize::ByteSize::kib(4),
        ballast_bytes: bytesize::ByteSize::kib(4),
        ..StorageConfig::default()
    };
    let (storage, recovered) = Storage::open(host.clone(), "/data".into(), config, &tasks).await.expect("storage");
    let identity = storage.identity();
    let ca = Authority::create(&*host, "test").expect("a CA");
    let issued = ca.issue(&*host, "n1", &[], &[]).expect("a certificate");
    let credentials = weft_tls::credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let me = weft_link::LocalNode {
        id: identity.node,
        name: "n1".into(),
        zone: "a".into(),
        generation: identity.generation,
        start: identity.start,
        secret: identity.secret,
        cluster: identity.cluster.unwrap_or(0),
        client_address: "127.0.0.1:1".into(),
        peer_address: ([127, 0, 0, 1], 0).into(),
        version: "test".into(),
        level_max: FEATURE_LEVEL,
        edge: false,
    };
    let bind = ([127, 0, 0, 1], 0).into();
    // Tests advance the wall clock by hours.
    let link = LinkConfig { clock_tolerance: Duration::from_secs(24 * 3_600), ..LinkConfig::default() };
    let links = Links::start(host.clone(), link, bind, me, credentials, &tasks).await.expect("links");
    let gossip =
        Gossip::start(host.clone(), GossipConfig::default(), links.clone(), Vec::new(), storage.full_watch(), &tasks);
    let record = NodeRecord {
        id: identity.node.0,
        name: "n1".into(),
        zone: "a".into(),
        generation: identity.generation.0,
        start: identity.start,
        client_address: "127.0.0.1:1".into(),
        peer_address: links.me().peer_address.to_string(),
        weight: 100,
        version: "test".into(),
        level_max: FEATURE_LEVEL,
        ..NodeRecord::default()
    };
    let config = RaftConfig { bootstrap_expect: 1, shards: 4, replication: 1, ..RaftConfig::default() };
    let parts = weft_replicas::ReplicaParts {
        host: host.clone(),
        tasks: tasks.clone(),
        storage: storage.clone(),
        recovered,
        links: links.clone(),
        members: gossip.members(),
        me: record,
        seeds: Vec::new(),
        config,
        enforces_access,
        audit_topic: Arc::default(),
        decisions: DecisionLog::new(host.clone(), &DecisionsConfig::default()),
    };
    let (replicas, registry) = ReplicaManager::open(parts).await;
    let shards = ShardManager::start(
        host.clone(),
        storage.clone(),
        links.clone(),
        registry.view(),
        shards,
        Telemetry::default(),
        tasks.clone(),
    );
    replicas.serve(shards.clone()).await.expect("shards");
    let forward = Forwarder::new(shards, links, registry.view(), ForwardConfig::default(), host.clone(), tasks.clone());
    timeout(TIMEOUT, registry.ready()).await.expect("the cluster bootstraps");
    TestNode { forward, registry, host, tasks, replicas, storage, _gossip: gossip }
}

impl TestNode {
    /// Returns the node's shard manager and peer links.
    pub fn shards_and_links(&self) -> (ShardManager, Links) {
        (self.forward.inner.shards.clone(), self.forward.inner.links.clone())
    }

    pub async fn propose(&self, command: registry_command::Command) -> registry_outcome::Outcome {
        let command = registry::command(command);
        let outcome = self
            .registry
            .propose(&Caller::anonymous(), command, TIMEOUT)
            .await
            .expect("the registry accepts the command");
        outcome.outcome.expect("an outcome")
    }

    pub async fn topic(&self, partitions: u32) -> TopicId {
        let command = internal::CreateTopic {
            namespace: "default".into(),
            name: "t".into(),
            partitions,
            event_bytes_max: 1 << 20,
            ..internal::CreateTopic::default()
        };
        match self.propose(registry_command::Command::CreateTopic(command)).await {
            registry_outcome::Outcome::Topic(topic) => TopicId(topic.id),
            other => panic!("no topic: {other:?}"),
        }
    }

    pub async fn group(&self, topic: TopicId) -> GroupId {
        let command =
            internal::CreateGroup { topic: topic.0, name: "g".into(), start: 1, settings: None, ..Default::default() };
        match self.propose(registry_command::Command::CreateGroup(command)).await {
            registry_outcome::Outcome::Group(group) => GroupId(group.id),
            other => panic!("no group: {other:?}"),
        }
    }

    pub async fn stop(self) {
        self.replicas.stop().await;
        self.storage.close().await;
        self.tasks.stop(TIMEOUT).await;
    }
}

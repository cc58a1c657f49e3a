//! The node's configuration. Flags override `WEFT_*` environment variables, which override the TOML file.
//!
//! `deploy/weft.toml` documents every key with its default. Tests compare it with this module and generate the reference from it.

mod check;
mod decode;
mod descriptors;
mod layer;
mod load;
mod sections;
mod suggest;
mod tls;
mod value;

use serde::{Deserialize, Serialize};

pub use check::{ConfigError, default_of, defaults, keys};
pub use descriptors::DescriptorShares;
pub use layer::OTHER_VARIABLES;
pub use load::{Sources, load, load_collecting_errors};
pub use sections::{NodeConfig, Role};
pub(crate) use tls::ListenersTls;
pub use weft_auth::AccessMode;
pub use weft_declarative::ServiceConfig;
pub use weft_kubernetes_node::{KubernetesConfig, NamespaceMapping, WebhookConfig};
pub use weft_telemetry::{LogConfig, LogFormat, TelemetryConfig};

use crate::admin::AdminConfig;
use weft_auth::AccessConfig;
use weft_broker::forward::ForwardConfig;
use weft_broker::sessions::EventsConfig;
use weft_control::handlers::HandlersConfig;
use weft_control::instances::InstancesConfig;
use weft_frontend_kafka::KafkaConfig;
use weft_frontend_thrift::ThriftConfig;
use weft_link::LinkConfig;
use weft_listener::ApiConfig;
use weft_mesh::CallsConfig;
use weft_replicas::RaftConfig;
use weft_replicas::gossip::GossipConfig;
use weft_shard::ShardConfig;
use weft_storage::StorageConfig;
use weft_telemetry::decisions::DecisionsConfig;
use weft_tls::TlsConfig;

/// All settings of a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Instances that this node registers when it starts.
    pub services: Vec<ServiceConfig>,
    /// The node's identity and listen addresses.
    pub node: NodeConfig,
    /// Certificates for mutual TLS between nodes.
    pub tls: TlsConfig,
    /// Authentication and authorization.
    pub access: AccessConfig,
    /// The client listener.
    pub api: ApiConfig,
    /// The Thrift listeners.
    pub thrift: ThriftConfig,
    /// The Kafka listener.
    pub kafka: KafkaConfig,
    /// The admin listener.
    pub admin: AdminConfig,
    /// Peer connections.
    pub link: LinkConfig,
    /// Membership gossip.
    pub gossip: GossipConfig,
    /// The Raft groups: registry and shards.
    pub raft: RaftConfig,
    /// The journal, the segments and their checkpoints.
    pub storage: StorageConfig,
    /// Queues and background work of shard leaders.
    pub shards: ShardConfig,
    /// Forwarding of publishes to shard leaders.
    pub forward: ForwardConfig,
    /// Health checks and registration of service instances.
    pub instances: InstancesConfig,
    /// Service discovery from Kubernetes.
    pub kubernetes: KubernetesConfig,
    /// Proxying of service calls.
    pub calls: CallsConfig,
    /// Push subscriptions and webhooks.
    pub handlers: HandlersConfig,
    /// Publishes and subscriptions.
    pub events: EventsConfig,
    /// The decision log behind `weft why`.
    pub decisions: DecisionsConfig,
    /// Log levels and format.
    pub log: LogConfig,
    /// Metrics and tracing.
    pub telemetry: TelemetryConfig,
}

#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;

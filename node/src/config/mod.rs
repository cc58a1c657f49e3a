//! The configuration: one section per room, composed here. TOML file < `WEFT_*` variables < flags.
//!
//! `deploy/weft.toml` holds every key with its default and a sentence; a test keeps it so.

mod check;
mod descriptors;
mod kubernetes;
mod load;
mod sections;
mod services;
mod tls;

use serde::{Deserialize, Serialize};

pub use check::{ConfigError, default_of, keys};
pub use descriptors::Shares;
pub use kubernetes::KubernetesConfig;
pub use load::{OTHER_VARIABLES, Sources, load, load_or_faults};
pub use sections::{NodeConfig, Role};
pub use services::ServiceConfig;
pub(crate) use tls::PortsTls;
pub use weft_auth::Mode as AccessMode;
pub use weft_telemetry::{LogConfig, LogFormat, TelemetryConfig};

use crate::admin::AdminConfig;
use weft_auth::AccessConfig;
use weft_broker::forward::ForwardConfig;
use weft_broker::sessions::EventsConfig;
use weft_control::handlers::HandlersConfig;
use weft_control::instances::InstancesConfig;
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
    /// Who this node is and where it listens.
    pub node: NodeConfig,
    /// Its certificates: links use mTLS always.
    pub tls: TlsConfig,
    /// What callers may do.
    pub access: AccessConfig,
    /// The door for clients.
    pub api: ApiConfig,
    /// The door for Thrift clients.
    pub thrift: ThriftConfig,
    /// The door for operators.
    pub admin: AdminConfig,
    /// The links between nodes.
    pub link: LinkConfig,
    /// The gossip of the membership.
    pub gossip: GossipConfig,
    /// The Raft groups: registry and shards.
    pub raft: RaftConfig,
    /// The journal, the segments and their checkpoints.
    pub storage: StorageConfig,
    /// The owner's side of partitions.
    pub shards: ShardConfig,
    /// The way of publishes and deliveries to owners.
    pub forward: ForwardConfig,
    /// The instances whose home this node is.
    pub instances: InstancesConfig,
    /// What this node takes from the Kubernetes cluster that it is in.
    pub kubernetes: KubernetesConfig,
    /// Calls of users' services.
    pub calls: CallsConfig,
    /// What groups push their events to.
    pub handlers: HandlersConfig,
    /// Publishes and subscriptions.
    pub events: EventsConfig,
    /// What this node can tell of its decisions.
    pub decisions: DecisionsConfig,
    /// What is logged, and how.
    pub log: LogConfig,
    /// Metrics by name, and traces.
    pub telemetry: TelemetryConfig,
}

#[cfg(test)]
mod tests;

//! The configuration sections that belong to no other crate.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use weft_cluster_registry::registry::limits::FEATURE_LEVEL;
use weft_declarative::list_or_commas;
use weft_host::threads::Threads;

/// The zone of a node that does not set `node.zone`.
const ZONE_DEFAULT: &str = "default";

/// `[node]`: the node's identity and listen addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// The node's name, which must match its certificate. If empty, the certificate's name is used.
    pub name: String,
    /// The data directory. Only one process can use it at a time.
    pub dir: PathBuf,
    /// The node's zone. Replicas are spread across zones. Empty means `default`.
    #[serde(deserialize_with = "zone_or_default")]
    pub zone: String,
    /// Relative capacity: a node with twice the weight gets twice the replicas, as far as zones allow.
    pub weight: u32,
    /// A `core` node serves clients and instances, holds replicas and can vote. An `edge` node only serves, and stores no data.
    pub role: Role,
    /// Listen address for gRPC and HTTP clients.
    pub listen: SocketAddr,
    /// Listen address for peers: QUIC over UDP and the TCP liveness connection, on one port number.
    pub peer_listen: SocketAddr,
    /// Listen address for `/livez`, `/readyz`, `/metrics`, `/debug/view` and `/console`. Defaults to loopback, because anyone who
    /// can connect can use them.
    pub admin_listen: SocketAddr,
    /// The `host:port` advertised to clients. If empty, `listen` is used.
    pub advertise: String,
    /// The `host:port` advertised to peers. If empty, `peer_listen` is used; if that is a wildcard, the address that routes to the
    /// seeds.
    pub peer_advertise: String,
    /// Peer addresses (`host:port`) of nodes to join through, as a list or a comma-separated string.
    #[serde(deserialize_with = "list_or_commas")]
    pub seeds: Vec<String>,
    /// File descriptors reserved for the journal, links and connections to instances. At most a quarter of `ulimit -n` is reserved.
    pub descriptors_reserved: u32,
    /// Number of Raft threads, which run replicas and shard leaders. The first also runs links and storage. 0 means one per two
    /// CPUs.
    pub lanes: u16,
    /// Number of threads for client connections, requests and calls. 0 means one per CPU.
    pub workers: u16,
    /// Time limit for a graceful shutdown: transferring leadership, finishing requests and writing a checkpoint.
    #[serde(with = "humantime_serde")]
    pub stop_timeout: Duration,
    /// Whether to empty the data directory once the node is removed from its cluster and its data has moved. If it is then
    /// restarted, it joins as a new node.
    pub erase_when_removed: bool,
    /// The highest feature level that the node advertises. Not a configuration key: mixed-version tests set it.
    #[serde(skip, default = "feature_level")]
    pub feature_level_max: u32,
}

/// A node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Serves clients and instances, holds replicas and can vote.
    Core,
    /// Serves clients and instances, but holds no replicas.
    Edge,
}

fn feature_level() -> u32 {
    FEATURE_LEVEL
}

impl Default for NodeConfig {
    fn default() -> Self {
        let all = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        NodeConfig {
            name: String::new(),
            dir: "/var/lib/weft".into(),
            zone: ZONE_DEFAULT.into(),
            weight: 100,
            role: Role::Core,
            listen: all(7400),
            peer_listen: all(7401),
            admin_listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 7403)),
            advertise: String::new(),
            peer_advertise: String::new(),
            seeds: Vec::new(),
            descriptors_reserved: 256,
            lanes: 0,
            workers: 0,
            stop_timeout: Duration::from_secs(20),
            erase_when_removed: false,
            feature_level_max: FEATURE_LEVEL,
        }
    }
}

impl NodeConfig {
    /// The thread counts for the node's host.
    pub fn threads(&self) -> Threads {
        Threads { lanes: self.lanes.into(), workers: self.workers.into() }
    }

    /// The `host:port` advertised to clients.
    pub fn client_address(&self) -> String {
        if self.advertise.is_empty() { self.listen.to_string() } else { self.advertise.clone() }
    }

    /// The `host:port` advertised to peers.
    pub fn peer_address(&self) -> String {
        if self.peer_advertise.is_empty() { self.peer_listen.to_string() } else { self.peer_advertise.clone() }
    }
}

/// Maps an empty zone to the default. Kubernetes passes an empty value to a pod whose machine has no zone label.
fn zone_or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let zone = String::deserialize(deserializer)?;
    Ok(if zone.is_empty() { ZONE_DEFAULT.into() } else { zone })
}

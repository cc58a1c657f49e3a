//! The sections that belong to no room.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use weft_cluster::registry::limits::FEATURE_LEVEL;
use weft_host::threads::Threads;

/// The zone of nodes that name none.
const ZONE_DEFAULT: &str = "default";

/// `[node]`: who this node is and where it listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// This node's name in the cluster; empty: the name in its certificate. It must be that name.
    pub name: String,
    /// The data folder. One process at a time holds it.
    pub dir: PathBuf,
    /// Where the node is: replicas are spread over zones. Empty: `default`.
    #[serde(deserialize_with = "zone_or_default")]
    pub zone: String,
    /// Its capacity beside that of others: a node with twice the weight gets twice the replicas, as far as zones allow.
    pub weight: u32,
    /// `core`: a node that serves clients and instances, holds replicas and may vote. `edge`: one that only serves, so
    /// that nothing is lost with it.
    pub role: Role,
    /// Where clients connect, by gRPC or HTTP.
    pub listen: SocketAddr,
    /// Where links connect: QUIC over UDP, and the tripwire over TCP, on one port number.
    pub peer_listen: SocketAddr,
    /// Where operators connect: /livez, /readyz, /metrics, /debug/view, /console, for all who can connect; so only this machine
    /// unless told otherwise.
    pub admin_listen: SocketAddr,
    /// The `host:port` told to clients; empty: `listen`.
    pub advertise: String,
    /// The `host:port` told to other nodes; empty: `peer_listen`, and where that is all addresses, the one that leads to the
    /// seeds.
    pub peer_advertise: String,
    /// `host:port` of the links of nodes to join through. A list, or one string with commas.
    #[serde(deserialize_with = "list_or_commas")]
    pub seeds: Vec<String>,
    /// Descriptors (of `ulimit -n`) that connections of clients leave to the journal, the links and the connections to
    /// instances; at most a quarter of all.
    pub descriptors_reserved: u32,
    /// Threads for Raft and the owners of shards, which are spread over them; the first also has the links and the storage. 0: one for
    /// every two processors.
    pub lanes: u16,
    /// Threads for clients: their connections, requests and calls. 0: one for each processor.
    pub workers: u16,
    /// How long a stop may take: hand over leadership, finish what is in flight, take a last checkpoint.
    #[serde(with = "humantime_serde")]
    pub stop_timeout: Duration,
    /// Delete what is in the data folder once this node was removed from its cluster and all that it held is with others, so that
    /// a new node may start with it. Where something starts it again, it joins as a new node.
    pub erase_when_removed: bool,
    /// The highest feature level that this node says it knows. No key: tests of clusters whose nodes are of several versions
    /// set it.
    #[serde(skip, default = "feature_level")]
    pub feature_level_max: u32,
}

/// What a node is there for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Everything.
    Core,
    /// Clients and instances of services, but no replicas.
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
    /// The threads that its host is to have.
    pub fn threads(&self) -> Threads {
        Threads { lanes: self.lanes.into(), workers: self.workers.into() }
    }

    /// The `host:port` told to clients.
    pub fn client_address(&self) -> String {
        if self.advertise.is_empty() { self.listen.to_string() } else { self.advertise.clone() }
    }

    /// The `host:port` told to other nodes.
    pub fn peer_address(&self) -> String {
        if self.peer_advertise.is_empty() { self.peer_listen.to_string() } else { self.peer_advertise.clone() }
    }
}

/// A pod whose machine has no zone label is told an empty one.
fn zone_or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let zone = String::deserialize(deserializer)?;
    Ok(if zone.is_empty() { ZONE_DEFAULT.into() } else { zone })
}

/// A list of strings, or one string with commas, as variables have it.
pub(super) fn list_or_commas<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct List;
    impl<'de> serde::de::Visitor<'de> for List {
        type Value = Vec<String>;
        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a list of strings, or one string with commas")
        }
        fn visit_str<E>(self, text: &str) -> Result<Vec<String>, E> {
            Ok(text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect())
        }
        fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut items: A) -> Result<Vec<String>, A::Error> {
            let mut list = Vec::new();
            while let Some(item) = items.next_element()? {
                list.push(item);
            }
            Ok(list)
        }
    }
    deserializer.deserialize_any(List)
}

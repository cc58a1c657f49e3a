//! The connections that agents have seen bypass the mesh, on one node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_proto::internal::v1::StatsQuery;
use weft_proto::v1::Bypass;

use super::{HostNames, IDLE_MS_MAX, OTHER_NAME};

/// A workload's further peers count as [`OTHER_NAME`].
const PEERS_PER_WORKLOAD_MAX: usize = 50;
/// Leaves entries for [`OTHER_NAME`] and for served ports, which a workload's many destinations must not hide.
const ENTRIES_PER_WORKLOAD_MAX: usize = 100;
const ENTRIES_MAX: usize = 2_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BypassKey {
    namespace: String,
    is_inbound: bool,
    service: String,
    /// `None` for [`OTHER_NAME`].
    peer: Option<IpAddr>,
    port: u32,
}

#[derive(Debug, Default)]
struct BypassCount {
    connections: u64,
    last_ms: u64,
}

/// The bypasses of the last hour, by workload.
#[derive(Debug, Default)]
pub struct BypassTable {
    workloads: BTreeMap<String, BTreeMap<BypassKey, BypassCount>>,
    entries: usize,
}

/// Returns whether an agent's report names a peer and a port.
pub fn is_valid_bypass(bypass: &Bypass) -> bool {
    (bypass.peer == OTHER_NAME || bypass.peer.parse::<IpAddr>().is_ok()) && u16::try_from(bypass.port).is_ok()
}

impl BypassTable {
    /// Adds the new connections of a valid report. Returns false if the table has no entry left for them.
    pub fn record(&mut self, now_ms: u64, bypass: Bypass) -> bool {
        let Bypass { namespace, workload, inbound, peer, port, service, connections, .. } = bypass;
        let peer = peer.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        let mut key = BypassKey { namespace, is_inbound: inbound, service, peer, port };
        let has_capacity = self.entries < ENTRIES_MAX;
        if !has_capacity && !self.workloads.contains_key(&workload) {
            return false;
        }

        let entries = self.workloads.entry(workload).or_default();
        if !entries.contains_key(&key) && (entries.len() >= PEERS_PER_WORKLOAD_MAX || !has_capacity) {
            key.peer = None;
            key.port = if key.service.is_empty() { 0 } else { key.port };
        }
        if !entries.contains_key(&key) {
            if entries.len() >= ENTRIES_PER_WORKLOAD_MAX || !has_capacity {
                return false;
            }
            self.entries += 1;
        }
        let count = entries.entry(key).or_default();
        count.connections = count.connections.saturating_add(connections);
        count.last_ms = now_ms;
        true
    }

    /// Forgets the entries that no agent has reported for an hour. Returns whether there were any.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        self.workloads.retain(|_, entries| {
            entries.retain(|_, count| now_ms.saturating_sub(count.last_ms) < IDLE_MS_MAX);
            !entries.is_empty()
        });
        let before = std::mem::replace(&mut self.entries, self.workloads.values().map(BTreeMap::len).sum());
        self.entries < before
    }

    /// Returns whether a workload has an entry.
    pub fn contains(&self, workload: &str) -> bool {
        self.workloads.contains_key(workload)
    }

    /// Returns the bypasses of the query's namespace and service.
    pub fn list(&self, now_ms: u64, query: &StatsQuery) -> Vec<Bypass> {
        let is_selected = |key: &BypassKey| {
            (query.namespace == ALL_NAMESPACES || query.namespace == key.namespace)
                && (query.service.is_empty() || query.service == key.service)
        };
        let mut bypasses = Vec::new();
        for (workload, entries) in &self.workloads {
            bypasses.extend(entries.iter().filter(|(key, _)| is_selected(key)).map(|(key, count)| Bypass {
                namespace: key.namespace.clone(),
                workload: workload.clone(),
                inbound: key.is_inbound,
                peer: key.peer.map_or_else(|| OTHER_NAME.to_owned(), |ip| ip.to_string()),
                port: key.port,
                service: key.service.clone(),
                connections: count.connections,
                idle_ms: now_ms.saturating_sub(count.last_ms),
                peer_name: String::new(),
            }));
        }
        bypasses
    }
}

/// Sorts the bypasses of several nodes, and adds up those that are the same.
pub(super) fn merge_bypasses(bypasses: &mut Vec<Bypass>) {
    fn key(bypass: &Bypass) -> (&str, &str, bool, &str, &str, u32) {
        (&bypass.namespace, &bypass.workload, !bypass.inbound, &bypass.service, &bypass.peer, bypass.port)
    }
    bypasses.sort_by(|first, second| key(first).cmp(&key(second)));
    bypasses.dedup_by(|next, sum| {
        let is_same = key(next) == key(sum);
        if is_same {
            sum.connections = sum.connections.saturating_add(next.connections);
            sum.idle_ms = sum.idle_ms.min(next.idle_ms);
        }
        is_same
    });
}

/// Names each peer after the instances at its address.
pub(super) fn name_peers(registry: &State, mut bypasses: Vec<Bypass>) -> Vec<Bypass> {
    if bypasses.is_empty() {
        return bypasses;
    }
    let hosts = HostNames::new(registry);
    for bypass in &mut bypasses {
        bypass.peer_name = bypass.peer.parse().ok().and_then(|ip| hosts.of_ip(ip)).unwrap_or_default().to_owned();
    }
    bypasses
}

/// Returns a peer's address, followed by its name if it has one.
pub fn format_peer(bypass: &Bypass) -> String {
    format!("{} {}", bypass.peer, bypass.peer_name).trim_end().to_owned()
}

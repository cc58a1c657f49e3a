//! Computes the addresses that agents redirect, once for all agents of this node.
//!
//! The set is the same for all namespaces and roles. An address that does not lead into the mesh only costs its connections a detour
//! through their agent.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use weft_cluster_registry::registry::{State, claimed_addresses, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::key_hash;
use weft_common::rng::mix;
use weft_listener::CapturedAddresses;
use weft_proto::internal::v1::InstanceRecord;

use super::destinations::{configured_aliases, discovered_aliases};

/// Agents learn of further addresses that are down from their first connection.
const DOWN_MAX: usize = 32;

pub(super) fn compute(view: &ClusterView) -> CapturedAddresses {
    let registry = &view.registry;
    let mut addresses: BTreeSet<SocketAddr> = registry.instances().flat_map(|it| claimed_addresses(it)).collect();
    let mut hash = 0;
    for record in registry.services_all().map(|service| service.record()) {
        addresses.extend(discovered_aliases(record).filter_map(|alias| alias.parse::<SocketAddr>().ok()));
        for alias in configured_aliases(record) {
            match alias.parse() {
                Ok(address) => drop(addresses.insert(address)),
                Err(_) => hash = mix(hash ^ key_hash(record.namespace.as_bytes())) ^ key_hash(alias.as_bytes()),
            }
        }
    }
    // A node that has restarted may have another IP address under the same name.
    for node in registry.nodes() {
        hash = mix(hash ^ key_hash(node.client_address.as_bytes())) ^ node.generation;
    }
    CapturedAddresses { addresses: Arc::new(addresses), description_hash: hash, down: down_addresses(registry) }
}

/// Returns addresses of instances, aliases of TCP services and ClusterIPs that are down. Agents confirm each with a probe.
fn down_addresses(registry: &State) -> Vec<SocketAddr> {
    let is_up = |instance: &Arc<InstanceRecord>| weft_cluster_routing::route::is_up(instance);
    let mut down = BTreeSet::new();
    for service in registry.services_all() {
        let claimed = registry.instances_of(service).filter(|it| !is_up(it)).flat_map(|it| claimed_addresses(it));
        down.extend(claimed.filter(|address| !registry.instances_claiming(*address).any(is_up)));
        let record = service.record();
        let is_served = registry.instances_of(service).any(|it| weft_cluster_routing::route::can_serve(it));
        if (record.name.starts_with(names::TCP) || service.is_implicit()) && !is_served {
            let aliases = configured_aliases(record).chain(discovered_aliases(record));
            down.extend(aliases.filter_map(|alias| alias.parse::<SocketAddr>().ok()));
        }
    }
    down.into_iter().take(DOWN_MAX).collect()
}

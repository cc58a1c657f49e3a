//! The addresses at which applications dial instances that are behind agents.
//!
//! An agent lists them in its instance's metadata. Anyone who may register an instance can write that, so each address is only a claim
//! until a node has verified it.

use std::net::SocketAddr;
use std::sync::Arc;

use imbl::OrdSet;
use weft_cluster_base::ids::InstanceId;
use weft_common::instance_metadata::AGENT_DOMAIN;
use weft_proto::internal::v1::InstanceRecord;

use super::Service;
use crate::registry::State;

/// The metadata key of an instance's addresses. Its value is a list of `IP:PORT`, separated by spaces.
pub const ADDRESSES_KEY: &str = "weft.addresses";
/// The maximum number of addresses of an instance. Further ones are ignored.
pub const ADDRESSES_MAX: usize = 16;

/// Returns whether a health check has ever reached an instance's agent at its registered address.
pub fn has_verified_agent(instance: &InstanceRecord) -> bool {
    let was_healthy = instance.health_since_ms > instance.registered_ms || instance.was_verified;
    instance.tls && instance.tls_name.ends_with(AGENT_DOMAIN) && (instance.healthy || was_healthy)
}

/// Returns the addresses that an instance claims, without those that mean another machine on each host.
pub fn claimed_addresses(instance: &InstanceRecord) -> impl Iterator<Item = SocketAddr> {
    let listed = instance.metadata.get(ADDRESSES_KEY).map_or("", String::as_str);
    let addresses = listed.split(' ').take(ADDRESSES_MAX).filter_map(|text| text.parse::<SocketAddr>().ok());
    addresses.filter(|address| {
        let ip = address.ip().to_canonical();
        !ip.is_loopback() && !ip.is_unspecified()
    })
}

/// The instances that claim each address.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::registry) struct AddressIndex(OrdSet<(SocketAddr, InstanceId)>);

impl AddressIndex {
    pub(super) fn insert(&mut self, instance: &InstanceRecord) {
        for address in claimed_addresses(instance) {
            self.0.insert((address, InstanceId(instance.id)));
        }
    }

    pub(super) fn remove(&mut self, instance: &InstanceRecord) {
        for address in claimed_addresses(instance) {
            self.0.remove(&(address, InstanceId(instance.id)));
        }
    }
}

impl Service {
    /// Returns the destination of requests that were sent to an address of one of its instances. No alias has this form.
    pub fn instance_destination(&self) -> String {
        format!("{}/{}", self.record.namespace, self.record.name)
    }
}

impl State {
    /// Returns the instances of all namespaces that claim `address`, oldest first. The claims are not verified.
    pub fn instances_claiming(&self, address: SocketAddr) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let claims = self.instance_addresses.0.range((address, InstanceId(0))..=(address, InstanceId(u64::MAX)));
        claims.filter_map(|(_, id)| self.instance(*id))
    }

    /// Returns the service of a request's destination, which is an alias or a [`Service::instance_destination`].
    pub fn service_of_destination(&self, namespace: &str, destination: &str) -> Option<&Service> {
        let Some((namespace, name)) = destination.split_once('/') else {
            return self.service_at(namespace, destination);
        };
        // Any client can name a destination. It must not bypass the routes of a service that has no address to dial.
        let service = self.service(namespace, name)?;
        self.instances_of(service).any(|instance| instance.metadata.contains_key(ADDRESSES_KEY)).then_some(service)
    }
}

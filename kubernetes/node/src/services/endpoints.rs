//! Reads the endpoints of a Service's port from its EndpointSlices.

use std::net::{IpAddr, SocketAddr};

use crate::objects::{Endpoint, EndpointSlice, Service, text};

/// The zone of an endpoint that has none. It matches the default of `node.zone`.
pub(super) const ZONE_DEFAULT: &str = "default";

pub(super) struct PortEndpoint<'a> {
    /// The address with the target port.
    pub(super) address: SocketAddr,
    pub(super) readiness: Readiness,
    pub(super) zone: &'a str,
    pub(super) pod: Option<&'a str>,
}

/// Whether an endpoint can take requests. As with kube-proxy, terminating pods get them only while no pod is ready.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
    NotServing,
    ServingWhileTerminating,
    Ready,
}

impl Readiness {
    fn of(endpoint: &Endpoint) -> Readiness {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let is_serving = conditions.serving.unwrap_or(true);
        match conditions.terminating.unwrap_or(false) {
            true if is_serving => Readiness::ServingWhileTerminating,
            // `ready` is true without `serving` if the Service sets publishNotReadyAddresses.
            false if conditions.ready.unwrap_or(is_serving) => Readiness::Ready,
            _ => Readiness::NotServing,
        }
    }
}

/// Returns the name of an endpoint's pod, if it has one.
pub(super) fn pod_of(endpoint: &Endpoint) -> Option<&str> {
    endpoint.target_ref.as_ref().filter(|target| text(&target.kind) == "Pod").map(|pod| text(&pod.name))
}

/// Returns the endpoints of the port with the name `port`.
pub(super) fn of_port<'a>(service: &Service, slices: &[&'a EndpointSlice], port: &str) -> Vec<PortEndpoint<'a>> {
    let mut found = Vec::new();
    // In a dual-stack cluster each pod appears once per address family, so only the Service's primary family is used.
    let family = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref()?.first());
    for slice in slices.iter().filter(|slice| family.is_none_or(|family| slice.address_type == *family)) {
        let target = slice.ports.iter().flatten().find(|target| text(&target.name) == port);
        let Some(target) = target.and_then(|target| u16::try_from(target.port?).ok()) else { continue };
        for endpoint in &slice.endpoints {
            let Some(ip) = endpoint.addresses.first().and_then(|ip| ip.parse::<IpAddr>().ok()) else { continue };
            found.push(PortEndpoint {
                address: SocketAddr::new(ip, target),
                readiness: Readiness::of(endpoint),
                zone: endpoint.zone.as_deref().unwrap_or(ZONE_DEFAULT),
                pod: pod_of(endpoint),
            });
        }
    }
    found
}

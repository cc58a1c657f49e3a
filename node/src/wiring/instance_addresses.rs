//! Verifies the addresses that instances claim.
//!
//! An address attracts the connections of all namespaces, so it counts only if the instance's agent responds at its IP address. Nothing
//! of this is stored, so no claim can enter through a node that would not verify it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::{has_verified_agent, names};
use weft_net::endpoint::{Dialer, InstanceEndpoint};
use weft_proto::internal::v1::InstanceRecord;
use weft_tunnel::AGENT_DOMAIN;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a probe's result is reused. A floating IP address can move to another host.
const PROBE_TTL: Duration = Duration::from_secs(5);
/// The same for a probe that has failed without a timeout. The nodes may not have noticed the move yet.
const FAILED_PROBE_TTL: Duration = Duration::from_secs(1);
/// The maximum number of claims that are probed for one connection.
const PROBES_MAX: usize = 8;

pub(super) struct AddressVerifier {
    dialer: Dialer,
    probes: Mutex<BTreeMap<(InstanceId, IpAddr), Probe>>,
}

#[derive(Clone, Copy)]
struct Probe {
    has_passed: bool,
    expires_at: Instant,
}

fn has_agent(instance: &InstanceRecord) -> bool {
    instance.tls && instance.tls_name.ends_with(AGENT_DOMAIN)
}

/// Returns whether an instance's health checks reach its agent at `ip`, or Kubernetes has assigned the address, so that no probe is
/// needed.
pub(super) fn is_checked_at(instance: &InstanceRecord, ip: IpAddr) -> bool {
    if instance.pod_port != 0 {
        return true;
    }
    (instance.healthy || instance.is_busy) && is_registered_at(instance, ip)
}

fn is_registered_at(instance: &InstanceRecord, ip: IpAddr) -> bool {
    has_agent(instance) && instance.address.parse::<SocketAddr>().is_ok_and(|address| address.ip() == ip)
}

impl AddressVerifier {
    pub(super) fn new(dialer: Dialer) -> AddressVerifier {
        AddressVerifier { dialer, probes: Mutex::default() }
    }

    /// Returns one of the `claimants` whose agent is at `ip`. Earlier ones are preferred.
    pub(super) async fn choose<'a>(
        &self,
        claimants: &[&'a Arc<InstanceRecord>],
        ip: IpAddr,
    ) -> Option<&'a Arc<InstanceRecord>> {
        if let Some(instance) = claimants.iter().copied().find(|instance| is_checked_at(instance, ip)) {
            return Some(instance);
        }

        let probed: Vec<_> = claimants.iter().copied().filter(|it| has_agent(it)).take(PROBES_MAX).collect();
        let mut probes = Vec::new();
        for instance in &probed {
            probes.push(self.has_agent_at(instance, ip));
        }
        match join_all(probes).await.into_iter().position(|has_passed| has_passed) {
            Some(position) => Some(probed[position]),
            // Its callers must be refused, and not fall back to plaintext.
            None => claimants.iter().copied().find(|it| has_verified_agent(it) && is_registered_at(it, ip)),
        }
    }

    async fn has_agent_at(&self, instance: &InstanceRecord, ip: IpAddr) -> bool {
        let key = (InstanceId(instance.id), ip);
        let known = self.probes.lock().get(&key).copied();
        if let Some(probe) = known.filter(|probe| Instant::now() < probe.expires_at) {
            return probe.has_passed;
        }

        let Some((_, port)) = names::host_and_port(&instance.address) else { return false };
        let address = SocketAddr::new(ip, port).to_string();
        let endpoint = InstanceEndpoint { address, ..InstanceEndpoint::of(instance) };
        let (result, ttl) = match timeout(PROBE_TIMEOUT, self.dialer.verify(&endpoint)).await {
            Ok(Ok(())) => (Ok(()), PROBE_TTL),
            Ok(Err(error)) => (Err(error.into()), FAILED_PROBE_TTL),
            Err(_) => (Err(format!("no response within {PROBE_TIMEOUT:?}")), PROBE_TTL),
        };
        if let Err(error) = &result {
            tracing::warn!(
                namespace = instance.namespace,
                service = instance.service,
                address = endpoint.address,
                error,
                "an instance's agent does not respond at one of its addresses, so connections to that address fail or bypass the mesh"
            );
        }

        let mut probes = self.probes.lock();
        probes.retain(|_, probe| Instant::now() < probe.expires_at);
        probes.insert(key, Probe { has_passed: result.is_ok(), expires_at: Instant::now() + ttl });
        result.is_ok()
    }
}

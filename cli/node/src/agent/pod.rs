//! Connects an agent that `weft inject` has added to its pod's probes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::watch;
use weft_agent::Agent;
use weft_cli_base::args::PodFlags;
use weft_cli_base::failure::Failure;
use weft_cli_kubernetes::lifecycle::{self, PROBE_PORT, PodLifecycle};
use weft_host::{Host, Tasks};

/// Serves the kubelet's probes, and makes the registration follow them. Does nothing outside a pod.
pub(super) async fn attach(agent: &mut Agent, flags: &PodFlags, host: &Arc<dyn Host>) -> Result<(), Failure> {
    let Some(ip) = flags.pod_ip else { return Ok(()) };
    let registered = watch::Sender::new(false);
    let pod = PodLifecycle::new(ip, &flags.probes, registered.subscribe());
    let pod = pod.map_err(|error| Failure::invalid(format!("{error:#}")))?;

    let listener = super::listen(&**host, SocketAddr::new(ip, PROBE_PORT)).await?;
    let ports = agent.inbound.iter().flat_map(|(_, offer)| &offer.ports).map(|port| port.address).collect();
    let serving = pod.start(&Tasks::new(host.clone()), listener, ports);
    if let Some((_, offer)) = &mut agent.inbound {
        offer.serving = serving;
        offer.registered = registered;
    }
    Ok(())
}

pub(super) async fn deregister(ip: IpAddr) -> Result<(), Failure> {
    lifecycle::deregister(ip).await.map_err(|error| Failure::failed(format!("{error:#}")))
}

//! Connects an injected agent to its pod: its addresses, and its probes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::watch;
use weft_agent::{Agent, Pod, ReadinessCheck, RulesState, StrictPorts};
use weft_cli_base::args::{self, PodFlags};
use weft_cli_base::failure::Failure;
use weft_host::{Host, Tasks};
use weft_kubernetes_cli::lifecycle::{self, Membership, PROBE_PORT, PodLifecycle};
use weft_kubernetes_cli::readiness::ReadinessProbes;

use super::handover::Ports;
use super::listener::PortListener;

/// Returns the pod of `--serve-pod`.
pub(super) async fn of(args: &args::Agent, ports: &mut Ports) -> Result<Pod, Failure> {
    let Some(ip) = args.pod.pod_ip.filter(|ip| !ip.to_canonical().is_loopback() && !ip.is_unspecified()) else {
        return Err(Failure::invalid("--serve-pod requires the pod's address: set --pod-ip"));
    };
    let open = args.pod.open_ports.iter().filter_map(|port| port.for_tcp()).collect();
    let strict = StrictPorts { closed: args.closed_ports.clone(), open };
    let probes = args.pod.readiness.as_deref().map(|probes| ReadinessProbes::new(ip, probes)).transpose();
    let probes = probes.map_err(|error| Failure::invalid(format!("--readiness: {error}")))?;
    Ok(Pod {
        readiness: probes.map(|probes| -> ReadinessCheck { Arc::new(move |was| Box::pin(probes.clone().pass(was))) }),
        listener: Box::new(PortListener::open(ports, SocketAddr::new(ip, args.listen.port())).await?),
        ips: super::addresses::of_workload(args.listen.ip(), Some(ip)),
        strict: args.strict.then_some(strict),
        listening_ports: super::listening_ports::follow(),
        status: watch::Sender::default(),
    })
}

/// Serves the kubelet's probes, and makes the registration of `--serve` follow them. Does nothing outside a pod.
pub(super) async fn attach(
    agent: &mut Agent,
    flags: &PodFlags,
    host: &Arc<dyn Host>,
    ports: &mut Ports,
) -> Result<(), Failure> {
    let Some(ip) = flags.pod_ip else { return Ok(()) };
    let registered = watch::Sender::new(false);
    let needs_node = agent.platform.rules.as_ref().is_some_and(|rules| rules.state() == RulesState::Unloaded);
    let membership = match &agent.pod {
        Some(pod) => Membership::Discovered { status: pod.status.subscribe(), needs_node },
        None => Membership::Registered(registered.subscribe()),
    };
    let pod = PodLifecycle::new(ip, &flags.probes, membership);
    let pod = pod.map_err(|error| Failure::invalid(format!("{error:#}")))?;

    let listener = Box::new(PortListener::open(ports, SocketAddr::new(ip, PROBE_PORT)).await?);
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

//! Announces the agent of a Kubernetes pod. Service discovery then registers the pod's ports, and nodes name one for each
//! connection (ADR 048).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weft_common::pod_status::PodStatus;
use weft_host::{BoxFuture, Listener};
use weft_tunnel::messages::PodAgent;

use crate::control::{AnnounceError, ControlConnection};
use crate::inbound::InboundRelay;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Repeating an announcement costs a node one lookup. It restores one that the registry has lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Runs a pod's readiness probes, and returns whether it is ready. Takes whether it was.
pub type ReadinessCheck = Arc<dyn Fn(bool) -> BoxFuture<'static, bool> + Send + Sync>;

/// The Kubernetes pod that an agent serves.
pub struct Pod {
    /// The listener that nodes connect to, at the pod's first address.
    pub listener: Box<dyn Listener>,
    /// The pod's addresses. The agent connects to the application at no other.
    pub ips: Vec<IpAddr>,
    /// The ports that refuse direct connections, or `None` if the pod is permissive.
    pub strict: Option<StrictPorts>,
    /// The ports on which the application listens.
    pub listening_ports: watch::Receiver<BTreeSet<u16>>,
    /// Without it, a pod that was not ready stays so until a node responds.
    pub readiness: Option<ReadinessCheck>,
    /// Set by the agent.
    pub status: watch::Sender<PodStatus>,
}

/// The ports of a pod that refuse direct connections. Their callers need a role.
pub struct StrictPorts {
    /// Empty for all ports.
    pub closed: Vec<u16>,
    /// The exceptions.
    pub open: Vec<u16>,
}

impl Pod {
    pub(crate) fn announcement(&self, ca_pem: String) -> PodAgent {
        let mut agent = PodAgent { address: self.listener.local_addr().to_string(), ca_pem, ..PodAgent::default() };
        if let Some(StrictPorts { closed, open }) = &self.strict {
            agent.is_strict = true;
            agent.closed_ports = closed.iter().copied().map(u32::from).collect();
            agent.open_ports = open.iter().copied().map(u32::from).collect();
        }
        agent
    }
}

/// Never returns.
pub(crate) async fn announce_periodically(
    mut agent: PodAgent,
    mut listening_ports: watch::Receiver<BTreeSet<u16>>,
    inbound: Arc<InboundRelay>,
    control: Arc<ControlConnection>,
    statuses: watch::Sender<PodStatus>,
) {
    // The node connects back at once.
    inbound.ready().await;
    let mut pause = Duration::ZERO;
    let mut logged = None;
    loop {
        agent.listening_ports = listening_ports.borrow_and_update().iter().copied().map(u32::from).collect();
        let result = control.announce(&agent).await;
        pause = match result {
            Ok(()) => REPEAT_INTERVAL,
            // A NetworkPolicy often keeps nodes from a pod that only makes calls.
            Err(AnnounceError::Rejected(_)) => (pause * 2).clamp(RETRY_INTERVAL, REPEAT_INTERVAL),
            Err(AnnounceError::NoNode | AnnounceError::Unavailable(_)) => RETRY_INTERVAL,
        };

        let failure = result.as_ref().err().map(ToString::to_string);
        match &failure {
            None if !statuses.borrow().is_announced => tracing::info!("announced the pod's agent"),
            Some(error) if failure != logged => tracing::warn!(error, "cannot announce the pod's agent; retrying"),
            _ => {}
        }
        logged.clone_from(&failure);

        // The pod's start depends on whether a node has responded.
        if !matches!(result, Err(AnnounceError::NoNode)) {
            statuses.send_modify(|status| {
                status.is_announced |= failure.is_none();
                status.failure = failure;
            });
        }
        tokio::select! {
            biased;
            Ok(()) = listening_ports.changed() => {}
            () = sleep(pause) => {}
        }
    }
}

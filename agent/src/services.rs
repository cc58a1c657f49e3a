//! Opens a connection through the mesh: a direct one if the tables or a node admit it, and otherwise a tunnel.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_agent::{Choice, Load, NodeLink, Route, Target};
use weft_tunnel::TunnelRequest;
use weft_tunnel::messages::{AgentInstance, IdentifiedRequest};

use crate::control::{ControlConnection, Decision, TableUse};
use crate::direct::{AdmittedStream, DirectConnection, DirectDialer};
use crate::nodes::{NodeDialer, Tunnel, TunnelError};

/// If an instance's host has just been lost, each node would wait for it in turn. The workload believes that it is connected meanwhile.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long connections wait for a host's agent that has stopped. Its server may still run, and a service manager stops an agent before
/// it starts the next.
const RESTART_WAIT: Duration = Duration::from_secs(5);
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(250);
const DESTINATIONS_MAX: usize = 4_096;

pub(crate) struct ServiceDialer {
    pub(crate) nodes: Arc<NodeDialer>,
    pub(crate) control: Arc<ControlConnection>,
    pub(crate) direct: Arc<DirectDialer>,
    pub(crate) history: Mutex<BTreeMap<String, History>>,
}

/// The earlier connections to a destination.
#[derive(Clone, Default)]
pub(crate) struct History {
    /// The pod that it led to last, which is chosen again if its Service has session affinity.
    last_pod: Option<AgentInstance>,
    turn: u64,
    /// When its host was first found without an agent, since the last connection.
    lacks_agent_since: Option<Instant>,
}

/// What happens to a connection whose destination is no service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfUnknown {
    Fails,
    LeavesMesh,
}

/// Weft's own APIs have no port in their names.
pub(crate) fn is_own_api(destination: &str) -> bool {
    destination.starts_with(weft_tunnel::OWN_API) && !destination.contains(':')
}

pub(crate) enum MeshConnection {
    Direct(DirectConnection),
    Tunnel(Tunnel),
}

impl ServiceDialer {
    /// Returns the request for an address that the workload has dialled.
    pub(crate) async fn request_to(&self, address: SocketAddr) -> TunnelRequest {
        let name_aliases = self.nodes.name_aliases.resolving_to(&self.nodes.host, address).await;
        TunnelRequest { destination: address.to_string(), name_aliases, ..TunnelRequest::default() }
    }

    /// Reads the request's destination, its broker address and its name aliases.
    pub(crate) async fn open(&self, request: &TunnelRequest) -> Result<MeshConnection, TunnelError> {
        let late = |_| TunnelError::NodeFailed(format!("no node has opened the connection within {OPEN_TIMEOUT:?}"));
        loop {
            match timeout(OPEN_TIMEOUT, self.open_on_any_path(request)).await.map_err(late)? {
                Ok(connection) => {
                    if let Some(history) = self.history.lock().get_mut(&request.destination) {
                        history.lacks_agent_since = None;
                    }
                    return Ok(connection);
                }
                Err(error) if !error.is_rejection() && Box::pin(self.pause_for_restart(request)).await => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Follows a failure. If the destination is a host whose agent has just stopped, it pauses and returns true.
    pub(crate) async fn pause_for_restart(&self, request: &TunnelRequest) -> bool {
        let route = self.route_to_all(request);
        let target =
            route.and_then(|mut route| route.take_next(Choice::default(), NodeLink::Absent, |_| Load::default()));
        let Some(target) = target.filter(|target| target.instance.pod_port == 0) else { return false };
        let since = match self.update_history(request, |_| {}).lacks_agent_since {
            Some(since) => since,
            None if self.direct.lacks_agent(&target).await => Instant::now(),
            None => return false,
        };
        self.update_history(request, |history| history.lacks_agent_since = Some(since));
        let may_return = since.elapsed() < RESTART_WAIT;
        if may_return {
            sleep(RESTART_POLL_INTERVAL).await;
        }
        may_return
    }

    /// Returns whether a connection would fail now, because its destination is down, the caller is denied, or nothing can admit it.
    pub(crate) async fn would_fail(&self, request: &TunnelRequest, if_unknown: IfUnknown) -> bool {
        match self.route(request) {
            Some((mut route, used)) if used.link == NodeLink::Absent => {
                self.try_targets(request, &mut route, NodeLink::Absent, true).await.is_none()
            }
            _ => self.control.would_fail(request, if_unknown).await || self.is_silent(request).await,
        }
    }

    /// Returns whether no host of a destination responds. Nodes cannot tell, because it may be cut off only from them.
    pub(crate) async fn is_silent(&self, request: &TunnelRequest) -> bool {
        let Some(mut route) = self.route_to_all(request) else { return false };
        while let Some(target) = route.take_next(Choice::default(), NodeLink::Absent, |it| self.direct.load(it)) {
            if !Box::pin(self.direct.is_silent(&target)).await {
                return false;
            }
        }
        true
    }

    /// Includes the instances that are down.
    fn route_to_all(&self, request: &TunnelRequest) -> Option<Route> {
        self.control.table.borrow().route(&request.destination, &request.name_aliases, NodeLink::Absent)
    }

    fn route(&self, request: &TunnelRequest) -> Option<(Route, TableUse)> {
        let used = self.control.use_table()?;
        Some((self.control.table.borrow().route(&request.destination, &request.name_aliases, used.link)?, used))
    }

    async fn open_on_any_path(&self, request: &TunnelRequest) -> Result<MeshConnection, TunnelError> {
        let mut found = self.route(request);
        if found.as_ref().is_some_and(|(route, _)| route.prefers_node) {
            Box::pin(self.control.await_next_node()).await;
            found = self.route(request);
        }
        let Some((mut route, used)) = found else { return self.ask_node(request).await };
        let admitted = match self.try_targets(request, &mut route, used.link, false).await {
            Some(admitted) => admitted,
            None => match Box::pin(self.ask_node(request)).await {
                // The node has just failed.
                Err(TunnelError::NodeFailed(reason)) => {
                    let failure =
                        TunnelError::NodeFailed(format!("no instance admits it, and no node responds: {reason}"));
                    self.try_targets(request, &mut route, NodeLink::Absent, false).await.ok_or(failure)?
                }
                // It would end with its node, and may be the result of an outage that has just ended.
                Ok(tunnel @ MeshConnection::Tunnel(_)) if !route.prefers_node => {
                    let Some((mut route, _)) = self.route(request) else { return Ok(tunnel) };
                    match Box::pin(self.try_targets(request, &mut route, NodeLink::Absent, false)).await {
                        Some(admitted) => admitted,
                        None => return Ok(tunnel),
                    }
                }
                result => return result,
            },
        };
        let (target, stream) = admitted;
        self.remember(request, &target.instance);
        Ok(MeshConnection::Direct(stream.supervised_by(self.control.report(target.instance, &used))))
    }

    /// With a current node it tries one target, because the node knows more about the others, and records the failure.
    async fn try_targets(
        &self,
        request: &TunnelRequest,
        route: &mut Route,
        link: NodeLink,
        is_probe: bool,
    ) -> Option<(Target, AdmittedStream)> {
        let identity = self.control.table.borrow().identity()?;
        let History { last_pod, turn, .. } = self.update_history(request, |history| history.turn += 1);
        let last = last_pod.as_ref().map(|pod| pod.address.as_str());
        // Its agent may refuse because of a probe that Kubernetes would tolerate or ignore.
        let mut last_resort = None;
        loop {
            let choice = Choice { agent_id: &self.nodes.key.agent_id, last, turn, roll: self.nodes.host.random_id() };
            let (target, is_dialled) = match route.take_next(choice, link, |target| self.direct.load(target)) {
                Some(target) => (target, route.is_dialled()),
                None => (last_resort.take()?, true),
            };
            if link == NodeLink::Current && self.direct.load(&target).has_failed {
                return None;
            }
            let hello = IdentifiedRequest {
                identity: Some(identity.clone()),
                instance: Some(target.instance.clone()),
                dialled_ip: target.dialled_ip.map(|ip| ip.to_string()).unwrap_or_default(),
                is_probe,
                is_dialled,
            };
            let error = match self.direct.connect_identified(&target, hello, route.service().is_none()).await {
                Ok(stream) => return Some((target, stream)),
                Err(error) => error,
            };
            tracing::debug!(address = target.instance.address, %error, "the tables admit no connection");
            if link == NodeLink::Current {
                return None;
            }
            let was_ready_pod = target.instance.pod_port != 0 && !target.endpoint.is_unready;
            if was_ready_pod && !is_dialled && error.kind() == io::ErrorKind::PermissionDenied {
                last_resort.get_or_insert(target);
            }
        }
    }

    /// Returns the changed history.
    fn update_history(&self, request: &TunnelRequest, change: impl FnOnce(&mut History)) -> History {
        let mut all = self.history.lock();
        if all.len() >= DESTINATIONS_MAX && !all.contains_key(&request.destination) {
            all.pop_first();
        }
        // Agents that start together must not all take the same turns.
        let new = || History { turn: self.nodes.host.random_id() >> 32, ..History::default() };
        let history = all.entry(request.destination.clone()).or_insert_with(new);
        change(history);
        history.clone()
    }

    fn remember(&self, request: &TunnelRequest, instance: &AgentInstance) {
        if instance.pod_port != 0 {
            self.update_history(request, |history| history.last_pod = Some(instance.clone()));
        }
    }

    async fn decide(&self, request: &TunnelRequest) -> Decision {
        let instance = self.history.lock().get(&request.destination).and_then(|history| history.last_pod.clone());
        let decision = self.control.open(&TunnelRequest { instance, ..request.clone() }).await;
        if let Decision::Direct(route, _) = &decision
            && let Some(instance) = &route.instance
        {
            self.remember(request, instance);
        }
        decision
    }

    async fn ask_node(&self, request: &TunnelRequest) -> Result<MeshConnection, TunnelError> {
        let decision = if is_own_api(&request.destination) { Decision::Tunnel } else { self.decide(request).await };
        let failure = match decision {
            Decision::Direct(route, supervised) => match self.direct.connect(route).await {
                Ok(stream) => return Ok(MeshConnection::Direct(stream.supervised_by(supervised))),
                Err(error) => Some(TunnelError::ServiceFailed(format!("cannot reach the instance's agent: {error}"))),
            },
            Decision::Failed(response) => match TunnelError::of(response) {
                Some(error) if error.is_final() => return Err(error),
                Some(error) if error.concerns_service() => Some(error),
                _ => None,
            },
            Decision::Tunnel => None,
        };
        let accepts_isolated = Some(self.control.table.borrow().version());
        self.nodes
            .open(&TunnelRequest { accepts_isolated, ..request.clone() }, failure)
            .await
            .map(MeshConnection::Tunnel)
    }
}

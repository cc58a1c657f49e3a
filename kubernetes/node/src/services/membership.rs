//! Decides when a Service enters and leaves the mesh, so that neither fails a call.
//!
//! It enters once it has an agent and nodes can call it. After its last agent, callers first return to its ClusterIP, and the
//! service is kept until their open connections have drained.

use std::time::Duration;

use weft_cluster_registry::registry::is_port_open;
use weft_proto::internal::v1::ServiceDeclaration;

use super::agents::Server;
use super::endpoints::{PortEndpoint, Readiness};

/// The time in which kube-proxy stops choosing the last pod with an agent, which may refuse direct connections.
const KUBE_PROXY_WAIT: Duration = Duration::from_secs(5);
/// The time after which no caller has an HTTP or gRPC connection through the mesh.
const DRAIN_TIME: Duration = Duration::from_secs(30);

/// A summary of a service's endpoints, ready or not.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EndpointSummary {
    has_agent: bool,
    has_closed_port: bool,
    has_direct: bool,
    has_ready: bool,
    has_ready_without_agent: bool,
    prefers_direct: bool,
}

/// A service as the registry has it.
#[derive(Clone, Copy)]
pub(super) struct Registered<'a> {
    pub(super) declaration: Option<&'a ServiceDeclaration>,
    pub(super) has_callable_instance: bool,
    /// Whether a ready endpoint without an agent fails the nodes' checks.
    pub(super) has_unreachable_endpoint: bool,
    /// Whether an instance does not come from discovery, so that roles may be its only protection.
    pub(super) has_other_instance: bool,
    /// For how long [`Membership::Leaving`] has been the result.
    pub(super) leaving_for: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    Inside,
    Leaving,
    Outside,
}

/// Returns whether a declaration stems from agents, present or past.
pub(super) fn is_member(declaration: &ServiceDeclaration) -> bool {
    declaration.has_agents || declaration.is_permissive || declaration.is_implicit
}

impl EndpointSummary {
    pub(super) fn add(&mut self, endpoint: &PortEndpoint<'_>, server: Server<'_>) {
        let is_ready = endpoint.readiness == Readiness::Ready;
        self.has_ready |= is_ready;
        match server {
            Server::Announced(announced) => {
                self.has_agent = true;
                self.has_closed_port |= !is_port_open(announced.agent, endpoint.address.port());
            }
            Server::Registering(_) => {
                self.has_agent = true;
                self.has_closed_port = true;
            }
            Server::Direct => {
                self.has_direct = true;
                self.has_ready_without_agent |= is_ready;
            }
            Server::Unannounced => self.has_ready_without_agent |= is_ready,
        }
    }

    /// Leaves the Service's ClusterIP to kube-proxy, unless a pod would refuse its connections.
    pub(super) fn keep_direct_if_open(&mut self) {
        self.prefers_direct = true;
    }

    /// Sets `has_agents` and `is_permissive` of the `wanted` declaration.
    pub(super) fn decide(self, registered: Registered<'_>, wanted: &mut ServiceDeclaration) -> Membership {
        let current = registered.declaration.filter(|declaration| is_member(declaration));
        let (membership, has_agents, is_permissive) = match current {
            _ if self.has_agent => {
                (Membership::Inside, self.has_closed_port || !self.prefers_direct, !self.has_closed_port)
            }
            // Its next pods probably have agents too.
            Some(current) if !self.has_direct => (Membership::Inside, current.has_agents, current.is_permissive),
            Some(current) if registered.leaving_for < DRAIN_TIME => {
                let has_agents = current.has_agents && registered.leaving_for < KUBE_PROXY_WAIT;
                (Membership::Leaving, has_agents, current.is_permissive)
            }
            _ => return Membership::Outside,
        };

        // Callers could reach a ready endpoint directly, for example if a NetworkPolicy admits them but not the nodes.
        let had_agents = current.is_some_and(|current| current.has_agents);
        let is_reachable_directly = if had_agents { self.has_ready_without_agent } else { self.has_ready };
        wanted.is_permissive = is_permissive && !registered.has_other_instance;
        // In a rollout, the first pod with an agent would otherwise get the calls of all others.
        let misses_endpoints = wanted.is_implicit && wanted.is_permissive && registered.has_unreachable_endpoint;
        wanted.has_agents =
            has_agents && (registered.has_callable_instance || !is_reachable_directly) && !misses_endpoints;
        membership
    }
}

//! Records the identities that the agents of Kubernetes pods announce (ADR 048).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access;
use weft_cluster_registry::registry::command;
use weft_cluster_registry::registry::limits::POD_AGENTS_MAX;
use weft_net::endpoint::{Dialer, InstanceEndpoint};
use weft_proto::internal::v1::PodAgent;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{Error, ErrorCode};
use weft_registry::RegistryHandle;

use crate::config::KubernetesConfig;

const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Announcements {
    pub(super) registry: RegistryHandle,
    dialer: Dialer,
    pub(super) discovery: KubernetesConfig,
    /// Those that arrived while this node had no majority, by address.
    pub(super) uncommitted: watch::Sender<BTreeMap<String, PodAgent>>,
}

impl Announcements {
    pub fn new(registry: RegistryHandle, dialer: Dialer, discovery: KubernetesConfig) -> Announcements {
        Announcements { registry, dialer, discovery, uncommitted: watch::Sender::default() }
    }

    /// Records an agent for the pod that the caller's token names. Repeating an announcement writes nothing.
    pub async fn record(&self, caller: &Caller, announced: PodAgent) -> Result<(), Error> {
        let Some((namespace, pod)) = access::bound_pod(caller) else {
            let message =
                "the agent's token names no pod: use a projected ServiceAccount token, and set access.service_accounts";
            return Err(error(ErrorCode::PermissionDenied, message));
        };
        let is_watched = self.discovery.scopes().iter().any(|scope| scope.is_none_or(|own| own == namespace));
        if !self.discovery.services || !is_watched {
            let message = format!(
                "service discovery does not watch namespace {namespace}: see kubernetes.services and kubernetes.namespaces"
            );
            return Err(error(ErrorCode::FailedPrecondition, message));
        }

        let agent = PodAgent { namespace: namespace.to_owned(), pod: pod.to_owned(), announced_ms: 0, ..announced };
        let is_same = |known: &PodAgent| PodAgent { announced_ms: 0, ..known.clone() } == agent;
        if self.registry.state().pod_agents_at(namespace, &agent.address).any(is_same) {
            return Ok(());
        }
        // The callers of a permissive pod that nodes cannot reach must keep connecting directly. A strict pod refuses that anyway.
        if !agent.is_strict {
            self.verify(&agent).await?;
        }
        if self.registry.view().borrow().health.is_isolated && self.uncommitted.borrow().len() < POD_AGENTS_MAX {
            self.uncommitted.send_modify(|agents| drop(agents.insert(agent.address.clone(), agent)));
            return Ok(());
        }
        self.uncommitted.send_if_modified(|agents| agents.remove(&agent.address).is_some());
        self.commit(agent).await
    }

    pub(super) async fn commit(&self, agent: PodAgent) -> Result<(), Error> {
        let announce = command(Command::AnnounceAgent(agent));
        self.registry.propose(&self.registry.node_caller(), announce, PROPOSE_TIMEOUT).await.map(drop)
    }

    async fn verify(&self, agent: &PodAgent) -> Result<(), Error> {
        if !agent.address.parse().is_ok_and(|it: std::net::SocketAddr| it.port() == weft_tunnel::POD_AGENT_PORT) {
            let message = format!("the agent of a pod must listen on port {}", weft_tunnel::POD_AGENT_PORT);
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        let endpoint = InstanceEndpoint {
            address: agent.address.clone(),
            tls: true,
            tls_ca_pem: agent.ca_pem.clone(),
            tls_name: weft_tunnel::pod_tls_name(0),
            ..InstanceEndpoint::default()
        };
        let reason = match timeout(VERIFY_TIMEOUT, self.dialer.verify(&endpoint)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {VERIFY_TIMEOUT:?}"),
        };
        let message = format!(
            "nodes cannot reach the agent at {}, so connections to its pod bypass the mesh: {reason}; see `weft check`",
            agent.address
        );
        Err(error(ErrorCode::Unreachable, message))
    }
}

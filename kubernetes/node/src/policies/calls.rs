//! Finds the two pods and the original port of a call, and applies the rules to them.

use std::net::{IpAddr, SocketAddr};

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{SERVICE_ACCOUNT, bound_pod};
use weft_cluster_registry::registry::{claimed_addresses, names};
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::{Error, ErrorCode};
use weft_tunnel::AGENT_DOMAIN;

use super::inventory::Inventory;
use super::rules::{Connection, Direction, IpBlocks, Party, Truth};

/// Returns whether policies apply to any of a caller's calls.
pub(super) fn covers(caller: &Caller) -> bool {
    // A queued call has no address. It was checked when it was accepted.
    caller.has_agent || (caller.remote.is_some() && account_namespace(caller).is_some())
}

fn account_namespace(caller: &Caller) -> Option<&str> {
    Some(caller.principal.strip_prefix(SERVICE_ACCOUNT)?.split_once(':')?.0)
}

/// Returns the reason for leaving a connection to the network plugin: the mesh can carry it to no instance, but the plugin might.
pub(super) fn reason_to_bypass<'a>(calls: impl Iterator<Item = Call<'a>>, inventory: &'a Inventory) -> Option<String> {
    let denials: Vec<Denial> = calls.map(|call| call.check(inventory).err()).collect::<Option<_>>()?;
    denials.into_iter().find(|denial| denial.depends_on_plugin).map(|denial| denial.error.message)
}

/// A call from a caller that [`covers`] accepts.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) caller: &'a Caller,
    pub(super) service: &'a ServiceRecord,
    /// `None` for any instance that the service may get.
    pub(super) instance: Option<&'a InstanceRecord>,
}

/// The reason why the mesh does not carry a call.
pub(super) struct Denial {
    pub(super) error: Error,
    /// Whether only an `ipBlock` admits a pod, so that some network plugins would allow the connection.
    pub(super) depends_on_plugin: bool,
}

impl<'a> Call<'a> {
    /// # Errors
    /// `PERMISSION_DENIED` if a policy excludes the call, and `NOT_READY` if that depends on a fact that this node lacks.
    pub(super) fn check(self, inventory: &'a Inventory) -> Result<(), Denial> {
        // Without any agent, a policy that admits the nodes to the application's port has chosen to admit their clients.
        if !self.caller.has_agent && !self.server_has_agent() {
            return Ok(());
        }
        let Some(instance) = self.instance else { return self.check_at(inventory, None) };
        if let Ok(address) = instance.address.parse::<SocketAddr>() {
            return self.check_at(inventory, Some(address.ip()));
        }
        match inventory.resolved.get(&instance.address) {
            Some(ips) => ips.iter().try_for_each(|ip| self.check_at(inventory, Some(*ip))),
            None => self.check_at(inventory, None),
        }
    }

    fn check_at(self, inventory: &'a Inventory, server_ip: Option<IpAddr>) -> Result<(), Denial> {
        let to = self.server(inventory, server_ip.map(|ip| ip.to_canonical()));
        let connection = Connection { from: self.client(inventory, to.ip), to, port: self.port(to) };
        let decide = |blocks| {
            let [egress, ingress] =
                [Direction::Egress, Direction::Ingress].map(|it| (connection.is_allowed(it, blocks), it));
            egress.min(ingress)
        };
        let by_selectors = decide(IpBlocks::SkipPods);
        if by_selectors.0 == Truth::Yes {
            return Ok(());
        }
        let with_blocks = decide(IpBlocks::MatchPods);
        let depends_on_plugin = with_blocks.0 == Truth::Yes;
        let (is_allowed, direction) = if depends_on_plugin { by_selectors } else { with_blocks };
        let Some(pod) = connection.parties(direction).0.pod else { return Ok(()) };

        let client = match bound_pod(self.caller) {
            Some((namespace, name)) => format!("pod {namespace}/{name}"),
            None => describe(connection.from),
        };
        let port = connection.port.map_or_else(|| "an unknown port".to_owned(), |port| format!("port {port}"));
        let route = format!("{direction} from {client} to {} on {port}", describe(to));
        let namespace = pod.namespace;
        if is_allowed == Truth::No {
            let subject = format!(
                "the NetworkPolicies of namespace {namespace} ({})",
                pod.isolating_policies(direction).join(", ")
            );
            let message = match depends_on_plugin {
                true => format!(
                    "{subject} allow {route} only by an ipBlock, which some network plugins do not apply to pods: add a \
                     podSelector or a namespaceSelector"
                ),
                false => format!("{subject} do not allow {route}"),
            };
            return Err(Denial { error: error(ErrorCode::PermissionDenied, message), depends_on_plugin });
        }
        let message = format!(
            "this node has not read enough from Kubernetes to tell whether the NetworkPolicies of namespace {namespace} allow \
             {route}: see `weft check`, and kubernetes.namespaces"
        );
        Err(Denial { error: error(ErrorCode::NotReady, message), depends_on_plugin: false })
    }

    /// A token's pod is preferred to the address, which Kubernetes publishes late and a load balancer hides.
    fn client(self, inventory: &'a Inventory, server_ip: Option<IpAddr>) -> Party<'a> {
        let remote = self.caller.remote.map(|remote| remote.ip().to_canonical());
        match (bound_pod(self.caller), remote) {
            (Some((namespace, name)), _) => {
                let party = inventory.party_named(namespace, name, server_ip);
                Party { ip: party.ip.or(remote), ..party }
            }
            (None, Some(ip)) => inventory.party_at(ip),
            (None, None) => Party { pod: None, ip: None },
        }
    }

    fn server(self, inventory: &'a Inventory, ip: Option<IpAddr>) -> Party<'a> {
        if let Some(party) = ip.map(|ip| inventory.party_at(ip)).filter(|party| party.pod.is_some()) {
            return party;
        }
        // An agent can register its pod before Kubernetes has published the pod's address.
        let is_injected = self.has_injected_servers() && self.server_has_agent();
        let origin = self.service.declaration.as_ref().and_then(|declaration| declaration.origins.first());
        let namespace = origin.and_then(|origin| origin.split('/').next()).unwrap_or(&self.service.namespace);
        let may_be_pod = ip.is_none() || is_injected || inventory.lacks_pods_of(namespace);
        Party { pod: may_be_pod.then(|| inventory.view(namespace, None)), ip }
    }

    fn has_injected_servers(self) -> bool {
        self.instance.is_some_and(|instance| instance.pod_port != 0)
            || self.service.declaration.as_ref().is_some_and(|it| it.has_agents || !it.servers.is_empty())
    }

    fn server_has_agent(self) -> bool {
        match self.instance {
            Some(instance) => instance.tls_name.ends_with(AGENT_DOMAIN),
            None => self.has_injected_servers(),
        }
    }

    /// Returns the application's port. An instance with an agent is registered with the agent's.
    fn port(self, server: Party<'_>) -> Option<u16> {
        let instance = self.instance?;
        if !self.server_has_agent() {
            return names::host_and_port(&instance.address).map(|(_, port)| port);
        }
        if instance.pod_port != 0 {
            return instance.pod_port.try_into().ok();
        }
        let mut served = server.pod.and_then(|pod| pod.facts).into_iter().flat_map(|pod| &pod.served_ports);
        match served.find(|(service, _)| *service == instance.service) {
            Some((_, port)) => Some(*port),
            None => claimed_addresses(instance).next().map(|address| address.port()),
        }
    }
}

fn describe(party: Party<'_>) -> String {
    match (party.pod.and_then(|pod| pod.facts), party.ip) {
        (Some(pod), _) => format!("pod {}/{}", pod.namespace, pod.name),
        (None, Some(ip)) => ip.to_string(),
        (None, None) => "an unknown address".to_owned(),
    }
}

//! Turns endpoints and the ports of pods into instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_registry::access::SERVICE_ACCOUNT;
use weft_cluster_registry::registry::{DRAINING_KEY, UNREADY_KEY, check_put, is_port_open, names};
use weft_cluster_routing::route::is_in_service;
use weft_proto::internal::v1::{InstanceRecord, PutInstance, ServiceDeclaration};
use weft_proto::v1::Balance;

use super::{Context, DesiredState, ORIGIN};
use crate::objects::{AGENT_LABEL, EndpointSlice, Labels, Service, text};
use crate::policies::PodFacts;
use crate::services::agents::{Agents, AnnouncedPod, Server};
use crate::services::endpoints::{PortEndpoint, Readiness, ZONE_DEFAULT, of_port};
use crate::services::labels::add_labels;
use crate::services::membership::{Membership, Registered};
use crate::services::offer::ServiceOffer;
use crate::services::port_names::is_listed;

/// A Service with its slices.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) service: &'a Service,
    pub(super) slices: &'a [&'a EndpointSlice],
    /// Whether its pods have agents, or had them until recently.
    pub(super) has_agents: bool,
}

impl<'a> Source<'a> {
    pub(super) fn namespace(self) -> &'a str {
        text(&self.service.metadata.namespace)
    }

    pub(super) fn origin(self) -> String {
        format!("{}/{}", self.namespace(), text(&self.service.metadata.name))
    }

    fn server(self, endpoint: &PortEndpoint<'a>, service: &str, agents: &Agents<'a>) -> Server<'a> {
        if self.has_agents { agents.server(self.namespace(), endpoint, service) } else { Server::Direct }
    }

    /// Returns the addresses of an offer's endpoints that refuse direct connections.
    pub(super) fn closed_endpoints(self, offer: &ServiceOffer<'_>, agents: &Agents<'a>) -> Vec<SocketAddr> {
        let is_closed = |endpoint: &PortEndpoint<'a>| match self.server(endpoint, &offer.names[0], agents) {
            Server::Announced(announced) => !is_port_open(announced.agent, endpoint.address.port()),
            _ => false,
        };
        of_port(self.service, self.slices, &offer.port).into_iter().filter(is_closed).map(|it| it.address).collect()
    }

    /// Returns the principals of the pods that register an offer's services themselves. They need no annotation, so they keep
    /// serving while a rollout replaces them.
    pub(super) fn registering_principals(
        self,
        offer: &ServiceOffer<'_>,
        endpoints: &[PortEndpoint<'a>],
        agents: &Agents<'a>,
    ) -> BTreeSet<String> {
        let mut principals = BTreeSet::new();
        for name in &offer.names {
            for endpoint in endpoints {
                if let Server::Registering(pod) = self.server(endpoint, name, agents) {
                    principals.insert(format!("{SERVICE_ACCOUNT}{}:{}", pod.namespace, pod.service_account));
                }
            }
        }
        principals
    }

    /// Returns whether kube-proxy chooses only the pods on the caller's machine, which nodes cannot do.
    fn is_machine_local(self) -> bool {
        self.service.spec.as_ref().is_some_and(|spec| text(&spec.internal_traffic_policy) == "Local")
    }
}

impl DesiredState {
    /// Adds the instances of one service. `template` is its registration without an address.
    pub(super) fn add_instances(
        &mut self,
        template: &PutInstance,
        offer: &ServiceOffer<'_>,
        endpoints: &[PortEndpoint<'_>],
        source: Source<'_>,
        context: Context<'_>,
    ) {
        let key = (template.namespace.clone(), template.service.clone());
        let mut summary = self.summaries.remove(&key).unwrap_or_default();
        let best = endpoints.iter().map(|endpoint| endpoint.readiness).max();
        // Nodes of release 0.6 would balance calls to such instances, and an owner must give up its keys.
        let registry = context.tenancy.registered;
        let has_owners = registry.service(&key.0, &key.1).is_some_and(|it| it.record().balance() == Balance::Owned);
        let keeps_unready = registry.supports(Feature::UndeclaredPorts) && !has_owners;
        for endpoint in endpoints {
            let server = source.server(endpoint, &template.service, context.agents);
            summary.add(endpoint, server);
            let is_unready = endpoint.readiness == Readiness::NotServing;
            if is_unready {
                let Server::Announced(announced) = server else { continue };
                if !keeps_unready {
                    if names::is_grpc(&template.service) || template.service.starts_with(names::HTTP) {
                        self.request_ports.insert((announced.agent.address.clone(), endpoint.address.port()));
                    }
                    continue;
                }
            }

            let mut put = template.clone();
            let instance = put.instance.get_or_insert_default();
            instance.address = endpoint.address.to_string();
            endpoint.zone.clone_into(&mut instance.zone);
            let labels = endpoint.pod.map(|pod| (context.labels)(source.namespace(), pod));
            match server {
                Server::Announced(announced) => {
                    // In both states, it stays reachable at its own address.
                    if is_unready {
                        instance.metadata.insert(UNREADY_KEY.to_owned(), "true".to_owned());
                    } else if endpoint.readiness == Readiness::ServingWhileTerminating {
                        instance.metadata.insert(DRAINING_KEY.to_owned(), "true".to_owned());
                    }
                    announced.route(&mut put, endpoint.address.port());
                }
                Server::Direct if Some(endpoint.readiness) != best => continue,
                Server::Direct if !offer.servers.is_empty() && labels.as_ref().is_some_and(may_have_agent) => continue,
                Server::Direct => {}
                Server::Unannounced if endpoint.readiness == Readiness::Ready => {
                    let pod = format!("pod {}/{}", source.namespace(), endpoint.pod.unwrap_or_default());
                    let problem =
                        "its agent is not announced, so it gets no calls through the mesh; see the agent's log";
                    self.warnings.insert(pod, problem.to_owned());
                    continue;
                }
                Server::Unannounced | Server::Registering(_) => continue,
            }
            self.insert_instance(put, labels, source);
        }

        if offer.implicit_port.is_some() && source.is_machine_local() {
            summary.keep_direct_if_open();
        }
        self.summaries.insert(key, summary);
    }

    /// `labels` is `None` without a pod, and `Some(None)` if the pod is not known.
    fn insert_instance(&mut self, mut put: PutInstance, labels: Option<Option<Labels>>, source: Source<'_>) {
        let instance = put.instance.get_or_insert_default();
        let key = (put.namespace.clone(), put.service.clone(), instance.address.clone());
        match labels {
            Some(Some(labels)) => {
                let omitted = add_labels(&mut instance.metadata, labels);
                self.truncated.extend((omitted > 0).then(|| source.origin()));
            }
            Some(None) => drop(self.unlabelled.insert(key.clone())),
            None => {}
        }
        self.instances.insert(key, put);
    }

    /// Completes the declarations, and drops the implicit services that are outside the mesh.
    pub(super) fn decide_membership(&mut self, context: Context<'_>) {
        let registry = context.tenancy.registered;
        let mut dropped = BTreeSet::new();
        for (key, wanted) in &mut self.services {
            let service = registry.service(&key.0, &key.1);
            let instances = || service.into_iter().flat_map(|service| registry.instances_of(service));
            let registered = Registered {
                declaration: service.and_then(|service| service.record().declaration.as_ref()),
                has_callable_instance: instances().any(|instance| is_in_service(instance)),
                has_unreachable_endpoint: instances().any(|it| !it.tls && !it.healthy && !it.is_busy),
                has_other_instance: instances().any(|instance| !instance.metadata.contains_key(ORIGIN)),
                leaving_for: (context.leaving_for)(key),
            };
            if registered.has_other_instance {
                wanted.port_names.clear();
            }
            match self.summaries.get(key).copied().unwrap_or_default().decide(registered, wanted) {
                Membership::Outside if wanted.is_implicit => drop(dropped.insert(key.clone())),
                Membership::Leaving => drop(self.leaving.insert(key.clone())),
                Membership::Inside
                    if wanted.is_implicit && registered.declaration.is_none_or(|it| it.origins.is_empty()) =>
                {
                    wanted.aliases.clear();
                    self.renaming.extend(wanted.origins.iter().cloned());
                    self.awaits_instances = true;
                }
                Membership::Inside => self.awaits_instances |= !wanted.has_agents,
                Membership::Outside => {}
            }
        }

        self.services.retain(|key, _| !dropped.contains(key));
        self.settings.retain(|key, _| !dropped.contains(key));
        if !dropped.is_empty() {
            self.instances.retain(|(namespace, name, _), _| !dropped.contains(&(namespace.clone(), name.clone())));
        }
    }

    /// Adds the ports of pods with agents under names of their own. Callers reach those at the pod's address.
    pub(super) fn add_pod_ports(&mut self, slices: &[Arc<EndpointSlice>], context: Context<'_>) {
        // For each agent's address and port behind a Service, whether it is declared as anything but TCP.
        let mut served = BTreeMap::<(String, u32), bool>::new();
        for ((_, service, address), put) in &self.instances {
            let port = put.instance.as_ref().map_or(0, |instance| instance.pod_port);
            *served.entry((address.clone(), port)).or_default() |= !service.starts_with(names::TCP);
        }

        let registry = context.tenancy.registered;
        for (announced, port) in context.agents.ports(&Vec::from_iter(slices.iter().map(Arc::as_ref))) {
            let AnnouncedPod { pod, agent } = announced;
            let is_in_role = |name: &String| is_listed(registry, &pod.namespace, name);
            let of_all_pods = names::pod_port_service(names::TCP, port);
            let of_workload = names::workload_port_service(port, &pod.workload)
                .filter(|_| registry.supports(Feature::UndeclaredPorts));
            // Over TCP, callers could forge `weft-principal`. At an open port, they can do so anyway.
            let is_http = !is_port_open(agent, port) && self.request_ports.contains(&(agent.address.clone(), port));

            let is_served = served.get(&(agent.address.clone(), port.into()));
            let mut as_http = |tcp_name: String, is_covered_by_role: bool| {
                let service = tcp_name.replacen(names::TCP, names::HTTP, 1);
                let declaration = ServiceDeclaration {
                    origins: vec![format!("{}/{}", pod.namespace, names::POD_PORT)],
                    is_implicit: true,
                    port_names: Vec::from_iter(is_covered_by_role.then_some(tcp_name)),
                    ..ServiceDeclaration::default()
                };
                self.services.insert((pod.namespace.clone(), service.clone()), declaration);
                service
            };
            let services = match (is_served, of_workload) {
                // A new Service must not end a permission.
                (Some(is_declared), Some(of_workload)) if is_in_role(&of_workload) => {
                    vec![if *is_declared || is_http { as_http(of_workload, true) } else { of_workload }]
                }
                (Some(_), _) => Vec::new(),
                (None, _) if is_http => vec![as_http(of_all_pods, false)],
                (None, Some(of_workload)) if is_in_role(&of_all_pods) => vec![of_workload, of_all_pods],
                (None, of_workload) => vec![of_workload.unwrap_or(of_all_pods)],
            };
            for service in services {
                self.add_pod_port(announced, port, service);
            }
        }
    }

    fn add_pod_port(&mut self, announced: AnnouncedPod<'_>, port: u16, service: String) {
        let PodFacts { namespace, name, .. } = announced.pod;
        let metadata = BTreeMap::from([(ORIGIN.to_owned(), format!("{namespace}/pods/{name}"))]);
        let mut put = PutInstance {
            namespace: namespace.clone(),
            service,
            grpc_services: Vec::new(),
            instance: Some(InstanceRecord { metadata, zone: ZONE_DEFAULT.into(), ..InstanceRecord::default() }),
        };
        announced.route(&mut put, port);
        let key = (put.namespace.clone(), put.service.clone(), announced.agent.address.clone());
        match check_put(put) {
            Ok(put) => drop(self.instances.insert(key, put)),
            Err(error) => drop(self.warnings.insert(format!("pod {namespace}/{name}"), error.message)),
        }
    }
}

/// An agent of release 0.5 registers its pod itself, which must never get plaintext calls as well. A selected pod has at least one
/// label, so none means that they are unknown.
fn may_have_agent(labels: &Option<Labels>) -> bool {
    labels.as_ref().is_none_or(|labels| labels.is_empty() || labels.contains_key(AGENT_LABEL))
}

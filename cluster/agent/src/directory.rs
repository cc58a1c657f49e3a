//! What a node derives once from its view, and how it selects each agent's table from that.
//!
//! The directory omits whatever is ambiguous or needs a node's policies, because a node decides all that a table does not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{Service, State, claimed_addresses, is_draining, is_unready, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::{accepts_grants, can_serve};
use weft_proto::internal::v1::table_endpoint;
use weft_proto::internal::v1::{
    AgentInstance, InstanceRecord, NetworkRule, PortRule, ServiceRecord, TableEndpoint, TableService, TableSigners,
};
use weft_proto::v1::{Balance, Permission, Policy};

use crate::keys;
use crate::sections::{Section, Sections, entry};

/// Returns whether a caller may serve an instance, and so learn who can call it.
pub fn is_server(view: &ClusterView, caller: &Caller, instance: &AgentInstance) -> bool {
    let is_own_pod = access::bound_pod(caller).is_some_and(|(namespace, pod)| {
        let service = view.registry.service(&instance.namespace, &instance.service);
        let is_near =
            namespace == instance.namespace || service.is_some_and(|it| it.instance_at(&instance.address).is_some());
        is_near && view.registry.pod_agents_at(namespace, &instance.address).any(|agent| agent.pod == pod)
    });
    is_own_pod
        || access::permits(view, caller, Permission::Serve, Resource::Service(&instance.namespace, &instance.service))
}

/// Returns the name of a pod in tables and identities. It hides the pod from the servers of other namespaces.
pub fn pod_hash(namespace: &str, name: &str) -> Bytes {
    hash(&format!("{namespace}/{name}"))
}

fn hash(text: &str) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(text)[..16])
}

/// Pods that NetworkPolicies cannot tell apart.
#[derive(Clone, Debug)]
pub struct PodClass {
    /// All facts that policies select by.
    pub facts: String,
    /// The agent of one of the pods.
    pub example: Caller,
    /// The [`pod_hash`] of each.
    pub pods: Vec<Bytes>,
}

/// Returns whether NetworkPolicies let a caller reach an instance.
pub type NetworkCheck<'a> = &'a dyn Fn(&Caller, &ServiceRecord, &InstanceRecord) -> bool;

/// An agent that follows its table.
#[derive(Clone, Copy, Debug)]
pub struct Subscriber<'a> {
    /// Its identity.
    pub caller: &'a Caller,
    /// The namespace in which it resolves aliases.
    pub namespace: &'a str,
    /// The fingerprint of its CA.
    pub fingerprint: &'a [u8],
}

/// A TCP service whose connections need no node.
struct Listed {
    service: Service,
    section_name: Arc<str>,
    aliases_name: Arc<str>,
    section: Arc<Section>,
    /// Whether the agents of pods may call an instance without a role.
    has_open_port: bool,
    callers: OnceLock<PortRule>,
}

/// The parts of all agents' tables, as of one view.
pub struct Directory {
    view: Arc<ClusterView>,
    /// In the order of their sections' names.
    services: Vec<Listed>,
    /// The instances of each agent, with their positions in `services`.
    by_fingerprint: BTreeMap<Bytes, Vec<(usize, Arc<InstanceRecord>)>>,
    /// The aliases of each of `services`, by the namespace that resolves them.
    aliases: Mutex<BTreeMap<String, Arc<Vec<Arc<Section>>>>>,
    signers: Arc<Section>,
    /// `None` if nodes do not apply NetworkPolicies. Otherwise an agent of each class, by the class's hash.
    classes: Option<Vec<(Bytes, Caller)>>,
    pods: Arc<Section>,
}

impl Directory {
    /// `fingerprint` hashes a CA in PEM. The sections that equal those of `previous` are shared, and so compare at once.
    pub fn new(
        view: Arc<ClusterView>,
        classes: Option<Vec<PodClass>>,
        fingerprint: impl Fn(&str) -> Option<Bytes>,
        previous: Option<&Directory>,
    ) -> Directory {
        let registry = &*view.registry;
        let holders = alias_holders(registry);
        let mut direct = Vec::from_iter(registry.services_all().filter(|service| needs_no_node(service.record())));
        direct.sort_by_cached_key(|service| keys::service(&name_of(service.record())));

        let mut services = Vec::new();
        let mut by_fingerprint = BTreeMap::<_, Vec<_>>::new();
        for service in direct {
            let record = service.record();
            let section_name = keys::service(&name_of(record));
            let mut section = Section::from([entry(&section_name, &describe(registry, service))]);
            let mut has_open_port = false;
            for instance in registry.instances_of(service).filter(|instance| accepts_grants(instance)) {
                let Some(fingerprint) = fingerprint(&instance.tls_ca_pem) else { continue };
                by_fingerprint.entry(fingerprint.clone()).or_default().push((services.len(), instance.clone()));
                add_instance(&mut section, registry, &holders, instance, fingerprint);
                has_open_port |= is_open_port(registry, instance);
            }
            let known = previous.and_then(|previous| previous.section(&section_name));
            services.push(Listed {
                service: service.clone(),
                aliases_name: format!("aliases of {section_name}").into(),
                section_name: section_name.into(),
                section: share(section, known),
                has_open_port,
                callers: OnceLock::new(),
            });
        }

        let mut pods = Section::new();
        let add_class = |class: PodClass| {
            let name = hash(&class.facts);
            pods.extend(class.pods.iter().map(|pod| (keys::pod(pod), name.clone())));
            (name, class.example)
        };
        let classes = classes.map(|classes| classes.into_iter().map(add_class).collect());
        let names = registry.nodes().map(|node| node.name.clone()).collect();
        Directory {
            services,
            by_fingerprint,
            aliases: Mutex::default(),
            signers: Arc::new([entry(keys::SIGNERS, &TableSigners { names })].into()),
            classes,
            pods: share(pods, previous.map(|previous| &previous.pods)),
            view,
        }
    }

    /// Returns the view that the directory reflects.
    pub fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    fn section(&self, name: &str) -> Option<&Arc<Section>> {
        let index = self.services.binary_search_by(|listed| (*listed.section_name).cmp(name)).ok()?;
        Some(&self.services[index].section)
    }

    /// Returns an agent's table, without its identity.
    pub fn table_of(&self, agent: Subscriber<'_>, network: NetworkCheck<'_>) -> Sections {
        let mut sections = BTreeMap::new();
        let is_pod = access::bound_pod(agent.caller).is_some();
        for (listed, aliases) in self.services.iter().zip(self.aliases_in(agent.namespace).iter()) {
            let record = listed.service.record();
            let resource = Resource::Service(&record.namespace, &record.name);
            if (is_pod && listed.has_open_port) || access::permits(&self.view, agent.caller, Permission::Call, resource)
            {
                sections.insert(listed.section_name.clone(), listed.section.clone());
                sections.insert(listed.aliases_name.clone(), aliases.clone());
            }
        }

        let mut rules = Section::new();
        for (index, instance) in self.by_fingerprint.get(agent.fingerprint).into_iter().flatten() {
            let name = instance_name(instance);
            if is_server(&self.view, agent.caller, &name) {
                rules.extend([entry(keys::rule(&name), &self.rule(&self.services[*index], instance, network))]);
            }
        }
        if !rules.is_empty() {
            let own = [("rules", Arc::new(rules)), ("signers", self.signers.clone()), ("pods", self.pods.clone())];
            sections.extend(own.map(|(name, section)| (name.into(), section)));
        }
        Sections(sections)
    }

    fn rule(&self, listed: &Listed, instance: &InstanceRecord, network: NetworkCheck<'_>) -> PortRule {
        let record = listed.service.record();
        let network = self.classes.as_ref().map(|classes| {
            let denied = classes.iter().filter(|(_, example)| !network(example, record, instance));
            NetworkRule {
                denied_classes: denied.map(|(class, _)| class.clone()).collect(),
                admits_hosts: network(&Caller { has_agent: true, ..Caller::anonymous() }, record, instance),
            }
        });
        PortRule {
            admits_pods: is_open_port(&self.view.registry, instance),
            network,
            pod_port: instance.pod_port,
            is_unready: is_unready(instance),
            ips: claimed_addresses(instance).map(|address| address.ip().to_string()).collect(),
            ..listed.callers.get_or_init(|| access::tcp_callers(&self.view, &record.namespace, &record.name)).clone()
        }
    }

    fn aliases_in(&self, namespace: &str) -> Arc<Vec<Arc<Section>>> {
        let section = |listed: &Listed| {
            let record = listed.service.record();
            let leads_here = |alias: &&String| {
                let found = self.view.registry.service_at(namespace, alias).map(Service::record);
                found.is_some_and(|found| found.namespace == record.namespace && found.name == record.name)
            };
            // Whether a Service without agents is in the mesh depends on the caller.
            let discovered = record.declaration.iter().filter(|it| it.has_agents).flat_map(|it| &it.aliases);
            let aliases = discovered.chain(record.policies.iter().flat_map(|policy| &policy.aliases));
            Arc::new(aliases.filter(leads_here).map(|alias| entry(keys::alias(alias), &name_of(record))).collect())
        };
        let all = || Arc::new(self.services.iter().map(section).collect());
        self.aliases.lock().entry(namespace.to_owned()).or_insert_with(all).clone()
    }
}

/// Returns whether a service is a TCP service whose instances can all take any connection.
fn needs_no_node(record: &ServiceRecord) -> bool {
    let has_subsets =
        |policy: &Policy| !policy.split.is_empty() || !policy.header_routes.is_empty() || policy.mirror.is_some();
    record.name.starts_with(names::TCP)
        && record.balance() != Balance::Owned
        && !record.policies.iter().any(has_subsets)
}

fn is_open_port(registry: &State, instance: &InstanceRecord) -> bool {
    access::is_open_port(registry, &instance.namespace, &instance.service, Some(&instance.address))
}

fn name_of(record: &ServiceRecord) -> AgentInstance {
    AgentInstance { namespace: record.namespace.clone(), service: record.name.clone(), ..AgentInstance::default() }
}

fn instance_name(instance: &InstanceRecord) -> AgentInstance {
    let InstanceRecord { namespace, service, address, pod_port, .. } = instance;
    AgentInstance {
        namespace: namespace.clone(),
        service: service.clone(),
        address: address.clone(),
        pod_port: *pod_port,
    }
}

fn share(section: Section, known: Option<&Arc<Section>>) -> Arc<Section> {
    known.filter(|known| ***known == section).cloned().unwrap_or_else(|| Arc::new(section))
}

fn describe(registry: &State, service: &Service) -> TableService {
    let record = service.record();
    let quota = registry.quota(&record.namespace).and_then(|record| record.quota.as_ref());
    let lacks_agent = |instance: &Arc<InstanceRecord>| can_serve(instance) && !accepts_grants(instance);
    let has_only_aliases = |policy: &Policy| *policy == Policy { aliases: policy.aliases.clone(), ..Policy::default() };
    TableService {
        balance: record.balance,
        is_sticky: service.is_implicit() && record.balance() == Balance::Keyed,
        prefers_node: quota.is_some_and(|quota| quota.calls_per_second > 0 || quota.connections_max > 0)
            || !record.policies.iter().all(has_only_aliases)
            || registry.instances_of(service).any(lacks_agent),
    }
}

/// The namespaces and names of the services that have each IP address as an alias.
type AliasHolders<'a> = BTreeMap<SocketAddr, BTreeSet<(&'a str, &'a str)>>;

fn ip_aliases(record: &ServiceRecord) -> impl Iterator<Item = SocketAddr> {
    let discovered = record.declaration.iter().flat_map(|declaration| &declaration.aliases);
    discovered.chain(record.policies.iter().flat_map(|policy| &policy.aliases)).filter_map(|alias| alias.parse().ok())
}

/// Returns whether an instance's service has an IP address as an alias. A caller that dials the instance has more likely found it
/// through a service without one, such as a headless Service.
pub fn has_service_address(registry: &State, instance: &InstanceRecord) -> bool {
    let service = registry.service(&instance.namespace, &instance.service);
    service.is_some_and(|service| ip_aliases(service.record()).next().is_some())
}

fn alias_holders(registry: &State) -> AliasHolders<'_> {
    let mut holders = AliasHolders::new();
    for record in registry.services_all().map(Service::record) {
        for address in ip_aliases(record) {
            holders.entry(address).or_default().insert((&record.namespace, &record.name));
        }
    }
    holders
}

fn add_instance(
    section: &mut Section,
    registry: &State,
    holders: &AliasHolders<'_>,
    instance: &InstanceRecord,
    fingerprint: Bytes,
) {
    let state = match (instance.healthy, instance.is_busy) {
        (true, _) if !is_draining(instance) => table_endpoint::State::Ready,
        (false, false) => table_endpoint::State::Down,
        _ => table_endpoint::State::LastResort,
    };
    let name = instance_name(instance);
    let InstanceRecord { pod_port, weight, .. } = *instance;
    let endpoint = TableEndpoint {
        address: name.address.clone(),
        pod_port,
        fingerprint,
        weight,
        state: state.into(),
        is_unready: is_unready(instance),
    };
    section.extend([entry(keys::endpoint(&name), &endpoint)]);

    for address in claimed_addresses(instance) {
        let is_foreign_alias =
            holders.get(&address).into_iter().flatten().any(|holder| *holder != (&*name.namespace, &*name.service));
        // A server on a declared port may rely on the headers that nodes set.
        let is_declared = registry.instances_claiming(address).any(|it| !it.service.starts_with(names::TCP));
        if !is_foreign_alias && !is_declared {
            let is_verified = pod_port != 0 || name.address.parse().is_ok_and(|it: SocketAddr| it.ip() == address.ip());
            let rank = 2 * u8::from(!is_verified) + u8::from(has_service_address(registry, instance));
            section.extend([entry(keys::claim(address, rank, &name), &name)]);
        }
    }
}

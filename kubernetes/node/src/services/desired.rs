//! Computes the instances that Services and EndpointSlices define, and the registry changes that they require.

mod instances;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_cluster_base::Feature;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::{Service as RegisteredService, State, names};
use weft_proto::internal::v1::{
    ConfigureService, DeclareService, InstanceRecord, PutInstance, ServiceDeclaration, ServiceRecord,
};

use super::agents::Agents;
use super::endpoints;
use super::labels::{PodLabels, add_labels};
use super::membership::{EndpointSummary, is_member};
use super::offer::{ServiceOffer, excludes_agents};
use super::port_names::{PortNames, is_listed, is_numbered};
use super::settings::AnnotatedSettings;
use super::tenancy::Tenancy;
use crate::objects::{EndpointSlice, PREFIX, Service, text};
use instances::Source;

/// The metadata key that marks an instance as coming from Kubernetes. Its value names the Service. Such an instance is
/// deregistered when its endpoint disappears.
pub(super) const ORIGIN: &str = "weft.dev/kubernetes";
/// The label by which a slice names its Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The namespace and name of a service.
pub(super) type ServiceKey = (String, String);
/// The namespace, service and address of an instance.
type InstanceKey = (String, String, String);

/// The facts that the desired state depends on, besides Services and EndpointSlices.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) labels: PodLabels<'a>,
    pub(super) agents: &'a Agents<'a>,
    pub(super) tenancy: Tenancy<'a>,
    /// For how long each service has been in [`DesiredState::leaving`].
    pub(super) leaving_for: &'a dyn Fn(&ServiceKey) -> Duration,
}

/// The services and instances that Kubernetes defines.
#[derive(Debug, Default)]
pub(super) struct DesiredState {
    pub(super) instances: BTreeMap<InstanceKey, PutInstance>,
    /// The instances whose pod's labels are not known. They keep their registered metadata.
    pub(super) unlabelled: BTreeSet<InstanceKey>,
    /// The Services with pods whose labels exceed the limits of instance metadata.
    pub(super) truncated: BTreeSet<String>,
    /// The settings of each service, or the reason why they are invalid. Invalid settings do not affect instances.
    pub(super) settings: BTreeMap<ServiceKey, Result<AnnotatedSettings, String>>,
    /// The errors of Services with invalid annotations, by `namespace/name`. Their existing registrations are left
    /// unchanged.
    pub(super) faults: BTreeMap<String, String>,
    /// Problems that do not keep instances from being updated, by subject.
    pub(super) warnings: BTreeMap<String, String>,
    /// The services that exist even without a ready endpoint, by namespace and name.
    pub(super) services: BTreeMap<ServiceKey, ServiceDeclaration>,
    /// Kubernetes namespaces that have not been read yet. Their existing registrations are left unchanged.
    pub(super) unread: BTreeSet<String>,
    /// The services whose last agent has gone.
    pub(super) leaving: BTreeSet<ServiceKey>,
    /// Whether a service enters the mesh once it has instances, so that their changes require another reconciliation.
    pub(super) awaits_instances: bool,
    /// The endpoints of the services that have or had agents.
    summaries: BTreeMap<ServiceKey, EndpointSummary>,
    /// The HTTP and gRPC endpoints that are no instances because they are not ready, by their agent's address and their port.
    request_ports: BTreeSet<(String, u16)>,
    /// The Services that get a new implicit service. One that it replaces, as when a port is renamed, stays until it has instances.
    renaming: BTreeSet<String>,
}

/// The instances to deregister and to register so that the registry matches the desired state.
#[derive(Debug, Default, PartialEq)]
pub(super) struct InstanceChanges {
    pub(super) gone: Vec<InstanceId>,
    pub(super) put: Vec<PutInstance>,
}

/// Whether a Service has any annotation for discovery.
pub(super) fn is_annotated(service: &Service) -> bool {
    service
        .metadata
        .annotations
        .iter()
        .flatten()
        .any(|(key, _)| key.strip_prefix(PREFIX).is_some_and(|key| key != "inject"))
}

impl DesiredState {
    /// Reads the Services that are annotated or have agents, and the other ports of pods with agents.
    pub(super) fn of(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], context: Context<'_>) -> DesiredState {
        let Context { agents, tenancy, .. } = context;
        let mut by_service: BTreeMap<(&str, &str), Vec<&EndpointSlice>> = BTreeMap::new();
        for slice in slices {
            let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME));
            let name = name.map(String::as_str).unwrap_or_default();
            by_service.entry((text(&slice.metadata.namespace), name)).or_default().push(slice);
        }
        let declarations = tenancy.registered.services_all().flat_map(|service| &service.record().declaration);
        let members: BTreeSet<&String> = declarations.filter(|it| is_member(it)).flat_map(|it| &it.origins).collect();

        let mut wanted = DesiredState::default();
        let mut sources = Vec::new();
        for service in services {
            let namespace = text(&service.metadata.namespace);
            let name = text(&service.metadata.name);
            let slices = by_service.get(&(namespace, name)).map(Vec::as_slice).unwrap_or_default();
            let origin = format!("{namespace}/{name}");
            let has_agents =
                !excludes_agents(service) && (members.contains(&origin) || agents.are_behind(namespace, slices));
            if has_agents || is_annotated(service) {
                sources.push(Source { service, slices, has_agents });
            }
        }
        let mut offers = wanted.offers(&sources, tenancy.registered, &BTreeSet::new());
        // A closed port's server may rely on `weft-principal`, which the callers of another Service could forge over TCP.
        let proxied = offers.iter().filter(|(offer, _)| !offer.names[0].starts_with(names::TCP));
        let proxied = BTreeSet::from_iter(proxied.flat_map(|(offer, source)| source.closed_endpoints(offer, agents)));
        if !proxied.is_empty() {
            let as_tcp = offers.iter().filter(|(offer, _)| offer.names[0].starts_with(names::TCP));
            let as_tcp = BTreeSet::from_iter(as_tcp.map(|(offer, source)| (source.origin(), offer.number)));
            offers = wanted.offers(&sources, tenancy.registered, &proxied);
            for (offer, source) in offers.iter_mut().filter(|(offer, _)| !offer.names[0].starts_with(names::TCP)) {
                offer.follows_other_service = as_tcp.contains(&(source.origin(), offer.number));
            }
        }
        // An implicit service must not take a name from an annotation.
        offers.sort_by_key(|(offer, _)| offer.implicit_port.is_some());
        for (offer, source) in offers {
            let origin = source.origin();
            if !wanted.faults.contains_key(&origin)
                && let Err(fault) = wanted.add(offer, source, context)
            {
                wanted.faults.insert(origin, fault);
            }
        }
        wanted.decide_membership(context);
        wanted.add_pod_ports(slices, context);

        let routed = routed_hosts(tenancy.registered);
        for ((namespace, name), declaration) in &mut wanted.services {
            let ServiceDeclaration { origins, routes, aliases, servers, .. } = declaration;
            // An alias would override the routes that divide a DNS name among services.
            aliases.retain(|alias| {
                let host = alias.split(':').next().unwrap_or_default();
                alias.parse::<SocketAddr>().is_ok() || !routed.contains(&(namespace.as_str(), host))
            });
            // Services arrive in no particular order.
            for list in [origins, routes, aliases, servers] {
                list.sort();
                list.dedup();
            }
            if let Some(warning) = tenancy.merge_warning(declaration) {
                wanted.warnings.insert(format!("the service {namespace}/{name}"), warning);
            }
        }
        wanted
    }

    /// Returns the offers of all valid Services, and records the faults of the others. `proxied` has endpoints that get requests.
    fn offers<'a>(
        &mut self,
        sources: &[Source<'a>],
        registered: &State,
        proxied: &BTreeSet<SocketAddr>,
    ) -> Vec<(ServiceOffer<'a>, Source<'a>)> {
        let mut port_names = PortNames::by_origin(registered);
        let mut offers = Vec::new();
        for source in sources {
            let origin = source.origin();
            let mut port_names = port_names.remove(origin.as_str()).unwrap_or_default();
            port_names.follow_renumbering(
                source.service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default(),
            );
            let is_proxied = |port: &str| {
                let endpoints = || endpoints::of_port(source.service, source.slices, port);
                !proxied.is_empty() && endpoints().iter().any(|endpoint| proxied.contains(&endpoint.address))
            };
            match ServiceOffer::of(source.service, source.has_agents, &port_names, registered, &is_proxied) {
                Ok(own) => offers.extend(own.into_iter().map(|offer| (offer, *source))),
                Err(fault) => drop(self.faults.insert(origin, fault)),
            }
        }
        offers
    }

    /// Adds the services and instances of one port of a Service.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values.
    fn add(&mut self, mut offer: ServiceOffer<'_>, source: Source<'_>, context: Context<'_>) -> Result<(), String> {
        let tenancy = context.tenancy;
        let namespace = source.namespace();
        if let Some(port) = offer.implicit_port
            && !is_numbered(&offer.names[0])
            && self.services.contains_key(&(namespace.to_owned(), offer.names[0].clone()))
        {
            offer.names[0] = format!("{}.{port}", offer.names[0]);
        }
        let endpoints = endpoints::of_port(source.service, source.slices, &offer.port);
        offer.servers.extend(source.registering_principals(&offer, &endpoints, context.agents));
        let origin = &source.origin();
        if let Err(denial) = tenancy.place(namespace, &mut offer) {
            // A fault would keep the instances that the Service already has there.
            self.warnings.insert(origin.clone(), denial);
            return Ok(());
        }
        if let Some(warning) = tenancy.pin_public_routes(&mut offer) {
            self.warnings.insert(format!("the routes of {origin}"), warning);
        }

        let templates = offer.templates()?;
        for put in templates {
            self.add_instances(&put, &offer, &endpoints, source, context);
            let known = self.settings.entry((put.namespace.clone(), put.service.clone()));
            let known = known.or_insert_with(|| Ok(AnnotatedSettings::default()));
            if let Ok(settings) = known
                && let Err(fault) = offer.settings(&put.service).and_then(|added| settings.merge(added))
            {
                *known = Err(fault);
            }
            let routes: Vec<String> = put.grpc_services.into_iter().filter(|name| *name != put.service).collect();
            let is_at_home = put.namespace == namespace;
            let name = put.service;
            let declaration = self.services.entry((put.namespace, name.clone())).or_default();
            declaration.origins.push(origin.to_owned());
            declaration.is_implicit = offer.implicit_port.is_some();
            if tenancy.registered.supports(Feature::UndeclaredPorts) {
                if offer.implicit_port.is_some() || (!is_numbered(&name) && offer.port_names.contains(&name)) {
                    declaration.port = offer.number.unsigned_abs();
                    declaration.target_port.clone_from(&offer.target_port);
                    declaration.follows_other_service = offer.follows_other_service;
                }
                // A role for one port must not reach the others of a service.
                let is_only_port = declaration.origins.len() == 1 && is_at_home;
                let others = offer.port_names.iter().filter(|other| is_only_port && **other != name);
                declaration.port_names = others.cloned().collect();
            }
            declaration.routes.extend(routes);
            declaration.aliases.extend(offer.aliases_from(namespace).cloned());
            declaration.servers.extend(offer.servers.iter().cloned());
        }
        Ok(())
    }

    /// Returns whether the current definition of the Service `origin` is unavailable.
    fn is_unknown(&self, origin: &str) -> bool {
        let namespace = origin.split_once('/').map(|(namespace, _)| namespace);
        self.faults.contains_key(origin) || namespace.is_some_and(|namespace| self.unread.contains(namespace))
    }

    /// Returns the command that a registered service's settings need, if any.
    fn configuration(&self, registered: &State, record: &ServiceRecord) -> Result<Option<ConfigureService>, String> {
        let mut origins = record.declaration.iter().flat_map(|declaration| &declaration.origins);
        if origins.any(|origin| self.is_unknown(origin)) {
            return Ok(None);
        }
        match self.settings.get(&(record.namespace.clone(), record.name.clone())) {
            Some(settings) => settings.as_ref().map_err(String::clone)?.command(registered, record),
            None => AnnotatedSettings::default().command(registered, record),
        }
    }

    /// Returns, for each service whose settings differ from its annotations, a description and the command or the fault.
    pub(super) fn configurations(&self, registered: &State) -> Vec<(String, Result<ConfigureService, String>)> {
        let configuration = |record: &ServiceRecord| {
            let result = self.configuration(registered, record).transpose()?;
            let declaration = self.services.get(&(record.namespace.clone(), record.name.clone()));
            let origins =
                declaration.map_or_else(|| "deleted".to_owned(), |declaration| declaration.origins.join(", "));
            Some((format!("the settings of {} ({origins})", record.name), result))
        };
        registered.services_all().filter_map(|service| configuration(service.record())).collect()
    }

    /// Returns the declarations that differ from the registered ones. Withdrawals come first, because they free routes.
    pub(super) fn declarations(&self, registered: &State) -> Vec<DeclareService> {
        let mut withdrawals = Vec::new();
        // Callers would connect directly between the withdrawal of an alias and its next declaration.
        let mut last = Vec::new();
        let mut changed = self.services.clone();
        for service in registered.services_all() {
            let record = service.record();
            let Some(current) = &record.declaration else { continue };
            let key = (record.namespace.clone(), record.name.clone());
            // The recorded keys change only after the settings have, so that no removed setting is forgotten.
            let configuration = self.configuration(registered, record);
            if let Some(wanted) = changed.get_mut(&key) {
                wanted.settings = match (&configuration, self.settings.get(&key)) {
                    (Ok(None), Some(Ok(settings))) => settings.keys(),
                    _ => current.settings.clone(),
                };
            }
            if current.origins.iter().any(|origin| self.is_unknown(origin)) || changed.get(&key) == Some(current) {
                changed.remove(&key);
            } else if !changed.contains_key(&key)
                && !matches!(configuration, Ok(Some(_)))
                && !current.origins.iter().any(|origin| self.renaming.contains(origin))
            {
                let remainder = remainder(current, service, registered);
                if remainder.as_ref() != Some(current) {
                    let list = if current.has_agents { &mut last } else { &mut withdrawals };
                    list.push((key, remainder));
                }
            }
        }
        let changed = changed.into_iter().map(|(key, wanted)| (key, Some(wanted)));
        let commands = withdrawals.into_iter().chain(changed).chain(last);
        commands.map(|((namespace, service), declaration)| DeclareService { namespace, service, declaration }).collect()
    }

    /// Compares the desired instances with the registered ones. An instance that is not from Kubernetes is left alone,
    /// unless a desired instance has the same service and address and replaces it.
    pub(super) fn changes(&self, registered: &State) -> InstanceChanges {
        let mut changes = InstanceChanges::default();
        let mut missing = self.instances.clone();
        for instance in registered.instances() {
            let Some(origin) = instance.metadata.get(ORIGIN) else { continue };
            let key = (instance.namespace.clone(), instance.service.clone(), instance.address.clone());
            match missing.get_mut(&key) {
                Some(put) => {
                    if let Some(wanted) = put.instance.as_mut().filter(|_| self.unlabelled.contains(&key)) {
                        add_labels(&mut wanted.metadata, instance.metadata.clone());
                    }
                    if is_registered(put, instance, registered) {
                        missing.remove(&key);
                    }
                }
                None if self.is_unknown(origin) || self.renaming.contains(origin) => {}
                None => changes.gone.push(InstanceId(instance.id)),
            }
        }
        changes.put = missing.into_values().collect();
        changes
    }
}

/// Returns the part of a withdrawn declaration that must stay.
///
/// The open connections of callers without a role would be revoked before the instances are gone, and a role for a short name would
/// admit the next port that gets it.
fn remainder(
    current: &ServiceDeclaration,
    service: &RegisteredService,
    registered: &State,
) -> Option<ServiceDeclaration> {
    let is_discovered = registered.instances_of(service).all(|instance| instance.metadata.contains_key(ORIGIN));
    let is_permissive = current.is_permissive && service.instances().len() > 0 && is_discovered;

    let ServiceRecord { namespace, name, .. } = service.record();
    let is_reserved = !is_numbered(name) && is_listed(registered, namespace, name);
    let mut remainder = ServiceDeclaration { is_permissive, ..ServiceDeclaration::default() };
    if is_reserved {
        remainder.port = current.port;
        remainder.target_port.clone_from(&current.target_port);
    }
    (is_permissive || remainder.port != 0).then_some(remainder)
}

/// Returns the namespaces and hosts of all HTTP routes.
fn routed_hosts(registered: &State) -> BTreeSet<(&str, &str)> {
    let mut hosts = BTreeSet::new();
    for service in registered.services_all() {
        let routes = service.http_routes().iter();
        hosts.extend(routes.filter_map(|route| Some((&*service.record().namespace, route.split('/').nth(2)?))));
    }
    hosts
}

/// Whether `instance` has the desired settings, and its service has all the names and routes in `put`.
fn is_registered(put: &PutInstance, instance: &InstanceRecord, registered: &State) -> bool {
    let service = registered.service(&put.namespace, &put.service);
    let has = |name: &String| service.is_some_and(|service| service.record().grpc_services.contains(name));
    put.instance.as_ref().is_some_and(|wanted| *wanted == settings(instance)) && put.grpc_services.iter().all(has)
}

/// Returns the fields of an instance that its registration specified. Clears the fields that the registry assigns.
fn settings(instance: &InstanceRecord) -> InstanceRecord {
    InstanceRecord {
        id: 0,
        namespace: String::new(),
        service: String::new(),
        home: 0,
        healthy: false,
        is_busy: false,
        reason: String::new(),
        registered_ms: 0,
        health_since_ms: 0,
        was_verified: false,
        ..instance.clone()
    }
}

#[cfg(test)]
mod tests;

//! Computes the instances that Services and EndpointSlices define, and the registry changes that they require.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::{
    ConfigureService, DeclareService, InstanceRecord, PutInstance, ServiceDeclaration, ServiceRecord,
};

use super::labels::{PodLabels, add_labels};
use super::offer::{PREFIX, ServiceOffer};
use super::settings::AnnotatedSettings;
use super::tenancy::Tenancy;
use crate::config::ServiceConfig;
use crate::kubernetes::api::objects::{AGENT_LABEL, Endpoint, EndpointSlice, Labels, Service, text};

/// The metadata key that marks an instance as coming from Kubernetes. Its value names the Service. Such an instance is
/// deregistered when its endpoint disappears.
pub(super) const ORIGIN: &str = "weft.dev/kubernetes";
/// The label by which a slice names its Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The zone of an endpoint that has none. It matches the default of `node.zone`.
const ZONE_DEFAULT: &str = "default";

/// The namespace and name of a service.
type ServiceKey = (String, String);
/// The namespace, service and address of an instance.
type InstanceKey = (String, String, String);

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
    /// Reads all Services, and the endpoints of those that are annotated.
    pub(super) fn of(
        services: &[Arc<Service>],
        slices: &[Arc<EndpointSlice>],
        pods: PodLabels<'_>,
        tenancy: Tenancy<'_>,
    ) -> DesiredState {
        let mut by_service: BTreeMap<(&str, &str), Vec<&EndpointSlice>> = BTreeMap::new();
        for slice in slices {
            let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME));
            let name = name.map(String::as_str).unwrap_or_default();
            by_service.entry((text(&slice.metadata.namespace), name)).or_default().push(slice);
        }
        let mut wanted = DesiredState::default();
        for service in services.iter().filter(|service| is_annotated(service)) {
            let namespace = text(&service.metadata.namespace);
            let name = text(&service.metadata.name);
            let slices = by_service.get(&(namespace, name)).map(Vec::as_slice).unwrap_or_default();
            let origin = format!("{namespace}/{name}");
            let added = ServiceOffer::of(service).and_then(|offers| {
                offers.into_iter().try_for_each(|offer| wanted.add(offer, service, slices, pods, tenancy))
            });
            if let Err(fault) = added {
                wanted.faults.insert(origin, fault);
            }
        }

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

    /// Adds the services and instances of one port of a Service.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values.
    fn add(
        &mut self,
        mut offer: ServiceOffer<'_>,
        service: &Service,
        slices: &[&EndpointSlice],
        pods: PodLabels<'_>,
        tenancy: Tenancy<'_>,
    ) -> Result<(), String> {
        let namespace = text(&service.metadata.namespace);
        if !offer.servers.is_empty() {
            tenancy.registered.require(Feature::Workloads).map_err(|error| error.message)?;
        }
        let origin = &format!("{namespace}/{}", text(&service.metadata.name));
        if let Err(denial) = tenancy.place(namespace, &mut offer) {
            // A fault would keep the instances that the Service already has there.
            self.warnings.insert(origin.clone(), denial);
            return Ok(());
        }
        if let Some(warning) = tenancy.pin_public_routes(&mut offer) {
            self.warnings.insert(format!("the routes of {origin}"), warning);
        }

        let templates = offer.templates()?;
        for (mut put, pod) in instances(&offer, service, slices)? {
            let instance = put.instance.get_or_insert_default();
            let key = (put.namespace.clone(), put.service.clone(), instance.address.clone());
            let labels = pod.map(|pod| pods(namespace, pod));
            if !offer.servers.is_empty() && labels.as_ref().is_some_and(|labels| may_have_agent(labels.as_ref())) {
                continue;
            }
            match labels {
                Some(Some(labels)) => {
                    let omitted = add_labels(&mut instance.metadata, labels);
                    self.truncated.extend((omitted > 0).then(|| origin.to_owned()));
                }
                Some(None) => drop(self.unlabelled.insert(key.clone())),
                None => {}
            }
            self.instances.insert(key, put);
        }
        for put in templates {
            let known = self.settings.entry((put.namespace.clone(), put.service.clone()));
            let known = known.or_insert_with(|| Ok(AnnotatedSettings::default()));
            if let Ok(settings) = known
                && let Err(fault) = offer.settings(&put.service).and_then(|added| settings.merge(added))
            {
                *known = Err(fault);
            }
            let routes: Vec<String> = put.grpc_services.into_iter().filter(|name| *name != put.service).collect();
            let declaration = self.services.entry((put.namespace, put.service)).or_default();
            declaration.origins.push(origin.to_owned());
            declaration.routes.extend(routes);
            declaration.aliases.extend(tenancy.aliases(namespace, &offer));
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
        let mut changed = self.services.clone();
        for record in registered.services_all().map(|service| service.record()) {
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
            } else if !changed.contains_key(&key) && !matches!(configuration, Ok(Some(_))) {
                withdrawals.push((key, None));
            }
        }
        let commands = withdrawals.into_iter().chain(changed.into_iter().map(|(key, wanted)| (key, Some(wanted))));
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
                None if self.is_unknown(origin) => {}
                None => changes.gone.push(InstanceId(instance.id)),
            }
        }
        changes.put = missing.into_values().collect();
        changes
    }
}

/// An agent registers its pod itself, which must never get plaintext calls as well. A selected pod has at least one label, so
/// none means that they are unknown.
fn may_have_agent(labels: Option<&Labels>) -> bool {
    labels.is_none_or(|labels| labels.is_empty() || labels.contains_key(AGENT_LABEL))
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
        reason: String::new(),
        registered_ms: 0,
        health_since_ms: 0,
        ..instance.clone()
    }
}

/// Returns the instances of one Service, each with the name of its pod if it has one.
///
/// # Errors
/// Names the invalid annotation and its valid values.
fn instances<'a>(
    offer: &ServiceOffer<'_>,
    service: &Service,
    slices: &[&'a EndpointSlice],
) -> Result<Vec<(PutInstance, Option<&'a str>)>, String> {
    let mut endpoints = Vec::new();
    // In a dual-stack cluster each pod appears once per address family, so only the Service's primary family is used.
    let family = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref()?.first());
    for slice in slices.iter().filter(|slice| family.is_none_or(|family| slice.address_type == *family)) {
        let port = slice.ports.iter().flatten().find(|port| text(&port.name) == offer.port);
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        endpoints.extend(slice.endpoints.iter().filter_map(|endpoint| {
            let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
            Some((Readiness::of(endpoint)?, SocketAddr::new(ip, port), endpoint))
        }));
    }

    let best = endpoints.iter().map(|(readiness, ..)| *readiness).max();
    let mut found = Vec::new();
    for (_, address, endpoint) in endpoints.into_iter().filter(|(readiness, ..)| Some(*readiness) == best) {
        let pod = endpoint.target_ref.as_ref().filter(|target| text(&target.kind) == "Pod");
        for name in &offer.names {
            let put = ServiceConfig {
                name: name.clone(),
                address: address.to_string(),
                zone: endpoint.zone.clone().unwrap_or_else(|| ZONE_DEFAULT.into()),
                ..offer.instance.clone()
            }
            .registration()?;
            found.push((put, pod.map(|pod| text(&pod.name))));
        }
    }
    Ok(found)
}

/// Whether an endpoint can take requests. As with kube-proxy, terminating pods get them only while no pod is ready.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    ServingWhileTerminating,
    Ready,
}

impl Readiness {
    /// Returns `None` if the endpoint cannot take requests.
    fn of(endpoint: &Endpoint) -> Option<Readiness> {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let is_serving = conditions.serving.unwrap_or(true);
        match conditions.terminating.unwrap_or(false) {
            true => is_serving.then_some(Readiness::ServingWhileTerminating),
            // `ready` is true without `serving` if the Service sets publishNotReadyAddresses.
            false => conditions.ready.unwrap_or(is_serving).then_some(Readiness::Ready),
        }
    }
}

#[cfg(test)]
mod tests;

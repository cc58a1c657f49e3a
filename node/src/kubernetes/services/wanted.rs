//! Computes the instances that Services and EndpointSlices define, and the registry changes that they require.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use weft_cluster::ids::InstanceId;
use weft_cluster::registry::{State, names};
use weft_proto::internal::v1::{DeclareService, InstanceRecord, PutInstance, ServiceDeclaration};

use crate::config::ServiceConfig;

/// What annotations of Weft's own begin with.
const PREFIX: &str = "weft.dev/";
/// What may follow; `service` must be there.
const KEYS: [&str; 8] = ["service", "namespace", "port", "protocol", "check", "tls", "host", "path"];
/// The protocols that instances speak, and what the names of their services begin with.
const PROTOCOLS: [(&str, &str); 3] = [("thrift", names::THRIFT), ("http", names::HTTP), ("grpc", "")];
/// An instance with this metadata comes from Kubernetes, from the Service that it names, and goes with its endpoint.
pub(super) const ORIGIN: &str = "weft.dev/kubernetes";
/// The label by which a slice names its Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// As for nodes that name none.
const ZONE_DEFAULT: &str = "default";

/// What Kubernetes asks for.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    /// By namespace, service and address.
    pub(super) instances: BTreeMap<(String, String, String), PutInstance>,
    /// Services, as `namespace/name`, whose annotations are wrong: why, and what would be right. What is registered for them
    /// stays as it is.
    pub(super) faults: BTreeMap<String, String>,
    /// The services that exist even without a ready endpoint, by namespace and name.
    pub(super) services: BTreeMap<(String, String), ServiceDeclaration>,
    /// Kubernetes namespaces that have not been read yet. What is registered for them stays as it is.
    pub(super) unread: BTreeSet<String>,
}

/// What is to be done so that the registry has what is wanted.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Changes {
    pub(super) gone: Vec<InstanceId>,
    pub(super) put: Vec<PutInstance>,
}

/// Whether a Service asks for anything.
pub(super) fn concerns(service: &Service) -> bool {
    service.metadata.annotations.iter().flatten().any(|(key, _)| key.starts_with(PREFIX))
}

impl Wanted {
    /// Reads all Services, and the endpoints of those that are annotated.
    pub(super) fn of(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Wanted {
        let mut by_service: BTreeMap<(&str, &str), Vec<&EndpointSlice>> = BTreeMap::new();
        for slice in slices {
            let name = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME));
            let name = name.map(String::as_str).unwrap_or_default();
            by_service.entry((text(&slice.metadata.namespace), name)).or_default().push(slice);
        }
        let mut wanted = Wanted::default();
        for service in services.iter().filter(|service| concerns(service)) {
            let (namespace, name) = (text(&service.metadata.namespace), text(&service.metadata.name));
            let slices = by_service.get(&(namespace, name)).map(Vec::as_slice).unwrap_or_default();
            let origin = format!("{namespace}/{name}");
            if let Err(fault) = wanted.add(&origin, service, slices) {
                wanted.faults.insert(origin, fault);
            }
        }
        // Services arrive in no particular order.
        for ServiceDeclaration { origins, routes } in wanted.services.values_mut() {
            for list in [origins, routes] {
                list.sort();
                list.dedup();
            }
        }
        wanted
    }

    /// Adds the services and instances of one Service.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values.
    fn add(&mut self, origin: &str, service: &Service, slices: &[&EndpointSlice]) -> Result<(), String> {
        let offer = Offer::of(service)?;
        let templates = offer.templates()?;
        self.instances.extend(instances(&offer, service, slices)?);
        for put in templates {
            let routes: Vec<String> = put.grpc_services.into_iter().filter(|name| *name != put.service).collect();
            let declaration = self.services.entry((put.namespace, put.service)).or_default();
            declaration.origins.push(origin.to_owned());
            declaration.routes.extend(routes);
        }
        Ok(())
    }

    /// Returns whether the current definition of the Service `origin` is unavailable.
    fn is_unknown(&self, origin: &str) -> bool {
        let namespace = origin.split_once('/').map(|(namespace, _)| namespace);
        self.faults.contains_key(origin) || namespace.is_some_and(|namespace| self.unread.contains(namespace))
    }

    /// Returns the declarations that differ from the registered ones. Withdrawals come first, because they free routes.
    pub(super) fn declarations(&self, registered: &State) -> Vec<DeclareService> {
        let mut withdrawals = Vec::new();
        let mut changed = self.services.clone();
        for record in registered.services_all().map(|service| service.record()) {
            let Some(current) = &record.declaration else { continue };
            let key = (record.namespace.clone(), record.name.clone());
            if current.origins.iter().any(|origin| self.is_unknown(origin)) || changed.get(&key) == Some(current) {
                changed.remove(&key);
            } else if !changed.contains_key(&key) {
                withdrawals.push((key, None));
            }
        }
        let commands = withdrawals.into_iter().chain(changed.into_iter().map(|(key, wanted)| (key, Some(wanted))));
        commands.map(|((namespace, service), declaration)| DeclareService { namespace, service, declaration }).collect()
    }

    /// Compares with what is registered. Instances that are not from Kubernetes stay, unless a Service has their place.
    pub(super) fn changes(&self, registered: &State) -> Changes {
        let mut changes = Changes::default();
        let mut kept = BTreeSet::new();
        for instance in registered.instances() {
            let Some(origin) = instance.metadata.get(ORIGIN) else { continue };
            let place = (instance.namespace.clone(), instance.service.clone(), instance.address.clone());
            match self.instances.get(&place) {
                Some(put) if is_registered(put, instance, registered) => {
                    kept.insert(place);
                }
                Some(_) => {}
                None if self.is_unknown(origin) => {}
                None => changes.gone.push(InstanceId(instance.id)),
            }
        }
        changes.put =
            self.instances.iter().filter(|(place, _)| !kept.contains(*place)).map(|it| it.1.clone()).collect();
        changes
    }
}

/// Whether an instance is as it is wanted, and its service is found by all that it is to be found by.
fn is_registered(put: &PutInstance, instance: &InstanceRecord, registered: &State) -> bool {
    let service = registered.service(&put.namespace, &put.service);
    let has = |name: &String| service.is_some_and(|service| service.record().grpc_services.contains(name));
    put.instance.as_ref().is_some_and(|wanted| *wanted == settings(instance)) && put.grpc_services.iter().all(has)
}

/// What of an instance was asked for; the rest is the registry's.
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

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

type Instances = BTreeMap<(String, String, String), PutInstance>;

/// The instances of one Service.
///
/// # Errors
/// One sentence that names the annotation and what would be right.
fn instances(offer: &Offer, service: &Service, slices: &[&EndpointSlice]) -> Result<Instances, String> {
    let mut endpoints = Vec::new();
    // Pods of a dual-stack cluster are there twice, once for each family.
    let family = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref()?.first());
    for slice in slices.iter().filter(|slice| family.is_none_or(|family| slice.address_type == *family)) {
        let port = slice.ports.iter().flatten().find(|port| text(&port.name) == offer.port);
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        endpoints.extend(slice.endpoints.iter().filter_map(|endpoint| {
            let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
            Some((Readiness::of(endpoint)?, SocketAddr::new(ip, port), &endpoint.zone))
        }));
    }

    let best = endpoints.iter().map(|(readiness, ..)| *readiness).max();
    let mut found = Instances::new();
    for (_, address, zone) in endpoints.into_iter().filter(|(readiness, ..)| Some(*readiness) == best) {
        for name in &offer.names {
            let put = ServiceConfig {
                name: name.clone(),
                address: address.to_string(),
                zone: zone.clone().unwrap_or_else(|| ZONE_DEFAULT.into()),
                ..offer.settings.clone()
            }
            .registration()?;
            found.insert((put.namespace.clone(), put.service.clone(), address.to_string()), put);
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

/// What the annotations of a Service say.
struct Offer {
    /// The names of the services that its pods serve.
    names: Vec<String>,
    /// The name of the port in its slices; a Service's only port may have none.
    port: String,
    /// What all of its instances have in common.
    settings: ServiceConfig,
}

impl Offer {
    fn of(service: &Service) -> Result<Offer, String> {
        let metadata = &service.metadata;
        let said: BTreeMap<&str, &str> = metadata
            .annotations
            .iter()
            .flatten()
            .filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())))
            .collect();
        if let Some(unknown) = said.keys().find(|key| !KEYS.contains(key)) {
            return Err(format!("there is no annotation {PREFIX}{unknown}; there are {PREFIX}{}", KEYS.join(", ")));
        }
        let value = |key: &str| said.get(key).copied().unwrap_or_default();
        let names = value("service").split(',').map(str::trim).filter(|name| !name.is_empty());
        let names: Vec<String> = names.map(str::to_owned).collect();
        if names.is_empty() {
            let message = "names no service: use its full gRPC name, such as shop.Cart, or http:NAME for HTTP";
            return Err(format!("{PREFIX}service {message}"));
        }
        check_protocol(value("protocol"), &names)?;
        let tls = match value("tls") {
            "" | "false" => false,
            "true" => true,
            other => return Err(format!("{PREFIX}tls is `{other}`: use \"true\" or \"false\"")),
        };
        let (namespace, name) = (text(&metadata.namespace), text(&metadata.name));
        let settings = ServiceConfig {
            namespace: value("namespace").to_owned(),
            grpc_services: routes(&names, value("host"), value("path"))?,
            tls,
            // No certificate names the address of a pod.
            tls_name: if tls { format!("{name}.{namespace}.svc") } else { String::new() },
            check: value("check").to_owned(),
            metadata: [(ORIGIN.to_owned(), format!("{namespace}/{name}"))].into(),
            ..ServiceConfig::default()
        };
        let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
        let port = port(ports, value("port"))?.to_owned();
        Ok(Offer { names, port, settings })
    }

    /// Returns a checked registration for each service, with a placeholder address, so that errors show before there is an endpoint.
    fn templates(&self) -> Result<Vec<PutInstance>, String> {
        let template = |name: &String| {
            ServiceConfig { name: name.clone(), address: "10.0.0.1:80".into(), ..self.settings.clone() }.registration()
        };
        self.names.iter().map(template).collect()
    }
}

/// A protocol that is named is that of all the services.
fn check_protocol(protocol: &str, services: &[String]) -> Result<(), String> {
    let of = |service: &String| PROTOCOLS.iter().find(|(_, prefix)| service.starts_with(prefix)).map(|(name, _)| *name);
    if protocol.is_empty() {
        return Ok(());
    }
    if !PROTOCOLS.iter().any(|(name, _)| *name == protocol) {
        return Err(format!("{PREFIX}protocol is `{protocol}`: use grpc, thrift or http, or omit it"));
    }
    match services.iter().find(|service| of(service) != Some(protocol)) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{PREFIX}protocol is `{protocol}`, but the service `{other}` uses another protocol: use \
             thrift:NAME for Thrift and http:NAME for HTTP"
        )),
    }
}

/// Which requests an HTTP service takes: those to its hosts, with commas between them, whose path begins with `path`. None are
/// named if both are empty.
fn routes(services: &[String], hosts: &str, path: &str) -> Result<Vec<String>, String> {
    if hosts.is_empty() && path.is_empty() {
        return Ok(Vec::new());
    }
    match services {
        [service] if service.starts_with(names::HTTP) => {
            Ok(hosts.split(',').map(|host| names::http_route(host.trim(), path)).collect())
        }
        _ => Err(format!(
            "{PREFIX}host and {PREFIX}path require exactly one HTTP service: name it http:NAME in {PREFIX}service"
        )),
    }
}

/// The name of the port that is meant: by its name, its number, or as the only one.
fn port<'a>(ports: &'a [ServicePort], meant: &str) -> Result<&'a str, String> {
    let found = match (meant, ports) {
        ("", [only]) => Some(only),
        ("", _) => None,
        (meant, _) => ports.iter().find(|port| text(&port.name) == meant || port.port.to_string() == meant),
    };
    let there =
        || ports.iter().map(|port| format!("{} ({})", text(&port.name), port.port)).collect::<Vec<_>>().join(", ");
    match (found, meant) {
        (Some(port), _) => Ok(text(&port.name)),
        (None, "") => {
            Err(format!("the Service does not have exactly one port: {}; name one with {PREFIX}port", there()))
        }
        (None, _) => Err(format!("{PREFIX}port is `{meant}`, but the Service has these: {}", there())),
    }
}

#[cfg(test)]
mod tests;

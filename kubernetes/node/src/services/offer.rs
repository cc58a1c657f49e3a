//! Turns a Kubernetes Service into Weft services: those that its annotations name and, with agents, one for each other TCP port.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weft_cluster_base::Feature;
use weft_cluster_registry::access::SERVICE_ACCOUNT;
use weft_cluster_registry::registry::{State, names};
use weft_declarative::{ServiceConfig, nearest_key};
use weft_proto::internal::v1::PutInstance;

use super::desired::ORIGIN;
use super::port_names::{PortNames, is_listed, is_numbered, target_of};
use super::settings::{AnnotatedSettings, is_setting, setting_names};
use crate::objects::{PREFIX, Service, ServicePort, is_tcp, text};

/// The annotations that define services and their instances. `service` or `ports` is required.
const KEYS: [&str; 11] =
    ["service", "namespace", "port", "protocol", "check", "tls", "host", "path", "ports", "agents", "inject"];
/// The protocols, with the prefixes of their services' names.
const PROTOCOLS: [(&str, &str); 4] =
    [("thrift", names::THRIFT), ("http", names::HTTP), ("tcp", names::TCP), ("grpc", "")];

/// The services that a Kubernetes Service offers on one port.
pub(super) struct ServiceOffer<'a> {
    /// The names of the services that its pods serve.
    pub(super) names: Vec<String>,
    /// The name of the port in its slices; a Service's only port may have none.
    pub(super) port: String,
    /// The part of the registration that all its instances share.
    pub(super) instance: ServiceConfig,
    /// The addresses at which Kubernetes offers the port, unless they cannot select one service.
    pub(super) aliases: Vec<String>,
    /// The principals of the pods' agents.
    pub(super) servers: Vec<String>,
    /// The port's number, if no annotation names the service.
    pub(super) implicit_port: Option<i32>,
    /// The port's number, and the name or number of the pods' port behind it.
    pub(super) number: i32,
    pub(super) target_port: String,
    /// Whether it is HTTP or gRPC only because another Service has the same closed port as that.
    pub(super) follows_other_service: bool,
    /// The names by which roles can list the port, whichever service it is.
    pub(super) port_names: Vec<String>,
    /// The annotations that are service settings, or misspellings of those, without the prefix.
    settings: Vec<(&'a str, &'a str)>,
}

impl<'a> ServiceOffer<'a> {
    /// Returns the named offers, followed by the implicit ones if the Service `has_agents`. `is_proxied_elsewhere` takes a port's name.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values. Errors in settings are left to [`Self::settings`].
    pub(super) fn of(
        service: &'a Service,
        has_agents: bool,
        registered: &PortNames<'_>,
        registry: &State,
        is_proxied_elsewhere: &dyn Fn(&str) -> bool,
    ) -> Result<Vec<ServiceOffer<'a>>, String> {
        let metadata = &service.metadata;
        let annotations: BTreeMap<&str, &str> = metadata
            .annotations
            .iter()
            .flatten()
            .filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())))
            .collect();
        let mut settings = Vec::new();
        for (key, value) in annotations.iter().filter(|(key, _)| !KEYS.contains(key)) {
            if !is_setting(key) && !nearest_annotation(key).is_some_and(|nearest| is_setting(&nearest)) {
                return Err(unknown_annotation(key));
            }
            settings.push((*key, *value));
        }
        let value = |key: &str| annotations.get(key).copied().unwrap_or_default();
        let names: Vec<String> = items(value("service")).map(str::to_owned).collect();
        if names.is_empty() && value("ports").is_empty() && !has_agents {
            let message = "names no service: use its full gRPC name, such as shop.Cart, or http:NAME for HTTP";
            return Err(format!("{PREFIX}service {message}"));
        }
        check_protocol(value("protocol"), &names)?;
        let tls = match value("tls") {
            "" | "false" => false,
            "true" => true,
            other => return Err(format!("{PREFIX}tls is `{other}`: use \"true\" or \"false\"")),
        };
        let namespace = text(&metadata.namespace);
        let name = text(&metadata.name);
        let instance = ServiceConfig {
            namespace: value("namespace").to_owned(),
            tls,
            // Certificates do not contain pod addresses, so verify the Service's DNS name.
            tls_name: if tls { format!("{name}.{namespace}.svc") } else { String::new() },
            metadata: [(ORIGIN.to_owned(), format!("{namespace}/{name}"))].into(),
            ..ServiceConfig::default()
        };
        let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
        let is_listed = |name: &str| is_listed(registry, namespace, name);
        let offer = |names: Vec<String>, port: &ServicePort| {
            // An alias selects one service, and nodes must be able to read what clients send to it.
            let is_aliased = names.len() == 1 && !tls;
            ServiceOffer {
                names,
                port: text(&port.name).to_owned(),
                instance: instance.clone(),
                aliases: if is_aliased { addresses(service, port) } else { Vec::new() },
                servers: items(value("agents"))
                    .map(|account| format!("{SERVICE_ACCOUNT}{namespace}:{account}"))
                    .collect(),
                implicit_port: None,
                number: port.port,
                target_port: target_of(port),
                follows_other_service: false,
                port_names: if has_agents { registered.tcp_names(name, port, is_listed) } else { Vec::new() },
                settings: Vec::new(),
            }
        };

        let mut offers = Vec::new();
        if !names.is_empty() {
            offers.push(offer(names, port(ports, value("port"))?));
        }
        for entry in items(value("ports")) {
            let invalid = || format!("{PREFIX}ports has `{entry}`: use PORT=SERVICE with a port of this Service");
            let (selector, name) = entry.split_once('=').ok_or_else(invalid)?;
            offers.push(offer(vec![name.trim().to_owned()], port(ports, selector.trim()).map_err(|_| invalid())?));
        }
        for (own, number) in offers.iter().flat_map(|offer| offer.names.iter().map(|own| (own, offer.number))) {
            let is_other_port = |holder: &i32| *holder != number && ports.iter().any(|port| port.port == *holder);
            if let Some(holder) = registered.holder_of(own).filter(|holder| is_other_port(holder) && is_listed(own)) {
                return Err(format!(
                    "an annotation gives port {number} the name {own}, by which roles permit port {holder}: choose another name, \
                     or first remove it from those roles"
                ));
            }
        }
        // A ClusterIP leads to one service, so a port with several needs another for its unmodified clients.
        let is_named = |port: &ServicePort| offers.iter().any(|it| it.port == text(&port.name) && it.names.len() == 1);
        let unnamed =
            Vec::from_iter(ports.iter().filter(|port| has_agents && is_tcp(&port.protocol) && !is_named(port)));
        let is_sticky = service.spec.as_ref().is_some_and(|spec| text(&spec.session_affinity) == "ClientIP");
        let has_settings = !settings.is_empty() || ["host", "path"].iter().any(|key| !value(key).is_empty());
        let name_with = |port: &ServicePort, prefix_of: &dyn Fn(&ServicePort) -> &'static str| {
            let is_alone = unnamed.iter().filter(|other| prefix_of(other) == prefix_of(port)).count() == 1;
            registered.choose(prefix_of(port), name, port, is_alone)
        };
        let prefix_of = |port: &ServicePort| {
            let suggested = name_with(port, &suggested_prefix);
            let is_proxied = !registry.supports(Feature::UndeclaredPorts)
                || (has_settings && !is_numbered(&suggested))
                || registry.needs_requests(namespace, &suggested, registered.tcp_name_of(port))
                || is_proxied_elsewhere(text(&port.name))
                || registry.service(namespace, &suggested).is_some_and(|service| service.relies_on_requests());
            if is_proxied && !is_sticky { suggested_prefix(port) } else { names::TCP }
        };
        for port in &unnamed {
            let chosen = name_with(port, &prefix_of);
            offers.push(ServiceOffer { implicit_port: Some(port.port), ..offer(vec![chosen], port) });
        }

        // The first offer gets the routes, which a new port must not take over either.
        offers.sort_by_key(|offer| offer.implicit_port.is_some() && is_numbered(&offer.names[0]));
        if let Some(first) = offers.first_mut() {
            first.instance.grpc_services = routes(&first.names, value("host"), value("path"))?;
            value("check").clone_into(&mut first.instance.check);
            first.settings = settings;
        }
        // All connections of one agent then reach the same pod.
        for offer in offers.iter_mut().filter(|offer| is_sticky && offer.implicit_port.is_some()) {
            if !offer.settings.iter().any(|(key, _)| *key == "balance") {
                offer.settings.push(("balance", "keyed"));
            }
        }
        Ok(offers)
    }

    /// Returns the settings of one of the services.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values.
    pub(super) fn settings(&self, service: &str) -> Result<AnnotatedSettings, String> {
        if let Some((key, _)) = self.settings.iter().find(|(key, _)| !is_setting(key)) {
            return Err(unknown_annotation(key));
        }
        let others: Vec<&str> = self.names.iter().map(String::as_str).filter(|name| *name != service).collect();
        AnnotatedSettings::parse(&self.settings, &others)
    }

    /// Returns the aliases that the offer gets if its Service is in the Kubernetes namespace `own`.
    pub(super) fn aliases_from(&self, own: &str) -> impl Iterator<Item = &String> {
        let is_at_home = names::namespace_or_default(&self.instance.namespace) == own;
        self.aliases.iter().filter(move |alias| is_at_home || alias.contains(['.', '[']))
    }

    /// Returns a checked registration for each service, with a placeholder address, so that errors show before there is an endpoint.
    pub(super) fn templates(&self) -> Result<Vec<PutInstance>, String> {
        let template = |name: &String| {
            ServiceConfig { name: name.clone(), address: "10.0.0.1:80".into(), ..self.instance.clone() }.registration()
        };
        self.names.iter().map(template).collect()
    }
}

/// Returns whether a Service's annotations keep it from using the agents of its pods.
pub(super) fn excludes_agents(service: &Service) -> bool {
    let value = |key: &str| Some(service.metadata.annotations.as_ref()?.get(&format!("{PREFIX}{key}"))?.trim());
    value("inject") == Some("false") || value("tls") == Some("true")
}

/// Returns the prefix of the name under which a policy or a role can ask for a port's requests. Otherwise it is a TCP service.
fn suggested_prefix(port: &ServicePort) -> &'static str {
    let declared = port.app_protocol.as_deref().unwrap_or(text(&port.name)).to_ascii_lowercase();
    match declared.split('-').next() {
        Some("grpc") if !declared.starts_with("grpc-web") => "",
        Some("http" | "kubernetes.io/ws") => names::HTTP,
        _ => names::TCP,
    }
}

/// Splits a comma-separated list.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Returns a port's DNS names and ClusterIPs. `externalIPs` are omitted, because a Service can claim any address there.
fn addresses(service: &Service, port: &ServicePort) -> Vec<String> {
    let name = text(&service.metadata.name);
    let qualified = format!("{name}.{}", text(&service.metadata.namespace));
    let hosts = [name.to_owned(), format!("{qualified}.svc"), format!("{qualified}.svc.cluster.local"), qualified];
    let ips = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip));
    let ips = ips.filter_map(|ip| Some(SocketAddr::new(ip.parse().ok()?, port.port.try_into().ok()?).to_string()));
    hosts.iter().map(|host| format!("{host}:{}", port.port)).chain(ips).collect()
}

/// Returns the annotation that an unknown one is probably meant to be.
fn nearest_annotation(key: &str) -> Option<String> {
    let settings = setting_names();
    let known: Vec<&str> = KEYS.into_iter().chain(settings.iter().map(String::as_str)).collect();
    nearest_key(key.split('.').next().unwrap_or_default(), &known).map(str::to_owned)
}

fn unknown_annotation(key: &str) -> String {
    let remedy = match nearest_annotation(key) {
        Some(nearest) => format!("did you mean {PREFIX}{nearest}?"),
        None => format!("there are {PREFIX}{}, {}", KEYS.join(", "), setting_names().join(", ")),
    };
    format!("there is no annotation {PREFIX}{key}; {remedy}")
}

/// Checks that all services use the protocol, if one is named.
fn check_protocol(protocol: &str, services: &[String]) -> Result<(), String> {
    let of = |service: &String| PROTOCOLS.iter().find(|(_, prefix)| service.starts_with(prefix)).map(|(name, _)| *name);
    if protocol.is_empty() {
        return Ok(());
    }
    if !PROTOCOLS.iter().any(|(name, _)| *name == protocol) {
        return Err(format!("{PREFIX}protocol is `{protocol}`: use grpc, thrift, http or tcp, or omit it"));
    }
    match services.iter().find(|service| of(service) != Some(protocol)) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{PREFIX}protocol is `{protocol}`, but the service `{other}` uses another protocol: use \
             thrift:NAME for Thrift and http:NAME for HTTP"
        )),
    }
}

/// Returns the routes of an HTTP service: one for each of the comma-separated `hosts`, with the path prefix `path`.
/// Returns no routes if both are empty.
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

/// Returns the port that `selector` identifies by name or number. An empty selector requires the Service to
/// have exactly one port.
fn port<'a>(ports: &'a [ServicePort], selector: &str) -> Result<&'a ServicePort, String> {
    let found = match (selector, ports) {
        ("", [only]) => Some(only),
        ("", _) => None,
        (selector, _) => ports
            .iter()
            .filter(|port| text(&port.protocol) != "UDP")
            .find(|port| text(&port.name) == selector || port.port.to_string() == selector),
    };
    let available =
        || ports.iter().map(|port| format!("{} ({})", text(&port.name), port.port)).collect::<Vec<_>>().join(", ");
    match (found, selector) {
        (Some(port), _) => Ok(port),
        (None, "") => {
            Err(format!("the Service does not have exactly one port: {}; name one with {PREFIX}port", available()))
        }
        (None, _) => Err(format!("{PREFIX}port is `{selector}`, but the Service has these: {}", available())),
    }
}

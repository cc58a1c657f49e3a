//! Finds the Services in front of a pod, names their Weft services, and annotates them for discovery.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_cluster_registry::registry::names;

use super::Warnings;
use super::object::{
    annotate, annotation, annotation_items, containers, describe, is_excluded, items, port_number, service_account,
    template_pointer, text,
};

/// The ports that a pod offers.
#[derive(Default)]
pub(super) struct PodOffer {
    /// By the name of the Weft service.
    pub(super) services: BTreeMap<String, ServedPort>,
    /// The ports that some clients can reach only directly, each with the reason.
    pub(super) direct: BTreeMap<u16, String>,
}

pub(super) struct ServedPort {
    pub(super) port: u16,
    /// The value of `weft.dev/check`.
    pub(super) check: Option<String>,
}

/// Returns the ports of a pod in `namespace`, and names its ServiceAccount in their Services.
pub(super) fn attach(
    objects: &mut [Value],
    namespace: &Value,
    pod: &Value,
    warnings: &mut Warnings,
) -> Result<PodOffer> {
    let mut offer = PodOffer::default();
    for index in 0..objects.len() {
        let service = &objects[index];
        if !is_service(service) || !is_in(service, namespace) {
            continue;
        }
        let is_selected = selects(service, pod);
        if !is_selected && !may_select_later(objects, service, pod) {
            continue;
        }

        let name = describe(service);
        let unmeshed = if is_selected { reason_to_skip(service) } else { Some("selects labels that are set later") };
        for port in tcp_ports(service) {
            let reason = unmeshed.or_else(|| outside_clients(objects, service, port));
            offer.direct.extend(target_port(port, pod).zip(reason.map(|reason| format!("{name} {reason}"))));
        }
        if unmeshed.is_none() {
            if service["spec"]["sessionAffinity"] == "ClientIP" || service["spec"]["internalTrafficPolicy"] == "Local" {
                warnings.insert(format!("Weft ignores the sessionAffinity and internalTrafficPolicy of {name}"));
            }
            if annotation(service, "service").is_string() && annotation(service, "agents").is_null() {
                warnings.insert(format!("if {name} is in the Weft namespace `default` now, it moves to its own"));
            }
            serve(&mut objects[index], pod, &mut offer).context(name)?;
        }
    }

    for container in containers(pod) {
        for port in items(&container["ports"]).iter().filter(|port| is_tcp(port)) {
            let Some(number) = port_number(&port["containerPort"], container) else { continue };
            if !offer.services.values().any(|served| served.port == number) {
                offer.direct.entry(number).or_insert("no Service in the input leads to it".into());
            } else if port_number(&port["hostPort"], container).is_some() {
                offer.direct.insert(number, "it has a hostPort".into());
            }
        }
    }
    Ok(offer)
}

fn is_service(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Service" && object["spec"]["type"] != "ExternalName"
}

/// An object without a namespace gets one from `kubectl`, so it can be in any.
fn is_in(object: &Value, namespace: &Value) -> bool {
    let own = text(&object["metadata"]["namespace"]);
    own.is_empty() || text(namespace).is_empty() || own == text(namespace)
}

fn selects(service: &Value, pod: &Value) -> bool {
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value))
}

/// Returns whether a Service waits for a label from a controller, such as a StatefulSet's pod name or a database's role.
fn may_select_later(objects: &[Value], service: &Value, pod: &Value) -> bool {
    let labels = &pod["metadata"]["labels"];
    let selector = || service["spec"]["selector"].as_object().into_iter().flatten();
    let mut pods = objects.iter().filter_map(|object| object.pointer(template_pointer(object)?));
    selector().all(|(key, value)| labels[key].is_null() || labels[key] == *value)
        && selector().any(|(key, value)| labels[key] == *value || key == "statefulset.kubernetes.io/pod-name")
        && !pods.any(|pod| selects(service, pod))
}

fn reason_to_skip(service: &Value) -> Option<&'static str> {
    if service["spec"]["clusterIP"] == "None" {
        Some("is headless")
    } else if service["spec"]["publishNotReadyAddresses"] == true {
        Some("publishes pods that are not ready")
    } else if annotation(service, "tls") == "true" {
        Some("has its own TLS")
    } else {
        is_excluded(service).then_some("is excluded")
    }
}

/// Returns why a port of a Service has clients that cannot have an agent.
fn outside_clients(objects: &[Value], service: &Value, port: &Value) -> Option<&'static str> {
    let spec = &service["spec"];
    if spec["type"] == "LoadBalancer" || spec["type"] == "NodePort" || !items(&spec["externalIPs"]).is_empty() {
        return Some("is exposed outside Kubernetes");
    }
    let is_route = |object: &&Value| object["kind"] == "Ingress" || text(&object["kind"]).ends_with("Route");
    let mut routes = objects.iter().filter(is_route).filter(|route| is_in(route, &service["metadata"]["namespace"]));
    routes
        .any(|route| has_backend(&route["spec"], &service["metadata"]["name"], port))
        .then_some("is behind an ingress")
}

/// Searches an Ingress or a Gateway API route for a reference to a port of the Service `name`.
fn has_backend(value: &Value, name: &Value, port: &Value) -> bool {
    let Some(fields) = value.as_object() else { return items(value).iter().any(|item| has_backend(item, name, port)) };
    let named = &value["port"];
    let is_port = *named == port["port"]
        || named["number"] == port["port"]
        || (named["name"].is_string() && named["name"] == port["name"]);
    (value["name"] == *name && is_port) || fields.values().any(|field| has_backend(field, name, port))
}

fn is_tcp(port: &Value) -> bool {
    matches!(text(&port["protocol"]), "" | "TCP")
}

fn tcp_ports(service: &Value) -> impl Iterator<Item = &Value> {
    items(&service["spec"]["ports"]).iter().filter(|port| is_tcp(port) && port["port"].is_u64())
}

fn target_port(port: &Value, pod: &Value) -> Option<u16> {
    let target = Some(&port["targetPort"]).filter(|target| !target.is_null() && **target != 0);
    containers(pod).find_map(|container| port_number(target.unwrap_or(&port["port"]), container))
}

/// Finds a port by its name or number.
fn find_port<'a>(service: &'a Value, selector: &str) -> Result<&'a Value> {
    let is_only = selector.is_empty() && items(&service["spec"]["ports"]).len() == 1;
    let found = tcp_ports(service)
        .find(|port| is_only || port["name"] == selector || port["port"].as_u64() == selector.parse().ok());
    found.with_context(|| format!("it has no TCP port {selector:?}: correct weft.dev/port or weft.dev/ports"))
}

/// Returns the prefix of the service name for a port. Any protocol works as TCP, so that is the default.
fn protocol_prefix(port: &Value) -> &'static str {
    let declared = port["appProtocol"].as_str().unwrap_or(text(&port["name"])).to_ascii_lowercase();
    match declared.split('-').next() {
        Some("grpc") if !declared.starts_with("grpc-web") => "",
        Some("http" | "kubernetes.io/ws") => names::HTTP,
        _ => names::TCP,
    }
}

/// Adds a Service's ports to the offer of a pod that it selects. Names in existing annotations are kept.
fn serve(service: &mut Value, pod: &Value, offer: &mut PodOffer) -> Result<()> {
    let namespace = annotation(service, "namespace");
    ensure!(
        namespace.is_null() || *namespace == service["metadata"]["namespace"],
        "a Service with agents cannot choose its Weft namespace: remove weft.dev/namespace"
    );
    if !tcp_ports(service).any(|port| target_port(port, pod).is_some()) {
        return Ok(());
    }

    let mut named = Vec::new();
    for name in annotation_items(service, "service") {
        named.push((find_port(service, text(annotation(service, "port")).trim())?, name.to_owned()));
    }
    let primary = named.len();
    for entry in annotation_items(service, "ports") {
        let (selector, name) = entry.split_once('=').context("weft.dev/ports must list PORT=SERVICE")?;
        named.push((find_port(service, selector.trim())?, name.trim().to_owned()));
    }
    // A port's ClusterIP leads to one service, so a port with several needs another for its unmodified clients.
    let unaliased = if primary == 1 { 0 } else { primary };
    for port in tcp_ports(service) {
        if !named[unaliased..].iter().any(|(other, _)| other["port"] == port["port"]) {
            let name = format!("{}{}", protocol_prefix(port), text(&service["metadata"]["name"]));
            let is_taken = named.iter().any(|(_, other)| *other == name);
            named.push((port, if is_taken { format!("{name}.{}", port["port"]) } else { name }));
        }
    }

    for (index, (port, name)) in named.iter().enumerate() {
        names::check_service("service", name)?;
        let check = annotation(service, "check").as_str().filter(|_| index < primary.max(1)).map(str::to_owned);
        offer.services.extend(target_port(port, pod).map(|port| (name.clone(), ServedPort { port, check })));
    }
    let ports = Vec::from_iter(named[primary..].iter().map(|(port, name)| format!("{}={name}", port["port"])));
    let accounts = BTreeSet::from_iter(annotation_items(service, "agents").into_iter().chain([service_account(pod)]));
    let accounts = Vec::from_iter(accounts).join(",");
    annotate(service, "agents", accounts)?;
    annotate(service, "ports", ports.join(","))
}

/// Returns a warning for each Service that every pod without its own ServiceAccount could serve.
pub(super) fn shared_identities(objects: &[Value]) -> impl Iterator<Item = String> {
    objects.iter().filter(|object| annotation_items(object, "agents").contains(&"default")).map(|service| {
        format!(
            "{}: any pod with the ServiceAccount `default` can serve it; give its pods their own",
            describe(service)
        )
    })
}

//! Finds the ports that `weft inject` may close: those behind a Service whose clients can all have agents.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use weft_kubernetes_base::injection::object::{annotation, containers, items, port_number, text};
use weft_kubernetes_base::injection::{Warnings, is_excluded};

use super::object::{describe, template_pointer};

/// Returns those ports of a pod in `namespace`, and warns of its other ports unless the user has listed them.
pub(super) fn closable_ports(
    objects: &[Value],
    namespace: &Value,
    pod: &Value,
    warnings: &mut Warnings,
) -> BTreeSet<u16> {
    let mut served = BTreeSet::new();
    // The ports that some clients can reach only directly, each with the reason.
    let mut direct = BTreeMap::new();
    for service in objects.iter().filter(|object| is_service(object) && is_in(object, namespace)) {
        let is_selected = selects(service, pod);
        if !is_selected && !may_select_later(objects, service, pod) {
            continue;
        }
        let skipped = if is_selected { reason_to_skip(service) } else { Some("selects labels that are set later") };
        for port in tcp_ports(service) {
            let Some(target) = target_port(port, pod) else { continue };
            if skipped.is_none() {
                served.insert(target);
            }
            if let Some(reason) = skipped.or_else(|| outside_clients(objects, service, port)) {
                direct.insert(target, format!("{} {reason}", describe(service)));
            }
        }
    }

    for container in containers(pod) {
        for port in items(&container["ports"]).iter().filter(|port| is_tcp(port)) {
            let Some(number) = port_number(&port["containerPort"], container) else { continue };
            if !served.contains(&number) {
                direct.entry(number).or_insert("no Service in the input leads to it".into());
            } else if port_number(&port["hostPort"], container).is_some() {
                direct.insert(number, "it has a hostPort".into());
            }
        }
    }

    let listed = annotation(pod, "open-ports").as_str();
    if listed.is_none() {
        served.retain(|port| !direct.contains_key(port));
    }
    for (port, reason) in direct {
        let is_listed = listed.unwrap_or_default().split(',').any(|item| item.trim().parse() == Ok(port));
        if !served.contains(&port) && !is_listed {
            warnings.insert(format!("port {port} stays open to everyone, because {reason}"));
        }
    }
    served
}

fn is_service(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Service" && object["spec"]["type"] != "ExternalName"
}

/// An object without a namespace gets one from `kubectl`, so it can be in any.
pub(super) fn is_in(object: &Value, namespace: &Value) -> bool {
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

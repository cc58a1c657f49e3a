//! Adds the agent's containers and volume to a pod template, and removes them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};

use super::object::{
    CONTAINER_LISTS, annotate, annotation, annotation_items, containers, items, mapping_at, port_number, text,
};
use super::services::{PodOffer, ServedPort};
use super::{Warnings, probes};
use crate::lifecycle::{PROBE_PORT, STOP_DELAY_SECONDS_MAX};

/// The name of the agent's container and of its volume.
const AGENT: &str = "weft-agent";
/// The name of the container that installs the packet rules.
const RULES: &str = "weft-rules";
/// The label by which discovery and network policies recognise the pod.
const LABEL: &str = "weft.dev/agent";
/// The agent's user, whose connections are not redirected. The image's own is common in applications.
const USER: u32 = 7410;
const INBOUND_PORT: u16 = 7410;
const CAPTURE_PORT: u16 = 7411;
const CREDENTIALS: &str = "/var/run/weft";
/// Kubernetes' default of `terminationGracePeriodSeconds`.
const GRACE_SECONDS_DEFAULT: u64 = 30;

/// The settings that all agents share.
pub(super) struct AgentSettings {
    pub(super) image: String,
    pub(super) server: String,
    pub(super) ca_pem: Option<String>,
    pub(super) is_permissive: bool,
}

/// Removes the agent of an earlier run.
pub(super) fn remove(pod: &mut Value) -> Result<()> {
    ensure!(
        !items(&pod["spec"]["containers"]).is_empty(),
        "it has no containers; if it is a patch, inject the merged result"
    );
    let agent = items(&pod["spec"]["initContainers"]).iter().find(|container| container["name"] == AGENT);
    let Some(agent) = agent.filter(|_| pod["metadata"]["labels"][LABEL].is_string()).cloned() else { return Ok(()) };

    for list in ["initContainers", "volumes"] {
        list_mut(pod, list)?.retain(|item| item["name"] != AGENT && item["name"] != RULES);
    }
    for list in CONTAINER_LISTS {
        for container in list_mut(pod, list)? {
            probes::restore(container, items(&agent["args"]));
        }
    }
    remove_stop_delay(pod)?;
    mapping_at(pod, &["metadata", "labels"])?.remove(LABEL);
    if let Some(Value::Object(annotations)) = pod.pointer_mut("/metadata/annotations") {
        annotations.remove("weft.dev/ca");
    }
    Ok(())
}

pub(super) fn add(pod: &mut Value, offer: &PodOffer, settings: &AgentSettings, warnings: &mut Warnings) -> Result<()> {
    let served: BTreeSet<u16> = offer.services.values().map(|served| served.port).collect();
    check_supported(pod, &served)?;
    let closed = if settings.is_permissive { BTreeSet::new() } else { closed_ports(pod, offer, &served, warnings)? };

    let mut flags = vec!["agent".to_owned(), format!("--capture={CAPTURE_PORT}")];
    let on_loopback = annotated_ports(pod, "loopback-ports")?.unwrap_or_default();
    for (name, ServedPort { port, check }) in &offer.services {
        let check = check.as_ref().map(|check| format!(",{check}")).unwrap_or_default();
        let ip = if on_loopback.contains(port) { "127.0.0.1:" } else { "" };
        flags.push(format!("--serve={name}={ip}{port}{check}"));
    }
    let mut rule_flags = flags.clone();
    rule_flags.push(format!("--install-rules={USER}"));
    rule_flags.extend(served.difference(&closed).map(|port| format!("--open={port}")));
    rule_flags.extend(annotated_ports(pod, "bypass-ports")?.iter().flatten().map(|port| format!("--bypass={port}")));

    if !served.is_empty() {
        if containers(pod).any(|container| container["readinessProbe"]["exec"].is_object()) {
            warnings.insert("the agent cannot see an exec readiness probe, so calls begin when the port opens".into());
        }
        flags.extend(metadata_flags(pod));
        for list in CONTAINER_LISTS {
            for container in list_mut(pod, list)? {
                flags.extend(probes::redirect(container, &closed)?);
            }
        }
        delay_stop(pod)?;
    }

    // Both come first, so that the application's init containers can already make calls.
    let added = [rules_container(rule_flags, settings), agent_container(flags, !served.is_empty(), settings)];
    list_mut(pod, "initContainers")?.splice(..0, added);
    mapping_at(pod, &["metadata", "labels"])?.insert(LABEL.into(), "true".into());
    add_credentials(pod, settings)
}

/// Returns a list of the pod's `spec`, which it creates if necessary.
fn list_mut<'a>(pod: &'a mut Value, key: &str) -> Result<&'a mut Vec<Value>> {
    let list = mapping_at(pod, &["spec"])?.entry(key).or_insert(Value::Null);
    if list.is_null() {
        *list = json!([]);
    }
    list.as_array_mut().with_context(|| format!("{key} is not a list"))
}

fn check_supported(pod: &Value, served: &BTreeSet<u16>) -> Result<()> {
    let spec = &pod["spec"];
    let declared = containers(pod)
        .flat_map(|it| items(&it["ports"]).iter().filter_map(|port| port_number(&port["containerPort"], it)));
    let mut names = containers(pod).chain(items(&spec["volumes"])).map(|it| text(&it["name"]));
    let problem = if spec["hostNetwork"] == true {
        "it uses hostNetwork, so the agent would capture the whole machine's connections".to_owned()
    } else if spec["os"]["name"] == "windows" || spec["nodeSelector"]["kubernetes.io/os"] == "windows" {
        "it runs on Windows".to_owned()
    } else if containers(pod).chain([spec]).any(|it| it["securityContext"]["runAsUser"] == USER) {
        format!("it runs as the agent's user {USER}, whose connections are not secured")
    } else if declared.chain(served.iter().copied()).any(|port| (INBOUND_PORT..=PROBE_PORT).contains(&port)) {
        format!("it uses one of the agent's ports, {INBOUND_PORT} to {PROBE_PORT}")
    } else if let Some(name) = names.find(|name| [AGENT, RULES, "istio-proxy", "linkerd-proxy"].contains(name)) {
        format!("it already has {name}")
    } else {
        return Ok(());
    };
    bail!("{problem}: change that, or annotate it with weft.dev/inject: \"false\"")
}

/// Returns the served ports that refuse direct connections, and warns of the others unless the user has chosen them.
fn closed_ports(
    pod: &Value,
    offer: &PodOffer,
    served: &BTreeSet<u16>,
    warnings: &mut Warnings,
) -> Result<BTreeSet<u16>> {
    let chosen = annotated_ports(pod, "open-ports")?;
    let closed = served - &chosen.clone().unwrap_or_else(|| offer.direct.keys().copied().collect());
    for (port, reason) in &offer.direct {
        if !closed.contains(port) && !chosen.as_ref().is_some_and(|chosen| chosen.contains(port)) {
            warnings.insert(format!("port {port} stays open to everyone, because {reason}"));
        }
    }
    if let Ok(port) = text(&pod["metadata"]["annotations"]["prometheus.io/port"]).parse::<u16>()
        && closed.contains(&port)
    {
        warnings.insert(format!("Prometheus cannot scrape port {port}, unless weft.dev/open-ports lists it"));
    }
    Ok(closed)
}

fn annotated_ports(pod: &Value, name: &str) -> Result<Option<BTreeSet<u16>>> {
    let value = annotation(pod, name);
    if value.is_null() {
        return Ok(None);
    }
    let ports: Option<_> = annotation_items(pod, name).iter().map(|port| port.parse::<u16>().ok()).collect();
    ensure!(
        ports.is_some() && value.is_string(),
        "weft.dev/{name} is {value}: list port numbers in quotes, such as \"80,9090\""
    );
    Ok(ports)
}

/// Turns labels into instance metadata. As in discovery, the longest keys are omitted at the limits.
fn metadata_flags(pod: &Value) -> Vec<String> {
    let mut labels = Vec::from_iter(pod["metadata"]["labels"].as_object().into_iter().flatten());
    labels.sort_by_key(|(key, _)| key.len());
    let mut flags = Vec::new();
    let mut bytes = 0;
    for (key, value) in labels.into_iter().take(INSTANCE_METADATA_MAX) {
        bytes += key.len() + text(value).len();
        if bytes <= INSTANCE_METADATA_BYTES_MAX {
            flags.push(format!("--metadata={key}={}", text(value)));
        }
    }
    flags
}

/// Delays SIGTERM for containers without a `preStop` hook until the agent has deregistered, and extends the grace period for that.
fn delay_stop(pod: &mut Value) -> Result<()> {
    let mut is_delayed = false;
    for container in list_mut(pod, "containers")?.iter_mut().filter(|it| it["lifecycle"]["preStop"].is_null()) {
        let hook = json!({"httpGet": {"path": "/drained", "port": PROBE_PORT}});
        mapping_at(container, &["lifecycle"])?.insert("preStop".into(), hook);
        is_delayed = true;
    }
    if is_delayed {
        let grace = &mut pod["spec"]["terminationGracePeriodSeconds"];
        *grace = grace.as_u64().unwrap_or(GRACE_SECONDS_DEFAULT).saturating_add(STOP_DELAY_SECONDS_MAX).into();
    }
    Ok(())
}

fn remove_stop_delay(pod: &mut Value) -> Result<()> {
    let mut was_delayed = false;
    for container in list_mut(pod, "containers")? {
        if container["lifecycle"]["preStop"]["httpGet"]["port"] == PROBE_PORT {
            mapping_at(container, &["lifecycle"])?.remove("preStop");
            was_delayed = true;
        }
    }
    if was_delayed && let Some(grace) = pod["spec"]["terminationGracePeriodSeconds"].as_u64() {
        pod["spec"]["terminationGracePeriodSeconds"] = grace.saturating_sub(STOP_DELAY_SECONDS_MAX).into();
    }
    Ok(())
}

fn container(name: &str, flags: Vec<String>, user: u32, settings: &AgentSettings) -> Value {
    json!({
        "name": name,
        "image": settings.image,
        "args": flags,
        // A ResourceQuota rejects containers without limits. The agent relays on one thread, so it is not throttled.
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}},
        "securityContext": {
            "runAsUser": user,
            "runAsGroup": user,
            "runAsNonRoot": user != 0,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
    })
}

/// Kubernetes gives capabilities only to root.
fn rules_container(flags: Vec<String>, settings: &AgentSettings) -> Value {
    let mut container = container(RULES, flags, 0, settings);
    container["securityContext"]["capabilities"]["add"] = json!(["NET_ADMIN"]);
    container
}

fn agent_container(mut flags: Vec<String>, is_server: bool, settings: &AgentSettings) -> Value {
    flags.push(format!("--server={}", settings.server));
    flags.push(format!("--token-file={CREDENTIALS}/token"));
    flags.extend(settings.ca_pem.is_some().then(|| format!("--tls-ca={CREDENTIALS}/ca.pem")));
    flags.extend(["--namespace=$(POD_NAMESPACE)", "--zone=$(POD_ZONE)"].map(String::from));

    let mut container = container(AGENT, flags, USER, settings);
    container["restartPolicy"] = "Always".into();
    container["env"] = json!([
        {"name": "WEFT_POD_IP", "valueFrom": {"fieldRef": pod_field("status.podIP")}},
        {"name": "POD_NAMESPACE", "valueFrom": {"fieldRef": pod_field("metadata.namespace")}},
        {"name": "POD_ZONE", "valueFrom": {"fieldRef": pod_field("metadata.labels['topology.kubernetes.io/zone']")}},
    ]);
    container["volumeMounts"] = json!([{"name": AGENT, "mountPath": CREDENTIALS, "readOnly": true}]);
    container["startupProbe"] =
        json!({"httpGet": {"path": "/started", "port": PROBE_PORT}, "periodSeconds": 1, "failureThreshold": 120});
    if is_server {
        container["readinessProbe"] = json!({"httpGet": {"path": "/ready", "port": PROBE_PORT}, "periodSeconds": 2});
        container["lifecycle"] = json!({"preStop": {"exec": {"command": ["weft", "agent", "--deregister"]}}});
    }
    container
}

/// The token is valid only for Weft, and does not depend on `automountServiceAccountToken`.
fn add_credentials(pod: &mut Value, settings: &AgentSettings) -> Result<()> {
    let mut sources =
        vec![json!({"serviceAccountToken": {"path": "token", "audience": "weft", "expirationSeconds": 3600}})];
    if let Some(ca_pem) = &settings.ca_pem {
        annotate(pod, "ca", ca_pem.clone())?;
        let file = json!({"path": "ca.pem", "fieldRef": pod_field("metadata.annotations['weft.dev/ca']")});
        sources.push(json!({"downwardAPI": {"items": [file]}}));
    }
    list_mut(pod, "volumes")?.push(json!({"name": AGENT, "projected": {"sources": sources}}));
    Ok(())
}

/// Without the version, which the API server adds, server-side apply reports a conflict.
fn pod_field(path: &str) -> Value {
    json!({"apiVersion": "v1", "fieldPath": path})
}

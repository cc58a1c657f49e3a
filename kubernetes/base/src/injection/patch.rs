//! Adds the agent to a pod or a pod template, and removes it.

use std::collections::BTreeSet;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_common::open_port::OpenPort;

use super::containers::{self, AGENT, CA_ANNOTATION, READINESS, RULES, STATE_DIRECTORY};
use super::object::{
    CONTAINER_LISTS, annotation, annotation_text, containers, items, list_mut, mapping_at, port_number, text,
};
use super::{AGENT_USER, AgentSettings, Mode, PROBE_PORT, STOP_DELAY_SECONDS_MAX, Warnings, probes};

/// The label by which discovery and network policies recognise the pod.
const LABEL: &str = "weft.dev/agent";
/// Names the webhook that has patched a pod, and may patch it again. The chart's match condition reads it.
const WEBHOOK_ANNOTATION: &str = "weft.dev/webhook";
const INBOUND_PORT: u16 = 7410;
const CAPTURE_PORT: u16 = 7411;
/// Kubernetes' default of `terminationGracePeriodSeconds`.
const GRACE_SECONDS_DEFAULT: u64 = 30;

/// The ports that refuse direct connections.
enum ClosedPorts {
    Only(BTreeSet<u16>),
    AllExcept(BTreeSet<u16>),
}

impl ClosedPorts {
    fn contains(&self, port: u16) -> bool {
        match self {
            ClosedPorts::Only(closed) => closed.contains(&port),
            ClosedPorts::AllExcept(open) => !open.contains(&port),
        }
    }

    fn flags(&self) -> Vec<String> {
        let (flag, ports) = match self {
            ClosedPorts::Only(closed) if closed.is_empty() => return Vec::new(),
            ClosedPorts::Only(closed) => ("close", closed),
            ClosedPorts::AllExcept(open) => ("open", open),
        };
        ["--strict".to_owned()].into_iter().chain(ports.iter().map(|port| format!("--{flag}={port}"))).collect()
    }
}

/// Returns whether an object has opted out of injection.
pub fn is_excluded(object: &Value) -> bool {
    // The key of the namespace's label, which users of other meshes also put on pods.
    annotation(object, "inject") == "false" || object["metadata"]["labels"]["weft.dev/inject"] == "false"
}

/// Returns whether this or an earlier release has patched a pod.
pub fn has_agent(pod: &Value) -> bool {
    pod["metadata"]["labels"][LABEL].is_string() && agent_of(pod).is_some()
}

fn agent_of(pod: &Value) -> Option<&Value> {
    items(&pod["spec"]["initContainers"]).iter().find(|container| container["name"] == AGENT)
}

/// Returns why no agent can secure a pod.
pub fn unsupported_platform(pod: &Value) -> Option<&'static str> {
    let spec = &pod["spec"];
    if spec["hostNetwork"] == true {
        Some("it uses hostNetwork, so the agent would capture the whole machine's connections")
    } else if spec["os"]["name"] == "windows" || spec["nodeSelector"]["kubernetes.io/os"] == "windows" {
        Some("it runs on Windows")
    } else if pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_string() {
        Some("it mirrors a static pod, which cannot have a token")
    } else {
        None
    }
}

/// Removes the agent, if the pod has one. Pull secrets stay, because the application may need them too.
///
/// # Errors
/// The pod is malformed.
pub fn remove(pod: &mut Value) -> Result<()> {
    ensure!(
        !items(&pod["spec"]["containers"]).is_empty(),
        "it has no containers; if it is a patch, inject the merged result"
    );
    let Some(agent) = agent_of(pod).cloned() else { return Ok(()) };
    if !has_agent(pod) {
        return Ok(());
    }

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
        annotations.retain(|key, _| key != CA_ANNOTATION && key != WEBHOOK_ANNOTATION);
    }
    Ok(())
}

/// Adds the agent, in place of an existing one.
///
/// # Errors
/// The pod cannot have an agent, or has an invalid annotation. It may then be partly changed.
pub fn add(pod: &mut Value, settings: &AgentSettings, warnings: &mut Warnings) -> Result<()> {
    remove(pod)?;
    check_supported(pod, settings)?;
    let is_strict = match text(annotation(pod, "inject")) {
        "strict" => true,
        "permissive" => false,
        "" | "true" => settings.mode == Mode::Strict,
        other => {
            warnings
                .insert(format!("weft.dev/inject is {other:?}, which has no effect: use strict, permissive or false"));
            settings.mode == Mode::Strict
        }
    };
    let listed: BTreeSet<OpenPort> = annotated_ports(pod, "open-ports")?;
    let open = listed.iter().filter_map(OpenPort::for_tcp).collect();
    let closed = match &settings.closable_ports {
        _ if !is_strict => ClosedPorts::Only(BTreeSet::new()),
        Some(closable) => ClosedPorts::Only(closable - &open),
        None => ClosedPorts::AllExcept(open),
    };
    if let Ok(port) = text(&pod["metadata"]["annotations"]["prometheus.io/port"]).parse()
        && closed.contains(port)
    {
        warnings.insert(format!("Prometheus cannot scrape port {port}, unless weft.dev/open-ports lists it"));
    }

    if pod["spec"]["dnsPolicy"] == "Default" {
        warnings.insert("with dnsPolicy Default, the agent cannot resolve the nodes: use ClusterFirst".into());
    }

    let mut flags = [vec!["--serve-pod".to_owned(), format!("--capture={CAPTURE_PORT}")], closed.flags()].concat();
    let mut rule_flags = flags.clone();
    rule_flags.extend(listed.iter().filter(|port| is_strict && port.is_udp_only).map(|port| format!("--open={port}")));
    rule_flags.extend(annotated_ports::<u16>(pod, "bypass-ports")?.iter().map(|port| format!("--bypass={port}")));
    let readiness = probes::of_readiness(pod);
    for list in CONTAINER_LISTS {
        for container in list_mut(pod, list)? {
            flags.extend(probes::redirect(container, |port| closed.contains(port)));
        }
    }
    if matches!(text(&pod["spec"]["restartPolicy"]), "" | "Always") && pod["spec"]["terminationGracePeriodSeconds"] != 0
    {
        delay_stop(pod)?;
    }

    let image = annotation_text(pod, "agent-image")?.unwrap_or(&settings.image);
    let template = containers::template(image, &settings.resources.for_pod(pod, &settings.limit_ranges)?);
    let rules = containers::rules(template.clone(), &rule_flags, settings);
    let mut agent = containers::agent(template, flags, settings);
    // With `hostIPC`, a pod shares the directory with its machine.
    containers::set_variable(
        &mut agent,
        "STATE_DIRECTORY",
        (pod["spec"]["hostIPC"] != true).then_some(STATE_DIRECTORY),
    );
    containers::set_variable(&mut agent, READINESS, readiness.as_deref());
    // Both come first, so that the application's init containers can already make calls.
    list_mut(pod, "initContainers")?.splice(..0, [rules, agent]);
    list_mut(pod, "volumes")?.push(containers::credentials(settings));
    add_pull_secrets(pod, settings)?;

    mapping_at(pod, &["metadata", "labels"])?.insert(LABEL.into(), "true".into());
    let annotations = mapping_at(pod, &["metadata", "annotations"])?;
    annotations.extend(settings.ca_pem.clone().map(|ca_pem| (CA_ANNOTATION.into(), ca_pem.into())));
    Ok(())
}

/// Returns whether a pod's agent comes from `weft inject`, or from another webhook than the one named `webhook`.
pub fn has_foreign_agent(pod: &Value, webhook: &str) -> bool {
    has_agent(pod) && pod["metadata"]["annotations"][WEBHOOK_ANNOTATION] != webhook
}

/// Like [`add`], for the webhook named `webhook`. Kubernetes calls it again if other admission plugins change the pod afterwards.
///
/// Their changes to Weft's containers stay, such as the defaults of a LimitRange, because they are not called a third time.
///
/// # Errors
/// As for [`add`].
pub fn admit(pod: &mut Value, webhook: &str, settings: &AgentSettings, warnings: &mut Warnings) -> Result<()> {
    let earlier = items(&pod["spec"]["initContainers"]).to_vec();
    add(pod, settings, warnings)?;
    for container in list_mut(pod, "initContainers")?.iter_mut().filter(|it| it["name"] == AGENT || it["name"] == RULES)
    {
        if let Some(mut kept) = earlier.iter().find(|it| it["name"] == container["name"]).cloned() {
            kept["args"] = container["args"].take();
            kept["readinessProbe"] = container["readinessProbe"].take();
            let readiness = items(&container["env"]).iter().find(|variable| variable["name"] == READINESS);
            containers::set_variable(&mut kept, READINESS, readiness.map(|variable| text(&variable["value"])));
            *container = kept;
        }
    }
    mapping_at(pod, &["metadata", "annotations"])?.insert(WEBHOOK_ANNOTATION.into(), webhook.into());
    Ok(())
}

fn check_supported(pod: &Value, settings: &AgentSettings) -> Result<()> {
    let spec = &pod["spec"];
    let declared = containers(pod)
        .flat_map(|it| items(&it["ports"]).iter().filter_map(|port| port_number(&port["containerPort"], it)));
    let mut ports = declared.chain(settings.closable_ports.iter().flatten().copied());
    let mut names = containers(pod).chain(items(&spec["volumes"])).map(|it| text(&it["name"]));
    let problem = if let Some(reason) = unsupported_platform(pod) {
        reason.to_owned()
    } else if containers(pod).chain([spec]).any(|it| it["securityContext"]["runAsUser"] == AGENT_USER) {
        format!("it runs as the agent's user {AGENT_USER}, whose connections are not secured")
    } else if ports.any(|port| (INBOUND_PORT..=PROBE_PORT).contains(&port)) {
        format!("it uses one of the agent's ports, {INBOUND_PORT} to {PROBE_PORT}")
    } else if let Some(name) = names.find(|name| [AGENT, RULES, "istio-proxy", "linkerd-proxy"].contains(name)) {
        format!("it already has {name}")
    } else {
        return Ok(());
    };
    bail!("{problem}: change that, or annotate it with weft.dev/inject: \"false\"")
}

fn annotated_ports<P: FromStr + Ord>(pod: &Value, name: &str) -> Result<BTreeSet<P>> {
    let list = annotation_text(pod, name)?.unwrap_or_default();
    let ports: Option<_> = split(list).map(|port| port.parse().ok()).collect();
    ports.with_context(|| format!("weft.dev/{name} is {list:?}: list port numbers, such as \"80,9090\""))
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn add_pull_secrets(pod: &mut Value, settings: &AgentSettings) -> Result<()> {
    let mut names: BTreeSet<String> = match annotation_text(pod, "agent-pull-secrets")? {
        Some(list) => split(list).map(str::to_owned).collect(),
        None => settings.pull_secrets.iter().cloned().collect(),
    };
    for secret in items(&pod["spec"]["imagePullSecrets"]) {
        names.remove(text(&secret["name"]));
    }
    for name in names {
        list_mut(pod, "imagePullSecrets")?.push(json!({"name": name}));
    }
    Ok(())
}

/// Delays SIGTERM for containers without a `preStop` hook until the nodes send no more calls, and extends the grace period for that.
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

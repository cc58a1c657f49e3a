//! `weft inject`: adds the agent to each workload of some manifests.

mod input;
mod object;
mod services;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_cli_base::args::Inject;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_kubernetes_base::injection::object::{annotation, items, text};
use weft_kubernetes_base::injection::{self, AgentResources, AgentSettings, Mode, Warnings, is_excluded};

use crate::probe::Probe;
use crate::yaml;
use object::{describe, template_pointer};

/// The annotations that count only on a pod template.
const POD_ANNOTATIONS: [&str; 8] = [
    "open-ports",
    "bypass-ports",
    "agent-image",
    "agent-pull-secrets",
    "agent-cpu-request",
    "agent-cpu-limit",
    "agent-memory-request",
    "agent-memory-limit",
];

/// Prints the changed manifests. After an error it prints none, so that no part of an application is deployed without agents.
pub fn run(args: Inject, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let invalid = |error: anyhow::Error| Failure::invalid(format!("{error:#}"));
    let settings = AgentSettings {
        image: args.image.unwrap_or_else(|| format!("weft:{}", weft_common::version())),
        server: args.agent_server.join(","),
        ca_pem: target.tls.ca().map(input::certificates).transpose().map_err(invalid)?,
        mode: if args.permissive { Mode::Permissive } else { Mode::Strict },
        has_cni: args.cni,
        nodes_watch_pods: true,
        pull_secrets: Vec::new(),
        closable_ports: None,
        resources: AgentResources::default(),
        limit_ranges: Vec::new(),
    };
    let mut objects = input::objects(&args.files).map_err(invalid)?;
    for warning in inject(&mut objects, &settings).map_err(invalid)? {
        eprintln!("weft: warning: {warning}");
    }

    if output.json {
        return output.line(json!({"apiVersion": "v1", "kind": "List", "items": objects}));
    }
    objects.iter().try_for_each(|object| output.document(yaml::document(object).trim_end()))
}

fn inject(objects: &mut [Value], settings: &AgentSettings) -> Result<Warnings> {
    let mut warnings = Warnings::new();
    if settings.ca_pem.is_none() {
        let effect = if settings.server.starts_with("https://") { "trust only public CAs" } else { "use no TLS" };
        warnings.insert(format!("--tls-ca is not set, so the agents {effect}"));
    }
    if !objects.iter().any(|object| template_pointer(object).is_some()) {
        warnings.insert("the input has no workload".into());
    }

    for index in 0..objects.len() {
        let name = describe(&objects[index]);
        let mut own = Warnings::new();
        inject_object(objects, index, settings, &mut own).context(name.clone())?;
        warnings.extend(own.iter().map(|warning| format!("{name}: {warning}")));
    }
    Ok(warnings)
}

fn inject_object(objects: &mut [Value], index: usize, settings: &AgentSettings, warnings: &mut Warnings) -> Result<()> {
    let object = &objects[index];
    let Some(pointer) = template_pointer(object) else {
        if object["kind"] == "NetworkPolicy" {
            warnings.insert("it must let pods reach Weft's nodes, and the nodes reach port 7410".into());
        } else if object.pointer("/spec/template/spec/containers").is_some() && !object::is_controlled(object) {
            warnings.insert(format!("this kind of {} is not supported, so it gets no agent", object["apiVersion"]));
        }
        return Ok(());
    };

    for name in POD_ANNOTATIONS {
        let is_misplaced = !pointer.is_empty() && !annotation(object, name).is_null();
        ensure!(!is_misplaced, "weft.dev/{name} has no effect here: move it to the pod template");
    }

    let mut pod = object.pointer(pointer).cloned().unwrap_or_default();
    injection::remove(&mut pod)?;
    if !is_excluded(object) && !is_excluded(&pod) {
        let mut open = Warnings::new();
        let closable = services::closable_ports(objects, &object["metadata"]["namespace"], &pod, &mut open);
        if settings.mode == Mode::Strict {
            warnings.append(&mut open);
        }
        let is_range =
            |it: &&Value| it["kind"] == "LimitRange" && services::is_in(it, &object["metadata"]["namespace"]);
        let limit_ranges = objects.iter().filter(is_range).cloned().collect();
        let settings = AgentSettings { closable_ports: Some(closable), limit_ranges, ..settings.clone() };
        injection::add(&mut pod, &settings, warnings)?;
        check_probes(&pod)?;
    }
    *objects[index].pointer_mut(pointer).context("it has no pod template")? = pod;
    Ok(())
}

/// The API server no longer sees a redirected probe, so it cannot reject a malformed one.
fn check_probes(pod: &Value) -> Result<()> {
    let flags = items(&pod["spec"]["initContainers"]).iter().take(2).flat_map(|container| items(&container["args"]));
    for (name, probe) in flags.filter_map(|flag| text(flag).strip_prefix("--probe=")?.split_once('=')) {
        serde_json::from_str::<Probe>(probe).context(name.to_owned())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;

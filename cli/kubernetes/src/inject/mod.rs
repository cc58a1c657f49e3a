//! `weft inject`: adds the agent to each workload, and marks the Services in front of them for discovery.

mod input;
mod object;
mod probes;
mod services;
mod sidecar;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_cli_base::args::Inject;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

use crate::yaml;
use object::{describe, is_excluded, template_pointer};
use sidecar::AgentSettings;

type Warnings = BTreeSet<String>;

/// Prints the changed manifests. After an error it prints none, so that no part of an application is deployed without agents.
pub fn run(args: Inject, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let invalid = |error: anyhow::Error| Failure::invalid(format!("{error:#}"));
    let settings = AgentSettings {
        image: args.image.unwrap_or_else(|| format!("weft:{}", weft_common::version())),
        server: args.agent_server,
        ca_pem: target.tls.ca().map(input::certificates).transpose().map_err(invalid)?,
        is_permissive: args.permissive,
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
    warnings.extend(services::shared_identities(objects));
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

    for name in ["open-ports", "bypass-ports", "loopback-ports"] {
        let is_misplaced = !pointer.is_empty() && !object::annotation(object, name).is_null();
        ensure!(!is_misplaced, "weft.dev/{name} has no effect here: move it to the pod template");
    }

    let mut pod = object.pointer(pointer).cloned().unwrap_or_default();
    sidecar::remove(&mut pod)?;
    if !is_excluded(object) && !is_excluded(&pod) {
        let namespace = object["metadata"]["namespace"].clone();
        let offer = services::attach(objects, &namespace, &pod, warnings)?;
        sidecar::add(&mut pod, &offer, settings, warnings)?;
    }
    *objects[index].pointer_mut(pointer).context("it has no pod template")? = pod;
    Ok(())
}

#[cfg(test)]
mod tests;

//! The chained CNI plugin. It runs for every pod of the machine, and does nothing for those without an agent.
//!
//! Source: the CNI specification 1.1, section 2.

use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_kubernetes_base::injection::RULES_ANNOTATION;

use super::PacketRules;

/// With this capability, the runtime passes a pod's annotations, so the plugin needs no access to the Kubernetes API.
pub(super) const ANNOTATIONS_CAPABILITY: &str = "io.kubernetes.cri.pod-annotations";
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Kubernetes limits a pod's annotations to 256 KiB, which JSON's escapes can grow sixfold.
const INPUT_BYTES_MAX: u64 = 4 << 20;
/// The first error code that the specification leaves to plugins.
const FAILED: u32 = 100;

pub(super) fn run(rules: PacketRules, output: &mut Output) -> Result<(), Failure> {
    let config = serde_json::from_reader(io::stdin().lock().take(INPUT_BYTES_MAX)).unwrap_or(Value::Null);
    let command = std::env::var("CNI_COMMAND").map_err(|error| Failure::invalid(format!("CNI_COMMAND: {error}")))?;
    let result = respond(&command, &config, |flags| {
        let namespace = std::env::var("CNI_NETNS").context("CNI_NETNS")?;
        super::in_namespace(Path::new(&namespace), || super::install_rules(flags, rules))
    });
    match result {
        Ok(None) => Ok(()),
        Ok(Some(response)) => output.document(response),
        Err(error) => {
            let message = format!("{error:#}");
            output.document(json!({"cniVersion": config["cniVersion"], "code": FAILED, "msg": message}))?;
            output.flush()?;
            Err(Failure::failed(message))
        }
    }
}

fn respond(command: &str, config: &Value, install: impl FnOnce(&str) -> Result<()>) -> Result<Option<Value>> {
    match command {
        "VERSION" => Ok(Some(json!({"cniVersion": config["cniVersion"], "supportedVersions": VERSIONS}))),
        "ADD" => {
            let previous = config.get("prevResult").context("the plugin must follow one that creates the network")?;
            if let Some(flags) = config["runtimeConfig"][ANNOTATIONS_CAPABILITY][RULES_ANNOTATION].as_str() {
                install(flags).with_context(|| format!("the pod's annotation {RULES_ANNOTATION}"))?;
            }
            Ok(Some(previous.clone()))
        }
        // The rules end with their namespace.
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_creation_of_an_annotated_pod_installs_rules() {
        let plain = json!({"cniVersion": "1.0.0", "prevResult": {"ips": [{"address": "10.0.0.7/24"}]}});
        let mut annotated = plain.clone();
        annotated["runtimeConfig"] = json!({ANNOTATIONS_CAPABILITY: {RULES_ANNOTATION: "--capture=1"}});
        let failing = |flags: &str| anyhow::bail!("tried {flags}");

        assert_eq!(respond("ADD", &plain, failing).unwrap().as_ref(), plain.get("prevResult"));
        assert_eq!(respond("ADD", &annotated, |_| Ok(())).unwrap().as_ref(), plain.get("prevResult"));
        assert!(format!("{:#}", respond("ADD", &annotated, failing).unwrap_err()).ends_with("tried --capture=1"));
        for command in ["DEL", "CHECK", "GC", "STATUS"] {
            assert_eq!(respond(command, &annotated, failing).unwrap(), None);
        }
    }
}

//! Access to Kubernetes objects as JSON. Typed structs would drop unknown fields, and add empty ones.

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

/// The keys of a pod's lists of containers.
pub(super) const CONTAINER_LISTS: [&str; 2] = ["initContainers", "containers"];

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the mapping at a path of keys, which it creates if necessary.
pub(super) fn mapping_at<'a>(value: &'a mut Value, path: &[&str]) -> Result<&'a mut Map<String, Value>> {
    if value.is_null() {
        *value = json!({});
    }
    let mapping = value.as_object_mut().context("expected a mapping")?;
    match path.split_first() {
        Some((key, rest)) => mapping_at(mapping.entry(*key).or_insert(Value::Null), rest).context(key.to_string()),
        None => Ok(mapping),
    }
}

/// Returns `kind/name`.
pub(super) fn describe(object: &Value) -> String {
    format!("{}/{}", text(&object["kind"]).to_lowercase(), text(&object["metadata"]["name"]))
}

/// Returns the annotation `weft.dev/NAME`.
pub(super) fn annotation<'a>(object: &'a Value, name: &str) -> &'a Value {
    &object["metadata"]["annotations"][format!("weft.dev/{name}")]
}

/// Returns the items of a comma-separated annotation.
pub(super) fn annotation_items<'a>(object: &'a Value, name: &str) -> Vec<&'a str> {
    text(annotation(object, name)).split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

pub(super) fn annotate(object: &mut Value, name: &str, value: String) -> Result<()> {
    mapping_at(object, &["metadata", "annotations"])?.insert(format!("weft.dev/{name}"), value.into());
    Ok(())
}

pub(super) fn is_excluded(object: &Value) -> bool {
    annotation(object, "inject") == "false"
}

/// Returns whether another object, such as a Deployment, has created this one.
pub(super) fn is_controlled(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).iter().any(|owner| owner["controller"] == true)
}

/// Returns the JSON pointer of a workload's pod template.
pub(super) fn template_pointer(object: &Value) -> Option<&'static str> {
    let group = text(&object["apiVersion"]).split_once('/').map_or("", |(group, _)| group);
    match (group, text(&object["kind"])) {
        (_, "Pod" | "ReplicaSet" | "Job") if is_controlled(object) => None,
        ("", "Pod") => Some(""),
        ("", "ReplicationController")
        | ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
        | ("batch", "Job") => Some("/spec/template"),
        ("batch", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}

pub(super) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.into_iter().flat_map(|list| items(&pod["spec"][list]))
}

pub(super) fn service_account(pod: &Value) -> &str {
    let names = ["serviceAccountName", "serviceAccount"].map(|key| text(&pod["spec"][key]));
    names.into_iter().find(|name| !name.is_empty()).unwrap_or("default")
}

/// Resolves a port's number, or its name in a container.
pub(super) fn port_number(port: &Value, container: &Value) -> Option<u16> {
    let named = items(&container["ports"]).iter().find(|it| port.is_string() && it["name"] == *port);
    named.map_or(port, |named| &named["containerPort"]).as_u64()?.try_into().ok().filter(|number| *number != 0)
}

//! Access to Kubernetes objects as JSON. Typed structs would drop unknown fields, and add empty ones.

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};

/// The keys of a pod's lists of containers.
pub(super) const CONTAINER_LISTS: [&str; 2] = ["initContainers", "containers"];

/// Returns a string, or an empty one for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a list, or none for any other value.
pub fn items(value: &Value) -> &[Value] {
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

/// Returns a list of the pod's `spec`, which it creates if necessary.
pub(super) fn list_mut<'a>(pod: &'a mut Value, key: &str) -> Result<&'a mut Vec<Value>> {
    let list = mapping_at(pod, &["spec"])?.entry(key).or_insert(Value::Null);
    if list.is_null() {
        *list = json!([]);
    }
    list.as_array_mut().with_context(|| format!("{key} is not a list"))
}

/// Returns the annotation `weft.dev/NAME`.
pub fn annotation<'a>(object: &'a Value, name: &str) -> &'a Value {
    &object["metadata"]["annotations"][format!("weft.dev/{name}")]
}

/// Like [`annotation`], but rejects a value that YAML has read as a number or a boolean.
pub(super) fn annotation_text<'a>(object: &'a Value, name: &str) -> Result<Option<&'a str>> {
    let value = annotation(object, name);
    ensure!(value.is_null() || value.is_string(), "weft.dev/{name} is {value}: put it in quotes");
    Ok(value.as_str().map(str::trim))
}

/// Returns a pod's init containers and containers.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.into_iter().flat_map(|list| items(&pod["spec"][list]))
}

/// Resolves a port's number, or its name in a container.
pub fn port_number(port: &Value, container: &Value) -> Option<u16> {
    let named = items(&container["ports"]).iter().find(|it| port.is_string() && it["name"] == *port);
    named.map_or(port, |named| &named["containerPort"]).as_u64()?.try_into().ok().filter(|number| *number != 0)
}

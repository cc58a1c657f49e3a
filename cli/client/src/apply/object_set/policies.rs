//! The services of an ObjectSet. A set controls only the settings that it names, because annotations and administrators
//! define others of the same service.

use serde_json::{Value as Json, json};
use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::State;
use weft_declarative::{ServiceSettings, Value, parse_document, read_section, to_json, write_section};
use weft_proto::internal::v1::ConfigureService;

use super::confine::members;

/// Returns the keys of the settings that an entry names.
pub(super) fn named_settings(entry: &Json) -> Vec<String> {
    members(entry).map(|(key, _)| key.clone()).filter(|key| key != "name" && key != "namespace").collect()
}

/// Returns `entry` with the service's current settings, except those that the set has controlled so far.
pub(super) fn completed(entry: &Json, current: &ServiceSettings, controlled: &[String]) -> Json {
    let current = to_json(&Value::Table(write_section(current)));
    let mut completed = json!({});
    for (key, value) in members(&current).filter(|(key, _)| !controlled.contains(key)).chain(members(entry)) {
        completed[key] = value.clone();
    }
    // Public paths are an administrator's decision, although they are among the methods.
    for (method, _) in members(&current["methods"]).filter(|(_, policy)| policy["public"] == true) {
        completed["methods"][method]["public"] = true.into();
    }
    completed
}

/// Returns the command that resets the settings that a set has controlled, or `None` if the service is gone. The registry
/// then removes a service that has nothing else.
pub(super) fn reset(
    registry: &State,
    namespace: &str,
    name: &str,
    controlled: &[String],
) -> Result<Option<ConfigureService>, Failure> {
    let Some(service) = registry.service(namespace, name) else { return Ok(None) };
    let remaining = completed(&json!({}), &ServiceSettings::of(service.record()), controlled);
    let remaining = parse_document(&remaining.to_string()).and_then(|table| read_section::<ServiceSettings>(&table));
    let remaining = remaining.map_err(|error| Failure::failed(format!("cannot reset service {name}: {error}")))?;
    Ok(Some(remaining.command(service.record())))
}

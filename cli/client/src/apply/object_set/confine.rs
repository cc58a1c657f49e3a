//! Turns the `spec` of an ObjectSet into a document of `weft apply` that affects only the set's namespace.
//!
//! The controller is a cluster administrator, so these checks are all that stands between a team and the other teams.

use serde_json::{Map, Value as Json, json};
use weft_cli_base::failure::Failure;
use weft_cluster_base::caller::ANONYMOUS;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_common::call_topics::{SET_ASIDE_PREFIX, holds_calls};
use weft_declarative::{ServiceSettings, keys_of, nearest_key};

use super::super::manifest::failure;
use super::super::resource::{GROUPS, ROLES, SCHEMAS, SERVICES, TOPICS};

pub(super) type Table = Map<String, Json>;

pub(super) const KINDS: [&str; 5] = [TOPICS, SCHEMAS, GROUPS, SERVICES, ROLES];
pub(super) const DELETE_TOPICS: &str = "deleteTopics";
/// The settings with which a service could attract the calls of other namespaces, or of the internet.
const EXPOSING_KEYS: [&str; 2] = ["aliases", "public"];
/// `admin` is missing because it permits aliases, and handlers that make nodes call any URL.
const PERMISSIONS: [&str; 6] = ["publish", "subscribe", "call", "tap", "serve", "register"];

/// Returns the document, with qualified roles.
///
/// # Errors
/// Names the entries that would reach beyond `namespace`. The parser of `weft apply` finds all other mistakes.
pub(super) fn document(namespace: &str, spec: &Json) -> Result<Table, Failure> {
    if namespace == NAMESPACE_DEFAULT {
        return Err(Failure::invalid(
            "all clients that name no namespace share `default`, so no ObjectSet can manage it; use another namespace",
        ));
    }
    let mut document = Table::new();
    let mut problems = Vec::new();
    for (kind, section) in members(spec) {
        match section {
            Json::Bool(_) if kind == DELETE_TOPICS => {}
            Json::Array(entries) if KINDS.contains(&kind.as_str()) => {
                let mut entries = entries.clone();
                for (index, entry) in entries.iter_mut().enumerate() {
                    let confined = confine_entry(namespace, kind, entry);
                    problems.extend(confined.err().map(|problem| format!("spec.{kind}[{index}].{problem}")));
                }
                document.insert(kind.clone(), entries.into());
            }
            _ => problems.push(unknown_section(kind)),
        }
    }
    if problems.is_empty() { Ok(document) } else { Err(failure(problems)) }
}

/// Returns the members of an object. Like the parser, it treats `null` as absent.
pub(super) fn members(object: &Json) -> impl Iterator<Item = (&String, &Json)> {
    object.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null())
}

fn unknown_section(key: &str) -> String {
    let known = [&KINDS[..], &[DELETE_TOPICS]].concat();
    match nearest_key(key, &known) {
        Some(nearest) if nearest != key => format!("spec.{key:.64}: unknown key; did you mean `{nearest}`?"),
        _ => format!(
            "spec.{key:.64}: an ObjectSet has only the lists {}, and the flag {DELETE_TOPICS}",
            KINDS.join(", ")
        ),
    }
}

fn confine_entry(namespace: &str, kind: &str, entry: &mut Json) -> Result<(), String> {
    for (key, value) in members(entry) {
        check_field(namespace, kind, key, value).map_err(|problem| format!("{key:.64}: {problem}"))?;
    }
    if kind == ROLES
        && let Json::Object(role) = entry
    {
        // A Kubernetes namespace has no dots, so the roles of two namespaces never have the same name.
        let name = role.get("name").and_then(Json::as_str).filter(|name| !name.is_empty());
        let name = format!("{namespace}.{}", name.ok_or("name: expected the role's name")?);
        role.insert("name".to_owned(), name.into());
        role.insert("namespaces".to_owned(), json!([namespace]));
    }
    Ok(())
}

fn check_field(namespace: &str, kind: &str, key: &str, value: &Json) -> Result<(), String> {
    let is_reserved = |name: &str| holds_calls(name) || name.starts_with(SET_ASIDE_PREFIX);
    match (kind, key) {
        (_, "namespace") if value == namespace => Ok(()),
        (ROLES, "namespaces") if *value == json!([namespace]) => Ok(()),
        (_, "namespace") | (ROLES, "namespaces") => {
            Err(format!("an ObjectSet applies only to its own namespace, {namespace}; remove this key"))
        }
        (SCHEMAS, "file") => Err("an ObjectSet cannot read files; put the schema in `definition`".to_owned()),
        (TOPICS, "name") | (GROUPS | SCHEMAS, "topic") | (GROUPS, "dead_letter_topic")
            if texts(value)?.into_iter().any(is_reserved) =>
        {
            Err("this topic belongs to Weft itself; use another name".to_owned())
        }
        (SERVICES, _) => check_policy(key, value),
        (ROLES, "allows") if !texts(value)?.iter().all(|permission| PERMISSIONS.contains(permission)) => {
            Err(format!("an ObjectSet can grant only {}", PERMISSIONS.join(", ")))
        }
        (ROLES, "granted_to") if texts(value)?.contains(&ANONYMOUS) => {
            Err(format!("only an administrator can grant a role to {ANONYMOUS}; name identities or groups"))
        }
        _ => Ok(()),
    }
}

/// Accepts only exact forms, so that the parser cannot read a value differently from these checks.
fn texts(value: &Json) -> Result<Vec<&str>, String> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let plain = items.iter().map(|item| item.as_str().filter(|text| text.trim() == *text));
    plain.collect::<Option<_>>().ok_or_else(|| "expected text without surrounding spaces".to_owned())
}

fn check_policy(key: &str, value: &Json) -> Result<(), String> {
    let is_exposing = |key: &str| EXPOSING_KEYS.contains(&key);
    let mut in_methods = members(value).flat_map(|(_, policy)| members(policy));
    if is_exposing(key) || (key == "methods" && in_methods.any(|(key, _)| is_exposing(key))) {
        return Err("only an administrator can set aliases and public routes, with `weft service configure`".to_owned());
    }
    let settings = keys_of::<ServiceSettings>();
    let settings: Vec<&str> = settings.into_iter().filter(|key| !is_exposing(key)).collect();
    if key == "name" || settings.contains(&key) {
        return Ok(());
    }
    Err(match nearest_key(key, &settings) {
        Some(nearest) => format!("an ObjectSet cannot set this key; did you mean `{nearest}`?"),
        None => format!("an ObjectSet can set only {}", settings.join(", ")),
    })
}

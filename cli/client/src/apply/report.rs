//! Prints the changes of `weft apply`.

use serde_json::json;
use weft_declarative;
use weft_declarative::Value;

use super::plan::{Change, FieldChange, Plan};

/// The length above which a string, such as a schema, is shown by its size and hash.
const TEXT_BYTES_MAX: usize = 200;

/// Returns a heading for the object, and one line for each setting.
pub(super) fn change_lines(change: &Change<'_>) -> Vec<String> {
    let mut lines = vec![format!("{} {}", if change.is_new { '+' } else { '~' }, change.definition)];
    for FieldChange { path, from, to } in &change.fields {
        match change.is_new {
            // The heading shows these.
            true if matches!(path.as_str(), "name" | "group") => {}
            true => lines.push(format!("    {path} = {}", shown(to.as_ref()))),
            false => lines.push(format!("    {path}: {} -> {}", shown(from.as_ref()), shown(to.as_ref()))),
        }
    }
    lines
}

fn shown(value: Option<&Value>) -> String {
    match value {
        None => "(default)".to_owned(),
        Some(Value::Text(text)) if text.len() > TEXT_BYTES_MAX => {
            format!("({} bytes, SHA-256 {:.8})", text.len(), weft_cli_base::encode::sha256(text.as_bytes()))
        }
        Some(value) => value.to_string(),
    }
}

pub(super) fn summary(plan: &Plan<'_>, is_dry_run: bool) -> String {
    let created = plan.changes.iter().filter(|change| change.is_new).count();
    let changed = plan.changes.len() - created;
    match is_dry_run {
        true => format!("dry run: {created} to create, {changed} to change, {} unchanged", plan.unchanged),
        false => format!("{created} created, {changed} changed, {} unchanged", plan.unchanged),
    }
}

pub(super) fn to_json(plan: &Plan<'_>, is_dry_run: bool) -> serde_json::Value {
    let field = |FieldChange { path, from, to }: &FieldChange| json!({"field": path, "from": from.as_ref().map(weft_declarative::to_json), "to": to.as_ref().map(weft_declarative::to_json)});
    let change = |change: &Change<'_>| {
        let definition = change.definition;
        json!({
            "action": if change.is_new { "create" } else { "change" },
            "kind": definition.kind.noun(),
            "namespace": definition.kind.has_namespace().then_some(&definition.namespace),
            "name": definition.resource.name(),
            "fields": change.fields.iter().map(field).collect::<Vec<_>>(),
        })
    };
    let changes: Vec<_> = plan.changes.iter().map(change).collect();
    json!({"dry_run": is_dry_run, "changes": changes, "unchanged": plan.unchanged, "warnings": plan.warnings})
}

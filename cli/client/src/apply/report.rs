//! Prints the changes of `weft apply`.

use serde_json::json;
use weft_declarative::Value;

use super::plan::{Action, Change, FieldChange, Plan};

/// The length above which a string, such as a schema, is shown by its size and hash.
const TEXT_BYTES_MAX: usize = 200;

/// Returns a heading for the object, and one line for each setting.
pub(super) fn change_lines(change: &Change) -> Vec<String> {
    let sign = match change.action {
        Action::Create => '+',
        Action::Update => '~',
        Action::Delete => '-',
    };
    let mut lines = vec![format!("{sign} {}", change.object)];
    for FieldChange { path, from, to } in &change.fields {
        match change.action == Action::Create {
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

pub(super) fn summary(plan: &Plan, is_dry_run: bool, prunes: bool) -> String {
    let [created, changed, deleted] = [Action::Create, Action::Update, Action::Delete]
        .map(|action| plan.changes.iter().filter(|change| change.action == action).count());
    let deletions = |verb: &str| if prunes { format!("{deleted} {verb}, ") } else { String::new() };
    let unchanged = plan.unchanged;
    match is_dry_run {
        true => format!(
            "dry run: {created} to create, {changed} to change, {}{unchanged} unchanged",
            deletions("to delete")
        ),
        false => format!("{created} created, {changed} changed, {}{unchanged} unchanged", deletions("deleted")),
    }
}

pub(super) fn to_json(plan: &Plan, is_dry_run: bool) -> serde_json::Value {
    let field = |FieldChange { path, from, to }: &FieldChange| json!({"field": path, "from": from.as_ref().map(weft_declarative::to_json), "to": to.as_ref().map(weft_declarative::to_json)});
    let change = |change: &Change| {
        let object = &change.object;
        let action = match change.action {
            Action::Create => "create",
            Action::Update => "change",
            Action::Delete => "delete",
        };
        json!({
            "action": action,
            "kind": object.noun(),
            "namespace": (!object.namespace.is_empty()).then_some(&object.namespace),
            "name": if object.name.is_empty() { &object.namespace } else { &object.name },
            "fields": change.fields.iter().map(field).collect::<Vec<_>>(),
        })
    };
    let changes: Vec<_> = plan.changes.iter().map(change).collect();
    json!({"dry_run": is_dry_run, "changes": changes, "unchanged": plan.unchanged, "warnings": plan.warnings})
}

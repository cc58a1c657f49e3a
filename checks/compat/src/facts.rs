//! Observations as sets of lines. A build is compatible if it yields every line that a release yielded; it may yield more.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

pub(crate) type Facts = BTreeSet<String>;

/// Missing lines that an error lists.
const LISTED_MAX: usize = 25;
/// Fields whose values depend on elections, placement, health checks or the clock, and not on stored data.
const VOLATILE_FIELDS: [&str; 9] =
    ["epoch", "shard", "healthy", "reason", "state", "problem", "since_ms", "health_since_ms", "instances_healthy"];

/// Reads a list. An empty one is an error, because a comparison with it could not fail.
pub(crate) fn read(path: &Path) -> Result<Facts> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    ensure!(!text.is_empty(), "{} is empty", path.display());
    Ok(text.lines().map(str::to_owned).collect())
}

pub(crate) fn write(path: &Path, facts: &Facts) -> Result<()> {
    let lines: Vec<&str> = facts.iter().map(String::as_str).collect();
    fs::write(path, lines.join("\n") + "\n").with_context(|| format!("write {}", path.display()))
}

/// Observes twice and writes the lines that both runs have. This drops ports, random IDs and the current time.
pub(crate) fn write_stable(path: &Path, observe: impl Fn() -> Result<Facts>) -> Result<()> {
    write(path, &(&observe()? & &observe()?))
}

/// Fails with the recorded lines that were not observed.
pub(crate) fn require_all(recorded: &Facts, observed: &Facts) -> Result<()> {
    let missing: Vec<&String> = recorded.difference(observed).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let describe = |line: &&String| {
        let name = line.split_once(" = ").map(|(name, _)| format!("{name} = "));
        match name.and_then(|name| observed.iter().find_map(|other| other.strip_prefix(&name))) {
            Some(now) => format!("{line} (now {now})"),
            None => (*line).clone(),
        }
    };
    let listed: Vec<String> = missing.iter().take(LISTED_MAX).map(describe).collect();
    bail!("{} of {} recorded lines are missing:\n    {}", missing.len(), recorded.len(), listed.join("\n    "))
}

/// The path and type of every field in a command's output.
pub(crate) fn json_fields(command: &str, documents: &[Value]) -> Facts {
    let mut facts = Facts::new();
    for document in documents {
        visit(document, String::new(), false, &mut |path, value| {
            let kind = match value {
                Value::Null => "null",
                Value::Bool(_) => "boolean",
                Value::Number(_) => "number",
                Value::String(_) => "string",
                Value::Array(_) => "array",
                Value::Object(_) => "object",
            };
            facts.insert(format!("{} | is {kind}", format!("{command} {path}").trim_end()));
        });
    }
    facts
}

/// Adds the facts by which each field matches one that was recorded as null, because a null shows no type.
pub(crate) fn matching_nulls(mut fields: Facts) -> Facts {
    let names = fields.iter().filter_map(|fact| fact.split_once(" | is "));
    let nulls: Facts = names.map(|(name, _)| format!("{name} | is null")).collect();
    fields.extend(nulls);
    fields
}

/// The stable values in a command's output, and the lengths of its lists.
pub(crate) fn json_values(command: &str, documents: &[Value]) -> Facts {
    let mut facts = Facts::new();
    visit(&Value::from(documents), String::new(), true, &mut |path, value| {
        let field = path.rsplit('.').next().unwrap_or_default();
        // A restore allocates numeric IDs again.
        if VOLATILE_FIELDS.contains(&field) || (field == "id" && value.is_number()) {
            return;
        }
        match value {
            Value::Object(_) => false,
            Value::Array(items) => facts.insert(format!("{command} | {path} = {} items", items.len())),
            _ => facts.insert(format!("{command} | {path} = {value}")),
        };
    });
    facts
}

fn visit(value: &Value, path: String, indexed: bool, found: &mut impl FnMut(&str, &Value)) {
    found(&path, value);
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| visit(value, format!("{path}.{name}"), indexed, found));
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let index = if indexed { index.to_string() } else { String::new() };
                visit(item, format!("{path}[{index}]"), indexed, found);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn allows_new_fields_and_rejects_changed_ones() {
        let compare = |facts: fn(&str, &[Value]) -> Facts, now| {
            require_all(&facts("list", &[json!({"groups": [{"ms": 600, "epoch": 1}]})]), &facts("list", &[now]))
        };
        assert!(compare(json_values, json!({"groups": [{"ms": 600, "epoch": 2, "new": 1}]})).is_ok());
        assert!(compare(json_values, json!({"groups": [{"ms": 600}, {"ms": 600}]})).is_err());
        let error = compare(json_values, json!({"groups": [{"ms": 30}]})).expect_err("another value");
        assert!(error.to_string().contains("[0].groups[0].ms = 600 (now 30)"), "{error}");

        assert!(compare(json_fields, json!({"groups": [{"ms": 30, "epoch": 2}]})).is_ok());
        assert!(compare(json_fields, json!({"groups": [{"ms": "600", "epoch": 1}]})).is_err());
        assert!(compare(json_fields, json!({"groups": [{"ms": 600}]})).is_err());
    }

    #[test]
    fn a_field_that_was_null_must_exist_with_any_type() {
        let recorded = json_fields("version", &[json!({"commit": null})]);
        let compare = |now: Value| require_all(&recorded, &matching_nulls(json_fields("version", &[now])));
        assert!(compare(json!({"commit": "d2bc326c"})).is_ok());
        assert!(compare(json!({})).is_err());
    }
}

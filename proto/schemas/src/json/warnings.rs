//! Finds parts of a JSON Schema that are valid but have no effect, such as a misspelled keyword.

use std::collections::BTreeSet;

use referencing::Draft;
use serde_json::Value;
use weft_common::text::without_bom;

use super::shape::SchemaGraph;
use crate::excerpt;

const WARNINGS_MAX: usize = 20;
/// Keywords that describe a schema and never affect validation.
const ANNOTATIONS: [&str; 11] = [
    "$comment",
    "$defs",
    "$id",
    "$vocabulary",
    "default",
    "deprecated",
    "description",
    "examples",
    "readOnly",
    "title",
    "writeOnly",
];

/// Returns one sentence for each keyword of a JSON Schema that validation ignores. An invalid schema has none.
pub fn json_schema_warnings(text: &[u8]) -> Vec<String> {
    let Ok(source) = serde_json::from_slice::<Value>(without_bom(text)) else { return Vec::new() };
    let Ok(graph) = SchemaGraph::new(&source) else { return Vec::new() };
    let keywords = graph.subschemas.iter().filter_map(|schema| schema.as_object()).flat_map(|schema| schema.keys());
    let keywords: BTreeSet<&str> = keywords.map(String::as_str).collect();
    keywords.into_iter().filter_map(|keyword| warning(keyword, graph.draft)).take(WARNINGS_MAX).collect()
}

fn warning(keyword: &str, draft: Draft) -> Option<String> {
    if draft.is_known_keyword(keyword) || ANNOTATIONS.contains(&keyword) || keyword.starts_with("x-") {
        return None;
    }
    let quoted = Value::from(excerpt(keyword));
    Some(match Draft::Draft202012.is_known_keyword(keyword) {
        true => format!("the keyword {quoted} has no effect in the draft that $schema selects"),
        false => format!("the keyword {quoted} is unknown and has no effect: check its spelling"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_about_keywords_without_effect() {
        let warnings = |text: &str| json_schema_warnings(text.as_bytes());
        let found = warnings(r#"{"requried": ["id"], "properties": {"a": {"maxLenght": 1, "enum": [{"b": 1}]}}}"#);
        assert!(found.len() == 2 && found[0].contains("maxLenght") && found[1].contains("requried"), "{found:?}");
        let found = warnings(r#"{"$schema": "http://json-schema.org/draft-04/schema#", "const": 1}"#);
        assert!(found.len() == 1 && found[0].contains("draft"), "{found:?}");
        assert_eq!(warnings(r#"{"title": "a", "x-owner": "b", "default": {"c": 1}, "format": "date"}"#), [""; 0]);
    }
}

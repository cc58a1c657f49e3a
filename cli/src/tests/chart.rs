//! Checks that the flags, variables, ports and configuration keys in the Helm chart exist in the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::parse;
use weft_node::config::{Config, OTHER_VARIABLES, default_of, keys};

fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/helm/weft")
}

/// Returns all of the chart's templates, concatenated.
fn templates() -> String {
    let mut text = String::new();
    for directory in ["templates", "templates/tests"] {
        for entry in std::fs::read_dir(chart().join(directory)).expect("the chart exists") {
            let path = entry.expect("the directory is readable").path();
            if path.extension().is_some_and(|it| it == "yaml") {
                text += &std::fs::read_to_string(path).expect("templates are text");
            }
        }
    }
    text
}

/// Replaces each `{{ ... }}` action with the placeholder 7.
fn filled(mut text: &str) -> String {
    let mut filled = String::new();
    while let Some((before, rest)) = text.split_once("{{") {
        filled = filled + before + "7";
        text = rest.split_once("}}").expect("each template action is closed").1;
    }
    filled + text
}

#[test]
fn chart_arguments_parse() {
    let text = filled(&templates());
    let listed = |key: &'static str| text.lines().filter_map(move |line| line.trim().strip_prefix(key));
    let lists: Vec<String> = listed("args: [").map(|list| format!("weft, {list}")).collect();
    let commands = listed("command: [").map(str::to_owned);
    let lists: Vec<String> = lists.into_iter().chain(commands).collect();
    assert!(lists.len() >= 4, "{lists:?}");
    for list in lists {
        let words = list.strip_suffix(']').expect("arguments are on one line").split(", ");
        let words: Vec<&str> = words.map(|word| word.trim_matches('"')).collect();
        // In the container, an environment variable supplies the pod name.
        let pod = if words.contains(&"pre-stop") { " weft-0" } else { "" };
        if let Err(error) = parse(&(words.join(" ") + pod)) {
            panic!("{list}: {error}");
        }
    }
}

#[test]
fn apply_hook_arguments_parse() {
    let text = filled(&std::fs::read_to_string(chart().join("templates/apply.yaml")).expect("the chart exists"));
    let (_, list) = text.split_once("args:\n").expect("the Job has arguments");
    let words: Vec<&str> = list.lines().map_while(|line| line.trim().strip_prefix("- ")).collect();
    assert!(words.contains(&"apply"), "{words:?}");
    parse(&format!("weft {} --force --prune --delete-topics", words.join(" "))).expect("valid arguments");
}

#[test]
fn chart_variables_and_ports_match_node_config() {
    let text = templates();
    let keys = keys();
    let letters = |letter: char| letter.is_ascii_uppercase() || letter == '_';
    let variables: BTreeSet<&str> = text.split(|letter| !letters(letter)).collect();
    let variables = variables.into_iter().filter_map(|word| word.strip_prefix("WEFT_")).filter(|word| !word.is_empty());
    // The CLI's own variables are not configuration keys.
    let variables = variables.filter(|name| !OTHER_VARIABLES.contains(&&*format!("WEFT_{name}")));
    let chart_keys: Vec<String> = variables.map(|name| name.to_lowercase().replace("__", ".")).collect();
    assert!(chart_keys.len() > 5, "{chart_keys:?}");
    let unknown: Vec<&String> = chart_keys.iter().filter(|key| !keys.contains(key)).collect();
    assert!(unknown.is_empty(), "unknown configuration keys: {unknown:?}");

    let node = Config::default().node;
    let known = [node.listen, node.peer_listen, node.admin_listen].map(|address| address.port().to_string());
    let numbers = text.split(&[' ', ',', '}', '\n', '"', ':'][..]).filter(|word| word.starts_with("74"));
    let foreign: Vec<&str> = numbers.filter(|number| !known.iter().any(|port| port == number)).collect();
    assert!(foreign.is_empty(), "ports that a node does not listen on: {foreign:?}");
}

#[test]
fn values_schema_covers_every_value() {
    let read = |name: &str| std::fs::read_to_string(chart().join(name)).expect("the chart exists");
    let schema: serde_json::Value = serde_json::from_str(&read("values.schema.json")).expect("it is JSON");
    let properties = |at: &str| -> BTreeSet<String> {
        schema.pointer(at).and_then(|it| it.as_object()).expect("an object").keys().cloned().collect()
    };
    let values = read("values.yaml");
    let named = values.lines().filter(|line| line.starts_with(|letter: char| letter.is_ascii_lowercase()));
    let mut named: BTreeSet<String> = named.filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect();
    // Helm passes `global` to every chart.
    named.insert("global".into());
    assert_eq!(properties("/properties"), named);
}

/// Generates the JSON Schema for the `config` value, so that Helm rejects unknown keys and wrong types.
fn sections() -> String {
    let mut sections: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut tables: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for key in keys() {
        let Some((section, name)) = key.split_once('.') else { continue };
        let default = default_of(&key).expect("a key has a default");
        let kind = match default.as_bytes() {
            [b'"', b'0'..=b'9', .., b'B', b'"'] => r#"["string", "integer"]"#,
            // Lists are passed as one comma-separated string.
            [b'"' | b'[', ..] => r#""string""#,
            [b't' | b'f', ..] => r#""boolean""#,
            number if number.contains(&b'.') => r#""number""#,
            _ => r#""integer""#,
        };
        sections.entry(section.to_owned()).or_default().push(format!(r#"            "{name}": {{"type": {kind}}}"#));
        // The keys of a nested table can be written with dots, or nested.
        if let Some((table, inner)) = name.split_once('.') {
            let keys = tables.entry((section.to_owned(), table.to_owned())).or_default();
            keys.push(format!(r#"              "{inner}": {{"type": {kind}}}"#));
        }
    }
    for ((section, table), keys) in tables {
        let head =
            format!(r#"            "{table}": {{"type": "object", "additionalProperties": false, "properties": {{"#);
        sections.entry(section).or_default().push(format!("{head}\n{}\n            }}}}", keys.join(",\n")));
    }
    let section = |(name, keys): (String, Vec<String>)| {
        let keys = keys.join(",\n");
        let head = format!(
            "        \"{name}\": {{\n          \"type\": \"object\",\n          \"additionalProperties\": false"
        );
        format!("{head},\n          \"properties\": {{\n{keys}\n          }}\n        }}")
    };
    sections.into_iter().map(section).collect::<Vec<_>>().join(",\n")
}

#[test]
fn values_schema_covers_every_config_key() {
    let path = chart().join("values.schema.json");
    let text = std::fs::read_to_string(&path).expect("the chart exists");
    let (before, config) = text.split_once("    \"config\": {\n").expect("config is a value");
    let (head, rest) = config.split_once("      \"properties\": {\n").expect("it has sections");
    let (_, after) = rest.split_once("\n      }\n").expect("the sections are closed");
    let expected =
        format!("{before}    \"config\": {{\n{head}      \"properties\": {{\n{}\n      }}\n{after}", sections());
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(&path, &expected).expect("write the schema");
        return;
    }
    assert!(text == expected, "regenerate values.schema.json with: WEFT_BLESS=1 cargo xtask unit cli chart");
}

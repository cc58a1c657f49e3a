//! The document of Weft's own API.

use std::collections::BTreeSet;

use prost_reflect::DescriptorPool;
use serde_json::{Value, json};

use super::document;
use crate::{Api, weft};

fn whole() -> Value {
    let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("good descriptors");
    let api = Api::new(&pool, weft::PACKAGE, weft::ROUTES).expect("a good table");
    let paths = json!({ "/v1/topics": { "head": {} }, "/v1/openapi.json": { "get": {} } });
    document(&api, json!({ "paths": paths, "components": { "responses": { "Problem": {} } } }))
}

fn references(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(to)) = fields.get("$ref") {
                found.insert(to.clone());
            }
            fields.values().for_each(|value| references(value, found));
        }
        Value::Array(values) => values.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}

#[test]
fn every_reference_leads_to_something() {
    let whole = whole();
    let mut found = BTreeSet::new();
    references(&whole, &mut found);
    assert!(found.contains("#/components/schemas/Topic"), "{found:?}");
    for reference in found {
        let place = reference.strip_prefix('#').expect("a place in the document");
        assert!(whole.pointer(place).is_some(), "{reference}");
    }
}

#[test]
fn operations_are_described_from_the_descriptors() {
    let whole = whole();
    let configure = &whole["paths"]["/v1/topics/{name}"]["patch"];
    assert_eq!(configure["summary"], "Changes a topic's settings");
    assert_eq!(configure["parameters"][0]["name"], "name");
    let properties = &configure["requestBody"]["content"]["application/json"]["schema"]["properties"];
    assert!(properties["dedupWindowMs"].is_object() && properties["name"].is_null(), "{properties}");
    let list = &whole["paths"]["/v1/topics"]["get"]["parameters"];
    assert_eq!((&list[0]["in"], &list[0]["name"]), (&json!("query"), &json!("namespace")));
    assert!(whole["paths"]["/v1/topics"]["head"].is_object(), "other paths stay");
    let ack = &whole["components"]["schemas"]["Ack"];
    assert_eq!(ack["enum"][1], "ACK_ACCEPTED");
    assert!(ack["description"].as_str().is_some_and(|text| text.contains("`ACK_COMMITTED`: The event is fsynced")));
}

//! The OpenAPI 3.1 document of an API, from its table and its descriptors.
//!
//! Source: <https://spec.openapis.org/oas/v3.1.1.html>.

mod schema;

use std::collections::BTreeMap;

use prost_reflect::{FieldDescriptor, MessageDescriptor};
use serde_json::{Map, Value, json};

use self::schema::Schemas;
use crate::api::{Api, Body, Operation};
use crate::comments::{comment, of_service};
use crate::request::is_parameter;

/// Builds the document and merges it into `rest`. `rest` supplies `info`, any other paths, and the response `Problem`
/// that all operations refer to. On a conflict, the generated value wins.
pub fn document(api: &Api, rest: Value) -> Value {
    let mut schemas = Schemas::default();
    let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    let mut tags = BTreeMap::new();
    for operation in api.operations() {
        let described = describe(operation, &mut schemas);
        let service = operation.rpc.parent_service();
        tags.entry(service.name().to_owned()).or_insert_with(|| of_service(service));
        let path = paths.entry(operation.route.path).or_default();
        path.insert(operation.route.method.to_ascii_lowercase(), described);
    }
    let tags: Vec<Value> = tags.iter().map(|(name, text)| json!({ "name": name, "description": text })).collect();
    let table = json!({
        "openapi": "3.1.0",
        "tags": tags,
        "paths": paths,
        "components": { "schemas": schemas.finish() },
    });
    merge(rest, table)
}

/// Merges objects recursively and concatenates arrays. Otherwise `other` wins.
fn merge(one: Value, other: Value) -> Value {
    match (one, other) {
        (Value::Object(mut one), Value::Object(other)) => {
            for (name, value) in other {
                let value = match one.remove(&name) {
                    Some(before) => merge(before, value),
                    None => value,
                };
                one.insert(name, value);
            }
            Value::Object(one)
        }
        (Value::Array(mut one), Value::Array(other)) => {
            one.extend(other);
            Value::Array(one)
        }
        (_, other) => other,
    }
}

fn describe(operation: &Operation, schemas: &mut Schemas) -> Value {
    let rpc = &operation.rpc;
    let media = if rpc.is_server_streaming() { "text/event-stream" } else { "application/json" };
    let mut described = json!({
        "operationId": operation.name(),
        "tags": [rpc.parent_service().name()],
        "summary": operation.summary(),
        "description": operation.description(),
        "parameters": parameters(operation, schemas),
        "responses": {
            "200": {
                "description": if rpc.is_server_streaming() { "Events, each with such a message" } else { "Done" },
                "content": { media: { "schema": schemas.message(&rpc.output()) } },
            },
            "default": { "$ref": "#/components/responses/Problem" },
        },
    });
    if let Some(schema) = body(operation, schemas) {
        described["requestBody"] = json!({ "content": { "application/json": { "schema": schema } } });
    }
    described
}

/// Returns whether the route's path or its constant sets a field.
fn is_in_path(operation: &Operation, field: &FieldDescriptor) -> bool {
    let fixed = operation.route.fixed.map(|(name, _)| name);
    operation.template.fields().chain(fixed).any(|name| name == field.name())
}

/// Describes the path parameters, and the query parameters for fields that are in neither the path nor the body.
fn parameters(operation: &Operation, schemas: &mut Schemas) -> Vec<Value> {
    let input = operation.rpc.input();
    let of_path = operation.template.fields().filter_map(|name| input.get_field_by_name(name));
    let of_query = input
        .fields()
        .filter(|field| operation.route.body != Body::Message && is_parameter(field) && !is_in_path(operation, field));
    let mut parameter = |field: FieldDescriptor, location: &str, name: &str| {
        let required = location == "path";
        let text = comment(&input.parent_file(), field.path());
        let schema = schemas.field(&field);
        json!({ "name": name, "in": location, "required": required, "description": text, "schema": schema })
    };
    // A path parameter's name must match the template, so it is not converted to camel case.
    let mut all: Vec<Value> = of_path.map(|field| parameter(field.clone(), "path", field.name())).collect();
    all.extend(of_query.map(|field| parameter(field.clone(), "query", field.json_name())));
    all
}

fn body(operation: &Operation, schemas: &mut Schemas) -> Option<Value> {
    let input: MessageDescriptor = operation.rpc.input();
    match operation.route.body {
        Body::None => None,
        Body::Field(name) => Some(schemas.field(&input.get_field_by_name(name)?)),
        Body::Message => {
            let rest = input.fields().filter(|field| !is_in_path(operation, field));
            let mut schema = schemas.object(rest);
            schema["additionalProperties"] = false.into();
            Some(schema)
        }
    }
}

#[cfg(test)]
mod tests;

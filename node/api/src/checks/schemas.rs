//! Validation of schemas, and of events against them.

use weft_proto::internal::v1::SchemaVersion;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, Error, ErrorCode, Event, ProtobufSchema, SchemaDefinition, ThriftSchema};
use weft_schemas::{Fault, Schema};

use super::{error, invalid};

/// Compiles a schema definition for validating events.
pub fn schema(definition: &SchemaDefinition) -> Result<Schema, Fault> {
    match &definition.kind {
        Some(Kind::JsonSchema(text)) => Schema::json(text.as_bytes()),
        Some(Kind::Protobuf(ProtobufSchema { descriptors, message })) => Schema::protobuf(descriptors, message),
        Some(Kind::Thrift(ThriftSchema { description, name })) => Schema::thrift(description.as_bytes(), name),
        None => {
            let reason = "it has no JSON Schema, protobuf message or Thrift struct".to_owned();
            Err(Fault { path: String::new(), reason })
        }
    }
}

/// Validates an event against its topic's schema.
pub fn fits(schema: &Schema, version: u32, event: &Event) -> Result<(), Error> {
    schema.check(&event.datacontenttype, &event.data).map_err(|fault| {
        let message = format!("the event does not match its topic's schema (version {version}): {fault}");
        error(ErrorCode::SchemaMismatch, message)
    })
}

/// Checks a new schema, and its compatibility with the topic's `newest` one if there is one. `rule` is never `UNSPECIFIED`.
pub fn next_schema(
    definition: &SchemaDefinition,
    newest: Option<&SchemaVersion>,
    rule: Compatibility,
) -> Result<(), Error> {
    let unusable = |fault: Fault| invalid(format!("the schema cannot be used: {fault}"));
    let new = schema(definition).map_err(unusable)?;
    let (rule, name) = match rule {
        Compatibility::Backward => (weft_schemas::Compatibility::Backward, "backward compatible"),
        Compatibility::Forward => (weft_schemas::Compatibility::Forward, "forward compatible"),
        Compatibility::Full => (weft_schemas::Compatibility::Full, "compatible both ways"),
        Compatibility::None | Compatibility::Unspecified => return Ok(()),
    };
    let Some(newest) = newest.filter(|newest| newest.definition.as_ref() != Some(definition)) else { return Ok(()) };
    let old = schema(&newest.definition.clone().unwrap_or_default()).map_err(unusable)?;
    new.may_follow(&old, rule).map_err(|fault| {
        let message = format!("the schema is not {name} with version {}: {fault}", newest.version);
        error(ErrorCode::SchemaMismatch, message)
    })
}

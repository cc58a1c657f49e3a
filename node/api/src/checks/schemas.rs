//! Validation of schemas, and of events against them.

use weft_cluster_base::retention::compaction::is_tombstone;
use weft_proto::internal::v1::{ScheduleRecord, SchemaVersion};
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, Error, ErrorCode, Event, ProtobufSchema, SchemaDefinition, ThriftSchema};
use weft_schemas::{FieldError, Origin, Schema};

use super::{error, invalid};

/// Compiles a registered schema definition for validating events.
pub fn schema(definition: &SchemaDefinition) -> Result<Schema, FieldError> {
    compile(definition, Origin::Registered)
}

fn compile(definition: &SchemaDefinition, origin: Origin) -> Result<Schema, FieldError> {
    match &definition.kind {
        Some(Kind::JsonSchema(text)) => Schema::json(text.as_bytes(), origin),
        Some(Kind::Protobuf(ProtobufSchema { descriptors, message })) => Schema::protobuf(descriptors, message, origin),
        Some(Kind::Thrift(ThriftSchema { description, name })) => Schema::thrift(description.as_bytes(), name),
        None => {
            let reason = "it has no JSON Schema, protobuf message or Thrift struct".to_owned();
            Err(FieldError { path: String::new(), reason })
        }
    }
}

/// Validates an event against its topic's schema.
pub fn matches_schema(schema: &Schema, version: u32, event: &Event) -> Result<(), Error> {
    schema.check(&event.datacontenttype, &event.data).map_err(|fault| mismatch(version, &fault))
}

/// Checks that the events of a topic's schedules match a new schema.
pub fn schedules_match<'a>(
    definition: &SchemaDefinition,
    schedules: impl Iterator<Item = &'a ScheduleRecord>,
) -> Result<(), Error> {
    let schema = schema(definition).map_err(|fault| invalid(format!("the schema cannot be used: {fault}")))?;
    for schedule in schedules.filter_map(|record| record.schedule.as_ref()) {
        let event = schedule.event.clone().unwrap_or_default();
        if !is_tombstone(&event)
            && let Err(fault) = schema.check(&event.datacontenttype, &event.data)
        {
            let name = &schedule.name;
            let message =
                format!("the event of schedule {name} does not match the schema: {fault}; delete the schedule first");
            return Err(error(ErrorCode::SchemaMismatch, message));
        }
    }
    Ok(())
}

/// Returns the error for an event that violates its topic's schema.
pub fn mismatch(version: u32, fault: &FieldError) -> Error {
    error(
        ErrorCode::SchemaMismatch,
        format!("the event does not match its topic's schema (version {version}): {fault}"),
    )
}

/// Checks a new schema, and its compatibility with the topic's `versions`, oldest first. `rule` is never `UNSPECIFIED`.
pub fn next_schema(
    definition: &SchemaDefinition,
    versions: &[SchemaVersion],
    rule: Compatibility,
    origin: Origin,
) -> Result<(), Error> {
    if versions.last().is_some_and(|latest| latest.definition.as_ref() == Some(definition)) {
        return Ok(());
    }
    let unusable = |fault: FieldError| invalid(format!("the schema cannot be used: {fault}"));
    let new = compile(definition, origin).map_err(unusable)?;
    let (rule, name) = match rule {
        Compatibility::Backward => (weft_schemas::Compatibility::Backward, "backward compatible"),
        Compatibility::Forward => (weft_schemas::Compatibility::Forward, "forward compatible"),
        Compatibility::Full => (weft_schemas::Compatibility::Full, "compatible both ways"),
        Compatibility::None | Compatibility::Unspecified => return Ok(()),
    };
    let Some((latest_version, older_versions)) = versions.split_last() else { return Ok(()) };
    let stored = |version: &SchemaVersion| schema(&version.definition.clone().unwrap_or_default()).map_err(unusable);
    let incompatible = |version: &SchemaVersion, fault: FieldError| {
        error(ErrorCode::SchemaMismatch, format!("the schema is not {name} with version {}: {fault}", version.version))
    };

    let latest = stored(latest_version)?;
    new.may_follow(&latest, rule).map_err(|fault| incompatible(latest_version, fault))?;

    let is_protobuf = |version: &&SchemaVersion| {
        matches!(version.definition, Some(SchemaDefinition { kind: Some(Kind::Protobuf(_)) }))
    };
    for version in older_versions.iter().rev().take_while(is_protobuf) {
        new.may_follow_older(&stored(version)?, &latest, rule).map_err(|fault| incompatible(version, fault))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::prost_types::field_descriptor_proto::Type;
    use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

    use super::*;

    /// A message whose only field, if any, has the number 1.
    fn message(field_type: Option<Type>) -> SchemaDefinition {
        let field = field_type.map(|field_type| FieldDescriptorProto {
            name: Some("a".into()),
            number: Some(1),
            r#type: Some(field_type.into()),
            ..FieldDescriptorProto::default()
        });
        let message = DescriptorProto { name: Some("M".into()), field: Vec::from_iter(field), ..Default::default() };
        let file =
            FileDescriptorProto { name: Some("m.proto".into()), message_type: vec![message], ..Default::default() };
        let descriptors = FileDescriptorSet { file: vec![file] }.encode_to_vec().into();
        SchemaDefinition { kind: Some(Kind::Protobuf(ProtobufSchema { descriptors, message: "M".into() })) }
    }

    #[test]
    fn rejects_a_schema_that_misreads_an_older_version() {
        let versions = [(1, Some(Type::Int32)), (2, None)].map(|(version, field_type)| SchemaVersion {
            version,
            definition: Some(message(field_type)),
            ..SchemaVersion::default()
        });
        let next =
            |field_type| next_schema(&message(Some(field_type)), &versions, Compatibility::Backward, Origin::New);
        assert_eq!(next(Type::Int32), Ok(()));
        assert!(next(Type::Sint32).unwrap_err().message.contains("with version 1"));
    }
}

//! Stores topic schemas. Their content is validated before the proposal, because replicas may have different library
//! versions.

use std::sync::Arc;

use prost::Message;
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{DeleteSchema, SchemaRecord, SchemaVersion, SetSchema};
use weft_proto::v1::{Compatibility, Error, ErrorCode, SchemaDefinition};

use super::State;
use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::limits::{SCHEMA_BYTES_MAX, SCHEMA_VERSIONS_MAX};
use super::reserves::SharedLimit;

impl State {
    /// The schema of a topic, if it has one. Its versions are never empty.
    pub fn schema_of(&self, topic: TopicId) -> Option<&SchemaRecord> {
        self.schemas.get(&topic).map(Arc::as_ref)
    }

    pub(super) fn set_schema(&mut self, command: &SetSchema) -> CommandResult {
        let topic = TopicId(command.topic);
        let Some(namespace) = self.topic_by_id(topic).map(|topic| &topic.namespace) else {
            return Err(error(ErrorCode::UnknownTopic, format!("there is no topic with ID {topic}")));
        };
        let definition = command.definition.clone().unwrap_or_default();
        check_definition(&definition)?;
        if command.compatibility() == Compatibility::Unspecified {
            return Err(invalid("compatibility is invalid: use 1 (none), 2 (backward), 3 (forward) or 4 (full)"));
        }
        let mut record = self.schema_of(topic).cloned().unwrap_or_default();
        let newest = record.versions.last();
        if newest.map_or(0, |newest| newest.id) != command.after {
            return Err(failed_precondition(
                "the topic's schema was changed concurrently; review it and set yours again",
            ));
        }
        if newest.is_none_or(|newest| newest.definition.as_ref() != Some(&definition)) {
            let id = self.applied.map_or(0, |at| at.index);
            let created_ms = self.log_time.0;
            let version = newest.map_or(0, |newest| newest.version).saturating_add(1);
            let gone = record.versions.len().saturating_sub(SCHEMA_VERSIONS_MAX - 1);
            record.versions.drain(..gone);
            record.versions.push(SchemaVersion { id, version, definition: Some(definition), created_ms });
        }
        record = SchemaRecord { topic: topic.0, compatibility: command.compatibility, ..record };
        let before = self.schema_of(topic).map_or(0, Message::encoded_len);
        self.check_shared(SharedLimit::SchemaBytes, namespace, record.encoded_len().saturating_sub(before))?;
        self.put_schema(record.clone());
        Ok(Outcome::Schema(record))
    }

    pub(super) fn delete_schema(&mut self, command: &DeleteSchema) -> CommandResult {
        let topic = TopicId(command.topic);
        if !self.drop_schema(topic) {
            return Err(error(ErrorCode::NotFound, format!("the topic with ID {topic} has no schema")));
        }
        DONE
    }

    /// Returns false if the topic had no schema.
    pub(super) fn drop_schema(&mut self, topic: TopicId) -> bool {
        let dropped = self.schemas.remove(&topic);
        self.schemas_bytes -= dropped.as_ref().map_or(0, |record| record.encoded_len());
        dropped.is_some()
    }

    pub(super) fn put_schema(&mut self, record: SchemaRecord) {
        let topic = TopicId(record.topic);
        self.drop_schema(topic);
        self.schemas_bytes += record.encoded_len();
        self.schemas.insert(topic, Arc::new(record));
    }
}

fn check_definition(definition: &SchemaDefinition) -> Result<(), Error> {
    if definition.kind.is_none() {
        return Err(invalid("the schema is empty: provide a JSON Schema, a protobuf message or a Thrift struct"));
    }
    let bytes = definition.encoded_len();
    if bytes > SCHEMA_BYTES_MAX {
        let message = format!("the schema has {bytes} bytes: use at most {SCHEMA_BYTES_MAX}");
        return Err(over(ErrorCode::TooLarge, "schema_bytes_max", SCHEMA_BYTES_MAX as u64, message));
    }
    Ok(())
}

//! The `[[schemas]]` entries of a file.

use std::path::{Path, PathBuf};

use weft_api::checks::{self, SchemaOrigin};
use weft_cli_base::args::{SchemaFile, SchemaType};
use weft_cli_base::encode;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_declarative::syntax::{Choice, Text};
use weft_declarative::{Entries, Fields, Section, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{SetSchema, TopicRecord};
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, Error, ProtobufSchema, SchemaDefinition, ThriftSchema};

use super::resource::{PlanContext, Resource, invalid};

/// The maximum size of a schema or descriptor file that an entry names.
const SOURCE_BYTES_MAX: u64 = 4 << 20;

const JSON_SCHEMA: i32 = 0;
const PROTOBUF: i32 = 1;
const THRIFT: i32 = 2;
const TYPES: Choice = Choice(&[("json-schema", JSON_SCHEMA), ("protobuf", PROTOBUF), ("thrift", THRIFT)]);
const COMPATIBILITIES: Choice = Choice(&[
    ("none", Compatibility::None as i32),
    ("backward", Compatibility::Backward as i32),
    ("forward", Compatibility::Forward as i32),
    ("full", Compatibility::Full as i32),
]);

#[derive(Clone, Default, PartialEq)]
pub(super) struct SchemaEntry {
    topic: String,
    /// One of [`TYPES`].
    language: i32,
    /// The protobuf message or Thrift struct.
    message: String,
    /// A [`Compatibility`]. 0 stands for the default.
    compatibility: i32,
    file: String,
    /// A JSON Schema, a descriptor set in base64, or a Thrift IDL in JSON.
    definition: String,
}

impl Section for SchemaEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("topic", &mut self.topic, &Text);
        fields.field("type", &mut self.language, &TYPES);
        fields.field("message", &mut self.message, &Text);
        fields.field("compatibility", &mut self.compatibility, &COMPATIBILITIES);
        fields.field("file", &mut self.file, &Text);
        fields.field("definition", &mut self.definition, &Text);

        if self.file.is_empty() == self.definition.is_empty() {
            fields.reject("file", "set exactly one of `file` and `definition`");
        }
        if (self.language == JSON_SCHEMA) != self.message.is_empty() {
            fields.reject("message", "set it if, and only if, `type` is \"protobuf\" or \"thrift\"");
        }
    }
}

/// Resolves the path in the field `key`, which must name a regular file of limited size.
pub(super) fn source_path(directory: &Path, key: &str, file: &str) -> Result<PathBuf, Error> {
    // The prefix keeps "-" from meaning stdin.
    let path = if directory.as_os_str().is_empty() { Path::new(".") } else { directory }.join(file);
    let problem = match std::fs::metadata(&path) {
        Ok(metadata) if metadata.is_file() && metadata.len() <= SOURCE_BYTES_MAX => return Ok(path),
        Ok(_) => format!("it is not a regular file of at most {} MiB", SOURCE_BYTES_MAX >> 20),
        Err(error) => error.to_string(),
    };
    Err(invalid(format!("{key}: cannot read {}: {problem}", path.display())))
}

impl SchemaEntry {
    fn of(registry: &State, topic: &TopicRecord) -> Option<SchemaEntry> {
        let record = registry.schema_of(TopicId(topic.id))?;
        let (language, message, definition) = match record.versions.last()?.definition.clone()?.kind? {
            Kind::JsonSchema(text) => (JSON_SCHEMA, String::new(), text),
            Kind::Protobuf(schema) => (PROTOBUF, schema.message, encode::encode(&schema.descriptors)),
            Kind::Thrift(schema) => (THRIFT, schema.name, schema.description),
        };
        let compatibility = if record.compatibility() == Compatibility::Backward { 0 } else { record.compatibility };
        Some(SchemaEntry {
            topic: topic.name.clone(),
            language,
            message,
            compatibility,
            file: String::new(),
            definition,
        })
    }

    fn load(&self, directory: &Path) -> Result<SchemaDefinition, Error> {
        let message = self.message.clone();
        if !self.file.is_empty() {
            let kind = match self.language {
                PROTOBUF => SchemaType::Protobuf,
                THRIFT => SchemaType::Thrift,
                _ => SchemaType::JsonSchema,
            };
            let file = source_path(directory, "file", &self.file)?;
            let source = SchemaFile { file, kind, message: Some(message), compatibility: None };
            return crate::schema::definition(&source).map_err(|failure| invalid(format!("file: {}", failure.message)));
        }
        let kind = match self.language {
            PROTOBUF => {
                let descriptors = encode::decode(&self.definition.split_whitespace().collect::<String>());
                let remedy =
                    |_| invalid("definition: expected a descriptor set in base64; name a .proto file with `file`");
                Kind::Protobuf(ProtobufSchema { descriptors: descriptors.map_err(remedy)?.into(), message })
            }
            THRIFT => Kind::Thrift(ThriftSchema { description: self.definition.clone(), name: message }),
            _ => Kind::JsonSchema(self.definition.clone()),
        };
        Ok(SchemaDefinition { kind: Some(kind) })
    }
}

/// Returns whether two definitions are equal. JSON Schemas may differ in formatting, such as line endings.
fn is_equivalent(stored: &SchemaDefinition, wanted: &SchemaDefinition) -> bool {
    let as_json = |definition: &SchemaDefinition| match &definition.kind {
        Some(Kind::JsonSchema(text)) => serde_json::from_str::<serde_json::Value>(text).ok(),
        _ => None,
    };
    stored == wanted || as_json(stored).is_some_and(|stored| Some(stored) == as_json(wanted))
}

impl Resource for SchemaEntry {
    fn name(&self) -> String {
        self.topic.clone()
    }

    fn subject(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        Some(write_section(&SchemaEntry::of(registry, registry.topic(namespace, &self.topic)?)?))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let topic = context.topic(&self.topic)?.id;
        let versions = context.registry.schema_of(TopicId(topic)).map_or(&[][..], |record| &record.versions);
        let latest = versions.last();
        let wanted = self.load(context.directory)?;
        let stored = latest.and_then(|latest| latest.definition.clone());
        let definition = stored.filter(|stored| is_equivalent(stored, &wanted)).unwrap_or(wanted);
        let rule = match Compatibility::try_from(self.compatibility) {
            Ok(Compatibility::Unspecified) | Err(_) => Compatibility::Backward,
            Ok(rule) => rule,
        };
        checks::next_schema(&definition, versions, rule, SchemaOrigin::New)?;

        let after = latest.map_or(0, |latest| latest.id);
        Ok(vec![Command::SetSchema(SetSchema {
            topic,
            after,
            definition: Some(definition),
            compatibility: rule.into(),
            restored: false,
        })])
    }
}

pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let schemas = registry.topics(namespace).filter_map(|topic| SchemaEntry::of(registry, topic));
    schemas.map(|schema| write_section(&schema)).collect()
}

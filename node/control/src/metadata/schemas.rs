//! Schemas of topics, in no protocol.

use std::sync::Arc;

use tokio::sync::Mutex;
use weft_api::{checks, error};
use weft_cluster::caller::Caller;
use weft_cluster::ids::TopicId;
use weft_cluster::registry::names;
use weft_host::Host;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{DeleteSchema, SchemaRecord, SchemaVersion, SetSchema, TopicRecord};
use weft_proto::v1::check_schema_request::What;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{self, Compatibility, ErrorCode, ProtobufSchema, SchemaDefinition, ThriftSchema};

use super::topics::unknown_topic;
use super::{MetadataStore, unexpected};

/// The schemas of all topics. Cheap to clone.
///
/// Each method is `NOT_READY` while this node does not know its cluster: its client goes on to another one.
#[derive(Clone)]
pub struct SchemaAdmin {
    catalogue: MetadataStore,
    host: Arc<dyn Host>,
    /// Held while two schemas are compared.
    comparing: Arc<Mutex<()>>,
}

impl SchemaAdmin {
    /// Of this node.
    pub fn new(catalogue: MetadataStore, host: Arc<dyn Host>) -> SchemaAdmin {
        SchemaAdmin { catalogue, host, comparing: Arc::default() }
    }

    /// Gives a topic a schema, or a new version of it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: it is none. `SCHEMA_MISMATCH`: it does not go with the version before. `FAILED_PRECONDITION`: that
    /// version is not the newest any more.
    pub async fn set(&self, caller: &Caller, request: v1::SetSchemaRequest) -> Result<v1::Schema, v1::Error> {
        let v1::SetSchemaRequest { topic, namespace, definition, compatibility } = request;
        let (topic, record) = self.find(&namespace, &topic).await?;
        let definition = definition.unwrap_or_default();
        let rule = rule(compatibility, record.as_ref())?;
        let newest = newest(record);
        let after = newest.as_ref().map_or(0, |newest| newest.id);
        self.judge(definition.clone(), newest, rule).await?;
        let set = SetSchema { topic: topic.id, after, definition: Some(definition), compatibility: rule.into() };
        let Outcome::Schema(record) = self.catalogue.change(caller, Command::SetSchema(set)).await? else {
            return Err(unexpected());
        };
        record.versions.last().map(|newest| described(&topic, &record, newest)).ok_or_else(unexpected)
    }

    /// The newest schemas of a namespace, by topic, without their definitions.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: that is no namespace.
    pub async fn list(&self, namespace: &str) -> Result<Vec<v1::Schema>, v1::Error> {
        self.catalogue.settled()?;
        checks::name("namespace", names::namespace_or_default(namespace))?;
        let registry = self.catalogue.newest().await;
        let schemas = registry.topics(namespace).filter_map(|topic| {
            let record = registry.schema_of(TopicId(topic.id))?;
            let schema = described(topic, record, record.versions.last()?);
            Some(v1::Schema { definition: schema.definition.map(named), ..schema })
        });
        Ok(schemas.collect())
    }

    /// A version of a topic's schema; 0: the newest.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC` or `NOT_FOUND`.
    pub async fn describe(&self, request: v1::DescribeSchemaRequest) -> Result<v1::Schema, v1::Error> {
        let v1::DescribeSchemaRequest { topic, namespace, version } = request;
        let (topic, record) = self.find(&namespace, &topic).await?;
        let record = record.ok_or_else(|| none(&topic))?;
        let is_it = |it: &&SchemaVersion| version == 0 || it.version == version;
        let found = record.versions.iter().rev().find(is_it);
        let found = found.map(|found| described(&topic, &record, found));
        found.ok_or_else(|| {
            let known: Vec<String> = record.versions.iter().map(|it| it.version.to_string()).collect();
            let message = format!("the schema of {} has no version {version}; known: {}", topic.name, known.join(", "));
            error(ErrorCode::NotFound, message)
        })
    }

    /// Deletes a topic's schema with all its versions.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC` or `NOT_FOUND`.
    pub async fn delete(&self, caller: &Caller, request: v1::DeleteSchemaRequest) -> Result<(), v1::Error> {
        let (topic, record) = self.find(&request.namespace, &request.topic).await?;
        record.ok_or_else(|| none(&topic))?;
        self.catalogue.change(caller, Command::DeleteSchema(DeleteSchema { topic: topic.id })).await.map(drop)
    }

    /// Whether a topic would take an event or a schema; answers with the version that says so, 0 if there is none.
    ///
    /// # Errors
    /// `SCHEMA_MISMATCH`, and those of `set`.
    pub async fn check(&self, request: v1::CheckSchemaRequest) -> Result<u32, v1::Error> {
        let v1::CheckSchemaRequest { topic, namespace, what, compatibility } = request;
        let (_, record) = self.find(&namespace, &topic).await?;
        let rule = rule(compatibility, record.as_ref())?;
        let newest = newest(record);
        let version = newest.as_ref().map_or(0, |newest| newest.version);
        match what {
            Some(What::Definition(definition)) => self.judge(definition, newest, rule).await?,
            Some(What::Event(event)) => {
                let Some(newest) = newest else { return Ok(0) };
                let checked = move || {
                    let schema = checks::schema(&newest.definition.unwrap_or_default());
                    let schema = schema.map_err(|fault| error(ErrorCode::FailedPrecondition, fault.to_string()))?;
                    checks::fits(&schema, version, &event)
                };
                self.host.run_blocking(checked).await?;
            }
            None => return Err(error(ErrorCode::InvalidArgument, "the request has no event and no schema to check")),
        }
        Ok(version)
    }

    /// Large schemas with many alternatives take seconds to compare: one pair at a time, so that the node's other work goes on, also
    /// when the client has given up.
    async fn judge(
        &self,
        definition: SchemaDefinition,
        newest: Option<SchemaVersion>,
        rule: Compatibility,
    ) -> Result<(), v1::Error> {
        let turn = self.comparing.clone().lock_owned().await;
        let judged = move || {
            let _turn = turn;
            checks::next_schema(&definition, newest.as_ref(), rule)
        };
        self.host.run_blocking(judged).await
    }

    /// A topic and its schema, as new as the registry's leader has them.
    async fn find(&self, namespace: &str, name: &str) -> Result<(TopicRecord, Option<SchemaRecord>), v1::Error> {
        self.catalogue.settled()?;
        checks::topic(namespace, name)?;
        let registry = self.catalogue.newest().await;
        let topic = registry.topic(namespace, name).ok_or_else(|| unknown_topic(namespace, name))?;
        Ok((topic.clone(), registry.schema_of(TopicId(topic.id)).cloned()))
    }
}

/// The rule that is asked for, or else the topic's.
fn rule(asked: i32, record: Option<&SchemaRecord>) -> Result<Compatibility, v1::Error> {
    match Compatibility::try_from(asked) {
        Ok(Compatibility::Unspecified) => Ok(record.map_or(Compatibility::Backward, SchemaRecord::compatibility)),
        Ok(rule) => Ok(rule),
        Err(_) => {
            let message = format!("compatibility is {asked}: use 1 (none), 2 (backward), 3 (forward) or 4 (full)");
            Err(error(ErrorCode::InvalidArgument, message))
        }
    }
}

fn newest(record: Option<SchemaRecord>) -> Option<SchemaVersion> {
    record?.versions.pop()
}

fn none(topic: &TopicRecord) -> v1::Error {
    error(ErrorCode::NotFound, format!("the topic {} has no schema", topic.name))
}

fn described(topic: &TopicRecord, record: &SchemaRecord, version: &SchemaVersion) -> v1::Schema {
    v1::Schema {
        topic: topic.name.clone(),
        namespace: topic.namespace.clone(),
        version: version.version,
        definition: version.definition.clone(),
        compatibility: record.compatibility,
        created_ms: version.created_ms,
        first_version: record.versions.first().map_or(0, |first| first.version),
    }
}

/// What a definition is, and the name of its message or struct, without the rest.
fn named(definition: SchemaDefinition) -> SchemaDefinition {
    let kind = definition.kind.map(|kind| match kind {
        Kind::JsonSchema(_) => Kind::JsonSchema(String::new()),
        Kind::Protobuf(schema) => Kind::Protobuf(ProtobufSchema { message: schema.message, ..Default::default() }),
        Kind::Thrift(schema) => Kind::Thrift(ThriftSchema { name: schema.name, ..Default::default() }),
    });
    SchemaDefinition { kind }
}

//! The admin API for topic schemas.

use std::sync::Arc;

use tokio::sync::Mutex;
use weft_api::checks::{self, SchemaOrigin};
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::names;
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{DeleteSchema, SchemaRecord, SchemaVersion, SetSchema, TopicRecord};
use weft_proto::v1::check_schema_request::What;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{self, Compatibility, ErrorCode, Permission, ProtobufSchema, SchemaDefinition, ThriftSchema};

use super::topics::unknown_topic;
use super::{MetadataStore, unexpected};

/// Manages topic schemas. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster. Clients then try another node.
#[derive(Clone)]
pub struct SchemaAdmin {
    store: MetadataStore,
    host: Arc<dyn Host>,
    /// Held while a schema is compiled or compared, so that these requests occupy one thread at most.
    comparing: Arc<Mutex<()>>,
}

impl SchemaAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, host: Arc<dyn Host>) -> SchemaAdmin {
        SchemaAdmin { store, host, comparing: Arc::default() }
    }

    /// Sets a topic's schema, or adds a version.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the schema is invalid. `SCHEMA_MISMATCH` if it is incompatible with a stored version or
    /// with a schedule's event. `FAILED_PRECONDITION` if another version was added concurrently.
    pub fn set<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SetSchemaRequest,
    ) -> BoxFuture<'a, Result<v1::Schema, v1::Error>> {
        Box::pin(async move {
            let v1::SetSchemaRequest { topic, namespace, definition, compatibility, restored } = request;
            let (topic, record) = self.find(caller, &namespace, &topic).await?;
            let definition = definition.unwrap_or_default();
            let rule = rule(compatibility, record.as_ref())?;
            let versions = record.unwrap_or_default().versions;
            let after = versions.last().map_or(0, |newest| newest.id);
            let restored = restored && self.store.may_restore(caller);
            let origin = if restored { SchemaOrigin::Registered } else { SchemaOrigin::New };
            self.check_compatible(definition.clone(), versions, rule, origin).await?;
            if !restored {
                self.check_schedules(caller, &topic, &definition).await?;
            }
            let definition = Some(definition);
            // Stored files stay readable under a schema. With this flag, replicas of release 0.4 accept that too.
            let set = SetSchema { topic: topic.id, after, definition, compatibility: rule.into(), restored: true };
            let Outcome::Schema(record) = self.store.change(caller, Command::SetSchema(set)).await? else {
                return Err(unexpected());
            };
            record.versions.last().map(|newest| public_schema(&topic, &record, newest)).ok_or_else(unexpected)
        })
    }

    /// Lists the latest schema of each topic in a namespace, without definitions.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<v1::Schema>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::name("namespace", names::namespace_or_default(namespace))?;
            self.store.check_namespace(caller, namespace)?;
            let registry = self.store.newest().await;
            let schemas = registry.topics(namespace).filter_map(|topic| {
                let record = registry.schema_of(TopicId(topic.id))?;
                let schema = public_schema(topic, record, record.versions.last()?);
                Some(v1::Schema { definition: schema.definition.map(summarize), ..schema })
            });
            Ok(schemas.collect())
        })
    }

    /// Returns a version of a topic's schema. Version 0 means the latest.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC` or `NOT_FOUND`.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DescribeSchemaRequest,
    ) -> BoxFuture<'a, Result<v1::Schema, v1::Error>> {
        Box::pin(async move {
            let v1::DescribeSchemaRequest { topic, namespace, version } = request;
            let (topic, record) = self.find(caller, &namespace, &topic).await?;
            let record = record.ok_or_else(|| no_schema(&topic))?;
            let is_it = |it: &&SchemaVersion| version == 0 || it.version == version;
            let found = record.versions.iter().rev().find(is_it);
            let found = found.map(|found| public_schema(&topic, &record, found));
            found.ok_or_else(|| {
                let known: Vec<String> = record.versions.iter().map(|it| it.version.to_string()).collect();
                let message = format!(
                    "the schema of {} has no version {version}; available versions: {}",
                    topic.name,
                    known.join(", ")
                );
                error(ErrorCode::NotFound, message)
            })
        })
    }

    /// Deletes a topic's schema with all its versions.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC` or `NOT_FOUND`.
    pub fn delete<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DeleteSchemaRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let (topic, record) = self.find(caller, &request.namespace, &request.topic).await?;
            record.ok_or_else(|| no_schema(&topic))?;
            self.store.change(caller, Command::DeleteSchema(DeleteSchema { topic: topic.id })).await.map(drop)
        })
    }

    /// Validates an event or a new schema against a topic's latest schema. Returns that schema's version, or 0 if there is
    /// none.
    ///
    /// # Errors
    /// `SCHEMA_MISMATCH`, and the errors of `set`.
    pub fn check<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CheckSchemaRequest,
    ) -> BoxFuture<'a, Result<u32, v1::Error>> {
        Box::pin(async move {
            let v1::CheckSchemaRequest { topic, namespace, what, compatibility } = request;
            let (_, record) = self.find(caller, &namespace, &topic).await?;
            let rule = rule(compatibility, record.as_ref())?;
            let mut versions = record.unwrap_or_default().versions;
            let version = versions.last().map_or(0, |newest| newest.version);
            match what {
                Some(What::Definition(definition)) => {
                    self.check_compatible(definition, versions, rule, SchemaOrigin::New).await?
                }
                Some(What::Event(event)) => {
                    let Some(newest) = versions.pop() else { return Ok(0) };
                    let guard = self.comparing.clone().lock_owned().await;
                    let checked = move || {
                        let _guard = guard;
                        let schema = checks::schema(&newest.definition.unwrap_or_default());
                        let schema = schema.map_err(|fault| error(ErrorCode::FailedPrecondition, fault.to_string()))?;
                        checks::matches_schema(&schema, version, &event)
                    };
                    self.host.run_blocking(checked).await?;
                }
                None => {
                    return Err(error(
                        ErrorCode::InvalidArgument,
                        "the request contains neither an event nor a schema to check",
                    ));
                }
            }
            Ok(version)
        })
    }

    /// Checks a new definition against the stored versions. The thread holds the lock, because it runs on if the client leaves.
    async fn check_compatible(
        &self,
        definition: SchemaDefinition,
        versions: Vec<SchemaVersion>,
        rule: Compatibility,
        origin: SchemaOrigin,
    ) -> Result<(), v1::Error> {
        let guard = self.comparing.clone().lock_owned().await;
        let check = move || {
            let _guard = guard;
            checks::next_schema(&definition, &versions, rule, origin)
        };
        self.host.run_blocking(check).await
    }

    /// Checks the events of a topic's schedules against a new definition, because ticks are not validated.
    async fn check_schedules(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        definition: &SchemaDefinition,
    ) -> Result<(), v1::Error> {
        let registry = self.store.view().registry.clone();
        let id = TopicId(topic.id);
        let latest = registry.schema_of(id).and_then(|record| record.versions.last()?.definition.as_ref());
        if latest == Some(definition) || registry.schedules_of(id).next().is_none() {
            return Ok(());
        }
        // The error can quote an event.
        self.store.check(caller, Permission::Admin, Resource::Topic(&topic.namespace, &topic.name))?;
        let definition = definition.clone();
        let guard = self.comparing.clone().lock_owned().await;
        let check = move || {
            let _guard = guard;
            checks::schedules_match(&definition, registry.schedules_of(id))
        };
        self.host.run_blocking(check).await
    }

    /// Returns a topic and its schema from the latest registry state available.
    async fn find(
        &self,
        caller: &Caller,
        namespace: &str,
        name: &str,
    ) -> Result<(TopicRecord, Option<SchemaRecord>), v1::Error> {
        self.store.settled()?;
        checks::topic(namespace, name)?;
        self.store.check_topic(caller, namespace, name)?;
        let registry = self.store.newest().await;
        let topic = registry.topic(namespace, name).ok_or_else(|| unknown_topic(namespace, name))?;
        Ok((topic.clone(), registry.schema_of(TopicId(topic.id)).cloned()))
    }
}

/// Returns the requested compatibility rule. If none is specified, returns the topic's current rule, or `Backward`.
fn rule(requested: i32, record: Option<&SchemaRecord>) -> Result<Compatibility, v1::Error> {
    match Compatibility::try_from(requested) {
        Ok(Compatibility::Unspecified) => Ok(record.map_or(Compatibility::Backward, SchemaRecord::compatibility)),
        Ok(rule) => Ok(rule),
        Err(_) => {
            let message = format!("compatibility is {requested}: use 1 (none), 2 (backward), 3 (forward) or 4 (full)");
            Err(error(ErrorCode::InvalidArgument, message))
        }
    }
}

fn no_schema(topic: &TopicRecord) -> v1::Error {
    error(ErrorCode::NotFound, format!("the topic {} has no schema", topic.name))
}

fn public_schema(topic: &TopicRecord, record: &SchemaRecord, version: &SchemaVersion) -> v1::Schema {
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

/// Reduces a definition to its kind and the name of its message or struct.
fn summarize(definition: SchemaDefinition) -> SchemaDefinition {
    let kind = definition.kind.map(|kind| match kind {
        Kind::JsonSchema(_) => Kind::JsonSchema(String::new()),
        Kind::Protobuf(schema) => Kind::Protobuf(ProtobufSchema { message: schema.message, ..Default::default() }),
        Kind::Thrift(schema) => Kind::Thrift(ThriftSchema { name: schema.name, ..Default::default() }),
    });
    SchemaDefinition { kind }
}

//! Compiled topic schemas, cached to validate events published on this node.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use weft_api::checks;
use weft_cluster_base::ids::TopicId;
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::SchemaVersion;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Error, ErrorCode, Event, SchemaDefinition};
use weft_schemas::{FieldError, MessageDescriptor, Schema, json_content_type};

use super::polled::QualifiedName;
use super::{SessionManager, validation};

/// The schemas of the topics in use on this node. The registry's limits bound their number.
pub(super) struct Schemas {
    cached: Mutex<BTreeMap<TopicId, Arc<TopicSchema>>>,
    /// One permit for each blocking thread that validates.
    pub(super) threads: Arc<Semaphore>,
}

/// The newest version of a topic's schema.
pub struct TopicSchema {
    id: u64,
    version: u32,
    definition: SchemaDefinition,
    /// Compiled on first use, which for a publish is on a blocking thread.
    compiled: OnceLock<Result<Schema, FieldError>>,
    misfits: Counter,
}

impl Default for Schemas {
    fn default() -> Schemas {
        Schemas { cached: Mutex::default(), threads: Arc::new(Semaphore::new(validation::THREADS_MAX)) }
    }
}

fn newest(registry: &State, topic: TopicId) -> Option<&SchemaVersion> {
    registry.schema_of(topic)?.versions.last()
}

impl SessionManager {
    /// Returns the schema that a topic's events must match. Costs one table lookup for a topic without a schema.
    pub fn schema_of(&self, topic: TopicId) -> Option<Arc<TopicSchema>> {
        let view = self.inner.forward.view();
        let version = newest(&view.registry, topic)?;
        let mut cached = self.inner.schemas.cached.lock();
        if let Some(schema) = cached.get(&topic).filter(|schema| schema.id == version.id) {
            return Some(schema.clone());
        }
        let schema = Arc::new(TopicSchema {
            id: version.id,
            version: version.version,
            definition: version.definition.clone().unwrap_or_default(),
            compiled: OnceLock::new(),
            misfits: self.inner.metrics.misfits.clone(),
        });
        cached.insert(topic, schema.clone());
        cached.retain(|topic, schema| newest(&view.registry, *topic).is_some_and(|newest| newest.id == schema.id));
        Some(schema)
    }

    /// Returns the schema with which readers interpret a topic's events, if it has one.
    pub fn schema_by_name(&self, topic: &QualifiedName) -> Option<Arc<TopicSchema>> {
        let topic = TopicId(self.inner.forward.view().registry.topic(&topic.namespace, &topic.name)?.id);
        self.schema_of(topic)
    }
}

impl TopicSchema {
    /// Returns the ID of this version of the schema.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Sets the schema's content type on an event that has none.
    pub fn fill_content_type(&self, event: &mut Event) {
        if !event.datacontenttype.is_empty() {
            return;
        }
        let content_type = match &self.definition.kind {
            // Readers need not wait for patterns to compile.
            Some(Kind::JsonSchema(_)) => json_content_type(&event.data),
            _ => self.compile().as_ref().ok().and_then(|schema| schema.content_type_of(&event.data)),
        };
        event.datacontenttype = content_type.unwrap_or_default().to_owned();
    }

    /// Returns the protobuf message type of the events.
    pub fn message(&self) -> Option<&MessageDescriptor> {
        match &self.definition.kind {
            Some(Kind::Protobuf(_)) => self.compile().as_ref().ok()?.message(),
            _ => None,
        }
    }

    pub(super) fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }

    fn compile(&self) -> &Result<Schema, FieldError> {
        self.compiled.get_or_init(|| checks::schema(&self.definition))
    }

    /// Validates an event and deducts the steps from `allowance`. Returns `None` if that is not enough. Tombstones always pass.
    pub(super) fn check(&self, event: &Event, allowance: &mut u64) -> Option<Result<(), Error>> {
        if is_tombstone(event) {
            return Some(Ok(()));
        }
        let schema = match self.compile() {
            Ok(schema) => schema,
            Err(fault) => {
                let message = format!("this node cannot use the topic's schema (version {}): {fault}", self.version);
                return Some(Err(weft_api::error(ErrorCode::FailedPrecondition, message)));
            }
        };
        let result = schema.check_within(&event.datacontenttype, &event.data, allowance)?;
        Some(result.map_err(|fault| {
            self.misfits.inc();
            checks::mismatch(self.version, &fault)
        }))
    }
}

//! Compiled topic schemas, cached to validate events published on this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use weft_api::checks;
use weft_batch::{Batch, BatchError};
use weft_cluster::ids::TopicId;
use weft_cluster::registry::State;
use weft_cluster::rejections::bad_batch;
use weft_cluster::retention::compaction::is_tombstone;
use weft_proto::internal::v1::SchemaVersion;
use weft_proto::v1::{Error, ErrorCode, Event};
use weft_schemas::{Fault, MessageDescriptor, Schema};

use super::SessionManager;
use super::polled::QualifiedName;

/// The schemas of topics that were published to. What they take is bounded by what the registry holds.
#[derive(Default)]
pub(super) struct Schemas {
    ready: Mutex<BTreeMap<TopicId, Arc<Ready>>>,
}

/// The newest version of a topic's schema.
pub struct Ready {
    id: u64,
    version: u32,
    schema: Result<Schema, Fault>,
    misfits: Counter,
}

impl Schemas {
    /// Keeps a schema in place of its topic's older one, and forgets those that are no topic's newest any more.
    fn keep(&self, topic: TopicId, ready: Arc<Ready>, registry: &State) {
        let mut all = self.ready.lock();
        all.insert(topic, ready);
        all.retain(|topic, ready| newest(registry, *topic).is_some_and(|newest| newest.id == ready.id));
    }
}

fn newest(registry: &State, topic: TopicId) -> Option<&SchemaVersion> {
    registry.schema_of(topic)?.versions.last()
}

impl SessionManager {
    /// Returns the schema that a topic's events must match. Costs one table lookup for a topic without a schema.
    pub fn schema_of(&self, topic: TopicId) -> Option<Arc<Ready>> {
        let view = self.inner.forward.view();
        let newest = newest(&view.registry, topic)?;
        let schemas = &self.inner.schemas;
        let kept = schemas.ready.lock().get(&topic).filter(|ready| ready.id == newest.id).cloned();
        Some(kept.unwrap_or_else(|| {
            let schema = checks::schema(&newest.definition.clone().unwrap_or_default());
            let misfits = self.inner.metrics.misfits.clone();
            let ready = Arc::new(Ready { id: newest.id, version: newest.version, schema, misfits });
            schemas.keep(topic, ready.clone(), &view.registry);
            ready
        }))
    }

    /// Returns the schema with which readers interpret a topic's events, if it has one.
    pub fn described(&self, topic: &QualifiedName) -> Option<Arc<Ready>> {
        let topic = TopicId(self.inner.forward.view().registry.topic(&topic.namespace, &topic.name)?.id);
        self.schema_of(topic)
    }

    /// Validates an event that will be published later.
    ///
    /// # Errors
    ///
    /// `SCHEMA_MISMATCH`.
    pub fn fits(&self, topic: TopicId, event: &Event) -> Result<(), Error> {
        self.schema_of(topic).map_or(Ok(()), |schema| schema.check(event))
    }
}

impl Ready {
    /// Sets the schema's content type on an event that has none.
    pub fn name_content(&self, event: &mut Event) {
        let Ok(schema) = &self.schema else { return };
        if event.datacontenttype.is_empty() {
            event.datacontenttype = schema.content_type_of(&event.data).unwrap_or_default().to_owned();
        }
    }

    /// Returns the protobuf message type of the events.
    pub fn message(&self) -> Option<&MessageDescriptor> {
        self.schema.as_ref().ok()?.message()
    }

    /// Checks an event. One that says that its key is gone has no data that could fit.
    pub(super) fn check(&self, event: &Event) -> Result<(), Error> {
        if is_tombstone(event) {
            return Ok(());
        }
        let schema = self.schema.as_ref().map_err(|fault| {
            let message = format!("this node cannot use the topic's schema (version {}): {fault}", self.version);
            weft_api::error(ErrorCode::FailedPrecondition, message)
        })?;
        checks::fits(schema, self.version, event).inspect_err(|_| {
            self.misfits.inc();
        })
    }

    /// Checks the events of a batch that its producer has packed, up to the first that does not fit.
    pub(super) fn check_batch(&self, batch: &Batch) -> Result<(), Error> {
        for (index, record) in batch.records().map_err(bad_batch)? {
            let event = Event::decode(record)
                .map_err(|error| bad_batch(BatchError::Event { index: index as usize, reason: error.to_string() }))?;
            self.check(&event).map_err(|error| {
                let message = format!("event {index} of the batch (counting from 0): {}", error.message);
                Error { message, ..error }
            })?;
        }
        Ok(())
    }
}

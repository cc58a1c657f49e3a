//! The two topics in which a service with durable calls keeps its idempotency keys and its queue.
//!
//! They are created and changed in the same command as the service's policies, so their retention always covers its windows. They
//! stay when the feature is turned off, so that queued calls still run, and retention then empties them.

use weft_cluster_base::Feature;
use weft_cluster_base::ids::TopicId;
pub use weft_common::call_topics::is_call_topic;
use weft_common::call_topics::{KEYS_PREFIX, QUEUE_PREFIX};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ConfigureTopic, CreateGroup, CreateTopic, ServiceRecord, TopicRecord};
use weft_proto::v1::{DurableCalls, Error, Retention};

use super::apply::failed_precondition;
use super::limits::{CALL_BYTES_MAX, CALL_CLAIM_LEASE_MS, IDEMPOTENCY_KEYS_DEFAULT};
use super::{Service, State, names};

/// The consumer group that makes the queued calls.
pub const CALL_QUEUE_GROUP: &str = "weft";

/// Stands for the protocol of a gRPC service, whose name has no prefix.
const GRPC: &str = "grpc";
/// More partitions would spread a service over more nodes, but each commit would then carry fewer calls.
const PARTITIONS: u32 = 4;
/// A request or response, and as much again for its headers.
const EVENT_BYTES_MAX: u32 = 2 * CALL_BYTES_MAX as u32;
/// No client watches these keys, so tombstones need not stay.
const TOMBSTONES_MS: u64 = 1_000;

/// Returns the name of the topic with a service's idempotency keys.
pub fn call_keys_topic(service: &str) -> String {
    topic_name(KEYS_PREFIX, service)
}

/// Returns the name of the topic with a service's queued calls.
pub fn call_queue_topic(service: &str) -> String {
    topic_name(QUEUE_PREFIX, service)
}

/// Returns how long a call may wait in the queue, in milliseconds.
pub fn queue_ttl_ms(settings: &DurableCalls) -> u32 {
    if settings.queue_ttl_ms == 0 { settings.idempotency_window_ms } else { settings.queue_ttl_ms }
}

fn topic_name(prefix: &str, service: &str) -> String {
    let (protocol, name) = service.split_once(':').unwrap_or((GRPC, service));
    format!("{prefix}{protocol}.{name}")
}

fn durable_settings(service: &ServiceRecord) -> impl Iterator<Item = &DurableCalls> {
    service.policies.iter().filter_map(|policy| policy.durable.as_ref())
}

impl State {
    /// Returns the service that a topic stores calls for.
    fn service_of_call_topic(&self, topic: &TopicRecord) -> Option<&Service> {
        let rest = topic.name.strip_prefix(KEYS_PREFIX).or_else(|| topic.name.strip_prefix(QUEUE_PREFIX))?;
        match rest.split_once('.')? {
            (GRPC, name) => self.service(&topic.namespace, name),
            (protocol, name) => self.service(&topic.namespace, &format!("{protocol}:{name}")),
        }
    }

    /// Returns the queues that have their service and their consumer group, each with its service.
    pub fn call_queues(&self) -> impl Iterator<Item = (&TopicRecord, &Service)> {
        let queues = self.topic_names.values().flat_map(|topics| {
            topics.range(QUEUE_PREFIX.to_owned()..).take_while(|(name, _)| name.starts_with(QUEUE_PREFIX))
        });
        queues.filter_map(|(_, id)| {
            let topic = self.topic_by_id(*id)?;
            self.group(*id, CALL_QUEUE_GROUP)?;
            Some((topic, self.service_of_call_topic(topic)?))
        })
    }

    /// Returns the maximum number of keys in a topic that holds idempotency keys, or `None` for any other topic.
    pub fn idempotency_keys_max(&self, topic: &TopicRecord) -> Option<u32> {
        let limits = durable_settings(self.service_of_call_topic(topic)?.record()).map(|settings| settings.keys_max);
        Some(limits.max().filter(|max| *max > 0).unwrap_or(IDEMPOTENCY_KEYS_DEFAULT))
    }

    /// Rejects a command that would make a service forget its keys or lose its queue.
    pub(super) fn check_call_topics(&self, command: &Command) -> Result<(), Error> {
        let topic = match command {
            Command::DeleteTopic(delete) => self.topic(&delete.namespace, &delete.name),
            Command::ConfigureTopic(change) if !change.restored => self.topic(&change.namespace, &change.name),
            Command::DeleteGroup(delete) if delete.name == CALL_QUEUE_GROUP => self.topic_by_id(TopicId(delete.topic)),
            Command::BindHandler(bind) => self.topic_by_id(TopicId(bind.topic)),
            Command::SetSchema(set) => self.topic_by_id(TopicId(set.topic)),
            _ => None,
        };
        match topic.and_then(|topic| Some((topic, self.service_of_call_topic(topic)?.record()))) {
            Some((topic, service)) if durable_settings(service).next().is_some() => Err(failed_precondition(format!(
                "topic {} stores the durable calls of service {}, and follows its settings: use `weft service configure`",
                topic.name, service.name
            ))),
            _ => Ok(()),
        }
    }

    /// Creates a service's topics if it has durable calls, or updates their retention. Changes nothing if it fails.
    pub(super) fn provide_call_topics(&mut self, service: &ServiceRecord) -> Result<(), Error> {
        let Some(window_ms) = durable_settings(service).map(|settings| settings.idempotency_window_ms).max() else {
            return Ok(());
        };
        let ttl_ms = durable_settings(service).map(queue_ttl_ms).max().unwrap_or_default();
        // A key's time to live ends it. Retention only frees the space, after the longest time that any record can have.
        let age_ms = Some(u64::from(window_ms) + u64::from(ttl_ms.max(CALL_CLAIM_LEASE_MS)));
        let keys =
            Retention { age_ms, compacted: Some(true), tombstones_ms: Some(TOMBSTONES_MS), ..Retention::default() };
        let queue = Retention { age_ms, acked: Some(true), ..Retention::default() };

        let mut next = self.clone();
        next.provide_topic(&service.namespace, call_keys_topic(&service.name), keys)?;
        let topic = next.provide_topic(&service.namespace, call_queue_topic(&service.name), queue)?;
        next.create_group(&CreateGroup { topic, name: CALL_QUEUE_GROUP.into(), ..CreateGroup::default() })?;
        *self = next;
        Ok(())
    }

    /// Returns the topic's ID.
    fn provide_topic(&mut self, namespace: &str, name: String, mut retention: Retention) -> Result<u32, Error> {
        names::check_topic("topic", &name).map_err(|_| {
            failed_precondition("durable: the service's name is too long for its topics: use at most 232 characters")
        })?;
        if self.supports(Feature::DurableCallRules) {
            // Stored keys and calls keep the times with which they were accepted. Compaction and acks free the space of newer ones.
            let stored_ms = self.topic(namespace, &name).and_then(|topic| topic.retention?.age_ms);
            retention.age_ms = retention.age_ms.max(stored_ms);
        }

        let namespace = namespace.to_owned();
        let retention = Some(retention);
        let outcome = if self.topic(&namespace, &name).is_some() {
            let event_bytes_max = Some(EVENT_BYTES_MAX);
            self.configure_topic(&ConfigureTopic { namespace, name, retention, event_bytes_max, ..Default::default() })?
        } else {
            let sizes = CreateTopic { partitions: PARTITIONS, event_bytes_max: EVENT_BYTES_MAX, ..Default::default() };
            self.create_topic(&CreateTopic { namespace, name, retention, ..sizes })?
        };
        let Outcome::Topic(topic) = outcome else { unreachable!("both commands return the topic") };
        Ok(topic.id)
    }
}

//! Resolves the topics and partitions that Fetch and ListOffsets name, and translates their errors.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_cluster_base::kafka_offsets::{KafkaNumbering, leader_epoch};
use weft_kafka_wire::ErrorCode;
use weft_proto::internal::v1::{PartitionQuery, TopicRecord};
use weft_proto::v1::{Error, OffsetHistory};

use crate::admin::uses_append_time;
use crate::codecs::TopicCompression;
use crate::context::RequestContext;
use crate::errors::kafka_code;

/// How long one request may wait for the registry, which is consulted only for topics that this node does not know.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The error after which every client refreshes its metadata and retries, keeping its position.
pub(crate) const UNAVAILABLE: ErrorCode = ErrorCode::NOT_LEADER_OR_FOLLOWER;

/// Looks up the topics of one request.
pub(crate) struct TopicResolver<'a> {
    context: &'a RequestContext,
    deadline: Instant,
}

/// A topic that exists.
pub(crate) struct ResolvedTopic {
    id: u32,
    partitions: u32,
    histories: Vec<OffsetHistory>,
    pub(super) uses_append_time: bool,
    pub(super) compression: TopicCompression,
}

impl TopicResolver<'_> {
    pub(crate) fn new(context: &RequestContext) -> TopicResolver<'_> {
        TopicResolver { context, deadline: Instant::now() + LOOKUP_TIMEOUT }
    }

    pub(crate) async fn resolve(&self, name: &str) -> Result<ResolvedTopic, ErrorCode> {
        let namespace = &self.context.namespace;
        if let Some(topic) = self.context.view().registry.topic(namespace, name) {
            return Ok(topic.into());
        }
        if Instant::now() >= self.deadline {
            return Err(UNAVAILABLE);
        }
        let lookup = self.context.frontend.backends.sessions.topic(namespace, name);
        match timeout_at(self.deadline, Box::pin(lookup)).await.map_err(|_| UNAVAILABLE)? {
            Ok(topic) => Ok((&topic).into()),
            Err(error) => Err(read_error_code(&error)),
        }
    }
}

impl From<&TopicRecord> for ResolvedTopic {
    fn from(topic: &TopicRecord) -> ResolvedTopic {
        ResolvedTopic {
            id: topic.id,
            partitions: topic.partitions,
            histories: topic.histories.clone(),
            uses_append_time: uses_append_time(topic),
            compression: TopicCompression::of(topic),
        }
    }
}

impl ResolvedTopic {
    /// Returns a query for a partition, and its numbering. `client_epoch` is the leader epoch that the client knows, or -1.
    pub(crate) fn partition(
        &self,
        index: i32,
        client_epoch: i32,
    ) -> Result<(PartitionQuery, KafkaNumbering), ErrorCode> {
        let partition = u32::try_from(index).ok().filter(|index| *index < self.partitions);
        let partition = partition.ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?;
        let epoch = leader_epoch(&self.histories);
        if client_epoch >= 0 && client_epoch != epoch {
            return Err(if client_epoch < epoch {
                ErrorCode::FENCED_LEADER_EPOCH
            } else {
                ErrorCode::UNKNOWN_LEADER_EPOCH
            });
        }
        Ok((
            PartitionQuery { topic: self.id, partition, ..PartitionQuery::default() },
            KafkaNumbering::new(&self.histories, partition),
        ))
    }
}

/// Returns the code for a failed read. The Java consumer throws on any code that it does not expect for a partition.
pub(crate) fn read_error_code(error: &Error) -> ErrorCode {
    match kafka_code(error) {
        // No topic can have an invalid name.
        ErrorCode::UNKNOWN_TOPIC_OR_PARTITION | ErrorCode::INVALID_REQUEST => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        code @ (ErrorCode::TOPIC_AUTHORIZATION_FAILED | ErrorCode::KAFKA_STORAGE_ERROR) => code,
        _ => UNAVAILABLE,
    }
}

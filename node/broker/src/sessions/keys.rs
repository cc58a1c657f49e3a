//! Key lookups in compacted topics, for all frontends.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};
use weft_batch::EVENT_BYTES_MAX;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::hashing::key_partition;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_events::key_index::check_keyed_topic;
use weft_cluster_events::rejections::invalid;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::{State, TopicFeature};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{KeyQuery, MarkTopic, TopicRecord};
use weft_proto::v1::{Error, ErrorCode, GetKeyRequest, GetKeyResponse, Permission};

use super::validation::Validation;
use super::{SessionManager, with_topic_name};

/// The number of partitions that one lookup queries at a time.
const LOOKUPS_MAX: usize = 16;
/// The longest wait for a key's deletion. A stopping node waits for it, and a revocation does not end it.
const WAIT_MS_MAX: u32 = 10_000;

impl SessionManager {
    /// Returns the latest event of a key in a compacted topic. The read is linearizable, and requires the permission to subscribe.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the topic is not compacted or has gained partitions, or the key has values in several partitions, or
    /// `TOO_LARGE` if the partition's index exceeds its memory limit.
    pub fn get_key<'a>(
        &'a self,
        caller: &'a Caller,
        request: GetKeyRequest,
    ) -> BoxFuture<'a, Result<GetKeyResponse, Error>> {
        self.get_changed_key(caller, request, None)
    }

    /// Like [`SessionManager::get_key`], but its wait also ends when the latest event is not the one at `known_offset`.
    ///
    /// # Errors
    ///
    /// The same.
    pub fn get_changed_key<'a>(
        &'a self,
        caller: &'a Caller,
        request: GetKeyRequest,
        known_offset: Option<u64>,
    ) -> BoxFuture<'a, Result<GetKeyResponse, Error>> {
        Box::pin(async move {
            let topic = self.topic(&request.namespace, &request.topic).await?;
            self.check(caller, Permission::Read, Resource::Topic(&topic.namespace, &topic.name))?;
            check_keyed_topic(&topic)?;
            if request.key.is_empty() {
                return Err(invalid("`key` is empty; specify the key to look up"));
            }
            if request.key.len() > EVENT_BYTES_MAX {
                let message =
                    format!("`key` has {} bytes; no event has more than {EVENT_BYTES_MAX}", request.key.len());
                return Err(over(ErrorCode::TooLarge, "event_bytes_max", EVENT_BYTES_MAX as u64, message));
            }
            if request.wait_absent_ms > WAIT_MS_MAX {
                return Err(invalid(format!(
                    "`wait_absent_ms` is {}; use at most {WAIT_MS_MAX}",
                    request.wait_absent_ms
                )));
            }
            self.record_key_lookups(&topic).await?;
            let query = KeyQuery { topic: topic.id, partition: key_partition(&topic, &request.key), key: request.key };
            let until = Instant::now() + Duration::from_millis(request.wait_absent_ms.into());
            loop {
                let response = match topic.has_misplaced_keys {
                    true => self.search_partitions(&topic, query.clone()).await,
                    false => self.inner.forward.get_key(query.clone(), self.inner.config.open_timeout).await,
                };
                let response = response.map_err(|error| with_topic_name(error, &topic.name))?;
                let has_changed =
                    response.latest.as_ref().is_none_or(|latest| known_offset.is_some_and(|it| it != latest.offset));
                if has_changed || Instant::now() >= until || self.inner.stop.is_cancelled() {
                    return Ok(response);
                }
                let partition = PartitionId { topic: TopicId(topic.id), index: response.partition };
                let changed = self.inner.forward.await_key(caller, partition, response.end_offset, &query.key);
                if timeout_at(until, changed).await.is_err() {
                    return Ok(response);
                }
            }
        })
    }

    /// Extends `validation` to reject conditional publishes whose key has a value in another partition than its own, which the
    /// condition would miss. `keys` has the index and the key of each such event.
    pub(super) fn validate_placement<'a>(
        &self,
        validation: Validation,
        topic: TopicId,
        keys: impl Iterator<Item = (usize, &'a Bytes)>,
    ) -> Validation {
        let keys: Vec<(usize, Bytes)> = keys.map(|(index, key)| (index, key.clone())).collect();
        if keys.is_empty() {
            return validation;
        }
        let view = self.inner.forward.view();
        let needs_check = |topic: &&TopicRecord| topic.has_misplaced_keys || is_first_lookup(&view.registry, topic);
        let Some(topic) = view.registry.topic_by_id(topic).filter(needs_check).cloned() else {
            return validation;
        };

        let sessions = self.clone();
        Validation::Pending(Box::pin(async move {
            let mut violations = validation.finish().await;
            if let Err(error) = sessions.record_key_lookups(&topic).await {
                violations.extend(keys.iter().map(|(index, _)| (*index, error.clone())));
                return violations;
            }
            for (index, key) in keys.into_iter().filter(|_| topic.has_misplaced_keys) {
                violations.extend(sessions.check_placement(&topic, key).await.err().map(|error| (index, error)));
            }
            violations
        }))
    }

    /// Keeps a topic from gaining partitions, or fails if it has gained some. The registry orders the two.
    async fn record_key_lookups(&self, topic: &TopicRecord) -> Result<(), Error> {
        let view = self.inner.forward.view();
        if is_first_lookup(&view.registry, topic) {
            view.registry.check_feature(topic, TopicFeature::KeyLookups)?;
            let mark = MarkTopic { topic: topic.id, has_key_lookups: true, ..MarkTopic::default() };
            Box::pin(self.propose(&self.registry().node_caller(), Command::MarkTopic(mark))).await?;
        }
        Ok(())
    }

    async fn check_placement(&self, topic: &TopicRecord, key: Bytes) -> Result<(), Error> {
        let partition = key_partition(topic, &key);
        let found = self.search_partitions(topic, KeyQuery { topic: topic.id, partition, key }).await?.partition;
        if found == partition {
            return Ok(());
        }
        let message = format!(
            "the key has a value in partition {found} of topic {}, but its partitioner selects {partition}, so the condition would \
             miss that value; delete it there, and give all producers the topic's partitioner",
            topic.name
        );
        Err(error(ErrorCode::FailedPrecondition, message))
    }

    /// Looks a key up in every partition.
    async fn search_partitions(&self, topic: &TopicRecord, query: KeyQuery) -> Result<GetKeyResponse, Error> {
        let mut found = GetKeyResponse { partition: query.partition, topic_id: topic.id, ..GetKeyResponse::default() };
        let mut end_offsets = BTreeMap::new();
        let timeout = self.inner.config.open_timeout;
        for first in (0..topic.partitions).step_by(LOOKUPS_MAX) {
            let partitions = (first..topic.partitions).take(LOOKUPS_MAX);
            let lookups = partitions
                .map(|partition| self.inner.forward.get_key(KeyQuery { partition, ..query.clone() }, timeout));
            for response in try_join_all(lookups).await? {
                end_offsets.insert(response.partition, response.end_offset);
                if response.latest.is_some() && found.latest.is_some() {
                    let message = format!(
                        "the key has a value in partitions {} and {} of topic {}, because its producers use different partitioners; \
                         delete it in one of them, and give all producers the topic's partitioner",
                        found.partition, response.partition, topic.name
                    );
                    return Err(error(ErrorCode::FailedPrecondition, message));
                }
                if response.latest.is_some() || (found.latest.is_none() && response.partition == query.partition) {
                    found = response;
                }
            }
        }
        Ok(GetKeyResponse { end_offsets, ..found })
    }
}

fn is_first_lookup(registry: &State, topic: &TopicRecord) -> bool {
    !topic.has_key_lookups && registry.compacts_like_kafka(topic) && check_keyed_topic(topic).is_ok()
}

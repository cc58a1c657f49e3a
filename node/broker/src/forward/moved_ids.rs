//! Deduplication across added partitions.
//!
//! IDs are compared within a partition, and adding partitions moves keys. For a while afterwards, a publisher's node therefore looks
//! for each ID in the partitions that the other counts select, and sends what it has found with the batch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::Instant;
use weft_batch::hashing::required_partition;
use weft_batch::{Batch, BatchError};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, PartitionId};
use weft_cluster_events::shard::EventId;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{AskTicket, FindIds, TopicRecord};
use weft_proto::v1::{DuplicateEvent, Error, ErrorCode, Event};

use super::Forwarder;

/// How long after partitions were added a producer may still send, or resend, events that it placed by the earlier count.
const STALE_PLACEMENT_MS: i64 = 600_000;
/// The number of requests that one batch has in flight at a time.
const REQUESTS_MAX: usize = 32;

/// The IDs of a batch that other partitions may have.
pub(super) struct MovedIds {
    topic: u32,
    by_partition: BTreeMap<u32, Vec<EventId>>,
}

impl MovedIds {
    /// Returns the IDs that need a lookup, or `None` if there are none.
    pub(super) fn of(
        topic: &TopicRecord,
        partition: PartitionId,
        batch: &Batch,
        ids: &[EventId],
        now: Millis,
    ) -> Result<Option<MovedIds>, BatchError> {
        let is_recent = now.0 < topic.grown_ms + i64::from(topic.dedup_window_ms) + STALE_PLACEMENT_MS;
        // A delayed event can wait for far longer than the window.
        let needs_lookup = |id: &&EventId| is_recent || id.replaces;
        if topic.earlier_partitions.is_empty() || !ids.iter().any(|id| needs_lookup(&id)) {
            return Ok(None);
        }

        let records: Vec<Bytes> = batch.records()?.map(|(_, record)| record).collect();
        let mut by_partition = BTreeMap::<u32, Vec<EventId>>::new();
        for id in ids.iter().filter(needs_lookup) {
            let event = Event::decode(records[id.index as usize].clone()).unwrap_or_default();
            let counts = topic.earlier_partitions.iter().chain([&topic.partitions]);
            let candidates: BTreeSet<u32> =
                counts.filter_map(|count| required_partition(&event, topic.partitioner(), *count, true)).collect();
            for other in candidates.into_iter().filter(|other| *other != partition.index) {
                by_partition.entry(other).or_default().push(*id);
            }
        }
        Ok((!by_partition.is_empty()).then_some(MovedIds { topic: topic.id, by_partition }))
    }

    /// Returns the events whose originals are in the other partitions, sorted by index. Cancels the delayed events there that the
    /// batch replaces. An error is `NOT_READY`, because the batch has not been sent.
    pub(super) fn resolve(
        self,
        forward: Forwarder,
        caller: Caller,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Vec<DuplicateEvent>, Error>> {
        Box::pin(async move {
            let lookups = stream::iter(self.by_partition)
                .map(|(partition, ids)| resolve_in(&forward, &caller, (self.topic, partition), ids, deadline));
            let mut duplicates = lookups.buffer_unordered(REQUESTS_MAX).try_concat().await.map_err(|error| {
                let message = format!("cannot look for duplicates in the topic's other partitions: {}", error.message);
                weft_api::error(ErrorCode::NotReady, message)
            })?;
            duplicates.sort_by_key(|duplicate| duplicate.index);
            duplicates.dedup_by_key(|duplicate| duplicate.index);
            Ok(duplicates)
        })
    }
}

async fn resolve_in(
    forward: &Forwarder,
    caller: &Caller,
    (topic, partition): (u32, u32),
    ids: Vec<EventId>,
    deadline: Instant,
) -> Result<Vec<DuplicateEvent>, Error> {
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let (replacing, others): (Vec<EventId>, Vec<EventId>) = ids.into_iter().partition(|id| id.replaces);
    for id in replacing {
        let id_key = Bytes::copy_from_slice(&id.key.to_le_bytes());
        let query = AskTicket { topic, partition, cancel: true, id_key, ..AskTicket::default() };
        match forward.ticket(caller, query, time_left()).await {
            Err(error) if error.code() != ErrorCode::NotFound => return Err(error),
            _ => {}
        }
    }
    if others.is_empty() {
        return Ok(Vec::new());
    }
    forward.find_ids(FindIds { topic, partition, ids: Some(EventId::to_proto(&others)) }, time_left()).await
}

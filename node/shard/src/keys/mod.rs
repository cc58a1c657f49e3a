//! Key lookups in compacted partitions, and the expiry of keys.

mod damage;
pub(super) mod expiry;
mod load;
mod stored;
pub(super) mod sweeper;
mod table;
mod undecided;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use weft_batch::{Batch, BatchError};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_cluster_events::key_index::{ExpiryCause, KeyDigest, StoredKey};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::KeyQuery;
use weft_proto::v1::{Error, ErrorCode, Event, GetKeyResponse, StoredEvent};

pub(super) use load::{KeyIndexes, LOAD_WAIT_MAX, still_loading};
pub(super) use stored::store_key_files;
pub(super) use undecided::held_back;

use super::replica::ShardReplica;
use super::{ShardManager, repair};
use table::RetainedEvents;

/// How long a lookup waits for its index before the forwarder has to retry.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The offsets of a partition in the applied state.
struct PartitionBounds {
    retained: RetainedEvents,
    /// The end of the events whose Kafka transactions, if any, are decided.
    end: Offset,
    /// The end of all events.
    unstable_end: Offset,
    /// Compaction may have removed tombstones below this offset.
    tombstones_below: Offset,
    /// No event is missing from this offset on.
    whole_from: Offset,
}

/// The state of a key after the events below `end`.
pub(super) struct KeyPosition {
    /// The offset of its value.
    pub(super) latest: Option<Offset>,
    /// The log time at which the value expires.
    expires: Option<Millis>,
    end: Offset,
    /// An open Kafka transaction has written a later event of the key.
    pub(super) is_undecided: bool,
}

impl ShardManager {
    /// Returns the latest event of a key as the shard leader. The result reflects all commits before the call.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, `NOT_READY` while the index loads, or `TOO_LARGE` if it exceeds `shards.key_index_bytes_max`. `CORRUPT` if
    /// the key's latest event may be damaged.
    pub async fn get_key(&self, query: KeyQuery) -> Result<GetKeyResponse, Error> {
        let partition = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let replica = self.replica_of(partition)?;
        replica.confirm().await?;
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, replica.live_event(partition, query.key)).await;
        let (latest, position) = lookup.map_err(|_| still_loading(partition))??;
        Ok(GetKeyResponse {
            latest,
            partition: query.partition,
            end_offset: position.end.0,
            topic_id: query.topic,
            expires_ms: position.expires.map_or(0, |at| at.0),
            expires_keys: true,
            ..GetKeyResponse::default()
        })
    }
}

impl ShardReplica {
    /// Returns the position of a key's value in the applied state. The value may have expired.
    pub(super) async fn latest_position(
        self: &Arc<Self>,
        partition: PartitionId,
        key: KeyDigest,
    ) -> Result<KeyPosition, Error> {
        let position = self.indexed(partition, key, &mut self.bounds(partition)?).await?;
        // Compaction may have removed a later tombstone before the index read it. It removes the value first.
        let tombstones_below = self.bounds(partition)?.tombstones_below;
        if position.latest.is_none_or(|offset| offset >= tombstones_below) {
            return Ok(position);
        }
        Ok(self.latest_event(partition, key).await?.1)
    }

    /// Like `latest_event`, but first deletes a value that has expired. Only a committed tombstone hides it, because the next leader's
    /// clock may be behind.
    async fn live_event(
        self: &Arc<Self>,
        partition: PartitionId,
        key: Bytes,
    ) -> Result<(Option<StoredEvent>, KeyPosition), Error> {
        loop {
            let (event, position) = self.latest_event(partition, KeyDigest::of(&key)).await?;
            let Some(offset) = self.expired_offset(&position) else { return Ok((event, position)) };
            if !self.state().shard.is_writable(partition) {
                return Ok((None, KeyPosition { latest: None, expires: None, ..position }));
            }
            let deleted =
                self.delete_keys(partition, vec![StoredKey { key: key.clone(), offset }], ExpiryCause::Ttl).await;
            deleted.map_err(|cause| match cause.code() {
                ErrorCode::OutcomeUnknown => error(ErrorCode::NotReady, cause.message),
                _ => cause,
            })?;
        }
    }

    /// Returns a key's value and its position.
    async fn latest_event(
        self: &Arc<Self>,
        partition: PartitionId,
        key: KeyDigest,
    ) -> Result<(Option<StoredEvent>, KeyPosition), Error> {
        loop {
            let position = self.indexed(partition, key, &mut self.bounds(partition)?).await?;
            let Some(offset) = position.latest else { return Ok((None, position)) };
            let event = self.read_event(partition, offset).await.map_err(|error| unreadable(partition, &error))?;
            if event.is_some() {
                return Ok((Some(StoredEvent { partition: partition.index, offset: offset.0, event }), position));
            }
            let whole_from = self.bounds(partition)?.whole_from;
            if offset >= whole_from {
                return Err(rejections::corrupt(format!("event {offset} of partition {partition} is missing")));
            }
            // If the index covers all deletions, no later value caused this one. Otherwise it has to catch up first.
            if whole_from <= position.end {
                return Ok((None, KeyPosition { latest: None, expires: None, ..position }));
            }
        }
    }

    /// Reads one event. Returns `None` if retention or compaction has deleted it.
    async fn read_event(&self, partition: PartitionId, offset: Offset) -> io::Result<Option<Event>> {
        let _permit = self.shared.keys.reads.acquire().await;
        let Some(batch) = self.read_stored(partition, offset, 1).await?.into_iter().next() else { return Ok(None) };
        let decode = move || {
            let damaged = |error: BatchError| io::Error::new(io::ErrorKind::InvalidData, error);
            let batch = Batch::parse(batch).map_err(damaged)?;
            let mut records = batch.records().map_err(damaged)?.zip(batch.header().base_offset..);
            let Some(((_, record), _)) = records.find(|(_, at)| *at == offset.0) else { return Ok(None) };
            // Decoding a slice copies the event, so that the response does not keep its whole batch in memory.
            Event::decode(&record[..]).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        };
        self.shared.host.run_blocking(decode).await
    }

    fn bounds(&self, id: PartitionId) -> Result<PartitionBounds, Error> {
        let state = self.state();
        let Some(partition) = state.shard.partition(id) else {
            return Err(match state.shard.dropped(id.topic) {
                true => error(ErrorCode::UnknownTopic, format!("topic {} was deleted", id.topic)),
                false => error(ErrorCode::NotReady, format!("the shard does not have partition {id} yet")),
            });
        };
        let compaction = partition.compaction();
        Ok(PartitionBounds {
            retained: RetainedEvents { start: partition.start(), compacted_below: compaction.rewritten },
            end: partition.stable_offset(),
            unstable_end: partition.visible_end(),
            tombstones_below: compaction.tombstones_below,
            whole_from: partition.contiguous_from().min(partition.visible_end()),
        })
    }
}

fn unreadable(partition: PartitionId, cause: &io::Error) -> Error {
    if repair::missing_range(cause).is_some() {
        return repair::unreadable(partition, cause);
    }
    let message = format!("cannot read partition {partition}: {cause}");
    match cause.kind() {
        io::ErrorKind::InvalidData => rejections::corrupt(message),
        _ => error(ErrorCode::NotReady, message),
    }
}

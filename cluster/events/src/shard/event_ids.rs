//! Reads the event IDs of a batch. The publisher's node does so once, and the log entry carries them, so that no replica has to
//! decompress or decode a batch to apply it.

use prost::Message;
use weft_batch::{Batch, BatchError, Compression, REPLACE};
use weft_proto::internal::v1::BatchIds;
use weft_proto::v1::Event;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// The ID of one event of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventId {
    /// The event's index in its batch.
    pub index: u32,
    /// See [`deduplication_key`].
    pub key: u128,
    /// See [`publisher_hash`]. 0 if the ID belongs to all publishers.
    pub publisher: u64,
    /// The event is delayed, and replaces the waiting events with its ID.
    pub replaces: bool,
}

/// The fields of `weft.v1.Event` that identify it.
#[derive(Clone, PartialEq, Message)]
struct EventName {
    #[prost(string, tag = "3")]
    id: String,
    #[prost(string, tag = "4")]
    source: String,
}

/// Returns the hash by which a shard knows an event's ID.
pub fn deduplication_key(source: &str, id: &str) -> u128 {
    // The length distinguishes ("a", "bc") from ("ab", "c").
    xxh3_128(&[&(source.len() as u64).to_le_bytes(), source.as_bytes(), id.as_bytes()].concat())
}

/// Returns the hash by which a shard tells the IDs of one identity from those of another.
pub fn publisher_hash(identity: &str) -> u64 {
    xxh3_64(identity.as_bytes())
}

impl EventId {
    /// Returns the key under which a shard remembers the ID. Its upper half is that of `key`.
    pub(super) fn seen_key(&self) -> u128 {
        self.key ^ u128::from(self.publisher)
    }

    /// Returns the IDs of a batch's events, in order.
    ///
    /// # Errors
    /// The batch is compressed and corrupt.
    pub fn read_all(batch: &Batch) -> Result<Vec<EventId>, BatchError> {
        // Before a batch is stored, the log time in its header is its delivery time.
        let is_delayed = batch.header().log_time_ms != 0;
        let plain = batch.plain()?;
        let mut name = EventName::default();
        let mut ids = Vec::new();
        for (index, record) in (0..).zip(plain.record_slices().expect("it was just decompressed")) {
            name.clear();
            if name.merge(record).is_err() || name.id.is_empty() {
                continue;
            }
            let replaces = is_delayed && Event::decode(record).is_ok_and(|event| event.headers.contains_key(REPLACE));
            ids.push(EventId { index, key: deduplication_key(&name.source, &name.id), publisher: 0, replaces });
        }
        Ok(ids)
    }

    /// Returns the ID that an entry from below feature level 7 deduplicates: that of a single uncompressed event.
    pub(super) fn read_single(batch: &Batch) -> Vec<EventId> {
        if batch.count() == 1 && batch.header().compression == Compression::None && batch.decode(0).is_ok() {
            EventId::read_all(batch).unwrap_or_default()
        } else {
            Vec::new()
        }
    }

    /// Encodes the IDs of one publisher, which are in the order of their events.
    pub fn to_proto(ids: &[EventId]) -> BatchIds {
        BatchIds {
            indexes: ids.iter().map(|id| id.index).collect(),
            keys: ids.iter().flat_map(|id| id.key.to_le_bytes()).collect(),
            replacing: ids.iter().filter(|id| id.replaces).map(|id| id.index).collect(),
            elsewhere: Vec::new(),
            publisher: ids.first().map_or(0, |id| id.publisher),
        }
    }

    /// Decodes the IDs of a batch of `count` events. Returns `None` if they do not fit it.
    pub fn from_proto(ids: &BatchIds, count: u32) -> Option<Vec<EventId>> {
        let (keys, rest) = ids.keys.as_chunks();
        let is_valid = keys.len() == ids.indexes.len()
            && rest.is_empty()
            && ids.indexes.iter().chain([&count]).is_sorted_by(|one, next| one < next);
        let decode = |(&index, key): (&u32, &[u8; 16])| EventId {
            index,
            key: u128::from_le_bytes(*key),
            publisher: ids.publisher,
            replaces: ids.replacing.binary_search(&index).is_ok(),
        };
        is_valid.then(|| ids.indexes.iter().zip(keys).map(decode).collect())
    }
}

//! The indexer writes index files and key files after each checkpoint, builds missing ones at a limited rate, and bounds the memory of
//! loaded indexes.

use std::cmp::Reverse;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{PartitionId, TopicId};

use super::segment::Segment;
use super::segments::ShardFiles;
use super::{Inner, Storage};

/// The memory for loaded indexes, which is enough for at least 20 GiB of segments. Loads can add a quarter before they start a round.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// A round starts no further read after this many bytes.
const ROUND_BYTES: u64 = 32 << 20;
/// The limit on the rate of reads.
const BYTES_PER_SECOND: f64 = (128 << 20) as f64;
/// Opening a file counts as reading this many bytes.
const OPEN_COST_BYTES: u64 = 16 << 10;
/// A segment up to this size is read as quickly as an index file.
pub(super) const UNINDEXED_SEALED_BYTES_MAX: u64 = 4 << 10;
/// The files of a partition's last segment are updated once they lack this many bytes, and 1/256 of the segment.
const UNINDEXED_TAIL_BYTES_MIN: u64 = 32 << 10;

/// The state that segments share with the indexer.
#[derive(Default)]
pub(super) struct Indexing {
    due: Notify,
    /// Held during a round.
    round: Mutex<()>,
    /// Whether the feature level allows index files.
    is_enabled: AtomicBool,
    is_keyed: OnceLock<Box<dyn Fn(TopicId) -> bool + Send + Sync>>,
    /// The memory that loads have taken since the last round.
    loaded_bytes: AtomicUsize,
}

impl Indexing {
    pub(super) fn request_round(&self) {
        self.due.notify_one();
    }

    /// Accounts for a part of an index that was loaded into memory.
    pub(super) fn loaded(&self, bytes: usize) {
        if self.loaded_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MEMORY_BYTES_MAX / 4 {
            self.request_round();
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    pub(super) fn stores_keys(&self, partition: PartitionId) -> bool {
        self.is_enabled() && self.is_keyed.get().is_some_and(|is_keyed| is_keyed(partition.topic))
    }
}

impl Storage {
    /// Selects the topics whose segments get key files for `Segments::read_keys`. Only the first call has an effect.
    pub fn store_keys_of(&self, is_keyed: Box<dyn Fn(TopicId) -> bool + Send + Sync>) {
        let indexing = &self.inner.files.indexing;
        indexing.is_keyed.get_or_init(|| is_keyed);
        indexing.request_round();
    }
}

/// Runs for as long as the node does.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut level = inner.required_level.subscribe();
    loop {
        let read_bytes = round(&inner).await;
        if read_bytes > 0 {
            tokio::time::sleep(Duration::from_secs_f64(read_bytes as f64 / BYTES_PER_SECOND)).await;
        }
        if read_bytes < ROUND_BYTES {
            tokio::select! {
                biased;
                () = inner.files.indexing.due.notified() => {}
                _ = level.changed() => {}
            }
        }
    }
}

/// Updates the files of all segments as far as `ROUND_BYTES` allows. Returns the cost of the successful work, in bytes read.
pub(super) async fn round(inner: &Arc<Inner>) -> u64 {
    let is_enabled = *inner.required_level.borrow() >= Feature::StoredIndexes.level();
    inner.files.indexing.is_enabled.store(is_enabled, Ordering::Relaxed);
    let shared = Arc::clone(inner);
    let work = move || {
        let _one = shared.files.indexing.round.lock();
        let read_bytes = if is_enabled { update_all(&shared) } else { 0 };
        limit_memory(&shared, MEMORY_BYTES_MAX);
        read_bytes
    };
    inner.host.run_blocking(work).await
}

fn update_all(inner: &Inner) -> u64 {
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let mut round = IndexRound::default();
    let mut unindexed = 0;
    let mut failure = None;
    for group in groups {
        for (segment, is_sealed) in segments_of(&group.files) {
            let Some(segment) = segment.upgrade().filter(|it| !it.is_damaged() && group.is_usable()) else { continue };
            let outcome = round.update(&group.files, &segment, is_sealed);
            unindexed += i64::from(!matches!(outcome, Ok(true)));
            failure = failure.or(outcome.err());
        }
    }

    if let Some(error) = failure {
        tracing::warn!(%error, unindexed, "cannot store the index of a segment; retrying after the next checkpoint");
    }
    inner.metrics.unindexed_segments.set(unindexed);
    round.read_bytes
}

/// Returns each segment and whether it is sealed. The references are weak, so that they delay no deletion.
fn segments_of(shard: &ShardFiles) -> Vec<(Weak<Segment>, bool)> {
    let live = shard.live();
    let next_partitions = live.iter().skip(1).map(|next| Some(next.partition)).chain([None]);
    live.iter().zip(next_partitions).map(|(it, next)| (Arc::downgrade(it), next == Some(it.partition))).collect()
}

#[derive(Default)]
struct IndexRound {
    read_bytes: u64,
}

impl IndexRound {
    fn may_read(&self) -> bool {
        self.read_bytes < ROUND_BYTES
    }

    /// Returns whether the segment's files are up to date afterwards.
    fn update(&mut self, shard: &ShardFiles, segment: &Arc<Segment>, is_sealed: bool) -> io::Result<bool> {
        let files = &*shard.files;
        let durable = segment.durable();
        let lag_max = if is_sealed { 0 } else { UNINDEXED_TAIL_BYTES_MIN.max(durable.bytes / 256) };
        if durable.bytes <= lag_max.max(UNINDEXED_SEALED_BYTES_MAX) {
            return Ok(true);
        }

        let is_examined = segment.index_file.lock().covered.is_some();
        if !is_examined && !self.may_read() {
            return Ok(false);
        }
        let indexed = segment.indexed_bytes(files)?;
        self.read_bytes += if is_examined { 0 } else { OPEN_COST_BYTES };
        if indexed + lag_max < durable.bytes {
            // New batches are indexed in memory, so storing them does not wait for a backlog of reads.
            let unread = segment.index().unloaded.bytes.saturating_sub(indexed);
            if unread > 0 && !self.may_read() || !files.space.has_space_for(0) {
                return Ok(false);
            }
            segment.with_index(files, segment.base, |_| ()).map_err(|error| shard.read_failed(segment, error))?;
            self.read_bytes += unread;
            segment.store_index(files, durable)?;
        }

        if !files.indexing.stores_keys(segment.partition) || segment.keyed_bytes(files)? + lag_max >= durable.bytes {
            return Ok(true);
        }
        while segment.keyed_bytes(files)? < durable.bytes {
            if !self.may_read() || !files.space.has_space_for(0) {
                return Ok(false);
            }
            self.read_bytes += segment.extend_keys(shard, durable)?;
        }
        Ok(true)
    }
}

/// Unloads the least recently used indexes until the others fit in `bytes_max`.
pub(super) fn limit_memory(inner: &Inner, bytes_max: usize) {
    inner.files.indexing.loaded_bytes.store(0, Ordering::Relaxed);
    let groups: Vec<_> = inner.groups.lock().values().cloned().collect();
    let mut loaded = Vec::new();
    for segment in groups.iter().flat_map(|group| group.files.live()) {
        let bytes = segment.index_memory_bytes();
        let mut index = segment.index();
        index.idle_rounds = index.idle_rounds.saturating_add(1);
        loaded.push((index.idle_rounds, bytes, Arc::downgrade(&segment)));
    }

    let mut total: usize = loaded.iter().map(|(_, bytes, _)| bytes).sum();
    loaded.sort_by_key(|(idle_rounds, ..)| Reverse(*idle_rounds));
    for (_, bytes, segment) in loaded {
        if total <= bytes_max {
            break;
        }
        if let Some(segment) = segment.upgrade() {
            segment.unload_index();
            total = total - bytes + segment.index_memory_bytes();
        }
    }
    inner.metrics.index_memory_bytes.set(total as i64);
}

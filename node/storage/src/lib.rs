//! A node's storage: the journal (write-ahead log) that all Raft groups share, the segments that hold events, and the
//! checkpoints that allow journal files to be reused. This crate does not interpret Raft messages or replica state.
//!
//! [`Storage`] owns the data directory. It hands out a [`GroupLog`] per Raft group and [`Segments`] per shard. One task
//! writes the journal and one takes checkpoints. Others monitor free space, preallocate journal files, and index and scrub
//! segments. All disk calls run in `Host::run_blocking`.
//!
//! # Protocol
//!
//! 1. **Write.** A change to a log takes effect in memory and is queued under the log's lock, so the journal has the
//!    same order as the log. The journal task writes the queued records of all groups as one frame, syncs it, and only
//!    then calls their [`WriteCallback`]s. Each frame has a log sequence number (LSN) and the previous frame's CRC.
//!    The bodies of large batches are first synced to body files, and the frame only refers to them. The first frame of a
//!    journal file is also recorded in HEAD.
//! 2. **Apply.** Applied batches are appended to segments without a sync. Until a checkpoint covers them, the journal
//!    holds their only durable copy. A segment refers to a body in a body file instead of copying it.
//! 3. **Checkpoint.** The checkpoint task notes the next LSN, freezes each replica's state together with its segment
//!    lengths, and waits until all queued records are durable. It then syncs the segments and writes the state files,
//!    MANIFEST and CURRENT, in that order. The manifest records the floor: the first frame that recovery needs. Only
//!    then are journal files below the floor reused and the replicas allowed to purge their logs.
//! 4. **Recover.** Recovery reads the newest readable manifest up to CURRENT, replays frames from its floor, and
//!    truncates segments to their checkpointed lengths. Raft then applies the later entries again. A torn frame at the
//!    end was never acknowledged and is dropped. A corrupt or missing frame fences the groups in it, or all groups if
//!    its contents are unknown. So does a newest file that is missing or shorter than HEAD records.
//! 5. **Install a snapshot.** [`Staging`] writes and syncs the files under new names. One journal record then switches
//!    to them atomically.
//! 6. **Repair.** A segment that cannot be read back is marked as a [`DamagedSegment`], and fences nothing. The caller
//!    fills a [`SegmentReplacement`] from its intact batches and those of other replicas.
//!
//! # Invariants
//!
//! - A log is never purged past its last durable checkpoint.
//! - A segment or state file is deleted only when neither of the last two manifests refers to it. A body file is
//!   deleted after its segment, once the removal of all log entries that refer to it is durable.
//! - Data read from disk is returned as entries or batches only if its CRC matches. A fenced group accepts no log reads
//!   or writes.
//! - A failed sync of the journal or a checkpoint aborts the process, because the contents of the disk are then
//!   unknown. A write that fails for lack of space or file descriptors ([`is_full`]) can be retried.

mod audit;
mod body_files;
mod checkpoint;
mod compaction;
mod config;
mod damage;
mod dump;
mod envelope;
mod files;
mod frame;
mod group;
mod header_scan;
mod identity;
mod index_file;
mod index_sections;
mod indexer;
mod inner;
mod intact;
mod journal;
mod journal_head;
mod key_batch;
mod key_file;
mod key_runs;
mod level;
mod meta;
mod metrics;
mod observed_access;
mod open;
mod probe;
mod read_buffer;
mod recovery;
mod replacement;
mod retired;
mod rewrite;
mod salvage;
mod scan;
mod scrub;
mod scrub_progress;
mod segment;
mod segment_index;
mod segment_layout;
mod segments;
mod slots;
mod space;
mod split_entry;
mod staging;
mod starts;
mod state_parts;
#[cfg(test)]
mod tests;
mod time_search;
mod write_once;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use weft_cluster_base::ids::{LogPosition, NodeId, Offset, PartitionId, RaftGroup, Start};
use weft_cluster_base::retention;

pub use compaction::CompactionPass;
pub use config::StorageConfig;
pub use damage::DamagedSegment;
pub use dump::{DumpReport, dump};
pub use identity::{Identity, RECOVERING};
pub use intact::StoredRange;
pub use metrics::Metrics;
pub use replacement::SegmentReplacement;
pub use rewrite::{RetainFilter, Rewrite};
pub use space::{FULL_PAUSE, describe_shortage, is_full};
pub use staging::Staging;

use group::StoredReplica;
use inner::Inner;
pub use segments::Extents;
use segments::{FlushScope, ShardFiles};
use weft_host::{Host, Tasks};

/// Reports that a write is durable, or that it never will be. Called at most once: by the journal task, or on the
/// caller's thread if the write is rejected.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A log entry: `payload` is opaque here (an encoded `internal.v1.EntryPayload`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Term and index.
    pub at: LogPosition,
    pub payload: Bytes,
}

/// A Raft vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredVote {
    /// The term.
    pub term: u64,
    /// The replica id voted for, if any.
    pub voted_for: Option<u64>,
    /// Whether that replica is known to lead the term.
    pub committed: bool,
}

/// A group's log bounds, vote and commit position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last purged position.
    pub purged: Option<LogPosition>,
    /// The last entry, or `purged`.
    pub last: Option<LogPosition>,
    /// The last vote saved.
    pub vote: Option<StoredVote>,
    /// The last commit position that was saved. It may lag behind the real one.
    pub committed: Option<LogPosition>,
}

/// A Raft group found on disk at startup.
#[derive(Clone, Debug)]
pub struct RecoveredGroup {
    pub group: RaftGroup,
    /// The replica id this data belongs to.
    pub replica: u64,
    /// The state of its last checkpoint (an encoded `ShardState` or `RegistryState`), if there was one, and
    /// the position it reflects. Entries after it are in the log and are applied again by Raft.
    pub checkpoint: Option<(LogPosition, Bytes)>,
    /// Why the group is fenced, if its data failed an integrity check. A fenced replica must not vote, acknowledge or
    /// serve.
    pub fenced: Option<String>,
}

/// A replica's state at one log position, captured for a checkpoint.
pub struct FrozenReplica {
    /// The last applied position.
    pub at: LogPosition,
    /// The encoded state at that position.
    pub state: Bytes,
    /// The segment lengths at that position. See `Segments::extents`.
    pub extents: Extents,
}

/// A replica that takes part in checkpoints.
pub trait Checkpointed: Send + Sync + 'static {
    /// Captures the replica's current state. Returns `None` if nothing was applied since the last checkpoint, unless
    /// `force` is set, which means that segment files were replaced or that the state file is damaged.
    fn freeze(&self, force: bool) -> Option<FrozenReplica>;
    /// Reports that a checkpoint covering `at` is durable, so the log may be purged up to `at`.
    fn checkpointed(&self, at: LogPosition);
    /// Whether this node serves reads of the replica's events. If not, the checkpoint that syncs the events evicts them
    /// from the page cache. That leaves more cache for events that are read, and lets later writes use pages that are
    /// already free.
    fn is_read(&self) -> bool {
        true
    }
    /// Returns the bodies of the batches that applying the log entry `entry` is likely to store, as slices of `entry` in
    /// ascending order. Large ones are then written only once.
    ///
    /// A stored batch is matched with these bodies by its log index, partition, size and CRC. If the entry can store a
    /// batch from another source, the result must be empty.
    fn batch_bodies(&self, _entry: &Bytes) -> Vec<(PartitionId, Bytes)> {
        Vec::new()
    }
}

/// The storage of this node. Cheap to clone.
#[derive(Clone)]
pub struct Storage {
    inner: Arc<Inner>,
}

impl Storage {
    /// Locks, opens or creates a data directory, recovers it, and starts the storage's tasks.
    ///
    /// # Errors
    /// Fails if another process holds the directory, if its format is unknown, if it mixes files of two nodes, or on a
    /// disk error. The message names the file and the remedy.
    pub async fn open(
        host: Arc<dyn Host>,
        dir: PathBuf,
        config: StorageConfig,
        tasks: &Tasks,
    ) -> io::Result<(Storage, Vec<RecoveredGroup>)> {
        let (inner, recovered) = Inner::open(host, dir, config, tasks).await?;
        Ok((Storage { inner }, recovered))
    }

    /// The identity of this data directory.
    pub fn identity(&self) -> Identity {
        self.inner.identity.lock().clone()
    }

    /// The latest recorded start of each peer.
    pub async fn starts(&self) -> BTreeMap<NodeId, Start> {
        self.inner.starts().await
    }

    /// Records the starts of peers. A write failure is only logged, because the caller still has them in memory.
    pub async fn save_starts(&self, starts: BTreeMap<NodeId, Start>) {
        self.inner.save_starts(starts).await;
    }

    /// Records that other nodes can learn of this start. A failure is logged, because a node with a full disk must still connect.
    pub async fn announce_start(&self) {
        if let Err(error) = self.inner.change_identity(|identity| identity.lineage.announce()).await {
            tracing::warn!(%error, "cannot record this start in the data directory");
        }
    }

    /// Records permanently that the cluster rejected this directory as an old copy. A failure is logged.
    pub async fn reject(&self, reason: String) {
        if let Err(error) = self.inner.change_identity(|identity| identity.lineage.reject(reason)).await {
            tracing::error!(%error, "cannot mark the data directory as an old copy");
        }
    }

    /// Writes the cluster id into FORMAT, once.
    ///
    /// # Errors
    /// `AlreadyExists` if the directory belongs to another cluster, or a disk error.
    pub async fn join_cluster(&self, cluster: u64) -> io::Result<()> {
        self.inner.join_cluster(cluster).await
    }

    /// Removes the cluster ID from FORMAT after the cluster has rejected this node's join, so that the directory counts as empty again.
    /// Does nothing if the directory has a replica.
    ///
    /// # Errors
    /// A disk error.
    pub async fn abandon_join(&self) -> io::Result<()> {
        if !self.inner.groups.lock().is_empty() {
            return Ok(());
        }
        self.inner.change_identity(|identity| (identity.cluster, identity.level) = (None, 0)).await
    }

    /// Reports that the cluster runs at this feature level. The directory records it before the next journal write, and binaries that
    /// do not support it can then no longer open the directory. Levels below 4 are not recorded.
    pub fn require_level(&self, level: u32) {
        level::require(&self.inner, level);
    }

    /// Replaces the cluster ID in FORMAT. Used by recovery from quorum loss, which continues under a new cluster ID.
    ///
    /// # Errors
    /// A disk error.
    pub async fn move_to_cluster(&self, cluster: u64) -> io::Result<()> {
        self.inner.move_to_cluster(cluster).await
    }

    /// Creates a group with the given replica ID, durably. If that replica already exists, returns its log.
    ///
    /// # Errors
    /// `AlreadyExists` if the group exists with another replica ID or is fenced. Delete it first.
    pub async fn create_group(&self, group: RaftGroup, replica: u64) -> io::Result<GroupLog> {
        let group = self.inner.create_group(group, replica).await?;
        Ok(GroupLog { inner: Arc::clone(&self.inner), group })
    }

    /// The log of a group that exists.
    pub fn log(&self, group: RaftGroup) -> Option<GroupLog> {
        let group = self.inner.group(group)?;
        Some(GroupLog { inner: Arc::clone(&self.inner), group })
    }

    /// Deletes a group with its log and segments. Does nothing if the group does not exist.
    pub async fn delete_group(&self, group: RaftGroup) -> io::Result<()> {
        if let Some(dir) = self.inner.remove_group(group).await? {
            self.inner.discard_dir(dir);
        }
        Ok(())
    }

    /// The segments of a shard's replica. If the group does not exist, reads and writes fail with `NotFound`.
    pub fn segments(&self, group: RaftGroup) -> Segments {
        Segments { inner: Arc::clone(&self.inner), group: self.inner.group(group) }
    }

    /// Includes a replica in all checkpoints until its group is deleted.
    pub fn register(&self, group: RaftGroup, replica: Arc<dyn Checkpointed>) {
        self.inner.registered.lock().insert(group.0, replica);
    }

    /// Whether this directory has ever lost journal frames whose contents are unknown. A group that is absent may have
    /// been created, and may have voted, in such a frame, so it must not be recreated with a replica ID that it may
    /// have had.
    pub fn has_lost_frames(&self) -> bool {
        self.inner.has_lost_frames
    }

    /// Marks a group as corrupt, permanently. All further reads and writes of its log fail.
    pub fn fence(&self, group: RaftGroup, reason: &str) {
        if let Some(group) = self.inner.group(group) {
            group.fence(&mut group.log.lock(), &self.inner, meta::FenceCause::Log, reason.to_owned());
        }
    }

    /// Takes a checkpoint now and waits until it is durable.
    pub async fn checkpoint(&self) -> io::Result<()> {
        self.inner.checkpoint().await
    }

    /// Whether free space is below the watermark. Publishes are then rejected, but all other writes continue.
    pub fn full(&self) -> bool {
        self.inner.space.full()
    }

    /// Watches the value of `full` as of the last free space check, which runs every second.
    pub fn full_watch(&self) -> watch::Receiver<bool> {
        self.inner.space.watch()
    }

    /// Whether free space is below the reserve and no journal file is free. Callers should then skip optional writes.
    pub fn is_critically_full(&self) -> bool {
        self.inner.space.is_below_reserve() && self.inner.journal.slots.count().1 == 0
    }

    /// Returns whether a lagging replica may append `bytes` now. If not, a checkpoint starts, after which it can retry.
    ///
    /// A backlog can arrive faster than checkpoints recycle journal files. A journal that fills the disk cannot shrink, because
    /// checkpoints write to it too.
    pub fn admit_catch_up(&self, bytes: u64) -> bool {
        self.inner.admit_catch_up(bytes)
    }

    /// The free bytes above `storage.free_bytes_min`. Bytes that replicas have received since the last check are deducted, because
    /// the planner adds the replicas' current sizes to this.
    pub fn spare_bytes(&self) -> u64 {
        self.inner.space.spare()
    }

    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    /// Takes a final checkpoint, seals the journal and releases the directory lock. Call this before stopping the
    /// tasks, because they do the writing.
    pub async fn close(&self) {
        self.inner.close().await;
    }

    /// Deletes all of the node's files, so that the next process to use the directory starts as a new node. Call this
    /// after `close`, once the tasks have ended.
    ///
    /// # Errors
    /// A disk error. The directory then keeps this node's identity.
    pub async fn erase(&self) -> io::Result<()> {
        self.inner.erase().await
    }
}

/// The log of one Raft group. Cheap to clone. Writes of all kinds become durable in call order.
#[derive(Clone)]
pub struct GroupLog {
    inner: Arc<Inner>,
    group: Arc<StoredReplica>,
}

impl GroupLog {
    /// The log's bounds, vote and commit position.
    pub fn state(&self) -> LogState {
        self.group.log.lock().state()
    }

    /// The term of the entry at `index`, if it is in the log or is the last purged entry.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.group.log.lock().term_at(index)
    }

    /// Counts entries backwards from index `last`, inclusive, while their payloads total at most `bytes_max`.
    pub fn count_within(&self, last: u64, bytes_max: u64) -> u64 {
        self.group.log.lock().count_within(last, bytes_max)
    }

    /// Watches the index of the last checkpointed entry that was found to be damaged. The log must be purged up to there.
    pub fn unreadable(&self) -> watch::Receiver<Option<u64>> {
        self.group.unreadable.subscribe()
    }

    /// Whether the log still has such an entry at or after `index`.
    pub fn is_unreadable_from(&self, index: u64) -> bool {
        let unreadable = *self.group.unreadable.borrow();
        unreadable.is_some_and(|last| last >= index.max(self.group.log.lock().first()))
    }

    /// The replica id given at creation.
    pub fn replica(&self) -> u64 {
        self.group.replica
    }

    /// Appends entries, which are readable on return and durable when `done` is called. If their indexes do not follow
    /// the last entry without a gap, all are rejected through `done`. A payload must not exceed 1 GiB.
    pub fn append(&self, entries: Vec<LogEntry>, done: WriteCallback) {
        self.group.append(&self.inner, entries, done);
    }

    /// Saves a vote; binding once `done` is called.
    pub fn save_vote(&self, vote: StoredVote, done: WriteCallback) {
        self.group.save_vote(&self.inner, vote, done);
    }

    /// Records the commit position. It is written with the next frame and never causes a write of its own.
    pub fn save_committed(&self, at: LogPosition) {
        self.group.save_committed(&self.inner, at);
    }

    /// Hints that entries up to and including index `last` are unlikely to be read again. Durable ones are dropped from
    /// memory, so that new entries can reuse it while it is still in the CPU cache.
    pub fn release(&self, last: u64) {
        self.group.log.lock().release(last);
    }

    /// Removes all entries after `last` (all, if `None`).
    pub fn truncate_after(&self, last: Option<LogPosition>, done: WriteCallback) {
        self.group.truncate_after(&self.inner, last, done);
    }

    /// Purges entries up to and including `at`, but never past the last checkpoint.
    pub fn purge(&self, at: LogPosition, done: WriteCallback) {
        self.group.purge(&self.inner, at, done);
    }

    /// Reads the existing entries of `range` in order, up to `bytes_max` but at least one. The result may be shorter
    /// than the limit allows: cached entries are returned without waiting for later ones on disk.
    ///
    /// An entry read from disk is verified against its CRC. A mismatch returns `InvalidData` and fences the group,
    /// unless [`GroupLog::unreadable`] reports it.
    pub async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        if let Some(entries) = self.group.read_cached(&range, bytes_max)? {
            return Ok(entries);
        }
        let group = Arc::clone(&self.group);
        let inner = Arc::clone(&self.inner);
        self.inner.run_limited(move || group.read(&inner, range, bytes_max)).await
    }
}

/// The segments of one shard's replica: per partition, an append-only series of files of batches. Cheap to clone.
#[derive(Clone)]
pub struct Segments {
    inner: Arc<Inner>,
    group: Option<Arc<StoredReplica>>,
}

/// A segment file in a snapshot's manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    pub partition: PartitionId,
    /// The segment's base offset. Together with the partition, it identifies the file.
    pub base: Offset,
    /// The length of the prefix of the file that belongs to the snapshot.
    pub bytes: u64,
    /// CRC-32C of those bytes.
    pub crc: u32,
}

impl Segments {
    fn files(&self) -> io::Result<&Arc<ShardFiles>> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the group does not exist on this node");
        self.group.as_ref().map(|group| &group.files).ok_or_else(missing)
    }

    /// Does blocking work on the files.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ShardFiles) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = Arc::clone(self.files()?);
        self.inner.run_limited(move || work(&files)).await
    }

    /// Appends a stamped batch, given as `header` and `body`, to a partition's write buffer. Readers see it
    /// immediately. `flush` writes it and the next checkpoint makes it durable. Until then the journal holds the
    /// durable copy.
    ///
    /// # Errors
    /// `InvalidData` if header, body and `base` do not match, or if `base` is not the partition's end.
    pub fn append(&self, partition: PartitionId, base: Offset, header: Bytes, body: Bytes) -> io::Result<()> {
        self.store(partition, base, (header, body), false, segments::Gaps::Rejected)
    }

    /// Like `append`, but starts a new segment even if the last one is not full.
    ///
    /// # Errors
    /// See `append`.
    pub fn append_to_new_segment(
        &self,
        partition: PartitionId,
        base: Offset,
        header: Bytes,
        body: Bytes,
    ) -> io::Result<()> {
        self.store(partition, base, (header, body), true, segments::Gaps::Rejected)
    }

    /// Whether at least 128 KiB are buffered. Smaller amounts are written by the next checkpoint at the latest.
    pub fn needs_flush(&self) -> bool {
        self.files().is_ok_and(|files| files.needs_flush())
    }

    /// Writes the buffered batches, with one write per file.
    ///
    /// # Errors
    /// A disk error. If [`is_full`] is true for it, nothing is lost and the next call retries.
    pub async fn flush(&self) -> io::Result<()> {
        self.run(|files| weft_host::Stage::Segments.run(|| files.flush(FlushScope::All))).await
    }

    /// Like `flush`, but a large batch whose log entry is still being written stays buffered, with those after it, so
    /// that its body is not written a second time.
    ///
    /// # Errors
    /// See `flush`.
    pub async fn flush_ready(&self) -> io::Result<()> {
        self.run(|files| weft_host::Stage::Segments.run(|| files.flush(FlushScope::Ready))).await
    }

    /// Reads batches in order, starting with the one that contains `from`, up to `bytes_max` but at least one. The
    /// result is empty at the end of the partition. Buffered batches are read from memory.
    ///
    /// A batch whose CRC does not match is never returned: the read fails with `InvalidData` and the segment is
    /// marked as damaged. So is a segment whose file cannot be read.
    pub async fn read(&self, partition: PartitionId, from: Offset, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        let waiting = self.files()?.read_pending(partition, from, bytes_max)?;
        if !waiting.is_empty() {
            return Ok(waiting);
        }
        self.run(move |files| files.read(partition, from, bytes_max)).await
    }

    /// Stored bytes of all partitions.
    pub fn total_bytes(&self) -> u64 {
        self.files().map_or(0, |files| files.total_bytes())
    }

    /// Stored bytes of a partition.
    pub fn bytes(&self, partition: PartitionId) -> u64 {
        self.files().map_or(0, |files| files.bytes(partition))
    }

    /// Lists a partition's segments in order, for retention. `newest` is not filled in.
    pub fn list(&self, partition: PartitionId) -> Vec<retention::Segment> {
        self.files().map(|files| files.list(partition)).unwrap_or_default()
    }

    /// Drops a partition's segments that end at or before `start`. Their files are deleted once no checkpoint, snapshot
    /// or reader needs them.
    pub fn trim(&self, partition: PartitionId, start: Offset) -> io::Result<()> {
        self.files()?.trim(partition, start);
        Ok(())
    }

    /// Removes a partition's files (unlinked once no checkpoint or pin needs them).
    pub fn drop_partition(&self, partition: PartitionId) -> io::Result<()> {
        self.files()?.drop_partition(partition);
        Ok(())
    }

    /// The current length of each segment, including buffered batches. Capture it atomically with the replica's state.
    pub fn extents(&self) -> Extents {
        self.files().map(|files| files.extents()).unwrap_or_default()
    }

    /// Writes any buffered part of `extents` and lists their files, which are pinned until the returned guard is
    /// dropped.
    ///
    /// # Errors
    /// See `flush`.
    pub async fn manifest(&self, extents: Extents) -> io::Result<(Vec<SegmentInfo>, Box<dyn Send + Sync>)> {
        self.run(move |files| {
            files.write(&extents)?;
            Ok((extents.infos(), Box::new(extents) as Box<dyn Send + Sync>))
        })
        .await
    }

    /// Reads part of a file from `manifest`, for a peer that installs a snapshot. The read stops at `file.bytes`.
    pub async fn read_file(&self, file: &SegmentInfo, at: u64, bytes: usize) -> io::Result<Bytes> {
        let file = file.clone();
        self.run(move |files| files.read_file(&file, at, bytes)).await
    }

    /// Like `read_file`, for a file that is read in order from its start. `crc` covers the parts read so far, and starts at 0.
    ///
    /// # Errors
    /// `InvalidData` instead of the last part if the file does not match `file.crc`. If it is damaged, it is marked for repair.
    pub async fn read_file_verified(
        &self,
        file: &SegmentInfo,
        at: u64,
        bytes: usize,
        crc: &mut u32,
    ) -> io::Result<Bytes> {
        let part = self.read_file(file, at, bytes).await?;
        *crc = crc32c::crc32c_append(*crc, &part);
        if at + part.len() as u64 == file.bytes && *crc != file.crc {
            let file = file.clone();
            self.run(move |files| files.verify_file(&file)).await?;
            return Err(envelope::invalid("this replica's segment differs from the requested one".to_owned()));
        }
        Ok(part)
    }
}

//! One group's log in memory: where each entry is, and the payloads that fit the cache.

use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use weft_cluster_base::ids::{LogPosition, PartitionId, RaftGroup};

use bytes::Bytes;
use tokio::sync::watch;
use weft_batch::Header;

use super::envelope::invalid;
use super::frame::{JournalPosition, Kind, Record, SOME, VOTE_COMMITTED, VOTED_FOR};
use super::journal::Item;
use super::meta::{FenceCause, MetaRef};
use super::recovery::LoadedEntry;
use super::segments::ShardFiles;
use super::split_entry::{EntryBodies, LargeBody};
use super::staging::ReceivedFiles;
use super::{Inner, LogEntry, LogState, StoredVote, WriteCallback, write_once};

/// The memory overhead of a cached entry, in addition to its payload.
const ENTRY_BYTES: usize = 96;

/// This node's replica of one Raft group.
pub(super) struct StoredReplica {
    pub(super) id: RaftGroup,
    pub(super) replica: u64,
    pub(super) files: Arc<ShardFiles>,
    pub(super) log: Mutex<Log>,
    /// Whether the state file is damaged, so that the next checkpoint must write one even if nothing was applied.
    pub(super) is_state_lost: AtomicBool,
    /// See `GroupLog::unreadable`.
    pub(super) unreadable: watch::Sender<Option<u64>>,
    pub(super) received: Mutex<ReceivedFiles>,
}

/// The log of a group.
#[derive(Default)]
pub(super) struct Log {
    pub(super) purged: Option<LogPosition>,
    pub(super) vote: Option<StoredVote>,
    pub(super) committed: Option<LogPosition>,
    /// Consecutive entries. The first has index `purged` + 1.
    pub(super) entries: VecDeque<Entry>,
    /// The last durable checkpoint.
    pub(super) checkpoint: Option<MetaRef>,
    pub(super) fenced: Option<String>,
    pub(super) fence_cause: FenceCause,
    /// Whether the manifest omits the fence, so that the next start checks again.
    pub(super) is_fence_provisional: bool,
    /// The journal keeps a fenced group's frames from this LSN on.
    pub(super) reserved_from_lsn: Option<u64>,
    /// The entries after the checkpoint that a fenced group has in those frames, by index. Some may be missing or damaged.
    pub(super) remains: BTreeMap<u64, LoadedEntry>,
    pub(super) deleted: bool,
    /// Bytes of cached payloads with their overhead.
    cached: usize,
    /// No entry before this index has its payload in memory.
    cached_from: u64,
    serial_next: u64,
}

/// A log entry's metadata and, if cached, its payload.
pub(super) struct Entry {
    pub(super) term: u64,
    /// Identifies this append. Unlike (index, term), it is never reused within the group.
    pub(super) serial: u64,
    /// The size of the whole entry.
    pub(super) bytes: u32,
    /// The CRC of the payload of the entry's journal record.
    pub(super) crc: u32,
    /// The entry's position in the journal, or `None` until it is durable.
    pub(super) position: Option<JournalPosition>,
    /// `None` if the payload is only on disk.
    pub(super) payload: Option<Bytes>,
    /// The entry's large bodies. Once the entry is durable, this is set only if its record is a split entry.
    pub(super) large: Option<Arc<EntryBodies>>,
}

impl Entry {
    fn cached(&self) -> usize {
        self.payload.as_ref().map_or(0, |payload| payload.len() + ENTRY_BYTES)
    }
}

impl Log {
    /// Returns an empty log that follows a checkpoint.
    pub(super) fn at_checkpoint(checkpoint: MetaRef, vote: Option<StoredVote>) -> Log {
        let at = Some(checkpoint.at());
        let vote = vote.filter(|vote| vote.term >= checkpoint.term);
        let vote = vote.or(Some(StoredVote { term: checkpoint.term, ..StoredVote::default() }));
        Log { purged: at, committed: at, vote, checkpoint: Some(checkpoint), ..Log::default() }
    }

    /// Lets the journal reuse a fenced group's frames, which makes the fence permanent.
    pub(super) fn release_reservation(&mut self) {
        self.is_fence_provisional = false;
        self.reserved_from_lsn = None;
        self.remains.clear();
    }

    /// The index of the first entry, or of the next entry if the log is empty.
    pub(super) fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// The index after the last entry.
    pub(super) fn end(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }

    fn last(&self) -> Option<LogPosition> {
        let last = self.entries.back().map(|entry| LogPosition { term: entry.term, index: self.end() - 1 });
        last.or(self.purged)
    }

    pub(super) fn state(&self) -> LogState {
        LogState { purged: self.purged, last: self.last(), vote: self.vote, committed: self.committed }
    }

    /// The entry at `index`.
    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first())?).ok()?)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let purged = self.purged.filter(|purged| purged.index == index).map(|purged| purged.term);
        self.get(index).map(|entry| entry.term).or(purged)
    }

    /// Counts entries backwards from index `last`, inclusive, while their payloads total at most `bytes_max`.
    pub(super) fn count_within(&self, last: u64, bytes_max: u64) -> u64 {
        let entries = (0..=last).rev().map_while(|index| self.get(index));
        entries
            .scan(bytes_max, |budget, entry| budget.checked_sub(entry.bytes.into()).map(|left| *budget = left))
            .count() as u64
    }

    fn get_mut(&mut self, index: u64) -> Option<&mut Entry> {
        let at = index.checked_sub(self.first())?;
        self.entries.get_mut(usize::try_from(at).ok()?)
    }

    /// Adds an entry after the last; returns its serial.
    pub(super) fn push(
        &mut self,
        term: u64,
        bytes: u32,
        crc: u32,
        position: Option<JournalPosition>,
        payload: Option<Bytes>,
        large: Option<Arc<EntryBodies>>,
    ) -> u64 {
        let serial = self.serial_next;
        self.serial_next += 1;
        let entry = Entry { term, serial, bytes, crc, position, payload, large };
        self.cached += entry.cached();
        self.cached_from = self.cached_from.min(self.end());
        self.entries.push_back(entry);
        serial
    }

    fn truncate(&mut self, end: u64) {
        while self.end() > end {
            let Some(entry) = self.entries.pop_back() else { return };
            self.cached -= entry.cached();
        }
        self.check_cached();
    }

    fn check_cached(&self) {
        assert!(!self.entries.is_empty() || self.cached == 0, "an empty log must have no cached bytes");
    }

    /// Removes entries up to and including `at`.
    fn purge(&mut self, at: LogPosition) {
        let mut count = (at.index + 1).saturating_sub(self.first());
        while count > 0 {
            let Some(entry) = self.entries.pop_front() else { break };
            self.cached -= entry.cached();
            count -= 1;
        }
        self.check_cached();
        self.purged = self.purged.max(Some(at));
    }

    /// Switches to a snapshot at `at`. Later entries are kept only if the log has the same term at that index.
    pub(super) fn install(&mut self, at: LogPosition) {
        let end = self.end();
        if self.get(at.index).is_none_or(|entry| entry.term != at.term) && self.purged != Some(at) {
            self.truncate(self.first());
        }
        self.purge(at);
        // `purge` only moves `purged` forward, but the snapshot's position may compare lower than the previous value.
        self.purged = Some(at);
        assert!(self.entries.is_empty() || self.end() == end, "retained entries must keep their indexes");
        self.committed = self.committed.max(Some(at));
    }

    /// Records the journal position of an entry that has become durable, unless it was replaced meanwhile.
    pub(super) fn set_position(&mut self, record: &Record, serial: u64, position: JournalPosition) {
        if let Some(entry) = self.get_mut(record.index).filter(|entry| entry.serial == serial) {
            entry.position = Some(position);
            entry.crc = record.crc;
            entry.large.take_if(|_| record.kind != Kind::SplitEntry);
        }
    }

    /// Bytes of payloads held in memory.
    pub(super) fn cached(&self) -> usize {
        self.cached
    }

    /// Drops durable payloads from memory, oldest first, until at most `budget` bytes are held.
    pub(super) fn evict(&mut self, budget: usize) {
        while self.cached > budget && self.drop_oldest(u64::MAX) {}
    }

    /// Drops the durable payloads up to and including index `last` from memory.
    pub(super) fn release(&mut self, last: u64) {
        while self.drop_oldest(last) {}
    }

    /// Drops the oldest cached payload. Returns false if it is past index `last` or not yet durable, in which case no
    /// later payload can be dropped either.
    fn drop_oldest(&mut self, last: u64) -> bool {
        let index = self.cached_from.max(self.first());
        let Some(entry) = self.get_mut(index).filter(|entry| index <= last && entry.position.is_some()) else {
            return false;
        };
        let bytes = entry.cached();
        entry.payload = None;
        (self.cached, self.cached_from) = (self.cached - bytes, index + 1);
        true
    }

    /// The LSN of the oldest frame that holds an entry of this log.
    pub(super) fn lsn_min(&self) -> Option<u64> {
        self.entries
            .iter()
            .filter_map(|entry| entry.position.as_ref())
            .map(|place| place.lsn)
            .chain(self.reserved_from_lsn)
            .min()
    }
}

impl StoredReplica {
    pub(super) fn new(id: RaftGroup, replica: u64, files: Arc<ShardFiles>, log: Log) -> Arc<StoredReplica> {
        Arc::new(StoredReplica {
            id,
            replica,
            files,
            log: Mutex::new(log),
            is_state_lost: AtomicBool::new(false),
            unreadable: watch::Sender::default(),
            received: Mutex::default(),
        })
    }

    fn usable(log: &Log) -> io::Result<()> {
        match &log.fenced {
            _ if log.deleted => Err(io::Error::new(io::ErrorKind::NotFound, "the group was deleted")),
            Some(reason) => Err(invalid(format!("the group is fenced: {reason}"))),
            None => Ok(()),
        }
    }

    /// Applies `change` to the log and queues the records that it returns. The log stays locked for both, so the
    /// journal has the same order as the log.
    fn change(self: &Arc<Self>, inner: &Inner, done: WriteCallback, change: impl FnOnce(&mut Log) -> io::Result<Item>) {
        let mut log = self.log.lock();
        let (done, failure) = match Self::usable(&log).and_then(|()| change(&mut log)) {
            Ok(item) => {
                let item = Item { group: Some(Arc::clone(self)), done: Some(done), ..item };
                let closed = io::Error::new(io::ErrorKind::BrokenPipe, "the storage is closed");
                (inner.journal.push(item), closed)
            }
            Err(error) => (Some(done), error),
        };
        drop(log);
        if let Some(done) = done {
            done(Err(failure));
        }
    }

    pub(super) fn append(self: &Arc<Self>, inner: &Inner, entries: Vec<LogEntry>, done: WriteCallback) {
        // Compute the CRCs before taking the lock.
        let records: Vec<_> = entries
            .into_iter()
            .map(|entry| Record::with(Kind::Entry, self.id.0, entry.at.index, entry.at.term, entry.payload))
            .collect();
        let locate = |(number, (_, payload)): (usize, &(Record, Bytes))| {
            Some((number, write_once::large_bodies(inner, self, payload)?))
        };
        let large: Vec<_> = records.iter().enumerate().filter_map(locate).collect();
        inner.space.take(records.iter().map(|(record, _)| u64::from(record.bytes)).sum());
        self.change(inner, done, |log| {
            let from = log.end();
            for (index, (record, _)) in (from..).zip(&records) {
                if record.index != index {
                    let at = record.index;
                    let id = self.id;
                    let message = format!("group {id}: entry {at} cannot follow a log that ends before {index}");
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
                }
            }
            let serial = log.serial_next;
            let mut unassigned = large.iter().peekable();
            for (number, (record, payload)) in records.iter().enumerate() {
                let bodies = unassigned.next_if(|(of, _)| *of == number).map(|(_, bodies)| Arc::clone(bodies));
                log.push(record.term, record.bytes, record.crc, None, Some(payload.clone()), bodies);
            }
            Ok(Item { records, serial, large, ..Item::default() })
        });
    }

    pub(super) fn save_vote(self: &Arc<Self>, inner: &Inner, vote: StoredVote, done: WriteCallback) {
        self.change(inner, done, |log| {
            log.vote = Some(vote);
            let flags = if vote.voted_for.is_some() { VOTED_FOR } else { 0 };
            let flags = flags | if vote.committed { VOTE_COMMITTED } else { 0 };
            let voted_for = vote.voted_for.unwrap_or_default();
            Ok(Item::of(Record::bare(Kind::Vote, flags, self.id.0, voted_for, vote.term)))
        });
    }

    pub(super) fn save_committed(self: &Arc<Self>, inner: &Inner, at: LogPosition) {
        let mut log = self.log.lock();
        if Self::usable(&log).is_ok() && log.committed < Some(at) {
            log.committed = Some(at);
            inner.journal.note_committed(self, at);
        }
    }

    pub(super) fn truncate_after(self: &Arc<Self>, inner: &Inner, last: Option<LogPosition>, done: WriteCallback) {
        self.change(inner, done, |log| {
            let end = last.map_or(0, |last| last.index + 1);
            if end < log.first() {
                let message = format!("group {}: entries before {} are purged", self.id, log.first());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
            log.truncate(end);
            let (flags, at) = last.map_or((0, LogPosition::default()), |last| (SOME, last));
            Ok(Item::of(Record::bare(Kind::Truncate, flags, self.id.0, at.index, at.term)))
        });
    }

    pub(super) fn purge(self: &Arc<Self>, inner: &Inner, at: LogPosition, done: WriteCallback) {
        self.change(inner, done, |log| {
            // Entries after the last checkpoint are needed to rebuild the state.
            let covered = log.checkpoint.as_ref().map(MetaRef::at);
            let Some(at) = covered.map(|covered| if at.index > covered.index { covered } else { at }) else {
                return Ok(Item::default());
            };
            if log.purged.is_some_and(|purged| purged.index >= at.index) {
                return Ok(Item::default());
            }
            let end = log.end();
            log.purge(at);
            assert_eq!(
                log.end(),
                end.max(at.index + 1),
                "a purge must not move the log's end, except to the purge point"
            );
            Ok(Item::of(Record::bare(Kind::Purge, 0, self.id.0, at.index, at.term)))
        });
    }

    /// Switches the log to a received snapshot. `payload` identifies the snapshot's state file.
    pub(super) fn install(self: &Arc<Self>, inner: &Inner, at: LogPosition, payload: Bytes, done: WriteCallback) {
        self.change(inner, done, |log| {
            log.install(at);
            Ok(Item::of(Record::with(Kind::Install, self.id.0, at.index, at.term, payload)))
        });
    }

    /// Reads the cached entries at the start of `range`. Returns `None` if the first entry is only on disk.
    pub(super) fn read_cached(&self, range: &Range<u64>, bytes_max: usize) -> io::Result<Option<Vec<LogEntry>>> {
        let log = self.log.lock();
        let mut entries = Vec::new();
        let mut budget = bytes_max;
        for index in range.start.max(log.first())..range.end {
            Self::usable(&log)?;
            let Some(entry) = log.get(index) else { break };
            let Some(payload) = &entry.payload else { return Ok((!entries.is_empty()).then_some(entries)) };
            if payload.len() > budget && !entries.is_empty() {
                break;
            }
            budget = budget.saturating_sub(payload.len());
            entries.push(LogEntry { at: LogPosition { term: entry.term, index }, payload: payload.clone() });
        }
        Ok(Some(entries))
    }

    pub(super) fn read(&self, inner: &Inner, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut index = range.start.max(self.log.lock().first());
        while index < range.end {
            let Some((entry, size)) = self.read_one(inner, index, (!entries.is_empty()).then(|| bytes_max - bytes))?
            else {
                break;
            };
            bytes = (bytes + size).min(bytes_max);
            entries.push(entry);
            index += 1;
        }
        Ok(entries)
    }

    /// Reads the entry at `index`, if it exists and has at most `budget` bytes.
    fn read_one(&self, inner: &Inner, index: u64, budget: Option<usize>) -> io::Result<Option<(LogEntry, usize)>> {
        loop {
            let (term, serial, bytes, crc, position, large) = {
                let log = self.log.lock();
                Self::usable(&log)?;
                let Some(entry) =
                    log.get(index).filter(|entry| budget.is_none_or(|budget| entry.bytes as usize <= budget))
                else {
                    return Ok(None);
                };
                let at = LogPosition { term: entry.term, index };
                match (&entry.payload, &entry.position) {
                    (Some(payload), _) => {
                        return Ok(Some((LogEntry { at, payload: payload.clone() }, payload.len())));
                    }
                    (None, Some(position)) => {
                        (entry.term, entry.serial, entry.bytes, entry.crc, position.clone(), entry.large.clone())
                    }
                    (None, None) => return Err(io::Error::other("an entry is neither in memory nor on disk")),
                }
            };
            inner.metrics.entries_read.inc();
            let slots = &inner.journal.slots;
            let record_bytes = large.as_ref().map_or(bytes, |large| large.record_bytes(bytes));
            let (read, cause) = match (slots.read(&position, record_bytes, crc), large) {
                (Ok(payload), Some(large)) => (large.join(&payload, &inner.files), FenceCause::ReplicaFile),
                (read, _) => (read, FenceCause::Log),
            };
            match read {
                Ok(payload) => {
                    let at = LogPosition { term, index };
                    return Ok(Some((LogEntry { at, payload }, bytes as usize)));
                }
                Err(error) => {
                    let mut log = self.log.lock();
                    // During the read, the entry may have been moved, or removed and its journal file reused.
                    let same =
                        log.get(index).filter(|entry| entry.serial == serial).and_then(|now| now.position.as_ref());
                    if same.is_none_or(|now| now.lsn != position.lsn) {
                        continue;
                    }
                    // This replica no longer needs a checkpointed entry, and a follower can take a snapshot instead.
                    let is_covered = log.checkpoint.as_ref().is_some_and(|meta| index <= meta.index);
                    if is_covered && !super::is_full(&error) {
                        self.unreadable.send_modify(|last| *last = Some(index).max(*last));
                    } else if error.kind() == io::ErrorKind::InvalidData {
                        self.fence(&mut log, inner, cause, error.to_string());
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Whether the replica is neither fenced nor deleted.
    pub(super) fn is_usable(&self) -> bool {
        let log = self.log.lock();
        log.fenced.is_none() && !log.deleted
    }

    /// Marks the group as corrupt. All further reads and writes of its log fail.
    pub(super) fn fence(&self, log: &mut Log, inner: &Inner, cause: FenceCause, reason: String) {
        if log.fenced.is_none() {
            tracing::error!(group = %self.id, reason, "a Raft group is fenced: its data failed an integrity check");
            inner.metrics.groups_fenced.inc();
            log.fenced = Some(reason);
            log.fence_cause = cause;
        }
    }

    /// Returns the large body that the batch with the stamped `header` came from, if there is one.
    pub(super) fn large_body(&self, partition: PartitionId, header: &Header) -> Option<Arc<LargeBody>> {
        let log = self.log.lock();
        log.get(header.raft_index)?.large.as_ref()?.take(partition, header.body_len() as u32, header.body_crc)
    }

    /// Rewrites the selected entries whole at the head of the journal, so that their frames and body files can be released.
    /// `is_selected` gets each entry with its index.
    pub(super) fn move_entries(
        self: &Arc<Self>,
        inner: &Inner,
        mut is_selected: impl FnMut(u64, &Entry) -> bool,
    ) -> io::Result<()> {
        let old: Vec<(u64, u64)> = {
            let log = self.log.lock();
            let entries = (log.first()..).zip(&log.entries).filter(|(index, entry)| is_selected(*index, entry));
            entries.map(|(index, entry)| (index, entry.serial)).collect()
        };
        for (index, serial) in old {
            let Some((entry, _)) = self.read_one(inner, index, None)? else { continue };
            let log = self.log.lock();
            if log.deleted || log.get(index).is_none_or(|now| now.serial != serial) {
                continue;
            }
            inner.metrics.entries_moved.inc();
            let record = Record::with(Kind::Entry, self.id.0, index, entry.at.term, entry.payload);
            drop(inner.journal.push(Item { group: Some(Arc::clone(self)), serial, ..Item::of(record) }));
        }
        Ok(())
    }

    /// Bytes of entries in frames before `cutoff`.
    pub(super) fn old_bytes(&self, cutoff: u64) -> u64 {
        let log = self.log.lock();
        let places =
            log.entries.iter().filter_map(|entry| entry.position.as_ref().map(|place| (place.lsn, entry.bytes)));
        places.filter(|(lsn, _)| *lsn < cutoff).map(|(_, bytes)| u64::from(bytes) + ENTRY_BYTES as u64).sum()
    }
}

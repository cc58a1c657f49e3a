//! The journal's queue and its task, which gathers queued records into one frame, writes and syncs it, and calls back.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::ids::LogPosition;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_host::Stage;

use super::frame::{Encoder, JournalPosition, Kind, Record, frame_bytes, payload_start};
use super::group::StoredReplica;
use super::journal_head::HeadFiles;
use super::slots::{Slots, Target};
use super::split_entry::EntryBodies;
use super::{Inner, WriteCallback, level, space, write_once};

/// The size up to which items are added to a frame, further limited to half a journal file. One item may exceed it.
const FRAME_BYTES_TARGET: usize = 4 << 20;
/// The number of intervals into which `hang_after` is divided. See `abort_if_hung`.
const HANG_CHECKS: u32 = 8;
/// After this idle time a seal frame is written, so that corruption of the last frame is not mistaken for a torn tail.
const SEAL_AFTER: Duration = Duration::from_secs(1);

/// Records that are written atomically in one frame and share one callback.
#[derive(Default)]
pub(super) struct Item {
    /// The group of the records, or `None` for a seal or a barrier.
    pub(super) group: Option<Arc<StoredReplica>>,
    pub(super) records: Vec<(Record, Bytes)>,
    /// The serial of the first `Entry` record. The others have consecutive serials.
    pub(super) serial: u64,
    /// The entries that have large bodies, each with its index in `records`.
    pub(super) large: Vec<(usize, Arc<EntryBodies>)>,
    pub(super) done: Option<WriteCallback>,
}

impl Item {
    /// An item with one record, and without a group or a callback.
    pub(super) fn of(record: (Record, Bytes)) -> Item {
        Item { records: vec![record], ..Item::default() }
    }
}

/// The queue in front of the journal's files.
pub(super) struct Journal {
    pub(super) slots: Slots,
    pub(super) head: HeadFiles,
    queue: Mutex<Queue>,
    wake: Notify,
    target_bytes: usize,
    /// When the write in progress began, including its retries on a full disk.
    pub(super) writing_since: Mutex<Option<Instant>>,
}

struct Queue {
    items: Vec<Item>,
    committed: BTreeMap<u64, (Arc<StoredReplica>, LogPosition)>,
    bytes: usize,
    lsn_next: u64,
    durable_lsn: u64,
    closed: bool,
}

/// The items of one frame.
struct Batch {
    lsn: u64,
    items: Vec<Item>,
    records: usize,
    payload_bytes: usize,
}

/// The frame writer's state, which is moved to a blocking thread and back for each write.
struct Writer {
    encoder: Encoder,
    prev_crc: u32,
    sealed: bool,
}

fn item_bytes(item: &Item) -> usize {
    item.records.iter().map(|(record, _)| super::frame::RECORD_BYTES + record.bytes as usize).sum()
}

impl Journal {
    /// Creates a journal whose last durable frame is `durable_lsn` and whose next frame is `lsn_next`.
    pub(super) fn new(slots: Slots, head: HeadFiles, slot_bytes: u64, lsn_next: u64, durable_lsn: u64) -> Journal {
        let items = Vec::new();
        let committed = BTreeMap::new();
        let queue = Queue { items, committed, bytes: 0, lsn_next, durable_lsn, closed: false };
        let target_bytes = FRAME_BYTES_TARGET.min(slot_bytes as usize / 2);
        Journal {
            slots,
            head,
            queue: Mutex::new(queue),
            wake: Notify::new(),
            target_bytes,
            writing_since: Mutex::default(),
        }
    }

    /// Queues an item, whose callback runs once it is durable. If the journal is closed, returns the callback, which
    /// the caller must call without holding a lock.
    #[must_use]
    pub(super) fn push(&self, item: Item) -> Option<WriteCallback> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return item.done;
        }
        queue.bytes += item_bytes(&item);
        queue.items.push(item);
        drop(queue);
        self.wake.notify_one();
        None
    }

    /// Records a group's commit position, to be written with a later frame.
    pub(super) fn note_committed(&self, group: &Arc<StoredReplica>, at: LogPosition) {
        self.queue.lock().committed.insert(group.id.0, (Arc::clone(group), at));
    }

    /// Waits until all records queued so far are durable.
    pub(super) async fn barrier(&self) -> io::Result<()> {
        self.write(None, Vec::new()).await
    }

    /// Queues records and waits until they are durable.
    pub(super) async fn write(
        &self,
        group: Option<Arc<StoredReplica>>,
        records: Vec<(Record, Bytes)>,
    ) -> io::Result<()> {
        let (done, written) = tokio::sync::oneshot::channel();
        let done: WriteCallback = Box::new(move |result| drop(done.send(result)));
        drop(self.push(Item { group, records, done: Some(done), ..Item::default() }));
        written.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
    }

    /// The LSN of the next frame to be gathered. Records queued from now on go into that frame or a later one.
    pub(super) fn lsn_next(&self) -> u64 {
        self.queue.lock().lsn_next
    }

    /// LSN of the last frame that was written and synced.
    pub(super) fn durable_lsn(&self) -> u64 {
        self.queue.lock().durable_lsn
    }

    /// The number of queued bytes.
    pub(super) fn queue_bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Rejects all further items.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.wake.notify_one();
    }

    fn gather(&self) -> Option<Batch> {
        let mut queue = self.queue.lock();
        if queue.items.is_empty() {
            return None;
        }
        let mut records = 0;
        let mut payload_bytes = 0;
        let mut count = 0;
        for item in &queue.items {
            let bytes: usize = item.records.iter().map(|(record, _)| record.bytes as usize).sum();
            let more = frame_bytes(records + item.records.len(), payload_bytes + bytes) as usize;
            if count > 0 && more > self.target_bytes {
                break;
            }
            (records, payload_bytes, count) = (records + item.records.len(), payload_bytes + bytes, count + 1);
        }
        let whole = count == queue.items.len();
        let mut items = if whole { std::mem::take(&mut queue.items) } else { queue.items.drain(..count).collect() };
        if records > 0 {
            // Write commit positions only with the frame that empties the queue. Otherwise a position could refer to an
            // entry in a later frame, and after a crash the log would end before its commit position.
            let committed = if whole { std::mem::take(&mut queue.committed) } else { BTreeMap::new() };
            let committed = committed.into_values().map(|(group, at)| {
                let record = Record::bare(Kind::Committed, 0, group.id.0, at.index, at.term);
                Item { group: Some(group), ..Item::of(record) }
            });
            let before = items.len();
            items.extend(committed);
            records += items.len() - before;
            queue.lsn_next += 1;
            assert!(queue.lsn_next - 1 > queue.durable_lsn, "a frame must not reuse a durable LSN");
        }
        queue.bytes -= items[..count].iter().map(item_bytes).sum::<usize>();
        assert!(!whole || queue.bytes == 0, "an empty queue must count 0 bytes");
        Some(Batch { lsn: queue.lsn_next - 1, items, records, payload_bytes })
    }
}

impl Writer {
    /// Writes a frame and syncs it.
    ///
    /// # Errors
    /// If `is_full` is true for the error, no durable data was changed and the write can be retried. Any other error is
    /// fatal.
    fn write(&mut self, journal: &Journal, batch: &Batch) -> io::Result<(Target, u64)> {
        let bytes = frame_bytes(batch.records, batch.payload_bytes);
        let target = journal.slots.allocate(bytes, batch.lsn, self.prev_crc)?;
        let records = || batch.items.iter().flat_map(|item| &item.records);
        let (frame, crc) = self.encoder.encode(batch.lsn, self.prev_crc, batch.records, records);
        assert_eq!(frame.len() as u64, bytes, "the encoded frame must have its computed size");
        target.file.write_at(frame, target.at)?;
        // After a failed sync the frame's state on disk is unknown, so even a full disk is reported as fatal.
        target.file.sync_data().map_err(|error| io::Error::other(format!("sync: {error}")))?;
        if target.at == 0 {
            journal.head.advance(batch.lsn, target.slot, target.file_bytes)?;
        }
        journal.slots.written(&target, bytes, batch.lsn);
        self.prev_crc = crc;
        Ok((target, bytes))
    }
}

/// The journal's task. Ends only with the process, or after `Journal::close`.
pub(super) async fn run(inner: Arc<Inner>, prev_crc: u32, lock: Arc<dyn Send + Sync>) {
    let mut writer = Writer { encoder: Encoder::default(), prev_crc, sealed: true };
    loop {
        let Some(mut batch) = inner.journal.gather() else {
            if inner.journal.queue.lock().closed {
                break;
            }
            inner.metrics.queue_bytes.set(0);
            let idle = tokio::time::timeout(SEAL_AFTER, inner.journal.wake.notified());
            if writer.sealed {
                inner.journal.wake.notified().await;
            } else if idle.await.is_err() {
                let seal = Record::bare(Kind::Seal, 0, 0, 0, 0);
                drop(inner.journal.push(Item::of(seal)));
            }
            continue;
        };
        inner.metrics.queue_bytes.set(inner.journal.queue_bytes() as i64);
        if batch.records == 0 {
            finish(batch.items);
            continue;
        }
        let started = Instant::now();
        *inner.journal.writing_since.lock() = Some(started);
        if level::is_due(&inner) {
            record_level(&inner).await;
        }
        let body_bytes = store_bodies(&inner, &mut batch).await;
        let (back, batch, (target, bytes)) = write(&inner, writer, batch).await;
        writer = back;
        writer.sealed = batch.items.iter().all(|item| item.group.is_none());
        inner.metrics.frames.inc();
        inner.metrics.frame_bytes.inc_by(bytes);
        inner.metrics.frame_seconds.observe(started.elapsed().as_secs_f64());
        record_positions(&batch, &target);
        {
            let mut queue = inner.journal.queue.lock();
            assert!(batch.lsn > queue.durable_lsn, "frames become durable in their order");
            queue.durable_lsn = batch.lsn;
        }
        if !writer.sealed {
            inner.frame_written(bytes + body_bytes);
        }
        finish(batch.items);
    }
    // The directory lock is held until the last write has finished.
    drop((writer, lock));
    inner.closed.notify_one();
    std::future::pending::<()>().await;
}

/// Moves the batch's large bodies to body files, and returns their total size.
async fn store_bodies(inner: &Arc<Inner>, batch: &mut Batch) -> u64 {
    if batch.items.iter().all(|item| item.large.is_empty()) {
        return 0;
    }
    let bytes = write_once::store_bodies(inner, &mut batch.items, batch.lsn).await;
    inner.metrics.body_bytes.inc_by(bytes);
    batch.payload_bytes = batch.items.iter().flat_map(|item| &item.records).map(|(_, payload)| payload.len()).sum();
    bytes
}

/// Records the required feature level, with the same handling of failures as [`write`].
async fn record_level(inner: &Arc<Inner>) {
    while let Err(error) = abort_if_hung(inner, level::record(inner)).await {
        if !space::is_full(&error) {
            inner.host.abort(&format!("the feature level cannot be recorded in the data directory: {error}"));
        }
        if inner.wait_for_space().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Writes a frame, retrying for as long as the disk is full. Nothing is acknowledged meanwhile. Any other failure
/// aborts the process.
async fn write(inner: &Arc<Inner>, mut writer: Writer, mut batch: Batch) -> (Writer, Batch, (Target, u64)) {
    let mut blocked = false;
    loop {
        let work = {
            let inner = Arc::clone(inner);
            move || {
                let result = Stage::Journal.run(|| writer.write(&inner.journal, &batch));
                (writer, batch, result)
            }
        };
        let (back, same, result) = abort_if_hung(inner, inner.host.run_blocking(work)).await;
        match result {
            Ok(written) => {
                if blocked {
                    tracing::info!("journal writes have resumed");
                }
                *inner.journal.writing_since.lock() = None;
                return (back, same, written);
            }
            Err(error) if space::is_full(&error) => {
                if !blocked {
                    let lack = space::describe_shortage(&error);
                    tracing::error!(%error, lack, "journal writes are blocked, which stalls this node");
                }
                blocked = true;
                if inner.wait_for_space().await.is_err() {
                    // The node is stopping. The frame was never reported as durable, so it can be dropped.
                    std::future::pending::<()>().await;
                }
            }
            Err(error) => inner.host.abort(&format!("the journal cannot be written: {error}")),
        }
        (writer, batch) = (back, same);
    }
}

/// Waits for disk work, and aborts the process if it takes longer than `storage.hang_after`. The wait is divided into
/// [`HANG_CHECKS`] intervals, so a pause of the whole process (SIGSTOP, a suspended host) uses up at most one.
pub(super) async fn abort_if_hung<T>(inner: &Inner, work: impl Future<Output = T>) -> T {
    let hang_after = inner.config.hang_after;
    let mut work = std::pin::pin!(work);
    for _ in 0..HANG_CHECKS {
        if let Ok(done) = tokio::time::timeout(hang_after / HANG_CHECKS, &mut work).await {
            return done;
        }
    }
    inner.host.abort(&format!("a journal write has taken longer than {hang_after:?}: the disk is not responding"))
}

/// Records the journal position of each written entry in its log.
fn record_positions(batch: &Batch, target: &Target) {
    let mut at = payload_start(batch.records);
    for item in &batch.items {
        let Some(group) = item.group.as_ref() else { continue };
        let mut serial = item.serial;
        let mut log = None;
        for (record, _) in &item.records {
            if matches!(record.kind, Kind::Entry | Kind::SplitEntry) {
                let log = log.get_or_insert_with(|| group.log.lock());
                log.set_position(
                    record,
                    serial,
                    JournalPosition { slot: target.slot, frame: target.at, at, lsn: batch.lsn },
                );
                serial += 1;
            }
            at += record.bytes;
        }
    }
    let end = payload_start(batch.records) as usize + batch.payload_bytes;
    assert_eq!(at as usize, end, "recorded payload positions must match the frame layout");
}

fn finish(items: Vec<Item>) {
    for done in items.into_iter().filter_map(|item| item.done) {
        done(Ok(()));
    }
}

//! Observer feeds: stream stored batches unchanged, from the requested offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::time::{Instant, sleep_until};
use weft_batch::{Batch, BatchError, Header};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::filter::Filter;
use weft_cluster_base::ids::{NodeId, PartitionId, TopicId};
use weft_cluster_events::rejections;
use weft_proto::internal::v1::{
    DeliverOpen, DeliverRequest, DeliverResponse, GroupMember, ObserverStat, deliver_request, deliver_response,
};
use weft_proto::v1::{Error, ErrorCode, PackedFrame};

use super::follower_read::FollowerRead;
use super::repair::unreadable;
use super::replica::{Reader, ShardReplica};
use super::stable::StableRead;

/// The maximum bytes read from one partition before moving on to the next.
const READ_BYTES_MAX: usize = 1 << 20;
/// How often the watch of a key gets the newest event of any key. Its client resumes after the last event that it has received, and
/// must not fall behind the tombstones that compaction keeps.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

struct Cursor {
    partition: PartitionId,
    next: u64,
    /// Whether the feed starts after the requested offset, which must be reported to an observer that reads to the end.
    starts_later: bool,
    /// For a watch, the first offset at which it must not miss a tombstone.
    deletions_from: Option<u64>,
    reader: Reader,
    /// The offset after the last batch that was sent.
    sent_end: u64,
    /// `None` on a follower, because the leader lists the observer.
    registration: Option<ObserverRegistration>,
}

impl Cursor {
    fn advance(&mut self, next: u64) {
        self.next = next;
        if let Some(registration) = &self.registration {
            registration.next.store(next, Ordering::Relaxed);
        }
    }

    /// Moves past the events that cannot have the watched key. Returns `None` if there is nothing to read, and otherwise whether the
    /// next batch is read only to report progress.
    fn seek(&mut self, replica: &ShardReplica, is_progress_due: bool) -> Option<bool> {
        // Batches are recorded before they are readable, so the end must be read first.
        let end = if is_progress_due { replica.stable_end(self.partition) } else { 0 };
        let (next, is_progress) = match self.reader.next_offset(self.next) {
            Some(next) => (next, false),
            None if self.sent_end < end => (end - 1, true),
            None => return None,
        };
        self.advance(next);
        Some(is_progress)
    }

    /// Makes a watch depend on the tombstones of all superseded values that the replica holds. It may have compacted less than the
    /// leader at the start of the watch, and a repair can bring such values back.
    fn follow_compaction(&mut self, replica: &ShardReplica) {
        let rewritten = || replica.state().shard.partition(self.partition).map_or(0, |it| it.compaction().rewritten.0);
        self.deletions_from = self.deletions_from.map(|from| rewritten().min(from));
    }

    /// Reads the next batches. Also returns whether the cursor has skipped deleted events before them.
    async fn read(
        &mut self,
        replica: &Arc<ShardReplica>,
        bytes_max: usize,
        shared: bool,
    ) -> Result<(StableRead, bool), Error> {
        self.follow_compaction(replica);
        let stable = replica.read_stable(self.partition, self.next, bytes_max).await;
        self.follow_compaction(replica);
        let stable = stable.map_err(|error| unreadable(self.partition, &error))?;
        check_deletions(replica, self, &stable.batches)?;
        let skipped = skip_deleted(replica, self, &stable, shared)? || std::mem::take(&mut self.starts_later);
        Ok((stable, skipped))
    }
}

/// The observers that a shard serves, by partition.
#[derive(Default)]
pub(super) struct Observers {
    all: Mutex<BTreeMap<(PartitionId, u64), Observer>>,
    opened: AtomicU64,
}

struct Observer {
    member: GroupMember,
    shared: bool,
    since_ms: i64,
    next: Arc<AtomicU64>,
}

impl Observers {
    /// Lists a partition's observers.
    pub(super) fn of(&self, partition: PartitionId) -> Vec<ObserverStat> {
        let all = self.all.lock();
        let of_partition = all.range((partition, 0)..=(partition, u64::MAX));
        let stat = |(_, observer): (_, &Observer)| ObserverStat {
            member: Some(observer.member.clone()),
            next: observer.next.load(Ordering::Relaxed),
            since_ms: observer.since_ms,
            shared: observer.shared,
        };
        of_partition.map(stat).collect()
    }
}

/// An observer's entry in `Observers`, which is removed on drop.
struct ObserverRegistration {
    replica: Arc<ShardReplica>,
    key: (PartitionId, u64),
    next: Arc<AtomicU64>,
}

impl ObserverRegistration {
    fn new(
        replica: &Arc<ShardReplica>,
        partition: PartitionId,
        next: u64,
        member: GroupMember,
        shared: bool,
    ) -> ObserverRegistration {
        let observers = &replica.observers;
        let key = (partition, observers.opened.fetch_add(1, Ordering::Relaxed));
        let next = Arc::new(AtomicU64::new(next));
        let since_ms = replica.shared.host.wall().0;
        observers.all.lock().insert(key, Observer { member, shared, since_ms, next: next.clone() });
        replica.shared.metrics.observers.inc();
        ObserverRegistration { replica: replica.clone(), key, next }
    }
}

impl Drop for ObserverRegistration {
    fn drop(&mut self) {
        self.replica.observers.all.lock().remove(&self.key);
        self.replica.shared.metrics.observers.dec();
    }
}

/// Serves an observer feed. Returns `Ok` if the observer disconnects, or the reason why this side ends the stream.
pub(super) async fn serve(
    replica: Arc<ShardReplica>,
    from: NodeId,
    caller: &Caller,
    open: DeliverOpen,
    mut requests: Receiver<DeliverRequest>,
    responses: &Sender<DeliverResponse>,
) -> Result<(), Error> {
    let notify = Arc::new(Notify::new());
    let principal = caller.principal.to_string();
    let address = open.address.clone();
    let name = open.name.clone();
    let member = GroupMember { consumer: open.consumer, node: from.0, address, principal, name };
    let follower = match open.applied_index_min {
        Some(index) => Some(FollowerRead::begin_at(&replica, index).await?),
        None => None,
    };
    let mut cursors = cursors(&replica, &open, &notify, &member)?;
    let epoch = replica.leadership().epoch;
    if open.is_registration {
        // The stream has no credit, so it stays idle until the leadership or the observer ends.
        let frame = Some(deliver_response::Frame::AppliedIndex(replica.applied_index()));
        responses.send(DeliverResponse { frame }).await.map_err(|_| rejections::elsewhere(None))?;
    }
    let Some(mut leadership) = replica.leaderships() else { return Err(rejections::elsewhere(None)) };
    let filter = Filter::parse_any(&open.filter).map_err(|error| rejections::invalid(error.to_string()))?;
    let mut credit = i64::try_from(open.credit).unwrap_or(i64::MAX);
    let mut progress_at = open.key_hash.map(|_| Instant::now() + PROGRESS_INTERVAL);
    loop {
        // Collect credit before reading. Credit that arrives later wakes the `select!` below.
        while let Ok(request) = requests.try_recv() {
            add_credit(&mut credit, &request);
        }
        if follower.is_none() && replica.acting()?.epoch != epoch {
            return Err(rejections::elsewhere(None));
        }
        let is_progress_due = progress_at.is_some_and(|at| at <= Instant::now());
        if is_progress_due {
            progress_at = Some(Instant::now() + PROGRESS_INTERVAL);
        }
        let mut read = false;
        for cursor in &mut cursors {
            let Some(bytes_max) = usize::try_from(credit).ok().filter(|credit| *credit > 0) else { break };
            let Some(mut is_progress) = cursor.seek(&replica, is_progress_due) else { continue };
            let reading = cursor.read(&replica, bytes_max.min(READ_BYTES_MAX), open.shared);
            let (mut stable, mut skipped) = match follower {
                Some(follower) => follower.run(&replica, reading).await?,
                None => reading.await?,
            };
            for packed in std::mem::take(&mut stable.batches) {
                let (header, mut places) = inspect_batch(&packed, filter.as_ref(), open.key_hash)?;
                if std::mem::take(&mut is_progress) && places.is_empty() {
                    places.push(header.count - 1);
                }
                let from_offset = cursor.next;
                cursor.advance(header.end_offset());
                read = true;
                let is_selective = filter.is_some() || open.key_hash.is_some();
                skipped = (is_selective && places.is_empty()) || stable.is_aborted(header.base_offset);
                if skipped {
                    continue;
                }
                cursor.sent_end = cursor.next;
                credit -= i64::try_from(packed.len()).unwrap_or(i64::MAX);
                let frame = PackedFrame { partition: cursor.partition.index, from_offset, packed, places };
                if !send(responses, frame).await {
                    return Ok(());
                }
            }
            // Report the position after skipped events, so that the observer resumes there with another leader, and so
            // that an observer that reads to the end sees that it has arrived.
            let passed =
                PackedFrame { partition: cursor.partition.index, from_offset: cursor.next, ..PackedFrame::default() };
            if skipped && open.key_hash.is_none() && !send(responses, passed).await {
                return Ok(());
            }
        }
        if read && credit > 0 {
            continue;
        }
        tokio::select! {
            biased;
            // The next iteration checks the new leadership.
            changed = leadership.changed() => changed.map_err(|_| rejections::elsewhere(None))?,
            request = requests.recv() => match request {
                Some(request) => add_credit(&mut credit, &request),
                None => return Ok(()),
            },
            () = notify.notified(), if credit > 0 => {}
            () = async { sleep_until(progress_at.unwrap_or_else(Instant::now)).await }, if progress_at.is_some() => {}
            () = replica.until_unreadable(), if follower.is_some() => return Err(rejections::elsewhere(None)),
            () = replica.gone.cancelled() => return Err(rejections::elsewhere(None)),
        }
    }
}

async fn send(responses: &Sender<DeliverResponse>, frame: PackedFrame) -> bool {
    let frame = Some(deliver_response::Frame::Packed(frame));
    responses.send(DeliverResponse { frame }).await.is_ok()
}

/// Returns a batch's header and, if there is a filter or a key, the indexes of its matching events.
fn inspect_batch(packed: &Bytes, filter: Option<&Filter>, key_hash: Option<u64>) -> Result<(Header, Vec<u32>), Error> {
    let corrupt = |error: BatchError| rejections::corrupt(error.to_string());
    if let Some(key_hash) = key_hash {
        let batch = Batch::parse(packed.clone()).map_err(corrupt)?;
        let matching = (0..).zip(batch.envelopes()).filter(|(_, envelope)| envelope.key_hash == key_hash);
        return Ok((*batch.header(), matching.map(|(index, _)| index).collect()));
    }
    let Some(filter) = filter else { return Ok((Header::read(packed).map_err(corrupt)?, Vec::new())) };
    let batch = Batch::parse(packed.clone()).map_err(corrupt)?;
    Ok((*batch.header(), filter.pick(&batch).map_err(corrupt)?))
}

/// Ends a watch whose next batches have a gap in which compaction may have removed a tombstone that it needs.
fn check_deletions(replica: &ShardReplica, cursor: &Cursor, batches: &[Bytes]) -> Result<(), Error> {
    let Some(from) = cursor.deletions_from else { return Ok(()) };
    let removed_below = replica.state().shard.partition(cursor.partition).map(|it| it.compaction().tombstones_below);
    let removed_below = removed_below.unwrap_or_default().0;
    let mut next = cursor.next;
    for header in batches.iter().filter_map(|batch| Header::read(batch).ok()) {
        if next.max(from) < header.base_offset.min(removed_below) {
            let message = format!(
                "the watch may have missed the deletion of a key: compaction has removed the tombstones of partition {} below offset \
                 {removed_below}; discard what it has received, and watch again from the start",
                cursor.partition.index
            );
            return Err(error(ErrorCode::OffsetTrimmed, message));
        }
        next = header.end_offset();
    }
    Ok(())
}

/// Moves the cursor past events that were deleted before they were read. Returns whether there were any.
///
/// # Errors
/// `OFFSET_TRIMMED` if retention deleted them and the observer must be notified of the gap. See `start_offset`.
fn skip_deleted(replica: &ShardReplica, cursor: &mut Cursor, read: &StableRead, shared: bool) -> Result<bool, Error> {
    let begins = match read.batches.first().and_then(|first| Header::read(first).ok()) {
        Some(first) => first.base_offset,
        None if cursor.next < replica.end(cursor.partition) => {
            let start = replica.start(cursor.partition);
            read.stable_offset.filter(|_| start <= cursor.next).unwrap_or(start)
        }
        None => return Ok(false),
    };
    if begins <= cursor.next {
        return Ok(false);
    }
    // A gap from compaction is not a loss, because newer events have the same keys.
    let trimmed = cursor.next < replica.start(cursor.partition);
    cursor.advance(start_offset(cursor.partition, cursor.next, begins, shared || !trimmed)?);
    Ok(true)
}

/// Returns the offset at which an observer that requests `next` starts, in a partition whose first offset is `start`.
fn start_offset(partition: PartitionId, next: u64, start: u64, shared: bool) -> Result<u64, Error> {
    // Offset 0 means the earliest retained event. Observers of a shared feed detect gaps themselves.
    if next >= start || next == 0 || shared {
        return Ok(next.max(start));
    }
    let message = format!(
        "offset {next} of partition {} was deleted by retention or truncation; the earliest offset is {start}",
        partition.index
    );
    Err(error(ErrorCode::OffsetTrimmed, message))
}

fn cursors(
    replica: &Arc<ShardReplica>,
    open: &DeliverOpen,
    notify: &Arc<Notify>,
    member: &GroupMember,
) -> Result<Vec<Cursor>, Error> {
    if open.offsets.len() != open.partitions.len() {
        return Err(rejections::invalid("an observer feed must specify an offset for each partition"));
    }
    let cursor = |(index, requested): (&u32, &u64)| {
        let partition = PartitionId { topic: TopicId(open.topic), index: *index };
        let next = start_offset(partition, *requested, replica.start(partition), open.shared)?;
        let register = || ObserverRegistration::new(replica, partition, next, member.clone(), open.shared);
        Ok(Cursor {
            deletions_from: open.deletions_from.get(index).copied(),
            partition,
            next,
            starts_later: next > *requested,
            reader: match open.key_hash {
                Some(key_hash) => replica.listen_to_key(partition, notify, key_hash),
                None => replica.listen(partition, notify),
            },
            sent_end: next,
            registration: open.applied_index_min.is_none().then(register),
        })
    };
    open.partitions.iter().zip(&open.offsets).map(cursor).collect()
}

fn add_credit(credit: &mut i64, request: &DeliverRequest) {
    if let Some(deliver_request::Frame::Credit(more)) = request.frame {
        *credit = credit.saturating_add(i64::try_from(more).unwrap_or(i64::MAX));
    }
}

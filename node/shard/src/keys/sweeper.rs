//! The sweeper: one task per shard deletes expired keys while this node leads it.
//!
//! It reads each key of a compacted partition once, to learn the earliest expiry and whether a key is misplaced. It needs the
//! partition's key index only when a value is due. Lookups and conditions do not depend on it: they delete an expired key themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weft_batch::{Batch, BatchError};
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_cluster_events::key_index::{ExpiryCause, KeyIndex, StoredKey, earliest_expiry, has_misplaced_key};
use weft_proto::internal::v1::{TopicRecord, TrimPartition};
use weft_proto::v1::{Error, ErrorCode};

use super::damage::offsets_of;
use super::expiry::{KEY_BYTES_MAX, TOMBSTONES_MAX, damaged};
use super::{LOAD_WAIT_MAX, held_back, unreadable};
use crate::repair::missing_range;
use crate::replica::ShardReplica;
use crate::stable::StableRead;
use crate::{ShardManager, retention};

/// The pause between two sweeps, so that keys that expire at about the same time share a batch.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause before a partition is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The longest sleep before an expiry, because the clock may be adjusted meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(10);
/// The number of checked offsets that are worth a commit, which saves the next leader from reading them.
const CHECKED_OFFSETS_MIN: u64 = 10_000;

/// What the leader knows of a compacted partition.
#[derive(Default)]
struct PartitionSweep {
    /// The events below this offset have been read.
    scanned: Offset,
    /// No value among them expires earlier.
    due: Option<Millis>,
    /// One of them has a misplaced key that the registry does not know of.
    is_misplaced: bool,
    /// Set after a failure.
    retry_at: Option<Instant>,
    /// Damaged offsets that were skipped. The sweep starts over once any of them is repaired or deleted.
    damaged: Vec<Range<Offset>>,
    /// When `damaged` is read again.
    recheck_at: Option<Instant>,
}

impl ShardManager {
    /// Returns the channel of compacted topics in which this node has found a misplaced key. Its reader removes a topic, and has the
    /// registry record it. The topic is added again until that has succeeded.
    pub fn misplaced_keys(&self) -> watch::Sender<BTreeSet<TopicId>> {
        self.inner.shared.misplaced_keys.clone()
    }
}

/// Sweeps a shard whenever this node leads it, until the replica stops.
pub(crate) async fn run(replica: Arc<ShardReplica>) {
    let Some(mut leadership) = replica.leaderships() else { return };
    let mut views = replica.shared.view.clone();
    if views.wait_for(|view| view.registry.level() >= SERVING_LEVEL_MIN).await.is_err() {
        return;
    }
    let mut sweeps = BTreeMap::new();
    loop {
        let is_acting = leadership.borrow_and_update().acting;
        let wait = if is_acting { sweep_all(&replica, &mut sweeps).await } else { None };
        if wait == Some(Duration::ZERO) {
            tokio::task::yield_now().await;
            continue;
        }
        if is_acting && !sweeps.is_empty() {
            sleep(PAUSE).await;
        }
        tokio::select! {
            biased;
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
                sweeps.clear();
            }
            () = replica.keys_changed.notified(), if is_acting => {}
            () = sleep(wait.unwrap_or_default().saturating_sub(PAUSE).min(SLEEP_MAX)), if wait.is_some() => {}
        }
    }
}

/// Makes one step in each compacted partition. Returns the time until the next is needed.
async fn sweep_all(
    replica: &Arc<ShardReplica>,
    sweeps: &mut BTreeMap<PartitionId, PartitionSweep>,
) -> Option<Duration> {
    let compacted: Vec<_> = {
        let state = replica.state();
        let compacted = state.shard.partitions_with_retention().filter(|(_, it)| it.retention().compacted());
        let compacted = compacted.filter(|(id, _)| state.shard.is_writable(*id));
        compacted.map(|(id, it)| (id, it.start().max(it.compaction().keys_checked_below), it.end())).collect()
    };
    let mut earlier = std::mem::take(sweeps);
    let mut waits: Vec<Duration> = Vec::new();
    let mut checked = Vec::new();
    for (id, checked_below, end) in compacted {
        let sweep = sweeps.entry(id).or_insert_with(|| earlier.remove(&id).unwrap_or_default());
        sweep.restart_after_repair(replica, id).await;
        sweep.scanned = sweep.scanned.max(checked_below);
        waits.extend(sweep.try_step(replica, id, end).await);
        waits.extend((!sweep.damaged.is_empty()).then_some(RETRY_AFTER));
        let is_checked = sweep.due.is_none() && !sweep.is_misplaced && sweep.damaged.is_empty();
        if is_checked && sweep.scanned.0 - checked_below.0 >= CHECKED_OFFSETS_MIN {
            let keys_checked_below = sweep.scanned.0;
            checked.push(TrimPartition {
                topic: id.topic.0,
                partition: id.index,
                keys_checked_below,
                ..TrimPartition::default()
            });
        }
    }
    if !checked.is_empty() {
        // After a failure, the next sweep proposes it again.
        let _ = retention::commit(replica, checked, None).await;
    }
    waits.into_iter().min()
}

impl PartitionSweep {
    fn skip_damage(&mut self, offsets: Range<Offset>) {
        if !self.damaged.contains(&offsets) {
            self.damaged.push(offsets);
        }
    }

    /// Damage keeps the values before it from expiring, because it may hide their renewals.
    async fn restart_after_repair(&mut self, replica: &ShardReplica, id: PartitionId) {
        if self.damaged.is_empty() || self.recheck_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        self.recheck_at = Some(Instant::now() + RETRY_AFTER);
        for offsets in &self.damaged {
            if replica.recheck_damage(id, offsets).await.is_ok() {
                *self = PartitionSweep { retry_at: self.retry_at, ..PartitionSweep::default() };
                return;
            }
        }
    }

    /// Makes a step, unless a recent one has failed. Returns the time until the next is needed.
    async fn try_step(&mut self, replica: &Arc<ShardReplica>, id: PartitionId, end: Offset) -> Option<Duration> {
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return Some(RETRY_AFTER);
        }
        let subject = || format!("expired keys of partition {id}");
        match self.step(replica, id, end).await {
            Ok(wait) => {
                if self.retry_at.take().is_some() {
                    replica.shared.stalls.recovered(&subject());
                }
                wait
            }
            Err(error) => {
                let awaits_transaction =
                    error.code() == ErrorCode::NotReady && replica.stable_end(id) < replica.end(id);
                if !matches!(error.code(), ErrorCode::NotOwner | ErrorCode::UnknownTopic) && !awaits_transaction {
                    replica.shared.stalls.failed(&subject(), &error.message);
                }
                self.retry_at = Some(Instant::now() + RETRY_AFTER);
                Some(RETRY_AFTER)
            }
        }
    }

    async fn step(
        &mut self,
        replica: &Arc<ShardReplica>,
        id: PartitionId,
        end: Offset,
    ) -> Result<Option<Duration>, Error> {
        let mut has_more = false;
        if self.scanned < end {
            has_more = self.scan(replica, id).await?;
        }
        if self.due.is_some_and(|due| due <= replica.now()) {
            has_more |= self.expire(replica, id).await?;
        }
        if self.is_misplaced {
            let view = replica.shared.view();
            self.is_misplaced = view.registry.topic_by_id(id.topic).is_some_and(|topic| !topic.has_misplaced_keys);
            replica.shared.misplaced_keys.send_if_modified(|topics| self.is_misplaced && topics.insert(id.topic));
        }
        if has_more {
            return Ok(Some(Duration::ZERO));
        }

        // The last events are applied before readers can see them.
        let unread = (self.scanned < end || self.is_misplaced).then_some(PAUSE);
        let until = |due: Millis| Duration::from_millis(u64::try_from(due.0 - replica.now().0).unwrap_or(0).max(1));
        Ok(self.due.map(until).into_iter().chain(unread).min())
    }

    /// Reads the next events. Returns whether many more can be read right away.
    async fn scan(&mut self, replica: &Arc<ShardReplica>, id: PartitionId) -> Result<bool, Error> {
        let view = replica.shared.view();
        let Some(topic) = view.registry.topic_by_id(id.topic).cloned() else { return Ok(false) };
        // The index ends at the stable offset, so it would not know a later value when that is due.
        let end = Offset(replica.stable_end(id));
        let read = match replica.read_stable_keys(id, self.scanned.0).await {
            Err(ref error) if let Some(offsets) = missing_range(error).map(offsets_of) => {
                self.scanned = offsets.end;
                self.skip_damage(offsets);
                return Ok(self.scanned < end);
            }
            read => read.map_err(|error| unreadable(id, &error))?,
        };
        if read.batches.is_empty() {
            self.scanned = self.scanned.max(Offset(read.stable_offset.unwrap_or(0)));
            return Ok(false);
        }
        let found = replica.shared.host.run_blocking(move || inspect(&topic, id.index, &read)).await;
        let found = found.map_err(|error| damaged(id, error))?;
        self.scanned = found.scanned;
        self.due = self.due.into_iter().chain(found.due).min();
        self.is_misplaced |= found.is_misplaced;
        Ok(self.scanned < end)
    }

    /// Deletes one batch of expired keys. Returns whether more are due.
    async fn expire(&mut self, replica: &Arc<ShardReplica>, id: PartitionId) -> Result<bool, Error> {
        let now = replica.now();
        let bounds = replica.bounds(id)?;
        let select = |index: &KeyIndex| {
            let readable = || index.expiring().filter(|(_, offset)| !self.damaged.iter().any(|it| it.contains(offset)));
            let due = readable().take_while(|(at, _)| *at <= now).take(TOMBSTONES_MAX);
            let due: BTreeSet<Offset> = due.map(|(_, offset)| offset).collect();
            let next = readable().nth(due.len()).map(|(at, _)| at);
            (due, next, index.unreadable())
        };
        // A long load continues in its own task, and must not delay the shard's other partitions.
        let Ok(selected) = timeout(LOAD_WAIT_MAX, replica.with_index(id, &bounds, select)).await else {
            return Ok(false);
        };
        let (mut due, next, unindexed) = selected?;
        if let Some(offsets) = unindexed {
            self.skip_damage(offsets);
        }

        if due.last().is_some_and(|last| last.0 >= replica.end(id)) {
            // Readers cannot see that value yet, so it would be taken for missing.
            return Ok(false);
        }
        let mut keys: Vec<StoredKey> = Vec::new();
        let mut missing: Vec<Offset> = Vec::new();
        while let (Some(first), Some(last)) = (due.first().copied(), due.last().copied())
            && keys.iter().map(|stored| stored.key.len()).sum::<usize>() < KEY_BYTES_MAX
        {
            let (read, end) = match replica.read_keys(id, first..Offset(last.0 + 1)).await {
                // The index was loaded before the damage.
                Err(ref error)
                    if let Some(offsets) = missing_range(error).map(offsets_of)
                        && offsets.contains(&first) =>
                {
                    self.skip_damage(offsets);
                    return Ok(true);
                }
                read => read.map_err(|error| unreadable(id, &error))?,
            };
            keys.extend(read.into_iter().filter(|stored| due.remove(&stored.offset)));
            let later = due.split_off(&end.max(Offset(first.0 + 1)));
            missing.extend(std::mem::replace(&mut due, later));
        }
        keys.retain(|stored| {
            let is_retained = stored.offset >= bounds.retained.start;
            missing.extend((!is_retained).then_some(stored.offset));
            is_retained
        });
        replica.shared.keys.forget_expiries(id, &missing);
        replica.delete_keys(id, keys, ExpiryCause::Ttl).await?;
        let has_more = !due.is_empty() || next.is_some_and(|next| next <= now);
        if has_more && bounds.end < bounds.unstable_end {
            // The same values are selected again until their tombstones are below the stable offset.
            return Err(held_back(id));
        }
        if !due.is_empty() {
            return Ok(true);
        }
        self.due = next;
        Ok(has_more)
    }
}

/// Returns what stored batches reveal.
fn inspect(topic: &TopicRecord, partition: u32, read: &StableRead) -> Result<PartitionSweep, BatchError> {
    let mut found = PartitionSweep::default();
    for batch in &read.batches {
        let batch = Batch::parse(batch.clone())?;
        found.scanned = Offset(batch.header().end_offset());
        if read.is_aborted(batch.header().base_offset) {
            continue;
        }
        found.due = found.due.into_iter().chain(earliest_expiry(&batch)).min();
        found.is_misplaced =
            found.is_misplaced || (!topic.has_misplaced_keys && has_misplaced_key(topic, partition, &batch)?);
    }
    Ok(found)
}

//! A replica's state machine: applies committed entries to the shard's state and its segments.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::message;
use weft_cluster_base::ids::{LogPosition, NodeId, Offset, PartitionId, ShardId};
use weft_cluster_events::shard::{AppendResult, Outcome, State, order_for_checkpoint};
use weft_host::BoxFuture;
use weft_proto::internal::v1::{
    GroupStat, PartitionStat, SegmentFile, ShardEntry, ShardState, SnapshotManifest, StoredMembership,
};
use weft_proto::v1::AckedRange;
use weft_raft::{EncodedManifest, PinnedSnapshot, StateMachine};
use weft_storage::{Checkpointed, FrozenReplica, SegmentInfo, Staging};

use super::fetch::{IncomingSnapshot, fetch_snapshot};
use super::replica::{ReplicaState, ShardReplica};

/// Restores a replica's state from its last checkpoint, or creates an empty state.
pub(super) fn recover(shard: ShardId, checkpoint: Option<(LogPosition, Bytes)>) -> io::Result<ReplicaState> {
    let Some((at, bytes)) = checkpoint else {
        return Ok(ReplicaState { shard: State::default(), frozen: None, installing: false });
    };
    let state = decode(shard, bytes)?;
    if state.applied() != Some(at) {
        return Err(invalid(format!("the checkpoint of shard {shard} does not match position {at}")));
    }
    Ok(ReplicaState { shard: state, frozen: Some(at), installing: false })
}

fn decode(shard: ShardId, bytes: Bytes) -> io::Result<State> {
    let unreadable = |reason: String| invalid(format!("cannot decode the state of shard {shard}: {reason}"));
    let state = ShardState::decode(bytes).map_err(|error| unreadable(error.to_string()))?;
    State::from_proto(state).map_err(|error| unreadable(error.to_string()))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// The state machine of one replica.
pub(super) struct Machine {
    replica: Arc<ShardReplica>,
    /// New end offsets that are not yet published to readers.
    ends: BTreeMap<PartitionId, Offset>,
}

impl Machine {
    pub(super) fn new(replica: Arc<ShardReplica>) -> Self {
        Machine { replica, ends: BTreeMap::new() }
    }

    /// Applies an entry's outcome to the segments. The caller holds the state lock, so that a checkpoint never sees
    /// half of an entry.
    fn store(&mut self, outcome: &Outcome) -> io::Result<()> {
        for restored in outcome.restores.iter().flatten() {
            super::backup::store(&self.replica.segments, restored)?;
            self.ends.insert(restored.partition, restored.end);
        }
        for append in &outcome.appends {
            // Delay logs have no live readers, so they bypass the tail cache.
            if let AppendResult::Delayed { stored, .. } = append {
                let header = stored.header.clone();
                let body = stored.body.clone();
                // A repair omits the lost events whose tickets have ended.
                self.replica.segments.append_sparse(stored.partition, stored.base_offset, (header, body), false)?;
            }
        }
        let stored = outcome.appends.iter().filter_map(|append| match append {
            AppendResult::Stored(stored) => Some(stored),
            _ => None,
        });
        for stored in stored.chain(&outcome.timed) {
            let partition = stored.partition;
            let base = stored.base_offset;
            let end = base.0 + u64::from(stored.count);
            let segments = &self.replica.segments;
            let header = stored.header.clone();
            let body = stored.body.clone();
            match (stored.follows_gap, stored.begins_segment) {
                (true, begins) => segments.append_sparse(partition, base, (header, body), begins)?,
                (false, true) => segments.append_to_new_segment(partition, base, header, body)?,
                (false, false) => segments.append(partition, base, header, body)?,
            }
            if self.replica.has_readers(partition) {
                self.replica.record_keys(partition, &stored.header, &stored.body);
                let header = stored.header.clone();
                let body = stored.body.clone();
                self.replica.shared.cache.push(partition, base.0, end, header, body);
            }
            let before = self.ends.insert(partition, Offset(end));
            assert!(
                stored.follows_gap || before.is_none_or(|end| end == base),
                "a partition's batches must be consecutive"
            );
        }
        for trimmed in &outcome.trimmed {
            self.replica.segments.trim(trimmed.partition, trimmed.start)?;
        }
        for partition in &outcome.dropped {
            self.ends.remove(partition);
            self.replica.drop_partition(*partition)?;
        }
        Ok(())
    }
}

/// A snapshot whose files have all been received.
pub(super) struct ReceivedSnapshot {
    staging: Staging,
    state: State,
    bytes: Bytes,
}

impl ReceivedSnapshot {
    async fn fetch(
        replica: Arc<ShardReplica>,
        from: NodeId,
        at: LogPosition,
        manifest: EncodedManifest,
    ) -> io::Result<ReceivedSnapshot> {
        let shard = replica.shard;
        let read = move || -> io::Result<(SnapshotManifest, State)> {
            let manifest = SnapshotManifest::decode(manifest.bytes).map_err(|error| {
                invalid(format!("cannot decode the manifest of shard {shard} from {from}: {error}"))
            })?;
            let state = decode(shard, manifest.state.clone())?;
            Ok((manifest, state))
        };
        // A large state would stall the Raft thread for so long that peers declare this node dead.
        let (manifest, state) = replica.shared.host.run_blocking(read).await?;
        if state.applied() != Some(at) {
            return Err(invalid(format!("the snapshot of shard {shard} from {from} does not match position {at}")));
        }
        let files: Vec<SegmentInfo> = manifest.segments.iter().map(SegmentInfo::from).collect();
        let staging = fetch_snapshot(&replica, IncomingSnapshot { leader: from, state: &state, files: &files }).await?;
        Ok(ReceivedSnapshot { staging, state, bytes: manifest.state })
    }
}

impl StateMachine for Machine {
    type Applied = Outcome;
    type Staged = ReceivedSnapshot;

    fn applied(&self) -> Option<LogPosition> {
        self.replica.state().shard.applied()
    }

    fn membership(&self) -> Bytes {
        let state = self.replica.state();
        state.shard.membership().map(|membership| membership.encode_to_vec().into()).unwrap_or_default()
    }

    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<Outcome> {
        let unreadable = |reason: String| invalid(format!("cannot apply shard entry {at}: {reason}"));
        let entry = ShardEntry::decode(command).map_err(|error| unreadable(error.to_string()))?;
        let parks = entry.acks.iter().any(|ack| !ack.parked.is_empty());
        let timed = entry.timed.is_some() || !entry.restores.is_empty();
        // A restore can move the start of a partition, too.
        let trims = !entry.trims.is_empty() || !entry.restores.is_empty();
        let settles = trims || !entry.acks.is_empty() || !entry.drop_groups.is_empty() || !entry.drop_topics.is_empty();
        let settles = settles || !entry.output_progress.is_empty();
        let concerns_groups = trims || !entry.put_groups.is_empty() || !entry.outbox_sent.is_empty();
        let concerns_groups = concerns_groups || entry.acks.iter().any(|ack| !ack.redrive.is_empty());
        let has_outputs = entry.acks.iter().any(|ack| !ack.outputs.is_empty());
        let has_settings = !entry.put_partitions.is_empty() || entry.write_mode.is_some();
        let accepts_loss = entry.trims.iter().any(|trim| trim.lost.is_some());
        let mut outcome = Outcome::default();
        let replica = self.replica.clone();
        let mut state = replica.state();
        state.shard.apply(at, entry, &mut outcome).map_err(|error| unreadable(error.to_string()))?;
        assert_eq!(state.shard.applied(), Some(at), "the state must be at the entry whose events are stored");
        self.store(&outcome)?;
        for id in &outcome.transactional {
            replica.mark_transactional(*id);
            // Publishing the unchanged end wakes the readers that wait at the stable offset.
            self.ends.extend(state.shard.partition(*id).map(|partition| (*id, partition.visible_end())));
        }
        let is_compacted = |id: &PartitionId| state.shard.partition(*id).is_some_and(|it| it.retention().compacted());
        let has_keys = state.shard.partitions_with_retention().next().is_some() && self.ends.keys().any(is_compacted);
        drop(state);
        if has_keys || has_settings {
            replica.keys_changed.notify_one();
        }
        if accepts_loss {
            replica.shared.storage.request_repair();
        }
        if has_outputs {
            replica.announce_outputs();
        }
        if !outcome.transactions.is_empty() {
            replica.transactions_changed.notify_one();
        }
        if timed || has_settings || outcome.appends.iter().any(|append| matches!(append, AppendResult::Delayed { .. }))
        {
            replica.timers.send_replace(());
        }
        if parks {
            replica.shared.outboxes.send_replace(());
        }
        if settles && replica.settled.receiver_count() > 0 {
            replica.settled.send_replace(());
        }
        if concerns_groups {
            replica.groups_changed.send_replace(());
        }
        Ok(outcome)
    }

    fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<Bytes>) {
        // weft-raft encoded the membership. If it cannot be decoded, the previous one is kept.
        let membership = membership.and_then(|bytes| StoredMembership::decode(bytes).ok());
        self.replica.state().shard.apply_raft_entry(at, membership);
    }

    fn publish(&mut self) {
        self.replica.publish(std::mem::take(&mut self.ends));
    }

    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>> {
        let segments = &self.replica.segments;
        segments.needs_flush().then(|| {
            let segments = segments.clone();
            Box::pin(async move { segments.flush_ready().await }) as BoxFuture<'static, io::Result<()>>
        })
    }

    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>> {
        let (applied, state, extents) = {
            let state = self.replica.state();
            (state.shard.applied(), state.shard.to_proto(), self.replica.segments.extents())
        };
        let segments = self.replica.segments.clone();
        let host = self.replica.shared.host.clone();
        Box::pin(async move {
            let at = applied.ok_or_else(|| invalid("an empty state has no snapshot".to_owned()))?;
            let (files, pin) = segments.manifest(extents).await?;
            let segments = files.iter().map(SegmentFile::from).collect();
            let bytes = host.run_blocking(move || encode_manifest(&state, segments)).await;
            Ok((at, EncodedManifest { bytes }, pin))
        })
    }

    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: EncodedManifest,
    ) -> BoxFuture<'static, io::Result<ReceivedSnapshot>> {
        let replica = self.replica.clone();
        Box::pin(async move {
            let shard = replica.shard;
            tracing::debug!(%shard, %from, %at, "fetching a snapshot");
            let received = ReceivedSnapshot::fetch(replica, from, at, manifest).await?;
            let expected = received.state.membership().map(Message::encode_to_vec).unwrap_or_default();
            if expected != membership {
                tracing::debug!(%shard, "the snapshot's membership is newer than its state");
            }
            Ok(received)
        })
    }

    fn install(&mut self, at: LogPosition, staged: ReceivedSnapshot) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            tracing::info!(shard = %self.replica.shard, %at, "installing a snapshot");
            let ReceivedSnapshot { staging, state: received, bytes } = staged;
            // A checkpoint now would pair the old state with the new files. That remains so after a failure.
            self.replica.state().installing = true;
            // Cached batches can belong to aborted transactions that the new state has forgotten.
            self.replica.reload();
            staging.commit(at, bytes).await?;
            {
                let mut state = self.replica.state();
                state.installing = false;
                state.shard = received;
                self.replica.purges.fetch_add(1, std::sync::atomic::Ordering::Release);
                state.frozen = Some(at);
            }
            self.ends.clear();
            self.replica.reload();
            Ok(())
        })
    }
}

/// Encodes a `SnapshotManifest` without a second copy of the state.
fn encode_manifest(state: &ShardState, segments: Vec<SegmentFile>) -> Bytes {
    /// The number of the field `SnapshotManifest.state`.
    const STATE_FIELD: u32 = 1;
    let files = SnapshotManifest { state: Bytes::new(), segments };
    let mut bytes = Vec::with_capacity(message::encoded_len(STATE_FIELD, state) + files.encoded_len());
    message::encode(STATE_FIELD, state, &mut bytes);
    files.encode(&mut bytes).expect("a Vec grows");
    bytes.into()
}

/// Exposes a replica to the storage's checkpoints.
pub(super) struct Checkpoints(pub(super) Arc<ShardReplica>);

impl Checkpointed for Checkpoints {
    fn freeze(&self, force: bool) -> Option<FrozenReplica> {
        let (at, mut state, extents) = {
            let state = self.0.state();
            let applied = state.shard.applied()?;
            if state.installing || state.frozen == Some(applied) && !force {
                return None;
            }
            (applied, state.shard.to_proto(), self.0.segments.extents())
        };
        order_for_checkpoint(&mut state);
        Some(FrozenReplica { at, state: state.encode_to_vec().into(), extents })
    }

    fn checkpointed(&self, at: LogPosition) {
        // Record the position here and not in `freeze`, so that a checkpoint that failed on a full disk is retried even
        // if nothing is applied meanwhile.
        {
            let mut state = self.0.state();
            assert!(state.shard.applied() >= Some(at), "a checkpoint must not be ahead of the applied state");
            state.frozen = state.frozen.max(Some(at));
        }
        self.0.checkpointed(at);
    }

    fn batch_bodies(&self, entry: &Bytes) -> Vec<(PartitionId, Bytes)> {
        super::batch_bodies::of(&self.0, entry)
    }

    fn is_read(&self) -> bool {
        self.0.leadership().acting || self.0.group().is_some_and(|group| group.has_readers())
    }
}

/// The maximum number of acked ranges above a cursor that are reported in statistics.
const REPORTED_ACK_RANGES_MAX: usize = 1_000;

/// Returns a partition's offsets, size and cursors, or `None` if the shard lacks the partition. The epoch is left at 0.
pub(super) fn stat(replica: &ShardReplica, id: PartitionId) -> Option<PartitionStat> {
    let bytes = replica.segments.bytes(id);
    let state = replica.state();
    let partition = state.shard.partition(id)?;
    let shard = &state.shard;
    let redrives = shard.redrives();
    let group = |(group, state): (weft_cluster_base::ids::GroupId, &weft_cluster_events::shard::Group)| GroupStat {
        group: group.0,
        acked_below: state.cursor.acked_below(),
        acked_above: state.cursor.acked_above(),
        acked: state
            .cursor
            .ranges()
            .take(REPORTED_ACK_RANGES_MAX)
            .map(|(first, last)| AckedRange { first, last })
            .collect(),
        retrying: (state.failed.len() + redrives.pending(id, group, 0).count()) as u64,
        expired: state.expired,
        missed: state.missed,
        members: replica.dispatchers.members(id.topic, group),
        flow: replica.dispatchers.flow(id, group),
        failing: crate::dispatch::failing(replica, shard, id, group),
    };
    let schedules = state.shard.schedules().iter().filter(|(_, progress)| progress.partition == id);
    Some(PartitionStat {
        topic: id.topic.0,
        partition: id.index,
        start_offset: partition.first_offset().0,
        end_offset: partition.visible_end().0,
        stable_offset: partition.reported_stable_offset(),
        gaps: partition.gaps(),
        bytes,
        epoch: 0,
        groups: partition.groups().map(group).collect(),
        since_offset: 0,
        observers: replica.observers.of(id),
        schedules: schedules.map(|(id, progress)| progress.to_proto(id)).collect(),
        delayed: state.shard.delayed().count_of(id),
        pending_outputs: state.shard.outputs().pending_of(id),
        rewritten_below: partition.compaction().rewritten.0,
        acting_ms: replica.acting_ms(),
        event_bytes_max: partition.event_bytes_max(),
    })
}

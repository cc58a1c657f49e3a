//! Moves due events from their delay logs to their partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, EVENT_BYTES_MAX, Envelope, Limits, Packer};
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::shard::DueEvent;
use weft_proto::internal::v1::Fire;

use super::super::replica::ShardReplica;
use super::{EVENTS_PER_TURN, TURN_BYTES_MAX};

/// Events are prefetched this long before they are due.
const AHEAD_MS: i64 = 100;
/// The maximum prefetched bytes per shard. The last read may exceed it.
const AHEAD_BYTES_MAX: usize = 256 << 10;
/// The size of a read when several wanted events are close together.
const READ_BYTES_MAX: usize = 64 << 10;
/// Tickets within this distance are cheaper to fetch with one read than with two.
const NEAR: u64 = 16;

/// Prefetches events that are due soon, so that publishing them does not wait for the disk.
#[derive(Default)]
pub(super) struct Prefetcher {
    prefetched: BTreeMap<u64, DelayedEvent>,
    /// The tickets that are being committed. The shard's state still lists them as waiting.
    taken: BTreeSet<u64>,
    /// Tickets that no replica has. They are skipped, so that they do not hold up the others.
    pub(super) lost: Vec<Range<u64>>,
}

/// An event as stored in its delay log.
struct DelayedEvent {
    envelope: Envelope,
    record: Bytes,
    time_ms: i64,
}

impl Prefetcher {
    pub(super) fn is_lost(&self, due: &DueEvent) -> bool {
        self.lost.iter().any(|lost| lost.contains(&due.ticket))
    }

    /// Prefetches events for as long as it is polled. Cancel-safe.
    pub(super) async fn prefetch(&mut self, replica: &ShardReplica) -> Infallible {
        loop {
            match self.fill(replica).await {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Reads the events that are due soon and not yet prefetched. Returns the time until the next call, or `None` to
    /// wait for a change.
    async fn fill(&mut self, replica: &ShardReplica) -> Option<Duration> {
        let (now, soon, next) = {
            let state = replica.state();
            let now = replica.log_time(state.shard.log_time());
            let delayed = state.shard.delayed();
            let soon = delayed.by_due().take_while(|due| due.at.0 <= now.0 + AHEAD_MS).take(EVENTS_PER_TURN);
            let soon: Vec<DueEvent> = soon.collect();
            (now, soon.clone(), delayed.by_due().nth(soon.len()).map(|next| next.at))
        };
        let tickets = soon.iter().map(|due| due.ticket).filter(|ticket| !self.taken.contains(ticket));
        let wanted: BTreeSet<u64> = tickets.collect();
        // Drop prefetched events that were cancelled.
        self.prefetched.retain(|ticket, _| wanted.contains(ticket));
        for due in soon.iter().filter(|due| wanted.contains(&due.ticket)) {
            if self.prefetched.contains_key(&due.ticket) {
                continue;
            }
            let bytes: usize = self.prefetched.values().map(|event| event.record.len()).sum();
            if bytes >= AHEAD_BYTES_MAX {
                return None;
            }
            // A read error is reported when the event becomes due.
            read(replica, due, &wanted, &mut self.prefetched).await.ok()?;
        }
        // Wait at least half of `AHEAD_MS`, so that several events are read at a time.
        let wait = (next?.0 - now.0 - AHEAD_MS / 2).max(AHEAD_MS / 2);
        Some(Duration::from_millis(wait.unsigned_abs()))
    }

    /// Packs due events into batches for their partitions, in due order, up to `TURN_BYTES_MAX`.
    pub(super) async fn fires(&mut self, replica: &ShardReplica, due: &[DueEvent]) -> io::Result<Vec<Fire>> {
        self.taken.clear();
        let wanted: BTreeSet<u64> = due.iter().map(|due| due.ticket).collect();
        let mut packing = BTreeMap::<PartitionId, Packing>::new();
        let mut fires = Vec::new();
        let mut bytes = 0;
        for due in due {
            if !self.prefetched.contains_key(&due.ticket) {
                read(replica, due, &wanted, &mut self.prefetched).await?;
            }
            let event = self.prefetched.remove(&due.ticket).ok_or_else(|| {
                let message = format!("no event at offset {} of {}", due.ticket, due.bucket);
                io::Error::new(io::ErrorKind::InvalidData, message)
            })?;
            self.taken.insert(due.ticket);
            let packing = packing.entry(due.partition).or_insert_with(|| Packing::new(due.partition));
            if packing.push(due.ticket, &event).is_err() {
                fires.extend(packing.take().map_err(damaged)?);
                packing.push(due.ticket, &event).map_err(damaged)?;
            }
            bytes += event.record.len();
            if bytes >= TURN_BYTES_MAX {
                break;
            }
        }
        for mut packing in packing.into_values() {
            fires.extend(packing.take().map_err(damaged)?);
        }
        Ok(fires)
    }
}

/// Reads a due event into `prefetched`, together with nearby later events that are in `wanted`.
async fn read(
    replica: &ShardReplica,
    due: &DueEvent,
    wanted: &BTreeSet<u64>,
    prefetched: &mut BTreeMap<u64, DelayedEvent>,
) -> io::Result<()> {
    let near = wanted.range(due.ticket + 1..=due.ticket + NEAR).next().is_some();
    let bytes_max = if near { READ_BYTES_MAX } else { 1 };
    for batch in replica.read_stored(due.bucket, Offset(due.ticket), bytes_max).await? {
        let batch = Batch::parse(batch).map_err(damaged)?;
        let header = batch.header();
        for ((index, record), envelope) in batch.records().map_err(damaged)?.zip(batch.envelopes()) {
            let ticket = header.base_offset + u64::from(index);
            if wanted.contains(&ticket) {
                let time_ms = header.min_time_ms.saturating_add(i64::from(envelope.time_delta_ms));
                // Copy the record, so that it does not keep the whole read buffer in memory.
                let record = Bytes::copy_from_slice(&record);
                prefetched.insert(ticket, DelayedEvent { envelope, record, time_ms });
            }
        }
    }
    Ok(())
}

/// The next batch for a partition.
struct Packing {
    partition: PartitionId,
    packer: Packer,
    tickets: Vec<u64>,
}

impl Packing {
    fn new(partition: PartitionId) -> Packing {
        let packer = Packer::new(Limits { event_bytes: EVENT_BYTES_MAX, ..Limits::default() });
        Packing { partition, packer, tickets: Vec::new() }
    }

    fn push(&mut self, ticket: u64, event: &DelayedEvent) -> Result<(), BatchError> {
        self.packer.push_record(event.envelope, &event.record, event.time_ms)?;
        self.tickets.push(ticket);
        Ok(())
    }

    fn take(&mut self) -> Result<Option<Fire>, BatchError> {
        if self.tickets.is_empty() {
            return Ok(None);
        }
        let topic = self.partition.topic.0;
        let partition = self.partition.index;
        let packed = self.packer.finish(Some((topic, partition)), None)?;
        Ok(Some(Fire { topic, partition, tickets: std::mem::take(&mut self.tickets), packed }))
    }
}

fn damaged(error: BatchError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

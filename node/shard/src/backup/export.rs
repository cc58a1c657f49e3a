//! Exports the parts of a partition that subscribers cannot read: its delayed events and its pending redeliveries.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, HEADER_BYTES, Header};
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_cluster_events::cut::partition_export;
use weft_cluster_events::rejections;
use weft_cluster_events::shard::DelayedEvents;
use weft_cluster_membership::range_repair::MissingCause;
use weft_proto::internal::v1::ExportQuery;
use weft_proto::v1::{Error, PartitionExport};

use crate::ShardManager;
use crate::repair::{lost_events, missing_range};
use crate::replica::ShardReplica;

/// A page ends with the batch that reaches this size.
const PAGE_BYTES: usize = 512 << 10;
/// A page ends after this many batches, because each takes a read.
const PAGE_BATCHES: usize = 1_024;

/// A batch of a delay log, and the delivery time of its events.
type DelayedBatch = (Batch, Millis);

impl ShardManager {
    /// Returns one page of a partition's export as the shard leader.
    ///
    /// # Errors
    ///
    /// `NOT_OWNER`, `NOT_READY`, or `CORRUPT` if a delay log cannot be read. A page ends before lost events, and the error
    /// of the next page names their tickets.
    pub async fn export(&self, query: ExportQuery) -> Result<PartitionExport, Error> {
        let id = PartitionId { topic: TopicId(query.topic), index: query.partition };
        let replica = self.replica_of(id)?;
        replica.confirm().await?;
        let (batches, next_ticket) = read_page(&replica, id, query.from_ticket).await?;

        // Under one lock, so that each event of the page is either still waiting or below the end offset.
        let (mut export, waiting): (_, Vec<Vec<Range<u32>>>) = {
            let state = replica.state();
            let waiting = batches.iter().map(|(batch, _)| waiting_runs(state.shard.delayed(), id, batch.header()));
            (PartitionExport { next_ticket, ..partition_export(&state.shard, &query)? }, waiting.collect())
        };
        for ((batch, due), runs) in batches.iter().zip(waiting) {
            export.delayed.extend(exported(batch, &runs, *due).map_err(|error| unreadable(id, error))?);
        }
        Ok(export)
    }
}

/// Reads the batches that hold waiting events, from ticket `next` on. Also returns the first ticket of the next page.
async fn read_page(
    replica: &ShardReplica,
    id: PartitionId,
    first: u64,
) -> Result<(Vec<DelayedBatch>, Option<u64>), Error> {
    let first_waiting = |from| replica.state().shard.delayed().waiting_in(id, from..u64::MAX).next();
    let mut batches = Vec::new();
    let mut bytes = 0;
    let mut next = first;
    while let Some(due) = first_waiting(next) {
        if bytes >= PAGE_BYTES || batches.len() == PAGE_BATCHES {
            return Ok((batches, Some(due.ticket)));
        }
        let packed = match replica.read_stored(due.bucket, Offset(due.ticket), 1).await {
            Ok(read) => read.into_iter().next(),
            // Even an empty page is useful: the first one has the redeliveries.
            Err(_) if due.ticket > first => return Ok((batches, Some(due.ticket))),
            Err(_) if first_waiting(next) != Some(due) => continue,
            Err(error) => return Err(read_failure(replica, id, due.ticket, &error)),
        };
        match packed.map(Batch::parse).transpose().map_err(|error| unreadable(id, error))? {
            Some(batch) => {
                next = batch.header().end_offset();
                bytes += batch.plain_len();
                batches.push((batch, due.at));
            }
            None if first_waiting(next) == Some(due) => return Err(unreadable(id, "an event is missing")),
            // The event was delivered or cancelled meanwhile, and its delay log was deleted.
            None => {}
        }
    }
    Ok((batches, None))
}

/// Converts the failure to read ticket `first` to the error for a client. The CLI of 0.6 parses its message.
fn read_failure(replica: &ShardReplica, id: PartitionId, first: u64, error: &io::Error) -> Error {
    match missing_range(error) {
        Some(missing) if missing.cause == MissingCause::Lost && missing.offsets.contains(&first) => {
            let last = replica.state().shard.delayed().waiting_in(id, first..missing.offsets.end).last();
            let last = last.map_or(first, |due| due.ticket);
            let message = format!(
                "the delayed events with tickets {first} to {last} of partition {} are damaged, and no replica has an intact copy; \
                 see `weft cluster status`",
                id.index
            );
            lost_events(id, first, last, message)
        }
        Some(_) => unreadable(id, format_args!("ticket {first} is damaged, and not repaired yet")),
        None => unreadable(id, error),
    }
}

/// Returns the ranges of a batch's events that are still waiting.
fn waiting_runs(delayed: &DelayedEvents, id: PartitionId, header: &Header) -> Vec<Range<u32>> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for due in delayed.waiting_in(id, header.base_offset..header.end_offset()) {
        let index = u32::try_from(due.ticket - header.base_offset).expect("the ticket is within the batch");
        match runs.last_mut() {
            Some(run) if run.end == index => run.end += 1,
            _ => runs.push(index..index + 1),
        }
    }
    runs
}

/// Returns a batch for each range, with the delivery time as its log time.
fn exported(batch: &Batch, runs: &[Range<u32>], due: Millis) -> Result<Vec<Bytes>, BatchError> {
    let with_due = |part: Bytes| {
        let header = Header { log_time_ms: due.0, producer: None, ..Header::read(&part)? };
        Ok([&header.write()[..], &part[HEADER_BYTES..]].concat().into())
    };
    batch.parts(runs)?.into_iter().map(with_due).collect()
}

fn unreadable(id: PartitionId, cause: impl std::fmt::Display) -> Error {
    rejections::corrupt(format!("cannot read the delayed events of partition {id} on this node: {cause}"))
}

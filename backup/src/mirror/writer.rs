//! Appends batches to a mirrored partition.

use bytes::Bytes;
use weft_batch::Batch;
use weft_proto::v1::{MirrorPartitionRequest, MirrorStep, MirroredEvent, RestoreChunk, RestoreProgress};

use super::Standby;
use crate::error::Error;
use crate::restore::chunks::Chunker;

/// Sends batches in chunks. After an error, get a new writer and continue from its end.
pub struct PartitionWriter {
    standby: Standby,
    topic: u32,
    partition: u32,
    stored: RestoreProgress,
    chunker: Chunker,
    end: u64,
    /// See `weft.v1.MirrorStep.source_mark`.
    pub(super) source_mark: u64,
}

impl PartitionWriter {
    pub(super) fn new(standby: Standby, topic: u32, partition: u32, stored: RestoreProgress) -> PartitionWriter {
        let source_mark = stored.mirrored.unwrap_or_default().source_mark;
        PartitionWriter {
            standby,
            topic,
            partition,
            stored,
            chunker: Chunker::default(),
            end: stored.end_offset,
            source_mark,
        }
    }

    /// Returns the offset from which to continue. It is 0 if nothing has been copied.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the last stored event, with the term and log time of its batch as it was pushed.
    pub fn last_event(&self) -> Option<MirroredEvent> {
        self.stored.mirrored?.last_event
    }

    /// Adds a batch at or after the end. Readers skip any offsets in between.
    ///
    /// # Errors
    /// The standby has not stored the previous chunk.
    pub async fn push(&mut self, batch: &Batch) -> Result<(), Error> {
        if let Some(full) = self.chunker.push(batch) {
            self.send(full).await?;
        }
        self.end = batch.header().end_offset();
        Ok(())
    }

    /// Stores the remaining batches, and moves the partition's end to at least `end`.
    ///
    /// # Errors
    /// The standby has not stored them.
    pub async fn finish(mut self, end: u64) -> Result<(), Error> {
        self.end = self.end.max(end);
        if self.end == self.stored.end_offset {
            return Ok(());
        }
        let rest = self.chunker.take().unwrap_or_default();
        self.send(rest).await
    }

    async fn send(&mut self, batches: Vec<Bytes>) -> Result<(), Error> {
        let request = MirrorPartitionRequest {
            topic: self.topic,
            partition: self.partition,
            chunk: Some(RestoreChunk { batches, ..RestoreChunk::default() }),
            step: Some(MirrorStep {
                from_offset: self.stored.end_offset,
                end_offset: self.end,
                source_mark: self.source_mark,
                ..MirrorStep::default()
            }),
            ticks: None,
        };
        self.stored = self.standby.send(request).await?;
        Ok(())
    }
}

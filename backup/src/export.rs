//! Backs up the parts of a partition that subscribers cannot read: delayed events and pending redeliveries.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, Header};
use weft_proto::v1::CutTickets;
use weft_sdk::{ErrorCode, PartitionDescription, TopicDescription};

use crate::api;
use crate::cursors::SavedOffsets;
use crate::error::Error;
use crate::location;
use crate::manifest::Partition;
use crate::object::{Object, ObjectWriter};
use crate::partition::PartitionBackup;

const DELIVERED: &str = "delayed events were delivered before they were copied";

/// The pending work that a partition's description reports. A partition without any is not exported.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pending {
    /// The number of delayed events.
    pub(crate) delayed: u64,
    /// Whether a group has events that await redelivery.
    retries: bool,
}

impl Pending {
    /// Returns the pending work of each partition of a topic.
    pub(crate) fn of(topic: &TopicDescription) -> Vec<Pending> {
        let cursors = topic.groups.iter().flat_map(|group| &group.cursors);
        let retrying: BTreeSet<u32> = cursors.filter(|it| it.retrying > 0).map(|cursor| cursor.partition).collect();
        let pending = |partition: &PartitionDescription| Pending {
            delayed: partition.delayed(),
            retries: retrying.contains(&partition.partition),
        };
        topic.partitions.iter().map(pending).collect()
    }
}

/// The delayed events that have been exported. Consecutive numbers replace their tickets.
#[derive(Default)]
struct DelayedExport {
    objects: Vec<Object>,
    writer: ObjectWriter,
    count: u64,
}

impl PartitionBackup {
    pub(crate) fn has_delayed(&self) -> bool {
        self.cut.as_ref().map_or(self.pending.delayed > 0, |cut| cut.delayed.is_some())
    }

    /// Writes the delayed events. Returns a partition that has only them and the redeliveries.
    pub(crate) async fn export(&mut self) -> Result<Partition, Error> {
        let at_cut = self.cut.as_ref().and_then(|cut| cut.delayed);
        let tickets_below = at_cut.map_or(u64::MAX, |tickets| tickets.next);
        let mut redeliveries = self.cut.as_ref().map(|cut| cut.redeliveries.clone()).unwrap_or_default();
        let mut export = DelayedExport::default();
        let mut tickets = SavedOffsets::default();

        let mut next_ticket = (self.has_delayed() || self.cut.is_none() && self.pending.retries).then_some(0);
        while let Some(from_ticket) = next_ticket.filter(|ticket| *ticket < tickets_below) {
            let page = self.client.backups().export_partition(&self.topic, self.partition, from_ticket).await?;
            next_ticket = page.next_ticket;
            if self.cut.is_none() {
                // An event that became due since the backup began is no longer among the delayed ones.
                self.end = self.end.max(page.end_offset);
                redeliveries.extend(page.redeliveries.into_iter().map(|pending| (pending.group, pending.offsets)));
            }
            for packed in page.delayed {
                let header = Header::read(&packed).map_err(|error| self.corrupt(&error))?;
                if header.base_offset < tickets_below {
                    tickets.push(header.base_offset..header.end_offset());
                    self.add_delayed(&mut export, packed).await?;
                }
            }
        }

        if let Some(at_cut) = at_cut.filter(|at_cut| export.count < at_cut.count) {
            match self.add_delivered(&mut export, at_cut, &tickets).await {
                Err(Error::Cluster(error)) if error.code() == ErrorCode::OffsetTrimmed => {
                    return Err(self.overtaken(DELIVERED));
                }
                added => added?,
            }
        }
        export.objects.extend(self.write(&mut export.writer, location::delayed(&self.directory)).await?);
        Ok(Partition { delayed: export.objects, redeliveries, ..Partition::default() })
    }

    /// Adds the events that became due between the cut and the export, which are in the partition beyond the cut.
    async fn add_delivered(
        &mut self,
        export: &mut DelayedExport,
        at_cut: CutTickets,
        exported: &SavedOffsets,
    ) -> Result<(), Error> {
        let mut delivered = api::delivered_since_cut(&self.client, &self.topic, self.partition, at_cut).await?;
        delivered.retain(|ticket, _| !exported.contains(*ticket));
        let offsets: BTreeSet<u64> = delivered.into_values().collect();
        let Some((&first, &last)) = offsets.first().zip(offsets.last()) else { return Ok(()) };
        self.wait_for_transactions(last + 1).await?;

        let expected = export.count + offsets.len() as u64;
        let mut observer = self.observe(self.partition, first).await?;
        while export.count < expected {
            let stored = observer.next_batch().await?.filter(|stored| stored.batch.header().base_offset <= last);
            let batch = stored.ok_or_else(|| self.overtaken(DELIVERED))?.batch;
            let indexes =
                (0..batch.count()).filter(|index| offsets.contains(&(batch.header().base_offset + u64::from(*index))));
            let events: Vec<_> = indexes.map(|index| index..index + 1).collect();
            for packed in batch.parts(&events).map_err(|error| self.corrupt(&error))? {
                self.add_delayed(export, packed).await?;
            }
        }
        Ok(())
    }

    async fn add_delayed(&mut self, export: &mut DelayedExport, packed: Bytes) -> Result<(), Error> {
        let batch = numbered(packed, export.count).map_err(|error| self.corrupt(&error))?;
        if !export.writer.takes(&batch, false) {
            export.objects.extend(self.write(&mut export.writer, location::delayed(&self.directory)).await?);
        }
        export.writer.push(&batch);
        export.count = batch.header().end_offset();
        (self.progress)(batch.bytes().len() as u64);
        Ok(())
    }

    fn corrupt(&self, error: &BatchError) -> Error {
        Error::Refused(format!("a node returned a corrupt delayed event of topic {}: {error}", self.topic))
    }
}

/// Replaces a batch's tickets with consecutive numbers, starting at `first`.
fn numbered(packed: Bytes, first: u64) -> Result<Batch, BatchError> {
    let batch = Batch::parse(packed)?;
    batch.check_body()?;
    let header = Header { base_offset: first, ..*batch.header() };
    Batch::parse([&header.write()[..], &batch.body()[..]].concat().into())
}

//! Backs up the parts of a partition that subscribers cannot read: delayed events and pending redeliveries.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_batch::{Batch, BatchError, Header};
use weft_sdk::{PartitionDescription, TopicDescription};

use crate::error::Error;
use crate::location;
use crate::manifest::Partition;
use crate::object::ObjectWriter;
use crate::partition::PartitionBackup;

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

impl PartitionBackup {
    /// Writes the delayed events. Returns a partition that has only them and the redeliveries.
    pub(crate) async fn export(&mut self) -> Result<Partition, Error> {
        let index = u32::try_from(self.partition).expect("a topic has at most 1,024");
        let directory = location::delayed(&self.directory);
        let mut exported = Partition::default();
        let mut writer = ObjectWriter::default();
        let mut count = 0;
        let mut next_ticket = (self.pending.delayed > 0 || self.pending.retries).then_some(0);
        while let Some(from_ticket) = next_ticket {
            let page = self.client.backups().export_partition(&self.topic, index, from_ticket).await?;
            next_ticket = page.next_ticket;
            // An event that became due since the backup began is no longer among the delayed ones.
            self.end = self.end.max(page.end_offset);
            exported.redeliveries.extend(page.redeliveries.into_iter().map(|pending| (pending.group, pending.offsets)));
            for packed in page.delayed {
                let batch = numbered(packed, count).map_err(|error| {
                    Error::Refused(format!("a node returned a corrupt delayed event of topic {}: {error}", self.topic))
                })?;
                if !writer.takes(&batch, false) {
                    exported.delayed.extend(self.write(&mut writer, directory.clone()).await?);
                }
                writer.push(&batch);
                count = batch.header().end_offset();
                (self.progress)(batch.bytes().len() as u64);
            }
        }
        exported.delayed.extend(self.write(&mut writer, directory).await?);
        Ok(exported)
    }
}

/// Replaces a batch's tickets with consecutive numbers, starting at `first`.
fn numbered(packed: Bytes, first: u64) -> Result<Batch, BatchError> {
    let batch = Batch::parse(packed)?;
    batch.check_body()?;
    let header = Header { base_offset: first, ..*batch.header() };
    Batch::parse([&header.write()[..], &batch.body()[..]].concat().into())
}

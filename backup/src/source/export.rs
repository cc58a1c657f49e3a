//! Reads the parts of a partition that subscribers cannot read: delayed events and pending redeliveries.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_batch::{Batch, BatchError, Header, REPLACE};
use weft_proto::v1::CutTickets;
use weft_sdk::{ErrorCode, PartitionDescription, TopicDescription};

use crate::api;
use crate::error::Error;
use crate::source::cursors::SavedOffsets;
use crate::source::reader::{PartitionReader, lost_range};

const DELIVERED: &str = "delayed events were delivered before they were copied";

/// The pending work that a partition's description reports. A partition without any is not exported.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pending {
    /// The number of delayed events.
    pub(crate) delayed: u64,
    /// Whether a group has events that await redelivery.
    pub(crate) retries: bool,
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

/// Reads a partition's delayed events in pages. Consecutive numbers replace their tickets.
pub(crate) struct DelayedExport {
    reader: PartitionReader,
    /// Taken when the last page is read.
    at_cut: Option<CutTickets>,
    next_ticket: Option<u64>,
    /// Whether the pages continue beyond the cut, because one of its events has been replaced.
    reads_replacements: bool,
    tickets: SavedOffsets,
    count: u64,
    /// The highest end offset of any page.
    pub(crate) end_offset: u64,
    pub(crate) redeliveries: BTreeMap<u32, Vec<u64>>,
}

impl DelayedExport {
    /// Exports the events that were delayed at a cut, or else the current ones.
    pub(crate) fn new(reader: PartitionReader, at_cut: Option<CutTickets>) -> DelayedExport {
        let tickets = SavedOffsets::default();
        DelayedExport {
            reader,
            at_cut,
            next_ticket: Some(0),
            reads_replacements: false,
            tickets,
            count: 0,
            end_offset: 0,
            redeliveries: BTreeMap::new(),
        }
    }

    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<Batch>>, Error> {
        if let Some(from_ticket) = self.next_ticket {
            return self.waiting(from_ticket).await.map(Some);
        }
        let Some(at_cut) = self.at_cut else { return Ok(None) };
        if !self.reads_replacements && self.count >= at_cut.count {
            return Ok(None);
        }
        match self.ended(at_cut).await {
            Err(error) if error.code() == Some(ErrorCode::OffsetTrimmed) => Err(self.reader.overtaken(DELIVERED)),
            ended => ended.map(Some),
        }
    }

    /// Like `next_page`, but skips lost events, and adds the start and end of their tickets to `lost`.
    pub(crate) async fn next_intact_page(
        &mut self,
        lost: &mut BTreeMap<u64, u64>,
        needs_redeliveries: bool,
    ) -> Result<Option<Vec<Batch>>, Error> {
        // Without a cut, only the first page has the redeliveries.
        let is_required = needs_redeliveries && self.next_ticket == Some(0);
        let tickets = match self.next_page().await {
            Err(Error::Cluster(error)) if !is_required => lost_range(&error).ok_or(Error::Cluster(error))?,
            page => return page,
        };
        let needed_below = match self.at_cut {
            Some(at_cut) if !self.reads_replacements => at_cut.next,
            _ => u64::MAX,
        };
        if tickets.start < needed_below {
            lost.insert(tickets.start, tickets.end.min(needed_below));
        }
        self.next_ticket = Some(tickets.end).filter(|ticket| *ticket < needed_below);
        Ok(Some(Vec::new()))
    }

    async fn waiting(&mut self, from_ticket: u64) -> Result<Vec<Batch>, Error> {
        let tickets_below = self.at_cut.map_or(u64::MAX, |tickets| tickets.next);
        let page = self.reader.export(from_ticket).await?;
        self.next_ticket = page.next_ticket.filter(|ticket| self.reads_replacements || *ticket < tickets_below);
        self.end_offset = self.end_offset.max(page.end_offset);
        self.redeliveries.extend(page.redeliveries.into_iter().map(|pending| (pending.group, pending.offsets)));

        let mut batches = Vec::new();
        for packed in page.delayed {
            let header = Header::read(&packed).map_err(|error| self.corrupt(&error))?;
            if header.base_offset < tickets_below {
                self.tickets.push(header.base_offset..header.end_offset());
                batches.push(self.number(packed)?);
            } else if self.reads_replacements && is_replacement(&packed) {
                batches.push(self.number(packed)?);
            }
        }
        Ok(batches)
    }

    /// Looks for the events of the cut that were no longer waiting.
    async fn ended(&mut self, at_cut: CutTickets) -> Result<Vec<Batch>, Error> {
        let PartitionReader { client, topic, partition, .. } = &self.reader;
        let ended = api::ended_since_cut(client, topic, *partition, at_cut).await?;
        if ended.has_replacements && !self.reads_replacements {
            // A replacement has a higher ticket, so reading to the end finds it. A restore keeps the last event of each ID.
            self.reads_replacements = true;
            return self.waiting(at_cut.next).await;
        }
        self.at_cut = None;
        self.delivered(ended.delivered_tickets).await
    }

    /// Returns the events that became due between the cut and the export, which are in the partition beyond the cut.
    async fn delivered(&mut self, mut delivered: BTreeMap<u64, u64>) -> Result<Vec<Batch>, Error> {
        delivered.retain(|ticket, _| !self.tickets.contains(*ticket));
        let offsets: BTreeSet<u64> = delivered.into_values().collect();
        let Some((&first, &last)) = offsets.first().zip(offsets.last()) else { return Ok(Vec::new()) };
        self.reader.wait_for_transactions(last + 1).await?;

        let mut batches = Vec::new();
        let mut observer = self.reader.subscriber(first).until_end().observe().await?;
        while batches.len() < offsets.len() {
            let stored = observer.next_batch().await?.filter(|stored| stored.batch.header().base_offset <= last);
            let batch = stored.ok_or_else(|| self.reader.overtaken(DELIVERED))?.batch;
            let indexes =
                (0..batch.count()).filter(|index| offsets.contains(&(batch.header().base_offset + u64::from(*index))));
            let events: Vec<_> = indexes.map(|index| index..index + 1).collect();
            for packed in batch.parts(&events).map_err(|error| self.corrupt(&error))? {
                batches.push(self.number(packed)?);
            }
        }
        Ok(batches)
    }

    fn number(&mut self, packed: Bytes) -> Result<Batch, Error> {
        let batch = numbered(packed, self.count).map_err(|error| self.corrupt(&error))?;
        self.count = batch.header().end_offset();
        Ok(batch)
    }

    fn corrupt(&self, error: &BatchError) -> Error {
        Error::Refused(format!("a node returned a corrupt delayed event of topic {}: {error}", self.reader.topic))
    }
}

fn is_replacement(packed: &Bytes) -> bool {
    let event = Batch::parse(packed.clone()).and_then(|batch| batch.decode(0));
    event.is_ok_and(|event| event.headers.contains_key(REPLACE))
}

/// Replaces a batch's offsets or tickets with consecutive numbers, starting at `first`.
pub(crate) fn numbered(packed: Bytes, first: u64) -> Result<Batch, BatchError> {
    let batch = Batch::parse(packed)?;
    batch.check_body()?;
    let header = Header { base_offset: first, ..*batch.header() };
    Batch::parse([&header.write()[..], &batch.body()[..]].concat().into())
}

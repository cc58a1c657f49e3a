//! Copies a shard's positions into the pages of a cut.

use std::collections::BTreeMap;

use prost::Message;
use weft_proto::internal::v1::OutboxRecord;
use weft_proto::v1::{
    AckedRange, CutCursor, CutKafkaOffset, CutPage, CutPartition, CutSchedule, CutSession, CutTickets, GroupCursor,
    RestoredTicks,
};

use super::export::redeliveries;
use crate::shard::State;

/// A page ends with the item that reaches this size.
const PAGE_BYTES: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct CutPages {
    full: Vec<CutPage>,
    last: CutPage,
    last_bytes: usize,
}

impl CutPages {
    pub(super) fn get(&self, number: u32) -> Option<CutPage> {
        self.full.iter().chain([&self.last]).nth(number as usize).cloned()
    }

    pub(super) fn add_cursors(&mut self, state: &State, unsent: &[&OutboxRecord]) {
        self.last.is_sealed = state.is_sealed();
        let mut unsent_offsets = BTreeMap::<(u32, u32), Vec<u64>>::new();
        for record in unsent {
            unsent_offsets.entry((record.group, record.partition)).or_default().push(record.offset);
        }
        for (id, partition) in state.partitions() {
            for (group_id, group) in partition.groups() {
                let cursor = CutCursor {
                    group: group_id.0,
                    cursor: Some(GroupCursor {
                        partition: id.index,
                        acked_below: group.cursor.acked_below(),
                        acked: group.cursor.ranges().map(|(first, last)| AckedRange { first, last }).collect(),
                        ..GroupCursor::default()
                    }),
                    redeliveries: redeliveries(state, id, group_id, group),
                    unsent_dead_letters: unsent_offsets.remove(&(group_id.0, id.index)).unwrap_or_default(),
                };
                self.page_for(cursor.encoded_len()).cursors.push(cursor);
            }
        }
    }

    pub(super) fn add_kafka_offsets(&mut self, state: &State) {
        for (listing, offsets) in state.kafka_groups().list_with_offsets() {
            for committed in offsets {
                // A negative offset means that the group has no position.
                let Ok(offset) = u64::try_from(committed.offset) else { continue };
                let offset = CutKafkaOffset {
                    group: listing.group.clone(),
                    topic: committed.topic,
                    partition: committed.partition,
                    offset,
                    metadata: committed.metadata,
                };
                self.page_for(offset.encoded_len()).kafka_offsets.push(offset);
            }
        }
    }

    pub(super) fn add_partitions(&mut self, state: &State) {
        let next = state.delayed().next_ticket();
        let last_ended = state.delayed().recently_ended().0.next().map(|(ticket, ..)| ticket);
        for (id, partition) in state.partitions() {
            let count = state.delayed().count_of(id);
            if partition.end().0 == 0 && count == 0 {
                continue;
            }
            let open = partition.transactions().into_iter().flat_map(|transactions| transactions.open());
            let partition = CutPartition {
                topic: id.topic.0,
                partition: id.index,
                start_offset: partition.first_offset().0,
                end_offset: partition.visible_end().0,
                deleted_below: partition.start().0,
                offset_floor: if partition.next_offset() > partition.end() { partition.next_offset().0 } else { 0 },
                open_transactions: open.filter_map(|open| Some((open.producer?.id, open.first_offset?))).collect(),
                delayed: (count > 0).then_some(CutTickets { count, next, last_ended }),
            };
            self.page_for(partition.encoded_len()).partitions.push(partition);
        }
        for (id, progress) in state.schedules().iter() {
            let schedule = CutSchedule {
                id: id.0,
                topic: progress.partition.topic.0,
                partition: progress.partition.index,
                ticks: Some(RestoredTicks { schedule: String::new(), ticks: progress.ticks, last_ms: progress.last.0 }),
                since_ms: 0,
            };
            self.page_for(schedule.encoded_len()).schedules.push(schedule);
        }
        if state.is_sealed() {
            self.add_producers(state);
        }
    }

    fn add_producers(&mut self, state: &State) {
        for (id, partition) in state.partitions() {
            for state in partition.export_sessions() {
                let session = CutSession { topic: id.topic.0, partition: id.index, state };
                self.page_for(session.encoded_len()).sessions.push(session);
            }
        }
        for event in state.export_awaited() {
            self.page_for(event.len()).awaited.push(event);
        }
        for record in state.transaction_coordinator().export() {
            self.page_for(record.encoded_len()).transactional_ids.push(record.encode_to_vec().into());
        }
    }

    fn page_for(&mut self, bytes: usize) -> &mut CutPage {
        if self.last_bytes >= PAGE_BYTES {
            self.full.push(CutPage { has_more: true, ..std::mem::take(&mut self.last) });
            self.last_bytes = 0;
        }
        self.last_bytes += bytes;
        &mut self.last
    }
}

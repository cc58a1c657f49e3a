//! The part of a partition's export that comes from the shard's state.

use std::collections::BTreeMap;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{GroupId, PartitionId, TopicId};
use weft_proto::internal::v1::ExportQuery;
use weft_proto::v1::{CutTickets, Error, ErrorCode, PartitionExport, PendingRedeliveries};

use crate::shard::{Group, State, TicketEnd};

/// Returns a page of an export without its delayed events.
///
/// # Errors
/// `NOT_READY` if the shard lacks the partition, or `OFFSET_TRIMMED` if it has forgotten tickets that ended since the query's cut.
pub fn partition_export(state: &State, query: &ExportQuery) -> Result<PartitionExport, Error> {
    let id = PartitionId { topic: TopicId(query.topic), index: query.partition };
    let not_here = || error(ErrorCode::NotReady, format!("partition {id} is not in this shard yet"));
    let partition = state.partition(id).ok_or_else(not_here)?;
    let mut export = PartitionExport {
        end_offset: partition.stable_offset().0,
        compacted_below: partition.compaction().below.0,
        tombstones_below: partition.compaction().tombstones_below.0,
        ..PartitionExport::default()
    };

    if query.from_ticket == 0 {
        let groups = partition.groups().map(|(group_id, group)| (group_id.0, redeliveries(state, id, group_id, group)));
        export.redeliveries = by_group(groups);
    }
    if query.from_ticket == u64::MAX {
        let mut unsent = BTreeMap::<u32, Vec<u64>>::new();
        for record in state.outbox().records().filter(|it| (it.topic, it.partition) == (query.topic, query.partition)) {
            unsent.entry(record.group).or_default().push(record.offset);
        }
        export.unsent_dead_letters = by_group(unsent.into_iter());
    }
    if let Some(cut) = query.since_cut {
        add_ended_since(state, id, cut, &mut export)?;
    }
    Ok(export)
}

/// Returns the acked events that await redelivery. A retried dead letter that is delivered from its copy counts as its original.
pub(super) fn redeliveries(state: &State, id: PartitionId, group_id: GroupId, group: &Group) -> Vec<u64> {
    let originals = group.failed.keys().copied().filter(|offset| group.cursor.contains(*offset));
    let copies = state.redrives().pending(id, group_id, 0).map(|(_, redrive)| redrive.origin_offset);
    originals.chain(copies).collect()
}

fn by_group(groups: impl Iterator<Item = (u32, Vec<u64>)>) -> Vec<PendingRedeliveries> {
    groups
        .filter(|(_, offsets)| !offsets.is_empty())
        .map(|(group, offsets)| PendingRedeliveries { group, offsets })
        .collect()
}

/// Reports the current state of the events that were delayed at a cut, following each through its replacements.
fn add_ended_since(state: &State, id: PartitionId, cut: CutTickets, export: &mut PartitionExport) -> Result<(), Error> {
    let (ended, has_forgotten) = state.delayed().recently_ended();
    let mut reached_cut = false;
    let mut since_cut = Vec::new();
    for (ticket, partition, end) in ended {
        reached_cut = Some(ticket) == cut.last_ended;
        if reached_cut {
            break;
        }
        if partition == id {
            since_cut.push((ticket, end));
        }
    }
    if !reached_cut && (has_forgotten || cut.last_ended.is_some()) {
        return Err(error(ErrorCode::OffsetTrimmed, "too many delayed events have been delivered since the cut"));
    }

    // The ticket at the cut, by the ticket of its waiting replacement.
    let mut originals = BTreeMap::new();
    for (ticket, end) in since_cut.into_iter().rev() {
        let original = originals.remove(&ticket).unwrap_or(ticket);
        match end {
            _ if original >= cut.next => {}
            TicketEnd::Delivered(offset) => {
                export.delivered_tickets.insert(original, offset.0);
            }
            TicketEnd::Replaced(successor) => {
                originals.insert(successor, original);
            }
            TicketEnd::Cancelled => {}
        }
    }
    export.has_replacements = !originals.is_empty();
    Ok(())
}

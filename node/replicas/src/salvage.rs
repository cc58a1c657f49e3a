//! Makes a log without gaps from the intact entries of a fenced replica, for recovery from quorum loss.

use std::io;

use prost::Message;
use weft_cluster_base::ids::{LogPosition, RaftGroup};
use weft_proto::internal::v1::{Sequencing, ShardEntry};
use weft_raft::offline::{self, LoggedEntry};
use weft_storage::{LogEntry, Storage};

/// Returns the intact entries that a fenced replica can use, of those from index `first` on.
///
/// The registry's entries end at the first gap. Its commands assign IDs in turn, so later ones would give a topic another's events.
pub(super) async fn usable_entries(storage: &Storage, group: RaftGroup, first: u64) -> io::Result<Vec<LogEntry>> {
    let mut entries = storage.read_remains(group).await?;
    if group == RaftGroup::REGISTRY {
        let count = entries.iter().zip(first..).take_while(|(entry, index)| entry.at.index == *index).count();
        entries.truncate(count);
    }
    Ok(entries)
}

/// Fills the gaps in a shard's entries, which follow the position `after`.
///
/// Each gap begins a new history at `offset_floor`, because the offsets that the lost entries assigned are unknown. All entries keep
/// their indexes, to which conditional publishes refer.
pub(super) fn fill_gaps(
    entries: Vec<LogEntry>,
    after: Option<LogPosition>,
    offset_floor: u64,
) -> io::Result<Vec<LogEntry>> {
    let mut log = Vec::new();
    let mut next = after.map_or(0, |at| at.index + 1);
    let mut follows_gap = false;
    for entry in entries {
        for index in next..entry.at.index {
            let recovered_offset_floor = if index == next { offset_floor } else { 0 };
            log.push(encode(
                LogPosition { index, ..entry.at },
                &ShardEntry { recovered_offset_floor, ..Default::default() },
            ));
            follows_gap = true;
        }
        next = entry.at.index + 1;

        match offline::decode(&entry)? {
            LoggedEntry::Command(command) if follows_gap => {
                let command =
                    ShardEntry::decode(command).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                log.push(encode(entry.at, &events_and_settings(command)));
            }
            _ => log.push(entry),
        }
    }
    Ok(log)
}

fn encode(at: LogPosition, command: &ShardEntry) -> LogEntry {
    offline::command_entry(at, &command.encode_to_vec().into())
}

/// Returns the part of an entry that keeps its meaning after a gap.
///
/// Acks, timers and the like refer to offsets and IDs that the lost entries have shifted. Without them, work is repeated but not
/// skipped.
fn events_and_settings(entry: ShardEntry) -> ShardEntry {
    let mut appends = entry.appends;
    for append in &mut appends {
        // The producer's previous batch, or its first, may be lost.
        append.accepted = true;
        append.set_sequencing(match append.sequencing() {
            Sequencing::Strict => Sequencing::Strict,
            Sequencing::Wrapping | Sequencing::WrappingOldest => Sequencing::WrappingOldest,
            Sequencing::Transactional | Sequencing::TransactionalOldest => Sequencing::TransactionalOldest,
        });
    }
    ShardEntry {
        log_time_ms: entry.log_time_ms,
        appends,
        transactions: entry.transactions,
        put_partitions: entry.put_partitions,
        put_groups: entry.put_groups,
        drop_topics: entry.drop_topics,
        drop_groups: entry.drop_groups,
        write_mode: entry.write_mode,
        ..ShardEntry::default()
    }
}

//! Makes a log without gaps from the intact entries of a group's replicas, for recovery from quorum loss.

mod merge;
mod surveyed_log;

use std::io;

pub use merge::MergedLog;
pub(super) use merge::merge;
use prost::Message;
pub use surveyed_log::SurveyedLog;
use tokio::sync::oneshot;
use weft_cluster_base::ids::{LogPosition, RaftGroup};
use weft_proto::internal::v1::{Sequencing, ShardEntry};
use weft_raft::offline::{self, LoggedEntry};
use weft_storage::{GroupLog, LogEntry, Storage};

/// Replaces the log of the replica that continues a group with the merged one. That lifts its fence.
pub(super) async fn install(
    storage: &Storage,
    own: &SurveyedLog,
    merged: &MergedLog,
    offset_floor: u64,
) -> io::Result<()> {
    let log = log_of(storage, own.group)?;
    if own.is_fenced() {
        storage.reset_to_checkpoint(own.group).await?;
    } else if log.state().last != merged.kept {
        let (done, written) = oneshot::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        match merged.kept {
            // The replica has checkpointed entries that had not reached its own journal.
            Some(kept) if log.state().last.is_none_or(|last| last.index < kept.index) => log.purge(kept, done),
            kept => log.truncate_after(kept, done),
        }
        written.await.map_err(io::Error::other)??;
    }
    offline::append(&log, fill_gaps(merged.entries.clone(), merged.kept, offset_floor)?).await
}

pub(super) fn log_of(storage: &Storage, group: RaftGroup) -> io::Result<GroupLog> {
    storage.log(group).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("group {group} has no log")))
}

/// Fills the gaps in a shard's entries, which follow the position `after`.
///
/// Each gap begins a new history at `offset_floor`, because the offsets that the lost entries assigned are unknown. All entries keep
/// their indexes, to which conditional publishes refer.
fn fill_gaps(entries: Vec<LogEntry>, after: Option<LogPosition>, offset_floor: u64) -> io::Result<Vec<LogEntry>> {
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
        unmirrored_topics: entry.unmirrored_topics,
        ..ShardEntry::default()
    }
}

//! Implements openraft's log storage on one group's log in the journal.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::{oneshot, watch};

use super::acked::AckedIndexes;
use super::convert::{entry_from_log, entry_to_log, log_id, position, vote_from_stored, vote_to_stored};
use super::types::{Entry, LogId, TypeConfig, Vote};
use super::voting::VotingSteps;
use weft_storage::{GroupLog, LogEntry, WriteCallback};

/// The limit of a read that does not continue the previous one. It is for a probe or a retry, whose entries are often not needed.
const PROBE_BYTES_MAX: usize = 64 << 10;

/// The log of one group, as openraft sees it.
#[derive(Clone)]
pub(super) struct Log {
    log: GroupLog,
    acked: AckedIndexes,
    voting: VotingSteps,
    pub(super) unwritten: UnsyncedBytes,
    append_bytes: usize,
    /// The index after this reader's last read for a follower. Each replication stream has its own reader.
    next_index: Option<u64>,
}

impl Log {
    /// `append_bytes` limits the size of one read for a peer, which still returns at least one entry.
    pub(super) fn new(log: GroupLog, acked: AckedIndexes, voting: VotingSteps, append_bytes: usize) -> Log {
        Log {
            log,
            acked,
            voting,
            unwritten: UnsyncedBytes { bytes: watch::Sender::default(), bytes_max: append_bytes },
            append_bytes,
            next_index: None,
        }
    }

    async fn read_all(&self, mut from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        while from < to {
            let read = self.log.read(from..to, self.append_bytes).await?;
            let Some(last) = read.last() else { break };
            assert!(last.at.index >= from, "each read must advance");
            from = last.at.index + 1;
            for entry in &read {
                entries.push(entry_from_log(entry)?);
            }
        }
        Ok(entries)
    }
}

/// Counts the bytes of a group's entries that are queued in the journal but not yet synced.
#[derive(Clone)]
pub(super) struct UnsyncedBytes {
    bytes: watch::Sender<usize>,
    bytes_max: usize,
}

impl UnsyncedBytes {
    pub(super) fn is_over_limit(&self) -> bool {
        *self.bytes.borrow() > self.bytes_max
    }

    pub(super) async fn wait_within_limit(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.bytes.subscribe().wait_for(|bytes| *bytes <= self.bytes_max).await;
    }

    /// Updates the count. Waiters are woken only if it was over the limit.
    fn change(&self, to: impl FnOnce(usize) -> usize) {
        self.bytes.send_if_modified(|bytes| std::mem::replace(bytes, to(*bytes)) > self.bytes_max);
    }
}

/// Returns a write callback and a future that resolves to its result.
fn wait() -> (WriteCallback, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    let done: WriteCallback = Box::new(move |result| drop(sender.send(result)));
    let wait = async move {
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the journal stopped before the write was durable")))
    };
    (done, wait)
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => self.log.state().last.map_or(0, |last| last.index + 1),
        };
        self.read_all(from, to).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let bytes_max = if self.next_index == Some(start) { self.append_bytes } else { PROBE_BYTES_MAX };
        let entries = match self.log.read(start..end, bytes_max).await {
            // An error would stop the replica. Without entries, openraft sends an empty append, which `network` fails.
            Err(_) if *self.log.unreadable().borrow() >= Some(start) => Vec::new(),
            read => read?,
        };
        self.next_index = entries.last().map(|entry| entry.at.index + 1);
        entries.iter().map(entry_from_log).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.state().vote.as_ref().and_then(vote_from_stored))
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.log.state();
        Ok(LogState { last_purged_log_id: state.purged.map(log_id), last_log_id: state.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let term = self.log.state().vote.map_or(0, |saved| saved.term);
        assert!(vote.leader_id.term >= term, "a replica must not vote in an earlier term");
        let _step = self.voting.begin();
        let (done, durable) = wait();
        self.log.save_vote(vote_to_stored(vote), done);
        durable.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(id) = committed {
            self.log.save_committed(position(&id));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(|entry| entry_to_log(&entry)).collect();
        let acked = self.acked.clone();
        let replica = self.log.replica();
        let last = entries.last().map(|entry| entry.at);
        let unwritten = self.unwritten.clone();
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum::<usize>();
        unwritten.change(|before| before + bytes);
        let done = move |result: io::Result<()>| {
            unwritten.change(|before| before - bytes);
            if let (Ok(()), Some(last)) = (&result, last) {
                acked.record(replica, last.term, last.index);
            }
            callback.io_completed(result);
        };
        self.log.append(entries, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let last = last.map(|id| position(&id));
        let state = self.log.state();
        // There is nothing to remove, or an installed snapshot has already replaced the entries that openraft
        // truncates.
        if state.last <= last || state.purged.is_some_and(|purged| last < Some(purged)) {
            return Ok(());
        }
        let (done, durable) = wait();
        self.log.truncate_after(last, done);
        durable.await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        // openraft's core task is blocked until this returns, and the purge need not be durable: after a crash the
        // entries simply reappear. If the journal has failed, the next append reports it.
        self.log.purge(position(&id), Box::new(drop));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use weft_cluster_base::ids::{LogPosition, RaftGroup};
    use weft_host::Tasks;
    use weft_host::testing::{MemoryDisk, TestHost};
    use weft_storage::{Storage, StorageConfig};

    use super::*;

    #[tokio::test]
    async fn a_purge_does_not_wait_for_the_journal() {
        let host = TestHost::new(MemoryDisk::default(), 1);
        let config = StorageConfig { ballast_bytes: Default::default(), ..StorageConfig::default() };
        let (storage, _) = Storage::open(host.clone(), "/data".into(), config, &Tasks::new(host)).await.unwrap();
        let mut log = Log::new(
            storage.create_group(RaftGroup(1), 1).await.unwrap(),
            AckedIndexes::default(),
            VotingSteps::default(),
            1 << 10,
        );
        // The journal task shares this thread, so it runs only when the test yields.
        log.purge(log_id(LogPosition::default())).now_or_never().expect("it does not wait").unwrap();
    }
}

//! How a new leader finds the end of a follower's log without transferring entries.
//!
//! openraft searches for it with appends that carry entries. A follower has nearly all of them from the previous leader, so after a
//! failover under load each group would read and send megabytes before it commits again. An empty append answers the same question:
//! by Raft's log matching property, a follower that has an entry has all earlier ones.
//!
//! A follower that lacks the last entries would receive them in several consecutive probes, and fsync each. A probe near the end of the
//! log therefore also carries the remaining entries, if they are small.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::raft::AppendEntriesResponse;
use weft_cluster_base::ids::LogPosition;

use super::convert::log_id;
use super::network::Failure;
use super::types::{Append, Entry, LogId, TypeConfig, command_bytes};

/// Up to this many bytes, sending entries is cheaper than another round trip.
pub(super) const UNPROBED_BYTES_MAX: usize = 64 << 10;
/// The entries to probe, as distances from the newest candidate. A follower is rarely more than one round behind.
const DISTANCES: [u64; 3] = [0, 1, 3];
/// The size of the range that openraft probes (its private `MAX_ENTRIES_PER_PROBE`). It asserts that no acknowledgement goes beyond.
const PROBE_ENTRIES_MAX: u64 = 8;
/// The most entries to add to a probe. Probes further from the end of the log rarely carry an entry that the follower lacks.
const TAIL_ENTRIES_MAX: u64 = 4 * PROBE_ENTRIES_MAX;

/// One leader's probing state for one follower.
pub(super) struct Probes {
    /// The lowest index that the follower is known to lack. Later entries are not probed, so a follower that is
    /// catching up loses no round trips.
    first_missing: AtomicU64,
}

impl Probes {
    pub(super) fn new() -> Probes {
        Probes { first_missing: AtomicU64::new(u64::MAX) }
    }

    /// Sends an append through `send`, omitting entries of earlier terms that probes show the follower to have. If the
    /// follower has entries beyond the append, the response is a `PartialSuccess` with the last one found. `term_at`
    /// returns the term of an index in the leader's log, and `read` returns a prefix of a range of it.
    pub(super) async fn append<R, F>(
        &self,
        mut append: Append,
        term_at: impl Fn(u64) -> Option<u64>,
        read: impl FnOnce(Range<u64>) -> R,
        send: impl Fn(Append) -> F,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Failure>
    where
        R: Future<Output = Vec<Entry>>,
        F: Future<Output = Result<AppendEntriesResponse<TypeConfig>, Failure>>,
    {
        let tail = tail_after(&append, &term_at);
        for candidate in self.candidates(&append, term_at) {
            let Append { vote, leader_commit, .. } = append;
            let empty = Append { vote, prev_log_id: Some(candidate), entries: Vec::new(), leader_commit };
            // Boxed, so that this rare path does not enlarge the future of every append.
            match Box::pin(send(empty)).await? {
                AppendEntriesResponse::Conflict => self.note_missing(candidate),
                AppendEntriesResponse::Success => {
                    append.entries.retain(|entry| entry.log_id.index > candidate.index);
                    if append.entries.is_empty() {
                        return Ok(AppendEntriesResponse::PartialSuccess(Some(candidate)));
                    }
                    append.prev_log_id = Some(candidate);
                    break;
                }
                response => return Ok(response),
            }
        }
        if let Some(tail) = tail {
            let entries = Box::pin(read(tail.clone())).await;
            let is_contiguous = entries.first().is_some_and(|first| first.log_id.index == tail.start);
            if is_contiguous && command_bytes(&entries) <= UNPROBED_BYTES_MAX {
                // openraft takes a success as an acknowledgement of the entries that it requested.
                append.entries.extend(entries);
            }
        }
        let previous = append.prev_log_id;
        let response = send(append).await?;
        if let (AppendEntriesResponse::Conflict, Some(previous)) = (&response, previous) {
            self.note_missing(previous);
        }
        Ok(response)
    }

    fn note_missing(&self, entry: LogId) {
        self.first_missing.fetch_min(entry.index, Ordering::Relaxed);
    }

    /// Returns the entries of earlier terms that are worth probing, newest first.
    fn candidates(&self, append: &Append, term_at: impl Fn(u64) -> Option<u64>) -> Vec<LogId> {
        let term = append.vote.leader_id.term;
        let earlier = &append.entries[..append.entries.partition_point(|entry| entry.log_id.leader_id.term < term)];
        let (Some(first), Some(last)) = (earlier.first(), earlier.last()) else { return Vec::new() };
        let first_missing = self.first_missing.load(Ordering::Relaxed);
        let earlier_at = |index| term_at(index).filter(|of| *of < term).map(|term| log_id(LogPosition { term, index }));

        let beyond = last.log_id.index + 1..first_missing.min(first.log_id.index + PROBE_ENTRIES_MAX);
        let newest = beyond.clone().rev().find_map(earlier_at);
        let indexes = DISTANCES.into_iter().filter_map(|distance| newest?.index.checked_sub(distance));
        let is_large = command_bytes(earlier) > UNPROBED_BYTES_MAX;
        let own_last = Some(last.log_id).filter(|last| is_large && last.index < first_missing);
        indexes.filter(|index| beyond.contains(index)).filter_map(earlier_at).chain(own_last).collect()
    }
}

/// Returns the indexes of the rest of the log, if `append` is a full probe near its end.
fn tail_after(append: &Append, term_at: impl Fn(u64) -> Option<u64>) -> Option<Range<u64>> {
    let first = append.entries.first()?.log_id;
    if append.entries.len() as u64 != PROBE_ENTRIES_MAX || first.leader_id.term == append.vote.leader_id.term {
        return None;
    }
    let start = first.index + PROBE_ENTRIES_MAX;
    let end = (start..=start + TAIL_ENTRIES_MAX).find(|index| term_at(*index).is_none())?;
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt;
    use openraft::EntryPayload;
    use openraft::impls::leader_id_std::LeaderId;

    use super::*;
    use crate::types::{Command, Vote};

    const LEADER_LAST: u64 = 45;

    /// Simulates a leader of term 2 that appends the entries after `prev` up to `last`, each of `bytes` bytes, to a
    /// follower whose log ends at index `has`. Entries up to index 20 are of term 1.
    ///
    /// Returns the previous index and entry count of each message sent, and the acknowledged index.
    fn sent(probes: &Probes, (prev, last): (u64, u64), bytes: usize, has: u64) -> (Vec<(u64, usize)>, Option<u64>) {
        let term = |index| 1 + u64::from(index > 20);
        let at = |index| log_id(LogPosition { term: term(index), index });
        let entry = |index| Entry { log_id: at(index), payload: EntryPayload::Normal(Command::wrap(&vec![0; bytes])) };
        let append = Append {
            vote: Vote { leader_id: LeaderId { term: 2, voted_for: 1 }, committed: true },
            prev_log_id: Some(at(prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: None,
        };
        let seen = RefCell::new(Vec::new());
        let follower = |append: Append| {
            let prev = append.prev_log_id.expect("there is one").index;
            assert!(append.entries.first().is_none_or(|first| first.log_id.index == prev + 1));
            seen.borrow_mut().push((prev, append.entries.len()));
            let answer = if prev <= has { AppendEntriesResponse::Success } else { AppendEntriesResponse::Conflict };
            std::future::ready(Ok(answer))
        };
        let term_at = |index| (index <= LEADER_LAST).then(|| term(index));
        let read = |range: Range<u64>| std::future::ready(range.map(entry).collect());
        let response = probes.append(append, term_at, read, follower).now_or_never();
        let acknowledged = match response.expect("nothing waits").expect("nothing fails") {
            AppendEntriesResponse::Success => Some(last),
            AppendEntriesResponse::PartialSuccess(matched) => matched.map(|id| id.index),
            _ => None,
        };
        (seen.into_inner(), acknowledged)
    }

    #[test]
    fn large_entries_that_a_follower_has_are_not_sent_again() {
        let probes = Probes::new();
        assert_eq!(sent(&probes, (12, 20), 16 << 10, 20), (vec![(20, 0)], Some(20)));
        assert_eq!(sent(&probes, (12, 22), 16 << 10, 20), (vec![(20, 0), (20, 2)], Some(22)));
        assert_eq!(sent(&probes, (12, 22), 100, 20), (vec![(12, 10)], Some(22)), "small entries are not probed");
        assert_eq!(sent(&probes, (20, 30), 16 << 10, 20), (vec![(20, 10)], Some(30)), "nor the leader's own");
    }

    #[test]
    fn finds_entries_beyond_the_append() {
        let first_probe = |has| sent(&Probes::new(), (13, 14), 1 << 20, has);
        assert_eq!(first_probe(20), (vec![(20, 0)], Some(20)));
        assert_eq!(first_probe(19), (vec![(20, 0), (19, 0)], Some(19)));
        assert_eq!(first_probe(18), (vec![(20, 0), (19, 0), (17, 0)], Some(17)));
        assert_eq!(first_probe(15), (vec![(20, 0), (19, 0), (17, 0), (14, 0)], Some(14)));
    }

    #[test]
    fn a_probe_near_the_end_carries_the_rest_of_the_log() {
        let probe = |prev, bytes| sent(&Probes::new(), (prev, prev + 8), bytes, prev + 2);
        assert_eq!(probe(5, 100), (vec![(5, 40)], Some(13)));
        assert_eq!(probe(4, 100), (vec![(4, 8)], Some(12)), "too many entries remain");
        assert_eq!(probe(5, 4 << 10), (vec![(5, 8)], Some(13)), "too many bytes remain");
        assert_eq!(probe(20, 100), (vec![(20, 8)], Some(28)), "the leader's own entries are pipelined");
    }

    #[test]
    fn stays_within_the_probed_range() {
        assert_eq!(sent(&Probes::new(), (2, 3), 1 << 20, 20), (vec![(10, 0)], Some(10)));
    }

    #[test]
    fn does_not_probe_past_first_missing_entry() {
        let probes = Probes::new();
        assert_eq!(sent(&probes, (8, 20), 32 << 10, 2), (vec![(20, 0), (8, 12)], None));
        assert_eq!(sent(&probes, (0, 6), 32 << 10, 2), (vec![(7, 0), (6, 0), (0, 6)], Some(6)));
        assert_eq!(sent(&probes, (6, 12), 32 << 10, 6), (vec![(6, 6)], Some(12)));
    }
}

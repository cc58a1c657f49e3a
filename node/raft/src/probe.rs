//! A new leader asks before it sends what a follower may have already.
//!
//! openraft finds out where a follower's log agrees with its own by a binary search, and each step carries entries, as many as an
//! append takes. A follower has nearly all of them from the leader before: after a failover under load, megabytes would cross the link
//! for each group before it commits again.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::EntryPayload;
use openraft::raft::AppendEntriesResponse;

use super::network::Failure;
use super::types::{Append, Entry, TypeConfig};

/// So many bytes are sent sooner than asked about.
const UNASKED_BYTES_MAX: usize = 64 << 10;

/// What one leader has found out about one follower.
pub(super) struct Probes {
    /// The lowest index that it was found to lack. What follows is not asked about: a follower that catches up loses no round trips.
    lacks: AtomicU64,
}

impl Probes {
    pub(super) fn new() -> Probes {
        Probes { lacks: AtomicU64::new(u64::MAX) }
    }

    /// Has `send` deliver an append, without its entries of earlier terms if an empty append shows that the follower has the last of
    /// these: by Raft's log matching it then has them all.
    pub(super) async fn append<F: Future<Output = Result<AppendEntriesResponse<TypeConfig>, Failure>>>(
        &self,
        mut append: Append,
        send: impl Fn(Append) -> F,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Failure> {
        let term = append.vote.leader_id.term;
        let earlier = append.entries.iter().take_while(|entry| entry.log_id.leader_id.term < term).count();
        let earlier_bytes: usize = append.entries[..earlier].iter().map(bytes).sum();
        let last = append.entries[..earlier].last().map(|entry| entry.log_id);
        if let Some(last) =
            last.filter(|last| earlier_bytes > UNASKED_BYTES_MAX && last.index < self.lacks.load(Ordering::Relaxed))
        {
            let Append { vote, leader_commit, .. } = append;
            // Boxed: each append would have room for it otherwise.
            match Box::pin(send(Append { vote, prev_log_id: Some(last), entries: Vec::new(), leader_commit })).await? {
                AppendEntriesResponse::Conflict => drop(self.lacks.fetch_min(last.index, Ordering::Relaxed)),
                AppendEntriesResponse::Success if earlier < append.entries.len() => {
                    append.entries.drain(..earlier);
                    append.prev_log_id = Some(last);
                }
                answer => return Ok(answer),
            }
        }
        send(append).await
    }
}

fn bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.bytes(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt;
    use openraft::impls::leader_id_std::LeaderId;
    use weft_cluster::ids::LogPosition;

    use super::*;
    use crate::convert::log_id;
    use crate::types::{Command, Vote};

    /// The leader of term 2 appends the entries behind `prev` up to `last`, of so many bytes each; those up to index 20 are of term 1. The
    /// follower has all up to `has`. Returns what goes over the link, as the index before and the number of entries, and the success.
    fn sent(probes: &Probes, (prev, last): (u64, u64), bytes: usize, has: u64) -> (Vec<(u64, usize)>, bool) {
        let at = |index| log_id(LogPosition { term: 1 + u64::from(index > 20), index });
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
        let answer = probes.append(append, follower).now_or_never().expect("nothing waits").expect("nothing fails");
        (seen.into_inner(), matches!(answer, AppendEntriesResponse::Success))
    }

    #[test]
    fn large_entries_that_a_follower_has_are_not_sent_again() {
        let probes = Probes::new();
        assert_eq!(sent(&probes, (8, 16), 16 << 10, 20), (vec![(16, 0)], true));
        assert_eq!(sent(&probes, (12, 22), 16 << 10, 20), (vec![(20, 0), (20, 2)], true));
        assert_eq!(sent(&probes, (8, 16), 100, 20), (vec![(8, 8)], true), "small ones are not asked about");
        assert_eq!(sent(&probes, (20, 30), 16 << 10, 20), (vec![(20, 10)], true), "nor the leader's own");
    }

    #[test]
    fn a_follower_that_catches_up_is_not_asked_about_what_comes_later() {
        let probes = Probes::new();
        assert_eq!(sent(&probes, (8, 12), 32 << 10, 2), (vec![(12, 0), (8, 4)], false));
        assert_eq!(sent(&probes, (0, 6), 32 << 10, 2), (vec![(6, 0), (0, 6)], true));
        assert_eq!(sent(&probes, (6, 12), 32 << 10, 6), (vec![(6, 6)], true));
    }
}

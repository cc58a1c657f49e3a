//! Failover timing: which peer deaths affect this node's Raft groups, and when it polls the survivors of a leaderless
//! group.
//!
//! [`Deaths`] turns peer status changes into lost leaders. [`Elections`] schedules the polls, and [`crate::election`]
//! chooses the candidate from their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Generation, NodeId, RaftGroup};
use weft_common::Backoff;

use crate::election::{Survivor, candidate};
use crate::link::Verdict;

/// How long a leaderless group waits before the first poll if its leader is not known to be dead. An election may be in
/// progress, or a heartbeat about to arrive.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// The number of fast attempts. After that the group probably lacks a quorum, and polling quickly does not help.
const QUICK_TRIES: u32 = 40;
/// The pause between fast attempts, in addition to the duration of the last one: 50 to 100 ms until it starts doubling.
const QUICK: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_millis(800));
/// The number of campaigns after which the pause doubles. A campaign cancels the previous one, so none would succeed while a voter
/// needs longer than the pause to sync its vote.
const CAMPAIGNS_BEFORE_BACKOFF: u32 = 8;
/// The pause between later attempts: 1 to 2 s.
const SLOW: Backoff = Backoff::doubling(Duration::from_secs(2), Duration::from_secs(2));

/// The effect of a peer's status change on the groups that it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// This start of the node has ended. Its leader leases do not bind voters any more, and its groups hold elections.
    Lost(NodeId, Generation),
    /// The same start is responding again, so its leases bind again.
    Back(NodeId),
}

/// Tracks the status of each peer.
#[derive(Debug, Default)]
pub struct Deaths {
    known: BTreeMap<NodeId, (Generation, Verdict)>,
}

impl Deaths {
    /// Takes the current status of each peer, and returns the changes since the last call.
    pub fn follow(&mut self, verdicts: &BTreeMap<NodeId, (Generation, Verdict)>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (&node, &(generation, verdict)) in verdicts {
            let before = self.known.insert(node, (generation, verdict));
            let was_dead = before == Some((generation, Verdict::Dead));
            match verdict {
                Verdict::Dead if !was_dead => changes.push(Change::Lost(node, generation)),
                // The previous start's death was not detected, but there is a newer start.
                _ if before.is_some_and(|(last, _)| last < generation) => {
                    changes.push(Change::Lost(node, Generation(generation.0 - 1)));
                }
                Verdict::Up if was_dead => changes.push(Change::Back(node)),
                _ => {}
            }
        }
        changes
    }
}

/// An input to [`Elections::handle`].
#[derive(Clone, Debug)]
pub enum Input {
    /// The leaderless groups in which this node votes, each with whether its leader is known to be dead.
    Leaderless(Vec<(RaftGroup, bool)>),
    /// A node has died. Any leaderless group may have lost its leader and has fewer peers to poll, so all are polled
    /// immediately.
    Death,
    /// A poll for the survivors' log positions has completed.
    Polled {
        group: RaftGroup,
        /// The leaderless replicas that responded, including this node's.
        survivors: Vec<Survivor>,
        /// The voters, including dead ones. There are two sets during a membership change.
        voters: Vec<BTreeSet<u64>>,
        /// The duration of the poll.
        took: Duration,
        /// A random number from 0 to 1.
        roll: f64,
    },
}

/// The leaderless groups, and when each is polled next.
#[derive(Debug)]
pub struct Elections {
    me: NodeId,
    orphans: BTreeMap<RaftGroup, Orphan>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Orphan {
    tries: u32,
    /// The number of tries that had a candidate, on any node.
    campaigns: u32,
    due: Instant,
}

impl Orphan {
    fn new(due: Instant) -> Orphan {
        Orphan { tries: 0, campaigns: 0, due }
    }
}

impl Elections {
    /// Creates the state for the replicas of node `me`.
    pub fn new(me: NodeId) -> Elections {
        Elections { me, orphans: BTreeMap::new() }
    }

    /// Processes one input. Appends to `effects` the groups in which this node must campaign immediately.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<RaftGroup>) {
        match input {
            Input::Leaderless(groups) => {
                let known = std::mem::take(&mut self.orphans);
                let orphan = |(group, dead): (RaftGroup, bool)| {
                    let new = Orphan::new(if dead { now } else { now + SILENCE_MAX });
                    (group, known.get(&group).copied().unwrap_or(new))
                };
                self.orphans = groups.into_iter().map(orphan).collect();
            }
            Input::Death => self.orphans.values_mut().for_each(|orphan| *orphan = Orphan::new(now)),
            Input::Polled { group, survivors, voters, took, roll } => {
                let Some(orphan) = self.orphans.get_mut(&group) else { return };
                let chosen = candidate(&survivors, &voters, orphan.tries);
                if chosen == Some(self.me) {
                    effects.push(group);
                }
                orphan.campaigns = orphan.campaigns.saturating_add(u32::from(chosen.is_some()));
                let backoff = if orphan.tries < QUICK_TRIES { QUICK } else { SLOW };
                let doublings = orphan.campaigns.saturating_sub(CAMPAIGNS_BEFORE_BACKOFF);
                orphan.due = now + took + backoff.pause(doublings, roll);
                orphan.tries = orphan.tries.saturating_add(1);
            }
        }
    }

    /// Returns when the next poll is due. It covers all leaderless groups.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.orphans.values().map(|orphan| orphan.due).min()
    }
}

#[cfg(test)]
mod tests;

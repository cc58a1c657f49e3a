//! What follows when leaders are lost: whose death concerns the groups here, and when this node asks who should stand for
//! election. Who stands is for `election` to say.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Generation, NodeId, RaftGroup};
use weft_common::Backoff;

use crate::election::{Survivor, candidate};
use crate::link::Verdict;

/// A group that nobody is known to have lost gets this long to show its leader: an election may be under way, and a
/// leader may be about to be heard.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// Tries in quick succession; what a group needs then will not come by haste, for example the rest of its majority.
const QUICK_TRIES: u32 = 40;
/// Between two quick tries, beside the time that the last one took: 50 to 100 ms.
const QUICK: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_millis(100));
/// Between later ones: 1 to 2 s.
const SLOW: Backoff = Backoff::doubling(Duration::from_secs(2), Duration::from_secs(2));

/// What a change of a link's verdict means for the groups that its peer leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// This start of the node is over: its lease binds no voter any longer, and its groups elect anew.
    Lost(NodeId, Generation),
    /// The same start answers after all: its lease binds again.
    Back(NodeId),
}

/// Follows the links' verdicts.
#[derive(Debug, Default)]
pub struct Deaths {
    known: BTreeMap<NodeId, (Generation, Verdict)>,
}

impl Deaths {
    /// Takes in what the links say now, and tells what has changed since the last call.
    pub fn follow(&mut self, verdicts: &BTreeMap<NodeId, (Generation, Verdict)>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (&node, &(generation, verdict)) in verdicts {
            let before = self.known.insert(node, (generation, verdict));
            let was_dead = before == Some((generation, Verdict::Dead));
            match verdict {
                Verdict::Dead if !was_dead => changes.push(Change::Lost(node, generation)),
                // Nobody saw the last start end, but there is a later one.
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

/// What has happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// The groups in which this node votes and that have no leader now, and whether theirs is known to be dead.
    Leaderless(Vec<(RaftGroup, bool)>),
    /// A node is dead. Whoever knows no leader may have lost its own, and fewer peers need to be asked.
    Death,
    /// The survivors of a group have been asked where their logs end.
    Asked {
        /// Which.
        group: RaftGroup,
        /// Those that have answered and have no leader, this node's replica among them.
        survivors: Vec<Survivor>,
        /// Those that vote, the dead included: two sets while they are being changed.
        voters: Vec<BTreeSet<u64>>,
        /// How long the answers took.
        took: Duration,
        /// A random number from 0 to 1.
        roll: f64,
    },
}

/// The groups without a leader, and when their survivors are asked next.
#[derive(Debug)]
pub struct Elections {
    me: NodeId,
    orphans: BTreeMap<RaftGroup, Orphan>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Orphan {
    tries: u32,
    due: Instant,
}

impl Elections {
    /// For the replicas of the node `me`.
    pub fn new(me: NodeId) -> Elections {
        Elections { me, orphans: BTreeMap::new() }
    }

    /// Takes in what has happened; `effects` gets the groups in which this node is to stand for election at once.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<RaftGroup>) {
        match input {
            Input::Leaderless(groups) => {
                let known = std::mem::take(&mut self.orphans);
                let orphan = |(group, dead): (RaftGroup, bool)| {
                    let new = Orphan { tries: 0, due: if dead { now } else { now + SILENCE_MAX } };
                    (group, known.get(&group).copied().unwrap_or(new))
                };
                self.orphans = groups.into_iter().map(orphan).collect();
            }
            Input::Death => self.orphans.values_mut().for_each(|orphan| *orphan = Orphan { tries: 0, due: now }),
            Input::Asked { group, survivors, voters, took, roll } => {
                let Some(orphan) = self.orphans.get_mut(&group) else { return };
                if candidate(&survivors, &voters, orphan.tries) == Some(self.me) {
                    effects.push(group);
                }
                let pause = if orphan.tries < QUICK_TRIES { QUICK } else { SLOW };
                *orphan = Orphan { tries: orphan.tries.saturating_add(1), due: now + took + pause.pause(0, roll) };
            }
        }
    }

    /// When the survivors of all of them are to be asked.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.orphans.values().map(|orphan| orphan.due).min()
    }
}

#[cfg(test)]
mod tests;

//! The result of a source's attempt to copy one cut, and the time that the attempt may take.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::{MirrorBounds, MirrorTopicState};
use weft_sdk::ErrorCode;

use super::Checkpoint;
use crate::error::Error;

/// A cut, and the topics that have not been copied up to it.
#[derive(Default)]
pub struct CopiedCut {
    /// Also has the missing topics whose positions at the cut are known.
    pub checkpoint: Checkpoint,
    /// By `NAMESPACE/NAME`.
    pub(super) missing: BTreeMap<String, MissingTopic>,
    /// The source's topics that are not to be copied, as `NAMESPACE/NAME`.
    pub(super) excluded: BTreeSet<String>,
    /// By topic ID in the standby, and partition.
    pub(super) removed: BTreeMap<(u32, u32), RemovedEvents>,
}

/// Why a topic has not been copied up to a cut.
#[derive(Clone, Debug)]
pub(super) struct MissingTopic {
    pub(super) state: MirrorTopicState,
    pub(super) detail: String,
}

/// The events that the source removed from a partition before a round could copy them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemovedEvents {
    /// The source's start offset if it had passed the copy, otherwise 0.
    pub(super) deleted_below: u64,
    /// See `PartitionExport.compacted_below`.
    pub(super) compacted_below: u64,
}

impl RemovedEvents {
    /// Whether the copy can lack events that the partition had at a cut.
    pub(super) fn overtakes(&self, cut: &MirrorBounds) -> bool {
        let stable = cut.open_transactions.values().copied().fold(cut.end_offset, u64::min);
        self.deleted_below > cut.start_offset || self.compacted_below > stable
    }
}

impl CopiedCut {
    /// Records that the cut lacks a topic, given as `NAMESPACE/NAME`. Of several causes, the most urgent remains.
    pub fn add_missing(&mut self, topic: &str, state: MirrorTopicState, detail: impl Into<String>) {
        if self.state_of(topic).is_none_or(|known| state < known) {
            self.missing.insert(topic.to_owned(), MissingTopic { state, detail: detail.into() });
        }
    }

    /// Records that a topic's backlog of about `events` needs further rounds.
    pub fn add_backlog(&mut self, topic: &str, events: u64) {
        self.add_missing(topic, MirrorTopicState::Copying, format!("about {events} events are left to copy"));
    }

    /// Records an error that concerns only one topic.
    ///
    /// # Errors
    /// Returns any other error, which ends the round.
    pub fn add_error(&mut self, topic: &str, error: Error) -> Result<(), Error> {
        let state = match (&error, error.code()) {
            (Error::Stopped(_), _) => MirrorTopicState::Failing,
            (_, Some(ErrorCode::Corrupt | ErrorCode::InvalidArgument | ErrorCode::TopicExists)) => {
                MirrorTopicState::Failing
            }
            (Error::Overtaken { .. }, _) | (_, Some(ErrorCode::UnknownTopic)) => MirrorTopicState::Retrying,
            _ => return Err(error),
        };
        let detail = match error {
            Error::Overtaken { cause, .. } => cause.to_owned(),
            error => error.to_string(),
        };
        self.add_missing(topic, state, detail);
        Ok(())
    }

    pub(super) fn state_of(&self, topic: &str) -> Option<MirrorTopicState> {
        self.missing.get(topic).map(|missing| missing.state)
    }
}

/// Limits the time that a round spends on backlogs, so that they cannot delay the other topics for long.
pub struct CopyBudget {
    round_began: Instant,
    interval: Duration,
    deadline: OnceLock<Instant>,
}

impl CopyBudget {
    pub(super) fn new(round_began: Instant, interval: Duration) -> CopyBudget {
        CopyBudget { round_began, interval, deadline: OnceLock::new() }
    }

    /// Starts the time, unless it runs. It is at least twice the round's time so far, which leaves most time to the backlogs of a
    /// cluster whose rounds are slow.
    pub fn start(&self) {
        self.deadline.get_or_init(|| Instant::now() + self.interval.max(2 * self.round_began.elapsed()));
    }

    /// Whether the time has started and is over.
    pub fn is_spent(&self) -> bool {
        self.deadline.get().is_some_and(|deadline| Instant::now() >= *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_most_urgent_cause_and_returns_the_errors_of_the_round() {
        let mut cut = CopiedCut::default();
        cut.add_backlog("a", 5);
        cut.add_error("a", Error::Stopped("diverged".into())).expect("it concerns one topic");
        cut.add_error("a", Error::Overtaken { topic: "a".into(), cause: "compacted" }).expect("it concerns one topic");
        assert_eq!((cut.state_of("a"), &*cut.missing["a"].detail), (Some(MirrorTopicState::Failing), "diverged"));

        cut.add_error("b", Error::Refused("unreachable".into())).expect_err("it concerns the source");
        assert_eq!(cut.state_of("b"), None);
    }

    #[test]
    fn removals_overtake_a_cut_only_if_it_had_the_events() {
        let cut =
            MirrorBounds { start_offset: 5, end_offset: 20, open_transactions: [(1, 12)].into(), offset_floor: None };
        for (deleted_below, compacted_below, expected) in [(5, 12, false), (6, 0, true), (0, 13, true)] {
            assert_eq!(RemovedEvents { deleted_below, compacted_below }.overtakes(&cut), expected);
        }
    }
}

//! Describes the end of a round to the mirror's process, and in the standby's status.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_proto::v1::{MirrorStatus, MirrorTopicState, MirrorTopicStatus};

use super::copied_cut::MissingTopic;

/// From this age of the last complete cut on, the topics that delay the next one are a problem.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// The standby stores no more.
const TOPICS_LISTED_MAX: usize = 32;
const TOPICS_PER_PROBLEM: usize = 3;

/// The cut that a round has completed with all topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CompletedCut {
    None,
    Earlier,
    Own,
}

pub(super) struct RoundResult {
    pub(super) completed: CompletedCut,
    /// The topics that the round's own cut lacks, by `NAMESPACE/NAME`.
    pub(super) missing: BTreeMap<String, MissingTopic>,
}

impl RoundResult {
    /// `new_topics` are missing even from the cut that is `completed`.
    pub(super) fn new(
        completed: CompletedCut,
        mut missing: BTreeMap<String, MissingTopic>,
        new_topics: BTreeMap<String, MissingTopic>,
    ) -> RoundResult {
        let completed = if new_topics.is_empty() { completed } else { CompletedCut::None };
        for (name, topic) in new_topics {
            let detail = format!("missing from all cuts until its first copy is complete; {}", topic.detail);
            missing.insert(name, MissingTopic { detail, ..topic });
        }
        RoundResult { completed, missing }
    }

    /// Whether a backlog is left, so that the next round should begin at once.
    pub(super) fn has_backlog(&self) -> bool {
        self.missing.values().any(|missing| missing.state == MirrorTopicState::Copying)
    }

    /// Describes the topics whose state is at least as urgent as `state`. The text stays the same while they do.
    pub(super) fn describe(&self, state: MirrorTopicState) -> Option<String> {
        let mut topics = Vec::from_iter(self.missing.iter().filter(|(_, missing)| missing.state <= state));
        topics.sort_by_key(|(_, missing)| missing.state);
        let mut causes = Vec::new();
        for (name, missing) in topics.iter().take(TOPICS_PER_PROBLEM) {
            causes.push(match missing.state {
                MirrorTopicState::Copying => format!("topic {name} is catching up"),
                _ => format!("topic {name}: {}", missing.detail),
            });
        }
        if topics.len() > TOPICS_PER_PROBLEM {
            causes.push(format!("and {} more topics", topics.len() - TOPICS_PER_PROBLEM));
        }
        (!causes.is_empty()).then(|| causes.join("; "))
    }

    /// Describes the topics that need an operator, or that have delayed the next complete cut for too long.
    pub(super) fn problem(&self, mirror: &MirrorStatus) -> Option<String> {
        let is_first_copy = mirror.checkpoint.is_none() && self.has_backlog();
        if is_first_copy || Duration::from_millis(mirror.lag_ms) < DELAY_MAX {
            return self.describe(MirrorTopicState::Failing);
        }
        self.describe(MirrorTopicState::Copying)
    }

    /// Lists the missing topics, and then the `deleted` ones. `cut_ms` has the time of the last cut that had a topic.
    pub(super) fn statuses(
        &self,
        cut_ms: &BTreeMap<String, i64>,
        deleted: impl Iterator<Item = String>,
    ) -> Vec<MirrorTopicStatus> {
        let mut statuses = Vec::new();
        for (name, missing) in &self.missing {
            statuses.push(MirrorTopicStatus {
                topic: name.clone(),
                state: missing.state.into(),
                detail: missing.detail.clone(),
                cut_ms: cut_ms.get(name).copied().unwrap_or(0),
            });
        }
        statuses.sort_by_key(|status| status.state);
        statuses.extend(deleted.map(|topic| MirrorTopicStatus {
            topic,
            state: MirrorTopicState::Deleted.into(),
            detail: "only the standby has this copy; delete it there when it is no longer needed".into(),
            cut_ms: 0,
        }));
        statuses.truncate(TOPICS_LISTED_MAX);
        statuses
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::MirrorCheckpoint;

    use super::*;

    #[test]
    fn a_delay_is_a_problem_after_30_seconds_unless_the_first_copy_advances() {
        use MirrorTopicState::{Copying, Failing, Waiting};
        for (states, has_cut, lag_ms, expected) in [
            (&[Waiting][..], true, 29_999, None),
            (&[Waiting], true, 30_000, Some("topic 0: cause")),
            (&[Waiting], false, 30_000, Some("topic 0: cause")),
            (&[Copying], true, 30_000, Some("topic 0 is catching up")),
            (&[Copying, Waiting], false, 30_000, None),
            (&[Copying, Failing], false, 0, Some("topic 1: cause")),
            (&[], true, 30_000, None),
        ] {
            let missing = states.iter().enumerate();
            let missing =
                missing.map(|(name, &state)| (name.to_string(), MissingTopic { state, detail: "cause".into() }));
            let result = RoundResult { completed: CompletedCut::None, missing: missing.collect() };
            let checkpoint = has_cut.then(MirrorCheckpoint::default);
            let problem = result.problem(&MirrorStatus { checkpoint, lag_ms, ..MirrorStatus::default() });
            assert_eq!(problem.as_deref(), expected, "{states:?}");
        }
    }
}

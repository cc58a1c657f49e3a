//! Shares a round's time among the partitions of a Weft source: first the topics that keep up, then the smallest backlogs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_proto::v1::MirrorTopicState;

use super::partition_copy::{CopyOutcome, PartitionCopy};
use super::{CopiedCut, Standby, StandbyTopic};
use crate::concurrent::try_all;
use crate::error::Error;

/// Each holds up to 4 MiB of prefetched events, and a chunk.
pub(super) const CONCURRENT_PARTITIONS_MAX: usize = 16;
/// Most transactions end within this time. A later round copies the events behind the others.
const TRANSACTION_WAIT: Duration = Duration::from_secs(1);

/// Copies partitions towards their cut, and adds the topics that do not reach it to `cut`.
///
/// `behind` has the IDs of the topics that ran out of time in the previous round, and is updated.
pub(super) async fn copy_all(
    standby: &Standby,
    copies: Vec<PartitionCopy>,
    behind: &mut BTreeSet<u32>,
    cut: &mut CopiedCut,
) -> Result<(), Error> {
    let backlogs = try_all(copies.iter().map(PartitionCopy::backlog)).await?;
    let mut topic_backlogs: BTreeMap<u32, u64> = BTreeMap::new();
    for (copy, backlog) in copies.iter().zip(&backlogs) {
        *topic_backlogs.entry(copy.target.id).or_default() += backlog;
    }
    let mut queue = Vec::from_iter(copies.into_iter().map(Arc::new).zip(backlogs));
    queue.sort_by_key(|(copy, _)| topic_backlogs[&copy.target.id]);
    let (late, current): (Vec<_>, Vec<_>) =
        queue.iter().cloned().partition(|(copy, _)| behind.contains(&copy.target.id));

    let mut round = RoundCopies { standby, cut, out_of_time: BTreeSet::new(), missed_tombstones: BTreeMap::new() };
    round.run(current, &BTreeSet::new()).await?;
    round.run(late, behind).await?;
    let RoundCopies { out_of_time, missed_tombstones, .. } = round;

    let mut left: BTreeMap<String, u64> = BTreeMap::new();
    for (copy, _) in queue.iter().filter(|(copy, _)| out_of_time.contains(&copy.target.id)) {
        *left.entry(copy.target.full_name()).or_default() += copy.backlog().await?;
    }
    for (name, events) in left {
        cut.add_backlog(&name, events);
    }
    for topic in missed_tombstones.values() {
        standby.copy_again(topic, "the source's compaction removed tombstones before they were copied", cut).await?;
    }
    *behind = out_of_time;
    Ok(())
}

struct RoundCopies<'a> {
    standby: &'a Standby,
    cut: &'a mut CopiedCut,
    /// Topic IDs.
    out_of_time: BTreeSet<u32>,
    missed_tombstones: BTreeMap<u32, StandbyTopic>,
}

impl RoundCopies<'_> {
    /// Copies partitions with a budget of their own. Once it is spent, only the topics without a known backlog get another read.
    async fn run(&mut self, queue: Vec<(Arc<PartitionCopy>, u64)>, behind: &BTreeSet<u32>) -> Result<(), Error> {
        let budget = Arc::new(self.standby.copy_budget());
        let wait_until = Instant::now() + TRANSACTION_WAIT;
        let mut queue = queue.into_iter();
        let mut running = JoinSet::new();
        loop {
            while running.len() < CONCURRENT_PARTITIONS_MAX
                && let Some((copy, backlog)) = queue.next()
            {
                let id = copy.target.id;
                if backlog > 0 && budget.is_spent() && (behind.contains(&id) || self.out_of_time.contains(&id)) {
                    self.out_of_time.insert(id);
                    continue;
                }
                let budget = budget.clone();
                running.spawn(async move {
                    let outcome = copy.copy_events(&budget, wait_until).await;
                    (copy, outcome)
                });
            }

            let Some(joined) = running.join_next().await else { return Ok(()) };
            let (copy, outcome) = joined.expect("copies do not panic, and are not aborted elsewhere");
            let name = copy.target.full_name();
            match outcome {
                Ok((outcome, removed)) => {
                    if removed.overtakes(&copy.bounds()) {
                        let cause = "retention or compaction removed events of the cut before they were copied";
                        self.cut.add_missing(&name, MirrorTopicState::Retrying, cause);
                    }
                    self.cut.removed.insert((copy.target.id, copy.reader.partition), removed);
                    self.record(&copy, outcome);
                }
                Err(error) => self.cut.add_error(&name, error)?,
            }
        }
    }

    fn record(&mut self, copy: &PartitionCopy, outcome: CopyOutcome) {
        let target = &copy.target;
        match outcome {
            CopyOutcome::Complete => {}
            CopyOutcome::OutOfTime => {
                self.out_of_time.insert(target.id);
            }
            CopyOutcome::MissedTombstones => {
                self.missed_tombstones.insert(target.id, target.clone());
            }
            CopyOutcome::OpenTransaction => self.cut.add_missing(
                &target.full_name(),
                MirrorTopicState::Waiting,
                "an open Kafka transaction hides events; see `weft transaction list` at the source",
            ),
        }
    }
}

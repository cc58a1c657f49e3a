//! The rounds of one epoch. A session ends with its first failure, so it never has to account for a request whose outcome is unknown.
//!
//! Readers see the last complete cut, because a promotion must not take back what they have read. Until there is one, they see
//! partial cuts. From Kafka, which has no consistent cuts, a cut is also complete without the topics that are new since then.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{self, MirrorCheckpoint, MirrorReport, MirrorRound, MirrorStatus, MirrorTopicState};

use super::checkpoint::{RemovedRules, TopicCheckpoint};
use super::checkpoint_log::Extent;
use super::copied_cut::MissingTopic;
use super::pending_cut::{PendingCut, PendingState};
use super::round_result::{CompletedCut, RoundResult};
use super::standby::{RetentionNeed, full_name};
use super::{Checkpoint, CopiedCut, MirrorHandle, MirrorOptions, MirrorSource, Standby, definitions, deleted_topics};
use crate::concurrent::try_all;
use crate::error::Error;
use crate::restore::definitions::message;

pub(super) struct MirrorSession {
    standby: Standby,
    /// The checkpoint that readers see.
    pub(super) revealed: Checkpoint,
    /// The definitions of that checkpoint which the standby has rejected. Each round tries them again.
    pub(super) refused: Vec<String>,
    /// The parts of the last complete checkpoint.
    complete_parts: BTreeSet<Extent>,
    /// The last committed state of each topic, by its ID. [`Standby::cut_ms_of`] has their times.
    latest: BTreeMap<u32, TopicCheckpoint>,
    pending: Option<PendingCut>,
    reveals_partial_cuts: bool,
    rounds: u64,
}

impl MirrorSession {
    /// Loads the last checkpoints, and completes their round.
    pub(super) async fn open(
        mirror: MirrorHandle,
        status: MirrorStatus,
        options: &MirrorOptions,
    ) -> Result<MirrorSession, Error> {
        let standby = Standby::new(mirror, status.clone(), options.clone());
        let round = status.round.unwrap_or_default();
        let (complete, complete_parts) = Checkpoint::load(&standby, status.checkpoint, status.cut_ms).await?;
        let (partial, _) = Checkpoint::load(&standby, round.partial_checkpoint, round.cut_ms).await?;
        // The process that reversed the mirror may have ended before this step.
        if let Some(sealed_ms) = complete.sealed_ms {
            standby.date_checkpoint(status.checkpoint, sealed_ms).await?;
        }

        let mut session = MirrorSession {
            standby,
            revealed: Checkpoint::default(),
            refused: Vec::new(),
            complete_parts,
            latest: BTreeMap::new(),
            pending: None,
            reveals_partial_cuts: status.checkpoint.is_none(),
            rounds: 0,
        };
        session.remember(if round.partial_checkpoint.is_some() { &partial } else { &complete });
        session.reveal_earlier(if session.reveals_partial_cuts { partial } else { complete }).await?;
        Ok(session)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.standby.epoch
    }

    /// Returns the mirror's problem after a round, or an empty text.
    pub(super) fn problem(&self, result: &RoundResult) -> String {
        let mut problems = self.refused.clone();
        problems.extend(result.problem(&self.standby.status()));
        problems.join("; ")
    }

    /// Copies a cut for a limited time, commits the checkpoints that result, and reveals their events.
    pub(super) async fn round(&mut self, source: &mut impl MirrorSource) -> Result<RoundResult, Error> {
        let present = self.standby.begin_round().await?;
        let cut_ms = self.standby.now_ms();
        let mut cut = Box::pin(source.copy(&self.standby)).await?;
        cut.checkpoint.cut_ms = cut_ms;
        cut.checkpoint.deleted = deleted_topics::find(&present, &cut);
        let new_topics = self.omit_new_topics(&mut cut);
        if !cut.missing.is_empty() {
            return Box::pin(self.end_partial_round(cut, new_topics, &present)).await;
        }

        self.pending = None;
        self.standby.known().retention_need = RetentionNeed::Release;
        let result = RoundResult::new(CompletedCut::Own, cut.missing, new_topics);
        let mut checkpoint = cut.checkpoint;
        let round = self.describe(&result, &checkpoint, &present);
        self.commit(Some(&mut checkpoint), None, round, &result).await?;
        self.remember(&checkpoint);
        self.reveal(checkpoint).await?;
        deleted_topics::prune(&self.standby, &present, &self.revealed.deleted).await?;
        Ok(result)
    }

    /// Takes the topics of a Kafka source out of a cut if they are in their first copy, and returns them.
    ///
    /// A topic that replaces an earlier copy stays, because the last complete cut has all of that copy's events.
    fn omit_new_topics(&self, cut: &mut CopiedCut) -> BTreeMap<String, MissingTopic> {
        let mut omitted = BTreeMap::new();
        if cut.checkpoint.cluster.is_some() || self.standby.status().checkpoint.is_none() {
            return omitted;
        }
        let known = BTreeSet::from_iter(self.revealed.topics.values().map(|topic| topic.saved.full_name()));
        for (id, name) in Vec::from_iter(cut.checkpoint.topics.iter().map(|(id, topic)| (*id, topic.saved.full_name())))
        {
            let is_new = self.standby.cut_ms_of_id(id).is_none() && !known.contains(&name);
            if is_new && cut.state_of(&name) == Some(MirrorTopicState::Copying) {
                cut.checkpoint.topics.remove(&id);
                cut.checkpoint.add_missing(&name, Some(id), None);
                omitted.extend(cut.missing.remove_entry(&name));
            }
        }
        omitted
    }

    async fn end_partial_round(
        &mut self,
        cut: CopiedCut,
        new_topics: BTreeMap<String, MissingTopic>,
        present: &[v1::Topic],
    ) -> Result<RoundResult, Error> {
        let mut earlier = self.advance_pending(&cut).await?;
        let has_older_pending = self.pending.is_some();
        if !has_older_pending {
            self.pending = PendingCut::new(&cut, &self.standby).await?;
        }

        let completed = if earlier.is_some() { CompletedCut::Earlier } else { CompletedCut::None };
        let mut partial = self.with_older_states(cut.checkpoint, &cut.missing, earlier.as_ref(), present);
        let result = RoundResult::new(completed, cut.missing, new_topics);
        let round = self.describe(&result, &partial, present);
        self.commit(earlier.as_mut(), Some(&mut partial), round, &result).await?;

        self.remember(&partial);
        if let Some(earlier) = earlier {
            self.reveal_earlier(earlier).await?;
        } else if self.reveals_partial_cuts {
            if has_older_pending && let Some(pending) = &mut self.pending {
                pending.is_superseded = true;
            }
            self.reveal(partial).await?;
        }
        Ok(result)
    }

    /// Returns the pending cut if the round of `cut` has completed it.
    async fn advance_pending(&mut self, cut: &CopiedCut) -> Result<Option<Checkpoint>, Error> {
        let mut completed = None;
        let mut need = RetentionNeed::Keep;
        if let Some(mut pending) = self.pending.take() {
            match pending.advance(cut, &self.standby).await? {
                PendingState::Incomplete => self.pending = Some(pending),
                // The first copy is done. Readers now wait, so that the next cut can be completed.
                PendingState::Complete if pending.is_superseded => self.reveals_partial_cuts = false,
                PendingState::Complete => completed = Some(pending.checkpoint),
                PendingState::Lost => need = RetentionNeed::Hold,
            }
        }

        let states = BTreeSet::from_iter(cut.missing.values().map(|missing| missing.state));
        if completed.is_some() || states.contains(&MirrorTopicState::Failing) {
            need = RetentionNeed::Release;
        } else if states.contains(&MirrorTopicState::Retrying) {
            need = RetentionNeed::Hold;
        }
        self.standby.known().retention_need = need;
        Ok(completed)
    }

    /// Gives the missing topics their state from the last cut that had them, which can be the one that was just `completed`.
    fn with_older_states(
        &self,
        mut checkpoint: Checkpoint,
        missing: &BTreeMap<String, MissingTopic>,
        completed: Option<&Checkpoint>,
        present: &[v1::Topic],
    ) -> Checkpoint {
        let mut ids = BTreeMap::from_iter(present.iter().map(|topic| (full_name(topic), topic.id)));
        ids.extend(checkpoint.topics.iter().map(|(id, topic)| (topic.saved.full_name(), *id)));

        for name in missing.keys() {
            let Some(&id) = ids.get(name) else {
                checkpoint.add_missing(name, None, None);
                continue;
            };
            let committed = self.standby.cut_ms_of_id(id).zip(self.latest.get(&id));
            let completed = completed.and_then(|earlier| Some((earlier.cut_ms, earlier.topics.get(&id)?)));
            let older = committed.into_iter().chain(completed).max_by_key(|(cut_ms, _)| *cut_ms);
            checkpoint.topics.remove(&id);
            checkpoint.topics.extend(older.map(|(_, state)| (id, state.clone())));
            checkpoint.add_missing(name, Some(id), older.map(|(cut_ms, _)| cut_ms));
        }
        checkpoint
    }

    fn describe(&mut self, result: &RoundResult, checkpoint: &Checkpoint, present: &[v1::Topic]) -> MirrorRound {
        let cut_ms = checkpoint.missing.iter().filter_map(|topic| Some((topic.name.clone(), topic.cut_ms?))).collect();
        let deleted = present.iter().filter(|topic| checkpoint.deleted.contains(&topic.id)).map(full_name);
        let older = checkpoint.missing.iter().filter(|topic| topic.cut_ms.is_some()).count();
        self.rounds += 1;
        MirrorRound {
            number: self.rounds,
            cut_ms: checkpoint.cut_ms,
            partial_checkpoint: None,
            topics_current: (checkpoint.topics.len() - older) as u32,
            topics_missing: result.missing.len() as u32,
            topics: result.statuses(&cut_ms, deleted),
        }
    }

    /// Stores checkpoints, and makes them the ones that a promotion can restore.
    async fn commit(
        &mut self,
        mut complete: Option<&mut Checkpoint>,
        partial: Option<&mut Checkpoint>,
        mut round: MirrorRound,
        result: &RoundResult,
    ) -> Result<(), Error> {
        let mut report = MirrorReport { epoch: self.standby.epoch, ..MirrorReport::default() };
        let mut status = self.standby.status();
        if let Some(complete) = &mut complete {
            complete.removed = RemovedRules::since(&[&self.revealed], complete)?;
            let (position, parts) = complete.store(&self.standby).await?;
            self.complete_parts = parts;
            self.reveals_partial_cuts = false;
            report.checkpoint = Some(position);
            report.age_ms = u64::try_from(self.standby.now_ms() - complete.cut_ms).unwrap_or(0);
            status = MirrorStatus { checkpoint: report.checkpoint, lag_ms: report.age_ms, ..status };
        }

        let mut used = self.complete_parts.clone();
        used.extend(self.pending.iter().flat_map(PendingCut::parts));
        if let Some(partial) = partial {
            let before = Vec::from_iter([&self.revealed].into_iter().chain(complete.as_deref()));
            partial.removed = RemovedRules::since(&before, partial)?;
            let (position, parts) = partial.store(&self.standby).await?;
            round.partial_checkpoint = Some(position);
            used.extend(parts);
        }

        report.problem = Vec::from_iter(self.refused.iter().cloned().chain(result.problem(&status))).join("; ");
        report.round = Some(round);
        let expected = (status.checkpoint, round_position(report.round.as_ref()));
        let status = self.standby.mirror.change(Change::Report(report)).await?.mirror.unwrap_or_default();
        if (status.checkpoint, round_position(status.round.as_ref())) != expected {
            return Err(Error::Refused("the mirror's epoch ended before its checkpoint was committed".into()));
        }
        self.standby.set_status(status);
        self.standby.log.lock().await.keep_only(&used);
        Ok(())
    }

    fn remember(&mut self, checkpoint: &Checkpoint) {
        let mut times = BTreeMap::from_iter(checkpoint.topics.keys().map(|id| (*id, checkpoint.cut_ms)));
        times.extend(checkpoint.missing.iter().filter_map(|topic| topic.id.zip(topic.cut_ms)));
        self.standby.known().cut_ms = times;
        self.latest = checkpoint.topics.clone();
    }

    /// Reveals a checkpoint of an earlier round, without the topics that have been deleted or set aside since.
    async fn reveal_earlier(&mut self, mut checkpoint: Checkpoint) -> Result<(), Error> {
        let names = BTreeMap::from_iter(self.standby.topics().await?.into_iter().map(|topic| (topic.id, topic.name)));
        checkpoint.topics.retain(|id, topic| names.get(id) == Some(&topic.saved.name));
        self.reveal(checkpoint).await
    }

    async fn reveal(&mut self, checkpoint: Checkpoint) -> Result<(), Error> {
        let applied = if self.refused.is_empty() { &self.revealed } else { &Checkpoint::default() };
        self.refused = Box::pin(definitions::apply(self.standby.client(), &checkpoint, applied)).await?;

        let mut changed = Vec::new();
        for (id, topic) in &checkpoint.topics {
            let before = self.revealed.topics.get(id).map_or(&[][..], |topic| &topic.partitions);
            for (partition, index) in topic.partitions.iter().zip(0_u32..) {
                if before.get(index as usize).is_none_or(|before| before.bounds != partition.bounds) {
                    changed.push((*id, index, message(&partition.bounds)?));
                }
            }
        }
        try_all(changed.into_iter().map(|(id, index, bounds)| self.standby.reveal(id, index, bounds, false))).await?;
        self.revealed = checkpoint;
        Ok(())
    }
}

fn round_position(round: Option<&MirrorRound>) -> Option<(u64, Option<MirrorCheckpoint>)> {
    round.map(|round| (round.number, round.partial_checkpoint))
}

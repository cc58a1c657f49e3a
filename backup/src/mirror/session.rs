//! The rounds of one epoch. A session ends with its first failure, so it never has to account for a request whose outcome is unknown.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{MirrorReport, MirrorStatus};

use super::checkpoint::RemovedRules;
use super::{Checkpoint, MirrorHandle, MirrorSource, Standby, definitions};
use crate::Error;
use crate::concurrent::try_all;
use crate::restore::definitions::message;

pub(super) struct MirrorSession {
    standby: Standby,
    /// The last committed checkpoint.
    last: Checkpoint,
    /// The definitions of that checkpoint which the standby has rejected. Each round tries them again.
    pub(super) refused: Vec<String>,
}

impl MirrorSession {
    /// Loads the last checkpoint, and completes its round.
    pub(super) async fn open(mirror: MirrorHandle, status: MirrorStatus) -> Result<MirrorSession, Error> {
        let position = status.checkpoint;
        let standby = Standby::new(mirror, status);
        let mut session = MirrorSession { standby, last: Checkpoint::default(), refused: Vec::new() };
        let mut checkpoint = Checkpoint::load(&session.standby, position).await?;
        let present = session.present_topics().await?;
        checkpoint.topics.retain(|id, _| present.contains(id));
        session.apply(checkpoint).await?;
        Ok(session)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.standby.epoch
    }

    /// Copies a cut, commits its checkpoint, and reveals its events.
    pub(super) async fn round(&mut self, source: &mut impl MirrorSource) -> Result<(), Error> {
        self.standby.forget_other_topics(&self.present_topics().await?);
        let began = Instant::now();
        let mut checkpoint = Box::pin(source.copy(&self.standby)).await?;
        if let (Some(before), Some(after)) = (&self.last.cluster, &checkpoint.cluster) {
            checkpoint.removed = RemovedRules::between(before, after);
        }

        let (position, used) = checkpoint.store(&self.standby).await?;
        let report = MirrorReport {
            checkpoint: Some(position),
            epoch: self.standby.epoch,
            age_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            problem: self.refused.join("; "),
            is_stopped: false,
        };
        let status = self.standby.mirror.change(Change::Report(report)).await?.mirror.unwrap_or_default();
        if status.checkpoint != Some(position) {
            return Err(Error::Refused("the mirror's epoch ended before its checkpoint was committed".into()));
        }
        self.standby.known().status = Some((status, Instant::now()));
        self.standby.log.lock().await.keep_only(&used);
        self.apply(checkpoint).await
    }

    /// Returns the IDs of the topics that an operator has not deleted.
    async fn present_topics(&self) -> Result<BTreeSet<u32>, Error> {
        Ok(self.standby.topics().await?.iter().map(|topic| topic.id).collect())
    }

    async fn apply(&mut self, checkpoint: Checkpoint) -> Result<(), Error> {
        let applied = if self.refused.is_empty() { &self.last } else { &Checkpoint::default() };
        self.refused = Box::pin(definitions::apply(self.standby.client(), &checkpoint, applied)).await?;

        let mut changed = Vec::new();
        for (id, topic) in &checkpoint.topics {
            let before = self.last.topics.get(id).map_or(&[][..], |topic| &topic.partitions);
            for (partition, index) in topic.partitions.iter().zip(0_u32..) {
                if before.get(index as usize).is_none_or(|before| before.bounds != partition.bounds) {
                    changed.push((*id, index, message(&partition.bounds)?));
                }
            }
        }
        try_all(changed.into_iter().map(|(id, index, bounds)| self.standby.reveal(id, index, bounds, false))).await?;

        self.standby.known().checkpointed = checkpoint.topics.keys().copied().collect();
        self.last = checkpoint;
        Ok(())
    }
}

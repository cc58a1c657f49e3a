//! A Weft cluster as the source of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;
use weft_proto::v1::{MirrorPhase, SwitchId, TopicOrigin, WriteMode};
use weft_sdk::{Client, ErrorCode};

use super::described_cut::{Definitions, DescribedCut, copy_delayed};
use super::running_calls::RunningCalls;
use super::standby::RetentionNeed;
use super::switch_checks::{audit_topic, is_read_only, topic_names};
use super::topic_copies::copy_all;
use super::{
    CopiedCut, MirrorSource, SourceState, SourceTopic, Standby, StandbyTopic, drain, kafka_members, producers,
};
use crate::api;
use crate::callbacks::WaitNotice;
use crate::error::Error;
use crate::restore::definitions::message;
use crate::source::cut::ConsistentCut;
use crate::source::definitions::TopicSnapshot;
use crate::source::retention_hold::RetentionHold;

pub(super) const IDENTITY_PREFIX: &str = "weft:";
/// The beginning of a mirror's problem while its source is known to have a successor.
pub(super) const SOURCE_RETIRED: &str = "the source is retired";
const STILL_WRITABLE: &str = "a shard of the source still accepts writes";

/// Copies all topics and definitions of a cluster.
pub struct WeftSource {
    pub(super) client: Client,
    /// As `NAMESPACE/NAME`.
    pub(super) excluded: BTreeSet<String>,
    on_notice: WaitNotice,
    cluster_id: u64,
    /// Those of the last round, if it has succeeded.
    definitions: Option<Definitions>,
    /// The standby's IDs of the topics that ran out of time in the last round.
    behind: BTreeSet<u32>,
    /// Kept while further rounds copy a cut.
    hold: Option<(RetentionHold, AbortOnDropHandle<()>)>,
    /// Whether cuts must be final.
    is_stopped: bool,
    /// Set once a switch has stopped writes.
    calls: Option<RunningCalls>,
}

pub(super) fn identity_of(cluster_id: u64) -> String {
    format!("{IDENTITY_PREFIX}{cluster_id:016x}")
}

impl MirrorSource for WeftSource {
    async fn identity(&mut self) -> Result<String, Error> {
        self.cluster_id = self.client.cluster().status().await?.cluster_id;
        Ok(identity_of(self.cluster_id))
    }

    async fn state(&mut self) -> Result<SourceState, Error> {
        let mut topics = topic_names(&self.client).await?;
        topics.retain(|name| !self.excluded.contains(name));
        let is_read_only = Some(is_read_only(&self.client).await?);
        Ok(SourceState { topics: Vec::from_iter(topics), is_read_only, ends: BTreeMap::new() })
    }

    async fn copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
        let copied = Box::pin(self.hold_and_copy(standby)).await;
        if !copied.as_ref().is_ok_and(|cut| !cut.missing.is_empty()) {
            self.release_retention().await;
        }
        copied
    }

    async fn stop_writes(&mut self, switch: &SwitchId, drain: Duration) -> Result<(), Error> {
        self.is_stopped = true;
        let mut calls = RunningCalls::new(&self.client, &self.excluded);
        Box::pin(drain::stop_writes(&self.client, switch, drain, &mut calls, &self.on_notice)).await?;
        self.calls = Some(calls);
        Ok(())
    }

    async fn confirm_stopped(&mut self, switch: &SwitchId) -> Result<(), Error> {
        if !is_read_only(&self.client).await? {
            return Err(Error::Refused("the source was made writable during the switch".into()));
        }
        // This fails if the source was made writable, and another switch has stopped it again.
        api::set_write_mode(&self.client, WriteMode::Sealed, Some(switch)).await?;
        if let Some(calls) = self.calls.take() {
            Box::pin(calls.confirm_ended()).await?;
        }
        Ok(())
    }

    async fn fence(&mut self, switch: &SwitchId) -> Result<(), Error> {
        api::set_write_mode(&self.client, WriteMode::Sealed, Some(switch)).await?;
        // The pause lets the shards adopt the mode.
        tokio::time::sleep(drain::POLL_PAUSE).await;
        if !ConsistentCut::take(&self.client).await?.is_sealed {
            return Err(Error::Refused(STILL_WRITABLE.into()));
        }
        Ok(())
    }

    async fn resume_writes(&mut self, switch: Option<&SwitchId>) -> Result<(), Error> {
        // Without a switch's ID, nothing else shows that this is the intended cluster.
        if switch.is_none() && !is_read_only(&self.client).await? {
            return Err(Error::Refused(
                "no switch has stopped this cluster, so nothing was cancelled; check --from".into(),
            ));
        }
        self.is_stopped = false;
        Ok(api::set_write_mode(&self.client, WriteMode::Unspecified, switch).await?)
    }

    fn as_weft(&mut self) -> Option<&mut WeftSource> {
        Some(self)
    }
}

impl WeftSource {
    /// Creates a source for a client that has the admin role and ignores redirects. `excluded` has topics as `NAMESPACE/NAME`, or in the client's namespace.
    pub fn new(client: Client, excluded: &[String], on_notice: WaitNotice) -> WeftSource {
        let qualified =
            |name: &String| if name.contains('/') { name.clone() } else { format!("{}/{name}", client.namespace()) };
        let excluded = excluded.iter().map(qualified).collect();
        WeftSource {
            client,
            excluded,
            on_notice,
            cluster_id: 0,
            definitions: None,
            behind: BTreeSet::new(),
            hold: None,
            is_stopped: false,
            calls: None,
        }
    }

    /// Returns the topics that are not copied, as `NAMESPACE/NAME`.
    pub fn excluded_topics(&self) -> Vec<String> {
        self.excluded.iter().cloned().collect()
    }

    /// Whether a mirror writes topics of this cluster.
    ///
    /// # Errors
    /// The cluster does not respond.
    pub async fn is_standby(&self) -> Result<bool, Error> {
        Ok(self.client.cluster().status().await?.mirrors.iter().any(|mirror| mirror.phase() != MirrorPhase::Promoted))
    }

    async fn hold_and_copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
        // This request has a short timeout, so an unreachable source is reported soon.
        self.client.cluster().status().await?;
        // Only the first cut and those after a failure hold retention. Otherwise the source would hardly ever compact.
        let definitions = self.definitions.take();
        let need = if definitions.is_none() { RetentionNeed::Hold } else { standby.known().retention_need };
        match need {
            RetentionNeed::Hold if self.hold.is_none() => self.hold = Some(RetentionHold::begin(&self.client).await?),
            RetentionNeed::Hold | RetentionNeed::Keep => {}
            RetentionNeed::Release => self.release_retention().await,
        }
        Box::pin(self.copy_cut(standby, definitions)).await
    }

    async fn copy_cut(&mut self, standby: &Standby, known: Option<Definitions>) -> Result<CopiedCut, Error> {
        let cut = ConsistentCut::take(&self.client).await?;
        if cut.taken.cluster_id != self.cluster_id {
            return Err(Error::Refused("the source has another cluster ID".into()));
        }
        if self.is_stopped && !cut.is_sealed {
            return Err(Error::Refused(STILL_WRITABLE.into()));
        }
        // The standby is changed only once the definitions match the cut, because stale ones would set current copies aside.
        let DescribedCut { cut, definitions, mut topics } = DescribedCut::new(&self.client, cut, known).await?;
        // A cut of a retired source would look current, although the source receives nothing.
        if let Some(redirect) = &definitions.redirect {
            return Err(Error::Refused(format!(
                "{SOURCE_RETIRED}; mirror cluster {:016x} at {}, which has taken over",
                redirect.cluster_id,
                redirect.client_addresses.join(",")
            )));
        }

        if self.is_stopped {
            kafka_members::add_missing_offsets(&self.client, &mut topics).await?;
        }

        let mut copied = CopiedCut::default();
        copied.checkpoint.cluster = Some(definitions.cluster.clone());
        let mut copies = Vec::new();
        let mut topic_ids = BTreeMap::new();
        for topic in topics {
            match self.put_topic(standby, &topic.snapshot).await {
                Ok(Some(target)) => {
                    topic_ids.insert(topic.snapshot.topic.id, target.id);
                    let planned = topic.plan(&self.client, standby, &target, &self.on_notice);
                    copied.checkpoint.topics.insert(target.id, topic.into_checkpoint(&planned, &cut)?);
                    copies.extend(planned);
                }
                Ok(None) => {}
                Err(error) => copied.add_error(&topic.snapshot.topic.full_name(), error)?,
            }
        }
        if self.is_stopped {
            copied.checkpoint.producers = producers::save(standby, cut.producers, &topic_ids).await?;
        }
        copied.excluded = self.excluded.clone();

        // Delayed events come first, because they disappear when they are due.
        copy_delayed(&copies, &mut copied).await?;
        Box::pin(copy_all(standby, copies, &mut self.behind, &mut copied)).await?;
        self.definitions = Some(definitions);
        Ok(copied)
    }

    async fn release_retention(&mut self) {
        if let Some((hold, released)) = self.hold.take() {
            drop(hold);
            released.await.expect("the task does not panic, and is not aborted elsewhere");
        }
    }

    /// Returns `None` for a topic that is not mirrored.
    async fn put_topic(&mut self, standby: &Standby, snapshot: &TopicSnapshot) -> Result<Option<StandbyTopic>, Error> {
        let topic = &snapshot.topic;
        if self.excluded.contains(&topic.full_name()) {
            return Ok(None);
        }
        let term = snapshot.partitions.iter().map(|partition| partition.epoch).max().unwrap_or(0);
        let source = SourceTopic {
            settings: message(&topic.settings)?,
            identity: topic.id.into(),
            former_ids: topic.former_ids.clone(),
            histories: topic.histories.iter().map(message).collect::<Result<_, _>>()?,
            offset_floor: snapshot.offset_floor,
            first_epoch: snapshot.first_epoch,
            term: if self.is_stopped { u32::try_from(term).unwrap_or(u32::MAX) } else { 0 },
            origin: snapshot.origin.or(Some(TopicOrigin { cluster_id: self.cluster_id, topic: topic.id })),
        };
        match standby.topic(&source).await {
            Err(error) if error.code() == Some(ErrorCode::PermissionDenied) => {
                if topic.full_name() != audit_topic(&standby.client().cluster().status().await?) {
                    return Err(error);
                }
                (self.on_notice)(&format!(
                    "topic {} is not mirrored, because it is the standby's audit topic",
                    topic.full_name()
                ));
                self.excluded.insert(topic.full_name());
                Ok(None)
            }
            target => target.map(Some),
        }
    }
}

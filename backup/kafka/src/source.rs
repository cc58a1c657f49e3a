//! The steps of a mirror's round, and of a planned switch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_backup::Error;
use weft_backup::mirror::{
    CopiedCut, KafkaOffset, KafkaOffsets, MirrorSource, SourceState, SourceTopic, Standby, StandbyTopic,
};
use weft_proto::v1::{MirrorTopicState, SwitchId, Topic};

use crate::brokers::BrokerPool;
use crate::connection::KafkaAccess;
use crate::error::{SourceError, omitted};
use crate::fetch::copy_all;
use crate::groups::{GroupOffsets, GroupReader, check_all_visible};
use crate::offsets::{Boundary, PartitionOffsets, list_offsets};
use crate::partition::{PartitionCopy, TopicCopy};
use crate::size_limit::fit_to_copy;
use crate::snapshot::{KafkaSnapshot, SnapshotQueue};
use crate::topics::{ClusterLayout, MetadataReader, TopicPartition, TopicSelection, TopicSettings, read_settings};

/// Retries before an error is reported, so that an ordinary leader change is not a problem in the status.
const QUIET_RETRIES: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const SETTINGS_INTERVAL: Duration = Duration::from_secs(10);
/// The least time for which Kafka must be idle before a switch.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// A Kafka cluster as the source of a mirror.
pub struct KafkaSource {
    pool: Arc<BrokerPool>,
    selection: TopicSelection,
    allows_hidden_groups: bool,
    namespace: String,
    cluster_id: Option<String>,
    metadata: MetadataReader,
    groups: GroupReader,
    snapshots: SnapshotQueue,
    /// The topics that the standby had at the last round.
    mirrored: BTreeSet<String>,
    settings: BTreeMap<String, TopicSettings>,
    settings_expire_at: Instant,
    /// The topics whose raised size limit has been reported.
    raised_limits: BTreeSet<String>,
    verified_epochs: BTreeMap<TopicPartition, i32>,
    /// Remembered, because Kafka can hide a divergence by reusing the offsets in the same leader epoch.
    diverged: BTreeMap<TopicPartition, String>,
    /// The last copy of each topic, by its name in Kafka.
    targets: BTreeMap<String, StandbyTopic>,
    /// The state that a switch must preserve.
    stopped: Option<KafkaSnapshot>,
}

impl KafkaSource {
    /// Creates a source that copies topics into `namespace`. It connects when it is first used.
    pub fn new(access: KafkaAccess, selection: TopicSelection, namespace: &str) -> KafkaSource {
        KafkaSource {
            pool: Arc::new(BrokerPool::new(access)),
            selection,
            allows_hidden_groups: false,
            namespace: if namespace.is_empty() { "default" } else { namespace }.to_owned(),
            cluster_id: None,
            metadata: MetadataReader::default(),
            groups: GroupReader::default(),
            snapshots: SnapshotQueue::default(),
            mirrored: BTreeSet::new(),
            settings: BTreeMap::new(),
            settings_expire_at: Instant::now(),
            raised_limits: BTreeSet::new(),
            verified_epochs: BTreeMap::new(),
            diverged: BTreeMap::new(),
            targets: BTreeMap::new(),
            stopped: None,
        }
    }

    /// Sets whether a new mirror and a switch accept a user from whom Kafka can hide groups. Those get no offsets. Defaults to false.
    #[must_use]
    pub fn allow_hidden_groups(self, allows_hidden_groups: bool) -> KafkaSource {
        KafkaSource { allows_hidden_groups, ..self }
    }

    async fn retry<T>(
        &mut self,
        step: impl AsyncFn(&mut KafkaSource) -> Result<T, SourceError>,
    ) -> Result<T, SourceError> {
        let mut retries = 0;
        loop {
            match Box::pin(step(self)).await {
                Err(SourceError::Unavailable(_)) if retries < QUIET_RETRIES => retries += 1,
                outcome => return outcome,
            }
            self.metadata.rotate();
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn layout(&mut self) -> Result<ClusterLayout, SourceError> {
        let metadata = self.metadata.read(&self.pool).await?;
        if metadata.cluster_id != self.cluster_id {
            self.metadata = MetadataReader::default();
            return Err(SourceError::Blocked(
                "a broker belongs to another Kafka cluster; check --from-kafka".to_owned(),
            ));
        }
        ClusterLayout::new(metadata, &self.selection, &self.mirrored)
    }

    async fn ends(&mut self) -> Result<PartitionOffsets, SourceError> {
        let layout = self.layout().await?;
        list_offsets(&self.pool, &layout, Boundary::End).await
    }

    /// Returns a snapshot, and the stable offsets after it.
    async fn snapshot(
        &mut self,
        layout: &ClusterLayout,
        is_final: bool,
    ) -> Result<(KafkaSnapshot, PartitionOffsets), SourceError> {
        let groups = self.groups.read(&self.pool, layout, is_final).await?;
        let ends = list_offsets(&self.pool, layout, Boundary::End).await?;
        let stable = list_offsets(&self.pool, layout, Boundary::Stable).await?;
        Ok((KafkaSnapshot { taken_at: Instant::now(), groups, ends }, stable))
    }

    /// Fails if a group has members, or a transaction is open.
    async fn idle_snapshot(&mut self) -> Result<KafkaSnapshot, SourceError> {
        let mut layout = self.layout().await?;
        if let Some((_, cause)) = layout.unavailable.pop_first() {
            return Err(SourceError::Unavailable(cause));
        }
        let (snapshot, stable) = self.snapshot(&layout, true).await?;
        self.groups.check_empty(&self.pool).await?;
        snapshot.check_stable(&stable)?;
        Ok(snapshot)
    }

    fn full_name(&self, topic: &str) -> String {
        format!("{}/{topic}", self.namespace)
    }

    async fn round(&mut self, standby: &Standby) -> Result<CopiedCut, SourceError> {
        let mut cut = CopiedCut::default();
        self.mirrored = standby.topics().await?.into_iter().map(|topic| topic.name).collect();
        let layout = self.layout().await?;
        let topics = self.update_topics(standby, &layout, &mut cut).await?;
        self.forget_replaced(&topics);
        let (snapshot, stable) = self.snapshot(&layout, false).await?;
        let starts = list_offsets(&self.pool, &layout, Boundary::Start).await?;

        let mut leaders: BTreeMap<String, Vec<PartitionCopy>> = BTreeMap::new();
        for (address, led) in &layout.leaders {
            for (id, &leader_epoch) in led {
                let Some(topic) = topics.get(&id.topic) else { continue };
                leaders.entry(address.clone()).or_default().push(PartitionCopy {
                    id: id.clone(),
                    topic: topic.clone(),
                    leader_epoch,
                    verified_epoch: self.verified_epochs.get(id).copied(),
                    start: starts[id],
                    goal: stable[id],
                    source_end: snapshot.ends[id],
                    position: 0,
                    copied_below: 0,
                    failure: self.diverged.get(id).cloned().map(SourceError::Diverged),
                });
            }
        }

        let mut copies = copy_all(&self.pool, leaders, standby.copy_budget()).await?;
        copies.sort_by(|one, other| one.id.cmp(&other.id));
        for copy in &copies {
            if copy.failure.is_none() {
                self.verified_epochs.insert(copy.id.clone(), copy.leader_epoch);
            } else if let Some(SourceError::Diverged(cause)) = &copy.failure {
                self.diverged.insert(copy.id.clone(), cause.clone());
            }
        }

        self.raise_size_limits(&topics, standby).await?;

        match self.snapshots.advance(snapshot.clone(), &stable) {
            Ok(groups) => add_topics(&mut cut, &copies, groups),
            Err(_) => {
                wait_for_transactions(&mut cut, &mut copies, &stable);
                add_topics(&mut cut, &copies, &snapshot.groups);
            }
        }
        for (name, cause) in &layout.unavailable {
            cut.add_missing(&self.full_name(name), MirrorTopicState::Retrying, cause);
            // The snapshot lacks this topic's offsets, so no later cut may use it.
            self.snapshots = SnapshotQueue::default();
        }
        add_unfinished(&mut cut, &copies, standby).await?;
        Ok(cut)
    }

    /// Makes the size limits cover the records of this round, before its cut can be promoted.
    async fn raise_size_limits(
        &mut self,
        topics: &BTreeMap<String, Arc<TopicCopy>>,
        standby: &Standby,
    ) -> Result<(), Error> {
        for (name, topic) in topics {
            let mut fitted = topic.source.clone();
            fit_to_copy(&mut fitted, standby).await?;
            if fitted == topic.source {
                continue;
            }
            standby.topic(&fitted).await?;
            if self.raised_limits.insert(name.clone()) {
                standby.notify(&format!(
                    "topic {name} gets a higher size limit than its retention.bytes, which would delete records that Kafka still \
                     has; see `weft topic describe`"
                ));
            }
        }
        Ok(())
    }

    /// Forgets what is known about earlier copies of the same names.
    fn forget_replaced(&mut self, topics: &BTreeMap<String, Arc<TopicCopy>>) {
        for (name, topic) in topics {
            if self.targets.insert(name.clone(), topic.target.clone()).is_some_and(|earlier| earlier != topic.target) {
                self.verified_epochs.retain(|id, _| id.topic != *name);
                self.diverged.retain(|id, _| id.topic != *name);
                self.snapshots = SnapshotQueue::default();
            }
        }
    }

    /// Creates the topics on the standby, or updates their settings and partition counts.
    async fn update_topics(
        &mut self,
        standby: &Standby,
        layout: &ClusterLayout,
        cut: &mut CopiedCut,
    ) -> Result<BTreeMap<String, Arc<TopicCopy>>, SourceError> {
        if Instant::now() >= self.settings_expire_at || !layout.topics.keys().eq(self.settings.keys()) {
            let settings = read_settings(&self.pool, layout).await?;
            for (topic, _) in settings.iter().filter(|(topic, it)| it.is_tiered && !self.settings.contains_key(*topic))
            {
                standby.notify(&format!(
                    "warning: topic {topic} uses tiered storage in Kafka, and its whole retention goes to the standby's disks; pass \
                     --exclude-topic if they lack the space"
                ));
            }
            self.settings = settings;
            self.settings_expire_at = Instant::now() + SETTINGS_INTERVAL;
        }

        let mut topics = BTreeMap::new();
        for (name, topic) in &layout.topics {
            let known = self.settings.get(name).ok_or_else(|| omitted(format_args!("the settings of topic {name}")))?;
            let config = &known.config;
            let settings = Topic {
                namespace: self.namespace.clone(),
                name: name.clone(),
                partitions: topic.partitions.cast_unsigned(),
                ..config.to_topic()
            };
            let is_repartition = name.ends_with("-repartition") && settings.retention.unwrap_or_default().age_ms() == 0;
            let id = u128::from_be_bytes(topic.id.0);
            let source = SourceTopic { settings, identity: (id ^ (id >> 64)) as u64, ..SourceTopic::default() };
            let mut fitted = source.clone();
            fit_to_copy(&mut fitted, standby).await?;
            let target = match standby.topic(&fitted).await {
                Ok(target) => target,
                Err(error) => {
                    cut.add_error(&self.full_name(name), error)?;
                    continue;
                }
            };

            let cut_ms = standby.cut_ms_of(&target);
            let lifetime = cut_ms.zip(config.tombstone_lifetime_ms());
            let copy = TopicCopy {
                id: topic.id,
                standby: standby.clone(),
                target,
                source,
                is_repartition,
                is_first_copy: cut_ms.is_none(),
                tombstones_expire_ms: lifetime.map(|(from_ms, lifetime_ms)| from_ms.saturating_add(lifetime_ms)),
            };
            topics.insert(name.clone(), Arc::new(copy));
        }
        Ok(topics)
    }
}

/// Extends the cut over the open transactions, because no earlier group offsets are safe without the records behind them.
fn wait_for_transactions(cut: &mut CopiedCut, copies: &mut [PartitionCopy], stable: &PartitionOffsets) {
    for copy in copies.iter_mut().filter(|copy| stable[&copy.id] < copy.source_end) {
        let cause = format!(
            "partition {} has an open transaction at offset {} in Kafka; wait for it to end, or abort it",
            copy.id.index, stable[&copy.id]
        );
        cut.add_missing(&copy.topic.target.full_name(), MirrorTopicState::Waiting, cause);
        copy.goal = copy.source_end;
    }
}

/// Records the topics that have failed, or have run out of time. `copies` is sorted.
async fn add_unfinished(cut: &mut CopiedCut, copies: &[PartitionCopy], standby: &Standby) -> Result<(), Error> {
    for partitions in copies.chunk_by(|one, other| one.id.topic == other.id.topic) {
        let target = &partitions[0].topic.target;
        let name = target.full_name();
        let mut has_missed_tombstones = false;
        for failure in partitions.iter().filter_map(|copy| copy.failure.as_ref()) {
            match failure {
                SourceError::MissedTombstones => has_missed_tombstones = true,
                SourceError::Stalled(cause) => cut.add_missing(&name, MirrorTopicState::Retrying, cause),
                _ => cut.add_missing(&name, MirrorTopicState::Failing, failure.to_string()),
            }
        }
        if has_missed_tombstones {
            standby.copy_again(target, &SourceError::MissedTombstones.to_string(), cut).await?;
        }

        let backlog: u64 = partitions.iter().map(PartitionCopy::backlog).sum();
        if backlog > 0 {
            cut.add_backlog(&name, backlog);
        }
    }
    Ok(())
}

/// Adds the topics' offsets at the cut. `copies` is sorted.
fn add_topics(cut: &mut CopiedCut, copies: &[PartitionCopy], groups: &GroupOffsets) {
    let mut by_topic: BTreeMap<&str, KafkaOffsets> = BTreeMap::new();
    for (group, offsets) in groups {
        for (id, committed) in offsets {
            let offset = KafkaOffset {
                partition: id.index.cast_unsigned(),
                offset: committed.offset,
                metadata: committed.metadata.clone(),
            };
            by_topic.entry(&id.topic).or_default().entry(group.clone()).or_default().push(offset);
        }
    }

    for partitions in copies.chunk_by(|one, other| one.id.topic == other.id.topic) {
        let first = &partitions[0];
        let offsets = partitions.iter().map(|copy| copy.start..copy.position.max(copy.goal)).collect();
        cut.checkpoint.add(&first.topic.target, offsets, by_topic.remove(first.id.topic.as_str()).unwrap_or_default());
    }
}

impl MirrorSource for KafkaSource {
    async fn identity(&mut self) -> Result<String, Error> {
        self.cluster_id = self.retry(async |source| source.metadata.read(&source.pool).await).await?.cluster_id;
        Ok(format!("kafka:{}/{}", self.cluster_id.as_deref().unwrap_or_default(), self.namespace))
    }

    async fn state(&mut self) -> Result<SourceState, Error> {
        let layout = self.retry(async |source| source.layout().await).await?;
        let topics = layout.topics.keys().chain(layout.unavailable.keys()).map(|name| self.full_name(name)).collect();
        if !self.allows_hidden_groups {
            self.retry(async |source| check_all_visible(&source.pool, &layout).await).await?;
        }

        let ends = self.retry(async |source| source.ends().await).await?;
        let ends = ends.into_iter().map(|(id, end)| ((self.full_name(&id.topic), id.index.cast_unsigned()), end));
        Ok(SourceState { topics, is_read_only: None, ends: ends.collect() })
    }

    async fn copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
        Ok(self.retry(async |source| source.round(standby).await).await?)
    }

    /// The mirror cannot make Kafka read-only, so it checks that no client is active for `drain`.
    async fn stop_writes(&mut self, switch: &SwitchId, drain: Duration) -> Result<(), Error> {
        self.stopped = Some(self.retry(async |source| source.idle_snapshot().await).await?);
        sleep(drain.max(IDLE_MIN)).await;
        self.settings_expire_at = Instant::now();
        self.confirm_stopped(switch).await
    }

    async fn confirm_stopped(&mut self, _switch: &SwitchId) -> Result<(), Error> {
        let latest = self.retry(async |source| source.idle_snapshot().await).await?;
        Ok(latest.check_unchanged(self.stopped.as_ref().expect("a switch stops writes first"))?)
    }

    async fn fence(&mut self, _switch: &SwitchId) -> Result<(), Error> {
        Err(Error::Refused("Kafka cannot be made read-only; revoke write access there".into()))
    }

    async fn resume_writes(&mut self, _switch: Option<&SwitchId>) -> Result<(), Error> {
        Ok(())
    }
}

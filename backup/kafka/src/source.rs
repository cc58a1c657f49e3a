//! The steps of a mirror's round, and of a planned switch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_backup::Error;
use weft_backup::mirror::{Checkpoint, KafkaOffset, KafkaOffsets, MirrorSource, SourceState, SourceTopic, Standby};
use weft_kafka_mapping::topic_config::TopicConfig;
use weft_proto::v1::{SwitchId, Topic};

use crate::brokers::BrokerPool;
use crate::connection::KafkaAccess;
use crate::error::{SourceError, omitted};
use crate::fetch::copy_all;
use crate::groups::{GroupOffsets, GroupReader};
use crate::offsets::{Boundary, PartitionOffsets, list_offsets};
use crate::partition::{PartitionCopy, TopicCopy};
use crate::snapshot::{KafkaSnapshot, SnapshotQueue};
use crate::topics::{ClusterLayout, MetadataReader, TopicPartition, TopicSelection, read_settings};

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
    namespace: String,
    cluster_id: Option<String>,
    metadata: MetadataReader,
    groups: GroupReader,
    snapshots: SnapshotQueue,
    /// The topics that the standby had at the last round.
    mirrored: BTreeSet<String>,
    settings: BTreeMap<String, TopicConfig>,
    settings_expire_at: Instant,
    verified_epochs: BTreeMap<TopicPartition, i32>,
    /// The partitions that this process found empty, until a round completes.
    first_copies: BTreeSet<TopicPartition>,
    /// The state that a switch must preserve.
    stopped: Option<KafkaSnapshot>,
}

impl KafkaSource {
    /// Creates a source that copies topics into `namespace`. It connects when it is first used.
    pub fn new(access: KafkaAccess, selection: TopicSelection, namespace: &str) -> KafkaSource {
        KafkaSource {
            pool: Arc::new(BrokerPool::new(access)),
            selection,
            namespace: if namespace.is_empty() { "default" } else { namespace }.to_owned(),
            cluster_id: None,
            metadata: MetadataReader::default(),
            groups: GroupReader::default(),
            snapshots: SnapshotQueue::default(),
            mirrored: BTreeSet::new(),
            settings: BTreeMap::new(),
            settings_expire_at: Instant::now(),
            verified_epochs: BTreeMap::new(),
            first_copies: BTreeSet::new(),
            stopped: None,
        }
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
        let layout = self.layout().await?;
        let (snapshot, stable) = self.snapshot(&layout, true).await?;
        self.groups.check_empty(&self.pool).await?;
        snapshot.check_stable(&stable)?;
        Ok(snapshot)
    }

    async fn round(&mut self, standby: &Standby) -> Result<Checkpoint, SourceError> {
        self.mirrored = standby.topics().await?.into_iter().map(|topic| topic.name).collect();
        let layout = self.layout().await?;
        let topics = self.update_topics(standby, &layout).await?;
        let (snapshot, stable) = self.snapshot(&layout, false).await?;
        let starts = list_offsets(&self.pool, &layout, Boundary::Start).await?;

        let mut leaders: BTreeMap<String, Vec<PartitionCopy>> = BTreeMap::new();
        for (address, led) in &layout.leaders {
            for (id, &leader_epoch) in led {
                let topic = topics[&id.topic].clone();
                let is_known = self.mirrored.contains(&id.topic) && self.verified_epochs.contains_key(id);
                if !is_known && standby.writer(&topic.target, id.index.cast_unsigned()).await?.end() == 0 {
                    self.verified_epochs.remove(id);
                    self.first_copies.insert(id.clone());
                }
                leaders.entry(address.clone()).or_default().push(PartitionCopy {
                    id: id.clone(),
                    topic,
                    leader_epoch,
                    verified_epoch: self.verified_epochs.get(id).copied(),
                    is_first_copy: self.first_copies.contains(id),
                    start: starts[id],
                    goal: stable[id],
                    source_end: snapshot.ends[id],
                    position: 0,
                });
            }
        }

        let copies = copy_all(&self.pool, leaders).await?;
        self.verified_epochs = copies.iter().map(|copy| (copy.id.clone(), copy.leader_epoch)).collect();
        let groups = self.snapshots.advance(snapshot, &stable)?;
        self.first_copies.clear();
        Ok(checkpoint(copies, groups))
    }

    /// Creates the topics on the standby, or updates their settings and partition counts.
    async fn update_topics(
        &mut self,
        standby: &Standby,
        layout: &ClusterLayout,
    ) -> Result<BTreeMap<String, Arc<TopicCopy>>, SourceError> {
        if Instant::now() >= self.settings_expire_at || !layout.topics.keys().eq(self.settings.keys()) {
            self.settings = read_settings(&self.pool, layout).await?;
            self.settings_expire_at = Instant::now() + SETTINGS_INTERVAL;
        }

        let mut topics = BTreeMap::new();
        for (name, topic) in &layout.topics {
            let config =
                self.settings.get(name).ok_or_else(|| omitted(format_args!("the settings of topic {name}")))?;
            let settings = Topic {
                namespace: self.namespace.clone(),
                name: name.clone(),
                partitions: topic.partitions.cast_unsigned(),
                ..config.to_topic()
            };
            let is_repartition = name.ends_with("-repartition") && settings.retention.unwrap_or_default().age_ms() == 0;
            let id = u128::from_be_bytes(topic.id.0);
            let source = SourceTopic { settings, identity: (id ^ (id >> 64)) as u64, ..SourceTopic::default() };

            let lifetime = standby.checkpoint_ms().zip(config.tombstone_lifetime_ms());
            let copy = TopicCopy {
                id: topic.id,
                standby: standby.clone(),
                target: standby.topic(&source).await?,
                is_repartition,
                tombstones_expire_ms: lifetime.map(|(from_ms, lifetime_ms)| from_ms.saturating_add(lifetime_ms)),
            };
            topics.insert(name.clone(), Arc::new(copy));
        }
        Ok(topics)
    }
}

fn checkpoint(mut copies: Vec<PartitionCopy>, groups: &GroupOffsets) -> Checkpoint {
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

    let mut checkpoint = Checkpoint::default();
    copies.sort_by(|one, other| one.id.cmp(&other.id));
    for partitions in copies.chunk_by(|one, other| one.id.topic == other.id.topic) {
        let first = &partitions[0];
        let offsets = partitions.iter().map(|copy| copy.start..copy.position).collect();
        checkpoint.add(&first.topic.target, offsets, by_topic.remove(first.id.topic.as_str()).unwrap_or_default());
    }
    checkpoint
}

impl MirrorSource for KafkaSource {
    async fn identity(&mut self) -> Result<String, Error> {
        self.cluster_id = self.retry(async |source| source.metadata.read(&source.pool).await).await?.cluster_id;
        Ok(format!("kafka:{}/{}", self.cluster_id.as_deref().unwrap_or_default(), self.namespace))
    }

    async fn state(&mut self) -> Result<SourceState, Error> {
        let layout = self.retry(async |source| source.layout().await).await?;
        let topics = layout.topics.keys().map(|name| format!("{}/{name}", self.namespace)).collect();
        Ok(SourceState { topics, is_read_only: None })
    }

    async fn copy(&mut self, standby: &Standby) -> Result<Checkpoint, Error> {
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

    async fn resume_writes(&mut self, _switch: Option<&SwitchId>) -> Result<(), Error> {
        Ok(())
    }
}

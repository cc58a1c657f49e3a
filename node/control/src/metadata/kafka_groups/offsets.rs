//! Commits, reads and deletes the offsets of Kafka groups. Clients name topics, and coordinators store topic IDs.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_base::kafka_offsets::{KafkaNumbering, has_leader_epoch};
use weft_cluster_kafka::group::OFFSET_METADATA_BYTES_MAX;
use weft_cluster_registry::access::{self, GroupUse, Resource};
use weft_cluster_registry::registry::names;
use weft_host::BoxFuture;
use weft_kafka_wire::consumer;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaCommit, KafkaDeleteOffsets, KafkaDescribe, KafkaGroupError, KafkaMemberRef, KafkaOffset,
};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::authorization::{knows_topics, subscribed_topics, topic_names};
use super::{COORDINATOR_TIMEOUT, KafkaGroupAdmin, KafkaGroupId};

/// Offsets by topic name and partition. A topic on which the caller has no permission has the denial instead.
pub type CommittedOffsets = BTreeMap<String, Result<BTreeMap<u32, KafkaOffset>, v1::Error>>;

/// An existing topic that the caller may subscribe to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumableTopic {
    id: u32,
    pub(super) partitions: u32,
    has_added_partitions: bool,
    histories: Vec<v1::OffsetHistory>,
}

impl ConsumableTopic {
    /// Validates a Kafka client's offset for one of the topic's partitions, and translates it to Weft's.
    ///
    /// # Errors
    /// `UNKNOWN_PARTITION`, or `TOO_LARGE` for the metadata.
    pub fn offset(&self, partition: u32, offset: i64, metadata: String) -> Result<KafkaOffset, v1::Error> {
        let numbering = KafkaNumbering::new(&self.histories, partition);
        self.native_offset(partition, translated(offset, |offset| numbering.end_below(offset)), metadata)
    }

    pub(super) fn native_offset(
        &self,
        partition: u32,
        offset: i64,
        metadata: String,
    ) -> Result<KafkaOffset, v1::Error> {
        if partition >= self.partitions {
            let message =
                format!("partition {partition} does not exist: the topic's partition count is {}", self.partitions);
            return Err(error(ErrorCode::UnknownPartition, message));
        }
        if metadata.len() > OFFSET_METADATA_BYTES_MAX {
            let message =
                format!("the offset's metadata has {} bytes: use at most {OFFSET_METADATA_BYTES_MAX}", metadata.len());
            return Err(error(ErrorCode::TooLarge, message));
        }
        let topic_partitions = if self.has_added_partitions { self.partitions } else { 0 };
        Ok(KafkaOffset { topic: self.id, partition, offset, metadata, topic_partitions, ..KafkaOffset::default() })
    }
}

/// A negative offset means that the group has no position, so it stays as it is.
fn translated(offset: i64, translate: impl FnOnce(u64) -> u64) -> i64 {
    u64::try_from(offset).map_or(offset, |offset| i64::try_from(translate(offset)).unwrap_or(i64::MAX))
}

impl KafkaGroupAdmin {
    /// Looks up the topics of a commit or a deletion. Each result, in the order of `topics`, can be `PERMISSION_DENIED` or
    /// `UNKNOWN_TOPIC`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for the namespace. Also fails if a topic is unknown here and the registry's leader does not respond.
    pub fn consumable_topics<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        topics: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Result<ConsumableTopic, v1::Error>>, v1::Error>> {
        Box::pin(async move {
            self.check_namespace(caller, group)?;
            let namespace = group.namespace;
            let registry =
                self.store.with(|registry| topics.iter().all(|name| registry.topic(namespace, name).is_some())).await?;
            let find = |name: &&str| {
                self.store.check(caller, Permission::Subscribe, Resource::Topic(namespace, name))?;
                let unknown = || {
                    let topic = names::shown(&format!("{namespace}/{name}"));
                    error(ErrorCode::UnknownTopic, format!("there is no topic {topic}"))
                };
                let record = registry.topic(namespace, name).ok_or_else(unknown)?;
                let has_added_partitions = !record.earlier_partitions.is_empty();
                Ok(ConsumableTopic {
                    id: record.id,
                    partitions: record.partitions,
                    has_added_partitions,
                    histories: record.histories.clone(),
                })
            };
            Ok(topics.iter().map(find).collect())
        })
    }

    /// Commits all offsets or none. They must come from [`ConsumableTopic::offset`].
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for the group, unless the caller is a member.
    pub fn commit<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        member: KafkaMemberRef,
        offsets: Vec<KafkaOffset>,
    ) -> BoxFuture<'a, Result<KafkaGroupError, v1::Error>> {
        Box::pin(async move {
            // An outsider's offset would add its topic to the group, and so admit the outsider.
            let member_id = if member.generation < 0 { "" } else { &member.member_id };
            self.check_member(caller, "commit offsets of Kafka group", group, member_id).await?;
            let principal = self.committing_principal(caller, member_id, &offsets);
            let commit = KafkaCommit { member: Some(member), offsets, principal };
            Ok(self.send(group, Request::Commit(commit), COORDINATOR_TIMEOUT).await?.error())
        })
    }

    /// Returns the committed offsets of each of `topics`, or with `None`, of all topics that the caller may read. They are
    /// numbered for Kafka clients.
    ///
    /// # Errors
    /// Fails if any offset is uncertain. An offset that is missing from the result was never committed, or was deleted.
    pub fn committed<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        topics: Option<&'a [&'a str]>,
    ) -> BoxFuture<'a, Result<CommittedOffsets, v1::Error>> {
        Box::pin(async move {
            self.check_readable(caller, group)?;
            let description = self.read(group, KafkaDescribe { members: false, offsets: true }).await?;
            let offsets = description.map(|description| description.offsets).unwrap_or_default();
            // A topic that is newer than this node's registry replica must not be mistaken for a deleted one.
            let registry =
                self.store.with(|registry| knows_topics(registry, offsets.iter().map(|it| it.topic))).await?;
            let mut by_topic = BTreeMap::<&str, BTreeMap<u32, KafkaOffset>>::new();
            for mut offset in offsets {
                if let Some(topic) = registry.topic_by_id(TopicId(offset.topic)) {
                    let numbering = KafkaNumbering::new(&topic.histories, offset.partition);
                    offset.offset = translated(offset.offset, |offset| numbering.to_kafka(offset));
                    // An offset that was copied from another cluster can have that cluster's epoch. A consumer would wait for
                    // Metadata to reach a higher one, and move back to the end of a lower one.
                    offset.leader_epoch =
                        offset.leader_epoch.filter(|epoch| has_leader_epoch(&topic.histories, *epoch));
                    by_topic.entry(&topic.name).or_default().insert(offset.partition, offset);
                }
            }

            let Some(topics) = topics else {
                let view = self.store.view();
                by_topic.retain(|name, _| {
                    access::permits(&view, caller, Permission::Read, Resource::Topic(group.namespace, name))
                });
                for name in by_topic.keys() {
                    self.store.record_use(caller, Permission::Read, Resource::Topic(group.namespace, name));
                }
                // A token that expired during the read must not yield an empty result.
                self.check_readable(caller, group)?;
                return Ok(by_topic.into_iter().map(|(name, offsets)| (name.to_owned(), Ok(offsets))).collect());
            };
            let topics: BTreeSet<&str> = topics.iter().copied().collect();
            let read = |name: &str| {
                self.store.record_use(caller, Permission::Read, Resource::Topic(group.namespace, name));
                // A consumer starts none of its partitions until it has the offsets of all, and a pattern matches every visible topic.
                let permitted = match access::may_see_topic(&self.store.view(), caller, group.namespace, name) {
                    true => Ok(()),
                    false => self.store.check(caller, Permission::Read, Resource::Topic(group.namespace, name)),
                };
                (name.to_owned(), permitted.map(|()| by_topic.remove(name).unwrap_or_default()))
            };
            Ok(topics.into_iter().map(read).collect())
        })
    }

    /// Deletes offsets from [`ConsumableTopic::offset`], except those of topics that members subscribe to. Returns the IDs of
    /// these topics, or the reason why nothing was deleted.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for the namespace or the group.
    pub fn delete_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        mut offsets: Vec<KafkaOffset>,
    ) -> BoxFuture<'a, Result<Result<BTreeSet<u32>, KafkaGroupError>, v1::Error>> {
        Box::pin(async move {
            self.check_namespace(caller, group)?;
            let Some(description) = self.read(group, KafkaDescribe { members: true, offsets: false }).await? else {
                return Ok(Err(KafkaGroupError::GroupIdNotFound));
            };
            if !description.members.is_empty() && description.protocol_type != consumer::PROTOCOL_TYPE {
                return Ok(Err(KafkaGroupError::NonEmptyGroup));
            }
            let registry =
                self.store.with(|registry| knows_topics(registry, offsets.iter().map(|it| it.topic))).await?;
            let topics = topic_names(&registry, offsets.iter().map(|it| it.topic));
            self.check_ownership(caller, group, &description.principals, &topics, GroupUse::Manage)?;
            let subscribed = subscribed_topics(&registry, &description);
            let subscribed: BTreeSet<u32> =
                subscribed.iter().filter_map(|name| Some(registry.topic(group.namespace, name)?.id)).collect();
            offsets.retain(|offset| !subscribed.contains(&offset.topic));
            if offsets.is_empty() {
                return Ok(Ok(subscribed));
            }

            let request = Request::DeleteOffsets(KafkaDeleteOffsets { offsets });
            Ok(match self.send(group, request, COORDINATOR_TIMEOUT).await?.error() {
                KafkaGroupError::None => Ok(subscribed),
                rejection => Err(rejection),
            })
        })
    }
}

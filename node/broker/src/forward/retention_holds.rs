//! Tells shard leaders which events readers on other shards still need, so that acked retention keeps them.
//!
//! A Kafka group that has an offset in a topic needs all events of that topic that it has not committed, until it has been idle for 7
//! days. A dead letter can refer to a file, so a topic with files keeps its events while one of its groups has unresolved dead
//! letters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::mpsc;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Offset, PartitionId, TopicId};
use weft_cluster_events::rejections::no_owner;
use weft_cluster_registry::registry::{State, dead_letter_topic};
use weft_proto::internal::v1::{KafkaGroupListing, KafkaListQuery, PartitionStat, TopicRecord};
use weft_proto::v1::Error;
use weft_shard::HoldQuery;

use super::Forwarder;

/// How long the leaders of other shards may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds, in which the queries of all shards gather. Each round lists the Kafka groups once.
const PAUSE: Duration = Duration::from_millis(500);
const STALL_SUBJECT: &str = "deletions by acked retention";

impl Forwarder {
    /// Answers the queries of this node's shard leaders, until the node stops.
    pub(super) async fn serve_hold_queries(self, mut queries: mpsc::Receiver<HoldQuery>) {
        let mut round = Vec::new();
        while queries.recv_many(&mut round, usize::MAX).await > 0 {
            match self.apply_holds(&mut round).await {
                Ok(()) => {
                    self.stall_tracker().recovered(STALL_SUBJECT);
                    for HoldQuery { limits, reply } in round.drain(..) {
                        // The shard may have stopped.
                        let _ = reply.send(limits);
                    }
                }
                Err(error) => {
                    self.stall_tracker().failed(STALL_SUBJECT, &error.message);
                    round.clear();
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Lowers the limits of all queries.
    async fn apply_holds(&self, round: &mut [HoldQuery]) -> Result<(), Error> {
        let query = KafkaListQuery { with_offsets: true, omits_abandoned: true, ..KafkaListQuery::default() };
        for group in self.kafka_groups(query, TIMEOUT).await? {
            let committed = committed_offsets(&group);
            for (id, limit) in round.iter_mut().flat_map(|query| &mut query.limits) {
                // Consumers commit nothing for a partition until they have read a record from it.
                if group.topics.contains(&id.topic.0) {
                    *limit = committed.get(id).copied().unwrap_or_default().min(*limit);
                }
            }
        }

        let registry = self.view().registry.clone();
        let topics: BTreeSet<TopicId> = round.iter().flat_map(|query| query.limits.keys()).map(|id| id.topic).collect();
        let mut held = BTreeSet::new();
        for id in topics {
            if let Some(topic) = registry.topic_by_id(id)
                && topic.holds_files
                && self.has_dead_letters(&registry, topic).await?
            {
                held.insert(id);
            }
        }
        for query in round {
            query.limits.retain(|id, _| !held.contains(&id.topic));
        }
        Ok(())
    }

    /// Returns whether a group of the topic has dead letters that have been neither retried nor dropped.
    async fn has_dead_letters(&self, registry: &State, source: &TopicRecord) -> Result<bool, Error> {
        let caller = Caller::node(&self.inner.links.me().name);
        for group in registry.groups_of(TopicId(source.id)) {
            let Some(topic) = registry.topic(&source.namespace, &dead_letter_topic(&source.name, group)) else {
                continue;
            };
            // This group's acks track the resolved dead letters. It is created before the first of them.
            let Some(tracker) = registry.group(TopicId(topic.id), &group.name) else { continue };
            let partitions: Vec<_> =
                (0..topic.partitions).map(|index| PartitionId { topic: TopicId(topic.id), index }).collect();

            let stats = self.stats(&caller, &partitions, None, TIMEOUT).await;
            if stats.iter().any(|stat| has_lag(stat, tracker.id)) {
                return Ok(true);
            }
            if let Some(silent) = partitions.iter().find(|id| !stats.iter().any(|stat| stat.partition == id.index)) {
                return Err(no_owner(*silent));
            }
        }
        Ok(false)
    }
}

fn committed_offsets(group: &KafkaGroupListing) -> BTreeMap<PartitionId, Offset> {
    let mut offsets = BTreeMap::new();
    for committed in &group.offsets {
        let id = PartitionId { topic: TopicId(committed.topic), index: committed.partition };
        offsets.insert(id, Offset(u64::try_from(committed.offset).unwrap_or(0)));
    }
    offsets
}

fn has_lag(stat: &PartitionStat, group: u32) -> bool {
    let acked_below = stat.groups.iter().find(|cursor| cursor.group == group).map_or(0, |cursor| cursor.acked_below);
    acked_below.max(stat.start_offset) < stat.end_offset
}

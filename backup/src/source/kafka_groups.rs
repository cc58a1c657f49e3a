//! Reads the committed offsets of Kafka groups for a backup.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use weft_proto::v1::Topic;
use weft_sdk::kafka_groups::{KafkaGroup, KafkaGroupSummary};
use weft_sdk::{Client, ErrorCode};

use crate::concurrent::CONCURRENT_PARTITIONS_MAX;
use crate::error::Error;
use crate::format::manifest::{KafkaOffset, KafkaOffsets};

/// The offsets of Kafka groups, by the namespace and name of their topic.
#[derive(Debug, Default)]
pub(crate) struct KafkaOffsetsByTopic(BTreeMap<(String, String), KafkaOffsets>);

impl KafkaOffsetsByTopic {
    /// Reads the groups that have offsets for any of `topics`. A group that the caller may not describe causes a warning.
    ///
    /// Call this before reading the topics' end offsets. Every event that a group has consumed is then in the backup, and so is
    /// every event that its members produced before they committed.
    pub(crate) async fn read(
        client: &Client,
        topics: &[Topic],
        warnings: &mut Vec<String>,
    ) -> Result<KafkaOffsetsByTopic, Error> {
        let wanted: BTreeSet<(&str, &str)> = topics.iter().map(|topic| (&*topic.namespace, &*topic.name)).collect();
        let mut groups = client.in_namespace("*").kafka_groups().list().await?;
        groups.retain(|group| group.topics.iter().any(|topic| wanted.contains(&(&*group.namespace, &**topic))));

        let describe = |group: KafkaGroupSummary| async move {
            client.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await
        };
        let mut descriptions = futures::stream::iter(groups).map(describe).buffer_unordered(CONCURRENT_PARTITIONS_MAX);
        let mut offsets = KafkaOffsetsByTopic::default();
        while let Some(description) = descriptions.next().await {
            match description {
                Ok(group) => offsets.add(group),
                // It was deleted since it was listed.
                Err(error) if error.code() == ErrorCode::UnknownGroup => {}
                Err(error) if error.code() == ErrorCode::PermissionDenied => {
                    warnings.push(format!("a Kafka group was omitted: {error}"));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(offsets)
    }

    fn add(&mut self, group: KafkaGroup) {
        for committed in group.offsets {
            // A negative offset means that the group has no position.
            let Ok(offset) = u64::try_from(committed.offset) else { continue };
            let groups = self.0.entry((group.namespace.clone(), committed.topic)).or_default();
            let saved = KafkaOffset { partition: committed.partition, offset, metadata: committed.metadata };
            groups.entry(group.name.clone()).or_default().push(saved);
        }
    }

    /// Removes and returns the offsets for one topic.
    pub(crate) fn take(&mut self, topic: &Topic) -> KafkaOffsets {
        self.0.remove(&(topic.namespace.clone(), topic.name.clone())).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use weft_sdk::kafka_groups::KafkaGroupOffset;

    use super::*;

    #[test]
    fn splits_a_group_by_topic() {
        let committed = |topic: &str, partition, offset| KafkaGroupOffset {
            topic: topic.into(),
            partition,
            offset,
            metadata: "m".into(),
            ..KafkaGroupOffset::default()
        };
        let mut offsets = KafkaOffsetsByTopic::default();
        offsets.add(KafkaGroup {
            name: "billing/eu".into(),
            namespace: "shop".into(),
            offsets: vec![committed("orders", 0, 7), committed("orders", 1, -1), committed("refunds", 2, 0)],
            ..KafkaGroup::default()
        });
        let mut take = |namespace: &str, name: &str| {
            offsets.take(&Topic { namespace: namespace.into(), name: name.into(), ..Topic::default() })
        };
        let saved = |partition, offset| {
            KafkaOffsets::from([(
                "billing/eu".to_owned(),
                vec![KafkaOffset { partition, offset, metadata: "m".into() }],
            )])
        };
        assert_eq!(take("default", "orders"), KafkaOffsets::new());
        assert_eq!(take("shop", "orders"), saved(0, 7));
        assert_eq!(take("shop", "refunds"), saved(2, 0));
    }
}

//! Creates and observes the offsets of Kafka groups.

use anyhow::Result;
use weft_sdk::kafka_groups::KafkaGroupOffset;

use super::observe::Facts;
use super::{Dice, Site};

/// Commits random offsets for some partitions of each topic. Groups span topics, and their IDs recur in other namespaces.
pub(super) async fn create(site: &Site, dice: &mut Dice) -> Result<()> {
    for topic in site.client.in_namespace("*").topics().list().await? {
        let mut offsets = Vec::new();
        for partition in 0..topic.partitions {
            offsets.extend(dice.maybe(0..50).map(|offset| KafkaGroupOffset {
                topic: topic.name.clone(),
                partition,
                offset: offset.into(),
                metadata: dice.pick(&["", "{\"host\": \"ü\"}\n"]).to_owned(),
                ..KafkaGroupOffset::default()
            }));
        }
        if !offsets.is_empty() {
            let group = dice.pick(&["billing", "../search index"]);
            site.client.in_namespace(&topic.namespace).kafka_groups().set_offsets(group, offsets).await?;
        }
    }
    Ok(())
}

pub(super) async fn observe(site: &Site, facts: &mut Facts) -> Result<()> {
    for group in site.client.in_namespace("*").kafka_groups().list().await? {
        let offsets = site.client.in_namespace(&group.namespace).kafka_groups().describe(&group.name).await?.offsets;
        let offsets: Vec<_> = offsets.into_iter().map(|it| (it.topic, it.partition, it.offset, it.metadata)).collect();
        facts.insert(format!("Kafka group {}/{}", group.namespace, group.name), format!("{offsets:?}"));
    }
    Ok(())
}

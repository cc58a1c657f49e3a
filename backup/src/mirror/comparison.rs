//! Ends a switch by reading the standby back, and comparing it with the last cut of the stopped source.
//!
//! The standby may have more: its own topics and definitions.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio::time::sleep;
use weft_proto::v1::{GroupCursor, MirrorBounds, Service};
use weft_sdk::Client;

use super::Checkpoint;
use super::described_cut::DescribedCut;
use super::drain::POLL_PAUSE;
use crate::error::Error;
use crate::format::manifest::{Cluster, Topic};
use crate::restore::definitions::message;
use crate::restore::services::has_settings;
use crate::source::cut::ConsistentCut;

/// A node or a shard can take a moment to apply the last definitions.
const ATTEMPTS_MAX: usize = 3;
const DIFFERENCES_LISTED_MAX: usize = 10;

/// The fields of definitions that each cluster sets itself, or to which a restore gives the default of an earlier release.
const LOCAL_FIELDS: &[&str] = &[
    "id",
    "originalId",
    "createdMs",
    "mirror",
    "pool",
    "eventBytesPeak",
    "earlierPartitions",
    "start",
    "handler",
    "firstVersion",
    "instances",
    "instancesHealthy",
    "grpcServices",
    "retained",
    "thriftSessions",
];
const DEFAULTED_POLICY_FIELDS: &[&str] = &["splitFallback", "notRunStatuses", "queueTtlMs"];

/// The numbers of values that a switch has compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComparedCounts {
    /// The end offsets of partitions.
    pub end_offsets: usize,
    /// The positions of Weft's and Kafka's groups, one for each partition.
    pub group_positions: usize,
    /// Topics, schemas, groups, handlers, schedules, roles, grants, services and quotas.
    pub definitions: usize,
    /// The values among those that differ.
    pub differences: usize,
}

/// A cluster's values, by their descriptions.
#[derive(Default)]
struct Inventory {
    end_offsets: BTreeMap<String, u64>,
    group_positions: BTreeMap<String, u64>,
    definitions: BTreeMap<String, Value>,
}

/// Adds the differences to `warnings`. Returns `None` if the standby cannot be read.
pub(super) async fn compare(
    standby: &Client,
    source: &Checkpoint,
    warnings: &mut Vec<String>,
) -> Option<ComparedCounts> {
    let mut outcome = attempt(standby, source).await;
    for _ in 1..ATTEMPTS_MAX {
        if outcome.as_ref().is_ok_and(|(counts, _)| counts.differences == 0) {
            break;
        }
        sleep(POLL_PAUSE).await;
        outcome = attempt(standby, source).await;
    }

    match outcome {
        Ok((counts, differences)) => {
            warnings.extend(differences.into_iter().take(DIFFERENCES_LISTED_MAX));
            Some(counts)
        }
        Err(error) => {
            warnings.push(format!("the standby was not compared with the source: {error}"));
            None
        }
    }
}

async fn attempt(standby: &Client, source: &Checkpoint) -> Result<(ComparedCounts, Vec<String>), Error> {
    let described = Box::pin(DescribedCut::new(standby, ConsistentCut::take(standby).await?, None)).await?;
    let mut found = Inventory::default();
    found.add_cluster(&described.definitions.cluster)?;
    let mut wanted = Inventory::default();
    if let Some(cluster) = &source.cluster {
        wanted.add_cluster(cluster)?;
    }

    for topic in &described.topics {
        let ends = Vec::from_iter(topic.partitions.iter().map(|partition| partition.end_offset));
        found.add_topic(&topic.snapshot.topic, &topic.snapshot.topic.schemas, &ends)?;
    }
    for topic in source.topics.values() {
        let ends = topic.partitions.iter().map(|partition| Ok(message::<MirrorBounds>(&partition.bounds)?.end_offset));
        wanted.add_topic(&topic.saved, &topic.schemas, &ends.collect::<Result<Vec<_>, Error>>()?)?;
    }
    Ok(wanted.compare_with(&found))
}

impl Inventory {
    fn add_cluster(&mut self, cluster: &Cluster) -> Result<(), Error> {
        for role in &cluster.roles {
            self.add_definition(format!("role {}", text(role, "name")), role);
        }
        for grant in &cluster.grants {
            self.add_definition(format!("role {} for {}", text(grant, "role"), text(grant, "to")), grant);
        }
        for quota in &cluster.quotas {
            self.add_definition(format!("the quota of namespace {}", text(quota, "namespace")), quota);
        }
        for service in &cluster.services {
            if has_settings(&message::<Service>(service)?) {
                self.add_definition(
                    format!("service {}/{}", text(service, "namespace"), text(service, "name")),
                    service,
                );
            }
        }
        Ok(())
    }

    fn add_topic(&mut self, topic: &Topic, schemas: &[Value], ends: &[u64]) -> Result<(), Error> {
        let name = topic.full_name();
        // A Kafka source has no such settings.
        if !topic.settings.is_null() {
            self.add_definition(format!("topic {name}"), &topic.settings);
        }
        if let Some(schema) = schemas.last() {
            self.add_definition(format!("the schema of topic {name}"), schema);
        }
        for schedule in &topic.schedules {
            self.add_definition(format!("schedule {} of topic {name}", text(schedule, "name")), schedule);
        }
        for (index, end) in ends.iter().enumerate() {
            self.end_offsets.insert(format!("the end offset of partition {index} of topic {name}"), *end);
        }

        for group in &topic.groups {
            let subject = format!("group {} of topic {name}", text(&group.settings, "name"));
            let mut acked_below = BTreeMap::new();
            for cursor in &group.cursors {
                let cursor: GroupCursor = message(cursor)?;
                acked_below.insert(cursor.partition, cursor.acked_below);
            }
            for (end, index) in ends.iter().zip(0..) {
                // A group can have passed aborted records at the end.
                let position = acked_below.get(&index).map_or(0, |acked_below| *end.min(acked_below));
                self.group_positions.insert(format!("the position of {subject} in partition {index}"), position);
            }
            if let Some(handler) = &group.handler {
                self.add_definition(format!("the handler of {subject}"), &handler["method"]);
            }
            self.add_definition(subject, &group.settings);
        }
        for (group, offsets) in &topic.kafka_groups {
            for saved in offsets {
                let subject =
                    format!("the offset of Kafka group {group:?} in partition {} of topic {name}", saved.partition);
                self.group_positions.insert(subject, saved.offset);
            }
        }
        Ok(())
    }

    fn add_definition(&mut self, subject: String, definition: &Value) {
        let mut definition = definition.clone();
        remove_fields(&mut definition, LOCAL_FIELDS);
        for policy in definition.get_mut("policies").and_then(Value::as_array_mut).into_iter().flatten() {
            remove_fields(policy, DEFAULTED_POLICY_FIELDS);
            if let Some(durable) = policy.get_mut("durable") {
                remove_fields(durable, DEFAULTED_POLICY_FIELDS);
            }
        }
        self.definitions.insert(subject, definition);
    }

    /// Describes each of these values that `standby` does not have.
    fn compare_with(&self, standby: &Inventory) -> (ComparedCounts, Vec<String>) {
        let mut differences = Vec::new();
        for (wanted, found) in
            [(&self.end_offsets, &standby.end_offsets), (&self.group_positions, &standby.group_positions)]
        {
            for (subject, offset) in wanted {
                match found.get(subject) {
                    Some(found) if found == offset => {}
                    Some(found) => differences.push(format!("{subject} is {offset} at the source, but {found} here")),
                    None => differences.push(format!("{subject} is missing")),
                }
            }
        }
        for (subject, definition) in &self.definitions {
            match standby.definitions.get(subject) {
                Some(found) if found == definition => {}
                Some(_) => differences.push(format!("{subject} differs from the source's; compare `weft export`")),
                None => differences.push(format!("{subject} is missing")),
            }
        }

        let counts = ComparedCounts {
            end_offsets: self.end_offsets.len(),
            group_positions: self.group_positions.len(),
            definitions: self.definitions.len(),
            differences: differences.len(),
        };
        (counts, differences)
    }
}

fn text<'a>(definition: &'a Value, field: &str) -> &'a str {
    definition[field].as_str().unwrap_or_default()
}

fn remove_fields(definition: &mut Value, fields: &[&str]) {
    if let Some(definition) = definition.as_object_mut() {
        definition.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::manifest::{Group, KafkaOffset};

    fn inventory(id: u32, end: u64, position: u64, is_public: bool) -> Inventory {
        let group = Group {
            settings: json!({"id": id, "name": "billing"}),
            cursors: vec![json!({"ackedBelow": position.to_string()})],
            handler: None,
        };
        let offset = KafkaOffset { partition: 0, offset: position, metadata: String::new() };
        let topic = Topic {
            namespace: "shop".into(),
            name: "orders".into(),
            settings: json!({"id": id, "name": "orders"}),
            groups: vec![group],
            kafka_groups: [("reports".to_owned(), vec![offset])].into(),
            ..Topic::default()
        };
        let service = json!({"namespace": "shop", "name": "http:cart", "policies": [{"public": is_public}]});

        let mut inventory = Inventory::default();
        inventory.add_topic(&topic, &[], &[end]).expect("it is readable");
        inventory.add_cluster(&Cluster { services: vec![service], ..Cluster::default() }).expect("it is readable");
        inventory
    }

    #[test]
    fn finds_other_ends_positions_and_definitions_but_ignores_ids() {
        let source = inventory(1, 9, 4, false);
        let equal = ComparedCounts { end_offsets: 1, group_positions: 2, definitions: 3, differences: 0 };
        assert_eq!(source.compare_with(&inventory(2, 9, 4, false)), (equal, Vec::new()));

        for (standby, count, expected) in [
            (inventory(1, 8, 4, false), 1, "topic shop/orders is 9 at the source, but 8 here"),
            (inventory(1, 9, 5, false), 2, "is 4 at the source, but 5 here"),
            (inventory(1, 9, 4, true), 1, "service shop/http:cart differs"),
            (Inventory::default(), 6, "is missing"),
        ] {
            let (counts, differences) = source.compare_with(&standby);
            assert_eq!(counts.differences, count);
            assert!(differences.iter().all(|difference| difference.contains(expected)), "{differences:?}");
        }
    }
}

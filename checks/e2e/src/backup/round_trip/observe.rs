//! Collects everything that clients can observe of a cluster.
//!
//! Whole API messages are compared, so a new field is compared without a change here. The fields that a restore does not keep are
//! cleared explicitly.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};
use weft_batch::{Batch, Header};
use weft_sdk::{Ack, Client, Group, GroupCursor, ObservedBatch, Schedule, Schema, StartAt, Topic, TopicDescription};

use super::topics::WORKER;
use super::{Site, TIMER, until};

/// Observations by name.
pub(super) type Facts = BTreeMap<String, String>;

pub(super) async fn facts(site: &Site) -> Result<Facts> {
    let mut facts = Facts::new();
    let all = site.client.in_namespace("*");
    for topic in all.topics().list().await?.into_iter().filter(|topic| topic.name != TIMER) {
        let site = site.in_namespace(&topic.namespace);
        let mut observer = TopicObserver { client: &site.client, topic: &topic, facts: &mut facts };
        Box::pin(observer.observe(&site)).await.with_context(|| format!("observe topic {}", topic.name))?;
    }
    for service in all.services().list().await? {
        let descriptors = site.client.in_namespace(&service.namespace).services().descriptors(&service.name).await?;
        facts.insert(format!("service {}", service.name), format!("{service:?} {}", digest(&descriptors)));
    }
    super::kafka_groups::observe(site, &mut facts).await?;
    facts.insert("services in the export".into(), site.export(&["services"])?);
    let access = site.client.access();
    facts.insert("roles".into(), format!("{:?}", access.roles().await?));
    facts.insert("grants".into(), format!("{:?}", access.grants().await?));
    facts.insert("quotas".into(), format!("{:?}", access.quotas().await?));
    Ok(facts)
}

/// Returns all stored batches of a topic.
pub(super) async fn batches(client: &Client, topic: &str) -> Result<Vec<ObservedBatch>> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut batches = Vec::new();
    while let Some(batch) = observer.next_batch().await? {
        batches.push(batch);
    }
    batches.sort_by_key(|it| (it.partition, it.batch.header().base_offset));
    Ok(batches)
}

fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

struct TopicObserver<'a> {
    client: &'a Client,
    topic: &'a Topic,
    facts: &'a mut Facts,
}

impl TopicObserver<'_> {
    fn note(&mut self, name: &str, value: impl std::fmt::Debug) {
        self.facts.insert(format!("{}/{} {name}", self.topic.namespace, self.topic.name), format!("{value:?}"));
    }

    /// A truncated topic's first segments and batches still hold deleted events, which a restore omits.
    fn is_truncated(&self) -> bool {
        self.topic.name == "truncated"
    }

    async fn observe(&mut self, site: &Site) -> Result<()> {
        self.note("settings", Topic { id: 0, created_ms: 0, ..self.topic.clone() });
        let mut described = TopicDescription::default();
        until("all shard leaders respond", async || {
            described = self.client.topics().describe(&self.topic.name).await?;
            let count = described.partitions.len();
            let all_partitions = described.partitions.iter().all(|partition| partition.end_offset.is_some());
            Ok(all_partitions && described.groups.iter().all(|group| group.cursors.len() == count))
        })
        .await?;
        for partition in &described.partitions {
            let index = partition.partition;
            let bytes = partition.bytes.filter(|_| !self.is_truncated());
            self.note(&format!("partition {index}"), (partition.start_offset, partition.end_offset, bytes));
            if partition.delayed() > 0 {
                self.delayed(index).await?;
            }
        }
        Box::pin(self.events()).await?;
        Box::pin(self.groups(described)).await?;
        self.definitions().await?;
        if self.topic.name == "files" {
            self.files(site)?;
        }
        Ok(())
    }

    async fn events(&mut self) -> Result<()> {
        let topic = &self.topic.name;
        if self.is_truncated() {
            let mut observer = self.client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
            while let Some(it) = observer.next().await? {
                self.note(&format!("event {}:{}", it.partition, it.offset), digest(&it.record));
            }
            return Ok(());
        }
        let batches = batches(self.client, topic).await?;
        for ObservedBatch { partition, batch, .. } in &batches {
            let Header { base_offset, count, log_time_ms, term, .. } = *batch.header();
            self.note(&format!("batch {partition}:{base_offset}"), (count, log_time_ms, term, digest(&batch.body())));
        }
        let Some(middle) = batches.get(batches.len() / 2) else { return Ok(()) };
        let since = StartAt::Time(middle.batch.header().log_time_ms);
        let mut observer =
            self.client.subscriber(topic).partition(middle.partition).start(since).until_end().observe().await?;
        self.note("first offset from a time", observer.next().await?.map(|event| event.offset));
        if self.topic.dedup_window_ms > 0 {
            let receipt = self.client.publish(topic, vec![middle.batch.decode(0)?], Ack::Committed).await?.remove(0)?;
            self.note("receipt of a duplicate", (receipt.duplicate, receipt.partition, receipt.offset));
        }
        Ok(())
    }

    async fn delayed(&mut self, partition: u32) -> Result<()> {
        let mut events = Vec::new();
        for packed in self.client.backups().export_partition(&self.topic.name, partition, 0).await?.delayed {
            let batch = Batch::parse(packed)?;
            events.extend(batch.records()?.map(|(_, record)| (batch.header().log_time_ms, digest(&record))));
        }
        self.note(&format!("delayed events {partition}"), events);
        Ok(())
    }

    async fn groups(&mut self, described: TopicDescription) -> Result<()> {
        for group in described.groups {
            let settings = group.group.map(|it| Group {
                id: 0,
                original_id: 0,
                created_ms: 0,
                start: 0,
                ack_deadline_ms: 0,
                ..it
            });
            self.note(&format!("group {}", group.name), settings);
            for cursor in group.cursors {
                let name = format!("group {} cursor {}", group.name, cursor.partition);
                self.note(&name, GroupCursor { in_flight: 0, missed: 0, expired: 0, ..cursor });
            }
            if group.name == WORKER {
                let parked = self.client.groups().parked(&self.topic.name, WORKER, "").await?.events;
                let listed = parked.iter().map(|it| (it.partition, it.offset, it.parked_ms, digest(&it.event.data)));
                self.note("dead letters", listed.collect::<Vec<_>>());
            }
        }
        Ok(())
    }

    async fn definitions(&mut self) -> Result<()> {
        let topic = &self.topic.name;
        for handler in self.client.handlers().list(Some(topic)).await? {
            self.note(&format!("handler {}", handler.group), (handler.service, handler.method, handler.structured));
        }
        for newest in self.client.schemas().list().await?.iter().filter(|schema| schema.topic == *topic) {
            for version in newest.first_version..=newest.version {
                let schema = self.client.schemas().describe(topic, Some(version)).await?;
                self.note(&format!("schema {version}"), Schema { created_ms: 0, ..schema });
            }
        }
        for schedule in self.client.schedules().list().await?.into_iter().filter(|it| it.topic == *topic) {
            let name = format!("schedule {}", schedule.name);
            let described = self.client.schedules().describe(&schedule.name).await?;
            self.note(&format!("{name} ticks"), (described.partition, described.ticks, described.last_ms));
            self.note(&name, Schedule { created_ms: 0, ..schedule });
        }
        Ok(())
    }

    fn files(&mut self, site: &Site) -> Result<()> {
        let listed = site.json(&["file", "list", &self.topic.name])?;
        for file in listed.as_array().filter(|files| !files.is_empty()).context("files are listed")? {
            let id = file["id"].as_str().context("a file has an ID")?;
            let content = site.weft(&["file", "download", id, "--out", "-"]);
            self.note(
                &format!("file {id}"),
                (file.to_string(), content.map(|it| digest(&it)).map_err(|it| it.to_string())),
            );
        }
        Ok(())
    }
}

//! A pipeline whose stages ack with outputs. `guarantees::p12_outputs` checks its history.

pub mod stages;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::Result;
use weft_sdk::handlers::Binding;
use weft_sdk::{Client, Event, GroupSettings, StartAt};

use self::stages::{ACK_DEADLINE_MS, AUDIT, GROUP, SERVICE_PORT, Stage, WEBHOOK_PORT};
use super::queries::{eventually, outputs_stored, read_all};
use super::{WorkloadContext, ms};
use crate::cluster::CLIENTS;
use crate::history::{History, HistoryEvent, LogPosition};

/// The initial number of partitions of each destination.
pub const PARTITIONS: u32 = 3;

/// A running pipeline.
pub struct Pipeline {
    /// The source, and then the destination of each stage.
    pub topics: Vec<String>,
    /// The number of the next attempt to process any event.
    pub attempts: Arc<AtomicU64>,
    /// The events that have been read from [`AUDIT`], which may since have been truncated.
    archive: RefCell<BTreeMap<LogPosition, Event>>,
}

impl Pipeline {
    /// Starts one stage per processor. The first consumes the existing topic `source`.
    pub async fn start(
        shared: &WorkloadContext,
        client: &Client,
        source: &str,
        processors: &[Processor],
    ) -> Result<Pipeline> {
        let mut topics = vec![source.to_owned()];
        topics.extend((1..=processors.len()).map(|stage| format!("stage-{stage}")));
        for name in topics[1..].iter().map(String::as_str).chain([AUDIT]) {
            client.topics().create(name, PARTITIONS).await?;
        }

        let attempts = Arc::new(AtomicU64::new(1));
        for (pair, processor) in topics.windows(2).zip(processors) {
            let settings = GroupSettings { ack_deadline_ms: Some(ACK_DEADLINE_MS), ..GroupSettings::default() };
            client.groups().create(&pair[0], GROUP, StartAt::Earliest, settings).await?;
            let history = shared.history.clone();
            let stage =
                Stage { source: pair[0].clone(), destination: pair[1].clone(), history, attempts: attempts.clone() };
            start(shared, client, stage, *processor).await?;
        }
        Ok(Pipeline { topics, attempts, archive: RefCell::default() })
    }

    /// Returns the topics that a stage consumes.
    pub(super) fn sources(&self) -> &[String] {
        &self.topics[..self.topics.len() - 1]
    }

    /// Reads [`AUDIT`]. Returns the offset before which each partition may now be truncated.
    pub(super) async fn archive(&self, client: &Client) -> BTreeMap<u32, u64> {
        let mut ends = BTreeMap::new();
        for (partition, offset, event) in read_all(client, AUDIT).await {
            ends.insert(partition, offset + 1);
            self.archive.borrow_mut().insert((partition, offset), event);
        }
        ends
    }

    /// Waits until all events have passed all stages, and records the inputs and outputs. The source must get no more events.
    pub async fn finish(&self, client: &Client, history: &History) {
        for source in self.sources() {
            let is_drained = async || {
                let partitions = client.topics().describe(source).await.ok()?.partitions.len();
                let cursors = client.groups().describe(source, GROUP).await.ok()?.cursors;
                (cursors.len() == partitions && cursors.iter().all(|cursor| cursor.lag == 0)).then_some(())
            };
            eventually(&format!("{source} is acked"), is_drained).await;
            outputs_stored(client, source).await;
        }

        for (position, topic) in self.topics.iter().enumerate() {
            for (partition, offset, event) in read_all(client, topic).await {
                if position < self.sources().len() {
                    history.add("end", HistoryEvent::InputAcked { topic: topic.clone(), partition, offset });
                }
                if position > 0 {
                    history.add("end", stored_output(topic, partition, &event));
                }
            }
        }
        self.archive(client).await;
        for ((partition, _), event) in self.archive.take() {
            history.add("end", stored_output(AUDIT, partition, &event));
        }
    }
}

/// Returns the history's record of an output.
pub(super) fn stored_output(topic: &str, partition: u32, event: &Event) -> HistoryEvent {
    let (ack, index) = event.id.split_once('.').expect("the ID of an output");
    HistoryEvent::OutputStored {
        ack: ack.parse().expect("the number of an ack"),
        index: index.parse().expect("the index of an output"),
        topic: topic.to_owned(),
        partition,
        key: String::from_utf8_lossy(&event.key).into_owned(),
    }
}

/// The way in which a stage receives and acks its events.
#[derive(Clone, Copy)]
pub enum Processor {
    Consumer,
    Handler,
    Webhook,
    Http,
}

/// Starts processing a stage, whose group must exist.
pub async fn start(shared: &WorkloadContext, client: &Client, stage: Stage, processor: Processor) -> Result<()> {
    let host = turmoil::lookup(CLIENTS);
    let source = stage.source.clone();
    match processor {
        Processor::Consumer => {
            for node in [1, 2] {
                tokio::spawn(stage.clone().consume(shared.connect_with_retry(node).await));
            }
        }
        Processor::Handler => {
            tokio::spawn(stage.serve_handler());
            client
                .services()
                .instance("shop.Stage", &format!("{host}:{SERVICE_PORT}"))
                .ttl(ms(0))
                .register_once()
                .await?;
            client.handlers().bind(&source, GROUP, "shop.Stage/HandleBatch", Binding::default()).await?;
        }
        Processor::Webhook => {
            tokio::spawn(stage.serve_webhook());
            client
                .handlers()
                .bind(&source, GROUP, &format!("http://{host}:{WEBHOOK_PORT}/"), Binding::default())
                .await?;
        }
        Processor::Http => {
            for server in &shared.servers[..2] {
                tokio::spawn(stage.clone().poll(server.clone()));
            }
        }
    }
    Ok(())
}

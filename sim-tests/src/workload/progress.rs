//! Clients that stay with one node each, and repeat every kind of operation. `guarantees::p20_progress` checks their history.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use serde::Serialize;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use weft_sdk::{Ack, Client, ErrorCode, Retention, StartAt};

use super::calls::{self, Call, Caller, Outcome};
use super::kafka::client::{KafkaClient, Route};
use super::kafka::{self, KafkaWorkload};
use super::queries::create_topic;
use super::{Phase, RETRY_DELAY, WorkloadContext, ms};
use crate::history::HistoryEvent;

const EVENTS: &str = "progress";
const VALUES: &str = "progress-values";
/// Enough that the partitions have several leaders.
const PARTITIONS: u32 = 4;
/// Enough to reach every partition.
const KEYS: u32 = 16;
const PAUSE: Duration = ms(1_000);
const CALL_TIMEOUT: Duration = ms(2_000);

/// A kind of request. A round of one involves all partitions of its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Operation {
    Publish,
    Consume,
    Observe,
    LookUp,
    Call,
    ChangeRegistry,
    ReadKafkaOffsets,
}

struct Probe {
    shared: WorkloadContext,
    node: usize,
    client: Client,
    operation: Operation,
}

/// Creates the topics, and spawns the clients, which run during the storm.
pub(super) async fn start(shared: &WorkloadContext, client: &Client) {
    use Operation::*;

    create_topic(client, EVENTS, PARTITIONS, Retention::default()).await;
    create_topic(client, VALUES, PARTITIONS, Retention { compacted: Some(true), ..Retention::default() }).await;
    create_topic(client, kafka::TOPIC, kafka::PARTITIONS.unsigned_abs(), Retention::default()).await;
    for node in 0..shared.servers.len() {
        let client = shared.connect_pinned(node).await;
        for operation in [Publish, Consume, Observe, LookUp, Call, ChangeRegistry, ReadKafkaOffsets] {
            spawn_local(Probe { shared: shared.clone(), node, client: client.clone(), operation }.run());
        }
    }
}

impl Probe {
    async fn run(self) {
        self.shared.reached(Phase::Storm).await;
        self.record();
        let repeat = async {
            loop {
                if let Err(error) = self.repeat().await {
                    tracing::debug!(node = self.node, operation = ?self.operation, %error, "no progress");
                }
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            () = self.shared.reached(Phase::Drain) => {}
            () = repeat => {}
        }
    }

    fn record(&self) {
        self.shared.history.add("progress", HistoryEvent::Progress { node: self.node, operation: self.operation });
    }

    /// Runs rounds until one fails.
    async fn repeat(&self) -> Result<()> {
        loop {
            match self.operation {
                Operation::Publish => self.publish().await?,
                Operation::Consume => self.consume().await?,
                Operation::Observe => self.observe().await?,
                Operation::LookUp => self.look_up().await?,
                Operation::Call => timeout(CALL_TIMEOUT, self.call()).await??,
                Operation::ChangeRegistry => self.change_registry().await?,
                Operation::ReadKafkaOffsets => self.read_kafka_offsets().await,
            }
            self.record();
            sleep(PAUSE).await;
        }
    }

    async fn publish(&self) -> Result<()> {
        let events = (0..KEYS).map(|key| weft_sdk::event(key.to_string(), "")).collect();
        self.client.publish(EVENTS, events, Ack::Committed).await?;
        Ok(())
    }

    /// Keeps one subscription, so that a stream that hangs is noticed.
    async fn consume(&self) -> Result<()> {
        let mut consumer = self.client.subscriber(EVENTS).group(&format!("node-{}", self.node)).await?;
        let mut partitions = BTreeSet::new();
        loop {
            let delivery = consumer.next().await?;
            delivery.handle.ack();
            self.note_partition(&mut partitions, delivery.partition);
        }
    }

    async fn observe(&self) -> Result<()> {
        let mut observer = self.client.subscriber(EVENTS).start(StartAt::Now).observe().await?;
        let mut partitions = BTreeSet::new();
        while let Some(observed) = observer.next().await? {
            self.note_partition(&mut partitions, observed.partition);
        }
        bail!("the subscription has ended")
    }

    fn note_partition(&self, seen: &mut BTreeSet<u32>, partition: u32) {
        seen.insert(partition);
        if seen.len() == PARTITIONS as usize {
            seen.clear();
            self.record();
        }
    }

    async fn look_up(&self) -> Result<()> {
        let values = self.client.key_value(VALUES);
        try_join_all((0..KEYS).map(|key| values.get(key.to_string()))).await?;
        Ok(())
    }

    async fn call(&self) -> Result<()> {
        let caller = Caller::connect(&self.shared.servers[self.node]).await?;
        let call = Call { id: self.shared.next_id(), timeout: Some(CALL_TIMEOUT), ..Call::default() };
        let history = self.shared.history.clone();
        // The history needs the outcome, also if this round is abandoned.
        match spawn_local(async move { calls::record(&history, "progress", &caller, call).await }).await? {
            Outcome::Answered(_) => Ok(()),
            Outcome::NotRun(error) | Outcome::Unknown(error) => bail!(error),
        }
    }

    async fn change_registry(&self) -> Result<()> {
        let name = format!("progress-{}", self.node);
        match self.client.topics().create(&name, 1).await {
            Err(error) if error.code() == ErrorCode::TopicExists => drop(self.client.topics().delete(&name).await?),
            created => drop(created?),
        }
        Ok(())
    }

    async fn read_kafka_offsets(&self) {
        let (host, _) = self.shared.servers[self.node].rsplit_once(':').expect("an address has a port");
        let workload = Rc::new(KafkaWorkload::new(self.shared.seed(), vec![format!("{host}:{}", kafka::PORT)]));
        let mut client = KafkaClient::new(&workload, Route::AnyNode);
        for partition in 0..kafka::PARTITIONS {
            client.end_offset(partition).await;
        }
        client.committed_offset(0).await;
    }
}

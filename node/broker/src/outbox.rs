//! Publishes the outboxes of this node's shards. Each dead-lettered event reaches its dead-letter topic exactly once, even if the shard
//! leader changes.
//!
//! A record is routed first: its topic is made if it is not there, and the shard notes the partition and the sequence number.
//! Then it is published under that number, and forgotten once its receipt is here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::time::Instant;
use weft_batch::{Limits, Packer};
use weft_cluster::caller::Caller;
use weft_cluster::hashing::partition_of;
use weft_cluster::ids::{GroupId, PartitionId, ShardId, TopicId};
use weft_cluster::outbox::{Step, step};
use weft_cluster::registry::limits::EVENT_BYTES_MAX;
use weft_cluster::registry::{State, dead_letter_topic};
use weft_cluster::shard::{PRODUCER_BATCHES_KEPT, parked, producer};
use weft_host::Tasks;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    ConfigureTopic, CreateGroup, CreateTopic, GroupRecord, OutboxPlace, OutboxRecord, OutboxRoute, TopicRecord,
};
use weft_proto::v1::{Ack, ErrorCode, Event, StartAt};
use weft_registry::RegistryHandle;
use weft_shard::ShardManager;

use crate::forward::Forwarder;

/// Records of a shard that are taken up at a time.
const RECORDS_PER_TURN: usize = 256;
/// How long their publishes are tried before others have their turn.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change of the registry may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a turn that failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// What the headers of a parked event may add to it.
const HEADERS_BYTES: u32 = 16 << 10;

/// Outbox metrics.
#[derive(Clone, Default)]
pub struct OutboxMetrics {
    published: Counter,
    failed: Counter,
}

impl OutboxMetrics {
    /// Registers the metrics as `weft_outbox_*`.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        registry.register(
            "weft_outbox_published",
            "Number of events published from shard outboxes to dead-letter topics",
            self.published.clone(),
        );
        registry.register(
            "weft_outbox_failures",
            "Number of failed attempts to drain a shard outbox, which are retried",
            self.failed.clone(),
        );
    }
}

/// Drains the outboxes of this node's shards until shutdown.
pub fn start(
    shards: ShardManager,
    forward: Forwarder,
    registry: RegistryHandle,
    name: &str,
    tasks: &Tasks,
) -> OutboxMetrics {
    let metrics = OutboxMetrics::default();
    let outbox = OutboxRelay { shards, forward, registry, caller: Caller::node(name), metrics: metrics.clone() };
    tasks.spawn("outbox", outbox.run());
    metrics
}

struct OutboxRelay {
    shards: ShardManager,
    forward: Forwarder,
    registry: RegistryHandle,
    caller: Caller,
    metrics: OutboxMetrics,
}

impl OutboxRelay {
    async fn run(self) {
        let mut changed = self.shards.outboxes();
        loop {
            changed.mark_unchanged();
            let waiting = self.shards.with_outbox();
            if waiting.is_empty() {
                if changed.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let this = &self;
            let turns = waiting.into_iter().map(|shard| async move { (shard, this.turn(shard).await) });
            let mut failed = false;
            for (shard, outcome) in futures::future::join_all(turns).await {
                if let Err(error) = outcome {
                    self.metrics.failed.inc();
                    tracing::debug!(%shard, error = format!("{error:#}"), "an outbox waits");
                    failed = true;
                }
            }
            if failed {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Routes the oldest records of a shard that have no place yet, or publishes the oldest that have one.
    async fn turn(&self, shard: ShardId) -> Result<()> {
        let registry = self.forward.view().registry.clone();
        let (mut placed, mut homeless, mut dropped) = (Vec::new(), Vec::new(), Vec::new());
        let records = self.shards.outbox(shard, RECORDS_PER_TURN);
        let waiting = records.len();
        for record in records {
            match step(&registry, &record) {
                Step::Wait => {}
                Step::Forget => dropped.push(record.id),
                Step::Route => homeless.push(record),
                Step::Publish => placed.push(record),
            }
        }
        if waiting > 0 && placed.is_empty() && homeless.is_empty() && dropped.is_empty() {
            anyhow::bail!(
                "this node's registry does not have the topics or groups of pending outbox records yet (records: {waiting})"
            );
        }
        match homeless.is_empty() && dropped.is_empty() {
            true => self.publish(shard, placed).await,
            false => self.route(shard, &registry, homeless, dropped).await,
        }
    }

    async fn route(
        &self,
        shard: ShardId,
        registry: &State,
        records: Vec<OutboxRecord>,
        mut dropped: Vec<u64>,
    ) -> Result<()> {
        let mut routes = BTreeMap::<PartitionId, Vec<u64>>::new();
        let mut topics = BTreeMap::<(u32, u32), TopicRecord>::new();
        for record in records {
            let source = registry.topic_by_id(TopicId(record.topic));
            let group = registry.group_by_id(GroupId(record.group));
            let (source, group) = source.zip(group).context("`step` has seen its topic and group")?;
            let target = match topics.get(&(record.topic, record.group)) {
                Some(topic) => topic.clone(),
                None => self.target(source, group).await.with_context(|| self.whose(&record))?,
            };
            topics.insert((record.topic, record.group), target.clone());
            let event = self.event(shard, &record).await.with_context(|| self.whose(&record))?;
            let Some((_, event)) = event else {
                dropped.push(record.id);
                continue;
            };
            let target = match event.encoded_len() <= target.event_bytes_max as usize {
                true => target,
                // A topic of the operator's own that takes only smaller ones: the usual one has room, or gets it.
                false => {
                    let usual = self.target(source, &GroupRecord { settings: None, ..group.clone() }).await?;
                    self.grown(source, usual).await?
                }
            };
            let index = match event.key.is_empty() {
                true => u32::try_from(record.offset % u64::from(target.partitions)).unwrap_or(0),
                false => partition_of(&event.key, target.partitions),
            };
            routes.entry(PartitionId { topic: TopicId(target.id), index }).or_default().push(record.id);
        }
        let route = |(id, ids): (PartitionId, Vec<u64>)| OutboxRoute {
            ids,
            topic: id.topic.0,
            partition: id.index,
            restart: false,
        };
        let routes = routes.into_iter().map(route).collect();
        self.shards.commit_outbox(shard, routes, dropped).await.map_err(told)
    }

    /// The dead-letter topic of a group, made if it is not there, with a group of the same name, whose acks say what has been
    /// dealt with.
    async fn target(&self, source: &TopicRecord, group: &GroupRecord) -> Result<TopicRecord> {
        let view = self.forward.view();
        let mut name = dead_letter_topic(&source.name, group);
        if view.is_audit(&source.namespace, &name) {
            // It is so since the group was told. Nobody is to write there by having events parked.
            name = dead_letter_topic(&source.name, &GroupRecord { settings: None, ..group.clone() });
        }
        let known = view.registry.topic(&source.namespace, &name).cloned();
        let topic = match known {
            Some(topic) => topic,
            None => {
                let create = CreateTopic {
                    namespace: source.namespace.clone(),
                    name: name.clone(),
                    partitions: source.partitions,
                    event_bytes_max: parked_bytes_max(source),
                    // Without it the dead letters of all namespaces that share the shard would wait behind these.
                    beyond_quota: true,
                    ..CreateTopic::default()
                };
                match self.change(Command::CreateTopic(create)).await? {
                    Outcome::Topic(topic) => topic,
                    // It is there, and this node's copy of the registry follows.
                    other => anyhow::bail!("cannot create dead-letter topic {name}: {other:?}"),
                }
            }
        };
        let (start, settings) = (StartAt::Earliest as u32, None);
        if self.forward.view().registry.group(TopicId(topic.id), &group.name).is_none() {
            let create = CreateGroup { topic: topic.id, name: group.name.clone(), start, settings, ack_deadline_ms: 0 };
            self.change(Command::CreateGroup(create)).await?;
        }
        Ok(topic)
    }

    /// A dead-letter topic that takes all events of its source: that may have come to take larger ones since it was made.
    async fn grown(&self, source: &TopicRecord, target: TopicRecord) -> Result<TopicRecord> {
        let bytes = parked_bytes_max(source);
        if target.event_bytes_max >= bytes {
            return Ok(target);
        }
        let TopicRecord { namespace, name, .. } = target;
        let change = ConfigureTopic { namespace, name, event_bytes_max: Some(bytes), ..ConfigureTopic::default() };
        match self.change(Command::ConfigureTopic(change)).await? {
            Outcome::Topic(topic) => Ok(topic),
            other => anyhow::bail!("cannot raise the event size limit of a dead-letter topic: {other:?}"),
        }
    }

    async fn change(&self, command: Command) -> Result<Outcome> {
        let command = weft_cluster::registry::command(command);
        let outcome = self.registry.propose(&self.caller, command, CHANGE_TIMEOUT).await.map_err(told)?;
        outcome.outcome.context("the registry returned an empty result")
    }

    /// Publishes records, and has those forgotten that have a receipt.
    async fn publish(&self, shard: ShardId, mut records: Vec<OutboxRecord>) -> Result<()> {
        let at = |record: &OutboxRecord| record.place.unwrap_or_default();
        records.sort_by_key(|record| (at(record).topic, at(record).partition, at(record).epoch, at(record).sequence));
        let mut publisher = self.forward.publisher(self.caller.clone());
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        let mut gone = Vec::new();
        for record in records {
            let place = at(&record);
            let partition = PartitionId { topic: TopicId(place.topic), index: place.partition };
            // Of more the partition would not know any more that they came before.
            if publisher.waiting(partition) < PRODUCER_BATCHES_KEPT {
                match self.pack(shard, &record, &place).await? {
                    Some(packed) => publisher.push(partition, packed, Ack::Committed, deadline, record),
                    // The next one's number is refused then, and all get new ones.
                    None => gone.push(record.id),
                }
            }
        }
        let (mut sent, mut forgotten, mut failure) = (Vec::new(), BTreeSet::new(), None);
        while !publisher.is_idle() {
            for (record, outcome) in publisher.answers().await {
                match outcome.map_err(|error| (error.code(), error)) {
                    // The last: it was stored, and its receipt is forgotten.
                    Ok(_) | Err((ErrorCode::FailedPrecondition, _)) => sent.push(record.id),
                    Err((ErrorCode::SequenceGap | ErrorCode::ProducerFenced, _)) => {
                        forgotten.insert((at(&record).topic, at(&record).partition));
                    }
                    Err((_, error)) => failure = Some(told(error).context(self.whose(&record))),
                }
            }
        }
        self.metrics.published.inc_by(sent.len() as u64);
        sent.append(&mut gone);
        let routes = forgotten.into_iter().map(|target| self.anew(shard, target)).collect();
        self.shards.commit_outbox(shard, routes, sent).await.map_err(told)?;
        failure.map_or(Ok(()), Err)
    }

    /// What a record is, for a person.
    fn whose(&self, record: &OutboxRecord) -> String {
        let registry = self.forward.view().registry.clone();
        let topic = registry.topic_by_id(TopicId(record.topic)).map_or("?", |topic| topic.name.as_str());
        let group = registry.group_by_id(GroupId(record.group)).map_or("?", |group| group.name.as_str());
        format!("an event dead-lettered by group {group} of topic {topic}")
    }

    /// A partition that has forgotten this shard gets all that is left for it under new numbers.
    fn anew(&self, shard: ShardId, (topic, partition): (u32, u32)) -> OutboxRoute {
        let all = self.shards.outbox(shard, usize::MAX).into_iter();
        let there =
            |record: &OutboxRecord| record.place.is_some_and(|at| (at.topic, at.partition) == (topic, partition));
        OutboxRoute { ids: all.filter(there).map(|record| record.id).collect(), topic, partition, restart: true }
    }

    /// The batch of one record: the event as it was, and where it comes from. The same record gives the same batch. `None`: the
    /// event's topic has let it go.
    async fn pack(&self, shard: ShardId, record: &OutboxRecord, place: &OutboxPlace) -> Result<Option<bytes::Bytes>> {
        let Some((epoch, event)) = self.event(shard, record).await? else { return Ok(None) };
        let registry = self.forward.view().registry.clone();
        let name =
            |topic: u32| registry.topic_by_id(TopicId(topic)).map_or_else(String::new, |topic| topic.name.clone());
        let group = registry.group_by_id(GroupId(record.group)).map_or_else(String::new, |group| group.name.clone());
        let told = parked::event(event.clone(), record, epoch, name(record.topic), group);
        let max = registry.topic_by_id(TopicId(place.topic)).map_or(EVENT_BYTES_MAX, |topic| topic.event_bytes_max);
        // The largest events of all have no room for more headers.
        let event = if told.encoded_len() <= max as usize { told } else { event };
        let mut packer = Packer::new(Limits { event_bytes: max as usize, ..Limits::default() });
        packer.push(&event, record.parked_ms).context("encode a dead-lettered event")?;
        Ok(Some(packer.finish(Some((place.topic, place.partition)), Some(producer(shard, place)))?))
    }

    async fn event(&self, shard: ShardId, record: &OutboxRecord) -> Result<Option<(u64, Event)>> {
        let partition = PartitionId { topic: TopicId(record.topic), index: record.partition };
        let stored = self.shards.event(shard, partition, record.offset).await.context("read a dead-lettered event")?;
        let Some((epoch, event)) = stored else { return Ok(None) };
        Ok(Some((epoch, Event::decode(event).context("read a dead-lettered event")?)))
    }
}

/// The largest event of a dead-letter topic.
fn parked_bytes_max(source: &TopicRecord) -> u32 {
    source.event_bytes_max.saturating_add(HEADERS_BYTES).min(EVENT_BYTES_MAX)
}

fn told(error: weft_proto::v1::Error) -> anyhow::Error {
    anyhow::anyhow!("{}: {}", error.code().as_str_name(), error.message)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;
    use weft_host::testing::MemoryDisk;
    use weft_proto::internal::v1::{deliver_request, deliver_response};
    use weft_proto::v1::{Delivery, NackFrame, OffsetRange};

    use super::*;
    use crate::forward::DeliverySpec;
    use crate::forward::testing::node;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_dead_letter_topic_takes_what_its_source_has_come_to_take() {
        let node = node(&MemoryDisk::default()).await;
        let (topic, anybody) = (node.topic(1).await, Caller::anonymous);
        let group = node.group(topic).await;
        // It was made when events were smaller.
        let name = dead_letter_topic("t", &GroupRecord { name: "g".into(), ..GroupRecord::default() });
        let (namespace, partitions, event_bytes_max) = ("default".to_owned(), 1, 1_000);
        let create = CreateTopic { namespace, name, partitions, event_bytes_max, ..CreateTopic::default() };
        let Outcome::Topic(parked) = node.propose(Command::CreateTopic(create)).await else { panic!("no topic") };
        start(node.rooms().0, node.forward.clone(), node.registry.clone(), "n1", &node.tasks);

        let mut packer = Packer::new(Limits::default());
        packer.push(&Event { data: vec![7; 10_000].into(), ..Event::default() }, 1).expect("it fits");
        let packed = packer.finish(None, None).expect("an event");
        let mut publisher = node.forward.publisher(anybody());
        let partition = PartitionId { topic, index: 0 };
        publisher.push(partition, packed, Ack::Committed, node.forward.publish_deadline(), ());
        assert!(publisher.answers().await.into_iter().all(|((), outcome)| outcome.is_ok()));

        let mut deliveries = node.forward.deliver(&DeliverySpec {
            caller: anybody(),
            topic,
            partitions: BTreeMap::from([(0, 0)]),
            group: Some(group),
            consumer: 1,
            credit: 1,
            room: 1 << 20,
            filter: String::new(),
            live_from: None,
            shared: false,
            name: String::new(),
        });
        let (shard, delivery) = loop {
            let next = timeout(TIMEOUT, deliveries.next()).await.expect("it is given out").expect("legs run");
            if let (shard, deliver_response::Frame::Deliveries(mut frame)) = next {
                break (shard, frame.deliveries.remove(0));
            }
        };
        let Delivery { partition, epoch, offset, dispatch, .. } = delivery;
        let ranges = vec![OffsetRange { partition, epoch, first: offset, last: offset, dispatch }];
        let nack = NackFrame { ranges, park: true, ..NackFrame::default() };
        assert!(deliveries.request(shard, deliver_request::Frame::Nack(nack), 1));

        let (place, began) = ([PartitionId { topic: TopicId(parked.id), index: 0 }], Instant::now());
        while node.forward.stats(&anybody(), &place, None, TIMEOUT).await.iter().all(|stat| stat.end_offset == 0) {
            assert!(began.elapsed() < TIMEOUT, "it does not come to the dead-letter topic");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        node.stop().await;
    }
}

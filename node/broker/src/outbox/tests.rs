//! Tests of the outbox on a single node, with events that are too large for the simulator or that ingress no longer accepts.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use weft_batch::{Envelope, HEADERS_BYTES_MAX, HEADERS_MAX, Limits, Packer};
use weft_cluster_registry::registry::dead_letter_topic;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::{CreateTopic, GroupRecord, deliver_request, deliver_response};
use weft_proto::v1::{Ack, Delivery, NackFrame, OffsetRange};

use super::*;
use crate::forward::DeliverySpec;
use crate::forward::testing::{TestNode, node};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn create_topic(node: &TestNode, name: String, event_bytes_max: u32) -> PartitionId {
    let create = CreateTopic { name, partitions: 1, event_bytes_max, ..CreateTopic::default() };
    let Outcome::Topic(topic) = node.propose(Command::CreateTopic(create)).await else { panic!("no topic") };
    PartitionId { topic: TopicId(topic.id), index: 0 }
}

async fn publish(node: &TestNode, partition: PartitionId, event: &Event) {
    let mut packer = Packer::new(Limits::default());
    packer.push_record(Envelope::default(), &event.encode_to_vec(), 1).expect("the packer is empty");
    let packed = packer.finish(None, None).expect("it holds a record");
    let mut publisher = node.forward.publisher(Caller::anonymous());
    publisher.push(partition, packed, Ack::Committed, Instant::now() + TIMEOUT, ());
    publisher.next_results().await.remove(0).1.expect("the event is stored");
}

/// Parks the first `count` events of a topic.
async fn park(node: &TestNode, topic: TopicId, count: u64) {
    let mut deliveries = node.forward.deliver(&DeliverySpec {
        caller: Caller::anonymous(),
        topic,
        partitions: BTreeMap::from([(0, 0)]),
        group: Some(node.group(topic).await),
        consumer: 1,
        credit: count,
        allowance_bytes: 64 << 20,
        filter: String::new(),
        live_from: None,
        shared: false,
        deletions_from: Default::default(),
        key_hash: None,
        name: String::new(),
    });
    let mut parked = 0;
    while parked < count {
        let next = timeout(TIMEOUT, deliveries.next()).await.expect("it is delivered").expect("the node runs");
        let (shard, deliver_response::Frame::Deliveries(frame)) = next else { continue };
        for Delivery { partition, epoch, offset, dispatch, .. } in frame.deliveries {
            let ranges = vec![OffsetRange { partition, epoch, first: offset, last: offset, dispatch }];
            let nack = NackFrame { ranges, park: true, reason: "r".repeat(2_000), ..NackFrame::default() };
            assert!(deliveries.request(shard, deliver_request::Frame::Nack(nack), 1));
            parked += 1;
        }
    }
    deliveries.leave();
    while deliveries.next().await.is_some() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_at_and_beyond_the_limits_reach_a_topic_with_a_lower_limit() {
    let node = node(&MemoryDisk::default()).await;
    let caller = Caller::anonymous();
    let source = create_topic(&node, "t".into(), EVENT_BYTES_MAX as u32).await;
    let name = dead_letter_topic("t", &GroupRecord { name: "g".into(), ..GroupRecord::default() });
    let destination = create_topic(&node, name, 1_000).await;
    start(node.shards_and_links().0, node.forward.clone(), node.registry.clone(), "n1", &node.tasks);

    let with_headers = |count: usize| {
        let value = "v".repeat(HEADERS_BYTES_MAX / HEADERS_MAX - 3);
        let headers = (0..count).map(|index| (format!("h{index:02}"), value.clone())).collect();
        Event { headers, time_ms: 1, ..Event::default() }
    };
    let mut largest = Event { data: Bytes::from(vec![7; EVENT_BYTES_MAX]), ..with_headers(HEADERS_MAX) };
    largest.data.truncate(2 * EVENT_BYTES_MAX - largest.encoded_len());
    let events = [with_headers(1), largest, with_headers(HEADERS_MAX + 1)];
    for event in &events {
        publish(&node, source, event).await;
    }
    park(&node, source.topic, 3).await;

    let began = Instant::now();
    while node.forward.stats(&caller, &[destination], None, TIMEOUT).await.iter().all(|stat| stat.end_offset < 3) {
        assert!(began.elapsed() < TIMEOUT, "the copies do not reach the dead-letter topic");
        sleep(Duration::from_millis(20)).await;
    }
    for (offset, event) in (0..).zip(events) {
        let batch = node.forward.read(&caller, destination, offset, TIMEOUT).await.expect("the leader responds");
        let batch = batch.expect("it is retained");
        let copy = batch.decode((offset - batch.header().base_offset) as u32).expect("it is an event");
        assert_eq!(copy.headers[parked::OFFSET], offset.to_string());
        assert!(parked::content(copy) == event, "copy {offset} differs");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resend_with_other_batch_boundaries_stores_each_copy_once() {
    let node = node(&MemoryDisk::default()).await;
    let caller = Caller::anonymous();
    let source = create_topic(&node, "t".into(), 1_000).await;
    let name = dead_letter_topic("t", &GroupRecord { name: "g".into(), ..GroupRecord::default() });
    let destination = create_topic(&node, name, 100_000).await;
    for _ in 0..150 {
        publish(&node, source, &Event { time_ms: 1, ..Event::default() }).await;
    }
    park(&node, source.topic, 150).await;

    let relay = OutboxRelay {
        shards: node.shards_and_links().0,
        forward: node.forward.clone(),
        registry: node.registry.clone(),
        caller: Caller::node("n1"),
        metrics: OutboxMetrics::default(),
    };
    let shard = node.forward.view().shard_of(source).expect("the cluster has shards");
    let records = || relay.shards.outbox(shard, usize::MAX, |_| true).unwrap_or_default();
    let began = Instant::now();
    while records().len() < 150 {
        assert!(began.elapsed() < TIMEOUT, "the events are not parked");
        sleep(Duration::from_millis(20)).await;
    }
    let mut obstacles = Obstacles::new(&relay, shard);
    relay.turn(shard, records(), &mut obstacles).await.expect("they are routed");
    // An earlier leader stores three copies, and fails before it deletes their records.
    let mut publisher = node.forward.publisher(Caller::node("n1")).keeping_duplicates();
    relay.enqueue(shard, records()[..3].to_vec(), &mut publisher, &mut obstacles).await;
    publisher.next_results().await.remove(0).1.expect("they are stored");
    timeout(TIMEOUT, relay.drain(shard)).await.expect("the outbox drains");

    let mut origins = Vec::new();
    let mut batches = 0;
    let end = node.forward.stats(&caller, &[destination], None, TIMEOUT).await[0].end_offset;
    while (origins.len() as u64) < end {
        let batch = node.forward.read(&caller, destination, origins.len() as u64, TIMEOUT).await;
        let batch = batch.expect("the leader responds").expect("it is retained");
        let copies = (0..batch.count()).map(|index| batch.decode(index).expect("it is an event"));
        origins.extend(copies.map(|copy| copy.headers[parked::OFFSET].clone()));
        batches += 1;
    }
    assert_eq!(origins, Vec::from_iter((0..150).map(|offset| offset.to_string())));
    assert!(batches < 10, "{batches} batches");
    node.stop().await;
}

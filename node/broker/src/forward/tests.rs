//! Publishing and delivery on a single node.

mod dispatch;
mod metrics;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weft_batch::{Batch, Limits, Packer, Producer};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::partition_of;
use weft_cluster_base::ids::{GroupId, Millis, PartitionId, TopicId};
use weft_host::production::Production;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::{self as internal, deliver_request, deliver_response, registry_command};
use weft_proto::v1::{self, Ack, AckFrame, ErrorCode, Event, OffsetRange};
use weft_shard::ShardConfig;

use super::testing::{TIMEOUT, TestNode, node, node_on, node_with};
use super::*;

/// Timeout for a prompt delivery or redelivery, well below the ack deadline of 30 s.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// `count` events of one key, in batches of two, packed by an idempotent producer.
fn batches(count: u64, key: &str) -> Vec<Bytes> {
    let event = |number: u64| Event { key: key.to_owned().into(), data: number.to_string().into(), ..Event::default() };
    let pack = |first: u64| {
        let mut packer = Packer::new(Limits::default());
        for number in first..first + 2 {
            packer.push(&event(number), 1).expect("it fits");
        }
        packer.finish(None, Some(Producer { id: 9, epoch: 1, first_sequence: first })).expect("two events")
    };
    (0..count).step_by(2).map(pack).collect()
}

async fn publish(
    node: &TestNode,
    topic: TopicId,
    partitions: u32,
    key: &str,
    batches: Vec<Bytes>,
) -> Vec<(usize, u64)> {
    let partition = PartitionId { topic, index: partition_of(key.as_bytes(), partitions) };
    let mut publisher = node.forward.publisher(Caller::anonymous());
    for (tag, packed) in batches.into_iter().enumerate() {
        publisher.push(partition, packed, Ack::Committed, node.forward.publish_deadline(), tag);
    }
    let mut offsets = Vec::new();
    while !publisher.is_idle() {
        let answers = timeout(TIMEOUT, publisher.next_results()).await;
        let answers = answers.unwrap_or_else(|_| {
            let view = node.forward.view();
            let group = view
                .shard_of(partition)
                .and_then(|shard| node.replicas.group(weft_cluster_base::ids::RaftGroup::of(shard)));
            let leadership = group.map(|group| group.leadership().borrow().clone());
            let shards: Vec<_> = view.registry.shards().cloned().collect();
            panic!("no answers; owners {:?}, leadership {leadership:?}, shards {shards:?}", view.owners)
        });
        for (tag, outcome) in answers {
            let receipt = outcome.expect("a receipt");
            assert_eq!(receipt.fsynced_nodes, vec!["n1".to_owned()]);
            assert_eq!(receipt.fsynced_zones, vec!["a".to_owned()]);
            offsets.push((tag, receipt.offset.expect("committed")));
        }
    }
    offsets.sort_unstable();
    offsets
}

/// Returns the spec of an observer that reads partition 0 from offset 0.
fn observer(topic: TopicId) -> DeliverySpec {
    DeliverySpec {
        caller: Caller::anonymous(),
        topic,
        partitions: BTreeMap::from([(0, 0)]),
        group: None,
        consumer: 1,
        credit: 1 << 20,
        allowance_bytes: 0,
        filter: String::new(),
        live_from: None,
        shared: false,
        deletions_from: Default::default(),
        key_hash: None,
        name: String::new(),
    }
}

/// Observes all partitions from offset 0 until `count` events have arrived, and returns their data by partition.
async fn observe(node: &TestNode, topic: TopicId, partitions: u32, count: u64) -> BTreeMap<u32, Vec<Bytes>> {
    let partitions = (0..partitions).map(|index| (index, 0)).collect();
    let spec = DeliverySpec { partitions, ..observer(topic) };
    let mut deliveries = node.forward.deliver(&spec);
    let mut seen = BTreeMap::<u32, Vec<Bytes>>::new();
    let mut left = count;
    while left > 0 {
        let (_, frame) =
            timeout(TIMEOUT, deliveries.next()).await.expect("a frame arrives").expect("the streams are open");
        let deliver_response::Frame::Packed(frame) = frame else { panic!("not for an observer: {frame:?}") };
        let batch = Batch::parse(frame.packed).expect("a batch");
        batch.check_body().expect("its CRC is right");
        let events = seen.entry(frame.partition).or_default();
        assert_eq!(batch.header().base_offset, events.len() as u64, "offsets are dense");
        events.extend((0..batch.count()).map(|index| batch.decode(index).expect("an event").data));
        left = left.saturating_sub(u64::from(batch.count()));
    }
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_stored_once_read_by_observers_and_handled_by_groups_across_a_restart() {
    let disk = MemoryDisk::default();
    let node1 = node(&disk).await;
    let topic = node1.topic(4).await;
    let offsets = publish(&node1, topic, 4, "k", batches(40, "k")).await;
    assert_eq!(offsets, (0..20).map(|tag| (tag, 2 * tag as u64)).collect::<Vec<_>>());
    let again = publish(&node1, topic, 4, "k", batches(40, "k")[10..].to_vec()).await;
    assert_eq!(again.last(), Some(&(9, 38)), "duplicates get the original receipts");
    let seen = observe(&node1, topic, 4, 40).await;
    let numbers: Vec<Bytes> = (0..40u64).map(|number| number.to_string().into()).collect();
    assert_eq!(seen.values().collect::<Vec<_>>(), vec![&numbers]);
    let partitions: Vec<_> = (0..4).map(|index| PartitionId { topic, index }).collect();
    // Only one partition has events, so nothing has waited for the shards of the others to elect a leader and create them.
    let are_created = async {
        while node1.forward.progress(&Caller::anonymous(), &partitions, TIMEOUT).await.len() < partitions.len() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, are_created).await.expect("every partition has a leader");
    let ends = node1.forward.stats(&Caller::anonymous(), &partitions, None, TIMEOUT).await;
    assert_eq!(ends.len(), 4, "a majority of one confirms its owner");
    assert_eq!(ends.iter().map(|stat| stat.end_offset).sum::<u64>(), 40);
    let group = node1.group(topic).await;
    assert_eq!(handle(&node1, topic, group, 25).await, (0..25).collect::<Vec<_>>());
    node1.stop().await;

    let node2 = node(&disk).await;
    assert_eq!(observe(&node2, topic, 4, 40).await, seen);
    assert_eq!(handle(&node2, topic, group, 15).await, (25..40).collect::<Vec<_>>(), "acks are kept");
    node2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finds_offsets_by_log_time() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    for packed in batches(40, "k") {
        publish(&node, topic, 1, "k", vec![packed]).await;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let partition = PartitionId { topic, index: 0 };
    let mut deliveries = node.forward.deliver(&observer(topic));
    let mut stored = Vec::new();
    while stored.last().is_none_or(|(end, _)| *end < 40) {
        let (_, frame) =
            timeout(TIMEOUT, deliveries.next()).await.expect("a frame arrives").expect("the streams are open");
        let deliver_response::Frame::Packed(frame) = frame else { panic!("not for an observer: {frame:?}") };
        let batch = Batch::parse(frame.packed).expect("a batch");
        stored.push((batch.header().end_offset(), batch.header().log_time_ms));
    }
    let since = async |time_ms| {
        let stats = node.forward.stats(&Caller::anonymous(), &[partition], Some(Millis(time_ms)), TIMEOUT).await;
        stats[0].since_offset
    };
    for (_, time_ms) in &stored {
        let before = stored.iter().filter(|(_, other)| other < time_ms).map(|(end, _)| *end).max();
        assert_eq!(since(*time_ms).await, before.unwrap_or(0), "{stored:?}");
    }
    assert_eq!(since(0).await, 0);
    assert_eq!(since(i64::MAX).await, 40, "the end");
    node.stop().await;
}

/// Handles `count` events of a group one by one and confirms each ack; returns their offsets in order.
async fn handle(node: &TestNode, topic: TopicId, group: GroupId, count: usize) -> Vec<u64> {
    let partitions = (0..4).map(|index| (index, 0)).collect();
    let spec = DeliverySpec {
        partitions,
        group: Some(group),
        consumer: 2,
        credit: 100,
        allowance_bytes: 1 << 20,
        ..observer(topic)
    };
    let mut deliveries = node.forward.deliver(&spec);
    let mut handled = Vec::new();
    let mut confirmed = BTreeSet::new();
    let until = Instant::now() + TIMEOUT;
    while confirmed.len() < count {
        let next = tokio::time::timeout_at(until, deliveries.next()).await;
        let (shard, frame) =
            next.unwrap_or_else(|_| panic!("{} handled", handled.len())).expect("the streams are open");
        match frame {
            deliver_response::Frame::Deliveries(frame) => {
                for delivery in frame.deliveries {
                    if handled.len() == count {
                        break;
                    }
                    // All events share a key, so one is in flight at a time. The one that an earlier, lost consumer
                    // held has used an attempt.
                    let tried_before = handled.is_empty() && delivery.offset > 0;
                    assert!((1..=1 + u32::from(tried_before)).contains(&delivery.attempt), "{delivery:?}");
                    handled.push(delivery.offset);
                    let ranges = vec![range_of(&delivery)];
                    let ack = AckFrame { request_id: delivery.offset + 1, ranges, ..AckFrame::default() };
                    assert!(deliveries.request(shard, deliver_request::Frame::Ack(ack), 1));
                }
            }
            deliver_response::Frame::Ack(answer) => {
                assert_eq!(answer.refused, vec![]);
                confirmed.insert(answer.request_id);
            }
            deliver_response::Frame::Epoch(_) => {}
            other => panic!("not for a group: {other:?}"),
        }
    }
    handled
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_batch_errors_immediately() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    let mut publisher = node.forward.publisher(Caller::anonymous());
    let deadline = node.forward.publish_deadline();
    let good = batches(2, "k").remove(0);
    let mut flipped = good.to_vec();
    *flipped.last_mut().expect("it has bytes") ^= 1;
    let partition = |index| PartitionId { topic, index };
    publisher.push(partition(0), flipped.into(), Ack::Committed, deadline, "flipped");
    publisher.push(partition(0), good.clone(), Ack::Accepted, deadline, "accepted");
    let gap = batches(8, "k").remove(3);
    publisher.push(partition(0), gap, Ack::Committed, deadline, "gap");
    let unknown = PartitionId { topic: TopicId(77), index: 0 };
    let soon = Instant::now() + Duration::from_millis(200);
    publisher.push(unknown, good, Ack::Committed, soon, "unknown");
    let mut answers = BTreeMap::new();
    while !publisher.is_idle() {
        answers.extend(timeout(TIMEOUT, publisher.next_results()).await.expect("results arrive"));
    }
    let code = |tag| answers[tag].as_ref().expect_err("refused").code();
    assert_eq!(code("flipped"), ErrorCode::InvalidArgument);
    assert_eq!(code("gap"), ErrorCode::SequenceGap);
    assert!(matches!(code("unknown"), ErrorCode::NotReady | ErrorCode::NoOwner));
    let accepted = answers["accepted"].as_ref().expect("accepted");
    assert_eq!((accepted.offset, accepted.ack(), accepted.count), (None, Ack::Accepted, 2));
    node.stop().await;
}

/// Returns four large batches, each followed by a small one that would fit into the queue when the large one does not.
fn large_and_small(producer: Option<u64>) -> Vec<Bytes> {
    let mut first_sequence = 0;
    let pack = |number: u64| {
        let mut packer = Packer::new(Limits { batch_bytes: 8 << 20, ..Limits::default() });
        let (count, bytes) = if number.is_multiple_of(2) { (4, 1_000_000) } else { (1, 10) };
        for _ in 0..count {
            packer
                .push(&Event { key: "k".into(), data: vec![7; bytes].into(), ..Event::default() }, 1)
                .expect("it fits");
        }
        let packed = packer.finish(None, producer.map(|id| Producer { id, epoch: 1, first_sequence }));
        first_sequence += count;
        packed.expect("events")
    };
    (0..8).map(pack).collect()
}

/// The shard's queue holds only two of the eight large batches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_preserves_order_with_and_without_producer_session() {
    let capacity = bytesize::ByteSize::mib(9);
    let shards = ShardConfig {
        queue_bytes_max: capacity,
        shard_queue_bytes_max: capacity,
        queue_timeout: TIMEOUT,
        ..ShardConfig::default()
    };
    let node = node_with(&MemoryDisk::default(), shards).await;
    let topic = node.topic(1).await;
    // The shard may have no owner yet.
    publish(&node, topic, 1, "k", batches(2, "k")).await;
    let retries = node.forward.inner.metrics.retries.get();
    let plain = publish(&node, topic, 1, "k", large_and_small(None));
    let idempotent = publish(&node, topic, 1, "k", large_and_small(Some(10)));
    let (plain, idempotent) = tokio::join!(plain, idempotent);
    for offsets in [plain, idempotent] {
        assert!(offsets.is_sorted_by_key(|(_, offset)| *offset), "{offsets:?}");
    }
    assert_eq!(node.forward.inner.metrics.retries.get(), retries, "no sequence gap caused a retry");
    node.stop().await;
}

fn range_of(delivery: &v1::Delivery) -> OffsetRange {
    let v1::Delivery { partition, epoch, offset, dispatch, .. } = *delivery;
    OffsetRange { partition, epoch, first: offset, last: offset, dispatch }
}

/// Returns a consumer's next delivery, skipping epoch frames and ack responses.
async fn next_delivery(deliveries: &mut DeliveryStreams) -> (usize, v1::Delivery) {
    loop {
        match timeout(PROMPT_TIMEOUT, deliveries.next())
            .await
            .expect("prompt redelivery")
            .expect("the streams are open")
        {
            (shard, deliver_response::Frame::Deliveries(frame)) => {
                let [delivery] = frame.deliveries.try_into().expect("one event per key at a time");
                return (shard, delivery);
            }
            (_, deliver_response::Frame::Epoch(_) | deliver_response::Frame::Ack(_)) => {}
            (_, other) => panic!("not for a group: {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redelivers_promptly_when_consumer_leaves_or_is_lost() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    publish(&node, topic, 1, "k", batches(4, "k")).await;
    let group = node.group(topic).await;
    let spec = DeliverySpec { group: Some(group), credit: 9, allowance_bytes: 1 << 20, ..observer(topic) };

    // Graceful leave: the pending ack is committed and confirmed, and later deliveries are released.
    let mut first = node.forward.deliver(&spec);
    let (shard, delivery) = next_delivery(&mut first).await;
    assert_eq!((delivery.offset, delivery.attempt), (0, 1));
    let ack = AckFrame { request_id: 5, ranges: vec![range_of(&delivery)], ..AckFrame::default() };
    assert!(first.request(shard, deliver_request::Frame::Ack(ack.clone()), 1));
    first.leave();
    assert!(!first.request(shard, deliver_request::Frame::Ack(ack), 1), "it has left");
    let mut answered = false;
    while let Some((_, frame)) = timeout(TIMEOUT, first.next()).await.expect("the leader closes the stream") {
        if let deliver_response::Frame::Ack(answer) = frame {
            assert_eq!((answer.request_id, answer.refused), (5, vec![]));
            answered = true;
        }
    }
    assert!(answered, "the ack is confirmed before the stream ends");

    // Lost consumer of a local leader, with an event in flight and unused credit.
    let mut second = node.forward.deliver(&spec);
    let (_, delivery) = next_delivery(&mut second).await;
    assert_eq!(delivery.offset, 1);
    let mut third = node.forward.deliver(&spec);
    let joined = timeout(TIMEOUT, third.next()).await.expect("it joins").expect("the streams are open");
    assert!(matches!(joined.1, deliver_response::Frame::Epoch(_)), "{joined:?}");
    drop(second);
    let (_, again) = next_delivery(&mut third).await;
    assert_eq!((again.offset, again.attempt), (1, delivery.attempt + 1));
    node.stop().await;
}

/// A leg can still be running after its subscriber is gone and before it is cancelled. It must not spin on a closed
/// channel, because that would starve the worker's other clients.
#[test]
fn shared_feed_stops_when_reader_disappears_mid_stream() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let ended = runtime.block_on(async {
        let node = node(&MemoryDisk::default()).await;
        let topic = node.topic(1).await;
        let spec = DeliverySpec { live_from: Some(BTreeMap::from([(0, 0)])), ..observer(topic) };
        let mut deliveries = node.forward.deliver(&spec);
        // More batches than a subscriber's queue holds.
        publish(&node, topic, 1, "k", batches(400, "k")).await;
        timeout(TIMEOUT, deliveries.next()).await.expect("a frame arrives").expect("the streams are open");
        let feeds = &node.forward.inner.metrics.shared_feeds;
        assert_eq!(feeds.get(), 1);
        deliveries.frames.close();
        let ends = async {
            while feeds.get() > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, ends).await.is_ok()
    });
    // A spinning task would block a normal runtime shutdown forever.
    runtime.shutdown_background();
    assert!(ended, "the feed still has an observer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_disk_full_when_partition_has_no_leader() {
    let disk = MemoryDisk::default();
    let node = node(&disk).await;
    let topic = node.topic(1).await;
    publish(&node, topic, 1, "k", batches(2, "k")).await;
    disk.set_capacity(Some(0));
    let is_full = async {
        while node.forward.view().has_disk_space(node.forward.view().me) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, is_full).await.expect("its disk is full");
    node.replicas.stop().await;
    let mut publisher = node.forward.publisher(Caller::anonymous());
    let soon = Instant::now() + Duration::from_secs(2);
    publisher.push(PartitionId { topic, index: 0 }, batches(2, "k").remove(0), Ack::Committed, soon, ());
    let answers = timeout(TIMEOUT, publisher.next_results()).await.expect("an answer");
    assert_eq!(answers[0].1.as_ref().expect_err("refused").code(), ErrorCode::DiskFull);
    node.tasks.stop(TIMEOUT).await;
}

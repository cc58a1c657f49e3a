//! Tests of groups whose dispatch restarts within an epoch.

use weft_proto::v1::{AckedRange, GroupOrder, GroupSettings, NackFrame, Settlement};

use super::*;

fn consumer(topic: TopicId, group: GroupId) -> DeliverySpec {
    let caller = Caller::anonymous();
    let partitions = BTreeMap::from([(0, 0)]);
    DeliverySpec {
        caller,
        topic,
        partitions,
        group: Some(group),
        consumer: 1,
        credit: 100,
        allowance_bytes: 1 << 20,
        filter: String::new(),
        live_from: None,
        shared: false,
        deletions_from: Default::default(),
        key_hash: None,
        name: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switching_to_keyed_order_applies_to_in_flight_events() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    publish(&node, topic, 1, "k", batches(4, "k")).await;
    let ordered = |order: GroupOrder| Some(GroupSettings { order: Some(order.into()), ..GroupSettings::default() });
    let name = "g".to_owned();
    let settings = ordered(GroupOrder::None);
    let create = internal::CreateGroup { topic: topic.0, name: name.clone(), start: 1, settings, ..Default::default() };
    node.propose(registry_command::Command::CreateGroup(create)).await;
    // The group already exists, so this only returns its ID.
    let group = node.group(topic).await;
    let mut deliveries = node.forward.deliver(&consumer(topic, group));
    let mut delivered = BTreeSet::new();
    while delivered.len() < 4 {
        let next =
            timeout(TIMEOUT, deliveries.next()).await.expect("all events are delivered").expect("the streams are open");
        if let (_, deliver_response::Frame::Deliveries(frame)) = next {
            delivered.extend(frame.deliveries.into_iter().map(|delivery| delivery.offset));
        }
    }
    let keyed = internal::ConfigureGroup { topic: topic.0, name, settings: ordered(GroupOrder::Keyed) };
    node.propose(registry_command::Command::ConfigureGroup(keyed)).await;
    for offset in 0..4 {
        let (shard, delivery) = next_delivery(&mut deliveries).await;
        assert_eq!((delivery.offset, delivery.dispatch), (offset, 2), "redelivered one at a time");
        let ack = AckFrame { request_id: 1 + offset, ranges: vec![range_of(&delivery)], ..AckFrame::default() };
        assert!(deliveries.request(shard, deliver_request::Frame::Ack(ack), 1));
    }
    node.stop().await;
}

/// Waits for at least `count` deliveries, and returns each with its shard.
async fn collect_deliveries(deliveries: &mut DeliveryStreams, count: usize) -> Vec<(usize, v1::Delivery)> {
    let mut delivered = Vec::new();
    while delivered.len() < count {
        match timeout(PROMPT_TIMEOUT, deliveries.next()).await.expect("prompt delivery").expect("the streams are open")
        {
            (shard, deliver_response::Frame::Deliveries(frame)) => {
                delivered.extend(frame.deliveries.into_iter().map(|delivery| (shard, delivery)));
            }
            (_, deliver_response::Frame::Ack(answer)) => assert_eq!(answer.refused, vec![]),
            _ => {}
        }
    }
    delivered
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seek_does_not_affect_other_partitions_of_shard() {
    // There are four shards: two of five partitions share one.
    const PARTITIONS: u32 = 5;
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(PARTITIONS).await;
    let id = |index| PartitionId { topic, index };
    let view = node.forward.view();
    let mut pairs = (0..PARTITIONS).flat_map(|one| (0..one).map(move |two| (one, two)));
    let (sought, other) = pairs.find(|(one, two)| view.shard_of(id(*one)) == view.shard_of(id(*two))).expect("a pair");
    for index in [sought, other] {
        let mut keys = (0..).map(|number: u32| number.to_string());
        let key =
            keys.find(|key| partition_of(key.as_bytes(), PARTITIONS) == index).expect("some key maps to the partition");
        publish(&node, topic, PARTITIONS, &key, batches(2, &key)).await;
    }
    let group = node.group(topic).await;
    let partitions = BTreeMap::from([(sought, 0), (other, 0)]);
    let mut deliveries = node.forward.deliver(&DeliverySpec { partitions, ..consumer(topic, group) });
    let first = collect_deliveries(&mut deliveries, 2).await;
    let opens = node.forward.inner.metrics.deliver_opens.get();

    let settle = internal::Settle {
        topic: topic.0,
        partition: sought,
        group: group.0,
        seek: Some(0),
        ..internal::Settle::default()
    };
    assert_eq!(node.forward.settle(&Caller::anonymous(), id(sought), settle, TIMEOUT).await, Ok(0));
    let (_, again) = collect_deliveries(&mut deliveries, 1).await.remove(0);
    assert_eq!((again.partition, again.offset), (sought, 0));
    assert!(first.iter().all(|(_, before)| before.dispatch < again.dispatch), "the redelivery has a later dispatch");

    let (shard, before) = first.iter().find(|(_, delivery)| delivery.partition == sought).expect("one of each");
    let ack = AckFrame { request_id: 1, ranges: vec![range_of(before)], ..AckFrame::default() };
    assert!(deliveries.request(*shard, deliver_request::Frame::Ack(ack), 1));
    match timeout(TIMEOUT, deliveries.next()).await.expect("the ack gets a response").expect("the streams are open") {
        (_, deliver_response::Frame::Ack(answer)) => assert_eq!(answer.refused.len(), 1, "the seek invalidated it"),
        (_, other) => panic!("the key's next event must wait for the redelivery: {other:?}"),
    }

    let (shard, held) = first.into_iter().find(|(_, delivery)| delivery.partition == other).expect("one of each");
    let ack = AckFrame { request_id: 2, ranges: vec![range_of(&held)], ..AckFrame::default() };
    assert!(deliveries.request(shard, deliver_request::Frame::Ack(ack), 1));
    let (_, next) = collect_deliveries(&mut deliveries, 1).await.remove(0);
    assert_eq!((next.partition, next.offset), (other, 1), "the other partition's delivery stayed valid");
    assert_eq!(node.forward.inner.metrics.deliver_opens.get(), opens, "the consumer did not rejoin");
    node.stop().await;
}

/// A cursor at its range limit accepts no new range, so the shard cannot dead-letter the event.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redelivers_event_that_shard_cannot_park() {
    const RANGES: u64 = weft_cluster_events::shard::CURSOR_RANGES_MAX as u64;
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    let mut packer = Packer::new(Limits { batch_bytes: 8 << 20, ..Limits::default() });
    let packed = (0..4).map(|_| {
        let event = Event { key: "k".into(), ..Event::default() };
        (0..=RANGES / 2).for_each(|_| packer.push(&event, 1).expect("it fits"));
        packer.finish(None, None).expect("events")
    });
    publish(&node, topic, 1, "k", packed.collect()).await;
    let group = node.group(topic).await;
    let settle = internal::Settle {
        topic: topic.0,
        group: group.0,
        ranges: (0..RANGES).map(|range| AckedRange { first: 2 * range + 1, last: 2 * range + 1 }).collect(),
        settlement: Settlement::Skip.into(),
        ..internal::Settle::default()
    };
    let partition = PartitionId { topic, index: 0 };
    let skipped = node.forward.settle(&Caller::anonymous(), partition, settle, TIMEOUT).await;
    assert_eq!(skipped.expect("the ranges fit the cursor"), RANGES);

    let mut deliveries = node.forward.deliver(&consumer(topic, group));
    let (shard, first) = next_delivery(&mut deliveries).await;
    assert_eq!(first.offset, 0);
    let nack = NackFrame { ranges: vec![range_of(&first)], park: true, ..NackFrame::default() };
    assert!(deliveries.request(shard, deliver_request::Frame::Nack(nack), 1));
    loop {
        // The key's next event may be delivered before the rejection is known.
        let (_, delivery) = next_delivery(&mut deliveries).await;
        if delivery.offset == 0 {
            assert!(delivery.dispatch > first.dispatch);
            break;
        }
    }
    node.stop().await;
}

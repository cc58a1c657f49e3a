//! Groups whose events are dispatched anew within an epoch.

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
        room: 1 << 20,
        filter: String::new(),
        live_from: None,
        shared: false,
        name: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_comes_to_keep_an_order_keeps_it_for_what_is_out_too() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    publish(&node, topic, 1, "k", batches(4, "k")).await;
    let ordered = |order: GroupOrder| Some(GroupSettings { order: Some(order.into()), ..GroupSettings::default() });
    let name = "g".to_owned();
    let settings = ordered(GroupOrder::None);
    let create = internal::CreateGroup { topic: topic.0, name: name.clone(), start: 1, settings, ack_deadline_ms: 0 };
    node.propose(registry_command::Command::CreateGroup(create)).await;
    // It is there already, and stays as it is.
    let group = node.group(topic).await;
    let mut deliveries = node.forward.deliver(&consumer(topic, group));
    let mut given = BTreeSet::new();
    while given.len() < 4 {
        let next = timeout(TIMEOUT, deliveries.next()).await.expect("all are given out").expect("legs run");
        if let (_, deliver_response::Frame::Deliveries(frame)) = next {
            given.extend(frame.deliveries.into_iter().map(|delivery| delivery.offset));
        }
    }
    let keyed = internal::ConfigureGroup { topic: topic.0, name, settings: ordered(GroupOrder::Keyed) };
    node.propose(registry_command::Command::ConfigureGroup(keyed)).await;
    for offset in 0..4 {
        let (shard, delivery) = next_delivery(&mut deliveries).await;
        assert_eq!((delivery.offset, delivery.dispatch), (offset, 2), "one after the other");
        let ack = AckFrame { request_id: 1 + offset, ranges: vec![range_of(&delivery)], ..AckFrame::default() };
        assert!(deliveries.request(shard, deliver_request::Frame::Ack(ack), 1));
    }
    node.stop().await;
}

/// So many deliveries, each with its shard.
async fn given(deliveries: &mut DeliveryStreams, count: usize) -> Vec<(usize, v1::Delivery)> {
    let mut given = Vec::new();
    while given.len() < count {
        match timeout(AT_ONCE, deliveries.next()).await.expect("given out at once").expect("legs run") {
            (shard, deliver_response::Frame::Deliveries(frame)) => {
                given.extend(frame.deliveries.into_iter().map(|delivery| (shard, delivery)));
            }
            (_, deliver_response::Frame::Ack(answer)) => assert_eq!(answer.refused, vec![]),
            _ => {}
        }
    }
    given
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_on_one_partition_leaves_the_others_of_its_shard_alone() {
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
        let key = keys.find(|key| partition_of(key.as_bytes(), PARTITIONS) == index).expect("one of them goes there");
        publish(&node, topic, PARTITIONS, &key, batches(2, &key)).await;
    }
    let group = node.group(topic).await;
    let partitions = BTreeMap::from([(sought, 0), (other, 0)]);
    let mut deliveries = node.forward.deliver(&DeliverySpec { partitions, ..consumer(topic, group) });
    let first = given(&mut deliveries, 2).await;
    let opens = node.forward.inner.metrics.deliver_opens.get();

    let settle = internal::Settle {
        topic: topic.0,
        partition: sought,
        group: group.0,
        seek: Some(0),
        ..internal::Settle::default()
    };
    assert_eq!(node.forward.settle(&Caller::anonymous(), id(sought), settle, TIMEOUT).await, Ok(0));
    let (_, again) = given(&mut deliveries, 1).await.remove(0);
    assert_eq!((again.partition, again.offset), (sought, 0));
    assert!(first.iter().all(|(_, before)| before.dispatch < again.dispatch), "it was given out later");

    let (shard, before) = first.iter().find(|(_, delivery)| delivery.partition == sought).expect("one of each");
    let ack = AckFrame { request_id: 1, ranges: vec![range_of(before)], ..AckFrame::default() };
    assert!(deliveries.request(*shard, deliver_request::Frame::Ack(ack), 1));
    match timeout(TIMEOUT, deliveries.next()).await.expect("it is answered").expect("legs run") {
        (_, deliver_response::Frame::Ack(answer)) => assert_eq!(answer.refused.len(), 1, "it is void since the seek"),
        (_, other) => panic!("the next of its key waits for the later delivery: {other:?}"),
    }

    let (shard, held) = first.into_iter().find(|(_, delivery)| delivery.partition == other).expect("one of each");
    let ack = AckFrame { request_id: 2, ranges: vec![range_of(&held)], ..AckFrame::default() };
    assert!(deliveries.request(shard, deliver_request::Frame::Ack(ack), 1));
    let (_, next) = given(&mut deliveries, 1).await.remove(0);
    assert_eq!((next.partition, next.offset), (other, 1), "it was still with its consumer");
    assert_eq!(node.forward.inner.metrics.deliver_opens.get(), opens, "its consumer has joined once");
    node.stop().await;
}

/// A cursor that holds as many ranges as it may takes no other: what a consumer gives up then is not parked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_shard_refuses_to_park_is_given_out_again() {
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
    assert_eq!(skipped.expect("there is room for so many"), RANGES);

    let mut deliveries = node.forward.deliver(&consumer(topic, group));
    let (shard, first) = next_delivery(&mut deliveries).await;
    assert_eq!(first.offset, 0);
    let nack = NackFrame { ranges: vec![range_of(&first)], park: true, ..NackFrame::default() };
    assert!(deliveries.request(shard, deliver_request::Frame::Nack(nack), 1));
    loop {
        // The next of its key may be out before the refusal is known.
        let (_, delivery) = next_delivery(&mut deliveries).await;
        if delivery.offset == 0 {
            assert!(delivery.dispatch > first.dispatch);
            break;
        }
    }
    node.stop().await;
}

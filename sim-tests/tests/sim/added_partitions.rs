//! A topic gains partitions while leaders fail. Open subscribers miss no event, and clients of release 3 keep working.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{
    self, EventBatch, OpenProducerRequest, PublishBatches, PublishOpen, PublishStreamRequest, SubscribeOpen,
    SubscribeRequest, publish_stream_request, subscribe_request, subscribe_response,
};
use weft_sdk::{Client, Event, GroupSettings, Producer, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::instances::channel;
use super::scenarios::{ms, plan, random, run_scenario, seeds};

const TOPIC: &str = "clicks";
const GROUP: &str = "billing";
/// The number of events that are published with each partition count.
const EVENTS_PER_STEP: u64 = 60;
/// The partition counts during the faults.
const COUNTS: [u32; 6] = [5, 6, 8, 11, 16, 24];

/// The numbers of the received events, in order of arrival.
type Received = Arc<Mutex<Vec<u64>>>;

fn event(number: u64) -> Event {
    Event { id: number.to_string(), ..weft_sdk::event(format!("k{number}"), "one") }
}

fn record(received: &Received, event: &Event) {
    received.lock().expect("no holder panics").push(event.id.parse().expect("its number"));
}

fn distinct(received: &Received) -> BTreeSet<u64> {
    received.lock().expect("no holder panics").iter().copied().collect()
}

/// Starts a consumer of a group that starts at "now", and an observer. Both stay open for the whole run.
async fn subscribe(client: &Client) -> turmoil::Result<[Received; 2]> {
    let settings = GroupSettings { ack_deadline_ms: Some(2_000), ..GroupSettings::default() };
    client.groups().create(TOPIC, GROUP, StartAt::Now, settings).await?;
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    let mut observer = client.subscriber(TOPIC).observe().await?;
    let all = [Received::default(), Received::default()];
    let [consumed, observed] = all.clone();
    tokio::spawn(async move {
        loop {
            let delivery = consumer.next().await.expect("the consumer reconnects");
            record(&consumed, &delivery.event);
            delivery.handle.ack();
        }
    });
    tokio::spawn(async move {
        while let Some(next) = observer.next().await.expect("the observer reconnects") {
            record(&observed, &next.event().expect("an event"));
        }
    });
    Ok(all)
}

/// Adds partitions, and publishes at once.
async fn grow_and_publish(client: &Client, producer: &Producer, count: u32, published: &mut u64) -> turmoil::Result {
    eventually("the topic has grown", async || client.topics().partitions(TOPIC, count).await.ok()).await;
    for number in *published..*published + EVENTS_PER_STEP {
        producer.push(event(number)).await?;
        sleep(ms(20)).await;
    }
    *published += EVENTS_PER_STEP;
    Ok(())
}

async fn expect_all(client: &Client, [consumed, observed]: &[Received; 2], published: u64) {
    let expected: BTreeSet<u64> = (0..published).collect();
    eventually("the group has received every event", async || (distinct(consumed) == expected).then_some(())).await;
    eventually("the observer has received every event", async || (distinct(observed) == expected).then_some(())).await;
    assert_eq!(
        observed.lock().expect("no holder panics").len(),
        expected.len(),
        "the observer received an event twice"
    );
    let has_no_lag = async || {
        let topic = client.topics().describe(TOPIC).await.ok()?;
        let cursors = &topic.groups[0].cursors;
        (cursors.len() == topic.partitions.len() && cursors.iter().all(|cursor| cursor.lag == 0)).then_some(())
    };
    eventually("all acks are committed", has_no_lag).await;
}

async fn subscribers_follow(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    client.topics().create(TOPIC, 1).await?;
    let producer = client.producer(TOPIC).timeout(ms(60_000)).open().await?;
    producer.send(event(u64::MAX)).await?.await?;
    let received = subscribe(&shared.connect_with_retry(1).await).await?;

    // No fault makes the subscribers reconnect yet.
    let mut published = 0;
    grow_and_publish(&client, &producer, 4, &mut published).await?;
    expect_all(&client, &received, published).await;
    assert_eq!(received[0].lock().expect("no holder panics").len() as u64, published, "an ack was lost");

    shared.phase.send_replace(Phase::Storm);
    for count in COUNTS {
        grow_and_publish(&client, &producer, count, &mut published).await?;
    }
    assert_eq!(producer.flush().await?.events, published + 1);
    expect_all(&client, &received, published).await;
    let uses_added_partitions = async || {
        let partitions = client.topics().describe(TOPIC).await.ok()?.partitions;
        partitions[1..].iter().any(|partition| partition.end_offset() > 0).then_some(())
    };
    eventually("the open producer has used added partitions", uses_added_partitions).await;
    Ok(())
}

/// A paused node learns of partitions later than their leaders.
fn failovers(seed: u64) -> Plan {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    let pause = (ms(3_500), Fault::Pause { node: 1, lasts: ms(500) });
    plan(seed, ms(9_000), vec![kill(10, 0), kill(1_900, 1), pause, kill(5_000, 2), kill(7_000, 0)])
}

#[test]
fn subscribers_miss_no_event_of_partitions_added_during_failovers() {
    for seed in seeds([561, 562, 563]) {
        run_scenario(failovers(seed), subscribers_follow);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn subscribers_miss_no_event_of_partitions_added_under_random_faults() {
    for seed in seeds([1564, 1565, 1566]) {
        run_scenario(random(seed), subscribers_follow);
    }
}

/// Returns the partitions that an observer reads if it resumes with an offset for partition 0.
async fn resumed_partitions(server: &str, all_partitions: Option<bool>) -> turmoil::Result<Vec<u32>> {
    let start = v1::StartAt::Offset.into();
    let open =
        SubscribeOpen { topic: TOPIC.into(), start, offsets: [(0, 0)].into(), all_partitions, ..Default::default() };
    let requests = stream::iter([SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) }]);
    let mut responses = EventsClient::new(channel(server).await?).subscribe(requests).await?.into_inner();
    match responses.message().await?.and_then(|response| response.frame) {
        Some(subscribe_response::Frame::Opened(opened)) => Ok(opened.offsets.into_keys().collect()),
        other => Err(format!("the first response is {other:?}").into()),
    }
}

#[test]
fn clients_of_release_3_publish_with_the_original_count_and_resume_all_partitions() {
    run_scenario(plan(567, ms(1_000), Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        client.topics().partitions(TOPIC, 4).await?;
        shared.phase.send_replace(Phase::Storm);
        let server = &shared.servers[2];
        let mut node = EventsClient::new(channel(server).await?);

        for (follows_partitions, expected) in [(false, 1), (true, 4)] {
            let session = node.open_producer(OpenProducerRequest::default()).await?.into_inner();
            let open = PublishOpen {
                topic: TOPIC.into(),
                watch_settings: true,
                follows_partitions,
                producer_id: session.producer_id,
                producer_epoch: session.producer_epoch,
                ..PublishOpen::default()
            };
            // With four partitions, most of these keys belong elsewhere.
            let first = 20 * u64::from(expected);
            let batches =
                vec![EventBatch { events: (first..first + 20).map(event).collect(), ..EventBatch::default() }];
            let frames = [
                publish_stream_request::Frame::Open(open),
                publish_stream_request::Frame::Batches(PublishBatches { batches }),
            ];
            let requests = stream::iter(frames).map(|frame| PublishStreamRequest { frame: Some(frame) });
            let mut responses = node.publish_stream(requests).await?.into_inner();
            let opened = responses.message().await?.and_then(|response| response.opened?.topic);
            assert_eq!(opened.map(|topic| topic.partitions), Some(expected));
            let answers = timeout(ms(20_000), responses.message()).await??.unwrap_or_default().answers;
            let is_stored =
                matches!(&answers[0].result, Some(v1::publish_answer::Result::Receipt(receipt)) if receipt.count == 20);
            assert!(is_stored, "{answers:?}");
        }
        assert_eq!(resumed_partitions(server, None).await?, [0, 1, 2, 3]);
        assert_eq!(resumed_partitions(server, Some(false)).await?, [0]);
        Ok(())
    });
}

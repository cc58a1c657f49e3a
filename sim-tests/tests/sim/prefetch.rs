//! A subscribe stream with a prefetch window, heartbeats and settings announcements, and an observer of plain events.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Streaming;
use tonic::transport::Channel;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame as Response;
use weft_proto::v1::topics_client::TopicsClient;
use weft_proto::v1::{
    AckFrame, Claims, ConfigureGroupRequest, Delivery, ErrorCode, ExtendFrame, GroupSettings, NackFrame, OffsetRange,
    StartAt, SubscribeOpen, SubscribeRequest, SubscribeResponse,
};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::connect;
use super::instances::{TestResult, channel};
use super::scenarios::{ms, plan, run_scenario, settings, transfer_leadership};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const EVENTS: u64 = 6;
const PREFETCH: usize = 2;
const TIMEOUT: Duration = ms(20_000);
/// Longer than `TIMEOUT`, so that no missed deadline can refill the window in time.
const LONG_DEADLINE_MS: u32 = 60_000;

struct RawSubscription {
    requests: UnboundedSender<SubscribeRequest>,
    responses: Streaming<SubscribeResponse>,
}

impl RawSubscription {
    async fn open(node: &Channel, open: SubscribeOpen) -> TestResult<RawSubscription> {
        let (requests, stream) = unbounded();
        let open = SubscribeOpen { topic: TOPIC.into(), start: StartAt::Earliest.into(), ..open };
        requests.unbounded_send(SubscribeRequest { frame: Some(Request::Open(open)) })?;
        let responses = EventsClient::new(node.clone()).subscribe(stream).await?.into_inner();
        Ok(RawSubscription { requests, responses })
    }

    fn send(&self, frame: Request) -> TestResult<()> {
        Ok(self.requests.unbounded_send(SubscribeRequest { frame: Some(frame) })?)
    }

    /// Returns the next frame other than `epoch`, and the number of heartbeats before it.
    async fn next(&mut self) -> TestResult<(Response, usize)> {
        let deadline = Instant::now() + TIMEOUT;
        let mut heartbeats = 0;
        loop {
            let response = timeout_at(deadline, self.responses.message()).await??;
            match response.and_then(|response| response.frame).ok_or("the stream ended")? {
                Response::Heartbeat(_) => heartbeats += 1,
                Response::Epoch(_) => {}
                frame => return Ok((frame, heartbeats)),
            }
        }
    }

    /// Returns a full window of deliveries, and the number of heartbeats before them.
    async fn window(&mut self) -> TestResult<(Vec<Delivery>, usize)> {
        let mut deliveries = Vec::new();
        let mut heartbeats = 0;
        while deliveries.len() < PREFETCH {
            let (frame, count) = self.next().await?;
            let Response::Deliveries(frame) = frame else { panic!("expected deliveries: {frame:?}") };
            deliveries.extend(frame.deliveries);
            heartbeats += count;
        }
        assert_eq!(deliveries.len(), PREFETCH, "{deliveries:?}");
        Ok((deliveries, heartbeats))
    }
}

fn ranges(deliveries: &[Delivery]) -> Vec<OffsetRange> {
    let range = |&Delivery { partition, epoch, offset, dispatch, .. }: &Delivery| OffsetRange {
        partition,
        epoch,
        first: offset,
        last: offset,
        dispatch,
    };
    deliveries.iter().map(range).collect()
}

async fn consume(shared: &WorkloadContext, node: &Channel) -> turmoil::Result {
    let open = SubscribeOpen {
        group: GROUP.into(),
        prefetch: PREFETCH as u32,
        ack_deadline_ms: 2_000,
        heartbeat_ms: 200,
        watch_settings: true,
        ..SubscribeOpen::default()
    };
    let mut consumer = RawSubscription::open(node, open).await?;
    let (Response::Opened(opened), 0) = consumer.next().await? else { panic!("`opened` comes first") };
    assert_eq!(opened.group.map(|group| group.name).as_deref(), Some(GROUP));

    consumer.window().await?;
    let (second, heartbeats) = consumer.window().await?;
    assert!(second.iter().all(|delivery| delivery.attempt == 2), "the deadline was missed: {second:?}");
    assert!((8..=10).contains(&heartbeats), "{heartbeats} heartbeats in one ack deadline");

    let settings = Some(GroupSettings { ack_deadline_ms: Some(LONG_DEADLINE_MS), ..GroupSettings::default() });
    let configure = ConfigureGroupRequest { topic: TOPIC.into(), group: GROUP.into(), settings, ..Default::default() };
    TopicsClient::new(node.clone()).configure_group(configure).await?;
    let (Response::Settings(settings), _) = consumer.next().await? else { panic!("the change is announced") };
    assert_eq!(settings.group.map(|group| group.ack_deadline_ms), Some(LONG_DEADLINE_MS));
    consumer.send(Request::Extend(ExtendFrame { ranges: ranges(&second) }))?;

    shared.phase.send_replace(Phase::Storm);
    let mut acked = BTreeSet::new();
    for _ in 0..EVENTS as usize / PREFETCH {
        let (deliveries, _) = consumer.window().await?;
        assert!(deliveries.iter().all(|delivery| delivery.epoch > second[0].epoch), "{deliveries:?}");
        // Stale and duplicate acks free nothing.
        for ranges in [ranges(&second), ranges(&deliveries), ranges(&deliveries)] {
            consumer.send(Request::Ack(AckFrame { ranges, ..AckFrame::default() }))?;
        }
        acked.extend(deliveries.iter().map(|delivery| delivery.offset));
    }
    assert!(acked.into_iter().eq(0..EVENTS));
    Ok(())
}

async fn observe(node: &Channel, topic_id: u32) -> turmoil::Result {
    let open = SubscribeOpen { plain: true, until_end: true, topic_id, ..SubscribeOpen::default() };
    let mut observer = RawSubscription::open(node, open.clone()).await?;
    let mut offsets = Vec::new();
    loop {
        match observer.next().await?.0 {
            Response::Opened(_) => {}
            Response::Events(frame) => offsets.extend(frame.events.iter().map(|event| event.offset)),
            Response::End(_) => break,
            frame => panic!("unexpected frame: {frame:?}"),
        }
    }
    assert!(offsets.into_iter().eq(0..EVENTS));

    let rejected = [
        (SubscribeOpen { topic_id: topic_id + 1, ..open.clone() }, ErrorCode::UnknownTopic),
        (SubscribeOpen { prefetch: 1, ..open.clone() }, ErrorCode::InvalidArgument),
        (SubscribeOpen { credit: 1, ..open.clone() }, ErrorCode::InvalidArgument),
        (SubscribeOpen { heartbeat_ms: 1, ..open }, ErrorCode::InvalidArgument),
    ];
    for (open, code) in rejected {
        let status = RawSubscription::open(node, open).await?.responses.message().await.expect_err("it is rejected");
        assert_eq!(status.metadata().get("weft-code").expect("a trailer"), weft_api::reason(code));
    }
    Ok(())
}

#[test]
fn the_window_refills_after_a_missed_deadline_and_a_failover() {
    let faults = vec![(ms(100), Fault::Kill { node: 0, away: ms(30_000) })];
    run_scenario(plan(342, ms(60_000), faults), |shared| async move {
        let client = connect(&shared).await;
        let topic = client.topics().create(TOPIC, 1).await?;
        transfer_leadership(&client, TOPIC, "n1").await;
        let producer = client.producer(TOPIC).open().await?;
        for key in 0..EVENTS {
            producer.send(weft_sdk::event(key.to_string(), "x")).await?.await?;
        }
        let node = channel(&shared.servers[1]).await?;
        observe(&node, topic.id).await?;
        consume(&shared, &node).await
    });
}

/// Each dead letter releases its key's next event. The consumer's stream ends while the leader reads that from its disk.
#[test]
fn a_consumer_that_leaves_right_after_a_nack_costs_other_events_no_attempt() {
    let faults = (0..3).map(|node| (ms(0), Fault::SlowDisk { node, by: ms(50), lasts: ms(60_000) })).collect();
    let settings = settings(&[("shards.tail_bytes_max", "4 KiB"), ("storage.log_cache_bytes", "4 KiB")]);
    run_scenario(Plan { settings, ..plan(343, ms(120_000), faults) }, |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        let producer = client.producer(TOPIC).open().await?;
        // Together, they exceed the dispatcher's cache.
        for key in ["a", "b"].repeat(8) {
            producer.send(weft_sdk::event(key, vec![0; 400_000])).await?.await?;
        }
        shared.phase.send_replace(Phase::Storm);

        for (index, server) in shared.servers.iter().enumerate() {
            let node = channel(server).await?;
            for (consumer_id, expected) in [(1, [(0, 1), (1, 1)]), (2, [(2, 1), (3, 1)])] {
                let claims = Some(Claims { consumer_id, stream: 1, ranges: Vec::new() });
                let open =
                    SubscribeOpen { group: format!("{GROUP}-{index}"), prefetch: 2, claims, ..Default::default() };
                let mut consumer = RawSubscription::open(&node, open).await?;
                consumer.next().await?;
                let (deliveries, _) = consumer.window().await?;
                let mut received = Vec::from_iter(deliveries.iter().map(|it| (it.offset, it.attempt)));
                received.sort_unstable();
                assert_eq!(received, expected, "through {server}");

                sleep(ms(3_000)).await;
                consumer.send(Request::Nack(NackFrame {
                    ranges: ranges(&deliveries),
                    park: true,
                    ..Default::default()
                }))?;
                sleep(ms(20)).await;
                consumer.requests.close_channel();
                while consumer.responses.message().await?.is_some() {}
            }
        }
        Ok(())
    });
}

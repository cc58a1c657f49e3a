//! Tests of observer feeds with stalled clients and with a client that keeps up.

use bytesize::ByteSize;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_auth::AuditLog;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::partition_of;
use weft_cluster_base::ids::TopicId;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::{Ack, Event, PublishRequest, StartAt, SubscribeOpen};

use super::*;
use crate::forward::testing::{TestNode, node};
use crate::sessions::config::Compression;
use crate::sessions::polled::{PolledObserver, SubscriptionOpener, decode_event};
use crate::sessions::{EventsConfig, RESPONSES_WAITING_MAX, ReplyInboxes};

const TIMEOUT: Duration = Duration::from_secs(60);
const EVENTS: u64 = 64;
const EVENT_BYTES: usize = 60_000;
/// Upper bound for the size of a batch of one event.
const BATCH_BYTES: usize = EVENT_BYTES + 500;
const AHEAD_BYTES: usize = 1 << 20;

fn opener(node: &TestNode, config: EventsConfig) -> SubscriptionOpener {
    let forward = node.forward.clone();
    let registry = node.registry.clone();
    let host = node.host.clone();
    let stop = CancellationToken::new();
    let audit = AuditLog::default();
    let sessions = SessionManager::new(forward, registry, config, host, ReplyInboxes::default(), stop, audit);
    SubscriptionOpener { sessions, tasks: node.tasks.clone() }
}

/// Publishes one event in its own batch.
async fn publish(opener: &SubscriptionOpener, event: Event) {
    let topic = "t".into();
    let ack = Ack::Committed.into();
    let request = PublishRequest { topic, ack, events: vec![event], ..PublishRequest::default() };
    opener.sessions.publish(Caller::anonymous(), request, None).await.expect("the publish is accepted");
}

fn large() -> Event {
    Event { data: vec![7; EVENT_BYTES].into(), ..Event::default() }
}

async fn observe(opener: &SubscriptionOpener, open: SubscribeOpen) -> PolledObserver {
    let open = SubscribeOpen { topic: "t".into(), ..open };
    PolledObserver::open(opener, Caller::anonymous(), open).await.expect("the observer opens")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drops_and_rereads_buffer_of_stalled_client() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let config = EventsConfig { observer_bytes_max: ByteSize(AHEAD_BYTES as u64), ..EventsConfig::default() };
    let opener = opener(&node, config);
    for _ in 0..EVENTS {
        publish(&opener, large()).await;
    }

    let open = SubscribeOpen { start: StartAt::Earliest.into(), ..SubscribeOpen::default() };
    let mut observer = observe(&opener, open).await;
    let held = || usize::try_from(node.forward.metrics().observer_bytes.get()).expect("the gauge is not negative");
    // `left` covers the batches that the frontend has buffered, plus one that is about to be sent to it.
    let mut most = 0;
    let left = (RESPONSES_WAITING_MAX + 1) * BATCH_BYTES;
    let began = Instant::now();
    let pauses = || opener.sessions.metrics().observer_pauses.get();
    while began.elapsed() < 3 * PAUSE_AFTER || pauses() == 0 {
        assert!(began.elapsed() < TIMEOUT, "{} bytes are buffered, and the feed has not paused", held());
        most = most.max(held());
        sleep(Duration::from_millis(5)).await;
    }
    assert!((AHEAD_BYTES..=AHEAD_BYTES + left + BATCH_BYTES).contains(&most), "{most} bytes were read ahead");
    assert!(held() <= left + PAUSED_BYTES_MAX, "{} bytes are still buffered", held());
    assert_eq!(pauses(), 1);

    let mut offsets = Vec::new();
    let stop = CancellationToken::new();
    while offsets.len() < EVENTS as usize {
        let seen =
            observer.read(100, 1 << 20, Instant::now() + TIMEOUT, &stop).await.expect("the subscription is open");
        assert!(!seen.is_empty(), "nothing arrived after {} events", offsets.len());
        offsets.extend(seen.iter().map(|seen| seen.offset));
    }
    assert_eq!(offsets, (0..EVENTS).collect::<Vec<_>>());
    drop(observer);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffers_batches_compressed_and_returns_original_data() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let opener = opener(&node, EventsConfig { compression: Compression::Lz4, ..EventsConfig::default() });
    publish(&opener, large()).await;
    let open = SubscribeOpen { start: StartAt::Earliest.into(), ..SubscribeOpen::default() };
    let mut observer = observe(&opener, open).await;
    let is_there = async {
        while node.forward.metrics().observer_bytes.get() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, is_there).await.expect("the batch arrives");
    assert!(node.forward.metrics().observer_bytes.get() < 1_000, "the batch is buffered compressed");
    let seen = observer.read(1, 1 << 20, Instant::now() + TIMEOUT, &CancellationToken::new()).await;
    let record = seen.expect("the subscription is open").remove(0).record;
    assert_eq!(decode_event(record).expect("an event").data, large().data);
    drop(observer);
    node.stop().await;
}

fn spec(topic: TopicId) -> DeliverySpec {
    DeliverySpec {
        caller: Caller::anonymous(),
        topic,
        partitions: BTreeMap::from([(0, 0)]),
        group: None,
        consumer: 1,
        credit: INITIAL_PREFETCH_BYTES,
        allowance_bytes: 0,
        filter: String::new(),
        live_from: None,
        shared: false,
        deletions_from: Default::default(),
        key_hash: None,
        name: String::new(),
    }
}

/// Resuming at a skipped offset would fail once retention has deleted the events that the filter skipped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_after_events_skipped_by_filter() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(2).await;
    let opener = opener(&node, EventsConfig::default());
    let begins = BTreeMap::from([(0, 0), (1, 0)]);
    let filter = "type = wanted".to_owned();
    let live_from = Some(begins.clone());
    let spec = DeliverySpec { partitions: begins, filter, live_from, ..spec(topic) };
    let mut deliveries = node.forward.deliver(&spec);
    let mut feed = ObserverFeed::new(&opener.sessions, spec);

    let key = |index| (0..).map(|number| format!("k{number}")).find(|key| partition_of(key.as_bytes(), 2) == index);
    let quiet = key(0).expect("some key maps to the partition");
    let busy = key(1).expect("some key maps to the partition");
    for _ in 0..EVENTS {
        publish(&opener, Event { key: quiet.clone().into(), r#type: "other".into(), ..Event::default() }).await;
    }
    for _ in 0..3 {
        publish(&opener, Event { key: busy.clone().into(), r#type: "wanted".into(), ..large() }).await;
    }
    while feed.held.len() < 3 {
        let (shard, frame) =
            timeout(TIMEOUT, deliveries.next()).await.expect("a frame arrives").expect("the streams are open");
        let Frame::Packed(frame) = frame else { panic!("not for an observer: {frame:?}") };
        feed.hold(shard, frame);
    }
    let until = Instant::now() + TIMEOUT;
    while deliveries.next_offsets()[&0] < EVENTS {
        assert!(Instant::now() < until, "stuck at {:?}", deliveries.next_offsets());
        sleep(Duration::from_millis(5)).await;
    }

    feed.pause();
    assert!(feed.pop().is_some() && feed.may_resume(), "one is kept");
    deliveries = feed.resume(&mut deliveries).await;
    assert_eq!(feed.spec.partitions, BTreeMap::from([(0, EVENTS), (1, 1)]));
    let (_, frame) = timeout(TIMEOUT, deliveries.next()).await.expect("a frame arrives").expect("the streams are open");
    assert!(matches!(&frame, Frame::Packed(frame) if frame.partition == 1 && end_of(frame) == 2), "{frame:?}");
    drop(deliveries);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetch_grows_for_client_that_keeps_up() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    let opener = opener(&node, EventsConfig { observer_bytes_max: ByteSize::mib(3), ..EventsConfig::default() });
    let mut feed = ObserverFeed::new(&opener.sessions, spec(topic));
    let mut again = |waiting: usize| {
        let frame = PackedFrame { packed: vec![0; AHEAD_BYTES].into(), ..PackedFrame::default() };
        (0..waiting).for_each(|_| feed.hold(0, frame.clone()));
        (0..waiting).filter_map(|_| feed.pop()).map(|((_, bytes), _)| bytes).collect::<Vec<_>>()
    };
    let bytes = AHEAD_BYTES as u64;
    assert_eq!(again(3), [bytes, bytes, 2 * bytes], "credit grows only when the buffer is empty");
    assert_eq!([again(1), again(1)], [[2 * bytes], [bytes]], "the limit is 3 MiB");
    node.stop().await;
}

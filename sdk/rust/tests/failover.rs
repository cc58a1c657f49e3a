//! Producers and subscribers against fake nodes with injected faults.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod fake;
#[path = "failover/lifecycle.rs"]
mod lifecycle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use fake::{Fake, Fault, TOPIC};
use weft_batch::parked;
use weft_sdk::{Client, Compression, ErrorCode, Event, StartAt, event};

/// Longer than any test needs, even on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn client(fakes: &[&Fake]) -> Client {
    let servers = fakes.iter().map(|fake| fake.address.to_string());
    let client = Client::builder().servers(servers).seed(7).timeout(TIMEOUT).connect_timeout(TIMEOUT / 6);
    client.connect().await.unwrap()
}

/// Publishes `count` events over `keys` keys in bulk and checks that each is stored once, in order per key.
async fn publish_and_check(fault: Fault, count: u64) {
    let log = fake::Log::default();
    let first = Fake::start(log.clone(), fault).await;
    let second = Fake::start(log.clone(), Fault::None).await;
    let client = client(&[&first, &second]).await;
    let producer = client.producer(TOPIC).batch_bytes(2_000).linger(Duration::from_millis(1));
    let producer = producer.compression(Compression::Lz4).open().await.unwrap();
    for number in 0..count {
        producer.push(event(format!("key-{}", number % 13), number.to_string())).await.unwrap();
    }
    let published = producer.close().await.unwrap();
    assert_eq!((published.events, published.failed), (count, 0));
    let mut by_key: BTreeMap<Vec<u8>, Vec<u64>> = BTreeMap::new();
    for stored in log.events() {
        let number = std::str::from_utf8(&stored.data).unwrap().parse().unwrap();
        by_key.entry(stored.key.to_vec()).or_default().push(number);
    }
    assert_eq!(by_key.values().map(Vec::len).sum::<usize>() as u64, count, "each once");
    assert!(by_key.values().all(|numbers| numbers.is_sorted()), "in order per key");
}

#[tokio::test]
async fn rejects_unbounded_timeouts() {
    let fake = Fake::start(fake::Log::default(), Fault::None).await;
    let client = client(&[&fake]).await;
    let handled = client.producer(TOPIC).handled(&[], Duration::MAX).open().await.map(drop);
    assert!(handled.unwrap_err().to_string().contains("at most one hour"));
    let reply = client.request(TOPIC, event("k", "?"), Duration::MAX).await;
    assert!(reply.unwrap_err().to_string().contains("at most 10 minutes"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_stored_once_and_in_order() {
    publish_and_check(Fault::None, 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_breaks_after_storing_creates_no_duplicates() {
    publish_and_check(Fault::BreakAfter(7), 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retryable_rejections_keep_the_order() {
    publish_and_check(Fault::RefuseEvery(5), 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_answers_keep_the_order() {
    publish_and_check(Fault::AnswerLate(Duration::from_millis(20)), 1_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_copy_stores_no_duplicates() {
    let from = fake::Log::default();
    let to = fake::Log::default();
    let source = client(&[&Fake::start(from.clone(), Fault::None).await]).await;
    let producer = source.producer(TOPIC).batch_bytes(500).compression(Compression::Lz4).open().await.unwrap();
    for number in 0..500 {
        producer.push(event(format!("key-{}", number % 13), number.to_string())).await.unwrap();
    }
    producer.close().await.unwrap();
    let first = Fake::start(to.clone(), Fault::BreakAfter(3)).await;
    let target = client(&[&first, &Fake::start(to.clone(), Fault::None).await]).await;
    for _ in 0..2 {
        let copier = target.producer(TOPIC).name("copy").first_session().open().await.unwrap();
        let mut observer = source.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await.unwrap();
        while let Some(stored) = observer.next_batch().await.unwrap() {
            let first_sequence = stored.batch.header().base_offset;
            copier.copy(stored.partition, first_sequence, &stored.batch).await.unwrap();
        }
        assert_eq!(copier.close().await.unwrap().events, 500);
    }
    assert_eq!(to.events(), from.events(), "each once, in its partition and in order");
}

#[tokio::test]
async fn an_observer_skips_a_record_that_is_not_an_event() {
    let fake = Fake::start(fake::Log::default(), Fault::None).await;
    let client = client(&[&fake]).await;
    let mut packer = weft_batch::Packer::new(weft_batch::Limits::default());
    packer.push(&event("k", "a"), 1).unwrap();
    packer.push_record(weft_batch::Envelope::default(), &[0xff; 3], 1).unwrap();
    packer.push(&event("k", "b"), 1).unwrap();
    let batch = weft_batch::Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    let producer = client.producer(TOPIC).open().await.unwrap();
    producer.copy(0, 0, &batch).await.unwrap();
    producer.close().await.unwrap();

    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await.unwrap();
    let mut offsets = Vec::new();
    while let Some(observed) = observer.next().await.unwrap() {
        offsets.push(observed.offset);
    }
    assert_eq!((offsets, observer.skipped()), (vec![0, 2], 1));
}

#[tokio::test]
async fn each_receipt_has_its_events_offset() {
    let fake = Fake::start(fake::Log::default(), Fault::None).await;
    let producer = client(&[&fake]).await.producer(TOPIC).open().await.unwrap();
    let mut pending = Vec::new();
    for number in 0..100 {
        pending.push(producer.send(event("k", number.to_string())).await.unwrap());
    }
    for (number, pending) in pending.into_iter().enumerate() {
        assert_eq!(pending.await.unwrap().offset, Some(number as u64));
    }
}

#[tokio::test]
async fn sequences_of_a_rejected_event_are_reused() {
    let log = fake::Log::default();
    let fake = Fake::start(log.clone(), Fault::RefuseData("bad".into())).await;
    let producer = client(&[&fake]).await.producer(TOPIC).batch_bytes(1).open().await.unwrap();
    let mut pending = Vec::new();
    for data in ["a", "bad", "b", "c"] {
        pending.push(producer.send(event("k", data)).await.unwrap());
    }
    let mut results = Vec::new();
    for pending in pending {
        results.push(pending.await.map(|receipt| receipt.offset.unwrap()).map_err(|error| error.code()));
    }
    assert_eq!(results, [Ok(0), Err(ErrorCode::TooLarge), Ok(1), Ok(2)]);
    assert_eq!(producer.close().await.unwrap_err().code(), ErrorCode::TooLarge);
}

#[tokio::test]
async fn oversized_event_is_rejected_immediately() {
    let fake = Fake::start(fake::Log::default(), Fault::None).await;
    let producer = client(&[&fake]).await.producer(TOPIC).open().await.unwrap();
    let large = producer.send(event("k", vec![0; 2 << 20])).await.err().unwrap();
    assert_eq!(large.code(), ErrorCode::TooLarge);
    producer.close().await.unwrap();
    assert!(producer.push(Event::default()).await.is_err(), "it is closed");
}

#[tokio::test]
async fn connecting_without_a_node_is_unreachable() {
    let connecting = Client::builder().servers(["127.0.0.1:1"]).timeout(Duration::from_millis(200));
    assert!(matches!(connecting.connect().await.err(), Some(weft_sdk::Error::Unreachable(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observer_resumes_at_its_position() {
    resume_and_check(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observer_of_a_whole_topic_resumes_at_its_positions() {
    resume_and_check(false).await;
}

async fn resume_and_check(until_end: bool) {
    let log = fake::Log::default();
    let healthy = Fake::start(log.clone(), Fault::None).await;
    let producer = client(&[&healthy]).await.producer(TOPIC).batch_bytes(500).open().await.unwrap();
    for number in 0..500 {
        producer.push(event(format!("key-{}", number % 13), number.to_string())).await.unwrap();
    }
    producer.close().await.unwrap();
    let breaking = Fake::start(log.clone(), Fault::BreakAfter(3)).await;
    let subscriber = client(&[&breaking, &healthy]).await.subscriber(TOPIC).start(StartAt::Earliest);
    let subscriber = if until_end { subscriber.until_end() } else { subscriber };
    let mut observer = subscriber.observe().await.unwrap();
    let mut next: BTreeMap<u32, u64> = BTreeMap::new();
    let mut seen = 0;
    while let Some(observed) = observer.next().await.unwrap() {
        let expected = next.entry(observed.partition).or_default();
        assert_eq!(observed.offset, *expected, "dense, each once");
        *expected += 1;
        seen += 1;
    }
    assert_eq!(seen, 500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_fails_over_from_a_node_without_an_owner() {
    let log = fake::Log::default();
    let healthy = Fake::start(log.clone(), Fault::None).await;
    let producer = client(&[&healthy]).await.producer(TOPIC).open().await.unwrap();
    producer.push(event("k", "v")).await.unwrap();
    producer.close().await.unwrap();
    let cut_off = Fake::start(log, Fault::CutOff).await;
    let subscriber = async || client(&[&cut_off, &healthy]).await.subscriber(TOPIC).start(StartAt::Earliest);
    let joined = async {
        let mut observer = subscriber().await.observe().await.unwrap();
        assert_eq!(observer.next().await.unwrap().unwrap().offset, 0);
        let mut consumer = subscriber().await.group("g").await.unwrap();
        consumer.next().await.unwrap().handle.ack();
        consumer.close().await.unwrap();
    };
    tokio::time::timeout(TIMEOUT, joined).await.expect("it fails over to the other node");
}

/// The end advances during the failover. The start must stay relative to the original end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observer_of_the_last_events_resumes_at_its_position() {
    const LAST: u64 = 10;
    let log = fake::Log::default();
    let healthy = Fake::start(log.clone(), Fault::None).await;
    let publish = async |count: u32| {
        let producer = client(&[&healthy]).await.producer(TOPIC).batch_bytes(500).open().await.unwrap();
        for number in 0..count {
            producer.push(event(format!("key-{}", number % 13), number.to_string())).await.unwrap();
        }
        producer.close().await.unwrap();
    };
    publish(500).await;
    let breaking = Fake::start(log.clone(), Fault::BreakAfter(1)).await;
    let subscriber = client(&[&breaking, &healthy]).await.subscriber(TOPIC).start(StartAt::Last(LAST));
    let mut observer = subscriber.observe().await.unwrap();
    let mut next: BTreeMap<u32, u64> =
        observer.ended().iter().map(|(partition, end)| (*partition, end.saturating_sub(LAST))).collect();
    publish(200).await;
    while let Some(observed) = observer.next().await.unwrap() {
        let expected = next.get_mut(&observed.partition).unwrap();
        assert_eq!(observed.offset, *expected, "dense, each once, of partition {}", observed.partition);
        *expected += 1;
    }
    assert_eq!(next.values().sum::<u64>(), 700, "to the end of each");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_joins_again_and_its_acks_arrive() {
    let log = fake::Log::default();
    let healthy = Fake::start(log.clone(), Fault::None).await;
    let producer = client(&[&healthy]).await.producer(TOPIC).open().await.unwrap();
    for number in 0..200 {
        producer.push(event(format!("key-{}", number % 13), number.to_string())).await.unwrap();
    }
    producer.close().await.unwrap();
    let breaking = Fake::start(log.clone(), Fault::BreakAfter(40)).await;
    let mut consumer = client(&[&breaking, &healthy]).await.subscriber(TOPIC).credit(16).group("g").await.unwrap();
    let mut void = None;
    while log.acked() < 200 {
        let next = tokio::time::timeout(Duration::from_millis(50), consumer.next()).await;
        let Ok(delivery) = next else { continue };
        let delivery = delivery.unwrap();
        if void.is_none() {
            // Hold this delivery across the failover. It becomes void and is redelivered.
            void = Some(delivery.handle);
            continue;
        }
        delivery.handle.ack();
    }
    let void = void.unwrap();
    void.voided().await;
    assert!(!void.is_valid());
    consumer.close().await.unwrap();
}

#[tokio::test]
async fn a_producer_ends_with_its_topic() {
    let fake = Fake::start(fake::Log::default(), Fault::Deleted).await;
    let client = client(&[&fake]).await;
    let producer = client.producer(TOPIC).open().await.unwrap();
    producer.push(event("k", "v")).await.unwrap();
    let ended = producer.ended().await;
    assert_eq!(ended.code(), ErrorCode::UnknownTopic);
    assert_eq!(producer.push(event("k", "v")).await.unwrap_err().code(), ErrorCode::UnknownTopic);
    assert_eq!(producer.close().await.unwrap_err().code(), ErrorCode::UnknownTopic);
    let published = producer.published();
    assert_eq!((published.events, published.failed, published.unknown), (0, 1, 0));
}

#[tokio::test]
async fn waits_for_reports_why_requests_are_pending() {
    let closed_port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let client = Client::builder().servers([closed_port.to_string()]).timeout(TIMEOUT).start().unwrap();
    assert_eq!(client.waits_for(), None, "no request is pending");
    let request = tokio::spawn({
        let client = client.clone();
        async move { client.cluster().members().await }
    });
    let reported = async {
        loop {
            match client.waits_for() {
                Some(why) if why.contains("nothing listens") => return,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, reported).await.expect("the reason is reported");
    request.abort();
    let _ = request.await;
    assert_eq!(client.waits_for(), None, "the request was cancelled");
}

#[tokio::test]
async fn parked_list_waits_for_cursors_and_omits_discarded_events() {
    let fake = Fake::start(fake::Log::default(), Fault::CursorsLate(Arc::new(AtomicU32::new(3)))).await;
    let client = client(&[&fake]).await;
    let producer = client.producer(TOPIC).open().await.unwrap();
    for offset in ["17", "18"] {
        let headers =
            [(parked::TOPIC, "orders"), (parked::GROUP, "billing"), (parked::PARTITION, "0"), (parked::OFFSET, offset)];
        let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        producer.push(Event { headers, ..event("k", "v") }).await.unwrap();
    }
    producer.close().await.unwrap();
    let listed = client.groups().parked("orders", "billing", "").await.unwrap();
    assert_eq!(listed.events.iter().map(|event| event.offset).collect::<Vec<_>>(), [18]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handlers_run_concurrently_and_only_successes_are_acked() {
    const CONCURRENCY: usize = 4;
    let log = fake::Log::default();
    let client = client(&[&Fake::start(log.clone(), Fault::None).await]).await;
    for data in ["succeed", "fail", "panic", "succeed"] {
        client.send(TOPIC, event("", data)).await.unwrap().await.unwrap();
    }

    // It opens only when every handler is running, and also starts the shutdown.
    let barrier = Arc::new(tokio::sync::Barrier::new(CONCURRENCY + 1));
    let shared = barrier.clone();
    let consumer = client.consumer([TOPIC], "workers").concurrency(CONCURRENCY);
    let running = consumer.run_until(barrier.wait(), move |delivery| {
        let barrier = shared.clone();
        async move {
            barrier.wait().await;
            assert_ne!(delivery.event.data, "panic");
            if delivery.event.data == "fail" { Err("it failed".into()) } else { Ok(()) }
        }
    });
    tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap();
    assert_eq!(log.acked(), 2);
}

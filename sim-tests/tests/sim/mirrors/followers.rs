//! Clients that keep running through a switch, and continue at the standby.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, sleep, timeout};
use weft_backup::mirror::{self, MirrorOptions};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::heartbeat::HeartbeatRequest;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_kafka_wire::messages::metadata::MetadataRequest;
use weft_kafka_wire::messages::transactions::{AddOffsetsToTxnRequest, EndTxnRequest};
use weft_proto::v1::{HandledAs, WriteMode};
use weft_sdk::kafka_groups::KafkaGroupOffset;
use weft_sdk::{Connector, GroupSettings, Retention, StartAt};
use weft_sim::workload::dial;
use weft_sim::workload::kafka::transactions::client::{Broker, Producer, Protocol};
use weft_sim::workload::queries::{create_topic, eventually};

use super::switches::until_mode;
use super::{Sites, options, run};
use crate::scenarios::ms;

const FOLLOW_MAX: std::time::Duration = ms(10_000);
const PROTOCOLS: [(&str, Protocol); 2] = [("classic", Protocol::Classic), ("kip-890", Protocol::Kip890)];

/// The input of a connection. It receives nothing while the phase is odd, and never again once the phase has changed.
struct LossyInput<R> {
    input: R,
    phase: Arc<AtomicU32>,
    opened_in: u32,
}

impl<R: AsyncRead + Unpin> AsyncRead for LossyInput<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.opened_in % 2 == 1 || self.phase.load(Ordering::Relaxed) != self.opened_in {
            return Poll::Pending;
        }
        Pin::new(&mut self.input).poll_read(context, buffer)
    }
}

fn lossy_connector(phase: Arc<AtomicU32>) -> Connector {
    Connector::new(move |address: String| {
        let phase = phase.clone();
        async move {
            let (input, output) = tokio::io::split(dial(address).await?);
            Ok(tokio::io::join(LossyInput { input, opened_in: phase.load(Ordering::Relaxed), phase }, output))
        }
    })
}

/// Creates a topic whose copy cannot keep its ID, because the mirror has created its own topic before.
pub(super) async fn create_late_topic(sites: &Sites, name: &str) -> turmoil::Result {
    sites.copy().await;
    let id = sites.source.client.topics().create(name, 1).await?.id;
    sites.copy().await;
    assert_ne!(sites.standby.client.topics().describe(name).await?.topic.map(|topic| topic.id), Some(id));
    Ok(())
}

#[test]
fn a_batch_whose_receipt_is_lost_just_before_a_switch_is_stored_once() {
    run(2131, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_late_topic(&sites, "orders").await?;
        let phase = Arc::new(AtomicU32::new(0));
        let client = source.builder().connector(lossy_connector(phase.clone())).connect().await?;
        let producer = client.producer("orders").name("checkout").timeout(ms(60_000)).open().await?;
        producer.send(weft_sdk::event("", "first")).await?.await?;

        phase.store(1, Ordering::Relaxed);
        let lost = producer.send(weft_sdk::event("", "lost")).await?;
        eventually("the source has it", async || (source.values("orders").await.len() == 2).then_some(())).await;
        sites.switch().await?;
        phase.store(2, Ordering::Relaxed);

        assert_eq!(timeout(FOLLOW_MAX, lost).await??.offset, Some(1));
        producer.send(weft_sdk::event("", "next")).await?.await?;
        assert_eq!(standby.values("orders").await, ["first", "lost", "next"]);

        let successor = standby.client.producer("orders").name("checkout").open().await?;
        successor.send(weft_sdk::event("", "successor")).await?.await?;
        let fenced = producer.send(weft_sdk::event("", "zombie")).await?.await.expect_err("the name has a new session");
        assert_eq!(fenced.code(), weft_sdk::ErrorCode::ProducerFenced);
        Ok(())
    });
}

#[test]
fn consumers_observers_and_new_clients_move_to_the_standby() {
    run(2132, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_late_topic(&sites, "orders").await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        let client = source.application().await?;
        let mut consumer = client.subscriber("orders").group("billing").await?;
        let mut observer = client.subscriber("orders").start(StartAt::Earliest).observe().await?;
        source.publish("orders", "first").await?;
        consumer.next().await?.handle.ack();
        observer.next().await?;
        sites.switch().await?;

        standby.publish("orders", "second").await?;
        let (delivery, observed) =
            timeout(FOLLOW_MAX, async { tokio::join!(consumer.next(), observer.next()) }).await?;
        assert_eq!(delivery?.event.data, "second");
        assert_eq!(observed?.map(|event| event.offset), Some(1));

        let restarted = timeout(FOLLOW_MAX, source.application()).await??;
        assert_eq!(restarted.cluster().status().await?.cluster_id, standby.client.cluster().status().await?.cluster_id);
        assert_eq!(source.client.cluster().status().await?.write_mode(), WriteMode::Sealed, "an administrator stays");
        Ok(())
    });
}

#[test]
fn kafka_clients_lose_their_membership_and_get_the_brokers_of_the_standby() {
    run(2133, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        let mut sink = Producer::init(&source.kafka, "sink", Protocol::Kip890, 60_000).await.expect("a session");
        let mut consumer = Broker::new(&source.kafka);
        consumer.fetch(("orders", 0), 0, true).await;
        sites.switch().await?;

        consumer.fetch(("orders", 0), 0, true).await;
        let heartbeat = HeartbeatRequest { group_id: "billing".into(), ..HeartbeatRequest::default() };
        let response = consumer.attempt(3, &heartbeat).await.expect("a response");
        assert_eq!(response.error_code, ErrorCode::UNKNOWN_MEMBER_ID);
        let find = FindCoordinatorRequest { key: "billing".into(), ..FindCoordinatorRequest::default() };
        assert_eq!(consumer.attempt(2, &find).await.expect("a response").node_id, 2);
        assert!(!consumer.has_lost_request, "a consumer does not move before its heartbeat");

        let batch = sink.next_batch(("orders", 0), b"k", b"late");
        assert!(sink.broker.attempt(12, &batch).await.is_none(), "the connection closes");
        let request = MetadataRequest { topics: None, ..MetadataRequest::default() };
        let redirected = sink.broker.attempt(12, &request).await.expect("a response");
        let own = Broker::new(&standby.kafka).attempt(12, &request).await.expect("a response");
        let mut brokers = own.brokers.clone();
        brokers.iter_mut().for_each(|broker| broker.rack = None);
        assert_eq!(redirected.brokers, brokers);
        assert_eq!(own.brokers[0].node_id, 2, "the source's broker has the ID 1");
        let partition = &redirected.topics[0].partitions[0];
        assert_eq!((partition.error_code, partition.leader_id), (ErrorCode::NONE, -1));
        assert_eq!(redirected.topics[0].topic_id, own.topics[0].topic_id);
        assert!(sink.broker.attempt(12, &request).await.is_none(), "that connection has closed too");
        Ok(())
    });
}

pub(super) async fn commit_with_each_protocol(sites: &Sites) -> Vec<Producer> {
    let mut sinks = Vec::new();
    for (id, protocol) in PROTOCOLS {
        let mut sink = Producer::init(&sites.source.kafka, id, protocol, 60_000).await.expect("a session");
        sink.produce(("totals", 0), b"k", b"42").await.expect("a record");
        sink.end(true).await.expect("a commit");
        sinks.push(sink);
    }
    sinks
}

/// Repeats each producer's last commit at the standby, as a Flink job does when it resumes.
pub(super) async fn repeat_commits(sites: &Sites, sinks: &mut [Producer]) -> Vec<Option<ErrorCode>> {
    let mut codes = Vec::new();
    for sink in sinks {
        let (version, commit) = sink.last_end.as_ref().expect("it has committed");
        sink.broker = Broker::new(&sites.standby.kafka);
        codes.push(sink.broker.call(*version, commit, |response| response.error_code).await.err());
    }
    codes
}

#[test]
fn transactional_producers_continue_after_a_switch() {
    run(2134, 1, |sites| async move {
        sites.source.client.topics().create("totals", 1).await?;
        let mut sinks = commit_with_each_protocol(&sites).await;
        sites.switch().await?;

        assert_eq!(repeat_commits(&sites, &mut sinks).await, [None; 2]);
        for sink in &mut sinks {
            sink.produce(("totals", 0), b"k", b"43").await.expect("its session continues");
            sink.end(true).await.expect("a commit");
        }
        assert_eq!(sites.standby.values("totals").await, ["42", "42", "43", "43"]);

        Producer::init(&sites.standby.kafka, "classic", Protocol::Classic, 60_000).await.expect("a session");
        assert_eq!(sinks[0].produce(("totals", 0), b"k", b"zombie").await, Err(ErrorCode::PRODUCER_FENCED));
        Ok(())
    });
}

#[test]
fn a_commit_that_is_repeated_after_a_promotion_fails_with_a_code_that_flink_survives() {
    run(2053, 1, |sites| async move {
        sites.source.client.topics().create("totals", 1).await?;
        let mut sinks = commit_with_each_protocol(&sites).await;
        sites.copy().await;
        sites.promote(false).await?;

        assert_eq!(repeat_commits(&sites, &mut sinks).await, [Some(ErrorCode::UNKNOWN_PRODUCER_ID); 2]);
        assert_eq!(sites.standby.values("totals").await, ["42", "42"]);
        Ok(())
    });
}

#[test]
fn a_switch_lets_open_transactions_end_and_begins_no_others() {
    run(2135, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("totals", 1).await?;
        let mut sinks = commit_with_each_protocol(&sites).await;
        // A transaction without records does not delay the rounds before the drain.
        sinks[0].commit_offset("counting", "totals", 1).await.expect("an open transaction");

        let error = sites.switch().await.expect_err("an abort could lose records").to_string();
        assert!(error.contains("\"classic\" is still open") && error.contains("accepts writes"), "{error}");

        let work = async {
            until_mode(&sites, WriteMode::Draining).await;
            sleep(ms(100)).await;
            let held = timeout(ms(500), sinks[1].commit_offset("counting", "totals", 2)).await;
            assert!(held.is_err(), "no transaction begins");
            sinks[0].produce(("totals", 0), b"k", b"43").await.expect("the open one continues");
            sinks[0].end(true).await.expect("a commit");
        };
        tokio::join!(sites.switch(), work).0?;
        assert_eq!(standby.values("totals").await, ["42", "42", "43"]);
        assert_eq!(Broker::new(&standby.kafka).stable_offset("counting", "totals").await, 1);
        assert!(source.client.kafka_groups().list().await?[0].commits_in_transactions);
        Ok(())
    });
}

#[test]
fn a_producer_that_adds_a_group_but_sends_no_offsets_loses_its_connection() {
    run(2136, 1, |sites| async move {
        sites.source.client.topics().create("totals", 1).await?;
        let mut sink = Producer::init(&sites.source.kafka, "sink", Protocol::Classic, 60_000).await.expect("a session");
        sink.commit_offset("counting", "totals", 1).await.expect("an offset");
        sleep(ms(3_000)).await;
        sink.end(true).await.expect("a commit");
        sleep(ms(3_000)).await;

        let (_, EndTxnRequest { transactional_id, producer_id, producer_epoch, .. }) = sink.last_end.expect("a commit");
        let add = AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id: "counting".into() };
        sink.broker.call(3, &add, |response| response.error_code).await.expect("a transaction");
        assert!(!sink.broker.has_lost_request, "a slow commit and an idle producer keep their connection");
        sleep(ms(1_500)).await;
        assert!(sink.broker.attempt(3, &add).await.is_none());
        Ok(())
    });
}

#[test]
fn a_handled_publish_gets_its_result_from_the_standby() {
    run(2166, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_late_topic(&sites, "orders").await?;
        // The standby's groups get other IDs.
        for group in ["obsolete", "billing", "audit"] {
            source.client.groups().create("orders", group, StartAt::Earliest, GroupSettings::default()).await?;
        }
        source.client.groups().delete("orders", "obsolete").await?;
        let client = source.application().await?;
        let producer = client.producer("orders").handled(&["billing", "audit"], ms(60_000)).open().await?;
        let mut receipt = Box::pin(producer.send(weft_sdk::event("", "first")).await?);
        client.subscriber("orders").group("audit").await?.next().await?.handle.ack();
        sites.switch().await?;

        assert!(timeout(ms(5_000), &mut receipt).await.is_err(), "a group has yet to handle it");
        let mut consumer = standby.client.subscriber("orders").group("billing").await?;
        consumer.next().await?.handle.ack();
        let handled = timeout(FOLLOW_MAX, receipt).await??.handled;
        let mut outcomes = Vec::from_iter(handled.iter().map(|it| (&*it.group, it.outcome())));
        outcomes.sort();
        assert_eq!(outcomes, [("audit", HandledAs::Acked), ("billing", HandledAs::Acked)]);
        Ok(())
    });
}

#[test]
fn a_lock_survives_a_switch_that_waits_for_a_kafka_consumer() {
    run(2167, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_topic(&source.client, "locks", 1, Retention { compacted: Some(true), ..Retention::default() }).await;
        source.client.topics().create("orders", 1).await?;
        source.publish("orders", "unread").await?;
        let lagging = KafkaGroupOffset { topic: "orders".into(), ..KafkaGroupOffset::default() };
        source.client.kafka_groups().set_offsets("reports", vec![lagging]).await?;
        let join = JoinGroupRequest {
            group_id: "reports".into(),
            session_timeout_ms: 120_000,
            rebalance_timeout_ms: 120_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
            ..JoinGroupRequest::default()
        };
        Broker::new(&source.kafka).call(3, &join, |response| response.error_code).await.expect("it joins");
        let lock = source.application().await?.key_value("locks").lock("leader").acquire().await?;

        let options = MirrorOptions { drain: ms(20_000), ..options() };
        let began = Instant::now();
        Box::pin(mirror::switch(&standby.client, &mut sites.weft_source(), &options)).await?;
        assert!(began.elapsed() > ms(10_000), "publishes were rejected for longer than the lock's time to live");
        assert!(timeout(ms(15_000), lock.lost()).await.is_err());
        assert!(standby.client.key_value("locks").lock("leader").try_acquire().await?.is_none());
        Ok(())
    });
}

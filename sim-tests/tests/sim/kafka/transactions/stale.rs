//! Requests without KIP-890 that reach a node during their producer's next transaction.

use std::rc::Rc;

use tokio::time::{sleep, timeout};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_sdk::Retention;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::KafkaWorkload;
use weft_sim::workload::{Phase, WorkloadContext};

use super::client::{Broker, Producer, Protocol};
use super::harness::{self, create_topic};
use crate::dead_letters::connect;
use crate::scenarios::ms;

const TOPIC: &str = "ledger";
const PAUSE_MS: u64 = 6_000;

/// Returns a name that the first node coordinates or does not, and the ID of its coordinator.
async fn find_name(kafka: &Rc<KafkaWorkload>, is_at_first_node: bool) -> (String, i32) {
    let mut broker = Broker::new(kafka);
    for number in 0..100 {
        let request = FindCoordinatorRequest { key: format!("bank-{number}"), ..Default::default() };
        let found = broker.call(3, &request, |it| it.error_code).await.expect("a coordinator");
        if (format!("{}:{}", found.host, found.port) == kafka.addresses[0]) == is_at_first_node {
            return (request.key, found.node_id);
        }
    }
    panic!("the shards are not spread over the nodes");
}

/// Opens a connection, and returns a partition that the broker `leader_id` leads.
async fn find_partition(broker: &mut Broker, leader_id: i32) -> i32 {
    let request = MetadataRequest { topics: Some(vec![MetadataRequestTopic::named(TOPIC)]), ..Default::default() };
    let metadata = broker.call(9, &request, |it| it.topics[0].error_code).await.expect("the topic");
    metadata.topics[0].partitions.iter().find(|it| it.leader_id == leader_id).expect("a partition").partition_index
}

/// Leaves requests of an aborted transaction at the paused first node, which resumes in the middle of the next one.
async fn pause(native: WorkloadContext, kafka: Rc<KafkaWorkload>, is_leader: bool) -> turmoil::Result {
    create_topic(&connect(&native).await, TOPIC, 32, Retention::default()).await;
    sleep(ms(2_000)).await;
    let paused = Rc::new(KafkaWorkload::new(native.seed(), kafka.addresses[..1].to_vec()));
    let others = Rc::new(KafkaWorkload::new(native.seed(), kafka.addresses[1..].to_vec()));
    let (name, coordinator) = find_name(&kafka, is_leader).await;
    let mut connections = [(); 4].map(|()| Broker::new(&paused));
    let mut partition = (TOPIC, 0);
    for connection in &mut connections {
        partition.1 = find_partition(connection, coordinator).await;
    }

    let mut producer = Producer::init(&others, &name, Protocol::Classic, 60_000).await.expect("a session");
    producer.commit_offset(&name, TOPIC, 9).await.expect("an offset");
    producer.end(false).await.expect("an abort");
    let (_, offsets) = producer.last_offsets.clone().expect("a request");
    let (_, abort) = producer.last_end.clone().expect("a request");
    let init = InitProducerIdRequest {
        transactional_id: Some(name.clone()),
        transaction_timeout_ms: 60_000,
        ..Default::default()
    };
    producer.produce(partition, b"k", b"debit").await.expect("a record");
    producer.commit_offset(&name, TOPIC, 1).await.expect("an offset");
    let batch = producer.next_batch(partition, b"k", b"stale");

    native.phase.send_replace(Phase::Storm);
    sleep(ms(100)).await;
    let [first, second, third, fourth] = &mut connections;
    let stale = Box::pin(async {
        tokio::join!(first.attempt(3, &abort), second.attempt(3, &offsets), third.attempt(4, &init))
    });
    if is_leader {
        tokio::join!(stale, fourth.attempt(11, &batch));
    } else {
        assert!(timeout(ms(1_000), stale).await.is_err(), "the client times out and disconnects");
    }
    sleep(ms(PAUSE_MS + 1_000)).await;

    producer.produce(partition, b"k", b"credit").await.expect("a record");
    producer.end(true).await.expect("a commit");
    assert_eq!(producer.broker.read_all(partition, 0, true).await, ["debit", "credit"]);
    assert_eq!(producer.broker.stable_offset(&name, TOPIC).await, 1);
    Ok(())
}

fn pause_plan(seed: u64) -> Plan {
    Plan { faults: vec![(ms(0), Fault::Pause { node: 0, lasts: ms(PAUSE_MS) })], ..Plan::calm(seed) }
}

#[test]
fn a_deposed_leader_forwards_no_request_of_its_connections() {
    harness::run(pause_plan(3751), |native, kafka| pause(native, kafka, true));
}

#[test]
fn a_node_forwards_no_request_of_a_closed_connection() {
    harness::run(pause_plan(3752), |native, kafka| pause(native, kafka, false));
}

#[test]
fn a_connection_ends_only_the_transaction_that_it_knows() {
    harness::run(Plan::calm(3753), |native: WorkloadContext, kafka| async move {
        create_topic(&connect(&native).await, TOPIC, 1, Retention::default()).await;
        let mut producer = Producer::init(&kafka, "bank", Protocol::Classic, 60_000).await.expect("a session");
        producer.produce((TOPIC, 0), b"k", b"first").await.expect("a record");
        let mut slow = std::mem::replace(&mut producer.broker, Broker::new(&kafka));
        producer.end(true).await.expect("a commit");
        let (version, commit) = producer.last_end.clone().expect("a request");

        producer.produce((TOPIC, 0), b"k", b"second").await.expect("a record");
        let delayed = slow.attempt(version, &commit).await.expect("a response");
        assert_eq!(delayed.error_code, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
        assert_eq!(slow.read_all((TOPIC, 0), 0, true).await, ["first"]);

        // Only a client that still waits on the connection repeats the request there.
        assert_eq!(slow.attempt(version, &commit).await.expect("a response").error_code, ErrorCode::NONE);
        assert_eq!(slow.read_all((TOPIC, 0), 0, true).await, ["first", "second"]);
        Ok(())
    });
}

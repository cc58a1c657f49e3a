//! A Kafka producer and a Kafka consumer that keep their state while the cluster loses its own.

use bytes::BytesMut;
use tokio::time::timeout;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::records::{BatchProducer, BatchWriter, RecordBatch};
use weft_kafka_wire::{ErrorCode, Request};

use super::TOPIC;
use crate::dead_letters::eventually;
use crate::kafka::client::Connection;
use crate::scenarios::ms;

pub(super) const PORT: u16 = 9_092;
/// The errors after which a client sends the same request again.
const RETRIED: [ErrorCode; 4] = [
    ErrorCode::NOT_LEADER_OR_FOLLOWER,
    ErrorCode::NOT_ENOUGH_REPLICAS,
    ErrorCode::REQUEST_TIMED_OUT,
    ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
];

/// Sends a request to a node that runs in every history, until the response has no retriable error.
async fn call<R: Request + Clone>(request: R, code: fn(&R::Response) -> ErrorCode) -> R::Response {
    let address = format!("{}:{PORT}", turmoil::lookup("n2"));
    // A node recognizes a producer's resend only on the same connection.
    let mut open = None;
    let attempt = async || {
        let exchange = async {
            let mut connection = match open.take() {
                Some(connection) => connection,
                None => Connection::open(address.clone()).await.ok()?,
            };
            let response = connection.call(request.clone()).await.ok()?;
            open = Some(connection);
            Some(response)
        };
        timeout(ms(3_000), exchange).await.ok()?.filter(|response| !RETRIED.contains(&code(response)))
    };
    eventually("a Kafka request is answered", attempt).await
}

pub(super) struct KafkaProducer(BatchProducer);

impl KafkaProducer {
    pub(super) async fn open() -> KafkaProducer {
        let response = call(InitProducerIdRequest::default(), |response| response.error_code).await;
        KafkaProducer(BatchProducer { id: response.producer_id, epoch: response.producer_epoch, base_sequence: 0 })
    }

    /// Returns whether a record was acknowledged. Its key is its value.
    pub(super) async fn send(&mut self, value: &str) -> bool {
        let mut batch = BytesMut::new();
        let mut writer = BatchWriter::new(&mut batch, 0);
        writer.push(1, Some(value.as_bytes()), Some(value.as_bytes()), &[]);
        writer.finish(Some(self.0));
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.freeze()) }];
        let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
        let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 1_500, topic_data };
        let response = call(request, |response| response.responses[0].partition_responses[0].error_code).await;
        let is_acknowledged = !response.responses[0].partition_responses[0].error_code.is_error();
        self.0.base_sequence += i32::from(is_acknowledged);
        is_acknowledged
    }
}

#[derive(Default)]
pub(super) struct KafkaConsumer {
    pub(super) position: i64,
    /// The leader epoch of the last batch.
    epoch: Option<i32>,
}

impl KafkaConsumer {
    /// Moves back to where the consumer's epoch ended, as in KIP-320.
    async fn validate_position(&mut self) {
        let partitions = vec![OffsetForLeaderPartition {
            leader_epoch: self.epoch.take().expect("only an epoch is fenced"),
            ..Default::default()
        }];
        let request = OffsetForLeaderEpochRequest {
            topics: vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }],
            ..Default::default()
        };
        let response = call(request, |response| response.topics[0].partitions[0].error_code).await;
        self.position = self.position.min(response.topics[0].partitions[0].end_offset);
    }

    /// Returns the values from the consumer's position to the end.
    pub(super) async fn drain(&mut self) -> Result<Vec<String>, ErrorCode> {
        let mut values = Vec::new();
        loop {
            let partition = FetchPartition {
                fetch_offset: self.position,
                current_leader_epoch: self.epoch.unwrap_or(-1),
                partition_max_bytes: 1 << 20,
                ..Default::default()
            };
            let topics = vec![FetchTopic { topic: TOPIC.into(), partitions: vec![partition], ..Default::default() }];
            let request = FetchRequest { max_wait_ms: 100, min_bytes: 1, topics, ..Default::default() };
            let response = call(request, |response| response.responses[0].partitions[0].error_code).await;
            let result = &response.responses[0].partitions[0];
            if result.error_code == ErrorCode::FENCED_LEADER_EPOCH {
                self.validate_position().await;
                continue;
            }
            if result.error_code.is_error() {
                return Err(result.error_code);
            }
            let mut batches = result.records.as_deref().unwrap_or_default();
            if batches.is_empty() {
                return Ok(values);
            }
            while !batches.is_empty() {
                self.epoch = batches[12..].first_chunk().copied().map(i32::from_be_bytes);
                let batch = RecordBatch::read(&mut batches).expect("the batch is valid");
                for record in batch.decompress(1 << 20).expect("the batch is valid").records() {
                    let record = record.expect("the record is valid");
                    if record.offset >= self.position {
                        values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
                        self.position = record.offset + 1;
                    }
                }
            }
        }
    }
}

//! A transactional producer for partition 0 of one topic, whose state is open to the checks.

use anyhow::{Context, Result};
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::messages::transactions::{AddPartitionsToTxnRequest, EndTxnRequest, TopicPartitions};

use super::super::batch::WireBatch;
use super::super::connection::{KafkaConnection, KafkaError};
use super::super::jobs::eventually;

/// Flink's default.
const TIMEOUT_MS: i32 = 3_600_000;
const TRANSACTIONAL_ATTRIBUTE: i16 = 0x10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Classic,
    Kip890,
}

/// Sends each request on a new connection. A clone is what another process would restore from a checkpoint.
#[derive(Clone)]
pub(super) struct RawProducer {
    /// The node must lead the partition and coordinate the ID.
    address: String,
    protocol: Protocol,
    transactional_id: String,
    producer_id: i64,
    pub(super) epoch: i16,
    sequence: i32,
}

impl RawProducer {
    pub(super) async fn init(address: &str, transactional_id: &str, protocol: Protocol) -> Result<RawProducer> {
        let request = InitProducerIdRequest {
            transactional_id: Some(transactional_id.into()),
            transaction_timeout_ms: TIMEOUT_MS,
            ..Default::default()
        };
        let response = eventually(async || {
            let response = KafkaConnection::connect(address).await?.call(&request).await?;
            KafkaError::check(response.error_code, None).map(|()| response)
        });
        let response = response.await.context("InitProducerId")?;
        Ok(RawProducer {
            address: address.into(),
            protocol,
            transactional_id: transactional_id.into(),
            producer_id: response.producer_id,
            epoch: response.producer_epoch,
            sequence: 0,
        })
    }

    /// Writes a record in the open transaction, or in a new one.
    pub(super) async fn send(&mut self, topic: &str, value: &str) -> Result<()> {
        let mut connection = KafkaConnection::connect(&self.address).await?;
        if self.protocol == Protocol::Classic {
            let request = AddPartitionsToTxnRequest {
                transactional_id: self.transactional_id.clone(),
                producer_id: self.producer_id,
                producer_epoch: self.epoch,
                topics: vec![TopicPartitions { name: topic.into(), partitions: vec![0] }],
            };
            for partition in connection.call(&request).await?.topics.into_iter().flat_map(|topic| topic.partitions) {
                KafkaError::check(partition.error_code, None).context("AddPartitionsToTxn")?;
            }
        }
        let batch = WireBatch {
            codec: TRANSACTIONAL_ATTRIBUTE,
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            base_sequence: self.sequence,
            ..WireBatch::of_value(value.to_owned())
        };
        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.encode().into()) }];
        let request = ProduceRequest {
            transactional_id: Some(self.transactional_id.clone()),
            acks: -1,
            timeout_ms: 60_000,
            topic_data: vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }],
        };
        let response = connection.call_as(self.version(11, 12), &request).await?;
        for partition in response.responses.into_iter().flat_map(|topic| topic.partition_responses) {
            KafkaError::check(partition.error_code, partition.error_message).context("Produce")?;
        }
        self.sequence += 1;
        Ok(())
    }

    pub(super) async fn end(&mut self, is_commit: bool) -> Result<()> {
        let request = EndTxnRequest {
            transactional_id: self.transactional_id.clone(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed: is_commit,
        };
        let response = KafkaConnection::connect(&self.address).await?.call_as(self.version(3, 5), &request).await?;
        KafkaError::check(response.error_code, None).context("EndTxn")?;
        if self.protocol == Protocol::Kip890 {
            self.epoch = response.producer_epoch;
            self.sequence = 0;
        }
        Ok(())
    }

    fn version(&self, classic: i16, kip_890: i16) -> i16 {
        if self.protocol == Protocol::Classic { classic } else { kip_890 }
    }
}

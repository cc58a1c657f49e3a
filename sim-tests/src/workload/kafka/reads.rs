//! Requests that read records and offsets. Each retries until it succeeds, and records its result.

use weft_kafka_wire::ApiKey;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use weft_kafka_wire::records::RecordBatch;

use super::client::KafkaClient;
use super::history::{Operation, RecordId};
use super::{GROUP, TOPIC, now};

/// Small enough that a consumer needs several fetches to catch up.
const FETCH_BYTES_MAX: i32 = 2_000;
const LATEST_TIMESTAMP: i64 = -1;

impl KafkaClient {
    /// Returns the records from `requested` on, or none if none arrive within the long poll.
    pub(super) async fn fetch(&mut self, partition: i32, requested: i64) -> Vec<(i64, RecordId)> {
        let partitions = vec![FetchPartition {
            partition,
            fetch_offset: requested,
            partition_max_bytes: FETCH_BYTES_MAX,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
        let request = FetchRequest { max_wait_ms: 500, min_bytes: 1, topics, ..Default::default() };
        loop {
            let began = now();
            let Some(response) = self.call(request.clone()).await else { continue };
            if !self.succeeded(ApiKey::Fetch, response.error_code).await {
                continue;
            }
            // A broker may omit a partition that has no new records.
            let Some(result) = response.responses.first().and_then(|topic| topic.partitions.first()) else {
                return Vec::new();
            };
            if self.succeeded(ApiKey::Fetch, result.error_code).await {
                let mut records = decode_records(result.records.as_deref().unwrap_or_default());
                records.retain(|(offset, _)| *offset >= requested);
                let high_watermark = result.high_watermark;
                let operation = Operation::Fetch { partition, requested, records: records.clone(), high_watermark };
                self.workload.record(began, operation);
                return records;
            }
        }
    }

    pub(crate) async fn end_offset(&mut self, partition: i32) -> i64 {
        let latest =
            ListOffsetsPartition { partition_index: partition, timestamp: LATEST_TIMESTAMP, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions: vec![latest] }];
        let request = ListOffsetsRequest { replica_id: -1, isolation_level: 0, topics, timeout_ms: 0 };
        loop {
            self.connect().await;
            let began = now();
            let Some(response) = self.call(request.clone()).await else { continue };
            let result = &response.topics[0].partitions[0];
            if self.succeeded(ApiKey::ListOffsets, result.error_code).await {
                self.workload.record(began, Operation::EndOffset { partition, offset: result.offset });
                return result.offset;
            }
        }
    }

    /// Returns the group's committed offset, or -1 if it has none.
    pub(crate) async fn committed_offset(&mut self, partition: i32) -> i64 {
        let topics = Some(vec![OffsetFetchRequestTopic { name: TOPIC.into(), partition_indexes: vec![partition] }]);
        let request = OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() };
        loop {
            self.connect().await;
            let began = now();
            let Some(response) = self.call(request.clone()).await else { continue };
            if !self.succeeded(ApiKey::OffsetFetch, response.error_code).await {
                continue;
            }
            let result = &response.topics[0].partitions[0];
            if self.succeeded(ApiKey::OffsetFetch, result.error_code).await {
                self.workload.record(began, Operation::CommittedOffset { partition, offset: result.committed_offset });
                return result.committed_offset;
            }
        }
    }
}

fn decode_records(mut batches: &[u8]) -> Vec<(i64, RecordId)> {
    let number = |field: Option<&[u8]>| <[u8; 4]>::try_from(field.unwrap_or_default()).expect("the field is intact");
    let mut records = Vec::new();
    while !batches.is_empty() {
        let batch = RecordBatch::read(&mut batches).expect("the batch is valid");
        let block = batch.decompress(1 << 20).expect("the batch is valid");
        for record in block.records() {
            let record = record.expect("the record is valid");
            let producer = u32::from_be_bytes(number(record.key));
            let sequence = i32::from_be_bytes(number(record.value));
            records.push((record.offset, RecordId { producer, sequence }));
        }
    }
    records
}

//! The API versions that a node's Kafka listener advertises, and the scenario's Kafka requests.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use serde_json::{Value, json};
use weft_kafka_wire::messages::api_versions::ApiVersionsRequest;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::list_offsets::{EARLIEST, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use weft_kafka_wire::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::messages::transactions::EndTxnRequest;
use weft_kafka_wire::records::{BatchWriter, RecordBatch, RecordHeader};
use weft_kafka_wire::{ErrorCode, Request, decode_response, encode_request};

use crate::facts::Facts;
use crate::node::{Node, STEP_TIMEOUT};

const TIMESTAMP_MS: i64 = 1_700_000_000_000;
const FETCH_BYTES_MAX: usize = 1 << 20;

/// One line for each version of each API. APIs are identified by their keys, which Kafka never changes.
pub(crate) fn api_versions(node: &Node) -> Result<Facts> {
    let response = call(node, 0, &ApiVersionsRequest::default())?;
    ensure_ok(response.error_code)?;
    let mut facts = Facts::new();
    for api in response.api_keys {
        let versions = api.min_version..=api.max_version;
        facts.extend(versions.map(|version| format!("Kafka API {} | has version {version}", api.api_key)));
    }
    Ok(facts)
}

/// Appends records to partition 0 that need `raw_headers`, `empty_key` and `null_data`.
pub(crate) fn produce(node: &Node, topic: &str) -> Result<()> {
    send(node, topic, None, records())
}

/// Appends the same records in a transaction, with the protocol of KIP-890.
pub(crate) fn transaction(node: &Node, topic: &str, committed: bool) -> Result<()> {
    let transactional_id = format!("{topic}-{committed}");
    let id = Some(transactional_id.clone());
    let init =
        InitProducerIdRequest { transactional_id: id.clone(), transaction_timeout_ms: 60_000, ..Default::default() };
    let producer = call(node, 4, &init)?;
    ensure_ok(producer.error_code)?;
    let producer_id = producer.producer_id;
    let producer_epoch = producer.producer_epoch;

    // Sets the header's transactional attribute, producer, first sequence number and checksum.
    let mut batch = records();
    batch[22] |= 0x10;
    batch[43..57].copy_from_slice(&[&producer_id.to_be_bytes()[..], &producer_epoch.to_be_bytes(), &[0; 4]].concat());
    let checksum = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    send(node, topic, id, batch)?;

    ensure_ok(call(node, 5, &EndTxnRequest { transactional_id, producer_id, producer_epoch, committed })?.error_code)
}

fn records() -> BytesMut {
    let headers = [
        RecordHeader { name: "hop", value: Some(b"first") },
        RecordHeader { name: "hop", value: Some(b"\x00\xff") },
        RecordHeader { name: "flag", value: None },
    ];
    let mut records = BytesMut::new();
    let mut batch = BatchWriter::new(&mut records, 0);
    batch.push(TIMESTAMP_MS, Some(b"alice"), Some(b"tea"), &headers);
    batch.push(TIMESTAMP_MS + 1, Some(b""), Some(b""), &[]);
    batch.push(TIMESTAMP_MS + 2, None, None, &[]);
    batch.finish(None);
    records
}

fn send(node: &Node, topic: &str, transactional_id: Option<String>, records: BytesMut) -> Result<()> {
    let version = if transactional_id.is_some() { 12 } else { 8 };
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(records.freeze()) }];
    let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, transactional_id };
    let response = call(node, version, &request)?;
    let partition = response.responses.first().and_then(|topic| topic.partition_responses.first());
    ensure_ok(partition.context("the response has no partition")?.error_code)
}

/// Returns the first offset of partition 0.
pub(crate) fn earliest(node: &Node, topic: &str) -> Result<i64> {
    let partitions = vec![ListOffsetsPartition { timestamp: EARLIEST, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.into(), partitions }];
    let response = call(node, 4, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() })?;
    let partition = response.topics.first().and_then(|topic| topic.partitions.first());
    let partition = partition.context("the response has no partition")?;
    ensure_ok(partition.error_code)?;
    Ok(partition.offset)
}

/// Returns a group's offset in partition 0, and the leader epoch that comes with it.
pub(crate) fn committed(node: &Node, topic: &str, group: &str) -> Result<(i64, i32)> {
    let topics = Some(vec![OffsetFetchRequestTopic { name: topic.into(), partition_indexes: vec![0] }]);
    let response = call(node, 7, &OffsetFetchRequest { group_id: group.into(), topics, ..Default::default() })?;
    ensure_ok(response.error_code)?;
    let committed = response.topics.first().and_then(|topic| topic.partitions.first());
    let committed = committed.context("the response has no partition")?;
    ensure_ok(committed.error_code)?;
    Ok((committed.committed_offset, committed.committed_leader_epoch))
}

/// Returns the leader epoch of partition 0, or -1 if the node reports none.
pub(crate) fn leader_epoch(node: &Node, topic: &str) -> Result<i32> {
    let topics = Some(vec![MetadataRequestTopic::named(topic)]);
    let metadata = call(node, 9, &MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() })?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    Ok(partition.context("the metadata has no partition")?.leader_epoch)
}

/// Returns the records of partition 0, from an offset.
pub(crate) fn fetch(node: &Node, topic: &str, fetch_offset: i64) -> Result<Vec<Value>> {
    let partition =
        FetchPartition { fetch_offset, partition_max_bytes: FETCH_BYTES_MAX as i32, ..FetchPartition::default() };
    let topics = vec![FetchTopic { topic: topic.into(), partitions: vec![partition], ..Default::default() }];
    let response = call(node, 11, &FetchRequest { max_wait_ms: 10_000, min_bytes: 1, topics, ..Default::default() })?;
    let partition = response.responses.first().and_then(|topic| topic.partitions.first());
    let partition = partition.context("the response has no partition")?;
    ensure_ok(partition.error_code)?;

    let escape = |bytes: Option<&[u8]>| bytes.map(|bytes| bytes.escape_ascii().to_string());
    let mut documents = Vec::new();
    let mut batches = partition.records.as_deref().unwrap_or_default();
    while !batches.is_empty() {
        let block = RecordBatch::read(&mut batches)?.decompress(FETCH_BYTES_MAX)?;
        for record in block.records() {
            let record = record?;
            // A batch is returned whole.
            if record.offset < fetch_offset {
                continue;
            }
            let headers: Vec<Value> = record.headers.map(|header| json!([header.name, escape(header.value)])).collect();
            documents.push(json!({
                "offset": record.offset,
                "timestamp": record.timestamp,
                "key": escape(record.key),
                "value": escape(record.value),
                "headers": headers,
            }));
        }
    }
    Ok(documents)
}

/// Commits an offset of partition 0, with metadata, for a group without members. A leader epoch of -1 means none.
pub(crate) fn commit(node: &Node, topic: &str, group: &str, offset: i64, leader_epoch: i32) -> Result<()> {
    let partitions = vec![OffsetCommitRequestPartition {
        partition_index: 0,
        committed_offset: offset,
        committed_leader_epoch: leader_epoch,
        committed_metadata: Some("checkpoint".to_owned()),
    }];
    let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions }];
    let response = call(node, 7, &OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() })?;
    let partition = response.topics.first().and_then(|topic| topic.partitions.first());
    ensure_ok(partition.context("the response has no partition")?.error_code)
}

/// Sends one request. `version` must be one that the step's first release supports.
fn call<R: Request>(node: &Node, version: i16, request: &R) -> Result<R::Response> {
    let address = &node.kafka_address;
    let mut stream = TcpStream::connect(address).with_context(|| format!("connect to {address}"))?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.write_all(&encode_request(1, "weft-compat", version, request).into_bytes())?;

    let mut size = [0; 4];
    stream.read_exact(&mut size).context("read the Kafka response")?;
    let mut frame = Vec::new();
    stream.take(u32::from_be_bytes(size).into()).read_to_end(&mut frame)?;
    Ok(decode_response(frame.into(), version)?.1)
}

fn ensure_ok(code: ErrorCode) -> Result<()> {
    ensure!(code == ErrorCode::NONE, "the Kafka listener returned {}", code.name());
    Ok(())
}

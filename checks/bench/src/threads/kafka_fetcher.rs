//! Kafka consumers that only count records, so that the load generator leaves the CPU to the nodes.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::{ErrorCode, Request, decode_response, encode_request};

use crate::closed_loop::LoadClient;

/// The records that count as one request of the closed loop, however many fetches they take.
pub(crate) const RECORDS_PER_REQUEST: u64 = 10_000;
/// The default of Kafka's consumer.
const PARTITION_BYTES: i32 = 1 << 20;
/// The size of a record batch's base offset and length, and the position of its last offset delta.
const PREFIX_BYTES: usize = 12;
const LAST_OFFSET_DELTA_AT: usize = 23;

/// Reads some partitions from their leader, and starts again at their end.
pub(crate) struct KafkaFetcher {
    connection: TcpStream,
    request: FetchRequest,
    /// Records that are fetched, but not yet counted.
    surplus: u64,
}

impl KafkaFetcher {
    /// Divides a topic's partitions among about `count` fetchers.
    pub(crate) async fn for_topic(bootstrap: &str, topic: &str, count: usize) -> Result<Vec<KafkaFetcher>> {
        let request = MetadataRequest { topics: Some(vec![MetadataRequestTopic::named(topic)]), ..Default::default() };
        let metadata = call(&mut TcpStream::connect(bootstrap).await?, &request).await?;
        let partitions = &metadata.topics.first().context("the response has no topic")?.partitions;
        let mut fetchers = Vec::new();
        for broker in &metadata.brokers {
            let led = partitions.iter().filter(|partition| partition.leader_id == broker.node_id);
            let led: Vec<i32> = led.map(|partition| partition.partition_index).collect();
            for share in led.chunks(partitions.len().div_ceil(count)) {
                let connection = TcpStream::connect(format!("{}:{}", broker.host, broker.port)).await?;
                fetchers.push(KafkaFetcher { connection, request: fetch_request(topic, share), surplus: 0 });
            }
        }
        Ok(fetchers)
    }

    /// Reads each partition once, and returns the number of records.
    pub(crate) async fn fetch_to_end(&mut self) -> Result<u64> {
        while !self.request.topics[0].partitions.is_empty() {
            self.fetch().await?;
            self.request.topics[0].partitions.retain(|position| position.fetch_offset != 0);
        }
        Ok(self.surplus)
    }

    async fn fetch(&mut self) -> Result<()> {
        let response = call(&mut self.connection, &self.request).await?;
        let fetched = response.responses.into_iter().flat_map(|topic| topic.partitions);
        for (fetched, position) in fetched.zip(&mut self.request.topics[0].partitions) {
            ensure!(fetched.error_code == ErrorCode::NONE, "a fetch failed with {}", fetched.error_code.name());
            let end = end_offset(fetched.records.unwrap_or_default()).unwrap_or(position.fetch_offset);
            self.surplus += u64::try_from(end - position.fetch_offset)?;
            position.fetch_offset = if end < fetched.high_watermark { end } else { 0 };
        }
        Ok(())
    }
}

impl LoadClient for KafkaFetcher {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        while self.surplus < RECORDS_PER_REQUEST {
            self.fetch().await?;
        }
        self.surplus -= RECORDS_PER_REQUEST;
        Ok(())
    }
}

fn fetch_request(topic: &str, partitions: &[i32]) -> FetchRequest {
    let partition =
        |&partition: &i32| FetchPartition { partition, partition_max_bytes: PARTITION_BYTES, ..Default::default() };
    let partitions = partitions.iter().map(partition).collect();
    FetchRequest {
        topics: vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

/// Returns the offset after the last whole batch.
fn end_offset(mut batches: Bytes) -> Option<i64> {
    let mut end = None;
    while batches.len() >= LAST_OFFSET_DELTA_AT + 4 {
        let mut prefix = &batches[..];
        let base_offset = prefix.get_i64();
        let bytes = PREFIX_BYTES + prefix.get_u32() as usize;
        if bytes > batches.len() {
            break;
        }
        end = Some(base_offset + i64::from((&batches[LAST_OFFSET_DELTA_AT..]).get_i32()) + 1);
        batches.advance(bytes);
    }
    end
}

async fn call<R: Request>(connection: &mut TcpStream, request: &R) -> Result<R::Response> {
    let version = R::KEY.newest_version_with_names();
    connection.write_all(&encode_request(0, "weft-bench", version, request).into_bytes()).await?;
    let mut frame = vec![0; connection.read_u32().await? as usize];
    connection.read_exact(&mut frame).await?;
    Ok(decode_response(frame.into(), version)?.1)
}

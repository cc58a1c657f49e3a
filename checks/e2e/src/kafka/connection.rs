//! A minimal Kafka client for one connection. It never retries, so checks see each response of a node.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::messages::sasl_authenticate::SaslAuthenticateRequest;
use weft_kafka_wire::messages::sasl_handshake::SaslHandshakeRequest;
use weft_kafka_wire::{ErrorCode, Request, decode_response, encode_request};
use weft_sdk::Io;

use super::batch::{WireRecord, decode};
use super::jobs::TIMEOUT;

const CORRELATION_ID: i32 = 7;

/// An error code in a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KafkaError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl KafkaError {
    /// Fails with a `KafkaError` unless the code is `NONE`.
    pub(crate) fn check(code: ErrorCode, message: Option<String>) -> Result<()> {
        ensure!(code == ErrorCode::NONE, KafkaError { code, message: message.unwrap_or_default() });
        Ok(())
    }
}

impl std::fmt::Display for KafkaError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}", self.code.name(), self.message)
    }
}

impl std::error::Error for KafkaError {}

/// Encodes a request in the newest version that Weft supports.
pub(super) fn frame<R: Request>(request: &R) -> Bytes {
    encode_request(CORRELATION_ID, "weft-e2e", R::KEY.newest_version_with_names(), request).into_bytes()
}

/// Returns a request that waits up to `wait_ms` for records after the given offsets, by partition.
pub(super) fn fetch_request(topic: &str, offsets: &[(i32, i64)], wait_ms: i32) -> FetchRequest {
    let partition = |&(partition, fetch_offset): &(i32, i64)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let topics = vec![FetchTopic {
        topic: topic.into(),
        partitions: offsets.iter().map(partition).collect(),
        ..Default::default()
    }];
    FetchRequest { max_wait_ms: wait_ms, min_bytes: 1, topics, ..FetchRequest::default() }
}

pub(crate) struct KafkaConnection {
    io: Box<dyn Io>,
}

impl KafkaConnection {
    pub(crate) fn new(io: Box<dyn Io>) -> KafkaConnection {
        KafkaConnection { io }
    }

    pub(crate) async fn connect(address: &str) -> Result<KafkaConnection> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(KafkaConnection::new(Box::new(stream)))
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        timeout(TIMEOUT, self.io.write_all(bytes)).await.context("the node does not read")??;
        Ok(self.io.flush().await?)
    }

    /// Returns the next frame without its size.
    pub(super) async fn receive(&mut self) -> Result<Bytes> {
        let size = timeout(TIMEOUT, self.io.read_u32()).await.context("the node does not respond")??;
        let mut frame = vec![0; size as usize];
        timeout(TIMEOUT, self.io.read_exact(&mut frame)).await.context("the response is incomplete")??;
        Ok(frame.into())
    }

    /// Sends bytes, and fails unless the node closes the connection without a response.
    pub(super) async fn expect_close(mut self, bytes: &[u8]) -> Result<()> {
        self.send(bytes).await?;
        match self.receive().await {
            Ok(response) => bail!("the node responded with {response:?}"),
            Err(error) if error.is::<std::io::Error>() => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response> {
        self.call_as(R::KEY.newest_version_with_names(), request).await
    }

    pub(super) async fn call_as<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response> {
        self.send(&encode_request(CORRELATION_ID, "weft-e2e", version, request).into_bytes()).await?;
        let (correlation_id, response) = decode_response(self.receive().await?, version)?;
        ensure!(correlation_id == CORRELATION_ID, "the response has correlation ID {correlation_id}");
        Ok(response)
    }

    /// Authenticates with SASL PLAIN.
    pub(crate) async fn authenticate(&mut self, token: &str) -> Result<()> {
        KafkaError::check(self.call(&SaslHandshakeRequest { mechanism: "PLAIN".into() }).await?.error_code, None)?;
        let response = self.call(&SaslAuthenticateRequest { auth_bytes: format!("\0token\0{token}").into() }).await?;
        KafkaError::check(response.error_code, response.error_message)
    }

    pub(crate) async fn partition_count(&mut self, topic: &str) -> Result<usize> {
        let topics = Some(vec![MetadataRequestTopic::named(topic)]);
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..MetadataRequest::default() };
        let topic = self.call(&request).await?.topics.pop().context("the response has no topic")?;
        KafkaError::check(topic.error_code, None)?;
        Ok(topic.partitions.len())
    }

    /// Appends an encoded batch, and returns its offset.
    pub(crate) async fn produce(&mut self, topic: &str, partition: i32, batch: Vec<u8>) -> Result<i64> {
        let partition_data = vec![PartitionProduceData { index: partition, records: Some(batch.into()) }];
        let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
        let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 60_000, topic_data };
        let topic = self.call(&request).await?.responses.pop();
        let result = topic.and_then(|mut topic| topic.partition_responses.pop());
        let result = result.context("the response has no partition")?;
        KafkaError::check(result.error_code, result.error_message)?;
        Ok(result.base_offset)
    }

    /// Waits up to `wait_ms` for records. Returns them with their partitions and offsets.
    pub(crate) async fn fetch(
        &mut self,
        topic: &str,
        offsets: &[(i32, i64)],
        wait_ms: i32,
    ) -> Result<Vec<(i32, i64, WireRecord)>> {
        let response = self.call(&fetch_request(topic, offsets, wait_ms)).await?;
        KafkaError::check(response.error_code, None)?;
        let mut records = Vec::new();
        for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            KafkaError::check(partition.error_code, None)?;
            let index = partition.partition_index;
            let (_, first) = offsets.iter().find(|(it, _)| *it == index).context("a partition was not requested")?;
            // A batch can begin before the requested offset.
            let expected = decode(partition.records.unwrap_or_default())?.into_iter().filter(|(it, _)| it >= first);
            records.extend(expected.map(|(offset, record)| (index, offset, record)));
        }
        Ok(records)
    }
}

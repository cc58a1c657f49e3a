//! A minimal Kafka client: one connection to the broker for one purpose, which it looks up again after every failure.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::{ApiKey, ErrorCode, Request, decode_response, encode_request};
use weft_sdk::Io;

use super::history::Operation;
use super::{GROUP, KafkaWorkload, TOPIC, now};
use crate::workload::dial;

/// Much shorter than in real clients, because the simulated TCP never retransmits what a network partition dropped.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF: Duration = Duration::from_millis(100);

/// The broker that a client connects to.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// The next node in turn, as behind a load balancer.
    AnyNode,
    Leader(i32),
    Coordinator,
}

pub struct Connection {
    io: Box<dyn Io>,
    correlation_id: i32,
}

impl Connection {
    pub async fn open(address: String) -> Result<Self> {
        Ok(Self { io: Box::new(dial(address).await?), correlation_id: 0 })
    }

    /// Sends all requests in their newest version before it reads the first response.
    async fn exchange<R: Request>(&mut self, requests: &[R], responses: &mut Vec<R::Response>) -> Result<()> {
        self.exchange_as(R::KEY.newest_version_with_names(), requests, responses).await
    }

    pub async fn exchange_as<R: Request>(
        &mut self,
        version: i16,
        requests: &[R],
        responses: &mut Vec<R::Response>,
    ) -> Result<()> {
        let first_id = self.correlation_id;
        for request in requests {
            self.io.write_all(&encode_request(self.correlation_id, "sim", version, request).into_bytes()).await?;
            self.correlation_id += 1;
        }
        for expected_id in first_id..self.correlation_id {
            let mut frame = vec![0; self.io.read_u32().await? as usize];
            self.io.read_exact(&mut frame).await?;
            let (id, response) = decode_response(frame.into(), version).expect("the response is well formed");
            assert_eq!(id, expected_id, "responses arrive in the order of the requests");
            responses.push(response);
        }
        Ok(())
    }

    pub async fn call<R: Request>(&mut self, request: R) -> Result<R::Response> {
        let mut responses = Vec::new();
        self.exchange(&[request], &mut responses).await?;
        Ok(responses.remove(0))
    }
}

pub struct KafkaClient {
    pub workload: Rc<KafkaWorkload>,
    route: Route,
    /// The node that the next lookup goes to.
    next_node: usize,
    connection: Option<Connection>,
}

impl KafkaClient {
    pub fn new(workload: &Rc<KafkaWorkload>, route: Route) -> Self {
        let next_node = workload.random(0..workload.addresses.len() as u64) as usize;
        Self { workload: workload.clone(), route, next_node, connection: None }
    }

    /// Returns the address of the client's broker. Retries until a node reports one.
    pub async fn find_broker(&mut self) -> String {
        loop {
            self.next_node = (self.next_node + 1) % self.workload.addresses.len();
            let node = self.workload.addresses[self.next_node].clone();
            match timeout(CONNECT_TIMEOUT, look_up(node, self.route)).await {
                Ok(Ok(address)) => return address,
                failure => tracing::debug!(route = ?self.route, ?failure, at = ?now(), "lookup failed"),
            }
            sleep(BACKOFF).await;
        }
    }

    /// Opens the connection if there is none, so that the time of the next request is the time at which it is sent.
    pub async fn connect(&mut self) {
        while self.connection.is_none() {
            let address = self.find_broker().await;
            match timeout(CONNECT_TIMEOUT, Connection::open(address.clone())).await {
                Ok(Ok(connection)) => self.connection = Some(connection),
                _ => sleep(BACKOFF).await,
            }
            tracing::debug!(route = ?self.route, address, connected = self.connection.is_some(), at = ?now());
        }
    }

    /// Sends pipelined requests, and returns the responses that arrive before the timeout or a connection failure.
    pub async fn pipeline<R: Request>(&mut self, requests: &[R], limit: Duration) -> Vec<R::Response> {
        self.connect().await;
        // If this future is dropped, the connection is closed with it, so no later request reads a stale response.
        let mut connection = self.connection.take().expect("the client is connected");
        let mut responses = Vec::new();
        match timeout(limit, connection.exchange(requests, &mut responses)).await {
            Ok(Ok(())) => self.connection = Some(connection),
            failure => {
                tracing::debug!(api = R::KEY.name(), ?failure, at = ?now(), "request failed");
                drop(connection);
                sleep(BACKOFF).await;
            }
        }
        responses
    }

    pub async fn call<R: Request>(&mut self, request: R) -> Option<R::Response> {
        self.pipeline(&[request], REQUEST_TIMEOUT).await.pop()
    }

    /// Returns whether `code` is a success. After an error, the client backs off and looks up its broker again.
    pub async fn succeeded(&mut self, api: ApiKey, code: ErrorCode) -> bool {
        if !code.is_error() {
            return true;
        }
        tracing::debug!(api = api.name(), %code, at = ?now(), "error response");
        if !is_retriable(api, code) {
            self.workload.record(now(), Operation::FatalError { api: api.name(), error: code.name() });
        }
        self.disconnect();
        sleep(BACKOFF).await;
        false
    }

    pub fn disconnect(&mut self) {
        self.connection = None;
    }
}

async fn look_up(node: String, route: Route) -> Result<String> {
    match route {
        Route::AnyNode => Ok(node),
        Route::Leader(partition) => {
            let topics = Some(vec![MetadataRequestTopic::named(TOPIC)]);
            let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
            let metadata = Connection::open(node).await?.call(request).await?;
            let mut partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
            let leader = partitions.find(|it| it.partition_index == partition).context("unknown partition")?.leader_id;
            let broker = metadata.brokers.iter().find(|broker| broker.node_id == leader).context("no leader")?;
            Ok(format!("{}:{}", broker.host, broker.port))
        }
        Route::Coordinator => {
            let request = FindCoordinatorRequest { key: GROUP.into(), ..Default::default() };
            let broker = Connection::open(node).await?.call(request).await?;
            ensure!(!broker.error_code.is_error(), "{}", broker.error_code);
            Ok(format!("{}:{}", broker.host, broker.port))
        }
    }
}

/// Returns whether Kafka's Java client retries after this error. Its consumer accepts only a few errors for each API.
fn is_retriable(api: ApiKey, code: ErrorCode) -> bool {
    let is_partition_error = matches!(
        code,
        ErrorCode::NOT_LEADER_OR_FOLLOWER
            | ErrorCode::REPLICA_NOT_AVAILABLE
            | ErrorCode::KAFKA_STORAGE_ERROR
            | ErrorCode::OFFSET_NOT_AVAILABLE
            | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
    );
    let is_coordinator_error = matches!(code, ErrorCode::NOT_COORDINATOR | ErrorCode::COORDINATOR_NOT_AVAILABLE);
    let is_loading = code == ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
    let is_timeout = code == ErrorCode::REQUEST_TIMED_OUT;
    match api {
        ApiKey::Produce => {
            is_partition_error
                || is_timeout
                || matches!(code, ErrorCode::LEADER_NOT_AVAILABLE | ErrorCode::NOT_ENOUGH_REPLICAS)
        }
        ApiKey::Fetch => is_partition_error,
        ApiKey::ListOffsets => is_partition_error || code == ErrorCode::LEADER_NOT_AVAILABLE,
        ApiKey::Heartbeat | ApiKey::SyncGroup | ApiKey::ConsumerGroupHeartbeat => is_coordinator_error,
        ApiKey::JoinGroup | ApiKey::OffsetFetch => is_coordinator_error || is_loading,
        ApiKey::OffsetCommit | ApiKey::InitProducerId => is_coordinator_error || is_loading || is_timeout,
        _ => false,
    }
}

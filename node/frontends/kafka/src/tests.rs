//! A Kafka listener in front of a single-node cluster, and a client for it. Connections are in-memory streams.

mod authentication;
mod bad_input;
mod epoch_reminders;
mod passwords;
mod pipelining;
mod scram;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_auth::{AuditLog, AuditRecord, Authenticator};
use weft_broker::forward::testing::{TestNode, guarded_node, node};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_base::caller::Caller;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::kafka_groups::KafkaGroupAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_host::testing::MemoryDisk;
use weft_host::{BoxFuture, Connection, Io, Listener};
use weft_kafka_wire::messages::api_versions::ApiVersionsRequest;
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::records::BatchWriter;
use weft_kafka_wire::{ErrorCode, Message, Request, decode_response, encode_request};
use weft_net::budget::MemoryBudget;
use weft_proto::internal::v1::{CreateTopic, registry_command};

use crate::context::{Frontend, RequestContext};
use crate::{KafkaBackends, KafkaConfig, KafkaListener, KafkaPort, KafkaSockets, KafkaTls};

/// Longer than any step of a test takes on an overloaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const MEMORY_BYTES: u64 = 256 << 20;
const SOCKET_BUFFER_BYTES: usize = 64 << 10;
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9092);

struct MemoryListener(mpsc::Receiver<DuplexStream>);

impl Listener for MemoryListener {
    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            let Some(stream) = self.0.recv().await else { return std::future::pending().await };
            Ok(Connection { io: Box::new(stream), remote: ADDRESS })
        })
    }
}

pub(crate) struct TestServer {
    pub(crate) node: TestNode,
    pub(crate) frontend: Arc<Frontend>,
    listener: KafkaListener,
    audit: mpsc::Receiver<AuditRecord>,
    connections: mpsc::Sender<DuplexStream>,
}

impl TestServer {
    pub(crate) async fn start(config: KafkaConfig) -> TestServer {
        TestServer::over(node(&MemoryDisk::default()).await, config, KafkaTls::default())
    }

    pub(crate) async fn start_with_access_control(config: KafkaConfig) -> TestServer {
        TestServer::over(guarded_node(&MemoryDisk::default()).await, config, KafkaTls::default())
    }

    fn over(node: TestNode, config: KafkaConfig, tls: KafkaTls) -> TestServer {
        let stop = CancellationToken::new();
        let (audit_log, audit) = AuditLog::new(node.host.clone());
        let sessions = SessionManager::new(
            node.forward.clone(),
            node.registry.clone(),
            EventsConfig::default(),
            node.host.clone(),
            ReplyInboxes::default(),
            stop.clone(),
            audit_log.clone(),
        );
        let store = MetadataStore::new(Arc::new(node.registry.clone()), node.registry.view());
        let topics = TopicAdmin::new(store.clone(), Arc::new(node.forward.clone()));
        let backends = KafkaBackends {
            node_name: "n1".to_owned(),
            view: node.registry.view(),
            sessions,
            forward: node.forward.clone(),
            groups: KafkaGroupAdmin::new(store, node.forward.clone()),
            topics,
            access: Authenticator::new(node.registry.view()).with(Default::default(), audit_log),
            host: node.host.clone(),
            tasks: node.tasks.clone(),
            memory: MemoryBudget::new(MEMORY_BYTES, Gauge::default()),
        };

        let (connections, accepted) = mpsc::channel(64);
        // The server has one port: the last that is configured.
        let is_load_balanced = !config.load_balancer.is_empty();
        let default_port = KafkaPort { key: "kafka.listen", address: ADDRESS, is_load_balanced, has_own_tls: false };
        let port = config.ports().pop().unwrap_or(default_port);
        let socket: Box<dyn Listener> = Box::new(MemoryListener(accepted));
        let sockets = KafkaSockets { listeners: vec![(socket, port)], advertised: ADDRESS.to_string() };
        let listener = KafkaListener::start(backends, config, sockets, tls, stop);
        TestServer { node, frontend: listener.frontend.clone(), listener, audit, connections }
    }

    /// Returns a context for calling a handler directly, as an anonymous client.
    pub(crate) fn context(&self, version: i16) -> RequestContext {
        RequestContext {
            frontend: self.frontend.clone(),
            caller: Caller::anonymous().at(ADDRESS),
            namespace: "default".into(),
            client_id: "test".into(),
            codecs: Default::default(),
            version,
            load_balancer: None,
            binding: Default::default(),
            read_ahead: Default::default(),
            forgets_epochs: false,
            survives_redirects: false,
        }
    }

    pub(crate) fn connect(&self) -> TestClient {
        let (client, server) = tokio::io::duplex(SOCKET_BUFFER_BYTES);
        self.connections.try_send(server).expect("the backlog has space");
        TestClient::over(client)
    }

    /// Creates the topic `t`, with one partition.
    async fn create_topic(&self, namespace: &str) {
        let topic = CreateTopic {
            namespace: namespace.into(),
            name: "t".into(),
            partitions: 1,
            event_bytes_max: 1 << 20,
            ..CreateTopic::default()
        };
        self.node.propose(registry_command::Command::CreateTopic(topic)).await;
        until(|| self.node.registry.view().borrow().registry.topic(namespace, "t").is_some()).await;
    }

    fn closed(&self, reason: &'static str) -> u64 {
        self.frontend.metrics.closed_connections(reason).get()
    }

    fn memory_in_use(&self) -> i64 {
        self.frontend.backends.memory.gauge().get()
    }
}

pub(crate) struct TestClient {
    io: Box<dyn Io>,
    sent: i32,
}

impl TestClient {
    fn over(io: impl Io) -> TestClient {
        TestClient { io: Box::new(io), sent: 0 }
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        let correlation_id = self.send(version, request).await;
        let (received_id, response) = self.receive(version).await.expect("the connection stays open");
        assert_eq!(received_id, correlation_id);
        response
    }

    /// Sends a request and returns its correlation ID.
    pub(crate) async fn send<R: Request>(&mut self, version: i16, request: &R) -> i32 {
        self.sent += 1;
        self.write(&encode_request(self.sent, "test", version, request).into_bytes()).await;
        self.sent
    }

    /// Returns the next response with its correlation ID, or `None` if the connection is closed.
    pub(crate) async fn receive<M: Message>(&mut self, version: i16) -> Option<(i32, M)> {
        Some(decode_response(self.read_frame().await?, version).expect("a valid response"))
    }

    /// Ignores a closed connection, which the next read reports.
    async fn write(&mut self, bytes: &[u8]) {
        let writing = async {
            self.io.write_all(bytes).await?;
            self.io.flush().await
        };
        let _ = timeout(TIMEOUT, writing).await.expect("the server reads or closes");
    }

    async fn read_frame(&mut self) -> Option<Bytes> {
        let reading = async {
            let mut frame = vec![0; self.io.read_u32().await.ok()? as usize];
            self.io.read_exact(&mut frame).await.expect("a frame is complete");
            Some(frame.into())
        };
        timeout(TIMEOUT, reading).await.expect("the server responds or closes")
    }

    async fn assert_open(&mut self) {
        assert_eq!(self.call(3, &ApiVersionsRequest::default()).await.error_code, ErrorCode::NONE);
    }

    async fn assert_closed(mut self) {
        assert_eq!(self.read_frame().await, None);
    }

    /// Produces one record to the topic `t`, and returns its offset.
    async fn produce(&mut self) -> Result<i64, ErrorCode> {
        let response = self.call(8, &produce_request(-1, b"value")).await;
        let partition = &response.responses[0].partition_responses[0];
        if partition.error_code.is_error() { Err(partition.error_code) } else { Ok(partition.base_offset) }
    }
}

/// Returns a request with one record for the topic `t`.
pub(crate) fn produce_request(acks: i16, value: &[u8]) -> ProduceRequest {
    let mut records = BytesMut::new();
    let mut batch = BatchWriter::new(&mut records, 0);
    batch.push(1, None, Some(value), &[]);
    batch.finish(None);
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(records.freeze()) }];
    let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks, timeout_ms: 100_000, topic_data }
}

pub(crate) async fn until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.expect("the condition comes to hold");
}

//! A service in any of the three protocols, whose instances do what each call's headers ask for.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::time::{Instant, sleep, timeout};
use turmoil::net::{TcpListener, TcpStream};
use weft_proto::v1::{
    Balance, ConfigureServiceRequest, HealthCheck, Policy, ThriftInstance, ThriftProtocol, ThriftTransport,
    health_check,
};
use weft_sim::cluster::CLIENTS;
use weft_sim::workload::WorkloadContext;
use weft_sim::workload::thrift::LISTENER_PORT;
use weft_thrift_wire::{Exception, ExceptionType, MessageHeader, MessageType};

use crate::scenarios::ms;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Protocol {
    Grpc,
    Http,
    Thrift,
}

pub(super) const PROTOCOLS: [Protocol; 3] = [Protocol::Grpc, Protocol::Http, Protocol::Thrift];

/// How an instance responds. A call can choose with the header `x-reply`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Reply {
    #[default]
    Succeed,
    Fail,
    /// 429 or `RESOURCE_EXHAUSTED`. Thrift has no such status, and fails instead.
    Throttle,
    /// Ends the call without a response.
    Break,
    /// Begins a response that never ends.
    Stream,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) id: u64,
    pub(super) reply: Reply,
    pub(super) work_ms: u64,
    pub(super) timeout_ms: Option<u64>,
    /// Further request headers. The instance calls the key in `x-nested` before it responds, and returns `x-pause` as a request to
    /// pause.
    pub(super) headers: Vec<(&'static str, String)>,
}

impl Call {
    pub(super) fn with(mut self, name: &'static str, value: impl ToString) -> Call {
        self.headers.push((name, value.to_string()));
        self
    }
}

/// A call that reached an instance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) call: u64,
    pub(super) instance: u16,
    pub(super) at: Instant,
}

#[derive(Clone)]
pub(super) struct TestService {
    pub(super) protocol: Protocol,
    number: u16,
    servers: Vec<String>,
    runs: Arc<Mutex<Vec<Run>>>,
}

type ResponseBody = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

impl TestService {
    /// `number` must be unique in the cluster.
    pub(super) fn new(shared: &WorkloadContext, protocol: Protocol, number: u16) -> TestService {
        TestService { protocol, number, servers: shared.servers.clone(), runs: Arc::default() }
    }

    pub(super) fn name(&self) -> String {
        match self.protocol {
            Protocol::Grpc => format!("sim.S{}", self.number),
            Protocol::Http => format!("http:s{}", self.number),
            Protocol::Thrift => format!("thrift:S{}", self.number),
        }
    }

    pub(super) fn runs(&self) -> MutexGuard<'_, Vec<Run>> {
        self.runs.lock().expect("no holder panics")
    }

    fn port(&self, instance: u16) -> u16 {
        9_000 + self.number * 10 + instance
    }

    pub(super) fn address(&self, instance: u16) -> String {
        format!("{}:{}", turmoil::lookup(CLIENTS), self.port(instance))
    }

    /// Starts and registers an instance. A `reply` other than `Succeed` overrides that of each call.
    pub(super) async fn add_instance(
        &self,
        shared: &WorkloadContext,
        instance: u16,
        version: &str,
        weight: u32,
        reply: Reply,
    ) -> Result<()> {
        tokio::spawn(self.clone().listen(TcpListener::bind(("0.0.0.0", self.port(instance))).await?, instance, reply));
        let client = shared.connect_with_retry(usize::from(self.number + instance)).await;
        let check = HealthCheck { kind: Some(health_check::Kind::Tcp(true)), ..HealthCheck::default() };
        let builder = client.services().instance(&self.name(), &self.address(instance));
        let mut builder = builder.metadata("version", version).weight(weight).check(check).ttl(Duration::ZERO);
        if self.protocol == Protocol::Thrift {
            let protocol = ThriftProtocol::Binary.into();
            builder = builder.thrift(ThriftInstance {
                protocol,
                transport: ThriftTransport::Http.into(),
                ..ThriftInstance::default()
            });
        }
        for _ in 0..100 {
            if builder.register_once().await.is_ok() {
                return Ok(());
            }
            sleep(ms(100)).await;
        }
        bail!("cannot register an instance of {}", self.name())
    }

    /// Sets the service's settings, and waits until all nodes have them.
    pub(super) async fn configure(&self, shared: &WorkloadContext, balance: Balance, policy: Policy) -> Result<()> {
        let request = ConfigureServiceRequest {
            service: self.name(),
            balance: balance.into(),
            policies: vec![policy],
            set_policies: true,
            // A retry policy requires an idempotent method. The calls here are marked one by one.
            idempotent_methods: vec![format!("{}/OTHER", self.name())],
            set_idempotent_methods: true,
            ..ConfigureServiceRequest::default()
        };
        shared.connect_with_retry(0).await.services().update(request).await?;
        sleep(ms(1_000)).await;
        Ok(())
    }

    pub(super) fn client(&self, node: usize) -> TestClient {
        TestClient { service: self.clone(), node: node % self.servers.len(), idle: None }
    }

    async fn listen(self, listener: TcpListener, instance: u16, reply: Reply) {
        while let Ok((stream, _)) = listener.accept().await {
            let service = self.clone();
            let serve = hyper::service::service_fn(move |request| service.clone().serve(instance, reply, request));
            tokio::spawn(async move {
                let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), serve).await;
            });
        }
    }

    async fn serve(self, instance: u16, reply: Reply, request: Request<Incoming>) -> Result<Response<ResponseBody>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let number = |name: &str| header(name).and_then(|value| value.parse().ok()).context("a header is missing");
        self.runs().push(Run { call: number("x-id")?, instance, at: Instant::now() });

        let replies = [Reply::Succeed, Reply::Fail, Reply::Throttle, Reply::Break, Reply::Stream];
        let mut reply = if reply == Reply::Succeed { replies[number("x-reply")? as usize] } else { reply };
        if reply == Reply::Succeed {
            sleep(ms(number("x-work-ms")?)).await;
        }
        if let Some(key) = header("x-nested")
            && self.client(instance.into()).call(Call::default().with("weft-key", key)).await.is_err()
        {
            reply = Reply::Fail;
        }
        ensure!(reply != Reply::Break, "the call asks for a broken connection");
        self.respond(reply, &body, header("x-pause"))
    }

    fn respond(&self, reply: Reply, request: &Bytes, pause_seconds: Option<&str>) -> Result<Response<ResponseBody>> {
        let (http_status, grpc_status) = match reply {
            Reply::Fail => (503, 14),
            Reply::Throttle => (429, 8),
            _ => (200, 0),
        };
        let mut head = Response::builder();
        if let Some(seconds) = pause_seconds.filter(|_| self.protocol != Protocol::Grpc) {
            head = head.header("retry-after", seconds);
        }
        let mut frames = Vec::new();
        match self.protocol {
            Protocol::Http => {
                head = head.status(http_status);
                frames.push(Frame::data(Bytes::from_static(b"body")));
            }
            Protocol::Grpc => {
                head = head.header("content-type", "application/grpc");
                frames.extend((grpc_status == 0).then(|| Frame::data(Bytes::from_static(&[0; 5]))));
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", grpc_status.into());
                if let Some(seconds) = pause_seconds {
                    trailers.insert("grpc-retry-pushback-ms", format!("{seconds}000").parse()?);
                }
                frames.extend((reply != Reply::Stream).then(|| Frame::trailers(trailers)));
            }
            Protocol::Thrift => {
                let (call, _) = MessageHeader::split(request)?;
                let exception = Exception { kind: ExceptionType::InternalError as i32, message: "failed".into() };
                let message = match reply {
                    Reply::Succeed => MessageHeader { kind: MessageType::Reply, ..call }.join(&[0]),
                    _ => MessageHeader { kind: MessageType::Exception, ..call }.join(&exception.write(call.protocol)),
                };
                frames.push(Frame::data(message.into()));
            }
        }
        let rest = if reply == Reply::Stream { stream::pending().boxed() } else { stream::empty().boxed() };
        Ok(head.body(StreamBody::new(stream::iter(frames).map(Ok).chain(rest).boxed()))?)
    }
}

/// A client of one node.
pub(super) struct TestClient {
    service: TestService,
    node: usize,
    idle: Option<Connection>,
}

enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl TestClient {
    /// Makes a call, and fails unless it succeeds. Dropping the future cancels the call.
    pub(super) async fn call(&mut self, call: Call) -> Result<()> {
        let request = self.request(&call)?;
        let mut connection = match self.idle.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let exchange = async {
            let response = match &mut connection {
                Connection::Http1(sender) => {
                    sender.ready().await?;
                    sender.send_request(request).await?
                }
                Connection::Http2(sender) => sender.send_request(request).await?,
            };
            let (head, body) = response.into_parts();
            anyhow::Ok((head, body.collect().await?))
        };
        let (head, body) = timeout(ms(30_000), exchange).await??;
        self.idle = Some(connection);

        let status = body.trailers().unwrap_or(&head.headers).clone();
        let body = body.to_bytes();
        let succeeded = match self.service.protocol {
            Protocol::Grpc => status.get("grpc-status").is_some_and(|code| code == "0"),
            Protocol::Http => head.status.is_success(),
            Protocol::Thrift => MessageHeader::split(&body)?.0.kind == MessageType::Reply,
        };
        ensure!(succeeded, "{} {:?} {}", head.status, status.get("grpc-message"), body.escape_ascii());
        Ok(())
    }

    async fn connect(&self) -> Result<Connection> {
        let mut address: SocketAddr = self.service.servers[self.node].parse()?;
        if self.service.protocol == Protocol::Thrift {
            address.set_port(LISTENER_PORT);
        }
        let io = TokioIo::new(TcpStream::connect(address).await?);
        if self.service.protocol == Protocol::Grpc {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::spawn(connection);
            return Ok(Connection::Http2(sender));
        }
        let (sender, connection) = http1::handshake(io).await?;
        tokio::spawn(connection);
        Ok(Connection::Http1(sender))
    }

    fn request(&self, call: &Call) -> Result<Request<Full<Bytes>>> {
        let number = self.service.number;
        let (mut request, body, (timeout_header, unit)) = match self.service.protocol {
            Protocol::Grpc => {
                let request =
                    Request::post(format!("http://a/sim.S{number}/Echo")).header("content-type", "application/grpc");
                (request, vec![0; 5], ("grpc-timeout", "m"))
            }
            Protocol::Http => {
                (Request::post(format!("/s{number}")).header("host", "a"), Vec::new(), ("weft-timeout", "ms"))
            }
            Protocol::Thrift => {
                let head = MessageHeader {
                    protocol: weft_thrift_wire::Protocol::Binary,
                    kind: MessageType::Call,
                    name: "echo",
                    seqid: 1,
                };
                (Request::post(format!("/S{number}")).header("host", "a"), head.join(&[0]), ("weft-timeout-ms", ""))
            }
        };
        request =
            request.header("x-id", call.id).header("x-reply", call.reply as u64).header("x-work-ms", call.work_ms);
        if let Some(timeout_ms) = call.timeout_ms {
            request = request.header(timeout_header, format!("{timeout_ms}{unit}"));
        }
        for (name, value) in &call.headers {
            request = request.header(*name, value);
        }
        Ok(request.body(Full::new(body.into()))?)
    }
}

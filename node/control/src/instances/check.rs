//! One health check, made over a new connection as the instance's settings specify.

use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable};
use std::time::Duration;

use bytes::Bytes;
use http::uri::InvalidUri;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use weft_cluster_registry::registry::limits::CHECK_TIMEOUT_MS_DEFAULT;
use weft_cluster_registry::registry::names::{self, HTTP, THRIFT};
use weft_host::Io;
use weft_net::endpoint::{AppProtocol, Dialer, InstanceEndpoint};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::health_check::Kind;

use super::thrift;

/// The HTTP/2 client preface, followed by an empty SETTINGS frame. Source: RFC 9113 §3.4.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The frame type with which an HTTP/2 server responds.
const SETTINGS: u8 = 4;
/// Timeout for the preface exchange.
const PREFACE_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a health check failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CheckError {
    /// The instance accepted the connection or is a ready pod, but did not respond in time.
    Unanswered(String),
    /// The host of an agent did not respond at all, or this node has no route to it.
    Silent(String),
    /// An HTTP server returned a status with which frameworks reject an unknown `Host`.
    HostRejected(String),
    Failed(String),
}

impl From<String> for CheckError {
    fn from(reason: String) -> CheckError {
        CheckError::Failed(reason)
    }
}

impl CheckError {
    pub(super) fn into_reason(self) -> String {
        let (CheckError::Unanswered(reason)
        | CheckError::Silent(reason)
        | CheckError::HostRejected(reason)
        | CheckError::Failed(reason)) = self;
        reason
    }
}

/// Runs the health check that an instance's record configures, with its timeout. An HTTP check sends `host`.
pub(super) async fn check(dialer: &Dialer, record: &InstanceRecord, host: &str) -> Result<(), CheckError> {
    let endpoint = &InstanceEndpoint::of(record);
    let connecting = async {
        let connection = dialer.connect(endpoint).await.map_err(|error| match error.kind() {
            HostUnreachable | NetworkUnreachable if endpoint.is_agent() => CheckError::Silent(error.to_string()),
            _ => CheckError::Failed(error.to_string()),
        })?;
        Ok(async move { Ok(dialer.set_up(connection, endpoint, app_protocol(record)).await?.io) })
    };
    if let Some(Kind::ThriftMethod(_)) = kind(record) {
        let with_format = InstanceRecord { thrift: dialer.thrift_formats().of(record), ..record.clone() };
        return check_connection(connecting, &with_format, host).await;
    }
    check_connection(connecting, record, host).await
}

/// Returns a hint for the user if a healthy instance of a gRPC service does not use HTTP/2, which suggests that the
/// service's name lacks a prefix.
pub(super) async fn protocol_mismatch_hint(dialer: &Dialer, record: &InstanceRecord) -> Option<String> {
    let service = &record.service;
    // A passed gRPC check already proves that the instance uses HTTP/2.
    if !names::is_grpc(service) || matches!(kind(record), Some(Kind::GrpcService(_))) {
        return None;
    }
    let greeting =
        async { responds_to_preface(dialer.open(&InstanceEndpoint::of(record), AppProtocol::Http2).await?.io).await };
    let greets = tokio::time::timeout(PREFACE_TIMEOUT, greeting).await.is_ok_and(|greets| greets == Ok(true));
    (!greets).then(|| {
        format!(
            "it does not respond to HTTP/2, and {service} is a gRPC service because its name has no prefix: use \
             {THRIFT}{service} for a Thrift server, or {HTTP}{service} for an HTTP server"
        )
    })
}

/// Whether the server responds to the HTTP/2 preface with SETTINGS.
async fn responds_to_preface(mut io: Box<dyn Io>) -> Result<bool, String> {
    let mut head = [0; 9];
    let exchange = async {
        io.write_all(HTTP2_PREFACE).await?;
        io.flush().await?;
        io.read_exact(&mut head).await
    };
    exchange.await.map_err(|error| error.to_string())?;
    Ok(head[3] == SETTINGS)
}

fn app_protocol(record: &InstanceRecord) -> AppProtocol {
    match kind(record) {
        Some(Kind::HttpPath(_)) => AppProtocol::Http1,
        Some(Kind::ThriftMethod(_)) => AppProtocol::Other,
        Some(Kind::Tcp(_)) | None if InstanceEndpoint::of(record).is_agent() => AppProtocol::AgentCheck,
        Some(Kind::Tcp(_)) | None if record.thrift.is_some() || record.service.starts_with(names::TCP) => {
            AppProtocol::Other
        }
        Some(Kind::Tcp(_)) | None if record.service.starts_with(HTTP) => AppProtocol::Http1,
        Some(Kind::GrpcService(_) | Kind::Tcp(_)) | None => AppProtocol::Http2,
    }
}

fn kind(record: &InstanceRecord) -> Option<&Kind> {
    record.check.as_ref().and_then(|check| check.kind.as_ref())
}

/// `connecting` resolves when TCP has connected, with the handshakes that remain.
async fn check_connection(
    connecting: impl Future<Output = Result<impl Future<Output = Result<Box<dyn Io>, String>>, CheckError>>,
    record: &InstanceRecord,
    host: &str,
) -> Result<(), CheckError> {
    let timeout_ms = record.check.as_ref().map_or(CHECK_TIMEOUT_MS_DEFAULT, |check| check.timeout_ms);
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    let timed_out = || format!("no response within {timeout_ms} ms");
    let handshakes = match timeout_at(deadline, connecting).await {
        Ok(connected) => connected?,
        // Kubernetes removes a pod that is lost, so the agent of one that it lists is probably just short of CPU time.
        Err(_) if record.pod_port != 0 => return Err(CheckError::Unanswered(timed_out())),
        Err(_) if InstanceEndpoint::of(record).is_agent() => return Err(CheckError::Silent(timed_out())),
        Err(_) => return Err(timed_out().into()),
    };
    let exchanged = async { exchange(handshakes.await?, record, host).await };
    timeout_at(deadline, exchanged).await.map_err(|_| CheckError::Unanswered(timed_out()))?
}

async fn exchange(io: Box<dyn Io>, record: &InstanceRecord, host: &str) -> Result<(), CheckError> {
    match kind(record) {
        Some(Kind::GrpcService(service)) => Ok(grpc(io, record, service).await?),
        Some(Kind::HttpPath(path)) => http(io, host, path).await,
        Some(Kind::ThriftMethod(method)) => Ok(thrift::check(io, record, method).await?),
        Some(Kind::Tcp(_)) | None => Ok(()),
    }
}

/// Calls `grpc.health.v1.Health/Check`.
async fn grpc(io: Box<dyn Io>, record: &InstanceRecord, service: &str) -> Result<(), String> {
    let uri = |scheme: &str| format!("{scheme}://{}", record.address);
    let mut endpoint = Channel::from_shared(uri("http")).map_err(|error| error.to_string())?;
    if record.tls && !InstanceEndpoint::of(record).is_agent() {
        // The connection already has TLS. This only sets the scheme of the requests.
        endpoint = endpoint.origin(uri("https").parse().map_err(|error: InvalidUri| error.to_string())?);
    }
    let mut io = Some(TokioIo::new(io));
    let once = tower::service_fn(move |_| {
        let io = io.take().ok_or_else(|| std::io::Error::other("the connection was lost"));
        std::future::ready(io)
    });
    let channel = endpoint.connect_with_connector(once).await.map_err(|error| format!("HTTP/2: {error}"))?;
    let request = HealthCheckRequest { service: service.to_owned() };
    let response = HealthClient::new(channel).check(request).await;
    let response = response
        .map_err(|refusal| format!("grpc.health.v1.Health failed with {:?}: {}", refusal.code(), refusal.message()))?;
    match response.into_inner().status() {
        ServingStatus::Serving => Ok(()),
        other => Err(format!("grpc.health.v1.Health returned {}", other.as_str_name())),
    }
}

/// Sends a GET for `path` over HTTP/1.1.
async fn http(io: Box<dyn Io>, host: &str, path: &str) -> Result<(), CheckError> {
    let request = http::Request::get(path)
        .header(http::header::HOST, host)
        .header(http::header::USER_AGENT, "weft-health")
        .header(http::header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| error.to_string())?;
    let status = weft_net::one_request::send(io, request, |response| std::future::ready(response.status()));
    let status = status.await.map_err(|error| format!("HTTP/1.1: {error}"))?;
    let reason = || format!("GET {path} returned {status}");
    match status.as_u16() {
        200..=399 => Ok(()),
        // The statuses of Django, of Rails, and of RFC 9110 §15.5.20.
        400 | 403 | 421 => Err(CheckError::HostRejected(reason())),
        _ => Err(CheckError::Failed(reason())),
    }
}

#[cfg(test)]
mod tests;

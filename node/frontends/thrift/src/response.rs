//! Encodes responses for clients, and writes them.

use std::net::SocketAddr;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_api::reason;
use weft_cluster_registry::registry::names::shown;
use weft_mesh::ThriftResponse;
use weft_proto::v1::Error;
use weft_thrift_wire::{Envelope, Exception, ExceptionType, MessageHeader, MessageType};

use crate::connection::LAST_CALL_WAIT;
use crate::metrics::CloseReason;
use crate::{ListenerState, errors};

/// The call with which Finagle opens each connection. After a reply, it would prefix every message with a struct of its own.
const FINAGLE_UPGRADE: &str = "__can__finagle__trace__v3__";

/// The header of a response, and its encoded struct.
pub(super) type ResponseParts = (ThriftResponse, Vec<u8>);

/// Encodes the response to `call` in its protocol and transport. Returns nothing for a oneway call, except over HTTP.
pub(super) fn encode(
    call: &MessageHeader<'_>,
    envelope: Envelope,
    answer: ThriftResponse,
    result: &[u8],
    keep_alive: bool,
) -> Vec<u8> {
    let mut envelope = envelope.into_response(answer.info);
    if let Envelope::Http(http) = &mut envelope {
        http.keep_alive &= keep_alive;
    }
    if call.kind != MessageType::Oneway {
        envelope.wrap(MessageHeader { kind: answer.kind, name: method_of(call), ..*call }.join(result))
    } else if matches!(envelope, Envelope::Http(_)) {
        envelope.wrap(Vec::new())
    } else {
        Vec::new()
    }
}

/// Returns a message's method, without the service prefix of a multiplexed call.
pub(super) fn method_of<'a>(head: &MessageHeader<'a>) -> &'a str {
    head.name.rsplit(':').next().unwrap_or_default()
}

/// Returns whether a request asks to close its connection after the response.
pub(super) fn is_last_request(envelope: &Envelope) -> bool {
    matches!(envelope, Envelope::Http(http) if !http.keep_alive)
}

/// Declines Finagle's protocol upgrade as a plain Thrift server would. Returns `None` for any other call.
pub(super) fn decline_upgrade(call: &MessageHeader<'_>) -> Option<ResponseParts> {
    if call.name != FINAGLE_UPGRADE {
        return None;
    }
    let exception = Exception { kind: ExceptionType::UnknownMethod as i32, message: "use plain Thrift".into() };
    Some((ThriftResponse { kind: MessageType::Exception, info: Vec::new() }, exception.write(call.protocol)))
}

impl ListenerState {
    /// Logs and counts one of Weft's own errors, and encodes it as a Thrift exception.
    pub(super) fn report_failure(
        &self,
        remote: SocketAddr,
        service: &str,
        call: &MessageHeader<'_>,
        failure: Error,
    ) -> ResponseParts {
        self.calls.metrics().failed(failure.code());
        let method = call.name;
        let is_oneway = call.kind == MessageType::Oneway;
        let service = shown(service);
        let code = reason(failure.code());
        tracing::info!(%remote, %service, method, is_oneway, code, reason = failure.message, "a Thrift call failed");
        if is_oneway {
            self.metrics.oneway_failures.inc();
        }
        let exception = errors::exception(&self.node, &failure).write(call.protocol);
        (ThriftResponse { kind: MessageType::Exception, info: Vec::new() }, exception)
    }

    /// Writes `bytes` to a client. A disconnect is left for the next read to detect.
    ///
    /// # Errors
    /// Fails if the client reads nothing for `thrift.write_timeout`, or for `LAST_CALL_WAIT` once the node is stopping.
    pub(super) async fn write(
        &self,
        client: &mut (impl AsyncWrite + Unpin),
        mut bytes: &[u8],
        stop: &CancellationToken,
    ) -> Result<(), CloseReason> {
        while !bytes.is_empty() {
            match self.unless_stalled(client.write(bytes), stop).await? {
                Ok(written) if written > 0 => bytes = &bytes[written..],
                _ => return Ok(()),
            }
        }
        self.unless_stalled(client.flush(), stop).await.map(drop)
    }

    async fn unless_stalled<T>(
        &self,
        writing: impl Future<Output = T>,
        stop: &CancellationToken,
    ) -> Result<T, CloseReason> {
        let stalled = async {
            let began = Instant::now();
            tokio::select! {
                biased;
                () = sleep_until(began + self.config.write_timeout) => {}
                () = stop.cancelled() => sleep_until(began + LAST_CALL_WAIT).await,
            }
        };
        tokio::select! {
            biased;
            written = writing => Ok(written),
            () = stalled => Err(CloseReason::Stalled),
        }
    }
}

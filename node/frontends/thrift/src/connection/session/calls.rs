//! The direction of a session from the client to the server.

use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;
use weft_api::error;
use weft_cluster_registry::policy::ResponseStatus;
use weft_host::Io;
use weft_mesh::{CallError, ThriftResponse};
use weft_proto::v1::ErrorCode;
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{self as wire, Envelope, Message, MessageDecoder, MessageHeader, MessageType, Transport};

use super::table::{Eviction, RunningCall};
use super::{Relay, append};
use crate::connection::{HTTP_CONTINUE, READ_BYTES, ThriftConnection};
use crate::errors;
use crate::metrics::CloseReason;
use crate::response::{self, ResponseParts};
use crate::route::RoutedCall;

/// The reason why no more calls are read.
pub(super) enum InputEnd {
    /// The client has closed its side, or has announced its last request.
    Closed,
    /// The other direction has ended. Unread input stays in the connection's buffer.
    Paused,
    /// The next message is invalid or too large.
    Undecodable(wire::Error),
    /// A write to the server failed.
    ServerLost,
    /// The client must be disconnected at once.
    Failed(CloseReason),
}

/// Collects the calls that arrived together, so that they leave in one write.
struct ServerWriter<'a> {
    io: WriteHalf<&'a mut Box<dyn Io>>,
    unsent: Vec<u8>,
}

impl ServerWriter<'_> {
    async fn flush(&mut self) -> Result<(), InputEnd> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        let unsent = std::mem::take(&mut self.unsent);
        self.io.write_all(&unsent).await.map_err(|_| InputEnd::ServerLost)?;
        self.io.flush().await.map_err(|_| InputEnd::ServerLost)
    }
}

/// A call's message, split up.
struct Request<'a> {
    head: MessageHeader<'a>,
    envelope: Envelope,
    arguments: Bytes,
}

impl ThriftConnection<'_> {
    /// Sends `first` and the following calls to the server.
    pub(super) async fn relay_calls(
        &mut self,
        relay: &Relay<'_>,
        mut client: ReadHalf<&mut Box<dyn Io>>,
        server: WriteHalf<&mut Box<dyn Io>>,
        first: Message,
        transport: Transport,
    ) -> InputEnd {
        let mut server = ServerWriter { io: server, unsent: Vec::new() };
        let mut messages = MessageDecoder::new(transport, self.frontend.limits());
        let mut finished = pin!(relay.finished.cancelled());
        let mut next = Ok(first);
        let end = loop {
            let step = match next {
                Ok(message) => self.relay_call(relay, &mut server, message, transport).await,
                Err(wire::Error::Incomplete) if messages.take_expects_continue() => {
                    relay.respond_locally(HTTP_CONTINUE.to_vec());
                    Ok(())
                }
                Err(wire::Error::Incomplete) => match server.flush().await {
                    Ok(()) => tokio::select! {
                        biased;
                        () = &mut finished => Err(InputEnd::Paused),
                        read = self.read_calls(relay, &mut client, &mut server) => read,
                    },
                    lost => lost,
                },
                Err(error) => Err(InputEnd::Undecodable(error)),
            };
            if let Err(end) = step {
                break end;
            }
            next = messages.next(&mut self.buffer);
        };
        server.flush().await.err().unwrap_or(end)
    }

    /// Reads more bytes, and passes a half-close on. An idle session has no timeout, because its state would be lost.
    async fn read_calls(
        &mut self,
        relay: &Relay<'_>,
        client: &mut ReadHalf<&mut Box<dyn Io>>,
        server: &mut ServerWriter<'_>,
    ) -> Result<(), InputEnd> {
        let bytes = self.bytes() + relay.table.lock().bytes() as u64;
        if bytes != self.grant.bytes() && !self.grant.resize(bytes) {
            return Err(InputEnd::Failed(CloseReason::Memory));
        }
        let has_partial_message = !self.buffer.is_empty();
        self.buffer.reserve(READ_BYTES);
        let reading = client.read_buf(&mut self.buffer);
        let read = if has_partial_message {
            timeout(self.frontend.config.read_timeout, reading)
                .await
                .map_err(|_| InputEnd::Failed(CloseReason::Slow))?
        } else {
            reading.await
        };
        if read.is_ok_and(|bytes| bytes > 0) {
            return Ok(());
        }
        // Otherwise the session ends now, and `OpenSession::close` decides how.
        if relay.table.lock().owes_response() {
            // If this fails the server has closed the connection, which the other direction reports.
            let _ = server.io.shutdown().await;
        }
        Err(InputEnd::Closed)
    }

    async fn relay_call(
        &mut self,
        relay: &Relay<'_>,
        server: &mut ServerWriter<'_>,
        message: Message,
        transport: Transport,
    ) -> Result<(), InputEnd> {
        let Message { payload, envelope } = message;
        let (mut head, arguments) = MessageHeader::split(&payload).map_err(|error| {
            self.fault = Some(error.to_string());
            InputEnd::Failed(CloseReason::Protocol)
        })?;
        relay.make_room(server).await?;
        let is_last = response::is_last_request(&envelope);

        if let Some(declined) = response::decline_upgrade(&head) {
            relay.respond_to(&head, envelope, declined);
        } else {
            self.frontend.metrics.called(head.protocol, transport);
            match self.route(&mut head, &envelope) {
                Ok(routed) => self.admit(relay, server, routed, Request { head, envelope, arguments }).await?,
                Err(rejection) => relay.reject(&head, envelope, "", rejection.into()),
            }
        }
        if is_last { Err(InputEnd::Closed) } else { Ok(()) }
    }

    /// Checks a call, and queues either its message for the server or its rejection for the client.
    async fn admit(
        &mut self,
        relay: &Relay<'_>,
        server: &mut ServerWriter<'_>,
        mut routed: RoutedCall,
        request: Request<'_>,
    ) -> Result<(), InputEnd> {
        let Request { head, envelope, arguments } = request;
        let admitted = {
            let mut admission = pin!(async {
                let caller = self.authenticate(&routed).await?;
                if routed.is_builtin() {
                    return Err(relay.session.foreign_service_error(routed.service()).into());
                }
                let call = self.checked_spec(caller, &routed, &arguments)?;
                let (admitted, message) = relay.session.begin(&call, &routed.request, &arguments, head.seqid).await?;
                Ok::<_, CallError>((call.caller, call.deadline, admitted, message))
            });
            match admission.as_mut().now_or_never() {
                Some(admitted) => admitted,
                // The call may be waiting for the slot of one that has not been written yet.
                None => {
                    server.flush().await?;
                    admission.await
                }
            }
        };
        let (caller, deadline, admitted, message) = match admitted {
            Ok(admitted) => admitted,
            Err(failure) => {
                relay.reject(&head, envelope, routed.service(), failure);
                return Ok(());
            }
        };

        let text_bytes = routed.discard_headers();
        let envelope = envelope.into_response(Vec::new());
        let _open = GaugeGuard::new(relay.frontend.metrics.open.clone());
        let call = RunningCall { routed, caller, seqid: head.seqid, envelope, deadline, admitted, _open };
        if head.kind == MessageType::Oneway {
            relay.has_sent_oneway_call.store(true, Ordering::Relaxed);
            append(&mut server.unsent, message);
            let nothing = (ThriftResponse { kind: MessageType::Oneway, info: Vec::new() }, Vec::new());
            relay.respond_to(&head, call.envelope.clone(), nothing);
            relay.finish(call, Ok(ResponseStatus::ThriftReply));
        } else if relay.table.lock().accepts_calls {
            append(&mut server.unsent, message);
            if relay.table.lock().push_running(call, text_bytes) {
                relay.table_changed.notify_one();
            }
        } else {
            let stopping = error(ErrorCode::NotReady, "this node is shutting down: connect to another node");
            relay.reject(&head, call.envelope.clone(), call.routed.service(), stopping.clone().into());
            relay.finish(call, Err(stopping.into()));
        }
        Ok(())
    }
}

impl Relay<'_> {
    /// Waits until the table can take another entry.
    async fn make_room(&self, server: &mut ServerWriter<'_>) -> Result<(), InputEnd> {
        loop {
            let eviction = self.table.lock().evict();
            match eviction {
                Eviction::NotNeeded => return Ok(()),
                Eviction::Removed(call) => call.into_iter().for_each(|call| self.cancel(*call)),
                Eviction::Blocked if self.finished.is_cancelled() => return Err(InputEnd::Paused),
                Eviction::Blocked => {
                    server.flush().await?;
                    self.table_changed.notify_one();
                    self.table_shrunk.notified().await;
                }
            }
        }
    }

    fn reject(&self, call: &MessageHeader<'_>, envelope: Envelope, service: &str, failure: CallError) {
        let exception = self.frontend.report_failure(self.remote, service, call, errors::of_call(failure));
        self.respond_to(call, envelope, exception);
    }

    fn respond_to(&self, call: &MessageHeader<'_>, envelope: Envelope, (answer, result): ResponseParts) {
        let response = response::encode(call, envelope, answer, &result, !self.stop.is_cancelled());
        if !response.is_empty() {
            self.respond_locally(response);
        }
    }

    fn respond_locally(&self, response: Vec<u8>) {
        self.table.lock().push_local(response);
        self.table_changed.notify_one();
    }
}

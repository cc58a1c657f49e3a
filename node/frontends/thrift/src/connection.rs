//! Serves one client connection, one call at a time.

mod closing;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::Either;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_api::{error, reason};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_routing::route;
use weft_durable::IDEMPOTENCY_KEY;
use weft_host::{Connection, ConnectionPermit, Io, hang_up};
use weft_mesh::{CallError, CallSpec, Head, ThriftClientInfo, ThriftResponse};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode, ThriftTransport};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{
    self as wire, Envelope, Message, MessageDecoder, MessageHeader, MessageType, Opening, Protocol, Transport,
};

use super::api;
use super::client::{AHEAD_BYTES_MAX, Arguments, ResponseCollector};
use super::errors;
use super::metrics::CloseReason;
use super::route::RoutedCall;
use super::{ListenerState, ThriftTunnel};

/// A connection's fixed memory cost: its task and its read-ahead buffer.
const CONNECTION_BYTES: u64 = (16 << 10) + AHEAD_BYTES_MAX as u64;
/// The buffer capacity to reserve before each read.
const READ_BYTES: usize = 8 << 10;
/// A stopping node closes a connection after its next response, or once it has been idle this long. Closing a busy connection between
/// two calls would fail a call that is on its way.
const LAST_CALL_WAIT: Duration = Duration::from_secs(2);

/// Serves a connection until either side closes it.
pub(super) async fn serve(
    frontend: &Arc<ListenerState>,
    connection: Connection,
    permit: &ConnectionPermit,
    service: &str,
    tunnel: Option<&ThriftTunnel>,
    stop: CancellationToken,
) {
    let Connection { mut io, remote } = connection;
    let report = |close_reason: CloseReason, fault: Option<&str>| {
        frontend.metrics.ended(close_reason);
        let reason = fault.unwrap_or(close_reason.reason());
        tracing::info!(%remote, service, reason, "closing a Thrift client's connection");
    };
    let Some(grant) = frontend.budget.take(CONNECTION_BYTES) else {
        report(CloseReason::Memory, None);
        return hang_up(&mut io).await;
    };

    let mut state = ThriftConnection {
        frontend,
        io,
        is_encrypted: tunnel.is_some(),
        certified: None,
        remote,
        connected: frontend.access.connected(),
        transport: None,
        id: None,
        service,
        tunnel,
        buffer: BytesMut::new(),
        grant,
        api_session: None,
        stop: stop.clone(),
        fault: None,
        is_closing: false,
    };
    let outcome = state.run(permit, &stop).await;
    if let Err(close_reason) = outcome {
        report(close_reason, state.fault.as_deref());
    }

    match outcome {
        // Free the connection slot at once. No response was sent, so there is nothing for the client to read.
        Err(CloseReason::Handshake) => return,
        Err(CloseReason::Idle) => state.linger().await,
        Ok(()) if stop.is_cancelled() => state.linger().await,
        _ => {}
    }
    // Close gracefully, so that the client can still read the last response. That needs no memory reservation.
    let mut io = state.take_io();
    drop(state);
    hang_up(&mut io).await;
}

/// The state of one client connection.
pub(super) struct ThriftConnection<'a> {
    pub(super) frontend: &'a ListenerState,
    pub(super) io: Box<dyn Io>,
    /// Whether the TLS handshake has completed, or is left to a tunnel.
    is_encrypted: bool,
    /// The name in the client's certificate, if it presented one.
    certified: Option<Arc<str>>,
    pub(super) remote: SocketAddr,
    connected: connections::Connection,
    /// `None` until it has been detected.
    transport: Option<Transport>,
    /// Identifies the connection to home nodes. Assigned with its first call.
    id: Option<u64>,
    /// The port's default service, for calls that do not name one.
    pub(super) service: &'a str,
    tunnel: Option<&'a ThriftTunnel>,
    /// Received bytes that have not yet been parsed as a message.
    pub(super) buffer: BytesMut,
    /// The connection's memory reservation.
    pub(super) grant: MemoryGrant,
    /// The session with Weft's own API, once the client has called it.
    pub(super) api_session: Option<api::ApiSession>,
    /// Cancelled when the node shuts down.
    pub(super) stop: CancellationToken,
    /// The client's error that closes the connection, for the log.
    pub(super) fault: Option<String>,
    /// Whether the connection closes after the current response.
    pub(super) is_closing: bool,
}

/// The next step of a connection's loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Read the next message.
    Continue,
    /// Close the connection gracefully.
    Close,
}

impl ThriftConnection<'_> {
    async fn run(&mut self, permit: &ConnectionPermit, stop: &CancellationToken) -> Result<(), CloseReason> {
        let _delays_shutdown = self.frontend.open.subscribe();
        let Some(transport) = self.detect(permit, stop).await? else { return Ok(()) };
        self.transport = Some(transport);
        let mut messages = MessageDecoder::new(transport, self.frontend.limits());
        loop {
            let step = match messages.next(&mut self.buffer) {
                Ok(message) if stop.is_cancelled() && self.has_only_oneway_calls(&message, transport) => {
                    self.close_and_deliver(message, messages, transport).await;
                    return Ok(());
                }
                Ok(message) => self.handle(message, transport).await?,
                Err(wire::Error::Incomplete) if messages.take_expects_continue() => {
                    self.write(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
                    NextStep::Continue
                }
                Err(wire::Error::Incomplete) => self.read(stop).await?,
                Err(reason) => errors::reject_message(self, transport, reason).await?,
            };
            if step == NextStep::Close {
                return Ok(());
            }
        }
    }

    /// Detects the client's transport, after the TLS handshake if there is one. Returns `None` if the connection closes
    /// first.
    async fn detect(
        &mut self,
        permit: &ConnectionPermit,
        stop: &CancellationToken,
    ) -> Result<Option<Transport>, CloseReason> {
        let opening = if self.lacks_required_tls() {
            let handshake = permit.handshake(self.frontend.config.handshake_timeout, self.read_opening(stop)).await;
            handshake.unwrap_or(Err(CloseReason::Handshake))?
        } else {
            // Clients open connections in advance and stay silent until their first call, so no handshake timeout
            // applies.
            permit.complete_handshake();
            self.read_opening(stop).await?
        };
        // After a TLS handshake, detect again on the decrypted bytes.
        let opening = if opening == Some(Opening::Tls) { self.read_opening(stop).await? } else { opening };
        match opening {
            Some(Opening::Thrift(transport)) => Ok(Some(transport)),
            Some(Opening::Tls) => Err(CloseReason::Tls),
            None => Ok(None),
        }
    }

    /// Reads until the first bytes identify the protocol, and completes the handshake if it is TLS. Returns `None` if
    /// the connection closes first.
    async fn read_opening(&mut self, stop: &CancellationToken) -> Result<Option<Opening>, CloseReason> {
        loop {
            match wire::detect(&self.buffer) {
                Ok(Opening::Tls) => return self.encrypt().await.map(|()| Some(Opening::Tls)),
                Ok(opening) => return Ok(Some(opening)),
                Err(wire::Error::Incomplete) => {
                    if self.read(stop).await? == NextStep::Close {
                        return Ok(None);
                    }
                }
                Err(reason) => {
                    self.fault = Some(reason.to_string());
                    return Err(CloseReason::Protocol);
                }
            }
        }
    }

    /// Completes the TLS handshake that the client has started, and switches the connection to the encrypted stream.
    async fn encrypt(&mut self) -> Result<(), CloseReason> {
        let frontend = self.frontend;
        let tls = frontend.tls.as_ref().filter(|_| !self.is_encrypted).ok_or(CloseReason::Tls)?;
        let io = std::mem::replace(&mut self.io, Box::new(tokio::io::empty()));
        match timeout(frontend.config.handshake_timeout, tls.accept(self.buffer.split().freeze(), io)).await {
            Ok(Ok((io, certified))) => {
                (self.io, self.is_encrypted, self.certified) = (io, true, certified);
                Ok(())
            }
            Ok(Err(error)) => {
                self.fault = Some(format!("its TLS handshake failed: {error}"));
                Err(CloseReason::Tls)
            }
            Err(_) => Err(CloseReason::Handshake),
        }
    }

    /// Whether the port requires TLS and the connection is not encrypted.
    fn lacks_required_tls(&self) -> bool {
        !self.is_encrypted && self.frontend.tls.as_ref().is_some_and(|tls| !tls.allows_plaintext())
    }

    /// Returns the connection's memory use between calls.
    fn bytes(&self) -> u64 {
        let waiting = self.buffer.len() + self.api_session.as_ref().map_or(0, api::ApiSession::bytes);
        CONNECTION_BYTES + waiting as u64
    }

    /// Returns the error for calls on a connection that lacks the required TLS.
    fn tls_error(&self) -> Option<Error> {
        let message = "this port requires TLS (thrift.tls)";
        self.lacks_required_tls().then(|| error(ErrorCode::FailedPrecondition, message))
    }

    /// Reads more bytes into the buffer. Returns `Close` if the client has disconnected, or if the node is shutting
    /// down and the connection is idle.
    pub(super) async fn read(&mut self, stop: &CancellationToken) -> Result<NextStep, CloseReason> {
        if !self.grant.resize(self.bytes()) {
            return Err(CloseReason::Memory);
        }
        let config = &self.frontend.config;
        let begun = !self.buffer.is_empty();
        let (limit, reason) =
            if begun { (config.read_timeout, CloseReason::Slow) } else { (config.idle_timeout, CloseReason::Idle) };
        self.buffer.reserve(READ_BYTES);
        let began = Instant::now();
        let stopped = async {
            stop.cancelled().await;
            sleep_until(began + LAST_CALL_WAIT).await;
        };
        let read = tokio::select! {
            biased;
            read = timeout(limit, self.io.read_buf(&mut self.buffer)) => read,
            () = stopped, if !begun => return Ok(NextStep::Close),
            never = drive_session(&mut self.api_session) => match never {},
        };
        match read {
            Ok(Ok(bytes)) if bytes > 0 => Ok(NextStep::Continue),
            Ok(_) => Ok(NextStep::Close),
            Err(_) => Err(reason),
        }
    }

    /// Serves one message and sends its response.
    async fn handle(&mut self, message: Message, transport: Transport) -> Result<NextStep, CloseReason> {
        let Message { payload, envelope } = message;
        let (mut head, arguments) = match MessageHeader::split(&payload) {
            Ok(split) => split,
            Err(wire::Error::Fbthrift) => return errors::reject_fbthrift(self, envelope, &payload).await,
            Err(reason) => return errors::reject_message(self, transport, reason).await,
        };
        let frontend = self.frontend;
        frontend.metrics.called(head.protocol, transport);
        let _open = GaugeGuard::new(&frontend.metrics.open);
        let mut routed = match self.tls_error() {
            Some(rejection) => Err(rejection),
            None => RoutedCall::read(
                &head,
                &envelope,
                self.service,
                self.tunnel,
                Instant::now(),
                frontend.config.call_timeout,
            ),
        };
        if let Ok(routed) = &mut routed {
            // Go clients send oneway calls with message type CALL.
            if frontend.calls.is_oneway(routed.namespace(), routed.service(), routed.method()) {
                routed.request.is_oneway = true;
                head.kind = MessageType::Oneway;
            }
            routed.request.client = self.client_info(&envelope);
        }
        if let Some(refresh) =
            routed.as_ref().ok().and_then(|routed| frontend.access.pending_refresh(routed.token.as_deref()))
        {
            refresh.await;
        }
        let outcome = match &routed {
            Ok(routed) => match (self.caller(routed), frontend.api.as_ref().filter(|_| routed.is_builtin())) {
                (Ok(caller), Some(api)) => self.call_builtin(api, caller, routed, &head, &arguments).await,
                (Ok(caller), None) => self.proxy(caller, routed, arguments).await,
                (Err(rejection), _) => Err(rejection.into()),
            },
            Err(rejection) => Err(rejection.clone().into()),
        };
        let service = routed.as_ref().map_or("", RoutedCall::service);
        let (answer, result) = match outcome {
            Ok(response) => response,
            Err(CallError::Gone) => {
                frontend.calls.metrics().cancelled.inc();
                return Ok(NextStep::Close);
            }
            Err(CallError::Reset(_)) => {
                self.report_failure(service, &head, error(ErrorCode::Internal, "Thrift has no resets"))
            }
            Err(CallError::Failed(failed)) => self.report_failure(service, &head, failed.error),
        };
        self.respond(&head, envelope, answer, &result).await
    }

    fn client_info(&mut self, envelope: &Envelope) -> Option<ThriftClientInfo> {
        let transport = match envelope {
            Envelope::Unframed => ThriftTransport::Unframed,
            Envelope::Framed => ThriftTransport::Framed,
            Envelope::Header(_) => ThriftTransport::Header,
            Envelope::Http(_) if envelope.header().is_some() => ThriftTransport::HeaderHttp,
            Envelope::Http(_) => ThriftTransport::Http,
        };
        let calls = &self.frontend.calls;
        let id = *self.id.get_or_insert_with(|| calls.new_connection_id());
        calls.accepts_client_info().then(|| ThriftClientInfo::new(id, transport))
    }

    /// Returns the hash of the call's key. For an owned service, the key argument overrides `weft-key`, because the server uses it.
    fn key(&self, call: &CallSpec<'_>, protocol: Protocol, arguments: &Bytes) -> Result<Option<u64>, Error> {
        let source = self.frontend.calls.key_fields(call).filter(|(_, is_strict)| *is_strict || call.key.is_none());
        let Some((fields, is_strict)) = source else { return Ok(call.key) };
        let limits = self.frontend.limits();
        // Malformed arguments are left for the instance to reject.
        if is_strict && wire::is_field_repeated(protocol, arguments, &fields, limits).unwrap_or(false) {
            return Err(route::ambiguous_key("its argument is repeated", "send each field once"));
        }
        let key = wire::field(protocol, arguments, &fields, limits).ok().flatten();
        Ok(key.map(|key| route::key_hash(&key)).or(call.key))
    }

    /// Authenticates a call's caller.
    fn caller(&self, routed: &RoutedCall) -> Result<Caller, Error> {
        let access = &self.frontend.access;
        let caller = match self.tunnel {
            Some(tunnel) => tunnel.agent.caller.clone(),
            None => access.caller(routed.token.as_deref(), self.certified.as_ref(), self.remote)?,
        };
        if routed.is_builtin() {
            access.check_method(&caller, routed.method())?;
        }
        Ok(Caller { via: self.connected.via(), trace: routed.trace(), ..caller.over(self.is_encrypted) })
    }

    /// Proxies a call to a user's service.
    async fn proxy(
        &mut self,
        caller: Caller,
        routed: &RoutedCall,
        arguments: Bytes,
    ) -> Result<(ThriftResponse, Vec<u8>), CallError> {
        let mut call = routed.spec(caller);
        if self.frontend.calls.is_limited_to_methods(&call)
            && !wire::is_single_struct(routed.request.protocol, &arguments, self.frontend.limits())
        {
            let message = "the call's arguments are not exactly one struct: send one call per frame";
            return Err(error(ErrorCode::InvalidArgument, message).into());
        }
        let target = weft_cluster_registry::policy::CallTarget { service: call.service, method: call.method, path: "" };
        let default = || self.frontend.calls.default_deadline(call.namespace, &target);
        call.deadline = routed.client_deadline().or_else(default).or(call.deadline);
        call.key = self.key(&call, routed.request.protocol, &arguments)?;
        let io = (!call.once).then_some(&mut self.io);
        let bytes_max = self.frontend.limits().message_bytes_max;
        let mut client = ResponseCollector::new(io, &mut self.buffer, &mut self.grant, bytes_max);
        let calls = &self.frontend.calls;
        let arguments = Arguments(Some(arguments));
        let durable = self.frontend.api.as_ref().and_then(|api| api.durable.as_ref());
        let proxied = match durable.filter(|_| routed.request.header(IDEMPOTENCY_KEY).is_some()) {
            Some(durable) => {
                Either::Left(Box::pin(durable.proxy(calls, &call, &routed.request, arguments, &mut client)))
            }
            None => Either::Right(calls.proxy(&call, &routed.request, arguments, &mut client)),
        };
        let deadline = call.deadline.unwrap_or_else(Instant::now);
        let proxied = timeout_at(deadline, pin!(proxied)).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()));
        client.finish(proxied).map_err(|mut failure| {
            if let CallError::Failed(failed) = &mut failure
                && failed.error.code() == ErrorCode::Deadline
                && !failed.not_sent
                && !call.once
            {
                failed.error.message = format!("{}; {}", failed.error.message, routed.request.oneway_hint());
            }
            failure
        })
    }

    /// Logs and counts one of Weft's own errors, and encodes it as a Thrift exception.
    pub(super) fn report_failure(
        &self,
        service: &str,
        head: &MessageHeader<'_>,
        failure: Error,
    ) -> (ThriftResponse, Vec<u8>) {
        let frontend = self.frontend;
        frontend.calls.metrics().failed(failure.code());
        let remote = self.remote;
        let method = head.name;
        let is_oneway = head.kind == MessageType::Oneway;
        let service = shown(service);
        let code = reason(failure.code());
        tracing::info!(%remote, %service, method, is_oneway, code, reason = failure.message, "a Thrift call failed");
        if is_oneway {
            frontend.metrics.oneway_failures.inc();
        }
        let info = Vec::new();
        let exception = errors::exception(&frontend.node, &failure).write(head.protocol);
        (ThriftResponse { kind: MessageType::Exception, info }, exception)
    }

    /// Sends a response in the protocol and transport of the request.
    pub(super) async fn respond(
        &mut self,
        head: &MessageHeader<'_>,
        envelope: Envelope,
        answer: ThriftResponse,
        result: &[u8],
    ) -> Result<NextStep, CloseReason> {
        // The response to a multiplexed call names only the method, without the service prefix.
        let name = head.name.rsplit(':').next().unwrap_or_default();
        let mut payload = Vec::new();
        if head.kind != MessageType::Oneway {
            payload = MessageHeader { kind: answer.kind, name, ..*head }.join(result);
        }
        // During shutdown, calls that have begun to arrive are still served.
        let mut keep_alive = !self.is_closing && (!self.stop.is_cancelled() || !self.buffer.is_empty());
        let mut envelope = envelope.into_response(answer.info);
        if let Envelope::Http(http) = &mut envelope {
            keep_alive &= http.keep_alive;
            http.keep_alive = keep_alive;
        }
        // Over HTTP, even a oneway call gets a response, with an empty body.
        if !payload.is_empty() || matches!(envelope, Envelope::Http(_)) {
            self.write(&envelope.wrap(payload)).await?;
        }
        // Release the call's memory. Shrinking cannot fail.
        self.grant.resize(self.bytes());
        Ok(if keep_alive { NextStep::Continue } else { NextStep::Close })
    }

    /// Writes `bytes`. Fails if the client reads nothing for `thrift.write_timeout`.
    pub(super) async fn write(&mut self, mut bytes: &[u8]) -> Result<(), CloseReason> {
        let within = self.frontend.config.write_timeout;
        while !bytes.is_empty() {
            match timeout(within, self.io.write(bytes)).await {
                Ok(Ok(written)) if written > 0 => bytes = &bytes[written..],
                // The client has disconnected, which the next read detects.
                Ok(_) => return Ok(()),
                Err(_) => return Err(CloseReason::Stalled),
            }
        }
        let flushed = timeout(within, self.io.flush()).await;
        flushed.map(drop).map_err(|_| CloseReason::Stalled)
    }
}

/// Drives the API session's consumers, if there is a session.
async fn drive_session(session: &mut Option<api::ApiSession>) -> Infallible {
    match session {
        Some(session) => session.drive().await,
        None => std::future::pending().await,
    }
}

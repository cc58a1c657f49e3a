//! Serves one client connection: one call at a time, or as a session.

mod closing;
mod opening;
mod session;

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
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections;
use weft_cluster_routing::route;
use weft_durable::IDEMPOTENCY_KEY;
use weft_host::{Connection, ConnectionPermit, Io, hang_up};
use weft_mesh::{CallError, CallSpec, Head, ThriftClientInfo, ThriftResponse};
use weft_net::budget::MemoryGrant;
use weft_net::endpoint::thrift::ZlibStream;
use weft_proto::v1::{Error, ErrorCode, ThriftTransport};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{
    self as wire, Envelope, Message, MessageDecoder, MessageHeader, MessageType, Protocol, Transport, ZlibLayer,
};

use self::session::OpenSession;
use super::api;
use super::client::{AHEAD_BYTES_MAX, Arguments, ResponseCollector};
use super::errors;
use super::metrics::CloseReason;
use super::response::{self, ResponseParts};
use super::route::RoutedCall;
use super::{ListenerState, ThriftTunnel};

/// A connection's fixed memory cost: its task and its read-ahead buffer.
const CONNECTION_BYTES: u64 = (16 << 10) + AHEAD_BYTES_MAX as u64;
/// The buffer capacity to reserve before each read.
const READ_BYTES: usize = 8 << 10;
/// The interim response to a request with `Expect: 100-continue`.
const HTTP_CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// A stopping node closes a connection after its next response, or once it has been idle this long. Closing a busy connection between
/// two calls would fail a call that is on its way. A client that stalls for this long does not delay the stop either.
pub(super) const LAST_CALL_WAIT: Duration = Duration::from_secs(2);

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
        zlib: None,
        id: None,
        service,
        tunnel,
        buffer: BytesMut::new(),
        grant,
        api_session: None,
        session: None,
        stop: stop.clone(),
        fault: None,
        is_closing: false,
        last_call_at: None,
    };
    let outcome = state.run(permit).await;
    if let Err(close_reason) = outcome {
        report(close_reason, state.fault.as_deref());
    }

    match outcome {
        // Free the connection slot at once. No response was sent, so there is nothing for the client to read.
        Err(CloseReason::Handshake) => return,
        // Further calls must fail at once, also oneway calls.
        Err(CloseReason::Instance) => return drop(timeout(LAST_CALL_WAIT, state.io.shutdown()).await),
        Err(CloseReason::Idle) => state.linger().await,
        Ok(()) if stop.is_cancelled() => state.linger().await,
        _ => {}
    }
    // Close gracefully, so that the client can still read the last response. That needs no memory reservation.
    let mut io = state.take_io();
    let session = state.session.take();
    drop(state);
    let close_session = async {
        if let Some(session) = session {
            session.close(frontend.config.read_timeout).await;
        }
    };
    tokio::join!(hang_up(&mut io), close_session);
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
    /// Set if the client uses TZlibTransport.
    pub(super) zlib: Option<ZlibLayer>,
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
    /// A session with an instance whose relay has ended. It still takes the oneway calls that arrive while the connection closes.
    session: Option<Box<OpenSession>>,
    /// Cancelled when the node shuts down.
    pub(super) stop: CancellationToken,
    /// The client's error that closes the connection, for the log.
    pub(super) fault: Option<String>,
    /// Whether the connection closes after the current response.
    pub(super) is_closing: bool,
    /// Once the node is stopping, the time after which no call that needs a response starts.
    last_call_at: Option<Instant>,
}

/// The next step of a connection's loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Read the next message.
    Continue,
    /// Close the connection gracefully.
    Close,
}

/// The result of passing on a call.
enum Dispatched {
    Response(ResponseParts),
    /// The call has opened a session, and has not been sent yet.
    Session(Box<OpenSession>),
}

impl ThriftConnection<'_> {
    async fn run(&mut self, permit: &ConnectionPermit) -> Result<(), CloseReason> {
        let Some(transport) = self.detect(permit).await? else { return Ok(()) };
        self.transport = Some(transport);
        let mut messages = MessageDecoder::new(transport, self.frontend.limits());
        loop {
            let step = match messages.next(&mut self.buffer) {
                Ok(message) if self.stop.is_cancelled() && self.has_only_oneway_calls(&message, transport) => {
                    self.close_and_deliver(message, messages, transport).await;
                    return Ok(());
                }
                Ok(message) => self.handle(message, transport).await?,
                Err(wire::Error::Incomplete) if messages.take_expects_continue() => {
                    self.write(HTTP_CONTINUE).await?;
                    NextStep::Continue
                }
                Err(wire::Error::Incomplete) => self.read().await?,
                Err(reason) => errors::reject_message(self, transport, reason).await?,
            };
            if step == NextStep::Close {
                return Ok(());
            }
        }
    }

    /// Whether the port requires TLS and the connection is not encrypted.
    fn lacks_required_tls(&self) -> bool {
        !self.is_encrypted && self.frontend.tls.as_ref().is_some_and(|tls| !tls.allows_plaintext())
    }

    /// Returns the connection's memory use between calls.
    fn bytes(&self) -> u64 {
        let waiting = self.buffer.len() + self.api_session.as_ref().map_or(0, api::ApiSession::bytes);
        CONNECTION_BYTES + self.zlib.map_or(0, |_| ZlibStream::MEMORY_BYTES) + waiting as u64
    }

    /// Reads more bytes into the buffer. Returns `Close` if the client has disconnected, or if the node is shutting
    /// down and the client is idle or has stalled.
    pub(super) async fn read(&mut self) -> Result<NextStep, CloseReason> {
        if !self.grant.resize(self.bytes()) {
            return Err(CloseReason::Memory);
        }
        let config = &self.frontend.config;
        let begun = !self.buffer.is_empty();
        let (limit, reason) =
            if begun { (config.read_timeout, CloseReason::Slow) } else { (config.idle_timeout, CloseReason::Idle) };
        self.buffer.reserve(READ_BYTES);
        let began = Instant::now();
        let stop = &self.stop;
        let stopped = async {
            stop.cancelled().await;
            sleep_until(began + LAST_CALL_WAIT).await;
        };
        let read = tokio::select! {
            biased;
            read = timeout(limit, self.io.read_buf(&mut self.buffer)) => read,
            () = stopped => return Ok(NextStep::Close),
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
        if let Some(session) = self.session.take() {
            return self.relay_session(session, message, transport).await;
        }
        let Message { payload, envelope } = message;
        let (mut head, arguments) = match MessageHeader::split(&payload) {
            Ok(split) => split,
            Err(wire::Error::Fbthrift) => return errors::reject_fbthrift(self, envelope, &payload).await,
            Err(reason) => return errors::reject_message(self, transport, reason).await,
        };
        if let Some((answer, result)) = response::decline_upgrade(&head) {
            return self.respond(&head, envelope, answer, &result).await;
        }

        let frontend = self.frontend;
        let open = GaugeGuard::new(&frontend.metrics.open);
        let routed = self.route(&mut head, &envelope);
        let outcome = match &routed {
            Ok(routed) => self.dispatch(routed, &head, arguments).await,
            Err(rejection) => Err(rejection.clone().into()),
        };
        let outcome = match outcome {
            Ok(Dispatched::Session(session)) => {
                drop(open);
                return self.relay_session(session, Message { payload, envelope }, transport).await;
            }
            Ok(Dispatched::Response(response)) => Ok(response),
            Err(failure) => Err(failure),
        };

        frontend.metrics.called(head.protocol, transport);
        let service = routed.as_ref().map_or("", RoutedCall::service);
        let (answer, result) = match outcome {
            Ok(response) => response,
            Err(CallError::Gone) => {
                frontend.calls.metrics().cancelled.inc();
                return Ok(NextStep::Close);
            }
            Err(failure) => frontend.report_failure(self.remote, service, &head, errors::of_call(failure)),
        };
        self.respond(&head, envelope, answer, &result).await
    }

    /// Determines a call's destination, and marks `head` as oneway if the service's settings say so.
    fn route(&mut self, head: &mut MessageHeader<'_>, envelope: &Envelope) -> Result<RoutedCall, Error> {
        let frontend = self.frontend;
        if self.lacks_required_tls() {
            return Err(error(ErrorCode::FailedPrecondition, "this port requires TLS (thrift.tls)"));
        }
        let timeout = frontend.config.call_timeout;
        let mut routed = RoutedCall::read(head, envelope, self.service, self.tunnel, Instant::now(), timeout)?;
        // Go clients send oneway calls with message type CALL.
        if frontend.calls.is_oneway(routed.namespace(), routed.service(), routed.method()) {
            routed.request.is_oneway = true;
            head.kind = MessageType::Oneway;
        }
        routed.request.client = Some(self.client_info(envelope));
        Ok(routed)
    }

    /// Passes a call to Weft's own API or to a pooled connection, or opens a session for it.
    async fn dispatch(
        &mut self,
        routed: &RoutedCall,
        head: &MessageHeader<'_>,
        arguments: Bytes,
    ) -> Result<Dispatched, CallError> {
        let frontend = self.frontend;
        let caller = self.authenticate(routed).await?;
        if let Some(api) = frontend.api.as_ref().filter(|_| routed.is_builtin()) {
            return self.call_builtin(api, caller, routed, head, &arguments).await.map(Dispatched::Response);
        }

        let may_use_sessions = || frontend.calls.may_use_sessions(routed.namespace(), routed.service());
        if !may_use_sessions() {
            match self.proxy(caller.clone(), routed, arguments.clone()).await {
                // This node learned of the service's instances only while the call waited for one.
                Err(CallError::Failed(failed)) if failed.not_sent && may_use_sessions() => {}
                outcome => return outcome.map(Dispatched::Response),
            }
        }
        let call = routed.spec(caller);
        match frontend.calls.open_session(&call, &routed.request).await? {
            Some((session, server)) => Ok(Dispatched::Session(Box::new(OpenSession::new(session, server)))),
            None => self.proxy(call.caller, routed, arguments).await.map(Dispatched::Response),
        }
    }

    fn client_info(&mut self, envelope: &Envelope) -> ThriftClientInfo {
        let transport = match envelope {
            _ if self.zlib == Some(ZlibLayer::Frames) => ThriftTransport::ZlibInFrames,
            Envelope::Unframed if self.zlib.is_some() => ThriftTransport::Zlib,
            Envelope::Framed | Envelope::FramedHeader(_) if self.zlib.is_some() => ThriftTransport::FramedZlib,
            Envelope::Header(_) if self.zlib.is_some() => ThriftTransport::HeaderZlib,
            Envelope::Unframed => ThriftTransport::Unframed,
            Envelope::Framed | Envelope::FramedHeader(_) => ThriftTransport::Framed,
            Envelope::Header(_) => ThriftTransport::Header,
            Envelope::Http(_) if envelope.header().is_some() => ThriftTransport::HeaderHttp,
            Envelope::Http(_) => ThriftTransport::Http,
        };
        let calls = &self.frontend.calls;
        let id = *self.id.get_or_insert_with(|| calls.new_connection_id());
        ThriftClientInfo::new(id, transport)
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
    async fn authenticate(&mut self, routed: &RoutedCall) -> Result<Caller, Error> {
        let access = &self.frontend.access;
        if let Some(refresh) = access.pending_refresh(routed.token.as_deref()) {
            refresh.await;
        }
        let caller = match self.tunnel {
            Some(tunnel) => tunnel.agent.caller.clone(),
            None => access.caller(routed.token.as_deref(), self.certified.as_ref(), self.remote)?,
        };
        if routed.is_builtin() {
            access.check_method(&caller, routed.method())?;
        }
        Ok(Caller { via: self.connected.via(), trace: routed.trace(), ..caller.over(self.is_encrypted) })
    }

    /// Describes a call to a user's service. Its deadline is the client's or the service's, if either has one.
    ///
    /// # Errors
    /// Fails if the arguments could hide a call that the caller's roles do not permit.
    fn checked_spec<'r>(
        &self,
        caller: Caller,
        routed: &'r RoutedCall,
        arguments: &Bytes,
    ) -> Result<CallSpec<'r>, Error> {
        let calls = &self.frontend.calls;
        let mut call = routed.spec(caller);
        if calls.is_limited_to_methods(&call)
            && !wire::is_single_struct(routed.request.protocol, arguments, self.frontend.limits())
        {
            let message = "the call's arguments are not exactly one struct: send one call per frame";
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        let target = weft_cluster_registry::policy::CallTarget { service: call.service, method: call.method, path: "" };
        call.deadline = routed.client_deadline().or_else(|| calls.default_deadline(call.namespace, &target));
        Ok(call)
    }

    /// Proxies a call to a user's service over a pooled connection.
    async fn proxy(
        &mut self,
        caller: Caller,
        routed: &RoutedCall,
        arguments: Bytes,
    ) -> Result<ResponseParts, CallError> {
        let mut call = self.checked_spec(caller, routed, &arguments)?;
        let deadline = *call.deadline.get_or_insert(routed.deadline());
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

    /// Sends a response in the protocol and transport of the request.
    pub(super) async fn respond(
        &mut self,
        head: &MessageHeader<'_>,
        envelope: Envelope,
        answer: ThriftResponse,
        result: &[u8],
    ) -> Result<NextStep, CloseReason> {
        let keep_alive = !self.is_closing && self.takes_next_call() && !response::is_last_request(&envelope);
        let response = response::encode(head, envelope, answer, result, keep_alive);
        if !response.is_empty() {
            self.write(&response).await?;
        }
        // Release the call's memory. Shrinking cannot fail.
        self.grant.resize(self.bytes());
        Ok(if keep_alive { NextStep::Continue } else { NextStep::Close })
    }

    /// During shutdown, calls that have begun to arrive are still served, but not for long: a client with concurrent calls always has some.
    fn takes_next_call(&mut self) -> bool {
        if !self.stop.is_cancelled() {
            return true;
        }
        let now = Instant::now();
        !self.buffer.is_empty() && now < *self.last_call_at.get_or_insert(now + LAST_CALL_WAIT)
    }

    /// Writes `bytes`. Fails if the client stops reading.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), CloseReason> {
        self.frontend.write(&mut self.io, bytes, &self.stop).await
    }
}

/// Drives the API session's consumers, if there is a session.
async fn drive_session(session: &mut Option<api::ApiSession>) -> Infallible {
    match session {
        Some(session) => session.drive().await,
        None => std::future::pending().await,
    }
}

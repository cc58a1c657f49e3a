//! Serves one client connection, one call at a time.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_api::{error, reason};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_routing::route;
use weft_host::{Connection, ConnectionPermit, Io, hang_up};
use weft_mesh::{CallError, CallSpec, ThriftAnswer, ThriftClientInfo};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode, ThriftTransport};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::{self as wire, Envelope, Head, Message, MessageType, Messages, Opening, Protocol, Transport};

use super::Inner;
use super::api;
use super::client::{AHEAD_BYTES_MAX, Arguments, Waiting};
use super::errors;
use super::metrics::Ending;
use super::route::RoutedCall;

/// What a connection costs beside its messages: its task, and what is read behind a call.
const CONNECTION_BYTES: u64 = (16 << 10) + AHEAD_BYTES_MAX as u64;
/// Room that is made for each read.
const READ_BYTES: usize = 8 << 10;

/// Serves a connection until either side ends it.
pub(super) async fn serve(
    frontend: &Arc<Inner>,
    connection: Connection,
    place: &ConnectionPermit,
    service: &str,
    stop: CancellationToken,
) {
    let Connection { mut io, remote } = connection;
    let mut fault = None;
    let ended = match frontend.budget.take(CONNECTION_BYTES) {
        Some(grant) => {
            let buffer = BytesMut::new();
            let is_encrypted = false;
            let certified = None;
            let own = None;
            let leaving = stop.clone();
            let connected = frontend.access.connected();
            let mut served = Served {
                frontend,
                io,
                is_encrypted,
                certified,
                remote,
                connected,
                id: None,
                service,
                buffer,
                grant,
                own,
                stop: leaving,
                fault: None,
            };
            let ended = served.run(place, &stop).await;
            (io, fault) = (served.io, served.fault);
            ended
        }
        None => Err(Ending::Memory),
    };
    if let Err(why) = ended {
        frontend.metrics.ended(why);
        let reason = fault.as_deref().unwrap_or(why.reason());
        tracing::info!(%remote, service, reason, "closing a Thrift client's connection");
        if why == Ending::Handshake {
            // Others wait for its place, and it has been told nothing that it must read.
            return;
        }
    }
    // The last answer is on its way.
    hang_up(&mut io).await;
}

/// A connection that is served.
pub(super) struct Served<'a> {
    pub(super) frontend: &'a Inner,
    pub(super) io: Box<dyn Io>,
    /// It speaks TLS.
    is_encrypted: bool,
    /// The name in the certificate that its client has shown.
    certified: Option<Arc<str>>,
    pub(super) remote: SocketAddr,
    connected: connections::Connection,
    /// Identifies the connection to home nodes. Assigned with its first call.
    id: Option<u64>,
    /// That of calls that name none.
    pub(super) service: &'a str,
    /// What has come and is no whole message.
    pub(super) buffer: BytesMut,
    /// What it holds.
    pub(super) grant: MemoryGrant,
    /// What its client has begun with Weft's own API.
    pub(super) own: Option<api::Client>,
    /// The node leaves.
    pub(super) stop: CancellationToken,
    /// What its client has done that ends it, for the log.
    pub(super) fault: Option<String>,
}

/// What becomes of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Then {
    /// Read the next message.
    GoOn,
    /// Close the connection gracefully.
    End,
}

impl Served<'_> {
    async fn run(&mut self, place: &ConnectionPermit, stop: &CancellationToken) -> Result<(), Ending> {
        let Some(transport) = self.detect(place, stop).await? else { return Ok(()) };
        let mut messages = Messages::new(transport, self.frontend.limits());
        loop {
            let then = match messages.next(&mut self.buffer) {
                Ok(message) => self.serve(message, transport).await?,
                Err(wire::Error::Incomplete) if messages.take_expects_continue() => {
                    self.write(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
                    Then::GoOn
                }
                // A call that has begun to come is still served.
                Err(wire::Error::Incomplete) if stop.is_cancelled() && self.buffer.is_empty() => Then::End,
                Err(wire::Error::Incomplete) => self.read(stop).await?,
                Err(reason) => errors::answer(self, transport, reason).await?,
            };
            if then == Then::End {
                return Ok(());
            }
        }
    }

    /// What the client speaks; `None` if it says nothing.
    async fn detect(
        &mut self,
        place: &ConnectionPermit,
        stop: &CancellationToken,
    ) -> Result<Option<Transport>, Ending> {
        let opening = if self.wants_tls() {
            let shaken = place.handshake(self.frontend.config.handshake_timeout, self.open(stop)).await;
            shaken.unwrap_or(Err(Ending::Handshake))?
        } else {
            // Clients open connections ahead, and say nothing on them until there is a call.
            place.settle();
            self.open(stop).await?
        };
        // Within TLS it begins anew.
        let opening = if opening == Some(Opening::Tls) { self.open(stop).await? } else { opening };
        match opening {
            Some(Opening::Thrift(transport)) => Ok(Some(transport)),
            Some(Opening::Tls) => Err(Ending::Tls),
            None => Ok(None),
        }
    }

    /// What the client begins with, and its TLS handshake if it is that; `None` if it says nothing.
    async fn open(&mut self, stop: &CancellationToken) -> Result<Option<Opening>, Ending> {
        loop {
            match wire::detect(&self.buffer) {
                Ok(Opening::Tls) => return self.encrypt().await.map(|()| Some(Opening::Tls)),
                Ok(opening) => return Ok(Some(opening)),
                Err(wire::Error::Incomplete) => {
                    if self.read(stop).await? == Then::End {
                        return Ok(None);
                    }
                }
                Err(reason) => {
                    self.fault = Some(reason.to_string());
                    return Err(Ending::Protocol);
                }
            }
        }
    }

    /// Makes the handshake that the client has begun; what it says next is within TLS.
    async fn encrypt(&mut self) -> Result<(), Ending> {
        let frontend = self.frontend;
        let tls = frontend.tls.as_ref().filter(|_| !self.is_encrypted).ok_or(Ending::Tls)?;
        let io = std::mem::replace(&mut self.io, Box::new(tokio::io::empty()));
        match timeout(frontend.config.handshake_timeout, tls.accept(self.buffer.split().freeze(), io)).await {
            Ok(Ok((io, certified))) => {
                (self.io, self.is_encrypted, self.certified) = (io, true, certified);
                Ok(())
            }
            Ok(Err(error)) => {
                self.fault = Some(format!("its TLS handshake failed: {error}"));
                Err(Ending::Tls)
            }
            Err(_) => Err(Ending::Handshake),
        }
    }

    /// It is to begin with TLS, and has not.
    fn wants_tls(&self) -> bool {
        !self.is_encrypted && self.frontend.tls.as_ref().is_some_and(|tls| !tls.takes_plain())
    }

    /// What it takes between two calls.
    fn bytes(&self) -> u64 {
        let waiting = self.buffer.len() + self.own.as_ref().map_or(0, api::Client::bytes);
        CONNECTION_BYTES + waiting as u64
    }

    /// Why no call is taken on this connection.
    fn refusal(&self) -> Option<Error> {
        let message = "this port requires TLS (thrift.tls)";
        self.wants_tls().then(|| error(ErrorCode::FailedPrecondition, message))
    }

    /// Reads more. The end: the client has ended the connection, or the node stops and no message has begun.
    pub(super) async fn read(&mut self, stop: &CancellationToken) -> Result<Then, Ending> {
        if !self.grant.resize(self.bytes()) {
            return Err(Ending::Memory);
        }
        let config = &self.frontend.config;
        let begun = !self.buffer.is_empty();
        let (within, late) =
            if begun { (config.read_timeout, Ending::Slow) } else { (config.idle_timeout, Ending::Idle) };
        self.buffer.reserve(READ_BYTES);
        let read = tokio::select! {
            biased;
            read = timeout(within, self.io.read_buf(&mut self.buffer)) => read,
            () = stop.cancelled(), if !begun => return Ok(Then::End),
            never = tend(&mut self.own) => match never {},
        };
        match read {
            Ok(Ok(bytes)) if bytes > 0 => Ok(Then::GoOn),
            Ok(_) => Ok(Then::End),
            Err(_) => Err(late),
        }
    }

    /// Makes the call that a message asks for, and answers it.
    async fn serve(&mut self, message: Message, transport: Transport) -> Result<Then, Ending> {
        let Message { payload, envelope } = message;
        let (mut head, arguments) = match Head::split(&payload) {
            Ok(split) => split,
            Err(wire::Error::Fbthrift) => return errors::answer_fbthrift(self, envelope, &payload).await,
            Err(reason) => return errors::answer(self, transport, reason).await,
        };
        let frontend = self.frontend;
        frontend.metrics.called(head.protocol, transport);
        let _open = (frontend.open.subscribe(), GaugeGuard::new(&frontend.metrics.open));
        let mut asked = match self.refusal() {
            Some(refusal) => Err(refusal),
            None => RoutedCall::read(&head, &envelope, self.service, Instant::now(), frontend.config.call_timeout),
        };
        if let Ok(asked) = &mut asked {
            // Go clients send oneway calls with message type CALL.
            if frontend.calls.is_oneway(asked.namespace(), asked.service(), asked.method()) {
                asked.request.is_oneway = true;
                head.kind = MessageType::Oneway;
            }
            asked.request.client = self.client_info(&envelope);
        }
        if let Some(refresh) = asked.as_ref().ok().and_then(|asked| frontend.access.key_refresh(asked.token.as_deref()))
        {
            refresh.await;
        }
        let ended = match &asked {
            Ok(asked) => match (self.caller(asked), frontend.api.as_ref().filter(|_| asked.is_own())) {
                (Ok(caller), Some(api)) => self.own(api, caller, asked, &head, &arguments).await,
                (Ok(caller), None) => self.call(caller, asked, arguments).await,
                (Err(refusal), _) => Err(refusal.into()),
            },
            Err(refusal) => Err(refusal.clone().into()),
        };
        let service = asked.as_ref().map_or("", RoutedCall::service);
        let (answer, result) = match ended {
            Ok(answered) => answered,
            Err(CallError::Gone) => {
                frontend.calls.metrics().cancelled.inc();
                return Ok(Then::End);
            }
            Err(CallError::Reset(_)) => self.failed(service, &head, error(ErrorCode::Internal, "Thrift has no resets")),
            Err(CallError::Failed(failed)) => self.failed(service, &head, failed.error),
        };
        self.answer(&head, envelope, answer, &result).await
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

    /// The hash of the argument that is the key of a call, where its service says one.
    fn key(&self, call: &CallSpec<'_>, protocol: Protocol, arguments: &Bytes) -> Option<u64> {
        let fields = self.frontend.calls.key_fields(call)?;
        // Arguments that cannot be read are the instance's to refuse.
        let key = wire::field(protocol, arguments, &fields, self.frontend.limits()).ok()??;
        Some(route::key_hash(&key))
    }

    /// Who makes a call.
    fn caller(&self, asked: &RoutedCall) -> Result<Caller, Error> {
        let access = &self.frontend.access;
        let caller = access.caller(asked.token.as_deref(), self.certified.as_ref(), self.remote)?;
        if asked.is_own() {
            access.check_known(&caller)?;
        }
        Ok(Caller { via: self.connected.via(), trace: asked.trace(), ..caller })
    }

    /// Brings a call to its service.
    async fn call(
        &mut self,
        caller: Caller,
        asked: &RoutedCall,
        arguments: Bytes,
    ) -> Result<(ThriftAnswer, Vec<u8>), CallError> {
        let mut call = asked.call(caller);
        if self.frontend.calls.is_limited_to_methods(&call)
            && !wire::is_single_struct(asked.request.protocol, &arguments, self.frontend.limits())
        {
            let message = "the call's arguments are not exactly one struct: send one call per frame";
            return Err(error(ErrorCode::InvalidArgument, message).into());
        }
        let target = weft_cluster_registry::policy::CallTarget { service: call.service, method: call.method, path: "" };
        let default = || self.frontend.calls.default_deadline(call.namespace, &target);
        call.deadline = asked.named_deadline().or_else(default).or(call.deadline);
        call.key = call.key.or_else(|| self.key(&call, asked.request.protocol, &arguments));
        let io = (!call.once).then_some(&mut self.io);
        let bytes_max = self.frontend.limits().message_bytes_max;
        let mut client = Waiting::new(io, &mut self.buffer, &mut self.grant, bytes_max);
        let carried = self.frontend.calls.carry(&call, &asked.request, Arguments(Some(arguments)), &mut client);
        let deadline = call.deadline.unwrap_or_else(Instant::now);
        let carried = timeout_at(deadline, pin!(carried)).await.unwrap_or_else(|_| Err(CallError::late()));
        client.end(carried).map_err(|mut failure| {
            if let CallError::Failed(failed) = &mut failure
                && failed.error.code() == ErrorCode::Deadline
                && !failed.not_sent
                && !call.once
            {
                failed.error.message = format!("{}; {}", failed.error.message, asked.request.oneway_hint());
            }
            failure
        })
    }

    /// Weft's own failure as an answer.
    pub(super) fn failed(&self, service: &str, head: &Head<'_>, failure: Error) -> (ThriftAnswer, Vec<u8>) {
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
        (ThriftAnswer { kind: MessageType::Exception, info }, exception)
    }

    /// Sends an answer as the client reads it.
    pub(super) async fn answer(
        &mut self,
        head: &Head<'_>,
        envelope: Envelope,
        answer: ThriftAnswer,
        result: &[u8],
    ) -> Result<Then, Ending> {
        // Of a multiplexed call, the answer has the bare method.
        let name = head.name.rsplit(':').next().unwrap_or_default();
        let mut payload = Vec::new();
        if head.kind != MessageType::Oneway {
            payload = Head { kind: answer.kind, name, ..*head }.join(result);
        }
        let keep_alive = !matches!(&envelope, Envelope::Http(http) if !http.keep_alive);
        let envelope = envelope.into_response(answer.info);
        // Over HTTP, a oneway call has an empty answer.
        if !payload.is_empty() || matches!(envelope, Envelope::Http(_)) {
            self.write(&envelope.wrap(payload)).await?;
        }
        // What is left is less than before.
        self.grant.resize(self.bytes());
        Ok(if keep_alive { Then::GoOn } else { Then::End })
    }

    /// Sends bytes, as long as the client takes some now and then.
    pub(super) async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Ending> {
        let within = self.frontend.config.write_timeout;
        while !bytes.is_empty() {
            match timeout(within, self.io.write(bytes)).await {
                Ok(Ok(written)) if written > 0 => bytes = &bytes[written..],
                // The client has gone: the next read says so.
                Ok(_) => return Ok(()),
                Err(_) => return Err(Ending::Stalled),
            }
        }
        let flushed = timeout(within, self.io.flush()).await;
        flushed.map(drop).map_err(|_| Ending::Stalled)
    }
}

/// Keeps up with what comes for a client of Weft's own API.
async fn tend(own: &mut Option<api::Client>) -> Infallible {
    match own {
        Some(own) => own.tend().await,
        None => std::future::pending().await,
    }
}

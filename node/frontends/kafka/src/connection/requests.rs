//! Reads a connection's requests, authenticates its client, and queues the requests for their responses.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_kafka_wire::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use weft_kafka_wire::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use weft_kafka_wire::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use weft_kafka_wire::{ApiKey, ErrorCode, Frame, Message, Reader, RequestHeader, encode_response};
use weft_net::budget::MemoryGrant;
use weft_proto::v1;
use weft_telemetry::GaugeGuard;

use super::PortState;
use super::close::CloseReason;
use super::dispatch::{can_report_denial, dispatch};
use super::frames::{FrameLimit, FrameReader};
use super::identity::{Identity, SaslReply, SaslStep};
use super::memory::reserve;
use super::redirect::{ConnectionRedirect, RequestHandling};
use super::responses::{QueuedRequest, Response};
use crate::codecs::ClientCodecs;
use crate::context::RequestContext;
use crate::epoch_reminders::forgets_epochs;
use crate::fetch::{ReadAhead, survives_redirects};
use crate::produce::ProduceSession;
use crate::sasl::MECHANISMS;
use crate::transactions::ConnectionBinding;

/// Maximum number of requests that await their response on one connection. Further requests are not read.
pub(super) const QUEUED_REQUESTS_MAX: usize = 1_024;
/// Maximum memory of those requests. A larger request waits until the queue is empty.
pub(super) const QUEUED_BYTES_MAX: u32 = 4 << 20;
/// The limit before authentication, which is enough for a large JSON Web Token.
const UNAUTHENTICATED_LIMIT: FrameLimit = FrameLimit { bytes: 64 << 10, name: "before authentication" };
/// Maximum size of a request that is denied with a response, which may be many times larger.
const DENIED_BYTES_MAX: usize = 4 << 10;
/// Estimated memory of a request's future.
const REQUEST_BYTES: u64 = 2 << 10;
/// Estimated memory of a decoded array element, such as a partition, with its part of the response.
const ELEMENT_BYTES: u64 = 256;
/// Slows down clients that guess credentials or reconnect in a loop.
const FAILED_AUTHENTICATION_DELAY: Duration = Duration::from_millis(100);

/// The progress of a SASL exchange.
#[derive(Default)]
pub(super) enum SaslState {
    #[default]
    Idle,
    /// SaslHandshake version 1 has selected a mechanism. SaslAuthenticate follows.
    AwaitingRequest(SaslStep),
    /// SaslHandshake version 0 has selected a mechanism. The next frame is a SASL message without a header.
    AwaitingFrame(SaslStep),
}

pub(super) struct RequestReader<'a> {
    pub(super) port: &'a PortState,
    pub(super) identity: Identity<'a>,
    pub(super) codecs: ClientCodecs,
    pub(super) sasl: SaslState,
    pub(super) producer: ProduceSession,
    pub(super) binding: Arc<ConnectionBinding>,
    pub(super) read_ahead: Arc<ReadAhead>,
    pub(super) forgets_epochs: bool,
    pub(super) survives_redirects: bool,
    pub(super) redirect: ConnectionRedirect,
    pub(super) queue: mpsc::Sender<QueuedRequest<'a>>,
    /// Has one permit for each byte of `QUEUED_BYTES_MAX`.
    pub(super) queue_bytes: &'a Semaphore,
}

impl RequestReader<'_> {
    /// Reads requests until the connection must close. A request that has been read is queued even if `closing` is cancelled.
    pub(super) async fn run(
        mut self,
        mut frames: FrameReader<'_>,
        closing: &CancellationToken,
    ) -> Result<Infallible, CloseReason> {
        let frontend = &self.port.frontend;
        let configured =
            FrameLimit { bytes: frontend.config.request_bytes_max.as_u64(), name: "kafka.request_bytes_max" };
        loop {
            let limit = if self.identity.admit() { configured } else { UNAUTHENTICATED_LIMIT };
            let (frame, memory) = tokio::select! {
                biased;
                () = closing.cancelled() => return Err(CloseReason::Shutdown),
                frame = frames.next(limit) => frame?,
            };
            frontend.metrics.received_bytes.inc_by(4 + frame.len() as u64);

            match std::mem::take(&mut self.sasl) {
                SaslState::AwaitingFrame(step) => {
                    let reply = self.authenticate(step, &frame).await?;
                    self.sasl = reply.next.map_or(SaslState::Idle, SaslState::AwaitingFrame);
                    let response = Box::pin(ready(Response::SaslMessage(reply.message)));
                    self.enqueue(ApiKey::SaslAuthenticate, response, memory).await?;
                }
                state => {
                    self.sasl = state;
                    self.handle(frame, memory).await?;
                }
            }
        }
    }

    async fn handle(&mut self, frame: Bytes, mut memory: MemoryGrant) -> Result<(), CloseReason> {
        let frontend = &self.port.frontend;
        let mut body = Reader::new(frame.clone());
        let header = RequestHeader::decode(&mut body)?;
        let RequestHeader { api_key, api_version: version, correlation_id, .. } = header;
        let Some(api) = header.supported_api() else {
            if api_key != ApiKey::ApiVersions.code() {
                return Err(CloseReason::UnsupportedApi { api_key, version });
            }
            // The body of an unknown version cannot be parsed. Every client can read a response of version 0.
            let response = ApiVersionsResponse::advertised(ErrorCode::UNSUPPORTED_VERSION);
            frontend.metrics.count_request(ApiKey::ApiVersions);
            return self.respond(ApiKey::ApiVersions, encode_response(correlation_id, 0, &response)).await;
        };
        frontend.metrics.count_request(api);
        match api {
            ApiKey::ApiVersions => {
                if let Ok(request) = ApiVersionsRequest::decode(&mut body, version) {
                    self.codecs = ClientCodecs::of_software(&request.client_software_name);
                    self.forgets_epochs = forgets_epochs(&request);
                    self.survives_redirects = survives_redirects(&request.client_software_name);
                }
                let response = crate::transactions::api_versions(&frontend.backends.view.borrow());
                return self.respond(api, encode_response(correlation_id, version, &response)).await;
            }
            ApiKey::SaslHandshake => return self.sasl_handshake(correlation_id, version, body).await,
            ApiKey::SaslAuthenticate => return self.sasl_authenticate(correlation_id, version, body).await,
            _ => {}
        }

        let has_load_balancer = self.port.load_balancer.is_some();
        let handling = self.redirect.handling(api, &frontend.backends.view.borrow().registry, has_load_balancer);
        if handling == RequestHandling::Close {
            return Err(CloseReason::Redirected);
        }

        let mut load_balancer = self.port.load_balancer.clone();
        if self.identity.admit() {
            self.identity.is_fixed = true;
        } else {
            // Records the denial in the audit log.
            let _ = frontend.backends.access.check_known(&self.identity.caller);
            let unread = Reader::new(frame.slice(frame.len() - body.remaining()..));
            if frame.len() > DENIED_BYTES_MAX || !can_report_denial(api, version, unread) {
                return Err(CloseReason::Unauthenticated(api));
            }
            // Such a client learns only the address that it already knows.
            load_balancer.get_or_insert_with(|| self.port.advertised.clone());
        }
        let context = RequestContext {
            frontend: frontend.clone(),
            caller: self.identity.caller.clone(),
            namespace: self.identity.namespace.clone(),
            client_id: Arc::from(header.client_id.unwrap_or_default()),
            codecs: self.codecs,
            version,
            load_balancer,
            binding: self.binding.clone(),
            read_ahead: self.read_ahead.clone(),
            forgets_epochs: self.forgets_epochs,
            survives_redirects: self.survives_redirects,
        };

        let response = dispatch(api, correlation_id, &mut body, context, &mut self.producer).await?;
        let decoded_bytes = REQUEST_BYTES + ELEMENT_BYTES * body.elements() as u64;
        let frame_bytes = frame.len() as u64;
        drop((frame, body));
        if api == ApiKey::Produce {
            // The batches are accepted and count against the publish budget. They get their response even if memory is short.
            memory.resize(decoded_bytes);
        } else {
            reserve(&mut memory, frame_bytes + decoded_bytes)?;
        }
        self.enqueue(api, response, memory).await?;
        if handling == RequestHandling::RespondAndClose { Err(CloseReason::Redirected) } else { Ok(()) }
    }

    async fn sasl_handshake(&mut self, correlation_id: i32, version: i16, mut body: Reader) -> Result<(), CloseReason> {
        let request = SaslHandshakeRequest::decode(&mut body, version)?;
        let mechanism = MECHANISMS.iter().find(|(name, _)| *name == request.mechanism).map(|(_, mechanism)| *mechanism);
        let response = SaslHandshakeResponse {
            error_code: if mechanism.is_some() { ErrorCode::NONE } else { ErrorCode::UNSUPPORTED_SASL_MECHANISM },
            mechanisms: MECHANISMS.iter().map(|(name, _)| (*name).to_owned()).collect(),
        };
        self.respond(ApiKey::SaslHandshake, encode_response(correlation_id, version, &response)).await?;

        let Some(step) = mechanism.map(SaslStep::First) else {
            let reason = format!("the SASL mechanism is not supported: use one of {}", response.mechanisms.join(", "));
            return Err(CloseReason::AuthenticationFailed(reason));
        };
        self.sasl = if version == 0 { SaslState::AwaitingFrame(step) } else { SaslState::AwaitingRequest(step) };
        Ok(())
    }

    async fn sasl_authenticate(
        &mut self,
        correlation_id: i32,
        version: i16,
        mut body: Reader,
    ) -> Result<(), CloseReason> {
        let request = SaslAuthenticateRequest::decode(&mut body, version)?;
        let (error_code, outcome) = match std::mem::take(&mut self.sasl) {
            SaslState::AwaitingRequest(step) => {
                (ErrorCode::SASL_AUTHENTICATION_FAILED, self.authenticate(step, &request.auth_bytes).await)
            }
            SaslState::Idle | SaslState::AwaitingFrame(_) => {
                let reason = "SaslAuthenticate must follow SaslHandshake".to_owned();
                (ErrorCode::ILLEGAL_SASL_STATE, Err(CloseReason::AuthenticationFailed(reason)))
            }
        };
        let response = match &outcome {
            Ok(reply) => SaslAuthenticateResponse {
                auth_bytes: reply.message.clone(),
                session_lifetime_ms: reply.session_lifetime_ms,
                ..Default::default()
            },
            Err(CloseReason::AuthenticationFailed(reason)) => {
                SaslAuthenticateResponse { error_code, error_message: Some(reason.clone()), ..Default::default() }
            }
            // Clients treat any error in this response as fatal, but they retry after a disconnect.
            Err(_) => return outcome.map(drop),
        };
        self.respond(ApiKey::SaslAuthenticate, encode_response(correlation_id, version, &response)).await?;
        self.sasl = outcome?.next.map_or(SaslState::Idle, SaslState::AwaitingRequest);
        Ok(())
    }

    async fn authenticate(&mut self, step: SaslStep, message: &[u8]) -> Result<SaslReply, CloseReason> {
        let failure = match self.identity.authenticate(step, message).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        sleep(FAILED_AUTHENTICATION_DELAY).await;
        Err(match failure.code() {
            v1::ErrorCode::NotReady => CloseReason::TokenUnverifiable(failure.message),
            _ => CloseReason::AuthenticationFailed(failure.message),
        })
    }

    /// Queues a response that is already encoded.
    async fn respond(&mut self, api: ApiKey, frame: Frame) -> Result<(), CloseReason> {
        let memory = self.port.frontend.backends.memory.take(REQUEST_BYTES).ok_or(CloseReason::Memory)?;
        self.enqueue(api, Box::pin(ready(Response::Frame(frame, None))), memory).await
    }

    /// Waits for space in the queue. A client that is not admitted gets the whole queue for each request, so it cannot pipeline.
    async fn enqueue(
        &mut self,
        api: ApiKey,
        response: BoxFuture<'static, Response>,
        memory: MemoryGrant,
    ) -> Result<(), CloseReason> {
        let _in_flight = GaugeGuard::new(self.port.frontend.metrics.requests_in_flight.clone());
        let bytes = u32::try_from(memory.bytes()).ok().filter(|_| self.identity.admit());
        let permits = bytes.map_or(QUEUED_BYTES_MAX, |bytes| bytes.min(QUEUED_BYTES_MAX));
        let _slot = self.queue_bytes.acquire_many(permits).await.map_err(|_| CloseReason::Shutdown)?;
        let request = QueuedRequest { api, response, memory, _slot, _in_flight };
        self.queue.send(request).await.map_err(|_| CloseReason::Shutdown)
    }
}

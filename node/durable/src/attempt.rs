//! Makes one call through the mesh, and buffers its response.

use std::future::pending;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};
use weft_cluster_base::errors::{error, over};
use weft_cluster_registry::policy::{ResponseStatus, means_not_run};
use weft_cluster_registry::registry::limits::CALL_BYTES_MAX;
use weft_cluster_routing::durable::{AttemptOutcome, response_header};
use weft_host::BoxFuture;
use weft_mesh::{
    BodyPart, BodySink, BodySource, CallClient, CallError, CallProxy, CallSpec, Fields, Head, Protocol, RunLimits,
    parse_retry_after,
};
use weft_net::budget::MemoryGrant;
use weft_proto::internal::v1::{CallProtocol, CallWhole};
use weft_proto::v1::{Error, ErrorCode};

use crate::DurableCalls;
use crate::request::{BODY_LIMIT, BufferedCall, body_bytes_max, copy_headers};

/// The name of the limit on the memory for responses.
pub(crate) const RESPONSES_LIMIT: &str = "durable_responses_bytes_max";
/// The number of large responses that a node reads at a time. Further ones get backpressure.
pub(crate) const LARGE_RESPONSES_MAX: usize = 64;
const LARGE_RESPONSE_BYTES: u64 = 64 << 10;
/// The longest backpressure, so that slow responses cannot block all others.
const BACKPRESSURE_MAX: Duration = Duration::from_secs(5);

/// How a call is made, and how its response is judged.
#[derive(Clone, Copy)]
pub(crate) struct AttemptRules<'a> {
    pub(crate) not_run_statuses: &'a [String],
    /// The attempts that may run, each with the whole timeout. With `None`, the timeout is a deadline for all of them.
    pub(crate) attempts_max: Option<u32>,
}

/// The result of a call through the mesh.
pub(crate) struct AttemptReport {
    pub(crate) outcome: AttemptOutcome,
    /// The number of failed attempts that may have run.
    pub(crate) failed_runs: u32,
}

impl AttemptReport {
    pub(crate) fn not_sent(cause: Error) -> AttemptReport {
        AttemptReport { outcome: AttemptOutcome::NotSent(cause), failed_runs: 0 }
    }
}

/// The memory of one response, until it is stored.
pub(crate) struct ResponseMemory<'a> {
    grant: MemoryGrant,
    large_responses: &'a Semaphore,
    _permit: Option<SemaphorePermit<'a>>,
}

impl<'a> ResponseMemory<'a> {
    pub(crate) fn new(grant: MemoryGrant, large_responses: &'a Semaphore) -> ResponseMemory<'a> {
        ResponseMemory { grant, large_responses, _permit: None }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.grant.bytes() > LARGE_RESPONSE_BYTES
    }

    /// Returns false if the memory is not available.
    async fn grow_to(&mut self, bytes: u64, wait_max: Duration) -> bool {
        if bytes > LARGE_RESPONSE_BYTES && !self.is_large() {
            self._permit = timeout(wait_max, self.large_responses.acquire()).await.ok().and_then(Result::ok);
        }
        self.grant.resize(bytes)
    }
}

impl DurableCalls {
    /// Makes a call. `memory` grows with its response.
    pub(crate) fn attempt<'a>(
        &'a self,
        call: &'a BufferedCall,
        rules: AttemptRules<'a>,
        memory: &'a mut ResponseMemory<'_>,
    ) -> BoxFuture<'a, AttemptReport> {
        let parts = &self.0.parts;
        match call.head.protocol() {
            CallProtocol::Unspecified => Box::pin(attempt(&parts.grpc, call, rules, memory)),
            CallProtocol::Http => Box::pin(attempt(&parts.http, call, rules, memory)),
            CallProtocol::Thrift => Box::pin(attempt(&parts.thrift, call, rules, memory)),
        }
    }
}

/// Returns the pause that a response requests before the next attempt.
pub(crate) fn requested_pause(response: &CallWhole, now: SystemTime) -> Option<Duration> {
    match response_header(response, "grpc-retry-pushback-ms") {
        Some(value) => std::str::from_utf8(value).ok()?.parse().ok().map(Duration::from_millis),
        None => parse_retry_after(response_header(response, "retry-after")?, response_header(response, "date"), now),
    }
}

async fn attempt<P: Protocol>(
    calls: &CallProxy<P>,
    call: &BufferedCall,
    rules: AttemptRules<'_>,
    memory: &mut ResponseMemory<'_>,
) -> AttemptReport {
    let time_max = Duration::from_micros(call.head.timeout_us);
    let began = Instant::now();
    let deadline = began.checked_add(time_max).filter(|_| rules.attempts_max.is_none());
    let spec = CallSpec { deadline, ..call.spec() };
    if let Err(denial) = calls.authorize(&spec, call.path()) {
        return AttemptReport::not_sent(denial);
    }
    let head = &call.head;
    let fields =
        Fields { path: head.path.clone(), authority: head.authority.clone(), status: 0, headers: head.headers.clone() };
    let request = match P::Request::read(fields) {
        Ok(request) => request,
        Err(reason) => return AttemptReport::not_sent(error(ErrorCode::InvalidArgument, reason)),
    };

    let mut recorder = ResponseRecorder {
        rules,
        began,
        time_max,
        failed_runs: 0,
        response: None,
        status: None,
        data: BytesMut::new(),
        bytes_max: body_bytes_max(head.protocol()),
        memory,
        overflow: None,
    };
    let proxying = Box::pin(calls.proxy(&spec, &request, WholeBody(Some(head.body.clone())), &mut recorder));
    let proxied = match deadline {
        Some(deadline) => timeout_at(deadline, proxying).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded())),
        None => proxying.await,
    };
    recorder.status = recorder.status.or_else(|| request.status_in_response(&recorder.data));
    AttemptReport { failed_runs: recorder.failed_runs, outcome: recorder.into_outcome(proxied) }
}

/// The mesh also aborts a running call when its caller loses the permission.
fn is_denial(failure: &Error) -> bool {
    matches!(failure.code(), ErrorCode::PermissionDenied | ErrorCode::Unauthenticated)
}

/// A complete request body. `None` once it has been read.
struct WholeBody(Option<Bytes>);

impl<P: Protocol> BodySource<P> for WholeBody {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        let body = self.0.take().filter(|body| !body.is_empty());
        Ok(body.map_or(BodyPart::End, |body| BodyPart::Data(body, true)))
    }

    fn release(&mut self, _: usize) {}
}

struct ResponseRecorder<'a, 'm> {
    rules: AttemptRules<'a>,
    began: Instant,
    time_max: Duration,
    failed_runs: u32,
    status: Option<ResponseStatus>,
    /// The response without its data.
    response: Option<CallWhole>,
    data: BytesMut,
    bytes_max: usize,
    memory: &'a mut ResponseMemory<'m>,
    /// Why the response cannot be stored.
    overflow: Option<Error>,
}

impl ResponseRecorder<'_, '_> {
    fn into_outcome(self, proxied: Result<(), CallError>) -> AttemptOutcome {
        let cause = match (proxied, self.response, self.overflow) {
            (_, _, Some(overflow)) => return AttemptOutcome::Unknown(overflow),
            (Ok(()), Some(response), _) => {
                let response = CallWhole { data: self.data.freeze(), ..response };
                let requests_pause = requested_pause(&response, SystemTime::UNIX_EPOCH).is_some();
                return match self.status {
                    Some(status) if means_not_run(self.rules.not_run_statuses, status, requests_pause) => {
                        AttemptOutcome::NotRun(response)
                    }
                    _ => AttemptOutcome::Response(response),
                };
            }
            (Err(CallError::Failed(failed)), None, _) if failed.not_sent && !is_denial(&failed.error) => {
                return AttemptOutcome::NotSent(failed.error);
            }
            (Err(CallError::Failed(failed)), ..) => failed.error.message,
            _ => "the instance aborted the call".to_owned(),
        };
        AttemptOutcome::Unknown(error(ErrorCode::OutcomeUnknown, format!("the call may or may not have run: {cause}")))
    }

    async fn append(&mut self, data: &[u8]) -> Result<(), Error> {
        let bytes = self.data.len() + data.len();
        if bytes > self.bytes_max {
            let message =
                format!("the call has run, but its response exceeds {CALL_BYTES_MAX} bytes and cannot be stored");
            return Err(over(ErrorCode::OutcomeUnknown, BODY_LIMIT, CALL_BYTES_MAX as u64, message));
        }
        let wait_max = BACKPRESSURE_MAX.min(self.time_max.saturating_sub(self.began.elapsed()) / 2);
        if !self.memory.grow_to(bytes as u64, wait_max).await {
            let max = self.memory.grant.budget().bytes_max().unsigned_abs();
            let message = "the call has run, but the node had no memory for its response";
            return Err(over(ErrorCode::OutcomeUnknown, RESPONSES_LIMIT, max, message));
        }
        self.data.extend_from_slice(data);
        Ok(())
    }
}

impl<P: Protocol> BodySink<P> for ResponseRecorder<'_, '_> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(data, _) => self.append(&data).await.map_err(|overflow| {
                self.overflow = Some(overflow);
                CallError::Gone
            })?,
            BodyPart::Trailers(trailers) => {
                self.status = trailers.response_status().or(self.status);
                self.response.get_or_insert_default().trailers = copy_headers(trailers.fields().headers);
            }
            BodyPart::End => {}
        }
        Ok(())
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> CallClient<P> for ResponseRecorder<'_, '_> {
    async fn head(&mut self, head: P::Response, _: bool) -> Result<(), CallError> {
        self.status = head.response_status();
        let fields = head.fields();
        self.response =
            Some(CallWhole { status: fields.status, headers: copy_headers(fields.headers), ..CallWhole::default() });
        Ok(())
    }

    fn run_limits(&self) -> Option<RunLimits> {
        self.rules.attempts_max.map(|attempts_max| RunLimits { timeout: self.time_max, attempts_max })
    }

    fn attempt_failed(&mut self, status: Option<ResponseStatus>, requests_pause: bool) {
        if status.is_some_and(|status| means_not_run(self.rules.not_run_statuses, status, requests_pause)) {
            // The call waits in the queue instead of the mesh, where it would hold back others.
            self.rules.attempts_max = self.rules.attempts_max.map(|_| 0);
        } else {
            self.failed_runs += 1;
        }
    }

    fn is_answered(&self) -> bool {
        self.response.is_some()
    }
}

//! Makes one call through the mesh, and buffers its response.

use std::future::pending;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, timeout};
use weft_cluster_base::errors::{error, over};
use weft_cluster_registry::registry::limits::CALL_BYTES_MAX;
use weft_cluster_routing::durable::AttemptOutcome;
use weft_host::BoxFuture;
use weft_mesh::{BodyPart, BodySink, BodySource, CallClient, CallError, CallProxy, CallSpec, Fields, Head, Protocol};
use weft_net::budget::MemoryGrant;
use weft_proto::internal::v1::{CallProtocol, CallWhole};
use weft_proto::v1::{Error, ErrorCode};

use crate::DurableCalls;
use crate::request::{BODY_LIMIT, BufferedCall, body_bytes_max, copy_headers};

/// The name of the limit on the memory for responses.
pub(crate) const RESPONSES_LIMIT: &str = "durable_responses_bytes_max";

impl DurableCalls {
    /// Makes a call. `memory` grows with its response.
    pub(crate) fn attempt<'a>(
        &'a self,
        call: &'a BufferedCall,
        memory: &'a mut MemoryGrant,
    ) -> BoxFuture<'a, AttemptOutcome> {
        let parts = &self.0.parts;
        match call.head.protocol() {
            CallProtocol::Unspecified => Box::pin(attempt(&parts.grpc, call, memory)),
            CallProtocol::Http => Box::pin(attempt(&parts.http, call, memory)),
            CallProtocol::Thrift => Box::pin(attempt(&parts.thrift, call, memory)),
        }
    }
}

async fn attempt<P: Protocol>(calls: &CallProxy<P>, call: &BufferedCall, memory: &mut MemoryGrant) -> AttemptOutcome {
    let time_max = Duration::from_micros(call.head.timeout_us);
    let spec = CallSpec { deadline: Instant::now().checked_add(time_max), ..call.spec() };
    if let Err(denial) = calls.authorize(&spec, call.path()) {
        return AttemptOutcome::NotSent(denial);
    }
    let head = &call.head;
    let fields =
        Fields { path: head.path.clone(), authority: head.authority.clone(), status: 0, headers: head.headers.clone() };
    let request = match P::Request::read(fields) {
        Ok(request) => request,
        Err(reason) => return AttemptOutcome::NotSent(error(ErrorCode::InvalidArgument, reason)),
    };

    let bytes_max = body_bytes_max(head.protocol());
    let mut recorder = ResponseRecorder { response: None, data: BytesMut::new(), bytes_max, memory, overflow: None };
    let body = WholeBody(Some(head.body.clone()));
    let proxied = timeout(time_max, Box::pin(calls.proxy(&spec, &request, body, &mut recorder))).await;
    let ResponseRecorder { response, data, overflow, .. } = recorder;
    let cause = match (proxied, response, overflow) {
        (_, _, Some(overflow)) => return AttemptOutcome::Unknown(overflow),
        (Ok(Ok(())), Some(response), _) => {
            return AttemptOutcome::Response(CallWhole { data: data.freeze(), ..response });
        }
        (Ok(Err(CallError::Failed(failed))), None, _) if failed.not_sent && !is_denial(&failed.error) => {
            return AttemptOutcome::NotSent(failed.error);
        }
        (Ok(Err(CallError::Failed(failed))), ..) => failed.error.message,
        (Ok(_), ..) => "the instance aborted the call".to_owned(),
        (Err(_), ..) => format!("the instance did not respond within {time_max:?}"),
    };
    AttemptOutcome::Unknown(error(ErrorCode::OutcomeUnknown, format!("the call may or may not have run: {cause}")))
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

struct ResponseRecorder<'a> {
    /// The response without its data.
    response: Option<CallWhole>,
    data: BytesMut,
    bytes_max: usize,
    memory: &'a mut MemoryGrant,
    /// Why the response cannot be stored.
    overflow: Option<Error>,
}

impl ResponseRecorder<'_> {
    fn append(&mut self, data: &[u8]) -> Result<(), Error> {
        let bytes = self.data.len() + data.len();
        if bytes > self.bytes_max {
            let message =
                format!("the call has run, but its response exceeds {CALL_BYTES_MAX} bytes and cannot be stored");
            return Err(over(ErrorCode::OutcomeUnknown, BODY_LIMIT, CALL_BYTES_MAX as u64, message));
        }
        if !self.memory.resize(bytes as u64) {
            let max = self.memory.budget().bytes_max().unsigned_abs();
            let message = "the call has run, but the node had no memory for its response";
            return Err(over(ErrorCode::OutcomeUnknown, RESPONSES_LIMIT, max, message));
        }
        self.data.extend_from_slice(data);
        Ok(())
    }
}

impl<P: Protocol> BodySink<P> for ResponseRecorder<'_> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(data, _) => self.append(&data).map_err(|overflow| {
                self.overflow = Some(overflow);
                CallError::Gone
            })?,
            BodyPart::Trailers(trailers) => {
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

impl<P: Protocol> CallClient<P> for ResponseRecorder<'_> {
    async fn head(&mut self, head: P::Response, _: bool) -> Result<(), CallError> {
        let fields = head.fields();
        self.response =
            Some(CallWhole { status: fields.status, headers: copy_headers(fields.headers), ..CallWhole::default() });
        Ok(())
    }

    fn is_answered(&self) -> bool {
        self.response.is_some()
    }
}

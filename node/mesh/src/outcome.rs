//! The result code and duration of a call, for metrics and traces.

use std::sync::Arc;

use tokio::time::Instant;
use weft_cluster::errors::reason;
use weft_proto::v1::ErrorCode;
use weft_telemetry::TraceSpan;

use super::balancer::Tally;
use super::body::{BodyPart, BodySink, CallClient};
use super::failure::CallError;
use super::protocol::{Head, Protocol};

/// The code of a call that its instance has answered without a complaint.
pub(crate) const OK: &str = "OK";
/// Of one that its client has given up.
const CANCELLED: &str = "CANCELLED";
/// Of one that its instance has reset.
const RESET: &str = "RESET";

/// A client of which it is known what the instance has told it.
pub(super) struct Told<'a, C> {
    client: &'a mut C,
    code: &'static str,
}

impl<'a, C> Told<'a, C> {
    /// Nothing yet.
    pub(super) fn new(client: &'a mut C) -> Self {
        Told { client, code: OK }
    }

    /// How the call has ended: a code of the instance's protocol, or of docs/reference/errors.md.
    pub(super) fn code(&self, ended: &Result<(), CallError>) -> &'static str {
        match ended {
            Ok(()) => self.code,
            Err(CallError::Gone) => CANCELLED,
            Err(CallError::Reset(_)) => RESET,
            Err(CallError::Failed(failed)) => reason(failed.error.code()),
        }
    }
}

/// Times a call until it is over, also one that is given up: then it is dropped.
pub(super) struct Timed {
    began: Instant,
    deadline: Option<Instant>,
    code: Option<&'static str>,
    span: Option<TraceSpan>,
    /// Its service's, once that is known: the call is counted there.
    pub(super) tally: Option<Arc<Tally>>,
}

impl Timed {
    /// Begins now. `span`: what is seen of it in its trace.
    pub(super) fn new(deadline: Option<Instant>, span: Option<TraceSpan>) -> Timed {
        Timed { began: Instant::now(), deadline, code: None, span, tally: None }
    }

    /// It is over.
    pub(super) fn ended(&mut self, code: &'static str) {
        self.code = Some(code);
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        let now = Instant::now();
        let given_up = || match self.deadline {
            Some(deadline) if deadline <= now => reason(ErrorCode::Deadline),
            _ => CANCELLED,
        };
        let code = self.code.unwrap_or_else(given_up);
        if let Some(tally) = &self.tally {
            tally.times.note(code, (now - self.began).as_secs_f64());
        }
        if let Some(span) = self.span.as_mut().filter(|_| code != OK) {
            span.failed(code);
        }
    }
}

impl<P: Protocol, C: CallClient<P>> BodySink<P> for Told<'_, C> {
    fn put(&mut self, part: BodyPart<P>) -> impl Future<Output = Result<(), CallError>> + Send {
        if let BodyPart::Trailers(trailers) = &part {
            self.code = trailers.code().unwrap_or(self.code);
        }
        self.client.put(part)
    }

    fn due(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        self.client.due()
    }

    fn attend(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        self.client.attend()
    }
}

impl<P: Protocol, C: CallClient<P>> CallClient<P> for Told<'_, C> {
    fn head(&mut self, head: P::Response, end: bool) -> impl Future<Output = Result<(), CallError>> + Send {
        self.code = head.code().unwrap_or(OK);
        self.client.head(head, end)
    }

    fn interim(&mut self, head: P::Response) -> impl Future<Output = Result<(), CallError>> + Send {
        self.client.interim(head)
    }

    fn is_answered(&self) -> bool {
        self.client.is_answered()
    }
}

//! The direction of a session from the server to the client, with its deadlines and its end when the node stops.

use std::pin::pin;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until};
use weft_cluster_registry::policy::ResponseStatus;
use weft_host::Io;
use weft_mesh::{CallError, ThriftResponse};
use weft_thrift_wire::{
    self as wire, Envelope, Exception, ExceptionType, Message, MessageDecoder, MessageHeader, MessageType, Protocol,
};

use super::table::{Match, RunningCall};
use super::{Relay, append, undecodable};
use crate::connection::{LAST_CALL_WAIT, READ_BYTES};
use crate::metrics::CloseReason;
use crate::{errors, response};

/// The reason why no more responses are sent.
pub(super) enum OutputEnd {
    /// No call is running, and none can start.
    Finished,
    /// The server's connection has ended, or cannot be used any more.
    ServerLost(String),
    /// The client must be disconnected at once.
    Failed(CloseReason),
}

/// The protocol and envelope for responses that match no call. `None` over HTTP, where a response needs a request.
pub(super) type ClientFormat = Option<(Protocol, Envelope)>;

/// Returns the format of a session's first call.
pub(super) fn format_of(call: &Message) -> ClientFormat {
    if matches!(call.envelope, Envelope::Http(_)) {
        return None;
    }
    let (head, _) = MessageHeader::read(&call.payload).ok()?;
    Some((head.protocol, call.envelope.clone().into_response(Vec::new())))
}

impl Relay<'_> {
    /// Sends the server's and Weft's own responses to the client.
    pub(super) async fn relay_responses(
        &self,
        mut server: ReadHalf<&mut Box<dyn Io>>,
        mut client: WriteHalf<&mut Box<dyn Io>>,
        format: ClientFormat,
    ) -> OutputEnd {
        let mut grant = self.frontend.budget.grant();
        let mut messages = self.session.decoder();
        let mut buffer = BytesMut::new();
        let mut output = Vec::new();
        let mut stopped = pin!(self.stop.cancelled());
        let mut timer = pin!(sleep_until(Instant::now()));
        // Once the node is stopping, calls start only until the next response, or until this time.
        let mut last_call_at = None;
        let mut server_lost = None;
        loop {
            let (is_finished, deadline) = {
                let mut table = self.table.lock();
                table.take_local(&mut output);
                table.accepts_calls &= last_call_at.is_none_or(|at| output.is_empty() && Instant::now() < at);
                let last_call_at = if table.accepts_calls { last_call_at } else { None };
                (table.is_finished(), table.next_sweep().into_iter().chain(last_call_at).min())
            };
            if !output.is_empty() {
                self.table_shrunk.notify_one();
                if let Err(reason) = self.frontend.write(&mut client, &std::mem::take(&mut output), &self.stop).await {
                    return OutputEnd::Failed(reason);
                }
            }
            if let Some(reason) = server_lost {
                return OutputEnd::ServerLost(reason);
            }
            if is_finished {
                return OutputEnd::Finished;
            }

            if buffer.len() as u64 != grant.bytes() && !grant.resize(buffer.len() as u64) {
                return OutputEnd::Failed(CloseReason::Memory);
            }
            buffer.reserve(READ_BYTES);
            if let Some(deadline) = deadline.filter(|deadline| *deadline != timer.deadline()) {
                timer.as_mut().reset(deadline);
            }
            tokio::select! {
                biased;
                () = &mut stopped, if last_call_at.is_none() => last_call_at = Some(Instant::now() + LAST_CALL_WAIT),
                () = &mut timer, if deadline.is_some() => {
                    let now = Instant::now();
                    self.table.lock().sweep(now, |call| self.check(call, now), |call, failure| self.fail(call, failure));
                }
                read = server.read_buf(&mut buffer) => {
                    server_lost = match read {
                        Ok(0) => Some("the instance closed the connection".to_owned()),
                        Ok(_) => {
                            let keep_alive = last_call_at.is_none();
                            self.convert_all(&mut messages, &mut buffer, &format, keep_alive, &mut output).err()
                        }
                        Err(error) => Some(format!("the connection to the instance failed: {error}")),
                    };
                }
                () = self.table_changed.notified() => {}
            }
        }
    }

    /// Moves the complete responses from `buffer` to `output`.
    fn convert_all(
        &self,
        messages: &mut MessageDecoder,
        buffer: &mut BytesMut,
        format: &ClientFormat,
        keep_alive: bool,
        output: &mut Vec<u8>,
    ) -> Result<(), String> {
        loop {
            match messages.next(buffer) {
                Ok(message) => {
                    append(output, self.convert(message, format, keep_alive).map_err(|it| undecodable(&it))?)
                }
                Err(wire::Error::Incomplete) => return Ok(()),
                Err(error) => return Err(undecodable(&error)),
            }
            self.table.lock().take_local(output);
        }
    }

    /// Finishes the call that a response belongs to, and returns the response in the client's format.
    fn convert(&self, message: Message, format: &ClientFormat, keep_alive: bool) -> Result<Vec<u8>, wire::Error> {
        let (head, result) = MessageHeader::split(&message.payload)?;
        let matched = self.table.lock().take_match(head.seqid, response::method_of(&head));
        let (protocol, envelope) = match (matched, format) {
            (Match::Running(mut call), _) => {
                let format = (call.routed.request.protocol, std::mem::replace(&mut call.envelope, Envelope::Unframed));
                self.finish(*call, Ok(status_of(&head, &result)));
                format
            }
            (Match::Unknown, Some((protocol, envelope))) => {
                let mut envelope = envelope.clone();
                if let Envelope::Header(header) | Envelope::FramedHeader(header) = &mut envelope {
                    header.seqid = head.seqid as u32;
                }
                (*protocol, envelope)
            }
            (Match::Unknown | Match::Failed, _) => return Ok(Vec::new()),
        };

        let result = wire::translate(head.protocol, protocol, &result, self.frontend.limits())?;
        let answer = ThriftResponse { kind: head.kind, info: message.envelope.headers() };
        let call = MessageHeader { protocol, kind: MessageType::Call, ..head };
        Ok(response::encode(&call, envelope, answer, &result, keep_alive))
    }

    /// Checks that a running call has neither missed its deadline nor lost its permission.
    fn check(&self, call: &RunningCall, now: Instant) -> Result<(), CallError> {
        if call.deadline.is_some_and(|deadline| deadline <= now) {
            return Err(CallError::deadline_exceeded());
        }
        Ok(self.session.authorize(&call.routed.spec(call.caller.clone()), &call.routed.request)?)
    }

    /// Finishes a running call, and returns the error for its client.
    fn fail(&self, call: RunningCall, failure: CallError) -> Vec<u8> {
        let RunningCall { routed, seqid, envelope, .. } = &call;
        let protocol = routed.request.protocol;
        let head = MessageHeader { protocol, kind: MessageType::Call, name: routed.method(), seqid: *seqid };
        let error = errors::of_call(failure.clone());
        let (answer, result) = self.frontend.report_failure(self.remote, routed.service(), &head, error);
        let response = response::encode(&head, envelope.clone(), answer, &result, true);
        self.finish(call, Err(failure));
        response
    }
}

fn status_of(head: &MessageHeader<'_>, result: &[u8]) -> ResponseStatus {
    if head.kind != MessageType::Exception {
        return ResponseStatus::ThriftReply;
    }
    let exception = Exception::read(head.protocol, result);
    ResponseStatus::ThriftException(exception.map_or(ExceptionType::Unknown as i32, |exception| exception.kind))
}

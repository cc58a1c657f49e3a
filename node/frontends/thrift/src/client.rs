//! The client side of one call: buffers the response and watches the connection meanwhile.

use std::future::pending;

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use weft_api::over;
use weft_host::Io;
use weft_mesh::{BodyPart, BodySink, BodySource, CallClient, CallError, ThriftPool, ThriftResponse};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode};

/// The maximum number of bytes to read ahead while a call is in flight. Reading detects a disconnect.
pub(super) const AHEAD_BYTES_MAX: usize = 64 << 10;

/// Collects a call's response, and detects if the client disconnects.
pub(super) struct ResponseCollector<'a> {
    /// The client's connection. `None` for a oneway call, which continues even if the client disconnects.
    io: Option<&'a mut Box<dyn Io>>,
    /// The connection's read buffer, which receives pipelined data.
    buffer: &'a mut BytesMut,
    /// The connection's memory reservation, which grows with the response.
    grant: &'a mut MemoryGrant,
    head: Option<ThriftResponse>,
    result: Vec<u8>,
    bytes_max: usize,
    /// The error to report if the response was rejected for exceeding a limit.
    limit_error: Option<Error>,
}

impl<'a> ResponseCollector<'a> {
    /// Creates a collector for a response of at most `bytes_max` bytes. `io` is `None` for a oneway call.
    pub(super) fn new(
        io: Option<&'a mut Box<dyn Io>>,
        buffer: &'a mut BytesMut,
        grant: &'a mut MemoryGrant,
        bytes_max: usize,
    ) -> ResponseCollector<'a> {
        ResponseCollector { io, buffer, grant, head: None, result: Vec::new(), bytes_max, limit_error: None }
    }

    /// Returns the collected response or the error, given the call's `outcome`.
    pub(super) fn finish(self, outcome: Result<(), CallError>) -> Result<(ThriftResponse, Vec<u8>), CallError> {
        match (outcome, self.limit_error) {
            (Err(_), Some(error)) => Err(error.into()),
            (Err(failure), None) => Err(failure),
            (Ok(()), _) => Ok((self.head.expect("a successful call has a response head"), self.result)),
        }
    }

    fn reject_response(&mut self, limit: &str, max: u64, why: &str) -> CallError {
        let message = format!("the call has run, but {why}: {limit} is {max}");
        self.limit_error = Some(over(ErrorCode::OutcomeUnknown, limit, max, message));
        CallError::Gone
    }
}

impl BodySink<ThriftPool> for ResponseCollector<'_> {
    async fn put(&mut self, part: BodyPart<ThriftPool>) -> Result<(), CallError> {
        let BodyPart::Data(data, _) = part else { return Ok(()) };
        let bytes = self.result.len() + data.len();
        if bytes > self.bytes_max {
            return Err(self.reject_response(
                "thrift.message_bytes_max",
                self.bytes_max as u64,
                "its response is too large",
            ));
        }
        if !self.grant.resize(self.grant.bytes() + data.len() as u64) {
            let max = self.grant.budget().bytes_max().unsigned_abs();
            return Err(self.reject_response("thrift.memory_max", max, "there is no memory for its response"));
        }
        self.result.extend_from_slice(&data);
        Ok(())
    }

    async fn due(&mut self) -> Result<(), CallError> {
        if let Some(io) = &mut self.io {
            while self.buffer.len() < AHEAD_BYTES_MAX {
                self.buffer.reserve(1 << 10);
                if io.read_buf(self.buffer).await.unwrap_or_default() == 0 {
                    return Err(CallError::Gone);
                }
            }
        }
        pending().await
    }
}

impl CallClient<ThriftPool> for ResponseCollector<'_> {
    async fn head(&mut self, head: ThriftResponse, _end: bool) -> Result<(), CallError> {
        // Discard any partial response of an earlier attempt.
        self.result.clear();
        self.head = Some(head);
        Ok(())
    }

    /// Always false: nothing is sent to the client until the response is complete, so a retry remains possible.
    fn is_answered(&self) -> bool {
        false
    }
}

/// The arguments of a call.
pub(super) struct Arguments(pub(super) Option<Bytes>);

impl BodySource<ThriftPool> for Arguments {
    async fn next(&mut self) -> Result<BodyPart<ThriftPool>, CallError> {
        Ok(self.0.take().map_or(BodyPart::End, |data| BodyPart::Data(data, true)))
    }

    fn release(&mut self, _bytes: usize) {}
}

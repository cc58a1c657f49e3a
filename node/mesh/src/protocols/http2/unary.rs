//! Unary gRPC calls made by the node itself.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::Request;
use http::header::{CONTENT_TYPE, TE};
use prost::Message;
use tokio::time::timeout_at;
use tonic::{Code, Status};
use weft_net::http2::hops;
use weft_proto::v1::ErrorCode;

use crate::CallProxy;
use crate::call::CallSpec;
use crate::call::failure::CallError;
use crate::call::protocol::Head;
use crate::protocols::http2::pool::Http2Pool;
use crate::proxy::buffered::BufferedResponse;

/// The size of a gRPC message prefix: the compression flag and the length.
const HEAD_BYTES: usize = 5;

/// The reason why a unary call returned no message.
pub enum UnaryError {
    /// The call failed in transit.
    Failed(CallError),
    /// The instance's error status, or `INTERNAL` if its response is not a complete message.
    Refused(Status),
}

impl CallProxy<Http2Pool> {
    /// Sends a message to a gRPC path and returns the encoded response message.
    ///
    /// # Errors
    /// Fails if the call fails, its deadline passes, or the instance does not return one message.
    pub async fn unary(&self, call: &CallSpec<'_>, path: &str, message: &impl Message) -> Result<Bytes, UnaryError> {
        let head = Request::post(path)
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .header(hops::NAME, hops::write(call.hops + 1))
            .body(())
            .map(|head| head.traced(&call.caller.trace).unwrap_or(head))
            .map_err(|_| {
                UnaryError::Failed(CallError::refused(ErrorCode::Internal, format!("{path:?} is not a valid path")))
            })?;
        let exchange = Box::pin(self.exchange(call, &head, framed(message)));
        let whole = match call.deadline {
            Some(deadline) => {
                timeout_at(deadline, exchange).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()))
            }
            None => exchange.await,
        };
        response_message(&whole.map_err(UnaryError::Failed)?).map_err(UnaryError::Refused)
    }
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut body = BytesMut::with_capacity(HEAD_BYTES + length);
    body.put_u8(0);
    body.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut body);
    body.freeze()
}

fn response_message(whole: &BufferedResponse<Http2Pool>) -> Result<Bytes, Status> {
    for headers in std::iter::once(whole.head.headers()).chain(&whole.trailers) {
        if let Some(status) = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok) {
            return Err(status);
        }
    }
    let incomplete = || Status::internal("the instance's response is not a complete message");
    let mut data = whole.data.clone();
    if data.len() < HEAD_BYTES || data.get_u8() != 0 {
        return Err(incomplete());
    }
    let length = data.get_u32() as usize;
    (length <= data.len()).then(|| data.slice(..length)).ok_or_else(incomplete)
}

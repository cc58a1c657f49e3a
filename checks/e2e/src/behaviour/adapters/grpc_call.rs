//! One call of `weft.v1.Events` on its own HTTP/2 connection. Unlike a generated client, it can be cancelled at will.

use anyhow::{Context, Result, bail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::TcpStream;
use tonic::{Code, Status};

use crate::behaviour::frontend::Rejection;

/// A compression flag and a length.
const PREFIX_BYTES: usize = 5;

pub(super) struct GrpcCall {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
}

impl GrpcCall {
    /// Starts a call with its first message, which is also the last if `unary` is set.
    pub(super) async fn start(address: &str, method: &str, first: &impl Message, unary: bool) -> Result<GrpcCall> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let (client, connection) = h2::client::handshake(socket).await?;
        tokio::spawn(connection);

        let request = Request::post(format!("http://{address}/weft.v1.Events/{method}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(())?;
        let (response, mut requests) = client.ready().await?.send_request(request, false)?;
        requests.send_data(framed(first)?, unary)?;
        let (head, responses) = response.await?.into_parts();
        check_status(&head.headers)?;
        Ok(GrpcCall { requests, responses, buffer: BytesMut::new() })
    }

    pub(super) fn send(&mut self, message: &impl Message) -> Result<()> {
        Ok(self.requests.send_data(framed(message)?, false)?)
    }

    pub(super) fn close_requests(&mut self) -> Result<()> {
        Ok(self.requests.send_data(Bytes::new(), true)?)
    }

    pub(super) fn cancel(mut self) {
        self.requests.send_reset(Reason::CANCEL);
    }

    /// Returns the next message, or `None` if the call has ended with OK. Cancel-safe.
    pub(super) async fn receive<T: Message + Default>(&mut self) -> Result<Option<T>> {
        loop {
            let length = self.buffer.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.buffer.len() >= PREFIX_BYTES + length) {
                self.buffer.advance(PREFIX_BYTES);
                return Ok(Some(T::decode(self.buffer.split_to(length))?));
            }
            let Some(data) = self.responses.data().await.transpose()? else {
                check_status(&self.responses.trailers().await?.context("the call ended without a status")?)?;
                return Ok(None);
            };
            self.responses.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}

fn framed(message: &impl Message) -> Result<Bytes> {
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len().try_into()?);
    message.encode(&mut frame)?;
    Ok(frame.into())
}

fn check_status(headers: &HeaderMap) -> Result<()> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => bail!(Rejection::from(weft_sdk::Error::from(status))),
        _ => Ok(()),
    }
}

//! Calls a Thrift method without arguments, for health checks and format detection.

use std::{fmt, io};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use weft_host::Io;
use weft_proto::v1::ThriftInstance;
use weft_thrift_wire::{Error, Exception, Limits, MessageDecoder, MessageHeader, MessageType, Protocol};

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The response to a call without arguments.
#[derive(Debug)]
pub struct ProbeResponse {
    /// The method name in the response.
    pub name: String,
    /// The `TApplicationException`, if the response is one.
    pub exception: Option<Exception>,
}

/// The reason why a call has no valid response.
#[derive(Debug)]
pub enum ProbeError {
    /// Reading or writing failed.
    Io(io::Error),
    /// The server closed the connection.
    Closed,
    /// The response is malformed.
    Malformed(Error),
    /// The server sent a call instead of a response.
    NotAResponse,
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeError::Io(error) => write!(f, "the Thrift connection failed: {error}"),
            ProbeError::Closed => f.write_str("the server closed the Thrift connection without a response"),
            ProbeError::Malformed(error) => write!(f, "the response does not match the Thrift format: {error}"),
            ProbeError::NotAResponse => f.write_str("the server sent a Thrift call instead of a response"),
        }
    }
}

impl std::error::Error for ProbeError {}

/// Calls `method` of the IDL service `service` on a new connection to `address`.
///
/// # Errors
/// Fails if the server does not send a valid response in `format`.
pub async fn call_without_arguments(
    io: Box<dyn Io>,
    format: &ThriftInstance,
    address: &str,
    service: &str,
    method: &str,
) -> Result<ProbeResponse, ProbeError> {
    let mut io = super::with_compression(io, format);
    send(&mut io, &request(format, address, service, method)).await?;
    receive(&mut io, format).await
}

pub(super) fn request(format: &ThriftInstance, address: &str, service: &str, method: &str) -> Vec<u8> {
    let protocol = super::protocol(format);
    let name = super::method(format, service, method);
    let arguments: &[u8] = if protocol == Protocol::Json { b"{}" } else { &[0] };
    let call = MessageHeader { protocol, kind: MessageType::Call, name: &name, seqid: 0 }.join(arguments);
    super::wrap(format, address, call, 0, &[])
}

pub(super) async fn send(io: &mut (impl AsyncWrite + Unpin), request: &[u8]) -> Result<(), ProbeError> {
    io.write_all(request).await.map_err(ProbeError::Io)?;
    io.flush().await.map_err(ProbeError::Io)
}

pub(super) async fn receive(
    io: &mut (impl AsyncRead + Unpin),
    format: &ThriftInstance,
) -> Result<ProbeResponse, ProbeError> {
    let limits = Limits { message_bytes_max: RESPONSE_BYTES_MAX, ..Limits::default() };
    let mut messages = MessageDecoder::new(super::transport(format), limits);
    let mut buffer = BytesMut::new();
    let response = loop {
        match messages.next(&mut buffer) {
            Err(Error::Incomplete) => {}
            response => break response.map_err(ProbeError::Malformed)?,
        }
        if io.read_buf(&mut buffer).await.map_err(ProbeError::Io)? == 0 {
            break messages.closed(&mut buffer).map_err(|_| ProbeError::Closed)?;
        }
    };

    let (head, result) = MessageHeader::split(&response.payload).map_err(ProbeError::Malformed)?;
    let exception = match head.kind {
        MessageType::Reply => None,
        MessageType::Exception => Some(Exception::read(head.protocol, &result).map_err(ProbeError::Malformed)?),
        MessageType::Call | MessageType::Oneway => return Err(ProbeError::NotAResponse),
    };
    Ok(ProbeResponse { name: head.name.to_owned(), exception })
}

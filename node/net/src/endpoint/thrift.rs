//! The wire format of a Thrift instance, shared by calls and health checks.

mod detect;
mod formats;
mod probe;
mod zlib;

use bytes::Bytes;
use weft_host::Io;
use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{Envelope, Header, Http, Protocol, Transport, ZlibLayer};

pub use detect::{DetectError, Detector};
pub use formats::{DetectedFormats, Registration};
pub use probe::{ProbeError, ProbeResponse, call_without_arguments};
pub use zlib::ZlibStream;

/// THeader's ID for the compact protocol. The binary protocol's is 0.
const HEADER_COMPACT: u32 = 2;

/// Returns the instance's Thrift protocol. The default is binary.
pub fn protocol(format: &ThriftInstance) -> Protocol {
    match format.protocol() {
        ThriftProtocol::Unspecified | ThriftProtocol::Binary => Protocol::Binary,
        ThriftProtocol::Compact => Protocol::Compact,
        ThriftProtocol::Json => Protocol::Json,
    }
}

/// Returns the instance's Thrift transport. The default is framed.
pub fn transport(format: &ThriftInstance) -> Transport {
    match format.transport() {
        ThriftTransport::Unspecified | ThriftTransport::Framed | ThriftTransport::FramedZlib => Transport::Framed,
        ThriftTransport::Unframed | ThriftTransport::Zlib | ThriftTransport::ZlibInFrames => Transport::Unframed,
        ThriftTransport::Header | ThriftTransport::HeaderZlib => Transport::Header,
        ThriftTransport::Http | ThriftTransport::HeaderHttp => Transport::Http,
    }
}

/// Returns the position of zlib in a transport, if it is compressed.
pub fn zlib_layer(transport: ThriftTransport) -> Option<ZlibLayer> {
    match transport {
        ThriftTransport::Zlib | ThriftTransport::FramedZlib | ThriftTransport::HeaderZlib => Some(ZlibLayer::Socket),
        ThriftTransport::ZlibInFrames => Some(ZlibLayer::Frames),
        _ => None,
    }
}

/// Adds the instance's compression, if any, to a new connection.
pub fn with_compression(io: Box<dyn Io>, format: &ThriftInstance) -> Box<dyn Io> {
    match zlib_layer(format.transport()) {
        Some(layer) => Box::new(ZlibStream::new(io, layer, &[])),
        None => io,
    }
}

/// Returns whether a registration specifies both the protocol and the transport, so that nothing has to be detected.
pub fn is_complete(format: &ThriftInstance) -> bool {
    format.protocol() != ThriftProtocol::Unspecified && format.transport() != ThriftTransport::Unspecified
}

/// Returns whether a transport has THeader frames.
pub fn has_theader(transport: ThriftTransport) -> bool {
    matches!(transport, ThriftTransport::Header | ThriftTransport::HeaderHttp | ThriftTransport::HeaderZlib)
}

/// Returns a method's name on the wire, prefixed with the service if the instance is multiplexed.
pub fn method(format: &ThriftInstance, service: &str, method: &str) -> String {
    if format.multiplexed { format!("{service}:{method}") } else { method.to_owned() }
}

/// Wraps a message in the instance's transport. `headers` are sent only with THeader and HTTP.
pub fn wrap(
    format: &ThriftInstance,
    address: &str,
    message: Vec<u8>,
    seqid: i32,
    headers: &[(Bytes, Bytes)],
) -> Vec<u8> {
    let body = if has_theader(format.transport()) {
        let protocol = if protocol(format) == Protocol::Compact { HEADER_COMPACT } else { 0 };
        Envelope::Header(Header { flags: 0, seqid: seqid as u32, protocol, info: headers.to_vec() }).wrap(message)
    } else {
        message
    };
    match transport(format) {
        Transport::Unframed | Transport::Header => body,
        Transport::Framed => Envelope::Framed.wrap(body),
        Transport::Http => {
            let path = if format.http_path.is_empty() { "/" } else { &format.http_path };
            Http::request_with_headers(address, path, headers, &body)
        }
    }
}

//! The wire format of a Thrift instance, shared by calls and health checks.

use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{Envelope, Header, Http, Protocol, Transport};

/// THeader's number of the compact protocol; binary has 0.
const HEADER_COMPACT: u32 = 2;

/// Returns the instance's Thrift protocol. The default is binary.
pub fn protocol(speaks: &ThriftInstance) -> Protocol {
    match speaks.protocol() {
        ThriftProtocol::Unspecified | ThriftProtocol::Binary => Protocol::Binary,
        ThriftProtocol::Compact => Protocol::Compact,
        ThriftProtocol::Json => Protocol::Json,
    }
}

/// Returns the instance's Thrift transport. The default is framed.
pub fn transport(speaks: &ThriftInstance) -> Transport {
    match speaks.transport() {
        ThriftTransport::Unspecified | ThriftTransport::Framed => Transport::Framed,
        ThriftTransport::Unframed => Transport::Unframed,
        ThriftTransport::Header => Transport::Header,
        ThriftTransport::Http => Transport::Http,
    }
}

/// Returns a method's name on the wire, prefixed with the service if the instance is multiplexed.
pub fn method(speaks: &ThriftInstance, service: &str, method: &str) -> String {
    if speaks.multiplexed { format!("{service}:{method}") } else { method.to_owned() }
}

/// Wraps a message in the instance's transport. `info` is sent only with THeader.
pub fn wrap(
    speaks: &ThriftInstance,
    address: &str,
    message: Vec<u8>,
    seqid: i32,
    info: &[(String, String)],
) -> Vec<u8> {
    match transport(speaks) {
        Transport::Unframed => message,
        Transport::Framed => Envelope::Framed.wrap(message),
        Transport::Header => {
            let protocol = if protocol(speaks) == Protocol::Compact { HEADER_COMPACT } else { 0 };
            let header = Header { flags: 0, seqid: seqid as u32, protocol, info: info.to_vec() };
            Envelope::Header(header).wrap(message)
        }
        Transport::Http => {
            let path = if speaks.http_path.is_empty() { "/" } else { &speaks.http_path };
            Http::request(address, path, &message)
        }
    }
}

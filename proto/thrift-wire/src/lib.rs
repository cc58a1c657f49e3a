//! The Apache Thrift wire formats: transport detection, message framing, message headers, exceptions, THeader, HTTP, and translation
//! between the binary and compact protocols. None of it needs an IDL.
//!
//! The crate does no I/O, and malformed input returns an error instead of panicking. Every length and count is checked against
//! [`Limits`] before memory is allocated for it.
//!
//! ```text
//! detect(first bytes) -> Transport      framed, unframed, THeader, HTTP, or TLS or zlib around one of them
//! MessageDecoder::next(buffer)          a complete message and its transport metadata
//! MessageHeader::split(payload)         the method, and its argument or result struct
//! field(body, ids) -> its bytes         one field of the struct
//! translate(body)                       the same struct in another protocol
//! Tree::read(body), write(protocol)     the fully decoded struct, for tools and callers that have the IDL
//! Envelope::wrap(payload) -> bytes      a message, framed for a connection
//! ```

mod binary;
mod compact;
mod cursor;
mod detect;
mod error;
mod exception;
mod field;
mod head;
mod http;
mod http_headers;
mod json;
mod messages;
mod single;
mod theader;
mod translate;
mod tree;
mod typed_json;
mod value;
mod walk;

pub use detect::{Opening, Transport, ZlibLayer, detect};
pub use error::Error;
pub use exception::{Exception, ExceptionType};
pub use field::{field, is_field_repeated};
pub use head::{MessageHeader, MessageType, NAME_BYTES_MAX, Protocol};
pub use http::{HTTP_HEAD_BYTES_MAX, Http};
pub use messages::{Envelope, Message, MessageDecoder};
pub use single::is_single_struct;
pub use theader::{Header, Headers};
pub use translate::translate;
pub use tree::Tree;
pub use value::Kind;

/// Limits on decoding a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a message, including its frame or header.
    pub message_bytes_max: usize,
    /// Maximum nesting of structs and containers.
    pub depth_max: usize,
    /// Maximum number of values in a [`Tree`]. A decoded value takes more memory than its encoding.
    pub values_max: usize,
}

impl Default for Limits {
    /// 16 MiB plus 64 KiB for framing, and a depth of 64 as in Thrift's own libraries. The number of values is
    /// unlimited.
    fn default() -> Self {
        Limits { message_bytes_max: (16 << 20) + (64 << 10), depth_max: 64, values_max: usize::MAX }
    }
}

#[cfg(test)]
mod tests;

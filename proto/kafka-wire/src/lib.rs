//! The Kafka wire protocol: framing, request and response messages, and record batches. This crate does no I/O.
//!
//! Input is untrusted. Every length and count is checked against the bytes that remain, nothing is allocated in advance from
//! a count, and [`ELEMENTS_MAX`] and [`TEXT_BYTES_MAX`] bound the memory of a decoded message.

mod api;
pub mod consumer;
mod error_code;
mod field;
mod frame;
pub mod messages;
mod reader;
pub mod records;
#[cfg(test)]
mod tests;
mod uuid;
mod writer;

pub use api::{ApiKey, Message, Request};
pub use error_code::ErrorCode;
pub use frame::{Frame, RequestHeader, decode_response, encode_request, encode_response};
pub use reader::{DecodeError, ELEMENTS_MAX, Reader, TEXT_BYTES_MAX};
pub use uuid::Uuid;
pub use writer::Writer;

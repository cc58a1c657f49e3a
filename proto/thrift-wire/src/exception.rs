//! TApplicationException, for errors that the IDL does not declare.

use crate::value::Value;
use crate::walk::{Encoding, Step, Walk};
use crate::{Error, Limits, Protocol, binary, compact};

/// The fields of a TApplicationException.
const MESSAGE_ID: i16 = 1;
const KIND_ID: i16 = 2;

/// The types of TApplicationException that Weft uses.
///
/// Source: apache/thrift, lib/cpp/src/thrift/TApplicationException.h.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceptionType {
    /// None of the others.
    Unknown = 0,
    /// The method is unknown, or no service has it.
    UnknownMethod = 1,
    /// A message that is not a call.
    InvalidMessageType = 2,
    /// The reply is for a different method.
    WrongMethodName = 3,
    /// The reply is for a different call.
    BadSequenceId = 4,
    /// The reply has no result.
    MissingResult = 5,
    /// An internal error.
    InternalError = 6,
    /// A protocol violation.
    ProtocolError = 7,
}

/// A TApplicationException, which every client can decode without the IDL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exception {
    /// An [`ExceptionType`], or another number.
    pub kind: i32,
    /// A human-readable description.
    pub message: String,
}

impl Exception {
    /// Encodes the exception as a message body in `protocol`.
    pub fn write(&self, protocol: Protocol) -> Vec<u8> {
        let fields = [(MESSAGE_ID, Value::Bytes(self.message.as_bytes())), (KIND_ID, Value::I32(self.kind))];
        let Some(encoding) = protocol.encoding() else {
            return serde_json::json!({ "1": { "str": self.message }, "2": { "i32": self.kind } }).to_string().into();
        };
        let mut out = Vec::with_capacity(self.message.len() + 16);
        let mut last_id = 0;
        for (id, value) in &fields {
            match encoding {
                Encoding::Binary => {
                    binary::put_field(&mut out, *id, value.kind());
                    binary::put_value(&mut out, value);
                }
                Encoding::Compact => {
                    compact::put_field(&mut out, last_id, *id, value);
                    compact::put_value(&mut out, value);
                }
            }
            last_id = *id;
        }
        out.push(0);
        out
    }

    /// Reads the body of a message whose type is `Exception`.
    ///
    /// # Errors
    /// The body is malformed. Missing fields are accepted, because some servers omit the type.
    pub fn read(protocol: Protocol, body: &[u8]) -> Result<Exception, Error> {
        let mut exception = Exception { kind: ExceptionType::Unknown as i32, message: String::new() };
        let Some(encoding) = protocol.encoding() else {
            let fields: serde_json::Value =
                serde_json::from_slice(body).map_err(|_| Error::Json("an exception is an object"))?;
            exception.message = fields["1"]["str"].as_str().unwrap_or_default().to_owned();
            exception.kind = fields["2"]["i32"].as_i64().and_then(|kind| kind.try_into().ok()).unwrap_or_default();
            return Ok(exception);
        };
        let mut walk = Walk::new(encoding, 0, Limits { message_bytes_max: body.len(), ..Limits::default() });
        loop {
            match walk.next(body)? {
                Step::End(true) => return Ok(exception),
                Step::Value(Some(MESSAGE_ID), Value::Bytes(text)) => {
                    exception.message = String::from_utf8_lossy(text).into_owned();
                }
                Step::Value(Some(KIND_ID), Value::I32(kind)) => exception.kind = kind,
                _ => {}
            }
        }
    }
}

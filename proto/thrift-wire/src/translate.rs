//! Translates structs between the binary and compact protocols.

use bytes::Bytes;

use crate::value::Value;
use crate::walk::{Encoding, Step, Walk};
use crate::{Error, Limits, Protocol, binary, compact};

/// Re-encodes the struct `body` from one protocol to another.
///
/// # Errors
/// `Untranslatable` between JSON and any other protocol. It also fails if `body` is malformed or the result is too
/// large.
pub fn translate(from: Protocol, to: Protocol, body: &Bytes, limits: Limits) -> Result<Bytes, Error> {
    let (Some(read), Some(write)) = (from.encoding(), to.encoding()) else {
        return if from == to {
            Ok(body.clone())
        } else {
            Err(Error::Untranslatable { from: from.name(), to: to.name() })
        };
    };
    if read == write {
        return Ok(body.clone());
    }
    let mut writer = Writer { encoding: write, out: Vec::with_capacity(body.len() * 2), last_ids: vec![0] };
    let mut walk = Walk::new(read, 0, limits);
    loop {
        match walk.next(body)? {
            Step::Value(field, value) => writer.value(field, &value),
            Step::End(outermost) => {
                writer.end();
                if outermost {
                    return Ok(writer.out.into());
                }
            }
        }
        // A small number in compact has up to eight times as many bytes in binary.
        if writer.out.len() > limits.message_bytes_max {
            let bytes = writer.out.len() as u64;
            return Err(Error::TooLarge { what: "a translated message", bytes, max: limits.message_bytes_max });
        }
    }
}

struct Writer {
    encoding: Encoding,
    out: Vec<u8>,
    /// The last field's id of each struct that is open.
    last_ids: Vec<i16>,
}

impl Writer {
    fn value(&mut self, field: Option<i16>, value: &Value<'_>) {
        match self.encoding {
            Encoding::Binary => {
                if let Some(id) = field {
                    binary::put_field(&mut self.out, id, value.kind());
                }
                binary::put_value(&mut self.out, value);
            }
            Encoding::Compact => {
                if let Some(id) = field {
                    let last_id = self.last_ids.last_mut().expect("a field is in a struct");
                    compact::put_field(&mut self.out, std::mem::replace(last_id, id), id, value);
                }
                // A bool field's value is encoded in its header.
                if field.is_none() || !matches!(value, Value::Bool(_)) {
                    compact::put_value(&mut self.out, value);
                }
            }
        }
        if let Value::Struct = value {
            self.last_ids.push(0);
        }
    }

    fn end(&mut self) {
        self.last_ids.pop();
        self.out.push(0);
    }
}

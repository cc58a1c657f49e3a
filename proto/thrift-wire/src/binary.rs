//! Values in the binary protocol: fixed-width and big-endian.
//!
//! Source: apache/thrift, doc/specs/thrift-binary-protocol.md.

use crate::Error;
use crate::cursor::Cursor;
use crate::value::{Kind, Value};

/// The next field's type and id; `None` at the end of the struct.
pub(crate) fn field(cursor: &mut Cursor<'_>) -> Result<Option<(Kind, i16)>, Error> {
    match cursor.u8()? {
        0 => Ok(None),
        code => Ok(Some((Kind::of_binary(code)?, i16::from_be_bytes(cursor.array()?)))),
    }
}

pub(crate) fn value<'a>(kind: Kind, cursor: &mut Cursor<'a>) -> Result<Value<'a>, Error> {
    Ok(match kind {
        Kind::Bool => Value::Bool(cursor.u8()? != 0),
        Kind::I8 => Value::I8(i8::from_be_bytes(cursor.array()?)),
        Kind::I16 => Value::I16(i16::from_be_bytes(cursor.array()?)),
        Kind::I32 => Value::I32(i32::from_be_bytes(cursor.array()?)),
        Kind::I64 => Value::I64(i64::from_be_bytes(cursor.array()?)),
        Kind::Double => Value::Double(u64::from_be_bytes(cursor.array()?)),
        Kind::Uuid => Value::Uuid(cursor.array()?),
        Kind::Bytes => {
            let length = i32::from_be_bytes(cursor.array()?);
            Value::Bytes(cursor.string(length.into())?)
        }
        Kind::Struct => Value::Struct,
        Kind::List | Kind::Set => {
            let code = cursor.u8()?;
            let count = count(cursor)?;
            let element = element(code, count)?;
            cursor.allow("a container", u64::from(count) * bytes_min(element))?;
            if kind == Kind::List { Value::List(element, count) } else { Value::Set(element, count) }
        }
        Kind::Map => {
            let codes: [u8; 2] = cursor.array()?;
            let count = count(cursor)?;
            let key = element(codes[0], count)?;
            let value = element(codes[1], count)?;
            cursor.allow("a map", u64::from(count) * (bytes_min(key) + bytes_min(value)))?;
            Value::Map(key, value, count)
        }
    })
}

fn count(cursor: &mut Cursor<'_>) -> Result<u32, Error> {
    let length = i32::from_be_bytes(cursor.array()?);
    u32::try_from(length).map_err(|_| Error::Length { what: "a container", length: length.into() })
}

/// An empty container may have the element type 0 (none), for example if it was read from the compact protocol.
fn element(code: u8, count: u32) -> Result<Kind, Error> {
    if code == 0 && count == 0 { Ok(Kind::I8) } else { Kind::of_binary(code) }
}

/// Returns the encoded size of a fixed-width type.
pub(crate) fn width(kind: Kind) -> Option<usize> {
    match kind {
        Kind::Bool | Kind::I8 => Some(1),
        Kind::I16 => Some(2),
        Kind::I32 => Some(4),
        Kind::I64 | Kind::Double => Some(8),
        Kind::Uuid => Some(16),
        Kind::Bytes | Kind::Struct | Kind::Map | Kind::Set | Kind::List => None,
    }
}

fn bytes_min(kind: Kind) -> u64 {
    match kind {
        Kind::Bytes => 4,
        Kind::Map => 6,
        Kind::Set | Kind::List => 5,
        Kind::Struct => 1,
        fixed => width(fixed).unwrap_or(1) as u64,
    }
}

pub(crate) fn put_field(out: &mut Vec<u8>, id: i16, kind: Kind) {
    out.push(kind.binary());
    out.extend_from_slice(&id.to_be_bytes());
}

pub(crate) fn put_value(out: &mut Vec<u8>, value: &Value<'_>) {
    match value {
        Value::Bool(value) => out.push((*value).into()),
        Value::I8(value) => out.extend_from_slice(&value.to_be_bytes()),
        Value::I16(value) => out.extend_from_slice(&value.to_be_bytes()),
        Value::I32(value) => out.extend_from_slice(&value.to_be_bytes()),
        Value::I64(value) => out.extend_from_slice(&value.to_be_bytes()),
        Value::Double(bits) => out.extend_from_slice(&bits.to_be_bytes()),
        Value::Uuid(bytes) => out.extend_from_slice(bytes),
        Value::Bytes(bytes) => {
            out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
            out.extend_from_slice(bytes);
        }
        Value::Struct => {}
        Value::List(element, count) | Value::Set(element, count) => {
            out.push(element.binary());
            out.extend_from_slice(&count.to_be_bytes());
        }
        Value::Map(key, value, count) => {
            out.extend_from_slice(&[key.binary(), value.binary()]);
            out.extend_from_slice(&count.to_be_bytes());
        }
    }
}

//! Values in the compact protocol: varints, and field IDs as deltas from the previous ID.
//!
//! Source: apache/thrift, doc/specs/thrift-compact-protocol.md.

use crate::Error;
use crate::cursor::{Cursor, put_varint, put_zigzag};
use crate::value::{Kind, Value};

/// A list with at least this many elements stores its size in a separate varint.
const SHORT_COUNT_MAX: u32 = 15;

/// Reads the next field's type and ID, and for a bool the value, which is encoded in the type. Returns `None` at the
/// end of the struct.
pub(crate) fn field(cursor: &mut Cursor<'_>, last_id: i16) -> Result<Option<(Kind, i16, Option<bool>)>, Error> {
    let byte = cursor.u8()?;
    let distance = byte >> 4;
    let code = byte & 0x0f;
    if code == 0 {
        return Ok(None);
    }
    let kind = Kind::of_compact(code)?;
    let id = match distance {
        0 => cursor.zigzag(16)? as i16,
        distance => last_id.wrapping_add(distance.into()),
    };
    Ok(Some((kind, id, (kind == Kind::Bool).then_some(code == 1))))
}

pub(crate) fn value<'a>(kind: Kind, cursor: &mut Cursor<'a>) -> Result<Value<'a>, Error> {
    Ok(match kind {
        // In a container: 1 is true, and false is 2 or, from some writers, 0.
        Kind::Bool => Value::Bool(cursor.u8()? == 1),
        Kind::I8 => Value::I8(i8::from_be_bytes(cursor.array()?)),
        Kind::I16 => Value::I16(cursor.zigzag(16)? as i16),
        Kind::I32 => Value::I32(cursor.zigzag(32)? as i32),
        Kind::I64 => Value::I64(cursor.zigzag(64)?),
        Kind::Double => Value::Double(u64::from_le_bytes(cursor.array()?)),
        Kind::Uuid => Value::Uuid(cursor.array()?),
        Kind::Bytes => {
            let length = cursor.varint(32)?;
            Value::Bytes(cursor.string(length as i64)?)
        }
        Kind::Struct => Value::Struct,
        Kind::List | Kind::Set => {
            let byte = cursor.u8()?;
            let count = match u32::from(byte >> 4) {
                SHORT_COUNT_MAX => count(cursor)?,
                count => count,
            };
            let element = element(byte & 0x0f, count)?;
            cursor.allow("a container", u64::from(count) * bytes_min(element))?;
            if kind == Kind::List { Value::List(element, count) } else { Value::Set(element, count) }
        }
        Kind::Map => match count(cursor)? {
            // An empty map is this one byte, without types.
            0 => Value::Map(Kind::I8, Kind::I8, 0),
            count => {
                let byte = cursor.u8()?;
                let key = Kind::of_compact(byte >> 4)?;
                let value = Kind::of_compact(byte & 0x0f)?;
                cursor.allow("a map", u64::from(count) * (bytes_min(key) + bytes_min(value)))?;
                Value::Map(key, value, count)
            }
        },
    })
}

fn count(cursor: &mut Cursor<'_>) -> Result<u32, Error> {
    let count = cursor.varint(32)?;
    // Thrift libraries read the count as an i32.
    let length = i64::from(count as u32 as i32);
    u32::try_from(length).map_err(|_| Error::Length { what: "a container", length })
}

fn element(code: u8, count: u32) -> Result<Kind, Error> {
    if code == 0 && count == 0 { Ok(Kind::I8) } else { Kind::of_compact(code) }
}

fn bytes_min(kind: Kind) -> u64 {
    match kind {
        Kind::Double => 8,
        Kind::Uuid => 16,
        _ => 1,
    }
}

/// Writes a field header. It needs `value` because a bool is encoded in the type.
pub(crate) fn put_field(out: &mut Vec<u8>, last_id: i16, id: i16, value: &Value<'_>) {
    let code = if let Value::Bool(false) = value { 2 } else { value.kind().compact() };
    match id.checked_sub(last_id) {
        Some(distance @ 1..=15) => out.push((distance as u8) << 4 | code),
        _ => {
            out.push(code);
            put_zigzag(out, id.into());
        }
    }
}

pub(crate) fn put_value(out: &mut Vec<u8>, value: &Value<'_>) {
    match value {
        Value::Bool(value) => out.push(if *value { 1 } else { 2 }),
        Value::I8(value) => out.extend_from_slice(&value.to_be_bytes()),
        Value::I16(value) => put_zigzag(out, (*value).into()),
        Value::I32(value) => put_zigzag(out, (*value).into()),
        Value::I64(value) => put_zigzag(out, *value),
        Value::Double(bits) => out.extend_from_slice(&bits.to_le_bytes()),
        Value::Uuid(bytes) => out.extend_from_slice(bytes),
        Value::Bytes(bytes) => {
            put_varint(out, bytes.len() as u64);
            out.extend_from_slice(bytes);
        }
        Value::Struct => {}
        Value::List(element, count) | Value::Set(element, count) if *count < SHORT_COUNT_MAX => {
            out.push((*count as u8) << 4 | element.compact());
        }
        Value::List(element, count) | Value::Set(element, count) => {
            out.push(0xf0 | element.compact());
            put_varint(out, (*count).into());
        }
        Value::Map(_, _, 0) => out.push(0),
        Value::Map(key, value, count) => {
            put_varint(out, (*count).into());
            out.push(key.compact() << 4 | value.compact());
        }
    }
}

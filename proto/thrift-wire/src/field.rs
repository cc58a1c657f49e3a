//! Extracts one field from an encoded struct.

use std::borrow::Cow;

use crate::value::Value;
use crate::walk::{Step, Walk};
use crate::{Error, Limits, Protocol};

/// Returns the value of one field of the struct `body`, as bytes that are the same in the binary and compact protocols:
/// strings verbatim, and numbers as 8 big-endian bytes. `path` holds the field IDs, outermost first.
///
/// Returns `None` if the field is missing or is a struct or container, and always for JSON, which would need a full
/// parse.
///
/// # Errors
/// The struct is malformed or truncated before the field.
pub fn field<'a>(
    protocol: Protocol,
    body: &'a [u8],
    path: &[i16],
    limits: Limits,
) -> Result<Option<Cow<'a, [u8]>>, Error> {
    let (Some(encoding), Some((mut wanted, mut path))) = (protocol.encoding(), path.split_first()) else {
        return Ok(None);
    };
    let mut walk = Walk::new(encoding, 0, limits);
    // The number of open structs that are not on the path.
    let mut beside = 0;
    loop {
        match walk.next(body)? {
            Step::Value(id, value) => {
                let is_wanted = beside == 0 && id == Some(*wanted);
                match (value, path.split_first()) {
                    (Value::Struct, Some(next)) if is_wanted => (wanted, path) = next,
                    (Value::Struct, _) => beside += 1,
                    (value, None) if is_wanted => return Ok(bytes(value)),
                    _ => {}
                }
            }
            Step::End(_) if beside > 0 => beside -= 1,
            Step::End(_) => return Ok(None),
        }
    }
}

/// Returns whether the field at `path`, or a struct on the way to it, occurs more than once. Servers use the last occurrence that has
/// the right type, and [`field`] the first.
///
/// # Errors
/// The struct is malformed or truncated.
pub fn is_field_repeated(protocol: Protocol, body: &[u8], path: &[i16], limits: Limits) -> Result<bool, Error> {
    let Some(encoding) = protocol.encoding() else { return Ok(false) };
    let mut walk = Walk::new(encoding, 0, limits);
    // The number of IDs of the path that have been seen, and of open structs on and beside it.
    let mut seen = 0;
    let mut depth = 0;
    let mut beside = 0;
    loop {
        match walk.next(body)? {
            Step::Value(id, value) => {
                let is_on_path = beside == 0 && id.is_some() && id.as_ref() == path.get(depth);
                if is_on_path && seen > depth {
                    return Ok(true);
                }
                seen += usize::from(is_on_path);
                match value {
                    Value::Struct if is_on_path => depth += 1,
                    Value::Struct => beside += 1,
                    _ => {}
                }
            }
            Step::End(_) if beside > 0 => beside -= 1,
            Step::End(_) if depth > 0 => depth -= 1,
            Step::End(_) => return Ok(false),
        }
    }
}

fn bytes(value: Value<'_>) -> Option<Cow<'_, [u8]>> {
    let number = |value: i64| Some(Cow::Owned(value.to_be_bytes().to_vec()));
    match value {
        Value::Bool(value) => number(value.into()),
        Value::I8(value) => number(value.into()),
        Value::I16(value) => number(value.into()),
        Value::I32(value) => number(value.into()),
        Value::I64(value) => number(value),
        Value::Double(bits) => Some(Cow::Owned(bits.to_be_bytes().to_vec())),
        Value::Uuid(bytes) => Some(Cow::Owned(bytes.to_vec())),
        Value::Bytes(bytes) => Some(Cow::Borrowed(bytes)),
        Value::Struct | Value::List(..) | Value::Set(..) | Value::Map(..) => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::translate;

    /// 1: a list of structs that have a field 2; 2: a struct with 1: "in" and 3: 7; 3: -5; 4: true.
    const BINARY: &[u8] = &[
        15, 0, 1, 12, 0, 0, 0, 1, 8, 0, 2, 0, 0, 0, 9, 0, // 1
        12, 0, 2, 11, 0, 1, 0, 0, 0, 2, b'i', b'n', 6, 0, 3, 0, 7, 0, // 2
        10, 0, 3, 255, 255, 255, 255, 255, 255, 255, 251, // 3
        2, 0, 4, 1, 0, // 4
    ];

    #[test]
    fn finds_a_repeated_field_only_on_its_path() {
        let twice = [&BINARY[..BINARY.len() - 1], &[12, 0, 2, 0, 2, 0, 4, 0, 0]].concat();
        for (path, expected) in [(&[2, 1][..], true), (&[4], true), (&[3], false), (&[1], false), (&[9], false)] {
            assert_eq!(is_field_repeated(Protocol::Binary, BINARY, path, Limits::default()), Ok(false), "{path:?}");
            assert_eq!(is_field_repeated(Protocol::Binary, &twice, path, Limits::default()), Ok(expected), "{path:?}");
        }
    }

    #[test]
    fn a_field_is_found_and_has_the_same_bytes_in_both_protocols() {
        let limits = Limits::default();
        let binary = Bytes::from_static(BINARY);
        let compact = translate(Protocol::Binary, Protocol::Compact, &binary, limits).expect("a whole struct");
        let seven = 7i64.to_be_bytes();
        let table: [(&[i16], Option<&[u8]>); 9] = [
            (&[2, 1], Some(b"in")),
            (&[2, 3], Some(&seven)),
            (&[3], Some(&[255, 255, 255, 255, 255, 255, 255, 251])),
            (&[4], Some(&[0, 0, 0, 0, 0, 0, 0, 1])),
            (&[1], None),
            (&[2], None),
            (&[2, 2], None),
            (&[5], None),
            (&[], None),
        ];
        for (protocol, body) in [(Protocol::Binary, &binary), (Protocol::Compact, &compact)] {
            for (path, wanted) in table {
                let found = field(protocol, body, path, limits).expect("a whole struct");
                assert_eq!(found.as_deref(), wanted, "{protocol:?} {path:?}");
            }
            assert_eq!(field(protocol, &body[..body.len() - 1], &[9], limits), Err(Error::Incomplete));
        }
        assert_eq!(field(Protocol::Json, b"{}", &[1], limits), Ok(None));
    }
}

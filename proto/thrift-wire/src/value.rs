//! The value model shared by the binary and compact protocols.

use crate::Error;

/// The type of a value, without the element types of containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the IDL")]
pub enum Kind {
    Bool,
    I8,
    I16,
    I32,
    I64,
    Double,
    /// A string or binary.
    Bytes,
    Struct,
    Map,
    Set,
    List,
    Uuid,
}

/// Each kind with its number in the binary and in the compact protocol. Source: apache/thrift, TProtocol.h and
/// doc/specs/thrift-compact-protocol.md.
const CODES: [(Kind, u8, u8); 12] = [
    (Kind::Bool, 2, 1),
    (Kind::I8, 3, 3),
    (Kind::Double, 4, 7),
    (Kind::I16, 6, 4),
    (Kind::I32, 8, 5),
    (Kind::I64, 10, 6),
    (Kind::Bytes, 11, 8),
    (Kind::Struct, 12, 12),
    (Kind::Map, 13, 11),
    (Kind::Set, 14, 10),
    (Kind::List, 15, 9),
    (Kind::Uuid, 16, 13),
];

impl Kind {
    pub(crate) fn of_binary(code: u8) -> Result<Kind, Error> {
        let found = CODES.iter().find(|(_, binary, _)| *binary == code);
        found.map(|(kind, ..)| *kind).ok_or(Error::ValueType(code))
    }

    /// Parses a compact type code. Both 1 and 2 mean bool.
    pub(crate) fn of_compact(code: u8) -> Result<Kind, Error> {
        let code = if code == 2 { 1 } else { code };
        let found = CODES.iter().find(|(.., compact)| *compact == code);
        found.map(|(kind, ..)| *kind).ok_or(Error::ValueType(code))
    }

    pub(crate) fn binary(self) -> u8 {
        self.codes().1
    }

    pub(crate) fn compact(self) -> u8 {
        self.codes().2
    }

    fn codes(self) -> (Kind, u8, u8) {
        *CODES.iter().find(|(kind, ..)| *kind == self).expect("every kind has its codes")
    }
}

/// A scalar value, or the header of a struct or container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    Bool(bool),
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    /// The IEEE 754 bits.
    Double(u64),
    /// A string or binary. The wire format does not distinguish them.
    Bytes(&'a [u8]),
    Uuid([u8; 16]),
    Struct,
    List(Kind, u32),
    Set(Kind, u32),
    Map(Kind, Kind, u32),
}

impl Value<'_> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Value::Bool(_) => Kind::Bool,
            Value::I8(_) => Kind::I8,
            Value::I16(_) => Kind::I16,
            Value::I32(_) => Kind::I32,
            Value::I64(_) => Kind::I64,
            Value::Double(_) => Kind::Double,
            Value::Bytes(_) => Kind::Bytes,
            Value::Uuid(_) => Kind::Uuid,
            Value::Struct => Kind::Struct,
            Value::List(..) => Kind::List,
            Value::Set(..) => Kind::Set,
            Value::Map(..) => Kind::Map,
        }
    }
}

//! Conversions between Rust values and Thrift values.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use weft_thrift_wire::{Error, Kind, Limits, Protocol, Tree};

/// Accepts base64 with or without padding, because Thrift libraries differ.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// How a protocol represents the `binary` type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Raw bytes.
    Plain,
    /// Base64 text, as in the JSON protocol.
    Base64,
}

impl Form {
    /// Returns the representation that `protocol` uses.
    pub fn of(protocol: Protocol) -> Form {
        if protocol == Protocol::Json { Form::Base64 } else { Form::Plain }
    }

    /// Decodes a message body in any protocol.
    ///
    /// # Errors
    /// The body is not a valid struct, or exceeds `limits`.
    pub fn read(protocol: Protocol, body: &[u8], limits: Limits) -> Result<Tree, Error> {
        match Form::of(protocol) {
            Form::Plain => Tree::read(protocol, body, limits),
            Form::Base64 => Tree::of_json(body, limits),
        }
    }
}

/// A value that does not match the IDL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdlMismatch {
    /// The names of the enclosing fields, outermost first.
    path: Vec<&'static str>,
    problem: String,
}

impl IdlMismatch {
    pub(crate) fn new(problem: impl Into<String>) -> IdlMismatch {
        IdlMismatch { path: Vec::new(), problem: problem.into() }
    }

    fn not(tree: &Tree, wanted: impl fmt::Display) -> IdlMismatch {
        IdlMismatch::new(format!("is a value of the type {:?}; weft.thrift has {wanted}", tree.kind()))
    }

    /// Prepends an enclosing field to the path.
    pub(crate) fn within(mut self, field: &'static str) -> IdlMismatch {
        self.path.insert(0, field);
        self
    }
}

impl fmt::Display for IdlMismatch {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{} {}", self.path.join("."), self.problem)
    }
}

/// A Rust type that can be a Thrift field, argument or result.
pub trait Value: Sized {
    /// The wire type.
    const KIND: Kind;

    /// Returns the type's name in the IDL, or `enum` for any enum.
    fn idl() -> String;

    /// Returns the default for a missing field, or `None` if the field is required.
    fn absent() -> Option<Self>;

    /// Converts from a Thrift value.
    ///
    /// # Errors
    /// The value has the wrong type or is out of range.
    fn read(tree: Tree, form: Form) -> Result<Self, IdlMismatch>;

    /// Converts to a Thrift value. `None` omits the field.
    fn write(self, form: Form) -> Option<Tree>;
}

/// Implements `Value` for a type that maps directly to a wire type.
macro_rules! plain {
    ($type:ty, $kind:ident, $idl:literal) => {
        impl Value for $type {
            const KIND: Kind = Kind::$kind;

            fn idl() -> String {
                $idl.to_owned()
            }

            fn absent() -> Option<Self> {
                Some(Self::default())
            }

            fn read(tree: Tree, _: Form) -> Result<Self, IdlMismatch> {
                if let Tree::$kind(value) = tree { Ok(value) } else { Err(IdlMismatch::not(&tree, $idl)) }
            }

            fn write(self, _: Form) -> Option<Tree> {
                Some(Tree::$kind(self))
            }
        }
    };
}

plain!(bool, Bool, "bool");
plain!(i64, I64, "i64");
plain!(f64, Double, "double");

/// Implements `Value` for an unsigned integer. Thrift has only signed ones, so writing saturates.
macro_rules! unsigned {
    ($type:ty, $kind:ident, $signed:ty, $idl:literal) => {
        impl Value for $type {
            const KIND: Kind = Kind::$kind;

            fn idl() -> String {
                $idl.to_owned()
            }

            fn absent() -> Option<Self> {
                Some(0)
            }

            fn read(tree: Tree, _: Form) -> Result<Self, IdlMismatch> {
                let Tree::$kind(value) = tree else { return Err(IdlMismatch::not(&tree, $idl)) };
                value.try_into().map_err(|_| IdlMismatch::new(format!("is {value}; it cannot be below 0")))
            }

            fn write(self, _: Form) -> Option<Tree> {
                Some(Tree::$kind(<$signed>::try_from(self).unwrap_or(<$signed>::MAX)))
            }
        }
    };
}

unsigned!(u32, I32, i32, "i32");
unsigned!(u64, I64, i64, "i64");

/// An enum: `weft.v1` uses `i32` for nothing else. 0 means unspecified, and is omitted.
impl Value for i32 {
    const KIND: Kind = Kind::I32;

    fn idl() -> String {
        "enum".to_owned()
    }

    fn absent() -> Option<i32> {
        Some(0)
    }

    fn read(tree: Tree, _: Form) -> Result<i32, IdlMismatch> {
        if let Tree::I32(value) = tree { Ok(value) } else { Err(IdlMismatch::not(&tree, "an enum")) }
    }

    fn write(self, _: Form) -> Option<Tree> {
        (self != 0).then_some(Tree::I32(self))
    }
}

impl Value for String {
    const KIND: Kind = Kind::Bytes;

    fn idl() -> String {
        "string".to_owned()
    }

    fn absent() -> Option<String> {
        Some(String::new())
    }

    fn read(tree: Tree, _: Form) -> Result<String, IdlMismatch> {
        let Tree::Bytes(bytes) = tree else { return Err(IdlMismatch::not(&tree, "a string")) };
        String::from_utf8(bytes.into()).map_err(|_| IdlMismatch::new("is not UTF-8 text"))
    }

    fn write(self, _: Form) -> Option<Tree> {
        Some(Tree::Bytes(self.into()))
    }
}

impl Value for Bytes {
    const KIND: Kind = Kind::Bytes;

    fn idl() -> String {
        "binary".to_owned()
    }

    fn absent() -> Option<Bytes> {
        Some(Bytes::new())
    }

    fn read(tree: Tree, form: Form) -> Result<Bytes, IdlMismatch> {
        match (tree, form) {
            (Tree::Bytes(bytes), Form::Plain) => Ok(bytes),
            (Tree::Bytes(text), Form::Base64) => BASE64
                .decode(&text)
                .map(Bytes::from)
                .map_err(|_| IdlMismatch::new("is not base64, as binary is in JSON")),
            (tree, _) => Err(IdlMismatch::not(&tree, "binary")),
        }
    }

    fn write(self, form: Form) -> Option<Tree> {
        Some(Tree::Bytes(match form {
            Form::Plain => self,
            Form::Base64 => BASE64.encode(self).into(),
        }))
    }
}

impl<T: Value> Value for Option<T> {
    const KIND: Kind = T::KIND;

    fn idl() -> String {
        T::idl()
    }

    fn absent() -> Option<Option<T>> {
        Some(None)
    }

    fn read(tree: Tree, form: Form) -> Result<Option<T>, IdlMismatch> {
        T::read(tree, form).map(Some)
    }

    fn write(self, form: Form) -> Option<Tree> {
        self?.write(form)
    }
}

impl<T: Value> Value for Vec<T> {
    const KIND: Kind = Kind::List;

    fn idl() -> String {
        format!("list<{}>", T::idl())
    }

    fn absent() -> Option<Vec<T>> {
        Some(Vec::new())
    }

    fn read(tree: Tree, form: Form) -> Result<Vec<T>, IdlMismatch> {
        let Tree::List(_, elements) = tree else { return Err(IdlMismatch::not(&tree, "a list")) };
        elements.into_iter().map(|element| T::read(element, form)).collect()
    }

    fn write(self, form: Form) -> Option<Tree> {
        Some(Tree::List(T::KIND, self.into_iter().filter_map(|element| element.write(form)).collect()))
    }
}

impl<K: Value + Ord, V: Value> Value for BTreeMap<K, V> {
    const KIND: Kind = Kind::Map;

    fn idl() -> String {
        format!("map<{}, {}>", K::idl(), V::idl())
    }

    fn absent() -> Option<BTreeMap<K, V>> {
        Some(BTreeMap::new())
    }

    fn read(tree: Tree, form: Form) -> Result<BTreeMap<K, V>, IdlMismatch> {
        let Tree::Map(_, _, entries) = tree else { return Err(IdlMismatch::not(&tree, "a map")) };
        entries.into_iter().map(|(key, value)| Ok((K::read(key, form)?, V::read(value, form)?))).collect()
    }

    fn write(self, form: Form) -> Option<Tree> {
        let entries = self.into_iter().filter_map(|(key, value)| Some((key.write(form)?, value.write(form)?)));
        Some(Tree::Map(K::KIND, V::KIND, entries.collect()))
    }
}

/// The result of a `void` method.
impl Value for () {
    const KIND: Kind = Kind::Struct;

    fn idl() -> String {
        "void".to_owned()
    }

    fn absent() -> Option<()> {
        Some(())
    }

    fn read(_: Tree, _: Form) -> Result<(), IdlMismatch> {
        Ok(())
    }

    fn write(self, _: Form) -> Option<Tree> {
        None
    }
}

/// Fields of a struct that was read.
pub(crate) struct Fields {
    fields: Vec<(i16, Tree)>,
    form: Form,
}

impl Fields {
    pub(crate) fn of(tree: Tree, form: Form) -> Result<Fields, IdlMismatch> {
        if let Tree::Struct(fields) = tree {
            Ok(Fields { fields, form })
        } else {
            Err(IdlMismatch::not(&tree, "a struct"))
        }
    }

    /// Removes and converts the field `id`. Fields that are never taken are ignored, so clients can use a newer IDL.
    pub(crate) fn take<T: Value>(&mut self, id: i16, name: &'static str) -> Result<T, IdlMismatch> {
        let read = match self.fields.iter().position(|(known, _)| *known == id) {
            Some(index) => T::read(self.fields.swap_remove(index).1, self.form),
            None => T::absent().ok_or_else(|| IdlMismatch::new(format!("is missing: it is the field {id}"))),
        };
        read.map_err(|mismatch| mismatch.within(name))
    }
}

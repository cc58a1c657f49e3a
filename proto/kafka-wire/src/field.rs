//! The encoding of each field type, and the macro that composes fields into structs.

use bytes::Bytes;

use crate::{DecodeError, ErrorCode, Reader, Uuid, Writer};

/// A type that can be a field of a message.
pub(crate) trait Field: Sized {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError>;
    fn write(&self, writer: &mut Writer, version: i16);
}

/// A struct that `wire_structs!` declares.
pub(crate) trait WireStruct: Field {}

/// Encodes the value of a tagged field, whose size must be known before it is written.
pub(crate) fn encode_tagged(value: &impl Field, version: i16) -> Bytes {
    let mut writer = Writer::new();
    writer.flexible = true;
    value.write(&mut writer, version);
    writer.into_bytes()
}

/// Declares structs whose fields are encoded in the order of declaration.
///
/// A field is written as `name: Type [versions] = default`. The range of versions and the default are optional. In any other
/// version, the field is not encoded, and is decoded as its default.
///
/// A struct can be followed by `tagged { 0 => name: Type [versions] = default, }`, in ascending order of tags. A tagged field
/// is encoded only if it differs from its default. `Option<Struct>` is a nullable struct.
macro_rules! wire_structs {
    ($(
        $(#[$struct_meta:meta])*
        struct $name:ident {
            $($(#[$field_meta:meta])* $field:ident: $type:ty $([$versions:expr])? $(= $default:expr)?,)*
        }
        $(tagged {$(
            $(#[$tag_meta:meta])* $tag:literal => $tag_field:ident: $tag_type:ty [$tag_versions:expr] $(= $tag_default:expr)?,
        )*})?
    )*) => {$(
        $(#[$struct_meta])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
            $($($(#[$tag_meta])* pub $tag_field: $tag_type,)*)?
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $crate::field::first!($($default,)? Default::default()),)*
                    $($($tag_field: $crate::field::first!($($tag_default,)? Default::default()),)*)?
                }
            }
        }

        impl $crate::field::WireStruct for $name {}

        #[allow(unused_variables, unused_mut, reason = "a struct may have no fields, or no tagged fields")]
        impl $crate::field::Field for $name {
            fn read(reader: &mut $crate::Reader, version: i16) -> Result<Self, $crate::DecodeError> {
                let mut value = Self {
                    $($field: if $crate::field::first!($(($versions).contains(&version),)? true) {
                        $crate::field::Field::read(reader, version)?
                    } else {
                        $crate::field::first!($($default,)? Default::default())
                    },)*
                    $($($tag_field: $crate::field::first!($($tag_default,)? Default::default()),)*)?
                };
                reader.tagged_fields(|reader, tag| {
                    $($(if tag == $tag && ($tag_versions).contains(&version) {
                        value.$tag_field = $crate::field::Field::read(reader, version)?;
                    })*)?
                    Ok(())
                })?;
                Ok(value)
            }

            fn write(&self, writer: &mut $crate::Writer, version: i16) {
                $(if $crate::field::first!($(($versions).contains(&version),)? true) {
                    $crate::field::Field::write(&self.$field, writer, version);
                })*
                writer.tagged_fields(&[$($({
                    let default: $tag_type = $crate::field::first!($($tag_default,)? Default::default());
                    let is_set = ($tag_versions).contains(&version) && self.$tag_field != default;
                    is_set.then(|| ($tag, $crate::field::encode_tagged(&self.$tag_field, version)))
                },)*)?]);
            }
        }

        #[cfg(test)]
        #[allow(unused_variables, reason = "a struct without fields does not use the sampler")]
        impl $crate::tests::Sample for $name {
            fn sample(sampler: &mut $crate::tests::Sampler) -> Self {
                Self {
                    $($field: if $crate::field::first!($(($versions).contains(&sampler.version),)? true) {
                        $crate::tests::Sample::sample(sampler)
                    } else {
                        Self::default().$field
                    },)*
                    $($($tag_field: if ($tag_versions).contains(&sampler.version) {
                        $crate::tests::Sample::sample(sampler)
                    } else {
                        Self::default().$tag_field
                    },)*)?
                }
            }
        }
    )*};
}
pub(crate) use wire_structs;

/// Expands to its first argument, which gives an optional macro argument a fallback.
macro_rules! first {
    ($first:expr $(, $fallback:expr)?) => {
        $first
    };
}
pub(crate) use first;

macro_rules! integer_fields {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
                reader.fixed().map(Self::from_be_bytes)
            }

            fn write(&self, writer: &mut Writer, _: i16) {
                writer.fixed(&self.to_be_bytes());
            }
        }
    )*};
}
integer_fields!(i8, i16, i32, i64);

impl Field for bool {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        Ok(i8::read(reader, version)? != 0)
    }

    fn write(&self, writer: &mut Writer, version: i16) {
        i8::from(*self).write(writer, version);
    }
}

impl Field for ErrorCode {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        i16::read(reader, version).map(Self)
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.error_code(*self);
    }
}

impl Field for Uuid {
    fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
        reader.fixed().map(Self)
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.fixed(&self.0);
    }
}

/// A nullable struct starts with a byte that is negative for null.
impl<T: WireStruct> Field for Option<T> {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        if i8::read(reader, version)? < 0 { Ok(None) } else { T::read(reader, version).map(Some) }
    }

    fn write(&self, writer: &mut Writer, version: i16) {
        match self {
            Some(value) => {
                1_i8.write(writer, version);
                value.write(writer, version);
            }
            None => (-1_i8).write(writer, version),
        }
    }
}

impl Field for Option<String> {
    fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
        reader.string()
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.string(self.as_deref());
    }
}

impl Field for String {
    fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
        reader.string()?.ok_or(DecodeError::UnexpectedNull)
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.string(Some(self));
    }
}

impl Field for Option<Bytes> {
    fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
        reader.bytes()
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.bytes(self.as_ref());
    }
}

impl Field for Bytes {
    fn read(reader: &mut Reader, _: i16) -> Result<Self, DecodeError> {
        reader.bytes()?.ok_or(DecodeError::UnexpectedNull)
    }

    fn write(&self, writer: &mut Writer, _: i16) {
        writer.bytes(Some(self));
    }
}

impl<T: Field> Field for Option<Vec<T>> {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        let Some(count) = reader.array_count()? else { return Ok(None) };
        // Nested arrays often have one element, for which `push` alone would allocate four.
        let mut elements = Vec::with_capacity(count.min(1));
        for _ in 0..count {
            elements.push(T::read(reader, version)?);
        }
        Ok(Some(elements))
    }

    fn write(&self, writer: &mut Writer, version: i16) {
        match self {
            Some(elements) => elements.write(writer, version),
            None => writer.length(None),
        }
    }
}

impl<T: Field> Field for Vec<T> {
    fn read(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
        <Option<Self> as Field>::read(reader, version)?.ok_or(DecodeError::UnexpectedNull)
    }

    fn write(&self, writer: &mut Writer, version: i16) {
        writer.length(Some(self.len()));
        for element in self {
            element.write(writer, version);
        }
    }
}

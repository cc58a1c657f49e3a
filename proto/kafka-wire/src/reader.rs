//! Reads the protocol's primitive types from untrusted bytes.

use bytes::{Buf, Bytes};

/// Maximum number of elements in all arrays of one message together.
pub const ELEMENTS_MAX: usize = 100_000;
/// Maximum size of all strings of one message together. Byte fields do not count, because they are not copied.
pub const TEXT_BYTES_MAX: usize = 8 << 20;

/// The reason why a message cannot be decoded. Sending the same bytes again fails again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("a field extends past the end of the message")]
    Truncated,
    #[error("a field has an invalid length")]
    InvalidLength,
    #[error("a required field is null")]
    UnexpectedNull,
    #[error("the message has more than {ELEMENTS_MAX} array elements; split it into smaller requests")]
    TooManyElements,
    #[error("the message has more than {TEXT_BYTES_MAX} bytes of text; split it into smaller requests")]
    TooMuchText,
}

/// A position in one message, and the memory that decoding the rest of it may still allocate.
#[derive(Debug)]
pub struct Reader {
    input: Bytes,
    /// Selects the encoding of flexible versions: lengths are varints, and each struct ends with tagged fields.
    pub(crate) flexible: bool,
    elements_left: usize,
    text_bytes_left: usize,
}

impl Reader {
    /// Reads a frame without its four-byte size. Decoded byte fields share the buffer of `input`, and keep all of it allocated.
    pub fn new(input: Bytes) -> Self {
        Self { input, flexible: false, elements_left: ELEMENTS_MAX, text_bytes_left: TEXT_BYTES_MAX }
    }

    /// Like [`Reader::new`], with space for the metadata of a large cluster: about 250,000 partitions with three replicas.
    pub(crate) fn of_response(input: Bytes) -> Self {
        Self { elements_left: 20 * ELEMENTS_MAX, ..Self::new(input) }
    }

    /// Returns the number of unread bytes. Like Kafka, the decoders ignore bytes that follow a message.
    pub fn remaining(&self) -> usize {
        self.input.len()
    }

    /// Returns the number of array elements decoded so far, from which a caller can estimate the message's memory.
    pub fn elements(&self) -> usize {
        ELEMENTS_MAX - self.elements_left
    }

    pub(crate) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let bytes = *self.input.first_chunk().ok_or(DecodeError::Truncated)?;
        self.input.advance(N);
        Ok(bytes)
    }

    /// As in Kafka, invalid UTF-8 is replaced with U+FFFD.
    pub(crate) fn string(&mut self) -> Result<Option<String>, DecodeError> {
        let length = if self.flexible { self.compact_length()? } else { i16::from_be_bytes(self.fixed()?).into() };
        let Some(length) = self.check_length(length)? else { return Ok(None) };
        if length > i16::MAX as usize {
            return Err(DecodeError::InvalidLength);
        }
        let text = String::from_utf8_lossy(&self.input[..length]).into_owned();
        self.text_bytes_left = self.text_bytes_left.checked_sub(text.capacity()).ok_or(DecodeError::TooMuchText)?;
        self.input.advance(length);
        Ok(Some(text))
    }

    pub(crate) fn bytes(&mut self) -> Result<Option<Bytes>, DecodeError> {
        Ok(self.length()?.map(|length| self.input.split_to(length)))
    }

    /// Reads the element count of an array. Every element takes at least one byte.
    pub(crate) fn array_count(&mut self) -> Result<Option<usize>, DecodeError> {
        let Some(count) = self.length()? else { return Ok(None) };
        self.elements_left = self.elements_left.checked_sub(count).ok_or(DecodeError::TooManyElements)?;
        Ok(Some(count))
    }

    pub(crate) fn skip_tagged_fields(&mut self) -> Result<(), DecodeError> {
        self.tagged_fields(|_, _| Ok(()))
    }

    /// Calls `read` for each tagged field at the end of a struct, with the input limited to that field. Unread bytes are skipped.
    pub(crate) fn tagged_fields(
        &mut self,
        mut read: impl FnMut(&mut Self, u32) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if !self.flexible {
            return Ok(());
        }
        for _ in 0..self.varint()? {
            let tag = self.varint()?;
            let size = self.varint()?;
            let size = self.check_length(size.into())?.unwrap_or(0);
            let rest = self.input.split_off(size);
            read(self, tag)?;
            self.input = rest;
        }
        Ok(())
    }

    fn length(&mut self) -> Result<Option<usize>, DecodeError> {
        let length = if self.flexible { self.compact_length()? } else { i32::from_be_bytes(self.fixed()?).into() };
        self.check_length(length)
    }

    /// Flexible versions add one to each length, so that 0 can mean null.
    fn compact_length(&mut self) -> Result<i64, DecodeError> {
        Ok(i64::from(self.varint()?) - 1)
    }

    fn check_length(&self, length: i64) -> Result<Option<usize>, DecodeError> {
        match usize::try_from(length) {
            Ok(length) if length <= self.input.len() => Ok(Some(length)),
            Ok(_) => Err(DecodeError::Truncated),
            Err(_) if length == -1 => Ok(None),
            Err(_) => Err(DecodeError::InvalidLength),
        }
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| DecodeError::InvalidLength);
            }
        }
        Err(DecodeError::InvalidLength)
    }
}

//! Writes the protocol's primitive types, without copying large byte fields.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};

use crate::{ErrorCode, Frame};

/// Byte fields from this size on are shared with the output. Copying a smaller one costs less than writing a separate chunk.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// Collects an encoded message.
#[derive(Debug, Default)]
pub struct Writer {
    chunks: VecDeque<Bytes>,
    /// The output that follows `chunks`.
    tail: BytesMut,
    /// Selects the encoding of flexible versions: lengths are varints, and each struct ends with tagged fields.
    pub(crate) flexible: bool,
    first_error: Option<ErrorCode>,
}

impl Writer {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the output as one buffer, without a size prefix.
    pub fn into_bytes(self) -> Bytes {
        if self.chunks.is_empty() {
            return self.tail.freeze();
        }
        let mut output = BytesMut::with_capacity(self.size());
        for chunk in self.chunks {
            output.put(chunk);
        }
        output.put(self.tail);
        output.freeze()
    }

    /// Returns the output behind its four-byte size.
    pub(crate) fn into_frame(mut self) -> Frame {
        let size = wire_length(self.size()).to_be_bytes();
        if self.chunks.is_empty() {
            return Frame::new([Bytes::from([&size[..], &self.tail[..]].concat())].into(), self.first_error);
        }
        self.chunks.push_front(Bytes::copy_from_slice(&size));
        self.end_chunk();
        Frame::new(self.chunks, self.first_error)
    }

    pub(crate) fn fixed(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
    }

    pub(crate) fn error_code(&mut self, code: ErrorCode) {
        if code.is_error() {
            self.first_error.get_or_insert(code);
        }
        self.tail.put_i16(code.0);
    }

    /// Truncates text to the protocol's limit of 32,767 bytes, which an error message that quotes a request can exceed.
    pub(crate) fn string(&mut self, text: Option<&str>) {
        let text = text.map(|text| {
            let end = (0..=text.len().min(i16::MAX as usize)).rfind(|end| text.is_char_boundary(*end));
            &text.as_bytes()[..end.unwrap_or(0)]
        });
        if self.flexible {
            self.length(text.map(<[u8]>::len));
        } else {
            self.tail.put_i16(text.map_or(-1, |text| text.len() as i16));
        }
        self.fixed(text.unwrap_or_default());
    }

    pub(crate) fn bytes(&mut self, bytes: Option<&Bytes>) {
        self.length(bytes.map(Bytes::len));
        match bytes {
            Some(bytes) if bytes.len() >= SHARED_BYTES_MIN => {
                self.end_chunk();
                self.chunks.push_back(bytes.clone());
            }
            Some(bytes) => self.fixed(bytes),
            None => {}
        }
    }

    /// Writes the size of a byte field or the element count of an array. `None` is null.
    pub(crate) fn length(&mut self, length: Option<usize>) {
        if !self.flexible {
            return self.tail.put_i32(length.map_or(-1, wire_length));
        }
        self.varint(length.map_or(0, |length| length + 1));
    }

    /// Writes the tagged fields that are set, each as its tag and its encoded value.
    pub(crate) fn tagged_fields(&mut self, fields: &[Option<(usize, Bytes)>]) {
        if !self.flexible {
            return;
        }
        self.varint(fields.iter().flatten().count());
        for (tag, value) in fields.iter().flatten() {
            self.varint(*tag);
            self.varint(value.len());
            self.fixed(value);
        }
    }

    pub(crate) fn empty_tagged_fields(&mut self) {
        self.tagged_fields(&[]);
    }

    fn varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.tail.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.tail.put_u8(value as u8);
    }

    fn end_chunk(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }

    fn size(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.tail.len()
    }
}

/// Callers limit messages to far less than 2 GiB. Beyond that, the result is a length that every peer rejects.
fn wire_length(length: usize) -> i32 {
    i32::try_from(length).unwrap_or(i32::MIN)
}

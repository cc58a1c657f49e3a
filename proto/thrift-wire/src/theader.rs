//! THeader: a frame with key-value headers, which carry a call's service, trace context or deadline.
//!
//! Source: apache/thrift, doc/specs/HeaderFormat.md.

use std::io::Read;

use bytes::Bytes;
use flate2::read::ZlibDecoder;

use crate::cursor::{Cursor, put_varint};
use crate::{Error, Limits};

const MAGIC: u16 = 0x0fff;
const ZLIB: u64 = 1;
/// The info block type for key-value headers.
const INFO: u64 = 1;
/// Bytes of a frame before its headers: magic, flags, seqid, and how many words of headers follow.
const FIXED_BYTES: usize = 10;

/// Header names and values. THeader allows any bytes in both.
pub type Headers = Vec<(Bytes, Bytes)>;

/// The header of a THeader frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Flags, which Thrift does not interpret.
    pub flags: u16,
    /// The sequence ID. A response repeats that of its call.
    pub seqid: u32,
    /// The protocol ID: 0 for binary, 2 for compact. A response in the call's protocol repeats the call's value.
    pub protocol: u32,
    /// Names and values.
    pub info: Headers,
}

impl Header {
    /// Parses a complete frame without its length prefix. Returns the header and the decompressed message.
    pub(crate) fn read(frame: &Bytes, limits: Limits) -> Result<(Header, Bytes), Error> {
        let read = read(frame).map_err(|error| match error {
            Error::Incomplete | Error::TooLarge { .. } => Error::Header("it ends within its headers"),
            error => error,
        })?;
        let (header, transforms, at) = read;
        let mut message = frame.slice(at..);
        // Transforms are undone in reverse order.
        for transform in transforms.iter().rev() {
            message = match *transform {
                ZLIB => inflate(&message, limits.message_bytes_max)?,
                other => return Err(Error::Transform(other)),
            };
        }
        Ok((header, message))
    }

    /// Parses the header of a possibly partial frame without its length prefix. Also returns the offset of the message.
    ///
    /// # Errors
    /// `Incomplete` if the key-value headers are truncated, and `TooLarge` if the first 10 bytes are. `Transform` if
    /// the message is compressed. Other errors mean that the header is malformed.
    pub fn begin(frame: &[u8]) -> Result<(Header, usize), Error> {
        let (header, transforms, at) = read(frame)?;
        transforms.first().map_or(Ok((header, at)), |transform| Err(Error::Transform(*transform)))
    }

    /// Encodes an uncompressed frame around `message`, including the length prefix.
    pub(crate) fn write(&self, message: &[u8]) -> Vec<u8> {
        let mut headers = Vec::new();
        put_varint(&mut headers, self.protocol.into());
        put_varint(&mut headers, 0);
        if !self.info.is_empty() {
            put_varint(&mut headers, INFO);
            put_varint(&mut headers, self.info.len() as u64);
            for text in self.info.iter().flat_map(|(name, value)| [name, value]) {
                put_varint(&mut headers, text.len() as u64);
                headers.extend_from_slice(text);
            }
        }
        headers.resize(headers.len().next_multiple_of(4), 0);
        let bytes = FIXED_BYTES + headers.len() + message.len();
        let mut out = Vec::with_capacity(4 + bytes);
        out.extend_from_slice(&(bytes as u32).to_be_bytes());
        out.extend_from_slice(&MAGIC.to_be_bytes());
        out.extend_from_slice(&self.flags.to_be_bytes());
        out.extend_from_slice(&self.seqid.to_be_bytes());
        out.extend_from_slice(&((headers.len() / 4) as u16).to_be_bytes());
        out.extend_from_slice(&headers);
        out.extend_from_slice(message);
        out
    }
}

/// Returns the header, the message's transforms and the message's offset.
fn read(frame: &[u8]) -> Result<(Header, Vec<u64>, usize), Error> {
    let mut cursor = Cursor::new(frame, 0, frame.len());
    if u16::from_be_bytes(cursor.array()?) != MAGIC {
        return Err(Error::Header("it does not begin with 0fff"));
    }
    let flags = u16::from_be_bytes(cursor.array()?);
    let seqid = u32::from_be_bytes(cursor.array()?);
    let words = u16::from_be_bytes(cursor.array()?);
    let end = FIXED_BYTES + 4 * usize::from(words);
    let mut cursor = Cursor::new(frame.get(..end).ok_or(Error::Incomplete)?, FIXED_BYTES, end);
    let protocol = cursor.varint(32)? as u32;
    let count = cursor.varint(32)?;
    cursor.allow("transforms", count)?;
    let transforms = (0..count).map(|_| cursor.varint(32)).collect::<Result<_, _>>()?;
    let mut header = Header { flags, seqid, protocol, info: Vec::new() };
    // The specification requires parsing to stop at an unknown block type. Padding has the type 0.
    while cursor.at < end && cursor.varint(32)? == INFO {
        let count = cursor.varint(32)?;
        cursor.allow("headers", 2 * count)?;
        for _ in 0..count {
            let name = string(&mut cursor)?;
            header.info.push((name, string(&mut cursor)?));
        }
    }
    Ok((header, transforms, end))
}

fn string(cursor: &mut Cursor<'_>) -> Result<Bytes, Error> {
    let length = cursor.varint(32)?;
    cursor.string(length as i64).map(Bytes::copy_from_slice)
}

fn inflate(packed: &[u8], max: usize) -> Result<Bytes, Error> {
    let mut message = Vec::new();
    // Reading one byte past the limit detects an oversized message.
    let read = ZlibDecoder::new(packed).take(max as u64 + 1).read_to_end(&mut message);
    read.map_err(|_| Error::Header("its message is not compressed as declared"))?;
    if message.len() > max {
        return Err(Error::TooLarge { what: "an unpacked message", bytes: message.len() as u64, max });
    }
    Ok(message.into())
}

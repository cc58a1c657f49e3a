//! The message header, which precedes the argument or result struct.

use bytes::Bytes;

use crate::cursor::{Cursor, put_varint};
use crate::detect::hex;
use crate::walk::Encoding;
use crate::{Error, Exception, json};

/// Maximum length of a method name, including the service prefix of a multiplexed call.
pub const NAME_BYTES_MAX: usize = 4 << 10;

/// A Thrift protocol: the encoding of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// TBinaryProtocol.
    Binary,
    /// The non-strict TBinaryProtocol, whose message header has no version.
    OldBinary,
    /// TCompactProtocol.
    Compact,
    /// TJSONProtocol.
    Json,
}

impl Protocol {
    /// Returns the name used in settings and messages.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Binary => "binary",
            Protocol::OldBinary => "old-binary",
            Protocol::Compact => "compact",
            Protocol::Json => "json",
        }
    }

    /// The inverse of [`Protocol::name`].
    pub fn of_name(name: &str) -> Option<Protocol> {
        let all = [Protocol::Binary, Protocol::OldBinary, Protocol::Compact, Protocol::Json];
        all.into_iter().find(|protocol| protocol.name() == name)
    }

    /// Returns the value encoding, or `None` for JSON, which cannot be interpreted without the IDL.
    pub(crate) fn encoding(self) -> Option<Encoding> {
        match self {
            Protocol::Binary | Protocol::OldBinary => Some(Encoding::Binary),
            Protocol::Compact => Some(Encoding::Compact),
            Protocol::Json => None,
        }
    }
}

/// The type of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageType {
    /// A call that expects a reply.
    Call = 1,
    /// A reply, which may hold an exception that the IDL declares.
    Reply = 2,
    /// A TApplicationException instead of a reply.
    Exception = 3,
    /// A call without a reply.
    Oneway = 4,
}

impl MessageType {
    /// Parses a message type code.
    ///
    /// # Errors
    /// `MessageType` if the code is unknown.
    pub fn of(code: u8) -> Result<MessageType, Error> {
        let all = [MessageType::Call, MessageType::Reply, MessageType::Exception, MessageType::Oneway];
        all.into_iter().find(|kind| *kind as u8 == code).ok_or(Error::MessageType(code))
    }
}

/// A message header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageHeader<'a> {
    /// The protocol of the whole message.
    pub protocol: Protocol,
    /// The message type.
    pub kind: MessageType,
    /// The method; in multiplexed calls "Service:method".
    pub name: &'a str,
    /// The sequence ID. Some clients match replies by it, and others always send 0.
    pub seqid: i32,
}

impl<'a> MessageHeader<'a> {
    /// Parses the header at the start of `bytes`, detecting its protocol. Also returns the offset of the struct.
    ///
    /// # Errors
    /// `Incomplete` if more bytes are needed. Any other error means that the header is malformed.
    pub fn read(bytes: &'a [u8]) -> Result<(MessageHeader<'a>, usize), Error> {
        match bytes {
            [] | [0x80 | 0] => Err(Error::Incomplete),
            [0x80, 0x01, ..] => binary(bytes),
            [0x82, ..] => compact(bytes),
            [b'[', ..] => json::head(bytes),
            [0, 0, ..] => old_binary(bytes),
            _ => Err(Error::Unknown(hex(bytes))),
        }
    }

    /// Splits a complete message into its header and its encoded struct, which is not validated.
    ///
    /// # Errors
    /// As for `read`.
    pub fn split(message: &'a Bytes) -> Result<(MessageHeader<'a>, Bytes), Error> {
        let (head, at) = MessageHeader::read(message)?;
        let end = match (head.protocol, message.last()) {
            (Protocol::Json, Some(b']')) => message.len() - 1,
            (Protocol::Json, _) => return Err(Error::Json("it does not end with ]")),
            _ => message.len(),
        };
        if at >= end {
            return Err(Error::Incomplete);
        }
        Ok((head, message.slice(at..end)))
    }

    /// Encodes `exception` as the reply to a call in fbthrift's compact protocol, which is otherwise unsupported.
    /// Returns `None` if `call` is in another protocol or expects no reply.
    pub fn refuse_fbthrift(call: &[u8], exception: &Exception) -> Option<Vec<u8>> {
        let (version, head, _) = compact_of_any(call).ok().filter(|_| call.first() == Some(&0x82))?;
        if (version, head.kind) != (FBTHRIFT_VERSION, MessageType::Call) {
            return None;
        }
        let name = head.name.rsplit(':').next().unwrap_or_default();
        let head = MessageHeader { kind: MessageType::Exception, name, ..head };
        let mut answer = head.join(&exception.write(Protocol::Compact));
        answer[1] = (MessageType::Exception as u8) << 5 | FBTHRIFT_VERSION;
        Some(answer)
    }

    /// Encodes a message from this header and the encoded struct `body`.
    pub fn join(&self, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.name.len() + body.len() + 32);
        let length = (self.name.len() as u32).to_be_bytes();
        match self.protocol {
            Protocol::Binary => {
                out.extend_from_slice(&[0x80, 0x01, 0, self.kind as u8]);
                out.extend_from_slice(&length);
                out.extend_from_slice(self.name.as_bytes());
                out.extend_from_slice(&self.seqid.to_be_bytes());
            }
            Protocol::OldBinary => {
                out.extend_from_slice(&length);
                out.extend_from_slice(self.name.as_bytes());
                out.push(self.kind as u8);
                out.extend_from_slice(&self.seqid.to_be_bytes());
            }
            Protocol::Compact => {
                out.extend_from_slice(&[0x82, (self.kind as u8) << 5 | COMPACT_VERSION]);
                put_varint(&mut out, (self.seqid as u32).into());
                put_varint(&mut out, self.name.len() as u64);
                out.extend_from_slice(self.name.as_bytes());
            }
            Protocol::Json => {
                let head = format!("[1,\"{}\",{},{},", self.name, self.kind as u8, self.seqid);
                out.extend_from_slice(head.as_bytes());
            }
        }
        out.extend_from_slice(body);
        if self.protocol == Protocol::Json {
            out.push(b']');
        }
        out
    }
}

/// The version in the low five bits behind 0x82.
const COMPACT_VERSION: u8 = 1;
/// The version that fbthrift uses. Headers, strings and integers are compatible, but doubles and type codes are not.
const FBTHRIFT_VERSION: u8 = 2;

fn binary(bytes: &[u8]) -> Result<(MessageHeader<'_>, usize), Error> {
    let mut cursor = Cursor::new(bytes, 3, usize::MAX);
    let kind = MessageType::of(cursor.u8()?)?;
    let length = i32::from_be_bytes(cursor.array()?);
    let name = take_name(&mut cursor, length.into())?;
    let seqid = i32::from_be_bytes(cursor.array()?);
    Ok((MessageHeader { protocol: Protocol::Binary, kind, name, seqid }, cursor.at))
}

fn old_binary(bytes: &[u8]) -> Result<(MessageHeader<'_>, usize), Error> {
    let mut cursor = Cursor::new(bytes, 0, usize::MAX);
    let length = i32::from_be_bytes(cursor.array()?);
    let name = take_name(&mut cursor, length.into())?;
    let kind = MessageType::of(cursor.u8()?)?;
    let seqid = i32::from_be_bytes(cursor.array()?);
    Ok((MessageHeader { protocol: Protocol::OldBinary, kind, name, seqid }, cursor.at))
}

fn compact(bytes: &[u8]) -> Result<(MessageHeader<'_>, usize), Error> {
    match compact_of_any(bytes)? {
        (FBTHRIFT_VERSION, ..) => Err(Error::Fbthrift),
        (_, head, at) => Ok((head, at)),
    }
}

/// Parses a compact header of either Apache Thrift or fbthrift, and also returns its version.
fn compact_of_any(bytes: &[u8]) -> Result<(u8, MessageHeader<'_>, usize), Error> {
    let mut cursor = Cursor::new(bytes, 1, usize::MAX);
    let byte = cursor.u8()?;
    let version = byte & 0x1f;
    if !matches!(version, COMPACT_VERSION | FBTHRIFT_VERSION) {
        return Err(Error::Version { protocol: "compact", version: version.into() });
    }
    let kind = MessageType::of(byte >> 5)?;
    let seqid = cursor.varint(32)? as i32;
    let length = cursor.varint(32)?;
    let name = take_name(&mut cursor, length as i64)?;
    Ok((version, MessageHeader { protocol: Protocol::Compact, kind, name, seqid }, cursor.at))
}

fn take_name<'a>(cursor: &mut Cursor<'a>, length: i64) -> Result<&'a str, Error> {
    let length = u32::try_from(length).map_err(|_| Error::Length { what: "a method's name", length })?;
    check_name_length(length.into())?;
    name(cursor.take(length as usize)?)
}

pub(crate) fn check_name_length(bytes: u64) -> Result<(), Error> {
    if bytes > NAME_BYTES_MAX as u64 {
        return Err(Error::TooLarge { what: "a method's name", bytes, max: NAME_BYTES_MAX });
    }
    Ok(())
}

/// Validates a method name, so that every protocol can write it without escaping.
pub(crate) fn name(bytes: &[u8]) -> Result<&str, Error> {
    let name = std::str::from_utf8(bytes).map_err(|_| Error::Name)?;
    if name.contains(|letter: char| letter.is_control() || matches!(letter, '"' | '\\')) {
        return Err(Error::Name);
    }
    Ok(name)
}

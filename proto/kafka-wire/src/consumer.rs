//! The consumer protocol: the subscriptions and assignments that consumers embed as bytes in group messages.
//!
//! Each payload starts with its version. Later versions only append fields, so any version decodes as its known prefix.

use bytes::Bytes;

use crate::field::{Field, wire_structs};
use crate::{DecodeError, Reader, Writer};

/// The protocol type of groups whose members use these payloads.
pub const PROTOCOL_TYPE: &str = "consumer";

wire_structs! {
    /// A member's metadata in JoinGroup. [`Subscription::decode_with_owned`] also reads the field that version 1 adds.
    struct Subscription {
        topics: Vec<String>,
        user_data: Option<Bytes>,
    }

    /// A member's assignment in SyncGroup.
    struct Assignment {
        assigned_partitions: Vec<TopicPartition>,
        user_data: Option<Bytes>,
    }

    struct TopicPartition {
        topic: String,
        partitions: Vec<i32>,
    }
}

impl Subscription {
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        decode_payload(payload)
    }

    /// Also returns the partitions that the member keeps while it rejoins. Some clients declare version 1 and omit them.
    pub fn decode_with_owned(payload: Bytes) -> Result<(Self, Vec<TopicPartition>), DecodeError> {
        let mut reader = Reader::new(payload);
        let version = i16::read(&mut reader, 0)?;
        let subscription = Self::read(&mut reader, version)?;
        let has_owned = version >= 1 && reader.remaining() > 0;
        Ok((subscription, if has_owned { Field::read(&mut reader, version)? } else { Vec::new() }))
    }

    /// Encodes version 0.
    pub fn encode(&self) -> Bytes {
        encode_payload(self)
    }
}

impl Assignment {
    /// An empty payload, which a member has until the leader assigns it one, is an empty assignment.
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        if payload.is_empty() { Ok(Self::default()) } else { decode_payload(payload) }
    }

    /// Encodes version 0.
    pub fn encode(&self) -> Bytes {
        encode_payload(self)
    }
}

fn decode_payload<T: Field>(payload: Bytes) -> Result<T, DecodeError> {
    let mut reader = Reader::new(payload);
    let version = i16::read(&mut reader, 0)?;
    T::read(&mut reader, version)
}

fn encode_payload(payload: &impl Field) -> Bytes {
    let mut writer = Writer::new();
    0_i16.write(&mut writer, 0);
    payload.write(&mut writer, 0);
    writer.into_bytes()
}

//! Encoding and decoding of the largest messages, compiled once.
//!
//! The methods of `prost::Message` are generic, so each crate that calls them compiles its own copy: tens of kilobytes for a message
//! that can contain every command. These inherent methods have the same names, and therefore take precedence.

use bytes::{Buf, Bytes};
use prost::{DecodeError, Message};

use crate::internal::v1::{ControlRequest, ControlResponse, RegistryEntry, RegistryState, ShardState};

macro_rules! compile_once {
    ($($message:ty),*) => {$(
        impl $message {
            /// Encodes the message, like [`Message::encode_to_vec`].
            #[inline(never)]
            pub fn encode_to_vec(&self) -> Vec<u8> {
                Message::encode_to_vec(self)
            }

            /// Decodes a message, like [`Message::decode`]. The buffer is copied unless it is [`Bytes`].
            pub fn decode(mut buffer: impl Buf) -> Result<Self, DecodeError> {
                Self::decode_bytes(buffer.copy_to_bytes(buffer.remaining()))
            }

            #[inline(never)]
            fn decode_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
                Message::decode(bytes)
            }
        }
    )*};
}

compile_once!(ControlRequest, ControlResponse, RegistryEntry, RegistryState, ShardState);

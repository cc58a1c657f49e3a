//! Protobuf, to and from the JSON that its specification defines.

use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};

use super::Unconvertible;

/// The largest message. In memory its fields take up to a hundred times the bytes that they have on the wire.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

fn known(message: Option<&MessageDescriptor>) -> Result<MessageDescriptor, Unconvertible> {
    message.cloned().ok_or_else(|| Unconvertible::new("no schema specifies its protobuf message type"))
}

/// JSON of a message.
pub(super) fn read(data: &[u8], message: Option<&MessageDescriptor>) -> Result<Vec<u8>, Unconvertible> {
    let message = known(message)?;
    if data.len() > MESSAGE_BYTES_MAX {
        return Err(Unconvertible(format!("protobuf conversion is limited to {MESSAGE_BYTES_MAX} bytes")));
    }
    let name = message.full_name().to_owned();
    let message = DynamicMessage::decode(message, data)
        .map_err(|error| Unconvertible(format!("it is not a valid {name}: {error}")))?;
    serde_json::to_vec(&message).map_err(Unconvertible::new)
}

/// The message that JSON says.
pub(super) fn write(json: &[u8], message: Option<&MessageDescriptor>) -> Result<Vec<u8>, Unconvertible> {
    let message = known(message)?;
    if json.len() > MESSAGE_BYTES_MAX {
        return Err(Unconvertible(format!("conversion to protobuf is limited to {MESSAGE_BYTES_MAX} bytes of JSON")));
    }
    let message = DynamicMessage::deserialize(message, &mut serde_json::Deserializer::from_slice(json));
    Ok(message.map_err(Unconvertible::new)?.encode_to_vec())
}

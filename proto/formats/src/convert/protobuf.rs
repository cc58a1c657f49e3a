//! Protobuf, to and from the JSON that its specification defines.

use std::collections::BTreeSet;

use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage, Value};

use super::{Output, Unconvertible};

/// Maximum size of a message. Decoded fields take up to 100 times their encoded size.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

fn known(message: Option<&MessageDescriptor>) -> Result<MessageDescriptor, Unconvertible> {
    message.cloned().ok_or_else(|| Unconvertible::new("no schema specifies its protobuf message type"))
}

/// Converts an encoded message to JSON.
pub(super) fn read(data: &[u8], message: Option<&MessageDescriptor>) -> Result<Vec<u8>, Unconvertible> {
    let message = known(message)?;
    if data.len() > MESSAGE_BYTES_MAX {
        return Err(Unconvertible(format!("protobuf conversion is limited to {MESSAGE_BYTES_MAX} bytes")));
    }
    let name = message.full_name().to_owned();
    let message = DynamicMessage::decode(message, data)
        .map_err(|error| Unconvertible(format!("it is not a valid {name}: {error}")))?;
    check_known(&message, &mut BTreeSet::new())?;
    let mut json = Output(Vec::new());
    serde_json::to_writer(&mut json, &message).map_err(Unconvertible::new)?;
    Ok(json.0)
}

/// Rejects fields that JSON would drop, unless the schema has retired them by reserving their numbers. `reserved` caches those.
fn check_known(message: &DynamicMessage, reserved: &mut BTreeSet<(String, u32)>) -> Result<(), Unconvertible> {
    let descriptor = message.descriptor();
    let name = descriptor.full_name();
    for number in message.unknown_fields().map(|field| field.number()) {
        if reserved.insert((name.to_owned(), number)) && !descriptor.reserved_ranges().any(|it| it.contains(&number)) {
            return Err(Unconvertible(format!("it has the field number {number}, which {name} lacks")));
        }
    }
    for value in message.fields().map(|(_, value)| value).chain(message.extensions().map(|(_, value)| value)) {
        let items = value.as_list().into_iter().flatten();
        let entries = value.as_map().into_iter().flat_map(|entries| entries.values());
        for inner in items.chain(entries).chain([value]).filter_map(Value::as_message) {
            check_known(inner, reserved)?;
        }
    }
    Ok(())
}

/// Converts JSON to an encoded message.
pub(super) fn write(json: &[u8], message: Option<&MessageDescriptor>) -> Result<Vec<u8>, Unconvertible> {
    let message = known(message)?;
    if json.len() > MESSAGE_BYTES_MAX {
        return Err(Unconvertible(format!("conversion to protobuf is limited to {MESSAGE_BYTES_MAX} bytes of JSON")));
    }
    let message = DynamicMessage::deserialize(message, &mut serde_json::Deserializer::from_slice(json));
    Ok(message.map_err(Unconvertible::new)?.encode_to_vec())
}

//! Protobuf: messages in their binary form, or as JSON.

mod changes;

use prost::Message;
use prost_reflect::prost_types::FileDescriptorSet;
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage, Value};

use crate::{Compatibility, Fault, at, essence, fault, is_json, joined, pool, shown};

/// Said of data that came without a content type: most often it is JSON.
const UNTYPED: &str = "it has no datacontenttype, so it was read as a protobuf message; for JSON, set application/json, as with \
             weft publish --content-type application/json";

#[derive(Debug)]
pub(crate) struct Protobuf {
    message: MessageDescriptor,
}

impl Protobuf {
    pub(crate) fn new(descriptors: &[u8], message: &str) -> Result<Protobuf, Fault> {
        let unusable = |reason: String| {
            let reason = shown(&reason);
            fault(format!(
                "not a descriptor set with all imports (protoc --descriptor_set_out --include_imports): {reason}"
            ))
        };
        let files = FileDescriptorSet::decode(descriptors).map_err(|error| unusable(error.to_string()))?;
        let pool = pool(files.file).map_err(unusable)?;
        let found = pool.get_message_by_name(message).ok_or_else(|| {
            let names: Vec<_> = pool.all_messages().map(|message| message.full_name().to_owned()).collect();
            let name = if message.is_empty() {
                "no message is named".to_owned()
            } else {
                format!("there is no message {}", shown(message))
            };
            fault(format!("{name}: the descriptors have {}", shown(&names.join(", "))))
        })?;
        Ok(Protobuf { message: found })
    }

    pub(crate) fn message(&self) -> &MessageDescriptor {
        &self.message
    }

    pub(crate) fn check(&self, content_type: &str, data: &[u8]) -> Result<(), Fault> {
        match essence(content_type).as_str() {
            json if is_json(json) => weft_transcode::read(&self.message, data).map(drop),
            "" => self.check_binary(data).map_err(|wrong| at(wrong.path, format!("{} ({UNTYPED})", wrong.reason))),
            "application/protobuf" | "application/x-protobuf" | "application/vnd.google.protobuf" => {
                self.check_binary(data)
            }
            other => {
                let reason = "use application/protobuf, application/json, or none for protobuf's binary form";
                Err(fault(format!("its datacontenttype is {}: {reason}", shown(other))))
            }
        }
    }

    fn check_binary(&self, data: &[u8]) -> Result<(), Fault> {
        let name = self.message.full_name();
        let message = DynamicMessage::decode(self.message.clone(), data)
            .map_err(|error| fault(format!("it is not a valid {name}: {}", shown(&error.to_string()))))?;
        nothing_unknown(&message, "")
    }

    pub(crate) fn may_follow(&self, old: &Protobuf, rule: Compatibility) -> Result<(), Fault> {
        changes::check(&self.message, &old.message, rule)
    }
}

/// Any message can be read as almost any other: what tells them apart is fields that one does not have.
fn nothing_unknown(message: &DynamicMessage, path: &str) -> Result<(), Fault> {
    let descriptor = message.descriptor();
    let reserved = |number| descriptor.reserved_ranges().any(|range| range.contains(&number));
    if let Some(field) = message.unknown_fields().find(|field| !reserved(field.number())) {
        let name = descriptor.full_name();
        return Err(at(path, format!("{name} has no field of number {}, and has not reserved it", field.number())));
    }
    for (field, value) in message.fields() {
        let path = joined(path, field.name());
        match value {
            Value::Message(message) => nothing_unknown(message, &path)?,
            Value::List(values) => {
                for (place, value) in values.iter().enumerate() {
                    let Value::Message(message) = value else { break };
                    nothing_unknown(message, &format!("{path}[{place}]"))?;
                }
            }
            Value::Map(values) => {
                for value in values.values() {
                    let Value::Message(message) = value else { break };
                    nothing_unknown(message, &path)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

//! Protobuf: messages in their binary form, or as JSON.

mod changes;
mod fields;
mod names;
mod reserved;

use std::collections::BTreeSet;

use prost::Message;
use prost_reflect::prost_types::FileDescriptorSet;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use weft_common::text::without_bom;

use self::fields::{FieldRules, Required};
pub use self::names::NAME_BYTES_MAX;
use crate::{Compatibility, FieldError, Origin, at, essence, excerpt, fault, is_json, pool};

/// A hint for invalid data without a content type, which is most often JSON.
const UNTYPED: &str = "it has no datacontenttype, so it was read as a protobuf message; for JSON, set application/json, as with \
             weft publish --content-type application/json";

#[derive(Debug)]
pub(crate) struct Protobuf {
    message: MessageDescriptor,
    rules: FieldRules,
    /// The worst-case cost of decoding, in steps.
    steps_per_byte: u64,
}

impl Protobuf {
    pub(crate) fn new(descriptors: &[u8], message: &str, origin: Origin) -> Result<Protobuf, FieldError> {
        let unusable = |reason: String| {
            let reason = excerpt(&reason);
            fault(format!(
                "not a descriptor set with all imports (protoc --descriptor_set_out --include_imports): {reason}"
            ))
        };
        let files = FileDescriptorSet::decode(descriptors).map_err(|error| unusable(error.to_string()))?;
        if origin == Origin::New {
            names::check(&files.file)?;
        }
        let pool = pool(files.file).map_err(|error| unusable(error.to_string()))?;
        let found = pool.get_message_by_name(message).ok_or_else(|| {
            let names: Vec<_> = pool.all_messages().map(|message| message.full_name().to_owned()).collect();
            let name = if message.is_empty() {
                "no message is named".to_owned()
            } else {
                format!("there is no message {}", excerpt(message))
            };
            fault(format!("{name}: the descriptors have {}", excerpt(&names.join(", "))))
        })?;
        // Decoding one field of a oneof clears each of the others.
        let oneofs = pool.all_messages().filter_map(|message| message.oneofs().map(|it| it.fields().len()).max());
        let steps_per_byte = 2 + oneofs.max().unwrap_or(0) as u64 / 8;
        Ok(Protobuf { message: found, rules: FieldRules::new(&pool), steps_per_byte })
    }

    pub(crate) fn message(&self) -> &MessageDescriptor {
        &self.message
    }

    pub(crate) fn steps_per_byte(&self) -> u64 {
        self.steps_per_byte
    }

    /// Returns whether `data` is this message in binary form. A stored event may predate the check of `required` fields.
    pub(crate) fn recognizes(&self, data: &[u8]) -> bool {
        self.check_binary(data, Required::Ignore).is_ok()
    }

    pub(crate) fn check(&self, content_type: &str, data: &[u8]) -> Result<(), FieldError> {
        match essence(content_type).as_str() {
            json if is_json(json) => {
                self.rules.check(&weft_transcode::read(&self.message, without_bom(data))?, Required::Enforce)
            }
            "" => self
                .check_binary(data, Required::Enforce)
                .map_err(|wrong| at(wrong.path, format!("{} ({UNTYPED})", wrong.reason))),
            "application/protobuf" | "application/x-protobuf" | "application/vnd.google.protobuf" => {
                self.check_binary(data, Required::Enforce)
            }
            other => {
                let reason = "use application/protobuf, application/json, or none for protobuf's binary form";
                Err(fault(format!("its datacontenttype is {}: {reason}", excerpt(other))))
            }
        }
    }

    fn check_binary(&self, data: &[u8], required: Required) -> Result<(), FieldError> {
        let name = self.message.full_name();
        let message = DynamicMessage::decode(self.message.clone(), data)
            .map_err(|error| fault(format!("it is not a valid {name}: {}", excerpt(&error.to_string()))))?;
        self.rules.check(&message, required)
    }

    pub(crate) fn may_follow(&self, old: &Protobuf, rule: Compatibility) -> Result<(), FieldError> {
        changes::violations(&self.message, &old.message, rule)?.into_iter().next().map_or(Ok(()), Err)
    }

    pub(crate) fn may_follow_older(
        &self,
        older: &Protobuf,
        latest: &Protobuf,
        rule: Compatibility,
    ) -> Result<(), FieldError> {
        let violations = changes::violations(&self.message, &older.message, rule)?;
        if violations.is_empty() {
            return Ok(());
        }
        let inherited = changes::violations(&latest.message, &older.message, rule)?;
        let inherited: BTreeSet<_> = inherited.iter().map(|fault| (&fault.path, &fault.reason)).collect();
        let introduced = violations.iter().find(|fault| !inherited.contains(&(&fault.path, &fault.reason)));
        introduced.cloned().map_or(Ok(()), Err)
    }
}

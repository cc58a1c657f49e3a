//! Checks what protobuf decoders leave unchecked: unknown fields and missing `required` fields.

use std::collections::BTreeMap;

use prost_reflect::{Cardinality, DescriptorPool, DynamicMessage, FieldDescriptor, ReflectMessage, Value};

use super::reserved::ReservedNumbers;
use crate::{FieldError, at, fault};

/// The rules of each message type, by its full name.
#[derive(Debug)]
pub(super) struct FieldRules(BTreeMap<String, MessageRules>);

#[derive(Debug)]
struct MessageRules {
    reserved: ReservedNumbers,
    required: Vec<FieldDescriptor>,
}

/// Whether a message without a `required` field passes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Required {
    Enforce,
    Ignore,
}

impl FieldRules {
    pub(super) fn new(pool: &DescriptorPool) -> FieldRules {
        let rules = pool.all_messages().map(|message| {
            let required = message.fields().filter(|field| field.cardinality() == Cardinality::Required).collect();
            (message.full_name().to_owned(), MessageRules { reserved: ReservedNumbers::of(&message), required })
        });
        FieldRules(rules.collect())
    }

    /// Checks a message and those within it. Almost any bytes decode as any message, so only unknown fields tell types apart.
    pub(super) fn check(&self, message: &DynamicMessage, required: Required) -> Result<(), FieldError> {
        let descriptor = message.descriptor();
        let name = descriptor.full_name();
        let Some(rules) = self.0.get(name) else { return Ok(()) };
        if let Some(field) = message.unknown_fields().find(|field| !rules.reserved.contains(field.number())) {
            return Err(fault(format!("{name} has no field of number {}, and has not reserved it", field.number())));
        }
        if required == Required::Enforce
            && let Some(field) = rules.required.iter().find(|field| !message.has_field(field))
        {
            return Err(at(field.name(), format!("this required field of {name} is missing")));
        }
        for (field, value) in message.fields() {
            self.check_value(value, required).map_err(|fault| inside(field.name(), fault))?;
        }
        for (extension, value) in message.extensions() {
            self.check_value(value, required).map_err(|fault| inside(extension.name(), fault))?;
        }
        Ok(())
    }

    fn check_value(&self, value: &Value, required: Required) -> Result<(), FieldError> {
        match value {
            Value::Message(message) => self.check(message, required),
            Value::List(items) => {
                items.iter().map_while(Value::as_message).enumerate().try_for_each(|(index, item)| {
                    self.check(item, required).map_err(|fault| inside(&format!("[{index}]"), fault))
                })
            }
            Value::Map(entries) => {
                entries.values().map_while(Value::as_message).try_for_each(|entry| self.check(entry, required))
            }
            _ => Ok(()),
        }
    }
}

/// Prepends a field or an index to a fault's path. Paths are built only on failure, because they can be long.
fn inside(parent: &str, fault: FieldError) -> FieldError {
    let separator = if fault.path.is_empty() || fault.path.starts_with('[') { "" } else { "." };
    at(format!("{parent}{separator}{}", fault.path), fault.reason)
}

//! Messages, enums and fields as JSON Schema.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::comments::comment;

/// The schemas of all types that were referred to.
#[derive(Default)]
pub(super) struct Schemas {
    done: BTreeMap<String, Value>,
    /// Referred to, and not described yet.
    waiting: Vec<MessageDescriptor>,
    seen: BTreeSet<String>,
}

impl Schemas {
    /// Describes the remaining referenced messages, and returns all schemas by name.
    pub(super) fn finish(mut self) -> BTreeMap<String, Value> {
        while let Some(message) = self.waiting.pop() {
            let mut schema = self.object(message.fields());
            let text = comment(&message.parent_file(), message.path());
            if !text.is_empty() {
                schema["description"] = text.into();
            }
            self.done.insert(message.name().to_owned(), schema);
        }
        self.done
    }

    /// A reference to a message.
    pub(super) fn message(&mut self, message: &MessageDescriptor) -> Value {
        if self.seen.insert(message.full_name().to_owned()) {
            self.waiting.push(message.clone());
        }
        json!({ "$ref": format!("#/components/schemas/{}", message.name()) })
    }

    /// An object with these fields.
    pub(super) fn object(&mut self, fields: impl Iterator<Item = FieldDescriptor>) -> Value {
        let mut properties = Map::new();
        for field in fields {
            let mut schema = self.field(&field);
            let mut text = comment(&field.parent_message().parent_file(), field.path());
            if let Some(oneof) = field.containing_oneof().filter(|oneof| oneof.fields().len() > 1) {
                let names: Vec<String> = oneof.fields().map(|field| field.json_name().to_owned()).collect();
                text = format!("{text} (At most one of {} is there.)", names.join(", ")).trim_start().to_owned();
            }
            if !text.is_empty() {
                schema["description"] = text.into();
            }
            properties.insert(field.json_name().to_owned(), schema);
        }
        json!({ "type": "object", "properties": properties })
    }

    /// Returns the schema of a field's value.
    pub(super) fn field(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let value = self.kind(&entry.map_entry_value_field().kind());
                json!({ "type": "object", "additionalProperties": value })
            }
            kind if field.is_list() => json!({ "type": "array", "items": self.kind(&kind) }),
            kind => self.kind(&kind),
        }
    }

    fn kind(&mut self, kind: &Kind) -> Value {
        match kind {
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::Float => json!({ "type": "number", "format": "float" }),
            Kind::Double => json!({ "type": "number", "format": "double" }),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => json!({ "type": "integer", "format": "int32" }),
            Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
            // 64-bit integers are strings, because JavaScript numbers are exact only to 53 bits.
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => json!({ "type": "string", "pattern": "^-?[0-9]{1,19}$" }),
            Kind::Uint64 | Kind::Fixed64 => json!({ "type": "string", "pattern": "^[0-9]{1,20}$" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
            Kind::Enum(of) => self.names(of),
            Kind::Message(of) => self.message(of),
        }
    }

    /// A reference to an enum.
    fn names(&mut self, of: &EnumDescriptor) -> Value {
        let name = of.name().to_owned();
        if !self.done.contains_key(&name) {
            let values: Vec<String> = of.values().map(|value| value.name().to_owned()).collect();
            let meaning = |value: prost_reflect::EnumValueDescriptor| {
                let text = comment(&of.parent_file(), value.path());
                (!text.is_empty()).then(|| format!("`{}`: {text}", value.name()))
            };
            let about = comment(&of.parent_file(), of.path());
            let text = std::iter::once(about).filter(|text| !text.is_empty()).chain(of.values().filter_map(meaning));
            let text = text.collect::<Vec<_>>().join("\n\n");
            self.done.insert(name.clone(), json!({ "type": "string", "enum": values, "description": text }));
        }
        json!({ "$ref": format!("#/components/schemas/{name}") })
    }
}

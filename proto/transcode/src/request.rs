//! The message of a request: what its path, its query and its body say together.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};

use crate::api::{Body, Found};
use crate::{Fault, message, text};

impl Found<'_> {
    /// The message that the method takes. `query` is what follows the question mark.
    ///
    /// # Errors
    /// What is wrong with a parameter or a field, or that two places say different things of one.
    pub fn message(&self, query: &str, body: &[u8]) -> Result<DynamicMessage, Fault> {
        let of = self.operation.rpc.input();
        let mut message = match self.operation.route.body {
            Body::Message => message::read(&of, body)?,
            Body::Field(name) => wrapped(&of, name, body)?,
            Body::None if body.iter().all(u8::is_ascii_whitespace) => DynamicMessage::new(of.clone()),
            Body::None => {
                let method = self.operation.route.method;
                return Err(Fault::new("", format!("{method} takes no body on this route: use query parameters")));
            }
        };
        let fixed = self.operation.route.fixed.map(|(name, value)| (name, value.to_owned()));
        for (name, value) in self.values.iter().cloned().chain(fixed) {
            let field = of.get_field_by_name(name).expect("the API was made with its fields");
            put(&mut message, &field, &value, "the path")?;
        }
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let field = parameter(&of, &name).ok_or_else(|| unknown(&of, &name))?;
            put(&mut message, &field, &value, "the query")?;
        }
        replace(&mut message);
        Ok(message)
    }
}

/// Where a bool `set_x` says that the list or the bytes `x` replace what was there, those that hold something say so themselves.
fn replace(message: &mut DynamicMessage) {
    for flag in message.descriptor().fields() {
        let field = flag.name().strip_prefix("set_").and_then(|name| message.descriptor().get_field_by_name(name));
        let replaces = |field: &FieldDescriptor| field.is_list() || field.kind() == Kind::Bytes;
        if field.is_some_and(|field| replaces(&field) && message.has_field(&field)) {
            message.set_field(&flag, Value::Bool(true));
        }
    }
}

/// A message one of whose fields is the body.
fn wrapped(of: &MessageDescriptor, name: &str, body: &[u8]) -> Result<DynamicMessage, Fault> {
    let field = of.get_field_by_name(name).expect("the API was made with its fields");
    let kind = field.kind();
    let inner = message::read(kind.as_message().expect("such a body is a message"), body)?;
    let mut message = DynamicMessage::new(of.clone());
    message.set_field(&field, Value::Message(inner));
    Ok(message)
}

/// The field that a parameter of the query fills: by its name in JSON, or in the .proto file.
fn parameter(of: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    of.get_field_by_json_name(name).or_else(|| of.get_field_by_name(name)).filter(is_parameter)
}

/// Whether text can say what a field holds.
pub(crate) fn is_parameter(field: &FieldDescriptor) -> bool {
    !field.is_map() && field.kind().as_message().is_none()
}

fn unknown(of: &MessageDescriptor, name: &str) -> Fault {
    let known: Vec<String> = of.fields().filter(is_parameter).map(|field| field.json_name().to_owned()).collect();
    let reason = match known.is_empty() {
        true => "there is no such parameter; this route has none".to_owned(),
        false => format!("there is no such parameter; there are {}", known.join(", ")),
    };
    Fault::new(name, reason)
}

/// Sets a field, or adds to a list. Whoever says the same thing twice is not wrong.
fn put(message: &mut DynamicMessage, field: &FieldDescriptor, value: &str, place: &str) -> Result<(), Fault> {
    let said = text::value(field, value).map_err(|reason| Fault::new(field.json_name(), reason))?;
    if field.is_list() {
        message.get_field_mut(field).as_list_mut().expect("a list").push(said);
        return Ok(());
    }
    if message.has_field(field) && *message.get_field(field) != said {
        let reason = format!("{place} is {value:?}, which conflicts with another part of the request");
        return Err(Fault::new(field.json_name(), reason));
    }
    message.set_field(field, said);
    Ok(())
}

#[cfg(test)]
mod tests;

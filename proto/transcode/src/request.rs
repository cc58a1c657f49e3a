//! Builds a request message from the path, the query and the body.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};

use crate::api::{Body, RouteMatch};
use crate::{FieldError, message, text};

impl RouteMatch<'_> {
    /// Builds the gRPC request message. `query` excludes the question mark.
    ///
    /// # Errors
    /// A parameter or field is invalid, or two parts of the request give it different values.
    pub fn message(&self, query: &str, body: &[u8]) -> Result<DynamicMessage, FieldError> {
        let of = self.operation.rpc.input();
        let mut message = match self.operation.route.body {
            Body::Message => message::read(&of, body)?,
            Body::Field(name) => wrapped(&of, name, body)?,
            Body::None if body.iter().all(u8::is_ascii_whitespace) => DynamicMessage::new(of.clone()),
            Body::None => {
                let method = self.operation.route.method;
                return Err(FieldError::new("", format!("{method} takes no body on this route: use query parameters")));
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

/// Sets the flag `set_x` for each non-empty list or bytes field `x`, so that HTTP clients need not send it to replace
/// the value.
fn replace(message: &mut DynamicMessage) {
    for flag in message.descriptor().fields() {
        let field = flag.name().strip_prefix("set_").and_then(|name| message.descriptor().get_field_by_name(name));
        let replaces = |field: &FieldDescriptor| field.is_list() || field.kind() == Kind::Bytes;
        if field.is_some_and(|field| replaces(&field) && message.has_field(&field)) {
            message.set_field(&flag, Value::Bool(true));
        }
    }
}

/// Builds a message whose field `name` is parsed from the body.
fn wrapped(of: &MessageDescriptor, name: &str, body: &[u8]) -> Result<DynamicMessage, FieldError> {
    let field = of.get_field_by_name(name).expect("the API was made with its fields");
    let kind = field.kind();
    let inner = message::read(kind.as_message().expect("such a body is a message"), body)?;
    let mut message = DynamicMessage::new(of.clone());
    message.set_field(&field, Value::Message(inner));
    Ok(message)
}

/// Finds the field for a query parameter, by its JSON name or its .proto name.
fn parameter(of: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    of.get_field_by_json_name(name).or_else(|| of.get_field_by_name(name)).filter(is_parameter)
}

/// Returns whether a field can be a query parameter.
pub(crate) fn is_parameter(field: &FieldDescriptor) -> bool {
    !field.is_map() && field.kind().as_message().is_none()
}

fn unknown(of: &MessageDescriptor, name: &str) -> FieldError {
    let known: Vec<String> = of.fields().filter(is_parameter).map(|field| field.json_name().to_owned()).collect();
    let reason = match known.is_empty() {
        true => "there is no such parameter; this route has none".to_owned(),
        false => format!("there is no such parameter; there are {}", known.join(", ")),
    };
    FieldError::new(name, reason)
}

/// Sets a field, or appends to a list. Setting a field again to the same value is allowed.
fn put(message: &mut DynamicMessage, field: &FieldDescriptor, value: &str, source: &str) -> Result<(), FieldError> {
    let parsed = text::value(field, value).map_err(|reason| FieldError::new(field.json_name(), reason))?;
    if field.is_list() {
        message.get_field_mut(field).as_list_mut().expect("a list").push(parsed);
        return Ok(());
    }
    if message.has_field(field) && *message.get_field(field) != parsed {
        let reason = format!("{source} is {value:?}, which conflicts with another part of the request");
        return Err(FieldError::new(field.json_name(), reason));
    }
    message.set_field(field, parsed);
    Ok(())
}

#[cfg(test)]
mod tests;

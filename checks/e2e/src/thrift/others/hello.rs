//! `checks/e2e/python/hello.thrift` for the `thrift` crate. It follows the compiler's output, except that one generic reader
//! and writer handle all structs.

use std::collections::BTreeMap;

use thrift::protocol::{
    TFieldIdentifier, TInputProtocol, TMessageIdentifier, TMessageType, TOutputProtocol, TStructIdentifier, TType,
};
use thrift::server::TProcessor;
use thrift::{ApplicationError, ApplicationErrorKind, Error};

/// The fields of a struct by their ids.
pub(super) type Fields = BTreeMap<i16, Value>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Text(String),
    Number(i32),
    Struct(Fields),
}

impl Value {
    fn kind(&self) -> TType {
        match self {
            Value::Text(_) => TType::String,
            Value::Number(_) => TType::I32,
            Value::Struct(_) => TType::Struct,
        }
    }
}

/// Returns the exception that the server throws for the argument `refuse`.
pub(super) fn refusal() -> Value {
    Value::Struct([(1, Value::Number(7)), (2, Value::Text("asked to refuse".to_owned()))].into())
}

/// Calls `say`. The result has field 0 on success, and field 1 for the declared exception.
///
/// # Errors
/// An application exception, or a transport error.
pub(super) fn say(
    input: &mut dyn TInputProtocol,
    output: &mut dyn TOutputProtocol,
    data: &str,
) -> thrift::Result<Fields> {
    send(output, "say", TMessageType::Call, &[(1, Value::Text("rust".into())), (2, Value::Text(data.into()))].into())?;
    if input.read_message_begin()?.message_type == TMessageType::Exception {
        return Err(Error::Application(Error::read_application_error_from_in_protocol(input)?));
    }
    let result = read(input)?;
    input.read_message_end()?;
    Ok(result)
}

/// Calls the oneway method `note`.
pub(super) fn note(output: &mut dyn TOutputProtocol) -> thrift::Result<()> {
    send(output, "note", TMessageType::OneWay, &[(1, Value::Text("rust".into()))].into())
}

fn send(output: &mut dyn TOutputProtocol, name: &str, kind: TMessageType, fields: &Fields) -> thrift::Result<()> {
    output.write_message_begin(&TMessageIdentifier::new(name, kind, 0))?;
    write(output, fields)?;
    output.write_message_end()?;
    output.flush()
}

fn write(output: &mut dyn TOutputProtocol, fields: &Fields) -> thrift::Result<()> {
    output.write_struct_begin(&TStructIdentifier::new("fields"))?;
    for (id, value) in fields {
        output.write_field_begin(&TFieldIdentifier::new("field", value.kind(), *id))?;
        match value {
            Value::Text(text) => output.write_string(text)?,
            Value::Number(number) => output.write_i32(*number)?,
            Value::Struct(fields) => write(output, fields)?,
        }
        output.write_field_end()?;
    }
    output.write_field_stop()?;
    output.write_struct_end()
}

fn read(input: &mut dyn TInputProtocol) -> thrift::Result<Fields> {
    let mut fields = Fields::new();
    input.read_struct_begin()?;
    loop {
        let field = input.read_field_begin()?;
        let value = match field.field_type {
            TType::Stop => break,
            TType::String => Value::Text(input.read_string()?),
            TType::I32 => Value::Number(input.read_i32()?),
            TType::Struct => Value::Struct(read(input)?),
            other => return Err(format!("hello.thrift has no {other:?}").into()),
        };
        input.read_field_end()?;
        fields.insert(field.id.unwrap_or_default(), value);
    }
    input.read_struct_end()?;
    Ok(fields)
}

/// The server's processor.
pub(super) struct Hello {
    /// Whether to return empty strings instead of echoing the argument.
    pub(super) is_faulty: bool,
}

impl TProcessor for Hello {
    fn process(&self, input: &mut dyn TInputProtocol, output: &mut dyn TOutputProtocol) -> thrift::Result<()> {
        let called = input.read_message_begin()?;
        let mut arguments = read(input)?;
        input.read_message_end()?;
        let response_header = |kind| TMessageIdentifier::new(called.name.clone(), kind, called.sequence_number);
        match called.name.as_str() {
            "note" => return Ok(()),
            "say" => {
                let data = arguments.remove(&2).filter(|_| !self.is_faulty).unwrap_or(Value::Text(String::new()));
                let refuses = data == Value::Text("refuse".to_owned());
                output.write_message_begin(&response_header(TMessageType::Reply))?;
                write(output, &[if refuses { (1, refusal()) } else { (0, data) }].into())?;
            }
            unknown => {
                let message = format!("unknown function {unknown}");
                let error = ApplicationError::new(ApplicationErrorKind::UnknownMethod, message);
                output.write_message_begin(&response_header(TMessageType::Exception))?;
                Error::write_application_error_to_out_protocol(&error, output)?;
            }
        }
        output.write_message_end()?;
        output.flush()
    }
}

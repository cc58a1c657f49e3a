//! Converts messages to and from protobuf's canonical JSON mapping.
//!
//! Source: <https://protobuf.dev/programming-guides/json/>.

use std::fmt;

use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, ReflectMessage, SerializeOptions};
use serde::de::IgnoredAny;
use serde_json::error::Category;

/// An error in a request or other document, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The field's JSON path, such as `events[2].timeMs`. For an unknown field it is the parent's path. Empty for the
    /// whole document.
    pub path: String,
    /// One sentence that states the problem and, if possible, the remedy.
    pub reason: String,
}

impl FieldError {
    pub(crate) fn new(path: impl Into<String>, reason: impl Into<String>) -> FieldError {
        FieldError { path: path.into(), reason: reason.into() }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            "" => out.write_str(&self.reason),
            path => write!(out, "{path}: {}", self.reason),
        }
    }
}

impl std::error::Error for FieldError {}

/// Parses a message from JSON. Blank input is an empty message.
///
/// 64-bit integers may be numbers or strings, and enums may be names or numbers. Bytes are base64. Nesting is limited
/// to 127 levels.
///
/// # Errors
/// Returns the first unknown or invalid field.
pub fn read(of: &MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, FieldError> {
    if json.iter().all(u8::is_ascii_whitespace) {
        return Ok(DynamicMessage::new(of.clone()));
    }
    let mut input = serde_json::Deserializer::from_slice(json);
    let mut track = serde_path_to_error::Track::new();
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    let tracked = serde_path_to_error::Deserializer::new(&mut input, &mut track);
    let message = DynamicMessage::deserialize_with_options(of.clone(), tracked, &options);
    let message = message.map_err(|error| fault(&error, &track.path()))?;
    input.end().map_err(|error| FieldError::new("", format!("trailing data after the message: {error}")))?;
    Ok(message)
}

/// Parses a sequence of messages, such as newline-delimited JSON.
///
/// # Errors
/// As for `read`, with the message's 0-based index at the start of the path.
pub fn read_all(of: &MessageDescriptor, json: &[u8]) -> Result<Vec<DynamicMessage>, FieldError> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter::<IgnoredAny>();
    let mut messages = Vec::new();
    let mut start = 0;
    while let Some(value) = values.next() {
        value.map_err(|error| FieldError::new("", format!("invalid JSON: {error}")))?;
        let message = read(of, &json[start..values.byte_offset()]);
        let index = messages.len();
        messages.push(message.map_err(|fault| FieldError { path: format!("[{index}].{}", fault.path), ..fault })?);
        start = values.byte_offset();
    }
    Ok(messages)
}

fn fault(error: &serde_json::Error, path: &serde_path_to_error::Path) -> FieldError {
    match error.classify() {
        // A syntax error has a position in the text, but no field path.
        Category::Syntax | Category::Eof | Category::Io => FieldError::new("", format!("invalid JSON: {error}")),
        Category::Data => {
            let path = path.to_string();
            FieldError::new(if path == "." { String::new() } else { path }, error.to_string())
        }
    }
}

/// Writes a message as JSON, on one line.
///
/// 64-bit integers become strings, and enums become names. Fields that are 0, false or empty are included, so that
/// readers need not know the defaults. Unset optional fields are omitted.
///
/// # Errors
/// The message has no JSON form, for example an `Any` of an unknown type or a `Timestamp` after the year 9999.
pub fn write(message: &DynamicMessage) -> Result<Vec<u8>, FieldError> {
    let options = SerializeOptions::new().skip_default_fields(false);
    let mut json = Vec::new();
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options);
    let name = message.descriptor();
    written.map_err(|error| FieldError::new("", format!("{} cannot be written as JSON: {error}", name.full_name())))?;
    Ok(json)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DescriptorPool;
    use weft_proto::v1;

    use super::*;

    fn of(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(v1::DESCRIPTORS).expect("good descriptors");
        pool.get_message_by_name(&format!("weft.v1.{name}")).expect("a message of the API")
    }

    #[test]
    fn message_round_trips_through_json() {
        let event = v1::Event {
            key: "alice".into(),
            data: vec![0, 255].into(),
            time_ms: i64::MAX,
            headers: [("a".to_owned(), "b".to_owned())].into(),
            ..v1::Event::default()
        };
        let request = v1::PublishRequest { topic: "orders".into(), events: vec![event], ..Default::default() };
        let message = DynamicMessage::decode(of("PublishRequest"), &*request.encode_to_vec()).expect("decodes");
        let json = String::from_utf8(write(&message).expect("writes")).expect("text");
        assert!(json.contains(r#""key":"YWxpY2U=","data":"AP8=""#), "{json}");
        assert!(json.contains(r#""timeMs":"9223372036854775807""#), "{json}");
        assert!(json.contains(r#""handledTimeoutMs":0"#), "default values are included: {json}");
        let back = read(&of("PublishRequest"), json.as_bytes()).expect("reads");
        assert_eq!(v1::PublishRequest::decode(&*back.encode_to_vec()), Ok(request));
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let wrong = |name: &str, json: &str| read(&of(name), json.as_bytes()).expect_err(json);
        let cases = [
            (r#"{"partitions": "many"}"#, "partitions"),
            (r#"{"partitions": 1e10}"#, "partitions"),
            (r#"{"partitions": -1}"#, "partitions"),
            (r#"{"partitions": 1.5}"#, "partitions"),
            (r#"{"name": 7}"#, "name"),
            (r#"{"nmae": "orders"}"#, ""),
            (r#"{"partitions": 1e999}"#, ""),
            (r#"{"name": "a"} {}"#, ""),
            (r#"{"name": "#, ""),
            ("[]", ""),
            ("null", ""),
        ];
        for (json, path) in cases {
            let fault = wrong("CreateTopicRequest", json);
            assert_eq!(fault.path, path, "{json}: {fault}");
        }
        let nested = wrong("PublishRequest", r#"{"events": [{}, {"key": "not base64!"}]}"#);
        assert_eq!(nested.path, "events[1].key");
        let bomb = "[".repeat(100_000);
        let deep = wrong("PublishRequest", &format!(r#"{{"events": {bomb}"#));
        assert!(!deep.reason.is_empty());
    }

    #[test]
    fn messages_may_follow_each_other() {
        let names = |json: &str| read_all(&of("ListTopicsRequest"), json.as_bytes()).map(|messages| messages.len());
        assert_eq!(names("{\"namespace\": \"a\"}\n{} {}\n"), Ok(3));
        assert_eq!(names(""), Ok(0));
        assert_eq!(names("{}{\"namespace\": 1}").expect_err("a number").path, "[1].namespace");
    }

    #[test]
    fn fuzz_json_to_messages() {
        let good: [&[u8]; 2] = [
            br#"{"topic":"orders","ack":"ACK_COMMITTED","events":[{"key":"YQ==","headers":{"a":"b"},"ttlS":5}]}"#,
            br#"{"topic":"orders","ack":2,"events":[{"timeMs":"-5"},null],"groups":["a"]}"#,
        ];
        let of = of("PublishRequest");
        let json = |message: &DynamicMessage| {
            serde_json::from_slice::<serde_json::Value>(&write(message).expect("writes")).expect("JSON")
        };
        weft_fuzz::run(&good.map(<[u8]>::to_vec), |input| match read(&of, input) {
            Ok(message) => {
                let back = read(&of, json(&message).to_string().as_bytes()).expect("the written JSON parses");
                assert_eq!(json(&back), json(&message));
            }
            Err(fault) => assert!(!fault.reason.is_empty()),
        });
    }
}

//! The outputs of acks as JSON: `[{"topic": "invoices", "event": CLOUDEVENT}]`.

use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use serde_json::value::RawValue;
use weft_common::text::without_bom;
use weft_proto::v1::Output;

use super::{CloudEventError, EVENTS_MAX, json};
use crate::media;

/// The content type of a webhook's response with outputs.
pub const CONTENT_TYPE: &str = "application/vnd.weft.outputs+json";

/// The outputs of one ack. Only `serde_json` can deserialize them, directly from the text.
#[derive(Debug, Default)]
pub struct Outputs(pub Vec<Output>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    topic: String,
    #[serde(default)]
    namespace: String,
    event: Box<RawValue>,
}

impl<'de> Deserialize<'de> for Outputs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Outputs, D::Error> {
        struct Visit;
        impl<'de> Visitor<'de> for Visit {
            type Value = Outputs;

            fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
                f.write_str("an array of outputs")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Outputs, A::Error> {
                let mut outputs = Vec::new();
                while let Some(Entry { topic, namespace, event }) = array.next_element()? {
                    let index = outputs.len();
                    if index == EVENTS_MAX {
                        return Err(A::Error::custom(format!("an ack has at most {EVENTS_MAX} outputs")));
                    }
                    let event = json::read(&Bytes::copy_from_slice(event.get().as_bytes()));
                    let event = event
                        .map_err(|error| A::Error::custom(format!("output {index} (counting from 0): {error}")))?;
                    outputs.push(Output { topic, namespace, event: Some(event) });
                }
                Ok(Outputs(outputs))
            }
        }
        deserializer.deserialize_seq(Visit)
    }
}

/// Whether a `Content-Type` header announces outputs.
pub fn is_content_type(content_type: &str) -> bool {
    media::essence(content_type).eq_ignore_ascii_case(CONTENT_TYPE)
}

/// Parses the body of a webhook's response: `{"publish": OUTPUTS}`.
///
/// # Errors
/// The body has another form, or an event is invalid.
pub fn read_response(body: &[u8]) -> Result<Vec<Output>, CloudEventError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Response {
        publish: Outputs,
    }
    let expected = r#"{"publish": [{"topic": "...", "event": {...}}]}"#;
    let response: Response = serde_json::from_slice(without_bom(body))
        .map_err(|error| CloudEventError::Document { expected, wrong: error.to_string() })?;
    Ok(response.publish.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = r#"{"topic": "t", "event": {"specversion": "1.0", "id": "1", "source": "/s", "type": "x", "data": {"n": 1.50}}}"#;

    fn read(outputs: &[&str]) -> Result<Vec<Output>, String> {
        read_response(format!(r#"{{"publish": [{}]}}"#, outputs.join(",")).as_bytes())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn keeps_data_and_names_the_invalid_output() {
        let outputs = read(&[OUTPUT]).unwrap();
        assert_eq!(outputs[0].event.as_ref().unwrap().data, r#"{"n": 1.50}"#);
        assert!(read(&[OUTPUT, r#"{"topic": "t", "event": {}}"#]).unwrap_err().contains("output 1"));
        assert!(read(&vec![OUTPUT; EVENTS_MAX + 1]).unwrap_err().contains("at most 1000"));
    }

    #[test]
    fn fuzz_outputs() {
        weft_fuzz::run(&[format!(r#"{{"publish": [{OUTPUT}]}}"#).into_bytes()], |input| drop(read_response(input)));
    }
}

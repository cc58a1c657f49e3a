//! Selects the format of event data: from the `accept` parameter, else the `Accept` header, else the group's setting.

use http::header::ACCEPT;
use weft_api::Problem;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::QualifiedName;
use weft_formats::cloudevents::{JSON, JSON_BATCH};
use weft_formats::convert::Accept;
use weft_proto::v1::Event;

use super::EventsState;
use super::observe::SERVER_SENT;
use crate::request::{RequestContext, invalid};

/// Media types in `Accept` that describe the response itself, not the events' data.
const RESPONSE_TYPES: [&str; 4] = [JSON, JSON_BATCH, SERVER_SENT, "application/problem+json"];

/// The format in which a client wants event data.
#[derive(Default)]
pub(super) struct DataFormat {
    /// `None` if the client did not specify a format.
    accept: Option<Accept>,
    /// `accept` as the client wrote it.
    text: String,
    /// The events' topic. Conversion uses its latest schema, even one that was set after the subscription began.
    topic: Option<(SessionManager, QualifiedName)>,
    /// The client's consumer group, whose `accept` setting is the default.
    group: Option<String>,
}

impl DataFormat {
    /// Reads the format from the `accept` parameter, or else from the `Accept` header.
    pub(super) fn from_request(node: &EventsState, context: &RequestContext) -> Result<DataFormat, Problem> {
        let wanted = context.get("accept").map_or_else(|| data_types(context.header(ACCEPT)), str::to_owned);
        let accept = (!wanted.is_empty()).then(|| Accept::parse(&wanted)).transpose();
        let accept = accept.map_err(|error| invalid(format!("accept: {error}")))?;
        Ok(DataFormat { accept, text: wanted, topic: Some((node.sessions.clone(), context.topic())), group: None })
    }

    /// Like `from_request`, but falls back to the consumer group's setting.
    pub(super) fn for_consumer(node: &EventsState, context: &RequestContext) -> Result<DataFormat, Problem> {
        Ok(DataFormat { group: Some(context.group().name), ..DataFormat::from_request(node, context)? })
    }

    /// Returns the accepted formats as the client wrote them, or an empty string.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Converts an event's data to this format. If that fails, the data is unchanged and the event records the reason.
    pub(super) fn convert(&self, event: Event) -> Event {
        let Some((sessions, topic)) = &self.topic else { return event };
        let of_group =
            self.group.as_ref().filter(|_| self.accept.is_none()).and_then(|group| sessions.accept_of(topic, group));
        sessions.converted(topic, event, self.accept.as_ref().or(of_group.as_ref()))
    }
}

/// Returns the media types of an `Accept` header that apply to event data. A header with a `*` is ignored, because
/// browsers and libraries send those by default.
fn data_types(header: &str) -> String {
    if header.contains('*') {
        return String::new();
    }
    let is_response_type = |part: &str| {
        let name = part.split(';').next().unwrap_or_default().trim();
        RESPONSE_TYPES.iter().any(|media_type| media_type.eq_ignore_ascii_case(name))
    };
    header.split(',').filter(|part| !is_response_type(part)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_selects_format_only_if_explicit() {
        let cases = [
            ("", ""),
            ("*/*", ""),
            ("text/event-stream", ""),
            ("text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8", ""),
            ("application/json, text/plain, */*", ""),
            ("application/json, application/*+json", ""),
            ("application/json", "application/json"),
            ("Text/Event-Stream;q=0.9,application/cbor", "application/cbor"),
            ("application/cloudevents-batch+json,application/xml;q=0.5", "application/xml;q=0.5"),
        ];
        for (header, wanted) in cases {
            assert_eq!(data_types(header), wanted, "{header}");
        }
    }
}

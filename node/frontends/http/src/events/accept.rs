//! Selects the format of event data: from the `accept` parameter, else the `Accept` header, else the group's setting.

use http::header::ACCEPT;
use weft_api::Problem;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::QualifiedName;
use weft_formats::cloudevents::{JSON, JSON_BATCH};
use weft_formats::convert::Accept;
use weft_proto::v1::Event;

use super::Events;
use super::observe::SERVER_SENT;
use crate::request::{RequestContext, invalid};

/// What the header names for the answer itself.
const ANSWERS: [&str; 4] = [JSON, JSON_BATCH, SERVER_SENT, "application/problem+json"];

/// What a client accepts.
#[derive(Default)]
pub(super) struct Accepted {
    /// `None`: the client has not said.
    accept: Option<Accept>,
    /// `accept` as the client wrote it.
    text: String,
    /// Whose events they are. The newest schema counts, also where that is younger than the subscription.
    topic: Option<(SessionManager, QualifiedName)>,
    /// The group that it consumes for.
    group: Option<String>,
}

impl Accepted {
    /// What the query says, or else the header.
    pub(super) fn of(node: &Events, asked: &RequestContext) -> Result<Accepted, Problem> {
        let wanted = asked.get("accept").map_or_else(|| of_data(asked.header(ACCEPT)), str::to_owned);
        let accept = (!wanted.is_empty()).then(|| Accept::parse(&wanted)).transpose();
        let accept = accept.map_err(|wrong| invalid(format!("accept: {wrong}")))?;
        Ok(Accepted { accept, text: wanted, topic: Some((node.sessions.clone(), asked.topic())), group: None })
    }

    /// The same for a consumer of a group.
    pub(super) fn of_consumer(node: &Events, asked: &RequestContext) -> Result<Accepted, Problem> {
        Ok(Accepted { group: Some(asked.group().name), ..Accepted::of(node, asked)? })
    }

    /// Returns the accepted formats as the client wrote them, or an empty string.
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// An event with its data in that format, or as it was and with the reason.
    pub(super) fn write(&self, event: Event) -> Event {
        let Some((sessions, topic)) = &self.topic else { return event };
        let of_group =
            self.group.as_ref().filter(|_| self.accept.is_none()).and_then(|group| sessions.accept_of(topic, group));
        sessions.converted(topic, event, self.accept.as_ref().or(of_group.as_ref()))
    }
}

/// What the header `Accept` says of data. Nothing if there is a `*` in it: browsers and libraries send that unasked.
fn of_data(header: &str) -> String {
    if header.contains('*') {
        return String::new();
    }
    let is_answer = |part: &str| {
        let name = part.split(';').next().unwrap_or_default().trim();
        ANSWERS.iter().any(|answer| answer.eq_ignore_ascii_case(name))
    };
    header.split(',').filter(|part| !is_answer(part)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_chooses_a_format_only_where_somebody_has() {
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
            assert_eq!(of_data(header), wanted, "{header}");
        }
    }
}

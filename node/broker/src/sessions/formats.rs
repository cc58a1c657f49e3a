//! Converts event data to the format that a reader or its group requests. The log keeps the published data, which the topic's newest
//! schema describes.

use prost::Message;
use weft_cluster_base::ids::TopicId;
use weft_formats::convert::{Accept, convert};
use weft_proto::internal::v1::{PushEvent, PushRequest};
use weft_proto::v1::Event;

use super::SessionManager;
use super::polled::{QualifiedName, decode_event};

/// The header that explains why the data is not in the requested format.
const CONVERSION_ERROR_HEADER: &str = "conversionerror";
/// Maximum size of one handler call's events after conversion. With the rest of the request, this fits gRPC's default
/// limit of 4 MiB.
const BATCH_BYTES_MAX: usize = 3 << 20;

impl SessionManager {
    /// Returns the format that a group currently accepts, or `None` for data as published.
    pub fn accept_of(&self, topic: &QualifiedName, group: &str) -> Option<Accept> {
        let view = self.inner.forward.view();
        let topic = TopicId(view.registry.topic(&topic.namespace, &topic.name)?.id);
        let accept = view.registry.group(topic, group)?.settings.as_ref()?.accept();
        Accept::parse(accept).ok().filter(|_| !accept.is_empty())
    }

    /// Converts an event's data to an accepted format. On failure, returns the event unchanged with the reason.
    pub fn converted(&self, topic: &QualifiedName, mut event: Event, accept: Option<&Accept>) -> Event {
        let schema = self.schema_by_name(topic);
        if let Some(schema) = &schema {
            schema.fill_content_type(&mut event);
        }
        let Some(accept) = accept else { return event };
        let message = schema.as_ref().and_then(|schema| schema.message());
        let converted = convert(&event.data, &event.datacontenttype, accept, message);
        (event.data, event.datacontenttype) = (converted.data, converted.content_type);
        if let Some(why) = converted.unconverted_reason {
            event.headers.insert(CONVERSION_ERROR_HEADER.to_owned(), why);
        }
        event
    }

    /// Converts events for a handler to their group's format, if it has one.
    pub fn convert_pushed(&self, request: &mut PushRequest) {
        let topic = QualifiedName { namespace: request.namespace.clone(), name: request.topic.clone() };
        let Some(accept) = self.accept_of(&topic, &request.group) else { return };
        convert_batch(&mut request.events, &accept, |event, accept| self.converted(&topic, event, accept));
    }
}

/// Converts the events of a handler call. An event that would grow a batch past `BATCH_BYTES_MAX` stays unconverted,
/// with the reason in a header.
fn convert_batch(events: &mut [PushEvent], accept: &Accept, converted: impl Fn(Event, Option<&Accept>) -> Event) {
    let is_batch = events.len() > 1;
    let mut bytes = events.iter().map(|pushed| pushed.event.len()).sum::<usize>();
    for pushed in events {
        // Pass an undecodable event on unchanged, so that its handler reports the error.
        let Ok(read) = decode_event(pushed.event.clone()) else { continue };
        bytes -= pushed.event.len();
        let mut written = converted(read.clone(), Some(accept));
        if is_batch && written.data.len() > read.data.len() && bytes + written.encoded_len() > BATCH_BYTES_MAX {
            written = converted(read, None);
            let why = format!("the batch would exceed {BATCH_BYTES_MAX} bytes after conversion; use smaller batches");
            written.headers.insert(CONVERSION_ERROR_HEADER.to_owned(), why);
        }
        pushed.event = written.encode_to_vec().into();
        bytes += pushed.event.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_batch_stays_within_grpc_limit() {
        let small = Event { data: vec![0; 60_000].into(), ..Event::default() };
        let mut events = vec![PushEvent { event: small.encode_to_vec().into(), ..PushEvent::default() }; 16];
        convert_batch(&mut events, &Accept::default(), |event, accept| match accept {
            Some(_) => Event { data: vec![1; 750_000].into(), ..event },
            None => event,
        });
        assert!(events.iter().map(Message::encoded_len).sum::<usize>() < 4 << 20);
        for (index, pushed) in events.into_iter().enumerate() {
            let got = Event::decode(pushed.event).unwrap();
            assert_eq!(
                (got.data == small.data, got.headers.contains_key(CONVERSION_ERROR_HEADER)),
                (index >= 3, index >= 3),
                "{index}"
            );
        }
    }
}

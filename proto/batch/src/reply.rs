//! The headers that route a reply and correlate it with its request.

use weft_proto::v1::{Event, ReplyEvent};

/// The request header that holds the reply address.
pub const REPLY_TO: &str = "weft-reply-to";
/// The reply header that holds the request's ID.
pub const CORRELATION_ID: &str = "weft-correlation-id";

/// Addresses `reply` to the sender of `request`, or returns `None` if the request has no reply address. The request's
/// ID, if any, becomes the correlation ID unless the reply already has one.
pub fn reply_to(request: &Event, mut reply: Event) -> Option<ReplyEvent> {
    let reply_to = request.headers.get(REPLY_TO)?.clone();
    if !request.id.is_empty() {
        reply.headers.entry(CORRELATION_ID.into()).or_insert_with(|| request.id.clone());
    }
    Some(ReplyEvent { reply_to, event: Some(reply) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_correlated_by_request_id() {
        let with =
            |name: &str, value: &str| Event { headers: [(name.into(), value.into())].into(), ..Event::default() };
        let request = |id: &str| Event { id: id.into(), ..with("weft-reply-to", "topic/default/answers") };
        let sent = |event| Some(ReplyEvent { reply_to: "topic/default/answers".into(), event: Some(event) });
        let named = |id| with("weft-correlation-id", id);
        assert_eq!(reply_to(&request("7"), Event::default()), sent(named("7")));
        assert_eq!(reply_to(&request("7"), named("8")), sent(named("8")));
        assert_eq!(reply_to(&request(""), Event::default()), sent(Event::default()));
        assert_eq!(reply_to(&Event::default(), Event::default()), None);
    }
}

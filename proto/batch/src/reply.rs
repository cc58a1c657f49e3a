//! How a reply finds its way, and names what it answers.

use weft_proto::v1::{Event, ReplyEvent};

/// The header of an event that says where replies go.
pub const REPLY_TO: &str = "weft-reply-to";
/// The header of a reply that names the event by its id.
pub const CORRELATION_ID: &str = "weft-correlation-id";

/// The reply to an event, as a node is given it; `None` if the event asks for none. It bears the event's id, unless that has none
/// or the reply names another.
pub fn reply_to(asked: &Event, mut reply: Event) -> Option<ReplyEvent> {
    let reply_to = asked.headers.get(REPLY_TO)?.clone();
    if !asked.id.is_empty() {
        reply.headers.entry(CORRELATION_ID.into()).or_insert_with(|| asked.id.clone());
    }
    Some(ReplyEvent { reply_to, event: Some(reply) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_bears_the_id_of_its_request() {
        let with =
            |name: &str, value: &str| Event { headers: [(name.into(), value.into())].into(), ..Event::default() };
        let asked = |id: &str| Event { id: id.into(), ..with("weft-reply-to", "topic/default/answers") };
        let sent = |event| Some(ReplyEvent { reply_to: "topic/default/answers".into(), event: Some(event) });
        let named = |id| with("weft-correlation-id", id);
        assert_eq!(reply_to(&asked("7"), Event::default()), sent(named("7")));
        assert_eq!(reply_to(&asked("7"), named("8")), sent(named("8")));
        assert_eq!(reply_to(&asked(""), Event::default()), sent(Event::default()));
        assert_eq!(reply_to(&Event::default(), Event::default()), None);
    }
}

//! Signs requests to webhooks.
//!
//! Source: Standard Webhooks 1.0.0, symmetric signatures.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request};
use ring::{digest, hmac};
use weft_proto::internal::v1::{PushEvent, PushRequest, SigningKeys};
use weft_proto::v1::Event;

const ID: HeaderName = HeaderName::from_static("webhook-id");
const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");
/// Bytes of the hash in a message ID.
const ID_BYTES: usize = 18;

/// Returns an ID that is the same for all deliveries of one event to one group, so that the receiver can deduplicate by it.
///
/// It uses names, because a restore changes internal IDs. The event's ID and time tell apart clusters that have the same names.
/// It is a hash, because a publisher must not be able to put a dot into the signed text.
pub(super) fn message_id(request: &PushRequest, pushed: &PushEvent, event: &Event) -> String {
    let PushRequest { namespace, topic, group, .. } = request;
    let identity =
        format!("{namespace}/{topic}/{group}/{}/{}/{}/{}", pushed.partition, pushed.offset, event.time_ms, event.id);
    let hash = digest::digest(&digest::SHA256, identity.as_bytes());
    format!("msg_{}", URL_SAFE_NO_PAD.encode(&hash.as_ref()[..ID_BYTES]))
}

/// Adds the message's ID, the time of this attempt in Unix seconds, and one signature for each key.
pub(super) fn sign(request: &mut Request<Bytes>, keys: &SigningKeys, id: &str, now_s: u64) {
    let prefix = format!("{id}.{now_s}.");
    let mut signatures = Vec::new();
    for key in &keys.keys {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
        context.update(prefix.as_bytes());
        context.update(request.body());
        signatures.push(format!("v1,{}", STANDARD.encode(context.sign())));
    }

    let headers = request.headers_mut();
    headers.insert(ID, HeaderValue::from_str(id).expect("a message ID is printable ASCII"));
    headers.insert(TIMESTAMP, now_s.into());
    headers.insert(SIGNATURE, HeaderValue::try_from(signatures.join(" ")).expect("Base64 is printable ASCII"));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signatures were computed with the Python package `standardwebhooks`.
    #[test]
    fn signs_with_every_key() {
        let keys = SigningKeys { keys: vec![vec![1; 24].into(), vec![2; 64].into()] };
        let mut request = Request::new(Bytes::from_static(br#"{"tea":1}"#));
        sign(&mut request, &keys, "msg_7", 1_800_000_000);
        let headers = request.headers();
        assert_eq!(headers[ID], "msg_7");
        assert_eq!(headers[TIMESTAMP], "1800000000");
        assert_eq!(
            headers[SIGNATURE],
            "v1,/ji0LAx70AJ/o4+O8hugM4xAq+4eHEMkYEJw15ePhhg= v1,WLHda4UvR62x76bsFsbE3qLaAYUWgx4G+lUuCYOpp6Q="
        );
    }

    #[test]
    fn the_id_names_the_event_and_not_the_attempt() {
        let request = PushRequest { topic: "orders".into(), group: "g".into(), ..PushRequest::default() };
        let pushed = PushEvent::default();
        let event = Event { id: "a.b".into(), ..Event::default() };
        let id = message_id(&request, &pushed, &event);
        assert!(!id.contains('.'), "{id}");
        assert_eq!(message_id(&request, &PushEvent { attempt: 2, token: "t".into(), ..pushed.clone() }, &event), id);
        for other in [
            message_id(&PushRequest { group: "h".into(), ..request.clone() }, &pushed, &event),
            message_id(&PushRequest { topic: "sales".into(), ..request.clone() }, &pushed, &event),
            message_id(&PushRequest { namespace: "shop".into(), ..request.clone() }, &pushed, &event),
            message_id(&request, &PushEvent { partition: 1, ..pushed.clone() }, &event),
            message_id(&request, &PushEvent { offset: 1, ..pushed.clone() }, &event),
            message_id(&request, &pushed, &Event { time_ms: 1, ..event.clone() }),
        ] {
            assert_ne!(other, id);
        }
    }
}

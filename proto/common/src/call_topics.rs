//! The names of the topics that store durable calls, with their callers' credentials.

/// The start of the name of a topic with idempotency keys and responses.
pub const KEYS_PREFIX: &str = "_weft.calls.";
/// The start of the name of a topic with queued requests.
pub const QUEUE_PREFIX: &str = "_weft.queue.";
/// The start of the name of a topic with a mirror's checkpoints, which hold credentials and the delayed events of all topics.
pub const CHECKPOINTS_PREFIX: &str = "_weft.mirror.";
/// The start of the name of a copy that a mirror has set aside. The topic's ID, a dot and its former name follow.
pub const SET_ASIDE_PREFIX: &str = "_weft.deleted.";

/// Returns whether a topic's name is reserved for durable calls.
pub fn is_call_topic(name: &str) -> bool {
    let rest = name.strip_prefix(KEYS_PREFIX).or_else(|| name.strip_prefix(QUEUE_PREFIX));
    matches!(rest.and_then(|rest| rest.split_once('.')), Some(("grpc" | "http" | "thrift", _)))
}

/// Returns whether a topic stores durable calls or checkpoints, or is a copy of such a topic that was restored with a prefix.
pub fn holds_calls(name: &str) -> bool {
    name.match_indices('_').any(|(at, _)| is_call_topic(&name[at..]) || name[at..].starts_with(CHECKPOINTS_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognises_call_topics_and_their_copies() {
        for (name, expected) in [
            ("_weft.queue.http.bank", (true, true)),
            ("_weft.calls.grpc.shop.Cart", (true, true)),
            ("last_monday._weft.calls.thrift.Cart", (false, true)),
            ("_weft.queue.orders", (false, false)),
            ("_weft.mirror.default", (false, true)),
            ("_weft.deleted.7._weft.queue.http.bank", (false, true)),
            ("orders", (false, false)),
        ] {
            assert_eq!((is_call_topic(name), holds_calls(name)), expected, "{name}");
        }
    }
}

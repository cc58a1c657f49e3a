//! The headers that a dead-lettered (parked) event gains in its dead-letter topic.
//!
//! They do not count towards the header limits or the maximum event size, so that the copy of a legal event is legal too.

use weft_proto::v1::Event;

/// The topic of the original.
pub const TOPIC: &str = "weft-origin-topic";
/// The partition of the original.
pub const PARTITION: &str = "weft-origin-partition";
/// The offset of the original.
pub const OFFSET: &str = "weft-origin-offset";
/// The epoch that stored the original.
pub const EPOCH: &str = "weft-origin-epoch";
/// The group that dead-lettered the event.
pub const GROUP: &str = "weft-group";
/// The number of failed deliveries.
pub const FAILURES: &str = "weft-failures";
/// The reason for the last failure.
pub const REASON: &str = "weft-reason";
/// When the event was dead-lettered, as Unix time in milliseconds.
pub const PARKED_MS: &str = "weft-parked-ms";

/// The longest reason, in bytes.
pub const REASON_BYTES_MAX: usize = 1_024;
/// The most that these headers add to an encoded event, in bytes.
pub const OVERHEAD_BYTES_MAX: usize = 4 << 10;
/// The longest value of the other headers, which hold names and numbers.
const VALUE_BYTES_MAX: usize = 256;

/// Whether a header is one of these, with a value that is no longer than Weft writes it.
pub fn is_header(name: &str, value: &str) -> bool {
    match name {
        REASON => value.len() <= REASON_BYTES_MAX,
        TOPIC | PARTITION | OFFSET | EPOCH | GROUP | FAILURES | PARKED_MS => value.len() <= VALUE_BYTES_MAX,
        _ => false,
    }
}

/// Returns the fields that an event shares with its dead-letter copies: all but these headers, the TTL and the delay.
pub fn content(mut event: Event) -> Event {
    event.headers.retain(|name, value| !is_header(name, value));
    Event { ttl_s: 0, deliver_at_ms: 0, ..event }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::{Batch, EVENT_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, Limits, Packer, check_event};

    #[test]
    fn the_copy_of_an_event_at_all_limits_is_legal() {
        let value = "v".repeat(HEADERS_BYTES_MAX / HEADERS_MAX - 3);
        let headers = (0..HEADERS_MAX).map(|index| (format!("h{index:02}"), value.clone())).collect();
        let mut event = Event { headers, data: vec![0; EVENT_BYTES_MAX].into(), ..Event::default() };
        event.data.truncate(2 * EVENT_BYTES_MAX - event.encoded_len());
        assert_eq!(check_event(&event), Ok(EVENT_BYTES_MAX));

        let mut copy = event.clone();
        for name in [TOPIC, PARTITION, OFFSET, EPOCH, GROUP, FAILURES, PARKED_MS] {
            copy.headers.insert(name.into(), "9".repeat(VALUE_BYTES_MAX));
        }
        copy.headers.insert(REASON.into(), "r".repeat(REASON_BYTES_MAX));
        let mut packer = Packer::new(Limits { event_bytes: EVENT_BYTES_MAX, ..Limits::default() });
        packer.push(&copy, i64::MAX).expect("it is legal");
        let batch = Batch::parse(packer.finish(None, None).expect("it holds an event")).expect("it is readable");
        assert!(batch.fits(EVENT_BYTES_MAX as u32));
        assert!(content(copy.clone()) == event);

        copy.headers.insert(REASON.into(), "r".repeat(REASON_BYTES_MAX + 1));
        assert!(check_event(&copy).is_err(), "the exemption is bounded");
    }
}
